//! A naive reference model of the state machine. It uses linear searches and discards as little as possible.
//!
//! It covers clients, inboxes, topics without retention, and servers: see [`Model::covers`]. Queues and retained topics
//! are checked by the tests in `../queues`.

use std::collections::{BTreeMap, BTreeSet};

use restante_proto::client::SendFailure;
use restante_proto::command::Command;
use restante_proto::consumer::{Attach, ConsumerSource, Link};
use restante_proto::internal::is_reply_name;
use restante_proto::limits;
use restante_proto::operation::{Operation, Outcome};
use restante_proto::sharing::{
    Address, DeliveryOutcome, DeliveryReceipt, InboxSettings, SendOptions, Target, WhenFull,
};
use restante_proto::{
    Epoch, ErrorCode, Id, Name, Offset, Origin, ProducerId, Quotas, RegistrationId, RequestId, SendOutcome,
    SendRejection, Sequence, Time,
};
use restante_state::{BatchOutcome, Effect, Principal, Response};

use super::fanout::{Delayed, Due};

pub type Effects = Vec<Effect<'static>>;

#[derive(Debug, Clone)]
pub struct Message {
    pub id: Id,
    pub producer: ProducerId,
    pub sequence: u64,
    pub timestamp: u64,
    pub from: String,
    pub content: Vec<u8>,
    pub acked: bool,
    pub topic: Option<String>,
    pub receipt: Option<DeliveryReceipt>,
    pub expires: Option<Due>,
}

#[derive(Debug, Clone, Default)]
pub struct Client {
    pub id: RegistrationId,
    pub name: String,
    pub server: String,
    pub last_seen: u64,
    pub epoch: u64,
    pub consumer: Option<(RequestId, u32)>,
    /// Whether the consumer's messages are pushed to it.
    pub is_pushed: bool,
    /// The server of the consumer's connection.
    pub connected_to: Option<String>,
    /// The number of the consumer's latest connection.
    pub connection: u32,
    /// Every message that ever arrived. Index 0 is offset 1.
    pub messages: Vec<Message>,
    /// Offsets that are flagged as redelivered. `possibly_seen` is added if another process attaches.
    pub redelivered: BTreeSet<u64>,
    pub possibly_seen: BTreeSet<u64>,
    pub filters: BTreeMap<String, WhenFull>,
    pub settings: InboxSettings,
    /// Retained messages, with their offsets and deadlines.
    pub retained: Vec<(u64, Message, Option<u64>)>,
}

#[derive(Debug, Clone)]
pub struct Topic {
    pub name: String,
    pub subscribers: BTreeMap<RegistrationId, WhenFull>,
}

/// The accepted send that first used an idempotency key.
#[derive(Debug, Clone)]
pub struct Key {
    pub sender: RegistrationId,
    pub hash: u128,
    /// The recipients and options.
    pub header: String,
    pub content: Vec<u8>,
    pub outcome: SendOutcome,
    pub stored: u64,
}

/// A message with an outstanding delivery receipt.
#[derive(Debug, Clone)]
pub struct Tracked {
    pub message: Id,
    pub sender: RegistrationId,
    pub producer: ProducerId,
    pub sequence: u64,
    pub outcome: DeliveryOutcome,
    pub left: u32,
}

impl Client {
    pub fn new(id: RegistrationId, name: &str, server: &str, time: u64) -> Self {
        Self { id, name: name.to_owned(), server: server.to_owned(), last_seen: time, ..Self::default() }
    }

    pub fn backlog(&self) -> Vec<(u64, &Message)> {
        (1u64..).zip(&self.messages).filter(|(_, message)| !message.acked).collect()
    }

    pub fn backlog_bytes(&self) -> u64 {
        self.backlog().iter().map(|(_, message)| message.content.len() as u64).sum()
    }

    pub fn ack_floor(&self) -> u64 {
        self.messages.iter().take_while(|message| message.acked).count() as u64
    }

