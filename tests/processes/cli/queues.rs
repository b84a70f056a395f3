//! Queues, workers, retained topics, cursors and delayed messages from the CLI.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::process::{Child, Stdio};

use serde_json::{Value, json};

use crate::http::api::ready_cluster;
use crate::support::{Cluster, Ran, is_alive, run, run_briefly, signal, wait_for};

/// Runs a command whose arguments contain no spaces.
pub(crate) fn cli(cluster: &Cluster, line: &str) -> Ran {
    cluster.run(&line.split(' ').collect::<Vec<_>>())
}

/// Runs a command with `--json` that prints one object per line.
#[track_caller]
pub(crate) fn objects(cluster: &Cluster, line: &str) -> Vec<Value> {
    let text = cli(cluster, &format!("{line} --json")).ok();
    text.lines().map(|line| serde_json::from_str(line).expect("a line of JSON")).collect()
}

#[track_caller]
pub(crate) fn payloads(cluster: &Cluster, line: &str) -> Vec<String> {
    objects(cluster, line).iter().map(|message| message["payload"].as_str().expect("text").to_owned()).collect()
}

#[track_caller]
pub(crate) fn stats(cluster: &Cluster, queue: &str) -> Value {
    cli(cluster, &format!("queue show {queue} --json")).json()["stats"].take()
}

/// Runs a command with `--lines` and this input.
pub(super) fn send_lines(cluster: &Cluster, line: &str, input: &str) -> Ran {
    let path = cluster.directory().join("input");
    fs::write(&path, input).unwrap();
    run(cluster.restante(&line.split(' ').collect::<Vec<_>>()).arg("--lines").stdin(fs::File::open(path).unwrap()))
}

/// The command that runs `script` for each job, in the cluster's directory.
pub(crate) fn worker(cluster: &Cluster, arguments: &str, script: &str) -> std::process::Command {
    let mut command = cluster.restante(&["work"]);
    command.args(arguments.split(' ')).args(["--", "sh", "-c", script]).current_dir(cluster.directory());
    command
}

/// A process that is killed if the test fails.
pub(crate) struct Background(pub(crate) Child);

impl Background {
    pub(crate) fn start(command: &mut std::process::Command) -> Self {
        Self(command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("the command can be started"))
    }

    /// Waits for a line on stdout. Reads may take more, so the process must print only one.
    fn line(&mut self) -> String {
        let mut line = String::new();
        BufReader::new(self.0.stdout.as_mut().expect("a pipe")).read_line(&mut line).expect("a line");
        line.trim_end().to_owned()
    }

    #[track_caller]
    pub(super) fn exit_code(&mut self) -> Option<i32> {
        wait_for("the command to exit", || self.0.try_wait().expect("try_wait")).code()
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        drop(self.0.kill());
        drop(self.0.wait());
    }
}

