//! Runs of messages over real sockets: deduplication, inbox limits, and delivery from the checkpoint.

use std::ops::RangeInclusive;

use restante_proto::request::command::{Command, Headers, decode_content, encode_content};
use restante_proto::request::query::Query;
use restante_proto::wire::client::{DeliveryRun, Reply, Request};
use restante_proto::{Epoch, Offset, ProducerId, SendOutcome, SendRejection, Sequence};
use serde_json::{Value, json};

use crate::http::api::{payloads, ready_cluster};
use crate::http::inbox::{Events, next_frame, socket};
use crate::support::http::{ask, call, expect_status, request};
use crate::support::raw::Raw;
use crate::support::traffic::name;
use crate::support::{Cluster, wait_for};

/// The payload of the message with this sequence. Sizes differ, so that a misplaced slice is noticed.
fn text(sequence: u64) -> String {
    format!("{sequence}:{}", "x".repeat(sequence as usize % 200))
}

fn texts(sequences: RangeInclusive<u64>) -> Vec<String> {
    sequences.map(text).collect()
}

fn accepted(offsets: RangeInclusive<u64>) -> Vec<SendOutcome> {
    offsets.map(|offset| SendOutcome::Accepted(Offset(offset))).collect()
}

/// Sends `sequences` to bob as one run, and returns their outcomes.
#[track_caller]
fn send_run(raw: &mut Raw, producer: ProducerId, sequences: RangeInclusive<u64>) -> Vec<SendOutcome> {
    let contents: Vec<_> = sequences.clone().map(|n| encode_content(&Headers::new(), text(n).as_bytes())).collect();
    let sizes = contents.iter().map(|content| content.len() as u32).collect();
    let sequence = Sequence(*sequences.start());
    let confirmed = Sequence(0);
    raw.command(
        &Command::plain_run(
            producer,
            sequence,
            confirmed,
            restante_proto::messaging::sharing::Target::Client("bob"),
            sizes,
        ),
        &contents.concat(),
    );
    outcomes_of(raw, sequences)
}

#[track_caller]
fn outcomes_of(raw: &mut Raw, sequences: RangeInclusive<u64>) -> Vec<SendOutcome> {
    let mut all = Vec::new();
    raw.until("the publish acks", |reply, _| {
        assert!(!matches!(reply, Reply::SendFailed { .. }), "{reply:?}");
        let Reply::PublishAcks { first, outcomes, .. } = reply else { return None };
        assert_eq!(first.0, sequences.start() + all.len() as u64, "{reply:?}");
        all.extend(outcomes.iter().flat_map(|run| run.iter()).map(|ack| ack.outcome));
        (all.len() >= sequences.clone().count()).then_some(())
    });
    all
}

/// Receives one delivery frame, and returns its runs and payloads.
#[track_caller]
fn receive(raw: &mut Raw) -> (Vec<DeliveryRun>, Vec<String>) {
    let (runs, contents) = raw.until("deliveries", |reply, contents| match reply {
        Reply::Deliver { deliveries, .. } => Some((deliveries.clone(), contents.clone())),
        _ => None,
    });
    let payloads = split_payloads(runs.iter().flat_map(DeliveryRun::sizes), contents);
    (runs, payloads)
}

#[track_caller]
fn split_payloads(sizes: impl Iterator<Item = u32>, mut contents: bytes::Bytes) -> Vec<String> {
    let payload = |size: u32| decode_content(&contents.split_to(size as usize)).expect("valid content").1;
    let payloads = sizes.map(payload).map(|bytes| String::from_utf8_lossy(&bytes).into_owned()).collect();
    assert!(contents.is_empty(), "{} bytes belong to no message", contents.len());
    payloads
}

fn peek(address: &str, query: &str) -> Value {
    expect_status(&call(address, "GET", &format!("/clients/bob/inbox?{query}"), None), 200)
}

