//! Dispatches [`Operation`]s.

use restante_proto::RequestId;
use restante_proto::operation::{Operation, Outcome};

use super::StateMachine;
use super::apply::{CommandContext, EffectSink, RequestError};

impl StateMachine {
    /// Applies an operation, unless it is a retry.
    pub(super) fn operate(
        &mut self,
        context: CommandContext<'_>,
        request_id: RequestId,
        operation: Operation,
        emit: EffectSink<'_>,
    ) -> Result<Outcome, RequestError> {
        let is_remembered = operation.is_remembered();
        let apply = |state: &mut Self| state.apply_operation(context, request_id, operation, emit);
        if is_remembered { self.once(request_id, apply) } else { apply(self) }
    }

    fn apply_operation(
        &mut self,
        context: CommandContext<'_>,
        request_id: RequestId,
        operation: Operation,
        emit: EffectSink<'_>,
    ) -> Result<Outcome, RequestError> {
        let namespace = context.namespace();
        match operation {
            Operation::Access(change) => self.change_access(context, change, emit).map(|()| Outcome::Done),
            Operation::CreateQueue { queue, settings } => self.create_queue(context, queue, settings),
            Operation::UpdateQueue { queue, settings } => self.update_queue(namespace, &queue, settings),
            Operation::DeleteQueue { queue } => self.delete_queue(namespace, &queue, emit),
            Operation::Purge(address) => self.purge(namespace, &address, emit),
            Operation::DeleteMessage { queue, id, offset } => self.delete_message(namespace, &queue, id, offset, emit),
            Operation::Redrive { queue, to, from, up_to } => {
                self.redrive(namespace, &queue, to.as_deref(), from, up_to, emit)
            }
            Operation::Subscribe { subscriber, filter, when_full } => {
                Ok(self.add_subscription(context, &subscriber, &filter, when_full)?)
            }
            Operation::Unsubscribe { subscriber, filter } => {
                Ok(self.remove_subscription(namespace, &subscriber, &filter)?)
            }
            Operation::UpdateInboxRetry { client, settings } => {
                Ok(self.update_inbox_retry(namespace, &client, settings)?)
            }
            Operation::NackInbox { client, registration, epoch, offset, nack } => {
                self.nack_inbox(namespace, (&client, registration, epoch), offset, &nack, emit)
            }
            Operation::SetRetention { topic, retention } => self.set_retention(context, &topic, retention, emit),
            Operation::MoveCursor { topic, name, to } => {
                let moved = self.place_cursor(context, self.topic_log(namespace, &topic)?, (&name, to), None, emit)?;
                Ok(Outcome::Cursor { epoch: moved.link.epoch, bookmark: moved.bookmark() })
            }
            Operation::CommitCursor { cursor, up_to, close } => Ok(self.commit_cursor(context, &cursor, up_to, close)?),
            Operation::DeleteCursor { topic, name } => Ok(self.delete_cursor(namespace, &topic, &name, emit)?),
            Operation::CancelScheduled { to, id } => self.cancel_scheduled(namespace, &to, id, emit),
            Operation::UpdateQuotas(changes) => {
                changes.iter().try_for_each(|change| change.check())?;
                self.quotas = self.quotas.with(&changes);
                Ok(Outcome::Done)
            }
            Operation::Register { name, server } => Ok(self.register(context, &name, &server, emit)?),
            Operation::Deregister { name, registration } => self.deregister(context, &name, registration, emit),
            Operation::AssignServer { name, server, instead_of } => {
                self.assign_server(namespace, &name, &server, instead_of.as_deref(), emit)
            }
            Operation::SetInbox { client, settings } => self.set_inbox(namespace, &client, settings),
            Operation::OpenProducer { name } => Ok(self.open_producer(context, request_id, &name)?),
            Operation::CloseProducer { producer } => {
                if let Some(key) = self.producers.own_key(producer, context.principal()) {
                    self.close_producer(key, emit);
                }
                Ok(Outcome::Done)
            }
            Operation::CreateTopic { topic } => Ok(self.create_topic(context, &topic)?),
            Operation::DeleteTopic { topic } => self.delete_topic(context, &topic, emit),
            Operation::ReadClock => Ok(Outcome::Clock(self.time)),
            Operation::Membership(change) => Ok(self.change_membership(change).map(|()| Outcome::Done)?),
        }
    }
}
