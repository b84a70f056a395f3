use restante_proto::monitoring::cluster::{PeerRecord, Severity, VoterCount};
use restante_proto::{ClusterId, FeatureLevel, ServerAddress, Time};

use super::*;

const ALL: &str = "abc";

fn name(letter: char) -> Name {
    Name::new(&letter.to_string()).unwrap()
}

/// The report of `server` in the cluster `a`, `b`, `c`, where it is in contact with the servers in `reaches`.
fn report(server: char, leader: Option<char>, reaches: &str) -> Report {
    let leads = leader == Some(server);
    let row = |other: char| ServerInfo {
        server: ServerAddress { name: name(other), address: format!("{other}:1") },
        replica_id: Some(other.into()),
        voter: true,
        zone: None,
        reachable: reaches.contains(other),
        lag: leads.then_some(if reaches.contains(other) { 0 } else { 11 }),
        problem: None,
        drained: false,
        clock_skew_ms: None,
        impairments: Default::default(),
    };
    let status = Status {
        server: name(server),
        cluster: Some(ClusterId(7)),
        replica_id: Some(server.into()),
        role: if leads { "leader" } else { "follower" }.to_owned(),
        leader: leader.map(name),
        term: 3,
        last_index: 11,
        committed_index: 11,
        applied_index: 11,
        digest: None,
        time: Time(1000),
        clients: 6,
        backlog: 2,
        checkpoint_index: 5,
        log_bytes: 4096,
        servers: ALL.chars().map(row).collect(),
        max_voters: Some(VoterCount::Three),
        problems: Vec::new(),
        sessions: 0,
        ready: leader.is_some(),
        disk: None,
        feature_level: Some(FeatureLevel(1)),
        supported_feature_level: FeatureLevel(2),
        inbox_quota: None,
        memory: None,
    };
    let state = if status.ready { ServerState::Serving } else { ServerState::NotServing };
    Report::new(status, "1.0", state)
}

/// A survey by the first server, which could not reach those without a report.
fn survey(reports: impl IntoIterator<Item = Report>) -> Survey {
    let mut others: Vec<Report> = reports.into_iter().collect();
    let silent = ALL.chars().map(name).filter(|name| others.iter().all(|report| report.status.server != *name));
    let failures = silent.map(|name| (name, "refused".to_owned())).collect();
    Survey { own: others.remove(0), others, failures, now: Timestamp(9000) }
}

fn healthy() -> [Report; 3] {
    ['a', 'b', 'c'].map(|server| report(server, Some('b'), ALL))
}

fn verdict(view: &ClusterView) -> (Health, &str, Vec<&str>) {
    assert!(view.problems.iter().all(|problem| problem.action.ends_with('.')), "{view:#?}");
    (view.health, &view.headline, view.problems.iter().map(|problem| problem.code.as_str()).collect())
}

#[test]
fn servers_that_reach_each_other_are_healthy() {
    assert_eq!(verdict(&survey(healthy()).assemble()), (Health::Healthy, "all 3 servers are up", vec![]));
}

#[test]
fn dead_server_has_no_lag_and_was_last_seen_by_the_server_that_heard_it_last() {
    let mut reports = [report('a', Some('b'), "ab"), report('b', Some('b'), "ab")];
    for (report, silent_ms) in reports.iter_mut().zip([8000, 2000]) {
        report.peers.push(PeerRecord { name: name('c'), silent_ms: Some(silent_ms), declared_level: None });
    }
    let view = survey(reports).assemble();
    let headline = "c is unreachable; one more failure stops the cluster";
    assert_eq!(verdict(&view), (Health::Degraded, headline, vec!["server_unreachable"]));
    let c = view.server("c").unwrap();
    assert_eq!((c.state, c.lag, c.last_seen), (ServerState::Unreachable, None, Some(Timestamp(7000))));
}

#[test]
fn server_that_only_the_leader_reaches_is_not_shown_as_down() {
    let a = report('a', Some('b'), "ab");
    let b = report('b', Some('b'), ALL);
    let view = survey([a, b.clone()]).assemble();
    assert_eq!(verdict(&view), (Health::Degraded, "a cannot reach c", vec!["link_down"]));
    assert_eq!((view.servers[2].state, view.servers[2].lag), (ServerState::Up, Some(0)));
    assert_eq!(
        survey([b, report('a', Some('b'), ALL)]).assemble().health,
        Health::Healthy,
        "c was only slow to report"
    );
}

