//! This build in one cluster with the previous release. `tests/upgrade/run` provides its build.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use restante_client::{Client, Error, ErrorCode, QueueOptions};
use restante_proto::request::operation::Operation;
use restante_proto::routing::RoutingChange;
use restante_proto::{FeatureLevel, Release, Sequence, Timestamp};
use serde_json::Value;

use super::features::{Features, admin_settings, secured};
use super::load::Load;
use crate::support::{Cluster, RESTANTE, restante_at, row, run, run_briefly, wait_for};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an earlier build; run it with tests/upgrade/run"]
async fn rolling_upgrade_and_rollback_lose_and_duplicate_nothing() {
    upgrade_and_roll_back(&Build::from_variable("RESTANTE_OLD")).await;
}

/// An executable, and how it runs as a server.
#[derive(Clone)]
struct Build {
    program: PathBuf,
    /// The highest feature level that the executable has.
    supported: FeatureLevel,
    /// The value of `--max-feature-level`.
    max_level: Option<FeatureLevel>,
}

impl Build {
    fn current() -> Self {
        Self { program: RESTANTE.into(), supported: FeatureLevel::SUPPORTED, max_level: None }
    }

    /// Takes the path from an environment variable, and starts a server to learn the level that it supports.
    fn from_variable(name: &str) -> Self {
        let program = std::env::var_os(name).unwrap_or_else(|| panic!("{name} is not set; use tests/upgrade/run"));
        let program = PathBuf::from(program);
        let mut cluster = Cluster::prepare(1);
        cluster.set_program(0, &program);
        cluster.start_all();
        let level = |status: &Value| status["servers"][0]["supported_feature_level"].clone();
        let status = cluster.wait_until("the supported level", |status| level(status).is_u64());
        let supported = serde_json::from_value(level(&status)).expect("a feature level");
        Self { program, supported, max_level: None }
    }

    fn held_at(&self, level: FeatureLevel) -> Self {
        Self { max_level: Some(level), ..self.clone() }
    }

    /// Chooses this build for the server that starts next.
    fn select(&self, cluster: &mut Cluster, index: usize) {
        cluster.set_program(index, &self.program);
        match self.max_level {
            Some(level) => cluster.set_arguments(&["--max-feature-level", &level.to_string()]),
            None => cluster.set_arguments(&[]),
        }
    }

    fn start(&self, cluster: &mut Cluster, index: usize) {
        self.select(cluster, index);
        cluster.start_server(index);
    }
}

/// An operation that no release before the newest knows, if that has added one. It must have no form in the previous release,
/// which the client would send instead.
fn newest_operation() -> Option<Operation> {
    match Release::NEWEST {
        Release::V0_2 | Release::V0_3 | Release::V0_4 => None,
        Release::V0_5 => {
            let change = RoutingChange::AnnounceAcks { up_to: Sequence(0), acks: Vec::new() };
            Some(Operation::Routing { connection: None, change: Box::new(change) })
        }
    }
}

