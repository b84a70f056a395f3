//! Serves one connection: moves bytes and events between the socket, the broker and the [`AmqpSession`].

use std::pin::pin;
use std::time::Duration;

use amq_protocol::protocol::{AMQPClass, connection};
use bytes::{Buf as _, Bytes, BytesMut};
use futures::stream::{FuturesUnordered, StreamExt as _};
use rand::RngExt as _;
use restante_broker::buffered::{Input, Output};
use restante_broker::metrics::amqp::Closed;
use restante_broker::metrics::limits::Limit;
use restante_broker::{BoundConnection, Broker, InputPermit, OutputPermits, Permit, SubmitError, Submitter, finish};
use restante_proto::routing::{RoutingAnswer, RoutingError, RoutingOutcome, RoutingQuery};
use restante_proto::{ErrorCode, Name};
use restante_runtime as runtime;
use restante_runtime::{BoxFuture, Connection, Instant, Probe};

use crate::codec::{self, Frame};
use crate::failure::{Code, Failure};
use crate::handshake::{self, Accepted};
use crate::negotiation;
use crate::session::{AmqpSession, Answer, Call, Ending, Fetched, Terms};

/// How long the publishes of an ending connection may make no progress. It outlasts an election.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(12);
/// How long an ending connection waits for its end to be committed, and then for the client to take each part of the output.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// How often a client is sent a heartbeat, at least, while its input is held back. Only a write can show that it is gone.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// A connection frees its buffers after this long without traffic.
const IDLE_DELAY: Duration = Duration::from_secs(1);

/// Serves one AMQP connection until it closes. `prefix` holds the bytes that were already read from it.
///
/// A failure concerns only this client, so it is logged and not returned.
pub async fn serve(broker: &Broker, prefix: Bytes, connection: Connection) {
    let Connection { reader, writer, peer, tls } = connection;
    let mut input = Input::new(reader, &prefix);
    let mut output = Output::new(writer);
    drop(prefix);
    // Boxed, so that connections do not pay for the size of futures that they no longer or not yet need.
    let accepted = match Box::pin(handshake::accept(broker, &mut input, &mut output, &peer, tls)).await {
        Ok(accepted) => accepted,
        Err(rejection) => return Box::pin(output.close(rejection, input)).await,
    };
    let mut session = Box::new(AmqpSession::new(Terms {
        negotiated: accepted.negotiated.clone(),
        connection: accepted.connection.id(),
        server: broker.settings().name.clone(),
        max_payload: broker.settings().max_payload,
        seed: runtime::rng().random(),
    }));
    Box::pin(Driver::new(&accepted, &mut session, &peer).run(&mut input, &mut output)).await;
    drop(accepted);
    session.close();
    match session.ending() {
        Some(Ending::Failed(failure)) => {
            if matches!(failure.code, Code::FrameError | Code::SyntaxError | Code::UnexpectedFrame) {
                broker.metrics().hit(Limit::Frames);
            }
            broker.report_amqp(Closed::Connection, failure.code as u16, &peer, &failure.reason);
        }
        ending => tracing::debug!(peer, ?ending, "an AMQP client has disconnected"),
    }
    Box::pin(close_socket(&mut session, input, output)).await;
}

/// Writes the rest of the output, and closes the socket.
async fn close_socket(session: &mut AmqpSession, mut input: Input, mut output: Output) {
    while !session.output().is_empty() {
        if !matches!(runtime::timeout(CLOSE_TIMEOUT, output.write(session.output())).await, Ok(Ok(()))) {
            return;
        }
    }
    // A client that sees the end of the stream before it has handled the last frame may report that as an error.
    let _ = runtime::timeout(CLOSE_TIMEOUT, skip_to_close_ok(&mut input)).await;
    output.close(BytesMut::new(), input).await;
}

/// Discards input until the client confirms the close, closes the socket, or sends a malformed frame.
async fn skip_to_close_ok(input: &mut Input) {
    use connection::AMQPMethod::CloseOk;
    while let Ok(decoded) = codec::decode(&input.bytes, codec::FRAME_BYTES_MAX) {
        match decoded.map(|it| (matches!(it.frame, Frame::Method(AMQPClass::Connection(CloseOk(_)))), it.bytes)) {
            Some((false, bytes)) => input.bytes.advance(bytes),
            None if input.read().await => {}
            _ => return,
        }
    }
}

/// The result of a [`Call`], with the memory for a large message in it.
type Answered = Result<(Answer, Permit), ErrorCode>;

