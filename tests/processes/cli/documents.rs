//! Runs the terminal sessions of the README, the tutorial and some guides, and compares their output.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;

use crate::support::{Cluster, RESTANTE, run_briefly};

/// The commands in the `console` blocks of `text`, each with the lines that follow it.
fn commands(text: &str) -> Vec<(&str, Vec<&str>)> {
    let blocks = text.split("```console\n").skip(1).filter_map(|rest| rest.split("```").next());
    let mut commands: Vec<(&str, Vec<&str>)> = Vec::new();
    for line in blocks.flat_map(str::lines) {
        match line.strip_prefix("$ ") {
            Some(command) => commands.push((command, Vec::new())),
            None => commands.last_mut().expect("a block starts with a command").1.push(line),
        }
    }
    commands
}

/// Whether a word of a document is a message id. They differ from run to run.
fn is_id(word: &str) -> bool {
    word.len() >= 6 && word.bytes().all(|byte| byte.is_ascii_digit())
}

fn is_timestamp(word: &str) -> bool {
    word.parse::<restante_proto::Timestamp>().is_ok()
}

/// Whether a word is a worker's `HOST:PID`.
fn is_worker(word: &str) -> bool {
    word.split_once(':').is_some_and(|(_, pid)| pid.parse::<u32>().is_ok())
}

fn is_number(word: &str) -> bool {
    word.parse::<f64>().is_ok()
}

fn words(line: &str) -> Vec<&str> {
    line.split([' ', ',', ';']).filter(|word| !word.is_empty()).collect()
}

/// Runs the sessions of the document at `path`, up to the heading `end`, on a new server.
fn check(path: &str, end: Option<&str>) {
    let text = std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(path)).expect(path);
    let commands = commands(end.map_or(&*text, |end| text.split_once(end).expect(end).0));
    assert!(!commands.is_empty(), "{path} has no session");
    let cluster = Cluster::start(1);
    let mut ids = BTreeMap::<&str, String>::new();
    for (command, expected) in commands {
        let command: Vec<&str> = command.split(' ').map(|word| ids.get(word).map_or(word, String::as_str)).collect();
        let command = command.join(" ");
        let mut shell = Command::new("sh");
        shell.args(["-c", &format!("restante() {{ '{RESTANTE}' \"$@\"; }}; exec 2>&1; {command}")]);
        for (name, value) in cluster.restante(&[]).get_envs() {
            match value {
                Some(value) => shell.env(name, value),
                None => shell.env_remove(name),
            };
        }
        let printed = run_briefly(shell.env("LC_ALL", "C").current_dir(cluster.directory())).stdout;
        let mut agree = |(shown, actual): (_, &str)| match shown {
            id if is_id(id) => ids.entry(id).or_insert_with(|| actual.to_owned()) == actual,
            timestamp if is_timestamp(timestamp) => is_timestamp(actual),
            worker if is_worker(worker) => is_worker(actual),
            seconds if seconds.contains('.') && is_number(seconds) => is_number(actual),
            word => word == actual,
        };
        let is_same = expected.len() == printed.lines().count()
            && expected.iter().zip(printed.lines()).all(|(shown, actual)| {
                let shown = words(shown);
                let actual = words(actual);
                shown.len() == actual.len() && shown.into_iter().zip(actual).all(&mut agree)
            });
        assert!(is_same, "{path}: `{command}` printed\n{printed}\nand not\n{}", expected.join("\n"));
    }
}

#[test]
fn readme_shows_what_its_commands_print() {
    check("README.md", None);
}

#[test]
fn tutorial_shows_what_its_commands_print() {
    check("docs/tutorial.md", Some(". Kill the leader"));
}

#[test]
fn guide_to_schedules_shows_what_its_commands_print() {
    check("docs/how-to/run-scheduled-jobs.md", None);
}

#[test]
fn guide_to_finding_jobs_shows_what_its_commands_print() {
    check("docs/how-to/find-and-retry-jobs.md", None);
}
