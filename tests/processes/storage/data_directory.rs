//! Data directories that are lost or damaged, or that belong to another server, cluster or version.

use std::fs;
use std::path::{Path, PathBuf};

use crc32c::{crc32c, crc32c_append};

use crate::support::process::Process;
use crate::support::traffic::{Plan, Traffic};
use crate::support::{Cluster, free_ports, problems, restante, row, run_briefly, wait_for};

/// Deletes the data directory of a stopped server.
fn wipe(cluster: &Cluster, index: usize) {
    fs::remove_dir_all(cluster.data(index)).expect("remove");
}

/// Waits until server `index` votes with a replica id above `before` and has little lag.
#[track_caller]
fn wait_for_new_voter(cluster: &Cluster, index: usize, before: u64) {
    let name = cluster.name(index);
    cluster.wait_until("a new replica id that votes", |status| {
        let row = row(status, &name);
        row["replica_id"].as_u64() > Some(before)
            && row["voter"] == true
            && row["lag"].as_u64().is_some_and(|lag| lag < 100)
    });
}

#[track_caller]
fn replica_id(cluster: &Cluster, index: usize) -> u64 {
    let name = cluster.name(index);
    let status = cluster.wait_until("a replica id", |status| row(status, &name)["replica_id"].is_u64());
    row(&status, &name)["replica_id"].as_u64().expect("checked above")
}

#[tokio::test(flavor = "multi_thread")]
async fn empty_disk_rejoins_with_new_replica_id_and_votes() {
    let mut cluster = Cluster::start(3);
    let traffic = Traffic::start(cluster.addresses(), Plan::default()).await;
    traffic.wait_for_progress(100);
    let leader = cluster.wait_for_leader();
    let kept = cluster.directory().join("kept");
    // Replace a follower's disk first, then the leader's.
    for victim in [(leader + 1) % 3, leader] {
        let before = replica_id(&cluster, victim);
        cluster.kill(victim);
        drop(fs::remove_dir_all(&kept));
        fs::rename(cluster.data(victim), &kept).unwrap();
        cluster.start_server(victim);
        wait_for_new_voter(&cluster, victim, before);
        traffic.wait_for_progress(100);
        // With the third server down, the quorum needs the new disk.
        let third = (leader + 2) % 3;
        cluster.kill(third);
        traffic.wait_for_progress(100);
        cluster.start_server(third);
        traffic.wait_for_progress(100);
    }
    // A server started on the replaced disk exits with an error and affects nothing else.
    let new = cluster.directory().join("new");
    cluster.kill(leader);
    fs::rename(cluster.data(leader), &new).unwrap();
    fs::rename(&kept, cluster.data(leader)).unwrap();
    run_briefly(&mut cluster.serve(leader)).fails(10, "its current data lies under the mount point");
    fs::rename(cluster.data(leader), &kept).unwrap();
    fs::rename(&new, cluster.data(leader)).unwrap();
    cluster.start_server(leader);
    traffic.finish().await;
    cluster.wait_until_equal();
}

#[test]
fn stale_disk_is_rejected_after_all_disks_were_replaced() {
    let mut cluster = Cluster::start(3);
    let [kept, new] = ["kept", "new"].map(|name| cluster.directory().join(name));
    for index in [2, 1, 0] {
        let before = replica_id(&cluster, index);
        cluster.kill(index);
        if index == 2 {
            fs::rename(cluster.data(index), &kept).expect("move directory");
        } else {
            wipe(&cluster, index);
        }
        cluster.start_server(index);
        wait_for_new_voter(&cluster, index, before);
    }
    cluster.kill(2);
    fs::rename(cluster.data(2), &new).expect("move directory");
    fs::rename(&kept, cluster.data(2)).expect("move directory back");
    run_briefly(&mut cluster.serve(2)).fails(10, "its current data lies under the mount point");
}