/// Rolls a cluster from `old` to this build, back, and forward again, and then restores its backups.
///
/// `old` creates the cluster and the backup file, and its CLI is the old client throughout.
async fn upgrade_and_roll_back(old: &Build) {
    let new = &Build::current();
    let old_level = old.supported;
    let held = &new.held_at(old_level);
    let old_cli = old.program.as_path();
    let shared = tempfile::tempdir().expect("a directory");
    let [store, backup] = ["store", "backup"].map(|name| shared.path().join(name).display().to_string());
    let mut cluster = secured(3, &store);
    (0..3).for_each(|index| old.start(&mut cluster, index));
    cluster.wait_for_leader();
    cluster.wait_until("the level of the old build", |status| status["feature_level"] == old_level.0);
    let client = Client::connect_with(admin_settings(&cluster)).await.expect("a connection");
    let mut features = Features::start(&cluster, old_cli);
    features.compare_states(&cluster);
    run(&mut cluster.restante_at(old_cli, &["backup", &backup])).ok();
    if old.supported < new.supported
        && let Some(operation) = newest_operation()
    {
        // The client withholds this, because the old server would close the connection.
        let too_new = client.operate(operation).await;
        assert!(matches!(too_new, Err(Error::Rejected(ErrorCode::Version { .. }))), "{too_new:?}");
    }
    let subscriber = client.queue("subscriber");
    subscriber.create(QueueOptions::new()).await.expect("a queue");
    subscriber.subscribe("unused.>", None).await.expect("a subscription in the form that the old server knows");
    subscriber.delete().await.expect("a deletion");

    let load = Load::start(&cluster, "mixed", old_cli).await;
    eprintln!("== two of three servers are upgraded");
    for index in [0, 1] {
        restart(&mut cluster, index, new, &load);
        features.exercise(&cluster);
    }
    eprintln!("== each build wins an election with the other's vote");
    elect(&mut cluster, (0, new), 1, 2, &load);
    elect(&mut cluster, (0, new), 2, 1, &load);
    eprintln!("== a snapshot goes from the new build to the old one, and another back");
    transfer_snapshot(&mut cluster, &client, (0, 2), old, &load).await;
    features.exercise(&cluster);
    transfer_snapshot(&mut cluster, &client, (2, 1), new, &load).await;
    features.exercise(&cluster);
    load.finish(&cluster, &client).await;
    assert_eq!(features.compare_states(&cluster)["feature_level"], old_level.0);

    eprintln!("== the last server is upgraded, but holds the level");
    let load = Load::start(&cluster, "held", old_cli).await;
    restart(&mut cluster, 2, held, &load);
    features.exercise(&cluster);
    eprintln!("== all servers are rolled back");
    for index in 0..3 {
        restart(&mut cluster, index, old, &load);
        features.exercise(&cluster);
    }
    load.finish(&cluster, &client).await;
    assert_eq!(features.compare_states(&cluster)["feature_level"], old_level.0);

    eprintln!("== all servers are upgraded, and the level goes from {old_level} to {}", new.supported);
    let load = Load::start(&cluster, "raised", old_cli).await;
    (0..2).for_each(|index| restart(&mut cluster, index, new, &load));
    let before_upgrade = mark(&cluster, "before");
    restart(&mut cluster, 2, new, &load);
    cluster.wait_until("the newest level", |status| status["feature_level"] == new.supported.0);
    let after_upgrade = mark(&cluster, "after");
    features.exercise(&cluster);
    eprintln!("== the servers compare their states under traffic");
    cluster.wait_until("verified hashes", |status| {
        (0..3).all(|it| row(status, &cluster.name(it))["verified_index"].is_u64())
    });
    for (program, text) in [(new.program.as_path(), "the states of a, b, c are equal"), (old_cli, "STATE DIGEST")] {
        wait_for(text, || {
            run(&mut cluster.restante_at(program, &["status", "--digest"])).stdout.contains(text).then_some(())
        });
    }

    if old.supported < new.supported {
        eprintln!("== the old build refuses to run");
        check_refuses_to_start(&mut cluster, 2, old);
    } else {
        eprintln!("== the old build still runs, because it supports the level");
        restart(&mut cluster, 2, &old.held_at(new.supported), &load);
        features.exercise(&cluster);
    }
    load.finish(&cluster, &client).await;
    features.finish(&cluster);
    let status = features.compare_states(&cluster);
    assert!(
        (0..3)
            .all(|index| !cluster.data(index).join("quarantine").exists() && !cluster.log(index).contains("diverged"))
    );
    wait_for("the continuous backup", || {
        let list = ["object-store", "list", "--json", "--object-store", &store];
        let listing = run(restante_at(&new.program).args(list)).json();
        let reached = listing["clusters"][0]["restorable"].as_array()?.last()?["to_index"].as_u64();
        (reached >= row(&status, "a")["applied_index"].as_u64()).then_some(())
    });
    cluster.kill_all();

    let id = status["cluster"].as_str().expect("the cluster's id");
    let at = |time| ["--cluster-id", id, "--at", time];
    for (what, build, source, level, marks) in [
        ("the backup of the old build", held, &[&*backup][..], old_level, ""),
        ("the time before the last upgrade", held, &at(&before_upgrade), old_level, "before"),
        ("the time before the last upgrade, with the old build", old, &at(&before_upgrade), old_level, "before"),
        ("the time after the last upgrade", held, &at(&after_upgrade), new.supported, "before after"),
    ] {
        eprintln!("== {what} is restored");
        let mut restored = secured(1, &store);
        run(restante_at(&build.program)
            .args(["restore", "--object-store", &store])
            .args(source)
            .arg("--data")
            .arg(restored.data(0)))
        .ok();
        build.start(&mut restored, 0);
        restored.wait_for_leader();
        assert_eq!(restored.status().expect("a status")["feature_level"], level.0);
        features.check_stored(&restored);
        let peeked = restored.run(&["queue", "peek", "marks"]).ok();
        assert_eq!(Vec::from_iter(["before", "after"].into_iter().filter(|it| peeked.contains(it))).join(" "), marks);

        restored.stop(0);
        new.start(&mut restored, 0);
        restored.wait_until("the newest level", |status| status["feature_level"] == new.supported.0);
        features.check_stored(&restored);
    }
}

