//! How idempotency keys map to producers.
//!
//! A keyed send is sequence 1 of a producer whose request id is derived from the key. Producers are replicated, so a
//! retry at any server gets the original outcome. These request ids share a prefix, by which the state machine limits
//! the keys of a sender.

use std::ops::RangeInclusive;

use crate::RequestId;
use crate::internal::INTERNAL_REQUEST_ID_MIN;

const HASH_MASK: RequestId = (1 << 80) - 1;
/// Keys have the lower half of the request ids of internal producers.
const PREFIX: RequestId = INTERNAL_REQUEST_ID_MIN;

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
