//! Goldens of commands and message contents.

use restante_proto::request::run::{KeyHash, SendGroup};
use std::sync::Arc;

use bytes::BytesMut;
use restante_proto::messaging::consumer::{Attach, ConsumerLink, ConsumerSource, Transport};
use restante_proto::messaging::retention::Start;
use restante_proto::messaging::session::{Replay, SessionChange, SessionSubscription, Source, Will};
use restante_proto::messaging::sharing::{
    AckAndSend, Address, Delivered, LastValue, ResultHeader, SendOptions, Target, WhenFull,
};
use restante_proto::queue::{Nack, Settlement, Tags};
use restante_proto::request::command::{Command, decode_content, encode_content};
use restante_proto::request::operation::Operation;
use restante_proto::wire::frame;
use restante_proto::{Epoch, FeatureLevel, Offset, Sequence, Tag, Time, Timestamp};

use crate::{Golden, ID, REQUEST_ID, access, name, queues, variants};

variants!(Command:
    Send, Ack, Confirm, Attach, Detach, Join, Tick,
        ConsumerLost, ReassignClients,
        SendWithOptions, CollectReceipts, SendBatch,
        DeclareFeatureLevel, RaiseFeatureLevel, Operate, Receive, Settle,
        ActAs, DenySends, UpdateSession, AdvanceSchedule, DeclareZone, TierMessages, DeclareKey,
);

