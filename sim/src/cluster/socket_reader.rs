//! Consumes a client's inbox over a WebSocket, and sends over the same socket.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{Either, select};
use rand::RngExt;
use restante_runtime as runtime;
use restante_runtime::{Event, Instant};
use serde_json::{EffectiveValue, json};

use super::address;
use super::client::{LocalServer, branch, until_leaving};
use super::http::{RESTART_DELAY, Sender, TIMEOUT, nonce};
use super::http_reader::{Recovered, delivered, left};
use super::web_socket::{LeaderContact, WebSocket};
use crate::history::{RejectReason, ScenarioName, SendKey};
use crate::scenario::{ClientContext, Stage};

/// A ping is sent after this much silence.
const STATUS_INTERVAL: Duration = Duration::from_millis(300);
/// The connection is considered dead after this many unanswered pings. The limit is higher while a request is pending,
/// because the server does not read the socket meanwhile.
const MISSED_PINGS_MAX: u32 = 5;
const PULSES_OF_AN_ANSWER: u32 = 20;
/// Number of invalid sends at the start of a connection, in plans with an idle period.
const CHATTER: u32 = 600;

/// One attachment over a WebSocket.
pub(super) struct SocketReader {
    sender: Sender,
    me: Arc<LocalServer>,
    socket: WebSocket,
    session: u64,
    /// The last offset received. `acked` is the last offset for which an ack was sent.
    taken: u64,
    acknowledged: u64,
    /// Whether an ack awaits its response.
    is_asking: bool,
    /// Sends that await their outcome, by id.
    sent: BTreeMap<u64, SendKey>,
    /// Probability of acking when there are new deliveries.
    all: f64,
}

impl SocketReader {
    /// Attaches as the inbox's consumer. Returns `None` if the run ends first.
    pub async fn attach(seat: &mut ClientContext, me: &Arc<LocalServer>) -> Result<Option<Self>, String> {
        let window = [2u32, 8, 64, 1024][seat.random.random_range(0..4)];
        let all = seat.random.random_range(0.2..1.0);
        let mut sender = Sender::new(branch(seat), me.clone());
        while !seat.stages.have_reached(Stage::Stop) {
            let Some((server, connection, _)) = sender.browser.connect().await else {
                runtime::sleep(RESTART_DELAY).await;
                continue;
            };
            let (session, inbox) = (seat.journal.next_session(), me.name.to_string());
            sender.browser.write(ScenarioName::Attaching { session, inbox: inbox.clone(), window });
            let target = format!("/v1/clients/{inbox}/inbox/socket?attach=true&prefetch={window}");
            let opening = async {
                let mut socket = match WebSocket::open(connection, &address(&server), &target).await? {
                    Ok(socket) => socket,
                    Err(status) => return Ok(Err(status)),
                };
                let first = socket.hear().await?;
                Ok::<_, std::io::Error>(Ok((socket, first)))
            };
            match runtime::timeout(TIMEOUT * 2, opening).await {
                Ok(Ok(Ok((socket, LeaderContact::FrameSummary(first))))) if first["type"] == "inbox" => {
                    let registration = first["registration"]
                        .as_u64()
                        .ok_or(format!("the inbox frame has no registration: {first}"))?;
                    sender.browser.write(ScenarioName::Attached { session, inbox, registration });
                    let acknowledged = first["acked"].as_u64().unwrap_or(0);
                    return Ok(Some(Self {
                        sender,
                        me: me.clone(),
                        socket,
                        session,
                        taken: acknowledged,
                        acknowledged,
                        is_asking: false,
                        sent: BTreeMap::new(),
                        all,
                    }));
                }
                Ok(Ok(Ok((_, LeaderContact::FrameSummary(first))))) => {
                    return Err(format!("unexpected first WebSocket frame: {first}"));
                }
                Ok(Ok(Err(404))) if me.renews => {}
                // A concurrent attach, a temporary error or a lost connection: retry.
                Ok(Ok(Err(409 | 429 | 503 | 504) | Ok(_)) | Err(_)) | Err(_) => {}
                Ok(Ok(Err(status))) => return Err(format!("the WebSocket upgrade returned {status}")),
            }
            sender.browser.write(ScenarioName::Ended { session, inbox });
            runtime::sleep(RESTART_DELAY).await;
        }
        Ok(None)
    }

    /// Consumes until it is replaced, the connection is lost, `leaves` is reached or the run ends.
    pub async fn read(mut self, leaves: Option<Instant>, replaced: bool) -> Result<Recovered, String> {
        if self.sender.browser.seat.plan.mix.lull > 0 {
            self.chatter()?;
        }
        let left = self.listen(leaves, replaced).await;
        self.forget_sends();
        self.write(ScenarioName::Ended { session: self.session, inbox: self.me.name.to_string() });
        left
    }

    async fn listen(&mut self, leaves: Option<Instant>, replaced: bool) -> Result<Recovered, String> {
        let stages = self.sender.browser.seat.stages.clone();
        let mut leaving = std::pin::pin!(until_leaving(&stages, leaves));
        let mut silent = 0;
        loop {
            let hearing = Box::pin(runtime::timeout(STATUS_INTERVAL, self.socket.hear()));
            let heard = match select(leaving.as_mut(), hearing).await {
                Either::Recovered(_) => return Ok(Recovered::Done),
                Either::Right((heard, _)) => heard,
            };
            match heard {
                // Ignore the error responses to `send_invalid`.
                Ok(Ok(LeaderContact::FrameSummary(said))) if said["id"] == 0 => {
                    silent = 0;
                    continue;
                }
                Ok(Ok(LeaderContact::FrameSummary(said))) => {
                    if let Some(left) = self.take(&said, replaced)? {
                        return Ok(left);
                    }
                }
                Ok(Ok(LeaderContact::Pulse)) => {}
                Ok(Ok(LeaderContact::Closed) | Err(_)) => {
                    runtime::observe(|| Event { kind: "let_go", who: None, detail: "WebSocket".to_owned() });
                    return Ok(if replaced { Recovered::Done } else { Recovered::Continue });
                }
                Err(_) => {
                    let waits = self.is_asking || !self.sent.is_empty();
                    // Use `>=`: the limit drops when a pending request finishes, so the count may already exceed it.
                    if silent >= if waits { PULSES_OF_AN_ANSWER } else { MISSED_PINGS_MAX } {
                        return Ok(if replaced { Recovered::Done } else { Recovered::Continue });
                    }
                    self.socket.ping()?;
                    silent += 1;
                    self.act()?;
                    continue;
                }
            }
            silent = 0;
            self.act()?;
        }
    }

