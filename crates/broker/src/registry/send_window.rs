//! Keeps pipelining sessions from filling the batcher with a queue that other clients have to wait in.
//!
//! Commands are applied in order, so each one waits for all pending bytes before it. The pending limit bounds their
//! memory, but on a slow disk or link it amounts to many seconds. A session that already has its share pending may
//! therefore add more only while the total is within the window, which is about what the cluster applied in the last
//! second. A session below its share is never held back by the window.

use std::collections::VecDeque;
use std::time::Duration;

use restante_runtime as runtime;
use restante_runtime::Instant;

use crate::registry::{RegistryState, SessionId, SessionRegistry};

/// The window covers the bytes applied in the current and the previous period.
const PERIOD: Duration = Duration::from_millis(500);
/// A session's share is this fraction of the smallest window.
const SHARE_DIVISOR: usize = 16;

/// Measures how many bytes were applied recently.
#[derive(Debug, Default)]
pub(crate) struct SendWindow {
    period_start: Option<Instant>,
    /// The total of applied bytes when the previous and the current period started.
    marks: [u64; 2],
}

impl SendWindow {
    /// Returns the bytes applied recently, given the total so far.
    fn recent_bytes(&mut self, applied: u64, now: Instant) -> usize {
        let elapsed = self.period_start.map_or(Duration::MAX, |start| now.saturating_duration_since(start));
        if elapsed >= PERIOD {
            self.marks = [if elapsed < 2 * PERIOD { self.marks[1] } else { applied }, applied];
            self.period_start = Some(now);
        }
        (applied - self.marks[0]) as usize
    }
}

/// The unapplied commands of one session.
#[derive(Debug, Default)]
pub(crate) struct SessionPending {
    /// The last batch and the size in bytes of each run of commands.
    runs: VecDeque<(u64, usize)>,
    bytes: usize,
}

impl SessionPending {
    /// The batch that holds the session's last command, or 0 if that is known to be applied.
    pub fn last_batch(&self) -> u64 {
        self.runs.back().map_or(0, |(batch, _)| *batch)
    }
}

impl SessionRegistry {
    /// Whether the session may submit another run of commands.
    pub fn is_within_window(&self, id: SessionId) -> bool {
        let now = runtime::now();
        let mut registry = self.lock();
        let RegistryState { batcher, sessions, send_window, batch_limits, .. } = &mut *registry;
        let Some(pending) = sessions.get_mut(&id).map(|session| &mut session.pending) else { return true };
        while let Some((_, bytes)) = pending.runs.pop_front_if(|(batch, _)| batcher.is_applied(*batch)) {
            pending.bytes -= bytes;
        }
        let min = batch_limits.pools.send_window_bytes;
        let window = min + send_window.recent_bytes(batcher.applied_bytes(), now);
        pending.bytes < min / SHARE_DIVISOR || batcher.bytes() < window
    }

    /// Waits until [`Self::is_within_window`]. That is at the latest when the session's own commands are applied.
    pub async fn wait_for_window(&self, id: SessionId) {
        loop {
            let applied = self.applied.notified();
            if self.is_within_window(id) {
                return;
            }
            applied.await;
        }
    }
}

impl RegistryState {
    /// Records that a session has just added `bytes` to the batcher.
    pub fn note_pending(&mut self, id: SessionId, bytes: usize) {
        let batch = self.batcher.next_sequence();
        if let Some(pending) = self.session(id).map(|session| &mut session.pending) {
            pending.bytes += bytes;
            match pending.runs.back_mut() {
                Some((last, size)) if *last == batch => *size += bytes,
                _ => pending.runs.push_back((batch, bytes)),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use restante_proto::command::Command;
    use restante_proto::{ClusterId, Name, Origin};

    use super::*;
    use crate::config::batch_limits::BatchLimits;

    #[tokio::test(start_paused = true)]
    async fn greedy_session_is_held_to_the_recent_throughput_and_others_are_not() {
        const RUN: usize = 128 << 10;
        let origin = Origin { replica_id: 1, boot: 1 };
        let registry = SessionRegistry::new(origin, Name::new("a").unwrap(), 64 << 20, 1, BatchLimits::default());
        let [greedy, modest] = [(); 2].map(|()| registry.open_session(ClusterId(1)).unwrap().0);
        // Submits runs until the window is full, checks the other session, and applies everything.
        let round = || {
            let mut runs = 0;
            while registry.is_within_window(greedy) {
                let mut registry = registry.lock();
                registry.batcher.push_contents(&Command::Tick, [&vec![0; RUN][..]]);
                registry.note_pending(greedy, RUN);
                runs += 1;
            }
            assert!(registry.is_within_window(modest));
            let batcher = &mut registry.lock().batcher;
            while let Some(batch) = batcher.next(runtime::now()) {
                batcher.applied_up_to(batch.header.sequence);
            }
            runs
        };
        assert_eq!([round(), round(), round()], [8, 16, 32], "the window doubles while the cluster keeps up");
        runtime::sleep(2 * PERIOD).await;
        assert_eq!(round(), 8, "the cluster applied nothing recently");
    }
}
