//! Writes, removes, expires and merges rows in sorted files, with crashes and damaged files. A lookup or a scan returns
//! exactly what was flushed, or reports damage if there is some.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use arbitrary::{Arbitrary, Unstructured};
use bytes::{Bytes, BytesMut};
use restante_proto::Time;
use restante_proto::storage::records::{BACKLOG_KIND, Change, EXPIRING_KIND, SORTED_KINDS_START, kind_of, stored_at};
use restante_proto::wire::frame;
use restante_storage::testing::{FaultDisk, SplitMix64};
use restante_storage::{Checkpoint, StorageError, is_sorted_file};

use super::checkpoint::{contents, open};
use super::damage::Damage;

const STEPS_MAX: u64 = 60;

/// Up to 32 adjacent keys of one kind and one log.
#[derive(Debug, Clone, Copy, Arbitrary)]
struct Range {
    kind: u8,
    log: u8,
    first: u8,
    count: u8,
}

impl Range {
    fn keys(self) -> impl Iterator<Item = Vec<u8>> {
        let kind = [SORTED_KINDS_START, BACKLOG_KIND, EXPIRING_KIND][usize::from(self.kind % 3)];
        let log = u64::from(self.log % 4).to_be_bytes();
        let first = u64::from(self.first % 64);
        let offsets = first..=first + u64::from(self.count % 32);
        offsets.map(move |offset| [&[0, 0, kind][..], &log, &offset.to_be_bytes()].concat())
    }
}

#[derive(Debug, Arbitrary)]
enum Step {
    /// Flushes values of this length.
    Put(Range, u8),
    Remove(Range),
    /// Expires the values that were stored more than this many steps ago.
    Expire(u8),
    /// Does a step of each merge that is due.
    Merge {
        is_low_on_space: bool,
    },
    /// Looks up each key, and scans for the next two rows from each.
    Read(Range),
    /// Loses power, with this seed for what is lost.
    Crash(u8),
    Damage(Damage),
}

struct Run {
    disk: FaultDisk,
    checkpoint: Checkpoint,
    expected: BTreeMap<Vec<u8>, Bytes>,
}

/// Decodes `data` as steps and applies them to a checkpoint.
pub fn sorted(data: &[u8]) {
    let mut input = Unstructured::new(data);
    let mut is_damaged = false;
    let disk = FaultDisk::new();
    let mut run = Run { checkpoint: open(&disk).expect("an empty disk"), disk, expected: BTreeMap::new() };
    let mut steps =
        (0..STEPS_MAX).map_while(|time| Some((time, (!input.is_empty()).then(|| input.arbitrary())?.ok()?)));
    let result = steps.try_for_each(|(time, step)| {
        is_damaged |= matches!(step, Step::Damage(_));
        run.step(Time(time), step)
    });
    match result.and_then(|()| contents(&run.checkpoint)) {
        Ok((found, _)) => assert!(found == run.expected, "the checkpoint differs from what was flushed"),
        Err(StorageError::Damaged { .. }) if is_damaged => {}
        Err(error) => panic!("unexpected error: {error}"),
    }
}

impl Run {
    fn step(&mut self, now: Time, step: Step) -> Result<(), StorageError> {
        match step {
            Step::Put(range, bytes) => {
                let mut value = BytesMut::new();
                frame::put_postcard(&mut value, &(1u8, now));
                value.resize(value.len() + usize::from(bytes), bytes);
                let value = value.freeze();
                self.expected.extend(range.keys().map(|key| (key, value.clone())));
                self.flush(range.keys().map(|key| Change::Put { key, head: Vec::new(), content: value.clone() }))
            }
            Step::Remove(range) => {
                range.keys().for_each(|key| drop(self.expected.remove(&key)));
                self.flush(range.keys().map(|key| Change::Remove { key }))
            }
            Step::Expire(age) => {
                let before = Time(now.0.saturating_sub(u64::from(age % 32)));
                self.expected.retain(|key, value| kind_of(key) != Some(EXPIRING_KIND) || stored_at(value) >= before);
                self.flush([Change::Expire { before }].into_iter())
            }
            Step::Merge { is_low_on_space } => {
                self.checkpoint.set_low_on_space(is_low_on_space);
                self.checkpoint.compact().map(drop)
            }
            Step::Read(range) => self.read(range),
            Step::Crash(seed) => self.restart(self.disk.crash(&mut SplitMix64(seed.into()))),
            Step::Damage(damage) => self.restart(damage.apply(&self.disk, is_sorted_file)),
        }
    }

    fn flush(&self, changes: impl Iterator<Item = Change>) -> Result<(), StorageError> {
        self.checkpoint.flush(&changes.collect::<Vec<_>>(), b"meta")
    }

    fn read(&self, range: Range) -> Result<(), StorageError> {
        let last = range.keys().last().unwrap_or_default();
        for key in range.keys() {
            assert_eq!(self.checkpoint.get(&key)?.as_ref(), self.expected.get(&key), "a lookup is wrong");
            let mut found = Vec::new();
            self.checkpoint.scan_range(&key, &last, &mut |key, value| {
                found.push((key.to_vec(), Bytes::copy_from_slice(value)));
                if found.len() == 2 { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
            })?;
            let expected = self.expected.range(key..=last.clone()).take(2);
            assert!(found.iter().map(|(key, value)| (key, value)).eq(expected), "a scan is wrong");
        }
        Ok(())
    }

    fn restart(&mut self, disk: FaultDisk) -> Result<(), StorageError> {
        self.checkpoint = open(&disk)?;
        self.disk = disk;
        Ok(())
    }
}
