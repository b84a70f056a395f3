//! The rules of AMQP for one connection, from its `connection.open-ok` to its end.
//!
//! An [`AmqpSession`] is pure: it takes frames, broker events and the answers to its [`Call`]s, and yields bytes for the client
//! and commands for the broker. It answers a method or confirms a publish only once the cluster has committed its effect.
//!
//! * `channel`: the order of a channel's methods, and how it closes.
//! * `topology`: the methods for exchanges, queues and bindings.
//! * `publishing`: assembles messages, and confirms and returns them.
//! * `consuming`: starts and cancels consumers.
//! * `deliveries`: delivery tags, acks and prefetch limits.
//! * `waiting_acks`: announces and reports the acks behind blocked publishes.
//! * `timeouts`: `x-consumer-timeout`.
//! * `transactions`: holds publishes and acks until `tx.commit`.
//! * `errors`: RabbitMQ's reply codes and texts for the broker's errors.

mod channel;
mod consuming;
mod deliveries;
mod errors;
mod publishing;
#[cfg(test)]
mod tests;
mod timeouts;
mod topology;
mod transactions;
mod waiting_acks;

use std::collections::BTreeMap;

use amq_protocol::protocol::{AMQPClass, connection};
use amq_protocol::types::ShortString;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::{Buf as _, Bytes, BytesMut};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use restante_broker::metrics::amqp::Counts;
use restante_broker::{ConsumerEvent, Consumers, OutgoingMessage, Publisher, SessionEvent};
use restante_proto::routing::{ConnectionId, RoutingChange, RoutingError};
use restante_proto::wire::client::{Delivery, Reply, SendFailure};
use restante_proto::{ConsumerId, ErrorCode, Name, RequestId, Tag, limits};
use restante_runtime::Instant;
use rustc_hash::{FxHashMap, FxHashSet};

use self::channel::Channel;
use self::publishing::Origin;
use self::waiting_acks::WaitingAcks;
use crate::codec::{self, Decoded, Encoder, Frame, Negotiated};
use crate::failure::{Code, Failure};

/// No further messages are taken from the broker while this many bytes wait for the client. As many bytes of replies may
/// wait behind the messages before input is held back.
const OUTPUT_BYTES_MAX: usize = 128 << 10;
/// The class and method ids of `connection.update-secret`.
const UPDATE_SECRET: (u16, u16) = (10, 70);

/// What a session needs to know about its connection.
#[derive(Debug, Clone)]
pub struct Terms {
    /// What the handshake has settled.
    pub negotiated: Negotiated,
    /// The connection in the replicated state.
    pub connection: ConnectionId,
    /// This server's name.
    pub server: Name,
    /// The server's payload limit, in bytes.
    pub max_payload: usize,
    /// The source of request ids and generated names. It must be random and secret.
    pub seed: [u8; 32],
}

/// A request to the broker for which a channel waits. Each channel has at most one, and channel 0 stands for the connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Call {
    /// Makes a change. One that concerns a queue yields [`Answer::Counts`].
    Change(RoutingChange),
    /// Fails unless the exchange exists.
    CheckExchange(Name),
    /// Like [`Self::CheckExchange`], but may succeed for an exchange that was just deleted.
    FindExchange(Name),
    /// Declares a queue passively. Yields [`Answer::Counts`].
    UseQueue(Name),
    /// Yields the [`Answer::Kind`] of a queue.
    QueueKind(Name),
    /// Leases one message. Yields [`Answer::Message`] if there is one.
    Get(Name),
    /// Replaces the connection's password or token.
    UpdateSecret(Vec<u8>),
}

/// The result of a [`Call`].
#[derive(Debug)]
pub enum Answer {
    /// It has succeeded, and has no other result.
    Done,
    /// The counts of a queue before the call.
    Counts {
        /// Number of ready messages.
        messages: u64,
        /// Number of consumers.
        consumers: u32,
    },
    /// How a queue was declared.
    Kind {
        /// Whether its type is `quorum`.
        is_quorum: bool,
    },
    /// The result of a `basic.get`.
    Message(Box<Fetched>),
}

/// A message that was leased for a `basic.get`.
#[derive(Debug)]
pub struct Fetched {
    /// The consumer that holds only this lease.
    pub consumer: ConsumerId,
    /// The lease's tag, and the message's metadata and content.
    pub message: (Tag, Delivery, Bytes),
    /// Number of messages that are still ready.
    pub remaining: u64,
    /// Whether a redelivery gets the header `x-delivery-count`.
    pub is_quorum: bool,
}

