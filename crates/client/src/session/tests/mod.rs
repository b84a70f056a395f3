//! Session tests and their harness.

mod access;
mod arbitrary;
mod flushes;
mod gateways;
mod link;
mod nacks;
mod queues;
mod rules;
mod runs;
mod workers;

use std::time::Duration;

use bytes::{Bytes, BytesMut};

use super::*;
use crate::{ClientSettings, Message};
use restante_proto::limits;
use restante_proto::messaging::consumer::{Attach, Attached, ConsumerSource};
use restante_proto::messaging::{retention, sharing};
use restante_proto::request::command::{self, Command};
use restante_proto::request::operation::{Operation, Outcome};
use restante_proto::request::query;
use restante_proto::request::run::SingleSend;
use restante_proto::security::auth;
use restante_proto::wire::client::{REQUEST_KIND, Request};
use restante_proto::wire::{client, frame};
use restante_proto::*;

/// A session whose server and clock are controlled by the test.
struct Harness {
    session: ClientSession,
    now: Duration,
    outputs: Vec<Output>,
    next_token: usize,
    /// The number of messages in each frame with sends so far.
    runs: Vec<usize>,
}

/// A decoded frame that the session sent.
#[derive(Debug, Clone, PartialEq)]
enum Sent {
    Send {
        producer: u64,
        sequence: u64,
        confirmed: u64,
        to: String,
        content: Bytes,
    },
    Ack {
        epoch: u64,
        up_to: u64,
        ranges: usize,
    },
    Confirm {
        producer: u64,
        confirmed: u64,
    },
    SendWithOptions {
        producer: u64,
        sequence: u64,
        receipt: bool,
    },
    Collect {
        producer: u64,
        up_to: u64,
    },
    Attach {
        request_id: RequestId,
        expected: u64,
        resumes: Option<RegistrationId>,
    },
    Detach {
        request_id: RequestId,
        epoch: u64,
        delivered: Option<u64>,
    },
    Consume {
        request_id: RequestId,
        connection: u32,
        resumes: Option<ConsumerId>,
    },
    Settle {
        request_id: RequestId,
        consumer: ConsumerId,
        started: u64,
        ranges: Vec<(u64, u64, queue::Settlement)>,
        prefetch: Option<u32>,
    },
    Query {
        request_id: RequestId,
        wait_ms: u32,
    },
    Other {
        request_id: RequestId,
        what: &'static str,
    },
    Hello(Option<ClusterId>),
    Ping,
    Flush,
    Goodbye,
}

const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

fn name(text: &str) -> Name {
    Name::new(text).unwrap()
}

fn address(text: &str) -> ServerAddress {
    ServerAddress { name: name(text), address: format!("{text}:1") }
}

/// The ack of a send whose message id is its offset.
fn ack_of(outcome: SendOutcome) -> SendAck {
    SendAck::new(outcome, if let SendOutcome::Accepted(offset) = outcome { Id(offset.0) } else { Id(1) })
}

fn settings() -> ClientSettings {
    ClientSettings { extends_default_timeout: false, ..ClientSettings::new(["a:1", "b:1", "c:1"]) }
}

impl Harness {
    fn new(settings: ClientSettings) -> Self {
        Self {
            session: ClientSession::new(settings, [3; 32]),
            now: Duration::ZERO,
            outputs: Vec::new(),
            next_token: 0,
            runs: Vec::new(),
        }
    }

    /// Creates a session that is connected to the first server.
    fn up(settings: ClientSettings) -> Self {
        let mut harness = Self::new(settings);
        harness.connect();
        harness
    }

    fn token(&mut self) -> usize {
        self.next_token += 1;
        self.next_token
    }

    fn drain(&mut self) {
        while let Some(output) = self.session.poll_output() {
            self.outputs.push(output);
        }
    }

    fn take_outputs(&mut self) -> Vec<Output> {
        self.drain();
        std::mem::take(&mut self.outputs)
    }

    fn advance(&mut self, time: Duration) {
        self.now += time;
        self.session.tick(self.now);
        self.drain();
    }

    /// Ticks until the session asks to connect, and returns the address.
    fn next_address(&mut self) -> String {
        self.try_next_address().expect("the session reconnects")
    }

