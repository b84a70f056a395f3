//! Read-only queries of the state.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use restante_proto::job::schedule::ScheduleStatus;
use restante_proto::limits::MESSAGE_OVERHEAD_BYTES;
use restante_proto::messaging::consumer::ConsumerLink;
use restante_proto::messaging::retention::TieredObject;
use restante_proto::messaging::sharing::{AckAndSend, Address, Delivered, DeliveryOutcome, InboxSettings, Target};
use restante_proto::monitoring::cluster::VoterCount;
use restante_proto::queue::{LeaseStatus, Tags};
use restante_proto::request::command::Command;
use restante_proto::request::query::{Answer, Query};
use restante_proto::routing::ConnectionId;
use restante_proto::security::auth::Actor;
use restante_proto::security::permission::Grants;
use restante_proto::wire::client::ClientInfo;
use restante_proto::wire::peer::RelayRecipient;
use restante_proto::{
    ConsumerId, FeatureLevel, Id, Name, NamespaceId, Offset, Origin, ProducerId, Quotas, RegistrationId, ReplicaId,
    RequestId, SendAck, Sequence, Stamp, Tag, Time, Timestamp,
};

use super::state::StateMachine;
use crate::apply::send::is_resend;
use crate::catalog::queuing::consumers::tags_of;
use crate::catalog::router::{self, Routed};
use crate::catalog::servers::ServerEntry;
use crate::catalog::waiting::PromisedRoom;
use crate::entry::actor::Principal;
use crate::entry::context::RequestError;
use crate::entry::work::{WorkBudget, WorkLimits};
use crate::index::log::LogId;
use crate::read::overdue::Overdue;
use crate::read::scan::{Scan, ScanStep, ScanStop};
use crate::read::tiers::{TieredPage, TopicStorage};
use crate::read::views::{
    ConsumerKind, ConsumerView, DueSchedule, PendingRun, ProducerView, QueueConsumerView, RegistrationView, Sweep,
};

impl StateMachine {
    /// Index of the last entry that was applied; 0 before the first.
    pub fn applied(&self) -> u64 {
        self.catalog.applied
    }

    /// Elapsed time as of the last applied entry.
    pub fn time(&self) -> Time {
        self.catalog.time
    }

    /// The stamp of the last applied entry.
    pub fn stamp(&self) -> Stamp {
        self.catalog.stamp()
    }

    /// While a restored cluster is paused, the last stamp of its backup.
    ///
    /// A paused cluster runs no schedule, releases no delayed message, gives its consumers nothing, and lets nothing expire
    /// that it had then. Its clock goes on, so credentials and deduplication work as usual.
    pub fn paused_at(&self) -> Option<Stamp> {
        self.catalog.paused_at
    }

    /// The elapsed time by which messages expire, if it is `now` otherwise.
    pub fn expiry_time(&self, now: Time) -> Time {
        self.catalog.paused_at.map_or(now, |stamp| stamp.elapsed)
    }

    /// What is due at the instant `utc`, whether or not the cluster is paused. Reads one message of every log that has an
    /// age limit, so it is not for a running server.
    ///
    /// # Errors
    /// Fails if the checkpoint cannot be read.
    pub fn overdue(&self, utc: Timestamp) -> io::Result<Overdue> {
        self.reader().overdue(utc)
    }

    /// The current quotas.
    pub fn quotas(&self) -> &Quotas {
        &self.catalog.quotas
    }

    /// The last applied batch sequence of `origin`, or 0.
    pub fn last_sequence(&self, origin: Origin) -> u64 {
        self.catalog.servers.last_sequence(origin)
    }

    /// Whether the state holds a batch from this replica that the running process has not sent, given that its next
    /// sequence is `next`. That means its disk was rolled back or cloned.
    pub fn is_ahead_of(&self, origin: Origin, next: u64) -> bool {
        self.catalog.servers.is_ahead_of(origin, next)
    }

    /// When the next tick should be proposed: the earliest timer, lease deadline or producer idle timeout. The lease
    /// may have been extended or the producer used since, in which case the tick only refiles it.
    pub fn next_due(&self) -> Option<Time> {
        let now = self.catalog.stamp();
        let next = self.next_due_at(now).into_iter().chain(self.index.timers.next_compaction(now)).min();
        if self.is_trimming() { Some(Time(0)) } else { next }
    }

