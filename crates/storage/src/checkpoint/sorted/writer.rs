//! Writes the files of a level.

use std::io;
use std::sync::Arc;

use restante_proto::Time;
use restante_proto::storage::records::stored_at;
use restante_runtime as runtime;
use restante_runtime::Probe;

use super::block::BlockBuilder;
use super::filter::{FilterPage, FilterPages, KeyHash};
use super::tree::{SortedFile, TreeKind};
use crate::checkpoint::error::StorageError;
use crate::checkpoint::files::NewFiles;
use crate::checkpoint::record::{FileId, RecordWriter};

/// A file that has at least one entry.
#[derive(Debug)]
struct FileWriter {
    out: RecordWriter,
    /// The unfinished data block, index block and footer. An entry of the last two is the last key of a block, with a
    /// pointer to it.
    blocks: [BlockBuilder; 3],
    hashes: Vec<KeyHash>,
    first_key: Vec<u8>,
    last_key: Vec<u8>,
    values: u64,
    tombstones: u64,
    stored: Option<(Time, Time)>,
}

impl FileWriter {
    /// Writes the data block and the index block, each if it has at least `min_bytes`.
    fn write_blocks(&mut self, min_bytes: usize) -> io::Result<()> {
        for depth in 0..2 {
            if self.blocks[depth].bytes().len() >= min_bytes.max(1) {
                let pointer = self.out.append(&[], self.blocks[depth].bytes(), &[])?;
                self.blocks[depth].clear();
                self.blocks[depth + 1].add(&self.last_key, Some([&pointer.encode(), &[]]));
            }
        }
        Ok(())
    }

    /// Completes the file and makes its data durable.
    fn finish(mut self, filter_page_bytes: usize) -> io::Result<SortedFile> {
        // The footer already points to an index block, and another one follows.
        if self.blocks.iter().skip(1).all(|block| !block.bytes().is_empty()) {
            runtime::probe(Probe::SortedIndexHasSeveralBlocks);
        }
        self.write_blocks(1)?;
        let mut filter = FilterPages { offset: self.out.len() as u32, ..FilterPages::default() };
        for page in FilterPage::build(&self.hashes, filter_page_bytes) {
            filter.length = self.out.append(&[], page.bytes(), &[])?.length;
            filter.count += 1;
        }
        if filter.count > 1 {
            runtime::probe(Probe::SortedFilterHasSeveralPages);
        }
        let footer = self.out.append(&[], self.blocks[2].bytes(), &[])?;
        let Self { out, first_key, last_key, values, tombstones, stored, .. } = self;
        out.finish()?;
        Ok(SortedFile { footer, filter, first_key, last_key, values, tombstones, stored })
    }
}

/// Writes entries with ascending keys to files of about the configured size.
#[derive(Debug)]
pub struct LevelWriter {
    kind: TreeKind,
    open: Option<FileWriter>,
    finished: Vec<Arc<SortedFile>>,
}

impl LevelWriter {
    pub fn new(kind: TreeKind) -> Self {
        Self { kind, open: None, finished: Vec::new() }
    }

    /// Adds an entry whose value is in two parts, or a tombstone.
    pub fn add(&mut self, new: &mut NewFiles, key: &[u8], value: Option<[&[u8]; 2]>) -> Result<(), StorageError> {
        let block_bytes = new.settings().block_bytes;
        let file_bytes = new.settings().sorted_file_bytes;
        let file = match &mut self.open {
            Some(file) => file,
            None => self.open.insert(FileWriter {
                out: new.create(FileId::Sorted)?,
                blocks: Default::default(),
                hashes: Vec::new(),
                first_key: key.to_vec(),
                last_key: Vec::new(),
                values: 0,
                tombstones: 0,
                stored: None,
            }),
        };
        if &file.last_key[..] >= key {
            return Err(StorageError::damaged(key, "the keys are out of order"));
        }
        key.clone_into(&mut file.last_key);
        file.blocks[0].add(key, value);
        let hash = self.kind.filter_hash(key);
        if file.hashes.last() != Some(&hash) {
            file.hashes.push(hash);
        }
        *if value.is_some() { &mut file.values } else { &mut file.tombstones } += 1;
        if let (TreeKind::Expiring, Some([head, rest])) = (self.kind, value) {
            let time = stored_at(if head.is_empty() { rest } else { head });
            file.stored =
                Some(file.stored.map_or((time, time), |(oldest, newest)| (oldest.min(time), newest.max(time))));
        }
        file.write_blocks(block_bytes)?;
        if let Some(full) = self.open.take_if(|file| file.out.len() >= file_bytes) {
            self.finished.push(Arc::new(full.finish(new.settings().filter_page_bytes)?));
        }
        Ok(())
    }

    /// The size of the files so far, in bytes.
    pub fn bytes(&self) -> u64 {
        self.finished.iter().map(|file| file.bytes()).sum::<u64>() + self.open.as_ref().map_or(0, |file| file.out.len())
    }

    /// Makes the data of all files durable, and returns them.
    pub fn finish(&mut self, new: &NewFiles) -> Result<Vec<Arc<SortedFile>>, StorageError> {
        if let Some(file) = self.open.take() {
            self.finished.push(Arc::new(file.finish(new.settings().filter_page_bytes)?));
        }
        Ok(std::mem::take(&mut self.finished))
    }
}
