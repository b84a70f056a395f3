//! Appending past the system's cache (`O_DIRECT`), as the logs of TigerBeetle and Redpanda do.
//!
//! What is synced at once and hardly ever read has no use for the cache. To find pages for it, clear them and write
//! them back took a tenth of the processor time of a loaded cluster.

use std::io;
use std::ops::Range;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::FileExt as _;

use parking_lot::Mutex;
use rustix::fs::{AtFlags, Mode, OFlags, StatxFlags};

use super::{RealFile, on};
use crate::File;

/// Only whole blocks are written, as the cache would: of less, a disk has to read the rest first.
const BLOCK: usize = 4096;
/// So many bytes are written at once, at most.
const PIECE: usize = 1 << 20;

/// See [`File::appender`]. All but writing is done the usual way.
#[derive(Debug)]
pub(super) struct DirectFile {
    usual: RealFile,
    direct: std::fs::File,
    last: Mutex<Piece>,
}

/// What was written last. The next write begins in it, as a rule.
#[derive(Debug)]
struct Piece {
    /// Its bytes, from the first address on that is a multiple of [`BLOCK`].
    memory: Vec<u8>,
    /// Where in the file they are.
    place: Range<u64>,
}

impl DirectFile {
    /// Opens the same file once more, by its descriptor: it may have another name by now.
    pub(super) fn of(file: &RealFile) -> io::Result<Self> {
        // Some file systems take the flag and then go through the cache, at a higher cost. They name no alignment.
        let stat = rustix::fs::statx(&file.file, "", AtFlags::EMPTY_PATH, StatxFlags::DIOALIGN | StatxFlags::SIZE)?;
        let fits = |alignment: u32| (1..=BLOCK as u32).contains(&alignment);
        if !fits(stat.stx_dio_offset_align) || !fits(stat.stx_dio_mem_align) || stat.stx_size % BLOCK as u64 != 0 {
            return Err(io::ErrorKind::Unsupported.into());
        }
        // Whoever may only read it gains no more by this.
        let access = rustix::fs::fcntl_getfl(&file.file)? & OFlags::RWMODE;
        let same = format!("/proc/self/fd/{}", file.file.as_raw_fd());
        Ok(Self {
            usual: RealFile { file: file.file.try_clone()?, path: file.path.clone() },
            direct: rustix::fs::open(same, access | OFlags::DIRECT | OFlags::CLOEXEC, Mode::empty())?.into(),
            last: Mutex::new(Piece { memory: vec![0; PIECE + BLOCK], place: 0..0 }),
        })
    }
}

impl File for DirectFile {
    fn len(&self) -> io::Result<u64> {
        self.usual.len()
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.usual.read_at(offset, buffer)
    }

    fn write_at(&self, mut offset: u64, mut bytes: &[u8]) -> io::Result<()> {
        let Piece { memory, place } = &mut *self.last.lock();
        let aligned = memory.as_ptr().addr().wrapping_neg() % BLOCK;
        let memory = &mut memory[aligned..][..PIECE];
        while !bytes.is_empty() {
            let before = (offset % BLOCK as u64) as usize;
            let start = offset - before as u64;
            // Nothing is known of it if this fails.
            let known = std::mem::take(place);
            if known.contains(&start) {
                let at = (start - known.start) as usize;
                memory.copy_within(at..at + before, 0);
            } else {
                self.usual.read_at(start, &mut memory[..before])?;
            }
            let (piece, rest) = bytes.split_at(bytes.len().min(PIECE - before));
            let end = before + piece.len();
            let blocks = &mut memory[..end.next_multiple_of(BLOCK)];
            blocks[before..end].copy_from_slice(piece);
            blocks[end..].fill(0);
            self.direct.write_all_at(blocks, start).map_err(|error| on(error, "write", &self.usual.path))?;
            *place = start..start + blocks.len() as u64;
            (offset, bytes) = (offset + piece.len() as u64, rest);
        }
        Ok(())
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        self.last.lock().place = 0..0;
        self.usual.set_len(bytes)
    }

    /// The device has a cache of its own, and the file system has to note which blocks were written.
    fn sync(&self) -> io::Result<()> {
        self.usual.sync()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use proptest::prelude::*;

    use super::*;
    use crate::{Disk as _, OpenMode, RealDisk};

    /// A file of zeros behind a few bytes, and its appender, unless the file system has no direct writes.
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
        prop_oneof![1..2 * BLOCK, (1..20_usize).prop_map(|sectors| sectors * 512), PIECE - BLOCK..PIECE + BLOCK]
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(24))]

        /// As the log does it: with zeros ahead, and some taken back.
        #[test]
        fn what_is_appended_is_read_the_usual_way(
            writes in prop::collection::vec((length(), prop_oneof![Just(0), length()], prop::bool::weighted(0.2)), 1..6),
        ) {
            let mut expected = vec![0; 8 * PIECE];
            let Some((file, appender)) = file_of(expected.len()) else { return Ok(()) };
            expected[..5].copy_from_slice(b"there");
            let mut at = 5;
            for (bytes, ahead, is_taken_back) in writes {
                let mut written: Vec<u8> = (at..at + bytes).map(|place| (1 + place % 251) as u8).collect();
                written.resize(bytes + ahead, 0);
                appender.write_at(at as u64, &written).unwrap();
                if is_taken_back {
                    appender.write_at(at as u64, &vec![0; written.len()]).unwrap();
                } else {
                    expected[at..][..written.len()].copy_from_slice(&written);
                    at += bytes;
                }
                // Which also puts all of it into the cache, before the next write.
                let mut found = vec![1; expected.len()];
                file.read_at(0, &mut found).unwrap();
                prop_assert!(found == expected, "after {bytes} bytes up to {at}");
            }
            prop_assert_eq!(file.len().unwrap(), expected.len() as u64);
        }
    }

    #[test]
    fn who_reads_meanwhile_finds_all_that_was_written() {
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
    fn neither_what_is_only_read_nor_what_would_grow_is_written_directly() {
        let directory = tempfile::tempdir().unwrap();
        let file = RealDisk::new(directory.path()).unwrap().open("a", OpenMode::CreateNew).unwrap();
        file.allocate(512).unwrap();
        assert!(file.appender().is_none());
        file.allocate(BLOCK as u64).unwrap();
        let file = RealDisk::read_only(directory.path()).unwrap().open("a", OpenMode::Existing).unwrap();
        assert!(file.appender().unwrap_or(file).write_at(0, &[1; BLOCK]).is_err());
    }
}
