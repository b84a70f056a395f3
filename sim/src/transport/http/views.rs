//! The routes and parameters that have no query of their own, but show a part of the answer to one.
//!
//! The checkers compare that answer with the model. The other view must agree with it if the log has not grown meanwhile.

use std::io;
use std::time::Duration;

use restante_proto::messaging::retention::Start;
use restante_proto::messaging::sharing::Address;
use restante_proto::request::query::Query;
use serde_json::{Value, json};
use tungstenite::protocol::frame::coding::{Data, OpCode};

use super::api::{Api, Success, lost, within};
use super::decode::{self, Decoded, items, pick, require, text};
use super::frames;
use super::problem::Error;
use super::request::{Request, escape, merge, route};
use super::socket::{Events, invalid};
use super::websocket::WebSocket;
use crate::history::Failure;
use crate::plan::Protocol;

/// The number of committed log entries.
pub(super) fn version(api: &Api) -> usize {
    api.ctx.journal.read(|history| history.ledger.len())
}

/// Asks the server of `first`, which is the response to `request`, for another view. `since` is the [`version`] before
/// `request` was sent.
pub(super) async fn compare(
    api: &Api,
    protocol: Protocol,
    query: &Query,
    request: Request,
    first: &Success,
    since: usize,
) -> Decoded<()> {
    let (expected, actual) = match read(api, protocol, query, request, first).await {
        Ok(Some(views)) => views,
        Err(Error::Failure(malformed @ Failure::Malformed(_))) => return Err(malformed),
        Err(Error::Problem(it)) if matches!(it.status(), 400 | 404 | 409) => (json!("success"), it.json),
        Ok(None) | Err(_) => return Ok(()),
    };
    let agrees = version(api) != since || expected == actual;
    require(agrees, "two views of one state agree", &json!({ "first": expected, "second": actual }))
}

/// Returns the same facts according to `first`, and according to the other view.
async fn read(
    api: &Api,
    protocol: Protocol,
    query: &Query,
    request: Request,
    first: &Success,
) -> Result<Option<(Value, Value)>, Error> {
    let get = |request: Request| async move { api.attempt(&first.server, &request).await };
    let json = &first.json;
    // A message with a TTL can disappear without a log entry.
    let message = items(&json["messages"]).first().filter(|message| message["ttl_ms"].is_null());
    Ok(Some(match (query, message) {
        (Query::Clients { .. }, _) => match items(&json["clients"]).last().and_then(|client| api.maybe(client)) {
            Some(client) => {
                let other = get(route!("GET /v1/clients/{name}", text(&client["name"]))).await?;
                (decode::client(client), decode::client(&other.json))
            }
            None => (json.clone(), get(request.query(json!({ "local": true }))).await?.json),
        },
        (Query::Job { queue, id }, _) => {
            let request = route!("GET /v1/queues/{queue}/jobs/{job}/result", queue, id.0);
            let result = match get(if api.chance(0.5) { request.wait(Duration::ZERO) } else { request }).await {
                Err(Error::Problem(it)) if it.code() == "no_result" => json!([it.json["job_state"], []]),
                other => json!(["acked", other?.response.body]),
            };
            (json!([json["state"], decode::payload(json, "result")?]), result)
        }
        (Query::Inbox(name), _) => {
            let other = get(route!("GET /v1/clients/{name}/inbox/settings", name)).await?;
            (merge(json["settings"].clone(), pick(json, "retained")), other.json)
        }
        (Query::Subscriptions { of: Address::Inbox(_), .. }, _) => {
            let listed = items(&json["topics"]).iter().chain(items(&json["filters"])).map(text);
            (json["when_full"].clone(), listed.map(|filter| (filter, json["when_full"][filter].clone())).collect())
        }
        (Query::Peek { .. } | Query::Retained { .. }, _) => {
            let is_peek = matches!(query, Query::Peek { .. });
            let (field, code) =
                if is_peek { ("queue_id", "log_replaced") } else { ("registration", "registration_ended") };
            let id = decode::parse::<u64>(&json[field])? + api.below(2) as u64;
            match get(request.query(json!({ field: id }))).await {
                Err(error) if error.code() == code && json[field] != id => return Ok(None),
                other => (json!(id), other?.json[field].take()),
            }
        }
        (Query::Read { cursor: None, start, .. }, Some(message)) if *start != Start::Latest => {
            let last = decode::parse::<u64>(&json["end"])?.saturating_sub(decode::parse(&message["offset"])?) + 1;
            if last > 1000 {
                return Ok(None);
            }
            (message.clone(), get(request.query(json!({ "last": last }))).await?.json["messages"][0].clone())
        }
        (Query::Backlog { client, after, .. }, Some(message)) => {
            let from = json!({ "after": after, "registration": json["registration"] });
            match protocol {
                Protocol::EventStream => {
                    let stream = get(route!("GET /v1/clients/{name}/inbox/events", client).query(from)).await?;
                    let mut events = Events::new(stream.into_stream()?);
                    let silence = api.ctx.plan.round_trip();
                    let second = async {
                        events.next(silence).await?;
                        events.next(silence).await
                    };
                    match within(silence, second).await {
                        Ok(event) if event.name == "message" => (message.clone(), event.data),
                        _ => return Ok(None),
                    }
                }
                Protocol::WebSocket => {
                    let socket = WebSocket::new(get(frames::handshake(client).query(from)).await?.into_stream()?);
                    let frame = within(api.ctx.plan.round_trip(), watch(socket)).await.map_err(lost)?;
                    if frame["type"] != "message" {
                        return Ok(None);
                    }
                    (merge(message.clone(), json!({ "type": "message" })), frame)
                }
                _ => {
                    let request = route!("GET /v1/clients/{name}/messages/{offset}", client, message["offset"]);
                    let raw = get(request.query(pick(json, "registration"))).await?.response;
                    let kind = message["headers"]["content-type"].as_str().unwrap_or("application/octet-stream");
                    let is_same = raw.body == decode::payload(message, "payload")?;
                    let expected = json!([escape(text(&message["from"])), kind, true]);
                    (expected, json!([raw.header("restante-from"), raw.header("content-type"), is_same]))
                }
            }
        }
        _ => return Ok(None),
    }))
}

/// Returns the frame after the first of a socket that has not attached. Such a socket must not be able to ack for the
/// inbox's HTTP consumer, which it tries with an ack that covers no message.
async fn watch(mut socket: WebSocket) -> io::Result<Value> {
    let inbox = next_frame(&mut socket).await?;
    let second = next_frame(&mut socket).await?;
    if inbox["consumer"] != "http" || second["type"] != "message" {
        return Ok(second);
    }
    socket.send(OpCode::Data(Data::Text), br#"{"type": "ack", "up_to": 0}"#);
    loop {
        match text(&next_frame(&mut socket).await?["type"]) {
            "message" => {}
            "acked" => return Err(invalid("a WebSocket that only watches has acked in the epoch of the consumer")),
            _ => return Ok(second),
        }
    }
}

async fn next_frame(socket: &mut WebSocket) -> io::Result<Value> {
    Ok(serde_json::from_slice(&socket.receive_payload().await?).unwrap_or_default())
}
