//! Extracts server moments: restarts, elections, membership changes, snapshots, quarantine and log lines.

use std::collections::BTreeMap;
use std::time::Duration;

use super::{FaultSpan, Kind, Lane, Moment, find};
use crate::recording::{RecordedEvent, Recording};
use crate::scenario::Traffic;

/// The kinds of event that matter to coverage or to a checker, but rarely to the reader of a timeline.
const DETAILS: [&str; 8] =
    ["probe", "restart", "backup", "scrub", "member_status", "replica_started", "state_loaded", "servers"];

/// A period in which a host was down or paused.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Span {
    /// The host's lane.
    pub lane: usize,
    /// Start time.
    pub from: Duration,
    /// End time.
    pub to: Duration,
    /// Why the host was inactive.
    pub kind: SpanKind,
}

/// Why a host was inactive.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub enum SpanKind {
    /// The process was not running.
    Down,
    /// The process was suspended.
    Paused,
}

/// A period in which a server recognized one term and leader.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Leadership {
    /// The server's lane.
    pub lane: usize,
    /// Start time.
    pub from: Duration,
    /// End time.
    pub to: Duration,
    /// The Raft term.
    pub term: u64,
    /// The leader's lane; `None` if the server knew no leader.
    pub leader: Option<usize>,
}

/// A parsed vote event: `term=… for=… elected=…`.
struct Vote {
    term: u64,
    leader: u64,
    committed: bool,
}

fn vote_of(event: &RecordedEvent) -> Option<Vote> {
    if *event.kind != *"vote" {
        return None;
    }
    let mut values = event.text.split(' ').filter_map(|word| word.split_once('='));
    let mut value = |name: &str| values.next().filter(|(found, _)| *found == name).map(|(_, value)| value);
    Some(Vote {
        term: value("term")?.parse().ok()?,
        leader: value("for")?.parse().ok()?,
        committed: value("elected")? == "true",
    })
}

fn server_of(lanes: &[Lane], record: &Recording, replica_id: u64) -> Option<usize> {
    // Replica ids are learned from the messages between servers, and a single server sends none.
    record.replica_ids.get(&replica_id).map_or((replica_id == 1).then_some(0), |name| find(lanes, name))
}

pub(super) fn moments(lanes: &[Lane], record: &Recording) -> Vec<Moment> {
    let mut moments = Vec::new();
    for (ordinal, event) in (1..).zip(&record.events) {
        let lane = find(lanes, &event.host);
        if let Some((kind, text)) = describe(lanes, record, event) {
            moments.push(Moment::new(event.at, ordinal, lane, kind, text));
        }
    }
    add_message_moments(lanes, record, &mut moments);
    for logged in &record.logs {
        let kind = match logged.level {
            "ERROR" | "WARN" => Kind::Warned,
            "INFO" => Kind::Logged,
            _ => continue,
        };
        let lane = find(lanes, &logged.host);
        let text = logged.text.clone();
        moments.push(Moment::new(logged.at, logged.after, lane, kind, text));
    }
    moments
}

fn describe(lanes: &[Lane], record: &Recording, event: &RecordedEvent) -> Option<(Kind, String)> {
    Some(match &*event.kind {
        "phase" => (Kind::Phase, event.text.to_string()),
        "host.start" => match event.field("life") {
            Some(1) | None => (Kind::Start, "starts".to_owned()),
            Some(generation) => (Kind::Start, format!("restarts (generation {generation})")),
        },
        "host.killed" => (Kind::Down, "is killed, or has stopped".to_owned()),
        "host.power_cut" => (Kind::Down, "loses power".to_owned()),
        "panic" => (Kind::Panic, format!("panics: {}", event.text)),
        "disk.rename" if event.text.starts_with("quarantine/") || event.subject.contains(" quarantine/") => {
            (Kind::Damage, format!("quarantines {} {}", event.subject, event.text))
        }
        "vote" => {
            let Vote { term, leader, committed } = vote_of(event)?;
            let leader = server_of(lanes, record, leader).map(|lane| lanes[lane].name.as_str());
            let is_self = leader == Some(&*event.host);
            let leader = leader.unwrap_or("an unknown server");
            match (committed, is_self) {
                (true, true) => (Kind::Leader, format!("leads term {term}")),
                (true, false) => (Kind::Follows, format!("follows {leader} in term {term}")),
                (false, true) => (Kind::Candidate, format!("starts an election in term {term}")),
                (false, false) => (Kind::Follows, format!("votes for {leader} in term {term}")),
            }
        }
        "client_connection" if *event.text == *"(none)" => (Kind::Connected, "is disconnected".to_owned()),
        "client_connection" => (Kind::Connected, format!("is connected to {}", event.text)),
        kind if kind.contains('.') || kind.starts_with("client_") || ["apply", "draw", "role"].contains(&kind) => {
            return None;
        }
        kind => {
            let text = [kind, &event.subject, &event.text].join(" ").trim_end().replace("  ", " ");
            (if DETAILS.contains(&kind) { Kind::Detail } else { Kind::Observed }, text)
        }
    })
}

