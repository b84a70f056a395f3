//! Misbehaving, lost, slow and greedy clients against real servers.

use bytes::BytesMut;
use restante_client::{Client, Delivery, Error, SendError};
use restante_proto::limits;
use restante_proto::messaging::consumer::Attach;
use restante_proto::request::command::{self, Command, Headers};
use restante_proto::request::operation::Operation;
use restante_proto::wire::client::{DeliveryRun, REQUEST_KIND, Reply, Request, SendFailure};
use restante_proto::wire::frame;
use restante_proto::{
    CLIENT_MAGIC, CLIENT_VERSIONS, ClusterId, Epoch, ErrorCode, Offset, PEER_MAGIC, ProducerId, SendOutcome,
    SendRejection, Sequence,
};

use crate::support::http::{call, expect_status, limit_hits};
use crate::support::mail::{registered, single_server, take};
use crate::support::raw::Raw;
use crate::support::traffic::{client, name, within};
use crate::support::wait::eventually;
use crate::support::{Cluster, wait_for};

fn offsets(deliveries: &[Delivery]) -> Vec<u64> {
    deliveries.iter().map(|delivery| delivery.offset.0).collect()
}

fn count_messages(runs: &[DeliveryRun]) -> usize {
    runs.iter().map(DeliveryRun::count).sum()
}

fn redelivered_flags(deliveries: &[Delivery]) -> Vec<bool> {
    deliveries.iter().map(|delivery| delivery.redelivered).collect()
}

async fn backlog(client: &Client, owner: &str) -> u64 {
    let rows = client.clients().await.expect("request succeeds");
    rows.iter().find(|row| &*row.name == owner).expect("client is registered").backlog
}

#[tokio::test(flavor = "multi_thread")]
async fn send_to_unknown_recipient_is_rejected_permanently_and_producer_continues() {
    let cluster = Cluster::start(3);
    let client = registered(&cluster, &["alice", "bob"]).await;
    let producer = client.open_producer(&name("alice")).await.unwrap();
    let rejected = producer.send(&name("unknown"), "x").await.unwrap();
    let accepted = producer.send(&name("bob"), "y").await.unwrap();
    assert_eq!(rejected.await, Err(SendError::Rejected(SendRejection::NoSuchClient)));
    assert_eq!(accepted.await.unwrap().offset, Offset(1));
    // The rejection is stored with the sequence number, so a retry is rejected even after the recipient registers.
    let mut raw = Raw::welcome(&cluster.address(0));
    let producer = raw.open_producer("alice");
    let outcome = |raw: &mut Raw| {
        raw.until("an outcome", |reply, _| match reply {
            Reply::PublishAcks { first: Sequence(1), outcomes, .. } => Some(outcomes[0].first.outcome),
            _ => None,
        })
    };
    raw.send(producer, 1, "carol", b"hello");
    assert_eq!(outcome(&mut raw), SendOutcome::Rejected(SendRejection::NoSuchClient));
    client.register(&name("carol")).await.unwrap();
    raw.send(producer, 1, "carol", b"hello");
    assert_eq!(outcome(&mut raw), SendOutcome::Rejected(SendRejection::NoSuchClient));
    raw.send(producer, 2, "carol", b"hello");
    raw.until("a ack", |reply, _| match reply {
        Reply::PublishAcks { first: Sequence(2), outcomes, .. } => {
            assert_eq!((outcomes.len(), outcomes[0].first.outcome), (1, SendOutcome::Accepted(Offset(1))));
            Some(())
        }
        _ => None,
    });
}

/// Reads until the server closes the connection, and returns its connection-level error, if any.
fn connection_error(raw: &mut Raw) -> Option<ErrorCode> {
    let mut error_code = None;
    while let Some((reply, _)) = raw.reply() {
        match reply {
            Reply::Rejected { request_id: None, error_code: code } => error_code = Some(code),
            other => panic!("{other:?}"),
        }
    }
    error_code
}

