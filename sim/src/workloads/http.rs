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
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::address;
use super::client::{IdleTracker, Profile, SERVICE_STAGES, chance, sleep_in_faults};
use super::login::{self, Login};
use crate::history::{Observation, RejectReason, SendKey};
use crate::scenario::{ClientContext, Stage};

/// Timeout for a response, excluding any requested long-poll wait.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_millis(1500);
/// Timeout for a send that is not retried. It is longer than the server's own timeout.
pub(super) const SINGLE_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(6);
/// Delay before trying the next server.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_millis(40);
/// Number of sends during the fault stage.
const SEND_COUNT: u32 = 40;

/// HTTP status and JSON body.
pub(super) type Response = (u64, Value);

/// An HTTP client that holds at most one connection, to a randomly chosen server.
pub(super) struct HttpClient {
    pub(super) ctx: ClientContext,
    connection: Option<(String, Connection, Vec<u8>)>,
    /// Sent as the `idempotency-key` header while set.
    pub(super) idempotency_key: Option<String>,
    /// Sent as an `application/octet-stream` body instead of JSON while set.
    raw_body: Option<Bytes>,
    /// Replaces the login of the client's workloads while set.
    pub(super) login: Option<Login>,
    /// Servers whose last request failed or returned 503 or 504. They are avoided while others remain.
    unresponsive: BTreeSet<String>,
}

impl HttpClient {
    pub(super) fn new(ctx: ClientContext) -> Self {
        Self {
            ctx,
            connection: None,
            idempotency_key: None,
            raw_body: None,
            login: None,
            unresponsive: BTreeSet::new(),
        }
    }

    /// Retries a request until it gets a response other than 503 or 504.
    pub(super) async fn request_with_retry(&mut self, method: &str, target: &str, body: &Value) -> Response {
        loop {
            let body = Some(body).filter(|body| !body.is_null());
            match self.request(method, target, body, REQUEST_TIMEOUT).await {
                Some(response) if response.0 != 503 && response.0 != 504 => return response,
                _ => runtime::sleep(RETRY_INTERVAL).await,
            }
        }
    }

    /// Sends a request once. Returns `None` if no response arrived, in which case the request may still have taken
    /// effect.
    pub(super) async fn request(
        &mut self,
        method: &str,
        target: &str,
        body: Option<&Value>,
        timeout: Duration,
    ) -> Option<Response> {
        let (server, mut connection, mut buffer) = match self.connection.take() {
            Some(line) => line,
            None => self.connect().await?,
        };
        let mut request = format!("{method} {target} HTTP/1.1\r\n{}", self.headers(&address(&server), target));
        if let Some(key) = &self.idempotency_key {
            request += &format!("idempotency-key: {key}\r\n");
        }
        if self.raw_body.is_some() {
            request += "content-type: application/octet-stream\r\n";
        }
        let text = || body.map(Value::to_string).unwrap_or_default().into();
        let body: Bytes = self.raw_body.clone().unwrap_or_else(text);
        request += &format!("content-length: {}\r\n\r\n", body.len());
        let aborts = self.raw_body.is_some() && self.ctx.rng.random_bool(0.2);
        let part = if aborts { &body[..body.len() / 2] } else { &body[..] };
        let exchange = async {
            connection.writer.write_all(&[request.as_bytes(), part].concat()).await?;
            connection.writer.flush().await?;
            if aborts {
                return Err(io::ErrorKind::ConnectionAborted.into());
            }
            read_response(&mut connection, &mut buffer).await
        };
        let answered = runtime::timeout(timeout, exchange).await;
        let Ok(Ok((response, closes))) = answered else {
            self.unresponsive.insert(server);
            return None;
        };
        if matches!(response.0, 503 | 504) {
            self.unresponsive.insert(server);
        } else if !closes && self.ctx.rng.random_bool(0.7) {
            self.connection = Some((server, connection, buffer));
        }
        Some(response)
    }

    /// The headers of every request for `target` at the address `host`.
    pub(super) fn headers(&self, host: &str, target: &str) -> String {
        match &self.login {
            Some(login) => format!("host: {host}\r\n{}", login.headers()),
            None => login::headers(&self.ctx, host, target),
        }
    }

    /// Closes the current connection, if any.
    pub(super) fn disconnect(&mut self) {
        self.connection = None;
    }

    /// Avoids `server` until all other servers have failed too.
    pub(super) fn avoid(&mut self, server: &str) {
        self.unresponsive.insert(server.to_owned());
    }

    /// Connects if necessary, without sending anything. Returns whether there is a connection.
    pub(super) async fn ensure_connected(&mut self) -> bool {
        if self.connection.is_none() {
            self.connection = self.connect().await;
        }
        self.connection.is_some()
    }

