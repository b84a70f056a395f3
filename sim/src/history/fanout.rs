//! Journal types for fan-out sends and subscriptions.

/// The recipients of a fan-out send.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Recipients {
    /// All of these clients, atomically.
    Clients(Vec<String>),
    /// The topic's subscribers, and clients with a matching filter.
    Topic(String),
    /// Every registered client.
    Broadcast,
}

/// A change to a client's subscriptions or inbox settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ClientChange {
    /// Subscribe to a topic.
    Subscribe(String),
    /// Unsubscribe from a topic.
    Unsubscribe(String),
    /// Subscribe to all topics that match a filter.
    SubscribeFilter(String),
    /// Remove a filter subscription.
    UnsubscribeFilter(String),
    /// Configure the inbox.
    SetInbox {
        /// Whether a full inbox drops its oldest messages.
        drop_oldest: bool,
        /// Number of acked messages to retain.
        retain: u32,
    },
}

/// Why a fan-out send was rejected.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FanoutRejection {
    /// Some named recipients cannot accept the message.
    BadRecipients {
        /// Names that are not registered.
        unknown: Vec<String>,
        /// Names whose inboxes are full.
        full: Vec<String>,
    },
    /// A mandatory publish matched no subscription.
    NoSubscribers,
    /// A subscriber that rejects publishes when it is full was full.
    SubscriberFull,
    /// The sender's inbox has no capacity for the delivery receipt.
    ReceiptInboxFull,
    /// The send never left the client's process, or its producer was closed.
    NotSent,
    /// Any other error, with its message.
    Other(String),
}
