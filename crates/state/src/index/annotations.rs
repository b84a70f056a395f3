//! The rows that annotate messages and chain those with the same key.

use restante_proto::job::search::Attempt;
use restante_proto::limits::SHORT_ERROR_BYTES;
use restante_proto::queue::History;
use restante_proto::request::command::{message_group, message_key};
use restante_proto::{MessageId, Time};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_128;

use super::log::LogId;
use super::records::Kind;
use super::table::Row;

/// The hash of a message's key.
pub(crate) type KeyHash = u128;

/// What a log records about a message. Its row key is the log and the message's offset.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Annotation {
    pub link: Option<KeyLink>,
    pub history: Option<Box<History>>,
    /// In a queue, the time before which the message is not leased again.
    pub retry_at: Option<Time>,
    /// When its last backoff began. `None` if the consumer chose the delay, which a new retry policy does not change.
    pub backoff_from: Option<Time>,
    /// When the message was dead-lettered or redriven into this log.
    pub moved_at: Option<Time>,
    /// In a queue, its [`Labels::group`].
    pub group: u64,
    pub late: Option<Late>,
    /// What a consumer last reported.
    pub progress: Option<Box<str>>,
    /// How many leases the last consumer had that died with it, or 0 if none has died since its last nack for a retry.
    #[serde(default, with = "restante_proto::release::v0_3")]
    pub died_among: u32,
    /// Replaces the limit of the queue's retry policy.
    #[serde(default, with = "restante_proto::release::v0_3")]
    pub max_attempts: Option<u32>,
    #[serde(default, with = "restante_proto::release::v0_3")]
    pub declined: Option<Box<Declined>>,
    /// For a dead letter, the queue that it counts against, and with how many bytes.
    #[serde(default, with = "restante_proto::release::v0_3")]
    pub charge: Option<(LogId, u64)>,
    /// Its last failed attempts, in whichever queue.
    #[serde(default, with = "restante_proto::release::v0_3")]
    pub failures: Vec<Attempt>,
    /// The log index at which it was dead-lettered or began its last backoff.
    #[serde(default, with = "restante_proto::release::v0_3")]
    pub failed_in: u64,
    #[serde(default, with = "restante_proto::release::v0_3")]
    pub dead_job: Option<DeadJobLink>,
    /// Whether it was dead-lettered because of its dependencies, and so must never run.
    #[serde(default, with = "restante_proto::release::v0_3")]
    pub lacks_dependencies: bool,
    #[serde(default, with = "restante_proto::release::v0_3")]
    pub slot: Slot,
    /// Its AMQP priority, if its queue has those.
    #[serde(default, with = "restante_proto::release::v0_3")]
    pub rank: u8,
    /// The size of its payload, if its queue had a length limit in bytes when it arrived.
    #[serde(default, with = "restante_proto::release::v0_3")]
    pub length_bytes: u32,
}

/// Ties a dead letter to the job that it was in a queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DeadJobLink {
    pub origin: LogId,
    pub id: MessageId,
    /// The number under which it is listed by its task.
    pub list: Option<u64>,
}

/// A job's share of the concurrency limit of its group.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Slot {
    #[default]
    Unused,
    Held,
    /// The job, which has this priority, is blocked until it gets one.
    Awaited(u8),
    /// The job is blocked, because its task or its group is paused.
    Paused,
}

impl Slot {
    pub fn is_awaited(self) -> bool {
        matches!(self, Self::Awaited(_))
    }

    /// Whether it keeps its job from being ready.
    pub fn blocks(self) -> bool {
        matches!(self, Self::Awaited(_) | Self::Paused)
    }
}

/// Marks a job that consumers have declined, until one runs it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Declined {
    /// When the first one declined it.
    pub since: Time,
    /// The builds that are not given the job, in ascending order. If there is none, it is in an ordinary lane.
    pub builds: Vec<u64>,
}

/// Marks a job that has entered its queue after one with a higher id, as a delayed or a redriven job may.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Late {
    pub id: MessageId,
    /// The highest id in the queue when it arrived, by which a search passes over it.
    pub after: MessageId,
}

/// Lists a [`Late`] job. Its row key is the log, the job's id and its offset.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LateJob;

impl Row for LateJob {
    const KIND: Kind = Kind::Late;
}

impl Row for Annotation {
    const KIND: Kind = Kind::Annotation;
    const ORDERED: bool = false;
}

impl Annotation {
    /// Whether an earlier message with the same key is still in the log, it waits for a slot, or it is paused.
    pub fn is_blocked(&self) -> bool {
        self.link.is_some_and(|link| link.previous != 0) || self.slot.blocks()
    }

    /// The size of its attempts and deaths, and of its errors beyond what the fixed overhead of a message covers, in bytes.
    pub fn error_bytes(&self) -> u64 {
        let attempts = self.failures.iter().map(Attempt::bytes).sum();
        let Some(history) = &self.history else { return attempts };
        let errors = history.last_error.iter().chain(history.dead_letter.iter().flat_map(|dead| &dead.error));
        let deaths = history.rerouted.as_ref().map_or(0, |route| route.bytes() as u64);
        errors.map(|error| error.len().saturating_sub(SHORT_ERROR_BYTES) as u64).sum::<u64>() + attempts + deaths
    }

    pub fn labels(&self) -> Labels {
        Labels { key: self.link.map(|link| link.hash), group: self.group }
    }
}

/// A message's place in the chain of its key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct KeyLink {
    #[serde(with = "postcard::fixint::le")]
    pub hash: KeyHash,
    /// The offsets of its neighbours, or 0.
    pub previous: u64,
    pub next: u64,
    /// The message's priority, which it needs when it becomes the first of its chain.
    pub priority: u8,
}

/// The offset of the last message with a key. Its row key is the log and the key's hash.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ChainEnd(pub u64);

impl Row for ChainEnd {
    const KIND: Kind = Kind::Chain;
    const ORDERED: bool = false;
}

/// A summary of one log's annotations, by which most lookups are skipped.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Annotated {
    pub count: u64,
    /// No higher offset is annotated.
    pub last: u64,
    /// No higher offset has a history.
    pub last_history: u64,
}

pub(crate) fn chain_key(log: LogId, hash: KeyHash) -> [u64; 3] {
    [log.0, (hash >> 64) as u64, hash as u64]
}

/// The headers of a message by which a log orders it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Labels {
    pub key: Option<KeyHash>,
    /// See [`message_group`].
    pub group: u64,
}

/// The labels of each message in a run. Empty if none has any.
pub(crate) fn labels_of(sizes: &[u32], mut contents: &[u8]) -> Vec<Labels> {
    let mut all = Vec::new();
    for (index, size) in sizes.iter().enumerate() {
        let content;
        (content, contents) = contents.split_at(*size as usize);
        // Most messages have no headers, which is encoded as one zero byte.
        if content.first() == Some(&0) {
            continue;
        }
        let labels = Labels { key: message_key(content).map(xxh3_128), group: message_group(content) };
        if labels != Labels::default() {
            all.resize(sizes.len(), Labels::default());
            all[index] = labels;
        }
    }
    all
}
