//! Destructive commands say what they will drop, and go ahead only when that is confirmed.

use std::io::{Read as _, Write as _};
use std::process::{Command, Stdio};

use crate::support::mail::single_server;
use crate::support::{Cluster, RESTANTE, Ran};

fn cli(cluster: &Cluster, line: &str) -> Ran {
    cluster.run(&line.split(' ').collect::<Vec<_>>())
}

fn repeat(cluster: &Cluster, times: usize, line: &str) {
    (0..times).for_each(|_| drop(cli(cluster, line).ok()));
}

#[test]
fn without_a_terminal_a_destructive_command_states_its_loss_and_needs_yes() {
    let cluster = single_server(&[]);
    for line in ["register bob", "queue create jobs", "topic retain news", "cursor move news audit earliest"] {
        cli(&cluster, line).ok();
    }
    for line in ["send --to bob x", "queue send jobs x", "send --topic news x"] {
        repeat(&cluster, 3, line);
        cli(&cluster, &format!("{line} --delay 1h")).ok();
    }
    let asking = [
        ("queue purge jobs", "purging queue jobs would drop 3 messages"),
        ("queue delete jobs", "drop 4 messages"),
        ("queue set jobs --ttl 1ms", "drop up to 3 messages"),
        ("queue set jobs --overflow drop-oldest --max-messages 2", "drop 1 message"),
        ("inbox purge bob", "drop 3 messages"),
        ("inbox set bob --overflow drop-oldest --max-bytes 1", "drop about 3 messages"),
        ("deregister bob", "drop 4 messages"),
        ("topic purge news", "drop 3 messages"),
        ("topic delete news", "drop 4 messages, and end 1 cursor"),
        ("topic retain news --off", "drop 3 messages, and end 1 cursor"),
        ("topic retain news --max-messages 1", "drop 2 messages"),
        ("topic retain news --max-age 1ms", "drop 3 messages"),
        ("topic retain news --last-per-key", "drop up to 2 messages"),
        ("cursor move news audit latest", "skip 3 messages"),
        ("cursor move news audit 2", "skip 1 message"),
        ("cursor move news audit 2999-01-01T00:00:00Z", "skip 3 messages"),
        ("cursor delete news audit", "lose track of 3 messages"),
        ("delayed cancel --topic news --all", "drop 1 message"),
        ("delayed cancel --queue jobs --all", "drop 1 message"),
        ("server remove a", "one copy fewer"),
    ];
    for (line, loss) in asking {
        cli(&cluster, line).fails(2, loss).fails(2, "Pass --yes");
    }
    for line in ["queue show jobs --json", "inbox show bob --json", "topic show news --json"] {
        let shown = cli(&cluster, line).json();
        assert_eq!(shown.get("log").unwrap_or(&shown)["stats"]["ready"], 3, "{line}");
    }

    // These drop nothing.
    for line in [
        "queue set jobs --ttl 1d --max-messages 1",
        "topic retain news --max-age 1d --max-messages 3",
        "cursor move news audit 1",
        "quota set --inbox-messages 1",
    ] {
        cli(&cluster, line).ok();
    }
    for line in ["queue purge jobs", "inbox purge bob", "topic purge news"] {
        assert_eq!(cli(&cluster, &format!("{line} --yes --json")).json()["removed"], 3, "{line}");
        assert_eq!(cli(&cluster, &format!("{line} --json")).json()["removed"], 0, "{line}");
    }
}

/// Runs a command on a pseudo-terminal and answers its question. Returns its exit code and all that it printed.
fn answer(cluster: &Cluster, line: &str, reply: &str) -> (Option<i32>, String) {
    let mut command = Command::new("script");
    command.args(["--quiet", "--return", "--command", &format!("'{RESTANTE}' {line}"), "/dev/null"]);
    for (name, value) in cluster.restante(&[]).get_envs() {
        match value {
            Some(value) => command.env(name, value),
            None => command.env_remove(name),
        };
    }
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("`script` is installed");
    let mut input = child.stdin.take().unwrap();
    let mut output = child.stdout.take().unwrap();
    let mut printed = Vec::new();
    while !printed.ends_with(b"[y/N] ") {
        let mut byte = [0];
        assert!(output.read_exact(&mut byte).is_ok(), "no question in {:?}", String::from_utf8_lossy(&printed));
        printed.extend(byte);
    }
    input.write_all(reply.as_bytes()).unwrap();
    output.read_to_end(&mut printed).unwrap();
    (child.wait().unwrap().code(), String::from_utf8_lossy(&printed).into_owned())
}

#[test]
#[ignore = "needs `script` from util-linux"]
fn on_a_terminal_a_destructive_command_asks_and_defaults_to_no() {
    let cluster = single_server(&[]);
    cli(&cluster, "queue create jobs").ok();
    repeat(&cluster, 2, "queue send jobs x");
    // The last reply is Ctrl-D.
    for reply in ["\n", "no\n", "\u{4}"] {
        let (code, printed) = answer(&cluster, "queue purge jobs", reply);
        assert!(printed.contains("purging queue jobs will drop 2 messages"), "{printed}");
        assert!(code == Some(1) && printed.contains("nothing was changed"), "{code:?} {printed}");
    }
    let (code, printed) = answer(&cluster, "queue purge jobs", "Y\n");
    assert!(code == Some(0) && printed.contains("purged 2 messages"), "{code:?} {printed}");
}
