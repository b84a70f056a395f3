//! Searches in steps for the routes that do not match the message of a dry run, and keeps the nearest.

use std::collections::BTreeSet;
use std::ops::{Bound, Deref};
use std::sync::Arc;

use restante_proto::limits::{DRY_RUN_MISSES_MAX, ROUTE_UNITS_MAX};
use restante_proto::messaging::topic::matches_filter;
use restante_proto::routing::dry_run::{Distance, DryRunRoute, DryRunRouteKind, DryRunStatus};
use restante_proto::routing::{Arguments, Binding};
use restante_proto::security::permission::Grants;
use restante_proto::{Id, Name};

use super::{place_of, visible_binding};
use crate::catalog::Catalog;
use crate::catalog::amqp::exchanges::{BindingList, binding_bytes};
use crate::catalog::destination::Destination;
use crate::catalog::messaging::topics::{Filter, Subscribers};
use crate::catalog::router::trace;
use crate::entry::work::WorkBudget;
use crate::read::scan::{ScanStep, ScanStop};

/// The search, with its progress.
#[derive(Default)]
pub(super) struct Misses {
    nearest: Nearest,
    /// The routing keys, or the topic.
    keys: Vec<String>,
    table: Arguments,
    /// The exchanges whose bindings are left, and the last binding of the first one that was examined.
    exchanges: BTreeSet<String>,
    last_binding: Option<Arc<Binding>>,
    /// Each is `None` if the message does not reach its topic, or once all are examined.
    topics: Option<Position<Name>>,
    filters: Option<Position<Filter>>,
    logs: Option<Position<Name>>,
}

/// How far the topics, the filters or the retained topics are examined.
struct Position<K> {
    from: Bound<K>,
    /// The last subscriber that was examined, if `from` includes its topic or filter.
    last_subscriber: Option<Id>,
}

impl<K> Position<K> {
    fn start() -> Self {
        Self { from: Bound::Unbounded, last_subscriber: None }
    }

    fn after(name: K) -> Self {
        Self { from: Bound::Excluded(name), last_subscriber: None }
    }
}

/// The nearest routes so far.
#[derive(Default)]
struct Nearest {
    /// The routing key or the topic.
    key: String,
    routes: BTreeSet<(Distance, DryRunRoute)>,
}

impl Misses {
    /// Starts a search among the bindings of `exchanges`, and with `reaches_topic` among the subscriptions and retained topics.
    pub fn new(keys: Vec<String>, table: Arguments, exchanges: BTreeSet<String>, reaches_topic: bool) -> Self {
        Self {
            nearest: Nearest { key: keys.first().cloned().unwrap_or_default(), routes: BTreeSet::new() },
            keys,
            table,
            exchanges,
            last_binding: None,
            topics: reaches_topic.then(Position::start),
            filters: reaches_topic.then(Position::start),
            logs: reaches_topic.then(Position::start),
        }
    }

    /// Continues the search. Returns the routes that the holder of `grants` may see, the nearest first.
    pub fn search(
        &mut self,
        catalog: &Catalog,
        grants: &Grants,
        step: &mut ScanStep,
    ) -> Result<Vec<DryRunRoute>, ScanStop> {
        let namespace = grants.namespace();
        self.search_bindings(catalog, grants, step)?;
        if let Some(position) = &mut self.topics {
            let from = position.from.clone();
            for (_, topic) in catalog.topics.range(namespace, from.as_ref()) {
                self.nearest.add_subscribers(catalog, grants, (&topic.name, topic.subscribers()), position, step)?;
            }
            self.topics = None;
        }
        if let Some(position) = &mut self.filters {
            for filter in catalog.topics.filters_of(namespace).range((position.from.clone(), Bound::Unbounded)) {
                self.nearest.add_subscribers(catalog, grants, filter, position, step)?;
            }
            self.filters = None;
        }
        if let Some(position) = &mut self.logs {
            let after = if let Bound::Excluded(name) = &position.from { Some(name) } else { None };
            for log in catalog.destinations.retained_after(namespace, after) {
                step.begin_item()?;
                if let Some(distance) = self.nearest.distance_of_filter(&log.name, step) {
                    self.nearest.add_filter(grants, (DryRunRouteKind::Retention, &log.name, log), distance, step);
                }
                *position = Position::after(log.name.clone());
            }
            self.logs = None;
        }
        Ok(std::mem::take(&mut self.nearest.routes).into_iter().map(|(_, route)| route).collect())
    }

