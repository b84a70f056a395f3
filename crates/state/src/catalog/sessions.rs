//! Client sessions. See [`restante_proto::session`].
//!
//! A session follows its inbox: whatever ends the attachment that it was opened with also disconnects it. Sessions are
//! removed only at the end of an entry, so that no command loses the client that it is working on. Ids here are without
//! the cluster's id base.

use std::collections::{BTreeMap, BTreeSet};

use litemap::LiteMap;
use restante_proto::session::{Copies, SessionSubscription, Source, Will, plain_filters};
use restante_proto::sharing::WhenFull;
use restante_proto::{Epoch, Id, MessageId, Name, NamespaceId, ProducerId, Time};
use serde::{Deserialize, Deserializer, Serialize};

use crate::index::log::LogId;

/// Whether a session has a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Link {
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
    /// The hash of its message's key.
    pub key: Option<u128>,
    pub message: MessageId,
    /// `None` while the session holds the message. Otherwise that is a delayed publish, which is due at this time.
    pub due: Option<Time>,
}

/// The session of one client.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Session {
    /// Whether it has registered the client, which then ends with it.
    pub owns_registration: bool,
    /// The producer of its latest connection.
    pub producer: Id,
    pub link: Link,
    /// How long it outlives a connection; `None` for ever.
    pub expiry_ms: Option<u64>,
    pub will: Option<Box<StoredWill>>,
    /// The subscriptions, in a sorted vector. Most sessions have only a few, and a B-tree node would take three times
    /// the memory.
    #[serde(deserialize_with = "decode_subscriptions")]
    pub subscriptions: LiteMap<Source, SessionSubscription>,
    pub received: BTreeSet<u16>,
    pub releasing: Vec<u16>,
    pub copies: Vec<Copies>,
}

/// `LiteMap`'s own decoder allocates for the stated length, so a corrupt record would abort the process.
fn decode_subscriptions<'de, D: Deserializer<'de>>(from: D) -> Result<LiteMap<Source, SessionSubscription>, D::Error> {
    Ok(BTreeMap::deserialize(from)?.into_iter().collect())
}

impl Session {
    /// The message of the will, if the session holds a copy of it.
    pub fn held_will(&self) -> Option<MessageId> {
        self.will.as_ref().filter(|will| will.due.is_none()).map(|will| will.message)
    }

    /// When the state machine must next act on the session by itself.
    pub fn due(&self) -> Option<Time> {
        match self.link {
            Link::Connected(_) => None,
            Link::Restored => Some(Time(0)),
            Link::Disconnected { until } => until,
        }
    }

    /// The strictest policy among the subscriptions that feed the inbox through the plain `filter`, if there are any.
    pub fn policy_of(&self, filter: &str) -> Option<WhenFull> {
        let uses = |(source, subscription): &(&Source, &SessionSubscription)| match source {
            Source::Topics(own) => plain_filters(own, subscription.includes_parent).any(|own| own == filter),
            _ => false,
        };
        self.subscriptions.iter().filter(uses).map(|(_, subscription)| subscription.when_full).min()
    }

    pub fn new(owns_registration: bool, epoch: Epoch) -> Self {
        Self {
            owns_registration,
            producer: ProducerId::default(),
            link: Link::Connected(epoch),
            expiry_ms: None,
            will: None,
            subscriptions: Default::default(),
            received: Default::default(),
            releasing: Vec::new(),
            copies: Vec::new(),
        }
    }
}

/// All sessions, by the log of their client's inbox.
#[derive(Debug, Default)]
pub(crate) struct Sessions {
    pub by_log: BTreeMap<LogId, Box<Session>>,
    due: BTreeSet<(Time, LogId)>,
    /// Number of sessions in each [`Source::Group`].
    members: BTreeMap<(NamespaceId, Name, Name), u64>,
}

impl Sessions {
    /// The session with the earliest expiry.
    pub fn next_due(&self) -> Option<(Time, LogId)> {
        self.due.first().copied()
    }

    /// Adds a session that was read from a checkpoint.
    pub fn load(&mut self, namespace: NamespaceId, log: LogId, session: Box<Session>) {
        session.subscriptions.keys().for_each(|source| self.join(namespace, source));
        self.put(log, session);
    }

    pub fn put(&mut self, log: LogId, session: Box<Session>) {
        self.due.extend(session.due().map(|at| (at, log)));
        self.by_log.insert(log, session);
    }

    pub fn take(&mut self, log: LogId) -> Option<Box<Session>> {
        let session = self.by_log.remove(&log)?;
        session.due().map(|at| self.due.remove(&(at, log)));
        Some(session)
    }

    pub fn join(&mut self, namespace: NamespaceId, source: &Source) {
        if let Source::Group { name, filter } = source {
            *self.members.entry((namespace, name.clone(), filter.clone())).or_default() += 1;
        }
    }

    /// Returns whether the last member has left a group.
    pub fn leave(&mut self, namespace: NamespaceId, source: &Source) -> bool {
        let Source::Group { name, filter } = source else { return false };
        let group = (namespace, name.clone(), filter.clone());
        match self.members.get_mut(&group) {
            Some(count @ 2..) => *count -= 1,
            _ => return self.members.remove(&group).is_some(),
        }
        false
    }
}