#[tokio::test(flavor = "multi_thread")]
async fn malformed_frames_are_rejected_without_affecting_other_clients() {
    let cluster = single_server(&[]);
    let address = cluster.address(0);
    let healthy = registered(&cluster, &["alice", "bob"]).await;
    let producer = healthy.open_producer(&name("alice")).await.unwrap();

    let length = |bytes: u32| bytes.to_le_bytes().to_vec();
    let command = |command: &Command<'_>, content: &[u8]| {
        let mut bytes = BytesMut::new();
        frame::put(&mut bytes, command::KIND, command, content);
        bytes.to_vec()
    };
    let send =
        Command::Send { producer: ProducerId::default(), sequence: Sequence(1), confirmed: Sequence(0), to: "bob" };
    let long = command::encode_content(&Headers::new(), &vec![0; limits::CONTENT_BYTES_MAX]);
    let bad_name = Command::Receive {
        request_id: 1,
        queue: "no\tname",
        max_messages: 1,
        max_bytes: 1,
        lease_ms: None,
        label: Default::default(),
        connection: None,
    };
    let mut request = BytesMut::new();
    let hello = Request::Hello {
        versions: CLIENT_VERSIONS,
        cluster: None,
        agent: String::new(),
        credentials: None,
        namespace: None,
    };
    frame::put(&mut request, REQUEST_KIND, &hello, &[]);
    let cases: Vec<(&str, Vec<u8>)> = vec![
        ("an empty frame", length(0)),
        ("a frame of 4 GiB", length(u32::MAX)),
        ("a frame one byte too long", length(limits::CLIENT_FRAME_BYTES_MAX as u32 + 1)),
        ("an unknown kind", [length(1), vec![99]].concat()),
        ("a command that is noise", [length(5), vec![command::KIND, 0xff, 0xff, 0xff, 0xff]].concat()),
        ("a request that is noise", [length(3), vec![REQUEST_KIND, 0xff, 0xff]].concat()),
        ("a second hello", request.to_vec()),
        ("a content beyond the limit of the protocol", command(&send, &long)),
        ("a content without headers", command(&send, &[])),
        ("a bad name", command(&bad_name, &[])),
        (
            "bytes behind a command",
            command(&Operation::CloseProducer { producer: ProducerId::default() }.command(1), b"x"),
        ),
        ("a command of servers only", command(&Command::Tick, &[])),
        ("a server's join command", command(&Command::Join { server: "a", address: "x:1", disk: 1 }, &[])),
    ];
    for (what, bytes) in cases {
        let mut raw = Raw::welcome(&address);
        raw.write(&bytes);
        let error_code = connection_error(&mut raw);
        assert!(matches!(error_code, Some(ErrorCode::Malformed(_))), "{what}: {error_code:?}");
        assert!(producer.send(&name("bob"), what).await.unwrap().await.is_ok(), "after {what}");
    }
    assert!(limit_hits(&address, "frames") > 0);
    // A frame truncated by the end of the connection causes no error.
    for cut in [1, 4, 5, 20] {
        let mut raw = Raw::welcome(&address);
        raw.write(&command(&bad_name, &[0; 100])[..cut]);
        raw.half_close();
        assert_eq!(connection_error(&mut raw), None);
        assert!(producer.send(&name("bob"), "cut").await.unwrap().await.is_ok());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_handshakes_are_rejected_or_closed() {
    let cluster = single_server(&[]);
    let address = cluster.address(0);
    for garbage in [&[0; 64][..], b"\x16\x03\x01\x00", b"RST\x01", b"R", b""] {
        let mut raw = Raw::silent(&address);
        raw.write(garbage);
        raw.half_close();
        assert_eq!(raw.reply(), None, "{garbage:?}");
    }
    // Garbage on the peer protocol, and a peer frame with an oversized length.
    for noise in [&[5, 0, 0, 0, 1, 2, 3, 4, 5][..], &[0xff; 12]] {
        let mut raw = Raw::silent(&address);
        raw.write(&[&PEER_MAGIC, noise].concat());
        raw.half_close();
        assert_eq!(raw.reply(), None);
    }
    let greeted = |request: Option<&Request>, bytes: &[u8]| {
        let mut raw = Raw::silent(&address);
        raw.write(&CLIENT_MAGIC);
        request.into_iter().for_each(|request| raw.request(request));
        raw.write(bytes);
        raw.half_close();
        connection_error(&mut raw)
    };
    let future = restante_proto::VersionRange { min: 98, max: 99 };
    let hello = |versions, cluster| Request::Hello {
        versions,
        cluster,
        agent: "test".to_owned(),
        credentials: None,
        namespace: None,
    };
    assert_eq!(
        greeted(Some(&hello(future, None)), &[]),
        Some(ErrorCode::Version { supported: CLIENT_VERSIONS, requested: future })
    );
    let other = ClusterId(7);
    let rejected = greeted(Some(&hello(CLIENT_VERSIONS, Some(other))), &[]);
    assert!(matches!(rejected, Some(ErrorCode::WrongCluster { expected, .. }) if expected == other), "{rejected:?}");
    assert!(matches!(greeted(Some(&Request::Ping(1)), &[]), Some(ErrorCode::Malformed(_))));
    assert!(matches!(greeted(None, &[1, 0, 0, 0, 9]), Some(ErrorCode::Malformed(_))));
    Raw::welcome(&address);
}

#[tokio::test(flavor = "multi_thread")]
async fn fenced_consumer_is_notified_and_its_acks_are_ignored() {
    let cluster = Cluster::start(3);
    let sender = registered(&cluster, &["alice", "bob"]).await;
    let producer = sender.open_producer(&name("alice")).await.unwrap();
    for n in 0..5 {
        producer.send(&name("bob"), format!("{n}")).await.unwrap().await.unwrap();
    }
    // Two clients on different servers.
    let old = client(&cluster.addresses(), Some(name("a"))).await;
    let new = client(&cluster.addresses(), Some(name("b"))).await;
    let mut fenced = old.consume(&name("bob"), 4).await.unwrap();
    let taken = take(&mut fenced, 4).await;
    assert_eq!(redelivered_flags(&taken), [false; 4]);
    fenced.ack_up_to(Offset(1));
    fenced.flush().await.unwrap();
    let mut consumer = new.consume(&name("bob"), 100).await.unwrap();
    fenced.ack_up_to(Offset(4));
    let mut end = within("the end of the old consumer", fenced.next()).await;
    while let Some(Ok(_)) = end {
        // Acking the first message made space in the prefetch for the fifth.
        end = within("the end of the old consumer", fenced.next()).await;
    }
    let Some(Err(Error::Fenced { by, .. })) = end else { panic!("{end:?}") };
    assert_eq!(by, Some(Epoch(2)));
    assert!(within("the end of the stream", fenced.next()).await.is_none());
    let taken = take(&mut consumer, 4).await;
    assert_eq!(offsets(&taken), [2, 3, 4, 5]);
    // With a prefetch of four, the old consumer may have seen the fifth message.
    assert_eq!(redelivered_flags(&taken), [true; 4]);
    producer.send(&name("bob"), "new").await.unwrap().await.unwrap();
    assert_eq!(redelivered_flags(&take(&mut consumer, 1).await), [false]);
    assert_eq!(backlog(&sender, "bob").await, 5);

    // At the frame level: a late ack with the old epoch is ignored.
    let mut raw = Raw::welcome(&cluster.address(0));
    let (registration, epoch, acked) = raw.attach("bob", "a", Epoch(2), 10);
    assert_eq!((epoch, acked), (Epoch(3), Offset(1)));
    let late = Command::Ack {
        registration,
        epoch: Epoch(2),
        up_to: Offset(6),
        ranges: Vec::new(),
        request_id: None,
        name: None,
    };
    raw.command(&late, &[]);
    // The reply to a later command proves that the ack has been applied.
    raw.open_producer("alice");
    assert_eq!(backlog(&sender, "bob").await, 5);
    let good = Command::Ack { registration, epoch, up_to: Offset(6), ranges: Vec::new(), request_id: None, name: None };
    raw.command(&good, &[]);
    raw.open_producer("alice");
    assert_eq!(backlog(&sender, "bob").await, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn sequence_gaps_duplicates_and_conflicts_are_detected() {
    let cluster = single_server(&[]);
    let observer = registered(&cluster, &["alice", "bob"]).await;
    let mut raw = Raw::welcome(&cluster.address(0));
    let producer = raw.open_producer("alice");
    let mut asked = 0;
    let mut answer = |raw: &mut Raw| {
        asked += 1;
        raw.until(&format!("answer {asked}"), |reply, _| match reply {
            Reply::PublishAcks { first, outcomes, .. } => {
                Some(Ok((first.0, Vec::from_iter(outcomes.iter().flat_map(|run| run.iter()).map(|ack| ack.outcome)))))
            }
            Reply::SendFailed { sequence, reason, .. } => Some(Err((sequence.0, reason.clone()))),
            _ => None,
        })
    };
    let accepted = |sequence, offset| Ok((sequence, vec![SendOutcome::Accepted(Offset(offset))]));
    raw.send(producer, 2, "bob", b"two");
    assert_eq!(answer(&mut raw), Err((2, SendFailure::Gap { expected: Sequence(1) })));
    raw.send(producer, 1, "bob", b"one");
    assert_eq!(answer(&mut raw), accepted(1, 1));
    raw.send(producer, 2, "bob", b"two");
    assert_eq!(answer(&mut raw), accepted(2, 2));
    // Retries, even on another connection, get the same outcome and store nothing.
    raw.send(producer, 1, "bob", b"one");
    assert_eq!(answer(&mut raw), accepted(1, 1));
    let mut raw = Raw::welcome(&cluster.address(0));
    raw.send(producer, 2, "bob", b"two");
    assert_eq!(answer(&mut raw), accepted(2, 2));
    assert_eq!(backlog(&observer, "bob").await, 2);
    // Reusing a sequence number with a different payload or recipient is an error.
    raw.send(producer, 1, "bob", b"eins");
    assert_eq!(answer(&mut raw), Err((1, SendFailure::ContentMismatch)));
    raw.send(producer, 1, "alice", b"one");
    assert_eq!(answer(&mut raw), Err((1, SendFailure::ContentMismatch)));
    raw.send(producer, 0, "bob", b"none");
    assert!(answer(&mut raw).is_err(), "sequence numbers start at 1");
    raw.command(&Command::Confirm { producer, confirmed: Sequence(1) }, &[]);
    raw.send(producer, 1, "bob", b"one");
    assert_eq!(answer(&mut raw), Err((1, SendFailure::AlreadyConfirmed)));
    let request_id = raw.request_id();
    raw.command(&Operation::CloseProducer { producer }.command(request_id), &[]);
    raw.send(producer, 3, "bob", b"three");
    assert_eq!(answer(&mut raw), Err((3, SendFailure::ProducerClosed)));
    assert_eq!(backlog(&observer, "bob").await, 2);
    assert_eq!(backlog(&observer, "alice").await, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn lost_consumer_goes_offline_and_its_successor_resumes() {
    let cluster = Cluster::start(3);
    let sender = registered(&cluster, &["alice", "bob"]).await;
    let producer = sender.open_producer(&name("alice")).await.unwrap();
    for n in 0..5 {
        producer.send(&name("bob"), format!("{n}")).await.unwrap().await.unwrap();
    }
    let mut raw = Raw::welcome(&cluster.address(1));
    let (registration, epoch, _) = raw.attach("bob", "b", Epoch(0), 2);
    let mut seen = 0;
    while seen < 2 {
        seen += raw.until("deliveries", |reply, _| match reply {
            Reply::Deliver { deliveries, .. } => Some(count_messages(deliveries)),
            _ => None,
        });
    }
    raw.command(
        &Command::Ack { registration, epoch, up_to: Offset(1), ranges: Vec::new(), request_id: None, name: None },
        &[],
    );
    raw.until("the ack", |reply, _| matches!(reply, Reply::Acked { .. }).then_some(()));
    let online = async || {
        let rows = sender.clients().await.unwrap();
        let row = rows.into_iter().find(|row| &*row.name == "bob").unwrap();
        (row.online, row.server.to_string(), row.backlog)
    };
    assert_eq!(online().await, (true, "b".to_owned(), 4));
    drop(raw);
    eventually("the client to go offline", async || !online().await.0).await;
    assert_eq!(online().await, (false, "b".to_owned(), 4));
    let address = cluster.address(2);
    let row = tokio::task::spawn_blocking(move || expect_status(&call(&address, "GET", "/clients/bob", None), 200))
        .await
        .unwrap();
    assert_eq!(row["online"], false);
    let mut consumer = sender.consume(&name("bob"), 100).await.unwrap();
    let taken = take(&mut consumer, 4).await;
    assert_eq!(offsets(&taken), [2, 3, 4, 5]);
    // With a prefetch of two, the lost consumer may have seen offsets 2 and 3.
    assert_eq!(redelivered_flags(&taken), [true, true, false, false]);
    assert!(online().await.0);
}

#[tokio::test(flavor = "multi_thread")]
async fn consumer_of_crashed_server_is_offline_after_restart() {
    let mut cluster = Cluster::start(1);
    registered(&cluster, &["bob"]).await.close().await;
    let mut raw = Raw::welcome(&cluster.address(0));
    raw.attach("bob", &cluster.name(0), Epoch(0), 2);
    cluster.kill(0);
    drop(raw);
    cluster.start_server(0);
    cluster.wait_for_leader();
    let observer = client(&cluster.addresses(), None).await;
    eventually("the client to go offline", async || !observer.clients().await.unwrap()[0].online).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn attach_naming_another_server_is_rejected() {
    let cluster = Cluster::start(3);
    let observer = registered(&cluster, &["bob"]).await;
    let mut raw = Raw::welcome(&cluster.address(0));
    let request_id = raw.request_id();
    let elsewhere = Attach::inbox(request_id, "bob", "b", 2).at(Epoch(0));
    raw.command(&elsewhere, &[]);
    let error_code = raw.until("a rejection", |reply, _| match reply {
        Reply::Rejected { error_code, .. } => Some(error_code.clone()),
        _ => None,
    });
    assert!(
        matches!(&error_code, ErrorCode::Malformed(reason) if reason.contains("which is a, not b")),
        "{error_code}"
    );
    assert!(!observer.clients().await.unwrap()[0].online);
}

/// A process's resident memory in bytes.
fn memory(pid: u32) -> u64 {
    let text = std::fs::read_to_string(format!("/proc/{pid}/status")).expect("the process lives");
    let line = text.lines().find_map(|line| line.strip_prefix("VmRSS:")).expect("VmRSS line");
    line.trim().trim_end_matches(" kB").trim().parse::<u64>().expect("a number") << 10
}

/// Sends `messages` payloads of `bytes` each, derived from their sequence numbers, and waits for the publish acks.
async fn fill(client: &Client, from: &str, to: &str, messages: u64, bytes: usize) {
    let producer = client.open_producer(&name(from)).await.unwrap();
    let mut pending = Vec::new();
    for sequence in 1..=messages {
        pending.push(producer.send(&name(to), payload(sequence, bytes)).await.unwrap());
    }
    for ack in pending {
        within("a ack", ack).await.unwrap();
    }
    producer.close().await.unwrap();
}

fn payload(sequence: u64, bytes: usize) -> Vec<u8> {
    sequence.to_le_bytes().into_iter().cycle().take(bytes).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_consumer_is_limited_to_prefetch_and_blocks_no_others() {
    const MESSAGES: u64 = 1000;
    const BYTES: usize = 48 << 10;
    let cluster = single_server(&[]);
    let sender = registered(&cluster, &["alice", "slow", "fast"]).await;
    fill(&sender, "alice", "slow", MESSAGES, BYTES).await;

    // A consumer that never acks receives exactly its prefetch.
    let mut raw = Raw::welcome(&cluster.address(0));
    let (_, epoch, _) = raw.attach("slow", "a", Epoch(0), 16);
    let mut got = 0;
    let mut counted = |raw: &mut Raw, until: u64| {
        raw.request(&Request::Ping(until));
        raw.until("a pong", |reply, _| match reply {
            Reply::Deliver { deliveries, .. } => {
                got += count_messages(deliveries);
                None
            }
            Reply::Pong(sequence) if *sequence == until => Some(got),
            _ => None,
        })
    };
    // A round trip through the log ensures that the server has processed everything earlier.
    let mut other = Raw::welcome(&cluster.address(0));
    other.open_producer("slow");
    wait_for("a full prefetch", || (counted(&mut raw, 1) >= 16).then_some(()));
    other.open_producer("slow");
    assert_eq!(counted(&mut raw, 2), 16);

    // For a consumer with a large prefetch that never reads its socket, the server buffers a bounded amount.
    let pid = cluster.pid(0);
    let before = memory(pid);
    let mut stuck = Raw::welcome(&cluster.address(0));
    stuck.attach("slow", "a", epoch, limits::PREFETCH_MAX);
    // Other consumers are unaffected.
    let mut consumer = sender.consume(&name("fast"), 100).await.unwrap();
    let producer = sender.open_producer(&name("alice")).await.unwrap();
    for n in 0..200 {
        producer.send(&name("fast"), format!("{n}")).await.unwrap().await.unwrap();
        let taken = take(&mut consumer, 1).await;
        consumer.ack_up_to(taken[0].offset);
    }
    let grown = memory(pid).saturating_sub(before);
    assert!(grown < 24 << 20, "the server grew by {grown} bytes for {} that wait", MESSAGES * BYTES as u64);
    // Once the stuck consumer reads, it gets every message.
    let mut got = 0;
    while got < MESSAGES {
        got += stuck.until("deliveries", |reply, _| match reply {
            Reply::Deliver { deliveries, .. } => Some(count_messages(deliveries) as u64),
            _ => None,
        });
    }
}

/// Connects and completes the handshake, or returns the server's rejection.
fn try_welcome(address: &str) -> Result<Raw, ErrorCode> {
    let mut raw = Raw::silent(address);
    raw.write(&CLIENT_MAGIC);
    raw.request(&Request::Hello {
        versions: CLIENT_VERSIONS,
        cluster: None,
        agent: "raw".to_owned(),
        credentials: None,
        namespace: None,
    });
    match raw.reply() {
        Some((Reply::Welcome { .. }, _)) => Ok(raw),
        Some((Reply::Rejected { request_id: None, error_code }, _)) => Err(error_code),
        other => panic!("{other:?}"),
    }
}

#[test]
fn connection_limit_is_enforced_and_slots_are_reused() {
    let cluster = single_server(&["--connections", "4"]);
    let address = cluster.address(0);
    // Retry, because connections from waiting for the leader may still be open.
    let mut held: Vec<Raw> = (0..4).map(|_| wait_for("a connection", || try_welcome(&address).ok())).collect();
    for _ in 0..10 {
        assert_eq!(try_welcome(&address).err(), Some(ErrorCode::TooManyConnections { limit: 4 }));
    }
    held[0].register("alice", "a");
    drop(held.pop());
    let mut new = wait_for("the place that was left", || try_welcome(&address).ok());
    new.register("bob", "a");
    assert!(try_welcome(&address).is_err());
}

#[tokio::test(flavor = "multi_thread")]
async fn full_inbox_rejects_sends_until_messages_are_acked() {
    let cluster = single_server(&["--inbox-messages", "10", "--inbox-bytes", "10000"]);
    let client = registered(&cluster, &["alice", "bob", "carol"]).await;
    let producer = client.open_producer(&name("alice")).await.unwrap();
    let send = async |to: &str, bytes: usize| producer.send(&name(to), vec![0; bytes]).await.unwrap().await;
    let full = Err(SendError::Rejected(SendRejection::InboxFull));
    for n in 1..=10 {
        assert_eq!(send("bob", 10).await.unwrap().offset, Offset(n));
    }
    assert_eq!(send("bob", 10).await, full);
    // The byte quota applies too, and a smaller message still fits.
    assert!(send("carol", 9000).await.is_ok());
    assert_eq!(send("carol", 2000).await, full);
    assert!(send("carol", 100).await.is_ok());
    let mut consumer = client.consume(&name("bob"), 100).await.unwrap();
    let taken = take(&mut consumer, 10).await;
    consumer.ack_up_to(taken[3].offset);
    consumer.flush().await.unwrap();
    for n in 11..=14 {
        assert_eq!(send("bob", 10).await.unwrap().offset, Offset(n));
    }
    assert_eq!(send("bob", 10).await, full);
    assert_eq!(offsets(&take(&mut consumer, 4).await), [11, 12, 13, 14]);
}

#[tokio::test(flavor = "multi_thread")]
async fn inbox_larger_than_memory_limit_is_read_back_intact() {
    const MESSAGES: u64 = 4800;
    const BYTES: usize = 50_000;
    const LIMIT: u64 = 96 << 20;
    let mut cluster = Cluster::prepare(1).with_arguments(&["--memory-limit", "96MiB"]);
    cluster.start_all();
    cluster.wait_for_leader();
    let client = registered(&cluster, &["alice", "bob"]).await;
    fill(&client, "alice", "bob", MESSAGES, BYTES).await;
    let assert_within_limit = |cluster: &Cluster| {
        let in_use = memory(cluster.pid(0));
        assert!(in_use < LIMIT, "{in_use} bytes are in use");
    };
    assert_within_limit(&cluster);
    let read = async |from: u64, to: u64| {
        let mut consumer = client.consume(&name("bob"), 64).await.unwrap();
        for sequence in from..=to {
            let delivery = &take(&mut consumer, 1).await[0];
            assert_eq!((delivery.offset, delivery.sequence), (Offset(sequence), Sequence(sequence)));
            assert!(delivery.payload == payload(sequence, BYTES), "wrong payload for sequence {sequence}");
            consumer.ack_up_to(delivery.offset);
        }
        consumer.flush().await.unwrap();
        consumer.close().await.unwrap();
    };
    read(1, MESSAGES / 2).await;
    // Read the second half after a restart, when no payload is cached.
    cluster.kill(0);
    cluster.start_server(0);
    cluster.wait_for_leader();
    assert_within_limit(&cluster);
    read(MESSAGES / 2 + 1, MESSAGES).await;
    assert_within_limit(&cluster);
    assert_eq!(backlog(&client, "bob").await, 0);
}
