//! Reading by `/v1`: looks, feeds and WebSockets.

use std::io::{BufRead as _, BufReader, ErrorKind, Write as _};
use std::net::TcpStream;

use restante_proto::Epoch;
use serde_json::{Value, json};
use tungstenite::{Message, WebSocket};

use super::api::{call, is, message, request, serving, texts};
use crate::support::raw::Raw;
use crate::support::{PATIENCE, wait_for};

#[test]
fn an_inbox_has_one_reader_and_whoever_waits_for_it_is_told() {
    let cluster = serving(3, &["alice", "bob"], &[]);
    let (a, b) = (cluster.address(0), cluster.address(1));
    let attached = is(&call(&a, "POST", "/clients/bob/inbox/reader", Some(json!({ "window": 2 }))), 200);
    let reader = format!("{}:{}", attached["registration"], attached["epoch"]);
    let waiting = std::thread::spawn({
        let (b, reader) = (b.clone(), reader.clone());
        move || call(&b, "GET", &format!("/clients/bob/inbox?wait=60&reader={reader}"), None)
    });
    for n in 0..3 {
        is(&call(&a, "POST", "/messages", message("alice", "bob", &n.to_string())), 201);
    }
    let first = is(&waiting.join().expect("no panic"), 200);
    assert_eq!((texts(&first)[0], &first["reader"]), ("0", &json!("http")));
    let all = is(&call(&b, "GET", &format!("/clients/bob/inbox?reader={reader}"), None), 200);
    assert_eq!(texts(&all), ["0", "1"], "no more than its window");
    assert_eq!(
        is(&call(&a, "GET", "/clients/bob/inbox", None), 200)["acknowledge"],
        Value::Null,
        "it is not the reader"
    );
    let newer = is(&call(&b, "POST", "/clients/bob/inbox/reader", Some(json!({}))), 200);
    let fenced = is(&call(&a, "GET", &format!("/clients/bob/inbox?reader={reader}"), None), 409);
    assert_eq!((&fenced["code"], &fenced["epoch"]), (&json!("epoch_moved"), &newer["epoch"]));
    let stale = all["acknowledge"].clone();
    assert_eq!(is(&call(&a, "POST", "/clients/bob/inbox/acknowledgements", Some(stale)), 409)["code"], "epoch_moved");
    let reader = format!("{}:{}", newer["registration"], newer["epoch"]);
    is(&call(&a, "DELETE", &format!("/clients/bob/inbox/reader?reader={reader}&delivered=0"), None), 204);
    assert_eq!(is(&call(&a, "GET", "/clients/bob/inbox", None), 200)["reader"], "nobody");
    // Nobody else stops a session's reader, which would not hear of it and wait for messages for ever.
    let mut session = Raw::welcome(&a);
    let before = Epoch(newer["epoch"].as_u64().expect("a number"));
    let (registration, epoch, _) = session.attach("bob", &cluster.name(0), before, 10);
    let target = format!("/clients/bob/inbox/reader?reader={}:{}", registration.0, epoch.0);
    assert_eq!(is(&call(&b, "DELETE", &target, None), 409)["code"], "read_by_session");
}

/// Server-sent events, as they come.
struct Events {
    lines: std::io::Lines<BufReader<TcpStream>>,
}

impl Events {
    fn open(address: &str, target: &str) -> Self {
        Self::open_after(address, target, "")
    }

    /// As a browser opens it again that has seen events up to the one of that id.
    fn open_after(address: &str, target: &str, last: &str) -> Self {
        let mut stream = TcpStream::connect(address).expect("the server listens");
        stream.set_read_timeout(Some(PATIENCE)).expect("a timeout");
        let request = format!("GET {target} HTTP/1.1\r\nHost: {address}\r\nLast-Event-ID: {last}\r\n\r\n");
        stream.write_all(request.as_bytes()).expect("it is sent");
        let mut lines = BufReader::new(stream).lines();
        let head = lines.next().expect("an answer").expect("it can be read");
        assert!(head.starts_with("HTTP/1.1 200"), "{head}");
        Self { lines }
    }

    /// The next event of that name; `None` when there are no more.
    fn next(&mut self, wanted: &str) -> Option<Value> {
        loop {
            let line = self.lines.next()?.ok()?;
            if line == format!("event: {wanted}") {
                let data = self.lines.next()?.ok()?;
                return serde_json::from_str(data.strip_prefix("data: ")?).ok();
            }
        }
    }
}

