//! One redb file: its tables, checksummed values and lifecycle.

use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use crc32c::{crc32c, crc32c_append};
use parking_lot::Mutex;
use redb::{Builder, CursorError, Database, ReadOnlyTable, ReadTransaction, TableDefinition};
use redb::{ReadableDatabase as _, ReadableTable as _};

use super::backend::Backend;
use super::blocks::ChecksummedFile;
use super::error::{StorageError, catch_redb_panic};
use restante_proto::records::Change;
use restante_runtime::{Disk, OpenMode};

const STATE: TableDefinition<'_, &[u8], &[u8]> = TableDefinition::new("state");
const META: TableDefinition<'_, &[u8], &[u8]> = TableDefinition::new("meta");
/// The version of our key and value layout, independent of redb's file format.
const FORMAT: u32 = 1;
const FORMAT_KEY: &[u8] = b"format";
const META_KEY: &[u8] = b"meta";
const CRC_BYTES: usize = 4;
/// Maximum read-ahead when opening a file. Read-ahead occupies memory, and a very large file may be mostly free pages.
const PREFETCH_BYTES_MAX: u64 = 512 << 20;

/// An open redb file.
#[derive(Debug)]
pub struct RedbFile {
    database: Option<Database>,
    detached: Arc<AtomicBool>,
    blocks: Arc<ChecksummedFile>,
    /// The meta values that a reopen may find: the last committed one, and that of a failed commit.
    possible_metas: Mutex<Vec<Option<Bytes>>>,
}

impl Drop for RedbFile {
    fn drop(&mut self) {
        self.detach();
        // Dropping a damaged database can panic in redb.
        let database = self.database.take();
        let _ = catch_redb_panic(move || {
            drop(database);
            Ok(())
        });
    }
}

impl RedbFile {
    /// Creates and closes an empty database at `path`, which must not exist.
    pub fn create(disk: &dyn Disk, path: &str, cache_bytes: usize) -> Result<(), StorageError> {
        disk.open(path, OpenMode::CreateNew)?;
        let open = Self::open_unchecked(disk, path, cache_bytes)?;
        catch_redb_panic(|| {
            let transaction = open.database()?.begin_write()?;
            transaction.open_table(STATE)?;
            Ok(transaction.commit()?)
        })?;
        open.set_format(FORMAT)?;
        open.close()
    }

    /// Stores the format version.
    pub(super) fn set_format(&self, format: u32) -> Result<(), StorageError> {
        catch_redb_panic(|| {
            let transaction = self.database()?.begin_write()?;
            put(&mut transaction.open_table(META)?, FORMAT_KEY, &format.to_le_bytes(), &[])?;
            Ok(transaction.commit()?)
        })
    }

    fn open_unchecked(disk: &dyn Disk, path: &str, cache_bytes: usize) -> Result<Self, StorageError> {
        let detached = Arc::new(AtomicBool::new(false));
        let file = disk.open(path, OpenMode::Existing)?;
        // Drop cached pages: after a failed sync they may hold data that never reached the disk.
        let bytes = file.len()?;
        file.evict_cache(0, bytes);
        // redb reads pages in tree order, which defeats the kernel's own read-ahead.
        file.prefetch(0, bytes.min(PREFETCH_BYTES_MAX));
        let blocks = Arc::new(ChecksummedFile::new(file));
        let backend = Backend::new(blocks.clone(), detached.clone());
        let database = catch_redb_panic(|| {
            // redb trusts its pages once open, so verify all of them now. This costs little: redb reads the whole file
            // after a crash anyway, and the caller loads the whole state.
            let mut builder = Builder::new();
            builder.set_cache_size(cache_bytes).set_check_integrity_on_open(true);
            Ok(builder.create_with_backend(backend)?)
        })?;
        // redb reads only part of its header block, so record that checksum explicitly.
        blocks.record_block(0)?;
        Ok(Self { database: Some(database), detached, blocks, possible_metas: Mutex::default() })
    }

    /// Opens the database at `path` and verifies all its pages.
    pub fn open(disk: &dyn Disk, path: &str, cache_bytes: usize) -> Result<Self, StorageError> {
        let open = Self::open_unchecked(disk, path, cache_bytes)?;
        let format = catch_redb_panic(|| View::new(&open)?.get_in(&View::new(&open)?.meta, FORMAT_KEY))?;
        match format.as_deref().map(|bytes| <[u8; 4]>::try_from(bytes).map(u32::from_le_bytes)) {
            Some(Ok(FORMAT)) => {
                let meta = View::new(&open)?.meta()?;
                *open.possible_metas.lock() = vec![meta];
                Ok(open)
            }
            Some(Ok(found)) if found > FORMAT => Err(StorageError::NewerFormat { found, known: FORMAT }),
            _ => Err(StorageError::damaged_file("the format version is missing")),
        }
    }

