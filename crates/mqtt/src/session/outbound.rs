//! The messages that a client receives, from their delivery by the broker to their PUBACK or PUBCOMP.
//!
//! The packet id of a message from the inbox is a function of its offset. So it is durable before the PUBLISH is sent,
//! and a resend from any server has the same id and the same order, at no cost in the log.
//!
//! A message that matches several subscription identifiers is sent once for each. It stays in the inbox until the client
//! has acked all of these copies, and the PUBRECs of those at QoS 2 are recorded together.
//!
//! A message from a queue is sent under its lease, with an id from another range, and goes to another member if the
//! connection ends. At QoS 2 that must not happen, so it is first claimed: moved into the inbox.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use litemap::LiteMap;
use mqtt_proto::v5::{self, VarByteInt};
use mqtt_proto::{Pid, Protocol, QoS, QosPid};
use restante_proto::messaging::mqtt_topic::is_reserved;
use restante_proto::messaging::session::{Copies, SessionState, Source};
use restante_proto::messaging::sharing::Address;
use restante_proto::queue::{Nack, Settlement, Tags};
use restante_proto::request::command::Command;
use restante_proto::wire::client::{Delivery, DeliveryRun};
use restante_proto::{ConsumerId, Epoch, Name, Offset, RegistrationId, Tag, limits};
use restante_runtime::Instant;
use rustc_hash::{FxHashMap, FxHashSet};

use super::leases::Shared;
use super::relayed::RelayedQueue;
use super::subscriptions::{Match, Options, Subscriptions};
use crate::codec::Encoder;
use crate::message::{MISSED, Message, count_property};
use crate::topic::topic_name;

/// Packet ids up to this one are for the inbox, and the others for leases.
const INBOX_IDS: u16 = 49_152;
/// Spreads packet ids. It is coprime to [`INBOX_IDS`], so its multiples differ.
const ID_STRIDE: u64 = 4099;
/// No more messages are encoded while this many bytes wait for the socket.
pub(super) const OUTPUT_BYTES_MAX: usize = 64 << 10;
/// Maximum number of messages and copies that one call handles. Those that are discarded do not fill the output.
const SENT_PER_CALL_MAX: usize = 1024;
/// A message is claimed only while fewer than this many are on their way to the client.
const CLAIMS_MAX: usize = 64;
/// Maximum number of unfinished QoS 2 messages for an MQTT 3 client, which cannot state a Receive Maximum. A Mosquitto bridge
/// (2.0.20, 2.1.2) holds 20 by default, and acks and drops the others.
const MQTT_3_QOS_2_WINDOW: usize = 20;

/// Where a message is, and so how it is acked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Place {
    Inbox(Offset),
    Lease(ConsumerId, Tag),
}

/// A message that has not been sent yet.
#[derive(Debug, Clone)]
struct Waiting {
    place: Place,
    delivery: Delivery,
    content: Bytes,
    arrived: Instant,
    /// The number of relayed runs that arrived before it.
    relayed_before: u64,
    /// For one of several copies of a message, its options and the number of copies that follow it.
    copy: Option<(Options, u64)>,
}

/// The progress of a message that is sent as several copies.
#[derive(Debug)]
struct Copying {
    /// Number of copies that are not sent or not acked yet.
    open: usize,
    /// The packet ids of those that have a PUBREC.
    received: Vec<u16>,
}

/// The state of a packet id that is in use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Flight {
    AwaitingPuback(Place),
    AwaitingPubrec(Offset),
    /// The PUBREC is being recorded. A PUBREL before that could lead to a second PUBLISH after a failover.
    Recording(Offset),
    AwaitingPubcomp,
}

