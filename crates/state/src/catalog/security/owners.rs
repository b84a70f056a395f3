//! Stored objects act with the current permissions of their owners.

use restante_proto::Name;
use restante_proto::messaging::sharing::WhenFull;
use restante_proto::queue::{RetrySetting, default_dead_letter_queue};
use restante_proto::security::auth::Actor;
use restante_proto::security::permission::{Action, Delivery, DeliveryClass, Grants, Kind, TopicRights};
use rustc_hash::FxHashMap;

use crate::catalog::changes::Charged;
use crate::catalog::destination::{Destination, Role};
use crate::catalog::messaging::topics::Subscribed;
use crate::catalog::objects::Catalog;
use crate::entry::actor::Principal;
use crate::index::log::LogId;

/// The units of work that it takes to fill in the placeholders of a pattern.
const FILL_UNITS: u64 = 4;

/// The permission checks of one publish. The subscribers of a user share a check, unless the topic contains their client ids.
pub(in crate::catalog) struct PublishChecks<'a> {
    catalog: &'a Catalog,
    topic: &'a str,
    depends_on_client_id: FxHashMap<Principal, bool>,
    known: FxHashMap<(Principal, DeliveryClass), TopicRights>,
    /// The work so far, which the caller must charge to its budget.
    pub units: u64,
}

impl<'a> PublishChecks<'a> {
    pub fn new(catalog: &'a Catalog, topic: &'a str) -> Self {
        Self { catalog, topic, depends_on_client_id: FxHashMap::default(), known: FxHashMap::default(), units: 0 }
    }

    /// The policy with which a subscription of the destination at `key` receives the topic, or `None` if it is suspended.
    pub fn policy(&mut self, subscribed: Subscribed, key: u32) -> Option<WhenFull> {
        let catalog = self.catalog;
        catalog.policy(subscribed, catalog.destinations.get(key), |owner, log| self.rights(owner, log))
    }

    fn rights(&mut self, owner: Principal, log: LogId) -> Option<TopicRights> {
        let catalog = self.catalog;
        let access = &self.catalog.access;
        let actor = catalog.standing_actor(owner)?;
        let Some(subject) = &actor.subject else { return Some(TopicRights::ALL) };
        let depends = *self.depends_on_client_id.entry(owner).or_insert_with(|| access.depends_on_client_id(actor));
        self.units += u64::from(depends);
        let delivery = Delivery::new(self.topic, if depends { catalog.session_name_at(log) } else { None });
        let mut check = || {
            let mut filled = 0;
            let rights = delivery.rights(actor.namespace, subject, access.permissions_of(subject), &mut filled);
            self.units += access.permission_count(actor) + filled * FILL_UNITS;
            rights
        };
        Some(match delivery.class() {
            Some(class) => *self.known.entry((owner, class)).or_insert_with(check),
            None => check(),
        })
    }
}

impl Catalog {
    /// Whether `owner` is a user, and not the namespace itself.
    pub(crate) fn is_user(&self, owner: Principal) -> bool {
        self.accounts.get(owner).is_some_and(|account| account.record.actor.subject.is_some())
    }

    /// Whether `owner` is a user who is not an administrator.
    pub(in crate::catalog) fn has_share(&self, owner: Principal) -> bool {
        let actor = self.accounts.get(owner).map(|account| &account.record.actor);
        actor.is_some_and(|actor| actor.subject.is_some() && !self.access.is_admin(actor))
    }

    /// What the subscriptions, dead-letter routes and schedules of `owner` may do. `None` once its newest JWT has expired.
    pub(crate) fn standing_grants(&self, owner: Principal) -> Option<Grants> {
        self.standing_actor(owner).map(|actor| self.access.grants_of_actor(actor))
    }

    fn standing_actor(&self, owner: Principal) -> Option<&Actor> {
        let record = &self.accounts.get(owner)?.record;
        let is_valid = record.claims().is_none_or(|claims| self.utc < claims.expires_at);
        is_valid.then_some(&record.actor)
    }

