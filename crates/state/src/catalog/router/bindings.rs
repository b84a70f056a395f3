//! Matches a message against the bindings of an exchange, and follows them to further exchanges.
//!
//! A queue can make publishers wait only if every step of some path to it may.

use restante_proto::limits::MATCHING_STEPS_PER_UNIT;
use restante_proto::routing::PolicySubject;
use std::cell::OnceCell;

use restante_proto::limits::{FANOUT_MAX, OBJECT_COST_BYTES, ROUTE_UNITS_MAX};
use restante_proto::routing::arguments::HeaderMatch;
use restante_proto::routing::dry_run::DryRunStatus;
use restante_proto::routing::{Arguments, BindingTarget, ExchangeKind, RouteKind, TOPIC_EXCHANGE, Value, headers};
use restante_proto::security::permission::{Action, Grants, Kind};
use restante_proto::{Id, NamespaceId};
use rustc_hash::{FxHashMap, FxHashSet};

use super::permissions::{Owners, handling, may_bind, may_use_alternate};
use super::policy::Handling;
use super::targets::Traced;
use super::targets::{Found, Target};
use crate::catalog::amqp::exchanges::{Exchange, StoredBinding, StoredExchange, binding_bytes};
use crate::catalog::objects::Catalog;
use crate::entry::actor::Principal;
use crate::entry::work::WorkBudget;
use crate::index::log::LogId;

/// The units of work that it takes to compare one stored user with the sender of a message.
const USER_UNITS: u64 = 8;
/// The work that the bindings of one user may take, once a search has exceeded [`ROUTE_UNITS_MAX`].
const SHARE_UNITS: u64 = ROUTE_UNITS_MAX / 8;
/// The same for all users together who may not manage the exchange. In 0.4 it applies to each who may, unless the message was published
/// there.
const HALF_UNITS: u64 = ROUTE_UNITS_MAX / 2;
/// Passing over this many bindings takes one unit of work.
const PASSED_PER_UNIT: u64 = 8;

/// How a message enters its first exchange.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Entry {
    /// A client has published it there. With `may_cross`, its routing key is a topic to which it can cross.
    Published {
        may_cross: bool,
    },
    /// It was published to the topic that is its routing key.
    FromTopic,
    DeadLettered,
}

/// A message as exchanges see it.
#[derive(Clone, Copy)]
pub(super) struct Message<'a> {
    pub namespace: NamespaceId,
    pub entry: Entry,
    /// The routing key, followed by those of `CC` and `BCC`.
    pub keys: &'a [&'a str],
    /// The start of its content, with all headers.
    pub head: &'a [u8],
    /// `None` if the sender is not recorded.
    pub sender: Option<Principal>,
    /// Whether to record [`Found::trace`].
    pub is_traced: bool,
}

/// Whether the header `table` of a message matches one argument. A void argument matches any value.
pub(super) fn has_header(table: &Arguments, (name, wanted): (&String, &Value)) -> bool {
    table.get(name).is_some_and(|it| *wanted == Value::Void || it == wanted)
}

/// Whether the header `table` of a message matches the arguments of a binding.
pub(super) fn matches_headers(stored: &StoredBinding, table: &Arguments) -> bool {
    let Ok(mode) = HeaderMatch::of(&stored.binding.arguments) else { return false };
    let mut compared = stored.compared_arguments(mode);
    match mode {
        HeaderMatch::All | HeaderMatch::AllWithX => compared.all(|argument| has_header(table, argument)),
        HeaderMatch::Any | HeaderMatch::AnyWithX => compared.any(|argument| has_header(table, argument)),
    }
}

