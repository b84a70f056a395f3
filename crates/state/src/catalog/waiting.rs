//! Queries by which a server decides whether a command can wait before it is logged.
//!
//! The answers only affect when a command is proposed. `apply` decides what it does.

use restante_proto::limits::FANOUT_MAX;
use restante_proto::messaging::session::is_at_most_once;
use restante_proto::messaging::sharing::Target;
use restante_proto::messaging::topic::excess_bytes;
use restante_proto::routing::headers::Envelope;
use restante_proto::routing::{ConnectionId, RouteKind};
use restante_proto::security::auth::Actor;
use restante_proto::{ConsumerId, Id, NamespaceId};
use rustc_hash::FxHashMap;

use crate::catalog::Catalog;
use crate::catalog::accounting::shares::Budget;
use crate::catalog::destination::counted_bytes;
use crate::catalog::router::{self, Found, Handling, Load, Route, Routed};
use crate::entry::actor::Acting;
use crate::entry::work::WorkBudget;

/// Capacity that is set aside for publishers that were just resumed, so that one check does not resume more than fit.
#[derive(Debug, Default)]
pub struct PromisedRoom {
    /// Slots and bytes, by the key of the destination.
    destinations: FxHashMap<u32, (u64, u64)>,
    /// Bytes of storage, by namespace.
    storage: FxHashMap<NamespaceId, u64>,
}

impl PromisedRoom {
    /// Whether no message has been promised room.
    pub fn is_empty(&self) -> bool {
        self.storage.is_empty()
    }
}

impl Catalog {
    /// See [`crate::StateMachine::ack_urgency`].
    pub(crate) fn ack_urgency(&self, consumer: ConsumerId) -> Option<(Id, bool)> {
        let consumer = self.consumers.get(self.id_base.strip(consumer))?;
        let destination = self.destinations.get(self.owner_of(consumer.queue)?);
        let queue = destination.queue()?;
        // A ready message would have been leased if credit and limits allowed it. A consumer that polls has no credit to regain.
        let frees_slot = destination.ready() > 0 && (consumer.attachment.is_pushed || self.allowance(queue).0 == 0);
        let frees_key_or_group = queue.blocked > queue.paused_jobs;
        let may_have_dependents = queue.jobs.relation_bytes > 0;
        Some((destination.id, frees_slot || frees_key_or_group || may_have_dependents))
    }

    /// See [`crate::StateMachine::promise_room`].
    pub(crate) fn promise_room(
        &self,
        (actor, connection): (&Actor, ConnectionId),
        (to, content): (&Target<'_>, &[u8]),
        promised: &mut PromisedRoom,
        work: &mut WorkBudget,
    ) -> bool {
        let acting = Acting::new(actor.clone());
        work.spend(WorkBudget::ROW);
        let Some(found) = find_targets(self, &acting, to, content) else { return true };
        work.spend(found.units + found.targets.len() as u64);
        let topic = Envelope::of(content).routing_key.filter(|_| found.has_crossed);
        let load = Load::of(content, topic.map_or(0, excess_bytes));
        if found.is_incomplete || found.targets.len() > FANOUT_MAX || found.never_fits(self, load) {
            return true;
        }
        let load_of = |key| Load { extra: promised.destinations.get(&key).copied().unwrap_or_default(), ..load };
        let overdraft = self.overdraft(connection);
        let waivers = overdraft.map(|it| self.waivers(it, &found, load_of)).unwrap_or_default();
        let load_of = |key| Load { replaces: waivers.iter().any(|(waived, _)| *waived == key), ..load_of(key) };
        let Some(mut route) = found.plan(self, load_of) else { return false };
        let promised_storage = promised.storage.get(&actor.namespace).copied().unwrap_or(0);
        let credit = overdraft.map(|it| it.storage_credit(storage_cost(&route, load.bytes)));
        let budget = self.measured_budget(actor.namespace, None).after_adding(promised_storage).with_overdraft(credit);
        if !fits_storage(self, &acting, &mut route, load.bytes, budget) {
            return false;
        }
        for key in route.entered().chain(&route.logs) {
            let (slots, bytes) = promised.destinations.entry(*key).or_default();
            *slots += 1;
            *bytes += load.bytes;
        }
        *promised.storage.entry(actor.namespace).or_default() += storage_cost(&route, load.bytes);
        true
    }
}

/// The targets of a message, or `None` if it would be rejected.
fn find_targets(catalog: &Catalog, acting: &Acting, to: &Target<'_>, content: &[u8]) -> Option<Found> {
    let namespace = acting.actor.namespace;
    match to {
        Target::Queue(name) => {
            let key = catalog.usable_queue(namespace, name)?;
            let target = router::Target::queue(key, RouteKind::Binding, Some(Handling::Wait));
            Some(Found { targets: vec![target], ..Found::default() })
        }
        Target::Exchange(exchange) => {
            let is_at_most_once = is_at_most_once(content);
            let routed = Routed { namespace, sender: acting.principal, head: content, is_at_most_once };
            router::trace::for_exchange(catalog, exchange, acting, routed).ok()
        }
        _ => None,
    }
}

/// What the copies of a message of `bytes` bytes count against storage quotas.
fn storage_cost(route: &Route, bytes: u64) -> u64 {
    counted_bytes(1, bytes) * (route.recipients.len() + route.logs.len()) as u64
}

/// Whether the copies of a message of `bytes` bytes may fit `budget`.
fn fits_storage(catalog: &Catalog, acting: &Acting, route: &mut Route, bytes: u64, mut budget: Budget) -> bool {
    // Only `apply` reads how much the displaced message frees.
    let displaces = |key: &u32| catalog.lacks_capacity(*key, bytes, 0) && catalog.can_free_capacity(*key, bytes, 0);
    let cost = storage_cost(route, bytes);
    cost == 0
        || budget.is_ample_for(cost)
        || route.entered().chain(&route.logs).any(displaces)
        || (budget.check_quota().is_ok()
            && route.claim(catalog, &mut budget, acting.principal, counted_bytes(1, bytes), true).is_ok())
}
