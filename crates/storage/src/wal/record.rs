//! Encodes and decodes the records inside a batch. No I/O.
//!
//! Each entry has its own checksum in addition to the sector CRCs, so it can be verified without reading its whole batch.
//! That checksum is also salted, so a misdirected read fails verification.

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{MetaKey, WalEntry};

const ENTRY: u8 = 1;
const TRUNCATE: u8 = 2;
const PURGE_BELOW: u8 = 3;
const META: u8 = 4;
const START: u8 = 5;

/// The size of an entry record excluding its head and body.
pub const ENTRY_OVERHEAD: usize = 21;

/// A segment's first record, with the state that recovery needs once earlier segments are removed. It is followed by a
/// record for each current meta value.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Start {
    /// The previous segment's number, or 0.
    pub previous: u64,
    /// The offset at which the previous segment's batches end.
    pub previous_end: u64,
    /// Entries below this index were purged.
    pub floor: u64,
    /// Index of the first live entry in earlier segments.
    pub base: u64,
    /// One past the index of the last such entry.
    pub next: u64,
}

/// A decoded record.
#[derive(Debug, PartialEq, Eq)]
pub enum Record<'a> {
    /// A log entry. The caller derives its location from the bytes consumed.
    Entry {
        /// The entry's index.
        index: u64,
    },
    /// Removes the entries from this index on.
    Truncate(u64),
    /// Removes the entries below this index.
    PurgeBelow(u64),
    /// Sets a meta value.
    Meta(MetaKey, &'a [u8]),
    /// Starts a segment.
    Start(Start),
}

/// Returns the encoded size of `entry`.
pub fn entry_bytes(entry: &WalEntry) -> usize {
    ENTRY_OVERHEAD + entry.head.len() + entry.body.len()
}

/// Appends the record of `entry`.
pub fn put_entry(buffer: &mut Vec<u8>, salt: u64, entry: &WalEntry) {
    let fixed = fixed(entry.index, entry.head.len() as u32, entry.body.len() as u32);
    buffer.push(ENTRY);
    buffer.extend_from_slice(&fixed);
    buffer.extend_from_slice(&entry_checksum(salt, &fixed, &entry.head, &entry.body).to_le_bytes());
    buffer.extend_from_slice(&entry.head);
    buffer.extend_from_slice(&entry.body);
}

/// Decodes `bytes` as exactly the record of entry `index`, without copying. Returns `None` if verification fails.
pub fn read_entry(bytes: &Bytes, salt: u64, index: u64) -> Option<WalEntry> {
    let mut rest: &[u8] = bytes;
    if take::<1>(&mut rest)? != [ENTRY] {
        return None;
    }
    let fixed_bytes: [u8; 16] = take(&mut rest)?;
    let checksum = u32::from_le_bytes(take(&mut rest)?);
    let head = u32::from_le_bytes(std::array::from_fn(|i| fixed_bytes[8 + i])) as usize;
    let body = u32::from_le_bytes(std::array::from_fn(|i| fixed_bytes[12 + i])) as usize;
    if rest.len() != head.checked_add(body)? || fixed_bytes != fixed(index, head as u32, body as u32) {
        return None;
    }
    if checksum != entry_checksum(salt, &fixed_bytes, &rest[..head], &rest[head..]) {
        return None;
    }
    let rest = bytes.slice(ENTRY_OVERHEAD..);
    Some(WalEntry { index, head: rest.slice(..head), body: rest.slice(head..) })
}

/// Copies `record` if it is a small part of the buffer `read`. An entry lives as long as any message in it is pending,
/// and would otherwise pin the whole buffer outside memory accounting.
pub fn copy_if_small(record: Bytes, read: &Bytes) -> Bytes {
    if record.len() < read.len() / 4 { Bytes::copy_from_slice(&record) } else { record }
}

/// Appends a record that removes the entries from `index` on.
pub fn put_truncate(buffer: &mut Vec<u8>, index: u64) {
    buffer.push(TRUNCATE);
    buffer.extend_from_slice(&index.to_le_bytes());
}

/// Appends a record that removes the entries below `index`.
pub fn put_purge_below(buffer: &mut Vec<u8>, index: u64) {
    buffer.push(PURGE_BELOW);
    buffer.extend_from_slice(&index.to_le_bytes());
}

/// The encoded size of a truncate or purge record.
pub const BOUND_BYTES: usize = 9;

/// Appends a meta value.
pub fn put_meta(buffer: &mut Vec<u8>, key: MetaKey, value: &[u8]) {
    buffer.push(META);
    buffer.push(key as u8);
    buffer.extend_from_slice(&(value.len() as u32).to_le_bytes());
    buffer.extend_from_slice(value);
}

/// Returns the encoded size of a meta record.
pub fn meta_bytes(value: &[u8]) -> usize {
    6 + value.len()
}

/// Appends a segment's first record.
pub fn put_start(buffer: &mut Vec<u8>, start: &Start) {
    buffer.push(START);
    for field in [start.previous, start.previous_end, start.floor, start.base, start.next] {
        buffer.extend_from_slice(&field.to_le_bytes());
    }
}

/// The encoded size of a [`Start`] record.
pub const START_BYTES: usize = 41;

