//! The interface through which the state machine reads its checkpoint.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, ControlFlow, Deref};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use restante_proto::storage::records::{Change, EXPIRING_KIND, kind_of, stored_at};

/// Receives the key and value of each record in a scan.
pub type RecordVisitor<'a> = &'a mut dyn FnMut(&[u8], &[u8]) -> ControlFlow<()>;

/// The records of a state machine's checkpoint.
///
/// Reads must include every flush that was reported with [`crate::StateMachine::changes_durable`]. They may include a
/// later flush, or part of one, because the state machine does not read the records that it has changed since.
pub trait RecordStore: Debug + Send + Sync {
    /// Returns the value at `key`.
    ///
    /// # Errors
    /// Any failure to read it. A record that cannot be read must never be reported as absent.
    fn get(&self, key: &[u8]) -> io::Result<Option<Bytes>>;

    /// Calls `visit` for the records with keys in `from..=to`, in key order, until it breaks.
    ///
    /// # Errors
    /// As for [`Self::get`].
    fn scan(&self, from: &[u8], to: &[u8], visit: RecordVisitor<'_>) -> io::Result<()>;

    /// Announces that the records are about to be replaced by those of another state. A store whose records can be
    /// replaced must fail every later read.
    fn detach(&self) {}
}

/// A [`RecordStore`] in memory.
#[derive(Debug, Default)]
pub struct MemoryStore(Mutex<BTreeMap<Vec<u8>, Bytes>>);

impl MemoryStore {
    /// Applies a flush.
    pub fn apply(&self, changes: &[Change]) {
        let mut records = self.lock();
        for change in changes {
            if let Change::Expire { before } = change {
                records.retain(|key, value| kind_of(key) != Some(EXPIRING_KIND) || stored_at(value) >= *before);
            }
            for (key, value) in change.records() {
                match value {
                    Some(parts) => records.insert(key.to_vec(), parts.concat().into()),
                    None => records.remove(key),
                };
            }
        }
    }

    /// Returns a copy of all records.
    pub fn records(&self) -> BTreeMap<Vec<u8>, Bytes> {
        self.lock().clone()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<Vec<u8>, Bytes>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl FromIterator<(Vec<u8>, Bytes)> for MemoryStore {
    fn from_iter<I: IntoIterator<Item = (Vec<u8>, Bytes)>>(records: I) -> Self {
        Self(Mutex::new(records.into_iter().collect()))
    }
}

impl RecordStore for MemoryStore {
    fn get(&self, key: &[u8]) -> io::Result<Option<Bytes>> {
        Ok(self.lock().get(key).cloned())
    }

    fn scan(&self, from: &[u8], to: &[u8], visit: RecordVisitor<'_>) -> io::Result<()> {
        let records = self.lock();
        let range = records.range::<[u8], _>((Bound::Included(from), Bound::Unbounded));
        let _ = range.take_while(|(key, _)| &key[..] <= to).try_for_each(|(key, value)| visit(key, value));
        Ok(())
    }
}

/// A shared [`RecordStore`]. The default is empty.
#[derive(Debug, Clone)]
pub(crate) struct SharedStore(pub Arc<dyn RecordStore>);

impl Default for SharedStore {
    fn default() -> Self {
        Self(Arc::new(MemoryStore::default()))
    }
}

impl Deref for SharedStore {
    type Target = dyn RecordStore;

    fn deref(&self) -> &Self::Target {
        &*self.0
    }
}

/// The error for stored records that contradict each other or the catalog.
pub(crate) fn inconsistent(what: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("inconsistent checkpoint: {what}"))
}