/// Whether a key matches the pattern of one binding. The answer is `false` if `work` does not suffice.
pub(super) fn matches_pattern(pattern: &str, key: &str, work: &mut WorkBudget) -> bool {
    let [pattern, key] = [pattern, key].map(|text| Vec::from_iter(text.split('.').filter(|_| !text.is_empty())));
    work.spend((pattern.len() + key.len()) as u64 / 8);
    // The positions in the pattern and in the key, and those to return to if the last `#` must take one more word.
    let mut position = (0, 0);
    let mut retry = None;
    while position.1 < key.len() && !work.is_spent() {
        work.spend(1);
        let (at, word) = position;
        position = match (pattern.get(at), retry) {
            (Some(&"#"), _) => *retry.insert((at + 1, word)),
            (Some(wanted), _) if ["*", key[word]].contains(wanted) => (at + 1, word + 1),
            (_, Some((after_hash, taken))) => *retry.insert((after_hash, taken + 1)),
            (_, None) => return false,
        };
    }
    position.1 == key.len() && pattern[position.0..].iter().all(|word| *word == "#")
}

/// What each user's bindings have taken in a search that divides its work.
#[derive(Default)]
struct Shares {
    spent: FxHashMap<Principal, u64>,
    /// The sum for the bindings that may not make a publisher wait.
    spent_by_others: u64,
    /// Number of bindings that were not examined.
    passed: u64,
}

/// The search for the queues of one message.
struct Search<'a> {
    catalog: &'a Catalog,
    message: Message<'a>,
    table: OnceCell<Arguments>,
    /// See [`Catalog::route_grants`].
    grants: FxHashMap<Principal, Option<(Grants, bool)>>,
    sender_grants: OnceCell<Option<Grants>>,
    /// The exchanges to which others have passed the message, each with the handling of the path to it.
    pending: Vec<(Exchange<'a>, Handling)>,
    queues: Vec<(u32, Handling)>,
    /// The queues of the matching bindings that are suspended.
    suspended: Vec<u32>,
    /// How many of `pending` and `queues` the bindings of dormant owners have added. An alternate exchange applies despite them.
    dormant_steps: usize,
    /// The least handling of the paths to `amq.topic` whose last step may also publish to the topic.
    crossing: Option<Handling>,
    work: WorkBudget,
    /// Set if the bindings are examined one by one, so that the costly ones of one user do not stop those of the others.
    shares: Option<Shares>,
    trace: Vec<Traced>,
}

impl<'a> Search<'a> {
    /// Visits each exchange at most once for each handling, so that a cycle of bindings ends.
    fn start_at(&mut self, first: Exchange<'a>) {
        let mut visited = FxHashSet::default();
        self.visit(first, Handling::Wait, self.message.entry == Entry::FromTopic);
        while let Some((next, path)) = self.pending.pop().filter(|_| !self.work.is_spent()) {
            if next.id != first.id && !visited.contains(&(next.id, Handling::Wait)) && visited.insert((next.id, path)) {
                self.visit(next, path, false);
            }
        }
    }

    fn visit(&mut self, exchange: Exchange<'a>, path: Handling, is_from_topic: bool) {
        let before = self.steps_taken();
        match (self.catalog.exchanges.keys(exchange.id), exchange.kind) {
            (None, _) => {}
            (Some(_), kind @ ExchangeKind::Headers)
                if self.shares.is_none() && self.catalog.rules().indexes_header_bindings() =>
            {
                let table = self.table.get_or_init(|| headers::table(self.message.head));
                let matching = self.catalog.exchanges.headers(exchange.id).map(|it| it.matching(table, &mut self.work));
                self.follow(matching.iter().flatten(), kind, path, is_from_topic);
            }
            (Some(index), kind @ (ExchangeKind::Fanout | ExchangeKind::Headers)) => {
                self.follow(index.all(), kind, path, is_from_topic);
            }
            (Some(index), kind @ ExchangeKind::Topic) if self.shares.is_some() => {
                self.follow(index.all(), kind, path, is_from_topic);
            }
            (Some(index), kind) => {
                for key in self.message.keys {
                    self.work.spend(1 + key.len() as u64 / 64);
                    if self.work.is_spent() {
                        return;
                    } else if kind == ExchangeKind::Direct {
                        self.follow(index.equal_to(key), kind, path, is_from_topic);
                    } else {
                        let matching = index.matching(key, &mut self.work);
                        self.follow(matching, kind, path, is_from_topic);
                    }
                }
            }
        }
        if self.steps_taken() == before {
            match exchange.stored.filter(|it| it.declaration.alternate.is_some()) {
                Some(stored) => self.follow_alternate(stored, path),
                // A topic's subscribers are no bindings, so its messages would all count as unmatched.
                None if self.message.entry == Entry::FromTopic && exchange.name == TOPIC_EXCHANGE => {}
                None => self.follow_policy(exchange.name, path),
            }
        }
    }

