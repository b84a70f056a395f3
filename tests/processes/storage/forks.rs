//! Starts a server from an old copy of its data directory, so that the cluster continues without acked messages that only
//! another server has.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::{Value, json};

use crate::limits::log_cost::metric;
use crate::security::tls::cluster::SecureCluster;
use crate::support::http::{JSON, call, request};
use crate::support::process::{Logged, Process, serve};
use crate::support::{Cluster, free_ports, restante, row, run, signal, wait_for};

/// The number of acked messages that only `a` has.
const OLD_MESSAGES: usize = 10;
const A: usize = 0;
const B: usize = 1;
const C: usize = 2;

pub fn copy_directory(from: &Path, to: &Path) {
    run(Command::new("cp").arg("-a").arg(from).arg(to)).ok();
}

/// Copies the data directory of a running server, like a snapshot of its volume.
fn copy_running(cluster: &Cluster, server: usize) -> PathBuf {
    let copy = cluster.directory().join("copy");
    signal(cluster.pid(server), "STOP");
    copy_directory(&cluster.data(server), &copy);
    signal(cluster.pid(server), "CONT");
    copy
}

fn transfer(cluster: &Cluster, to: &str) {
    wait_for("a transfer", || (cluster.run(&["server", "transfer", to]).code == 0).then_some(()));
}

/// Sends `count` messages, each in a log entry of its own.
fn send(cluster: &Cluster, server: usize, payload: &str, count: usize) {
    let message = json!({ "to": { "queue": "jobs" }, "payload": payload }).to_string();
    for number in 0..count {
        let key = format!("{payload}-{number}");
        let headers = [JSON, ("Idempotency-Key", &key)];
        let send = || request(&cluster.address(server), "POST", "/v1/messages", &headers, Some(message.as_bytes()));
        wait_for("a publish ack", || (send().status < 300).then_some(()));
    }
}

/// The number of messages that a server shows, if it serves.
fn depth(cluster: &Cluster, server: usize) -> Option<usize> {
    let page = call(&cluster.address(server), "GET", "/queues/jobs/messages?limit=100", None);
    (page.status == 200).then(|| page.json()["messages"].as_array().unwrap().len())
}

/// Returns a cluster in which `a` is down and has [`OLD_MESSAGES`] that `b` and `c` lack. They were sent after one election for
/// each server in `leaders`. `b` and `c` have elected a leader of their own.
fn fork(leaders: &[&str]) -> Cluster {
    let mut cluster = Cluster::prepare(3).with_arguments(&["--segment", "1MiB", "--checkpoint-interval-bytes", "2MiB"]);
    cluster.start_all();
    cluster.run(&["queue", "create", "jobs"]).ok();
    transfer(&cluster, "a");
    cluster.wait_until_equal();
    let copy = copy_running(&cluster, B);
    cluster.kill(C);
    leaders.iter().for_each(|leader| transfer(&cluster, leader));
    send(&cluster, A, "old", OLD_MESSAGES);
    cluster.kill_all();
    fs::remove_dir_all(cluster.data(B)).unwrap();
    fs::rename(copy, cluster.data(B)).unwrap();
    cluster.start_server(B);
    cluster.start_server(C);
    cluster.wait_for_leader();
    cluster
}

fn fork_of<'a>(status: &'a Value, server: &str) -> Option<&'a Value> {
    status["problems"].as_array()?.iter().find(|it| it["code"] == "history_forked" && it["server"] == server)
}

/// Whether a status says that `a` has stopped, and that the others continue.
fn has_stopped_a(status: &Value) -> bool {
    let has_stopped = fork_of(status, "a").is_some_and(|it| it["message"].as_str().unwrap().contains("keeps its data"));
    has_stopped && status["health"] == "degraded" && ["b", "c"].iter().all(|name| row(status, name)["ready"] == true)
}

