//! Delayed messages. One that was accepted arrives when it is due, unless it is cancelled or its destination deleted.
//! It is suspended while its sender lacks the permission for it, or a subscriber that must get it lacks the share.

use std::collections::BTreeSet;
use std::sync::Arc;

use restante_proto::messaging::mqtt_topic::is_reserved;
use restante_proto::messaging::sharing::Address;
use restante_proto::request::operation::Outcome;
use restante_proto::request::query::Counters;
use restante_proto::security::auth::Actor;
use restante_proto::{ErrorCode, Id, NamespaceId, Sequence, Timestamp, limits};

use crate::needs::to_send;
use crate::rules::destinations::capacity::Load;
use crate::rules::sending::sends::Route;
use crate::state::{Cancellation, Deadline, Message, Owner, Rest, Stored, ensure, later};
use crate::{Arrival, Delayed, Event, HeldRoute, Model, Position, Removal, Work};

/// The due time of a message whose sender lacks the permission for it, or that waits for other jobs without a timer.
pub(in crate::rules) const NEVER: Deadline = Deadline::Utc(Timestamp(u64::MAX));

impl Model {
    /// The copies for which an inbox or a queue has reserved capacity.
    pub fn scheduled_for(&self, id: Id) -> impl Iterator<Item = &Delayed> {
        self.scheduled.values().filter(move |delayed| delayed.destination == Some(id))
    }

    /// Returns the copy's key in the schedule.
    pub(in crate::rules) fn schedule(&mut self, delayed: Delayed) -> u64 {
        let key = self.scheduled.last().map_or(0, |(last, _)| last + 1);
        self.scheduled.put(key, delayed.clone());
        if let (Some(id), Address::Queue(_)) = (delayed.destination, &delayed.to) {
            self.destinations[&id].queue.add_job(delayed.stored.message.id);
        }
        self.emit(Event::Scheduled { delayed });
        key
    }

    /// Delivers by due time, and then in the order of acceptance.
    pub(in crate::rules) fn deliver_due(&mut self) {
        // The end of one job can make the next of its unique key due.
        let mut passed = BTreeSet::new();
        while let Some(key) = self.next_due(&passed) {
            let position = self.position_of(&self.scheduled[&key], self.time_of(self.scheduled[&key].due));
            if !self.reaches_timer(Work::Delays, self.scheduled[&key].namespace, position) {
                passed.insert(key);
                continue;
            }
            let delayed = &self.scheduled[&key];
            let is_will = delayed.destination.is_none() && delayed.stored.message.sequence == Sequence(0);
            let is_superseded = self.wills.get(&delayed.stored.message.id).is_some_and(|it| it.superseded_at.is_some());
            if is_superseded
                || self.is_cancelled(delayed)
                || (is_will && (!self.is_permitted(delayed) || self.is_overdrawn(delayed)))
            {
                self.unschedule_copy(key, Removal::Cancelled);
            } else if self
                .unfinished
                .values()
                .any(|it| matches!(it, Rest::Cancellation(it) if self.covers(it, delayed)))
                || delayed.exchange.is_some_and(|id| !self.exchanges.contains_key(&id))
            {
                self.unschedule_copy(key, Removal::Deleted);
            } else if let Some(queue) = delayed.destination.filter(|_| delayed.is_waiting) {
                self.mark(self.job_key(queue, delayed.stored.message.id));
                self.scheduled[&key].due = NEVER;
            } else if self.is_permitted(delayed) {
                if !self.may_enter_queue(key) {
                    continue;
                }
                let delayed = &self.scheduled[&key];
                let is_marked = !is_will && delayed.owner.is_some() && self.was_due_at_restore(delayed);
                let recipients = self.deliver(key);
                if is_marked {
                    for id in recipients {
                        let recipient = &mut self.destinations[&id];
                        recipient.inbox.redelivered_up_to = recipient.end;
                    }
                }
            } else {
                self.job_of(delayed).into_iter().for_each(|job| self.leave_line(job));
                let delayed = &mut self.scheduled[&key];
                delayed.was_due.get_or_insert(std::mem::replace(&mut delayed.due, NEVER));
            }
        }
    }

    fn next_due(&self, passed: &BTreeSet<u64>) -> Option<u64> {
        let due = self.scheduled.iter().filter(|(key, it)| it.due.is_due(self.now) && !passed.contains(key));
        due.min_by_key(|(_, it)| self.position_of(it, self.time_of(it.due))).map(|(key, _)| *key)
    }

    fn position_of(&self, delayed: &Delayed, time: i128) -> Position {
        (time, delayed.stored.message.id.0, delayed.destination.map_or(0, |id| self.log_of(id)))
    }

