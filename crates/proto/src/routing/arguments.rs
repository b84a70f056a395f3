//! The arguments of queues and bindings, and the comparison of declarations.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

use super::{ExchangeDeclaration, QueueDeclaration, QueueType, RoutingError};
use crate::limits;
use crate::types::Name;

/// The value of an argument or of a header. Integers of all widths are one variant, because clients choose the width freely.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Value {
    /// No value.
    Void,
    /// A boolean.
    Bool(bool),
    /// An integer.
    Integer(i64),
    /// A string.
    Text(String),
    /// Any other value: its AMQP type letter, and its text in a [header](super::headers).
    Other(char, String),
}

impl Value {
    /// The value of a header with this AMQP type letter. Text that does not fit its letter is a string.
    pub fn of_text(letter: char, text: &str) -> Self {
        let typed = match letter {
            'S' => None,
            'V' => text.is_empty().then_some(Self::Void),
            't' => text.parse().ok().map(Self::Bool),
            'b' | 'B' | 's' | 'u' | 'U' | 'I' | 'i' | 'l' | 'L' => text.parse().ok().map(Self::Integer),
            _ => Some(Self::Other(letter, text.to_owned())),
        };
        typed.unwrap_or_else(|| Self::Text(text.to_owned()))
    }

    /// The string, if it is one.
    pub fn as_text(&self) -> Option<&str> {
        if let Self::Text(text) = self { Some(text) } else { None }
    }
}

/// Writes the value's text in a header.
impl fmt::Display for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Void => Ok(()),
            Self::Bool(value) => value.fmt(f),
            Self::Integer(value) => value.fmt(f),
            Self::Text(text) | Self::Other(_, text) => text.fmt(f),
        }
    }
}

/// Values by name.
pub type Arguments = BTreeMap<String, Value>;

/// An upper bound on the encoded size of the entries of `arguments`, in bytes.
pub fn bytes(arguments: &Arguments) -> usize {
    let text_bytes = |value: &Value| if let Value::Text(text) | Value::Other(_, text) = value { text.len() } else { 0 };
    arguments.iter().map(|(name, value)| 16 + name.len() + text_bytes(value)).sum()
}

/// The argument that names a queue's dead-letter exchange.
pub const DEAD_LETTER_EXCHANGE: &str = "x-dead-letter-exchange";
/// The argument that replaces the routing key of a queue's dead letters.
pub const DEAD_LETTER_ROUTING_KEY: &str = "x-dead-letter-routing-key";
/// The argument that names [`ExchangeDeclaration::alternate`].
pub const ALTERNATE_EXCHANGE: &str = "alternate-exchange";
/// The argument that names a queue's [`QueueType`].
pub const QUEUE_TYPE: &str = "x-queue-type";

/// The argument that limits how often a queue's message may be given back.
pub const DELIVERY_LIMIT: &str = "x-delivery-limit";

/// The arguments that two declarations of a queue must agree on, apart from its type.
const COMPARED: [&str; 13] = [
    "x-expires",
    "x-message-ttl",
    DEAD_LETTER_EXCHANGE,
    DEAD_LETTER_ROUTING_KEY,
    "x-dead-letter-strategy",
    "x-max-length",
    "x-max-length-bytes",
    "x-max-priority",
    "x-overflow",
    "x-queue-mode",
    "x-queue-version",
    "x-single-active-consumer",
    DELIVERY_LIMIT,
];

/// What a queue does at its length limit: `x-overflow`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum LengthOverflow {
    /// It dead-letters its oldest ready messages.
    #[default]
    DropHead,
    /// It refuses the new message.
    RejectPublish,
    /// It refuses the new message, and dead-letters it.
    RejectPublishDlx,
}

/// What the arguments of a declared queue ask for.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueueRules {
    /// `x-message-ttl`, which may be 0.
    pub message_ttl_ms: Option<u64>,
    /// `x-expires`: the queue is deleted once it has been unused for this long. At least 1.
    pub expires_ms: Option<u64>,
    /// `x-max-length`: the limit on ready messages, which may be 0.
    pub max_length: Option<u64>,
    /// `x-max-length-bytes`: the limit on their size, which may be 0.
    pub max_length_bytes: Option<u64>,
    /// `x-overflow`.
    pub overflow: LengthOverflow,
    /// `x-dead-letter-exchange`: a valid name, or empty for the default exchange.
    pub dead_letter_exchange: Option<String>,
    /// `x-dead-letter-routing-key`.
    pub dead_letter_routing_key: Option<String>,
    /// `x-max-priority`, unless that is 0.
    pub max_priority: Option<u8>,
    /// `x-delivery-limit`, unless that is negative: how often a message may be given back. Below `u32::MAX`.
    pub delivery_limit: Option<u32>,
    /// `x-single-active-consumer`.
    pub single_active_consumer: bool,
    /// Whether `x-queue-type` is `quorum`. Every queue is replicated either way.
    pub is_quorum: bool,
    /// Whether it was declared as a quorum queue at feature level 4 or later. As in RabbitMQ 4.2, it then has two levels of priority,
    /// a default delivery limit, and a single active consumer that follows consumer priorities.
    #[serde(default, with = "crate::release::v0_4")]
    pub has_quorum_defaults: bool,
    /// Whether [`Self::delivery_limit`] is the default. That limit discards no message, and does not count the failures of servers.
    #[serde(default, with = "crate::release::v0_4")]
    pub has_default_limit: bool,
    /// Whether a policy has set [`Self::dead_letter_exchange`]. The route then needs no user's permissions.
    #[serde(default, with = "crate::release::v0_4")]
    pub has_policy_route: bool,
}

