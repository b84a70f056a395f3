//! Decides when to write checkpoints and truncate the WAL.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft_rt::watch::WatchReceiver as _;
use restante_proto::ReplicaId;
use restante_runtime as runtime;
use restante_runtime::{Instant, Probe};

use crate::raft::PURGE_BATCH_ENTRIES;
use crate::random::random_fraction;
use crate::replica::Replica;
use crate::task::AbortOnDrop;

/// Time between periodic checkpoints, plus up to 50% jitter.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(5);
/// A periodic checkpoint needs at least the checkpoint interval in bytes, divided by this, of new log.
const CHECKPOINT_MIN_DIVISOR: u64 = 64;
/// A follower silent for this long no longer counts as catching up. One that installs a snapshot reports progress.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(120);
/// The WAL may grow to this multiple of its usual size for a follower that is catching up.
const LOG_GROWTH_FACTOR: u64 = 8;
/// How long a slow follower may block WAL truncation.
const PURGE_BLOCKED_TIMEOUT: Duration = Duration::from_secs(10);
/// How often to check whether the checkpoint file needs compaction.
const COMPACTION_INTERVAL: Duration = Duration::from_secs(5);
/// How often a full disk triggers a checkpoint.
const FULL_DISK_RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Triggers a Raft snapshot, which writes a checkpoint and truncates the WAL, once enough log has accumulated.
pub(crate) struct LogTruncation {
    /// The part of the WAL's size at startup that counts towards the first truncation.
    initial_bytes: u64,
    /// Bytes written at the last truncation.
    truncated_at: u64,
    /// For a pending request: the checkpoint count and bytes written when it was made.
    requested: Option<(u64, u64)>,
    /// When truncation was last requested.
    last_request: Instant,
    checkpoints: Checkpoints,
}

impl LogTruncation {
    /// The existing WAL counts towards the first truncation, or a server that restarts often would never truncate. It
    /// counts only in part, so that lagging followers can still catch up right after a restart.
    pub fn new(replica: &Replica) -> Self {
        let initial = replica.wal.bytes_in_use().min(replica.settings.checkpoint_interval_bytes / 2);
        let checkpoints = Checkpoints::new(initial + replica.wal.bytes_written());
        Self { initial_bytes: initial, truncated_at: 0, requested: None, last_request: runtime::now(), checkpoints }
    }

    /// Starts a truncating or periodic checkpoint if one is due.
    pub async fn tick(&mut self, replica: &Arc<Replica>) {
        let written = self.initial_bytes + replica.wal.bytes_written();
        if let Some((cuts, at)) = self.requested
            && replica.store.delta_count() != cuts
        {
            self.truncated_at = at;
            self.requested = None;
        }
        let since = written.saturating_sub(self.truncated_at);
        // Truncation is what frees space on a full disk.
        let disk_full =
            replica.wal.disk_full() && since > 0 && runtime::now() - self.last_request > FULL_DISK_RETRY_INTERVAL;
        // If a checkpoint is due anyway, truncate at a lower threshold, so that little log remains after a burst.
        let max = replica.settings.checkpoint_interval_bytes / if self.checkpoints.is_due() { 4 } else { 1 };
        // A damaged checkpoint is never written, so the WAL must be kept.
        let busy = self.checkpoints.is_writing() || replica.store.damage().is_some();
        let memory_pressure = since >= memory_pressure_threshold(replica);
        let left_over = self.checkpoints.is_due() && has_large_leftover(replica);
        let truncate = !busy && (disk_full || since >= max || memory_pressure || left_over);
        if truncate && !disk_full && is_log_needed_by_follower(replica).await {
            runtime::probe(Probe::LogRetainedForLaggingReplica);
            self.checkpoints.take_if_due(replica, written, memory_pressure);
        } else if truncate {
            self.last_request = runtime::now();
            // The trigger is ignored while a checkpoint is being written, so keep the first request until a new one
            // starts.
            self.requested.get_or_insert((replica.store.delta_count(), written));
            // An error means that Raft has stopped, which the node detects.
            let _ = replica.raft.trigger().snapshot().await;
            self.checkpoints.taken(written);
        } else if self.requested.is_none() {
            self.checkpoints.take_if_due(replica, written, false);
        }
        self.checkpoints.compact(replica);
    }
}

