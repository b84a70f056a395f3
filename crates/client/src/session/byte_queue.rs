//! The buffer for the recipients and contents of a producer's queued sends.

/// A buffer that has grown beyond this many bytes shrinks as it empties.
const RETAINED_BYTES: usize = 4 << 20;

/// Bytes that are appended at the back and released from the front, addressed by their position in the whole stream.
/// It does not allocate under a steady load.
#[derive(Debug, Default)]
pub(super) struct ByteQueue {
    bytes: Vec<u8>,
    /// The position of `bytes[0]`.
    start: u64,
}

impl ByteQueue {
    /// The position of the next byte to be appended.
    pub(super) fn end(&self) -> u64 {
        self.start + self.bytes.len() as u64
    }

    pub(super) fn push(&mut self, bytes: &[u8]) {
        self.bytes.extend_from_slice(bytes);
    }

    /// The `length` bytes at `position`, which must not have been released.
    pub(super) fn get(&self, position: u64, length: usize) -> &[u8] {
        &self.bytes[(position - self.start) as usize..][..length]
    }

    /// Releases the bytes before `position`. The rest is moved to the front only once it is at most as large as the
    /// released part, which bounds the copying.
    pub(super) fn release(&mut self, position: u64) {
        let released = (position - self.start) as usize;
        if released >= self.bytes.len() - released {
            self.bytes.drain(..released);
            self.start = position;
            if self.bytes.len() < self.bytes.capacity() / 4 {
                self.bytes.shrink_to(RETAINED_BYTES.max(self.bytes.len() * 2));
            }
        }
    }

    /// Frees the buffer if it is empty.
    pub(super) fn free_if_empty(&mut self) {
        if self.bytes.is_empty() {
            self.bytes = Vec::new();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn positions_survive_releases_and_a_large_buffer_shrinks() {
        let mut queue = ByteQueue::default();
        queue.push(b"0123456789");
        for position in [2, 6, 9] {
            queue.release(position);
            assert_eq!((queue.get(9, 1), queue.end()), (&b"9"[..], 10));
        }
        queue.push(&vec![0; 2 * RETAINED_BYTES]);
        queue.release(queue.end());
        assert!(queue.bytes.capacity() <= RETAINED_BYTES);
    }
}
