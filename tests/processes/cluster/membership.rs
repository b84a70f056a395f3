//! Growing, shrinking and replacing a cluster under traffic. No message may be lost, duplicated or reordered, and
//! clients must discover new servers by themselves.

use restante_client::{Client, Error};
use restante_proto::ErrorCode;

use crate::support;
use crate::support::Cluster;
use crate::support::traffic::{Plan, Traffic, client, name};
use crate::support::wait::{eventually, poll_async};

/// A moderate load for long-running tests.
fn plan() -> Plan {
    Plan { per_second: 100, ..Plan::default() }
}

/// A client configured with every server, including those not yet added.
async fn operator(cluster: &Cluster) -> Client {
    client(&cluster.addresses(), None).await
}

/// Waits until the cluster consists of exactly these voters.
async fn wait_for_voters(cluster: &Cluster, voters: &[usize]) {
    let names: Vec<String> = voters.iter().map(|index| cluster.name(*index)).collect();
    let mut last = None;
    let found = poll_async(support::TIMEOUT, async || {
        let admin = operator(cluster).await;
        let status = admin.admin().status().await;
        admin.close().await;
        let status = last.insert(status.ok()?);
        let all: Vec<&str> = status.servers.iter().map(|row| row.server.name.as_str()).collect();
        (status.leader.is_some() && all == names && status.servers.iter().all(|row| row.voter)).then_some(())
    })
    .await;
    assert!(found.is_some(), "timed out waiting for {names:?} to vote: {last:#?}");
}

async fn add(cluster: &mut Cluster, index: usize) {
    let operator = operator(cluster).await;
    let server = name(&cluster.name(index));
    let address = cluster.address(index);
    operator.admin().add_server(&server, address.clone()).await.expect("add server");
    operator.admin().add_server(&server, address).await.expect("adding is idempotent");
    operator.close().await;
    if !cluster.is_started(index) {
        cluster.start_server(index);
    }
}

