//! AMQP connections, and the consumers that are bound to them.

use restante_proto::messaging::internal::INTERNAL_REQUEST_ID_MIN;
use restante_proto::queue::Nack;
use restante_proto::routing::{ConnectionId, ConnectionLabel, RoutingChange, RoutingError, RoutingOutcome};
use restante_proto::{ConsumerId, ErrorCode, Id, Name, RequestId, Time};

use crate::state::{ensure, malformed};
use crate::{Applied, Bound, Connection, Event, Life, Model, Overdraft, Owner};

impl Model {
    /// Whether a lease with a deadline or a timeout, or a grace period is running. The leader then writes an entry every second.
    pub fn has_leases(&self) -> bool {
        self.consumers.values().any(|it| it.check_at.is_some() || matches!(it.life, Life::Lost { .. }))
    }

    /// The [subscribed](crate::ModelConsumer::is_subscribed) consumers of a queue, oldest first.
    pub fn subscribed(&self, queue: Id) -> Vec<ConsumerId> {
        self.consumers.keys_where(|it| it.queue.id == queue && it.is_subscribed())
    }

    /// The consumers of a connection that have not ended.
    pub fn bound_to(&self, connection: ConnectionId) -> Vec<ConsumerId> {
        self.consumers.keys_where(|it| it.connection() == Some(connection) && !it.has_ended())
    }

    pub(in crate::rules) fn check_connection(
        &self,
        owner: &Owner,
        connection: Option<ConnectionId>,
    ) -> Result<(), ErrorCode> {
        let Some(id) = connection else { return Ok(()) };
        ensure(self.connections.get(&id).map(|it| &it.owner) == Some(owner), RoutingError::ConnectionEnded.into())
    }

    pub(super) fn change_connections(
        &mut self,
        call: &Applied,
        request_id: RequestId,
        connection: Option<ConnectionId>,
        change: RoutingChange,
    ) -> Result<RoutingOutcome, ErrorCode> {
        let existed = match (self.check_connection(&call.owner(), connection), change) {
            (Err(_), RoutingChange::CloseConnection(id)) if Some(id) == connection => false,
            (Err(ended), _) => return Err(ended),
            (_, RoutingChange::OpenConnection { server, label }) => {
                return self.open_connection(call, request_id, &server, label).map(RoutingOutcome::Opened);
            }
            (_, RoutingChange::CloseConnection(id)) => match self.connections.get(&id) {
                Some(Connection { owner, .. }) if owner.namespace == call.namespace() => {
                    ensure(*owner == call.owner() || self.is_admin(&call.actor), ErrorCode::NotOwner)?;
                    self.end_connection(id);
                    true
                }
                _ => false,
            },
            (_, RoutingChange::CancelConsumer(id)) => {
                connection.is_some_and(|it| self.bound_to(it).contains(&id)) && self.cancel_consumer(id)
            }
            (_, RoutingChange::AnnounceAcks { up_to, acks }) => {
                connection.into_iter().for_each(|id| self.announce_acks(id, up_to, &acks));
                connection.is_some()
            }
            (_, change) => return self.change_declared_queue(call, connection, change),
        };
        Ok(RoutingOutcome::Done { existed })
    }

    /// A retried request returns the same connection, as long as that connection is open.
    fn open_connection(
        &mut self,
        call: &Applied,
        request_id: RequestId,
        server: &str,
        label: ConnectionLabel,
    ) -> Result<ConnectionId, ErrorCode> {
        let owner = call.owner();
        let server = Name::server(server).map_err(malformed)?;
        if let Some(id) = self.producers.keys_where(|it| it.owner == owner && it.connected_by == Some(request_id)).pop()
        {
            return self.check_connection(&owner, Some(id)).map(|()| id);
        }
        let sender = self.ensure_anonymous(owner.clone());
        let id = self.add_producer(call, sender, Some(INTERNAL_REQUEST_ID_MIN));
        self.producers[&id].connected_by = Some(request_id);
        self.connections
            .put(id, Connection { owner, server, label, opened_at: self.now.utc, overdraft: Overdraft::default() });
        Ok(id)
    }

    /// A bound consumer gets nothing more, and is due to end.
    pub(in crate::rules) fn abandon_consumer(&mut self, id: ConsumerId) {
        self.cancel_consumer(id);
        self.lose_consumer(id, true);
        self.consumers[&id].life = Life::Lost { until: Time(0), since: Time(0), max_ms: 0 };
    }

    /// Its consumers get nothing more, and are due to end. Its exclusive queues are due to be deleted.
    pub(in crate::rules) fn end_connection(&mut self, connection: ConnectionId) {
        let Connection { server, .. } = self.connections.take(&connection).expect("the connection is open");
        self.emit(Event::ConnectionEnded { connection, server });
        self.close_producer(connection);
        for id in self.bound_to(connection) {
            self.abandon_consumer(id);
        }
        for id in self.destinations.keys_where(|it| it.queue.exclusive_to() == Some(connection)) {
            self.abandon(id, self.now.elapsed);
        }
        self.entry.has_ended_connection = true;
    }

    /// Returns whether the consumer was subscribed.
    fn cancel_consumer(&mut self, id: ConsumerId) -> bool {
        let consumer = &mut self.consumers[&id];
        let queue = consumer.queue.id;
        let was_subscribed = consumer.is_subscribed();
        if was_subscribed {
            consumer.bound = consumer.bound.map(|it| Bound { is_cancelled: true, ..it });
            self.entry.to_review.insert(queue);
            self.consumer_left(queue);
        }
        was_subscribed
    }

    /// Whether a queue serves only the oldest of its subscribed consumers.
    pub(in crate::rules) fn serves_one(&self, queue: Id) -> bool {
        self.destinations[&queue].queue.amqp.as_ref().is_some_and(|it| it.rules.single_active_consumer)
    }

    /// A `basic.get` may take messages beside an exclusive or a single active consumer. No other receive may.
    pub(in crate::rules) fn admit_consumer(
        &self,
        queue: Id,
        is_pushed: bool,
        bound: Option<Bound>,
    ) -> Result<(), ErrorCode> {
        self.check_holder(queue, bound.map(|it| it.connection))?;
        let others = self.subscribed(queue);
        let is_exclusive = |bound: Option<Bound>| bound.is_some_and(|it| it.is_exclusive);
        let conflicts = [
            is_exclusive(bound) && (self.serves_one(queue) || !others.is_empty()),
            others.iter().any(|id| is_exclusive(self.consumers[id].bound)),
            !is_pushed && self.serves_one(queue) && !others.is_empty(),
        ];
        ensure(!conflicts.contains(&true) || (bound.is_some() && !is_pushed), RoutingError::ExclusiveUse.into())
    }

    /// What it means that a consumer gives back a delivered message, if it is bound. Only a declared queue with a limit counts it.
    pub(in crate::rules) fn requeue(&self, id: ConsumerId) -> Option<Nack> {
        let consumer = &self.consumers[&id];
        let queue = &consumer.bound.and(self.destinations.get(&consumer.queue.id))?.queue;
        let failure = Nack::Retry { delay_ms: Some(0), error: Some("the message was requeued".to_owned()) };
        Some(queue.amqp.as_ref().and(queue.settings.retry.max_attempts).map_or(Nack::Release, |_| failure))
    }
}
