//! Totals, samples, overviews, connections and bridges.

use std::io;

use restante_proto::bridge::{Bridge, BridgeInfo};
use restante_proto::messaging::consumer::ConsumerLabel;
use restante_proto::monitoring::history::{Interval, Sample, Subject};
use restante_proto::monitoring::overview::Listing;
use restante_proto::queue::controls::QueueProblem;
use restante_proto::routing::{BindingTarget, ConnectionId};
use restante_proto::security::auth::Actor;
use restante_proto::security::permission::Grants;
use restante_proto::{ErrorCode, Id, Name, NamespaceId, Origin, RegistrationId, Time};

use super::state::StateMachine;
use crate::catalog::accounting::activity::{ClosedIntervals, OpenInterval, SampleKey};
use crate::catalog::amqp::connections::Connection;
use crate::catalog::destination::{Destination, Role};
use crate::catalog::messaging::bridges::bridge_name;
use crate::catalog::messaging::cursors::Cursor;
use crate::catalog::messaging::producers::Producer;
use crate::catalog::messaging::topics::Topic;
use crate::catalog::queuing::consumers::QueueConsumer;
use crate::catalog::security::access::Token;
use crate::entry::actor::{Acting, Principal};
use crate::index::timers::TimerKind;
use crate::read::is_visible;
use crate::read::views::Totals;

/// A bridge that should be running.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ActiveBridge {
    /// The registration of its end.
    pub id: RegistrationId,
    /// Its namespace.
    pub namespace: NamespaceId,
    /// Its name.
    pub name: Name,
    /// Its owner, which a hand-over changes.
    pub owner: Principal,
    /// The name of its end at the remote.
    pub remote_end: Name,
    /// Its definition.
    pub definition: Bridge,
    /// Whether it is to forward its buffer and then delete itself.
    pub is_deleting: bool,
}

impl StateMachine {
    /// A number that changes whenever [`Self::active_bridges`] may have. It is local to this instance.
    pub fn bridge_revision(&self) -> u64 {
        self.catalog.destinations.bridge_revision
    }

    /// The number of bridges in all namespaces, without the ends of other clusters' bridges.
    pub fn bridge_count(&self) -> u64 {
        self.catalog.destinations.bridges().filter_map(|end| end.bridge()?.run.as_ref()).count() as u64
    }

    /// The bridges of all namespaces that are not paused, oldest first.
    pub fn active_bridges(&self) -> Vec<ActiveBridge> {
        let active = self.catalog.destinations.bridges().filter_map(|end| {
            let run = end.bridge()?.run.as_ref().filter(|run| run.pause.is_none())?;
            Some(ActiveBridge {
                id: end.id,
                namespace: end.namespace,
                name: bridge_name(end)?,
                owner: end.account,
                remote_end: run.remote_end.clone(),
                definition: run.definition.clone(),
                is_deleting: run.is_deleting,
            })
        });
        active.collect()
    }

    /// The owner of the bridge whose end has this registration.
    pub fn bridge_owner(&self, id: RegistrationId) -> Option<Actor> {
        let end = self.catalog.destinations.find(id).filter(|end| end.bridge().is_some())?;
        Some(self.catalog.accounts.get(end.account)?.record.actor.clone())
    }

    /// Describes the bridge whose end has this registration, as of `now` or the last entry.
    ///
    /// # Errors
    /// The checkpoint cannot be read.
    pub fn bridge(&self, id: RegistrationId, now: Time) -> io::Result<Option<BridgeInfo>> {
        let end = self.catalog.destinations.find(id).filter(|end| end.bridge().is_some());
        end.map(|end| self.reader().bridge_info(end, now.max(self.catalog.time))).transpose()
    }

    /// Whether a connection is open.
    pub fn has_connection(&self, id: ConnectionId) -> bool {
        self.catalog.connection(id).is_some()
    }

    /// Up to `limit` of the open connections on `server` that follow `after`, oldest first.
    pub fn connections_at(
        &self,
        server: &str,
        after: Option<ConnectionId>,
        limit: usize,
    ) -> Vec<(NamespaceId, ConnectionId)> {
        let base = self.catalog.id_base;
        let later = self.catalog.connections.at_server(server, after.map(|id| base.strip(id)));
        later.take(limit).map(|(id, it)| (it.namespace, base.apply(id))).collect()
    }

    /// The interval of the last applied entry, or `None` before the first.
    pub fn open_interval(&self) -> Option<OpenInterval> {
        self.catalog.activity.open
    }