#[test]
fn events_tell_of_the_cluster_and_of_an_inbox_as_they_happen() {
    let mut cluster = serving(3, &["alice", "bob"], &[]);
    let leader = cluster.wait_for_leader();
    let left = (leader + 1) % 3;
    let mut watching = Events::open(&cluster.address(left), "/v1/events");
    let happening = watching.next("happening").expect("it has started");
    assert_eq!(happening["kind"], "start");
    let status = watching.next("status").expect("a status");
    assert_eq!((&status["server"], &status["role"]), (&json!(cluster.name(left)), &json!("follower")));
    assert_eq!(status["servers"].as_array().map(Vec::len), Some(3));
    let mut inbox = Events::open(&cluster.address(left), "/v1/clients/bob/inbox/events");
    assert_eq!(inbox.next("inbox").expect("about it")["waiting"], 0);
    is(&call(&cluster.address(left), "POST", "/messages", message("alice", "bob", "hello")), 201);
    assert_eq!(inbox.next("message").expect("a message")["text"], "hello");
    let passing = watching.next("passing").expect("what passes");
    assert_eq!((&passing[0]["from"], &passing[0]["to"]), (&json!("alice"), &json!("bob")));
    cluster.kill(leader);
    // The next election, after those that were told of at the beginning.
    let elected = wait_for("an election", || {
        let happening = watching.next("happening")?;
        let text = happening["text"].as_str().unwrap_or_default().to_owned();
        (happening["kind"] == "election" && text.contains("leads") && !text.starts_with(&cluster.name(leader)))
            .then_some(text)
    });
    assert!(elected.contains("in term"), "{elected}");
    wait_for("a send", || {
        let sent = call(&cluster.address(left), "POST", "/messages", message("alice", "bob", "again"));
        (sent.status == 201).then_some(())
    });
    let again = wait_for("the message", || {
        // Out of touch, the server looks again for it.
        inbox.next("message").or_else(|| {
            inbox = Events::open(&cluster.address(left), "/v1/clients/bob/inbox/events?after=1");
            None
        })
    });
    assert_eq!(again["text"], "again");
    // A server that stops says so, and lets go.
    let mut ending = Events::open(&cluster.address(left), "/v1/events");
    cluster.stop(left);
    assert_eq!(ending.next("end").expect("an end")["code"], "stopping");
}

#[test]
fn whoever_looks_into_an_inbox_is_told_of_its_end_and_misses_nothing_of_the_next_one() {
    let cluster = serving(1, &["alice", "bob"], &[]);
    let address = cluster.address(0);
    let hello = |text| is(&call(&address, "POST", "/messages", message("alice", "bob", text)), 201);
    hello("one");
    hello("two");
    let mut watching = Events::open(&address, "/v1/clients/bob/inbox/events");
    let mut looking = socket(&address, "/clients/bob/inbox/socket");
    for text in ["one", "two"] {
        assert_eq!(watching.next("message").expect("a message")["text"], text);
        assert_eq!(said(&mut looking, "message").expect("a message")["text"], text);
    }
    let registration = &is(&call(&address, "GET", "/clients/bob", None), 200)["registration"];
    let last = format!("{registration}:1");
    is(&call(&address, "DELETE", "/clients/bob", None), 204);
    assert_eq!(watching.next("end").expect("an end")["code"], "registration_ended");
    assert_eq!(said(&mut looking, "problem").expect("an end")["problem"]["code"], "registration_ended");
    is(&call(&address, "POST", "/clients", Some(json!({ "name": "bob" }))), 201);
    hello("three");
    let mut again = Events::open_after(&address, "/v1/clients/bob/inbox/events", &last);
    assert_eq!(again.next("message").expect("the new inbox from its beginning")["text"], "three");
    let target = format!("/clients/bob/inbox/socket?after=2&registration={registration}");
    let mut again = socket(&address, &target);
    let about = said(&mut again, "inbox").expect("about it");
    assert!(about["acknowledge"].is_null() && about["registration"] != *registration, "{about}");
    assert_eq!(said(&mut again, "message").expect("the new inbox from its beginning")["text"], "three");
    // Who asks for what is behind a position says of which registration, and is not told that there is nothing.
    let behind = format!("/clients/bob/inbox?after=1&registration={registration}");
    assert_eq!(is(&call(&address, "GET", &behind, None), 409)["code"], "registration_ended");
}

type Socket = WebSocket<tungstenite::stream::MaybeTlsStream<TcpStream>>;

fn socket(address: &str, target: &str) -> Socket {
    let (socket, response) = tungstenite::connect(format!("ws://{address}/v1{target}")).expect("a WebSocket");
    assert_eq!(response.status(), 101);
    if let tungstenite::stream::MaybeTlsStream::Plain(stream) = socket.get_ref() {
        stream.set_read_timeout(Some(PATIENCE)).expect("a timeout");
    }
    socket
}

/// What is said next of that type; `None` when it is closed.
#[track_caller]
fn said(socket: &mut Socket, wanted: &str) -> Option<Value> {
    loop {
        let message = match socket.read() {
            Ok(message) => message,
            // Silence is no end.
            Err(tungstenite::Error::Io(error))
                if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) =>
            {
                panic!("waited {PATIENCE:?} in vain for {wanted:?}: {error}");
            }
            Err(_) => return None,
        };
        match message {
            Message::Text(text) => {
                let value: Value = serde_json::from_str(&text).expect("JSON");
                if value["type"] == wanted {
                    return Some(value);
                }
            }
            Message::Close(_) => return None,
            _ => {}
        }
    }
}

fn say(socket: &mut Socket, value: &Value) {
    socket.send(Message::text(value.to_string())).expect("it is sent");
}

