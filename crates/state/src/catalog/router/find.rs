//! Finds the targets of a message, on both sides of the crossing between topics and `amq.topic`.

use restante_proto::Id;
use restante_proto::limits::FANOUT_MAX;
use restante_proto::routing::headers::Envelope;
use restante_proto::routing::{Rerouted, TOPIC_EXCHANGE, can_cross};
use restante_proto::security::permission::{Action, Kind};
use restante_proto::{NamespaceId, SendRejection};

use super::bindings::{self, Entry, Message};
use super::policy::Handling;
use super::subscriptions;
use super::targets::{Found, Target};
use crate::catalog::destination::Role;
use crate::catalog::objects::Catalog;
use crate::entry::actor::{Acting, Principal};
use crate::entry::work::WorkBudget;
use crate::index::held_copies::HeldRoute;

/// A message that is being routed.
#[derive(Clone, Copy)]
pub(crate) struct Routed<'a> {
    pub namespace: NamespaceId,
    pub sender: Principal,
    /// The start of its content, with all headers. A publish to a topic needs them only if it [crosses](crosses_to_bindings).
    pub head: &'a [u8],
    pub is_at_most_once: bool,
}

pub(crate) fn crosses(catalog: &Catalog, namespace: NamespaceId) -> bool {
    catalog.access.namespaces.get(&namespace).is_some_and(|it| it.record.crosses_topics)
}

/// Whether a publish to `topic` is matched against bindings too.
#[inline]
pub(crate) fn crosses_to_bindings(catalog: &Catalog, namespace: NamespaceId, topic: &str) -> bool {
    let exchanges = &catalog.exchanges;
    exchanges.binding_count() > 0
        && exchanges.find(namespace, TOPIC_EXCHANGE).is_some_and(|it| exchanges.keys(it.id).is_some())
        && crosses(catalog, namespace)
        && can_cross(topic)
}

/// Whether the key of a binding to which `topic` crosses matches it. The answer is also `true` if `work` does not suffice.
pub(crate) fn matches_binding(catalog: &Catalog, namespace: NamespaceId, topic: &str, work: &mut WorkBudget) -> bool {
    let exchange =
        crosses_to_bindings(catalog, namespace, topic).then(|| catalog.exchanges.find(namespace, TOPIC_EXCHANGE));
    let keys = exchange.flatten().and_then(|exchange| catalog.exchanges.keys(exchange.id));
    keys.is_some_and(|keys| keys.matching(topic, work).next().is_some() || work.is_spent())
}

/// The targets of a publish to `topic`, or of a broadcast for `None`.
pub(crate) fn for_topic(catalog: &mut Catalog, topic: Option<&str>, routed: Routed<'_>) -> Found {
    let mut found = subscriptions::find(catalog, routed.namespace, topic, routed.sender, routed.is_at_most_once);
    if let Some(topic) = topic {
        complete_publish(catalog, &mut found, topic, routed, false);
    }
    measured(catalog, found)
}

fn measured(catalog: &mut Catalog, found: Found) -> Found {
    if found.has_held() {
        catalog.measure();
    }
    found
}

/// Adds the queues that a publish to `topic` reaches through `amq.topic` to its subscribers.
#[inline]
pub(super) fn complete_publish(catalog: &Catalog, found: &mut Found, topic: &str, routed: Routed<'_>, is_traced: bool) {
    let Routed { namespace, sender, head, is_at_most_once } = routed;
    let message = Message { namespace, entry: Entry::FromTopic, keys: &[topic], head, sender: Some(sender), is_traced };
    if crosses_to_bindings(catalog, namespace, topic)
        && let Some((bound, _)) = bindings::find(catalog, TOPIC_EXCHANGE, message)
    {
        found.reads_headers = bound.reads_headers;
        add_crossed(catalog, found, bound);
    }
    // A publisher at QoS 0 never sends again, so a rejection would lose the message for every subscriber.
    if is_at_most_once && catalog.rules().keeps_routed_copies() {
        let is_waiting_queue =
            |it: &&mut Target| it.holds_up_publishers() && catalog.destinations.get(it.key).role == Role::Queue;
        for policy in found.targets.iter_mut().filter(is_waiting_queue).filter_map(|it| it.policy.as_mut()) {
            policy.handling = Handling::Keep;
        }
    }
}

