//! What each account holds, and how much it may hold. See [`restante_proto::limits::usage`].

use restante_proto::job::schedule::Schedule;
use restante_proto::limits::usage::{LimitScope, ObjectKey, Resource, StoredObject};
use restante_proto::limits::{self, OBJECT_COST_BYTES};
use restante_proto::messaging::session::Source;
use restante_proto::routing::{self, Value};
use restante_proto::security::auth::{Actor, UserKind};
use restante_proto::security::permission::Permission;
use restante_proto::{Id, Name, NamespaceId};

use crate::permissions::is_built_in;
use crate::state::{Binding, Destination, Model, Namespace, Node, Owner, Role};

/// Something that is charged to an account.
#[derive(Debug, Clone)]
pub struct Holding {
    /// The account.
    pub owner: Owner,
    /// How many objects it counts as.
    pub count: u64,
    /// What it counts against storage quotas.
    pub bytes: u64,
    /// How it is listed, if it is.
    pub object: Option<StoredObject>,
}

/// What a topic, a subscription or a cursor with this name counts, in bytes.
fn named_cost(name: &str) -> u64 {
    OBJECT_COST_BYTES + name.len().saturating_sub(limits::NAME_BYTES_MAX) as u64
}

impl Holding {
    fn unlisted(owner: &Owner, bytes: u64) -> Self {
        Self { owner: owner.clone(), count: 1, bytes, object: None }
    }

    fn new(owner: &Owner, key: ObjectKey, name: &Name, bytes: u64) -> Self {
        let object = StoredObject { key, name: name.clone(), detail: None, bytes, is_suspended: false };
        Self { object: Some(object), ..Self::unlisted(owner, bytes) }
    }

    fn named(owner: &Owner, id: u64, name: &Name, bytes: u64) -> Self {
        Self::new(owner, ObjectKey(id, Some(name.clone())), name, bytes)
    }

    fn with(self, detail: &Name, is_suspended: bool) -> Self {
        Self { object: self.object.map(|it| StoredObject { detail: Some(detail.clone()), is_suspended, ..it }), ..self }
    }
}

pub(crate) fn permission_bytes<'a>(permissions: impl IntoIterator<Item = &'a Permission>) -> u64 {
    permissions.into_iter().map(|it| limits::PERMISSION_COST_BYTES + it.to_string().len() as u64).sum()
}

pub(crate) fn schedule_bytes(schedule: &Schedule) -> u64 {
    OBJECT_COST_BYTES + (schedule.content_bytes() + schedule.to.name().map_or(0, |name| name.len())) as u64
}

pub(crate) fn binding_cost(binding: &routing::Binding) -> u64 {
    let size = |value: &Value| if let Value::Text(text) | Value::Other(_, text) = value { text.len() } else { 0 };
    let arguments: usize = binding.arguments.iter().map(|(name, value)| 64 + name.len() + size(value)).sum();
    OBJECT_COST_BYTES + (binding.key.len() + arguments) as u64
}

pub(crate) fn three_quarters(available: u64) -> u64 {
    (u128::from(available) * 3).div_ceil(4) as u64
}

/// Who holds how much of one resource, from the point of view of one namespace.
#[derive(Debug, Clone)]
pub struct Budget {
    /// The kind that is counted, or `None` for bytes of storage.
    pub resource: Option<Resource>,
    /// The amounts that the namespace's accounts hold.
    pub held: Vec<(Owner, u64)>,
    /// The part of the cluster's limit that the namespace may hold.
    pub of_cluster: Option<(LimitScope, u64)>,
    /// The namespace's own limit.
    pub quota: Option<u64>,
    /// If set, a claim may exceed each limit by the margin for waiting acks, and by this much more.
    pub overdraft: Option<u64>,
}

impl Budget {
    /// What the namespace holds.
    pub fn used(&self) -> u64 {
        self.held.iter().map(|(_, amount)| amount).sum()
    }

    /// What one account holds.
    pub fn used_by(&self, owner: &Owner) -> u64 {
        self.held.iter().filter(|(of, _)| of == owner).map(|(_, amount)| amount).sum()
    }

    /// The most that the namespace may hold.
    pub fn limit(&self) -> Option<u64> {
        [self.of_cluster.map(|(_, limit)| limit), self.quota].into_iter().flatten().min()
    }

    /// The most that a user may hold. Administrators and deleted users have only the limit of the namespace.
    pub fn share(&self, model: &Model, owner: &Owner) -> Option<u64> {
        model.accounts.get(owner).filter(|actor| !model.is_deleted(actor) && !model.is_admin(actor))?;
        Some(three_quarters(self.limit()?.saturating_sub(self.used() - self.used_by(owner))))
    }
}