    /// Whether an entry stamped `now` would fire a timer.
    pub fn is_timer_due(&self, now: Stamp) -> bool {
        self.is_trimming()
            || self.has_passed_deadline(now)
            || self.index.timers.next_compaction(now).is_some_and(|due| due <= now.elapsed)
    }

    /// Like [`Self::is_timer_due`], without compactions and the work that earlier entries have left.
    pub fn has_passed_deadline(&self, now: Stamp) -> bool {
        self.next_due_at(now).is_some_and(|due| due <= now.elapsed)
    }

    /// Whether earlier entries have left work on the accounts or destinations of `namespace`, such as the rest of a purge. It
    /// examines only the first 32 logs that have such work.
    ///
    /// # Errors
    /// Fails if the checkpoint cannot be read.
    pub fn has_unfinished_work_in(&self, namespace: NamespaceId) -> io::Result<bool> {
        self.check_usable()?;
        let mut from = 0;
        for _ in 0..32 {
            let Some(log) = self.index.timers.trimmed_log_from(from)? else { break };
            if self.catalog.owner_of(log).is_some_and(|key| self.catalog.destinations.get(key).namespace == namespace) {
                return Ok(true);
            }
            from = log.0.saturating_add(1);
        }
        Ok(self.catalog.accounts.next_ending(namespace).is_some_and(|((of, _), _)| of == namespace))
    }

    /// The id of a consumer's queue, and whether a job of that queue may be waiting for the consumer's acks. `None` if the consumer
    /// or its queue is unknown.
    ///
    /// The answer depends on the queue's counts, not on single jobs, so it takes constant time.
    pub fn ack_urgency(&self, consumer: ConsumerId) -> Option<(Id, bool)> {
        self.catalog.ack_urgency(consumer)
    }