impl QueueRules {
    /// Whether messages with a priority of at least [`limits::HIGH_PRIORITY_MIN`] get two of every three deliveries.
    pub fn has_two_priorities(&self) -> bool {
        self.has_quorum_defaults && self.max_priority.is_none()
    }

    /// Whether the order of a queue's messages depends on their AMQP priorities.
    pub fn reads_priorities(&self) -> bool {
        self.has_quorum_defaults || self.max_priority.is_some()
    }

    /// Reads the arguments of `declaration`, and ignores unknown ones. An override replaces the argument of its name, or removes it if it
    /// is [`Value::Void`].
    ///
    /// # Errors
    /// [`RoutingError::InvalidArgument`] for a wrong type, value or combination.
    pub fn of(declaration: &QueueDeclaration, overrides: &Arguments) -> Result<Self, RoutingError> {
        use LengthOverflow::{DropHead, RejectPublish, RejectPublishDlx};
        let read = Reader { arguments: &declaration.arguments, overrides };
        if read.text(QUEUE_TYPE)? == Some("stream") {
            return Err(invalid(QUEUE_TYPE, "streams are not supported; use a queue or a retained topic"));
        }
        read.choice("x-queue-mode", &[("default", ()), ("lazy", ())])?;
        read.choice("x-dead-letter-strategy", &[("at-most-once", ()), ("at-least-once", ())])?;
        let overflows =
            [("drop-head", DropHead), ("reject-publish", RejectPublish), ("reject-publish-dlx", RejectPublishDlx)];
        let rules = Self {
            message_ttl_ms: read.integer("x-message-ttl", 0..=limits::ARGUMENT_MS_MAX)?,
            expires_ms: read.integer("x-expires", 1..=limits::ARGUMENT_MS_MAX)?,
            max_length: read.integer("x-max-length", 0..=i64::MAX as u64)?,
            max_length_bytes: read.integer("x-max-length-bytes", 0..=i64::MAX as u64)?,
            overflow: read.choice("x-overflow", &overflows)?.unwrap_or_default(),
            dead_letter_exchange: read.text(DEAD_LETTER_EXCHANGE)?.map(str::to_owned),
            dead_letter_routing_key: read.text(DEAD_LETTER_ROUTING_KEY)?.map(str::to_owned),
            max_priority: read.integer("x-max-priority", 0..=255)?.map(|it| it as u8).filter(|it| *it > 0),
            delivery_limit: match read.get(DELIVERY_LIMIT) {
                None => None,
                Some(Value::Integer(limit)) => u32::try_from(*limit).ok().filter(|it| *it < u32::MAX),
                Some(_) => return Err(invalid(DELIVERY_LIMIT, "it must be an integer")),
            },
            single_active_consumer: match read.get("x-single-active-consumer") {
                None => false,
                Some(Value::Bool(is_set)) => *is_set,
                Some(_) => return Err(invalid("x-single-active-consumer", "it must be a boolean")),
            },
            is_quorum: read.choice(QUEUE_TYPE, &[("classic", false), ("quorum", true)])?.unwrap_or_default(),
            ..Self::default()
        };
        check_exchange_name(DEAD_LETTER_EXCHANGE, rules.dead_letter_exchange.as_deref())?;
        if rules.dead_letter_routing_key.is_some() && rules.dead_letter_exchange.is_none() {
            return Err(invalid(DEAD_LETTER_ROUTING_KEY, "it needs x-dead-letter-exchange"));
        }
        if rules.is_quorum && (declaration.exclusive || declaration.auto_delete || !declaration.durable) {
            return Err(invalid(QUEUE_TYPE, "a quorum queue must be durable, and neither exclusive nor auto-delete"));
        }
        Ok(rules)
    }
}

/// Reads arguments by type.
struct Reader<'a> {
    arguments: &'a Arguments,
    overrides: &'a Arguments,
}

impl Reader<'_> {
    fn get(&self, name: &str) -> Option<&Value> {
        match self.overrides.get(name) {
            Some(Value::Void) => None,
            value => value.or_else(|| self.arguments.get(name)),
        }
    }

    fn integer(&self, name: &str, range: RangeInclusive<u64>) -> Result<Option<u64>, RoutingError> {
        match self.get(name) {
            None => Ok(None),
            Some(&Value::Integer(value @ 0..)) if range.contains(&(value as u64)) => Ok(Some(value as u64)),
            Some(_) => Err(invalid(name, &format!("it must be an integer from {} to {}", range.start(), range.end()))),
        }
    }

    fn text(&self, name: &str) -> Result<Option<&str>, RoutingError> {
        match self.get(name) {
            None => Ok(None),
            Some(Value::Text(text)) if text.len() <= limits::ROUTING_KEY_BYTES_MAX => Ok(Some(text)),
            Some(_) => Err(invalid(name, "it must be a string of at most 255 bytes")),
        }
    }

    fn choice<T: Copy>(&self, name: &str, choices: &[(&str, T)]) -> Result<Option<T>, RoutingError> {
        let Some(value) = self.get(name) else { return Ok(None) };
        let chosen = choices.iter().find(|(word, _)| value.as_text() == Some(*word));
        chosen.map(|(_, chosen)| Some(*chosen)).ok_or_else(|| {
            invalid(name, &format!("it must be one of {}", Vec::from_iter(choices.iter().map(|it| it.0)).join(", ")))
        })
    }
}

