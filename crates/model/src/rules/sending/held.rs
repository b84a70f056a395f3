//! The copies that are held while the owners of their routes are disabled or expired.
//!
//! A state machine reports each pass over the held copies of a destination. It may start one at any time, but must start one as soon
//! as a copy can be delivered.

use restante_proto::Id;
use restante_proto::messaging::session::is_hidden;
use restante_proto::request::query::Counters;

use crate::rules::amqp::lengths::Admission;
use crate::rules::destinations::capacity::Load;
use crate::state::Rest;
use crate::{Arrival, Destination, Event, Handling, HeldCopy, HeldRoute, Model, Removal, Role, Stored, Work, covers};

impl Model {
    /// The copies that are held for an inbox or a queue, with their running numbers.
    pub fn held_for(&self, id: Id) -> impl Iterator<Item = (u64, &HeldCopy)> {
        let log = self.log_of(id);
        self.held_copies.range((log, 0)..=(log, u64::MAX)).map(|((_, number), copy)| (*number, copy))
    }

    /// What those count against storage quotas, and against the quota of offline sessions.
    pub(crate) fn held_bytes(&self, id: Id) -> u64 {
        self.held_for(id).map(|(_, it)| it.stored.message.cost() + it.stored.history_bytes()).sum()
    }

    /// Whether a pass is unfinished, so that new copies must line up behind the held ones.
    pub(super) fn is_releasing(&self, id: Id) -> bool {
        self.unfinished.contains_key(&(Work::HeldCopies, self.log_of(id)))
    }

    pub(in crate::rules) fn hold(&mut self, id: Id, stored: Stored, route: HeldRoute) {
        let number = if self.held_for(id).next().is_some() { self.destinations[&id].next_held } else { 0 };
        self.destinations[&id].next_held = number + 1;
        self.emit(Event::Held { place: self.place(id), message: stored.message.clone() });
        self.held_copies.put((self.log_of(id), number), HeldCopy { stored, route, is_purged: false });
    }

    /// Makes the passes that the state machine starts in the current step.
    pub(in crate::rules) fn review_holders(&mut self) {
        let own = &self.entry.work;
        let started = own.reports.resumed.iter().filter(|it| (it.step, it.work) == (own.step, Work::HeldCopies));
        for id in Vec::from_iter(started.map(|it| self.id_base.apply(Id(it.log)))) {
            self.require(
                self.destinations.contains_key(&id),
                "only the copies of an existing destination are released",
            );
            self.release_held(id, 0);
        }
    }

    /// Delivers or ends the held copies of a destination from this running number on, unless they must stay.
    pub(in crate::rules) fn release_held(&mut self, id: Id, from: u64) {
        let log = self.log_of(id);
        self.leave(Work::HeldCopies, log, None);
        for number in Vec::from_iter(self.held_for(id).map(|(number, _)| number).filter(|it| *it >= from)) {
            if !self.reaches_in(Work::HeldCopies, id, number) {
                return self.leave(Work::HeldCopies, log, Some(Rest::From(number)));
            }
            let copy = self.held_copies[&(log, number)].clone();
            let has_expired = copy.stored.expires().is_some_and(|at| at.is_due(self.expiry_stamp()));
            let handling = self.route_held(id, &copy);
            if !copy.is_purged && !has_expired && handling == Some(Handling::Hold) {
                continue;
            }
            self.held_copies.take(&(log, number));
            let HeldCopy { stored, route, is_purged } = copy;
            let load = Load::of(&stored.message);
            match (handling, route) {
                _ if is_purged => self.end_held(id, &stored, Removal::Purged),
                _ if has_expired => self.end_held(id, &stored, Removal::Expired),
                (None, _) => {
                    self.skip(id, &stored.message);
                    self.record_outcome(&stored, Removal::Dropped);
                }
                (Some(_), HeldRoute::DeadLetter) => self.enter(id, stored, load, Admission::Accept),
                (Some(_), _) => {
                    // Its receipt stays outstanding while room is made for it.
                    self.held_copies
                        .put((log, number), HeldCopy { stored: stored.clone(), route: HeldRoute::Released, is_purged });
                    self.free_capacity(id, load);
                    self.held_copies.take(&(log, number));
                    let entered_at = stored.entered_at;
                    let is_last = self.held_for(id).next().is_none();
                    let offset = match is_last {
                        true => self.append_routed(id, stored, Arrival::Resumed),
                        false => self.append(id, stored, Arrival::Resumed),
                    };
                    if let Some((up_to, ..)) =
                        self.destinations[&id].queue.spared.as_mut().filter(|(.., at)| entered_at <= *at)
                    {
                        *up_to = offset;
                    }
                }
            }
            self.issue_receipts();
        }
    }

