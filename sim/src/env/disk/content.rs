//! The contents of one file: what reads return, and what survives a power cut.
//!
//! Reads use `pages`. For each 512-byte sector written since its last sync, `unsynced` holds the previous durable
//! bytes. The cost of a sync is therefore proportional to the bytes written, not to the file size.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use rand::RngExt;

use crate::rng::SeededRng;

/// The unit of atomic disk writes.
pub const SECTOR_BYTES: u64 = 512;
const SECTOR: usize = SECTOR_BYTES as usize;
pub(super) const PAGE_BYTES: u64 = 4096;
const PAGE: usize = PAGE_BYTES as usize;

type Sector = [u8; SECTOR];
/// An allocated page. `None` is all zeros, as in a preallocated WAL segment, and has no unsynced sectors. Pages are
/// copy-on-write between copies of a file.
type Page = Option<Arc<[u8; PAGE]>>;

static ZEROS: [u8; PAGE] = [0; PAGE];

pub(super) fn is_zero(bytes: &[u8]) -> bool {
    // Slice comparison compiles to `memcmp`. That matters because most I/O is whole segments of zeros.
    bytes.chunks(PAGE).all(|chunk| *chunk == ZEROS[..chunk.len()])
}

/// Returns a page's bytes for writing, allocating or unsharing them first.
fn bytes_of(page: &mut Page) -> &mut [u8; PAGE] {
    Arc::make_mut(page.get_or_insert_with(|| Arc::new(ZEROS)))
}

/// The durable bytes of a sector that was written but not synced.
#[derive(Debug, Clone)]
struct Unsynced {
    /// `None` is all zeros.
    durable: Option<Box<Sector>>,
    /// Whether the next sync persists the sector. A failed sync clears this: Linux marks such pages clean, so a later
    /// sync succeeds without writing them.
    dirty: bool,
}

/// Which unsynced writes survive a power cut.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Survival {
    Nothing,
    Everything,
    /// A random subset of the sectors.
    Some,
    /// The first `n` sectors in file order.
    First(usize),
}

impl Survival {
    pub(super) fn draw(rng: &mut SeededRng) -> Self {
        match rng.random_range(0..4) {
            0 => Self::Nothing,
            1 => Self::Everything,
            _ => Self::Some,
        }
    }
}

#[derive(Debug, Clone, Default)]
pub(super) struct Content {
    /// Missing pages read as zeros.
    pages: BTreeMap<u64, Page>,
    len: u64,
    durable_len: u64,
    /// Whether the next sync persists the length; see [`Unsynced::dirty`].
    len_dirty: bool,
    /// Whether `set_len` changed the length since it was last durable.
    len_set: bool,
    unsynced: BTreeMap<u64, Unsynced>,
}

impl Content {
    pub(super) fn len(&self) -> u64 {
        self.len
    }

    pub(super) fn used_bytes(&self) -> u64 {
        self.pages.len() as u64 * PAGE_BYTES
    }

    /// The additional disk space, in bytes, that a write would allocate.
    pub(super) fn growth(&self, offset: u64, bytes: usize) -> u64 {
        if bytes == 0 {
            return 0;
        }
        let first = offset / PAGE_BYTES;
        let last = (offset + bytes as u64 - 1) / PAGE_BYTES;
        (last - first + 1 - self.pages.range(first..=last).count() as u64) * PAGE_BYTES
    }

