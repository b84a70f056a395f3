//! A client without a session: speaks HTTP to whichever server it likes, and reads its inbox that way, too.
//!
//! What it puts under a number is asked again until it is answered, at one server after another. What it shares without
//! one is asked once, since a repeat may be a second message, and is unknown if no answer comes.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use rand::RngExt;
use restante_runtime as runtime;
use restante_runtime::Connection;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::address;
use super::client::{Me, Rest, SERVICES, chance, sleep_in_faults};
use crate::history::{SendKey, What, Why};
use crate::scenario::{ClientSeat, Stage};

/// How long a server has for an answer, apart from a wait that was asked for.
pub(super) const PATIENCE: Duration = Duration::from_millis(1500);
/// The same of a send that is asked only once: longer than a server tries.
pub(super) const ONCE: Duration = Duration::from_secs(6);
/// The pause before the next server is tried.
pub(super) const PAUSE: Duration = Duration::from_millis(40);
/// Sends during the faults.
const SENDS: u32 = 40;

/// What a server answered.
pub(super) type Answer = (u64, Value);

/// One connection at a time, to one server or another.
pub(super) struct Browser {
    pub(super) seat: ClientSeat,
    line: Option<(String, Connection, Vec<u8>)>,
    /// The idempotency key of what is asked.
    pub(super) key: Option<String>,
    /// A body that is the message itself, instead of JSON.
    plain: Option<Bytes>,
    /// Servers that gave no answer, or "not now", when they were asked last: whoever can choose asks another one.
    silent: BTreeSet<String>,
}

impl Browser {
    pub(super) fn new(seat: ClientSeat) -> Self {
        Self { seat, line: None, key: None, plain: None, silent: BTreeSet::new() }
    }

    /// Asks until there is an answer that is not "not now".
    pub(super) async fn insist(&mut self, method: &str, target: &str, body: &Value) -> Answer {
        loop {
            let body = Some(body).filter(|body| !body.is_null());
            match self.ask(method, target, body, PATIENCE).await {
                Some(answer) if answer.0 != 503 && answer.0 != 504 => return answer,
                _ => runtime::sleep(PAUSE).await,
            }
        }
    }

    /// Asks once. `None` if there was no answer: what was asked may have come about all the same.
    pub(super) async fn ask(
        &mut self,
        method: &str,
        target: &str,
        body: Option<&Value>,
        patience: Duration,
    ) -> Option<Answer> {
        let (server, mut connection, mut buffer) = match self.line.take() {
            Some(line) => line,
            None => self.connect().await?,
        };
        let mut request = format!("{method} {target} HTTP/1.1\r\nhost: {}\r\n", address(&server));
        if let Some(key) = &self.key {
            request += &format!("idempotency-key: {key}\r\n");
        }
        if self.plain.is_some() {
            request += "content-type: application/octet-stream\r\n";
        }
        let text = || body.map(Value::to_string).unwrap_or_default().into();
        let body: Bytes = self.plain.clone().unwrap_or_else(text);
        request += &format!("content-length: {}\r\n\r\n", body.len());
        let breaks_off = self.plain.is_some() && self.seat.random.random_bool(0.2);
        let part = if breaks_off { &body[..body.len() / 2] } else { &body[..] };
        let asking = async {
            connection.writer.write_all(&[request.as_bytes(), part].concat()).await?;
            connection.writer.flush().await?;
            if breaks_off {
                return Err(io::ErrorKind::ConnectionAborted.into());
            }
            answer(&mut connection, &mut buffer).await
        };
        let answered = runtime::timeout(patience, asking).await;
        let Ok(Ok((answer, closes))) = answered else {
            self.silent.insert(server);
            return None;
        };
        if matches!(answer.0, 503 | 504) {
            self.silent.insert(server);
        } else if !closes && self.seat.random.random_bool(0.7) {
            self.line = Some((server, connection, buffer));
        }
        Some(answer)
    }

    /// Closes its connection, if it has one.
    pub(super) fn hang_up(&mut self) {
        self.line = None;
    }

    /// Asks others than that server, as long as any of them answers.
    pub(super) fn avoid(&mut self, server: &str) {
        self.silent.insert(server.to_owned());
    }

    /// Connects unless it is connected. Nothing is sent.
    pub(super) async fn is_connected(&mut self) -> bool {
        if self.line.is_none() {
            self.line = self.connect().await;
        }
        self.line.is_some()
    }

