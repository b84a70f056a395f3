//! The WebSocket of an inbox's consumer. The consumer ends with the socket.

use std::collections::VecDeque;
use std::sync::Arc;

use restante_proto::Name;
use restante_runtime as runtime;
use serde_json::{Value, json};
use tokio::sync::{mpsc, oneshot};
use tungstenite::protocol::frame::coding::{Control, Data, OpCode};

use super::api::{Api, lost, within};
use super::decode::{malformed, require, text, variant};
use super::document;
use super::problem::{Error, Problem};
use super::request::{Request, compact, merge, route};
use super::websocket::{HANDSHAKE, WebSocket};
use crate::history::Failure;

/// Takes the response to a frame. It is dropped if the frame has had no effect.
type Responder = oneshot::Sender<Result<Value, Error>>;
/// The `inbox` and `message` frames of a socket, and then why it has ended. Dropping this closes the socket.
pub(super) type Pushed = mpsc::UnboundedReceiver<Result<Value, Failure>>;

pub(super) fn handshake(client: &Name) -> Request {
    let request = route!("GET /v1/clients/{name}/inbox/socket", client);
    HANDSHAKE.into_iter().fold(request, |request, (name, value)| request.header(name, value))
}

/// Sends frames on a socket.
#[derive(Clone)]
pub(super) struct Frames(mpsc::UnboundedSender<(Value, Responder)>);

impl Frames {
    pub fn start(api: Arc<Api>, socket: WebSocket) -> (Self, Pushed) {
        let (frames, requests) = mpsc::unbounded_channel();
        let (push, pushed) = mpsc::unbounded_channel();
        let mut driver = Driver { api, socket, push, pending: VecDeque::new(), answered: 0 };
        runtime::spawn(async move {
            if let Err(failure) = driver.run(requests).await {
                driver.pending.drain(..).for_each(|responder| drop(responder.send(Err(failure.clone().into()))));
                let _ = driver.push.send(Err(failure));
            }
        });
        (Self(frames), pushed)
    }

    pub fn is_open(&self) -> bool {
        !self.0.is_closed()
    }

    /// Sends a frame of this type. Returns `None` if it has had no effect, and a request should take its place.
    pub async fn exchange(&self, kind: &str, fields: Value) -> Option<Result<Value, Error>> {
        let (responder, response) = oneshot::channel();
        self.0.send((compact(merge(fields, json!({ "type": kind }))), responder)).ok()?;
        response.await.ok()
    }
}

struct Driver {
    api: Arc<Api>,
    socket: WebSocket,
    push: mpsc::UnboundedSender<Result<Value, Failure>>,
    /// The frames without a response, oldest first. The id of the first one is `answered`.
    pending: VecDeque<Responder>,
    answered: usize,
}

impl Driver {
    async fn run(&mut self, mut requests: mpsc::UnboundedReceiver<(Value, Responder)>) -> Result<(), Failure> {
        let round_trip = self.api.ctx.plan.round_trip();
        let mut deadline = runtime::now() + round_trip;
        let mut has_pinged = false;
        loop {
            tokio::select! {
                biased;
                () = self.push.closed(), if self.pending.is_empty() => break,
                frame = self.socket.receive() => {
                    match frame.map_err(lost)? {
                        (OpCode::Control(Control::Ping | Control::Pong), _) => {}
                        (_, payload) => self.handle(serde_json::from_slice(&payload).unwrap_or_default()).await?,
                    }
                    deadline = runtime::now() + self.api.poll_wait();
                    has_pinged = false;
                }
                Some((mut frame, responder)) = requests.recv() => {
                    frame["id"] = json!(self.answered + self.pending.len());
                    document::record_fields(&format!("{}Frame", variant(text(&frame["type"]))), &frame);
                    self.socket.send(OpCode::Data(Data::Text), frame.to_string().as_bytes());
                    self.pending.push_back(responder);
                }
                () = runtime::sleep_until(deadline) => {
                    if has_pinged {
                        return Err(Failure::Unknown("the server did not answer a ping".to_owned()));
                    }
                    self.socket.send(OpCode::Control(Control::Ping), &[]);
                    deadline = runtime::now() + round_trip;
                    has_pinged = true;
                }
            }
        }
        drop(requests);
        if self.api.chance(0.5) {
            self.socket.send(OpCode::Control(Control::Close), &[]);
            let _ = within(round_trip, self.socket.receive()).await;
        }
        Ok(())
    }

    async fn handle(&mut self, frame: Value) -> Result<(), Failure> {
        let problem = match text(&frame["type"]) {
            "inbox" | "message" => {
                let _ = self.push.send(Ok(frame));
                return Ok(());
            }
            "acked" | "nacked" | "sent" => None,
            "problem" => Some(Problem::parse(frame["problem"].clone())?),
            _ => return Err(malformed("a frame has a documented type", &frame)),
        };
        if let Some(problem) = problem.as_ref().filter(|_| frame["id"].is_null()) {
            // The server answers each frame before it reads the next, so it has not handled the pending ones.
            self.pending.clear();
            self.check_close_frame(problem).await?;
            return Err(problem.cause());
        }
        require(frame["id"] == self.answered, "frames are answered in order", &frame)?;
        let responder = self.pending.pop_front().ok_or_else(|| malformed("a frame is answered once", &frame))?;
        self.answered += 1;
        if !problem.as_ref().is_some_and(Problem::is_transient) {
            let _ = responder.send(problem.map_or(Ok(frame), |problem| Err(Error::Problem(problem))));
        }
        Ok(())
    }

    async fn check_close_frame(&mut self, problem: &Problem) -> Result<(), Failure> {
        let code: u16 = match (problem.code(), problem.status()) {
            ("ping_timeout", _) => 1001,
            (_, 401 | 403) => 1008,
            ("stopping", _) => 1012,
            (_, 408 | 429 | 503 | 504) => 1013,
            (_, status) => 4000 + status as u16,
        };
        match within(self.api.ctx.plan.round_trip(), self.socket.receive()).await {
            Ok((OpCode::Control(Control::Close), payload)) => {
                let expected = [&code.to_be_bytes()[..], problem.code().as_bytes()].concat();
                require(payload == expected, "a close frame has the code of its problem", &problem.json)
            }
            _ => Ok(()),
        }
    }
}
