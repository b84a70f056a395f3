//! Delayed messages. One that was accepted arrives when it is due, unless it is cancelled or its destination deleted.

use std::sync::Arc;

use restante_proto::operation::Outcome;
use restante_proto::query::Counters;
use restante_proto::sharing::Address;
use restante_proto::{ErrorCode, Id, NamespaceId, Sequence};

use crate::rules::capacity::Load;
use crate::state::ensure;
use crate::{Arrival, Delayed, Event, Model, Removal};

impl Model {
    /// The copies for which an inbox or a queue has reserved capacity.
    pub fn scheduled_for(&self, id: Id) -> impl Iterator<Item = &Delayed> {
        self.scheduled.values().filter(move |delayed| delayed.destination == Some(id))
    }

    /// Returns the copy's key in the schedule.
    pub(super) fn schedule(&mut self, delayed: Delayed) -> u64 {
        if let Some(id) = delayed.destination {
            self.charge(id, &delayed.stored.message);
        }
        let key = self.scheduled.last().map_or(0, |(last, _)| last + 1);
        self.scheduled.put(key, delayed.clone());
        self.emit(Event::Scheduled { delayed });
        key
    }

    /// Delivers by due time, and then in the order of acceptance.
    pub(super) fn deliver_due(&mut self) {
        let mut due = self.scheduled.keys_where(|delayed| delayed.due.is_due(self.now));
        due.sort_by_key(|key| (self.scheduled[key].due.remaining_ms(self.now), self.scheduled[key].stored.message.id));
        due.into_iter().for_each(|key| self.deliver(key));
    }

    pub(super) fn deliver(&mut self, key: u64) {
        let delayed = self.scheduled.take(&key).expect("the copy is scheduled");
        let cause = if delayed.is_retry() { Arrival::Returned } else { Arrival::Due };
        let Delayed { namespace, destination, mut stored, last_value, .. } = delayed;
        if cause == Arrival::Due {
            Arc::make_mut(&mut stored.message).visible_at = self.now.elapsed;
        }
        stored.entered_at = stored.message.visible_at;
        if let Some(id) = destination {
            self.append(id, stored, cause);
            return;
        }
        if stored.message.sequence == Sequence(0) {
            self.emit(Event::WillPublished { namespace, message: stored.message.clone() });
        }
        // It is too late to reject the publish, so a subscriber that would reject it exceeds its limit.
        let load = Load::of(&stored.message);
        let route = self.fan_out(namespace, stored.message.topic.as_deref(), |id| self.is_full(id, load));
        route.recipients.iter().for_each(|id| self.free_capacity(*id, load));
        self.distribute(&stored, &route, cause);
        self.change_last_value(namespace, &stored.message, last_value);
        self.issue_receipts();
    }

    /// Ends the scheduled copies that satisfy `condition`, and returns their number.
    pub(super) fn unschedule(&mut self, cause: Removal, condition: impl Fn(&Delayed) -> bool) -> u64 {
        let mut keys = self.scheduled.keys_where(condition);
        keys.sort_by_key(|key| self.scheduled[key].stored.message.id);
        for key in &keys {
            let delayed = self.scheduled.take(key).expect("the copy is scheduled");
            let count = |counters: &mut Counters| {
                counters.received += u64::from(!delayed.is_retry());
                cause.count_in(counters);
            };
            match delayed.destination.filter(|id| self.destinations.contains_key(id)) {
                Some(id) => self.count(id, count),
                None => count(&mut self.counters),
            }
            self.record_outcome(&delayed.stored, cause);
            self.emit(Event::Unscheduled { delayed, cause });
            self.issue_receipts();
        }
        keys.len() as u64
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
        let id = id.map(|id| self.id_base.strip(id));
        let messages = self.unschedule(Removal::Cancelled, |it| {
            it.namespace == namespace && it.to == *to && id.is_none_or(|id| id == it.stored.message.id)
        });
        ensure(messages > 0 || id.is_none(), ErrorCode::NoSuchMessage)?;
        Ok(Outcome::Removed { messages, more: false })
    }
}
