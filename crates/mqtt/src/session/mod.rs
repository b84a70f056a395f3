//! The rules of MQTT for one connection, from its CONNACK to its end.
//!
//! An [`MqttSession`] is pure: it takes packets and broker events, and yields bytes for the client and commands for the
//! broker. It answers a packet only once the cluster has committed its effect.

mod inbound;
mod leases;
mod outbound;
mod relayed;
mod replays;
mod requests;
mod statistics;
mod subscriptions;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use mqtt_proto::Protocol;
use mqtt_proto::v5::{self, DisconnectReasonCode as Code, Packet};
use restante_broker::metrics::mqtt::{Counts, Incident};
use restante_broker::{OutgoingMessage, Relayed, SessionEvent};
use restante_proto::messaging::session::{Replay, SessionChange, SessionState, Source};
use restante_proto::security::permission::Grants;
use restante_proto::wire::client::{Reply, SendFailure};
use restante_proto::wire::frame;
use restante_proto::{ErrorCode, Name, ProducerId, RequestId, Time, limits};
use restante_runtime::Instant;
use rustc_hash::FxHashMap;

use self::inbound::Inbound;
pub(crate) use self::inbound::TOPIC_ALIAS_MAX;
use self::outbound::{OUTPUT_BYTES_MAX, Outbound};
use self::replays::Replays;
use self::requests::{Answer, Request, SHARED_PREFETCH_MAX};
pub use self::statistics::Statistic;
use self::statistics::Statistics;
use self::subscriptions::Subscriptions;
use crate::codec::{self, Encoder};
use crate::failure::Failure;

/// No more input is read while this many commands await their replies.
const REQUESTS_MAX: usize = 256;
/// The type of a SUBSCRIBE, in the upper half of its first byte.
const SUBSCRIBE_TYPE: u8 = 8;
const UNSUBSCRIBE_TYPE: u8 = 10;

/// What the handshake has settled.
#[derive(Debug, Clone)]
pub struct Terms {
    /// The client's id.
    pub client: Name,
    /// This server's name.
    pub server: Name,
    /// Maximum number of QoS 1 and 2 messages that await an ack from the client.
    pub window: usize,
    /// The session's expiry in milliseconds, or `None` if it never expires.
    pub expiry_ms: Option<u64>,
    /// The filters that the client may not subscribe to.
    pub denied_filters: Vec<String>,
    /// Whether the client is a bridge, whose subscriptions have No Local and Retain As Published.
    pub is_bridge: bool,
    /// For how long the lease of a message that the client has not acked is renewed.
    pub max_lease: Duration,
    /// The server's payload limit, in bytes.
    pub max_payload: usize,
    /// Request ids count up from this one. It must be random, and far enough below the maximum.
    pub request_id: RequestId,
}

/// How a connection ends.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Ending {
    /// The client has sent a DISCONNECT.
    Disconnected {
        /// Whether it has asked for its will to be published.
        publishes_will: bool,
    },
    /// The client has closed the connection without a DISCONNECT.
    Lost,
    /// The server closes the connection.
    Failed(Failure),
}

/// One connection's view of an MQTT session.
#[derive(Debug)]
pub struct MqttSession {
    client: Name,
    server: Name,
    producer: ProducerId,
    expiry_ms: Option<u64>,
    denied_filters: Vec<String>,
    is_bridge: bool,
    max_lease: Duration,
    /// Maximum size of a packet from the client, in bytes.
    packet_bytes_max: usize,
    output: Encoder,
    /// What has arrived since the last [`Self::take_counts`].
    received: Counts,
    /// The subscriptions that were rejected since the last [`Self::take_incidents`], as text for the log.
    rejections: Vec<String>,
    statistics: Option<Box<Statistics>>,
    inbound: Inbound,
    outbound: Outbound,
    subscriptions: Subscriptions,
    replays: Replays,
    /// The commands that must be submitted in order.
    commands: Vec<Bytes>,
    last_request_id: RequestId,
    requests: FxHashMap<RequestId, Request>,
    answers: FxHashMap<RequestId, Answer>,
    /// The PUBRELs to record.
    released: Vec<u16>,
    /// Whether the next packet changes subscriptions, and so waits for the publishes that are offered to the relay.
    awaits_offer: bool,
    ending: Option<Ending>,
}

/// Converts a Session Expiry Interval to milliseconds.
pub(crate) fn expiry_ms(seconds: u32) -> Option<u64> {
    (seconds < u32::MAX).then(|| u64::from(seconds) * 1000)
}