/// Two clusters use the same server names, and one lists an address of the other by mistake.
#[test]
fn same_named_server_of_another_cluster_evicts_no_member() {
    let cluster = Cluster::start(3);
    let before = replica_id(&cluster, 0);
    let list = format!("a=127.0.0.1:{},b={}", free_ports(1)[0], cluster.address(1));
    let mut stranger = Process::extra_server("a", &list, cluster.directory());
    stranger.wait_for_log("a was recently up with a different disk");
    stranger.kill();
    assert_eq!(replica_id(&cluster, 0), before);
    cluster.wait_until_equal();
}

#[test]
fn wiped_servers_do_not_bootstrap_a_second_cluster() {
    let mut cluster = Cluster::start(3);
    cluster.run(&["register", "alice"]).ok();
    let id = cluster.wait_until_equal()["cluster"].clone();
    assert!(id.is_string());
    cluster.kill_all();
    wipe(&cluster, 0);
    wipe(&cluster, 1);
    let has_none = |cluster: &Cluster, index: usize| !cluster.data(index).join("identity").exists();

    // Server a is first in the list and would bootstrap, but it cannot reach the others.
    cluster.start_server(0);
    let status = cluster.wait_until("a server that says what it waits for", |status| {
        let problems = problems(status);
        problems.contains("a is waiting to bootstrap or join: cannot reach b at")
            && problems.contains("a is waiting to bootstrap or join: cannot reach c at")
    });
    assert!(status["cluster"].is_null() && has_none(&cluster, 0), "{status:#?}");

    // Two empty servers must not bootstrap while the third is unreachable.
    cluster.start_server(1);
    let status = cluster.wait_until("two servers that wait for the third", |status| {
        let problems = problems(status);
        let only_third = |who: &str, other: &str| {
            problems.contains(&format!("{who} is waiting to bootstrap or join: cannot reach c at"))
                && !problems.contains(&format!("{who} is waiting to bootstrap or join: cannot reach {other} at"))
        };
        only_third("a", "b") && only_third("b", "a")
    });
    assert!(status["cluster"].is_null() && has_none(&cluster, 0) && has_none(&cluster, 1), "{status:#?}");

    // The third server has the cluster's data, but no quorum to admit the others.
    cluster.start_server(2);
    let status = cluster.wait_until("two servers that are not taken in", |status| {
        let problems = problems(status);
        problems.contains("a is waiting to bootstrap or join: c rejected the join request")
            && problems.contains("b is waiting to bootstrap or join: c rejected the join request")
    });
    assert_eq!(status["cluster"], id);
    assert!(status["leader"].is_null() && has_none(&cluster, 0) && has_none(&cluster, 1), "{status:#?}");
}

#[test]
fn server_with_data_of_another_cluster_does_not_disrupt() {
    let mut cluster = Cluster::start(3);
    cluster.run(&["register", "alice"]).ok();
    let first = cluster.wait_until_equal()["cluster"].clone();
    cluster.kill_all();
    // Bootstrap a second cluster with the same names and addresses.
    let kept = cluster.directory().join("kept");
    fs::rename(cluster.data(2), &kept).unwrap();
    wipe(&cluster, 0);
    wipe(&cluster, 1);
    cluster.start_all();
    cluster.wait_for_leader();
    cluster.run(&["register", "bob"]).ok();
    let second = cluster.wait_until_equal()["cluster"].clone();
    assert_ne!(first, second);

    cluster.kill(2);
    let own = cluster.directory().join("own");
    fs::rename(cluster.data(2), &own).unwrap();
    fs::rename(&kept, cluster.data(2)).unwrap();
    cluster.start_server(2);
    let says = |status: &serde_json::Value, server: &str, other: &serde_json::Value| {
        let start = format!("{server} is unreachable");
        let id = other.as_str().expect("an id");
        problems(status).lines().any(|line| line.starts_with(&start) && line.contains(id))
    };
    wait_for("c to name the cluster of the others", || {
        let seen = cluster.run(&["status", "--json", "--servers", &cluster.address(2)]).stdout;
        says(&serde_json::from_str(&seen).ok()?, "a", &second).then_some(())
    });
    let status = cluster.wait_until("the others to name the cluster of c", |status| {
        status["leader"].is_string() && says(status, "c", &first)
    });
    assert_eq!(row(&status, "c")["leader"], serde_json::Value::Null, "{status:#?}");
    let two = format!("{},{}", cluster.address(0), cluster.address(1));
    cluster.run(&["register", "carol", "--servers", &two]).ok();
    // A client given servers of both clusters uses the first it reaches or reports the mismatch.
    let mixed = cluster.run(&["send", "--from", "bob", "--to", "carol", "hello"]);
    assert!(mixed.code == 0 || mixed.stderr.contains("belongs to cluster"), "{mixed:#?}");
    let unharmed = row(&status, "c")["replica_id"].clone();
    assert_eq!(unharmed, 3);

    cluster.kill(2);
    wipe(&cluster, 2);
    fs::rename(&own, cluster.data(2)).unwrap();
    cluster.start_server(2);
    let status = cluster.wait_until_equal();
    assert_eq!((&status["cluster"], &status["clients"]), (&second, &2.into()));
}