/// The state of an open connection, besides its socket.
struct Driver<'a> {
    accepted: &'a Accepted,
    session: &'a mut AmqpSession,
    peer: &'a str,
    submitter: Submitter<'a>,
    calls: FuturesUnordered<BoxFuture<'a, (u16, Answered)>>,
    /// The wait for room for a message that a quota blocks.
    room: Option<BoxFuture<'a, ()>>,
    /// The announcement of the acks behind that message. It yields whether it has succeeded.
    announcing: Option<BoxFuture<'a, bool>>,
    /// What the pipeline was last told about lingering acks.
    lingers_acks: bool,
    input_permit: InputPermit<'a>,
    output_permits: OutputPermits,
    /// When the client last showed that it is alive, and when output last made progress.
    last_heard: Instant,
    last_written: Instant,
    shrink_at: Option<Instant>,
    /// When to give up on what an ending connection has received, and the number of outcomes when that was set.
    drain: Option<(Instant, u64)>,
    is_input_closed: bool,
    /// Whether writing has failed. The input may still hold publishes and acks.
    is_output_broken: bool,
}

impl<'a> Driver<'a> {
    fn new(accepted: &'a Accepted, session: &'a mut AmqpSession, peer: &'a str) -> Self {
        let now = runtime::now();
        Self {
            accepted,
            session,
            peer,
            submitter: Submitter::new(accepted.connection.pipeline()),
            calls: FuturesUnordered::new(),
            room: None,
            announcing: None,
            lingers_acks: false,
            input_permit: InputPermit::new(accepted.caller.broker()),
            output_permits: OutputPermits::default(),
            last_heard: now,
            last_written: now,
            shrink_at: None,
            drain: None,
            is_input_closed: false,
            is_output_broken: false,
        }
    }

    /// Serves the connection until it has ended, and has committed what it can.
    async fn run(mut self, input: &mut Input, output: &mut Output) {
        let broker = self.accepted.caller.broker();
        let pipeline = self.accepted.connection.pipeline();
        let mut counted = broker.metrics().amqp.count_connection();
        let mut fires_at = runtime::now() + IDLE_DELAY;
        let mut timer = pin!(runtime::sleep_until(fires_at));
        loop {
            let now = runtime::now();
            let share = pipeline.input_share();
            if self.is_output_broken {
                self.session.output().clear();
            }
            let pulls = self.session.wants_deliveries() && !self.is_output_broken;
            let Some(may_have_events) = self.take_events(pulls, now) else { return };
            self.session.on_input(&mut input.bytes, share);
            let has_taken_all = self.session.wants_input(&input.bytes, share);
            self.session.check_timeouts(now, |queue| self.accepted.connection.consumer_timeout_ms(queue));
            self.session.advance(now);
            self.submit();
            counted.report(self.session.take_counts(), self.session.channels(), self.session.is_blocked());
            for failure in self.session.take_failures() {
                broker.report_amqp(Closed::Channel, failure.code as u16, self.peer, &failure.reason);
            }
            if let Some(reason) = self.session.take_reason_for_waiting_acks() {
                self.accepted.connection.report_waiting_acks(reason);
            }
            if self.session.is_drained() || self.has_drain_failed(now) {
                break;
            }
            let reads = self.may_read(input, share, has_taken_all);
            let deadline = self.check_timers(now, reads, input);
            let writes = !self.is_output_broken && (output.needs_flush || !self.session.output().is_empty());
            let has_more =
                (pulls && may_have_events) || (!has_taken_all && self.session.wants_input(&input.bytes, share));
            // Moving a timer is costly, so one that fires too early is left alone.
            if let Some(deadline) = deadline.filter(|at| *at < fires_at || fires_at <= now) {
                fires_at = deadline;
                timer.set(runtime::sleep_until(deadline));
            }
            tokio::select! {
                biased;
                submitted = self.submitter.submitted() => if let Err(SubmitError::Rejected(code)) = submitted {
                    self.session.end(Ending::Failed(Failure::new(Code::InternalError, code)));
                    break;
                },
                Some((channel, answered)) = self.calls.next() => self.on_answered(channel, answered),
                () = finish(&mut self.room) => self.session.on_room(),
                has_succeeded = finish(&mut self.announcing) => self.session.on_announced(has_succeeded, runtime::now()),
                () = self.input_permit.granted() => self.last_heard = runtime::now(),
                written = output.write(self.session.output()), if writes => {
                    self.last_written = runtime::now();
                    self.is_output_broken = written.is_err();
                    self.shrink_at = Some(self.last_written + IDLE_DELAY);
                    // The client's heartbeats are not read while its input is held back.
                    if !reads {
                        self.last_heard = self.last_written;
                    }
                }
                is_open = input.read(), if reads => {
                    self.last_heard = runtime::now();
                    self.is_input_closed = !is_open;
                    self.shrink_at = Some(self.last_heard + IDLE_DELAY);
                    if !is_open {
                        self.session.end(Ending::Lost);
                    }
                }
                // The socket has no input, or the read above would have been taken. So a pause of this server closes nothing.
                () = timer.as_mut(), if deadline.is_some() => {
                    fires_at = now;
                    if (reads || writes) && self.silent_at().is_some_and(|at| at <= runtime::now()) {
                        let failure = Failure::new(Code::ConnectionForced, "the client has missed two heartbeats");
                        self.session.end(Ending::Failed(failure));
                    }
                }
                () = pipeline.woken() => {}
                () = tokio::task::coop::consume_budget(), if has_more => {}
            }
        }
        // A wait for capacity that is no longer polled would hold up other connections.
        drop((self.submitter, self.calls, self.room, self.announcing, self.input_permit));
        // The client may declare its exclusive queues again as soon as it has the last frame.
        let _ = runtime::timeout(CLOSE_TIMEOUT + broker.request_allowance(), self.accepted.connection.close()).await;
    }

