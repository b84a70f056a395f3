//! Creates, advances and checkpoints the state.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use restante_proto::storage::batch::{self, BadEntry};
use restante_proto::storage::records::Change;
use restante_proto::wire::peer::InitialSettings;
use restante_proto::{IdBase, Name, ReplicaId};

use crate::apply::batches;
use crate::catalog::Catalog;
use crate::checkpoint::digest::{self, DigestProgress};
use crate::checkpoint::flush::Flusher;
use crate::checkpoint::load::{LoadError, load};
use crate::checkpoint::verify::verify;
use crate::entry::budget::EntryBudget;
use crate::entry::effect::Effect;
use crate::entry::effect_hash::EffectHasher;
use crate::entry::unsupported::Unsupported;
use crate::entry::work::WorkLimits;
use crate::index::Index;
use crate::index::store::{RecordStore, SharedStore};
use crate::index::tables::Counts;
use crate::index::timers::TimerKind;
use crate::logs::Logs;
use crate::read::Reader;

/// Collecting this many changed rows or objects for a checkpoint takes about as long as two steps.
const BULK_CHANGES_MAX: u64 = 8192;

/// The replicated state. See the [crate documentation](crate).
#[derive(Debug, Default)]
pub struct StateMachine {
    pub(crate) catalog: Catalog,
    pub(crate) index: Index,
    flusher: Flusher,
    hasher: EffectHasher,
    store: SharedStore,
    work_limits: WorkLimits,
    /// See [`Self::has_failed`].
    failed: bool,
}