#[test]
fn resend_with_another_grouping_stores_only_the_new_messages() {
    let cluster = ready_cluster(3, &["alice", "bob"], &[]);
    let mut raw = Raw::welcome(&cluster.address(0));
    let producer = raw.open_producer("alice");
    assert_eq!(send_run(&mut raw, producer, 1..=5), accepted(1..=5));
    raw.send(producer, 6, "bob", text(6).as_bytes());
    assert_eq!(outcomes_of(&mut raw, 6..=6), accepted(6..=6));

    let mut raw = Raw::welcome(&cluster.address(1));
    assert_eq!(send_run(&mut raw, producer, 4..=10), accepted(4..=10));
    raw.send(producer, 8, "bob", text(8).as_bytes());
    assert_eq!(outcomes_of(&mut raw, 8..=8), accepted(8..=8));
    assert_eq!(payloads(&peek(&cluster.address(2), "")), texts(1..=10));

    raw.attach("bob", &cluster.name(1), Epoch(0), 100);
    let (runs, received) = receive(&mut raw);
    assert_eq!(received, texts(1..=10));
    assert_eq!(runs.iter().map(DeliveryRun::count).collect::<Vec<_>>(), [5, 1, 4], "one header per stored run");
    let metrics = ask(&cluster.address(1), "GET", "/metrics", None).text;
    for line in ["messages_accepted_total 4", "messages_deduplicated_total 4", "messages_delivered_total 10"] {
        assert!(metrics.lines().any(|found| found.ends_with(line)), "{line} is not in {metrics}");
    }
}

#[test]
fn run_that_half_fits_an_inbox_is_half_accepted() {
    let cluster = ready_cluster(1, &["alice", "bob", "carol"], &["--inbox-messages", "4"]);
    let address = cluster.address(0);
    let mut raw = Raw::welcome(&address);
    let producer = raw.open_producer("alice");
    let expected = [accepted(1..=4), vec![SendOutcome::Rejected(SendRejection::InboxFull); 3]].concat();
    assert_eq!(send_run(&mut raw, producer, 1..=7), expected);
    let inbox = peek(&address, "");
    assert_eq!(payloads(&inbox), texts(1..=4));
    let ack = json!({ "registration": inbox["registration"], "epoch": 0, "up_to": 4 });
    expect_status(&call(&address, "POST", "/clients/bob/inbox/acks", Some(ack)), 200);
    let resent = [&expected[2..], &accepted(5..=6)].concat();
    assert_eq!(send_run(&mut raw, producer, 3..=9), resent, "the rejections stand although there is room now");

    let messages: Vec<_> = (1..=7).map(|n| json!({ "to": "carol", "payload": text(n) })).collect();
    let batch = json!({ "from": "alice", "messages": messages });
    let answer = expect_status(&call(&address, "POST", "/messages/batch", Some(batch)), 200);
    assert_eq!((&answer["accepted"], &answer["outcomes"][3]["offset"]), (&json!(4), &json!(4)), "{answer}");
    assert_eq!(answer["outcomes"][4]["problem"]["code"], "inbox_full", "{answer}");
}

/// Restarts the only server once its checkpoint has everything, so that no contents are left in memory.
fn restart_cold(cluster: &mut Cluster) {
    cluster.checkpoint(0);
    cluster.kill(0);
    cluster.start_server(0);
    cluster.wait_for_leader();
    let is_ready = || request(&cluster.address(0), "GET", "/health/ready", &[], None).status == 200;
    wait_for("the server to be ready", || is_ready().then_some(()));
}

