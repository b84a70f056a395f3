//! Client sessions: the state that the cluster keeps for a client that keeps none itself, such as an MQTT client.
//!
//! A session belongs to a client and its inbox. [`ConsumerSource::Session`] registers the client if necessary, attaches
//! to the inbox and opens a producer, all at once, and fences the session's previous connection. The producer then
//! identifies the connection in every [`SessionChange`].
//!
//! A session without a connection is **offline**, and so is a [group](Source::Group) whose members all are. What their
//! subscriptions store meanwhile is limited by the `offline` [quotas](crate::Quotas).
//!
//! When the connection ends, the session publishes its will and waits for its expiry. An expired session is removed with
//! its subscriptions, and with the client's registration if it created that.
//!
//! [`ConsumerSource::Session`]: crate::messaging::consumer::ConsumerSource::Session

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_128;

use crate::Time;
use crate::limits::NAME_BYTES_MAX;
use crate::messaging::internal::escape_segment;
use crate::messaging::mqtt_topic::parse_name;
use crate::messaging::sharing::{LastValue, WhenFull};
use crate::messaging::topic::{Levels, Spelling, matches_filter};
use crate::queue::kept_prefix;
use crate::security::auth::Subject;
use crate::types::{BadName, ConsumerId, Epoch, Name, Offset, ProducerId, RegistrationId, Tag};

/// The start of the names that servers assign to clients that have none.
pub const ASSIGNED_PREFIX: &str = "$auto-";

/// Whether `name` is reserved for servers to assign. Any user may open a new session under such a name, if the session
/// ends with its connection and the name is not [private](private_name) to another user.
pub fn is_assigned_name(name: &str) -> bool {
    name.starts_with(ASSIGNED_PREFIX)
}

/// The name of the session of a `user` who has no permission on its `client_id`: `$auto-user/USER/ID`, or
/// `$auto-jwt/USER/ID` for a user of an identity provider. A user name of more than 120 bytes is replaced by its hash,
/// and so is an id that does not fit into the rest of a name.
pub fn private_name(user: &Subject, client_id: &Name) -> Name {
    let prefix = private_prefix(user);
    let id = short_segment(client_id, NAME_BYTES_MAX - prefix.len());
    Name::new(&(prefix + &id)).expect("two short segments fit into a name")
}

/// Whether `name` is reserved for the [private names](private_name) of users.
pub fn is_private_name(name: &str) -> bool {
    is_assigned_name(name) && name.contains('/')
}

/// Whether `name` is one of the [private names](private_name) of `user`.
pub fn is_private_to(name: &str, user: &Subject) -> bool {
    is_private_name(name) && name.starts_with(&private_prefix(user))
}

/// The client id of the session `name`. `None` if a [private name](private_name) holds only its hash.
pub fn client_id_of(name: &str) -> Option<Name> {
    match name.rsplit_once('/').filter(|_| is_assigned_name(name)) {
        Some((_, segment)) => parse_name(segment).ok().filter(|_| !segment.starts_with('$')),
        None => Name::new(name).ok(),
    }
}

fn private_prefix(user: &Subject) -> String {
    format!("{ASSIGNED_PREFIX}{}/{}/", if user.is_external() { "jwt" } else { "user" }, short_segment(&user.name, 120))
}

fn short_segment(name: &str, bytes_max: usize) -> String {
    let segment = escape_segment(name);
    // No escaped segment starts with `$`.
    if segment.len() <= bytes_max { segment } else { format!("${:032x}", xxh3_128(name.as_bytes())) }
}

