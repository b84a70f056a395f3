//! Idempotency keys.
//!
//! A send carries the hash of its key in [`SendOptions::idempotency_key`](crate::messaging::sharing::SendOptions). The cluster
//! stores the outcome of an accepted send under the sender, the destination and that hash for
//! [`Quotas::idempotency_window_ms`](crate::Quotas), and returns it to any later send with the same key. A rejected send
//! leaves its key unused.

use xxhash_rust::xxh3::xxh3_128;

/// Hashes an idempotency key. Every protocol uses this hash, so a retry may use another one.
pub fn key_hash(key: &[u8]) -> u128 {
    xxh3_128(key)
}
