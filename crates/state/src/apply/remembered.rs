//! The results of operations, which are remembered so that a retry can return them.
//!
//! They are rows of a table, so their number is not limited by memory. Each has a timer that removes it.

use std::io;

use restante_proto::limits::{REQUEST_RETRY_MS, REQUEST_WINDOW_MS};
use restante_proto::request::operation::Outcome;
use restante_proto::{ErrorCode, RequestId, Time};

use crate::entry::actor::{Acting, Principal};
use crate::entry::context::RequestError;
use crate::entry::work::FORGOTTEN_PER_ENTRY_MAX;
use crate::index::deadline::Deadline;
use crate::index::remembered::RequestResult;
use crate::index::timers::{Timer, TimerKey, TimerKind};
use crate::logs::Logs;

fn halves(value: u128) -> [u64; 2] {
    [(value >> 64) as u64, value as u64]
}

/// Returns the remembered result of a request, or else runs `operation` and remembers its result. A rejection is
/// remembered too: its caller was told that nothing was done, so a delayed copy must not succeed. `Busy` is not,
/// because the server proposes the request again.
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
        Err(RequestError::Rejected(code)) if code != ErrorCode::Busy || logs.catalog.rules().remembers_busy() => {
            Err(code)
        }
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
