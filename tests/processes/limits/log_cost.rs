//! What operations cost in log entries: reads cost none, and concurrent writes share them.

use std::io::{BufRead as _, BufReader};

use bytes::BytesMut;
use futures::future::try_join_all;
use restante_client::{Cursor, InboxSettings, Offset};
use restante_proto::Id;
use restante_proto::request::command::Command;
use restante_proto::request::query::Query;
use restante_proto::request::samples;
use restante_proto::wire::client::{REQUEST_KIND, Reply, Request};
use restante_proto::wire::frame;
use serde_json::json;

use crate::http::api::{message, ready_cluster};
use crate::support::Cluster;
use crate::support::http::{Http, ask, call, expect_status};
use crate::support::mail::{payloads, take};
use crate::support::raw::Raw;
use crate::support::traffic::{client, name};

/// Concurrent operations in one burst.
const BURST: usize = 600;

pub fn metric(address: &str, metric: &str) -> u64 {
    let page = ask(address, "GET", "/metrics", None).text;
    let value = page.lines().find_map(|line| line.strip_prefix(metric)?.strip_prefix(' ')?.parse::<f64>().ok());
    value.unwrap_or_else(|| panic!("no {metric} in {page}")) as u64
}

/// The last log index, as of a linearizable read.
pub fn last_index(cluster: &Cluster) -> u64 {
    expect_status(&call(&cluster.address(0), "GET", "/topics", None), 200);
    metric(&cluster.address(0), "restante_applied_index")
}

#[tokio::test(flavor = "multi_thread")]
async fn reads_write_nothing_on_any_server() {
    let cluster = ready_cluster(3, &["alice", "bob"], &[]);
    let opened = expect_status(&call(&cluster.address(0), "POST", "/producers", Some(json!({ "client": "bob" }))), 201);
    let producer = Id(opened["producer"].as_u64().expect("a producer id"));
    let term = || metric(&cluster.address(0), "restante_term");
    let first_term = term();
    let before = last_index(&cluster);
    for (index, address) in cluster.addresses().iter().enumerate() {
        let receipts = format!("/producers/{}/receipts?wait=0", producer.0);
        let inbox = ["", "?wait=0.05", "/settings", "/retained"].map(|rest| format!("/clients/bob/inbox{rest}"));
        let others = ["/clients", "/clients/bob", "/clients/bob/subscriptions", "/topics", "/presence", "/status"];
        for target in inbox.iter().map(String::as_str).chain(others).chain([receipts.as_str()]) {
            expect_status(&call(address, "GET", target, None), 200);
        }
        let mut feed = Http::connect(address);
        feed.send("GET", "/v1/clients/bob/inbox/events", None);
        assert!(BufReader::new(feed.into_stream()).lines().any(|line| line.unwrap() == "event: inbox"));

        let client = client(&cluster.addresses(), Some(name(&cluster.name(index)))).await;
        assert_eq!(client.clients().await.unwrap().len(), 2);
        try_join_all((0..100).map(|_| client.peek("bob", None, 1))).await.unwrap();
        client.close().await;

        // A native client polls like this while it waits for a delivery receipt.
        let mut raw = Raw::welcome(address);
        raw.command(&Command::CollectReceipts { producer, up_to: 0 }, &[]);
        raw.request(&Request::Query { request_id: 1, query: Query::Inbox(name("bob")), wait_ms: 0 });
        raw.until("the settings", |reply, _| matches!(reply, Reply::Answer { .. }).then_some(()));
    }
    let written = last_index(&cluster) - before;
    // A busy machine can cause an election, whose winner writes one entry.
    assert!(written <= term() - first_term, "reads wrote {written} entries");
}

