//! Finds and lists subscriptions in steps.

use std::collections::BTreeMap;
use std::ops::Bound;

use restante_proto::messaging::sharing::Address;
use restante_proto::request::query::{Page, Subscription};
use restante_proto::security::permission::Grants;
use restante_proto::{ErrorCode, Id, Name, NamespaceId};

use super::pages::{Reader, capped};
use super::scan::{PartialPage, Scan, ScanStep, ScanStop};
use crate::catalog::destination::Destination;
use crate::catalog::messaging::topics::{Subscribed, Subscribers};
use crate::entry::work::WorkBudget;
use crate::index::log::LogId;

/// A search for the subscriptions that match a topic, or all topics of a family.
pub(super) struct Matching<'a> {
    namespace: NamespaceId,
    topic: &'a str,
    /// The places that are left. The last is searched first.
    places: Vec<Place<'a>>,
}

enum Place<'a> {
    /// The subscriptions to the topic itself.
    Topic,
    /// The subscriptions to one filter.
    Filter(String),
    /// The filters that start with a prefix, and then match these remaining levels.
    Below(String, &'a str),
}

impl<'a> Matching<'a> {
    pub fn new(namespace: NamespaceId, topic: &'a str) -> Self {
        Self { namespace, topic, places: vec![Place::Below(String::new(), topic), Place::Topic] }
    }

    /// Calls `visit` with the subscribers of the topic, for which it passes no filter, and with those of each matching
    /// filter. If `visit` stops, the next step calls it for the same filter again.
    pub fn visit(
        &mut self,
        reader: &Reader<'_>,
        step: &mut ScanStep,
        mut visit: impl FnMut(Option<&str>, &Subscribers, &mut ScanStep) -> Result<(), ScanStop>,
    ) -> Result<(), ScanStop> {
        let topics = &reader.catalog.topics;
        let filters = reader.catalog.topics.filters_of(self.namespace);
        while let Some(place) = self.places.last() {
            let found = match place {
                Place::Topic => {
                    let topic = topics.id_of(self.namespace, self.topic).and_then(|id| topics.get(id));
                    topic.map(|topic| (None, topic.subscribers()))
                }
                Place::Filter(filter) => filters.get(&**filter).map(|all| (Some(&**filter), all)),
                Place::Below(..) => step.begin_item().map(|()| None)?,
            };
            found.map_or(Ok(()), |(filter, subscribers)| visit(filter, subscribers, step))?;
            let Some(Place::Below(prefix, rest)) = self.places.pop() else { continue };
            // This also pays for the lookups of the up to three filters that are added below.
            step.spend(8 + prefix.len() as u64 / 32);
            let first = filters.range::<str, _>((Bound::Included(&*prefix), Bound::Unbounded)).next();
            if first.is_some_and(|(filter, _)| filter.starts_with(&prefix)) {
                self.descend(&prefix, rest);
            }
        }
        Ok(())
    }

    fn descend(&mut self, prefix: &str, rest: &'a str) {
        let (level, more) = rest.split_once('.').map_or((rest, None), |(level, more)| (level, Some(more)));
        let covering: &[&str] = match level {
            ">" => &[],
            "*" => &["*"],
            _ => &["*", level],
        };
        self.places.extend(covering.iter().map(|level| match more {
            Some(more) => Place::Below([prefix, level, "."].concat(), more),
            None => Place::Filter([prefix, level].concat()),
        }));
        self.places.push(Place::Filter([prefix, ">"].concat()));
    }
}

/// The order of a listing: the subscriber, the topic or filter, and whether it is a filter. A session can have both.
type Order = (Id, Name, bool);

/// The first subscriptions after some place, which are found in any order.
struct Candidates<'a> {
    after: Option<&'a (Id, Name)>,
    count: usize,
    first: BTreeMap<Order, (LogId, Address, Subscribed)>,
}