/// The contents of all files under `directory`.
fn contents(directory: &Path) -> Vec<(PathBuf, Vec<u8>)> {
    let mut all = Vec::new();
    for entry in fs::read_dir(directory).expect("a directory") {
        let path = entry.expect("an entry").path();
        if path.is_dir() {
            all.extend(contents(&path));
        } else {
            let bytes = fs::read(&path).expect("a file");
            all.push((path, bytes));
        }
    }
    all.sort();
    all
}

#[test]
fn data_of_another_server_is_rejected_and_untouched() {
    let mut cluster = Cluster::start(3);
    cluster.kill_all();
    wipe(&cluster, 1);
    fs::rename(cluster.data(0), cluster.data(1)).unwrap();
    let before = contents(&cluster.data(1));
    run_briefly(&mut cluster.serve(1)).fails(7, "belongs to server a, not to b");
    assert!(contents(&cluster.data(1)) == before, "the directory was changed");
}

#[test]
fn two_processes_cannot_use_one_directory() {
    let mut cluster = Cluster::start(3);
    run_briefly(&mut cluster.serve(0)).fails(6, "in use by another process");
    // The first process is unaffected: it is needed for the quorum here.
    cluster.kill(1);
    cluster.run(&["register", "alice"]).ok();
}

/// The first segment of a server's WAL.
fn segment(cluster: &Cluster, index: usize) -> PathBuf {
    let entries = fs::read_dir(cluster.data(index).join("log")).expect("a log");
    let paths = entries.map(|entry| entry.expect("an entry").path());
    paths.filter(|path| path.extension().is_some_and(|e| e == "seg")).min().expect("a segment")
}