/// The failure of a connection whose session the cluster has disconnected.
fn session_lost() -> Failure {
    Failure::new(Code::ServerBusy, "an operator has ended the session, or the cluster has lost this server; reconnect")
}

impl MqttSession {
    /// Continues from the `state` that the cluster has returned. `output` must hold the CONNACK.
    pub fn new(terms: Terms, state: &SessionState, mut output: Encoder, now: Instant) -> Self {
        let mut subscriptions = Subscriptions::new(&state.subscriptions, output.protocol == Protocol::V500);
        state.superseded.iter().for_each(|superseded| subscriptions.on_superseded(superseded.clone()));
        let mut session = Self {
            inbound: Inbound::new(state.producer, &state.received),
            outbound: Outbound::new(terms.client.clone(), state, terms.window, &mut output),
            client: terms.client,
            server: terms.server,
            producer: state.producer,
            expiry_ms: terms.expiry_ms,
            denied_filters: terms.denied_filters,
            is_bridge: terms.is_bridge,
            max_lease: terms.max_lease,
            packet_bytes_max: codec::accepted_packet_bytes(terms.max_payload),
            output,
            received: Counts::default(),
            rejections: Vec::new(),
            statistics: subscriptions.has_prefix(statistics::PREFIX).then(|| Box::new(Statistics::new(now))),
            subscriptions,
            replays: Replays::new(&state.replays),
            commands: Vec::new(),
            last_request_id: terms.request_id,
            requests: FxHashMap::default(),
            answers: FxHashMap::default(),
            released: Vec::new(),
            awaits_offer: false,
            ending: None,
        };
        // Subscribing again checks the permissions, restores a group's queue that was deleted, and starts a consumer.
        for (source, subscription) in state.subscriptions.iter().filter(|(it, _)| !matches!(it, Source::Topics(_))) {
            let source = source.clone();
            let subscription = *subscription;
            session.change(SessionChange::Subscribe { source, subscription, replay: Replay::Never }, None);
        }
        session
    }

    /// Drops forbidden publishes from now on, instead of closing the connection.
    pub fn silence_denials(&mut self) {
        self.inbound.silences_denials = true;
    }

    /// The name of the client.
    pub fn client(&self) -> &Name {
        &self.client
    }

    /// Takes the counts of the packets that were received and sent.
    pub fn take_counts(&mut self) -> (Counts, Counts) {
        (std::mem::take(&mut self.received), std::mem::take(&mut self.output.sent))
    }

    /// Takes what was rejected without ending the connection, with the reasons. Many clients do not report it.
    pub fn take_incidents(&mut self) -> impl Iterator<Item = (Incident, String)> + use<> {
        let filters = std::mem::take(&mut self.rejections).into_iter().map(|it| (Incident::SubscriptionRejected, it));
        filters
            .chain(std::mem::take(&mut self.inbound.rejections).into_iter().map(|it| (Incident::PublishRejected, it)))
    }

    fn request_id(&mut self) -> RequestId {
        self.last_request_id += 1;
        self.last_request_id
    }

    /// The bytes to send to the client. The caller removes what it has written.
    pub fn output(&mut self) -> &mut BytesMut {
        &mut self.output.bytes
    }

    /// Whether the session takes more packets, if unanswered publishes may take `budget_bytes` of memory.
    pub fn wants_input(&self, budget_bytes: usize) -> bool {
        self.ending.is_none()
            && !self.awaits_offer
            && self.inbound.publisher.bytes() <= budget_bytes
            && self.requests.len() < REQUESTS_MAX
            && self.output.bytes.len() < 2 * OUTPUT_BYTES_MAX + self.packet_bytes_max
    }

    /// The size of the packet at the start of `input` in bytes, if that is known and within the limit.
    pub fn packet_bytes(&self, input: &[u8]) -> Option<usize> {
        codec::packet_bytes(input, self.packet_bytes_max).ok().flatten()
    }

    /// Whether the broker should select more messages for the client.
    pub fn wants_deliveries(&self) -> bool {
        self.ending.is_none()
            && self.outbound.relayed.is_empty()
            && self.outbound.waiting_bytes() + self.output.bytes.len() < OUTPUT_BYTES_MAX
    }

    /// Whether a publish from the client has no outcome yet.
    pub fn has_unanswered_publishes(&self) -> bool {
        !self.inbound.publisher.is_empty()
    }

