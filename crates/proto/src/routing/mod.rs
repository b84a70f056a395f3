//! Exchanges, bindings, declared queues and connections: the replicated side of AMQP 0-9-1.

pub mod arguments;
pub mod dry_run;
pub mod headers;
pub mod layers;
#[cfg(feature = "patterns")]
mod pattern;
pub mod policy;
mod rules;
#[cfg(test)]
mod tests;

use serde::{Deserialize, Serialize};

pub use self::arguments::{Arguments, QueueRules, Value};
use self::dry_run::{DryRun, DryRunRequest};
pub use self::layers::{ArgumentLayers, ArgumentSource};
#[cfg(feature = "patterns")]
pub use self::pattern::NamePattern;
pub use self::policy::{AppliedPolicy, Policy, PolicyEffect, PolicyList, PolicyScope, PolicySubject};
pub use self::rules::check_publish;
use crate::messaging::sharing::WhenFull;
use crate::messaging::topic::is_topic;
use crate::queue::Tags;
use crate::release::v0_4;
use crate::security::ownership::ObjectOwner;
use crate::security::permission::Kind;
use crate::time::Timestamp;
use crate::types::{ConsumerId, Id, Name, Sequence};

/// Identifies a connection, and also the producer of its sends.
pub type ConnectionId = Id;

/// Starts the names that only the broker may give.
pub const RESERVED_PREFIX: &str = "amq.";
/// Starts the name of a queue that was declared without one.
pub const GENERATED_QUEUE_PREFIX: &str = "amq.gen-";
/// Starts the name of the exclusive queue behind a direct reply-to address. Any user who knows the name may send to it.
pub const REPLY_QUEUE_PREFIX: &str = "amq.rabbitmq.reply-to.";
/// The durable exchanges that every namespace has without storing them, in the order of their names.
pub const BUILT_IN_EXCHANGES: [(&str, ExchangeKind); 5] = [
    ("amq.direct", ExchangeKind::Direct),
    ("amq.fanout", ExchangeKind::Fanout),
    ("amq.headers", ExchangeKind::Headers),
    ("amq.match", ExchangeKind::Headers),
    (TOPIC_EXCHANGE, ExchangeKind::Topic),
];
/// The exchange that meets the topics. The name of a topic is its routing key there.
pub const TOPIC_EXCHANGE: &str = "amq.topic";
/// The type with which AMQP declares an exchange that [delays messages](ExchangeDeclaration::is_delayed).
pub const DELAYED_EXCHANGE_TYPE: &str = "x-delayed-message";

/// The argument of such an exchange that names its [`ExchangeKind`].
pub const DELAYED_KIND: &str = "x-delayed-type";

/// The argument of a binding that says what a publish does if its target is full: `skip` or `reject`.
pub const WHEN_FULL: &str = "x-when-full";

/// Whether `name` is a topic whose messages can cross to or from [`TOPIC_EXCHANGE`]. One that starts with `$` never does.
#[inline]
pub fn can_cross(name: &str) -> bool {
    !name.starts_with('$') && is_topic(name)
}

/// The ways in which the broker passes a message on for a user.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum RouteKind {
    /// From a topic to an inbox or a queue.
    Subscription,
    /// From an exchange to a queue.
    Binding,
    /// From a queue, through its dead-letter exchange, to other queues.
    DeadLetter,
}

/// Whether `queue` starts with [`REPLY_QUEUE_PREFIX`].
#[inline]
pub fn is_reply_queue(queue: &str) -> bool {
    queue.starts_with(REPLY_QUEUE_PREFIX)
}

/// How an exchange selects bindings for a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum ExchangeKind {
    /// Those whose key equals the routing key.
    Direct,
    /// All of them.
    Fanout,
    /// Those whose key is a matching pattern of words between dots. `*` stands for one word, and `#` for any number.
    Topic,
    /// Those whose arguments match the message's headers.
    Headers,
}

