//! Matches a topic against subscriptions.

use std::sync::Arc;

use restante_proto::NamespaceId;
use restante_proto::limits::{FANOUT_MAX, FANOUT_PER_USER_MAX};
use restante_proto::messaging::session::is_hidden;
use restante_proto::messaging::sharing::WhenFull;
use restante_proto::routing::RouteKind;
use restante_proto::routing::dry_run::DryRunStatus;
use restante_proto::security::permission::{Action, Delivery, DeliveryClass, Grants, Kind, TopicRights};
use rustc_hash::FxHashMap;

use super::permissions::{Owners, handling};
use super::policy::{Handling, Policy};
use super::targets::Traced;
use super::targets::{Found, Target};
use crate::catalog::destination::{Destination, Role};
use crate::catalog::messaging::topics::{Feed, Matches, Subscribed};
use crate::catalog::objects::Catalog;
use crate::entry::actor::Principal;
use crate::index::log::LogId;

/// The units of work that it takes to fill in the placeholders of a pattern.
const FILL_UNITS: u64 = 4;

/// The permission checks of one publish. The subscribers of a user share a check, unless the topic contains their client ids.
pub(crate) struct PublishChecks<'a> {
    catalog: &'a Catalog,
    topic: &'a str,
    /// For each owner, whether its permissions may depend on the client id, and whether it is dormant.
    owners: FxHashMap<Principal, (bool, bool)>,
    known: FxHashMap<(Principal, DeliveryClass), TopicRights>,
    /// The work so far, which the caller must charge to its budget.
    pub units: u64,
}

impl<'a> PublishChecks<'a> {
    pub fn new(catalog: &'a Catalog, topic: &'a str) -> Self {
        Self { catalog, topic, owners: FxHashMap::default(), known: FxHashMap::default(), units: 0 }
    }

    /// How a subscription of the destination at `key` takes the topic, or `None` if no owner has the permission for it.
    pub fn handling(&mut self, subscribed: &Subscribed, key: u32) -> Option<Handling> {
        let catalog = self.catalog;
        let subscriber = catalog.destinations.get(key);
        let wanted = wanted_by(catalog, subscribed);
        let own = handling_of_first_owner(catalog, subscribed, subscriber, |owner, log| self.rights(owner, log));
        if subscribed.co_owners.is_none() || own == Some(wanted) {
            return own;
        }
        let session = catalog.session_name_at(subscriber.log_id());
        let dormant = subscribed.co_owners().iter().filter(|actor| catalog.is_dormant(actor));
        let dormant = dormant.map(|actor| (catalog.access.grants_if_enabled(actor).in_session(session), true));
        let current = co_owner_grants(catalog, subscribed, subscriber).map(|grants| (grants, false));
        let others = current.chain(dormant).filter_map(|(grants, is_dormant)| {
            self.units += FILL_UNITS + 2 * grants.check_units(self.topic);
            let allows = |action| grants.allows(action, Kind::Topic, self.topic);
            handling(catalog, (allows(Action::Subscribe), is_dormant), || allows(Action::Manage), wanted)
        });
        others.chain(own).min()
    }

    /// The rights of `owner` on the topic, and whether it is dormant.
    fn rights(&mut self, owner: Principal, log: LogId) -> Option<(TopicRights, bool)> {
        let catalog = self.catalog;
        let access = &self.catalog.access;
        let actor = &catalog.accounts.get(owner)?.record.actor;
        let Some(subject) = &actor.subject else { return Some((TopicRights::ALL, false)) };
        let (depends, is_dormant) = *self.owners.entry(owner).or_insert_with(|| match catalog.is_dormant(actor) {
            true => (true, true),
            false => (access.depends_on_client_id(actor), false),
        });
        if !is_dormant && catalog.has_expired_login(actor) {
            return None;
        }
        self.units += u64::from(depends);
        let delivery = Delivery::new(self.topic, if depends { catalog.session_name_at(log) } else { None });
        let mut check = || {
            let mut filled = 0;
            let permissions = access.permissions_of(subject, is_dormant);
            let rights = delivery.rights(actor.namespace, subject, permissions, &mut filled);
            self.units += access.permission_count(actor) + filled * FILL_UNITS;
            rights
        };
        let rights = match delivery.class() {
            Some(class) => *self.known.entry((owner, class)).or_insert_with(check),
            None => check(),
        };
        Some((rights, is_dormant))
    }
}

/// What a subscription does for an owner who has every permission.
#[inline]
fn wanted_by(catalog: &Catalog, subscribed: &Subscribed) -> Handling {
    match subscribed.when_full {
        WhenFull::Skip if !subscribed.is_stated => Handling::without_waiting(catalog.rules()),
        when_full => Handling::stated(when_full),
    }
}

