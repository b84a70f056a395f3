//! Corrupts each kind of file in each way while its server is down: on a follower, on the leader and on two of five
//! servers, all under checked traffic.
//!
//! The damaged server must recover by itself and keep quarantined files unchanged. Another server is then killed, so
//! that the recovered one is needed for a quorum.
//!
//! `tests/slow` runs a sample. To run the full matrix and print it as a table:
//!
//! ```text
//! cargo test --profile checked --test processes corruption -- --ignored --nocapture
//! ```

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use restante_client::Consumer;

use crate::support;
use crate::support::process::Process;
use crate::support::traffic::{Plan, Traffic, client, name, within};
use crate::support::{Cluster, problems, row, run_briefly};

/// Small sizes, so that the WAL soon has several segments and a checkpoint.
const SIZES: [&str; 6] = ["--segment", "16MiB", "--checkpoint-interval-bytes", "32MiB", "--memory-limit", "64MiB"];

/// The payload of the message that waits while the damage is done. It is too large to be stored inline.
const WAITING_PAYLOAD: &[u8] = &[b'w'; 2000];

/// The part of a data directory to damage.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Class {
    Manifest,
    Identity,
    NewestMarker,
    OldSegment,
    CurrentSegment,
    SpareSegment,
    AllLaterSegments,
    Checkpoint,
    /// All of them, because any single one may be a leftover that nothing refers to.
    MessageSegments,
    /// All of them, likewise.
    SortedFiles,
    Lock,
    LogDirectory,
    CheckpointDirectory,
    DataDirectory,
}

/// The kind of damage.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// One bit is flipped in the middle of the written data, in every page of the catalog or of a message segment, or in
    /// the first block of a sorted file.
    Flipped,
    /// The second half is removed, or nearly all of a message segment, whose end may be uncommitted.
    Truncated,
    Emptied,
    Removed,
    /// Every byte is changed.
    Garbage,
}

/// The expected recovery.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Expected {
    /// The data is quarantined and the server rejoins.
    Quarantined,
    /// No data is left to quarantine, and the server rejoins.
    Rejoins,
    /// The server restarts with its data.
    Harmless,
    /// `Harmless` or `Quarantined`, depending on how much the WAL still holds.
    Either,
}

use Class::{
    AllLaterSegments, Checkpoint, CheckpointDirectory, CurrentSegment, DataDirectory, Identity, Lock, LogDirectory,
    Manifest, MessageSegments, NewestMarker, OldSegment, SortedFiles, SpareSegment,
};
use Kind::{Emptied, Flipped, Garbage, Removed, Truncated};

const FILES: [Class; 10] = [
    Manifest,
    Identity,
    NewestMarker,
    OldSegment,
    CurrentSegment,
    SpareSegment,
    Checkpoint,
    MessageSegments,
    SortedFiles,
    Lock,
];
const KINDS: [Kind; 5] = [Flipped, Truncated, Emptied, Removed, Garbage];

fn expected(class: Class, kind: Kind) -> Expected {
    match (class, kind) {
        (DataDirectory, _) => Expected::Rejoins,
        // The lock file's content is never read.
        (Lock, _) => Expected::Harmless,
        // A spare segment holds no data yet.
        (SpareSegment, Flipped) => Expected::Harmless,
        // A WAL that was never truncated can rebuild the checkpoint.
        (Checkpoint | CheckpointDirectory, Removed | Emptied) => Expected::Either,
        _ => Expected::Quarantined,
    }
}

/// Every combination to test.
fn all_cells() -> Vec<(Class, Kind)> {
    let files = FILES.into_iter().flat_map(|class| KINDS.map(|kind| (class, kind)));
    let directories = [(AllLaterSegments, Removed), (LogDirectory, Removed), (LogDirectory, Emptied)];
    let more = [(CheckpointDirectory, Removed), (CheckpointDirectory, Emptied), (DataDirectory, Removed)];
    files.chain(directories).chain(more).collect()
}