impl ExchangeKind {
    /// Every kind.
    pub const ALL: [Self; 4] = [Self::Direct, Self::Fanout, Self::Topic, Self::Headers];

    /// The kind's name in AMQP, in the CLI and in JSON.
    pub fn name(self) -> &'static str {
        match self {
            Self::Direct => "direct",
            Self::Fanout => "fanout",
            Self::Topic => "topic",
            Self::Headers => "headers",
        }
    }
}

/// The properties of an exchange, which every declaration must repeat.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExchangeDeclaration {
    /// How it routes.
    pub kind: ExchangeKind,
    /// Only compared, because every exchange is durable.
    pub durable: bool,
    /// Whether it is deleted with the last binding of which it is the source.
    pub auto_delete: bool,
    /// Whether clients are forbidden to publish to it.
    pub internal: bool,
    /// The exchange that routes the messages which match none of its bindings. The empty name is the default exchange.
    pub alternate: Option<String>,
    /// Whether a message that is published to it with the header [`x-delay`](headers::DELAY) is routed only after that delay.
    #[serde(default, with = "v0_4")]
    pub is_delayed: bool,
}

impl ExchangeDeclaration {
    /// A durable exchange with no other property, like the built-in ones.
    pub fn new(kind: ExchangeKind) -> Self {
        Self { kind, durable: true, auto_delete: false, internal: false, alternate: None, is_delayed: false }
    }

    /// Its type in AMQP.
    pub fn type_name(&self) -> &'static str {
        if self.is_delayed { DELAYED_EXCHANGE_TYPE } else { self.kind.name() }
    }

    /// Reads the type and the arguments of a declaration in AMQP. The result is durable, and neither auto-delete nor internal.
    ///
    /// # Errors
    /// [`RoutingError::InvalidArgument`] for an unknown type, whose argument is `type`, or for a wrong argument.
    pub fn of_type(type_name: &str, given: &Arguments) -> Result<Self, RoutingError> {
        let is_delayed = type_name == DELAYED_EXCHANGE_TYPE;
        let kind = if is_delayed { given.get(DELAYED_KIND).and_then(Value::as_text) } else { Some(type_name) };
        let kind =
            ExchangeKind::ALL.into_iter().find(|it| Some(it.name()) == kind).ok_or_else(|| match is_delayed {
                true => arguments::invalid(DELAYED_KIND, "it must be direct, fanout, topic or headers"),
                false => arguments::invalid("type", "it must be direct, fanout, topic, headers or x-delayed-message"),
            })?;
        let alternate = match given.get(arguments::ALTERNATE_EXCHANGE) {
            None => None,
            Some(Value::Text(alternate)) => Some(alternate.clone()),
            Some(_) => return Err(arguments::invalid(arguments::ALTERNATE_EXCHANGE, "use a string")),
        };
        Ok(Self { alternate, is_delayed, ..Self::new(kind) })
    }

    /// Its arguments in AMQP.
    pub fn arguments(&self) -> Arguments {
        let alternate = self.alternate.as_deref().map(|name| (arguments::ALTERNATE_EXCHANGE, name));
        let all = alternate.into_iter().chain(self.is_delayed.then_some((DELAYED_KIND, self.kind.name())));
        all.map(|(name, text)| (name.to_owned(), Value::Text(text.to_owned()))).collect()
    }
}

/// Where a binding leads.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum BindingTarget {
    /// A queue.
    Queue(Name),
    /// Another exchange.
    Exchange(Name),
}

impl BindingTarget {
    /// The name of the queue or the exchange.
    pub fn name(&self) -> &Name {
        let (Self::Queue(name) | Self::Exchange(name)) = self;
        name
    }

    /// Its kind in a permission.
    pub fn kind(&self) -> Kind {
        match self {
            Self::Queue(_) => Kind::Queue,
            Self::Exchange(_) => Kind::Exchange,
        }
    }
}

