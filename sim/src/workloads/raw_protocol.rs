//! Raw producer workload: speaks the native protocol without the client library. Each send is repeated with the same
//! sequence on several servers, even after a response, so every server has to deduplicate it. Runs are repeated
//! with other boundaries, so that copies overlap.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use rand::{Rng, RngExt};
use restante_proto::client::{Reply, SendFailure};
use restante_proto::command::{Command, encode_content};
use restante_proto::limits::RUN_BYTES_MAX;
use restante_proto::operation::Outcome;
use restante_proto::sharing::Target;
use restante_proto::{ErrorCode, Id, ProducerId, SendOutcome, SendRejection, Sequence, samples};
use restante_runtime as runtime;

use super::client::{IdleTracker, Profile, SERVICE_STAGES, chance, sleep_in_faults};
use super::raw_connection::RawConnection;
use crate::history::{Observation, RejectReason, SendKey};
use crate::scenario::{ClientContext, Stage};

/// Timeout for connecting and for each response.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(1500);
/// Delay before trying the next server.
const RETRY_INTERVAL: Duration = Duration::from_millis(40);
/// Number of sends during the fault stage.
const SEND_COUNT: usize = 40;
/// Maximum number of messages in a run.
const RUN_MESSAGES_MAX: usize = 8;

pub(super) async fn run(mut ctx: ClientContext, profile: Arc<Profile>, idle: Arc<IdleTracker>) -> Result<(), String> {
    let stages = ctx.stages.clone();
    let next_server = ctx.rng.random_range(0..ctx.plan.servers.len());
    let mut workload = RawProducer { ctx, profile, producer: None, connection: None, next_server };
    let mut sent = 0;
    while sent < SEND_COUNT {
        let pause = Duration::from_millis(workload.ctx.rng.random_range(0..300));
        sleep_in_faults(&stages, pause).await;
        if stages.have_reached(Stage::Core) {
            break;
        }
        if chance(&mut workload.ctx.rng, workload.ctx.plan.mix.batches) {
            let limit = workload.ctx.plan.mix.max_in_flight.min(RUN_MESSAGES_MAX as u64) as usize;
            let count = workload.ctx.rng.random_range(2..=limit);
            workload.send_run(count).await;
            sent += count;
        } else {
            workload.send().await;
            sent += 1;
        }
    }
    for (healing, service) in SERVICE_STAGES {
        idle.wait_for_service(&stages, healing, service).await;
        if stages.current() == service {
            workload.send().await;
        }
        idle.mark_idle(service);
    }
    Ok(())
}

/// An open producer and its progress.
#[derive(Debug, Clone, Copy)]
struct OpenProducer {
    id: ProducerId,
    /// The producer's id in the journal.
    journal_id: u64,
    /// The last sequence that has an outcome.
    last: u64,
    /// The last sequence whose publish ack was confirmed to the cluster.
    confirmed: u64,
}

struct RawProducer {
    ctx: ClientContext,
    profile: Arc<Profile>,
    producer: Option<OpenProducer>,
    connection: Option<RawConnection>,
    /// Round-robin index of the next server to connect to.
    next_server: usize,
}

/// A server's response to one send.
enum SendResult {
    Outcome(SendOutcome),
    Failed(SendFailure),
}