/// The filter that feeds `queue`, if that is the queue of a [group](Source::Group) or one of its default dead-letter
/// queues. It is `>` if the name starts with `$share/` but does not hold a complete filter.
pub fn group_filter(queue: &str) -> Option<String> {
    let group_and_filter = queue.strip_prefix("$share/")?.trim_end_matches(".dlq");
    let is_shortened = queue.ends_with(".dlq") && kept_prefix(queue.trim_end_matches(".dlq")).is_some();
    let levels = group_and_filter.split_once('/').filter(|_| !is_shortened).and_then(|(_, filter)| {
        let unmarked = filter.strip_suffix('#').filter(|filter| has_reserved_suffix(filter));
        Levels::parse(unmarked.unwrap_or(filter), Spelling::Mqtt).ok()
    });
    Some(levels.map_or_else(|| ">".to_owned(), |levels| levels.spell(Spelling::Native)))
}

fn has_reserved_suffix(filter: &str) -> bool {
    filter.ends_with(".dlq") || filter.ends_with(".inbox")
}

/// What a session subscribes to. Filters are in the native spelling.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Source {
    /// The topics that match a filter. They feed the client's inbox.
    Topics(Name),
    /// The topics that match a filter, shared with the other members of a group. They feed a queue, which the first
    /// member creates. When the last member leaves, such a queue is deleted with its messages, unless it has other
    /// subscriptions.
    Group {
        /// The group's name, which has no slash.
        name: Name,
        /// The filter.
        filter: Name,
    },
    /// An existing queue.
    Queue(Name),
}

impl Source {
    /// The topic filter, unless the source is a plain queue.
    pub fn filter(&self) -> Option<&Name> {
        match self {
            Self::Topics(filter) | Self::Group { filter, .. } => Some(filter),
            Self::Queue(_) => None,
        }
    }

    /// The queue to consume from, unless the source feeds the inbox. That of a group is called `$share/GROUP/FILTER`,
    /// with the filter in the MQTT spelling. A filter that ends in `.dlq` or `.inbox` is followed by `#`, so that the name
    /// cannot be confused with that of a dead-letter queue.
    ///
    /// # Errors
    /// [`BadName`] if the filter is invalid or the queue's name would be too long.
    pub fn queue(&self) -> Result<Option<Name>, BadName> {
        match self {
            Self::Topics(_) => Ok(None),
            Self::Group { name, filter } => {
                let filter = Levels::parse(filter, Spelling::Native)?.spell(Spelling::Mqtt);
                let mark = if has_reserved_suffix(&filter) { "#" } else { "" };
                Name::new(&format!("$share/{name}/{filter}{mark}")).map(Some)
            }
            Self::Queue(name) => Ok(Some(name.clone())),
        }
    }
}

/// The settings of one subscription of a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionSubscription {
    /// Whether a filter such as `a.>` also matches `a`.
    pub includes_parent: bool,
    /// What a publish does if the inbox or the group's queue is full.
    pub when_full: WhenFull,
    /// Whether the client receives at QoS 0, and so needs no messages while it is offline.
    pub is_at_most_once: bool,
    /// Stored for the protocol adapter, which defines their meaning.
    pub options: u64,
}

/// Whether a session's `filter` does not get `topic` although it matches: a leading wildcard never matches a leading `$`.
pub fn is_hidden(topic: &str, filter: &str) -> bool {
    topic.starts_with('$') && filter.starts_with(['*', '>'])
}

/// The header that holds the QoS with which an MQTT client has published a message.
pub const QOS_HEADER: &str = "mqtt-qos";

/// Header with the value `true` if an MQTT message was published with the retain flag.
pub const RETAIN_HEADER: &str = "mqtt-retain";

/// Whether the message with this `content` was published at QoS 0. The MQTT adapter puts [`QOS_HEADER`] first, so no other
/// header is read.
pub fn is_at_most_once(content: &[u8]) -> bool {
    matches!(crate::wire::frame::take::<u32>(content), Ok((1.., headers)) if headers.starts_with(b"\x08mqtt-qos\x010"))
}

/// Whether the MQTT adapter may close a connection because the message with this `content` is rejected. It drops a message
/// at QoS 0 that finds no room or no recipient.
pub fn may_close_connection(rejection: crate::SendRejection, content: &[u8]) -> bool {
    rejection == crate::SendRejection::PermissionDenied || !is_at_most_once(content)
}

