//! What a user says about a bridge.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::limits::BRIDGE_FILTERS_MAX;
use crate::messaging::sharing::{Address, Overflow, WhenFull};
use crate::queue::check_positive;
use crate::security::permission::{Action, Authorizer, Kind, Need, check_subscription};
use crate::types::{BadName, ErrorCode, Name, NameKind};

/// The definition of a bridge. It has no address and no secret: those belong to the remote, which the operator configures.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Bridge {
    /// The name of the remote, as in `restante serve --remote`.
    pub remote: Name,
    /// Which side has the source.
    pub direction: Direction,
    /// Where the messages come from.
    pub source: BridgeSource,
    /// Where they go on the other side.
    pub target: BridgeTarget,
    /// The size of the buffer in bytes, or `None` for the quota for inboxes in the source's cluster. Each message counts 256 bytes more
    /// than its content.
    pub max_bytes: Option<u64>,
    /// What a publish does while the buffer is full.
    pub when_full: BufferPolicy,
    /// The client id at an MQTT broker, or `None` for one that is derived from the bridge's name and id.
    pub client_id: Option<Name>,
}

/// Which way a bridge carries messages. The cluster that defines it dials in both cases.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(as = BridgeDirection))]
#[serde(rename_all = "snake_case")]
pub enum Direction {
    /// From this cluster to the remote.
    Outbound,
    /// From the remote to this cluster.
    Inbound,
}

/// What a bridge reads.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum BridgeSource {
    /// Everything that is published to topics which match one of these filters, from the creation of the source end on.
    Topics(Vec<Name>),
    /// A retained topic or family, from its oldest message on. The messages stay in it.
    Retained(Name),
    /// A queue, whose messages are moved. Its own consumers are served first.
    Queue(Name),
}

/// Where a bridge sends.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum BridgeTarget {
    /// Each message keeps its topic, apart from these prefixes.
    Topics {
        /// Levels to remove from the start of the topic.
        strip: Option<Name>,
        /// Levels to put before it.
        prefix: Option<Name>,
    },
    /// One topic.
    Topic(Name),
    /// One queue.
    Queue(Name),
}

/// What happens to a publish while a bridge's buffer is full.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "kebab-case")]
pub enum BufferPolicy {
    /// The publish is rejected, so nothing is lost.
    #[default]
    Reject,
    /// The oldest messages in the buffer are dropped and counted.
    DropOldest,
    /// The new message does not enter the buffer, and is counted. Other subscribers get it.
    DropNewest,
}

impl BufferPolicy {
    /// Every policy.
    pub const ALL: [Self; 3] = [Self::Reject, Self::DropOldest, Self::DropNewest];

    /// The policy's name in the CLI and in JSON.
    pub fn name(self) -> &'static str {
        match self {
            Self::Reject => "reject",
            Self::DropOldest => "drop-oldest",
            Self::DropNewest => "drop-newest",
        }
    }

    /// The policy of the buffer's subscriptions.
    pub fn of_subscriptions(self) -> WhenFull {
        if self == Self::Reject { WhenFull::Reject } else { WhenFull::Skip }
    }

    /// The policy of the buffer's inbox.
    pub fn of_inbox(self) -> Overflow {
        if self == Self::DropOldest { Overflow::DropOldest } else { Overflow::Reject }
    }
}

/// The part of a [`Bridge`] that its source end needs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Feed {
    /// See [`Bridge::source`].
    pub source: BridgeSource,
    /// See [`Bridge::max_bytes`].
    pub max_bytes: Option<u64>,
    /// See [`Bridge::when_full`].
    pub when_full: BufferPolicy,
    /// Whether the buffer also gets the existing last values of the topics, and the deletions of last values by an operator.
    pub has_last_values: bool,
}

fn invalid(reason: impl fmt::Display) -> ErrorCode {
    ErrorCode::InvalidSetting(reason.to_string())
}

impl BridgeSource {
    /// The filters that feed the buffer.
    pub fn filters(&self) -> &[Name] {
        if let Self::Topics(filters) = self { filters } else { &[] }
    }

    /// Whether a bridge with this source can be changed to `other`, and keep its backlog and position.
    pub fn can_become(&self, other: &Self) -> bool {
        matches!((self, other), (Self::Topics(_), Self::Topics(_))) || self == other
    }
}