/// A server's WAL segments, as `(used, spare)`.
fn segments(data: &Path) -> (Vec<PathBuf>, Vec<PathBuf>) {
    let entries = fs::read_dir(data.join("log")).expect("a log");
    let paths = entries.map(|entry| entry.expect("an entry").path());
    let mut paths: Vec<_> = paths.filter(|path| path.extension().is_some_and(|e| e == "seg")).collect();
    paths.sort();
    // The number of the first batch is zero in a new spare, and lower than all others in a reused one.
    let mut highest = 0;
    paths.into_iter().partition(|path| {
        let first = u64::from_le_bytes(fs::read(path).expect("a segment")[520..528].try_into().expect("eight bytes"));
        let is_used = first > highest;
        highest = highest.max(first);
        is_used
    })
}

/// The paths that belong to `class`.
fn paths(data: &Path, class: Class) -> Vec<PathBuf> {
    let one = |name: &str| vec![data.join(name)];
    match class {
        Manifest => one("manifest"),
        Identity => one("identity"),
        NewestMarker => one("log/newest"),
        Checkpoint => one("checkpoint/state.redb"),
        MessageSegments | SortedFiles => {
            let extension = if class == SortedFiles { "sst" } else { "msg" };
            let entries = fs::read_dir(data.join("checkpoint")).expect("a checkpoint");
            entries.map(|entry| entry.expect("an entry").path()).filter(|path| has_extension(path, extension)).collect()
        }
        Lock => one("lock"),
        LogDirectory => one("log"),
        CheckpointDirectory => one("checkpoint"),
        DataDirectory => vec![data.to_owned()],
        OldSegment => segments(data).0.into_iter().take(1).collect(),
        CurrentSegment => segments(data).0.into_iter().rev().take(1).collect(),
        SpareSegment => segments(data).1.into_iter().rev().take(1).collect(),
        AllLaterSegments => {
            let (used, spare) = segments(data);
            used.into_iter().skip(1).chain(spare).collect()
        }
    }
}

fn has_extension(path: &Path, extension: &str) -> bool {
    path.extension().is_some_and(|found| found == extension)
}

/// Whether the damage is found by the running server rather than at startup, which reads only the footers of sorted files
/// and nothing of message segments.
fn is_found_later(class: Class, kind: Kind) -> bool {
    matches!((class, kind), (MessageSegments, Flipped | Garbage) | (SortedFiles, Flipped))
}

fn do_damage(path: &Path, kind: Kind) {
    if path.is_dir() {
        fs::remove_dir_all(path).expect("remove");
        if kind == Emptied {
            fs::create_dir(path).expect("create directory");
        }
        return;
    }
    let mut bytes = fs::read(path).expect("a file");
    let used = bytes.iter().rposition(|byte| *byte != 0).unwrap_or(0);
    match kind {
        Removed => return fs::remove_file(path).expect("remove"),
        Flipped if has_extension(path, "redb") || has_extension(path, "msg") => {
            bytes.iter_mut().skip(100).step_by(4096).for_each(|byte| *byte ^= 4);
        }
        Flipped if has_extension(path, "sst") => bytes.iter_mut().take(1).for_each(|byte| *byte ^= 4),
        // In an empty segment, flip a bit after the header.
        Flipped if bytes.len() > 1 << 20 && used < 512 => bytes[5000] ^= 4,
        Flipped if bytes.is_empty() => bytes.push(4),
        Flipped => bytes[used / 2] ^= 4,
        Truncated if has_extension(path, "msg") => bytes.truncate(100),
        Truncated => bytes.truncate(bytes.len() / 2),
        Emptied => bytes.clear(),
        Garbage => bytes.iter_mut().for_each(|byte| *byte = byte.wrapping_mul(3) ^ 0xa5),
    }
    fs::write(path, bytes).expect("write file");
}

/// The contents of all files under `directory`.
fn contents(directory: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut all = BTreeMap::new();
    let Ok(entries) = fs::read_dir(directory) else { return all };
    for entry in entries {
        let path = entry.expect("an entry").path();
        if path.is_dir() {
            all.extend(contents(&path));
        } else {
            all.insert(path.clone(), fs::read(&path).expect("a file"));
        }
    }
    all
}

