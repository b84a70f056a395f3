//! Drives the client session against a server that sends arbitrary replies at arbitrary times.
//!
//! The session must not panic or spin. Every request completes exactly once, no publish ack is invented, sends go out
//! in order, and no message is delivered twice.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use arbitrary::{Arbitrary, Unstructured};
use bytes::BytesMut;
use restante_proto::limits;
use restante_proto::queue::Nack;
use restante_proto::request::command::{self, Command};
use restante_proto::request::operation::{MembershipChange, Operation};
use restante_proto::request::query::Query;
use restante_proto::wire::client::{REPLY_KIND, REQUEST_KIND, Reply, Request, SendFailure, StatusDetail};
use restante_proto::wire::frame::{self, Frame};
use restante_proto::{CLIENT_MAGIC, ClusterId, Offset, RequestId, SendOutcome};

use super::replies::{ArbitraryReply, address, id, name};
use restante_client::session::{AdminRequest, ClientSession, LeaseId, Next, NextJob, Output, Response, SendAttempt};
use restante_client::{ClientSettings, ConsumeOptions, Message};

const STEPS_MAX: usize = 400;
const PREFETCH: u32 = 3;

#[derive(Debug, Arbitrary)]
enum Step {
    Advance(u16),
    Connected,
    Disconnected,
    /// Connects and completes the handshake.
    Up,
    Transmit,
    Start,
    OpenProducer {
        name: u8,
    },
    CloseProducer(u8),
    /// A batch of up to four messages if `producer` is 128 or more.
    Send {
        producer: u8,
        bytes: u8,
    },
    Attach {
        name: u8,
    },
    Detach(u8),
    Take(u8),
    Ack(u8, u8),
    AckOne(u8, u8),
    Flush(u8),
    Register {
        name: u8,
    },
    Deregister {
        name: u8,
        exactly: Option<u8>,
    },
    ListClients,
    Status,
    Operate(u8),
    Consume(u8),
    TakeJob(u8),
    /// Acks, nacks or extends a job.
    Settle(u8, u8),
    Close,
    Reply(ArbitraryReply),
    /// A reply frame with a raw payload.
    Bytes(Vec<u8>),
    Frame {
        kind: u8,
        payload: Vec<u8>,
    },
}

/// The session under test and the state needed to check it.
struct Run {
    session: ClientSession,
    now: Duration,
    /// The session requested a connection that is not established yet.
    connect_requested: bool,
    next_token: usize,
    /// Tokens of requests and sends that have not completed.
    waiting: BTreeSet<usize>,
    producers: Vec<usize>,
    consumers: Vec<usize>,
    /// The jobs that were taken and are not settled yet.
    jobs: Vec<LeaseId>,
    request_ids: Vec<RequestId>,
    /// The (sequence, offset) pairs that the server acked, across all producers.
    acked_by_server: BTreeSet<(u64, u64)>,
    /// The (producer, sequence) pairs that got a final response and need no resend.
    settled: BTreeSet<(u64, u64)>,
    /// The last sequence sent by each producer on this connection.
    last_sent: BTreeMap<u64, u64>,
    /// The last offset delivered by each consumer.
    last_delivered: BTreeMap<usize, u64>,
    expects_magic: bool,
}

/// Decodes `data` as a series of events and applies them to a session.
pub fn session(data: &[u8]) {
    let mut input = Unstructured::new(data);
    let mut settings = ClientSettings::new(["0:1", "1:1", "2:1"]);
    settings.max_in_flight = 5;
    settings.max_pending_bytes = 4000;
    let mut run = Run {
        session: ClientSession::new(settings, [3; 32]),
        now: Duration::ZERO,
        connect_requested: false,
        next_token: 0,
        waiting: BTreeSet::new(),
        producers: Vec::new(),
        consumers: Vec::new(),
        jobs: Vec::new(),
        request_ids: Vec::new(),
        acked_by_server: BTreeSet::new(),
        settled: BTreeSet::new(),
        last_sent: BTreeMap::new(),
        last_delivered: BTreeMap::new(),
        expects_magic: false,
    };
    run.tick();
    for _ in 0..STEPS_MAX {
        if input.is_empty() {
            break;
        }
        let Ok(step) = input.arbitrary::<Step>() else { break };
        run.step(step);
        run.outputs();
    }
    run.session.close(run.now);
    for _ in 0..3 {
        run.now += Duration::from_secs(60);
        run.tick();
    }
    assert!(run.waiting.is_empty(), "requests {:?} never completed", run.waiting);
}

