//! Cancelled jobs that are kept for a retry.
//!
//! Such a job has ended like any other. It counts against the storage quotas, but not against the limits of its queue. A retry
//! schedules it like a redriven dead letter: with new attempts, and without its TTL and its part in a receipt.

use restante_proto::job::JobState;
use restante_proto::job::dependencies::OnFailure;
use restante_proto::queue::History;
use restante_proto::security::auth::Actor;
use restante_proto::{Id, MessageId, Offset, Time};

use crate::rules::destinations::capacity::Load;
use crate::rules::sending::delays::NEVER;
use crate::state::{Rest, later};
use crate::{CancelledJob, Deadline, Delayed, Event, JobKey, Model, Owner, Place, Stored, WaitEnd, Work};

/// The log of a kept job's queue, and its running number.
type Key = (u64, u64);

fn cost(stored: &Stored) -> u64 {
    stored.message.cost() + stored.history_bytes()
}

impl Model {
    /// The cancelled jobs that a queue keeps, oldest first, with their keys in [`Self::cancelled_jobs`].
    pub fn cancelled_in(&self, queue: Id) -> impl Iterator<Item = (&(u64, u64), &CancelledJob)> {
        let log = self.log_of(queue);
        self.cancelled_jobs.range((log, 0)..=(log, u64::MAX))
    }

    pub(crate) fn cancelled_bytes(&self, queue: Id) -> u64 {
        self.cancelled_in(queue).map(|(_, job)| cost(&job.stored)).sum()
    }

    pub(crate) fn find_cancelled(&self, queue: Id, id: MessageId) -> Option<Key> {
        self.cancelled_in(queue).find(|(_, job)| job.stored.message.id == id).map(|(key, _)| *key)
    }

    /// The key under which a job is kept, if its queue exists.
    pub(crate) fn kept_as(&self, job: JobKey) -> Option<Key> {
        self.find_cancelled(self.queue_of(job)?.id, job.1)
    }

    /// Keeps a job that is about to be removed from its queue. One that lacks its dependencies could never run.
    pub(in crate::rules) fn keep_queued(&mut self, queue: Id, offset: Offset) {
        let stored = self.destinations[&queue].messages[&offset].clone();
        if !stored.lacks_dependencies && self.has_room_to_keep(queue, &stored) {
            self.keep(queue, stored, None, None, false);
        }
    }

    /// Keeps a scheduled job that is about to be cancelled, unless it ends with its sender's account. A job that ends
    /// `with_dependency` has given up its reserved capacity when the quota is checked.
    pub(super) fn keep_scheduled(&mut self, queue: Id, key: u64, with_dependency: bool, is_bulk: bool) {
        let delayed = &self.scheduled[&key];
        let stored = Stored { attempts: delayed.redriven.clone().unwrap_or_default(), ..delayed.stored.clone() };
        let due = Some(delayed.due).filter(|due| *due != NEVER && !delayed.is_waiting);
        let mut charged = self.clone();
        if with_dependency {
            charged.scheduled.take(&key);
        }
        if !self.is_cancelled(delayed) && charged.has_room_to_keep(queue, &stored) {
            let sender = delayed.owner.as_ref().map(|owner| self.accounts[owner].clone());
            self.keep(queue, stored, due, sender, with_dependency || is_bulk);
        }
    }

    fn has_room_to_keep(&self, queue: Id, stored: &Stored) -> bool {
        self.cancelled_bytes(queue) + cost(stored) <= self.limit(queue).bytes
            && self.find_cancelled(queue, stored.message.id).is_none()
            && self.admits_more(queue, cost(stored))
    }

    fn keep(&mut self, queue: Id, old: Stored, due: Option<Deadline>, sender: Option<Actor>, follows_dependency: bool) {
        let Stored { message, key, group, history, attempts, .. } = old;
        self.emit(Event::CancelledKept { place: self.place(queue), message: message.clone() });
        let failed_in = self.applied;
        let stored = Stored { key, group, history, attempts, is_moved: true, failed_in, ..Stored::new(message) };
        self.destinations[&queue].queue.last_cancelled += 1;
        let number = self.destinations[&queue].queue.last_cancelled;
        self.cancelled_jobs.put(
            (self.log_of(queue), number),
            CancelledJob { stored, since: self.now, due, sender, follows_dependency },
        );
        self.entry.to_review.insert(queue);
    }

    /// The job then no longer needs its dependencies or its unique key.
    pub(super) fn discard_cancelled(&mut self, key: Key) {
        let message = self.cancelled_jobs.take(&key).expect("the job is kept").stored.message;
        if self.nodes.contains_key(&(key.0, message.id)) {
            self.mark((key.0, message.id));
        }
        self.emit(Event::CancelledLeft { message, retried: false });
    }

    fn is_purged(&self, queue: Id, (_, number): Key) -> bool {
        number <= self.destinations[&queue].queue.cancelled_purged_up_to
    }