/// A rule by which an exchange passes messages on. All fields together identify it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Binding {
    /// The exchange.
    pub source: Name,
    /// What receives the messages.
    pub target: BindingTarget,
    /// The routing key or pattern: 0 to 255 bytes.
    pub key: String,
    /// [`WHEN_FULL`], and for a headers exchange `x-match` and the headers to match.
    pub arguments: Arguments,
}

impl Binding {
    /// The policy that its [`WHEN_FULL`] argument asks for.
    ///
    /// # Errors
    /// [`RoutingError::InvalidArgument`] for an unknown value.
    pub fn when_full(&self) -> Result<Option<WhenFull>, RoutingError> {
        let parse = |value: &Value| {
            let policy = [WhenFull::Skip, WhenFull::Reject].into_iter().find(|it| value.as_text() == Some(it.name()));
            policy.ok_or_else(|| arguments::invalid(WHEN_FULL, "it must be skip or reject"))
        };
        self.arguments.get(WHEN_FULL).map(parse).transpose()
    }
}

/// The value of `x-queue-type`. Every queue is replicated, so the type only chooses defaults.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum QueueType {
    /// It has no defaults.
    #[default]
    Classic,
    /// It has [the defaults of RabbitMQ's quorum queues](QueueRules::has_quorum_defaults).
    Quorum,
}

impl QueueType {
    /// The type's name in AMQP, in the CLI and in JSON.
    pub fn name(self) -> &'static str {
        match self {
            Self::Classic => "classic",
            Self::Quorum => "quorum",
        }
    }

    /// The type with this [name](Self::name).
    pub fn named(name: &str) -> Option<Self> {
        [Self::Classic, Self::Quorum].into_iter().find(|it| it.name() == name)
    }
}

/// The properties of a declared queue, which every declaration must repeat.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueueDeclaration {
    /// Only compared, because every queue is durable.
    pub durable: bool,
    /// Whether it is deleted when its last consumer leaves.
    pub auto_delete: bool,
    /// Whether only the declaring connection may use it. It is deleted with that connection.
    pub exclusive: bool,
    /// The arguments from which its [`QueueRules`] follow.
    pub arguments: Arguments,
}

/// What is known about the client of a connection. Each text has at most 255 bytes and no control characters.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConnectionLabel {
    /// The name that its application has given it, or empty.
    pub name: String,
    /// Its library and that library's version.
    pub product: String,
    /// Its network address.
    pub peer: String,
}

/// A change to exchanges, bindings, declared queues or connections.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RoutingChange {
    /// Opens a connection and its producer. Only a server proposes it, for a socket that it holds.
    OpenConnection {
        /// That server.
        server: Name,
        /// How listings show it.
        label: ConnectionLabel,
    },
    /// Ends a connection with its producer, its consumers and its exclusive queues. Succeeds if it has ended already.
    CloseConnection(ConnectionId),
    /// Stops leasing to a consumer of the connection. It keeps its leases, but no longer counts as a consumer of its queue.
    CancelConsumer(ConsumerId),
    /// Creates an exchange, unless an equivalent one exists.
    DeclareExchange {
        /// Its name.
        name: Name,
        /// Its properties.
        declaration: ExchangeDeclaration,
    },
    /// Deletes an exchange, and the bindings from and to it.
    DeleteExchange {
        /// Its name.
        name: Name,
        /// Fails if it is the source of a binding.
        if_unused: bool,
    },
    /// Adds a binding, unless it exists.
    Bind(Binding),
    /// Removes a binding.
    Unbind(Binding),
    /// Creates a queue, unless an equivalent one exists. Either way, the queue counts as used.
    DeclareQueue {
        /// Its name.
        name: Name,
        /// Its properties.
        declaration: QueueDeclaration,
    },
    /// Counts a queue as used, so that it does not expire.
    TouchQueue(Name),
    /// Replaces the arguments that an operator has set on a declared queue. They override its own, and are never compared.
    OverrideArguments {
        /// The queue.
        name: Name,
        /// The arguments.
        overrides: Arguments,
    },
    /// Removes the ready messages of a queue.
    PurgeQueue(Name),
    /// Deletes a queue, and the bindings to it.
    DeleteQueue {
        /// Its name.
        name: Name,
        /// Fails if it has a consumer.
        if_unused: bool,
        /// Fails if it has a ready message.
        if_empty: bool,
    },
    /// Adds a policy, or replaces the one with its name. Existing queues get it within the next log entries.
    SetPolicy(Policy),
    /// Deletes the policy with this name. Succeeds if there is none.
    DeletePolicy(Name),
    /// Sets [`PolicyList::default_queue_type`]. Existing queues keep their type.
    SetDefaultQueueType(QueueType),
    /// Says that acks of the connection wait for its earlier publishes, which a quota blocks. Those may then exceed the quota by a
    /// [margin](crate::limits::ACK_MARGIN_DIVISOR), and by what the acks will free. Each ack is announced once.
    AnnounceAcks {
        /// The sequence of the last publish that precedes one of the acks.
        up_to: Sequence,
        /// The leases that are acked: at most [`crate::limits::ANNOUNCED_ACKS_MAX`] together.
        acks: Vec<(ConsumerId, Tags)>,
    },
}

