//! Rolling upgrades: this build beside an earlier one, and the feature level.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use restante_client::{Client, ClusterQuota, Error, ErrorCode};
use restante_proto::FeatureLevel;
use serde_json::Value;

use crate::mqtt::client as mqtt;
use crate::support::traffic::{Plan, Traffic, client, recipient, sender};
use crate::support::{Cluster, RESTANTE, TIMEOUT, restante_at, row, run, run_briefly, signal, wait_for};

#[tokio::test(flavor = "multi_thread")]
async fn new_cluster_accepts_a_quota_change_at_once() {
    let mut cluster = Cluster::prepare(3);
    cluster.start_all();
    let client = client(&cluster.addresses(), None).await;
    client.admin().update_quotas(&[ClusterQuota::Clients(1)]).await.unwrap();
    client.register("alice").await.unwrap();
    let rejected = client.register("bob").await;
    assert!(matches!(rejected, Err(Error::Rejected(ErrorCode::TooManyClients { .. }))), "{rejected:?}");
}

#[test]
fn one_server_can_hold_the_feature_level() {
    let mut cluster = Cluster::prepare(3);
    (0..2).for_each(|index| cluster.start_server(index));
    cluster.set_arguments(&["--max-feature-level", "1"]);
    cluster.start_server(2);
    let follower = cluster.address((cluster.wait_for_leader() + 1) % 3);
    // MQTT sessions need level 2, so the server holds this CONNECT and then closes the connection.
    let mut early = mqtt::Client::open(&follower);
    early.send(mqtt::clean("early"));
    assert!(early.try_next().is_none());
    assert_eq!(cluster.wait_until_equal()["feature_level"], 1);

    cluster.stop(2);
    cluster.set_arguments(&[]);
    cluster.start_server(2);
    cluster.wait_until("the level to rise", |status| status["feature_level"] == FeatureLevel::SUPPORTED.0);
    mqtt::Client::connect(&follower, &mqtt::clean("late"), false);

    cluster.stop(2);
    cluster.set_arguments(&["--max-feature-level", "1"]);
    cluster.start_server(2);
    wait_for("a warning", || cluster.log(2).contains("--max-feature-level 1 has no effect").then_some(()));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an earlier build; run it with tests/upgrade/run"]
async fn rolling_upgrade_and_rollback_lose_and_duplicate_nothing() {
    let old = PathBuf::from(std::env::var_os("RESTANTE_OLD").expect("RESTANTE_OLD is the path of the earlier build"));
    let (old, new) = (old.as_path(), Path::new(RESTANTE));
    let sizes = ["--segment", "16MiB", "--checkpoint-interval-bytes", "32MiB"];
    let mut cluster = Cluster::prepare(3).with_arguments(&sizes);
    (0..3).for_each(|index| cluster.set_program(index, old));
    cluster.start_all();
    cluster.wait_for_leader();
    // These messages stay throughout, so that every checkpoint and snapshot has to carry them.
    let client = client(&cluster.addresses(), None).await;
    cluster.run(&["queue", "create", "kept"]).ok();
    cluster.run(&["topic", "retain", "kept"]).ok();
    for payload in ["one", "two"] {
        cluster.run(&["queue", "send", "kept", "--key", "k", payload]).ok();
        cluster.run(&["queue", "send", "kept", "--delay", "1d", payload]).ok();
        cluster.run(&["send", "--topic", "kept", payload]).ok();
    }
    let kept = |cluster: &Cluster| {
        // Only the ids, because the instant at which a delay ends is an estimate.
        let scheduled = cluster.run(&["scheduled", "list"]).ok();
        let ids = scheduled.lines().filter_map(|line| line.split(' ').next()).collect::<Vec<_>>().join(" ");
        [cluster.run(&["queue", "peek", "kept"]).ok(), cluster.run(&["topic", "read", "kept"]).ok(), ids]
    };
    let kept_before = kept(&cluster);
    let old_level = row(&cluster.wait_until_equal(), &cluster.name(0))["supported_feature_level"].clone();
    cluster.wait_until("the level of the old build", |status| status["feature_level"] == old_level);

    eprintln!("== two of three servers are upgraded");
    let load = Load::start(&cluster, "mixed", old).await;
    restart(&mut cluster, 0, new, &load);
    restart(&mut cluster, 1, new, &load);
    eprintln!("== a snapshot goes from the new build to the old one, and another back");
    transfer_snapshot(&mut cluster, &client, (0, 2), &load).await;
    transfer_snapshot(&mut cluster, &client, (2, 1), &load).await;
    load.finish(&cluster, &client).await;
    assert_eq!(cluster.wait_until_equal()["feature_level"], old_level);

    eprintln!("== the last server is upgraded, but holds the level");
    let load = Load::start(&cluster, "held", old).await;
    cluster.set_arguments(&[&sizes[..], &["--max-feature-level", &old_level.to_string()]].concat());
    restart(&mut cluster, 2, new, &load);
    cluster.set_arguments(&sizes);
    eprintln!("== all servers are rolled back");
    (0..3).for_each(|index| restart(&mut cluster, index, old, &load));
    load.finish(&cluster, &client).await;
    assert_eq!(cluster.wait_until_equal()["feature_level"], old_level);
    assert_eq!(kept(&cluster), kept_before);

    eprintln!("== all servers are upgraded, and the level rises");
    let load = Load::start(&cluster, "raised", old).await;
    (0..3).for_each(|index| restart(&mut cluster, index, new, &load));
    cluster.wait_until("the level to rise", |status| status["feature_level"] == FeatureLevel::SUPPORTED.0);

    if old_level != FeatureLevel::SUPPORTED.0 {
        eprintln!("== the old build refuses to run");
        wait_until_caught_up(&cluster, 2);
        assert!(cluster.stop(2).success());
        let files_before = files(&cluster.data(2));
        cluster.set_program(2, old);
        run_briefly(&mut cluster.serve(2)).fails(7, "the cluster is at feature level");
        let files_after = files(&cluster.data(2));
        for (path, checksum) in &files_before {
            // Any start records its boot in the log and marks the index as open, before it can read the level.
            let is_opened = path.ends_with("state.redb") || path.parent().is_some_and(|parent| parent.ends_with("log"));
            let after = files_after.get(path);
            assert!(after == Some(checksum) || (is_opened && after.is_some()), "the old build has changed {path:?}");
        }
        cluster.set_program(2, new);
        cluster.start_server(2);
        wait_until_caught_up(&cluster, 2);
    }
    load.finish(&cluster, &client).await;
    cluster.wait_until_equal();
    assert_eq!(kept(&cluster), kept_before);
    assert!((0..3).all(|index| !cluster.data(index).join("quarantine").exists()));
}

/// Restarts a server from `program`, as the upgrade guide says to.
fn restart(cluster: &mut Cluster, index: usize, program: &Path, load: &Load) {
    let name = cluster.name(index);
    retry(cluster, &["server", "drain", &name]);
    assert!(cluster.stop(index).success(), "{}", cluster.log(index));
    cluster.set_program(index, program);
    cluster.start_server(index);
    retry(cluster, &["server", "undrain", &name]);
    wait_until_caught_up(cluster, index);
    load.wait_for_progress();
}

/// Repeats an administrative command that is rejected while servers catch up.
fn retry(cluster: &Cluster, arguments: &[&str]) {
    wait_for(&arguments.join(" "), || (cluster.run(arguments).code == 0).then_some(()));
}

fn wait_until_caught_up(cluster: &Cluster, index: usize) {
    let (name, leader) = (cluster.name(index), cluster.name(cluster.wait_for_leader()));
    let applied = |status: &Value, name: &str| row(status, name)["applied_index"].as_u64();
    let target =
        applied(&cluster.wait_until("the leader's index", |status| applied(status, &leader).is_some()), &leader);
    cluster.wait_until("a server to catch up", |status| {
        row(status, &name)["ready"] == true && applied(status, &name) >= target
    });
}

/// Kills the server `to`, and keeps it down until the others have written checkpoints and truncated the entries that it
/// lacks. It can then catch up only by a snapshot from the leader `from`.
async fn transfer_snapshot(cluster: &mut Cluster, client: &Client, (from, to): (usize, usize), load: &Load) {
    retry(cluster, &["server", "transfer", &cluster.name(from)]);
    load.wait_for_progress();
    cluster.kill(to);
    let segments = |index: usize| -> Vec<PathBuf> {
        let entries = std::fs::read_dir(cluster.data(index).join("log")).expect("a log");
        entries
            .map(|entry| entry.expect("a file").path())
            .filter(|path| path.extension() == Some("seg".as_ref()))
            .collect()
    };
    // The second round removes the segments that were begun after the kill, which the server cannot have had.
    for _ in 0..2 {
        let earlier: Vec<PathBuf> = (0..3).filter(|index| *index != to).flat_map(segments).collect();
        let mut sent = 0;
        while earlier.iter().any(|segment| segment.exists()) {
            client.publish("filler", vec![0; 512 << 10]).await.expect("a publish ack");
            sent += 1;
            assert!(sent < 2000, "the logs are not truncated: {earlier:?}");
        }
    }
    retry(cluster, &["server", "transfer", &cluster.name(from)]);
    cluster.start_server(to);
    wait_until_caught_up(cluster, to);
    load.wait_for_progress();
}

/// The checksum of every file below `directory`.
fn files(directory: &Path) -> BTreeMap<PathBuf, u32> {
    let mut found = BTreeMap::new();
    for path in std::fs::read_dir(directory).expect("a directory").map(|entry| entry.expect("a file").path()) {
        if path.is_dir() {
            found.extend(files(&path));
        } else {
            found.insert(path.clone(), crc32c::crc32c(&std::fs::read(&path).expect("a readable file")));
        }
    }
    found
}

/// Verified traffic: that of this build's library, and streams between the commands of both builds.
struct Load {
    traffic: Traffic,
    streams: Vec<Stream>,
}

impl Load {
    const PLAN: (u64, u64) = (2, 2);

    async fn start(cluster: &Cluster, phase: &str, old: &Path) -> Self {
        let (senders, recipients) = Self::PLAN;
        let plan = Plan { senders, recipients, messages_each: 10, per_second: 50, ..Plan::default() };
        let (traffic, new) = (Traffic::start(cluster.addresses(), plan).await, Path::new(RESTANTE));
        let streams = [(false, old, new), (false, new, old), (true, old, new), (true, new, old)];
        let streams = streams.into_iter().enumerate();
        let streams = streams
            .map(|(n, (is_queue, from, to))| Stream::start(cluster, &format!("{phase}-{n}"), is_queue, from, to));
        Self { traffic, streams: streams.collect() }
    }

    fn wait_for_progress(&self) {
        let before: Vec<usize> = self.streams.iter().map(|stream| stream.received().len()).collect();
        self.traffic.wait_for_progress(50);
        for (stream, before) in self.streams.iter().zip(before) {
            wait_for(&format!("progress of {}", stream.name), || (stream.received().len() > before).then_some(()));
        }
    }

    /// Stops the traffic and checks it. Frees the library's names for the next phase.
    async fn finish(self, cluster: &Cluster, client: &Client) {
        self.streams.into_iter().for_each(|stream| stream.finish(cluster));
        self.traffic.finish().await;
        for name in (0..Self::PLAN.0).map(sender).chain((0..Self::PLAN.1).map(recipient)) {
            client.deregister(&name).await.expect("deregister");
        }
    }
}

/// One process sends the numbers 1, 2, 3 and so on to an inbox or a queue, and another receives them.
struct Stream {
    name: String,
    is_queue: bool,
    output: PathBuf,
    stop: Arc<AtomicBool>,
    /// Returns the last number.
    feeder: Option<JoinHandle<u64>>,
    sender: Child,
    receiver: Child,
}

impl Stream {
    fn start(cluster: &Cluster, name: &str, is_queue: bool, from: &Path, to: &Path) -> Self {
        let command = |program: &Path, arguments: &[&str]| -> Command {
            let mut command = restante_at(program);
            command.env("RESTANTE_SERVERS", cluster.addresses().join(",")).args(arguments);
            command.env("RESTANTE_TIMEOUT", format!("{}s", TIMEOUT.as_secs()));
            command
        };
        let [create, send, receive]: [&[&str]; 3] = match is_queue {
            true => [
                &["queue", "create", name],
                &["queue", "send", name, "--lines", "--key", "k"],
                &["work", name, "--", "sh", "-c", r#"echo "{\"payload\": \"$(cat)\"}""#],
            ],
            false => [&["register", name], &["send", "--to", name, "--lines"], &["consume", name, "--json"]],
        };
        run(&mut command(from, create)).ok();
        let output = cluster.directory().join(format!("{name}.jsonl"));
        let receiver = command(to, receive).stdout(File::create(&output).expect("a file")).spawn().expect("a receiver");
        let mut sender = command(from, send).stdin(Stdio::piped()).stdout(Stdio::null()).spawn().expect("a sender");
        let (mut input, stop) = (sender.stdin.take().expect("a pipe"), Arc::new(AtomicBool::new(false)));
        let stopped = stop.clone();
        let feeder = std::thread::spawn(move || {
            let mut last = 0;
            while !stopped.load(Ordering::Relaxed) {
                last += 1;
                writeln!(input, "{last}").expect("the sender runs");
                std::thread::sleep(Duration::from_millis(200));
            }
            last
        });
        Self { name: name.to_owned(), is_queue, output, stop, feeder: Some(feeder), sender, receiver }
    }

    fn received(&self) -> Vec<u64> {
        let text = std::fs::read_to_string(&self.output).expect("the output");
        let number = |line: &str| serde_json::from_str::<Value>(line).ok()?["payload"].as_str()?.parse().ok();
        text.lines().filter_map(number).collect()
    }

    /// Checks that every number was stored once and received once, in order.
    fn finish(mut self, cluster: &Cluster) {
        self.stop.store(true, Ordering::Relaxed);
        let last = self.feeder.take().expect("a feeder").join().expect("the sender takes its input");
        assert!(wait_for("the sender to exit", || self.sender.try_wait().unwrap()).success(), "{}", self.name);
        let kind = if self.is_queue { "queue" } else { "inbox" };
        let counters = wait_for("all acks", || {
            let counters = cluster.run(&[kind, "show", &self.name, "--json"]).json()["stats"]["counters"].clone();
            (counters["acked"] == counters["received"]).then_some(counters)
        });
        signal(self.receiver.id(), "TERM");
        wait_for("the receiver to exit", || self.receiver.try_wait().unwrap());
        assert_eq!(counters["received"], last, "{}", self.name);
        assert_eq!(self.received(), Vec::from_iter(1..=last), "{}", self.name);
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        for child in [&mut self.sender, &mut self.receiver] {
            drop(child.kill());
            drop(child.wait());
        }
    }
}
