//! Namespaces with their users, roles and tokens.
//!
//! Only hashes of passwords and tokens are stored. The broker computes and compares them.

use crate::catalog::amqp::policies::Policies;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::sync::LazyLock;

use restante_proto::security::access::{ADMIN, APP, MONITOR, NamespaceQuotas, TokenKind};
use restante_proto::security::auth::{DEFAULT_NAMESPACE, TokenHash, TokenId};
use restante_proto::security::permission::{Action, Permission};
use restante_proto::{AccessKind, ErrorCode, Id, Name, NamespaceId, Timestamp};
use serde::{Deserialize, Serialize};

use super::tombstones::Tombstones;
use crate::catalog::amqp::exchanges::Traffic;

/// The roles that every namespace has.
pub(crate) static BUILT_IN_ROLES: LazyLock<BTreeMap<Name, Vec<Permission>>> = LazyLock::new(|| {
    let on_all = |action: Action| action.kinds().iter().map(move |kind| Permission::on_all(action, *kind));
    let app = Action::ALL.into_iter().filter(|action| *action != Action::Monitor).flat_map(on_all).collect();
    let monitor = std::iter::once(Permission::MonitorCluster).chain(on_all(Action::Monitor)).collect();
    [(ADMIN, vec![Permission::Admin]), (APP, app), (MONITOR, monitor)].map(|(name, all)| (constant(name), all)).into()
});

pub(super) fn constant(name: &'static str) -> Name {
    Name::new(name).expect("a built-in name is valid")
}