    /// The server of the client's session, or else its assigned server.
    pub fn server(&self) -> &str {
        self.session().unwrap_or(&self.server)
    }

    /// The server of the consumer's session or stream, if the client is online.
    pub fn session(&self) -> Option<&str> {
        self.connected_to.as_deref()
    }

    /// Whether messages can reach a consumer.
    pub fn is_present(&self) -> bool {
        self.consumer.is_some() && (!self.is_pushed || self.connected_to.is_some())
    }

    pub fn link(&self) -> Link {
        Link { consumer: self.id, epoch: Epoch(self.epoch), connection: self.connection }
    }

    pub fn disconnect(&mut self, effects: &mut Effects) {
        let server = self.connected_to.take().map(|server| Name::new(&server).expect("it was checked"));
        effects.extend(server.map(|server| Effect::ConsumerDetached { link: self.link(), server }));
    }

    /// Disconnects the consumer if its session is on `server`.
    pub fn lose(&mut self, server: &str, time: u64, effects: &mut Effects) {
        if self.session() == Some(server) {
            self.last_seen = time;
            self.record_possibly_seen();
            self.disconnect(effects);
        }
    }

    /// Applies an ack and returns the newly acked messages.
    pub fn ack(
        &mut self,
        (time, bytes_max): (u64, u64),
        up_to: Offset,
        ranges: &[(Offset, Offset)],
        effects: &mut Effects,
    ) -> Vec<Id> {
        let mut acked = Vec::new();
        let mut retained = Vec::new();
        for (offset, message) in (1u64..).zip(&mut self.messages) {
            let named = |(from, to): &(Offset, Offset)| from.0 <= offset && offset <= to.0;
            if !message.acked && (offset <= up_to.0 || ranges.iter().any(named)) {
                message.acked = true;
                acked.push(message.id);
                retained.push((offset, message.clone()));
            }
        }
        retained.retain(|(_, message)| self.settings.retain_messages > 0 && message.receipt.is_none());
        if !retained.is_empty() {
            retained.into_iter().for_each(|(offset, message)| self.retain(offset, message, time));
            self.trim(bytes_max);
        }
        let (registration, epoch) = (self.id, Epoch(self.epoch));
        effects.push(Effect::Acked { registration, epoch, up_to: Offset(self.ack_floor()) });
        acked
    }

    pub fn record_possibly_seen(&mut self) {
        if let Some((_, prefetch)) = self.consumer.filter(|_| self.is_present()) {
            let seen: Vec<u64> = self.backlog().iter().take(prefetch as usize).map(|(offset, _)| *offset).collect();
            self.possibly_seen.extend(seen);
        }
    }
}

#[derive(Debug, Clone)]
pub struct Producer {
    pub id: ProducerId,
    pub owner: RegistrationId,
    pub request_id: RequestId,
    /// Recipients and options, content and outcome of every send, starting at sequence 1.
    pub sends: Vec<(String, Vec<u8>, SendOutcome)>,
    /// Every delivery receipt issued while the producer was open.
    pub receipts: Vec<(Id, u64, DeliveryOutcome)>,
    pub collected: u64,
    pub confirmed: u64,
    pub used: u64,
}

#[derive(Debug, Clone, Default)]
pub struct Model {
    /// Added to registration and producer ids.
    pub id_base: u64,
    pub time: u64,
    pub utc: u64,
    pub quotas: Quotas,
    pub malformed: u64,
    pub boots: BTreeMap<u64, (u64, u64)>,
    pub clients: Vec<Client>,
    /// The anonymous sender, once it has opened a producer.
    pub anonymous: Option<Client>,
    pub producers: Vec<Producer>,
    pub keys: Vec<Key>,
    /// When the result of each operation is forgotten, and that result.
    pub requests: BTreeMap<RequestId, (u64, Result<Outcome, ErrorCode>)>,
    /// The time up to which a forgotten request may have been retried.
    pub stale_before: u64,
    /// Whether the current batch is stale.
    pub is_stale: bool,
    /// The messages that were published by `SendBatch`.
    pub published_in_runs: BTreeSet<Id>,
    pub topics: Vec<Topic>,
    pub tracked: Vec<Tracked>,
    pub delayed: Vec<Delayed>,
    /// Every disk that ever joined: server name, replica id and disk id.
    pub joined: Vec<(String, u64, RequestId)>,
    /// The current members: name, address and replica id.
    pub servers: Vec<(String, String, Option<u64>)>,
    /// Names of removed servers.
    pub removed: BTreeSet<String>,
    /// Names of drained servers.
    pub drained: BTreeSet<String>,
    pub retired: BTreeSet<u64>,
}