impl Model {
    /// The budget of a namespace for a kind of object, or for storage. `None` if no limit applies.
    pub fn budget(&self, namespace: NamespaceId, resource: Option<Resource>) -> Option<Budget> {
        let storage = self.namespaces.get(&namespace).and_then(|it| it.quotas.storage_bytes);
        let (cluster, quota) = match resource {
            None => (self.quotas.storage_bytes, storage),
            Some(kind) => (kind.cluster_limit(&self.quotas), storage.and_then(|bytes| kind.namespace_limit(bytes))),
        };
        cluster.or(quota)?;
        let (held, others): (Vec<_>, Vec<_>) = self.amounts(resource).partition(|(of, _)| of.namespace == namespace);
        let available = cluster.map(|limit| limit.saturating_sub(others.iter().map(|(_, amount)| amount).sum()));
        let of_cluster = available.map(|available| match self.namespaces.count() {
            1 => (LimitScope::Cluster, available),
            _ => (LimitScope::Namespace, three_quarters(available)),
        });
        Some(Budget { resource, held, of_cluster, quota, overdraft: None })
    }

    /// What a namespace counts against its storage quota, in bytes.
    pub fn stored_bytes(&self, namespace: NamespaceId) -> u64 {
        self.amounts(None).filter(|(owner, _)| owner.namespace == namespace).map(|(_, bytes)| bytes).sum()
    }

    pub(crate) fn destination_bytes(&self, id: Id) -> u64 {
        let of = &self.destinations[&id];
        let copies = || of.messages.values().chain(self.held_letters(id));
        let routes = copies().flat_map(|stored| &stored.history.rerouted).filter(|_| of.role == Role::Queue);
        let errors: u64 = copies().map(|stored| stored.error_bytes()).chain(routes.map(|it| it.bytes() as u64)).sum();
        let attempts = copies().filter(|_| of.role == Role::Queue).flat_map(|stored| &stored.attempts);
        let jobs = attempts.map(|it| it.bytes()).chain(self.nodes_in(id).map(Node::cost)).sum::<u64>()
            + of.queue.amqp.as_ref().map_or(0, |it| it.argument_bytes())
            + of.queue.detail_bytes()
            + self.cancelled_bytes(id)
            + self.held_bytes(id);
        let tiered: u64 = of.tiered().map(|(_, stored)| stored.message.cost()).sum();
        let messages = self.used(id).bytes - tiered + tiered / limits::TIERED_COST_DIVISOR;
        limits::DESTINATION_COST_BYTES + messages + of.retained_bytes() + of.queue.result_bytes() + errors + jobs
    }

    fn amounts(&self, resource: Option<Resource>) -> impl Iterator<Item = (Owner, u64)> {
        let counts = move |kind: &Resource| resource.map_or(*kind != Resource::OperationResults, |it| it == *kind);
        let holdings = Resource::ALL.into_iter().filter(counts).flat_map(|kind| self.holdings(kind));
        holdings.map(move |it| (it.owner, if resource.is_some() { it.count } else { it.bytes }))
    }

    /// Whether the actor's user, or the namespace that it acts in, was deleted.
    pub fn is_deleted(&self, actor: &Actor) -> bool {
        let is_replaced = actor.subject.as_ref().is_some_and(|it| {
            !it.is_external()
                && self.user(it.namespace, &it.name).is_none_or(|user| it.kind != UserKind::Stored(user.id.0))
        });
        is_replaced || !self.namespaces.contains_key(&actor.namespace)
    }

    /// The listed objects of one kind and account, in order.
    pub fn objects(&self, owner: &Owner, kind: Resource) -> Vec<StoredObject> {
        let mut objects =
            Vec::from_iter(self.holdings(kind).into_iter().filter(|it| it.owner == *owner).filter_map(|it| it.object));
        objects.sort_by(|a, b| a.key.cmp(&b.key));
        objects
    }

    /// Everything of one kind, in all accounts.
    pub fn holdings(&self, kind: Resource) -> Vec<Holding> {
        let key = |id: &Id| ObjectKey(self.id_base.strip(*id).0, None);
        let name = |id: &Id| &self.destinations[id].name;
        let mut all = self.routing_holdings(kind);
        match kind {
            Resource::Sessions => all.extend(self.sessions.iter().map(|(id, it)| {
                let shared = it.subscriptions.keys().filter(|source| !matches!(source, Source::Topics(_))).count();
                let will = it.will.as_ref().filter(|_| it.is_connected).map_or(0, |(_, will)| will.bytes());
                let earlier: u64 = it.superseded.iter().map(|it| it.stored_bytes()).sum();
                Holding::new(&it.owner, key(id), name(id), (1 + shared as u64) * OBJECT_COST_BYTES + will + earlier)
            })),
            Resource::Producers => {
                all.extend(self.producers.iter().map(|(id, it)| Holding::new(&it.owner, key(id), name(&it.sender), 0)))
            }
            Resource::Consumers => {
                let running = self.consumers.iter().filter(|(_, it)| !it.has_ended());
                all.extend(running.map(|(id, it)| Holding::new(&it.owner, key(id), name(&it.queue.id), 0)));
            }
            Resource::DelayedMessages => all.extend(self.scheduled.values().filter_map(|it| {
                Some(Holding::unlisted(it.owner.as_ref()?, it.destination.map_or(it.stored.message.cost(), |_| 0)))
            })),
            Resource::Schedules => {
                for (id, it) in self.schedules.iter() {
                    all.push(Holding::named(&it.owner, id.0, &it.name, schedule_bytes(&it.schedule)));
                }
                for (id, it) in self.releases.iter() {
                    all.push(Holding::named(
                        &it.owner,
                        id.0,
                        &it.name.release,
                        restante_proto::limits::RELEASE_COST_BYTES,
                    ));
                }
            }
            Resource::OperationResults => all.extend(self.requests.keys().map(|it| Holding::unlisted(&it.owner, 0))),
            Resource::Tokens => all.extend(self.tokens.iter().filter(|(_, it)| it.is_api()).map(|(id, it)| {
                Holding::named(&Owner::of_namespace(it.subject.namespace), id.0, &it.subject.name, OBJECT_COST_BYTES)
            })),
            Resource::Topics | Resource::LastValues | Resource::Users | Resource::Roles => {
                self.all_contents().for_each(|(id, it)| self.holdings_in_namespace(*id, it, kind, &mut all))
            }
            _ => self.destinations.values().for_each(|it| self.holdings_in_destination(it, kind, &mut all)),
        }
        all
    }

