//! Message segments: append-only files that hold the contents of messages.
//!
//! Each record has the key of its contents, by which compaction looks up whether the index still points to it.

use bytes::Bytes;

use super::error::StorageError;
use super::files::Files;
use super::record::{FileId, Pointer, Record, read};
use restante_runtime as runtime;
use restante_runtime::Probe;

/// Adjacent records are read together up to this size.
const READ_BYTES: u64 = 1 << 20;

/// Returns the values that `wanted` points to, in the same order. Adjacent records share one read and one buffer.
pub fn read_values(files: &Files, wanted: &[(&[u8], Pointer)]) -> Vec<Result<Bytes, StorageError>> {
    let mut values = Vec::with_capacity(wanted.len());
    let mut rest = wanted;
    while let [(_, first), following @ ..] = rest {
        let start = first.start();
        let mut end = first.end();
        let mut count = 1;
        for (_, next) in following {
            // A gap no longer than the record at most doubles the memory that the values keep alive.
            let is_near = next.file == first.file
                && (end..=end + u64::from(next.length)).contains(&next.start())
                && next.end() - start <= READ_BYTES;
            if !is_near {
                break;
            }
            end = next.end();
            count += 1;
        }
        let (together, later) = rest.split_at(count);
        rest = later;
        let id = FileId::Segment(first.file);
        match read_ahead(files, id, start, end) {
            Ok(bytes) => values.extend(together.iter().map(|(key, pointer)| {
                let bytes = bytes.slice((pointer.start() - start) as usize..(pointer.end() - start) as usize);
                match Record::verify(pointer.file, pointer.start(), bytes) {
                    Some(record) if record.pointer == *pointer && record.key() == *key => Ok(record.into_value()),
                    _ => {
                        let why = format!("checksum mismatch in {} at byte {}", id.path(), pointer.offset);
                        Err(files.track(StorageError::damaged(key, &why)))
                    }
                }
            })),
            Err(error) => {
                let error = files.track(error);
                values.extend(together.iter().map(|_| Err(error.duplicate())));
            }
        }
    }
    values
}

/// Reads `start..end`, and hints at what follows whenever a read crosses a multiple of [`READ_BYTES`]. The hints stay
/// ahead of any number of sequential readers, while scattered reads seldom cause one.
fn read_ahead(files: &Files, id: FileId, start: u64, end: u64) -> Result<Bytes, StorageError> {
    runtime::probe(Probe::MessageSegmentRead);
    let file = files.handle(id)?;
    let bytes = read(&*file, id, start, end)?;
    if start / READ_BYTES != end / READ_BYTES {
        file.prefetch(end, 2 * READ_BYTES);
    }
    Ok(bytes)
}
