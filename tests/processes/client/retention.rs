//! Delays, overflow policies, retention and presence, through the client library, the CLI and HTTP.

use std::io::{BufRead as _, BufReader};
use std::time::{Duration, SystemTime};

use restante_client::{Error, InboxSettings, Message, Overflow, PresenceChange, TrackedSend};
use restante_proto::messaging::sharing::DeliveryOutcome;
use restante_proto::{Offset, SendRejection, Timestamp};
use serde_json::{Value, json};

use crate::support::Cluster;
use crate::support::http::{Http, ask};
use crate::support::mail::{payloads, registered, single_server, take};
use crate::support::traffic::{client, name, within};

/// The two clocks of a stamp are rounded separately.
const ROUNDING: Duration = Duration::from_millis(10);

fn now() -> SystemTime {
    Timestamp(restante_runtime::unix_millis()).into()
}

#[tokio::test(flavor = "multi_thread")]
async fn delayed_messages_survive_a_full_restart() {
    let mut cluster = Cluster::start(3);
    let sender = registered(&cluster, &["alice", "bob", "carol", "dave"]).await;
    sender.topic("news").create().await.unwrap();
    sender.subscribe(&name("bob"), &name("news")).await.unwrap();
    let producer = sender.open_producer(&name("alice")).await.unwrap();
    let delayed = |body: &str, ms| Message::from(body).delay(Duration::from_millis(ms));
    // Send the later message first, to show that delivery follows due time.
    let TrackedSend { ack: accepted, receipt: delivered } =
        producer.send_with_receipt(vec![name("bob"), name("dave")], delayed("third", 4500)).await.unwrap();
    let news = restante_client::Recipients::Topic(name("news"));
    // Pipeline both sends, so that a pause between them cannot reorder their due times.
    let second = producer.send_to(news, delayed("second", 4000)).await.unwrap();
    let third = accepted.await.unwrap();
    assert_eq!((third.offset, third.inboxes), (Offset(0), 0));
    let second = second.await.unwrap();
    let first = producer.send(&name("bob"), "first").await.unwrap().await.unwrap();
    assert_eq!((first.offset, first.scheduled), (Offset(1), None));
    let second = second.scheduled.expect("a time");
    let third = third.scheduled.expect("a time");
    assert!(second < third);
    // A delayed message goes to the topic's subscribers at its due time.
    sender.subscribe(&name("carol"), &name("news")).await.unwrap();
    cluster.kill_all();
    cluster.start_all();
    cluster.wait_for_leader();
    let client = client(&cluster.addresses(), None).await;
    let mut inbox = client.consume(&name("bob"), 10).await.unwrap();
    let taken = take(&mut inbox, 3).await;
    assert_eq!(payloads(&taken), ["first", "second", "third"]);
    assert!(now() + ROUNDING >= third, "nothing is delivered early");
    assert_eq!(taken[1].topic, Some(name("news")));
    inbox.ack_up_to(Offset(3));
    inbox.flush().await.unwrap();
    let mut inbox = client.consume(&name("carol"), 10).await.unwrap();
    assert_eq!(payloads(&take(&mut inbox, 1).await), ["second"]);
    // One recipient has acked, and the other is deregistered.
    client.deregister(&name("dave")).await.unwrap();
    let outcome = within("a delivery receipt", delivered).await.unwrap();
    assert_eq!(outcome, DeliveryOutcome { acked: 1, ended: 1, ..DeliveryOutcome::default() });
}