/// A server's quarantine directories, oldest first.
fn quarantine(data: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(data.join("quarantine")).into_iter().flatten();
    let mut paths: Vec<PathBuf> = entries.map(|entry| entry.expect("an entry").path()).collect();
    let index = |path: &PathBuf| -> u64 {
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        name.split('-').next().and_then(|index| index.parse().ok()).unwrap_or(0)
    };
    paths.sort_by_key(index);
    paths
}

fn replica_id(cluster: &Cluster, index: usize) -> u64 {
    let name = cluster.name(index);
    let status = cluster.wait_until("a replica id", |status| row(status, &name)["replica_id"].is_u64());
    row(&status, &name)["replica_id"].as_u64().expect("checked above")
}

/// Waits until all servers respond, vote and have little lag.
fn wait_until_healthy(cluster: &Cluster) {
    cluster.wait_until("all servers to be back", |status| {
        let good = |server: &serde_json::Value| {
            // Check the role too: a rejoining server still shows the voter row of its previous disk.
            let is_member = server["role"] == "leader" || server["role"] == "follower";
            is_member && server["voter"] == true && server["reachable"] == true && server["lag"].as_u64() < Some(100)
        };
        let servers = status["servers"].as_array();
        status["leader"].is_string() && servers.is_some_and(|s| s.len() == cluster.len() && s.iter().all(good))
    });
}

/// Fills the WAL with large messages that are consumed immediately. One other message waits throughout, so that there
/// is a message segment.
struct Ballast {
    producer: restante_client::Producer,
    consumer: Consumer,
    sent: u64,
}

impl Ballast {
    async fn new(cluster: &Cluster) -> Self {
        let client = client(&cluster.addresses(), None).await;
        for who in ["heavy", "strong", "patient"] {
            client.register(&name(who)).await.expect("register");
        }
        let producer = client.open_producer(&name("heavy")).await.expect("open producer");
        let ack = producer.send(&name("patient"), WAITING_PAYLOAD.to_vec()).await.expect("send");
        within("a ack", ack).await.expect("a ack");
        let consumer = client.consume(&name("strong"), 100).await.expect("attach consumer");
        Self { producer, consumer, sent: 0 }
    }

    /// Sends until the server's WAL has at least two used segments and a spare.
    async fn fill(&mut self, data: &Path) {
        while segments(data).0.len() < 2 || segments(data).1.is_empty() {
            let mut acks = Vec::new();
            for _ in 0..40 {
                let payload = vec![self.sent as u8 | 1; 200_000];
                acks.push(self.producer.send(&name("strong"), payload).await.expect("send"));
                self.sent += 1;
            }
            for ack in acks {
                within("a ack", ack).await.expect("a ack");
                let delivery =
                    within("a delivery", self.consumer.next()).await.expect("a delivery").expect("a consumer");
                self.consumer.ack_up_to(delivery.offset);
            }
        }
    }
}

/// The role of the server to damage.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Role {
    Follower,
    Leader,
}

/// A cluster under traffic, and the outcomes of the damage applied so far.
struct Matrix {
    cluster: Cluster,
    traffic: Traffic,
    ballast: Ballast,
    /// A log index by which the ballast's waiting message was sent.
    waiting_index: u64,
    rows: Vec<String>,
}

impl Matrix {
    async fn new(servers: usize) -> Self {
        let mut cluster = Cluster::prepare(servers).with_arguments(&SIZES);
        cluster.start_all();
        cluster.wait_for_leader();
        let plan = Plan { senders: 3, recipients: 3, messages_each: 1, per_second: 60, ..Plan::default() };
        let traffic = Traffic::start(cluster.addresses(), plan).await;
        traffic.wait_for_progress(50);
        let ballast = Ballast::new(&cluster).await;
        let leader = cluster.name(cluster.wait_for_leader());
        let status = cluster.wait_until("an applied index", |status| row(status, &leader)["applied_index"].is_u64());
        let waiting_index = row(&status, &leader)["applied_index"].as_u64().expect("checked above");
        Self { cluster, traffic, ballast, waiting_index, rows: Vec::new() }
    }

