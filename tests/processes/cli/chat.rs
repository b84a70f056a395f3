//! `restante chat` with piped input and output.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::process::{Child, ChildStdin, Stdio};
use std::sync::mpsc::{Receiver, channel};

use crate::support::{Cluster, TIMEOUT, run, wait_for};

/// A running `restante chat`.
struct ChatProcess {
    child: Child,
    input: Option<ChildStdin>,
    lines: Receiver<String>,
}

impl ChatProcess {
    fn start(cluster: &Cluster, arguments: &[&str]) -> Self {
        let mut command = cluster.restante(&[&["chat"], arguments].concat());
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().expect("the command can be started");
        let input = child.stdin.take();
        let out = child.stdout.take().expect("a pipe");
        let (sender, lines) = channel();
        std::thread::spawn(move || {
            BufReader::new(out).lines().map_while(Result::ok).try_for_each(|line| sender.send(line)).ok();
        });
        Self { child, input, lines }
    }

    fn type_line(&mut self, line: &str) {
        writeln!(self.input.as_mut().expect("stdin is open"), "{line}").expect("write to stdin");
    }

    fn next(&self) -> String {
        self.lines.recv_timeout(TIMEOUT).expect("a line")
    }

    /// Closes stdin, and returns the exit code and stderr.
    fn leave(mut self) -> (Option<i32>, String) {
        drop(self.input.take());
        let status = wait_for("the chat to end", || self.child.try_wait().expect("try_wait"));
        let mut stderr = String::new();
        self.child.stderr.take().expect("a pipe").read_to_string(&mut stderr).expect("UTF-8 output");
        (status.code(), stderr)
    }
}

#[test]
fn chat_survives_server_failures() {
    let mut cluster = Cluster::start(3);
    for name in ["alice", "bob"] {
        cluster.run(&["register", name]).ok();
    }
    run(cluster.restante(&["chat", "unknown"]).stdin(Stdio::null())).fails(3, "cannot chat as unknown");
    let mut alice = ChatProcess::start(&cluster, &["alice", "--to", "bob"]);
    let mut bob = ChatProcess::start(&cluster, &["bob"]);
    alice.type_line("hello");
    assert_eq!(bob.next(), "     1  alice: hello");
    bob.type_line("/to alice");
    bob.type_line("//hi");
    assert_eq!(alice.next(), "     1  bob: /hi");
    for index in 0..3 {
        cluster.kill(index);
        alice.type_line(&format!("{index} was killed"));
        assert_eq!(bob.next(), format!("{:>6}  alice: {index} was killed", index + 2));
        cluster.start_server(index);
        cluster.wait_for_leader();
    }
    let stderr = [alice.leave(), bob.leave()];
    assert!(stderr.iter().all(|(code, _)| *code == Some(0)), "{stderr:?}");
    assert!(stderr.iter().any(|(_, stderr)| stderr.contains("reconnected to server")), "{stderr:?}");
    // Every printed message was acked.
    let clients = cluster.run(&["clients", "--json"]).json();
    assert!(clients["clients"].as_array().expect("clients").iter().all(|row| row["backlog"] == 0), "{clients:#}");
}

#[test]
fn chat_flushes_input_on_exit_and_rejects_missing_recipient() {
    let cluster = Cluster::start(1);
    for name in ["alice", "bob"] {
        cluster.run(&["register", name]).ok();
    }
    let mut alice = ChatProcess::start(&cluster, &["alice", "--to", "bob"]);
    (1..=500).for_each(|n| alice.type_line(&format!("line {n}")));
    assert_eq!(alice.leave().0, Some(0));
    let got = cluster.run(&["consume", "bob", "--count", "500"]).ok();
    assert!(got.lines().eq((1..=500).map(|n| format!("{n:>6}  alice: line {n}"))), "{got}");
    let mut bob = ChatProcess::start(&cluster, &["bob"]);
    bob.type_line("no recipient is set");
    let (code, stderr) = bob.leave();
    assert!(code == Some(2) && stderr.contains("/to NAME"), "{code:?} {stderr}");
}
