//! Dispatches [`Operation`]s.

use restante_proto::messaging::sharing::Address;
use restante_proto::request::operation::{Admission, Operation, Outcome};
use restante_proto::security::access::AccessChange;
use restante_proto::security::auth::Actor;
use restante_proto::security::permission::{Action, Authorizer, Kind, Need};
use restante_proto::{ErrorCode, RequestId};

use super::{
    accounts, bridges, clients, consumers, inboxes, jobs, producers, queues, releases, remembered, routing, schedules,
    servers, topics,
};
use crate::catalog::Catalog;
use crate::catalog::messaging::subscriptions::PolicyRequest;
use crate::entry::context::{CommandContext, EffectSink, RequestError};
use crate::logs::Logs;

/// Checks each queue that an operation manages, consumes or binds. The permission for a name does not cover an exclusive queue.
struct ExclusiveQueues<'a> {
    catalog: &'a Catalog,
    actor: &'a Actor,
    checked: Result<(), ErrorCode>,
}

impl Authorizer for ExclusiveQueues<'_> {
    fn require(&mut self, need: Need<'_>) -> Result<(), ErrorCode> {
        if let Need::On(Action::Manage | Action::Consume, Kind::Queue, queue)
        | Need::Jobs(queue)
        | Need::Cancel(queue) = need
        {
            self.checked = self.catalog.check_exclusive_user(self.actor, queue);
        }
        self.checked.clone()
    }
}

/// Applies an operation, unless it is a retry.
pub(super) fn operate(
    logs: &mut Logs<'_>,
    context: CommandContext<'_>,
    request_id: RequestId,
    operation: Operation,
    emit: EffectSink<'_>,
) -> Result<Outcome, RequestError> {
    let is_remembered = operation.is_remembered();
    let frees_space = operation.admission() != Admission::Waits;
    let apply = |logs: &mut Logs<'_>| apply_operation(logs, context, request_id, operation, emit);
    if is_remembered { remembered::once(logs, context.acting, request_id, frees_space, apply) } else { apply(logs) }
}

