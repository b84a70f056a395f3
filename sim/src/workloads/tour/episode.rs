//! One attempt at an episode: sends requests on every protocol, and compares the responses with what is expected.
//!
//! A request is retried on another server if that is safe: it only reads, or the response says that nothing was done.

use std::fmt::{self, Debug, Display};
use std::io;
use std::time::Duration;

use bytes::BytesMut;
use rand::RngExt;
use restante_proto::client::{REQUEST_KIND, Reply, Request, SendFailure};
use restante_proto::command::Command;
use restante_proto::{ErrorCode, RequestId, frame};
use restante_runtime as runtime;
use restante_runtime::Connection;
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt;

use crate::scenario::ClientContext;
use crate::workloads::address;
use crate::workloads::http::{HttpClient, RETRY_INTERVAL, SINGLE_ATTEMPT_TIMEOUT, fill, read_head};
pub(super) use crate::workloads::login::name;
use crate::workloads::raw_connection::RawConnection;
use crate::workloads::sse::EventSource;
use crate::workloads::websocket::{Incoming, WebSocket};

/// Number of attempts at one request, and of polls for one condition.
const ATTEMPTS_MAX: u32 = 30;
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Why an episode did not complete.
pub(super) enum Stop {
    /// An outcome is unknown, or something did not happen in time.
    Abandoned(String),
    /// A response is wrong.
    Wrong(String),
}

pub(super) type Step<T = ()> = Result<T, Stop>;

/// An HTTP request.
#[derive(Clone)]
pub(super) struct Call {
    method: &'static str,
    target: String,
    headers: String,
    body: Vec<u8>,
}

pub(super) fn get(target: impl Into<String>) -> Call {
    Call { method: "GET", target: target.into(), headers: String::new(), body: Vec::new() }
}

pub(super) fn delete(target: impl Into<String>) -> Call {
    Call { method: "DELETE", ..get(target) }
}

/// A `POST` with a JSON body, or without a body if `body` is null.
pub(super) fn post(target: impl Into<String>, body: Value) -> Call {
    Call { method: "POST", body: if body.is_null() { Vec::new() } else { body.to_string().into() }, ..get(target) }
}

pub(super) fn patch(target: impl Into<String>, body: Value) -> Call {
    Call { method: "PATCH", ..post(target, body) }
}

pub(super) fn put(target: impl Into<String>, body: Value) -> Call {
    Call { method: "PUT", ..post(target, body) }
}

impl Call {
    pub fn header(self, name: &str, value: &str) -> Self {
        Self { headers: format!("{}{name}: {value}\r\n", self.headers), ..self }
    }

    pub fn raw_body(self, content_type: &str, body: &[u8]) -> Self {
        Self { body: body.to_vec(), ..self.header("content-type", content_type) }
    }
}

impl Display for Call {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (headers, body) = (self.headers.replace("\r\n", " "), String::from_utf8_lossy(&self.body));
        write!(f, "`{}`", format!("{} {} {headers}{body}", self.method, self.target).trim_end())
    }
}

/// An HTTP response.
pub(super) struct Response {
    pub status: u64,
    /// The status line and the headers, in lower case.
    pub head: String,
    pub body: Vec<u8>,
    /// The body, or null if it is not JSON.
    pub json: Value,
}

pub(super) struct Episode {
    pub http: HttpClient,
    /// Makes the episode's names unique in the run.
    id: u64,
    connection: Option<(String, Connection, Vec<u8>)>,
}

impl Episode {
    pub fn new(ctx: ClientContext) -> Self {
        Self { id: ctx.journal.next_request(), http: HttpClient::new(ctx), connection: None }
    }

    /// A client or topic name of this episode. In name order, no name of another episode lies between two of them.
    pub fn name(&self, suffix: &str) -> String {
        format!("tour{}.{suffix}", self.id)
    }

    /// Registers a new client. Returns its name and its registration.
    pub async fn register(&mut self, suffix: &str) -> Step<(String, Value)> {
        let name = self.name(suffix);
        let client = self.expect(post("/v1/clients", json!({ "name": name })), 201, json!({ "name": name })).await?;
        Ok((name, client["registration"].clone()))
    }

