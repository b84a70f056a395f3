//! Uploads the snapshots of the continuous backup. Each is a backup file in parts, followed by a manifest.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use rand::Rng as _;
use restante_object_format::{
    Horizon, Manifest, ManifestName, ObjectErrorKind, PartName, RetryPolicy, Snapshot, SnapshotPart,
};
use restante_proto::Timestamp;
use restante_runtime as runtime;
use restante_runtime::Probe;
use restante_state::StateMachine;

use super::log::list_after;
use super::servers::create_confirmed;
use super::work::Term;
use crate::backup::export::BackupReader;
use crate::replica::objects::Failure;

/// A snapshot is due once the log after the last one is this many times its size, so that a restore replays little.
const LOG_FACTOR: u64 = 4;
/// The same for a small state, as a number of full objects.
const LOG_OBJECTS_MIN: u64 = 128;
/// A full disk waits this many times as long for a part as for the log, because giving up wastes the earlier parts.
const PART_WAIT_FACTOR: u32 = 5;

/// The manifests in the store, as of the last listing.
#[derive(Debug, Default)]
pub(super) struct Snapshots {
    pub manifests: BTreeMap<ManifestName, Manifest>,
    /// The manifests that this server cannot use.
    pub unreadable: BTreeMap<ManifestName, Failure>,
    /// This term's attempts that failed before their manifest was sent, and so can never complete.
    pub failed: Vec<ManifestName>,
    /// Whether the last snapshot is known to be encrypted with this server's first key.
    has_current_key: bool,
}

/// What the topics have permanently lost in `state`.
pub(super) fn horizon_of(state: &StateMachine) -> Horizon {
    Horizon { applied: state.applied(), floors: state.topic_storage().map(|topic| (topic.log, topic.floor)).collect() }
}

impl Snapshots {
    /// The complete snapshots, oldest first.
    pub fn complete(&self) -> impl DoubleEndedIterator<Item = (ManifestName, &Snapshot)> {
        self.manifests.iter().filter_map(|(name, manifest)| match manifest {
            Manifest::Complete(snapshot) => Some((*name, snapshot)),
            Manifest::Abandoned => None,
        })
    }

    /// Lists the manifests, and downloads the new ones.
    pub async fn refresh(&mut self, term: &Term<'_>) -> Result<(), Failure> {
        let store = &term.objects.store;
        self.unreadable.clear();
        let listed = store.list::<ManifestName>(None).await?;
        self.manifests.retain(|name, _| listed.contains_key(name));
        for name in listed.into_keys() {
            if let Entry::Vacant(entry) = self.manifests.entry(name) {
                match store.get(name).await {
                    Ok(manifest) => _ = entry.insert(manifest),
                    Err(error) if error.kind == ObjectErrorKind::Missing => {}
                    Err(error) if error.kind == ObjectErrorKind::Unavailable => return Err(error.into()),
                    Err(error) => drop(self.unreadable.insert(name, error.into())),
                }
            }
        }
        Ok(())
    }

    /// Whether the last snapshot is older than the interval, and entries follow it. A full disk postpones that.
    pub fn is_outdated(&self, term: &Term<'_>) -> bool {
        let Some((name, snapshot)) = self.complete().next_back() else { return false };
        let age = term.replica.leader_time().map_or(0, |now| now.elapsed.0.saturating_sub(snapshot.completed_at.0));
        term.settings().snapshot_interval().is_some_and(|interval| u128::from(age) >= interval.as_millis())
            && term.objects.backed_up() > name.index
            && !term.replica.is_disk_full()
    }