#[test]
fn newer_data_format_is_rejected_and_untouched() {
    let mut cluster = Cluster::start(3);
    cluster.run(&["register", "alice"]).ok();
    cluster.kill_all();
    // The format version is at byte 8. Each file type has its own checksum layout.
    let set_format = |bytes: &mut [u8], format: u32| {
        bytes[8..12].copy_from_slice(&format.to_le_bytes());
        let crc = crc32c_append(crc32c(&format.to_le_bytes()), &bytes[16..]);
        bytes[12..16].copy_from_slice(&crc.to_le_bytes());
    };
    let newer_segment = |bytes: &mut [u8]| {
        bytes[8..12].copy_from_slice(&99u32.to_le_bytes());
        let crc = crc32c(&bytes[..40]);
        bytes[40..44].copy_from_slice(&crc.to_le_bytes());
    };
    let data = cluster.data(0);
    for path in [data.join("manifest"), data.join("identity"), segment(&cluster, 0)] {
        let good = fs::read(&path).unwrap();
        let mut bytes = good.clone();
        if path.extension().is_some() {
            newer_segment(&mut bytes)
        } else {
            set_format(&mut bytes, 99)
        }
        fs::write(&path, &bytes).unwrap();
        let before = contents(&data);
        run_briefly(&mut cluster.serve(0)).fails(7, "newer version");
        assert!(contents(&data) == before, "the directory was changed because of {}", path.display());
        assert!(!data.join("quarantine").exists(), "valid data was quarantined because of {}", path.display());
        fs::write(&path, good).unwrap();
    }
    let path = data.join("manifest");
    let good = fs::read(data.join("manifest")).unwrap();
    let mut older = good.clone();
    set_format(&mut older, 2);
    fs::write(&path, older).unwrap();
    let before = contents(&data);
    run_briefly(&mut cluster.serve(0)).fails(7, "older version");
    assert!(contents(&data) == before, "an older directory was changed");
    fs::write(&path, good).unwrap();
    cluster.start_all();
    assert_eq!(cluster.wait_until_equal()["clients"], 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn damaged_wal_is_quarantined_and_server_rejoins() {
    let mut cluster = Cluster::start(3);
    let traffic = Traffic::start(cluster.addresses(), Plan::default()).await;
    traffic.wait_for_progress(300);
    let follower = (cluster.wait_for_leader() + 1) % 3;
    let before = replica_id(&cluster, follower);
    cluster.kill(follower);
    let path = segment(&cluster, follower);
    let mut bytes = fs::read(&path).unwrap();
    let used = bytes.iter().rposition(|byte| *byte != 0).expect("something was written");
    bytes[used / 2] ^= 1 << 3;
    fs::write(&path, &bytes).unwrap();
    cluster.start_server(follower);
    wait_for_new_voter(&cluster, follower, before);
    traffic.wait_for_progress(100);

    let quarantine = cluster.data(follower).join("quarantine");
    let quarantined: Vec<PathBuf> = fs::read_dir(&quarantine).unwrap().map(|entry| entry.unwrap().path()).collect();
    assert_eq!(quarantined.len(), 1, "{quarantined:?}");
    let reason = fs::read_to_string(quarantined[0].join("reason.txt")).unwrap();
    assert!(reason.contains("checksum") || reason.contains("damage"), "{reason}");
    let damaged = quarantined[0].join("log").join(path.file_name().unwrap());
    assert!(fs::read(damaged).unwrap() == bytes, "nothing is changed or deleted");
    let name = cluster.name(follower);
    let status = cluster.status().unwrap();
    assert!(problems(&status).contains(&format!("{name} holds quarantined data")), "{status:#?}");
    assert!(cluster.log(follower).contains("damaged"));

    // The rejoined server counts towards the quorum.
    cluster.kill((follower + 1) % 3);
    traffic.wait_for_progress(100);
    cluster.start_server((follower + 1) % 3);
    traffic.finish().await;
    cluster.wait_until_equal();

    let data = cluster.data(follower);
    let command =
        |arguments: &[&str]| run_briefly(restante().arg("quarantine").args(arguments).arg("--data").arg(&data));
    cluster.kill(follower);
    command(&["delete", "--yes"]).fails(1, "Nothing was deleted");
    cluster.start_server(follower);
    assert_eq!(command(&["list", "--json"]).json()["quarantined"][0]["reason"], reason.lines().next().unwrap());
    let once_serving = |arguments: &[&str]| {
        wait_for("the server to serve", || Some(command(arguments)).filter(|ran| !ran.stderr.contains("unhealthy")))
    };
    once_serving(&["delete"]).fails(2, "would delete 1 quarantined data set");
    assert_eq!(once_serving(&["delete", "--yes"]).ok(), "deleted 1 quarantined data set\n");
    cluster.wait_until("the end of the problem", |status| !problems(status).contains("quarantined data"));
}

#[test]
fn quarantine_is_kept_until_the_server_has_rejoined() {
    let data = tempfile::tempdir().unwrap();
    let quarantined = data.path().join("quarantine/1-1000/log");
    fs::create_dir_all(&quarantined).unwrap();
    run_briefly(restante().args(["quarantine", "delete", "--yes", "--data"]).arg(data.path()))
        .fails(1, "has not rejoined");
    assert!(quarantined.exists());
}
