//! The model's handling of fan-out, delays, TTLs, overflow, retention and delivery receipts.

use std::collections::BTreeSet;

use restante_proto::limits::{IDEMPOTENCY_KEY_COST_BYTES, MESSAGE_OVERHEAD_BYTES};
use restante_proto::limits::{REQUEST_RETRY_MS, REQUEST_WINDOW_MS};
use restante_proto::sharing::{
    DeliveryOutcome, DeliveryReceipt, InboxSettings, Overflow, SendOptions, Target, Unreached, WhenFull, matches_filter,
};
use restante_proto::{Id, Offset, Origin, ProducerId, RegistrationId, SendOutcome, SendRejection, Sequence};
use restante_state::Effect;
use restante_state::Principal;

use super::model::{Client, Effects, Key, Message, Model, Tracked};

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
            Self::Elapsed(due) => Self::Elapsed(due.saturating_add(millis)),
            Self::Utc(due) => Self::Utc(due.saturating_add(millis)),
        }
    }
}

/// One copy of a delayed message that is not due yet.
#[derive(Debug, Clone)]
pub struct Delayed {
    pub due: Due,
    pub message: Message,
    pub to: DelayedDestination,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DelayedDestination {
    Client(RegistrationId),
    Topic(String),
    Broadcast,
}

/// The inboxes that a send reaches, and the number of those that it skips.
type Route = (Vec<RegistrationId>, u32);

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
        let keys = self.keys.iter().map(|key| key.stored.saturating_add(self.quotas.idempotency_window_ms));
        let silent = silent.chain(keys).chain(self.requests.values().map(|(until, _)| *until));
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

    /// An upper bound on the state's count of live messages. It counts the copies of a published run per run, and not
    /// per message. The first count of [`Self::messages`] is the lower bound.
    pub fn messages_at_most(&self) -> u64 {
        let backlog = self.clients.iter().flat_map(|client| &client.messages).filter(|message| !message.acked);
        let retained = self.clients.iter().flat_map(|client| &client.retained).map(|(_, message, _)| message);
        let in_runs =
            backlog.chain(retained).map(|message| message.id).filter(|id| self.published_in_runs.contains(id));
        let copies: Vec<Id> = in_runs.collect();
        self.messages().0 + (copies.len() - BTreeSet::from_iter(&copies).len()) as u64
    }

    /// A topic's direct and filter subscribers, or all clients for `None`, each with its strictest policy.
    fn subscribers(&self, topic: Option<&str>) -> Vec<(RegistrationId, WhenFull)> {
        let policy = |client: &Client| {
            let Some(name) = topic else { return Some(WhenFull::Skip) };
            let known = self.topics.iter().find(|known| known.name == name);
            let filters = client.filters.iter().filter(|(filter, _)| matches_filter(name, filter));
            filters
                .map(|(_, policy)| policy)
                .chain(known.and_then(|known| known.subscribers.get(&client.id)))
                .min()
                .copied()
        };
        let mut found: Vec<_> = self.visible().filter_map(|client| Some((client.id, policy(client)?))).collect();
        found.sort_unstable();
        found
    }

    fn all_clients(&self) -> Vec<RegistrationId> {
        self.clients.iter().map(|client| client.id).collect::<BTreeSet<_>>().into_iter().collect()
    }

    /// The slots and bytes reserved in an inbox, which overflow cannot drop.
    fn reserved(&self, client: RegistrationId) -> (u64, u64) {
        let retained = self.producers.iter().filter(|s| s.owner == client);
        let to = DelayedDestination::Client(client);
        let delayed: Vec<_> = self.delayed.iter().filter(|delayed| delayed.to == to).collect();
        let slots = self.tracked.iter().filter(|t| t.sender == client).count() as u64
            + retained.map(|s| s.receipts.len() as u64 - s.collected).sum::<u64>()
            + delayed.len() as u64;
        (slots, delayed.iter().map(|delayed| delayed.message.content.len() as u64).sum())
    }

    fn lacks_capacity(&self, client: RegistrationId, bytes: usize, extra_slots: u64) -> bool {
        let known = self.owner(client).expect("a client");
        let (slots, reserved_bytes) = self.reserved(client);
        let slots = known.backlog().len() as u64 + slots + extra_slots;
        slots >= self.quotas.inbox_messages
            || known.backlog_bytes() + reserved_bytes + bytes as u64 + (slots + 1) * MESSAGE_OVERHEAD_BYTES
                > known.settings.max_bytes.unwrap_or(self.quotas.inbox_bytes)
    }

