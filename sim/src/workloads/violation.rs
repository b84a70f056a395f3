//! Violations that workloads detect themselves, because no journal would show them.

use crate::env::context;
use crate::guarantee::{Guarantee, Violation};

/// Fails the run with a violation of `guarantee`.
pub(super) fn report_violation(guarantee: Guarantee, text: &str) {
    context::with(|run| run.report_violation(Violation { guarantee, text: text.to_owned() }));
}

/// Fails the run because the current host waited too long for `what`.
pub(super) fn report_overdue(what: &str) {
    let host = context::expect(|run| run.current_name());
    report_violation(Guarantee::Available, &format!("{host} got neither a result nor a timeout for {what}"));
}
