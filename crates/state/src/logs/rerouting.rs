//! Routes the dead letters of declared queues through their exchanges.
//!
//! This is a step of its own near the end of an entry, so a death never recurses into another queue. A dead letter is matched
//! once. The copy for a target that cannot take it is [parked](super::parked), and the other targets get theirs.

use std::io;

use restante_proto::limits::{DEAD_LETTER_BACKOFF_MS_MAX, DEAD_LETTER_RETRY_MS, DEATHS_MAX};
use restante_proto::routing::headers::Envelope;
use restante_proto::routing::{Death, DeathReason, Rerouted, TOPIC_EXCHANGE};
use restante_proto::{Id, Name, Time, Timestamp};

use super::parked::{Passage, passage};
use super::work::Logs;
use crate::catalog::amqp::declared::{Blocked, Declared};
use crate::catalog::destination::{Destination, counted_bytes};
use crate::catalog::router::{self, Found, Handling, Load, Route, Target, Verdict, permissions};
use crate::entry::budget::Task;
use crate::entry::context::EffectSink;
use crate::entry::work::Work;
use crate::index::letters::{Needs, ParkedLetter, WaitingLetter};
use crate::index::log::Located;
use crate::index::reason::ReleaseReason;
use crate::index::store::inconsistent;

/// Where the copies of one dead letter go.
#[derive(Default)]
struct Plan {
    /// The targets that take theirs now, or for which it is held.
    delivered: Vec<(u32, (Load, Verdict))>,
    parked: Vec<(u32, Needs)>,
    /// The targets that miss it.
    missed: Route,
}

