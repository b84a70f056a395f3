//! Read-only queries of the state.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::{Bound, Range};

use bytes::Bytes;

use super::StateMachine;
use super::actor::Principal;
use super::answers::is_visible;
use super::log::{CopyKind, Located};
use super::registry::{Destination, Role};
use super::servers::ServerEntry;
use super::timers::TimerKind;
use super::topics::Topic;
use restante_proto::client::{ClientInfo, Delivery, DeliveryRun, Subscriber, TopicInfo};
use restante_proto::consumer::Link;
use restante_proto::limits;
use restante_proto::permission::{Action, Grants, Kind};
use restante_proto::queue::History;
use restante_proto::sharing::{DeliveryOutcome, InboxSettings};
use restante_proto::{
    Epoch, Id, MessageId, Name, NamespaceId, Offset, Origin, ProducerId, Quotas, RegistrationId, ReplicaId, RequestId,
    SendOutcome, Sequence, Stamp, Tag, Time, Timestamp,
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
    /// Who opened it. It does not exist for any other principal.
    pub principal: Principal,
    /// The sender's namespace.
    pub namespace: NamespaceId,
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
    /// The inbox's namespace.
    pub namespace: NamespaceId,
    /// The inbox's name.
    pub name: Name,
    /// The user who registered it, if it is a reply inbox.
    pub owner: Option<Principal>,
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

/// Where [`StateMachine::consumers_at`] continues. It starts over after the last page.
#[derive(Debug, Default)]
pub struct Sweep {
    client: RegistrationId,
    consumer: Id,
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

/// Consecutive messages of one run in a log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PendingRun {
    /// The messages' metadata.
    pub deliveries: DeliveryRun,
    /// The messages' contents, concatenated, or where to load them from.
    pub content: Content,
    /// Whether the sender requested a delivery receipt.
    pub wants_receipt: bool,
    /// When the message entered the inbox: at acceptance, or at the end of its delay.
    pub visible_since: Timestamp,
    /// The elapsed time at which the message expires. The broker derives `ttl_ms` from it.
    pub expires_at: Option<Time>,
    /// The tag of the first message in a result of [`StateMachine::leased`], and otherwise 0.
    pub tag: Tag,
}

/// The location of message contents.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Content {
    /// In memory, sharing its log entry's buffer.
    Memory(Bytes),
    /// In the checkpoint. The record is absent if the whole run was removed since the query.
    Stored {
        /// The run whose record, at [`crate::content_key`], has the contents.
        run: MessageId,
        /// Their position in the record's value.
        range: Range<usize>,
    },
}

/// Counts over the whole state.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Totals {
    /// Registered clients.
    pub clients: u64,
    /// Open producers.
    pub producers: u64,
    /// Queues.
    pub queues: u64,
    /// Queue consumers that have not ended.
    pub queue_consumers: u64,
    /// Named cursors.
    pub cursors: u64,
    /// Pending messages, counted once per inbox or queue.
    pub backlog: u64,
    /// Pending content bytes, counted once per inbox or queue.
    pub backlog_bytes: u64,
    /// See [`StateMachine::unflushed_bytes`].
    pub unflushed_bytes: u64,
    /// Size of all stored contents, each counted once, in bytes.
    pub content_bytes: u64,
    /// Malformed commands skipped over the cluster's lifetime.
    pub malformed: u64,
    /// Topics.
    pub topics: u64,
    /// Messages with an outstanding delivery receipt.
    pub tracked: u64,
    /// Delayed messages that are not due yet, counted once per named recipient.
    pub scheduled: u64,
    /// Distinct pending, retained and delayed messages.
    pub messages: u64,
    /// Pending messages with a TTL.
    pub expiring: u64,
    /// Retained messages with a time limit, counted once per inbox.
    pub retained_with_ttl: u64,
}

/// The messages that a query has collected, and its limits.
pub(super) struct MessagePage {
    pub runs: Vec<PendingRun>,
    messages: usize,
    max_messages: usize,
    bytes_left: usize,
    /// Bytes that each message counts in addition to its content.
    overhead: usize,
    /// Whether the metadata of each run counts as well. Its history always does.
    counts_runs: bool,
}

