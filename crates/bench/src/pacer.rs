//! Open-loop pacing: messages are scheduled at fixed times, regardless of responses.

use std::time::Duration;

use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

use super::clock::Clock;

/// Minimum sleep at high rates, where shorter sleeps would be mostly overhead. Latency is still measured from each
/// message's scheduled time.
const MIN_SLEEP_NS: u64 = 100_000;
/// Delay before the first message.
const START_DELAY_NS: u64 = 5_000_000;

/// Schedules `rate` messages per second for `seconds`, round-robin over `senders`. Each receiver yields scheduled times
/// in nanoseconds. Uses a thread because tokio's timers have millisecond resolution.
pub fn pace(clock: Clock, rate: u64, seconds: u64, senders: usize) -> Vec<UnboundedReceiver<u64>> {
    let (due, receivers): (Vec<_>, Vec<_>) = (0..senders).map(|_| unbounded_channel()).unzip();
    #[expect(
        clippy::disallowed_methods,
        reason = "even pacing needs a real thread, and the benchmark is never simulated"
    )]
    drop(std::thread::spawn(move || run(clock, rate, seconds, &due)));
    receivers
}

fn run(clock: Clock, rate: u64, seconds: u64, senders: &[UnboundedSender<u64>]) {
    // If this fails, messages are released up to 50 µs late, which counts towards their latency.
    #[cfg(target_os = "linux")]
    let _ = rustix::thread::set_current_timer_slack(std::num::NonZeroU64::new(1000));
    let start = clock.now() + START_DELAY_NS;
    let due = |message: u64| start + (u128::from(message) * 1_000_000_000 / u128::from(rate)) as u64;
    let mut message = 0;
    let all = rate * seconds;
    while message < all {
        let now = clock.now();
        let next = due(message);
        if next > now {
            #[expect(clippy::disallowed_methods, reason = "runs on the pacer's own thread")]
            std::thread::sleep(Duration::from_nanos((next - now).max(if rate > 10_000 { MIN_SLEEP_NS } else { 0 })));
        }
        let now = clock.now();
        while message < all && due(message) <= now {
            // The receiver is gone if its sender has failed.
            let _ = senders[message as usize % senders.len()].send(due(message));
            message += 1;
        }
    }
}
