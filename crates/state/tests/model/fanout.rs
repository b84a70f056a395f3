//! The model's handling of fan-out, delays, TTLs, overflow, retention and delivery receipts.

use std::collections::BTreeSet;

use restante_proto::limits::MESSAGE_OVERHEAD_BYTES;
use restante_proto::sharing::{
    DeliveryOutcome, DeliveryReceipt, InboxSettings, Overflow, SendOptions, Target, Unreached, matches_filter,
};
use restante_proto::{Id, Offset, Origin, ProducerId, RegistrationId, SendOutcome, SendRejection, Sequence};
use restante_state::Effect;

use super::model::{Client, Effects, Message, Model, Tracked};

/// A deadline on one of the two clocks.
#[derive(Debug, Clone, Copy)]
pub enum Due {
    Elapsed(u64),
    Utc(u64),
}

impl Due {
    /// Milliseconds left at the given elapsed time and UTC; negative if the deadline has passed.
    fn left(self, (elapsed, utc): (u64, u64)) -> i128 {
        match self {
            Self::Elapsed(due) => i128::from(due) - i128::from(elapsed),
            Self::Utc(due) => i128::from(due) - i128::from(utc),
        }
    }

    fn plus(self, millis: u64) -> Self {
        match self {
            Self::Elapsed(due) => Self::Elapsed(due + millis),
            Self::Utc(due) => Self::Utc(due + millis),
        }
    }
}

/// A delayed message that is not due yet.
#[derive(Debug, Clone)]
pub struct Delayed {
    pub due: Due,
    pub message: Message,
    pub to: DelayedDestination,
}

#[derive(Debug, Clone)]
pub enum DelayedDestination {
    Clients(Vec<RegistrationId>),
    /// The topic's id and name.
    Topic(Id, String),
    Broadcast,
}

impl Delayed {
    pub fn is_for(&self, client: RegistrationId) -> bool {
        matches!(&self.to, DelayedDestination::Clients(clients) if clients.contains(&client))
    }
}

impl Client {
    /// Retains an acked message according to the inbox's settings.
    pub fn retain(&mut self, offset: u64, message: Message, time: u64) {
        let until = (self.settings.retain_ms > 0).then_some(time + self.settings.retain_ms);
        self.retained.push((offset, message, until));
        self.retained.sort_by_key(|(offset, ..)| *offset);
    }

    pub fn trim(&mut self, bytes_max: u64) {
        let bytes_max = self.settings.max_bytes.unwrap_or(bytes_max);
        let size = |message: &Message| message.content.len() as u64 + MESSAGE_OVERHEAD_BYTES;
        let bytes = |client: &Self| client.retained.iter().map(|(_, message, _)| size(message)).sum::<u64>();
        while self.retained.len() > self.settings.retain_messages as usize || bytes(self) > bytes_max {
            self.retained.remove(0);
        }
    }
}

impl Model {
    /// The earliest timer, if any.
    pub fn due(&self) -> Option<u64> {
        let idle = self.quotas.producer_idle_ms;
        let silent = self.producers.iter().map(|producer| producer.used.saturating_add(idle));
        let backlog = self.clients.iter().flat_map(|client| &client.messages).filter(|message| !message.acked);
        let retained = self.clients.iter().flat_map(|client| &client.retained).filter_map(|(.., until)| *until);
        let delayed = self.delayed.iter().map(|delayed| delayed.due);
        let elapsed = |due: Due| (i128::from(self.time) + due.left((self.time, self.utc))).max(0) as u64;
        silent.chain(backlog.filter_map(|message| message.expires).chain(delayed).map(elapsed)).chain(retained).min()
    }

    /// Counts all live messages, pending messages with a TTL, and retained copies with a time limit.
    pub fn messages(&self) -> (u64, u64, u64) {
        let backlog = || self.clients.iter().flat_map(|client| &client.messages).filter(|message| !message.acked);
        let retained = || self.clients.iter().flat_map(|client| &client.retained);
        let delayed = self.delayed.iter().map(|delayed| &delayed.message);
        let all = backlog().chain(retained().map(|(_, message, _)| message)).chain(delayed);
        let all: BTreeSet<Id> = all.map(|message| message.id).collect();
        let expiring: BTreeSet<Id> =
            backlog().filter(|message| message.expires.is_some()).map(|message| message.id).collect();
        let retention_timers = retained().filter(|(.., until)| until.is_some()).count();
        (all.len() as u64, expiring.len() as u64, retention_timers as u64)
    }

    /// A topic's direct and filter subscribers.
    fn topic_recipients(&self, topic: Id, name: &str) -> Vec<RegistrationId> {
        let Some(known) = self.topics.iter().find(|known| known.id == topic) else { return Vec::new() };
        let fits = |client: &&Client| client.filters.iter().any(|filter| matches_filter(name, filter));
        let subscribed = self.clients.iter().filter(fits).map(|client| client.id);
        known.subscribers.iter().copied().chain(subscribed).collect::<BTreeSet<_>>().into_iter().collect()
    }

