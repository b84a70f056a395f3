//! Deletes the objects that nothing needs, and copies those that a restored cluster has inherited.
//!
//! The **base** is the newest snapshot that is older than the backup's retention. Every state that the backup must be able to
//! restore follows it. So the earlier snapshots and log can go, and so can the objects of topics that it had lost.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use restante_object_format::{Horizon, LogName, Manifest, ManifestName, ObjectErrorKind, PartName, TopicName};
use restante_proto::messaging::retention::TieredObject;
use restante_proto::{Id, Offset};
use restante_runtime as runtime;
use restante_runtime::Probe;
use restante_state::TopicStorage;

use super::servers::create_confirmed;
use super::snapshots::{Snapshots, horizon_of};
use super::work::Term;
use crate::delivery::failure::ReadFailure;
use crate::replica::objects::Failure;

/// A round stops copying after this long, so that snapshots get their turn.
const COPY_TIME_MAX: Duration = Duration::from_secs(30);
/// How often the remains of interrupted uploads are removed.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(3600);

#[derive(Debug, Default)]
pub(super) struct Collector {
    /// The log up to this index has been deleted.
    log_deleted: u64,
    next_cleanup: Option<runtime::Instant>,
    /// Whether the last round has left inherited objects.
    pub has_more_to_copy: bool,
}

impl Collector {
    /// Whether a later snapshot has become the base since the last round.
    pub fn has_new_base(&self, term: &Term<'_>, snapshots: &Snapshots) -> bool {
        base_of(term, snapshots).is_some_and(|(name, _)| name.index > self.log_deleted)
    }

    /// Runs one round, and returns the number of objects that it has listed.
    pub async fn collect(&mut self, term: &Term<'_>, snapshots: &mut Snapshots) -> Result<usize, Failure> {
        snapshots.refresh(term).await?;
        let has_backup = snapshots.complete().next().is_some() || !snapshots.unreadable.is_empty();
        term.objects.findings.lock().has_unused_backup = has_backup && term.settings().backup_retention.is_none();
        let base = base_of(term, snapshots).map(|(name, horizon)| (name, horizon.clone()));
        let horizon = match &base {
            Some((_, horizon)) => horizon.clone(),
            None if term.settings().backup_retention.is_none() && !has_backup => {
                horizon_of(&term.replica.store.state_machine.lock())
            }
            None => Horizon::default(),
        };
        let base = base.map_or(0, |(name, _)| name.index);
        delete_snapshots(term, snapshots, base).await?;
        if base > self.log_deleted {
            let log = term.objects.store.list::<LogName>(None).await?;
            term.objects.store.delete(log.into_keys().filter(|name| name.last <= base).collect()).await?;
            self.log_deleted = base;
        }
        // Every object that these topics refer to was durable before the listing.
        let topics: Vec<_> =
            term.replica.store.state_machine.lock().topic_storage().filter(|it| it.floor < it.local_floor).collect();
        let listed = term.objects.store.list::<TopicName>(None).await?;
        let (orphans, absent) = compare(term, &topics, &listed).await?;
        let expired = Vec::from_iter(listed.keys().copied().filter(|it| horizon.has_passed(it.log, it.object.last)));
        for (names, probe) in [(expired, Probe::ExpiredObjectDeleted), (orphans, Probe::OrphanObjectDeleted)] {
            names.first().into_iter().for_each(|_| runtime::probe(probe));
            term.objects.store.delete(names).await?;
        }
        self.copy_inherited(term, absent).await?;
        if self.next_cleanup.is_none_or(|at| runtime::now() >= at) {
            term.objects.store.remove_unfinished().await?;
            self.next_cleanup = Some(runtime::now() + CLEANUP_INTERVAL);
        }
        snapshots.unreadable.values().next_back().cloned().map_or(Ok(listed.len()), Err)
    }