    /// Like `next_address`, but returns `None` if the session ends first.
    fn try_next_address(&mut self) -> Option<String> {
        loop {
            self.drain();
            if let Some(at) = self.outputs.iter().rposition(|o| matches!(o, Output::Connect { .. })) {
                let Output::Connect { address } = self.outputs.remove(at) else { unreachable!() };
                return Some(address);
            }
            let next = self.session.next_tick()?;
            self.advance(next.saturating_sub(self.now));
        }
    }

    /// Completes a handshake with the server that the session asks for.
    fn connect(&mut self) -> String {
        self.try_connect().expect("the session reconnects")
    }

    fn try_connect(&mut self) -> Option<String> {
        let wanted = self.try_next_address()?;
        self.session.connected(self.now);
        let server = name(wanted.split(':').next().unwrap());
        let servers = vec![address("a"), address("b"), address("c")];
        self.reply(&Reply::Welcome {
            versions: restante_proto::CLIENT_VERSIONS,
            cluster: Some(ClusterId(7)),
            server,
            servers,
            related: Box::default(),
        });
        Some(wanted)
    }

    fn reconnect(&mut self) {
        self.session.disconnected(self.now, "gone");
        self.connect();
        self.sent();
    }

    fn reconnect_and_expect(&mut self, expected: &[Sent]) {
        self.session.disconnected(self.now, "gone");
        self.connect();
        assert_eq!(self.commands(), expected);
    }

    fn reply(&mut self, reply: &Reply) {
        self.reply_with(reply, &[]);
    }

    fn reply_with(&mut self, reply: &Reply, payload: &[u8]) {
        let mut buffer = BytesMut::new();
        frame::put(&mut buffer, REPLY_KIND, reply, payload);
        let frame = frame::split(&mut buffer, limits::CLIENT_FRAME_BYTES_MAX).unwrap().unwrap();
        self.session.received(self.now, &frame);
        self.drain();
    }

    /// Takes all frames that the session has to transmit.
    fn sent(&mut self) -> Vec<Sent> {
        let mut out = BytesMut::new();
        loop {
            let before = out.len();
            // `transmit` limits its output by the buffer's length, so pass an empty buffer.
            let mut more = BytesMut::new();
            self.session.transmit(self.now, &mut more);
            out.extend_from_slice(&more);
            if out.len() == before {
                break;
            }
        }
        if out.starts_with(&CLIENT_MAGIC) {
            drop(out.split_to(4));
        }
        let mut sent = Vec::new();
        while let Some(frame) = frame::split(&mut out, limits::CLIENT_FRAME_BYTES_MAX).unwrap() {
            let more = read_all(&frame);
            if matches!(more[0], Sent::Send { .. } | Sent::SendWithOptions { .. }) {
                self.runs.push(more.len());
            }
            sent.extend(more);
        }
        assert!(out.is_empty());
        sent
    }

    fn commands(&mut self) -> Vec<Sent> {
        self.sent().into_iter().filter(|sent| !matches!(sent, Sent::Hello(_) | Sent::Ping)).collect()
    }

    /// Opens a producer with the given id.
    fn producer(&mut self, id: u64) -> usize {
        let token = self.token();
        self.session.open_producer(self.now, &name("alice"), token);
        let sent = self.commands();
        let [Sent::Other { request_id, what: "OpenProducer" }] = sent[..] else { panic!("{sent:?}") };
        self.reply(&Reply::Operated {
            request_id,
            outcome: Outcome::ProducerOpened { producer: Id(id), registration: Id(1) },
        });
        match self.take_outputs().pop() {
            Some(Output::Response { result: Ok(Response::ProducerOpened(key)), .. }) => key,
            other => panic!("{other:?}"),
        }
    }

    fn send(&mut self, producer: usize, payload: &str) -> SendAttempt {
        let token = self.token();
        self.session.send(self.now, producer, &name("bob"), &Message::from(payload), token)
    }

    fn publish_acks(&mut self, producer: u64, sequences: std::ops::RangeInclusive<u64>) {
        let first = ack_of(SendOutcome::Accepted(Offset(100 + sequences.start())));
        let outcomes = vec![client::OutcomeRun { first, count: sequences.clone().count() as u32 }];
        self.reply(&Reply::PublishAcks { producer: Id(producer), first: Sequence(*sequences.start()), outcomes });
    }

