//! Stored objects act with the current permissions of their owners.

use restante_proto::Name;
use restante_proto::permission::{Action, Grants, Kind};
use restante_proto::queue::{RetrySetting, default_dead_letter_queue};
use restante_proto::sharing::WhenFull;

use super::changes::Charged;
use super::destination::{Destination, Role};
use super::objects::Catalog;
use super::topics::Subscribed;
use crate::entry::actor::Principal;
use crate::index::log::LogId;

impl Catalog {
    /// Whether `owner` is a user, and not the namespace itself.
    pub(crate) fn is_user(&self, owner: Principal) -> bool {
        self.accounts.get(owner).is_some_and(|account| account.record.actor.subject.is_some())
    }

    /// Whether `owner` is a user who is not an administrator.
    pub(super) fn has_share(&self, owner: Principal) -> bool {
        let actor = self.accounts.get(owner).map(|account| &account.record.actor);
        actor.is_some_and(|actor| actor.subject.is_some() && !self.access.is_admin(actor))
    }

    /// What the subscriptions, dead-letter routes and schedules of `owner` may do. `None` once its newest JWT has expired.
    pub(crate) fn standing_grants(&self, owner: Principal) -> Option<Grants> {
        let record = &self.accounts.get(owner)?.record;
        let is_valid = record.claims().is_none_or(|claims| self.utc < claims.expires_at);
        is_valid.then(|| self.access.grants_of_actor(&record.actor))
    }

    /// Like [`Self::standing_grants`], within the session of `log` if that has one.
    fn grants_at(&self, owner: Principal, log: LogId) -> Option<Grants> {
        let client = self.sessions.by_log.get(&log).and_then(|_| self.owner_of(log));
        Some(self.standing_grants(owner)?.in_session(client.map(|key| self.destinations.get(key).name.as_str())))
    }

    /// Whether the [policy](Self::policy) of a subscription depends on its subscriber: on the group of a queue, or on a client
    /// id. `last` caches the latter for one owner.
    pub(super) fn has_own_policy(
        &self,
        owner: Principal,
        subscriber: &Destination,
        last: &mut Option<(Principal, bool)>,
    ) -> bool {
        last.take_if(|(of, _)| *of != owner);
        let depends = || self.accounts.get(owner).is_some_and(|it| self.access.depends_on_client_id(&it.record.actor));
        subscriber.role == Role::Queue || last.get_or_insert_with(|| (owner, depends())).1
    }

    /// The policy with which a subscription receives `topic`, or `None` if it is suspended. That of a shared group
    /// acts for whichever member may do most.
    pub(crate) fn policy(&self, subscribed: Subscribed, subscriber: &Destination, topic: &str) -> Option<WhenFull> {
        // Without authentication there is nothing to check, and this runs for every subscriber of every publish.
        if subscriber.role != Role::Queue && !self.is_user(subscribed.by) {
            return Some(subscribed.when_full);
        }
        let of = |(owner, log)| {
            let grants = self.grants_at(owner, log).filter(|it| it.allows(Action::Subscribe, Kind::Topic, topic))?;
            let rejects = subscribed.when_full == WhenFull::Reject && grants.allows(Action::Manage, Kind::Topic, topic);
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
        self.policy(subscribed, subscriber, filter).is_none()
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
