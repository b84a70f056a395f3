//! How the end of a job releases or fails its dependents.
//!
//! A waiting job is scheduled, and its due time is its timer. Whatever can change the verdict of a job **marks** it. The end of an
//! entry takes **steps** until no mark is left or the budget is spent. A step passes the verdict of a marked job to one dependent.

use std::sync::Arc;

use restante_proto::job::JobState;
use restante_proto::job::dependencies::{OnFailure, WaitProgress};
use restante_proto::{Id, MessageId};

use crate::rules::sending::delays::NEVER;
use crate::state::later;
use crate::{Deadline, Event, JobKey, Model, Node, Removal, Stored, Verdict, WaitEnd, Waiter, Work};

/// In a mark, this stands for all jobs of a deleted queue.
pub(in crate::rules) const WHOLE_QUEUE: MessageId = Id(0);
/// Number of nested waiting jobs whose timeouts one relation restarts.
const RESTARTED_TIMEOUTS_MAX: usize = 5;

impl Model {
    pub(in crate::rules) fn mark(&mut self, job: JobKey) {
        self.marks.put(job, Id(0));
    }

    pub(super) fn waiter_mut(&mut self, job: JobKey) -> &mut Waiter {
        self.nodes[&job].waiter.as_mut().expect("the job has dependencies")
    }

    pub(super) fn remove_if_unused(&mut self, job: JobKey) {
        if matches!(self.nodes[&job], Node { unique: None, waiter: None, continuation: None, .. })
            && self.dependents(job).is_empty()
        {
            self.nodes.take(&job);
            self.marks.take(&job);
        }
    }

    pub(super) fn end_node(&mut self, job: JobKey, state: JobState) {
        let node = &mut self.nodes[&job];
        node.ended = Some(state);
        node.is_dead_letter = state == JobState::DeadLettered;
        node.result = None;
        if state != JobState::Acked {
            self.unlink_continuation(job);
        }
        self.update_key(job);
        self.entry.acked_nodes.extend((state == JobState::Acked).then_some(job));
        self.mark(job);
        self.remove_if_unused(job);
    }

    /// A dead letter that leaves its dead-letter queue has failed permanently, unless it is [revived](Self::revive).
    pub(in crate::rules) fn lose_dead_letter(&mut self, stored: &Stored) {
        if let Some(job) = stored.charged_to.map(|log| (log, stored.message.id))
            && self.nodes.get_mut(&job).is_some_and(|node| std::mem::take(&mut node.is_dead_letter))
        {
            self.mark(job);
        }
    }

    /// A dead letter that is back in its queue is pending again.
    pub(in crate::rules) fn revive(&mut self, job: JobKey) {
        if let Some(node) = self.nodes.get_mut(&job).filter(|node| node.ended == Some(JobState::DeadLettered)) {
            node.ended = None;
            node.is_dead_letter = false;
            self.mark(job);
        }
    }

    /// Each ack of the entry reaches its first dependent, whatever the budget. Then the queues take turns.
    pub(in crate::rules) fn update_dependents(&mut self) {
        std::mem::take(&mut self.entry.acked_nodes).into_iter().for_each(|job| self.take_step(job));
        let mut steps = 0;
        while let Some(&job) = self.marks.keys().min_by_key(|(log, _)| *log < self.next_marked) {
            if !self.reaches(Work::Dependents, 0, (0, steps, 0)) {
                return;
            }
            self.next_marked = job.0 + 1;
            steps += 1;
            self.take_step(job);
        }
        self.next_marked = 0;
    }

    /// After the last dependent, each step removes one of the job's own dependencies, if nobody can read those any more.
    fn take_step(&mut self, job @ (log, id): JobKey) {
        let Some(from) = self.marks.take(&job) else { return };
        if id == WHOLE_QUEUE {
            let Some(&next) = self.nodes.keys().find(|it| it.0 == log && it.1 >= from) else { return };
            self.marks.put(job, Id(next.1.0 + 1));
            return self.end_node(next, JobState::Forgotten);
        }
        self.check_timeout(job);
        self.update_key(job);
        let mut left = self.dependents(job).into_iter().filter(|(_, id)| *id >= from);
        if let Some(dependent) = left.next() {
            self.pass_verdict(job, dependent);
        }
        if let Some((_, next)) = left.next() {
            return self.continue_from(job, next);
        }
        self.trim_continuation(job);
        if self.has_unreadable_dependencies(job) {
            self.remove_dependency(job);
        } else {
            self.remove_if_unused(job);
        }
    }