/// The targets of a publish by `acting` to an exchange. The empty name is the default exchange.
pub(crate) fn for_exchange(
    catalog: &mut Catalog,
    exchange: &str,
    acting: &Acting,
    routed: Routed<'_>,
) -> Result<Found, SendRejection> {
    let (mut found, crossing) = through_bindings(catalog, exchange, acting, routed, false)?;
    if let Some(Crossing { topic, path }) = crossing {
        let subscribed =
            subscriptions::find(catalog, routed.namespace, Some(topic), routed.sender, routed.is_at_most_once);
        add_subscribed(catalog, &mut found, subscribed, path);
    }
    Ok(measured(catalog, found))
}

/// How a publish to an exchange reaches the topic that its routing key names.
pub(super) struct Crossing<'a> {
    pub topic: &'a str,
    /// The handling of the path to `amq.topic`.
    pub path: Handling,
}

/// The queues that a publish by `acting` reaches through the bindings of an exchange, and whether it crosses to its topic.
pub(super) fn through_bindings<'a>(
    catalog: &Catalog,
    exchange: &str,
    acting: &Acting,
    routed: Routed<'a>,
    is_traced: bool,
) -> Result<(Found, Option<Crossing<'a>>), SendRejection> {
    let Routed { namespace, sender, head, .. } = routed;
    if catalog.exchanges.find(namespace, exchange).and_then(|it| it.stored).is_some_and(|it| it.declaration.internal) {
        return Err(SendRejection::InternalExchange);
    }
    let keys = Vec::from_iter(Envelope::of(head).keys());
    let topic = keys.first().copied().unwrap_or_default();
    let may_cross = !exchange.is_empty() && crosses(catalog, namespace) && can_cross(topic);
    let entry = Entry::Published { may_cross };
    let message = Message { namespace, entry, keys: &keys, head, sender: Some(sender), is_traced };
    let (mut found, mut crossing) = bindings::find(catalog, exchange, message).ok_or(SendRejection::NoSuchExchange)?;
    if may_cross && (exchange == TOPIC_EXCHANGE || crossing.is_some()) {
        let path = crossing.filter(|_| exchange != TOPIC_EXCHANGE).unwrap_or(Handling::Wait);
        let grants = catalog.access.grants_of_actor(&acting.actor);
        found.units += grants.check_units(topic);
        crossing = grants.allows(Action::Publish, Kind::Topic, topic).then_some(path);
    }
    let crossing = crossing.filter(|_| !found.is_incomplete).map(|path| Crossing { topic, path });
    Ok((found, crossing))
}

/// Adds the subscribers and the logs of the topic to which a message has crossed on a path with this handling.
pub(super) fn add_subscribed(catalog: &Catalog, found: &mut Found, mut subscribed: Found, path: Handling) {
    for policy in subscribed.targets.iter_mut().filter_map(|target| target.policy.as_mut()) {
        policy.handling = policy.handling.max(path);
    }
    found.has_crossed = true;
    found.logs = std::mem::take(&mut subscribed.logs);
    add_crossed(catalog, found, subscribed);
}

/// Adds the targets from the other side of the crossing. Of those that may not make a publisher wait, what exceeds the limits on
/// fan-out is omitted, because they must not get a publish rejected that would pass without them.
fn add_crossed(catalog: &Catalog, found: &mut Found, mut crossed: Found) {
    let matched = crossed.targets.len();
    let refuses = catalog.rules().keeps_routed_copies();
    let must_arrive = |target: &Target| refuses && target.holds_up_publishers();
    let taken = found.targets.len() + crossed.targets.iter().filter(|it| must_arrive(it)).count();
    let mut room = FANOUT_MAX.saturating_sub(taken);
    crossed.targets.retain(|it| must_arrive(it) || room.checked_sub(1).map(|left| room = left).is_some());
    found.is_incomplete |= refuses && (crossed.is_incomplete || (taken > FANOUT_MAX && !crossed.targets.is_empty()));
    found.omitted += (matched - crossed.targets.len()).max(crossed.is_incomplete.into()) + crossed.omitted;
    found.units += crossed.units;
    found.trace.append(&mut crossed.trace);
    if !crossed.targets.is_empty() {
        found.targets.append(&mut crossed.targets);
        bindings::merge(catalog, &mut found.targets);
    }
}

