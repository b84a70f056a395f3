//! Authentication: turns what a client presents into a [`Login`].
//!
//! A credential that the local state accepts needs no other server. One that it does not accept may have been created
//! a moment ago elsewhere, so it is rejected only after a read barrier.
//!
//! Permissions are not checked here, but in the gate.

pub(crate) mod audit;
pub(crate) mod hashes;
pub(crate) mod incidents;
pub(crate) mod jwt;
mod passwords;
mod recent;
mod throttle;
mod workers;

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use restante_proto::request::operation::Operation;
use restante_proto::security::access::{ADMIN, IMPORTED_ADMIN};
use restante_proto::security::auth::{Actor, AuthFailure, Credentials, Login, Secret, TokenHash, split_login_name};
use restante_proto::{ErrorCode, Name, Timestamp};
use restante_runtime::{Disk, VerifiedCertificate};
use restante_state::{StateMachine, TokenUse};
use sha2::{Digest, Sha256};

use self::audit::{Audit, Who};
use self::jwt::JwtVerifier;
use self::passwords::Passwords;
use self::throttle::Source;
use crate::config::jwt::JwtSettings;
use crate::config::settings::Settings;
use crate::lifecycle::node::Node;
use crate::maintenance::admin_token::install_admin_token;
use crate::metrics::Metrics;
use crate::metrics::logins::LoginMethod;
use crate::random::new_request_id;
use crate::registry::author::Author;
use crate::request_error::RequestError;

/// How long a login waits for this server to catch up with the leader.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

/// What a client presents with a connection or a request.
#[derive(Debug, Clone)]
pub struct Presented {
    /// The credentials. They take precedence over the certificate.
    pub credentials: Option<Credentials>,
    /// Where the credentials were found. Passwords and JWTs count as [`TokenUse::Api`].
    pub token_use: TokenUse,
    /// The certificate that was verified in the TLS handshake.
    pub certificate: Option<VerifiedCertificate>,
    /// The namespace to act in, or `None` for that of the user.
    pub namespace: Option<Name>,
    /// The client's address, as `ip:port`.
    pub remote: String,
    /// Whether the client speaks MQTT.
    pub is_mqtt: bool,
    /// The user that the listener admits a client as if that presents nothing.
    pub anonymous_user: Option<String>,
}

impl Presented {
    /// What a client at `remote` presents if it has no credentials.
    pub fn nothing(remote: impl Into<String>) -> Self {
        Self {
            credentials: None,
            token_use: TokenUse::Api,
            certificate: None,
            namespace: None,
            remote: remote.into(),
            is_mqtt: false,
            anonymous_user: None,
        }
    }

    fn method(&self) -> LoginMethod {
        match (&self.credentials, self.token_use) {
            (None, _) if self.certificate.is_some() => LoginMethod::Certificate,
            (None, _) if self.anonymous_user.is_some() => LoginMethod::Anonymous,
            (None, _) => LoginMethod::None,
            (Some(Credentials::Password { .. }), _) => LoginMethod::Password,
            (Some(Credentials::Token(_)), TokenUse::Session) => LoginMethod::Session,
            (Some(Credentials::Token(_)), TokenUse::Ticket) => LoginMethod::Ticket,
            (Some(Credentials::Token(token)), TokenUse::Api) if jwt::is_jwt(token) => LoginMethod::Jwt,
            (Some(Credentials::Token(_)), TokenUse::Api) => LoginMethod::Token,
        }
    }
}

/// The hash under which the cluster stores a token. A token has 256 random bits, so it needs no salt or slow hash.
pub fn hash_token(token: &Secret) -> TokenHash {
    TokenHash(Sha256::digest(token.expose()).into())
}

/// Verifies credentials for one server. It exists even while authentication is off, so that passwords can be prepared.
pub(crate) struct Authenticator {
    pub audit: Audit,
    pub metrics_token_hash: Mutex<Option<TokenHash>>,
    passwords: Passwords,
    jwt: Mutex<Option<Arc<JwtVerifier>>>,
    admin_token_hash: Option<TokenHash>,
    disk: Arc<dyn Disk>,
    metrics: Arc<Metrics>,
}

impl Authenticator {
    pub fn new(settings: &Settings, disk: Arc<dyn Disk>, metrics: Arc<Metrics>) -> Self {
        let auth = settings.auth.clone().unwrap_or_default();
        Self {
            audit: Audit::new(metrics.clone()),
            metrics_token_hash: Mutex::new(auth.metrics_token_hash),
            passwords: Passwords::new(auth.password_cost, settings.memory_limit),
            jwt: Mutex::new(auth.jwt.map(|settings| Arc::new(JwtVerifier::new(settings, disk.clone())))),
            admin_token_hash: auth.admin_token_hash,
            disk,
            metrics,
        }
    }

