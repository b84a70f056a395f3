//! Queues: logs whose messages are leased to competing consumers.
//!
//! Each message in a queue's log is in exactly one state:
//!
//! | state | recorded in |
//! |---|---|
//! | ready | the [`ready`] set of its priority |
//! | leased | one of the [`consumers`] |
//! | blocked | its annotation, which links it to an earlier message with the same key |
//! | retrying | its annotation, and a timer |
//!
//! Nothing but the end of its lease removes a leased message. Otherwise the next message with its key could start while
//! the consumer is still working on it.

pub(crate) mod consumers;
mod leases;
mod manage;
pub(crate) mod ready;

use std::io;
use std::ops::Range;

use rangemap::RangeSet;
use restante_proto::Id;
use restante_proto::limits::PRIORITY_MAX;
use restante_proto::queue::QueueSettings;
use serde::{Deserialize, Serialize};

pub(crate) use self::leases::Ending;
use self::ready::{ReadySet, ReadyTail};
use crate::StateMachine;
use crate::annotations::KeyHash;
use crate::log::Located;
use crate::registry::Destination;
use crate::store::inconsistent;
use crate::timers::{Timer, TimerKey, TimerKind};

/// Maximum number of messages whose backoff one entry ends. The next entry continues with the rest.
const RETRIED_PER_ENTRY_MAX: usize = 16_384;

/// What a queue has in addition to its log.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Queue {
    pub settings: QueueSettings,
    pub ready: [ReadyTail; PRIORITY_MAX as usize + 1],
    /// Number of messages that wait for an earlier one with their key.
    pub blocked: u64,
    /// The consumer that was last given messages. The next turn is that of its successor.
    pub last_served: Id,
    /// The offsets that are leased, and their number. Both are derived from the consumers.
    #[serde(skip)]
    pub leased: RangeSet<u64>,
    #[serde(skip)]
    pub in_flight: u64,
    /// Every message below this offset is leased. It shortens searches and has no influence on their results.
    #[serde(skip)]
    pub unleased_from: u64,
}

impl Destination {
    pub fn queue(&self) -> Option<&Queue> {
        self.details().queue.as_deref()
    }

    /// Number of messages in a queue that can be leased.
    pub fn ready(&self) -> u64 {
        let Some(queue) = self.queue() else { return 0 };
        [queue.in_flight, queue.blocked, self.details().retrying]
            .into_iter()
            .fold(self.inbox.backlog(), u64::saturating_sub)
    }
}

fn not_a_queue() -> io::Error {
    inconsistent("a queue has no settings")
}

impl StateMachine {
    fn queue(&self, key: u32) -> io::Result<&Queue> {
        self.registry.get(key).queue().ok_or_else(not_a_queue)
    }

    fn queue_mut(&mut self, key: u32) -> io::Result<&mut Queue> {
        self.destination_mut(key).details_mut().queue.as_deref_mut().ok_or_else(not_a_queue)
    }

    fn ready_set(&mut self, key: u32, priority: u8) -> io::Result<ReadySet<'_>> {
        self.touch_destination(key);
        let destination = self.registry.get_mut(key);
        let prefix = [destination.log_id().0, priority.into()];
        let queue = destination.details_mut().queue.as_mut().ok_or_else(not_a_queue)?;
        let own =
            queue.ready.get_mut(usize::from(priority)).ok_or_else(|| inconsistent("a priority is out of range"))?;
        Ok(ReadySet { own, table: &mut self.messages.ready, prefix })
    }

    /// Lets a queue lease messages that are in no other state.
    pub(crate) fn make_ready(&mut self, key: u32, priority: u8, offsets: Range<u64>) -> io::Result<()> {
        self.ready_set(key, priority)?.insert(offsets);
        self.review_later(key);
        Ok(())
    }

    /// Gives messages that were just appended to a queue their first state. `keys` is empty or has one item for each.
    pub(crate) fn enqueue(&mut self, key: u32, new: Located, priority: u8, keys: &[Option<KeyHash>]) -> io::Result<()> {
        if keys.is_empty() {
            return self.make_ready(key, priority, new.offsets());
        }
        for (offset, hash) in new.offsets().zip(keys) {
            if hash.map_or(Ok(0), |hash| self.link(key, offset, hash, priority))? == 0 {
                self.make_ready(key, priority, offset..offset + 1)?;
            } else {
                let queue = self.queue_mut(key)?;
                queue.blocked = queue.blocked.saturating_add(1);
            }
        }
        // A blocked message can also exceed the queue's limits.
        self.review_later(key);
        Ok(())
    }

    /// Like [`crate::log::Log::first`], but skips leased messages.
    pub(crate) fn first_unleased(&self, key: u32, mut from: u64, to: u64) -> io::Result<Option<Located>> {
        let destination = self.registry.get(key);
        while let Some(found) = destination.inbox.log.first(&self.messages.spans, from, to)? {
            let offsets = found.offsets();
            match destination.queue().and_then(|queue| queue.leased.overlapping(&offsets).next()) {
                None => return Ok(Some(found)),
                Some(leased) if leased.start > found.first => return Ok(found.clamp(0, leased.start - 1)),
                Some(leased) => from = leased.end,
            }
        }
        Ok(None)
    }

    /// The oldest messages that are not leased. While an older one is leased, the log's floor stays below it, so the
    /// search resumes where the last one ended instead of passing over the removed messages again.
    pub(crate) fn oldest_unleased(&mut self, key: u32) -> io::Result<Option<Located>> {
        let from = self.registry.get(key).queue().map_or(0, |queue| queue.unleased_from);
        let found = self.first_unleased(key, from, u64::MAX)?;
        let Destination { inbox, details, .. } = self.registry.get_mut(key);
        if let Some(queue) = details.as_mut().and_then(|details| details.queue.as_mut()) {
            queue.unleased_from = found.map_or(inbox.end() + 1, |found| found.first);
        }
        Ok(found)
    }

    /// Prepares the removal of the first messages of `found`, which are not leased, and returns those messages.
    ///
    /// Annotated messages of a queue are taken one at a time, because removing one can make the next one ready.
    pub(crate) fn unready(&mut self, key: u32, mut found: Located) -> io::Result<Located> {
        let destination = self.registry.get(key);
        if destination.queue().is_none() {
            return Ok(found);
        }
        if found.first <= destination.details().annotated.last {
            found = found.head();
            let annotation = self.annotation(destination, found.first)?;
            if annotation.is_some_and(|annotation| annotation.is_blocked() || annotation.retry_at.is_some()) {
                return Ok(found);
            }
        }
        let priority = self.messages.runs.get(found.span.run)?.priority();
        self.ready_set(key, priority)?.remove(found.offsets())?;
        Ok(found)
    }

    /// Makes the messages whose backoff has ended ready.
    pub(crate) fn retry_due(&mut self) -> io::Result<()> {
        for _ in 0..RETRIED_PER_ENTRY_MAX {
            let due = self.messages.timers.pop_due(TimerKind::Retry, self.stamp())?;
            let Some((TimerKey { ids: [log, offset], .. }, Timer::Retry { priority })) = due else { break };
            let Some(key) = self.owner_of(crate::log::LogId(log)) else { continue };
            self.annotate(key, offset)?.retry_at = None;
            let details = self.destination_mut(key).details_mut();
            details.retrying = details.retrying.saturating_sub(1);
            self.make_ready(key, priority, offset..offset.saturating_add(1))?;
        }
        Ok(())
    }
}
