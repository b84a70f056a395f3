//! Goldens of commands and message contents.

use bytes::BytesMut;
use restante_proto::command::{Command, decode_content, encode_content};
use restante_proto::sharing::{ClientUpdate, InboxSettings, Overflow, SendOptions, Target};
use restante_proto::{Epoch, FeatureLevel, Offset, Quotas, Sequence, Time, Timestamp, frame};

use crate::{Golden, ID, REQUEST_ID, variants};

variants!(Command:
    Send, Ack, Confirm, Register, Deregister, OpenProducer, CloseProducer, Attach, Detach, Join, SetQuotas, Tick,
        ConsumerLost, AddServer, RemoveServer, AssignServer, ReassignClients, AttachSessionless, AckSessionless, SetDrained,
        SendWithOptions, CollectReceipts, CreateTopic, DeleteTopic, UpdateClient, StreamOpened, ReadClock, SendBatch,
        DeclareFeatureLevel, RaiseFeatureLevel, SetInboxQuota,
);

fn examples() -> Vec<(&'static str, Command<'static>, &'static [u8])> {
    let quotas = Quotas {
        inbox_messages: 1,
        inbox_bytes: 300,
        producers_per_client: 70_000,
        producer_max_in_flight: 4,
        clients: u64::MAX,
        producer_idle_ms: 6,
    };
    let attach = |expected, resumes| Command::Attach {
        request_id: REQUEST_ID,
        name: "bob",
        server: "b",
        expected: Epoch(expected),
        resumes,
        prefetch: 1024,
    };
    let detach = |delivered| Command::Detach { request_id: REQUEST_ID, registration: ID, epoch: Epoch(3), delivered };
    let attach_sessionless = |registration, stream| Command::AttachSessionless {
        request_id: REQUEST_ID,
        name: "alice",
        registration,
        expected: Epoch(7),
        prefetch: 9,
        stream,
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
    let settings = InboxSettings {
        overflow: Overflow::DropOldest,
        retain_messages: 300,
        retain_ms: 5000,
        max_bytes: Some(1 << 40),
    };
    let update =
        |change| Command::UpdateClient { request_id: REQUEST_ID, name: "alice", expected: 300, writer: 7, change };
    vec![
        ("", send, b"\x00hello"),
        (
            "",
            Command::Ack {
                registration: ID,
                epoch: Epoch(2),
                up_to: Offset(128),
                ranges: vec![(Offset(130), Offset(131)), (Offset(200), Offset(u64::MAX))],
            },
            b"",
        ),
        ("", Command::Confirm { producer: ID, confirmed: Sequence(127) }, b""),
        ("", Command::Register { request_id: REQUEST_ID, name: "alice", server: "a" }, b""),
        ("any", Command::Deregister { request_id: REQUEST_ID, name: "alice", registration: None }, b""),
        ("one", Command::Deregister { request_id: REQUEST_ID, name: "alice", registration: Some(ID) }, b""),
        ("", Command::OpenProducer { request_id: REQUEST_ID, name: "alice" }, b""),
        ("", Command::CloseProducer { request_id: u128::MAX, producer: ID }, b""),
        ("first", attach(0, None), b""),
        ("resumes", attach(7, Some(ID)), b""),
        ("clean", detach(Some(Offset(9))), b""),
        ("lost", detach(None), b""),
        ("", Command::Join { server: "c", address: "127.0.0.1:8082", disk: REQUEST_ID }, b""),
        ("", Command::SetQuotas(quotas), b""),
        ("", Command::Tick, b""),
        ("", Command::ConsumerLost { registration: ID, epoch: Epoch(3), server: "a" }, b""),
        ("", Command::AddServer { request_id: REQUEST_ID, server: "d", address: "127.0.0.1:8083" }, b""),
        ("", Command::RemoveServer { request_id: REQUEST_ID, server: "a" }, b""),
        ("any", Command::AssignServer { request_id: REQUEST_ID, name: "alice", server: "b", instead_of: None }, b""),
        (
            "from",
            Command::AssignServer { request_id: REQUEST_ID, name: "alice", server: "b", instead_of: Some("a") },
            b"",
        ),
        ("", Command::ReassignClients { from: "a", to: vec!["b", "c"], until: Time(2000) }, b""),
        ("any", attach_sessionless(None, None), b""),
        ("one", attach_sessionless(Some(ID), Some("a")), b""),
        (
            "",
            Command::AckSessionless {
                request_id: REQUEST_ID,
                name: "alice",
                registration: ID,
                epoch: Epoch(2),
                up_to: Offset(128),
                ranges: vec![(Offset(130), Offset(131))],
            },
            b"",
        ),
        ("on", Command::SetDrained { request_id: REQUEST_ID, server: "b", drained: true }, b""),
        ("off", Command::SetDrained { request_id: REQUEST_ID, server: "b", drained: false }, b""),
        ("client", send_to(Target::Client("bob"), true), b"\x00hello"),
        ("clients", send_to(Target::Clients(vec!["bob", "carol"]), false), b"\x00hello"),
        ("topic", send_to(Target::Topic("orders.new.eu"), false), b"\x00hello"),
        ("broadcast", send_to(Target::Broadcast, false), b"\x00hello"),
        ("scheduled", send_with(Target::Client("bob"), scheduled), b"\x00hello"),
        ("delayed", send_with(Target::Client("bob"), delayed), b"\x00hello"),
        ("", Command::CollectReceipts { producer: ID, up_to: 300 }, b""),
        ("", Command::CreateTopic { request_id: REQUEST_ID, topic: "orders.new.eu" }, b""),
        ("", Command::DeleteTopic { request_id: REQUEST_ID, topic: "orders.new.eu" }, b""),
        ("subscribe", update(ClientUpdate::Subscribe("orders.new.eu")), b""),
        ("unsubscribe", update(ClientUpdate::Unsubscribe("orders.new.eu")), b""),
        ("subscribe-filter", update(ClientUpdate::SubscribeFilter("orders.*.eu")), b""),
        ("set-inbox", update(ClientUpdate::SetInbox(settings)), b""),
        ("unsubscribe-filter", update(ClientUpdate::UnsubscribeFilter("orders.>")), b""),
        ("", Command::StreamOpened { registration: ID, epoch: Epoch(3), server: "a" }, b""),
        ("", Command::SetInboxQuota { request_id: REQUEST_ID, quota: quotas.inbox() }, b""),
        ("", Command::ReadClock { request_id: REQUEST_ID }, b""),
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
                to: "bob",
                sizes: vec![6, 1],
            },
            b"\x00hello\x00",
        ),
        ("", Command::DeclareFeatureLevel { supported: FeatureLevel(300) }, b""),
        ("", Command::RaiseFeatureLevel { level: FeatureLevel(2) }, b""),
        ("wide", Command::Register { request_id: REQUEST_ID, name: "Zoë / 東京", server: "a" }, b""),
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
        assert_eq!(split.kind, restante_proto::command::KIND, "{label}");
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
