//! Opens consumers, and reads what they receive.

use std::sync::Arc;

use restante_proto::messaging::retention::{OpenCursor, Start};
use restante_proto::{Epoch, Id, Name, Tag, limits};
use serde_json::{Value, json};

use super::api::Api;
use super::consumer::Target;
use super::decode::{self, Decoded, bookmark, each, hexadecimal, items, parse, pick, require, text};
use super::events::EventSource;
use super::frames::{self, Frames, Pushed};
use super::queue_socket::QueueSocket;
use super::request::{Request, Retry, merge, place, route};
use super::socket::Event;
use super::websocket::WebSocket;
use super::{answers, closed, legacy};
use crate::history::{CallId, Delivery, DeliveryId, Failure, Known, RESERVED_CURSOR, Received, Source};
use crate::plan::Protocol;

/// Where a consumer's next messages come from. A poll holds its next request.
pub(super) enum Reader {
    InboxPoll(Request),
    InboxEvents(EventSource, Id, Epoch),
    InboxSocket(Pushed, Id, Epoch),
    QueuePoll(Request),
    QueueSocket(Pushed, Option<u64>),
    TopicPoll(Request, Option<Epoch>),
    TopicEvents(EventSource),
    PresencePoll(Request),
    PresenceEvents(EventSource),
}

/// A new consumer, and what it has received already.
type Opened = Result<(Target, Reader, Vec<Received>), Failure>;

pub(super) async fn open(api: &Arc<Api>, protocol: Protocol, call: CallId, source: Source) -> Opened {
    let streams = protocol == Protocol::EventStream;
    let mut reader = match source {
        Source::Inbox { client, prefetch } if protocol == Protocol::WebSocket => {
            return open_socket(api, client, prefetch).await;
        }
        Source::Inbox { client, prefetch } => return open_inbox(api, protocol, call, client, prefetch).await,
        Source::Queue { queue, prefetch, lease_ms, label, .. } if protocol == Protocol::WebSocket => {
            let (socket, pushed) = QueueSocket::open(api.clone(), &queue, (prefetch, lease_ms, &label)).await?;
            return Ok((Target::Queue(Some(socket)), Reader::QueueSocket(pushed, lease_ms), Vec::new()));
        }
        Source::Queue { queue, prefetch, lease_ms, label, .. } => {
            let body = json!({ "max_messages": api.unless(1, prefetch), "lease_ms": lease_ms });
            let request = route!("POST /v1/queues/{queue}/receive", queue).body(merge(body, json!(label)));
            return Ok((Target::Queue(None), Reader::QueuePoll(request), Vec::new()));
        }
        Source::Topic { topic, cursor: Some(name), start } => return open_cursor(api, topic, name, &start).await,
        Source::Topic { topic, start, .. } if streams => {
            let request = route!("GET /v1/topics/{topic}/events", topic).query(place(&start, api.chance(0.5)));
            Reader::TopicEvents(EventSource::new(request, |id| json!({ "bookmark": id })))
        }
        Source::Topic { topic, start, .. } => {
            let mut request = route!("GET /v1/topics/{topic}/messages", topic);
            let page = api.send(request.clone().query(place(&start, api.chance(0.5)))).await?.json;
            let first = topic_page(&mut request, &page, None)?;
            return Ok((Target::Nothing, Reader::TopicPoll(request, None), first));
        }
        Source::Presence if streams => {
            Reader::PresenceEvents(EventSource::new(route!("GET /v1/presence/events"), |id| json!({ "since": id })))
        }
        Source::Presence => {
            let request = route!("GET /v1/presence");
            let since = pick(&api.send(request.clone()).await?.json, "since=up_to");
            return Ok((Target::Nothing, Reader::PresencePoll(request.query(since)), Vec::new()));
        }
    };
    // The first event of a stream fixes where it starts.
    let first = reader.next(api).await?;
    Ok((Target::Nothing, reader, first))
}

