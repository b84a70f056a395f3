//! What namespaces and users store, and their shares of the cluster's limits.
//!
//! Every stored object is charged to an **account**: one user in one namespace, or the namespace itself. A message is
//! charged to the account of the inbox, queue or retained topic that holds it.
//!
//! No account can use up a limit for the others. If the cluster has several namespaces, each may hold a [`share`] of what
//! the others leave. A user who is not an administrator may hold a share of what the other users leave of that.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::request::query::Page;
use crate::security::auth::{Actor, UserKind};
use crate::{Name, Quotas, limits};

/// How much of `available` one namespace or user may hold: three quarters, rounded up.
pub fn share(available: u64) -> u64 {
    available - available / 4
}

/// A kind of stored object. Deleting a user or a namespace removes its objects in this order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "kebab-case")]
pub enum Resource {
    /// MQTT sessions with their wills.
    Sessions,
    /// Open producers.
    Producers,
    /// Consumers of queues.
    Consumers,
    /// Reply inboxes with their messages.
    ReplyInboxes,
    /// Subscriptions of inboxes and queues.
    Subscriptions,
    /// Settings that name another dead-letter queue than the default one.
    DeadLetterRoutes,
    /// Schedules, and the releases of applications that declare them.
    Schedules,
    /// Named cursors.
    Cursors,
    /// Clients with the messages of their inboxes.
    Clients,
    /// Queues with their messages and results.
    Queues,
    /// The logs of retained topics.
    RetainedTopics,
    /// Topics, without their logs.
    Topics,
    /// The last values of topics, which MQTT calls retained messages.
    LastValues,
    /// Idempotency keys, by sender.
    IdempotencyKeys,
    /// Delayed messages. The bytes of those for an inbox or a queue are counted there.
    DelayedMessages,
    /// Stored users.
    Users,
    /// Roles that are not built in.
    Roles,
    /// API tokens.
    Tokens,
    /// The results of the last hour's operations, which deduplicate retries.
    OperationResults,
}

impl Resource {
    /// Every kind, in order.
    pub const ALL: [Self; 19] = [
        Self::Sessions,
        Self::Producers,
        Self::Consumers,
        Self::ReplyInboxes,
        Self::Subscriptions,
        Self::DeadLetterRoutes,
        Self::Schedules,
        Self::Cursors,
        Self::Clients,
        Self::Queues,
        Self::RetainedTopics,
        Self::Topics,
        Self::LastValues,
        Self::IdempotencyKeys,
        Self::DelayedMessages,
        Self::Users,
        Self::Roles,
        Self::Tokens,
        Self::OperationResults,
    ];

    /// The kind's name in the CLI and in JSON.
    pub fn name(self) -> &'static str {
        match self {
            Self::Sessions => "sessions",
            Self::Producers => "producers",
            Self::Consumers => "consumers",
            Self::ReplyInboxes => "reply-inboxes",
            Self::Subscriptions => "subscriptions",
            Self::DeadLetterRoutes => "dead-letter-routes",
            Self::Schedules => "schedules",
            Self::Cursors => "cursors",
            Self::Clients => "clients",
            Self::Queues => "queues",
            Self::RetainedTopics => "retained-topics",
            Self::Topics => "topics",
            Self::LastValues => "last-values",
            Self::IdempotencyKeys => "idempotency-keys",
            Self::DelayedMessages => "delayed-messages",
            Self::Users => "users",
            Self::Roles => "roles",
            Self::Tokens => "tokens",
            Self::OperationResults => "operation-results",
        }
    }

    /// Whether objects of this kind act for their user, and so are deleted with it. The others stay.
    pub fn ends_with_user(self) -> bool {
        self <= Self::Cursors
    }

    /// Whether [`Operation::DeleteObjects`](crate::request::operation::Operation::DeleteObjects) accepts this kind. Users, roles
    /// and tokens have operations of their own, and the results of operations take no storage and expire.
    pub fn is_deletable(self) -> bool {
        self <= Self::DelayedMessages
    }

    /// The maximum number of objects in the cluster, if there is one.
    pub fn cluster_limit(self, quotas: &Quotas) -> Option<u64> {
        Some(match self {
            Self::Producers => limits::PRODUCERS_MAX,
            Self::Consumers => limits::CONSUMERS_MAX,
            Self::ReplyInboxes => limits::REPLY_INBOXES_MAX,
            Self::Schedules => limits::SCHEDULES_MAX,
            Self::Cursors => limits::CURSORS_MAX,
            Self::Clients => quotas.clients,
            Self::Queues => limits::QUEUES_MAX,
            Self::Topics => limits::TOPICS_MAX,
            Self::LastValues => limits::LAST_VALUES_MAX,
            Self::OperationResults => limits::REQUEST_RESULTS_MAX,
            _ => return None,
        })
    }

    /// The maximum number of objects in a namespace with a storage quota of `storage_bytes`. It applies to the kinds
    /// that are needed to free storage, and therefore do not count against that quota.
    pub fn namespace_limit(self, storage_bytes: u64) -> Option<u64> {
        match self {
            Self::Producers | Self::Consumers => Some((storage_bytes / 1024).max(1024)),
            Self::OperationResults => Some((storage_bytes / 128).max(limits::RESERVED_RESULTS)),
            _ => None,
        }
    }
}