#[test]
fn runs_are_delivered_from_the_checkpoint_over_every_protocol() {
    const LAST: u64 = 900;
    let mut cluster = ready_cluster(1, &["alice", "bob"], &[]);
    let address = cluster.address(0);
    let mut raw = Raw::welcome(&address);
    let producer = raw.open_producer("alice");
    for sequences in [1..=600, 601..=601, 602..=LAST] {
        assert_eq!(send_run(&mut raw, producer, sequences.clone()), accepted(sequences));
    }
    restart_cold(&mut cluster);

    let registration = &expect_status(&call(&address, "GET", "/clients/bob", None), 200)["registration"];
    let page = peek(&address, &format!("after=590&limit=20&registration={registration}"));
    assert_eq!(payloads(&page), texts(591..=610), "a page that starts and ends within runs");
    let legacy = ask(&address, "GET", "/inbox/bob", None).expect_status(200).to_string();
    assert!(legacy.contains(&format!("\"{}\"", text(7))), "{legacy}");
    // Few events, because `Events` cannot read past the first chunk of a large page.
    let mut events =
        Events::open(&address, &format!("/v1/clients/bob/inbox/events?after=590&registration={registration}"));
    for expected in texts(591..=610) {
        assert_eq!(events.next("message").expect("an event")["payload"], expected);
    }
    let mut frames = socket(&address, "/clients/bob/inbox/socket");
    for expected in texts(1..=LAST) {
        assert_eq!(next_frame(&mut frames, "message").expect("a frame")["payload"], expected);
    }

    let mut raw = Raw::welcome(&address);
    raw.request(&Request::Query {
        request_id: 1,
        query: Query::Backlog { client: name("bob"), after: Offset(598), limit: 5 },
        wait_ms: 0,
    });
    let peeked = raw.until("a page", |reply, contents| match reply {
        Reply::Answer { messages, .. } => {
            Some(split_payloads(messages.iter().flat_map(|run| run.sizes()), contents.clone()))
        }
        _ => None,
    });
    assert_eq!(peeked, texts(599..=603));

    // A gap splits the first run, and the small prefetch takes every run in pieces.
    let ack =
        json!({ "registration": page["registration"], "epoch": 0, "up_to": 2, "ranges": [{ "from": 5, "to": 9 }] });
    expect_status(&call(&address, "POST", "/clients/bob/inbox/acks", Some(ack)), 200);
    let expected = [texts(3..=4), texts(10..=LAST)].concat();
    let (registration, epoch, _) = raw.attach("bob", "a", Epoch(0), 37);
    let mut received = Vec::new();
    while received.len() < expected.len() {
        let (runs, payloads) = receive(&mut raw);
        assert!(runs.iter().flat_map(DeliveryRun::iter).all(|one| one.offset.0 == one.sequence.0), "{runs:?}");
        received.extend(payloads);
        let up_to = runs.last().expect("a frame has messages").last_offset();
        raw.command(
            &Command::Ack { registration, epoch, up_to, ranges: Vec::new(), request_id: None, name: None },
            &[],
        );
    }
    assert_eq!(received, expected);
}

#[test]
fn ack_that_takes_several_entries_is_answered_once_complete() {
    const WINDOW: u64 = 1000;
    const LAST: u64 = 90 * WINDOW;
    let cluster = ready_cluster(1, &["alice", "bob"], &[]);
    let address = cluster.address(0);
    let mut raw = Raw::welcome(&address);
    let producer = raw.open_producer("alice");
    // Single sends, because the work of an ack is counted in runs.
    for confirmed in (0..LAST).step_by(WINDOW as usize).map(Sequence) {
        let sequences = confirmed.0 + 1..=confirmed.0 + WINDOW;
        let mut frames = bytes::BytesMut::new();
        for sequence in sequences.clone().map(Sequence) {
            Command::Send { producer, sequence, confirmed, to: "bob" }.put(&mut frames, b"\0x");
        }
        raw.write(&frames);
        assert_eq!(outcomes_of(&mut raw, sequences.clone()), accepted(sequences));
    }
    let registration = &peek(&address, "limit=1")["registration"];
    let ack = json!({ "registration": registration, "epoch": 0, "up_to": LAST - 1 });
    // The ack is idempotent, and may time out on a busy machine.
    let answer = wait_for("the ack", || {
        Some(call(&address, "POST", "/clients/bob/inbox/acks", Some(ack.clone()))).filter(|answer| answer.status < 500)
    });
    assert_eq!(expect_status(&answer, 200)["acked"], LAST - 1);
    assert_eq!(expect_status(&call(&address, "GET", "/clients/bob", None), 200)["backlog"], 1);
}
