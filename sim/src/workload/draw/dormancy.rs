//! A route whose owner is about to be disabled, and what then becomes of its held copies.

use restante_model::needs;
use restante_proto::Name;
use restante_proto::messaging::sharing::{Address, Recipients};
use restante_proto::request::operation::Operation;
use restante_proto::security::auth::Actor;

use super::Draw;
use crate::plan::Feature::{Amqp, Deletion, Topics};
use crate::workload::topology::bind;

/// How many routes are drawn to find one that a user may create.
const ROUTES_MAX: usize = 20;
/// The source of the bindings. It exists in every namespace, and matches every routing key.
const EXCHANGE: &str = "amq.fanout";

/// A subscription or a binding that a user may create.
pub(in crate::workload) struct OwnedRoute {
    pub user: Name,
    /// The roles that permit it.
    pub roles: Vec<Name>,
    pub create: Operation,
    /// Where a message must be sent to take the route.
    pub source: Recipients,
    pub target: Address,
}

/// What an administrator does about a disabled user whose route holds copies.
#[derive(Clone, Copy)]
pub(in crate::workload) enum Comeback {
    /// Enables the user, which releases the copies.
    Enable,
    /// Enables the user without its roles, so that the copies end as a gap.
    Revoke,
    /// Repeats the subscription or the binding, which releases the copies too.
    Adopt,
    /// Purges the target, which discards them.
    Purge,
    /// Nothing, so that they may outlast the run.
    Never,
}

impl Draw<'_> {
    /// A route that `actor` may create, if that is one of the workload's users in its own namespace.
    pub(in crate::workload) fn route_of(&mut self, actor: &Actor) -> Option<OwnedRoute> {
        let subject = actor.subject.as_ref().filter(|it| it.namespace == actor.namespace)?;
        let user = self.swarm.users.iter().find(|user| **user == subject.name)?.clone();
        let model = self.model;
        let roles = model.user(actor.namespace, &user)?.roles.clone();
        let mut routes = (0..ROUTES_MAX).filter_map(|_| self.new_route());
        let (create, source, target) = routes.find(|(it, ..)| model.authorize(actor, &needs::operation(it)).is_ok())?;
        Some(OwnedRoute { user, roles, create, source, target })
    }

    /// The operation that creates a route, with its source and its target.
    fn new_route(&mut self) -> Option<(Operation, Recipients, Address)> {
        if self.uses(Amqp, 0.4) {
            let queue = self.routed_queue(None);
            return Some((bind(EXCHANGE, "", &queue), Recipients::Exchange(EXCHANGE.into()), Address::Queue(queue)));
        }
        let topic = self.plan.has(Topics).then(|| self.topic())?;
        let subscriber = self.subscriber();
        let when_full = self.stated_when_full();
        let subscribe = Operation::SetSubscription { subscriber: subscriber.clone(), filter: topic.clone(), when_full };
        Some((subscribe, Recipients::Topic(topic), subscriber))
    }

    pub(in crate::workload) fn comeback(&mut self) -> Comeback {
        variant!(self, Comeback { 4 => Enable, 4 => Revoke, 2 => Adopt, 2 * self.on(Deletion) => Purge, 1 => Never, })
    }
}
