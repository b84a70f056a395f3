//! Dispatches [`Operation`]s.

use restante_proto::operation::{Operation, Outcome};
use restante_proto::sharing::{ClientUpdate, is_topic};
use restante_proto::{ErrorCode, RequestId};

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
        match operation {
            // Commits are frequent, and repeating one changes nothing.
            Operation::CommitCursor { .. } => self.apply_operation(context, operation, emit),
            _ => self.once(request_id, |state| state.apply_operation(context, operation, emit)),
        }
    }

    fn apply_operation(
        &mut self,
        context: CommandContext<'_>,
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
            Operation::SubscribeQueue { queue, filter, when_full } => {
                let change = match is_topic(&filter) {
                    true => ClientUpdate::Subscribe(&filter, when_full),
                    false => ClientUpdate::SubscribeFilter(&filter, when_full),
                };
                self.update_config(context, self.queue_key(namespace, &queue)?, change)?;
                Ok(Outcome::Done)
            }
            Operation::UnsubscribeQueue { queue, filter } => {
                let change = match self.topics.id_of(namespace, &filter) {
                    Some(_) => ClientUpdate::Unsubscribe(&filter),
                    None => ClientUpdate::UnsubscribeFilter(&filter),
                };
                self.update_config(context, self.queue_key(namespace, &queue)?, change)?;
                Ok(Outcome::Done)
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
            Operation::SetIdempotencyWindow { window_ms: 0 } => {
                Err(ErrorCode::InvalidSetting("the idempotency window must be at least 1 ms".into()).into())
            }
            Operation::SetIdempotencyWindow { window_ms } => {
                self.quotas.idempotency_window_ms = window_ms;
                Ok(Outcome::Done)
            }
        }
    }
}
