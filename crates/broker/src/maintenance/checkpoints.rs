//! Decides when to write checkpoints, truncate the WAL and compact the checkpoint.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft_rt::watch::WatchReceiver as _;
use restante_proto::ReplicaId;
use restante_runtime as runtime;
use restante_runtime::{Instant, Probe};

use crate::config::settings::Settings;
use crate::random::random_fraction;
use crate::replica::Replica;

/// Time between checkpoints under load, plus up to 50% jitter.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(5);
/// While entries keep coming, a checkpoint needs this many times [`Settings::checkpoint_min_bytes`] of new log.
const BUSY_LOG_FACTOR: u64 = 8;
/// Changes of any size are written after this long.
const SMALL_CHANGES_INTERVAL: Duration = Duration::from_secs(600);
/// How often a full disk triggers a checkpoint.
const FULL_DISK_INTERVAL: Duration = Duration::from_secs(1);
/// The minimum number of entries that is worth a truncation that deletes no segment.
const PURGE_BATCH_ENTRIES: u64 = 64;
/// A follower silent for this long no longer counts as catching up. One that installs a snapshot reports progress.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(120);
/// The WAL may grow to this many checkpoint intervals for a follower that is catching up.
const LOG_GROWTH_FACTOR: u64 = 8;
/// The same for a non-voter. No commit needs it, so it must not fill the leader's disk.
const NON_VOTER_GROWTH_FACTOR: u64 = 2;
/// How long a slow follower may block WAL truncation.
const PURGE_BLOCKED_TIMEOUT: Duration = Duration::from_secs(10);
/// An index file is compacted only if it is at least the checkpoint interval in bytes, divided by this.
const INDEX_MIN_DIVISOR: u64 = 16;

/// Starts the checkpoints that keep the WAL short and return the space of removed messages. Apply starts those that
/// free memory.
pub(crate) struct CheckpointSchedule {
    /// The checkpoint's log index, and the bytes written to the WAL when it was first seen.
    stored: (u64, u64),
    /// The applied index, and when it was first seen.
    applied: (u64, Instant),
    /// The applied index at which the commit index was last synced.
    synced: u64,
    /// Whether the last checkpoint followed much log, or preceded this start. The next one is then due soon, to cover the
    /// rest of that burst, or the replayed log.
    was_busy: bool,
    /// When the last checkpoint was seen.
    last: Instant,
    /// The time until the next periodic checkpoint. Jitter keeps a majority from writing one at once.
    interval: Duration,
}

impl CheckpointSchedule {
    /// Creates the schedule of a server whose checkpoint is at the log index `stored`.
    pub fn new(stored: u64) -> Self {
        let now = runtime::now();
        Self {
            stored: (stored, 0),
            was_busy: true,
            applied: (0, now),
            synced: 0,
            last: now,
            interval: CHECKPOINT_INTERVAL,
        }
    }

    /// Starts a checkpoint if one is due.
    pub fn tick(&mut self, replica: &Replica) {
        let store = &replica.store;
        let now = runtime::now();
        let written = replica.wal.bytes_written();
        let stored = store.stored();
        let applied = store.applied().0.map_or(0, |id| id.index);
        if stored != self.stored.0 {
            self.was_busy = (written - self.stored.1) / BUSY_LOG_FACTOR >= replica.settings.checkpoint_min_bytes;
            self.stored = (stored, written);
            self.last = now;
            self.interval = CHECKPOINT_INTERVAL.mul_f64(1.0 + random_fraction() / 2.0);
        }
        if applied != self.applied.0 {
            self.applied = (applied, now);
        }
        if applied <= stored {
            self.last = now;
            return;
        }
        let has_shrunk = store.has_shrunk(replica.settings.checkpoint_min_bytes);
        let is_periodic = now >= self.deadline(written - self.stored.1, has_shrunk, &replica.settings)
            // Only a checkpoint frees space, in the WAL and in the message segments.
            || (replica.wal.disk_full() && now >= self.last + FULL_DISK_INTERVAL && is_worth_its_space(replica));
        let is_large =
            written - self.stored.1 >= replica.settings.checkpoint_interval_bytes || store.needs_checkpoint();
        let is_large = is_large || store.state_machine.lock().has_many_changes();
        let started = (is_periodic || is_large) && store.damage().is_none() && store.start_checkpoint();
        if started && !is_large {
            runtime::probe(Probe::CheckpointForFastRestart);
        }
        // Without a checkpoint, nothing else records that the last entries of an idle server are committed.
        if !is_periodic && !is_large && applied != self.synced && now >= self.applied.1 + replica.settings.idle_delay {
            self.synced = applied;
            runtime::spawn(replica.sync_commit_index());
        }
    }

