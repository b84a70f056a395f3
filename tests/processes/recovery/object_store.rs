//! Tiered topics, the continuous backup and encryption, with a directory as the object store.

mod restores;

use std::fs;
use std::path::{Path, PathBuf};

use futures::future::try_join_all;
use restante_client::{Client, Error, Message, RetentionOptions, Start, TopicEvent};
use restante_proto::{ErrorCode, Offset};
use serde_json::Value;

use crate::support::http::ask;
use crate::support::traffic::{client, within};
use crate::support::wait::eventually;
use crate::support::{self, Cluster, Ran, problems, run, wait_for};

/// A directory with a store and a key, which outlives the clusters that use them.
struct Site(tempfile::TempDir);

impl Site {
    fn new() -> Self {
        let site = Self(tempfile::tempdir().expect("a directory"));
        run(support::restante().args(["object-store", "create-key", &site.path("key")])).ok();
        site
    }

    fn path(&self, name: &str) -> String {
        self.0.path().join(name).display().to_string()
    }

    /// Prepares servers that keep no message of a topic on their disks, with `more` flags.
    fn cluster(&self, servers: usize, more: &[&str]) -> Cluster {
        let store = self.path("store");
        let key = self.path("key");
        let flags = ["--object-store", &store, "--encryption-key", &key, "--local-topic-bytes", "1"];
        Cluster::prepare(servers).with_arguments(&[&flags, more].concat())
    }

    fn start(&self, servers: usize, more: &[&str]) -> Cluster {
        let mut cluster = self.cluster(servers, more);
        cluster.start_all();
        cluster.wait_for_leader();
        cluster
    }

    fn run(&self, arguments: &[&str]) -> Ran {
        let store = self.path("store");
        let key = self.path("key");
        run(support::restante().args(arguments).args(["--object-store", &store, "--encryption-key", &key]))
    }

    /// Restores into the data directories of `cluster`.
    fn restore(&self, cluster: &Cluster, more: &[&str]) -> Ran {
        let names = Vec::from_iter((0..cluster.len()).map(|index| cluster.name(index))).join(",");
        let data = cluster.directory().display().to_string();
        self.run(&[&["restore", "--for", &names, "--data", &data], more].concat())
    }

    /// The periods that can be restored for the only cluster.
    fn periods(&self) -> Vec<Value> {
        let listing = self.run(&["object-store", "list", "--json"]).json();
        listing["clusters"][0]["restorable"].as_array().cloned().unwrap_or_default()
    }

    /// Waits until the backup has everything that `cluster` has applied.
    fn wait_for_backup(&self, cluster: &Cluster) {
        let applied = cluster.wait_until_equal()["servers"][0]["applied_index"].as_u64().expect("an index");
        wait_for("the backup", || (self.periods().last()?["to_index"].as_u64()? >= applied).then_some(()));
    }

    /// The files of the objects whose names contain `part`, in order.
    fn objects(&self, part: &str) -> Vec<PathBuf> {
        fn walk(directory: &Path, files: &mut Vec<PathBuf>) {
            for path in fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path()) {
                if path.is_dir() { walk(&path, files) } else { files.push(path) }
            }
        }
        let mut files = Vec::new();
        walk(self.0.path().join("store").as_path(), &mut files);
        files.retain(|path| path.to_string_lossy().contains(part) && !path.to_string_lossy().contains('#'));
        files.sort();
        files
    }
}

fn payload(number: u64) -> String {
    format!("order number {number}")
}

/// Publishes the messages with these offsets to the retained topic `orders`.
async fn publish(client: &Client, offsets: std::ops::RangeInclusive<u64>) {
    client.topic("orders").retain(RetentionOptions::new()).await.expect("retain");
    for offset in offsets {
        let ack = client.publish("orders", Message::new(payload(offset)).key(format!("k{offset}"))).await;
        assert_eq!(ack.expect("publish").offset, Offset(offset));
    }
}

async fn wait_until_tiered(client: &Client, messages: u64) {
    let tiered =
        async || client.topic("orders").info().await.ok().and_then(|topic| topic.log).map(|log| log.tiered_messages);
    eventually("the messages are tiered", async || tiered().await == Some(messages)).await;
}