impl RawProducer {
    /// Sends the next sequence until there is a response, then repeats it up to twice.
    async fn send(&mut self) {
        let producer = self.open().await;
        let clients = self.ctx.plan.inbox_names();
        let to = clients[self.ctx.rng.random_range(0..clients.len())].clone();
        let sequence = producer.last + 1;
        let send = SendKey { sender: self.ctx.process.client.clone(), producer: producer.journal_id, sequence };
        let (payload, digest) = send.payload(self.ctx.rng.random_range(self.ctx.plan.payload.clone()) as usize);
        let content = encode_content(&Vec::new(), &payload);
        self.write(Observation::Invoked { send: send.clone(), to: to.clone(), digest });
        // Earlier publish acks are only sometimes confirmed. Until they are, a repeated sequence must get the same
        // outcome.
        let mut confirmed = if self.ctx.rng.random_bool(0.5) { producer.last } else { producer.confirmed };
        let mut answers = 0;
        let wanted = 1 + self.ctx.rng.random_range(0..=2);
        let mut first = true;
        // Counts the copies sent beyond `max_in_flight`. Each is answered with `WindowFull` once, possibly while a
        // later copy is awaited.
        let mut too_early = 0;
        while answers < wanted {
            if !std::mem::take(&mut first) {
                self.write(Observation::Resent { send: send.clone() });
            }
            too_early += u32::from(producer.last - confirmed >= self.ctx.plan.mix.max_in_flight);
            let answer = self.send_once(producer.id, sequence, confirmed, &to, &content).await;
            match answer {
                // Retry on the next server, which may or may not have seen this send.
                None => {
                    self.connection = None;
                    runtime::sleep(RETRY_INTERVAL).await;
                    continue;
                }
                Some(SendResult::Outcome(outcome)) => self.write_outcome(send.clone(), outcome),
                Some(SendResult::Failed(SendFailure::ProducerClosed)) => {
                    // An earlier copy may have been applied before the producer was closed.
                    if answers == 0 {
                        self.write(Observation::Unknown { send: send.clone() });
                    }
                    self.producer = None;
                    return;
                }
                Some(SendResult::Failed(SendFailure::TooManyInFlight { .. })) if too_early > 0 => {
                    too_early -= 1;
                    confirmed = producer.last;
                    continue;
                }
                Some(SendResult::Failed(failure)) => {
                    let why = RejectReason::Other(format!("{failure} (sequence {sequence}, confirmed {confirmed})"));
                    self.write(Observation::Rejected { send, reason: why });
                    self.producer = None;
                    return;
                }
            }
            answers += 1;
            if self.ctx.rng.random_bool(0.8) {
                self.connection = None;
            }
        }
        self.producer = Some(OpenProducer { last: sequence, confirmed, ..producer });
        self.send_conflicting(producer, sequence, &to, &send, too_early).await;
    }

    /// Sends the next `count` sequences to one inbox as overlapping runs, until each has an outcome and for up to two
    /// more responses.
    async fn send_run(&mut self, count: usize) {
        let producer = self.open().await;
        let clients = self.ctx.plan.inbox_names();
        let to = clients[self.ctx.rng.random_range(0..clients.len())].clone();
        let sender = self.ctx.process.client.clone();
        let sequence = |index: usize| producer.last + 1 + index as u64;
        let key = |index| SendKey { sender: sender.clone(), producer: producer.journal_id, sequence: sequence(index) };
        // The contents of the messages that were sent at least once. The first `answered` of them have an outcome.
        let (mut contents, mut answered) = (Vec::<Bytes>::new(), 0);
        let mut repeats = self.ctx.rng.random_range(0..=2);
        while answered < count || repeats > 0 {
            // A copy leaves no gap, and includes every message that is waiting for its outcome.
            let start = self.ctx.rng.random_range(0..=answered.min(count - 1));
            let shortest = if answered < count { contents.len().max(answered + 1) } else { start + 1 };
            let end = self.ctx.rng.random_range(shortest..=count);
            for index in start..end {
                if index < contents.len() {
                    self.write(Observation::Resent { send: key(index) });
                    continue;
                }
                let bytes = self.ctx.rng.random_range(self.ctx.plan.payload.clone()) as usize;
                let (payload, digest) = key(index).payload(bytes.min(RUN_BYTES_MAX / RUN_MESSAGES_MAX / 2));
                contents.push(encode_content(&Vec::new(), &payload));
                self.write(Observation::Invoked { send: key(index), to: to.clone(), digest });
            }
            let (outcomes, result) = self.send_run_once(producer, sequence(start), &to, &contents[start..end]).await;
            repeats -= u32::from(answered == count && result.is_some());
            for index in start..end {
                let Some(outcome) = outcomes.get(&sequence(index)) else { break };
                self.write_outcome(key(index), *outcome);
                answered = answered.max(index + 1);
            }
            match result {
                Some(Ok(())) if self.ctx.rng.random_bool(0.5) => {}
                Some(Ok(())) => self.connection = None,
                None => {
                    self.connection = None;
                    runtime::sleep(RETRY_INTERVAL).await;
                }
                Some(Err(failure)) => {
                    if failure != SendFailure::ProducerClosed {
                        let reason = RejectReason::Other(format!("{failure} (a run of {} messages)", end - start));
                        self.write(Observation::Rejected { send: key(start), reason });
                    }
                    (answered..contents.len()).for_each(|index| self.write(Observation::Unknown { send: key(index) }));
                    self.producer = None;
                    return;
                }
            }
        }
        self.producer = Some(OpenProducer { last: sequence(count - 1), confirmed: producer.last, ..producer });
    }