    /// Uploads a snapshot if the backup has a gap after the last one, or if that is incomplete or outdated. Returns the
    /// number of objects that it has listed.
    pub async fn take_if_due(&mut self, term: &Term<'_>) -> Result<usize, Failure> {
        if term.settings().backup_retention.is_none() {
            return Ok(0);
        }
        // Every object up to this index is durable, so the listing shows it.
        let position = term.objects.backed_up();
        self.refresh(term).await?;
        let mut is_whole = false;
        let mut is_old = false;
        let mut listed = 0;
        let last = self.complete().next_back().map(|(name, _)| name);
        if let Some(name) = last.filter(|_| !self.has_current_key) {
            self.has_current_key = term.objects.store.has_current_key(name).await?;
        }
        if let Some((name, snapshot)) = self.complete().next_back() {
            let (log, has_log) = list_after(term, name.index, position).await?;
            let long = snapshot.bytes.saturating_mul(LOG_FACTOR).max(LOG_OBJECTS_MIN * term.settings().object_bytes);
            let is_long = position > name.index && log.values().sum::<u64>() > long;
            is_old = self.is_outdated(term) || (is_long && !term.replica.is_disk_full());
            is_whole = has_log && snapshot.has_parts(name, &term.objects.store.list(None).await?);
            is_old |= snapshot.is_secured != term.replica.settings.auth.is_some();
            // After a change of key, the new one alone must restore the latest point.
            is_old |= !self.has_current_key;
            listed = log.len();
        }
        let replica = term.replica;
        let findings = &term.objects.findings;
        findings.lock().is_whole = is_whole;
        if !is_whole {
            findings.lock().lacks_snapshot_since.get_or_insert_with(runtime::now);
        }
        let stored = replica.store.stored();
        if !is_whole && replica.store.is_waiting_for_space() && self.complete().all(|(name, _)| name.index < stored) {
            // No newer checkpoint can be written. The next round checks that the log continues from this one.
            self.take(term, BackupReader::urgent(replica.clone(), stored), Horizon::default()).await?;
            term.objects.maintain_now.notify_one();
            return Ok(listed);
        }
        if !is_whole || is_old {
            // The snapshot is at this point of the log or later, so it has lost at least as much.
            let horizon = horizon_of(&replica.store.state_machine.lock());
            self.take(term, BackupReader::urgent(replica.clone(), term.applied()), horizon).await?;
        }
        let mut findings = findings.lock();
        findings.is_whole = true;
        findings.lacks_snapshot_since = None;
        Ok(listed)
    }

    async fn take(&mut self, term: &Term<'_>, mut reader: BackupReader, horizon: Horizon) -> Result<(), Failure> {
        let replica = term.replica;
        let mut store = term.objects.store.clone();
        let now = || replica.leader_time().ok_or_else(|| Failure::local("the leader has no contact with a quorum"));
        let started = now()?;
        let nonce = runtime::rng().next_u64();
        let mut parts = 0;
        let mut bytes = 0;
        let mut is_complete = false;
        let (name, utc) = loop {
            let mut part = SnapshotPart::default();
            let start = bytes;
            while !is_complete && bytes - start < term.settings().object_bytes {
                let (piece, is_last) = reader.read(bytes).await.map_err(Failure::local)?;
                bytes += piece.len() as u64;
                is_complete = is_last;
                part.pieces.push(piece);
            }
            let (index, utc) = reader.position().ok_or_else(|| Failure::local("the snapshot is empty"))?;
            let snapshot = ManifestName { index, term: term.number, nonce };
            if parts == 0 {
                self.failed.push(snapshot);
            }
            tokio::select! {
                biased;
                created = create_confirmed(term, &store, PartName { snapshot, part: parts }, part) => created?,
                failure = needs_space(term) => return Err(failure),
            };
            // From now on, giving up would waste the parts that are stored.
            store = store.with_retry(RetryPolicy { timeout: RetryPolicy::LONG.timeout, ..term.settings().retry });
            parts += 1;
            // The second part may hold nothing but the trailer.
            if parts > 2 {
                runtime::probe(Probe::BackupSnapshotContinued);
            }
            if is_complete {
                break (snapshot, utc);
            }
        };
        drop(reader);
        let completed_at = now()?.elapsed;
        // A new cluster's state has no stamp yet.
        let utc = if utc == Timestamp::default() { started.utc } else { utc };
        self.failed.retain(|failed| *failed != name);
        let is_secured = replica.settings.auth.is_some();
        let manifest = Manifest::Complete(Snapshot { parts, bytes, utc, completed_at, is_secured, horizon });
        if create_confirmed(term, &store, name, manifest).await? == Some(Manifest::Abandoned) {
            return Err(Failure::local("another leader has abandoned the snapshot"));
        }
        self.has_current_key = true;
        tracing::info!(index = name.index, bytes, "uploaded a snapshot for the continuous backup");
        Ok(())
    }
}

/// Returns once a full disk has waited too long for one upload. An open snapshot keeps removed messages on the disk.
async fn needs_space(term: &Term<'_>) -> Failure {
    runtime::sleep(term.settings().backup_wait() * PART_WAIT_FACTOR).await;
    while !term.replica.is_disk_full() {
        runtime::sleep(term.settings().backup_interval).await;
    }
    Failure::local("the disk is full, and the store is too slow to wait for")
}
