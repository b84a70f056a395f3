//! An authenticated client, and how its permissions follow the replicated state.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use restante_proto::bridge::Bridge;
use restante_proto::request::command::Command;
use restante_proto::security::access::NamespaceQuotas;
use restante_proto::security::auth::{AuthFailure, Credentials, DEFAULT_NAMESPACE, Login, Proof};
use restante_proto::security::permission::Grants;
use restante_proto::{AccessKind, ErrorCode, ExceededQuota, Id, Name, NamespaceId, RequestId, Timestamp};
use restante_runtime as runtime;
use restante_state::{ActiveBridge, StateMachine, TokenUse};

use crate::api::broker::Broker;
use crate::api::decision::{self, Ruling, applied_index};
use crate::api::limits::quotas::NamespacePermit;
use crate::api::security::access::Request;
use crate::api::security::checker::Checker;
use crate::api::security::follow_up::FollowUp;
use crate::auth::audit::{Audit, Who};
use crate::auth::{Presented, catch_up, hash_token, renew_claims};
use crate::config::remote::Remote;
use crate::lifecycle::node::Node;
use crate::metrics::limits::Limit;
use crate::registry::author::Author;
use crate::request_error::RequestError;

/// How long [`Caller::revoked`] waits after a revocation, so that a user who has changed its own password or revoked its
/// own token still gets the reply. The gate admits and delivers nothing meanwhile.
const REVOCATION_DELAY: Duration = Duration::from_millis(100);
/// The longest wait for an expiry without reading the clock again, in case UTC was corrected.
const EXPIRY_POLL_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum number of ids that a caller remembers as checked. It forgets them all when there are more.
const CHECKED_IDS_MAX: usize = 4096;

/// A client that may use the broker: its login, the namespace that it acts in, and its permissions there. It is cheap
/// to clone.
///
/// Permissions that the user gains apply at once. If the user loses one, or the login ends, the caller is
/// [revoked](Self::revoked) permanently, and the client must authenticate again.
#[derive(Clone)]
pub struct Caller(Arc<Inner>);

struct Inner {
    broker: Broker,
    /// `None` while authentication is off.
    login: Option<Box<Login>>,
    token_use: TokenUse,
    author: Author,
    who: Who,
    /// The name of the MQTT session that the caller is for.
    session: OnceLock<Name>,
    current: Mutex<Current>,
    /// The ids whose names the caller is known to have the permission for. Losing a permission revokes the caller, so
    /// they stay valid.
    checked: Mutex<BTreeSet<Id>>,
    /// The administration that a pipeline has submitted and that is not yet answered, for the audit log.
    unanswered: Mutex<BTreeMap<RequestId, Unanswered>>,
    is_revocation_audited: AtomicBool,
}

/// What a caller may do, and within which quotas.
#[derive(Clone)]
pub(crate) struct Standing {
    pub grants: Arc<Grants>,
    pub quotas: NamespaceQuotas,
}

struct Current {
    standing: Standing,
    /// The node whose state `standing` was read from, and that state's access revision and applied index.
    node: Weak<Node>,
    revision: u64,
    index: u64,
    revoked: Option<Box<ErrorCode>>,
    /// The login that has replaced the first one by [`Caller::renew`].
    renewed: Option<Box<Login>>,
}

impl Standing {
    fn read(state: &StateMachine, login: Option<&Login>, id: NamespaceId, now: Timestamp) -> Result<Self, AuthFailure> {
        let grants = login.map_or(Ok(Grants::unrestricted(id)), |login| state.grants(login, id, now))?;
        let (_, quotas) = state.namespace(id).ok_or(AuthFailure::Revoked)?;
        Ok(Self { grants: Arc::new(grants), quotas })
    }

    fn in_session(self, name: Option<&Name>) -> Self {
        Self { grants: Arc::new(Arc::unwrap_or_clone(self.grants).in_session(name.map(Name::as_str))), ..self }
    }
}