#[test]
fn leader_comes_from_the_newest_term() {
    let [_, b, c] = healthy();
    let mut deposed = report('a', Some('a'), "a");
    deposed.status.term = 2;
    let view = survey([deposed, b, c]).assemble();
    assert_eq!((view.leader, view.term), (Some(name('b')), 3));
}

#[test]
fn leader_without_a_quorum_is_no_leader() {
    let view = survey([report('a', Some('a'), "a")]).assemble();
    let codes = vec!["no_quorum", "server_unreachable", "server_unreachable"];
    assert_eq!(verdict(&view), (Health::Unavailable, "there is no leader and no quorum", codes));
    assert_eq!((view.leader, view.voters, view.voters_reachable), (None, 3, 1));
}

#[test]
fn dead_leader_is_no_leader() {
    let view = survey([report('a', Some('b'), "ac"), report('c', Some('b'), "ac")]).assemble();
    assert_eq!(verdict(&view), (Health::Unavailable, "there is no leader", vec!["no_leader", "server_unreachable"]));
}

#[test]
fn cluster_is_unavailable_only_if_no_server_accepts_sends() {
    let mut reports = healthy();
    reports[1..].iter_mut().for_each(|report| report.state = ServerState::DiskFull);
    assert_ne!(survey(reports.clone()).assemble().health, Health::Unavailable);
    reports[0].state = ServerState::DiskFull;
    let view = survey(reports).assemble();
    assert!(view.health == Health::Unavailable && view.headline.contains("consumers can still"), "{view:#?}");
}

#[test]
fn drain_and_upgrade_are_routine() {
    let [a, mut b, mut c] = healthy();
    b.status.servers[0].drained = true;
    c.version = "1.1".to_owned();
    let survey = survey([a, b, c]);
    let headline = "all 3 servers are up; a is drained; the servers run different versions";
    assert_eq!(verdict(&survey.assemble()), (Health::Healthy, headline, vec!["drained", "mixed_versions"]));
    assert!(survey.assemble().problems[1].action.contains("from then on you cannot roll back"));
}

#[test]
fn new_disk_does_not_inherit_the_vote_and_lag_of_the_old() {
    let mut reports = healthy();
    reports[2].status.replica_id = Some(777);
    reports[2].status.applied_index = 4;
    let view = survey(reports).assemble();
    assert_eq!((view.servers[2].voter, view.servers[2].lag), (false, Some(7)));
    assert_eq!(verdict(&view).2, ["catching_up"]);
}

#[test]
fn digests_are_compared_at_equal_indexes() {
    let mut reports = healthy();
    reports.iter_mut().zip([1, 1, 2]).for_each(|(report, digest)| report.status.digest = Some(digest));
    assert_eq!(verdict(&survey(reports.clone()).assemble()).2, ["state_mismatch"]);
    reports[2].status.applied_index = 10;
    assert_eq!(survey(reports).assemble().health, Health::Healthy);
}

#[test]
fn event_that_several_servers_noticed_is_listed_once() {
    let event = |time, by, code: &str, message: &str| ClusterEvent {
        time: Timestamp(time),
        severity: Severity::Info,
        code: code.to_owned(),
        server: Some(name('b')),
        reported_by: name(by),
        message: message.to_owned(),
    };
    let events = [
        event(1, 'a', "leader_elected", "b won term 2"),
        event(2, 'b', "leader_elected", "b won term 2: c died"),
        event(3, 'a', "server_drained", "b was drained"),
        event(4, 'c', "server_drained", "b was drained"),
        event(5, 'a', "server_drained", "b was drained"),
        event(99_000, 'c', "leader_elected", "b won term 2"),
    ];
    let merged: Vec<_> = merge_events(events.iter()).into_iter().map(|event| (event.time.0, event.message)).collect();
    let expected = [(5, "b was drained"), (3, "b was drained"), (1, "b won term 2: c died")];
    assert_eq!(merged, expected.map(|(time, message)| (time, message.to_owned())));
}

#[test]
fn zone_with_a_majority_of_the_voters_is_noted() {
    let codes = |zones: &str| {
        let mut reports = healthy();
        for (row, zone) in reports[1].status.servers.iter_mut().zip(zones.chars()) {
            row.zone = Some(name(zone));
        }
        survey(reports).assemble().problems.into_iter().map(|problem| problem.code).collect::<Vec<_>>()
    };
    assert_eq!(codes("xxy"), ["zone_majority"]);
    assert!(codes("xyz").is_empty() && codes("xxx").is_empty());
}
