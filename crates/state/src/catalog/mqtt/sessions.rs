//! Client sessions. See [`restante_proto::messaging::session`].
//!
//! A session follows its inbox: whatever ends the attachment that it was opened with also disconnects it. Sessions are
//! removed only at the end of an entry, so that no command loses the client that it is working on. Ids here are without
//! the cluster's id base.

use std::collections::{BTreeMap, BTreeSet};

use restante_proto::limits::OBJECT_COST_BYTES;
use restante_proto::messaging::session::{Copies, SessionSubscription, Source, Superseded, Will};
use restante_proto::messaging::sharing::WhenFull;
use restante_proto::small_map::SmallMap;
use restante_proto::{Epoch, Id, MessageId, Name, NamespaceId, Offset, ProducerId, Time};
use serde::{Deserialize, Serialize};

use crate::catalog::messaging::topics::Feed;
use crate::entry::actor::Principal;
use crate::index::annotations::Labels;
use crate::index::log::LogId;

/// Whether a session has a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum SessionLink {
    /// It consumes the inbox under this epoch.
    Connected(Epoch),
    /// It was connected when a backup was taken. The first entry after the restore disconnects it.
    Restored,
    /// It ends at this time unless it is resumed.
    Disconnected { until: Option<Time> },
}

/// A will whose message is stored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StoredWill {
    pub will: Will,
    pub labels: Labels,
    pub message: MessageId,
    /// The size of its message's content.
    pub bytes: u32,
    /// Whether it has QoS 0.
    pub is_at_most_once: bool,
    /// `None` while the session holds the message. Otherwise that is a delayed publish, which is due at this time.
    pub due: Option<Time>,
}

/// The session of one client.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StoredSession {
    /// The account of its user.
    pub owner: Principal,
    /// Whether it was admitted beyond a storage limit.
    pub is_reserved: bool,
    /// Whether it has registered the client, which then ends with it.
    pub owns_registration: bool,
    /// The producer of its latest connection.
    pub producer: Id,
    pub link: SessionLink,
    /// How long it outlives a connection; `None` for ever.
    pub expiry_ms: Option<u64>,
    pub will: Option<Box<StoredWill>>,
    pub subscriptions: SmallMap<Source, SessionSubscription>,
    pub received: BTreeSet<u16>,
    pub releasing: Vec<u16>,
    pub copies: Vec<Copies>,
    pub superseded: Vec<Superseded>,
    /// The sum of their [`Superseded::stored_bytes`].
    pub superseded_bytes: u64,
    /// The topic from which the unfinished replay of each filter continues.
    #[serde(default, with = "restante_proto::release::v0_3")]
    pub replays: BTreeMap<Name, Name>,
    /// When it lost its connection, while it is offline and has no expiry.
    #[serde(default, with = "restante_proto::release::v0_5")]
    pub away_since: Option<Time>,
}

impl StoredSession {
    /// The message of the will, if the session holds a copy of it.
    pub fn held_will(&self) -> Option<MessageId> {
        self.will.as_ref().filter(|will| will.due.is_none()).map(|will| will.message)
    }

    /// When the state machine must next act on the session by itself.
    pub fn due(&self) -> Option<Time> {
        match self.link {
            SessionLink::Connected(_) => None,
            SessionLink::Restored => Some(Time(0)),
            SessionLink::Disconnected { until } => until,
        }
    }

    /// The strictest settings among the subscriptions that feed the inbox through the plain `filter`, if there are any.
    pub fn settings_of(&self, filter: &str) -> Option<(WhenFull, Feed)> {
        let of = |own: &str| self.subscriptions.get(&Source::Topics(Name::filter(own).ok()?));
        let as_parent = of(&format!("{filter}.>")).filter(|subscription| subscription.includes_parent);
        let settings = of(filter).into_iter().chain(as_parent).map(|it| (it.when_full, Feed::of(it)));
        settings.reduce(|one, other| (one.0.min(other.0), one.1.min(other.1)))
    }

    pub fn is_connected(&self) -> bool {
        matches!(self.link, SessionLink::Connected(_))
    }

    /// Its subscriptions to groups and queues.
    pub fn shared(&self) -> impl Iterator<Item = &Source> {
        self.subscriptions.keys().rev().take_while(|source| !matches!(source, Source::Topics(_)))
    }

    /// Number of subscriptions to groups and queues.
    pub fn shared_count(&self) -> usize {
        self.shared().count()
    }

    /// What it counts against storage quotas, in bytes. Its subscriptions to topics are objects of their own.
    pub fn stored_bytes(&self) -> u64 {
        let will = self.will.as_ref().filter(|will| will.due.is_none()).map_or(0, |will| will.bytes);
        ((1 + self.shared_count() as u64) * OBJECT_COST_BYTES + u64::from(will)).saturating_add(self.superseded_bytes)
    }

