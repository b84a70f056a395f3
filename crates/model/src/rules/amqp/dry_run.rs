//! Dry runs: where a publish would go, and which routes it would miss.

use std::collections::BTreeSet;

use restante_proto::limits::usage::LimitScope;
use restante_proto::limits::{DRY_RUN_LISTED_MAX, DRY_RUN_MISSES_MAX};
use restante_proto::messaging::session::is_hidden;
use restante_proto::request::command::encode_content;
use restante_proto::routing::dry_run::{
    Distance, DryRun, DryRunOutcome, DryRunPlace, DryRunPlaceKind, DryRunRequest, DryRunRoute, DryRunRouteKind,
    DryRunSource, DryRunStatus, DryRunTarget,
};
use restante_proto::routing::headers::{self, Envelope};
use restante_proto::routing::{
    Arguments, Binding, BindingTarget, ExchangeKind, TOPIC_EXCHANGE, Value, WHEN_FULL, can_cross,
};
use restante_proto::security::auth::Actor;
use restante_proto::security::permission::{Action, Kind};
use restante_proto::{ErrorCode, Id, SendRejection, Sequence};

use super::matching::{matches_pattern, matches_table, words};
use crate::rules::destinations::capacity::Load;
use crate::rules::sending::sends::Route;
use crate::state::{ensure, valid_name};
use crate::{Destination, Handling, Message, Model, Owner, Role, StoredBinding, covers};

/// The routes that a caller may see.
#[derive(Default)]
struct Routes {
    matching: Vec<DryRunRoute>,
    misses: BTreeSet<(Distance, DryRunRoute)>,
}

fn place(of: &Destination) -> DryRunPlace {
    let kind = match of.role {
        Role::Queue => DryRunPlaceKind::Queue,
        Role::Topic => DryRunPlaceKind::Topic,
        _ => DryRunPlaceKind::Inbox,
    };
    DryRunPlace::new(kind, &of.name)
}

/// The arguments of a binding that are compared with the header `table`, and are not in it.
fn unmatched_arguments(binding: &Binding, table: &Arguments) -> Arguments {
    let mut wanted = binding.arguments.clone();
    let includes_x = matches!(wanted.remove("x-match"), Some(Value::Text(mode)) if mode.ends_with("with-x"));
    wanted.retain(|name, _| (includes_x || !name.starts_with("x-")) && name != WHEN_FULL);
    wanted.retain(|name, value| !table.get(name).is_some_and(|it| it == value || *value == Value::Void));
    wanted
}

impl Model {
    pub(crate) fn answer_dry_run(&self, actor: &Actor, request: &DryRunRequest) -> Result<DryRun, ErrorCode> {
        request.check()?;
        let namespace = actor.namespace;
        let content = encode_content(&request.headers, &vec![0; request.payload_bytes as usize]);
        let mut message = self.message_of_dry_run(content.clone());
        let (keys, may_publish) = match &request.source {
            DryRunSource::Topic(topic) => {
                (vec![topic.as_str()], self.permits(actor, Action::Publish, Kind::Topic, topic))
            }
            DryRunSource::Exchange(exchange) => {
                let keys = Vec::from_iter(Envelope::of(&content).keys());
                (keys.clone(), keys.iter().all(|key| self.may_publish(actor, exchange, key)))
            }
        };
        let (route, when_overfull) = match &request.source {
            DryRunSource::Topic(topic) => {
                message.topic = Some(topic.clone());
                (self.fan_out(namespace, &message, |_| Some(Load::of(&message))), SendRejection::SubscriberFull)
            }
            DryRunSource::Exchange(exchange) => match self.match_publish(actor, exchange, &content) {
                Ok(matched) => {
                    message.topic = matched.crossing.map(|_| valid_name(keys[0]));
                    (
                        self.route_to(namespace, &message, &matched, |_| Some(Load::of(&message))),
                        SendRejection::QueueFull,
                    )
                }
                Err(rejection) => {
                    let hidden_targets = may_publish.then_some(0);
                    return Ok(DryRun { rejection: Some(rejection), hidden_targets, ..DryRun::default() });
                }
            },
        };
        let admitted =
            ensure(route.overfull.is_empty(), when_overfull).and_then(|()| self.without_share(actor, &route, &message));
        let all = self.targets_of(&route, &admitted.clone().unwrap_or_default());
        let visible = all.iter().filter(|(id, _)| self.is_visible(actor, &self.destinations[id]));
        let mut targets = Vec::from_iter(visible.map(|(_, target)| target.clone()));
        targets.sort();
        let hidden_targets = may_publish.then_some((all.len() - targets.len()) as u32);
        let more_targets = targets.len().saturating_sub(DRY_RUN_LISTED_MAX) as u32;
        targets.truncate(DRY_RUN_LISTED_MAX);

        let mut routes = Routes::default();
        self.add_exchange_routes(actor, &request.source, &keys, &message, &mut routes);
        self.add_topic_routes(actor, &message, &mut routes);
        // Of the copies of a route, the one that does the most stands for all.
        routes.matching.sort();
        routes.matching.dedup_by(|later, first| DryRunRoute { status: first.status, ..later.clone() } == *first);
        Ok(DryRun {
            rejection: admitted.err(),
            is_unroutable: route.is_unroutable(),
            targets,
            more_targets,
            hidden_targets,
            routes: routes.matching.into_iter().take(DRY_RUN_LISTED_MAX).collect(),
            misses: routes.misses.into_iter().map(|(_, route)| route).take(DRY_RUN_MISSES_MAX).collect(),
        })
    }