#[test]
fn queues_are_created_changed_inspected_and_deleted() {
    let cluster = Cluster::shared(1);
    cli(&cluster, "queue send jobs x").fails(3, "restante queue create");
    assert_eq!(cli(&cluster, "queue create jobs --max-messages 4").ok(), "created queue jobs\n");
    assert_eq!(cli(&cluster, "queue create jobs --max-messages 4").ok(), "queue jobs already exists\n");
    cli(&cluster, "queue set jobs --dead-letter-queue jobs").fails(3, "would return to this queue");
    let set = &cli(&cluster, "queue set jobs --lease 5s --max-attempts none --json").json()["settings"];
    assert_eq!([&set["lease_ms"], &set["max_attempts"], &set["max_messages"]], [&json!(5000), &json!(null), &json!(4)]);

    let sent = send_lines(&cluster, "queue send jobs --key k", "a\nb\n").ok();
    assert_eq!(sent, "sent 2, accepted 2: offsets 1 to 2 in queue jobs\n");
    assert!(cli(&cluster, "send --queue jobs --priority 2 c").ok().ends_with(" at offset 3 in queue jobs\n"));
    cli(&cluster, "queue send jobs --delay 1h d").ok();
    cli(&cluster, "queue send jobs e").fails(3, "the queue is full");
    let listed = &cli(&cluster, "queue list --json").json()["queues"][0]["stats"];
    assert_eq!([&listed["ready"], &listed["blocked"], &listed["delayed"]], [2, 1, 1]);
    let peeked = objects(&cluster, "queue peek jobs");
    assert_eq!(peeked.iter().map(|message| &message["state"]).collect::<Vec<_>>(), ["ready", "blocked", "ready"]);
    assert_eq!((&peeked[0]["key"], &peeked[2]["priority"]), (&json!("k"), &json!(2)));
    let id = peeked[0]["queue_id"].as_u64().expect("an id");
    assert_eq!(payloads(&cluster, &format!("queue peek jobs --after 2 --queue-id {id}")), ["c"]);

    assert_eq!(cli(&cluster, "queue remove jobs 1").ok(), "removed 1 message from queue jobs\n");
    cli(&cluster, "queue remove jobs 1").fails(3, "no such message");
    cli(&cluster, "queue pause jobs").ok();
    assert!(cli(&cluster, "queue list").ok().contains("jobs (paused)"));
    cli(&cluster, "queue resume jobs").ok();
    assert_eq!(cli(&cluster, "queue purge jobs --yes").ok(), "purged 2 messages from queue jobs\n");
    assert!(cli(&cluster, "queue show jobs").ok().contains("3 received = 0 held + 3 purged"));
    cli(&cluster, "queue delete jobs --yes").ok();
    assert_eq!(cli(&cluster, "delayed list").ok(), "no delayed messages\n");
    cli(&cluster, "queue create jobs").ok();
    cli(&cluster, &format!("queue remove jobs 1 --queue-id {id}")).fails(3, "was deleted");
}

#[test]
fn backoff_above_its_maximum_gets_a_warning() {
    let cluster = Cluster::shared(1);
    let warns = |line: &str| cli(&cluster, line).stderr.contains("raise --max-backoff");
    assert!(warns("queue create jobs --backoff 1h"));
    assert!(!warns("queue set jobs --max-backoff 2h"));
    assert!(!warns("queue set jobs --backoff 90min"));
    assert!(warns("queue set jobs --backoff 3h"));
}

#[test]
fn exit_code_decides_between_ack_retry_and_dead_letter() {
    let cluster = Cluster::shared(1);
    cli(&cluster, "queue create jobs --max-attempts 2 --backoff 0").ok();
    send_lines(&cluster, "queue send jobs", "0\n1\n65\n").ok();
    let script = r#"code=$(cat); echo "$RESTANTE_QUEUE $code $RESTANTE_ATTEMPT"; echo "oops $code" >&2; exit $code"#;
    let worked = run_briefly(&mut worker(&cluster, "jobs --count 4", script));
    assert!(worked.stderr.ends_with("1 job acked, 3 failed\n"), "{worked:#?}");
    assert_eq!(worked.stderr.matches("last attempt; dead-lettering to queue jobs.dlq").count(), 1, "{worked:#?}");
    let mut runs: Vec<_> = worked.ok().lines().map(str::to_owned).collect();
    runs.sort();
    assert_eq!(runs, ["jobs 0 1", "jobs 1 1", "jobs 1 2", "jobs 65 1"]);

    let dead = objects(&cluster, "queue peek jobs.dlq");
    for (code, attempts) in [("1", 2), ("65", 1)] {
        let info =
            &dead.iter().find(|message| message["payload"] == code).expect("it was dead-lettered")["dead_letter"];
        assert_eq!(info["origin"], json!({ "queue": "jobs" }));
        assert_eq!(info["attempts"], attempts);
        assert_eq!(info["error"], format!("failed with exit code {code}: oops {code}"));
    }
    assert_eq!(cli(&cluster, "queue redrive jobs.dlq").ok(), "redrove 2 messages from queue jobs.dlq\n");
    run_briefly(&mut worker(&cluster, "jobs --count 2 --concurrency 2", "true")).ok();
    assert_eq!(stats(&cluster, "jobs")["counters"]["acked"], 3);
}