/// How a connection ends.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Ending {
    /// The client has sent `connection.close`.
    Closed,
    /// The socket was closed without that.
    Lost,
    /// The server closes the connection.
    Failed(Failure),
}

/// The part of a session that its channels share.
#[derive(Debug)]
struct Shared {
    terms: Terms,
    random: StdRng,
    output: Encoder,
    /// The size of `output` after the last message was added, in bytes.
    delivered_bytes: usize,
    publisher: Publisher<Origin>,
    /// The sequence of the last publish on a channel without confirms. Its client has no way to wait for it.
    last_without_confirm: u64,
    /// The channels without confirms that have failed to store a publish, until the client confirms that they are closed. Meanwhile
    /// every settlement gives its message back, because it may rely on that publish.
    losing_channels: FxHashSet<u16>,
    /// Number of publishes that wait for a [`Call::FindExchange`]. Input waits too, so that no ack passes them.
    lookups: usize,
    consumers: Consumers,
    /// The channel of each consumer that is attaching, and of each that is attached.
    attaching: FxHashMap<RequestId, u16>,
    attached: FxHashMap<ConsumerId, u16>,
    calls: Vec<(u16, Call)>,
    /// The exchanges that were recently found to exist.
    exchanges: FxHashSet<String>,
    /// Memory of the methods and messages that wait in channels, in bytes.
    backlog_bytes: usize,
    /// The announced size of the messages whose bodies are still arriving, in bytes.
    unfinished_bytes: usize,
    unfinished_messages: usize,
    /// Memory of the messages in open transactions, in bytes.
    transaction_bytes: usize,
    /// Whether a message was delivered since the timeouts were last scheduled.
    has_new_deliveries: bool,
    /// Whether the connection ends for a reason on the server's side, so that its client is not at fault for its unacked messages.
    is_forced: bool,
    /// A reused buffer for the headers of one message.
    head: BytesMut,
    counts: Counts,
    /// Why the server has closed channels, for the log.
    failures: Vec<Failure>,
    ending: Option<Ending>,
}

impl Shared {
    /// A name that cannot be guessed.
    fn generate_name(&mut self, prefix: &str) -> Name {
        let suffix = URL_SAFE_NO_PAD.encode(self.random.random::<[u8; 16]>());
        Name::new(&format!("{prefix}{suffix}")).expect("a short prefix and base64 make a name")
    }

    /// Whether the settlements after the publish `sequence` must wait.
    fn awaits_outcome(&self, sequence: u64) -> bool {
        sequence > self.publisher.confirmed()
    }

    fn has_room_for_messages(&self) -> bool {
        self.output.bytes.len() < OUTPUT_BYTES_MAX
    }
}

/// One AMQP connection with its channels.
#[derive(Debug)]
pub struct AmqpSession {
    channels: BTreeMap<u16, Box<Channel>>,
    /// The channels that [`Self::advance`] must look at, so that idle ones cost nothing.
    busy: Vec<u16>,
    shared: Shared,
    is_blocked: bool,
    is_updating_secret: bool,
    /// Whether the channels were told that the connection is ending.
    is_draining: bool,
    /// When [`Self::check_timeouts`] next has something to do.
    timeouts_due: Option<Instant>,
    waiting_acks: Option<Box<WaitingAcks>>,
}

impl AmqpSession {
    /// Starts a session without channels.
    pub fn new(terms: Terms) -> Self {
        let mut random = StdRng::from_seed(terms.seed);
        let shared = Shared {
            output: Encoder::new(terms.negotiated.frame_max),
            delivered_bytes: 0,
            publisher: Publisher::new(terms.connection, limits::PRODUCER_IN_FLIGHT_DEFAULT as usize),
            consumers: Consumers::new(terms.server.clone(), random.random()),
            last_without_confirm: 0,
            losing_channels: FxHashSet::default(),
            lookups: 0,
            attaching: FxHashMap::default(),
            attached: FxHashMap::default(),
            calls: Vec::new(),
            exchanges: FxHashSet::default(),
            backlog_bytes: 0,
            unfinished_bytes: 0,
            unfinished_messages: 0,
            transaction_bytes: 0,
            has_new_deliveries: false,
            is_forced: false,
            head: BytesMut::new(),
            counts: Counts::default(),
            failures: Vec::new(),
            ending: None,
            random,
            terms,
        };
        let channels = Default::default();
        let busy = Default::default();
        Self {
            channels,
            busy,
            shared,
            is_blocked: false,
            is_updating_secret: false,
            is_draining: false,
            timeouts_due: None,
            waiting_acks: None,
        }
    }

