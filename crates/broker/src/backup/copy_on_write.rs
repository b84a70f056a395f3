//! A copy-on-write view of a data directory.
//!
//! Opening a WAL or checkpoint repairs it, increments the boot counter and preallocates files. None of that may touch
//! the last surviving copy of a cluster's data. Writes therefore go block by block to a scratch file, and unmodified
//! blocks are read from the original.

use std::any::Any;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::{Mutex, MutexGuard};

use restante_runtime::{Disk, File, OpenMode};

const BLOCK_BYTES: u64 = 4096;

/// A [`Disk`] that reads from a directory and redirects all writes to a scratch file.
#[derive(Debug)]
pub struct CopyOnWriteDisk {
    original: Arc<dyn Disk>,
    scratch: Arc<Scratch>,
    /// Files that were opened, created or renamed. `None` marks a removed name.
    files: Mutex<BTreeMap<String, Option<Arc<OverlayFile>>>>,
}

/// Backing storage for modified blocks.
#[derive(Debug)]
struct Scratch {
    disk: Arc<dyn Disk>,
    file: Arc<dyn File>,
    end: AtomicU64,
}

impl CopyOnWriteDisk {
    /// Creates an overlay over `original`. The scratch file `name` is created on `scratch` and unlinked at once, so it
    /// disappears however the process exits. Blocks.
    ///
    /// # Errors
    /// [`io::ErrorKind::AlreadyExists`] if `name` exists, or any other I/O error.
    pub fn new(original: Arc<dyn Disk>, scratch: Arc<dyn Disk>, name: &str) -> io::Result<Self> {
        let file = scratch.open(name, OpenMode::CreateNew)?;
        scratch.remove(name)?;
        let scratch = Arc::new(Scratch { disk: scratch, file, end: AtomicU64::new(0) });
        Ok(Self { original, scratch, files: Mutex::default() })
    }

