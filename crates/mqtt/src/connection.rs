//! Serves one connection: moves bytes and events between the socket, the pipeline and the [`MqttSession`].

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use mqtt_proto::Protocol;
use mqtt_proto::v5::{self, DisconnectReasonCode as Code};
use restante_broker::buffered::{Input, Output};
use restante_broker::metrics::limits::Limit;
use restante_broker::metrics::mqtt::Incident;
use restante_broker::{
    Broker, Caller, FinishRequest, InputPermit, OutputPermits, Pipeline, Presented, SubmitError, Submitter, finish,
};
use restante_proto::security::permission::Grants;
use restante_runtime as runtime;
use restante_runtime::{BoxFuture, Connection, Instant, Probe, TlsInfo};

use crate::codec::Encoder;
use crate::failure::Failure;
use crate::handshake::{self, Accepted, Refused};
use crate::session::{Ending, MqttSession};
use crate::statistics;

/// How long a client may read nothing while there is output for it, or its Keep Alive if that is longer.
const WRITE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long an ending connection waits for the outcomes of its publishes, and then for its last commands.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a takeover waits for publishes that the broker puts off, and for a client that keeps publishing.
const TAKEOVER_GRACE: Duration = Duration::from_millis(200);
/// A connection frees its buffers and its [`Driver`] after this long without traffic.
const IDLE_DELAY: Duration = Duration::from_secs(1);

/// Serves one MQTT connection until it closes. `prefix` holds the bytes that were already read from it.
/// `listener` is the index of the listener that has accepted it, or `None` for the main port.
///
/// A failure concerns only this client, so it is logged and not returned.
pub fn serve(
    broker: &Broker,
    listener: Option<usize>,
    prefix: Bytes,
    connection: Connection,
) -> impl Future<Output = ()> {
    // An `async fn` would keep the space of its arguments for as long as the connection lasts.
    let Connection { reader, writer, peer, tls } = connection;
    let mut input = Input::new(reader, &prefix);
    let mut output = Output::new(writer);
    async move {
        // Boxed, so that idle connections do not pay for the size of these futures.
        let last = match Box::pin(accept(broker, listener, &mut input, &peer, tls)).await {
            Ok(mut accepted) => {
                let _counted = broker.metrics().mqtt.count_connection();
                let mut idle = Idle { last_read: runtime::now(), deadline: None };
                while Box::pin(drive(&mut accepted, &peer, &mut input, &mut output, &mut idle)).await {
                    idle.wait(&mut accepted, &mut input).await;
                }
                let session = &mut accepted.session;
                match session.ending() {
                    Some(Ending::Failed(failure)) => {
                        if matches!(failure.code, Code::MalformedPacket | Code::ProtocolError) {
                            broker.metrics().hit(Limit::Frames);
                        }
                        let is_takeover = failure.code == Code::SessionTakenOver;
                        let incident = if is_takeover { Incident::TakenOver } else { Incident::Closed };
                        broker.report_mqtt(incident, session.client(), &peer, &failure.reason);
                    }
                    ending => {
                        tracing::debug!(peer, client = %session.client(), ?ending, "an MQTT client has disconnected")
                    }
                }
                std::mem::take(session.output())
            }
            Err(rejection) => rejection,
        };
        Box::pin(output.close(last, input)).await;
    }
}

/// Runs a [`Driver`] until the connection is idle or has ended. Returns whether it is still open.
async fn drive(accepted: &mut Accepted, peer: &str, input: &mut Input, output: &mut Output, idle: &mut Idle) -> bool {
    let Accepted { caller, pipeline, session, keep_alive, .. } = accepted;
    let mut driver = Driver::new(caller, pipeline, session, *keep_alive, peer);
    driver.last_read = idle.last_read;
    let Some(next) = driver.run(input, output).await else { return false };
    *idle = next;
    true
}

/// What an idle connection keeps of its [`Driver`].
struct Idle {
    last_read: Instant,
    /// The next timeout of the connection or its session.
    deadline: Option<Instant>,
}

