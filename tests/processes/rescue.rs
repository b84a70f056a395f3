//! A majority of the servers is lost for good: what the others had becomes a backup, and with that a new cluster. What
//! is left of a server stays as it is.

use std::collections::BTreeMap;
use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use restante_client::Client;
use restante_proto::Position;

use crate::support::mail::{alone, registered, take};
use crate::support::traffic::{client, name, within};
use crate::support::{Cluster, Ran, run, wait_for};

/// Files by their paths below a directory: when each was changed, and what is in it.
type Files = BTreeMap<PathBuf, (SystemTime, Vec<u8>)>;

fn files(top: &Path) -> Files {
    fn collect(top: &Path, directory: &Path, into: &mut Files) {
        for entry in fs::read_dir(directory).expect("a directory") {
            let path = entry.expect("an entry").path();
            if path.is_dir() {
                collect(top, &path, into);
            } else {
                let changed = fs::metadata(&path).and_then(|file| file.modified()).expect("a time");
                let name = path.strip_prefix(top).expect("it is below").to_owned();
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
        fs::create_dir_all(path.parent().expect("it is in one")).expect("a directory");
        fs::write(path, bytes).expect("a file");
    }
}

/// A copy of these files in which a message in the log has another byte.
fn with_another_byte(files: &Files, message: &str, to: &Path) {
    let mut files = files.clone();
    let place = files.iter().find_map(|(name, (_, bytes))| {
        let found = bytes.windows(message.len()).position(|part| part == message.as_bytes());
        found.filter(|_| name.starts_with("log")).map(|at| (name.clone(), at))
    });
    let (name, at) = place.expect("it is in the log");
    files.get_mut(&name).expect("a file").1[at] ^= 4;
    copy(&files, to);
}

/// Makes a backup out of what is left of some servers.
fn rescue(cluster: &Cluster, file: &Path, from: &[&Path], more: &[&str]) -> Ran {
    let mut command = cluster.restante(&["backup", "--json"]);
    command.arg(file).args(more);
    for directory in from {
        command.arg("--from").arg(directory);
    }
    run(&mut command)
}

/// Several thousand bytes.
fn body(number: u64) -> Vec<u8> {
    format!("message {number} ").repeat(900).into_bytes()
}

/// Sends from alice to bob, and writes down what got a receipt, by its position.
async fn send(client: &Client, numbers: Range<u64>, accepted: &mut BTreeMap<u64, Vec<u8>>) {
    let stream = client.open_stream(&name("alice")).await.expect("it can open a stream");
    let mut receipts = Vec::new();
    for number in numbers {
        receipts.push((number, stream.send(&name("bob"), body(number)).await.expect("it can be handed in")));
    }
    for (number, receipt) in receipts {
        let receipt = within("a receipt", receipt).await.expect("it is accepted");
        accepted.insert(receipt.position.0, body(number));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn what_one_of_three_had_becomes_a_cluster_that_has_everything_with_a_receipt() {
    let mut old = Cluster::prepare(3).with_arguments(&["--body-memory", "64KiB"]);
    old.start_all();
    old.wait_for_leader();
    let operator = registered(&old, &["alice", "bob"]).await;
    let mut accepted = BTreeMap::new();
    send(&operator, 0..400, &mut accepted).await;
    // That is to be in the checkpoint, and what follows in the log only.
    let checkpoint = old.data(2).join("checkpoint/state.redb");
    wait_for("a checkpoint", || fs::metadata(&checkpoint).ok().filter(|file| file.len() > 4 << 20));
    let mut inbox = operator.listen(&name("bob"), 64).await.expect("it can listen");
    take(&mut inbox, 30).await;
    inbox.acknowledge(Position(30));
    inbox.flush().await.expect("acknowledgements become durable");
    accepted.retain(|position, _| *position > 30);
    send(&operator, 400..450, &mut accepted).await;
    // Two of three are enough for a receipt. The third is to have everything as well.
    old.wait_until_equal();
    old.kill_all();
    for lost in [0, 1] {
        fs::remove_dir_all(old.data(lost)).expect("its data");
    }

    let left = old.data(2);
    let before = files(&left);
    let file = old.directory().join("rescued.restante");
    let saved = rescue(&old, &file, &[&left], &[]).json();
    assert!(files(&left) == before, "not a byte of it changes, and nothing is added");
    assert!(!old.directory().join("rescued.restante.part").exists(), "only the whole file is left");
    assert_eq!(saved["waiting"], accepted.len(), "{saved}");
    assert_eq!((saved["voters"].as_u64(), saved["voters_here"].as_u64()), (Some(3), Some(1)), "{saved}");
    assert_eq!(saved["complete"], false, "the others may have had more: {saved}");
    assert_eq!(saved["from"][0]["last_index"], saved["applied_index"], "{saved}");

    let mut new = Cluster::prepare(3);
    let (file, data) = (file.display().to_string(), new.directory().display().to_string());
    new.run(&["restore", &file, "--for", "a,b,c", "--data", &data]).ok();
    new.start_all();
    new.wait_for_leader();
    let reader = client(&new.addresses(), None).await;
    let mut inbox = reader.listen(&name("bob"), 1000).await.expect("it can listen");
    let got = take(&mut inbox, accepted.len()).await;
    let got: Vec<_> = got.into_iter().map(|delivery| (delivery.position.0, delivery.body.to_vec())).collect();
    assert!(got == accepted.into_iter().collect::<Vec<_>>(), "each once, in order, and as it was sent");
    // Nothing else waits behind it.
    send(&reader, 1000..1001, &mut BTreeMap::new()).await;
    assert_eq!(take(&mut inbox, 1).await[0].body, body(1000));
}

#[tokio::test(flavor = "multi_thread")]
async fn of_two_that_are_left_the_one_that_is_further_is_taken() {
    let mut cluster = Cluster::start(3);
    let operator = registered(&cluster, &["alice", "bob"]).await;
    let mut accepted = BTreeMap::new();
    send(&operator, 0..10, &mut accepted).await;
    cluster.wait_until_equal();
    cluster.kill(2);
    send(&operator, 10..30, &mut accepted).await;
    cluster.kill_all();
    fs::remove_dir_all(cluster.data(0)).expect("its data");
    let (ahead, behind) = (cluster.data(1), cluster.data(2));
    let file = |name: &str| cluster.directory().join(name);

    let saved = rescue(&cluster, &file("both"), &[&behind, &ahead], &[]).json();
    assert_eq!((saved["server"].as_str(), saved["waiting"].as_u64()), (Some("b"), Some(30)), "{saved}");
    let taken = [0_usize, 1].map(|at| saved["from"][at]["taken"].as_bool());
    assert_eq!(taken, [Some(false), Some(true)], "{saved}");
    assert_eq!(saved["complete"], true, "they are a majority: {saved}");
    let saved = rescue(&cluster, &file("one"), &[&behind], &[]).json();
    assert_eq!((saved["server"].as_str(), saved["waiting"].as_u64()), (Some("c"), Some(10)), "{saved}");
    assert_eq!(saved["complete"], false, "{saved}");
}

#[test]
fn what_is_in_use_or_no_servers_is_refused_and_what_is_damaged_gives_what_it_can() {
    let mut cluster = alone(&[]);
    let (top, data) = (cluster.directory().to_owned(), cluster.data(0));
    let at = |name: &str| top.join(name);
    let send = |message: &str| cluster.run(&["send", "--from", "alice", "--to", "alice", message]).ok();
    cluster.run(&["register", "alice"]).ok();
    send("the first message");
    // For that, the state is written to the checkpoint.
    cluster.run(&["backup", &at("first").display().to_string()]).ok();
    send("the second message");
    send("the third message");
    rescue(&cluster, &at("none"), &[&data], &[]).fails(6, "a server runs with");
    cluster.kill(0);
    let in_vain = ["backup", "none", "--timeout", "300ms"];
    run(cluster.restante(&in_vain).current_dir(&top)).fails(4, "--from DATA_DIR");

    let before = files(&data);
    rescue(&cluster, &data.join("none"), &[&data], &[]).fails(2, "is to stay as it is");
    rescue(&cluster, &at("first"), &[&data], &[]).fails(2, "a backup overwrites nothing");
    rescue(&cluster, &at("none"), &[&at("nowhere")], &[]).fails(2, "No such file or directory");
    assert!(!at("nowhere").exists());
    fs::create_dir(at("other")).expect("a directory");
    rescue(&cluster, &at("none"), &[&at("other")], &[]).fails(7, "belongs to no cluster");
    fs::write(at("other/holiday.jpg"), "").expect("a file");
    rescue(&cluster, &at("none"), &[&at("other")], &[]).fails(2, "there is holiday.jpg in it");

    // Of a damaged log there is everything before the damage, and what is behind it if the checkpoint has the rest.
    for (message, waiting) in [("the third message", 2), ("the second message", 1), ("the first message", 3)] {
        let log = at(message);
        with_another_byte(&before, message, &log);
        rescue(&cluster, &at("none"), &[&log], &[]).fails(7, "--damaged");
        let saved = rescue(&cluster, &at(&format!("without {message}")), &[&log], &["--damaged"]).json();
        assert_eq!((saved["waiting"].as_u64(), saved["complete"].as_bool()), (Some(waiting), Some(false)), "{saved}");
        assert!(saved["from"][0]["damage"].as_str().is_some_and(|why| why.contains("the log is damaged")), "{saved}");
    }

    // A log that was never cleaned has everything without the checkpoint. Nothing of the manifest is needed. What was set
    // aside has no lock.
    copy(&before, &at("checkpoint"));
    let state = Path::new("checkpoint/state.redb");
    let half = &before[state].1[..before[state].1.len() / 2];
    fs::write(at("checkpoint").join(state), half).expect("a file");
    fs::write(at("checkpoint/manifest"), "not as it was written").expect("a file");
    fs::remove_file(at("checkpoint/lock")).expect("a file");
    fs::write(at("checkpoint/reason.txt"), "a test\n").expect("a file");
    let saved = rescue(&cluster, &at("without checkpoint"), &[&at("checkpoint")], &[]).json();
    assert_eq!((saved["waiting"].as_u64(), saved["complete"].as_bool()), (Some(3), Some(true)), "{saved}");

    assert!(!at("none").exists() && !at("none.part").exists(), "nothing is left of what was refused");
    assert!(files(&data) == before);
    cluster.start_server(0);
    cluster.wait_for_leader();
    let heard = cluster.run(&["listen", "alice", "--count", "3"]).ok();
    let heard: Vec<&str> = heard.lines().filter_map(|line| line.rsplit(": ").next()).collect();
    assert_eq!(heard, ["the first message", "the second message", "the third message"]);
}
