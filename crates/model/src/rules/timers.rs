//! Timers. Each fires in the first entry whose stamp has reached its deadline, and that has the budget for it.

use std::collections::BTreeSet;

use restante_proto::{Id, Offset, Time, limits};

use crate::state::later;
use crate::{Destination, Kept, Model, ModelConsumer, Removal, Status, Stored, Table, Work};

impl Model {
    /// Sessions expire at the end of an entry instead, and idle producers by a `Tick`.
    pub(super) fn fire_timers(&mut self) {
        if self.paused_at.is_some() {
            self.expire_leases();
            self.end_backoffs();
        } else if self.next_message_timer().is_some_and(|due| due <= self.now.elapsed) {
            self.deliver_due();
            self.expire_messages();
            self.expire_retained();
            self.expire_last_values();
            self.expire_leases();
            self.end_backoffs();
            self.wake_queues();
            self.check_ages();
        }
        self.forget_results();
    }

    /// The elapsed time at which the leader must propose an entry, because something is due.
    pub fn next_timer(&self) -> Option<Time> {
        let producers = self.producers.keys().filter_map(|id| self.idle_deadline(id));
        let queues = self.next_queue_check().filter(|_| self.paused_at.is_none());
        let sessions = self.sessions.values().filter_map(|session| session.due);
        let sessions = sessions.filter(|due| self.paused_at.is_none_or(|stamp| *due <= stamp.elapsed));
        let requests = self.requests.values().map(|(at, _)| later(*at, limits::REQUEST_WINDOW_MS));
        let keys = self.keys.values().map(|(at, _)| later(*at, self.quotas.idempotency_window_ms));
        let unfinished = (self.has_unfinished_work() || self.is_applying_policies()).then_some(self.now.elapsed);
        producers
            .chain(queues)
            .chain(sessions)
            .chain(requests)
            .chain(keys)
            .chain(unfinished)
            .chain(self.next_message_timer())
            .min()
    }

    fn next_message_timer(&self) -> Option<Time> {
        let mut deadlines = Vec::from_iter(self.scheduled.values().map(|delayed| delayed.due.elapsed(self.now)));
        let mut despite_pause = Vec::from_iter(self.consumers.values().filter_map(ModelConsumer::next_check));
        deadlines.extend(self.kept().filter_map(|kept| kept.until));
        for destination in self.destinations.values() {
            deadlines.extend(destination.age_check.into_iter().chain(destination.queue.review_at));
            for stored in destination.messages.values().filter(|stored| stored.can_expire()) {
                deadlines.extend(stored.expires().map(|deadline| deadline.elapsed(self.now)));
                if let Status::Retrying(at) = stored.status {
                    despite_pause.push(at);
                }
            }
        }
        deadlines.into_iter().filter(|_| self.paused_at.is_none()).chain(despite_pause).min()
    }

    /// All last values, and all acked messages that inboxes retain.
    pub(crate) fn kept(&self) -> impl Iterator<Item = &Kept> {
        let retained = self.destinations.values().flat_map(|it| it.inbox.retained.values());
        retained.chain(self.all_contents().flat_map(|(_, it)| it.last_values.values()))
    }

    /// Every pending message, with its destination and offset.
    pub fn pending(&self) -> impl Iterator<Item = (&Destination, Offset, &Stored)> {
        self.destinations.values().flat_map(|it| it.messages.iter().map(move |(offset, stored)| (it, *offset, stored)))
    }

    /// Removes the messages whose TTL has ended, earliest first. A leased one stays until its lease ends.
    pub(super) fn expire_messages(&mut self) {
        let expired = BTreeSet::from_iter(self.pending().filter_map(|(destination, offset, stored)| {
            let deadline = stored.expires().filter(|deadline| deadline.is_due(self.now) && stored.can_expire())?;
            Some((self.time_of(deadline), stored.message.id, destination.id, offset))
        }));
        for (time, message, id, offset) in expired {
            if self.reaches_timer(Work::Expiry, self.destinations[&id].namespace, (time, message.0, 0)) {
                self.withdraw(id, offset, Removal::Expired);
            }
        }
    }

    fn expire_retained(&mut self) {
        for (id, of) in self.destinations.clone().iter() {
            for (offset, kept) in of.inbox.retained.iter() {
                if let Some(until) = kept.until.filter(|until| *until <= self.now.elapsed)
                    && self.reaches(Work::Retention, 0, (until.0.into(), self.log_of(*id), offset.0))
                {
                    // A longer retention time may not have reached the message yet.
                    self.update_retained(*id, *offset);
                }
            }
        }
    }

    fn end_backoffs(&mut self) {
        let due = self.pending().filter_map(|(queue, offset, it)| match it.status {
            Status::Retrying(at) if at <= self.now.elapsed => Some((at, queue.id, offset)),
            _ => None,
        });
        for (at, id, offset) in BTreeSet::from_iter(due) {
            if self.reaches_timer(
                Work::Backoffs,
                self.destinations[&id].namespace,
                (at.0.into(), self.log_of(id), offset.0),
            ) {
                self.end_backoff(id, offset);
            }
        }
    }

    fn wake_queues(&mut self) {
        for id in due_in_order(&self.destinations, self.now.elapsed, |it| it.queue.review_at) {
            if self.fires(Work::QueueTimers, self.destinations[&id].queue.review_at, id) {
                self.expire_results(id);
                self.expire_cancelled(id);
                self.dead_letter_declined(id);
                self.entry.to_review.insert(id);
            }
        }
    }

    fn check_ages(&mut self) {
        for id in due_in_order(&self.destinations, self.now.elapsed, |it| it.age_check) {
            if self.fires(Work::AgeChecks, self.destinations[&id].age_check, id) {
                self.destinations[&id].age_check = None;
                self.enforce_limits(id);
            }
        }
    }

    /// Whether the entry reaches the due timer of a destination or a consumer.
    pub(super) fn fires(&mut self, work: Work, deadline: Option<Time>, id: Id) -> bool {
        self.reaches(work, 0, (deadline.expect("the timer is due").0.into(), self.log_of(id), 0))
    }
}

/// The ids whose `deadline` is at most `now`, earliest first.
pub(crate) fn due_in_order<V: Clone>(table: &Table<Id, V>, now: Time, deadline: fn(&V) -> Option<Time>) -> Vec<Id> {
    let mut due = table.keys_where(|value| deadline(value).is_some_and(|at| at <= now));
    due.sort_by_key(|id| deadline(&table[id]));
    due
}
