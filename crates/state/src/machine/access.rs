//! Logins, permissions and namespaces.

use restante_proto::limits::usage::{AccountUser, Resource};
use restante_proto::security::access::{NamespaceInfo, NamespaceQuotas, TokenKind};
use restante_proto::security::auth::KeyFingerprint;
use restante_proto::security::auth::LOGIN_TOKEN_DESCRIPTION;
use restante_proto::security::auth::{Actor, AuthFailure, Login, TokenHash, TokenId};
use restante_proto::security::permission::Grants;
use restante_proto::{ErrorCode, Name, NamespaceId, ProducerId, Timestamp};

use super::state::StateMachine;
use crate::catalog::security::access::TokenUse;
use crate::entry::actor::Principal;

/// How many credentials of each kind are stored, in all namespaces.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Serialize)]
pub struct CredentialCounts {
    /// API tokens.
    pub tokens: u64,
    /// Console sessions and stream tickets.
    pub sessions: u64,
    /// Users with a password.
    pub passwords: u64,
    /// Users, each of which may have client certificates. The cluster does not store those.
    pub users: u64,
}

impl StateMachine {
    /// Counts the stored credentials, including expired ones. Takes time proportional to their number.
    pub fn credential_counts(&self) -> CredentialCounts {
        let access = &self.catalog.access;
        let users = || access.namespaces.values().flat_map(|namespace| namespace.users.values());
        let tokens = access.tokens.values().filter(|token| matches!(token.kind, TokenKind::Api { .. })).count();
        CredentialCounts {
            tokens: tokens as u64,
            sessions: (access.tokens.len() - tokens) as u64,
            passwords: users().filter(|user| user.password.is_some()).count() as u64,
            users: users().count() as u64,
        }
    }

    /// A namespace's quotas and usage.
    pub fn namespace_info(&self, id: NamespaceId) -> Option<NamespaceInfo> {
        self.catalog.namespace_info(id)
    }

    /// Checks that the holder of `grants`, who may consume from `client`, is not kept from it by a session.
    ///
    /// # Errors
    /// [`ErrorCode::NotOwner`] if the client has a session of another user, unless the holder is an administrator.
    pub fn check_inbox_reader(&self, grants: &Grants, client: &str) -> Result<(), ErrorCode> {
        self.reader().check_inbox_reader(grants, client)
    }

    /// Whether the actor's stored objects still act with the claims of an older JWT. Any command of the actor renews them.
    pub fn has_outdated_claims(&self, actor: &Actor) -> bool {
        self.catalog.accounts.get(Principal::of(actor)).is_some_and(|account| account.record.is_outdated_by(actor))
    }

    /// Whether a producer belongs to the connection of a session, or `None` if it is closed.
    pub fn is_session_producer(&self, id: ProducerId) -> Option<bool> {
        self.catalog.producers.key(id).map(|key| self.catalog.is_session_producer(key))
    }

    /// The producer of the latest connection of a client's session, or 0 if it has no session.
    pub fn latest_connection(&self, namespace: NamespaceId, client: &str) -> ProducerId {
        self.catalog.latest_connection(self.catalog.destinations.key_of(namespace, client))
    }

    /// The ids of all namespaces.
    pub fn namespaces(&self) -> impl Iterator<Item = NamespaceId> {
        self.catalog.access.namespaces.keys().copied()
    }

    /// A number that changes whenever a login may have ended, or permissions or quotas have changed. See also
    /// [`crate::Effect::AccessChanged`].
    pub fn access_revision(&self) -> u64 {
        self.catalog.access.summary.revision
    }

    /// The id of the namespace called `name`.
    pub fn namespace_id(&self, name: &str) -> Option<NamespaceId> {
        self.catalog.access.namespace_id(name)
    }

    /// The name and the quotas of a namespace.
    pub fn namespace(&self, id: NamespaceId) -> Option<(&Name, NamespaceQuotas)> {
        self.catalog.access.namespaces.get(&id).map(|namespace| (&namespace.record.name, namespace.record.quotas))
    }

    /// Whether a namespace has a built-in or stored role called `name`.
    pub fn has_role(&self, namespace: NamespaceId, name: &str) -> bool {
        self.catalog.access.namespaces.get(&namespace).is_some_and(|namespace| namespace.role(name).is_some())
    }

    /// Whether `InstallAdminToken` has been applied for this hash.
    pub fn is_admin_token_installed(&self, hash: TokenHash) -> bool {
        self.catalog.access.summary.installed.contains(&hash.id())
    }