fn apply_operation(
    logs: &mut Logs<'_>,
    context: CommandContext<'_>,
    request_id: RequestId,
    operation: Operation,
    emit: EffectSink<'_>,
) -> Result<Outcome, RequestError> {
    let namespace = context.namespace();
    if let Operation::Deregister { name, .. }
    | Operation::SetInbox { client: name, .. }
    | Operation::EndSession { client: name }
    | Operation::Purge(Address::Inbox(name))
    | Operation::Subscribe { subscriber: Address::Inbox(name), .. }
    | Operation::SetSubscription { subscriber: Address::Inbox(name), .. }
    | Operation::Unsubscribe { subscriber: Address::Inbox(name), .. }
    | Operation::CancelScheduled { to: Address::Inbox(name), .. } = &operation
        && let Some(key) = logs.catalog.destinations.client_key_of(namespace, name)
    {
        logs.catalog.check_session_inbox(context.acting, key)?;
        if let Operation::SetInbox { .. }
        | Operation::Subscribe { .. }
        | Operation::SetSubscription { .. }
        | Operation::Unsubscribe { .. } = operation
        {
            bridges::check_not_an_end(logs, key)?;
        }
    }
    if logs.catalog.rules().locks_exclusive_queues()
        && !matches!(operation, Operation::Routing { connection: Some(_), .. })
    {
        let mut locks = ExclusiveQueues { catalog: logs.catalog, actor: &context.acting.actor, checked: Ok(()) };
        // An operation that only servers propose has no permissions to examine.
        _ = operation.authorize(&mut locks);
        locks.checked?;
    }
    match operation {
        Operation::Access(change) => apply_access_change(logs, context, change, emit).map(|()| Outcome::Done),
        Operation::CreateQueue { queue, settings } => queues::declare_queue(logs, context, queue, settings, emit),
        Operation::UpdateQueue { queue, settings } => queues::update_queue(logs, context, &queue, settings, emit),
        Operation::DeleteQueue { queue } => queues::delete_queue(logs, namespace, &queue, emit),
        Operation::Purge(address) => logs.purge(namespace, &address, emit),
        Operation::DeleteMessage { queue, id, offset } => {
            queues::delete_message(logs, namespace, &queue, id, offset, emit)
        }
        Operation::Redrive { queue, to, from, up_to } => {
            queues::redrive(logs, namespace, &queue, to.as_deref(), from, up_to, emit)
        }
        Operation::Subscribe { subscriber, filter, when_full } => {
            Ok(logs.catalog.add_subscription(context, &subscriber, &filter, PolicyRequest::Previous(when_full))?)
        }
        Operation::SetSubscription { subscriber, filter, when_full } => {
            let request = when_full.map_or(PolicyRequest::Unstated, PolicyRequest::Stated);
            Ok(logs.catalog.add_subscription(context, &subscriber, &filter, request)?)
        }
        Operation::Unsubscribe { subscriber, filter } => {
            Ok(logs.catalog.remove_subscription(namespace, &subscriber, &filter)?)
        }
        Operation::UpdateInboxRetry { client, settings } => {
            let key = logs.catalog.destinations.client_key_of(namespace, &client).ok_or(ErrorCode::NotRegistered)?;
            let old = logs.catalog.destinations.get(key).retry_policy().clone();
            let outcome = logs.catalog.update_inbox_retry(context, &client, settings)?;
            logs.apply_retry_policy(key, &old, emit)?;
            Ok(outcome)
        }
        Operation::NackInbox { client, registration, epoch, offset, nack } => {
            inboxes::nack_inbox(logs, context, (&client, registration, epoch), offset, &nack, emit)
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
            logs.catalog.commit_cursor(context, &cursor, up_to, close, logs.index)
        }
        Operation::DeleteCursor { topic, name } => {
            Ok(logs.catalog.delete_cursor(logs.catalog.topic_log(namespace, &topic)?, &name, emit)?)
        }
        Operation::CancelScheduled { to, id } => logs.cancel_scheduled(namespace, &to, id, emit),
        Operation::UpdateQuotas(changes) => {
            changes.iter().try_for_each(|change| change.check())?;
            logs.set_quotas(logs.catalog.quotas.with(&changes), emit)?;
            Ok(Outcome::Done)
        }
        Operation::Register { name, server } => Ok(clients::register(logs, context, &name, &server, emit)?),
        Operation::Deregister { name, registration } => clients::deregister(logs, context, &name, registration, emit),
        Operation::AssignServer { name, server, instead_of } => {
            clients::assign_server(logs, namespace, &name, &server, instead_of.as_deref(), emit)
        }
        Operation::SetInbox { client, settings } => clients::set_inbox(logs, namespace, &client, settings, emit),
        Operation::OpenProducer { name } => Ok(producers::open_producer(logs, context, request_id, &name)?),
        Operation::CloseProducer { producer } => {
            if let Some(key) = logs.catalog.producers.own_key(producer, context.principal())
                && !logs.catalog.is_connection_producer(key)
            {
                logs.close_producer(key, emit);
            }
            Ok(Outcome::Done)
        }
        Operation::CreateTopic { topic } => Ok(logs.catalog.create_topic(context, &topic)?),
        Operation::DeleteTopic { topic } => match topics::remove_topic(logs, namespace, &topic, context.id, emit)? {
            true => Ok(Outcome::Done),
            false => Err(ErrorCode::NoSuchTopic.into()),
        },
        Operation::DeleteObjects { user, resource, key, as_of } => {
            accounts::delete_objects(logs, context, user, resource, (key, as_of), emit)
        }
        Operation::EndSession { client } => {
            let key = logs.catalog.destinations.client_key_of(namespace, &client);
            let key = key.filter(|key| logs.catalog.session(*key).is_some()).ok_or(ErrorCode::NoSuchSession)?;
            Ok(accounts::delete_session(logs, key, emit).map(|()| Outcome::Done)?)
        }
        Operation::DeleteLastValues { filter } => Ok(logs.delete_last_values(namespace, &filter)?),
        Operation::CancelJob { queue, job } => jobs::cancel_job(logs, context, &queue, job, emit),
        Operation::ChangeJobs(change) => jobs::change_jobs(logs, context, &change, emit),
        Operation::PauseQueue { queue, duration_ms } => queues::pause_queue(logs, namespace, &queue, duration_ms),
        Operation::PauseJobs { queue, target, paused } => queues::pause_jobs(logs, namespace, &queue, target, paused),
        Operation::MuteProblem { queue, problem, muted, duration_ms } => {
            queues::mute_problem(logs, (namespace, &queue), problem, muted.then_some(duration_ms))
        }
        Operation::DisconnectConsumer { queue, consumer } => {
            consumers::disconnect(logs, (namespace, &queue), consumer, emit)
        }
        Operation::RunNow { queue, job } => jobs::run_now(logs, (namespace, &queue), job, emit),
        Operation::PutSchedule { name, schedule } => Ok(schedules::put_schedule(logs, context, name, *schedule)?),
        Operation::PauseSchedule { name, paused } => Ok(schedules::pause_schedule(logs, context, &name, paused)?),
        Operation::RunSchedule { name } => schedules::run_schedule(logs, context, &name, emit),
        Operation::DeleteSchedule { name } => Ok(schedules::delete_schedule(logs, context, &name)?),
        Operation::AnnounceRelease(announcement) => {
            Ok(Outcome::Announced(releases::announce(logs, context, *announcement)?))
        }
        Operation::ChangeRelease { release, change } => releases::change(logs, context, release, *change, emit),
        Operation::Routing { connection, change } => {
            routing::change(logs, context, request_id, connection, *change, emit).map(Outcome::Routing)
        }
        Operation::Bridge { name, change } => bridges::change(logs, context, &name, *change, emit),
        Operation::ReadClock => Ok(Outcome::Clock(logs.catalog.time)),
        Operation::TakeDigest => Ok(Outcome::DigestTaken { index: logs.catalog.applied }),
        Operation::Resume => {
            logs.catalog.is_resuming = true;
            Ok(Outcome::Done)
        }
        Operation::Membership(change) => Ok(servers::change_membership(logs.catalog, change).map(|()| Outcome::Done)?),
    }
}