/// How a subscription takes topics on which its first owner has `rights`, or `None` if it may not. That of a shared group acts for
/// whichever member may do most.
fn handling_of_first_owner(
    catalog: &Catalog,
    subscribed: &Subscribed,
    subscriber: &Destination,
    mut rights: impl FnMut(Principal, LogId) -> Option<(TopicRights, bool)>,
) -> Option<Handling> {
    let wanted = wanted_by(catalog, subscribed);
    // Without authentication there is nothing to check, and this runs for every subscriber of every publish.
    if subscriber.role != Role::Queue && !catalog.is_user(subscribed.by) {
        return Some(wanted);
    }
    let mut of = |(owner, log)| {
        let (allowed, is_dormant) = rights(owner, log)?;
        handling(catalog, (allowed.subscribes, is_dormant), || allowed.manages, wanted)
    };
    if subscriber.role == Role::Queue
        && !catalog.is_user(subscribed.by)
        && let Some(members) = catalog.sessions.owners_in_group(subscriber.namespace, &subscriber.name)
    {
        let mut least = None;
        for member in members.filter_map(of) {
            least = least.into_iter().chain([member]).min();
            if member == wanted {
                break;
            }
        }
        return least;
    }
    of((subscribed.by, subscriber.log_id()))
}

/// The permissions of the further owners of a subscription, within the session of its subscriber if that has one.
fn co_owner_grants<'a>(
    catalog: &'a Catalog,
    subscribed: &'a Subscribed,
    subscriber: &'a Destination,
) -> impl Iterator<Item = Grants> {
    let current = subscribed.co_owners().iter().filter(|actor| catalog.is_current(actor));
    current.map(|actor| catalog.access.grants_of_actor(actor).in_session(catalog.session_name_at(subscriber.log_id())))
}

impl Catalog {
    pub(in crate::catalog) fn session_name_at(&self, log: LogId) -> Option<&str> {
        let client = self.sessions.by_log.get(&log).and_then(|_| self.owner_of(log));
        client.map(|key| self.destinations.get(key).name.as_str())
    }

    /// Whether no owner of a subscription to `filter` may read it. For a session, that means none of its topics.
    pub(crate) fn is_suspended(&self, subscribed: &Subscribed, subscriber: &Destination, filter: &str) -> bool {
        let grants_at = |owner, log| Some(self.standing_grants(owner)?.in_session(self.session_name_at(log)));
        let reads_all = |grants: Grants| grants.allows(Action::Subscribe, Kind::Topic, filter);
        let reads_a_part =
            || grants_at(subscribed.by, subscriber.log_id()).is_some_and(|it| it.may_subscribe_within(filter));
        // Whether the subscription may reject publishes is of no interest here.
        let rights =
            |owner, log| Some((TopicRights { subscribes: reads_all(grants_at(owner, log)?), manages: true }, false));
        handling_of_first_owner(self, subscribed, subscriber, rights).is_none()
            && !co_owner_grants(self, subscribed, subscriber).any(reads_all)
            && !(self.sessions.by_log.contains_key(&subscriber.log_id()) && reads_a_part())
    }

    /// Whether an owner of a subscription to `filter` may manage all of its topics, and so may make their publishers wait.
    pub(crate) fn may_hold_up(&self, subscribed: &Subscribed, filter: &str) -> bool {
        let owners = Owners { first: subscribed.by, others: subscribed.co_owners(), editors: &[] };
        owners.grants(self).any(|grants| grants.allows(Action::Manage, Kind::Topic, filter))
    }

    /// The policy that listings show for a subscription to `filter`.
    pub(crate) fn shown_policy(&self, subscribed: &Subscribed, filter: &str) -> WhenFull {
        let is_default = subscribed.feed == Feed::Always && !subscribed.is_stated && self.rules().keeps_routed_copies();
        match subscribed.when_full {
            WhenFull::Reject if is_default && !self.may_hold_up(subscribed, filter) => WhenFull::Skip,
            when_full => when_full,
        }
    }
}

/// The least handling among the subscriptions of the destination at `key` that match `topic`, and the work that it took.
pub(super) fn handling_at(catalog: &Catalog, key: u32, topic: &str) -> (Option<Handling>, u64) {
    let Destination { id, namespace, .. } = *catalog.destinations.get(key);
    let mut checks = PublishChecks::new(catalog, topic);
    let mut least = None;
    let prefixes = catalog.topics.visit_matches(namespace, topic, &mut |filter, subscribers| {
        if let Some((_, subscribed)) = subscribers.get(&id)
            && (subscribed.feed == Feed::Always || !is_hidden(topic, filter))
            && !catalog.topics.has_ended(id, filter, subscribed)
        {
            least = least.into_iter().chain(checks.handling(subscribed, key)).min();
        }
    });
    (least, checks.units + prefixes as u64)
}