/// Starts `a`, and checks that it stops while the others keep their `messages`. Returns the problem's action.
fn expect_report(cluster: &mut Cluster, messages: usize) -> String {
    cluster.start_server(A);
    let status = cluster.wait_until("a to report the fork", has_stopped_a);
    for server in [A, B, C] {
        let view = || cluster.run(&["status", "--json", "--servers", &cluster.address(server)]).stdout;
        wait_for("each server to show it", || serde_json::from_str(&view()).ok().filter(has_stopped_a));
    }
    assert_eq!((depth(cluster, A), wait_for("b to serve", || depth(cluster, B))), (None, messages));
    assert_eq!(metric(&cluster.address(A), "restante_history_forked"), 1);
    fork_of(&status, "a").unwrap()["action"].as_str().unwrap().to_owned()
}

/// Follows the `action` of the problem, and checks that the cluster then has the old messages beside its own `messages`.
fn rescue(cluster: &mut Cluster, action: &str, messages: usize) {
    assert!(cluster.stop(A).success());
    let address = format!("127.0.0.1:{}", free_ports(1)[0]);
    let action = action.replace("127.0.0.1:9080", &address);
    let mut quoted = action.split('`').filter_map(|it| it.strip_prefix("restante "));
    let mut next = |mut command: Command| {
        command.current_dir(cluster.directory()).args(quoted.next().unwrap().split(' ').filter(|it| *it != "serve"));
        command
    };
    run(&mut next(restante())).ok();
    run(&mut next(restante())).ok();
    let _copy = Process::start(&mut next(serve(restante())), Logged::Both, cluster.directory().join("rescued.log"));
    let file = cluster.directory().join("jobs.jsonl");
    run(next(restante()).args(["--queue", "jobs", "--timeout", "30s", "--servers", &address]).arg(&file)).ok();
    cluster.run(&["import", file.to_str().unwrap()]).ok();
    assert_eq!(wait_for("b to serve", || depth(cluster, B)), messages + OLD_MESSAGES);
}

#[test]
fn server_with_a_longer_history_stops_and_its_messages_are_rescued() {
    let mut cluster = fork(&[]);
    send(&cluster, B, "new", 1);
    expect_report(&mut cluster, 1);

    // It remembers the fork without another server, and after the new log has passed its own.
    send(&cluster, B, "more", 2 * OLD_MESSAGES);
    cluster.kill_all();
    cluster.start_server(A);
    cluster.wait_until("a to remember it", |status| fork_of(status, "a").is_some());
    cluster.kill(A);
    cluster.start_server(B);
    cluster.start_server(C);
    let action = expect_report(&mut cluster, 1 + 2 * OLD_MESSAGES);
    rescue(&mut cluster, &action, 1 + 2 * OLD_MESSAGES);

    fs::rename(cluster.data(A), cluster.directory().join("forked")).unwrap();
    cluster.start_server(A);
    cluster.wait_until("a healthy cluster", |status| status["health"] == "healthy");
}

/// The new leader is elected in the term of the old one, unless its first election fails.
#[test]
fn longer_log_of_the_same_term_is_not_appended() {
    let mut cluster = fork(&["b"]);
    send(&cluster, B, "new", 2 * OLD_MESSAGES);
    let action = expect_report(&mut cluster, 2 * OLD_MESSAGES);
    rescue(&mut cluster, &action, 2 * OLD_MESSAGES);
}

#[test]
fn snapshot_does_not_replace_the_old_history() {
    let mut cluster = fork(&[]);
    send(&cluster, B, "new", 2 * OLD_MESSAGES);
    cluster.run(&["queue", "create", "filler"]).ok();
    let filler = json!({ "to": { "queue": "filler" }, "payload": "x".repeat(500_000) });
    let is_truncated = |server| !cluster.data(server).join("log/00000000000000000001.seg").exists();
    assert!(!is_truncated(B));
    wait_for("the logs to be truncated", || {
        call(&cluster.address(B), "POST", "/messages", Some(filler.clone()));
        (is_truncated(B) && is_truncated(C)).then_some(())
    });
    // Only their checkpoints now say which terms they have had.
    cluster.kill_all();
    cluster.start_server(B);
    cluster.start_server(C);
    cluster.wait_for_leader();
    let action = expect_report(&mut cluster, 2 * OLD_MESSAGES);
    rescue(&mut cluster, &action, 2 * OLD_MESSAGES);
}

