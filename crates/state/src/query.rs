//! Read-only queries of the state.

use std::ops::Bound;

use bytes::Bytes;

use super::registry::Client;
use super::servers::ServerEntry;
use super::topics::Topic;
use super::{StateMachine, deadline};
use restante_proto::client::{ClientInfo, Delivery, Subscriber, TopicInfo};
use restante_proto::limits;
use restante_proto::sharing::{DeliveryOutcome, InboxSettings};
use restante_proto::{
    Epoch, MessageId, Name, Offset, Origin, ProducerId, Quotas, RegistrationId, ReplicaId, RequestId, SendOutcome,
    Sequence, Stamp, Time, Timestamp,
};

/// A registration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RegistrationView {
    /// The registration's id.
    pub registration: RegistrationId,
    /// The client's name.
    pub name: Name,
    /// The server that the client is, or was last, attached on.
    pub server: Name,
    /// Elapsed time of the last attach, detach, send or ack.
    pub last_seen: Time,
    /// The inbox's current epoch.
    pub epoch: Epoch,
    /// Whether a consumer is attached.
    pub attached: bool,
    /// Number of pending messages.
    pub backlog: u64,
    /// Size of the pending messages, in bytes.
    pub backlog_bytes: u64,
}

/// An open producer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProducerView {
    /// The sender's registration.
    pub registration: RegistrationId,
    /// The sender's name.
    pub name: Name,
    /// The last consumed sequence.
    pub last: Sequence,
    /// The client has confirmed publish acks up to this sequence.
    pub confirmed: Sequence,
    /// Elapsed time of the last use.
    pub last_used: Time,
    /// Whether a server opened it on the sender's behalf.
    pub is_internal: bool,
}

/// The consumer side of an inbox.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConsumerView {
    /// The current epoch; 0 if the inbox never had a consumer.
    pub epoch: Epoch,
    /// The kind of consumer.
    pub kind: ConsumerKind,
    /// Whether the consumer is attached. A detached consumer may still ack what it received.
    pub attached: bool,
    /// Whether the consumer has a session or a stream on `server`.
    pub online: bool,
    /// The server that the client is, or was last, attached on.
    pub server: Name,
    /// The ack floor.
    pub acked: Offset,
    /// The last assigned offset.
    pub end: Offset,
    /// The consumer's limit of unacked deliveries; 0 without a consumer.
    pub prefetch: u32,
    /// Messages below this offset may have been seen by another process.
    pub redelivered_below: Offset,
    /// Messages up to this offset may have been seen by the last consumer, which did not report its progress.
    pub possibly_seen_up_to: Offset,
}

/// The kind of an inbox's consumer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConsumerKind {
    /// The inbox never had a consumer, or the last one detached.
    None,
    /// A session, which may be disconnected and still able to resume.
    Session,
    /// A sessionless consumer, which may use any server.
    Sessionless,
}

/// A message in an inbox.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PendingMessage {
    /// The message's metadata.
    pub delivery: Delivery,
    /// The message's content, or where to load it from.
    pub content: Content,
    /// Whether the sender requested a delivery receipt.
    pub wants_receipt: bool,
    /// When the message entered the inbox: at acceptance, or at the end of its delay.
    pub visible_since: Timestamp,
    /// The elapsed time at which the message expires. The broker derives `delivery.ttl_ms` from it.
    pub expires_at: Option<Time>,
}

/// The location of a message's content.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Content {
    /// In memory, sharing its log entry's buffer.
    Memory(Bytes),
    /// In the checkpoint. Read it with [`crate::content_key`] and [`crate::content_of`].
    Stored(MessageId),
}

/// Counts over the whole state.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Totals {
    /// Registered clients.
    pub clients: u64,
    /// Open producers.
    pub producers: u64,
    /// Pending messages, counted once per inbox.
    pub backlog: u64,
    /// Pending content bytes, counted once per inbox.
    pub backlog_bytes: u64,
    /// Bytes of log entries held in memory for their contents.
    pub content_bytes_in_memory: u64,
    /// Malformed commands skipped over the cluster's lifetime.
    pub malformed: u64,
    /// Topics.
    pub topics: u64,
    /// Messages with an outstanding delivery receipt.
    pub tracked: u64,
    /// Delayed messages that are not due yet.
    pub scheduled: u64,
    /// Distinct pending, retained and delayed messages.
    pub messages: u64,
    /// Pending messages with a TTL.
    pub expiring: u64,
    /// Retained messages with a time limit, counted once per inbox.
    pub retained_with_ttl: u64,
}

