//! Kills real server processes under traffic. Correctness is checked against the clients' own journals.

use crate::support::Cluster;
use crate::support::traffic::{Plan, Traffic};

#[tokio::test(flavor = "multi_thread")]
async fn leader_killed_under_traffic() {
    let mut cluster = Cluster::start(3);
    let traffic = Traffic::start(cluster.addresses(), Plan::default()).await;
    traffic.wait_for_progress(200);
    let old = cluster.wait_for_leader();
    cluster.kill(old);
    traffic.wait_for_progress(200);
    let new = cluster.wait_for_leader();
    assert_ne!(old, new);
    cluster.start_server(old);
    traffic.wait_for_progress(200);
    traffic.finish().await;
    cluster.wait_until_equal();
}

#[tokio::test(flavor = "multi_thread")]
async fn all_servers_killed_under_traffic() {
    let mut cluster = Cluster::start(3);
    let traffic = Traffic::start(cluster.addresses(), Plan::default()).await;
    for _ in 0..3 {
        traffic.wait_for_progress(200);
        cluster.kill_all();
        cluster.start_all();
        cluster.wait_for_leader();
    }
    traffic.wait_for_progress(200);
    traffic.finish().await;
    cluster.wait_until_equal();
}
