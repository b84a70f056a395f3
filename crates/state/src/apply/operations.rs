//! Dispatches [`Operation`]s.

use restante_proto::RequestId;
use restante_proto::access::AccessChange;
use restante_proto::operation::{Operation, Outcome};

use super::{clients, deletion, inboxes, producers, queues, remembered, servers, topics};
use crate::entry::context::{CommandContext, EffectSink, RequestError};
use crate::logs::Logs;

/// Applies an operation, unless it is a retry.
pub(super) fn operate(
    logs: &mut Logs<'_>,
    context: CommandContext<'_>,
    request_id: RequestId,
    operation: Operation,
    emit: EffectSink<'_>,
) -> Result<Outcome, RequestError> {
    let is_remembered = operation.is_remembered();
    let apply = |logs: &mut Logs<'_>| apply_operation(logs, context, request_id, operation, emit);
    if is_remembered { remembered::once(logs, request_id, apply) } else { apply(logs) }
}

fn apply_operation(
    logs: &mut Logs<'_>,
    context: CommandContext<'_>,
    request_id: RequestId,
    operation: Operation,
    emit: EffectSink<'_>,
) -> Result<Outcome, RequestError> {
    let namespace = context.namespace();
    match operation {
        Operation::Access(change) => apply_access_change(logs, context, change, emit).map(|()| Outcome::Done),
        Operation::CreateQueue { queue, settings } => logs.catalog.create_queue(context, queue, settings),
        Operation::UpdateQueue { queue, settings } => queues::update_queue(logs, namespace, &queue, settings),
        Operation::DeleteQueue { queue } => queues::delete_queue(logs, namespace, &queue, emit),
        Operation::Purge(address) => logs.purge(namespace, &address, emit),
        Operation::DeleteMessage { queue, id, offset } => {
            queues::delete_message(logs, namespace, &queue, id, offset, emit)
        }
        Operation::Redrive { queue, to, from, up_to } => {
            queues::redrive(logs, namespace, &queue, to.as_deref(), from, up_to, emit)
        }
        Operation::Subscribe { subscriber, filter, when_full } => {
            Ok(logs.catalog.add_subscription(context, &subscriber, &filter, when_full)?)
        }
        Operation::Unsubscribe { subscriber, filter } => {
            Ok(logs.catalog.remove_subscription(namespace, &subscriber, &filter)?)
        }
        Operation::UpdateInboxRetry { client, settings } => {
            Ok(logs.catalog.update_inbox_retry(namespace, &client, settings)?)
        }
        Operation::NackInbox { client, registration, epoch, offset, nack } => {
            inboxes::nack_inbox(logs, namespace, (&client, registration, epoch), offset, &nack, emit)
        }
        Operation::SetRetention { topic, retention } => topics::set_retention(logs, context, &topic, retention, emit),
        Operation::MoveCursor { topic, name, to } => {
            let moved = topics::place_cursor(
                logs,
                context,
                logs.catalog.topic_log(namespace, &topic)?,
                (&name, to),
                None,
                emit,
            )?;
            Ok(Outcome::Cursor { epoch: moved.link.epoch, bookmark: moved.bookmark() })
        }
        Operation::CommitCursor { cursor, up_to, close } => {
            Ok(logs.catalog.commit_cursor(context, &cursor, up_to, close)?)
        }
        Operation::DeleteCursor { topic, name } => Ok(logs.catalog.delete_cursor(namespace, &topic, &name, emit)?),
        Operation::CancelScheduled { to, id } => logs.cancel_scheduled(namespace, &to, id, emit),
        Operation::UpdateQuotas(changes) => {
            changes.iter().try_for_each(|change| change.check())?;
            logs.catalog.quotas = logs.catalog.quotas.with(&changes);
            Ok(Outcome::Done)
        }
        Operation::Register { name, server } => Ok(clients::register(logs, context, &name, &server, emit)?),
        Operation::Deregister { name, registration } => clients::deregister(logs, context, &name, registration, emit),
        Operation::AssignServer { name, server, instead_of } => {
            clients::assign_server(logs, namespace, &name, &server, instead_of.as_deref(), emit)
        }
        Operation::SetInbox { client, settings } => clients::set_inbox(logs, namespace, &client, settings),
        Operation::OpenProducer { name } => Ok(producers::open_producer(logs, context, request_id, &name)?),
        Operation::CloseProducer { producer } => {
            if let Some(key) = logs.catalog.producers.own_key(producer, context.principal()) {
                logs.close_producer(key, emit);
            }
            Ok(Outcome::Done)
        }
        Operation::CreateTopic { topic } => Ok(logs.catalog.create_topic(context, &topic)?),
        Operation::DeleteTopic { topic } => topics::delete_topic(logs, context, &topic, emit),
        Operation::ReadClock => Ok(Outcome::Clock(logs.catalog.time)),
        Operation::Membership(change) => Ok(servers::change_membership(logs.catalog, change).map(|()| Outcome::Done)?),
    }
}

/// Applies an access change. A namespace is deleted together with its reply inboxes and its anonymous sender.
fn apply_access_change(
    logs: &mut Logs<'_>,
    context: CommandContext<'_>,
    change: AccessChange,
    emit: EffectSink<'_>,
) -> Result<(), RequestError> {
    if let AccessChange::DeleteNamespace { namespace } = &change {
        let id = logs.catalog.deletable_namespace(namespace)?;
        for key in logs.catalog.destinations.names(id).internal_keys() {
            logs.close_producers_of(key, emit);
            deletion::remove_destination(logs, key, emit)?;
        }
    }
    logs.catalog.change_access(context, change, emit)
}
