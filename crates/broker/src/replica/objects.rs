//! The object store, and how this server's work with it is going.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use restante_object_format::Store;
use restante_runtime::{self as runtime, Instant};
use tokio::sync::Notify;

/// The lag of the backup is measured to within this time while it is short.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);
/// Every other sample is dropped when there are this many.
const SAMPLES_MAX: usize = 256;

/// What a server does in the object store.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Work {
    /// Showing that it can write there. Only the leader does the rest.
    Announce,
    /// Checking that the other servers have the same store.
    Share,
    Tier,
    UploadLog,
    UploadSnapshot,
    Collect,
}

/// Why some [`Work`] has failed, as a clause, and what an operator can do, as a sentence.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Failure {
    pub cause: String,
    pub action: &'static str,
}

/// What the leader has found in the store.
#[derive(Debug, Clone, Default)]
pub(crate) struct Findings {
    /// Since when the backup has needed a snapshot in order to restore its latest entries.
    pub lacks_snapshot_since: Option<Instant>,
    /// Whether a snapshot and the log after it are known to reach the position of the backup.
    pub is_whole: bool,
    /// Whether the store has a backup although the backup is off.
    pub has_unused_backup: bool,
    /// Number of the topics' objects that only another cluster has, and that none has.
    pub inherited: u64,
    pub missing: u64,
    /// The name of one that none has.
    pub first_missing: Option<String>,
}

/// What this server knows about whose store it is.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Ownership {
    /// Whether the data directory is known to record that the cluster has a store.
    pub is_recorded: bool,
    /// Whether a majority of the voters has shown in this term that it has the same store and key.
    pub is_shared: bool,
    /// When this server last found its marker, unless a check has failed since.
    pub confirmed_at: Option<Instant>,
    /// Whether the store refuses to create an object twice. `None` before the test.
    pub has_conditional_writes: Option<bool>,
}

pub(crate) struct Objects {
    pub store: Store,
    /// The store's URL or path.
    pub location: String,
    /// The work whose last attempt has failed.
    pub failures: Mutex<BTreeMap<Work, Failure>>,
    pub findings: Mutex<Findings>,
    /// Number of gaps that this server has left in the backup.
    pub gaps: AtomicU64,
    pub ownership: Mutex<Ownership>,
    /// Held while the marker of this start is first written.
    pub announcing: tokio::sync::Mutex<()>,
    /// Whether the data came from a backup, so that its tiered messages may be another cluster's.
    pub is_restored: bool,
    /// Set when the server stops, so that entries are uploaded at once.
    pub is_stopping: AtomicBool,
    /// Ends the delays of all work that has failed.
    pub retry_now: Notify,
    /// Starts a round of maintenance, because the backup may need a snapshot.
    pub maintain_now: Notify,
    backed_up: AtomicU64,
    /// When `backed_up` last rose.
    advanced_at: Mutex<Option<Instant>>,
    /// Applied indexes that the backup lacks, and when each was seen.
    samples: Mutex<VecDeque<(u64, Instant)>>,
}

impl Objects {
    pub fn new(store: Store, location: String, is_restored: bool) -> Self {
        let failures = Default::default();
        let findings = Default::default();
        let gaps = Default::default();
        let backed_up = Default::default();
        let samples = Default::default();
        let ownership = Default::default();
        let announcing = Default::default();
        let is_stopping = Default::default();
        let retry_now = Default::default();
        let maintain_now = Default::default();
        let advanced_at = Default::default();
        Self {
            store,
            location,
            failures,
            findings,
            gaps,
            ownership,
            announcing,
            is_restored,
            is_stopping,
            retry_now,
            maintain_now,
            backed_up,
            advanced_at,
            samples,
        }
    }

    /// The last log index that a leader has uploaded or skipped, as far as this server knows.
    pub fn backed_up(&self) -> u64 {
        self.backed_up.load(Ordering::Relaxed)
    }

    pub fn raise_backed_up(&self, index: u64) {
        if self.backed_up.fetch_max(index, Ordering::Relaxed) < index {
            *self.advanced_at.lock() = Some(runtime::now());
        }
    }

    /// Records that entries up to `applied` have been applied. Call it regularly.
    pub fn sample(&self, applied: u64) {
        let mut samples = self.samples.lock();
        let now = runtime::now();
        let backed_up = self.backed_up();
        while samples.pop_front_if(|(index, _)| *index <= backed_up).is_some() {}
        if samples.len() == SAMPLES_MAX {
            // A sample stands for the entries up to its index, so the later one of a pair takes the earlier time.
            *samples = samples.make_contiguous().chunks_exact(2).map(|pair| (pair[1].0, pair[0].1)).collect();
        }
        match samples.back_mut() {
            Some((index, at)) if now < *at + SAMPLE_INTERVAL || *index == applied => *index = applied,
            _ if applied > backed_up => samples.push_back((applied, now)),
            _ => {}
        }
    }

    /// When the oldest entry was applied that has not been uploaded.
    fn waiting_since(&self) -> Option<Instant> {
        let backed_up = self.backed_up();
        self.samples.lock().iter().find(|(index, _)| *index > backed_up).map(|(_, at)| *at)
    }

    /// For how long entries have been waiting without the upload of any.
    pub fn stalled_for(&self) -> Duration {
        let since = self.waiting_since().map(|since| self.advanced_at.lock().map_or(since, |at| at.max(since)));
        since.map_or(Duration::ZERO, |since| runtime::now().saturating_duration_since(since))
    }

    /// How long ago the oldest entry was applied that the backup cannot restore yet.
    pub fn lag(&self) -> Duration {
        let since = self.waiting_since().into_iter().chain(self.findings.lock().lacks_snapshot_since).min();
        since.map_or(Duration::ZERO, |since| runtime::now().saturating_duration_since(since))
    }
}
