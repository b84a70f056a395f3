//! Consumes a client's inbox over a WebSocket, and sends over the same socket.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{Either, select};
use rand::RngExt;
use restante_runtime as runtime;
use restante_runtime::{Event, Instant};
use serde_json::{Value, json};

use super::address;
use super::client::{Profile, fork_context, until_leaving};
use super::http::{HttpSender, REQUEST_TIMEOUT, RETRY_INTERVAL, next_request_id};
use super::http_consumer::{Exit, delivered, exit_for};
use super::websocket::{Incoming, WebSocket};
use crate::history::{Observation, RejectReason, SendKey};
use crate::scenario::{ClientContext, Stage};

/// A ping is sent after this much silence.
const PING_INTERVAL: Duration = Duration::from_millis(300);
/// The connection is considered dead after this many unanswered pings. The limit is higher while a request is pending,
/// because the server does not read the socket meanwhile.
const MAX_MISSED_PINGS: u32 = 5;
const MAX_MISSED_PINGS_WHILE_WAITING: u32 = 20;
/// Number of invalid sends at the start of a connection, in plans with an idle period.
const INVALID_SEND_COUNT: u32 = 600;

/// One attachment over a WebSocket.
pub(super) struct SocketConsumer {
    sender: HttpSender,
    profile: Arc<Profile>,
    socket: WebSocket,
    session: u64,
    /// The last offset received. `acked` is the last offset for which an ack was sent.
    last_offset: u64,
    acked: u64,
    /// Whether an ack awaits its response.
    ack_in_flight: bool,
    /// Sends that await their outcome, by id.
    sent: BTreeMap<u64, SendKey>,
    /// Probability of acking when there are new deliveries.
    ack_probability: f64,
}

impl SocketConsumer {
    /// Attaches as the inbox's consumer. Returns `None` if the run ends first.
    pub async fn attach(ctx: &mut ClientContext, profile: &Arc<Profile>) -> Result<Option<Self>, String> {
        let prefetch = [2u32, 8, 64, 1024][ctx.rng.random_range(0..4)];
        let all = ctx.rng.random_range(0.2..1.0);
        let mut sender = HttpSender::new(fork_context(ctx), profile.clone());
        while !ctx.stages.have_reached(Stage::Stop) {
            let Some((server, connection, _)) = sender.http.connect().await else {
                runtime::sleep(RETRY_INTERVAL).await;
                continue;
            };
            let (session, inbox) = (ctx.journal.next_session(), profile.name.to_string());
            sender.http.write(Observation::Attaching { session, inbox: inbox.clone(), prefetch });
            let target = format!("/v1/clients/{inbox}/inbox/socket?attach=true&prefetch={prefetch}");
            let opening = async {
                let mut socket = match WebSocket::open(ctx, connection, &address(&server), &target).await? {
                    Ok(socket) => socket,
                    Err(status) => return Ok(Err(status)),
                };
                let first = socket.receive().await?;
                Ok::<_, std::io::Error>(Ok((socket, first)))
            };
            match runtime::timeout(REQUEST_TIMEOUT * 2, opening).await {
                Ok(Ok(Ok((socket, Incoming::Text(first))))) if first["type"] == "inbox" => {
                    let registration = first["registration"]
                        .as_u64()
                        .ok_or(format!("the inbox frame has no registration: {first}"))?;
                    sender.http.write(Observation::Attached { session, inbox, registration });
                    let acked = first["acked"].as_u64().unwrap_or(0);
                    return Ok(Some(Self {
                        sender,
                        profile: profile.clone(),
                        socket,
                        session,
                        last_offset: acked,
                        acked,
                        ack_in_flight: false,
                        sent: BTreeMap::new(),
                        ack_probability: all,
                    }));
                }
                Ok(Ok(Ok((_, Incoming::Text(first))))) => {
                    return Err(format!("unexpected first WebSocket frame: {first}"));
                }
                Ok(Ok(Err(404))) if profile.reregisters => {}
                // A concurrent attach or a rate limit: retry.
                Ok(Ok(Err(409 | 429))) => {}
                // The server may stay drained or cut off, so retry at another one.
                Ok(Ok(Err(503 | 504) | Ok(_)) | Err(_)) | Err(_) => sender.http.avoid(&server),
                Ok(Ok(Err(status))) => return Err(format!("the WebSocket upgrade returned {status}")),
            }
            sender.http.write(Observation::Ended { session, inbox });
            runtime::sleep(RETRY_INTERVAL).await;
        }
        Ok(None)
    }

