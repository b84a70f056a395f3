//! Sends requests: chooses their servers, sockets, credentials and framing, and retries them where that is safe.

use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use parking_lot::Mutex;
use rand::RngExt;
use restante_proto::Name;
use restante_proto::security::auth::Credentials;
use restante_runtime::{self as runtime, BoxFuture, Instant};
use serde_json::{Value, json};

use super::decode::{Decoded, require, text};
use super::problem::{Error, Problem};
use super::request::{Request, Retry, route};
use super::socket::{Response, Socket};
use super::{document, legacy};
use crate::env::context;
use crate::history::{CallId, Failure, Stage};
use crate::rng::SeededRng;
use crate::scenario::ClientContext;
use crate::transport::discovery::first_alive;
use crate::transport::retry::Attempts;

/// How long after the start of a request its socket may be used again. A server closes an idle socket 500 ms after a
/// revocation, and a request that crossed that would be lost without a fault.
const REUSE_WINDOW: Duration = Duration::from_millis(250);
/// A longer body waits for `100 Continue`, because a server that rejects it unread resets the connection.
const EAGER_BODY_BYTES_MAX: usize = 4096;
/// The longest wait that every long poll supports.
pub(super) const WAIT_MAX: Duration = Duration::from_secs(30);

/// A successful response.
pub(super) struct Success {
    pub response: Response,
    /// The body, or null if it is not JSON.
    pub json: Value,
    /// The address of the server.
    pub server: String,
    /// Whether an earlier attempt may have taken effect.
    pub follows_unknown: bool,
    stream: Option<Socket>,
}

impl Success {
    /// The socket of an event stream or a WebSocket.
    pub fn into_stream(self) -> Decoded<Socket> {
        self.stream.ok_or_else(|| super::decode::malformed("the response is a stream", &self.json))
    }
}

/// The HTTP API, as one user sees it.
pub(super) struct Api {
    pub ctx: ClientContext,
    /// The connection, unless the user is the operator.
    id: Option<CallId>,
    pub credentials: Option<Credentials>,
    pub namespace: Option<Name>,
    rng: Mutex<SeededRng>,
    /// The addresses that have failed.
    suspects: Mutex<BTreeSet<String>>,
    /// The last address that has left a request unanswered.
    silent: Mutex<Option<String>>,
    /// A socket to reuse, with its address and the end of its [`REUSE_WINDOW`].
    idle: Mutex<Option<(Socket, String, Instant)>>,
    cookie: Mutex<Option<String>>,
}

impl Api {
    pub fn new(
        mut ctx: ClientContext,
        id: Option<CallId>,
        credentials: Option<Credentials>,
        namespace: Option<Name>,
    ) -> Self {
        let suspects = Default::default();
        let silent = Default::default();
        let idle = Default::default();
        let cookie = Default::default();
        Self { rng: ctx.fork().rng.into(), ctx, id, credentials, namespace, suspects, silent, idle, cookie }
    }

    pub fn chance(&self, probability: f64) -> bool {
        self.rng.lock().random_bool(probability)
    }

    pub fn below(&self, end: usize) -> usize {
        self.rng.lock().random_range(0..end)
    }

    /// Returns `value` half of the time.
    pub fn maybe<T>(&self, value: T) -> Option<T> {
        self.chance(0.5).then_some(value)
    }

    /// Returns `value`, but usually not if it is the server's `default`.
    pub fn unless<T: PartialEq>(&self, default: T, value: T) -> Option<T> {
        (value != default || self.chance(0.25)).then_some(value)
    }

    /// How long a consumer waits before it asks again. Without faults that is long, so that a lost wakeup shows as a wait that
    /// nothing explains. With faults it must leave time to find another server.
    pub fn poll_wait(&self) -> Duration {
        let bound = self.ctx.plan.liveness_bound();
        let is_calm = self.ctx.plan.faults.is_empty() || self.ctx.stages.have_reached(Stage::Service);
        Duration::from_millis(if is_calm { bound * 2 } else { bound / 8 }.min(WAIT_MAX).as_millis() as u64)
    }

