//! Encodes Raft messages and log entries as a small postcard head followed by raw bodies.

#[cfg(test)]
mod golden;

use bytes::{Bytes, BytesMut};
use openraft::EntryPayload;
use openraft::raft::AppendEntriesRequest;
use serde::{Deserialize, Serialize};

use super::types::{Entry, EntryBody, LogId, Membership, Payload, SnapshotMeta, TypeConfig, Vote};
use restante_proto::wire::frame;
use restante_storage::WalEntry;

/// An entry without its body.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct EntryHead {
    id: LogId,
    kind: EntryKind,
    /// The body's length in bytes.
    body: u32,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
enum EntryKind {
    Blank,
    Normal,
    Membership(Membership),
}

#[derive(Debug, Serialize, Deserialize)]
struct AppendHead {
    vote: Vote,
    previous: Option<LogId>,
    committed: Option<LogId>,
    entries: Vec<EntryHead>,
}

/// A follower's response to an append. Its frame also carries a [`super::ClockReading`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) enum AppendReply {
    /// The log is durable up to this entry.
    Appended(Option<LogId>),
    /// The follower's log conflicts at this entry.
    Conflict(LogId),
    /// The follower has seen a higher vote.
    HigherVote(Vote),
}

/// The first frame of a snapshot. Like the chunks it carries a checksum, because its contents are persisted.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct SnapshotBegin {
    vote: Vote,
    meta: SnapshotMeta,
    crc: u32,
}

impl SnapshotBegin {
    /// Creates the frame for snapshot `meta`, sent by the leader holding `vote`.
    pub fn new(vote: Vote, meta: SnapshotMeta) -> Self {
        let crc = Self::checksum(&vote, &meta);
        Self { vote, meta, crc }
    }

    fn checksum(vote: &Vote, meta: &SnapshotMeta) -> u32 {
        crc32c::crc32c(&frame::encode(&(vote, meta)))
    }

    /// Returns the snapshot's metadata without verifying it. For diagnostics only.
    pub fn meta(&self) -> &SnapshotMeta {
        &self.meta
    }

    /// Verifies the checksum and returns the vote and metadata.
    pub fn verify(self) -> Result<(Vote, SnapshotMeta), BadMessage> {
        if self.crc != Self::checksum(&self.vote, &self.meta) {
            return Err(BadMessage::Checksum);
        }
        Ok((self.vote, self.meta))
    }
}