/// Why an entry was not applied.
#[derive(Debug, thiserror::Error)]
pub enum ApplyError {
    /// The entry's structure is corrupt. The state is unchanged.
    #[error(transparent)]
    BadEntry(#[from] BadEntry),
    /// The checkpoint could not be read. The effects reported so far are valid, but the entry is only partly applied,
    /// so the state machine has failed: see [`StateMachine::has_failed`].
    #[error("cannot read the checkpoint: {0}")]
    Read(#[from] io::Error),
    /// The entry needs a newer build. It is only partly applied, as for [`Self::Read`], and the server must stop.
    #[error(transparent)]
    Unsupported(Unsupported),
}

impl StateMachine {
    /// Creates the state before the first entry, with default quotas and no checkpoint to read from. It must not
    /// be told that changes are durable: for that, [`Self::load`] it from an empty store.
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets the base of registration and producer ids. Does nothing once an entry has been applied: from then on the
    /// base is part of the checkpoint, and only an [`crate::IdRenewal`] changes it.
    pub fn init_id_base(&mut self, id_base: IdBase) {
        if self.catalog.applied == 0 {
            self.catalog.id_base = id_base;
        }
    }

    /// The base of registration and producer ids.
    pub fn id_base(&self) -> IdBase {
        self.catalog.id_base
    }

    /// Replaces the limits on the work of an entry. They are not stored, so set them after each [`Self::load`].
    pub fn set_work_limits(&mut self, limits: WorkLimits) {
        self.work_limits = limits;
    }

    /// The limits on the work of an entry.
    pub fn work_limits(&self) -> WorkLimits {
        self.work_limits
    }

    /// Applies one log entry and passes each resulting effect to `effect`, in order.
    ///
    /// Due timers fire before the entry's commands. A known command with invalid arguments is counted and skipped,
    /// identically on every server. An unknown command is never skipped, because a newer server would apply it.
    ///
    /// # Errors
    /// [`ApplyError`] if the entry is corrupt or unsupported, or the checkpoint cannot be read.
    ///
    /// # Panics
    /// If `index` is not greater than the last applied index.
    pub fn apply_entry(&mut self, index: u64, entry: &Bytes, effect: &mut dyn FnMut(Effect)) -> Result<(), ApplyError> {
        assert!(
            index > self.catalog.applied,
            "entry {index} is not after the last applied entry {}",
            self.catalog.applied
        );
        self.check_usable()?;
        let (header, batches) = batch::decode_entry(entry)?;
        let previous = std::mem::replace(&mut self.catalog.applied, index);
        let outage_since = header.follows_outage.then_some(self.catalog.time);
        // Loading a checkpoint wakes queues too, which must not make this replica differ from the others.
        self.catalog.waiting_letters.take_woken();
        self.catalog.holders.clear_woken();
        if header.time.elapsed >= self.catalog.time {
            let is_stepped_back = header.time.utc < self.catalog.utc;
            self.catalog.set_stamp(header.time);
            if is_stepped_back {
                // The JWT of a route's owner may be valid again.
                self.catalog.waiting_letters.wake_all();
                self.catalog.wake_holders();
            }
        }
        let now = self.catalog.stamp();
        if let Some(restore) = &mut self.catalog.last_restore {
            restore.started_at.get_or_insert(now);
        }
        self.catalog.activity.advance(self.catalog.time);
        let is_behind = self.is_trimming();
        let mut hasher = self.catalog.rules().hashes_effects().then_some(&mut self.hasher);
        let commands = batches.iter().map(|batch| u64::from(batch.header.commands)).sum();
        let budget =
            EntryBudget::new(self.work_limits, self.catalog.rules(), commands, self.catalog.access.namespaces.len());
        let logs = &mut Logs::new(&mut self.catalog, &mut self.index, budget, is_behind);
        let applied = batches::apply_batches(logs, entry, &batches, outage_since, &mut |emitted| {
            hasher.iter_mut().for_each(|hasher| hasher.add(&emitted));
            effect(emitted);
        });
        if std::mem::take(&mut self.catalog.is_resuming) {
            self.catalog.paused_at = None;
            self.index.timers.is_paused = false;
        }
        if applied.is_err() {
            self.catalog.applied = previous;
            self.failed = true;
        } else if let Some(hasher) = hasher {
            let Counts { backlog, backlog_bytes, messages, counters, .. } = self.index.counts;
            let totals = (backlog, backlog_bytes, messages, counters);
            self.catalog.effect_hash = hasher.finish(self.catalog.effect_hash, index, &totals);
        }
        applied.map_err(|error| Unsupported::of(&error).map_or(ApplyError::Read(error), ApplyError::Unsupported))
    }

    /// The last applied index, and a running hash of the effects of all entries up to it. Servers with different hashes at one
    /// index have diverged. Unlike [`Self::digest`] it is always at hand, but it shows a difference only once that has an effect.
    ///
    /// The hash starts at the entry that raises the feature level to 3, or with a new cluster. Before that it is `None`.
    pub fn effect_hash(&self) -> Option<(u64, u64)> {
        let Catalog { applied, effect_hash, .. } = self.catalog;
        (self.catalog.rules().hashes_effects() && applied > 0).then_some((applied, effect_hash))
    }

    /// Whether an entry was only partly applied, because it is unsupported or the checkpoint could not be read. The
    /// state machine then applies no more entries, yields no changes and returns no messages. Load it again or replace it.
    pub fn has_failed(&self) -> bool {
        self.failed
    }

    /// Whether an ack, purge, deletion or trim is unfinished. Every further entry continues it.
    pub fn is_trimming(&self) -> bool {
        self.index.timers.count(TimerKind::Trim) > 0
            || self.index.jobs.marks.len() > 0
            || self.catalog.exchanges.next_orphan().is_some()
            || self.catalog.sweep.is_some()
            || !self.catalog.accounts.ending.is_empty()
    }

    pub(super) fn reader(&self) -> Reader<'_> {
        Reader::new(&self.catalog, &self.index)
    }

    pub(super) fn check_usable(&self) -> io::Result<()> {
        if self.failed { Err(io::Error::other("an earlier entry was only partly applied")) } else { Ok(()) }
    }

    /// Returns the changes since the last durable flush, sorted by key and consistent as of [`Self::applied`]. Contents
    /// are shared, not copied.
    ///
    /// Report the flush's result with [`Self::changes_durable`] or [`Self::changes_lost`]. An unreported flush counts
    /// as lost.
    ///
    /// # Errors
    /// Fails if the state machine [has failed](Self::has_failed).
    pub fn take_changes(&mut self) -> io::Result<Vec<Change>> {
        self.check_usable()?;
        Ok(self.flusher.take_changes(&mut self.catalog, &mut self.index))
    }

    /// Records that the last changes taken are durable and can be read from the store, and drops them from memory.
    pub fn changes_durable(&mut self) {
        self.flusher.changes_durable(&mut self.index)
    }

    /// Records that the last flush failed, whether or not it took effect. The next [`Self::take_changes`] includes its
    /// changes again.
    pub fn changes_lost(&mut self) {
        self.flusher.changes_lost(&mut self.catalog)
    }

    /// Approximate memory that the changes since the last durable checkpoint take, in bytes. Unlike the catalog, it is
    /// freed by the next checkpoint.
    pub fn unflushed_bytes(&self) -> u64 {
        self.index.unflushed_bytes()
    }

    /// Whether new subscriptions and last values, and work that spans entries, have changed so much that
    /// [`Self::take_changes`] should not wait for more. It cannot be divided into steps.
    pub fn has_many_changes(&self) -> bool {
        self.catalog.changes.bulk >= BULK_CHANGES_MAX
    }

    /// Loads the catalog from a checkpoint. The message state stays in `store` and is read on demand, so the time does
    /// not depend on the backlog. An empty checkpoint yields a new state.
    ///
    /// # Errors
    /// The error of `store`, or [`io::ErrorKind::InvalidData`] with a [`LoadError`] if a record is unreadable or the
    /// records are inconsistent, or [`io::ErrorKind::Unsupported`] with an [`Unsupported`].
    pub fn load(store: Arc<dyn RecordStore>) -> io::Result<Self> {
        let store = SharedStore(store);
        let (catalog, index) = load(&store)?;
        Ok(Self { flusher: Flusher::stored(catalog.applied), catalog, index, store, ..Self::default() })
    }

    /// Calls [`RecordStore::detach`] on the store that the state was loaded from.
    pub fn detach_store(&self) {
        self.store.detach();
    }

    /// Records the cluster's initial members and settings. Does nothing if any server is already known. The feature
    /// level must have passed [`Unsupported::check_level`].
    pub fn bootstrap(
        &mut self,
        members: impl Iterator<Item = (ReplicaId, Name, String)>,
        settings: Option<InitialSettings>,
    ) {
        if self.catalog.servers.bootstrap(members, settings.unwrap_or_default().feature_level)
            && let Some(InitialSettings { quotas, feature_level, max_voters }) = settings
        {
            self.catalog.quotas = quotas;
            self.catalog.feature_level = feature_level;
            self.catalog.servers.max_voters = max_voters;
            self.catalog.initialize_default_namespace();
        }
    }

    /// A digest of the whole logical state: the wrapping sum of the XXH3 hashes of all checkpoint records and derived
    /// counters.
    ///
    /// A sum is independent of order. The message state enters through the checksums of its tables, so nothing is read
    /// from disk. Takes time proportional to the size of the catalog and of the changes since the last checkpoint.
    pub fn digest(&self) -> u64 {
        let mut progress_state = DigestProgress::default();
        loop {
            if let Some(digest) = self.digest_step(&mut progress_state, self.catalog.applied, usize::MAX) {
                return digest;
            }
        }
    }

    /// Advances [`Self::digest`] by about `records` records, and returns the digest once it is complete.
    ///
    /// `applied` is the last applied log index, including Raft's own entries. If it changed since the previous call,
    /// the computation restarts, so it only completes while the state is idle.
    pub fn digest_step(&self, progress_state: &mut DigestProgress, applied: u64, records: usize) -> Option<u64> {
        digest::digest_step(&self.catalog, &self.index, progress_state, applied, records)
    }

    /// Checks that all records of a checkpoint, in key order, are readable and consistent.
    ///
    /// Returns the state without a store. Its catalog, totals and digest are valid, but it cannot return messages or
    /// apply entries.
    ///
    /// # Errors
    /// [`LoadError`] for the first fault.
    pub fn verify(records: impl Iterator<Item = (Vec<u8>, Bytes)>) -> Result<Self, LoadError> {
        let (catalog, index) = verify(records)?;
        Ok(Self { catalog, index, failed: true, ..Self::default() })
    }
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use restante_proto::messaging::session::{SessionChange, Source};
    use restante_proto::request::command::{self, Command};
    use restante_proto::request::operation::{MembershipChange, Operation};
    use restante_proto::storage::batch::{Batch, BatchHeader, encode_entry};
    use restante_proto::wire::frame;
    use restante_proto::{FeatureLevel, Id, Name, Origin, Scope, Time};

    use super::*;
    use crate::checkpoint::load::Loader;
    use crate::checkpoint::values::MetaRecord;
    use crate::index::records::{self, Kind};

    const NEXT: FeatureLevel = FeatureLevel(FeatureLevel::SUPPORTED.0 + 1);
    const DECLARE: Command<'_> = Command::DeclareFeatureLevel { supported: NEXT };
    const RAISE: Command<'_> = Command::RaiseFeatureLevel { level: NEXT };

    /// A cluster of the servers `a` and `b`, with the replica ids 1 and 2.
    fn cluster(feature_level: FeatureLevel) -> StateMachine {
        let mut state = StateMachine::new();
        let members = (1..).zip(["a", "b"]).map(|(id, name)| (id, Name::new(name).unwrap(), name.to_owned()));
        state.bootstrap(members, Some(InitialSettings { feature_level, ..InitialSettings::default() }));
        state
    }

    /// Applies one frame, and returns why the state machine halted if it did.
    fn apply_frame(state: &mut StateMachine, replica_id: u64, scope: Scope, frames: BytesMut) -> Option<Unsupported> {
        let origin = Origin { replica_id, boot: 1 };
        let index = state.applied() + 1;
        let sequence = state.last_sequence(origin) + 1;
        let header = BatchHeader {
            scope,
            origin,
            sequence,
            bytes: frames.len() as u32,
            commands: 1,
            formed_at: Some(Time(u64::MAX)),
        };
        let batch = Batch { header, frames: frames.freeze() };
        let required = crate::required_level(&batch);
        let entry = encode_entry(Time(0), &[batch]);
        let ApplyError::Unsupported(reason) = state.apply_entry(index, &entry, &mut |_| {}).err()? else {
            panic!("another error");
        };
        assert!(state.has_failed() && state.applied() < index);
        assert_eq!(required.is_some(), matches!(reason, Unsupported::FeatureLevel(_)), "the leader's check");
        Some(reason)
    }

    fn apply(state: &mut StateMachine, replica_id: u64, command: &Command<'_>) -> Option<Unsupported> {
        let mut frames = BytesMut::new();
        command.put(&mut frames, b"");
        apply_frame(state, replica_id, Scope::DEFAULT, frames)
    }

    #[test]
    fn level_is_raised_only_when_every_member_supports_it() {
        let mut state = cluster(FeatureLevel::INITIAL);
        let mut stays_after = |replica_id, command: Command<'_>| {
            assert_eq!([apply(&mut state, replica_id, &command), apply(&mut state, 1, &RAISE)], [None; 2]);
            assert_eq!(state.feature_level(), FeatureLevel::INITIAL, "{command:?}");
        };
        stays_after(1, DECLARE);
        stays_after(9, DECLARE);
        stays_after(
            1,
            Operation::Membership(MembershipChange::AddServer {
                server: "c".parse().expect("a name"),
                address: "c".into(),
            })
            .command(1),
        );
        stays_after(2, DECLARE);
        // The new disk of `b` may run an older build.
        stays_after(1, Command::Join { server: "b", address: "b", disk: 7 });
        stays_after(
            1,
            Operation::Membership(MembershipChange::RemoveServer {
                server: "c".parse().expect("a name"),
                force: false,
            })
            .command(2),
        );
        stays_after(2, DECLARE);
        let new_disk = state.server("b").and_then(|server| server.replica_id).unwrap();
        assert_eq!(apply(&mut state, new_disk, &DECLARE), None);
        let mut loader = Loader::default();
        let mut changes = state.take_changes().unwrap();
        changes.sort_by(|a, b| a.key().cmp(b.key()));
        for change in changes {
            let Change::Put { key, head, .. } = change else { continue };
            loader.record(&key, &head).unwrap();
        }
        assert_eq!(loader.catalog.servers.common_level(), NEXT, "declarations are stored");
        // This build does not support the level that its peers have reached.
        assert_eq!(apply(&mut state, 1, &RAISE), Some(Unsupported::FeatureLevel(NEXT)));
    }

