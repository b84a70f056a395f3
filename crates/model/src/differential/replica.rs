//! A state machine that is flushed, loses flushes, fails to read, restarts and is restored.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use bytes::Bytes;
use restante_proto::{IdBase, Timestamp};
use restante_state::{
    ApplyError, BadRecord, Change, Content, IdRenewal, MemoryStore, PendingRun, RecordStore, RecordVisitor,
    StateMachine, WorkLimits, content_key, last_catalog_key, pause_changes, restored_record,
};

use super::draw::{Dice, distort};
use crate::Messages;
use crate::conformance::Counts;

/// A checkpoint whose reads can be made to fail.
#[derive(Debug, Default)]
struct Disk {
    records: MemoryStore,
    /// The read that brings this to 0 fails.
    countdown: AtomicI64,
}

impl Disk {
    fn read(&self) -> io::Result<&MemoryStore> {
        let fails = self.countdown.fetch_sub(1, Ordering::Relaxed) == 1;
        if fails { Err(io::Error::other("injected read error")) } else { Ok(&self.records) }
    }
}

impl RecordStore for Disk {
    fn get(&self, key: &[u8]) -> io::Result<Option<Bytes>> {
        self.read()?.get(key)
    }

    fn scan(&self, from: &[u8], to: &[u8], visit: RecordVisitor<'_>) -> io::Result<()> {
        self.read()?.scan(from, to, visit)
    }
}

pub(super) struct Replica {
    pub state: StateMachine,
    /// Which read of the next entry fails, counting from 1; 0 for none.
    pub failing_read: i64,
    disk: Arc<Disk>,
    log: BTreeMap<u64, Bytes>,
    flushing: Option<Vec<Change>>,
}

impl Replica {
    pub fn new(id_base: IdBase, limits: WorkLimits) -> Self {
        let mut replica = Self::load(MemoryStore::default(), limits);
        replica.state.init_id_base(id_base);
        replica
    }

    fn load(records: MemoryStore, limits: WorkLimits) -> Self {
        let disk = Arc::new(Disk { records, ..Disk::default() });
        let mut state = StateMachine::load(disk.clone()).expect("a consistent checkpoint");
        state.set_work_limits(limits);
        Self { state, failing_read: 0, disk, log: BTreeMap::new(), flushing: None }
    }

    /// Starts another replica from a copy of the last checkpoint.
    pub fn load_copy(&self) -> Self {
        Self::load(MemoryStore::from_iter(self.disk.records.records()), self.state.work_limits())
    }

    /// Returns the effects of an entry. After a read error, restarts and applies it again.
    pub fn apply(&mut self, index: u64, entry: &Bytes) -> Vec<String> {
        let mut effects = Vec::new();
        self.disk.countdown.store(std::mem::take(&mut self.failing_read), Ordering::Relaxed);
        let result = self.state.apply_entry(index, entry, &mut |effect| effects.push(format!("{effect:?}")));
        self.disk.countdown.store(0, Ordering::Relaxed);
        let Err(error) = result else {
            self.log.insert(index, entry.clone());
            return effects;
        };
        assert!(matches!(&error, ApplyError::Read(error) if error.kind() == io::ErrorKind::Other), "{error}");
        assert!(self.state.has_failed() && self.state.take_changes().is_err());
        self.replay();
        let again = self.apply(index, entry);
        assert!(again.starts_with(&effects), "the effects before a read error must be valid");
        again
    }

    pub fn start_flush(&mut self) {
        self.flushing = Some(self.state.take_changes().expect("a usable state"));
    }

    /// Ends the flush, if one has started. One that is not `durable` may still be `effective`.
    pub fn finish_flush(&mut self, durable: bool, effective: bool) {
        let Some(changes) = self.flushing.take() else { return };
        assert!(changes.is_sorted_by(|a, b| a.key() < b.key()), "the changes must be sorted and distinct");
        if durable || effective {
            self.disk.records.apply(&changes);
            let verified =
                StateMachine::verify(self.disk.records.records().into_iter()).expect("a consistent checkpoint");
            assert!(verified.applied() < self.state.applied() || verified.digest() == self.state.digest());
        }
        if durable { self.state.changes_durable() } else { self.state.changes_lost() }
    }