    /// Whether a publish has no outcome because the broker has put it off, for example under a quota.
    pub fn has_deferred_publishes(&self) -> bool {
        self.inbound.publisher.is_deferred()
    }

    /// Whether a publish from the client is in no command yet.
    pub fn has_unsubmitted_publishes(&self) -> bool {
        self.inbound.publisher.has_unsubmitted()
    }

    /// Removes and handles the complete packets in `input`, while the session [wants them](Self::wants_input).
    ///
    /// The settings of a subscription follow from the client's permissions, so `grants` must include all that was granted
    /// before the input arrived. Without them it stops at a SUBSCRIBE, and returns `true`.
    pub fn on_input(&mut self, input: &mut BytesMut, budget_bytes: usize, grants: Option<&Grants>) -> bool {
        while self.wants_input(budget_bytes) {
            if input.first().is_some_and(|first| matches!(first >> 4, SUBSCRIBE_TYPE | UNSUBSCRIBE_TYPE)) {
                self.inbound.log_waiting();
                self.awaits_offer = self.inbound.is_offering();
                if self.awaits_offer {
                    break;
                }
            }
            let before = input.len();
            let is_complete = || self.packet_bytes(input).is_some_and(|bytes| bytes <= before);
            if grants.is_none() && input.first().is_some_and(|first| first >> 4 == SUBSCRIBE_TYPE) && is_complete() {
                return true;
            }
            match codec::decode(self.output.protocol, input, self.packet_bytes_max).transpose() {
                None => break,
                Some(packet) => {
                    self.received.add(matches!(packet, Ok(Packet::Publish(_))), before - input.len());
                    if let Err(failure) = packet.and_then(|packet| self.on_packet(packet, grants)) {
                        self.end(Ending::Failed(failure));
                    }
                }
            }
        }
        false
    }

    fn on_packet(&mut self, packet: Packet, grants: Option<&Grants>) -> Result<(), Failure> {
        match packet {
            Packet::Publish(publish) => self.inbound.on_publish(publish, &mut self.output)?,
            Packet::Pubrel(release) => {
                self.inbound.on_release(release.pid)?;
                self.released.push(release.pid.value());
            }
            Packet::Puback(ack) => self.outbound.on_puback(&ack),
            Packet::Pubrec(ack) => self.outbound.on_pubrec(&ack, &mut self.output),
            Packet::Pubcomp(ack) => self.outbound.on_pubcomp(ack.pid),
            Packet::Subscribe(subscribe) => self.on_subscribe(subscribe, grants.expect("`on_input` has the grants"))?,
            Packet::Unsubscribe(unsubscribe) => self.on_unsubscribe(unsubscribe.pid, &unsubscribe.topics)?,
            Packet::Pingreq => self.send_pingresp(),
            Packet::Disconnect(v5::Disconnect { reason_code, properties }) => {
                match properties.session_expiry_interval {
                    Some(1..) if self.expiry_ms == Some(0) => {
                        return Err(Failure::violation(
                            "a session whose expiry was 0 cannot get another in DISCONNECT",
                        ));
                    }
                    seconds => self.expiry_ms = seconds.map_or(self.expiry_ms, expiry_ms),
                }
                self.end(Ending::Disconnected { publishes_will: reason_code != Code::NormalDisconnect });
            }
            Packet::Connect(_) => return Err(Failure::violation("a connection has only one CONNECT")),
            Packet::Auth(_) => return Err(Failure::violation("the CONNECT had no authentication method")),
            Packet::Connack(_) | Packet::Suback(_) | Packet::Unsuback(_) | Packet::Pingresp => {
                return Err(Failure::violation("only a server may send this packet"));
            }
        }
        Ok(())
    }

    /// Queues a PINGRESP.
    pub fn send_pingresp(&mut self) {
        self.output.put(Packet::Pingresp);
    }

    /// Handles an event of the pipeline.
    pub fn on_event(&mut self, event: SessionEvent, now: Instant) {
        if let Err(failure) = self.handle(event, now) {
            // An ack for a later publish would tell the client that the earlier ones are stored too.
            self.inbound.abandon();
            // A session that is taken over or loses its server first loses the consumers of its queues, which looks like
            // their deletion. The DISCONNECT must name the cause that follows.
            self.ending.take_if(|it| matches!(it, Ending::Failed(it) if it.code == Code::AdministrativeAction));
            self.end(Ending::Failed(failure));
        }
    }

