//! Collects the changes for a checkpoint, and repeats them if its flush fails.
//!
//! A failed flush may still have taken effect. Anything that was taken *may* be stored and needs an explicit removal;
//! only what [`Flusher::changes_durable`] confirmed *is* stored.

use std::collections::BTreeSet;

use restante_proto::storage::records::Change;
use restante_proto::{ProducerId, RegistrationId, Release};

use super::serialize;
use crate::catalog::Catalog;
use crate::catalog::changes::{DirtyKey, Removed};
use crate::index::Index;
use crate::index::records::{self, Kind};

/// What the current flush covers, so that it can be repeated if it fails.
#[derive(Debug)]
struct PendingFlush {
    applied: u64,
    clients: Vec<RegistrationId>,
    producers: Vec<ProducerId>,
    dirty_keys: BTreeSet<DirtyKey>,
    removed: Removed,
    /// Whether the flush includes the server records.
    membership: bool,
}

/// What is known about the stored checkpoint.
#[derive(Debug, Default)]
pub(crate) struct Flusher {
    pending: Option<PendingFlush>,
    /// Live objects created up to this log index are in the checkpoint.
    durable_up_to: u64,
}

impl Flusher {
    /// Starts from a checkpoint at log index `applied`.
    pub fn stored(applied: u64) -> Self {
        Self { pending: None, durable_up_to: applied }
    }

    /// See [`crate::StateMachine::take_changes`].
    pub fn take_changes(&mut self, catalog: &mut Catalog, index: &mut Index) -> Vec<Change> {
        self.changes_lost(catalog);
        catalog.changes.bulk = 0;
        let mut out = Vec::new();
        // Bootstrap changes the servers and quotas without advancing `applied`.
        if catalog.applied == self.durable_up_to && !catalog.servers.dirty {
            return out;
        }
        serialize::meta(catalog, &mut out);
        let membership = std::mem::take(&mut catalog.servers.dirty);
        let mut taken = PendingFlush {
            applied: catalog.applied,
            clients: Vec::with_capacity(catalog.changes.clients.len()),
            producers: Vec::with_capacity(catalog.changes.producers.len()),
            dirty_keys: std::mem::take(&mut catalog.changes.dirty_keys),
            removed: std::mem::take(&mut catalog.changes.removed),
            membership,
        };
        for (replica_id, progress) in &mut catalog.servers.progress {
            if std::mem::take(&mut progress.dirty) {
                serialize::progress(*replica_id, progress, &mut out);
            }
        }
        if membership {
            serialize::membership(&catalog.servers, &mut out);
        }
        let remove = |kind: Kind, id: u64| Change::Remove { key: records::key(kind, &[id]) };
        self.take_clients(catalog, index, &mut taken, &mut out);
        take_producers(catalog, &mut taken, &mut out);
        taken.dirty_keys.iter().for_each(|dirty_key| serialize::dirty_key(catalog, dirty_key, &mut out));
        for id in &taken.removed.registrations {
            out.push(remove(Kind::Registration, id.0));
            out.push(remove(Kind::Inbox, id.0));
        }
        out.extend(taken.removed.producers.iter().map(|id| remove(Kind::Producer, id.0)));
        let record = index.take_changes(catalog.applied, &mut out);
        serialize::messages(&record, &mut out);
        catalog.changes.taken_up_to = catalog.applied;
        self.pending = Some(taken);
        out.sort_by(|a, b| a.key().cmp(b.key()));
        debug_assert!(out.is_sorted_by(|a, b| a.key() < b.key()), "no key is changed twice");
        debug_assert!(
            out.iter().all(|change| match change {
                Change::Put { key, head, .. } =>
                    records::is_readable_by(Release::at_level(catalog.feature_level), key, head),
                _ => true,
            }),
            "every release that supports the feature level can read the checkpoint"
        );
        out
    }

    /// See [`crate::StateMachine::changes_durable`].
    pub fn changes_durable(&mut self, index: &mut Index) {
        if let Some(taken) = self.pending.take() {
            self.durable_up_to = taken.applied;
            index.changes_durable();
        }
    }

    /// See [`crate::StateMachine::changes_lost`].
    pub fn changes_lost(&mut self, catalog: &mut Catalog) {
        let Some(taken) = self.pending.take() else { return };
        let PendingFlush { clients, producers, dirty_keys: touched, removed: gone, membership, .. } = taken;
        for id in clients {
            if let Some(key) = catalog.destinations.any_key(id) {
                catalog.touch_destination(key);
            }
        }
        for id in producers {
            if let Some(key) = catalog.producers.key(id) {
                catalog.changes.touch_producer(key, catalog.producers.get_mut(key));
            }
        }
        catalog.changes.dirty_keys.extend(touched);
        catalog.changes.removed.registrations.extend(gone.registrations);
        catalog.changes.removed.producers.extend(gone.producers);
        catalog.servers.progress.values_mut().for_each(|progress| progress.dirty = true);
        catalog.servers.dirty |= membership;
    }

    fn take_clients(&self, catalog: &mut Catalog, index: &mut Index, taken: &mut PendingFlush, out: &mut Vec<Change>) {
        catalog.changes.recharged.retain(|_, index| *index > self.durable_up_to);
        for key in std::mem::take(&mut catalog.changes.clients) {
            let Some(client) = catalog.destinations.try_get_mut(key) else { continue };
            if std::mem::take(&mut client.dirty) {
                if catalog.id_base.strip(client.id).index() > self.durable_up_to
                    || catalog.changes.recharged.contains_key(&client.id)
                {
                    serialize::registration(client, out);
                }
                serialize::inbox(client, out);
                index.take_tail(&mut client.inbox.log);
                taken.clients.push(client.id);
            }
        }
    }
}

fn take_producers(catalog: &mut Catalog, taken: &mut PendingFlush, out: &mut Vec<Change>) {
    for key in std::mem::take(&mut catalog.changes.producers) {
        let Some(producer) = catalog.producers.try_get_mut(key) else { continue };
        if std::mem::take(&mut producer.dirty) {
            serialize::producer(producer, out);
            taken.producers.push(producer.id);
        }
    }
}
