//! The audit log: `tracing` events under the target [`AUDIT_TARGET`]. No event holds a secret or the hash of one.
//!
//! Administration is always recorded. Clients can cause the other events at any rate, so those are limited per address
//! or per user, and the rest only counted.

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use restante_proto::security::auth::{Actor, DEFAULT_NAMESPACE, Login, Proof, Subject};
use restante_proto::{ErrorCode, Name, NamespaceId};
use restante_runtime as runtime;
use restante_state::StateMachine;

use super::recent::{Key, key_of};
use super::throttle::{Buckets, Rate, Source};
use crate::audit_text::AUDIT_TARGET;
use crate::metrics::Metrics;
use crate::metrics::logins::LoginMethod;

/// Logins with one credential from one address. HTTP clients log in with every request.
const LOGINS: Rate = Rate { burst: 1, interval: Duration::from_secs(600) };
/// Failed logins per address, and denials and disconnections per user.
const REJECTIONS: Rate = Rate { burst: 100, interval: Duration::from_secs(1) };

/// Who caused an event.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Who {
    /// The user's login name, if it is known.
    pub user: Option<String>,
    /// The namespace that it acts in.
    pub namespace: Option<Name>,
    pub remote: String,
}

impl Who {
    pub fn new(state: &StateMachine, actor: &Actor, remote: &str) -> Self {
        Self {
            user: actor.subject.as_ref().map(|subject| login_name(state, subject.namespace, &subject.name)),
            namespace: state.namespace(actor.namespace).map(|(name, _)| name.clone()),
            remote: remote.to_owned(),
        }
    }

    pub(super) fn at_home(state: &StateMachine, subject: &Arc<Subject>, remote: &str) -> Self {
        Self::new(state, &Actor { namespace: subject.namespace, subject: Some(subject.clone()) }, remote)
    }

    fn user_key(&self, event: &str) -> Key {
        key_of(&[event.as_bytes(), self.user.as_deref().unwrap_or_default().as_bytes()])
    }
}

/// `USER` or `NAMESPACE/USER`. A deleted namespace is given by its id.
pub(super) fn login_name(state: &StateMachine, namespace: NamespaceId, user: &str) -> String {
    match state.namespace(namespace) {
        Some((name, _)) if name.as_str() == DEFAULT_NAMESPACE && !user.contains('/') => user.to_owned(),
        Some((name, _)) => format!("{name}/{user}"),
        None => format!("#{}/{user}", namespace.0),
    }
}

macro_rules! record {
    ($event:literal, $who:expr, $($rest:tt)*) => {{
        let Who { user, namespace, remote } = $who;
        let user = user.as_deref();
        let namespace = namespace.as_deref();
        let remote = remote.as_str();
        tracing::info!(target: AUDIT_TARGET, event = $event, user, namespace, remote, $($rest)*);
    }};
}

/// Writes one server's audit events.
pub(crate) struct Audit {
    logins: Mutex<Buckets>,
    rejections: Mutex<Buckets>,
    metrics: Arc<Metrics>,
}

impl Audit {
    pub fn new(metrics: Arc<Metrics>) -> Self {
        Self { logins: Mutex::new(Buckets::new(LOGINS)), rejections: Mutex::new(Buckets::new(REJECTIONS)), metrics }
    }

    pub(super) fn logged_in(&self, login: &Login, method: LoginMethod, source: Source, who: impl FnOnce() -> Who) {
        let (token, number) = match login.proof {
            Proof::Token(id) => (Some(id), id.0),
            Proof::Password { generation } => (None, generation),
            Proof::Certificate | Proof::Jwt => (None, 0),
        };
        let method = method.name();
        let subject = &login.subject;
        let namespace = subject.namespace.0.to_le_bytes();
        let number = number.to_le_bytes();
        let key = key_of(&[&source.0, method.as_bytes(), &namespace, subject.name.as_bytes(), &number]);
        let is_new = self.logins.lock().take(&key, runtime::now());
        if is_new {
            let token = token.map(|id| id.to_string());
            record!("login", &who(), method, token_id = token.as_deref(), "logged in");
        }
    }

    pub(super) fn login_failed(&self, who: &Who, method: LoginMethod, reason: &ErrorCode) {
        if self.admits(&Source::of(&who.remote).0) {
            record!("login_failed", who, method = method.name(), reason = reason.to_string(), "a login failed");
        }
    }

    /// Records that an operation was rejected for lack of `permission`.
    pub fn denied(&self, who: &Who, permission: &str) {
        self.metrics.logins.denials.inc();
        if self.admits(&who.user_key("denied")) {
            record!("denied", who, permission, "permission denied");
        }
    }

    /// Records that a connection is closed, because its login has ended or has lost a permission.
    pub fn disconnected(&self, who: &Who, reason: &ErrorCode) {
        if self.admits(&who.user_key("disconnected")) {
            record!("disconnected", who, reason = reason.to_string(), "closed a connection");
        }
    }

    /// Records an administrative `action`, such as one from [`crate::audit_text::describe`], and its `outcome`.
    pub fn administered(&self, who: &Who, action: &str, outcome: &dyn Display) {
        record!("admin", who, action, outcome = outcome.to_string(), "administration");
    }

    fn admits(&self, key: &Key) -> bool {
        let is_admitted = self.rejections.lock().take(key, runtime::now());
        if !is_admitted {
            self.metrics.logins.audit_events_dropped.inc();
        }
        is_admitted
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn flood_of_denials_is_counted_and_does_not_hide_other_users() {
        let audit = Audit::new(Arc::default());
        let who = |user: &str| Who { user: Some(user.to_owned()), namespace: None, remote: "h:1".to_owned() };
        (0..REJECTIONS.burst + 5).for_each(|_| audit.denied(&who("alice"), "admin"));
        audit.denied(&who("bob"), "admin");
        assert_eq!(audit.metrics.logins.audit_events_dropped.get(), 5);
    }
}
