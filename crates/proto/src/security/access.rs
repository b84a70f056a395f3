//! Changes to, and reads of, users, roles, tokens and namespaces.
//!
//! Users, roles and tokens are those of the namespace that the request acts in.

use serde::{Deserialize, Serialize};

use crate::release::{v0_4, v0_5};
use crate::request::query::Page;
use crate::security::auth::{Login, TokenHash, TokenId};
use crate::security::ownership::{Ownership, SharedObject};
use crate::security::permission::Permission;
use crate::time::Timestamp;
use crate::types::Name;

/// The built-in role that has the `admin` permission, and the user that a cluster starts with.
pub const ADMIN: &str = "admin";
/// The name under which Mosquitto's user `admin` is imported. No name in a password file has a colon.
pub const IMPORTED_ADMIN: &str = "mosquitto:admin";
/// The name under which RabbitMQ's user `admin` is imported into the default namespace. It logs in as `admin` over AMQP and at `/api`.
/// The name has no colon, which HTTP's basic authentication could not express.
pub const IMPORTED_AMQP_ADMIN: &str = "admin@rabbitmq";
/// The built-in role that may do everything with clients, queues and topics, but not administer.
pub const APP: &str = "app";
/// The built-in role that may see everything except messages, users and tokens, and change nothing.
pub const MONITOR: &str = "monitor";

/// What the deletion of a user ends only on request.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AlsoDeleted {
    /// The subscriptions, bindings and schedules that have no other owner.
    pub objects: bool,
    /// The delayed messages and jobs that the user has sent.
    pub delayed_messages: bool,
}

/// A change to users, roles, tokens or namespaces. It returns [`Outcome::Done`](crate::request::operation::Outcome::Done).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum AccessChange {
    /// Creates a user without a password.
    CreateUser {
        /// The user's name.
        user: Name,
        /// Its roles, which must exist.
        roles: Vec<Name>,
    },
    /// Changes a user.
    UpdateUser {
        /// The user's name.
        user: Name,
        /// The change to its roles.
        roles: Option<ListChange<Name>>,
        /// Whether it is locked out. Its credentials are kept.
        disabled: Option<bool>,
    },
    /// Deletes a user with its tokens and the objects that [end with it](crate::limits::usage::Resource::ends_with_user).
    /// It fails with [`ErrorCode::InUse`](crate::ErrorCode::InUse) if that would end a subscription, a binding or a schedule which `also`
    /// does not cover.
    DeleteUser {
        /// The user's name.
        user: Name,
        /// What may end with the user.
        #[serde(default, with = "v0_5")]
        also: AlsoDeleted,
    },
    /// Creates a role.
    CreateRole {
        /// The role's name.
        role: Name,
        /// Its permissions.
        permissions: Vec<Permission>,
    },
    /// Changes a role that is not built in.
    UpdateRole {
        /// The role's name.
        role: Name,
        /// The change to its permissions.
        permissions: ListChange<Permission>,
    },
    /// Deletes a role that is not built in and that no user has.
    DeleteRole {
        /// The role's name.
        role: Name,
    },
    /// Deletes a token. The sessions and tickets that were made from it end too.
    RevokeToken {
        /// The token's id.
        token: TokenId,
    },
    /// Creates a namespace.
    CreateNamespace {
        /// Its name, which has the form of a server's.
        namespace: Name,
        /// Its quotas.
        quotas: Vec<NamespaceQuota>,
    },
    /// Changes some quotas of a namespace.
    UpdateNamespace {
        /// The namespace's name.
        namespace: Name,
        /// The changes.
        quotas: Vec<NamespaceQuota>,
    },
    /// Deletes a namespace with its users, roles and tokens. Large contents are removed over several log entries.
    DeleteNamespace {
        /// The namespace's name.
        namespace: Name,
        /// Whether its clients, queues and topics are deleted too. Otherwise it must have none.
        with_contents: bool,
    },
    /// Sets or removes a user's password. Proposed by a server that has hashed it.
    SetPasswordHash {
        /// The user's name.
        user: Name,
        /// The hash as a PHC string.
        hash: Option<String>,
    },
    /// Stores a token. Proposed by a server that has hashed it.
    AddToken {
        /// The token's hash.
        hash: TokenHash,
        /// What the token stands for.
        kind: TokenKind,
        /// When it stops being accepted.
        expires_at: Option<Timestamp>,
    },
    /// Gives the user [`ADMIN`] of the default namespace this token and the role [`ADMIN`], and creates or enables that
    /// user if necessary. Proposed by a server that has read the hash from its own disk.
    ///
    /// Each hash takes effect only once, so the token stays revoked even if its hash is still on a disk.
    InstallAdminToken {
        /// The token's hash.
        hash: TokenHash,
    },
    /// Creates a user with a password that was hashed elsewhere.
    ImportUser {
        /// The user's name.
        user: Name,
        /// Its roles, which must exist.
        roles: Vec<Name>,
        /// A hash in one of the formats of [`crate::security::password_hash`].
        hash: String,
    },
    /// Replaces a user's password with one that was hashed elsewhere.
    ImportPassword {
        /// The user's name.
        user: Name,
        /// A hash in one of the formats of [`crate::security::password_hash`].
        hash: String,
    },
    /// Turns the crossing between the topics of a namespace and its exchange `amq.topic` on or off.
    SetTopicCrossing {
        /// The namespace's name.
        namespace: Name,
        /// `true` to turn it on.
        enabled: bool,
    },
    /// Puts one user in the place of another among the owners of some objects: all of them, or none. It is rejected if an object
    /// would then have no owner for whom it may act. An object that is missing, or that `from` does not own, is left alone.
    HandOver {
        /// The name of the present owner, who may be disabled or deleted.
        from: Name,
        /// The name of a stored user.
        to: Name,
        /// At most [`HANDED_OVER_MAX`](crate::limits::HANDED_OVER_MAX) objects.
        objects: Vec<SharedObject>,
    },
}