/// Decodes the next record from `bytes`, whose sectors are already verified. Returns `None` if it is malformed.
pub fn take_record<'a>(bytes: &mut &'a [u8]) -> Option<Record<'a>> {
    let [kind] = take(bytes)?;
    Some(match kind {
        ENTRY => {
            let index = u64::from_le_bytes(take(bytes)?);
            let head = u32::from_le_bytes(take(bytes)?) as usize;
            let body = u32::from_le_bytes(take(bytes)?) as usize;
            let _checksum: [u8; 4] = take(bytes)?;
            take_slice(bytes, head.checked_add(body)?)?;
            Record::Entry { index }
        }
        TRUNCATE => Record::Truncate(u64::from_le_bytes(take(bytes)?)),
        PURGE_BELOW => Record::PurgeBelow(u64::from_le_bytes(take(bytes)?)),
        META => {
            let [key] = take(bytes)?;
            let length = u32::from_le_bytes(take(bytes)?) as usize;
            Record::Meta(MetaKey::from_byte(key)?, take_slice(bytes, length)?)
        }
        START => {
            let mut field = || Some(u64::from_le_bytes(take(bytes)?));
            Record::Start(Start {
                previous: field()?,
                previous_end: field()?,
                floor: field()?,
                base: field()?,
                next: field()?,
            })
        }
        _ => return None,
    })
}

fn fixed(index: u64, head: u32, body: u32) -> [u8; 16] {
    let mut fixed = [0; 16];
    fixed[..8].copy_from_slice(&index.to_le_bytes());
    fixed[8..12].copy_from_slice(&head.to_le_bytes());
    fixed[12..].copy_from_slice(&body.to_le_bytes());
    fixed
}

/// This is not a CRC, which would miss whatever the sector CRCs miss. Records that end in their own CRC32C all have the same
/// one, so a stale sector of such a payload can pass for a written one.
fn entry_checksum(salt: u64, fixed: &[u8; 16], head: &[u8], body: &[u8]) -> u32 {
    [fixed, head, body].into_iter().fold(salt, |seed, part| xxh3_64_with_seed(part, seed)) as u32
}

fn take<const N: usize>(bytes: &mut &[u8]) -> Option<[u8; N]> {
    let (taken, rest) = bytes.split_first_chunk::<N>()?;
    *bytes = rest;
    Some(*taken)
}

fn take_slice<'a>(bytes: &mut &'a [u8], length: usize) -> Option<&'a [u8]> {
    let (taken, rest) = bytes.split_at_checked(length)?;
    *bytes = rest;
    Some(taken)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_round_trip() {
        let entry = WalEntry { index: 7, head: Bytes::from_static(b"head"), body: Bytes::from_static(b"body!") };
        let start = Start { previous: 1, previous_end: 2, floor: 3, base: 4, next: 5 };
        let mut buffer = Vec::new();
        put_start(&mut buffer, &start);
        assert_eq!(buffer.len(), START_BYTES);
        put_meta(&mut buffer, MetaKey::Vote, b"v");
        assert_eq!(buffer.len(), START_BYTES + meta_bytes(b"v"));
        put_entry(&mut buffer, 5, &entry);
        assert_eq!(buffer.len(), START_BYTES + meta_bytes(b"v") + entry_bytes(&entry));
        put_truncate(&mut buffer, 8);
        put_purge_below(&mut buffer, 2);
        let mut rest = &buffer[..];
        assert_eq!(take_record(&mut rest), Some(Record::Start(start)));
        assert_eq!(take_record(&mut rest), Some(Record::Meta(MetaKey::Vote, b"v")));
        assert_eq!(take_record(&mut rest), Some(Record::Entry { index: 7 }));
        assert_eq!(take_record(&mut rest), Some(Record::Truncate(8)));
        assert_eq!(take_record(&mut rest), Some(Record::PurgeBelow(2)));
        assert!(rest.is_empty());
        for cut in 0..buffer.len() {
            let mut rest = &buffer[..cut];
            while !rest.is_empty() && take_record(&mut rest).is_some() {}
        }
    }

    #[test]
    fn small_entry_does_not_pin_read_buffer() {
        let read = Bytes::from(vec![7; 100]);
        for (bytes, shares) in [(24, false), (25, true)] {
            let record = copy_if_small(read.slice(..bytes), &read);
            assert_eq!(record, read.slice(..bytes));
            assert_eq!(record.as_ptr() == read.as_ptr(), shares);
        }
    }

    #[test]
    fn entry_checksum_covers_salt_index_and_data() {
        let entry = WalEntry { index: 7, head: Bytes::from_static(b"head"), body: Bytes::from_static(b"body!") };
        let mut buffer = Vec::new();
        put_entry(&mut buffer, 5, &entry);
        assert_eq!(read_entry(&Bytes::from(buffer.clone()), 5, 7), Some(entry));
        assert_eq!(read_entry(&Bytes::from(buffer.clone()), 6, 7), None, "another segment");
        assert_eq!(read_entry(&Bytes::from(buffer.clone()), 5, 8), None, "another index");
        for at in 0..buffer.len() {
            let mut bad = buffer.clone();
            bad[at] ^= 0x10;
            assert_eq!(read_entry(&Bytes::from(bad), 5, 7), None, "byte {at}");
        }
    }
}
