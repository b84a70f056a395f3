//! Stores runs and their contents.
//!
//! Most runs are removed before the next checkpoint, so a new run is kept with the log entry that carried it, where it
//! is cheap to add and to find. A flush moves it to the table of runs.
//!
//! Contents are not copied: they stay in their entry until a checkpoint has stored them or all of the entry's runs are
//! removed. Memory is therefore accounted per entry. Only a run that was an inline message or was compacted
//! has a copy of its contents.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::io;
use std::ops::Range;

use bytes::Bytes;
use restante_proto::MessageId;
use restante_proto::storage::records::Change;

use super::held::{HeldBytes, HeldEntries};
use super::records::{Kind, content_key};
use super::runs::Run;
use super::store::inconsistent;
use super::table::{CHANGED_ROW_BYTES, Summary, Table, hash_row};

#[derive(Debug)]
struct HeldRun {
    id: MessageId,
    /// The position of the contents in the entry. Empty once the run is removed.
    contents: Range<u32>,
    /// `None` once the run is removed or has moved to the table.
    run: Option<Run>,
}

#[derive(Debug)]
struct HeldEntry {
    bytes: HeldBytes,
    /// In id order.
    runs: Vec<HeldRun>,
    /// For each ordinal up to the last run's, the position in `runs` of the first run that has no lower ordinal.
    positions: Vec<u16>,
    /// Number of runs that are not removed.
    live: usize,
}

impl HeldEntry {
    /// Its memory without its bytes.
    fn memory(&self) -> u64 {
        size_of_val(&self.positions[..]) as u64 + self.runs.len() as u64 * CHANGED_ROW_BYTES
    }

    fn find(&self, id: MessageId) -> Option<&HeldRun> {
        let position = *self.positions.get(usize::from(id.ordinal()))?;
        self.runs.get(usize::from(position)).filter(|held| held.id == id && !held.contents.is_empty())
    }

    fn find_mut(&mut self, id: MessageId) -> Option<&mut HeldRun> {
        let position = *self.positions.get(usize::from(id.ordinal()))?;
        self.runs.get_mut(usize::from(position)).filter(|held| held.id == id && !held.contents.is_empty())
    }
}

/// All runs.
#[derive(Debug, Default)]
pub(crate) struct RunStore {
    table: Table<1, Run>,
    /// The entries with contents that are not durable in the checkpoint, by log index.
    entries: BTreeMap<u64, HeldEntry>,
    pub held: HeldEntries,
    /// The copied contents that are not durable in the checkpoint by their [ids](Run::contents_id), and whether a flush has them.
    copied: BTreeMap<MessageId, (Bytes, bool)>,
    /// The memory of `entries` without their bytes, and of `copied`.
    held_bytes: u64,
    /// Number of runs that are in `entries` and not in the table.
    new_runs: u64,
    /// The ids of deleted payload records, which the next flush must also delete from the checkpoint.
    removed: Vec<MessageId>,
    /// How many of `removed` the last flush has.
    removals_taken: usize,
    /// The last log index that a flush has taken.
    taken_up_to: u64,
}

impl RunStore {
    /// Opens the runs of a checkpoint at log index `applied`.
    pub fn open(table: Table<1, Run>, applied: u64) -> Self {
        Self { table, taken_up_to: applied, ..Self::default() }
    }

    pub fn len(&self) -> u64 {
        self.table.len() + self.new_runs
    }

    /// Approximate memory that a flush would free, in bytes.
    pub fn unflushed_bytes(&self) -> u64 {
        self.held.bytes()
            + self.held_bytes
            + self.table.changed_bytes()
            + (self.removed.len() * size_of::<Change>()) as u64
    }

    /// Adds a run. If its `contents` are part of `entry`, they are not copied, and `id` must exceed earlier ones.
    pub fn insert(&mut self, id: MessageId, run: Run, entry: &Bytes, contents: &[u8]) {
        if contents.is_empty() || !entry.as_ptr_range().contains(&contents.as_ptr()) {
            return self.insert_copied(id, run, contents);
        }
        let held = self.entries.entry(id.index()).or_insert_with(|| HeldEntry {
            bytes: self.held.hold(id.index(), entry),
            runs: Vec::new(),
            positions: Vec::new(),
            live: 0,
        });
        let start = held.bytes.position_of(contents);
        self.held_bytes -= held.memory();
        held.positions.resize(usize::from(id.ordinal()) + 1, held.runs.len() as u16);
        held.runs.push(HeldRun { id, contents: start..start + contents.len() as u32, run: Some(run) });
        self.held_bytes += held.memory();
        held.live += 1;
        self.new_runs += 1;
    }