/// The plain filters that stand for `filter`: itself, and if `includes_parent` is set, itself without a final `.>`.
pub fn plain_filters(filter: &str, includes_parent: bool) -> impl Iterator<Item = &str> {
    std::iter::once(filter).chain(filter.strip_suffix(".>").filter(|parent| includes_parent && !parent.is_empty()))
}

/// Whether `topic` matches one of the [`plain_filters`].
pub fn matches_subscription(topic: &str, filter: &str, includes_parent: bool) -> bool {
    plain_filters(filter, includes_parent).any(|filter| matches_filter(topic, filter))
}

/// A message that the cluster publishes when a session's connection ends. Its content follows the command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Will {
    /// The topic.
    pub topic: Name,
    /// How it changes the topic's last value.
    pub last_value: Option<LastValue>,
    /// Time to live in milliseconds, counted from its publication. 0 means no TTL.
    pub ttl_ms: u64,
    /// How long the client has to resume the session, which cancels the will. It is published at the latest when the
    /// session ends.
    pub delay_ms: u64,
}

/// Whether a subscription starts with the last values of the topics that it matches.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Replay {
    /// It starts with the next publish.
    Never,
    /// Only if the session had no subscription to that source.
    IfNew,
    /// Also if it replaces a subscription.
    Always,
}

/// A change to a session. Each is answered with [`Reply::SessionUpdated`](crate::wire::client::Reply::SessionUpdated).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum SessionChange {
    /// Adds or replaces a subscription.
    Subscribe {
        /// What to subscribe to.
        source: Source,
        /// The settings.
        subscription: SessionSubscription,
        /// Whether to copy last values into the inbox. Only [`Source::Topics`] has them.
        replay: Replay,
    },
    /// Continues to copy the last values for a subscription to [`Source::Topics`]. Does nothing if that has ended.
    ContinueReplay {
        /// The subscription's filter.
        filter: Name,
        /// As in the subscription.
        includes_parent: bool,
        /// The [`Copied::next`] of the previous step.
        from: Name,
    },
    /// Removes a subscription, if it exists.
    Unsubscribe(Source),
    /// Records the progress of exactly-once exchanges with the client. Each list has at most
    /// [`PACKET_IDS_MAX`](crate::limits::PACKET_IDS_MAX) items.
    Progress {
        /// The client will not resend these publishes, so their ids leave [`SessionState::received`].
        released: Vec<u16>,
        /// The client has these messages. They are acked, and their ids join [`SessionState::releasing`].
        delivered: Vec<(Offset, u16)>,
        /// The client has forgotten these ids, so they leave [`SessionState::releasing`].
        completed: Vec<u16>,
    },
    /// Moves a leased message into the inbox, so that no other consumer can get it. Does nothing if the lease has ended.
    Claim {
        /// The subscription that the message is for.
        source: Source,
        /// The consumer that holds the lease.
        consumer: ConsumerId,
        /// The lease.
        tag: Tag,
    },
    /// Ends the connection.
    Close {
        /// Replaces the session's expiry, unless that is 0.
        expiry_ms: Option<u64>,
        /// Whether the will is published or discarded.
        publishes_will: bool,
        /// The last offset that was sent to the client.
        delivered: Offset,
        /// If the server is the cause, the time of its state when it failed. Later publishes to its topic supersede the will.
        #[serde(default, with = "crate::release::v0_3")]
        failed_at: Option<Time>,
    },
}

/// Messages that were copied into the inbox for one subscription: last values, or a claimed message.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Copies {
    /// The first of their offsets.
    pub first: Offset,
    /// The last of their offsets.
    pub last: Offset,
    /// The subscription.
    pub source: Source,
}

/// What a subscription was before a change that was made while messages were in the inbox. Those messages are delivered, and
/// resent, as the subscriptions were when they arrived.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Superseded {
    /// The last offset that arrived before the change.
    pub last: Offset,
    /// The subscription's source.
    pub source: Source,
    /// Its earlier settings, or `None` if it did not exist.
    pub subscription: Option<SessionSubscription>,
}