    /// Sends `call` until it has a definite response.
    pub async fn call(&mut self, call: &Call) -> Step<Response> {
        for _ in 0..ATTEMPTS_MAX {
            let (server, mut connection, mut buffer) = match self.connection.take() {
                Some(open) => open,
                None => self.connect().await?,
            };
            let (Call { method, target, headers, body }, host) = (call, address(&server));
            let head = format!(
                "{method} {target} HTTP/1.1\r\n{}{headers}content-length: {}\r\n\r\n",
                self.http.headers(&host, target),
                body.len()
            );
            let exchange = async {
                connection.writer.write_all(&[head.as_bytes(), body.as_slice()].concat()).await?;
                connection.writer.flush().await?;
                read_response(&mut connection, &mut buffer).await
            };
            match runtime::timeout(SINGLE_ATTEMPT_TIMEOUT, exchange).await.ok().and_then(Result::ok) {
                Some(response) if matches!(response.status, 429 | 503) && response.json["outcome"] != "rejected" => {}
                Some(response) if response.status != 504 || response.json["code"] == "no_reply" => {
                    // Change servers now and then: every server must reflect what any other has confirmed.
                    if !response.head.contains("connection: close") && self.http.ctx.rng.random_bool(0.8) {
                        self.connection = Some((server, connection, buffer));
                    }
                    return Ok(response);
                }
                _ if call.method == "GET" => {}
                _ => return Err(Stop::Abandoned(format!("the outcome of {call} is unknown"))),
            }
            self.http.avoid(&server);
            runtime::sleep(RETRY_INTERVAL).await;
        }
        Err(Stop::Abandoned(format!("no server answered {call}")))
    }

    /// Sends `call` and requires this status and a body that [`contains`] `expected`. Returns the body.
    pub async fn expect(&mut self, call: Call, status: u64, expected: Value) -> Step<Value> {
        let response = self.call(&call).await?;
        verify(&call, &json!([response.status, response.json]), &json!([status, expected]))?;
        Ok(response.json)
    }

    /// Repeats a read until its body satisfies `condition`, and returns that body.
    pub async fn poll(&mut self, call: Call, condition: impl Fn(&Value) -> bool) -> Step<Value> {
        let mut last = Value::Null;
        for _ in 0..ATTEMPTS_MAX {
            last = self.expect(call.clone(), 200, json!({})).await?;
            if condition(&last) {
                return Ok(last);
            }
            runtime::sleep(POLL_INTERVAL).await;
        }
        Err(Stop::Abandoned(format!("{call} kept returning {last}")))
    }

    /// Sends a long poll with a `wait` of one second, and checks that the server holds it for most of that time before
    /// it returns the empty result `expected`.
    pub async fn expect_wait(&mut self, call: Call, expected: Value) -> Step {
        let (started, what) = (runtime::now(), call.to_string());
        self.expect(call, 200, expected).await?;
        // A server that stops serving ends its long polls early.
        let waited = runtime::now() >= started + Duration::from_millis(900);
        if waited { Ok(()) } else { Err(Stop::Abandoned(format!("{what} did not wait"))) }
    }

    async fn connect(&mut self) -> Step<(String, Connection, Vec<u8>)> {
        for _ in 0..ATTEMPTS_MAX {
            match self.http.connect().await {
                Some(open) => return Ok(open),
                None => runtime::sleep(RETRY_INTERVAL).await,
            }
        }
        Err(Stop::Abandoned("no server accepted a connection".to_owned()))
    }

    /// Opens an event stream. The inner error is the status of a definite rejection.
    pub async fn events(&mut self, target: &str, last_event_id: Option<String>) -> Step<Result<EventSource, u64>> {
        for _ in 0..ATTEMPTS_MAX {
            let (server, connection, _) = self.connect().await?;
            let host = address(&server);
            match within(target, EventSource::open(&self.http.ctx, connection, &host, target, last_event_id.clone()))
                .await
            {
                Ok(Err(429 | 503 | 504)) | Err(_) => self.http.avoid(&server),
                Ok(opened) => return Ok(opened),
            }
        }
        Err(Stop::Abandoned(format!("no server opened {target}")))
    }

    /// Opens an event stream that must not be rejected.
    pub async fn stream(&mut self, target: &str, last_event_id: Option<String>) -> Step<EventSource> {
        self.events(target, last_event_id).await?.map_err(|status| Stop::Wrong(format!("{target} returned {status}")))
    }