    /// Consumes until it is replaced, the connection is lost, `leaves` is reached or the run ends.
    pub async fn read(mut self, leaves: Option<Instant>, replaced: bool) -> Result<Exit, String> {
        if self.sender.http.ctx.plan.mix.idle_period_ms > 0 {
            self.send_invalid()?;
        }
        let exit = self.listen(leaves, replaced).await;
        self.forget_sends();
        self.write(Observation::Ended { session: self.session, inbox: self.profile.name.to_string() });
        exit
    }

    async fn listen(&mut self, leaves: Option<Instant>, replaced: bool) -> Result<Exit, String> {
        let stages = self.sender.http.ctx.stages.clone();
        let mut leaving = std::pin::pin!(until_leaving(&stages, leaves));
        let (mut missed_pings, mut is_recorded) = (0, false);
        loop {
            let receiving = Box::pin(runtime::timeout(PING_INTERVAL, self.socket.receive()));
            let received = match select(leaving.as_mut(), receiving).await {
                Either::Left(_) => return Ok(Exit::Done),
                Either::Right((received, _)) => received,
            };
            match received {
                // Ignore the error responses to `send_invalid`.
                Ok(Ok(Incoming::Text(frame))) if frame["id"] == 0 => {
                    missed_pings = 0;
                    continue;
                }
                Ok(Ok(Incoming::Text(frame))) => {
                    if let Some(exit) = self.take(&frame, replaced)? {
                        return Ok(exit);
                    }
                }
                Ok(Ok(Incoming::Heartbeat)) => {}
                Ok(Ok(Incoming::Closed) | Err(_)) => {
                    runtime::observe(|| Event::ClientConnection { server: None });
                    return Ok(if replaced { Exit::Done } else { Exit::Reattach });
                }
                Err(_) => {
                    let waits = self.ack_in_flight || !self.sent.is_empty();
                    // Use `>=`: the limit drops when a pending request finishes, so the count may already exceed it.
                    if missed_pings >= if waits { MAX_MISSED_PINGS_WHILE_WAITING } else { MAX_MISSED_PINGS } {
                        return Ok(if replaced { Exit::Done } else { Exit::Reattach });
                    }
                    self.socket.ping()?;
                    missed_pings += 1;
                    self.act()?;
                    continue;
                }
            }
            // Before the service stage, a frame may have been held up, or its server may be taken for down.
            if !is_recorded && stages.current() == Stage::Service {
                is_recorded = true;
                self.write(Observation::Streaming { session: self.session, inbox: self.profile.name.to_string() });
            }
            missed_pings = 0;
            self.act()?;
        }
    }

    /// Sends many invalid messages that never reach the log. Any per-message leak in the server then accumulates for
    /// the life of the connection.
    fn send_invalid(&self) -> Result<(), String> {
        let invalid = json!({ "type": "send", "id": 0, "to": "", "payload": "x".repeat(100) });
        (0..INVALID_SEND_COUNT).try_for_each(|_| self.socket.send_json(&invalid))
    }

    /// Handles a frame from the server. Returns an [`Exit`] if the attachment has ended.
    fn take(&mut self, frame: &Value, replaced: bool) -> Result<Option<Exit>, String> {
        match frame["type"].as_str().unwrap_or_default() {
            "inbox" => {}
            "message" => {
                let (offset, delivered) = delivered(self.session, self.profile.name.to_string(), frame)?;
                self.last_offset = offset;
                self.write(delivered);
            }
            "acked" => {
                self.ack_in_flight = false;
                let inbox = self.profile.name.to_string();
                self.write(Observation::Confirmed { session: self.session, inbox, to: self.acked });
            }
            "sent" => {
                let offset = frame["offset"].as_u64().unwrap_or(0);
                let send = frame["id"].as_u64().and_then(|id| self.sent.remove(&id));
                if let Some(send) = send {
                    self.write(Observation::Accepted { send, offset });
                }
            }
            "problem" => return self.handle_problem(frame, replaced),
            _ => return Err(format!("unexpected WebSocket frame: {frame}")),
        }
        Ok(None)
    }

