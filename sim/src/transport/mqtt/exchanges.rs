//! The client's side of an MQTT session: packet ids, acks and resends. It does no I/O.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::RangeInclusive;

use futures::channel::oneshot;
use mqtt_proto::v5::{self, Packet, PacketType};
use mqtt_proto::{Pid, QoS, QosPid};
use restante_proto::queue::Nack;
use serde_json::json;

use crate::checkers::mqtt::mapping::{MISSED, headers_of, qos_pid};
use crate::history::{Delivery, DeliveryId, Failure, Known, Received, Settle, Wire};

/// The packet ids of publishes at QoS 2, and those of other requests. There are few, so that they are reused at once.
const QOS2_IDS: RangeInclusive<u16> = 1..=3;
const OTHER_IDS: RangeInclusive<u16> = 4..=9;
/// How often a publish is resent. One that the server rejects by closing the connection would never end otherwise.
const RESENDS_MAX: u8 = 2;

/// Takes the reason code that answers a request or a filter, or `None` once a packet without an answer is queued.
pub(super) type Responder = oneshot::Sender<Result<Option<u8>, Failure>>;

/// A packet to send, with those who wait for its answer.
#[derive(Debug)]
struct Request {
    packet: Packet,
    responders: Vec<Responder>,
    resends: u8,
}

/// The exchanges of one session.
#[derive(Debug, Default)]
pub(super) struct Exchanges {
    /// The packets to write now.
    pub output: Vec<Packet>,
    /// The unsent requests, in order. The first one waits for a free packet id.
    waiting: VecDeque<Request>,
    /// The requests that wait for their answer, oldest first.
    unanswered: Vec<(Pid, Request)>,
    /// The QoS 2 messages that got a PUBREC and are not released yet.
    unreleased: BTreeSet<u16>,
    /// The messages that have arrived on the current connection, by packet id.
    arrived: BTreeMap<u16, QosPid>,
}

impl Exchanges {
    /// Continues on a new connection whose session was present.
    pub fn resume(&mut self) {
        for (_, request) in &mut self.unanswered {
            if let Packet::Publish(publish) = &mut request.packet {
                publish.dup = true;
                request.resends += 1;
            }
            self.output.push(request.packet.clone());
        }
        // Another process may have used the session since, and left any packet id unreleased.
        while let Some(id) = self.free_id(QOS2_IDS) {
            self.release(id);
        }
    }

    /// Fails the calls of a connection that has ended, and keeps what the next one resends.
    pub fn suspend(&mut self) {
        for responder in self.unanswered.iter_mut().flat_map(|(_, request)| request.responders.drain(..)) {
            let _ = responder.send(Err(Failure::Unknown("the connection ended before the answer".to_owned())));
        }
        self.unanswered.retain(|(_, it)| matches!(it.packet, Packet::Publish(_)) && it.resends < RESENDS_MAX);
        self.output = Default::default();
        self.waiting = Default::default();
        self.arrived = Default::default();
    }

    /// Whether the server owes an answer.
    pub fn awaits_answer(&self) -> bool {
        !self.unanswered.is_empty()
    }

    /// Queues a request. Its filters join those of the previous request, if that still waits and can take them.
    pub fn request(&mut self, packet: Packet, responder: Responder) {
        match (self.waiting.back_mut().map(|last| &mut last.packet), packet) {
            (Some(Packet::Subscribe(last)), Packet::Subscribe(next)) if last.properties == next.properties => {
                last.topics.extend(next.topics);
            }
            (Some(Packet::Unsubscribe(last)), Packet::Unsubscribe(next)) => last.topics.extend(next.topics),
            (_, packet) => self.waiting.push_back(Request { packet, responders: Vec::new(), resends: 0 }),
        }
        self.waiting.back_mut().expect("the request is queued").responders.push(responder);
    }

    /// Sends the waiting requests in order, as far as packet ids are free, and none after a DISCONNECT.
    pub fn advance(&mut self) {
        while !matches!(self.output.last(), Some(Packet::Disconnect(_)))
            && let Some(mut request) = self.waiting.pop_front()
        {
            let qos = match &request.packet {
                Packet::Publish(publish) => publish.qos_pid.qos(),
                Packet::Disconnect(_) => QoS::Level0,
                _ => QoS::Level1,
            };
            if qos == QoS::Level0 {
                self.output.push(request.packet);
                request.responders.into_iter().for_each(|responder| _ = responder.send(Ok(None)));
                continue;
            }
            let Some(id) = self.free_id(if qos == QoS::Level2 { QOS2_IDS } else { OTHER_IDS }) else {
                return self.waiting.push_front(request);
            };
            match &mut request.packet {
                Packet::Publish(publish) => publish.qos_pid = qos_pid(qos as u8, id),
                Packet::Subscribe(v5::Subscribe { pid, .. }) | Packet::Unsubscribe(v5::Unsubscribe { pid, .. }) => {
                    *pid = id
                }
                _ => {}
            }
            self.start(id, request);
        }
    }