    fn message_of_dry_run(&self, content: bytes::Bytes) -> Message {
        Message {
            id: Id(0),
            run: Id(0)..Id(1),
            from: valid_name("dry-run"),
            producer: Id(0),
            sequence: Sequence(1),
            content,
            topic: None,
            priority: 0,
            timestamp: self.now.utc,
            due: self.now.utc,
            visible_at: self.now.elapsed,
            expires: None,
            receipt: None,
            origin: None,
        }
    }

    /// The recipients that are skipped because their owners lack the storage. A message that displaces another one wherever it goes
    /// is taken to need none.
    fn without_share(&self, actor: &Actor, route: &Route, message: &Message) -> Result<Vec<Id>, SendRejection> {
        let load = Load::of(message);
        let displaces = |id: &Id| {
            let is_tiered = self.destinations[id].messages.values().any(|stored| stored.is_tiered);
            !self.has_capacity(*id, load) && self.can_free_capacity(*id, load) && !is_tiered
        };
        let budget = self.budget(actor.namespace, None);
        let Some(mut budget) =
            budget.filter(|_| !route.held.is_empty() || !route.recipients.iter().chain(&route.logs).all(displaces))
        else {
            return Ok(Vec::new());
        };
        budget.reached_quota().map_or(Ok(()), |limit| Err(SendRejection::StorageQuota { limit }))?;
        let caller = Owner::of(actor);
        route.logs.iter().try_for_each(|id| budget.claim_in(self, &caller, *id, message.cost()))?;
        let mut skipped = Vec::new();
        for id in &route.recipients {
            if !route.rejecting.contains(id) && budget.is_hoarding(self, *id, message.cost()) {
                skipped.push(*id);
            } else if let Err(exceeded) = budget.claim_in(self, &caller, *id, message.cost()) {
                let is_of_user = matches!(exceeded.scope, LimitScope::User | LimitScope::Owner);
                ensure(is_of_user && !route.rejecting.contains(id), exceeded)?;
                skipped.push(*id);
            }
        }
        Ok(skipped)
    }

    fn targets_of(&self, route: &Route, without_share: &[Id]) -> Vec<(Id, DryRunTarget)> {
        let outcome = |id: &Id| match id {
            _ if route.overfull.contains(id) => DryRunOutcome::BlocksPublisher,
            _ if route.suspended.contains(id) => DryRunOutcome::Suspended,
            _ if route.skipped.contains(id) => DryRunOutcome::SkippedFull,
            _ if without_share.contains(id) => DryRunOutcome::SkippedShare,
            _ if route.held.contains(id) => DryRunOutcome::Suspended,
            _ if route.dead_lettering.contains(id) => DryRunOutcome::DeadLettered,
            _ if route.logs.contains(id) => DryRunOutcome::Retained,
            _ => DryRunOutcome::Delivered,
        };
        let target = |id: &Id| {
            let of = &self.destinations[id];
            (*id, DryRunTarget { outcome: outcome(id), place: place(of), is_offline: self.is_offline(of) })
        };
        route.recipients.iter().chain(&route.skipped).chain(&route.logs).map(target).collect()
    }