fn examples() -> Vec<(&'static str, Command<'static>, &'static [u8])> {
    let attach =
        |expected, resumes| Attach { resumes, ..Attach::inbox(REQUEST_ID, "bob", "b", 1024) }.at(Epoch(expected));
    let detach = |delivered| Command::Detach { request_id: REQUEST_ID, consumer: ID, epoch: Epoch(3), delivered };
    let attach_sessionless = |registration, stream: Option<_>| {
        Attach::new(
            REQUEST_ID,
            "alice",
            ConsumerSource::Inbox { registration },
            stream.map_or(Transport::Poll, Transport::Stream),
            9,
        )
        .at(Epoch(7))
    };
    let send = Command::Send { producer: ID, sequence: Sequence(300), confirmed: Sequence(299), to: "bob" };
    let send_with = |to, options| Command::SendWithOptions {
        producer: ID,
        sequence: Sequence(300),
        confirmed: Sequence(299),
        to,
        options,
    };
    let send_to = |to, receipt| send_with(to, SendOptions { receipt, ttl_ms: 300, ..SendOptions::default() });
    let delayed = SendOptions { receipt: true, delay_ms: 300, ..SendOptions::default() };
    let scheduled = SendOptions { deliver_at: Some(Timestamp(1_700_000_000_000)), ..SendOptions::default() };
    let keyed =
        SendOptions { priority: 2, idempotency_key: Some(REQUEST_ID), mandatory: true, ..SendOptions::default() };
    let ack_and_send = |ack| {
        let options = SendOptions { ttl_ms: 300, ..SendOptions::default() };
        let results = vec![ResultHeader { to: Address::Queue(name("results")), options, content_bytes: 6 }];
        send_with(Target::AckAndSend(Arc::new(AckAndSend { ack, results })), SendOptions::default())
    };
    let settlements = vec![
        (Tags { first: Tag(1), last: Tag(2) }, Settlement::Ack),
        (Tag(3).into(), Settlement::Nack(Nack::Release)),
        (Tag(4).into(), Settlement::Extend { lease_ms: Some(300) }),
    ];
    let request_id = REQUEST_ID;
    let queue = "jobs";
    let lease_ms = Some(5000);
    let will = Some(Will { topic: name("status"), last_value: Some(LastValue::Clear), ttl_ms: 300, delay_ms: 7 });
    let open_session = Attach::new(
        request_id,
        "bob",
        ConsumerSource::Session { is_clean: true, expiry_ms: Some(300), will: will.map(Box::new) },
        Transport::Push("a"),
        64,
    )
    .at(Epoch(ID.0));
    let update_session = |change| Command::UpdateSession { request_id, producer: ID, change };
    let group = Source::Group { name: name("workers"), filter: name("a.>") };
    let subscription = SessionSubscription {
        includes_parent: true,
        when_full: WhenFull::Reject,
        is_at_most_once: false,
        options: 300,
    };
    let retained_publish = Command::SendWithOptions {
        producer: ID,
        sequence: Sequence(2),
        confirmed: Sequence(1),
        to: Target::Topic("lamp"),
        options: SendOptions { last_value: Some(LastValue::Set), packet_id: Some(300), ..SendOptions::default() },
    };
    vec![
        ("", send, b"\x00hello"),
        (
            "",
            Command::Ack {
                registration: ID,
                epoch: Epoch(2),
                up_to: Offset(128),
                ranges: vec![(Offset(130), Offset(131)), (Offset(200), Offset(u64::MAX))],
                request_id: None,
                name: None,
            },
            b"",
        ),
        ("", Command::Confirm { producer: ID, confirmed: Sequence(127) }, b""),
        ("first", attach(0, None), b""),
        ("resumes", attach(7, Some(ID)), b""),
        ("clean", detach(Some(9)), b""),
        ("lost", detach(None), b""),
        ("", Command::Join { server: "c", address: "127.0.0.1:8082", disk: REQUEST_ID }, b""),
        ("", Command::Tick, b""),
        (
            "",
            Command::ConsumerLost {
                link: ConsumerLink { consumer: ID, epoch: Epoch(3), connection: 0 },
                server: "a",
                closed_by_client: false,
            },
            b"",
        ),
        ("", Command::ReassignClients { from: "a", to: vec!["b", "c"], until: Time(2000) }, b""),
        (".pollingany", attach_sessionless(None, None), b""),
        (".pollingone", attach_sessionless(Some(ID), Some("a")), b""),
        (
            ".by-name",
            Command::Ack {
                registration: ID,
                epoch: Epoch(2),
                up_to: Offset(128),
                ranges: vec![(Offset(130), Offset(131))],
                request_id: Some(REQUEST_ID),
                name: Some("alice"),
            },
            b"",
        ),
        ("client", send_to(Target::Client("bob"), true), b"\x00hello"),
        ("clients", send_to(Target::Clients(vec!["bob", "carol"]), false), b"\x00hello"),
        ("topic", send_to(Target::Topic("orders.new.eu"), false), b"\x00hello"),
        ("broadcast", send_to(Target::Broadcast, false), b"\x00hello"),
        ("scheduled", send_with(Target::Client("bob"), scheduled), b"\x00hello"),
        ("delayed", send_with(Target::Client("bob"), delayed), b"\x00hello"),
        ("", Command::CollectReceipts { producer: ID, up_to: 300 }, b""),
        (".cursor", Attach::cursor(REQUEST_ID, "events", name("audit"), Start::Earliest).at(Epoch(3)), b""),
        (
            "deadline",
            send_with(Target::Client("bob"), SendOptions { deadline: Some(Time(300)), ..delayed }),
            b"\x00hello",
        ),
        (
            "",
            Command::SendBatch {
                producer: ID,
                sequence: Sequence(300),
                confirmed: Sequence(299),
                groups: vec![
                    SendGroup::plain(Target::Client("bob"), 2),
                    SendGroup {
                        to: Target::Queue("jobs"),
                        count: 1,
                        options: Some(Box::new(SendOptions { ttl_ms: 300, ..SendOptions::default() })),
                        keys: vec![KeyHash(300)],
                    },
                ],
                sizes: vec![6, 1, 1],
            },
            b"\x00hello\x00\x00",
        ),
        ("", Command::DeclareFeatureLevel { supported: FeatureLevel(300) }, b""),
        ("", Command::DeclareZone { zone: Some("west") }, b""),
        ("", Command::DeclareKey([7; 32]), b""),
        ("", Command::RaiseFeatureLevel { level: FeatureLevel(2) }, b""),
        ("queue", send_with(Target::Queue(queue), keyed), b"\x00hello"),
        ("ack-lease", ack_and_send(Delivered::Lease { consumer: ID, tag: Tag(300) }), b"\x00hello"),
        (
            "ack-inbox",
            ack_and_send(Delivered::Inbox {
                client: name("bob"),
                registration: ID,
                epoch: Epoch(2),
                offset: Offset(300),
            }),
            b"\x00hello",
        ),
        ("ack-cursor", ack_and_send(Delivered::Cursor { cursor: queues::cursor(), offset: Offset(7) }), b"\x00hello"),
        ("", Command::Operate { request_id, operation: Operation::DeleteQueue { queue: name(queue) } }, b""),
        (
            ".queue",
            Command::Attach(Attach {
                resumes: Some(ID),
                connection: 2,
                ..Attach::new(
                    request_id,
                    queue,
                    ConsumerSource::Queue {
                        lease_ms,
                        reports_starts: true,
                        shares_process: true,
                        confirms_stops: false,
                        label: queues::label(),
                    },
                    Transport::Push("a"),
                    300,
                )
            }),
            b"",
        ),
        (
            "",
            Command::Receive {
                request_id,
                queue,
                max_messages: 2,
                max_bytes: 300,
                lease_ms,
                label: queues::label(),
                connection: None,
            },
            b"",
        ),
        ("", Command::Settle { request_id, consumer: ID, started: Tag(300), settlements, prefetch: None }, b""),
        (
            ".confirms-stops",
            Command::Attach(Attach::new(
                request_id,
                queue,
                ConsumerSource::Queue {
                    lease_ms,
                    reports_starts: true,
                    shares_process: false,
                    label: queues::label(),
                    confirms_stops: true,
                },
                Transport::Push("a"),
                300,
            )),
            b"",
        ),
        (
            ".decline",
            Command::Settle {
                request_id,
                consumer: ID,
                started: Tag(2),
                settlements: vec![
                    (
                        Tag(1).into(),
                        Settlement::Nack(Nack::RetryUpTo { max_attempts: 3, delay_ms: Some(300), error: None }),
                    ),
                    (Tag(2).into(), Settlement::Nack(Nack::Decline { build: Some(300), reason: "unknown".into() })),
                ],
                prefetch: None,
            },
            b"",
        ),
        (
            ".renew",
            Command::Settle {
                request_id,
                consumer: ID,
                started: Tag(0),
                settlements: vec![(Tag(1).into(), Settlement::Renew)],
                prefetch: None,
            },
            b"",
        ),
        (
            ".jobs",
            Command::Settle {
                request_id,
                consumer: ID,
                started: Tag(300),
                settlements: vec![
                    (Tag(1).into(), Settlement::Complete("done".into())),
                    (Tag(2).into(), Settlement::Progress("half".into())),
                    (Tag(3).into(), Settlement::Return),
                    (Tag(4).into(), Settlement::Nack(Nack::Postpone { delay_ms: 300 })),
                ],
                prefetch: Some(restante_proto::queue::PrefetchChange { revision: 2, prefetch: 300 }),
            },
            b"",
        ),
        (
            "",
            Command::AdvanceSchedule(restante_proto::job::schedule::ScheduleStep {
                schedule: ID,
                revision: 2,
                missed: Some((3, restante_proto::Timestamp(4))),
                occurrences: vec![restante_proto::Timestamp(300)],
                next: Some(restante_proto::Timestamp(301)),
            }),
            b"",
        ),
        (
            "",
            Command::TierMessages {
                log: ID,
                object: restante_proto::messaging::retention::TieredObject {
                    first: Offset(2),
                    last: Offset(300),
                    nonce: 7,
                },
            },
            b"",
        ),
        ("", Command::ActAs(access::actor()), b""),
        (
            "",
            Command::DenySends {
                producer: ID,
                sequence: Sequence(300),
                confirmed: Sequence(2),
                count: 3,
                rejection: restante_proto::SendRejection::PermissionDenied,
            },
            b"",
        ),
        (".session", open_session, b"\0gone"),
        (
            "subscribe",
            update_session(SessionChange::Subscribe { source: group, subscription, replay: Replay::IfNew }),
            b"",
        ),
        (
            "replay",
            update_session(SessionChange::ContinueReplay {
                filter: name("a.>"),
                includes_parent: true,
                from: name("a.b"),
            }),
            b"",
        ),
        ("unsubscribe", update_session(SessionChange::Unsubscribe(Source::Topics(name("a.>")))), b""),
        (
            "progress",
            update_session(SessionChange::Progress {
                released: vec![1],
                delivered: vec![(Offset(300), 2)],
                completed: vec![3],
            }),
            b"",
        ),
        (
            "claim",
            update_session(SessionChange::Claim { source: Source::Queue(name("jobs")), consumer: ID, tag: Tag(300) }),
            b"",
        ),
        (
            "close",
            update_session(SessionChange::Close {
                expiry_ms: None,
                publishes_will: true,
                delivered: Offset(300),
                failed_at: None,
            }),
            b"",
        ),
        ("last-value", retained_publish, b"\0on"),
    ]
}

