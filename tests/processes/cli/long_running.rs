//! Long-running commands: outages, closed pipes and Ctrl-C.

use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Child, Command, Output, Stdio};

use crate::support::{Cluster, Ran, free_ports, restante, run, signal, wait_for};

fn start(command: &mut Command) -> Child {
    command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("the command can be started")
}

/// Sends SIGINT, and returns the exit code and any unread output.
#[track_caller]
fn interrupt(mut child: Child) -> Ran {
    signal(child.id(), "INT");
    let status = wait_for("the command to exit", || child.try_wait().expect("try_wait"));
    let Output { stdout, stderr, .. } = child.wait_with_output().expect("wait_with_output");
    let text = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).into_owned();
    Ran { code: status.code().unwrap_or(-1), stdout: text(stdout), stderr: text(stderr) }
}

#[test]
fn ctrl_c_interrupts_a_connecting_command() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("backup");
    let unreachable = format!("127.0.0.1:{}", free_ports(1)[0]);
    for arguments in [
        &["request", "--from", "a", "--to", "b", "text"][..],
        &["reply", "a", "text"],
        &["work", "jobs", "--", "cat"],
        &["backup", file.to_str().unwrap()],
        &["bench", "w1"],
    ] {
        let child = start(restante().args(["--servers", &unreachable, "--timeout", "60s"]).args(arguments));
        let status = format!("/proc/{}/status", child.id());
        // Wait for the SIGINT handler, because the default action would terminate any command.
        wait_for("the SIGINT handler", || {
            let status = fs::read_to_string(&status).ok()?;
            let taken = status.lines().find_map(|line| line.strip_prefix("SigCgt:"))?;
            (u64::from_str_radix(taken.trim(), 16).ok()? & 0b10 != 0).then_some(())
        });
        interrupt(child).fails(130, "interrupted");
    }
}

#[test]
fn piped_lines_are_sent_immediately() {
    let cluster = Cluster::start(1);
    for name in ["alice", "bob"] {
        cluster.run(&["register", name]).ok();
    }
    let send = ["send", "--from", "alice", "--lines", "--to"];

    // Keep stdin open, to check that lines are sent before end of input.
    let mut child = start(cluster.restante(&send).args(["bob", "--json"]).stdin(Stdio::piped()));
    let mut input = child.stdin.take().expect("a pipe");
    let mut acks = BufReader::new(child.stdout.take().expect("a pipe")).lines();
    for offset in 1..=2 {
        writeln!(input, "a line").expect("write to stdin");
        let ack = acks.next().expect("a publish ack").expect("UTF-8 output");
        assert!(ack.contains(&format!("\"offset\":{offset}")), "{ack}");
    }
    assert_eq!(interrupt(child).code, 130);

    let mut child = start(cluster.restante(&send).arg("unknown").stdin(Stdio::piped()));
    let mut input = child.stdin.take().expect("a pipe");
    let mut stderr = BufReader::new(child.stderr.take().expect("a pipe")).lines();
    writeln!(input, "a line").expect("write to stdin");
    let rejected = stderr.next().expect("an error line").expect("UTF-8 output");
    assert!(rejected.contains("line 1: ") && rejected.contains("no client of that name"), "{rejected}");
    let ended = interrupt(child);
    assert_eq!((ended.code, ended.stdout.as_str()), (3, "sent 1, accepted 0, rejected 1\n"));

    let log = cluster.directory().join("log");
    fs::write(&log, b"/var/log/x: \xff denied\n").unwrap();
    run(cluster.restante(&["chat", "alice", "--to", "bob"]).stdin(fs::File::open(log).unwrap())).ok();
    let consumed = cluster.run(&["consume", "bob", "--count", "3"]).ok();
    assert!(consumed.ends_with("alice: /var/log/x: \u{fffd} denied\n"), "{consumed}");
}

#[test]
fn lines_that_time_out_in_an_outage_are_unknown_and_not_rejected() {
    let mut cluster = Cluster::start(1);
    let send = ["send", "--to", "bob", "--lines", "--json", "--timeout", "5s"];
    let mut child = start(cluster.restante(&send).stdin(Stdio::piped()));
    let mut input = child.stdin.take().expect("a pipe");
    let mut reports = BufReader::new(child.stdout.take().expect("a pipe")).lines().map_while(Result::ok);
    let mut send_line = |number: u64| {
        writeln!(input, "line {number}").expect("write to stdin");
        let report: serde_json::Value = serde_json::from_str(&reports.next().expect("a report")).expect("JSON");
        assert_eq!(report["line"], number);
        report
    };
    assert_eq!(send_line(1)["outcome"], "rejected");
    cluster.run(&["register", "bob"]).ok();
    cluster.kill(0);
    assert_eq!(send_line(2)["outcome"], "unknown");
    cluster.start_server(0);
    cluster.wait_for_leader();
    wait_for("the unknown line to arrive", || cluster.run(&["peek", "bob"]).stdout.contains("line 2").then_some(()));
    assert_eq!(send_line(3)["offset"], 2);
    interrupt(child)
        .fails(4, "3 lines: accepted 1, unknown 1, rejected 1\n  lines unknown: 2\n  lines rejected: 1\n")
        .fails(4, "from line 4 on was not sent");
}

#[test]
fn interrupted_benchmark_deregisters_its_clients() {
    let cluster = Cluster::start(1);
    let load = ["--seconds", "60", "--senders", "2", "--recipients", "2"];
    let mut child = start(cluster.restante(&["bench", "w1"]).args(load));
    let mut stages = BufReader::new(child.stderr.take().expect("a pipe")).lines().map_while(Result::ok);
    assert!(stages.any(|stage| stage == "w1 throughput: sending"));
    assert_eq!(interrupt(child).code, 130);
    assert!(stages.any(|stage| stage.ends_with("interrupted, cleaning up")));
    assert_eq!(cluster.run(&["clients", "--json"]).json()["clients"], serde_json::json!([]));
}

#[test]
fn clients_watch_resumes_after_outage() {
    let mut cluster = Cluster::start(1);
    let mut child = start(&mut cluster.restante(&["clients", "--watch", "--timeout", "3s"]));
    let mut changes = BufReader::new(child.stdout.take().expect("a pipe")).lines().map_while(Result::ok);
    let mut stderr = BufReader::new(child.stderr.take().expect("a pipe")).lines().map_while(Result::ok);
    cluster.run(&["register", "alice"]).ok();
    assert!(changes.any(|change| change == "alice is registered"));
    cluster.kill(0);
    assert!(stderr.any(|line| line.ends_with("; retrying")));
    cluster.start_server(0);
    cluster.wait_for_leader();
    cluster.run(&["register", "bob"]).ok();
    assert!(changes.any(|change| change == "bob is registered"));
    assert_eq!(interrupt(child).code, 0);
}

#[test]
fn server_survives_closed_stderr() {
    let cluster = Cluster::prepare(1);
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    let mut serve = cluster.serve(0);
    let mut server = serve.stdout(Stdio::null()).stderr(writer).spawn().expect("the server can be started");
    cluster.wait_until("a leader", |status| status["leader"].is_string());
    signal(server.id(), "TERM");
    let status = wait_for("the server to exit", || server.try_wait().expect("try_wait"));
    assert!(status.success(), "{status}");
}
