//! Lists the shared objects of a namespace with their owners.

use std::ops::Bound;

use restante_proto::bridge::END_PREFIX;
use restante_proto::limits::HANDED_OVER_MAX;
use restante_proto::messaging::sharing::Address;
use restante_proto::request::query::Page;
use restante_proto::security::ownership::{Ownership, SharedObject};
use restante_proto::security::permission::Grants;
use restante_proto::{Name, NamespaceId};

use super::scan::{PartialPage, Scan};
use crate::catalog::Catalog;
use crate::catalog::amqp::exchanges::BindingList;
use crate::catalog::destination::{Destination, Role};
use crate::catalog::messaging::bridges::bridge_name;
use crate::catalog::messaging::topics::Feed;
use crate::entry::work::WorkBudget;

type Candidates<'a> = Box<dyn Iterator<Item = SharedObject> + 'a>;

pub(super) fn list<'a>(
    grants: &'a Grants,
    user: Option<&'a Name>,
    after: &Option<SharedObject>,
    limit: u32,
) -> Scan<'a, Page<Ownership>> {
    let namespace = grants.namespace();
    let mut page = PartialPage::new(after, (limit as usize).clamp(1, HANDED_OVER_MAX));
    Scan::new(move |reader, step| {
        let after = page.after();
        let candidates = candidates(reader.catalog, namespace, after.as_ref());
        let later = candidates.filter(|object| Some(object) > after.as_ref());
        page.fill(step, later.map(|object| (object.clone(), object)), |object, step| {
            let owners = reader.catalog.owners_of(namespace, &object);
            step.spend(1 + owners.len() as u64 * WorkBudget::ROW);
            let is_listed = owners.iter().any(|owner| user.is_none() || owner.user.as_ref() == user);
            Ok(is_listed.then_some(Ownership { object, owners }))
        })
    })
}

/// The objects that may exist, in order, from a little before `after` on. Every inbox and queue yields at least one, so that the
/// scan counts it.
fn candidates<'a>(catalog: &'a Catalog, namespace: NamespaceId, after: Option<&'a SharedObject>) -> Candidates<'a> {
    use SharedObject::*;
    let named = move |role, from: Option<&'a Name>| {
        catalog.destinations.range(namespace, role, from.map_or(Bound::Unbounded, Bound::Included))
    };
    // The inboxes and the queues, from `from` on.
    let addressed = move |from: Option<&'a Address>| {
        let inboxes =
            (!matches!(from, Some(Address::Queue(_)))).then(|| named(Role::Client, from.and_then(Address::name)));
        let first_queue = from.filter(|it| matches!(it, Address::Queue(_))).and_then(Address::name);
        inboxes.into_iter().flatten().chain(named(Role::Queue, first_queue))
    };
    let queues = move |from, object: fn(Name) -> SharedObject| -> Candidates<'a> {
        Box::new(named(Role::Queue, from).map(move |queue| object(queue.name.clone())))
    };
    let exchanges = &catalog.exchanges;
    // Each kind starts at `after` if that is of its kind, and else at its beginning.
    let kinds: [&dyn Fn() -> Candidates<'a>; 9] = [
        &|| {
            let from = if let Some(Subscription { subscriber, .. }) = after { Some(subscriber) } else { None };
            Box::new(addressed(from).flat_map(|subscriber| subscriptions(catalog, subscriber)))
        },
        &|| {
            let next = move |after| exchanges.binding(exchanges.binding_after(BindingList::All(namespace), after)?);
            let first = next(if let Some(Binding(after)) = after { Some(after) } else { None });
            let all = std::iter::successors(first, move |stored| next(Some(&stored.binding)));
            Box::new(all.map(|stored| Binding((*stored.binding).clone())))
        },
        &|| {
            let from = if let Some(Schedule(name)) = after { Some(name) } else { None };
            Box::new(catalog.schedules.after(namespace, from).map(|stored| Schedule(stored.name.clone())))
        },
        &|| {
            let from = if let Some(DeadLetterQueue(of)) = after { Some(of) } else { None };
            Box::new(addressed(from).map(|of| DeadLetterQueue(of.address())))
        },
        &|| queues(if let Some(DeadLetterExchange(name)) = after { Some(name) } else { None }, DeadLetterExchange),
        &|| {
            let first = exchanges.name_after(namespace, if let Some(Exchange(name)) = after { name } else { "" });
            Box::new(std::iter::successors(first, move |name| exchanges.name_after(namespace, name)).map(Exchange))
        },
        &|| queues(if let Some(Queue(name)) = after { Some(name) } else { None }, Queue),
        &|| {
            let from = if let Some(Topic(name)) = after { Some(name) } else { None };
            Box::new(catalog.topics.after(namespace, from).map(|topic| Topic(topic.name.clone())))
        },
        &|| {
            let from =
                if let Some(Bridge(name)) = after { Name::new(&format!("{END_PREFIX}{name}")).ok() } else { None };
            let next = move |after: Option<&Name>| {
                catalog.destinations.clients_with_prefix(namespace, END_PREFIX, after).next()
            };
            let ends = std::iter::successors(next(from.as_ref()), move |end| next(Some(&end.name)));
            Box::new(ends.filter_map(bridge_name).map(Bridge))
        },
    ];
    let first_kind = match after {
        None | Some(Subscription { .. }) => 0,
        Some(Binding(_)) => 1,
        Some(Schedule(_)) => 2,
        Some(DeadLetterQueue(_)) => 3,
        Some(DeadLetterExchange(_)) => 4,
        Some(Exchange(_)) => 5,
        Some(Queue(_)) => 6,
        Some(Topic(_)) => 7,
        Some(Bridge(_)) => 8,
    };
    Box::new(Vec::from_iter(kinds[first_kind..].iter().map(|kind| kind())).into_iter().flatten())
}

/// The subscriptions of an inbox or a queue that no session has made, in order. Without any, one that does not exist.
fn subscriptions(catalog: &Catalog, subscriber: &Destination) -> Vec<SharedObject> {
    let mut filters = Vec::new();
    if let Some(config) = &subscriber.config {
        filters.extend(config.topics.keys().filter_map(|id| Some(catalog.topics.get(*id)?.name.clone())));
        let shared = config.filters.iter().filter(|(_, it)| it.feed == Feed::Always);
        filters.extend(shared.filter_map(|(filter, _)| Name::filter(filter).ok()));
    }
    filters.sort_unstable();
    filters.extend(filters.is_empty().then(|| subscriber.name.clone()));
    Vec::from_iter(
        filters.into_iter().map(|filter| SharedObject::Subscription { subscriber: subscriber.address(), filter }),
    )
}