impl Idle {
    /// Waits for input, an event or the deadline.
    async fn wait(&mut self, accepted: &mut Accepted, input: &mut Input) {
        tokio::select! {
            biased;
            is_open = std::future::poll_fn(|cx| input.poll_read_idle(cx)) => {
                if is_open || accepted.keep_alive.is_none() {
                    self.last_read = runtime::now();
                }
                if !is_open {
                    on_hangup(&accepted.pipeline, &mut accepted.session, self.last_read);
                }
            }
            () = accepted.pipeline.woken() => {}
            () = runtime::sleep_until(self.deadline.unwrap_or_else(runtime::now)), if self.deadline.is_some() => {}
        }
    }
}

/// Ends a session whose client has closed the socket.
///
/// A client that has been silent since a failure of this server has probably given up on it. Without a Keep Alive silence means
/// nothing, so `last_read` is then the time of the hangup.
fn on_hangup(pipeline: &Pipeline, session: &mut MqttSession, last_read: Instant) {
    if pipeline.failed_at(last_read).is_none() {
        pipeline.closed_by_client();
    }
    session.end(Ending::Lost);
}

/// Performs the handshake. Returns what to send to a client that is not accepted.
async fn accept(
    broker: &Broker,
    listener: Option<usize>,
    input: &mut Input,
    peer: &str,
    tls: Option<TlsInfo>,
) -> Result<Box<Accepted>, BytesMut> {
    let anonymous_user = listener.and_then(|index| broker.settings().listeners.get(index)?.anonymous_user.clone());
    let presented =
        Presented { certificate: tls.and_then(|tls| tls.certificate), anonymous_user, ..Presented::nothing(peer) };
    let mut output = Encoder::new(Protocol::V311, &Default::default());
    let mut id = String::new();
    let handshake = handshake::accept(broker, input, (&mut output, &mut id), presented);
    let accepted = broker.within(handshake::TIMEOUT, Box::pin(handshake)).await;
    let reason = match accepted.unwrap_or_else(|| Err(Refused::Silently("the handshake has timed out".into()))) {
        Ok(accepted) => return Ok(Box::new(accepted)),
        Err(Refused::Permanently(reason_code, reason)) => {
            let properties =
                v5::ConnackProperties { reason_string: Some(reason.as_str().into()), ..Default::default() };
            output.put(v5::Connack { session_present: false, reason_code, properties });
            reason
        }
        Err(Refused::Temporarily(error)) => error.to_string(),
        Err(Refused::Silently(reason)) => reason,
    };
    broker.report_mqtt(Incident::ConnectRejected, &id, peer, &reason);
    Err(output.bytes)
}

/// The state of an open connection, besides its socket.
struct Driver<'a> {
    caller: &'a Caller,
    pipeline: &'a Pipeline,
    session: &'a mut MqttSession,
    keep_alive: Option<Duration>,
    peer: &'a str,
    submitter: Submitter<'a>,
    /// The publishes that are offered to the relay, and whether it took some of the previous offer.
    relaying: Option<BoxFuture<'a, usize>>,
    has_relayed: bool,
    input_permit: InputPermit<'a>,
    output_permits: OutputPermits,
    /// The wait for the permissions that a SUBSCRIBE needs, and its result. They are current for the input so far, so nothing
    /// is read meanwhile.
    catching_up: Option<BoxFuture<'a, Arc<Grants>>>,
    grants: Option<Arc<Grants>>,
    /// The takeovers that wait until the client's input is applied.
    finish_requests: Vec<FinishRequest>,
    /// The end of their [`TAKEOVER_GRACE`], and whether that has passed while the input is not held back.
    finish_by: Option<Instant>,
    is_overdue: bool,
    /// When input last arrived or was held back, and when output last made progress or there was none.
    last_read: Instant,
    last_written: Instant,
    /// When to send a PINGRESP unasked, if input is held back.
    reassure_at: Option<Instant>,
    shrink_at: Option<Instant>,
    drain_until: Option<Instant>,
    /// Whether writing has failed. The input may still hold publishes and a DISCONNECT.
    is_output_broken: bool,
}

