//! A consumer: it reads on demand, settles deliveries and detaches.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use parking_lot::Mutex;
use restante_proto::messaging::internal::ANONYMOUS;
use restante_proto::messaging::retention::OpenCursor;
use restante_proto::queue::{LeaseStatus, Settlement};
use restante_proto::request::operation::Operation;
use restante_proto::{Epoch, Id, Name, Offset, Tag, limits};
use restante_runtime as runtime;
use serde_json::{Value, json};
use tokio::sync::{Notify, mpsc, oneshot};

use super::api::Api;
use super::decode::{parse, pick, require};
use super::frames::Frames;
use super::jobs::bytes_field;
use super::operations::{self, nack_body};
use super::problem::Error;
use super::queue_socket::{Exchanged, QueueSocket};
use super::request::{Request, Retry, compact, merge, route};
use super::sources::{self, Reader};
use super::{closed, messages};
use crate::history::{CallId, Closing, DeliveryId, Failure, Known, Outcome, Received, Reply, Settle, Source};
use crate::plan::Protocol;

/// How long the ack of a lease waits for others.
const ACK_LINGER: Duration = Duration::from_millis(20);

/// What a consumer settles its deliveries with.
pub(super) enum Target {
    Inbox { client: Name, registration: Id, epoch: Epoch, socket: Option<Frames> },
    Queue(Option<QueueSocket>),
    Cursor(OpenCursor),
    Nothing,
}

pub(super) struct HttpConsumer {
    api: Arc<Api>,
    protocol: Protocol,
    pub target: Target,
    received: tokio::sync::Mutex<mpsc::UnboundedReceiver<Received>>,
    demand: Arc<Notify>,
    /// Dropping this stops the task that reads.
    reading: Mutex<Option<oneshot::Sender<()>>>,
    /// The last offset or tag that the application has received.
    delivered: AtomicU64,
    /// Number of changes to its prefetch.
    revisions: AtomicU64,
    /// The leases that the next list of acks will hold, each with the call that waits for it.
    listed: Mutex<Vec<(String, oneshot::Sender<Outcome>)>>,
}

impl HttpConsumer {
    pub async fn open(api: Arc<Api>, protocol: Protocol, call: CallId, source: Source) -> Result<Self, Failure> {
        let (target, reader, first) = sources::open(&api, protocol, call, source).await?;
        let (output, received) = mpsc::unbounded_channel();
        let (reading, stopped) = oneshot::channel();
        first.into_iter().for_each(|item| drop(output.send(item)));
        let demand = Arc::new(Notify::new());
        let task = futures::future::select(stopped, Box::pin(read(api.clone(), reader, demand.clone(), output)));
        runtime::spawn(async { drop(task.await) });
        let received = received.into();
        let reading = Some(reading).into();
        let delivered = Default::default();
        let revisions = Default::default();
        let listed = Default::default();
        Ok(Self { api, protocol, target, received, demand, reading, delivered, revisions, listed })
    }

    pub async fn receive(&self) -> Received {
        let mut received = self.received.lock().await;
        if received.is_empty() {
            self.demand.notify_one();
        }
        let next = received.recv().await.filter(|_| self.reading.lock().is_some());
        if let Some(Received::Message(DeliveryId::Offset { offset: Offset(n), .. } | DeliveryId::Lease(_, Tag(n)), _)) =
            next
        {
            self.delivered.store(n, Relaxed);
        }
        next.unwrap_or_else(|| Received::Ended(closed()))
    }

    pub async fn close(&self, closing: Closing) -> Outcome {
        self.reading.lock().take().ok_or_else(closed)?;
        let request = match &self.target {
            _ if closing == Closing::Abrupt => return Ok(Reply::Unconfirmed),
            Target::Inbox { client, registration, epoch, socket: None } => {
                let consumer = format!("{}:{}", registration.0, epoch.0);
                let delivered = self.delivered.load(Relaxed);
                route!("DELETE /v1/clients/{name}/inbox/consumer", client)
                    .query(json!({ "consumer": consumer, "delivered": self.api.maybe(delivered) }))
            }
            Target::Cursor(cursor) => self.commit(cursor, Offset(0), true),
            Target::Queue(Some(socket)) => {
                return match socket.exchange("detach", json!({ "started": self.delivered.load(Relaxed) })).await {
                    Exchanged::Answered(answer) => Ok(answer.map(|_| Reply::Done)?),
                    Exchanged::Unanswered(defect @ Failure::Malformed(_)) => Err(defect),
                    Exchanged::Unanswered(_) | Exchanged::NotSent => Ok(Reply::Unconfirmed),
                };
            }
            Target::Inbox { .. } | Target::Queue(None) | Target::Nothing => return Ok(Reply::Unconfirmed),
        };
        self.send(request).await?;
        Ok(Reply::Done)
    }

