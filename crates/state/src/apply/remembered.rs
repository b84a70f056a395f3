//! Results that are remembered so that a retry can return them: those of sends with an idempotency key, and those of
//! operations.
//!
//! Both are rows of tables, so their number is not limited by memory. Each has a timer that removes it.

use std::io;

use restante_proto::limits::{IDEMPOTENCY_KEY_COST_BYTES, REQUEST_RESULTS_MAX, REQUEST_RETRY_MS, REQUEST_WINDOW_MS};
use restante_proto::operation::Outcome;
use restante_proto::{ErrorCode, RequestId, SendOutcome, SendRejection, Time};

use crate::entry::actor::{Acting, Principal, secure_hash};
use crate::entry::context::RequestError;
use crate::index::deadline::Deadline;
use crate::index::log::LogId;
use crate::index::remembered::{KeyedSend, RequestResult};
use crate::index::timers::{Timer, TimerKey, TimerKind};
use crate::logs::Logs;

/// Maximum number of results of each kind that one entry forgets. It exceeds the number that an entry can add.
const FORGOTTEN_PER_ENTRY_MAX: usize = 20_000;

fn halves(value: u128) -> [u64; 2] {
    [(value >> 64) as u64, value as u64]
}

/// The row of an idempotency key.
pub(super) fn key_row(logs: &Logs<'_>, sender: u32, key: u128) -> [u64; 2] {
    let sender = logs.catalog.destinations.get(sender);
    let generation = sender.details().key_generation;
    halves(secure_hash(&[&sender.log_id().0.to_le_bytes(), &generation.to_le_bytes(), &key.to_le_bytes()]))
}

/// The outcome of a send that its idempotency key decides, or `None` if the key is new and can be stored.
pub(super) fn check_key(logs: &Logs<'_>, sender: u32, ids: [u64; 2], digest: u64) -> io::Result<Option<SendOutcome>> {
    let limit = (logs.catalog.quotas.inbox_bytes / IDEMPOTENCY_KEY_COST_BYTES).max(1);
    Ok(match logs.index.idempotency_keys.get(ids)? {
        Some(first) if first.digest == digest => Some(first.outcome),
        Some(_) => Some(SendOutcome::Rejected(SendRejection::KeyReused)),
        None if logs.catalog.destinations.get(sender).details().idempotency_keys < limit => None,
        None => Some(SendOutcome::Rejected(SendRejection::TooManyKeys { limit })),
    })
}

/// Stores a key for which [`check_key`] returned `None`.
pub(super) fn store_key(logs: &mut Logs<'_>, sender: u32, ids: [u64; 2], digest: u64, outcome: SendOutcome) {
    logs.index.idempotency_keys.insert(ids, KeyedSend { digest, outcome });
    let destination = logs.catalog.destination_mut(sender);
    let (sender, details) = (destination.log_id(), destination.details_mut());
    details.idempotency_keys = details.idempotency_keys.saturating_add(1);
    let generation = details.key_generation;
    let timer = TimerKey { kind: TimerKind::IdempotencyKey, deadline: Deadline::elapsed(logs.catalog.time), ids };
    logs.index.timers.insert(timer, Timer::IdempotencyKey { sender, generation });
}

/// Returns the remembered result of a request, or else runs `operation` and remembers its result. A rejection is
/// remembered too: its caller was told that nothing was done, so a delayed copy must not succeed.
pub(super) fn once(
    logs: &mut Logs<'_>,
    acting: &Acting,
    request_id: RequestId,
    frees_space: bool,
    operation: impl FnOnce(&mut Logs<'_>) -> Result<Outcome, RequestError>,
) -> Result<Outcome, RequestError> {
    let ids = halves(request_id);
    if let Some(first) = logs.index.requests.get(ids)? {
        return Ok(first.0.clone()?);
    }
    logs.catalog.check_result(acting, frees_space)?;
    let result = match operation(logs) {
        Ok(outcome) => Ok(outcome),
        Err(RequestError::Rejected(code)) => Err(code),
        Err(error) => return Err(error),
    };
    store_result(logs, acting.principal, ids, result.clone());
    Ok(result?)
}

/// Remembers a request whose result depends on the current state, and returns whether it was remembered already.
pub(super) fn is_repeated(logs: &mut Logs<'_>, acting: &Acting, request_id: RequestId) -> Result<bool, RequestError> {
    let is_known = logs.index.requests.get(halves(request_id))?.is_some();
    if !is_known {
        logs.catalog.check_result(acting, false)?;
        store_result(logs, acting.principal, halves(request_id), Ok(Outcome::Done));
    }
    Ok(is_known)
}

fn store_result(logs: &mut Logs<'_>, owner: Principal, ids: [u64; 2], result: Result<Outcome, ErrorCode>) {
    logs.index.requests.insert(ids, RequestResult(result));
    let deadline = Deadline::elapsed(logs.catalog.time).plus_ms(REQUEST_WINDOW_MS);
    logs.index.timers.insert(TimerKey { kind: TimerKind::Request, deadline, ids }, Timer::Request { owner });
    logs.catalog.update_account(owner, |record| record.results = record.results.saturating_add(1));
}

/// Forgets the results of operations whose window has passed, and the oldest of those beyond `limit`. The batches
/// that may still hold a copy of such a request become stale.
pub(crate) fn forget_requests(logs: &mut Logs<'_>, limit: u64) -> io::Result<()> {
    for _ in 0..FORGOTTEN_PER_ENTRY_MAX {
        let is_over_limit = logs.index.requests.len() > limit;
        let due = logs.catalog.stamp().plus_ms(if is_over_limit { REQUEST_WINDOW_MS } else { 0 });
        let Some((timer, Timer::Request { owner })) = logs.index.timers.pop_due(TimerKind::Request, due)? else {
            break;
        };
        logs.index.requests.remove(timer.ids)?;
        logs.catalog.update_account(owner, |record| record.results = record.results.saturating_sub(1));
        let stored = timer.deadline.to_elapsed(logs.catalog.stamp()).0.saturating_sub(REQUEST_WINDOW_MS);
        // A window that was cut short is divided in the same proportion, so that current batches stay valid.
        let kept_ms = logs.catalog.time.0.saturating_sub(stored).min(REQUEST_WINDOW_MS);
        let retries_end = Time(stored.saturating_add(kept_ms * REQUEST_RETRY_MS / REQUEST_WINDOW_MS));
        logs.catalog.stale_before = logs.catalog.stale_before.max(retries_end);
    }
    Ok(())
}

/// Forgets the results whose window has passed.
pub(super) fn forget_results(logs: &mut Logs<'_>) -> io::Result<()> {
    forget_requests(logs, REQUEST_RESULTS_MAX)?;
    let window_ms = logs.catalog.quotas.idempotency_window_ms;
    for _ in 0..if logs.catalog.time.0 >= window_ms { FORGOTTEN_PER_ENTRY_MAX } else { 0 } {
        let due = logs.index.timers.pop_due(TimerKind::IdempotencyKey, logs.catalog.stamp().minus_ms(window_ms))?;
        let Some((timer, Timer::IdempotencyKey { sender, generation })) = due else { break };
        logs.index.idempotency_keys.remove(timer.ids)?;
        release_key(logs, sender, generation);
    }
    Ok(())
}

fn release_key(logs: &mut Logs<'_>, sender: LogId, generation: u64) {
    if let Some(key) = logs.catalog.owner_of(sender)
        && logs.catalog.destinations.get(key).details().key_generation == generation
    {
        let details = logs.catalog.destination_mut(key).details_mut();
        details.idempotency_keys = details.idempotency_keys.saturating_sub(1);
    }
}
