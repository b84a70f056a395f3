//! What happens to the cursors and ids that clients hold when the cluster is rolled back.

use restante_client::{Client, Cursor, Error, ErrorCode, Offset};
use restante_proto::Id;
use serde_json::{Value, json};

use crate::http::api::{message, ready_cluster};
use crate::http::inbox::{Events, next_frame, socket};
use crate::support::http::{ask, call, expect_status, post};
use crate::support::{Cluster, wait_for};

/// Everything that clients of one cluster hold.
struct Held {
    registration: u64,
    /// The last offset received from bob's inbox.
    offset: u64,
    ack: Value,
    producer: u64,
    presence: u64,
}

fn get(address: &str, target: &str) -> Value {
    expect_status(&call(address, "GET", target, None), 200)
}

fn number(value: &Value) -> u64 {
    value.as_u64().filter(|number| *number < 1 << 53).expect("a number that is exact in JavaScript")
}

/// Opens alice's producer, which has the same request id in every cluster.
fn open_producer(address: &str) -> Value {
    let opened = call(address, "POST", "/producers", Some(json!({ "client": "alice", "request_id": "1" })));
    expect_status(&opened, 201)
}

/// Subscribes bob to a topic, sends him `count` messages and reads them without acking.
fn use_cluster(address: &str, count: usize) -> Held {
    call(address, "POST", "/topics", Some(json!({ "name": "news" })));
    assert!(call(address, "PUT", "/topics/news/subscribers/bob", None).status < 300);
    let producer = number(&open_producer(address)["producer"]);
    for _ in 0..count {
        expect_status(&call(address, "POST", "/messages", message("alice", "bob", "hello")), 201);
    }
    let inbox = get(address, "/clients/bob/inbox");
    Held {
        registration: number(&inbox["registration"]),
        offset: number(&inbox["ack"]["up_to"]),
        ack: inbox["ack"].clone(),
        producer,
        presence: number(&get(address, "/presence")["up_to"]),
    }
}

/// Presents everything in `held` to a cluster that has reused its offsets.
async fn check_rejected(cluster: &Cluster, held: &Held) {
    let Held { registration, offset, ack, producer, presence } = held;
    let address = &cluster.address(0);
    let inbox = "/clients/bob/inbox";
    let before = get(address, inbox);
    assert!(number(&before["ack"]["up_to"]) > *offset, "the offset is in use again: {before}");
    let cursor = format!("after={offset}&registration={registration}");
    for (method, target, body) in [
        ("GET", format!("{inbox}?{cursor}"), None),
        ("GET", format!("{inbox}?after={offset}&consumer={registration}:0"), None),
        ("GET", format!("{inbox}/events?{cursor}"), None),
        ("GET", format!("{inbox}/retained?from={offset}&registration={registration}"), None),
        ("GET", format!("/clients/bob/messages/{offset}?registration={registration}"), None),
        ("GET", format!("/topics/news/subscribers?after={registration}"), None),
        ("POST", format!("{inbox}/acks"), Some(ack.clone())),
        ("POST", format!("{inbox}/consumer"), Some(json!({ "registration": registration }))),
        ("DELETE", format!("{inbox}/consumer?consumer={registration}:1"), None),
        ("DELETE", format!("/clients/bob?registration={registration}"), None),
    ] {
        let problem = expect_status(&call(address, method, &target, body), 409);
        assert_eq!(problem["code"], "registration_ended", "{target}");
    }
    expect_status(&call(address, "GET", &format!("{inbox}?after={offset}"), None), 400);
    ask(address, "GET", &format!("/inbox/bob?after={offset}"), None).expect_status(400);
    ask(address, "GET", &format!("/inbox/bob?{cursor}"), None).expect_status(409);
    post(address, "/inbox/bob/ack", ack).expect_status(409);

    let send = json!({ "to": "bob", "payload": "stale" });
    expect_status(&call(address, "PUT", &format!("/producers/{producer}/1"), Some(send)), 410);
    expect_status(&call(address, "GET", &format!("/producers/{producer}/receipts?collected=1"), None), 410);
    assert_eq!(get(address, &format!("/presence?since={presence}"))["events"], Value::Null);

    // An `EventSource` cannot see errors, so it is shown the whole inbox.
    let mut events = Events::open_after(address, &format!("/v1{inbox}/events"), &format!("{registration}:{offset}"));
    for expected in before["messages"].as_array().expect("a list") {
        assert_eq!(events.next("message").as_ref(), Some(expected));
    }
    let mut socket = socket(address, &format!("{inbox}/socket?attach=true&{cursor}"));
    assert_eq!(next_frame(&mut socket, "problem").expect("a problem")["problem"]["code"], "registration_ended");

    let client = Client::connect(cluster.addresses()).await.expect("connect");
    let cursor = Some(Cursor { registration: Id(*registration), after: Offset(*offset) });
    for page in [client.peek("bob", cursor, 1).await, client.retained("bob", cursor, 1).await] {
        assert_eq!(page, Err(Error::Rejected(ErrorCode::RegistrationEnded)));
    }
    client.close().await;
    let offset = offset.to_string();
    let registration = registration.to_string();
    cluster.run(&["peek", "bob", "--after", &offset, "--registration", &registration]).fails(3, "has ended");

    assert_eq!(get(address, inbox), before, "nothing was acked, sent or attached");
}

