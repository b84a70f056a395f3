//! Starts, stops and drains log no warning or error, and failures still do.

use crate::security::tls::cluster::SecureCluster;
use crate::support::process::ClusterProcess;
use crate::support::{Cluster, row, wait_for};

/// The warnings and errors in `log`, except those about the build and the speed of the machine.
fn alarms(log: &str) -> Vec<&str> {
    let is_alarm = |line: &&str| line.contains(" WARN ") || line.contains(" ERROR ");
    log.lines().filter(is_alarm).filter(|line| !line.contains("unoptimized") && !line.contains("disk_slow")).collect()
}

#[track_caller]
fn assert_quiet(log: &str) {
    assert!(alarms(log).is_empty(), "{:#?}\n{log}", alarms(log));
}

/// On a busy machine, a short timeout would make a server suspect one that is only slow.
const PATIENT: &str = "--election-timeout 3s..5s --log info";

#[test]
fn secured_cluster_starts_restarts_and_stops_quietly() {
    let mut cluster = SecureCluster::init(3);
    cluster.start_server("a", PATIENT);
    cluster.wait_for_log("a", "waiting to bootstrap");
    cluster.start_server("b", PATIENT);
    cluster.start_server("c", PATIENT);
    cluster.wait_until_ready();
    for name in cluster.names() {
        cluster.run(&format!("health --address {}", cluster.addresses[name])).ok();
        let is_drained = name == "a";
        if is_drained {
            cluster.run("server drain a").ok();
        }
        cluster.stop(name);
        cluster.wait_for_log(if name == "c" { "b" } else { "c" }, &format!("{name} became unreachable"));
        cluster.start_server(name, PATIENT);
        if is_drained {
            wait_for("the undrain", || (cluster.run("server undrain a").code == 0).then_some(()));
        }
        cluster.wait_until_ready();
    }
    cluster.stop("a");
    cluster.stop("b");
    cluster.wait_for_log("c", "event=quorum_lost");
    cluster.stop("c");
    cluster.names().iter().for_each(|name| assert_quiet(&cluster.log(name)));
}

#[test]
fn single_server_starts_and_stops_quietly() {
    let mut cluster = Cluster::prepare(1).with_arguments(&["--log", "info"]);
    for _ in 0..2 {
        cluster.start_server(0);
        cluster.wait_for_leader();
        cluster.run(&["queue", "create", "jobs"]).ok();
        assert!(cluster.stop(0).success());
    }
    assert_quiet(&cluster.log(0));
}

#[test]
fn local_cluster_restarts_and_stops_quietly() {
    let mut local = ClusterProcess::start();
    wait_for("all servers to serve", || (local.process.log().matches("began serving").count() == 3).then_some(()));
    local.restart().ok();
    local.process.stop();
    local.wait_until_servers_exit();
    assert_quiet(&local.process.log());
}

#[test]
fn crash_after_a_restart_is_a_warning() {
    let mut cluster = Cluster::start(3);
    cluster.stop(2);
    cluster.start_server(2);
    cluster.wait_until("c to be back", |status| status["health"] == "healthy" && row(status, "c")["ready"] == true);
    cluster.kill(2);
    let warns = |text: &str| alarms(&cluster.log(0)).iter().any(|line| line.contains(text)).then_some(());
    wait_for("a warning", || warns("c became unreachable: cannot connect"));
}

#[test]
fn server_that_stays_alone_after_its_start_logs_an_error() {
    let mut cluster = Cluster::prepare(3).with_arguments(&Vec::from_iter(PATIENT.split(' ')));
    cluster.start_all();
    cluster.wait_until("a healthy cluster", |status| status["health"] == "healthy");
    (0..3).for_each(|index| assert!(cluster.stop(index).success()));
    cluster.start_server(0);
    wait_for("an error", || alarms(&cluster.log(0)).iter().any(|line| line.contains("lost the quorum")).then_some(()));
    let log = cluster.log(0);
    assert!(alarms(&log).iter().all(|line| line.contains("that has lasted for")), "{log}");
}