/// A change to a set.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ListChange<T> {
    /// Replaces all items.
    Replace(Vec<T>),
    /// Adds the items that are missing.
    Add(Vec<T>),
    /// Removes items, all of which must be present, so that a misspelled revocation does not look like a success.
    Remove(Vec<T>),
}

/// What a token stands for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TokenKind {
    /// An API token of a stored user.
    Api {
        /// The user's name.
        user: Name,
        /// A note on what the token is for.
        description: String,
    },
    /// A browser's session. It ends with the login that started it.
    Session(Login),
    /// A short-lived token that may be put in a URL. A connection that was opened with it continues under this login.
    Ticket(Login),
}

/// The limits of a namespace. `None` means no limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct NamespaceQuotas {
    /// Whatever stores more than it frees is rejected while the namespace's `stored_bytes` is at least this.
    pub storage_bytes: Option<u64>,
    /// Maximum number of connections to each server.
    pub connections: Option<u64>,
    /// Maximum rate of sends and publishes through each server, in messages per second.
    pub messages_per_second: Option<u64>,
}

/// A change to one of the [`NamespaceQuotas`]. A limit is at least 1.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum NamespaceQuota {
    /// Sets [`NamespaceQuotas::storage_bytes`].
    StorageBytes(Option<u64>),
    /// Sets [`NamespaceQuotas::connections`].
    Connections(Option<u64>),
    /// Sets [`NamespaceQuotas::messages_per_second`].
    MessagesPerSecond(Option<u64>),
}

/// A question about users, roles, tokens or namespaces. Each is answered by the [`AccessAnswer`] of the same name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum AccessQuery {
    /// Lists users in name order.
    Users {
        /// Start after this name.
        after: Option<Name>,
        /// Maximum number of results.
        limit: u32,
    },
    /// Describes a user.
    User(Name),
    /// Lists roles in name order, including the built-in ones.
    Roles {
        /// Start after this name.
        after: Option<Name>,
        /// Maximum number of results.
        limit: u32,
    },
    /// Describes a role.
    Role(Name),
    /// Lists API tokens by user and id.
    Tokens {
        /// Only those of this user.
        user: Option<Name>,
        /// Start after this user and id.
        after: Option<(Name, TokenId)>,
        /// Maximum number of results.
        limit: u32,
    },
    /// Lists the namespaces that the caller may see, in name order: its own, or all if it may monitor the cluster.
    Namespaces {
        /// Start after this name.
        after: Option<Name>,
        /// Maximum number of results.
        limit: u32,
    },
    /// Describes a namespace that the caller may see.
    Namespace(Name),
    /// Describes the caller.
    Identity,
    /// Checks a permission without using it.
    Check {
        /// A stored user, or `None` for the caller.
        user: Option<Name>,
        /// The permission.
        permission: Permission,
    },
    /// Asks whether a user has exactly this hash, since no query returns a hash. It is answered by [`AccessAnswer::Check`].
    HasPasswordHash {
        /// The user's name.
        user: Name,
        /// A hash in one of the formats of [`crate::security::password_hash`].
        hash: String,
    },
    /// Lists shared objects with their owners, in the order of [`SharedObject`].
    Objects {
        /// Only those that a user of this name owns.
        user: Option<Name>,
        /// Start after this object.
        after: Option<SharedObject>,
        /// Maximum number of results. A page has at most [`HANDED_OVER_MAX`](crate::limits::HANDED_OVER_MAX).
        limit: u32,
    },
}

