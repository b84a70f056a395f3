//! CLI commands against a running cluster, and the demo.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Child, ChildStdout, Stdio};

use serde_json::Value;

use crate::support::{Cluster, Ran, free_ports, is_alive, restante, run, signal, wait_for};

/// Parses a successful command's stdout as JSON lines.
fn json_lines(ran: Ran) -> Vec<Value> {
    ran.ok().lines().map(|line| serde_json::from_str(line).expect("a line of JSON")).collect()
}

/// Runs a command against `cluster` with `input` on stdin.
fn run_with_input(cluster: &Cluster, arguments: &[&str], input: &[u8]) -> Ran {
    let path = cluster.directory().join("input");
    fs::write(&path, input).unwrap();
    run(cluster.restante(arguments).stdin(fs::File::open(path).unwrap()))
}

#[test]
fn client_commands() {
    let cluster = Cluster::start(3);
    cluster.wait_until_equal();
    send_then_consume(&cluster);
    rejections_give_a_reason(&cluster);
    register_at_named_server(&cluster);
    lines_are_sent_in_order(&cluster);
    binary_payloads_and_headers_round_trip(&cluster);
    unacked_messages_are_redelivered(&cluster);
    peek_does_not_fence_consumer(&cluster);
    new_consumer_fences_old_one(&cluster);
    ctrl_c_detaches_consumer(&cluster);
    closed_stdout_is_not_a_failure(&cluster);
}

fn send_then_consume(cluster: &Cluster) {
    let registered = cluster.run(&["register", "alice", "--json"]).json();
    assert_eq!(registered["name"], "alice");
    assert!(cluster.run(&["register", "bob"]).ok().starts_with("registered bob at server "));

    assert_eq!(
        cluster.run(&["send", "--from", "alice", "--to", "bob", "hello"]).ok(),
        "accepted: offset 1 in bob's inbox\n"
    );
    let ack = cluster.run(&["send", "--from", "alice", "--to", "bob", "-", "--json"]);
    assert_eq!(ack.json()["offset"], 2, "empty stdin sends an empty message");

    let clients = cluster.run(&["clients", "--json"]).json();
    let bob = clients["clients"].as_array().unwrap().iter().find(|row| row["name"] == "bob").unwrap();
    assert_eq!((&bob["backlog"], &bob["online"]), (&Value::from(2), &Value::from(false)));
    let table = cluster.run(&["clients"]).ok();
    assert!(table.contains("CLIENT") && table.contains("alice") && table.contains("bob"), "{table}");

    assert_eq!(cluster.run(&["consume", "bob", "--count", "1"]).ok(), "     1  alice: hello\n");
    let second = json_lines(cluster.run(&["consume", "bob", "--count", "1", "--json"]));
    assert_eq!(second.len(), 1);
    assert_eq!((&second[0]["offset"], &second[0]["payload"]), (&Value::from(2), &Value::from("")));
    assert_eq!((&second[0]["from"], &second[0]["redelivered"]), (&Value::from("alice"), &Value::from(false)));

    let status = cluster.run(&["status"]).ok();
    assert!(status.contains(" is the leader in term ") && status.contains("2 clients, 0 pending messages"), "{status}");
}

fn rejections_give_a_reason(cluster: &Cluster) {
    cluster.run(&["register", "alice"]).fails(3, "already registered");
    let both = cluster.run(&["register", "alice", "dave", "--if-not-exists"]).ok();
    assert!(both.starts_with("alice is already registered\nregistered dave at server "), "{both}");
    cluster.run(&["deregister", "dave", "--yes"]).ok();
    cluster.run(&["send", "--from", "alice", "--to", "unknown", "hello"]).fails(3, "no client of that name");
    cluster.run(&["send", "--from", "unknown", "--to", "alice", "hello"]).fails(3, "cannot send as unknown");
    cluster.run(&["consume", "unknown"]).fails(3, "cannot consume as unknown");
    cluster.run(&["peek", "unknown"]).fails(3, "cannot peek at the inbox of unknown");
    cluster.run(&["deregister", "unknown"]).fails(3, "cannot deregister unknown");
    cluster.run(&["register", "carol", "--server", "z"]).fails(2, "no server is named z");
}

fn register_at_named_server(cluster: &Cluster) {
    for index in 0..cluster.len() {
        let name = format!("at-{index}");
        let server = cluster.name(index);
        let registered = cluster.run(&["register", &name, "--server", &server, "--json"]).json();
        assert_eq!(registered["server"], server.as_str());
        // A single server address is enough to reach the cluster.
        let address = cluster.address(index);
        cluster.run(&["deregister", &name, "--servers", &address]).ok();
    }
}