    /// The bytes to send to the client. The caller removes what it has written.
    pub fn output(&mut self) -> &mut BytesMut {
        &mut self.shared.output.bytes
    }

    /// Memory of the complete methods and messages that wait for the cluster, in bytes.
    pub fn waiting_bytes(&self) -> usize {
        self.shared.publisher.bytes() + self.shared.backlog_bytes
    }

    /// Memory that the messages whose bodies are still arriving will take, with that of open transactions, in bytes.
    pub fn unfinished_bytes(&self) -> usize {
        self.shared.unfinished_bytes + self.shared.transaction_bytes
    }

    /// Whether several messages are unfinished: they arrive on several channels at once, or wait for a commit.
    pub fn is_interleaving(&self) -> bool {
        self.shared.unfinished_messages > 1 || self.shared.transaction_bytes > 0
    }

    /// Whether the session takes the frame that starts with `next`, if [`Self::waiting_bytes`] may reach `budget_bytes`.
    ///
    /// Unsent deliveries do not pause reads from the socket, because a client may publish and ack for a long time without reading.
    pub fn wants_input(&self, next: &[u8], budget_bytes: usize) -> bool {
        self.shared.ending.is_none()
            && !self.is_updating_secret
            && self.shared.lookups == 0
            && (self.waiting_bytes() <= budget_bytes || self.looks_for_ack(next, budget_bytes))
            && self.shared.output.bytes.len() < self.shared.delivered_bytes + OUTPUT_BYTES_MAX
    }

    /// Whether to take a frame although blocked publishes exceed the budget. One large message can do that, and only the ack behind it
    /// may unblock it. A settlement takes no further memory, unless it joins the backlog of its channel.
    fn looks_for_ack(&self, next: &[u8], budget_bytes: usize) -> bool {
        self.shared.publisher.blocked().is_some()
            && self.shared.backlog_bytes <= budget_bytes
            && codec::may_be_settlement_or_heartbeat(next)
    }

    /// Whether the broker should select more messages for the client.
    pub fn wants_deliveries(&self) -> bool {
        self.shared.ending.is_none() && self.shared.has_room_for_messages()
    }

    /// Removes and handles the complete frames in `input`, while the session [wants them](Self::wants_input).
    pub fn on_input(&mut self, input: &mut BytesMut, budget_bytes: usize) {
        let mut taken = 0;
        while self.wants_input(&input[taken..], budget_bytes)
            && let Some(decoded) = codec::decode(&input[taken..], self.shared.output.frame_max).transpose()
        {
            if let Err(failure) = decoded.inspect(|it| taken += it.bytes).and_then(|it| self.on_frame(it)) {
                self.end(Ending::Failed(failure));
            }
        }
        input.advance(taken);
    }

    fn on_frame(&mut self, Decoded { channel: number, frame, bytes }: Decoded<'_>) -> Result<(), Failure> {
        let channel_max = self.shared.terms.negotiated.channel_max;
        if number == 0 {
            return self.on_connection_frame(frame);
        } else if number > channel_max {
            let reason = format_args!("channel {number} exceeds the negotiated channel_max ({channel_max})");
            return Err(Failure::new(Code::NotAllowed, reason));
        }
        let channel = self.channels.entry(number).or_insert_with(|| Box::new(Channel::new(number)));
        channel.mark_busy(&mut self.busy);
        channel.on_frame(&mut self.shared, frame, bytes)
    }

    fn on_connection_frame(&mut self, frame: Frame<'_>) -> Result<(), Failure> {
        let unexpected = || Failure::new(Code::ChannelError, "unexpected method on channel 0 of an open connection");
        match frame {
            Frame::Heartbeat => {}
            Frame::Method(AMQPClass::Connection(connection::AMQPMethod::Close(_))) => self.end(Ending::Closed),
            Frame::Method(AMQPClass::Connection(connection::AMQPMethod::UpdateSecret(update))) => {
                self.shared.calls.push((0, Call::UpdateSecret(update.new_secret.as_bytes().to_vec())));
                self.is_updating_secret = true;
            }
            Frame::Method(method) => return Err(unexpected().during(codec::ids(&method))),
            Frame::Publish(_) => return Err(unexpected().during(codec::PUBLISH)),
            Frame::Header { .. } | Frame::Body(_) => {
                return Err(Failure::new(Code::UnexpectedFrame, "content cannot be sent on channel 0"));
            }
        }
        Ok(())
    }