/// The deliveries of one connection.
#[derive(Debug)]
pub(super) struct Outbound {
    client: Name,
    pub registration: RegistrationId,
    pub epoch: Epoch,
    /// The client's Receive Maximum, or our own lower limit.
    pub window: usize,
    /// How many of the messages in the window may be at QoS 2, and how many are.
    qos_2_window: usize,
    qos_2_in_flight: usize,
    waiting: VecDeque<Waiting>,
    waiting_bytes: usize,
    pub relayed: RelayedQueue,
    in_flight: FxHashMap<u16, Flight>,
    copying: BTreeMap<Offset, Copying>,
    /// Completed ids that the cluster may still list as releasing. Reusing one could draw a stray PUBREL after a failover.
    completing: FxHashSet<u16>,
    next_lease_id: u16,
    copies: VecDeque<Copies>,
    /// No retained message in the inbox has a higher offset.
    last_copied: Offset,
    /// The offsets that the broker has delivered and that must not be acked yet, in ascending order.
    unfinished: VecDeque<Offset>,
    /// The last offset that the broker has delivered.
    last_arrived: Offset,
    /// The offsets to ack.
    finished: Vec<Offset>,
    /// The last offset that was sent to the client.
    pub last_sent: Offset,
    pub consumers: LiteMap<ConsumerId, Shared>,
    to_claim: VecDeque<(ConsumerId, Tag)>,
    /// The claims that await their reply.
    claiming: Vec<(ConsumerId, Tag)>,
    /// The PUBRECs and PUBCOMPs to record.
    pub delivered: Vec<(Offset, u16)>,
    pub completed: Vec<u16>,
}

fn pid(id: u16) -> Pid {
    // Only a session that was not opened over MQTT can hold the id 0.
    Pid::try_from(id).unwrap_or_default()
}

fn remove_offset(sorted: &mut VecDeque<Offset>, offset: Offset) {
    if let Ok(index) = sorted.binary_search(&offset) {
        sorted.remove(index);
    }
}

impl Outbound {
    /// Resumes the deliveries of a session, and resends its PUBRELs.
    pub fn new(client: Name, state: &SessionState, window: usize, output: &mut Encoder) -> Self {
        state.releasing.iter().for_each(|id| _ = output.put(v5::Pubrel::new_success(pid(*id))));
        Self {
            client,
            registration: state.registration,
            epoch: state.epoch,
            window,
            qos_2_window: if output.protocol == Protocol::V500 { window } else { window.min(MQTT_3_QOS_2_WINDOW) },
            qos_2_in_flight: state.releasing.len(),
            waiting: VecDeque::new(),
            waiting_bytes: 0,
            relayed: RelayedQueue::default(),
            in_flight: state.releasing.iter().map(|id| (*id, Flight::AwaitingPubcomp)).collect(),
            copying: BTreeMap::new(),
            completing: FxHashSet::default(),
            // Some clients send the acks of one connection on the next, where they must not match.
            next_lease_id: (state.producer.index() as u16).wrapping_mul(4099),
            copies: state.copies.iter().cloned().collect(),
            last_copied: state.copies.last().map_or(state.acked, |copies| copies.last),
            unfinished: VecDeque::new(),
            last_arrived: state.acked,
            finished: Vec::new(),
            last_sent: state.acked,
            consumers: LiteMap::new(),
            to_claim: VecDeque::new(),
            claiming: Vec::new(),
            delivered: Vec::new(),
            completed: Vec::new(),
        }
    }

    /// Size of the messages that wait to be sent, in bytes.
    pub fn waiting_bytes(&self) -> usize {
        self.waiting_bytes
    }

    /// Records which subscription some messages are for. They are delivered afterwards.
    pub fn on_copied(&mut self, copies: Copies) {
        if matches!(copies.source, Source::Topics(_)) {
            self.last_copied = copies.last;
        }
        self.copies.push_back(copies);
    }

    /// Whether the client has yet to ack a retained message, or a message before one.
    pub fn has_unacked_replay(&self) -> bool {
        self.unfinished.front().is_some_and(|first| *first <= self.last_copied)
    }