    /// Copies the objects that this cluster refers to and lacks, and counts those that no cluster has.
    async fn copy_inherited(&mut self, term: &Term<'_>, absent: Vec<TopicName>) -> Result<(), Failure> {
        let store = &term.objects.store;
        let deadline = runtime::now() + COPY_TIME_MAX;
        let mut elsewhere = BTreeSet::new();
        let mut failure = None;
        if !absent.is_empty() {
            for other in store.others().await? {
                elsewhere.extend(other.list::<TopicName>(None).await?.into_keys());
            }
        }
        let (inherited, missing): (Vec<_>, Vec<_>) = absent.into_iter().partition(|name| elsewhere.contains(name));
        {
            let mut findings = term.objects.findings.lock();
            findings.inherited = inherited.len() as u64;
            findings.missing = missing.len() as u64;
            findings.first_missing = missing.first().map(|name| store.name_of(*name));
        }
        self.has_more_to_copy = false;
        for name in inherited {
            if runtime::now() >= deadline {
                self.has_more_to_copy = true;
                break;
            }
            match store.get_inherited(name).await {
                Ok(messages) => {
                    create_confirmed(term, store, name, messages).await?;
                    term.objects.findings.lock().inherited -= 1;
                }
                // One bad object must not keep the others from being copied.
                Err(error) if error.kind == ObjectErrorKind::Damaged => failure = Some(error.into()),
                Err(error) => return Err(error.into()),
            }
        }
        failure.map_or(Ok(()), Err)
    }
}

/// The base with its horizon, if a snapshot is old enough.
fn base_of<'a>(term: &Term<'_>, snapshots: &'a Snapshots) -> Option<(ManifestName, &'a Horizon)> {
    let retention = term.settings().backup_retention?;
    let now = term.replica.leader_time()?.elapsed;
    let is_old = |completed_at: u64| u128::from(now.0.saturating_sub(completed_at)) >= retention.as_millis();
    snapshots.complete().rfind(|(_, it)| is_old(it.completed_at.0)).map(|(name, it)| (name, &it.horizon))
}

/// Deletes the snapshots before the index `base`, and the parts of those that were never completed.
async fn delete_snapshots(term: &Term<'_>, snapshots: &mut Snapshots, base: u64) -> Result<(), Failure> {
    let store = &term.objects.store;
    let all = snapshots.manifests.keys().chain(snapshots.unreadable.keys());
    let expired = Vec::from_iter(all.copied().filter(|name| name.index < base));
    expired.first().into_iter().for_each(|_| runtime::probe(Probe::BackupSnapshotExpired));
    // Without its manifest no restore picks a snapshot, so that goes first.
    store.delete(expired).await?;
    let parts = Vec::from_iter(store.list::<PartName>(None).await?.into_keys());
    for parts in parts.chunk_by(|one, next| one.snapshot == next.snapshot) {
        let name = parts[0].snapshot;
        let is_garbage = match snapshots.manifests.get(&name) {
            _ if name.index < base || snapshots.failed.contains(&name) => true,
            Some(manifest) => *manifest == Manifest::Abandoned,
            None if name.term > term.number || snapshots.unreadable.contains_key(&name) => false,
            // Without conditional writes, either of two manifests could replace the other.
            None if term.objects.ownership.lock().has_conditional_writes != Some(true) => false,
            // The manifest may be on its way. It cannot be created once this one exists.
            None => {
                runtime::probe(Probe::BackupSnapshotAbandoned);
                store.create(name, Manifest::Abandoned).await?.is_none_or(|other| other == Manifest::Abandoned)
            }
        };
        if is_garbage {
            store.delete(parts.to_vec()).await?;
        }
    }
    snapshots.failed.clear();
    Ok(())
}

/// Compares the objects that `topics` refer to with the `listed` ones. Returns the listed ones that overlap a recorded
/// one, and so were never recorded and never will be. Also returns the recorded ones that are not listed.
async fn compare(
    term: &Term<'_>,
    topics: &[TopicStorage],
    listed: &BTreeMap<TopicName, u64>,
) -> Result<(Vec<TopicName>, Vec<TopicName>), Failure> {
    let mut recorded = BTreeMap::new();
    let mut absent = Vec::new();
    for &TopicStorage { log, mut floor, local_floor, .. } in topics {
        while let Some(object) = object_after(term, log, floor)?.filter(|it| floor < it.last && it.last <= local_floor)
        {
            recorded.insert((log, object.last), object);
            absent.extend(Some(TopicName { log, object }).filter(|name| !listed.contains_key(name)));
            floor = object.last;
            tokio::task::yield_now().await;
        }
    }
    let is_orphan = |&TopicName { log, object }: &TopicName| {
        let next = recorded.range((log, object.first)..=(log, Offset(u64::MAX))).next();
        next.is_some_and(|(_, other)| other.first <= object.last && *other != object)
    };
    Ok((listed.keys().copied().filter(is_orphan).collect(), absent))
}

fn object_after(term: &Term<'_>, log: Id, after: Offset) -> Result<Option<TieredObject>, Failure> {
    let store = &term.replica.store;
    let state = term.replica.store.state_machine.lock();
    state.object_after(log, after).map_err(|error| {
        ReadFailure::record_query(store, &state, &error);
        Failure::local(error)
    })
}