impl Run {
    fn token(&mut self) -> usize {
        self.next_token += 1;
        self.waiting.insert(self.next_token);
        self.next_token
    }

    /// Ticks until nothing is due.
    fn tick(&mut self) {
        for _ in 0..100 {
            self.session.tick(self.now);
            self.outputs();
            if self.session.next_tick().is_none_or(|next| next > self.now) {
                return;
            }
        }
        panic!("the session spins: at {:?} its next tick is still {:?}", self.now, self.session.next_tick());
    }

    fn outputs(&mut self) {
        while let Some(output) = self.session.poll_output() {
            match output {
                Output::Connect { .. } => self.connect_requested = true,
                Output::Disconnect | Output::MoveToBackground(_) => self.connect_requested = false,
                Output::Response { token, result } => {
                    assert!(self.waiting.remove(&token), "duplicate or unsolicited response");
                    match result {
                        Ok(Response::ProducerOpened(key)) => self.producers.push(key),
                        Ok(Response::Batch(outcomes)) => {
                            for ack in outcomes.iter().flatten() {
                                let was_acked = self.acked_by_server.contains(&(ack.sequence.0, ack.offset.0));
                                assert!(was_acked, "the server never sent {ack:?}");
                            }
                        }
                        Ok(Response::ConsumerAttached(key)) => {
                            self.last_delivered.remove(&key);
                            self.consumers.push(key);
                        }
                        _ => {}
                    }
                }
                Output::PublishAck { token, sequence, result } => {
                    if let Some(token) = token {
                        assert!(self.waiting.remove(&token), "duplicate or unsolicited publish ack");
                    }
                    if let Ok(ack) = result {
                        let was_acked = self.acked_by_server.contains(&(sequence.0, ack.offset.0));
                        assert!(was_acked, "the server never acked sequence {sequence} at offset {}", ack.offset);
                    }
                }
                Output::DeliveryReceipt { token, .. } => {
                    assert!(self.waiting.remove(&token), "duplicate or unsolicited delivery receipt");
                }
                Output::Attached(_)
                | Output::FetchToken
                | Output::Resume(_)
                | Output::Cancel(_)
                | Output::Capacity(_)
                | Output::Arrived(_)
                | Output::Acked { .. } => {}
                Output::Finish => {}
            }
        }
    }

    fn connect(&mut self) {
        if std::mem::take(&mut self.connect_requested) {
            self.session.connected(self.now);
            self.last_sent.clear();
            self.expects_magic = true;
        }
    }

