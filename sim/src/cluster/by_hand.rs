//! Raw producer workload: speaks the native protocol without the client library. Each send is repeated with the same
//! sequence on several servers, even after a response, so every server has to deduplicate it.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use rand::{Rng, RngExt};
use restante_proto::client::{Reply, SendFailure};
use restante_proto::command::{Command, encode_content};
use restante_proto::{ErrorCode, Id, ProducerId, SendOutcome, SendRejection, Sequence};
use restante_runtime as runtime;

use super::client::{LocalServer, Rest, SERVICES, sleep_in_faults};
use super::line::Line;
use crate::history::{RejectReason, ScenarioName, SendKey};
use crate::scenario::{ClientContext, Stage};

/// Timeout for connecting and for each response.
const TIMEOUT: Duration = Duration::from_millis(1500);
/// Delay before trying the next server.
const RESTART_DELAY: Duration = Duration::from_millis(40);
/// Number of sends during the fault stage.
const SENDS: u32 = 40;

pub(super) async fn run(mut seat: ClientContext, me: Arc<LocalServer>, rest: Arc<Rest>) -> Result<(), String> {
    let stages = seat.stages.clone();
    let turn = seat.random.random_range(0..seat.plan.servers.len());
    let mut hand = Hand { seat, me, stream: None, line: None, turn };
    for _ in 0..SENDS {
        let pause = Duration::from_millis(hand.seat.random.random_range(0..300));
        sleep_in_faults(&stages, pause).await;
        if stages.have_reached(Stage::Core) {
            break;
        }
        hand.send().await;
    }
    for (healing, service) in SERVICES {
        rest.until(&stages, healing, service).await;
        if stages.current() == service {
            hand.send().await;
        }
        rest.at(service);
    }
    Ok(())
}

/// An open producer and its progress.
#[derive(Debug, Clone, Copy)]
struct SeededRng {
    id: ProducerId,
    /// The producer's id in the journal.
    name: u64,
    /// The last sequence that has an outcome.
    last: u64,
    /// The last sequence whose publish ack was confirmed to the cluster.
    confirmed: u64,
}

struct Hand {
    seat: ClientContext,
    me: Arc<LocalServer>,
    stream: Option<SeededRng>,
    line: Option<Line>,
    /// Round-robin index of the next server to connect to.
    turn: usize,
}

/// A server's response to one send.
enum FetchResult {
    Outcome(SendOutcome),
    Failed(SendFailure),
}

impl Hand {
    /// Sends the next sequence until there is a response, then repeats it up to twice.
    async fn send(&mut self) {
        let stream = self.open().await;
        let clients = self.seat.plan.inbox_names();
        let to = clients[self.seat.random.random_range(0..clients.len())].clone();
        let number = stream.last + 1;
        let send = SendKey { sender: self.seat.process.client.clone(), stream: stream.name, number };
        let (body, digest) = send.body(self.seat.random.random_range(self.seat.plan.body.clone()) as usize);
        let content = encode_content(&Vec::new(), &body);
        self.write(ScenarioName::Invoked { send: send.clone(), to: to.clone(), digest });
        // Earlier publish acks are only sometimes confirmed. Until they are, a repeated sequence must get the same
        // outcome.
        let mut confirmed = if self.seat.random.random_bool(0.5) { stream.last } else { stream.confirmed };
        let mut answers = 0;
        let wanted = 1 + self.seat.random.random_range(0..=2);
        let mut first = true;
        // Counts the copies sent beyond `max_in_flight`. Each is answered with `WindowFull` once, possibly while a
        // later copy is awaited.
        let mut too_early = 0;
        while answers < wanted {
            if !std::mem::take(&mut first) {
                self.write(ScenarioName::Resent { send: send.clone() });
            }
            too_early += u32::from(stream.last - confirmed >= self.seat.plan.mix.window);
            let answer = self.ask(stream.id, number, confirmed, &to, &content).await;
            match answer {
                // Retry on the next server, which may or may not have seen this send.
                None => {
                    self.line = None;
                    runtime::sleep(RESTART_DELAY).await;
                    continue;
                }
                Some(FetchResult::Outcome(SendOutcome::Accepted(position))) => {
                    self.write(ScenarioName::Accepted { send: send.clone(), position: position.0 });
                }
                Some(FetchResult::Outcome(SendOutcome::Rejected(SendRejection::NoSuchClient))) => {
                    self.write(ScenarioName::Rejected { send: send.clone(), why: RejectReason::NoSuchClient });
                }
                Some(FetchResult::Outcome(SendOutcome::Rejected(SendRejection::InboxFull))) => {
                    self.write(ScenarioName::Rejected { send: send.clone(), why: RejectReason::InboxFull });
                }
                Some(FetchResult::Outcome(other)) => {
                    let why = RejectReason::Other(format!("unexpected outcome of a plain send: {other:?}"));
                    self.write(ScenarioName::Rejected { send: send.clone(), why });
                }
                Some(FetchResult::Failed(SendFailure::ProducerClosed)) => {
                    // An earlier copy may have been applied before the producer was closed.
                    if answers == 0 {
                        self.write(ScenarioName::Unknown { send: send.clone() });
                    }
                    self.stream = None;
                    return;
                }
                Some(FetchResult::Failed(SendFailure::TooManyInFlight { .. })) if too_early > 0 => {
                    too_early -= 1;
                    confirmed = stream.last;
                    continue;
                }
                Some(FetchResult::Failed(failure)) => {
                    let why = RejectReason::Other(format!("{failure} (sequence {number}, confirmed {confirmed})"));
                    self.write(ScenarioName::Rejected { send, why });
                    self.stream = None;
                    return;
                }
            }
            answers += 1;
            if self.seat.random.random_bool(0.8) {
                self.line = None;
            }
        }
        self.stream = Some(SeededRng { last: number, confirmed, ..stream });
        self.forge(stream, number, &to, &send, too_early).await;
    }

