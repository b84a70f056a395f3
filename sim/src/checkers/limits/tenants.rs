//! P7 (bounded): a greedy tenant cannot use up a limit for a modest one, and can be emptied when it is full.
//!
//! These checks do not use the rule for shares, so they hold even if the model and the state machine agree on a wrong
//! one. The liveness bound applies to the tenants' calls and deliveries as it does to all others.

use restante_model::{Model, Role};
use restante_proto::limits::usage::{Resource, UsageAnswer, UsageQuery};
use restante_proto::request::operation::Operation;
use restante_proto::request::query::{Answer, Query};
use restante_proto::security::access::AccessChange;

use crate::checkers::audit::{Audit, Checked, Record, ensure};
use crate::guarantee::Guarantee;
use crate::history::{Action, Reply};
use crate::plan::{GREEDY, MODEST};

/// The errors of the limits that tenants share.
const LIMITS: [&str; 4] = ["ShareExceeded", "QuotaExceeded", "StorageQuota", "TooManyClients"];

/// Checks one call, if a tenant makes it or it deletes one.
pub(in crate::checkers) fn check(audit: &Audit<'_>, record: &Record<'_>) -> Checked {
    let Some(outcome) = record.outcome else { return Ok(()) };
    let has_error = |names: &[&str]| names.iter().any(|name| format!("{outcome:?}").contains(name));
    let require = |holds: bool, rule: &str| {
        ensure(holds, || record.violation(Guarantee::Bounded, rule).answers("no such outcome", format!("{outcome:?}")))
    };
    match (tenant_of(record), record.action) {
        (Some(MODEST), _) => require(
            !has_error(&LIMITS) || have_others_grown(audit, record),
            "a greedy tenant has used up a limit for a modest one",
        ),
        (
            Some(GREEDY),
            Action::Consume(_)
            | Action::Settle { .. }
            | Action::Operate(Operation::DeleteObjects { .. } | Operation::Access(AccessChange::DeleteUser { .. })),
        ) => require(!has_error(&LIMITS), "a full tenant cannot free space"),
        // The workload asks for the totals once it has deleted the objects of every kind.
        (Some(GREEDY), Action::Query { query: Query::Usage(UsageQuery::Namespace), .. }) => {
            require(outcome.iter().all(shows_no_contents), "an emptied tenant still holds storage")
        }
        (_, Action::Operate(Operation::Access(AccessChange::DeleteNamespace { namespace, .. })))
            if namespace.as_str() == GREEDY =>
        {
            require(!has_error(&LIMITS) && !has_error(&["InUse"]), "a full tenant cannot be deleted")?;
            require(!has_orphans(audit.state(audit.end.known)), "a deleted tenant still holds objects")
        }
        _ => Ok(()),
    }
}

/// The tenant that is named like the user of `record`, or else like its namespace.
fn tenant_of<'a>(record: &'a Record<'_>) -> Option<&'a str> {
    let user = record.actors.first().and_then(|actor| actor.subject.as_ref()).map(|user| user.name.as_str());
    user.into_iter().chain(record.connect.namespace.as_deref()).find(|name| [GREEDY, MODEST].contains(name))
}

/// Whether the other namespaces have taken some of what was free since the tenant connected, as a delayed publish does.
fn have_others_grown(audit: &Audit<'_>, record: &Record<'_>) -> bool {
    let held = |state: &Model| {
        let others = state.namespaces.keys_where(|it| ![GREEDY, MODEST].contains(&it.name.as_str()));
        let bytes: u64 = others.iter().map(|id| state.stored_bytes(*id)).sum();
        (bytes, others.iter().flat_map(|id| state.all(*id, Role::Client)).count())
    };
    let states = audit.call(record.connection).start.applied..=record.end.known;
    !states.map(|state| held(audit.state(state))).is_sorted_by(|old, new| new.0 <= old.0 && new.1 <= old.1)
}

/// Whether only users, roles and tokens take storage, according to the totals of a namespace.
fn shows_no_contents(reply: &Reply) -> bool {
    let Reply::Answer(answer, _) = reply else { return false };
    let Ok(Answer::Usage(UsageAnswer::Namespace(usage))) = serde_json::from_value(answer.pattern().clone()) else {
        return false;
    };
    usage.kinds.iter().all(|it| it.bytes == 0 || !it.kind.is_deletable())
}

/// Whether anything but the results of operations is charged to a namespace that no longer exists.
fn has_orphans(state: &Model) -> bool {
    let kinds = Resource::ALL.into_iter().filter(|kind| *kind != Resource::OperationResults);
    kinds.flat_map(|kind| state.holdings(kind)).any(|it| !state.namespaces.contains_key(&it.owner.namespace))
}
