//! Decides when the leader sends entries and commit indexes to one follower.
//!
//! Each append costs the follower a wake-up and a sync. A follower needs an entry at once only if the quorum depends on its
//! ack, or if its clients wait for the result. Any other follower gets many entries in one append. If the other followers do
//! not commit an entry in time, it is sent to this one too.

use std::collections::VecDeque;
use std::time::Duration;

use openraft::EntryPayload;
use openraft::raft::AppendEntriesRequest;
use restante_runtime::Instant;

use crate::raft::types::{EntryBody, TypeConfig};

/// How long committed entries, and the commit index, are deferred if no client of the follower waits for them.
const DELAY: Duration = Duration::from_millis(50);
/// The bounds on how long an uncommitted entry is deferred. Between them, it is twice the follower's last reply time.
const UNCOMMITTED_DELAY: (Duration, Duration) = (Duration::from_millis(2), Duration::from_millis(10));
/// How long a commit index waits for an entry that is about to be proposed.
const NEXT_ENTRY_DELAY: Duration = Duration::from_millis(1);
/// An append with this many entries or bytes gains little from being larger.
const ENTRIES_MAX: usize = 32;
const BYTES_MAX: usize = 32 << 10;
/// With this many appends in flight, a commit index waits for a reply or for more entries.
const IN_FLIGHT_MAX: usize = 2;

type Request = AppendEntriesRequest<TypeConfig>;

/// The circumstances that decide how urgent a request is.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Demand {
    /// Whether clients of the follower wait for entries.
    pub has_waiters: bool,
    /// Whether the leader has commands that it proposes once the last entry is committed.
    pub has_next_entry: bool,
    /// Number of appends that the follower has not answered.
    pub in_flight: usize,
}

/// The unsent requests of one append stream, merged into one.
#[derive(Debug, Default)]
pub(super) struct Deferral {
    /// The merged request, and the arrival of its first part.
    unsent: Option<(Request, Instant)>,
    /// The index and the arrival of each uncommitted entry in it.
    uncommitted: VecDeque<(u64, Instant)>,
    committed: Option<u64>,
    /// Whether the entries in the follower's last ack were committed without it.
    is_outside_quorum: bool,
    reply_time: Duration,
    /// Whether the last entries were too large to defer. They take long to apply, so the next ones will not follow soon.
    was_full: bool,
}

/// Whether `request` is too large to be deferred or merged.
fn is_full(request: &Request) -> bool {
    let sizes = request.entries.iter().map(|entry| match &entry.payload {
        EntryPayload::Normal(EntryBody(body)) => body.len(),
        EntryPayload::Blank | EntryPayload::Membership(_) => 0,
    });
    request.entries.len() >= ENTRIES_MAX || sizes.sum::<usize>() >= BYTES_MAX
}

impl Deferral {
    /// Adds the next request of the stream. Returns the earlier entries if they must be sent before it, in their own frame.
    pub fn push(&mut self, mut request: Request, now: Instant) -> Option<Request> {
        let earlier = if self.has_entries() && is_full(&request) { self.take() } else { None };
        self.committed = request.leader_commit.map(|id| id.index);
        self.uncommitted.extend(request.entries.iter().map(|entry| (entry.log_id.index, now)));
        self.uncommitted.retain(|(index, _)| Some(*index) > self.committed);
        match &mut self.unsent {
            Some((unsent, _)) => {
                unsent.entries.append(&mut request.entries);
                unsent.leader_commit = request.leader_commit;
            }
            None => self.unsent = Some((request, now)),
        }
        earlier
    }

    /// Records that the follower has acked the log up to `index`, `reply_time` after it was sent.
    pub fn on_ack(&mut self, index: u64, reply_time: Duration) {
        self.is_outside_quorum = Some(index) <= self.committed;
        self.reply_time = reply_time;
    }

    fn has_entries(&self) -> bool {
        self.unsent.as_ref().is_some_and(|(request, _)| !request.entries.is_empty())
    }

    /// When the unsent request must be sent. `None` if there is none, or if it waits for a reply.
    pub fn deadline(&self, demand: Demand) -> Option<Instant> {
        let (request, since) = self.unsent.as_ref()?;
        if request.entries.is_empty() {
            let delay = match demand.has_waiters {
                true if demand.has_next_entry && !self.was_full => NEXT_ENTRY_DELAY,
                true => Duration::ZERO,
                false => DELAY,
            };
            return (demand.in_flight < IN_FLIGHT_MAX).then_some(*since + delay);
        }
        if demand.has_waiters || !self.is_outside_quorum || is_full(request) {
            return Some(*since);
        }
        // An append waits until all of its entries are committed, so that this follower does not race the others for them.
        let delay = (self.reply_time * 2).clamp(UNCOMMITTED_DELAY.0, UNCOMMITTED_DELAY.1);
        Some(self.uncommitted.front().map_or(*since + DELAY, |(_, arrival)| *arrival + delay))
    }

    /// Takes the unsent request in order to send it.
    pub fn take(&mut self) -> Option<Request> {
        let (request, _) = self.unsent.take()?;
        self.uncommitted.clear();
        if !request.entries.is_empty() {
            self.was_full = is_full(&request);
        }
        Some(request)
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::*;
    use crate::raft::{Entry, Vote, restored_at};

    const IDLE: Demand = Demand { has_waiters: false, has_next_entry: false, in_flight: 0 };
    const AWAITED: Demand = Demand { has_waiters: true, ..IDLE };

    fn request(indexes: Range<u64>, committed: u64) -> Request {
        Request {
            vote: Vote::new(1, 1),
            prev_log_id: Some(restored_at(indexes.start - 1)),
            entries: indexes.map(|index| Entry { log_id: restored_at(index), payload: EntryPayload::Blank }).collect(),
            leader_commit: Some(restored_at(committed)),
        }
    }

    #[test]
    fn entries_are_deferred_only_while_the_other_followers_commit_them() {
        let mut deferral = Deferral::default();
        let now = restante_runtime::now();
        deferral.push(request(2..3, 1), now);
        assert_eq!(deferral.deadline(IDLE), Some(now), "the quorum may need this follower");
        deferral.on_ack(1, Duration::ZERO);
        assert_eq!(deferral.deadline(IDLE), Some(now + UNCOMMITTED_DELAY.0));
        deferral.push(request(3..4, 3), now);
        assert_eq!((deferral.deadline(IDLE), deferral.deadline(AWAITED)), (Some(now + DELAY), Some(now)));
        let merged = deferral.push(request(4..40, 3), now).expect("a full request is not merged");
        assert_eq!((merged.prev_log_id, merged.entries), (Some(restored_at(1)), request(2..4, 3).entries));
        assert_eq!((merged.leader_commit, deferral.deadline(IDLE)), (Some(restored_at(3)), Some(now)));
        deferral.take();
        deferral.on_ack(39, Duration::ZERO);
        deferral.push(request(40..41, 39), now);
        assert_eq!(deferral.deadline(IDLE), Some(now), "its ack came before the commit");
    }

    #[test]
    fn commit_index_is_sent_at_once_only_to_a_follower_with_waiters() {
        let mut deferral = Deferral::default();
        let now = restante_runtime::now();
        deferral.push(request(2..2, 1), now);
        assert_eq!((deferral.deadline(IDLE), deferral.deadline(AWAITED)), (Some(now + DELAY), Some(now)));
        assert_eq!(deferral.deadline(Demand { has_next_entry: true, ..AWAITED }), Some(now + NEXT_ENTRY_DELAY));
        assert_eq!(deferral.deadline(Demand { in_flight: IN_FLIGHT_MAX, ..AWAITED }), None);
    }
}