    pub(super) async fn connect(&mut self) -> Option<(String, Connection, Vec<u8>)> {
        let mut servers = self.seat.plan.server_hosts();
        servers.retain(|server| !self.silent.contains(server));
        if servers.is_empty() {
            self.silent.clear();
            servers = self.seat.plan.server_hosts();
        }
        let server = servers[self.seat.random.random_range(0..servers.len())].clone();
        let at = address(&server);
        let connecting = self.seat.host.network.connect(&at);
        match runtime::timeout(PATIENCE, connecting).await {
            Ok(Ok(connection)) => Some((server, connection, Vec::new())),
            Ok(Err(_)) | Err(_) => {
                self.silent.insert(server);
                None
            }
        }
    }

    pub(super) fn write(&self, what: What) {
        self.seat.journal.write(&self.seat.process, what);
    }
}

fn bad(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what.to_owned())
}

/// Reads more. The end of the connection is an error.
pub(super) async fn fill(connection: &mut Connection, buffer: &mut Vec<u8>) -> io::Result<()> {
    match connection.reader.read_buf(buffer).await? {
        0 => Err(io::ErrorKind::UnexpectedEof.into()),
        _ => Ok(()),
    }
}

/// Reads the status and the headers of an answer, these in lower case.
pub(super) async fn head(connection: &mut Connection, buffer: &mut Vec<u8>) -> io::Result<(u64, String)> {
    let end = loop {
        if let Some(end) = buffer.windows(4).position(|window| window == b"\r\n\r\n") {
            break end + 4;
        }
        fill(connection, buffer).await?;
    };
    let head = String::from_utf8(buffer.drain(..end).collect()).map_err(|_| bad("no text"))?.to_lowercase();
    let status =
        head.strip_prefix("http/1.").and_then(|rest| rest.get(2..)).and_then(|rest| rest.get(..3)?.parse().ok());
    Ok((status.ok_or_else(|| bad("no status"))?, head))
}

/// Asks once over that connection. The status of the answer, of which nothing else is read.
pub(super) async fn get(mut connection: Connection, host: &str, target: &str) -> io::Result<u64> {
    begin(&mut connection, host, target).await?;
    Ok(head(&mut connection, &mut Vec::new()).await?.0)
}

/// The same, with what the answer says.
pub(super) async fn get_json(mut connection: Connection, host: &str, target: &str) -> io::Result<Answer> {
    begin(&mut connection, host, target).await?;
    Ok(answer(&mut connection, &mut Vec::new()).await?.0)
}

async fn begin(connection: &mut Connection, host: &str, target: &str) -> io::Result<()> {
    let request = format!("GET {target} HTTP/1.1\r\nhost: {host}\r\n\r\n");
    connection.writer.write_all(request.as_bytes()).await?;
    connection.writer.flush().await
}

/// Reads one answer, and whether the server closes the connection behind it.
async fn answer(connection: &mut Connection, buffer: &mut Vec<u8>) -> io::Result<(Answer, bool)> {
    let (status, head) = head(connection, buffer).await?;
    let header = |name: &str| head.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "));
    let length: usize = header("content-length").and_then(|text| text.parse().ok()).ok_or_else(|| bad("no length"))?;
    let closes = header("connection") == Some("close");
    while buffer.len() < length {
        fill(connection, buffer).await?;
    }
    let body: Vec<u8> = buffer.drain(..length).collect();
    let mut value: Value = serde_json::from_slice(&body).map_err(|_| bad("no JSON"))?;
    if let Some(position) = header("restante-position").and_then(|text| text.parse::<u64>().ok()) {
        value["position"] = position.into();
    }
    Ok(((status, value), closes))
}