/// Applies an access change. The objects of a deleted user or namespace end with it.
fn apply_access_change(
    logs: &mut Logs<'_>,
    context: CommandContext<'_>,
    change: AccessChange,
    emit: EffectSink<'_>,
) -> Result<(), RequestError> {
    let mut cancelling = Vec::new();
    match &change {
        AccessChange::DeleteUser { user, also } => {
            let owners = accounts::accounts_of(logs, context.namespace(), user);
            if !also.objects && logs.catalog.rules().protects_last_owners() {
                logs.catalog.check_not_last_owner(user, &owners)?;
            }
            logs.catalog.accounts.changed.extend(&owners);
            cancelling.extend(owners.into_iter().filter(|_| also.delayed_messages));
        }
        AccessChange::DeleteNamespace { namespace, with_contents } => {
            accounts::mark_namespace(logs, logs.catalog.deletable_namespace(namespace, *with_contents)?)
        }
        AccessChange::UpdateUser { .. }
        | AccessChange::CreateRole { .. }
        | AccessChange::UpdateRole { .. }
        | AccessChange::HandOver { .. } => {
            logs.catalog.change_access(context, change, emit)?;
            // The owner of a bridge may have regained the permission to consume its queue.
            logs.refill_all_buffers();
            logs.catalog.wake_holders();
            return Ok(());
        }
        AccessChange::InstallAdminToken { .. } | AccessChange::SetTopicCrossing { .. } => {
            return logs.catalog.change_access(context, change, emit).map(|()| logs.catalog.wake_holders());
        }
        _ => return logs.catalog.change_access(context, change, emit),
    }
    logs.catalog.change_access(context, change, emit)?;
    logs.catalog.wake_holders();
    cancelling.into_iter().for_each(|owner| _ = accounts::cancel_delayed(logs, owner, context.id));
    Ok(accounts::end_deleted(logs, emit)?)
}
