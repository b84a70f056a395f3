//! The message contents that are not in the checkpoint yet.
//!
//! Contents are not copied: they stay in the log entry that carried them until a checkpoint has stored them or all of
//! the entry's runs are removed. Memory is therefore accounted per entry.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use restante_proto::records::Change;
use restante_proto::{Id, MessageId};

use super::records::content_key;

#[derive(Debug)]
struct HeldEntry {
    bytes: Bytes,
    /// The position of each run's contents, indexed by the ordinal in its id. Empty for removed runs and other ids.
    runs: Vec<Range<u32>>,
    /// Number of runs that are not removed.
    live: usize,
}

#[derive(Debug, Default)]
pub(super) struct Contents {
    /// By log index.
    entries: BTreeMap<u64, HeldEntry>,
    held_bytes: u64,
    /// Removed runs whose contents may be in the checkpoint.
    removed: Vec<MessageId>,
    /// How many of `removed` the last flush has.
    removals_taken: usize,
    /// Contents from after this log index cannot be in the checkpoint.
    taken_up_to: u64,
}

impl Contents {
    /// For a state whose contents up to log index `applied` are all in the checkpoint.
    pub fn stored(applied: u64) -> Self {
        Self { taken_up_to: applied, ..Self::default() }
    }

    /// Approximate memory that a flush would free, in bytes.
    pub fn held_bytes(&self) -> u64 {
        self.held_bytes + (self.removed.len() * size_of::<Change>()) as u64
    }

    /// Adds the contents of `run`, which are a non-empty part of `entry`. Ids must ascend.
    pub fn insert(&mut self, run: MessageId, entry: &Bytes, contents: &[u8]) {
        let held = self.entries.entry(run.index()).or_insert_with(|| {
            self.held_bytes += entry.len() as u64;
            HeldEntry { bytes: entry.clone(), runs: Vec::new(), live: 0 }
        });
        let start = (contents.as_ptr() as usize - entry.as_ptr() as usize) as u32;
        self.held_bytes -= held.memory();
        held.runs.resize(run.ordinal().into(), 0..0);
        held.runs.push(start..start + contents.len() as u32);
        self.held_bytes += held.memory();
        held.live += 1;
    }

    /// The bytes in `range` of a run's contents, unless they are only in the checkpoint.
    pub fn get(&self, run: MessageId, range: Range<usize>) -> Option<Bytes> {
        let held = self.entries.get(&run.index())?;
        let start = held.runs.get(usize::from(run.ordinal())).filter(|position| !position.is_empty())?.start as usize;
        Some(held.bytes.slice(start + range.start..start + range.end))
    }

    pub fn remove(&mut self, run: MessageId) {
        if run.index() <= self.taken_up_to {
            self.removed.push(run);
        }
        let Some(held) = self.entries.get_mut(&run.index()) else { return };
        let Some(position) = held.runs.get_mut(usize::from(run.ordinal())).filter(|position| position.end > 0) else {
            return;
        };
        *position = 0..0;
        held.live -= 1;
        if held.live == 0 {
            self.held_bytes -= held.memory();
            self.entries.remove(&run.index());
        }
    }

    /// Appends the changes since the last durable flush. `applied` is the last applied log index.
    pub fn take_changes(&mut self, applied: u64, out: &mut Vec<Change>) {
        out.extend(self.removed.iter().map(|run| Change::Remove { key: content_key(*run) }));
        for (index, held) in &self.entries {
            for (ordinal, range) in (0..).zip(&held.runs).filter(|(_, range)| !range.is_empty()) {
                let content = held.bytes.slice(range.start as usize..range.end as usize);
                out.push(Change::Put { key: content_key(Id::at(*index, ordinal)), head: Vec::new(), content });
            }
        }
        (self.removals_taken, self.taken_up_to) = (self.removed.len(), applied);
    }

    /// Drops what was last taken from memory.
    pub fn changes_durable(&mut self) {
        self.removed = self.removed.split_off(std::mem::take(&mut self.removals_taken));
        self.entries = self.entries.split_off(&(self.taken_up_to + 1));
        self.held_bytes = self.entries.values().map(|held| held.memory()).sum();
    }
}

impl HeldEntry {
    fn memory(&self) -> u64 {
        (self.bytes.len() + size_of_val(&self.runs[..])) as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entry_is_held_until_its_last_run_is_removed() {
        let (mut contents, entry) = (Contents::default(), Bytes::from_static(b"0123456789"));
        contents.insert(Id::at(1, 0), &entry, &entry[2..5]);
        contents.insert(Id::at(1, 3), &entry, &entry[6..]);
        contents.remove(Id::at(1, 0));
        assert_eq!((contents.held_bytes(), contents.get(Id::at(1, 3), 1..3).as_deref()), (42, Some(&b"78"[..])));
        contents.remove(Id::at(1, 3));
        let mut changes = Vec::new();
        contents.take_changes(1, &mut changes);
        assert_eq!((contents.held_bytes(), changes.len()), (0, 0), "nothing is written for runs that came and went");
    }

    #[test]
    fn run_removed_during_a_flush_is_removed_by_the_next() {
        let (mut contents, entry) = (Contents::default(), Bytes::from_static(b"x"));
        contents.insert(Id::at(1, 0), &entry, &entry);
        contents.take_changes(1, &mut Vec::new());
        contents.remove(Id::at(1, 0));
        contents.changes_durable();
        let mut changes = Vec::new();
        contents.take_changes(2, &mut changes);
        assert_eq!(changes, [Change::Remove { key: content_key(Id::at(1, 0)) }]);
    }
}
