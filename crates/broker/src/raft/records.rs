//! Lets the state machine read its checkpoint.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use restante_state::{RecordStore, RecordVisitor};
use restante_storage::{Checkpoint, StorageError};

/// The records of a checkpoint, until a snapshot replaces it.
#[derive(Debug)]
pub(super) struct CheckpointRecords {
    checkpoint: Checkpoint,
    is_detached: AtomicBool,
}

impl CheckpointRecords {
    pub fn new(checkpoint: Checkpoint) -> Self {
        Self { checkpoint, is_detached: AtomicBool::new(false) }
    }

    /// Discards the result of a read that may have seen another state's records. The store is detached before the
    /// records change, so it is enough to check afterwards.
    fn unless_detached<T>(&self, read: Result<T, StorageError>) -> io::Result<T> {
        if self.is_detached.load(Ordering::SeqCst) { Err(StorageError::Detached.into()) } else { Ok(read?) }
    }
}

impl RecordStore for CheckpointRecords {
    fn get(&self, key: &[u8]) -> io::Result<Option<Bytes>> {
        self.unless_detached(self.checkpoint.get(key))
    }

    fn scan(&self, from: &[u8], to: &[u8], visit: RecordVisitor<'_>) -> io::Result<()> {
        self.unless_detached(self.checkpoint.scan_range(from, to, visit))
    }

    fn detach(&self) {
        self.is_detached.store(true, Ordering::SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use std::ops::ControlFlow;
    use std::sync::Arc;

    use restante_storage::testing::{FaultDisk, TestRuntime};

    use super::*;
    use crate::raft::StorageFailure;

    #[test]
    fn reads_of_detached_records_fail_without_stopping_the_server() {
        TestRuntime::install(1);
        let records = CheckpointRecords::new(Checkpoint::open(Arc::new(FaultDisk::new())).unwrap());
        assert_eq!(records.get(b"key").unwrap(), None);
        records.detach();
        let scanned = records.scan(b"a", b"z", &mut |_, _| ControlFlow::Continue(()));
        let failure = StorageFailure::default();
        assert!(failure.track(records.get(b"key")).is_err() && failure.track(scanned).is_err());
        assert_eq!(failure.cause(), None);
    }
}