#[test]
fn errors_recognize_queues_and_unused_dead_letter_queues() {
    let cluster = Cluster::shared(1);
    cli(&cluster, "queue create jobs").ok();
    cli(&cluster, "register alice").ok();
    for line in ["queue peek jobs.dlq", "queue peek alice.inbox.dlq"] {
        assert_eq!(cli(&cluster, line).ok(), "no messages\n");
    }
    assert_eq!(cli(&cluster, "queue redrive jobs.dlq").ok(), "redrove 0 messages from queue jobs.dlq\n");
    cli(&cluster, "queue peek other.dlq").fails(3, "the queue does not exist");
    for line in [
        "consume jobs",
        "peek jobs",
        "topic subscribe jobs orders",
        "send --to jobs x",
        "request --to jobs x",
        "replay jobs",
    ] {
        cli(&cluster, line).fails(3, "jobs is a queue, not a client");
    }
}

#[test]
fn misconfigured_worker_costs_no_attempt() {
    let cluster = Cluster::shared(1);
    run_briefly(&mut worker(&cluster, "jobs", "true")).fails(3, "the queue does not exist");
    cli(&cluster, "queue create jobs").ok();
    cli(&cluster, "queue send jobs x").ok();
    run_briefly(&mut worker(&cluster, "jobs --send-to missing", "cat"))
        .fails(3, "cannot send results to queue missing");
    run_briefly(&mut cluster.restante(&["work", "jobs", "--", "/no/such/program"])).fails(1, "cannot start");
    let peeked = objects(&cluster, "queue peek jobs").remove(0);
    assert_eq!((&peeked["state"], &peeked["attempt"]), (&json!("ready"), &json!(1)));
}

#[test]
fn job_timeout_kills_the_program_and_its_children() {
    let cluster = Cluster::shared(1);
    cli(&cluster, "queue create jobs --backoff 1h --max-backoff 1h").ok();
    cli(&cluster, "queue send jobs x").ok();
    let child = run_briefly(&mut worker(&cluster, "jobs --count 1 --job-timeout 2s", "sleep 600 & echo $!; wait")).ok();
    wait_for("the child to die", || (!is_alive(child.trim().parse().expect("a pid"))).then_some(()));
    let peeked = objects(&cluster, "queue peek jobs").remove(0);
    assert_eq!((&peeked["state"], &peeked["last_error"]), (&json!("retrying"), &json!("timed out after 2.00 s")));
}

#[test]
fn sigterm_finishes_the_running_job_and_leaves_the_others_untouched() {
    let cluster = Cluster::shared(1);
    cli(&cluster, "queue create jobs").ok();
    send_lines(&cluster, "queue send jobs", "a\nb\nc\n").ok();
    let script = "echo started; until [ -e go ]; do sleep 0.02; done";
    let mut working = Background::start(&mut worker(&cluster, "jobs --prefetch 3", script));
    assert_eq!(working.line(), "started");
    signal(working.0.id(), "TERM");
    let mut stderr = BufReader::new(working.0.stderr.take().expect("a pipe")).lines().map_while(Result::ok);
    assert!(stderr.any(|line| line.starts_with("finishing 1 running job")));
    fs::write(cluster.directory().join("go"), "").unwrap();
    assert_eq!(working.exit_code(), Some(0));
    let left = objects(&cluster, "queue peek jobs");
    assert_eq!(left.len(), 2);
    assert!(left.iter().all(|message| message["state"] == "ready" && message["delivery_count"] == 1), "{left:?}");
}

