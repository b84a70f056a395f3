//! A minimal HTTP client, and the workload that sends over HTTP to random servers.
//!
//! Sends with a sequence are retried across servers until there is a response. Sends without one are tried once,
//! because a retry could create a duplicate, and are recorded as unknown if no response arrives.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use rand::RngExt;
use restante_runtime as runtime;
use restante_runtime::Connection;
use serde_json::{EffectiveValue, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::address;
use super::client::{LocalServer, Rest, SERVICES, chance, sleep_in_faults};
use crate::history::{RejectReason, ScenarioName, SendKey};
use crate::scenario::{ClientContext, Stage};

/// Timeout for a response, excluding any requested long-poll wait.
pub(super) const TIMEOUT: Duration = Duration::from_millis(1500);
/// Timeout for a send that is not retried. It is longer than the server's own timeout.
pub(super) const ONCE: Duration = Duration::from_secs(6);
/// Delay before trying the next server.
pub(super) const RESTART_DELAY: Duration = Duration::from_millis(40);
/// Number of sends during the fault stage.
const SENDS: u32 = 40;

/// HTTP status and JSON body.
pub(super) type FetchResult = (u64, EffectiveValue);

/// An HTTP client that holds at most one connection, to a randomly chosen server.
pub(super) struct Browser {
    pub(super) seat: ClientContext,
    line: Option<(String, Connection, Vec<u8>)>,
    /// Sent as the `idempotency-key` header while set.
    pub(super) key: Option<String>,
    /// Sent as an `application/octet-stream` body instead of JSON while set.
    plain: Option<Bytes>,
    /// Servers whose last request failed or returned 503 or 504. They are avoided while others remain.
    silent: BTreeSet<String>,
}

impl Browser {
    pub(super) fn new(seat: ClientContext) -> Self {
        Self { seat, line: None, key: None, plain: None, silent: BTreeSet::new() }
    }

    /// Retries a request until it gets a response other than 503 or 504.
    pub(super) async fn insist(&mut self, method: &str, target: &str, body: &EffectiveValue) -> FetchResult {
        loop {
            let body = Some(body).filter(|body| !body.is_null());
            match self.ask(method, target, body, TIMEOUT).await {
                Some(answer) if answer.0 != 503 && answer.0 != 504 => return answer,
                _ => runtime::sleep(RESTART_DELAY).await,
            }
        }
    }

    /// Sends a request once. Returns `None` if no response arrived, in which case the request may still have taken
    /// effect.
    pub(super) async fn ask(
        &mut self,
        method: &str,
        target: &str,
        body: Option<&EffectiveValue>,
        patience: Duration,
    ) -> Option<FetchResult> {
        let (server, mut connection, mut buffer) = match self.line.take() {
            Some(line) => line,
            None => self.connect().await?,
        };
        let mut request = format!("{method} {target} HTTP/1.1\r\nhost: {}\r\n", address(&server));
        if let Some(key) = &self.key {
            request += &format!("idempotency-key: {key}\r\n");
        }
        if self.plain.is_some() {
            request += "content-type: application/octet-producer\r\n";
        }
        let text = || body.map(EffectiveValue::to_string).unwrap_or_default().into();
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

    /// Closes the current connection, if any.
    pub(super) fn hang_up(&mut self) {
        self.line = None;
    }

    /// Avoids `server` until all other servers have failed too.
    pub(super) fn avoid(&mut self, server: &str) {
        self.silent.insert(server.to_owned());
    }

    /// Connects if necessary, without sending anything. Returns whether there is a connection.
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
        match runtime::timeout(TIMEOUT, connecting).await {
            Ok(Ok(connection)) => Some((server, connection, Vec::new())),
            Ok(Err(_)) | Err(_) => {
                self.silent.insert(server);
                None
            }
        }
    }

    pub(super) fn write(&self, what: ScenarioName) {
        self.seat.journal.write(&self.seat.process, what);
    }
}

fn bad(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what.to_owned())
}

/// Reads more bytes into `buffer`. End of file is an error.
pub(super) async fn fill(connection: &mut Connection, buffer: &mut Vec<u8>) -> io::Result<()> {
    match connection.reader.read_buf(buffer).await? {
        0 => Err(io::ErrorKind::UnexpectedEof.into()),
        _ => Ok(()),
    }
}

/// Reads a response head. Returns the status and the head in lower case.
pub(super) async fn head(connection: &mut Connection, buffer: &mut Vec<u8>) -> io::Result<(u64, String)> {
    let end = loop {
        if let Some(end) = buffer.windows(4).position(|window| window == b"\r\n\r\n") {
            break end + 4;
        }
        fill(connection, buffer).await?;
    };
    let head =
        String::from_utf8(buffer.drain(..end).collect()).map_err(|_| bad("response head is not UTF-8"))?.to_lowercase();
    let status =
        head.strip_prefix("http/1.").and_then(|rest| rest.get(2..)).and_then(|rest| rest.get(..3)?.parse().ok());
    Ok((status.ok_or_else(|| bad("missing status code"))?, head))
}