    /// Whether the copy ends with its sender's account, or with the other delayed messages of that account.
    pub(in crate::rules) fn is_cancelled(&self, delayed: &Delayed) -> bool {
        delayed.owner.as_ref().is_some_and(|owner| {
            self.cancelled_below.get(owner).is_some_and(|id| delayed.stored.message.id < *id)
                || self.cancels_messages_of(&self.accounts[owner])
        })
    }

    /// Whether the delayed messages of `sender` end with its account. They outlive a user, but not their namespace.
    pub(in crate::rules) fn cancels_messages_of(&self, sender: &Actor) -> bool {
        self.is_deleted(sender) && (self.is_before_0_5() || !self.namespaces.contains_key(&sender.namespace))
    }

    /// Whether delayed messages were deleted with their account, and have yet to be removed.
    pub fn has_cancelled_delays(&self) -> bool {
        self.scheduled.values().any(|delayed| self.is_cancelled(delayed))
    }

    /// Whether the sender could send the message now. That its credential has expired does not count. A message whose sender was
    /// deleted needs no permission, unless it is a will.
    pub(in crate::rules) fn is_permitted(&self, delayed: &Delayed) -> bool {
        let sender = delayed.owner.as_ref().map(|owner| &self.accounts[owner]);
        if sender.is_some_and(|it| self.is_deleted(it) && !self.cancels_messages_of(it)) {
            return delayed.destination.is_some() || delayed.stored.message.sequence != Sequence(0);
        }
        if let Some((id, owner)) = delayed.exchange.zip(delayed.owner.as_ref()) {
            return self.exchanges.get(&id).is_some_and(|it| self.may_publish(&self.accounts[owner], &it.name, ""));
        }
        // A will has the permissions of its session.
        let message = &delayed.stored.message;
        let session =
            (delayed.destination.is_none() && message.sequence == Sequence(0)).then_some(message.from.as_str());
        if session.is_some() && matches!(&delayed.to, Address::Topic(topic) if is_reserved(topic)) {
            return false;
        }
        delayed.destination.is_some_and(|id| !self.destinations.contains_key(&id))
            || delayed
                .owner
                .as_ref()
                .is_none_or(|owner| self.meets_in(&self.accounts[owner], session, &to_send(&delayed.to)))
    }

    fn is_overdrawn(&self, will: &Delayed) -> bool {
        self.budget(will.namespace, None)
            .zip(will.owner.as_ref())
            .is_some_and(|(mut it, owner)| !it.claim_with_reserve(self, owner, 0))
    }

    /// Cancels the delayed messages of an account, and returns their number. A will that is scheduled while that is
    /// unfinished is cancelled too.
    pub(in crate::rules) fn cancel_all_of(&mut self, owner: &Owner) -> u64 {
        let count = self.scheduled.keys_where(|it| it.owner.as_ref() == Some(owner)).len() as u64;
        if count > 0 {
            self.cancelled_below.put(owner.clone(), self.entry.work.command);
        }
        self.sweep_delayed();
        count
    }

    /// Ends the cancelled messages, and resumes the suspended ones that are permitted again. Returns whether none is left.
    pub(in crate::rules) fn sweep_delayed(&mut self) -> bool {
        let own = &self.entry.work;
        let resumed = own.reports.resumed.iter().find(|it| (it.step, it.work) == (own.step, Work::DelayedSweep));
        let from = resumed.map(|it| it.position);
        let mut is_complete = true;
        let time = |due| match due {
            Deadline::Elapsed(time) => i128::from(time.0.min(i64::MAX as u64)),
            Deadline::Utc(instant) => (1 << 63) + i128::from(instant.0.min(i64::MAX as u64)),
        };
        let mut copies =
            Vec::from_iter(self.scheduled.iter().map(|(key, it)| (self.position_of(it, time(it.due)), *key)));
        copies.sort();
        for (position, key) in copies {
            let delayed = &self.scheduled[&key];
            let is_cancelled = self.is_cancelled(delayed);
            let resumes_at =
                delayed.was_due.filter(|_| !is_cancelled && delayed.due == NEVER && self.is_permitted(delayed));
            if Some(position) < from || !self.reaches(Work::DelayedSweep, 0, position) {
                is_complete &= !is_cancelled && resumes_at.is_none();
            } else if let Some(due) = resumes_at {
                self.scheduled[&key].due = due;
                self.scheduled[&key].was_due = None;
            } else if is_cancelled {
                self.unschedule_copy(key, Removal::Cancelled);
            }
        }
        if self.stop_of(Work::DelayedSweep, 0).is_none() {
            for (owner, id) in std::mem::take(&mut self.cancelled_below).iter() {
                let is_left = |it: &Delayed| it.owner.as_ref() == Some(owner) && it.stored.message.id < *id;
                self.require(!self.scheduled.values().any(is_left), "a sweep ends only after all cancelled messages");
            }
        }
        is_complete
    }

