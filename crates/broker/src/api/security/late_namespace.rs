//! Logins that name their namespace after their credentials, as AMQP does with its virtual host.

use restante_proto::ErrorCode;
use restante_proto::security::access::{ADMIN, IMPORTED_AMQP_ADMIN};
use restante_proto::security::auth::{Credentials, DEFAULT_NAMESPACE};

use crate::api::broker::Broker;
use crate::api::security::caller::Caller;
use crate::auth::{Presented, catch_up};
use crate::request_error::RequestError;

impl Broker {
    /// Authenticates a client before its namespace is known. Returns `None` if that may decide which user it is.
    ///
    /// # Errors
    /// Those of [`Self::authenticate`].
    pub async fn authenticate_early(&self, presented: &Presented) -> Result<Option<Caller>, RequestError> {
        let has_namespaces = || {
            self.0
                .process
                .node()
                .is_some_and(|node| node.replica.store.state_machine.lock().namespaces().nth(1).is_some())
        };
        let is_ambiguous =
            || self.unqualified_user(presented).is_some() && has_namespaces() || self.means_imported_admin(presented);
        if is_ambiguous() {
            return Ok(None);
        }
        match self.authenticate(presented.clone()).await {
            // A failed login makes this server catch up, which may have brought the first namespace.
            Err(_) if is_ambiguous() => Ok(None),
            result => result.map(Some),
        }
    }

    /// Like [`Self::authenticate`], but the name beside a password is first looked up in the namespace that the client asks for.
    ///
    /// # Errors
    /// Those of [`Self::authenticate`].
    pub async fn authenticate_in_namespace(&self, mut presented: Presented) -> Result<Caller, RequestError> {
        let namespace = presented.namespace.as_ref().filter(|name| name.as_str() != DEFAULT_NAMESPACE);
        let qualified =
            namespace.zip(self.unqualified_user(&presented)).map(|(namespace, user)| format!("{namespace}/{user}"));
        if let Some((qualified, node)) = qualified.zip(self.0.process.node()) {
            let exists = |name: &str| node.replica.store.state_machine.lock().has_user(name);
            if !exists(&qualified) {
                catch_up(&node).await?;
            }
            if let Some(Credentials::Password { user, .. }) = &mut presented.credentials
                && exists(&qualified)
            {
                *user = qualified;
            }
        }
        if self.means_imported_admin(&presented) {
            let mut imported = presented.clone();
            if let Some(Credentials::Password { user, .. }) = &mut imported.credentials {
                IMPORTED_AMQP_ADMIN.clone_into(user);
            }
            // The cluster's own administrator keeps its login too.
            match self.authenticate(imported).await {
                Err(RequestError::Rejected(ErrorCode::Unauthenticated(_))) => {}
                result => return result,
            }
        }
        self.authenticate(presented).await
    }

    /// Whether a password is presented for `admin`, and RabbitMQ's user of that name was imported.
    fn means_imported_admin(&self, presented: &Presented) -> bool {
        self.unqualified_user(presented).is_some_and(|user| user == ADMIN)
            && self
                .0
                .process
                .node()
                .is_some_and(|it| it.replica.store.state_machine.lock().has_user(IMPORTED_AMQP_ADMIN))
    }

    /// The name beside a password, if it counts and does not include a namespace.
    fn unqualified_user<'a>(&self, presented: &'a Presented) -> Option<&'a str> {
        match &presented.credentials {
            Some(Credentials::Password { user, .. }) if self.settings().auth.is_some() && !user.contains('/') => {
                Some(user)
            }
            _ => None,
        }
    }
}
