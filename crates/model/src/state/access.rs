//! Namespaces, users, tokens and owners.

use std::sync::Arc;

use restante_proto::access::{NamespaceQuotas, TokenKind};
use restante_proto::auth::{Actor, Subject, TokenHash};
use restante_proto::{Id, Name, NamespaceId, RequestId, Timestamp};

use crate::permissions::built_in_roles;
use crate::{Grant, Kept, Table};

/// A tenant.
#[derive(Debug, Clone)]
pub struct Namespace {
    /// Its name.
    pub name: Name,
    /// Its limits.
    pub quotas: NamespaceQuotas,
    /// Its stored users.
    pub users: Table<Name, User>,
    /// Its roles, including the built-in ones.
    pub roles: Table<Name, Vec<Grant>>,
    /// Its topics. A retained one also has a [`Destination`](crate::Destination).
    pub topics: Table<Name, Id>,
    /// The last value of each topic, which MQTT calls its retained message.
    pub last_values: Table<Name, Kept>,
}

impl Namespace {
    pub(crate) fn new(name: Name) -> Self {
        let (quotas, users, topics, last_values) = Default::default();
        Self { name, quotas, users, roles: built_in_roles(), topics, last_values }
    }
}

/// A stored user.
#[derive(Debug, Clone, Default)]
pub struct User {
    /// Its roles, in name order.
    pub roles: Vec<Name>,
    /// Whether it is locked out.
    pub disabled: bool,
    /// The hash of its password, and the id of the command that set it.
    pub password: Option<(String, Id)>,
    /// When it was created.
    pub created_at: Timestamp,
}

/// An API token, a console session or a ticket.
#[derive(Debug, Clone)]
pub struct Token {
    /// The hash of its secret.
    pub hash: TokenHash,
    /// The user that it authenticates.
    pub subject: Arc<Subject>,
    /// What it stands for.
    pub kind: TokenKind,
    /// The id of the command that added it.
    pub added_by: Id,
    /// When it was added.
    pub created_at: Timestamp,
    /// When it stops being accepted.
    pub expires_at: Option<Timestamp>,
}

/// Who owns a producer, a consumer, a cursor, a reply inbox or a request id: an actor without its roles.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Owner {
    /// The namespace that it acts in.
    pub namespace: NamespaceId,
    /// The user's own namespace and name. `None` without authentication.
    pub user: Option<(NamespaceId, Name)>,
    /// Whether the user belongs to an identity provider.
    pub is_external: bool,
}

impl Owner {
    /// The owner of what `actor` makes.
    pub fn of(actor: &Actor) -> Self {
        let subject = actor.subject.as_deref();
        Self {
            namespace: actor.namespace,
            user: subject.map(|it| (it.namespace, it.name.clone())),
            is_external: subject.is_some_and(|it| it.claimed_roles.is_some()),
        }
    }

    /// Whether it may use a cursor or a reply inbox of `owner`. Those are only kept from other users.
    pub fn may_use(&self, owner: &Self) -> bool {
        self == owner || self.user.is_none() || owner.user.is_none()
    }
}

/// Identifies a request. Different owners may use the same request id.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct RequestKey {
    /// Who made the request.
    pub owner: Owner,
    /// The name that a consumer asked for. Without a user or a namespace, the id alone counts.
    pub source: Option<String>,
    /// The request id.
    pub id: RequestId,
}