#[test]
fn server_with_a_later_term_is_not_elected_over_the_new_history() {
    let mut cluster = fork(&["b", "a", "b", "a", "b", "a"]);
    send(&cluster, B, "new", 1);
    cluster.kill_all();
    cluster.start_server(A);
    cluster.start_server(B);
    cluster.wait_until("a and b to wait for c", |status| ["a", "b"].iter().all(|name| fork_of(status, name).is_some()));
    cluster.kill(A);
    cluster.start_server(C);
    let action = expect_report(&mut cluster, 1);
    rescue(&mut cluster, &action, 1);
}

#[test]
fn clean_stop_records_that_the_last_entry_is_committed() {
    let mut cluster = Cluster::start(3);
    cluster.run(&["queue", "create", "jobs"]).ok();
    transfer(&cluster, "a");
    send(&cluster, A, "common", 1);
    cluster.wait_until_equal();
    let copy = copy_running(&cluster, B);
    cluster.kill(C);
    send(&cluster, A, "old", 1);
    cluster.kill(B);
    assert!(cluster.stop(A).success());
    fs::remove_dir_all(cluster.data(B)).unwrap();
    fs::rename(copy, cluster.data(B)).unwrap();
    cluster.start_server(B);
    cluster.start_server(C);
    cluster.wait_for_leader();
    send(&cluster, B, "new", 2);
    expect_report(&mut cluster, 3);
}

/// The copy names only one voter, so its server elects itself and serves.
#[test]
fn copy_from_before_the_cluster_grew_does_not_stop_the_majority() {
    let mut cluster = Cluster::prepare_with_spares(1, 2);
    cluster.start_server(A);
    cluster.run(&["queue", "create", "jobs"]).ok();
    cluster.kill(A);
    let copy = cluster.directory().join("copy");
    copy_directory(&cluster.data(A), &copy);
    cluster.start_all();
    for server in [B, C] {
        let spare = format!("{}={}", cluster.name(server), cluster.address(server));
        wait_for("the addition", || (cluster.run(&["server", "add", &spare]).code == 0).then_some(()));
    }
    cluster.wait_until("three voters", |status| status["voters"] == 3 && status["health"] == "healthy");
    send(&cluster, A, "real", 3);
    cluster.kill_all();
    fs::remove_dir_all(cluster.data(A)).unwrap();
    fs::rename(copy, cluster.data(A)).unwrap();
    cluster.start_server(A);
    cluster.wait_for_leader();
    send(&cluster, A, "stale", 1);

    cluster.start_all();
    wait_for("a to stop", || cluster.data(A).join("diverged").exists().then_some(()));
    assert_eq!([B, C].map(|server| wait_for("the majority to serve", || depth(&cluster, server))), [3, 3]);
}

#[test]
fn secured_server_shows_its_fork_to_its_users() {
    let mut cluster = SecureCluster::start(3, "");
    let [data, copy] = ["servers/b/data", "copy"].map(|path| cluster.path(path));
    cluster.run("queue create jobs").ok();
    cluster.kill("b");
    cluster.kill("c");
    copy_directory(&data, &copy);
    cluster.start_server("b", "");
    for _ in 0..3 {
        cluster.run("send --queue jobs old").ok();
    }
    cluster.kill("a");
    cluster.kill("b");
    fs::remove_dir_all(&data).unwrap();
    fs::rename(copy, data).unwrap();
    cluster.start_server("b", "");
    cluster.start_server("c", "");
    cluster.run("send --queue jobs new").ok();
    // The first start finds the fork, and the second remembers it.
    for _ in 0..2 {
        cluster.start_server("a", "");
        cluster.wait_for_log("a", "keeps its data");
        wait_for("a to show the fork", || {
            let line = format!("status --ca restante-cluster/server-ca.pem --servers {}", cluster.addresses["a"]);
            run(cluster.command(&line).env("RESTANTE_TOKEN", cluster.admin_token()))
                .stdout
                .contains("--auth")
                .then_some(())
        });
        cluster.kill("a");
    }
}