#[test]
fn program_dies_with_its_worker_and_the_result_appears_once() {
    let cluster = Cluster::shared(1);
    cli(&cluster, "queue create jobs --backoff 0").ok();
    cli(&cluster, "queue create results").ok();
    cli(&cluster, "queue send jobs --key k quiet").ok();
    let script = "echo partial; echo $$ > pid; exec sleep 600";
    let working = Background::start(&mut worker(&cluster, "jobs --send-to results", script));
    let pid = wait_for("the program", || fs::read_to_string(cluster.directory().join("pid")).ok()?.trim().parse().ok());
    drop(working);
    wait_for("the program to die", || (!is_alive(pid)).then_some(()));
    run_briefly(&mut worker(&cluster, "jobs --send-to results --count 1", "tr a-z A-Z")).ok();
    let results = objects(&cluster, "queue peek results");
    assert_eq!((results.len(), &results[0]["payload"], &results[0]["key"]), (1, &json!("QUIET"), &json!("k")));
    assert_eq!(cli(&cluster, "queue peek jobs").ok(), "no messages\n");
}

#[test]
fn request_is_answered_by_the_last_worker_of_a_pipeline() {
    let cluster = Cluster::shared(1);
    cli(&cluster, "request --queue first x").fails(3, "the queue does not exist");
    cli(&cluster, "queue create first").ok();
    cli(&cluster, "queue create second").ok();
    let _workers = [("first --send-to second", "tr a-z A-Z"), ("second", "cat; printf !")]
        .map(|(arguments, script)| Background::start(&mut worker(&cluster, arguments, script)));
    assert_eq!(payloads(&cluster, "request --queue first --deadline 30s hello"), ["HELLO!"]);
}

#[test]
fn failing_request_does_not_block_an_inbox() {
    let cluster = Cluster::shared(1);
    cli(&cluster, "register alice service").ok();
    cli(&cluster, "inbox set service --max-attempts 1").ok();
    send_lines(&cluster, "send --to service", "a\nb\n").ok();
    assert_eq!(cli(&cluster, "inbox purge service --yes").ok(), "purged 2 messages from service's inbox\n");
    // The responder is `sh`, which runs each request as a script.
    for script in ["exit 3", "echo ok"] {
        cluster.run(&["send", "--to", "service", "--header", "reply-to=alice", script]).ok();
    }
    run_briefly(&mut cluster.restante(&["reply", "service", "--exec", "sh", "--count", "1"])).ok();
    assert_eq!(payloads(&cluster, "peek alice"), ["ok\n"]);
    let dead = objects(&cluster, "queue peek service.inbox.dlq").remove(0);
    assert_eq!(dead["dead_letter"]["error"], "failed with exit code 3");
    let counters = &cli(&cluster, "inbox show service --json").json()["stats"]["counters"];
    assert_eq!(["received", "purged", "acked", "dead_lettered"].map(|name| &counters[name]), [4, 2, 1, 1]);
}