/// Removes a server, and checks that it exits, logs why and keeps its data.
async fn remove(cluster: &mut Cluster, index: usize) {
    let operator = operator(cluster).await;
    let server = name(&cluster.name(index));
    operator.admin().remove_server(&server).await.expect("remove");
    operator.admin().remove_server(&server).await.expect("removal is idempotent");
    operator.close().await;
    let status = cluster.wait_for_exit(index);
    assert_eq!(status.code(), Some(10), "{status}");
    let log = cluster.log(index);
    assert!(log.contains("was removed from the cluster"), "{log}");
    assert!(cluster.data(index).join("log").exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_grows_from_one_to_five_and_shrinks_again_under_traffic() {
    let mut cluster = Cluster::prepare_with_spares(1, 4);
    cluster.start_server(0);
    cluster.wait_for_leader();
    let mut traffic = Traffic::start(vec![cluster.address(0)], plan()).await;
    for index in 1..5 {
        add(&mut cluster, index).await;
        wait_for_voters(&cluster, &(0..=index).collect::<Vec<_>>()).await;
        traffic.wait_for_progress(100);
    }
    // Remove the oldest servers first, starting with the only one that clients were configured with.
    for index in 0..4 {
        remove(&mut cluster, index).await;
        wait_for_voters(&cluster, &(index + 1..5).collect::<Vec<_>>()).await;
        traffic.wait_for_progress(100);
    }
    traffic.moved_to(cluster.addresses());
    traffic.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_is_replaced_server_by_server_under_traffic() {
    let mut cluster = Cluster::prepare_with_spares(3, 3);
    (0..3).for_each(|index| cluster.start_server(index));
    cluster.wait_for_leader();
    let mut traffic = Traffic::start((0..3).map(|index| cluster.address(index)).collect(), plan()).await;
    for index in 0..3 {
        add(&mut cluster, index + 3).await;
        wait_for_voters(&cluster, &(index..index + 4).collect::<Vec<_>>()).await;
        traffic.wait_for_progress(50);
        remove(&mut cluster, index).await;
        wait_for_voters(&cluster, &(index + 1..index + 4).collect::<Vec<_>>()).await;
        traffic.wait_for_progress(50);
    }
    // None of the servers that the clients were configured with remains.
    traffic.wait_for_progress(100);
    // A removed server exits again when restarted, but can rejoin with an empty disk.
    cluster.start_server(0);
    assert!(!cluster.wait_for_exit(0).success());
    std::fs::rename(cluster.data(0), cluster.directory().join("kept")).expect("move data directory");
    add(&mut cluster, 0).await;
    traffic.wait_for_progress(50);
    traffic.moved_to(cluster.addresses());
    traffic.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn leadership_is_transferred_under_traffic() {
    let cluster = Cluster::start(3);
    let traffic = Traffic::start(cluster.addresses(), plan()).await;
    let operator = operator(&cluster).await;
    for round in 1..=3 {
        let next = name(&cluster.name((cluster.wait_for_leader() + round) % 3));
        operator.admin().transfer_leadership(&next).await.expect("transfer leadership");
        operator.admin().transfer_leadership(&next).await.expect("the transfer is idempotent");
        traffic.wait_for_progress(100);
    }
    let rejected = operator.admin().transfer_leadership(&name("unknown")).await;
    assert_eq!(rejected, Err(Error::Rejected(ErrorCode::NoSuchServer)));
    traffic.finish().await;
    cluster.wait_until_equal();
}

#[tokio::test(flavor = "multi_thread")]
async fn unsafe_membership_changes_are_rejected() {
    let mut cluster = Cluster::start(3);
    let operator = operator(&cluster).await;
    let [a, b] = ["a", "b"].map(name);
    let elsewhere = operator.admin().add_server(&a, "127.0.0.1:1").await;
    assert_eq!(elsewhere, Err(Error::Rejected(ErrorCode::AddressMismatch { address: cluster.address(0) })));
    let taken = operator.admin().add_server(&name("d"), cluster.address(1)).await;
    assert_eq!(taken, Err(Error::Rejected(ErrorCode::AddressTaken { server: b })));
    assert_eq!(operator.admin().remove_server(&name("d")).await, Err(Error::Rejected(ErrorCode::NoSuchServer)));
    let leader = cluster.wait_for_leader();
    let down = (leader + 1) % 3;
    let up = name(&cluster.name((leader + 2) % 3));
    cluster.kill(down);
    let at_leader = client(&cluster.addresses(), Some(name(&cluster.name(leader)))).await;
    let is_missed = |status: &restante_proto::wire::client::Status| {
        status.servers.iter().any(|row| *row.server.name == *cluster.name(down) && !row.reachable)
    };
    let has_noticed = async || is_missed(&at_leader.admin().status().await.expect("a status"));
    eventually("the leader to notice that a server is down", has_noticed).await;
    let expected = Err(Error::Rejected(ErrorCode::WouldLoseQuorum { voters: 2, reachable: 1 }));
    assert_eq!(operator.admin().remove_server(&up).await, expected, "of the two that would remain one is down");
    // Removing the server that is down is safe: both remaining servers are up.
    operator.admin().remove_server(&name(&cluster.name(down))).await.expect("remove");
    let rest: Vec<usize> = (0..3).filter(|index| *index != down).collect();
    wait_for_voters(&cluster, &rest).await;
    cluster.start_server(down);
    assert!(!cluster.wait_for_exit(down).success());
}

/// Waits until every server is up and listed at its current address.
fn wait_for_addresses(cluster: &Cluster) {
    cluster.wait_until("every server to be listed where it is", |status| {
        (0..cluster.len()).all(|index| {
            let row = support::row(status, &cluster.name(index));
            row["address"] == cluster.address(index) && row["leader"].is_string()
        })
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn servers_are_found_after_address_change() {
    let mut cluster = Cluster::start(3);
    let mut traffic = Traffic::start(cluster.addresses(), plan()).await;
    for index in 0..3 {
        cluster.kill(index);
        cluster.move_server(index);
        cluster.start_server(index);
        wait_for_addresses(&cluster);
        traffic.wait_for_progress(50);
    }
    // No server is at an address that the clients were configured with.
    traffic.wait_for_progress(100);
    traffic.moved_to(cluster.addresses());
    traffic.finish().await;
    // If all servers move at once, there is no leader to announce the new addresses to.
    cluster.kill_all();
    (0..3).for_each(|index| cluster.move_server(index));
    cluster.start_all();
    wait_for_addresses(&cluster);
    let all = client(&cluster.addresses(), None).await;
    assert!(!all.clients().await.expect("an answer").is_empty(), "what there was is still there");
}

#[tokio::test(flavor = "multi_thread")]
async fn server_with_obsolete_peer_list_can_move_and_recover() {
    let mut cluster = Cluster::prepare_with_spares(1, 3).with_arguments(&["--scrub-period", "4s"]);
    cluster.start_server(0);
    cluster.wait_for_leader();
    for index in 1..4 {
        add(&mut cluster, index).await;
        wait_for_voters(&cluster, &(0..=index).collect::<Vec<_>>()).await;
    }
    remove(&mut cluster, 0).await;
    wait_for_voters(&cluster, &[1, 2, 3]).await;
    // This server's `--cluster` lists only itself and the removed first server.
    assert!(cluster.stop(3).success());
    cluster.move_server(3);
    cluster.start_server(3);
    let row = |status: &serde_json::Value| support::row(status, "d").clone();
    let status =
        cluster.wait_until("the server to be found at its new address", |status| row(status)["leader"].is_string());
    let before = row(&status)["replica_id"].as_u64();
    // After quarantining its data, the server must still find the other members.
    let manifest = cluster.data(3).join("manifest");
    let mut bytes = std::fs::read(&manifest).expect("a manifest");
    bytes[20] ^= 1;
    std::fs::write(&manifest, bytes).expect("write file");
    cluster.wait_until("the server to vote with a new replica id", |status| {
        let row = row(status);
        row["replica_id"].as_u64() > before && row["voter"] == true
    });
}