    /// Kills the victims, damages their data, restarts them and checks the outcome.
    async fn damage(&mut self, who: &str, victims: &[usize], class: Class, kind: Kind) {
        let cell = format!("{who} · {class:?} · {kind:?}");
        for victim in victims {
            self.ballast.fill(&self.cluster.data(*victim)).await;
        }
        if matches!(class, MessageSegments | SortedFiles) {
            for name in victims.iter().map(|victim| self.cluster.name(*victim)) {
                self.cluster.wait_until("a checkpoint with the waiting message", |status| {
                    row(status, &name)["checkpoint_index"].as_u64() >= Some(self.waiting_index)
                });
            }
        }
        let before: Vec<u64> = victims.iter().map(|victim| replica_id(&self.cluster, *victim)).collect();
        let mut kept = Vec::new();
        victims.iter().for_each(|victim| self.cluster.kill(*victim));
        for victim in victims {
            let data = self.cluster.data(*victim);
            let paths = paths(&data, class);
            assert!(!paths.is_empty(), "{cell}: there is nothing to damage");
            paths.iter().for_each(|path| do_damage(path, kind));
            let mut files = contents(&data);
            // A quarantine leaves these in place, and empties the ballast.
            files.retain(|path, _| {
                !["quarantine", "lock", "addresses", "checkpoint/ballast"]
                    .iter()
                    .any(|it| path.starts_with(data.join(it)))
            });
            kept.push((files, quarantine(&data).len()));
        }
        if is_found_later(class, kind) {
            self.cluster.set_arguments(&[&SIZES[..], &["--scrub-period", "4s"]].concat());
            kept.iter_mut().for_each(|(files, _)| files.clear());
        }
        victims.iter().for_each(|victim| self.cluster.start_server(*victim));
        self.cluster.set_arguments(&SIZES);
        for (victim, before) in victims.iter().zip(&before).filter(|_| is_found_later(class, kind)) {
            let name = self.cluster.name(*victim);
            self.cluster
                .wait_until("a new replica id", |status| row(status, &name)["replica_id"].as_u64() > Some(*before));
        }
        wait_until_healthy(&self.cluster);
        let mut outcomes = Vec::new();
        for ((victim, before), (files, quarantined_before)) in victims.iter().zip(before).zip(kept) {
            outcomes.push(self.check_outcome(&cell, *victim, (class, kind), before, &files, quarantined_before));
        }
        // Kill as many other servers, so that every quorum needs the recovered ones.
        let others: Vec<usize> = (0..self.cluster.len()).filter(|n| !victims.contains(n)).take(victims.len()).collect();
        others.iter().for_each(|other| self.cluster.kill(*other));
        self.traffic.wait_for_progress(10);
        others.iter().for_each(|other| self.cluster.start_server(*other));
        wait_until_healthy(&self.cluster);
        outcomes.dedup();
        let line = format!("| {class:?} | {kind:?} | {who} | {} |", outcomes.join("; "));
        eprintln!("{line}");
        self.rows.push(line);
    }