#[test]
fn subscriptions_feed_queues_and_choose_what_happens_when_full() {
    let cluster = Cluster::shared(1);
    cli(&cluster, "send --topic orders.new --mandatory x").fails(3, "no subscription matches");
    assert_eq!(cli(&cluster, "send --topic orders.new x").ok(), "accepted: reached 0 subscribers\n");
    cli(&cluster, "queue create billing --max-messages 1").ok();
    cli(&cluster, "queue subscribe billing orders.>").ok();
    assert_eq!(cli(&cluster, "send --topic orders.new --mandatory a").ok(), "accepted: reached 1 subscriber\n");
    cli(&cluster, "send --topic orders.new b").fails(3, "is full and rejects publishes");
    assert_eq!(stats(&cluster, "billing")["counters"]["skipped"], 0);
    assert!(cli(&cluster, "queue subscriptions billing").ok().contains("reject (not stated)"));
    let exported = || {
        let text = cli(&cluster, "export --queue billing").ok();
        serde_json::from_str::<Value>(text.lines().next().unwrap()).unwrap()["subscriptions"].take()
    };
    assert_eq!(exported(), json!([{ "topic": "orders.>" }]));

    cli(&cluster, "queue subscribe billing orders.> --when-full skip").ok();
    // A repeat that states nothing keeps the policy.
    cli(&cluster, "queue subscribe billing orders.>").ok();
    assert_eq!(exported(), json!([{ "topic": "orders.>", "when_full": "skip" }]));
    assert_eq!(
        cli(&cluster, "send --topic orders.new b").ok(),
        "accepted: reached 0 subscribers; skipped 1 as full or suspended\n"
    );
    let peeked = cli(&cluster, "queue peek billing --json");
    assert!(peeked.stderr.contains("warning: missed 1 message just before or after offset 1"), "{}", peeked.stderr);
    assert_eq!(peeked.json()["missed"], 1);
    assert_eq!(
        send_lines(&cluster, "publish orders.new", "c\nd\n").ok(),
        "sent 2, accepted 2: reached up to 0 subscribers; 2 messages skipped a full or suspended subscriber\n"
    );

    cli(&cluster, "queue subscribe billing orders.> --when-full reject").ok();
    cli(&cluster, "send --topic orders.new c").fails(3, "is full and rejects publishes");
    let subscriber = json!({ "queue": "billing" });
    let expected = json!({ "subscriptions": [{ "subscriber": subscriber, "filter": "orders.>", "when_full": "reject", "is_stated": true, "suspended": false, "owners": [{ "user": null, "is_active": true }] }] });
    assert_eq!(cli(&cluster, "topic subscriptions orders.new --json").json(), expected);
    assert_eq!(cli(&cluster, "queue subscriptions billing --json").json(), expected);
    cli(&cluster, "queue unsubscribe billing orders.>").ok();
    assert_eq!(cli(&cluster, "queue subscriptions billing").ok(), "no subscriptions\n");
}

#[test]
fn consume_warns_of_a_gap_once() {
    let cluster = ready_cluster(1, &["bob"], &["--inbox-messages", "1"]);
    for line in ["topic subscribe bob news", "publish news a", "publish news b", "publish news c"] {
        cli(&cluster, line).ok();
    }
    let consumed = cli(&cluster, "consume bob --count 1 --json");
    assert!(consumed.stderr.contains("warning: missed 2 messages"), "{}", consumed.stderr);
    let message = consumed.json();
    assert_eq!(json!([message["payload"], message["missed"], message["delivery_count"]]), json!(["a", 2, 1]));

    cli(&cluster, "publish news d").ok();
    let consumed = cli(&cluster, "consume bob --count 1 --json");
    assert!(!consumed.stderr.contains("missed"), "{}", consumed.stderr);
    assert_eq!(consumed.json().get("missed"), None);
}

