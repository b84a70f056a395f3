//! Benchmark payloads: a message id, a scheduled send time and incompressible filler.

use std::ops::RangeInclusive;

use bytes::Bytes;

/// Size of the id and timestamp, and therefore the minimum payload size.
pub const HEADER_BYTES: usize = 16;
/// The filler is this many payloads long, within [`OFFSETS`], so that neighbouring large payloads do not compress either.
const FILLER_PAYLOADS: usize = 256;
/// Number of distinct starting points in the filler.
const OFFSETS: RangeInclusive<usize> = 64 << 10..=64 << 20;

/// Identifies a message among those sent to one recipient.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Id {
    /// The sender's index.
    pub sender: u16,
    /// Counts this sender's messages to this recipient, from 0.
    pub sequence: u64,
}

impl Id {
    fn packed(self) -> u64 {
        u64::from(self.sender) << 48 | self.sequence & ((1 << 48) - 1)
    }

    fn unpacked(packed: u64) -> Self {
        Self { sender: (packed >> 48) as u16, sequence: packed & ((1 << 48) - 1) }
    }
}

/// Generates payloads and verifies them on receipt.
#[derive(Debug)]
pub struct PayloadGenerator {
    filler: Vec<u8>,
    payload_bytes: usize,
}

impl PayloadGenerator {
    /// Creates a generator for payloads of `payload_bytes`, or [`HEADER_BYTES`] if that is larger.
    pub fn new(payload_bytes: usize) -> Self {
        let payload_bytes = payload_bytes.max(HEADER_BYTES);
        let offsets = (payload_bytes * FILLER_PAYLOADS).clamp(*OFFSETS.start(), *OFFSETS.end());
        let mut filler = Vec::with_capacity(payload_bytes + offsets + 8);
        let mut x = 0x9E37_79B9_7F4A_7C15_u64;
        while filler.len() < payload_bytes + offsets {
            x ^= x << 13;
            x ^= x >> 7;
            x ^= x << 17;
            filler.extend_from_slice(&x.to_le_bytes());
        }
        Self { filler, payload_bytes }
    }

    fn filler_for(&self, id: Id) -> &[u8] {
        let at =
            (id.packed().wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 32) as usize % (self.filler.len() - self.payload_bytes);
        &self.filler[at..at + self.payload_bytes - HEADER_BYTES]
    }

    /// Builds the payload of a message scheduled for `due`, in nanoseconds of the benchmark clock.
    pub fn payload(&self, id: Id, due: u64) -> Bytes {
        let mut payload = Vec::with_capacity(self.payload_bytes);
        self.put(id, due, &mut payload);
        payload.into()
    }

    /// Builds the payloads of `count` consecutive messages from `first` on, in one allocation.
    pub fn payloads(&self, first: Id, count: u64, due: u64) -> impl Iterator<Item = Bytes> + use<> {
        let mut all = Vec::with_capacity(self.payload_bytes * count as usize);
        for sequence in first.sequence..first.sequence + count {
            self.put(Id { sequence, ..first }, due, &mut all);
        }
        let mut all = Bytes::from(all);
        let bytes = self.payload_bytes;
        (0..count).map(move |_| all.split_to(bytes))
    }

    fn put(&self, id: Id, due: u64, out: &mut Vec<u8>) {
        out.extend_from_slice(&id.packed().to_le_bytes());
        out.extend_from_slice(&due.to_le_bytes());
        out.extend_from_slice(self.filler_for(id));
    }

    /// Returns a payload's id and scheduled time, or `None` if it is corrupt.
    pub fn read(&self, payload: &[u8]) -> Option<(Id, u64)> {
        let (packed, rest) = payload.split_first_chunk::<8>()?;
        let (due, rest) = rest.split_first_chunk::<8>()?;
        let id = Id::unpacked(u64::from_le_bytes(*packed));
        (payload.len() == self.payload_bytes && rest == self.filler_for(id)).then(|| (id, u64::from_le_bytes(*due)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn payload_round_trips_and_corruption_is_detected() {
        for bytes in [0, 16, 17, 256, 100_000] {
            let content = PayloadGenerator::new(bytes);
            let id = Id { sender: 63, sequence: 1 << 40 };
            let payload = content.payload(id, 77);
            assert_eq!(payload.len(), bytes.max(HEADER_BYTES));
            assert_eq!(content.read(&payload), Some((id, 77)));
            assert_eq!(content.read(&payload[1..]), None);
            let next = content.payload(Id { sequence: id.sequence + 1, ..id }, 77);
            assert!(content.payloads(id, 2, 77).eq([payload.clone(), next]));
            if bytes > HEADER_BYTES {
                let mut altered = payload.to_vec();
                altered[bytes - 1] ^= 1;
                assert_eq!(content.read(&altered), None);
            }
        }
        assert_eq!(PayloadGenerator::new(256).read(b""), None);
    }
}