    /// Whether a message of an AMQP connection would get an outcome now, instead of being blocked by a quota. If it would be stored,
    /// its room is added to `promised`. The work of routing it is counted in `work`.
    ///
    /// In doubt the answer is `true`, because the sender then only logs the message once more.
    pub fn promise_room(
        &self,
        sender: (&Actor, ConnectionId),
        message: (&Target<'_>, &[u8]),
        promised: &mut PromisedRoom,
        work: &mut WorkBudget,
    ) -> bool {
        self.catalog.promise_room(sender, message, promised, work)
    }

    /// Whether a lease with a deadline or a grace period is running, which an outage would extend.
    pub fn has_leases(&self) -> bool {
        self.catalog.consumers.next_due().is_some()
    }

    /// The namespaces that have [due schedules](Self::due_schedules), in id order.
    pub fn namespaces_with_due_schedules(&self, now: Timestamp) -> impl Iterator<Item = NamespaceId> {
        self.catalog.schedules.due_namespaces(now)
    }

    /// What the schedule with the [id](DueSchedule::id) has done so far, unless it was deleted.
    pub fn schedule_status(&self, id: Id) -> Option<&ScheduleStatus> {
        self.catalog.schedules.get(id).map(|stored| &stored.status)
    }

    /// The schedules of a namespace whose next step is due at `now`, the most overdue first.
    pub fn due_schedules(&self, namespace: NamespaceId, now: Timestamp) -> impl Iterator<Item = DueSchedule> {
        self.catalog.schedules.due(namespace, now).map(|(id, stored)| DueSchedule {
            id,
            revision: stored.revision,
            name: stored.name.clone(),
            timing: stored.schedule.timing.clone(),
            missed: stored.schedule.missed,
            missed_after_ms: stored.schedule.missed_after_ms,
            handled_up_to: stored.status.handled_up_to,
        })
    }

    /// The next timer in elapsed time. `now` converts the deadlines that are in UTC.
    fn next_due_at(&self, now: Stamp) -> Option<Time> {
        self.catalog
            .producers
            .next_due(self.catalog.quotas.producer_idle_ms)
            .into_iter()
            .chain(self.index.timers.next_due(now, self.catalog.quotas.idempotency_window_ms))
            .chain(self.catalog.next_queue_check().map(|(due, _)| due))
            .chain(self.catalog.access.applying_policies.first().map(|_| self.catalog.time))
            .chain(self.catalog.consumers.next_due().map(|(due, _)| due))
            .chain(self.catalog.sessions.next_due().map(|(due, _)| due).filter(|due| *due <= self.expiry_time(*due)))
            .min()
    }

    /// The registration of the client or reply inbox called `name`.
    pub fn inbox_of(&self, namespace: NamespaceId, name: &str) -> Option<RegistrationId> {
        self.catalog.destinations.key_of(namespace, name).map(|key| self.catalog.destinations.get(key).id)
    }

    /// The current registration of the client `name`.
    pub fn registration(&self, namespace: NamespaceId, name: &str) -> Option<RegistrationView> {
        let client = self.catalog.destinations.get(self.catalog.destinations.client_key_of(namespace, name)?);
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
        let producer = self.catalog.producers.find(producer)?;
        Some(ProducerView {
            principal: producer.principal,
            namespace: self.catalog.destinations.get(producer.owner).namespace,
            registration: producer.registration,
            name: self.catalog.destinations.get(producer.owner).name.clone(),
            last: Sequence(producer.last()),
            confirmed: Sequence(producer.confirmed),
            last_used: producer.last_used,
            is_internal: producer.is_internal(),
        })
    }

    /// Whether `origin` should propose a tick, to show that it has outlived the publishes to the topics of wills. Otherwise those
    /// would supersede the wills of its connections if it failed.
    pub fn wills_await_tick(&self, origin: Origin) -> bool {
        self.catalog.wills_await_tick(origin)
    }

    /// The connections at each server that receive a publish at QoS 0 to `topic`, or `None` if the publish must be logged.
    ///
    /// It must be logged unless all its recipients are MQTT sessions that end with their connections, and `budget` suffices to find
    /// them. The call changes only a cache.
    pub fn relay_recipients(
        &mut self,
        namespace: NamespaceId,
        topic: &str,
        budget: &mut crate::WorkBudget,
    ) -> Option<BTreeMap<ReplicaId, Vec<RelayRecipient>>> {
        self.check_usable().ok()?;
        self.catalog.relay_recipients(namespace, topic, budget)
    }

    /// The outcome of a send, while its producer is open and its publish ack is unconfirmed.
    pub fn outcome(&self, producer: ProducerId, sequence: Sequence) -> Option<SendAck> {
        self.catalog.producers.find(producer)?.outcome(sequence)
    }

    /// Whether `send` only repeats sends of `producer` that have an [outcome](Self::outcome). Hashes the `contents`.
    pub fn is_resend(&self, producer: ProducerId, send: &Command<'_>, contents: &[u8]) -> bool {
        self.catalog.producers.find(producer).is_some_and(|producer| is_resend(producer, send, contents))
    }

    /// The consumer side of an inbox, or `None` if the registration has ended.
    pub fn consumer(&self, registration: RegistrationId) -> Option<ConsumerView> {
        let client = self.catalog.destinations.find(registration)?;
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
        self.reader().backlog(registration, from, max_messages, max_bytes)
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
        self.reader().retained(namespace, name, from, max_messages, max_bytes)
    }

    /// An inbox's settings and its number of retained messages, or `None` if `name` is not registered.
    pub fn inbox_settings_of(&self, namespace: NamespaceId, name: &str) -> Option<(InboxSettings, u64)> {
        self.reader().inbox_settings_of(namespace, name)
    }

    /// Number of pending messages in `from..=to`. Takes constant time unless messages above `from` were acked out of
    /// order or withdrawn. Far beyond any prefetch window, such gaps make the result an estimate.
    ///
    /// # Errors
    /// Fails if the checkpoint cannot be read.
    pub fn unacked(&self, registration: RegistrationId, from: Offset, to: Offset) -> io::Result<u64> {
        self.check_usable()?;
        let Some(client) = self.catalog.destinations.find(registration) else { return Ok(0) };
        let up_to = |offset| client.inbox.log.count_up_to(&self.index.spans, offset);
        Ok(up_to(to.0)?.saturating_sub(up_to(from.0.saturating_sub(1))?))
    }

    /// Up to `limit` clients that `grants` may see after the name `after`, in name order, and whether more follow.
    /// Clients of a failed server stay online until the leader reassigns them.
    pub fn list_clients(&self, grants: &Grants, after: Option<&Name>, limit: usize) -> (Vec<ClientInfo>, bool) {
        self.reader().list_clients(grants, after, limit)
    }

    /// The client `name`, as [`Self::list_clients`] shows it.
    pub fn client(&self, namespace: NamespaceId, name: &str) -> Option<ClientInfo> {
        self.catalog.destinations.client_key_of(namespace, name).map(|key| self.catalog.destinations.get(key).info())
    }

    /// Like [`Self::list_clients`], for the reply inboxes of all namespaces.
    pub fn list_reply_inboxes(
        &self,
        after: Option<(NamespaceId, &Name)>,
        limit: usize,
    ) -> (Vec<(NamespaceId, ClientInfo)>, bool) {
        let mut inboxes = self.catalog.destinations.reply_inboxes_after(after);
        let infos = inboxes.by_ref().take(limit).map(|inbox| (inbox.namespace, inbox.info())).collect();
        (infos, inboxes.next().is_some())
    }

    /// The links on `server`, among the next `limit` of its clients and of its queue consumers.
    pub fn consumers_at(&self, server: &str, sweep: &mut Sweep, limit: usize) -> Vec<ConsumerLink> {
        let clients: Vec<_> = self.catalog.destinations.assigned_to_after(server, sweep.client).take(limit).collect();
        let consumers: Vec<_> = self.catalog.consumers.connected_to(server, sweep.consumer).take(limit).collect();
        let next = |page: &[Id]| page.last().copied().filter(|_| page.len() == limit).unwrap_or_default();
        *sweep = Sweep { client: next(&clients), consumer: next(&consumers) };
        let ids = clients.into_iter().chain(consumers.into_iter().map(|id| self.catalog.id_base.apply(id)));
        ids.filter_map(|id| self.catalog.link_at(id, server)).collect()
    }

    /// Whether a topic exists.
    pub fn has_topic(&self, namespace: NamespaceId, name: &str) -> bool {
        self.catalog.topics.id_of(namespace, name).is_some()
    }

    /// A client's topics in name order, and its filters. Returns `None` if `name` is not registered.
    pub fn subscriptions(&self, namespace: NamespaceId, name: &str) -> Option<(Vec<Name>, Vec<String>)> {
        let client = self.catalog.destinations.get(self.catalog.destinations.client_key_of(namespace, name)?);
        let Some(config) = &client.config else { return Some((Vec::new(), Vec::new())) };
        let topics = config.topics.keys().filter_map(|id| self.catalog.topics.get(*id));
        let mut topics: Vec<Name> = topics.map(|topic| topic.name.clone()).collect();
        topics.sort_unstable();
        Some((topics, config.filters.keys().map(|filter| filter.to_string()).collect()))
    }

    /// Whether the client `name` has `filter` among the filters of its [subscriptions](Self::subscriptions).
    pub fn has_filter(&self, namespace: NamespaceId, name: &str, filter: &str) -> bool {
        let client = self.catalog.destinations.client_key_of(namespace, name);
        let config = client.and_then(|key| self.catalog.destinations.get(key).config.as_ref());
        config.is_some_and(|config| config.filters.contains_key(filter))
    }

    /// Up to `limit` uncollected delivery receipts after receipt index `after`, as `(receipt index, sequence,
    /// outcome)`. Returns `None` if the producer is closed.
    pub fn delivery_receipts(
        &self,
        producer: ProducerId,
        after: u64,
        limit: usize,
    ) -> Option<Vec<(u64, Sequence, DeliveryOutcome)>> {
        let open = self.catalog.producers.find(producer)?;
        let skip = after.saturating_sub(open.collected).min(open.receipts.len() as u64);
        let receipts = (open.collected + skip + 1..).zip(open.receipts.range(skip as usize..)).take(limit);
        Some(receipts.map(|(receipt_index, receipt)| (receipt_index, receipt.sequence, receipt.outcome)).collect())
    }

    /// Whether the producer is open, holds no delivery receipt, and has discarded those up to receipt index `up_to`.
    pub fn are_receipts_collected(&self, producer: ProducerId, up_to: u64) -> bool {
        self.catalog.producers.find(producer).is_some_and(|open| open.receipts.is_empty() && up_to <= open.collected)
    }

    /// The servers that have assigned clients, AMQP connections or connected queue consumers, in name order.
    pub fn assigned_servers(&self) -> impl Iterator<Item = &Name> {
        self.catalog
            .destinations
            .assigned_servers()
            .chain(self.catalog.consumers.servers())
            .chain(self.catalog.connections.servers())
            .collect::<BTreeSet<_>>()
            .into_iter()
    }

    /// A counter that increases whenever the list of servers changes.
    pub fn server_changes(&self) -> u64 {
        self.catalog.servers.changes
    }

    /// The cluster's members, in name order.
    pub fn servers(&self) -> impl Iterator<Item = (&Name, &ServerEntry)> {
        self.catalog.servers.members()
    }

    /// How many members should vote.
    pub fn max_voters(&self) -> VoterCount {
        self.catalog.servers.max_voters
    }

    /// The member called `name`.
    pub fn server(&self, name: &str) -> Option<&ServerEntry> {
        self.catalog.servers.names.get(name)?.entry.as_ref()
    }

    /// Whether `name` is a member and is drained.
    pub fn is_drained(&self, name: &str) -> bool {
        self.server(name).is_some_and(|server| server.drained)
    }

    /// Returns the replica id of a disk that joined earlier and has since been retired.
    pub fn retired_replica(&self, disk: RequestId) -> Option<ReplicaId> {
        self.catalog.servers.disks.get(&disk).copied().filter(|replica_id| self.is_retired(*replica_id))
    }

    /// Whether the replica's disk was replaced or its server removed.
    pub fn is_retired(&self, replica_id: ReplicaId) -> bool {
        self.catalog.servers.retired.contains(&replica_id)
    }

    /// Answers a query in the namespace of `grants`, with the messages that belong to the answer. Listings leave out
    /// what `grants` may not see. The caller must have checked the permission for whatever the query names.
    ///
    /// `now` is the current elapsed time, for ages and rates. The messages and their metadata take at most `max_bytes`,
    /// except that the first one is always returned.
    ///
    /// An overview and a backlog take several steps, and the broker keeps the history and the presence changes, so these
    /// are rejected here. See [`Scan::summaries`], [`Self::backlog`] and [`Self::open_sample`]. A read that starts in the
    /// object store is rejected with `Tiered`; see [`Self::tiered_page`].
    ///
    /// A listing takes as long as it needs. A server runs [`Scan::query`] in steps instead.
    ///
    /// # Errors
    /// [`RequestError`] if the query is rejected or the checkpoint cannot be read.
    pub fn answer(
        &self,
        grants: &Grants,
        query: &Query,
        now: Time,
        max_bytes: usize,
    ) -> Result<(Answer, Vec<PendingRun>), RequestError> {
        self.finish(Scan::query(grants, query, now, max_bytes))
    }

    /// Runs the next step of `scan`, and returns its result if that was the last.
    ///
    /// # Errors
    /// [`ScanStop::Spent`] or [`ScanStop::Read`] if the scan needs a further step, or else why it has failed.
    pub fn advance<'a, T: 'a>(&self, scan: &mut Scan<'a, T>, step: &mut ScanStep) -> Result<T, ScanStop> {
        self.check_usable()?;
        scan.advance(&self.reader(), step)
    }

    /// Runs all remaining steps of `scan` without a pause.
    ///
    /// # Errors
    /// [`RequestError`] if the scan is rejected or the checkpoint cannot be read.
    pub fn finish<'a, T: 'a>(&self, mut scan: Scan<'a, T>) -> Result<T, RequestError> {
        loop {
            match self.advance(&mut scan, &mut ScanStep::new(self.work_limits().budget())) {
                Ok(result) => return Ok(result),
                Err(ScanStop::Failed(error)) => return Err(error),
                Err(ScanStop::Read(read)) => read.run(),
                Err(ScanStop::Spent) => {}
            }
        }
    }

    /// The id of an inbox, a queue or a retained topic's log, as [`crate::Effect`]s name it.
    pub fn id_of(&self, namespace: NamespaceId, address: &Address) -> Option<Id> {
        self.catalog.destinations.resolve(namespace, address).map(|key| self.catalog.destinations.get(key).id)
    }

    /// How many messages a `Receive` on the queue could lease now. `None` if the queue does not exist.
    pub fn leasable_in(&self, namespace: NamespaceId, queue: &str) -> Option<u64> {
        self.catalog.leasable(self.catalog.destinations.queue_key(namespace, queue)?).ok()
    }

    /// A queue consumer, unless it is unknown or forgotten.
    pub fn queue_consumer(&self, consumer: ConsumerId) -> Option<QueueConsumerView> {
        let consumer = self.catalog.consumers.get(self.catalog.id_base.strip(consumer))?;
        Some(QueueConsumerView {
            principal: consumer.principal,
            queue_name: self
                .catalog
                .owner_of(consumer.queue)
                .map(|key| self.catalog.destinations.get(key).name.clone()),
            queue: self.catalog.owner_of(consumer.queue).map(|key| self.catalog.destinations.get(key).id),
            connection: consumer.server().map(|server| (server.clone(), consumer.attachment.connection)),
            has_ended: consumer.has_ended(),
            last_tag: Tag(consumer.last_tag),
            held: consumer.held,
            valid_until: consumer.check_at,
            lease_ms: self.catalog.lease_ms(consumer),
            starts_once: self.catalog.owner_of(consumer.queue).is_some_and(|key| self.catalog.starts_once(key)),
        })
    }

    /// The messages that a consumer holds, from the tag `from` on and in tag order. They are limited to `max_messages`,
    /// and with their metadata to `max_bytes`. The first message is returned regardless of the limits.
    ///
    /// # Errors
    /// Fails if the checkpoint cannot be read.
    pub fn leased(
        &self,
        consumer: ConsumerId,
        from: Tag,
        max_messages: usize,
        max_bytes: usize,
    ) -> io::Result<Vec<PendingRun>> {
        self.check_usable()?;
        self.reader().leased(consumer, from, max_messages, max_bytes)
    }

    /// The first consecutive leases from the tag `from` on whose jobs were cancelled. [`Self::leased`] omits them.
    pub fn next_cancelled(&self, consumer: ConsumerId, from: Tag) -> Option<Tags> {
        let consumer = self.catalog.consumers.get(self.catalog.id_base.strip(consumer))?;
        let mut leases = consumer.confirms_stops.then(|| consumer.leases_in(from.0.min(u64::MAX - 1)..u64::MAX))?;
        leases.find(|(_, lease)| lease.is_cancelled).map(|(tags, _)| tags_of(&tags))
    }

    /// The cluster's feature level.
    pub fn feature_level(&self) -> FeatureLevel {
        self.catalog.feature_level
    }

    /// The highest level that a member's current disk has declared. `None` if `replica_id` is not such a disk.
    pub fn declared_level(&self, replica_id: ReplicaId) -> Option<FeatureLevel> {
        self.catalog
            .servers
            .names
            .values()
            .find(|server| server.has_replica(replica_id))
            .map(|server| server.declared_level)
    }

    /// The highest level that every member supports. One that has declared nothing supports the initial level.
    pub fn common_level(&self) -> FeatureLevel {
        self.catalog.servers.common_level()
    }

    /// Whether a lease of `principal` is running, or how it ended.
    pub fn lease_status(&self, principal: Principal, consumer: ConsumerId, tag: Tag) -> LeaseStatus {
        self.catalog.lease_status(principal, consumer, tag)
    }

    /// The user who owns a cursor, if it exists and has an owner.
    pub fn cursor_owner(&self, namespace: NamespaceId, topic: &str, name: &str) -> Option<Principal> {
        self.catalog
            .cursors
            .get(self.catalog.destinations.get(self.catalog.destinations.topic_key(namespace, topic)?).log_id(), name)?
            .owner
    }

    /// Whether `topic` has a last value.
    pub fn has_last_value(&self, namespace: NamespaceId, topic: &str) -> bool {
        self.catalog.last_values.get(namespace, topic).is_some()
    }

    /// Whether the retained topic `topic` has the cursor `name`.
    pub fn has_cursor(&self, namespace: NamespaceId, topic: &str, name: &str) -> bool {
        let log = self
            .catalog
            .destinations
            .topic_key(namespace, topic)
            .map(|key| self.catalog.destinations.get(key).log_id());
        log.is_some_and(|log| self.catalog.cursors.get(log, name).is_some())
    }

    /// The bytes that the results of an ack-and-send would store, minus those of the message that it acks. It is 0 if the
    /// delivery has ended, as it has for a resend, and `None` if this state does not know the delivery. It changes
    /// only the cache of subscribers.
    pub fn ack_and_send_growth(
        &mut self,
        namespace: NamespaceId,
        principal: Principal,
        operation: &AckAndSend,
    ) -> Option<i64> {
        let acked = match operation.ack {
            Delivered::Lease { consumer, tag } => match self.lease_status(principal, consumer, tag) {
                LeaseStatus::Leased => self.leased(consumer, tag, 1, usize::MAX).ok()?.pop(),
                LeaseStatus::NotGranted => return None,
                _ => return Some(0),
            },
            Delivered::Inbox { ref client, registration, offset, .. } => {
                let client = self.catalog.destinations.get(self.catalog.destinations.key_of(namespace, client)?);
                if client.id != registration || offset.0 > client.inbox.end() {
                    return None;
                }
                match self.backlog(registration, offset, 1, usize::MAX).ok()?.pop() {
                    Some(run) if run.deliveries.first.offset == offset => Some(run),
                    _ => return Some(0),
                }
            }
            // A topic keeps the messages that a cursor has passed.
            Delivered::Cursor { .. } => None,
        };
        let freed = acked.map_or(0, |run| u64::from(run.deliveries.first.content_bytes) + MESSAGE_OVERHEAD_BYTES);
        let mut budget = WorkLimits::default().budget();
        let mut most = 1;
        let stored = operation.results.iter().map(|result| {
            let copies = match &result.to {
                // The gate cannot continue later, so it estimates the topics that are beyond one budget.
                Address::Topic(_) if budget.is_spent() => most,
                Address::Topic(topic) => {
                    let routed = Routed { namespace, sender: Principal::default(), head: &[], is_at_most_once: false };
                    let found = router::for_topic(&mut self.catalog, Some(topic), routed);
                    budget.spend(found.units.max(found.lookups as u64));
                    most = found.targets.len().max(most);
                    found.targets.len().max(1)
                }
                _ => 1,
            };
            u64::from(result.content_bytes) + copies as u64 * MESSAGE_OVERHEAD_BYTES
        });
        Some(stored.sum::<u64>() as i64 - freed as i64)
    }
}

/// The messages that retained topics keep in the object store.
impl StateMachine {
    /// Lists the retained topics of all namespaces.
    pub fn topic_storage(&self) -> impl Iterator<Item = TopicStorage> {
        self.catalog.destinations.retained_topics().filter_map(|topic| topic.storage(self.catalog.topic_quota(topic)))
    }

