//! Returns unused checkpoint space to the file system.
//!
//! A message segment is removed once all of its records are dead, which is all that a backlog drained in order needs.
//! If some records outlive their neighbors, they are moved to the newest segment.
//!
//! Sorted files are [merged](super::sorted::merge), and on a nearly full disk also [pruned](super::sorted::prune).
//!
//! redb keeps the free pages left by deleted clients, so a mostly empty catalog file is rewritten.

use std::collections::BTreeSet;
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::database::{Edit, RedbFile};
use super::files::{NewFiles, remove_if_present};
use super::inventory::{Inventory, SegmentSize};
use super::record::{FileId, Pointer, read_records};
use super::sorted::merge::{self, Policy};
use super::sorted::prune::{Pruned, Sweep};
use super::sorted::tree::{Tree, TreeKind};
use super::version::{Entry, Version};
use super::{Checkpoint, Inner, REWRITTEN_PATH, SPARE_BYTES, StorageError};
use restante_proto::storage::records::Change;
use restante_runtime as runtime;
use restante_runtime::Probe;

/// Free space that moving records needs in addition to their size. It is less than a flush needs, so that compaction
/// can make room for a flush.
const MOVE_SPARE_BYTES: u64 = SPARE_BYTES / 4;
/// The catalog file is rewritten when it is this many times larger than its records.
const REWRITE_RATIO: u64 = 4;

/// The progress and the earlier outcomes of compaction.
#[derive(Debug, Default)]
pub(super) struct Compaction {
    /// The segment being emptied, and the offset of its first record that may be live.
    moving: Option<(u64, u64)>,
    /// The commit and the free bytes with which a step on a segment last ran out of space.
    out_of_space: Option<(u64, u64)>,
    /// The same for a step of each tree's merges.
    merge_out_of_space: [Option<(u64, u64)>; 3],
    sweeps: [Sweep; 3],
    rewrite: Option<Rewrite>,
}

/// The sizes after the last attempt to rewrite the catalog file, in bytes.
#[derive(Debug, Clone, Copy)]
struct Rewrite {
    file: u64,
    records: u64,
    /// The free space, if it was not enough.
    too_little_free: Option<u64>,
}

impl Rewrite {
    /// Returns whether another attempt could end differently. A file can be mostly empty right after a rewrite.
    fn is_outdated(self, file: u64, records: u64, free: u64) -> bool {
        file / 2 > self.file
            || records < self.records / REWRITE_RATIO
            || self.too_little_free.is_some_and(|before| free > before.saturating_add(SPARE_BYTES))
    }
}

impl Checkpoint {
    /// Removes the files that nothing needs any more, and then does one step of each merge and of the compaction of
    /// message segments, where one is due. Returns whether it did any, in which case it should be called again soon. It
    /// should also be called periodically, to remove the files that a reader was using at the time of the last flush.
    ///
    /// Flushes wait for a step. It changes neither a record nor the meta value.
    ///
    /// # Errors
    /// Fails on damage or an I/O error other than a full disk.
    pub fn compact(&self) -> Result<bool, StorageError> {
        let mut has_worked = self.compact_segments()?;
        for kind in TreeKind::ALL {
            has_worked |= self.compact_tree(kind)?;
        }
        Ok(has_worked)
    }

    /// Does one step of a merge in one tree, or else prunes one file, if that is due. It writes at most about one file.
    fn compact_tree(&self, kind: TreeKind) -> Result<bool, StorageError> {
        let inner = &*self.inner;
        let mut compaction = inner.writing.lock();
        if inner.files.is_released() {
            return Ok(false);
        }
        let inventory = inner.current()?.inventory.clone();
        let mut tree = inventory.trees[kind as usize].clone();
        let commit = inventory.commit;
        drop(inventory);
        if tree.levels.is_empty() {
            return Ok(false);
        }
        let free = inner.free_for_compaction()?;
        let skipped = &inner.blocks.skipped[kind as usize];
        let policy = Policy {
            kind,
            file_bytes: inner.settings.sorted_file_bytes,
            room: free.saturating_sub(MOVE_SPARE_BYTES),
            exported: &inner.files.exported(),
            skipped: skipped.load(Ordering::Relaxed),
        };
        let out_of_space = &mut compaction.merge_out_of_space[kind as usize];
        let may_merge = out_of_space.is_none_or(|before| commit != before.0 || free > before.1);
        if may_merge && let Some(output) = policy.choose(&mut tree) {
            let is_merged =
                inner.commit_tree(kind, tree, |new, tree| merge::step(&inner.blocks, new, (kind, tree), output))?;
            *out_of_space = (!is_merged).then_some((commit, free));
            if is_merged {
                runtime::probe(Probe::SortedFilesMerged);
            }
            if output == 0 {
                skipped.store(0, Ordering::Relaxed);
            }
            return Ok(is_merged);
        }
        if !inner.low_on_space.load(Ordering::Relaxed) && !policy.is_wasteful(&tree) {
            return Ok(false);
        }
        let Some(file) = compaction.sweeps[kind as usize].next(&tree, policy) else { return Ok(false) };
        if let Some(pruned) = Pruned::read(&inner.blocks, &tree, file, policy)?
            && inner.commit_tree(kind, tree, |new, tree| pruned.write(new, kind, tree))?
        {
            runtime::probe(Probe::SortedFilePruned);
        }
        Ok(true)
    }

