//! The unversioned routes and HTTP connection handling, tested over real ports with a plain client.

use restante_proto::limits;
use serde_json::{Value, json};

use crate::support::http::{Http, Response, ask, call, expect_status, limit_hits, post};
use crate::support::mail::single_server;
use crate::support::{Cluster, wait_for};

/// For tests that kill no leader. On a busy machine, the default timeout could start an election, which fails requests.
const STABLE_LEADER: [&str; 2] = ["--election-timeout", "10s..20s"];

fn port(cluster: &Cluster, number: usize) -> u16 {
    let address = cluster.address(number);
    address.rsplit_once(':').and_then(|(_, port)| port.parse().ok()).expect("an address has a port")
}

/// Retries until the status is not 503.
fn retry_unavailable(what: &str, mut ask: impl FnMut() -> Option<Response>) -> Response {
    wait_for(what, || ask().filter(|response| response.status != 503))
}

#[track_caller]
fn register(cluster: &Cluster, at: usize, id: &Value, server: usize) -> Response {
    post(&cluster.address(at), "/register", &json!({ "client_id": id, "port": port(cluster, server) }))
}

#[track_caller]
fn registered(cluster: &Cluster, names: &[&str]) {
    for name in names {
        let response = retry_unavailable("a registration", || Some(register(cluster, 0, &json!(name), 0)));
        response.expect_message(200, &format!("Client {name} registered on port {}", port(cluster, 0)));
    }
}

#[track_caller]
fn share(address: &str, from: &str, to: &str, text: &str) -> Response {
    post(address, "/share", &json!({ "sender_id": from, "receiver_id": to, "message": text }))
}

#[track_caller]
fn inbox(address: &str, query: &str) -> Value {
    ask(address, "GET", &format!("/inbox/{query}"), None).expect_status(200)
}

fn texts(inbox: &Value) -> Vec<&str> {
    let messages = inbox["messages"].as_array().expect("a list");
    messages.iter().map(|message| message["message"].as_str().expect("a string")).collect()
}

/// Starts three servers and waits until each is ready. A follower responds with 503 until it hears from the leader.
fn ready_cluster(arguments: &[&str]) -> Cluster {
    let mut cluster = Cluster::prepare(3).with_arguments(arguments);
    cluster.start_all();
    cluster.wait_for_leader();
    for address in cluster.addresses() {
        retry_unavailable("the server to be ready", || Some(ask(&address, "GET", "/inbox/missing", None)));
    }
    cluster
}