    /// Queues a run from the inbox. With `lease`, the run is from a queue: that holds its consumer, its first tag and
    /// the duration of its leases in milliseconds.
    pub fn on_run(&mut self, run: &DeliveryRun, contents: &[u8], lease: Option<(ConsumerId, Tag, u64)>, now: Instant) {
        // The contents share the buffer of their log entry, which a slow client must not keep in memory.
        let mut contents = Bytes::copy_from_slice(contents);
        self.waiting_bytes += contents.len();
        for (index, delivery) in (0..).zip(run.iter()) {
            let place = match lease {
                Some((consumer, first, lease_ms)) => {
                    let tag = Tag(first.0 + index);
                    if let Some(shared) = self.consumers.get_mut(&consumer) {
                        shared.leases.on_leased(tag, lease_ms, now);
                    }
                    Place::Lease(consumer, tag)
                }
                None => {
                    self.unfinished.push_back(delivery.offset);
                    self.last_arrived = delivery.offset;
                    Place::Inbox(delivery.offset)
                }
            };
            let content = contents.split_to(delivery.content_bytes as usize);
            let relayed_before = self.relayed.end();
            self.waiting.push_back(Waiting { place, delivery, content, arrived: now, relayed_before, copy: None });
        }
        if let Some((consumer, ..)) = lease {
            self.return_unsent(consumer);
        }
    }

    /// Gives the messages of `consumer` that are neither sent nor claimed back to their queue, if the client has unsubscribed.
    pub fn return_unsent(&mut self, consumer: ConsumerId) {
        let Some(shared) = self.consumers.get_mut(&consumer).filter(|it| !it.is_subscribed) else { return };
        let own_tag = |place: Place| match place {
            Place::Lease(id, tag) if id == consumer => Some(tag),
            _ => None,
        };
        let unclaimed = self.to_claim.iter().map(|(id, tag)| Place::Lease(*id, *tag));
        for tag in self.waiting.iter().map(|it| it.place).chain(unclaimed).filter_map(own_tag) {
            shared.leases.settle(tag, Settlement::Return);
        }
        self.to_claim.retain(|(id, _)| *id != consumer);
        self.drop_waiting(|place| own_tag(place).is_some());
    }

    /// Drops a message that has expired or was purged, unless it was sent.
    pub fn on_withdrawn(&mut self, offset: Offset) {
        self.drop_waiting(|place| place == Place::Inbox(offset));
    }

    /// Drops the messages whose leases have ended, unless they were sent.
    pub fn on_leases_ended(&mut self, consumer: ConsumerId, tags: Tags) {
        self.consumers.get_mut(&consumer).into_iter().for_each(|shared| shared.leases.on_expired(tags));
        self.drop_waiting(
            |place| matches!(place, Place::Lease(id, tag) if id == consumer && (tags.first..=tags.last).contains(&tag)),
        );
    }

    /// Returns the cancelled, requeued or timed-out messages that were not sent, because their queue may wait for that until their
    /// leases end. The client's ack ends the others.
    pub fn on_leases_stopped(&mut self, consumer: ConsumerId, tags: Tags) {
        let Some(shared) = self.consumers.get_mut(&consumer) else { return };
        let is_stopped = |(id, tag): &(ConsumerId, Tag)| *id == consumer && (tags.first..=tags.last).contains(tag);
        // Later messages overtake one that must be claimed, so it can be unsent although its tag is below the last started one.
        // A claim that is on its way has no effect on a stopped lease.
        for (_, tag) in self.to_claim.iter().chain(&self.claiming).filter(|claim| is_stopped(claim)) {
            shared.leases.settle(*tag, Settlement::Return);
        }
        self.to_claim.retain(|claim| !is_stopped(claim));
        let unsent = Tags { first: tags.first.max(Tag(shared.leases.started.0 + 1)), last: tags.last };
        if unsent.first <= unsent.last {
            shared.leases.settle(unsent, Settlement::Return);
            self.on_leases_ended(consumer, unsent);
        }
    }

    fn drop_waiting(&mut self, is_dropped: impl Fn(Place) -> bool) {
        let mut copies = Vec::new();
        self.waiting.retain(|waiting| {
            if !is_dropped(waiting.place) {
                return true;
            }
            self.waiting_bytes -= waiting.content.len();
            match waiting.place {
                Place::Inbox(offset) if waiting.copy.is_some() => copies.push(offset),
                Place::Inbox(offset) => remove_offset(&mut self.unfinished, offset),
                Place::Lease(..) => {}
            }
            false
        });
        // The exchanges of the copies that were sent must still end.
        copies.into_iter().for_each(|offset| self.finish_copy(offset, None));
    }