/// Periodic checkpoints, which bound the log replayed at startup. They do not truncate the WAL, so that followers can
/// still catch up from it.
struct Checkpoints {
    /// Bytes written at the last checkpoint of either kind.
    last: u64,
    /// When the next one is due. Jitter keeps a majority from checkpointing at once.
    due: Instant,
    /// The checkpoint or compaction in progress.
    writing: Option<AbortOnDrop<io::Result<()>>>,
    next_compaction: Instant,
}

impl Checkpoints {
    fn new(log_bytes: u64) -> Self {
        Self {
            last: log_bytes,
            due: Self::next(),
            writing: None,
            next_compaction: runtime::now() + COMPACTION_INTERVAL,
        }
    }

    fn next() -> Instant {
        runtime::now() + CHECKPOINT_INTERVAL + CHECKPOINT_INTERVAL.mul_f64(random_fraction() / 2.0)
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

    /// Compacts the checkpoint file if it is mostly unused.
    fn compact(&mut self, replica: &Arc<Replica>) {
        if runtime::now() >= self.next_compaction && !self.is_writing() {
            self.next_compaction = runtime::now() + COMPACTION_INTERVAL;
            let (least, reserve) = (replica.settings.checkpoint_interval_bytes, replica.settings.disk_reserve_bytes);
            let store = replica.store.clone();
            let compact = async move { store.compact(least, reserve).await.map(drop) };
            self.writing = Some(AbortOnDrop(runtime::spawn(compact)));
        }
    }

    /// Starts a checkpoint if there is enough new log and it is due or `urgent`.
    fn take_if_due(&mut self, replica: &Arc<Replica>, log_bytes: u64, urgent: bool) {
        let enough =
            log_bytes.saturating_sub(self.last) >= replica.settings.checkpoint_interval_bytes / CHECKPOINT_MIN_DIVISOR;
        // Do not supersede a write in progress: on a slow disk none would ever finish.
        let is_writing = self.is_writing() || replica.store.is_writing();
        if enough && (urgent || self.is_due()) && !is_writing {
            self.taken(log_bytes);
            runtime::probe(Probe::CheckpointForFastRestart);
            // The store reports errors to the node.
            self.writing = Some(AbortOnDrop(runtime::spawn(replica.store.clone().checkpoint())));
        }
    }
}

/// Whether the WAL is large only because of entries kept at the last truncation. After heavy load these can be
/// gigabytes, which every restart would read.
fn has_large_leftover(replica: &Replica) -> bool {
    let (applied, stored) = {
        let metrics = replica.raft.metrics();
        let metrics = metrics.borrow_watched();
        (metrics.last_applied.map_or(0, |id| id.index), metrics.snapshot.map_or(0, |id| id.index))
    };
    // Only whole segments are deleted.
    let threshold = replica.settings.segment_bytes.saturating_add(replica.settings.checkpoint_interval_bytes / 4);
    applied.saturating_sub(stored) > replica.settings.log_entries_kept.max(PURGE_BATCH_ENTRIES)
        && replica.wal.bytes_in_use() > threshold
}

/// Whether a live follower still needs the entries that would be truncated. Under steady load it would otherwise need
/// one snapshot after another. The WAL may grow to [`LOG_GROWTH_FACTOR`] times its usual size, or to the size of the
/// state.
async fn is_log_needed_by_follower(replica: &Replica) -> bool {
    let needed = {
        let metrics = replica.raft.metrics();
        let metrics = metrics.borrow_watched();
        let last = metrics.last_applied.map_or(0, |id| id.index);
        let is_behind = |id: &ReplicaId, matched: Option<u64>| {
            let lags = matched.unwrap_or(0).saturating_add(replica.settings.log_entries_kept) < last;
            let heard_of = replica.reachability.last_contact(*id);
            lags && heard_of.is_some_and(|at| runtime::now().saturating_duration_since(at) < CATCH_UP_TIMEOUT)
        };
        let matched = metrics.replication.iter().flatten();
        matched.filter(|(id, _)| **id != replica.me.replica_id).any(|(id, at)| is_behind(id, at.map(|at| at.index)))
    };
    if !needed {
        return false;
    }
    // Reading the file size can block for minutes while a failed write is being verified. Nothing could be truncated
    // meanwhile anyway.
    if replica.store.is_writing() {
        return true;
    }
    let checkpoint = replica.store.checkpoint.clone();
    let state = runtime::blocking(move || checkpoint.bytes_on_disk()).await.unwrap_or(0);
    replica.wal.bytes_on_disk() < state.max(replica.settings.checkpoint_interval_bytes * LOG_GROWTH_FACTOR)
}

/// Detects overdue WAL truncation. openraft keeps entries for every follower it replicates to, so one slow follower
/// could block it forever.
#[derive(Debug, Default)]
pub(crate) struct PurgeWatch {
    /// The checkpoint index at startup. Raft purges only after a later checkpoint.
    initial_checkpoint: Option<u64>,
    /// The last purged index, and since when further purging has been due.
    since: Option<(u64, Instant)>,
}

impl PurgeWatch {
    /// Publishes the index up to which purging is overdue. Followers behind it get a snapshot instead of entries.
    pub fn tick(&mut self, replica: &Replica) {
        let (stored, purged) = {
            let metrics = replica.raft.metrics();
            let metrics = metrics.borrow_watched();
            (metrics.snapshot.map_or(0, |id| id.index), metrics.purged.map_or(0, |id| id.index))
        };
        let initial = *self.initial_checkpoint.get_or_insert(stored);
        let due = if stored > initial { stored.saturating_sub(replica.settings.log_entries_kept) } else { 0 };
        let uncleaned = if self.is_overdue(due, purged, runtime::now()) { due } else { 0 };
        replica.reachability.overdue_purge_index.store(uncleaned, Ordering::Relaxed);
    }