    /// Sends one run. Returns the outcomes that arrived, by sequence, and whether all did. The latter is `None` if the
    /// run should be retried on another server.
    async fn send_run_once(
        &mut self,
        producer: OpenProducer,
        sequence: u64,
        to: &str,
        contents: &[Bytes],
    ) -> (BTreeMap<u64, SendOutcome>, Option<Result<(), SendFailure>>) {
        let (mut frame, mut received) = (BytesMut::new(), BTreeMap::new());
        let sequences = sequence..sequence + contents.len() as u64;
        let (confirmed, sizes) = (Sequence(producer.last), contents.iter().map(|one| one.len() as u32).collect());
        let to = Target::Client(to);
        Command::SendBatch { producer: producer.id, sequence: Sequence(sequence), confirmed, to, sizes }
            .put(&mut frame, &contents.concat());
        let result = self.call::<_>(frame, |reply| match reply {
            Reply::PublishAcks { producer: of, first, outcomes } if *of == producer.id => {
                received.extend((first.0..).zip(outcomes.iter().flat_map(|run| run.iter())));
                sequences.clone().all(|sequence| received.contains_key(&sequence)).then_some(Ok(()))
            }
            Reply::SendFailed { producer: of, sequence, reason }
                if *of == producer.id && sequences.contains(&sequence.0) =>
            {
                Some(Err(reason.clone()))
            }
            _ => None,
        });
        let result = result.await.filter(|result| !matches!(result, Err(SendFailure::Unavailable(_))));
        (received, result)
    }

    fn write_outcome(&self, send: SendKey, outcome: SendOutcome) {
        let reason = match outcome {
            SendOutcome::Accepted(offset) => return self.write(Observation::Accepted { send, offset: offset.0 }),
            SendOutcome::Rejected(SendRejection::NoSuchClient) => RejectReason::NoSuchClient,
            SendOutcome::Rejected(SendRejection::InboxFull) => RejectReason::InboxFull,
            other => RejectReason::Other(format!("unexpected outcome of a plain send: {other:?}")),
        };
        self.write(Observation::Rejected { send, reason });
    }

    /// Sometimes sends a different payload under a sequence that is already used. The cluster must treat it neither as
    /// a new message nor as a retry.
    async fn send_conflicting(
        &mut self,
        producer: OpenProducer,
        sequence: u64,
        to: &str,
        send: &SendKey,
        too_early: u32,
    ) {
        if !self.ctx.rng.random_bool(0.3) {
            return;
        }
        let content = encode_content(&Vec::new(), b"a different payload under a reused sequence");
        let mut frame = BytesMut::new();
        Command::Send { producer: producer.id, sequence: Sequence(sequence), confirmed: Sequence(0), to }
            .put(&mut frame, &content);
        // Only failures are matched, because a publish ack for this sequence may belong to an earlier copy. If the
        // cluster accepted this payload, the checkers would see a delivery that was never sent.
        let failure = self.call::<_>(frame, |reply| match reply {
            Reply::SendFailed { producer: of, sequence: n, reason } if *of == producer.id && n.0 == sequence => {
                Some(reason.clone())
            }
            _ => None,
        });
        match failure.await {
            None | Some(SendFailure::ContentMismatch | SendFailure::AlreadyConfirmed | SendFailure::Unavailable(_)) => {
            }
            // This failure belongs to an earlier copy.
            Some(SendFailure::TooManyInFlight { .. }) if too_early > 0 => {}
            Some(SendFailure::ProducerClosed) => self.producer = None,
            Some(other) => {
                let why = RejectReason::Other(format!(
                    "unexpected response to a different payload under the same sequence: {other}"
                ));
                self.write(Observation::Rejected { send: send.clone(), reason: why });
            }
        }
    }