    /// Encodes waiting messages in order, until one must wait for an ack or the output is full. Returns whether it has
    /// stopped before that, to let other connections run.
    pub fn send(&mut self, subscriptions: &mut Subscriptions, output: &mut Encoder, now: Instant) -> bool {
        for _ in 0..SENT_PER_CALL_MAX {
            let end = self.waiting.front().map_or(u64::MAX, |waiting| waiting.relayed_before);
            if output.bytes.len() < OUTPUT_BYTES_MAX && self.relayed.send_next(end, output, now) {
                continue;
            }
            let Some(waiting) = self.waiting.pop_front_if(|_| output.bytes.len() < OUTPUT_BYTES_MAX) else {
                return false;
            };
            if let Place::Inbox(offset) = waiting.place {
                subscriptions.advance_to(offset);
            }
            if !self.try_send(&waiting, subscriptions, output, now) {
                self.waiting.push_front(waiting);
                return false;
            }
            self.waiting_bytes -= waiting.content.len();
        }
        true
    }

    /// Sends, claims or discards a message. Returns `false` if it must wait.
    fn try_send(
        &mut self,
        waiting: &Waiting,
        subscriptions: &Subscriptions,
        output: &mut Encoder,
        now: Instant,
    ) -> bool {
        let Waiting { place, ref delivery, .. } = *waiting;
        let Message { qos, retain, mut properties, payload } = Message::from_content(&waiting.content);
        let waited_ms = now.saturating_duration_since(waiting.arrived).as_millis() as u64;
        let ttl_ms = delivery.ttl_ms.map(|ttl_ms| ttl_ms.saturating_sub(waited_ms));
        let (found, is_last_value) = self.match_message(waiting, subscriptions);
        let options = match (found, place) {
            // The queue expires a message once its lease has ended.
            (_, Place::Lease(..)) if ttl_ms == Some(0) => return self.finish(place, Some(Nack::Release)),
            (Match::Wanted(options), _) => options,
            (Match::Several(options), _) => return self.queue_copies(waiting, qos, options),
            (Match::Excluded, _) => return self.finish(place, None),
            (Match::Unknown, Place::Lease(..)) => return self.finish(place, Some(Nack::Release)),
            (Match::Unknown, _) => Options::plain(QoS::Level1),
        };
        let qos_pid = match (qos.min(options.qos), place) {
            // It may have been sent already.
            (QoS::Level0, Place::Inbox(_)) if delivery.redelivered => return self.finish(place, None),
            (QoS::Level0, _) => QosPid::Level0,
            (QoS::Level2, Place::Lease(consumer, tag)) => {
                self.to_claim.push_back((consumer, tag));
                return true;
            }
            (QoS::Level2, _) if self.qos_2_in_flight >= self.qos_2_window => return false,
            (qos, _) => match self.free_id(place, waiting.copy.map_or(0, |(_, following)| following)) {
                None => return false,
                Some(id) if qos == QoS::Level1 => QosPid::Level1(id),
                Some(id) => QosPid::Level2(id),
            },
        };
        properties.message_expiry_interval =
            ttl_ms.map(|it| u32::try_from(it.div_ceil(1000).max(1)).unwrap_or(u32::MAX));
        properties.subscription_id = VarByteInt::try_from(options.id).ok().filter(|_| options.id > 0);
        let publish = topic_name(&self.address_of(waiting)).map(|topic_name| v5::Publish {
            dup: delivery.redelivered && matches!(place, Place::Inbox(_)) && qos_pid != QosPid::Level0,
            retain: is_last_value || (retain && options.retain_as_published),
            qos_pid,
            topic_name,
            payload,
            properties,
        });
        let gap = delivery.history.as_ref().and_then(|history| count_property(MISSED, history.missed));
        if !publish.is_some_and(|publish| output.put_publish_with(publish, gap)) {
            // `Nack::DeadLetter` would count as a consumer's rejection, after which a dead-letter exchange may route the message
            // back to its queue. The server would then repeat that without end.
            let error = Some("the message is too large for the MQTT client, or MQTT forbids its topic".to_owned());
            return self.finish(place, Some(Nack::RetryUpTo { max_attempts: 1, delay_ms: None, error }));
        }
        self.on_sent(place, qos_pid);
        true
    }

