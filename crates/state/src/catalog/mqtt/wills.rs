//! Tracks what is published to the topics of wills, so that a will which a server's failure causes overrides nothing newer.
//!
//! The log does not say when a server failed, only when that was noticed. A publish is known to precede the failure if it came
//! through the server process that held the connection, or if that process applied it and then proposed a tick. Every other
//! publish counts as later. Other commands prove nothing, because a server that recovers sends them before it has closed the
//! connections that were given up. If it closes one itself, it names the time of its failure, which overrides later ticks.
//!
//! Any number of wills may share a topic or a process. So a publish or a tick changes no will, only the [`Mark`]s that they share.

use std::collections::BTreeMap;

use restante_proto::{MessageId, Time};
use serde::{Deserialize, Serialize};

/// Identifies a [`Mark`]. The first number is one of the constants below.
pub(crate) type MarkKey = [u64; 4];

/// The ticks of one server process.
pub(super) const PROCESS: u64 = 0;
/// The publishes to a topic by those who have no will on it.
pub(super) const WITHOUT_WILL: u64 = 1;
/// The publishes to a topic by the connections whose wills on it have one content.
pub(super) const SAME_WILL: u64 = 2;
/// The publishes that change the last value of a topic.
pub(super) const LAST_VALUE: u64 = 3;
/// Has no mark, and only counts the wills with one [`WatchedWill::quick_hash`].
pub(super) const QUICK_HASH: u64 = 4;

/// Summarizes a series of publishes. That of a process has only `at`: the latest time at which it proposed a tick.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct Mark {
    pub count: u64,
    /// The time of the last one, and the process that it came through. A delayed publish has no process.
    pub at: Time,
    via: Option<MarkKey>,
    /// The time of the last one that did not come through that process.
    elsewhere_at: Time,
}

impl Mark {
    pub fn record(&mut self, now: Time, via: Option<MarkKey>) {
        let elsewhere_at = if via == self.via { self.elsewhere_at } else { self.at };
        *self = Self { count: self.count.saturating_add(1), at: now, via, elsewhere_at };
    }

    /// The time of the last publish that did not come through `process`.
    pub fn last_outside(self, process: MarkKey) -> Time {
        if self.via == Some(process) { self.elsewhere_at } else { self.at }
    }
}

/// A will whose connection lasts, or was lost with its server. It can outlive its session.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct WatchedWill {
    /// The [`topic_schedule`](crate::index::delays::topic_schedule) of its topic.
    pub topic: u64,
    /// A cheap hash of its topic, which saves publishes to other topics from computing the secure one.
    pub quick_hash: u64,
    /// The hash of its content.
    pub digest: u64,
    /// The server process that accepted its connection.
    pub process: MarkKey,
    pub connected_at: Time,
    /// Set once the connection is lost. If the count of one of [`Self::publishes`] is higher, a publish has followed the loss.
    pub counts_at_loss: Option<[u64; 3]>,
}

impl WatchedWill {
    /// The keys under which it counts as a user.
    fn keys(self) -> impl Iterator<Item = MarkKey> {
        self.publishes().into_iter().chain([self.process, [QUICK_HASH, self.quick_hash, 0, 0]])
    }

    /// The publishes that concern it.
    pub fn publishes(&self) -> [MarkKey; 3] {
        [[WITHOUT_WILL, self.topic, 0, 0], [SAME_WILL, self.topic, self.digest, 0], [LAST_VALUE, self.topic, 0, 0]]
    }
}

/// The watched wills by their messages, and the marks that they need.
#[derive(Debug, Default)]
pub(crate) struct Wills {
    pub by_id: BTreeMap<MessageId, WatchedWill>,
    pub marks: BTreeMap<MarkKey, Mark>,
    /// How many wills need each mark.
    users: BTreeMap<MarkKey, u32>,
    /// The publishes of all marks together. It tells a server when to propose a tick. Not replicated.
    pub(super) all_publishes: Mark,
}

impl Wills {
    pub fn insert(&mut self, id: MessageId, will: WatchedWill) {
        for key in will.keys() {
            *self.users.entry(key).or_default() += 1;
        }
        self.by_id.insert(id, will);
    }

    /// Removes a will, and returns the marks that were removed with it.
    pub fn remove(&mut self, id: MessageId) -> Option<Vec<MarkKey>> {
        let will = self.by_id.remove(&id)?;
        let mut removed = Vec::new();
        for key in will.keys() {
            if let Some(users) = self.users.get_mut(&key).filter(|users| **users > 1) {
                *users -= 1;
            } else {
                self.users.remove(&key);
                removed.extend(self.marks.remove(&key).map(|_| key));
            }
        }
        Some(removed)
    }

    /// Adds a mark that was read from a checkpoint.
    pub fn load_mark(&mut self, key: MarkKey, mark: Mark) {
        self.all_publishes.at = self.all_publishes.at.max(mark.at);
        self.marks.insert(key, mark);
    }

    pub fn users(&self, key: MarkKey) -> u32 {
        self.users.get(&key).copied().unwrap_or(0)
    }

    pub fn mark(&self, key: MarkKey) -> Mark {
        self.marks.get(&key).copied().unwrap_or_default()
    }

    /// Whether a will must be discarded, because a publish after its loss says otherwise about its client.
    pub fn is_superseded(&self, id: MessageId) -> bool {
        matches!(self.published_since_loss(id), Some([true, _, _] | [_, true, _]))
    }

    /// Whether the last value of a will's topic was changed after its loss.
    pub fn has_newer_last_value(&self, id: MessageId) -> bool {
        matches!(self.published_since_loss(id), Some([_, _, true]))
    }

    fn published_since_loss(&self, id: MessageId) -> Option<[bool; 3]> {
        let will = self.by_id.get(&id)?;
        let keys = will.publishes();
        let counts = will.counts_at_loss?;
        Some(std::array::from_fn(|index| self.mark(keys[index]).count > counts[index]))
    }
}
