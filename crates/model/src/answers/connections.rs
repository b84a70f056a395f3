//! Connections, and queues as their clients see them.

use restante_proto::routing::layers::changed_by_settings;
use restante_proto::routing::{ConnectionId, ConnectionInfo, DeclaredQueueInfo};
use restante_proto::security::auth::Actor;
use restante_proto::security::ownership::SharedObject;
use restante_proto::security::permission::{Action, Kind, Permission};

use crate::{Model, Owner};

impl Model {
    pub(super) fn declared_queue_info(&self, actor: &Actor, name: &str) -> Option<DeclaredQueueInfo> {
        let namespace = actor.namespace;
        let of = self.usable_queue(namespace, name).ok()?;
        let declared = of.queue.amqp.clone();
        let consumers = self.subscribed(of.id).len() as u32;
        let targets = self.lanes_of(of.id).into_iter().take(16);
        let targets = targets.filter_map(|(id, letters)| Some((self.destinations.get(&id)?, letters)));
        Some(DeclaredQueueInfo {
            waiting_for: targets
                .filter(|(to, _)| self.is_visible(actor, to))
                .map(|(to, n)| (to.name.clone(), n))
                .collect(),
            route_owners: self.owners_of(namespace, &SharedObject::DeadLetterExchange(of.name.clone())),
            policy: of.queue.policy.clone(),
            has_quorum_defaults: declared.as_ref().is_some_and(|it| it.rules.has_quorum_defaults),
            default_type: self.namespaces.get(&namespace).map(|it| it.default_queue_type).unwrap_or_default(),
            changed_settings: declared
                .as_ref()
                .map(|it| changed_by_settings(&it.rules, &of.queue.settings))
                .unwrap_or_default(),
            is_expiring: consumers == 0 && declared.as_ref().is_some_and(|it| it.rules.expires_ms.is_some()),
            overrides: declared.clone().unwrap_or_default().overrides,
            declaration: declared.map(|it| it.declaration),
            exclusive_to: of.queue.exclusive_to().map(|id| (id, self.connections[&id].server.clone())),
            messages: of.ready().len() as u64,
            consumers,
            waiting_dead_letters: self.waiting_dead_letters(of.id),
        })
    }

    /// A user sees its own connections. Those of the others need the permission to monitor every client.
    pub(super) fn list_connections(&self, actor: &Actor, after: Option<ConnectionId>) -> Vec<ConnectionInfo> {
        let sees_all = self.includes(actor, &Permission::on_all(Action::Monitor, Kind::Client));
        let mut ids = self
            .connections
            .keys_where(|it| it.owner.namespace == actor.namespace && (sees_all || it.owner == Owner::of(actor)));
        ids.retain(|id| after.is_none_or(|after| self.id_base.strip(after) < self.id_base.strip(*id)));
        let describe = |id| {
            let open = self.connections[&id].clone();
            let consumers = self.bound_to(id);
            ConnectionInfo {
                id,
                server: open.server,
                user: open.owner.user.map(|user| user.name),
                label: open.label,
                opened_at: open.opened_at,
                consumers: consumers.iter().filter(|id| self.consumers[*id].is_subscribed()).count() as u32,
                unacked: consumers.iter().map(|id| self.consumers[id].leases.count()).sum(),
            }
        };
        ids.into_iter().map(describe).collect()
    }
}