/// Sends, numbered and not.
pub(super) async fn run(seat: ClientSeat, me: Arc<Me>, rest: Arc<Rest>) -> Result<(), String> {
    let stages = seat.stages.clone();
    let mut sender = Sender::new(seat, me);
    for _ in 0..SENDS {
        let pause = Duration::from_millis(sender.browser.seat.random.random_range(0..300));
        sleep_in_faults(&stages, pause).await;
        if stages.have_reached(Stage::Core) {
            break;
        }
        let requests = sender.browser.seat.plan.mix.request / 3;
        if sender.me.speaks_v1 && chance(&mut sender.browser.seat.random, requests) {
            sender.request().await?;
            continue;
        }
        let batches = sender.browser.seat.plan.mix.batches;
        if sender.me.speaks_v1 && batches > 0 && chance(&mut sender.browser.seat.random, batches) {
            sender.send_batch().await?;
            continue;
        }
        match sender.browser.seat.random.random_range(0..10) {
            0..5 => sender.put().await?,
            8 | 9 if sender.me.speaks_v1 => sender.send_once().await?,
            // A key is of one registration.
            5.. if sender.me.speaks_v1 && !sender.me.renews => sender.send_with_key().await?,
            5.. if sender.me.speaks_v1 => sender.put().await?,
            5..=8 => sender.share().await?,
            _ => sender.moves().await?,
        }
    }
    for (healing, service) in SERVICES {
        rest.until(&stages, healing, service).await;
        if stages.current() == service {
            sender.put().await?;
        }
        rest.at(service);
    }
    Ok(())
}

pub(super) struct Sender {
    pub(super) browser: Browser,
    pub(super) me: Arc<Me>,
    /// The stream, as the cluster and as the journal count it, and its last number that was answered.
    stream: Option<(u64, u64, u64)>,
}

impl Sender {
    pub(super) fn new(seat: ClientSeat, me: Arc<Me>) -> Self {
        Self { browser: Browser::new(seat), me, stream: None }
    }

    /// The next send that has no number.
    pub(super) fn unnumbered(&mut self) -> SendKey {
        let stream = SendKey::UNNUMBERED + self.browser.seat.journal.next_stream();
        SendKey { sender: self.me.name.to_string(), stream, number: 1 }
    }

    /// Another message to somebody: its recipient, text and digest.
    pub(super) fn message(&mut self, send: &SendKey) -> (String, String, u64) {
        let seat = &mut self.browser.seat;
        let clients = seat.plan.inbox_names();
        let to = clients[seat.random.random_range(0..clients.len())].clone();
        // Bodies of filler are no text: what they tell is.
        let (body, digest) = send.body(0);
        (to, String::from_utf8_lossy(&body).into_owned(), digest)
    }

    /// A numbered send, again and again until it is answered, and then perhaps again.
    async fn put(&mut self) -> Result<(), String> {
        let (stream, name, last) = self.open().await?;
        let send = SendKey { sender: self.me.name.to_string(), stream: name, number: last + 1 };
        let (to, text, mut digest) = self.message(&send);
        let seat = &mut self.browser.seat;
        let plain = (self.me.speaks_v1 && seat.random.random_bool(0.4)).then(|| {
            let (body, of_body) = send.body(seat.random.random_range(seat.plan.body.clone()) as usize);
            digest = of_body;
            body
        });
        self.browser.write(What::Invoked { send: send.clone(), to: to.clone(), digest });
        let number = last + 1;
        let (mut answers, wanted) = (0, 1 + self.browser.seat.random.random_range(0..=2));
        while answers < wanted {
            if answers > 0 {
                self.browser.write(What::Resent { send: send.clone() });
            }
            // Whoever repeats it may have had other answers meanwhile.
            let confirmed = if self.browser.seat.random.random_bool(0.5) { last } else { 0 };
            let (target, body) = match self.me.speaks_v1 {
                true => {
                    let to_whom = if plain.is_some() { format!("&to={to}") } else { String::new() };
                    let target = format!("/v1/streams/{stream}/{number}?confirmed={confirmed}{to_whom}");
                    (target, json!({ "to": to, "text": text }))
                }
                false => {
                    let body = json!({ "receiver_id": to, "message": text, "confirmed": confirmed });
                    (format!("/streams/{stream}/{number}"), body)
                }
            };
            self.browser.plain = plain.clone();
            let (status, answer) = self.browser.insist("PUT", &target, &body).await;
            self.browser.plain = None;
            let refused = |why| What::Refused { send: send.clone(), why };
            let what = match (status, answer["reason"].as_str().or(answer["code"].as_str())) {
                (200, _) => {
                    let position = answer["position"].as_u64().unwrap_or(0);
                    What::Accepted { send: send.clone(), position }
                }
                (422 | 404, Some("no_such_client")) => refused(Why::NoSuchClient),
                (422 | 409, Some("inbox_full")) => refused(Why::InboxFull),
                (410, Some("stream_closed")) => {
                    // An earlier copy may have been carried out before the stream was closed.
                    if answers == 0 {
                        self.browser.write(What::Unknown { send });
                    }
                    self.stream = None;
                    return Ok(());
                }
                // Unconfirmed ones fill a small window: the same number goes again, with more confirmed.
                (429, Some("window_full")) if answers == 0 => {
                    self.browser.write(What::Unknown { send });
                    self.stream = None;
                    return Ok(());
                }
                _ => {
                    self.stream = None;
                    refused(Why::Other(format!("{status} {answer}")))
                }
            };
            self.browser.write(what);
            answers += 1;
        }
        if let Some(stream) = &mut self.stream {
            stream.2 = last + 1;
        }
        Ok(())
    }