    /// Returns the inboxes and queues in which the copy has arrived.
    pub(in crate::rules) fn deliver(&mut self, key: u64) -> Vec<Id> {
        let mut delayed = self.scheduled.take(&key).expect("the copy is scheduled");
        let Some(route) = self.late_route(&delayed) else {
            let overdue_ms = delayed.was_due.get_or_insert(delayed.due).remaining_ms(self.now).unsigned_abs();
            let (least, most) = limits::POSTPONE_MS;
            delayed.due = Deadline::Elapsed(later(self.now.elapsed, overdue_ms.clamp(least, most)));
            self.scheduled.put(key, delayed);
            return Vec::new();
        };
        let cause = match delayed.is_waiting {
            true => Arrival::Released,
            false if delayed.redriven.is_some() => Arrival::Redriven,
            false if delayed.is_retry() => Arrival::Returned,
            false => Arrival::Due,
        };
        let Delayed { namespace, destination, mut stored, mut last_value, owner, redriven, exchange, .. } = delayed;
        if let Some((id, attempts)) = destination.zip(redriven) {
            self.append(id, Stored { attempts, entered_at: self.now.elapsed, ..stored }, cause);
            return vec![id];
        }
        if cause != Arrival::Returned {
            Arc::make_mut(&mut stored.message).visible_at = self.now.elapsed;
            self.restart_ages(&stored.message);
        }
        stored.entered_at = stored.message.visible_at;
        if let Some(id) = destination {
            self.append(id, stored, cause);
            return vec![id];
        }
        let has_last_value = last_value.is_some();
        if stored.message.sequence == Sequence(0) {
            self.emit(Event::WillPublished { namespace, message: stored.message.clone() });
            if self.wills.take(&stored.message.id).is_some_and(|it| it.last_value_at.is_some()) {
                last_value = None;
            }
        } else if let Some(id) = exchange {
            self.count_routed(namespace, &self.exchanges[&id].name.clone(), !route.has_matched);
        } else {
            self.mark_publish(namespace, &stored.message, None, last_value.is_some());
        }
        route.entered().for_each(|id| self.free_capacity(*id, Load::of(&stored.message)));
        if route.is_unroutable() && !has_last_value {
            self.count_unroutable(namespace);
        }
        let origin =
            exchange.map(|id| HeldRoute::Exchange(self.exchanges[&id].name.clone(), owner.clone().unwrap_or_default()));
        self.distribute(&stored, (&route, origin.unwrap_or_default()), cause);
        self.change_last_value(owner.unwrap_or_default(), &stored.message, last_value);
        self.issue_receipts();
        route.entered().copied().collect()
    }

    /// The route of a due publish. It is too late to reject that, so a subscriber that would reject it exceeds its own
    /// limits. If such a subscriber lacks the share, the publish has no route yet, unless it is a will.
    fn late_route(&self, Delayed { namespace, destination, stored, owner, exchange, .. }: &Delayed) -> Option<Route> {
        let load = Load::of(&stored.message);
        let (None, Some(sender)) = (destination, owner) else {
            return Some(Route::default());
        };
        let mut route = match exchange {
            Some(id) => {
                let matched = self.match_delayed(&self.exchanges[id].name, sender, &stored.message.content);
                self.route_to(*namespace, &stored.message, &matched, |_| Some(load))
            }
            None => self.fan_out(*namespace, &stored.message, |_| Some(load)),
        };
        // The publisher has its confirm, so the message exceeds a length limit that would refuse it.
        let refusing = route.skipped.extract_if(.., |id| exchange.is_some() && route.rejecting.contains(id));
        route.recipients.extend(refusing);
        let Some(mut budget) = self.budget(*namespace, None) else { return Some(route) };
        for id in route.recipients.clone() {
            // The first copy takes the place of the scheduled message.
            let has_share = budget.admits_move(self, sender, id, load.bytes)
                && (budget.claim_with_reserve(self, &self.destinations[&id].account, load.bytes)
                    || route.recipients.first() == Some(&id));
            match has_share {
                true => {}
                false if route.rejecting.contains(&id) && stored.message.sequence != Sequence(0) => return None,
                false => route.skip(id),
            }
        }
        Some(route)
    }

    /// The copies of a message have one age. If one was suspended, that counts from its arrival.
    fn restart_ages(&mut self, message: &Arc<Message>) {
        let is_copy = |it: &Stored| it.message.id == message.id && !it.is_moved;
        for (id, offset) in
            Vec::from_iter(self.pending().filter(|(.., it)| is_copy(it)).map(|(of, offset, _)| (of.id, offset)))
        {
            let copy = &mut self.destinations[&id].messages[&offset];
            copy.message = message.clone();
            copy.entered_at = message.visible_at;
        }
        for key in self.scheduled.keys_where(|it| is_copy(&it.stored)) {
            self.scheduled[&key].stored.message = message.clone();
        }
    }

