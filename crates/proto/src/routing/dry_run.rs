//! Dry runs: where a publish to a topic or an exchange would go, and why it would not go elsewhere.

use std::cmp::Reverse;
use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::headers::Envelope;
use super::{Arguments, Value, is_reply_queue};
use crate::limits;
use crate::messaging::topic::is_topic;
use crate::request::command::{Headers, encode_content};
use crate::security::permission::{Authorizer, Kind, Need};
use crate::types::{ErrorCode, Name, SendRejection};

/// Where the message of a dry run is published.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum DryRunSource {
    /// A topic, which need not exist.
    Topic(Name),
    /// An exchange. The empty name is the default exchange.
    Exchange(String),
}

/// A publish without options, which is routed but not stored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DryRunRequest {
    /// The topic or the exchange.
    pub source: DryRunSource,
    /// The message's headers. For an exchange, they include the [routing key](super::headers::ROUTING_KEY).
    pub headers: Headers,
    /// The size of the payload, in bytes.
    pub payload_bytes: u32,
}

impl DryRunRequest {
    /// The encoded headers, which are the start of the message's content.
    pub fn head(&self) -> Bytes {
        encode_content(&self.headers, &[])
    }

    /// Checks that such a message could be published.
    ///
    /// # Errors
    /// [`ErrorCode::InvalidSetting`] if the topic has wildcards, or the message is too large.
    pub fn check(&self) -> Result<(), ErrorCode> {
        let reason = match &self.source {
            DryRunSource::Topic(topic) if !is_topic(topic) => "a dry run needs a topic without wildcards",
            _ if self.head().len() > limits::ROUTED_HEADERS_BYTES_MAX => "the headers of the dry run are too large",
            _ if self.payload_bytes as usize > limits::PAYLOAD_BYTES_MAX => "the payload of the dry run is too large",
            _ => return Ok(()),
        };
        Err(ErrorCode::InvalidSetting(reason.into()))
    }

    pub(super) fn authorize(&self, checker: &mut dyn Authorizer) -> Result<(), ErrorCode> {
        match &self.source {
            DryRunSource::Topic(topic) => checker.require(Need::Any(Kind::Topic, topic)),
            DryRunSource::Exchange(name) if !name.is_empty() => checker.require(Need::Any(Kind::Exchange, name)),
            DryRunSource::Exchange(_) => {
                let head = self.head();
                let envelope = Envelope::of(&head);
                let mut queues = envelope.keys().filter(|key| Name::is_valid(key) && !is_reply_queue(key));
                queues.try_for_each(|queue| checker.require(Need::Any(Kind::Queue, queue)))
            }
        }
    }
}

/// What a publish would do now. It names only what the caller may monitor, and cuts names and keys to 255 bytes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DryRun {
    /// Why the publish would be rejected. No target would get the message then. An AMQP publisher waits instead, if a queue or the
    /// storage is full.
    pub rejection: Option<SendRejection>,
    /// Whether the message has no target at all, not even a hidden one.
    pub is_unroutable: bool,
    /// The first [`limits::DRY_RUN_LISTED_MAX`] targets. Those that would not take the message come first.
    pub targets: Vec<DryRunTarget>,
    /// Number of further targets that the caller may monitor.
    pub more_targets: u32,
    /// Number of targets that the caller may not monitor. It is `None` unless the caller may publish, and so could learn the number
    /// from a publish ack.
    pub hidden_targets: Option<u32>,
    /// The first [`limits::DRY_RUN_LISTED_MAX`] routes that match the message.
    pub routes: Vec<DryRunRoute>,
    /// The [`limits::DRY_RUN_MISSES_MAX`] routes that are nearest to matching, the nearest first.
    pub misses: Vec<DryRunRoute>,
}

/// The kind of a `DryRunPlace`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum DryRunPlaceKind {
    /// A queue.
    Queue,
    /// A client's inbox.
    Inbox,
    /// A topic. As a target, it is the log of a retained topic or family.
    Topic,
    /// An exchange.
    Exchange,
}

/// Where a route leads.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct DryRunPlace {
    /// Its kind.
    pub kind: DryRunPlaceKind,
    /// Its name. That of the default exchange is empty.
    pub name: String,
}

impl DryRunPlace {
    /// A place whose name is [`shortened`].
    pub fn new(kind: DryRunPlaceKind, name: &str) -> Self {
        Self { kind, name: shortened(name) }
    }
}

