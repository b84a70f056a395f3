//! Keeps pipelining sessions from filling the batcher with a queue that other clients have to wait in.
//!
//! Commands are applied in order, so each one waits for all pending bytes before it. The pending limit bounds their
//! memory, but on a slow disk or link it amounts to many seconds. A session that already has its share pending may
//! therefore add more only while the total is within the window, which is about what the cluster applied in the last
//! second. A session below its share is never held back by the window.
//!
//! A session's unapplied commands are also limited by the replies that they can cause. A message of a run may take two
//! bytes, but if it fails it gets a reply of its own, which stays in memory until the client reads it.

use std::collections::VecDeque;
use std::time::Duration;

use restante_runtime as runtime;
use restante_runtime::Instant;

use crate::registry::commands::EncodedCommand;
use crate::registry::outbox::SessionEvent;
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
    runs: VecDeque<PendingCommands>,
    bytes: usize,
    replies: usize,
}

/// Consecutive commands of one session.
#[derive(Debug)]
struct PendingCommands {
    /// The batch that holds the last of them.
    batch: u64,
    bytes: usize,
    /// The most replies that they can cause: one per command, or one per message of a run.
    replies: usize,
}

impl SessionPending {
    /// The batch that holds the session's last command, or 0 if that is known to be applied.
    pub fn last_batch(&self) -> u64 {
        self.runs.back().map_or(0, |run| run.batch)
    }
}

impl SessionRegistry {
    /// Whether the session may submit another run of commands.
    pub fn is_within_window(&self, id: SessionId) -> bool {
        self.reply_allowance(id) > 0
    }

    /// How many more replies the session's commands may cause, or 0 if it must wait for earlier ones to be applied.
    fn reply_allowance(&self, id: SessionId) -> usize {
        let now = runtime::now();
        let mut registry = self.lock();
        let replies_max = registry.outbox_pause_bytes() / size_of::<SessionEvent>();
        let RegistryState { batcher, sessions, send_window, batch_limits, .. } = &mut *registry;
        let Some(pending) = sessions.get_mut(&id).map(|session| &mut session.pending) else { return replies_max };
        while let Some(run) = pending.runs.pop_front_if(|run| batcher.is_applied(run.batch)) {
            pending.bytes -= run.bytes;
            pending.replies -= run.replies;
        }
        let min = batch_limits.pools.send_window_bytes;
        let window = min + send_window.recent_bytes(batcher.applied_bytes(), now);
        let has_room = pending.bytes < min / SHARE_DIVISOR || batcher.bytes() < window;
        if has_room { replies_max.saturating_sub(pending.replies) } else { 0 }
    }

    /// How many of `commands` the session may submit now. The last of them may exceed the allowance of replies.
    pub fn count_within_window(&self, id: SessionId, commands: &[EncodedCommand<'_>]) -> usize {
        let mut allowance = self.reply_allowance(id);
        let fits = |(command, _): &&EncodedCommand<'_>| {
            let is_left = allowance > 0;
            allowance = allowance.saturating_sub(command.id_count() as usize);
            is_left
        };
        commands.iter().take_while(fits).count()
    }

    /// Waits until [`Self::is_within_window`]. That is at the latest when the session's own commands are applied.
    pub async fn wait_for_window(&self, id: SessionId) {
        loop {
            let applied = self.applied.notified();
            if self.is_within_window(id) {
                return;
            }
            self.flush();
            applied.await;
        }
    }
}

impl RegistryState {
    /// Frees the spare capacity of an idle session's queues.
    pub fn shrink_session(&mut self, id: SessionId) {
        let Some(session) = self.sessions.get_mut(&id) else { return };
        if self.batcher.is_applied(session.pending.last_batch()) {
            session.pending = SessionPending::default();
        }
        session.ready.shrink_to_fit();
    }