    /// Reads about [`compaction_step_bytes`](super::CheckpointSettings::compaction_step_bytes) of the emptiest segment
    /// and moves the live records, if that is due. Without room for the live records of any segment, it does nothing. It
    /// skips the segments of a [`SnapshotReader`](super::SnapshotReader): they stay on disk, so a copy would only take
    /// more space.
    pub(super) fn compact_segments(&self) -> Result<bool, StorageError> {
        let inner = &*self.inner;
        let mut compaction = inner.writing.lock();
        if inner.files.is_released() {
            return Ok(false);
        }
        inner.files.remove_retired()?;
        let version = inner.current()?;
        let exported = inner.files.exported();
        let emptiest = |room| inner.emptiest_segment(&version.inventory, &exported, room);
        let is_movable = |number: &u64| version.inventory.segments.contains_key(number) && !exported.contains(number);
        let moving = compaction.moving.filter(|(number, _)| is_movable(number));
        if moving.is_none() && emptiest(u64::MAX).is_none() {
            return Ok(false);
        }
        let commit = version.inventory.commit;
        let free = inner.free_for_compaction()?;
        // Running out of space can force a verification of the whole catalog file, so do not repeat a hopeless step.
        if compaction.out_of_space.is_some_and(|before| commit == before.0 && free <= before.1) {
            return Ok(false);
        }
        let room = free.saturating_sub(MOVE_SPARE_BYTES);
        let moving = moving.filter(|(number, _)| version.inventory.segments[number].live <= room);
        let Some((number, offset)) = moving.or_else(|| Some((emptiest(room)?, 0))) else {
            return Ok(false);
        };
        let (live, next) = inner.live_records(&version, number, offset).map_err(|e| inner.files.track(e))?;
        drop(version);
        if !live.is_empty() {
            match inner.commit_changes(&live, None, Some(number)) {
                Ok(()) => runtime::probe(Probe::MessageSegmentCompacted),
                Err(error) if error.is_full() => {
                    compaction.out_of_space = Some((commit, free));
                    return Ok(false);
                }
                Err(error) => return Err(error),
            }
        }
        compaction.moving = Some((number, next));
        compaction.out_of_space = None;
        Ok(true)
    }

    /// Rewrites the catalog file if it is at least `min_bytes` long, mostly empty, and the disk has room for a copy of
    /// its records. No other file is read. Returns whether the file was replaced. Existing readers keep the
    /// old one.
    ///
    /// Flushes wait for the rewrite, which is abandoned as soon as `should_continue` returns `false`.
    ///
    /// # Errors
    /// Fails on damage or an I/O error other than a full disk.
    pub fn compact_catalog(&self, min_bytes: u64, should_continue: &dyn Fn() -> bool) -> Result<bool, StorageError> {
        let inner = &*self.inner;
        let mut compaction = inner.writing.lock();
        if inner.files.is_released() {
            return Ok(false);
        }
        let version = inner.current()?;
        let file = version.catalog.blocks().len()?;
        let records = version.inventory.catalog_bytes;
        if file < min_bytes || records > file / REWRITE_RATIO || version.view.meta()?.is_none() {
            return Ok(false);
        }
        // The rewrite frees space on a nearly full disk, so its new file must not use up what is left.
        let free = inner.free_for_compaction()?;
        if records > free / REWRITE_RATIO
            || compaction.rewrite.is_some_and(|last| !last.is_outdated(file, records, free))
        {
            return Ok(false);
        }
        let rewritten = inner.rewrite_catalog(version, &|| !inner.files.is_released() && should_continue());
        // This is safe even after a release, which does not return until `writing` is unlocked.
        let removed = match rewritten {
            Ok(true) => Ok(()),
            _ => remove_if_present(&*inner.disk, REWRITTEN_PATH),
        };
        match rewritten.and_then(|rewritten| Ok(removed.map(|()| rewritten)?)) {
            Ok(true) => {
                let file = inner.current()?.catalog.blocks().len()?;
                compaction.rewrite = Some(Rewrite { file, records, too_little_free: None });
                Ok(true)
            }
            Err(error) if error.is_full() => {
                compaction.rewrite = Some(Rewrite { file, records, too_little_free: Some(free) });
                Ok(false)
            }
            Err(_) if inner.files.is_released() => Ok(false),
            other => other,
        }
    }
}

