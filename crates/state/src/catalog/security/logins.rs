//! Turns verified credentials into logins, and logins into permissions.

use std::sync::Arc;

use restante_proto::security::access::TokenKind;
use restante_proto::security::auth::{
    Actor, AuthFailure, DEFAULT_NAMESPACE, Login, Proof, Subject, TokenHash, UserKind, split_login_name,
};
use restante_proto::security::permission::{Grants, Permission};
use restante_proto::{Id, Name, NamespaceId, Release, Timestamp};

use super::access::{Access, BUILT_IN_ROLES, Namespace, Token, TokenUse, User};

fn check_expiry(expires_at: Option<Timestamp>, now: Timestamp) -> Result<(), AuthFailure> {
    expires_at.filter(|at| *at <= now).map_or(Ok(()), |at| Err(AuthFailure::Expired(at)))
}

impl Namespace {
    /// The roles of a user of this namespace. Empty if it is disabled or does not exist.
    pub(crate) fn roles_of<'a>(&'a self, subject: &'a Subject) -> &'a [Name] {
        self.roles_if(subject, false)
    }

    /// Like [`Self::roles_of`]. With `counts_as_enabled`, a disabled user has its roles too.
    fn roles_if<'a>(&'a self, subject: &'a Subject, counts_as_enabled: bool) -> &'a [Name] {
        match (self.users.get(&subject.name), &subject.kind) {
            (Some(User { disabled: true, .. }), _) if !counts_as_enabled => &[],
            (_, UserKind::External(claims)) => &claims.roles,
            (Some(user), UserKind::Stored(id)) if user.id == *id => &user.roles,
            (_, UserKind::Stored(_)) => &[],
        }
    }
}

impl Access {
    /// See [`crate::StateMachine::login_with_token`].
    pub(crate) fn login_with_token(&self, hash: TokenHash, now: Timestamp) -> Result<(Login, TokenUse), AuthFailure> {
        let token = self.tokens.get(&hash.id()).filter(|token| token.hash == hash);
        let token = token.ok_or(AuthFailure::UnknownToken)?;
        check_expiry(token.expires_at, now)?;
        let proof = Proof::Token(hash.id());
        let expires_at = token.expires_at;
        let login = match &token.kind {
            TokenKind::Api { user, .. } => Login {
                subject: self.stored_subject(token.namespace, user).ok_or(AuthFailure::Revoked)?,
                proof,
                expires_at,
            },
            TokenKind::Session(parent) => {
                let expires_at = expires_at.into_iter().chain(parent.expires_at).min();
                Login { subject: parent.subject.clone(), proof, expires_at }
            }
            TokenKind::Ticket(parent) => parent.clone(),
        };
        self.check_login(&login, now).map(|()| (login, token.usage()))
    }

    /// See [`crate::StateMachine::login_with_password`].
    pub(crate) fn login_with_password(&self, login_name: &str) -> Option<(String, Login)> {
        let (subject, user) = match self.namespace_id(split_login_name(login_name).0) {
            Some(_) => self.stored_user(login_name)?,
            // An imported user may have a slash in its name.
            None => self.stored_user(&format!("{DEFAULT_NAMESPACE}/{login_name}"))?,
        };
        let (hash, generation) = user.password.clone()?;
        Some((hash, Login { subject, proof: Proof::Password { generation }, expires_at: None }))
    }

    /// See [`crate::StateMachine::login_with_certificate`].
    pub(crate) fn login_with_certificate(
        &self,
        common_name: &str,
        issued_at: Timestamp,
        expires_at: Timestamp,
    ) -> Result<Login, AuthFailure> {
        let unknown = || AuthFailure::UnknownCertificateUser(common_name.chars().take(320).collect());
        let (subject, user) = self.stored_user(common_name).ok_or_else(unknown)?;
        let from = user.certificates_from.max(self.summary.credentials_revoked_at);
        if issued_at < from {
            return Err(AuthFailure::CertificateTooOld(from));
        }
        Ok(Login { subject, proof: Proof::Certificate, expires_at: Some(expires_at) })
    }

    /// See [`crate::StateMachine::login_anonymously`].
    pub(crate) fn login_anonymously(&self, login_name: &str) -> Result<Login, AuthFailure> {
        let unknown = || {
            AuthFailure::Misplaced(format!(
                "this listener admits anonymous clients as {login_name:?}; create that user"
            ))
        };
        let (subject, _) = self.stored_user(login_name).ok_or_else(unknown)?;
        // As with a certificate, nothing that the cluster stores is behind the login, so it lasts as long as the user.
        Ok(Login { subject, proof: Proof::Certificate, expires_at: None })
    }

    pub(crate) fn stored_user(&self, login_name: &str) -> Option<(Arc<Subject>, &User)> {
        let (namespace, name) = split_login_name(login_name);
        let namespace = self.namespace_id(namespace)?;
        let (name, user) = self.namespaces.get(&namespace)?.users.get_key_value(name)?;
        Some((self.stored_subject(namespace, name)?, user))
    }

