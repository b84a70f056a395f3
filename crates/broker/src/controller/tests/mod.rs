//! Tests of several controllers together.

mod cluster;

use std::time::Duration;

use proptest::prelude::*;
use restante_proto::ReplicaId;
use restante_proto::monitoring::health::Impairment::*;
use restante_proto::monitoring::health::Reach;

use self::cluster::{Cluster, Fault, Faults, ROUND, Server};
use super::RaftAction;
use crate::raft::Vote;

const SECOND: Duration = Duration::from_secs(1);
/// A cluster that has not changed for longer than any sequence of timeouts has reached a fixed point.
const QUIET_TIME: Duration = Duration::from_secs(5);

const SERVER_STATES: [Option<Fault>; 6] = [
    None,
    Some(Fault::Has(Drained)),
    Some(Fault::Has(Damaged)),
    Some(Fault::Has(DiskFull)),
    Some(Fault::StuckDisk),
    Some(Fault::Down),
];
/// What gets through between two servers, by which of them connects.
const LINK_STATES: [(Reach, Reach); 5] = [
    (Reach::Full, Reach::Full),
    (Reach::Small, Reach::Small),
    (Reach::None, Reach::None),
    (Reach::Full, Reach::None),
    (Reach::None, Reach::Full),
];

/// Builds faults from an index into [`SERVER_STATES`] for each server, and one into [`LINK_STATES`] for each pair.
fn faults(servers: &[usize], links: &[usize]) -> Faults {
    let pairs = (0..servers.len() as u64).flat_map(|high| (0..high).map(move |low| (low, high)));
    let both_ways = |((low, high), state): (_, &usize)| {
        [((low, high), LINK_STATES[*state].0), ((high, low), LINK_STATES[*state].1)]
    };
    Faults {
        servers: (0..).zip(servers).filter_map(|(id, state)| Some((id, SERVER_STATES[*state]?))).collect(),
        links: pairs.zip(links).flat_map(both_ways).collect(),
    }
}

/// Whether a majority of servers can store entries and send them to each other.
fn could_serve(size: u64, faults: &Faults) -> bool {
    let mut sets = (0..1 << size).map(|bits| Vec::from_iter((0..size).filter(|id| bits >> id & 1 == 1)));
    let is_sound = |id: ReplicaId, set: &[ReplicaId]| {
        faults.can_store(id) && set.iter().all(|to| faults.reach(id, *to) == Reach::Full)
    };
    sets.any(|set| 2 * set.len() as u64 > size && set.iter().all(|id| is_sound(*id, &set)))
}

/// Runs the cluster until neither leadership nor clients move any more, and returns when they last did.
fn settle(cluster: &mut Cluster) -> Duration {
    let began = cluster.now;
    let mut changed_at = cluster.now;
    let mut quiet_since = began;
    while cluster.now < quiet_since + QUIET_TIME {
        let before = (cluster.leadership(), cluster.serving());
        cluster.run(ROUND);
        if before != (cluster.leadership(), cluster.serving()) {
            changed_at = cluster.now;
        }
        let has_penalty = cluster.running().any(|server| server.verdict.has(Deposed));
        // The outage timeout can follow the time for which a leader waits for slow disks.
        let is_failing = cluster.running().any(|it| it.verdict.redirect.is_none() && it.verdict.suspicion().is_some());
        // A stuck disk that every quorum needs counts as slow for longer than the quiet time.
        let is_patient = cluster.running().any(|it| !it.verdict.commit_allowance.is_zero());
        quiet_since = if has_penalty || is_failing || is_patient { cluster.now } else { quiet_since.max(changed_at) };
        assert!(cluster.now < began + SECOND * 60, "no fixed point with {:?}", cluster.faults);
    }
    changed_at - began
}

fn check_fixed_point(size: u64, faults: Faults) {
    let mut cluster = Cluster::new(size);
    cluster.faults = faults.clone();
    settle(&mut cluster);
    let serving = cluster.serving();
    assert!(!serving.is_empty() || !could_serve(size, &faults), "no server serves with {faults:?}");
    let applied: Vec<_> = serving.iter().map(|id| cluster.view(*id).raft.applied).collect();
    cluster.run(ROUND);
    for (id, before) in serving.into_iter().zip(applied) {
        let works = cluster.view(id).raft.applied > before && faults.reach(id, cluster.leadership().1) == Reach::Full;
        assert!(works, "{id} keeps clients that it cannot serve with {faults:?}");
    }
}

fn cluster_with(faults: &[(ReplicaId, Fault)]) -> Cluster {
    let mut cluster = Cluster::new(3);
    cluster.faults.servers.extend(faults.iter().copied());
    cluster
}

#[test]
#[ignore = "run by tests/slow --exhaustive"]
fn exhaustive_views_of_three_servers_reach_a_fixed_point_that_serves_if_any_could() {
    let triples = |base: usize| (0..base.pow(3)).map(move |n| [n % base, n / base % base, n / base / base]);
    for servers in triples(SERVER_STATES.len()) {
        triples(LINK_STATES.len()).for_each(|links| check_fixed_point(3, faults(&servers, &links)));
    }
}

