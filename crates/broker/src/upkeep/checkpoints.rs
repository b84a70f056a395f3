//! When checkpoints are taken, and the log is cleaned of what they have.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft_rt::watch::WatchReceiver as _;

use crate::node::Node;
use crate::raft::CLEANED_AT_ONCE;
use crate::{Abort, draw_part};
use restante_proto::Incarnation;
use restante_runtime as runtime;
use restante_runtime::Instant;

/// What a place in an inbox takes in a cut for a checkpoint, in bytes, about.
const PLACE_BYTES: u64 = 100;
/// A checkpoint is taken so long after the one before, or up to half as long again,
const CHECKPOINT_AFTER: Duration = Duration::from_secs(5);
/// if so large a part of the log has been written since that it is taken for otherwise.
const CHECKPOINT_PART: u64 = 64;
/// A server that said nothing for so long does not catch up. While it takes in the state it says so.
const CATCHING_UP: Duration = Duration::from_secs(120);
/// To how many times its usual size the log may grow for a server that catches up.
const LOG_GROWTH: u64 = 8;
/// How long a follower that takes entries slowly may keep the log from being cleaned.
const HELD_UP: Duration = Duration::from_secs(10);
/// How often it is looked at whether a checkpoint is mostly empty.
const COMPACT: Duration = Duration::from_secs(5);
/// How often a full disk is given a checkpoint.
const FULL_DISK: Duration = Duration::from_secs(5);

/// Has Raft take a checkpoint and clean the log when enough of that has been written.
pub(super) struct Cleaning {
    /// Bytes that the log had already, as far as they count.
    found: u64,
    /// How much had been written when the log was last cleaned.
    cleaned_at: u64,
    /// Since Raft was asked to: how many cuts there had been, and how much had been written.
    asked: Option<(u64, u64)>,
    /// When it was last asked.
    made_room: Instant,
    checkpoints: Checkpoints,
}

impl Cleaning {
    /// What the log has already counts as well: a server that is started again before it has written enough would never
    /// clean it. But not all of it, so that it is not done at once, when others may be about to catch up from there.
    pub fn new(node: &Node) -> Self {
        let found = node.log.bytes_in_use().min(node.settings.checkpoint_log_bytes / 2);
        let checkpoints = Checkpoints::new(found + node.log.bytes_written());
        Self { found, cleaned_at: 0, asked: None, made_room: runtime::now(), checkpoints }
    }

    /// Takes a checkpoint of either kind if it is time.
    pub async fn look(&mut self, node: &Arc<Node>) {
        let written = self.found + node.log.bytes_written();
        if let Some((cuts, at)) = self.asked
            && node.office.cuts() != cuts
        {
            self.cleaned_at = at;
            self.asked = None;
        }
        // A message to many is small in the log and large in the checkpoint.
        let places = node.office.post_office.lock().fresh_places();
        let since = written.saturating_sub(self.cleaned_at) + places.saturating_mul(PLACE_BYTES);
        // A checkpoint lets log segments go: it is what makes room on a full disk.
        let no_room = node.log.disk_full() && since > 0 && runtime::now() - self.made_room > FULL_DISK;
        // One that is taken anyway cleans the log if it is worth it, so that little is left of a load that has ended.
        let most = node.settings.checkpoint_log_bytes / if self.checkpoints.is_due() { 4 } else { 1 };
        // To a damaged checkpoint nothing is written: the log keeps it, for whoever gets the state from another server.
        let busy = self.checkpoints.is_writing() || node.office.damage().is_some();
        let short = since >= memory_is_short(node);
        let left_over = self.checkpoints.is_due() && much_is_left_over(node);
        let cleans = !busy && (no_room || since >= most || short || left_over);
        if cleans && !no_room && log_is_awaited(node).await {
            runtime::probe("the log kept for a server that catches up");
            self.checkpoints.take_if_due(node, written, short);
        } else if cleans {
            self.made_room = runtime::now();
            // Nothing comes of it while the one before is being written: what counts is the next cut.
            self.asked.get_or_insert((node.office.cuts(), written));
            // An error says that Raft has stopped, which the node notices by itself.
            let _ = node.raft.trigger().snapshot().await;
            self.checkpoints.taken(written);
        } else if self.asked.is_none() {
            self.checkpoints.take_if_due(node, written, false);
        }
        self.checkpoints.compact(node);
    }
}

