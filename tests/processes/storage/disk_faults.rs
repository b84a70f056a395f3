//! Disks that hang, fail, fill up or corrupt data under a running server. Faults are injected by intercepting system
//! calls (`tests/support/disk_faults.c`) or by editing files.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;
use std::time::Instant;

use crate::support::traffic::{Plan, Traffic, client};
use crate::support::{Cluster, problems, row, wait_for};

/// Builds the `LD_PRELOAD` library that injects faults.
fn library() -> &'static Path {
    static LIBRARY: OnceLock<PathBuf> = OnceLock::new();
    LIBRARY.get_or_init(|| {
        let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/support/disk_faults.c");
        let library = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("disk_faults_{}.so", std::process::id()));
        let mut compiler = Command::new("cc");
        compiler.args(["-shared", "-fPIC", "-O1", "-Wall", "-Werror", "-o"]).arg(&library).arg(source).arg("-ldl");
        assert!(compiler.status().expect("there is a C compiler, as Rust needs one").success());
        library
    })
}

fn control(cluster: &Cluster, index: usize) -> PathBuf {
    cluster.directory().join(format!("{}.faults", cluster.name(index)))
}

/// Sets the disk fault of server `index`. An empty string clears it.
fn set_fault(cluster: &Cluster, index: usize, fault: &str) {
    // Replace the file atomically, so that the server never reads a partial value.
    let new = cluster.directory().join("faults.new");
    fs::write(&new, fault).expect("a file can be written");
    fs::rename(new, control(cluster, index)).expect("rename");
}

fn start(cluster: &mut Cluster, index: usize) {
    set_fault(cluster, index, "");
    let control = control(cluster, index);
    cluster.set_environment("LD_PRELOAD", &library().to_string_lossy());
    cluster.set_environment("DISK_FAULTS", &control.to_string_lossy());
    cluster.start_server(index);
}

fn cluster_of(servers: usize) -> Cluster {
    let mut cluster = Cluster::prepare(servers);
    (0..servers).for_each(|index| start(&mut cluster, index));
    cluster.wait_for_leader();
    cluster
}

/// Waits for a leader other than `excluded`.
fn wait_for_other_leader(cluster: &Cluster, excluded: usize) -> usize {
    let excluded = cluster.name(excluded);
    let condition = |status: &serde_json::Value| {
        let leads = |server: &serde_json::Value| server["role"] == "leader" && server["name"] != *excluded;
        status["servers"].as_array().is_some_and(|servers| servers.iter().any(leads))
    };
    let status = cluster.wait_until("another leader", condition);
    let leads = (0..cluster.len())
        .find(|n| cluster.name(*n) != excluded && row(&status, &cluster.name(*n))["role"] == "leader");
    leads.expect("checked above")
}

/// Waits until all servers respond, vote and have little lag.
fn wait_until_healthy(cluster: &Cluster) {
    cluster.wait_until("all servers to be back", |status| {
        let good = |server: &serde_json::Value| {
            // Check the role too: a rejoining server still shows the voter row of its previous disk.
            let is_member = server["role"] == "leader" || server["role"] == "follower";
            is_member && server["voter"] == true && server["reachable"] == true && server["lag"].as_u64() < Some(100)
        };
        status["leader"].is_string()
            && status["servers"].as_array().is_some_and(|s| s.len() == cluster.len() && s.iter().all(good))
    });
}

fn replica_id(cluster: &Cluster, index: usize) -> u64 {
    let status = cluster.wait_until("a replica id", |s| row(s, &cluster.name(index))["replica_id"].is_u64());
    row(&status, &cluster.name(index))["replica_id"].as_u64().expect("checked above")
}