    /// Grows with each step that a binding of an active owner takes.
    fn steps_taken(&self) -> usize {
        (self.queues.len() + self.pending.len()).wrapping_sub(self.dormant_steps)
    }

    /// Follows the alternate exchange that a policy sets. It needs no user's permissions, and therefore does not cross to a topic.
    fn follow_policy(&mut self, exchange: &str, path: Handling) {
        let Some(policies) = self.catalog.policies(self.message.namespace).filter(|it| it.has_alternates()) else {
            return;
        };
        self.work.spend(policies.steps(exchange, PolicySubject::Exchange) / MATCHING_STEPS_PER_UNIT);
        if let Some(alternate) = policies.find(exchange, PolicySubject::Exchange).and_then(|it| it.alternate_exchange())
        {
            self.trace_alternate((exchange, path), alternate, true);
            self.pass_on(alternate, path, false);
        }
    }

    fn follow_alternate(&mut self, stored: &'a StoredExchange, path: Handling) {
        let catalog = self.catalog;
        let Some(alternate) = &stored.declaration.alternate else { return };
        let isolates = catalog.rules().isolates_targets();
        self.trace_alternate((&stored.name, path), alternate, false);
        let owners = Owners::of_alternate(stored);
        let current = owners.grants(catalog).map(|grants| (grants, false));
        for (grants, is_dormant) in current.chain(owners.dormant_grants(catalog).map(|grants| (grants, true))) {
            self.work.spend(1 + grants.check_units(alternate) / 8);
            let manages = || !isolates || grants.allows(Action::Manage, Kind::Exchange, &stored.name);
            let is_permitted = may_use_alternate(&grants, stored);
            let Some(step) = handling(catalog, (is_permitted, is_dormant), manages, path) else { continue };
            self.trace_alternate((&stored.name, step), alternate, true);
            if alternate.is_empty() {
                self.visit_default(Some(&grants), step);
                continue;
            }
            let crosses = self.crosses_at(alternate) && self.may_publish_to_topic(&grants);
            self.pass_on(alternate, step, crosses);
            if !isolates {
                return;
            }
        }
    }

    fn trace_alternate(&mut self, (of, path): (&str, Handling), alternate: &str, is_permitted: bool) {
        if !self.message.is_traced || path == Handling::Hold {
            return;
        }
        let exists = alternate.is_empty() || self.catalog.exchanges.find(self.message.namespace, alternate).is_some();
        let status = match (is_permitted, exists) {
            (false, _) => DryRunStatus::Suspended,
            (true, false) => DryRunStatus::NoSuchExchange,
            (true, true) => DryRunStatus::Followed,
        };
        self.trace.extend(restante_proto::Name::new(of).map(|of| Traced::Alternate {
            of,
            to: alternate.into(),
            status,
        }));
    }

    /// Adds the queues that the keys name, as far as the `owner` of the route may send to them.
    fn visit_default(&mut self, owner: Option<&Grants>, path: Handling) {
        // The gate has checked the keys of a message that is published to the default exchange.
        let is_checked = owner.is_none() && self.message.entry != Entry::DeadLettered;
        let checks_copies = !is_checked && self.catalog.rules().checks_route_authors();
        for (position, key) in self.message.keys.iter().enumerate() {
            self.work.spend(1 + key.len() as u64 / 64 + owner.map_or(0, |it| it.check_units(key) / 16));
            if let Some(queue) = self.catalog.usable_queue(self.message.namespace, key)
                && !self.work.is_spent()
                && owner.is_none_or(|it| it.may_publish("", key))
                && (position == 0 || !checks_copies || self.may_sender_name(key))
            {
                self.queues.push((queue, path));
            }
        }
    }