impl Broker {
    /// Verifies what a client presents. While authentication is off, only the namespace counts.
    ///
    /// # Errors
    /// [`RequestError::Rejected`] with [`ErrorCode::Unauthenticated`], or with [`ErrorCode::NotFound`] for a namespace
    /// that does not exist. [`RequestError::Unavailable`] or [`RequestError::Busy`] if this server cannot decide now.
    pub async fn authenticate(&self, presented: Presented) -> Result<Caller, RequestError> {
        let node = self.0.process.node_with_users();
        let since = applied_index(node.as_deref());
        let report = |login: Option<&Login>, namespace: NamespaceId, refusal: Option<&ErrorCode>| {
            decision::report(&presented.remote, node.as_deref(), || {
                let token = match &presented.credentials {
                    Some(Credentials::Token(token)) => Some((hash_token(token), presented.token_use)),
                    _ => None,
                };
                let ruling = Ruling::Login { token, since, refusal: refusal.cloned() };
                (login.cloned(), namespace, None, ruling)
            });
        };
        let (login, current, who) = self.log_in(node.as_ref(), &presented).await.inspect_err(|error| {
            if let RequestError::Rejected(code) = error {
                report(None, NamespaceId::DEFAULT, Some(code));
            }
        })?;
        report(login.as_ref(), current.standing.grants.namespace(), None);
        if login.is_some() {
            self.holder().set_account(Author::new(current.standing.grants.actor()).account());
        }
        self.mark_authenticated(current.standing.grants.monitors_cluster()).map_err(RequestError::Unavailable)?;
        if let Some(node) = node.as_ref().filter(|_| login.as_ref().is_some_and(|login| login.subject.is_external())) {
            Box::pin(renew_claims(node, current.standing.grants.actor())).await;
        }
        Ok(self.caller(login, presented.token_use, current, who))
    }

    /// A caller that acts for the owner of `bridge`, with that user's current permissions. It needs no credential.
    ///
    /// # Errors
    /// [`ErrorCode::Unauthenticated`] if the owner is disabled or its JWT has expired, [`ErrorCode::NoSuchBridge`], or
    /// [`ErrorCode::NoLeader`] if this server belongs to no cluster.
    pub fn act_for_bridge(&self, bridge: &ActiveBridge) -> Result<Caller, ErrorCode> {
        let node = self.0.process.node().ok_or(ErrorCode::NoLeader)?;
        let state = node.replica.store.state_machine.lock();
        let owner = state.bridge_owner(bridge.id).ok_or(ErrorCode::NoSuchBridge)?;
        let namespace = state.namespace(owner.namespace).ok_or(ErrorCode::NoSuchBridge)?.0.clone();
        drop(state);
        let login = owner.subject.map(|subject| {
            let expires_at = subject.claims().map(|claims| claims.expires_at);
            // Like the login with a certificate, it lasts as long as its user.
            Login { subject, proof: if expires_at.is_some() { Proof::Jwt } else { Proof::Certificate }, expires_at }
        });
        let (current, who) = enter(&node, login.as_ref(), Some(&namespace), &format!("bridge {}", bridge.name))?;
        Ok(self.caller(login, TokenUse::Api, current, who))
    }

    fn caller(&self, login: Option<Login>, token_use: TokenUse, current: Current, who: Who) -> Caller {
        Caller(Arc::new(Inner {
            broker: self.clone(),
            login: login.map(Box::new),
            token_use,
            author: Author::new(current.standing.grants.actor()),
            who,
            session: OnceLock::new(),
            current: Mutex::new(current),
            checked: Mutex::default(),
            unanswered: Mutex::default(),
            is_revocation_audited: AtomicBool::new(false),
        }))
    }

