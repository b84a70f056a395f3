//! The text output of `restante status`.

use std::time::Duration;

use restante_client::cluster::{
    ClusterView, Health, Impairment, NamespaceStatus, ObjectStoreStatus, Problem, ServerDetails, ServerState,
    ServerView,
};

use crate::common::output::{counted, grouped, human_duration, human_size, printable, timestamp};
use crate::common::table::{Align, render_columns};

/// How many events are listed unless all are asked for.
const RECENT_EVENTS: usize = 8;

/// The optional parts of the output.
#[derive(Debug, Clone, Copy, Default)]
pub struct Layout {
    pub is_wide: bool,
    pub lists_all_events: bool,
}

/// Formats the verdict, the totals, the server table, and any problems, quarantined data and events.
pub fn text(view: &ClusterView, layout: Layout) -> String {
    let verdict = format!("{}: {}", view.overall_health().name().to_uppercase(), printable(&view.headline));
    let mut text = format!("{verdict}\n{}\n\n{}", summary(view), table(view, layout.is_wide));
    let sections = [
        (if view.overall_health() == Health::Healthy { "Notes:" } else { "Problems:" }, problem_lines(view)),
        ("Quarantined data, kept for inspection:", quarantine_lines(view)),
        ("Recent events:", event_lines(view, layout)),
    ];
    for (title, lines) in sections.iter().filter(|(_, lines)| !lines.is_empty()) {
        text.push_str(&format!("\n{title}\n"));
        lines.iter().for_each(|line| text.push_str(&format!("  {}\n", printable(line))));
    }
    text
}

/// Formats the verdict on a namespace, what it stores, and any problems.
pub fn namespace_text(status: &NamespaceStatus) -> String {
    let verdict = format!("{}: {}", status.health.name().to_uppercase(), printable(&status.headline));
    let mut text = format!("{verdict}\nnamespace {} stores {}\n", status.namespace, human_size(status.stored_bytes));
    if !status.problems.is_empty() {
        text.push_str(if status.health == Health::Healthy { "\nNotes:\n" } else { "\nProblems:\n" });
    }
    for line in status.problems.iter().flat_map(|problem| describe(problem, "")) {
        text.push_str(&format!("  {}\n", printable(&line)));
    }
    text
}

fn summary(view: &ClusterView) -> String {
    let mut contents = vec![counted(view.clients, "client")];
    let queues = view.totals.filter(|totals| totals.queues > 0);
    contents.extend(queues.map(|totals| counted(totals.queues, "queue")));
    let in_queues = queues.map_or_else(String::new, |totals| format!(" ({} in queues)", grouped(totals.queue_backlog)));
    contents.push(counted(view.backlog, "pending message") + &in_queues);
    let mut first: Vec<String> =
        view.leader.iter().map(|name| format!("{name} is the leader in term {}", view.term)).collect();
    first.push(contents.join(", "));

    let mut second = vec![format!("as seen by {}", view.answered_by)];
    second.extend(view.cluster.map(|cluster| format!("cluster {cluster}")));
    second.extend(view.feature_level.map(|level| format!("feature level {level}")));
    second
        .extend(view.max_voters.filter(|max| view.servers.len() > max.get()).map(|max| format!("up to {max} voters")));
    second.extend(view.inbox_quota.map(|quota| {
        let messages =
            quota.max_messages.map_or_else(String::new, |count| format!(" or {}", counted(count, "message")));
        format!("inbox quota {}{messages}", human_size(quota.max_bytes))
    }));
    let store = view.object_store.as_ref().map(object_store_line);
    Vec::from_iter([first.join("; "), second.join("; ")].into_iter().chain(store).chain(equal_states(view))).join("\n")
}

/// Says which servers have the same digest. A difference is among the problems.
fn equal_states(view: &ClusterView) -> Option<String> {
    let (index, servers) = view.comparable_digests()?;
    let names = Vec::from_iter(servers.iter().map(|(name, _)| name.as_str())).join(", ");
    (servers.len() > 1 && servers.iter().all(|(_, digest)| *digest == servers[0].1))
        .then(|| format!("the states of {names} are equal at index {index}"))
}

fn object_store_line(store: &ObjectStoreStatus) -> String {
    let encryption =
        store.key_suffix.as_ref().map_or("not encrypted".to_owned(), |end| format!("encrypted to age1…{end}"));
    let backup = match store.backup_lag_ms {
        None => "no backup".to_owned(),
        Some(0) => "backup is up to date".to_owned(),
        Some(lag) => format!("backup is {} s behind", lag.div_ceil(1000)),
    };
    printable(&format!(
        "object store {}; {encryption}; {} tiered; {backup}",
        store.location,
        human_size(store.tiered_bytes)
    ))
}