impl StateMachine {
    /// Number of duplicate sends since this instance was created or loaded.
    pub fn duplicates(&self) -> u64 {
        self.duplicates
    }

    /// Inbox slots filled by fan-out since the last checkpoint. They take little log space, so log size alone
    /// underestimates the next flush.
    pub fn fanout_slots_since_checkpoint(&self) -> u64 {
        self.changes.fanout_slots
    }

    /// Index of the last entry that was applied; 0 before the first.
    pub fn applied(&self) -> u64 {
        self.applied
    }

    /// Elapsed time as of the last applied entry.
    pub fn time(&self) -> Time {
        self.time
    }

    /// The stamp of the last applied entry.
    pub fn stamp(&self) -> Stamp {
        Stamp { elapsed: self.time, utc: self.utc, utc_error_ms: self.utc_error_ms }
    }

    /// The current quotas.
    pub fn quotas(&self) -> &Quotas {
        &self.quotas
    }

    /// The last applied batch sequence of `origin`, or 0.
    pub fn last_sequence(&self, origin: Origin) -> u64 {
        self.servers.last_sequence(origin)
    }

    /// Whether the state holds a batch from this replica that the running process has not sent, given that its next
    /// sequence is `next`. That means its disk was rolled back or cloned.
    pub fn is_ahead_of(&self, origin: Origin, next: u64) -> bool {
        self.servers.is_ahead_of(origin, next)
    }

    /// When the next tick should be proposed: the earliest TTL, delay, retention deadline or producer idle timeout. The
    /// producer may have been used since, in which case the tick only refiles it.
    pub fn next_due(&self) -> Option<Time> {
        self.next_due_at(self.stamp())
    }

    /// Whether an entry stamped `now` would fire a timer.
    pub fn is_timer_due(&self, now: Stamp) -> bool {
        self.next_due_at(now).is_some_and(|due| due <= now.elapsed)
    }

    /// The next timer in elapsed time. `now` converts the deadlines that are in UTC.
    fn next_due_at(&self, now: Stamp) -> Option<Time> {
        let expires_at = deadline::first(&self.expiring, now).map(|(deadline, _)| deadline.to_elapsed(now));
        let scheduled = deadline::first(&self.scheduled, now).map(|(deadline, _)| deadline.to_elapsed(now));
        let retained = self.retention_timers.first().map(|(until, ..)| *until);
        [self.producers.next_due(self.quotas.producer_idle_ms), expires_at, scheduled, retained]
            .into_iter()
            .flatten()
            .min()
    }

    /// The registration of the client or reply inbox called `name`.
    pub fn inbox_of(&self, name: &str) -> Option<RegistrationId> {
        self.registry.key_of(name).map(|key| self.registry.get(key).id)
    }

    /// The current registration of the client `name`.
    pub fn registration(&self, name: &str) -> Option<RegistrationView> {
        let client = self.registry.get(self.registry.client_key_of(name)?);
        Some(RegistrationView {
            registration: client.id,
            name: client.name.clone(),
            server: client.current_server().clone(),
            last_seen: client.last_seen,
            epoch: client.inbox.epoch(),
            attached: client.inbox.is_attached(),
            backlog: client.inbox.backlog(),
            backlog_bytes: client.inbox.backlog_bytes(),
        })
    }

    /// An open producer's owner and progress.
    pub fn producer(&self, producer: ProducerId) -> Option<ProducerView> {
        let producer = self.producers.find(producer)?;
        Some(ProducerView {
            registration: producer.registration,
            name: self.registry.get(producer.owner).name.clone(),
            last: Sequence(producer.last()),
            confirmed: Sequence(producer.confirmed),
            last_used: producer.last_used,
            is_internal: producer.is_internal(),
        })
    }

    /// The outcome of a send, while its producer is open and its publish ack is unconfirmed.
    pub fn outcome(&self, producer: ProducerId, sequence: Sequence) -> Option<SendOutcome> {
        self.producers.find(producer)?.outcome(sequence)
    }