    /// When a checkpoint is due after `log_bytes` of new log. Each one writes tens of kilobytes and syncs several files, so small ones are rare.
    fn deadline(&self, log_bytes: u64, has_shrunk: bool, settings: &Settings) -> Instant {
        let min = settings.checkpoint_min_bytes;
        let idle = self.applied.1 + settings.idle_delay;
        if has_shrunk || self.was_busy || log_bytes / BUSY_LOG_FACTOR >= min {
            idle.min(self.last + self.interval)
        } else if log_bytes >= min {
            idle.min(self.last + SMALL_CHANGES_INTERVAL)
        } else {
            self.last + SMALL_CHANGES_INTERVAL
        }
    }
}

/// Whether a full disk should write a checkpoint early. One that draws on the ballast may lose that space to another program, so
/// it must free some, or let the WAL go on.
fn is_worth_its_space(replica: &Replica) -> bool {
    let store = &replica.store;
    !store.ballast.is_short() || store.has_shrunk(1) || !replica.wal.has_space_for(replica.settings.segment_bytes / 2)
}

/// Removes checkpointed entries from the WAL. Raft purges only up to the last snapshot that it knows of, so each
/// truncation first reports the checkpoint to it.
#[derive(Debug, Default)]
pub(crate) struct LogTruncation {
    /// The index up to which the WAL is to be truncated.
    planned: u64,
    /// The index up to which Raft was told to purge.
    requested: u64,
    watch: PurgeWatch,
}

impl LogTruncation {
    /// Takes the next step. An error of a trigger means that Raft has stopped, which the node detects.
    pub async fn tick(&mut self, replica: &Replica) {
        let (snapshot, purged) = {
            let metrics = replica.raft.metrics();
            let metrics = metrics.borrow_watched();
            (metrics.snapshot.map_or(0, |id| id.index), metrics.purged.map_or(0, |id| id.index))
        };
        // Followers that are behind an overdue purge get a snapshot instead of entries.
        let overdue = if self.watch.is_overdue(self.requested, purged, runtime::now()) { self.requested } else { 0 };
        replica.overdue_purge_index.store(overdue, Ordering::Relaxed);
        // The entries are all that other servers can still get from a server with a damaged checkpoint.
        if replica.store.damage().is_some() {
            return;
        }
        if self.planned == self.requested {
            let Some(index) = purge_point(replica, purged.max(self.requested)) else { return };
            if !replica.wal.disk_full() && is_log_needed_by_follower(replica, index) {
                runtime::probe(Probe::LogRetainedForLaggingReplica);
                return;
            }
            self.planned = index;
        }
        if snapshot < self.planned {
            let _ = replica.raft.trigger().snapshot().await;
        } else {
            self.requested = self.planned;
            // Acks and purges must get through at any amount of free space. Messages that other servers accept must not, or
            // they would take the whole reserve.
            replica.wal.set_recycling(replica.verdict().is_quorum_full || !replica.store.is_accumulating());
            let _ = replica.raft.trigger().purge_log(self.planned).await;
        }
    }
}

/// Returns the index up to which the WAL should be truncated, if that is worthwhile after a truncation up to `purged`.
fn purge_point(replica: &Replica, purged: u64) -> Option<u64> {
    let settings = &replica.settings;
    let stored = removable_index(replica);
    let kept_bytes = if replica.wal.disk_full() { 0 } else { settings.log_bytes_kept };
    let by_size = replica.wal.last_removable(stored, kept_bytes).filter(|index| *index > purged);
    let by_count = stored.checked_sub(settings.log_entries_kept).filter(|index| *index >= purged + PURGE_BATCH_ENTRIES);
    by_size.max(by_count)
}

/// The last index that neither a restart nor the continuous backup needs. Followers also keep entries for the backup,
/// because any of them may lead next. A full disk keeps them only while the backup advances.
fn removable_index(replica: &Replica) -> u64 {
    let stored = replica.store.stored();
    let wait = replica.settings.object_store.backup_wait();
    let gives_up = replica.is_disk_full() && replica.objects.as_ref().is_some_and(|it| it.stalled_for() >= wait);
    let Some(backed_up) = replica.backed_up().filter(|_| !gives_up) else { return stored };
    let beyond_limit = replica.wal.last_removable(stored, replica.settings.object_store.backup_log_bytes);
    stored.min(backed_up).max(beyond_limit.unwrap_or(0))
}