    pub fn flush(&mut self) {
        self.start_flush();
        self.finish_flush(true, true);
    }

    pub fn restart(&mut self) {
        let before = (self.state.digest(), self.state.next_due());
        self.replay();
        assert_eq!((self.state.digest(), self.state.next_due()), before, "a restart has changed the state");
    }

    fn replay(&mut self) {
        self.flushing = None;
        let limits = self.state.work_limits();
        self.state = StateMachine::load(self.disk.clone()).expect("a consistent checkpoint");
        self.state.set_work_limits(limits);
        for (index, entry) in self.log.range(self.state.applied() + 1..) {
            self.state.apply_entry(*index, entry, &mut |_| {}).expect("the entry was applied before");
        }
    }

    pub fn restore(&mut self, id_base: IdBase, applied: u64, revoked_at: Option<Timestamp>, is_paused: bool) {
        self.flush();
        let backup = MemoryStore::default();
        let mut renewal = IdRenewal::new(id_base);
        revoked_at.into_iter().for_each(|at| renewal.revoke_credentials(at));
        for (key, value) in self.disk.records.records() {
            backup.apply(restored_record(&key, &value, applied).expect("a valid record").as_slice());
        }
        if is_paused {
            let changes = pause_changes::<BadRecord>(|key| Ok(backup.records().remove(key)));
            backup.apply(&changes.expect("valid records"));
        }
        backup.records().iter().for_each(|(key, value)| renewal.record(key, value).expect("a valid record"));
        backup.apply(&renewal.finish());
        StateMachine::verify(backup.records().into_iter()).expect("a consistent backup");
        *self = Self::load(backup, self.state.work_limits());
    }

    /// Loads the checkpoint with an extreme number in one record, unless that is detected.
    pub fn load_corrupt(&self, dice: &Dice) -> Option<StateMachine> {
        let mut records = self.disk.records.records();
        // The third byte of a key is its kind. The first record holds the log index, which entries depend on.
        let kind = dice.choose(BTreeSet::from_iter(records.keys().skip(1).map(|key| key[2])))?;
        let (_, value) = dice.choose(records.iter_mut().filter(|(key, _)| key[2] == kind))?;
        *value = distort(value, dice);
        let _ = StateMachine::verify(records.clone().into_iter());
        let mut state = StateMachine::load(Arc::new(MemoryStore::from_iter(records))).ok()?;
        state.set_work_limits(self.state.work_limits());
        Some(state)
    }

    pub fn assert_no_message_state(&self) {
        assert_eq!(
            self.disk.records.records().into_keys().next_back(),
            Some(last_catalog_key()),
            "a record has leaked"
        );
        let totals = self.state.totals();
        assert_eq!([totals.content_bytes, totals.unflushed_bytes, totals.queue_consumers, totals.cursors], [0; 4]);
    }

    pub fn counts(&self) -> Counts {
        let totals = self.state.totals();
        Counts {
            clients: totals.clients,
            producers: totals.producers,
            topics: totals.topics,
            backlog: totals.backlog,
            backlog_bytes: totals.backlog_bytes,
            messages: totals.messages,
            tracked: totals.tracked,
            delayed: totals.scheduled,
            ttl_timers: totals.expiring,
            retention_timers: totals.retained_with_ttl,
        }
    }

    /// Loads the contents of some runs, and splits them into messages.
    pub fn messages(&self, runs: &[PendingRun]) -> Messages {
        let mut messages = Messages::new();
        for PendingRun { deliveries, content, .. } in runs {
            let mut contents = match content {
                Content::Memory(contents) => contents.clone(),
                Content::Stored { run, range } => {
                    self.disk.get(&content_key(*run)).ok().flatten().expect("stored contents").slice(range.clone())
                }
            };
            messages.extend(deliveries.iter().zip(deliveries.sizes().map(|size| contents.split_to(size as usize))));
        }
        messages
    }
}