/// The subscribers and the logs of a topic, or all clients for `None`, for a message of `sender`. If any is offline, the accounts
/// are measured.
pub(super) fn find(
    catalog: &mut Catalog,
    namespace: NamespaceId,
    topic: Option<&str>,
    sender: Principal,
    is_at_most_once: bool,
) -> Found {
    let matches = topic.map(|topic| catalog.topics.matches(namespace, topic));
    let (found, has_offline) = select(catalog, namespace, topic.zip(matches.as_deref()), sender, is_at_most_once);
    if has_offline {
        catalog.measure();
    }
    found
}

/// Like [`find`], but it uses no cache, and records [`Found::trace`]. The accounts must be measured.
pub(super) fn trace(
    catalog: &Catalog,
    namespace: NamespaceId,
    topic: &str,
    sender: Principal,
    is_at_most_once: bool,
) -> Found {
    let matches = catalog.topics.search(namespace, topic);
    let (mut found, _) = select(catalog, namespace, Some((topic, &matches)), sender, is_at_most_once);
    let mut checks = PublishChecks::new(catalog, topic);
    catalog.topics.visit_matches(namespace, topic, &mut |filter, subscribers| {
        let filter = Arc::<str>::from(filter);
        let live = subscribers.iter().filter(|(id, (_, it))| !catalog.topics.has_ended(**id, &filter, it));
        for (_, (key, subscribed)) in live {
            let status = match checks.handling(subscribed, *key) {
                _ if subscribed.feed != Feed::Always && is_hidden(topic, &filter) => DryRunStatus::SystemTopic,
                None if catalog.session(*key).is_some() => DryRunStatus::Unreadable,
                None | Some(Handling::Hold) => DryRunStatus::Suspended,
                Some(handling) => match catalog.feed_policy(*key, subscribed.feed, handling, is_at_most_once) {
                    Some(_) => DryRunStatus::Followed,
                    None => DryRunStatus::Offline,
                },
            };
            let subscriber = catalog.destinations.get(*key).log_id();
            found.trace.push(Traced::Subscription { filter: filter.clone(), subscriber, status });
        }
    });
    found.units += matches.units + checks.units;
    found
}

/// The targets among the subscriptions that match a topic, and whether any of them is offline.
#[inline]
fn select(
    catalog: &Catalog,
    namespace: NamespaceId,
    matches: Option<(&str, &Matches)>,
    sender: Principal,
    is_at_most_once: bool,
) -> (Found, bool) {
    let (mut subscribers, lookups, units) = match matches {
        Some((topic, matches)) => {
            let mut checks = PublishChecks::new(catalog, topic);
            let (subscribers, lookups) = matches.recipients(|subscribed, key| match checks.handling(subscribed, key) {
                Some(handling) => catalog.feed_policy(key, subscribed.feed, handling, is_at_most_once).map(Some),
                // A session's filter may reach beyond its permissions, and its counters must not reveal the other topics.
                None => catalog.session(key).is_none().then_some(None),
            });
            (subscribers, lookups, matches.units + checks.units)
        }
        None => {
            let policy = |key| Policy { is_offline: catalog.is_offline(key), handling: Handling::Skip };
            let clients = catalog.destinations.names(namespace).oldest_clients();
            let clients = clients.filter(|key| catalog.destinations.get(*key).bridge().is_none());
            let clients: Vec<_> = clients.map(|key| (key, Some(policy(key)))).collect();
            let lookups = clients.len();
            (clients, lookups, lookups as u64 / 2)
        }
    };
    let has_offline = subscribers.iter().any(|(_, policy)| policy.is_some_and(|it| it.is_offline));
    let matched = subscribers.len();
    if matched > FANOUT_MAX {
        // One user's subscribers must not get the messages of the others rejected.
        let mut allowances = FxHashMap::default();
        subscribers.retain(|(key, policy)| {
            let owner = catalog.destinations.get(*key).account;
            let is_limited = || owner != sender && catalog.has_share(owner);
            let left =
                allowances.entry(owner).or_insert_with(|| if is_limited() { FANOUT_PER_USER_MAX } else { matched });
            policy.is_some_and(|it| it.handling == Handling::Wait)
                || left.checked_sub(1).map(|rest| *left = rest).is_some()
        });
    }
    let omitted = matched - subscribers.len();
    let targets = subscribers.into_iter().map(|(key, policy)| Target {
        key,
        kind: RouteKind::Subscription,
        policy,
        waits_at_length: false,
    });
    let found = Found {
        targets: targets.collect(),
        logs: matches.map_or_else(Vec::new, |(name, _)| catalog.destinations.logs_of_topic(namespace, name)),
        omitted,
        lookups,
        units,
        ..Found::default()
    };
    (found, has_offline)
}
