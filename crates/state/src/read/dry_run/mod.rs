//! Answers a dry run.
//!
//! The first item of the scan routes the message and judges its targets, so that they belong to one state. That takes about as much
//! work as the publish. The later items check what the caller may see, and search for the routes that [miss](misses) the message.

mod misses;

use std::collections::BTreeSet;

use restante_proto::SendRejection;
use restante_proto::limits::{DRY_RUN_LISTED_MAX, FANOUT_MAX};
use restante_proto::messaging::session::is_at_most_once;
use restante_proto::messaging::topic::excess_bytes;
use restante_proto::routing::dry_run::{
    DryRun, DryRunOutcome, DryRunPlace, DryRunPlaceKind, DryRunRequest, DryRunRoute, DryRunRouteKind, DryRunSource,
    DryRunStatus, DryRunTarget,
};
use restante_proto::routing::headers::{self, Envelope};
use restante_proto::routing::{Binding, BindingTarget, TOPIC_EXCHANGE, can_cross};
use restante_proto::security::permission::{Action, Grants, Kind};
use rustc_hash::FxHashSet;

use self::misses::Misses;
use super::scan::{Scan, ScanStep, ScanStop};
use crate::catalog::Catalog;
use crate::catalog::destination::{Destination, Role, counted_bytes};
use crate::catalog::router::trace;
use crate::catalog::router::{self, Found, Load, Route, Routed, Traced, Verdict};
use crate::entry::actor::{Acting, Principal};
use crate::entry::work::WorkBudget;
use crate::index::log::LogId;

pub(super) fn scan<'a>(grants: &'a Grants, request: &'a DryRunRequest) -> Scan<'a, DryRun> {
    let mut progress = None;
    Scan::new(move |reader, step| {
        let progress = match &mut progress {
            Some(progress) => progress,
            None => {
                step.begin_item()?;
                request.check()?;
                progress.insert(Progress::start(reader.catalog, grants, request, step))
            }
        };
        progress.list_targets(reader.catalog, grants, step)?;
        progress.list_routes(reader.catalog, grants, step)?;
        progress.answer.misses = progress.misses.search(reader.catalog, grants, step)?;
        Ok(std::mem::take(&mut progress.answer))
    })
}

/// A dry run whose message has been routed.
#[derive(Default)]
struct Progress {
    answer: DryRun,
    /// The targets that are yet to be listed or counted.
    targets: Vec<Judged>,
    /// The matching routes that are yet to be listed.
    trace: Vec<Traced>,
    misses: Misses,
}

struct Judged {
    log: LogId,
    outcome: DryRunOutcome,
    is_offline: bool,
}

impl Progress {
    fn start(catalog: &Catalog, grants: &Grants, request: &DryRunRequest, step: &mut ScanStep) -> Self {
        let acting = Acting::new(grants.actor().clone());
        let head = request.head();
        let namespace = grants.namespace();
        let routed =
            Routed { namespace, sender: acting.principal, head: &head, is_at_most_once: is_at_most_once(&head) };
        let (keys, found) = match &request.source {
            DryRunSource::Topic(topic) => (vec![topic.as_str()], Ok(trace::for_topic(catalog, topic, routed))),
            DryRunSource::Exchange(exchange) => {
                (Envelope::of(&head).keys().collect(), trace::for_exchange(catalog, exchange, &acting, routed))
            }
        };
        let key = keys.first().copied().unwrap_or_default();
        step.spend(
            WorkBudget::ROW + head.len() as u64 / 64 + keys.iter().map(|it| grants.check_units(it)).sum::<u64>(),
        );
        let may_publish = match &request.source {
            DryRunSource::Topic(topic) => grants.allows(Action::Publish, Kind::Topic, topic),
            DryRunSource::Exchange(exchange) => keys.iter().all(|key| grants.may_publish(exchange, key)),
        };
        let mut answer = DryRun { hidden_targets: may_publish.then_some(0), ..DryRun::default() };
        let found = match found {
            Ok(found) => found,
            Err(rejection) => {
                return Self { answer: DryRun { rejection: Some(rejection), ..answer }, ..Self::default() };
            }
        };
        step.spend(found.units + (found.targets.len() + found.trace.len()) as u64);

        let is_to_topic = matches!(request.source, DryRunSource::Topic(_));
        let topic = (is_to_topic || found.has_crossed).then_some(key);
        let payload_bytes = u64::from(request.payload_bytes);
        let bytes = head.len() as u64 + payload_bytes + topic.map_or(0, excess_bytes);
        let load = Load { bytes, payload_bytes, ..Load::default() };
        let (targets, rejection) = judge(catalog, grants, &found, load, is_to_topic);
        answer.rejection = rejection;
        answer.is_unroutable = targets.is_empty() && found.omitted == 0 && !found.is_incomplete;

        let exchanges = visited_exchanges(catalog, grants, &request.source, &found);
        let has_crossing = is_to_topic || exchanges.contains(TOPIC_EXCHANGE);
        answer.routes.extend(has_crossing.then(|| crossing(catalog, grants, &request.source, key, &found)).flatten());
        let keys = keys.iter().map(|key| (*key).to_owned()).collect();
        let misses = Misses::new(keys, headers::table(&head), exchanges, topic.is_some());
        Self { answer, targets, trace: found.trace, misses }
    }

