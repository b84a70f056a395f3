//! The dead letters of declared queues. Each is routed once, in order. A copy that its target cannot take is parked.

use restante_proto::queue::{DeadLetter, History};
use restante_proto::routing::headers::Envelope;
use restante_proto::routing::{Death, DeathReason, Rerouted, TOPIC_EXCHANGE};
use restante_proto::{Id, Name, Offset, Time, limits};

use crate::rules::amqp::lengths::Admission;
use crate::rules::amqp::matching::{Entry, Routed};
use crate::rules::amqp::parked::Passage;
use crate::rules::delivery::retries::shortened;
use crate::rules::destinations::capacity::Load;
use crate::state::{Rest, later};
use crate::{Destination, Handling, HeldRoute, Model, ParkedLetter, Removal, Stored, WaitingLetter, Work};

/// A dead letter goes to no queue that it has left since a consumer last rejected it, and nowhere once those are too many to
/// remember.
fn may_enter(route: &Rerouted, queue: &Name) -> bool {
    let since_reject = route.deaths.split(|death| death.reason == DeathReason::Rejected).next().unwrap_or_default();
    since_reject.len() < limits::DEATHS_MAX - 1 && since_reject.iter().all(|death| death.queue != *queue)
}

/// What happens to the copy of a dead letter for one target.
enum Copy {
    Entered(Load, Admission),
    Parked(Box<ParkedLetter>),
    Held,
    Skipped,
}

impl Destination {
    fn has_dead_letter_exchange(&self) -> bool {
        self.queue.amqp.as_ref().is_some_and(|declared| declared.rules.dead_letter_exchange.is_some())
    }

    /// Whether it routes or discards its dead letters, instead of moving them to a dead-letter queue.
    pub fn routes_dead_letters(&self) -> bool {
        self.has_dead_letter_exchange() || (self.queue.amqp.is_some() && self.retry().dead_letter_queue.is_none())
    }

    /// The route of one of its dead letters, if it still has an exchange for them. Its topic counts as the routing key
    /// by which it has arrived.
    fn route_of(&self, WaitingLetter { stored, reason }: &WaitingLetter) -> Option<Rerouted> {
        let rules = &self.queue.amqp.as_ref()?.rules;
        let (exchange, key, had_copies, earlier) =
            match (&stored.history.rerouted, Envelope::of(&stored.message.content)) {
                (Some(last), _) => {
                    (last.exchange.as_str(), last.routing_key.as_str(), last.has_copies, last.deaths.clone())
                }
                (None, sent) if let Some(topic) = &stored.message.topic => {
                    (sent.exchange.unwrap_or(TOPIC_EXCHANGE), topic.as_str(), true, Vec::new())
                }
                (None, Envelope { exchange: None, routing_key: None, .. }) => {
                    ("", self.name.as_str(), true, Vec::new())
                }
                (None, sent) => (sent.exchange.unwrap_or(""), sent.routing_key.unwrap_or(""), true, Vec::new()),
            };
        let [exchange, key] = [exchange, key].map(|text| shortened(text, 255).to_owned());
        let (mut deaths, others): (Vec<_>, Vec<_>) =
            earlier.into_iter().partition(|death| (&death.queue, death.reason) == (&self.name, *reason));
        match deaths.first_mut() {
            Some(repeated) => repeated.count += 1,
            None => deaths.push(Death {
                queue: self.name.clone(),
                reason: *reason,
                count: 1,
                at: stored.history.dead_letter.as_ref()?.at,
                exchange: exchange.clone(),
                routing_key: key.clone(),
                had_copies,
                is_first: others.is_empty(),
            }),
        }
        deaths.extend(others);
        if let Some(last) = deaths.get(limits::DEATHS_MAX) {
            deaths.remove(limits::DEATHS_MAX - usize::from(last.is_first));
        }
        Some(Rerouted {
            exchange: rules.dead_letter_exchange.clone()?,
            routing_key: rules.dead_letter_routing_key.clone().unwrap_or(key),
            has_copies: had_copies && rules.dead_letter_routing_key.is_none(),
            deaths,
            previous_exchange: exchange,
        })
    }
}