    #[test]
    fn command_above_the_level_halts_the_state_machine() {
        let request_id = 1;
        let producer = Id(1);
        let change = SessionChange::Unsubscribe(Source::Queue(Name::new("a").unwrap()));
        let mut frames = BytesMut::new();
        Command::UpdateSession { request_id, producer, change }.put(&mut frames, b"");
        let header = BatchHeader {
            scope: Scope::DEFAULT,
            origin: Origin { replica_id: 1, boot: 1 },
            sequence: 1,
            bytes: frames.len() as u32,
            commands: 1,
            formed_at: Some(Time(u64::MAX)),
        };
        let entry = encode_entry(Time(0), &[Batch { header, frames: frames.freeze() }]);
        let too_early = cluster(FeatureLevel::INITIAL).apply_entry(1, &entry, &mut |_| {});
        assert!(matches!(too_early, Err(ApplyError::Unsupported(Unsupported::Command { index: 1 }))));
    }

    #[test]
    fn unknown_command_or_scope_halts_the_state_machine() {
        let cluster = || cluster(FeatureLevel::SUPPORTED);
        for (kind, variant) in [(command::KIND, 1000u32), (99, 0)] {
            let mut frames = BytesMut::new();
            frame::put(&mut frames, kind, &variant, b"");
            assert_eq!(apply_frame(&mut cluster(), 1, Scope::DEFAULT, frames), Some(Unsupported::Command { index: 1 }));
        }
        let scope = Scope { shard: 1, ..Scope::DEFAULT };
        assert_eq!(apply_frame(&mut cluster(), 1, scope, BytesMut::new()), Some(Unsupported::Scope(scope)));
    }

