//! Opens accounts, and measures what each object costs and whose account it is charged to.
//!
//! No command charges or refunds anything. Whatever is marked dirty for the checkpoint is measured again before the next
//! check of a limit, and at the end of the entry. A start measures everything in the same way.

use std::collections::BTreeSet;

use restante_proto::limits::usage::{ObjectKey, Resource};
use restante_proto::limits::{
    IDEMPOTENCY_KEY_COST_BYTES, OBJECT_COST_BYTES, PERMISSION_COST_BYTES, RELEASE_COST_BYTES,
};
use restante_proto::messaging::topic::excess_bytes;
use restante_proto::security::access::TokenKind;
use restante_proto::security::auth::Actor;
use restante_proto::security::permission::Permission;
use restante_proto::{Name, NameKind, NamespaceId, RegistrationId};

use super::accounts::{Account, AccountRecord, Amount};
use crate::catalog::amqp::exchanges::{RoutingObject, binding_bytes};
use crate::catalog::changes::{Charge, Charged, DirtyKey};
use crate::catalog::destination::{Accounted, Destination, Role, counted_bytes};
use crate::catalog::objects::Catalog;
use crate::catalog::queuing::schedules::{StoredSchedule, schedule_bytes};
use crate::catalog::security::access::AccessKey;
use crate::entry::actor::{Acting, Principal};
use crate::index::deadline::Deadline;
use crate::index::log::LogId;

/// What a role with these permissions counts against storage quotas, in bytes.
pub(in crate::catalog) fn role_bytes(permissions: &[Permission]) -> u64 {
    OBJECT_COST_BYTES + permissions.iter().map(|it| PERMISSION_COST_BYTES + it.to_string().len() as u64).sum::<u64>()
}

/// The subscriber's log in the key of a subscription, and whether that is bound to a topic instead of a filter.
/// A binding has its own id in place of the log.
pub(crate) fn split_subscription_key(key: &ObjectKey) -> (LogId, bool) {
    (LogId(key.0 >> 1), key.0 & 1 == 1)
}

impl Catalog {
    /// Brings the accounts up to date. No session or consumer may be taken out of its table.
    pub(crate) fn measure(&mut self) {
        while let Some(key) = self.changes.unmeasured.pop() {
            if let Some(destination) = self.destinations.try_get_mut(key) {
                destination.is_unmeasured = false;
                self.waiting_letters.wake(destination.log_id());
                let bytes = destination.stored_bytes();
                let keys = destination.details().idempotency_keys;
                let replayed = counted_bytes(destination.inbox.usage.replayed, destination.inbox.usage.replayed_bytes);
                self.charge_destination(key, Accounted { bytes, keys, offline: self.offline_bytes(key), replayed });
            }
        }
        // In order, because a subscription to a topic that was created again has the key of the one that ended.
        for object in std::mem::take(&mut self.changes.uncharged) {
            self.measure_object(object);
        }
    }

    /// Replaces what the destination at `key` is charged.
    pub(crate) fn charge_destination(&mut self, key: u32, after: Accounted) {
        let destination = self.destinations.get_mut(key);
        let before = std::mem::replace(&mut destination.accounted, after);
        let owner = destination.account;
        let key = ObjectKey(destination.log_id().0, None);
        let keys = |it: Accounted| Amount { count: it.keys, bytes: it.keys.saturating_mul(IDEMPOTENCY_KEY_COST_BYTES) };
        self.accounts.charge(owner, Resource::IdempotencyKeys, key.clone(), keys(before), keys(after));
        self.accounts.charge_session(owner, (before.offline, before.replayed), (after.offline, after.replayed));
        let resource = match destination.role {
            Role::Client => Resource::Clients,
            Role::ReplyInbox => Resource::ReplyInboxes,
            Role::Queue => Resource::Queues,
            Role::Topic => Resource::RetainedTopics,
            Role::Anonymous => return,
        };
        let log = |it: Accounted| Amount { count: it.bytes.min(1), bytes: it.bytes };
        self.accounts.charge(owner, resource, key, log(before), log(after));
    }

    /// Refunds all filter subscriptions of the client at `key` to their `owners`, and has those that it still has measured
    /// again. All must have been measured. The others keep their [`Charge`] until they are removed, without effect.
    pub(in crate::catalog) fn remeasure_filters(&mut self, key: u32, owners: BTreeSet<Principal>) {
        let client = self.destinations.get(key);
        for owner in owners {
            self.accounts.refund_all(owner, Resource::Subscriptions, client.log_id().0 << 1, &mut self.ended_names);
        }
        for filter in client.config.iter().flat_map(|it| it.filters.keys()) {
            let object = Charged::Record(DirtyKey::Subscription(client.id, filter.clone()));
            self.charges.replace(object.clone(), None);
            self.changes.uncharged.push(object);
        }
    }

