//! Writes, removes and compacts values in message segments, with restarts and damaged segment files. A read returns
//! exactly what was flushed, or reports damage if there is some.

use std::collections::BTreeMap;

use arbitrary::{Arbitrary, Unstructured};
use bytes::Bytes;
use restante_proto::Id;
use restante_state::{Change, content_key};
use restante_storage::testing::FaultDisk;
use restante_storage::{Checkpoint, SnapshotReader, StorageError, is_message_segment};

use super::checkpoint::{contents, open};
use super::damage::Damage;

const STEPS_MAX: usize = 40;

type Records = BTreeMap<Vec<u8>, Bytes>;

#[derive(Debug, Arbitrary)]
enum Step {
    /// Flushes up to seven new values, and removes each of the first 16 whose bit is set in `remove`.
    Flush {
        count: u8,
        bytes: u8,
        remove: u16,
    },
    Compact,
    /// Opens a snapshot, or checks and closes the open one.
    Snapshot,
    Restart,
    /// Changes a segment while the process is down.
    Damage(Damage),
}

struct Run {
    disk: FaultDisk,
    checkpoint: Checkpoint,
    expected: Records,
    snapshot: Option<(SnapshotReader, Records)>,
    next_id: u64,
}

/// Decodes `data` as steps and applies them to a checkpoint.
pub fn segments(data: &[u8]) {
    let mut input = Unstructured::new(data);
    let mut is_damaged = false;
    let disk = FaultDisk::new();
    let checkpoint = open(&disk).expect("an empty disk");
    let mut run = Run { disk, checkpoint, expected: Records::new(), snapshot: None, next_id: 0 };
    for _ in 0..STEPS_MAX {
        let Some(Ok(step)) = (!input.is_empty()).then(|| input.arbitrary::<Step>()) else { break };
        is_damaged |= matches!(step, Step::Damage(_));
        match run.step(step) {
            Ok(()) => {}
            Err(StorageError::Damaged { .. }) if is_damaged => return,
            Err(error) => panic!("unexpected error: {error}"),
        }
    }
}

impl Run {
    fn step(&mut self, step: Step) -> Result<(), StorageError> {
        match step {
            Step::Flush { count, bytes, remove } => self.flush(count % 8, bytes, remove)?,
            Step::Compact => drop(self.checkpoint.compact()?),
            Step::Snapshot => match self.snapshot.take() {
                None => self.snapshot = Some((self.checkpoint.snapshot()?, self.expected.clone())),
                Some((reader, expected)) => {
                    let found = reader.records(None)?.collect::<Result<Records, _>>()?;
                    assert!(found == expected, "a snapshot changed while it was open");
                }
            },
            Step::Restart => self.restart(self.disk.kill())?,
            Step::Damage(damage) => self.restart(damage.apply(&self.disk, is_message_segment))?,
        }
        assert!(contents(&self.checkpoint)?.0 == self.expected, "the checkpoint differs from what was flushed");
        Ok(())
    }

    fn flush(&mut self, count: u8, bytes: u8, remove: u16) -> Result<(), StorageError> {
        let removed = self.expected.keys().zip(0..16).filter(|(_, bit)| remove >> bit & 1 == 1);
        let mut changes: Vec<Change> = removed.map(|(key, _)| Change::Remove { key: key.clone() }).collect();
        changes.iter().for_each(|change| drop(self.expected.remove(change.key())));
        for _ in 0..count {
            self.next_id += 1;
            let key = content_key(Id(self.next_id));
            let content = Bytes::from(vec![self.next_id as u8; 1 + 3 * usize::from(bytes)]);
            self.expected.insert(key.clone(), content.clone());
            changes.push(Change::Put { key, head: Vec::new(), content });
        }
        self.checkpoint.flush(&changes, b"meta")
    }

    fn restart(&mut self, disk: FaultDisk) -> Result<(), StorageError> {
        let checkpoint = open(&disk)?;
        self.snapshot = None;
        self.checkpoint = checkpoint;
        self.disk = disk;
        Ok(())
    }
}
