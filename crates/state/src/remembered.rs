//! Results that are remembered so that a retry can return them: those of sends with an idempotency key, and those of
//! operations.
//!
//! Both are rows of tables, so their number is not limited by memory. Each has a timer that removes it.

use std::io;

use restante_proto::limits::{IDEMPOTENCY_KEY_COST_BYTES, REQUEST_RESULTS_MAX, REQUEST_RETRY_MS, REQUEST_WINDOW_MS};
use restante_proto::operation::Outcome;
use restante_proto::{ErrorCode, RequestId, SendOutcome, SendRejection, Time};
use serde::{Deserialize, Serialize};

use super::StateMachine;
use super::actor::{Principal, secure_hash};
use super::apply::RequestError;
use super::deadline::Deadline;
use super::log::LogId;
use super::records::Kind;
use super::registry::Role;
use super::table::Row;
use super::timers::{Timer, TimerKey, TimerKind};

/// Maximum number of results of each kind that one entry forgets. It exceeds the number that an entry can add.
const FORGOTTEN_PER_ENTRY_MAX: usize = 20_000;

/// The send that first used an idempotency key. Its row key is a hash of the sender and the key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct KeyedSend {
    #[serde(with = "postcard::fixint::le")]
    digest: u64,
    outcome: SendOutcome,
}

impl Row for KeyedSend {
    const KIND: Kind = Kind::IdempotencyKey;
    const ORDERED: bool = false;
}

/// The result of an operation. Its row key is the request id.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct RequestResult(Result<Outcome, ErrorCode>);

impl Row for RequestResult {
    const KIND: Kind = Kind::Request;
    const ORDERED: bool = false;
}

fn halves(value: u128) -> [u64; 2] {
    [(value >> 64) as u64, value as u64]
}

impl StateMachine {
    /// The row of an idempotency key. Every user has keys of its own under the anonymous sender.
    pub(super) fn key_row(&self, sender: u32, principal: Principal, key: u128) -> [u64; 2] {
        let sender = self.registry.get(sender);
        let user = if sender.role == Role::Anonymous { principal } else { Principal::default() };
        halves(secure_hash(&[&sender.log_id().0.to_le_bytes(), &user.0.to_le_bytes(), &key.to_le_bytes()]))
    }

    /// The outcome of a send that its idempotency key decides, or `None` if the key is new and can be stored.
    pub(super) fn check_key(&self, sender: u32, ids: [u64; 2], digest: u64) -> io::Result<Option<SendOutcome>> {
        let limit = (self.quotas.inbox_bytes / IDEMPOTENCY_KEY_COST_BYTES).max(1);
        Ok(match self.messages.idempotency_keys.get(ids)? {
            Some(first) if first.digest == digest => Some(first.outcome),
            Some(_) => Some(SendOutcome::Rejected(SendRejection::KeyReused)),
            None if self.registry.get(sender).details().idempotency_keys < limit => None,
            None => Some(SendOutcome::Rejected(SendRejection::TooManyKeys { limit })),
        })
    }

    /// Stores a key for which [`Self::check_key`] returned `None`.
    pub(super) fn store_key(&mut self, sender: u32, ids: [u64; 2], digest: u64, outcome: SendOutcome) {
        self.messages.idempotency_keys.insert(ids, KeyedSend { digest, outcome });
        let destination = self.destination_mut(sender);
        let (sender, details) = (destination.log_id(), destination.details_mut());
        details.idempotency_keys = details.idempotency_keys.saturating_add(1);
        let timer = TimerKey { kind: TimerKind::IdempotencyKey, deadline: Deadline::elapsed(self.time), ids };
        self.messages.timers.insert(timer, Timer::IdempotencyKey { sender });
    }

    /// Returns the remembered result of a request, or else runs `operation` and remembers its result. A rejection is
    /// remembered too: its caller was told that nothing was done, so a delayed copy must not succeed.
    pub(super) fn once(
        &mut self,
        request_id: RequestId,
        operation: impl FnOnce(&mut Self) -> Result<Outcome, RequestError>,
    ) -> Result<Outcome, RequestError> {
        let ids = halves(request_id);
        if let Some(first) = self.messages.requests.get(ids)? {
            return Ok(first.0.clone()?);
        }
        let result = match operation(self) {
            Ok(outcome) => Ok(outcome),
            Err(RequestError::Rejected(code)) => Err(code),
            Err(error) => return Err(error),
        };
        self.messages.requests.insert(ids, RequestResult(result.clone()));
        let deadline = Deadline::elapsed(self.time).plus_ms(REQUEST_WINDOW_MS);
        self.messages.timers.insert(TimerKey { kind: TimerKind::Request, deadline, ids }, Timer::Request);
        Ok(result?)
    }

    /// Forgets the results of operations whose window has passed, and the oldest of those beyond `limit`. The batches
    /// that may still hold a copy of such a request become stale.
    pub(super) fn forget_requests(&mut self, limit: u64) -> io::Result<()> {
        for _ in 0..FORGOTTEN_PER_ENTRY_MAX {
            let is_over_limit = self.messages.requests.len() > limit;
            let due = self.stamp().plus_ms(if is_over_limit { REQUEST_WINDOW_MS } else { 0 });
            let Some((timer, _)) = self.messages.timers.pop_due(TimerKind::Request, due)? else { break };
            self.messages.requests.remove(timer.ids)?;
            let stored = timer.deadline.to_elapsed(self.stamp()).0.saturating_sub(REQUEST_WINDOW_MS);
            // A window that was cut short is divided in the same proportion, so that current batches stay valid.
            let kept_ms = self.time.0.saturating_sub(stored).min(REQUEST_WINDOW_MS);
            let retries_end = Time(stored.saturating_add(kept_ms * REQUEST_RETRY_MS / REQUEST_WINDOW_MS));
            self.stale_before = self.stale_before.max(retries_end);
        }
        Ok(())
    }

    /// Forgets the results whose window has passed.
    pub(super) fn forget_results(&mut self) -> io::Result<()> {
        self.forget_requests(REQUEST_RESULTS_MAX)?;
        let window_ms = self.quotas.idempotency_window_ms;
        for _ in 0..if self.time.0 >= window_ms { FORGOTTEN_PER_ENTRY_MAX } else { 0 } {
            let due = self.messages.timers.pop_due(TimerKind::IdempotencyKey, self.stamp().minus_ms(window_ms))?;
            let Some((timer, Timer::IdempotencyKey { sender })) = due else { break };
            self.messages.idempotency_keys.remove(timer.ids)?;
            self.release_key(sender);
        }
        Ok(())
    }

    fn release_key(&mut self, sender: LogId) {
        if let Some(key) = self.owner_of(sender) {
            let details = self.destination_mut(key).details_mut();
            details.idempotency_keys = details.idempotency_keys.saturating_sub(1);
        }
    }
}