    fn list_targets(&mut self, catalog: &Catalog, grants: &Grants, step: &mut ScanStep) -> Result<(), ScanStop> {
        while let Some(&Judged { log, outcome, is_offline }) = self.targets.last() {
            step.begin_item()?;
            self.targets.pop();
            let destination = catalog.owner_of(log).map(|key| catalog.destinations.get(key));
            let Some(destination) = destination.filter(|it| step.shows(grants, it)) else {
                self.answer.hidden_targets = self.answer.hidden_targets.map(|hidden| hidden + 1);
                continue;
            };
            step.spend(WorkBudget::ROW);
            let listed = &mut self.answer.targets;
            let target = DryRunTarget { outcome, place: place_of(destination), is_offline };
            listed.insert(listed.partition_point(|other| *other < target), target);
            self.answer.more_targets += u32::from(listed.len() > DRY_RUN_LISTED_MAX);
            listed.truncate(DRY_RUN_LISTED_MAX);
        }
        Ok(())
    }

    fn list_routes(&mut self, catalog: &Catalog, grants: &Grants, step: &mut ScanStep) -> Result<(), ScanStop> {
        while let Some(traced) = self.trace.last() {
            step.begin_item()?;
            let route = visible_route(catalog, grants, traced, step);
            self.trace.pop();
            let Some(route) = route else { continue };
            step.spend(WorkBudget::ROW);
            let listed = &mut self.answer.routes;
            let identity = (route.kind, &route.exchange, &route.key, &route.to);
            match listed.binary_search_by(|it| (it.kind, &it.exchange, &it.key, &it.to).cmp(&identity)) {
                Ok(position) => listed[position].status = listed[position].status.min(route.status),
                Err(position) => listed.insert(position, route),
            }
            listed.truncate(DRY_RUN_LISTED_MAX);
        }
        Ok(())
    }
}

/// Decides on each copy, and returns why the publish would be rejected, if it would.
fn judge(
    catalog: &Catalog,
    grants: &Grants,
    found: &Found,
    load: Load,
    is_to_topic: bool,
) -> (Vec<Judged>, Option<SendRejection>) {
    let verdicts = Vec::from_iter(found.targets.iter().map(|target| (*target, target.verdict(catalog, load))));
    let mut route = Route::to_logs_of(found);
    verdicts.iter().for_each(|(target, verdict)| route.add(*target, *verdict));
    let full_logs = FxHashSet::from_iter(found.full_logs(catalog, |_| load));
    let admitted = if found.is_incomplete || found.targets.len() > FANOUT_MAX {
        Err(SendRejection::TooManyInboxes { inboxes: found.targets.len() as u32, limit: FANOUT_MAX as u32 })
    } else if !full_logs.is_empty() || verdicts.iter().any(|(_, verdict)| *verdict == Verdict::Wait) {
        Err(if is_to_topic { SendRejection::SubscriberFull } else { SendRejection::QueueFull })
    } else {
        admit(catalog, grants, &mut route, load.bytes)
    };
    let skipped = FxHashSet::from_iter(route.skipped.into_iter().filter(|_| admitted.is_ok()));
    let outcomes = verdicts.into_iter().map(|(target, verdict)| {
        let outcome = match verdict {
            Verdict::Wait => DryRunOutcome::BlocksPublisher,
            Verdict::Skip => DryRunOutcome::SkippedFull,
            Verdict::Suspended => DryRunOutcome::Suspended,
            _ if skipped.contains(&target.key) => DryRunOutcome::SkippedShare,
            Verdict::Hold => DryRunOutcome::Suspended,
            Verdict::DeadLetter => DryRunOutcome::DeadLettered,
            Verdict::Deliver => DryRunOutcome::Delivered,
        };
        (target.key, outcome)
    });
    let in_log =
        |key: u32| if full_logs.contains(&key) { DryRunOutcome::BlocksPublisher } else { DryRunOutcome::Retained };
    let judged = outcomes.chain(found.logs.iter().map(|key| (*key, in_log(*key)))).map(|(key, outcome)| Judged {
        log: catalog.destinations.get(key).log_id(),
        outcome,
        is_offline: catalog.is_offline(key),
    });
    (judged.collect(), admitted.err())
}

