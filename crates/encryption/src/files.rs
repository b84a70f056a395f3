//! Encrypted backup files. Each is an ordinary age file, which `age --decrypt` turns into a plain backup.

use std::any::Any;
use std::fmt;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::sync::Arc;

use age::stream::{StreamReader, StreamWriter};
use parking_lot::Mutex;
use restante_object_format::{AGE_MAGIC, ObjectError, ObjectErrorKind};
use restante_runtime::{Disk, File, LockFile, OpenMode};

use crate::keys::AgeKeys;

/// Returns a file from which the contents of `file` are read, decrypted if it is encrypted. Blocks.
///
/// # Errors
/// The file `name` is encrypted, and `keys` has no key for it or its header is damaged.
pub fn open_file(file: Arc<dyn File>, name: &str, keys: Option<&AgeKeys>) -> Result<Arc<dyn File>, ObjectError> {
    let mut start = [0; AGE_MAGIC.len()];
    if file.read_at(0, &mut start).is_err() || start != AGE_MAGIC {
        return Ok(file);
    }
    let keys = keys.ok_or_else(|| ObjectErrorKind::NoKey.of(name, ""))?;
    let mut reader = keys.reader(name, io::BufReader::new(Cursor { file, position: 0 }))?;
    let len = reader.seek(SeekFrom::End(0));
    let len = len.map_err(|_| ObjectErrorKind::Damaged.of(name, "it is truncated, or its end has changed"))?;
    Ok(Arc::new(DecryptedFile { reader: Mutex::new(reader), len }))
}

/// Reads or writes a file sequentially.
struct Cursor {
    file: Arc<dyn File>,
    position: u64,
}

impl Read for Cursor {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.file.len()?.saturating_sub(self.position).min(buffer.len() as u64);
        self.file.read_at(self.position, &mut buffer[..count as usize])?;
        self.position += count;
        Ok(count as usize)
    }
}

impl Seek for Cursor {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let position = match to {
            SeekFrom::Start(offset) => Some(offset),
            SeekFrom::End(offset) => self.file.len()?.checked_add_signed(offset),
            SeekFrom::Current(offset) => self.position.checked_add_signed(offset),
        };
        self.position = position.ok_or(io::ErrorKind::InvalidInput)?;
        Ok(self.position)
    }
}

impl Write for Cursor {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.write_at(self.position, bytes)?;
        self.position += bytes.len() as u64;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn unsupported<T>() -> io::Result<T> {
    Err(io::Error::new(io::ErrorKind::Unsupported, "an encrypted file is either read, or written from start to end"))
}

struct DecryptedFile {
    reader: Mutex<StreamReader<io::BufReader<Cursor>>>,
    len: u64,
}

impl fmt::Debug for DecryptedFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DecryptedFile").field("len", &self.len).finish_non_exhaustive()
    }
}

impl File for DecryptedFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.len)
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        let mut reader = self.reader.lock();
        reader.seek(SeekFrom::Start(offset)).and_then(|_| reader.read_exact(buffer)).map_err(|error| {
            match error.kind() {
                io::ErrorKind::InvalidData => {
                    io::Error::new(error.kind(), format!("the file is damaged after byte {offset}"))
                }
                _ => error,
            }
        })
    }

    fn write_at(&self, _: u64, _: &[u8]) -> io::Result<()> {
        unsupported()
    }

    fn set_len(&self, _: u64) -> io::Result<()> {
        unsupported()
    }

    fn sync(&self) -> io::Result<()> {
        Ok(())
    }
}

/// A directory whose new files are encrypted. Each must be written from start to end, and [`File::sync`] completes it.
#[derive(Debug)]
pub struct EncryptingDisk {
    /// The directory.
    pub disk: Arc<dyn Disk>,
    /// The keys, of which the first is used.
    pub keys: AgeKeys,
}

impl Disk for EncryptingDisk {
    fn open(&self, path: &str, mode: OpenMode) -> io::Result<Arc<dyn File>> {
        let OpenMode::CreateNew = mode else { return unsupported() };
        let file =
            EncryptingFile { file: self.disk.open(path, mode)?, keys: self.keys.clone(), stream: Mutex::default() };
        file.set_len(0)?;
        Ok(Arc::new(file))
    }

    fn list(&self, path: &str) -> io::Result<Vec<String>> {
        self.disk.list(path)
    }

    fn create_directory(&self, path: &str) -> io::Result<()> {
        self.disk.create_directory(path)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.disk.rename(from, to)
    }

    fn rename_new(&self, from: &str, to: &str) -> io::Result<()> {
        self.disk.rename_new(from, to)
    }

    fn remove(&self, path: &str) -> io::Result<()> {
        self.disk.remove(path)
    }

    fn sync_directory(&self, path: &str) -> io::Result<()> {
        self.disk.sync_directory(path)
    }

    fn lock(&self) -> io::Result<Box<dyn Any + Send + Sync>> {
        self.disk.lock()
    }

    fn lock_file(&self, path: &str) -> io::Result<Option<LockFile>> {
        self.disk.lock_file(path)
    }

    fn free_bytes(&self) -> io::Result<u64> {
        self.disk.free_bytes()
    }

    fn describe(&self) -> String {
        self.disk.describe()
    }
}

struct EncryptingFile {
    file: Arc<dyn File>,
    keys: AgeKeys,
    /// The stream, unless it is complete, and the number of bytes that it has taken.
    stream: Mutex<(Option<StreamWriter<Cursor>>, u64)>,
}

impl fmt::Debug for EncryptingFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("EncryptingFile").field("file", &self.file).finish_non_exhaustive()
    }
}

impl File for EncryptingFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.stream.lock().1)
    }

    fn read_at(&self, _: u64, _: &mut [u8]) -> io::Result<()> {
        unsupported()
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        match &mut *self.stream.lock() {
            (Some(stream), written) if *written == offset => {
                stream.write_all(bytes).map(|()| *written += bytes.len() as u64)
            }
            _ => unsupported(),
        }
    }

    /// Starts over with a new file key.
    fn set_len(&self, bytes: u64) -> io::Result<()> {
        if bytes > 0 {
            return unsupported();
        }
        self.file.set_len(0)?;
        *self.stream.lock() = (Some(self.keys.writer(Cursor { file: self.file.clone(), position: 0 })?), 0);
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        self.stream.lock().0.take().map(StreamWriter::finish).transpose()?;
        self.file.sync()
    }
}
