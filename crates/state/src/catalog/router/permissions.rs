//! What a route may do. It acts with the current permissions of its owners, and any one of them suffices.
//!
//! A route delivers if an owner could create it now. It may make publishers wait only if that owner may also manage its source. It holds
//! its copies if only a [dormant](Catalog::is_dormant) owner could create it.

use restante_proto::Name;
use restante_proto::routing::Binding;
use restante_proto::security::auth::Actor;
use restante_proto::security::permission::{Action, Grants, Kind};

use super::policy::Handling;
use crate::catalog::amqp::exchanges::{StoredBinding, StoredExchange};
use crate::catalog::destination::{Destination, Role};
use crate::catalog::objects::Catalog;
use crate::catalog::security::co_owners::CoOwners;
use crate::entry::actor::Principal;

/// What a route that asks for `wanted` does for one owner, or `None` if that owner lacks the permission for it.
#[inline]
pub(super) fn handling(
    catalog: &Catalog,
    (delivers, is_dormant): (bool, bool),
    manages_source: impl FnOnce() -> bool,
    wanted: Handling,
) -> Option<Handling> {
    delivers.then(|| match wanted {
        _ if is_dormant => Handling::Hold,
        Handling::Wait if !manages_source() => Handling::without_waiting(catalog.rules()),
        wanted => wanted,
    })
}

/// The owners of a shared object.
#[derive(Clone, Copy)]
pub(crate) struct Owners<'a> {
    /// The owner whose account is charged.
    pub first: Principal,
    pub others: &'a [Actor],
    /// If not empty, the object was edited, and acts only for these users.
    pub editors: &'a [Actor],
}

impl<'a> Owners<'a> {
    pub fn new(first: Principal, others: &'a CoOwners) -> Self {
        Self { first, others: &others.0, editors: &[] }
    }

    pub fn edited_by(self, editors: &'a CoOwners) -> Self {
        Self { editors: &editors.0, ..self }
    }

    pub fn of_alternate(exchange: &'a StoredExchange) -> Self {
        Self::new(exchange.owner, &exchange.declarers)
    }

    /// `None` unless a user has chosen the queue's dead-letter exchange.
    pub fn of_dead_letter_exchange(queue: &'a Destination) -> Option<Self> {
        let declared = queue.dead_letter_exchange().and(queue.declared()).filter(|it| !it.rules.has_policy_route)?;
        Some(Self::new(declared.owner, &declared.declarers).edited_by(&declared.editors))
    }

    /// `None` unless a user has chosen the dead-letter queue.
    pub fn of_dead_letter_queue(of: &'a Destination) -> Option<Self> {
        Some(Self::new(of.details().routed_by?, &of.details().route_co_owners).edited_by(&of.details().route_editors))
    }

    /// The owners whose permissions the object may use, in the order in which they are checked.
    pub fn actors(self, catalog: &'a Catalog) -> impl Iterator<Item = &'a Actor> {
        // The account has the newest claims of the first owner.
        let is_first = move |actor: &Actor| Principal::of(actor) == self.first;
        let first = catalog.standing_actor(self.first);
        let first = first.filter(|_| self.editors.is_empty() || self.editors.iter().any(is_first));
        let others = if self.editors.is_empty() { self.others } else { self.editors };
        first.into_iter().chain(others.iter().filter(|actor| catalog.is_current(actor)))
    }

    /// The permissions of [`Self::actors`].
    pub fn grants(self, catalog: &'a Catalog) -> impl Iterator<Item = Grants> {
        self.actors(catalog).map(|actor| catalog.access.grants_of_actor(actor))
    }

    /// The permissions that its [dormant](Catalog::is_dormant) owners would have if they returned.
    pub(super) fn dormant_grants(self, catalog: &'a Catalog) -> impl Iterator<Item = Grants> {
        let first = catalog.accounts.get(self.first).map(|account| &account.record.actor);
        let dormant = first.into_iter().chain(self.others).filter(|actor| catalog.is_dormant(actor));
        dormant.map(|actor| catalog.access.grants_if_enabled(actor))
    }
}

/// Whether the owner of a binding could not add it now.
pub(crate) fn is_binding_suspended(catalog: &Catalog, stored: &StoredBinding) -> bool {
    !catalog.standing_grants(stored.owner).is_some_and(|grants| may_bind(&grants, &stored.binding))
}

pub(crate) fn may_bind(grants: &Grants, binding: &Binding) -> bool {
    grants.may_bind(&binding.source, &binding.target)
}

/// Whether `grants` allow an exchange to pass messages to its alternate. The default exchange also needs `send` on each queue.
pub(crate) fn may_use_alternate(grants: &Grants, exchange: &StoredExchange) -> bool {
    exchange.declaration.alternate.as_ref().is_none_or(|alternate| {
        grants.allows(Action::Subscribe, Kind::Exchange, &exchange.name) && grants.may_publish(alternate, "")
    })
}

/// Whether `grants` allow `queue` to pass dead letters to its exchange. For the default exchange, that covers the queue that its
/// routing key names, if it has one.
pub(crate) fn may_use_dead_letter_exchange(catalog: &Catalog, grants: &Grants, queue: &Destination) -> bool {
    let key = queue.declared().and_then(|it| it.rules.dead_letter_routing_key.as_deref());
    may_read_dead_letters(catalog, grants, queue)
        && queue.dead_letter_exchange().is_some_and(|exchange| grants.may_publish(exchange, key.unwrap_or_default()))
}

fn may_read_dead_letters(catalog: &Catalog, grants: &Grants, queue: &Destination) -> bool {
    !catalog.rules().checks_route_authors() || grants.allows(Action::Consume, Kind::Queue, &queue.name)
}

/// Whether `queue` may pass a dead letter on: through the default exchange to all queues that are `named`, and otherwise to its
/// exchange. A queue whose exchange was removed still passes on what it has routed before.
pub(crate) fn may_dead_letter(catalog: &Catalog, queue: &Destination, named: &[&Name]) -> bool {
    let Some(declared) = queue.declared() else { return false };
    if declared.rules.has_policy_route {
        return true;
    }
    let exchange = queue.dead_letter_exchange().filter(|_| named.is_empty()).unwrap_or_default();
    Owners::new(declared.owner, &declared.declarers).edited_by(&declared.editors).grants(catalog).any(|grants| {
        may_read_dead_letters(catalog, &grants, queue)
            && grants.may_publish(exchange, "")
            && named.iter().all(|name| grants.may_publish("", name))
    })
}

/// Whether `grants` allow moving the dead letters of an inbox or a queue to the dead-letter queue that was chosen for it.
pub(crate) fn may_use_dead_letter_queue(grants: &Grants, of: &Destination) -> bool {
    let kind = if of.role == Role::Queue { Kind::Queue } else { Kind::Client };
    of.retry_policy()
        .dead_letter_queue
        .as_ref()
        .is_none_or(|to| grants.allows(Action::Consume, kind, &of.name) && grants.allows(Action::Send, Kind::Queue, to))
}

/// Whether every user who configured the dead-letter queue of an inbox or a queue has lost the permission to use it.
pub(crate) fn is_dead_letter_queue_suspended(catalog: &Catalog, of: &Destination) -> bool {
    let owners = Owners::of_dead_letter_queue(of).filter(|_| of.retry_policy().dead_letter_queue.is_some());
    owners.is_some_and(|owners| !owners.grants(catalog).any(|grants| may_use_dead_letter_queue(&grants, of)))
}