    /// Whether an inbox cannot take the message even by dropping older ones.
    pub fn is_full(&self, client: RegistrationId, bytes: usize, extra_slots: u64) -> bool {
        let known = self.owner(client).expect("a client");
        let (slots, reserved_bytes) = self.reserved(client);
        let drops = known.settings.overflow == Overflow::DropOldest
            && slots + extra_slots < self.quotas.inbox_messages
            && reserved_bytes + bytes as u64 + (slots + extra_slots + 1) * MESSAGE_OVERHEAD_BYTES
                <= known.settings.max_bytes.unwrap_or(self.quotas.inbox_bytes);
        self.lacks_capacity(client, bytes, extra_slots) && !drops
    }

    pub fn free_capacity(&mut self, client: RegistrationId, bytes: usize, extra_slots: u64, effects: &mut Effects) {
        while self.lacks_capacity(client, bytes, extra_slots) && !self.is_full(client, bytes, extra_slots) {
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
        let header = format!("send {to:?} {options:?}");
        let sent = |result, duplicate| Effect::Sent {
            principal: Principal::default(),
            origin,
            producer,
            sequence,
            count: 1,
            result,
            duplicate,
        };
        let (at, from) = match self.admit(producer, sequence, confirmed, &header, content) {
            Ok(admitted) => admitted,
            Err(result) => return effects.push(sent(result.clone(), result.is_ok())),
        };
        let sender = self.producers[at].owner;
        let due = match options.deliver_at {
            Some(instant) if instant.0 > self.utc => Due::Utc(instant.0),
            _ => Due::Elapsed(self.time.saturating_add(options.delay_ms)),
        };
        let deadlines = [
            options.deadline.map(|deadline| Due::Elapsed(deadline.0.min(i64::MAX as u64))),
            (options.ttl_ms > 0).then(|| due.plus(options.ttl_ms)),
        ];
        let message = Message {
            id,
            producer,
            sequence: sequence.0,
            timestamp: self.utc,
            from,
            content: content.to_vec(),
            acked: false,
            topic: if let Target::Topic(name) = to { Some((*name).to_owned()) } else { None },
            receipt: None,
            expires: deadlines.into_iter().flatten().min_by_key(|expires| expires.left((self.time, self.utc))),
        };
        let earlier = options.idempotency_key.and_then(|hash| self.check_key(sender, hash, &header, content));
        let outcome = earlier.unwrap_or_else(|| match self.route(sender, to, options, content.len()) {
            Ok(route) => self.store(sender, to, options, (message, due), route, effects),
            Err(rejection) => SendOutcome::Rejected(rejection),
        });
        let is_accepted = !matches!(outcome, SendOutcome::Rejected(_));
        if let (Some(hash), None, true) = (options.idempotency_key, earlier, is_accepted) {
            let (header, content) = (header.clone(), content.to_vec());
            self.keys.push(Key { sender, hash, header, content, outcome, stored: self.time });
        }
        self.producers[at].sends.push((header, content.to_vec(), outcome));
        effects.push(sent(Ok(outcome), earlier.is_some() && is_accepted));
        if self.tracked.iter().any(|tracked| tracked.message == id && tracked.left == 0) {
            self.issue_receipt(id, effects);
        }
    }

    /// The outcome that an idempotency key decides, or `None` if the key is new.
    fn check_key(&self, sender: RegistrationId, hash: u128, header: &str, content: &[u8]) -> Option<SendOutcome> {
        let keys = || self.keys.iter().filter(|key| key.sender == sender);
        let limit = (self.quotas.inbox_bytes / IDEMPOTENCY_KEY_COST_BYTES).max(1);
        match keys().find(|key| key.hash == hash) {
            Some(key) if key.header == header && key.content == content => Some(key.outcome),
            Some(_) => Some(SendOutcome::Rejected(SendRejection::KeyReused)),
            None if (keys().count() as u64) < limit => None,
            None => Some(SendOutcome::Rejected(SendRejection::TooManyKeys { limit })),
        }
    }

    fn route(
        &self,
        sender: RegistrationId,
        to: &Target<'_>,
        options: SendOptions,
        bytes: usize,
    ) -> Result<Route, SendRejection> {
        if options.receipt && self.lacks_capacity(sender, 0, 0) {
            return Err(SendRejection::NoCapacityForReceipt);
        }
        let is_full = |client| self.is_full(client, bytes, u64::from(options.receipt && client == sender));
        let topic = match to {
            Target::Client(name) => {
                let client = self.named(name).ok_or(SendRejection::NoSuchClient)?.id;
                return if is_full(client) { Err(SendRejection::InboxFull) } else { Ok((vec![client], 0)) };
            }
            Target::Clients(names) => {
                let (mut reached, mut unreached) = (BTreeSet::new(), Unreached::default());
                for (index, name) in names.iter().enumerate() {
                    match self.named(name) {
                        None => unreached.unknown |= 1 << index,
                        Some(client) if is_full(client.id) => unreached.full |= 1 << index,
                        Some(client) => drop(reached.insert(client.id)),
                    }
                }
                let reached = (reached.into_iter().collect(), 0);
                return if unreached.is_empty() { Ok(reached) } else { Err(SendRejection::Recipients(unreached)) };
            }
            Target::Queue(_) => return Err(SendRejection::NoSuchQueue),
            Target::AckAndSend(_) => unreachable!("the model does not cover ack-and-send"),
            Target::Topic(name) => Some(*name),
            Target::Broadcast => None,
        };
        let subscribers = self.subscribers(topic);
        if options.mandatory && subscribers.is_empty() {
            return Err(SendRejection::NoSubscribers);
        }
        let (full, reached): (Vec<_>, Vec<_>) = subscribers.into_iter().partition(|(client, _)| is_full(*client));
        if full.iter().any(|(_, policy)| *policy == WhenFull::Reject) {
            return Err(SendRejection::SubscriberFull);
        }
        Ok((reached.into_iter().map(|(client, _)| client).collect(), full.len() as u32))
    }

    /// Appends or schedules an accepted message.
    fn store(
        &mut self,
        sender: RegistrationId,
        to: &Target<'_>,
        options: SendOptions,
        (message, due): (Message, Due),
        (reached, full): Route,
        effects: &mut Effects,
    ) -> SendOutcome {
        let wait = due.left((self.time, self.utc)) as u64;
        let copies = match to {
            Target::Topic(name) if wait > 0 => vec![DelayedDestination::Topic((*name).to_owned())],
            Target::Broadcast if wait > 0 => vec![DelayedDestination::Broadcast],
            _ => reached.iter().copied().map(DelayedDestination::Client).collect(),
        };
        for copy in &copies {
            if let DelayedDestination::Client(client) = *copy {
                let extra_slots = u64::from(options.receipt && client == sender);
                self.free_capacity(client, message.content.len(), extra_slots, effects);
            }
        }
        if options.receipt {
            let Message { id, producer, sequence, .. } = message;
            let (outcome, left) = (DeliveryOutcome::default(), copies.len() as u32);
            self.tracked.push(Tracked { message: id, sender, producer, sequence, outcome, left });
        }
        if wait > 0 {
            self.delayed.extend(copies.into_iter().map(|to| Delayed { due, message: message.clone(), to }));
            return SendOutcome::Scheduled(restante_proto::Timestamp(self.utc).plus_ms(wait));
        }
        self.put_all(&reached, &message, effects);
        match (to, effects.last()) {
            (Target::Client(_), Some(Effect::Appended { offset, .. })) => SendOutcome::Accepted(*offset),
            _ => SendOutcome::Reached { inboxes: reached.len() as u32, full },
        }
    }

    /// Cancels the delayed messages of a destination that was deleted, and returns whether it had any.
    pub fn cancel_delayed(&mut self, to: &DelayedDestination, effects: &mut Effects) -> bool {
        let cancelled = self.delayed.extract_if(.., |delayed| delayed.to == *to);
        let cancelled: Vec<Id> = cancelled.map(|delayed| delayed.message.id).collect();
        self.settle(&cancelled, false, effects);
        !cancelled.is_empty()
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
            self.delayed.retain(|delayed| delayed.message.id != message.id || delayed.to != to);
            if let DelayedDestination::Client(client) = to {
                self.put_all(&[client], &message, effects);
                continue;
            }
            let (id, bytes) = (message.id, message.content.len());
            // The message is accepted, so it exceeds the limit of a subscriber that would reject it.
            let mut subscribers = self.subscribers(message.topic.as_deref());
            subscribers.retain(|(client, policy)| *policy == WhenFull::Reject || !self.is_full(*client, bytes, 0));
            let reached: Vec<_> = subscribers.into_iter().map(|(client, _)| client).collect();
            for client in &reached {
                self.free_capacity(*client, bytes, 0, effects);
            }
            self.put_all(&reached, &message, effects);
            if let Some(tracked) = self.tracked.iter_mut().find(|t| t.message == id) {
                tracked.left = reached.len() as u32;
                if reached.is_empty() {
                    self.issue_receipt(id, effects);
                }
            }
        }
    }

    /// Expires pending and retained messages, idempotency keys and request ids. Runs before an entry's commands.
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
        let window_ms = self.quotas.idempotency_window_ms;
        self.keys.retain(|key| key.stored.saturating_add(window_ms) > now.0);
        for (_, (until, _)) in self.requests.extract_if(.., |_, (until, _)| *until <= now.0) {
            self.stale_before = self.stale_before.max(until - REQUEST_WINDOW_MS + REQUEST_RETRY_MS);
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
        if self.owner(sender).is_none() {
            return;
        }
        match self.producers.iter_mut().find(|s| s.id == producer) {
            Some(open) => {
                open.receipts.push((message, sequence, outcome));
                let receipt_index = open.receipts.len() as u64;
                effects.push(Effect::DeliveryReceipt {
                    principal: Principal::default(),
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
        // The anonymous sender has no inbox.
        let Some(client) = self.client(sender) else { return };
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