    /// When a queue discards a job that it keeps.
    pub(crate) fn kept_until(&self, queue: Id, key: Key) -> Time {
        let ttl_ms = self.destinations[&queue].queue.settings.effective_cancelled_ttl_ms();
        later(self.cancelled_jobs[&key].since.elapsed, if self.is_purged(queue, key) { 0 } else { ttl_ms })
    }

    pub(in crate::rules) fn next_cancelled_expiry(&self, queue: Id) -> Option<Time> {
        self.cancelled_in(queue).next().map(|(key, _)| self.kept_until(queue, *key))
    }

    pub(in crate::rules) fn expire_cancelled(&mut self, queue: Id) {
        for key in Vec::from_iter(self.cancelled_in(queue).map(|(key, _)| *key)) {
            if self.kept_until(queue, key) > self.expiry_stamp().elapsed
                || !self.reaches_in(Work::CancelledJobs, queue, key.1)
            {
                return;
            }
            self.discard_cancelled(key);
        }
    }

    /// Discards the cancelled jobs that a deleted queue has left.
    pub(in crate::rules) fn discard_all_cancelled(&mut self, queue: Id) {
        for key @ (log, number) in Vec::from_iter(self.cancelled_in(queue).map(|(key, _)| *key)) {
            if !self.reaches_in(Work::CancelledJobs, queue, number) {
                return self.leave(Work::CancelledJobs, log, Some(Rest::All));
            }
            self.discard_cancelled(key);
        }
    }

    /// An operator's retry, which needs room in the queue. Returns whether the job is back.
    pub(super) fn retry_cancelled(&mut self, queue: Id, key: Key) -> bool {
        let message = self.cancelled_jobs[&key].stored.message.clone();
        let job = self.job_key(queue, message.id);
        let is_back = !self.is_full_itself(queue, Load::of(&message)) && self.restore_cancelled(job);
        if is_back && self.nodes.contains_key(&job) {
            self.release_if_complete(job);
        }
        is_back
    }

    /// Schedules a job again if it is kept, is not superseded, and has no failed dependency. Its dependents follow from its mark.
    pub(super) fn restore_cancelled(&mut self, job @ (_, id): JobKey) -> bool {
        let (Some(key), Some(of)) = (self.kept_as(job), self.queue_of(job)) else { return false };
        let Place { id: queue, namespace, address: to } = of.place();
        let node = self.nodes.get(&job).filter(|node| node.ended == Some(JobState::Cancelled)).cloned();
        let waiter = node.as_ref().and_then(|it| it.waiter.as_ref()).filter(|it| it.end != Some(WaitEnd::Complete));
        let ends_with_sender = self.cancelled_jobs[&key].sender.as_ref().is_some_and(|it| {
            self.cancels_messages_of(it) || self.cancelled_below.get(&Owner::of(it)).is_some_and(|below| id < *below)
        });
        if ends_with_sender
            || waiter.is_some_and(|it| it.progress().failed > 0 && it.wait.on_failure != OnFailure::Run)
            || self.is_purged(queue, key)
            || (self.nodes.contains_key(&job) && self.is_superseded(job))
            || self.scheduled_for(queue).any(|it| it.stored.message.id == id)
        {
            return false;
        }
        let CancelledJob { stored, due, sender, .. } = self.cancelled_jobs.take(&key).expect("the job is kept");
        sender.iter().for_each(|sender| self.open_account(sender));
        self.emit(Event::CancelledLeft { message: stored.message.clone(), retried: true });
        let History { deliveries, dead_letter, rerouted, is_cleared, .. } = stored.history.clone();
        let history = History { deliveries, dead_letter, rerouted, is_cleared, ..History::default() };
        // The job arrives as a late one, so that the record of its next end replaces that of the cancel.
        let newest = &mut self.destinations[&queue].queue.newest;
        *newest = id.max(*newest);
        self.schedule(Delayed {
            exchange: None,
            namespace,
            to,
            destination: Some(queue),
            due: if waiter.is_some() { NEVER } else { due.unwrap_or(Deadline::Elapsed(self.now.elapsed)) },
            redriven: Some(stored.attempts.clone()),
            stored: Stored { history, attempts: Vec::new(), failed_in: 0, ..stored },
            is_waiting: waiter.is_some(),
            last_value: None,
            owner: sender.as_ref().map(Owner::of),
            was_due: None,
        });
        self.entry.to_review.insert(queue);
        let Some(node) = &node else { return true };
        self.nodes[&job].ended = None;
        if let Some(timeout_at) = waiter.map(|it| later(self.now.elapsed, it.wait.timeout_ms)) {
            self.waiter_mut(job).end = None;
            self.waiter_mut(job).timeout_at = timeout_at;
        }
        if node.exclusion.is_some() {
            self.join_line(job, job);
        }
        self.mark(job);
        true
    }
}