fn lines_are_sent_in_order(cluster: &Cluster) {
    let lines: String = (1..=5000).map(|n| format!("line {n}\n")).collect();
    let sent = run_with_input(cluster, &["send", "--from", "alice", "--to", "bob", "--lines"], lines.as_bytes()).ok();
    assert_eq!(sent, "sent 5,000, accepted 5,000: offsets 3 to 5,002 in bob's inbox\n");
    let got = json_lines(cluster.run(&["consume", "bob", "--count", "5000", "--json"]));
    let payloads: String = got.iter().map(|delivery| format!("{}\n", delivery["payload"].as_str().unwrap())).collect();
    assert!(payloads == lines, "the consumed lines differ from those sent");

    let sent = run_with_input(cluster, &["send", "--from", "alice", "--to", "unknown", "--lines"], b"one\ntwo\n");
    let sent = sent.fails(3, "lines rejected: 1-2");
    assert_eq!(sent.stdout, "sent 2, accepted 0, rejected 2\n");
}

fn binary_payloads_and_headers_round_trip(cluster: &Cluster) {
    let arguments = ["send", "--from", "alice", "--to", "bob", "-", "--header", "kind=raw", "--header", "kind=again"];
    run_with_input(cluster, &arguments, &[0xff, 0, b'\n']).ok();
    let got = json_lines(cluster.run(&["consume", "bob", "--count", "1", "--json"]));
    assert_eq!(got[0]["payload_base64"], "/wAK");
    assert_eq!(got[0]["headers"], serde_json::json!({ "kind": "raw, again" }));

    let file = cluster.directory().join("payload");
    fs::write(&file, vec![b'x'; 1 << 20]).unwrap();
    cluster.run(&["send", "--from", "alice", "--to", "bob", "--file", file.to_str().unwrap()]).ok();
    let got = json_lines(cluster.run(&["consume", "bob", "--count", "1", "--json"]));
    assert_eq!(got[0]["payload"].as_str().unwrap().len(), 1 << 20);
}

fn unacked_messages_are_redelivered(cluster: &Cluster) {
    cluster.run(&["send", "--from", "alice", "--to", "bob", "stay"]).ok();
    let unacked = json_lines(cluster.run(&["consume", "bob", "--count", "1", "--json", "--no-ack"]));
    let taken = json_lines(cluster.run(&["consume", "bob", "--count", "1", "--json"]));
    assert_eq!((&unacked[0]["payload"], &unacked[0]["offset"]), (&taken[0]["payload"], &taken[0]["offset"]));
    assert_eq!((&unacked[0]["redelivered"], &taken[0]["redelivered"]), (&Value::from(false), &Value::from(true)));
}

/// A command running in the background, with its output captured.
struct Background {
    child: Child,
    lines: std::io::Lines<BufReader<ChildStdout>>,
    seen: Vec<String>,
}

impl Background {
    fn start(command: &mut std::process::Command) -> Self {
        let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let lines = BufReader::new(child.stdout.take().unwrap()).lines();
        Self { child, lines, seen: Vec::new() }
    }

    /// Returns the next line that contains `text`.
    #[track_caller]
    fn line_with(&mut self, text: &str) -> String {
        for line in self.lines.by_ref() {
            let line = line.unwrap();
            self.seen.push(line.clone());
            if line.contains(text) {
                return line;
            }
        }
        let mut stderr = String::new();
        drop(std::io::Read::read_to_string(&mut self.child.stderr.take().unwrap(), &mut stderr));
        panic!("no line contains {text:?}; stdout: {:#?}, stderr: {stderr}", self.seen);
    }

    /// Waits for the command to exit.
    fn wait(mut self) -> Ran {
        let rest: Vec<String> = self.lines.by_ref().map_while(Result::ok).collect();
        let mut stderr = String::new();
        std::io::Read::read_to_string(&mut self.child.stderr.take().unwrap(), &mut stderr).unwrap();
        let code = self.child.wait().unwrap().code().unwrap_or(-1);
        Ran { code, stdout: rest.join("\n"), stderr }
    }
}

