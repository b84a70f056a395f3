//! How idempotency keys map to producers.
//!
//! A keyed send is sequence 1 of a producer whose request id is derived from the key. Producers are replicated, so a
//! retry at any server gets the original outcome. These request ids share a prefix, by which the state machine limits
//! the keys of a sender to part of its producer quota.

use std::ops::RangeInclusive;

use crate::RequestId;

const HASH_MASK: RequestId = (1 << 80) - 1;
/// `key_id` in ASCII. A random request id has this prefix with a probability of 2^-48.
const PREFIX: RequestId = 0x6b65_795f_6964 << 80;

/// The request ids that open the producers of idempotency keys.
pub const KEY_REQUEST_IDS: RangeInclusive<RequestId> = PREFIX..=PREFIX | HASH_MASK;

/// Returns the request id for the key with this hash.
pub fn key_request_id(hash: u128) -> RequestId {
    PREFIX | (hash & HASH_MASK)
}

/// Returns how many keys a sender may hold: half of its quota of producers, so that its other sends still work.
pub fn keys_max(producers_per_client: u32) -> u32 {
    (producers_per_client / 2).max(1)
}