impl fmt::Display for DryRunPlace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = &self.name;
        match self.kind {
            DryRunPlaceKind::Queue => write!(f, "queue {name}"),
            DryRunPlaceKind::Inbox => write!(f, "inbox {name}"),
            DryRunPlaceKind::Topic => write!(f, "topic {name}"),
            DryRunPlaceKind::Exchange if name.is_empty() => f.write_str("the default exchange"),
            DryRunPlaceKind::Exchange => write!(f, "exchange {name}"),
        }
    }
}

/// The first 255 bytes of a name or a key, which bounds the size of a [`DryRun`].
pub fn shortened(text: &str) -> String {
    text[..text.floor_char_boundary(limits::NAME_BYTES_MAX)].to_owned()
}

/// What would happen to the copy for one target.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum DryRunOutcome {
    /// The target is full, so the publish is rejected, or its publisher waits.
    BlocksPublisher,
    /// The target is full, and is skipped.
    SkippedFull,
    /// The target's owner has used its share of the storage, so the target is skipped.
    SkippedShare,
    /// All routes to the target are suspended. The copy is held if an owner is only disabled or has an expired login, and skipped
    /// otherwise.
    Suspended,
    /// The queue is at its length limit, and passes the copy on to its dead-letter exchange.
    DeadLettered,
    /// The inbox or the queue stores the copy.
    Delivered,
    /// The log of a retained topic stores the copy.
    Retained,
}

/// An inbox, a queue or a retained topic that a publish would reach.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct DryRunTarget {
    /// What would happen to its copy.
    pub outcome: DryRunOutcome,
    /// The target.
    pub place: DryRunPlace,
    /// Whether it is an offline MQTT session, or a shared subscription whose members are all offline.
    pub is_offline: bool,
}

impl DryRunTarget {
    /// Describes the outcome of its copy for a person.
    pub fn text(&self) -> &'static str {
        match self.outcome {
            DryRunOutcome::BlocksPublisher => "full: the publish is rejected, and an AMQP publisher waits",
            DryRunOutcome::SkippedFull if self.is_offline => "skipped: the session is offline, and is at its limit",
            DryRunOutcome::SkippedFull => "skipped: it is full",
            DryRunOutcome::SkippedShare => "skipped: its owner has used its share of the storage",
            DryRunOutcome::Suspended => {
                "suspended: held if its route's owner is disabled or expired, and otherwise missed"
            }
            DryRunOutcome::DeadLettered => "dead-lettered: the queue is at its length limit",
            DryRunOutcome::Delivered if self.is_offline => "stored until the offline session returns",
            DryRunOutcome::Delivered => "delivered",
            DryRunOutcome::Retained => "retained",
        }
    }
}

/// The kind of a `DryRunRoute`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum DryRunRouteKind {
    /// From a topic to `amq.topic`, or the reverse.
    Crossing,
    /// From an exchange to its alternate, for a message that no binding has taken.
    Alternate,
    /// From an exchange to a queue or another exchange.
    Binding,
    /// From a topic to an inbox or a queue.
    Subscription,
    /// From a topic to the log of a retained topic or family. It is listed only if it does not match.
    Retention,
}

/// What a route would do with the message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum DryRunStatus {
    /// It passes the message on.
    Followed,
    /// The alternate exchange does not exist.
    NoSuchExchange,
    /// The session is offline, and messages at QoS 0 are not stored for it.
    Offline,
    /// The route's owner may not read this topic.
    Unreadable,
    /// An MQTT filter that starts with a wildcard matches no topic that starts with `$`.
    SystemTopic,
    /// No owner of the route has the permissions that it needs.
    Suspended,
    /// The namespace keeps topics and `amq.topic` apart.
    CrossingOff,
    /// The caller, or the owner of the route to `amq.topic`, may not publish to the topic.
    CrossingDenied,
    /// The binding's key is not the routing key.
    KeyMismatch,
    /// The pattern or the filter does not match the routing key or the topic.
    PatternMismatch,
    /// The message lacks headers that the binding asks for.
    HeaderMismatch,
}

/// A subscription, a binding or another way in which a message is passed on.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct DryRunRoute {
    /// Its kind.
    pub kind: DryRunRouteKind,
    /// The exchange at which it starts, or `None` if it starts at the topic.
    pub exchange: Option<String>,
    /// The key of a binding, or the filter of a subscription or a retained topic.
    pub key: String,
    /// Where it leads.
    pub to: DryRunPlace,
    /// What it would do.
    pub status: DryRunStatus,
    /// The arguments of a binding that the message's headers do not match.
    pub unmatched: Arguments,
}