/// The result of a [`RoutingChange`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum RoutingOutcome {
    /// The connection was opened.
    Opened(ConnectionId),
    /// The change has concerned a queue. The counts are from before it, and 0 if there was no such queue.
    Queue {
        /// Whether the queue existed before.
        existed: bool,
        /// Number of ready messages.
        messages: u64,
        /// Number of consumers.
        consumers: u32,
    },
    /// Any other change.
    Done {
        /// Whether its subject existed before.
        existed: bool,
    },
}

/// Why a [`RoutingChange`], or a consumer, was rejected. Nothing was changed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum RoutingError {
    /// The exchange does not exist.
    #[error("there is no exchange {0}; declare it first")]
    NoSuchExchange(Name),
    /// A declaration differs from the first one.
    #[error("{argument} is {current}, not {received}; declare the same value, or delete it first")]
    Inequivalent {
        /// The flag or the argument, by RabbitMQ's name.
        argument: String,
        /// The value in this declaration, in quotes, or `none`.
        received: String,
        /// The stored value, likewise.
        current: String,
    },
    /// An argument has a wrong type or value, or asks for an unsupported feature.
    #[error("the argument {argument} is invalid: {reason}")]
    InvalidArgument {
        /// Its name.
        argument: String,
        /// What it must be.
        reason: String,
    },
    /// The name starts with [`RESERVED_PREFIX`].
    #[error("names that start with `amq.` belong to the broker; choose another")]
    ReservedName,
    /// The queue is exclusive to another connection, or the declarations disagree on whether it is exclusive.
    #[error("the queue's exclusive use conflicts with another declaration; choose another name")]
    Locked {
        /// The server that holds the other connection, if there is one.
        server: Option<Name>,
    },
    /// The queue has an exclusive consumer, or another consumer while an exclusive one is asked for.
    #[error("an exclusive consumer cannot share its queue; stop the other consumers first")]
    ExclusiveUse,
    /// `if_unused` does not hold.
    #[error("it is in use; remove its consumers or bindings first")]
    InUse,
    /// `if_empty` does not hold.
    #[error("the queue is not empty; purge it, and wait until its dead letters are routed")]
    NotEmpty,
    /// The connection has ended.
    #[error("the connection has ended; connect again")]
    ConnectionEnded,
    /// A limit on the number of objects is reached.
    #[error("the limit of {limit} {objects} is reached; remove some")]
    TooMany {
        /// What is counted, in the plural.
        objects: String,
        /// The limit.
        limit: u64,
    },
}