    fn search_bindings(&mut self, catalog: &Catalog, grants: &Grants, step: &mut ScanStep) -> Result<(), ScanStop> {
        let exchanges = &catalog.exchanges;
        while let Some(name) = self.exchanges.first() {
            step.begin_item()?;
            let next = exchanges.find(grants.namespace(), name).and_then(|exchange| {
                let id = exchanges.binding_after(BindingList::From(exchange.id), self.last_binding.as_deref())?;
                Some((exchange.kind, exchanges.binding(id)?))
            });
            self.last_binding = next.map(|(_, stored)| stored.binding.clone());
            let Some((kind, stored)) = next else {
                self.exchanges.pop_first();
                continue;
            };
            let mut work = WorkBudget::of(ROUTE_UNITS_MAX);
            let mismatch = trace::mismatch(stored, kind, &self.keys, &self.table, &mut work);
            step.spend(work.spent() + binding_bytes(&stored.binding) / 64 + self.nearest.key.len() as u64 / 64);
            let Some((status, unmatched)) = mismatch.filter(|_| !exchanges.is_orphan(stored)) else { continue };
            let distance = match status {
                DryRunStatus::HeaderMismatch => Distance::of_headers(&unmatched),
                _ => Distance::of_key(&stored.binding.key, &self.nearest.key),
            };
            if self.nearest.has_room_for(distance)
                && let Some(route) = visible_binding(grants, &stored.binding, status, step)
            {
                self.nearest.add(distance, DryRunRoute { unmatched, ..route }, step);
            }
        }
        Ok(())
    }
}

impl Nearest {
    fn has_room_for(&self, distance: Distance) -> bool {
        self.routes.len() < DRY_RUN_MISSES_MAX || self.routes.last().is_some_and(|(furthest, _)| distance <= *furthest)
    }

    fn add(&mut self, distance: Distance, route: DryRunRoute, step: &mut ScanStep) {
        step.spend(WorkBudget::ROW);
        self.routes.insert((distance, route));
        if self.routes.len() > DRY_RUN_MISSES_MAX {
            self.routes.pop_last();
        }
    }

    /// The distance of a filter from the topic, unless it matches or is too far to be listed.
    fn distance_of_filter(&self, filter: &str, step: &mut ScanStep) -> Option<Distance> {
        step.spend((filter.len() + self.key.len()) as u64 / 32);
        let distance = (!matches_filter(&self.key, filter)).then(|| Distance::of_key(filter, &self.key))?;
        self.has_room_for(distance).then_some(distance)
    }

    /// Adds the route from a filter to a subscriber or a log, if the holder of `grants` may see that.
    fn add_filter(
        &mut self,
        grants: &Grants,
        (kind, filter, to): (DryRunRouteKind, &str, &Destination),
        distance: Distance,
        step: &mut ScanStep,
    ) {
        if step.shows(grants, to) {
            self.add(distance, DryRunRoute::new(kind, None, filter, place_of(to), DryRunStatus::PatternMismatch), step);
        }
    }

    /// Adds the remaining subscribers of a topic or a filter, and moves `position` past it.
    fn add_subscribers<K: Clone + PartialEq + Deref<Target = str>>(
        &mut self,
        catalog: &Catalog,
        grants: &Grants,
        (filter, subscribers): (&K, &Subscribers),
        position: &mut Position<K>,
        step: &mut ScanStep,
    ) -> Result<(), ScanStop> {
        loop {
            step.begin_item()?;
            let last = position.last_subscriber.filter(|_| position.from.as_ref() == Bound::Included(filter));
            let next = subscribers.range((last.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded)).next();
            let Some(((id, (key, subscribed)), distance)) = next.zip(self.distance_of_filter(filter, step)) else {
                *position = Position::after(filter.clone());
                return Ok(());
            };
            if !catalog.topics.has_ended(*id, filter, subscribed) {
                let route = (DryRunRouteKind::Subscription, &**filter, catalog.destinations.get(*key));
                self.add_filter(grants, route, distance, step);
            }
            *position = Position { from: Bound::Included(filter.clone()), last_subscriber: Some(*id) };
        }
    }
}
