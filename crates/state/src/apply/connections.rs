//! Opens and closes connections, and dispatches their changes to consumers and queues.

use std::io;

use restante_proto::limits::usage::Resource;
use restante_proto::messaging::internal::internal_request_id;
use restante_proto::messaging::sharing::Address;
use restante_proto::queue::Tags;
use restante_proto::routing::{ConnectionId, ConnectionLabel, RoutingChange, RoutingError, RoutingOutcome};
use restante_proto::{ConsumerId, ErrorCode, RequestId, Sequence};

use super::declarations::{self, NO_QUEUE};
use crate::catalog::amqp::connections::Connection;
use crate::catalog::changes::DirtyKey;
use crate::catalog::destination::counted_bytes;
use crate::entry::actor::secure_hash;
use crate::entry::budget::Task;
use crate::entry::context::{CommandContext, EffectSink, RequestError};
use crate::entry::validate::checked_server;
use crate::logs::Logs;

/// Applies a change that concerns neither an exchange nor a binding.
pub(super) fn change(
    logs: &mut Logs<'_>,
    context: CommandContext<'_>,
    request_id: RequestId,
    connection: Option<ConnectionId>,
    change: RoutingChange,
    emit: EffectSink<'_>,
) -> Result<RoutingOutcome, RequestError> {
    if let Err(ended) = logs.catalog.check_connection(context.principal(), connection) {
        let closes_itself = connection.map(RoutingChange::CloseConnection) == Some(change);
        return if closes_itself { Ok(RoutingOutcome::Done { existed: false }) } else { Err(ended.into()) };
    }
    let find = |name: &str| {
        let key = logs.catalog.usable_queue(context.namespace(), name).ok_or(ErrorCode::NoSuchQueue)?;
        logs.catalog.check_unlocked(key, connection).map(|()| (key, declarations::counts(logs.catalog, key)))
    };
    match change {
        RoutingChange::OpenConnection { server, label } => {
            Ok(RoutingOutcome::Opened(open(logs, context, request_id, &server, label)?))
        }
        RoutingChange::CloseConnection(id) => Ok(RoutingOutcome::Done { existed: close(logs, context, id, emit)? }),
        RoutingChange::CancelConsumer(id) => Ok(RoutingOutcome::Done { existed: cancel(logs, connection, id) }),
        RoutingChange::AnnounceAcks { up_to, acks } => {
            connection.map_or(Ok(()), |connection| announce_acks(logs, connection, up_to, &acks))?;
            Ok(RoutingOutcome::Done { existed: connection.is_some() })
        }
        RoutingChange::DeclareQueue { name, declaration } => {
            declarations::declare(logs, context, connection, name, declaration, emit)
        }
        RoutingChange::TouchQueue(name) => {
            let (key, before) = find(&name)?;
            logs.catalog.mark_used(key);
            Ok(before)
        }
        RoutingChange::OverrideArguments { name, overrides } => {
            let (key, before) = find(&name)?;
            declarations::set_overrides(logs, context, key, overrides, emit).map(|()| before)
        }
        RoutingChange::PurgeQueue(name) => {
            let (_, before) = find(&name)?;
            logs.purge(context.namespace(), &Address::Queue(name), emit).map(|_| before)
        }
        RoutingChange::DeleteQueue { name, if_unused, if_empty } => match find(&name) {
            Ok((key, RoutingOutcome::Queue { messages, .. }))
                if if_empty
                    && (messages > 0
                        || logs.catalog.has_waiting_letters(key)
                        || logs.catalog.destinations.get(key).held_bytes() > 0) =>
            {
                Err(ErrorCode::from(RoutingError::NotEmpty).into())
            }
            Ok((_, RoutingOutcome::Queue { consumers: 1.., .. })) if if_unused => {
                Err(ErrorCode::from(RoutingError::InUse).into())
            }
            Ok((key, before)) => Ok(declarations::remove(logs, key, emit).map(|()| before)?),
            Err(ErrorCode::NoSuchQueue) => Ok(NO_QUEUE),
            Err(locked) => Err(locked.into()),
        },
        _ => Err(ErrorCode::Malformed("the change concerns no connection or queue".into()).into()),
    }
}

