//! Operator commands against real processes under traffic. No message may be lost, duplicated or reordered.

use std::process::{Child, Stdio};

use serde_json::Value;

use crate::support::process::{ClusterProcess, Process};
use crate::support::traffic::{Plan, Traffic};
use crate::support::{Cluster, Ran, free_ports, is_alive, problems, restante, row, run, signal, wait_for};

/// Light traffic that lasts for the whole test.
fn plan() -> Plan {
    Plan { per_second: 100, ..Plan::default() }
}

/// Starts a command in the background.
fn spawn(cluster: &Cluster, arguments: &[&str]) -> Child {
    let mut command = cluster.restante(arguments);
    command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("the command can be started")
}

/// Waits for a background command and returns its output.
fn wait_for_exit(mut child: Child) -> Ran {
    wait_for("a command to end", || child.try_wait().expect("try_wait"));
    let output = child.wait_with_output().expect("wait_with_output");
    Ran {
        code: output.status.code().unwrap_or(-1),
        stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
        stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
    }
}

/// Adds and starts a server, and waits until it is a voter.
fn add(cluster: &mut Cluster, index: usize) {
    let server = format!("{}={}", cluster.name(index), cluster.address(index));
    let adding = spawn(cluster, &["server", "add", &server, "--json"]);
    cluster.start_server(index);
    assert_eq!(wait_for_exit(adding).json()["state"], "voter");
    cluster.run(&["server", "add", &server]).ok();
}

/// Removes a server and waits for its process to exit.
fn remove(cluster: &mut Cluster, index: usize) {
    let name = cluster.name(index);
    assert!(cluster.run(&["server", "remove", &name, "--yes"]).ok().contains("was removed from the cluster"));
    cluster.run(&["server", "remove", &name, "--yes"]).ok();
    assert!(!cluster.wait_for_exit(index).success());
}

fn listed(cluster: &Cluster) -> Value {
    cluster.run(&["server", "list", "--json"]).json()
}

