//! The WebSocket of a queue's consumer. When the socket is lost, the consumer resumes on another and repeats its frames.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use restante_proto::messaging::consumer::ConsumerLabel;
use restante_proto::{Id, Name};
use restante_runtime as runtime;
use serde_json::{Value, json};
use tokio::sync::{mpsc, oneshot};
use tungstenite::protocol::frame::coding::{Control, Data, OpCode};

use super::api::{Api, lost, within};
use super::decode::{items, malformed, parse, require, text, variant};
use super::document;
use super::frames::Pushed;
use super::problem::{Error, Problem};
use super::request::{Request, Retry, compact, merge, route};
use super::websocket::{HANDSHAKE, WebSocket};
use crate::history::Failure;
use crate::transport::retry::Attempts;

/// What became of a frame.
pub(super) enum Exchanged {
    Answered(Result<Value, Error>),
    /// The consumer has ended first, with this failure. The frame may have been applied.
    Unanswered(Failure),
    /// The consumer had ended before, so the frame was not sent.
    NotSent,
}

type Responder = oneshot::Sender<Exchanged>;

/// Sends frames for a consumer.
pub(super) struct QueueSocket {
    pub consumer: Id,
    frames: mpsc::UnboundedSender<(Value, Responder)>,
}

impl QueueSocket {
    /// Attaches a consumer. [`Pushed`] has its leased messages.
    pub async fn open(
        api: Arc<Api>,
        queue: &Name,
        (prefetch, lease_ms, label): (u32, Option<u64>, &ConsumerLabel),
    ) -> Result<(Self, Pushed), Failure> {
        let request_id = format!("{:x}", api.below(usize::MAX));
        let query = json!({ "request_id": request_id, "prefetch": api.unless(1, prefetch), "lease_ms": lease_ms });
        let request = route!("GET /v1/queues/{queue}/socket", queue)
            .query(merge(query, json!(label)))
            .query(json!({ "shares_process": api.maybe(api.chance(0.5)) }))
            .query(json!({ "linger_acks": api.maybe(true) }))
            .query(json!({ "confirms_stops": (api.ctx.plan.mix.deploys > 0).then_some(false) }))
            .retry(Retry::Never);
        let request = HANDSHAKE.into_iter().fold(request, |request, (name, value)| request.header(name, value));
        let (frames, requests) = mpsc::unbounded_channel();
        let (push, pushed) = mpsc::unbounded_channel();
        let pending = Default::default();
        let server = Default::default();
        let may_have_attached = Default::default();
        let mut driver =
            Driver { api, request, server, connections: 0, may_have_attached, push, last_tag: 0, pending, last_id: 0 };
        let (socket, consumer) = driver.attach().await?;
        runtime::spawn(driver.run(socket, requests));
        Ok((Self { consumer, frames }, pushed))
    }

    /// Sends a frame of this type, and again on each new socket until it is answered.
    pub async fn exchange(&self, kind: &str, fields: Value) -> Exchanged {
        let (responder, response) = oneshot::channel();
        let _ = self.frames.send((compact(merge(fields, json!({ "type": kind }))), responder));
        response.await.unwrap_or(Exchanged::NotSent)
    }
}

struct Driver {
    api: Arc<Api>,
    request: Request,
    /// The server of the current socket.
    server: String,
    connections: u32,
    /// A server has reported that the outcome of an attach is unknown.
    may_have_attached: bool,
    push: mpsc::UnboundedSender<Result<Value, Failure>>,
    /// The last lease that was passed on.
    last_tag: u64,
    /// The frames without an answer by their id, and whether an earlier socket may have delivered them.
    pending: BTreeMap<u64, (Value, Responder, bool)>,
    last_id: u64,
}

/// Whether another socket may serve the consumer after `failure`.
fn is_temporary(failure: &Failure) -> bool {
    match failure {
        Failure::Rejected(code) => code.may_be("PermissionsChanged"),
        _ => matches!(failure, Failure::Unknown(_) | Failure::Unavailable(_)),
    }
}

impl Driver {
    /// Attaches or resumes. It gives up after the liveness bound.
    async fn attach(&mut self) -> Result<(WebSocket, Id), Failure> {
        let mut attempts = Attempts::new(&self.api.ctx.plan, Duration::ZERO);
        let is_new = !self.request.query.contains_key("consumer");
        loop {
            match self.connect().await {
                Ok((socket, consumer)) => {
                    self.request.query.insert("consumer".to_owned(), json!(consumer));
                    return Ok((socket, consumer));
                }
                Err(failure) if is_temporary(&failure) => {
                    self.api.suspect(&self.server);
                    attempts.retry(true, failure.to_string()).await?;
                }
                Err(failure) => {
                    attempts.is_uncertain = is_new && (attempts.is_uncertain || self.may_have_attached);
                    return Err(attempts.doubt(failure));
                }
            }
        }
    }

