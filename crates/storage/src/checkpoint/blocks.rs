//! Detects changes to a file while it is open, using in-memory block checksums.
//!
//! redb verifies its pages on open and trusts them afterwards, so a corrupted page could silently drop a key. This
//! module records a checksum (4 bytes per 4 KiB) when a block is first read or written and compares it on every later
//! read. The scrubber uses the same checksums for blocks that redb has cached or does not currently need.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use crc32c::crc32c;
use parking_lot::{Mutex, RwLock};

use restante_runtime::File;

/// The size of a checksummed block.
pub const BLOCK_BYTES: u64 = 4096;
const BLOCK: usize = BLOCK_BYTES as usize;

/// A file whose blocks are verified on every read.
///
/// Reads never wait for I/O of other threads. A block must therefore not be read while it is being written, which holds
/// for redb because it never overwrites a page that a transaction can reach.
#[derive(Debug)]
pub struct ChecksummedFile {
    file: Arc<dyn File>,
    /// The checksum of each block seen so far. Never locked during I/O.
    checksums: RwLock<Vec<Option<u32>>>,
    /// Locked while the file is changed or scrubbed, so that a scrub sees data and checksums that agree.
    changing: Mutex<()>,
    /// A read or partial write hit a checksum mismatch.
    damaged: AtomicBool,
}

impl ChecksummedFile {
    /// Wraps `file`, with no checksums recorded yet.
    pub fn new(file: Arc<dyn File>) -> Self {
        Self { file, checksums: RwLock::default(), changing: Mutex::new(()), damaged: AtomicBool::new(false) }
    }

    /// Returns the file's length in bytes.
    pub fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    /// See [`File::sync`].
    pub fn sync(&self) -> io::Result<()> {
        self.file.sync()
    }

    /// Like [`File::read_at`], verifying every whole block.
    ///
    /// # Errors
    /// [`io::ErrorKind::InvalidData`] on a checksum mismatch, or any other I/O error.
    pub fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let mut unseen = Vec::new();
        self.file.read_at(offset, out)?;
        for (number, bytes) in whole_blocks(offset, out) {
            let sum = crc32c(bytes);
            match self.checksum(number) {
                Some(before) if before != sum => return Err(self.mark_damaged(number)),
                Some(_) => {}
                None => unseen.push((number, sum)),
            }
        }
        if !unseen.is_empty() {
            let mut checksums = self.checksums.write();
            for (number, sum) in unseen {
                // Keep a checksum recorded by a concurrent write, which is newer.
                if checksum_of(&checksums, number).is_none() {
                    set_checksum(&mut checksums, number, Some(sum));
                }
            }
        }
        Ok(())
    }

    /// Like [`File::write_at`], updating the checksums.
    ///
    /// # Errors
    /// [`io::ErrorKind::InvalidData`] if a partly overwritten block is corrupt, or any other I/O error.
    pub fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let _changing = self.changing.lock();
        let mut after = Vec::new();
        let end = offset + data.len() as u64;
        for number in offset / BLOCK_BYTES..end.div_ceil(BLOCK_BYTES) {
            let start = number * BLOCK_BYTES;
            let sum = if start >= offset && start + BLOCK_BYTES <= end {
                Some(crc32c(&data[(start - offset) as usize..][..BLOCK]))
            } else if let Some(before) = self.checksum(number) {
                let mut block = vec![0; BLOCK];
                self.file.read_at(start, &mut block)?;
                if crc32c(&block) != before {
                    return Err(self.mark_damaged(number));
                }
                let from = offset.max(start);
                let to = end.min(start + BLOCK_BYTES);
                block[(from - start) as usize..(to - start) as usize]
                    .copy_from_slice(&data[(from - offset) as usize..(to - offset) as usize]);
                Some(crc32c(&block))
            } else {
                None
            };
            after.push((number, sum));
        }
        let written = self.file.write_at(offset, data);
        let mut checksums = self.checksums.write();
        for (number, sum) in after {
            set_checksum(&mut checksums, number, sum.filter(|_| written.is_ok()));
        }
        written
    }

    fn checksum(&self, number: u64) -> Option<u32> {
        checksum_of(&self.checksums.read(), number)
    }

    fn mark_damaged(&self, number: u64) -> io::Error {
        self.damaged.store(true, Ordering::Relaxed);
        mismatch_error(number)
    }

    /// Returns whether a read or write hit a checksum mismatch. Scrub findings do not count.
    pub fn is_damaged(&self) -> bool {
        self.damaged.load(Ordering::Relaxed)
    }

    /// See [`File::set_len`].
    pub fn set_len(&self, bytes: u64) -> io::Result<()> {
        let _changing = self.changing.lock();
        // Drop the checksums of truncated blocks, which read as zeros if the file grows again.
        self.checksums.write().truncate((bytes / BLOCK_BYTES) as usize);
        self.file.set_len(bytes)
    }

    /// Reads block `number` to record its checksum.
    ///
    /// # Errors
    /// As for [`Self::read`].
    pub fn record_block(&self, number: u64) -> io::Result<()> {
        if self.len()? >= (number + 1) * BLOCK_BYTES {
            self.read(number * BLOCK_BYTES, &mut vec![0; BLOCK])?;
        }
        Ok(())
    }

    /// Verifies up to `blocks` blocks starting at `number`, bypassing the page cache. Returns the next block, or `None`
    /// at the end.
    ///
    /// # Errors
    /// As for [`Self::read`].
    pub fn scrub(&self, number: u64, blocks: u64) -> io::Result<Option<u64>> {
        let _changing = self.changing.lock();
        let known = self.checksums.read().len() as u64;
        let end = number.saturating_add(blocks).min(known);
        if number >= end {
            return Ok(None);
        }
        self.file.evict_cache(number * BLOCK_BYTES, (end - number) * BLOCK_BYTES);
        let mut block = vec![0; BLOCK];
        for number in number..end {
            if let Some(before) = self.checksum(number) {
                match self.file.read_at(number * BLOCK_BYTES, &mut block) {
                    Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Err(mismatch_error(number)),
                    read => read?,
                }
                if crc32c(&block) != before {
                    return Err(mismatch_error(number));
                }
            }
        }
        Ok((end < known).then_some(end))
    }
}

