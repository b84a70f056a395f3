//! The text form of bridges and remotes.

use restante_http::json;
use restante_proto::bridge::{
    Bridge, BridgeInfo, BridgePause, BridgeSource, BridgeState, BufferPolicy, Direction, RemoteInfo, RemoteKind,
    SourceStatus,
};

use super::definition::{endpoints, source_text};
use crate::common::output::{counted, grouped, human_size, joined, printable};
use crate::common::stats::{self, age};
use crate::common::table::{Align, render};

/// Describes a bridge as `restante bridge show` does: first its health, then its definition. Every line ends in a newline.
pub fn show(info: &BridgeInfo) -> String {
    let mut lines = vec![("state", state(info))];
    if let Some(wait) = &info.wait {
        let since = if info.waiting_ms > 0 { format!(", for {}", age(Some(info.waiting_ms))) } else { String::new() };
        lines.push(("wait", format!("{}{since}: {}", wait.reason.name(), printable(&wait.text))));
    }
    if let Some(source) = &info.source {
        lines.extend(source_lines(info, source));
    }
    if let Some(it) = &info.destination {
        lines.push(("accepted", format!("{} at the destination", counted(it.accepted, "message"))));
        let gaps = format!("{} missed by subscribers, {} unroutable", grouped(it.skipped), grouped(it.unroutable));
        lines.push(("gaps there", gaps));
        lines.extend(it.rate_quota.map(|rate| ("rate quota", format!("{}/s at the destination", grouped(rate)))));
    }
    lines.push(("dead letters", dead_letters(info)));
    lines.extend(info.incidents.iter().map(|(at, incident)| ("incident", format!("{at}: {incident}"))));
    let (from, to) = route(info);
    lines.extend([("from", from), ("to", to)]);
    lines.extend(buffer_policy(info).map(|policy| ("when full", policy.name().to_owned())));
    lines.extend(info.definition.as_ref().and_then(|it| it.client_id.as_ref()).map(|id| ("client id", id.to_string())));
    lines.extend(remote_end(info).map(|end| ("remote end", end)));
    lines.extend(info.owner.as_ref().map(|owner| ("owner", owner.to_string())));
    stats::describe(&format!("bridge {}", info.name), &lines)
}

fn state(info: &BridgeInfo) -> String {
    let resume = format!("`restante bridge resume {}`", info.name);
    let then_deleted = if info.is_deleting { ". It is deleted once it has forwarded its buffer" } else { "" };
    match (info.state(), &info.definition) {
        (BridgeState::Paused, Some(bridge)) if info.pause == Some(BridgePause::Restored) => format!(
            "paused, because this cluster was restored. After {resume}, it will {}{then_deleted}",
            effect_at_remote(bridge)
        ),
        (BridgeState::Paused, _) => format!("paused; continue with {resume}{then_deleted}"),
        (BridgeState::Deleting, _) => "deleting; it takes no new messages, and forwards its buffer first".to_owned(),
        (BridgeState::Remote, _) => "remote; another cluster runs it, and knows whether it waits".to_owned(),
        (BridgeState::Running, _) if info.is_copying => {
            "running; it is copying the last values of its topics".to_owned()
        }
        (state, _) => state.name().to_owned(),
    }
}

/// What a running bridge does to its remote, as the rest of a sentence that starts with "it will".
pub fn effect_at_remote(bridge: &Bridge) -> String {
    let Bridge { remote, source, .. } = bridge;
    match (bridge.direction, source) {
        (Direction::Outbound, _) => format!("send the messages of the {source} to {}", endpoints(bridge).1),
        (Direction::Inbound, BridgeSource::Queue(_)) => format!("take messages out of the {source} at {remote}"),
        (Direction::Inbound, _) => format!("take the messages that {remote} keeps for it, from the {source}"),
    }
}