    fn step(&mut self, step: Step) {
        let now = self.now;
        let pick = |keys: &[usize], n: u8| keys.get(usize::from(n) % keys.len().max(1)).copied();
        match step {
            Step::Advance(millis) => {
                self.now += Duration::from_millis(u64::from(millis));
                self.tick();
            }
            Step::Connected => self.connect(),
            Step::Disconnected => {
                self.connect_requested = false;
                self.session.disconnected(now, "gone");
            }
            Step::Up => {
                // Skip the reconnect backoff.
                if let Some(next) = self.session.next_tick().filter(|_| !self.connect_requested) {
                    self.now = self.now.max(next);
                    self.tick();
                }
                self.connect();
                self.transmit();
                let servers = vec![address(0), address(1), address(2)];
                self.reply(
                    &Reply::Welcome {
                        versions: restante_proto::CLIENT_VERSIONS,
                        cluster: Some(ClusterId(7)),
                        server: name(0),
                        servers,
                        related: Box::default(),
                    },
                    &[],
                );
            }
            Step::Transmit => self.transmit(),
            Step::Start => {
                let token = self.token();
                self.session.start(now, token);
            }
            Step::OpenProducer { name: n } => {
                let token = self.token();
                self.session.open_producer(now, &name(n), token);
            }
            Step::CloseProducer(n) => {
                if let Some(key) = pick(&self.producers, n) {
                    self.producers.retain(|known| *known != key);
                    let token = self.token();
                    self.session.close_producer(now, key, Some(token));
                }
            }
            Step::Send { producer, bytes } => {
                let Some(key) = pick(&self.producers, producer) else { return };
                let token = self.token();
                let message = Message::from("x".repeat(bytes.into()));
                if let count @ 1.. = usize::from(producer / 32).saturating_sub(3) {
                    if self.session.send_batch(now, key, name(bytes), &vec![message; count], token).is_err() {
                        self.waiting.remove(&token);
                    }
                    return;
                }
                match self.session.send(now, key, &name(bytes), &message, token) {
                    SendAttempt::Sent(_) => {}
                    SendAttempt::InFlightLimit | SendAttempt::BufferFull | SendAttempt::Failed(_) => {
                        self.waiting.remove(&token);
                    }
                }
            }
            Step::Attach { name: n } => {
                let token = self.token();
                self.session.attach(now, &name(n), PREFETCH, token);
            }
            Step::Detach(n) => {
                if let Some(key) = pick(&self.consumers, n) {
                    self.consumers.retain(|known| *known != key);
                    let token = self.token();
                    self.session.detach(key, Some(token));
                }
            }
            Step::Take(n) => {
                let Some(key) = pick(&self.consumers, n) else { return };
                let mut taken = 0;
                while let Next::Delivery(delivery) = self.session.next_delivery(now, key) {
                    taken += 1;
                    let before = self.last_delivered.insert(key, delivery.offset.0);
                    assert!(before.is_none_or(|before| before < delivery.offset.0), "message delivered twice");
                }
                assert!(taken <= PREFETCH, "{taken} deliveries exceed the prefetch");
            }
            Step::Ack(n, offset) => {
                if let Some(key) = pick(&self.consumers, n) {
                    self.session.ack_up_to(key, Offset(offset.into()));
                }
            }
            Step::AckOne(n, offset) => {
                if let Some(key) = pick(&self.consumers, n) {
                    self.session.ack_one(key, Offset(offset.into()));
                }
            }
            Step::Flush(n) => {
                if let Some(key) = pick(&self.consumers, n) {
                    let token = self.token();
                    self.session.flush(now, key, token);
                }
            }
            Step::Register { name: n } => {
                let token = self.token();
                self.session.register(now, &name(n), token);
            }
            Step::Deregister { name: n, exactly } => {
                let token = self.token();
                self.session.operate(
                    now,
                    Operation::Deregister { name: name(n), registration: exactly.map(id) },
                    token,
                );
            }
            Step::ListClients => {
                let token = self.token();
                self.session.query(now, Query::Clients { after: None, limit: 10 }, Duration::ZERO, token);
            }
            Step::Status => {
                let token = self.token();
                self.session.status(now, StatusDetail::default(), token);
            }
            Step::Operate(n) => {
                let token = self.token();
                match n % 3 {
                    0 => self.session.operate(now, Operation::ReadClock, token),
                    1 => self.session.operate(
                        now,
                        Operation::Membership(MembershipChange::RemoveServer { server: name(n / 3), force: n > 99 }),
                        token,
                    ),
                    _ => self.session.admin_request(now, AdminRequest::Transfer(name(n / 3)), token),
                }
            }
            Step::Consume(n) => {
                let token = self.token();
                self.session.consume_queue(now, &name(n), &ConsumeOptions::default().prefetch(PREFETCH), token);
            }
            Step::TakeJob(n) => {
                let Some(key) = pick(&self.consumers, n) else { return };
                if let NextJob::Job(lease, _) = self.session.next_job(now, key) {
                    self.jobs.push(lease);
                }
            }
            Step::Settle(n, how) if !self.jobs.is_empty() => {
                let index = usize::from(n) % self.jobs.len();
                let token = self.token();
                match how % 3 {
                    0 => self.session.extend_lease(now, self.jobs[index], how.into(), token),
                    how => self.session.settle_lease(
                        self.jobs.remove(index),
                        (how == 1).then_some(Nack::Release),
                        Some(token),
                    ),
                }
            }
            Step::Settle(..) => {}
            Step::Close => self.session.close(now),
            Step::Reply(generated) => {
                let (reply, contents) = generated.reply(&self.request_ids, &self.settled);
                self.reply(&reply, &contents);
            }
            Step::Bytes(payload) => self.frame(&Frame { kind: REPLY_KIND, payload: payload.into() }),
            Step::Frame { kind, payload } => self.frame(&Frame { kind, payload: payload.into() }),
        }
    }