    async fn connect(&mut self) -> Result<(WebSocket, Id), Failure> {
        self.connections += 1;
        let request = self.request.clone().query(json!({ "connection": self.api.unless(1, self.connections) }));
        let upgraded = self.api.send(request).await.map_err(|error| match error {
            Error::Problem(problem) => problem.cause(),
            Error::Failure(failure) => failure,
        })?;
        self.server = upgraded.server.clone();
        let mut socket = WebSocket::new(upgraded.into_stream()?);
        let payload = within(self.api.ctx.plan.round_trip(), socket.receive_payload()).await.map_err(lost)?;
        let frame: Value = serde_json::from_slice(&payload).unwrap_or_default();
        match text(&frame["type"]) {
            "attached" => Ok((socket, parse(&frame["consumer"])?)),
            "problem" => {
                let problem = Problem::parse(frame["problem"].clone())?;
                self.may_have_attached |= problem.outcome() == "unknown";
                Err(problem.cause())
            }
            _ => Err(malformed("the first frame is `attached` or a problem", &frame)),
        }
    }

    async fn run(mut self, mut socket: WebSocket, mut requests: mpsc::UnboundedReceiver<(Value, Responder)>) {
        let failure = loop {
            match self.serve(&mut socket, &mut requests).await {
                Ok(()) => return,
                Err(failure) if !is_temporary(&failure) => break failure,
                Err(_) => self.api.suspect(&self.server),
            }
            drop(socket);
            socket = match self.attach().await {
                Ok((socket, _)) => socket,
                Err(failure) => break failure,
            };
            for (frame, _, is_repeated) in self.pending.values_mut() {
                socket.send(OpCode::Data(Data::Text), frame.to_string().as_bytes());
                *is_repeated = true;
            }
        };
        for (_, responder, _) in self.pending.into_values() {
            let _ = responder.send(Exchanged::Unanswered(failure.clone()));
        }
        let _ = self.push.send(Err(failure));
    }

    /// Serves one socket. Returns `Ok` once the consumer has detached, or the application has dropped it.
    async fn serve(
        &mut self,
        socket: &mut WebSocket,
        requests: &mut mpsc::UnboundedReceiver<(Value, Responder)>,
    ) -> Result<(), Failure> {
        let round_trip = self.api.ctx.plan.round_trip();
        let mut deadline = runtime::now() + round_trip;
        let mut has_pinged = false;
        loop {
            tokio::select! {
                biased;
                Some((frame, responder)) = requests.recv() => {
                    let frame = self.send(socket, frame);
                    self.pending.insert(self.last_id, (frame, responder, false));
                }
                () = self.push.closed(), if self.pending.is_empty() => return Ok(()),
                frame = socket.receive() => {
                    let (opcode, payload) = frame.map_err(lost)?;
                    let frame = serde_json::from_slice(&payload).unwrap_or_default();
                    if opcode != OpCode::Control(Control::Ping) && !self.handle(frame)? {
                        return Ok(());
                    }
                    deadline = runtime::now() + self.api.poll_wait();
                    has_pinged = false;
                }
                () = runtime::sleep_until(deadline) => {
                    if has_pinged {
                        return Err(Failure::Unknown("the server did not answer a ping".to_owned()));
                    }
                    self.send(socket, json!({ "type": "ping" }));
                    deadline = runtime::now() + round_trip;
                    has_pinged = true;
                }
            }
        }
    }

    /// Gives a frame the next id, and sends it.
    fn send(&mut self, socket: &mut WebSocket, mut frame: Value) -> Value {
        self.last_id += 1;
        frame["id"] = json!(self.last_id);
        document::record_fields(&format!("{}Frame", variant(text(&frame["type"]))), &frame);
        socket.send(OpCode::Data(Data::Text), frame.to_string().as_bytes());
        frame
    }

    /// Returns whether the consumer continues.
    fn handle(&mut self, frame: Value) -> Result<bool, Failure> {
        let problem = match text(&frame["type"]) {
            "leased" => {
                for message in items(&frame["messages"]) {
                    let tag = parse(&message["tag"])?;
                    if tag > self.last_tag {
                        self.last_tag = tag;
                        let _ = self.push.send(Ok(merge(message.clone(), json!({ "lease_ms": frame["lease_ms"] }))));
                    }
                }
                return Ok(true);
            }
            "lost" => {
                let is_known = matches!(text(&frame["status"]), "expired" | "cancelled");
                return require(is_known, "a lost lease has expired or was cancelled", &frame).map(|()| true);
            }
            "pong" => return Ok(true),
            "settled" | "detached" => None,
            "problem" => Some(Problem::parse(frame["problem"].clone())?),
            _ => return Err(malformed("a frame has a documented type", &frame)),
        };
        if let Some(problem) = problem.as_ref().filter(|it| frame["id"].is_null() || it.is_transient()) {
            return Err(problem.cause());
        }
        let pending = frame["id"].as_u64().and_then(|id| self.pending.remove(&id));
        let (_, responder, follows_unknown) = pending.ok_or_else(|| malformed("a frame is answered once", &frame))?;
        let is_detached = frame["type"] == "detached";
        let result = problem.map_or(Ok(frame), |problem| Err(Error::Problem(Problem { follows_unknown, ..problem })));
        let _ = responder.send(Exchanged::Answered(result));
        if is_detached {
            for (_, responder, _) in std::mem::take(&mut self.pending).into_values() {
                let _ = responder.send(Exchanged::Unanswered(super::closed()));
            }
        }
        Ok(!is_detached)
    }
}
