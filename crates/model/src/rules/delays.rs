//! Delayed messages. One that was accepted arrives when it is due, unless it is cancelled or its destination deleted.
//! It is suspended while its sender lacks the permission for it, or a subscriber that must get it lacks the share.

use std::sync::Arc;

use restante_proto::operation::Outcome;
use restante_proto::query::Counters;
use restante_proto::sharing::Address;
use restante_proto::{ErrorCode, Id, NamespaceId, Sequence, Timestamp, limits};

use crate::needs::to_send;
use crate::rules::capacity::Load;
use crate::rules::sends::Route;
use crate::state::{Deadline, Message, Owner, Stored, ensure, later};
use crate::{Arrival, Delayed, Event, Model, Removal};

/// The due time of a message whose sender lacks the permission for it.
const NEVER: Deadline = Deadline::Utc(Timestamp(u64::MAX));

impl Model {
    /// The copies for which an inbox or a queue has reserved capacity.
    pub fn scheduled_for(&self, id: Id) -> impl Iterator<Item = &Delayed> {
        self.scheduled.values().filter(move |delayed| delayed.destination == Some(id))
    }

    /// Returns the copy's key in the schedule.
    pub(super) fn schedule(&mut self, delayed: Delayed) -> u64 {
        let key = self.scheduled.last().map_or(0, |(last, _)| last + 1);
        self.scheduled.put(key, delayed.clone());
        if let (Some(id), Address::Queue(_)) = (delayed.destination, &delayed.to) {
            self.destinations[&id].queue.add_job(delayed.stored.message.id);
        }
        self.emit(Event::Scheduled { delayed });
        key
    }

    /// Delivers by due time, and then in the order of acceptance.
    pub(super) fn deliver_due(&mut self) {
        let mut due = self.scheduled.keys_where(|delayed| delayed.due.is_due(self.now));
        due.sort_by_key(|key| (self.scheduled[key].due.remaining_ms(self.now), self.scheduled[key].stored.message.id));
        for key in due {
            let delayed = &self.scheduled[&key];
            let is_will = delayed.destination.is_none() && delayed.stored.message.sequence == Sequence(0);
            if is_will && (!self.is_permitted(delayed) || self.is_overdrawn(delayed)) {
                self.unschedule_copy(key, Removal::Cancelled);
            } else if self.is_permitted(delayed) {
                self.deliver(key);
            } else {
                let delayed = &mut self.scheduled[&key];
                delayed.was_due.get_or_insert(std::mem::replace(&mut delayed.due, NEVER));
            }
        }
    }

    /// Whether the sender could send the message now. That its credential has expired does not count.
    fn is_permitted(&self, delayed: &Delayed) -> bool {
        delayed.owner.as_ref().is_none_or(|owner| self.meets(&self.accounts[owner], &to_send(&delayed.to)))
    }

    fn is_overdrawn(&self, will: &Delayed) -> bool {
        self.budget(will.namespace, None)
            .zip(will.owner.as_ref())
            .is_some_and(|(mut it, owner)| !it.claim_with_reserve(self, owner, 0))
    }

    /// Cancels the messages of deleted users and of `cancelling`, and resumes the suspended ones that are permitted
    /// again. Returns how many `cancelling` had.
    pub(super) fn sweep_delayed(&mut self, cancelling: Option<&Owner>) -> u64 {
        let (mut keys, mut count) = (self.scheduled.keys_where(|delayed| delayed.owner.is_some()), 0);
        keys.sort_by_key(|key| {
            let Delayed { due, stored, .. } = &self.scheduled[key];
            (matches!(due, Deadline::Utc(_)), due.remaining_ms(self.now), stored.message.id)
        });
        for key in keys {
            let (delayed, owner) = (&self.scheduled[&key], self.scheduled[&key].owner.as_ref());
            count += u64::from(owner == cancelling);
            if owner == cancelling || owner.is_some_and(|owner| self.is_deleted(&self.accounts[owner])) {
                self.unschedule_copy(key, Removal::Cancelled);
            } else if let Some(due) = delayed.was_due.filter(|_| delayed.due == NEVER && self.is_permitted(delayed)) {
                (self.scheduled[&key].due, self.scheduled[&key].was_due) = (due, None);
            }
        }
        count
    }

    pub(super) fn deliver(&mut self, key: u64) {
        let mut delayed = self.scheduled.take(&key).expect("the copy is scheduled");
        let Some(route) = self.late_route(&delayed) else {
            let overdue_ms = delayed.was_due.get_or_insert(delayed.due).remaining_ms(self.now).unsigned_abs();
            let (least, most) = limits::POSTPONE_MS;
            delayed.due = Deadline::Elapsed(later(self.now.elapsed, overdue_ms.clamp(least, most)));
            return self.scheduled.put(key, delayed);
        };
        let cause = if delayed.is_retry() { Arrival::Returned } else { Arrival::Due };
        let Delayed { namespace, destination, mut stored, last_value, owner, .. } = delayed;
        if cause == Arrival::Due {
            Arc::make_mut(&mut stored.message).visible_at = self.now.elapsed;
            self.restart_ages(&stored.message);
        }
        stored.entered_at = stored.message.visible_at;
        if let Some(id) = destination {
            self.append(id, stored, cause);
            return;
        }
        if stored.message.sequence == Sequence(0) {
            self.emit(Event::WillPublished { namespace, message: stored.message.clone() });
        }
        route.recipients.iter().for_each(|id| self.free_capacity(*id, Load::of(&stored.message)));
        self.distribute(&stored, &route, cause);
        self.change_last_value(owner.unwrap_or_default(), &stored.message, last_value);
        self.issue_receipts();
    }

    /// The route of a due publish. It is too late to reject that, so a subscriber that would reject it exceeds its own
    /// limits. If such a subscriber lacks the share, the publish has no route yet, unless it is a will.
    fn late_route(&self, Delayed { namespace, destination, stored, owner, .. }: &Delayed) -> Option<Route> {
        let (None, Some(sender), load) = (destination, owner, Load::of(&stored.message)) else {
            return Some(Route::default());
        };
        let mut route = self.fan_out(*namespace, &stored.message, |id| self.is_full(id, load));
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
            (copy.message, copy.entered_at) = (message.clone(), message.visible_at);
        }
        for key in self.scheduled.keys_where(|it| is_copy(&it.stored)) {
            self.scheduled[&key].stored.message = message.clone();
        }
    }

    /// Ends the scheduled copies that satisfy `condition`, and returns their number.
    pub(super) fn unschedule(&mut self, cause: Removal, condition: impl Fn(&Delayed) -> bool) -> u64 {
        let mut keys = self.scheduled.keys_where(condition);
        keys.sort_by_key(|key| self.scheduled[key].stored.message.id);
        keys.iter().for_each(|key| self.unschedule_copy(*key, cause));
        keys.len() as u64
    }

    fn unschedule_copy(&mut self, key: u64, cause: Removal) {
        let delayed = self.scheduled.take(&key).expect("the copy is scheduled");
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

    pub(super) fn cancel_scheduled(
        &mut self,
        namespace: NamespaceId,
        to: &Address,
        id: Option<Id>,
    ) -> Result<Outcome, ErrorCode> {
        if let Address::Inbox(_) | Address::Queue(_) = to {
            self.resolve(namespace, to)?;
        }
        let messages = self.unschedule(Removal::Cancelled, |it| {
            it.namespace == namespace && it.to == *to && id.is_none_or(|id| id == it.stored.message.id)
        });
        ensure(messages > 0 || id.is_none(), ErrorCode::NoSuchMessage)?;
        Ok(Outcome::Removed { messages, more: false })
    }
}