    /// An exchange counts as a topic, and a binding as a subscription of its target.
    fn routing_holdings(&self, kind: Resource) -> Vec<Holding> {
        match kind {
            Resource::Topics => Vec::from_iter(
                self.exchanges.iter().map(|(id, it)| Holding::named(&it.owner, id.0, &it.name, OBJECT_COST_BYTES)),
            ),
            Resource::Subscriptions => Vec::from_iter(self.bindings.iter().map(|(id, it)| {
                let routing::Binding { source, target, .. } = &it.binding;
                let key = ObjectKey(2 * id.0, Some(source.clone()));
                Holding::new(&it.owner, key, target.name(), binding_cost(&it.binding))
                    .with(source, self.is_binding_suspended(it))
            })),
            _ => Vec::new(),
        }
    }

    fn holdings_in_namespace(&self, id: NamespaceId, namespace: &Namespace, kind: Resource, all: &mut Vec<Holding>) {
        let own = Owner::of_namespace(id);
        match kind {
            Resource::Topics => all.extend(namespace.topics.iter().map(|(name, id)| {
                Holding::named(&namespace.topic_owners[name], self.id_base.strip(*id).0, name, named_cost(name))
            })),
            Resource::LastValues => all.extend(namespace.last_values.iter().map(|(topic, kept)| {
                Holding::named(&namespace.last_value_owners[topic], 0, topic, kept.message.cost())
            })),
            Resource::Users => {
                all.extend(namespace.users.keys().map(|name| Holding::named(&own, 0, name, OBJECT_COST_BYTES)))
            }
            _ => all.extend(namespace.roles.iter().filter(|(name, _)| !is_built_in(name)).map(|(name, grants)| {
                Holding::named(
                    &own,
                    0,
                    name,
                    OBJECT_COST_BYTES + permission_bytes(grants.iter().map(|it| &it.permission)),
                )
            })),
        }
    }

    fn holdings_in_destination(&self, of: &Destination, kind: Resource, all: &mut Vec<Holding>) {
        let log = self.id_base.strip(of.id).0;
        let whole = |owner, bytes| Holding::new(owner, ObjectKey(log, None), &of.name, bytes);
        let part =
            |owner, id, name: &Name| Holding::new(owner, ObjectKey(id, Some(name.clone())), &of.name, named_cost(name));
        match (kind, of.role) {
            (Resource::Subscriptions, _) => all.extend(of.subscriptions.iter().map(|((filter, binding), it)| {
                let id = 2 * log + u64::from(*binding == Binding::Topic);
                part(&it.by, id, filter).with(filter, self.is_suspended(it, of, filter))
            })),
            (Resource::DeadLetterRoutes, _) => {
                let route = of.routed_by.as_ref().zip(of.retry().dead_letter_queue.as_ref());
                all.extend(route.map(|(by, to)| whole(by, 0).with(to, self.is_route_suspended(of))));
            }
            (Resource::Cursors, _) => {
                all.extend(of.topic.cursors.iter().map(|(name, it)| part(&it.account, log, name).with(name, false)))
            }
            (Resource::IdempotencyKeys, _) => {
                let count = self.key_count(of.id);
                all.extend(
                    (count > 0)
                        .then(|| Holding { count, ..whole(&of.account, count * limits::IDEMPOTENCY_KEY_COST_BYTES) }),
                );
            }
            (Resource::Clients, Role::Client)
            | (Resource::ReplyInboxes, Role::ReplyInbox)
            | (Resource::Queues, Role::Queue)
            | (Resource::RetainedTopics, Role::Topic) => all.push(whole(&of.account, self.destination_bytes(of.id))),
            _ => {}
        }
    }
}