impl Model {
    /// Whether [`Self::command`] takes this command. After one that it does not, the model no longer describes the state.
    pub fn covers(command: &Command<'_>) -> bool {
        if let Command::Operate { operation, .. } = command {
            return matches!(
                operation,
                Operation::Register { .. }
                    | Operation::Deregister { .. }
                    | Operation::AssignServer { .. }
                    | Operation::SetInbox { .. }
                    | Operation::OpenProducer { .. }
                    | Operation::CloseProducer { .. }
                    | Operation::CreateTopic { .. }
                    | Operation::DeleteTopic { .. }
                    | Operation::Subscribe { subscriber: Address::Inbox(_), .. }
                    | Operation::Unsubscribe { subscriber: Address::Inbox(_), .. }
                    | Operation::UpdateQuotas(_)
                    | Operation::ReadClock
                    | Operation::Membership(_)
            );
        }
        !matches!(
            command,
            Command::Attach(Attach {
                source: ConsumerSource::Queue { .. } | ConsumerSource::Cursor { .. } | ConsumerSource::Session { .. },
                ..
            }) | Command::Receive { .. }
                | Command::Settle { .. }
                | Command::SendWithOptions { to: Target::AckAndSend(_), .. }
                | Command::UpdateSession { .. }
        ) && !matches!(command, Command::SendWithOptions { options, .. } if options.uses_sessions())
    }

    /// A client or the anonymous sender.
    pub fn owner(&self, id: RegistrationId) -> Option<&Client> {
        self.clients.iter().chain(&self.anonymous).find(|client| client.id == id)
    }

    pub fn batch(&mut self, origin: Origin, sequence: u64, formed_at: Option<Time>) -> BatchOutcome {
        self.is_stale = formed_at < Some(Time(self.stale_before));
        let (boot, last) = self.boots.get(&origin.replica_id).copied().unwrap_or((origin.boot, 0));
        let last = if origin.boot > boot { 0 } else { last };
        if origin.boot < boot || sequence <= last {
            BatchOutcome::Duplicate
        } else if sequence == last + 1 {
            self.boots.insert(origin.replica_id, (origin.boot, sequence));
            BatchOutcome::Applied
        } else {
            BatchOutcome::Gap { expected: last + 1 }
        }
    }

    pub fn named(&self, name: &str) -> Option<&Client> {
        self.clients.iter().find(|client| client.name == name)
    }

    /// The clients that users see: all except reply inboxes.
    pub fn visible(&self) -> impl Iterator<Item = &Client> {
        self.clients.iter().filter(|client| !is_reply_name(&client.name))
    }

    pub fn visible_named(&self, name: &str) -> Option<&Client> {
        self.visible().find(|client| client.name == name)
    }

    pub fn client(&mut self, id: RegistrationId) -> Option<&mut Client> {
        self.clients.iter_mut().find(|client| client.id == id)
    }