#[test]
fn pipelined_read_sees_the_commands_before_it() {
    let cluster = ready_cluster(3, &[], &[]);
    for (index, address) in cluster.addresses().iter().enumerate() {
        let client = name(&format!("client{index}"));
        let mut frames = BytesMut::new();
        let inbox = |request_id| Request::Query { request_id, query: Query::Inbox(client.clone()), wait_ms: 0 };
        frame::put(&mut frames, REQUEST_KIND, &inbox(1), &[]);
        let earlier = frames.split();
        samples::register(10 + index as u128, &client, &cluster.name(index)).put(&mut frames, &[]);
        frame::put(&mut frames, REQUEST_KIND, &inbox(3), &[]);
        let mut raw = Raw::welcome(address);
        // A read may also see the commands after it, so the first one is answered before those are written.
        let mut is_found = |frames: &[u8], id| {
            raw.write(frames);
            raw.until("a reply", |reply, _| match reply {
                Reply::Answer { request_id, .. } if *request_id == id => Some(true),
                Reply::Rejected { request_id, .. } if *request_id == Some(id) => Some(false),
                _ => None,
            })
        };
        assert_eq!([is_found(&earlier, 1), is_found(&frames, 3)], [false, true], "on {address}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn native_peek_pages_through_the_latest_state_and_consumes_nothing() {
    let cluster = ready_cluster(3, &["alice", "bob"], &[]);
    let mut readers = Vec::new();
    for index in 0..3 {
        readers.push(client(&cluster.addresses(), Some(name(&cluster.name(index)))).await);
    }
    // Each message is sent through one server and must be visible on the next at once.
    let mut cursor = None;
    for (index, payload) in ["1", "2", "3"].into_iter().enumerate() {
        expect_status(&call(&cluster.address(index), "POST", "/messages", message("alice", "bob", payload)), 201);
        let page = readers[(index + 1) % 3].peek("bob", cursor, 10).await.unwrap();
        assert_eq!((payloads(&page.messages), page.remaining), (vec![payload], Some(0)));
        cursor = Some(Cursor { registration: page.registration, after: Offset(index as u64 + 1) });
    }
    let page = readers[0].peek("bob", None, 2).await.unwrap();
    assert_eq!((page.messages.len(), page.remaining), (2, Some(1)));
    let mut consumer = readers[1].consume("bob", 10).await.unwrap();
    let delivered = take(&mut consumer, 3).await;
    assert!(delivered.iter().all(|delivery| !delivery.redelivered), "a peek is not a delivery");
    assert_eq!(consumer.registration(), Some(page.registration));
    assert!(readers[0].peek("carol", None, 1).await.is_err(), "carol is not registered");
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_native_operations_of_one_client_share_entries() {
    let cluster = ready_cluster(1, &["bob"], &[]);
    let client = client(&cluster.addresses(), None).await;
    let names: Vec<String> = (0..BURST).map(|n| format!("name{n}")).collect();
    let each = || names.iter().map(String::as_str);
    let mut before = last_index(&cluster);
    let mut check = |what: &str| {
        let entries = last_index(&cluster) - before;
        before += entries;
        println!("{BURST} {what}: {entries} entries");
        assert!(entries < BURST as u64 / 2, "{BURST} {what} took {entries} entries");
    };
    try_join_all(each().map(|name| client.register(name))).await.unwrap();
    check("registrations");
    try_join_all(each().map(async |topic| client.topic(topic).create().await)).await.unwrap();
    check("topics");
    try_join_all(each().map(|topic| client.subscribe("bob", topic))).await.unwrap();
    check("subscriptions");
    try_join_all(each().map(|topic| client.unsubscribe("bob", topic))).await.unwrap();
    check("unsubscriptions");
    let settings = |retain_messages| InboxSettings { retain_messages, ..InboxSettings::default() };
    try_join_all((1..=BURST as u32).map(|n| client.set_inbox("bob", settings(n)))).await.unwrap();
    check("settings");
    let _producers = try_join_all(each().map(|_| client.open_producer("bob"))).await.unwrap();
    check("producers");
    let consumers = try_join_all(each().map(|name| client.consume(name, 1))).await.unwrap();
    check("attaches");
    try_join_all(consumers.into_iter().map(|consumer| consumer.close())).await.unwrap();
    check("detaches");
}

#[test]
fn concurrent_http_subscriptions_of_one_client_share_entries() {
    let cluster = ready_cluster(3, &["bob"], &[]);
    let mut connections: Vec<Http> = (0..BURST).map(|n| Http::connect(&cluster.address(n % 3))).collect();
    for (method, expected) in [("PUT", BURST), ("DELETE", 0)] {
        let before = last_index(&cluster);
        for (n, http) in connections.iter_mut().enumerate() {
            http.send(method, &format!("/v1/clients/bob/subscriptions/sensor.d{n}.%3E"), None);
        }
        for http in &mut connections {
            expect_status(&http.read(false).expect("a response"), 204);
        }
        let entries = last_index(&cluster) - before;
        assert!(entries < BURST as u64, "{BURST} {method} requests took {entries} entries");
        let listed = expect_status(&call(&cluster.address(1), "GET", "/clients/bob/subscriptions", None), 200);
        assert_eq!(listed["filters"].as_array().map(Vec::len), Some(expected), "{listed}");
    }
}