/// The answer to an [`AccessQuery`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum AccessAnswer {
    /// A page of users.
    Users(Page<UserInfo>),
    /// One user.
    User(UserInfo),
    /// A page of roles.
    Roles(Page<RoleInfo>),
    /// One role.
    Role(RoleInfo),
    /// A page of API tokens.
    Tokens(Page<TokenInfo>),
    /// A page of namespaces.
    Namespaces(Page<NamespaceInfo>),
    /// One namespace.
    Namespace(NamespaceInfo),
    /// The caller.
    Identity(Identity),
    /// Whether the user has the permission, or the hash.
    Check(bool),
    /// A page of shared objects.
    Objects(Page<Ownership>),
}

/// A stored user.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(as = User))]
pub struct UserInfo {
    /// The user's name.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub name: Name,
    /// Its roles, in name order.
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<String>))]
    pub roles: Vec<Name>,
    /// Whether it is locked out.
    pub disabled: bool,
    /// Whether it has a password.
    pub has_password: bool,
    /// When it was created.
    #[serde(with = "crate::json::rfc3339")]
    #[cfg_attr(feature = "openapi", schema(value_type = String, format = DateTime))]
    pub created_at: Timestamp,
}

/// A named set of permissions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(as = Role))]
pub struct RoleInfo {
    /// The role's name.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub name: Name,
    /// Its permissions.
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<String>))]
    pub permissions: Vec<Permission>,
    /// Whether every namespace has it. Such a role cannot be changed.
    pub built_in: bool,
}

/// An API token, without its secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenInfo {
    /// The token's id.
    pub id: TokenId,
    /// The user that it authenticates.
    pub user: Name,
    /// A note on what it is for.
    pub description: String,
    /// When it was created.
    pub created_at: Timestamp,
    /// When it stops being accepted.
    pub expires_at: Option<Timestamp>,
}

/// A namespace: a tenant's own names, users and quotas.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(as = Namespace))]
pub struct NamespaceInfo {
    /// The namespace's name.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub name: Name,
    /// Its limits.
    pub quotas: NamespaceQuotas,
    /// What counts against its storage quota, in bytes: each copy of a pending, delayed or retained message with 256
    /// bytes of overhead, its idempotency keys, and a fixed cost per object, such as a queue, a cursor or a user.
    pub stored_bytes: u64,
    /// Number of clients.
    pub clients: u64,
    /// Number of queues.
    pub queues: u64,
    /// Number of topics.
    pub topics: u64,
    /// Number of stored users.
    pub users: u64,
    /// Whether a publish to a topic also reaches the bindings of `amq.topic`, and the reverse. It is on in a new namespace, and off
    /// in one from before release 0.4.
    #[serde(default, with = "v0_4")]
    pub crosses_topics: bool,
    /// Number of its publishes and dead letters that reached no inbox, queue or retained topic. It is counted from feature level 4.
    #[serde(default, with = "v0_4")]
    pub unroutable: u64,
}

/// Who a caller is.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Identity {
    /// The user, or `None` if authentication is off.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>, required))]
    pub user: Option<Name>,
    /// The namespace that the caller acts in.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub namespace: Name,
    /// The user's roles.
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<String>))]
    pub roles: Vec<Name>,
    /// The permissions of those roles, with the user's name filled in.
    pub permissions: Vec<String>,
    /// Whether the caller may read the status and the metrics of the servers.
    pub monitors_cluster: bool,
    /// Whether the caller may administer servers, backups and all namespaces.
    pub administers_cluster: bool,
}