    fn all_clients(&self) -> Vec<RegistrationId> {
        self.clients.iter().map(|client| client.id).collect::<BTreeSet<_>>().into_iter().collect()
    }

    fn broadcast_recipients(&self) -> Vec<RegistrationId> {
        self.visible().map(|client| client.id).collect::<BTreeSet<_>>().into_iter().collect()
    }

    /// The slots and bytes reserved in an inbox, which overflow cannot drop.
    fn reserved(&self, client: RegistrationId) -> (u64, u64) {
        let retained = self.producers.iter().filter(|s| s.owner == client);
        let delayed: Vec<_> = self.delayed.iter().filter(|delayed| delayed.is_for(client)).collect();
        let slots = self.tracked.iter().filter(|t| t.sender == client).count() as u64
            + retained.map(|s| s.receipts.len() as u64 - s.collected).sum::<u64>()
            + delayed.len() as u64;
        (slots, delayed.iter().map(|delayed| delayed.message.content.len() as u64).sum())
    }

    fn lacks_capacity(&self, client: RegistrationId, bytes: usize, extra_slots: u64) -> bool {
        let known = self.clients.iter().find(|known| known.id == client).expect("a client");
        let (slots, reserved_bytes) = self.reserved(client);
        let slots = known.backlog().len() as u64 + slots + extra_slots;
        slots >= self.quotas.inbox_messages
            || known.backlog_bytes() + reserved_bytes + bytes as u64 + (slots + 1) * MESSAGE_OVERHEAD_BYTES
                > known.settings.max_bytes.unwrap_or(self.quotas.inbox_bytes)
    }

    /// Whether an inbox cannot take the message even by dropping older ones.
    pub fn is_full(&self, client: RegistrationId, bytes: usize, extra_slots: u64) -> bool {
        let known = self.clients.iter().find(|known| known.id == client).expect("a client");
        let (slots, reserved_bytes) = self.reserved(client);
        let drops = known.settings.overflow == Overflow::DropOldest
            && slots + extra_slots < self.quotas.inbox_messages
            && reserved_bytes + bytes as u64 + (slots + extra_slots + 1) * MESSAGE_OVERHEAD_BYTES
                <= known.settings.max_bytes.unwrap_or(self.quotas.inbox_bytes);
        self.lacks_capacity(client, bytes, extra_slots) && !drops
    }

    pub fn free_capacity(&mut self, client: RegistrationId, bytes: usize, extra_slots: u64, effects: &mut Effects) {
        while self.lacks_capacity(client, bytes, extra_slots) {
            let known = self.client(client).expect("a client");
            let (offset, id) = known.backlog().first().map(|(offset, message)| (*offset, message.id)).expect("some");
            known.messages[offset as usize - 1].acked = true;
            effects.push(Effect::Withdrawn { registration: client, offset: Offset(offset), dropped: true });
            self.settle_as(&[id], |outcome| &mut outcome.dropped, effects);
        }
    }

