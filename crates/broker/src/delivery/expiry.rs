//! Sets the remaining TTL of messages, and keeps expired ones from an inbox's consumer.
//!
//! A message leaves its inbox with the first entry after its expiry, which may be some time away. Delivery stops at such
//! a message instead of skipping it, because a cumulative ack of a later message could overtake the expiry, and a
//! delivery receipt would then report an ack. The removal wakes the consumer again.

use restante_proto::Time;
use restante_state::PendingRun;

/// Sets the time that each message has left at the elapsed time `now`.
pub(crate) fn set_ttls(runs: &mut [PendingRun], now: Time) {
    for run in runs {
        run.deliveries.first.ttl_ms = run.expires_at.map(|expires_at| expires_at.0.saturating_sub(now.0));
    }
}

/// Like [`set_ttls`], and cuts the list off at the first message that has no time left. Returns whether it did.
pub(crate) fn withhold_expired(runs: &mut Vec<PendingRun>, now: Time) -> bool {
    set_ttls(runs, now);
    let expired = runs.iter().position(|run| run.deliveries.first.ttl_ms == Some(0));
    expired.map(|first| runs.truncate(first)).is_some()
}
