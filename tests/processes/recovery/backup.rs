//! Backup and restore with real processes. Every message acked before a backup is restored once and in order, and the
//! restored cluster is distinct from the original.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use restante_client::{BackupError, Client, ClientSettings, Delivery, Error, Producer};
use restante_proto::request::operation::Outcome;
use restante_proto::request::samples;
use restante_proto::wire::client::{Reply, SendFailure};
use restante_proto::{ErrorCode, Offset, ProducerId, RequestId, SendOutcome, Sequence};
use restante_runtime::RealDisk;
use restante_storage::RestoreGuard;

use crate::support;
use crate::support::http::limit_hits;
use crate::support::raw::Raw;
use crate::support::traffic::{client, name, within};
use crate::support::wait::poll_async;
use crate::support::{Cluster, TIMEOUT, problems, run, run_briefly, wait_for};

/// Acked messages: `(recipient, offset)` to `(sequence, payload)`.
type Accepted = BTreeMap<(String, u64), (u64, Vec<u8>)>;

fn payload(number: u64, bytes: usize) -> Vec<u8> {
    (0..bytes).map(|at| (number as usize * 31 + at) as u8).collect()
}

/// Sends one message per item of `numbers` to `to`, and records the publish acks.
async fn send(producer: &Producer, to: &str, numbers: std::ops::Range<u64>, bytes: usize, accepted: &mut Accepted) {
    let mut acks = Vec::new();
    for number in numbers {
        let ack = producer.send(&name(to), payload(number, bytes)).await.expect("send");
        acks.push((number, ack));
    }
    for (number, ack) in acks {
        let ack = within("a ack", ack).await.expect("send is accepted");
        let entry = (ack.sequence.0, payload(number, bytes));
        let before = accepted.insert((to.to_owned(), ack.offset.0), entry);
        assert!(before.is_none(), "two acks for {} of {to}", ack.offset);
    }
}

/// Consumes and acks an inbox's whole backlog.
async fn read_all(client: &Client, owner: &str) -> Vec<Delivery> {
    let rows = client.clients().await.expect("request succeeds");
    let backlog = rows.iter().find(|row| &*row.name == owner).expect("client is registered").backlog;
    let mut consumer = client.consume(&name(owner), 64).await.expect("attach consumer");
    let mut all = Vec::new();
    while (all.len() as u64) < backlog {
        let delivery = within("a delivery", consumer.next()).await.expect("consumer is attached").expect("a delivery");
        consumer.ack_up_to(delivery.offset);
        all.push(delivery);
    }
    consumer.close().await.expect("close consumer");
    all
}

/// Restores `file` into the data directories of servers a, b and c.
fn restore(cluster: &Cluster, file: &Path) -> String {
    let mut command = support::restante();
    command.arg("restore").arg(file).args(["--for", "a,b,c", "--data"]).arg(cluster.directory());
    run(&mut command).ok()
}

fn open_producer(raw: &mut Raw, request_id: RequestId, who: &str) -> ProducerId {
    raw.command(&samples::open_producer(request_id, who), &[]);
    raw.until("a producer", |reply, _| match reply {
        Reply::Operated { request_id: n, outcome: Outcome::ProducerOpened { producer, .. } } if *n == request_id => {
            Some(*producer)
        }
        _ => None,
    })
}