    pub fn command(&mut self, origin: Origin, id: Id, command: &Command<'_>, content: &[u8], effects: &mut Effects) {
        match command {
            Command::Send { producer, sequence, confirmed, to } => {
                let (producer, sequence) = (*producer, *sequence);
                let (result, repeated, arrived) = self.send((id, producer, sequence), *confirmed, to, content, effects);
                effects.push(Effect::Sent {
                    principal: Principal::default(),
                    origin,
                    producer,
                    sequence,
                    count: 1,
                    result,
                    duplicate: repeated,
                });
                effects.extend(arrived.map(|(registration, offset)| Effect::Appended {
                    registration,
                    offset,
                    count: 1,
                }));
            }
            Command::SendBatch { producer, sequence, confirmed, to, sizes } => {
                let mut rest = content;
                for (index, size) in (0..).zip(sizes) {
                    let (content, sequence) = (&rest[..*size as usize], Sequence(sequence.0.saturating_add(index)));
                    rest = &rest[content.len()..];
                    let (id, producer, confirmed) = (Id(id.0 + index), *producer, *confirmed);
                    let send = match to.clone() {
                        Target::Client(to) => Command::Send { producer, sequence, confirmed, to },
                        to => {
                            self.published_in_runs.insert(id);
                            Command::SendWithOptions {
                                producer,
                                sequence,
                                confirmed,
                                to,
                                options: SendOptions::default(),
                            }
                        }
                    };
                    self.command(origin, id, &send, content, effects);
                }
            }
            Command::SendWithOptions { producer, sequence, confirmed, to, options } => {
                self.send_with_options(
                    (origin, id),
                    (*producer, *sequence, *confirmed),
                    to,
                    *options,
                    content,
                    effects,
                );
            }
            Command::CollectReceipts { producer, up_to } => {
                let time = self.time;
                if let Some(known) = self.producers.iter_mut().find(|s| s.id == *producer) {
                    known.used = time;
                    known.collected = known.collected.max((*up_to).min(known.receipts.len() as u64));
                    let rest = (1u64..).zip(&known.receipts).filter(|(index, _)| *index > known.collected);
                    effects.extend(rest.map(|(receipt_index, (_, sequence, outcome))| Effect::DeliveryReceipt {
                        principal: Principal::default(),
                        producer: *producer,
                        receipt_index,
                        sequence: Sequence(*sequence),
                        outcome: *outcome,
                    }));
                } else {
                    let (producer, sequence) = (*producer, Sequence(0));
                    let result = Err(SendFailure::ProducerClosed);
                    effects.push(Effect::Sent {
                        principal: Principal::default(),
                        origin,
                        producer,
                        sequence,
                        count: 1,
                        result,
                        duplicate: false,
                    });
                }
            }
            Command::Confirm { producer, confirmed } => {
                let time = self.time;
                if let Some(producer) = self.producers.iter_mut().find(|s| s.id == *producer) {
                    producer.used = time;
                    producer.confirmed = producer.confirmed.max(confirmed.0.min(producer.sends.len() as u64));
                }
            }
            Command::Ack { up_to, ranges, .. } if is_malformed(*up_to, ranges) => {
                self.malformed += 1;
                effects.push(Effect::Skipped { origin, reason: "" });
            }
            Command::Ack { request_id: None, .. } => drop(self.request((origin, id), command, effects)),
            Command::ConsumerLost { link, server, .. } => {
                let time = self.time;
                if let Some(client) = self.client(link.consumer).filter(|client| client.link() == *link) {
                    client.lose(server, time, effects);
                }
            }
            Command::ReassignClients { from, to, until } => {
                let servers: Vec<&str> =
                    to.iter().copied().filter(|to| to != from && Name::server(to).is_ok()).collect();
                if self.time > until.0 || servers.is_empty() {
                    return;
                }
                let time = self.time;
                let mut there: Vec<_> = self.clients.iter_mut().filter(|client| client.server == *from).collect();
                there.sort_by_key(|client| client.id);
                for client in there {
                    client.lose(from, time, effects);
                    let index = (client.id.0 ^ client.id.index()) as usize % servers.len();
                    client.server = servers[index].to_owned();
                }
            }
            // The leader checks the level before it proposes a command, so the model needs none.
            Command::DeclareFeatureLevel { .. } | Command::RaiseFeatureLevel { .. } => {}
            Command::Tick => {
                let (now, idle) = (self.time, self.quotas.producer_idle_ms);
                let over: Vec<_> = self.producers.iter().filter(|s| now - s.used >= idle).map(|s| s.id).collect();
                let mut over: Vec<_> =
                    over.into_iter().filter_map(|producer| self.remove_producer(producer, effects)).collect();
                over.sort_by_key(|producer| producer.id);
                over.into_iter().for_each(|producer| self.enqueue_receipts(producer, effects));
            }
            other => {
                let answer = self.request((origin, id), other, effects).unwrap_or_else(Response::Rejected);
                let request_id = other.request_id().expect("all other commands have a request id");
                effects.push(Effect::Responded {
                    principal: Principal::default(),
                    origin,
                    request_id,
                    response: answer,
                });
            }
        }
    }