fn names(list: &Value) -> Vec<String> {
    let rows = list["servers"].as_array().expect("a list of servers");
    assert!(rows.iter().all(|row| row["voter"] == true), "{list:#}");
    rows.iter().map(|row| row["name"].as_str().expect("a name").to_owned()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_grows_and_shrinks_under_traffic() {
    let mut cluster = Cluster::prepare_with_spares(1, 4);
    cluster.start_server(0);
    cluster.wait_for_leader();
    let mut traffic = Traffic::start(vec![cluster.address(0)], plan()).await;
    (1..3).for_each(|index| add(&mut cluster, index));
    assert_eq!(names(&listed(&cluster)), ["a", "b", "c"]);
    traffic.wait_for_progress(100);
    (3..5).for_each(|index| add(&mut cluster, index));
    assert_eq!(names(&listed(&cluster)), ["a", "b", "c", "d", "e"]);
    traffic.wait_for_progress(100);
    (0..2).for_each(|index| remove(&mut cluster, index));
    traffic.wait_for_progress(100);
    (2..4).for_each(|index| remove(&mut cluster, index));
    assert_eq!(names(&listed(&cluster)), ["e"]);
    traffic.wait_for_progress(100);
    cluster.run(&["server", "remove", "e", "--yes"]).fails(3, "the last server");
    traffic.moved_to(cluster.addresses());
    traffic.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn server_replacement_and_leader_transfer_under_traffic() {
    let mut cluster = Cluster::prepare_with_spares(3, 1);
    (0..3).for_each(|index| cluster.start_server(index));
    let leader = cluster.wait_for_leader();
    let traffic = Traffic::start((0..3).map(|index| cluster.address(index)).collect(), plan()).await;
    let next = cluster.name((leader + 1) % 3);
    assert_eq!(cluster.run(&["server", "transfer", &next, "--json"]).json()["state"], "leader");
    assert_eq!(listed(&cluster)["leader"], next.as_str());
    traffic.wait_for_progress(50);
    add(&mut cluster, 3);
    remove(&mut cluster, (leader + 1) % 3);
    traffic.wait_for_progress(100);
    cluster.run(&["server", "transfer", "unknown"]).fails(3, "no server of that name");
    traffic.finish().await;
}

/// The manual rolling restart from the operations guide.
#[tokio::test(flavor = "multi_thread")]
async fn every_server_is_drained_restarted_and_undrained_under_traffic() {
    let mut cluster = Cluster::start(3);
    let traffic = Traffic::start(cluster.addresses(), plan()).await;
    for index in 0..3 {
        let name = cluster.name(index);
        assert_eq!(cluster.run(&["server", "drain", &name, "--json"]).json()["state"], "drained");
        let status = cluster.status().expect("a status");
        let drained = row(&status, &name);
        assert_eq!((&drained["drained"], &drained["ready"]), (&Value::from(true), &Value::from(false)), "{drained:#}");
        assert_eq!(drained["sessions"], 0);
        assert_ne!(status["leader"], name.as_str());
        traffic.wait_for_progress(50);
        assert!(cluster.stop(index).success());
        traffic.wait_for_progress(50);
        cluster.start_server(index);
        // Under traffic, a follower's lag need never be 0. It must reach the end that the log has after its return.
        let back = cluster.wait_until("the server to return", |status| row(status, &name)["reachable"] == true);
        let end = (0..3).filter_map(|other| row(&back, &cluster.name(other))["last_index"].as_u64()).max();
        assert!(end.is_some(), "{back:#}");
        cluster.wait_until("the server to catch up", |status| row(status, &name)["applied_index"].as_u64() >= end);
        assert_eq!(
            row(&cluster.status().expect("a status"), &name)["drained"],
            true,
            "a restart does not undrain a server"
        );
        cluster.run(&["server", "undrain", &name]).ok();
        cluster.wait_until("the server to accept clients", |status| row(status, &name)["ready"] == true);
        traffic.wait_for_progress(50);
    }
    traffic.finish().await;
    cluster.wait_until_equal();
}

#[tokio::test(flavor = "multi_thread")]
async fn rolling_restart_under_traffic() {
    let mut all = ClusterProcess::start();
    let traffic = Traffic::start(all.addresses.clone(), plan()).await;
    traffic.wait_for_progress(50);
    assert_eq!(all.pids().len(), 3, "{}", all.process.log());
    let restarted = all.restart();
    assert!(restarted.clone().ok().contains("all servers were restarted"), "{restarted:#?}");
    assert!(restarted.stderr.contains("a is drained") && restarted.stderr.contains("c is back"), "{restarted:#?}");
    let pids = all.pids();
    assert_eq!(pids.len(), 6, "{}", all.process.log());
    assert_eq!(pids.iter().map(|pid| is_alive(*pid)).collect::<Vec<_>>(), [false, false, false, true, true, true]);
    traffic.wait_for_progress(50);
    traffic.finish().await;
    assert!(all.process.stop().success(), "{}", all.process.log());
    all.restart().fails(4, "no `restante cluster` is running");
}

#[test]
fn rolling_restart_starts_with_a_stopped_server() {
    let mut all = ClusterProcess::start();
    run(restante().args(["--servers", &all.addresses.join(","), "register", "alice"])).ok();
    signal(all.pids()[2], "KILL");
    all.process.wait_for_log("c was killed by signal 9");
    // The restart must start c first: without it, stopping another server loses the quorum.
    let restarted = all.restart();
    assert!(restarted.clone().ok().contains("all servers were restarted"), "{restarted:#?}");
    assert_eq!(all.pids().iter().filter(|pid| is_alive(**pid)).count(), 3, "{}", all.process.log());
    all.process.stop();
}

#[test]
fn rolling_restart_follows_current_membership() {
    let mut all = ClusterProcess::start();
    let d = format!("127.0.0.1:{}", free_ports(1)[0]);
    let operate = |arguments: &[&str]| run(restante().args(["--servers", &all.addresses.join(",")]).args(arguments));
    operate(&["server", "remove", "c", "--yes"]).ok();
    let mut joins = Process::extra_server("d", &format!("a={},d={d}", all.addresses[0]), all.directory.path());
    operate(&["server", "add", &format!("d={d}")]).ok();
    let restarted = all.restart();
    assert!(restarted.clone().ok().contains("all servers were restarted"), "{restarted:#?}");
    let expected = ["a is back", "b is back", "skipping c, which is not a cluster member"];
    assert!(expected.iter().all(|text| restarted.stderr.contains(text)), "{restarted:#?}");
    assert_eq!(all.pids().len(), 5, "{}", all.process.log());
    joins.kill();
    all.process.stop();
}

#[test]
fn drained_server_serves_only_as_last_resort() {
    let mut cluster = Cluster::start(3);
    cluster.run(&["register", "alice"]).ok();
    let send = ["send", "--from", "alice", "--to", "alice", "hello"];
    let leader = cluster.wait_for_leader();
    let first = leader;
    let second = (leader + 1) % 3;
    let last = (leader + 2) % 3;
    for index in [first, second] {
        cluster.run(&["server", "drain", &cluster.name(index)]).ok();
        cluster.run(&["server", "drain", &cluster.name(index)]).ok();
    }
    assert_eq!(cluster.wait_for_leader(), last, "only the undrained server may lead");
    let only = cluster.name(last);
    cluster.run(&["server", "drain", &only]).fails(3, "no other server could take over");
    cluster.run(&["server", "remove", &only, "--yes"]).fails(3, "no other server could take over");
    cluster.run(&["server", "transfer", &cluster.name(first)]).fails(3, "is drained");
    cluster.run(&send).ok();
    // Only drained servers remain, but they form a quorum, so they keep serving.
    cluster.kill(last);
    cluster.run(&send).ok();
    cluster.wait_until("a drained server to lead and serve", |status| {
        let leads = row(status, status["leader"].as_str().unwrap_or_default());
        leads["drained"] == true && leads["ready"] == true
    });
    // The undrained server takes over as soon as it returns.
    cluster.start_server(last);
    cluster.wait_until("the undrained server to lead", |status| status["leader"] == only.as_str());
    cluster.run(&send).ok();
    // The drained state survives a crash.
    cluster.kill(first);
    cluster.start_server(first);
    let name = cluster.name(first);
    cluster.wait_until("the server to be drained", |status| {
        row(status, &name)["reachable"] == true && row(status, &name)["drained"] == true
    });
    for index in [first, second] {
        cluster.run(&["server", "undrain", &cluster.name(index)]).ok();
    }
    // Leadership can move only after the leader has reconnected to the restarted server.
    cluster.wait_until("the server to serve again", |status| row(status, &name)["ready"] == true);
    cluster.run(&["server", "transfer", &name]).ok();
    // Each of the three messages was stored exactly once.
    cluster.run(&["consume", "alice", "--count", "3"]).ok();
    assert_eq!(cluster.run(&["clients", "--json"]).json()["clients"][0]["backlog"], 0);
}

#[test]
fn removal_that_loses_quorum_requires_confirmation_phrase() {
    let mut cluster = Cluster::start(3);
    let leader = cluster.wait_for_leader();
    let down = (leader + 1) % 3;
    let up = cluster.name((leader + 2) % 3);
    cluster.kill(down);
    // Wait until the leader has noticed the failure. Before that, it would allow the removal.
    let missed = format!("{} is unreachable", cluster.name(down));
    cluster.wait_until("the leader to notice the failure", |status| problems(status).contains(&missed));
    let rejected =
        cluster.run(&["server", "remove", &up, "--yes"]).fails(3, "only 1 of the 2 remaining servers are reachable");
    let phrase = rejected.stderr.split('"').nth(1).expect("a quoted phrase").to_owned();
    assert!(phrase.starts_with(&format!("I accept that without {up} ")), "{rejected:#?}");
    cluster.run(&["server", "remove", &up, "--force", &phrase[1..]]).fails(3, &phrase);
    assert!(cluster.run(&["server", "remove", &up, "--force", &phrase]).ok().contains(&up));
    // The membership change completes once a quorum of the remaining servers is back.
    cluster.start_server(down);
    cluster.wait_until("two remaining voters", |status| {
        let rows = status["servers"].as_array().into_iter().flatten();
        let votes: Vec<bool> = rows.map(|row| row["voter"] == true).collect();
        votes == [true, true]
    });
}

#[test]
fn status_watch_prints_changes_until_ctrl_c() {
    let mut cluster = Cluster::start(3);
    let path = cluster.directory().join("watched");
    let out = std::fs::File::create(&path).expect("a file");
    let mut command = cluster.restante(&["status", "--watch", "--interval", "50ms", "--json"]);
    let mut watching = command.stdout(out).spawn().expect("the command can be started");
    let lines = || std::fs::read_to_string(&path).unwrap_or_default().lines().map(str::to_owned).collect::<Vec<_>>();
    wait_for("the first status", || (!lines().is_empty()).then_some(()));
    let down = (cluster.wait_for_leader() + 1) % 3;
    let name = cluster.name(down);
    cluster.kill(down);
    wait_for("the change", || {
        let last: Value = serde_json::from_str(lines().last()?).ok()?;
        (row(&last, &name)["reachable"] == false).then_some(())
    });
    signal(watching.id(), "INT");
    let status = wait_for("the command to exit", || watching.try_wait().expect("try_wait"));
    assert!(status.success(), "{status}");
    let lines = lines();
    assert!(lines.windows(2).all(|pair| pair[0] != pair[1]), "an unchanged status must not be printed again");
    let disk = &serde_json::from_str::<Value>(&lines[0]).expect("a line of JSON")["servers"][0]["disk"];
    assert!(disk["free_bytes"].as_u64() > Some(0) && disk["condition"] == "healthy", "{disk:#}");
}
