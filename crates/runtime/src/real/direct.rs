//! Appends with `O_DIRECT`.
//!
//! The WAL is synced immediately and rarely read, so the page cache does not help it. Managing those pages cost about a
//! tenth of a loaded cluster's CPU time.

use std::io;
use std::ops::Range;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::FileExt as _;

use memmap2::{Advice, MmapMut};
use parking_lot::Mutex;
use rustix::fs::{AtFlags, Mode, OFlags, StatxFlags};

use super::{RealFile, path_error};
use crate::File;

/// Writes are whole blocks of this size, to avoid read-modify-write cycles on the device.
const BLOCK_BYTES: usize = 4096;
/// Maximum size of one direct write. It is the size of a huge page on systems with 4 KiB pages.
const BUFFER_BYTES: usize = 2 << 20;

/// The handle returned by [`File::appender`]. Only writes are direct.
#[derive(Debug)]
pub(super) struct DirectFile {
    buffered: RealFile,
    direct: std::fs::File,
    last: Mutex<WriteBuffer>,
}

/// The most recent write. The next one usually starts in its last block.
#[derive(Debug)]
struct WriteBuffer {
    memory: HugePage,
    /// The file range that `memory` holds.
    range: Range<u64>,
}

/// [`BUFFER_BYTES`] of memory that is physically contiguous, if the kernel can provide that.
///
/// The device reads a direct write from the caller's memory, and each scattered page is a separate piece of the request.
/// On a virtual disk, large writes from one huge page were up to twice as fast.
#[derive(Debug)]
struct HugePage(MmapMut);

impl HugePage {
    fn new() -> io::Result<Self> {
        // Twice the size contains an aligned range. The rest is never touched, so it takes no memory.
        let mapping = MmapMut::map_anon(2 * BUFFER_BYTES)?;
        // Without transparent huge pages, ordinary ones work too.
        let _ = mapping.advise(Advice::HugePage);
        Ok(Self(mapping))
    }

    fn bytes(&mut self) -> &mut [u8] {
        let aligned = self.0.as_ptr().addr().wrapping_neg() % BUFFER_BYTES;
        &mut self.0[aligned..][..BUFFER_BYTES]
    }
}

impl DirectFile {
    /// Reopens a file for direct I/O through its descriptor, since it may have been renamed.
    pub(super) fn reopen(file: &RealFile) -> io::Result<Self> {
        // Some file systems accept `O_DIRECT` but still use the cache, at extra cost. They report no alignment.
        let stat = rustix::fs::statx(&file.file, "", AtFlags::EMPTY_PATH, StatxFlags::DIOALIGN | StatxFlags::SIZE)?;
        let fits = |alignment: u32| (1..=BLOCK_BYTES as u32).contains(&alignment);
        if !fits(stat.stx_dio_offset_align) || !fits(stat.stx_dio_mem_align) || stat.stx_size % BLOCK_BYTES as u64 != 0
        {
            return Err(io::ErrorKind::Unsupported.into());
        }
        // Keep the access mode, so that a read-only handle stays read-only.
        let access = rustix::fs::fcntl_getfl(&file.file)? & OFlags::RWMODE;
        let same = format!("/proc/self/fd/{}", file.file.as_raw_fd());
        Ok(Self {
            buffered: RealFile { file: file.file.try_clone()?, path: file.path.clone() },
            direct: rustix::fs::open(same, access | OFlags::DIRECT | OFlags::CLOEXEC, Mode::empty())?.into(),
            last: Mutex::new(WriteBuffer { memory: HugePage::new()?, range: 0..0 }),
        })
    }
}

impl File for DirectFile {
    fn len(&self) -> io::Result<u64> {
        self.buffered.len()
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.buffered.read_at(offset, buffer)
    }

    fn write_at(&self, mut offset: u64, mut bytes: &[u8]) -> io::Result<()> {
        let WriteBuffer { memory, range } = &mut *self.last.lock();
        let memory = memory.bytes();
        while !bytes.is_empty() {
            let before = (offset % BLOCK_BYTES as u64) as usize;
            let start = offset - before as u64;
            // Invalidate the buffer first, in case the write fails.
            let cached = std::mem::take(range);
            if cached.contains(&start) {
                let at = (start - cached.start) as usize;
                memory.copy_within(at..at + before, 0);
            } else {
                self.buffered.read_at(start, &mut memory[..before])?;
            }
            let (piece, rest) = bytes.split_at(bytes.len().min(BUFFER_BYTES - before));
            let end = before + piece.len();
            let blocks = &mut memory[..end.next_multiple_of(BLOCK_BYTES)];
            blocks[before..end].copy_from_slice(piece);
            blocks[end..].fill(0);
            self.direct.write_all_at(blocks, start).map_err(|error| path_error(error, "write", &self.buffered.path))?;
            *range = start..start + blocks.len() as u64;
            offset += piece.len() as u64;
            bytes = rest;
        }
        Ok(())
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        self.last.lock().range = 0..0;
        self.buffered.set_len(bytes)
    }