    /// Replaces a message from the inbox, which was published at `qos`, by one copy for each of `options`. Returns
    /// `true`, as [`Self::try_send`] does for a message that is dealt with.
    fn queue_copies(&mut self, message: &Waiting, qos: QoS, mut options: Vec<Options>) -> bool {
        // The copies at QoS 2 come last, because they keep their places in the window until all are received. For the
        // same reason, no more than the window holds can be at QoS 2.
        options.sort_unstable_by_key(|it| (it.qos.min(qos), it.id));
        options.iter_mut().rev().skip(self.qos_2_window).for_each(|it| it.qos = it.qos.min(QoS::Level1));
        self.copying.insert(message.delivery.offset, Copying { open: options.len(), received: Vec::new() });
        self.waiting_bytes += options.len() * message.content.len();
        for (following, options) in (0..).zip(options.into_iter().rev()) {
            self.waiting.push_front(Waiting { copy: Some((options, following)), ..message.clone() });
        }
        true
    }

    /// The subscriptions that a message is for, and whether it is a last value that a new one starts with.
    fn match_message(&mut self, waiting: &Waiting, subscriptions: &Subscriptions) -> (Match, bool) {
        if let Some((options, _)) = waiting.copy {
            return (Match::Wanted(options), false);
        }
        let Delivery { topic, from, receipt, .. } = &waiting.delivery;
        let source = match waiting.place {
            Place::Lease(consumer, _) => match self.consumers.get(&consumer) {
                Some(shared) => Some(&shared.source),
                None => return (Match::Unknown, false),
            },
            Place::Inbox(offset) => {
                while self.copies.pop_front_if(|copies| copies.last < offset).is_some() {}
                self.copies.front().filter(|copies| copies.first <= offset).map(|copies| &copies.source)
            }
        };
        let found = match (source, topic) {
            // Release 0.2 accepted such publishes, and their last values, wills and schedules may remain.
            (_, Some(topic)) if is_reserved(topic) && !matches!(source, Some(Source::Queue(_))) => Match::Excluded,
            (Some(source), _) => {
                subscriptions.match_source(source, topic.as_deref(), matches!(waiting.place, Place::Inbox(_)))
            }
            (None, Some(topic)) => subscriptions.match_published(topic, *from == self.client, true),
            // MQTT has no way to show a delivery receipt.
            (None, None) if receipt.is_some() => Match::Excluded,
            (None, None) => Match::Wanted(Options::plain(QoS::Level1)),
        };
        (found, matches!(source, Some(Source::Topics(_))))
    }

    /// What the client is shown as the topic of a message that [`Self::match_message`] has seen last.
    fn address_of(&self, waiting: &Waiting) -> Address {
        let source = match waiting.place {
            Place::Lease(consumer, _) => self.consumers.get(&consumer).map(|shared| &shared.source),
            Place::Inbox(offset) => self.copies.front().filter(|it| it.first <= offset).map(|it| &it.source),
        };
        match (source, &waiting.delivery.topic) {
            // Clients dispatch by topic, so it must match the filter that they have subscribed to.
            (Some(Source::Queue(queue)), _) => Address::Queue(queue.clone()),
            (_, Some(topic)) => Address::Topic(topic.clone()),
            (source, None) => match source.and_then(|source| source.queue().ok()?) {
                Some(queue) => Address::Queue(queue),
                None => Address::Inbox(self.client.clone()),
            },
        }
    }

    /// The packet id for the message at `place`, or `None` if it must wait for an ack. Its last copy has the same id
    /// however many there are, and the others are told apart by the number of `following` ones.
    fn free_id(&mut self, place: Place, following: u64) -> Option<Pid> {
        if self.in_flight.len() >= self.window {
            return None;
        }
        let is_free = |id: &u16| !self.in_flight.contains_key(id) && !self.completing.contains(id);
        let id = match place {
            // The registration moves the ids of a new session away from those of the one before.
            Place::Inbox(offset) => {
                let strides = self.registration.index().wrapping_add(following);
                let position = offset.0.wrapping_add(strides.wrapping_mul(ID_STRIDE) % u64::from(INBOX_IDS));
                Some((position % u64::from(INBOX_IDS)) as u16 + 1).filter(is_free)
            }
            Place::Lease(..) => (0..u16::MAX - INBOX_IDS).find_map(|_| {
                self.next_lease_id = self.next_lease_id.wrapping_add(1) % (u16::MAX - INBOX_IDS);
                Some(INBOX_IDS + 1 + self.next_lease_id).filter(is_free)
            }),
        };
        id.map(pid)
    }

