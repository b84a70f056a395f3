//! Feeds a snapshot writer reordered, corrupted and forged chunks. A finished snapshot must contain exactly the
//! accepted records, and an unfinished one must change nothing.

use std::collections::BTreeMap;
use std::sync::OnceLock;

use arbitrary::{Arbitrary, Unstructured};
use bytes::Bytes;
use restante_proto::storage::records::CONTENT_KIND;
use restante_state::Change;
use restante_storage::{Checkpoint, SnapshotWriter};

use super::checkpoint::{Contents, contents, ignore_redb_panics, open};
use restante_storage::testing::FaultDisk;

const CRC_AT: usize = 8;
const CRC_END: usize = 12;
const END: u16 = 1;

#[derive(Debug, Arbitrary)]
enum Step {
    /// An unmodified chunk, chosen by index.
    Chunk {
        n: u8,
    },
    Next,
    /// A chunk with one byte changed, optionally with a recomputed checksum.
    Edited {
        n: u8,
        at: u16,
        flip: u8,
        valid_checksum: bool,
    },
    Crafted {
        after: Vec<u8>,
        records: Vec<(Vec<u8>, Vec<u8>)>,
        end: bool,
        miscounted: bool,
        follows: bool,
    },
    Raw {
        bytes: Vec<u8>,
        valid_checksum: bool,
    },
    Finish,
    /// Abandons the current snapshot.
    Restart,
}

struct Run {
    disk: FaultDisk,
    checkpoint: Checkpoint,
    /// The checkpoint's expected contents.
    expected: Contents,
    writer: Option<SnapshotWriter>,
    /// The records that the current writer accepted.
    accepted: BTreeMap<Vec<u8>, Bytes>,
    next: usize,
    finished: u64,
}

/// Decodes `data` as a series of snapshot chunks and applies them.
pub fn snapshot(data: &[u8]) {
    ignore_redb_panics();
    let mut input = Unstructured::new(data);
    let disk = FaultDisk::new();
    let checkpoint = open(&disk).expect("an empty disk");
    let old = Change::Put { key: b"old".to_vec(), head: Vec::new(), content: Bytes::from_static(b"state") };
    checkpoint.flush(&[old], b"old").expect("a disk in memory");
    let good = contents(&checkpoint).expect("flushed contents are readable");
    let mut run =
        Run { disk, checkpoint, expected: good, writer: None, accepted: BTreeMap::new(), next: 0, finished: 0 };
    for _ in 0..40 {
        if input.is_empty() {
            break;
        }
        let Ok(step) = input.arbitrary::<Step>() else { break };
        run.step(step);
    }
    assert_eq!(contents(&run.checkpoint).expect("whole"), run.expected);
    let Run { disk, checkpoint, writer, expected: good, .. } = run;
    drop((writer, checkpoint));
    let reopened = open(&disk.kill()).expect("the checkpoint reopens");
    assert_eq!(contents(&reopened).expect("whole"), good);
}

impl Run {
    fn step(&mut self, step: Step) {
        let sent = sample_chunks();
        let nth = |n: u8| &sent[usize::from(n) % sent.len()];
        match step {
            Step::Chunk { n } => self.chunk(nth(n)),
            Step::Next => {
                let chunk = &sent[self.next % sent.len()];
                self.next += 1;
                self.chunk(chunk);
            }
            Step::Edited { n, at, flip, valid_checksum } => {
                let mut bytes = nth(n).to_vec();
                let at = usize::from(at) % bytes.len();
                bytes[at] ^= flip;
                if valid_checksum {
                    fix_checksum(&mut bytes);
                }
                self.chunk(&bytes.into());
            }
            Step::Crafted { after, records, end, miscounted, follows } => {
                let after = if follows { self.last_key() } else { after };
                self.chunk(&craft(&after, &records, end, miscounted));
            }
            Step::Raw { mut bytes, valid_checksum } => {
                if valid_checksum {
                    fix_checksum(&mut bytes);
                }
                self.chunk(&bytes.into());
            }
            Step::Finish => {
                let Some(writer) = self.writer.take() else { return };
                self.finished += 1;
                let meta = Bytes::copy_from_slice(&self.finished.to_le_bytes());
                if writer.finish(&meta).is_ok() {
                    self.expected = (std::mem::take(&mut self.accepted), Some(meta));
                }
                assert_eq!(contents(&self.checkpoint).expect("whole"), self.expected);
            }
            Step::Restart => self.writer = None,
        }
    }