#[test]
fn a_websocket_brings_messages_and_takes_acknowledgements_and_sends() {
    let cluster = serving(3, &["alice", "bob"], &[]);
    let mut bob = socket(&cluster.address(1), "/clients/bob/inbox/socket?attach=true");
    assert_eq!(said(&mut bob, "inbox").expect("about it")["reader"], "http");
    let mut alice = socket(&cluster.address(2), "/clients/alice/inbox/socket");
    for n in 1..=3 {
        say(&mut alice, &json!({ "type": "send", "id": n, "to": "bob", "text": format!("number {n}") }));
        let sent = said(&mut alice, "sent").expect("a receipt");
        assert_eq!((&sent["id"], &sent["position"]), (&json!(n), &json!(n)));
        assert_eq!(said(&mut bob, "message").expect("a message")["text"], format!("number {n}"));
    }
    // One that takes room, and has it back.
    for _ in 0..2 {
        let large = "x".repeat(restante_proto::limits::BODY_BYTES_MAX);
        say(&mut alice, &json!({ "type": "send", "to": "alice", "text": large }));
        assert!(said(&mut alice, "sent").expect("a receipt")["position"].is_u64());
    }
    say(&mut alice, &json!({ "type": "send", "id": "x", "to": "nobody", "text": "x" }));
    let refused = said(&mut alice, "problem").expect("a problem");
    assert_eq!((&refused["id"], &refused["problem"]["code"]), (&json!("x"), &json!("no_such_client")));
    say(&mut alice, &json!({ "type": "nonsense" }));
    assert_eq!(said(&mut alice, "problem").expect("a problem")["problem"]["code"], "invalid");
    for _ in 0..2 {
        let keyed = json!({ "type": "send", "key": "k", "to": "bob", "text": "once" });
        say(&mut alice, &keyed);
        assert_eq!(said(&mut alice, "sent").expect("a receipt")["position"], 4);
    }
    say(&mut bob, &json!({ "type": "acknowledge", "up_to": 3 }));
    assert_eq!(said(&mut bob, "acknowledged").expect("an answer")["acknowledged"], 3);
    assert_eq!(is(&call(&cluster.address(0), "GET", "/clients/bob", None), 200)["waiting"], 1);
    // Another reader ends this one.
    let mut newer = socket(&cluster.address(0), "/clients/bob/inbox/socket?attach=true");
    assert_eq!(said(&mut newer, "message").expect("what waits")["text"], "once");
    assert_eq!(said(&mut bob, "problem").expect("it is told")["problem"]["code"], "epoch_moved");
    assert!(said(&mut bob, "message").is_none(), "it is closed");
    drop(newer);
    let left = wait_for("an inbox that nobody reads", || {
        let inbox = is(&call(&cluster.address(1), "GET", "/clients/bob/inbox", None), 200);
        (inbox["reader"] == "nobody").then_some(inbox)
    });
    assert_eq!((texts(&left)[0], &left["messages"][0]["redelivered"]), ("once", &json!(true)));
    assert_eq!(left["acknowledge"]["up_to"], 4, "whoever looks may acknowledge it");
    let plain = call(&cluster.address(0), "GET", "/clients/bob/inbox/socket", None);
    assert_eq!(is(&plain, 426)["code"], "upgrade_required");
}

/// It saw the message, but the reader did not yet: that one is promised that nobody else's acknowledgement counts.
#[test]
fn a_websocket_that_only_looks_takes_nothing_from_a_reader_by_http() {
    let cluster = serving(1, &["alice", "bob"], &[]);
    let address = cluster.address(0);
    // What cannot become a WebSocket becomes no reader either.
    let upgrade = [("Connection", "upgrade"), ("Upgrade", "websocket")];
    let bad = request(&address, "GET", "/v1/clients/bob/inbox/socket?attach=true", &upgrade, None);
    assert_eq!(is(&bad, 400)["code"], "invalid");
    let old = format!(
        "GET /v1/clients/bob/inbox/socket?attach=true HTTP/1.0\r\nHost: {address}\r\nConnection: upgrade\r\n\
         Upgrade: websocket\r\nSec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n"
    );
    let mut stream = TcpStream::connect(&address).expect("the server listens");
    stream.write_all(old.as_bytes()).expect("it is sent");
    let answer = BufReader::new(stream).lines().next().expect("an answer").expect("it can be read");
    assert!(answer.starts_with("HTTP/1.0 426"), "{answer}");
    assert_eq!(is(&call(&address, "GET", "/clients/bob/inbox", None), 200)["epoch"], 0);
    let mut looking = socket(&address, "/clients/bob/inbox/socket");
    is(&call(&address, "POST", "/clients/bob/inbox/reader", Some(json!({}))), 200);
    is(&call(&address, "POST", "/messages", message("alice", "bob", "for the reader")), 201);
    assert_eq!(said(&mut looking, "message").expect("a message")["text"], "for the reader");
    say(&mut looking, &json!({ "type": "acknowledge", "up_to": 1 }));
    assert_eq!(said(&mut looking, "problem").expect("an answer")["problem"]["code"], "epoch_moved");
    assert_eq!(is(&call(&address, "GET", "/clients/bob", None), 200)["waiting"], 1);
}