    /// The consumer side of an inbox, or `None` if the registration has ended.
    pub fn consumer(&self, registration: RegistrationId) -> Option<ConsumerView> {
        let client = self.registry.find(registration)?;
        let inbox = &client.inbox;
        Some(ConsumerView {
            epoch: inbox.epoch(),
            kind: match inbox.consumer() {
                None => ConsumerKind::None,
                Some(consumer) if consumer.server.is_some() => ConsumerKind::Session,
                Some(_) => ConsumerKind::Sessionless,
            },
            attached: inbox.is_attached(),
            online: inbox.connected_server().is_some(),
            server: client.current_server().clone(),
            acked: inbox.ack_floor(),
            end: Offset(inbox.end()),
            prefetch: inbox.consumer().map_or(0, |consumer| consumer.prefetch),
            redelivered_below: Offset(inbox.redelivered_up_to() + 1),
            possibly_seen_up_to: Offset(inbox.possibly_seen_up_to()),
        })
    }

    /// Whether a message is pending at `offset`.
    pub fn is_pending(&self, registration: RegistrationId, offset: Offset) -> bool {
        self.registry.find(registration).is_some_and(|client| client.inbox.slot(offset.0).is_some())
    }

    /// Pending messages from offset `from`, in order, limited to `max_messages` and to `max_bytes` of content. The
    /// first message is returned regardless of the limits.
    pub fn backlog(
        &self,
        registration: RegistrationId,
        from: Offset,
        max_messages: usize,
        max_bytes: usize,
    ) -> Vec<PendingMessage> {
        let Some(client) = self.registry.find(registration) else { return Vec::new() };
        let mut bytes = 0usize;
        let mut found = Vec::new();
        for (offset, key) in client.inbox.messages_from(from.0) {
            bytes += self.messages.get(key).content_bytes as usize;
            if !found.is_empty() && (found.len() >= max_messages || bytes > max_bytes) {
                break;
            }
            found.push(self.message_view(client, offset, key));
        }
        found
    }

    /// Retained messages from offset `from`, in order, with the registration and whether more follow. `max_bytes`
    /// covers content and metadata. The first message is returned regardless of the limits. Returns `None` if `name` is
    /// not registered.
    pub fn retained(
        &self,
        name: &str,
        from: Offset,
        max_messages: usize,
        max_bytes: usize,
    ) -> Option<(RegistrationId, Vec<PendingMessage>, bool)> {
        let client = self.registry.get(self.registry.client_key_of(name)?);
        let mut bytes = 0usize;
        let mut found = Vec::new();
        for (offset, retained) in client.config.iter().flat_map(|config| config.retained.messages.range(from.0..)) {
            bytes += self.messages.get(retained.key).content_bytes as usize + limits::DELIVERY_BYTES_MAX;
            if !found.is_empty() && (found.len() >= max_messages || bytes > max_bytes) {
                return Some((client.id, found, true));
            }
            let mut retained = self.message_view(client, Offset(*offset), retained.key);
            // Reading a retained message is not a delivery.
            retained.delivery.redelivered = false;
            found.push(retained);
        }
        Some((client.id, found, false))
    }

    /// An inbox's settings and its number of retained messages, or `None` if `name` is not registered.
    pub fn inbox_settings_of(&self, name: &str) -> Option<(InboxSettings, u64)> {
        let client = self.registry.get(self.registry.client_key_of(name)?);
        let existing = client.config.as_ref();
        Some(existing.map(|config| (config.settings, config.retained.messages.len() as u64)).unwrap_or_default())
    }

    fn message_view(&self, client: &Client, offset: Offset, key: u32) -> PendingMessage {
        let message = self.messages.get(key);
        let delivery = Delivery {
            offset,
            message: message.id,
            from: message.from.clone(),
            producer: message.producer,
            sequence: message.sequence,
            timestamp: message.timestamp,
            redelivered: offset.0 <= client.inbox.redelivered_up_to(),
            content_bytes: message.content_bytes,
            topic: message.topic().cloned(),
            receipt: message.receipt(),
            ttl_ms: None,
        };
        let content = self.messages.content(message).map_or(Content::Stored(message.id), Content::Memory);
        PendingMessage {
            delivery,
            content,
            wants_receipt: message.wants_receipt(),
            visible_since: message.visible_since(),
            expires_at: message.expires_at().map(|deadline| deadline.to_elapsed(self.stamp())),
        }
    }