/// A read of exchanges, bindings, declared queues or connections. A listing has only what the caller may monitor.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RoutingQuery {
    /// One exchange.
    Exchange(Name),
    /// A page of exchanges, by name.
    Exchanges {
        /// The last one of the previous page.
        after: Option<Name>,
        /// Maximum size of the page.
        limit: u32,
    },
    /// Whether the caller has added a binding, and it is not suspended.
    IsBound(Binding),
    /// A page of bindings, in their order.
    Bindings {
        /// Only those of this exchange.
        source: Option<Name>,
        /// Only those that lead here.
        target: Option<BindingTarget>,
        /// The last one of the previous page.
        after: Option<Binding>,
        /// Maximum size of the page.
        limit: u32,
    },
    /// One queue, whether or not it was declared.
    Queue(Name),
    /// A page of connections, by id.
    Connections {
        /// The last one of the previous page.
        after: Option<ConnectionId>,
        /// Maximum size of the page.
        limit: u32,
    },
    /// Where a publish would go. It needs the permission to publish to the topic or the exchange, or to monitor it.
    DryRun(DryRunRequest),
    /// The namespace's policies and its default queue type. It needs no permission, like the policy of a queue.
    Policies,
    /// A page of the queues whose arguments would change with a policy, by name. It needs `admin`.
    PolicyEffects {
        /// The name of the policy that would be replaced or deleted.
        name: Name,
        /// The new policy, or `None` for a deletion.
        policy: Option<Box<Policy>>,
        /// The last queue of the previous page.
        after: Option<Name>,
        /// Maximum size of the page.
        limit: u32,
    },
}

/// The answer to the [`RoutingQuery`] of the same name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RoutingAnswer {
    /// The exchange, if it exists.
    Exchange(Option<ExchangeInfo>),
    /// A page, and whether more follow.
    Exchanges(Vec<ExchangeInfo>, bool),
    /// Whether the caller has added the binding, and it is not suspended.
    IsBound(bool),
    /// A page, and whether more follow.
    Bindings(Vec<BindingInfo>, bool),
    /// The queue, if it exists.
    Queue(Option<DeclaredQueueInfo>),
    /// A page, and whether more follow.
    Connections(Vec<ConnectionInfo>, bool),
    /// The targets and the routes.
    DryRun(DryRun),
    /// The policies.
    Policies(PolicyList),
    /// A page, and whether more follow.
    PolicyEffects(Vec<PolicyEffect>, bool),
}

/// An exchange in a listing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExchangeInfo {
    /// Its name.
    pub name: Name,
    /// Its properties.
    pub declaration: ExchangeDeclaration,
    /// The user who has declared it, if any.
    pub owner: Option<Name>,
    /// Number of bindings of which it is the source.
    pub bindings: u64,
    /// Number of messages that were published or dead-lettered to it.
    pub published: u64,
    /// Number of those that matched no queue.
    pub unroutable: u64,
    /// The policy that applies to it.
    #[serde(default, with = "v0_4")]
    pub policy: Option<AppliedPolicy>,
    /// Number of messages that wait in it for their delay.
    #[serde(default, with = "v0_4")]
    pub delayed: u64,
}

/// A binding in a listing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BindingInfo {
    /// The binding.
    pub binding: Binding,
    /// The user who has added it, if any.
    pub owner: Option<Name>,
    /// Whether it delivers nothing, because its owner has lost a permission, is disabled or has an expired login.
    pub is_suspended: bool,
    /// All users who have added it.
    #[serde(default, with = "v0_4")]
    pub owners: Vec<ObjectOwner>,
}