impl Candidates<'_> {
    fn add(&mut self, subscriber: &Destination, (name, is_filter): (&str, bool), subscribed: &Subscribed) {
        if self.after.is_none_or(|(id, filter)| (subscriber.id, name) > (*id, filter.as_str()))
            && let Ok(name) = Name::filter(name)
        {
            self.first.insert(
                (subscriber.id, name, is_filter),
                (subscriber.log_id(), subscriber.address(), subscribed.clone()),
            );
            if self.first.len() > self.count {
                self.first.pop_last();
            }
        }
    }

    /// Whether a subscription of `subscriber` could still be among the first.
    fn has_room_for(&self, subscriber: Id) -> bool {
        self.first.len() < self.count || self.first.last_key_value().is_some_and(|(last, _)| subscriber <= last.0)
    }

    /// Adds those of one subscriber. It has few topics, and its filters are in order.
    fn add_own(&mut self, reader: &Reader<'_>, key: u32, step: &mut ScanStep) -> Result<(), ScanStop> {
        step.begin_item()?;
        let subscriber = reader.catalog.destinations.get(key);
        let Some(config) = &subscriber.config else { return Ok(()) };
        let after = self.after.filter(|(id, _)| *id == subscriber.id);
        let from = after.map_or(Bound::Unbounded, |(_, filter)| Bound::Excluded(filter.as_str()));
        let filters = config.filters.range::<str, _>((from, Bound::Unbounded)).take(self.count);
        let topics =
            config.topics.iter().filter_map(|(id, it)| Some(((&*reader.catalog.topics.get(*id)?.name, false), it)));
        for (name, subscribed) in topics.chain(filters.map(|(filter, it)| ((&**filter, true), it))) {
            step.spend(4);
            self.add(subscriber, name, subscribed);
        }
        Ok(())
    }
}

pub(super) fn list<'a>(
    grants: &'a Grants,
    of: &'a Address,
    after: Option<&'a (Id, Name)>,
    limit: u32,
) -> Scan<'a, Page<Subscription>> {
    let namespace = grants.namespace();
    let start = Bound::Included(after.map_or(Id(0), |after| after.0));
    let mut candidates = Candidates { after, count: capped(limit) + 1, first: BTreeMap::new() };
    let mut matching = None;
    let mut page = PartialPage::<Order, _>::new(&None, capped(limit));
    let mut are_found = false;
    // The filter whose subscribers are being examined, and where those that are left start.
    let mut current = None::<String>;
    let mut from = start;
    Scan::new(move |reader, step| {
        let catalog = reader.catalog;
        let destinations = &reader.catalog.destinations;
        match of {
            _ if are_found => {}
            Address::Broadcast => {}
            Address::Queue(name) => candidates.add_own(reader, catalog.queue_key(namespace, name)?, step)?,
            Address::Inbox(name) => {
                let key = destinations.client_key_of(namespace, name).ok_or(ErrorCode::NotRegistered)?;
                candidates.add_own(reader, key, step)?;
            }
            Address::Topic(topic) => {
                let matching = matching.get_or_insert_with(|| Matching::new(namespace, topic));
                matching.visit(reader, step, |filter, subscribers, step| {
                    if current.as_deref() != filter {
                        current = filter.map(str::to_owned);
                        from = start;
                    }
                    for (id, (key, subscribed)) in subscribers.range((from, Bound::Unbounded)) {
                        if !candidates.has_room_for(*id) {
                            break;
                        }
                        step.begin_item()?;
                        let has_ended = filter.is_some_and(|it| catalog.topics.has_ended(*id, it, subscribed));
                        if !has_ended && step.shows(grants, destinations.get(*key)) {
                            step.spend(WorkBudget::ROW);
                            let name = (filter.unwrap_or(topic), filter.is_some());
                            candidates.add(destinations.get(*key), name, subscribed);
                        }
                        from = Bound::Excluded(*id);
                    }
                    Ok(())
                })?;
            }
        }
        are_found = true;
        let left = candidates.first.range((page.after().map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded));
        page.fill(step, left.map(|it| (it.0.clone(), it)), |((id, filter, _), (log, address, subscribed)), step| {
            // A subscriber that was deleted meanwhile is still listed, because a short page would end the listing.
            let subscriber = catalog.owner_of(*log).map(|key| destinations.get(key));
            Ok(Some(Subscription {
                subscriber: address.clone(),
                subscriber_id: *id,
                filter: filter.clone(),
                when_full: catalog.shown_policy(subscribed, filter),
                is_stated: subscribed.is_stated,
                suspended: subscriber.is_some_and(|it| reader.is_suspended(subscribed, it, filter, step)),
                owners: catalog.subscription_owners(namespace, address, filter),
            }))
        })
    })
}

impl Reader<'_> {
    /// Whether a subscription is suspended. For a shared group, that may depend on each member.
    pub(super) fn is_suspended(
        &self,
        subscribed: &Subscribed,
        subscriber: &Destination,
        filter: &str,
        step: &mut ScanStep,
    ) -> bool {
        let members = self.catalog.sessions.owners_in_group(subscriber.namespace, &subscriber.name);
        let mut members = members.into_iter().flatten();
        let first = members.next().map_or(subscribed.by, |(owner, _)| owner);
        step.spend(self.owner_units(first, filter) * (1 + members.count() + 2 * subscribed.co_owners().len()) as u64);
        self.catalog.is_suspended(subscribed, subscriber, filter)
    }
}
