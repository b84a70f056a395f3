//! Judges this server: whether it serves clients, why not, and which of its problems need an operator.

use restante_proto::client::{DiskStatus, ServerInfo};
use restante_proto::cluster::{Problem, ServerState, Severity};
use restante_proto::{ErrorCode, Name};

use crate::registry::SessionRegistry;
use crate::replica::Replica;
use crate::replica::clock::SKEW_WARNING_MS;

const LEADERS_KEEP_FAILING: &str = "one leader after another cannot commit or be reached";

/// Whether clients should be routed to this server. It stays true on a full disk, because only consumers can remove the
/// backlog that fills it.
///
/// # Errors
/// A sentence that explains why not.
pub(crate) fn serving(replica: &Replica, registry: &SessionRegistry) -> Result<(), String> {
    let unavailable = registry.lock().unavailable.clone();
    match unavailable {
        Some(reason) => Err(why_not_serving(replica, &reason)),
        // These do not redirect clients, because reads still work and other servers may be no better off.
        None if !replica.leader_contact.has_caught_up() => Err("it is catching up with the leader".to_owned()),
        None if !replica.can_append(0) => Err("the disk is full, and has no space even for acks".to_owned()),
        None if replica.leaders_keep_failing() => Err(LEADERS_KEEP_FAILING.to_owned()),
        None => Ok(()),
    }
}

/// Whether this server is [`serving`] and accepts sends.
///
/// # Errors
/// A sentence that explains why not.
pub(crate) fn readiness(replica: &Replica, registry: &SessionRegistry) -> Result<(), String> {
    serving(replica, registry)?;
    if replica.is_disk_full() { Err("the disk is full, so sends are rejected".to_owned()) } else { Ok(()) }
}

/// Explains why this server redirects clients with the error code `reason`, which stands for several causes.
pub(crate) fn why_not_serving(replica: &Replica, reason: &ErrorCode) -> String {
    let cause = match reason {
        ErrorCode::Stopping => "it is shutting down",
        ErrorCode::Drained if replica.store.damage().is_some() => "its data is damaged",
        ErrorCode::Drained => "it is drained",
        _ if replica.disk.stalled() => "its disk is stalled",
        _ if replica.disk.has_rejected_append() => "its disk has no space for the leader's entries",
        _ => match (replica.raft.is_leader(), replica.leader_problem()) {
            (true, Some(_)) => "it is the leader, but cannot commit",
            (true, None) => "it is the leader, but has no contact with a quorum",
            (false, Some(problem)) => return format!("the leader {problem}"),
            (false, None) if is_behind(replica) => "it is catching up with the leader",
            (false, None) => "it has no contact with a leader",
        },
    };
    cause.to_owned()
}

/// Whether this server hears a leader but has not kept up with it.
fn is_behind(replica: &Replica) -> bool {
    let contact = &replica.leader_contact;
    (contact.is_late() || !contact.has_caught_up()) && contact.last().is_some_and(|at| replica.is_recent(at))
}

/// What this server is doing.
pub(crate) fn state(replica: &Replica, registry: &SessionRegistry) -> ServerState {
    let unavailable = registry.lock().unavailable.clone();
    let disk = &replica.disk;
    match unavailable {
        Some(ErrorCode::Stopping) => ServerState::NotServing,
        Some(_) if disk.stalled() || disk.has_rejected_append() || replica.store.damage().is_some() => {
            ServerState::NotServing
        }
        _ if is_behind(replica) => ServerState::CatchingUp,
        Some(ErrorCode::Drained) => ServerState::Drained,
        Some(_) => ServerState::NotServing,
        None if replica.leaders_keep_failing() => ServerState::NotServing,
        None if readiness(replica, registry).is_ok() => ServerState::Serving,
        None if replica.is_disk_full() || !replica.can_append(0) => ServerState::DiskFull,
        None => ServerState::CatchingUp,
    }
}

/// Builds a problem. `message` and `action` have the forms that [`Problem`] describes.
pub(crate) fn problem(
    severity: Severity,
    code: &str,
    server: Option<&Name>,
    message: impl Into<String>,
    action: impl Into<String>,
) -> Problem {
    Problem { severity, code: code.to_owned(), server: server.cloned(), message: message.into(), action: action.into() }
}

/// The problems that only this server can see. `disk` is the result of a probe, if one was made.
pub(crate) fn local_problems(
    replica: &Replica,
    registry: &SessionRegistry,
    servers: &[ServerInfo],
    disk: Option<&DiskStatus>,
) -> Vec<Problem> {
    let (name, path) = (&replica.me.name, replica.disk.files.describe());
    let mut problems = Vec::new();
    let mut add = |severity, code, message: String, action: &str| {
        problems.push(problem(severity, code, Some(name), message, action));
    };
    if replica.disk.stalled() {
        let message = format!("the disk of {name} is stalled: writes to {path} do not complete");
        let action = "Check the device and the kernel log. The server resumes by itself when the disk responds.";
        add(Severity::Critical, "disk_stalled", message, action);
    } else if replica.is_disk_full() {
        let message = format!("the disk of {name} is full: it rejects sends until {path} has more free space");
        let action = "Consume or purge the largest backlogs, or enlarge the volume. Sends resume by themselves.";
        add(Severity::Critical, "disk_full", message, action);
    }
    if let Some(reason) = replica.disk.damage() {
        let action = "Keep the other servers running, and do not restart this one. It quarantines its data and rejoins \
                      once the cluster has a quorum without it.";
        add(Severity::Critical, "disk_damaged", format!("the data of {name} is damaged: {reason}"), action);
    }
    if disk.map_or(replica.disk.has_quarantine, |disk| !disk.quarantine.is_empty()) {
        let message = format!("{name} holds quarantined data: damaged data was moved to {path}/quarantine");
        let action = "Check the device for faults, then move the quarantined data out of the data directory.";
        add(Severity::Warning, "quarantined_data", message, action);
    }
    let is_explained = replica.disk.stalled() || replica.disk.has_rejected_append() || is_behind(replica);
    let has_no_leader = registry.lock().unavailable == Some(ErrorCode::NoLeader);
    if has_no_leader && !is_explained {
        let message = format!("{name} is not serving clients: {}", why_not_serving(replica, &ErrorCode::NoLeader));
        let action =
            "If this lasts longer than a few seconds, check the network between the servers, in both directions.";
        add(Severity::Warning, "not_serving", message, action);
    }
    if has_no_leader && let Some(link) = replica.slow_link() {
        let action = "Restart every server with that --election-timeout.";
        add(Severity::Warning, "slow_link", format!("a link of {name} is too slow for elections: {link}"), action);
    }
    if replica.leaders_keep_failing() {
        let action = "Check the firewalls and the MTU between the servers.";
        problems.push(problem(Severity::Critical, "leaders_failing", None, LEADERS_KEEP_FAILING, action));
    }
    problems.extend(servers.iter().filter_map(clock_skew));
    problems
}

fn clock_skew(row: &ServerInfo) -> Option<Problem> {
    let skew_ms = row.clock_skew_ms.filter(|skew_ms| skew_ms.unsigned_abs() > SKEW_WARNING_MS)?;
    let message = format!(
        "the clock of {} is {:.1} s {} the cluster's time",
        row.server.name,
        skew_ms.unsigned_abs() as f64 / 1000.0,
        if skew_ms > 0 { "ahead of" } else { "behind" },
    );
    let action = "Synchronize the servers' clocks, for example with NTP.";
    Some(problem(Severity::Warning, "clock_skew", Some(&row.server.name), message, action))
}
