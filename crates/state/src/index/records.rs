//! The keys and values of checkpoint records.
//!
//! A key is `shard (u16) | kind (u8) | ids`, big-endian, so that a record sorts after those it refers to. A value is
//! `version (u8) | postcard`, except that the contents of a run are stored as they are. The version is that of the oldest
//! [release](restante_proto::release) that can read the record, so it differs between records.

use std::ops::Deref;

use restante_proto::release::with_layout;
use restante_proto::storage::records::{BACKLOG_KIND, CONTENT_KIND, EXPIRING_KIND, SORTED_KINDS_START};
use restante_proto::{MessageId, Release, Scope, ShardId};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

/// The version of the records that need `release`.
pub const fn records_version(release: Release) -> u8 {
    13 + release as u8
}

/// The only shard.
const SHARD: ShardId = Scope::DEFAULT.shard;

/// The type of a record: the third byte of its key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub(crate) enum Kind {
    Meta = 1,
    Progress = 2,
    Connection = 3,
    Disk = 4,
    Registration = 5,
    Inbox = 6,
    Producer = 7,
    Will = 8,
    WillMark = 9,
    Server = 10,
    Retired = 11,
    Topic = 12,
    Subscriber = 13,
    Subscription = 14,
    /// An exchange or a binding.
    Routing = 15,
    Release = 16,
    Settings = 17,
    Consumer = 18,
    Cursor = 19,
    Access = 20,
    Namespace = 21,
    Role = 22,
    User = 23,
    Token = 24,
    Session = 25,
    LastValue = 26,
    Account = 27,
    Schedule = 28,
    Globals = 29,
    EndedFilters = 30,
    /// Describes the message state. It is the last kind that a start loads.
    Messages = 31,
    Run = SORTED_KINDS_START,
    Span = BACKLOG_KIND,
    Retained = 34,
    Timer = 35,
    Annotation = 36,
    Chain = 37,
    Ready = 38,
    Due = 39,
    IdempotencyKey = EXPIRING_KIND,
    Request = 41,
    Rank = 42,
    Late = 43,
    Ended = 44,
    EndOrder = 45,
    Tiered = 46,
    Summaries = 47,
    Node = 48,
    DependsOn = 49,
    Dependent = 50,
    Mark = 51,
    UniqueJob = 52,
    DeadJob = 53,
    TaskStats = 54,
    HeldSlots = 55,
    SlotWaiter = 56,
    KeptResult = 57,
    WaitingLetter = 58,
    Head = 59,
    Contents = CONTENT_KIND,
}

impl Kind {
    /// The release that added the kind.
    pub fn since(self) -> Release {
        match self {
            Self::Routing | Self::Release | Self::Globals | Self::Will | Self::WillMark | Self::EndedFilters => {
                Release::V0_3
            }
            Self::Connection => Release::V0_3,
            _ if (Self::Summaries..=Self::Head).contains(&self) => Release::V0_3,
            _ => Release::V0_2,
        }
    }