impl Model {
    /// The dead letters that a queue has yet to route, with their numbers.
    pub fn letters_of(&self, queue: Id) -> impl Iterator<Item = (u64, &WaitingLetter)> {
        let log = self.log_of(queue);
        self.dead_letters.range((log, 0)..=(log, u64::MAX)).map(|((_, number), letter)| (*number, letter))
    }

    fn first_letter(&self, queue: Id) -> Option<u64> {
        self.letters_of(queue).next().map(|(number, _)| number)
    }

    /// The dead letters that a queue has yet to route, and those that it has parked.
    pub fn held_letters(&self, queue: Id) -> impl Iterator<Item = &Stored> {
        let parked = self.parked_by(queue).map(|(_, it)| &it.stored);
        self.letters_of(queue).map(|(_, it)| &it.stored).chain(parked)
    }

    /// Number of [`Self::held_letters`].
    pub fn waiting_dead_letters(&self, queue: Id) -> u64 {
        self.held_letters(queue).count() as u64
    }

    /// Whether a queue has dead letters to route, or may have expired messages that are yet to become such.
    pub(super) fn has_dead_letters_left(&self, id: Id) -> bool {
        let of = &self.destinations[&id];
        self.parked_by(id).next().is_some()
            || of.has_dead_letter_exchange()
                && (self.first_letter(id).is_some()
                    || of.age_deadlines().iter().any(|(_, at)| *at <= self.now.elapsed)
                    || self.entry.work.reports.stopped.iter().any(|it| (it.step, it.work) == (0, Work::Expiry)))
    }

    /// Whether a queue's dead-letter exchange leads anywhere for a message that exceeds its delivery limit now.
    pub(in crate::rules) fn has_letter_target(&self, id: Id, stored: &Stored) -> bool {
        let of = &self.destinations[&id];
        let mut letter = WaitingLetter { stored: stored.clone(), reason: DeathReason::DeliveryLimit };
        let dead_letter = DeadLetter { origin: self.place(id).address, attempts: 0, error: None, at: self.now.utc };
        letter.stored.history.dead_letter = Some(dead_letter);
        let Some(route) = of.route_of(&letter) else { return false };
        let mut targets = self.match_letter(of.namespace, stored, &route).into_iter().flat_map(|it| it.queues);
        targets.any(|(target, policy)| policy.is_some() && may_enter(&route, &self.destinations[&target].name))
    }

    pub(in crate::rules) fn match_letter(
        &self,
        namespace: restante_proto::NamespaceId,
        stored: &Stored,
        route: &Rerouted,
    ) -> Option<super::matching::Matched> {
        let content = &stored.message.content;
        let mut keys = if route.has_copies { Envelope::of(content).copy_keys } else { Vec::new() };
        keys.insert(0, &route.routing_key);
        let sender = stored.message.origin.as_ref().map(|it| &it.sender);
        self.match_exchange(
            &route.exchange,
            Routed { namespace, entry: Entry::DeadLettered, keys: &keys, content, sender },
        )
    }

    /// A job that fails in a queue that routes its dead letters has failed permanently, whatever becomes of its copies.
    pub(in crate::rules) fn fail_by_routing(&mut self, id: Id, offset: Offset, reason: DeathReason) {
        let stored = self.remove(id, offset, Removal::DeadLettered);
        if let Some(task) = stored.message.counted_task() {
            self.destinations[&id].queue.stats_of(task).dead_lettered += 1;
        }
        let job = self.job_key(id, stored.message.id);
        self.nodes.get_mut(&job).into_iter().for_each(|node| node.is_dead_letter = false);
        if !self.destinations[&id].has_dead_letter_exchange() {
            self.count_unroutable(self.destinations[&id].namespace);
        }
        self.add_dead_letter(id, stored, reason);
        self.issue_receipts();
    }