    fn continue_from(&mut self, job: JobKey, dependent: MessageId) {
        if !self.marks.contains_key(&job) {
            self.marks.put(job, dependent);
        }
    }

    /// Dependencies are kept while their job can run, can be retried or has a record, and those of a barrier also while it has dependents.
    fn has_unreadable_dependencies(&self, job: JobKey) -> bool {
        let Node { waiter: Some(waiter), ended: Some(_), is_dead_letter: false, .. } = &self.nodes[&job] else {
            return false;
        };
        if self.kept_as(job).is_some() {
            return false;
        }
        let Some(of) = self.queue_of(job).filter(|_| waiter.removed == 0) else { return true };
        let is_nested = waiter.wait.is_barrier && !self.dependents(job).is_empty();
        !is_nested && of.queue.results().all(|record| record.details.info.id != job.1)
    }

    fn remove_dependency(&mut self, job: JobKey) {
        let Some(dependency) = self.waiter_mut(job).kept().next() else {
            self.nodes[&job].waiter = None;
            return self.remove_if_unused(job);
        };
        self.waiter_mut(job).removed += 1;
        self.lose_dependent(dependency);
        self.continue_from(job, Id(u64::MAX));
    }

    /// A job keeps its result only while it has dependents.
    pub(super) fn lose_dependent(&mut self, job: JobKey) {
        if self.dependents(job).is_empty() {
            self.nodes[&job].result = None;
            self.mark(job);
            self.remove_if_unused(job);
        }
    }

    /// Has `job` count the verdict of one dependency, and applies its policy.
    pub(super) fn pass_verdict(&mut self, dependency: JobKey, job: JobKey) {
        if self.nodes[&job].continuation.is_some_and(|it| it.job == dependency) {
            return self.follow_continuation(job, dependency);
        }
        let verdict = self.nodes[&dependency].verdict();
        let before = self.nodes[&job].verdict();
        let waiter = self.waiter_mut(job);
        let counted = waiter.dependencies.iter_mut().find(|(it, _)| *it == dependency).expect("the job depends on it");
        let earlier = std::mem::replace(&mut counted.1, verdict);
        let policy = waiter.wait.on_failure;
        // A job that was cancelled by this dependency, or together with it, comes back with it.
        let was_held_back = match waiter.end {
            None => earlier == Verdict::Failed(JobState::Cancelled),
            Some(WaitEnd::Complete) => false,
            Some(_) => matches!(earlier, Verdict::Retryable | Verdict::Failed(_)),
        };
        let follows = self.kept_as(job).is_some_and(|key| self.cancelled_jobs[&key].follows_dependency);
        if was_held_back && follows && matches!(verdict, Verdict::Pending | Verdict::Acked) {
            self.restore_cancelled(job);
        }
        let (cause, what) = match (verdict, policy) {
            (Verdict::Pending | Verdict::Acked, _) | (Verdict::Retryable, OnFailure::Wait) | (_, OnFailure::Run) => {
                if self.nodes[&job].verdict() != before {
                    self.mark(job);
                }
                return self.release_if_complete(job);
            }
            (Verdict::Failed(JobState::Cancelled), _) => (WaitEnd::DependencyCancelled, "was cancelled"),
            (Verdict::Failed(JobState::Expired), _) => (WaitEnd::DependencyFailed, "has expired"),
            (Verdict::Failed(JobState::Forwarded), _) => (WaitEnd::DependencyFailed, "was forwarded by a bridge"),
            (Verdict::Failed(JobState::Forgotten), _) => (WaitEnd::DependencyFailed, "was deleted"),
            _ => (WaitEnd::DependencyFailed, "has failed"),
        };
        self.fail_waiting(job, cause, format!("its dependency, job {}, {what}", dependency.1));
    }

