//! Features on each protocol. `docs/reference/features.md` states these rules.

use std::time::Duration;

use restante_client::{Error, Message, RequestError, Requester};
use restante_proto::ErrorCode;
use serde_json::{Value, json};

use crate::http::api::{message, ready_cluster};
use crate::http::inbox::{Events, next_frame, socket};
use crate::support::http::{ask, call, expect_status, post, request};
use crate::support::mail::{registered, take};
use crate::support::traffic::within;
use crate::support::{Cluster, TIMEOUT, run, wait_for};

#[track_caller]
fn get(address: &str, target: &str) -> Value {
    expect_status(&call(address, "GET", target, None), 200)
}

/// The ways to read an inbox, other than the Rust client that the CLI is built on.
const READERS: [&str; 6] = ["consume", "peek", "http", "sse", "websocket", "legacy"];

/// Reads the payload of the first message that the inbox of `name` hands out.
fn first_payload(cluster: &Cluster, reader: &str, name: &str) -> Value {
    let address = cluster.address(0);
    let inbox = format!("/clients/{name}/inbox");
    let found = match reader {
        "consume" => cluster.run(&["consume", name, "--count", "1", "--json"]).json(),
        "peek" => cluster.run(&["peek", name, "--count", "1", "--json"]).json(),
        "http" => get(&address, &format!("{inbox}?wait=30"))["messages"][0].clone(),
        "sse" => Events::open(&address, &format!("/v1{inbox}/events")).next("message").expect("a message"),
        "websocket" => {
            next_frame(&mut socket(&address, &format!("{inbox}/socket?attach=true")), "message").expect("a message")
        }
        _ => {
            return ask(&address, "GET", &format!("/inbox/{name}?wait=30"), None).json()["messages"][0]["message"]
                .clone();
        }
    };
    found["payload"].clone()
}