/// The user of an account.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct AccountUser {
    /// The user's name.
    pub name: Name,
    /// The id of a stored user, or `None` for a user of an identity provider.
    pub id: Option<u64>,
    /// Whether the user is an administrator of the cluster from another namespace.
    pub is_foreign: bool,
}

impl AccountUser {
    /// The user whose account `actor` is charged to, or `None` for the namespace's own account.
    pub fn of(actor: &Actor) -> Option<Self> {
        let subject = actor.subject.as_ref()?;
        let id = if let UserKind::Stored(id) = subject.kind { Some(id) } else { None };
        Some(Self { name: subject.name.clone(), id, is_foreign: subject.namespace != actor.namespace })
    }
}

/// Identifies an object among those of its kind and account. Its parts have no meaning for clients.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ObjectKey(pub u64, pub Option<Name>);

/// A question about the usage of the caller's namespace. Each is answered by the [`UsageAnswer`] of the same name. Only
/// an administrator sees other accounts than its own.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum UsageQuery {
    /// The totals of the namespace, which are the sums over its accounts.
    Namespace,
    /// Lists the accounts that hold anything: that of the namespace, and then the users by name.
    Accounts {
        /// Start after the account with this [`AccountUsage::user`].
        after: Option<Option<AccountUser>>,
        /// Maximum number of results.
        limit: u32,
    },
    /// Lists the objects of one kind and account. Delayed messages are listed by
    /// [`Query::Scheduled`](crate::request::query::Query::Scheduled) instead, and the results of operations are not listed.
    Objects {
        /// The account's user.
        user: Option<AccountUser>,
        /// The kind.
        resource: Resource,
        /// Start after this object.
        after: Option<ObjectKey>,
        /// Maximum number of results.
        limit: u32,
    },
}

/// The answer to a [`UsageQuery`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum UsageAnswer {
    /// The totals of the namespace.
    Namespace(Usage),
    /// A page of accounts.
    Accounts(Page<AccountUsage>),
    /// A page of objects.
    Objects(Page<StoredObject>),
}

/// What a namespace or an account holds.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Usage {
    /// The sum of the bytes of all kinds.
    pub stored_bytes: u64,
    /// How many bytes it may hold, given what others hold now.
    pub storage_limit: Option<u64>,
    /// The kinds of which it holds any.
    pub kinds: Vec<ResourceUsage>,
}

/// The objects of one kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ResourceUsage {
    /// The kind.
    pub kind: Resource,
    /// Their number.
    pub count: u64,
    /// What they count against storage quotas, in bytes.
    pub bytes: u64,
    /// How many there may be, given what others hold now.
    pub limit: Option<u64>,
}

/// One account.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccountUsage {
    /// Its user. The account without one holds users, roles, tokens, the subscriptions of shared groups, and whatever
    /// was created while authentication was off.
    pub user: Option<AccountUser>,
    /// Whether that user was deleted.
    pub is_deleted: bool,
    /// What it holds. Its limits are `None` unless it is held to a user's share.
    pub usage: Usage,
    /// Number of its subscriptions and dead-letter routes that lack a permission.
    pub suspended_objects: u64,
    /// Number of due messages that are held back because the user has lost the permission to send them.
    pub suspended_messages: u64,
}

/// One object of an account.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredObject {
    /// Identifies it for paging and deleting.
    pub key: ObjectKey,
    /// Its name, or that of the client, queue, topic or user that it belongs to.
    pub name: Name,
    /// The filter of a subscription, the name of a cursor, or the target of a dead-letter route.
    pub detail: Option<Name>,
    /// What it counts against storage quotas, in bytes.
    pub bytes: u64,
    /// Whether it has no effect, because its user lacks a permission.
    pub is_suspended: bool,
}

/// Whom a limit applies to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum LimitScope {
    /// The whole cluster.
    Cluster,
    /// The caller's namespace.
    Namespace,
    /// The caller's user.
    User,
    /// Another user, who created the destination or the sending client, or a destination of an administrator.
    Owner,
}

/// A request needs more than is left of a shared limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub struct ShareExceeded {
    /// The kind of object that is counted, or `None` for bytes of storage.
    pub resource: Option<Resource>,
    /// Who has reached the limit.
    pub scope: LimitScope,
    /// How much they may hold now.
    pub limit: u64,
}

impl fmt::Display for ShareExceeded {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let holder = match self.scope {
            LimitScope::Cluster => "the cluster's limit",
            LimitScope::Namespace => "the namespace's share",
            LimitScope::User => "the user's share",
            LimitScope::Owner => "the destination's share",
        };
        let unit = self.resource.map_or("bytes of storage", Resource::name).replace('-', " ");
        write!(
            f,
            "this would exceed {holder} of {} {unit}; see who holds them with `restante usage`, and free some",
            self.limit
        )
    }
}