    async fn log_in(
        &self,
        node: Option<&Arc<Node>>,
        presented: &Presented,
    ) -> Result<(Option<Login>, Current, Who), RequestError> {
        let login = match self.settings().auth {
            Some(_) => Some(Box::pin(self.0.authenticator.login(node.map(Arc::as_ref), presented)).await?),
            None => None,
        };
        let namespace = presented.namespace.as_ref();
        let (current, who) = match node {
            Some(node) => match enter(node, login.as_ref(), namespace, &presented.remote) {
                Ok(entered) => entered,
                // The namespace or the role that allows choosing it may have been created a moment ago.
                Err(_) => {
                    catch_up(node).await?;
                    enter(node, login.as_ref(), namespace, &presented.remote).map_err(RequestError::Rejected)?
                }
            },
            // A server that belongs to no cluster can still report its status.
            None if login.is_none() && namespace.is_none_or(|name| name.as_str() == DEFAULT_NAMESPACE) => {
                let grants = Arc::new(Grants::unrestricted(NamespaceId::DEFAULT));
                let standing = Standing { grants, quotas: NamespaceQuotas::default() };
                let who = Who { user: None, namespace: None, remote: presented.remote.clone() };
                (Current { standing, node: Weak::new(), revision: 0, index: 0, revoked: None, renewed: None }, who)
            }
            None => return Err(RequestError::Unavailable(ErrorCode::NoLeader)),
        };
        Ok((login, current, who))
    }
}

/// Resolves the namespace that a client asks for, and its standing there.
fn enter(
    node: &Arc<Node>,
    login: Option<&Login>,
    name: Option<&Name>,
    remote: &str,
) -> Result<(Current, Who), ErrorCode> {
    let now = node.replica.clock.utc();
    let state = node.replica.store.state_machine.lock();
    let read = |namespace| Standing::read(&state, login, namespace, now).map_err(ErrorCode::Unauthenticated);
    let home = login.map_or(NamespaceId::DEFAULT, |login| login.subject.namespace);
    let standing = match name.map(|name| state.namespace_id(name).ok_or(name)) {
        None => read(home)?,
        Some(Ok(namespace)) => read(namespace)?,
        Some(Err(name)) if read(home)?.grants.is_cluster_admin() => {
            return Err(ErrorCode::NotFound { kind: AccessKind::Namespace, name: name.to_string() });
        }
        // The same answer as for a namespace that exists.
        Some(Err(_)) => return Err(ErrorCode::Unauthenticated(AuthFailure::OtherNamespace)),
    };
    let who = Who::new(&state, standing.grants.actor(), remote);
    let revision = state.access_revision();
    let index = state.applied();
    Ok((Current { standing, node: Arc::downgrade(node), revision, index, revoked: None, renewed: None }, who))
}

impl Caller {
    /// The handle of the connection that the caller authenticated on.
    pub fn broker(&self) -> &Broker {
        &self.0.broker
    }

    /// How the caller authenticated. `None` while authentication is off.
    pub fn login(&self) -> Option<&Login> {
        self.0.login.as_deref()
    }

    /// The caller's permissions; after a revocation, the last that it had. They are for display and for filtering: the
    /// gate checks every operation by itself.
    pub fn grants(&self) -> Arc<Grants> {
        self.latest().grants
    }

    /// Gives the caller the [permissions of the MQTT session](Grants::in_session) `name`. Only the first call has an effect.
    pub fn enter_session(&self, name: &Name) {
        let mut current = self.0.current.lock();
        if self.0.session.set(name.clone()).is_ok() {
            current.standing = current.standing.clone().in_session(Some(name));
        }
    }

    /// Like [`Self::grants`], including every permission whose grant was acked before the call.
    ///
    /// # Errors
    /// [`RequestError::Unavailable`] if this server cannot catch up with a leader.
    pub async fn current_grants(&self) -> Result<Arc<Grants>, RequestError> {
        let node = self.broker().0.process.node().ok_or(RequestError::Unavailable(ErrorCode::NoLeader))?;
        catch_up(&node).await.map(|()| self.grants())
    }