/// A column's title and alignment, and its cell for a server, if the value is known.
type Column = (&'static str, Align, fn(&ServerView) -> Option<String>);

const COLUMNS: [Column; 11] = [
    ("SERVER", Align::Left, |server| Some(server.name.to_string())),
    ("ADDRESS", Align::Left, |server| Some(printable(&server.address))),
    ("ROLE", Align::Left, |server| Some(role(server))),
    ("STATE", Align::Left, |server| Some(state(server))),
    ("CONNECTIONS", Align::Right, |server| Some(own(server)?.sessions.to_string())),
    ("LAG", Align::Right, |server| Some(server.lag?.to_string())),
    ("APPLIED", Align::Right, |server| Some(own(server)?.applied_index.to_string())),
    ("FREE", Align::Right, |server| own(server)?.disk.as_ref()?.free_bytes.map(human_size)),
    ("VERSION", Align::Left, |server| Some(printable(&own(server)?.version))),
    ("LEVEL", Align::Right, |server| Some(server.supported_feature_level?.to_string())),
    ("UPTIME", Align::Right, |server| Some(human_duration(Duration::from_millis(own(server)?.uptime_ms)))),
];

const WIDE_COLUMNS: [Column; 6] = [
    ("UNFLUSHED", Align::Right, |server| Some(human_size(own(server)?.memory?.unflushed_bytes))),
    ("CATALOG", Align::Right, |server| Some(human_size(own(server)?.memory?.catalog_bytes))),
    ("LOG", Align::Right, |server| Some(human_size(own(server)?.log_bytes))),
    ("CHECKPOINT", Align::Right, |server| Some(human_size(own(server)?.disk.as_ref()?.checkpoint_bytes))),
    ("DISK", Align::Left, |server| Some(own(server)?.disk.as_ref()?.condition.name().to_owned())),
    ("REPLICA", Align::Right, |server| Some(server.replica_id?.to_string())),
];

const ZONE_COLUMN: Column = ("ZONE", Align::Left, |server| server.zone.as_ref().map(ToString::to_string));

const DIGEST_COLUMN: Column = ("STATE DIGEST", Align::Left, |server| Some(format!("{:016x}", own(server)?.digest?)));

const IMPAIRMENTS_COLUMN: Column = ("RANKED LOWER BECAUSE", Align::Left, |server| {
    // The STATE column already shows a drain.
    let reasons = server.impairments.iter().rev().filter(|it| **it != Impairment::Drained).map(ToString::to_string);
    own(server).and(reasons.reduce(|all, reason| format!("{all}; {reason}")))
});

fn own(server: &ServerView) -> Option<&ServerDetails> {
    server.details.as_ref()
}

fn table(view: &ClusterView, is_wide: bool) -> String {
    let mut columns = COLUMNS.to_vec();
    columns.extend(WIDE_COLUMNS.into_iter().filter(|_| is_wide));
    let is_used = |(.., cell): &Column| view.servers.iter().any(|server| cell(server).is_some());
    columns.extend([ZONE_COLUMN, DIGEST_COLUMN, IMPAIRMENTS_COLUMN].into_iter().filter(is_used));
    let row = |server| columns.iter().map(|(.., cell)| cell(server).unwrap_or_else(|| "-".to_owned())).collect();
    let titles: Vec<_> = columns.iter().map(|(title, align, _)| (*title, *align)).collect();
    render_columns(&titles, &view.servers.iter().map(row).collect::<Vec<_>>())
}

/// Formats the ROLE column.
pub fn role(server: &ServerView) -> String {
    match own(server) {
        Some(own) if own.role == "leader" && own.leader.is_none() => "leader, isolated".to_owned(),
        Some(own) if own.role == "non_voter" => "non-voter".to_owned(),
        Some(own) => printable(&own.role),
        None if !server.voter && server.replica_id.is_some() => "non-voter".to_owned(),
        None => "-".to_owned(),
    }
}

/// Formats the STATE column.
pub fn state(server: &ServerView) -> String {
    let state = server.state.name().replace('_', " ");
    if server.drained && server.state != ServerState::Drained { format!("drained, {state}") } else { state }
}

/// The word that precedes a problem.
pub fn severity(problem: &Problem) -> &'static str {
    if problem.muted { "muted" } else { problem.severity.name() }
}

