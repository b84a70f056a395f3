//! Routes the dead letters of declared queues through their exchanges.
//!
//! This is a step of its own near the end of an entry, so a death never recurses into another queue. A dead letter reaches
//! all of its targets at once, or waits.

use std::io;

use restante_proto::limits::{DEAD_LETTER_RETRY_MS, DEATHS_MAX};
use restante_proto::routing::headers::Envelope;
use restante_proto::routing::{Death, DeathReason, Rerouted};
use restante_proto::{Id, Name, Offset, Time, Timestamp};

use super::append::Arrival;
use super::work::Logs;
use crate::catalog::amqp::declared::Blocked;
use crate::catalog::amqp::lengths::Admission;
use crate::catalog::destination::{Destination, counted_bytes};
use crate::entry::budget::Task;
use crate::entry::context::EffectSink;
use crate::entry::work::{Work, WorkBudget};
use crate::index::annotations::Annotation;
use crate::index::letters::WaitingLetter;
use crate::index::log::Located;
use crate::index::reason::ReleaseReason;
use crate::index::store::inconsistent;

/// The bytes of a dead letter's history that one unit of work copies.
const HISTORY_BYTES_PER_UNIT: u64 = 128;

/// The route by which a message that has never died has arrived in `queue`.
fn first_route(envelope: &Envelope<'_>, queue: &Name) -> Rerouted {
    let default_key = if envelope.exchange.is_some() { "" } else { queue.as_str() };
    // Other protocols can set these headers to any text.
    let short = |text: &str| text[..text.floor_char_boundary(u8::MAX.into())].to_owned();
    Rerouted {
        exchange: short(envelope.exchange.unwrap_or_default()),
        routing_key: short(envelope.routing_key.unwrap_or(default_key)),
        has_copies: true,
        deaths: Vec::new(),
        previous_exchange: String::new(),
    }
}

/// Records a death in `queue`, and turns the route to that queue's dead-letter exchange.
fn add_death(route: &mut Rerouted, queue: &Destination, reason: DeathReason, at: Timestamp) {
    let mut death = match route.deaths.iter().position(|it| it.queue == queue.name && it.reason == reason) {
        Some(position) => route.deaths.remove(position),
        None => Death {
            queue: queue.name.clone(),
            reason,
            count: 0,
            at,
            exchange: route.exchange.clone(),
            routing_key: route.routing_key.clone(),
            had_copies: route.has_copies,
            is_first: route.deaths.is_empty(),
        },
    };
    death.count = death.count.saturating_add(1);
    if route.deaths.len() >= DEATHS_MAX
        && let Some(oldest) = route.deaths.iter().rposition(|it| !it.is_first)
    {
        route.deaths.remove(oldest);
    }
    route.deaths.insert(0, death);
    let exchange = queue.dead_letter_exchange().unwrap_or_default().to_owned();
    route.previous_exchange = std::mem::replace(&mut route.exchange, exchange);
    if let Some(key) = queue.declared().and_then(|it| it.rules.dead_letter_routing_key.clone()) {
        route.routing_key = key;
        route.has_copies = false;
    }
}

/// Whether a message would return to `target` without a consumer having rejected it since it was there. A path that is too
/// long to be remembered counts as such a cycle.
fn is_cycle(deaths: &[Death], target: &Name) -> bool {
    let mut unattended = deaths.iter().take_while(|death| death.reason != DeathReason::Rejected).enumerate();
    unattended.any(|(position, death)| death.queue == *target || position + 2 >= DEATHS_MAX)
}