    /// The size of the contents of all tiered messages, in bytes.
    pub fn tiered_bytes(&self) -> u64 {
        self.catalog.destinations.retained_topics().map(|topic| topic.tier().bytes).fold(0, u64::saturating_add)
    }

    /// Whether uploading the messages on disk of the topic `log` takes work for each message, because some have keys.
    pub fn has_keys(&self, log: Id) -> bool {
        let topic = self.catalog.owner_of(LogId(log.0)).map(|key| self.catalog.destinations.get(key));
        topic.is_some_and(|topic| topic.details().annotated.count > 0)
    }

    /// Returns whole runs from the disk that follow `after` in the topic `log`, until there are `max_runs` or they count
    /// `max_bytes` against its size limit.
    ///
    /// # Errors
    /// Fails if the checkpoint cannot be read.
    pub fn local_runs(&self, log: Id, after: Offset, max_runs: usize, max_bytes: u64) -> io::Result<Vec<PendingRun>> {
        self.check_usable()?;
        self.reader().local_runs(log, after, max_runs, max_bytes)
    }

    /// Plans a [`Query::Read`] whose first message is in the object store. Returns `None` for any other query, which
    /// [`Self::answer`] answers.
    ///
    /// # Errors
    /// As for [`Self::answer`].
    pub fn tiered_page(&self, grants: &Grants, query: &Query) -> Result<Option<TieredPage>, RequestError> {
        self.check_usable()?;
        self.reader().tiered_page(grants, query)
    }

    /// The object with the first tiered message after `after` in the topic `log`, if there is one.
    ///
    /// # Errors
    /// Fails if the checkpoint cannot be read.
    pub fn object_after(&self, log: Id, after: Offset) -> io::Result<Option<TieredObject>> {
        self.check_usable()?;
        let row = self.index.tiered.first([log.0, after.0.saturating_add(1)], [log.0, u64::MAX])?;
        Ok(row.map(|(_, row)| row.object).filter(|_| self.catalog.owner_of(LogId(log.0)).is_some()))
    }
}