    /// Checks how a victim recovered and returns a description.
    fn check_outcome(
        &self,
        cell: &str,
        victim: usize,
        (class, kind): (Class, Kind),
        before: u64,
        files: &BTreeMap<PathBuf, Vec<u8>>,
        quarantined_before: usize,
    ) -> String {
        let data = self.cluster.data(victim);
        let is_new = replica_id(&self.cluster, victim) > before;
        let expected = expected(class, kind);
        let quarantine = quarantine(&data);
        let added = quarantine.len() - quarantined_before;
        match expected {
            Expected::Quarantined => assert!(is_new && added == 1, "{cell}: {is_new} {quarantine:?}"),
            Expected::Rejoins => assert!(is_new && added == 0, "{cell}: {is_new} {quarantine:?}"),
            Expected::Harmless => assert!(!is_new && added == 0, "{cell}: {is_new} {quarantine:?}"),
            Expected::Either => assert_eq!(is_new, added == 1, "{cell}: {quarantine:?}"),
        }
        if added == 0 {
            let text = if is_new { "rejoins with an empty disk" } else { "restarts with its data" };
            return text.to_owned();
        }
        let directory = quarantine.last().expect("checked above");
        for (path, bytes) in files {
            let kept = directory.join(path.strip_prefix(&data).expect("a path in it"));
            // The WAL is opened before the checkpoint, and opening it may truncate its tail.
            let changes = path.starts_with(data.join("log")) && class != OldSegment && class != CurrentSegment;
            let is_kept = fs::read(&kept).is_ok_and(|kept| changes || kept == *bytes || path.ends_with("state.redb"));
            // Opening an intact checkpoint removes what a flush or compaction left unfinished.
            let is_opened = !matches!(class, OldSegment | CurrentSegment | Checkpoint | MessageSegments | SortedFiles);
            // Opening the WAL removes its retired files, which await reuse and hold only purged entries.
            let is_retired = has_extension(path, "old");
            let may_be_left_over = is_retired
                || has_extension(path, "new")
                || has_extension(path, "tmp")
                || (is_opened && (has_extension(path, "msg") || has_extension(path, "sst")));
            assert!(is_kept || may_be_left_over, "{cell}: {} is not kept", path.display());
        }
        let reason = fs::read_to_string(directory.join("reason.txt")).expect("a reason");
        assert!(!reason.trim().is_empty(), "{cell}");
        let name = self.cluster.name(victim);
        self.cluster.wait_until("the status to report the damage", |status| {
            problems(status).contains(&format!("{name} holds quarantined data"))
        });
        "quarantined; rejoins with a new replica id".to_owned()
    }

    fn victim(&self, who: Role) -> usize {
        let leader = self.cluster.wait_for_leader();
        if who == Role::Leader { leader } else { (leader + 1) % self.cluster.len() }
    }