    /// Like [`Self::standing_grants`], within the session of `log` if that has one.
    fn grants_at(&self, owner: Principal, log: LogId) -> Option<Grants> {
        Some(self.standing_grants(owner)?.in_session(self.session_name_at(log)))
    }

    fn session_name_at(&self, log: LogId) -> Option<&str> {
        let client = self.sessions.by_log.get(&log).and_then(|_| self.owner_of(log));
        client.map(|key| self.destinations.get(key).name.as_str())
    }

    /// The policy with which a subscription receives topics on which its owner has `rights`, or `None` if it is suspended.
    /// That of a shared group acts for whichever member may do most.
    fn policy(
        &self,
        subscribed: Subscribed,
        subscriber: &Destination,
        mut rights: impl FnMut(Principal, LogId) -> Option<TopicRights>,
    ) -> Option<WhenFull> {
        // Without authentication there is nothing to check, and this runs for every subscriber of every publish.
        if subscriber.role != Role::Queue && !self.is_user(subscribed.by) {
            return Some(subscribed.when_full);
        }
        let mut of = |(owner, log)| {
            let allowed = rights(owner, log).filter(|it| it.subscribes)?;
            let rejects = subscribed.when_full == WhenFull::Reject && allowed.manages;
            Some(if rejects { WhenFull::Reject } else { WhenFull::Skip })
        };
        if subscriber.role == Role::Queue
            && !self.is_user(subscribed.by)
            && let Some(members) = self.sessions.owners_in_group(subscriber.namespace, &subscriber.name)
        {
            let mut policies = members.filter_map(of).peekable();
            let first = *policies.peek()?;
            return policies.find(|policy| *policy == subscribed.when_full).or(Some(first));
        }
        of((subscribed.by, subscriber.log_id()))
    }

    /// Whether the owner of a subscription to `filter` may not read it. For a session, that means none of its topics.
    pub(crate) fn is_suspended(&self, subscribed: Subscribed, subscriber: &Destination, filter: &str) -> bool {
        let reads_a_part =
            || self.grants_at(subscribed.by, subscriber.log_id()).is_some_and(|it| it.may_subscribe_within(filter));
        let rights = |owner, log| {
            let subscribes = self.grants_at(owner, log)?.allows(Action::Subscribe, Kind::Topic, filter);
            // Whether the subscription may reject publishes is of no interest here.
            Some(TopicRights { subscribes, manages: true })
        };
        self.policy(subscribed, subscriber, rights).is_none()
            && !(self.sessions.by_log.contains_key(&subscriber.log_id()) && reads_a_part())
    }

    /// Whether the user who chose a destination's dead-letter queue may no longer move messages there.
    pub(crate) fn is_route_suspended(&self, of: &Destination) -> bool {
        let kind = if of.role == Role::Queue { Kind::Queue } else { Kind::Client };
        let route = of.details().routed_by.zip(of.retry_policy().dead_letter_queue.as_ref());
        route.is_some_and(|(owner, to)| {
            !self.standing_grants(owner).is_some_and(|grants| {
                grants.allows(Action::Consume, kind, &of.name) && grants.allows(Action::Send, Kind::Queue, to)
            })
        })
    }

    /// The name of a destination's dead-letter queue, which may not exist. It is the default one while the route to the
    /// chosen one is suspended.
    pub(crate) fn dead_letter_queue(&self, of: &Destination) -> Name {
        let chosen = of.retry_policy().dead_letter_queue.clone().filter(|_| !self.is_route_suspended(of));
        chosen.unwrap_or_else(|| default_dead_letter_queue(&of.name, of.role != Role::Queue))
    }

    /// Records who has made the `changes` to the retry policy of the destination at `key`, if they set its route.
    pub(crate) fn record_route<'a>(
        &mut self,
        key: u32,
        by: Principal,
        changes: impl IntoIterator<Item = &'a RetrySetting>,
    ) {
        for change in changes {
            if let RetrySetting::DeadLetterQueue(to) = change {
                self.destination_mut(key).details_mut().routed_by = to.as_ref().map(|_| by);
                self.changes.uncharged.push(Charged::DeadLetterRoute(self.destinations.get(key).log_id()));
            }
        }
    }
}