    /// Adds a run with a copy of its `contents`.
    pub fn insert_copied(&mut self, id: MessageId, run: Run, contents: &[u8]) {
        self.table.insert([id.0], run);
        self.copy_contents(id, contents);
    }

    fn copy_contents(&mut self, id: MessageId, contents: &[u8]) {
        if !contents.is_empty() {
            self.held_bytes += copy_memory(contents);
            self.copied.insert(id, (Bytes::copy_from_slice(contents), false));
        }
    }

    /// The run that starts with the message `id`, if there is one.
    pub fn find(&self, id: MessageId) -> io::Result<Option<Cow<'_, Run>>> {
        match self.entries.get(&id.index()).and_then(|entry| entry.find(id)?.run.as_ref()) {
            Some(run) => Ok(Some(Cow::Borrowed(run))),
            None => self.table.get([id.0]),
        }
    }

    /// The run that a span or timer refers to.
    pub fn get(&self, id: MessageId) -> io::Result<Cow<'_, Run>> {
        self.find(id)?.ok_or_else(missing_run)
    }

    /// The mutable form of [`Self::get`].
    pub fn get_mut(&mut self, id: MessageId) -> io::Result<&mut Run> {
        match self.entries.get_mut(&id.index()).and_then(|entry| entry.find_mut(id)?.run.as_mut()) {
            Some(run) => Ok(run),
            None => self.table.get_mut([id.0])?.ok_or_else(missing_run),
        }
    }

    /// The bytes in `range` of the contents with this [id](Run::contents_id), unless they are only in the checkpoint.
    pub fn contents(&self, id: MessageId, range: Range<usize>) -> Option<Bytes> {
        if let Some((contents, _)) = self.copied.get(&id) {
            return Some(contents.slice(range));
        }
        let entry = self.entries.get(&id.index())?;
        let start = entry.find(id)?.contents.start as usize;
        Some(entry.bytes.slice(start + range.start..start + range.end))
    }

    pub fn remove(&mut self, id: MessageId) -> io::Result<()> {
        if self.release_held(id).is_some() {
            self.new_runs -= 1;
        } else if let Some(run) = self.table.remove([id.0])?.filter(|run| run.sizes.total() > 0) {
            self.remove_contents(run.contents_id(id));
        }
        Ok(())
    }

    fn remove_contents(&mut self, id: MessageId) {
        self.held_bytes -= self.copied.remove(&id).map_or(0, |(contents, _)| copy_memory(&contents));
        self.removed.push(id);
    }

    /// Gives the run `id` a copy of `contents`, whose [id](Run::contents_id) is `next` instead of `previous`.
    pub fn replace_contents(&mut self, id: MessageId, [previous, next]: [MessageId; 2], contents: &[u8]) {
        match self.release_held(id) {
            Some(run) => {
                self.new_runs -= 1;
                self.table.insert([id.0], run);
            }
            None => self.remove_contents(previous),
        }
        self.copy_contents(next, contents);
    }

    /// Removes a run from its entry, and the entry with its last run. Returns the run unless it is in the table.
    fn release_held(&mut self, id: MessageId) -> Option<Run> {
        let entry = self.entries.get_mut(&id.index())?;
        let held = entry.find_mut(id)?;
        held.contents = 0..0;
        let run = held.run.take();
        entry.live -= 1;
        if entry.live == 0 {
            self.held_bytes -= entry.memory();
            self.entries.remove(&id.index());
        }
        run
    }

    /// The summary that a flush would return now.
    pub fn summary(&self) -> Summary {
        let mut summary = self.table.summary();
        let mut scratch = Vec::new();
        let held = self.entries.values().flat_map(|entry| &entry.runs);
        for (id, run) in held.filter_map(|held| Some((held.id, held.run.as_ref()?))) {
            summary.rows += 1;
            summary.checksum = summary.checksum.wrapping_add(hash_row(Kind::Run, [id.0], run, &mut scratch));
        }
        summary
    }

    /// Appends the changes since the last durable flush, and returns the summary of the runs. `applied` is the last
    /// applied log index.
    pub fn take_changes(&mut self, applied: u64, out: &mut Vec<Change>) -> Summary {
        out.extend(self.removed.iter().map(|id| Change::Remove { key: content_key(*id) }));
        for entry in self.entries.values_mut() {
            for held in entry.runs.iter_mut().filter(|held| !held.contents.is_empty()) {
                let content = entry.bytes.slice(held.contents.start as usize..held.contents.end as usize);
                out.push(Change::Put { key: content_key(held.id), head: Vec::new(), content });
                if let Some(run) = held.run.take() {
                    self.table.insert([held.id.0], run);
                }
            }
        }
        for (id, (content, is_taken)) in &mut self.copied {
            out.push(Change::Put { key: content_key(*id), head: Vec::new(), content: content.clone() });
            *is_taken = true;
        }
        self.new_runs = 0;
        self.removals_taken = self.removed.len();
        self.taken_up_to = applied;
        self.table.take_changes(out)
    }

    /// Drops what was last taken from memory.
    pub fn changes_durable(&mut self) {
        self.table.changes_durable();
        self.removed = self.removed.split_off(std::mem::take(&mut self.removals_taken));
        self.entries = self.entries.split_off(&(self.taken_up_to + 1));
        self.copied.retain(|_, (_, is_taken)| !*is_taken);
        let copies = self.copied.values().map(|(contents, _)| copy_memory(contents));
        self.held_bytes = self.entries.values().map(HeldEntry::memory).chain(copies).sum();
    }
}