async fn open_inbox(api: &Api, protocol: Protocol, call: CallId, client: Name, prefetch: u32) -> Opened {
    let attached = attach(api, call, &client, prefetch).await?;
    require(attached["prefetch"] == prefetch, "a consumer has the requested prefetch", &attached)?;
    let registration: Id = parse(&attached["registration"])?;
    let epoch: Epoch = parse(&attached["epoch"])?;
    let after = json!({ "after": api.maybe(&attached["acked"]) });
    let consumer = merge(json!({ "consumer": format!("{}:{}", registration.0, epoch.0) }), after.clone());
    let reader = match protocol {
        Protocol::EventStream => {
            let request = route!("GET /v1/clients/{name}/inbox/events", client).query(consumer);
            let events = EventSource::new(request, |id| json!({ "after": id.rsplit(':').next() }));
            Reader::InboxEvents(events, registration, epoch)
        }
        Protocol::LegacyHttp => Reader::InboxPoll(
            route!("GET /inbox/{name}", client).query(pick(&attached, "registration epoch")).query(after),
        ),
        _ => Reader::InboxPoll(route!("GET /v1/clients/{name}/inbox", client).query(consumer)),
    };
    Ok((Target::Inbox { client, registration, epoch, socket: None }, reader, Vec::new()))
}

/// Attaches, and starts again if another consumer or registration comes between the read and the change. Only one of
/// many rivals wins each round, so it reports the rejection of its second attempt.
async fn attach(api: &Api, call: CallId, client: &Name, prefetch: u32) -> Result<Value, Failure> {
    let mut request_id = u128::from(call.0) << 32;
    let mut has_lost = false;
    loop {
        request_id += 1;
        let body = json!({ "prefetch": api.unless(limits::PREFETCH_DEFAULT, prefetch) });
        let mut request = route!("POST /v1/clients/{name}/inbox/consumer", client).body(body.clone());
        if api.chance(0.7) {
            let inbox = api.send(route!("GET /v1/clients/{name}/inbox", client).query(json!({ "limit": 1 }))).await?;
            let guard =
                merge(pick(&inbox.json, "registration epoch"), json!({ "request_id": format!("{request_id:x}") }));
            request = request.body(merge(body, guard)).retry(Retry::Idempotent);
        }
        match api.send(request).await {
            Err(error) if error.code() == "epoch_mismatch" && !has_lost => has_lost = true,
            Err(error) if error.code() == "registration_ended" => {}
            result => return Ok(result?.json),
        }
    }
}

async fn open_socket(api: &Arc<Api>, client: Name, prefetch: u32) -> Opened {
    let query = json!({ "attach": true, "prefetch": api.unless(limits::PREFETCH_DEFAULT, prefetch) });
    let upgraded = api.send(frames::handshake(&client).query(query).retry(Retry::Never)).await?;
    let (socket, mut pushed) = Frames::start(api.clone(), WebSocket::new(upgraded.into_stream()?));
    let inbox = pushed.recv().await.ok_or_else(closed)??;
    let registration = parse(&inbox["registration"])?;
    let epoch = parse(&inbox["epoch"])?;
    let target = Target::Inbox { client, registration, epoch, socket: Some(socket) };
    Ok((target, Reader::InboxSocket(pushed, registration, epoch), Vec::new()))
}

async fn open_cursor(api: &Api, topic: Name, name: Name, start: &Start) -> Opened {
    let open = route!("POST /v1/topics/{topic}/cursors/{cursor}/open", topic, name).body(place(start, api.chance(0.5)));
    let opened = api.send(open).await?.json;
    let epoch = parse(&opened["epoch"])?;
    let committed = bookmark(&opened["bookmark"])?.after;
    require(opened["committed"] == committed.0, "`committed` agrees with the bookmark", &opened)?;
    // Without a bookmark, a read starts at the committed position. Other clients may advance that, unless the cursor is reserved.
    let from = (name.as_str() != RESERVED_CURSOR).then_some(&opened["bookmark"]);
    let read = route!("GET /v1/topics/{topic}/cursors/{cursor}/messages", topic, name)
        .query(json!({ "epoch": epoch, "bookmark": from }));
    Ok((Target::Cursor(OpenCursor { topic, name, epoch }), Reader::TopicPoll(read, Some(epoch)), Vec::new()))
}

