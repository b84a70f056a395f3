//! Kills and restarts real server processes under traffic. Correctness is checked against the clients' own journals.

use restante_proto::ErrorCode;
use restante_proto::wire::client::{Reply, Request};

use crate::support::raw::Raw;
use crate::support::traffic::{Plan, Traffic, mix, seed};
use crate::support::{Cluster, wait_for};

/// Picks a running server using the random value `drawn`.
fn draw(cluster: &Cluster, drawn: u64) -> usize {
    let running: Vec<usize> = (0..cluster.len()).filter(|n| cluster.is_started(*n)).collect();
    running[drawn as usize % running.len()]
}

#[tokio::test(flavor = "multi_thread")]
async fn random_kills_cause_no_loss_duplicates_or_reordering() {
    const KILLS: u64 = 12;
    let seed = seed();
    let mut cluster = Cluster::start(3);
    let plan = Plan {
        senders: 20,
        recipients: 20,
        messages_each: 1000,
        per_second: 120,
        payload_bytes_max: 64 << 10,
        all_long: false,
        seed,
    };
    let traffic = Traffic::start(cluster.addresses(), plan).await;
    traffic.wait_for_progress(500);
    for kill in 0..KILLS {
        // The first round takes each server down in turn, so that clients must fail over whatever the seed.
        let first_round = kill < cluster.len() as u64;
        let victim = draw(&cluster, if first_round { seed % 3 + kill } else { mix(&[seed, kill, 1]) });
        cluster.kill(victim);
        // Usually let traffic continue on the remaining majority; sometimes restart immediately.
        if first_round || !mix(&[seed, kill, 2]).is_multiple_of(3) {
            traffic.wait_for_progress(300);
        }
        cluster.start_server(victim);
        match mix(&[seed, kill, 3]) % 3 {
            // Kill the next server while this one is still starting, which briefly loses the quorum.
            0 => {}
            1 => traffic.wait_for_progress(300),
            _ => {
                let name = cluster.name(victim);
                cluster.wait_until("the server to be back", |status| {
                    let servers = status["servers"].as_array();
                    servers.is_some_and(|s| s.iter().any(|s| s["name"] == *name && s["lag"].as_u64() < Some(50)))
                });
            }
        }
    }
    traffic.wait_for_progress(500);
    let summary = traffic.finish().await;
    assert!(summary.accepted >= 20_000, "{summary:?}");
    let moved = summary.servers.iter().filter(|homes| homes.len() > 1).count();
    assert!(moved > 0, "no client had to fail over: {:?}", summary.servers);
    cluster.wait_until_equal();
}

#[tokio::test(flavor = "multi_thread")]
async fn follower_killed_under_traffic() {
    let mut cluster = Cluster::start(3);
    let leader = cluster.wait_for_leader();
    let traffic = Traffic::start(cluster.addresses(), Plan::default()).await;
    traffic.wait_for_progress(200);
    let follower = (leader + 1) % 3;
    cluster.kill(follower);
    traffic.wait_for_progress(200);
    cluster.start_server(follower);
    traffic.wait_for_progress(200);
    traffic.finish().await;
    cluster.wait_until_equal();
}

#[tokio::test(flavor = "multi_thread")]
async fn server_behind_log_truncation_catches_up_by_snapshot() {
    let sizes = ["--segment", "16MiB", "--checkpoint-interval-bytes", "32MiB"];
    let mut cluster = Cluster::prepare(3).with_arguments(&sizes);
    cluster.start_all();
    let leader = cluster.wait_for_leader();
    let away = (leader + 1) % 3;
    let plan = Plan { per_second: 150, payload_bytes_max: 64 << 10, all_long: true, ..Plan::default() };
    let traffic = Traffic::start(cluster.addresses(), plan).await;
    traffic.wait_for_progress(100);
    cluster.kill(away);
    let segments = |index: usize| -> Vec<String> {
        let entries = std::fs::read_dir(cluster.data(index).join("log")).expect("a log");
        let mut names: Vec<String> =
            entries.map(|entry| entry.expect("a file").file_name().to_string_lossy().into_owned()).collect();
        names.sort();
        names
    };
    let had = segments(away);
    // Continue until both other servers have truncated the entries that the stopped one lacks.
    for index in (0..3).filter(|index| *index != away) {
        let mut attempts = 0;
        while segments(index).iter().any(|name| name.ends_with("01.seg") || name.ends_with("02.seg")) {
            traffic.wait_for_progress(100);
            attempts += 1;
            assert!(attempts < 400, "the log of {} is not cleaned: {:?}", cluster.name(index), segments(index));
        }
    }
    assert!(had.iter().any(|name| name.ends_with("01.seg")), "{had:?}");
    let status = cluster.status().expect("a status");
    let row = |name: &str| status["servers"].as_array().into_iter().flatten().find(|s| s["name"] == name).cloned();
    let checkpoint = row(&cluster.name(leader)).and_then(|s| s["checkpoint_index"].as_u64());
    assert!(checkpoint > Some(0), "{status:#?}");
    cluster.start_server(away);
    traffic.wait_for_progress(200);
    traffic.finish().await;
    let status = cluster.wait_until_equal();
    let name = cluster.name(away);
    let back = status["servers"].as_array().into_iter().flatten().find(|s| s["name"] == *name).cloned();
    let back = back.expect("server is listed");
    // The server never had those entries, so its checkpoint must come from a snapshot.
    assert!(back["checkpoint_index"].as_u64() >= checkpoint, "{status:#?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn stopped_leader_hands_over_and_redirects_clients() {
    let mut cluster = Cluster::start(3);
    let plan = Plan { senders: 6, ..Plan::default() };
    let traffic = Traffic::start(cluster.addresses(), plan).await;
    traffic.wait_for_progress(200);
    let old = cluster.wait_for_leader();
    let status = cluster.stop(old);
    assert_eq!(status.code(), Some(0), "{}", cluster.log(old));
    wait_for("the shutdown to be logged", || cluster.log(old).contains("stopped").then_some(()));
    traffic.wait_for_progress(200);
    assert_ne!(cluster.wait_for_leader(), old);
    cluster.start_server(old);
    let summary = traffic.finish().await;
    for servers in &summary.servers {
        assert!(servers.last().map(|server| server.as_str()) != Some(cluster.name(old).as_str()), "{servers:?}");
    }
    cluster.wait_until_equal();
}

/// A command on such a connection would be redirected, and its client could not tell whether it had taken effect.
#[test]
fn idle_connection_from_an_outage_is_redirected_when_the_server_serves_again() {
    let mut cluster = Cluster::start(3);
    cluster.kill(1);
    cluster.kill(2);
    let mut raw = wait_for("the loss of the leader", || {
        let mut raw = Raw::silent(&cluster.address(0));
        (!raw.handshake()).then_some(raw)
    });
    cluster.start_server(1);
    let reply = wait_for("a redirect", || {
        raw.request(&Request::Ping(1));
        raw.reply().map(|(reply, _)| reply).filter(|reply| *reply != Reply::Pong(1))
    });
    assert_eq!(reply, Reply::Redirect { reason: ErrorCode::NoLeader });
}
