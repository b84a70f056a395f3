//! How destinations are created and deleted, and how messages enter and leave them.

use restante_proto::request::operation::Outcome;
use restante_proto::request::query::Counters;
use restante_proto::routing::BindingTarget;
use restante_proto::routing::DeathReason;
use restante_proto::{Id, Name, Offset};

use crate::rules::jobs::dependencies::WHOLE_QUEUE;
use crate::state::{Cancellation, Owner, Rest};
use crate::{Arrival, Destination, Event, Model, Removal, Role, Slot, Stored, Work};

impl Removal {
    pub(in crate::rules) fn count_in(self, counters: &mut Counters) {
        match self {
            Self::Acked => counters.acked += 1,
            Self::Expired => counters.expired += 1,
            Self::Dropped => counters.dropped += 1,
            Self::DeadLettered => counters.dead_lettered += 1,
            Self::Redriven => counters.redriven += 1,
            Self::Purged | Self::Deleted => counters.purged += 1,
            Self::Cancelled => counters.cancelled += 1,
            Self::Replaced => counters.replaced += 1,
            Self::Forwarded => counters.forwarded += 1,
            Self::Nacked => {}
        }
    }
}

impl Destination {
    pub(crate) fn new(id: Id, account: Owner, role: Role, name: Name) -> Self {
        let messages = Default::default();
        let end = Default::default();
        let counters = Default::default();
        let subscriptions = Default::default();
        let age_check = Default::default();
        let purge = Default::default();
        let inbox = Default::default();
        let queue = Default::default();
        let topic = Default::default();
        Self {
            id,
            namespace: account.namespace,
            account,
            routed_by: None,
            route_co_owners: Vec::new(),
            route_editors: Vec::new(),
            role,
            name,
            messages,
            end,
            counters,
            subscriptions,
            age_check,
            purge,
            inbox,
            queue,
            topic,
            bridge: None,
            missed: 0,
            next_held: 0,
        }
    }
}

impl Model {
    pub(in crate::rules) fn create(&mut self, id: Id, account: Owner, role: Role, name: Name) -> &mut Destination {
        self.destinations.put(id, Destination::new(id, account, role, name));
        self.emit(Event::Created { place: self.place(id) });
        self.entry.created_queues.extend((role == Role::Queue).then_some(id));
        &mut self.destinations[&id]
    }

    /// Deletes a destination with its subscriptions and its pending and delayed messages.
    pub(in crate::rules) fn delete(&mut self, id: Id) {
        self.reroute(id);
        self.discard_letters(id);
        let deleted = self.destinations[&id].clone();
        self.emit(Event::Deleted { place: deleted.place() });
        for (offset, stored) in deleted.messages.iter() {
            // The copy of a topic has no part in a receipt.
            let is_claimed = stored.is_claimed || deleted.role == Role::Topic;
            self.remains.put((self.log_of(id), *offset), Stored { is_claimed, ..stored.clone() });
            self.remove(id, *offset, Removal::Deleted);
        }
        self.destinations.take(&id);
        self.discard_parked(id);
        self.discard_all_cancelled(id);
        self.discard_held(id);
        if deleted.role == Role::Queue {
            self.orphan_bindings_to(
                deleted.namespace,
                &BindingTarget::Queue(deleted.name.clone()),
                self.id_base.strip(id),
            );
        }
        if self.nodes_in(id).count() > 0 {
            self.mark(self.job_key(id, WHOLE_QUEUE));
        }
        self.delete_keys(id);
        self.emit(match deleted.is_inbox() {
            true => Event::Fenced { place: deleted.place(), epoch: deleted.inbox.epoch, by: None },
            false => Event::Woken { place: deleted.place() },
        });
        self.release_remains(id);
        let to = deleted.place().address;
        let log = Some(self.log_of(id));
        self.drop_scheduled(Cancellation {
            namespace: deleted.namespace,
            to,
            log,
            exchange: None,
            ids: Id(0)..=Id(u64::MAX),
        });
    }

    /// Counts the messages of a deleted destination in their receipts.
    pub(in crate::rules) fn release_remains(&mut self, id: Id) {
        let log = self.log_of(id);
        for (key, stored) in self.remains.clone().iter().filter(|((of, _), _)| *of == log) {
            if self.reaches_in(Work::Release, id, key.1.0) {
                self.remains.take(key);
                self.lose_dead_letter(stored);
                self.record_outcome(stored, Removal::Deleted);
            }
        }
        self.issue_receipts();
        let rest = self.stop_of(Work::Release, log).map(|_| Rest::All);
        self.leave(Work::Release, log, rest);
    }

    /// Changes the counters of a destination, and those of the cluster if it is a client or a queue.
    pub(in crate::rules) fn count(&mut self, id: Id, change: impl Fn(&mut Counters)) {
        let destination = &mut self.destinations[&id];
        change(&mut destination.counters);
        if matches!(destination.role, Role::Client | Role::Queue) {
            change(&mut self.counters);
        }
    }

    /// Counts a publish or a dead letter that has no target.
    pub(in crate::rules) fn count_unroutable(&mut self, namespace: restante_proto::NamespaceId) {
        self.counters.received += 1;
        self.counters.unroutable += 1;
        self.namespaces.get_mut(&namespace).into_iter().for_each(|it| it.unroutable += 1);
    }

    /// Counts a dead letter that is discarded with its queue.
    pub(in crate::rules) fn count_deleted_letter(&mut self) {
        self.counters.received += 1;
        Removal::Deleted.count_in(&mut self.counters);
    }