#[test]
fn clients_leave_a_leader_that_waits_for_a_stuck_disk() {
    check_fixed_point(5, faults(&[2, 5, 4, 3, 5], &[0, 4, 0, 0, 0, 0, 0, 0, 0, 0]));
}

/// Mostly the healthy state, so that a majority often remains.
fn states(count: usize, healthy: u32, kinds: usize) -> impl Strategy<Value = Vec<usize>> {
    prop::collection::vec(prop_oneof![healthy => Just(0), 1 => 1..kinds], count)
}

/// Checks `cases` random views of each size of cluster.
fn check_sampled_views(cases: u32) {
    for size in [3, 5] {
        proptest!(ProptestConfig::with_cases(cases), |(
            servers in states(size, 1, SERVER_STATES.len()),
            links in states(size * (size - 1) / 2, 2, LINK_STATES.len()),
        )| check_fixed_point(size as ReplicaId, faults(&servers, &links)));
    }
}

#[test]
fn sampled_views_reach_a_fixed_point_that_serves_if_any_could() {
    check_sampled_views(60);
}

#[test]
#[ignore = "slow; run by tests/slow"]
fn many_sampled_views_reach_a_fixed_point() {
    check_sampled_views(2000);
}

#[test]
#[ignore = "slow; run by tests/slow"]
fn equals_never_trade_places() {
    for impairment in [Drained, Damaged, DiskFull] {
        let mut cluster = cluster_with(&[0, 1, 2].map(|id| (id, Fault::Has(impairment))));
        settle(&mut cluster);
        let leadership = cluster.leadership();
        let serving = cluster.serving();
        cluster.run(SECOND * 600);
        assert_eq!((cluster.leadership(), serving), (leadership, vec![0, 1, 2]), "{impairment:?}");
    }
    let mut cluster = Cluster::new(3);
    cluster.faults = faults(&[0; 3], &[1; 3]);
    cluster.run(SECOND * 600);
    assert_eq!(cluster.leadership(), (1, 0), "every link loses large packets");
}

#[test]
fn full_disk_moves_leadership_and_clients_only_while_a_quorum_has_space() {
    let mut cluster = cluster_with(&[(0, Fault::Has(DiskFull))]);
    settle(&mut cluster);
    assert_eq!((cluster.leadership(), cluster.serving()), ((2, 1), vec![1, 2]));
    cluster.faults.servers.insert(1, Fault::Has(DiskFull));
    settle(&mut cluster);
    assert_eq!((cluster.leadership(), cluster.serving()), ((2, 1), vec![0, 1, 2]));
    assert!(cluster.servers[2].verdict.is_quorum_full);
}

#[test]
fn short_impairments_move_nothing() {
    let mut cluster = Cluster::new(3);
    for _ in 0..20 {
        cluster.faults.servers.insert(0, Fault::Has(DiskFull));
        cluster.run(ROUND * 4);
        assert_eq!((cluster.leadership(), cluster.serving()), ((1, 0), vec![0, 1, 2]));
        cluster.faults.servers.clear();
        cluster.run(ROUND);
    }
}

#[test]
fn pause_of_all_servers_or_of_their_shared_disk_keeps_the_leader() {
    let mut cluster = cluster_with(&[0, 1, 2].map(|id| (id, Fault::StuckDisk)));
    cluster.run(ROUND * 25);
    cluster.faults.servers.clear();
    cluster.run(SECOND);
    cluster.now += SECOND * 60;
    assert_eq!((settle(&mut cluster), cluster.leadership()), (Duration::ZERO, (1, 0)));
}

#[test]
fn server_that_fails_only_in_office_is_tried_ever_more_rarely() {
    let mut cluster = cluster_with(&[(0, Fault::CannotReplicate), (1, Fault::Has(Drained)), (2, Fault::Has(Drained))]);
    cluster.run(SECOND * 500);
    let (term, _) = cluster.leadership();
    cluster.run(SECOND * 300);
    assert_eq!(cluster.leadership().0, term + 2, "one attempt, and the election after it");
}

#[test]
fn operator_is_told_why_a_server_cannot_lead() {
    for (fault, obstacle) in [
        (Fault::Has(DiskFull), DiskFull),
        (Fault::Has(Damaged), Damaged),
        (Fault::StuckDisk, DiskStalled),
        (Fault::Down, Unreachable),
    ] {
        let mut cluster = cluster_with(&[(1, fault)]);
        settle(&mut cluster);
        let verdict = &cluster.servers[0].verdict;
        assert_eq!((verdict.obstacle_to_leading(1), verdict.obstacle_to_leading(2)), (Some(obstacle), None));
        cluster.view(0).requested_leader = Some(2);
        settle(&mut cluster);
        assert_eq!(cluster.leadership(), (2, 2));
    }
}

