//! What each kind of object holds: a head in postcard, and for some kinds raw bytes after it.

use std::collections::BTreeMap;

use bytes::Bytes;
use restante_proto::{Id, MessageId, Name, Offset, ProducerId, Sequence, Time, Timestamp};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// The contents of an object. Serde encodes its head.
pub trait Format: Serialize + DeserializeOwned + Send + 'static {
    /// The raw bytes that follow the head.
    fn data(&self) -> Vec<&[u8]> {
        Vec::new()
    }

    /// Gives a decoded head its raw bytes. Returns whether they are what it describes.
    fn set_data(&mut self, data: Bytes) -> bool {
        data.is_empty()
    }
}

fn split_off(data: &mut Bytes, bytes: u64) -> Option<Bytes> {
    (bytes <= data.len() as u64).then(|| data.split_to(bytes as usize))
}

/// Messages of a retained topic, in offset order.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TopicMessages {
    /// The messages.
    pub runs: Vec<TopicRun>,
}

/// Messages of one producer with consecutive offsets, ids and sequences.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TopicRun {
    /// The offset of the first.
    pub offset: Offset,
    /// Its id.
    pub message: MessageId,
    /// The sender's name.
    pub from: Name,
    /// The producer that sent them.
    pub producer: ProducerId,
    /// The sequence of the first.
    pub sequence: Sequence,
    /// When they were accepted.
    pub timestamp: Timestamp,
    /// The topic that they were published to.
    pub topic: Option<Name>,
    /// Their priority.
    pub priority: u8,
    /// The elapsed time at which their TTL ends.
    pub expires_at: Option<Time>,
    /// The size of each content, in bytes. Never empty.
    pub sizes: Vec<u32>,
    /// The contents, concatenated.
    #[serde(skip)]
    pub contents: Bytes,
}

impl TopicRun {
    /// The offset after the last message.
    pub fn end(&self) -> u64 {
        self.offset.0.saturating_add(self.sizes.len() as u64)
    }
}

impl Format for TopicMessages {
    fn data(&self) -> Vec<&[u8]> {
        self.runs.iter().map(|run| &run.contents[..]).collect()
    }

    fn set_data(&mut self, mut data: Bytes) -> bool {
        let has_contents = self.runs.iter_mut().all(|run| {
            let contents = split_off(&mut data, run.sizes.iter().copied().map(u64::from).sum());
            contents.map(|contents| run.contents = contents).is_some() && !run.sizes.is_empty()
        });
        has_contents && data.is_empty() && self.runs.is_sorted_by(|one, next| one.end() <= next.offset.0)
    }
}

/// Committed entries of the Raft log. Those that Raft writes for itself are left out.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogEntries {
    /// The index and the size in bytes of each entry.
    sizes: Vec<(u64, u64)>,
    #[serde(skip)]
    bodies: Vec<Bytes>,
}

impl LogEntries {
    /// Adds an entry after the others.
    pub fn push(&mut self, index: u64, body: Bytes) {
        self.sizes.push((index, body.len() as u64));
        self.bodies.push(body);
    }

    /// The index and the body of each entry, in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = (u64, &Bytes)> {
        self.sizes.iter().map(|(index, _)| *index).zip(&self.bodies)
    }
}

impl Format for LogEntries {
    fn data(&self) -> Vec<&[u8]> {
        self.bodies.iter().map(|body| &body[..]).collect()
    }

    fn set_data(&mut self, mut data: Bytes) -> bool {
        self.bodies = self.sizes.iter().map_while(|(_, bytes)| split_off(&mut data, *bytes)).collect();
        self.bodies.len() == self.sizes.len() && data.is_empty() && self.sizes.is_sorted_by(|one, next| one.0 < next.0)
    }
}

/// Consecutive bytes of a backup file.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotPart {
    /// The bytes, in any number of pieces.
    #[serde(skip)]
    pub pieces: Vec<Bytes>,
}

impl Format for SnapshotPart {
    fn data(&self) -> Vec<&[u8]> {
        self.pieces.iter().map(|piece| &piece[..]).collect()
    }

    fn set_data(&mut self, data: Bytes) -> bool {
        self.pieces = vec![data];
        true
    }
}

/// How an attempt to upload a snapshot has ended. The first leader to create the object decides.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Manifest {
    /// All parts are durable.
    Complete(Snapshot),
    /// A later leader deletes the parts.
    Abandoned,
}

impl Format for Manifest {}

/// A complete snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Snapshot {
    /// The number of parts.
    pub parts: u64,
    /// Their size before compression, in bytes.
    pub bytes: u64,
    /// The UTC of its last entry that has a stamp.
    pub utc: Timestamp,
    /// The elapsed time at which the upload ended. Its retention counts from there.
    pub completed_at: Time,
    /// Whether the cluster required authentication.
    pub is_secured: bool,
    /// What neither it nor any later state has.
    pub horizon: Horizon,
}

/// The messages that the retained topics had permanently lost at some log index.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Horizon {
    /// That index.
    pub applied: u64,
    /// For each topic that existed, the offset up to which it had no message.
    pub floors: BTreeMap<Id, Offset>,
}

impl Horizon {
    /// Whether the topic `log` had lost all messages up to `last`.
    pub fn has_passed(&self, log: Id, last: Offset) -> bool {
        log.index() <= self.applied && self.floors.get(&log).is_none_or(|floor| last <= *floor)
    }
}

/// What a server writes at its start.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerMarker {
    /// The server's name.
    pub server: Name,
    /// The public keys for which it can decrypt.
    pub keys: Vec<String>,
}

impl Format for ServerMarker {}

/// An object whose name says everything.
impl Format for () {}