impl MessagePage {
    fn new(max_messages: usize, max_bytes: usize, overhead: usize) -> Self {
        Self {
            runs: Vec::new(),
            messages: 0,
            max_messages: max_messages.max(1),
            bytes_left: max_bytes,
            overhead,
            counts_runs: false,
        }
    }

    /// A page whose encoding, and not only its contents, must fit `max_bytes`.
    pub fn answer(max_messages: usize, max_bytes: usize) -> Self {
        Self { counts_runs: true, ..Self::new(max_messages, max_bytes, size_of::<u32>()) }
    }

    /// Counts a message of `size` bytes if it fits. The first one always does.
    fn try_add(&mut self, size: u32) -> bool {
        let bytes = size as usize + self.overhead;
        let fits = self.messages == 0 || (self.messages < self.max_messages && bytes <= self.bytes_left);
        if fits {
            // After an oversized first message, not even an empty one may follow.
            self.max_messages = if bytes > self.bytes_left { 1 } else { self.max_messages };
            (self.messages, self.bytes_left) = (self.messages + 1, self.bytes_left.saturating_sub(bytes));
        }
        fits
    }
}

impl StateMachine {
    /// Number of duplicate sends since this instance was created or loaded.
    pub fn duplicates(&self) -> u64 {
        self.duplicates
    }

