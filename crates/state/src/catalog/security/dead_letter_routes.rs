//! The owners of the route from an inbox or a queue to the dead-letter queue that was chosen for it.

use restante_proto::Name;
use restante_proto::queue::{RetrySetting, default_dead_letter_queue};

use super::co_owners::CoOwners;
use crate::catalog::changes::Charged;
use crate::catalog::destination::{Destination, Role};
use crate::catalog::objects::Catalog;
use crate::catalog::router::permissions;
use crate::entry::actor::{Acting, Principal};

impl Catalog {
    pub(crate) fn set_route_owners(&mut self, key: u32, first: Option<Principal>, others: CoOwners) {
        let details = self.destination_mut(key).details_mut();
        details.routed_by = first;
        details.route_co_owners = others;
        if first.is_none() {
            details.route_editors = CoOwners::default();
        }
        self.changes.uncharged.push(Charged::DeadLetterRoute(self.destinations.get(key).log_id()));
    }

    /// Records who makes the `changes` to the retry policy of the destination at `key`, if they set its route. Call it before they
    /// are applied: a user who repeats or changes the route becomes one more of its owners.
    pub(crate) fn record_route<'a>(
        &mut self,
        key: u32,
        by: &Acting,
        changes: impl IntoIterator<Item = &'a RetrySetting>,
    ) {
        let routes = changes.into_iter().filter_map(|change| match change {
            RetrySetting::DeadLetterQueue(to) => Some(to),
            _ => None,
        });
        let Some(to) = routes.last() else { return };
        let of = self.destinations.get(key);
        match of.details().routed_by.filter(|_| self.rules().adds_owners() && to.is_some()) {
            Some(first) => {
                let editors = match *to == of.retry_policy().dead_letter_queue {
                    true => self.editors_with(&of.details().route_editors, by),
                    false => CoOwners(vec![by.actor.clone()]),
                };
                if let Some(others) = self.co_owners_with(first, &of.details().route_co_owners, by) {
                    self.set_route_owners(key, Some(first), others);
                }
                self.destination_mut(key).details_mut().route_editors = editors;
            }
            None => self.set_route_owners(key, to.as_ref().map(|_| by.principal), CoOwners::default()),
        }
    }

    /// The name of a destination's dead-letter queue, which may not exist. It is the default one while the route to the
    /// chosen one is suspended.
    pub(crate) fn dead_letter_queue(&self, of: &Destination) -> Name {
        let chosen = of.retry_policy().dead_letter_queue.clone();
        let chosen = chosen.filter(|_| !permissions::is_dead_letter_queue_suspended(self, of));
        chosen.unwrap_or_else(|| default_dead_letter_queue(&of.name, of.role != Role::Queue))
    }
}