    /// Tries once to get a session cookie.
    pub async fn log_in(&self) -> Decoded<()> {
        let server = self.choose_server();
        let Ok(session) = self.attempt(&server, &route!("POST /v1/auth/session")).await else { return Ok(()) };
        let cookie = session.response.header("set-cookie").split(';').next().unwrap_or_default();
        *self.cookie.lock() = Some(cookie.to_owned());
        let read = route!("GET /v1/auth/identity");
        let secret = cookie.rsplit('=').next().unwrap_or_default();
        let misuse = match self.below(6) {
            0 => read.header("cookie", cookie).header("origin", "http://elsewhere"),
            1 => read.header("authorization", format!("Bearer {secret}")),
            2 => route!("POST /v1/auth/tickets").header("cookie", cookie),
            3 => self.with_cookie(route!("POST /v1/auth/session"), cookie),
            _ => return Ok(()),
        };
        self.require_rejection(&server, misuse).await
    }

    /// Sends a request whose session or ticket is not valid for it in any state.
    async fn require_rejection(&self, server: &str, request: Request) -> Decoded<()> {
        let head = json!(request.head());
        require(self.exchange(server, request).await.is_err(), "a misused session or ticket is refused", &head)
    }

    /// Tries once to end the session, if there is one.
    pub async fn log_out(&self) -> Decoded<()> {
        let Some(cookie) = self.cookie.lock().take() else { return Ok(()) };
        let server = self.choose_server();
        if self.exchange(&server, self.with_cookie(route!("DELETE /v1/auth/session"), &cookie)).await.is_err() {
            return Ok(());
        }
        self.require_rejection(&server, self.with_cookie(route!("GET /v1/auth/identity"), &cookie)).await
    }