    pub fn can_settle(&self, delivery: DeliveryId, settle: &Settle) -> bool {
        match (&self.target, delivery) {
            (Target::Queue(socket), DeliveryId::Lease(consumer, tag)) => match settle {
                Settle::Return { .. } => socket.as_ref().is_some_and(|it| it.consumer == consumer) && tag.0 > 0,
                _ => *settle != Settle::AckUpTo && tag.0 > 0,
            },
            (Target::Inbox { registration, epoch, .. }, DeliveryId::Offset { log, epoch: of, .. }) => {
                (log, of) == (Some(*registration), Some(*epoch)) && !settle.needs_lease()
            }
            (Target::Cursor(cursor), DeliveryId::Offset { epoch, .. }) => {
                epoch == Some(cursor.epoch) && !settle.needs_lease() && !matches!(settle, Settle::Nack(_))
            }
            _ => false,
        }
    }

    pub async fn settle(&self, delivery: DeliveryId, settle: Settle) -> Outcome {
        match (&self.target, delivery) {
            (target, DeliveryId::Lease(consumer, tag)) => {
                let is_return = matches!(settle, Settle::Return { .. });
                if let Target::Queue(Some(socket)) = target
                    && socket.consumer == consumer
                    && (is_return || self.api.chance(0.9))
                    && let Some(outcome) = self.settle_by_frame(socket, tag, &settle).await
                {
                    return outcome;
                }
                self.settle_lease(format!("{:x}-{:x}", consumer.0, tag.0), settle).await
            }
            (Target::Inbox { client, registration, epoch, .. }, DeliveryId::Offset { offset, .. }) => {
                self.settle_inbox(client, *registration, *epoch, offset, settle).await
            }
            (Target::Cursor(cursor), DeliveryId::Offset { offset, .. }) => match self.commit(cursor, offset, false) {
                commit if matches!(settle, Settle::AckAndSend { .. }) => {
                    self.ack_and_send(commit, ANONYMOUS, settle).await
                }
                commit => Ok(self.send(commit).await.map(|_| Reply::Done)?),
            },
            _ => unreachable!("the settlement was restricted"),
        }
    }

    fn commit(&self, cursor: &OpenCursor, up_to: Offset, close: bool) -> Request {
        self.request(&Operation::CommitCursor { cursor: cursor.clone(), up_to, close })
    }

    fn request(&self, operation: &Operation) -> Request {
        operations::request(operation, self.api.chance(0.5)).expect("commits and nacks have routes")
    }

    async fn send(&self, request: Request) -> Result<Value, Error> {
        Ok(self.api.send(request.retry(Retry::Idempotent)).await?.json)
    }

    /// Sends a frame of this type if the consumer has a WebSocket, and else `request`.
    async fn send_either(&self, kind: &str, frame: Value, request: Request) -> Result<Value, Error> {
        if let Target::Inbox { socket: Some(socket), .. } = &self.target
            && let Some(result) = socket.exchange(kind, frame).await
        {
            return result;
        }
        self.send(request).await
    }

    async fn settle_inbox(
        &self,
        client: &Name,
        registration: Id,
        epoch: Epoch,
        offset: Offset,
        settle: Settle,
    ) -> Outcome {
        match settle {
            Settle::AckAndSend { .. } => {
                let request = route!("POST /v1/clients/{name}/messages/{offset}/ack", client, offset.0)
                    .query(json!({ "consumer": format!("{}:{}", registration.0, epoch.0) }));
                return self.ack_and_send(request.body(json!({})), client, settle).await;
            }
            Settle::Nack(nack) => {
                let settlement = Settlement::Nack(nack.clone());
                let request =
                    self.request(&Operation::NackInbox { client: client.clone(), registration, epoch, offset, nack });
                let frame = merge(request.json.clone(), json!({ "offset": offset }));
                return settled(&self.send_either("nack", frame, request).await?, &settlement);
            }
            _ => {}
        }
        let is_legacy = self.protocol == Protocol::LegacyHttp;
        let offsets = match settle {
            Settle::AckUpTo => json!({ "up_to": offset }),
            _ if is_legacy => json!({ "up_to": self.api.maybe(0), "ranges": [[offset, offset]] }),
            _ => json!({ "up_to": 0, "ranges": vec![json!({ "from": offset, "to": offset }); 1 + self.api.below(2)] }),
        };
        let request = match is_legacy {
            true => route!("POST /inbox/{name}/ack", client),
            false => route!("POST /v1/clients/{name}/inbox/acks", client),
        };
        let request = request.body(merge(json!({ "registration": registration, "epoch": epoch }), offsets.clone()));
        let json = self.send_either("ack", offsets.clone(), request).await?;
        require(json["acked"].as_u64() >= offsets["up_to"].as_u64(), "an ack raises the ack floor", &json)?;
        Ok(Reply::Done)
    }