#[test]
fn commands() {
    let mut golden = Golden::open("commands.hex");
    for (note, command, content) in examples() {
        let label =
            if note.is_empty() { variant(&command).to_owned() } else { format!("{}.{note}", variant(&command)) };
        let mut encoded = BytesMut::new();
        command.put(&mut encoded, content);
        let mut bytes = golden.check(&label, &encoded);
        let split = frame::split_bytes(&mut bytes).expect("a frame").expect("a frame");
        assert!(bytes.is_empty(), "{label}: trailing bytes after the frame");
        assert_eq!(split.kind, restante_proto::request::command::KIND, "{label}");
        let (decoded, rest) = Command::decode(&split.payload).expect("the golden decodes");
        assert_eq!((decoded, &rest[..]), (command, content), "{label}");
    }
    golden.complete(VARIANTS);
    golden.finish();
}

#[test]
fn contents() {
    let mut golden = Golden::open("contents.hex");
    let header = |name: &str, value: &str| (name.to_owned(), value.to_owned());
    for (label, headers, body) in [
        ("empty", vec![], &b""[..]),
        ("payload", vec![], b"hello"),
        ("headers", vec![header("content-type", "text/plain"), header("", "\u{fc}")], b"\x00\xff"),
    ] {
        let bytes = golden.check(label, &encode_content(&headers, body));
        let (decoded, rest) = decode_content(&bytes).expect("the golden decodes");
        assert_eq!((decoded, &rest[..]), (headers, body), "{label}");
    }
    golden.finish();
}