    fn send(&mut self, method: connection::AMQPMethod) {
        self.shared.output.method(0, AMQPClass::Connection(method));
    }

    /// Queues a heartbeat.
    pub fn send_heartbeat(&mut self) {
        self.shared.output.heartbeat();
    }

    fn with_channel(&mut self, number: Option<u16>, handle: impl FnOnce(&mut Channel, &mut Shared)) {
        if let Some(channel) = number.and_then(|number| self.channels.get_mut(&number)) {
            channel.mark_busy(&mut self.busy);
            handle(channel, &mut self.shared);
        }
    }

    /// Handles an event of the pipeline.
    pub fn on_event(&mut self, event: SessionEvent, now: Instant) {
        match self.shared.consumers.on_event(event) {
            None => {}
            Some(ConsumerEvent::Attached { request_id, result }) => {
                let number = self.shared.attaching.remove(&request_id);
                self.with_channel(number, |channel, shared| channel.on_attached(shared, result));
            }
            Some(ConsumerEvent::Leased { consumer, runs, contents }) => {
                let number = self.shared.attached.get(&consumer).copied();
                self.with_channel(number, |it, shared| it.deliveries.on_leased(shared, consumer, &runs, &contents));
            }
            Some(ConsumerEvent::Ended(consumer) | ConsumerEvent::Detached(consumer)) => {
                let number = self.shared.attached.remove(&consumer);
                self.with_channel(number, |channel, shared| channel.deliveries.on_ended(shared, consumer));
            }
            Some(ConsumerEvent::Failed(error)) => self.force_close(&error),
            Some(ConsumerEvent::Other(reply)) => self.on_reply(reply, now),
        }
    }

    fn on_reply(&mut self, reply: Reply, now: Instant) {
        match self.shared.publisher.on_reply(reply, now) {
            Some(Reply::Redirect { reason: error } | Reply::Rejected { request_id: None, error_code: error }) => {
                self.force_close(&error);
            }
            Some(Reply::SendFailed { .. }) => self.force_close(&RoutingError::ConnectionEnded.into()),
            _ => {}
        }
        while let Some(published) = self.shared.publisher.next_outcome() {
            let mut is_lost = false;
            self.with_channel(Some(published.token.channel), |channel, shared| {
                is_lost = channel.on_outcome(shared, published)
            });
            if is_lost {
                let channels = self.channels.values_mut().filter(|channel| channel.transaction.is_none());
                channels.for_each(|channel| channel.deliveries.revoke_held(self.shared.publisher.confirmed()));
            }
        }
    }

    /// Ends the connection for a reason after which the client should connect again.
    pub fn force_close(&mut self, error: &ErrorCode) {
        // The wait for `close-ok` has no timeout, so it must not keep a blocked connection on a server that is leaving.
        self.shared.ending.take_if(|ending| *ending == Ending::Closed && self.is_blocked);
        self.shared.is_forced |= self.shared.ending.is_none();
        self.end(Ending::Failed(Failure::new(Code::ConnectionForced, error)));
    }

    /// Handles the result of the call of a channel.
    pub fn on_answer(&mut self, channel: u16, result: Result<Answer, ErrorCode>) {
        if channel > 0 {
            return self.with_channel(Some(channel), |channel, shared| channel.on_answer(shared, result));
        }
        self.is_updating_secret = false;
        match result {
            Ok(_) => self.send(connection::AMQPMethod::UpdateSecretOk(connection::UpdateSecretOk {})),
            Err(error) => {
                let failure = Failure::new(Code::NotAllowed, format_args!("the new secret was refused: {error}"));
                self.end(Ending::Failed(failure.during(UPDATE_SECRET)));
            }
        }
    }

    /// When [`Self::check_timeouts`] and [`Self::advance`] must be called at the latest.
    pub fn deadline(&self) -> Option<Instant> {
        let for_acks = self.waiting_acks.as_ref().and_then(|waiting| waiting.deadline());
        [self.shared.publisher.deadline(), self.timeouts_due, for_acks].into_iter().flatten().min()
    }

