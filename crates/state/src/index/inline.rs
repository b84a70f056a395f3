//! Inline messages: small messages that are stored in their log, without a run of their own.
//!
//! When a producer addresses its destinations in turn, each log gets one message at a time. A run, a span and a record of
//! contents for each would put three rows in arrival order behind every message. An inline message is one row, so a
//! backlog is read in the order of the disk however its sends were interleaved.
//!
//! In memory, the inline messages of one command share their metadata and the bytes of their log entry. A checkpoint
//! splits them up. A message that is copied, such as to a dead-letter queue, becomes an ordinary run first.

use std::sync::Arc;

use bytes::Bytes;
use restante_proto::{MessageId, Name, ProducerId, Sequence, Time, Timestamp};
use serde::{Deserialize, Serialize, Serializer};

use super::deadline::Deadline;
use super::held::HeldBytes;
use super::summaries::JobOrigin;

/// Maximum size of an inline message's content, in bytes. The index is read while the state is locked, so larger contents
/// stay out of it.
pub(crate) const INLINE_BYTES_MAX: usize = 1024;

/// What the inline messages of one command have in common.
#[derive(Debug)]
pub(crate) struct InlineRun {
    pub producer: ProducerId,
    /// Adding this to the id of a message, with wrapping, gives its sequence.
    pub sequence_shift: u64,
    pub timestamp: Timestamp,
    pub visible_at: Time,
    pub from: Name,
    pub expires_at: Option<Deadline>,
    pub priority: u8,
    pub origin: Option<JobOrigin>,
    /// Includes the contents.
    pub bytes: HeldBytes,
}

/// One inline message. Its id is in its span.
#[derive(Debug, Clone)]
pub(crate) struct Inline {
    pub run: Arc<InlineRun>,
    start: u32,
    len: u32,
}

/// The stored form of an [`Inline`].
#[derive(Serialize, Deserialize)]
pub(crate) struct InlineRecord<'a> {
    producer: ProducerId,
    sequence: Sequence,
    timestamp: Timestamp,
    visible_at: Time,
    from: &'a str,
    expires_at: Option<Deadline>,
    priority: u8,
    #[serde(serialize_with = "serialize_bytes")]
    content: &'a [u8],
    #[serde(default, with = "restante_proto::release::v0_3")]
    origin: Option<JobOrigin>,
}

impl InlineRecord<'_> {
    /// The size of the content in bytes, unless the message has a timer.
    pub fn len_without_timer(&self) -> Option<u64> {
        self.expires_at.is_none().then_some(self.content.len() as u64)
    }
}

/// Serde would otherwise encode a slice one byte at a time.
fn serialize_bytes<S: Serializer>(bytes: &&[u8], output: S) -> Result<S::Ok, S::Error> {
    output.serialize_bytes(bytes)
}

impl Inline {
    /// `content` must be part of the bytes of `run`.
    pub fn new(run: Arc<InlineRun>, content: &[u8]) -> Self {
        Self { start: run.bytes.position_of(content), len: content.len() as u32, run }
    }

    /// The size of the content, in bytes.
    pub fn len(&self) -> u32 {
        self.len
    }

    pub fn sequence(&self, id: MessageId) -> Sequence {
        Sequence(id.0.wrapping_add(self.run.sequence_shift))
    }

    pub fn content(&self) -> &[u8] {
        &self.run.bytes[self.start as usize..][..self.len as usize]
    }

    /// The content. It may share a much larger buffer.
    pub fn shared_content(&self) -> Bytes {
        self.run.bytes.slice_ref(self.content())
    }

    pub(super) fn to_record(&self, id: MessageId) -> InlineRecord<'_> {
        let InlineRun { producer, timestamp, visible_at, ref from, expires_at, priority, origin, .. } = *self.run;
        let sequence = self.sequence(id);
        let content = self.content();
        InlineRecord { producer, sequence, timestamp, visible_at, from, expires_at, priority, content, origin }
    }

    /// Returns `None` if the record is invalid.
    pub(super) fn from_record(id: MessageId, record: InlineRecord<'_>) -> Option<Self> {
        let InlineRecord { producer, sequence, timestamp, visible_at, from, expires_at, priority, content, origin } =
            record;
        let sequence_shift = sequence.0.wrapping_sub(id.0);
        let from = Name::of_any_kind(from).ok()?;
        let bytes = HeldBytes::uncounted(Bytes::copy_from_slice(content));
        let run =
            InlineRun { producer, sequence_shift, timestamp, visible_at, from, expires_at, priority, origin, bytes };
        (content.len() <= INLINE_BYTES_MAX).then(|| Self { run: Arc::new(run), start: 0, len: content.len() as u32 })
    }
}
