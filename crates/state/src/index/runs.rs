//! Runs: the unit in which messages are stored.
//!
//! A stored **run** is messages that one command added for one destination. They have one producer, consecutive sequences
//! and consecutive ids. A run is stored once, however many logs refer to it, and is removed with its last reference. A
//! message with a TTL, a delay or a delivery receipt is a run of its own, unless it is [inline](super::inline).

use std::io;
use std::ops::Range;
use std::sync::Arc;

use restante_proto::limits::{CONTENT_BYTES_MAX, RUN_BYTES_MAX, RUN_MESSAGES_MAX};
use restante_proto::messaging::sharing::{DeliveryOutcome, DeliveryReceipt};
use restante_proto::messaging::topic::excess_bytes;
use restante_proto::{Id, MessageId, Name, ProducerId, Sequence, Time, Timestamp};
use rustc_hash::FxHashMap;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::deadline::Deadline;
use super::inline::{Inline, InlineRun};
use super::log::{CopyKind, LogId, Span};
use super::records::Kind;
use super::store::inconsistent;
use super::summaries::{JobOrigin, SUMMARIES_PER_ROW};
use super::survivors::Survivors;
use super::table::Row;

/// The metadata of a run. Its key is the id of its first message.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Run {
    pub producer: ProducerId,
    /// The sequence of the first message.
    pub sequence: Sequence,
    /// When the run was accepted.
    pub timestamp: Timestamp,
    /// The elapsed time at which it entered its logs, from which their age limits count.
    pub visible_at: Time,
    pub from: Name,
    /// A hash of the contents, through which they enter the state digest.
    #[serde(with = "postcard::fixint::le")]
    pub digest: u64,
    pub sizes: Sizes,
    /// Number of copies of its messages that are in a log or delayed.
    pub pending: u32,
    /// Number of acked copies that inboxes retain.
    pub retained: u32,
    pub extra: Option<Arc<Extra>>,
    #[serde(default, with = "restante_proto::release::v0_3")]
    pub origin: Option<JobOrigin>,
    #[serde(default, with = "restante_proto::release::v0_3")]
    pub has_summaries: bool,
    /// `None` for one message, and for a run that was stored before feature level 4. Such a run is never compacted.
    #[serde(default, with = "restante_proto::release::v0_4")]
    pub survivors: Option<Box<Survivors>>,
}

impl Row for Run {
    const KIND: Kind = Kind::Run;
    const ORDERED: bool = false;
}

/// Fields that most runs do not need.
#[derive(Debug, Default, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Extra {
    /// The topic that the message was published to.
    pub topic: Option<Name>,
    /// Set while the sender waits for a delivery receipt.
    pub tracked: Option<Tracked>,
    /// Set if this message is itself a delivery receipt.
    pub receipt: Option<DeliveryReceipt>,
    /// When the TTL ends.
    pub expires_at: Option<Deadline>,
    /// When the delay ends.
    pub due: Option<Timestamp>,
    pub priority: u8,
}

/// Caches one [`Extra`] per topic. Publishes without options share it, which saves two allocations per run.
#[derive(Debug, Default)]
pub(crate) struct TopicExtras(FxHashMap<Name, Arc<Extra>>);

impl TopicExtras {
    /// The cache is cleared when it holds this many topics.
    const TOPICS_MAX: usize = 1024;

    /// Returns `extra` with its topic set, from the cache if it has no other field set. Returns `None` if there is
    /// nothing to store.
    pub fn share(&mut self, topic: Option<&str>, extra: Extra) -> Option<Arc<Extra>> {
        let is_plain = extra == Extra::default();
        let Some(topic) = topic else { return (!is_plain).then(|| Arc::new(extra)) };
        if is_plain && let Some(shared) = self.0.get(topic) {
            return Some(shared.clone());
        }
        let extra = Arc::new(Extra { topic: Name::topic(topic).ok(), ..extra });
        if is_plain && let Some(topic) = &extra.topic {
            if self.0.len() == Self::TOPICS_MAX {
                self.0.clear();
            }
            self.0.insert(topic.clone(), extra.clone());
        }
        Some(extra)
    }
}

/// The progress towards a delivery receipt.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Tracked {
    /// The sender's inbox.
    pub sender: LogId,
    /// The producer's id without the cluster's id base, so that it still finds the producer after a restore.
    pub producer: Id,
    /// Number of [`CopyKind::Sent`] copies that are not released yet.
    pub copies: u32,
    /// The outcomes of the copies released so far.
    pub outcome: DeliveryOutcome,
}

/// The content size of each message in a run, in bytes. It is 0 for one that a compaction has removed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Sizes {
    Uniform { count: u16, bytes: u32 },
    Varied(Box<[u32]>),
}

impl Sizes {
    pub fn new(sizes: &[u32]) -> Self {
        match sizes {
            [first, rest @ ..] if rest.iter().all(|size| size == first) => {
                Self::Uniform { count: sizes.len() as u16, bytes: *first }
            }
            _ => Self::Varied(sizes.into()),
        }
    }

    pub fn len(&self) -> usize {
        match self {
            Self::Uniform { count, .. } => usize::from(*count),
            Self::Varied(sizes) => sizes.len(),
        }
    }

    /// The size of the message at `index`.
    pub fn get(&self, index: usize) -> u32 {
        match self {
            Self::Uniform { bytes, .. } => *bytes,
            Self::Varied(sizes) => sizes[index],
        }
    }