    fn find(&self, path: &str) -> io::Result<Option<Arc<OverlayFile>>> {
        let mut files = self.files.lock();
        if let Some(known) = files.get(path) {
            return Ok(known.clone());
        }
        // A directory can have thousands of message segments, so close the files that can simply be opened again.
        files.retain(|path, file| {
            !file.as_ref().is_some_and(|file| Arc::strong_count(file) == 1 && file.is_same_as(path))
        });
        match self.original.open(path, OpenMode::Existing) {
            Ok(original) => {
                let mut file = OverlayFile::new(Some(original), self.scratch.clone())?;
                file.written.get_mut().same_as = Some(path.to_owned());
                let file = Arc::new(file);
                files.insert(path.to_owned(), Some(file.clone()));
                Ok(Some(file))
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn existing(&self, path: &str) -> io::Result<Arc<OverlayFile>> {
        self.find(path)?.ok_or_else(|| io::ErrorKind::NotFound.into())
    }
}

impl Disk for CopyOnWriteDisk {
    fn open(&self, path: &str, mode: OpenMode) -> io::Result<Arc<dyn File>> {
        match (self.find(path)?, mode) {
            (Some(_), OpenMode::CreateNew) => Err(io::ErrorKind::AlreadyExists.into()),
            (Some(file), _) => Ok(file),
            (None, OpenMode::Existing) => Err(io::ErrorKind::NotFound.into()),
            (None, _) => {
                let file = Arc::new(OverlayFile::new(None, self.scratch.clone())?);
                self.files.lock().insert(path.to_owned(), Some(file.clone()));
                Ok(file)
            }
        }
    }

    fn list(&self, path: &str) -> io::Result<Vec<String>> {
        let mut names: BTreeSet<String> = self.original.list(path)?.into_iter().collect();
        let prefix = if path.is_empty() { String::new() } else { format!("{path}/") };
        for (name, file) in &*self.files.lock() {
            let Some(name) = name.strip_prefix(&prefix) else { continue };
            match (name.split_once('/'), file) {
                (None, None) => drop(names.remove(name)),
                (None, Some(_)) => drop(names.insert(name.to_owned())),
                (Some((directory, _)), Some(_)) => drop(names.insert(directory.to_owned())),
                (Some(_), None) => {}
            }
        }
        Ok(names.into_iter().collect())
    }

    fn create_directory(&self, _path: &str) -> io::Result<()> {
        Ok(())
    }

    /// Renames a file. Directories are not supported.
    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let file = self.existing(from)?;
        let mut files = self.files.lock();
        files.insert(from.to_owned(), None);
        files.insert(to.to_owned(), Some(file));
        Ok(())
    }

    fn rename_new(&self, from: &str, to: &str) -> io::Result<()> {
        match self.find(to)? {
            Some(_) => Err(io::ErrorKind::AlreadyExists.into()),
            None => self.rename(from, to),
        }
    }

    fn remove(&self, path: &str) -> io::Result<()> {
        self.existing(path)?;
        self.files.lock().insert(path.to_owned(), None);
        Ok(())
    }

    fn sync_directory(&self, _path: &str) -> io::Result<()> {
        Ok(())
    }

    fn lock(&self) -> io::Result<Box<dyn Any + Send + Sync>> {
        self.original.lock()
    }

    fn free_bytes(&self) -> io::Result<u64> {
        self.scratch.disk.free_bytes()
    }

    fn describe(&self) -> String {
        self.original.describe()
    }
}

/// A file whose modified blocks are stored in the scratch file.
#[derive(Debug)]
struct OverlayFile {
    original: Option<Arc<dyn File>>,
    scratch: Arc<Scratch>,
    written: Mutex<Overlay>,
}

#[derive(Debug)]
struct Overlay {
    /// The file's length.
    bytes: u64,
    /// Length of the prefix of the original that is still visible after truncations.
    original_bytes: u64,
    /// Maps each modified block's number to its offset in the scratch file.
    blocks: BTreeMap<u64, u64>,
    /// The path of the original, until the file is modified.
    same_as: Option<String>,
}

impl OverlayFile {
    fn new(original: Option<Arc<dyn File>>, scratch: Arc<Scratch>) -> io::Result<Self> {
        let bytes = match &original {
            Some(file) => file.len()?,
            None => 0,
        };
        let written = Mutex::new(Overlay { bytes, original_bytes: bytes, blocks: BTreeMap::new(), same_as: None });
        Ok(Self { original, scratch, written })
    }

    /// Returns whether this is the unmodified original at `path`.
    fn is_same_as(&self, path: &str) -> bool {
        self.written.lock().same_as.as_deref() == Some(path)
    }

    /// Locks the overlay in order to change it.
    fn modify(&self) -> MutexGuard<'_, Overlay> {
        let mut written = self.written.lock();
        written.same_as = None;
        written
    }

    /// Reads a range, filling unwritten parts with zeros.
    fn read(&self, written: &Overlay, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        let there = written.original_bytes.saturating_sub(offset).min(buffer.len() as u64) as usize;
        if let Some(original) = self.original.as_ref().filter(|_| there > 0) {
            read_lossy(&**original, offset, &mut buffer[..there]);
        }
        buffer[there..].fill(0);
        let end = offset + buffer.len() as u64;
        for (number, scratch_offset) in written.blocks.range(offset / BLOCK_BYTES..end.div_ceil(BLOCK_BYTES)) {
            let start = number * BLOCK_BYTES;
            let from = offset.max(start);
            let to = end.min(start + BLOCK_BYTES);
            let part = &mut buffer[(from - offset) as usize..(to - offset) as usize];
            self.scratch.file.read_at(scratch_offset + (from - start), part)?;
        }
        Ok(())
    }
}

/// Reads a range, filling unreadable blocks with `0xff`. Checksums then flag just those blocks, and the rest stays
/// usable.
fn read_lossy(file: &dyn File, offset: u64, buffer: &mut [u8]) {
    if file.read_at(offset, buffer).is_ok() {
        return;
    }
    let mut done = 0;
    while done < buffer.len() {
        let at = offset + done as u64;
        let length = ((BLOCK_BYTES - at % BLOCK_BYTES) as usize).min(buffer.len() - done);
        let block = &mut buffer[done..done + length];
        if file.read_at(at, block).is_err() {
            block.fill(0xff);
        }
        done += length;
    }
}

impl File for OverlayFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.written.lock().bytes)
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        let written = self.written.lock();
        if offset + buffer.len() as u64 > written.bytes {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        self.read(&written, offset, buffer)
    }

    fn evict_cache(&self, offset: u64, bytes: u64) {
        if let Some(original) = &self.original {
            original.evict_cache(offset, bytes);
        }
    }

    fn prefetch(&self, offset: u64, bytes: u64) {
        if let Some(original) = &self.original {
            original.prefetch(offset, bytes);
        }
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        if bytes.is_empty() {
            return Ok(());
        }
        let mut written = self.modify();
        let end = offset + bytes.len() as u64;
        for number in offset / BLOCK_BYTES..end.div_ceil(BLOCK_BYTES) {
            let start = number * BLOCK_BYTES;
            let from = offset.max(start);
            let to = end.min(start + BLOCK_BYTES);
            let mut block = [0; BLOCK_BYTES as usize];
            if to - from < BLOCK_BYTES {
                self.read(&written, start, &mut block)?;
            }
            block[(from - start) as usize..(to - start) as usize]
                .copy_from_slice(&bytes[(from - offset) as usize..(to - offset) as usize]);
            let scratch_offset = match written.blocks.get(&number) {
                Some(scratch_offset) => *scratch_offset,
                None => self.scratch.end.fetch_add(BLOCK_BYTES, Ordering::Relaxed),
            };
            self.scratch.file.write_at(scratch_offset, &block)?;
            written.blocks.insert(number, scratch_offset);
        }
        written.bytes = written.bytes.max(end);
        Ok(())
    }

    /// Only extends the length: unwritten zeros need no storage.
    fn allocate(&self, bytes: u64) -> io::Result<()> {
        let mut written = self.modify();
        written.bytes = written.bytes.max(bytes);
        Ok(())
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        let mut written = self.modify();
        if bytes < written.bytes {
            // A truncated range must read as zeros if the file grows again.
            written.original_bytes = written.original_bytes.min(bytes);
            drop(written.blocks.split_off(&bytes.div_ceil(BLOCK_BYTES)));
            if let Some(scratch_offset) = written.blocks.get(&(bytes / BLOCK_BYTES)) {
                let within = bytes % BLOCK_BYTES;
                let zeros = [0; BLOCK_BYTES as usize];
                self.scratch.file.write_at(scratch_offset + within, &zeros[within as usize..])?;
            }
        }
        written.bytes = bytes;
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use restante_storage::testing::{FaultDisk, SplitMix64};

    /// A file with an unreadable range.
    #[derive(Debug)]
    struct BadSectorFile {
        file: Arc<dyn File>,
        unreadable: std::ops::Range<u64>,
    }

    impl File for BadSectorFile {
        fn len(&self) -> io::Result<u64> {
            self.file.len()
        }

        fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
            if offset < self.unreadable.end && offset + buffer.len() as u64 > self.unreadable.start {
                return Err(io::Error::other("input/output error"));
            }
            self.file.read_at(offset, buffer)
        }

        fn write_at(&self, _: u64, _: &[u8]) -> io::Result<()> {
            panic!("the original is read-only")
        }

        fn set_len(&self, _: u64) -> io::Result<()> {
            panic!("the original is read-only")
        }

        fn sync(&self) -> io::Result<()> {
            panic!("the original is read-only")
        }
    }

    #[test]
    fn unreadable_sector_affects_only_its_block() {
        let disk = FaultDisk::new();
        let file = disk.open("a", OpenMode::Create).unwrap();
        let scratch = disk.open("b", OpenMode::Create).unwrap();
        file.write_at(0, &[7; 20_000]).unwrap();
        let scratch = Scratch { disk: Arc::new(disk), file: scratch, end: AtomicU64::new(0) };
        let faulty = Arc::new(BadSectorFile { file, unreadable: 9216..9728 });
        let overlay = OverlayFile::new(Some(faulty), Arc::new(scratch)).unwrap();
        let mut expected = vec![7; 20_000];
        expected[8192..12_288].fill(0xff);
        let mut read = vec![0; 20_000];
        overlay.read_at(0, &mut read).unwrap();
        assert!(read == expected);
        overlay.read_at(9000, &mut read[..5000]).unwrap();
        assert!(read[..5000] == expected[9000..14_000]);
        // Overwriting the block makes it readable.
        overlay.write_at(8192, &[1; 4096]).unwrap();
        expected[8192..12_288].fill(1);
        overlay.read_at(0, &mut read).unwrap();
        assert!(read == expected);
    }

    #[test]
    fn unmodified_files_do_not_stay_open() {
        let files: BTreeMap<String, Vec<u8>> = (0..100).map(|number| (number.to_string(), vec![1])).collect();
        let disk = CopyOnWriteDisk::new(Arc::new(FaultDisk::with(&files)), Arc::new(FaultDisk::new()), "s").unwrap();
        for name in files.keys() {
            disk.open(name, OpenMode::Existing).unwrap();
        }
        assert_eq!(disk.files.lock().len(), 1);
    }

    /// An operation's comparable result: bytes read and directory listings.
    type OpResult = Result<(Vec<u8>, Vec<String>), io::ErrorKind>;

    #[test]
    fn overlay_behaves_like_a_copy_and_preserves_original() {
        let bytes = |length: usize| (0..length).map(|at| at as u8 | 1).collect::<Vec<u8>>();
        let files = [("a", bytes(10_000)), ("log/b", bytes(4096)), ("log/c", bytes(1))];
        let files: BTreeMap<String, Vec<u8>> =
            files.into_iter().map(|(name, bytes)| (name.to_owned(), bytes)).collect();
        let original = FaultDisk::with(&files);
        let scratch_disk = FaultDisk::new();
        let disk = CopyOnWriteDisk::new(Arc::new(original.clone()), Arc::new(scratch_disk.clone()), "scratch").unwrap();
        assert!(scratch_disk.files().is_empty(), "the scratch file is unlinked");
        let copy = FaultDisk::with(&files);
        let mut rng = SplitMix64(11);
        let mut successes = 0;
        for step in 0..3000 {
            let names = ["a", "log/b", "log/c", "d", "log/e"];
            let name = names[rng.below(5) as usize];
            let to = names[rng.below(5) as usize];
            let offset = rng.below(15_000);
            let length = 1 + rng.below(9000);
            let kind = rng.below(12);
            let run = |disk: &dyn Disk| -> io::Result<(Vec<u8>, Vec<String>)> {
                let mut read = Vec::new();
                match kind {
                    0 => disk.remove(name)?,
                    1 => disk.rename(name, to)?,
                    2 => disk.rename_new(name, to)?,
                    3 => drop(disk.open(name, OpenMode::CreateNew)?),
                    4 => disk.open(name, OpenMode::Create)?.set_len(offset)?,
                    5 => disk.open(name, OpenMode::Existing)?.allocate(offset)?,
                    6..9 => disk.open(name, OpenMode::Create)?.write_at(offset, &vec![step as u8; length as usize])?,
                    _ => {
                        read = vec![0; length as usize];
                        disk.open(name, OpenMode::Existing)?.read_at(offset / 2, &mut read)?;
                    }
                }
                Ok((read, [disk.list("")?, disk.list("log")?].concat()))
            };
            let [actual, there]: [OpResult; 2] =
                [run(&disk), run(&copy)].map(|result| result.map_err(|error| error.kind()));
            successes += usize::from(actual.is_ok());
            assert_eq!(actual, there, "step {step}, kind {kind}: {name}, {to}, {offset}, {length}");
        }
        assert!(successes > 1000, "{successes}");
        for (name, bytes) in copy.files() {
            let file = disk.open(&name, OpenMode::Existing).unwrap();
            let mut read = vec![0; file.len().unwrap() as usize];
            file.read_at(0, &mut read).unwrap();
            assert!(read == bytes, "{name}");
        }
        assert_eq!(original.files(), files);
    }
}
