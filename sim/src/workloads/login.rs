//! The users and the namespace as which the workloads act, according to the plan's `auth` and `namespace`.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::BytesMut;
use rand::RngExt as _;
use rand::seq::IndexedRandom as _;
use restante_client::ClientSettings;
use restante_proto::access::{APP, AccessChange};
use restante_proto::auth::{Credentials, Secret};
use restante_proto::client::{REQUEST_KIND, Reply, Request};
use restante_proto::command::Command;
use restante_proto::operation::Operation;
use restante_proto::{ErrorCode, Name, RequestId, frame};
use restante_runtime as runtime;
use restante_runtime::Host;

use super::raw_connection::RawConnection;
use crate::plan::Plan;
use crate::rng::seeded_rng;
use crate::scenario::ClientContext;

/// The namespace of the workloads in plans with `namespace 1`.
const NAMESPACE: &str = "apps";
/// The user of all clients in plans with `auth 1`.
const SHARED_USER: &str = "shared";
/// The routes that concern the whole cluster, which an application's user may not use.
const CLUSTER_ROUTES: [&str; 5] =
    ["/v1/cluster", "/v1/status", "/v1/events", "/v1/totals", "/v1/history?scope=cluster"];
/// Time limit for one attempt at a request, in addition to that for [`ATTEMPT_TRIPS`].
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(1500);
/// One-way trips that a login and a request may take together.
const ATTEMPT_TRIPS: u32 = 30;
/// The value of the pongs that a server sends by itself while it reads nothing.
pub(super) const KEEPALIVE: u64 = 0;
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// What a connection presents to a server.
#[derive(Debug, Clone, Default)]
pub(super) struct Login {
    pub credentials: Option<Credentials>,
    pub namespace: Option<Name>,
}

/// The token with this label. Every process derives the same one.
pub(super) fn token(label: &str) -> Secret {
    Secret::token(seeded_rng(0, label).random())
}

/// The token that the servers are configured with.
pub(super) fn admin_token() -> Secret {
    token("the administrator")
}

/// Converts a name that a workload made up.
pub(super) fn name(text: &str) -> Name {
    Name::new(text).expect("the workloads' names are valid")
}

fn user_of(ctx: &ClientContext) -> &str {
    if ctx.plan.mix.auth == 1 { SHARED_USER } else { &ctx.process.client }
}

impl Login {
    /// The cluster's administrator, in the default namespace.
    pub fn admin(plan: &Plan) -> Self {
        Self { credentials: plan.mix.authenticates().then(|| Credentials::Token(admin_token())), namespace: None }
    }

    /// The login of a client's workloads. The API tour also administers the cluster.
    pub fn of(ctx: &ClientContext) -> Self {
        if ctx.plan.mix.auth == 0 || ctx.plan.mix.api_tour > 0 {
            return Self { namespace: (ctx.plan.mix.namespace > 0).then(|| name(NAMESPACE)), ..Self::admin(&ctx.plan) };
        }
        Self { credentials: Some(Credentials::Token(token(user_of(ctx)))), namespace: None }
    }

    /// The HTTP headers that present this login.
    pub fn headers(&self) -> String {
        let namespace = self.namespace.iter().map(|namespace| format!("restante-namespace: {namespace}\r\n"));
        let authorization = self.credentials.iter().map(|credentials| match credentials {
            Credentials::Token(token) => format!("authorization: Bearer {}\r\n", token.expose()),
            Credentials::Password { user, password } => {
                format!("authorization: Basic {}\r\n", STANDARD.encode(format!("{user}:{}", password.expose())))
            }
        });
        namespace.chain(authorization).collect()
    }

    /// Makes a client present this login.
    pub fn configure(self, settings: &mut ClientSettings) {
        (settings.credentials, settings.namespace) = (self.credentials.map(Into::into), self.namespace);
        settings.allow_plaintext_credentials = true;
    }
}

/// The headers of every request for `target` that a client's workloads send to the address `host`.
pub(super) fn headers(ctx: &ClientContext, host: &str, target: &str) -> String {
    let needs_admin = CLUSTER_ROUTES.iter().any(|route| target.starts_with(route));
    let login = if needs_admin { Login::admin(&ctx.plan) } else { Login::of(ctx) };
    format!("host: {host}\r\n{}", login.headers())
}