    fn database(&self) -> Result<&Database, StorageError> {
        self.database.as_ref().ok_or_else(|| StorageError::damaged_file("the database is closed"))
    }

    /// Returns the underlying checksummed file.
    pub fn blocks(&self) -> &ChecksummedFile {
        &self.blocks
    }

    /// Makes every further read and write fail.
    pub fn detach(&self) {
        self.detached.store(true, Ordering::SeqCst);
    }

    /// Returns whether the file was detached and may have a new owner.
    pub fn is_detached(&self) -> bool {
        self.detached.load(Ordering::SeqCst)
    }

    /// Returns the meta values that reopening the file may yield.
    pub fn possible_metas(&self) -> Vec<Option<Bytes>> {
        self.possible_metas.lock().clone()
    }

    /// Closes the database cleanly.
    pub fn close(mut self) -> Result<(), StorageError> {
        let database = self.database.take();
        catch_redb_panic(|| match database {
            Some(database) => Ok(database.close()?),
            None => Ok(()),
        })
    }

    /// Atomically applies `changes` and sets the meta value. Unless `durable` is set, a crash may lose the transaction.
    pub fn apply(&self, changes: &[Change], meta: Option<&[u8]>, durable: bool) -> Result<(), StorageError> {
        let after = meta.map(Bytes::copy_from_slice);
        if after.is_some() {
            self.possible_metas.lock().push(after.clone());
        }
        catch_redb_panic(|| {
            let mut transaction = self.database()?.begin_write()?;
            if !durable {
                transaction.set_durability(redb::Durability::None)?;
            }
            let mut state = transaction.open_table(STATE)?;
            let mut rest = changes;
            while let [first, following @ ..] = rest {
                let done = match first {
                    Change::Put { key, head, content } => {
                        let is_new = put(&mut state, key, head, content)?;
                        1 + if is_new { put_run(&mut state, key, following)? } else { 0 }
                    }
                    Change::Remove { key } => remove_run(&mut state, key, rest)?,
                    Change::RemoveRange { from, to } if from < to => {
                        state.retain_in(from.as_slice()..to.as_slice(), |_, _| false)?;
                        1
                    }
                    Change::RemoveRange { .. } => 1,
                };
                rest = &rest[done..];
            }
            drop(state);
            if let Some(meta) = meta {
                put(&mut transaction.open_table(META)?, META_KEY, meta, &[])?;
            }
            Ok(transaction.commit()?)
        })?;
        if after.is_some() {
            *self.possible_metas.lock() = vec![after];
        }
        Ok(())
    }
}

type TableMut<'a> = redb::Table<'a, &'static [u8], &'static [u8]>;

/// Inserts a value and returns whether the key is new.
fn put(table: &mut TableMut<'_>, key: &[u8], head: &[u8], content: &[u8]) -> Result<bool, StorageError> {
    Ok(table.insert(key, encode_value(&mut Vec::new(), key, head, content))?.is_none())
}

/// Applies the leading `changes` that insert ascending keys directly after `last`, and returns their count. A backlog
/// is such a run. A cursor builds full pages once instead of repeatedly searching and splitting them.
fn put_run(table: &mut TableMut<'_>, last: &[u8], changes: &[Change]) -> Result<usize, StorageError> {
    let mut cursor = table.lower_bound_mut(Bound::Excluded(last))?;
    let (mut value, mut done) = (Vec::new(), 0);
    while let Some(Change::Put { key, head, content }) = changes.get(done) {
        match cursor.insert_before(key.as_slice(), encode_value(&mut value, key, head, content)) {
            Ok(()) => done += 1,
            Err(CursorError::UnorderedKey) => break,
            Err(error) => return Err(error.into()),
        }
    }
    cursor.close()?;
    Ok(done)
}

/// Applies the leading `changes` that remove `first` and its successive neighbors, and returns their count. A range
/// removal frees a drained backlog page by page instead of key by key.
fn remove_run(table: &mut TableMut<'_>, first: &[u8], changes: &[Change]) -> Result<usize, StorageError> {
    let mut neighbours = 0;
    for (change, stored) in changes.iter().zip(table.range(first..)?) {
        let (stored, _) = stored?;
        if !matches!(change, Change::Remove { key } if key == stored.value()) {
            break;
        }
        neighbours += 1;
    }
    match &changes[..neighbours] {
        [] => {}
        [_] => drop(table.remove(first)?),
        [.., last] => table.retain_in(first..=last.key(), |_, _| false)?,
    }
    Ok(neighbours.max(1))
}