    /// See [`crate::StateMachine::check_login`].
    pub(crate) fn check_login(&self, login: &Login, now: Timestamp) -> Result<(), AuthFailure> {
        check_expiry(login.expires_at, now)?;
        let namespace = self.namespaces.get(&login.subject.namespace).ok_or(AuthFailure::Revoked)?;
        let user = namespace.users.get(&login.subject.name);
        if user.is_some_and(|user| user.disabled) {
            return Err(AuthFailure::Disabled);
        }
        let mut proof = login.proof;
        let mut below = Id(u64::MAX);
        while let Proof::Token(id) = proof {
            // A session is younger than the token that started it. That rules out a revoked token that was added again.
            let token = self.tokens.get(&id).filter(|token| token.added_by < below);
            let is_own =
                |token: &&Token| token.namespace == login.subject.namespace && *token.user() == login.subject.name;
            let token = token.filter(is_own).ok_or(AuthFailure::UnknownToken)?;
            match &token.kind {
                TokenKind::Api { .. } => break,
                TokenKind::Session(parent) | TokenKind::Ticket(parent) => {
                    proof = parent.proof;
                    below = token.added_by;
                }
            }
        }
        let is_current = match proof {
            Proof::Password { generation } => {
                user.and_then(|user| user.password.as_ref()).is_some_and(|(_, current)| *current == generation)
            }
            Proof::Certificate => user.is_some(),
            Proof::Jwt | Proof::Token(_) => true,
        };
        if is_current && self.exists(&login.subject) { Ok(()) } else { Err(AuthFailure::Revoked) }
    }

    /// See [`crate::StateMachine::grants`].
    pub(crate) fn grants(&self, login: &Login, namespace: NamespaceId, now: Timestamp) -> Result<Grants, AuthFailure> {
        self.check_login(login, now)?;
        let grants = self.grants_of(&login.subject, namespace);
        if namespace != login.subject.namespace && !grants.is_cluster_admin() {
            return Err(AuthFailure::OtherNamespace);
        }
        self.check_namespace(namespace).map(|()| grants).map_err(|_| AuthFailure::Revoked)
    }

    pub(crate) fn grants_of(&self, subject: &Arc<Subject>, namespace: NamespaceId) -> Grants {
        Grants::new(namespace, subject.clone(), self.permissions_of(subject, false))
    }

    /// The permissions that `actor` would have if it were enabled. They decide only which copies are held for it.
    pub(in crate::catalog) fn grants_if_enabled(&self, Actor { namespace, subject }: &Actor) -> Grants {
        let of = |subject: &Arc<Subject>| Grants::new(*namespace, subject.clone(), self.permissions_of(subject, true));
        subject.as_ref().map_or_else(|| Grants::unrestricted(*namespace), of)
    }

    pub(in crate::catalog) fn permissions_of<'a>(
        &'a self,
        subject: &'a Subject,
        counts_as_enabled: bool,
    ) -> impl Iterator<Item = &'a Permission> {
        let home = self.namespaces.get(&subject.namespace).into_iter();
        let roles = home.flat_map(move |home| {
            home.roles_if(subject, counts_as_enabled).iter().filter_map(move |role| home.role(role))
        });
        // `${user}` would give a user of an identity provider the objects of the stored user with the same name.
        let is_name_taken = subject.is_external() && self.user(subject.namespace, &subject.name).is_some();
        roles.flatten().filter(move |it| !(is_name_taken && it.grants_by_user_name()))
    }

    pub(crate) fn grants_of_actor(&self, Actor { namespace, subject }: &Actor) -> Grants {
        subject.as_ref().map_or_else(|| Grants::unrestricted(*namespace), |subject| self.grants_of(subject, *namespace))
    }

    /// The number of permissions that a check for `actor` examines at most.
    pub(crate) fn permission_count(&self, actor: &Actor) -> u64 {
        let Some(subject) = &actor.subject else { return 0 };
        let home = self.namespaces.get(&subject.namespace).into_iter();
        // The count decides how much work an entry does, so a built-in role must count what it did in 0.2.
        let count = |home: &Namespace, role: &Name| match BUILT_IN_ROLES.get(role) {
            Some(permissions) => permissions.iter().filter(|it| it.since() == Release::V0_2).count(),
            None => home.role(role).map_or(0, Vec::len),
        };
        home.flat_map(|home| home.roles_of(subject).iter().map(move |role| count(home, role) as u64)).sum()
    }

    /// Whether the MQTT sessions of `actor` can have different permissions.
    pub(crate) fn depends_on_client_id(&self, actor: &Actor) -> bool {
        let Some(subject) = &actor.subject else { return false };
        let home = self.namespaces.get(&subject.namespace).into_iter();
        let roles = home.flat_map(|home| home.roles_of(subject).iter().filter_map(|role| home.role(role)));
        roles.flatten().any(|permission| permission.depends_on_client_id())
    }

    pub(crate) fn is_admin(&self, actor: &Actor) -> bool {
        self.grants_of_actor(actor).is_admin()
    }

    /// The current holder of a user name.
    pub(crate) fn stored_subject(&self, namespace: NamespaceId, name: &Name) -> Option<Arc<Subject>> {
        Some(Arc::new(Subject {
            namespace,
            name: name.clone(),
            kind: UserKind::Stored(self.user(namespace, name)?.id),
        }))
    }

    fn exists(&self, Subject { namespace, name, kind }: &Subject) -> bool {
        let UserKind::Stored(id) = kind else { return true };
        self.user(*namespace, name).is_some_and(|user| user.id == *id)
    }

    /// Whether the actor's user, or the namespace that it acts in, was deleted.
    pub(crate) fn is_deleted(&self, actor: &Actor) -> bool {
        !self.namespaces.contains_key(&actor.namespace) || actor.subject.as_ref().is_some_and(|it| !self.exists(it))
    }
}
