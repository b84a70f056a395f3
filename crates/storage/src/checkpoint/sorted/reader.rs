//! Reads and caches the blocks of sorted files, and looks up keys.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use bytes::Bytes;
use lru::LruCache;
use parking_lot::Mutex;
use rustc_hash::FxBuildHasher;

use super::block::Block;
use super::filter::{FilterPage, KeyHash};
use super::tree::{Level, SortedFile, Tree, TreeKind};
use crate::checkpoint::error::StorageError;
use crate::checkpoint::files::Files;
use crate::checkpoint::record::{FileId, Pointer, Record, read};
use restante_runtime as runtime;
use restante_runtime::Probe;

/// Estimated memory of a cached part besides its data, in bytes.
const CACHE_ENTRY_BYTES: usize = 192;

#[derive(Debug)]
enum Cached {
    Block(Arc<Block>),
    Filter(FilterPage),
}

impl Cached {
    fn memory(&self) -> usize {
        CACHE_ENTRY_BYTES
            + match self {
                Self::Block(block) => block.memory(),
                Self::Filter(page) => page.bytes().len(),
            }
    }
}

#[derive(Debug)]
struct Cache {
    /// By file number and offset.
    parts: LruCache<(u64, u32), Cached, FxBuildHasher>,
    bytes: usize,
    /// The total length of the sorted files that were retired since the last sweep.
    retired_bytes: u64,
}

impl Cache {
    /// Probes the filter of `file`, if the page for `hash` is cached.
    #[inline]
    fn may_contain(&mut self, file: &SortedFile, hash: KeyHash) -> Option<bool> {
        match self.parts.get(&(file.footer.file, file.filter.offset_of(hash)))? {
            Cached::Filter(page) => Some(page.may_contain(hash)),
            Cached::Block(_) => None,
        }
    }
}

/// Whether a read goes through the cache.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Caching {
    Use,
    /// For merges and snapshots, which read every block once and would displace the ones in use.
    Bypass,
}

/// The blocks of all sorted files of a checkpoint.
#[derive(Debug)]
pub struct BlockReader {
    files: Arc<Files>,
    cache_bytes: usize,
    /// Never locked during I/O.
    cache: Mutex<Cache>,
    /// How many dead entries scans have passed over in each tree, since all of its levels were last merged.
    pub skipped: [AtomicU64; 3],
}

/// A position in a file: in its footer, in an index block and in a data block.
pub type Path = [(Arc<Block>, usize); 3];

impl BlockReader {
    pub fn new(files: Arc<Files>, cache_bytes: usize) -> Self {
        let cache = Cache { parts: LruCache::unbounded_with_hasher(FxBuildHasher), bytes: 0, retired_bytes: 0 };
        Self { files, cache_bytes, cache: Mutex::new(cache), skipped: Default::default() }
    }

    /// Returns the value of `key` in `tree`.
    pub fn get(&self, kind: TreeKind, tree: &Tree, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        let found = self.newest_entry(kind, &tree.levels, key)?;
        Ok(found.and_then(|(block, index)| tree.live(block.entry(index).1).map(Bytes::copy_from_slice)))
    }

    /// Finds the newest entry for `key` in `levels`. Returns its block and its index there.
    pub fn newest_entry(
        &self,
        kind: TreeKind,
        levels: &[Level],
        key: &[u8],
    ) -> Result<Option<(Arc<Block>, usize)>, StorageError> {
        let hash = kind.filter_hash(key);
        let mut files = levels.iter().rev().filter_map(|level| level.file_with(key));
        // One lock covers many probes, so that the processor can wait for their cache lines at the same time.
        let mut next_candidate = || {
            let mut cache = self.cache.lock();
            files.find(|file| cache.may_contain(file, hash) != Some(false))
        };
        while let Some(file) = next_candidate() {
            if self.may_contain(file, hash)? {
                let [.., (block, index)] = self.seek(file, key, Caching::Use)?;
                if block.key(index) == key {
                    return Ok(Some((block, index)));
                }
            }
        }
        Ok(None)
    }

    /// Probes the filter of `file`.
    pub fn may_contain(&self, file: &SortedFile, hash: KeyHash) -> Result<bool, StorageError> {
        if let Some(may_contain) = self.cache.lock().may_contain(file, hash) {
            return Ok(may_contain);
        }
        let offset = file.filter.offset_of(hash);
        let page = FilterPage::decode(&self.read(file, offset, file.filter.length)?.into_value());
        let page = page.ok_or_else(|| self.malformed(file))?;
        let may_contain = page.may_contain(hash);
        self.insert(file, offset, Cached::Filter(page));
        Ok(may_contain)
    }