    /// Returns `None` if no frame was sent, and a request should take its place.
    async fn settle_by_frame(&self, socket: &QueueSocket, tag: Tag, settle: &Settle) -> Option<Outcome> {
        let mut prefetch = None;
        let (action, fields, settlement) = match settle.clone() {
            Settle::AckAndSend { .. } => return None,
            Settle::Ack | Settle::AckUpTo => ("ack", json!({}), Settlement::Ack),
            Settle::Complete(result) => {
                ("ack", bytes_field("result", &result, self.api.chance(0.7)), Settlement::Complete(result))
            }
            Settle::Progress(text) => ("progress", json!({ "progress": text }), Settlement::Progress(text)),
            Settle::Nack(nack) => ("retry", nack_body(&nack, false), Settlement::Nack(nack)),
            Settle::Extend(lease_ms) => ("extend", json!({ "lease_ms": lease_ms }), Settlement::Extend { lease_ms }),
            Settle::Return { prefetch: limit } => {
                let revision = || self.revisions.fetch_add(1, Relaxed) + 1;
                prefetch = limit.map(|it| json!({ "revision": revision(), "limit": it.min(limits::PREFETCH_MAX) }));
                ("return", json!({}), Settlement::Return)
            }
        };
        let entry = merge(json!({ "from": tag, "to": self.api.maybe(tag), "action": action }), compact(fields));
        let frame = json!({ "started": tag, "prefetch": prefetch, "settlements": [compact(entry)] });
        Some(match socket.exchange("settle", frame).await {
            Exchanged::Answered(Ok(answer)) => parse(&answer["statuses"][0]["status"]).map(|status| match status {
                _ if settlement.leads_to(status) => Reply::Done,
                _ => Reply::DeliveryEnded(Known::exactly(&status)),
            }),
            Exchanged::Answered(Err(error)) => Err(error.into()),
            Exchanged::Unanswered(defect @ Failure::Malformed(_)) => Err(defect),
            Exchanged::NotSent if settlement != Settlement::Return => return None,
            // Nothing tells whether the frame was applied, so this only reports that the consumer has ended.
            Exchanged::Unanswered(_) | Exchanged::NotSent => Ok(Reply::Unconfirmed),
        })
    }

    async fn settle_lease(&self, lease: String, settle: Settle) -> Outcome {
        let ack = route!("POST /v1/leases/{lease}/ack", lease);
        let (request, settlement) = match settle {
            Settle::AckAndSend { .. } => return self.ack_and_send(ack.body(json!({})), ANONYMOUS, settle).await,
            Settle::Ack | Settle::AckUpTo if self.api.chance(0.7) => return self.ack_in_list(lease).await,
            Settle::Ack | Settle::AckUpTo => (ack, Settlement::Ack),
            Settle::Complete(result) => {
                let mut body = bytes_field("result", &result, self.api.chance(0.7));
                if let Ok(Value::Number(number)) = serde_json::from_slice(&result) {
                    body = json!({ "result_json": number });
                }
                if self.api.chance(0.3) {
                    let results = json!({ "results": [merge(body, json!({ "lease": lease }))] });
                    return self.ack_all(results, 1).await?.remove(0);
                }
                (ack.body(body), Settlement::Complete(result))
            }
            Settle::Progress(progress) => {
                let request = route!("POST /v1/leases/{lease}/progress", lease).body(json!({ "progress": progress }));
                (request, Settlement::Progress(progress))
            }
            Settle::Return { .. } => unreachable!("the settlement was restricted"),
            Settle::Nack(nack) => {
                let body = nack_body(&nack, self.api.chance(0.5));
                (route!("POST /v1/leases/{lease}/nack", lease).body(body), Settlement::Nack(nack))
            }
            Settle::Extend(lease_ms) => {
                let body = json!({ "lease_ms": lease_ms });
                (route!("POST /v1/leases/{lease}/extend", lease).body(body), Settlement::Extend { lease_ms })
            }
        };
        self.send(request).await.map_or_else(unsettled, |json| settled(&json, &settlement))
    }