    /// Direct writes still need a sync, for the device's cache and the file system's metadata.
    fn sync(&self) -> io::Result<()> {
        self.buffered.sync()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use proptest::prelude::*;

    use super::*;
    use crate::{Disk as _, OpenMode, RealDisk};

    /// A zero-filled file with a short prefix, and its appender. `None` if direct I/O is unsupported.
    fn file_of(bytes: usize) -> Option<(Arc<dyn File>, Arc<dyn File>)> {
        let directory = tempfile::tempdir().unwrap();
        let file = RealDisk::new(directory.path()).unwrap().open("a", OpenMode::CreateNew).unwrap();
        file.allocate(bytes as u64).unwrap();
        file.write_at(0, b"there").unwrap();
        let stat =
            rustix::fs::statx(rustix::fs::CWD, directory.path().join("a"), AtFlags::empty(), StatxFlags::DIOALIGN);
        if !stat.is_ok_and(|stat| stat.stx_dio_offset_align > 0) {
            eprintln!("skipped: this file system has no direct writes");
            return None;
        }
        Some((file.clone(), file.appender().expect("the file system has direct writes")))
    }

    fn length() -> impl Strategy<Value = usize> {
        prop_oneof![
            1..2 * BLOCK_BYTES,
            (1..20_usize).prop_map(|sectors| sectors * 512),
            BUFFER_BYTES - BLOCK_BYTES..BUFFER_BYTES + BLOCK_BYTES
        ]
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(24))]

        /// Writes like the WAL: with zero padding ahead, and occasional rollbacks.
        #[test]
        fn direct_writes_are_visible_to_buffered_reads(
            writes in prop::collection::vec((length(), prop_oneof![Just(0), length()], prop::bool::weighted(0.2)), 1..6),
        ) {
            let mut expected = vec![0; 8 * BUFFER_BYTES];
            let Some((file, appender)) = file_of(expected.len()) else { return Ok(()) };
            expected[..5].copy_from_slice(b"there");
            let mut at = 5;
            for (bytes, ahead, is_rolled_back) in writes {
                let mut written: Vec<u8> = (at..at + bytes).map(|range| (1 + range % 251) as u8).collect();
                written.resize(bytes + ahead, 0);
                appender.write_at(at as u64, &written).unwrap();
                if is_rolled_back {
                    appender.write_at(at as u64, &vec![0; written.len()]).unwrap();
                } else {
                    expected[at..][..written.len()].copy_from_slice(&written);
                    at += bytes;
                }
                // This read also loads the whole file into the page cache before the next direct write.
                let mut found = vec![1; expected.len()];
                file.read_at(0, &mut found).unwrap();
                prop_assert!(found == expected, "after {bytes} bytes up to {at}");
            }
            prop_assert_eq!(file.len().unwrap(), expected.len() as u64);
        }
    }

    #[test]
    fn buffer_is_aligned_like_a_huge_page() {
        let mut page = HugePage::new().unwrap();
        assert_eq!((page.bytes().as_ptr().addr() % BUFFER_BYTES, page.bytes().len()), (0, BUFFER_BYTES));
    }

    #[test]
    fn concurrent_reads_see_completed_writes() {
        const SECTORS: usize = 400;
        let Some((file, appender)) = file_of(2 * SECTORS * 512) else { return };
        let written = AtomicUsize::new(1);
        std::thread::scope(|scope| {
            let writer = scope.spawn(|| {
                for sector in 1..SECTORS {
                    appender.write_at(sector as u64 * 512, &[7; 512]).unwrap();
                    written.store(sector + 1, Ordering::Release);
                }
            });
            while !writer.is_finished() {
                let sectors = written.load(Ordering::Acquire);
                let mut found = vec![0; (sectors + 16) * 512];
                file.read_at(0, &mut found).unwrap();
                assert!(found[512..sectors * 512].iter().all(|byte| *byte == 7), "of {sectors} sectors");
            }
        });
    }

    #[test]
    fn no_direct_writes_to_read_only_or_unaligned_files() {
        let directory = tempfile::tempdir().unwrap();
        let file = RealDisk::new(directory.path()).unwrap().open("a", OpenMode::CreateNew).unwrap();
        file.allocate(512).unwrap();
        assert!(file.appender().is_none());
        file.allocate(BLOCK_BYTES as u64).unwrap();
        let file = RealDisk::read_only(directory.path()).unwrap().open("a", OpenMode::Existing).unwrap();
        assert!(file.appender().unwrap_or(file).write_at(0, &[1; BLOCK_BYTES]).is_err());
    }
}