    fn send(
        &mut self,
        (id, producer, sequence): (Id, ProducerId, Sequence),
        confirmed: Sequence,
        to: &str,
        content: &[u8],
        effects: &mut Effects,
    ) -> (Result<SendOutcome, SendFailure>, bool, Option<(RegistrationId, Offset)>) {
        let (at, from) = match self.admit(producer, sequence, confirmed, to, content) {
            Ok(admitted) => admitted,
            Err(result) => {
                let repeated = result.is_ok();
                return (result, repeated, None);
            }
        };
        let outcome = match self.named(to).map(|client| client.id) {
            None => SendOutcome::Rejected(SendRejection::NoSuchClient),
            Some(recipient) if self.is_full(recipient, content.len(), 0) => {
                SendOutcome::Rejected(SendRejection::InboxFull)
            }
            Some(recipient) => {
                self.free_capacity(recipient, content.len(), 0, effects);
                SendOutcome::Accepted(self.put(recipient, (id, producer, sequence), &from, content))
            }
        };
        self.producers[at].sends.push((to.to_owned(), content.to_vec(), outcome));
        let arrived = match outcome {
            SendOutcome::Accepted(offset) => self.named(to).map(|client| (client.id, offset)),
            _ => None,
        };
        (Ok(outcome), false, arrived)
    }

    fn put(
        &mut self,
        recipient: RegistrationId,
        (id, producer, sequence): (Id, ProducerId, Sequence),
        from: &str,
        content: &[u8],
    ) -> Offset {
        let timestamp = self.utc;
        let client = self.client(recipient).expect("a recipient");
        client.messages.push(Message {
            id,
            producer,
            sequence: sequence.0,
            timestamp,
            from: from.to_owned(),
            content: content.to_vec(),
            acked: false,
            topic: None,
            receipt: None,
            expires: None,
        });
        Offset(client.messages.len() as u64)
    }

    /// Deduplicates a send. Returns the producer's index and the sender's name if it is new, and its result otherwise.
    pub fn admit(
        &mut self,
        producer: ProducerId,
        sequence: Sequence,
        confirmed: Sequence,
        to: &str,
        content: &[u8],
    ) -> Result<(usize, String), Result<SendOutcome, SendFailure>> {
        let (time, quotas) = (self.time, self.quotas);
        let Some(at) = self.producers.iter().position(|s| s.id == producer) else {
            return Err(Err(SendFailure::ProducerClosed));
        };
        let known = &mut self.producers[at];
        let last = known.sends.len() as u64;
        known.used = time;
        known.confirmed = known.confirmed.max(confirmed.0.min(last));
        let (owner, unconfirmed) = (known.owner, last - known.confirmed);
        let sender = self.clients.iter_mut().chain(&mut self.anonymous).find(|client| client.id == owner);
        let sender = sender.expect("an open producer has an owner");
        sender.last_seen = time;
        let from = sender.name.clone();
        let known = &self.producers[at];
        if sequence.0 <= known.confirmed {
            return Err(Err(SendFailure::AlreadyConfirmed));
        }
        if sequence.0 <= last {
            let (first_to, first_content, outcome) = &known.sends[sequence.0 as usize - 1];
            let same = first_to == to && first_content == content;
            return Err(if same { Ok(*outcome) } else { Err(SendFailure::ContentMismatch) });
        }
        if sequence.0 != last + 1 {
            return Err(Err(SendFailure::Gap { expected: Sequence(last + 1) }));
        }
        if unconfirmed >= u64::from(quotas.producer_max_in_flight) {
            return Err(Err(SendFailure::TooManyInFlight { max_in_flight: quotas.producer_max_in_flight }));
        }
        Ok((at, from))
    }

