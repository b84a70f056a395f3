//! Runs the Rust programs in `examples`, and checks that the guides quote them.
//!
//! Cargo does not build examples for a test, so they are modules of this binary, which runs itself to start one.

#[path = "../../../examples/chat.rs"]
#[expect(dead_code, reason = "its `main` would read the arguments of the test harness")]
mod chat;
#[path = "../../../examples/job_queue.rs"]
mod job_queue;
#[path = "../../../examples/pipeline.rs"]
mod pipeline;
#[path = "../../../examples/replay_events.rs"]
mod replay_events;

use std::collections::BTreeSet;
use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Child, Command, Stdio};

use restante_client::QueueOptions;

use crate::support::mail::{registered, single_server};
use crate::support::queues::drain;
use crate::support::wait::eventually;
use crate::support::{Cluster, run_briefly};

/// The variable that names the example to run.
const EXAMPLE: &str = "RESTANTE_TEST_EXAMPLE";
/// The variable with the argument of the chat example.
const CHAT_NAME: &str = "RESTANTE_TEST_CHAT_NAME";

#[test]
#[ignore = "the entry point of the processes that the other tests start"]
fn example_process() {
    match std::env::var(EXAMPLE).as_deref() {
        Ok("job_queue") => job_queue::main().unwrap(),
        Ok("pipeline") => pipeline::main().unwrap(),
        Ok("replay_events") => replay_events::main().unwrap(),
        Ok("chat") => chat::chat(&std::env::var(CHAT_NAME).unwrap()).unwrap(),
        _ => {}
    }
}

fn example(cluster: &Cluster, name: &str) -> Command {
    let mut command = Command::new(std::env::current_exe().expect("the test binary"));
    command.args(["--exact", "client::rust_examples::example_process", "--ignored", "--nocapture", "--quiet"]);
    command.env(EXAMPLE, name).env("RESTANTE_SERVERS", cluster.addresses().join(","));
    command
}

/// The output of an example, without that of the test harness. A second run must print the same.
fn output_of(name: &str) -> Vec<String> {
    let cluster = single_server(&[]);
    let is_harness = |line: &str| matches!(line, "" | "." | "running 1 test") || line.starts_with("test result");
    let run = || -> Vec<String> {
        let output = run_briefly(&mut example(&cluster, name)).ok();
        output.lines().filter(|line| !is_harness(line)).map(str::to_owned).collect()
    };
    let first = run();
    let second = run();
    assert_eq!(BTreeSet::from_iter(&first), BTreeSet::from_iter(&second));
    second
}

#[test]
fn job_queue_example_retries_dead_letters_and_redrives() {
    let mut output = output_of("job_queue");
    output[..5].sort();
    let expected = [
        "alice@example.com: attempt 1",
        "bob@example.com: attempt 1",
        "bob@example.com: attempt 2",
        "bob@example.com: attempt 2",
        "carol.example.com: attempt 1",
        "result of the first job: 250 accepted",
        "failed in queue emails: the address has no @",
        "redriven: 1",
        "1 ready, 0 in flight, 2 acked",
    ];
    assert_eq!(output, expected);
}

#[test]
fn replay_example_reads_history_cursors_and_last_values() {
    let expected = [
        "published at offset 1",
        "published at offset 2",
        "published at offset 3",
        "replayed 1: 3 chairs",
        "replayed 2: 1 table",
        "replayed 3: 2 lamps",
        "billed: 3 chairs",
        "lag: 2",
        "invoices: 2",
        "lag: 3",
        "table costs 120",
        "chair costs 45",
    ];
    assert_eq!(output_of("replay_events"), expected);
}

/// A process that gets SIGKILL when this is dropped.
struct Worker(Child);