/// Sends one `GET` and returns the status without reading the body.
pub(super) async fn get(mut connection: Connection, host: &str, target: &str) -> io::Result<u64> {
    begin(&mut connection, host, target).await?;
    Ok(head(&mut connection, &mut Vec::new()).await?.0)
}

/// Sends one `GET` and returns the status and JSON body.
pub(super) async fn get_json(mut connection: Connection, host: &str, target: &str) -> io::Result<FetchResult> {
    begin(&mut connection, host, target).await?;
    Ok(answer(&mut connection, &mut Vec::new()).await?.0)
}

async fn begin(connection: &mut Connection, host: &str, target: &str) -> io::Result<()> {
    let request = format!("GET {target} HTTP/1.1\r\nhost: {host}\r\n\r\n");
    connection.writer.write_all(request.as_bytes()).await?;
    connection.writer.flush().await
}

/// Reads one response. Also returns whether the server will close the connection.
async fn answer(connection: &mut Connection, buffer: &mut Vec<u8>) -> io::Result<(FetchResult, bool)> {
    let (status, head) = head(connection, buffer).await?;
    let header = |name: &str| head.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "));
    let length: usize =
        header("content-length").and_then(|text| text.parse().ok()).ok_or_else(|| bad("missing content-length"))?;
    let closes = header("connection") == Some("close");
    while buffer.len() < length {
        fill(connection, buffer).await?;
    }
    let body: Vec<u8> = buffer.drain(..length).collect();
    let mut value: EffectiveValue = serde_json::from_slice(&body).map_err(|_| bad("response body is not JSON"))?;
    if let Some(position) = header("restante-offset").and_then(|text| text.parse::<u64>().ok()) {
        value["offset"] = position.into();
    }
    Ok(((status, value), closes))
}

/// Runs the HTTP sending workload.
pub(super) async fn run(seat: ClientContext, me: Arc<LocalServer>, rest: Arc<Rest>) -> Result<(), String> {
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
            // An idempotency key is scoped to one registration, so clients that re-register use none.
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
    pub(super) me: Arc<LocalServer>,
    /// The open producer: its cluster id, its journal id and the last sequence with an outcome.
    stream: Option<(u64, u64, u64)>,
}

impl Sender {
    pub(super) fn new(seat: ClientContext, me: Arc<LocalServer>) -> Self {
        Self { browser: Browser::new(seat), me, stream: None }
    }

    /// Allocates the journal key for a send without a sequence.
    pub(super) fn unnumbered(&mut self) -> SendKey {
        let stream = SendKey::UNSEQUENCED_BASE + self.browser.seat.journal.next_stream();
        SendKey { sender: self.me.name.to_string(), stream, number: 1 }
    }

    /// Draws a recipient for `send`. Returns the recipient, the payload and its digest.
    pub(super) fn message(&mut self, send: &SendKey) -> (String, String, u64) {
        let seat = &mut self.browser.seat;
        let clients = seat.plan.inbox_names();
        let to = clients[seat.random.random_range(0..clients.len())].clone();
        // Omit the filler bytes, which are not valid UTF-8.
        let (body, digest) = send.body(0);
        (to, String::from_utf8_lossy(&body).into_owned(), digest)
    }

