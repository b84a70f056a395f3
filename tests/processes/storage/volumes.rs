//! Volumes that are missing at a start, or that come and go under a running server.
//!
//! Renames stand in for mounts. `tests/faults/namespaces/container` has real ones.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use serde_json::Value;

use crate::support::process::{self, Logged, Process};
use crate::support::{Cluster, Ran, free_ports, problems, restante, row, run, run_briefly, wait_for};

/// Moves the directory away, and leaves an empty mount point.
fn unmount(data: &Path) {
    fs::rename(data, data.with_extension("volume")).expect("move the directory");
    fs::create_dir(data).expect("create the mount point");
}

/// Undoes [`unmount`], and hides what the mount point holds.
fn mount(data: &Path) {
    fs::rename(data, data.with_extension("hidden")).expect("hide the mount point");
    fs::rename(data.with_extension("volume"), data).expect("move the directory back");
}

fn is_empty(directory: &Path) -> bool {
    fs::read_dir(directory).expect("a directory").next().is_none()
}

fn prepare(name: &str, data: &Path, flags: &[&str]) -> Ran {
    run(restante().args(["prepare", "--name", name, "--data"]).arg(data).args(flags))
}

fn store_job(cluster: &Cluster) {
    cluster.run(&["queue", "create", "jobs"]).ok();
    cluster.run(&["queue", "send", "jobs", "kept"]).ok();
}

#[track_caller]
fn assert_job_is_kept(cluster: &Cluster) {
    assert!(cluster.run(&["queue", "peek", "jobs"]).ok().contains("kept"));
}

fn has_problem(status: &Value, code: &str) -> bool {
    status["problems"].as_array().is_some_and(|problems| problems.iter().any(|problem| problem["code"] == code))
}

#[test]
fn server_stops_when_its_path_leads_elsewhere() {
    let mut cluster = Cluster::prepare(1);
    let data = cluster.data(0);
    let [real, other, moved] = ["real", "other", "moved"].map(|name| cluster.directory().join(name));
    let link = |target: &Path| {
        let new = data.with_extension("new");
        symlink(target, &new).and_then(|()| fs::rename(&new, &data)).expect("replace the link");
    };
    fs::create_dir_all(real.join("data")).unwrap();
    fs::create_dir(&other).unwrap();
    link(&real.join("data"));
    cluster.start_server(0);
    store_job(&cluster);
    assert!(cluster.log(0).contains("the guard against an unmounted volume is off"));

    link(&other);
    assert_eq!(cluster.wait_for_exit(0).code(), Some(7));
    assert!(cluster.log(0).contains("now leads to another directory") && is_empty(&other), "{}", cluster.log(0));

    link(&real.join("data"));
    cluster.start_server(0);
    assert_job_is_kept(&cluster);
    fs::rename(&real, &moved).unwrap();
    assert_eq!(cluster.wait_for_exit(0).code(), Some(7));
    assert!(cluster.log(0).contains("is gone") && !real.exists(), "{}", cluster.log(0));

    link(&moved.join("data"));
    cluster.start_server(0);
    assert_job_is_kept(&cluster);
}

#[test]
fn guarded_server_needs_a_directory_that_was_prepared_for_it() {
    let mut cluster = Cluster::prepare(3).with_arguments(&["--require-prepared"]);
    let data = cluster.data(0);
    run_briefly(&mut cluster.serve(0)).fails(6, "restante prepare --name a");
    assert!(!data.exists());
    prepare("b", &data, &[]).ok();
    run_briefly(&mut cluster.serve(0)).fails(6, "prepared for the server b, not for a");
    (0..3).for_each(|index| drop(prepare(&cluster.name(index), &cluster.data(index), &[]).ok()));
    cluster.start_all();
    store_job(&cluster);
    cluster.wait_until_equal();
    assert!(!data.join("prepared").exists() && !cluster.log(0).contains("the guard"));
    prepare("a", &data, &[]).fails(6, "has data");

    cluster.kill_all();
    for index in 0..3 {
        unmount(&cluster.data(index));
        run_briefly(&mut cluster.serve(index)).fails(6, "its volume is probably not mounted");
        assert!(is_empty(&cluster.data(index)));
    }
    // The disk of a is really lost.
    prepare("a", &data, &[]).ok();
    mount(&cluster.data(1));
    mount(&cluster.data(2));
    cluster.start_all();
    cluster.wait_until("the new disk to vote", |status| {
        row(status, "a")["replica_id"].as_u64() > Some(3) && row(status, "a")["voter"] == true
    });
    assert_job_is_kept(&cluster);
}

#[test]
fn restored_and_quarantined_directories_count_as_prepared() {
    let old = Cluster::start(1);
    store_job(&old);
    let file = old.directory().join("backup").display().to_string();
    old.run(&["backup", &file]).ok();
    let mut cluster = Cluster::prepare(1).with_arguments(&["--require-prepared"]);
    let data = cluster.data(0);
    prepare("a", &data, &[]).ok();
    run(restante().args(["restore", &file, "--data"]).arg(&data)).ok();
    fs::remove_file(data.join("prepared")).unwrap();
    cluster.start_all();
    assert_job_is_kept(&cluster);

    cluster.kill(0);
    fs::write(data.join("identity"), "damaged").unwrap();
    for _ in ["the start that quarantines", "the next"] {
        cluster.start_server(0);
        let status = cluster.wait_until("the cause", |status| has_problem(status, "no_data"));
        assert!(status["problems"].to_string().contains("--allow-damaged"), "{status:#}");
        cluster.kill(0);
    }
}

/// The servers of a directory that `restante init` wrote.
struct Initialized(tempfile::TempDir);