/// Reads `orders` to its end, checks each payload, and returns the offsets.
async fn replay(client: &Client, start: Start) -> Result<Vec<u64>, Error> {
    let mut reader = client.topic("orders").read(start).await?;
    let mut offsets = Vec::new();
    while !reader.is_caught_up() {
        let TopicEvent::Message(message) = within("a message", reader.next()).await.expect("an event")? else {
            panic!("a gap after {offsets:?}");
        };
        assert_eq!(message.payload, payload(message.offset.0));
        offsets.push(message.offset.0);
    }
    Ok(offsets)
}

#[tokio::test(flavor = "multi_thread")]
async fn readers_pass_from_the_store_to_live_messages_through_a_failover() {
    let site = Site::new();
    let mut cluster = site.start(3, &[]);
    let client = client(&cluster.addresses(), None).await;
    publish(&client, 1..=100).await;
    wait_until_tiered(&client, 100).await;
    let mut cursor = client.topic("orders").cursor("billing", Start::Offset(Offset(41))).await.expect("open");
    assert_eq!(client.topic("orders").cursor_info("billing").await.expect("a cursor").stats.ready, 60);
    cluster.kill(cluster.wait_for_leader());
    let reading = async {
        for offset in 41..=200 {
            let event = within("a message", cursor.next()).await;
            assert!(matches!(&event, Some(Ok(TopicEvent::Message(it))) if it.payload == payload(offset)), "{event:?}");
        }
    };
    tokio::join!(reading, publish(&client, 101..=200));
    wait_until_tiered(&client, 200).await;
    let replays = try_join_all((0..4).map(|_| replay(&client, Start::Earliest))).await.expect("replay");
    assert!(replays.iter().all(|offsets| offsets.iter().copied().eq(1..=200)));
    assert_eq!(client.topic("orders").last_with_key("k1").await.err(), Some(Error::Rejected(ErrorCode::Tiered)));
    for path in site.objects("") {
        assert!(fs::read(&path).expect("an object").starts_with(b"age-encryption.org/v1"), "{}", path.display());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn topic_at_its_quota_rejects_publishes_until_it_has_a_store() {
    let mut cluster = support::mail::single_server(&["--inbox-messages", "10"]);
    let client = client(&cluster.addresses(), None).await;
    publish(&client, 1..=10).await;
    assert!(client.publish("orders", payload(11)).await.is_err_and(|error| error.is_full()));
    let is_reported =
        |cluster: &Cluster| cluster.run(&["status"]).stdout.contains("topic orders in namespace default has reached");
    wait_for("the problem", || is_reported(&cluster).then_some(()));

    let site = Site::new();
    cluster.kill(0);
    cluster.set_arguments(&["--object-store", &site.path("store")]);
    cluster.start_all();
    for offset in 11..=30 {
        eventually("the topic has room", async || client.publish("orders", payload(offset)).await.is_ok()).await;
    }
    assert_eq!(replay(&client, Start::Earliest).await, Ok(Vec::from_iter(1..=30)));
    wait_for("the end of the problem", || (!is_reported(&cluster)).then_some(()));
}

#[tokio::test(flavor = "multi_thread")]
async fn limits_remove_single_messages_and_objects_outlive_them_for_the_backup() {
    let site = Site::new();
    let mut cluster = site.start(1, &[]);
    let client = client(&cluster.addresses(), None).await;
    publish(&client, 1..=50).await;
    wait_until_tiered(&client, 50).await;
    client.topic("orders").retain(RetentionOptions::new().max_messages(7)).await.expect("retain");
    assert_eq!(replay(&client, Start::Earliest).await, Ok(Vec::from_iter(44..=50)));
    client.topic("orders").purge().await.expect("purge");
    // An upload that was never recorded: its range overlaps that of a recorded one.
    publish(&client, 51..=51).await;
    wait_until_tiered(&client, 1).await;
    let mut needed = site.objects("/topics/");
    let orphan = needed[0].with_file_name(format!("{:020}-{:020}-{:020}", 51, 52, 0));
    fs::write(&orphan, "orphan").expect("write");
    cluster.kill(0);
    cluster.start_server(0);
    wait_for("the orphan is deleted", || (!orphan.exists()).then_some(()));
    assert_eq!(site.objects("/topics/"), needed, "the backup needs them for a week");
    cluster.kill(0);
    let store = site.path("store");
    let key = site.path("key");
    cluster.set_arguments(&["--object-store", &store, "--encryption-key", &key, "--backup-retention", "1s"]);
    cluster.start_server(0);
    needed.drain(..needed.len() - 1);
    wait_for("the others are deleted", || (site.objects("/topics/") == needed).then_some(()));
    assert_eq!(replay(&client, Start::Earliest).await, Ok(vec![51]));
}

#[tokio::test(flavor = "multi_thread")]
async fn status_shows_the_store_and_a_backup_that_is_turned_off() {
    let site = Site::new();
    let mut cluster = site.start(1, &[]);
    site.wait_for_backup(&cluster);
    let store = site.path("store");
    let key = site.path("key");
    let shown = cluster.run(&["status"]).ok();
    assert!(shown.contains(&format!("object store {store}; encrypted to age1…")), "{shown}");
    cluster.wait_until("the backup is up to date", |status| status["object_store"]["backup_lag_ms"] == 0);
    cluster.kill(0);
    cluster.set_arguments(&["--object-store", &store, "--encryption-key", &key, "--backup-retention", "off"]);
    cluster.start_server(0);
    let status = cluster.wait_until("the problem is reported", |status| problems(status).contains("an earlier backup"));
    assert_eq!(status["object_store"]["backup_lag_ms"], Value::Null);
}

#[tokio::test(flavor = "multi_thread")]
async fn store_alone_restores_the_moment_before_a_purge() {
    let site = Site::new();
    let mut old = site.start(3, &[]);
    let first = client(&old.addresses(), None).await;
    wait_for("a snapshot", || site.periods().pop());
    publish(&first, 1..=30).await;
    wait_until_tiered(&first, 30).await;
    let mut reader = first.topic("orders").read(Start::Offset(Offset(30))).await.expect("read");
    let Some(Ok(TopicEvent::Message(last))) = reader.next().await else { panic!("no message") };
    let before = last.timestamp;
    let bookmark = reader.bookmark();
    first.topic("orders").purge().await.expect("purge");
    site.wait_for_backup(&old);
    assert!((0..3).any(|index| old.log(index).contains("purge topic orders")), "the purge is not in the audit log");
    old.kill_all();
    let old_objects = site.objects("");

    let mut new = site.cluster(3, &["--backup-retention", "1s"]);
    site.restore(&new, &["--at", "2001-01-01"]).fails(2, "the backup starts at");
    site.restore(&new, &["--at", "2201-01-01"]).fails(2, "the backup ends at");
    run(support::restante().args(["restore", "--object-store", &site.path("store"), "--data", &site.path("x")]))
        .fails(2, "no --encryption-key is set");
    site.restore(&new, &["--at", &humantime::format_rfc3339_millis(before).to_string()]).ok();
    new.start_all();
    let second = client(&new.addresses(), None).await;
    assert_eq!(replay(&second, Start::Earliest).await, Ok(Vec::from_iter(1..=30)));
    assert_eq!(replay(&second, Start::Bookmark(bookmark)).await, Err(Error::Rejected(ErrorCode::LogReplaced)));
    second.topic("orders").delete().await.expect("delete");
    publish(&second, 1..=1).await;
    wait_for("the new cluster's own objects", || {
        (site.objects("/topics/").iter().filter(|it| !old_objects.contains(it)).count() == 1).then_some(())
    });
    assert!(old_objects.iter().all(|path| path.exists()), "a restored cluster has deleted an object of its origin");
    site.restore(&site.cluster(1, &[]), &[]).fails(2, "choose one with --cluster-id");
}

#[tokio::test(flavor = "multi_thread")]
async fn restored_cluster_copies_the_objects_of_its_origin() {
    let site = Site::new();
    let mut old = site.start(1, &[]);
    let first = client(&old.addresses(), None).await;
    publish(&first, 1..=20).await;
    wait_until_tiered(&first, 20).await;
    let file = site.path("monday.restante");
    let key = site.path("key");
    old.run(&["backup", &file, "--encryption-key", &key]).ok();
    old.kill_all();
    let data = old.data(0).display().to_string();
    old.run(&["backup", &site.path("rescued.restante"), "--from", &data, "--encryption-key", &key]).ok();
    old.run(&["backup", "--verify", &file]).fails(2, "it is encrypted");
    let mut new = site.cluster(1, &[]);
    let inherited = site.objects("/topics/");
    assert!(site.restore(&new, &[&file]).ok().contains("in the object store"));
    new.start_all();
    wait_for("the copies", || (site.objects("/topics/").len() == 2 * inherited.len()).then_some(()));
    let needs_origin = || site.run(&["object-store", "verify"]).stdout.contains("needs 1 object from the folder of");
    let folder = |path: &PathBuf| path.ancestors().nth(2).map(Path::to_owned);
    let origin = inherited[0].ancestors().nth(3).map(Path::to_owned);
    wait_for("a snapshot of the new cluster", || {
        site.objects("/manifests/").into_iter().find(|it| folder(it) != origin)
    });
    assert!(!needs_origin());
    let copy = site.objects("/topics/").into_iter().find(|path| !inherited.contains(path)).expect("a copy");
    new.kill_all();
    fs::rename(&copy, site.path("aside")).expect("rename");
    assert!(needs_origin());
    fs::rename(site.path("aside"), &copy).expect("rename");

    fs::remove_dir_all(origin.expect("the old cluster")).expect("remove");
    new.start_all();
    assert_eq!(replay(&client(&new.addresses(), None).await, Start::Earliest).await, Ok(Vec::from_iter(1..=20)));
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_moves_to_another_store_by_a_rolling_restart() {
    let old = Site::new();
    let new = Site::new();
    fs::copy(old.path("key"), new.path("key")).expect("copy");
    let copy_store = || {
        for from in old.objects("") {
            let to = new.0.path().join(from.strip_prefix(old.0.path()).expect("an object"));
            fs::create_dir_all(to.parent().expect("a folder")).expect("create");
            // An upload becomes visible all at once. The cluster may have deleted the object meanwhile.
            if !to.exists() && fs::copy(&from, new.path("upload")).is_ok() {
                fs::rename(new.path("upload"), to).expect("rename");
            }
        }
    };
    let mut cluster = old.start(3, &[]);
    let client = client(&cluster.addresses(), None).await;
    publish(&client, 1..=10).await;
    wait_until_tiered(&client, 10).await;
    copy_store();

    let flags =
        ["--object-store", &new.path("store"), "--encryption-key", &new.path("key"), "--local-topic-bytes", "1"];
    // A short retention makes the leader look for missing objects more often.
    cluster.set_arguments(&[&flags[..], &["--backup-retention", "35s"]].concat());
    let leader = cluster.wait_for_leader();
    for (step, server) in [(1, (leader + 1) % 3), (2, (leader + 2) % 3), (3, leader)] {
        publish(&client, step * 10 + 1..=step * 10 + 10).await;
        wait_until_tiered(&client, step * 10 + 10).await;
        assert!(cluster.stop(server).success());
        cluster.start_server(server);
        cluster.wait_until_equal();
    }
    // The new store lacks the last objects so far, which stops neither sends nor the cluster.
    publish(&client, 41..=50).await;
    copy_store();
    drop(old);

    wait_until_tiered(&client, 50).await;
    assert_eq!(replay(&client, Start::Earliest).await, Ok(Vec::from_iter(1..=50)));
    new.wait_for_backup(&cluster);
    new.run(&["object-store", "verify"]).ok();
    cluster.wait_until("a healthy cluster", |status| status["health"] == "healthy");
}

#[tokio::test(flavor = "multi_thread")]
async fn unreadable_object_is_an_error_that_names_its_cause() {
    let site = Site::new();
    let mut cluster = site.start(1, &[]);
    let client = client(&cluster.addresses(), None).await;
    publish(&client, 1..=1).await;
    wait_until_tiered(&client, 1).await;
    let expect = async |cause: &str| match replay(&client, Start::Earliest).await {
        Err(Error::Rejected(ErrorCode::ObjectUnreadable { reason })) => assert!(reason.contains(cause), "{reason}"),
        other => panic!("{cause}: {other:?}"),
    };
    let path = site.objects("/topics/").remove(0);
    let intact = fs::read(&path).expect("an object");
    fs::write(&path, &intact[..intact.len() - 1]).expect("write");
    expect("the object is damaged").await;
    fs::remove_file(&path).expect("remove");
    expect("the object is missing").await;
    ask(&cluster.address(0), "GET", "/v1/topics/orders/messages?from=earliest", None).expect_status(502);
    cluster.kill(0);
    cluster.start_server(0);
    cluster.wait_until("the problem is reported", |status| problems(status).contains("lacks 1 object"));
    fs::write(&path, &intact).expect("write");
    let store = site.path("store");
    let other = site.path("other");
    run(support::restante().args(["object-store", "create-key", &other])).ok();
    for (flags, cause) in
        [(&["--object-store", &store, "--encryption-key", &other][..], "another key"), (&[], "no --object-store")]
    {
        cluster.kill(0);
        cluster.set_arguments(flags);
        cluster.start_server(0);
        expect(cause).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn absent_store_leaves_a_gap_that_a_restore_rejects() {
    let site = Site::new();
    let flags = ["--backup-log-bytes", "1", "--segment", "1MiB", "--checkpoint-interval-bytes", "2MiB"];
    let cluster = site.start(1, &flags);
    let client = client(&cluster.addresses(), None).await;
    publish(&client, 1..=1).await;
    wait_until_tiered(&client, 1).await;
    site.wait_for_backup(&cluster);
    fs::rename(site.path("store"), site.path("away")).expect("rename");
    publish(&client, 2..=5).await;
    let outage = replay(&client, Start::Offset(Offset(1))).await;
    assert!(matches!(outage, Err(Error::Rejected(ErrorCode::ObjectStoreUnavailable { .. }))), "{outage:?}");
    assert_eq!(replay(&client, Start::Offset(Offset(2))).await, Ok(vec![2, 3, 4, 5]), "nothing is trimmed meanwhile");
    let has_gap = || ask(&cluster.address(0), "GET", "/metrics", None).text.contains("restante_backup_gaps_total 1");
    eventually("the WAL is truncated", async || {
        client.publish("unheard", vec![0; 1 << 20]).await.expect("publish");
        has_gap()
    })
    .await;
    assert!(problems(&cluster.status().expect("a status")).contains("the object store"));
    fs::rename(site.path("away"), site.path("store")).expect("rename");
    wait_until_tiered(&client, 5).await;
    site.wait_for_backup(&cluster);
    let periods = site.periods();
    let new = site.cluster(1, &[]);
    let in_gap = periods[0]["to_index"].as_u64().expect("an index") + 1;
    site.restore(&new, &["--at-index", &in_gap.to_string()]).fails(2, "the backup has a gap from");
    site.restore(&new, &[]).ok();
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_is_tiered_to_a_directory_that_the_servers_do_not_share() {
    let site = Site::new();
    let mut cluster = Cluster::prepare(3);
    for index in 0..3 {
        cluster.set_arguments(&["--object-store", &site.path(&format!("own-{index}")), "--local-topic-bytes", "1"]);
        cluster.start_server(index);
    }
    let client = client(&cluster.addresses(), None).await;
    publish(&client, 1..=3).await;
    cluster.wait_until("the problem is reported", |status| problems(status).contains("the same store and key"));
    wait_until_tiered(&client, 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_is_tiered_to_an_empty_mount_point() {
    let site = Site::new();
    let cluster = site.start(1, &["--backup-retention", "off"]);
    let client = client(&cluster.addresses(), None).await;
    publish(&client, 1..=1).await;
    wait_until_tiered(&client, 1).await;
    fs::rename(site.path("store"), site.path("away")).and_then(|()| fs::create_dir(site.path("store"))).expect("move");
    publish(&client, 2..=2).await;
    cluster.wait_until("the problem is reported", |status| problems(status).contains("not the store that"));
    wait_until_tiered(&client, 1).await;
    fs::remove_dir_all(site.path("store"))
        .and_then(|()| fs::rename(site.path("away"), site.path("store")))
        .expect("move");
    wait_until_tiered(&client, 2).await;
    assert_eq!(replay(&client, Start::Earliest).await, Ok(vec![1, 2]));
}

#[tokio::test(flavor = "multi_thread")]
async fn restarted_cluster_uses_an_empty_store_only_once_it_is_accepted() {
    let site = Site::new();
    let mut cluster = site.start(3, &[]);
    site.wait_for_backup(&cluster);
    wait_for("the records", || {
        (0..3).all(|index| cluster.data(index).join("checkpoint/has-object-store").exists()).then_some(())
    });
    cluster.kill_all();
    fs::rename(site.path("store"), site.path("away")).and_then(|()| fs::create_dir(site.path("store"))).expect("move");
    cluster.start_all();
    let client = client(&cluster.addresses(), None).await;
    publish(&client, 1..=2).await;
    cluster.wait_until("the problem is reported", |status| problems(status).matches("not the store that").count() == 3);
    assert_eq!(site.objects(""), Vec::<PathBuf>::new());
    cluster.run(&["object-store", "accept", "--object-store", &site.path("store")]).ok();
    wait_until_tiered(&client, 2).await;
    site.wait_for_backup(&cluster);
}

#[test]
fn omitted_store_is_a_problem_unless_the_backup_is_turned_off() {
    let site = Site::new();
    let mut cluster = site.start(1, &[]);
    wait_for("the record", || cluster.data(0).join("checkpoint/has-object-store").exists().then_some(()));
    for flags in [&[][..], &["--backup-retention", "off"][..]] {
        cluster.kill(0);
        cluster.set_arguments(flags);
        cluster.start_server(0);
        cluster.wait_for_leader();
        cluster.wait_until("the problem follows the flags", |status| {
            problems(status).contains("nothing is backed up") == flags.is_empty()
        });
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn deleted_marker_is_written_again_and_an_outdated_copy_is_refused() {
    let site = Site::new();
    let mut cluster = site.start(1, &["--backup-retention", "off"]);
    let client = client(&cluster.addresses(), None).await;
    publish(&client, 1..=1).await;
    wait_until_tiered(&client, 1).await;
    site.objects("/servers/").iter().for_each(|marker| fs::remove_file(marker).expect("remove"));
    publish(&client, 2..=2).await;
    wait_until_tiered(&client, 2).await;
    cluster.kill(0);
    fs::remove_file(site.objects("/topics/").pop().expect("an object")).expect("remove");
    cluster.start_server(0);
    publish(&client, 3..=3).await;
    cluster.wait_until("the problem is reported", |status| problems(status).contains("an outdated copy"));
    cluster.run(&["object-store", "accept", "--object-store", &site.path("store")]).ok();
    wait_until_tiered(&client, 3).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn restored_cluster_backs_up_to_an_empty_store_and_tiers_once_it_is_accepted() {
    let site = Site::new();
    let other = Site::new();
    let mut old = site.start(1, &[]);
    let first = client(&old.addresses(), None).await;
    publish(&first, 1..=1).await;
    wait_until_tiered(&first, 1).await;
    old.stop(0);
    let mut new = other.cluster(1, &[]);
    site.restore(&new, &[]).ok();
    new.start_all();
    let second = client(&new.addresses(), None).await;
    second.publish("orders", "more").await.expect("publish");
    other.wait_for_backup(&new);
    new.wait_until("the problem is reported", |status| problems(status).contains("the wrong one"));
    new.run(&["object-store", "accept", "--object-store", &other.path("store")]).ok();
    wait_until_tiered(&second, 2).await;
}

#[test]
fn clean_stop_completes_the_backup_or_reports_the_gap() {
    let site = Site::new();
    let mut cluster = site.start(3, &[]);
    wait_for("a snapshot", || site.objects("/manifests/").pop());
    cluster.run(&["queue", "create", "jobs"]).ok();
    (0..5).for_each(|_| drop(cluster.run(&["queue", "send", "jobs", "job"]).ok()));
    (0..3).for_each(|index| support::signal(cluster.pid(index), "TERM"));
    assert!((0..3).all(|index| cluster.wait_for_exit(index).success()));
    let mut new = site.cluster(1, &[]);
    assert!(site.restore(&new, &[]).ok().contains("5 pending messages"));
    new.start_all();
    wait_for("a snapshot", || new.log(0).contains("uploaded a snapshot").then_some(()));
    fs::rename(site.path("store"), site.path("away")).expect("rename");
    new.run(&["queue", "send", "jobs", "job"]).ok();
    assert!(new.stop(0).success());
    assert!(new.log(0).contains("stopping with a gap in the continuous backup"), "{}", new.log(0));
}

#[test]
fn servers_that_stop_in_turn_report_no_gap() {
    let site = Site::new();
    let mut cluster = site.start(3, &[]);
    wait_for("a snapshot", || site.objects("/manifests/").pop());
    let leader = cluster.wait_for_leader();
    for index in (0..3).map(|turn| (leader + turn) % 3) {
        assert!(cluster.stop(index).success());
        assert!(!cluster.log(index).contains("keep the data directory"), "{}", cluster.log(index));
    }
}

#[test]
fn full_disk_is_backed_up() {
    let site = Site::new();
    let mut cluster = Cluster::start(1);
    cluster.run(&["queue", "create", "jobs"]).ok();
    cluster.run(&["queue", "send", "jobs", "job"]).ok();
    cluster.kill(0);
    // An impossible reserve makes the disk count as full.
    cluster.set_arguments(&["--object-store", &site.path("store"), "--disk-reserve", "100000000GiB"]);
    cluster.start_server(0);
    wait_for("a snapshot", || site.objects("/manifests/").pop());
    assert!(site.restore(&site.cluster(1, &[]), &[]).ok().contains("1 pending message"));
}

#[tokio::test(flavor = "multi_thread")]
async fn server_without_the_clusters_key_writes_nothing() {
    let site = Site::new();
    let mut cluster = site.start(1, &[]);
    site.wait_for_backup(&cluster);
    cluster.kill(0);
    let store = site.path("store");
    let other = site.path("other");
    let before = site.objects("");
    run(support::restante().args(["object-store", "create-key", &other])).ok();
    for key in [&["--encryption-key", &other][..], &[]] {
        cluster.set_arguments(&[&["--object-store", &store, "--local-topic-bytes", "1"], key].concat());
        cluster.start_server(0);
        cluster.run(&["topic", "retain", "orders"]).ok();
        cluster.run(&["publish", "orders", "secret"]).ok();
        // By then the leader has tried each of its tasks.
        cluster.wait_until("the backup is behind", |status| problems(status).contains("s behind"));
        assert_eq!(site.objects(""), before);
        cluster.kill(0);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn restore_skips_a_broken_snapshot_and_keeps_authentication_required() {
    let site = Site::new();
    let mut old = site.start(1, &[]);
    site.wait_for_backup(&old);
    old.kill(0);
    let store = site.path("store");
    let key = site.path("key");
    old.set_arguments(&["--object-store", &store, "--encryption-key", &key, "--auth"]);
    old.start_server(0);
    wait_for("a snapshot of the secured cluster", || (site.objects("/manifests/").len() == 2).then_some(()));
    old.kill(0);
    let early = site.cluster(1, &[]);
    let start = site.periods()[0]["from_index"].to_string();
    assert!(site.restore(&early, &["--at-index", &start]).ok().contains("--auth"));
    fs::write(&site.objects("/manifests/")[0], "damaged").expect("write");
    assert!(site.restore(&site.cluster(1, &[]), &[]).stderr.contains("skipping a snapshot"));
    fs::remove_file(site.objects("/snapshots/").pop().expect("a part")).expect("remove");
    site.restore(&site.cluster(1, &[]), &[]).fails(7, "a part is missing");
    old.start_server(0);
    wait_for("a new snapshot", || site.objects("/manifests/").get(2).cloned());
    site.restore(&site.cluster(1, &[]), &[]).ok();
}