    /// Passes the pipeline's events to the session. Returns whether it may have more, or `None` if it has closed.
    fn take_events(&mut self, pulls: bool, now: Instant) -> Option<bool> {
        let pipeline = self.accepted.connection.pipeline();
        let (mut batch, may_have_more) = self.output_permits.take_events(pipeline, pulls, self.session.output());
        batch.events.drain(..).for_each(|event| self.session.on_event(event, now));
        if batch.closing {
            self.session.force_close(&RoutingError::ConnectionEnded.into());
            self.session.advance(now);
        }
        (!batch.closing).then_some(may_have_more)
    }

    /// Starts the session's commands and calls.
    fn submit(&mut self) {
        let connection = &self.accepted.connection;
        let lingers_acks = !self.session.awaits_commit();
        if std::mem::replace(&mut self.lingers_acks, lingers_acks) != lingers_acks {
            connection.pipeline().set_lingers_acks(lingers_acks);
        }
        match self.session.awaits_room() {
            Some((message, reason)) if self.room.is_none() => {
                self.room = Some(Box::pin(connection.wait_for_room(message.clone(), reason.clone())))
            }
            Some(_) => {}
            None => self.room = None,
        }
        self.submitter.submit(self.session.take_acks(), || self.session.take_commands());
        if let Some(announcement) = self.session.take_announcement() {
            runtime::probe(Probe::AcksAnnounced);
            self.announcing = Some(Box::pin(async move { connection.change(announcement).await.is_ok() }));
        }
        for (channel, call) in self.session.take_calls() {
            let accepted = self.accepted;
            self.calls.push(Box::pin(async move { (channel, execute(accepted, call).await) }));
        }
    }

    fn on_answered(&mut self, channel: u16, answered: Answered) {
        let result = answered.map(|(answer, permit)| {
            self.output_permits.hold(permit);
            answer
        });
        self.session.on_answer(channel, result);
    }

    /// Reserves the memory for unfinished input. Returns whether to read more.
    ///
    /// Reading goes on while publishes wait, up to the connection's `share` of memory, so that the acks behind them are seen.
    /// An ending connection reads only to learn whether the client is still there.
    fn may_read(&mut self, input: &mut Input, share: usize, has_taken_all: bool) -> bool {
        // One full queue must not take the memory for the large messages of all other clients.
        let is_stalled = self.session.is_blocked() && self.session.waiting_bytes() > share;
        if is_stalled {
            self.input_permit.stall();
        }
        if self.session.ending().is_some() {
            return !self.is_input_closed && input.bytes.len() < share;
        }
        let frame_bytes = if input.bytes.len() > share { self.accepted.negotiated.frame_max as usize } else { 0 };
        let needed = Some(self.session.unfinished_bytes().max(frame_bytes)).filter(|bytes| *bytes > share);
        let awaits_cluster = self.session.waiting_bytes() > share;
        if let Some(bytes) = needed.filter(|_| self.session.is_interleaving() && !awaits_cluster) {
            self.input_permit.extend_to(bytes);
        } else if !is_stalled && self.input_permit.update(needed, awaits_cluster) {
            input.shrink();
        }
        has_taken_all && !self.input_permit.is_waiting()
    }