    /// Takes the completed sends as `(sequence, offset or error)`.
    fn results(&mut self) -> Vec<(u64, Result<u64, SendError>)> {
        let receipts = self.take_outputs().into_iter().filter_map(|output| match output {
            Output::PublishAck { sequence, result, .. } => Some((sequence.0, result.map(|receipt| receipt.offset.0))),
            _ => None,
        });
        receipts.collect()
    }

    /// Attaches a consumer at epoch 1.
    fn consumer(&mut self, prefetch: u32) -> usize {
        let token = self.token();
        self.session.attach(self.now, &name("bob"), prefetch, token);
        let sent = self.commands();
        let [Sent::Attach { request_id, expected: u64::MAX, resumes: None }] = sent[..] else { panic!("{sent:?}") };
        let error_code = ErrorCode::StaleAttach { registration: Id(2), current: Epoch(0) };
        self.reply(&Reply::Rejected { request_id: Some(request_id), error_code });
        let sent = self.commands();
        let [Sent::Attach { request_id, expected: 0, resumes: None }] = sent[..] else { panic!("{sent:?}") };
        self.attached(request_id, 1, 0);
        match self.take_outputs().pop() {
            Some(Output::Response { result: Ok(Response::ConsumerAttached(key)), .. }) => key,
            other => panic!("{other:?}"),
        }
    }

    fn attached(&mut self, request_id: RequestId, epoch: u64, acked: u64) {
        let registration = Id(2);
        let epoch = Epoch(epoch);
        let acked = Offset(acked);
        self.reply(&Reply::Attached { request_id, attached: Attached::exclusive(registration, epoch, 0, acked) });
    }

    fn deliver(&mut self, epoch: u64, offsets: impl IntoIterator<Item = u64>) {
        let deliveries: Vec<_> = offsets.into_iter().map(|offset| delivery(offset, 2).into()).collect();
        let payload = b"\0x".repeat(deliveries.len());
        self.reply_with(&Reply::Deliver { registration: Id(2), epoch: Epoch(epoch), deliveries }, &payload);
    }

    /// Takes all of a consumer's queued messages and returns their offsets.
    fn take(&mut self, consumer: usize) -> Vec<u64> {
        let mut taken = Vec::new();
        while let Next::Delivery(delivery) = self.session.next_delivery(self.now, consumer) {
            taken.push(delivery.offset.0);
        }
        taken
    }
}

fn delivery(offset: u64, content_bytes: u32) -> client::Delivery {
    client::Delivery {
        offset: Offset(offset),
        message: Id(offset),
        from: name("alice"),
        producer: Id(1),
        sequence: Sequence(offset),
        timestamp: restante_proto::Timestamp(0),
        redelivered: false,
        content_bytes,
        topic: None,
        receipt: None,
        ttl_ms: None,
        priority: 0,
        history: None,
    }
}

/// Decodes a frame, and a `SendBatch` as the commands that it stands for.
fn read_all(frame: &Frame) -> Vec<Sent> {
    if frame.kind == command::KIND
        && let (run @ Command::SendBatch { producer, confirmed, .. }, contents) =
            restante_state::check_command(frame.kind, &frame.payload).unwrap()
    {
        let single = |SingleSend { sequence, to, options, content }| {
            let command = match to {
                sharing::Target::Client(to) if options == Default::default() => {
                    Command::Send { producer, sequence, confirmed, to }
                }
                to => Command::SendWithOptions { producer, sequence, confirmed, to, options },
            };
            read(&Frame { kind: command::KIND, payload: [&frame::encode(&command)[..], content].concat().into() })
        };
        return run.single_sends(contents).into_iter().map(single).collect();
    }
    vec![read(frame)]
}