fn source_lines(info: &BridgeInfo, source: &SourceStatus) -> [(&'static str, String); 4] {
    let unsent = match source.oldest_age_ms {
        None => counted(source.unsent, "message"),
        oldest => format!("{}; the oldest has waited {}", counted(source.unsent, "message"), age(oldest)),
    };
    let reported = if info.feed.is_none() { " (as last reported by the remote)" } else { "" };
    let limit =
        if source.max_bytes == u64::MAX { String::new() } else { format!(" of {}", human_size(source.max_bytes)) };
    let trend = match source.full_in_ms {
        None => "not filling".to_owned(),
        Some(0) => "full".to_owned(),
        left => format!("full in {}", age(left)),
    };
    let [dropped, skipped, expired] = [source.dropped, source.skipped, source.expired].map(grouped);
    [
        ("unsent", format!("{unsent}{reported}")),
        ("buffer", format!("{}{limit}; {trend}", human_size(source.bytes))),
        ("forwarded", counted(source.forwarded, "message")),
        ("gaps", format!("{dropped} dropped, {skipped} skipped, {expired} expired")),
    ]
}

/// The number of dead letters at a remote that has the source.
fn remote_dead_letters(info: &BridgeInfo) -> u64 {
    info.source.filter(|_| info.feed.is_none()).map_or(0, |source| source.dead_letters)
}

fn dead_letters(info: &BridgeInfo) -> String {
    let json::Bridge { dead_letter_queue, remote_dead_letter_queue, .. } = info.into();
    let here = (info.dead_letters > 0).then(|| format!("{} in queue {dead_letter_queue}", grouped(info.dead_letters)));
    let there = remote_dead_letter_queue
        .filter(|_| remote_dead_letters(info) > 0)
        .map(|queue| format!("{} in queue {queue} at the remote", grouped(remote_dead_letters(info))));
    joined(&Vec::from_iter(here.into_iter().chain(there)))
}

fn route(info: &BridgeInfo) -> (String, String) {
    match (&info.definition, &info.feed) {
        (Some(bridge), _) => endpoints(bridge),
        (None, Some(feed)) => (source_text("", &feed.source), "another cluster".to_owned()),
        (None, None) => ("another cluster".to_owned(), "this cluster".to_owned()),
    }
}

/// The policy of a buffer that topic filters feed. Other sources, and an MQTT broker, have their own settings.
fn buffer_policy(info: &BridgeInfo) -> Option<BufferPolicy> {
    let feed = info.feed.clone().or_else(|| info.definition.as_ref().map(Bridge::feed))?;
    (info.source.is_some() && matches!(feed.source, BridgeSource::Topics(_))).then_some(feed.when_full)
}

/// The name of the bridge's end at the remote, once that has reported. An MQTT broker never does.
fn remote_end(info: &BridgeInfo) -> Option<String> {
    info.remote_end.as_ref().filter(|_| info.source.is_some() && info.destination.is_some()).map(ToString::to_string)
}

/// A table of bridges. Below it are the waits, gaps and incidents, which do not fit a column.
pub fn list(bridges: &[BridgeInfo]) -> String {
    if bridges.is_empty() {
        return "no bridges; create one with `restante bridge create`\n".to_owned();
    }
    let row = |info: &BridgeInfo| {
        let (from, to) = route(info);
        let full_in = info.source.and_then(|source| source.full_in_ms);
        [
            info.name.to_string(),
            match info.state() {
                BridgeState::Paused if info.is_deleting => "paused, deleting".to_owned(),
                state => state.name().to_owned(),
            },
            age(info.source.and_then(|source| source.oldest_age_ms)),
            if full_in == Some(0) { "full".to_owned() } else { age(full_in) },
            info.source.map_or("-".to_owned(), |source| grouped(source.unsent)),
            grouped(gaps(info).map(|(count, _)| count).fold(0, u64::saturating_add)),
            grouped(info.dead_letters.saturating_add(remote_dead_letters(info))),
            from,
            to,
        ]
    };
    let columns = [
        ("BRIDGE", Align::Left),
        ("STATE", Align::Left),
        ("OLDEST", Align::Right),
        ("FULL IN", Align::Right),
        ("UNSENT", Align::Right),
        ("GAPS", Align::Right),
        ("DEAD", Align::Right),
        ("FROM", Align::Left),
        ("TO", Align::Left),
    ];
    let table = render(columns, &Vec::from_iter(bridges.iter().map(row)));
    let notes = bridges.iter().flat_map(|info| notes(info).map(|note| format!("{}: {note}\n", info.name)));
    match String::from_iter(notes) {
        notes if notes.is_empty() => table,
        notes => format!("{table}\n{notes}"),
    }
}

/// The gap counters that are not zero, with their names.
fn gaps(info: &BridgeInfo) -> impl Iterator<Item = (u64, &'static str)> {
    let source = info.source.unwrap_or_default();
    let destination = info.destination.unwrap_or_default();
    let all = [
        (source.dropped, "dropped"),
        (source.skipped, "skipped"),
        (source.expired, "expired"),
        (destination.skipped, "missed by subscribers at the destination"),
        (destination.unroutable, "unroutable at the destination"),
    ];
    all.into_iter().filter(|(count, _)| *count > 0)
}

/// A line each for the gaps and the dead letters, if there are any.
pub fn losses(info: &BridgeInfo) -> impl Iterator<Item = String> {
    let gaps = Vec::from_iter(gaps(info).map(|(count, name)| format!("{} {name}", grouped(count))));
    let has_dead_letters = info.dead_letters > 0 || remote_dead_letters(info) > 0;
    let lines = [
        (!gaps.is_empty()).then(|| format!("gaps: {}", gaps.join(", "))),
        has_dead_letters.then(|| format!("dead letters: {}", dead_letters(info))),
    ];
    lines.into_iter().flatten()
}

fn notes(info: &BridgeInfo) -> impl Iterator<Item = String> {
    let restored = (info.pause == Some(BridgePause::Restored)).then(|| state(info));
    let incident = info.incidents.last().map(|(at, incident)| format!("last incident, at {at}: {incident}"));
    restored.into_iter().chain(waiting(info)).chain(losses(info)).chain(incident)
}

/// Says why a bridge waits, if it does: `waiting (unreachable): …`.
pub fn waiting(info: &BridgeInfo) -> Option<String> {
    info.wait.as_ref().map(|wait| format!("waiting ({}): {}", wait.reason.name(), printable(&wait.text)))
}

pub fn remotes(remotes: &[RemoteInfo]) -> String {
    if remotes.is_empty() {
        return "no remotes that you may use; the operator names and grants them with `restante serve --remote`\n"
            .to_owned();
    }
    let row = |remote: &RemoteInfo| {
        let protocol = match remote.kind {
            RemoteKind::Restante => "restante",
            RemoteKind::Mqtt => "mqtt",
        };
        let tls = if remote.tls { "yes" } else { "no" };
        [remote.name.to_string(), protocol.to_owned(), tls.to_owned(), remote.addresses.join(", ")]
    };
    let columns = ["REMOTE", "PROTOCOL", "TLS", "ADDRESSES"].map(|title| (title, Align::Left));
    render(columns, &Vec::from_iter(remotes.iter().map(row)))
}