    /// The total size of the messages in `range`.
    pub fn sum(&self, range: Range<usize>) -> u64 {
        match self {
            Self::Uniform { bytes, .. } => range.len() as u64 * u64::from(*bytes),
            Self::Varied(sizes) => sizes[range].iter().copied().map(u64::from).sum(),
        }
    }

    pub fn total(&self) -> u64 {
        self.sum(0..self.len())
    }
}

impl Run {
    /// The ordinary run that holds one copy of an inline message.
    pub fn of_inline(id: MessageId, message: &Inline) -> Self {
        let InlineRun { producer, timestamp, visible_at, ref from, expires_at, priority, .. } = *message.run;
        let extra = Extra { expires_at, priority, ..Extra::default() };
        Self {
            producer,
            sequence: message.sequence(id),
            timestamp,
            visible_at,
            from: from.clone(),
            digest: xxh3_64(message.content()),
            sizes: Sizes::new(&[message.len()]),
            pending: 1,
            retained: 0,
            extra: (extra != Extra::default()).then(|| Arc::new(extra)),
            origin: message.run.origin,
            has_summaries: false,
            survivors: None,
        }
    }

    /// The id under which the contents of the run `id` are stored. Stored contents never change, so each compaction takes the id of
    /// the run's next message, which is that of no other run.
    pub fn contents_id(&self, id: MessageId) -> MessageId {
        Id(id.0 + self.survivors.as_ref().map_or(0, |it| it.compactions.into()))
    }

    /// Number of its rows of summaries.
    pub fn summary_rows(&self) -> u64 {
        if self.has_summaries { self.sizes.len().div_ceil(SUMMARIES_PER_ROW) as u64 } else { 0 }
    }

    /// Whether it is one job that is so large that its headers are also stored apart.
    pub fn has_head(&self) -> bool {
        self.origin.is_some() && self.sizes.len() == 1 && self.sizes.total() > RUN_BYTES_MAX as u64
    }

    pub fn topic(&self) -> Option<&Name> {
        self.extra.as_ref()?.topic.as_ref()
    }

    pub fn receipt(&self) -> Option<DeliveryReceipt> {
        self.extra.as_ref()?.receipt
    }

    /// When a copy expires.
    pub fn expiry_of(&self, span: Span) -> Option<Deadline> {
        self.extra.as_ref()?.expires_at.filter(|_| span.copy != CopyKind::Moved)
    }

    pub fn priority(&self) -> u8 {
        self.extra.as_ref().map_or(0, |extra| extra.priority)
    }

    /// Returns the fields that most runs do not need, which are added if they are missing.
    pub fn extra_mut(&mut self) -> &mut Extra {
        Arc::make_mut(self.extra.get_or_insert_default())
    }

    pub fn wants_receipt(&self) -> bool {
        self.extra.as_ref().is_some_and(|extra| extra.tracked.is_some())
    }

    /// Returns the run's delivery receipt state for modification, or `None` if no receipt is outstanding. In that case
    /// a shared [`Extra`] is not cloned.
    pub fn tracked_mut(&mut self) -> Option<&mut Option<Tracked>> {
        self.extra.as_mut().filter(|extra| extra.tracked.is_some()).map(|extra| &mut Arc::make_mut(extra).tracked)
    }

    /// When the run entered the inboxes.
    pub fn visible_since(&self) -> Timestamp {
        self.extra.as_ref().and_then(|extra| extra.due).unwrap_or(self.timestamp)
    }

    /// Number of messages that are pending, retained or delayed. It is an upper bound for a published run of several
    /// messages, because copies are counted per run.
    pub fn live_messages(&self) -> u64 {
        (u64::from(self.pending) + u64::from(self.retained)).min(self.sizes.len() as u64)
    }

    /// The indexes of the messages that `span` refers to.
    pub fn indexes(&self, span: Span) -> io::Result<Range<usize>> {
        let range = usize::from(span.skip)..usize::from(span.skip) + usize::from(span.count);
        if range.end <= self.sizes.len() { Ok(range) } else { Err(inconsistent("a span lies outside its run")) }
    }

    /// What the messages in `span` count against limits without their fixed overhead, in bytes: their contents, and the
    /// excess of a long topic.
    pub fn bytes_of(&self, span: Span) -> io::Result<u64> {
        let excess = self.topic().map_or(0, |topic| excess_bytes(topic));
        Ok(self.sizes.sum(self.indexes(span)?) + u64::from(span.count) * excess)
    }

    /// Whether the run is within the limits that commands are held to.
    pub fn is_valid(&self) -> bool {
        (1..=RUN_MESSAGES_MAX).contains(&self.sizes.len())
            && self.sizes.total() <= CONTENT_BYTES_MAX as u64
            && self.live_messages() > 0
            && self.survivors.as_ref().is_none_or(|survivors| {
                survivors.is_valid(self.sizes.len(), u64::from(self.pending) + u64::from(self.retained))
            })
    }
}

/// The receipt for a message that is no longer pending anywhere.
#[derive(Debug, Clone, Copy)]
pub(crate) struct DueReceipt {
    pub message: MessageId,
    /// The id that the producer had when it sent the message.
    pub sent_by: ProducerId,
    pub sequence: Sequence,
    pub tracked: Tracked,
}
