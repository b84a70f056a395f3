//! A data directory that stays as it is, whatever is written to it.
//!
//! Opening a log or a checkpoint repairs it, counts another life and makes files ahead of need. Nothing of that may
//! happen to a directory that is all that is left of a cluster. So what is written goes to a scratch file elsewhere,
//! block by block, and is read back from there. All else is read from the original, and nothing has to be copied.

use std::any::Any;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

use restante_runtime::{Disk, File, OpenMode};

const BLOCK_BYTES: u64 = 4096;

/// See the module.
#[derive(Debug)]
pub struct Untouched {
    original: Arc<dyn Disk>,
    scratch: Arc<Scratch>,
    /// Those that were opened, made or moved; `None`: nothing has that name any more.
    files: Mutex<BTreeMap<String, Option<Arc<Layered>>>>,
}

/// Where the blocks are that were written.
#[derive(Debug)]
struct Scratch {
    disk: Arc<dyn Disk>,
    file: Arc<dyn File>,
    end: AtomicU64,
}

impl Untouched {
    /// The directory `original`, which is only read. What is written goes to a new file on the disk `scratch`. That has
    /// its name for a moment only: it is gone with this value, and with the process, however that ends. Blocks.
    ///
    /// # Errors
    /// [`io::ErrorKind::AlreadyExists`] if something has that name; the disk's.
    pub fn new(original: Arc<dyn Disk>, scratch: Arc<dyn Disk>, name: &str) -> io::Result<Self> {
        let file = scratch.open(name, OpenMode::CreateNew)?;
        scratch.remove(name)?;
        let scratch = Arc::new(Scratch { disk: scratch, file, end: AtomicU64::new(0) });
        Ok(Self { original, scratch, files: Mutex::default() })
    }