#[test]
#[ignore = "needs a C compiler; run by tests/interop/run"]
fn slow_disks_elect_a_leader_and_are_named_until_they_recover() {
    let mut cluster = cluster_of(3);
    (0..3).for_each(|index| set_fault(&cluster, index, "slow"));
    cluster.run(&["register", "alice"]).ok();
    let leader = cluster.wait_for_leader();
    cluster.kill(leader);
    cluster.run(&["register", "bob"]).ok();
    let slow_disks = |status: &serde_json::Value| problems(status).matches("is slow: a write").count();
    cluster.wait_until("both disks to be named", |status| slow_disks(status) == 2);
    (0..3).for_each(|index| set_fault(&cluster, index, ""));
    cluster.wait_until("the idle disks to recover", |status| slow_disks(status) == 0);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a C compiler; run by tests/interop/run"]
async fn hung_disk_affects_only_its_server() {
    let cluster = cluster_of(3);
    let traffic = Traffic::start(cluster.addresses(), Plan::default()).await;
    traffic.wait_for_progress(200);
    // Hang the leader's disk first, then a follower's.
    let leader = cluster.wait_for_leader();
    set_fault(&cluster, leader, "hang");
    let hung = Instant::now();
    let new = wait_for_other_leader(&cluster, leader);
    eprintln!("another server leads {:?} after the leader's disk hangs", hung.elapsed());
    traffic.wait_for_progress(200);
    cluster.wait_until("the status to report the stall", |status| problems(status).contains("is stalled"));
    set_fault(&cluster, leader, "");
    wait_until_healthy(&cluster);
    assert!(cluster.log(leader).contains("event=disk_recovered"));

    let follower = (0..3).find(|n| *n != new && *n != leader).expect("a third");
    let leads = cluster.wait_for_leader();
    let follower = if follower == leads { leader } else { follower };
    set_fault(&cluster, follower, "hang");
    traffic.wait_for_progress(400);
    // Only check that the hung server does not lead: leadership may change on a busy machine.
    assert_ne!(cluster.wait_for_leader(), follower);
    set_fault(&cluster, follower, "");
    wait_until_healthy(&cluster);
    traffic.finish().await;
    cluster.wait_until_equal();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a C compiler; run by tests/interop/run"]
async fn failed_sync_or_write_exits_with_9_and_server_recovers() {
    let mut cluster = cluster_of(3);
    let traffic = Traffic::start(cluster.addresses(), Plan::default()).await;
    for fault in ["fail-sync", "fail-once", "fail-write"] {
        traffic.wait_for_progress(50);
        let leader = cluster.wait_for_leader();
        let victim = if fault == "fail-once" { leader } else { (leader + 1) % 3 };
        let before = replica_id(&cluster, victim);
        set_fault(&cluster, victim, fault);
        assert_eq!(cluster.wait_for_exit(victim).code(), Some(9), "{fault}: {}", cluster.log(victim));
        assert!(cluster.log(victim).contains("disk failure"), "{fault}");
        traffic.wait_for_progress(50);
        start(&mut cluster, victim);
        wait_until_healthy(&cluster);
        // A partly written sector that cannot be cleaned up counts as damage. Other failed writes are rolled back.
        let is_new = replica_id(&cluster, victim) > before;
        assert!(!is_new || fault == "fail-write", "{fault}");
        eprintln!("{fault}: back {}", if is_new { "with a new replica id" } else { "with its data" });
        cluster.kill((victim + 1) % 3);
        traffic.wait_for_progress(50);
        start(&mut cluster, (victim + 1) % 3);
        wait_until_healthy(&cluster);
    }
    traffic.finish().await;
    cluster.wait_until_equal();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a C compiler; run by tests/interop/run"]
async fn five_servers_survive_hung_leader_disk_and_a_failed_disk() {
    let mut cluster = cluster_of(5);
    let traffic = Traffic::start(cluster.addresses(), Plan::default()).await;
    traffic.wait_for_progress(100);
    let leader = cluster.wait_for_leader();
    let other = (leader + 1) % 5;
    set_fault(&cluster, leader, "hang");
    set_fault(&cluster, other, "fail-sync");
    assert_eq!(cluster.wait_for_exit(other).code(), Some(9), "{}", cluster.log(other));
    wait_for_other_leader(&cluster, leader);
    traffic.wait_for_progress(100);
    set_fault(&cluster, leader, "");
    start(&mut cluster, other);
    wait_until_healthy(&cluster);
    // Kill two others, so that the quorum needs both recovered servers.
    let rest = [(leader + 2) % 5, (leader + 3) % 5];
    rest.iter().for_each(|server| cluster.kill(*server));
    traffic.wait_for_progress(100);
    rest.iter().for_each(|server| start(&mut cluster, *server));
    traffic.finish().await;
    cluster.wait_until_equal();
}

/// The log message for detected damage.
const DAMAGE_FOUND: &str = "it will be quarantined once the cluster has a quorum without this server";

/// Flips a bit in the middle of a file's written data, in place.
fn flip_bit(path: &Path) {
    use std::os::unix::fs::FileExt as _;
    let bytes = fs::read(path).expect("a file");
    let used = bytes.iter().rposition(|byte| *byte != 0).expect("something was written");
    let file = fs::File::options().write(true).open(path).expect("the file");
    file.write_all_at(&[bytes[used / 2] ^ 8], (used / 2) as u64).expect("write file");
}

#[tokio::test(flavor = "multi_thread")]
async fn scrub_detects_corruption_at_runtime() {
    let period = ["--scrub-period", "4s"];
    let mut cluster = Cluster::prepare(3).with_arguments(&period);
    cluster.start_all();
    let traffic = Traffic::start(cluster.addresses(), Plan { per_second: 30, ..Plan::default() }).await;
    traffic.wait_for_progress(300);
    // The checkpoint is not tested, since a bit in its middle may be in an unused page. The manifest represents the
    // other small files.
    for (victim, file) in [(0, "manifest"), (1, "log/00000000000000000001.seg"), (2, "log/newest")] {
        wait_until_healthy(&cluster);
        let before = replica_id(&cluster, victim);
        flip_bit(&cluster.data(victim).join(file));
        let begin = Instant::now();
        let name = cluster.name(victim);
        wait_for("the damage to be found", || cluster.log(victim).contains(DAMAGE_FOUND).then_some(()));
        eprintln!("{file}: found after {:?}", begin.elapsed());
        cluster.wait_until("a new replica id", |s| {
            row(s, &name)["replica_id"].as_u64() > Some(before) && row(s, &name)["voter"] == true
        });
        let quarantined = fs::read_dir(cluster.data(victim).join("quarantine")).expect("a quarantine");
        assert_eq!(quarantined.count(), 1);
    }
    // While the others are down, a damaged server must not quarantine its data.
    wait_until_healthy(&cluster);
    let victim = 0;
    let others = [1, 2];
    let before = replica_id(&cluster, victim);
    others.iter().for_each(|other| cluster.kill(*other));
    flip_bit(&cluster.data(victim).join("manifest"));
    wait_for("the damage to be logged", || (cluster.log(victim).matches(DAMAGE_FOUND).count() == 2).then_some(()));
    assert!(cluster.data(victim).join("identity").exists());
    others.iter().for_each(|other| cluster.start_server(*other));
    let name = cluster.name(victim);
    cluster.wait_until("a new replica id", |s| {
        row(s, &name)["replica_id"].as_u64() > Some(before) && row(s, &name)["voter"] == true
    });
    traffic.finish().await;
    cluster.wait_until_equal();
}

/// A small tmpfs mounted at a server's data directory, unmounted on drop.
pub(super) struct SmallDisk(PathBuf);

impl SmallDisk {
    /// Returns `None` if mounting fails, as it does without root.
    pub fn mount(at: PathBuf, size: &str) -> Option<Self> {
        fs::create_dir_all(&at).expect("a directory");
        let mut mount = Command::new("mount");
        mount.args(["-t", "tmpfs", "-o", &format!("size={size}"), "tmpfs"]).arg(&at);
        mount.output().is_ok_and(|output| output.status.success()).then_some(Self(at))
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        drop(Command::new("umount").arg("-l").arg(&self.0).output());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn one_full_disk_of_three_does_not_block_traffic() {
    let sizes = ["--segment", "16MiB", "--checkpoint-interval-bytes", "32MiB", "--disk-reserve", "1MiB"];
    let mut cluster = Cluster::prepare(3).with_arguments(&sizes);
    let Some(small) = SmallDisk::mount(cluster.data(2), "52m") else {
        eprintln!("skipped: no file system can be mounted here");
        return;
    };
    cluster.start_all();
    let plan = Plan { payload_bytes_max: 60_000, all_long: true, messages_each: 10, ..Plan::default() };
    let traffic = Traffic::start(cluster.addresses(), plan).await;
    cluster.wait_until("a full disk", |status| problems(status).contains("the disk of c is full"));
    // Send more than fits into the full server's WAL.
    traffic.wait_for_progress(1000);
    let status = cluster.wait_until("a leader with free space", |s| s["leader"].is_string() && s["leader"] != "c");
    eprintln!("{}", problems(&status));
    cluster.wait_until("c to redirect its clients", |status| status["servers"][2]["sessions"] == 0);
    let admin = client(&cluster.addresses(), None).await;
    // A checkpoint can give c space for a moment, and a transfer then rightly succeeds.
    let mut transfer = Ok(());
    for _ in 0..50 {
        cluster.wait_until("c to follow with a full disk", |status| {
            problems(status).contains("the disk of c is full")
                && status["leader"].is_string()
                && status["leader"] != "c"
        });
        transfer = admin.admin().transfer_leadership("c").await;
        if transfer.is_err() {
            break;
        }
    }
    let error = transfer.unwrap_err();
    assert!(matches!(error, restante_client::Error::Rejected(restante_proto::ErrorCode::CannotLead(_))), "{error}");
    let grown = Command::new("mount").args(["-o", "remount,size=2g"]).arg(&small.0).status();
    assert!(grown.expect("mount can be run").success());
    traffic.finish().await;
    cluster.wait_until_equal();
    cluster.kill_all();
}