/// Replaces the cluster with one restored from `backup`, or with an empty one.
fn roll_back(cluster: &mut Cluster, backup: Option<&str>) {
    cluster.kill_all();
    std::fs::remove_dir_all(cluster.data(0)).expect("remove data directory");
    if let Some(backup) = backup {
        cluster.run(&["restore", backup, "--data", &cluster.data(0).display().to_string()]).ok();
    }
    cluster.start_all();
    cluster.wait_for_leader();
    wait_for("readiness", || (ask(&cluster.address(0), "GET", "/health/ready", None).status == 200).then_some(()));
}

#[tokio::test(flavor = "multi_thread")]
async fn cursors_and_ids_from_before_a_rollback_are_rejected() {
    let mut cluster = ready_cluster(1, &["alice", "bob"], &[]);
    let address = cluster.address(0);
    let file = |name: &str| cluster.directory().join(name).display().to_string();
    let backup = file("backup");
    let rescued = file("rescued");
    use_cluster(&address, 2);
    cluster.run(&["backup", &backup]).ok();
    let mut earlier = vec![use_cluster(&address, 2)];
    cluster.kill_all();
    cluster.run(&["backup", &rescued, "--from", &cluster.data(0).display().to_string()]).ok();

    // A restore, the same restore again, recovery from a survivor, and an empty cluster.
    for (source, sent) in [(Some(&backup), 3), (Some(&backup), 4), (Some(&rescued), 3), (None, 8)] {
        roll_back(&mut cluster, source.map(String::as_str));
        if source.is_none() {
            cluster.run(&["register", "alice", "bob"]).ok();
        }
        let held = use_cluster(&address, sent);
        for held in &earlier {
            check_rejected(&cluster, held).await;
        }
        earlier.push(held);
    }

    // Registering a name again restarts its offsets too. The presence log continues, so its cursor stays valid.
    let held = earlier.pop().expect("the last cluster");
    cluster.run(&["deregister", "bob", "--yes"]).ok();
    let existing = cluster.run(&["register", "alice", "bob"]).fails(3, "cannot register alice:");
    assert!(existing.stdout.contains("registered bob"), "{existing:?}");
    cluster.run(&["deregister", "alice", "--yes"]).ok();
    cluster.run(&["register", "alice"]).ok();
    use_cluster(&address, 9);
    assert_eq!(get(&address, &format!("/presence?since={}", held.presence))["events"][0]["change"], "deregistered");
    check_rejected(&cluster, &Held { presence: earlier[0].presence, ..held }).await;
}
