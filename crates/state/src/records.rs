//! The keys and values of checkpoint records.
//!
//! A key is `shard (u16) | kind (u8) | ids`, big-endian, so that a record sorts after those it refers to. A value is
//! `version (u8) | postcard`, followed by the raw content for a message.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::deadline::Deadline;
use super::delayed::Destination;
use super::producers::{PackedOutcome, PendingReceipt};
use super::revisions::Revisions;
use restante_proto::sharing::{DeliveryOutcome, DeliveryReceipt, Unreached};
use restante_proto::{
    Epoch, IdBase, MessageId, ProducerId, Quotas, RegistrationId, RequestId, Sequence, ShardId, Stamp, Time, Timestamp,
};

/// The version of the record format.
pub const RECORDS_VERSION: u8 = 2;
/// The only shard.
const SHARD: ShardId = 0;

/// The type of a record: the third byte of its key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub(super) enum Kind {
    Meta = 1,
    Progress = 2,
    Disk = 4,
    Registration = 5,
    Inbox = 6,
    Producer = 7,
    Message = 8,
    Slot = 9,
    Server = 10,
    Retired = 11,
    Topic = 12,
    Subscriber = 13,
    Subscription = 14,
    Tracked = 15,
    Scheduled = 16,
    Settings = 17,
    Retained = 18,
}

impl Kind {
    const ALL: [Self; 17] = [
        Self::Meta,
        Self::Progress,
        Self::Disk,
        Self::Registration,
        Self::Inbox,
        Self::Producer,
        Self::Message,
        Self::Slot,
        Self::Server,
        Self::Retired,
        Self::Topic,
        Self::Subscriber,
        Self::Subscription,
        Self::Tracked,
        Self::Scheduled,
        Self::Settings,
        Self::Retained,
    ];
}

/// A record that cannot be read.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BadRecord {
    /// The key has an unknown kind, shard or length.
    #[error("unknown record key {key}")]
    Key {
        /// The key in hexadecimal.
        key: String,
    },
    /// The record has an unsupported version.
    #[error("the record has version {found}, but this build supports only {known}; use the build that wrote it")]
    Version {
        /// The record's version.
        found: u8,
        /// The supported version.
        known: u8,
    },
    /// The value cannot be decoded.
    #[error("cannot decode the value: {0}")]
    Value(#[from] postcard::Error),
    /// The content has the wrong length.
    #[error("expected {expected} bytes of content, found {have}")]
    Length {
        /// Actual length, in bytes.
        have: usize,
        /// Expected length, in bytes.
        expected: usize,
    },
}

/// The state's global fields.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct MetaRecord {
    pub applied: u64,
    pub time: Stamp,
    pub quotas: Quotas,
    pub malformed: u64,
    pub id_base: IdBase,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct ProgressRecord {
    pub boot: u64,
    pub last: u64,
}

/// A current or former member of the cluster.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct ServerRecord<'a> {
    /// `None` if the server was removed.
    pub address: Option<&'a str>,
    pub replica_id: Option<u64>,
    pub added_by: RequestId,
    pub removed_by: RequestId,
    pub drained: bool,
    pub drained_by: RequestId,
    pub undrained_by: RequestId,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct RegistrationRecord<'a> {
    pub name: &'a str,
    pub request_id: RequestId,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct InboxRecord<'a> {
    pub server: &'a str,
    pub last_seen: Time,
    pub ack_floor: u64,
    pub end: u64,
    pub epoch: Epoch,
    #[serde(borrow)]
    pub consumer: Option<ConsumerRecord<'a>>,
    pub redelivered_up_to: u64,
    pub possibly_seen_up_to: u64,
    /// Set once the client has been updated. Subscriptions and settings have their own records.
    pub config: Option<Revisions>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct TopicRecord<'a> {
    pub name: &'a str,
    pub request_id: RequestId,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct TrackedRecord {
    pub sender: RegistrationId,
    pub producer: ProducerId,
    pub sequence: Sequence,
    pub outcome: DeliveryOutcome,
}

