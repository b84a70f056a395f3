//! Verifies the continuous backup by restoring it into scratch space.
//!
//! A **segment** is a snapshot with the log up to the next intact one. Replaying it must yield the digest of that snapshot.
//! Segments are verified newest first, so each knows where it ends, and only one state is on disk at a time.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures::{StreamExt as _, stream};
use restante_object_format::{ManifestName, NotRestorable, RestorePoint, Store, Timeline, TopicName, Window};
use restante_runtime as runtime;
use restante_runtime::Disk;
use restante_state::{StateMachine, WorkLimits};
use restante_storage::{Checkpoint, RestoreGuard};

use super::RestoreError;
use super::replay::{DOWNLOADS_MAX, Replay};

/// The result of [`verify`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Verified {
    /// The periods that were restored, oldest first.
    pub windows: Vec<Window>,
    /// The log index and the digest of the last state that was restored.
    pub latest: Option<(u64, u64)>,
    /// The number of snapshots that were restored.
    pub snapshots: u64,
    /// How often a replayed state was compared with a snapshot, or with its own stored records.
    pub digests_compared: u64,
    /// The number of objects of topics that were requested.
    pub topic_objects: u64,
    /// The number of those that are unreadable.
    pub lost_topic_objects: u64,
    /// The number of those that this cluster's folder lacks, and that were read from the folder of another.
    pub inherited_topic_objects: u64,
    /// A description of each object that is unreadable, and of each gap.
    pub losses: Vec<String>,
    /// A description of each state that has the wrong digest although its objects are intact.
    pub mismatches: Vec<String>,
}

/// Restores every point of a cluster's backup in the empty directory `scratch`, and reads the objects of topics that they
/// refer to. With `only_latest`, it stops after the newest intact snapshot. The store is only read, and the cluster may be
/// running. `work_limits` and `progress` are as for [`restore_point`](super::restore_point).
///
/// # Errors
/// Fails if the store or `scratch` does. What is wrong with the backup is in the result.
pub async fn verify(
    store: &Store,
    scratch: Arc<dyn Disk>,
    only_latest: bool,
    work_limits: WorkLimits,
    progress: &mut (dyn FnMut(u64) + Send),
) -> Result<Verified, RestoreError> {
    let mut timeline = Timeline::load(store).await?;
    let guard = Arc::new(runtime::blocking(move || RestoreGuard::begin(vec![scratch])).await?);
    let names = Vec::from_iter(timeline.snapshots.keys().copied());
    let end = timeline.end();
    let mut unusable = std::mem::take(&mut timeline.unusable);
    let unusable_end = timeline.unusable_end;
    let mut verifier = Verifier {
        store,
        timeline,
        next: (end, None),
        read: BTreeSet::new(),
        wrong: Vec::new(),
        found: Verified::default(),
    };
    let mut restored = BTreeSet::new();
    for name in names.into_iter().rev() {
        let earlier = verifier.found.clone();
        let is_intact = match Replay::start(store, &mut verifier.timeline, name, guard.clone(), work_limits).await? {
            Some(replay) => verifier.check_segment(replay, progress).await?,
            None => false,
        };
        let Verifier { timeline, found, .. } = &mut verifier;
        found.losses.extend(timeline.unusable.drain(..).map(|error| error.to_string()));
        // A running cluster deletes an expired manifest before anything that the snapshot needs.
        if found.losses.len() > earlier.losses.len() && !store.list::<ManifestName>(None).await?.contains_key(&name) {
            *found = earlier;
            break;
        }
        restored.extend(is_intact.then_some(name));
        if is_intact && only_latest {
            unusable.retain(|_| unusable_end > name.index);
            break;
        }
    }
    let Verifier { mut timeline, mut found, read, wrong, .. } = verifier;
    timeline.log.retain(|name, _| !wrong.iter().any(|index| (name.first..=name.last).contains(index)));
    timeline.snapshots.retain(|name, _| restored.contains(name));
    found.losses.extend(unusable.iter().map(ToString::to_string));
    found.losses.extend(restored.is_empty().then(|| NotRestorable::NoSnapshot.to_string()));
    Ok(Verified {
        windows: timeline.windows(),
        snapshots: restored.len() as u64,
        topic_objects: read.len() as u64,
        ..found
    })
}

