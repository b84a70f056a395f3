//! Keeps expired messages from consumers until the log removes them.
//!
//! A message leaves its inbox with the first entry after its expiry, which may be some time away. Delivery stops at such
//! a message instead of skipping it, because a cumulative ack of a later message could overtake the expiry, and a
//! delivery receipt would then report an ack. The removal wakes the consumer again.

use restante_proto::Time;
use restante_state::PendingRun;

/// Sets the time that each message has left at the elapsed time `now`, and cuts the list off at the first one that has
/// none. Returns whether it did.
pub(crate) fn withhold_expired(runs: &mut Vec<PendingRun>, now: Time) -> bool {
    let expired = runs.iter_mut().position(|run| {
        run.deliveries.first.ttl_ms = run.expires_at.map(|expires_at| expires_at.0.saturating_sub(now.0));
        run.deliveries.first.ttl_ms == Some(0)
    });
    expired.map(|first| runs.truncate(first)).is_some()
}
