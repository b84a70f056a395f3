//! Names the condition that keeps each job from being leased.
//!
//! The causes come from the functions and the states by which the dispatcher decides, so an explanation cannot disagree with it.

use std::io;

use restante_proto::job::dependencies::OnFailure;
use restante_proto::monitoring::explanation::Cause;
use restante_proto::request::query::QueueLimit;
use restante_proto::{Id, MessageId};

use super::jobs::{FoundJob, Place};
use super::queues::not_a_queue;
use crate::catalog::destination::Destination;
use crate::catalog::objects::Catalog;
use crate::index::Index;
use crate::index::annotations::Slot;
use crate::index::deadline::Deadline;

impl Catalog {
    /// Why `of` has not leased its ready messages, apart from those that are declined or suspects.
    pub(crate) fn ready_cause(&self, of: &Destination) -> io::Result<Cause> {
        let queue = of.queue().ok_or_else(not_a_queue)?;
        let is_working = |id| {
            self.consumers.get(id).is_some_and(|it| match it.attachment.is_pushed {
                true => it.is_subscribed() && it.server().is_some(),
                false => !it.is_disconnected,
            })
        };
        Ok(match (self.halt_of(of, queue), self.allowance(queue)) {
            (Some(halt), _) => halt,
            (_, (0, QueueLimit::Rate)) => Cause::RateLimit,
            (_, (0, QueueLimit::Concurrency)) => Cause::ConcurrencyLimit,
            (_, (0, QueueLimit::Results)) => Cause::ResultsLimit,
            _ if self.consumers.of_queue(of.log_id(), Id(0)).any(is_working) => Cause::AllBusy,
            _ if self.destinations.bridges_of(of).next().is_some() => Cause::Bridge,
            _ => Cause::NoConsumer,
        })
    }

    /// Why a job of `queue` waits, or else its state.
    pub(crate) fn job_cause(&self, index: &Index, queue: &Destination, job: &FoundJob) -> io::Result<Cause> {
        match &job.place {
            Place::Queued(message) => self.queued_cause(index, queue, message.first),
            Place::Scheduled(_) => self.scheduled_cause(index, queue, job.info.id),
            Place::DeadLetter(..) => Ok(Cause::DeadLettered),
            Place::Cancelled(_) => Ok(Cause::Cancelled),
            Place::Ended(_) => Ok(Cause::Ended),
        }
    }

    /// The cause of the message at `offset` in the log of `queue`.
    pub(crate) fn queued_cause(&self, index: &Index, queue: &Destination, offset: u64) -> io::Result<Cause> {
        if let Some((id, tag)) = self.holder_of(queue, offset)
            && let Some(consumer) = self.consumers.get(id)
        {
            return Ok(match consumer.pending_stop(tag) {
                Some(_) => Cause::Stopping,
                None if tag > consumer.started => Cause::Prefetched,
                None => Cause::Running,
            });
        }
        let annotation = queue.annotation(index, offset)?.unwrap_or_default();
        match annotation.slot {
            _ if annotation.retry_at.is_some() => return Ok(Cause::Backoff),
            _ if annotation.link.is_some_and(|link| link.previous != 0) => return Ok(Cause::OrderingKey),
            Slot::Awaited(_) => return Ok(Cause::GroupLimit),
            Slot::Paused => return Ok(Cause::JobsPaused),
            Slot::Unused | Slot::Held => {}
        }
        let is_suspect = annotation.history.as_ref().is_some_and(|history| history.is_suspect);
        let is_declined_by_all = |builds: &[u64]| self.declined_by_all(queue).any(|lane| lane.builds == builds);
        Ok(match self.ready_cause(queue)? {
            Cause::AllBusy if is_suspect => Cause::Isolation,
            Cause::AllBusy if annotation.declined.as_ref().is_some_and(|it| is_declined_by_all(&it.builds)) => {
                Cause::Declined
            }
            // A bridge takes neither.
            Cause::Bridge if is_suspect || annotation.declined.as_ref().is_some_and(|it| !it.builds.is_empty()) => {
                Cause::NoConsumer
            }
            cause => cause,
        })
    }

    /// The cause of the job `id`, which has not entered `queue` yet.
    pub(crate) fn scheduled_cause(&self, index: &Index, queue: &Destination, id: MessageId) -> io::Result<Cause> {
        let job = [queue.log_id().0, id.0];
        if !index.is_waiting(job)? {
            let is_suspended = index.due.get(job)?.is_some_and(|due| due.0 == Deadline::NEVER);
            return Ok(if is_suspended { Cause::Suspended } else { Cause::Delay });
        }
        let Some(waiter) = index.jobs.nodes.get(job)?.and_then(|node| node.waiting()) else {
            return Ok(Cause::UniqueKey);
        };
        let progress = waiter.progress;
        let tolerated = if progress.on_failure == OnFailure::Run { progress.failed } else { 0 };
        let awaits_sent = progress.acked.saturating_add(tolerated) < progress.sent;
        Ok(if awaits_sent { Cause::Dependency } else { Cause::UnsentDependencies })
    }
}