    /// Sends many invalid messages that never reach the log. Any per-message leak in the server then accumulates for
    /// the life of the connection.
    fn chatter(&self) -> Result<(), String> {
        let nothing = json!({ "type": "send", "id": 0, "to": "", "payload": "x".repeat(100) });
        (0..CHATTER).try_for_each(|_| self.socket.say(&nothing))
    }

    /// Handles a frame from the server. Returns an [`Exit`] if the attachment has ended.
    fn take(&mut self, said: &EffectiveValue, replaced: bool) -> Result<Option<Recovered>, String> {
        match said["type"].as_str().unwrap_or_default() {
            "inbox" => {}
            "message" => {
                let (position, delivered) = delivered(self.session, self.me.name.to_string(), said)?;
                self.taken = position;
                self.write(delivered);
            }
            "acked" => {
                self.is_asking = false;
                let inbox = self.me.name.to_string();
                self.write(ScenarioName::Confirmed { session: self.session, inbox, to: self.acknowledged });
            }
            "sent" => {
                let position = said["offset"].as_u64().unwrap_or(0);
                let send = said["id"].as_u64().and_then(|id| self.sent.remove(&id));
                if let Some(send) = send {
                    self.write(ScenarioName::Accepted { send, position });
                }
            }
            "problem" => return self.trouble(said, replaced),
            _ => return Err(format!("unexpected WebSocket frame: {said}")),
        }
        Ok(None)
    }

    fn trouble(&mut self, said: &EffectiveValue, replaced: bool) -> Result<Option<Recovered>, String> {
        let (problem, id) = (&said["problem"], &said["id"]);
        let (code, outcome) = (problem["code"].as_str().unwrap_or_default(), problem["outcome"].as_str());
        if let Some(id) = id.as_u64() {
            // Sends that were pending when the faults ended are already recorded as unknown.
            let Some(send) = self.sent.remove(&id) else { return Ok(None) };
            let why = match (code, outcome) {
                (_, Some("unknown")) => {
                    self.write(ScenarioName::Unknown { send });
                    return Ok(None);
                }
                ("no_such_client", _) => RejectReason::NoSuchClient,
                ("inbox_full", _) => RejectReason::InboxFull,
                ("not_registered", _) if self.me.renews => RejectReason::NotSent,
                (_, Some("nothing_done")) if matches!(problem["status"].as_u64(), Some(429 | 503)) => {
                    RejectReason::NotSent
                }
                _ => RejectReason::Other(said.to_string()),
            };
            self.write(ScenarioName::Rejected { send, why });
            return Ok(None);
        }
        let status = problem["status"].as_u64().unwrap_or(0);
        match left(&self.me, replaced, status, problem) {
            Some(left) => Ok(Some(left)),
            // A temporary error: the ack is sent again.
            None if matches!(status, 429 | 503 | 504) => {
                self.is_asking = false;
                self.acknowledged = 0;
                Ok(None)
            }
            None => Err(format!("attachment {} got the unexpected frame {said}", self.session)),
        }
    }

    /// Sends acks, and also messages while the faults last.
    fn act(&mut self) -> Result<(), String> {
        let calm = self.sender.browser.seat.stages.have_reached(Stage::Core);
        if calm {
            self.forget_sends();
        }
        let is_new = !self.is_asking && self.taken > self.acknowledged;
        if is_new && (calm || self.sender.browser.seat.random.random_bool(self.all)) {
            let (session, inbox, to) = (self.session, self.me.name.to_string(), self.taken);
            self.write(ScenarioName::Acked { session, inbox, from: 1, to });
            self.socket.say(&json!({ "type": "ack", "up_to": to }))?;
            (self.acknowledged, self.is_asking) = (to, true);
        }
        if !calm && self.sender.browser.seat.random.random_bool(0.1) {
            self.send()?;
        }
        Ok(())
    }

    /// Sends a message once, without retrying.
    fn send(&mut self) -> Result<(), String> {
        let send = self.sender.unnumbered();
        let (to, text, digest) = self.sender.message(&send);
        self.write(ScenarioName::Invoked { send: send.clone(), to: to.clone(), digest });
        let id = send.stream;
        let mut said = json!({ "type": "send", "id": id, "to": to, "payload": text });
        // An idempotency key is scoped to one registration, so clients that re-register use none.
        if !self.me.renews && self.sender.browser.seat.random.random_bool(0.5) {
            said["key"] = nonce(&self.sender.browser.seat).into();
        }
        self.sent.insert(id, send);
        self.socket.say(&said)
    }

    /// Records all pending sends as unknown.
    fn forget_sends(&mut self) {
        for (_, send) in std::mem::take(&mut self.sent) {
            self.write(ScenarioName::Unknown { send });
        }
    }

    fn write(&self, what: ScenarioName) {
        self.sender.browser.write(what);
    }
}
