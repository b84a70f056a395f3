//! Another program fills the volume of a data directory.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;

use restante_runtime::{Disk as _, RealDisk};
use restante_storage::BALLAST_FILE;
use serde_json::Value;

use super::disk_faults::SmallDisk;
use crate::support::{Cluster, wait_for};

const MIB: u64 = 1 << 20;
/// The other program's file, in the data directory.
const FOREIGN: &str = "foreign";

/// Starts a cluster whose last server has a volume of 128 MiB. Returns `None` if none can be mounted.
fn start(servers: usize) -> Option<(SmallDisk, Cluster)> {
    let mut cluster = Cluster::prepare(servers);
    let Some(volume) = SmallDisk::mount(cluster.data(servers - 1), "128m") else {
        eprintln!("skipped: no file system can be mounted here");
        return None;
    };
    cluster.start_all();
    cluster.wait_for_leader();
    Some((volume, cluster))
}

/// Creates `queue` and sends it `count` messages of 100 kB.
fn send(cluster: &Cluster, queue: &str, count: usize) {
    let lines = cluster.directory().join("lines");
    fs::write(&lines, ("x".repeat(100_000) + "\n").repeat(count)).unwrap();
    cluster.run(&["queue", "create", queue]).ok();
    cluster.run(&["send", "--queue", queue, "--lines", "--file", lines.to_str().unwrap()]).ok();
}

fn free_bytes(data: &Path) -> u64 {
    RealDisk::read_only(data).unwrap().free_bytes().unwrap()
}

/// The size of the message segments in a data directory.
fn message_bytes(data: &Path) -> u64 {
    let files = fs::read_dir(data.join("checkpoint")).unwrap().flatten();
    let segments = files.filter(|file| file.path().extension() == Some("msg".as_ref()));
    segments.filter_map(|file| Some(file.metadata().ok()?.len())).sum()
}

fn foreign_file(data: &Path) -> File {
    File::options().create(true).append(true).open(data.join(FOREIGN)).unwrap()
}

fn has_problem(status: &Value, code: &str, server: &str) -> bool {
    status["problems"].as_array().into_iter().flatten().any(|it| it["code"] == code && it["server"] == server)
}

/// A program that takes all free space, and whatever becomes free until it is dropped.
struct Greedy(Arc<AtomicBool>, Option<JoinHandle<()>>);

impl Greedy {
    fn start(data: &Path) -> Self {
        let is_stopped = Arc::new(AtomicBool::new(false));
        let must_stop = is_stopped.clone();
        let mut file = foreign_file(data);
        let thread = std::thread::spawn(move || {
            let zeros = vec![0; 64 << 10];
            while !must_stop.load(Ordering::Relaxed) {
                if file.write(&zeros).is_err() {
                    std::thread::park_timeout(std::time::Duration::from_micros(100));
                }
            }
        });
        wait_for("the last byte to be taken", || (free_bytes(data) == 0).then_some(()));
        Self(is_stopped, Some(thread))
    }
}

impl Drop for Greedy {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
        drop(self.1.take().map(JoinHandle::join));
    }
}

#[test]
fn quiet_server_reports_a_disk_that_fills_up() {
    let Some((_volume, mut cluster)) = start(3) else { return };
    let data = cluster.data(2);
    cluster.wait_until("a healthy cluster", |status| status["health"] == "healthy");
    // The reserve is 32 MiB.
    for (left, code) in [(44 * MIB, "disk_low"), (20 * MIB, "disk_full")] {
        foreign_file(&data).write_all(&vec![0; (free_bytes(&data) - left) as usize]).unwrap();
        cluster.wait_until(code, |status| has_problem(status, code, "c") && status["health"] == "degraded");
        wait_for("the event", || cluster.log(2).contains(&format!("event={code}")).then_some(()));
    }
    fs::remove_file(data.join(FOREIGN)).unwrap();
    cluster.wait_until("a healthy cluster", |status| status["health"] == "healthy");
    cluster.kill_all();
}

#[test]
fn purge_returns_space_at_zero_bytes_free() {
    let Some((_volume, mut cluster)) = start(1) else { return };
    let data = cluster.data(0);
    // The second queue has the third segment to itself. Compaction may move its other messages in among live ones.
    for (queue, count) in [("purged", 120), ("deleted", 140), ("acked", 100)] {
        send(&cluster, queue, count);
    }
    // Four checkpoints write one message segment of 8 MiB each.
    wait_for("the checkpoints", || (message_bytes(&data) >= 32 * MIB).then_some(()));
    // The next checkpoint has to write these too.
    send(&cluster, "kept", 8);
    let greedy = Greedy::start(&data);
    cluster.wait_until("a full disk", |status| has_problem(status, "disk_full", "a"));

    let shrinks_to = |bytes| wait_for("space to be returned", || (message_bytes(&data) < bytes).then_some(()));
    cluster.run(&["queue", "purge", "purged", "--yes"]).ok();
    shrinks_to(30_000_000);
    cluster.kill(0);
    // The other program may have taken every removed segment before the ballast could grow back. What is left then suffices
    // for checkpoints, but not for copying the live messages out of a segment.
    File::options().write(true).open(data.join(BALLAST_FILE)).unwrap().set_len(3 * MIB).unwrap();
    wait_for("the last byte to be taken", || (free_bytes(&data) == 0).then_some(()));
    cluster.start_server(0);
    cluster.wait_for_leader();
    cluster.run(&["queue", "delete", "deleted", "--yes"]).ok();
    shrinks_to(23_000_000);
    cluster.run(&["work", "acked", "--count", "100", "--concurrency", "8", "--", "true"]).ok();
    shrinks_to(6_000_000);

    drop(greedy);
    fs::remove_file(data.join(FOREIGN)).unwrap();
    cluster.wait_until("a healthy server", |status| status["health"] == "healthy");
    assert_eq!(cluster.run(&["queue", "show", "kept", "--json"]).json()["stats"]["ready"], 8);
    cluster.kill_all();
}
