//! Describes connections, and queues as their clients see them.

use restante_proto::request::query::Page;
use restante_proto::routing::layers::changed_by_settings;
use restante_proto::routing::{ConnectionId, ConnectionInfo, DeclaredQueueInfo};
use restante_proto::security::ownership::SharedObject;
use restante_proto::security::permission::{Action, Grants, Kind, Permission};

use super::pages::{Reader, capped, is_visible};
use super::scan::{PartialPage, Scan};
use crate::entry::actor::Principal;

/// Lists the caller's own connections, or all in its namespace if it may monitor every client.
pub(super) fn list(grants: &Grants, after: Option<ConnectionId>, limit: u32) -> Scan<'_, Page<ConnectionInfo>> {
    let mut page = PartialPage::new(&after, capped(limit));
    let caller = Principal::of(grants.actor());
    let shows_all = grants.includes(&Permission::on_all(Action::Monitor, Kind::Client));
    Scan::new(move |reader, step| {
        let catalog = reader.catalog;
        let base = reader.catalog.id_base;
        let all = catalog.connections.in_namespace(grants.namespace(), page.after().map(|id| base.strip(id)));
        page.fill(step, all.map(|it| (base.apply(it.0), it)), |(id, connection), step| {
            if !shows_all && connection.owner != caller {
                return Ok(None);
            }
            let consumers =
                Vec::from_iter(catalog.consumers.of_connection(id).filter_map(|id| catalog.consumers.get(id)));
            step.spend(consumers.len() as u64);
            let user = catalog.accounts.get(connection.owner).and_then(|it| it.record.actor.subject.as_ref());
            Ok(Some(ConnectionInfo {
                id: base.apply(id),
                server: connection.server.clone(),
                user: user.map(|it| it.name.clone()),
                label: connection.label.clone(),
                opened_at: connection.opened_at,
                consumers: consumers.iter().filter(|it| it.is_subscribed()).count() as u32,
                unacked: consumers.iter().map(|it| it.held).sum(),
            }))
        })
    })
}

/// Maximum number of the targets of waiting dead letters that the description of a queue names.
const LISTED_TARGETS_MAX: usize = 16;

impl Reader<'_> {
    pub(super) fn declared_queue_info(&self, grants: &Grants, name: &str) -> Option<DeclaredQueueInfo> {
        let namespace = grants.namespace();
        let key = self.catalog.usable_queue(namespace, name)?;
        let queue = self.catalog.destinations.get(key);
        let lanes = queue.declared().into_iter().flat_map(|it| &it.parked).take(LISTED_TARGETS_MAX);
        let waiting_for = lanes.filter_map(|(log, lane)| {
            let target = self.catalog.destinations.get(self.catalog.owner_of(*log)?);
            is_visible(grants, target).then(|| (target.name.clone(), lane.letters))
        });
        Some(DeclaredQueueInfo {
            declaration: queue.declared().map(|it| it.declaration.clone()),
            overrides: queue.declared().map(|it| it.overrides.clone()).unwrap_or_default(),
            exclusive_to: self.catalog.exclusive_connection(key),
            is_expiring: queue.declared().is_some_and(|it| it.check_at.is_some()),
            messages: queue.ready(),
            consumers: self.catalog.subscribed_to(key).count() as u32,
            waiting_dead_letters: queue.declared().map_or(0, |it| it.held_letters()),
            route_owners: self.catalog.owners_of(namespace, &SharedObject::DeadLetterExchange(queue.name.clone())),
            waiting_for: waiting_for.collect(),
            policy: queue.policy().cloned(),
            has_quorum_defaults: queue.declared().is_some_and(|it| it.rules.has_quorum_defaults),
            default_type: self.catalog.policies(namespace).map(|it| it.default_queue_type).unwrap_or_default(),
            changed_settings: (queue.declared().zip(queue.queue()))
                .map(|(declared, it)| changed_by_settings(&declared.rules, &it.settings))
                .unwrap_or_default(),
        })
    }
}