impl<'a> Driver<'a> {
    fn new(
        caller: &'a Caller,
        pipeline: &'a Pipeline,
        session: &'a mut MqttSession,
        keep_alive: Option<Duration>,
        peer: &'a str,
    ) -> Self {
        let now = runtime::now();
        Self {
            caller,
            pipeline,
            session,
            keep_alive,
            peer,
            submitter: Submitter::new(pipeline),
            relaying: None,
            has_relayed: false,
            input_permit: InputPermit::new(caller.broker()),
            output_permits: OutputPermits::default(),
            catching_up: None,
            grants: None,
            finish_requests: Vec::new(),
            finish_by: None,
            is_overdue: false,
            last_read: now,
            last_written: now,
            reassure_at: None,
            shrink_at: Some(now + IDLE_DELAY),
            drain_until: None,
            is_output_broken: false,
        }
    }

    /// Serves the connection until it is idle. Returns `None` once it has ended.
    async fn run(&mut self, input: &mut Input, output: &mut Output) -> Option<Idle> {
        let mut fires_at = runtime::now() + IDLE_DELAY;
        let mut timer = pin!(runtime::sleep_until(fires_at));
        loop {
            let now = runtime::now();
            let may_have_events = self.take_events(now);
            let reads = self.take_input(input);
            let is_interrupted = self.session.advance(now);
            self.session.send_statistics(now, || statistics::read(self.caller));
            self.relay();
            self.submitter.submit(self.session.take_acks(), || self.session.take_commands());
            self.report();
            if self.is_output_broken {
                self.session.output().clear();
            }
            let writes = !self.is_output_broken && (output.needs_flush || !self.session.output().is_empty());
            let deadline = self.check_timeouts(now, reads, writes, input);
            let grace_end = self.check_takeovers(now, reads);
            if self.session.ending().is_some() && self.is_drained(now) {
                Box::pin(self.close()).await;
                return None;
            }
            // Moving a timer is costly, so one that fires too early is left alone.
            if let Some(deadline) = deadline.into_iter().chain(self.drain_until).chain(grace_end).min()
                && (deadline < fires_at || fires_at <= now)
            {
                fires_at = deadline;
                timer.set(runtime::sleep_until(deadline));
            }
            let is_timed = fires_at > now;
            let has_more = is_interrupted || (may_have_events && self.session.wants_deliveries());
            if reads && !writes && !has_more && self.is_idle() {
                return Some(Idle { last_read: self.last_read, deadline });
            }
            let is_finished = !self.finish_requests.is_empty() && reads && self.is_input_finished();
            tokio::select! {
                biased;
                submitted = self.submitter.submitted() => if let Err(SubmitError::Rejected(code)) = submitted {
                    self.session.end(Ending::Failed(code.into()));
                },
                count = finish(&mut self.relaying) => {
                    self.has_relayed = count > 0;
                    self.session.on_offer_ended(count);
                }
                () = self.input_permit.granted() => {}
                grants = finish(&mut self.catching_up) => self.grants = Some(grants),
                written = output.write(self.session.output()), if writes => {
                    self.last_written = runtime::now();
                    self.is_output_broken = written.is_err();
                    self.shrink_at = Some(now + IDLE_DELAY);
                }
                is_open = input.read(), if reads => {
                    if is_open || self.keep_alive.is_none() {
                        self.last_read = runtime::now();
                    }
                    self.shrink_at = Some(self.last_read + IDLE_DELAY);
                    if !is_open {
                        on_hangup(self.pipeline, self.session, self.last_read);
                    }
                }
                // The socket has no input, or the read above would have been taken.
                () = tokio::task::coop::consume_budget(), if is_finished => {
                    self.finish_requests = Vec::new();
                    self.finish_by = None;
                }
                () = self.pipeline.woken() => {}
                () = tokio::task::coop::consume_budget(), if has_more => {}
                () = timer.as_mut(), if is_timed => fires_at = now,
            }
        }
    }