#[test]
fn legacy_routes_keep_their_responses() {
    let cluster = ready_cluster(&STABLE_LEADER);
    // Any server serves any client, and an id is a string or a number.
    register(&cluster, 1, &json!("A"), 0)
        .expect_message(200, &format!("Client A registered on port {}", port(&cluster, 0)));
    register(&cluster, 2, &json!(7), 1)
        .expect_message(200, &format!("Client 7 registered on port {}", port(&cluster, 1)));
    // Registering again changes the port and keeps the inbox.
    share(&cluster.address(0), "7", "A", "stays").expect_message(200, "Message from 7 to A: stays");
    register(&cluster, 0, &json!("A"), 2)
        .expect_message(200, &format!("Client A registered on port {}", port(&cluster, 2)));
    assert_eq!(texts(&inbox(&cluster.address(1), "A")), ["stays"]);
    let shared = share(&cluster.address(1), "7", "7", "itself");
    assert_eq!(
        (shared.json(), shared.header("restante-position")),
        (json!({ "message": "Message from 7 to 7: itself" }), Some("1"))
    );
    for number in 0..3 {
        let text = format!("grüße {number} 😀 \"\\\n");
        let shared = json!({ "sender_id": 7, "receiver_id": "A", "message": text });
        post(&cluster.address(number), "/share", &shared).expect_message(200, &format!("Message from 7 to A: {text}"));
    }
    let seen = inbox(&cluster.address(0), "A");
    assert_eq!(texts(&seen)[1..], [0, 1, 2].map(|n| format!("grüße {n} 😀 \"\\\n")));
    assert_eq!(seen["messages"][0]["sender_id"], "7");
    assert_eq!(seen["messages"][3]["offset"], 4);
    for (path, body) in [
        ("/register", json!({ "client_id": "A" })),
        ("/register", json!({ "port": 8080 })),
        ("/register", json!({ "client_id": "A", "port": 1 })),
        ("/register", json!({ "client_id": "", "port": port(&cluster, 0) })),
        ("/register", json!({ "client_id": true, "port": port(&cluster, 0) })),
        ("/register", json!({ "client_id": "A", "port": 0 })),
        ("/register", json!({ "client_id": "A", "port": 65_536 })),
        ("/share", json!({ "sender_id": "A", "receiver_id": "7" })),
        ("/share", json!({ "sender_id": "A", "message": "x" })),
        ("/share", json!({ "sender_id": "A", "receiver_id": "7", "message": "" })),
        ("/share", json!({ "receiver_id": "A", "message": "x" })),
        ("/share", json!({ "sender_id": "A", "receiver_id": "missing", "message": "x" })),
        ("/share", json!({ "sender_id": "missing", "receiver_id": "A", "message": "x" })),
        ("/share", json!([])),
    ] {
        post(&cluster.address(1), path, &body).expect_message(400, "Invalid data");
    }
    for body in [
        "{",
        r#"{"sender_id": "A", "sender_id": "7", "receiver_id": "A", "message": "twice"}"#,
        // A number that would lose digits is rejected as a message.
        r#"{"sender_id": "A", "receiver_id": "A", "message": 123456789012345678901234567890}"#,
    ] {
        ask(&cluster.address(1), "POST", "/share", Some(body)).expect_message(400, "Invalid data");
    }
    let check = |id: Value| json!({ "client_id": id, "new_port": port(&cluster, 1) });
    post(&cluster.address(0), "/check_and_move", &check(json!("A"))).expect_message(200, "Port is working");
    post(&cluster.address(1), "/check_and_move", &check(json!(7))).expect_message(200, "Port is working");
    post(&cluster.address(0), "/check_and_move", &check(json!("missing"))).expect_message(400, "Invalid client_id");
    post(&cluster.address(0), "/check_and_move", &json!({ "new_port": 1 })).expect_message(400, "Invalid client_id");
}

#[test]
fn clients_of_a_killed_server_are_reassigned_without_loss() {
    let mut cluster = ready_cluster(&[]);
    let leader = cluster.wait_for_leader();
    let dead = (leader + 1) % 3;
    let here = leader;
    let there = (leader + 2) % 3;
    let server = |cluster: &Cluster, name: &str| {
        let rows = cluster.run(&["clients", "--json"]).json();
        let rows = rows.as_array().cloned().or_else(|| rows["clients"].as_array().cloned()).expect("rows");
        rows.iter().find(|row| row["client"] == name || row["name"] == name).map(|row| row["server"].clone())
    };
    for name in ["asks", "waits"] {
        register(&cluster, here, &json!(name), dead).expect_status(200);
    }
    share(&cluster.address(dead), "asks", "waits", "before").expect_status(200);
    cluster.kill(dead);
    // A client is never moved to a server that is down.
    let to_dead = json!({ "client_id": "asks", "new_port": port(&cluster, dead) });
    let answer = post(&cluster.address(here), "/check_and_move", &to_dead);
    match answer.status {
        503 => assert_eq!(answer.json()["outcome"], "nothing was done"),
        _ => answer.expect_message(200, "Port is working"),
    }
    // The client may ask before or after the cluster reassigns it automatically.
    let check = json!({ "client_id": "asks", "new_port": port(&cluster, there) });
    let answer = retry_unavailable("a response", || Some(post(&cluster.address(there), "/check_and_move", &check)));
    let message = answer.expect_status(200)["message"].as_str().unwrap_or_default().to_owned();
    let moved = format!("Client asks moved to port {}", port(&cluster, there));
    assert!(message == moved || message == "Port is working", "{message}");
    wait_for("all clients to be reassigned", || {
        let dead = json!(cluster.name(dead));
        (server(&cluster, "waits")? != dead && server(&cluster, "asks")? != dead).then_some(())
    });
    post(&cluster.address(here), "/check_and_move", &check).expect_message(200, "Port is working");
    let shared = retry_unavailable("a send", || Some(share(&cluster.address(there), "asks", "waits", "after")));
    shared.expect_message(200, "Message from asks to waits: after");
    assert_eq!(texts(&inbox(&cluster.address(here), "waits")), ["before", "after"]);
    // The restarted server does not get its clients back.
    let before = server(&cluster, "waits");
    cluster.start_server(dead);
    cluster.wait_until_equal();
    assert_eq!(server(&cluster, "waits"), before);
    // A restarted server answers 503 until it has heard from the leader, even if it has already caught up.
    let read = retry_unavailable("a read", || Some(ask(&cluster.address(dead), "GET", "/inbox/waits", None)));
    assert_eq!(texts(&read.expect_status(200)), ["before", "after"]);
}