/// Whether a live follower still needs the entry at `index`. Under steady load it would otherwise need one snapshot
/// after another. The WAL may grow to some checkpoint intervals, or to the size of the state, which a snapshot would
/// cost. An unreachable non-voter gets only the intervals.
fn is_log_needed_by_follower(replica: &Replica, index: u64) -> bool {
    let state_bytes = replica.store.state_machine.lock().stored_bytes();
    let intervals = |count| replica.settings.checkpoint_interval_bytes.saturating_mul(count);
    let max_bytes = |id| match (replica.is_voter(id), replica.verdict().reaches(id)) {
        (true, _) => intervals(LOG_GROWTH_FACTOR).max(state_bytes),
        (false, true) => intervals(NON_VOTER_GROWTH_FACTOR).max(state_bytes),
        (false, false) => intervals(NON_VOTER_GROWTH_FACTOR),
    };
    let is_live = |id: ReplicaId| {
        let heard_of = replica.signals.heard_at(id);
        heard_of.is_some_and(|at| runtime::now().saturating_duration_since(at) < CATCH_UP_TIMEOUT)
    };
    let replication = replica.raft.metrics().borrow_watched().replication.clone();
    let mut followers = replication.into_iter().flatten().filter(|(id, _)| *id != replica.me.replica_id);
    let bytes = replica.wal.bytes_in_use();
    followers.any(|(id, matched)| matched.map_or(0, |at| at.index) < index && is_live(id) && bytes < max_bytes(id))
}

/// Detects overdue WAL truncation. openraft keeps entries for every follower it replicates to, so one slow follower
/// could block it forever.
#[derive(Debug, Default)]
struct PurgeWatch {
    /// The last purged index, and since when further purging has been due.
    since: Option<(u64, Instant)>,
}

impl PurgeWatch {
    /// Whether purging up to `due` has been stuck at `purged` for too long.
    fn is_overdue(&mut self, due: u64, purged: u64, now: Instant) -> bool {
        let known = self.since.filter(|(last, _)| *last == purged);
        self.since = (due > purged).then(|| known.unwrap_or((purged, now)));
        self.since.is_some_and(|(_, since)| now.saturating_duration_since(since) > PURGE_BLOCKED_TIMEOUT)
    }
}

/// Returns the space of removed messages to the file system, in bounded steps, until the task is aborted.
pub(crate) async fn run_compaction(replica: Arc<Replica>) {
    let settings = &replica.settings;
    let min_bytes = settings.checkpoint_interval_bytes / INDEX_MIN_DIVISOR;
    let mut pause = settings.idle_delay;
    loop {
        runtime::sleep(pause).await;
        let started = runtime::now();
        // An error is recorded, which stops the node.
        let is_more_due = replica.store.compact(min_bytes, settings.disk_reserve_bytes).await.unwrap_or(false);
        // Pausing for as long as the step took leaves at least half of the disk's time to other writes.
        pause = if is_more_due { runtime::now().saturating_duration_since(started) } else { settings.idle_delay };
    }
}

/// Unflushed bytes beyond their limit. The next checkpoint frees them. After a storage failure there is none, because
/// the server is stopping.
pub(crate) fn excess_unflushed_bytes(replica: &Replica) -> u64 {
    if replica.store.failure.is_fatal() {
        return 0;
    }
    replica.store.state_machine.lock().unflushed_bytes().saturating_sub(replica.settings.unflushed_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checkpoint_is_due_by_the_amount_of_log_or_of_freed_space() {
        let settings = Settings::new(restante_proto::Name::new("a").unwrap(), "a:8080".to_owned(), Vec::new());
        let mut schedule = CheckpointSchedule { was_busy: false, ..CheckpointSchedule::new(1) };
        let busy = Duration::from_secs(60);
        let min = settings.checkpoint_min_bytes;
        schedule.applied.1 += busy;
        let delay = |log_bytes, has_shrunk| schedule.deadline(log_bytes, has_shrunk, &settings) - schedule.last;
        assert_eq!(delay(min - 1, false), SMALL_CHANGES_INTERVAL);
        assert_eq!(delay(min, false), busy + settings.idle_delay);
        assert_eq!((delay(min * BUSY_LOG_FACTOR, false), delay(0, true)), (CHECKPOINT_INTERVAL, CHECKPOINT_INTERVAL));
    }

    #[test]
    fn purge_is_overdue_only_after_the_timeout() {
        let begin = runtime::now();
        let mut watch = PurgeWatch::default();
        let mut is_overdue = |seconds, due, purged| watch.is_overdue(due, purged, begin + Duration::from_secs(seconds));
        assert!(!is_overdue(0, 40, 40), "nothing to purge");
        assert!(!is_overdue(1, 200, 40));
        assert!(!is_overdue(11, 300, 40));
        assert!(is_overdue(12, 400, 40));
        assert!(!is_overdue(13, 400, 300), "purging made progress");
        assert!(is_overdue(24, 400, 300));
        assert!(!is_overdue(25, 400, 400));
    }
}
