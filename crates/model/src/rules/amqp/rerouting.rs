//! The dead letters of declared queues. Each waits behind the earlier ones of its queue, until all of its targets take it.

use restante_proto::queue::{DeadLetter, History};
use restante_proto::routing::headers::Envelope;
use restante_proto::routing::{Death, DeathReason, Rerouted};
use restante_proto::{Id, Name, Offset, Time, limits};

use crate::rules::amqp::lengths::Admission;
use crate::rules::delivery::retries::shortened;
use crate::rules::destinations::capacity::Load;
use crate::state::{Rest, later};
use crate::{Arrival, Destination, Model, Removal, Stored, WaitingLetter, Work};

/// A dead letter goes to no queue that it has left since a consumer last rejected it, and nowhere once those are too many to
/// remember.
fn may_enter(route: &Rerouted, queue: &Name) -> bool {
    let since_reject = route.deaths.split(|death| death.reason == DeathReason::Rejected).next().unwrap_or_default();
    since_reject.len() < limits::DEATHS_MAX - 1 && since_reject.iter().all(|death| death.queue != *queue)
}

impl Destination {
    fn has_dead_letter_exchange(&self) -> bool {
        self.queue.amqp.as_ref().is_some_and(|declared| declared.rules.dead_letter_exchange.is_some())
    }

    /// Whether it routes or discards its dead letters, instead of moving them to a dead-letter queue.
    pub fn routes_dead_letters(&self) -> bool {
        self.has_dead_letter_exchange() || (self.queue.amqp.is_some() && self.retry().dead_letter_queue.is_none())
    }