    /// Number of messages that the batches of `origin` have acked since this instance was created or loaded. The rest
    /// of an ack that takes several entries counts for the first batch of each.
    pub fn acked_through(&self, origin: Origin) -> u64 {
        self.acked_through.get(&origin).copied().unwrap_or(0)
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

    /// When the next tick should be proposed: the earliest timer, lease deadline or producer idle timeout. The lease
    /// may have been extended or the producer used since, in which case the tick only refiles it.
    pub fn next_due(&self) -> Option<Time> {
        self.next_due_at(self.stamp())
    }

    /// Whether an entry stamped `now` would fire a timer.
    pub fn is_timer_due(&self, now: Stamp) -> bool {
        self.next_due_at(now).is_some_and(|due| due <= now.elapsed)
    }

    /// Whether an ack, purge, deletion or trim is unfinished. Every further entry continues it.
    pub fn is_trimming(&self) -> bool {
        self.messages.timers.count(TimerKind::Trim) > 0
    }

    /// The next timer in elapsed time. `now` converts the deadlines that are in UTC.
    fn next_due_at(&self, now: Stamp) -> Option<Time> {
        self.producers
            .next_due(self.quotas.producer_idle_ms)
            .into_iter()
            .chain(self.messages.timers.next_due(now, self.quotas.idempotency_window_ms))
            .chain(self.consumers.next_due().map(|(due, _)| due))
            .chain(self.sessions.next_due().map(|(due, _)| due))
            .min()
    }

    /// The registration of the client or reply inbox called `name`.
    pub fn inbox_of(&self, namespace: NamespaceId, name: &str) -> Option<RegistrationId> {
        self.registry.key_of(namespace, name).map(|key| self.registry.get(key).id)
    }

    /// The current registration of the client `name`.
    pub fn registration(&self, namespace: NamespaceId, name: &str) -> Option<RegistrationView> {
        let client = self.registry.get(self.registry.client_key_of(namespace, name)?);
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
            principal: producer.principal,
            namespace: self.registry.get(producer.owner).namespace,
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
            namespace: client.namespace,
            name: client.name.clone(),
            owner: client.owner,
            epoch: inbox.epoch(),
            kind: match inbox.consumer.as_ref() {
                None => ConsumerKind::None,
                Some(consumer) if consumer.is_pushed => ConsumerKind::Session,
                Some(_) => ConsumerKind::Sessionless,
            },
            attached: inbox.is_attached(),
            online: inbox.connected_server().is_some(),
            server: client.current_server().clone(),
            acked: inbox.ack_floor(),
            end: Offset(inbox.end()),
            prefetch: inbox.consumer.as_ref().map_or(0, |consumer| consumer.prefetch),
            redelivered_below: Offset(inbox.redelivered_up_to() + 1),
            possibly_seen_up_to: Offset(inbox.possibly_seen_up_to()),
        })
    }

    /// Pending messages from offset `from`, in order, limited to `max_messages` and to `max_bytes` of content. The
    /// first message is returned regardless of the limits.
    ///
    /// # Errors
    /// Fails if the checkpoint cannot be read.
    pub fn backlog(
        &self,
        registration: RegistrationId,
        from: Offset,
        max_messages: usize,
        max_bytes: usize,
    ) -> io::Result<Vec<PendingRun>> {
        self.check_usable()?;
        let Some(client) = self.registry.find(registration) else { return Ok(Vec::new()) };
        let mut page = MessagePage::new(max_messages, max_bytes, 0);
        self.add_range(&mut page, client, from.0, u64::MAX)?;
        Ok(page.runs)
    }

    /// Adds as many of a log's messages within `from..=to` as fit, and returns whether that was all of them.
    pub(super) fn add_range(
        &self,
        page: &mut MessagePage,
        of: &Destination,
        mut from: u64,
        to: u64,
    ) -> io::Result<bool> {
        let marked = if of.role == Role::Topic { 0 } else { of.inbox.redelivered_up_to() };
        while let Some(mut found) = of.inbox.log.first(&self.messages.spans, from, to)? {
            // A delivery run has one redelivery flag and one history, so it ends where either changes.
            let (is_marked, history) = (found.first <= marked, self.history(of, found.first)?);
            let mut last = if is_marked { found.last().min(marked) } else { found.last() };
            last = last.min(found.first + page.max_messages.min(limits::RUN_MESSAGES_MAX) as u64);
            for offset in found.first + 1..=last.min(of.details().annotated.last_history.saturating_add(1)) {
                if history.is_some() || self.history(of, offset)?.is_some() {
                    last = offset - 1;
                    break;
                }
            }
            found.span = found.span.slice(0, last + 1 - found.first);
            let redelivered = is_marked || history.as_ref().is_some_and(|history| history.deliveries > 0);
            if !self.add_to_page(page, found, redelivered, history)? {
                return Ok(false);
            }
            from = last + 1;
        }
        Ok(true)
    }

    /// Retained messages from offset `from`, in order, with the registration and whether more follow. `max_bytes`
    /// covers content and metadata. The first message is returned regardless of the limits. Returns `None` if `name` is
    /// not registered.
    ///
    /// # Errors
    /// Fails if the checkpoint cannot be read.
    pub fn retained(
        &self,
        namespace: NamespaceId,
        name: &str,
        from: Offset,
        max_messages: usize,
        max_bytes: usize,
    ) -> io::Result<Option<(RegistrationId, Vec<PendingRun>, bool)>> {
        self.check_usable()?;
        let Some(key) = self.registry.client_key_of(namespace, name) else { return Ok(None) };
        let Destination { id, inbox, .. } = self.registry.get(key);
        let mut page = MessagePage::new(max_messages, max_bytes, limits::DELIVERY_BYTES_MAX);
        let (log, mut from) = (inbox.log.id().0, from.0.max(inbox.retained.from));
        while let Some(([_, first], retained)) = self.messages.retained.first([log, from], [log, inbox.end()])? {
            // Reading a retained message is not a delivery.
            if !self.add_to_page(&mut page, Located { first, span: retained.span }, false, None)? {
                return Ok(Some((*id, page.runs, true)));
            }
            from = first + 1;
        }
        Ok(Some((*id, page.runs, false)))
    }

    /// An inbox's settings and its number of retained messages, or `None` if `name` is not registered.
    pub fn inbox_settings_of(&self, namespace: NamespaceId, name: &str) -> Option<(InboxSettings, u64)> {
        let key = self.registry.client_key_of(namespace, name)?;
        Some((self.inbox_settings(key), self.registry.get(key).inbox.retained.messages))
    }

    /// Adds as many of the messages in `found` as fit, and returns whether that was all of them.
    pub(super) fn add_to_page(
        &self,
        page: &mut MessagePage,
        found: Located,
        redelivered: bool,
        history: Option<Box<History>>,
    ) -> io::Result<bool> {
        if page.messages >= page.max_messages {
            return Ok(false);
        }
        let run = self.messages.runs.get(found.span.run)?;
        let indexes = run.indexes(found.span)?;
        let skip = indexes.start;
        // The numbers in a delivery take at most this many bytes.
        let metadata = 128 + run.from.len() + run.topic().map_or(0, |topic| topic.len());
        let metadata = usize::from(page.counts_runs) * metadata + history.as_ref().map_or(0, |history| history.bytes());
        if page.messages > 0 && metadata > page.bytes_left {
            return Ok(false);
        }
        page.bytes_left = page.bytes_left.saturating_sub(metadata);
        let mut sizes = indexes.clone().map(|index| run.sizes.get(index)).take_while(|size| page.try_add(*size));
        let Some(content_bytes) = sizes.next() else { return Ok(false) };
        let first = Delivery {
            offset: Offset(found.first),
            message: Id(found.span.run.0.saturating_add(skip as u64)),
            from: run.from.clone(),
            producer: run.producer,
            sequence: Sequence(run.sequence.0.saturating_add(skip as u64)),
            timestamp: run.timestamp,
            redelivered,
            content_bytes,
            topic: run.topic().cloned(),
            receipt: run.receipt(),
            ttl_ms: None,
            priority: run.priority(),
            history,
        };
        let deliveries = DeliveryRun { first, rest: sizes.collect() };
        let is_whole = deliveries.count() == indexes.len();
        let start = run.sizes.sum(0..skip) as usize;
        let range = start..start + deliveries.content_bytes() as usize;
        let content = match self.messages.runs.contents(found.span.run, range.clone()) {
            Some(bytes) => Content::Memory(bytes),
            None if range.is_empty() => Content::Memory(Bytes::new()),
            None => Content::Stored { run: found.span.run, range },
        };
        page.runs.push(PendingRun {
            deliveries,
            content,
            wants_receipt: run.wants_receipt() && found.span.copy == CopyKind::Sent,
            tag: Tag(0),
            visible_since: run.visible_since(),
            expires_at: run.expiry_of(found.span).map(|deadline| deadline.to_elapsed(self.stamp())),
        });
        Ok(is_whole)
    }

    /// Number of pending messages in `from..=to`. Takes constant time unless messages above `from` were acked out of
    /// order or withdrawn. Far beyond any prefetch window, such gaps make the result an estimate.
    ///
    /// # Errors
    /// Fails if the checkpoint cannot be read.
    pub fn unacked(&self, registration: RegistrationId, from: Offset, to: Offset) -> io::Result<u64> {
        self.check_usable()?;
        let Some(client) = self.registry.find(registration) else { return Ok(0) };
        let up_to = |offset| client.inbox.log.count_up_to(&self.messages.spans, offset);
        Ok(up_to(to.0)?.saturating_sub(up_to(from.0.saturating_sub(1))?))
    }

    /// Up to `limit` clients that `grants` may see after the name `after`, in name order, and whether more follow.
    /// Clients of a failed server stay online until the leader reassigns them.
    pub fn list_clients(&self, grants: &Grants, after: Option<&Name>, limit: usize) -> (Vec<ClientInfo>, bool) {
        let mut found = BTreeMap::new();
        for (pattern, is_prefix) in grants.visible_clients() {
            let clients = self.registry.clients_with_prefix(grants.namespace(), pattern, after);
            let clients =
                clients.take_while(|client| is_prefix || *client.name == *pattern).take(limit.saturating_add(1));
            found.extend(clients.map(|client| (&client.name, client)));
        }
        (found.values().take(limit).map(|client| client.info()).collect(), found.len() > limit)
    }

    /// The client `name`, as [`Self::list_clients`] shows it.
    pub fn client(&self, namespace: NamespaceId, name: &str) -> Option<ClientInfo> {
        self.registry.client_key_of(namespace, name).map(|key| self.registry.get(key).info())
    }

    /// Like [`Self::list_clients`], for the reply inboxes of all namespaces.
    pub fn list_reply_inboxes(
        &self,
        after: Option<(NamespaceId, &Name)>,
        limit: usize,
    ) -> (Vec<(NamespaceId, ClientInfo)>, bool) {
        let mut inboxes = self.registry.reply_inboxes_after(after);
        let infos = inboxes.by_ref().take(limit).map(|inbox| (inbox.namespace, inbox.info())).collect();
        (infos, inboxes.next().is_some())
    }

    /// The links on `server`, among the next `limit` of its clients and of its queue consumers.
    pub fn consumers_at(&self, server: &str, sweep: &mut Sweep, limit: usize) -> Vec<Link> {
        let clients: Vec<_> = self.registry.assigned_to_after(server, sweep.client).take(limit).collect();
        let consumers: Vec<_> = self.consumers.connected_to(server, sweep.consumer).take(limit).collect();
        let next = |page: &[Id]| page.last().copied().filter(|_| page.len() == limit).unwrap_or_default();
        *sweep = Sweep { client: next(&clients), consumer: next(&consumers) };
        let ids = clients.into_iter().chain(consumers.into_iter().map(|id| self.id_base.apply(id)));
        ids.filter_map(|id| self.link_at(id, server)).collect()
    }

    /// The link of an inbox's consumer or of a queue consumer, if it is connected to `server`.
    pub(crate) fn link_at(&self, id: Id, server: &str) -> Option<Link> {
        let (attachment, epoch) = match self.registry.find(id) {
            Some(client) => (client.inbox.consumer.as_ref()?, client.inbox.epoch()),
            None => (&self.consumers.get(self.id_base.strip(id))?.attachment, Epoch(0)),
        };
        (attachment.server.as_deref() == Some(server)).then(|| attachment.link(id, epoch))
    }

    /// Up to `limit` topics that `grants` may see after the name `after`, in name order, and whether more follow.
    pub fn list_topics(&self, grants: &Grants, after: Option<&Name>, limit: usize) -> (Vec<TopicInfo>, bool) {
        let topics = self.topics.after(grants.namespace(), after);
        let mut topics = topics.filter(|topic| grants.allows(Action::Monitor, Kind::Topic, &topic.name));
        let info = |topic: &Topic| TopicInfo {
            name: topic.name.clone(),
            subscribers: topic.subscribers().len() as u64,
            retained: self
                .registry
                .topic_key(topic.namespace, &topic.name)
                .map(|key| self.registry.get(key).inbox.backlog()),
        };
        let infos = topics.by_ref().take(limit).map(info).collect();
        (infos, topics.next().is_some())
    }

    /// Up to `limit` clients that subscribe to a topic by name, after `after`, in registration order, and whether more follow.
    /// Returns `None` if the topic does not exist.
    pub fn list_subscribers(
        &self,
        grants: &Grants,
        topic: &str,
        after: Option<RegistrationId>,
        limit: usize,
    ) -> Option<(Vec<Subscriber>, bool)> {
        let topic = self.topics.get(self.topics.id_of(grants.namespace(), topic)?)?;
        let after = after.map_or(Bound::Unbounded, Bound::Excluded);
        let subscribers =
            topic.subscribers().range((after, Bound::Unbounded)).map(|(_, (key, _))| self.registry.get(*key));
        let mut subscribers =
            subscribers.filter(|subscriber| subscriber.role == Role::Client && is_visible(grants, subscriber));
        let info = |client: &Destination| Subscriber { name: client.name.clone(), registration: client.id };
        let infos = subscribers.by_ref().take(limit).map(info).collect();
        Some((infos, subscribers.next().is_some()))
    }

    /// Whether a topic exists.
    pub fn has_topic(&self, namespace: NamespaceId, name: &str) -> bool {
        self.topics.id_of(namespace, name).is_some()
    }

    /// A client's topics in name order, and its filters. Returns `None` if `name` is not registered.
    pub fn subscriptions(&self, namespace: NamespaceId, name: &str) -> Option<(Vec<Name>, Vec<String>)> {
        let client = self.registry.get(self.registry.client_key_of(namespace, name)?);
        let Some(config) = &client.config else { return Some((Vec::new(), Vec::new())) };
        let topics = config.topics.keys().filter_map(|id| self.topics.get(*id));
        let mut topics: Vec<Name> = topics.map(|topic| topic.name.clone()).collect();
        topics.sort_unstable();
        Some((topics, config.filters.keys().map(|filter| filter.to_string()).collect()))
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

    /// The servers that have assigned clients or connected queue consumers, in name order.
    pub fn assigned_servers(&self) -> impl Iterator<Item = &Name> {
        self.registry.assigned_servers().chain(self.consumers.servers()).collect::<BTreeSet<_>>().into_iter()
    }

    /// The counts to show to users: [`Self::totals`] without reply inboxes, their backlog and internal producers. Takes
    /// time proportional to the number of reply inboxes.
    pub fn visible_totals(&self) -> Totals {
        let mut totals = self.totals();
        totals.clients = self.registry.count(Role::Client);
        totals.producers -= self.producers.internal();
        for Destination { inbox, .. } in self.registry.reply_inboxes_after(None) {
            totals.backlog = totals.backlog.saturating_sub(inbox.backlog());
            totals.backlog_bytes = totals.backlog_bytes.saturating_sub(inbox.backlog_bytes());
        }
        totals
    }

    /// Counts the pending messages of all queues. It takes time in proportion to the number of queues.
    pub fn queue_backlog(&self) -> u64 {
        let queues = self.namespaces().flat_map(|namespace| self.registry.queues_after(namespace, None));
        queues.map(|queue| queue.inbox.backlog()).sum()
    }

    /// Counts over the whole state, including internal objects.
    pub fn totals(&self) -> Totals {
        let (counts, timers) = (&self.messages.counts, &self.messages.timers);
        Totals {
            clients: self.registry.count(Role::Client) + self.registry.count(Role::ReplyInbox),
            producers: self.producers.len(),
            queues: self.registry.count(Role::Queue),
            queue_consumers: self.consumers.live_count(),
            cursors: self.cursors.count,
            backlog: counts.backlog,
            backlog_bytes: counts.backlog_bytes,
            unflushed_bytes: self.unflushed_bytes(),
            content_bytes: counts.content_bytes,
            malformed: self.malformed,
            topics: self.topics.len(),
            tracked: counts.tracked,
            scheduled: timers.count(TimerKind::Delay),
            messages: counts.messages,
            expiring: timers.count(TimerKind::Expiry),
            retained_with_ttl: timers.count(TimerKind::Retention),
        }
    }

    /// A counter that increases whenever the list of servers changes.
    pub fn server_changes(&self) -> u64 {
        self.servers.changes
    }

    /// Estimated memory of the catalog, in bytes. It does not count subscriptions or unconfirmed publish acks.
    pub fn catalog_bytes(&self) -> u64 {
        // An object also has a name and entries in several maps.
        const INDEX_BYTES: usize = 160;
        let of = |count: u64, bytes: usize| count.saturating_mul((bytes + INDEX_BYTES) as u64);
        of(self.registry.total(), size_of::<Destination>())
            + of(self.consumers.len(), size_of::<super::queue::consumers::QueueConsumer>())
            + of(self.cursors.count, size_of::<super::topic_logs::Cursor>())
            + of(self.producers.len(), size_of::<super::producers::Producer>())
            + of(self.topics.len(), size_of::<Topic>())
            + of(self.access.len(), size_of::<super::access::Token>())
    }

    /// Estimated size of the state on disk, in bytes.
    pub fn stored_bytes(&self) -> u64 {
        self.messages.counts.content_bytes.saturating_add(self.index_bytes())
    }

    /// Estimated size of the state on disk without the message contents, in bytes.
    pub fn index_bytes(&self) -> u64 {
        // Estimated size of a record including its B-tree overhead.
        const RECORD_BYTES: u64 = 128;
        // A client has two records, and each run has one more for the location of its contents.
        let catalog = 2 * self.registry.total()
            + self.consumers.len()
            + self.cursors.count
            + self.producers.len()
            + self.topics.len()
            + self.access.len();
        (catalog + self.messages.rows() + self.messages.runs.len()).saturating_mul(RECORD_BYTES)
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

    /// Returns the replica id of a disk that joined earlier and has since been retired.
    pub fn retired_replica(&self, disk: RequestId) -> Option<ReplicaId> {
        self.servers.disks.get(&disk).copied().filter(|replica_id| self.is_retired(*replica_id))
    }

    /// Whether the replica's disk was replaced or its server removed.
    pub fn is_retired(&self, replica_id: ReplicaId) -> bool {
        self.servers.retired.contains(&replica_id)
    }
}