    /// Number of pending messages in `from..=to`. Takes constant time unless the inbox has ack gaps.
    pub fn unacked(&self, registration: RegistrationId, from: Offset, to: Offset) -> u64 {
        self.registry.find(registration).map_or(0, |client| client.inbox.unacked(from.0, to.0))
    }

    /// Up to `limit` clients after the name `after`, in name order, and whether more follow. Clients of a failed server
    /// stay online until the leader reassigns them.
    pub fn list_clients(&self, after: Option<&Name>, limit: usize) -> (Vec<ClientInfo>, bool) {
        let mut clients = self.registry.after(after);
        let infos = clients.by_ref().take(limit).map(Client::info).collect();
        (infos, clients.next().is_some())
    }

    /// The client `name`, as [`Self::list_clients`] shows it.
    pub fn client(&self, name: &str) -> Option<ClientInfo> {
        self.registry.client_key_of(name).map(|key| self.registry.get(key).info())
    }

    /// Like [`Self::list_clients`], for the reply inboxes.
    pub fn list_reply_inboxes(&self, after: Option<&Name>, limit: usize) -> (Vec<ClientInfo>, bool) {
        let mut inboxes = self.registry.reply_inboxes_after(after);
        let infos = inboxes.by_ref().take(limit).map(Client::info).collect();
        (infos, inboxes.next().is_some())
    }

    /// The consumers attached on `server` with their epochs, among up to `limit` of its clients after `after`. Also
    /// returns the cursor for the next page, if there may be one.
    pub fn consumers_at(
        &self,
        server: &str,
        after: RegistrationId,
        limit: usize,
    ) -> (Vec<(RegistrationId, Epoch)>, Option<RegistrationId>) {
        let clients: Vec<_> = self.registry.assigned_to_after(server, after).take(limit).collect();
        let attached = |id: &RegistrationId| {
            let inbox = &self.registry.find(*id)?.inbox;
            inbox.connected_server().filter(|at| &***at == server).map(|_| (*id, inbox.epoch()))
        };
        (clients.iter().filter_map(attached).collect(), clients.last().copied().filter(|_| clients.len() == limit))
    }

    /// Up to `limit` topics after the name `after`, in name order, and whether more follow.
    pub fn list_topics(&self, after: Option<&Name>, limit: usize) -> (Vec<TopicInfo>, bool) {
        let mut topics = self.topics.after(after);
        let info = |topic: &Topic| TopicInfo { name: topic.name.clone(), subscribers: topic.subscribers.len() as u64 };
        let infos = topics.by_ref().take(limit).map(info).collect();
        (infos, topics.next().is_some())
    }

    /// Up to `limit` direct subscribers of a topic after `after`, in registration order, and whether more follow.
    /// Returns `None` if the topic does not exist.
    pub fn list_subscribers(
        &self,
        topic: &str,
        after: Option<RegistrationId>,
        limit: usize,
    ) -> Option<(Vec<Subscriber>, bool)> {
        let topic = self.topics.get(self.topics.id_of(topic)?)?;
        let after = after.map_or(Bound::Unbounded, Bound::Excluded);
        let mut subscribers = topic.subscribers.range((after, Bound::Unbounded));
        let info = |(registration, key): (&RegistrationId, &u32)| Subscriber {
            name: self.registry.get(*key).name.clone(),
            registration: *registration,
        };
        let infos = subscribers.by_ref().take(limit).map(info).collect();
        Some((infos, subscribers.next().is_some()))
    }

    /// The revision of a client's configuration. Returns `None` if `name` is not registered.
    pub fn revision(&self, name: &str) -> Option<u64> {
        let client = self.registry.get(self.registry.key_of(name)?);
        Some(client.config.as_ref().map_or(client.id.0, |config| config.revisions.current()))
    }

    /// A client's revision, its topics in name order, and its filters. Returns `None` if `name` is not registered.
    pub fn subscriptions(&self, name: &str) -> Option<(u64, Vec<Name>, Vec<String>)> {
        let client = self.registry.get(self.registry.client_key_of(name)?);
        let Some(config) = &client.config else { return Some((client.id.0, Vec::new(), Vec::new())) };
        let topics = config.topics.iter().filter_map(|id| self.topics.get(*id));
        let mut topics: Vec<Name> = topics.map(|topic| topic.name.clone()).collect();
        topics.sort_unstable();
        Some((config.revisions.current(), topics, config.filters.iter().map(|filter| filter.to_string()).collect()))
    }