    /// The route of one of its dead letters, if it still has an exchange for them.
    fn route_of(&self, WaitingLetter { stored, reason }: &WaitingLetter) -> Option<Rerouted> {
        let rules = &self.queue.amqp.as_ref()?.rules;
        let (exchange, key, had_copies, earlier) =
            match (&stored.history.rerouted, Envelope::of(&stored.message.content)) {
                (Some(last), _) => {
                    (last.exchange.as_str(), last.routing_key.as_str(), last.has_copies, last.deaths.clone())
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

    /// Number of dead letters that a queue has yet to route.
    pub fn waiting_dead_letters(&self, queue: Id) -> u64 {
        self.letters_of(queue).count() as u64
    }

    /// Whether a queue has dead letters to route, or may have expired messages that are yet to become such.
    pub(super) fn has_dead_letters_left(&self, id: Id) -> bool {
        let of = &self.destinations[&id];
        let expires_at = of.oldest().zip(of.queue.settings.ttl_ms).map(|((_, since), ttl_ms)| later(since, ttl_ms));
        of.has_dead_letter_exchange()
            && (self.first_letter(id).is_some()
                || expires_at.is_some_and(|at| at <= self.now.elapsed)
                || self.entry.work.reports.stopped.iter().any(|it| (it.step, it.work) == (0, Work::Expiry)))
    }

    /// A job that fails in a queue that routes its dead letters has failed permanently, whatever becomes of its copies.
    pub(in crate::rules) fn fail_by_routing(&mut self, id: Id, offset: Offset, reason: DeathReason) {
        let stored = self.remove(id, offset, Removal::DeadLettered);
        if let Some(task) = stored.message.counted_task() {
            self.destinations[&id].queue.stats_of(task).dead_lettered += 1;
        }
        let job = self.job_key(id, stored.message.id);
        self.nodes.get_mut(&job).into_iter().for_each(|node| node.is_dead_letter = false);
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

    /// When a queue next tries to route a dead letter.
    pub(in crate::rules) fn next_rerouting(&self, of: &Destination) -> Option<Time> {
        self.first_letter(of.id)?;
        of.queue.letter_blocked.map(|(_, until)| until).max(Some(self.now.elapsed))
    }

    pub(in crate::rules) fn reroute_due(&mut self) {
        let is_due = |of: &Destination| {
            self.entry.to_review.contains(&of.id) && self.next_rerouting(of) == Some(self.now.elapsed)
        };
        for id in self.destinations.keys_where(is_due) {
            self.reroute(id);
        }
    }

    /// A dead letter that cannot be routed is tried again after as long as it has been blocked, within bounds.
    pub(in crate::rules) fn reroute(&mut self, id: Id) {
        while let Some(number) = self.first_letter(id)
            && self.reaches_in(Work::Rerouting, id, number)
        {
            let now = self.now.elapsed;
            let place = (self.log_of(id), number);
            let (since, _) = self.destinations[&id].queue.letter_blocked.take().unwrap_or((now, now));
            let letter = self.dead_letters[&place].clone();
            let route = self.destinations[&id].route_of(&letter);
            let Some(targets) = route.as_ref().map_or(Some(Vec::new()), |it| self.admit_letter(id, &letter.stored, it))
            else {
                let (least, most) = limits::DEAD_LETTER_RETRY_MS;
                let until = later(now, (now.0 - since.0).clamp(least, most));
                self.destinations[&id].queue.letter_blocked = Some((since, until));
                return;
            };
            self.dead_letters.take(&place);
            let mut copy = Stored { entered_at: now, failed_in: self.applied, ..letter.stored };
            copy.history.rerouted = route.map(Box::new);
            for (target, admission) in targets {
                self.free_capacity(target, Load::of(&copy.message));
                self.append(target, copy.clone(), Arrival::Rerouted);
                if admission == Admission::DeadLetter {
                    self.refuse_last(target);
                }
            }
        }
    }

    /// Counts a dead letter at its exchange and returns its targets, unless it must wait.
    fn admit_letter(&mut self, id: Id, stored: &Stored, route: &Rerouted) -> Option<Vec<(Id, Admission)>> {
        let origin = &self.destinations[&id];
        let content = &stored.message.content;
        let load = Load::of(&stored.message);
        let mut keys = if route.has_copies { Envelope::of(content).copy_keys } else { Vec::new() };
        keys.insert(0, &route.routing_key);
        let Some(matched) = self.match_exchange(origin.namespace, &route.exchange, &keys, content) else {
            return Some(Vec::new());
        };
        self.may_route(origin.queue.amqp.as_ref()?, &route.exchange, &matched).then_some(())?;
        let mut budget = self.budget(origin.namespace, None);
        let mut targets = Vec::new();
        for to in matched.iter().map(|id| &self.destinations[id]).filter(|to| may_enter(route, &to.name)) {
            let is_at_quota = match route.deaths.iter().any(|death| death.queue == to.name) {
                true if stored.lacks_dependencies => continue,
                // Otherwise the dead letters of two queues in a loop could wait for each other.
                true => {
                    let pending = to.messages.values().fold(load, |sum, it| sum + Load::of(&it.message));
                    self.is_at_quota(to.id, load) && !pending.fits(self.limit(to.id))
                }
                false => self.is_at_quota(to.id, load),
            };
            let admission = self.admission_if(to.id, &stored.message, is_at_quota);
            let has_share = budget.as_mut().is_none_or(|budget| {
                budget.admits_move(self, &origin.account, to.id, load.bytes)
                    && (targets.is_empty() || budget.claim_with_reserve(self, &to.account, load.bytes))
            });
            if !has_share || matches!(admission, Admission::Refuse | Admission::Full) {
                return None;
            }
            targets.push((to.id, admission));
        }
        self.count_routed(origin.namespace, &route.exchange, matched.is_empty());
        Some(targets)
    }

    /// Discards the dead letters that a deleted queue could not route.
    pub(in crate::rules) fn discard_letters(&mut self, id: Id) {
        while let Some(number) = self.first_letter(id) {
            if !self.reaches_in(Work::DeletedLetters, id, number) {
                return self.leave(Work::DeletedLetters, self.log_of(id), Some(Rest::All));
            }
            self.dead_letters.take(&(self.log_of(id), number));
        }
    }
}