    fn free_id(&self, ids: RangeInclusive<u16>) -> Option<Pid> {
        ids.flat_map(Pid::try_from).find(|id| self.unanswered.iter().all(|(used, _)| used != id))
    }

    fn start(&mut self, id: Pid, request: Request) {
        self.output.push(request.packet.clone());
        self.unanswered.push((id, request));
    }

    fn release(&mut self, id: Pid) {
        self.start(id, Request { packet: v5::Pubrel::new_success(id).into(), responders: Vec::new(), resends: 0 });
    }

    /// Acks a message that has arrived on this connection, possibly again. A nack is an ack with a failure code.
    pub fn settle(&mut self, id: u16, settle: Settle) {
        let packet = match (self.arrived.get(&id).copied(), settle) {
            (None | Some(QosPid::Level0), _) => return,
            (Some(QosPid::Level1(id)), Settle::Nack(Nack::Retry { error, .. })) => {
                let mut ack = v5::Puback::new(id, v5::PubackReasonCode::UnspecifiedError);
                ack.properties.reason_string = error.map(Into::into);
                ack.into()
            }
            (Some(QosPid::Level1(id)), _) => v5::Puback::new_success(id).into(),
            (Some(QosPid::Level2(id)), Settle::Nack(_)) => {
                v5::Pubrec::new(id, v5::PubrecReasonCode::UnspecifiedError).into()
            }
            (Some(QosPid::Level2(id)), _) => {
                self.unreleased.insert(id.value());
                v5::Pubrec::new_success(id).into()
            }
        };
        self.output.push(packet);
    }

    /// Handles a PUBLISH. Returns it for the application, unless that has already accepted it at QoS 2.
    pub fn on_publish(&mut self, mut publish: v5::Publish) -> Option<Received> {
        let id = publish.qos_pid.pid().map_or(0, Pid::value);
        let qos = publish.qos_pid.qos() as u8;
        self.arrived.insert(id, publish.qos_pid);
        if qos == 2 && self.unreleased.contains(&id) {
            self.settle(id, Settle::Ack);
            return None;
        }
        let subscription = publish.properties.subscription_id.map(|id| id.value());
        let id = DeliveryId::Packet { id, qos, dup: publish.dup, retain: publish.retain, subscription };
        let metadata = Known::partly(json!({}));
        // The report of a gap is no header of the message. The check of the packets covers it.
        publish.properties.user_properties.pop_if(|last| *last.name == *MISSED);
        let headers = Some(headers_of(&publish));
        Some(Received::Message(id, Delivery { metadata, headers, payload: publish.payload }))
    }

    /// Handles a PUBREL.
    pub fn on_release(&mut self, id: Pid) {
        self.unreleased.remove(&id.value());
        self.output.push(v5::Pubcomp::new_success(id).into());
    }

    /// Handles the answer to a request, or says why `packet` is none.
    pub fn on_answer(&mut self, packet: &Packet) -> Result<(), String> {
        let unexpected = || format!("{} answers no request", Wire::describe(packet));
        let (id, kind, ids, codes) = match packet {
            Packet::Puback(ack) => (ack.pid, PacketType::Publish, OTHER_IDS, vec![ack.reason_code as u8]),
            Packet::Pubrec(ack) => (ack.pid, PacketType::Publish, QOS2_IDS, vec![ack.reason_code as u8]),
            Packet::Pubcomp(ack) => (ack.pid, PacketType::Pubrel, QOS2_IDS, Vec::new()),
            Packet::Suback(ack) => {
                (ack.pid, PacketType::Subscribe, OTHER_IDS, ack.topics.iter().map(|it| *it as u8).collect())
            }
            Packet::Unsuback(ack) => (ack.pid, PacketType::Unsubscribe, OTHER_IDS, Vec::new()),
            _ => return Err(unexpected()),
        };
        let index = self.unanswered.iter().position(|(used, request)| *used == id && request.packet.get_type() == kind);
        let (_, request) = self.unanswered.remove(index.filter(|_| ids.contains(&id.value())).ok_or_else(unexpected)?);
        for (index, responder) in request.responders.into_iter().enumerate() {
            let _ = responder.send(Ok(Some(codes.get(index).copied().unwrap_or(0))));
        }
        if matches!(packet, Packet::Pubrec(_)) && codes[0] < 0x80 {
            self.release(id);
        }
        Ok(())
    }
}