impl Inner {
    /// The free space that compaction may use, in bytes.
    fn free_for_compaction(&self) -> Result<u64, StorageError> {
        Ok(self.disk.free_bytes()?.saturating_sub(self.withheld_bytes.load(Ordering::Relaxed)))
    }

    /// Commits `tree` after `write` has changed it. Returns `false` if the disk was too full.
    fn commit_tree(
        &self,
        kind: TreeKind,
        mut tree: Tree,
        write: impl FnOnce(&mut NewFiles, &mut Tree) -> Result<(), StorageError>,
    ) -> Result<bool, StorageError> {
        let committed = self.commit(None, None, |appender, _, inventory| {
            write(&mut appender.new, &mut tree)?;
            inventory.trees[kind as usize] = tree;
            Ok(Vec::new())
        });
        match committed {
            Err(error) if error.is_full() => Ok(false),
            committed => committed.map(|()| true),
        }
    }

    /// Returns the emptiest segment that is worth compacting, is not `excluded` and has at most `room` live bytes.
    ///
    /// The oldest segment of a draining backlog passes through every degree of emptiness, and moving its records is
    /// wasted work. So a segment is left alone unless it is nearly empty, or the dead bytes of all segments exceed the
    /// live ones by half a segment, or the disk is nearly full.
    fn emptiest_segment(&self, inventory: &Inventory, excluded: &BTreeSet<u64>, room: u64) -> Option<u64> {
        let total = inventory.total();
        let live_eighths_max = if self.low_on_space.load(Ordering::Relaxed) {
            6
        } else if total.dead() > total.live + self.settings.segment_bytes / 2 {
            4
        } else {
            1
        };
        let is_due = |size: &SegmentSize| {
            size.dead() > self.files.slack_bytes()
                && size.live * 8 <= size.bytes * live_eighths_max
                && size.live <= room
        };
        let due = inventory.segments.iter().filter(|(number, size)| is_due(size) && !excluded.contains(number));
        due.min_by_key(|(_, size)| (size.live << 16) / size.bytes).map(|(number, _)| *number)
    }

    /// Reads one step's part of segment `number`. Returns its live records in key order, and the next offset.
    fn live_records(&self, version: &Version, number: u64, offset: u64) -> Result<(Vec<Change>, u64), StorageError> {
        let end = version.inventory.segments[&number].bytes;
        if offset >= end {
            return Err(FileId::Segment(number).damaged("lacks some of its live records"));
        }
        let file = self.files.open_file(FileId::Segment(number))?;
        let step = self.settings.compaction_step_bytes;
        let mut live = Vec::new();
        let next = read_records(&*file, FileId::Segment(number), (offset, end), step, |record| {
            let stored = version.stored(record.key())?;
            if stored.map(|stored| Pointer::decode(record.key(), &stored)).transpose()? == Some(record.pointer) {
                live.push(Change::Put { key: record.key().to_vec(), head: Vec::new(), content: record.into_value() });
            }
            Ok(())
        })?;
        live.sort_by(|a, b| a.key().cmp(b.key()));
        Ok((live, next))
    }

    /// Copies the catalog of `version` to a new file that replaces the current one.
    fn rewrite_catalog(&self, version: Arc<Version>, should_continue: &dyn Fn() -> bool) -> Result<bool, StorageError> {
        self.check_space(SPARE_BYTES)?;
        remove_if_present(&*self.disk, REWRITTEN_PATH)?;
        let new = self.create_catalog(REWRITTEN_PATH)?;
        let mut inventory = Inventory { catalog_bytes: 0, ..Inventory::clone(&version.inventory) };
        let mut entries = version.view.entries(Bound::Unbounded, Bound::Unbounded)?;
        loop {
            let mut batch = Vec::new();
            let mut bytes = 0;
            for entry in entries.by_ref() {
                let entry = entry?;
                bytes += entry.0.len() + entry.1.len();
                batch.push(entry);
                if bytes >= self.settings.batch_bytes {
                    runtime::probe(Probe::CatalogRewriteContinued);
                    break;
                }
            }
            if !should_continue() {
                return Ok(false);
            }
            if batch.is_empty() {
                break;
            }
            self.check_space(2 * bytes as u64 + SPARE_BYTES)?;
            copy(&new, &batch, &mut inventory)?;
        }
        new.commit(&[], &mut inventory, version.view.meta()?.as_deref())?;
        new.close()?;
        drop((entries, version));
        self.replace(REWRITTEN_PATH, None)?;
        Ok(true)
    }
}

fn copy(file: &RedbFile, entries: &[Entry], inventory: &mut Inventory) -> Result<(), StorageError> {
    let edits: Vec<_> = entries.iter().map(|(key, value)| Edit { key, value: Some([value, &[]]) }).collect();
    file.stage(&edits, inventory)
}
