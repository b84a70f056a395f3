//! Batches and log entries.
//!
//! A **batch** is a run of command frames that one server forwards to the leader, identified by an origin and a
//! sequence number. The batches of an origin are applied exactly once and in order, even if some are lost or duplicated
//! during a failover. That keeps a producer's sends in order while they are pipelined.
//!
//! A **log entry** is `EntryHeader | (BatchHeader | command frames)*`. It holds the batches that accumulated while the
//! previous entry was being replicated.

use bytes::{Bytes, BytesMut};
use serde::{Deserialize, Serialize};

use crate::time::Stamp;
use crate::types::{Origin, Scope, Time};
use crate::wire::frame;

/// The header of a log entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct EntryHeader {
    /// When the leader proposed the entry.
    pub time: Stamp,
    /// Whether the cluster may have been unable to commit since the previous entry. Leases and grace periods are then
    /// extended by the time between the two.
    pub follows_outage: bool,
    /// Number of batches that follow.
    pub batches: u32,
}

/// The header of a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct BatchHeader {
    /// The shard that applies the batch, and the namespace of its commands up to the first
    /// [`ActAs`](crate::request::command::Command::ActAs).
    pub scope: Scope,
    /// The server process that formed the batch.
    pub origin: Origin,
    /// Sequence number within the origin, starting at 1.
    pub sequence: u64,
    /// Total size of the command frames that follow, in bytes.
    pub bytes: u32,
    /// Number of ids that the commands take. See [`crate::request::command::Command::id_count`].
    pub commands: u32,
    /// The time of the origin's state when it started the batch, or `None` once it has abandoned the batch's requests.
    ///
    /// The batch is **stale** if it was abandoned, or if the request table has since forgotten a result that one of its
    /// requests may have. Its commands that [expire](crate::request::command::Command::expires) then do nothing, and are rejected
    /// with [`NoLeader`](crate::ErrorCode::NoLeader), so that a caller that still waits repeats them.
    pub formed_at: Option<Time>,
}

/// Smallest encoded [`BatchHeader`]: one byte per varint.
const BATCH_HEADER_BYTES_MIN: usize = 8;

/// A batch: its header and its command frames.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Batch {
    /// The header; `bytes` is the length of `frames`.
    pub header: BatchHeader,
    /// Command frames, back to back; see [`frame::split_bytes`].
    pub frames: Bytes,
}

/// An entry or batch that cannot be decoded, because it is corrupt or was written by another version.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BadEntry {
    /// A header cannot be decoded.
    #[error("cannot decode header: {0}")]
    Header(#[from] postcard::Error),
    /// A batch is shorter than its header declares.
    #[error("truncated batch: expected {bytes} bytes, found {have}")]
    Truncated {
        /// Declared size, in bytes.
        bytes: usize,
        /// Available bytes.
        have: usize,
    },
}

/// Encodes a log entry that follows no outage.
pub fn encode_entry(time: impl Into<Stamp>, batches: &[Batch]) -> Bytes {
    encode_entry_with(time.into(), false, batches)
}

/// Encodes a log entry with the fields of its [`EntryHeader`].
pub fn encode_entry_with(time: Stamp, follows_outage: bool, batches: &[Batch]) -> Bytes {
    let mut buffer = BytesMut::with_capacity(32 + batches.iter().map(|b| b.frames.len() + 40).sum::<usize>());
    frame::put_postcard(&mut buffer, &EntryHeader { time, follows_outage, batches: batches.len() as u32 });
    for batch in batches {
        debug_assert_eq!(batch.header.bytes as usize, batch.frames.len());
        frame::put_postcard(&mut buffer, &batch.header);
        buffer.extend_from_slice(&batch.frames);
    }
    buffer.freeze()
}

/// Decodes a log entry. The batches share its buffer.
///
/// # Errors
/// [`BadEntry`] if a header is malformed or a batch is truncated.
pub fn decode_entry(entry: &Bytes) -> Result<(EntryHeader, Vec<Batch>), BadEntry> {
    let (header, rest) = frame::take::<EntryHeader>(entry)?;
    let mut rest = entry.slice(entry.len() - rest.len()..);
    // The header's count is untrusted, so cap the allocation by what the remaining bytes could hold.
    let mut batches = Vec::with_capacity((header.batches as usize).min(rest.len() / BATCH_HEADER_BYTES_MIN));
    for _ in 0..header.batches {
        batches.push(take_batch(&mut rest)?);
    }
    Ok((header, batches))
}

/// Removes one batch from the front of `bytes`.
///
/// # Errors
/// [`BadEntry`] if the header is malformed or the batch is truncated.
pub fn take_batch(bytes: &mut Bytes) -> Result<Batch, BadEntry> {
    let (header, rest) = frame::take::<BatchHeader>(bytes)?;
    let mut frames = bytes.slice(bytes.len() - rest.len()..);
    if frames.len() < header.bytes as usize {
        return Err(BadEntry::Truncated { bytes: header.bytes as usize, have: frames.len() });
    }
    *bytes = frames.split_off(header.bytes as usize);
    Ok(Batch { header, frames })
}
