//! Disaster recovery after losing a majority: the surviving data directories are turned into a backup, without being
//! modified, and restored as a new cluster.

use std::collections::BTreeMap;
use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use restante_client::Client;
use restante_proto::Offset;

use crate::support::mail::{registered, single_server, take};
use crate::support::traffic::{client, name, within};
use crate::support::{Cluster, Ran, run, wait_for};

/// Modification time and content of each file, by relative path.
type Files = BTreeMap<PathBuf, (SystemTime, Vec<u8>)>;

fn files(top: &Path) -> Files {
    fn collect(top: &Path, directory: &Path, into: &mut Files) {
        for entry in fs::read_dir(directory).expect("a directory") {
            let path = entry.expect("an entry").path();
            if path.is_dir() {
                collect(top, &path, into);
            } else {
                let changed = fs::metadata(&path).and_then(|file| file.modified()).expect("a time");
                let name = path.strip_prefix(top).expect("path is under the root").to_owned();
                into.insert(name, (changed, fs::read(&path).expect("a file")));
            }
        }
    }
    let mut all = Files::new();
    collect(top, top, &mut all);
    all
}

fn copy(files: &Files, to: &Path) {
    for (name, (_, bytes)) in files {
        let path = to.join(name);
        fs::create_dir_all(path.parent().expect("parent directory")).expect("a directory");
        fs::write(path, bytes).expect("a file");
    }
}

/// Copies `files` to `to`, flipping a bit of `message` in the WAL.
fn copy_with_corruption(files: &Files, message: &str, to: &Path) {
    let mut files = files.clone();
    let place = files.iter().find_map(|(name, (_, bytes))| {
        let found = bytes.windows(message.len()).position(|part| part == message.as_bytes());
        found.filter(|_| name.starts_with("log")).map(|at| (name.clone(), at))
    });
    let (name, at) = place.expect("message is in the WAL");
    files.get_mut(&name).expect("a file").1[at] ^= 4;
    copy(&files, to);
}

/// Runs an offline backup from the given data directories.
fn rescue(cluster: &Cluster, file: &Path, from: &[&Path], more: &[&str]) -> Ran {
    let mut command = cluster.restante(&["backup", "--json"]);
    command.arg(file).args(more);
    for directory in from {
        command.arg("--from").arg(directory);
    }
    run(&mut command)
}

/// A payload of about 10 kB.
fn payload(number: u64) -> Vec<u8> {
    format!("message {number} ").repeat(900).into_bytes()
}

