//! Reads a client's inbox over a WebSocket, and sends over it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{Either, select};
use rand::RngExt;
use restante_runtime as runtime;
use restante_runtime::{Event, Instant};
use serde_json::{Value, json};

use super::address;
use super::client::{Me, branch, until_leaving};
use super::http::{PATIENCE, PAUSE, Sender, nonce};
use super::http_reader::{Left, delivered, left};
use super::web_socket::{Heard, WebSocket};
use crate::history::{SendKey, What, Why};
use crate::scenario::{ClientSeat, Stage};

/// After so long without a word the server is asked whether it is there.
const PULSE: Duration = Duration::from_millis(300);
/// After so many of these it is not. Whoever waits for an answer has more patience: the server hears nothing meanwhile.
const PULSES: u32 = 5;
const PULSES_OF_AN_ANSWER: u32 = 20;
/// Things that it says at first where connections have to last, and that mean nothing.
const CHATTER: u32 = 600;

/// One attachment.
pub(super) struct SocketReader {
    sender: Sender,
    me: Arc<Me>,
    socket: WebSocket,
    session: u64,
    /// The last position that was shown, and the last one that it asked to acknowledge.
    taken: u64,
    acknowledged: u64,
    /// Whether that has no answer yet.
    is_asking: bool,
    /// Sends without an answer.
    sent: BTreeMap<u64, SendKey>,
    /// How likely it acknowledges when there is something new.
    all: f64,
}