/// Opens a connection, unless the same request has opened one that still is.
fn open(
    logs: &mut Logs<'_>,
    context: CommandContext<'_>,
    request_id: RequestId,
    server: &str,
    label: ConnectionLabel,
) -> Result<ConnectionId, ErrorCode> {
    let server = checked_server(server)?;
    let sender = logs.ensure_anonymous(context.account());
    // No `OpenProducer` must find the producer by its request id.
    let request_id = internal_request_id(secure_hash(&[b"connection", &request_id.to_le_bytes()]) >> 1);
    let catalog = &mut *logs.catalog;
    if let Some(&producer) = catalog.destinations.get(sender).producers.get(&request_id) {
        // A restore keeps the producer, but not its connection.
        let id = catalog.producers.get(producer).id;
        return catalog.check_connection(context.principal(), Some(id)).map(|()| id);
    }
    catalog.check_count(context.acting, Resource::Producers)?;
    let id = catalog.add_producer(context, request_id, sender);
    let (namespace, owner) = context.account();
    catalog.producers.disable_timeout(id);
    let connection = Connection { namespace, owner, server, label, opened_at: catalog.utc, overdraft: None };
    catalog.connections.insert(context.id, connection);
    catalog.changes.touch(DirtyKey::Connection(context.id));
    Ok(id)
}

/// Returns whether the connection was open.
fn close(
    logs: &mut Logs<'_>,
    context: CommandContext<'_>,
    id: ConnectionId,
    emit: EffectSink<'_>,
) -> Result<bool, ErrorCode> {
    let Some(open) = logs.catalog.connection(id).filter(|it| it.namespace == context.namespace()) else {
        return Ok(false);
    };
    if open.owner != context.principal() && !logs.catalog.access.is_admin(&context.acting.actor) {
        return Err(ErrorCode::NotOwner);
    }
    logs.end_connection(logs.catalog.id_base.strip(id), emit);
    Ok(true)
}

/// Returns whether the connection had such a subscribed consumer.
fn cancel(logs: &mut Logs<'_>, connection: Option<ConnectionId>, consumer: ConsumerId) -> bool {
    let base = logs.catalog.id_base;
    let consumers = &mut logs.catalog.consumers;
    let bound = consumers.get(base.strip(consumer)).filter(|it| it.is_subscribed()).and_then(|it| it.bound);
    let is_own = bound.is_some_and(|it| Some(base.apply(it.connection)) == connection);
    if is_own && let Some(mut taken) = consumers.take(base.strip(consumer)) {
        taken.consumer.unsubscribe();
        logs.put_consumer(taken);
    }
    is_own
}

/// Gives a connection credit for the messages that it holds under the leases in `acks`.
fn announce_acks(
    logs: &mut Logs<'_>,
    connection: ConnectionId,
    up_to: Sequence,
    acks: &[(ConsumerId, Tags)],
) -> io::Result<()> {
    let base = logs.catalog.id_base;
    let mut acked = Vec::new();
    for (id, tags) in acks.iter().filter(|(_, tags)| tags.first <= tags.last) {
        let consumer = logs.catalog.consumers.get(base.strip(*id));
        let consumer = consumer.filter(|it| it.bound.is_some_and(|bound| base.apply(bound.connection) == connection));
        let Some((consumer, key)) = consumer.and_then(|it| Some((it, logs.catalog.owner_of(it.queue)?))) else {
            continue;
        };
        for (tags, lease) in consumer.leases_in(tags.first.0..tags.last.0.saturating_add(1)) {
            for offset in lease.offsets(&tags) {
                acked.push((consumer.queue, 1, counted_bytes(1, logs.index.bytes_of(&logs.message_at(key, offset)?)?)));
            }
        }
    }
    logs.budget.spend(Task::Release, acked.len() as u64 / 16);
    logs.catalog.add_overdraft(connection, up_to, acked);
    Ok(())
}