    /// Whether the sender may send to `queue`. Otherwise `CC` and `BCC` would reach every queue that a route's owner can.
    fn may_sender_name(&mut self, queue: &str) -> bool {
        let Some(sender) = self.message.sender else { return true };
        let grants = self.sender_grants.get_or_init(|| {
            let (grants, examined) = self.catalog.sender_grants(self.message.namespace, sender);
            self.work.spend(examined * USER_UNITS);
            grants
        });
        grants.as_ref().is_some_and(|grants| grants.may_publish("", queue))
    }

    fn follow<'i>(
        &mut self,
        bindings: impl Iterator<Item = &'i Id>,
        kind: ExchangeKind,
        path: Handling,
        is_from_topic: bool,
    ) {
        let catalog = self.catalog;
        for stored in bindings.filter_map(|id| catalog.exchanges.binding(*id)) {
            if self.work.is_spent() {
                return;
            }
            if self.passes_over(stored) {
                continue;
            }
            let before = self.work.spent();
            if self.matches(stored, kind) && !catalog.exchanges.is_orphan(stored) {
                self.take(stored, path, is_from_topic);
            }
            let is_of_others = self.shares.is_some() && !self.may_hold_up(stored);
            if let Some(shares) = &mut self.shares {
                let spent = self.work.spent() - before;
                *shares.spent.entry(stored.owner).or_default() += spent;
                shares.spent_by_others += if is_of_others { spent } else { 0 };
            }
        }
    }

    /// Whether the owner of a binding may make publishers wait at its exchange.
    fn may_hold_up(&mut self, stored: &StoredBinding) -> bool {
        let grants = self.grants.entry(stored.owner).or_insert_with(|| self.catalog.route_grants(stored.owner));
        let manages = |grants: &Grants| grants.allows(Action::Manage, Kind::Exchange, &stored.binding.source);
        !stored.may_skip || grants.as_ref().is_some_and(|(grants, is_dormant)| !is_dormant && manages(grants))
    }

    /// Whether the owner of a binding has used up its share. A binding that may make a publisher wait has none: the message is
    /// rejected or waits, rather than have that binding miss it.
    #[inline]
    fn passes_over(&mut self, stored: &StoredBinding) -> bool {
        let Some(shares) = &self.shares else { return false };
        let refuses = self.catalog.rules().keeps_routed_copies();
        let spent = shares.spent.get(&stored.owner).copied().unwrap_or(0);
        if spent < SHARE_UNITS && !(refuses && shares.spent_by_others >= HALF_UNITS) {
            return false;
        }
        let is_published = matches!(self.message.entry, Entry::Published { .. });
        if self.may_hold_up(stored) && (refuses || is_published || spent < HALF_UNITS) {
            return false;
        }
        let shares = self.shares.get_or_insert_default();
        shares.passed += 1;
        self.work.spend(shares.passed.is_multiple_of(PASSED_PER_UNIT).into());
        true
    }

    /// Whether a binding matches, as far as an index has not decided that.
    #[inline]
    fn matches(&mut self, stored: &StoredBinding, kind: ExchangeKind) -> bool {
        self.work.spend(1);
        match kind {
            ExchangeKind::Headers => {
                self.work.spend((binding_bytes(&stored.binding) - OBJECT_COST_BYTES) / 128);
                matches_headers(stored, self.table.get_or_init(|| headers::table(self.message.head)))
            }
            ExchangeKind::Topic if self.shares.is_some() => {
                self.message.keys.iter().any(|key| matches_pattern(&stored.binding.key, key, &mut self.work))
            }
            _ => true,
        }
    }

    /// Follows a binding that matches.
    #[inline]
    fn take(&mut self, stored: &StoredBinding, path: Handling, is_from_topic: bool) {
        let catalog = self.catalog;
        let queue = || catalog.owner_of(LogId(stored.target.0)).filter(|key| !catalog.is_abandoned(*key));
        let step = self.step(stored, path, is_from_topic);
        let has_target = || matches!(stored.binding.target, BindingTarget::Exchange(_)) || queue().is_some();
        if self.message.is_traced && path != Handling::Hold && has_target() {
            self.trace.push(Traced::Binding { binding: stored.binding.clone(), status: step.status() });
        }
        match (step, &stored.binding.target) {
            (Step::Taken { handling, .. }, BindingTarget::Queue(_)) => {
                self.queues.extend(queue().map(|key| (key, handling)))
            }
            (Step::Taken { handling, crosses }, BindingTarget::Exchange(name)) => self.pass_on(name, handling, crosses),
            (Step::Held, target) => {
                let before = self.steps_taken();
                match target {
                    BindingTarget::Queue(_) => self.queues.extend(queue().map(|key| (key, Handling::Hold))),
                    BindingTarget::Exchange(name) => self.pass_on(name, Handling::Hold, false),
                }
                self.dormant_steps += self.steps_taken().wrapping_sub(before);
            }
            (Step::Suspended, BindingTarget::Queue(_)) if path != Handling::Hold => self.suspended.extend(queue()),
            (Step::Suspended | Step::Unreadable, _) => {}
        }
    }

    /// What a matching binding does with the message, by its owner's permissions.
    fn step(&mut self, stored: &StoredBinding, path: Handling, is_from_topic: bool) -> Step {
        let catalog = self.catalog;
        let binding = &*stored.binding;
        let topic = self.message.keys.first().copied().unwrap_or_default();
        let stated = binding.when_full().ok().flatten().map(Handling::stated);
        let is_from_0_3 = !stored.may_skip && !is_from_topic;
        let wanted = match is_from_topic {
            true if !catalog.rules().keeps_routed_copies() => stated.unwrap_or(Handling::Skip),
            true => stated.unwrap_or(Handling::Wait),
            false => stated.filter(|_| stored.may_skip).unwrap_or(Handling::Wait).max(path),
        };
        let can_cross = matches!(&binding.target, BindingTarget::Exchange(name) if self.crosses_at(name));
        if !catalog.is_user(stored.owner) {
            return Step::Taken { handling: wanted, crosses: can_cross };
        }
        let grants = self.grants.entry(stored.owner).or_insert_with(|| catalog.route_grants(stored.owner));
        let &mut Some((ref grants, is_dormant)) = grants else { return Step::Suspended };
        // These permissions have no wildcards but a trailing one, so they take far less work than those on topics.
        self.work.spend((grants.check_units(&binding.source) + grants.check_units(binding.target.name())) / 16);
        self.work.spend(if is_from_topic || can_cross { grants.check_units(topic) } else { 0 });
        let on_topic = |action| grants.allows(action, Kind::Topic, topic);
        let manages = || {
            is_from_0_3
                || (grants.allows(Action::Manage, Kind::Exchange, &binding.source)
                    && (!is_from_topic || on_topic(Action::Manage)))
        };
        match handling(catalog, (may_bind(grants, binding), is_dormant), manages, wanted) {
            None => Step::Suspended,
            Some(_) if is_from_topic && !on_topic(Action::Subscribe) => Step::Unreadable,
            Some(_) if is_dormant => Step::Held,
            Some(handling) => Step::Taken { handling, crosses: can_cross && on_topic(Action::Publish) },
        }
    }

    /// Whether the message can reach its topic if it is passed to `exchange`.
    fn crosses_at(&self, exchange: &str) -> bool {
        exchange == TOPIC_EXCHANGE && self.message.entry == Entry::Published { may_cross: true }
    }

    fn may_publish_to_topic(&self, grants: &Grants) -> bool {
        self.message.keys.first().is_some_and(|topic| grants.allows(Action::Publish, Kind::Topic, topic))
    }

    fn pass_on(&mut self, exchange: &str, path: Handling, crosses: bool) {
        self.pending.extend(self.catalog.exchanges.find(self.message.namespace, exchange).map(|it| (it, path)));
        // A publish to a topic cannot be held, because its log and its subscribers have no copy to release.
        self.crossing = self.crossing.into_iter().chain((crosses && path != Handling::Hold).then_some(path)).min();
    }
}