    fn handle(&mut self, SessionEvent { reply, contents }: SessionEvent, now: Instant) -> Result<(), Failure> {
        let Some(reply) = self.inbound.publisher.on_reply(reply, now) else {
            return self.inbound.answer_outcomes(&mut self.output);
        };
        match reply {
            Reply::SendFailed { reason: SendFailure::ProducerClosed, .. } => return Err(session_lost()),
            Reply::Deliver { deliveries, .. } => {
                deliveries
                    .iter()
                    .zip(&contents)
                    .for_each(|(run, contents)| self.outbound.on_run(run, contents, None, now));
            }
            Reply::Leased { consumer, lease_ms, deliveries, .. } => {
                for ((tag, run), contents) in deliveries.iter().zip(&contents) {
                    self.outbound.on_run(run, contents, Some((consumer, *tag, lease_ms)), now);
                }
            }
            Reply::Withdrawn { offset, .. } => self.outbound.on_withdrawn(offset),
            Reply::LeasesExpired { consumer, tags, cancelled: true } => self.outbound.on_leases_stopped(consumer, tags),
            Reply::LeasesExpired { consumer, tags, .. } => self.outbound.on_leases_ended(consumer, tags),
            Reply::SessionUpdated { request_id, copied } => self.on_updated(request_id, *copied, now),
            Reply::Attached { request_id, attached } => {
                self.on_consuming(request_id, attached.link.consumer, attached.lease_ms)
            }
            Reply::ConsumerDetached(link) if !link.is_queue() => return Err(session_lost()),
            Reply::ConsumerDetached(link) => {
                if self.outbound.consumers.get(&link.consumer).is_some_and(|shared| shared.is_subscribed) {
                    let reason = "an operator has disconnected a subscription or deleted its queue; reconnect";
                    return Err(Failure::new(Code::AdministrativeAction, reason));
                }
                // The UNSUBSCRIBE of a group's last member deletes the queue.
                self.outbound.consumers.remove(&link.consumer);
            }
            Reply::Fenced { .. } => {
                let reason = "another connection has taken over the client id, or the client was deregistered";
                return Err(Failure::new(Code::SessionTakenOver, reason));
            }
            Reply::Rejected { request_id: Some(request_id), error_code } => self.on_rejected(request_id, error_code)?,
            // Another server has space, so the client must not take this for a quota.
            Reply::Redirect { reason: reason @ ErrorCode::DiskFull } => {
                return Err(Failure::new(Code::ServerBusy, reason));
            }
            Reply::Rejected { error_code, .. } | Reply::Redirect { reason: error_code } => {
                return Err(error_code.into());
            }
            _ => {}
        }
        Ok(())
    }

    /// When [`Self::advance`] and [`Self::send_statistics`] must be called at the latest.
    pub fn deadline(&self) -> Option<Instant> {
        let replay = self.replays.deadline().filter(|_| self.answers.is_empty());
        let renewals = self.outbound.consumers.values().filter_map(|shared| shared.leases.deadline()).chain(replay);
        let while_open = renewals.chain(self.statistics.as_ref().map(|it| it.due)).filter(|_| self.ending.is_none());
        while_open.chain(self.inbound.publisher.deadline()).min()
    }

    /// Encodes the messages that the client can take now. Call it after packets and events, and after writing output.
    /// Returns whether it has more to do, and must be called again without such a cause.
    pub fn advance(&mut self, now: Instant) -> bool {
        self.inbound.publisher.advance(now);
        if self.ending.is_some() {
            return false;
        }
        let has_more = self.outbound.send(&mut self.subscriptions, &mut self.output, now);
        while let Some((source, consumer, tag)) = self.outbound.next_claim() {
            self.change(SessionChange::Claim { source, consumer, tag }, None);
        }
        // A step behind an unanswered SUBSCRIBE or UNSUBSCRIBE could continue a replay that those restart or cancel.
        if self.answers.is_empty() {
            for (filter, from) in self.replays.take_steps(self.outbound.has_unacked_replay(), now) {
                let includes_parent = self.subscriptions.includes_parent(&filter);
                self.change(SessionChange::ContinueReplay { filter, includes_parent, from }, None);
            }
        }
        let withheld = if self.wants_deliveries() { 0 } else { SHARED_PREFETCH_MAX as u64 };
        self.outbound.consumers.iter_mut().for_each(|(_, it)| it.leases.renew(self.max_lease, withheld, now));
        has_more
    }

