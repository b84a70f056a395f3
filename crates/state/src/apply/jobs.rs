//! Cancels jobs, and ends their wait.

use restante_proto::job::JobState;
use restante_proto::operation::Outcome;
use restante_proto::{ErrorCode, MessageId, NamespaceId};

use crate::catalog::consumers::Lease;
use crate::entry::context::{EffectSink, RequestError};
use crate::entry::effect::Effect;
use crate::index::reason::ReleaseReason;
use crate::logs::Logs;
use crate::logs::leases::{Ending, tags_of};

pub(super) fn cancel_job(
    logs: &mut Logs<'_>,
    (namespace, queue): (NamespaceId, &str),
    id: MessageId,
    emit: EffectSink<'_>,
) -> Result<Outcome, RequestError> {
    let key = logs.catalog.queue_key(namespace, queue)?;
    let (job, offset) = logs.catalog.job(logs.index, key, id)?;
    let queue = logs.catalog.destinations.get(key);
    match (job.state, offset) {
        (JobState::Cancelled, _) => {}
        (_, Some(offset)) => match logs.catalog.holder_of(queue, offset) {
            Some((consumer, tag)) if let Some(mut taken) = logs.catalog.consumers.take(consumer) => {
                let (consumer, tags) = (logs.catalog.id_base.apply(consumer), tag..tag + 1);
                emit(Effect::LeasesExpired { consumer, tags: tags_of(&tags), cancelled: true });
                match taken.consumer.leases.get(&tag).copied().filter(|_| taken.consumer.confirms_stops) {
                    Some(lease) => {
                        taken.consumer.set_lease(tags, Lease { is_cancelled: true, ..lease });
                        logs.note_ended(id.0..id.0 + 1);
                    }
                    None => logs.end_leases(&mut taken, tags, Ending::Cancel, emit)?,
                }
                logs.put_consumer(taken);
            }
            _ => _ = logs.withdraw(key, offset, ReleaseReason::Cancelled, emit)?,
        },
        (JobState::Delayed, _) => {
            logs.cancel(queue.log_id().0, (id.0, id.0), ReleaseReason::Cancelled, &mut 1, emit)?;
        }
        (state, _) => return Err(ErrorCode::WrongJobState { id, state }.into()),
    }
    logs.issue_due_receipts(emit);
    Ok(Outcome::Done)
}

pub(super) fn run_now(
    logs: &mut Logs<'_>,
    (namespace, queue): (NamespaceId, &str),
    id: Option<MessageId>,
    emit: EffectSink<'_>,
) -> Result<Outcome, RequestError> {
    let key = logs.catalog.queue_key(namespace, queue)?;
    let Some(id) = id else {
        let jobs = logs.catalog.destinations.get(key).details().retrying;
        logs.retry_all_now(key, emit)?;
        return Ok(Outcome::Readied { jobs });
    };
    let (job, offset) = logs.catalog.job(logs.index, key, id)?;
    match (job.state, offset) {
        (JobState::Retrying, Some(offset)) => logs.retry_now(key, offset, emit)?,
        (JobState::Delayed, _) => logs.make_due([logs.catalog.destinations.get(key).log_id().0, id.0])?,
        (state, _) if state.has_ended() => return Err(ErrorCode::WrongJobState { id, state }.into()),
        _ => return Ok(Outcome::Readied { jobs: 0 }),
    }
    Ok(Outcome::Readied { jobs: 1 })
}