    /// Returns the open producer, opening one if necessary.
    async fn open(&mut self) -> OpenProducer {
        if let Some(producer) = self.producer {
            return producer;
        }
        let request_id = u128::from(self.ctx.rng.next_u64()) << 64 | u128::from(self.ctx.rng.next_u64());
        loop {
            let name = self.profile.name.clone();
            let mut frame = BytesMut::new();
            samples::open_producer(request_id, &name).put(&mut frame, &[]);
            let opened = self.call::<_>(frame, |reply| match reply {
                Reply::Operated { request_id: of, outcome: Outcome::ProducerOpened { producer, .. } }
                    if *of == request_id =>
                {
                    Some(Ok(*producer))
                }
                Reply::Rejected { request_id: Some(of), error_code } if *of == request_id => {
                    Some(Err(error_code.clone()))
                }
                _ => None,
            });
            match opened.await {
                Some(Ok(id)) => {
                    let producer =
                        OpenProducer { id, journal_id: self.ctx.journal.next_producer(), last: 0, confirmed: 0 };
                    self.producer = Some(producer);
                    return producer;
                }
                // Another task of this client will register the name again.
                Some(Err(ErrorCode::NotRegistered)) => {}
                Some(Err(_)) | None => self.connection = None,
            }
            runtime::sleep(RETRY_INTERVAL).await;
        }
    }

    async fn send_once(
        &mut self,
        producer: Id,
        sequence: u64,
        confirmed: u64,
        to: &str,
        content: &[u8],
    ) -> Option<SendResult> {
        let mut frame = BytesMut::new();
        Command::Send { producer, sequence: Sequence(sequence), confirmed: Sequence(confirmed), to }
            .put(&mut frame, content);
        let answer = self.call::<_>(frame, |reply| match reply {
            Reply::PublishAcks { producer: of, first, outcomes } if *of == producer => {
                let index = sequence.checked_sub(first.0)?;
                outcomes.iter().flat_map(|run| run.iter()).nth(usize::try_from(index).ok()?).map(SendResult::Outcome)
            }
            Reply::SendFailed { producer: of, sequence: n, reason } if *of == producer && n.0 == sequence => {
                Some(SendResult::Failed(reason.clone()))
            }
            _ => None,
        });
        // `Unavailable` is temporary, so it is treated like no response and retried on another server.
        answer.await.filter(|answer| !matches!(answer, SendResult::Failed(SendFailure::Unavailable(_))))
    }

    /// Sends a frame to some server and waits for the matching reply. Returns `None` on a timeout or connection
    /// failure.
    async fn call<A>(&mut self, frame: BytesMut, mut answer: impl FnMut(&Reply) -> Option<A>) -> Option<A> {
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => {
                // Round-robin, because random choice could pick the same paused server until the liveness deadline
                // passes. Spares are included, because they may have replaced all initial servers.
                let servers = self.ctx.plan.server_hosts();
                let server = servers[self.next_server % servers.len()].clone();
                self.next_server += 1;
                let connect = RawConnection::connect(&self.ctx, &server);
                runtime::timeout(REQUEST_TIMEOUT, connect).await.ok()?.ok()?
            }
        };
        let answered = async {
            let mut frame = frame;
            connection.writer.send(&mut frame).await?;
            loop {
                let reply = connection.next().await?;
                if let Reply::Redirect { .. } | Reply::Rejected { request_id: None, .. } = reply {
                    return Err(io::ErrorKind::ConnectionAborted.into());
                }
                if let Some(answer) = answer(&reply) {
                    return Ok(answer);
                }
            }
        };
        let answered: io::Result<A> = runtime::timeout(REQUEST_TIMEOUT, answered).await.ok()?;
        let answered = answered.ok()?;
        self.connection = Some(connection);
        Some(answered)
    }

    fn write(&self, what: Observation) {
        self.ctx.journal.write(&self.ctx.process, what);
    }
}
