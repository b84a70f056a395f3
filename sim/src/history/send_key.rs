//! The identity of a send, used in the journal and embedded in its payload.

use std::fmt;

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

/// Identifies a send. It is encoded in the payload, so that consumers can tell which send they received.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct SendKey {
    /// The sending client.
    pub sender: String,
    /// The journal's id for the producer, unique across the sender's restarts.
    pub producer: u64,
    /// The sequence within the producer, from 1.
    pub sequence: u64,
}

impl fmt::Display for SendKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.sender, self.producer, self.sequence)
    }
}

impl SendKey {
    /// Producer ids from this value stand for single sends made without a producer, whose real sequence the sender does
    /// not know.
    pub const UNSEQUENCED_BASE: u64 = 1_000_000_000;

    /// Producer ids from this value are for fan-out sends; see [`crate::history::Observation::FanoutInvoked`].
    pub const FANOUT_BASE: u64 = 2_000_000_000;

    /// Whether the sender chose the sequence.
    pub fn is_sequenced(&self) -> bool {
        self.producer < Self::UNSEQUENCED_BASE || self.is_fanout()
    }

    /// Whether this is a fan-out send.
    pub fn is_fanout(&self) -> bool {
        self.producer >= Self::FANOUT_BASE
    }

    /// Builds a payload of at least `bytes` bytes that encodes this key. Returns it with its hash.
    pub fn payload(&self, bytes: usize) -> (Bytes, u64) {
        let mut payload = format!("{} {} {} ", self.sender, self.producer, self.sequence).into_bytes();
        let mut filler = xxh3_64(&payload);
        while payload.len() < bytes {
            payload.push(filler as u8);
            filler = filler.rotate_left(13).wrapping_mul(0x9e37_79b9_7f4a_7c15).wrapping_add(1);
        }
        let digest = xxh3_64(&payload);
        (payload.into(), digest)
    }

    /// Decodes the key from a payload, and hashes the payload. The key is `None` if the payload has another format.
    pub fn from_payload(payload: &[u8]) -> (Option<Self>, u64) {
        let mut words = payload.splitn(4, |byte| *byte == b' ').map(|word| std::str::from_utf8(word).ok());
        let key = || {
            let sender = words.next()??.to_owned();
            let producer = words.next()??.parse().ok()?;
            let sequence = words.next()??.parse().ok()?;
            Some(Self { sender, producer, sequence })
        };
        let mut key = key;
        (key(), xxh3_64(payload))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn payload_encodes_key_at_any_size() {
        let key = SendKey { sender: "client1".into(), producer: 3, sequence: 70 };
        for bytes in [0, 13, 14, 15, 300] {
            let (payload, digest) = key.payload(bytes);
            assert_eq!(SendKey::from_payload(&payload), (Some(key.clone()), digest));
            assert!(payload.len() >= bytes);
        }
        assert_eq!(SendKey::from_payload(b"client1 3").0, None);
        assert_eq!(SendKey::from_payload(b"").0, None);
        assert_eq!(SendKey::from_payload(&[0xff, b' ', b'1', b' ', b'1', b' ']).0, None);
    }
}
