//! Journal entries of the tenants workload.
//!
//! One administrator makes changes, one at a time, and numbers them from 1. A token or password is identified by the
//! change that made it. A message's id is that of the call that sends it.

use std::fmt;

use restante_proto::access::NamespaceQuotas;
use restante_proto::permission::Kind;

/// The user whose calls must all succeed. No change affects it, and no other user may manage what it uses.
pub const VICTIM: &str = "keeper";
/// The name that stands for all clients as the destination of a send.
pub const EVERYONE: &str = "*";

/// A client, a queue or a topic.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Resource(pub Kind, pub String);

impl fmt::Display for Resource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.0.name(), self.1)
    }
}

/// What the administrator or a tenant did or saw.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AccessEvent {
    /// The administrator started a change, which may take effect from now on.
    Changing {
        /// The namespace that it concerns.
        namespace: &'static str,
        /// The change.
        change: Change,
    },
    /// The last change has a definite result.
    Changed {
        /// Whether it was applied.
        is_applied: bool,
        /// A server that has applied this log index has applied the change.
        index: u64,
    },
    /// A tenant started a call.
    Calling {
        /// Identifies the call.
        call: u64,
        /// The token or password behind its login, also if that is a session or a ticket.
        credential: u64,
        /// What it attempts.
        attempt: Attempt,
        /// The log index that the server had applied when the connection was opened.
        opened: u64,
        /// The log index that the server must take into account.
        applied: u64,
    },
    /// A call has a definite outcome.
    Returned {
        /// The call.
        call: u64,
        /// Its outcome.
        verdict: AccessOutcome,
    },
    /// A listing contained a resource.
    Listed {
        /// The call.
        call: u64,
        /// The resource.
        resource: Resource,
    },
    /// A read or a consumer was shown a message.
    Shown {
        /// The call that read, or started the consumer.
        call: u64,
        /// The id in the message's payload.
        message: u64,
        /// The sender, according to the cluster.
        from: String,
    },
    /// The administrator has deleted everything in a namespace, and has waited for its usage to fall.
    Emptied {
        /// The namespace.
        namespace: &'static str,
        /// What it still counts against its storage quota.
        stored_bytes: u64,
    },
}

/// A change that the administrator makes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    /// Creates the namespace.
    CreateNamespace,
    /// Deletes the namespace.
    DeleteNamespace,
    /// Replaces the namespace's quotas.
    SetQuotas(NamespaceQuotas),
    /// Creates a resource.
    Create(Resource),
    /// Creates a role with these permissions.
    CreateRole(&'static str, Vec<&'static str>),
    /// Adds a permission to a role.
    Grant(&'static str, &'static str),
    /// Removes a permission from a role.
    Revoke(&'static str, &'static str),
    /// Creates a user with these roles.
    CreateUser(&'static str, Vec<&'static str>),
    /// Replaces a user's roles.
    SetRoles(&'static str, Vec<&'static str>),
    /// Disables or enables a user.
    SetDisabled(&'static str, bool),
    /// Deletes a user.
    DeleteUser(&'static str),
    /// Gives a user a new password.
    SetPassword(&'static str),
    /// Gives a user a token, which may expire this many milliseconds after the start of the run.
    CreateToken(&'static str, Option<u64>),
    /// Revokes the token that the change with this number has made.
    RevokeToken(u64),
}

impl Change {
    /// The user to whom the change gives a token or a password.
    pub fn credential_of(&self) -> Option<&'static str> {
        if let Self::SetPassword(user) | Self::CreateToken(user, _) = self { Some(user) } else { None }
    }
}

/// What a tenant attempts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Attempt {
    /// Logs in, or makes a session or a ticket.
    LogIn,
    /// Logs in to this namespace.
    Enter(&'static str),
    /// Opens a producer under this name.
    SendAs(String),
    /// Sends a message.
    Send {
        /// The sender's name.
        from: String,
        /// The destination.
        to: Resource,
        /// The client that the `reply-to` header names.
        reply_to: Option<&'static str>,
    },
    /// Creates a resource.
    Create(Resource),
    /// Deletes a resource.
    Delete(Resource),
    /// Asks for a resource's statistics.
    Describe(Resource),
    /// Lists the resources of a kind.
    List(Kind),
    /// Reads a resource's messages without consuming them.
    Read(Resource),
    /// Consumes a resource's messages.
    Consume(Resource),
    /// Finds out whether a connection is still served, which may be consuming from a resource.
    Stay(Option<Resource>),
    /// Subscribes a client or a queue to a filter.
    Subscribe(Resource, &'static str),
    /// Makes the second queue the dead-letter queue of the first.
    DeadLetterTo(Resource, Resource),
    /// Moves the messages of the first queue to the second.
    Redrive(Resource, Resource),
    /// Asks for a server's status.
    Status,
    /// Creates a user.
    Administer,
    /// Uses an id that the user was given, in the way that is described.
    UseOwn(&'static str),
    /// Uses another user's ids, which are described. It counts as allowed if a reply shows that they exist.
    UseForeign(&'static str),
}

/// How a server answered an [`Attempt`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AccessOutcome {
    /// It succeeded.
    Allowed,
    /// It was permitted, but its client or queue does not exist.
    Missing,
    /// It was permitted, but its idempotency key belongs to another message.
    KeyTaken,
    /// It was permitted, but failed for this other reason.
    Failed(String),
    /// The user lacks a permission.
    Denied,
    /// The credential is not valid.
    Unauthenticated,
    /// The namespace has reached a quota.
    Limited,
}