/// A delayed message. Its due time is in the key.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct ScheduledRecord {
    pub sender: RegistrationId,
    pub to: Destination,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct ConsumerRecord<'a> {
    pub request_id: RequestId,
    pub prefetch: u32,
    pub connected: bool,
    pub server: Option<&'a str>,
    pub stream: Option<&'a str>,
}

#[derive(Debug, Serialize)]
pub(super) struct ProducerRecord<'a> {
    pub registration: RegistrationId,
    pub request_id: RequestId,
    pub confirmed: u64,
    pub last_used: Time,
    pub last_checked: Time,
    pub outcomes: &'a VecDeque<PackedOutcome>,
    pub unreached: &'a BTreeMap<u64, Unreached>,
    pub collected: u64,
    pub receipts: &'a VecDeque<PendingReceipt>,
}

/// The owned form of [`ProducerRecord`], for decoding.
#[derive(Debug, Deserialize)]
pub(super) struct OwnedProducerRecord {
    pub registration: RegistrationId,
    pub request_id: RequestId,
    pub confirmed: u64,
    pub last_used: Time,
    pub last_checked: Time,
    pub outcomes: VecDeque<PackedOutcome>,
    pub unreached: BTreeMap<u64, Unreached>,
    pub collected: u64,
    pub receipts: VecDeque<PendingReceipt>,
}

/// A message's metadata. The content follows it in the same value.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct MessageRecord<'a> {
    pub producer: ProducerId,
    pub sequence: Sequence,
    pub timestamp: Timestamp,
    pub from: &'a str,
    pub digest: u64,
    pub content_bytes: u32,
    pub topic: Option<&'a str>,
    pub wants_receipt: bool,
    pub receipt: Option<DeliveryReceipt>,
    pub expires_at: Option<Deadline>,
}

/// Builds a key from a kind and numeric ids.
pub(super) fn key(kind: Kind, ids: &[u64]) -> Vec<u8> {
    let mut key = Vec::new();
    put_key(&mut key, kind, ids);
    key
}

/// Appends a [`key`].
pub(super) fn put_key(buffer: &mut Vec<u8>, kind: Kind, ids: &[u64]) {
    put_key_prefix(buffer, kind, ids.len() * 8);
    ids.iter().for_each(|id| buffer.extend_from_slice(&id.to_be_bytes()));
}

/// Appends a key whose id is a byte string.
pub(super) fn put_key_of_bytes(buffer: &mut Vec<u8>, kind: Kind, bytes: &[u8]) {
    put_key_prefix(buffer, kind, bytes.len());
    buffer.extend_from_slice(bytes);
}

fn put_key_prefix(buffer: &mut Vec<u8>, kind: Kind, more: usize) {
    buffer.reserve(3 + more);
    buffer.extend_from_slice(&SHARD.to_be_bytes());
    buffer.push(kind as u8);
}

/// Splits a key into its kind and ids, and validates its length.
pub(super) fn split_key(key: &[u8]) -> Result<(Kind, &[u8]), BadRecord> {
    let bad = || BadRecord::Key { key: key.iter().map(|b| format!("{b:02x}")).collect() };
    let ([a, b, kind], ids) = key.split_first_chunk::<3>().ok_or_else(bad)?;
    let kind = Kind::ALL.into_iter().find(|existing| *existing as u8 == *kind).ok_or_else(bad)?;
    let expected = match kind {
        Kind::Meta => 0,
        Kind::Server => ids.len(),
        Kind::Progress | Kind::Registration | Kind::Inbox | Kind::Producer | Kind::Message | Kind::Retired => 8,
        Kind::Topic | Kind::Tracked | Kind::Settings => 8,
        Kind::Disk | Kind::Slot | Kind::Subscriber | Kind::Scheduled | Kind::Retained => 16,
        Kind::Subscription => ids.len().max(9),
    };
    if ShardId::from_be_bytes([*a, *b]) == SHARD && ids.len() == expected { Ok((kind, ids)) } else { Err(bad()) }
}

