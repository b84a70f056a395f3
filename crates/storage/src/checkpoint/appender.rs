//! Writes changes to message segments and sorted files.

use std::sync::Arc;

use restante_proto::storage::records::{Change, holds_contents};

use super::database::Edit;
use super::error::StorageError;
use super::files::{Files, NewFiles};
use super::inventory::Inventory;
use super::record::{FileId, Pointer, RecordWriter};
use super::sorted::tree::{Level, TreeKind};
use super::sorted::writer::LevelWriter;
use super::version::Version;
use restante_runtime as runtime;
use restante_runtime::Probe;

/// Writes the files of one commit or one snapshot. After an error, only [`Appender::settle`] may be called.
#[derive(Debug)]
pub struct Appender {
    pub new: NewFiles,
    /// The number and length of the existing segment to continue, until it is opened.
    unfinished: Option<(u64, u64)>,
    /// The existing segment that was opened.
    continued: Option<u64>,
    segment: Option<RecordWriter>,
    /// The new level of each tree.
    levels: [LevelWriter; 3],
}

impl Appender {
    /// Continues the newest segment of `inventory`, unless it is full or `excluded`. A segment that is mostly dead is
    /// not continued either, so that it can die without being compacted.
    pub fn for_commit(files: Arc<Files>, inventory: &Inventory, excluded: Option<u64>) -> Self {
        let unfinished = inventory.segments.last_key_value().and_then(|(&number, size)| {
            let has_room =
                size.bytes < files.settings.segment_bytes && size.dead() <= size.live.max(files.slack_bytes());
            (has_room && excluded != Some(number)).then_some((number, size.bytes))
        });
        Self { unfinished, ..Self::new(NewFiles::new(files, None)) }
    }

    /// Writes new files for the incoming snapshot numbered `snapshot`.
    pub fn for_snapshot(files: Arc<Files>, snapshot: u64) -> Self {
        Self::new(NewFiles::new(files, Some(snapshot)))
    }

    fn new(new: NewFiles) -> Self {
        Self { new, unfinished: None, continued: None, segment: None, levels: TreeKind::ALL.map(LevelWriter::new) }
    }

    /// Writes the `changes` that belong to the message state, and returns the edits to the catalog. The keys must
    /// ascend, also from one call to the next. `base` is the commit that is being changed, if there is one.
    pub fn store<'a>(
        &mut self,
        changes: impl Iterator<Item = &'a Change>,
        base: Option<&Version>,
        inventory: &mut Inventory,
    ) -> Result<Vec<Edit<'a>>, StorageError> {
        let mut edits = Vec::new();
        let mut replaced = Vec::new();
        for change in changes {
            if let Change::Expire { before } = change
                && inventory.trees[TreeKind::Expiring as usize].expire(*before)
            {
                runtime::probe(Probe::ExpiredFileDropped);
            }
            for (key, value) in change.records() {
                let Some(kind) = TreeKind::of(key) else {
                    edits.push(Edit { key, value });
                    continue;
                };
                let mut pointer = None;
                if holds_contents(key) {
                    pointer = value.map(|[head, content]| self.append(key, head, content, inventory)).transpose()?;
                    let old = base.map_or(Ok(None), |base| base.stored(key))?;
                    replaced.extend(old.map(|old| Pointer::decode(key, &old)).transpose()?);
                }
                if value.is_some() || inventory.trees[kind as usize].may_have(key) {
                    let pointer = pointer.map(Pointer::encode);
                    let value = pointer.as_ref().map(|pointer| [&pointer[..], &[]]).or(value);
                    self.levels[kind as usize].add(&mut self.new, key, value)?;
                }
            }
        }
        // These come last, because the segment that is being continued must not leave the inventory in between.
        replaced.into_iter().try_for_each(|pointer| inventory.released(pointer))?;
        // The disk would otherwise idle while a segment arrives, and the transfer while it is synced.
        if let (None, Some(segment)) = (base, &mut self.segment) {
            segment.start_writeback();
        }
        Ok(edits)
    }

    fn append(
        &mut self,
        key: &[u8],
        head: &[u8],
        content: &[u8],
        inventory: &mut Inventory,
    ) -> Result<Pointer, StorageError> {
        if let Some(full) = self.segment.take_if(|open| open.len() >= self.new.settings().segment_bytes) {
            full.finish()?;
        }
        let open = match (self.segment.take(), self.unfinished.take()) {
            (Some(open), _) => open,
            (None, Some((number, length))) => {
                let files = &self.new.files;
                let file = files.open_file(FileId::Segment(number)).map_err(|error| files.track(error))?;
                self.continued = Some(number);
                RecordWriter::new(number, file, length, &files.settings)
            }
            (None, None) => self.new.create(FileId::Segment)?,
        };
        let pointer = self.segment.insert(open).append(key, head, content)?;
        inventory.appended(pointer);
        Ok(pointer)
    }

    /// The size of the sorted files so far, in bytes.
    pub fn sorted_bytes(&self) -> u64 {
        self.levels.iter().map(LevelWriter::bytes).sum()
    }

    /// Makes everything that was written durable, and adds the new levels to `inventory`, which can then be committed.
    pub fn sync(&mut self, inventory: &mut Inventory) -> Result<(), StorageError> {
        if let Some(open) = self.segment.take() {
            open.finish()?;
        }
        for (tree, writer) in inventory.trees.iter_mut().zip(&mut self.levels) {
            let files = writer.finish(&self.new)?;
            tree.levels.extend((!files.is_empty()).then(|| Level::of(files)));
        }
        Ok(self.new.sync_names()?)
    }

    /// Gives up whatever was written and is not part of `durable`, the inventory after the commit.
    pub fn settle(self, durable: &Inventory, is_committed: bool) -> Result<(), StorageError> {
        drop((self.segment, self.levels));
        self.new.retire_unused(durable);
        match self.continued.and_then(|number| durable.segments.get_key_value(&number)) {
            Some((&number, size)) if !is_committed => self.new.files.truncate(FileId::Segment(number), size.bytes),
            _ => Ok(()),
        }
    }
}