    pub const ALL: [Self; 60] = [
        Self::Meta,
        Self::Progress,
        Self::Connection,
        Self::Disk,
        Self::Registration,
        Self::Inbox,
        Self::Producer,
        Self::Will,
        Self::WillMark,
        Self::Server,
        Self::Retired,
        Self::Topic,
        Self::Subscriber,
        Self::Subscription,
        Self::Routing,
        Self::Release,
        Self::Settings,
        Self::Consumer,
        Self::Cursor,
        Self::Access,
        Self::Namespace,
        Self::Role,
        Self::User,
        Self::Token,
        Self::Session,
        Self::LastValue,
        Self::Account,
        Self::Schedule,
        Self::Globals,
        Self::EndedFilters,
        Self::Messages,
        Self::Run,
        Self::Span,
        Self::Retained,
        Self::Timer,
        Self::Annotation,
        Self::Chain,
        Self::Ready,
        Self::Due,
        Self::IdempotencyKey,
        Self::Request,
        Self::Rank,
        Self::Late,
        Self::Ended,
        Self::EndOrder,
        Self::Tiered,
        Self::Summaries,
        Self::Node,
        Self::DependsOn,
        Self::Dependent,
        Self::Mark,
        Self::UniqueJob,
        Self::DeadJob,
        Self::TaskStats,
        Self::HeldSlots,
        Self::SlotWaiter,
        Self::KeptResult,
        Self::WaitingLetter,
        Self::Head,
        Self::Contents,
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
    #[error("the record has version {found}, but this build supports 13 to {known}; use the build that wrote it")]
    Version {
        /// The record's version.
        found: u8,
        /// The newest supported version.
        known: u8,
    },
    /// The value cannot be decoded.
    #[error("cannot decode the value: {0}")]
    Value(#[from] postcard::Error),
    /// The value is longer than its record.
    #[error("{0} unexpected bytes follow the value")]
    TrailingBytes(usize),
}

/// Builds a key from a kind and numeric ids.
pub(crate) fn key(kind: Kind, ids: &[u64]) -> Vec<u8> {
    let mut key = Vec::new();
    put_key(&mut key, kind, ids);
    key
}

/// A [`key`] of up to four ids that needs no allocation.
pub(crate) struct RowKey {
    bytes: [u8; 3 + 4 * 8],
    len: usize,
}

impl RowKey {
    #[inline]
    pub fn new<const N: usize>(kind: Kind, ids: [u64; N]) -> Self {
        let mut key = Self { bytes: [0; _], len: 3 + N * 8 };
        key.bytes[..2].copy_from_slice(&SHARD.to_be_bytes());
        key.bytes[2] = kind as u8;
        for (bytes, id) in key.bytes[3..3 + N * 8].chunks_exact_mut(8).zip(ids) {
            bytes.copy_from_slice(&id.to_be_bytes());
        }
        key
    }
}

impl Deref for RowKey {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.bytes[..self.len]
    }
}

/// Appends a [`key`].
pub(crate) fn put_key(buffer: &mut Vec<u8>, kind: Kind, ids: &[u64]) {
    put_key_prefix(buffer, kind, ids.len() * 8);
    ids.iter().for_each(|id| buffer.extend_from_slice(&id.to_be_bytes()));
}

/// Appends a key whose id is a byte string.
pub(crate) fn put_key_of_bytes(buffer: &mut Vec<u8>, kind: Kind, bytes: &[u8]) {
    put_key_prefix(buffer, kind, bytes.len());
    buffer.extend_from_slice(bytes);
}

fn put_key_prefix(buffer: &mut Vec<u8>, kind: Kind, more: usize) {
    buffer.reserve(3 + more);
    buffer.extend_from_slice(&SHARD.to_be_bytes());
    buffer.push(kind as u8);
}

/// Splits a key into its kind and ids, and validates its length.
pub(crate) fn split_key(key: &[u8]) -> Result<(Kind, &[u8]), BadRecord> {
    let bad = || BadRecord::Key { key: key.iter().map(|b| format!("{b:02x}")).collect() };
    let ([a, b, kind], ids) = key.split_first_chunk::<3>().ok_or_else(bad)?;
    let kind = Kind::ALL.into_iter().find(|existing| *existing as u8 == *kind).ok_or_else(bad)?;
    let expected = match kind {
        Kind::Meta | Kind::Access | Kind::Globals | Kind::Messages => 0,
        Kind::Release | Kind::Namespace | Kind::Token | Kind::Session | Kind::Schedule | Kind::EndedFilters => 8,
        Kind::Server => ids.len(),
        Kind::Head => 8,
        Kind::Routing
        | Kind::Progress
        | Kind::Connection
        | Kind::Registration
        | Kind::Inbox
        | Kind::Producer
        | Kind::Retired => 8,
        Kind::Topic | Kind::Settings | Kind::Will | Kind::Consumer | Kind::Run | Kind::Contents => 8,
        Kind::Annotation | Kind::Due | Kind::Request | Kind::EndOrder | Kind::Tiered | Kind::WaitingLetter => 16,
        Kind::Chain | Kind::Ready | Kind::Rank | Kind::Late | Kind::Ended => 24,
        Kind::Account | Kind::Disk | Kind::Subscriber | Kind::Span | Kind::Retained => 16,
        Kind::Summaries | Kind::Node | Kind::KeptResult | Kind::Mark | Kind::TaskStats | Kind::HeldSlots => 16,
        Kind::DependsOn | Kind::Dependent | Kind::UniqueJob | Kind::DeadJob => 24,
        Kind::Timer | Kind::IdempotencyKey | Kind::WillMark | Kind::SlotWaiter => 32,
        Kind::Subscription | Kind::Cursor | Kind::Role | Kind::User | Kind::LastValue => ids.len().max(9),
    };
    if ShardId::from_be_bytes([*a, *b]) == SHARD && ids.len() == expected { Ok((kind, ids)) } else { Err(bad()) }
}

/// The `index`-th id of a key that [`split_key`] has validated.
pub(crate) fn id_at(ids: &[u8], index: usize) -> u64 {
    ids.get(index * 8..).and_then(<[u8]>::first_chunk::<8>).map_or(0, |bytes| u64::from_be_bytes(*bytes))
}

/// The highest key in the catalog. Later records belong to the message state.
pub fn last_catalog_key() -> Vec<u8> {
    key(Kind::Messages, &[])
}

/// The numeric ids in a key.
pub(crate) fn ids_of<const N: usize>(key: &[u8]) -> Result<[u64; N], BadRecord> {
    let (_, ids) = split_key(key)?;
    Ok(std::array::from_fn(|index| id_at(ids, index)))
}

/// The key of the record whose value is the concatenated contents of the run that starts with the message `run`.
pub fn content_key(run: MessageId) -> Vec<u8> {
    key(Kind::Contents, &[run.0])
}

/// Whether a build of `release` can read the record that has this key and starts with `head`.
pub(crate) fn is_readable_by(release: Release, key: &[u8], head: &[u8]) -> bool {
    split_key(key).is_ok_and(|(kind, _)| {
        kind.since() <= release
            && (kind == Kind::Contents || head.first().is_none_or(|it| *it <= records_version(release)))
    })
}

/// Hashes a record for the checksum of its table.
pub(crate) fn hash(key: &[u8], value: &[u8]) -> u64 {
    xxh3_64(value).wrapping_mul(xxh3_64(key) | 1)
}

/// Encodes a record's value.
pub(crate) fn encode<T: Serialize>(record: &T) -> Vec<u8> {
    // Most values fit without growing the vector.
    let mut value = Vec::with_capacity(64);
    put(&mut value, record);
    value
}

/// Appends a record's value.
pub(crate) fn put<T: Serialize>(buffer: &mut Vec<u8>, record: &T) {
    let release = Release::of(record);
    buffer.push(records_version(release));
    // Encoding cannot fail: all records have known lengths and the vector grows as needed.
    *buffer = with_layout(release, || postcard::to_extend(record, std::mem::take(buffer))).0.expect("a record encodes");
}

/// Decodes a record and returns it with the trailing bytes.
fn decode<'a, T: Deserialize<'a>>(value: &'a [u8]) -> Result<(T, &'a [u8]), BadRecord> {
    let (&found, rest) = value.split_first().ok_or(postcard::Error::DeserializeUnexpectedEnd)?;
    let release = Release::ALL.into_iter().find(|release| records_version(*release) == found);
    let release = release.ok_or(BadRecord::Version { found, known: records_version(Release::NEWEST) })?;
    Ok(with_layout(release, || postcard::take_from_bytes(rest)).0?)
}

/// Decodes a record that must have no trailing bytes.
pub(crate) fn decode_all<'a, T: Deserialize<'a>>(value: &'a [u8]) -> Result<T, BadRecord> {
    match decode(value)? {
        (record, []) => Ok(record),
        (_, rest) => Err(BadRecord::TrailingBytes(rest.len())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use restante_proto::Id;

    #[test]
    fn record_has_a_later_version_only_while_it_uses_an_added_field() {
        #[derive(Debug, PartialEq, Serialize, Deserialize)]
        struct Grown(u8, #[serde(default, with = "restante_proto::release::v0_3")] u8);
        for (record, value) in [(Grown(1, 0), &[13, 1][..]), (Grown(1, 7), &[14, 1, 7])] {
            assert_eq!(encode(&record), value);
            assert_eq!(is_readable_by(Release::V0_2, &key(Kind::Meta, &[]), value), record.1 == 0);
            assert_eq!(decode_all(value), Ok(record));
        }
        assert_eq!(decode_all::<Grown>(&[15, 1, 2]), Err(BadRecord::Version { found: 15, known: 14 }));
        assert!(!is_readable_by(Release::V0_2, &key(Kind::Globals, &[]), &[13]));
    }

    #[test]
    fn keys_sort_by_kind_then_id() {
        let keys = [
            key(Kind::Meta, &[]),
            key(Kind::Producer, &[255]),
            key(Kind::Producer, &[256]),
            key(Kind::Span, &[1, 2]),
            key(Kind::Span, &[1, 300]),
            key(Kind::Span, &[2, 0]),
            content_key(Id(1)),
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
}