/// Creates the namespace, the user and the token of a client, unless they exist.
///
/// # Errors
/// Describes an unexpected rejection.
pub(super) async fn set_up(ctx: &ClientContext) -> Result<(), String> {
    let namespace = (ctx.plan.mix.namespace > 0).then(|| name(NAMESPACE));
    let mut admin = Administrator::new(&ctx.host, &ctx.plan, &ctx.process.to_string());
    let mut requests = Vec::new();
    if let Some(namespace) = namespace.clone() {
        let create = AccessChange::CreateNamespace { namespace, quotas: Vec::new() };
        requests.push((None, operation_frame(admin.request_id(), Operation::Access(create))));
    }
    if ctx.plan.mix.auth > 0 {
        let (user, token) = (name(user_of(ctx)), token(user_of(ctx)));
        let create = AccessChange::CreateUser { user: user.clone(), roles: vec![name(APP)] };
        requests.push((namespace.clone(), operation_frame(admin.request_id(), Operation::Access(create))));
        let (request_id, description) = (admin.request_id(), String::new());
        let create = Request::CreateToken { request_id, user, token, description, expires_at: None };
        requests.push((namespace, request_frame(&create)));
    }
    for (namespace, frame) in requests {
        match admin.request(namespace, &frame).await {
            Reply::Rejected { error_code: ErrorCode::AlreadyExists { .. }, .. } => {}
            Reply::Rejected { error_code, .. } => return Err(format!("setting up the login: {error_code}")),
            _ => {}
        }
    }
    Ok(())
}

pub(super) fn request_frame(request: &Request) -> BytesMut {
    let mut bytes = BytesMut::new();
    frame::put(&mut bytes, REQUEST_KIND, request, &[]);
    bytes
}

pub(super) fn command_frame(command: &Command<'_>, content: &[u8]) -> BytesMut {
    let mut bytes = BytesMut::new();
    command.put(&mut bytes, content);
    bytes
}

pub(super) fn operation_frame(request_id: RequestId, operation: Operation) -> BytesMut {
    command_frame(&Command::Operate { request_id, operation }, &[])
}

/// Whether a rejection says only that this server cannot answer now.
pub(super) fn is_temporary(code: &ErrorCode) -> bool {
    use ErrorCode::{Busy, DiskFull, Drained, NoLeader, Stopping};
    matches!(code, NoLeader | Stopping | Drained | DiskFull | Busy)
}

/// Makes requests as the cluster's administrator, one at a time, and retries each until it has a definite reply.
pub(super) struct Administrator<'a> {
    host: &'a Host,
    plan: &'a Plan,
    rng: crate::rng::SeededRng,
    /// The open connection and its namespace.
    connection: Option<(Option<Name>, RawConnection)>,
}

impl<'a> Administrator<'a> {
    /// `label` must be unique in the run.
    pub fn new(host: &'a Host, plan: &'a Plan, label: &str) -> Self {
        Self { host, plan, rng: seeded_rng(plan.seed, &format!("administrator of {label}")), connection: None }
    }

    pub fn request_id(&mut self) -> RequestId {
        self.rng.random::<u64>().into()
    }

    /// Sends an idempotent request in `namespace`, which must exist.
    pub async fn request(&mut self, namespace: Option<Name>, frame: &BytesMut) -> Reply {
        let timeout = ATTEMPT_TIMEOUT + Duration::from(*self.plan.latency.end()) * ATTEMPT_TRIPS;
        loop {
            match runtime::timeout(timeout, self.attempt(namespace.clone(), frame.clone())).await {
                Ok(Some(reply)) => return reply,
                _ => runtime::sleep(RETRY_INTERVAL).await,
            }
        }
    }

    async fn attempt(&mut self, namespace: Option<Name>, mut frame: BytesMut) -> Option<Reply> {
        let mut connection = match self.connection.take().filter(|(open, _)| *open == namespace) {
            Some((_, connection)) => connection,
            None => {
                let server = self.plan.server_hosts().choose(&mut self.rng)?.clone();
                let login = Login { namespace: namespace.clone(), ..Login::admin(self.plan) };
                RawConnection::log_in(self.host, &server, login).await.ok()?.ok()?
            }
        };
        connection.writer.send(&mut frame).await.ok()?;
        loop {
            match connection.next().await.ok()? {
                Reply::Servers { .. } | Reply::Pong(KEEPALIVE) => {}
                Reply::Redirect { .. } | Reply::Rejected { request_id: None, .. } => return None,
                Reply::Rejected { error_code, .. } if is_temporary(&error_code) => return None,
                reply => {
                    self.connection = Some((namespace, connection));
                    return Some(reply);
                }
            }
        }
    }
}
