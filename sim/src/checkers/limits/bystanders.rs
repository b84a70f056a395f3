//! P7 (bounded): a well-behaved application keeps finishing its jobs, at a bounded cost, while another user of the same
//! exchange, topic, delay queue or worker is faulty.
//!
//! The reference model follows the product's design, so it accepts a stall that the design causes. These checks therefore use
//! only what clients saw and the length of the log.

use std::time::Duration;

use crate::history::{Entry, Label, Observation, Received};

/// The most log entries that one call or one delivery needs. A send has its confirmation, and a delivery its timer and the
/// report of its start.
const ENTRIES_PER_STEP: u64 = 2;
/// The most log entries that a second needs without any call: a tick while leases run, and an extension of those leases.
const ENTRIES_PER_SECOND: u64 = 2;

/// The journal entries in which a consumer receives the message `job`.
pub(crate) fn deliveries_of(job: Label, entries: &[Entry]) -> impl Iterator<Item = &Entry> {
    entries.iter().filter(move |entry| {
        matches!(&entry.observation, Observation::Received(_, Received::Message(_, it)) if Label::of(&it.payload) == Some(job))
    })
}

/// Checks that the log has grown only with the calls and deliveries in `journal`, which covers a period of this `length`.
///
/// # Errors
/// Fails if the log has more entries than those calls and deliveries need.
pub(crate) fn check_cost(journal: &[Entry], log_entries: u64, length: Duration) -> Result<(), String> {
    let is_step = |entry: &&Entry| matches!(entry.observation, Observation::Called(_) | Observation::Received(..));
    let steps = journal.iter().filter(is_step).count() as u64;
    let allowed = ENTRIES_PER_STEP * steps + ENTRIES_PER_SECOND * (length.as_secs() + 1);
    if log_entries <= allowed {
        return Ok(());
    }
    Err(format!("{steps} calls and deliveries took {log_entries} log entries in {length:.3?}, and may take {allowed}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_growth_is_limited_without_calls() {
        assert!(check_cost(&[], 6, Duration::from_secs(2)).is_ok());
        assert!(check_cost(&[], 7, Duration::from_secs(2)).unwrap_err().contains("took 7 log entries"));
    }
}