    /// A send without a number, once.
    async fn share(&mut self) -> Result<(), String> {
        if !self.browser.is_connected().await {
            return Ok(());
        }
        let sender = self.me.name.to_string();
        let send = self.unnumbered();
        let (to, text, digest) = self.message(&send);
        self.browser.write(What::Invoked { send: send.clone(), to: to.clone(), digest });
        let body = json!({ "sender_id": sender, "receiver_id": to, "message": text });
        let answer = self.browser.ask("POST", "/share", Some(&body), ONCE).await;
        let refused = |why| What::Refused { send: send.clone(), why };
        let what = match &answer {
            None | Some((504, _)) => What::Unknown { send },
            Some((200, answer)) if answer["message"] == format!("Message from {sender} to {to}: {text}") => {
                What::Accepted { send, position: answer["position"].as_u64().unwrap_or(0) }
            }
            Some((503 | 429, _)) => refused(Why::NotSent),
            Some((422, _)) => refused(Why::InboxFull),
            Some((400, answer)) if answer["detail"] == format!("{to} is not registered") => refused(Why::NoSuchClient),
            Some((400, answer)) if self.me.renews && answer["message"] == "Invalid data" => refused(Why::NotSent),
            Some((status, answer)) => refused(Why::Other(format!("{status} {answer}"))),
        };
        self.browser.write(what);
        Ok(())
    }

    /// Asks to be moved, or registers again at another server, as old clients do.
    async fn moves(&mut self) -> Result<(), String> {
        let seat = &mut self.browser.seat;
        let servers = seat.plan.servers.clone();
        let server = &servers[seat.random.random_range(0..servers.len())];
        let body = json!({ "client_id": self.me.name.as_str(), "server": server });
        // A registration that ends by its client's own wish must not begin again by this one.
        let again = !self.me.renews && seat.random.random_bool(0.5);
        let target = if again { "/register" } else { "/check_and_move" };
        let answer = self.browser.ask("POST", target, Some(&body), PATIENCE).await;
        match &answer {
            None | Some((200 | 503 | 504, _)) => Ok(()),
            // That server may be down or gone as well.
            Some((400, answer)) if answer["message"] == "Invalid data" => Ok(()),
            Some((400, answer)) if self.me.renews && answer["message"] == "Invalid client_id" => Ok(()),
            Some((status, answer)) => Err(format!("{target} was answered by {status} {answer}")),
        }
    }

    /// The stream that is open, or another one.
    async fn open(&mut self) -> Result<(u64, u64, u64), String> {
        if let Some(stream) = self.stream {
            return Ok(stream);
        }
        let (client, nonce) = (self.me.name.as_str(), nonce(&self.browser.seat));
        let (target, body) = match self.me.speaks_v1 {
            true => ("/v1/streams", json!({ "client": client, "nonce": nonce })),
            false => ("/streams", json!({ "client_id": client, "nonce": nonce })),
        };
        loop {
            let (status, answer) = self.browser.insist("POST", target, &body).await;
            match (status, answer["stream"].as_u64()) {
                (200 | 201, Some(id)) => {
                    let stream = (id, self.browser.seat.journal.next_stream(), 0);
                    self.stream = Some(stream);
                    return Ok(stream);
                }
                // The library registers it again.
                (404, _) if self.me.renews => runtime::sleep(PAUSE).await,
                (429, _) => runtime::sleep(PAUSE).await,
                _ => return Err(format!("a stream was asked for, and the answer is {status} {answer}")),
            }
        }
    }
}

/// A number that this client has not used yet. Others count as it does.
pub(super) fn nonce(seat: &ClientSeat) -> String {
    format!("{:x}", seat.journal.next_nonce(&seat.process.client))
}