    /// Adds the subscriptions and the retained topics, if the message reaches a topic.
    fn add_topic_routes(&self, actor: &Actor, message: &Message, routes: &mut Routes) {
        let Some(topic) = &message.topic else { return };
        for of in self.destinations.values().filter(|it| self.is_visible(actor, it)) {
            let route = |kind, filter: &str, status| DryRunRoute::new(kind, None, filter, place(of), status);
            let miss =
                |kind, filter| (Distance::of_key(filter, topic), route(kind, filter, DryRunStatus::PatternMismatch));
            if of.role == Role::Topic && !covers(&of.name, topic) {
                routes.misses.insert(miss(DryRunRouteKind::Retention, &of.name));
            }
            for ((filter, _), it) in of.subscriptions.iter() {
                if !covers(filter, topic) {
                    routes.misses.insert(miss(DryRunRouteKind::Subscription, filter));
                    continue;
                }
                let status = match self.policy(it, of, topic) {
                    _ if it.is_of_session && is_hidden(topic, filter) => DryRunStatus::SystemTopic,
                    None if self.sessions.contains_key(&of.id) => DryRunStatus::Unreadable,
                    None | Some(Handling::Hold) => DryRunStatus::Suspended,
                    Some(policy) if it.is_of_session && self.session_policy(of, it, policy, message).is_none() => {
                        DryRunStatus::Offline
                    }
                    Some(_) => DryRunStatus::Followed,
                };
                routes.matching.push(route(DryRunRouteKind::Subscription, filter, status));
            }
        }
    }

    /// Adds the bindings and the alternates of all exchanges that the message passes, and the crossing.
    fn add_exchange_routes(
        &self,
        actor: &Actor,
        source: &DryRunSource,
        keys: &[&str],
        message: &Message,
        routes: &mut Routes,
    ) {
        let namespace = actor.namespace;
        let crosses = self.crosses(namespace, keys[0]);
        let is_from_topic = matches!(source, DryRunSource::Topic(_));
        let mut pending = match source {
            DryRunSource::Topic(_) => Vec::from_iter(crosses.then(|| TOPIC_EXCHANGE.to_owned())),
            DryRunSource::Exchange(exchange) => vec![exchange.clone()],
        };
        let mut visited = BTreeSet::new();
        while let Some(name) = pending.pop() {
            let Some(exchange) = self.exchange(namespace, &name).filter(|_| visited.insert(name.clone())) else {
                continue;
            };
            let topic = (is_from_topic && name == TOPIC_EXCHANGE).then_some(keys[0]);
            let bindings = self.bindings_from(namespace, &name).into_iter().map(|id| &self.bindings[&id]);
            let mut followed = Vec::new();
            for stored in bindings.filter(|it| !it.is_orphan()) {
                let Some((distance, route)) = self.binding_route(stored, exchange.kind, keys, message, topic) else {
                    continue;
                };
                followed.extend((route.status == DryRunStatus::Followed).then(|| route.to.clone()));
                match distance {
                    _ if !self.may_see_binding(actor, &name, &stored.binding.target) => {}
                    Some(distance) => _ = routes.misses.insert((distance, route)),
                    None => routes.matching.push(route),
                }
            }
            if let Some(route) = self.alternate_route(actor, &name).filter(|_| followed.is_empty() && topic.is_none()) {
                followed.extend((route.status == DryRunStatus::Followed).then(|| route.to.clone()));
                routes.matching.extend(self.permits(actor, Action::Monitor, Kind::Exchange, &name).then_some(route));
            }
            pending.extend(followed.into_iter().filter(|to| to.kind == DryRunPlaceKind::Exchange).map(|to| to.name));
        }
        let (exists, from, to) = if is_from_topic {
            let is_bound = !self.bindings_from(namespace, TOPIC_EXCHANGE).is_empty();
            (is_bound, None, DryRunPlace::new(DryRunPlaceKind::Exchange, TOPIC_EXCHANGE))
        } else {
            (visited.contains(TOPIC_EXCHANGE), Some(TOPIC_EXCHANGE), DryRunPlace::new(DryRunPlaceKind::Topic, keys[0]))
        };
        let is_visible = *source == DryRunSource::Exchange(TOPIC_EXCHANGE.to_owned())
            || self.permits(actor, Action::Monitor, Kind::Exchange, TOPIC_EXCHANGE);
        if exists && is_visible && can_cross(keys[0]) {
            let status = match (crosses, &message.topic) {
                (false, _) => DryRunStatus::CrossingOff,
                (true, None) => DryRunStatus::CrossingDenied,
                (true, Some(_)) => DryRunStatus::Followed,
            };
            routes.matching.push(DryRunRoute::new(DryRunRouteKind::Crossing, from, "", to, status));
        }
    }

