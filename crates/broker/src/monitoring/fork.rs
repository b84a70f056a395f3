//! Describes a forked history, and how to rescue its messages.

use restante_proto::Name;
use restante_proto::monitoring::cluster::{Problem, Report, ServerState, Severity};

use crate::config::settings::Settings;
use crate::monitoring::health::{prepare_command, problem, shell_path};
use crate::raft::Fork;

/// The code of the problem and of the event.
pub(crate) const FORKED: &str = "history_forked";

/// The problem of a server that has stopped for a `fork`. `path` is its data directory.
pub(crate) fn lost_fork(settings: &Settings, path: &str, Fork { other, index }: &Fork) -> Problem {
    let name = &settings.name;
    let message = format!(
        "the history of {name} has forked, and acked messages may exist only there: {other} lacks some of the entries that \
         {name} has committed up to log entry {index}, so {name} serves no clients and keeps its data. That happens when \
         another server is started from an old copy of its data directory"
    );
    let action = format!(
        "Do not delete {path}. {} Then move the contents of {path} away, run `{}`, and start {name}. To continue with the \
         history of {name} instead, put the current data directories of the other servers back, delete {path}/diverged, and \
         restart {name}.",
        rescue_steps(settings, path),
        prepare_command(name, path)
    );
    problem(Severity::Critical, FORKED, Some(name), message, action)
}

/// The problem of a server whose history conflicts with that of `others`, while no majority has decided between them.
pub(crate) fn undecided_fork(settings: &Settings, path: &str, others: &[Name]) -> Problem {
    let name = &settings.name;
    let others = Vec::from_iter(others.iter().map(Name::as_str)).join(", ");
    let message = format!(
        "the history of {name} has forked, and acked messages may exist only there: its committed entries conflict with those \
         of {others}"
    );
    let action = format!(
        "Do not delete {path}. Start the voters that are down: the side with a majority then continues, and the other stops \
         and keeps its data. If they are lost, rescue each side separately. If both sides serve, stop the one that was started \
         from an old copy of its data. {}",
        rescue_steps(settings, path)
    );
    problem(Severity::Critical, FORKED, Some(name), message, action)
}

fn rescue_steps(settings: &Settings, path: &str) -> String {
    let path = shell_path(path);
    let auth = if settings.auth.is_some() { " --auth" } else { "" };
    format!(
        "Stop {name}. On its machine, outside that directory, run `restante backup rescued.restante --from {path}`, `restante \
         restore rescued.restante --data rescued --paused` and `restante serve --data rescued --listen 127.0.0.1:9080{auth}`. \
         That copy has the messages: send those that the cluster lacks with `restante export` and `restante import`.",
        name = settings.name
    )
}

/// Turns the report of a server without a node into that of one which has stopped for a fork. It names no term and no index, so
/// that a view of the cluster takes nothing from the other history.
pub(crate) fn report_fork(report: &mut Report, problem: &Problem) {
    report.state = ServerState::NotServing;
    "non_voter".clone_into(&mut report.status.role);
    report.status.problems = vec![format!("{}. {}", problem.message, problem.action)];
    report.problems = vec![problem.clone()];
}