    /// Up to `limit` uncollected delivery receipts after receipt index `after`, as `(receipt index, sequence,
    /// outcome)`. Returns `None` if the producer is closed.
    pub fn delivery_receipts(
        &self,
        producer: ProducerId,
        after: u64,
        limit: usize,
    ) -> Option<Vec<(u64, Sequence, DeliveryOutcome)>> {
        let open = self.producers.find(producer)?;
        let skip = after.saturating_sub(open.collected).min(open.receipts.len() as u64);
        let receipts = (open.collected + skip + 1..).zip(open.receipts.range(skip as usize..)).take(limit);
        Some(receipts.map(|(receipt_index, receipt)| (receipt_index, receipt.sequence, receipt.outcome)).collect())
    }

    /// Whether the producer is open, holds no delivery receipt, and has discarded those up to receipt index `up_to`.
    pub fn are_receipts_collected(&self, producer: ProducerId, up_to: u64) -> bool {
        self.producers.find(producer).is_some_and(|open| open.receipts.is_empty() && up_to <= open.collected)
    }

    /// The servers that have assigned clients, in name order.
    pub fn assigned_servers(&self) -> impl Iterator<Item = &Name> {
        self.registry.assigned_servers()
    }

    /// The counts to show to users: [`Self::totals`] without reply inboxes, their backlog and internal producers. Takes
    /// time proportional to the number of reply inboxes.
    pub fn visible_totals(&self) -> Totals {
        let mut totals = self.totals();
        totals.clients = self.registry.len();
        totals.producers -= self.producers.internal();
        for Client { inbox, .. } in self.registry.reply_inboxes_after(None) {
            totals.backlog -= inbox.backlog();
            totals.backlog_bytes -= inbox.backlog_bytes();
        }
        totals
    }

    /// Counts over the whole state, including internal objects.
    pub fn totals(&self) -> Totals {
        Totals {
            clients: self.registry.len() + self.registry.reply_inbox_count(),
            producers: self.producers.len(),
            backlog: self.backlog,
            backlog_bytes: self.backlog_bytes,
            content_bytes_in_memory: self.messages.held_bytes(),
            malformed: self.malformed,
            topics: self.topics.len(),
            tracked: self.tracked.len() as u64,
            scheduled: self.scheduled.len() as u64,
            messages: self.messages.count(),
            expiring: self.expiring.len() as u64,
            retained_with_ttl: self.retention_timers.len() as u64,
        }
    }

    /// A counter that increases whenever the list of servers changes.
    pub fn server_changes(&self) -> u64 {
        self.servers.changes
    }

    /// Estimated size of the state on disk, in bytes.
    pub fn stored_bytes(&self) -> u64 {
        // Estimated size of a record including its B-tree overhead.
        const RECORD_BYTES: u64 = 200;
        // Retained and delayed messages have no slot, while fanned-out messages have several.
        let messages = self.messages.count().max(self.backlog);
        let records = self.totals().clients + self.producers.len() + messages + self.topics.len();
        self.messages.content_bytes() + records * RECORD_BYTES
    }

    /// The cluster's members, in name order.
    pub fn servers(&self) -> impl Iterator<Item = (&Name, &ServerEntry)> {
        self.servers.members()
    }

    /// The member called `name`.
    pub fn server(&self, name: &str) -> Option<&ServerEntry> {
        self.servers.names.get(name)?.entry.as_ref()
    }

    /// Whether `name` is a member and is drained.
    pub fn is_drained(&self, name: &str) -> bool {
        self.server(name).is_some_and(|server| server.drained)
    }

    /// Whether the disk joined earlier and has since been retired.
    pub fn has_retired(&self, disk: RequestId) -> bool {
        self.servers.disks.get(&disk).is_some_and(|replica_id| self.is_retired(*replica_id))
    }

    /// Whether the replica's disk was replaced or its server removed.
    pub fn is_retired(&self, replica_id: ReplicaId) -> bool {
        self.servers.retired.contains(&replica_id)
    }
}