    fn handle_problem(&mut self, frame: &Value, replaced: bool) -> Result<Option<Exit>, String> {
        let (problem, id) = (&frame["problem"], &frame["id"]);
        let (code, outcome) = (problem["code"].as_str().unwrap_or_default(), problem["outcome"].as_str());
        if let Some(id) = id.as_u64() {
            // Sends that were pending when the faults ended are already recorded as unknown.
            let Some(send) = self.sent.remove(&id) else { return Ok(None) };
            let why = match (code, outcome) {
                (_, Some("unknown")) => {
                    self.write(Observation::Unknown { send });
                    return Ok(None);
                }
                ("no_such_client", _) => RejectReason::NoSuchClient,
                ("inbox_full", _) => RejectReason::InboxFull,
                ("too_many_keys", _) => RejectReason::KeyUnusable,
                ("not_registered", _) if self.profile.reregisters => RejectReason::NotSent,
                (_, Some("nothing_done")) if matches!(problem["status"].as_u64(), Some(429 | 503)) => {
                    RejectReason::NotSent
                }
                _ => RejectReason::Other(frame.to_string()),
            };
            self.write(Observation::Rejected { send, reason: why });
            return Ok(None);
        }
        let status = problem["status"].as_u64().unwrap_or(0);
        match exit_for(&self.profile, replaced, status, problem) {
            Some(exit) => Ok(Some(exit)),
            // A temporary error: the ack is sent again.
            None if matches!(status, 429 | 503 | 504) => {
                self.ack_in_flight = false;
                self.acked = 0;
                Ok(None)
            }
            None => Err(format!("attachment {} got the unexpected frame {frame}", self.session)),
        }
    }

    /// Sends acks, and also messages while the faults last.
    fn act(&mut self) -> Result<(), String> {
        let calm = self.sender.http.ctx.stages.have_reached(Stage::Core);
        if calm {
            self.forget_sends();
        }
        let is_new = !self.ack_in_flight && self.last_offset > self.acked;
        if is_new && (calm || self.sender.http.ctx.rng.random_bool(self.ack_probability)) {
            let (session, inbox, to) = (self.session, self.profile.name.to_string(), self.last_offset);
            self.write(Observation::Acked { session, inbox, from: 1, to });
            self.socket.send_json(&json!({ "type": "ack", "up_to": to }))?;
            (self.acked, self.ack_in_flight) = (to, true);
        }
        if !calm && self.sender.http.ctx.rng.random_bool(0.1) {
            self.send()?;
        }
        Ok(())
    }

    /// Sends a message once, without retrying.
    fn send(&mut self) -> Result<(), String> {
        let send = self.sender.next_unsequenced();
        let (to, text, digest) = self.sender.message(&send);
        self.write(Observation::Invoked { send: send.clone(), to: to.clone(), digest });
        let id = send.producer;
        let mut frame = json!({ "type": "send", "id": id, "to": to, "payload": text });
        // An idempotency key is scoped to one registration, so clients that re-register use none.
        if !self.profile.reregisters && self.sender.http.ctx.rng.random_bool(0.5) {
            frame["idempotency_key"] = next_request_id(&self.sender.http.ctx).into();
        }
        self.sent.insert(id, send);
        self.socket.send_json(&frame)
    }

    /// Records all pending sends as unknown.
    fn forget_sends(&mut self) {
        for (_, send) in std::mem::take(&mut self.sent) {
            self.write(Observation::Unknown { send });
        }
    }

    fn write(&self, what: Observation) {
        self.sender.http.write(what);
    }
}
