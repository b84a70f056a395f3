//! Keeps cancelled jobs for a time, so that a retry can bring them back.
//!
//! A kept job has ended like any other: it has left its queue, and its dependents are cancelled. It counts against the storage
//! quotas, but not against the queue's limits. Its node keeps its dependencies and remembers its unique key meanwhile.

use std::io;

use restante_proto::job::JobState;
use restante_proto::job::dependencies::OnFailure;
use restante_proto::queue::History;
use restante_proto::security::auth::Actor;
use restante_proto::{MessageId, Time};

use super::work::Logs;
use crate::catalog::destination::counted_bytes;
use crate::entry::actor::Acting;
use crate::entry::budget::Task;
use crate::entry::work::Work;
use crate::index::annotations::{Annotation, Labels};
use crate::index::cancelled::{CancelledJob, CancelledRow, cancelled_key};
use crate::index::deadline::Deadline;
use crate::index::delays::{Delayed, DelayedTo};
use crate::index::log::{CopyKind, Located, LogId, Span};
use crate::index::relations::Phase;
use crate::index::store::inconsistent;

/// The parts of a [`CancelledJob`] that only a job from the schedule has.
#[derive(Default)]
struct Wait {
    due: Option<Deadline>,
    sender: Option<Actor>,
    follows_dependency: bool,
}