fn peek_does_not_fence_consumer(cluster: &Cluster) {
    assert_eq!(cluster.run(&["peek", "bob"]).ok(), "no pending messages\n");
    let mut consumer = Background::start(&mut cluster.restante(&["consume", "bob", "--no-ack"]));
    for text in ["one", "two"] {
        cluster.run(&["send", "--from", "alice", "--to", "bob", text]).ok();
        consumer.line_with(text);
        assert!(cluster.run(&["peek", "bob"]).ok().ends_with(&format!("alice: {text}\n")));
    }
    let first = cluster.run(&["peek", "bob", "--count", "1", "--json"]);
    assert!(first.stderr.contains("1 more; continue with --after "), "{first:?}");
    assert_eq!(first.json()["payload"], "one");
    signal(consumer.child.id(), "INT");
    assert_eq!(consumer.wait().code, 0);
    assert_eq!(json_lines(cluster.run(&["consume", "bob", "--count", "2", "--json"])).len(), 2);
}

fn new_consumer_fences_old_one(cluster: &Cluster) {
    let mut older = Background::start(&mut cluster.restante(&["consume", "bob"]));
    cluster.run(&["send", "--from", "alice", "--to", "bob", "to the older"]).ok();
    older.line_with("to the older");
    let newer = Background::start(&mut cluster.restante(&["consume", "bob", "--count", "1"]));
    older.wait().fails(3, "another consumer");
    cluster.run(&["send", "--from", "alice", "--to", "bob", "to the newer"]).ok();
    let newer = newer.wait();
    assert!(newer.stdout.contains("to the newer"), "{newer:?}");
}

fn ctrl_c_detaches_consumer(cluster: &Cluster) {
    let mut consumer = Background::start(&mut cluster.restante(&["consume", "bob"]));
    cluster.run(&["send", "--from", "alice", "--to", "bob", "last words"]).ok();
    consumer.line_with("last words");
    signal(consumer.child.id(), "INT");
    assert_eq!(consumer.wait().code, 0);
    let clients = cluster.run(&["clients", "--json"]).json();
    let bob = clients["clients"].as_array().unwrap().iter().find(|row| row["name"] == "bob").unwrap();
    assert_eq!((&bob["backlog"], &bob["online"]), (&Value::from(0), &Value::from(false)), "detached and acked");
}

fn closed_stdout_is_not_a_failure(cluster: &Cluster) {
    let (consumer, writer) = std::io::pipe().unwrap();
    drop(consumer);
    let ran = run(cluster.restante(&["clients"]).stdout(writer));
    assert_eq!((ran.code, ran.stderr.as_str()), (0, ""));
}

#[test]
fn without_a_majority_status_says_why_there_is_no_leader() {
    let mut cluster = Cluster::start(3);
    let leader = cluster.wait_for_leader();
    cluster.kill((leader + 1) % 3);
    cluster.kill((leader + 2) % 3);
    let status = cluster.wait_until("the leader to notice", |status| status["leader"].is_null());
    let left = cluster.name(leader);
    for index in [(leader + 1) % 3, (leader + 2) % 3] {
        let name = cluster.name(index);
        let row = status["servers"].as_array().unwrap().iter().find(|row| row["name"] == name.as_str()).unwrap();
        assert_eq!(row["reachable"], false);
        let text = cluster.run(&["status"]).fails(4, "no leader").stdout;
        assert!(text.contains(&format!("{name} is unreachable")), "{text}");
        assert!(text.contains(&format!("no quorum: {left} reaches 1 of 3 voters, and 2 are needed")), "{text}");
    }
    // The error gives the survivor's answer, not the refused connections of the others. A timeout that falls within a
    // handshake reports neither.
    let mut errors = (0..5).map(|_| cluster.run(&["clients", "--timeout", "500ms"]).stderr);
    assert!(errors.any(|error| error.contains("no recent contact with a leader")));
}

#[test]
fn sigterm_stops_server_gracefully() {
    let mut cluster = Cluster::start(3);
    for index in 0..3 {
        assert!(cluster.stop(index).success(), "{}", cluster.log(index));
    }
}

#[test]
fn data_of_another_server_or_version_is_not_touched() {
    let mut cluster = Cluster::start(3);
    cluster.kill_all();
    let a = cluster.data(0);
    let b = cluster.directory().join("moved");
    fs::rename(&a, &b).unwrap();
    let mut serve = restante();
    let address = cluster.address(1);
    serve.args(["serve", "--name", "b", "--listen", &address, "--cluster", &cluster.list(1), "--data"]).arg(&b);
    run(&mut serve).fails(7, "belongs to server a");
}