    /// Replaces the JWT settings, and returns whether they differ. If they do not, fetched keys stay cached.
    pub fn set_jwt(&self, settings: Option<JwtSettings>) -> bool {
        let mut verifier = self.jwt.lock();
        let differs = verifier.as_ref().map(|verifier| &*verifier.settings) != settings.as_ref();
        if differs {
            *verifier = settings.map(|settings| Arc::new(JwtVerifier::new(settings, self.disk.clone())));
        }
        differs
    }

    /// Verifies what a client presents, except for the namespace that it asks for. `node` is `None` while the server
    /// belongs to no cluster.
    ///
    /// # Errors
    /// [`RequestError::Rejected`] with [`ErrorCode::Unauthenticated`]; [`RequestError::Unavailable`] if this server
    /// cannot tell whether the credential is valid; [`RequestError::Busy`] if too many logins are waiting.
    pub async fn login(&self, node: Option<&Node>, presented: &Presented) -> Result<Login, RequestError> {
        let method = presented.method();
        let result = self.verify(node, presented).await;
        self.metrics.logins.count(method, &result);
        match (&result, node) {
            (Ok(login), Some(node)) => self.audit.logged_in(login, method, Source::of(&presented.remote), || {
                Who::at_home(&node.replica.store.state_machine.lock(), &login.subject, &presented.remote)
            }),
            (Err(RequestError::Rejected(code)), Some(node)) if method != LoginMethod::None => {
                self.audit.login_failed(&claimant(node, presented), method, code);
            }
            _ => {}
        }
        result
    }

    /// Hashes a new password into a PHC string.
    ///
    /// # Errors
    /// [`RequestError::Rejected`] if it is too short or too long; [`RequestError::Busy`] if too many hashes are waiting.
    pub async fn hash_password(&self, password: &Secret) -> Result<String, RequestError> {
        self.passwords.hash(password).await
    }

    async fn verify(&self, node: Option<&Node>, presented: &Presented) -> Result<Login, RequestError> {
        // A restarted server serves while it replays its log, in which revoked credentials are still valid. One that
        // does not serve can only report its status, which must work without a leader.
        let may_be_replaying =
            |node: &&Node| !node.read_index.has_been_current() && node.registry.lock().unavailable.is_none();
        if let Some(node) = node.filter(may_be_replaying) {
            catch_up(node).await?;
        }
        let node = node.ok_or(RequestError::Unavailable(ErrorCode::NoLeader));
        let source = Source::of(&presented.remote);
        match (&presented.credentials, &presented.certificate) {
            (None, None) => {
                let user = presented.anonymous_user.as_ref().ok_or_else(|| rejected(AuthFailure::Missing))?;
                look_up(node?, |state, now| current(state, state.login_anonymously(user)?, now)).await
            }
            (None, Some(certificate)) if certificate.is_server => Err(rejected(AuthFailure::Misplaced(
                "a server's certificate does not identify a user; give a token or a client certificate".to_owned(),
            ))),
            (None, Some(certificate)) => {
                let issued_at = Timestamp(certificate.issued_at_ms);
                let expires_at = Timestamp(certificate.expires_at_ms);
                let node = node?;
                let user = match imported_admin(&certificate.common_name) {
                    // A listener's CA issues the certificates of devices, so it never speaks for the administrator.
                    Some(imported) if certificate.overrides_password => imported,
                    _ => login_name(node, &certificate.common_name, presented.is_mqtt).await?,
                };
                look_up(node, |state, now| {
                    current(state, state.login_with_certificate(&user, issued_at, expires_at)?, now)
                })
                .await
            }
            (Some(Credentials::Token(token)), _) if token.is_token() => {
                self.verify_token(node?, hash_token(token), presented.token_use).await
            }
            (Some(_), _) if presented.token_use != TokenUse::Api => Err(misplaced(presented.token_use)),
            (Some(Credentials::Password { user, password }), _) => {
                let node = node?;
                let user = login_name(node, user, presented.is_mqtt).await?;
                self.passwords.verify(node, &user, password, source).await
            }
            (Some(Credentials::Token(token)), _) if !jwt::is_jwt(token) => Err(rejected(AuthFailure::UnknownToken)),
            (Some(Credentials::Token(token)), _) => {
                let not_configured = || AuthFailure::InvalidJwt("this server has no identity provider".to_owned());
                let verifier = self.jwt.lock().clone();
                verifier.ok_or_else(not_configured).map_err(rejected)?.verify(node?, token, source).await
            }
        }
    }

    async fn verify_token(&self, node: &Node, hash: TokenHash, place: TokenUse) -> Result<Login, RequestError> {
        // The first login must not depend on whether the background task has had its turn.
        if self.admin_token_hash == Some(hash)
            && !node.replica.store.state_machine.lock().is_admin_token_installed(hash)
        {
            wait_for_leader(node, install_admin_token(&node.replica, &node.registry, hash)).await?;
        }
        let (login, usage) = look_up(node, |state, now| state.login_with_token(hash, now)).await?;
        if usage == place { Ok(login) } else { Err(misplaced(place)) }
    }
}