#[tokio::test(flavor = "multi_thread")]
async fn delayed_message_reserves_capacity_and_its_ttl_starts_when_due() {
    let cluster = single_server(&["--inbox-messages", "2"]);
    let client = registered(&cluster, &["alice", "bob"]).await;
    let producer = client.open_producer(&name("alice")).await.unwrap();
    let delayed = Message::from("later").delay(Duration::from_millis(1200));
    let TrackedSend { ack: accepted, receipt: delivered } =
        producer.send_with_receipt(&name("bob"), delayed.ttl(Duration::from_millis(300))).await.unwrap();
    // Pipeline the sends, so that the first cannot expire before the last arrives.
    let immediate = producer.send(&name("bob"), "now").await.unwrap();
    let full = producer.send(&name("bob"), "over capacity").await.unwrap();
    let due = accepted.await.unwrap().scheduled.expect("a time");
    immediate.await.unwrap();
    assert_eq!(full.await, Err(SendRejection::InboxFull.into()), "one slot is used and the other is reserved");
    let outcome = within("a delivery receipt", delivered).await.unwrap();
    assert_eq!(outcome, DeliveryOutcome { expired: 1, ..DeliveryOutcome::default() });
    assert!(now() + ROUNDING >= due + Duration::from_millis(300), "the TTL starts at the due time");
    producer.send(&name("bob"), "room").await.unwrap().await.unwrap();
    let mut inbox = client.consume(&name("bob"), 10).await.unwrap();
    assert_eq!(payloads(&take(&mut inbox, 2).await), ["now", "room"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn drop_oldest_keeps_the_newest_and_reports_drops() {
    let cluster = single_server(&["--inbox-messages", "2"]);
    let client = registered(&cluster, &["alice", "bob"]).await;
    let drops = InboxSettings { overflow: Overflow::DropOldest, ..InboxSettings::default() };
    client.set_inbox(&name("bob"), drops).await.unwrap();
    assert_eq!(client.inbox_settings(&name("bob")).await.unwrap(), (drops, 0));
    let producer = client.open_producer(&name("alice")).await.unwrap();
    let mut inbox = client.consume(&name("bob"), 1).await.unwrap();
    let TrackedSend { ack: accepted, receipt: delivered } =
        producer.send_with_receipt(&name("bob"), "one").await.unwrap();
    accepted.await.unwrap();
    // The message is dropped after delivery, which frees the consumer's prefetch for the next one.
    assert_eq!(payloads(&take(&mut inbox, 1).await), ["one"]);
    for (body, offset) in [("two", 2), ("three", 3), ("four", 4)] {
        assert_eq!(producer.send(&name("bob"), body).await.unwrap().await.unwrap().offset, Offset(offset));
    }
    let outcome = within("a delivery receipt", delivered).await.unwrap();
    assert_eq!(
        (outcome, outcome.is_delivered()),
        (DeliveryOutcome { dropped: 1, ..DeliveryOutcome::default() }, false)
    );
    inbox.ack_up_to(Offset(1));
    assert_eq!(payloads(&take(&mut inbox, 1).await), ["three"]);
    inbox.ack_up_to(Offset(3));
    assert_eq!(payloads(&take(&mut inbox, 1).await), ["four"]);
    client.set_inbox(&name("bob"), InboxSettings::default()).await.unwrap();
    producer.send(&name("bob"), "five").await.unwrap().await.unwrap();
    let full = producer.send(&name("bob"), "six").await.unwrap().await;
    assert_eq!(full, Err(SendRejection::InboxFull.into()));
}

#[tokio::test(flavor = "multi_thread")]
async fn acked_messages_are_retained_across_restarts() {
    let mut cluster = Cluster::start(3);
    let sender = registered(&cluster, &["alice", "bob"]).await;
    let retention = InboxSettings { retain_messages: 3, ..InboxSettings::default() };
    sender.set_inbox(&name("bob"), retention).await.unwrap();
    let producer = sender.open_producer(&name("alice")).await.unwrap();
    for body in ["1", "2", "3", "4", "5"] {
        producer.send(&name("bob"), body).await.unwrap().await.unwrap();
    }
    let mut inbox = sender.consume(&name("bob"), 10).await.unwrap();
    take(&mut inbox, 5).await;
    assert!(sender.retained(&name("bob"), None, 10).await.unwrap().messages.is_empty(), "nothing is acked yet");
    inbox.ack_up_to(Offset(4));
    inbox.flush().await.unwrap();
    cluster.kill_all();
    cluster.start_all();
    cluster.wait_for_leader();
    let client = client(&cluster.addresses(), None).await;
    let retained = client.retained(&name("bob"), None, 2).await.unwrap();
    assert_eq!(payloads(&retained.messages), ["2", "3"]);
    let rest = client.retained(&name("bob"), retained.next, 2).await.unwrap();
    assert_eq!((payloads(&rest.messages), rest.next), (vec!["4"], None));
    assert_eq!((&rest.messages[0].from, rest.messages[0].offset), (&name("alice"), Offset(4)));
    // Changing the settings trims the retained messages and does not affect the consumer.
    client.set_inbox(&name("bob"), InboxSettings { retain_messages: 1, ..retention }).await.unwrap();
    assert_eq!(client.inbox_settings(&name("bob")).await.unwrap().1, 1);
    client.set_inbox(&name("bob"), InboxSettings { retain_ms: 200, ..retention }).await.unwrap();
    let mut inbox = client.consume(&name("bob"), 10).await.unwrap();
    take(&mut inbox, 1).await;
    inbox.ack_up_to(Offset(5));
    inbox.flush().await.unwrap();
    let gone = async {
        // The time limit also applies to the message that was retained before it was set.
        while !client.retained(&name("bob"), None, 10).await.unwrap().messages.is_empty() {
            tokio::task::yield_now().await;
        }
    };
    within("retention to expire", gone).await;
    cluster.wait_until_equal();
}

#[tokio::test(flavor = "multi_thread")]
async fn presence_reports_brief_changes_and_fails_over() {
    let mut cluster = Cluster::start(3);
    let watcher = client(&cluster.addresses(), Some(name("a"))).await;
    let other = client(&cluster.addresses(), Some(name("b"))).await;
    let mut presence = watcher.presence();
    other.register(&name("bob")).await.unwrap();
    let mut next = async || within("a change", presence.next()).await.unwrap();
    assert!(matches!(next().await, PresenceChange::Registered(row) if &*row.name == "bob" && !row.online));
    for _ in 0..3 {
        let registration = other.register(&name("carol")).await.unwrap();
        other.deregister_exactly(&registration).await.unwrap();
        assert!(matches!(next().await, PresenceChange::Registered(row) if row.registration == registration.id));
        assert!(matches!(next().await, PresenceChange::Deregistered(row) if row.registration == registration.id));
    }
    let inbox = other.consume(&name("bob"), 1).await.unwrap();
    // Bob was registered through the server where he is now online.
    assert!(matches!(next().await, PresenceChange::Online(row) if &*row.server == "b"));
    // The watcher's server dies, and presence continues at another one.
    cluster.kill(0);
    inbox.close().await.unwrap();
    assert!(matches!(next().await, PresenceChange::Offline(row) if &*row.name == "bob"));
    let _inbox = other.consume(&name("bob"), 1).await.unwrap();
    assert!(matches!(next().await, PresenceChange::Online(_)));
}

#[test]
fn cli_delays_configures_inboxes_and_replays() {
    let cluster = single_server(&[]);
    for who in ["alice", "bob"] {
        cluster.run(&["register", who]).ok();
    }
    let shown = cluster.run(&["inbox", "show", "bob"]).ok();
    assert!(shown.contains("rejects new messages when full") && shown.contains("retains no acked messages"), "{shown}");
    let set = cluster.run(&["inbox", "set", "bob", "--retain", "2", "--retain-for", "24h", "--json"]).json();
    let expected = json!({ "overflow": "reject", "retain_messages": 2, "retain_ms": 86_400_000, "max_bytes": null });
    assert_eq!((&set["settings"], &set["retained"]), (&expected, &0.into()));
    let set =
        cluster.run(&["inbox", "set", "bob", "--overflow", "drop-oldest", "--retain-for", "forever", "--json"]).json();
    let set = &set["settings"];
    assert_eq!(
        (&set["overflow"], &set["retain_messages"], &set["retain_ms"]),
        (&"drop-oldest".into(), &2.into(), &0.into())
    );
    cluster.run(&["inbox", "set", "bob"]).fails(2, "--overflow");
    cluster.run(&["inbox", "set", "bob", "--retain", "100001"]).fails(2, "100001");
    cluster.run(&["inbox", "show", "missing"]).fails(3, "no client of that name is registered");
    let sent = cluster.run(&["send", "--from", "alice", "--to", "bob", "--delay", "300ms", "later"]).ok();
    assert_eq!(sent, "accepted: will be delivered to bob in 0.30 s\n");
    let sent = cluster.run(&["send", "--from", "alice", "--to", "bob", "--delay", "300ms", "--json", "also"]).json();
    assert!(sent["deliver_at"].is_string() && sent["inboxes"] == 0, "{sent}");
    for body in ["one", "two"] {
        cluster.run(&["send", "--from", "alice", "--to", "bob", body]).ok();
    }
    let listened = cluster.run(&["consume", "bob", "--count", "4"]).ok();
    let order: Vec<&str> = listened.lines().filter_map(|line| line.rsplit(' ').next()).collect();
    assert_eq!(order.len(), 4, "{listened}");
    assert!(order.contains(&"later") && order.contains(&"also"), "{listened}");
    let replayed = cluster.run(&["replay", "bob"]).ok();
    assert_eq!(replayed.lines().count(), 2, "{replayed}");
    assert_eq!(replayed.lines().last(), listened.lines().last());
    let last = cluster.run(&["replay", "bob", "--last", "1", "--json"]).json();
    assert_eq!(last["offset"], 4);
    let bob = cluster.run(&["register", "bob", "--if-not-exists", "--json"]).json();
    let registration = &bob["registration"].to_string();
    assert_eq!(cluster.run(&["replay", "bob", "--after", "4", "--registration", registration]).ok(), "");
    cluster.run(&["replay", "missing"]).fails(3, "neither a retained topic nor a client");
}

#[test]
fn http_delays_configures_inboxes_and_reports_presence() {
    let cluster = single_server(&[]);
    let address = cluster.address(0);
    let call = |method: &str, target: &str, body: Option<Value>| {
        ask(&address, method, &format!("/v1{target}"), body.map(|body| body.to_string()).as_deref())
    };
    let begun = call("GET", "/presence", None).expect_status(200);
    assert!(begun["events"].is_null(), "{begun}");
    for who in ["alice", "bob"] {
        call("POST", "/clients", Some(json!({ "name": who }))).expect_status(201);
    }
    let since = begun["up_to"].as_u64().expect("a number");
    let changes = call("GET", &format!("/presence?since={since}&wait=10"), None).expect_status(200);
    assert_eq!(changes["events"][0]["change"], "registered");
    assert_eq!(changes["events"][0]["client"]["name"], "alice");
    let settings = "/clients/bob/inbox/settings";
    let first = call("GET", settings, None).expect_status(200);
    assert_eq!(
        first,
        json!({ "overflow": "reject", "retain_messages": 0, "retain_ms": 0, "max_bytes": null, "retained": 0 })
    );
    let set =
        call("PUT", settings, Some(json!({ "overflow": "drop-oldest", "retain_messages": 10 }))).expect_status(200);
    assert_eq!(
        set,
        json!({ "overflow": "drop-oldest", "retain_messages": 10, "retain_ms": 0, "max_bytes": null, "retained": 0 })
    );
    for bad in [json!({ "retain_messages": 100_001 }), json!({ "overflow": "explode" }), json!({ "more": 1 })] {
        assert_eq!(call("PUT", settings, Some(bad)).status, 400);
    }
    assert_eq!(call("PUT", "/clients/missing/inbox/settings", Some(json!({}))).status, 404);
    let sent = json!({ "from": "alice", "to": "bob", "payload": "now" });
    let sent = call("POST", "/messages?receipt=delivered", Some(sent)).expect_status(201);
    assert!(sent["deliver_at"].is_null() && sent["sequence"] == 1, "{sent}");
    let delayed = json!({ "from": "alice", "to": "bob", "payload": "later", "delay_ms": 300 });
    let receipt = call("POST", "/messages", Some(delayed)).expect_status(201);
    assert!(receipt["deliver_at"].is_string() && receipt["inboxes"] == 0, "{receipt}");
    let bob = call("GET", "/clients/bob", None).expect_status(200)["registration"].clone();
    let seen = call("GET", &format!("/clients/bob/inbox?after=1&registration={bob}&wait=60"), None).expect_status(200);
    assert_eq!(seen["messages"][0]["payload"], "later");
    let seen = call("GET", "/clients/bob/inbox", None).expect_status(200);
    call("POST", "/clients/bob/inbox/acks", Some(seen["ack"].clone())).expect_status(200);
    // The delivery receipt arrives in the sender's inbox.
    let told = call("GET", "/clients/alice/inbox?wait=60", None).expect_status(200);
    let notice = &told["messages"][0]["receipt"];
    assert_eq!(
        (&notice["producer"], &notice["sequence"], &notice["outcome"]["delivered"]),
        (&sent["producer"], &1.into(), &true.into())
    );
    let retained = call("GET", "/clients/bob/inbox/retained?limit=1", None).expect_status(200);
    assert_eq!((&retained["messages"][0]["payload"], &retained["next"]), (&"now".into(), &2.into()));
    let retained =
        call("GET", &format!("/clients/bob/inbox/retained?from=2&registration={bob}"), None).expect_status(200);
    assert_eq!((&retained["messages"][0]["payload"], &retained["next"]), (&"later".into(), &Value::Null));
    // An event stream starts with an id, so that a client can resume before the first change.
    let mut begun = Http::connect(&address);
    begun.write(b"GET /v1/presence/events HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n");
    let mut lines = BufReader::new(begun.into_stream()).lines().map_while(Result::ok);
    assert!(lines.any(|line| line.strip_prefix("id: ").is_some_and(|id| id.parse::<u64>().is_ok())));
    // Resume from the cursor of the earlier long poll.
    let mut events = Http::connect(&address);
    let up_to = changes["up_to"].as_u64().expect("a number");
    events.write(format!("GET /v1/presence/events?since={up_to} HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n").as_bytes());
    call("POST", "/clients", Some(json!({ "name": "carol" }))).expect_status(201);
    let mut lines = BufReader::new(events.into_stream()).lines().map_while(Result::ok);
    let event = lines.find(|line| line.starts_with("data: ") && line.contains("carol")).expect("an event");
    let event: Value = serde_json::from_str(&event["data: ".len()..]).expect("JSON");
    assert_eq!((&event["change"], &event["client"]["online"]), (&"registered".into(), &false.into()));
}

#[tokio::test(flavor = "multi_thread")]
async fn every_protocol_schedules_for_an_instant_and_shows_timestamps() {
    let cluster = single_server(&[]);
    let client = registered(&cluster, &["alice", "bob"]).await;
    let producer = client.open_producer("alice").await.unwrap();
    let before = now();
    let address = cluster.address(0);
    let post = |body: Value| ask(&address, "POST", "/v1/messages", Some(&body.to_string()));
    let send = |at: &str, more: &[&str]| {
        cluster.run(&[&["send", "--from", "alice", "--to", "bob", "--deliver-at", at, "cli"], more].concat())
    };

    let far = "2999-01-01T01:00:00+01:00";
    let body = json!({ "from": "alice", "to": "bob", "payload": "http", "deliver_at": far });
    assert_eq!(post(body).expect_status(201)["deliver_at"], "2999-01-01T00:00:00.000Z");
    assert_eq!(send(far, &[]).ok(), "accepted: will be delivered to bob at 2999-01-01T00:00:00.000Z\n");

    let body = json!({ "from": "alice", "to": "bob", "payload": "x", "deliver_at": far, "delay_ms": 1 });
    assert_eq!(post(body).status, 400);
    send(far, &["--delay", "1s"]).fails(2, "--delay");
    send("tomorrow", &[]).fails(2, "RFC 3339");
    let both = Message::from("x").delay(Duration::from_secs(1)).deliver_at(before);
    assert_eq!(producer.send("bob", both).await.err(), Some(Error::DelayAndDeliverAt));

    // An instant in the past means now.
    assert_eq!(send("2001-01-01T00:00:00Z", &["--json"]).json()["offset"], 1);
    let instant = now() + Duration::from_millis(300);
    producer.send("bob", Message::from("native").deliver_at(instant)).await.unwrap().await.unwrap();
    let taken = take(&mut client.consume("bob", 10).await.unwrap(), 2).await;
    assert!(now() + ROUNDING >= instant, "nothing is delivered early");
    assert_eq!(payloads(&taken), ["cli", "native"]);
    assert!(taken.iter().all(|message| (before - ROUNDING..now() + ROUNDING).contains(&message.timestamp)));

    let timestamp = Timestamp::from(taken[0].timestamp).to_string();
    let page = ask(&address, "GET", "/v1/clients/bob/inbox", None).expect_status(200);
    assert_eq!(page["messages"][0]["timestamp"], timestamp);
    assert!(cluster.run(&["peek", "bob", "--json"]).ok().contains(&timestamp));
    assert_eq!(cluster.run(&["consume", "bob", "--count", "1", "--json"]).json()["timestamp"], timestamp);
}

#[tokio::test(flavor = "multi_thread")]
async fn waiting_for_a_receipt_keeps_the_producer_open() {
    let cluster = single_server(&["--producer-idle-timeout", "3s"]);
    let client = registered(&cluster, &["alice", "bob"]).await;
    // The messages have no consumer, so their receipts come when they expire.
    let producer = client.open_producer("alice").await.unwrap();
    let sent = producer.send_with_receipt(&name("bob"), Message::new("x").ttl(Duration::from_secs(4))).await.unwrap();
    let address = cluster.addresses()[0].clone();
    let call = |method: &str, path: &str, body: Option<Value>| {
        ask(&address, method, path, body.map(|body| body.to_string()).as_deref())
    };
    let id = call("POST", "/v1/producers", Some(json!({ "client": "alice" }))).expect_status(201)["producer"].clone();
    let message = json!({ "to": "bob", "payload": "x", "ttl_ms": 4000 });
    call("PUT", &format!("/v1/producers/{id}/1?receipt=delivered"), Some(message)).expect_status(200);
    let polled = call("GET", &format!("/v1/producers/{id}/receipts?wait=20"), None).expect_status(200);
    assert_eq!(polled["receipts"][0]["outcome"]["expired"], 1);
    assert_eq!(within("a delivery receipt", sent.receipt).await.unwrap().expired, 1);
}