    fn last_key(&self) -> Vec<u8> {
        self.accepted.last_key_value().map(|(key, _)| key.clone()).unwrap_or_default()
    }

    fn chunk(&mut self, chunk: &Bytes) {
        if self.writer.is_none() {
            self.accepted.clear();
            self.next = 1;
        }
        let writer = self.writer.get_or_insert_with(|| self.checkpoint.snapshot_writer().expect("a disk in memory"));
        if writer.chunk(chunk).is_err() {
            // Like a server, abandon the snapshot after a bad chunk.
            self.writer = None;
            return;
        }
        let (after, records) = read(chunk).expect("an accepted chunk is well-formed");
        assert_eq!(after, self.last_key(), "an out-of-sequence chunk was accepted");
        for (key, value) in records {
            let first = self.accepted.is_empty();
            assert!(first || key > self.last_key(), "unordered keys were accepted");
            self.accepted.insert(key, value);
        }
    }
}

/// Recomputes a chunk's checksum.
fn fix_checksum(bytes: &mut [u8]) {
    if bytes.len() >= CRC_END {
        let crc = crc32c::crc32c_append(crc32c::crc32c(&bytes[..CRC_AT]), &bytes[CRC_END..]);
        bytes[CRC_AT..CRC_END].copy_from_slice(&crc.to_le_bytes());
    }
}

fn craft(after: &[u8], records: &[(Vec<u8>, Vec<u8>)], end: bool, miscounted: bool) -> Bytes {
    let mut bytes = b"RSTK".to_vec();
    bytes.extend_from_slice(&1u16.to_le_bytes());
    bytes.extend_from_slice(&(if end { END } else { 0 }).to_le_bytes());
    bytes.extend_from_slice(&[0; 4]);
    let length = |bytes: &mut Vec<u8>, n: usize| bytes.extend_from_slice(&(n as u32).to_le_bytes());
    length(&mut bytes, records.len() + usize::from(miscounted));
    length(&mut bytes, after.len());
    bytes.extend_from_slice(after);
    for (key, value) in records {
        length(&mut bytes, key.len());
        length(&mut bytes, value.len());
        bytes.extend_from_slice(key);
        bytes.extend_from_slice(value);
    }
    fix_checksum(&mut bytes);
    bytes.into()
}

/// The key that precedes a chunk, and the chunk's records.
type DecodedChunk = (Vec<u8>, Vec<(Vec<u8>, Bytes)>);

/// Decodes a chunk independently of the production parser, without verifying it.
fn read(chunk: &Bytes) -> Option<DecodedChunk> {
    fn take(rest: &mut Bytes, n: usize) -> Option<Bytes> {
        (rest.len() >= n).then(|| rest.split_to(n))
    }
    fn number(rest: &mut Bytes) -> Option<usize> {
        Some(u32::from_le_bytes(take(rest, 4)?[..].try_into().ok()?) as usize)
    }
    let mut rest = chunk.slice(CRC_END..);
    let count = number(&mut rest)?;
    let after = number(&mut rest)?;
    let after = take(&mut rest, after)?.to_vec();
    let mut records = Vec::new();
    for _ in 0..count {
        let key = number(&mut rest)?;
        let value = number(&mut rest)?;
        records.push((take(&mut rest, key)?.to_vec(), take(&mut rest, value)?));
    }
    rest.is_empty().then_some((after, records))
}

/// Returns the chunks of a valid snapshot.
fn sample_chunks() -> &'static [Bytes] {
    static CHUNKS: OnceLock<Vec<Bytes>> = OnceLock::new();
    CHUNKS.get_or_init(|| {
        let checkpoint = open(&FaultDisk::new()).expect("an empty disk");
        let put = |i: u64| Change::Put {
            // The later values go to message segments.
            key: [&[0, 0, if i < 12 { 0 } else { CONTENT_KIND }][..], &i.to_be_bytes()[3..]].concat(),
            head: b"head".to_vec(),
            content: vec![i as u8; (i * 31 % 70) as usize].into(),
        };
        checkpoint.flush(&(0..24).map(put).collect::<Vec<_>>(), b"sent").expect("a disk in memory");
        let reader = checkpoint.snapshot().expect("whole");
        let mut chunks: Vec<Bytes> = Vec::new();
        let mut after = None;
        loop {
            let chunk = reader.chunk(after.as_deref(), 400).expect("whole");
            chunks.push(chunk.bytes);
            after = chunk.last_key;
            if chunk.end {
                return chunks;
            }
        }
    })
}
