//! Who may use a queue, which consumers it serves first, and since when it is unused.

use restante_proto::limits::LEASE_TICK_MS;
use restante_proto::queue::Nack;
use restante_proto::routing::{ConnectionId, RoutingError};
use restante_proto::security::auth::Actor;
use restante_proto::{ErrorCode, Id, Name, NamespaceId, Time};

use super::connections::Connection;
use super::declared::Declared;
use crate::catalog::objects::Catalog;
use crate::catalog::queuing::consumers::{BoundTo, QueueConsumer};
use crate::entry::actor::Principal;
use crate::index::log::LogId;

/// If a queue's check is later than this many milliseconds, the cluster was unable to commit.
const CHECK_DELAY_MS_MAX: u64 = 3 * LEASE_TICK_MS;

impl Catalog {
    pub(crate) fn connection(&self, id: ConnectionId) -> Option<&Connection> {
        self.connections.get(self.id_base.strip(id))
    }

    /// Whether the producer at `key` belongs to a connection.
    pub(crate) fn is_connection_producer(&self, key: u32) -> bool {
        self.connection(self.producers.get(key).id).is_some()
    }

    /// Checks that `connection` is open, and belongs to `principal`.
    pub(crate) fn check_connection(
        &self,
        principal: Principal,
        connection: Option<ConnectionId>,
    ) -> Result<(), ErrorCode> {
        let is_open = |id| self.connection(id).is_some_and(|it| it.owner == principal);
        if connection.is_none_or(is_open) { Ok(()) } else { Err(RoutingError::ConnectionEnded.into()) }
    }

    /// Whether the queue at `key` is [abandoned](Declared::is_abandoned).
    pub(crate) fn is_abandoned(&self, key: u32) -> bool {
        self.destinations.get(key).declared().is_some_and(|it| it.is_abandoned)
    }

    /// Looks up a queue, unless it is abandoned.
    pub(crate) fn usable_queue(&self, namespace: NamespaceId, name: &str) -> Option<u32> {
        self.destinations.queue_key(namespace, name).filter(|key| !self.is_abandoned(*key))
    }

    /// Whether the queue at `key` has dead letters that are yet to be routed.
    pub(crate) fn has_waiting_letters(&self, key: u32) -> bool {
        self.destinations.get(key).declared().is_some_and(Declared::holds_letters)
    }

    /// The connection to which the queue at `key` is exclusive, and its server.
    pub(crate) fn exclusive_connection(&self, key: u32) -> Option<(ConnectionId, Name)> {
        let id = self.destinations.get(key).declared()?.exclusive_to?;
        Some((self.id_base.apply(id), self.connections.get(id)?.server.clone()))
    }

    /// Checks that the queue at `key` is not exclusive to another connection. An operator has none, and is held to
    /// [`Self::check_exclusive_user`] instead.
    pub(crate) fn check_unlocked(&self, key: u32, connection: Option<ConnectionId>) -> Result<(), ErrorCode> {
        connection.map_or(Ok(()), |_| self.check_exclusive_access(key, connection))
    }

    /// Checks that the queue `name` is not an exclusive one of another user, unless `actor` is an administrator.
    pub(crate) fn check_exclusive_user(&self, actor: &Actor, name: &str) -> Result<(), ErrorCode> {
        let Some(key) = self.destinations.queue_key(actor.namespace, name) else { return Ok(()) };
        let queue = self.destinations.get(key);
        let is_exclusive = queue.declared().is_some_and(|it| it.declaration.exclusive);
        if is_exclusive && queue.account != Principal::of(actor) && !self.access.is_admin(actor) {
            return Err(
                RoutingError::Locked { server: self.exclusive_connection(key).map(|(_, server)| server) }.into()
            );
        }
        Ok(())
    }

    /// Like [`Self::check_unlocked`], without the exception for operators.
    pub(crate) fn check_exclusive_access(&self, key: u32, connection: Option<ConnectionId>) -> Result<(), ErrorCode> {
        match self.exclusive_connection(key) {
            Some((holder, server)) if Some(holder) != connection => {
                Err(RoutingError::Locked { server: Some(server) }.into())
            }
            _ => Ok(()),
        }
    }

    fn has_single_active_consumer(&self, key: u32) -> bool {
        self.destinations.get(key).declared().is_some_and(|it| it.rules.single_active_consumer)
    }

    /// The [subscribed](QueueConsumer::is_subscribed) consumers of the queue at `key`, oldest first.
    pub(crate) fn subscribed_to(&self, key: u32) -> impl Iterator<Item = Id> {
        self.consumers.subscribed(self.destinations.get(key).log_id())
    }

