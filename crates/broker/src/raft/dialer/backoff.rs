//! The delays between failed attempts to reach another server.

use std::time::Duration;

const DELAY_MIN: Duration = Duration::from_millis(20);
/// A peer that returns ends the backoff by its status, so this delays only a link that was broken in one direction.
const DELAY_MAX: Duration = Duration::from_millis(500);

/// Returns the delay after the given number of failures in a row.
pub(super) fn delay_after(failures: u32) -> Duration {
    let Some(doublings) = failures.checked_sub(1) else { return Duration::ZERO };
    DELAY_MIN.saturating_mul(2u32.saturating_pow(doublings)).min(DELAY_MAX)
}

/// Returns the delays after the first, the second and all further failures.
pub(in crate::raft) fn delays() -> impl Iterator<Item = Duration> {
    (1..=u32::MAX).map(delay_after)
}