    /// A job whose own delay is not over, or whose sender has lost the permission, becomes an ordinary delayed one.
    pub(super) fn release_if_complete(&mut self, job: JobKey) {
        let Some(waiter) = self.nodes[&job].waiting() else { return };
        let WaitProgress { total, acked, failed, on_failure, is_barrier, .. } = waiter.progress();
        let Waiter { not_before, delay_ms, ttl_ms, .. } = *waiter;
        let end_of_delay = Deadline::Elapsed(later(self.now.elapsed, delay_ms));
        let due = not_before.or(Some(end_of_delay)).filter(|due| !due.is_due(self.now));
        if (acked == total || (on_failure == OnFailure::Run && acked + failed == total))
            && let Some((_, key)) = self.end_wait(job, WaitEnd::Complete)
        {
            if (delay_ms, ttl_ms) != (0, 0) {
                let message = Arc::make_mut(&mut self.scheduled[&key].stored.message);
                let deadlines = message.expires.into_iter().chain(end_of_delay.end_of_ttl(ttl_ms));
                message.expires = deadlines.min_by_key(|deadline| deadline.remaining_ms(self.now));
                message.due = end_of_delay.utc(self.now);
            }
            if is_barrier {
                self.unschedule_copy(key, Removal::Acked);
            } else if due.is_none() && self.is_permitted(&self.scheduled[&key]) {
                self.deliver(key);
            } else {
                let delayed = &mut self.scheduled[&key];
                delayed.is_waiting = false;
                delayed.due = due.unwrap_or(Deadline::Elapsed(self.now.elapsed));
            }
        }
    }

    /// The job passes through its queue into the dead-letter queue. It is cancelled if its dependency was, or if that has no room.
    fn fail_waiting(&mut self, job: JobKey, cause: WaitEnd, error: String) {
        let Some((queue, key)) = self.end_wait(job, cause) else { return };
        if cause == WaitEnd::DependencyCancelled {
            self.keep_scheduled(queue, key, true, false);
        }
        let mut without_it = self.clone();
        without_it.scheduled.take(&key);
        if cause == WaitEnd::DependencyCancelled || !without_it.can_dead_letter(queue, &self.scheduled[&key].stored) {
            return self.unschedule_copy(key, Removal::Cancelled);
        }
        self.deliver(key);
        let offset = self.destinations[&queue].end;
        let stored = &mut self.destinations[&queue].messages[&offset];
        stored.history.last_error = Some(error);
        stored.lacks_dependencies = true;
        self.dead_letter(queue, offset);
    }

    /// Returns the job's queue and its key in the schedule, unless it does not wait or ends with its queue or its sender's account.
    fn end_wait(&mut self, job: JobKey, cause: WaitEnd) -> Option<(Id, u64)> {
        let place = self.queue_of(job)?.place();
        let key = self.waiting_copy(job)?;
        if self.is_cancelled(&self.scheduled[&key]) {
            self.unschedule_copy(key, Removal::Cancelled);
            return None;
        }
        self.waiter_mut(job).end = Some(cause);
        let queue = place.id;
        let message = self.scheduled[&key].stored.message.clone();
        self.emit(Event::WaitEnded { place, message, cause });
        Some((queue, key))
    }

    fn waiting_copy(&self, (_, id): JobKey) -> Option<u64> {
        self.scheduled.keys_where(|it| it.is_waiting && it.stored.message.id == id).pop()
    }

    /// A send that names a waiting job restarts its timeout, then that of its first dependent, and so on, once per millisecond.
    pub(super) fn restart_timeouts(&mut self, job: JobKey) {
        let nested = std::iter::successors(Some(job), |job| self.dependents(*job).first().copied());
        for job in Vec::from_iter(nested.take(RESTARTED_TIMEOUTS_MAX)) {
            let Some(at) = self.nodes[&job].waiting().map(|it| later(self.now.elapsed, it.wait.timeout_ms)) else {
                return;
            };
            if std::mem::replace(&mut self.waiter_mut(job).timeout_at, at) == at {
                return;
            }
        }
    }

    /// Once its timer has fired, a waiting job times out or expires. If a dependency has arrived meanwhile, the timer is set again.
    fn check_timeout(&mut self, job: JobKey) {
        let Some(waiter) = self.nodes[&job].waiting() else { return };
        let Some(key) = self.waiting_copy(job).filter(|key| self.scheduled[key].due == NEVER) else { return };
        let Some(next) = waiter.next_check(self.scheduled[&key].stored.expires(), self.now) else { return };
        let WaitProgress { sent, total, .. } = waiter.progress();
        if sent < total && waiter.timeout_at <= self.now.elapsed {
            let error = format!("only {sent} of its {total} dependencies were sent before its timeout");
            self.fail_waiting(job, WaitEnd::TimedOut, error);
        } else if self.is_cancelled(&self.scheduled[&key]) {
            self.unschedule_copy(key, Removal::Cancelled);
        } else if next.is_due(self.now) {
            self.unschedule_copy(key, Removal::Expired);
        } else {
            self.scheduled[&key].due = next;
        }
    }
}
