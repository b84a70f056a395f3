//! The text output of `restante status`.

use super::view::{Server, View};
use crate::common::output::{counted, human_size, printable, timestamp};
use crate::common::table::{Align, render_columns};

/// Formats the headline, the server table, and any problems and quarantined data.
pub fn text(view: &View) -> String {
    let mut text = headline(view);
    text.push_str("\n\n");
    text.push_str(&table(view));
    let quarantined = quarantine_lines(view);
    for (title, lines) in [("Problems:", &view.problems), ("Quarantined data, kept for inspection:", &quarantined)] {
        if !lines.is_empty() {
            text.push_str(&format!("\n{title}\n"));
            lines.iter().for_each(|line| text.push_str(&format!("  {}\n", printable(line))));
        }
    }
    text
}

fn headline(view: &View) -> String {
    let mut text = match (&view.leader, &view.cluster) {
        (Some(leader), _) => format!("{leader} is the leader in term {}", view.term),
        (None, Some(_)) => "no leader: messages cannot be accepted until one is elected".to_owned(),
        (None, None) => "not bootstrapped yet: every server in --cluster must be running".to_owned(),
    };
    let queues = view.queues.filter(|count| *count > 0).map_or(String::new(), |count| counted(count, "queue") + ", ");
    let (clients, backlog) = (counted(view.clients, "client"), counted(view.backlog, "pending message"));
    text.push_str(&format!("; {clients}, {queues}{backlog}"));
    if let Some(quota) = view.inbox_quota {
        text.push_str(&format!("; inbox quota {}", human_size(quota.max_bytes)));
        text.extend(quota.max_messages.map(|count| format!(" or {}", counted(count, "message"))));
    }
    if let Some(level) = view.feature_level {
        text.push_str(&format!("; feature level {level}"));
    }
    if let Some(cluster) = &view.cluster {
        text.push_str(&format!("; cluster {cluster}"));
    }
    text
}

fn table(view: &View) -> String {
    let number = |value: Option<u64>| value.map_or_else(|| "-".to_owned(), |value| value.to_string());
    let bytes = |value: Option<u64>| value.map_or_else(|| "-".to_owned(), human_size);
    let digests = view.servers.iter().any(|server| server.digest.is_some());
    let mut columns = vec![
        ("SERVER", Align::Left),
        ("ADDRESS", Align::Left),
        ("ROLE", Align::Left),
        ("SERVING", Align::Left),
        ("APPLIED", Align::Right),
        ("LAG", Align::Right),
        ("UNFLUSHED", Align::Right),
        ("CATALOG", Align::Right),
        ("LOG", Align::Right),
        ("CHECKPOINT", Align::Right),
        ("FREE", Align::Right),
        ("DISK", Align::Left),
        ("REPLICA", Align::Right),
    ];
    columns.extend(digests.then_some(("STATE DIGEST", Align::Left)));
    let row = |server: &Server| {
        let disk = server.disk.as_ref();
        let mut row = vec![
            server.name.clone().unwrap_or_else(|| "?".to_owned()),
            printable(&server.address),
            role(server),
            serving(server),
            number(server.applied_index),
            number(server.lag),
            bytes(server.memory.map(|memory| memory.unflushed_bytes)),
            bytes(server.memory.map(|memory| memory.catalog_bytes)),
            bytes(server.log_bytes),
            bytes(disk.map(|disk| disk.checkpoint_bytes)),
            bytes(disk.and_then(|disk| disk.free_bytes)),
            disk.map_or("-", |disk| disk.condition).to_owned(),
            number(server.replica_id),
        ];
        row.extend(digests.then(|| server.digest.clone().unwrap_or_else(|| "-".to_owned())));
        row
    };
    render_columns(&columns, &view.servers.iter().map(row).collect::<Vec<_>>())
}

/// Formats the ROLE column.
pub fn role(server: &Server) -> String {
    match server.role.as_deref() {
        Some("leader") if server.leader.is_none() => "leader, isolated".to_owned(),
        Some(role) => role.to_owned(),
        None if server.replica_id.is_none() && server.voter == Some(false) => "not started yet".to_owned(),
        None => "unreachable".to_owned(),
    }
}

/// Formats the SERVING column.
pub fn serving(server: &Server) -> String {
    match (server.drained, server.ready, server.sessions) {
        (true, Some(true), _) => "drained, serving as fallback".to_owned(),
        (true, ..) => "drained".to_owned(),
        (false, Some(true), sessions) => counted(sessions.unwrap_or(0), "client"),
        (false, Some(false), _) => "no".to_owned(),
        (false, None, _) => "-".to_owned(),
    }
}

fn quarantine_lines(view: &View) -> Vec<String> {
    let mut lines = Vec::new();
    for server in &view.servers {
        let (Some(name), Some(disk)) = (&server.name, &server.disk) else { continue };
        for entry in &disk.quarantine {
            let when = entry.unix_ms.and_then(timestamp).map_or_else(String::new, |when| format!(" on {when}"));
            let reason = if entry.reason.is_empty() { "reason unknown" } else { &entry.reason };
            lines.push(format!("{name}{when}, in {}/quarantine/{}: {reason}", disk.path, entry.directory));
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::super::view::{Disk, Quarantined};
    use super::*;

    fn server() -> Server {
        Server {
            name: Some("b".to_owned()),
            address: "127.0.0.1:8081".to_owned(),
            reachable: true,
            role: Some("follower".to_owned()),
            ready: Some(true),
            sessions: Some(2),
            ..Server::default()
        }
    }

    #[test]
    fn quarantined_data_is_listed_with_time_and_reason() {
        let quarantine = vec![Quarantined {
            directory: "1-1700000000000".to_owned(),
            unix_ms: Some(1_700_000_000_000),
            reason: "a segment is damaged".to_owned(),
        }];
        let disk = Disk {
            path: "/data/b".to_owned(),
            condition: "healthy",
            damage: None,
            free_bytes: Some(3 << 30),
            checkpoint_bytes: 1536,
            segment_bytes: 0,
            segment_live_bytes: 0,
            quarantine,
        };
        let server = Server { disk: Some(disk), ..server() };
        let view = View {
            cluster: None,
            leader: Some("a".to_owned()),
            term: 1,
            clients: 0,
            backlog: 0,
            queues: None,
            feature_level: Some(1),
            inbox_quota: None,
            servers: vec![server],
            problems: vec![],
        };
        let shown = text(&view);
        let line = "b on 2023-11-14T22:13:20Z, in /data/b/quarantine/1-1700000000000: a segment is damaged";
        assert!(shown.contains(line) && shown.contains("; feature level 1"), "{shown}");
        assert!(shown.contains("1.5 KiB") && shown.contains("3.0 GiB") && !shown.contains("Problems"), "{shown}");
    }

    #[test]
    fn serving_column_shows_clients_or_reason() {
        assert_eq!(serving(&server()), "2 clients");
        assert_eq!(serving(&Server { drained: true, ready: Some(false), ..server() }), "drained");
        assert_eq!(serving(&Server { drained: true, ..server() }), "drained, serving as fallback");
        assert_eq!(serving(&Server { ready: Some(false), ..server() }), "no");
        let silent = Server { role: None, ready: None, voter: Some(false), ..server() };
        assert_eq!((role(&silent).as_str(), serving(&silent).as_str()), ("not started yet", "-"));
    }
}