    /// When a client that stays silent counts as dead. Without heartbeats, TCP keepalive finds one.
    fn silent_at(&self) -> Option<Instant> {
        let interval = self.accepted.negotiated.heartbeat.filter(|_| self.session.ending().is_none());
        interval.map(|interval| self.last_heard + 2 * interval)
    }

    /// Sends a heartbeat and frees buffers if that is due. Returns the next deadline.
    fn check_timers(&mut self, now: Instant, reads: bool, input: &mut Input) -> Option<Instant> {
        let negotiated = self.accepted.negotiated.heartbeat.map(|it| it / 2);
        let interval = negotiated.into_iter().chain((!reads).then_some(PROBE_INTERVAL)).min();
        let is_quiet = self.session.output().is_empty() && !self.is_output_broken;
        let mut beat_at = interval.filter(|_| is_quiet).map(|interval| self.last_written + interval);
        if beat_at.take_if(|at| *at <= now).is_some() {
            self.session.send_heartbeat();
        }
        if self.shrink_at.take_if(|at| *at <= now).is_some() {
            self.session.shrink();
            self.accepted.connection.pipeline().shrink();
            input.shrink();
        }
        if !reads && (is_quiet || self.is_output_broken) {
            self.last_heard = now;
        }
        let deadlines = [beat_at, self.silent_at(), self.shrink_at, self.drain.map(|it| it.0), self.session.deadline()];
        deadlines.into_iter().flatten().min()
    }

    /// Whether to give up on what an ending connection has received. A client that waits for `close-ok` decides that itself.
    fn has_drain_failed(&mut self, now: Instant) -> bool {
        if !self.is_input_closed && !self.is_output_broken && !matches!(self.session.ending(), Some(Ending::Failed(_)))
        {
            return false;
        }
        let outcomes = self.session.outcomes();
        let allowance = self.accepted.caller.broker().request_allowance();
        self.drain.take_if(|(_, before)| *before != outcomes);
        self.drain.get_or_insert((now + DRAIN_TIMEOUT + allowance, outcomes)).0 <= now
    }
}

async fn execute(accepted: &Accepted, call: Call) -> Answered {
    let connection = &accepted.connection;
    let counts = |outcome| match outcome {
        RoutingOutcome::Queue { messages, consumers, .. } => Answer::Counts { messages, consumers },
        _ => Answer::Done,
    };
    let answer = match call {
        Call::Change(change) => counts(connection.change(change).await?),
        Call::UseQueue(name) => counts(connection.use_queue(&name).await?),
        Call::QueueKind(name) => {
            connection.wait_for_lost_connections().await;
            Answer::Kind { is_quorum: is_quorum(connection, name).await? }
        }
        Call::FindExchange(name) if connection.has_exchange(&name) => Answer::Done,
        Call::FindExchange(name) | Call::CheckExchange(name) => {
            match connection.read(RoutingQuery::Exchange(name.clone())).await? {
                RoutingAnswer::Exchange(Some(_)) => Answer::Done,
                _ => return Err(RoutingError::NoSuchExchange(name).into()),
            }
        }
        Call::Get(name) => return get(connection, name).await,
        Call::UpdateSecret(secret) => {
            accepted.caller.renew(negotiation::credentials(&accepted.negotiated.user, &secret)).await?;
            Answer::Done
        }
    };
    Ok((answer, None))
}

async fn get(connection: &BoundConnection, queue: Name) -> Answered {
    let Some((mut received, remaining)) = connection.get(&queue).await? else { return Ok((Answer::Done, None)) };
    let Some(message) = received.messages.pop() else { return Ok((Answer::Done, None)) };
    let may_have_count = message.1.history.as_ref().is_some_and(|history| !history.is_only_gap());
    let is_quorum = may_have_count && is_quorum(connection, queue).await.unwrap_or(false);
    let fetched = Fetched { consumer: received.consumer, message, remaining, is_quorum };
    Ok((Answer::Message(Box::new(fetched)), received.permit))
}

async fn is_quorum(connection: &BoundConnection, queue: Name) -> Result<bool, ErrorCode> {
    let RoutingAnswer::Queue(Some(queue)) = connection.read(RoutingQuery::Queue(queue)).await? else {
        return Err(ErrorCode::NoSuchQueue);
    };
    Ok(queue.layers().is_some_and(|layers| layers.rules().is_ok_and(|rules| rules.is_quorum)))
}
