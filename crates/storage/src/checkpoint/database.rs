//! The catalog file, which is a redb database: its tables, checksummed values and lifecycle.

use std::ops::{Bound, ControlFlow};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use crc32c::{crc32c, crc32c_append};
use redb::{Builder, CursorError, Database, ReadOnlyTable, ReadTransaction, TableDefinition};
use redb::{ReadableDatabase as _, ReadableTable as _};

use super::backend::Backend;
use super::blocks::ChecksummedFile;
use super::error::{StorageError, catch_redb_panic};
use super::inventory::Inventory;
use restante_proto::wire::frame;
use restante_runtime::{Disk, OpenMode};

/// Receives the key and value of each record in a scan.
pub type RecordVisitor<'a> = &'a mut dyn FnMut(&[u8], &[u8]) -> ControlFlow<()>;

const STATE: TableDefinition<'_, &[u8], &[u8]> = TableDefinition::new("state");
const META: TableDefinition<'_, &[u8], &[u8]> = TableDefinition::new("meta");
/// The version of our key and value layout, independent of redb's file format.
const FORMAT: u32 = 3;
const FORMAT_KEY: &[u8] = b"format";
const META_KEY: &[u8] = b"meta";
const INVENTORY_KEY: &[u8] = b"inventory";
const CRC_BYTES: usize = 4;
/// Maximum read-ahead when opening a file. Read-ahead occupies memory, and a very large file may be mostly free pages.
const PREFETCH_BYTES_MAX: u64 = 512 << 20;
/// Verifying a file of this size takes long enough for its progress to be logged.
const LOGGED_CHECK_BYTES_MIN: u64 = 64 << 20;

/// An open redb file.
#[derive(Debug)]
pub struct RedbFile {
    database: Option<Database>,
    detached: Arc<AtomicBool>,
    blocks: Arc<ChecksummedFile>,
}