    pub fn close(&mut self, producer: ProducerId, effects: &mut Effects) {
        let closed = self.remove_producer(producer, effects);
        closed.into_iter().for_each(|producer| self.enqueue_receipts(producer, effects));
    }

    fn remove_producer(&mut self, producer: ProducerId, effects: &mut Effects) -> Option<Producer> {
        let at = self.producers.iter().position(|s| s.id == producer)?;
        effects.push(Effect::ProducerClosed { principal: Principal::default(), producer });
        Some(self.producers.remove(at))
    }

    fn enqueue_receipts(&mut self, producer: Producer, effects: &mut Effects) {
        let Producer { id: producer, owner, receipts, collected, .. } = producer;
        for (message, sequence, outcome) in receipts.into_iter().skip(collected as usize) {
            self.enqueue_receipt(
                owner,
                message,
                DeliveryReceipt { producer, sequence: Sequence(sequence), outcome },
                effects,
            );
        }
    }
}

/// Replaces the effects of each run by those of sending its messages one by one, which the model produces.
pub fn expand_runs(effects: Effects) -> Effects {
    let mut expanded = Effects::new();
    let mut effects = effects.into_iter();
    while let Some(effect) = effects.next() {
        let Effect::Sent { principal, origin, producer, sequence, count: count @ 2.., result, duplicate } = effect
        else {
            expanded.push(effect);
            continue;
        };
        if let Ok(SendOutcome::Reached { inboxes, .. }) = result {
            // A publish is reported after its copies.
            let copies = expanded.split_off(expanded.len() - inboxes as usize);
            for index in 0..u64::from(count) {
                expanded.extend(copies.iter().map(|copy| match *copy {
                    Effect::Appended { registration, offset, count: copied } if copied == count => {
                        Effect::Appended { registration, offset: Offset(offset.0 + index), count: 1 }
                    }
                    _ => panic!("a run was published but not appended: {copy:?}"),
                }));
                let (sequence, result) = (Sequence(sequence.0 + index), result.clone());
                expanded.push(Effect::Sent { principal, origin, producer, sequence, count: 1, result, duplicate });
            }
            continue;
        }
        let appended = effects.next();
        let Some(Effect::Appended { registration, offset: first, .. }) = appended else {
            panic!("a run was sent but not appended: {appended:?}")
        };
        assert_eq!(appended, Some(Effect::Appended { registration, offset: first, count }));
        assert_eq!(result, Ok(SendOutcome::Accepted(first)));
        for index in 0..u64::from(count) {
            let (sequence, offset) = (Sequence(sequence.0 + index), Offset(first.0 + index));
            let result = Ok(SendOutcome::Accepted(offset));
            expanded.push(Effect::Sent {
                principal: Principal::default(),
                origin,
                producer,
                sequence,
                count: 1,
                result,
                duplicate,
            });
            expanded.push(Effect::Appended { registration, offset, count: 1 });
        }
    }
    expanded
}

fn is_malformed(up_to: Offset, ranges: &[(Offset, Offset)]) -> bool {
    let mut below = up_to;
    let mut malformed = ranges.len() > limits::ACK_RANGES_MAX;
    for (from, to) in ranges {
        malformed |= *from <= below || from > to;
        below = *to;
    }
    malformed
}