    pub fn send_with_options(
        &mut self,
        (origin, id): (Origin, Id),
        (producer, sequence, confirmed): (ProducerId, Sequence, Sequence),
        to: &Target<'_>,
        options: SendOptions,
        content: &[u8],
        effects: &mut Effects,
    ) {
        let key = format!("send {to:?} {options:?}");
        let (at, from) = match self.admit(producer, sequence, confirmed, &key, content) {
            Ok(admitted) => admitted,
            Err(result) => {
                let repeated = result.is_ok();
                return effects.push(Effect::Sent {
                    origin,
                    producer,
                    sequence,
                    count: 1,
                    result,
                    duplicate: repeated,
                });
            }
        };
        let sender = self.producers[at].owner;
        let mut reached: Vec<RegistrationId> = Vec::new();
        let mut unreached = Unreached::default();
        let extra_slots = |client: RegistrationId| u64::from(options.receipt && client == sender);
        let mut rejected = None;
        let mut topic = None;
        match to {
            Target::Client(name) => match self.named(name) {
                None => rejected = Some(SendRejection::NoSuchClient),
                Some(client) if self.is_full(client.id, content.len(), extra_slots(client.id)) => {
                    rejected = Some(SendRejection::InboxFull);
                }
                Some(client) => reached.push(client.id),
            },
            Target::Clients(names) => {
                for (index, name) in names.iter().enumerate() {
                    match self.named(name) {
                        None => unreached.unknown |= 1 << index,
                        Some(client) if self.is_full(client.id, content.len(), extra_slots(client.id)) => {
                            unreached.full |= 1 << index;
                        }
                        Some(client) => reached.push(client.id),
                    }
                }
                rejected = (!unreached.is_empty()).then_some(SendRejection::Recipients(unreached));
            }
            Target::Topic(name) => match self.topics.iter().find(|known| known.name == *name) {
                None => rejected = Some(SendRejection::NoSuchTopic),
                Some(known) => {
                    topic = Some((known.id, (*name).to_owned()));
                    reached = self.topic_recipients(known.id, name);
                }
            },
            Target::Broadcast => reached = self.broadcast_recipients(),
        }
        if options.receipt && self.lacks_capacity(sender, 0, 0) {
            rejected = Some(SendRejection::NoCapacityForReceipt);
        }
        reached.sort_unstable();
        reached.dedup();
        let all = reached.len();
        let is_named = matches!(to, Target::Client(_) | Target::Clients(_));
        let due = match options.deliver_at {
            Some(instant) if instant.0 > self.utc => Due::Utc(instant.0),
            _ => Due::Elapsed(self.time + options.delay_ms),
        };
        let wait = due.left((self.time, self.utc)) as u64;
        if wait > 0 && !is_named {
            reached.clear();
        }
        reached.retain(|client| !self.is_full(*client, content.len(), extra_slots(*client)));
        let full = (all - reached.len()) as u32;
        if rejected.is_some() {
            reached.clear();
        }
        for client in &reached {
            self.free_capacity(*client, content.len(), extra_slots(*client), effects);
        }
        let message = Message {
            id,
            producer,
            sequence: sequence.0,
            timestamp: self.utc,
            from,
            content: content.to_vec(),
            acked: false,
            topic: topic.as_ref().map(|(_, name)| name.clone()),
            receipt: None,
            expires: [
                options.deadline.map(|deadline| Due::Elapsed(deadline.0.min(i64::MAX as u64))),
                (options.ttl_ms > 0).then(|| due.plus(options.ttl_ms)),
            ]
            .into_iter()
            .flatten()
            .min_by_key(|expires| expires.left((self.time, self.utc))),
        };
        let is_delayed = wait > 0 && rejected.is_none();
        let mut arrived = Vec::new();
        if !is_delayed {
            self.put_all(&reached, &message, &mut arrived);
        }
        let outcome = match (rejected, to, arrived.first()) {
            (Some(rejection), ..) => SendOutcome::Rejected(rejection),
            _ if is_delayed => SendOutcome::Scheduled(restante_proto::Timestamp(self.utc).plus_ms(wait)),
            (None, Target::Client(_), Some(Effect::Appended { offset, .. })) => SendOutcome::Accepted(*offset),
            _ => SendOutcome::Reached { inboxes: reached.len() as u32, full },
        };
        self.producers[at].sends.push((key, content.to_vec(), outcome));
        effects.push(Effect::Sent { origin, producer, sequence, count: 1, result: Ok(outcome), duplicate: false });
        effects.append(&mut arrived);
        if options.receipt && rejected.is_none() {
            let left = if is_delayed { 0 } else { reached.len() as u32 };
            self.tracked.push(Tracked {
                message: id,
                sender,
                producer,
                sequence: sequence.0,
                outcome: DeliveryOutcome::default(),
                left,
            });
            if left == 0 && !is_delayed {
                self.issue_receipt(id, effects);
            }
        }
        if is_delayed {
            let to = match (to, topic) {
                (Target::Topic(_), Some((id, name))) => DelayedDestination::Topic(id, name),
                (Target::Broadcast, _) => DelayedDestination::Broadcast,
                _ => DelayedDestination::Clients(reached),
            };
            self.delayed.push(Delayed { due, message, to });
        }
    }

    fn put_all(&mut self, reached: &[RegistrationId], message: &Message, effects: &mut Effects) {
        for registration in reached {
            let client = self.client(*registration).expect("a recipient");
            client.messages.push(message.clone());
            let offset = Offset(client.messages.len() as u64);
            effects.push(Effect::Appended { registration: *registration, offset, count: 1 });
        }
    }