#[test]
fn retained_topic_is_read_from_any_start_and_through_cursors() {
    let cluster = Cluster::shared(1);
    cli(&cluster, "topic retain events --max-messages 3").ok();
    assert_eq!(cli(&cluster, "topic read events").ok(), "");
    send_lines(&cluster, "send --topic events", "a\nb\nc\n").ok();
    assert_eq!(payloads(&cluster, "topic read events"), ["a", "b", "c"]);
    assert_eq!(payloads(&cluster, "topic read events --from 2 --count 1"), ["b"]);
    assert_eq!(payloads(&cluster, "topic read events --from 2000-01-01T00:00:00Z").len(), 3);
    assert_eq!(cli(&cluster, "topic read events --from latest").ok(), "");
    assert_eq!(payloads(&cluster, "topic read events --cursor billing --count 1"), ["a"]);
    assert_eq!(cli(&cluster, "cursor list events --json").json()["cursors"][0]["lag"], 2);

    send_lines(&cluster, "send --topic events", "d\ne\n").ok();
    let overtaken = cli(&cluster, "topic read events --cursor billing");
    assert!(
        overtaken.stderr.starts_with("missed 1 message") && overtaken.stdout.lines().count() == 3,
        "{overtaken:#?}"
    );
    let moved = cli(&cluster, "cursor move events billing 5 --yes").ok();
    assert_eq!(moved, "moved cursor billing to offset 5 of events; 1 message to read\n");
    assert_eq!(payloads(&cluster, "topic read events --cursor billing"), ["e"]);

    let follow = ["topic", "read", "events", "--cursor", "billing", "--follow"];
    let mut following = Background::start(&mut cluster.restante(&follow));
    cli(&cluster, "send --topic events f").ok();
    assert_eq!(following.line(), "     6  anonymous on events: f");
    signal(following.0.id(), "INT");
    assert_eq!(following.exit_code(), Some(0));
    assert_eq!(cli(&cluster, "cursor show events billing --json").json()["committed"], 6);
    cli(&cluster, "cursor delete events billing --yes").ok();
    assert!(cli(&cluster, "cursor move events audit 5").ok().starts_with("created cursor audit at offset 5"));
    cli(&cluster, "cursor delete events audit --yes").ok();

    let changed = cli(&cluster, "topic retain events --last-per-key --yes --json").json();
    assert_eq!(
        (&changed["log"]["retention"]["max_messages"], &changed["log"]["retention"]["last_per_key"]),
        (&json!(3), &json!(true))
    );
    assert_eq!(cli(&cluster, "topic purge events --yes").ok(), "purged 3 messages from topic events\n");
    send_lines(&cluster, "send --topic events --key k", "old\nnew\n").ok();
    assert_eq!(payloads(&cluster, "topic read events"), ["new"]);
    assert_eq!(cli(&cluster, "topic retain events --off --yes --json").json()["removed"], 1);
    cli(&cluster, "topic read events").fails(3, "not retained");
}

#[test]
fn delayed_messages_are_listed_and_cancelled() {
    let cluster = Cluster::shared(1);
    cli(&cluster, "queue create jobs").ok();
    send_lines(&cluster, "queue send jobs --delay 1h", "a\nb\nc\n").ok();
    cli(&cluster, "send --topic news --delay 1h d").ok();
    assert_eq!(objects(&cluster, "delayed list").len(), 4);
    assert_eq!(objects(&cluster, "scheduled list").len(), 4, "the former name of the command");
    let first = objects(&cluster, "delayed list --queue jobs").remove(0);
    assert_eq!(first["message"]["offset"], 0);
    let cancel = format!("delayed cancel --queue jobs {}", first["id"].as_u64().expect("an id"));
    assert_eq!(cli(&cluster, &cancel).ok(), "cancelled 1 message for queue jobs\n");
    cli(&cluster, &cancel).fails(3, "no such message");
    assert_eq!(cli(&cluster, "delayed cancel --queue jobs --all --yes --json").json()["removed"], 2);
    assert_eq!(cli(&cluster, "delayed list --json").json()["message"]["payload"], "d");
}

#[test]
fn idempotency_keys_deduplicate_within_a_configurable_window() {
    let mut cluster = Cluster::prepare(1).with_arguments(&["--idempotency-window", "2h"]);
    cluster.start_all();
    cluster.wait_for_leader();
    cli(&cluster, "queue create jobs").ok();
    for input in ["a\nb\n", "a\nb\nc\n"] {
        send_lines(&cluster, "queue send jobs --idempotency-key import", input).ok();
    }
    assert_eq!(payloads(&cluster, "queue peek jobs"), ["a", "b", "c"]);
    cli(&cluster, "queue send jobs --idempotency-key import/1 other").fails(3, "already used for a different message");
    assert_eq!(cli(&cluster, "quota show --json").json()["idempotency_window_ms"], 7_200_000);
    assert_eq!(cli(&cluster, "quota set --idempotency-window 1ms --json").json()["idempotency_window_ms"], 1);
    wait_for("the key to expire", || {
        (cli(&cluster, "queue send jobs --idempotency-key import/1 other").code == 0).then_some(())
    });
}