    /// Opens an event stream and returns the first event called `name`, with the stream's last event id.
    pub async fn first_event(&mut self, target: &str, last: Option<String>, name: &str) -> Step<(Value, String)> {
        let mut stream = self.stream(target, last).await?;
        let data = next_event(&mut stream, name).await?;
        Ok((data, stream.last_event_id.unwrap_or_default()))
    }

    /// Opens a WebSocket to the inbox of `client`.
    pub async fn socket(&mut self, client: &str, query: &str) -> Step<WebSocket> {
        let target = format!("/v1/clients/{client}/inbox/socket?{query}");
        for _ in 0..ATTEMPTS_MAX {
            let (server, connection, _) = self.connect().await?;
            match within(&target, WebSocket::open(&self.http.ctx, connection, &address(&server), &target)).await? {
                Ok(socket) => return Ok(socket),
                Err(429 | 503) => self.http.avoid(&server),
                Err(504) => break,
                Err(status) => return Err(Stop::Wrong(format!("{target} returned {status}"))),
            }
        }
        Err(Stop::Abandoned(format!("no server opened {target}")))
    }

    /// Writes one native frame on a new connection. Returns the first reply that is not a notification.
    pub async fn native_frame(&mut self, what: &str, frame: &BytesMut) -> Step<Reply> {
        let servers = self.http.ctx.plan.server_hosts();
        let first = self.http.ctx.rng.random_range(0..servers.len());
        for server in servers.iter().cycle().skip(first).take(ATTEMPTS_MAX as usize) {
            let Ok(mut connection) = within(what, RawConnection::connect(&self.http.ctx, server)).await else {
                runtime::sleep(RETRY_INTERVAL).await;
                continue;
            };
            let exchange = async {
                connection.writer.send(&mut frame.clone()).await?;
                loop {
                    match connection.next().await? {
                        Reply::Pong(_) | Reply::Servers { .. } => {}
                        reply => return Ok(reply),
                    }
                }
            };
            match within(what, exchange).await? {
                Reply::Redirect { .. }
                | Reply::SendFailed { reason: SendFailure::Unavailable(_), .. }
                | Reply::Rejected {
                    error_code:
                        ErrorCode::NoLeader
                        | ErrorCode::Stopping
                        | ErrorCode::Drained
                        | ErrorCode::DiskFull
                        | ErrorCode::Busy,
                    ..
                } => runtime::sleep(RETRY_INTERVAL).await,
                reply => return Ok(reply),
            }
        }
        Err(Stop::Abandoned(format!("no server answered {what}")))
    }

    /// Sends an idempotent native request, and requires a reply that [`contains`] `expected` when written as JSON.
    pub async fn expect_native(&mut self, request: impl FnOnce(RequestId) -> Request, expected: Value) -> Step<Value> {
        let request = request(self.request_id());
        let (what, mut bytes) = (format!("{request:?}"), BytesMut::new());
        frame::put(&mut bytes, REQUEST_KIND, &request, &[]);
        self.expect_reply(&what, &bytes, expected).await
    }

    /// Like [`Self::expect_native`], for an idempotent command with this content.
    pub async fn expect_command(&mut self, command: &Command<'_>, content: &[u8], expected: Value) -> Step<Value> {
        let mut bytes = BytesMut::new();
        command.put(&mut bytes, content);
        self.expect_reply(&format!("{command:?}"), &bytes, expected).await
    }

    pub fn request_id(&mut self) -> RequestId {
        self.http.ctx.rng.random::<u64>().into()
    }

    async fn expect_reply(&mut self, what: &str, frame: &BytesMut, expected: Value) -> Step<Value> {
        let reply = self.native_frame(what, frame).await?;
        // Parsing the text accepts the 128-bit ids, which `serde_json::to_value` rejects.
        let reply = serde_json::to_string(&reply).and_then(|text| serde_json::from_str(&text)).unwrap_or_default();
        verify(what, &reply, &expected)?;
        Ok(reply)
    }
}

/// The name of the enum variant with this `Debug` text.
pub(super) fn variant(debug: &str) -> &str {
    debug.split([' ', '(']).next().unwrap_or_default()
}