    /// Delivers the delayed messages that are due. Runs first in every entry.
    pub fn deliver_due(&mut self, effects: &mut Effects) {
        let now = (self.time, self.utc);
        let mut due: Vec<Delayed> = self.delayed.iter().filter(|delayed| delayed.due.left(now) <= 0).cloned().collect();
        due.sort_by_key(|delayed| (delayed.due.left(now), delayed.message.id));
        for Delayed { message, to, .. } in due {
            self.delayed.retain(|delayed| delayed.message.id != message.id);
            let bytes = message.content.len();
            let (mut reached, is_named) = match to {
                DelayedDestination::Clients(clients) => (clients, true),
                DelayedDestination::Topic(id, name) => (self.topic_recipients(id, &name), false),
                DelayedDestination::Broadcast => (self.broadcast_recipients(), false),
            };
            let all = reached.len();
            if is_named {
                reached.retain(|client| self.clients.iter().any(|known| known.id == *client));
            } else {
                reached.retain(|client| !self.is_full(*client, bytes, 0));
                for client in &reached {
                    self.free_capacity(*client, bytes, 0, effects);
                }
            }
            let id = message.id;
            let ended = if is_named { (all - reached.len()) as u32 } else { 0 };
            let mut is_over = false;
            if let Some(tracked) = self.tracked.iter_mut().find(|t| t.message == id) {
                tracked.outcome.ended += ended;
                tracked.left = reached.len() as u32;
                is_over = tracked.left == 0;
            }
            self.put_all(&reached, &message, effects);
            if is_over {
                self.issue_receipt(id, effects);
            }
        }
    }

    /// Expires pending and retained messages. Runs before an entry's commands.
    pub fn expire(&mut self, effects: &mut Effects) {
        let now = (self.time, self.utc);
        let is_due =
            |message: &Message| !message.acked && message.expires.is_some_and(|expires| expires.left(now) <= 0);
        let due: BTreeSet<(Option<i128>, Id)> = self
            .clients
            .iter()
            .flat_map(|client| &client.messages)
            .filter(|message| is_due(message))
            .map(|message| (message.expires.map(|due| due.left(now)), message.id))
            .collect();
        for (_, id) in due {
            let mut cleared = Vec::new();
            for registration in self.all_clients() {
                let client = self.client(registration).expect("a client");
                let slots = (1u64..).zip(&mut client.messages);
                for (offset, message) in slots.filter(|(_, message)| message.id == id && !message.acked) {
                    message.acked = true;
                    cleared.push(id);
                    effects.push(Effect::Withdrawn { registration, offset: Offset(offset), dropped: false });
                }
            }
            self.settle_as(&cleared, |outcome| &mut outcome.expired, effects);
        }
        for client in &mut self.clients {
            client.retained.retain(|(.., until)| until.is_none_or(|until| until > now.0));
        }
    }

    /// Replaces an inbox's settings.
    pub fn set_inbox(&mut self, id: RegistrationId, settings: InboxSettings) {
        let bytes_max = self.quotas.inbox_bytes;
        let client = self.client(id).expect("a client");
        client.settings = settings;
        client.trim(bytes_max);
    }

    pub fn settle(&mut self, messages: &[Id], acked: bool, effects: &mut Effects) {
        self.settle_as(messages, |outcome| if acked { &mut outcome.acked } else { &mut outcome.ended }, effects);
    }

    /// Counts one released copy of each message, and issues the receipts that are complete.
    fn settle_as(&mut self, messages: &[Id], count: impl Fn(&mut DeliveryOutcome) -> &mut u32, effects: &mut Effects) {
        for message in messages {
            let Some(tracked) = self.tracked.iter_mut().find(|t| t.message == *message) else { continue };
            tracked.left -= 1;
            *count(&mut tracked.outcome) += 1;
            if tracked.left == 0 {
                self.issue_receipt(*message, effects);
            }
        }
    }

    fn issue_receipt(&mut self, message: Id, effects: &mut Effects) {
        let at = self.tracked.iter().position(|t| t.message == message).expect("it is tracked");
        let Tracked { sender, producer, sequence, outcome, .. } = self.tracked.remove(at);
        if self.clients.iter().all(|client| client.id != sender) {
            return;
        }
        match self.producers.iter_mut().find(|s| s.id == producer) {
            Some(open) => {
                open.receipts.push((message, sequence, outcome));
                let receipt_index = open.receipts.len() as u64;
                effects.push(Effect::DeliveryReceipt {
                    producer,
                    receipt_index,
                    sequence: Sequence(sequence),
                    outcome,
                });
            }
            None => self.enqueue_receipt(
                sender,
                message,
                DeliveryReceipt { producer, sequence: Sequence(sequence), outcome },
                effects,
            ),
        }
    }

    pub fn enqueue_receipt(
        &mut self,
        sender: RegistrationId,
        message: Id,
        receipt: DeliveryReceipt,
        effects: &mut Effects,
    ) {
        let timestamp = self.utc;
        let client = self.client(sender).expect("a sender");
        let from = client.name.clone();
        client.messages.push(Message {
            id: Id(message.0 | 0x8000),
            producer: receipt.producer,
            sequence: receipt.sequence.0,
            timestamp,
            from,
            content: Vec::new(),
            acked: false,
            topic: None,
            receipt: Some(receipt),
            expires: None,
        });
        effects.push(Effect::Appended { registration: sender, offset: Offset(client.messages.len() as u64), count: 1 });
    }
}