/// Holds the copies of a message of `bytes` bytes to the storage limits. Unlike a publish, it does not read the messages that they
/// would displace, and takes those to be just as large.
fn admit(catalog: &Catalog, grants: &Grants, route: &mut Route, bytes: u64) -> Result<(), SendRejection> {
    let displaces = |key: &u32| {
        // A tiered message frees next to nothing.
        let is_tiered = catalog.destinations.get(*key).tier().messages > 0;
        catalog.lacks_capacity(*key, bytes, 0) && catalog.can_free_capacity(*key, bytes, 0) && !is_tiered
    };
    let cost = counted_bytes(1, bytes);
    let copies = (route.recipients.len() + route.logs.len()) as u64;
    let mut budget = catalog.measured_budget(grants.namespace(), None);
    if budget.is_ample_for(cost * copies)
        || (route.held.is_empty() && route.recipients.iter().chain(&route.logs).all(displaces))
    {
        return Ok(());
    }
    budget.check_quota()?;
    Ok(route.claim(catalog, &mut budget, Principal::of(grants.actor()), cost, true)?)
}

/// The exchanges through which the message passes.
fn visited_exchanges(catalog: &Catalog, grants: &Grants, source: &DryRunSource, found: &Found) -> BTreeSet<String> {
    let first = match source {
        DryRunSource::Topic(topic) => {
            router::crosses_to_bindings(catalog, grants.namespace(), topic).then_some(TOPIC_EXCHANGE)
        }
        DryRunSource::Exchange(exchange) => Some(exchange.as_str()),
    };
    let further = found.trace.iter().filter_map(|traced| match traced {
        Traced::Binding { binding, status: DryRunStatus::Followed } => match &binding.target {
            BindingTarget::Exchange(name) => Some(name.as_str()),
            BindingTarget::Queue(_) => None,
        },
        Traced::Alternate { to, status: DryRunStatus::Followed, .. } => Some(&**to),
        _ => None,
    });
    first.into_iter().chain(further).map(str::to_owned).collect()
}

/// The crossing from the topic `key` to the bindings of `amq.topic`, or from that exchange to the topic, if the caller may see it.
fn crossing(
    catalog: &Catalog,
    grants: &Grants,
    source: &DryRunSource,
    key: &str,
    found: &Found,
) -> Option<DryRunRoute> {
    let is_source = matches!(source, DryRunSource::Exchange(name) if name == TOPIC_EXCHANGE);
    if !can_cross(key) || !(is_source || grants.allows(Action::Monitor, Kind::Exchange, TOPIC_EXCHANGE)) {
        return None;
    }
    let (exchange, to) = match source {
        DryRunSource::Topic(_) => {
            catalog.exchanges.keys(catalog.exchanges.find(grants.namespace(), TOPIC_EXCHANGE)?.id)?;
            (None, DryRunPlace::new(DryRunPlaceKind::Exchange, TOPIC_EXCHANGE))
        }
        DryRunSource::Exchange(_) => (Some(TOPIC_EXCHANGE), DryRunPlace::new(DryRunPlaceKind::Topic, key)),
    };
    let status = if !router::crosses(catalog, grants.namespace()) {
        DryRunStatus::CrossingOff
    } else if exchange.is_some() && !found.has_crossed {
        DryRunStatus::CrossingDenied
    } else {
        DryRunStatus::Followed
    };
    Some(DryRunRoute::new(DryRunRouteKind::Crossing, exchange, "", to, status))
}

/// Describes a route, if listings show it to the holder of `grants`.
fn visible_route(catalog: &Catalog, grants: &Grants, traced: &Traced, step: &mut ScanStep) -> Option<DryRunRoute> {
    match traced {
        Traced::Subscription { filter, subscriber, status } => {
            let subscriber = catalog.destinations.get(catalog.owner_of(*subscriber)?);
            let to = step.shows(grants, subscriber).then(|| place_of(subscriber))?;
            Some(DryRunRoute::new(DryRunRouteKind::Subscription, None, filter, to, *status))
        }
        Traced::Binding { binding, status } => visible_binding(grants, binding, *status, step),
        Traced::Alternate { of, to, status } => {
            step.spend(grants.check_units(of));
            let to = grants.allows(Action::Monitor, Kind::Exchange, of).then_some(to)?;
            let to = DryRunPlace::new(DryRunPlaceKind::Exchange, to);
            Some(DryRunRoute::new(DryRunRouteKind::Alternate, Some(of), "", to, *status))
        }
    }
}

fn visible_binding(
    grants: &Grants,
    binding: &Binding,
    status: DryRunStatus,
    step: &mut ScanStep,
) -> Option<DryRunRoute> {
    let Binding { source, target, key, .. } = binding;
    step.spend(grants.check_units(source) + grants.check_units(target.name()));
    let kind = match target {
        BindingTarget::Queue(_) => DryRunPlaceKind::Queue,
        BindingTarget::Exchange(_) => DryRunPlaceKind::Exchange,
    };
    let to = grants.may_see_binding(source, target).then(|| DryRunPlace::new(kind, target.name()))?;
    Some(DryRunRoute::new(DryRunRouteKind::Binding, Some(source), key, to, status))
}

fn place_of(destination: &Destination) -> DryRunPlace {
    let kind = match destination.role {
        Role::Queue => DryRunPlaceKind::Queue,
        Role::Topic => DryRunPlaceKind::Topic,
        Role::Client | Role::ReplyInbox | Role::Anonymous => DryRunPlaceKind::Inbox,
    };
    DryRunPlace::new(kind, &destination.name)
}
