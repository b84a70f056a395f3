//! Wakes the [holders](crate::catalog::holders) whose copies a change to users or permissions may release.

use restante_proto::Id;
use restante_proto::limits::usage::Resource;
use restante_proto::routing::BindingTarget;

use crate::catalog::destination::{Destination, Role};
use crate::catalog::messaging::topics::Subscribed;
use crate::catalog::objects::Catalog;
use crate::entry::actor::Principal;
use crate::index::log::LogId;

impl Catalog {
    /// Wakes all holders but the inboxes whose subscriptions have only dormant owners. There can be very many of those, and no change
    /// to another user concerns them.
    pub(crate) fn wake_holders(&mut self) {
        let is_dormant = |it: &Subscribed| {
            let first = self.accounts.get(it.by).map(|account| &account.record.actor);
            first.into_iter().chain(it.co_owners()).all(|actor| self.is_dormant(actor))
        };
        let sleeps = |holder: &Destination| {
            let config = holder.config.as_ref().filter(|_| holder.role != Role::Queue);
            config.is_some_and(|it| it.topics.values().chain(it.filters.values()).all(is_dormant))
        };
        let is_concerned = |log: &LogId| self.owner_of(*log).is_some_and(|key| !sleeps(self.destinations.get(key)));
        for log in Vec::from_iter(self.holders.iter().filter(is_concerned)) {
            self.holders.wake(log);
        }
    }

    /// Wakes the holders that the routes of `owner` lead to, because it has a new JWT. The accounts must be measured.
    pub(in crate::catalog) fn wake_holders_of(&mut self, owner: Principal) {
        let Some(namespace) = self.accounts.get(owner).map(|account| account.record.actor.namespace) else { return };
        let mut logs = Vec::new();
        let ids = |kind| self.accounts.objects(owner, kind, None).map(|(key, _)| key.0);
        let has_alternate = |id| self.exchanges.exchange(Id(id)).is_some_and(|it| it.declaration.alternate.is_some());
        let has_group = |log| self.sessions.by_log.get(&LogId(log)).is_some_and(|it| it.shared_count() > 0);
        let mut reaches_queues = ids(Resource::Topics).any(has_alternate) || ids(Resource::Sessions).any(has_group);
        for id in ids(Resource::Subscriptions).map(|key| key >> 1) {
            match self.exchanges.binding(Id(id)) {
                Some(stored) if matches!(stored.binding.target, BindingTarget::Exchange(_)) => reaches_queues = true,
                Some(stored) => logs.push(LogId(stored.target.0)),
                None => logs.push(LogId(id)),
            }
        }
        logs.into_iter().for_each(|log| self.holders.wake(log));
        if reaches_queues {
            self.holders.wake_queues(namespace);
        }
    }
}