    /// Forgets the copies and the earlier subscriptions whose messages are all at or below the ack floor.
    pub fn forget_up_to(&mut self, floor: Offset) {
        self.copies.drain(..self.copies.partition_point(|it| it.last <= floor));
        let ended = self.superseded.drain(..self.superseded.partition_point(|it| it.last <= floor));
        self.superseded_bytes = self.superseded_bytes.saturating_sub(ended.map(|it| it.stored_bytes()).sum());
    }

    pub fn new(owner: Principal, owns_registration: bool, epoch: Epoch) -> Self {
        Self {
            owner,
            is_reserved: false,
            owns_registration,
            producer: ProducerId::default(),
            link: SessionLink::Connected(epoch),
            expiry_ms: None,
            will: None,
            subscriptions: Default::default(),
            received: Default::default(),
            releasing: Vec::new(),
            copies: Vec::new(),
            superseded: Vec::new(),
            superseded_bytes: 0,
            replays: BTreeMap::new(),
            away_since: None,
        }
    }
}

/// All sessions, by the log of their client's inbox.
#[derive(Debug, Default)]
pub(crate) struct Sessions {
    pub by_log: BTreeMap<LogId, Box<StoredSession>>,
    due: BTreeSet<(Time, LogId)>,
    /// By [`StoredSession::away_since`].
    away: BTreeSet<(Time, LogId)>,
    /// The sessions in each [`Source::Group`], by the group's queue.
    members: BTreeMap<(NamespaceId, Name), BTreeSet<LogId>>,
    reserved: BTreeSet<(Principal, LogId)>,
}

impl Sessions {
    /// The session with the earliest expiry.
    pub fn next_due(&self) -> Option<(Time, LogId)> {
        self.due.first().copied()
    }

    /// The offline session without an expiry that lost its connection first.
    pub fn longest_away(&self) -> Option<(Time, LogId)> {
        self.away.first().copied()
    }

    /// Adds a session that was read from a checkpoint.
    pub fn load(&mut self, namespace: NamespaceId, log: LogId, session: Box<StoredSession>) {
        session.subscriptions.keys().for_each(|source| self.join(namespace, source, log));
        self.put(log, session);
    }

    pub fn put(&mut self, log: LogId, session: Box<StoredSession>) {
        self.due.extend(session.due().map(|at| (at, log)));
        self.away.extend(session.away_since.map(|since| (since, log)));
        self.reserved.extend(session.is_reserved.then_some((session.owner, log)));
        self.by_log.insert(log, session);
    }

    pub fn take(&mut self, log: LogId) -> Option<Box<StoredSession>> {
        let session = self.by_log.remove(&log)?;
        self.reserved.remove(&(session.owner, log));
        session.due().map(|at| self.due.remove(&(at, log)));
        session.away_since.map(|since| self.away.remove(&(since, log)));
        Some(session)
    }

    /// Number of sessions of `owner` that were admitted beyond a storage limit.
    pub fn reserved_by(&self, owner: Principal) -> u64 {
        self.reserved.range((owner, LogId(0))..=(owner, LogId(u64::MAX))).count() as u64
    }

    /// The owners and inboxes of the sessions in the group that `queue` belongs to, if there is one.
    pub fn owners_in_group(
        &self,
        namespace: NamespaceId,
        queue: &Name,
    ) -> Option<impl Iterator<Item = (Principal, LogId)>> {
        let members = self.members.get(&(namespace, queue.clone()))?;
        Some(members.iter().filter_map(|log| Some((self.by_log.get(log)?.owner, *log))))
    }

    /// Whether `queue` belongs to a group whose members are all offline. One that is taken out is being changed by its
    /// connection.
    pub fn is_group_offline(&self, namespace: NamespaceId, queue: &Name) -> bool {
        let is_offline = |log| self.by_log.get(log).is_some_and(|session| !session.is_connected());
        !self.members.is_empty()
            && self.members.get(&(namespace, queue.clone())).is_some_and(|it| it.iter().all(is_offline))
    }

    pub fn join(&mut self, namespace: NamespaceId, source: &Source, member: LogId) {
        if let (Source::Group { .. }, Ok(Some(queue))) = (source, source.queue()) {
            self.members.entry((namespace, queue)).or_default().insert(member);
        }
    }

    /// Returns whether the last member has left a group.
    pub fn leave(&mut self, namespace: NamespaceId, source: &Source, member: LogId) -> bool {
        let (Source::Group { .. }, Ok(Some(queue))) = (source, source.queue()) else { return false };
        let group = (namespace, queue);
        let is_empty =
            self.members.get_mut(&group).is_some_and(|members| members.remove(&member) && members.is_empty());
        is_empty && self.members.remove(&group).is_some()
    }
}
