//! Whom a credential authenticates, and when a login ends.

use std::sync::Arc;

use restante_proto::security::access::TokenKind;
use restante_proto::security::auth::{
    Actor, AuthFailure, DEFAULT_NAMESPACE, Login, Proof, Subject, TokenHash, UserKind,
};
use restante_proto::{Id, Name, NamespaceId, Timestamp};

use crate::state::{ensure, valid_name};
use crate::{Model, Token};

fn check_expiry(expires_at: Option<Timestamp>, now: Timestamp) -> Result<(), AuthFailure> {
    expires_at.map_or(Ok(()), |at| ensure(now < at, AuthFailure::Expired(at)))
}

impl Model {
    /// The current holder of a user name. Without one, it is a user that was deleted.
    pub fn stored_user(&self, namespace: NamespaceId, name: &Name) -> Arc<Subject> {
        let kind = UserKind::Stored(self.user(namespace, name).map_or(0, |user| user.id.0));
        Arc::new(Subject { namespace, name: name.clone(), kind })
    }

    /// The login that the token with this SHA-256 hash gives at the instant `now`.
    ///
    /// # Errors
    /// The token is unknown or has expired, or the login that it stands for has ended.
    pub fn login_with_token(&self, hash: TokenHash, now: Timestamp) -> Result<Login, AuthFailure> {
        let token = self.tokens.values().find(|token| token.hash == hash).ok_or(AuthFailure::UnknownToken)?;
        check_expiry(token.expires_at, now)?;
        let own =
            Login { subject: token.subject.clone(), proof: Proof::Token(hash.id()), expires_at: token.expires_at };
        let login = match &token.kind {
            TokenKind::Api { .. } => own,
            TokenKind::Session(parent) => {
                Login { expires_at: [own.expires_at, parent.expires_at].into_iter().flatten().min(), ..own }
            }
            TokenKind::Ticket(parent) => parent.clone(),
        };
        self.check_login(&login, now).map(|()| login)
    }

    /// The login of `USER` or `NAMESPACE/USER` with a password. `verify` compares the password with a stored hash.
    ///
    /// # Errors
    /// The user does not exist, has another password or is disabled.
    pub fn login_with_password(&self, name: &str, verify: impl FnOnce(&str) -> bool) -> Result<Login, AuthFailure> {
        let qualified = name.split_once('/').filter(|(namespace, _)| self.namespace_id(namespace).is_some());
        let (namespace, name) = qualified.unwrap_or((DEFAULT_NAMESPACE, name));
        let namespace = self.namespace_id(namespace).ok_or(AuthFailure::WrongPassword)?;
        let password = self.user(namespace, name).and_then(|user| user.password.as_ref());
        let (_, set_by) = password.filter(|(hash, _)| verify(hash)).ok_or(AuthFailure::WrongPassword)?;
        let proof = Proof::Password { generation: set_by.0 };
        let login = Login { subject: self.stored_user(namespace, &valid_name(name)), proof, expires_at: None };
        self.check_login(&login, self.now.utc).map(|()| login)
    }

    /// The login of a verified certificate for `USER` or `NAMESPACE/USER`.
    ///
    /// # Errors
    /// The user does not exist, or the certificate may be that of a deleted user.
    pub fn login_with_certificate(
        &self,
        common_name: &str,
        issued_at: Timestamp,
        expires_at: Timestamp,
    ) -> Result<Login, AuthFailure> {
        let unknown = || AuthFailure::UnknownCertificateUser(common_name.to_owned());
        let (namespace, name) = common_name.split_once('/').unwrap_or((DEFAULT_NAMESPACE, common_name));
        let namespace = self.namespace_id(namespace).ok_or_else(unknown)?;
        let from = self.user(namespace, name).ok_or_else(unknown)?.certificates_from.max(self.credentials_revoked_at);
        ensure(issued_at >= from, AuthFailure::CertificateTooOld(from))?;
        let subject = self.stored_user(namespace, &valid_name(name));
        Ok(Login { subject, proof: Proof::Certificate, expires_at: Some(expires_at) })
    }

    /// Checks that a login lasts at the instant `now`.
    ///
    /// # Errors
    /// Why it has ended.
    pub fn check_login(&self, login: &Login, now: Timestamp) -> Result<(), AuthFailure> {
        let Subject { namespace, name, .. } = &*login.subject;
        check_expiry(login.expires_at, now)?;
        ensure(self.namespaces.contains_key(namespace), AuthFailure::Revoked)?;
        ensure(self.user(*namespace, name).is_none_or(|user| !user.disabled), AuthFailure::Disabled)?;
        self.check_proof(login, Id(u64::MAX))?;
        ensure(
            !self.is_deleted(&Actor { namespace: *namespace, subject: Some(login.subject.clone()) }),
            AuthFailure::Revoked,
        )
    }

    /// A token must be older than the command `used_by`, so adding a revoked token again revives none of its sessions.
    fn check_proof(&self, login: &Login, used_by: Id) -> Result<(), AuthFailure> {
        let Subject { namespace, name, .. } = &*login.subject;
        let user = self.user(*namespace, name).ok_or(AuthFailure::Revoked);
        match login.proof {
            Proof::Jwt => Ok(()),
            Proof::Certificate => user.map(drop),
            Proof::Password { generation } => {
                ensure(user?.password.as_ref().is_some_and(|(_, set_by)| set_by.0 == generation), AuthFailure::Revoked)
            }
            Proof::Token(id) => {
                let token = self.tokens.get(&id).filter(|it| it.added_by < used_by && it.is_of(*namespace, name));
                let token = token.ok_or(AuthFailure::UnknownToken)?;
                match &token.kind {
                    TokenKind::Api { .. } => Ok(()),
                    TokenKind::Session(parent) | TokenKind::Ticket(parent) => self.check_proof(parent, token.added_by),
                }
            }
        }
    }

    /// The actor of a login that chooses `namespace`.
    ///
    /// # Errors
    /// The login has ended, or may not act there.
    pub fn act_as(&self, login: &Login, namespace: NamespaceId, now: Timestamp) -> Result<Actor, AuthFailure> {
        self.check_login(login, now)?;
        let actor = Actor { namespace, subject: Some(login.subject.clone()) };
        ensure(namespace == login.subject.namespace || self.is_admin(&actor), AuthFailure::OtherNamespace)?;
        ensure(self.namespaces.contains_key(&namespace), AuthFailure::Revoked).map(|()| actor)
    }
}

impl Token {
    pub(crate) fn is_of(&self, namespace: NamespaceId, user: &Name) -> bool {
        self.subject.namespace == namespace && self.subject.name == *user
    }

    pub(crate) fn is_api(&self) -> bool {
        matches!(self.kind, TokenKind::Api { .. })
    }
}