/// Such as `topics a.>, b`, `retained topic events` or `queue jobs`.
impl fmt::Display for BridgeSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Topics(filters) => write!(f, "topics {}", filters.join(", ")),
            Self::Retained(topic) => write!(f, "retained topic {topic}"),
            Self::Queue(queue) => write!(f, "queue {queue}"),
        }
    }
}

impl BridgeTarget {
    /// The destination of a message that was published to `topic`.
    ///
    /// # Errors
    /// [`BadName`] if the prefixes make the topic empty or too long, or if the message has no topic and needs one.
    pub fn address(&self, topic: Option<&Name>) -> Result<Address, BadName> {
        match (self, topic) {
            (Self::Topic(topic), _) | (Self::Topics { strip: None, prefix: None }, Some(topic)) => {
                Ok(Address::Topic(topic.clone()))
            }
            (Self::Queue(queue), _) => Ok(Address::Queue(queue.clone())),
            (Self::Topics { .. }, _) => Name::topic(&self.map(topic.map_or("", Name::as_str))).map(Address::Topic),
        }
    }

    /// Applies the prefixes to a topic or a filter. One that does not start with the levels to remove keeps them.
    fn map(&self, topic: &str) -> String {
        let Self::Topics { strip, prefix } = self else { return topic.to_owned() };
        let rest = match strip {
            Some(strip) if topic == strip.as_str() => None,
            Some(strip) => Some(below(topic, strip).unwrap_or(topic)),
            None => Some(topic),
        };
        Vec::from_iter(prefix.as_deref().into_iter().chain(rest)).join(".")
    }
}

/// The levels of `topic` that follow those of `prefix`.
fn below<'a>(topic: &'a str, prefix: &str) -> Option<&'a str> {
    topic.strip_prefix(prefix)?.strip_prefix('.')
}

impl Feed {
    /// Checks the names and the limit.
    ///
    /// # Errors
    /// [`ErrorCode::InvalidSetting`] with what is wrong.
    pub fn check(&self) -> Result<(), ErrorCode> {
        check_positive("max_bytes", self.max_bytes)?;
        match &self.source {
            BridgeSource::Topics(filters) if !(1..=BRIDGE_FILTERS_MAX).contains(&filters.len()) => {
                Err(invalid(format_args!("a bridge needs 1 to {BRIDGE_FILTERS_MAX} filters, not {}", filters.len())))
            }
            BridgeSource::Topics(filters) => {
                filters.iter().try_for_each(|it| NameKind::Filter.check(it)).map_err(invalid)
            }
            BridgeSource::Retained(_) if self.max_bytes.is_some() || self.when_full != BufferPolicy::Reject => {
                Err(invalid(
                    "a retained topic is its own buffer, and drops its oldest messages; set its limits with `restante topic retain`",
                ))
            }
            BridgeSource::Retained(topic) => NameKind::Filter.check(topic).map_err(invalid),
            BridgeSource::Queue(_) if self.when_full != BufferPolicy::Reject => Err(invalid(
                "a queue keeps its messages until the bridge can take them; choose what a full queue does with `restante queue set`",
            )),
            BridgeSource::Queue(queue) => Name::check(queue).map_err(invalid),
        }
    }

    /// Checks the permissions that reading the source needs.
    ///
    /// # Errors
    /// [`ErrorCode::PermissionDenied`] for the first one that is missing.
    pub fn authorize(&self, checker: &mut dyn Authorizer) -> Result<(), ErrorCode> {
        let when_full = self.when_full.of_subscriptions();
        match &self.source {
            BridgeSource::Topics(filters) => {
                filters.iter().try_for_each(|it| check_subscription(checker, it, when_full))
            }
            BridgeSource::Retained(topic) => checker.require(Need::On(Action::Subscribe, Kind::Topic, topic)),
            BridgeSource::Queue(queue) => checker.require(Need::On(Action::Consume, Kind::Queue, queue)),
        }
    }
}

impl Bridge {
    /// A bridge with the default buffer.
    pub fn new(remote: Name, direction: Direction, source: BridgeSource, target: BridgeTarget) -> Self {
        Self { remote, direction, source, target, max_bytes: None, when_full: BufferPolicy::Reject, client_id: None }
    }