    /// Records that a session has just added `bytes` of commands to the batcher, which can cause `replies` replies.
    pub fn note_pending(&mut self, id: SessionId, bytes: usize, replies: usize) {
        let batch = self.batcher.next_sequence();
        if let Some(pending) = self.session(id).map(|session| &mut session.pending) {
            pending.bytes += bytes;
            pending.replies += replies;
            match pending.runs.back_mut() {
                Some(last) if last.batch == batch => {
                    last.bytes += bytes;
                    last.replies += replies;
                }
                _ => pending.runs.push_back(PendingCommands { batch, bytes, replies }),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use restante_proto::request::command::Command;
    use restante_proto::wire::client::SendFailure;
    use restante_proto::wire::frame;
    use restante_proto::{ClusterId, Id, Name, Origin, Sequence, limits};
    use restante_state::{Effect, Principal};

    use super::*;
    use crate::config::batch_limits::BatchLimits;
    use crate::registry::author::Author;
    use crate::registry::outbox::OUTBOX_PAUSE_BYTES;

    #[tokio::test(start_paused = true)]
    async fn greedy_session_is_held_to_the_recent_throughput_and_others_are_not() {
        const RUN: usize = 128 << 10;
        let origin = Origin { replica_id: 1, boot: 1 };
        let registry = SessionRegistry::new(origin, Name::new("a").unwrap(), 64 << 20, 1, BatchLimits::default());
        let [greedy, modest] = [(); 2].map(|()| registry.open_session(ClusterId(1), Author::SERVER).unwrap().0);
        // Submits runs until the window is full, checks the other session, and applies everything.
        let round = || {
            let mut runs = 0;
            while registry.is_within_window(greedy) {
                let mut registry = registry.lock();
                registry.batcher.push_encoded(Author::SERVER, &Command::Tick, &vec![0; RUN]);
                registry.note_pending(greedy, RUN, 1);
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

    #[tokio::test(start_paused = true)]
    async fn failures_of_tiny_messages_do_not_overfill_the_outbox() {
        const MESSAGES: usize = limits::RUN_MESSAGES_MAX;
        let origin = Origin { replica_id: 1, boot: 1 };
        let registry = SessionRegistry::new(origin, Name::new("a").unwrap(), 64 << 20, 1, BatchLimits::default());
        let (id, _) = registry.open_session(ClusterId(1), Author::SERVER).unwrap();
        let producer = Id(1);
        let sequence = Sequence(2);
        let confirmed = Sequence(0);
        let run = Command::plain_run(
            producer,
            sequence,
            confirmed,
            restante_proto::messaging::sharing::Target::Client("bob"),
            vec![1; MESSAGES],
        );
        let encoded = [&frame::encode(&run)[..], &[0; MESSAGES]].concat();
        // Their bytes fit the smallest window.
        let commands = vec![(run, &encoded[..]); 400];
        let admitted = registry.count_within_window(id, &commands);
        for command in &commands[..admitted] {
            let mut registry = registry.lock();
            registry.submit(id, Author::SERVER, command, &mut None);
            registry.note_pending(id, encoded.len(), MESSAGES);
        }
        assert!(!registry.is_within_window(id));
        while let Some(batch) = registry.next_batch(runtime::now()) {
            registry.lock().batcher.applied_up_to(batch.header.sequence);
        }
        for index in 0..admitted * MESSAGES {
            let sequence = Sequence(sequence.0 + (index % MESSAGES) as u64);
            let result = Err(SendFailure::Gap { expected: Sequence(1) });
            registry.lock().effect(&Effect::Sent {
                origin,
                principal: Principal(0),
                producer,
                sequence,
                count: 1,
                result,
                duplicate: false,
            });
        }
        let queued = registry.lock().session(id).unwrap().bytes();
        assert!(queued < OUTBOX_PAUSE_BYTES + (MESSAGES + 8) * size_of::<SessionEvent>(), "{queued}");
        assert!(!registry.is_keeping_up(id));
        assert_eq!(registry.count_within_window(id, &commands), admitted);
    }
}
