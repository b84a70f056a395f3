//! Appends contents to message segments.

use std::io;
use std::sync::Arc;

use crc32c::crc32c_append;
use restante_proto::records::{Change, holds_contents};

use super::database::{Edit, Value};
use super::error::StorageError;
use super::inventory::{Inventory, Pointer};
use super::segments::{HEADER_BYTES, Segments, crc_seed};
use restante_runtime::File;

/// Records are collected into writes of about this size.
const WRITE_BYTES: usize = 512 << 10;
/// Contents of this size are written from where they are, because copying them costs more than another write.
const UNCOPIED_BYTES_MIN: usize = 64 << 10;

/// Writes the contents of one flush or one snapshot. After an error, only [`Appender::settle`] may be called.
#[derive(Debug)]
pub struct Appender {
    segments: Arc<Segments>,
    /// The number of the incoming snapshot that the segments belong to.
    snapshot: Option<u64>,
    /// The number and length of the existing segment to continue, until it is opened.
    unfinished: Option<(u64, u64)>,
    /// The existing segment that was opened.
    continued: Option<u64>,
    created: Vec<u64>,
    open: Option<OpenSegment>,
}

#[derive(Debug)]
struct OpenSegment {
    number: u64,
    file: Arc<dyn File>,
    /// The offset at which `buffer` belongs.
    written: u64,
    buffer: Vec<u8>,
}

impl OpenSegment {
    fn len(&self) -> u64 {
        self.written + self.buffer.len() as u64
    }

    /// Writes the buffer, followed by `more`.
    fn write(&mut self, more: &[u8]) -> io::Result<()> {
        for bytes in [&self.buffer[..], more] {
            if !bytes.is_empty() {
                self.file.write_at(self.written, bytes)?;
                self.written += bytes.len() as u64;
            }
        }
        self.buffer.clear();
        Ok(())
    }

    fn finish(mut self) -> io::Result<()> {
        self.write(&[])?;
        self.file.sync()
    }
}

impl Appender {
    /// Continues the newest segment of `inventory`, unless it is full or `excluded`. A segment that is mostly dead is
    /// not continued either, so that it can die without being compacted.
    pub fn for_flush(segments: Arc<Segments>, inventory: &Inventory, excluded: Option<u64>) -> Self {
        let unfinished = inventory.segments.last_key_value().and_then(|(&number, size)| {
            let has_room = size.bytes < segments.segment_bytes && size.dead() <= size.live.max(segments.slack_bytes());
            (has_room && excluded != Some(number)).then_some((number, size.bytes))
        });
        Self { segments, snapshot: None, unfinished, continued: None, created: Vec::new(), open: None }
    }

    /// Writes new segments for the incoming snapshot numbered `snapshot`.
    pub fn for_snapshot(segments: Arc<Segments>, snapshot: u64) -> Self {
        Self { segments, snapshot: Some(snapshot), unfinished: None, continued: None, created: Vec::new(), open: None }
    }

    /// Appends the contents among `changes`, counts them in `inventory`, and returns the edits to the index.
    pub fn store<'a>(
        &mut self,
        changes: &'a [Change],
        inventory: &mut Inventory,
    ) -> Result<Vec<Edit<'a>>, StorageError> {
        let before = self.open.as_ref().map(|open| (open.number, open.written));
        let mut edits = Vec::with_capacity(changes.len());
        for change in changes {
            edits.push(match change {
                Change::Put { key, head, content } if holds_contents(key) => {
                    let pointer = self.append(key, head, content)?;
                    inventory.appended(pointer);
                    Edit::Put(key, Value::Pointer(pointer))
                }
                Change::Put { key, head, content } => Edit::Put(key, Value::Inline(head, content)),
                Change::Remove { key } => Edit::Remove(key),
                Change::RemoveRange { from, to } => Edit::RemoveRange(from, to),
            });
        }
        // The disk would otherwise idle while a segment arrives, and the transfer while it is synced.
        if let (Some(_), Some(open)) = (self.snapshot, &self.open) {
            let from = before.filter(|(number, _)| *number == open.number).map_or(0, |(_, written)| written);
            if open.written > from {
                open.file.start_writeback(from, open.written - from);
            }
        }
        Ok(edits)
    }

    fn append(&mut self, key: &[u8], head: &[u8], content: &[u8]) -> Result<Pointer, StorageError> {
        let value_bytes = head.len() + content.len();
        let length = u32::try_from(HEADER_BYTES + key.len() + value_bytes).map_err(|_| {
            io::Error::new(io::ErrorKind::InvalidInput, format!("a record of {value_bytes} bytes is too large"))
        })?;
        let open = self.segment_with_room()?;
        let (segment, offset, start) = (open.number, open.len() as u32, open.buffer.len());
        let (copied, uncopied) = content.split_at(if content.len() < UNCOPIED_BYTES_MIN { content.len() } else { 0 });
        for field in [0, key.len() as u32, value_bytes as u32] {
            open.buffer.extend_from_slice(&field.to_le_bytes());
        }
        for part in [key, head, copied] {
            open.buffer.extend_from_slice(part);
        }
        let mut crc = crc32c_append(crc_seed(segment, offset), &open.buffer[start + 4..]);
        if !uncopied.is_empty() {
            crc = crc32c_append(crc, uncopied);
        }
        open.buffer[start..start + 4].copy_from_slice(&crc.to_le_bytes());
        if !uncopied.is_empty() || open.buffer.len() >= WRITE_BYTES {
            open.write(uncopied)?;
        }
        Ok(Pointer { segment, offset, length, crc })
    }

    fn segment_with_room(&mut self) -> Result<&mut OpenSegment, StorageError> {
        if let Some(full) = self.open.take_if(|open| open.len() >= self.segments.segment_bytes) {
            full.finish()?;
        }
        let open = match (self.open.take(), self.unfinished.take()) {
            (Some(open), _) => open,
            (None, Some((number, written))) => {
                let file = self.segments.open_file(number).map_err(|error| self.segments.track(error))?;
                self.continued = Some(number);
                OpenSegment { number, file, written, buffer: Vec::new() }
            }
            (None, None) => {
                let (number, file) = self.segments.create(self.snapshot)?;
                self.created.push(number);
                OpenSegment { number, file, written: 0, buffer: Vec::new() }
            }
        };
        Ok(self.open.insert(open))
    }

    /// Makes everything that was appended durable. Pointers to it must not be committed before this.
    pub fn sync(&mut self) -> Result<(), StorageError> {
        if let Some(open) = self.open.take() {
            open.finish()?;
        }
        if !self.created.is_empty() {
            self.segments.sync_directory()?;
        }
        Ok(())
    }

    /// Gives up whatever was appended and is not part of `durable`, the inventory after the flush.
    pub fn settle(self, durable: &Inventory, is_committed: bool) -> Result<(), StorageError> {
        drop(self.open);
        let unused = self.created.into_iter().filter(|number| !durable.segments.contains_key(number));
        self.segments.retire(unused.map(|number| (number, 0)));
        match self.continued.and_then(|number| durable.segments.get_key_value(&number)) {
            Some((&number, size)) if !is_committed => self.segments.truncate(number, size.bytes),
            _ => Ok(()),
        }
    }
}