    /// The samples of the [open interval](Self::open_interval) so far. Takes time proportional to the number of
    /// destinations that were active in it.
    pub fn open_samples(&self) -> Interval {
        self.catalog.activity.interval()
    }

    /// The intervals that ended between the last applied entry and the one before it, if any.
    pub fn closed_intervals(&self) -> Option<&ClosedIntervals> {
        self.catalog.activity.closed.as_ref()
    }

    /// The key of a subject in `namespace`, and its sample of the [open interval](Self::open_interval) so far.
    ///
    /// # Errors
    /// The queue, topic or client does not exist.
    pub fn open_sample(&self, namespace: NamespaceId, subject: &Subject) -> Result<(SampleKey, Sample), ErrorCode> {
        self.catalog.open_sample(namespace, subject)
    }

    /// Reads when the oldest message of an item entered it, and remembers that for later summaries. Returns `None` if the
    /// item is empty or missing.
    ///
    /// # Errors
    /// Fails if the checkpoint cannot be read.
    pub fn read_oldest(&mut self, namespace: NamespaceId, listing: Listing, name: &str) -> io::Result<Option<Time>> {
        self.check_usable()?;
        let Some(key) = self.reader().log_of(namespace, listing, name) else { return Ok(None) };
        let Some(first) = self.catalog.destinations.get(key).first_after(&self.index, 0)? else { return Ok(None) };
        self.catalog.destinations.get_mut(key).observed.oldest = (first.offset, first.entered_at);
        Ok(Some(first.entered_at))
    }

    /// The label and the number of leases of each consumer of a queue that has received them without a connection.
    pub fn receivers(&self, namespace: NamespaceId, queue: &str) -> impl Iterator<Item = (&ConsumerLabel, u64)> {
        let destinations = &self.catalog.destinations;
        let consumers = &self.catalog.consumers;
        let log = destinations.queue_key(namespace, queue).map(|key| destinations.get(key).log_id());
        let all = log.into_iter().flat_map(|log| consumers.of_queue(log, Id(0))).filter_map(|id| consumers.get(id));
        all.filter(|it| !it.attachment.is_pushed && it.held > 0).map(|it| (&it.label, it.held))
    }

    /// The name of the queue with this id, if the holder of `grants` may monitor it.
    pub fn monitored_queue(&self, grants: &Grants, id: Id) -> Option<&Name> {
        let queue = self.catalog.destinations.find(id).filter(|it| it.role == Role::Queue && is_visible(grants, it))?;
        Some(&queue.name)
    }

    /// Whether an operator has muted this problem of a queue, at the time `now`.
    pub fn is_muted(&self, namespace: NamespaceId, queue: &str, problem: QueueProblem, now: Time) -> bool {
        let destinations = &self.catalog.destinations;
        let queue = destinations.queue_key(namespace, queue).and_then(|key| destinations.get(key).queue());
        queue.is_some_and(|queue| queue.mutes_at(now).any(|mute| mute.problem == problem))
    }

    /// Number of schedules in a namespace.
    pub fn schedule_count(&self, namespace: NamespaceId) -> u64 {
        self.catalog.schedules.count_in(namespace)
    }

    /// Number of duplicate sends since this instance was created or loaded.
    pub fn duplicates(&self) -> u64 {
        self.catalog.producers.duplicates
    }

    /// Number of messages that the batches of `origin` have acked since this instance was created or loaded. The rest
    /// of an ack that takes several entries counts for the first batch of each.
    pub fn acked_through(&self, origin: Origin) -> u64 {
        self.catalog.servers.acked_through.get(&origin).copied().unwrap_or(0)
    }

    /// The counts to show to users: [`Self::totals`] without reply inboxes, their backlog and internal producers. Takes
    /// time proportional to the number of reply inboxes.
    pub fn visible_totals(&self) -> Totals {
        let mut totals = self.totals();
        totals.clients = self.catalog.destinations.count(Role::Client);
        totals.producers -= self.catalog.producers.internal();
        for Destination { inbox, .. } in self.catalog.destinations.reply_inboxes_after(None) {
            totals.backlog = totals.backlog.saturating_sub(inbox.backlog());
            totals.backlog_bytes = totals.backlog_bytes.saturating_sub(inbox.backlog_bytes());
        }
        totals
    }

    /// The number of results that are kept to deduplicate requests.
    pub fn request_results(&self) -> u64 {
        self.index.requests.len()
    }

