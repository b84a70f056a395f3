//! Draws connections, their consumers, and queues that end with them or expire.

use bytes::Bytes;
use restante_proto::messaging::consumer::{Attach, ConsumerSource, Transport};
use restante_proto::queue::{Nack, Settlement, Tags};
use restante_proto::request::command::Command;
use restante_proto::request::operation::Operation;
use restante_proto::routing::{Arguments, ConnectionLabel, QueueDeclaration, RoutingChange, Value};
use restante_proto::{Epoch, Name, Sequence, Tag};

use super::commands::encode;
use super::draw::Draw;
use crate::state::valid_name;
use crate::{Owner, Role};

impl Draw<'_> {
    pub(super) fn open_or_close_connection(&self) -> Option<Bytes> {
        let label = ConnectionLabel { name: "worker".to_owned(), ..ConnectionLabel::default() };
        self.change_routing(match self.dice.choose(self.model.connections.keys()) {
            Some(id) if self.dice.below(6) < self.model.connections.count() => RoutingChange::CloseConnection(*id),
            _ => RoutingChange::OpenConnection { server: valid_name(self.server()), label },
        })
    }

    fn lifetime_arguments(&self) -> Arguments {
        let dice = self.dice;
        let millis = || Value::Integer(self.millis() as i64);
        let all = [
            ("x-expires", dice.maybe(millis)),
            ("x-message-ttl", dice.rarely(millis)),
            ("x-dead-letter-exchange", dice.maybe(|| Value::Text(self.exchange_or_default()))),
            ("x-single-active-consumer", dice.rarely(|| Value::Bool(true))),
            ("x-delivery-limit", dice.rarely(|| Value::Integer(dice.pick(&[0, 1, 2])))),
            ("x-queue-type", dice.one_in(8).then(|| Value::Text("quorum".to_owned()))),
            ("x-max-priority", dice.one_in(12).then_some(Value::Integer(2))),
        ];
        all.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?))).collect()
    }

    pub(super) fn change_queue_lifetime(&self) -> Option<Bytes> {
        let reserved = self.dice.one_in(12).then(|| self.dice.name(&["amq.q", "amq.gen-1", "amq.rabbitmq.reply-to.1"]));
        let name = reserved.unwrap_or_else(|| self.routed_queue());
        let current = self.model.queue(self.actor.namespace, &name).map(|it| it.queue.amqp.clone().unwrap_or_default());
        self.change_routing(match (self.dice.below(12), current) {
            (0, _) => RoutingChange::TouchQueue(name),
            (1, _) => RoutingChange::PurgeQueue(name),
            (2 | 3, _) => RoutingChange::DeleteQueue { name, if_unused: self.flag(), if_empty: self.flag() },
            (4 | 5, Ok(_)) => RoutingChange::OverrideArguments { name, overrides: self.lifetime_arguments() },
            (6..9, Ok(current)) => RoutingChange::DeclareQueue { name, declaration: current.declaration },
            _ => {
                let [transient, auto_delete, exclusive] = [4, 3, 4].map(|odds| self.dice.one_in(odds));
                let declaration = QueueDeclaration {
                    durable: !transient,
                    auto_delete,
                    exclusive,
                    arguments: self.lifetime_arguments(),
                };
                RoutingChange::DeclareQueue { name, declaration }
            }
        })
    }

    /// Usually a queue that is declared or has messages.
    fn consumed_queue(&self) -> Name {
        let busy = self
            .model
            .all(self.actor.namespace, Role::Queue)
            .filter(|it| it.queue.amqp.is_some() || !it.messages.is_empty());
        self.dice
            .choose(busy)
            .filter(|_| !self.dice.one_in(8))
            .map_or_else(|| self.routed_queue(), |it| it.name.clone())
    }

    /// A `basic.consume` or a `basic.get`.
    pub(super) fn consume_bound(&self) -> Option<Bytes> {
        let Some(connection) = self.open_connection_id() else { return self.open_or_close_connection() };
        let request_id = self.request_id();
        let queue = &self.consumed_queue();
        let label = self.label();
        if self.dice.one_in(3) {
            let connection = Some(connection);
            return encode(
                Command::Receive {
                    request_id,
                    queue,
                    max_messages: 1,
                    max_bytes: 0,
                    lease_ms: None,
                    label,
                    connection,
                },
                &[],
            );
        }
        let priority = self.dice.pick(&[0, 0, 0, 1, i32::MIN, i32::MAX]);
        let source = ConsumerSource::Bound { connection, is_exclusive: self.dice.one_in(6), priority, label };
        let attach = Attach::new(request_id, queue, source, Transport::Push(self.server()), self.dice.pick(&[1, 2, 4]));
        encode(attach.at(Epoch(0)), &[])
    }

    /// Requeues the messages of a bound consumer, or cancels, resumes or detaches it.
    pub(super) fn change_bound_consumer(&self) -> Option<Bytes> {
        let own = self.model.consumers.iter().filter(|(_, it)| it.owner == Owner::of(self.actor) && !it.has_ended());
        let (&consumer, of) = self.dice.choose(own.filter(|(_, it)| it.bound.is_some()))?;
        let request_id = self.request_id();
        let connection = if self.dice.one_in(8) { self.open_connection_id() } else { of.connection() };
        let command = match self.dice.below(9) {
            6.. => {
                let last = self.model.producers.get(&connection?)?.last;
                let up_to = Sequence(last.0 + self.dice.pick(&[0, 1, 30]));
                let acks = vec![(consumer, Tags { first: Tag(self.dice.below(3)), last: Tag(of.last_tag.0 + 2) })];
                Operation::Routing { connection, change: Box::new(RoutingChange::AnnounceAcks { up_to, acks }) }
                    .command(request_id)
            }
            0 => Operation::Routing { connection, change: Box::new(RoutingChange::CancelConsumer(consumer)) }
                .command(request_id),
            1 => Command::Detach {
                request_id,
                consumer,
                epoch: Epoch(0),
                delivered: Some(self.dice.near(of.last_tag.0)),
            },
            2 => {
                let source = ConsumerSource::Bound {
                    connection: connection?,
                    is_exclusive: false,
                    priority: 0,
                    label: self.label(),
                };
                let request_id = of.attachment.request.as_ref()?.id;
                let queue = of.queue.address.name()?;
                Attach::new(request_id, queue, source, Transport::Push(self.server()), 2).at(Epoch(0))
            }
            _ => {
                let all = Tags { first: *of.leases.keys().next()?, last: of.last_tag };
                let settlements = vec![(all, Settlement::Nack(Nack::Release))];
                Command::Settle { request_id, consumer, started: Tag(0), settlements, prefetch: None }
            }
        };
        encode(command, &[])
    }
}
