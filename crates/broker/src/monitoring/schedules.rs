//! Reports the schedules that have stopped sending.

use restante_calendar::Calendar;
use restante_proto::Name;
use restante_proto::monitoring::cluster::{Problem, Severity};
use restante_state::{ScanStep, ScheduleStop};

use crate::monitoring::health::problem;

/// Whether `stop` is a problem. One skipped occurrence is not: that is what the overlap policy is for.
pub(super) fn is_reported(stop: ScheduleStop<'_>, step: &mut ScanStep) -> bool {
    let ScheduleStop::Skipping { timing, last, up_to, .. } = stop else { return true };
    let Ok(calendar) = Calendar::new(timing) else { return true };
    let second = calendar.after(last).nth(1);
    step.spend(calendar.work());
    second.is_some_and(|at| at <= up_to)
}

/// The problem of the schedule `name`. `namespace` describes its namespace, and `flag` selects that in a command.
pub(super) fn describe(name: &Name, stop: ScheduleStop<'_>, namespace: &str, flag: &str) -> Problem {
    let (severity, code, what, action) = match stop {
        ScheduleStop::Blocked(restante_proto::SendRejection::PermissionDenied) => (
            Severity::Warning,
            "schedule_blocked",
            "is blocked: none of the owners who have stated its message is enabled and has the permission to send it".to_owned(),
            format!(
                "`restante schedule show {name}{flag}` lists its owners. One who may send it can take it on with `restante schedule \
                 adopt {name}{flag}`."
            ),
        ),
        ScheduleStop::Blocked(reason) => (
            Severity::Warning,
            "schedule_blocked",
            format!("is blocked: {reason}"),
            format!(
                "`restante schedule show {name}{flag}` names its destination. Create that, or make room in it, and the schedule \
                 continues by itself. Or stop it with `restante schedule pause {name}{flag}`."
            ),
        ),
        ScheduleStop::Skipping { queue, job, last, .. } => (
            Severity::Warning,
            "schedule_stopped",
            format!("has stopped sending: it has skipped every occurrence since {last}, because job {job} has not ended"),
            format!(
                "`restante job show {queue} {job}{flag}` says where the job is. Start or repair its worker, or run `restante job \
                 cancel {queue} {job}{flag}`. If its jobs take this long, raise the schedule's --missed-after."
            ),
        ),
        ScheduleStop::Overdue(due) => (
            Severity::Warning,
            "schedule_stopped",
            format!("has stopped sending: it has been due since {due}"),
            "Other schedules may wait behind it. Check the leader's disk, and the namespace's quota of messages per second."
                .to_owned(),
        ),
        ScheduleStop::Omitted => (
            Severity::Info,
            "schedule_omitted",
            "is paused: its application no longer declares it".to_owned(),
            format!("If that is intended, run `restante schedule delete {name}{flag}`. Otherwise declare it again, or resume it."),
        ),
    };
    problem(severity, code, None, format!("the schedule {name} in {namespace} {what}"), action)
}

#[cfg(test)]
mod tests {
    use restante_proto::job::schedule::Timing;
    use restante_proto::{Id, Timestamp};
    use restante_state::WorkLimits;

    use super::*;

    #[test]
    fn skipping_is_reported_from_the_second_occurrence() {
        let queue = &Name::new("jobs").unwrap();
        let timing = &Timing::Interval { every_ms: 1000 };
        let reported = [6000, 7000].map(Timestamp).map(|up_to| {
            let stop = ScheduleStop::Skipping { queue, job: Id(1), timing, last: Timestamp(5000), up_to };
            is_reported(stop, &mut ScanStep::new(WorkLimits::default().budget()))
        });
        assert_eq!(reported, [false, true]);
    }
}