    fn measure_object(&mut self, object: Charged) {
        let charge = match &object {
            Charged::Record(DirtyKey::Access(key)) => self.access_charge(key),
            object => self.charge_of(object),
        };
        let is_bulk = matches!(
            object,
            Charged::Record(
                DirtyKey::Subscription(..) | DirtyKey::Subscriber(..) | DirtyKey::Routing(_) | DirtyKey::LastValue(..)
            )
        );
        let previous = self.charges.replace(object, charge.as_ref());
        if previous == charge {
            return;
        }
        self.changes.bulk += u64::from(is_bulk && previous.is_none());
        if let Some(Charge { owner, resource, key, bytes }) = previous {
            self.accounts.charge(owner, resource, key, Amount::one(bytes), Amount::ZERO);
        }
        if let Some(Charge { owner, resource, key, bytes }) = charge {
            self.accounts.charge(owner, resource, key, Amount::ZERO, Amount::one(bytes));
        }
    }

    /// What an object costs now, or `None` if it does not exist.
    fn charge_of(&self, object: &Charged) -> Option<Charge> {
        let charge = |owner, resource, id, name, bytes| Charge { owner, resource, key: ObjectKey(id, name), bytes };
        let subscriber = |id: &RegistrationId| self.destinations.any_key(*id).map(|key| self.destinations.get(key));
        let subscription = |owner: Principal, of: &Destination, filter: Name, is_topic: bool| {
            let id = of.log_id().0 << 1 | u64::from(is_topic);
            let bytes = OBJECT_COST_BYTES + excess_bytes(&filter);
            charge(owner, Resource::Subscriptions, id, Some(filter), bytes)
        };
        Some(match object {
            Charged::Producer(id) => {
                charge(self.producers.find(*id)?.principal, Resource::Producers, self.id_base.strip(*id).0, None, 0)
            }
            Charged::DeadLetterRoute(log) => {
                let owner = self.destinations.get(self.owner_of(*log)?).details().routed_by?;
                charge(owner, Resource::DeadLetterRoutes, log.0, None, 0)
            }
            Charged::Record(DirtyKey::Topic(id)) => {
                let topic = self.topics.get(*id)?;
                let bytes = OBJECT_COST_BYTES + excess_bytes(&topic.name);
                charge(topic.account, Resource::Topics, id.0, Some(topic.name.clone()), bytes)
            }
            Charged::Record(DirtyKey::Subscriber(topic, id)) => {
                let topic = self.topics.get(*topic)?;
                subscription(topic.subscribers().get(id)?.1.by, subscriber(id)?, topic.name.clone(), true)
            }
            Charged::Record(DirtyKey::Subscription(id, filter)) => {
                let of = subscriber(id)?;
                let name = NameKind::Filter.share(filter).ok()?;
                subscription(of.config.as_ref()?.filters.get(filter)?.by, of, name, false)
            }
            Charged::Record(DirtyKey::Consumer(id)) => {
                let consumer = self.consumers.get(*id).filter(|consumer| !consumer.has_ended())?;
                charge(consumer.principal, Resource::Consumers, id.0, None, 0)
            }
            Charged::Record(DirtyKey::Cursor(log, name)) => {
                let owner = self.cursors.get(*log, name)?.account;
                charge(owner, Resource::Cursors, log.0, Some(name.clone()), OBJECT_COST_BYTES)
            }
            Charged::Record(DirtyKey::Schedule(id)) => {
                let StoredSchedule { owner, name, schedule, .. } = self.schedules.get(*id)?;
                charge(*owner, Resource::Schedules, id.0, Some(name.clone()), schedule_bytes(schedule))
            }
            Charged::Record(DirtyKey::Routing(id)) => match self.exchanges.objects().get(id)? {
                RoutingObject::Exchange(it) => {
                    charge(it.owner, Resource::Topics, id.0, Some(it.name.clone()), OBJECT_COST_BYTES)
                }
                RoutingObject::Binding(it) => {
                    let source = Some(it.binding.source.clone());
                    charge(it.owner, Resource::Subscriptions, id.0 << 1, source, binding_bytes(&it.binding))
                }
            },
            Charged::Record(DirtyKey::Release(id)) => {
                let stored = self.releases.get(*id)?;
                charge(stored.owner, Resource::Schedules, id.0, Some(stored.name.release.clone()), RELEASE_COST_BYTES)
            }
            Charged::Record(DirtyKey::Session(log)) => {
                let session = self.sessions.by_log.get(log)?;
                charge(session.owner, Resource::Sessions, log.0, None, session.stored_bytes())
            }
            Charged::Record(DirtyKey::LastValue(namespace, topic)) => {
                let value = self.last_values.get(*namespace, topic)?;
                charge(value.owner, Resource::LastValues, 0, Some(topic.clone()), counted_bytes(1, value.bytes.into()))
            }
            Charged::Record(
                DirtyKey::Settings(_)
                | DirtyKey::LeasePage(..)
                | DirtyKey::EndedFilters(_)
                | DirtyKey::Connection(_)
                | DirtyKey::Will(_)
                | DirtyKey::WillMark(_)
                | DirtyKey::Access(_)
                | DirtyKey::Account(_),
            ) => return None,
        })
    }