    /// The namespace and the name of the user that a token belongs to.
    pub fn token_user(&self, id: TokenId) -> Option<(NamespaceId, &Name)> {
        self.catalog.access.tokens.get(&id).map(|token| (token.namespace, token.user()))
    }

    /// The login that a token gives at the instant `now`, and where the token is accepted.
    ///
    /// # Errors
    /// [`AuthFailure`] if the token is unknown or has expired, or what it stands for was revoked.
    pub fn login_with_token(&self, hash: TokenHash, now: Timestamp) -> Result<(Login, TokenUse), AuthFailure> {
        self.catalog.access.login_with_token(hash, now)
    }

    /// Whether the user `login_name` exists, even if it is disabled.
    pub fn has_user(&self, login_name: &str) -> bool {
        self.catalog.access.stored_user(login_name).is_some()
    }

    /// The password hash of the user `login_name`, and the login that the right password gives.
    /// `None` if there is no such user or it has no password.
    pub fn login_with_password(&self, login_name: &str) -> Option<(String, Login)> {
        self.catalog.access.login_with_password(login_name)
    }

    /// The login that a verified client certificate with this common name gives.
    ///
    /// # Errors
    /// [`AuthFailure::UnknownCertificateUser`] if there is no such user, or [`AuthFailure::CertificateTooOld`].
    pub fn login_with_certificate(
        &self,
        common_name: &str,
        issued_at: Timestamp,
        expires_at: Timestamp,
    ) -> Result<Login, AuthFailure> {
        self.catalog.access.login_with_certificate(common_name, issued_at, expires_at)
    }

    /// The login of a client that a listener admits without credentials, as the user with this login name.
    ///
    /// # Errors
    /// [`AuthFailure::Misplaced`] if there is no such user.
    pub fn login_anonymously(&self, login_name: &str) -> Result<Login, AuthFailure> {
        self.catalog.access.login_anonymously(login_name)
    }

    /// The tokens that `restante login` has made for `user`.
    pub fn login_tokens(&self, namespace: NamespaceId, user: &Name) -> Vec<TokenId> {
        let is_login = |kind: &TokenKind| matches!(kind, TokenKind::Api { user: of, description } if of == user && description == LOGIN_TOKEN_DESCRIPTION);
        let tokens = self.catalog.access.tokens.iter();
        tokens.filter(|(_, token)| token.namespace == namespace && is_login(&token.kind)).map(|(id, _)| *id).collect()
    }

    /// What ends if the stored user `user` is deleted, as the number of objects of each kind that are charged to it. A shared object
    /// is counted even if another owner would keep it.
    pub fn ending_with_user(&self, namespace: NamespaceId, user: &Name) -> Vec<(Resource, u64)> {
        let accounts = &self.catalog.accounts;
        let account = self.catalog.access.stored_subject(namespace, user).and_then(|subject| {
            let user = AccountUser::of(&Actor { namespace, subject: Some(subject) });
            accounts.get(accounts.find(&(namespace, user))?)
        });
        let kinds = Resource::ALL.into_iter().filter(|kind| kind.ends_with_user());
        kinds.filter_map(|kind| Some((kind, account?.totals.of(kind).count))).filter(|(_, count)| *count > 0).collect()
    }

    /// Whether the keys of the removed server `server` are known, and no member has used one of them.
    pub fn rejects_keys_of(&self, server: &str) -> bool {
        let keys = self.catalog.servers.names.get(server).map_or(&[][..], |server| &server.keys);
        !keys.is_empty() && keys.iter().all(|key| self.removed_server_with_key(*key).is_some())
    }

    /// The removed server that has used `key` for its peer connections, unless a member has used it too.
    pub fn removed_server_with_key(&self, key: KeyFingerprint) -> Option<&Name> {
        self.catalog.servers.removed_with_key(key)
    }

    /// The key that the member `server` has declared last.
    pub fn server_key(&self, server: &str) -> Option<KeyFingerprint> {
        self.catalog.servers.names.get(server)?.keys.last().copied()
    }

    /// Checks that a login is valid at the instant `now`.
    ///
    /// # Errors
    /// [`AuthFailure`] if it has expired or was revoked, or its user is disabled.
    pub fn check_login(&self, login: &Login, now: Timestamp) -> Result<(), AuthFailure> {
        self.catalog.access.check_login(login, now)
    }

    /// What a login may do in `namespace` at the instant `now`.
    ///
    /// # Errors
    /// [`AuthFailure`] if the login has ended, or cannot act in that namespace.
    pub fn grants(&self, login: &Login, namespace: NamespaceId, now: Timestamp) -> Result<Grants, AuthFailure> {
        self.catalog.access.grants(login, namespace, now)
    }
}