    /// Replaces the login with a new one of the same user, so that a connection outlasts its first token.
    ///
    /// # Errors
    /// The credentials are invalid, belong to another user, or lack one of the caller's permissions.
    pub async fn renew(&self, mut credentials: Credentials) -> Result<(), ErrorCode> {
        let Some(name) = &self.0.who.user else { return Ok(()) };
        // The client's own spelling may lack the user's namespace.
        if let Credentials::Password { user, .. } = &mut credentials {
            user.clone_from(name);
        }
        let node = self.broker().0.process.node().ok_or(ErrorCode::NoLeader)?;
        let presented = Presented { credentials: Some(credentials), ..Presented::nothing(&self.0.who.remote) };
        let login = Box::pin(self.broker().0.authenticator.login(Some(&*node), &presented)).await.map_err(|error| {
            if let RequestError::Rejected(code) | RequestError::Unavailable(code) = error {
                code
            } else {
                ErrorCode::Busy
            }
        })?;
        let before = self.standing(Some(&node))?;
        let now = node.replica.clock.utc();
        let after =
            Standing::read(&node.replica.store.state_machine.lock(), Some(&login), self.0.author.namespace(), now);
        let grants = after.map_err(ErrorCode::Unauthenticated)?.grants;
        if Author::new(grants.actor()).principal() != self.0.author.principal() || !grants.includes_all(&before.grants)
        {
            return Err(ErrorCode::PermissionsChanged);
        }
        if login.subject.is_external() {
            Box::pin(renew_claims(&node, grants.actor())).await;
        }
        let mut current = self.0.current.lock();
        // No state has this revision, so the next check reads the new login's standing.
        current.renewed = Some(Box::new(login));
        current.revision = u64::MAX;
        Ok(())
    }

    /// Resolves within a second after this server learns that the login has ended ([`ErrorCode::Unauthenticated`]) or
    /// has lost a permission ([`ErrorCode::PermissionsChanged`]). Every long-lived connection and long poll must end
    /// then. Cancel-safe.
    pub async fn revoked(&self) -> ErrorCode {
        let registry = self.0.current.lock().node.upgrade().map(|node| node.registry.clone());
        let Some(registry) = registry.filter(|_| self.is_revocable()) else { return std::future::pending().await };
        let reason = loop {
            let changed = registry.access_changed.notified();
            let node = self.broker().0.process.node_with_users();
            if let Err(reason) = self.standing(node.as_ref()) {
                break reason;
            }
            let expires_at = self.0.current.lock().renewed.as_deref().or(self.login()).and_then(|it| it.expires_at);
            let expiry = expires_at.zip(node);
            match expiry.map(|(at, node)| Duration::from_millis(at.0.saturating_sub(node.replica.clock.utc().0))) {
                Some(left) => drop(runtime::timeout(left.min(EXPIRY_POLL_INTERVAL), changed).await),
                None => changed.await,
            }
        };
        runtime::sleep(REVOCATION_DELAY).await;
        if !self.0.is_revocation_audited.swap(true, Ordering::Relaxed) {
            self.audit().disconnected(&self.0.who, &reason);
        }
        reason
    }

    /// Counts a connection against the quota of the caller's namespace. An administrator of the cluster is counted but
    /// never turned away or evicted, so that it can always raise the quota.
    ///
    /// # Errors
    /// [`RequestError::Rejected`] with [`ErrorCode::QuotaExceeded`].
    pub fn count_connection(&self) -> Result<NamespacePermit, RequestError> {
        let Standing { grants, quotas } = self.latest();
        // While authentication is off, anyone who acts in the default namespace stands for that administrator.
        let is_exempt = grants.is_cluster_admin() && (self.login().is_some() || !self.is_revocable());
        let limit = quotas.connections.filter(|_| !is_exempt);
        let permit = self.broker().0.namespaces.try_connect(
            self.broker().holder(),
            self.author().account(),
            limit,
            grants.is_admin(),
        );
        permit.iter().filter(|_| is_exempt).for_each(NamespacePermit::pin);
        permit.ok_or_else(|| {
            self.broker().metrics().limits.hit_in(Limit::NamespaceConnections, Some(grants.namespace()));
            let limit = limit.unwrap_or_default();
            self.report(self.broker().0.process.node().as_deref(), || Ruling::TooManyConnections(limit));
            RequestError::Rejected(ErrorCode::QuotaExceeded(ExceededQuota::Connections(limit)))
        })
    }

