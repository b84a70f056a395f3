//! Disables the owner of a subscription or a binding while messages take that route, so that their copies are held.
//!
//! Random operations rarely do all of this in order. JWTs are not simulated, and an expired one makes its user dormant in the same way.

use std::sync::Arc;

use rand::RngExt as _;
use restante_proto::Name;
use restante_proto::messaging::internal::ANONYMOUS;
use restante_proto::request::operation::Operation;
use restante_proto::security::access::{AccessChange, ListChange};

use super::connection::{Connection, Slot};
use super::draw::{Comeback, OwnedRoute};
use super::name;
use super::task::Task;
use crate::history::Action;

/// The most messages that are sent while the owner is disabled.
const HELD_MAX: usize = 4;

impl Task {
    /// Creates a route as the user of `connection`, and has the administrator suspend it. Returns `None` if no route was created.
    pub(super) async fn suspend_own_route(&mut self, connection: &Arc<Connection>) -> Option<()> {
        let route = self.draw(connection.namespace(), |draw| draw.route_of(&connection.actor))?;
        let namespace = self.model().namespaces.get(&connection.namespace())?.name.clone();
        let create = Some(Action::Operate(route.create.clone())).filter(|_| self.is_in_faults())?;
        self.call(connection, create).await?.ok()?;
        self.suspend(&Slot::Admin(namespace), &route).await;
        Some(())
    }

    /// Stops where it is when the faults end.
    async fn suspend(&mut self, admin: &Slot, route: &OwnedRoute) -> Option<()> {
        let update = |roles: Option<Vec<Name>>, disabled| {
            let roles = roles.map(ListChange::Replace);
            Operation::Access(AccessChange::UpdateUser { user: route.user.clone(), roles, disabled })
        };
        self.operate_in(admin, update(None, Some(true))).await?;
        for _ in 0..self.rng.random_range(1..=HELD_MAX) {
            self.send_along(admin, route).await?;
        }
        self.pause(100).await;
        let enable = update(None, Some(false));
        let operations = match self.draw(Default::default(), |draw| draw.comeback()) {
            Comeback::Enable => vec![enable],
            Comeback::Revoke => vec![update(Some(Vec::new()), Some(false)), update(Some(route.roles.clone()), None)],
            Comeback::Adopt => vec![route.create.clone(), enable],
            Comeback::Purge => vec![Operation::Purge(route.target.clone()), enable],
            Comeback::Never => Vec::new(),
        };
        for operation in operations {
            self.operate_in(admin, operation).await?;
        }
        // This message must follow the released copies, or report the gap.
        self.send_along(admin, route).await
    }

    /// Returns `None` if `slot` has no connection, whatever the outcome of the call.
    async fn operate_in(&mut self, slot: &Slot, operation: Operation) -> Option<()> {
        let connection = self.connection(slot.clone(), None).await?;
        self.call(&connection, Action::Operate(operation)).await;
        Some(())
    }

    /// Like [`Self::operate_in`], for a message to the source of `route`.
    async fn send_along(&mut self, slot: &Slot, route: &OwnedRoute) -> Option<()> {
        let connection = self.connection(slot.clone(), None).await?;
        let message = self.draw(connection.namespace(), |draw| draw.messages(&route.source)).pop()?;
        self.send_to(&connection, name(ANONYMOUS), route.source.clone(), message).await;
        Some(())
    }
}