    /// Counts over the whole state, including internal objects.
    pub fn totals(&self) -> Totals {
        let counts = &self.index.counts;
        let timers = &self.index.timers;
        Totals {
            clients: self.catalog.destinations.count(Role::Client) + self.catalog.destinations.count(Role::ReplyInbox),
            producers: self.catalog.producers.len(),
            queues: self.catalog.destinations.count(Role::Queue),
            queue_consumers: self.catalog.consumers.live_count(),
            connections: self.catalog.connections.len(),
            cursors: self.catalog.cursors.count,
            backlog: counts.backlog,
            backlog_bytes: counts.backlog_bytes,
            unflushed_bytes: self.unflushed_bytes(),
            content_bytes: counts.content_bytes,
            malformed: self.catalog.malformed,
            topics: self.catalog.topics.len(),
            exchanges: self.catalog.exchanges.exchange_count(),
            bindings: self.catalog.exchanges.binding_count(),
            tracked: counts.tracked,
            scheduled: timers.count(TimerKind::Delay),
            messages: counts.messages,
            expiring: timers.count(TimerKind::Expiry),
            retained_with_ttl: timers.count(TimerKind::Retention),
        }
    }

    /// Messages that an exchange has routed to no queue since this instance was created or loaded.
    pub fn unroutable_messages(&self) -> u64 {
        self.catalog.exchanges.unroutable
    }

    /// Whether an exchange is declared or built in. The empty name is the default exchange.
    pub fn has_exchange(&self, namespace: NamespaceId, name: &str) -> bool {
        name.is_empty() || self.catalog.exchanges.find(namespace, name).is_some()
    }

    /// The `x-consumer-timeout` of a declared queue in milliseconds, from its overrides, its declaration or its policy.
    pub fn consumer_timeout_ms(&self, namespace: NamespaceId, name: &str) -> Option<u64> {
        let queue = self.catalog.destinations.get(self.catalog.destinations.queue_key(namespace, name)?);
        queue.declared()?.layers(queue.policy()).consumer_timeout_ms()
    }

    /// Whether an equal declaration of a queue or an exchange would let its dead-letter or alternate exchange act for `actor` too.
    pub fn lacks_declarer(&self, actor: &Actor, of: &BindingTarget) -> bool {
        let catalog = &self.catalog;
        let acting = &Acting::new(actor.clone());
        match of {
            BindingTarget::Exchange(name) => catalog.exchange_declarers_with(acting, name).is_some(),
            BindingTarget::Queue(name) => catalog
                .queue_key(actor.namespace, name)
                .is_ok_and(|key| catalog.queue_declarers_with(acting, key).is_some()),
        }
    }

    /// Estimated memory of the catalog, in bytes. It does not count subscriptions or unconfirmed publish acks.
    pub fn catalog_bytes(&self) -> u64 {
        // An object also has a name and entries in several maps.
        const INDEX_BYTES: usize = 160;
        let of = |count: u64, bytes: usize| count.saturating_mul((bytes + INDEX_BYTES) as u64);
        of(self.catalog.destinations.total(), size_of::<Destination>())
            + of(self.catalog.consumers.len(), size_of::<QueueConsumer>())
            + of(self.catalog.connections.len(), size_of::<Connection>())
            + of(self.catalog.cursors.count, size_of::<Cursor>())
            + of(self.catalog.producers.len(), size_of::<Producer>())
            + of(self.catalog.topics.len(), size_of::<Topic>())
            + of(self.catalog.exchanges.objects().len() as u64, restante_proto::limits::OBJECT_COST_BYTES as usize)
            + of(self.catalog.access.len(), size_of::<Token>())
    }

    /// Estimated size of the state on disk, in bytes.
    pub fn stored_bytes(&self) -> u64 {
        self.index.counts.content_bytes.saturating_add(self.index_bytes())
    }

    /// Estimated size of the state on disk without the message contents, in bytes.
    pub fn index_bytes(&self) -> u64 {
        // Estimated size of a record including its B-tree overhead.
        const RECORD_BYTES: u64 = 128;
        // A client has two records, and each run has one more for the location of its contents.
        let catalog = 2 * self.catalog.destinations.total()
            + self.catalog.consumers.len()
            + self.catalog.cursors.count
            + self.catalog.producers.len()
            + self.catalog.topics.len()
            + self.catalog.exchanges.objects().len() as u64
            + self.catalog.access.len();
        (catalog + self.index.rows() + self.index.runs.len()).saturating_mul(RECORD_BYTES)
    }
}