    fn on_sent(&mut self, place: Place, qos_pid: QosPid) {
        match place {
            Place::Inbox(offset) => self.last_sent = offset,
            Place::Lease(consumer, tag) => {
                self.consumers.get_mut(&consumer).into_iter().for_each(|it| it.leases.started = tag)
            }
        }
        match (qos_pid, place) {
            (QosPid::Level2(id), Place::Inbox(offset)) => {
                self.in_flight.insert(id.value(), Flight::AwaitingPubrec(offset));
                self.qos_2_in_flight += 1;
            }
            (QosPid::Level1(id), _) => _ = self.in_flight.insert(id.value(), Flight::AwaitingPuback(place)),
            _ => _ = self.finish(place, None),
        }
    }

    /// Acks a message, or nacks it if it is leased. MQTT does not let a client return a message to its inbox. Returns
    /// `true`, as [`Self::try_send`] does for a message that is dealt with.
    fn finish(&mut self, place: Place, nack: Option<Nack>) -> bool {
        match place {
            Place::Inbox(offset) => self.finish_copy(offset, None),
            Place::Lease(consumer, tag) => {
                if let Some(shared) = self.consumers.get_mut(&consumer) {
                    shared.leases.settle(tag, nack.map_or(Settlement::Ack, Settlement::Nack));
                }
            }
        }
        true
    }

    /// Ends the delivery of one copy of a message from the inbox. `received` is its packet id if it has a PUBREC. After
    /// the last copy, the message is acked, by recording the PUBRECs if there are any.
    fn finish_copy(&mut self, offset: Offset, received: Option<u16>) {
        if let Some(copying) = self.copying.get_mut(&offset).filter(|copying| copying.open > 1) {
            copying.open -= 1;
            return copying.received.extend(received);
        }
        let earlier = self.copying.remove(&offset).map(|copying| copying.received).unwrap_or_default();
        if earlier.is_empty() && received.is_none() {
            remove_offset(&mut self.unfinished, offset);
            self.finished.push(offset);
        }
        self.delivered.extend(earlier.into_iter().chain(received).map(|id| (offset, id)));
    }

    /// Handles a PUBACK. Like the other acks it is ignored unless it is expected, because it may be from an earlier
    /// connection.
    pub fn on_puback(&mut self, ack: &v5::Puback) {
        let Some(&Flight::AwaitingPuback(place)) = self.in_flight.get(&ack.pid.value()) else { return };
        self.in_flight.remove(&ack.pid.value());
        let is_plain_queue =
            |consumer| self.consumers.get(&consumer).is_some_and(|it| matches!(it.source, Source::Queue(_)));
        // The nacks of a whole prefetch window must fit one command.
        let reason = || match &ack.properties.reason_string {
            Some(reason) => reason[..reason.floor_char_boundary(limits::SHORT_ERROR_BYTES)].to_owned(),
            None => format!("the MQTT client answered with reason code {:#04x}", ack.reason_code as u8),
        };
        let nack = match place {
            _ if (ack.reason_code as u8) < 0x80 => None,
            Place::Lease(consumer, _) if is_plain_queue(consumer) => {
                Some(Nack::Retry { delay_ms: None, error: Some(reason()) })
            }
            // MQTT forbids giving it to another member of the group.
            _ => Some(Nack::DeadLetter { reason: reason() }),
        };
        self.finish(place, nack);
    }