impl Reader {
    /// Waits for the next page, event or frame, which may hold nothing. An error ends the consumer.
    pub async fn next(&mut self, api: &Api) -> Result<Vec<Received>, Failure> {
        let limit = api.maybe(1 + api.below(8));
        match self {
            Self::InboxPoll(request) => {
                let page = poll(api, request, limit).await?;
                inbox_page(request, &page)
            }
            Self::InboxEvents(events, registration, epoch) => {
                let messages = events.next(api).await?.into_iter().filter(|event| event.name == "message");
                messages.map(|event| at_offset(*registration, Some(*epoch), decode::message(&event.data)?)).collect()
            }
            Self::InboxSocket(pushed, registration, epoch) => match pushed.recv().await.ok_or_else(closed)?? {
                frame if frame["type"] == "inbox" => Ok(Vec::new()),
                frame => Ok(vec![at_offset(*registration, Some(*epoch), decode::message(&frame)?)?]),
            },
            Self::QueuePoll(request) => {
                each(&poll(api, request, None).await?["messages"], |it| leased(request.json["lease_ms"].as_u64(), it))
            }
            Self::QueueSocket(pushed, lease_ms) => {
                Ok(vec![leased(*lease_ms, &pushed.recv().await.ok_or_else(closed)??)?])
            }
            Self::TopicPoll(request, epoch) => {
                let page = poll(api, request, limit).await?;
                topic_page(request, &page, *epoch)
            }
            Self::TopicEvents(events) => {
                events.next(api).await?.iter().filter(|event| event.name != "bookmark").map(topic_event).collect()
            }
            Self::PresencePoll(request) => {
                let page = poll(api, request, None).await?;
                request.query.insert("since".to_owned(), page["up_to"].clone());
                if page["events"].is_null() { Err(presence_lost()) } else { each(&page["events"], presence) }
            }
            Self::PresenceEvents(events) => {
                let events = events.next(api).await?.into_iter().filter(|event| event.name != "start");
                events.map(|it| if it.name == "unknown" { Err(presence_lost()) } else { presence(&it.data) }).collect()
            }
        }
    }
}

async fn poll(api: &Api, request: &Request, limit: Option<usize>) -> Result<Value, Failure> {
    let page = api.poll(request.clone().wait(api.poll_wait()).query(json!({ "limit": limit }))).await?.json;
    require(limit.is_none_or(|limit| items(&page["messages"]).len() <= limit), "a page keeps its limit", &page)?;
    Ok(page)
}

fn at_offset(log: Id, epoch: Option<Epoch>, delivery: Delivery) -> Decoded<Received> {
    let offset = parse(&delivery.metadata.pattern()["offset"])?;
    Ok(Received::Message(DeliveryId::Offset { log: Some(log), epoch, offset }, delivery))
}

/// Translates a page, and moves `request` past it.
fn inbox_page(request: &mut Request, page: &Value) -> Decoded<Vec<Received>> {
    answers::check_ack_object(page, request.query.get("after").and_then(Value::as_u64).unwrap_or(0), true)?;
    request.query.extend(items(&page["messages"]).last().map(|last| ("after".to_owned(), last["offset"].clone())));
    let message = if request.is_legacy() { legacy::message } else { decode::message };
    each(&page["messages"], |it| at_offset(parse(&page["registration"])?, Some(parse(&page["epoch"])?), message(it)?))
}

/// Translates a page, and moves `request` past it.
fn topic_page(request: &mut Request, page: &Value, epoch: Option<Epoch>) -> Decoded<Vec<Received>> {
    let next = bookmark(&page["bookmark"])?;
    let missed = parse(&page["missed"])?;
    require(page["up_to"] == next.after.0, "`up_to` agrees with the bookmark", page)?;
    request.query.insert("bookmark".to_owned(), page["bookmark"].clone());
    let messages = each(&page["messages"], |it| at_offset(next.log, epoch, decode::message(it)?))?;
    Ok((missed > 0).then_some(Received::Missed(missed)).into_iter().chain(messages).collect())
}

fn topic_event(event: &Event) -> Decoded<Received> {
    if event.name == "missed" {
        return parse(&event.data["missed"]).map(Received::Missed);
    }
    let id = bookmark(&json!(event.id))?;
    require(event.data["offset"] == id.after.0, "the id of a message is the bookmark after it", &event.data)?;
    at_offset(id.log, None, decode::message(&event.data)?)
}

fn leased(lease_ms: Option<u64>, message: &Value) -> Decoded<Received> {
    let is_as_requested = lease_ms.is_none_or(|millis| message["lease_ms"] == millis);
    require(is_as_requested, "a lease has the requested duration", message)?;
    let (consumer, tag) = text(&message["lease"]).split_once('-').unwrap_or_default();
    let lease = DeliveryId::Lease(Id(hexadecimal(consumer)?), Tag(hexadecimal(tag)?));
    Ok(Received::Message(lease, decode::message(message)?))
}

fn presence(event: &Value) -> Decoded<Received> {
    decode::presence(event).map(|event| Received::Presence(Known::partly(event)))
}

fn presence_lost() -> Failure {
    Failure::Unavailable("the server no longer has the presence changes after the cursor".to_owned())
}