/// Checks that `old` exits at a level that it does not support and leaves the server's data intact for this build.
fn check_refuses_to_start(cluster: &mut Cluster, index: usize, old: &Build) {
    wait_until_caught_up(cluster, index);
    assert!(cluster.stop(index).success());
    let files_before = files(&cluster.data(index));
    old.select(cluster, index);
    run_briefly(&mut cluster.serve(index)).fails(7, "the cluster is at feature level");
    let files_after = files(&cluster.data(index));
    for (path, checksum) in &files_before {
        // Any start records its boot in the log and marks the index as open, before it can read the level.
        let is_opened = path.ends_with("state.redb") || path.parent().is_some_and(|parent| parent.ends_with("log"));
        let after = files_after.get(path);
        assert!(after == Some(checksum) || (is_opened && after.is_some()), "the old build has changed {path:?}");
    }
    Build::current().start(cluster, index);
    wait_until_caught_up(cluster, index);
}

/// Sends `text` to the queue `marks`, and returns a time after that in RFC 3339.
fn mark(cluster: &Cluster, text: &str) -> String {
    cluster.run(&["queue", "send", "marks", text]).ok();
    // The cluster's time may be slightly ahead of this clock.
    let time = restante_runtime::unix_millis() + 200;
    wait_for("the time to pass", || (restante_runtime::unix_millis() > time + 200).then_some(()));
    Timestamp(time).to_string()
}

/// Restarts a server from `build`, as the upgrade guide says to.
fn restart(cluster: &mut Cluster, index: usize, build: &Build, load: &Load) {
    let name = cluster.name(index);
    retry(cluster, &["server", "drain", &name]);
    assert!(cluster.stop(index).success(), "{}", cluster.log(index));
    build.start(cluster, index);
    retry(cluster, &["server", "undrain", &name]);
    wait_until_caught_up(cluster, index);
    load.wait_for_progress();
}

/// Repeats an administrative command that is rejected while servers catch up.
fn retry(cluster: &Cluster, arguments: &[&str]) {
    wait_for(&arguments.join(" "), || (cluster.run(arguments).code == 0).then_some(()));
}

fn wait_until_caught_up(cluster: &Cluster, index: usize) {
    let name = cluster.name(index);
    let leader = cluster.name(cluster.wait_for_leader());
    let applied = |status: &Value, name: &str| row(status, name)["applied_index"].as_u64();
    let target =
        applied(&cluster.wait_until("the leader's index", |status| applied(status, &leader).is_some()), &leader);
    cluster.wait_until("a server to catch up", |status| {
        row(status, &name)["ready"] == true && applied(status, &name) >= target
    });
}

/// Makes the server `killed` the leader and kills it, so that `winner` needs the vote of `voter`. Then restarts it from `build`.
fn elect(cluster: &mut Cluster, (killed, build): (usize, &Build), winner: usize, voter: usize, load: &Load) {
    retry(cluster, &["server", "transfer", &cluster.name(killed)]);
    // A drained server votes, but leads only if no other one can.
    retry(cluster, &["server", "drain", &cluster.name(voter)]);
    load.wait_for_progress();
    cluster.kill(killed);
    wait_for("the election", || (cluster.wait_for_leader() == winner).then_some(()));
    load.wait_for_progress();
    build.start(cluster, killed);
    retry(cluster, &["server", "undrain", &cluster.name(voter)]);
    wait_until_caught_up(cluster, killed);
}

/// Kills the server `to`, and keeps it down until the others have written checkpoints and truncated the entries that it
/// lacks. Restarted from `build`, it can catch up only by a snapshot from the leader `from`.
async fn transfer_snapshot(
    cluster: &mut Cluster,
    client: &Client,
    (from, to): (usize, usize),
    build: &Build,
    load: &Load,
) {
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
    build.start(cluster, to);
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