    /// Checks the traffic and prints the table.
    async fn finish(self) {
        let client = client(&self.cluster.addresses(), None).await;
        let mut consumer = client.consume(&name("patient"), 1).await.expect("attach consumer");
        let delivery = within("the waiting message", consumer.next()).await.expect("a delivery").expect("a consumer");
        assert!(delivery.payload[..] == *WAITING_PAYLOAD);
        consumer.ack_up_to(delivery.offset);
        consumer.flush().await.expect("acks become durable");
        self.traffic.finish().await;
        self.cluster.wait_until_equal();
        eprintln!("\n| file | damage | who | what happened |\n|---|---|---|---|\n{}", self.rows.join("\n"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn damage_matrix_sample() {
    let mut matrix = Matrix::new(3).await;
    for (who, class, kind) in [
        (Role::Follower, OldSegment, Flipped),
        (Role::Leader, Checkpoint, Flipped),
        (Role::Follower, MessageSegments, Flipped),
        (Role::Leader, MessageSegments, Truncated),
        (Role::Leader, SortedFiles, Flipped),
        (Role::Follower, AllLaterSegments, Removed),
        (Role::Leader, Identity, Removed),
        (Role::Follower, LogDirectory, Removed),
        (Role::Leader, DataDirectory, Removed),
        (Role::Follower, Lock, Garbage),
    ] {
        let victim = matrix.victim(who);
        matrix.damage(&format!("{who:?} of 3"), &[victim], class, kind).await;
    }
    matrix.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "run by tests/slow --exhaustive"]
async fn exhaustive_damage_to_one_of_three() {
    for who in [Role::Follower, Role::Leader] {
        let mut matrix = Matrix::new(3).await;
        for (class, kind) in all_cells() {
            let victim = matrix.victim(who);
            matrix.damage(&format!("{who:?} of 3"), &[victim], class, kind).await;
        }
        matrix.finish().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "run by tests/slow --exhaustive"]
async fn exhaustive_damage_to_two_of_five() {
    let mut matrix = Matrix::new(5).await;
    for (turn, (class, kind)) in all_cells().into_iter().enumerate() {
        // Include the leader on every other turn.
        let first = matrix.victim(if turn % 2 == 0 { Role::Leader } else { Role::Follower });
        let second = (first + 1) % 5;
        matrix.damage("two of 5", &[first, second], class, kind).await;
    }
    matrix.finish().await;
}

/// Simulates a torn write at the end of the WAL: some sectors of a batch are written, but not its first.
fn tear(data: &Path, seed: usize) {
    let path = segments(data).0.pop().expect("a segment that is written to");
    let mut bytes = fs::read(&path).expect("a segment");
    let used = bytes.iter().rposition(|byte| *byte != 0).expect("something was written") / 512 + 1;
    for sector in used + 1..used + 40 {
        if !(sector * 7 + seed).is_multiple_of(3) {
            bytes[sector * 512..][..512]
                .iter_mut()
                .enumerate()
                .for_each(|(at, byte)| *byte = (at * 31 + sector) as u8 | 1);
        }
    }
    fs::write(&path, bytes).expect("write file");
}

#[tokio::test(flavor = "multi_thread")]
async fn torn_wal_tails_on_all_servers_lose_nothing() {
    let mut cluster = Cluster::start(3);
    let traffic = Traffic::start(cluster.addresses(), Plan::default()).await;
    for round in 0..3 {
        traffic.wait_for_progress(200);
        let before: Vec<u64> = (0..3).map(|n| replica_id(&cluster, n)).collect();
        cluster.kill_all();
        (0..3).for_each(|index| tear(&cluster.data(index), round * 3 + index));
        cluster.start_all();
        traffic.wait_for_progress(50);
        wait_until_healthy(&cluster);
        let after: Vec<u64> = (0..3).map(|n| replica_id(&cluster, n)).collect();
        assert_eq!(before, after, "a torn tail is no damage");
        assert!((0..3).all(|n| cluster.log(n).matches("partially written batch").count() == round + 1));
    }
    traffic.finish().await;
    cluster.wait_until_equal();
}

#[test]
fn newer_checkpoint_or_marker_format_is_rejected_and_untouched() {
    let mut cluster = Cluster::start(3);
    cluster.run(&["register", "alice"]).ok();
    cluster.kill_all();
    let data = cluster.data(0);
    let newest = data.join("log/newest");
    let good = fs::read(&newest).expect("a note");
    let mut bytes = good.clone();
    bytes[8..12].copy_from_slice(&99u32.to_le_bytes());
    let crc = crc32c::crc32c_append(crc32c::crc32c(&99u32.to_le_bytes()), &bytes[16..]);
    bytes[12..16].copy_from_slice(&crc.to_le_bytes());
    fs::write(&newest, &bytes).expect("write file");
    let before = contents(&data);
    run_briefly(&mut cluster.serve(0)).fails(7, "newer version");
    assert!(contents(&data) == before && !data.join("quarantine").exists(), "the directory was changed");
    fs::write(&newest, good).expect("write file");

    {
        let database = redb::Database::open(data.join("checkpoint/state.redb")).expect("a checkpoint");
        let table: redb::TableDefinition<'_, &[u8], &[u8]> = redb::TableDefinition::new("meta");
        let transaction = database.begin_write().expect("a transaction");
        let crc = crc32c::crc32c_append(crc32c::crc32c(&6u64.to_le_bytes()), b"format");
        let value =
            [&crc32c::crc32c_append(crc, &99u32.to_le_bytes()).to_le_bytes()[..], &99u32.to_le_bytes()].concat();
        transaction.open_table(table).expect("a table").insert(&b"format"[..], &value[..]).expect("insert");
        transaction.commit().expect("commit");
    }
    run_briefly(&mut cluster.serve(0)).fails(7, "newer version");
    assert!(!data.join("quarantine").exists() && data.join("checkpoint/state.redb").exists());
    // The other servers still form a quorum.
    cluster.start_server(1);
    cluster.start_server(2);
    cluster.run(&["register", "bob"]).ok();
}

#[test]
fn unknown_server_cannot_join() {
    let mut cluster = Cluster::start(3);
    cluster.run(&["register", "alice"]).ok();
    let port = support::free_ports(1)[0];
    let list = format!("{},stranger=127.0.0.1:{port}", cluster.list(0));
    let mut stranger = Process::extra_server("stranger", &list, cluster.directory());
    stranger.wait_for_log("rejected the join request");
    assert!(stranger.log().contains("stranger"));
    stranger.kill();
    cluster.kill(0);
    cluster.run(&["register", "bob"]).ok();
}