    /// Sends the next sequence until there is a response, then repeats it up to twice.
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
        self.browser.write(ScenarioName::Invoked { send: send.clone(), to: to.clone(), digest });
        let number = last + 1;
        let (mut answers, wanted) = (0, 1 + self.browser.seat.random.random_range(0..=2));
        while answers < wanted {
            if answers > 0 {
                self.browser.write(ScenarioName::Resent { send: send.clone() });
            }
            // Vary `confirmed` between attempts, as a client that received other publish acks in between would.
            let confirmed = if self.browser.seat.random.random_bool(0.5) { last } else { 0 };
            let (target, body) = match self.me.speaks_v1 {
                true => {
                    let to_whom = if plain.is_some() { format!("&to={to}") } else { String::new() };
                    let target = format!("/v1/producers/{stream}/{number}?confirmed={confirmed}{to_whom}");
                    (target, json!({ "to": to, "payload": text }))
                }
                false => {
                    let body = json!({ "receiver_id": to, "message": text, "confirmed": confirmed });
                    (format!("/producers/{stream}/{number}"), body)
                }
            };
            self.browser.plain = plain.clone();
            let (status, answer) = self.browser.insist("PUT", &target, &body).await;
            self.browser.plain = None;
            let refused = |why| ScenarioName::Rejected { send: send.clone(), why };
            let what = match (status, answer["reason"].as_str().or(answer["code"].as_str())) {
                (200, _) => {
                    let position = answer["offset"].as_u64().unwrap_or(0);
                    ScenarioName::Accepted { send: send.clone(), position }
                }
                (422 | 404, Some("no_such_client")) => refused(RejectReason::NoSuchClient),
                (422 | 409, Some("inbox_full")) => refused(RejectReason::InboxFull),
                (410, Some("producer_closed")) => {
                    // An earlier copy may have been applied before the producer was closed.
                    if answers == 0 {
                        self.browser.write(ScenarioName::Unknown { send });
                    }
                    self.stream = None;
                    return Ok(());
                }
                // Unconfirmed sends have filled a small `max_in_flight`. An earlier copy may still have been applied,
                // so record the outcome as unknown and switch producers.
                (429, Some("too_many_in_flight")) if answers == 0 => {
                    self.browser.write(ScenarioName::Unknown { send });
                    self.stream = None;
                    return Ok(());
                }
                _ => {
                    self.stream = None;
                    refused(RejectReason::Other(format!("{status} {answer}")))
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

    /// Sends once through the legacy `/share` route.
    async fn share(&mut self) -> Result<(), String> {
        if !self.browser.is_connected().await {
            return Ok(());
        }
        let sender = self.me.name.to_string();
        let send = self.unnumbered();
        let (to, text, digest) = self.message(&send);
        self.browser.write(ScenarioName::Invoked { send: send.clone(), to: to.clone(), digest });
        let body = json!({ "sender_id": sender, "receiver_id": to, "message": text });
        let answer = self.browser.ask("POST", "/share", Some(&body), ONCE).await;
        let refused = |why| ScenarioName::Rejected { send: send.clone(), why };
        let what = match &answer {
            None | Some((504, _)) => ScenarioName::Unknown { send },
            Some((200, answer)) if answer["message"] == format!("Message from {sender} to {to}: {text}") => {
                ScenarioName::Accepted { send, position: answer["offset"].as_u64().unwrap_or(0) }
            }
            Some((503 | 429, _)) => refused(RejectReason::NotSent),
            Some((422, _)) => refused(RejectReason::InboxFull),
            Some((400, answer)) if answer["detail"] == format!("{to} is not registered") => {
                refused(RejectReason::NoSuchClient)
            }
            Some((400, answer)) if self.me.renews && answer["message"] == "Invalid data" => {
                refused(RejectReason::NotSent)
            }
            Some((status, answer)) => refused(RejectReason::Other(format!("{status} {answer}"))),
        };
        self.browser.write(what);
        Ok(())
    }

    /// Changes the client's assigned server through one of the legacy routes.
    async fn moves(&mut self) -> Result<(), String> {
        let seat = &mut self.browser.seat;
        let servers = seat.plan.servers.clone();
        let server = &servers[seat.random.random_range(0..servers.len())];
        let body = json!({ "client_id": self.me.name.as_str(), "server": server });
        // `/register` could silently undo a deregistration, so clients that re-register do not use it.
        let again = !self.me.renews && seat.random.random_bool(0.5);
        let target = if again { "/register" } else { "/check_and_move" };
        let answer = self.browser.ask("POST", target, Some(&body), TIMEOUT).await;
        match &answer {
            None | Some((200 | 503 | 504, _)) => Ok(()),
            // The chosen server may be down or removed.
            Some((400, answer)) if answer["message"] == "Invalid data" => Ok(()),
            Some((400, answer)) if self.me.renews && answer["message"] == "Invalid client_id" => Ok(()),
            Some((status, answer)) => Err(format!("{target} returned {status} {answer}")),
        }
    }

    /// Returns the open producer, opening one if necessary.
    async fn open(&mut self) -> Result<(u64, u64, u64), String> {
        if let Some(stream) = self.stream {
            return Ok(stream);
        }
        let (client, nonce) = (self.me.name.as_str(), nonce(&self.browser.seat));
        let (target, body) = match self.me.speaks_v1 {
            true => ("/v1/producers", json!({ "client": client, "request_id": nonce })),
            false => ("/producers", json!({ "client_id": client, "request_id": nonce })),
        };
        loop {
            let (status, answer) = self.browser.insist("POST", target, &body).await;
            match (status, answer["producer"].as_u64()) {
                (200 | 201, Some(id)) => {
                    let stream = (id, self.browser.seat.journal.next_stream(), 0);
                    self.stream = Some(stream);
                    return Ok(stream);
                }
                // Another task of this client will register the name again.
                (404, _) if self.me.renews => runtime::sleep(RESTART_DELAY).await,
                (429, _) => runtime::sleep(RESTART_DELAY).await,
                _ => return Err(format!("opening a producer returned {status} {answer}")),
            }
        }
    }
}

/// Returns a request id that this client has not used. Other clients use the same values, which tests that ids are
/// scoped per client.
pub(super) fn nonce(seat: &ClientContext) -> String {
    format!("{:x}", seat.journal.next_nonce(&seat.process.client))
}