/// A message that cannot be decoded, because of corruption or a version mismatch.
#[derive(Debug, thiserror::Error)]
pub(super) enum BadMessage {
    #[error("cannot decode a Raft message head: {0}")]
    Head(#[from] postcard::Error),
    #[error("an entry body is truncated")]
    Truncated,
    #[error("snapshot header checksum mismatch")]
    Checksum,
}

fn head_of(entry: &Entry) -> (EntryHead, Bytes) {
    let (kind, body) = match &entry.payload {
        EntryPayload::Blank => (EntryKind::Blank, Bytes::new()),
        EntryPayload::Normal(EntryBody(body)) => (EntryKind::Normal, body.clone()),
        EntryPayload::Membership(membership) => (EntryKind::Membership(membership.clone()), Bytes::new()),
    };
    (EntryHead { id: entry.log_id, kind, body: body.len() as u32 }, body)
}

fn entry_of(head: EntryHead, body: Bytes) -> Entry {
    let payload: Payload = match head.kind {
        EntryKind::Blank => EntryPayload::Blank,
        EntryKind::Normal => EntryPayload::Normal(EntryBody(body)),
        EntryKind::Membership(membership) => EntryPayload::Membership(membership),
    };
    Entry { log_id: head.id, payload }
}

/// Converts a Raft entry to a WAL entry.
pub(super) fn to_log(entry: &Entry) -> WalEntry {
    let (head, body) = head_of(entry);
    let mut bytes = BytesMut::with_capacity(16);
    frame::put_postcard(&mut bytes, &head);
    WalEntry { index: entry.log_id.index, head: bytes.freeze(), body }
}

/// Converts a WAL entry to a Raft entry.
pub(super) fn from_log(entry: WalEntry) -> Result<Entry, BadMessage> {
    let (head, _) = frame::decode::<EntryHead>(&entry.head)?;
    Ok(entry_of(head, entry.body))
}

/// Decodes only the log id of a WAL entry.
pub(super) fn log_id_of(entry: &WalEntry) -> Result<LogId, BadMessage> {
    Ok(frame::decode::<EntryHead>(&entry.head)?.0.id)
}

/// Writes the head of an append frame to `buffer` and returns the entry bodies, which must be sent after it in order.
/// `kind` is `peer::APPEND` or `peer::COMMITTED`.
pub(super) fn put_append(buffer: &mut BytesMut, kind: u8, request: &AppendEntriesRequest<TypeConfig>) -> Vec<Bytes> {
    let (entries, bodies): (Vec<_>, Vec<_>) = request.entries.iter().map(head_of).unzip();
    let head =
        AppendHead { vote: request.vote, previous: request.prev_log_id, committed: request.leader_commit, entries };
    frame::put_head(buffer, kind, &head, bodies.iter().map(Bytes::len).sum());
    bodies
}

/// The minimum size at which an entry body may share its frame's buffer.
const SHARED_BYTES_MIN: usize = 64 << 10;

/// Copies a body that is small relative to its frame. A body lives as long as any message in it is pending, and would
/// otherwise pin the whole frame outside memory accounting.
fn body_of(frame_bytes: usize, body: Bytes) -> Bytes {
    if body.len() < SHARED_BYTES_MIN.max(frame_bytes / 4) { Bytes::copy_from_slice(&body) } else { body }
}

/// Decodes an append request. Large bodies share the buffer of `payload`.
pub(super) fn take_append(payload: &Bytes) -> Result<AppendEntriesRequest<TypeConfig>, BadMessage> {
    let (head, rest) = frame::decode::<AppendHead>(payload)?;
    let mut rest = payload.slice(payload.len() - rest.len()..);
    let mut entries = Vec::with_capacity(head.entries.len());
    for entry in head.entries {
        let bytes = entry.body as usize;
        if bytes > rest.len() {
            return Err(BadMessage::Truncated);
        }
        let body = body_of(payload.len(), rest.split_to(bytes));
        entries.push(entry_of(entry, body));
    }
    Ok(AppendEntriesRequest { vote: head.vote, prev_log_id: head.previous, entries, leader_commit: head.committed })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::restored_at;
    use restante_proto::wire::peer;

    #[test]
    fn small_body_does_not_pin_its_frame() {
        let sizes = [10, SHARED_BYTES_MIN, 8 * SHARED_BYTES_MIN];
        let entry = |(index, size): (u64, usize)| {
            let payload: Payload = EntryPayload::Normal(EntryBody(Bytes::from(vec![0; size])));
            Entry { log_id: restored_at(index), payload }
        };
        let entries: Vec<Entry> = (1..).zip(sizes).map(entry).collect();
        let request: AppendEntriesRequest<TypeConfig> =
            AppendEntriesRequest { vote: Vote::new(1, 1), prev_log_id: None, entries, leader_commit: None };
        let mut buffer = BytesMut::new();
        let bodies = put_append(&mut buffer, peer::APPEND, &request);
        bodies.iter().for_each(|body| buffer.extend_from_slice(body));
        let payload = buffer.freeze().slice(frame::HEADER_BYTES..);
        let taken: Vec<Entry> = take_append(&payload).unwrap().entries;
        assert_eq!(taken, request.entries);
        let shares = taken.iter().map(|entry| match &entry.payload {
            EntryPayload::Normal(EntryBody(body)) => payload.as_ptr_range().contains(&body.as_ptr()),
            _ => false,
        });
        assert_eq!(shares.collect::<Vec<_>>(), [false, false, true]);
    }
}