impl Logs<'_> {
    /// Removes a failed job from a queue that [routes](Destination::routes_dead_letters) its dead letters.
    pub(super) fn fail_by_routing(
        &mut self,
        key: u32,
        job: &Located,
        reason: DeathReason,
        emit: EffectSink<'_>,
    ) -> io::Result<()> {
        if let Some(task) = self.index.task_of(job)? {
            let stats = self.task_stats(key, &task)?;
            stats.dead_lettered = stats.dead_lettered.saturating_add(1);
        }
        self.hold_letters(key, job, reason)?;
        self.remove_first(key, job.first, job.first, Some(ReleaseReason::DeadLettered))?;
        // It may get any number of copies, so its dependents cannot wait for one to be redriven.
        let Id(id) = job.span.first_message();
        for (job, _) in self.nodes_among(key, id..id + 1)? {
            self.change_node(job, |node| node.is_dead_letter = false)?;
        }
        self.issue_due_receipts(emit);
        Ok(())
    }

    /// Removes the message at `offset`, which is not leased, because of its queue's length limit.
    pub(super) fn drop_for_length(&mut self, key: u32, offset: u64) -> io::Result<()> {
        let message = self.unready(key, self.message_at(key, offset)?)?;
        self.hold_letters(key, &message, DeathReason::MaxLength)?;
        self.remove_first(key, offset, offset, Some(ReleaseReason::Dropped)).map(drop)
    }

    /// Dead-letters the message that was just appended after [`Admission::DeadLetter`].
    pub(crate) fn refuse_last(&mut self, key: u32) -> io::Result<()> {
        self.drop_for_length(key, self.catalog.destinations.get(key).inbox.end())
    }

    /// Whether the queue at `key` has dead letters to route, or may have expired messages that are yet to become such.
    pub(crate) fn has_dead_letters_left(&mut self, key: u32) -> io::Result<bool> {
        Ok(self.catalog.destinations.get(key).dead_letter_exchange().is_some()
            && (self.letters_due(key).is_some()
                || self.has_stopped_timers(Work::Expiry)
                || self.exceeds_max_age(key)?))
    }

    /// When the queue at `key` next tries to route a dead letter.
    pub(super) fn letters_due(&self, key: u32) -> Option<Time> {
        let declared = self.catalog.destinations.get(key).declared().filter(|it| it.waiting_dead_letters > 0)?;
        Some(declared.blocked.map_or(Time(0), |blocked| blocked.until).max(self.catalog.time))
    }

    /// Routes the dead letters of the queues that are about to be reviewed. Each gets an equal part of the budget.
    pub(super) fn route_due_letters(&mut self, emit: EffectSink<'_>) -> io::Result<()> {
        if self.index.jobs.letters.len() == 0 || self.catalog.paused_at.is_some() {
            return Ok(());
        }
        let reviewed = self.to_review.iter().filter_map(|log| self.catalog.owner_of(*log));
        let due = Vec::from_iter(reviewed.filter(|key| self.letters_due(*key) == Some(self.catalog.time)));
        for (key, queues) in due.iter().zip((1..=due.len() as u64).rev()) {
            let units = self.budget.units_left(self.turn(Task::Reroute, *key));
            self.route_letters(*key, units - units.div_ceil(queues), emit)?;
        }
        Ok(())
    }

    /// Routes the dead letters of the queue at `key`, until one must wait or only `spared` units of the budget are left.
    pub(super) fn route_letters(&mut self, key: u32, spared: u64, emit: EffectSink<'_>) -> io::Result<()> {
        let turn = self.turn(Task::Reroute, key);
        let now = self.catalog.time;
        while let Some(number) = self.catalog.destinations.get(key).declared().and_then(|it| it.letters().next()) {
            if self.budget.units_left(turn) <= spared {
                self.report_stop_in(Work::Rerouting, key, number);
                break;
            }
            self.budget.spend(turn, 1);
            if !self.route_letter(key, number, emit)? {
                let blocked = &mut self.rule_state(key)?.blocked;
                let since = blocked.map_or(now, |blocked| blocked.since);
                let wait_ms = now.0.saturating_sub(since.0).clamp(DEAD_LETTER_RETRY_MS.0, DEAD_LETTER_RETRY_MS.1);
                *blocked = Some(Blocked { since, until: Time(now.0.saturating_add(wait_ms)) });
                break;
            }
        }
        Ok(())
    }

    /// Routes or discards a dead letter, by its queue's current rules. Returns `false` if it must wait.
    fn route_letter(&mut self, key: u32, number: u64, emit: EffectSink<'_>) -> io::Result<bool> {
        let turn = self.turn(Task::Reroute, key);
        let queue = self.catalog.destinations.get(key);
        let log = queue.log_id();
        let namespace = queue.namespace;
        if queue.dead_letter_exchange().is_none() {
            return self.release_letter(log, number).map(|()| true);
        }
        let letter = self.index.jobs.letters.get([log.0, number])?;
        let WaitingLetter { span, labels, reason, mut annotation } =
            letter.ok_or_else(|| inconsistent("a dead letter is missing"))?.into_owned();
        let (head, payload_bytes) = self.read_head(&Located::new(0, span), turn)?;
        let envelope = Envelope::of(&head);
        let queue = self.catalog.destinations.get(key);
        let history = annotation.history.get_or_insert_default();
        let route = history.rerouted.get_or_insert_with(|| Box::new(first_route(&envelope, &queue.name)));
        add_death(route, queue, reason, history.dead_letter.as_ref().map_or(self.catalog.utc, |dead| dead.at));

        let copy_keys = envelope.copy_keys.iter().copied().filter(|_| route.has_copies);
        let keys = Vec::from_iter([route.routing_key.as_str()].into_iter().chain(copy_keys));
        let Some(matched) = self.catalog.match_exchange(namespace, &route.exchange, &keys, &head) else {
            return self.release_letter(log, number).map(|()| true);
        };
        self.budget.spend_units(turn, matched.units + matched.queues.len() as u64);
        if !matched.is_complete || !self.catalog.may_route(key, &route.exchange, &matched.queues) {
            return Ok(false);
        }
        let bytes = self.index.content_bytes(span)?;
        let mut targets = Vec::new();
        for &target in &matched.queues {
            let name = &self.catalog.destinations.get(target).name;
            let returns = route.deaths.iter().any(|death| death.queue == *name);
            if is_cycle(&route.deaths, name) || (returns && annotation.lacks_dependencies) {
                continue;
            }
            let is_full = self.catalog.is_full_for_letter(target, bytes, returns);
            match self.catalog.admission_by_length(target, payload_bytes.into(), is_full) {
                Admission::Refuse | Admission::Full => return Ok(false),
                admission => targets.push((target, admission)),
            }
        }
        if !self.has_shares_for(key, &targets, counted_bytes(1, bytes)) {
            return Ok(false);
        }

        self.catalog.count_routed(namespace, &route.exchange, 1, matched.queues.is_empty());
        let arrival = Arrival { span, bytes, priority: self.index.runs.get(span.run)?.priority(), labels: &[labels] };
        self.index.add_copies(span, targets.len() as u32)?;
        self.release_letter(log, number)?;
        for (target, admission) in targets {
            self.budget.spend_units(turn, WorkBudget::ROW + annotation.error_bytes() / HISTORY_BYTES_PER_UNIT);
            self.append_letter(target, arrival, annotation.clone(), emit)?;
            if admission == Admission::DeadLetter {
                self.refuse_last(target)?;
            }
        }
        Ok(true)
    }

    /// Whether the storage limits allow a copy in each of `targets`. The first takes the place of the dead letter.
    fn has_shares_for(&mut self, key: u32, targets: &[(u32, Admission)], cost: u64) -> bool {
        let Destination { namespace, account, .. } = *self.catalog.destinations.get(key);
        let Some(mut budget) = self.catalog.budget(namespace, None) else { return true };
        let catalog = &*self.catalog;
        targets.iter().enumerate().all(|(position, (target, _))| {
            budget.admits_move(catalog, account, *target, cost)
                && (position == 0
                    || budget.claim_with_reserve(catalog, catalog.destinations.get(*target).account, cost))
        })
    }

    fn append_letter(
        &mut self,
        key: u32,
        arrival: Arrival<'_>,
        Annotation { history, failures, lacks_dependencies, .. }: Annotation,
        emit: EffectSink<'_>,
    ) -> io::Result<()> {
        self.free_capacity(key, arrival.bytes, 0, emit)?;
        self.count_received(key, 1);
        let Offset(offset) = self.append(key, arrival)?;
        // It is not listed by its task, so a search for dead letters must examine it.
        self.catalog.queue_mut(key)?.jobs.listed_from = None;
        let now = self.catalog.time;
        let applied = self.catalog.applied;
        self.history_mut(key, offset)?;
        self.change_annotation(key, offset, |copy| {
            copy.history = history;
            copy.failures = failures;
            copy.lacks_dependencies = lacks_dependencies;
            copy.moved_at = Some(now);
            copy.failed_in = applied;
        })
    }
}