/// The route by which a message that has never died has arrived in `queue`. A `topic` counts as the routing key.
fn first_route(mut envelope: Envelope<'_>, topic: Option<&Name>, queue: &Name) -> Rerouted {
    if topic.is_some() {
        envelope.exchange = envelope.exchange.or(Some(TOPIC_EXCHANGE));
    }
    let default_key = if envelope.exchange.is_some() { "" } else { queue.as_str() };
    // Other protocols can set these headers to any text.
    let short = |text: &str| text[..text.floor_char_boundary(u8::MAX.into())].to_owned();
    Rerouted {
        exchange: short(envelope.exchange.unwrap_or_default()),
        routing_key: short(topic.map(Name::as_str).or(envelope.routing_key).unwrap_or(default_key)),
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
        let queue = self.catalog.destinations.get(key);
        if queue.dead_letter_exchange().is_none() {
            self.count_unroutable(queue.namespace, 1);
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

    /// Whether the dead-letter exchange of the queue at `key` leads anywhere for a message that exceeds its delivery limit now.
    pub(super) fn has_letter_target(&mut self, key: u32, message: &Located) -> io::Result<bool> {
        if self.catalog.destinations.get(key).dead_letter_exchange().is_none() {
            return Ok(false);
        }
        let turn = self.turn(Task::Reroute, key);
        let (head, _) = self.read_head(message, turn)?;
        let queue = self.catalog.destinations.get(key);
        let run = self.index.run_of(message)?;
        let earlier = queue.history(self.index, message.first)?.and_then(|history| history.rerouted);
        let mut route = earlier.map_or_else(|| first_route(Envelope::of(&head), run.topic(), &queue.name), |it| *it);
        add_death(&mut route, queue, DeathReason::DeliveryLimit, self.catalog.utc);
        let sender = run.origin.map(|origin| origin.sender);
        let found = router::for_dead_letter(self.catalog, queue.namespace, &route, (sender, &head)).unwrap_or_default();
        self.budget.spend_units(turn, found.units);
        let may_enter = |target: &Target| !is_cycle(&route.deaths, &self.catalog.destinations.get(target.key).name);
        Ok(found.targets.iter().any(|target| target.policy.is_some() && may_enter(target)))
    }

    /// Ends a dead letter that no queue takes. One that has only exceeded the default delivery limit returns to the back of its queue,
    /// because its route has changed since.
    fn end_unrouted(&mut self, key: u32, number: u64, is_counted: bool, emit: EffectSink<'_>) -> io::Result<()> {
        let queue = self.catalog.destinations.get(key);
        let log = queue.log_id();
        let letter = self.index.jobs.letters.get([log.0, number])?.map(|it| it.into_owned());
        let Some(letter) = letter.filter(|it| it.reason == DeathReason::DeliveryLimit && queue.has_default_limit())
        else {
            if is_counted {
                self.count_unroutable(queue.namespace, 1);
            }
            return self.release_letter(log, number);
        };
        let load = Load { bytes: self.index.content_bytes(letter.span)?, ..Load::default() };
        self.index.add_copies(letter.span, 1)?;
        self.release_letter(log, number)?;
        self.append_letter(key, letter.parts(), (load, Verdict::Deliver), emit)
    }

    /// Whether the queue at `key` has dead letters to route, or may have expired messages that are yet to become such.
    pub(crate) fn has_dead_letters_left(&mut self, key: u32) -> io::Result<bool> {
        let queue = self.catalog.destinations.get(key);
        Ok(queue.declared().is_some_and(|it| !it.parked.is_empty())
            || queue.dead_letter_exchange().is_some()
                && (queue.declared().is_some_and(Declared::holds_letters)
                    || self.has_stopped_timers(Work::Expiry)
                    || self.exceeds_max_age(key)?))
    }

    /// Whether the dead letters of the queue at `key` sleep until a permission or the owners of their route change.
    fn is_route_suspended(&self, key: u32) -> bool {
        let queue = self.catalog.destinations.get(key);
        self.catalog.rules().parks_dead_letters()
            && queue.dead_letter_exchange().is_some()
            && !permissions::may_dead_letter(self.catalog, queue, &[])
    }

    /// When the queue at `key` next tries to route a dead letter.
    fn routing_due(&self, key: u32) -> Option<Time> {
        let declared = self.catalog.destinations.get(key).declared().filter(|it| it.waiting_dead_letters > 0)?;
        let due = declared.blocked.map_or(Time(0), |blocked| blocked.until).max(self.catalog.time);
        (!self.is_route_suspended(key)).then_some(due)
    }

    /// When the queue at `key` next routes a dead letter, or takes one that is parked.
    pub(super) fn letters_due(&mut self, key: u32) -> Option<Time> {
        self.routing_due(key).into_iter().chain(self.parked_due(key)).min()
    }

    /// Moves the dead letters of and for the queues that are about to be reviewed. Each gets an equal part of the budget.
    pub(super) fn route_due_letters(&mut self, emit: EffectSink<'_>) -> io::Result<()> {
        if self.index.jobs.letters.len() + self.index.jobs.parked.len() == 0 || self.catalog.paused_at.is_some() {
            return Ok(());
        }
        let now = Some(self.catalog.time);
        let mut due = Vec::from_iter(self.to_review.iter().filter_map(|log| self.catalog.owner_of(*log)));
        due.retain(|key| self.letters_due(*key) == now);
        for (key, queues) in due.iter().zip((1..=due.len() as u64).rev()) {
            let units = self.budget.units_left(self.turn(Task::Reroute, *key));
            let spared = units - units.div_ceil(queues);
            let routes = self.routing_due(*key) == now;
            self.move_parked(*key, spared, emit)?;
            if routes {
                self.route_letters(*key, spared, emit)?;
            }
        }
        Ok(())
    }

    /// Routes the dead letters of the queue at `key`, until one must wait or only `spared` units of the budget are left.
    pub(super) fn route_letters(&mut self, key: u32, spared: u64, emit: EffectSink<'_>) -> io::Result<()> {
        let turn = self.turn(Task::Reroute, key);
        let now = self.catalog.time;
        let (least_ms, most_ms) = DEAD_LETTER_RETRY_MS;
        let most_ms = if self.catalog.rules().parks_dead_letters() { DEAD_LETTER_BACKOFF_MS_MAX } else { most_ms };
        if self.is_route_suspended(key) {
            return Ok(());
        }
        while let Some(number) = self.catalog.destinations.get(key).declared().and_then(|it| it.letters().next()) {
            if self.budget.units_left(turn) <= spared {
                self.report_stop_in(Work::Rerouting, key, number);
                break;
            }
            self.budget.spend(turn, 1);
            if !self.route_letter(key, number, emit)? {
                let blocked = &mut self.rule_state(key)?.blocked;
                let since = blocked.map_or(now, |blocked| blocked.since);
                let wait_ms = now.0.saturating_sub(since.0).clamp(least_ms, most_ms);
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
            return self.end_unrouted(key, number, true, emit).map(|()| true);
        }
        let letter = self.index.jobs.letters.get([log.0, number])?;
        let mut letter = letter.ok_or_else(|| inconsistent("a dead letter is missing"))?.into_owned();
        let (head, payload_bytes) = self.read_head(&Located::new(0, letter.span), turn)?;
        let run = self.index.runs.get(letter.span.run)?;
        let sender = run.origin.map(|origin| origin.sender);
        let topic = run.topic().filter(|_| self.catalog.rules().crosses_topics());
        let queue = self.catalog.destinations.get(key);
        let history = letter.annotation.history.get_or_insert_default();
        let route =
            history.rerouted.get_or_insert_with(|| Box::new(first_route(Envelope::of(&head), topic, &queue.name)));
        add_death(route, queue, letter.reason, history.dead_letter.as_ref().map_or(self.catalog.utc, |dead| dead.at));
        let route = Rerouted::clone(route);

        let Some(found) = router::for_dead_letter(self.catalog, namespace, &route, (sender, &head)) else {
            return self.end_unrouted(key, number, true, emit).map(|()| true);
        };
        self.budget.spend_units(turn, found.units + found.targets.len() as u64);
        if found.has_held() {
            self.catalog.measure();
        }
        let needs = Needs {
            bytes: self.index.content_bytes(letter.span)?,
            payload_bytes: payload_bytes.into(),
            returns: false,
            is_named: route.exchange.is_empty(),
            routed_in: self.catalog.applied,
        };
        let targets = self.letter_targets(&found, &route, &letter, needs);
        let plan = match self.catalog.rules().parks_dead_letters() {
            _ if found.is_incomplete => None,
            true => self.plan_each(key, &route, targets, needs.bytes),
            false => self.plan_all_or_none(key, &found, targets, needs),
        };
        let Some(Plan { delivered, parked, missed }) = plan else { return Ok(false) };

        self.catalog.count_routed(namespace, &route.exchange, 1, found.is_unroutable());
        // This includes a dead letter whose only targets would close a cycle.
        if delivered.is_empty() && parked.is_empty() {
            self.end_unrouted(key, number, missed.skipped.is_empty() && found.omitted == 0, emit)?;
        } else {
            self.index.add_copies(letter.span, (delivered.len() + parked.len()) as u32)?;
            self.release_letter(log, number)?;
        }
        self.count_skipped(&Route { omitted: found.omitted, ..missed }, 1, emit)?;
        for (target, needs) in parked {
            self.park(key, number, target, ParkedLetter { letter: letter.clone(), needs })?;
        }
        delivered
            .into_iter()
            .try_for_each(|(target, judged)| self.append_letter(target, letter.parts(), judged, emit))?;
        Ok(true)
    }

    /// The targets of a dead letter that it may enter, each with what it needs there.
    fn letter_targets(
        &self,
        found: &Found,
        route: &Rerouted,
        letter: &WaitingLetter,
        needs: Needs,
    ) -> Vec<(Target, Needs)> {
        let entered = found.targets.iter().filter_map(|target| {
            let name = &self.catalog.destinations.get(target.key).name;
            let returns = route.deaths.iter().any(|death| death.queue == *name);
            let is_barred = is_cycle(&route.deaths, name) || (returns && letter.annotation.lacks_dependencies);
            (!is_barred).then_some((*target, Needs { returns, ..needs }))
        });
        entered.collect()
    }

    /// Decides on each copy by itself. Returns `None` if the storage limits leave no room to park one that must not be skipped.
    fn plan_each(&mut self, key: u32, route: &Rerouted, targets: Vec<(Target, Needs)>, bytes: u64) -> Option<Plan> {
        let Destination { namespace, account, .. } = *self.catalog.destinations.get(key);
        let mut budget = self.catalog.budget(namespace, None);
        let catalog = &*self.catalog;
        let cost = counted_bytes(1, bytes);
        let mut plan = Plan::default();
        for (target, needs) in targets {
            let to = catalog.destinations.get(target.key);
            let source = catalog.destinations.get(key);
            let is_copy = needs.is_named && *to.name != *route.routing_key;
            let is_forbidden = needs.is_named && !permissions::may_dead_letter(catalog, source, &[&to.name]);
            let has_own_key = source.declared().is_some_and(|it| it.rules.dead_letter_routing_key.is_some());
            // What only the sender has chosen must not fill the queue: a further key, or a queue that the route may not reach.
            let must_arrive = target.holds_up_publishers() && !is_copy && (has_own_key || !is_forbidden);
            if target.policy.is_none() || (is_copy && is_forbidden) {
                plan.missed.add(target, Verdict::Suspended);
                continue;
            }
            // The first copy takes the place of the dead letter.
            let is_first = plan.delivered.is_empty() && plan.parked.is_empty();
            let admits_move = budget.as_ref().is_none_or(|it| it.admits_move(catalog, account, target.key, cost));
            let mut claim =
                |owner| is_first || budget.as_mut().is_none_or(|it| it.claim_with_reserve(catalog, owner, cost));
            if target.handling() == Some(Handling::Hold) {
                let load = Load { bytes, ..Load::default() };
                match target.verdict(catalog, load) {
                    Verdict::Hold if admits_move && claim(to.account) => {
                        plan.delivered.push((target.key, (load, Verdict::Hold)))
                    }
                    _ => plan.missed.add(target, Verdict::Skip),
                }
            } else if !self.has_lane(key, target.key)
                && let Passage::Open(load, verdict) = passage(catalog, key, target.key, needs)
                && admits_move
                && claim(to.account)
            {
                plan.delivered.push((target.key, (load, verdict)));
            } else if (must_arrive || self.has_spare_quota(key, plan.parked.len() as u64 + 1, bytes)) && claim(account)
            {
                plan.parked.push((target.key, needs));
            } else if must_arrive {
                return None;
            } else {
                plan.missed.add(target, Verdict::Skip);
            }
        }
        Some(plan)
    }

    /// The rule of 0.3: returns `None` unless all targets take the dead letter now.
    fn plan_all_or_none(
        &mut self,
        key: u32,
        found: &Found,
        targets: Vec<(Target, Needs)>,
        needs: Needs,
    ) -> Option<Plan> {
        let Destination { namespace, account, .. } = *self.catalog.destinations.get(key);
        let mut budget = self.catalog.budget(namespace, None);
        let catalog = &*self.catalog;
        let named = found.targets.iter().filter(|_| needs.is_named).map(|it| &catalog.destinations.get(it.key).name);
        permissions::may_dead_letter(catalog, catalog.destinations.get(key), &Vec::from_iter(named)).then_some(())?;
        let cost = counted_bytes(1, needs.bytes);
        let mut plan = Plan::default();
        for (target, Needs { bytes, payload_bytes, returns, .. }) in targets {
            let load = Load { bytes, payload_bytes, returns, ..Load::default() };
            let verdict = Some(target.verdict(catalog, load)).filter(|verdict| *verdict != Verdict::Wait)?;
            let owner = catalog.destinations.get(target.key).account;
            let has_share = budget.as_mut().is_none_or(|budget| {
                budget.admits_move(catalog, account, target.key, cost)
                    && (plan.delivered.is_empty() || budget.claim_with_reserve(catalog, owner, cost))
            });
            plan.delivered.push((has_share.then_some(target.key)?, (load, verdict)));
        }
        Some(plan)
    }
}