fn read(frame: &Frame) -> Sent {
    match frame.kind {
        command::KIND => {
            let (command, content) = Command::decode(&frame.payload).unwrap();
            restante_state::check_command(frame.kind, &frame.payload).unwrap();
            assert!(frame.payload.len() - content.len() <= limits::COMMAND_HEADER_BYTES_MAX);
            match command {
                Command::Send { producer, sequence, confirmed, to } => Sent::Send {
                    producer: producer.0,
                    sequence: sequence.0,
                    confirmed: confirmed.0,
                    to: to.to_owned(),
                    content,
                },
                Command::Ack { request_id: Some(request_id), .. } => Sent::Other { request_id, what: "Barrier" },
                Command::Ack { epoch, up_to, ranges, .. } => {
                    assert!(ranges.len() <= limits::ACK_RANGES_MAX);
                    Sent::Ack { epoch: epoch.0, up_to: up_to.0, ranges: ranges.len() }
                }
                Command::Confirm { producer, confirmed } => {
                    Sent::Confirm { producer: producer.0, confirmed: confirmed.0 }
                }
                Command::Attach(Attach {
                    request_id,
                    connection,
                    resumes,
                    source: ConsumerSource::Queue { .. },
                    ..
                }) => Sent::Consume { request_id, connection, resumes },
                Command::Attach(Attach { request_id, expected, resumes, .. }) => {
                    Sent::Attach { request_id, expected: expected.0, resumes }
                }
                Command::Detach { request_id, epoch, delivered, .. } => {
                    Sent::Detach { request_id, epoch: epoch.0, delivered }
                }
                Command::SendWithOptions { producer, sequence, options, .. } => {
                    Sent::SendWithOptions { producer: producer.0, sequence: sequence.0, receipt: options.receipt }
                }
                Command::CollectReceipts { producer, up_to } => Sent::Collect { producer: producer.0, up_to },
                Command::Operate { request_id, operation: Operation::Register { .. } } => {
                    Sent::Other { request_id, what: "Register" }
                }
                Command::Operate { request_id, operation: Operation::Deregister { .. } } => {
                    Sent::Other { request_id, what: "Deregister" }
                }
                Command::Operate { request_id, operation: Operation::OpenProducer { .. } } => {
                    Sent::Other { request_id, what: "OpenProducer" }
                }
                Command::Operate { request_id, operation: Operation::CloseProducer { .. } } => {
                    Sent::Other { request_id, what: "CloseProducer" }
                }
                Command::Operate { request_id, .. } => Sent::Other { request_id, what: "Operate" },
                Command::Settle { request_id, consumer, started, settlements, prefetch } => {
                    let ranges = settlements.into_iter().map(|(tags, how)| (tags.first.0, tags.last.0, how)).collect();
                    Sent::Settle {
                        request_id,
                        consumer,
                        started: started.0,
                        ranges,
                        prefetch: prefetch.map(|change| change.prefetch),
                    }
                }
                Command::SendBatch { .. } => unreachable!("`read_all` decodes runs"),
                Command::Join { .. }
                | Command::UpdateSession { .. }
                | Command::DeclareFeatureLevel { .. }
                | Command::DeclareZone { .. }
                | Command::DeclareKey(_)
                | Command::RaiseFeatureLevel { .. }
                | Command::Tick
                | Command::AdvanceSchedule(_)
                | Command::TierMessages { .. }
                | Command::ActAs(_)
                | Command::DenySends { .. }
                | Command::Receive { .. }
                | Command::ConsumerLost { .. }
                | Command::ReassignClients { .. } => {
                    panic!("no client sends {command:?}")
                }
            }
        }
        REQUEST_KIND => match frame::take::<Request>(&frame.payload).unwrap().0 {
            Request::Hello { cluster, .. } => Sent::Hello(cluster),
            Request::Ping(_) => Sent::Ping,
            Request::Status { request_id, .. } => Sent::Other { request_id, what: "Status" },
            Request::ChangeMembership { request_id, .. } => Sent::Other { request_id, what: "ChangeMembership" },
            Request::TransferLeadership { request_id, .. } => Sent::Other { request_id, what: "TransferLeadership" },
            Request::Backup { request_id } => Sent::Other { request_id, what: "Backup" },
            Request::ReadBackup { request_id, .. } => Sent::Other { request_id, what: "ReadBackup" },
            Request::Flush => Sent::Flush,
            Request::Query { request_id, wait_ms, .. } => Sent::Query { request_id, wait_ms },
            Request::SetPassword { request_id, .. } => Sent::Other { request_id, what: "SetPassword" },
            Request::CreateToken { request_id, .. } => Sent::Other { request_id, what: "CreateToken" },
            Request::Cluster { request_id, .. } => Sent::Other { request_id, what: "Cluster" },
            Request::Goodbye => Sent::Goodbye,
        },
        kind => panic!("a frame of kind {kind}"),
    }
}

/// The sequence numbers of the sends in `sent`.
fn sequences(sent: &[Sent]) -> Vec<u64> {
    let sequence = |sent: &Sent| if let Sent::Send { sequence, .. } = sent { Some(*sequence) } else { None };
    sent.iter().filter_map(sequence).collect()
}