/// A change to the catalog file.
#[derive(Debug, Clone, Copy)]
pub struct Edit<'a> {
    pub key: &'a [u8],
    /// The two parts of the new value, or `None` to remove the key.
    pub value: Option<[&'a [u8]; 2]>,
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
            put_meta(&mut transaction.open_table(META)?, INVENTORY_KEY, &frame::encode(&Inventory::default()))?;
            Ok(transaction.commit()?)
        })?;
        open.set_format(FORMAT)?;
        open.close()
    }

    /// Stores the format version.
    pub(super) fn set_format(&self, format: u32) -> Result<(), StorageError> {
        catch_redb_panic(|| {
            let transaction = self.database()?.begin_write()?;
            put_meta(&mut transaction.open_table(META)?, FORMAT_KEY, &format.to_le_bytes())?;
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
            // redb trusts its pages once open, and `blocks` trusts what it reads first, so verify all pages now. A
            // damaged page could otherwise hide a key. redb reads the whole file after a crash anyway.
            let mut builder = Builder::new();
            builder.set_cache_size(cache_bytes).set_check_integrity_on_open(true);
            if bytes >= LOGGED_CHECK_BYTES_MIN {
                builder.set_repair_callback(move |check| {
                    let percent = (check.progress() * 100.0) as u32;
                    tracing::info!(size_mib = bytes >> 20, percent, "verifying the checkpoint's catalog");
                });
            }
            Ok(builder.create_with_backend(backend)?)
        })?;
        // redb reads only part of its header block, so record that checksum explicitly.
        blocks.record_block(0)?;
        Ok(Self { database: Some(database), detached, blocks })
    }

    /// Opens the database at `path` and verifies all its pages.
    pub fn open(disk: &dyn Disk, path: &str, cache_bytes: usize) -> Result<Self, StorageError> {
        let open = Self::open_unchecked(disk, path, cache_bytes)?;
        let format = catch_redb_panic(|| View::new(&open)?.get_in(&View::new(&open)?.meta, FORMAT_KEY))?;
        match format.as_deref().map(|bytes| <[u8; 4]>::try_from(bytes).map(u32::from_le_bytes)) {
            Some(Ok(FORMAT)) => Ok(open),
            Some(Ok(found)) if found > FORMAT => Err(StorageError::NewerFormat { found, known: FORMAT }),
            _ => Err(StorageError::damaged_file("the format version is missing or obsolete")),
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

    /// Closes the database cleanly.
    pub fn close(mut self) -> Result<(), StorageError> {
        let database = self.database.take();
        catch_redb_panic(|| match database {
            Some(database) => Ok(database.close()?),
            None => Ok(()),
        })
    }

    /// Atomically and durably applies `edits`, counts them in `inventory` and stores it. Also stores `meta`, if given.
    pub fn commit(
        &self,
        edits: &[Edit<'_>],
        inventory: &mut Inventory,
        meta: Option<&[u8]>,
    ) -> Result<(), StorageError> {
        catch_redb_panic(|| {
            let transaction = self.database()?.begin_write()?;
            apply(&mut transaction.open_table(STATE)?, edits, inventory)?;
            inventory.commit += 1;
            let mut table = transaction.open_table(META)?;
            put_meta(&mut table, INVENTORY_KEY, &frame::encode(&*inventory))?;
            if let Some(meta) = meta {
                put_meta(&mut table, META_KEY, meta)?;
            }
            drop(table);
            Ok(transaction.commit()?)
        })
    }

    /// Applies `edits` to a file that is being built, and counts them in `inventory`. The file is neither durable nor
    /// consistent until the next [`Self::commit`].
    pub fn stage(&self, edits: &[Edit<'_>], inventory: &mut Inventory) -> Result<(), StorageError> {
        catch_redb_panic(|| {
            let mut transaction = self.database()?.begin_write()?;
            transaction.set_durability(redb::Durability::None)?;
            apply(&mut transaction.open_table(STATE)?, edits, inventory)?;
            Ok(transaction.commit()?)
        })
    }
}

type TableMut<'a> = redb::Table<'a, &'static [u8], &'static [u8]>;

fn put_meta(table: &mut TableMut<'_>, key: &[u8], value: &[u8]) -> Result<(), StorageError> {
    table.insert(key, encode_value(&mut Vec::new(), key, [value, &[]]))?;
    Ok(())
}

fn apply(table: &mut TableMut<'_>, edits: &[Edit<'_>], inventory: &mut Inventory) -> Result<(), StorageError> {
    let mut rest = edits;
    let mut buffer = Vec::new();
    while let [first, following @ ..] = rest {
        let done = match *first {
            Edit { key, value: Some(value) } => {
                let stored = encode_value(&mut buffer, key, value);
                inventory.inserted(key, stored.len() - CRC_BYTES);
                let replaced = table.insert(key, stored)?.map(|old| count_removal(inventory, key, old.value()));
                match replaced {
                    Some(()) => 1,
                    None => 1 + put_run(table, key, following, &mut buffer, inventory)?,
                }
            }
            Edit { key, value: None } => remove_run(table, key, rest, inventory)?,
        };
        rest = &rest[done..];
    }
    Ok(())
}

fn count_removal(inventory: &mut Inventory, key: &[u8], stored: &[u8]) {
    inventory.removed(key, stored.len().saturating_sub(CRC_BYTES));
}

/// Applies the leading `edits` that insert ascending keys directly after `last`, and returns their count. New clients are
/// such a run. A cursor builds full pages once instead of repeatedly searching and splitting them.
fn put_run(
    table: &mut TableMut<'_>,
    last: &[u8],
    edits: &[Edit<'_>],
    buffer: &mut Vec<u8>,
    inventory: &mut Inventory,
) -> Result<usize, StorageError> {
    let mut cursor = table.lower_bound_mut(Bound::Excluded(last))?;
    let mut done = 0;
    while let Some(&Edit { key, value: Some(value) }) = edits.get(done) {
        let stored = encode_value(buffer, key, value);
        match cursor.insert_before(key, stored) {
            Ok(()) => inventory.inserted(key, stored.len() - CRC_BYTES),
            Err(CursorError::UnorderedKey) => break,
            Err(error) => return Err(error.into()),
        }
        done += 1;
    }
    cursor.close()?;
    Ok(done)
}

/// Applies the leading `edits` that remove `first` and its successive neighbors, and returns their count. A range
/// removal frees them page by page instead of key by key.
fn remove_run(
    table: &mut TableMut<'_>,
    first: &[u8],
    edits: &[Edit<'_>],
    inventory: &mut Inventory,
) -> Result<usize, StorageError> {
    let mut neighbors = 0;
    let mut last = first;
    for (edit, found) in edits.iter().zip(table.range(first..)?) {
        let (found, stored) = found?;
        match *edit {
            Edit { key, value: None } if key == found.value() => {
                neighbors += 1;
                last = key;
            }
            _ => break,
        }
        count_removal(inventory, last, stored.value());
    }
    match neighbors {
        0 => {}
        1 => drop(table.remove(first)?),
        _ => table.retain_in(first..=last, |_, _| false)?,
    }
    Ok(neighbors.max(1))
}

/// Encodes the checksum and value into `buffer`, replacing its contents.
fn encode_value<'a>(buffer: &'a mut Vec<u8>, key: &[u8], value: [&[u8]; 2]) -> &'a [u8] {
    buffer.clear();
    buffer.extend_from_slice(&[0; CRC_BYTES]);
    value.iter().for_each(|part| buffer.extend_from_slice(part));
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
            let state = transaction.open_table(STATE)?;
            let meta = transaction.open_table(META)?;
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

    /// Returns the meta value.
    pub fn meta(&self) -> Result<Option<Bytes>, StorageError> {
        self.get_in(&self.meta, META_KEY)
    }

    /// Returns the inventory.
    pub fn inventory(&self) -> Result<Inventory, StorageError> {
        let inventory = self.get_in(&self.meta, INVENTORY_KEY)?.and_then(|bytes| postcard::from_bytes(&bytes).ok());
        inventory.ok_or_else(|| StorageError::damaged_file("the list of files is missing"))
    }

    /// Calls `visit` for the entries in `from..=to` that follow `last`, until it breaks. The values are not copied.
    /// `last` becomes the key after which `visit` last continued.
    pub fn scan(
        &self,
        (from, to): (&[u8], &[u8]),
        last: &mut Option<Vec<u8>>,
        visit: RecordVisitor<'_>,
    ) -> Result<(), StorageError> {
        let from = last.as_deref().map_or(Bound::Included(from), Bound::Excluded);
        let mut range = catch_redb_panic(|| Ok(self.state.range::<&[u8]>((from, Bound::Included(to)))?))?;
        // `visit` runs outside `catch_redb_panic`, because its panics are not damage.
        while let Some((key, stored)) = catch_redb_panic(|| {
            let Some((key, stored)) = range.next().transpose()? else { return Ok(None) };
            verify_value(key.value(), stored.value())?;
            Ok(Some((key, stored)))
        })? {
            let key = key.value();
            if last.as_deref().is_some_and(|last| last >= key) {
                return Err(StorageError::damaged(key, "the keys are out of order"));
            }
            if visit(key, &stored.value()[CRC_BYTES..]).is_break() {
                break;
            }
            key.clone_into(last.get_or_insert_default());
        }
        Ok(())
    }

    /// Iterates over the entries between `from` and `to`, in key order.
    pub fn entries(&self, from: Bound<&[u8]>, to: Bound<&[u8]>) -> Result<Entries, StorageError> {
        let range = catch_redb_panic(|| Ok(self.state.range::<&[u8]>((from, to))?))?;
        Ok(Entries { range: Some(range), last: None })
    }
}

/// An iterator over entries in key order. It continues after a damaged value and ends after a redb error.
pub struct Entries {
    range: Option<redb::Range<'static, &'static [u8], &'static [u8]>>,
    last: Option<Vec<u8>>,
}

impl Iterator for Entries {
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