struct Verifier<'a> {
    store: &'a Store,
    timeline: Timeline,
    /// The log index at which the next segment must end, and the digest of the snapshot there.
    next: (u64, Option<u64>),
    /// The objects of topics that have been requested.
    read: BTreeSet<TopicName>,
    /// The first log index of each segment whose log has led to the wrong state.
    wrong: Vec<u64>,
    found: Verified,
}

impl Verifier<'_> {
    /// Replays a segment from its snapshot. Returns whether the resulting state is consistent.
    async fn check_segment(
        &mut self,
        mut replay: Replay,
        progress: &mut (dyn FnMut(u64) + Send),
    ) -> Result<bool, RestoreError> {
        let digest_of = |replay: &Replay| replay.state.state_machine.lock().digest();
        let start = replay.reached;
        let start_digest = digest_of(&replay);
        let (end, expected) = self.next;
        let mut needed = BTreeSet::new();
        let mut visit = |replay: &Replay| {
            progress(replay.reached);
            replay.add_topic_objects(&mut needed)
        };
        visit(&replay)?;
        replay.advance(self.store, &mut self.timeline, RestorePoint::Index(end), &mut visit).await?;
        let index = replay.reached;
        let digest = digest_of(&replay);
        let checkpoint = replay.state.checkpoint.clone();
        drop(replay);
        let subject = format!("the state at log index {index}, restored from the snapshot at {start},");
        self.found.digests_compared += 1;
        if let Some(fault) = runtime::blocking(move || find_inconsistency(&checkpoint, digest)).await? {
            self.found.mismatches.push(format!("{subject} is inconsistent: {fault}"));
            return Ok(false);
        }
        if index < end {
            // The newest snapshot may have reached the store before the last entries that it covers.
            let is_pending =
                expected.is_some() && end == self.timeline.end() && self.timeline.log.keys().all(|it| it.last <= index);
            self.found
                .losses
                .extend((!is_pending).then(|| format!("the log has a gap from index {} to {end}", index + 1)));
        } else if let Some(expected) = expected {
            self.found.digests_compared += 1;
            let mismatch =
                || format!("{subject} has the digest {digest:016x}, but the snapshot there has {expected:016x}");
            self.found.mismatches.extend((digest != expected).then(mismatch));
            self.wrong.extend((digest != expected && start < end).then_some(start + 1));
        }
        self.found.latest.get_or_insert((index, digest));
        self.next = (start, Some(start_digest));
        self.read_topic_objects(needed).await.map(|()| true)
    }

    async fn read_topic_objects(&mut self, mut names: BTreeSet<TopicName>) -> Result<(), RestoreError> {
        names.retain(|name| self.read.insert(*name));
        let store = self.store;
        let is_inherited = async |name| match store.get(name).await {
            Err(error) if error.kind.concerns_object() => store.get_inherited(name).await.map(|_| true),
            own => own.map(|_| false),
        };
        let mut downloads = stream::iter(names).map(is_inherited).buffered(DOWNLOADS_MAX);
        while let Some(read) = downloads.next().await {
            match read {
                Err(error) if error.kind.concerns_object() => {
                    self.found.lost_topic_objects += 1;
                    self.found.losses.push(error.to_string());
                }
                read => self.found.inherited_topic_objects += u64::from(read?),
            }
        }
        Ok(())
    }
}

/// Reads all records of a checkpoint, and says why they do not form a state with `digest`, unless they do. Blocks.
fn find_inconsistency(checkpoint: &Checkpoint, digest: u64) -> Result<Option<String>, RestoreError> {
    let reader = checkpoint.snapshot()?;
    let mut read = Ok(());
    let records = reader.records(None)?.map_while(|record| record.map_err(|error| read = Err(error)).ok());
    let stored = StateMachine::verify(records).map(|state| state.digest());
    read?;
    Ok(match stored {
        Ok(stored) => {
            (stored != digest).then(|| format!("its digest is {digest:016x}, and that of its records {stored:016x}"))
        }
        Err(error) => Some(error.to_string()),
    })
}