    fn end_held(&mut self, id: Id, stored: &Stored, cause: Removal) {
        let count = |counters: &mut Counters| {
            counters.received += 1;
            cause.count_in(counters);
        };
        if self.destinations.contains_key(&id) {
            self.count(id, count)
        } else {
            count(&mut self.counters)
        }
        self.record_outcome(stored, cause);
    }

    /// What the routes to a destination now do with a copy that is held for it, or `None` if none has the permission.
    fn route_held(&self, id: Id, HeldCopy { stored, route, .. }: &HeldCopy) -> Option<Handling> {
        let Some(of) = self.destinations.get(&id) else { return Some(Handling::Hold) };
        let message = &stored.message;
        let matched = match route {
            HeldRoute::Released => return Some(Handling::Skip),
            HeldRoute::Topic => message.topic.as_ref().map(|it| self.match_topic(of.namespace, it, &message.content)),
            HeldRoute::Exchange(name, sender) => Some(self.match_delayed(name, sender, &message.content)),
            HeldRoute::DeadLetter => self.match_letter(of.namespace, stored, stored.history.rerouted.as_ref()?),
        };
        let bound = matched.and_then(|it| *it.queues.get(&id)?);
        let topics = message.topic.iter().filter(|_| !matches!(route, HeldRoute::DeadLetter));
        let subscribed = topics.flat_map(|topic| {
            let all = of.subscriptions.iter();
            let matching = all.filter(move |((filter, _), it)| {
                covers(filter, topic) && !(it.is_of_session && is_hidden(topic, filter))
            });
            matching.filter_map(move |(_, it)| self.policy(it, of, topic))
        });
        subscribed.chain(bound).min()
    }

    /// Discards the copies that were held for a deleted destination.
    pub(in crate::rules) fn discard_held(&mut self, id: Id) {
        let log = self.log_of(id);
        self.leave(Work::HeldCopies, log, None);
        for number in Vec::from_iter(self.held_for(id).map(|(number, _)| number)) {
            if !self.reaches_in(Work::DeletedHeldCopies, id, number) {
                return self.leave(Work::DeletedHeldCopies, log, Some(Rest::All));
            }
            let copy = self.held_copies.take(&(log, number)).expect("the copy is held");
            self.end_held(id, &copy.stored, Removal::Deleted);
            self.issue_receipts();
        }
    }

    /// Checks that no copy stays held although it could be delivered. Where exchanges have alternates, a change to any binding can open
    /// a path, and that need not be noticed.
    pub(in crate::rules) fn check_held(&mut self) {
        let has_alternates = self.exchanges.values().any(|it| it.declaration.alternate.is_some());
        let is_late = |((log, _), copy): (&(u64, u64), &HeldCopy)| {
            let id = self.id_base.apply(Id(*log));
            let is_exempt = |of: &Destination| {
                of.role == Role::Queue
                    && (has_alternates || self.namespaces.get(&of.namespace).is_some_and(|it| !it.policies.is_empty()))
            };
            !self.is_releasing(id)
                && self.destinations.get(&id).is_some_and(|of| !is_exempt(of))
                && (copy.is_purged || self.route_held(id, copy).is_some_and(|it| it != Handling::Hold))
        };
        let is_prompt = !self.held_copies.iter().any(is_late);
        self.require(is_prompt, crate::rules::kept::RELEASED);
    }
}