#[test]
fn no_protocol_hands_out_a_dead_request_or_an_expired_or_delayed_message() {
    let cluster = ready_cluster(1, &[&["alice"][..], &READERS].concat(), &[]);
    let address = cluster.address(0);
    for reader in READERS {
        let send = |option: &str, ms: u64| {
            let body = json!({ "from": "alice", "to": reader, "payload": option, option: ms });
            expect_status(&call(&address, "POST", "/messages", Some(body)), 201)
        };
        send("ttl_ms", 1);
        send("delay_ms", 3_600_000);
        let dead = call(&address, "POST", "/requests?wait=0.05", message("alice", reader, "dead"));
        assert_eq!(expect_status(&dead, 504)["code"], "no_reply");
        expect_status(&call(&address, "POST", "/messages", message("alice", reader, "live")), 201);
        assert_eq!(first_payload(&cluster, reader, reader), "live", "{reader}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn dead_requests_are_not_served_even_if_prefetched() {
    let cluster = ready_cluster(1, &[], &[]);
    let address = cluster.address(0);
    let client = registered(&cluster, &["alice", "service"]).await;
    // The consumer prefetches requests from every protocol, and takes none before their deadlines.
    let mut inbox = client.consume("service", 10).await.unwrap();
    let mut requester = Requester::open(&client, "alice").await.unwrap();
    let dead = requester.request("service", "dead", Duration::from_millis(100)).await;
    assert!(matches!(dead, Err(RequestError::NoReply { .. } | RequestError::Send(_))), "{dead:?}");
    expect_status(&call(&address, "POST", "/requests?wait=0.1", message("alice", "service", "dead")), 504);
    let by_cli = ["request", "--from", "alice", "--to", "service", "--deadline", "100ms", "dead"];
    cluster.run(&by_cli).fails(4, "request to service failed");
    let producer = client.open_producer("service").await.unwrap();
    let responding = async {
        let request = take(&mut inbox, 1).await.remove(0);
        assert_eq!(request.payload, "live");
        assert!(request.ttl.is_some_and(|ttl| ttl <= TIMEOUT), "{request:?}");
        producer.send(&request.reply_to().unwrap(), request.reply("ok")).await.unwrap().await.unwrap();
        request.ack();
    };
    // The requester's own headers replace those of a forwarded request.
    let live = Message::from("live").header("reply-to", "alice").header("correlation-id", "other");
    let (reply, ()) = tokio::join!(requester.request("service", live, TIMEOUT), responding);
    assert_eq!(reply.unwrap().payload, "ok");
    within("the detach", inbox.close()).await.unwrap();

    // `restante reply` exits after one reply. An open reply inbox would accept the reply to a dead request.
    requester.request("service", "dead", Duration::from_millis(100)).await.unwrap_err();
    let mut reply = cluster.restante(&["reply", "service", "--exec", "cat", "--count", "1"]);
    let replying = std::thread::spawn(move || run(&mut reply));
    assert_eq!(requester.request("service", "live", TIMEOUT).await.unwrap().payload, "live");
    replying.join().expect("no panic").ok();
}

/// Asserts that the next change of `browser`, other than a move, is `change`.
#[track_caller]
fn expect_change(watcher: &mut Events, change: &str) {
    let is_relevant = |event: &Value| event["client"]["name"] == "browser" && event["change"] != "reassigned";
    let event = std::iter::from_fn(|| watcher.next("presence")).find(is_relevant).expect("an event");
    assert_eq!(event["change"], change, "{event}");
}

fn watch_presence(address: &str) -> Events {
    let since = &get(address, "/presence")["up_to"];
    Events::open(address, &format!("/v1/presence/events?since={since}"))
}

#[test]
fn consumer_is_online_while_it_holds_a_stream() {
    let cluster = ready_cluster(1, &["browser"], &[]);
    let address = cluster.address(0);
    let is_online = || get(&address, "/clients/browser")["online"] == true;
    let mut watcher = watch_presence(&address);
    // Watching an inbox is not consuming it.
    let _watching = socket(&address, "/clients/browser/inbox/socket");
    let _watching = Events::open(&address, "/v1/clients/browser/inbox/events");
    assert!(!is_online());

    let first = socket(&address, "/clients/browser/inbox/socket?attach=true");
    assert!(is_online());
    assert_eq!(cluster.run(&["clients", "--json"]).json()["clients"][0]["online"], true);
    expect_change(&mut watcher, "online");
    let second = socket(&address, "/clients/browser/inbox/socket?attach=true");
    drop(first);
    assert!(is_online(), "a takeover keeps the client online");
    drop(second);
    expect_change(&mut watcher, "offline");

    let attached = expect_status(&call(&address, "POST", "/clients/browser/inbox/consumer", Some(json!({}))), 200);
    let consumer = format!("consumer={}:{}", attached["registration"], attached["epoch"]);
    get(&address, &format!("/clients/browser/inbox?{consumer}&wait=0.01"));
    assert!(!is_online(), "a polling consumer has no connection of its own");
    let events = Events::open(&address, &format!("/v1/clients/browser/inbox/events?{consumer}"));
    expect_change(&mut watcher, "online");
    drop(events);
    expect_change(&mut watcher, "offline");
    assert_eq!(get(&address, &format!("/clients/browser/inbox?{consumer}"))["consumer"], "http", "still attached");
}

#[test]
fn websocket_consumer_goes_offline_when_its_server_dies() {
    let mut cluster = ready_cluster(3, &["browser"], &[]);
    let leader = cluster.wait_for_leader();
    let address = cluster.address(leader);
    let doomed = (leader + 1) % 3;
    let _socket = socket(&cluster.address(doomed), "/clients/browser/inbox/socket?attach=true");
    let client = get(&address, "/clients/browser");
    assert_eq!((&client["online"], &client["server"]), (&json!(true), &json!(cluster.name(doomed))));
    let mut watcher = watch_presence(&address);
    cluster.kill(doomed);
    expect_change(&mut watcher, "offline");
}

#[tokio::test(flavor = "multi_thread")]
async fn internal_objects_are_invisible_on_every_protocol() {
    let cluster = ready_cluster(1, &[], &["--clients", "2", "--producers-per-client", "2"]);
    let address = cluster.address(0);
    let client = registered(&cluster, &["alice", "bob"]).await;
    let since = get(&address, "/presence")["up_to"].clone();
    // Leave behind a pooled producer, an idempotency key, and a reply inbox that holds an unread message.
    let sent = json!({ "sender_id": "alice", "receiver_id": "bob", "message": "x" });
    post(&address, "/share", &sent).expect_status(200);
    let keyed = json!({ "from": "alice", "to": "bob", "payload": "x" }).to_string();
    expect_status(&request(&address, "POST", "/v1/messages", &[("Idempotency-Key", "k")], Some(keyed.as_bytes())), 201);
    let mut requester = Requester::open(&client, "alice").await.unwrap();
    let reply_to = tokio::select! {
        biased;
        reply_to = within("the request", until_peeked(&client)) => reply_to,
        reply = requester.request("bob", "x", TIMEOUT) => panic!("{reply:?}"),
    };
    expect_status(&call(&address, "POST", "/messages", message("bob", &reply_to, "unread")), 201);
    client.open_producer("alice").await.expect("the quota has room for a second producer").close().await.unwrap();

    let names = |listing: Value| -> Vec<Value> {
        listing["clients"].as_array().expect("a list").iter().map(|row| row["name"].clone()).collect()
    };
    assert_eq!(names(get(&address, "/clients")), ["alice", "bob"]);
    let by_cli = cluster.run(&["clients", "--json"]).json();
    assert_eq!(by_cli["clients"][0]["producers"], 1, "only the requester's own: {by_cli}");
    assert_eq!(names(by_cli), ["alice", "bob"]);
    assert_eq!(get(&address, &format!("/presence?since={since}"))["events"], json!([]));
    let status = get(&address, "/status");
    assert_eq!((&status["clients"], &status["backlog"]), (&json!(2), &json!(3)), "{status}");
    let metrics = ask(&address, "GET", "/metrics", None).text;
    for sample in ["restante_clients 2.0", "restante_producers 1.0", "restante_backlog_messages 3.0"] {
        assert!(metrics.lines().any(|line| line == sample), "no {sample} in {metrics}");
    }
    let file = cluster.directory().join("backup").display().to_string();
    cluster.run(&["backup", &file]).ok();
    let backup = cluster.run(&["backup", "--verify", &file, "--json"]).json();
    assert_eq!([&backup["clients"], &backup["producers"], &backup["backlog"]], [2, 1, 3], "{backup}");
    let broadcast = json!({ "from": "alice", "to": { "all": "clients" }, "payload": "x" });
    assert_eq!(expect_status(&call(&address, "POST", "/messages", Some(broadcast)), 201)["inboxes"], 2);

    for (method, path, body) in [
        ("GET", "", None),
        ("DELETE", "", None),
        ("GET", "/inbox", None),
        ("GET", "/inbox/events", None),
        ("POST", "/inbox/consumer", Some(json!({}))),
    ] {
        let response = call(&address, method, &format!("/clients/{reply_to}{path}"), body);
        assert_eq!(expect_status(&response, 404)["code"], "not_registered", "{method} {path}");
    }
    assert_eq!(ask(&address, "GET", &format!("/inbox/{reply_to}"), None).status, 404);
    assert_eq!(client.consume(&reply_to, 1).await.unwrap_err(), Error::Rejected(ErrorCode::NotRegistered));
    assert_eq!(client.register(&reply_to).await.unwrap_err(), Error::Rejected(ErrorCode::ReservedName));
    let reserved = call(&address, "POST", "/clients", Some(json!({ "name": reply_to })));
    assert_eq!(expect_status(&reserved, 409)["code"], "reserved_name");
    let pooled = format!("/producers/{}", get(&address, "/clients/bob/inbox")["messages"][0]["producer"]);
    expect_status(&call(&address, "GET", &pooled, None), 410);
    let intruding = Some(json!({ "to": "bob", "payload": "x" }));
    expect_status(&call(&address, "PUT", &format!("{pooled}/2"), intruding), 410);
}

/// Waits for a request in the inbox of `bob`, and returns the name of its reply inbox.
async fn until_peeked(client: &restante_client::Client) -> String {
    loop {
        let messages = client.peek("bob", None, 10).await.unwrap().messages;
        if let Some(reply_to) = messages.iter().find_map(|message| message.reply_to()) {
            return reply_to.to_string();
        }
    }
}

#[test]
fn send_options_work_or_are_rejected_on_every_http_route() {
    let cluster = ready_cluster(1, &["alice", "bob"], &[]);
    let address = cluster.address(0);
    expect_status(&call(&address, "POST", "/topics", Some(json!({ "name": "news" }))), 201);
    let single = json!({ "from": "alice", "to": "bob", "payload": "x" }).to_string();
    let batch = json!({ "from": "alice", "messages": [{ "to": "bob", "payload": "x" }] }).to_string();
    let key = &[("Idempotency-Key", "k")][..];
    let no_key = &[][..];
    for (target, headers, body, status) in [
        ("/v1/messages?receipt=delivered", key, &single, 409),
        ("/v1/messages/batch?receipt=delivered", no_key, &batch, 400),
        ("/v1/requests?receipt=delivered", no_key, &single, 400),
        ("/v1/requests", key, &single, 400),
    ] {
        expect_status(&request(&address, "POST", target, headers, Some(body.as_bytes())), status);
    }
    assert_eq!(get(&address, "/clients/bob")["backlog"], 0);

    let mut sender = socket(&address, "/clients/alice/inbox/socket");
    for (options, response, field, expected) in [
        (json!({ "to": ["alice", "bob"], "idempotency_key": "a" }), "sent", "/inboxes", json!(2)),
        (json!({ "to": { "topic": "news" } }), "sent", "/inboxes", json!(0)),
        (json!({ "to": { "all": "clients" } }), "sent", "/inboxes", json!(2)),
        (json!({ "delay_ms": 3_600_000 }), "sent", "/inboxes", json!(0)),
        (json!({ "idempotency_key": "" }), "problem", "/problem/status", json!(400)),
        (json!({ "idempotency_key": "b", "receipt": true }), "problem", "/problem/code", json!("receipt_with_key")),
        (json!({ "ttl_ms": 1, "receipt": true }), "sent", "/sequence", json!(1)),
    ] {
        let mut frame = json!({ "type": "send", "to": "bob", "payload": "x" });
        options.as_object().expect("an object").iter().for_each(|(name, value)| frame[name] = value.clone());
        sender.send(frame.to_string().into()).expect("the socket is open");
        let response = next_frame(&mut sender, response).expect("a response");
        assert_eq!(response.pointer(field), Some(&expected), "{frame}: {response}");
    }
    let receipt = wait_for("the delivery receipt", || {
        get(&address, "/clients/alice/inbox")["messages"].as_array()?.last()?.get("receipt").cloned()
    });
    assert_eq!(receipt["outcome"]["expired"], 1, "{receipt}");
}