    /// A dead letter loses its TTL, and starts over with its deliveries. Without an exchange it is discarded.
    pub(in crate::rules) fn add_dead_letter(&mut self, id: Id, dead: Stored, reason: DeathReason) {
        if !self.destinations[&id].has_dead_letter_exchange() {
            return;
        }
        let Stored { message, key, group, history, attempts, lacks_dependencies, .. } = dead;
        let dead_letter = Some(DeadLetter {
            origin: self.place(id).address,
            attempts: history.attempts,
            error: Some(history.last_error.unwrap_or_else(|| reason.name().into())),
            at: self.now.utc,
        });
        let history = History { dead_letter, rerouted: history.rerouted, ..History::default() };
        let stored =
            Stored { key, group, history, attempts, lacks_dependencies, is_moved: true, ..Stored::new(message) };
        let place = (self.log_of(id), self.destinations[&id].queue.next_letter);
        self.dead_letters.put(place, WaitingLetter { stored, reason });
        self.destinations[&id].queue.next_letter += 1;
        self.entry.to_review.insert(id);
    }

    /// Whether a queue's dead letters wait until a permission or the owners of their route change.
    fn is_rerouting_suspended(&self, of: &Destination) -> bool {
        of.has_dead_letter_exchange() && !self.may_route(of, &[])
    }

    /// When a queue next tries to route a dead letter.
    fn next_routing(&self, of: &Destination) -> Option<Time> {
        self.first_letter(of.id).filter(|_| !self.is_rerouting_suspended(of))?;
        of.queue.letter_blocked.map(|(_, until)| until).max(Some(self.now.elapsed))
    }

    /// When a queue next routes a dead letter, or takes one that is parked.
    pub(in crate::rules) fn next_rerouting(&self, of: &Destination) -> Option<Time> {
        self.next_routing(of).into_iter().chain(self.next_unparking(of.id)).min()
    }

    /// No dead letter that could move waits for more than a second, whatever has ended its wait.
    pub(in crate::rules) fn wake_for_letters(&mut self) {
        if self.dead_letters.is_empty() && self.parked_letters.is_empty() {
            return;
        }
        let soon = later(self.now.elapsed, limits::DEAD_LETTER_RETRY_MS.1);
        for id in self.destinations.keys_where(|it| it.queue.review_at.is_none_or(|at| at > soon)) {
            let of = &self.destinations[&id];
            self.destinations[&id].queue.review_at =
                self.next_rerouting(of).into_iter().chain(of.queue.review_at).min();
        }
    }

    pub(in crate::rules) fn reroute_due(&mut self) {
        let now = Some(self.now.elapsed);
        let is_due = |of: &Destination| self.entry.to_review.contains(&of.id) && self.next_rerouting(of) == now;
        for id in self.destinations.keys_where(is_due) {
            let routes = self.next_routing(&self.destinations[&id]) == now;
            self.unpark(id);
            if routes {
                self.reroute(id);
            }
        }
    }

    /// A dead letter that cannot be routed is tried again after as long as it has been blocked, within bounds.
    pub(in crate::rules) fn reroute(&mut self, id: Id) {
        while let Some(number) = self.first_letter(id)
            && !self.is_rerouting_suspended(&self.destinations[&id])
            && self.reaches_in(Work::Rerouting, id, number)
        {
            let now = self.now.elapsed;
            let place = (self.log_of(id), number);
            let (since, _) = self.destinations[&id].queue.letter_blocked.take().unwrap_or((now, now));
            let letter = self.dead_letters[&place].clone();
            let route = self.destinations[&id].route_of(&letter);
            let mut stored = letter.stored.clone();
            stored.history.rerouted = route.clone().map(Box::new);
            let Some(copies) = route.map_or(Some(Vec::new()), |it| self.admit_letter(id, &stored, &it)) else {
                let (least, _) = limits::DEAD_LETTER_RETRY_MS;
                let until = later(now, (now.0 - since.0).clamp(least, limits::DEAD_LETTER_BACKOFF_MS_MAX));
                self.destinations[&id].queue.letter_blocked = Some((since, until));
                return;
            };
            self.dead_letters.take(&place);
            // The default delivery limit discards nothing, even if the route has changed since the message left.
            let is_exhausted =
                letter.reason == DeathReason::DeliveryLimit && self.destinations[&id].has_default_limit();
            if is_exhausted && copies.iter().all(|(_, it)| matches!(it, Copy::Skipped)) {
                self.enter(id, letter.stored, Load::of(&stored.message), Admission::Accept);
            } else if copies.is_empty() {
                self.count_unroutable(self.destinations[&id].namespace);
            }
            let mut entering = Vec::new();
            for (target, copy) in copies {
                match copy {
                    Copy::Entered(load, admission) => entering.push((target, load, admission)),
                    Copy::Held => self.hold(target, stored.clone(), HeldRoute::DeadLetter),
                    Copy::Parked(parked) => self.parked_letters.put((place.0, self.log_of(target), number), *parked),
                    Copy::Skipped => self.skip(target, &stored.message),
                }
            }
            for (target, load, admission) in entering {
                self.enter(target, stored.clone(), load, admission);
            }
        }
    }