/// Asserts that the demo left no files in `temporary` and that all `pids` have exited.
fn assert_cleaned_up(temporary: &Path, pids: &[u32]) {
    let left: Vec<_> = fs::read_dir(temporary).unwrap().map(|entry| entry.unwrap().path()).collect();
    assert!(left.is_empty(), "{left:?}");
    wait_for("the servers to be gone", || pids.iter().all(|pid| !is_alive(*pid)).then_some(()));
}

fn demo(temporary: &Path, arguments: &[&str]) -> std::process::Command {
    let ports: Vec<String> = free_ports(3).iter().map(ToString::to_string).collect();
    let mut demo = restante();
    demo.args(["demo", "--ports", &ports.join(",")]).args(arguments).env("TMPDIR", temporary);
    demo
}

fn pid_in(line: &str) -> u32 {
    line.split("(pid ").nth(1).and_then(|rest| rest.split(')').next()).unwrap().parse().unwrap()
}

#[test]
fn the_demo_ends_with_zeros_and_leaves_nothing() {
    let temporary = tempfile::tempdir().unwrap();
    let ran = run(&mut demo(temporary.path(), &["--json", "--messages", "3000"]));
    let narration = ran.stderr.clone();
    let report = ran.json();
    assert_eq!(report["ok"], true, "{report:#}");
    for (what, count) in [("sent", 3006), ("accepted", 3006), ("delivered", 3006)] {
        assert_eq!(report["counts"][what], count, "{report:#}");
    }
    for what in ["lost", "duplicated", "out_of_order", "corrupted"] {
        assert_eq!(report["counts"][what], 0, "{report:#}");
    }
    for (what, count) in [("jobs", 300), ("results", 300), ("missing", 0), ("duplicated", 0), ("out_of_order", 0)] {
        assert_eq!(report["queue"][what], count, "{report:#}");
    }
    assert!(narration.contains("killed worker 1 with SIGKILL"), "{narration}");
    let digests: Vec<&Value> = report["servers"].as_array().unwrap().iter().map(|server| &server["digest"]).collect();
    assert_eq!(digests.len(), 3);
    assert!(digests.iter().all(|digest| *digest == digests[0]), "{report:#}");
    assert_ne!(report["killed"]["server"], report["killed"]["successor"]);
    assert!(report["killed"]["clients_moved"].as_u64().unwrap() >= 2, "the killed server's clients must fail over");
    assert!(narration.contains(&format!("pid {}) with SIGKILL", report["killed"]["pid"])), "{narration}");
    for words in ["1 → 2", "3 → 4", "5 → 6", "moved from", "with its existing data", "has caught up"] {
        assert!(narration.contains(words), "{words:?} is not in {narration}");
    }
    let pids: Vec<u32> = narration.lines().filter(|line| line.contains("(pid ")).map(pid_in).collect();
    assert!(pids.len() > 3, "three servers and one restart: {narration}");
    assert_cleaned_up(temporary.path(), &pids);
}

#[test]
fn ctrl_c_in_the_middle_of_the_demo_leaves_nothing() {
    let temporary = tempfile::tempdir().unwrap();
    let mut process = Background::start(&mut demo(temporary.path(), &[]));
    let pids: Vec<u32> = (0..3).map(|_| pid_in(&process.line_with("(pid "))).collect();
    process.line_with("all clients send");
    signal(process.child.id(), "INT");
    process.wait().fails(130, "interrupted: stopped the servers and removed the temporary data");
    assert_cleaned_up(temporary.path(), &pids);
}

#[test]
fn unexpected_server_exit_fails_the_demo() {
    let temporary = tempfile::tempdir().unwrap();
    let mut process = Background::start(&mut demo(temporary.path(), &[]));
    let pids: Vec<u32> = (0..3).map(|_| pid_in(&process.line_with("(pid "))).collect();
    signal(pids[2], "KILL");
    process.wait().fails(1, "server c was killed by signal 9 unexpectedly");
    assert_cleaned_up(temporary.path(), &pids);
}

#[test]
fn demo_keeps_an_explicit_data_directory() {
    let temporary = tempfile::tempdir().unwrap();
    let data = temporary.path().join("kept");
    let mut process = Background::start(&mut demo(temporary.path(), &["--data", data.to_str().unwrap()]));
    process.line_with(" is the leader in term ");
    signal(process.child.id(), "TERM");
    process.wait().fails(130, "interrupted: stopped the servers");
    assert!(data.join("a").is_dir() && data.join("a.log").is_file());
}
