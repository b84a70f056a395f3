//! Throughput of the client's session for sends and deliveries, on one core and without I/O.
//!
//! Each sample processes 1,024 messages of 256 bytes, with 64 in flight.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use divan::Bencher;
use divan::counter::ItemsCount;

use restante_client::session::{ClientSession, Next, Output, Response, SendAttempt};
use restante_client::{ClientSettings, Message};
use restante_proto::limits;
use restante_proto::request::command::{self, Command};
use restante_proto::request::operation::Outcome;
use restante_proto::wire::client::{Delivery, OutcomeRun, REPLY_KIND, Reply};
use restante_proto::wire::frame::{self, Frame};
use restante_proto::{
    CLIENT_MAGIC, ClusterId, Epoch, Id, Name, Offset, RequestId, SendAck, SendOutcome, Sequence, ServerAddress,
    Timestamp,
};

const MESSAGES: u64 = 1024;
const IN_FLIGHT: u64 = 64;
const NOW: Duration = Duration::ZERO;

fn main() {
    divan::main();
}

fn name(text: &str) -> Name {
    Name::new(text).expect("a name")
}

/// A session connected to a scripted server.
struct Attached {
    session: ClientSession,
    /// The key of the producer or consumer.
    key: usize,
    done: u64,
}

/// Encodes a reply as a frame.
fn reply(reply: &Reply, contents: &[u8]) -> Frame {
    let mut buffer = BytesMut::new();
    frame::put(&mut buffer, REPLY_KIND, reply, contents);
    frame::split(&mut buffer, limits::CLIENT_FRAME_BYTES_MAX).expect("a frame").expect("a whole one")
}

/// Drains the session's output and returns the last request id in it.
fn transmitted(session: &mut ClientSession) -> Option<RequestId> {
    let mut out = BytesMut::new();
    session.transmit(NOW, &mut out);
    if out.starts_with(&CLIENT_MAGIC) {
        drop(out.split_to(CLIENT_MAGIC.len()));
    }
    let mut rest = out.freeze();
    let mut request_id = None;
    while let Some(frame) = frame::split_bytes(&mut rest).expect("good frames") {
        if frame.kind == command::KIND {
            request_id = Command::decode(&frame.payload).expect("a good command").0.request_id().or(request_id);
        }
    }
    request_id
}

/// Connects a session, makes one request and feeds it the reply.
fn attached(ask: impl FnOnce(&mut ClientSession), answer: impl FnOnce(RequestId) -> Reply) -> Attached {
    let mut session = ClientSession::new(ClientSettings::new(["a:1"]), [3; 32]);
    session.tick(NOW);
    session.connected(NOW);
    transmitted(&mut session);
    let servers = vec![ServerAddress { name: name("a"), address: "a:1".to_owned() }];
    session.received(
        NOW,
        &reply(
            &Reply::Welcome {
                versions: restante_proto::CLIENT_VERSIONS,
                cluster: Some(ClusterId(7)),
                server: name("a"),
                servers,
                related: Box::default(),
            },
            &[],
        ),
    );
    ask(&mut session);
    let request_id = transmitted(&mut session).expect("the request was sent");
    session.received(NOW, &reply(&answer(request_id), &[]));
    let key = std::iter::from_fn(|| session.poll_output()).find_map(|output| match output {
        Output::Response { result: Ok(Response::ProducerOpened(key) | Response::ConsumerAttached(key)), .. } => {
            Some(key)
        }
        _ => None,
    });
    Attached { session, key: key.expect("the request succeeded"), done: 0 }
}

#[divan::bench]
fn sends_and_publish_acks(bencher: Bencher<'_, '_>) {
    let opened = || {
        attached(
            |session| session.open_producer(NOW, &name("sender-1"), 1),
            |request_id| Reply::Operated {
                request_id,
                outcome: Outcome::ProducerOpened { producer: Id(1 << 16), registration: Id(2 << 16) },
            },
        )
    };
    let to = name("recipient-1");
    let message = Message::from("x".repeat(256));
    bencher.counter(ItemsCount::new(MESSAGES)).with_inputs(opened).bench_values(|mut fixture| {
        let mut out = BytesMut::with_capacity(64 << 10);
        while fixture.done < MESSAGES {
            for token in 0..IN_FLIGHT as usize {
                let sent = fixture.session.send(NOW, fixture.key, &to, &message, token);
                assert!(matches!(sent, SendAttempt::Sent(_)), "the producer has capacity");
            }
            out.clear();
            fixture.session.transmit(NOW, &mut out);
            let first = SendAck::new(SendOutcome::Accepted(Offset(fixture.done + 1)), Id(fixture.done + 1));
            let outcomes = vec![OutcomeRun { first, count: IN_FLIGHT as u32 }];
            let publish_acks =
                Reply::PublishAcks { producer: Id(1 << 16), first: Sequence(fixture.done + 1), outcomes };
            fixture.session.received(NOW, &reply(&publish_acks, &[]));
            let mut publish_acks = 0;
            while let Some(output) = fixture.session.poll_output() {
                publish_acks += u64::from(matches!(output, Output::PublishAck { result: Ok(_), .. }));
            }
            assert_eq!(publish_acks, IN_FLIGHT);
            fixture.done += IN_FLIGHT;
        }
        fixture
    });
}

#[divan::bench]
fn deliveries_and_acks(bencher: Bencher<'_, '_>) {
    let registration = Id(2 << 16);
    let epoch = Epoch(1);
    let listening = || {
        attached(
            |session| session.attach(NOW, &name("recipient-1"), IN_FLIGHT as u32 * 2, 1),
            |request_id| Reply::Attached {
                request_id,
                attached: restante_proto::messaging::consumer::Attached::exclusive(registration, epoch, 0, Offset(0)),
            },
        )
    };
    let mut content = BytesMut::new();
    for _ in 0..IN_FLIGHT {
        content.extend_from_slice(&command::encode_content(&Vec::new(), &[0; 256]));
    }
    let content = content.freeze();
    let frames: Vec<Frame> =
        (0..MESSAGES / IN_FLIGHT).map(|n| deliver(n * IN_FLIGHT, registration, epoch, &content)).collect();
    bencher.counter(ItemsCount::new(MESSAGES)).with_inputs(listening).bench_values(|mut fixture| {
        let mut out = BytesMut::with_capacity(4 << 10);
        for frame in &frames {
            fixture.session.received(NOW, frame);
            while fixture.session.poll_output().is_some() {}
            while let Next::Delivery(delivery) = fixture.session.next_delivery(NOW, fixture.key) {
                fixture.session.ack_up_to(fixture.key, delivery.offset);
                fixture.done += 1;
            }
            out.clear();
            fixture.session.transmit(NOW, &mut out);
        }
        assert_eq!(fixture.done, MESSAGES);
        fixture
    });
}

fn deliver(before: u64, registration: Id, epoch: Epoch, contents: &Bytes) -> Frame {
    let delivery = |n: u64| Delivery {
        offset: Offset(before + n),
        message: Id((before + n) << 16),
        from: name("sender-1"),
        producer: Id(1 << 16),
        sequence: Sequence(before + n),
        timestamp: Timestamp(0),
        redelivered: false,
        content_bytes: (contents.len() as u64 / IN_FLIGHT) as u32,
        topic: None,
        receipt: None,
        ttl_ms: None,
        priority: 0,
        history: None,
    };
    let deliveries = (1..=IN_FLIGHT).map(|n| delivery(n).into()).collect();
    reply(&Reply::Deliver { registration, epoch, deliveries }, contents)
}