impl Initialized {
    fn new(servers: usize) -> Self {
        let directory = tempfile::tempdir().expect("a directory");
        let list =
            ["a", "b", "c"].iter().zip(free_ports(servers)).map(|(name, port)| format!("{name}=127.0.0.1:{port}"));
        let list = Vec::from_iter(list).join(",");
        run(restante().current_dir(&directory).args(["init", "--dir", "init", "--servers", &list])).ok();
        Self(directory)
    }

    fn path(&self, path: &str) -> PathBuf {
        self.0.path().join(path)
    }

    fn command(&self, mut command: std::process::Command, name: &str, flags: &[&str]) -> std::process::Command {
        command.current_dir(&self.0).args(flags).args(["--config", &format!("init/servers/{name}/restante.toml")]);
        command
    }

    fn serve(&self, name: &str, flags: &[&str]) -> std::process::Command {
        self.command(process::serve(restante()), name, flags)
    }

    fn start(&self, name: &str, flags: &[&str]) -> Process {
        Process::start(&mut self.serve(name, flags), Logged::Both, self.path(&format!("{name}.log")))
    }
}

#[test]
fn init_prepares_only_the_first_start() {
    let init = Initialized::new(1);
    let mut server = init.start("a", &["--data", "elsewhere"]);
    server.wait_for_log("a started as replica 1");
    server.kill();
    unmount(&init.path("elsewhere"));
    run_briefly(&mut init.serve("a", &["--data", "elsewhere"])).fails(6, "was not prepared");
    run_briefly(&mut init.serve("a", &[])).fails(6, "does not exist");
}

#[test]
fn volume_over_the_data_directory_from_init_hides_no_preparation() {
    let init = Initialized::new(1);
    let data = init.path("init/servers/a/data");
    fs::create_dir_all(&data).unwrap();
    prepare("a", &data.with_extension("volume"), &[]).ok();
    mount(&data);
    let mut server = init.start("a", &[]);
    server.wait_for_log("a started as replica 1");
    server.kill();
    fs::rename(&data, data.with_extension("volume")).unwrap();
    fs::rename(data.with_extension("hidden"), &data).unwrap();
    run_briefly(&mut init.serve("a", &[])).fails(6, "was not prepared");
}

#[test]
fn folder_from_init_that_is_copied_again_replaces_no_disk() {
    let init = Initialized::new(3);
    let data = init.path("init/servers/c/data");
    let mark_path = init.path("init/servers/c/data-prepared");
    let mark = fs::read(&mark_path).unwrap();
    let [a, b, mut c] = ["a", "b", "c"].map(|name| init.start(name, &[]));
    [&a, &b, &c].iter().for_each(|server| drop(server.wait_for_log("started as replica")));
    c.kill();
    unmount(&data);
    fs::write(mark_path, mark).unwrap();
    let c = init.start("c", &[]);
    c.wait_for_log("If the disk is new, run `restante prepare --config FILE` on c");
    run(&mut init.command(restante(), "c", &["prepare"])).ok();
    c.wait_for_log("joining a cluster with a new disk");
}

#[test]
fn empty_servers_bootstrap_no_cluster_beside_the_store_of_an_earlier_one() {
    let mut cluster = Cluster::prepare(2);
    let store = cluster.directory().join("store");
    cluster.set_arguments(&["--object-store", &store.display().to_string(), "--backup-retention", "off"]);
    cluster.start_all();
    store_job(&cluster);
    let earlier = cluster.wait_until_equal()["cluster"].as_str().unwrap().to_owned();
    wait_for("objects in the store", || store.join(&earlier).exists().then_some(()));
    cluster.kill_all();
    (0..2).for_each(|index| unmount(&cluster.data(index)));
    cluster.start_all();
    let status = cluster.wait_until("both servers to name the cause", |status| {
        problems(status).matches(&format!("holds an earlier cluster ({earlier})")).count() == 2
    });
    assert!(status["cluster"].is_null(), "{status:#}");

    prepare("a", &cluster.data(0), &["--new-cluster"]).ok();
    cluster.wait_for_leader();
    assert_ne!(cluster.wait_until_equal()["cluster"], earlier);
}

#[test]
fn disk_that_returns_during_its_replacement_keeps_its_vote_and_names_the_way_out() {
    let mut cluster = Cluster::start(3);
    store_job(&cluster);
    let data = cluster.data(2);
    cluster.kill(2);
    unmount(&data);
    // The empty directory joins, but cannot catch up, because no other server reaches the address that it announces.
    let list = format!("a={},b={},c=127.0.0.1:{}", cluster.address(0), cluster.address(1), free_ports(1)[0]);
    let mut command = process::serve(restante());
    command.args(["--name", "c", "--cluster", &list, "--listen", &format!("127.0.0.1:{}", free_ports(1)[0])]);
    let mut empty = Process::start(command.arg("--data").arg(&data), Logged::Both, data.with_extension("empty"));
    empty.wait_for_log("joining a cluster with a new disk");
    empty.kill();
    mount(&data);
    cluster.start_server(2);
    cluster.wait_until("the cause, and three voters", |status| {
        let has_cause = has_problem(status, "disk_replaced") && !has_problem(status, "catching_up");
        has_cause && status["voters"] == 3 && row(status, "c")["voter"] == true
    });

    cluster.kill(0);
    cluster.run(&["queue", "send", "jobs", "more"]).ok();
    cluster.wait_until("a quorum with the old disk", |status| {
        status["leader"].is_string() && status["voters_reachable"] == 2
    });
    cluster.start_server(0);

    cluster.kill(2);
    unmount(&data);
    cluster.start_server(2);
    cluster.wait_until("the end of the replacement", |status| status["health"] == "healthy");
    assert_job_is_kept(&cluster);
}
