//! Rolling upgrades: this build beside an earlier one, and the feature level.

mod features;
mod load;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use restante_client::{Client, ClusterQuota, Error, ErrorCode};
use restante_proto::request::command;
use restante_proto::request::operation::{Operation, Outcome};
use restante_proto::wire::client::{REQUEST_KIND, Reply, Request};
use restante_proto::wire::frame;
use restante_proto::{CLIENT_MAGIC, CLIENT_VERSIONS, FeatureLevel, Timestamp, VersionRange};
use serde_json::Value;

use self::features::{Features, admin_settings, secured};
use self::load::Load;
use crate::protocols::mqtt::client as mqtt;
use crate::support::raw::Raw;
use crate::support::traffic::client;
use crate::support::{Cluster, RESTANTE, restante_at, row, run, run_briefly, wait_for};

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
async fn operation_above_the_feature_level_is_rejected_until_it_rises() {
    let mut cluster = Cluster::prepare(1).with_arguments(&["--max-feature-level", "2"]);
    cluster.start_all();
    cluster.wait_for_leader();
    let mut raw = Raw::welcome(&cluster.address(0));
    raw.command(&Operation::TakeDigest.command(7), &[]);
    let error_code = ErrorCode::FeatureLevel { required: FeatureLevel::V0_3, current: FeatureLevel::SESSIONS };
    assert_eq!(next_reply(&mut raw), Reply::Rejected { request_id: Some(7), error_code });
    raw.register("alice", "a");

    cluster.stop(0);
    cluster.set_arguments(&[]);
    cluster.start_server(0);
    cluster.wait_until("the level to rise", |status| status["feature_level"] == FeatureLevel::SUPPORTED.0);
    let taken = client(&cluster.addresses(), None).await.operate(Operation::TakeDigest).await;
    assert!(matches!(taken, Ok(Outcome::DigestTaken { .. })), "{taken:?}");
}

#[test]
fn what_only_one_side_knows_is_rejected_on_an_open_connection() {
    let cluster = Cluster::start(1);
    cluster.wait_until("a verified index", |status| {
        cluster.run(&["queue", "create", "jobs"]).ok();
        row(status, "a")["verified_index"].is_u64()
    });
    let mut raw = Raw::silent(&cluster.address(0));
    let versions = VersionRange { min: 13, max: 13 };
    raw.write(&CLIENT_MAGIC);
    raw.request(&Request::Hello {
        versions,
        cluster: None,
        agent: "0.2.0".to_owned(),
        credentials: None,
        namespace: None,
    });
    assert!(matches!(next_reply(&mut raw), Reply::Welcome { .. }));

    // The indexes of `Command::Operate` and `Request::Query`, a request id, and a variant that no release has.
    for (kind, head) in [(command::KIND, (14u32, 7u128, 120u32)), (REQUEST_KIND, (9, 7, 120))] {
        let mut bytes = bytes::BytesMut::new();
        frame::put(&mut bytes, kind, &head, b"fields");
        raw.write(&bytes);
        let reply = next_reply(&mut raw);
        let Reply::Rejected { request_id: Some(7), error_code: ErrorCode::Version { supported, requested } } = reply
        else {
            panic!("{reply:?}");
        };
        assert_eq!((supported, requested.min), (CLIENT_VERSIONS, CLIENT_VERSIONS.max + 1));
    }

    raw.command(&Operation::TakeDigest.command(8), &[]);
    let error_code = ErrorCode::Version { supported: VersionRange { min: 14, max: 14 }, requested: versions };
    assert_eq!(next_reply(&mut raw), Reply::Rejected { request_id: Some(8), error_code });

    raw.request(&Request::Cluster { request_id: 9, digest: false });
    let Reply::Cluster { view, .. } = next_reply(&mut raw) else { panic!("no view") };
    assert_eq!(view.servers[0].details.as_ref().map(|it| it.verified_index), Some(None), "0.2.0 has no such field");
}