impl Superseded {
    /// What it counts against storage quotas, in bytes.
    pub fn stored_bytes(&self) -> u64 {
        crate::limits::OBJECT_COST_BYTES
            + self.source.filter().map_or(0, |filter| crate::messaging::topic::excess_bytes(filter))
    }
}

/// What a [`SessionChange`] means for the messages in the inbox.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Copied {
    /// The messages that it has copied there, if there are any.
    pub copies: Option<Copies>,
    /// The subscription that still applies to the earlier messages, if it has changed one.
    pub superseded: Option<Superseded>,
    /// Set if a replay has reached its limit of work, or the session's share of the replay allowance. Continue it with
    /// [`SessionChange::ContinueReplay`]. It may name a topic that the user cannot read, so it never leaves the server.
    pub next: Option<Name>,
}

/// A session as its new connection finds it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionState {
    /// Whether the session existed before.
    pub is_resumed: bool,
    /// The client's inbox.
    pub registration: RegistrationId,
    /// The epoch under which the connection consumes it.
    pub epoch: Epoch,
    /// Its ack floor.
    pub acked: Offset,
    /// The connection's producer. It has no idle timeout, and is closed with the connection.
    pub producer: ProducerId,
    /// The subscriptions.
    pub subscriptions: Vec<(Source, SessionSubscription)>,
    /// The [packet ids](crate::messaging::sharing::SendOptions::packet_id) of the publishes that are stored and not yet released.
    pub received: Vec<u16>,
    /// The packet ids of the deliveries that are acked and not yet completed, oldest first.
    pub releasing: Vec<u16>,
    /// The copies that may still be in the inbox, in offset order.
    pub copies: Vec<Copies>,
    /// The earlier subscriptions that may still apply to messages in the inbox, oldest first.
    pub superseded: Vec<Superseded>,
    /// The filters whose replays are unfinished, each with its [`Copied::next`].
    #[serde(default, with = "crate::release::v0_3")]
    pub replays: Vec<(Name, Name)>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parent_is_matched_only_on_request() {
        assert!(matches_subscription("a", "a.>", true) && matches_subscription("a.b", "a.>", true));
        assert!(!matches_subscription("a", "a.>", false) && !matches_subscription("b", "a.>", true));
        assert_eq!(plain_filters(".>", true).collect::<Vec<_>>(), [".>"], "no topic is empty");
    }

    #[test]
    fn filter_of_a_group_follows_from_its_queues() {
        for filter in ["a", "a.>", ">", "*.a/b", "a%2Edlq", "a%2Edlq#", "a%2Einbox"] {
            let group = Source::Group { name: Name::new("g").unwrap(), filter: Name::new(filter).unwrap() };
            let queue = group.queue().unwrap().unwrap();
            assert_eq!(group_filter(&queue).as_deref(), Some(filter));
            assert_eq!(group_filter(&format!("{queue}.dlq")).as_deref(), Some(filter));
        }
    }

    #[test]
    fn private_names_of_users_do_not_overlap() {
        let long = Name::new(&"/".repeat(255)).unwrap();
        let users = ["a", "a/b", long.as_str()].map(|name| Subject {
            namespace: crate::NamespaceId::DEFAULT,
            name: Name::new(name).unwrap(),
            kind: crate::security::auth::UserKind::Stored(1),
        });
        for owner in &users {
            for name in [&Name::new("b/c").unwrap(), &long].map(|id| private_name(owner, id)) {
                assert!(users.iter().all(|user| is_private_to(&name, user) == (user == owner)), "{name}");
            }
        }
    }

    #[test]
    fn queue_of_a_group_is_named_as_in_mqtt() {
        let name = |text| Name::new(text).unwrap();
        let group = Source::Group { name: name("workers"), filter: name("jobs.*.v1%2E2.>") };
        assert_eq!(group.queue(), Ok(Some(name("$share/workers/jobs/+/v1.2/#"))));
    }
}