#[test]
fn errors_without_a_leader_are_retryable() {
    let mut cluster = ready_cluster(&[]);
    registered(&cluster, &["alice", "bob"]);
    let left = cluster.wait_for_leader();
    (0..3).filter(|number| *number != left).for_each(|number| cluster.kill(number));
    let address = cluster.address(left);
    // A send already in flight may end as unknown; later ones get 503.
    let rejected = wait_for("the server to notice", || {
        let response = share(&address, "alice", "missing", "x");
        assert!(response.status == 503 || response.status == 504, "{response:?}");
        (response.status == 503).then_some(response)
    });
    assert_eq!(rejected.header("retry-after"), Some("1"));
    assert_eq!(rejected.json()["outcome"], "nothing was done");
    for (method, path, body) in [
        ("POST", "/register", Some(r#"{"client_id": "c", "port": 8080}"#)),
        ("POST", "/check_and_move", Some(r#"{"client_id": "missing", "new_port": 8080}"#)),
        ("GET", "/inbox/missing", None),
    ] {
        let response = ask(&address, method, path, body);
        assert_eq!(response.expect_status(503)["message"], "Service unavailable", "{path}");
        assert_eq!(response.header("retry-after"), Some("1"), "{path}");
    }
    cluster.start_all();
    cluster.wait_for_leader();
    retry_unavailable("a send", || Some(share(&address, "alice", "bob", "x")))
        .expect_message(200, "Message from alice to bob: x");
}

#[test]
fn sequence_is_stored_once_across_servers() {
    let mut cluster = ready_cluster(&STABLE_LEADER);
    registered(&cluster, &["alice", "bob"]);
    let opening = json!({ "client": "alice", "request_id": "6ba7b8109dad11d180b400c04fd430c8" });
    let open = |server: usize| post(&cluster.address(server), "/v1/producers", &opening).expect_status(201);
    let producer = open(0)["producer"].clone();
    assert_eq!(open(1)["producer"], producer);
    let put = |address: &str, sequence: u64, body: Value| {
        call(address, "PUT", &format!("/producers/{producer}/{sequence}"), Some(body))
    };
    let to_bob = |text: &str| json!({ "to": "bob", "payload": text });
    assert_eq!(put(&cluster.address(0), 1, to_bob("one")).expect_status(200)["offset"], 1);
    let gap = expect_status(&put(&cluster.address(1), 3, to_bob("three")), 409);
    assert_eq!((&gap["code"], &gap["expected"]), (&json!("gap"), &json!(2)));
    assert_eq!(expect_status(&put(&cluster.address(2), 1, to_bob("another")), 409)["code"], "content_mismatch");
    // A rejection consumes its sequence, and a retry gets the same rejection.
    let to_missing = json!({ "to": "missing", "payload": "x" });
    let rejected = expect_status(&put(&cluster.address(1), 2, to_missing.clone()), 404);
    assert_eq!(rejected["code"], "no_such_client");
    assert_eq!(expect_status(&put(&cluster.address(2), 2, to_missing), 404), rejected);
    let reopened = open(1);
    assert_eq!((&reopened["producer"], &reopened["next"]), (&producer, &json!(3)));
    // The first outcome survives a leader failure.
    let leader = cluster.wait_for_leader();
    assert_eq!(put(&cluster.address(leader), 3, to_bob("three")).expect_status(200)["offset"], 2);
    cluster.kill(leader);
    let other = cluster.address((leader + 1) % 3);
    for (sequence, text, offset) in [(3, "three", 2), (1, "one", 1)] {
        let repeated = retry_unavailable("a response", || Some(put(&other, sequence, to_bob(text)))).expect_status(200);
        assert_eq!(repeated["offset"], offset);
    }
    let binary = json!({ "to": "bob", "payload_base64": "/wA=" });
    let confirming = call(&other, "PUT", &format!("/producers/{producer}/4?confirmed=3"), Some(binary));
    assert_eq!(confirming.expect_status(200)["offset"], 3);
    assert_eq!(expect_status(&put(&other, 3, to_bob("three")), 409)["code"], "already_confirmed");
    let seen = inbox(&other, "bob");
    assert_eq!(seen["messages"][2]["message_base64"], "/wA=");
    assert_eq!(seen["messages"].as_array().map(Vec::len), Some(3));
    expect_status(&call(&other, "DELETE", &format!("/producers/{producer}"), None), 204);
    assert_eq!(expect_status(&put(&other, 5, to_bob("five")), 410)["code"], "producer_closed");
    let unregistered = post(&other, "/v1/producers", &json!({ "client": "missing" }));
    assert_eq!(expect_status(&unregistered, 404)["code"], "not_registered");
}

#[test]
fn peek_returns_an_ack_token_without_a_consumer() {
    let cluster = ready_cluster(&STABLE_LEADER);
    registered(&cluster, &["alice", "bob"]);
    assert_eq!(
        ask(&cluster.address(0), "GET", "/inbox/missing", None).expect_status(404)["message"],
        "Invalid client_id"
    );
    assert_eq!(inbox(&cluster.address(1), "bob")["ack"], Value::Null);
    for text in ["1", "2", "3"] {
        share(&cluster.address(0), "alice", "bob", text).expect_status(200);
    }
    let seen = inbox(&cluster.address(1), "bob?limit=2");
    assert_eq!((texts(&seen), &seen["backlog"], &seen["consumer"]), (vec!["1", "2"], &json!(3), &Value::Null));
    // A peek removes nothing.
    assert_eq!(texts(&inbox(&cluster.address(2), "bob")), ["1", "2", "3"]);
    let done = post(&cluster.address(2), "/inbox/bob/ack", &seen["ack"]).expect_status(200);
    assert_eq!(done["acked"], 2);
    assert_eq!(post(&cluster.address(0), "/inbox/bob/ack", &seen["ack"]).expect_status(200), done);
    assert_eq!(texts(&inbox(&cluster.address(0), "bob")), ["3"]);
    // The token does not ack the messages that `after` skipped.
    share(&cluster.address(0), "alice", "bob", "4").expect_status(200);
    let behind = inbox(&cluster.address(0), &format!("bob?after=3&registration={}", seen["registration"]));
    assert_eq!(texts(&behind), ["4"]);
    post(&cluster.address(1), "/inbox/bob/ack", &behind["ack"]).expect_status(200);
    assert_eq!(texts(&inbox(&cluster.address(1), "bob")), ["3"]);
    for bad in [json!({}), json!({ "registration": 1, "epoch": 0 }), json!({ "epoch": 0, "up_to": 1 })] {
        post(&cluster.address(0), "/inbox/bob/ack", &bad).expect_message(400, "Invalid data");
    }
    // Acks beyond the end of the inbox are rejected, so they cannot remove later messages.
    for beyond in [json!({ "up_to": 5 }), json!({ "up_to": 3, "ranges": [[5, 9]] })] {
        let mut token = seen["ack"].clone();
        token.as_object_mut().expect("an object").extend(beyond.as_object().cloned().expect("an object"));
        post(&cluster.address(2), "/inbox/bob/ack", &token).expect_message(400, "Invalid data");
    }
    share(&cluster.address(0), "alice", "bob", "5").expect_status(200);
    assert_eq!(texts(&inbox(&cluster.address(1), "bob")), ["3", "5"]);
    // A token from an earlier registration of the name is rejected.
    cluster.run(&["deregister", "bob", "--yes"]).ok();
    registered(&cluster, &["bob"]);
    share(&cluster.address(0), "alice", "bob", "fresh").expect_status(200);
    let stale = post(&cluster.address(0), "/inbox/bob/ack", &seen["ack"]).expect_status(409);
    assert_eq!(stale["reason"], "registration_ended");
    assert_eq!(texts(&inbox(&cluster.address(1), "bob")), ["fresh"]);
}

#[test]
fn replaced_consumer_is_fenced_and_redeliveries_are_marked() {
    let cluster = ready_cluster(&STABLE_LEADER);
    registered(&cluster, &["alice", "bob"]);
    for text in ["1", "2", "3", "4"] {
        share(&cluster.address(0), "alice", "bob", text).expect_status(200);
    }
    let attach = |number: usize, body: Value| post(&cluster.address(number), "/v1/clients/bob/inbox/consumer", &body);
    let first = attach(0, json!({ "prefetch": 2, "request_id": "1" })).expect_status(200);
    assert_eq!(first["epoch"], 1);
    assert_eq!(
        attach(1, json!({ "prefetch": 2, "request_id": "1" })).expect_status(200),
        first,
        "a retry returns the same consumer"
    );
    let as_consumer =
        |consumer: &Value| format!("bob?registration={}&epoch={}", consumer["registration"], consumer["epoch"]);
    let seen = inbox(&cluster.address(1), &as_consumer(&first));
    assert_eq!((texts(&seen), &seen["consumer"]), (vec!["1", "2"], &json!("http")), "limited by prefetch");
    // Only the attached consumer gets an ack token.
    assert_eq!(inbox(&cluster.address(1), "bob")["ack"], Value::Null);
    let one = json!({ "registration": first["registration"], "epoch": 1, "up_to": 1 });
    post(&cluster.address(2), "/inbox/bob/ack", &one).expect_status(200);
    assert_eq!(texts(&inbox(&cluster.address(2), &as_consumer(&first))), ["2", "3"]);
    // A consumer is fenced during a long poll.
    let waiting = {
        let target = format!("/inbox/{}&after=4&wait=60", as_consumer(&first));
        let mut waiting = Http::connect(&cluster.address(0));
        waiting.send("GET", &target, None);
        waiting
    };
    let second = attach(2, json!({ "prefetch": 100 })).expect_status(200);
    assert_eq!((&second["epoch"], &second["acked"]), (&json!(2), &json!(1)));
    let mut waiting = waiting;
    let fenced = waiting.read(true).expect("a response").expect_status(409);
    assert_eq!((&fenced["reason"], &fenced["epoch"]), (&json!("fenced"), &json!(2)));
    assert_eq!(post(&cluster.address(0), "/inbox/bob/ack", &seen["ack"]).expect_status(409)["reason"], "fenced");
    assert_eq!(
        ask(&cluster.address(0), "GET", &format!("/inbox/{}", as_consumer(&first)), None).expect_status(409)["epoch"],
        2
    );
    let seen = inbox(&cluster.address(0), &as_consumer(&second));
    let marks: Vec<&Value> = seen["messages"].as_array().expect("a list").iter().map(|m| &m["redelivered"]).collect();
    assert_eq!((texts(&seen), marks), (vec!["2", "3", "4"], vec![&json!(true), &json!(true), &json!(false)]));
    assert_eq!(
        expect_status(&attach(0, json!({ "epoch": 1 })), 409)["epoch"],
        2,
        "an attach with a stale epoch fences no consumer"
    );
    // A native session takes over and fences the HTTP consumer.
    let listening = cluster.run(&["consume", "bob", "--count", "3", "--json"]).ok();
    assert_eq!(listening.lines().count(), 3, "{listening}");
    assert_eq!(post(&cluster.address(1), "/inbox/bob/ack", &seen["ack"]).expect_status(409)["reason"], "fenced");
    assert_eq!(inbox(&cluster.address(1), "bob")["backlog"], 0);
    let detach = format!("/clients/bob/inbox/consumer?consumer={}:{}", second["registration"], second["epoch"]);
    assert_eq!(expect_status(&call(&cluster.address(1), "DELETE", &detach, None), 409)["code"], "epoch_mismatch");
}

#[test]
fn long_poll_waits_for_a_message() {
    let cluster = ready_cluster(&STABLE_LEADER);
    registered(&cluster, &["alice", "bob"]);
    let mut waiting: Vec<Http> = (0..3).map(|number| Http::connect(&cluster.address(number))).collect();
    waiting.iter_mut().for_each(|one| one.send("GET", "/inbox/bob?wait=60", None));
    // A client that disconnects during its long poll does no harm.
    let mut gone = Http::connect(&cluster.address(0));
    gone.send("GET", "/inbox/bob?wait=60", None);
    drop(gone);
    share(&cluster.address(1), "alice", "bob", "at last").expect_status(200);
    for one in &mut waiting {
        assert_eq!(texts(&one.read(true).expect("a response").expect_status(200)), ["at last"]);
        assert_eq!(
            texts(&one.ask("GET", "/inbox/bob?wait=0.01", None).expect_status(200)),
            ["at last"],
            "on the same connection"
        );
    }
    let bob = &inbox(&cluster.address(2), "bob")["registration"];
    assert_eq!(texts(&inbox(&cluster.address(2), &format!("bob?after=1&registration={bob}&wait=0.05"))), [""; 0]);
}

#[test]
fn legacy_errors_are_json() {
    let cluster = single_server(&[]);
    registered(&cluster, &["alice", "bob"]);
    let address = cluster.address(0);
    for (method, path, status, allow) in [
        ("GET", "/registers", 404, None),
        ("GET", "/register", 405, Some("POST")),
        ("DELETE", "/share", 405, Some("POST")),
        ("POST", "/inbox/bob", 405, Some("GET,HEAD")),
        ("get", "/inbox/bob", 405, Some("GET,HEAD")),
        ("OPTIONS", "/inbox/bob/ack", 405, Some("POST")),
        ("POST", "/streams", 404, None),
        ("GET", "/inbox/bob?after=x", 400, None),
        ("GET", "/inbox/no%20name", 404, None),
    ] {
        let response = ask(&address, method, path, None);
        response.expect_status(status);
        assert_eq!(response.header("allow"), allow, "{method} {path}");
    }
    let head = ask(&address, "HEAD", "/inbox/bob", None);
    assert!(head.status == 200 && head.header("content-length").is_some_and(|length| length != "0"), "{head:?}");
    let send = |headers: &str, body: &str| {
        let mut http = Http::connect(&address);
        let length = body.len();
        http.write(format!("POST /share HTTP/1.1\r\n{headers}Content-Length: {length}\r\n\r\n{body}").as_bytes());
        http.read(true).expect("a response")
    };
    let body = r#"{"sender_id": "alice", "receiver_id": "bob", "message": "x"}"#;
    send("Host: localhost:1\r\n", body).expect_status(200);
    send("", body).expect_status(200);
    send("Host: localhost\r\nContent-Type: application/json; charset=utf-8\r\n", body).expect_status(200);
    send("Host: localhost\r\nContent-Type: text/plain\r\n", body).expect_status(415);
    // Requests that a browser sends for a foreign page.
    send("Host: 127.0.0.1\r\nOrigin: http://evil.example\r\n", body).expect_status(403);
    send("Host: evil.example\r\nOrigin: http://evil.example\r\n", body).expect_status(403);
    send("Host: 127.0.0.1:80\r\nOrigin: http://127.0.0.1:80\r\n", body).expect_status(200);
    // Input that is not HTTP.
    for garbage in ["GET / HTTP/9.9\r\n\r\n", "GET  /\r\n\r\n", "RSTX\r\n\r\n", "GET / HTTP/1.1\r\nbad header\r\n\r\n"]
    {
        let mut http = Http::connect(&address);
        http.write(garbage.as_bytes());
        http.read(true).expect("a response").expect_message(400, "Invalid data");
        assert!(http.is_closed(), "{garbage:?}");
    }
    let mut http = Http::connect(&address);
    http.write(format!("GET / HTTP/1.1\r\nX: {}\r\n\r\n", "x".repeat(limits::HTTP_HEAD_BYTES_MAX)).as_bytes());
    http.read(true).expect("a response").expect_message(431, "Request header fields too large");
    assert_eq!(texts(&inbox(&address, "bob")).len(), 4);
}

#[test]
fn bodies_are_limited_and_may_be_chunked_or_pipelined() {
    let cluster = single_server(&[]);
    registered(&cluster, &["alice", "bob"]);
    let address = cluster.address(0);
    let large = "x".repeat(limits::PAYLOAD_BYTES_DEFAULT);
    share(&address, "alice", "bob", &large).expect_status(200);
    share(&address, "alice", "bob", &format!("{large}x")).expect_status(413);
    let mut http = Http::connect(&address);
    http.send("POST", "/share", Some(&"x".repeat(2 * limits::PAYLOAD_BYTES_DEFAULT + 1)));
    http.read(true).expect("a response").expect_message(413, "Payload too large");
    assert!(http.is_closed());
    // An oversized `Content-Length` is rejected before the body arrives.
    let mut http = Http::connect(&address);
    http.write(b"POST /share HTTP/1.1\r\nContent-Length: 99999999999\r\n\r\n");
    http.read(true).expect("a response").expect_status(413);
    let body = r#"{"sender_id": "alice", "receiver_id": "bob", "message": "in pieces"}"#;
    let (front, back) = body.split_at(20);
    let mut http = Http::connect(&address);
    http.write(b"POST /share HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n");
    http.write(format!("{:x}\r\n{front}\r\n{:x}\r\n{back}\r\n0\r\n\r\n", front.len(), back.len()).as_bytes());
    http.read(true).expect("a response").expect_message(200, "Message from alice to bob: in pieces");
    // `Expect: 100-continue` on the same connection.
    http.write(
        format!("POST /share HTTP/1.1\r\nExpect: 100-continue\r\nContent-Length: {}\r\n\r\n", body.len()).as_bytes(),
    );
    http.write(body.as_bytes());
    http.read(true).expect("a response").expect_status(200);
    // Pipelined requests are answered in order.
    for text in ["first", "second", "third"] {
        http.send(
            "POST",
            "/share",
            Some(&format!(r#"{{"sender_id": "alice", "receiver_id": "bob", "message": "{text}"}}"#)),
        );
    }
    for text in ["first", "second", "third"] {
        http.read(true).expect("a response").expect_message(200, &format!("Message from alice to bob: {text}"));
    }
    http.write(b"GET /inbox/bob?limit=1 HTTP/1.1\r\nConnection: close\r\n\r\n");
    http.read(true).expect("a response").expect_status(200);
    assert!(http.is_closed());
    assert_eq!(inbox(&address, "bob")["backlog"], 6);
}

#[test]
fn slow_http_client_does_not_block_others() {
    let cluster = single_server(&["--connections", "20"]);
    registered(&cluster, &["alice", "bob"]);
    let address = cluster.address(0);
    // Unfinished heads, unfinished bodies and half-closed connections.
    let mut slow: Vec<Http> = (0..12).map(|_| Http::connect(&address)).collect();
    for (n, http) in slow.iter_mut().enumerate() {
        match n % 3 {
            0 => http.write(b"POST /share HTTP/1.1\r\nX-Slow"),
            1 => http.write(b"POST /share HTTP/1.1\r\nContent-Length: 1000\r\n\r\n{"),
            _ => {
                http.write(b"POST /share HTTP/1.1\r\nContent-Length: 10\r\n\r\n{");
                http.half_close();
            }
        }
    }
    share(&address, "alice", "bob", "through").expect_status(200);
    // Half-closed connections end at once, and an unfinished head times out.
    for n in [2, 5, 8, 11] {
        assert!(slow[n].read(true).is_none_or(|response| response.status == 400));
    }
    assert!(slow[0].is_closed(), "the head took too long");
    // Connections beyond the limit get 503.
    let mut many: Vec<Http> = (0..20).map(|_| Http::connect(&address)).collect();
    let rejected = wait_for("a rejection", || {
        many.push(Http::connect(&address));
        let http = many.last_mut()?;
        http.send("GET", "/inbox/bob", None);
        http.read(true).filter(|response| response.status == 503)
    });
    assert_eq!(rejected.header("retry-after"), Some("1"));
    assert!(rejected.json()["detail"].as_str().is_some_and(|detail| detail.contains("limit of 20")), "{rejected:?}");
    drop(many);
    retry_unavailable("a free connection slot", || Some(share(&address, "alice", "bob", "again"))).expect_status(200);
}

#[test]
fn slow_large_bodies_do_not_block_other_bodies() {
    let cluster = single_server(&[]);
    registered(&cluster, &["alice", "bob"]);
    let address = cluster.address(0);
    // Fill the buffer budget with bodies that stall once they have their permit.
    let text = " ".repeat(2 * limits::PAYLOAD_BYTES_DEFAULT);
    let slow = || {
        let mut http = Http::connect(&address);
        http.write(format!("POST /share HTTP/1.1\r\nContent-Length: {}\r\n\r\n", text.len()).as_bytes());
        http.write(&text.as_bytes()[..2 * limits::HTTP_SMALL_BYTES]);
        http
    };
    let mut many: Vec<Http> = (0..limits::HTTP_BODIES_BYTES_MAX / text.len()).map(|_| slow()).collect();
    let large = "x".repeat(limits::PAYLOAD_BYTES_DEFAULT);
    share(&address, "alice", "bob", "small").expect_status(200);
    // The first large body may arrive before the pool is full.
    wait_for("an eviction", || {
        share(&address, "alice", "bob", &large).expect_status(200);
        (limit_hits(&address, "fair_share") > 0).then_some(())
    });
    assert_eq!(limit_hits(&address, "http_bodies_bytes"), 0);
    // Every upload that is still incomplete fails, but only an evicted one is blamed for being slow.
    many.iter().for_each(Http::half_close);
    assert!(many.iter_mut().filter_map(|http| http.read(true)).any(|response| response.status == 408));
}

#[test]
fn shutdown_answers_requests_in_flight() {
    let mut cluster = ready_cluster(&STABLE_LEADER);
    registered(&cluster, &["alice", "bob"]);
    let mut waiting = Http::connect(&cluster.address(1));
    waiting.send("GET", "/inbox/bob?wait=60", None);
    let mut idle = Http::connect(&cluster.address(1));
    idle.ask("GET", "/inbox/bob", None).expect_status(200);
    assert!(cluster.stop(1).success());
    assert_eq!(waiting.read(true).expect("a response").expect_status(200)["messages"], json!([]));
    assert!(waiting.is_closed() && idle.is_closed());
    share(&cluster.address(2), "alice", "bob", "elsewhere").expect_status(200);
}

#[test]
fn concurrent_senders_lose_and_duplicate_nothing() {
    let cluster = ready_cluster(&STABLE_LEADER);
    registered(&cluster, &["alice", "bob", "carol"]);
    let senders: Vec<_> = (0..6)
        .map(|n| {
            let address = cluster.address(n % 3);
            let from = if n % 2 == 0 { "alice" } else { "bob" };
            std::thread::spawn(move || {
                let mut http = Http::connect(&address);
                for i in 0..30 {
                    let body = json!({ "sender_id": from, "receiver_id": "carol", "message": format!("{n}.{i}") });
                    http.post("/share", &body).expect_status(200);
                }
            })
        })
        .collect();
    senders.into_iter().for_each(|sender| sender.join().expect("the thread does not panic"));
    let seen = inbox(&cluster.address(0), "carol");
    let all = texts(&seen);
    assert_eq!(all.len(), 180);
    for n in 0..6 {
        let prefix = format!("{n}.");
        let own: Vec<&str> = all.iter().copied().filter(|text| text.starts_with(&prefix)).collect();
        assert_eq!(own, (0..30).map(|i| format!("{n}.{i}")).collect::<Vec<_>>());
    }
}