    /// Takes the commands that record acks. They may overtake the others, and so get through under backpressure.
    pub fn take_acks(&mut self) -> Vec<Bytes> {
        fn front<T>(list: &mut Vec<T>) -> Vec<T> {
            let rest = list.split_off(list.len().min(limits::PACKET_IDS_MAX));
            std::mem::replace(list, rest)
        }
        let mut commands = self.take_settlements();
        commands.extend(self.outbound.take_acks().iter().map(frame::encode));
        while self.released.len() + self.outbound.delivered.len() + self.outbound.completed.len() > 0 {
            let delivered = front(&mut self.outbound.delivered);
            let completed = front(&mut self.outbound.completed);
            let progress = SessionChange::Progress { released: front(&mut self.released), delivered, completed };
            commands.push(self.encode_change(progress, None));
        }
        commands
    }

    /// Takes the publishes to offer to the broker's relay, with their producer. Call it before [`Self::take_commands`], and pass the
    /// result to [`Self::on_offer_ended`].
    pub fn take_offer(&mut self) -> Option<(ProducerId, Vec<OutgoingMessage>)> {
        // A relayed publish could overtake an unanswered SUBSCRIBE or UNSUBSCRIBE.
        if !self.answers.is_empty() {
            self.inbound.log_waiting();
        }
        Some((self.producer, self.inbound.take_offer()?))
    }

    /// Records how many of the offered publishes were relayed. The others become commands.
    pub fn on_offer_ended(&mut self, relayed: usize) {
        self.awaits_offer = false;
        self.inbound.on_offer_ended(relayed);
    }

    /// Queues publishes that were relayed to this session, behind the deliveries so far.
    pub fn on_relayed(&mut self, relayed: Arc<Relayed>) {
        let found = self.subscriptions.match_published(&relayed.run.topic, relayed.run.from == self.client, false);
        self.outbound.relayed.push(relayed, found);
    }

    /// Takes the other commands, which must be submitted in order.
    pub fn take_commands(&mut self) -> Vec<Bytes> {
        self.close_drained_consumers();
        self.inbound.submit(&mut self.commands);
        std::mem::take(&mut self.commands)
    }

    /// Stops taking packets and sending messages, unless the session is ending already. The publishes that were
    /// received go on.
    pub fn end(&mut self, ending: Ending) {
        self.ending.get_or_insert(ending);
    }

    /// How the connection ends, once that is known.
    pub fn ending(&self) -> Option<&Ending> {
        self.ending.as_ref()
    }

    /// Returns the last commands, and queues a DISCONNECT if the server ends the connection.
    ///
    /// `now` is the time of the server's state. `failed_at` is the start of a failure of the server that explains a lost or
    /// silent connection.
    pub fn close(&mut self, now: Time, failed_at: Option<Time>) -> Vec<Bytes> {
        let mut commands = self.take_acks();
        if let Some(Ending::Lost | Ending::Failed(Failure { code: v5::DisconnectReasonCode::KeepAliveTimeout, .. })) =
            self.ending
        {
            self.abandon_consumers();
        }
        self.outbound.consumers.keys().copied().collect::<Vec<_>>().into_iter().for_each(|it| self.close_consumer(it));
        let publishes_will = self.ending != Some(Ending::Disconnected { publishes_will: false });
        let expiry_ms = self.expiry_ms;
        let delivered = self.outbound.last_sent;
        let failed_at = match self.ending {
            Some(Ending::Failed(Failure { code: Code::ServerBusy | Code::ServerShuttingDown, .. })) => {
                failed_at.or(Some(now))
            }
            Some(Ending::Lost | Ending::Failed(Failure { code: Code::KeepAliveTimeout, .. })) => failed_at,
            _ => None,
        };
        self.change(SessionChange::Close { expiry_ms, publishes_will, delivered, failed_at }, None);
        if let Some(Ending::Failed(failure)) = &self.ending {
            // Without a property, paho 2.1 reports any DISCONNECT as normal.
            let properties =
                v5::DisconnectProperties { reason_string: Some(failure.reason.as_str().into()), ..Default::default() };
            self.output.put(v5::Disconnect { reason_code: failure.code, properties });
        }
        commands.append(&mut self.commands);
        commands
    }

    /// Frees the memory of a past burst. Call it when the connection is idle.
    pub fn shrink(&mut self) {
        if self.output.bytes.is_empty() {
            self.output.bytes = BytesMut::new();
        }
        self.requests.shrink_to_fit();
        self.answers.shrink_to_fit();
        self.inbound.shrink();
        self.outbound.shrink(&mut self.subscriptions);
    }
}