/// The `index`-th id of a key that [`split_key`] has validated.
pub(super) fn id_at(ids: &[u8], index: usize) -> u64 {
    ids[index * 8..].first_chunk::<8>().map_or(0, |bytes| u64::from_be_bytes(*bytes))
}

/// The key of the record that holds a message's content.
pub fn content_key(message: MessageId) -> Vec<u8> {
    key(Kind::Message, &[message.0])
}

/// Extracts the content from the value stored at [`content_key`].
///
/// # Errors
/// [`BadRecord`] if the value is not a valid message record.
pub fn content_of(value: &Bytes) -> Result<Bytes, BadRecord> {
    let (record, content) = decode::<MessageRecord<'_>>(value)?;
    let expected = record.content_bytes as usize;
    if content.len() != expected {
        return Err(BadRecord::Length { have: content.len(), expected });
    }
    Ok(value.slice(value.len() - expected..))
}

/// Encodes a record's value, without any content.
pub(super) fn encode<T: Serialize>(record: &T) -> Vec<u8> {
    let mut value = Vec::new();
    put(&mut value, record);
    value
}

/// Appends a record's value, without any content.
pub(super) fn put<T: Serialize>(buffer: &mut Vec<u8>, record: &T) {
    buffer.push(RECORDS_VERSION);
    // Encoding cannot fail: all records have known lengths and the vector grows as needed.
    *buffer = postcard::to_extend(record, std::mem::take(buffer)).expect("a record encodes");
}

/// Decodes a record and returns it with the trailing bytes.
pub(super) fn decode<'a, T: Deserialize<'a>>(value: &'a [u8]) -> Result<(T, &'a [u8]), BadRecord> {
    match value.split_first() {
        Some((&RECORDS_VERSION, rest)) => Ok(postcard::take_from_bytes(rest)?),
        Some((&found, _)) => Err(BadRecord::Version { found, known: RECORDS_VERSION }),
        None => Err(BadRecord::Value(postcard::Error::DeserializeUnexpectedEnd)),
    }
}

/// Decodes a record that must have no trailing bytes.
pub(super) fn decode_all<'a, T: Deserialize<'a>>(value: &'a [u8]) -> Result<T, BadRecord> {
    match decode(value)? {
        (record, []) => Ok(record),
        (_, rest) => Err(BadRecord::Length { have: rest.len(), expected: 0 }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use restante_proto::Id;

    #[test]
    fn keys_sort_by_kind_then_id() {
        let keys = [
            key(Kind::Meta, &[]),
            key(Kind::Producer, &[255]),
            key(Kind::Producer, &[256]),
            content_key(Id(1)),
            key(Kind::Slot, &[1, 2]),
            key(Kind::Slot, &[1, 300]),
            key(Kind::Slot, &[2, 0]),
        ];
        assert!(keys.is_sorted());
        for key in keys {
            assert!(split_key(&key).is_ok());
            assert!(matches!(split_key(&[key, vec![0]].concat()), Err(BadRecord::Key { .. })));
        }
        assert!(split_key(&[0, 1, Kind::Meta as u8]).is_err(), "another shard");
        assert!(split_key(&[0, 0, 99]).is_err());
        assert!(split_key(&[]).is_err());
    }

    #[test]
    fn content_is_extracted_from_its_record() {
        let record = MessageRecord {
            producer: Id(1),
            sequence: Sequence(2),
            timestamp: Timestamp(3),
            from: "a",
            digest: u64::MAX,
            content_bytes: 5,
            topic: None,
            wants_receipt: false,
            receipt: None,
            expires_at: None,
        };
        let mut value = encode(&record);
        value.extend_from_slice(b"hello");
        assert_eq!(content_of(&value.clone().into()).as_deref(), Ok(&b"hello"[..]));
        value.push(b'!');
        assert_eq!(content_of(&value.clone().into()), Err(BadRecord::Length { have: 6, expected: 5 }));
        value[0] = 99;
        assert_eq!(content_of(&value.into()), Err(BadRecord::Version { found: 99, known: RECORDS_VERSION }));
        assert!(content_of(&Bytes::new()).is_err());
    }
}