    /// Ends the scheduled copies that satisfy `condition`, and returns their number.
    pub(in crate::rules) fn unschedule(&mut self, cause: Removal, condition: impl Fn(&Delayed) -> bool) -> u64 {
        let mut keys = self.scheduled.keys_where(condition);
        keys.sort_by_key(|key| self.scheduled[key].stored.message.id);
        keys.iter().for_each(|key| self.unschedule_copy(*key, cause));
        keys.len() as u64
    }

    /// Like [`Self::unschedule`], for the copies of one destination or topic. Also returns the first copy that is left.
    fn unschedule_some(&mut self, cause: Removal, mut keys: Vec<u64>) -> (u64, Option<(u64, Id)>) {
        keys.sort_by_key(|key| self.scheduled[key].stored.message.id);
        for (count, key) in (0..).zip(&keys) {
            let destination = self.scheduled[key].destination;
            let id = self.scheduled[key].stored.message.id;
            let log = destination.map_or(id.0, |it| self.log_of(it));
            if !self.reaches(Work::Cancellation, log, (0, id.0, 0)) {
                return (count, Some((log, id)));
            }
            self.unschedule_copy(*key, cause);
        }
        (keys.len() as u64, None)
    }

    fn covers(&self, cancellation: &Cancellation, delayed: &Delayed) -> bool {
        let Cancellation { namespace, to, log, exchange, ids } = cancellation;
        (delayed.namespace, &delayed.to, delayed.destination.map(|id| self.log_of(id))) == (*namespace, to, *log)
            && delayed.exchange == *exchange
            && ids.contains(&delayed.stored.message.id)
    }

    /// Ends the copies of a deleted destination or topic, and returns how many the entry has ended. None of the others
    /// is delivered.
    pub(in crate::rules) fn drop_scheduled(&mut self, of: Cancellation) -> u64 {
        let (count, left) =
            self.unschedule_some(Removal::Deleted, self.scheduled.keys_where(|it| self.covers(&of, it)));
        if let Some((log, next)) = left {
            let is_same = |it: &Cancellation| {
                (it.namespace, &it.to, it.log, it.exchange) == (of.namespace, &of.to, of.log, of.exchange)
            };
            self.unfinished.remove_where(|rest| matches!(rest, Rest::Cancellation(it) if is_same(it)));
            self.leave(
                Work::Cancellation,
                log,
                Some(Rest::Cancellation(Cancellation { ids: next..=*of.ids.end(), ..of })),
            );
        }
        count
    }

    pub(in crate::rules) fn unschedule_copy(&mut self, key: u64, cause: Removal) {
        let delayed = self.scheduled.take(&key).expect("the copy is scheduled");
        self.wills.take(&delayed.stored.message.id);
        if let Some(owner) = delayed.owner.as_ref().filter(|it| self.cancelled_below.contains_key(it))
            && !self.scheduled.values().any(|it| it.owner == delayed.owner)
        {
            self.cancelled_below.take(owner);
        }
        let count = |counters: &mut Counters| {
            counters.received += u64::from(!delayed.is_retry());
            cause.count_in(counters);
        };
        match delayed.destination.filter(|id| self.destinations.contains_key(id)) {
            Some(id) => {
                self.count(id, count);
                self.record_end(id, &Stored { is_late: true, ..delayed.stored.clone() }, cause);
            }
            None => count(&mut self.counters),
        }
        self.record_outcome(&delayed.stored, cause);
        self.emit(Event::Unscheduled { delayed, cause });
        self.issue_receipts();
    }

    pub(in crate::rules) fn cancel_scheduled(
        &mut self,
        namespace: NamespaceId,
        to: &Address,
        id: Option<Id>,
    ) -> Result<Outcome, ErrorCode> {
        let destination = match to {
            Address::Inbox(_) | Address::Queue(_) => Some(self.resolve(namespace, to)?.id),
            Address::Topic(_) | Address::Broadcast => None,
        };
        let keys = self.scheduled.keys_where(|it| {
            (it.namespace, &it.to, it.destination, it.exchange) == (namespace, to, destination, None)
                && id.is_none_or(|id| id == it.stored.message.id)
        });
        let (messages, left) = self.unschedule_some(Removal::Cancelled, keys);
        ensure(messages > 0 || id.is_none(), ErrorCode::NoSuchMessage)?;
        Ok(Outcome::Removed { messages, more: left.is_some(), as_of: None })
    }
}