    pub fn on_pubrec(&mut self, ack: &v5::Pubrec, output: &mut Encoder) {
        let id = ack.pid.value();
        match self.in_flight.get(&id) {
            Some(&Flight::AwaitingPubrec(offset)) if ack.reason_code as u8 >= 0x80 => {
                self.in_flight.remove(&id);
                self.qos_2_in_flight -= 1;
                self.finish(Place::Inbox(offset), None);
            }
            Some(&Flight::AwaitingPubrec(offset)) => {
                self.in_flight.insert(id, Flight::Recording(offset));
                self.finish_copy(offset, Some(id));
            }
            Some(Flight::AwaitingPubcomp) => _ = output.put(v5::Pubrel::new_success(ack.pid)),
            _ => {}
        }
    }

    pub fn on_pubcomp(&mut self, id: Pid) {
        if self.in_flight.get(&id.value()) == Some(&Flight::AwaitingPubcomp) {
            self.in_flight.remove(&id.value());
            self.qos_2_in_flight -= 1;
            self.completing.insert(id.value());
            self.completed.push(id.value());
        }
    }

    /// Continues the exchanges whose PUBRECs and PUBCOMPs the cluster has recorded.
    pub fn on_recorded(&mut self, delivered: &[(Offset, u16)], completed: &[u16], output: &mut Encoder) {
        for (offset, id) in delivered {
            // Only now may a cumulative ack cover it: that could succeed although recording the PUBREC fails.
            remove_offset(&mut self.unfinished, *offset);
            self.in_flight.insert(*id, Flight::AwaitingPubcomp);
            output.put(v5::Pubrel::new_success(pid(*id)));
        }
        completed.iter().for_each(|id| _ = self.completing.remove(id));
    }

    /// The next message to claim, if the client has room for it. Claiming frees the lease, so without this limit a
    /// member would move the whole queue into its inbox.
    pub fn next_claim(&mut self) -> Option<(Source, ConsumerId, Tag)> {
        while self.in_flight.len() + self.waiting.len() + self.claiming.len()
            < self.window.min(self.qos_2_window).min(CLAIMS_MAX)
        {
            let (consumer, tag) = self.to_claim.pop_front()?;
            if let Some(shared) = self.consumers.get_mut(&consumer) {
                shared.leases.stop_renewing(tag);
                self.claiming.push((consumer, tag));
                return Some((shared.source.clone(), consumer, tag));
            }
        }
        None
    }

    /// Forgets a claim that has its reply.
    pub fn on_claimed(&mut self, consumer: ConsumerId, tag: Tag) {
        self.claiming.retain(|claim| *claim != (consumer, tag));
    }

    /// The commands that ack the finished messages of the inbox.
    pub fn take_acks(&mut self) -> Vec<Command<'static>> {
        if self.finished.is_empty() {
            return Vec::new();
        }
        let up_to = self.unfinished.front().map_or(self.last_arrived, |first| Offset(first.0 - 1));
        self.finished.sort_unstable();
        let mut ranges = Vec::<(Offset, Offset)>::new();
        for offset in self.finished.drain(..).filter(|offset| *offset > up_to) {
            match ranges.last_mut() {
                Some((_, last)) if last.0 + 1 == offset.0 => *last = offset,
                _ => ranges.push((offset, offset)),
            }
        }
        let registration = self.registration;
        let epoch = self.epoch;
        let ack = |ranges: &[_]| Command::Ack {
            registration,
            epoch,
            up_to,
            ranges: ranges.to_vec(),
            request_id: None,
            name: None,
        };
        if ranges.is_empty() { vec![ack(&[])] } else { ranges.chunks(limits::ACK_RANGES_MAX).map(ack).collect() }
    }

    /// Frees the memory of a past burst, including the earlier `subscriptions` that no message needs.
    pub fn shrink(&mut self, subscriptions: &mut Subscriptions) {
        subscriptions.advance_to(self.unfinished.front().copied().unwrap_or(Offset(self.last_arrived.0 + 1)));
        self.waiting.shrink_to_fit();
        self.relayed.shrink();
        self.in_flight.shrink_to_fit();
        self.completing.shrink_to_fit();
        self.unfinished.shrink_to_fit();
        self.finished.shrink_to_fit();
        self.to_claim.shrink_to_fit();
        self.claiming.shrink_to_fit();
    }
}
