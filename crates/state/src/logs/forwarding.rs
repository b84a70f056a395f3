//! Moves the ready messages of a queue into the buffers of its bridges.
//!
//! The move and the removal from the queue are one step, so a message is never both leased and in a buffer. It follows the queue's own
//! dispatch, and happens only while the buffer has a consumer. The leader attaches that once it has reached the destination, so a bridge
//! that is down keeps no further messages from local workers.

use std::io;

use restante_proto::limits::BRIDGE_JOBS_MAX;
use restante_proto::queue::Nack;
use restante_proto::security::permission::{Action, Kind};

use super::append::Arrival;
use super::work::Logs;
use crate::catalog::destination::counted_bytes;
use crate::catalog::messaging::bridge_end::BRIDGE_BUILD;
use crate::entry::budget::Task;
use crate::entry::context::EffectSink;
use crate::entry::work::Work;
use crate::index::log::{CopyKind, Located, Span};
use crate::index::reason::ReleaseReason;

const STAYS: &str = "a bridge leaves a job with dependencies or dependents to the workers of this cluster";

impl Logs<'_> {
    /// Shares the ordinary ready messages of the queue at `key` among its bridges, one at a time to the emptiest buffer.
    pub(super) fn forward(&mut self, key: u32, emit: EffectSink<'_>) -> io::Result<()> {
        let queue = self.catalog.destinations.get(key);
        let is_open = |end: &u32| {
            let end = self.catalog.destinations.get(*end);
            let grants = || self.catalog.standing_grants(end.account);
            end.inbox.connected_server().is_some()
                && end.inbox.backlog() < BRIDGE_JOBS_MAX
                && grants().is_some_and(|grants| grants.allows(Action::Consume, Kind::Queue, &queue.name))
        };
        let mut ends = Vec::from_iter(self.catalog.destinations.bridges_of(queue).filter(is_open));
        let turn = self.turn(Task::DeadLetter, key);
        while !ends.is_empty() && self.catalog.leasable(key)?.min(self.catalog.ordinary(key)?) > 0 {
            let (lane, offsets) = self.first_ready(key, false)?;
            let found = self.message_at(key, offsets.start)?;
            let bytes = self.index.bytes_of(&found)?;
            ends.retain(|end| self.has_room(key, *end, bytes));
            let backlog = |end: &u32| self.catalog.destinations.get(*end).inbox.backlog();
            let Some(end) = ends.iter().copied().min_by_key(backlog) else { break };
            if self.withholds(key, found.first)? {
                break;
            }
            if !self.budget.allows(turn) {
                self.report_stop_in(Work::Forwarding, key, found.first);
                return self.review_in_next_entry(key);
            }
            self.budget.spend(turn, 1);
            self.take_ready(key, lane, found.offsets())?;
            self.end_turn(key, lane, 1)?;
            if self.has_relations(key, &found)? {
                self.nack(
                    key,
                    found.first,
                    &Nack::Decline { build: Some(BRIDGE_BUILD), reason: STAYS.to_owned() },
                    emit,
                )?;
            } else {
                self.move_to_buffer(key, found, end, bytes)?;
                self.issue_due_receipts(emit);
            }
        }
        Ok(())
    }

    /// Whether the buffer at `end` takes a message from the queue at `key`. An empty one takes a message of any size, which would
    /// otherwise stop the queue.
    fn has_room(&mut self, key: u32, end: u32, bytes: u64) -> bool {
        match self.catalog.destinations.get(end).inbox.backlog() {
            0 => true,
            BRIDGE_JOBS_MAX.. => false,
            _ => {
                !self.catalog.lacks_capacity(end, bytes, 0)
                    && self.catalog.admits_move(key, end, counted_bytes(1, bytes))
            }
        }
    }

    /// Whether a job has waited for others, or others wait for it. Results do not cross a bridge.
    fn has_relations(&self, key: u32, job: &Located) -> io::Result<bool> {
        let id = job.span.first_message().0;
        Ok(self.nodes_among(key, id..id + 1)?.iter().any(|(_, node)| {
            node.waiter.as_ref().is_some_and(|waiter| waiter.progress.total > 0)
                || node.dependents > 0
                || node.is_awaited
                || node.continues.is_some()
        }))
    }

    /// Moves a message that is no longer ready. It keeps its TTL, and its delivery receipt is issued now.
    fn move_to_buffer(&mut self, key: u32, found: Located, end: u32, bytes: u64) -> io::Result<()> {
        let now = self.catalog.time;
        let queue = self.catalog.queue_mut(key)?;
        if let Some(limit) = queue.settings.rate_limit {
            // The refund of an earlier lease replays the later ones.
            queue.refunds.record(queue.bucket, limit, now, found.offsets());
            queue.bucket.take(limit, now, found.offsets());
        }
        let expires_at = self.index.run_of(&found)?.expiry_of(found.span);
        let span = Span { copy: if expires_at.is_some() { CopyKind::Claimed } else { CopyKind::Moved }, ..found.span };
        self.index.add_copy(&found, span.copy)?;
        self.remove_first(key, found.first, found.first, Some(ReleaseReason::Forwarded))?;
        self.count_received(end, 1);
        let offset = self.append(end, Arrival { span, bytes, priority: 0, labels: &[] })?;
        let slot = (self.catalog.destinations.get(end).log_id(), offset.0);
        expires_at.map_or(Ok(()), |deadline| self.expire_later(span.run, deadline, vec![slot]))
    }
}