    /// Whether a driver that reads has had no traffic for [`IDLE_DELAY`], and holds nothing that a new one would lack.
    fn is_idle(&self) -> bool {
        self.shrink_at.is_none()
            && self.session.ending().is_none()
            && !self.submitter.is_busy()
            && self.relaying.is_none()
            && !self.input_permit.is_held()
            && self.output_permits.is_empty()
            && self.finish_requests.is_empty()
            && !self.is_output_broken
    }

    /// Passes the pipeline's events to the session. Returns whether it may have more without being woken.
    fn take_events(&mut self, now: Instant) -> bool {
        let pulls = self.session.wants_deliveries();
        let (mut batch, may_have_more) = self.output_permits.take_events(self.pipeline, pulls, self.session.output());
        self.finish_requests.append(&mut batch.finish_requests);
        let mut events = std::mem::take(&mut batch.events).into_iter();
        let mut taken = 0;
        for (position, relayed) in batch.relayed.drain(..) {
            events.by_ref().take(position - taken).for_each(|event| self.session.on_event(event, now));
            taken = position;
            self.session.on_relayed(relayed);
        }
        events.for_each(|event| self.session.on_event(event, now));
        may_have_more
    }

    /// Passes the complete packets to the session. Returns whether to read more.
    ///
    /// Reading goes on while publishes wait, up to the connection's share of memory, so that the acks and pings behind
    /// them are seen. Beyond that TCP holds the client back, because not all clients honour a Receive Maximum.
    fn take_input(&mut self, input: &mut Input) -> bool {
        let share = self.pipeline.input_share();
        if self.session.on_input(&mut input.bytes, share, self.grants.take().as_deref()) {
            match self.caller.grants() {
                // An administrator can gain no permission.
                grants if grants.is_admin() => _ = self.session.on_input(&mut input.bytes, share, Some(&grants)),
                _ => _ = self.catching_up.get_or_insert_with(|| Box::pin(current_grants(self.caller))),
            }
        }
        let large = self.session.packet_bytes(&input.bytes).filter(|bytes| *bytes > share);
        if self.input_permit.update(large, !self.session.wants_input(share)) {
            input.shrink();
        }
        self.session.wants_input(share) && !self.input_permit.is_waiting() && self.catching_up.is_none()
    }

    /// Starts to relay the publishes that may need no log entry.
    fn relay(&mut self) {
        let Some((producer, messages)) = self.session.take_offer() else { return };
        let pipeline = self.pipeline;
        // Asking first finds the recipients twice, which is wasted on a client whose publishes are being relayed.
        if self.has_relayed || messages.first().is_some_and(|first| pipeline.may_relay(producer, first)) {
            self.relaying = Some(Box::pin(async move { pipeline.relay(producer, &messages).await }));
        } else {
            self.session.on_offer_ended(0);
        }
    }

    /// Passes what the session has counted and rejected to the metrics and the log.
    fn report(&mut self) {
        let broker = self.caller.broker();
        let (received, sent) = self.session.take_counts();
        broker.metrics().mqtt.received.add(received);
        broker.metrics().mqtt.sent.add(sent);
        for (incident, reason) in self.session.take_incidents() {
            broker.report_mqtt(incident, self.session.client(), self.peer, &reason);
        }
    }

    /// Acts on the timeouts that have passed, and returns the next deadline.
    fn check_timeouts(&mut self, now: Instant, reads: bool, writes: bool, input: &mut Input) -> Option<Instant> {
        if !reads && self.session.ending().is_none() {
            self.last_read = now;
        }
        if !writes {
            self.last_written = now;
        }
        // The client's pings are not read while its input is held back, and it would take the silence for a failure.
        let interval = self.keep_alive.filter(|_| !reads && !writes && self.session.ending().is_none());
        if self.reassure_at.take_if(|at| *at <= now).is_some() && interval.is_some() {
            self.session.send_pingresp();
            return Some(now + Duration::from_millis(1));
        }
        self.reassure_at = interval.map(|interval| self.reassure_at.unwrap_or(now + interval / 2));
        if self.shrink_at.take_if(|at| *at <= now).is_some() {
            self.session.shrink();
            self.pipeline.shrink();
            input.shrink();
        }
        let silent_at = self.keep_alive.filter(|_| reads).map(|interval| self.last_read + interval * 3 / 2);
        let stalled_at = writes.then(|| self.last_written + self.keep_alive.unwrap_or_default().max(WRITE_TIMEOUT));
        for (deadline, reason) in [
            (silent_at, "the client has sent nothing for one and a half times its Keep Alive"),
            (stalled_at, "the client has stopped reading"),
        ] {
            if deadline.is_some_and(|at| at <= now) {
                self.session.end(Ending::Failed(Failure::new(Code::KeepAliveTimeout, reason)));
            }
        }
        let deadlines = [silent_at, stalled_at, self.reassure_at, self.shrink_at, self.session.deadline()];
        deadlines.into_iter().flatten().filter(|at| *at > now).min()
    }

