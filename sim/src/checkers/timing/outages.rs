//! P9 (on time) for outages: the time in which the cluster cannot commit is added to leases and grace periods.
//!
//! The model extends them by the time before each entry with the flag `follows_outage`. This checks the flag itself.

use std::time::Duration;

use restante_proto::limits::LEASE_TICK_MS;

use crate::checkers::audit::{Audit, Checked, ensure};
use crate::guarantee::{Guarantee, Subject, Violation};
use crate::history::Applied;
use crate::plan::{DiskFault, Fault};

/// The longest part of an outage that may count against a lease, in milliseconds: the interval of the leader's ticks, as
/// much again until one is overdue, and a heartbeat.
const UNNOTICED_MS_MAX: u64 = 2 * LEASE_TICK_MS + 500;

pub(in crate::checkers) fn check(audit: &Audit<'_>) -> Checked {
    let stamped = Vec::from_iter(audit.history.ledger.iter().filter(|it| it.follows_outage.is_some()).map(|it| &**it));
    (1..stamped.len()).try_for_each(|next| {
        let last = stamped[next - 1];
        let entry = stamped[next];
        let is_first_of_term = audit.history.terms.values().any(|first| (last.index + 1..=entry.index).contains(first));
        if entry.follows_outage == Some(true) {
            ensure(is_first_of_term || may_have_stalled(audit, last.at, entry.at), || {
                violation(entry, "leases were extended without an outage")
            })?;
        } else {
            ensure(!is_first_of_term || !last.state.has_leases(), || {
                violation(entry, "leases were not extended after an election")
            })?;
        }
        check_stall(audit, last, &stamped[next..])
    })
}

/// Whether a fault or a slow link may have kept the cluster from committing between two times.
fn may_have_stalled(audit: &Audit<'_>, from: Duration, to: Duration) -> bool {
    audit.round_trip > Duration::from_millis(2 * LEASE_TICK_MS)
        || audit.plan.client_names().iter().all(|client| audit.history.health.is_disturbed(client, from..to))
}

/// Whether at least half of the servers had slow syncs between `from` and `to`, and all active faults only slowed the cluster.
/// It then still had a quorum, so P9 does not require leases to be extended.
fn had_slow_quorum(audit: &Audit<'_>, from: Duration, to: Duration) -> bool {
    let active = || audit.history.faults.iter().filter(|it| it.during.start <= to && from <= it.during.end);
    let is_slow = |server: &&String| {
        active().any(|it| matches!(&it.fault, Fault::Disk(DiskFault::SlowSync(host, _)) if host == *server))
    };
    active().all(|it| audit.plan.is_mere_slowness(&it.fault))
        && 2 * audit.plan.servers.iter().filter(is_slow).count() >= audit.plan.servers.len()
}

/// Checks the entries that the leader stamped while `last` was the newest committed one. It has several in flight, so the
/// time between two stamps may be short even in a long outage.
fn check_stall(audit: &Audit<'_>, last: &Applied, later: &[&Applied]) -> Checked {
    let quiet_ms = |entry: &Applied| entry.state.now.elapsed.0.saturating_sub(last.state.now.elapsed.0);
    let outage_ms = (later[0].at.saturating_sub(last.at).as_millis() as u64).saturating_sub(audit.clock_error_ms);
    // Disks that are slow still form a quorum, so the time of an ordinary commit on them may count.
    let unnoticed_ms = UNNOTICED_MS_MAX + audit.plan.slow_commit_time().as_millis() as u64;
    let mut previous = last;
    for entry in later[..1].iter().chain(later[1..].iter().take_while(|it| quiet_ms(it) < outage_ms)) {
        let is_overdue = quiet_ms(entry) > unnoticed_ms && last.state.has_leases() && previous.state.has_leases();
        // The quiet time began when `last` was stamped, which on slow disks is long before its commit.
        let quiet_since = last.at.min(entry.at.saturating_sub(Duration::from_millis(quiet_ms(entry))));
        ensure(
            !is_overdue || entry.follows_outage == Some(true) || had_slow_quorum(audit, quiet_since, later[0].at),
            || {
                violation(entry, "leases were not extended after a stall")
                    .answers("follows_outage", format!("no flag, {} ms after entry {}", quiet_ms(entry), last.index))
            },
        )?;
        previous = entry;
    }
    Ok(())
}

fn violation(entry: &Applied, rule: &str) -> Violation {
    Violation::new(Guarantee::OnTime, format!("{rule}: entry {}", entry.index))
        .at(entry.at)
        .about(Subject::Entry(entry.index))
}
