//! The objects that outlast the connections of their users, and who owns them.
//!
//! A user who repeats the command that has made a shared object becomes one more of its owners. The object works while it may act
//! for any of them.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::messaging::sharing::Address;
use crate::routing::{Binding, BindingTarget};
use crate::types::Name;

/// An object that other users may depend on. Listings have this order.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum SharedObject {
    /// A subscription that no MQTT session or bridge has made.
    Subscription {
        /// The inbox or queue.
        subscriber: Address,
        /// The topic or filter.
        filter: Name,
    },
    /// A binding.
    Binding(Binding),
    /// The schedule with this name.
    Schedule(Name),
    /// The route from an inbox or a queue to the dead-letter queue that a user has chosen for it.
    DeadLetterQueue(Address),
    /// The route from the queue with this name to its dead-letter exchange.
    DeadLetterExchange(Name),
    /// An exchange, with the route to its alternate exchange.
    Exchange(Name),
    /// A queue that is not exclusive. Its owner is charged for its messages.
    Queue(Name),
    /// A topic. Its owner is charged for its retained messages.
    Topic(Name),
    /// A bridge, or the end of another cluster's bridge, with the subscriptions that feed it. It acts for its one owner.
    Bridge(Name),
}

impl SharedObject {
    /// The name of its kind in the CLI and in JSON.
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Subscription { .. } => "subscription",
            Self::Binding(_) => "binding",
            Self::Schedule(_) => "schedule",
            Self::DeadLetterQueue(_) => "dead_letter_queue",
            Self::DeadLetterExchange(_) => "dead_letter_exchange",
            Self::Exchange(_) => "exchange",
            Self::Queue(_) => "queue",
            Self::Topic(_) => "topic",
            Self::Bridge(_) => "bridge",
        }
    }

    /// Whether it is deleted with its last owner. Any other object stays, and keeps its messages.
    pub fn ends_with_owners(&self) -> bool {
        matches!(self, Self::Subscription { .. } | Self::Binding(_) | Self::Schedule(_) | Self::DeadLetterQueue(_))
    }
}

impl fmt::Display for SharedObject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Subscription { subscriber, filter } => write!(f, "subscription of {subscriber} to {filter}"),
            Self::Binding(Binding { source, target, key, .. }) => {
                let kind = if let BindingTarget::Queue(_) = target { "queue" } else { "exchange" };
                write!(f, "binding of {kind} {} to {source} with key {key:?}", target.name())
            }
            Self::Schedule(name) => write!(f, "schedule {name}"),
            Self::DeadLetterQueue(of) => write!(f, "dead-letter queue route of {of}"),
            Self::DeadLetterExchange(of) => write!(f, "dead-letter exchange route of queue {of}"),
            Self::Exchange(name) => write!(f, "exchange {name}"),
            Self::Queue(name) => write!(f, "queue {name}"),
            Self::Topic(name) => write!(f, "topic {name}"),
            Self::Bridge(name) => write!(f, "bridge {name}"),
        }
    }
}

/// One owner of a subscription, a binding, a schedule or another shared object.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ObjectOwner {
    /// The user, or `null` for the namespace itself, which owns what was made without authentication.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>, required))]
    pub user: Option<Name>,
    /// Whether the object can act for this owner now. It cannot if the owner is disabled, lacks a permission, or has not adopted
    /// another user's edit. A queue, a topic and an exchange without an alternate need no permission.
    pub is_active: bool,
}

impl ObjectOwner {
    /// The names of the users among `owners`, separated by commas. One that is not active is marked.
    pub fn list(owners: &[Self]) -> String {
        let mark = |owner: &Self| if owner.is_active { "" } else { " (inactive)" };
        let names = owners.iter().filter_map(|owner| Some(format!("{}{}", owner.user.as_ref()?, mark(owner))));
        Vec::from_iter(names).join(", ")
    }
}

/// A [`SharedObject`] with its owners.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ownership {
    /// The object.
    pub object: SharedObject,
    /// Its owners. The first is charged for it.
    pub owners: Vec<ObjectOwner>,
}

impl Ownership {
    /// Whether the object works if `user` has no permissions.
    pub fn works_without(&self, user: &str) -> bool {
        let needs_no_permission = matches!(self.object, SharedObject::Queue(_) | SharedObject::Topic(_));
        needs_no_permission || self.owners.iter().any(|it| it.is_active && it.user.as_deref() != Some(user))
    }

    /// Whether the object works now.
    pub fn works(&self) -> bool {
        self.owners.iter().any(|owner| owner.is_active)
    }
}

/// A shared object with its owners, in words.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(as = SharedObject))]
pub struct ShownObject {
    /// `subscription`, `binding`, `schedule`, `dead_letter_queue`, `dead_letter_exchange`, `exchange`, `queue`, `topic` or `bridge`.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub kind: &'static str,
    /// The object in words.
    pub description: String,
    /// Its owners. The first is charged for it.
    pub owners: Vec<ObjectOwner>,
    /// Whether it is deleted with its last owner.
    pub ends_with_owners: bool,
}

impl From<Ownership> for ShownObject {
    fn from(Ownership { object, owners }: Ownership) -> Self {
        Self {
            kind: object.kind(),
            description: object.to_string(),
            owners,
            ends_with_owners: object.ends_with_owners(),
        }
    }
}
