//! Namespaces, users, tokens and owners.

use std::sync::Arc;

use restante_proto::limits::usage::AccountUser;
use restante_proto::security::access::{NamespaceQuotas, TokenKind};
use restante_proto::security::auth::{Actor, Subject, TokenHash};
use restante_proto::{Id, Name, NamespaceId, RequestId, Timestamp, limits};

use crate::permissions::built_in_roles;
use crate::{Grant, Kept, Table};

/// A tenant.
#[derive(Debug, Clone)]
pub struct Namespace {
    /// Its name.
    pub name: Name,
    /// Its limits.
    pub quotas: NamespaceQuotas,
    /// Whether its topics and `amq.topic` meet.
    pub crosses_topics: bool,
    /// Number of its publishes and dead letters that have had no target.
    pub unroutable: u64,
    /// Its stored users.
    pub users: Table<Name, User>,
    /// When its users were deleted.
    pub deleted_users: Deletions,
    /// Its roles, including the built-in ones.
    pub roles: Table<Name, Vec<Grant>>,
    /// Its topics. A retained one also has a [`Destination`](crate::Destination).
    pub topics: Table<Name, Id>,
    /// The last value of each topic, which MQTT calls its retained message.
    pub last_values: Table<Name, Kept>,
    /// Who last created a topic of each name.
    pub topic_owners: Table<Name, Owner>,
    /// Who last changed the last value of each topic.
    pub last_value_owners: Table<Name, Owner>,
    /// Its policies, by precedence.
    pub policies: Vec<restante_proto::routing::Policy>,
    /// The type of a durable, shared queue that is declared without one.
    pub default_queue_type: restante_proto::routing::QueueType,
    /// Set while its queues get a change of the policies, with the last queue that has got it.
    pub policies_applied_up_to: Option<Option<Name>>,
}

impl Namespace {
    pub(crate) fn new(name: Name) -> Self {
        let quotas = Default::default();
        let users = Default::default();
        let deleted_users = Default::default();
        let topics = Default::default();
        let last_values = Default::default();
        let topic_owners = Default::default();
        let last_value_owners = Default::default();
        Self {
            name,
            quotas,
            crosses_topics: false,
            unroutable: 0,
            users,
            deleted_users,
            roles: built_in_roles(),
            topics,
            last_values,
            topic_owners,
            last_value_owners,
            policies: Vec::new(),
            default_queue_type: Default::default(),
            policies_applied_up_to: None,
        }
    }
}

/// When users or namespaces were deleted.
#[derive(Debug, Clone, Default)]
pub struct Deletions {
    /// Every deletion, oldest first.
    pub all: Vec<(Name, Timestamp)>,
    /// When an earlier namespace of the same name was deleted, with all its users.
    pub floor: Timestamp,
}

impl Deletions {
    /// The latest time at which `name` may have been deleted. A deletion that is no longer recent counts for every name.
    pub fn latest(&self, name: &Name) -> Timestamp {
        let counted =
            self.all.iter().rev().enumerate().filter(|(age, (of, _))| of == name || *age >= limits::TOMBSTONES_MAX);
        counted.map(|(_, (_, at))| *at).fold(self.floor, Ord::max)
    }
}

/// A stored user.
#[derive(Debug, Clone, Default)]
pub struct User {
    /// The id of the command that created it.
    pub id: Id,
    /// Its roles, in name order.
    pub roles: Vec<Name>,
    /// Whether it is locked out.
    pub disabled: bool,
    /// The hash of its password, and the id of the command that set it.
    pub password: Option<(String, Id)>,
    /// The earliest time of issue of its certificates.
    pub certificates_from: Timestamp,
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

/// Who owns an object, and identifies its account: an actor without its roles.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Owner {
    /// The namespace that it acts in.
    pub namespace: NamespaceId,
    /// The user. `None` for the namespace itself, and without authentication.
    pub user: Option<AccountUser>,
}

impl Owner {
    /// The owner of what `actor` makes.
    pub fn of(actor: &Actor) -> Self {
        Self { namespace: actor.namespace, user: AccountUser::of(actor) }
    }

    /// The namespace's own account.
    pub fn of_namespace(namespace: NamespaceId) -> Self {
        Self { namespace, user: None }
    }

    /// Whether it may use a cursor, a session or a reply inbox of `owner`. Those are only kept from other users.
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