/// The targets of a message whose delay in `exchange` has ended. Like a dead letter, it never crosses to a topic.
pub(crate) fn for_delayed(
    catalog: &Catalog,
    exchange: Id,
    Routed { namespace, sender, head, .. }: Routed<'_>,
) -> Found {
    let keys = Vec::from_iter(Envelope::of(head).keys());
    let entry = Entry::Published { may_cross: false };
    let message = Message { namespace, entry, keys: &keys, head, sender: Some(sender), is_traced: false };
    let found = catalog.exchanges.exchange(exchange).and_then(|it| bindings::find(catalog, &it.name, message));
    found.map(|(found, _)| found).unwrap_or_default()
}

/// The targets of a dead letter with this `route`, or `None` if its exchange does not exist. It never crosses to a topic.
pub(crate) fn for_dead_letter(
    catalog: &Catalog,
    namespace: NamespaceId,
    route: &Rerouted,
    (sender, head): (Option<Principal>, &[u8]),
) -> Option<Found> {
    let copy_keys = Envelope::of(head).copy_keys.into_iter().filter(|_| route.has_copies);
    let keys = Vec::from_iter([route.routing_key.as_str()].into_iter().chain(copy_keys));
    let find = |keys| {
        let message = Message { namespace, entry: Entry::DeadLettered, keys, head, sender, is_traced: false };
        bindings::find(catalog, &route.exchange, message).map(|(found, _)| found)
    };
    let found = find(&keys)?;
    if found.is_incomplete && keys.len() > 1 && catalog.rules().parks_dead_letters() {
        // The sender has chosen the further keys, so they must not hold up the dead letters behind this one.
        return find(&keys[..1]).map(|first| Found { units: first.units + found.units, omitted: 1, ..first });
    }
    Some(found)
}

/// What the routes to the destination at `key` now do with a copy that is held for it, or `None` if none may deliver it. Also returns
/// the work that this took. `head` is needed only for a queue.
pub(crate) fn for_held(
    catalog: &Catalog,
    key: u32,
    (route, topic): (&HeldRoute, Option<&str>),
    (sender, head): (Option<Principal>, &[u8]),
) -> (Option<Handling>, u64) {
    let destination = catalog.destinations.get(key);
    let namespace = destination.namespace;
    let search = |exchange, entry, keys: &[&str], sender| {
        let message = Message { namespace, entry, keys, head, sender, is_traced: false };
        bindings::find(catalog, exchange, message).map(|(found, _)| found)
    };
    let bound = match route {
        HeldRoute::Released => return (Some(Handling::Skip), 0),
        _ if destination.role != Role::Queue => None,
        HeldRoute::Topic => topic
            .filter(|topic| crosses_to_bindings(catalog, namespace, topic))
            .and_then(|topic| search(TOPIC_EXCHANGE, Entry::FromTopic, &[topic], None)),
        HeldRoute::Exchange { name, sender } => {
            let keys = Vec::from_iter(Envelope::of(head).keys());
            search(name, Entry::Published { may_cross: false }, &keys, Some(*sender))
        }
        HeldRoute::DeadLetter(annotation) => {
            let rerouted = annotation.history.as_ref().and_then(|history| history.rerouted.as_deref());
            rerouted.and_then(|rerouted| for_dead_letter(catalog, namespace, rerouted, (sender, head)))
        }
    };
    let bound = bound.unwrap_or_default();
    let topic = topic.filter(|_| !matches!(route, HeldRoute::DeadLetter(_)));
    let (subscribed, units) = topic.map_or((None, 0), |topic| subscriptions::handling_at(catalog, key, topic));
    let found = bound.targets.iter().find(|target| target.key == key).and_then(|target| target.handling());
    // A search that was cut short may have missed the route, so the copy stays.
    let unknown = (bound.is_incomplete || bound.omitted > 0).then_some(Handling::Hold);
    ([subscribed, found, unknown].into_iter().flatten().min(), units + bound.units)
}