    /// Checks that neither the queue at `key` nor its consumers exclude a new consumer.
    pub(crate) fn check_new_consumer(
        &self,
        key: u32,
        is_pushed: bool,
        bound: Option<BoundTo>,
    ) -> Result<(), ErrorCode> {
        self.check_exclusive_access(key, bound.map(|it| self.id_base.apply(it.connection)))?;
        let first = self.subscribed_to(key).next().and_then(|id| self.consumers.get(id));
        let has_exclusive = first.and_then(|it| it.bound).is_some_and(|it| it.is_exclusive);
        let is_excluded = match bound {
            Some(BoundTo { is_exclusive: true, .. }) => first.is_some() || self.has_single_active_consumer(key),
            _ if is_pushed => has_exclusive,
            // RabbitMQ allows `basic.get` beside any consumer.
            Some(_) => false,
            None => has_exclusive || (first.is_some() && self.has_single_active_consumer(key)),
        };
        if is_excluded { Err(RoutingError::ExclusiveUse.into()) } else { Ok(()) }
    }

    /// The only consumer that a queue with a single active consumer may lease to. It is the oldest. In a quorum queue it is the
    /// oldest with the highest priority, and waits until the others have settled their messages.
    fn active_consumer(&self, key: u32) -> Option<Id> {
        if self.destinations.get(key).declared().is_some_and(|it| !it.rules.has_quorum_defaults) {
            return self.subscribed_to(key).next();
        }
        let subscribed = || self.subscribed_to(key).filter_map(|id| Some((id, self.consumers.get(id)?)));
        let (active, _) = subscribed().min_by_key(|(_, it)| std::cmp::Reverse(it.bound.map_or(0, |it| it.priority)))?;
        subscribed().all(|(id, it)| id == active || it.held == 0).then_some(active)
    }

    /// The consumers that the queue at `key` may lease to, in turn, each with its priority.
    pub(crate) fn takers(&self, key: u32) -> impl Iterator<Item = (i32, Id)> {
        let queue = self.destinations.get(key);
        let active = self.has_single_active_consumer(key).then(|| self.active_consumer(key));
        let in_turn = self.consumers.in_turn(queue.log_id(), queue.queue().map_or(Id(0), |it| it.last_served));
        in_turn.filter(move |(_, id)| active.is_none_or(|active| active == Some(*id)))
    }

    /// The nack by which a bound consumer gives back what it has delivered. Only a delivery limit counts that as an attempt.
    pub(crate) fn requeue_nack(&self, consumer: &QueueConsumer) -> Nack {
        let queue = self.owner_of(consumer.queue).map(|key| self.destinations.get(key));
        match queue.is_some_and(|it| it.declared().is_some() && it.retry_policy().max_attempts.is_some()) {
            true => Nack::Retry { delay_ms: Some(0), error: Some("the message was requeued".to_owned()) },
            false => Nack::Release,
        }
    }

    /// Changes the queue at `key` if it is declared, and updates the indexes of lifetimes.
    pub(crate) fn change_declared(&mut self, key: u32, change: impl FnOnce(&mut Declared)) {
        let queue = self.destinations.get_mut(key);
        let log = queue.log_id();
        if let Some(declared) = queue.details.as_mut().and_then(|it| it.queue.as_mut()?.amqp.as_mut()) {
            self.lifetimes.remove(log, declared);
            change(declared);
            self.lifetimes.insert(log, declared);
            self.touch_destination(key);
        }
    }

    /// Restarts the time after which the queue at `key` expires. It does not run while the queue has a consumer.
    pub(crate) fn mark_used(&mut self, key: u32) {
        let Some(declared) = self.destinations.get(key).declared().filter(|it| !it.is_abandoned) else {
            return;
        };
        let expires_ms = declared.rules.expires_ms.filter(|_| self.subscribed_to(key).next().is_none());
        let check_at = expires_ms.map(|millis| Time(self.time.0.saturating_add(millis)));
        if check_at != declared.check_at {
            self.change_declared(key, |it| it.check_at = check_at);
        }
    }

    /// Notes that a queue has gained or lost a subscribed consumer.
    pub(crate) fn update_lifetime(&mut self, queue: LogId) {
        let now = self.time;
        let Some(key) = self.owner_of(queue) else { return };
        let auto_deletes = self.destinations.get(key).declared().is_some_and(|it| it.declaration.auto_delete);
        if auto_deletes && self.subscribed_to(key).next().is_none() {
            self.change_declared(key, |it| it.abandon(now));
        } else {
            self.mark_used(key);
        }
    }

    /// Restarts the time of all expiring queues after an outage, in which no client could use them. The leader of an idle
    /// cluster flags only elections, so an overdue check also counts as one.
    pub(crate) fn restart_expiry(&mut self, follows_outage: bool) {
        if let Some((due, _)) = self.lifetimes.first_check()
            && (follows_outage || self.time.0.saturating_sub(due.0) > CHECK_DELAY_MS_MAX)
        {
            self.lifetimes.unused_from = self.time;
        }
    }

    /// The queue that may end next, and when. A paused cluster keeps them all.
    pub(crate) fn next_queue_check(&self) -> Option<(Time, LogId)> {
        self.lifetimes.first_check().filter(|_| self.paused_at.is_none())
    }
}