/// Checkpoints between those that clean the log, so that a start has little of it to apply, however slowly it grows.
/// They leave the log alone: a server that was away for a while catches up from it.
struct Checkpoints {
    /// How much log had been written when the last checkpoint of either kind was taken.
    last: u64,
    /// When the next one is due. Servers do it at different times, so that a majority is not held up by it.
    due: Instant,
    /// One that is being written.
    writing: Option<Abort<io::Result<()>>>,
    /// When it is looked at again whether the last one is mostly empty.
    look_at: Instant,
}

impl Checkpoints {
    fn new(log_bytes: u64) -> Self {
        Self { last: log_bytes, due: Self::next(), writing: None, look_at: runtime::now() + COMPACT }
    }

    fn next() -> Instant {
        runtime::now() + CHECKPOINT_AFTER + CHECKPOINT_AFTER.mul_f64(draw_part() / 2.0)
    }

    fn is_writing(&self) -> bool {
        self.writing.as_ref().is_some_and(|writing| !writing.0.is_finished())
    }

    fn is_due(&self) -> bool {
        runtime::now() >= self.due
    }

    fn taken(&mut self, log_bytes: u64) {
        (self.last, self.due) = (log_bytes, Self::next());
    }

    /// Gives the disk back what the last one does not need any more.
    fn compact(&mut self, node: &Arc<Node>) {
        if runtime::now() >= self.look_at && !self.is_writing() {
            self.look_at = runtime::now() + COMPACT;
            let (least, reserve) = (node.settings.checkpoint_log_bytes, node.settings.disk_reserve_bytes);
            self.writing = Some(Abort(runtime::spawn(node.office.clone().compact(least, reserve))));
        }
    }

    /// Takes one if it is due; or before, if that is `urgent` and there is something to write.
    fn take_if_due(&mut self, node: &Arc<Node>, log_bytes: u64, urgent: bool) {
        let enough = log_bytes.saturating_sub(self.last) >= node.settings.checkpoint_log_bytes / CHECKPOINT_PART;
        // What is being written would be void by this one, and written once more: on a slow disk each time.
        let is_writing = self.is_writing() || node.office.is_writing();
        if enough && (urgent || self.is_due()) && !is_writing {
            self.taken(log_bytes);
            runtime::probe("a checkpoint for a quick start");
            // An error is noted where it ends the server.
            self.writing = Some(Abort(runtime::spawn(node.office.clone().checkpoint())));
        }
    }
}

/// Whether the log is large for entries that were kept when it was last cleaned, and would not be now. Those of a heavy
/// load may be gigabytes, which each start would read until light traffic has added up to the next cleaning.
fn much_is_left_over(node: &Node) -> bool {
    let (applied, stored) = {
        let metrics = node.raft.metrics();
        let metrics = metrics.borrow_watched();
        (metrics.last_applied.map_or(0, |id| id.index), metrics.snapshot.map_or(0, |id| id.index))
    };
    // Only whole segments go.
    let much = node.settings.segment_bytes.saturating_add(node.settings.checkpoint_log_bytes / 4);
    applied.saturating_sub(stored) > node.settings.log_entries_kept.max(CLEANED_AT_ONCE)
        && node.log.bytes_in_use() > much
}