    /// Sends `request` until it is answered, a retry is unsafe, or the liveness bound has passed.
    pub fn send(&self, mut request: Request) -> BoxFuture<'_, Result<Success, Error>> {
        Box::pin(async move {
            let until = runtime::now() + request.wait;
            let mut attempts = Attempts::new(&self.ctx.plan, request.wait);
            let mut server = self.choose_server();
            let mut has_timed_out = false;
            loop {
                let started = runtime::now();
                let follows_unknown = attempts.is_uncertain;
                let (is_unknown, reason) = match self.attempt(&server, &request).await {
                    Ok(success) => return Ok(Success { follows_unknown, ..success }),
                    Err(Error::Problem(it)) if it.is_transient() => (false, it.to_string()),
                    Err(Error::Problem(it)) if it.status() == 504 && it.code() != "no_reply" => (true, it.to_string()),
                    Err(Error::Problem(it)) => return Err(Error::Problem(Problem { follows_unknown, ..it })),
                    Err(Error::Failure(Failure::Unavailable(reason))) => (false, reason),
                    Err(Error::Failure(Failure::Unknown(reason))) => (true, reason),
                    Err(Error::Failure(failure)) => return Err(attempts.doubt(failure).into()),
                };
                let reason = format!("{} at {server}: {reason}", request.route);
                if runtime::now() >= started + self.ctx.plan.round_trip() + request.wait {
                    *self.silent.lock() = Some(server.clone());
                }
                self.suspects.lock().insert(server);
                if is_unknown && request.retry == Retry::Never {
                    return Err(Failure::Unknown(reason).into());
                }
                attempts.retry(is_unknown && request.retry == Retry::Idempotent, reason).await?;
                has_timed_out |= runtime::now() >= started + self.ctx.plan.connect_time();
                server = if has_timed_out { self.find_server().await } else { self.choose_server() };
                // A long poll waits only for what is left, as the client libraries do.
                if request.query.contains_key("wait") {
                    request = request.wait(until.saturating_duration_since(runtime::now()));
                }
            }
        })
    }

    /// Like [`Self::send`], for a consumer: it waits out outages, however long they take.
    pub async fn poll(&self, request: Request) -> Result<Success, Failure> {
        loop {
            match self.send(request.clone().retry(Retry::Freely)).await {
                Err(Error::Failure(Failure::Unavailable(_))) => {}
                Err(Error::Problem(problem)) => return Err(problem.cause()),
                result => return Ok(result?),
            }
        }
    }

    /// Chooses a server that is alive, and one that has failed before only if no other is.
    async fn find_server(&self) -> String {
        for _ in 0..2 {
            let mut candidates = self.candidates();
            if let Some(index) = first_alive(&self.ctx, &candidates).await {
                return candidates.swap_remove(index);
            }
            self.suspects.lock().clear();
        }
        self.choose_server()
    }

    /// Avoids a server whose stream has failed.
    pub fn suspect(&self, server: &str) {
        self.suspects.lock().insert(server.to_owned());
    }

    fn choose_server(&self) -> String {
        let mut candidates = self.candidates();
        candidates.swap_remove(self.below(candidates.len()))
    }

    /// The addresses that have not failed since all last did.
    fn candidates(&self) -> Vec<String> {
        let mut addresses = self.ctx.addresses();
        let mut suspects = self.suspects.lock();
        if addresses.iter().all(|address| suspects.contains(address)) {
            suspects.clear();
            // Asking a silent server again costs a whole timeout, so it skips a round.
            suspects.extend(self.silent.lock().take().filter(|_| addresses.len() > 1));
        }
        addresses.retain(|address| !suspects.contains(address));
        addresses
    }

    /// Sends `request` to one server, with a ticket, a cookie or the user's own credentials.
    pub async fn attempt(&self, server: &str, request: &Request) -> Result<Success, Error> {
        if let Some(derived) = self.with_derived_login(server, request).await? {
            let since = context::expect(|run| run.elapsed());
            match self.exchange(server, derived).await {
                // A session or a ticket can end before the credentials do.
                Err(Error::Problem(it)) if it.status() == 401 && it.outcome() != "unknown" => {
                    require(self.was_refused(since), "only the gate refuses a session or a ticket", &it.json)?;
                    *self.cookie.lock() = None;
                }
                result => return result,
            }
        }
        self.exchange(server, self.with_credentials(request.clone())).await
    }

    /// Whether a gate has refused or ended a login of this connection since a time. No checker sees the response.
    fn was_refused(&self, since: Duration) -> bool {
        self.ctx.journal.read(|history| {
            let mut recent = history.decisions.iter().rev().take_while(|it| it.at >= since);
            recent.any(|it| it.connection == self.id && !it.is_consent())
        })
    }

    async fn with_derived_login(&self, server: &str, request: &Request) -> Decoded<Option<Request>> {
        let ends_with = |suffixes: [&str; 2]| suffixes.iter().any(|suffix| request.route.ends_with(suffix));
        // Only the password itself may create a token or change the password.
        if self.credentials.is_none() || ends_with(["POST /v1/tokens", "/password"]) || self.chance(0.5) {
            return Ok(None);
        }
        if !ends_with(["/events", "/socket"]) {
            return Ok(self.cookie.lock().as_ref().map(|cookie| self.with_cookie(request.clone(), cookie)));
        }
        match self.exchange(server, self.with_credentials(route!("POST /v1/auth/tickets"))).await {
            Ok(created) => {
                let ticket = json!({ "ticket": text(&created.json["ticket"]) });
                if self.chance(0.1) {
                    self.require_rejection(server, route!("GET /v1/auth/identity").query(ticket.clone())).await?;
                }
                Ok(Some(request.clone().query(ticket)))
            }
            Err(Error::Problem(_)) => Ok(None),
            Err(Error::Failure(Failure::Unknown(reason))) => Err(Failure::Unavailable(reason)),
            Err(Error::Failure(failure)) => Err(failure),
        }
    }

    fn with_cookie(&self, request: Request, cookie: &str) -> Request {
        let (name, value) = [("origin", "http://localhost"), ("sec-fetch-site", "same-origin")][self.below(2)];
        request.header("cookie", format!("theme=dark; {cookie}")).header(name, value)
    }

    fn with_credentials(&self, request: Request) -> Request {
        let authorization = match &self.credentials {
            None => return request,
            Some(Credentials::Token(token)) => format!("Bearer {}", token.expose()),
            Some(Credentials::Password { user, password }) => {
                format!("Basic {}", STANDARD.encode(format!("{user}:{}", password.expose())))
            }
        };
        request.header("authorization", authorization)
    }

    fn exchange<'a>(&'a self, server: &'a str, request: Request) -> BoxFuture<'a, Result<Success, Error>> {
        Box::pin(async move {
            let mut socket = self.connect(server).await.map_err(|error| Failure::Unavailable(error.to_string()))?;
            let reusable_until = runtime::now() + REUSE_WINDOW;
            document::record_request(&request);
            socket.silence = request.silence;
            let timeout = self.ctx.plan.round_trip() + request.wait;
            let response = within(timeout, self.transmit(&mut socket, request.clone())).await.map_err(lost)?;
            let mut stream = None;
            if response.is_stream() {
                stream = Some(socket);
            } else if response.status < 300 && response.header("connection") != "close" && self.chance(0.8) {
                *self.idle.lock() = Some((socket, server.to_owned(), reusable_until));
            }
            let json = read_body(&request, &response)?;
            Ok(Success { response, json, server: server.to_owned(), follows_unknown: false, stream })
        })
    }

    async fn connect(&self, server: &str) -> io::Result<Socket> {
        let idle = self.idle.lock().take().filter(|(_, address, until)| address == server && runtime::now() < *until);
        match idle.and_then(|(mut socket, ..)| socket.is_reusable().then_some(socket)) {
            Some(socket) => Ok(socket),
            None => within(self.ctx.plan.connect_time(), Socket::connect(&self.ctx.host, server)).await,
        }
    }

    async fn transmit(&self, socket: &mut Socket, mut request: Request) -> io::Result<Response> {
        request = match &self.namespace {
            Some(namespace) if self.chance(0.5) => request.header("restante-namespace", namespace.as_str()),
            namespace => request.query(json!({ "namespace": namespace })),
        };
        let mut body = if request.json.is_null() { request.raw.to_vec() } else { request.json.to_string().into() };
        if body.is_empty() {
            return socket.exchange(request.head().as_bytes()).await;
        }
        if !request.json.is_null() && self.chance(0.8) {
            request = request.header("content-type", "application/json");
        }
        if self.chance(0.1) {
            request = request.header("transfer-encoding", "chunked");
            let chunks = body.chunks(body.len().div_ceil(3)).chain([&[][..]]);
            body = chunks.flat_map(|it| [format!("{:x}\r\n", it.len()).as_bytes(), it, b"\r\n"].concat()).collect();
        } else {
            request = request.header("content-length", body.len().to_string());
        }
        if body.len() <= EAGER_BODY_BYTES_MAX {
            return socket.exchange(&[request.head().as_bytes(), &body].concat()).await;
        }
        let response = socket.exchange(request.header("expect", "100-continue").head().as_bytes()).await?;
        if response.status == 100 { socket.exchange(&body).await } else { Ok(response) }
    }
}

