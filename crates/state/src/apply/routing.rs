//! Dispatches [`RoutingChange`]s, and removes the bindings of deleted exchanges and queues.

use super::policies;
use crate::index::delays::exchange_schedule;
use restante_proto::RequestId;
use restante_proto::routing::{Binding, BindingTarget, ConnectionId, RoutingChange, RoutingOutcome};

use super::connections;
use crate::entry::budget::Task;
use crate::entry::context::{CommandContext, EffectSink, RequestError};
use crate::logs::Logs;

pub(super) fn change(
    logs: &mut Logs<'_>,
    context: CommandContext<'_>,
    request_id: RequestId,
    connection: Option<ConnectionId>,
    change: RoutingChange,
    emit: EffectSink<'_>,
) -> Result<RoutingOutcome, RequestError> {
    use RoutingChange::{Bind, DeclareExchange, DeleteExchange, DeletePolicy, SetDefaultQueueType, SetPolicy, Unbind};
    let namespace = context.namespace();
    if let DeclareExchange { .. } | DeleteExchange { .. } | Bind(_) | Unbind(_) = change {
        logs.catalog.check_connection(context.principal(), connection)?;
    }
    if let Bind(binding) | Unbind(binding) = &change
        && let Binding { source, target: BindingTarget::Queue(queue), .. } = binding
        && logs.catalog.exchanges.find(namespace, source).is_some()
        && let Ok(key) = logs.catalog.queue_key(namespace, queue)
    {
        logs.catalog.check_unlocked(key, connection)?;
    }
    let existed = match change {
        DeclareExchange { name, declaration } => logs.catalog.declare_exchange(context, &name, declaration)?,
        DeleteExchange { name, if_unused } => {
            let delayed = logs.catalog.exchanges.find(namespace, &name).filter(|it| it.is_delayed()).map(|it| it.id);
            let existed = logs.catalog.delete_exchange(namespace, &name, if_unused)?;
            delayed.map(|id| logs.drop_scheduled(exchange_schedule(id), context.id, emit)).transpose()?;
            existed
        }
        SetPolicy(policy) => policies::replace(logs, namespace, &policy.name.clone(), Some(policy))?,
        DeletePolicy(name) => policies::replace(logs, namespace, &name, None)?,
        SetDefaultQueueType(queue_type) => {
            policies::set_default_queue_type(logs, namespace, queue_type);
            true
        }
        Bind(binding) => logs.catalog.bind(context, binding)?,
        Unbind(binding) => logs.catalog.unbind(namespace, &binding),
        other => return connections::change(logs, context, request_id, connection, other, emit),
    };
    Ok(RoutingOutcome::Done { existed })
}

/// Removes [orphans](crate::catalog::amqp::exchanges) within the budget. That can auto-delete an exchange, and so make more.
pub(super) fn remove_orphans(logs: &mut Logs<'_>) {
    while let Some(id) = logs.catalog.exchanges.next_orphan()
        && logs.admit_deletion(Task::Delete.into())
    {
        logs.catalog.delete_routing_object(id);
        logs.budget.spend(Task::Delete, 1);
    }
}
