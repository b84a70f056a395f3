//! Clusters with more servers than voters.

use serde_json::{Value, json};

use crate::support::traffic::{Plan, Traffic};
use crate::support::{Cluster, row};

/// Starts one server per entry of `zones`, of which three vote.
fn start(mut cluster: Cluster, zones: &[&str], voter_timeout: &str) -> Cluster {
    for (index, zone) in zones.iter().enumerate() {
        cluster.set_arguments(&["--voters", "3", "--zone", zone, "--voter-timeout", voter_timeout]);
        cluster.start_server(index);
    }
    cluster
}

/// The indexes of the voters.
fn voters(status: &Value) -> Vec<usize> {
    let rows = status["servers"].as_array().into_iter().flatten().enumerate();
    rows.filter(|(_, row)| row["voter"] == true).map(|(index, _)| index).collect()
}

/// Waits until the cluster is healthy, with `count` voters and every zone known.
fn wait_until_settled(cluster: &Cluster, count: usize) -> Value {
    cluster.wait_until("a healthy cluster", |status| {
        let mut rows = status["servers"].as_array().into_iter().flatten();
        status["health"] == "healthy"
            && status["problems"] == json!([])
            && voters(status).len() == count
            && rows.all(|row| row["zone"].is_string() && row["ready"] == true)
    })
}

fn plan() -> Plan {
    Plan { per_second: 100, ..Plan::default() }
}

#[tokio::test(flavor = "multi_thread")]
async fn non_voter_serves_clients_and_replaces_a_lost_voter() {
    let mut cluster = start(Cluster::prepare(4), &["x"; 4], "3s");
    let status = wait_until_settled(&cluster, 3);
    let spare = (0..4).find(|index| !voters(&status).contains(index)).expect("a non-voter");
    let shown = row(&status, &cluster.name(spare));
    assert_eq!((&shown["role"], &shown["impairments"]), (&json!("non_voter"), &json!([])));
    assert!(cluster.run(&["status"]).ok().contains("non-voter"));
    let transfer = cluster.run(&["server", "transfer", &cluster.name(spare)]);
    assert!(transfer.stderr.contains("it is not a voter"), "{transfer:?}");

    let mut traffic = Traffic::start(vec![cluster.address(spare)], plan()).await;
    traffic.wait_for_progress(100);
    cluster.wait_until("clients at the non-voter", |it| row(it, &cluster.name(spare))["sessions"].as_u64() > Some(0));
    let lost = cluster.wait_for_leader();
    cluster.kill(lost);
    let status = cluster.wait_until("the replacement", |status| {
        let mut events = status["events"].as_array().into_iter().flatten();
        events.any(|event| event["code"] == "voter_replaced") && voters(status).len() == 3
    });
    assert!(voters(&status).contains(&spare) && !voters(&status).contains(&lost), "{status:#}");

    // Two of the three original voters are now down.
    let second = voters(&status).into_iter().find(|index| *index != spare).expect("an original voter");
    cluster.kill(second);
    traffic.wait_for_progress(100);
    cluster.start_server(second);
    cluster.start_server(lost);
    wait_until_settled(&cluster, 3);
    traffic.moved_to(cluster.addresses());
    traffic.finish().await;
}

#[test]
fn voters_are_spread_over_zones_and_their_number_can_change() {
    let mut cluster = start(Cluster::prepare_with_spares(5, 1), &["x", "x", "x", "y", "z"], "5m");
    let status = wait_until_settled(&cluster, 3);
    assert_eq!((&voters(&status)[1..], &status["max_voters"]), (&[3, 4][..], &json!(3)));

    cluster.start_server(5);
    let added = cluster.run(&["server", "add", &format!("f={}", cluster.address(5)), "--json"]).json();
    assert_eq!(added["state"], "non_voter");
    cluster.run(&["server", "voters", "4"]).fails(2, "must be 3 or 5");
    let changed = cluster.run(&["server", "voters", "5", "--json"]).json();
    assert_eq!(changed["voters"].as_array().map(Vec::len), Some(5), "{changed}");
    wait_until_settled(&cluster, 5);

    // The vote of a removed server passes to the non-voter at once.
    cluster.run(&["server", "remove", "e", "--yes"]).ok();
    cluster.wait_until("five voters", |status| voters(status) == [0, 1, 2, 3, 4] && row(status, "e").is_null());
}