    #[test]
    fn checkpoint_of_another_build_is_not_reported_as_damage() {
        let load = |records: &[(Vec<u8>, Vec<u8>)]| {
            let mut loader = Loader::default();
            let loaded: Result<(), LoadError> =
                records.iter().try_for_each(|(key, value)| loader.record(key, value).map(drop));
            Unsupported::of(&loaded.unwrap_err().into())
        };
        let key = records::key(Kind::Meta, &[]);
        let meta = |feature_level| {
            let state = StateMachine::new();
            let time = state.stamp();
            let quotas = state.catalog.quotas;
            let id_base = state.catalog.id_base;
            let record = MetaRecord {
                sweep: None,
                max_voters: Default::default(),
                feature_level,
                applied: 9,
                time,
                quotas,
                malformed: 0,
                stale_before: Time(0),
                idle_from: Time(0),
                id_base,
            };
            (key.clone(), records::encode(&record))
        };
        assert_eq!(load(&[meta(FeatureLevel(0))]), None);
        assert_eq!(load(&[meta(NEXT)]), Some(Unsupported::FeatureLevel(NEXT)));
        assert_eq!(load(&[(key.clone(), vec![99])]), Some(Unsupported::Records { found: 99, known: 16 }));
        assert_eq!(load(&[(key.clone(), vec![13])]), None);
        let other_shard = Scope { shard: 1, ..Scope::DEFAULT };
        assert_eq!(load(&[([&[0, 1], Kind::Meta.bytes()].concat(), vec![])]), Some(Unsupported::Scope(other_shard)));
    }
}