    /// The remotes of this server that the caller may use.
    pub(crate) fn remotes(&self) -> impl Iterator<Item = &Remote> {
        let grants = self.grants();
        let name =
            |node: Arc<Node>| Some(node.replica.store.state_machine.lock().namespace(grants.namespace())?.0.clone());
        let namespace = self.broker().0.process.node().and_then(name);
        let remotes = self.broker().settings().remotes.iter();
        remotes.filter(move |remote| remote.is_granted(&grants, namespace.as_deref().unwrap_or_default()))
    }

    /// The remote of a bridge that acts for the caller.
    ///
    /// # Errors
    /// [`ErrorCode::InvalidSetting`] if this server has no such remote, does not grant it to the caller, or its protocol does not suit
    /// the bridge. The first two are not told apart.
    pub fn remote_of(&self, bridge: &Bridge) -> Result<&Remote, ErrorCode> {
        let remote = self.remotes().find(|remote| remote.name == bridge.remote).ok_or_else(|| {
            ErrorCode::InvalidSetting(format!(
                "the server {} has no remote {} that the bridge's owner may use; `restante bridge remotes` lists them, and an operator \
                 adds and grants one with `restante serve --remote` on every server",
                self.broker().settings().name,
                bridge.remote
            ))
        })?;
        remote.check_bridge(bridge).map(|()| remote)
    }

    pub(crate) fn author(&self) -> &Author {
        &self.0.author
    }

    pub(crate) fn token_use(&self) -> TokenUse {
        self.0.token_use
    }

    /// Whether the caller presented its own credential, and not a session or a ticket that stands for one.
    pub(crate) fn is_direct(&self) -> bool {
        self.0.token_use == TokenUse::Api
    }

    /// Whether anything can revoke the caller. Without a login, only the deletion of its namespace does.
    pub(crate) fn is_revocable(&self) -> bool {
        self.login().is_some() || self.0.author.namespace() != NamespaceId::DEFAULT
    }

    fn latest(&self) -> Standing {
        let node = self.broker().0.process.node_with_users();
        self.standing(node.as_ref()).unwrap_or_else(|_| self.0.current.lock().standing.clone())
    }

    /// The caller's standing according to `node`, or why it has none. It locks the state only if the access revision
    /// has changed, but the calling code must never hold that lock.
    pub(crate) fn standing(&self, node: Option<&Arc<Node>>) -> Result<Standing, ErrorCode> {
        let mut current = self.0.current.lock();
        if let Some(reason) = current.revoked.as_deref() {
            return Err(reason.clone());
        }
        let is_same_node = node.is_some_and(|node| Arc::as_ptr(node) == current.node.as_ptr());
        // A node that has replaced a quarantined one starts with an empty state, which knows no login.
        if !is_same_node && self.is_revocable() {
            return Err(ErrorCode::NoLeader);
        }
        let Some(node) = node else { return Ok(current.standing.clone()) };
        let login = current.renewed.as_deref().or(self.login());
        let is_expired = login.and_then(|login| login.expires_at).is_some_and(|at| at <= node.replica.clock.utc());
        if !is_same_node || is_expired || node.registry.access_revision() != current.revision {
            let now = node.replica.clock.utc();
            let state = node.replica.store.state_machine.lock();
            let standing = Standing::read(&state, login, self.0.author.namespace(), now);
            let standing = standing.map(|it| it.in_session(self.0.session.get()));
            current.node = Arc::downgrade(node);
            current.revision = state.access_revision();
            let since = std::mem::replace(&mut current.index, state.applied());
            drop(state);
            match standing {
                Ok(standing) if standing.grants.includes_all(&current.standing.grants) => current.standing = standing,
                lost => {
                    let reason = lost.map_or_else(ErrorCode::Unauthenticated, |_| ErrorCode::PermissionsChanged);
                    self.report(Some(node), || Ruling::Revoked { since, reason: reason.clone() });
                    current.revoked = Some(Box::new(reason.clone()));
                    return Err(reason);
                }
            }
        }
        Ok(current.standing.clone())
    }