    /// Fills `buffer`. Returns true if only zero pages were read.
    pub(super) fn read(&self, offset: u64, buffer: &mut [u8]) -> io::Result<bool> {
        if offset.checked_add(buffer.len() as u64).is_none_or(|end| end > self.len) {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        Ok(self.copy_out(offset, buffer))
    }

    fn copy_out(&self, offset: u64, buffer: &mut [u8]) -> bool {
        let pages = offset / PAGE_BYTES..(offset + buffer.len() as u64).div_ceil(PAGE_BYTES);
        if self.pages.range(pages).all(|(_, page)| page.is_none()) {
            buffer.fill(0);
            return true;
        }
        for_pieces(offset, buffer.len(), PAGE_BYTES, |page, start, range| match self.pages.get(&page) {
            Some(Some(bytes)) => buffer[range.clone()].copy_from_slice(&bytes[start..start + range.len()]),
            Some(None) | None => buffer[range].fill(0),
        });
        false
    }

    pub(super) fn write(&mut self, offset: u64, bytes: &[u8]) {
        if bytes.is_empty() {
            return;
        }
        for_pieces(offset, bytes.len(), PAGE_BYTES, |page, start, range| {
            let from = page * PAGE_BYTES + start as u64;
            let bytes = &bytes[range];
            let sectors = from / SECTOR_BYTES..=(from + bytes.len() as u64 - 1) / SECTOR_BYTES;
            let was_zero = !matches!(self.pages.get(&page), Some(Some(_)));
            if was_zero && is_zero(bytes) && self.unsynced.range(sectors.clone()).next().is_none() {
                // Zeros over durable zeros: a power cut cannot change the result, so skip the bookkeeping.
                self.pages.entry(page).or_default();
                return;
            }
            sectors.for_each(|sector| self.save_durable(sector));
            bytes_of(self.pages.entry(page).or_default())[start..start + bytes.len()].copy_from_slice(bytes);
        });
        let end = offset + bytes.len() as u64;
        if end > self.len {
            self.len = end;
            self.len_dirty = true;
        }
    }

    pub(super) fn set_len(&mut self, len: u64) {
        if len < self.len {
            let written = self.pages.range(len / PAGE_BYTES..).filter(|(_, page)| page.is_some());
            let pages: Vec<u64> = written.map(|(page, _)| *page).collect();
            for page in pages {
                let first = page * PAGE_BYTES / SECTOR_BYTES;
                for sector in first.max(len / SECTOR_BYTES)..first + PAGE_BYTES / SECTOR_BYTES {
                    self.save_durable(sector);
                }
            }
            self.zero_from(len);
        }
        if len != self.len {
            self.len = len;
            self.len_set = true;
            self.len_dirty = true;
        }
    }

    /// Saves the durable bytes of a sector that is about to be overwritten.
    fn save_durable(&mut self, sector: u64) {
        if let Some(unsynced) = self.unsynced.get_mut(&sector) {
            unsynced.dirty = true;
            return;
        }
        let is_written = matches!(self.pages.get(&(sector * SECTOR_BYTES / PAGE_BYTES)), Some(Some(_)));
        let durable = is_written.then(|| {
            let mut bytes = Box::new([0; SECTOR]);
            self.copy_out(sector * SECTOR_BYTES, &mut *bytes);
            bytes
        });
        self.unsynced.insert(sector, Unsynced { durable, dirty: true });
    }

    /// Discards data beyond `len`, so that it reads as zeros if the file grows again.
    fn zero_from(&mut self, len: u64) {
        let page = len / PAGE_BYTES;
        let start = (len % PAGE_BYTES) as usize;
        if start > 0 {
            if let Some(Some(bytes)) = self.pages.get_mut(&page) {
                Arc::make_mut(bytes)[start..].fill(0);
            }
            self.pages.split_off(&(page + 1));
        } else {
            self.pages.split_off(&page);
        }
    }

    pub(super) fn sync(&mut self) {
        self.unsynced.retain(|_, unsynced| !unsynced.dirty);
        if self.len_dirty {
            self.durable_len = self.len;
            self.len_set = false;
        }
    }

    /// Evicts clean pages in the range from the page cache. Data that a failed sync left in memory reverts to the
    /// durable bytes.
    pub(super) fn evict_clean(&mut self, offset: u64, bytes: u64) {
        let range = offset / SECTOR_BYTES..offset.saturating_add(bytes).div_ceil(SECTOR_BYTES);
        let stale = self.unsynced.range(range).filter(|(_, unsynced)| !unsynced.dirty);
        for sector in stale.map(|(sector, _)| *sector).collect::<Vec<u64>>() {
            if let Some(unsynced) = self.unsynced.remove(&sector) {
                self.restore(sector, unsynced.durable.as_deref());
            }
        }
    }

    pub(super) fn sync_failed(&mut self) {
        self.unsynced.values_mut().for_each(|unsynced| unsynced.dirty = false);
        // An explicit length change is in the file system's journal, so it survives a failed sync.
        self.len_dirty = self.len_set;
    }

    /// Simulates a power cut: each unsynced sector is either kept or reverted.
    pub(super) fn crash(&mut self, survival: Survival, rng: &mut SeededRng) {
        // Draw one survival probability per file, so that nearly-all and nearly-none are as likely as a mix.
        let share = rng.random_range(0.0..1.0);
        for (index, (sector, unsynced)) in std::mem::take(&mut self.unsynced).into_iter().enumerate() {
            let keep = match survival {
                Survival::Nothing => false,
                Survival::Everything => true,
                Survival::Some => rng.random_bool(share),
                Survival::First(sectors) => index < sectors,
            };
            if !keep {
                self.restore(sector, unsynced.durable.as_deref());
            }
        }
        let low = self.len.min(self.durable_len);
        let high = self.len.max(self.durable_len);
        let len = match survival {
            Survival::Nothing => self.durable_len,
            Survival::Everything => self.len,
            Survival::Some | Survival::First(_) => match rng.random_range(0..3) {
                0 => self.durable_len,
                1 => self.len,
                // An explicit length change is atomic, whereas appends can leave any length in between.
                _ if self.len_set => [low, high][rng.random_range(0..2)],
                _ => rng.random_range(low..=high),
            },
        };
        self.zero_from(len);
        self.len = len;
        self.durable_len = len;
        self.len_set = false;
        self.len_dirty = true;
    }

    /// Flips one durable bit and returns its byte offset and bit index. Prefers written data, but sometimes hits zero
    /// pages.
    pub(super) fn flip(&mut self, rng: &mut SeededRng) -> Option<(u64, u32)> {
        let durable: Vec<u64> = self.pages.keys().copied().collect();
        let written: Vec<u64> = self.pages.iter().filter(|(_, bytes)| bytes.is_some()).map(|(page, _)| *page).collect();
        let pages = if written.is_empty() || rng.random_bool(0.1) { durable } else { written };
        let page = *pages.get(rng.random_range(0..pages.len().max(1)))?;
        let bytes = bytes_of(self.pages.get_mut(&page)?);
        let first = page * PAGE_BYTES / SECTOR_BYTES;
        let sectors = (first..first + PAGE_BYTES / SECTOR_BYTES)
            .filter(|sector| !self.unsynced.contains_key(sector) && sector * SECTOR_BYTES < self.len);
        let mut full = Vec::new();
        let mut all = Vec::new();
        for sector in sectors {
            let start = (sector * SECTOR_BYTES % PAGE_BYTES) as usize;
            if bytes[start..start + SECTOR].iter().any(|b| *b != 0) {
                full.push(sector);
            }
            all.push(sector);
        }
        let sectors = if full.is_empty() { all } else { full };
        let sector = *sectors.get(rng.random_range(0..sectors.len().max(1)))?;
        let end = self.len.min((sector + 1) * SECTOR_BYTES);
        let offset = rng.random_range(sector * SECTOR_BYTES..end);
        let bit = rng.random_range(0..8);
        bytes[(offset % PAGE_BYTES) as usize] ^= 1 << bit;
        Some((offset, bit))
    }

    /// Zeroes those of `sectors` that have no unsynced writes.
    pub(super) fn zero_synced(&mut self, sectors: std::ops::Range<u64>) {
        for sector in sectors {
            if !self.unsynced.contains_key(&sector) {
                self.restore(sector, None);
            }
        }
    }

    fn restore(&mut self, sector: u64, durable: Option<&Sector>) {
        let offset = sector * SECTOR_BYTES;
        let page = offset / PAGE_BYTES;
        let start = (offset % PAGE_BYTES) as usize;
        match durable {
            Some(bytes) => {
                bytes_of(self.pages.entry(page).or_default())[start..start + SECTOR].copy_from_slice(bytes);
            }
            None => {
                if let Some(Some(page)) = self.pages.get_mut(&page) {
                    Arc::make_mut(page)[start..start + SECTOR].fill(0);
                }
            }
        }
    }
}

/// Splits `offset..offset + len` at multiples of `unit`. For each piece, `f` gets the unit's index, the start within
/// the unit, and the range within the caller's buffer.
fn for_pieces(offset: u64, len: usize, unit: u64, mut f: impl FnMut(u64, usize, std::ops::Range<usize>)) {
    let mut done = 0;
    while done < len {
        let at = offset + done as u64;
        let start = at % unit;
        let piece = ((unit - start) as usize).min(len - done);
        f(at / unit, start as usize, done..done + piece);
        done += piece;
    }
}