fn copy_memory(contents: &[u8]) -> u64 {
    contents.len() as u64 + CHANGED_ROW_BYTES
}

fn missing_run() -> io::Error {
    inconsistent("a run is missing")
}

#[cfg(test)]
mod tests {
    use restante_proto::{Id, Name, Sequence, Timestamp};

    use super::*;
    use crate::index::runs::Sizes;

    fn insert(runs: &mut RunStore, id: MessageId, entry: &Bytes, range: Range<usize>) {
        let run = Run {
            producer: Id(1),
            sequence: Sequence(1),
            timestamp: Timestamp(0),
            visible_at: Default::default(),
            from: Name::new("a").unwrap(),
            digest: 0,
            sizes: Sizes::new(&[range.len() as u32]),
            pending: 1,
            retained: 0,
            origin: None,
            has_summaries: false,
            survivors: None,
            extra: None,
        };
        runs.insert(id, run, entry, &entry[range]);
    }

    #[test]
    fn entry_is_held_until_its_last_run_is_removed() {
        let mut runs = RunStore::default();
        let entry = Bytes::from_static(b"0123456789");
        insert(&mut runs, Id::at(1, 0), &entry, 2..5);
        insert(&mut runs, Id::at(1, 3), &entry, 6..10);
        runs.remove(Id::at(1, 0)).unwrap();
        assert_eq!(runs.contents(Id::at(1, 3), 1..3).as_deref(), Some(&b"78"[..]));
        assert!(runs.get(Id::at(1, 0)).is_err() && runs.get(Id::at(1, 2)).is_err());
        runs.remove(Id::at(1, 3)).unwrap();
        let mut changes = Vec::new();
        runs.take_changes(1, &mut changes);
        assert_eq!((runs.unflushed_bytes(), changes.len()), (0, 0), "nothing is written for runs that came and went");
    }

    #[test]
    fn run_removed_during_a_flush_is_removed_by_the_next() {
        let mut runs = RunStore::default();
        let entry = Bytes::from_static(b"x");
        insert(&mut runs, Id::at(1, 0), &entry, 0..1);
        runs.take_changes(1, &mut Vec::new());
        runs.remove(Id::at(1, 0)).unwrap();
        runs.changes_durable();
        let mut changes = Vec::new();
        runs.take_changes(2, &mut changes);
        let values = changes.iter().flat_map(Change::records).map(|(_, value)| value);
        assert_eq!(Vec::from_iter(values), [None, None], "the contents and the run");
    }
}