impl DryRunRoute {
    /// A route without unmatched arguments, whose key is [`shortened`].
    pub fn new(
        kind: DryRunRouteKind,
        exchange: Option<&str>,
        key: &str,
        to: DryRunPlace,
        status: DryRunStatus,
    ) -> Self {
        Self {
            kind,
            exchange: exchange.map(str::to_owned),
            key: shortened(key),
            to,
            status,
            unmatched: Arguments::new(),
        }
    }

    /// Names the route for a person, without where it leads.
    pub fn title(&self) -> String {
        let key = &self.key;
        match (self.kind, &self.exchange) {
            (DryRunRouteKind::Crossing, Some(exchange)) => format!("crossing from {exchange}"),
            (DryRunRouteKind::Crossing, None) => "crossing from the topic".to_owned(),
            (DryRunRouteKind::Alternate, Some(exchange)) => format!("alternate of {exchange}"),
            (_, Some(exchange)) if key.is_empty() => format!("binding of {exchange}"),
            (_, Some(exchange)) => format!("binding {key} of {exchange}"),
            (DryRunRouteKind::Retention, None) => format!("retention of {key}"),
            (_, None) => format!("subscription to {key}"),
        }
    }

    /// Describes its status for a person.
    pub fn text(&self) -> String {
        let text = match self.status {
            DryRunStatus::Followed => "followed",
            DryRunStatus::NoSuchExchange => "that exchange does not exist",
            DryRunStatus::Offline => "the session is offline, and messages at QoS 0 are not stored for it",
            DryRunStatus::Unreadable => "its owner may not read this topic",
            DryRunStatus::SystemTopic => "a leading wildcard matches no topic that starts with $",
            DryRunStatus::Suspended => {
                "suspended: its owner is disabled, has an expired login or has lost a permission"
            }
            DryRunStatus::CrossingOff => "this namespace keeps topics and amq.topic apart",
            DryRunStatus::CrossingDenied => {
                "you, or the owner of the route to amq.topic, may not publish to this topic"
            }
            DryRunStatus::KeyMismatch => "its key is not the routing key",
            DryRunStatus::PatternMismatch if self.exchange.is_some() => "its pattern does not match the routing key",
            DryRunStatus::PatternMismatch => "it does not match the topic",
            DryRunStatus::HeaderMismatch if self.unmatched.is_empty() => "it asks for any of no headers",
            DryRunStatus::HeaderMismatch => {
                // The quotes tell a string from a number, which never match each other.
                let wanted = self.unmatched.iter().map(|(name, value)| match value {
                    Value::Void => name.clone(),
                    Value::Text(text) => format!("{name}={text:?}"),
                    value => format!("{name}={value}"),
                });
                return format!("the headers lack {}", Vec::from_iter(wanted).join(", "));
            }
        };
        text.to_owned()
    }
}

/// How far a route is from matching. Less is nearer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Distance {
    /// Number of words or headers that differ.
    differences: usize,
    /// Number of bytes at the start that agree.
    common_bytes: Reverse<usize>,
}

impl Distance {
    /// The distance of a binding with `unmatched` arguments.
    pub fn of_headers(unmatched: &Arguments) -> Self {
        Self { differences: unmatched.len(), common_bytes: Reverse(0) }
    }

    /// The distance of a binding's key or a filter from a routing key or a topic. It takes linear time, because it ignores the words
    /// between two wildcards for any number of words.
    pub fn of_key(pattern: &str, key: &str) -> Self {
        fn differing<'a>(wanted: impl Iterator<Item = &'a str>, words: &mut impl Iterator<Item = &'a str>) -> usize {
            let fixed = wanted.take_while(|wanted| !matches!(*wanted, "#" | ">"));
            fixed.filter(|wanted| words.next().is_none_or(|word| *wanted != word && *wanted != "*")).count()
        }
        let mut words = key.split('.');
        let at_start = differing(pattern.split('.'), &mut words);
        let at_end = match pattern.split('.').any(|word| matches!(word, "#" | ">")) {
            true => differing(pattern.split('.').rev(), &mut words.rev()),
            false => words.count(),
        };
        let common_bytes = pattern.bytes().zip(key.bytes()).take_while(|(one, other)| one == other).count();
        Self { differences: (at_start + at_end).max(1), common_bytes: Reverse(common_bytes) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pattern_with_a_typo_is_nearest() {
        let nearest_first = ["orders.eu.craeted", "orders.*.paid", "ordres.>", "#.paid", "orders", "users.us.deleted"];
        let distances = nearest_first.map(|pattern| Distance::of_key(pattern, "orders.eu.created"));
        assert!(distances.is_sorted_by(|nearer, further| nearer < further), "{distances:?}");
    }
}