impl Logs<'_> {
    /// Keeps the job at `offset` of the queue at `key`, if there is room. The caller must remove it from the log next.
    pub(crate) fn keep_queued(&mut self, key: u32, offset: u64) -> io::Result<()> {
        let queue = self.catalog.destinations.get(key);
        let message = queue.message_at(self.index, offset)?;
        let old = queue.annotation(self.index, offset)?.unwrap_or_default().into_owned();
        if old.lacks_dependencies {
            return Ok(());
        }
        let labels = old.labels();
        let annotation = Annotation { history: old.history, failures: old.failures, ..Annotation::default() };
        self.keep(key, &message, labels, annotation, Wait::default())
    }

    /// Keeps a delayed or waiting job of the queue at `key`, if there is room. The caller must end it next.
    pub(super) fn keep_delayed(
        &mut self,
        key: u32,
        delayed: &Delayed,
        due: Option<Deadline>,
        follows_dependency: bool,
    ) -> io::Result<()> {
        let failures = delayed.redriven.clone().unwrap_or_default();
        let annotation = Annotation { history: delayed.history.clone(), failures, ..Annotation::default() };
        let sender = delayed.owner.and_then(|owner| self.catalog.accounts.get(owner)).map(|it| it.record.actor.clone());
        self.keep(
            key,
            &Located::new(0, delayed.span),
            delayed.labels,
            annotation,
            Wait { due, sender, follows_dependency },
        )
    }

    /// Keeps the job `id`, which is in the schedule of the queue at `key`, if there is room. The caller must cancel it next.
    pub(crate) fn keep_scheduled(&mut self, key: u32, id: MessageId, follows_dependency: bool) -> io::Result<()> {
        let job = [self.catalog.destinations.get(key).log_id().0, id.0];
        // The jobs of a deleted sender must not come back.
        let Some(delayed) = self.index.scheduled_copy(job)?.filter(|it| !self.is_cancelled(it)) else { return Ok(()) };
        let due = self.index.due.get(job)?.map(|due| due.0);
        self.keep_delayed(
            key,
            &delayed,
            due.filter(|due| *due != Deadline::NEVER && !delayed.is_waiting),
            follows_dependency,
        )
    }

    fn keep(
        &mut self,
        key: u32,
        message: &Located,
        labels: Labels,
        annotation: Annotation,
        Wait { due, sender, follows_dependency }: Wait,
    ) -> io::Result<()> {
        let log = self.catalog.destinations.get(key).log_id();
        let id = message.span.first_message();
        let bytes = counted_bytes(1, self.index.bytes_of(message)?) + annotation.error_bytes();
        if !self.catalog.rules().keeps_cancelled_jobs()
            || self.catalog.queue(key)?.cancelled.bytes.saturating_add(bytes) > self.catalog.limits(key).max_bytes
            || self.index.jobs.cancelled_job(log, id)?.is_some()
            || !self.catalog.admits_more(key, bytes)
        {
            return Ok(());
        }
        self.index.add_copy(message, CopyKind::Moved)?;
        self.index.changed_text_bytes += annotation.error_bytes();
        let at = (self.catalog.time, self.catalog.utc);
        let annotation = Annotation { failed_in: self.catalog.applied, ..annotation };
        let kept = &mut self.catalog.queue_mut(key)?.cancelled;
        kept.jobs += 1;
        kept.bytes += bytes;
        kept.last_number += 1;
        let number = kept.last_number;
        kept.oldest.get_or_insert((number, at.0));
        let span = Span { copy: CopyKind::Moved, ..message.span };
        let job = CancelledJob { span, labels, annotation, due, sender, follows_dependency, at, number };
        self.index.jobs.cancelled.insert(cancelled_key(log, id), CancelledRow::Job(Box::new(job)));
        self.index.jobs.cancelled.insert([log.0, number, id.0], CancelledRow::Order(at.0));
        self.review_later(key);
        Ok(())
    }

    /// Keeps a retry of the cancelled job `id` from running before `until`.
    pub(crate) fn delay_retry(&mut self, key: u32, id: MessageId, until: Time) -> io::Result<()> {
        let log = self.catalog.destinations.get(key).log_id();
        if let Some(CancelledRow::Job(job)) = self.index.jobs.cancelled.get_mut(cancelled_key(log, id))? {
            job.due = Some(Deadline::elapsed(until));
        }
        Ok(())
    }

    /// Removes the rows of a kept job, whose queue may be deleted. The caller must release or schedule its copy.
    fn take_cancelled(&mut self, log: LogId, id: MessageId) -> io::Result<Box<CancelledJob>> {
        let job = self.index.jobs.cancelled_job(log, id)?.ok_or_else(|| inconsistent("a cancelled job is missing"))?;
        self.index.jobs.cancelled.remove(cancelled_key(log, id))?;
        self.index.jobs.cancelled.remove([log.0, job.number, id.0])?;
        if let Some(key) = self.catalog.owner_of(log) {
            let bytes = counted_bytes(1, self.index.content_bytes(job.span)?) + job.annotation.error_bytes();
            let oldest = self.index.jobs.oldest_cancelled(log)?.map(|(number, _, at)| (number, at));
            let kept = &mut self.catalog.queue_mut(key)?.cancelled;
            kept.jobs = kept.jobs.saturating_sub(1);
            kept.bytes = kept.bytes.saturating_sub(bytes);
            kept.oldest = oldest;
        }
        Ok(job)
    }

    /// Discards a kept job, whose queue may be deleted.
    pub(crate) fn discard_cancelled(&mut self, log: LogId, id: MessageId) -> io::Result<()> {
        let job = self.take_cancelled(log, id)?;
        self.index.release(job.span, None)?;
        // The job no longer needs its dependencies or its unique key.
        if self.index.jobs.nodes.get([log.0, id.0])?.is_some() {
            self.index.jobs.mark([log.0, id.0])?;
        }
        Ok(())
    }

    /// When the queue at `key` discards its oldest cancelled job.
    pub(super) fn cancelled_expiry(&self, key: u32) -> io::Result<Option<Time>> {
        let queue = self.catalog.queue(key)?;
        Ok(queue.cancelled.oldest.map(|(number, at)| match number <= queue.cancelled.purged_up_to {
            true => at,
            false => Time(at.0.saturating_add(queue.settings.effective_cancelled_ttl_ms())),
        }))
    }

    /// Discards the cancelled jobs that the queue at `key` no longer keeps. Its timer continues with the rest.
    pub(super) fn expire_cancelled(&mut self, key: u32) -> io::Result<()> {
        let log = self.catalog.destinations.get(key).log_id();
        while self.cancelled_expiry(key)?.is_some_and(|at| self.catalog.has_expired(at))
            && let Some((number, id, _)) = self.index.jobs.oldest_cancelled(log)?
        {
            let turn = self.turn(Task::Remove, key);
            if !self.may_remove(turn) {
                self.report_stop_in(Work::CancelledJobs, key, number);
                break;
            }
            self.spend_removal(turn, 2);
            self.discard_cancelled(log, id)?;
        }
        Ok(())
    }

    /// Schedules a kept job of the queue at `key` again, with new attempts. Returns `false` if it has a failed dependency, awaits
    /// a purge, ends with its sender's account, or is debounced and outdated. The mark on its node then restores its dependents.
    pub(crate) fn restore_cancelled(&mut self, key: u32, id: MessageId) -> io::Result<bool> {
        let queue = self.catalog.destinations.get(key);
        let log = queue.log_id();
        let listed_in = self.timer_list(queue.namespace);
        let job = [log.0, id.0];
        let node = self.index.jobs.nodes.get(job)?.map(|node| node.into_owned());
        let node = node.filter(|node| node.ended == Some(JobState::Cancelled));
        let waiter = node.as_ref().and_then(|node| node.waiter).filter(|waiter| waiter.phase != Phase::Released);
        let has_failed_dependency =
            waiter.is_some_and(|it| it.progress.failed > 0 && it.progress.on_failure != OnFailure::Run);
        let purged_up_to = self.catalog.queue(key)?.cancelled.purged_up_to;
        let Some(kept) = self.index.jobs.cancelled_job(log, id)? else { return Ok(false) };
        let sender = kept.sender.map(Acting::new);
        let ends_with_sender = sender.as_ref().is_some_and(|it| {
            self.catalog.cancels_messages_of(&it.actor)
                || self.catalog.accounts.get(it.principal).is_some_and(|it| kept.span.run < it.record.cancelled_below)
        });
        if has_failed_dependency
            || ends_with_sender
            || kept.number <= purged_up_to
            || self.is_superseded(job)?
            || self.index.due.get(job)?.is_some()
        {
            return Ok(false);
        }
        let CancelledJob { span, labels, annotation, due, .. } = *self.take_cancelled(log, id)?;
        let History { deliveries, dead_letter, rerouted, is_cleared, .. } = *annotation.history.unwrap_or_default();
        sender.iter().for_each(|sender| self.catalog.open_account(sender));
        let delayed = Delayed {
            to: DelayedTo::Log(log),
            span,
            labels,
            history: Some(Box::new(History { deliveries, dead_letter, rerouted, is_cleared, ..History::default() })),
            owner: sender.map(|sender| sender.principal),
            was_due: None,
            backoff_from: None,
            is_at_most_once: false,
            listed_in,
            is_waiting: waiter.is_some(),
            redriven: Some(annotation.failures),
        };
        let now = self.catalog.time;
        // The job must arrive as a late one, so that the record of its next end replaces that of the cancel.
        let newest = &mut self.catalog.queue_mut(key)?.newest;
        *newest = id.max(*newest);
        let due = if waiter.is_some() { Deadline::NEVER } else { due.unwrap_or(Deadline::elapsed(now)) };
        self.reschedule(due, delayed)?;
        self.review_later(key);
        let Some(node) = node else { return Ok(true) };
        self.change_node(job, |node| {
            node.ended = None;
            if let Some(waiter) = node.waiter.as_mut().filter(|waiter| waiter.phase != Phase::Released) {
                waiter.phase = Phase::Waiting;
                // Like a redriven job, it comes back without its TTL.
                waiter.expires_at = None;
                waiter.timeout_at = Time(now.0.saturating_add(waiter.timeout_ms));
            }
        })?;
        if node.exclusion.is_some() {
            self.join_line(job, job)?;
        }
        self.index.jobs.mark(job).map(|()| true)
    }
}