#[test]
fn non_voters_serve_and_their_faults_move_no_leader() {
    for fault in [Fault::Down, Fault::StuckDisk, Fault::Has(DiskFull)] {
        let mut cluster = Cluster::with_voters(8, 3);
        cluster.faults.servers.extend((3..7).map(|id| (id, fault)));
        settle(&mut cluster);
        assert_eq!((cluster.leadership(), cluster.serving()), ((1, 0), vec![0, 1, 2, 7]), "{fault:?}");
        assert!(!cluster.servers[0].verdict.is_quorum_full);
    }
}

#[test]
fn waiting_non_voter_causes_probes_only_on_its_links_to_the_voters() {
    let mut cluster = Cluster::with_voters(8, 3);
    cluster.servers.iter_mut().for_each(|server| server.probes = 0);
    cluster.faults.links.insert((0, 3), Reach::Small);
    cluster.run(SECOND * 10);
    let probed: Vec<_> = cluster.servers.iter().map(|server| server.probes > 0).collect();
    assert_eq!(probed, [true, true, true, true, false, false, false, false]);
}

#[test]
fn absence_of_a_voter_counts_through_a_change_of_leader() {
    let mut cluster = Cluster::with_voters(6, 5);
    cluster.faults.servers.insert(4, Fault::Down);
    cluster.run(SECOND * 290);
    cluster.faults.servers.insert(0, Fault::Down);
    settle(&mut cluster);
    let standing = |cluster: &Cluster| cluster.servers[cluster.leadership().1 as usize].verdict.peers[&4].standing;
    assert_eq!(standing(&cluster), super::Standing::Steady);
    cluster.run(SECOND * 10);
    assert_eq!(standing(&cluster), super::Standing::Lost);
}

#[test]
fn demoted_leader_hands_over() {
    let mut cluster = Cluster::with_voters(4, 3);
    cluster.servers.iter_mut().for_each(|server| server.view.raft.voters = vec![[1, 2, 3].into()]);
    settle(&mut cluster);
    assert_eq!((cluster.leadership(), cluster.serving()), ((2, 1), vec![0, 1, 2, 3]));
}

#[test]
fn one_candidate_of_a_split_vote_tries_again_early() {
    let mut cluster = cluster_with(&[(0, Fault::Down)]);
    let mut first_attempt = |id, rival| {
        let mut now = cluster.now;
        let Server { controller, view, .. } = &mut cluster.servers[id];
        view.raft.vote = Vote::new(2, view.me);
        let peer = view.peers.entry(rival).or_default();
        peer.rival_term = Some(2);
        peer.round_trips = [Some(SECOND / 5); 3];
        let steps = (1..).find(|_| {
            now += SECOND / 20;
            view.peers.entry(rival).and_modify(|peer| {
                peer.heard_at = Some(now);
                peer.answered_at = Some(now);
            });
            controller.step(now, view).raft == Some(RaftAction::PreVote)
        });
        SECOND / 20 * steps.expect("an attempt")
    };
    assert!(first_attempt(1, 2) < SECOND / 2 && first_attempt(2, 1) > SECOND / 2);
}

#[test]
fn voter_with_a_longer_log_than_the_candidate_campaigns_early() {
    for missing_entries in [0, 1] {
        let mut cluster = cluster_with(&[(0, Fault::Down)]);
        let mut status = cluster.servers[1].verdict.status.clone();
        status.condition.term = 2;
        let mut now = cluster.now;
        let Server { controller, view, .. } = &mut cluster.servers[2];
        view.raft.vote = Vote::new(2, 1);
        view.raft.last_log.index = status.last_log.index + missing_entries;
        view.peers.entry(1).or_default().status = Some(status.into());
        let campaigns = (0..8).any(|_| {
            now += ROUND;
            let candidate = view.peers.entry(1).or_default();
            candidate.heard_at = Some(now);
            candidate.answered_at = Some(now);
            controller.step(now, view).raft == Some(RaftAction::PreVote)
        });
        assert_eq!(campaigns, missing_entries > 0);
    }
}

/// A client may spend a heartbeat timeout of its own on the same fault, before or after the servers do.
#[test]
fn lost_probes_shorten_the_wait_for_the_leader() {
    let mut cluster = cluster_with(&[]);
    for link in [(0, 1), (1, 0), (0, 2), (2, 0)] {
        cluster.faults.links.insert(link, Reach::Small);
    }
    cluster.run(SECOND * 3 / 2);
    assert!(cluster.leadership() > (1, 0));
    cluster.run(SECOND);
    assert_eq!(cluster.serving(), [1, 2]);
}

#[test]
fn clients_stay_while_slow_disks_replace_a_leader_that_has_exited() {
    let mut cluster = cluster_with(&[(0, Fault::Down), (1, Fault::StuckDisk), (2, Fault::StuckDisk)]);
    for id in [1, 2] {
        cluster.view(id).leader.refuses = true;
        cluster.view(id).peers.entry(0).or_default().refuses = true;
    }
    cluster.run(SECOND * 5);
    assert_eq!(cluster.serving(), [1, 2]);
    cluster.run(SECOND * 2);
    assert!(cluster.serving().is_empty(), "the disks are stalled");
}