    /// Counts a dead letter at its exchange and decides on its copies, unless it must wait as a whole.
    fn admit_letter(&mut self, id: Id, stored: &Stored, route: &Rerouted) -> Option<Vec<(Id, Copy)>> {
        let origin = &self.destinations[&id];
        let namespace = origin.namespace;
        let cost = stored.message.cost();
        let Some(matched) = self.match_letter(namespace, stored, route) else { return Some(Vec::new()) };
        let is_named = route.exchange.is_empty();
        let mut budget = self.budget(namespace, None);
        let mut copies: Vec<(Id, Copy)> = Vec::new();
        for (&target, &policy) in &matched.queues {
            let to = &self.destinations[&target];
            let returns = route.deaths.iter().any(|death| death.queue == to.name);
            if !may_enter(route, &to.name) || (returns && stored.lacks_dependencies) {
                continue;
            }
            // The first copy takes the place of the dead letter.
            let is_first = copies.iter().all(|(_, it)| matches!(it, Copy::Skipped));
            let admits_move = budget.as_ref().is_none_or(|it| it.admits_move(self, &origin.account, target, cost));
            let mut claim =
                |owner| is_first || budget.as_mut().is_none_or(|it| it.claim_with_reserve(self, owner, cost));
            let letter = ParkedLetter { stored: stored.clone(), returns, is_named, routed_in: self.applied };
            let parked = copies.iter().filter(|(_, it)| matches!(it, Copy::Parked(_))).count() as u64;
            let is_copy = is_named && *to.name != *route.routing_key;
            let is_forbidden = is_named && !self.may_route(origin, &[target]);
            let has_own_key = origin.queue.amqp.iter().any(|it| it.rules.dead_letter_routing_key.is_some());
            let must_arrive = policy == Some(Handling::Wait) && !is_copy && (has_own_key || !is_forbidden);
            let copy = if policy.is_none() || (is_copy && is_forbidden) {
                Copy::Skipped
            } else if policy == Some(Handling::Hold) {
                if self.fits_offline(to, cost) && admits_move && claim(&to.account) {
                    Copy::Held
                } else {
                    Copy::Skipped
                }
            } else if self.lanes_of(id).iter().all(|(other, _)| *other != target)
                && let Passage::Open(load, admission) = self.passage(id, target, &letter)
                && admits_move
                && claim(&to.account)
            {
                Copy::Entered(load, admission)
            } else if (must_arrive || self.has_spare_quota(id, parked + 1, cost)) && claim(&origin.account) {
                Copy::Parked(Box::new(letter))
            } else {
                (!must_arrive).then_some(Copy::Skipped)?
            };
            copies.push((target, copy));
        }
        self.count_routed(namespace, &route.exchange, matched.queues.values().all(Option::is_none));
        Some(copies)
    }

    /// Discards the dead letters that a deleted queue could not route.
    pub(in crate::rules) fn discard_letters(&mut self, id: Id) {
        while let Some(number) = self.first_letter(id) {
            if !self.reaches_in(Work::DeletedLetters, id, number) {
                return self.leave(Work::DeletedLetters, self.log_of(id), Some(Rest::All));
            }
            self.dead_letters.take(&(self.log_of(id), number));
            self.count_deleted_letter();
        }
    }
}