/// Encodes the checksum and value into `buffer`, replacing its contents.
fn encode_value<'a>(buffer: &'a mut Vec<u8>, key: &[u8], head: &[u8], content: &[u8]) -> &'a [u8] {
    buffer.clear();
    buffer.reserve(CRC_BYTES + head.len() + content.len());
    for part in [&[0; CRC_BYTES], head, content] {
        buffer.extend_from_slice(part);
    }
    let crc = crc32c_append(key_crc(key), &buffer[CRC_BYTES..]);
    buffer[..CRC_BYTES].copy_from_slice(&crc.to_le_bytes());
    buffer
}

/// Seeds a value's checksum with its key, so that a value under the wrong key fails verification.
fn key_crc(key: &[u8]) -> u32 {
    crc32c_append(crc32c(&(key.len() as u64).to_le_bytes()), key)
}

fn verify_value<'a>(key: &[u8], stored: &'a [u8]) -> Result<&'a [u8], StorageError> {
    match stored.split_first_chunk::<CRC_BYTES>() {
        Some((crc, value)) if u32::from_le_bytes(*crc) == crc32c_append(key_crc(key), value) => Ok(value),
        _ => Err(StorageError::damaged(key, "value checksum mismatch")),
    }
}

type Table = ReadOnlyTable<&'static [u8], &'static [u8]>;

/// A read transaction, isolated from concurrent writes.
#[derive(Debug)]
pub struct View {
    state: Table,
    meta: Table,
    _transaction: ReadTransaction,
}

impl View {
    /// Opens a view of the latest state.
    pub fn new(open: &RedbFile) -> Result<Self, StorageError> {
        catch_redb_panic(|| {
            let transaction = open.database()?.begin_read()?;
            let (state, meta) = (transaction.open_table(STATE)?, transaction.open_table(META)?);
            Ok(Self { state, meta, _transaction: transaction })
        })
    }

    fn get_in(&self, table: &Table, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        catch_redb_panic(|| match table.get(key)? {
            None => Ok(None),
            Some(stored) => Ok(Some(Bytes::copy_from_slice(verify_value(key, stored.value())?))),
        })
    }

    /// Returns the value of `key`.
    pub fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        self.get_in(&self.state, key)
    }

    /// Returns the values of `keys`. A leading run of adjacent keys, as in a backlog, is read with one range scan.
    pub fn get_all(&self, keys: &[Vec<u8>]) -> Result<Vec<Option<Bytes>>, StorageError> {
        let Some(first) = keys.first() else { return Ok(Vec::new()) };
        let mut values = Vec::with_capacity(keys.len());
        catch_redb_panic(|| {
            for (key, next) in keys.iter().zip(self.state.range(first.as_slice()..)?) {
                let (found, stored) = next?;
                if found.value() != key {
                    break;
                }
                values.push(Some(Bytes::copy_from_slice(verify_value(key, stored.value())?)));
            }
            Ok(())
        })?;
        for key in &keys[values.len()..] {
            values.push(self.get(key)?);
        }
        Ok(values)
    }

    /// Returns the meta value.
    pub fn meta(&self) -> Result<Option<Bytes>, StorageError> {
        self.get_in(&self.meta, META_KEY)
    }

    /// Iterates over the records after key `after`, in key order.
    pub fn records(&self, after: Option<&[u8]>) -> Result<Records, StorageError> {
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        let range = catch_redb_panic(|| Ok(self.state.range::<&[u8]>((from, Bound::Unbounded))?))?;
        Ok(Records { range: Some(range), last: None })
    }
}

/// An iterator over records in key order. It continues after a damaged value and ends after a redb error.
pub struct Records {
    range: Option<redb::Range<'static, &'static [u8], &'static [u8]>>,
    last: Option<Vec<u8>>,
}

impl Iterator for Records {
    type Item = Result<(Vec<u8>, Bytes), StorageError>;

    fn next(&mut self) -> Option<Self::Item> {
        let mut range = self.range.take()?;
        let next = catch_redb_panic(|| {
            let Some(next) = range.next() else { return Ok(None) };
            let (key, stored) = next?;
            let key = key.value().to_vec();
            let value = verify_value(&key, stored.value()).map(Bytes::copy_from_slice);
            Ok(Some((key, value, range)))
        });
        match next {
            Ok(None) => None,
            Ok(Some((key, value, range))) => {
                // A damaged page could make the iteration loop forever.
                if self.last.as_ref().is_some_and(|last| *last >= key) {
                    return Some(Err(StorageError::damaged(&key, "the keys are out of order")));
                }
                self.range = Some(range);
                self.last.get_or_insert_default().clone_from(&key);
                Some(value.map(|value| (key, value)))
            }
            Err(error) => Some(Err(error)),
        }
    }
}