    /// Acks a lease in one request with the others that are acked at about the same time.
    async fn ack_in_list(&self, lease: String) -> Outcome {
        let (waiter, outcome) = oneshot::channel();
        self.listed.lock().push((lease, waiter));
        runtime::sleep(ACK_LINGER).await;
        let (mut leases, waiters): (Vec<_>, Vec<_>) = std::mem::take(&mut *self.listed.lock()).into_iter().unzip();
        if !leases.is_empty() {
            leases.extend(self.api.maybe(leases[0].clone()));
            let outcomes = self
                .ack_all(json!({ "leases": leases }), leases.len())
                .await
                .unwrap_or_else(|failure| vec![Err(failure); waiters.len()]);
            waiters.into_iter().zip(outcomes).for_each(|(waiter, outcome)| drop(waiter.send(outcome)));
        }
        outcome.await.expect("calls are not cancelled")
    }

    /// Acks the `count` leases that `body` lists.
    async fn ack_all(&self, body: Value, count: usize) -> Result<Vec<Outcome>, Failure> {
        let request = route!("POST /v1/leases/ack").body(body);
        let success = self.api.send(request.retry(Retry::Idempotent)).await?;
        let statuses: Vec<LeaseStatus> = parse(&success.json["statuses"])?;
        let acked = statuses.iter().filter(|status| **status == LeaseStatus::Acked).count();
        let is_complete = statuses.len() == count && success.json["acked"] == acked;
        require(is_complete, "each listed lease has its status", &success.json)?;
        let outcome = |status| match status {
            LeaseStatus::Acked => Ok(Reply::Done),
            _ if success.follows_unknown => Err(Failure::Unknown(format!("a retry found that {status}"))),
            _ => Ok(Reply::DeliveryEnded(Known::exactly(&status))),
        };
        Ok(statuses.into_iter().map(outcome).collect())
    }

    /// Adds the results of `settle` to the body of `request`, whose route has the sender `default`, and sends it.
    async fn ack_and_send(&self, request: Request, default: &str, settle: Settle) -> Outcome {
        let Settle::AckAndSend { from, results } = settle else { unreachable!("the callers have checked the kind") };
        let send: Vec<_> = results.into_iter().map(|(to, it)| messages::json(&self.api, &to.into(), &it)).collect();
        let body =
            merge(request.json.clone(), json!({ "from": self.api.unless(default, from.as_str()), "send": send }));
        match self.api.send(request.body(body).retry(Retry::Idempotent)).await {
            Ok(first) if first.json["duplicate"] == false => {
                let outcome = json!({ "outcome": { "Reached": pick(&first.json, "inboxes full") } });
                Ok(Reply::Sent(vec![Ok(Known::partly(merge(outcome, pick(&first.json, "message=message_id"))))]))
            }
            Ok(retry) if retry.follows_unknown => Err(Failure::Unknown("a retry found the delivery acked".to_owned())),
            Ok(duplicate) => Ok(Reply::DeliveryEnded(Known::partly(duplicate.json["status"].clone()))),
            Err(error) => unsettled(error),
        }
    }
}

/// Reads whenever the application has run out of messages.
async fn read(api: Arc<Api>, mut reader: Reader, demand: Arc<Notify>, output: mpsc::UnboundedSender<Received>) {
    loop {
        demand.notified().await;
        match reader.next(&api).await {
            Ok(items) if items.is_empty() => demand.notify_one(),
            Ok(items) => items.into_iter().for_each(|item| drop(output.send(item))),
            Err(failure) => return drop(output.send(Received::Ended(failure))),
        }
    }
}

fn settled(json: &Value, settlement: &Settlement) -> Outcome {
    let fits = settlement.leads_to(parse(&json["status"])?);
    require(fits, "a settlement that succeeds reports its own status", json).map(|()| Reply::Done)
}

fn unsettled(error: Error) -> Outcome {
    let status = match (error.code(), &error) {
        ("stale_lease", Error::Problem(problem)) => problem.json["lease_status"].clone(),
        ("backpressure", _) => json!(LeaseStatus::Backpressure),
        ("offset_out_of_range", _) => json!(LeaseStatus::NotGranted),
        ("no_such_message", _) => json!(LeaseStatus::Forgotten),
        ("fenced", _) => json!(LeaseStatus::Expired),
        (_, Error::Problem(problem)) => return Ok(Reply::Sent(vec![Ok(problem.rejection(None)?)])),
        (_, Error::Failure(failure)) => return Err(failure.clone()),
    };
    Ok(Reply::DeliveryEnded(Known::partly(status)))
}