/// Adds moments for membership changes and snapshots, which appear only in network messages.
fn add_message_moments(lanes: &[Lane], record: &Recording, moments: &mut Vec<Moment>) {
    let mut members = String::new();
    for message in &record.messages {
        let mut add = |at, ordinal, host: &str, kind, text: String| {
            moments.push(Moment::new(at, ordinal, find(lanes, host), kind, text));
        };
        let text = &message.summary.text;
        match message.summary.traffic {
            Traffic::Append => {
                if let Some(now) = text.split("; ").find_map(|part| Some(part.split_once("Members: ")?.1))
                    && now != members
                {
                    now.clone_into(&mut members);
                    add(message.sent, message.written, &message.from, Kind::Members, format!("members: {now}"));
                }
            }
            Traffic::Snapshot if text.starts_with("Snapshot up to") => {
                let text = format!("sends {} {text}", message.to).replace("Snapshot", "a snapshot");
                add(message.sent, message.written, &message.from, Kind::Snapshot, text);
            }
            Traffic::Snapshot if text.starts_with("Snapshot installed") => {
                let text = format!("has installed the snapshot of {}", message.to);
                add(message.sent, message.written, &message.from, Kind::Snapshot, text);
            }
            _ => {}
        }
    }
}

/// The periods in which each host was down or paused.
pub(super) fn spans(lanes: &[Lane], record: &Recording, faults: &[FaultSpan], end: Duration) -> Vec<Span> {
    let mut spans = Vec::new();
    let mut down: BTreeMap<usize, Duration> = BTreeMap::new();
    for event in &record.events {
        let Some(lane) = find(lanes, &event.host) else { continue };
        match &*event.kind {
            "host.killed" | "host.power_cut" => drop(down.entry(lane).or_insert(event.at)),
            "host.start" => {
                let from = down.remove(&lane);
                spans.extend(from.map(|from| Span { lane, from, to: event.at, kind: SpanKind::Down }));
            }
            _ => {}
        }
    }
    spans.extend(down.into_iter().map(|(lane, from)| Span { lane, from, to: end, kind: SpanKind::Down }));
    for fault in faults.iter().filter(|fault| fault.kind == "pause") {
        let from = fault.from;
        let to = fault.to;
        let kind = SpanKind::Paused;
        spans.extend(fault.lanes.iter().map(|lane| Span { lane: *lane, from, to, kind }));
    }
    spans
}

/// Derives each server's view of the leader from the votes that it persisted.
pub(super) fn leadership(lanes: &[Lane], record: &Recording, end: Duration) -> Vec<Leadership> {
    let mut periods: Vec<Leadership> = Vec::new();
    let mut open: BTreeMap<usize, usize> = BTreeMap::new();
    for event in &record.events {
        let Some(lane) = find(lanes, &event.host) else { continue };
        if ["host.killed", "host.power_cut"].contains(&&*event.kind) {
            if let Some(period) = open.remove(&lane) {
                periods[period].to = event.at;
            }
            continue;
        }
        let Some(vote) = vote_of(event) else { continue };
        let leader = vote.committed.then(|| server_of(lanes, record, vote.leader)).flatten();
        let period = Leadership { lane, from: event.at, to: end, term: vote.term, leader };
        if let Some(before) = open.insert(lane, periods.len()) {
            if (periods[before].term, periods[before].leader) == (period.term, period.leader) {
                open.insert(lane, before);
                continue;
            }
            periods[before].to = event.at;
        }
        periods.push(period);
    }
    periods
}