    /// Whether purging up to `due` has been stuck at `purged` for too long.
    fn is_overdue(&mut self, due: u64, purged: u64, now: Instant) -> bool {
        let known = self.since.filter(|(last, _)| *last == purged);
        self.since = (due > purged + PURGE_BATCH_ENTRIES).then(|| known.unwrap_or((purged, now)));
        self.since.is_some_and(|(_, since)| now.saturating_duration_since(since) > PURGE_BLOCKED_TIMEOUT)
    }
}

/// Bytes of new log after which to checkpoint because of memory pressure. Payloads can be evicted only once
/// checkpointed.
fn memory_pressure_threshold(replica: &Replica) -> u64 {
    let limit = replica.settings.unflushed_bytes;
    let cached = replica.store.state_machine.lock().unflushed_bytes();
    match cached.saturating_sub(limit) {
        0 => u64::MAX,
        // Checkpoint after any new log: entries logged before the last checkpoint but applied after it are not in it.
        more if more > limit / 4 => 1,
        _ => (limit / 4).max(1),
    }
}

/// Payload bytes in memory beyond what [`memory_pressure_threshold`] tolerates. The next checkpoint evicts them.
pub(crate) fn excess_payload_bytes(replica: &Replica) -> u64 {
    let limit = replica.settings.unflushed_bytes;
    // A smaller excess does not justify a checkpoint.
    let slack = (limit / 4).max(replica.settings.checkpoint_interval_bytes / CHECKPOINT_MIN_DIVISOR);
    replica.store.state_machine.lock().unflushed_bytes().saturating_sub(limit.saturating_add(slack))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn purge_is_overdue_only_after_the_timeout() {
        let begin = runtime::now();
        let mut watch = PurgeWatch::default();
        let mut is_overdue = |seconds, due, purged| watch.is_overdue(due, purged, begin + Duration::from_secs(seconds));
        assert!(!is_overdue(0, 100, 40), "too few entries to purge");
        assert!(!is_overdue(1, 200, 40));
        assert!(!is_overdue(11, 300, 40));
        assert!(is_overdue(12, 400, 40));
        assert!(!is_overdue(13, 400, 300), "purging made progress");
        assert!(is_overdue(24, 400, 300));
        assert!(!is_overdue(25, 400, 400));
    }
}