/// Sends from alice to bob, and records the acked payloads by offset.
async fn send(client: &Client, numbers: Range<u64>, accepted: &mut BTreeMap<u64, Vec<u8>>) {
    let producer = client.open_producer(&name("alice")).await.expect("open producer");
    let mut acks = Vec::new();
    for number in numbers {
        acks.push((number, producer.send(&name("bob"), payload(number)).await.expect("send")));
    }
    for (number, ack) in acks {
        let ack = within("a ack", ack).await.expect("send is accepted");
        accepted.insert(ack.offset.0, payload(number));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn backup_from_one_survivor_restores_all_acked_messages() {
    let mut old = Cluster::prepare(3).with_arguments(&["--memory-limit", "64MiB"]);
    old.start_all();
    old.wait_for_leader();
    let operator = registered(&old, &["alice", "bob"]).await;
    let mut accepted = BTreeMap::new();
    send(&operator, 0..400, &mut accepted).await;
    // Wait for a checkpoint, so that later changes exist only in the WAL.
    wait_for("a checkpoint", || {
        let files = fs::read_dir(old.data(2).join("checkpoint")).ok()?.flatten();
        let files = files.filter(|file| file.file_name() != "ballast").filter_map(|file| file.metadata().ok());
        (files.map(|file| file.len()).sum::<u64>() > 4 << 20).then_some(())
    });
    let mut consumer = operator.consume(&name("bob"), 64).await.expect("attach consumer");
    take(&mut consumer, 30).await;
    consumer.ack_up_to(Offset(30));
    consumer.flush().await.expect("acks become durable");
    accepted.retain(|offset, _| *offset > 30);
    send(&operator, 400..450, &mut accepted).await;
    // A publish ack needs only two servers, so wait until the third has everything too.
    old.wait_until_equal();
    old.kill_all();
    for lost in [0, 1] {
        fs::remove_dir_all(old.data(lost)).expect("remove data directory");
    }

    let left = old.data(2);
    let before = files(&left);
    let file = old.directory().join("rescued.restante");
    let saved = rescue(&old, &file, &[&left], &[]).json();
    assert!(files(&left) == before, "the source directory was modified");
    assert!(!old.directory().join("rescued.restante.part").exists(), "only the whole file is left");
    assert_eq!(saved["backlog"], accepted.len(), "{saved}");
    assert_eq!((saved["voters"].as_u64(), saved["voters_present"].as_u64()), (Some(3), Some(1)), "{saved}");
    assert_eq!(saved["complete"], false, "the others may have had more: {saved}");
    assert_eq!(saved["from"][0]["last_index"], saved["applied_index"], "{saved}");

    let mut new = Cluster::prepare(3);
    let file = file.display().to_string();
    let data = new.directory().display().to_string();
    new.run(&["restore", &file, "--for", "a,b,c", "--data", &data]).ok();
    new.start_all();
    new.wait_for_leader();
    let reader = client(&new.addresses(), None).await;
    let mut consumer = reader.consume(&name("bob"), 1000).await.expect("attach consumer");
    let got = take(&mut consumer, accepted.len()).await;
    let got: Vec<_> = got.into_iter().map(|delivery| (delivery.offset.0, delivery.payload.to_vec())).collect();
    assert!(got == accepted.into_iter().collect::<Vec<_>>(), "each once, in order, and as it was sent");
    // The next message is a new one, so there were no duplicates.
    send(&reader, 1000..1001, &mut BTreeMap::new()).await;
    assert_eq!(take(&mut consumer, 1).await[0].payload, payload(1000));
}

#[tokio::test(flavor = "multi_thread")]
async fn most_advanced_survivor_is_used() {
    let mut cluster = Cluster::start(3);
    let operator = registered(&cluster, &["alice", "bob"]).await;
    let mut accepted = BTreeMap::new();
    send(&operator, 0..10, &mut accepted).await;
    cluster.wait_until_equal();
    cluster.kill(2);
    send(&operator, 10..30, &mut accepted).await;
    cluster.kill_all();
    fs::remove_dir_all(cluster.data(0)).expect("remove data directory");
    let ahead = cluster.data(1);
    let behind = cluster.data(2);
    let file = |name: &str| cluster.directory().join(name);

    let saved = rescue(&cluster, &file("both"), &[&behind, &ahead], &[]).json();
    assert_eq!((saved["server"].as_str(), saved["backlog"].as_u64()), (Some("b"), Some(30)), "{saved}");
    let taken = [0_usize, 1].map(|at| saved["from"][at]["selected"].as_bool());
    assert_eq!(taken, [Some(false), Some(true)], "{saved}");
    assert_eq!(saved["complete"], true, "they are a majority: {saved}");
    let saved = rescue(&cluster, &file("one"), &[&behind], &[]).json();
    assert_eq!((saved["server"].as_str(), saved["backlog"].as_u64()), (Some("c"), Some(10)), "{saved}");
    assert_eq!(saved["complete"], false, "{saved}");
}

#[test]
fn offline_backup_rejects_bad_directories_and_salvages_damaged_ones() {
    let mut cluster = single_server(&[]);
    let top = cluster.directory().to_owned();
    let data = cluster.data(0);
    let at = |name: &str| top.join(name);
    let send = |message: &str| cluster.run(&["send", "--from", "alice", "--to", "alice", message]).ok();
    cluster.run(&["register", "alice"]).ok();
    // It is too large to be stored inline, so there is a message segment.
    let first = format!("the first message{}", "!".repeat(1024));
    send(&first);
    // An online backup forces a checkpoint.
    cluster.run(&["backup", &at("first").display().to_string()]).ok();
    send("the second message");
    send("the third message");
    rescue(&cluster, &at("none"), &[&data], &[]).fails(6, "in use by a running server");
    cluster.kill(0);
    let unreachable = ["backup", "none", "--timeout", "300ms"];
    run(cluster.restante(&unreachable).current_dir(&top)).fails(4, "--from DATA_DIR");

    let before = files(&data);
    rescue(&cluster, &data.join("none"), &[&data], &[]).fails(2, "inside the source directory");
    rescue(&cluster, &at("first"), &[&data], &[]).fails(2, "will not be overwritten");
    rescue(&cluster, &at("none"), &[&at("nowhere")], &[]).fails(2, "No such file or directory");
    assert!(!at("nowhere").exists());
    fs::create_dir(at("other")).expect("a directory");
    rescue(&cluster, &at("none"), &[&at("other")], &[]).fails(7, "belongs to no cluster");
    fs::write(at("other/holiday.jpg"), "").expect("a file");
    rescue(&cluster, &at("none"), &[&at("other")], &[]).fails(2, "it contains holiday.jpg");

    // A damaged WAL yields everything before the damage, and also what follows if the checkpoint covers the damaged
    // entry.
    for (message, backlog) in [("the third message", 2), ("the second message", 1), ("the first message", 3)] {
        let log = at(message);
        copy_with_corruption(&before, message, &log);
        rescue(&cluster, &at("none"), &[&log], &[]).fails(7, "--allow-damaged");
        let saved = rescue(&cluster, &at(&format!("without {message}")), &[&log], &["--allow-damaged"]).json();
        assert_eq!((saved["backlog"].as_u64(), saved["complete"].as_bool()), (Some(backlog), Some(false)), "{saved}");
        assert!(saved["from"][0]["damage"].as_str().is_some_and(|why| why.contains("the WAL is damaged")), "{saved}");
    }

    // An untruncated WAL suffices without the checkpoint or the manifest. Quarantined directories have no lock file.
    copy(&before, &at("checkpoint"));
    let state = Path::new("checkpoint/state.redb");
    let half = &before[state].1[..before[state].1.len() / 2];
    fs::write(at("checkpoint").join(state), half).expect("a file");
    fs::write(at("checkpoint/manifest"), "not as it was written").expect("a file");
    fs::remove_file(at("checkpoint/lock")).expect("a file");
    fs::write(at("checkpoint/reason.txt"), "a test\n").expect("a file");
    let saved = rescue(&cluster, &at("without checkpoint"), &[&at("checkpoint")], &[]).json();
    assert_eq!((saved["backlog"].as_u64(), saved["complete"].as_bool()), (Some(3), Some(true)), "{saved}");

    // It also replaces what is corrupt in a message segment or in the sorted files.
    for extension in ["msg", "sst"] {
        let mut corrupt = before.clone();
        let damaged = corrupt.iter_mut().filter(|(name, _)| name.extension().is_some_and(|found| found == extension));
        assert!(damaged.map(|(_, (_, bytes))| bytes[0] ^= 4).count() > 0, "no file ends in {extension}");
        copy(&corrupt, &at(extension));
        let saved = rescue(&cluster, &at(&format!("without {extension}")), &[&at(extension)], &[]).json();
        assert_eq!((saved["backlog"].as_u64(), saved["complete"].as_bool()), (Some(3), Some(true)), "{saved}");
    }

    assert!(!at("none").exists() && !at("none.part").exists(), "failed backups leave no file");
    assert!(files(&data) == before);
    cluster.start_server(0);
    cluster.wait_for_leader();
    let consumed = cluster.run(&["consume", "alice", "--count", "3"]).ok();
    let consumed: Vec<&str> = consumed.lines().filter_map(|line| line.rsplit(": ").next()).collect();
    assert_eq!(consumed, [&first, "the second message", "the third message"]);
}
