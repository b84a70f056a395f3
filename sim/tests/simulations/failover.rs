//! With the default settings on a LAN, sends resume within 3 s of any single fault. The time is simulated.

use std::collections::BTreeMap;
use std::time::Duration;

use restante_runtime::Event;
use restante_sim::history::{Action, History, Observation};
use restante_sim::search::parallel::{all_cores, map_ordered};

use crate::support::passes;

const LAN: &str = "seed 1\nclients 3\nfeatures\noperations 200\npayload 2000..3000\nelection-timeout default\n\
                   latency 1ms..2ms\ntick 2ms";
const FAULT_AT: Duration = Duration::from_secs(3);
const TARGET: Duration = Duration::from_secs(3);

/// Each fault hits the server `VICTIM`. The others are `REST`.
const FAULTS: [&str; 19] = [
    "crash VICTIM",
    "stop VICTIM",
    "pause VICTIM",
    "isolate VICTIM",
    "partition VICTIM | REST",
    "one-way VICTIM > REST",
    "one-way REST > VICTIM",
    "close-port VICTIM",
    "mtu 1400 VICTIM | REST",
    "mtu 1400 VICTIM | REST client1 client2 client3",
    "drop all VICTIM > REST",
    "reject all REST > VICTIM",
    "drop replication VICTIM > REST",
    "drop replication REST > VICTIM",
    "drop forwarding VICTIM > REST",
    "drop forwarding REST > VICTIM",
    "stuck-sync VICTIM",
    "slow-sync VICTIM 2s",
    "full-disk VICTIM 16",
];

/// The longest time that a send has waited since the fault began.
fn longest_send(history: &History) -> Duration {
    let mut started = BTreeMap::new();
    let waits = history.entries.iter().filter_map(|entry| match &entry.observation {
        Observation::Called(call) if matches!(call.action, Action::Send { .. }) => started.insert(call.id, entry.at),
        Observation::Returned(id, _) => Some(entry.at.saturating_sub(started.remove(id)?.max(FAULT_AT))),
        _ => None,
    });
    waits.max().expect("the plan has sends")
}

#[test]
fn sends_resume_within_three_seconds_of_any_single_fault() {
    let on = |victim, rest| FAULTS.map(|fault| fault.replace("VICTIM", victim).replace("REST", rest));
    let faults = [on("leader", "a b c"), on("b", "a c")].concat();
    let times = map_ordered(faults.iter(), all_cores(), |fault| {
        let plan = format!("{LAN}\nprotocols library native http mqtt5\nduration 8s\nat {FAULT_AT:?} for 5s {fault}");
        let outcome = passes(&plan);
        assert_eq!(outcome.history.faults.len(), 1, "{fault} did not start");
        longest_send(&outcome.history)
    });
    for (fault, time) in faults.iter().zip(times) {
        println!("{time:.2?} after {fault}");
        assert!(time <= TARGET, "a send waited for {time:?} after {fault}");
    }
}

#[test]
fn slow_disks_on_a_majority_do_not_stop_commits() {
    let on = |servers: &[&str]| -> String {
        servers.iter().map(|it| format!("at 3s for 17s slow-sync {it} 2200ms\n")).collect()
    };
    for faults in [on(&["a", "b"]), on(&["a", "b", "c"]), "at 7s for 13s drain a\n".to_owned() + &on(&["b", "c"])] {
        let outcome = passes(&format!("{LAN}\nprotocols library\nduration 20s\n{faults}"));
        let is_during_fault = |at: &Duration| (10..20).contains(&at.as_secs());
        assert!(
            outcome.history.ledger.iter().any(|entry| is_during_fault(&entry.at)),
            "nothing was committed:\n{faults}"
        );
    }
}

#[test]
fn failover_is_as_fast_after_slow_disks_or_a_long_partition() {
    let slow = ["a", "b", "c"].map(|it| format!("at 3s for 25s slow-sync {it} 5s\n")).concat();
    for earlier in [&slow, "at 3s for 15s partition a | b | c\n"] {
        let plan =
            format!("{LAN}\nprotocols library\nslow-disk-ms 5000\nduration 45s\n{earlier}at 36s for 9s pause leader");
        let history = passes(&plan).history;
        let paused_at = Duration::from_secs(36);
        let is_election = |event: &_| matches!(event, Event::Role { is_leader: true, .. });
        let election = history.server_events.iter().find(|(at, _, event)| *at > paused_at && is_election(event));
        let (at, ..) = election.expect("a new leader");
        assert!(*at <= paused_at + TARGET / 2, "elected at {at:?} after\n{earlier}");
    }
}

/// Without a new connection, the time of a TLS handshake cannot add to the pause.
#[test]
fn change_of_leader_reuses_the_connections_between_servers() {
    let changes = "at 3s for 1s transfer b\nat 5s for 1s transfer c\nat 7s for 1s transfer a\nat 8s for 1s transfer b";
    let outcome = passes(&format!("{LAN}\nprotocols library\nduration 10s\n{changes}"));
    // From 10 s on, the servers also connect to exchange their history.
    let is_during_changes = |at: &Duration| (3..10).contains(&at.as_secs());
    let events = outcome.history.server_events.iter().filter(|(at, ..)| is_during_changes(at));
    let elections = events.filter(|(_, _, event)| matches!(event, Event::Role { is_leader: true, .. })).count();
    assert!(elections >= 3, "{elections} elections");
    let is_dial = |line: &&String| match line.split_whitespace().collect::<Vec<_>>()[..] {
        [_, at, "a" | "b" | "c", "net.connect", ..] => {
            is_during_changes(&Duration::from_secs_f64(at.parse().expect("a time")))
        }
        _ => false,
    };
    let dials: Vec<_> = outcome.lines.iter().filter(is_dial).collect();
    // The server that gets an operator's request may connect to the leader to pass it on. If the simulator fails that `accept`,
    // six probes follow. Without reuse, each change takes at least eight connections.
    assert!(dials.len() <= 3 * changes.lines().count(), "{dials:#?}");
}