pub(super) fn invalid(argument: &str, reason: &str) -> RoutingError {
    RoutingError::InvalidArgument { argument: argument.to_owned(), reason: reason.to_owned() }
}

pub(super) fn check_exchange_name(argument: &str, name: Option<&str>) -> Result<(), RoutingError> {
    match name.is_none_or(|name| name.is_empty() || Name::is_valid(name)) {
        true => Ok(()),
        false => Err(invalid(argument, "it must have at most 255 bytes and no control characters")),
    }
}

/// Which arguments of a binding a message's headers must match: `x-match`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum HeaderMatch {
    /// All whose names do not start with `x-`.
    #[default]
    All,
    /// At least one of those.
    Any,
    /// All but `x-match`.
    AllWithX,
    /// At least one of those.
    AnyWithX,
}

impl HeaderMatch {
    /// Reads the arguments of a binding of a headers exchange.
    ///
    /// # Errors
    /// [`RoutingError::InvalidArgument`] for an unknown `x-match`.
    pub fn of(arguments: &Arguments) -> Result<Self, RoutingError> {
        let choices =
            [("all", Self::All), ("any", Self::Any), ("all-with-x", Self::AllWithX), ("any-with-x", Self::AnyWithX)];
        Ok(Reader { arguments, overrides: &Arguments::new() }.choice("x-match", &choices)?.unwrap_or_default())
    }
}

fn compare<T: PartialEq + fmt::Display>(
    argument: &str,
    [current, received]: [Option<T>; 2],
) -> Result<(), RoutingError> {
    if current == received {
        return Ok(());
    }
    let quote = |value: Option<T>| value.map_or_else(|| "none".to_owned(), |value| format!("'{value}'"));
    Err(RoutingError::Inequivalent {
        argument: argument.to_owned(),
        received: quote(received),
        current: quote(current),
    })
}

impl QueueDeclaration {
    /// The value of `x-queue-type`.
    pub fn queue_type(&self) -> QueueType {
        self.arguments.get(QUEUE_TYPE).and_then(Value::as_text).and_then(QueueType::named).unwrap_or_default()
    }

    /// Gives it the `default` type of its namespace, unless it names a type or cannot be a quorum queue. An `existing` queue
    /// of another type still matches the declarations that it has matched so far.
    #[must_use]
    pub fn with_default_type(mut self, default: QueueType, existing: Option<&Self>) -> Self {
        let can_be_quorum = self.durable && !self.exclusive && !self.auto_delete;
        if default == QueueType::Quorum && can_be_quorum && existing.is_none_or(|it| it.queue_type() == default) {
            self.arguments.entry(QUEUE_TYPE.to_owned()).or_insert(Value::Text(default.name().to_owned()));
        }
        self
    }

    /// Compares a later declaration with this one, except for `exclusive` and for unknown arguments.
    ///
    /// # Errors
    /// [`RoutingError::Inequivalent`] for the first difference.
    pub fn check_equivalent(&self, received: &Self) -> Result<(), RoutingError> {
        let both = [self, received];
        // RabbitMQ ignores this flag of an exclusive queue.
        if !(self.exclusive && received.exclusive) {
            compare("durable", both.map(|it| Some(it.durable)))?;
        }
        compare("auto_delete", both.map(|it| Some(it.auto_delete)))?;
        COMPARED.into_iter().try_for_each(|name| compare(name, both.map(|it| it.arguments.get(name))))?;
        let classic = Value::Text("classic".to_owned());
        compare(QUEUE_TYPE, both.map(|it| it.arguments.get(QUEUE_TYPE).or(Some(&classic))))
    }
}

impl ExchangeDeclaration {
    /// Compares a later declaration with this one.
    ///
    /// # Errors
    /// [`RoutingError::Inequivalent`] for the first difference.
    pub fn check_equivalent(&self, received: &Self) -> Result<(), RoutingError> {
        let both = [self, received];
        compare("type", both.map(|it| Some(it.type_name())))?;
        compare(super::DELAYED_KIND, both.map(|it| Some(it.kind.name())))?;
        compare("durable", both.map(|it| Some(it.durable)))?;
        compare("auto_delete", both.map(|it| Some(it.auto_delete)))?;
        compare("internal", both.map(|it| Some(it.internal)))?;
        compare(ALTERNATE_EXCHANGE, both.map(|it| it.alternate.as_deref()))
    }
}