/// A queue as an AMQP client sees it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeclaredQueueInfo {
    /// `None` if it was created without a declaration.
    pub declaration: Option<QueueDeclaration>,
    /// See [`RoutingChange::OverrideArguments`].
    pub overrides: Arguments,
    /// The connection to which it is exclusive, and that connection's server.
    pub exclusive_to: Option<(ConnectionId, Name)>,
    /// Whether it expires when unused, and has no consumer now. A use must then be recorded.
    pub is_expiring: bool,
    /// Number of ready messages.
    pub messages: u64,
    /// Number of consumers.
    pub consumers: u32,
    /// Number of its dead letters that are yet to be routed. One that waits for several targets counts once for each.
    pub waiting_dead_letters: u64,
    /// The users for whom its dead-letter exchange acts, if it has one.
    #[serde(default, with = "v0_4")]
    pub route_owners: Vec<ObjectOwner>,
    /// The first few queues for which dead letters wait, with their numbers.
    #[serde(default, with = "v0_4")]
    pub waiting_for: Vec<(Name, u64)>,
    /// The policy that applies to it.
    #[serde(default, with = "v0_4")]
    pub policy: Option<AppliedPolicy>,
    /// See [`QueueRules::has_quorum_defaults`].
    #[serde(default, with = "v0_4")]
    pub has_quorum_defaults: bool,
    /// The default queue type of its namespace.
    #[serde(default, with = "v0_4")]
    pub default_type: QueueType,
    /// See [`layers::changed_by_settings`].
    #[serde(default, with = "v0_4")]
    pub changed_settings: Arguments,
}

/// A connection in a listing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConnectionInfo {
    /// Its id.
    pub id: ConnectionId,
    /// The server that holds it.
    pub server: Name,
    /// Its user, if it has one.
    pub user: Option<Name>,
    /// Its client.
    pub label: ConnectionLabel,
    /// When it was opened.
    pub opened_at: Timestamp,
    /// Number of its consumers.
    pub consumers: u32,
    /// Number of messages that it holds.
    pub unacked: u64,
}

/// Why a message was dead-lettered by routing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum DeathReason {
    /// A consumer rejected it.
    Rejected,
    /// Its TTL, or that of its queue, ended.
    Expired,
    /// Its queue exceeded a length limit.
    MaxLength,
    /// It used up its attempts.
    DeliveryLimit,
}

impl DeathReason {
    /// The reason's name in `x-death`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Rejected => "rejected",
            Self::Expired => "expired",
            Self::MaxLength => "maxlen",
            Self::DeliveryLimit => "delivery_limit",
        }
    }
}

/// One entry of `x-death`: how often a message has left one queue for one reason.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Death {
    /// The queue.
    pub queue: Name,
    /// The reason.
    pub reason: DeathReason,
    /// How often.
    pub count: u64,
    /// When it first happened.
    pub at: Timestamp,
    /// The exchange through which the message had arrived then. The empty name is the default exchange.
    pub exchange: String,
    /// Its routing key then.
    pub routing_key: String,
    /// Whether the further routing keys in its headers still applied then.
    pub had_copies: bool,
    /// Whether this was the message's first death, at which it lost its TTL.
    pub is_first: bool,
}

/// The route of a message that was dead-lettered to an exchange. It replaces the route in the message's headers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rerouted {
    /// The dead-letter exchange. The empty name is the default exchange.
    pub exchange: String,
    /// The routing key.
    pub routing_key: String,
    /// Whether the further routing keys in its headers still apply. A dead-letter routing key ends that.
    pub has_copies: bool,
    /// The most recent first; at most [`crate::limits::DEATHS_MAX`].
    pub deaths: Vec<Death>,
    /// The exchange that routed the message to the queue that last dead-lettered it, for the header `x-last-death-exchange`.
    /// [`Death::exchange`] cannot supply this, because it is not updated when the same queue dead-letters the message again.
    pub previous_exchange: String,
}

impl Rerouted {
    /// An upper bound on the encoded size, in bytes.
    pub fn bytes(&self) -> usize {
        let deaths = self.deaths.iter().map(|it| 32 + it.queue.len() + it.exchange.len() + it.routing_key.len());
        16 + self.exchange.len() + self.previous_exchange.len() + self.routing_key.len() + deaths.sum::<usize>()
    }
}