    /// Checks a valid request against the local state. See [`Checker`] for `is_current`.
    pub(crate) fn check(
        &self,
        node: Option<&Arc<Node>>,
        request: Request<'_>,
        is_current: bool,
    ) -> Result<(), ErrorCode> {
        let grants = self.standing(node)?.grants;
        Checker::new(self, grants, node.map(|node| &**node), is_current).check(request)
    }

    /// Reports what `node` has just decided about the caller.
    #[inline]
    pub(crate) fn report(&self, node: Option<&Node>, ruling: impl FnOnce() -> Ruling) {
        decision::report(&self.0.who.remote, node, || {
            (self.login().cloned(), self.0.author.namespace(), self.0.session.get().cloned(), ruling())
        });
    }

    /// Reports that `command` is proposed for the caller.
    pub(crate) fn report_proposal(&self, command: &Command<'_>) {
        if let Some(request_id) = command.request_id() {
            runtime::observe(|| runtime::Event::Proposed { remote: self.0.who.remote.clone(), request_id });
        }
    }

    /// Turns an error of [`Self::check`] into that of the request, and records a denial.
    pub(crate) fn refuse(&self, code: ErrorCode) -> RequestError {
        self.record_denial(&code);
        match code {
            ErrorCode::PermissionsChanged | ErrorCode::NoLeader => RequestError::Unavailable(code),
            code => RequestError::Rejected(code),
        }
    }

    pub(crate) fn record_denial(&self, code: &ErrorCode) {
        if let ErrorCode::PermissionDenied { permission, .. } = code {
            self.audit().denied(&self.0.who, permission);
        }
    }

    pub(crate) fn is_checked(&self, id: Id) -> bool {
        self.0.checked.lock().contains(&id)
    }

    pub(crate) fn set_checked(&self, id: Id) {
        let mut checked = self.0.checked.lock();
        if checked.len() >= CHECKED_IDS_MAX {
            checked.clear();
        }
        checked.insert(id);
    }

    fn audit(&self) -> &Audit {
        &self.broker().0.authenticator.audit
    }

    /// Starts the audit record of an administrative action.
    pub(crate) fn begin_administration(&self, action: String) -> Administration {
        let outcome = "unknown".to_owned();
        Administration { broker: self.broker().clone(), who: self.0.who.clone(), action, outcome }
    }

    /// The records of administration that wait for the reply to a pipeline's request.
    pub(crate) fn unanswered(&self) -> parking_lot::MutexGuard<'_, BTreeMap<RequestId, Unanswered>> {
        self.0.unanswered.lock()
    }
}

/// The audit record of a pipeline's request, and what follows its success.
pub(crate) type Unanswered = (Administration, Option<FollowUp>);

/// The audit record of an administrative action. It is written on drop, so a client cannot avoid it by disconnecting.
pub(crate) struct Administration {
    broker: Broker,
    who: Who,
    action: String,
    outcome: String,
}

impl Administration {
    pub fn finish(mut self, outcome: impl Display) {
        self.outcome = outcome.to_string();
    }

    pub fn finish_with<T>(self, result: &Result<T, RequestError>) {
        match result {
            Ok(_) => self.finish("done"),
            Err(RequestError::Rejected(code) | RequestError::Unavailable(code)) => self.finish(code),
            Err(RequestError::Busy) => self.finish(ErrorCode::Busy),
            Err(_) => {}
        }
    }
}

impl Drop for Administration {
    fn drop(&mut self) {
        self.broker.0.authenticator.audit.administered(&self.who, &self.action, &self.outcome);
    }
}