/// What a matching binding does with a message.
enum Step {
    /// It passes the message on. With `crosses`, that also publishes it to its topic.
    Taken { handling: Handling, crosses: bool },
    /// Its owner is dormant, so the copies that it leads to are held.
    Held,
    /// Its owner could not add it now.
    Suspended,
    /// Its owner may not read the message's topic. Nothing is counted, which would reveal the traffic of that topic.
    Unreadable,
}

impl Step {
    fn status(&self) -> DryRunStatus {
        match self {
            Self::Taken { .. } => DryRunStatus::Followed,
            Self::Held | Self::Suspended => DryRunStatus::Suspended,
            Self::Unreadable => DryRunStatus::Unreadable,
        }
    }
}

/// Routes a message through `exchange`, or returns `None` if that does not exist. The empty name is the default exchange.
///
/// Also returns the handling of the path on which another exchange has passed the message to its topic, if one has.
pub(super) fn find(catalog: &Catalog, exchange: &str, message: Message<'_>) -> Option<(Found, Option<Handling>)> {
    let (found, crossing) = search(catalog, exchange, message, None)?;
    if found.units < ROUTE_UNITS_MAX || !catalog.rules().isolates_targets() {
        return Some((found, crossing));
    }
    let (divided, crossing) = search(catalog, exchange, message, Some(Shares::default()))?;
    Some((Found { units: found.units + divided.units, ..divided }, crossing))
}