fn next_reply(raw: &mut Raw) -> Reply {
    raw.until("a reply", |reply, _| (!matches!(reply, Reply::Pong(_) | Reply::Servers { .. })).then(|| reply.clone()))
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an earlier build; run it with tests/upgrade/run"]
async fn rolling_upgrade_and_rollback_lose_and_duplicate_nothing() {
    let old = PathBuf::from(std::env::var_os("RESTANTE_OLD").expect("RESTANTE_OLD is the path of the earlier build"));
    let old = old.as_path();
    let new = Path::new(RESTANTE);
    let shared = tempfile::tempdir().expect("a directory");
    let [store, backup] = ["store", "backup"].map(|name| shared.path().join(name).display().to_string());
    let mut cluster = secured(3, &store);
    (0..3).for_each(|index| cluster.set_program(index, old));
    cluster.start_all();
    cluster.wait_for_leader();
    let client = Client::connect_with(admin_settings(&cluster)).await.expect("a connection");
    let mut features = Features::start(&cluster, old);
    let old_level = row(&cluster.wait_until_equal(), &cluster.name(0))["supported_feature_level"].clone();
    assert_ne!(old_level, FeatureLevel::SUPPORTED.0, "the earlier build must have a lower feature level");
    cluster.wait_until("the level of the old build", |status| status["feature_level"] == old_level);
    run(&mut cluster.restante_at(old, &["backup", &backup])).ok();
    // The client withholds this, because an old server would close the connection.
    let too_new = client.operate(Operation::TakeDigest).await;
    assert!(matches!(too_new, Err(Error::Rejected(ErrorCode::Version { .. }))), "{too_new:?}");

    eprintln!("== two of three servers are upgraded");
    let load = Load::start(&cluster, "mixed", old).await;
    for index in [0, 1] {
        restart(&mut cluster, index, new, &load);
        features.exercise(&cluster);
    }
    eprintln!("== a snapshot goes from the new build to the old one, and another back");
    transfer_snapshot(&mut cluster, &client, (0, 2), &load).await;
    transfer_snapshot(&mut cluster, &client, (2, 1), &load).await;
    load.finish(&cluster, &client).await;
    assert_eq!(features.compare_states(&cluster)["feature_level"], old_level);

    eprintln!("== the last server is upgraded, but holds the level");
    let load = Load::start(&cluster, "held", old).await;
    let held = ["--max-feature-level", &old_level.to_string()];
    cluster.set_arguments(&held);
    restart(&mut cluster, 2, new, &load);
    features.exercise(&cluster);
    cluster.set_arguments(&[]);
    eprintln!("== all servers are rolled back");
    for index in 0..3 {
        restart(&mut cluster, index, old, &load);
        features.exercise(&cluster);
    }
    load.finish(&cluster, &client).await;
    assert_eq!(features.compare_states(&cluster)["feature_level"], old_level);

    eprintln!("== all servers are upgraded, and the level rises");
    let load = Load::start(&cluster, "raised", old).await;
    (0..2).for_each(|index| restart(&mut cluster, index, new, &load));
    let before_raise = mark(&cluster, "before");
    restart(&mut cluster, 2, new, &load);
    cluster.wait_until("the level to rise", |status| status["feature_level"] == FeatureLevel::SUPPORTED.0);
    let after_raise = mark(&cluster, "after");
    features.exercise(&cluster);
    eprintln!("== the servers compare their states under traffic");
    cluster.wait_until("verified hashes", |status| {
        (0..3).all(|it| row(status, &cluster.name(it))["verified_index"].is_u64())
    });
    for (program, text) in [(new, "the states of a, b, c are equal"), (old, "STATE DIGEST")] {
        wait_for(text, || {
            run(&mut cluster.restante_at(program, &["status", "--digest"])).stdout.contains(text).then_some(())
        });
    }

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
    load.finish(&cluster, &client).await;
    features.finish(&cluster);
    let status = features.compare_states(&cluster);
    assert!(
        (0..3)
            .all(|index| !cluster.data(index).join("quarantine").exists() && !cluster.log(index).contains("diverged"))
    );
    wait_for("the continuous backup", || {
        let listing = run(restante_at(new).args(["object-store", "list", "--json", "--object-store", &store])).json();
        let reached = listing["clusters"][0]["restorable"].as_array()?.last()?["to_index"].as_u64();
        (reached >= row(&status, "a")["applied_index"].as_u64()).then_some(())
    });
    cluster.kill_all();

    let id = status["cluster"].as_str().expect("the cluster's id");
    let at = |time| ["--cluster-id", id, "--at", time];
    let newest = Value::from(FeatureLevel::SUPPORTED.0);
    for (what, program, source, level, marks) in [
        ("the backup of the old build", new, &[&*backup][..], &old_level, ""),
        ("the time before the raise", new, &at(&before_raise), &old_level, "before"),
        ("the time before the raise, with the old build", old, &at(&before_raise), &old_level, "before"),
        ("the time after the raise", new, &at(&after_raise), &newest, "before after"),
    ] {
        eprintln!("== {what} is restored");
        let mut restored = secured(1, &store);
        run(restante_at(program)
            .args(["restore", "--object-store", &store])
            .args(source)
            .arg("--data")
            .arg(restored.data(0)))
        .ok();
        restored.set_program(0, program);
        restored.set_arguments(&held);
        restored.start_all();
        restored.wait_for_leader();
        assert_eq!(restored.status().expect("a status")["feature_level"], *level);
        features.check_stored(&restored);
        let peeked = restored.run(&["queue", "peek", "marks"]).ok();
        assert_eq!(Vec::from_iter(["before", "after"].into_iter().filter(|it| peeked.contains(it))).join(" "), marks);

        restored.stop(0);
        restored.set_program(0, new);
        restored.set_arguments(&[]);
        restored.start_all();
        restored.wait_until("the level to rise", |status| status["feature_level"] == newest);
        features.check_stored(&restored);
    }
}

/// Sends `text` to the queue `marks`, and returns a time after that in RFC 3339.
fn mark(cluster: &Cluster, text: &str) -> String {
    cluster.run(&["queue", "send", "marks", text]).ok();
    // The cluster's time may be slightly ahead of this clock.
    let time = restante_runtime::unix_millis() + 200;
    wait_for("the time to pass", || (restante_runtime::unix_millis() > time + 200).then_some(()));
    Timestamp(time).to_string()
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
    let name = cluster.name(index);
    let leader = cluster.name(cluster.wait_for_leader());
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