    /// Gives a copy the next offset of a destination, whatever its limits.
    pub(in crate::rules) fn append(&mut self, id: Id, mut stored: Stored, cause: Arrival) -> Offset {
        self.count(id, |counters| counters.received += u64::from(cause != Arrival::Returned));

        let destination = &mut self.destinations[&id];
        if destination.is_inbox() {
            stored.key = None;
            stored.group = 0;
        } else {
            self.entry.to_review.insert(id);
        }
        if destination.role == Role::Queue {
            stored.is_late = stored.message.id <= destination.queue.newest;
            destination.queue.newest = destination.queue.newest.max(stored.message.id);
            destination.queue.add_job(stored.message.id);
        }
        destination.classify(&mut stored);
        destination.end.0 += 1;
        let place = destination.place();
        let offset = destination.end;
        destination.messages.put(offset, stored.clone());
        self.take_slot(id, offset);
        let destination = &self.destinations[&id];
        let is_compacted = destination.topic.retention.last_per_key && stored.key.is_some();
        let previous = destination
            .messages
            .range(..offset)
            .rev()
            .take_while(|_| is_compacted)
            .find(|(_, it)| it.key == stored.key);
        let replaced = previous.map(|(offset, _)| *offset);
        self.emit(Event::Stored { place, offset, stored, cause });
        if let Some(replaced) = replaced {
            self.remove(id, replaced, Removal::Replaced);
        }
        offset
    }

    /// Removes a pending message. Call [`Self::issue_receipts`] afterwards.
    pub(in crate::rules) fn remove(&mut self, id: Id, offset: Offset, cause: Removal) -> Stored {
        self.count(id, |counters| cause.count_in(counters));
        let destination = &mut self.destinations[&id];
        let stored = destination.messages.take(&offset).expect("the message is pending");
        let first_of_key =
            stored.key.as_ref().and_then(|_| destination.messages.iter().find(|(_, it)| it.key == stored.key));
        let role = destination.role;
        let unblocked = first_of_key.map(|(next, _)| *next).filter(|next| *next > offset);
        self.check_ending(id, &stored, cause);
        self.keep_gap(id, &stored, cause);
        if role == Role::Queue && cause != Removal::Deleted {
            if stored.slot == Slot::Held {
                self.pass_slot(id, stored.group);
            }
            unblocked.into_iter().for_each(|next| self.make_ready(id, next));
            // Other messages may have been held back for a ready suspect.
            self.entry.to_review.extend((stored.is_eligible() && stored.history.is_suspect).then_some(id));
        }
        if role != Role::Topic && !matches!(cause, Removal::Deleted | Removal::Nacked) {
            self.record_outcome(&stored, cause);
            self.record_end(id, &stored, cause);
            self.lose_dead_letter(&stored);
        }
        self.emit(Event::Removed { place: self.place(id), offset, stored: stored.clone(), cause });
        if cause == Removal::Expired && !self.awaits_purge(id, offset) {
            self.add_dead_letter(id, stored.clone(), DeathReason::Expired);
        }
        stored
    }

    /// Removes a message that an inbox's consumer may already have received.
    pub(in crate::rules) fn withdraw(&mut self, id: Id, offset: Offset, cause: Removal) {
        self.remove(id, offset, cause);
        if self.destinations[&id].is_inbox() {
            self.refill(id);
            self.emit(Event::Withdrawn { place: self.place(id), offset, cause });
        }
        self.issue_receipts();
    }

    /// Removes the oldest message. The readers of a topic that have not passed it learn that they missed it.
    pub(super) fn trim(&mut self, id: Id, offset: Offset, cause: Removal) {
        self.remove(id, offset, cause);
        if self.destinations[&id].role == Role::Topic {
            self.destinations[&id].topic.trimmed = offset;
        }
    }

    /// Removes all messages that are not leased or scheduled, and the cancelled jobs that a queue keeps.
    pub(in crate::rules) fn purge(&mut self, id: Id) -> Outcome {
        let log = self.log_of(id);
        self.held_copies.rewrite(|(of, _), held| held.is_purged |= *of == log);
        let held = self.held_for(id).count();
        let of = &mut self.destinations[&id];
        let messages = (of.messages.values().filter(|stored| !stored.is_leased()).count() + held) as u64;
        of.purge = Some(Offset(0)..=of.end);
        of.queue.cancelled_purged_up_to = of.queue.last_cancelled;
        self.enforce_limits(id);
        self.entry.to_review.insert(id);
        Outcome::Removed { messages, more: false, as_of: None }
    }

    /// Returns whether no purge is left.
    pub(super) fn continue_purge(&mut self, id: Id) -> bool {
        let Some(offsets) = self.destinations[&id].purge.clone() else { return true };
        let window_end = self.destinations[&id].window_end();
        for offset in self.destinations[&id].messages.keys_where(|stored| !stored.is_leased()) {
            if offsets.contains(&offset) && self.reaches_in(Work::Purge, id, offset.0) {
                self.trim(id, offset, Removal::Purged);
                if offset <= window_end {
                    self.emit(Event::Withdrawn { place: self.place(id), offset, cause: Removal::Purged });
                }
            }
        }
        let stop = self.stop_of(Work::Purge, self.log_of(id));
        self.destinations[&id].purge = stop.map(|(_, from, _)| Offset(from)..=*offsets.end());
        if self.destinations[&id].is_inbox() {
            self.report_floor(id);
        }
        stop.is_none()
    }

    /// Whether an unfinished purge covers a message, which then moves to no other destination.
    pub(in crate::rules) fn awaits_purge(&self, id: Id, offset: Offset) -> bool {
        self.destinations[&id].purge.as_ref().is_some_and(|offsets| offsets.contains(&offset))
    }
}