/// Formats an opaque id or cursor for a URL.
pub(super) fn text(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

/// Whether `actual` has everything in `expected`. An object may have further members; a null stands for a missing one.
/// Arrays must have the same length.
pub(super) fn contains(actual: &Value, expected: &Value) -> bool {
    match (actual, expected) {
        (_, Value::Object(fields)) => fields.iter().all(|(name, field)| contains(&actual[name.as_str()], field)),
        (Value::Array(actual), Value::Array(expected)) => {
            actual.len() == expected.len() && actual.iter().zip(expected).all(|(one, other)| contains(one, other))
        }
        _ => actual == expected,
    }
}

/// Requires that the result of `what` [`contains`] `expected`.
pub(super) fn verify(what: impl Display, actual: &Value, expected: &Value) -> Step {
    match contains(actual, expected) {
        true => Ok(()),
        false => Err(Stop::Wrong(format!("{what} returned {actual}, but should have returned {expected}"))),
    }
}

/// Awaits network I/O, and abandons the episode if it fails or times out.
pub(super) async fn within<T>(what: impl Debug, io: impl Future<Output = io::Result<T>>) -> Step<T> {
    let result = runtime::timeout(SINGLE_ATTEMPT_TIMEOUT, io).await.ok().and_then(Result::ok);
    result.ok_or_else(|| Stop::Abandoned(format!("{what:?} got no response")))
}

/// Returns the data of the next event called `name`.
pub(super) async fn next_event(stream: &mut EventSource, name: &str) -> Step<Value> {
    let next = async {
        loop {
            match stream.next().await? {
                (event, data) if event == name => return Ok(data),
                (event, _) if event == "end" => return Err(io::ErrorKind::ConnectionAborted.into()),
                _ => {}
            }
        }
    };
    within(format!("the wait for a {name} event"), next).await
}

/// Sends `frame` unless it is null. Returns the next frame of type `kind`, or the next definite problem.
pub(super) async fn exchange(socket: &mut WebSocket, frame: Value, kind: &str) -> Step<Value> {
    if !frame.is_null() {
        socket.send_json(&frame).map_err(Stop::Abandoned)?;
    }
    let next = async {
        loop {
            match socket.receive().await? {
                Incoming::Text(next) if next["type"] == kind || next["type"] == "problem" => return Ok(next),
                Incoming::Text(_) | Incoming::Heartbeat => {}
                Incoming::Closed => return Err(io::ErrorKind::ConnectionAborted.into()),
            }
        }
    };
    definite(within(format!("the wait for a {kind} frame"), next).await?)
}

/// Abandons the episode if a frame or a batch's outcome reports a temporary problem.
pub(super) fn definite(outcome: Value) -> Step<Value> {
    match outcome["problem"]["status"].as_u64() {
        Some(429 | 503 | 504) => Err(Stop::Abandoned(format!("a server reported {outcome}"))),
        _ => Ok(outcome),
    }
}

async fn read_response(connection: &mut Connection, buffer: &mut Vec<u8>) -> io::Result<Response> {
    let (status, head) = read_head(connection, buffer).await?;
    let mut body = Vec::new();
    if head.contains("transfer-encoding: chunked") {
        loop {
            let Some(end) = buffer.windows(2).position(|window| window == b"\r\n") else {
                fill(connection, buffer).await?;
                continue;
            };
            let length =
                usize::from_str_radix(&String::from_utf8_lossy(&buffer[..end]), 16).map_err(io::Error::other)?;
            let chunk = take(connection, buffer, end + 2 + length + 2).await?;
            body.extend_from_slice(&chunk[end + 2..][..length]);
            if length == 0 {
                break;
            }
        }
    } else if let Some(length) = head.lines().find_map(|line| line.strip_prefix("content-length: ")) {
        body = take(connection, buffer, length.parse().map_err(io::Error::other)?).await?;
    }
    Ok(Response { status, head, json: serde_json::from_slice(&body).unwrap_or_default(), body })
}

async fn take(connection: &mut Connection, buffer: &mut Vec<u8>, length: usize) -> io::Result<Vec<u8>> {
    while buffer.len() < length {
        fill(connection, buffer).await?;
    }
    Ok(buffer.drain(..length).collect())
}