    /// Describes a binding, with its distance if it does not match. One that matches but leads to a queue that is being deleted is no
    /// route. Its owner must be able to read `topic`, if there is one.
    fn binding_route(
        &self,
        stored: &StoredBinding,
        kind: ExchangeKind,
        keys: &[&str],
        message: &Message,
        topic: Option<&str>,
    ) -> Option<(Option<Distance>, DryRunRoute)> {
        let binding = &stored.binding;
        let is_to_queue = matches!(binding.target, BindingTarget::Queue(_));
        let to = if is_to_queue { DryRunPlaceKind::Queue } else { DryRunPlaceKind::Exchange };
        let to = DryRunPlace::new(to, binding.target.name());
        let route =
            |status| DryRunRoute::new(DryRunRouteKind::Binding, Some(&binding.source), &binding.key, to, status);
        let by_key = Some(Distance::of_key(&binding.key, keys[0]));
        let table = headers::table(&message.content);
        let may_read = |topic| {
            let owner = self.standing_actor(&stored.owner);
            owner.is_some_and(|owner| self.permits(owner, Action::Subscribe, Kind::Topic, topic))
        };
        Some(match kind {
            ExchangeKind::Direct if !keys.contains(&binding.key.as_str()) => (by_key, route(DryRunStatus::KeyMismatch)),
            ExchangeKind::Topic if !keys.iter().any(|key| matches_pattern(&words(&binding.key), &words(key))) => {
                (by_key, route(DryRunStatus::PatternMismatch))
            }
            ExchangeKind::Headers if !matches_table(binding, &table) => {
                let unmatched = unmatched_arguments(binding, &table);
                (
                    Some(Distance::of_headers(&unmatched)),
                    DryRunRoute { unmatched, ..route(DryRunStatus::HeaderMismatch) },
                )
            }
            _ if is_to_queue && self.usable_queue(stored.owner.namespace, binding.target.name()).is_err() => {
                return None;
            }
            _ if topic.is_some_and(|topic| self.dormant_binding(stored, topic) == Some(false)) => {
                (None, route(DryRunStatus::Unreadable))
            }
            _ if self.is_binding_suspended(stored) => (None, route(DryRunStatus::Suspended)),
            _ if !topic.is_none_or(may_read) => (None, route(DryRunStatus::Unreadable)),
            _ => (None, route(DryRunStatus::Followed)),
        })
    }

    fn alternate_route(&self, caller: &Actor, exchange: &str) -> Option<DryRunRoute> {
        let (alternate, is_permitted) = match self.policy_alternate(caller.namespace, exchange) {
            Some(alternate) => (alternate, true),
            None => {
                let (_, stored) = self.stored_exchange(caller.namespace, exchange)?;
                let alternate = stored.declaration.alternate.as_deref()?;
                let is_permitted = self.acting_for((&stored.owner, &stored.declarers, &[])).into_iter().any(|owner| {
                    self.permits(owner, Action::Subscribe, Kind::Exchange, exchange)
                        && self.may_publish(owner, alternate, "")
                });
                (alternate, is_permitted)
            }
        };
        let status = if !is_permitted {
            DryRunStatus::Suspended
        } else if alternate.is_empty() || self.exchange(caller.namespace, alternate).is_some() {
            DryRunStatus::Followed
        } else {
            DryRunStatus::NoSuchExchange
        };
        let to = DryRunPlace::new(DryRunPlaceKind::Exchange, alternate);
        Some(DryRunRoute::new(DryRunRouteKind::Alternate, Some(exchange), "", to, status))
    }
}
