//! Verification, restores around unreadable objects, and paused copies.

use std::fs;
use std::path::Path;

use restante_client::Start;
use restante_object_format::{LogEntries, decode, encode};
use serde_json::{Value, json};

use super::{Site, publish, replay, wait_until_tiered};
use crate::support::http::{ask, call};
use crate::support::queues::next_job;
use crate::support::traffic::{client, within};
use crate::support::{self, Cluster, problems, run, run_briefly, wait_for};

fn flip_last_bit(path: &Path) {
    let mut bytes = fs::read(path).expect("an object");
    *bytes.last_mut().expect("a byte") ^= 1;
    fs::write(path, bytes).expect("write");
}

fn last_index(site: &Site) -> u64 {
    site.periods().last().and_then(|period| period["to_index"].as_u64()).expect("a period")
}

/// Restarts the server with a new first key, which is also in the file `new`, and waits for the snapshot that follows.
fn change_key(site: &Site, cluster: &mut Cluster) {
    cluster.kill(0);
    run(support::restante().args(["object-store", "create-key", &site.path("new")])).ok();
    fs::rename(site.path("key"), site.path("old")).expect("rename");
    fs::write(site.path("key"), ["new", "old"].map(|it| fs::read(site.path(it)).expect("a key")).concat())
        .expect("write");
    cluster.set_arguments(&["--object-store", &site.path("store"), "--encryption-key", &site.path("key")]);
    cluster.start_server(0);
    wait_for("a snapshot with the new key", || site.objects("/manifests/").get(1).cloned());
}

#[tokio::test(flavor = "multi_thread")]
async fn only_what_can_be_read_is_restorable_and_any_intact_path_is_used() {
    let site = Site::new();
    let mut old = site.start(1, &[]);
    let first = client(&old.addresses(), None).await;
    publish(&first, 1..=1).await;
    wait_until_tiered(&first, 1).await;
    old.run(&["queue", "create", "jobs"]).ok();
    site.wait_for_backup(&old);
    change_key(&site, &mut old);
    old.run(&["queue", "send", "jobs", "job"]).ok();
    site.wait_for_backup(&old);
    old.kill(0);
    let end = last_index(&site);
    let verify = || site.run(&["object-store", "verify", "--json"]);
    let verified = verify().json()["clusters"][0].clone();
    let counts = ["applied_index", "snapshots", "digests_compared", "topic_objects"].map(|it| verified[it].as_u64());
    assert_eq!(counts, [end, 2, 3, 1].map(Some), "{verified}");
    let restores_the_end = |cluster: &Cluster| {
        let ran = site.restore(cluster, &["--json"]);
        let warnings = ran.stderr.clone();
        assert_eq!(ran.json()["backup"]["state_digest"], verified["state_digest"]);
        warnings
    };

    let part = site.objects("/snapshots/").pop().expect("a part");
    let topic = site.objects("/topics/").remove(0);
    flip_last_bit(&part);
    assert!(restores_the_end(&site.cluster(1, &[])).contains("skipping a snapshot"));
    assert!(verify().fails(7, "1 problem").stdout.contains("/snapshots/"));
    assert_eq!(last_index(&site), end);
    flip_last_bit(&part);
    flip_last_bit(&topic);
    assert!(verify().fails(7, "1 problem").stdout.contains("/topics/"));
    flip_last_bit(&topic);

    // The latest point is never replaced by an earlier one, and the failed restore can be run again.
    let log = site.objects("/log/").pop().expect("an object");
    let new = site.cluster(3, &[]);
    flip_last_bit(&log);
    site.restore(&new, &[]).fails(7, &format!("--at-index {}", last_index(&site)));
    (0..3).for_each(|index| drop(run_briefly(&mut new.serve(index)).fails(7, "incomplete restore")));
    flip_last_bit(&log);
    restores_the_end(&new);

    fs::copy(site.path("old"), site.path("key")).expect("copy");
    assert!(last_index(&site) < end);
    site.restore(&site.cluster(1, &[]), &["--at-index", &last_index(&site).to_string()]).ok();
    site.restore(&site.cluster(1, &[]), &[]).fails(2, "another key");
    verify().fails(7, "problems");
    fs::copy(site.path("new"), site.path("key")).expect("copy");
    restores_the_end(&site.cluster(1, &[]));
}

#[test]
fn verify_notices_a_log_that_does_not_lead_to_the_next_snapshot() {
    let site = Site::new();
    let mut cluster = Cluster::prepare(1).with_arguments(&["--object-store", &site.path("store")]);
    cluster.start_all();
    wait_for("a snapshot", || site.objects("/manifests/").pop());
    cluster.run(&["queue", "create", "jobs"]).ok();
    site.wait_for_backup(&cluster);
    let plain = site.objects("/log/");
    change_key(&site, &mut cluster);
    cluster.run(&["queue", "send", "jobs", "job"]).ok();
    site.wait_for_backup(&cluster);
    site.run(&["object-store", "verify"]).ok();
    for path in &plain {
        let name = path.strip_prefix(site.path("store")).expect("an object").to_string_lossy();
        decode::<LogEntries>(&name, fs::read(path).expect("read"), None).expect("the name is right");
        fs::write(path, encode(&name, &LogEntries::default(), None).expect("encode")).expect("write");
    }
    assert!(site.run(&["object-store", "verify"]).fails(7, "1 problem").stdout.contains("but the snapshot there has"));
    plain.iter().for_each(|path| fs::remove_file(path).expect("remove"));
    assert!(site.run(&["object-store", "verify"]).fails(7, "1 problem").stdout.contains("the log has a gap"));
    site.run(&["object-store", "verify", "--latest"]).ok();
}