    /// What its source end needs.
    pub fn feed(&self) -> Feed {
        Feed {
            source: self.source.clone(),
            max_bytes: self.max_bytes,
            when_full: self.when_full,
            has_last_values: matches!(
                (&self.source, &self.target),
                (BridgeSource::Topics(_), BridgeTarget::Topics { .. })
            ),
        }
    }

    /// The topics or filters that its messages come from, unless they come from a queue.
    fn source_filters(&self) -> &[Name] {
        if let BridgeSource::Retained(topic) = &self.source {
            std::slice::from_ref(topic)
        } else {
            self.source.filters()
        }
    }

    /// Checks everything that does not depend on the remote.
    ///
    /// # Errors
    /// [`ErrorCode::InvalidSetting`] with what is wrong.
    pub fn check(&self) -> Result<(), ErrorCode> {
        NameKind::Server.check(&self.remote).map_err(invalid)?;
        self.client_id.iter().try_for_each(|id| Name::check(id)).map_err(invalid)?;
        self.feed().check()?;
        match &self.target {
            BridgeTarget::Topic(topic) => NameKind::Topic.check(topic).map_err(invalid),
            BridgeTarget::Queue(queue) => Name::check(queue).map_err(invalid),
            BridgeTarget::Topics { .. } if matches!(self.source, BridgeSource::Queue(_)) => {
                Err(invalid("the messages of a queue have no topic to keep; name a queue or a topic as the target"))
            }
            BridgeTarget::Topics { strip, prefix } => {
                strip.iter().chain(prefix).try_for_each(|it| NameKind::Topic.check(it)).map_err(invalid)?;
                self.source_filters().iter().try_for_each(|filter| match strip {
                    Some(strip) if filter != strip && below(filter, strip).is_none() => Err(invalid(format_args!(
                        "cannot remove the prefix {strip}, because {filter} does not start with it"
                    ))),
                    _ => NameKind::Filter.check(&self.target.map(filter)).map_err(invalid),
                })
            }
        }
    }

    /// Checks the permissions that the bridge needs in the cluster that defines it.
    ///
    /// # Errors
    /// [`ErrorCode::PermissionDenied`] for the first one that is missing.
    pub fn authorize(&self, checker: &mut dyn Authorizer) -> Result<(), ErrorCode> {
        let mut publish = |topic: &str| checker.require(Need::On(Action::Publish, Kind::Topic, topic));
        match (self.direction, &self.target) {
            (Direction::Outbound, _) => self.feed().authorize(checker),
            (_, BridgeTarget::Topic(topic)) => publish(topic),
            (_, BridgeTarget::Topics { .. }) => {
                self.source_filters().iter().try_for_each(|it| publish(&self.target.map(it)))
            }
            (_, BridgeTarget::Queue(queue)) => checker.require(Need::On(Action::Send, Kind::Queue, queue)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn topics(strip: Option<&str>, prefix: Option<&str>) -> BridgeTarget {
        let name = |text| Name::topic(text).unwrap();
        BridgeTarget::Topics { strip: strip.map(name), prefix: prefix.map(name) }
    }

    #[test]
    fn prefixes_are_whole_levels() {
        for (strip, prefix, topic, expected) in [
            (None, None, "a.b", Some("a.b")),
            (None, Some("site"), "a.b", Some("site.a.b")),
            (Some("a"), None, "a.b", Some("b")),
            (Some("a"), Some("x.y"), "a", Some("x.y")),
            (Some("a"), Some("x"), "ab.c", Some("x.ab.c")),
            (Some("a"), None, "a", None),
        ] {
            let address = topics(strip, prefix).address(Some(&Name::topic(topic).unwrap())).ok();
            assert_eq!(address.as_ref().and_then(Address::name).map(Name::as_str), expected, "{topic}");
        }
    }

    #[test]
    fn prefix_to_remove_must_start_every_filter() {
        let bridge = |filter, strip| {
            let source = BridgeSource::Topics(vec![Name::filter(filter).unwrap()]);
            Bridge::new(Name::new("hub").unwrap(), Direction::Outbound, source, topics(Some(strip), None))
        };
        assert_eq!(bridge("a.b.>", "a").check(), Ok(()));
        assert!(bridge("*.b", "a").check().is_err());
        assert!(bridge("a", "a").check().is_err());
    }
}