/// A problem's message, followed by `remark`, and its action.
fn describe(problem: &Problem, remark: &str) -> Vec<String> {
    // A problem of work offers several commands, which are easier to choose from if each ends a line.
    let steps = if problem.namespace.is_some() {
        problem.action.split_inclusive("`. ").collect()
    } else {
        vec![&*problem.action]
    };
    let steps = steps.into_iter().map(|step| format!("{:8}  {}", "", step.trim_end()));
    [format!("{:8}  {}{remark}", severity(problem), problem.message)].into_iter().chain(steps).collect()
}

fn problem_lines(view: &ClusterView) -> Vec<String> {
    let lines = view.problems.iter().flat_map(|problem| {
        let server = problem.server.as_ref().and_then(|name| view.server(name));
        let last_seen = server.and_then(|server| timestamp(server.last_seen?.0));
        let last_seen = last_seen.filter(|_| problem.code == "server_unreachable");
        let last_seen = last_seen.map_or_else(String::new, |time| format!("; last seen {time}"));
        describe(problem, &last_seen)
    });
    lines.collect()
}

fn quarantine_lines(view: &ClusterView) -> Vec<String> {
    let mut lines = Vec::new();
    for server in &view.servers {
        let Some(disk) = own(server).and_then(|own| own.disk.as_ref()) else { continue };
        for entry in &disk.quarantine {
            let when = entry.unix_ms.and_then(timestamp).map_or_else(String::new, |when| format!(" on {when}"));
            let reason = if entry.reason.is_empty() { "reason unknown" } else { &entry.reason };
            lines.push(format!("{}{when}, in {}/quarantine/{}: {reason}", server.name, disk.path, entry.directory));
        }
    }
    lines
}

/// Lists events oldest first, as a log does.
fn event_lines(view: &ClusterView, layout: Layout) -> Vec<String> {
    let count = match view.health {
        _ if layout.lists_all_events => usize::MAX,
        Health::Healthy => 0,
        Health::Degraded | Health::Unavailable => RECENT_EVENTS,
    };
    let events = view.events.iter().take(count).rev();
    events.map(|event| format!("{}  {}", timestamp(event.time.0).unwrap_or_default(), event.message)).collect()
}

#[cfg(test)]
mod tests {
    use restante_client::{DiskCondition, DiskStatus, QuarantineInfo};

    use super::*;
    use crate::common::status_query::fixtures;

    #[test]
    fn verdict_comes_first_and_each_problem_says_what_to_do() {
        let shown = text(&fixtures::view(&["a", "b"]), Layout::default());
        let start = "DEGRADED: c is unreachable; one more failure stops the cluster\n\
                     a is the leader in term 3; 6 clients, 2 pending messages\n";
        assert!(shown.starts_with(start), "{shown}");
        assert!(shown.contains("warning   c is unreachable: connection refused\n            Start c, or"), "{shown}");
    }

    #[test]
    fn quarantined_data_is_listed_with_time_and_reason() {
        let quarantine = vec![QuarantineInfo {
            directory: "1-1700000000000".to_owned(),
            unix_ms: Some(1_700_000_000_000),
            reason: "a segment is damaged".to_owned(),
        }];
        let mut view = fixtures::view(&["a", "b", "c"]);
        view.servers[1].details.as_mut().unwrap().disk = Some(DiskStatus {
            path: "/data/b".to_owned(),
            condition: DiskCondition::Healthy,
            free_bytes: Some(3 << 30),
            checkpoint_bytes: 1536,
            segment_bytes: 0,
            segment_live_bytes: 0,
            quarantine,
        });
        let shown = text(&view, Layout { is_wide: true, ..Layout::default() });
        let line = "b on 2023-11-14T22:13:20Z, in /data/b/quarantine/1-1700000000000: a segment is damaged";
        assert!(shown.contains(line) && shown.contains("; feature level 1"), "{shown}");
        assert!(shown.contains("1.5 KiB") && shown.contains("3.0 GiB") && !shown.contains("Problems"), "{shown}");
    }

    #[test]
    fn state_column_shows_a_drain_in_every_state() {
        let server = fixtures::view(&["a"]).servers.remove(0);
        let shown = |state, drained| super::state(&ServerView { state, drained, ..server.clone() });
        assert_eq!(shown(ServerState::DiskFull, false), "disk full");
        assert_eq!(shown(ServerState::Drained, true), "drained");
        assert_eq!(shown(ServerState::Unreachable, true), "drained, unreachable");
    }
}