    fn find(&self, path: &str) -> io::Result<Option<Arc<Layered>>> {
        let mut files = self.files.lock();
        if let Some(known) = files.get(path) {
            return Ok(known.clone());
        }
        match self.original.open(path, OpenMode::Existing) {
            Ok(original) => {
                let file = Arc::new(Layered::new(Some(original), self.scratch.clone())?);
                files.insert(path.to_owned(), Some(file.clone()));
                Ok(Some(file))
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn existing(&self, path: &str) -> io::Result<Arc<Layered>> {
        self.find(path)?.ok_or_else(|| io::ErrorKind::NotFound.into())
    }
}

impl Disk for Untouched {
    fn open(&self, path: &str, mode: OpenMode) -> io::Result<Arc<dyn File>> {
        match (self.find(path)?, mode) {
            (Some(_), OpenMode::CreateNew) => Err(io::ErrorKind::AlreadyExists.into()),
            (Some(file), _) => Ok(file),
            (None, OpenMode::Existing) => Err(io::ErrorKind::NotFound.into()),
            (None, _) => {
                let file = Arc::new(Layered::new(None, self.scratch.clone())?);
                self.files.lock().insert(path.to_owned(), Some(file.clone()));
                Ok(file)
            }
        }
    }

    fn list(&self, path: &str) -> io::Result<Vec<String>> {
        let mut names: BTreeSet<String> = self.original.list(path)?.into_iter().collect();
        let above = if path.is_empty() { String::new() } else { format!("{path}/") };
        for (name, file) in &*self.files.lock() {
            let Some(name) = name.strip_prefix(&above) else { continue };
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

    /// Moves a file. Directories stay where they are.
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

/// A file of which some blocks were written.
#[derive(Debug)]
struct Layered {
    original: Option<Arc<dyn File>>,
    scratch: Arc<Scratch>,
    written: Mutex<Written>,
}

#[derive(Debug)]
struct Written {
    /// The file's length.
    bytes: u64,
    /// So much of the original still counts: the rest was cut off once.
    original: u64,
    /// Blocks by their numbers, and where they are in the scratch file.
    blocks: BTreeMap<u64, u64>,
}

impl Layered {
    fn new(original: Option<Arc<dyn File>>, scratch: Arc<Scratch>) -> io::Result<Self> {
        let bytes = match &original {
            Some(file) => file.len()?,
            None => 0,
        };
        let written = Mutex::new(Written { bytes, original: bytes, blocks: BTreeMap::new() });
        Ok(Self { original, scratch, written })
    }

    /// Reads what is there; where nothing is, zeros.
    fn read(&self, written: &Written, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        let there = written.original.saturating_sub(offset).min(buffer.len() as u64) as usize;
        if let Some(original) = self.original.as_ref().filter(|_| there > 0) {
            read_readable(&**original, offset, &mut buffer[..there]);
        }
        buffer[there..].fill(0);
        let end = offset + buffer.len() as u64;
        for (number, place) in written.blocks.range(offset / BLOCK_BYTES..end.div_ceil(BLOCK_BYTES)) {
            let start = number * BLOCK_BYTES;
            let (from, to) = (offset.max(start), end.min(start + BLOCK_BYTES));
            let part = &mut buffer[(from - offset) as usize..(to - offset) as usize];
            self.scratch.file.read_at(place + (from - start), part)?;
        }
        Ok(())
    }
}

/// Reads a file. What the disk does not give back reads as something that nobody wrote: checksums then say that it is damaged,
/// and where, and all around it can be used.
fn read_readable(file: &dyn File, offset: u64, buffer: &mut [u8]) {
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

impl File for Layered {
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

    fn forget(&self, offset: u64, bytes: u64) {
        if let Some(original) = &self.original {
            original.forget(offset, bytes);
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
        let mut written = self.written.lock();
        let end = offset + bytes.len() as u64;
        for number in offset / BLOCK_BYTES..end.div_ceil(BLOCK_BYTES) {
            let start = number * BLOCK_BYTES;
            let (from, to) = (offset.max(start), end.min(start + BLOCK_BYTES));
            let mut block = [0; BLOCK_BYTES as usize];
            if to - from < BLOCK_BYTES {
                self.read(&written, start, &mut block)?;
            }
            block[(from - start) as usize..(to - start) as usize]
                .copy_from_slice(&bytes[(from - offset) as usize..(to - offset) as usize]);
            let place = match written.blocks.get(&number) {
                Some(place) => *place,
                None => self.scratch.end.fetch_add(BLOCK_BYTES, Ordering::Relaxed),
            };
            self.scratch.file.write_at(place, &block)?;
            written.blocks.insert(number, place);
        }
        written.bytes = written.bytes.max(end);
        Ok(())
    }

    /// Takes no room: zeros that nobody wrote are nowhere.
    fn allocate(&self, bytes: u64) -> io::Result<()> {
        let mut written = self.written.lock();
        written.bytes = written.bytes.max(bytes);
        Ok(())
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        let mut written = self.written.lock();
        if bytes < written.bytes {
            // What is cut off and grown again is zeros.
            written.original = written.original.min(bytes);
            drop(written.blocks.split_off(&bytes.div_ceil(BLOCK_BYTES)));
            if let Some(place) = written.blocks.get(&(bytes / BLOCK_BYTES)) {
                let within = bytes % BLOCK_BYTES;
                let zeros = [0; BLOCK_BYTES as usize];
                self.scratch.file.write_at(place + within, &zeros[within as usize..])?;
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
    use restante_storage::testing::{Dice, FaultDisk};

    /// A file of which the disk does not give back all sectors.
    #[derive(Debug)]
    struct Worn {
        file: Arc<dyn File>,
        unreadable: std::ops::Range<u64>,
    }

    impl File for Worn {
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
            panic!("it is only read")
        }

        fn set_len(&self, _: u64) -> io::Result<()> {
            panic!("it is only read")
        }

        fn sync(&self) -> io::Result<()> {
            panic!("it is only read")
        }
    }

    #[test]
    fn an_unreadable_sector_costs_its_block_and_nothing_around_it() {
        let disk = FaultDisk::new();
        let (file, scratch) = (disk.open("a", OpenMode::Create).unwrap(), disk.open("b", OpenMode::Create).unwrap());
        file.write_at(0, &[7; 20_000]).unwrap();
        let scratch = Scratch { disk: Arc::new(disk), file: scratch, end: AtomicU64::new(0) };
        let worn = Arc::new(Worn { file, unreadable: 9216..9728 });
        let layered = Layered::new(Some(worn), Arc::new(scratch)).unwrap();
        let mut expected = vec![7; 20_000];
        expected[8192..12_288].fill(0xff);
        let mut read = vec![0; 20_000];
        layered.read_at(0, &mut read).unwrap();
        assert!(read == expected);
        layered.read_at(9000, &mut read[..5000]).unwrap();
        assert!(read[..5000] == expected[9000..14_000]);
        // Once it is written to, it can be read.
        layered.write_at(8192, &[1; 4096]).unwrap();
        expected[8192..12_288].fill(1);
        layered.read_at(0, &mut read).unwrap();
        assert!(read == expected);
    }

    /// What an operation comes to, however it is called.
    type Came = Result<(Vec<u8>, Vec<String>), io::ErrorKind>;

    #[test]
    fn it_is_as_a_copy_would_be_and_the_original_stays_as_it_was() {
        let bytes = |length: usize| (0..length).map(|at| at as u8 | 1).collect::<Vec<u8>>();
        let files = [("a", bytes(10_000)), ("log/b", bytes(4096)), ("log/c", bytes(1))];
        let files: BTreeMap<String, Vec<u8>> =
            files.into_iter().map(|(name, bytes)| (name.to_owned(), bytes)).collect();
        let (original, elsewhere) = (FaultDisk::with(&files), FaultDisk::new());
        let disk = Untouched::new(Arc::new(original.clone()), Arc::new(elsewhere.clone()), "scratch").unwrap();
        assert!(elsewhere.files().is_empty(), "nothing can be left of it");
        let copy = FaultDisk::with(&files);
        let mut dice = Dice(11);
        let mut went_well = 0;
        for step in 0..3000 {
            let names = ["a", "log/b", "log/c", "d", "log/e"];
            let (name, to) = (names[dice.below(5) as usize], names[dice.below(5) as usize]);
            let (offset, length, kind) = (dice.below(15_000), 1 + dice.below(9000), dice.below(12));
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
            let [here, there]: [Came; 2] = [run(&disk), run(&copy)].map(|came| came.map_err(|error| error.kind()));
            went_well += usize::from(here.is_ok());
            assert_eq!(here, there, "step {step}, kind {kind}: {name}, {to}, {offset}, {length}");
        }
        assert!(went_well > 1000, "{went_well}");
        for (name, bytes) in copy.files() {
            let file = disk.open(&name, OpenMode::Existing).unwrap();
            let mut read = vec![0; file.len().unwrap() as usize];
            file.read_at(0, &mut read).unwrap();
            assert!(read == bytes, "{name}");
        }
        assert_eq!(original.files(), files);
    }
}