/// Identifies a checkpoint record of access control.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum AccessKey {
    Summary,
    Namespace(NamespaceId),
    Role(NamespaceId, Name),
    User(NamespaceId, Name),
    Token(TokenId),
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Summary {
    /// See [`crate::StateMachine::access_revision`].
    pub revision: u64,
    pub last_namespace: u32,
    /// The tokens that `InstallAdminToken` has installed, including revoked ones.
    pub installed: BTreeSet<TokenId>,
    pub deleted_namespaces: Tombstones,
    /// When a restore last revoked all credentials. No user accepts a certificate that was issued earlier.
    pub credentials_revoked_at: Timestamp,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct NamespaceRecord {
    pub name: Name,
    pub quotas: NamespaceQuotas,
    pub deleted_users: Tombstones,
    /// The counters of its built-in exchanges, by their position in `BUILT_IN_EXCHANGES`.
    #[serde(default, with = "restante_proto::release::v0_3")]
    pub traffic: BTreeMap<u8, Traffic>,
    /// See [`NamespaceInfo::crosses_topics`](restante_proto::security::access::NamespaceInfo::crosses_topics).
    #[serde(default, with = "restante_proto::release::v0_4")]
    pub crosses_topics: bool,
    /// See [`NamespaceInfo::unroutable`](restante_proto::security::access::NamespaceInfo::unroutable).
    #[serde(default, with = "restante_proto::release::v0_4")]
    pub unroutable: u64,
    #[serde(default, with = "restante_proto::release::v0_4")]
    pub policies: Policies,
}

#[derive(Debug)]
pub(crate) struct Namespace {
    pub record: NamespaceRecord,
    pub roles: BTreeMap<Name, Vec<Permission>>,
    pub users: BTreeMap<Name, User>,
}

impl Namespace {
    /// The permissions of a built-in or stored role.
    pub fn role(&self, name: &str) -> Option<&Vec<Permission>> {
        BUILT_IN_ROLES.get(name).or_else(|| self.roles.get(name))
    }
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct User {
    /// The id of the command that created it.
    pub id: u64,
    /// In name order.
    pub roles: Vec<Name>,
    pub disabled: bool,
    /// The password's [hash](restante_proto::security::password_hash), and the id of the command that set it.
    pub password: Option<(String, u64)>,
    /// A certificate that was issued before this time may be that of an earlier user of the same name.
    pub certificates_from: Timestamp,
    pub created_at: Timestamp,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Token {
    pub hash: TokenHash,
    /// The namespace of its user.
    pub namespace: NamespaceId,
    pub kind: TokenKind,
    /// The id of the command that added it, which orders the tokens of a user.
    pub added_by: Id,
    pub created_at: Timestamp,
    pub expires_at: Option<Timestamp>,
}

impl Token {
    pub fn user(&self) -> &Name {
        match &self.kind {
            TokenKind::Api { user, .. } => user,
            TokenKind::Session(login) | TokenKind::Ticket(login) => &login.subject.name,
        }
    }

    /// Whether its user is one of an identity provider, who is not the stored user of the same name.
    pub(super) fn is_external(&self) -> bool {
        matches!(&self.kind, TokenKind::Session(login) | TokenKind::Ticket(login) if login.subject.is_external())
    }

    pub(in crate::catalog) fn usage(&self) -> TokenUse {
        match self.kind {
            TokenKind::Api { .. } => TokenUse::Api,
            TokenKind::Session(_) => TokenUse::Session,
            TokenKind::Ticket(_) => TokenUse::Ticket,
        }
    }

    /// When it is deleted. An expired API token stays, so that listings and errors can say that it has expired.
    fn removal(&self) -> Option<(Timestamp, TokenId)> {
        self.expires_at.filter(|_| self.usage() != TokenUse::Api).map(|at| (at, self.hash.id()))
    }
}

/// All namespaces and tokens.
#[derive(Debug)]
pub(crate) struct Access {
    pub summary: Summary,
    pub namespaces: BTreeMap<NamespaceId, Namespace>,
    /// Those whose queues have yet to get a change of their policies.
    pub applying_policies: BTreeSet<NamespaceId>,
    pub by_name: BTreeMap<Name, NamespaceId>,
    pub tokens: BTreeMap<TokenId, Token>,
    tokens_by_user: BTreeSet<(NamespaceId, Name, TokenId)>,
    pub(super) tokens_by_removal: BTreeSet<(Timestamp, TokenId)>,
}

impl Default for Access {
    fn default() -> Self {
        let mut access = Self {
            summary: Summary::default(),
            namespaces: BTreeMap::new(),
            applying_policies: BTreeSet::new(),
            by_name: BTreeMap::new(),
            tokens: BTreeMap::new(),
            tokens_by_user: BTreeSet::new(),
            tokens_by_removal: BTreeSet::new(),
        };
        let name = constant(DEFAULT_NAMESPACE);
        let quotas = NamespaceQuotas::default();
        access.insert_namespace(
            NamespaceId::DEFAULT,
            NamespaceRecord {
                name,
                quotas,
                deleted_users: Tombstones::default(),
                traffic: BTreeMap::new(),
                crosses_topics: false,
                unroutable: 0,
                policies: Policies::default(),
            },
        );
        access
    }
}

impl Access {
    /// Adds a namespace without users and roles. Returns `false` if another one has its name.
    pub fn insert_namespace(&mut self, id: NamespaceId, record: NamespaceRecord) -> bool {
        let is_unique = *self.by_name.entry(record.name.clone()).or_insert(id) == id;
        self.applying_policies.extend(record.policies.sweep.as_ref().map(|_| id));
        self.namespaces.insert(id, Namespace { record, roles: BTreeMap::new(), users: BTreeMap::new() });
        is_unique
    }

    pub fn insert_token(&mut self, token: Token) {
        let id = token.hash.id();
        self.tokens_by_user.insert((token.namespace, token.user().clone(), id));
        self.tokens_by_removal.extend(token.removal());
        self.tokens.insert(id, token);
    }

    pub(super) fn remove_token(&mut self, id: TokenId) {
        if let Some(token) = self.tokens.remove(&id) {
            self.tokens_by_user.remove(&(token.namespace, token.user().clone(), id));
            token.removal().map(|removal| self.tokens_by_removal.remove(&removal));
        }
    }

    pub(in crate::catalog) fn user(&self, namespace: NamespaceId, name: &str) -> Option<&User> {
        self.namespaces.get(&namespace)?.users.get(name)
    }

    /// The tokens of a namespace by user and id, starting at `from`.
    pub fn tokens_from(&self, namespace: NamespaceId, from: Option<(&Name, TokenId)>) -> impl Iterator<Item = &Token> {
        // No name sorts before a space.
        let (user, id) = from.map_or((constant(" "), TokenId(0)), |(user, id)| (user.clone(), id));
        let keys = self.tokens_by_user.range((namespace, user, id)..).take_while(move |(of, ..)| *of == namespace);
        keys.filter_map(|(.., id)| self.tokens.get(id))
    }

    pub(super) fn tokens_of<'a>(&'a self, namespace: NamespaceId, user: &'a Name) -> impl Iterator<Item = &'a Token> {
        self.tokens_from(namespace, Some((user, TokenId(0)))).take_while(move |token| token.user() == user)
    }

    /// The key of the record that follows `after`, in the order of [`AccessKey`].
    pub fn next_key(&self, after: &AccessKey) -> Option<AccessKey> {
        use std::ops::Bound::{Excluded, Unbounded};
        fn next_named<V>(
            access: &Access,
            after: Option<(&NamespaceId, &Name)>,
            of: impl Fn(&Namespace) -> &BTreeMap<Name, V>,
        ) -> Option<(NamespaceId, Name)> {
            access.namespaces.range(after.map_or(NamespaceId::DEFAULT, |(id, _)| *id)..).find_map(|(id, namespace)| {
                let from = after.filter(|(from, _)| *from == id).map_or(Unbounded, |(_, name)| Excluded(name));
                Some((*id, of(namespace).range::<Name, _>((from, Unbounded)).next()?.0.clone()))
            })
        }
        let token = |from| self.tokens.range((from, Unbounded)).next().map(|(id, _)| AccessKey::Token(*id));
        let user = |after| {
            let next = next_named(self, after, |namespace| &namespace.users);
            next.map(|(id, name)| AccessKey::User(id, name)).or_else(|| token(Unbounded))
        };
        let role = |after| {
            let next = next_named(self, after, |namespace| &namespace.roles);
            next.map(|(id, name)| AccessKey::Role(id, name)).or_else(|| user(None))
        };
        match after {
            AccessKey::Summary => Some(AccessKey::Namespace(NamespaceId::DEFAULT)),
            AccessKey::Namespace(id) => {
                let next = self.namespaces.range((Excluded(*id), Unbounded)).next();
                next.map(|(id, _)| AccessKey::Namespace(*id)).or_else(|| role(None))
            }
            AccessKey::Role(id, name) => role(Some((id, name))),
            AccessKey::User(id, name) => user(Some((id, name))),
            AccessKey::Token(id) => token(Excluded(*id)),
        }
    }

    /// Number of users, roles and tokens.
    pub fn len(&self) -> u64 {
        let named: usize = self.namespaces.values().map(|of| of.users.len() + of.roles.len()).sum();
        (named + self.tokens.len()) as u64
    }

    /// Checks that a namespace was not deleted after a command in it was admitted.
    pub(crate) fn check_namespace(&self, id: NamespaceId) -> Result<(), ErrorCode> {
        self.namespaces.get(&id).map(drop).ok_or_else(|| not_found(AccessKind::Namespace, id.0))
    }

    /// See [`crate::StateMachine::namespace_id`].
    pub(crate) fn namespace_id(&self, name: &str) -> Option<NamespaceId> {
        self.by_name.get(name).copied()
    }
}

pub(crate) fn not_found(kind: AccessKind, name: impl Display) -> ErrorCode {
    ErrorCode::NotFound { kind, name: name.to_string() }
}

/// Where a token is accepted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum TokenUse {
    /// In a hello or an `Authorization` header.
    Api,
    /// In a cookie.
    Session,
    /// In the URL of a stream.
    Ticket,
}