    /// Notes whether the waiting takeovers are overdue. Returns the end of their grace period, if that is still ahead.
    fn check_takeovers(&mut self, now: Instant, reads: bool) -> Option<Instant> {
        self.finish_requests.retain(FinishRequest::is_awaited);
        self.finish_by = (!self.finish_requests.is_empty()).then(|| self.finish_by.unwrap_or(now + TAKEOVER_GRACE));
        // Input that is held back may contain acks and a DISCONNECT, which only waiting can reach.
        let is_overdue = self.finish_by.is_some_and(|at| at <= now) && (reads || self.session.ending().is_some());
        if std::mem::replace(&mut self.is_overdue, is_overdue) != is_overdue {
            self.pipeline.set_defers_throttled_sends(is_overdue);
        }
        self.finish_by.filter(|at| *at > now)
    }

    /// Whether a takeover goes ahead of publishes that the broker has put off. The client has no acks for them.
    fn skips_deferred(&self) -> bool {
        let skips = self.is_overdue && self.session.has_deferred_publishes();
        if skips {
            runtime::probe(Probe::TakeoverSkippedDeferredPublishes);
        }
        skips
    }

    /// Whether a takeover needs nothing more for the packets so far. The broker makes it wait for what is submitted.
    fn is_input_finished(&self) -> bool {
        !self.submitter.is_busy()
            && (!self.session.has_unanswered_publishes()
                || self.skips_deferred()
                || (self.is_overdue && !self.session.has_unsubmitted_publishes()))
    }

    /// Whether an ending connection has no publishes left to wait for.
    fn is_drained(&mut self, now: Instant) -> bool {
        let timeout = DRAIN_TIMEOUT + self.caller.broker().request_allowance();
        *self.drain_until.get_or_insert(now + timeout) <= now
            || !self.session.has_unanswered_publishes()
            || self.skips_deferred()
    }

    /// Submits the last commands. If that fails, dropping the pipeline disconnects the session and publishes its will.
    async fn close(&mut self) {
        // A publish that still waits for the rate quota will get no ack. Waiting for it would delay these commands, and with
        // them a new connection that takes over the session.
        self.pipeline.set_defers_throttled_sends(true);
        let last = self.session.close(self.pipeline.state_time(), self.pipeline.failed_at(self.last_read));
        self.report();
        let submitted = self.submitter.close(last);
        let _ = runtime::timeout(DRAIN_TIMEOUT + self.caller.broker().request_allowance(), submitted).await;
    }
}

/// Waits for current permissions, however long an election takes. A server that cannot serve closes its connections by itself.
async fn current_grants(caller: &Caller) -> Arc<Grants> {
    const RETRY_DELAY: Duration = Duration::from_millis(50);
    loop {
        match caller.current_grants().await {
            Ok(grants) => return grants,
            Err(_) => runtime::sleep(RETRY_DELAY).await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn future_of_an_idle_connection_is_small() {
        fn future_bytes<F>(_: impl Fn(&'static Broker, Option<usize>, Bytes, Connection) -> F) -> usize {
            size_of::<F>()
        }
        let bytes = future_bytes(serve);
        assert!(bytes <= 768, "{bytes} bytes");
    }
}
