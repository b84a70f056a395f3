//! Timeouts that allow for disks and links that are known to be slow.

use std::pin::pin;
use std::time::Duration;

use restante_runtime as runtime;
use restante_runtime::{Instant, Probe};
use tokio::time::error::Elapsed;

/// Syncs allowed for one commit: the one in progress, its own, and one to spare.
pub const SYNCS_PER_COMMIT: u32 = 3;
/// How often an overdue wait checks that its allowance still applies.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Waits for `future` until `allowance` after `deadline`. The allowance is read when it is needed, because a disk may turn
/// out to be slow, recover or stall during the wait.
///
/// # Errors
/// The time has passed.
pub async fn timeout_with_allowance<F: Future>(
    deadline: Instant,
    allowance: impl Fn() -> Duration,
    future: F,
) -> Result<F::Output, Elapsed> {
    let mut future = pin!(future);
    let mut wait = deadline.saturating_duration_since(runtime::now());
    loop {
        let elapsed = match runtime::timeout(wait, future.as_mut()).await {
            Ok(output) => return Ok(output),
            Err(elapsed) => elapsed,
        };
        wait = allowance().saturating_sub(runtime::now().saturating_duration_since(deadline)).min(CHECK_INTERVAL);
        if wait.is_zero() {
            return Err(elapsed);
        }
        runtime::probe(Probe::TimeoutExtended);
    }
}