    /// Sometimes sends a different payload under a sequence that is already used. The cluster must treat it neither as
    /// a new message nor as a retry.
    async fn forge(&mut self, stream: SeededRng, number: u64, to: &str, send: &SendKey, too_early: u32) {
        if !self.seat.random.random_bool(0.3) {
            return;
        }
        let content = encode_content(&Vec::new(), b"a different payload under a reused sequence");
        let mut frame = BytesMut::new();
        Command::Send { stream: stream.id, number: Sequence(number), confirmed: Sequence(0), to }
            .put(&mut frame, &content);
        // Only failures are matched, because a publish ack for this sequence may belong to an earlier copy. If the
        // cluster accepted this payload, the checkers would see a delivery that was never sent.
        let failure = self.call::<_>(frame, |reply| match reply {
            Reply::SendFailed { stream: of, number: n, reason } if *of == stream.id && n.0 == number => {
                Some(reason.clone())
            }
            _ => None,
        });
        match failure.await {
            None | Some(SendFailure::ContentMismatch | SendFailure::AlreadyConfirmed | SendFailure::Unavailable(_)) => {
            }
            // This failure belongs to an earlier copy.
            Some(SendFailure::TooManyInFlight { .. }) if too_early > 0 => {}
            Some(SendFailure::ProducerClosed) => self.stream = None,
            Some(other) => {
                let why = RejectReason::Other(format!(
                    "unexpected response to a different payload under the same sequence: {other}"
                ));
                self.write(ScenarioName::Rejected { send: send.clone(), why });
            }
        }
    }

    /// Returns the open producer, opening one if necessary.
    async fn open(&mut self) -> SeededRng {
        if let Some(stream) = self.stream {
            return stream;
        }
        let nonce = u128::from(self.seat.random.next_u64()) << 64 | u128::from(self.seat.random.next_u64());
        loop {
            let name = self.me.name.clone();
            let mut frame = BytesMut::new();
            Command::OpenProducer { nonce, name: &name }.put(&mut frame, &[]);
            let opened = self.call::<_>(frame, |reply| match reply {
                Reply::ProducerOpened { nonce: of, stream, .. } if *of == nonce => Some(Ok(*stream)),
                Reply::Rejected { nonce: Some(of), refusal } if *of == nonce => Some(Err(refusal.clone())),
                _ => None,
            });
            match opened.await {
                Some(Ok(id)) => {
                    let stream = SeededRng { id, name: self.seat.journal.next_stream(), last: 0, confirmed: 0 };
                    self.stream = Some(stream);
                    return stream;
                }
                // Another task of this client will register the name again.
                Some(Err(ErrorCode::NotRegistered)) => {}
                Some(Err(_)) | None => self.line = None,
            }
            runtime::sleep(RESTART_DELAY).await;
        }
    }

    async fn ask(&mut self, stream: Id, number: u64, confirmed: u64, to: &str, content: &[u8]) -> Option<FetchResult> {
        let mut frame = BytesMut::new();
        Command::Send { stream, number: Sequence(number), confirmed: Sequence(confirmed), to }.put(&mut frame, content);
        let answer = self.call::<_>(frame, |reply| match reply {
            Reply::PendingAcks { stream: of, first, outcomes } if *of == stream => {
                let place = number.checked_sub(first.0)?;
                outcomes.get(usize::try_from(place).ok()?).map(|outcome| FetchResult::Outcome(*outcome))
            }
            Reply::SendFailed { stream: of, number: n, reason } if *of == stream && n.0 == number => {
                Some(FetchResult::Failed(reason.clone()))
            }
            _ => None,
        });
        // `Unavailable` is temporary, so it is treated like no response and retried on another server.
        answer.await.filter(|answer| !matches!(answer, FetchResult::Failed(SendFailure::Unavailable(_))))
    }

    /// Sends a frame to some server and waits for the matching reply. Returns `None` on a timeout or connection
    /// failure.
    async fn call<A>(&mut self, frame: BytesMut, answer: impl Fn(&Reply) -> Option<A>) -> Option<A> {
        let mut line = match self.line.take() {
            Some(line) => line,
            None => {
                // Round-robin, because random choice could pick the same paused server until the liveness deadline
                // passes.
                let servers = &self.seat.plan.servers;
                let server = servers[self.turn % servers.len()].clone();
                self.turn += 1;
                let connect = Line::connect(&self.seat, &server);
                runtime::timeout(TIMEOUT, connect).await.ok()?.ok()?
            }
        };
        let answered = async {
            let mut frame = frame;
            line.writer.send(&mut frame).await?;
            loop {
                let reply = line.next().await?;
                if let Reply::Redirect { .. } | Reply::Rejected { nonce: None, .. } = reply {
                    return Err(io::ErrorKind::ConnectionAborted.into());
                }
                if let Some(answer) = answer(&reply) {
                    return Ok(answer);
                }
            }
        };
        let answered: io::Result<A> = runtime::timeout(TIMEOUT, answered).await.ok()?;
        let answered = answered.ok()?;
        self.line = Some(line);
        Some(answered)
    }

    fn write(&self, what: ScenarioName) {
        self.seat.journal.write(&self.seat.process, what);
    }
}