    fn reply(&mut self, reply: &Reply, contents: &[u8]) {
        let mut buffer = BytesMut::new();
        frame::put(&mut buffer, REPLY_KIND, reply, contents);
        let frame = frame::split(&mut buffer, limits::CLIENT_FRAME_BYTES_MAX).expect("a frame").expect("a frame");
        self.frame(&frame);
    }

    fn frame(&mut self, frame: &Frame) {
        if let (REPLY_KIND, Ok((reply, _))) = (frame.kind, frame::decode::<Reply>(&frame.payload)) {
            match reply {
                Reply::PublishAcks { producer, first, outcomes } => {
                    // A run may claim billions of outcomes, far more than the steps can send.
                    for (sequence, outcome) in
                        (first.0..=4 * STEPS_MAX as u64).zip(outcomes.iter().flat_map(|run| run.iter()))
                    {
                        self.settled.insert((producer.0, sequence));
                        if let SendOutcome::Accepted(offset) = outcome.outcome {
                            self.acked_by_server.insert((sequence, offset.0));
                        }
                    }
                }
                Reply::SendFailed {
                    producer,
                    sequence,
                    reason: SendFailure::ContentMismatch | SendFailure::AlreadyConfirmed,
                } => drop(self.settled.insert((producer.0, sequence.0))),
                _ => {}
            }
        }
        self.session.received(self.now, frame);
    }

    /// Drains the session's output and checks that it is well-formed.
    fn transmit(&mut self) {
        let mut out = BytesMut::new();
        loop {
            let before = out.len();
            let mut more = BytesMut::new();
            self.session.transmit(self.now, &mut more);
            out.extend_from_slice(&more);
            if out.len() == before {
                break;
            }
            assert!(out.len() < 1 << 20, "unbounded output");
        }
        if out.starts_with(&CLIENT_MAGIC) {
            assert!(std::mem::take(&mut self.expects_magic), "protocol magic sent twice");
            drop(out.split_to(CLIENT_MAGIC.len()));
        }
        while let Some(frame) = frame::split(&mut out, limits::CLIENT_FRAME_BYTES_MAX).expect("well-formed frames") {
            match frame.kind {
                command::KIND => self.check_command(&frame),
                REQUEST_KIND => self.check_request(frame::decode::<Request>(&frame.payload).expect("a request").0),
                kind => panic!("unexpected frame kind {kind}"),
            }
        }
        assert!(out.is_empty(), "incomplete frame");
    }

    fn check_command(&mut self, frame: &Frame) {
        let (command, _) = restante_state::check_command(command::KIND, &frame.payload).expect("a good command");
        self.request_ids.extend(command.request_id());
        match command {
            Command::Send { producer, sequence, .. } | Command::SendBatch { producer, sequence, .. } => {
                let end = sequence.0 + u64::from(command.id_count()) - 1;
                let last = self.last_sent.insert(producer.0, end).unwrap_or(0);
                let missing = (last + 1..sequence.0).find(|between| !self.settled.contains(&(producer.0, *between)));
                assert_eq!(missing, None, "sequence {sequence} of producer {producer} was sent out of order");
            }
            Command::Join { .. }
            | Command::UpdateSession { .. }
            | Command::DeclareFeatureLevel { .. }
            | Command::DeclareZone { .. }
            | Command::DeclareKey(_)
            | Command::RaiseFeatureLevel { .. }
            | Command::Tick
            | Command::AdvanceSchedule(_)
            | Command::TierMessages { .. }
            | Command::ConsumerLost { .. }
            | Command::Receive { .. }
            | Command::ReassignClients { .. } => panic!("no client sends {command:?}"),
            _ => {}
        }
    }

    fn check_request(&mut self, request: Request) {
        match request {
            Request::Status { request_id, .. }
            | Request::Cluster { request_id, .. }
            | Request::ChangeMembership { request_id, .. }
            | Request::TransferLeadership { request_id, .. }
            | Request::Backup { request_id }
            | Request::Query { request_id, .. }
            | Request::SetPassword { request_id, .. }
            | Request::CreateToken { request_id, .. }
            | Request::ReadBackup { request_id, .. } => self.request_ids.push(request_id),
            Request::Hello { .. } | Request::Ping(_) | Request::Flush | Request::Goodbye => {}
        }
    }
}