fn outcome(
    raw: &mut Raw,
    producer: ProducerId,
    number: u64,
    to: &str,
    payload: &[u8],
) -> Result<SendOutcome, SendFailure> {
    raw.send(producer, number, to, payload);
    raw.until("an outcome", |reply, _| match reply {
        Reply::PublishAcks { producer: s, first: Sequence(n), outcomes } if (*s, *n) == (producer, number) => {
            Some(Ok(outcomes[0].first.outcome))
        }
        Reply::SendFailed { producer: s, sequence: Sequence(n), reason } if (*s, *n) == (producer, number) => {
            Some(Err(reason.clone()))
        }
        _ => None,
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn backup_under_traffic_restores_all_earlier_messages() {
    const REQUEST_ID: RequestId = 4711;
    let mut old = Cluster::prepare(3).with_arguments(&["--memory-limit", "64MiB"]);
    old.start_all();
    old.wait_for_leader();
    let operator = client(&old.addresses(), None).await;
    for who in ["alice", "carol", "bob", "dave", "eve"] {
        operator.register(&name(who)).await.expect("register");
    }
    let mut accepted = Accepted::new();
    let producer = operator.open_producer(&name("alice")).await.expect("open producer");
    send(&producer, "bob", 0..400, 12_000, &mut accepted).await;
    send(&producer, "dave", 400..500, 12_000, &mut accepted).await;
    // Dave consumes part of his inbox.
    let mut consumer = operator.consume(&name("dave"), 10).await.expect("attach consumer");
    for offset in 1..=30 {
        let delivery = within("a delivery", consumer.next()).await.expect("consumer is attached").expect("a delivery");
        assert_eq!(delivery.offset, Offset(offset));
        consumer.ack_up_to(delivery.offset);
        accepted.remove(&("dave".to_owned(), offset));
    }
    consumer.flush().await.expect("acks become durable");
    let mut raw = Raw::welcome(&old.address(0));
    let raw_producer = open_producer(&mut raw, REQUEST_ID, "alice");
    let first = outcome(&mut raw, raw_producer, 1, "dave", b"by hand").expect("send is accepted");
    let SendOutcome::Accepted(offset) = first else { panic!("{first:?}") };
    let content = (1, b"by hand".to_vec());
    accepted.insert(("dave".to_owned(), offset.0), content);

    // Keep traffic running during the backup.
    let running = Arc::new(AtomicBool::new(true));
    let sent = Arc::new(AtomicU64::new(0));
    let traffic = {
        let running = running.clone();
        let sent = sent.clone();
        let addresses = old.addresses();
        tokio::spawn(async move {
            let client = client(&addresses, None).await;
            let producer = client.open_producer(&name("carol")).await.expect("open producer");
            let mut accepted = Accepted::new();
            let mut number = 0;
            while running.load(Ordering::Relaxed) {
                send(&producer, "eve", number..number + 20, 2_000, &mut accepted).await;
                number += 20;
                sent.fetch_add(20, Ordering::Relaxed);
            }
            accepted
        })
    };
    wait_for("the traffic to begin", || (sent.load(Ordering::Relaxed) > 0).then_some(()));
    let least = sent.load(Ordering::Relaxed);
    let file = old.directory().join("monday.restante");
    let path = file.display().to_string();
    let leader = old.wait_for_leader();
    let saved = old.run(&["backup", &path, "--json"]).json();
    // The backup should come from a follower, but leadership may change on a busy machine.
    let is_leader = saved["server"] == old.name(leader).as_str() && old.wait_for_leader() == leader;
    assert!(!is_leader, "the backup came from the leader: {saved}");
    let most = sent.load(Ordering::Relaxed) + 20;
    wait_for("the traffic to go on", || (sent.load(Ordering::Relaxed) >= most + 20).then_some(()));
    running.store(false, Ordering::Relaxed);
    let eves = traffic.await.expect("the traffic goes on");
    assert!(!old.directory().join("monday.restante.part").exists(), "only the whole file is left");
    let verified = old.run(&["backup", "--verify", &path, "--json"]).json();
    assert_eq!(verified["digest"], saved["digest"]);
    let old_cluster = operator.admin().status().await.expect("request succeeds").cluster.expect("a cluster id");
    assert_eq!(saved["cluster"], old_cluster.to_string());
    old.kill_all();

    let mut new = Cluster::prepare(3).with_arguments(&["--memory-limit", "64MiB"]);
    let bytes = std::fs::read(&file).expect("the backup");
    restore(&new, &file);
    assert!(std::fs::read(&file).expect("the backup") == bytes, "restore modified the backup file");
    new.start_all();
    new.wait_for_leader();
    new.wait_until_equal();
    let reader = client(&new.addresses(), None).await;
    let status = reader.admin().status().await.expect("request succeeds");
    assert_ne!(status.cluster, Some(old_cluster), "restore creates a new cluster id");
    assert_eq!(status.servers.len(), 3);

    // Every earlier message is present once, at its acked offset, and marked as redelivered.
    for who in ["bob", "dave"] {
        let got = read_all(&reader, who).await;
        let expected: Vec<_> = accepted.iter().filter(|((to, _), _)| to == who).collect();
        assert_eq!(got.len(), expected.len(), "{who}");
        for (delivery, ((_, offset), (number, payload))) in got.iter().zip(expected) {
            assert_eq!((delivery.offset.0, delivery.sequence.0), (*offset, *number), "{who}");
            assert!(delivery.payload == payload[..], "{who}: the payload at {offset} was altered");
            assert!(delivery.redelivered, "{who}: {offset} may have been delivered since");
        }
    }
    // Messages sent during the backup are restored as a prefix without gaps.
    let got = read_all(&reader, "eve").await;
    let count = got.len() as u64;
    assert!((least..=most + 20).contains(&count), "{count} of {least} to {most}");
    for (delivery, ((_, offset), (number, payload))) in got.iter().zip(&eves) {
        assert_eq!((delivery.offset.0, delivery.sequence.0), (*offset, *number));
        assert!(delivery.payload == payload[..]);
    }

    // A client pinned to the old cluster id is rejected. A producer keeps its deduplication state under a new id.
    let mut settings = ClientSettings::new(new.addresses());
    settings.cluster = Some(old_cluster);
    let rejected = Client::connect_with(settings).await.expect_err("the cluster id differs");
    assert!(matches!(rejected, Error::WrongCluster { .. }), "{rejected}");
    let mut raw = Raw::welcome(&new.address(1));
    assert_eq!(outcome(&mut raw, raw_producer, 2, "dave", b"stale"), Err(SendFailure::ProducerClosed));
    let raw_producer = open_producer(&mut raw, REQUEST_ID, "alice");
    assert_eq!(outcome(&mut raw, raw_producer, 1, "dave", b"by hand"), Ok(first), "and answers the same");
    assert_eq!(outcome(&mut raw, raw_producer, 1, "dave", b"another"), Err(SendFailure::ContentMismatch));
    assert!(matches!(outcome(&mut raw, raw_producer, 2, "dave", b"goes on"), Ok(SendOutcome::Accepted(_))));
    let got = read_all(&reader, "dave").await;
    assert_eq!(got.iter().map(|d| (&d.payload[..], d.redelivered)).collect::<Vec<_>>(), [(&b"goes on"[..], false)]);

    // The restored cluster survives a lost disk and can be backed up again.
    new.kill(0);
    std::fs::remove_dir_all(new.data(0)).expect("remove data directory");
    new.start_server(0);
    let producer = reader.open_producer(&name("alice")).await.expect("open producer");
    send(&producer, "bob", 0..10, 100, &mut Accepted::new()).await;
    new.wait_until_equal();
    let second = new.directory().join("tuesday.restante").display().to_string();
    let again = new.run(&["backup", &second, "--json"]).json();
    assert!(again["applied_index"].as_u64() > saved["applied_index"].as_u64());
    assert_eq!(new.run(&["backup", "--verify", &second, "--json"]).json()["backlog"], 10);
}

#[test]
fn backup_and_restore_never_overwrite_and_detect_damage_first() {
    let mut cluster = Cluster::prepare(1);
    cluster.start_all();
    cluster.wait_for_leader();
    cluster.run(&["register", "alice"]).ok();
    cluster.run(&["send", "--from", "alice", "--to", "alice", "hello"]).ok();
    let at = |name: &str| cluster.directory().join(name).display().to_string();
    let file = at("one");
    let bad = at("bad");
    let data = at("data");
    cluster.run(&["backup", &file]).ok();
    let good = std::fs::read(&file).expect("the backup");
    cluster.run(&["backup", &file]).fails(2, "will not be overwritten");
    assert!(std::fs::read(&file).expect("the backup") == good);
    std::fs::write(at("two.part"), "half of one").expect("a file");
    cluster.run(&["backup", &at("two")]).fails(2, "another backup is running or has left it");
    assert_eq!(std::fs::read_to_string(at("two.part")).expect("a file"), "half of one");
    cluster.run(&["backup", &at("nowhere/three")]).fails(2, "is not a directory");

    let mut flipped = good.clone();
    flipped[good.len() / 2] ^= 4;
    for (damage, text) in [
        (&flipped[..], "damaged at byte"),
        (&good[..good.len() - 1], "truncated after"),
        (b"x", "not a Restante backup"),
    ] {
        std::fs::write(&bad, damage).expect("a file");
        cluster.run(&["backup", "--verify", &bad]).fails(7, text);
        cluster.run(&["restore", &bad, "--data", &data]).fails(7, text);
        let left = std::fs::read_dir(&data).map_or(0, Iterator::count);
        assert_eq!(left, 0, "nothing is written for a bad one");
    }
    cluster.run(&["restore", &file, "--data", &data]).ok();
    cluster.run(&["restore", &file, "--data", &data]).fails(6, "is not empty");
    let own = cluster.data(0).display().to_string();
    cluster.run(&["restore", &file, "--data", &own]).fails(6, "is not empty");

    // The directory of an interrupted restore is rejected by `serve`, and replaced by `restore`.
    let half = at("half");
    drop(RestoreGuard::begin(vec![Arc::new(RealDisk::new(&half).expect("a directory"))]).expect("directory is empty"));
    let address = format!("127.0.0.1:{}", support::free_ports(1)[0]);
    let mut serve = support::restante();
    serve.args(["serve", "--name", "a", "--cluster", &format!("a={address}"), "--data", &half]);
    run_briefly(&mut serve).fails(7, "incomplete restore");
    std::fs::write(at("half/holiday.jpg"), "").expect("a file");
    cluster.run(&["restore", &file, "--data", &half]).fails(6, "holiday.jpg");
    std::fs::remove_file(at("half/holiday.jpg")).expect("remove");
    cluster.run(&["restore", &file, "--data", &half]).ok();

    // The backup can also be restored as a single-server cluster.
    let mut alone = Cluster::prepare(1);
    alone.run(&["restore", &file, "--data", &alone.data(0).display().to_string()]).ok();
    alone.start_all();
    alone.wait_for_leader();
    let consumed = alone.run(&["consume", "alice", "--count", "1", "--json"]).json();
    assert_eq!(
        (consumed["payload"].as_str(), consumed["redelivered"].as_bool()),
        (Some("hello"), Some(true)),
        "{consumed}"
    );
}

#[test]
fn inconsistently_restored_servers_neither_bootstrap_nor_join() {
    let mut source = Cluster::prepare(1);
    source.start_all();
    source.wait_for_leader();
    source.run(&["register", "alice"]).ok();
    let file = source.directory().join("backup").display().to_string();
    source.run(&["backup", &file]).ok();
    let mut cluster = Cluster::prepare(3);
    let data = |cluster: &Cluster, number: usize| cluster.data(number).display().to_string();
    for number in [0, 1] {
        cluster.run(&["restore", &file, "--data", &data(&cluster, number)]).ok();
    }
    cluster.start_all();
    let wait_for_problem = |cluster: &Cluster, text: &str| {
        wait_for(text, || cluster.status().filter(|status| problems(status).contains(text)));
    };
    wait_for_problem(&cluster, "c is empty, but this server was restored from a backup");
    wait_for_problem(&cluster, "a was restored from a backup, but this server was not");
    assert!(cluster.status().is_some_and(|status| status["leader"].is_null()));
    cluster.kill(2);
    std::fs::remove_dir_all(cluster.data(2)).expect("remove data directory");
    cluster.run(&["restore", &file, "--data", &data(&cluster, 2)]).ok();
    cluster.start_server(2);
    cluster.wait_for_leader();
    cluster.wait_until_equal();
    assert!(cluster.run(&["clients"]).ok().contains("alice"));

    // A server restored again after the cluster has started holds outdated state and must not join.
    cluster.kill(2);
    std::fs::remove_dir_all(cluster.data(2)).expect("remove data directory");
    cluster.run(&["restore", &file, "--data", &data(&cluster, 2)]).ok();
    cluster.start_server(2);
    wait_for_problem(&cluster, "already belongs to a cluster, but this server holds a restored backup");
    cluster.run(&["register", "bob"]).ok();
    cluster.kill(2);
    std::fs::remove_dir_all(cluster.data(2)).expect("remove data directory");
    cluster.start_server(2);
    cluster.wait_until_equal();
}

/// Starts a cluster with enough data for a backup of many chunks.
async fn filled(arguments: &[&str]) -> (Cluster, Client) {
    let mut cluster = Cluster::prepare(3).with_arguments(arguments);
    cluster.start_all();
    cluster.wait_for_leader();
    let client = client(&cluster.addresses(), None).await;
    client.register(&name("alice")).await.expect("register");
    let producer = client.open_producer(&name("alice")).await.expect("open producer");
    send(&producer, "alice", 0..60, 100_000, &mut Accepted::new()).await;
    (cluster, client)
}

#[tokio::test(flavor = "multi_thread")]
async fn backup_restarts_on_another_server_after_a_crash() {
    let (mut cluster, _filler) = filled(&[]).await;
    let mut settings = ClientSettings::new(cluster.addresses());
    settings.timeout = Duration::from_secs(5);
    let saver = Client::connect_with(settings).await.expect("the cluster serves");
    let mut killed = None;
    let disk = Arc::new(RealDisk::new(cluster.directory()).expect("a directory"));
    let server = saver.server();
    let mut saved_bytes = 0;
    let admin = saver.admin();
    let saving = admin.save_backup(disk.clone(), "backup", |bytes| {
        saved_bytes = bytes;
        if bytes > 0 && killed.is_none() {
            let at = server.borrow_watched().as_ref().map(|server| server.name.to_string());
            let number = (0..3).find(|n| Some(cluster.name(*n)) == at).expect("client is connected");
            cluster.kill(number);
            killed = Some(cluster.name(number));
        }
    });
    let summary = within("the backup", saving).await.expect("backup restarts on another server");
    assert_ne!(Some(summary.header.server.to_string()), killed);
    assert_eq!(saved_bytes, summary.file_bytes);
    let file = cluster.directory().join("backup");
    assert_eq!(std::fs::metadata(&file).expect("the file").len(), summary.file_bytes);
    assert!(!cluster.directory().join("backup.part").exists());
    let verified = cluster.run(&["backup", "--verify", &file.display().to_string(), "--json"]).json();
    assert_eq!(verified["backlog"], 60);

    // Without a quorum the backup fails and leaves no file.
    let rest = (0..3).find(|n| cluster.is_started(*n)).expect("two run");
    cluster.kill(rest);
    let failed = within("the rejection", saver.admin().save_backup(disk, "another", |_| {})).await;
    assert!(matches!(failed, Err(BackupError::Client(_))), "{failed:?}");
    let left: Vec<_> = std::fs::read_dir(cluster.directory()).expect("a directory").flatten().collect();
    assert!(!left.iter().any(|entry| entry.file_name().to_string_lossy().starts_with("another")), "{left:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_backups_are_limited_and_slow_backup_blocks_no_client() {
    let (cluster, slow) = filled(&["--backups", "1"]).await;
    let mut backup = slow.admin().backup().await.expect("start backup");
    let first = within("the first chunk", backup.next()).await.expect("a part").expect("a part");
    assert!(first.starts_with(b"RSTBKUP\n"));
    let server = slow.server().borrow_watched().clone().expect("client is connected");
    let other = client(std::slice::from_ref(&server.address), Some(server.name.clone())).await;
    let rejected = other.admin().backup().await.expect_err("one is enough");
    assert_eq!(rejected, Error::Rejected(ErrorCode::TooManyBackups { limit: 1 }));
    assert!(limit_hits(&server.address, "backups") > 0);
    // The same server keeps serving other clients while the backup is stalled.
    let producer = other.open_producer(&name("alice")).await.expect("open producer");
    for number in 0..20 {
        send(&producer, "alice", number..number + 1, 10, &mut Accepted::new()).await;
    }
    let mut length = first.len() as u64;
    while let Some(bytes) = within("a part", backup.next()).await.expect("a part") {
        length += bytes.len() as u64;
    }
    assert_eq!(backup.summary().expect("backup is complete").file_bytes, length);
    // The backup reflects the state at its start.
    let contents = backup.summary().cloned().expect("backup is complete");
    let again = within("another one", other.admin().backup()).await.expect("the backup slot is free");
    drop(again);
    other.close().await;
    let third = back_up_when_slot_is_free(&server.address).await;
    assert!(third.header.applied > contents.header.applied);
    drop(cluster);
}

/// Downloads a backup, retrying until the slot of a disconnected client has been released.
async fn back_up_when_slot_is_free(address: &str) -> restante_broker::backup::Summary {
    let client = client(&[address.to_owned()], None).await;
    let started = poll_async(TIMEOUT, async || match client.admin().backup().await {
        Err(Error::Rejected(ErrorCode::TooManyBackups { .. })) => None,
        result => Some(result.expect("a backup")),
    });
    let mut backup = started.await.expect("a free slot for a backup");
    while within("a part", backup.next()).await.expect("a part").is_some() {}
    backup.summary().cloned().expect("backup is complete")
}

#[test]
fn restore_warns_once_ids_outgrow_the_integers_of_javascript() {
    let mut cluster = Cluster::start(1);
    for restores in 1..=8 {
        let file = cluster.directory().join("backup").display().to_string();
        cluster.run(&["backup", &file]).ok();
        let mut next = Cluster::prepare(1);
        let restored = next.run(&["restore", &file, "--data", &next.data(0).display().to_string()]);
        assert_eq!(restored.stderr.contains("message ids exceed 2^53"), restores == 8, "{}", restored.stderr);
        assert!(restored.ok().contains("It is marked as redelivered, except for wills"));
        next.start_all();
        next.wait_for_leader();
        cluster = next;
    }
}
