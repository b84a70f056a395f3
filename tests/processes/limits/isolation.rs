//! Slow and greedy clients beside a well-behaved one (P7).

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};

use serde_json::json;
use socket2::{Domain, Socket, Type};

use crate::http::api::ready_cluster;
use crate::support::http::{call, expect_status, limit_hits, request};
use crate::support::{TIMEOUT, wait_for};

/// Gives the HTTP responses a pool of [`RESPONSE_POOL_BYTES`], however much memory the machine has.
const MEMORY_LIMIT: [&str; 2] = ["--memory-limit", "2GiB"];
const RESPONSE_POOL_BYTES: usize = 64 << 20;

/// Connects from the loopback address `source` as over a slow link, on which the kernel buffers little.
fn connect(source: &str, address: &str) -> TcpStream {
    let parse = |text: &str| text.parse::<SocketAddr>().expect("an address").into();
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None).expect("a socket");
    socket.set_recv_buffer_size(16 << 10).expect("a receive buffer size");
    socket.set_tcp_mss(1400).expect("a segment size");
    socket.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
    socket.bind(&parse(&format!("{source}:0"))).expect("a loopback address");
    socket.connect(&parse(address)).expect("the server listens");
    socket.into()
}

/// Sends a `GET` and reads nothing of the response but its status.
fn stall(source: &str, address: &str, target: &str) -> (u16, TcpStream) {
    let mut stream = connect(source, address);
    stream.write_all(format!("GET /v1{target} HTTP/1.1\r\nHost: {address}\r\n\r\n").as_bytes()).expect("a request");
    let mut line = [0; 12];
    stream.read_exact(&mut line).expect("a status line");
    (String::from_utf8_lossy(&line[9..]).parse().expect("a status"), stream)
}

/// Opens more stalled event streams than the response pool could give 1 MiB each.
fn stalled_streams(address: &str, inbox: &str, count: usize) -> Vec<TcpStream> {
    assert!(count << 20 > RESPONSE_POOL_BYTES);
    let open = |n| {
        let (status, stream) = stall("127.0.0.1", address, &format!("/clients/{inbox}/inbox/events"));
        assert_eq!(status, 200, "stream {n}");
        stream
    };
    (0..count).map(open).collect()
}

fn fill(address: &str, to: &str, messages: usize, bytes: usize) {
    let messages = vec![json!({ "to": to, "payload": "x".repeat(bytes) }); messages];
    let response = call(address, "POST", "/messages/batch", Some(json!({ "from": "alice", "messages": messages })));
    assert!(response.status < 300, "{response:?}");
}

fn page_length(address: &str, inbox: &str) -> usize {
    let page = expect_status(&call(address, "GET", &format!("/clients/{inbox}/inbox"), None), 200);
    page["messages"].as_array().expect("a list of messages").len()
}

#[test]
fn slow_event_streams_get_shorter_pages_and_block_no_other_reader() {
    let cluster = ready_cluster(1, &["alice", "phone", "short", "page"], &MEMORY_LIMIT);
    let address = cluster.address(0);
    fill(&address, "phone", 500, 2000);
    fill(&address, "short", 50, 5);
    fill(&address, "page", 1000, 1000);
    assert_eq!(page_length(&address, "page"), 1000);
    let _phones = stalled_streams(&address, "phone", 80);
    assert_eq!(page_length(&address, "short"), 50);
    let length = page_length(&address, "page");
    assert!((100..1000).contains(&length), "a page of {length} messages");
    assert_eq!(["http_bodies_bytes", "fair_share"].map(|limit| limit_hits(&address, limit)), [0, 0]);
}

#[test]
fn slow_readers_of_large_messages_are_evicted_for_other_readers() {
    let cluster = ready_cluster(1, &["alice", "phone", "bob"], &MEMORY_LIMIT);
    let address = cluster.address(0);
    fill(&address, "phone", 1, 1 << 20);
    fill(&address, "bob", 1, 1 << 20);
    let _phones = stalled_streams(&address, "phone", 66);
    assert_eq!(page_length(&address, "bob"), 1);
    wait_for("an eviction to be counted", || (limit_hits(&address, "fair_share") > 0).then_some(()));
    assert_eq!(limit_hits(&address, "http_bodies_bytes"), 0);
}

#[test]
fn one_address_cannot_keep_all_connections() {
    let cluster = ready_cluster(1, &[], &["--connections", "8"]);
    let address = cluster.address(0);
    let open = || stall("127.0.0.2", &address, "/events");
    let _greedy: Vec<TcpStream> =
        (0..8).map(|_| wait_for("a slot", || Some(open()).filter(|(status, _)| *status == 200)).1).collect();
    assert_eq!(open().0, 503);
    expect_status(&call(&address, "GET", "/clients", None), 200);
    wait_for("an eviction to be counted", || (limit_hits(&address, "fair_share") > 0).then_some(()));
}

#[test]
fn idempotency_keys_take_no_producers_and_survive_a_restart() {
    const KEYS: usize = 200;
    let mut cluster = ready_cluster(1, &["alice"], &["--producers-per-client", "8"]);
    let address = cluster.address(0);
    let message = json!({ "from": "alice", "to": "alice", "payload": "x" });
    let send = |key: usize| {
        let headers = [("Content-Type", "application/json"), ("Idempotency-Key", &key.to_string())];
        request(&address, "POST", "/v1/messages", &headers, Some(message.to_string().as_bytes()))
    };
    (0..KEYS).for_each(|key| drop(expect_status(&send(key), 201)));
    cluster.kill(0);
    cluster.start_server(0);
    cluster.wait_for_leader();
    let repeated = wait_for("the server to be ready", || Some(send(0)).filter(|response| response.status < 500));
    assert_eq!(expect_status(&repeated, 201)["offset"], 1);
    assert_eq!(expect_status(&send(KEYS), 201)["offset"], KEYS + 1);
    expect_status(&call(&address, "POST", "/producers", Some(json!({ "client": "alice" }))), 201);
}