    /// Finds the first entry whose key is at least `key`, which must not exceed the file's last key.
    pub fn seek(&self, file: &SortedFile, key: &[u8], caching: Caching) -> Result<Path, StorageError> {
        let find = |block: Arc<Block>| match block.find(key) {
            Some(index) => Ok((block, index)),
            None => Err(self.malformed(file)),
        };
        let footer = find(self.block(file, file.footer, caching)?)?;
        let index = find(self.child(file, &footer, caching)?)?;
        let data = find(self.child(file, &index, caching)?)?;
        Ok([footer, index, data])
    }

    /// Reads the block that an entry of a footer or of an index block points to.
    pub fn child(
        &self,
        file: &SortedFile,
        (parent, index): &(Arc<Block>, usize),
        caching: Caching,
    ) -> Result<Arc<Block>, StorageError> {
        let (key, value) = parent.entry(*index);
        let pointer = Pointer::decode(key, value.unwrap_or_default()).map_err(|_| self.malformed(file))?;
        self.block(file, pointer, caching)
    }

    pub fn block(&self, file: &SortedFile, pointer: Pointer, caching: Caching) -> Result<Arc<Block>, StorageError> {
        if caching == Caching::Use
            && let Some(Cached::Block(block)) = self.cache.lock().parts.get(&(file.footer.file, pointer.offset))
        {
            return Ok(block.clone());
        }
        let record = self.read(file, pointer.offset, pointer.length)?;
        if record.pointer != pointer {
            return Err(self.files.track(file.id().mismatch(pointer.start())));
        }
        let block = Arc::new(Block::decode(record.into_value()).ok_or_else(|| self.malformed(file))?);
        if caching == Caching::Use {
            self.insert(file, pointer.offset, Cached::Block(block.clone()));
        }
        Ok(block)
    }

    /// Frees the parts of files that are not `current`. Otherwise merges would in time fill the whole cache, however
    /// small the state is. A sweep visits every part, so it waits until a quarter of the cache may be `retired`.
    pub fn sweep(&self, retired: &BTreeMap<FileId, u64>, current: &BTreeMap<FileId, u64>) {
        let sorted = retired.iter().filter(|(id, _)| matches!(id, FileId::Sorted(_)));
        let Cache { parts, bytes, retired_bytes } = &mut *self.cache.lock();
        *retired_bytes += sorted.map(|(_, length)| *length).sum::<u64>();
        if *retired_bytes > *bytes as u64 / 4 {
            *retired_bytes = 0;
            parts.retain(|(file, _), part| {
                let is_current = current.contains_key(&FileId::Sorted(*file));
                if !is_current {
                    *bytes -= part.memory();
                }
                is_current
            });
        }
    }

    #[cfg(test)]
    pub fn cached_bytes(&self) -> usize {
        self.cache.lock().bytes
    }

    /// Reads and verifies one record.
    fn read(&self, file: &SortedFile, offset: u32, length: u32) -> Result<Record, StorageError> {
        runtime::probe(Probe::SortedBlockRead);
        let id = file.id();
        let start = u64::from(offset);
        let end = u64::from(offset) + u64::from(length);
        if end > file.bytes() {
            return Err(self.malformed(file));
        }
        let bytes = self.files.handle(id).and_then(|handle| read(&*handle, id, start, end));
        let record =
            bytes.and_then(|bytes| Record::verify(id.number(), start, bytes).ok_or_else(|| id.mismatch(start)));
        record.map_err(|error| self.files.track(error))
    }

    fn insert(&self, file: &SortedFile, offset: u32, part: Cached) {
        let mut cache = self.cache.lock();
        cache.bytes += part.memory();
        let replaced = cache.parts.put((file.footer.file, offset), part);
        cache.bytes -= replaced.map_or(0, |replaced| replaced.memory());
        while cache.bytes > self.cache_bytes
            && let Some((_, evicted)) = cache.parts.pop_lru()
        {
            cache.bytes -= evicted.memory();
        }
    }

    fn malformed(&self, file: &SortedFile) -> StorageError {
        self.files.track(file.id().damaged("has a block that contradicts its index"))
    }
}