    /// Users, roles and API tokens are charged to their namespace's own account.
    fn access_charge(&mut self, key: &AccessKey) -> Option<Charge> {
        let (namespace, resource, key, bytes) = match key {
            AccessKey::User(id, name) => {
                self.access.user(*id, name)?;
                (*id, Resource::Users, ObjectKey(0, Some(name.clone())), OBJECT_COST_BYTES)
            }
            AccessKey::Role(id, name) => {
                let bytes = role_bytes(self.access.namespaces.get(id)?.roles.get(name)?);
                (*id, Resource::Roles, ObjectKey(0, Some(name.clone())), bytes)
            }
            AccessKey::Token(id) => {
                let token = self.access.tokens.get(id).filter(|token| matches!(token.kind, TokenKind::Api { .. }))?;
                (token.namespace, Resource::Tokens, ObjectKey(id.0, Some(token.user().clone())), OBJECT_COST_BYTES)
            }
            _ => return None,
        };
        Some(Charge { owner: self.namespace_account(namespace), resource, key, bytes })
    }

    /// Opens the actor's account, or gives it the claims of a newer JWT.
    pub(crate) fn open_account(&mut self, Acting { actor, principal }: &Acting) {
        match self.accounts.get(*principal) {
            None => {
                self.accounts.insert(*principal, AccountRecord { actor: actor.clone(), ..AccountRecord::default() });
                self.changes.touch(DirtyKey::Account(*principal));
            }
            Some(account) if account.record.is_outdated_by(actor) => {
                self.update_account(*principal, |record| record.actor = actor.clone());
                self.recheck_suspended();
                if !self.holders.is_empty() {
                    self.measure();
                    self.wake_holders_of(*principal);
                }
            }
            Some(_) => {}
        }
    }

    /// The namespace's own account, which is opened if it is missing.
    pub(crate) fn namespace_account(&mut self, namespace: NamespaceId) -> Principal {
        self.accounts.find(&(namespace, None)).unwrap_or_else(|| {
            let acting = Acting::new(Actor { namespace, subject: None });
            self.open_account(&acting);
            acting.principal
        })
    }

    pub(crate) fn update_account(&mut self, owner: Principal, change: impl FnOnce(&mut AccountRecord)) {
        self.accounts.update(owner, change);
        self.changes.touch(DirtyKey::Account(owner));
    }

    /// Updates which of the changed accounts have objects that must end with a deleted user or namespace.
    pub(crate) fn find_ending(&mut self) {
        self.measure();
        let deleted = self.accounts.changed.iter().filter_map(|owner| {
            let Account { record, totals } =
                self.accounts.get(*owner).filter(|it| self.access.is_deleted(&it.record.actor))?;
            let ends_all = !self.access.namespaces.contains_key(&record.actor.namespace);
            let must_end = |kind: Resource| match kind {
                Resource::DelayedMessages => {
                    record.has_uncancelled_messages() && self.cancels_messages_of(&record.actor)
                }
                _ => totals.of(kind).count > 0 && kind.is_deletable() && (ends_all || kind.ends_with_user()),
            };
            Some((record.key(), *owner, Resource::ALL.into_iter().any(must_end)))
        });
        for (key, owner, is_ending) in deleted.collect::<Vec<_>>() {
            if is_ending {
                self.accounts.ending.insert(key, owner)
            } else {
                self.accounts.ending.remove(&key)
            };
        }
    }

    /// Has the sweep visit the delayed messages that are due at `deadline` or later.
    pub(crate) fn sweep_from(&mut self, deadline: Deadline) {
        self.sweep = self.sweep.into_iter().chain([[deadline.0, 0, 0]]).min();
    }

    /// Has the users whose deletion is unfinished checked again, because their delayed messages now stay.
    pub(crate) fn recheck_deleted_senders(&mut self) {
        if !self.accounts.ending.is_empty() {
            self.accounts.changed.extend(self.accounts.ending.values());
            self.recheck_suspended();
        }
    }

    /// Has the suspended messages and the waiting dead letters checked again, because a user may have gained a permission.
    pub(in crate::catalog) fn recheck_suspended(&mut self) {
        self.waiting_letters.wake_all();
        if self.accounts.suspended > 0 {
            self.sweep_from(Deadline::NEVER);
        }
    }
}