/// Checks a response's status and headers against the documentation, and returns its JSON unless it is an error.
fn read_body(request: &Request, response: &Response) -> Result<Value, Error> {
    let status = response.status;
    let json = serde_json::from_slice::<Value>(&response.body).unwrap_or_default();
    let has_retry_after = response.header("retry-after").parse().is_ok_and(|seconds: u64| seconds > 0);
    require(has_retry_after == matches!(status, 429 | 503), "exactly 429 and 503 have Retry-After", &json)?;
    require(status != 401 || !response.header("www-authenticate").is_empty(), "a 401 has a challenge", &json)?;
    if request.is_legacy() {
        return if status == 200 { Ok(json) } else { Err(legacy::error(request, status, &json)) };
    }
    // A slow body and an unknown namespace are documented once for all routes.
    let is_documented = document::has_status(request.route, status) || status == 408 || json["code"] == "not_found";
    require(is_documented, &format!("the OpenAPI document lists {status} for {}", request.route), &json)?;
    if status < 300 {
        return Ok(json);
    }
    require(json["status"] == status, "an error repeats its status", &json)?;
    Err(Error::Problem(Problem::parse(json)?))
}

pub(super) async fn within<T>(timeout: Duration, future: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    runtime::timeout(timeout, future).await?
}

/// The failure of a request whose socket has failed.
pub(super) fn lost(error: io::Error) -> Failure {
    match error.kind() {
        io::ErrorKind::InvalidData => Failure::Malformed(error.to_string()),
        _ => Failure::Unknown(error.to_string()),
    }
}