impl SocketReader {
    /// Becomes the reader. `None` if the run ended first.
    pub async fn attach(seat: &mut ClientSeat, me: &Arc<Me>) -> Result<Option<Self>, String> {
        let window = [2u32, 8, 64, 1024][seat.random.random_range(0..4)];
        let all = seat.random.random_range(0.2..1.0);
        let mut sender = Sender::new(branch(seat), me.clone());
        while !seat.stages.have_reached(Stage::Stop) {
            let Some((server, connection, _)) = sender.browser.connect().await else {
                runtime::sleep(PAUSE).await;
                continue;
            };
            let (session, inbox) = (seat.journal.next_session(), me.name.to_string());
            sender.browser.write(What::Attaching { session, inbox: inbox.clone(), window });
            let target = format!("/v1/clients/{inbox}/inbox/socket?attach=true&window={window}");
            let opening = async {
                let mut socket = match WebSocket::open(connection, &address(&server), &target).await? {
                    Ok(socket) => socket,
                    Err(status) => return Ok(Err(status)),
                };
                let first = socket.hear().await?;
                Ok::<_, std::io::Error>(Ok((socket, first)))
            };
            match runtime::timeout(PATIENCE * 2, opening).await {
                Ok(Ok(Ok((socket, Heard::Said(first))))) if first["type"] == "inbox" => {
                    let registration =
                        first["registration"].as_u64().ok_or(format!("an inbox without one: {first}"))?;
                    sender.browser.write(What::Attached { session, inbox, registration });
                    let acknowledged = first["acknowledged"].as_u64().unwrap_or(0);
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
                Ok(Ok(Ok((_, Heard::Said(first))))) => return Err(format!("a WebSocket began with {first}")),
                Ok(Ok(Err(404))) if me.renews => {}
                // Another one attached while it was about to.
                Ok(Ok(Err(409 | 429 | 503 | 504) | Ok(_)) | Err(_)) | Err(_) => {}
                Ok(Ok(Err(status))) => return Err(format!("a WebSocket was answered by {status}")),
            }
            sender.browser.write(What::Ended { session, inbox });
            runtime::sleep(PAUSE).await;
        }
        Ok(None)
    }

    /// Reads until it is replaced, until its connection is gone, or until it leaves: at that moment, or when the run ends.
    pub async fn read(mut self, leaves: Option<Instant>, replaced: bool) -> Result<Left, String> {
        if self.sender.browser.seat.plan.mix.lull > 0 {
            self.chatter()?;
        }
        let left = self.listen(leaves, replaced).await;
        self.forget_sends();
        self.write(What::Ended { session: self.session, inbox: self.me.name.to_string() });
        left
    }

    async fn listen(&mut self, leaves: Option<Instant>, replaced: bool) -> Result<Left, String> {
        let stages = self.sender.browser.seat.stages.clone();
        let mut leaving = std::pin::pin!(until_leaving(&stages, leaves));
        let mut silent = 0;
        loop {
            let hearing = Box::pin(runtime::timeout(PULSE, self.socket.hear()));
            let heard = match select(leaving.as_mut(), hearing).await {
                Either::Left(_) => return Ok(Left::Done),
                Either::Right((heard, _)) => heard,
            };
            match heard {
                // It is told that this meant nothing.
                Ok(Ok(Heard::Said(said))) if said["id"] == 0 => {
                    silent = 0;
                    continue;
                }
                Ok(Ok(Heard::Said(said))) => {
                    if let Some(left) = self.take(&said, replaced)? {
                        return Ok(left);
                    }
                }
                Ok(Ok(Heard::Pulse)) => {}
                Ok(Ok(Heard::Closed) | Err(_)) => {
                    runtime::observe(|| Event { kind: "let_go", who: None, detail: "WebSocket".to_owned() });
                    return Ok(if replaced { Left::Done } else { Left::Again });
                }
                Err(_) => {
                    let waits = self.is_asking || !self.sent.is_empty();
                    // It may have waited for an answer until now, and for longer than it would without.
                    if silent >= if waits { PULSES_OF_AN_ANSWER } else { PULSES } {
                        return Ok(if replaced { Left::Done } else { Left::Again });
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

    /// Says very many things, of which the cluster never hears. Whatever its server keeps of each adds up for as long as the connection lasts.
    fn chatter(&self) -> Result<(), String> {
        let nothing = json!({ "type": "send", "id": 0, "to": "", "text": "x".repeat(100) });
        (0..CHATTER).try_for_each(|_| self.socket.say(&nothing))
    }

    /// Hears what the server says. Tells if it may not read any more.
    fn take(&mut self, said: &Value, replaced: bool) -> Result<Option<Left>, String> {
        match said["type"].as_str().unwrap_or_default() {
            "inbox" => {}
            "message" => {
                let (position, delivered) = delivered(self.session, self.me.name.to_string(), said)?;
                self.taken = position;
                self.write(delivered);
            }
            "acknowledged" => {
                self.is_asking = false;
                let inbox = self.me.name.to_string();
                self.write(What::Confirmed { session: self.session, inbox, to: self.acknowledged });
            }
            "sent" => {
                let position = said["position"].as_u64().unwrap_or(0);
                let send = said["id"].as_u64().and_then(|id| self.sent.remove(&id));
                if let Some(send) = send {
                    self.write(What::Accepted { send, position });
                }
            }
            "problem" => return self.trouble(said, replaced),
            _ => return Err(format!("a WebSocket said {said}")),
        }
        Ok(None)
    }

    fn trouble(&mut self, said: &Value, replaced: bool) -> Result<Option<Left>, String> {
        let (problem, id) = (&said["problem"], &said["id"]);
        let (code, outcome) = (problem["code"].as_str().unwrap_or_default(), problem["outcome"].as_str());
        if let Some(id) = id.as_u64() {
            // When the faults are over nobody asks any more what became of it.
            let Some(send) = self.sent.remove(&id) else { return Ok(None) };
            let why = match (code, outcome) {
                (_, Some("unknown")) => {
                    self.write(What::Unknown { send });
                    return Ok(None);
                }
                ("no_such_client", _) => Why::NoSuchClient,
                ("inbox_full", _) => Why::InboxFull,
                ("not_registered", _) if self.me.renews => Why::NotSent,
                (_, Some("nothing_done")) if matches!(problem["status"].as_u64(), Some(429 | 503)) => Why::NotSent,
                _ => Why::Other(said.to_string()),
            };
            self.write(What::Refused { send, why });
            return Ok(None);
        }
        let status = problem["status"].as_u64().unwrap_or(0);
        match left(&self.me, replaced, status, problem) {
            Some(left) => Ok(Some(left)),
            // It asks again, here or elsewhere.
            None if matches!(status, 429 | 503 | 504) => {
                self.is_asking = false;
                self.acknowledged = 0;
                Ok(None)
            }
            None => Err(format!("attachment {} was told {said}", self.session)),
        }
    }

    /// Says what there is to say: acknowledgements, and sends while there are faults.
    fn act(&mut self) -> Result<(), String> {
        let calm = self.sender.browser.seat.stages.have_reached(Stage::Core);
        if calm {
            self.forget_sends();
        }
        let is_new = !self.is_asking && self.taken > self.acknowledged;
        if is_new && (calm || self.sender.browser.seat.random.random_bool(self.all)) {
            let (session, inbox, to) = (self.session, self.me.name.to_string(), self.taken);
            self.write(What::Acknowledged { session, inbox, from: 1, to });
            self.socket.say(&json!({ "type": "acknowledge", "up_to": to }))?;
            (self.acknowledged, self.is_asking) = (to, true);
        }
        if !calm && self.sender.browser.seat.random.random_bool(0.1) {
            self.send()?;
        }
        Ok(())
    }

    /// Sends to somebody. It is not asked again.
    fn send(&mut self) -> Result<(), String> {
        let send = self.sender.unnumbered();
        let (to, text, digest) = self.sender.message(&send);
        self.write(What::Invoked { send: send.clone(), to: to.clone(), digest });
        let id = send.stream;
        let mut said = json!({ "type": "send", "id": id, "to": to, "text": text });
        // A key is of one registration.
        if !self.me.renews && self.sender.browser.seat.random.random_bool(0.5) {
            said["key"] = nonce(&self.sender.browser.seat).into();
        }
        self.sent.insert(id, send);
        self.socket.say(&said)
    }

    /// Nobody knows what becomes of those without an answer.
    fn forget_sends(&mut self) {
        for (_, send) in std::mem::take(&mut self.sent) {
            self.write(What::Unknown { send });
        }
    }

    fn write(&self, what: What) {
        self.sender.browser.write(what);
    }
}