    pub(super) async fn connect(&mut self) -> Option<(String, Connection, Vec<u8>)> {
        let mut servers = self.ctx.plan.server_hosts();
        servers.retain(|server| !self.unresponsive.contains(server));
        if servers.is_empty() {
            self.unresponsive.clear();
            servers = self.ctx.plan.server_hosts();
        }
        let server = servers[self.ctx.rng.random_range(0..servers.len())].clone();
        let at = address(&server);
        let connecting = self.ctx.host.network.connect(&at);
        match runtime::timeout(REQUEST_TIMEOUT, connecting).await {
            Ok(Ok(connection)) => Some((server, connection, Vec::new())),
            Ok(Err(_)) | Err(_) => {
                self.unresponsive.insert(server);
                None
            }
        }
    }

    pub(super) fn write(&self, what: Observation) {
        self.ctx.journal.write(&self.ctx.process, what);
    }
}

fn invalid_data(what: &str) -> io::Error {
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
pub(super) async fn read_head(connection: &mut Connection, buffer: &mut Vec<u8>) -> io::Result<(u64, String)> {
    let end = loop {
        if let Some(end) = buffer.windows(4).position(|window| window == b"\r\n\r\n") {
            break end + 4;
        }
        fill(connection, buffer).await?;
    };
    let head = String::from_utf8(buffer.drain(..end).collect())
        .map_err(|_| invalid_data("response head is not UTF-8"))?
        .to_lowercase();
    let status =
        head.strip_prefix("http/1.").and_then(|idle| idle.get(2..)).and_then(|idle| idle.get(..3)?.parse().ok());
    Ok((status.ok_or_else(|| invalid_data("missing status code"))?, head))
}

/// Sends one `GET` and returns the status without reading the body.
pub(super) async fn get(ctx: &ClientContext, mut connection: Connection, host: &str, target: &str) -> io::Result<u64> {
    write_get(ctx, &mut connection, host, target).await?;
    Ok(read_head(&mut connection, &mut Vec::new()).await?.0)
}

/// Sends one `GET` and returns the status and JSON body.
pub(super) async fn get_json(
    ctx: &ClientContext,
    mut connection: Connection,
    host: &str,
    target: &str,
) -> io::Result<Response> {
    write_get(ctx, &mut connection, host, target).await?;
    Ok(read_response(&mut connection, &mut Vec::new()).await?.0)
}

async fn write_get(ctx: &ClientContext, connection: &mut Connection, host: &str, target: &str) -> io::Result<()> {
    let request = format!("GET {target} HTTP/1.1\r\n{}\r\n", login::headers(ctx, host, target));
    connection.writer.write_all(request.as_bytes()).await?;
    connection.writer.flush().await
}

/// Reads one response. Also returns whether the server will close the connection.
pub(super) async fn read_response(connection: &mut Connection, buffer: &mut Vec<u8>) -> io::Result<(Response, bool)> {
    let (status, head) = read_head(connection, buffer).await?;
    let closes = head.lines().any(|line| line == "connection: close");
    Ok(((status, read_body(connection, buffer, status, &head).await?), closes))
}

/// Reads the JSON body of the response with this status and head.
pub(super) async fn read_body(
    connection: &mut Connection,
    buffer: &mut Vec<u8>,
    status: u64,
    head: &str,
) -> io::Result<Value> {
    let header = |name: &str| head.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "));
    if status == 204 {
        return Ok(Value::Null);
    }
    let length: usize = header("content-length")
        .and_then(|text| text.parse().ok())
        .ok_or_else(|| invalid_data("missing content-length"))?;
    while buffer.len() < length {
        fill(connection, buffer).await?;
    }
    let body: Vec<u8> = buffer.drain(..length).collect();
    let mut value: Value = serde_json::from_slice(&body).map_err(|_| invalid_data("response body is not JSON"))?;
    if let Some(offset) = header("restante-position").and_then(|text| text.parse::<u64>().ok()) {
        value["offset"] = offset.into();
    }
    Ok(value)
}

/// Runs the HTTP sending workload.
pub(super) async fn run(ctx: ClientContext, profile: Arc<Profile>, idle: Arc<IdleTracker>) -> Result<(), String> {
    let stages = ctx.stages.clone();
    let mut sender = HttpSender::new(ctx, profile);
    for _ in 0..SEND_COUNT {
        let pause = Duration::from_millis(sender.http.ctx.rng.random_range(0..300));
        sleep_in_faults(&stages, pause).await;
        if stages.have_reached(Stage::Core) {
            break;
        }
        let request_share = sender.http.ctx.plan.mix.request_reply / 3;
        if sender.profile.sends_v1 && chance(&mut sender.http.ctx.rng, request_share) {
            sender.send_request().await?;
            continue;
        }
        let batches = sender.http.ctx.plan.mix.http_batches;
        if sender.profile.sends_v1 && batches > 0 && chance(&mut sender.http.ctx.rng, batches) {
            sender.send_batch().await?;
            continue;
        }
        match sender.http.ctx.rng.random_range(0..10) {
            0..5 => sender.put().await?,
            8 | 9 if sender.profile.sends_v1 => sender.send_once().await?,
            // An idempotency key is scoped to one registration, so clients that re-register use none.
            5.. if sender.profile.sends_v1 && !sender.profile.reregisters => sender.send_with_key().await?,
            5.. if sender.profile.sends_v1 => sender.put().await?,
            5..=8 => sender.send_legacy().await?,
            _ => sender.reassign().await?,
        }
    }
    for (healing, service) in SERVICE_STAGES {
        idle.wait_for_service(&stages, healing, service).await;
        if stages.current() == service {
            sender.put().await?;
        }
        idle.mark_idle(service);
    }
    Ok(())
}

pub(super) struct HttpSender {
    pub(super) http: HttpClient,
    pub(super) profile: Arc<Profile>,
    /// The open producer: its cluster id, its journal id and the last sequence with an outcome.
    producer: Option<(u64, u64, u64)>,
}

impl HttpSender {
    pub(super) fn new(ctx: ClientContext, profile: Arc<Profile>) -> Self {
        Self { http: HttpClient::new(ctx), profile, producer: None }
    }

    /// Allocates the journal key for a send without a sequence.
    pub(super) fn next_unsequenced(&mut self) -> SendKey {
        let producer = SendKey::UNSEQUENCED_BASE + self.http.ctx.journal.next_producer();
        SendKey { sender: self.profile.name.to_string(), producer, sequence: 1 }
    }

    /// Draws a recipient for `send`. Returns the recipient, the payload and its digest.
    pub(super) fn message(&mut self, send: &SendKey) -> (String, String, u64) {
        let ctx = &mut self.http.ctx;
        let clients = ctx.plan.inbox_names();
        let to = clients[ctx.rng.random_range(0..clients.len())].clone();
        // Omit the filler bytes, which are not valid UTF-8.
        let (body, digest) = send.payload(0);
        (to, String::from_utf8_lossy(&body).into_owned(), digest)
    }

    /// Sends the next sequence until there is a response, then repeats it up to twice.
    async fn put(&mut self) -> Result<(), String> {
        let (producer, name, last) = self.open().await?;
        let send = SendKey { sender: self.profile.name.to_string(), producer: name, sequence: last + 1 };
        let (to, text, mut digest) = self.message(&send);
        let ctx = &mut self.http.ctx;
        let raw_body = (self.profile.sends_v1 && ctx.rng.random_bool(0.4)).then(|| {
            let (body, of_body) = send.payload(ctx.rng.random_range(ctx.plan.payload.clone()) as usize);
            digest = of_body;
            body
        });
        self.http.write(Observation::Invoked { send: send.clone(), to: to.clone(), digest });
        let sequence = last + 1;
        let (mut answers, wanted) = (0, 1 + self.http.ctx.rng.random_range(0..=2));
        while answers < wanted {
            if answers > 0 {
                self.http.write(Observation::Resent { send: send.clone() });
            }
            // Vary `confirmed` between attempts, as a client that received other publish acks in between would.
            let confirmed = if self.http.ctx.rng.random_bool(0.5) { last } else { 0 };
            let to_query = if raw_body.is_some() { format!("&to={to}") } else { String::new() };
            let target = format!("/v1/producers/{producer}/{sequence}?confirmed={confirmed}{to_query}");
            let body = json!({ "to": to, "payload": text });
            self.http.raw_body = raw_body.clone();
            let (status, response) = self.http.request_with_retry("PUT", &target, &body).await;
            self.http.raw_body = None;
            let rejected = |why| Observation::Rejected { send: send.clone(), reason: why };
            let what = match (status, response["code"].as_str()) {
                (200, _) => {
                    let offset = response["offset"].as_u64().unwrap_or(0);
                    Observation::Accepted { send: send.clone(), offset }
                }
                (404, Some("no_such_client")) => rejected(RejectReason::NoSuchClient),
                (409, Some("inbox_full")) => rejected(RejectReason::InboxFull),
                (410, Some("producer_closed")) => {
                    // An earlier copy may have been applied before the producer was closed.
                    if answers == 0 {
                        self.http.write(Observation::Unknown { send });
                    }
                    self.producer = None;
                    return Ok(());
                }
                // Unconfirmed sends have filled a small `max_in_flight`. An earlier copy may still have been applied,
                // so record the outcome as unknown and switch producers.
                (429, Some("too_many_in_flight")) if answers == 0 => {
                    self.http.write(Observation::Unknown { send });
                    self.producer = None;
                    return Ok(());
                }
                _ => {
                    self.producer = None;
                    rejected(RejectReason::Other(format!("{status} {response}")))
                }
            };
            self.http.write(what);
            answers += 1;
        }
        if let Some(producer) = &mut self.producer {
            producer.2 = last + 1;
        }
        Ok(())
    }

    /// Sends once through the legacy `/share` route.
    async fn send_legacy(&mut self) -> Result<(), String> {
        if !self.http.ensure_connected().await {
            return Ok(());
        }
        let sender = self.profile.name.to_string();
        let send = self.next_unsequenced();
        let (to, text, digest) = self.message(&send);
        self.http.write(Observation::Invoked { send: send.clone(), to: to.clone(), digest });
        let body = json!({ "sender_id": sender, "receiver_id": to, "message": text });
        let response = self.http.request("POST", "/share", Some(&body), SINGLE_ATTEMPT_TIMEOUT).await;
        let rejected = |why| Observation::Rejected { send: send.clone(), reason: why };
        let what = match &response {
            None | Some((504, _)) => Observation::Unknown { send },
            Some((200, response)) if response["message"] == format!("Message from {sender} to {to}: {text}") => {
                Observation::Accepted { send, offset: response["offset"].as_u64().unwrap_or(0) }
            }
            Some((503 | 429, _)) => rejected(RejectReason::NotSent),
            Some((422, _)) => rejected(RejectReason::InboxFull),
            Some((400, response)) if response["detail"] == format!("{to} is not registered") => {
                rejected(RejectReason::NoSuchClient)
            }
            Some((400, response)) if self.profile.reregisters && response["message"] == "Invalid data" => {
                rejected(RejectReason::NotSent)
            }
            Some((status, response)) => rejected(RejectReason::Other(format!("{status} {response}"))),
        };
        self.http.write(what);
        Ok(())
    }

    /// Changes the client's assigned server through one of the legacy routes.
    async fn reassign(&mut self) -> Result<(), String> {
        let ctx = &mut self.http.ctx;
        let servers = ctx.plan.servers.clone();
        let server = &servers[ctx.rng.random_range(0..servers.len())];
        let body = json!({ "client_id": self.profile.name.as_str(), "server": server });
        // `/register` could silently undo a deregistration, so clients that re-register do not use it.
        let again = !self.profile.reregisters && ctx.rng.random_bool(0.5);
        let target = if again { "/register" } else { "/check_and_move" };
        let response = self.http.request("POST", target, Some(&body), REQUEST_TIMEOUT).await;
        match &response {
            None | Some((200 | 503 | 504, _)) => Ok(()),
            // The chosen server may be down or removed.
            Some((400, response)) if response["message"] == "Invalid data" => Ok(()),
            Some((400, response)) if self.profile.reregisters && response["message"] == "Invalid client_id" => Ok(()),
            Some((status, response)) => Err(format!("{target} returned {status} {response}")),
        }
    }

    /// Returns the open producer, opening one if necessary.
    async fn open(&mut self) -> Result<(u64, u64, u64), String> {
        if let Some(producer) = self.producer {
            return Ok(producer);
        }
        let (client, request_id) = (self.profile.name.as_str(), next_request_id(&self.http.ctx));
        let body = json!({ "client": client, "request_id": request_id });
        loop {
            let (status, response) = self.http.request_with_retry("POST", "/v1/producers", &body).await;
            match (status, response["producer"].as_u64()) {
                (201, Some(id)) => {
                    let producer = (id, self.http.ctx.journal.next_producer(), 0);
                    self.producer = Some(producer);
                    return Ok(producer);
                }
                // Another task of this client will register the name again.
                (404, _) if self.profile.reregisters => runtime::sleep(RETRY_INTERVAL).await,
                (429, _) => runtime::sleep(RETRY_INTERVAL).await,
                _ => return Err(format!("opening a producer returned {status} {response}")),
            }
        }
    }
}

/// Returns a request id that this client has not used. Other clients use the same values, which tests that ids are
/// scoped per client.
pub(super) fn next_request_id(ctx: &ClientContext) -> String {
    format!("{:x}", ctx.journal.next_request_id(&ctx.process.client))
}