/// The login name of [`IMPORTED_ADMIN`], if `name` is that of `admin` in the same namespace.
fn imported_admin(name: &str) -> Option<String> {
    let (namespace, user) = split_login_name(name);
    (user == ADMIN).then(|| format!("{namespace}/{IMPORTED_ADMIN}"))
}

/// The user that a client means by `name`. An MQTT client that calls itself `admin` means [`IMPORTED_ADMIN`], if that exists.
async fn login_name(node: &Node, name: &str, is_mqtt: bool) -> Result<String, RequestError> {
    let Some(imported) = imported_admin(name).filter(|_| is_mqtt) else { return Ok(name.to_owned()) };
    let exists = || node.replica.store.state_machine.lock().has_user(&imported);
    // A server that has not applied the import yet must not take the device for the administrator.
    if !exists() {
        Box::pin(catch_up(node)).await?;
    }
    Ok(if exists() { imported } else { name.to_owned() })
}

/// Waits until this server knows every change that was acked before the call.
///
/// # Errors
/// [`RequestError::Unavailable`] if it is not serving clients, or cannot reach a leader in time.
pub(crate) async fn catch_up(node: &Node) -> Result<(), RequestError> {
    wait_for_leader(node, node.read_index.wait()).await
}

/// Gives the stored objects of a user of an identity provider the roles and the expiry of its newest JWT. Any command
/// does that, but a user who only reads sends none. Without a leader, its next login tries again.
pub(crate) async fn renew_claims(node: &Node, actor: &Actor) {
    if node.replica.store.state_machine.lock().has_outdated_claims(actor) {
        let author = Author::new(actor);
        let command = Operation::ReadClock.command(new_request_id());
        _ = wait_for_leader(node, async { _ = node.registry.propose(&author, &command).response().await }).await;
    }
}

/// Waits for `step`, which needs a leader. The wait ends when this server stops serving, so that the client can fail over.
async fn wait_for_leader(node: &Node, step: impl Future<Output = ()>) -> Result<(), RequestError> {
    let stopped = node.registry.stopped_serving.notified();
    let unavailable = || node.registry.lock().unavailable.clone();
    if let Some(reason) = unavailable() {
        return Err(RequestError::Unavailable(reason));
    }
    tokio::select! {
        biased;
        result = node.replica.within(CATCH_UP_TIMEOUT, step) => {
            result.or(Err(RequestError::Unavailable(ErrorCode::NoLeader)))
        }
        () = stopped => Err(RequestError::Unavailable(unavailable().unwrap_or(ErrorCode::NoLeader))),
    }
}

/// Reads the local state, and again after catching up if the failure may be due to lag.
async fn look_up<T>(
    node: &Node,
    read: impl Fn(&StateMachine, Timestamp) -> Result<T, AuthFailure>,
) -> Result<T, RequestError> {
    let attempt = || {
        let now = node.replica.clock.utc();
        read(&node.replica.store.state_machine.lock(), now)
    };
    if let result @ (Ok(_) | Err(AuthFailure::Expired(_))) = attempt() {
        return result.map_err(rejected);
    }
    catch_up(node).await?;
    attempt().map_err(rejected)
}

/// Returns `login` unless it has expired or its user is disabled.
fn current(state: &StateMachine, login: Login, now: Timestamp) -> Result<Login, AuthFailure> {
    state.check_login(&login, now).map(|()| login)
}

/// Who a failed login claimed to be. A name that is not a user's is left out, because it may be a mistyped password.
fn claimant(node: &Node, presented: &Presented) -> Who {
    let state = node.replica.store.state_machine.lock();
    let user = match &presented.credentials {
        Some(Credentials::Password { user, .. }) => state.login_with_password(user).map(|_| user.clone()),
        Some(Credentials::Token(token)) => (state.token_user(hash_token(token).id()))
            .map(|(namespace, user)| audit::login_name(&state, namespace, user)),
        None => presented.certificate.as_ref().map(|certificate| certificate.common_name.clone()),
    };
    Who { user, namespace: None, remote: presented.remote.clone() }
}

fn misplaced(place: TokenUse) -> RequestError {
    let advice = match place {
        TokenUse::Api => "a session or a ticket cannot be used as an API token; create an API token",
        TokenUse::Session => "the cookie does not hold a session; log in again",
        TokenUse::Ticket => "only a ticket is accepted in a URL; get one from POST /v1/auth/tickets",
    };
    rejected(AuthFailure::Misplaced(advice.to_owned()))
}

fn rejected(failure: AuthFailure) -> RequestError {
    RequestError::Rejected(ErrorCode::Unauthenticated(failure))
}