fn checksum_of(checksums: &[Option<u32>], number: u64) -> Option<u32> {
    checksums.get(number as usize).copied().flatten()
}

fn set_checksum(checksums: &mut Vec<Option<u32>>, number: u64, sum: Option<u32>) {
    let at = number as usize;
    if checksums.len() <= at {
        checksums.resize(at + 1, None);
    }
    checksums[at] = sum;
}

/// Returns the complete blocks within `bytes`, which starts at file offset `offset`.
fn whole_blocks(offset: u64, bytes: &[u8]) -> impl Iterator<Item = (u64, &[u8])> {
    let first = offset.div_ceil(BLOCK_BYTES);
    let skipped = ((first * BLOCK_BYTES - offset) as usize).min(bytes.len());
    (first..).zip(bytes[skipped..].chunks_exact(BLOCK))
}

fn mismatch_error(number: u64) -> io::Error {
    let text = format!("checksum mismatch in the block at byte {}", number * BLOCK_BYTES);
    io::Error::new(io::ErrorKind::InvalidData, text)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{FaultDisk, SplitMix64};
    use restante_runtime::{Disk, OpenMode};

    #[test]
    fn detects_every_changed_byte_without_false_positives() {
        let disk = FaultDisk::new();
        let file = disk.open("x", OpenMode::Create).unwrap();
        let blocks = ChecksummedFile::new(file.clone());
        let mut rng = SplitMix64(3);
        blocks.set_len(10 * BLOCK_BYTES).unwrap();
        blocks.read(0, &mut [0; 10 * BLOCK]).unwrap();
        for _ in 0..500 {
            let offset = rng.below(9 * BLOCK_BYTES);
            let length = rng.below((10 * BLOCK_BYTES - offset).min(3 * BLOCK_BYTES));
            let data: Vec<u8> = (0..length).map(|_| rng.next() as u8).collect();
            blocks.write(offset, &data).unwrap();
            let mut back = vec![0; length as usize];
            blocks.read(offset, &mut back).unwrap();
            assert_eq!(back, data);
        }
        assert_eq!(blocks.scrub(0, 100).unwrap(), None);
        let mut steps = 0;
        let mut next = Some(0);
        while let Some(number) = next {
            next = blocks.scrub(number, 3).unwrap();
            steps += 1;
        }
        assert_eq!(steps, 4);
        for at in (0..10 * BLOCK_BYTES).step_by(97) {
            let mut byte = [0];
            file.read_at(at, &mut byte).unwrap();
            file.write_at(at, &[byte[0] ^ 8]).unwrap();
            let number = at / BLOCK_BYTES;
            assert_eq!(blocks.scrub(number, 1).unwrap_err().kind(), io::ErrorKind::InvalidData, "byte {at}");
            assert!(blocks.read(number * BLOCK_BYTES, &mut [0; BLOCK]).is_err(), "byte {at}");
            assert!(blocks.write(number * BLOCK_BYTES + 1, &[1]).is_err(), "byte {at}");
            file.write_at(at, &byte).unwrap();
            blocks.scrub(0, 10).unwrap();
        }
        file.set_len(9 * BLOCK_BYTES + 1).unwrap();
        assert!(blocks.scrub(0, 10).is_err(), "the file was truncated");
        blocks.set_len(4 * BLOCK_BYTES).unwrap();
        blocks.scrub(0, 10).unwrap();
    }
}