impl Drop for Worker {
    fn drop(&mut self) {
        drop((self.0.kill(), self.0.wait()));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn pipeline_example_yields_each_result_once_despite_kills() {
    const ROUNDS: u64 = 10;
    const PER_ROUND: u64 = 2000;
    let mut cluster = Cluster::start(3);
    let client = registered(&cluster, &[]).await;
    let numbers = client.queue("numbers");
    let squares = client.queue("squares");
    numbers.create(QueueOptions::new().max_attempts(None)).await.unwrap();
    squares.create(QueueOptions::new()).await.unwrap();
    let producer = client.open_anonymous_producer().await.unwrap();
    let start = |cluster: &Cluster| Worker(example(cluster, "pipeline").stdout(Stdio::null()).spawn().unwrap());
    let done = async || squares.info().await.unwrap().stats.ready;
    for round in 0..ROUNDS {
        let batch = (round * PER_ROUND..(round + 1) * PER_ROUND).map(|number| number.to_string());
        let to = restante_client::Recipients::Queue(numbers.name().unwrap());
        producer.send_batch_to(to, batch).await.unwrap().await.unwrap();
        let before = done().await;
        let workers = [start(&cluster), start(&cluster)];
        eventually("the workers to make progress", async || done().await > before).await;
        if round == ROUNDS / 2 {
            let leader = cluster.wait_for_leader();
            cluster.kill(leader);
        }
        drop(workers);
    }
    let _worker = start(&cluster);
    // The kills have left hundreds of suspects, and each takes round trips of its own.
    let held = async || numbers.info().await.unwrap().stats.held();
    while let before @ 1.. = held().await {
        eventually("more jobs to be acked", async || held().await < before).await;
    }
    let mut results: Vec<u64> = drain(&squares).await.iter().map(|square| square.parse().unwrap()).collect();
    results.sort_unstable();
    assert!(results.into_iter().eq((0..ROUNDS * PER_ROUND).map(|number| number * number)));
}

#[test]
fn chat_example_survives_the_death_of_its_server_and_runs_again() {
    let mut cluster = Cluster::start(3);
    cluster.wait_for_leader();
    for run in 0..2 {
        let mut command = example(&cluster, "chat");
        command.env(CHAT_NAME, "alice").stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut chat = Worker(command.spawn().unwrap());
        let mut input = chat.0.stdin.take().unwrap();
        let output = BufReader::new(chat.0.stdout.take().unwrap()).lines().map(Result::unwrap);
        let mut said = output.filter_map(|line| Some(line.strip_prefix("alice: ")?.to_owned()));
        assert_eq!(said.next().as_deref(), Some("(joined)"));
        for number in 0..20 {
            writeln!(input, "{number}").unwrap();
            if (run, number) == (0, 10) {
                cluster.kill(0);
            }
        }
        drop(input);
        let expected: Vec<String> = (0..20).map(|number| number.to_string()).chain(["(left)".to_owned()]).collect();
        assert_eq!(said.collect::<Vec<_>>(), expected);
        assert!(chat.0.wait().unwrap().success());
    }
}

#[test]
fn guide_quotes_the_examples() {
    let read = |path: &str| std::fs::read_to_string(format!("{}/{path}", env!("CARGO_MANIFEST_DIR"))).expect(path);
    let unindented = |code: &str| code.trim().lines().map(str::trim).collect::<Vec<_>>().join("\n");
    let examples =
        ["job_queue", "pipeline", "replay_events"].map(|name| unindented(&read(&format!("examples/{name}.rs"))));
    let guide = read("docs/how-to/use-rust.md");
    // No example has the code of the last section, which needs a secured cluster.
    let (quoting, _) = guide.split_once("## Connect securely").expect("the last section");
    let blocks: Vec<&str> = quoting.split("```rust\n").skip(1).filter_map(|rest| rest.split("```").next()).collect();
    assert!(!blocks.is_empty(), "the guide has no code");
    for block in blocks {
        assert!(examples.iter().any(|example| example.contains(&unindented(block))), "the guide misquotes:\n{block}");
    }
}
