//! A block: entries in key order.
//!
//! ```text
//! key length varint · value length + 1 varint, or 0 for a tombstone · key · value
//! ```

use bytes::Bytes;
use restante_proto::wire::frame;

/// A key with its value. An entry without one is a **tombstone**, which hides the key's entries in older levels.
pub type Entry<'a> = (&'a [u8], Option<&'a [u8]>);

/// The position of one entry in its block.
#[derive(Debug, Clone, Copy)]
struct Bounds {
    key: u32,
    value: u32,
    /// 0 for a tombstone.
    end: u32,
}

/// A decoded block. It has at least one entry.
#[derive(Debug)]
pub struct Block {
    bytes: Bytes,
    entries: Vec<Bounds>,
}

impl Block {
    /// Returns `None` if `bytes` is not a block.
    pub fn decode(bytes: Bytes) -> Option<Self> {
        let mut entries = Vec::with_capacity(16);
        let mut rest = &bytes[..];
        let total = u32::try_from(bytes.len()).ok()?;
        while !rest.is_empty() {
            let ((key_bytes, value_tag), after) = frame::take::<(u32, u32)>(rest).ok()?;
            let key = total - after.len() as u32;
            let value = key.checked_add(key_bytes)?;
            let end = value.checked_add(value_tag.saturating_sub(1))?;
            rest = bytes.get(end as usize..)?;
            entries.push(Bounds { key, value, end: if value_tag == 0 { 0 } else { end } });
        }
        (!entries.is_empty()).then_some(Self { bytes, entries })
    }

    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Approximate memory, in bytes.
    pub fn memory(&self) -> usize {
        self.bytes.len() + self.entries.capacity() * size_of::<Bounds>()
    }

    #[inline]
    pub fn entry(&self, index: usize) -> Entry<'_> {
        let bounds @ Bounds { value, end, .. } = self.entries[index];
        (self.key_of(bounds), (end != 0).then(|| &self.bytes[value as usize..end as usize]))
    }

    #[inline]
    pub fn key(&self, index: usize) -> &[u8] {
        self.key_of(self.entries[index])
    }

    /// The index of the first entry whose key is at least `key`.
    pub fn find(&self, key: &[u8]) -> Option<usize> {
        Some(self.entries.partition_point(|bounds| self.key_of(*bounds) < key)).filter(|index| *index < self.len())
    }

    #[inline]
    fn key_of(&self, bounds: Bounds) -> &[u8] {
        &self.bytes[bounds.key as usize..bounds.value as usize]
    }
}

/// Encodes one block at a time.
#[derive(Debug, Default)]
pub struct BlockBuilder {
    bytes: Vec<u8>,
}

impl BlockBuilder {
    /// Adds an entry whose value is in two parts.
    #[inline]
    pub fn add(&mut self, key: &[u8], value: Option<[&[u8]; 2]>) {
        for mut length in [key.len(), value.map_or(0, |[head, rest]| head.len() + rest.len() + 1)] {
            while length >= 0x80 {
                self.bytes.push(length as u8 | 0x80);
                length >>= 7;
            }
            self.bytes.push(length as u8);
        }
        self.bytes.extend_from_slice(key);
        value.into_iter().flatten().for_each(|part| self.bytes.extend_from_slice(part));
    }

    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    pub fn into_bytes(self) -> Bytes {
        self.bytes.into()
    }

    pub fn clear(&mut self) {
        self.bytes.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn block_that_is_cut_or_changed_decodes_within_its_bounds() {
        let mut builder = BlockBuilder::default();
        builder.add(b"a", Some([b"one", &[2; 200]]));
        builder.add(b"b", None);
        builder.add(b"c", Some([b"", b""]));
        let bytes = builder.bytes();
        let block = Block::decode(Bytes::copy_from_slice(bytes)).unwrap();
        assert_eq!([block.entry(1), block.entry(2)], [(&b"b"[..], None), (&b"c"[..], Some(&b""[..]))]);
        for at in 0..bytes.len() {
            let changed = (0..=u8::MAX).map(|byte| [&bytes[..at], &[byte], &bytes[at + 1..]].concat());
            for block in changed.chain([bytes[..at].to_vec()]).filter_map(|bytes| Block::decode(bytes.into())) {
                assert!((0..block.len()).all(|index| block.entry(index).0.len() < bytes.len()));
            }
        }
    }
}