#[tokio::test(flavor = "multi_thread")]
async fn paused_copy_keeps_everything_through_restarts_until_it_is_resumed() {
    let site = Site::new();
    let old = Cluster::start(1);
    let run_on = |cluster: &Cluster, line: &str| cluster.run(&Vec::from_iter(line.split(' '))).ok();
    let file = site.path("backup");
    for line in [
        "queue create jobs",
        "queue create ticks",
        "register bob",
        "send --to bob hello",
        "queue send jobs lasting",
        "topic retain news",
        "publish news headline",
        "schedule create often --every 1s --queue ticks tick",
        "topic retain events --max-age 3s",
    ] {
        run_on(&old, line);
    }
    // On a slow machine, the messages may expire before they are backed up.
    let mut new = wait_for("a backup with messages that have expired since", || {
        let _ = fs::remove_file(&file);
        for line in ["queue send jobs brief --ttl 3s", "publish events history", &format!("backup {file}")] {
            run_on(&old, line);
        }
        wait_for("the expiry", || (!run_on(&old, "replay events").contains("history")).then_some(()));
        let new = Cluster::prepare(3);
        let warnings = site.restore(&new, &[&file, "--paused"]).stderr;
        ["1 topic: events", "their own TTL", "1 schedule"].iter().all(|it| warnings.contains(it)).then_some(new)
    });
    drop(old);
    new.start_all();
    let count_ticks = |cluster: &Cluster| {
        cluster.run(&["queue", "show", "ticks", "--json"]).json()["stats"]["ready"].as_u64().expect("a count")
    };
    let ticks = count_ticks(&new);
    new.kill_all();
    new.start_all();
    new.kill(new.wait_for_leader());
    let address = new.address(new.wait_for_leader());
    let client = client(&new.addresses(), None).await;
    new.wait_until("it is paused", |status| problems(status).contains("are paused"));
    let polled = ask(&address, "GET", "/v1/clients/bob/inbox?wait=1", None).expect_status(200);
    assert_eq!(polled["messages"], json!([]));
    let mut jobs = client.queue("jobs").consume(8).await.expect("consume");
    let mut inbox = client.consume("bob", 8).await.expect("consume");
    let mut cursor = client.topic("news").cursor("reader", Start::Earliest).await.expect("open");
    let shown = ["queue peek jobs", "replay events", "peek bob"].map(|line| run_on(&new, line)).concat();
    assert!(["lasting", "brief", "history", "hello"].iter().all(|it| shown.contains(it)), "{shown}");
    assert_eq!(count_ticks(&new), ticks);
    tokio::select! {
        biased;
        _ = jobs.next() => panic!("a job was delivered"),
        _ = inbox.next() => panic!("a message was delivered"),
        _ = cursor.next() => panic!("a cursor has moved"),
        _ = client.clients() => {}
    }

    run_on(&new, "resume");
    assert_eq!(next_job(&mut jobs).await.payload, "lasting");
    within("a message", inbox.next()).await.expect("a message").expect("no error");
    within("an event", cursor.next()).await.expect("an event").expect("no error");
    wait_for("an occurrence", || (count_ticks(&new) > ticks).then_some(()));
    assert!(!run_on(&new, "queue peek jobs").contains("brief") && !run_on(&new, "replay events").contains("history"));
    new.wait_until("it has resumed", |status| !problems(status).contains("are paused"));
    assert_eq!(call(&address, "POST", "/resume", None).status, 204);
}

#[tokio::test(flavor = "multi_thread")]
async fn copy_is_listed_with_its_origin_or_takes_the_topics_to_its_own_store() {
    let site = Site::new();
    let staging = Site::new();
    let production = site.start(1, &[]);
    let first = client(&production.addresses(), None).await;
    publish(&first, 1..=3).await;
    wait_until_tiered(&first, 3).await;
    site.wait_for_backup(&production);
    let mut beside = site.cluster(1, &[]);
    let mut apart = staging.cluster(1, &[]);
    let point = site.restore(&beside, &["--paused", "--json"]).json()["backup"].clone();
    site.restore(&apart, &["--paused"]).ok();

    fs::copy(site.path("key"), staging.path("key")).expect("copy");
    let copy = || site.run(&["object-store", "copy-topics", "--to", &staging.path("store"), "--json"]).json();
    assert!(copy()["copied"] != 0 && copy()["copied"] == 0);
    publish(&first, 4..=4).await;
    apart.start_all();
    beside.start_all();
    assert_eq!(replay(&client(&apart.addresses(), None).await, Start::Earliest).await, Ok(vec![1, 2, 3]));
    wait_for("its own backup", || staging.objects("/manifests/").pop());
    assert_eq!(staging.restore(&staging.cluster(1, &[]), &["--json"]).json()["paused"], true);

    let listed = wait_for("the copy", || {
        let listed = site.run(&["object-store", "list", "--json"]).json()["clusters"].clone();
        (listed[1]["origin"]["continued_until"].is_string() && listed[1]["snapshots"] == 1).then_some(listed)
    });
    assert_eq!([&listed[0]["origin"], &listed[0]["servers"]], [&Value::Null, &json!(["a"])]);
    assert_eq!(
        [&listed[1]["origin"]["cluster"], &listed[1]["origin"]["index"]],
        [&point["cluster"], &point["applied_index"]]
    );
    let new = site.cluster(1, &[]);
    let id = listed[1]["cluster"].as_str().expect("an id");
    site.restore(&new, &[]).fails(2, "a copy of");
    assert!(site.restore(&new, &["--cluster-id", id]).stderr.contains("it lacks what that cluster did"));
}