/// Whether a server that is there would miss what is cleaned now. It is being sent the state, or catches up from the
/// log: cleaned meanwhile, it would be sent the state again, and under a steady load for ever. The log may grow for it
/// to a few times its usual size, or to that of the state, which it takes to send that.
async fn log_is_awaited(node: &Node) -> bool {
    let awaited = {
        let metrics = node.raft.metrics();
        let metrics = metrics.borrow_watched();
        let last = metrics.last_applied.map_or(0, |id| id.index);
        let is_behind = |id: &Incarnation, matched: Option<u64>| {
            let lags = matched.unwrap_or(0).saturating_add(node.settings.log_entries_kept) < last;
            let heard_of = node.reachability.heard_of(*id);
            lags && heard_of.is_some_and(|at| runtime::now().saturating_duration_since(at) < CATCHING_UP)
        };
        let matched = metrics.replication.iter().flatten();
        matched.filter(|(id, _)| **id != node.me.incarnation).any(|(id, at)| is_behind(id, at.map(|at| at.index)))
    };
    if !awaited {
        return false;
    }
    // After a write that finds no room the file is verified, which may take minutes, and nobody is told its size before
    // that is done. Upkeep does not wait for it, and nothing would be cleaned meanwhile either.
    if node.office.is_writing() {
        return true;
    }
    let checkpoint = node.office.checkpoint.clone();
    let state = runtime::blocking(move || checkpoint.bytes_on_disk()).await.unwrap_or(0);
    node.log.bytes_on_disk() < state.max(node.settings.checkpoint_log_bytes * LOG_GROWTH)
}

/// Whether the log is cleaned as far as it is to be. openraft keeps it for every follower that it sends entries to:
/// with one that is always slower than what comes, for ever.
#[derive(Debug, Default)]
pub(super) struct HeldUp {
    /// Where the checkpoint ended that was there at the start. Raft cleans the log when it has taken a later one.
    found: Option<u64>,
    /// The last entry that is gone, and since when more of them are to go.
    since: Option<(u64, Instant)>,
}

impl HeldUp {
    /// Says up to where it should have been cleaned long ago: whoever is sent entries from before gets the state
    /// instead.
    pub fn look(&mut self, node: &Node) {
        let (stored, gone) = {
            let metrics = node.raft.metrics();
            let metrics = metrics.borrow_watched();
            (metrics.snapshot.map_or(0, |id| id.index), metrics.purged.map_or(0, |id| id.index))
        };
        let found = *self.found.get_or_insert(stored);
        let due = if stored > found { stored.saturating_sub(node.settings.log_entries_kept) } else { 0 };
        let uncleaned = if self.is_for_long(due, gone, runtime::now()) { due } else { 0 };
        node.reachability.uncleaned.store(uncleaned, Ordering::Relaxed);
    }

    /// Whether that is so for too long. Entries up to `due` are to go, and those up to `gone` have gone.
    fn is_for_long(&mut self, due: u64, gone: u64, now: Instant) -> bool {
        let known = self.since.filter(|(last, _)| *last == gone);
        self.since = (due > gone + CLEANED_AT_ONCE).then(|| known.unwrap_or((gone, now)));
        self.since.is_some_and(|(_, since)| now.saturating_duration_since(since) > HELD_UP)
    }
}

/// Bodies may leave memory only once they are in a checkpoint: if there are too many, one is taken after so many bytes
/// of log already.
fn memory_is_short(node: &Node) -> u64 {
    let limit = node.settings.body_memory_bytes;
    let held = node.office.post_office.lock().totals().content_bytes_in_memory;
    match held.saturating_sub(limit) {
        0 => u64::MAX,
        // What was in the log before the last one was taken, and applied after it, was not in it.
        more if more > limit / 4 => 1,
        _ => (limit / 4).max(1),
    }
}

/// By how many bytes more is in memory than [`memory_is_short`] lets there be for long: with the next checkpoint it
/// leaves.
pub(super) fn too_much_in_memory(node: &Node) -> u64 {
    let limit = node.settings.body_memory_bytes;
    // Less than that is not worth a checkpoint.
    let little = (limit / 4).max(node.settings.checkpoint_log_bytes / CHECKPOINT_PART);
    node.office.post_office.lock().totals().content_bytes_in_memory.saturating_sub(limit.saturating_add(little))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_log_may_be_held_up_for_a_while() {
        let begin = runtime::now();
        let mut cleaning = HeldUp::default();
        let mut held_up = |seconds, due, gone| cleaning.is_for_long(due, gone, begin + Duration::from_secs(seconds));
        assert!(!held_up(0, 100, 40), "it is not worth it yet");
        assert!(!held_up(1, 200, 40));
        assert!(!held_up(11, 300, 40));
        assert!(held_up(12, 400, 40));
        assert!(!held_up(13, 400, 300), "it goes on");
        assert!(held_up(24, 400, 300));
        assert!(!held_up(25, 400, 400));
    }
}