fn search(
    catalog: &Catalog,
    exchange: &str,
    message: Message<'_>,
    shares: Option<Shares>,
) -> Option<(Found, Option<Handling>)> {
    let mut search = Search {
        shares,
        catalog,
        message,
        table: OnceCell::new(),
        grants: FxHashMap::default(),
        sender_grants: OnceCell::new(),
        pending: Vec::new(),
        queues: Vec::new(),
        suspended: Vec::new(),
        dormant_steps: 0,
        crossing: None,
        trace: Vec::new(),
        work: WorkBudget::of(ROUTE_UNITS_MAX),
    };
    match exchange {
        "" => search.visit_default(None, Handling::Wait),
        name => search.start_at(catalog.exchanges.find(message.namespace, name)?),
    }
    let Search { queues, mut suspended, work, table, crossing, shares, trace, .. } = search;
    if !catalog.rules().isolates_targets() {
        suspended.clear();
    }
    let kind = if message.entry == Entry::DeadLettered { RouteKind::DeadLetter } else { RouteKind::Binding };
    let waits_at_length = message.entry == Entry::FromTopic && catalog.rules().keeps_routed_copies();
    let reached = queues
        .into_iter()
        .map(|(key, handling)| Target { waits_at_length, ..Target::queue(key, kind, Some(handling)) });
    let mut targets = Vec::from_iter(reached.chain(suspended.into_iter().map(|key| Target::queue(key, kind, None))));
    merge(catalog, &mut targets);
    let is_incomplete = work.is_spent() || targets.len() > FANOUT_MAX;
    let omitted = shares.map_or(0, |shares| usize::from(shares.passed > 0));
    let found = Found {
        targets,
        is_incomplete,
        omitted,
        units: work.spent(),
        reads_headers: table.get().is_some(),
        trace,
        ..Found::default()
    };
    Some((found, crossing))
}

/// Sorts targets by id, and keeps each once, with the least of its policies. So a queue gets one copy, however many routes match.
pub(super) fn merge(catalog: &Catalog, targets: &mut Vec<Target>) {
    targets.sort_unstable_by_key(|it| (catalog.destinations.get(it.key).id, it.policy.is_none(), it.policy, it.kind));
    targets.dedup_by_key(|target| target.key);
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::catalog::amqp::binding_keys::BindingKeys;

    proptest! {
        #[test]
        fn single_pattern_matches_like_the_index(pattern in "([ab*#]?(\\.[ab*#]?){0,5})?", key in "([ab]?(\\.[ab]?){0,5})?") {
            let mut index = BindingKeys::default();
            index.insert(&pattern, Id(1));
            let work = &mut WorkBudget::of(ROUTE_UNITS_MAX);
            prop_assert_eq!(index.matching(&key, work).count() == 1, matches_pattern(&pattern, &key, work));
        }
    }
}