    /// Closes the channels that have left a delivery unacked for too long. `timeout_ms` returns the `x-consumer-timeout` of a queue.
    /// Call [`Self::advance`] afterwards.
    pub fn check_timeouts(&mut self, now: Instant, timeout_ms: impl Fn(&Name) -> Option<u64>) {
        if self.timeouts_due.take_if(|due| *due <= now).is_none() {
            return;
        }
        for (number, channel) in &mut self.channels {
            match channel.deliveries.check_timeouts(now, &timeout_ms) {
                timeouts::Check::Passed(next) => self.timeouts_due = self.timeouts_due.into_iter().chain(next).min(),
                timeouts::Check::TimedOut(timeout) => {
                    // Applications and alerts match RabbitMQ's text.
                    let reason = format_args!(
                        "delivery acknowledgement on channel {number} timed out. Timeout value used: {} ms. \
                         Ack sooner, or raise x-consumer-timeout",
                        timeout.as_millis()
                    );
                    channel.mark_busy(&mut self.busy);
                    channel.fail(&mut self.shared, Failure::new(Code::PreconditionFailed, reason));
                }
            }
        }
    }

    /// Sends confirms, and continues with the methods that have waited. Call it after frames, events and answers, and
    /// after writing output.
    pub fn advance(&mut self, now: Instant) {
        self.shared.publisher.advance(now);
        self.announce_blocking();
        self.advance_channels();
        if self.shared.ending.is_some() && !std::mem::replace(&mut self.is_draining, true) {
            self.channels.values_mut().for_each(|channel| channel.mark_busy(&mut self.busy));
            self.advance_channels();
        }
        self.advance_waiting_acks(now);
        if std::mem::take(&mut self.shared.has_new_deliveries) {
            self.timeouts_due = self.timeouts_due.into_iter().chain([now + timeouts::CHECK_DELAY]).min();
        }
    }

    fn advance_channels(&mut self) {
        self.busy.retain(|number| {
            let Some(channel) = self.channels.get_mut(number) else { return false };
            let is_busy = channel.advance(&mut self.shared);
            if !is_busy && channel.is_unused() {
                self.channels.remove(number);
            }
            is_busy
        });
    }

    fn advance_waiting_acks(&mut self, now: Instant) {
        let Self { channels, busy, shared, waiting_acks, .. } = self;
        let blocked = shared.publisher.blocked();
        if blocked.is_none() && waiting_acks.is_none() {
            return;
        }
        let awaited = busy.iter().filter_map(|number| channels.get(number)?.awaited_publish(shared)).max();
        let Some(up_to) = awaited else {
            waiting_acks.take_if(|waiting| !waiting.awaits_answer());
            return waiting_acks.iter_mut().for_each(|waiting| waiting.advance(now, None));
        };
        let waiting = waiting_acks.get_or_insert_default();
        waiting.advance(now, blocked.map(|_| shared.publisher.confirmed()));
        // A full disk has no margin.
        if matches!(blocked, Some(SendFailure::Blocked(_))) {
            waiting.announce(up_to, || {
                let mut acks = Vec::new();
                let mut room = limits::ANNOUNCED_ACKS_MAX;
                for number in busy.iter() {
                    if let Some(channel) = channels.get_mut(number) {
                        room -= channel.deliveries.take_unannounced(shared, room, &mut acks);
                    }
                }
                acks
            });
        }
    }

    /// Takes the [`RoutingChange::AnnounceAcks`] that is due. There is no further one before [`Self::on_announced`].
    pub fn take_announcement(&mut self) -> Option<RoutingChange> {
        self.waiting_acks.as_mut()?.take_announcement()
    }

    /// Handles the result of an announcement. One that has failed is repeated later, and its acks keep waiting.
    pub fn on_announced(&mut self, has_succeeded: bool, now: Instant) {
        let Some(waiting) = &mut self.waiting_acks else { return };
        if has_succeeded {
            waiting.on_success();
            self.shared.publisher.resume();
        } else {
            waiting.on_failure(now);
        }
    }

    /// Why settlements wait behind blocked publishes. It returns that once a second while those make no progress.
    pub fn take_reason_for_waiting_acks(&mut self) -> Option<&SendFailure> {
        if self.waiting_acks.as_mut()?.take_report() { self.shared.publisher.blocked() } else { None }
    }

