//! The oracle: checkers for Restante's guarantees.
//!
//! Server checkers consume the servers' events and verify what clients cannot see: Raft's invariants, membership,
//! linearizable reads, elapsed time, backups, resource limits, and the preconditions of promotion and quarantine. One
//! of them, `model`, compares the effects of each entry with the reference model and writes the ledger.
//!
//! History checkers are pure functions of the [`History`], and cover what lies between an application and the log: the
//! gate, the protocol adapters and the client library. They check both directions. All that a client saw must be what
//! the model says, and all that is in the log must have a cause in a call or a fault.

mod amqp;
pub(crate) mod audit;
mod availability;
pub(crate) mod calls;
pub(crate) mod consensus;
#[cfg(test)]
mod fixtures;
pub(crate) mod limits;
mod log;
pub(crate) mod messages;
mod model;
pub(crate) mod mqtt;
mod oracle;
pub(crate) mod recovery;
pub(crate) mod security;
pub(crate) mod timing;

use self::audit::Audit;
use self::calls::{causes, queries, results};
use self::limits::tenants;
use self::messages::{bridges, deliveries, dependencies, end_to_end, leases, receipts, sends};
pub use self::oracle::oracle;
use self::security::{authorized, gate};
use self::timing::{outages, schedules, sessions};
pub use crate::guarantee::{Guarantee, Violation};
use crate::history::History;
use crate::plan::Plan;

/// Returns the violations in the history of a run of `plan`, earliest first. It leaves out long waits after faults.
pub fn check(history: &History, plan: &Plan) -> Vec<Violation> {
    let audit = &Audit::new(history, plan);
    let mut violations =
        [sends::check, causes::check, deliveries::check_waits, amqp::check].map(|check| check(audit)).concat();
    for check in
        [authorized::check_success, authorized::check_quotas, results::check, deliveries::check, tenants::check]
    {
        violations.extend(audit.judged().filter_map(|record| check(audit, record).err()));
    }
    for check in [
        gate::check,
        receipts::check,
        schedules::check,
        outages::check,
        dependencies::check,
        leases::check,
        bridges::check,
        sessions::check,
        queries::check_statuses,
        end_to_end::check_order,
        end_to_end::check_keys,
        mqtt::check,
    ] {
        violations.extend(check(audit).err());
    }
    violations.sort_by_key(|violation| violation.at.unwrap_or(audit.end.at));
    violations
}
