//! Attempts to connect that have outlasted the connect timeout.
//!
//! A timeout cannot tell a dead server from a distant one. So the client tries the next server without ending the attempt, and
//! takes the first that answers, as in Happy Eyeballs (RFC 8305). A dead server then costs one short timeout, and a slow link
//! needs no longer one.

use std::collections::VecDeque;
use std::time::Duration;

/// Identifies an attempt in the background.
pub type AttemptId = u64;

/// The oldest attempt is cancelled beyond this number. With the default timeout, each step of an attempt gets at least 3.5 s.
const ATTEMPTS_MAX: usize = 6;

/// What an attempt waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    /// The connection, including its TLS handshake.
    Connect,
    /// The answer to its `Hello`.
    Handshake,
}

#[derive(Debug)]
pub(super) struct Attempt {
    pub id: AttemptId,
    pub address: String,
    pub step: Step,
    /// When the step began.
    pub since: Duration,
    is_ready: bool,
}

/// The attempts in the background, oldest first.
#[derive(Debug, Default)]
pub(super) struct Background {
    attempts: VecDeque<Attempt>,
    last_id: AttemptId,
}

impl Background {
    /// Adds an attempt. Returns its id, and that of an older one which must be cancelled to make room.
    pub(super) fn add(&mut self, address: String, step: Step, since: Duration) -> (AttemptId, Option<AttemptId>) {
        let oldest = if self.attempts.len() == ATTEMPTS_MAX { self.attempts.pop_front() } else { None };
        self.last_id += 1;
        self.attempts.push_back(Attempt { id: self.last_id, address, step, since, is_ready: false });
        (self.last_id, oldest.map(|attempt| attempt.id))
    }

    /// Records that an attempt has what it waited for.
    pub(super) fn mark_ready(&mut self, id: AttemptId) {
        self.attempts.iter_mut().filter(|attempt| attempt.id == id).for_each(|attempt| attempt.is_ready = true);
    }

    /// Whether an attempt at `address` has made no progress since `time`.
    pub(super) fn has_waited_since(&self, address: &str, time: Duration) -> bool {
        self.attempts.iter().any(|attempt| attempt.address == address && attempt.since <= time && !attempt.is_ready)
    }

    pub(super) fn remove(&mut self, id: AttemptId) {
        self.attempts.retain(|attempt| attempt.id != id);
    }

    /// Takes the oldest attempt that has completed `step`.
    pub(super) fn take_ready(&mut self, step: Step) -> Option<Attempt> {
        let position = self.attempts.iter().position(|attempt| attempt.is_ready && attempt.step == step)?;
        self.attempts.remove(position)
    }

    pub(super) fn take_all(&mut self) -> impl Iterator<Item = AttemptId> {
        self.attempts.drain(..).map(|attempt| attempt.id)
    }
}