    fn announce_blocking(&mut self) {
        let reason = self.shared.publisher.blocked();
        if std::mem::replace(&mut self.is_blocked, reason.is_some()) != reason.is_some()
            && self.shared.terms.negotiated.notifies_blocked
        {
            let method = match reason.map(|reason| ShortString::truncated(reason.to_string())) {
                Some(reason) => connection::AMQPMethod::Blocked(connection::Blocked { reason }),
                None => connection::AMQPMethod::Unblocked(connection::Unblocked {}),
            };
            self.send(method);
        }
    }

    /// Whether a method or the end of the connection may be waiting for acks to be committed, which then must not linger.
    pub fn awaits_commit(&self) -> bool {
        let mut busy = self.busy.iter().filter_map(|number| self.channels.get(number));
        self.shared.ending.is_some() || busy.any(|channel| !channel.awaits_answer())
    }

    /// The message that a quota blocks, and the reason. Call [`Self::on_room`] once the broker has room for it.
    pub fn awaits_room(&self) -> Option<(&OutgoingMessage, &SendFailure)> {
        self.shared.publisher.awaits_room().zip(self.shared.publisher.blocked())
    }

    /// Lets the blocked message be sent again.
    pub fn on_room(&mut self) {
        self.shared.publisher.on_room();
    }

    /// Takes the commands of consumers. They have waited for the publishes that they must follow, so they may overtake the others.
    pub fn take_acks(&mut self) -> Vec<Bytes> {
        self.shared.consumers.take_commands()
    }

    /// Takes the commands that publish, which must be submitted in order.
    pub fn take_commands(&mut self) -> Vec<Bytes> {
        let mut commands = Vec::new();
        self.shared.publisher.submit(&mut commands);
        commands
    }

    /// Takes the new calls, each with its channel. They may run concurrently.
    pub fn take_calls(&mut self) -> Vec<(u16, Call)> {
        std::mem::take(&mut self.shared.calls)
    }

    /// Takes the counts of the messages since the last call.
    pub fn take_counts(&mut self) -> Counts {
        std::mem::take(&mut self.shared.counts)
    }

    /// Takes the reasons for which the server has closed channels. Many clients do not report them.
    pub fn take_failures(&mut self) -> Vec<Failure> {
        std::mem::take(&mut self.shared.failures)
    }

    /// Number of publishes that have had an outcome.
    pub fn outcomes(&self) -> u64 {
        self.shared.publisher.confirmed()
    }

    /// Number of channels.
    pub fn channels(&self) -> usize {
        self.channels.len()
    }

    /// Whether publishes wait for a quota, a full queue or disk space.
    pub fn is_blocked(&self) -> bool {
        self.is_blocked
    }

    /// Stops taking frames and delivering messages, unless the session is ending already. What was received goes on.
    pub fn end(&mut self, ending: Ending) {
        self.shared.ending.get_or_insert(ending);
    }

    /// How the connection ends, once that is known.
    pub fn ending(&self) -> Option<&Ending> {
        self.shared.ending.as_ref()
    }

    /// Whether the session is ending, and all that it has received is committed.
    pub fn is_drained(&self) -> bool {
        self.is_draining && self.busy.is_empty() && self.shared.consumers.is_idle()
    }

    /// Queues the last frame. A client gets `connection.close-ok` only if the session is [drained](Self::is_drained).
    pub fn close(&mut self) {
        if self.shared.ending == Some(Ending::Closed) && !self.is_drained() {
            let reason = "the last publishes or acks were not committed; connect again, and resend what is unconfirmed";
            self.shared.ending = Some(Ending::Failed(Failure::new(Code::ConnectionForced, reason)));
        }
        match &self.shared.ending {
            Some(Ending::Closed) => self.send(connection::AMQPMethod::CloseOk(connection::CloseOk {})),
            Some(Ending::Failed(failure)) => self.shared.output.close(0, failure),
            Some(Ending::Lost) | None => {}
        }
    }

    /// Frees the memory of a past burst. Call it when the connection is idle.
    pub fn shrink(&mut self) {
        let shared = &mut self.shared;
        if shared.output.bytes.is_empty() {
            shared.output.bytes = BytesMut::new();
            shared.delivered_bytes = 0;
        }
        shared.head = Default::default();
        shared.exchanges = Default::default();
        shared.publisher.shrink();
        shared.consumers.shrink();
    }
}
