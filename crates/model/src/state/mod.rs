//! The model's data, and lookups in it. All ids are the ones that clients see.

mod access;
mod bridges;
mod clients;
mod connections;
mod destinations;
mod exchanges;
mod jobs;
mod messages;
mod relations;
mod work;

use restante_proto::security::auth::KeyFingerprint;
use std::collections::BTreeSet;
use std::sync::Arc;

use restante_proto::messaging::internal::is_reply_name;
use restante_proto::messaging::sharing::Address;
use restante_proto::monitoring::cluster::VoterCount;
use restante_proto::request::operation::Outcome;
use restante_proto::request::query::Counters;
use restante_proto::security::auth::{Actor, DEFAULT_NAMESPACE, TokenId};
use restante_proto::{
    AccessKind, ConsumerId, ErrorCode, FeatureLevel, Id, IdBase, MessageId, Name, NamespaceId, Offset, ProducerId,
    Quotas, RegistrationId, ReplicaId, RequestId, Stamp, Time,
};

pub use self::access::*;
pub use self::bridges::*;
pub use self::clients::*;
pub use self::connections::*;
pub use self::destinations::*;
pub use self::exchanges::*;
pub use self::jobs::*;
pub use self::messages::*;
pub use self::relations::*;
pub use self::work::*;
use crate::{Event, Place, Table};

/// The replicated state of a cluster.
#[derive(Debug, Clone, Default)]
pub struct Model {
    /// The index of the last applied entry.
    pub applied: u64,
    /// What the cluster adds to all ids but those of messages and replicas.
    pub id_base: IdBase,
    /// Elapsed time and UTC, as of the last entry.
    pub now: Stamp,
    /// While a restored cluster is paused, the last stamp of its backup.
    pub paused_at: Option<Stamp>,
    /// The log index after which a restored cluster continued, and the stamp of its first entry.
    pub last_restore: Option<(u64, Option<Stamp>)>,
    /// The cluster's feature level.
    pub feature_level: FeatureLevel,
    /// The cluster's quotas.
    pub quotas: Quotas,
    /// The cluster's servers.
    pub servers: Servers,
    /// The namespaces, with their users, roles and topics.
    pub namespaces: Table<NamespaceId, Namespace>,
    /// The id of the namespace that was created last.
    pub last_namespace: NamespaceId,
    /// When namespaces were deleted.
    pub deleted_namespaces: Deletions,
    /// The open accounts, each with the newest claims of its user.
    pub accounts: Table<Owner, Actor>,
    /// API tokens, console sessions and tickets.
    pub tokens: Table<TokenId, Token>,
    /// The tokens that were ever installed from a server's disk.
    pub installed_tokens: Table<TokenId, ()>,
    /// When a restore last revoked all credentials.
    pub credentials_revoked_at: restante_proto::Timestamp,
    /// Inboxes, queues, the logs of retained topics, and anonymous senders.
    pub destinations: Table<Id, Destination>,
    /// The open producers.
    pub producers: Table<ProducerId, Producer>,
    /// The consumers of queues, including those that ended recently.
    pub consumers: Table<ConsumerId, ModelConsumer>,
    /// The open AMQP connections.
    pub connections: Table<Id, Connection>,
    /// When the last outage ended. No queue counts as unused before that.
    pub unused_from: Time,
    /// The MQTT sessions, by their client.
    pub sessions: Table<RegistrationId, ModelSession>,
    /// The wills that a publish may supersede, by their messages.
    pub wills: Table<Id, WatchedWill>,
    /// The messages that are not due yet, in the order in which they were scheduled.
    pub scheduled: Table<u64, Delayed>,
    /// The dead letters that are yet to be routed, by the log of their queue and a running number.
    pub dead_letters: Table<(u64, u64), WaitingLetter>,
    /// The routed dead letters that wait, by the logs of their queue and their target, and by their running number.
    pub parked_letters: Table<(u64, u64, u64), ParkedLetter>,
    /// The copies that are held for suspended routes, by the log of their inbox or queue and a running number.
    pub held_copies: Table<(u64, u64), HeldCopy>,
    /// The cancelled jobs that are kept for a retry, by the log of their queue and a running number.
    pub cancelled_jobs: Table<(u64, u64), CancelledJob>,
    /// The jobs that are unique, wait for others or are waited for.
    pub nodes: Table<JobKey, Node>,
    /// The jobs whose verdict is yet to reach their dependents, from the one with this id on.
    pub(crate) marks: Table<JobKey, MessageId>,
    /// The log whose marks have the next turn.
    pub(crate) next_marked: u64,
    /// The schedules, by the id of the command that created each. A restore does not change these ids.
    pub schedules: Table<Id, StoredSchedule>,
    /// The releases of applications, with ids like those of schedules.
    pub releases: Table<Id, StoredRelease>,
    /// The declared exchanges, with ids like those of schedules.
    pub exchanges: Table<Id, StoredExchange>,
    /// The bindings, likewise.
    pub bindings: Table<Id, StoredBinding>,
    /// The counters of declared and built-in exchanges.
    pub traffic: Table<(NamespaceId, Name), Traffic>,
    /// The messages whose delivery receipt is outstanding.
    pub tracked: Table<MessageId, Tracked>,
    /// When each idempotency key was first used, and by which send.
    pub keys: Table<IdempotencyKey, (Time, SendRecord)>,
    /// The request table: when each result was stored.
    pub requests: Table<RequestKey, (Time, Result<Outcome, ErrorCode>)>,
    /// A batch that was formed earlier may repeat a request whose result is forgotten.
    pub stale_before: Time,
    /// When the idle timeout of producers was last shortened. Their idle time counts from here at the earliest.
    pub idle_from: Time,
    /// The sums over all clients and queues, including deleted ones.
    pub counters: Counters,
    /// The rows to which the budget of an entry was lowered, if it was.
    pub work_limit: Option<u64>,
    /// The units to which its budget for fan-out was lowered, if it was.
    pub fanout_limit: Option<u64>,
    /// The namespace whose deleted accounts have the next turn.
    pub(crate) next_ending: NamespaceId,
    /// The work that is left, by kind and log.
    pub(crate) unfinished: Table<(Work, u64), Rest>,
    /// Whether objects or delayed messages are left that must end with their accounts, or must be resumed.
    pub(crate) is_ending_accounts: bool,
    /// The deleted namespaces whose topics or last values are left.
    pub(crate) ending_namespaces: Table<NamespaceId, Namespace>,
    /// The accounts whose delayed messages are being deleted, each with the command that deletes them.
    pub(crate) cancelled_below: Table<Owner, MessageId>,
    /// The messages of deleted logs that are not released yet. Only their receipts can show them.
    pub(crate) remains: Table<(u64, Offset), Stored>,
    /// The reports of the last entry.
    pub(crate) last_reports: Arc<WorkReports>,
    pub(crate) entry: CurrentEntry,
}

/// What the model needs only while it applies an entry.
#[derive(Debug, Clone, Default)]
pub(crate) struct CurrentEntry {
    /// The origin of the current command.
    pub origin: Option<restante_proto::Origin>,
    /// The events of the current step.
    pub events: Vec<Event>,

    /// The destinations whose limits are enforced, and whose messages are leased, at its end.
    pub to_review: BTreeSet<Id>,
    /// Whether the cluster's pause ends after it.
    pub is_resuming: bool,
    /// Whether a connection has ended, so that leases are checked again at its end.
    pub has_ended_connection: bool,
    /// The queues that it has created.
    pub created_queues: Vec<Id>,
    /// The steps that it has taken to match names against the patterns of policies.
    pub matching_steps: u64,
    /// The receipts that are issued once the current change is complete.
    pub due_receipts: Vec<Tracked>,
    /// Number of destinations that were created on demand.
    pub spare_ids: u16,
    /// The jobs with a node that it has acked.
    pub acked_nodes: BTreeSet<JobKey>,
    pub work: EntryWork,
}

/// The members of the cluster and their disks.
#[derive(Debug, Clone, Default)]
pub struct Servers {
    /// The current members.
    pub members: Table<Name, Server>,
    /// How many members should vote.
    pub max_voters: VoterCount,
    /// The servers that were ever removed.
    pub removed: Table<Name, ()>,
    /// The keys that each server has declared, oldest first.
    pub keys: Table<Name, Vec<KeyFingerprint>>,
    /// Every disk that has joined.
    pub disks: Table<RequestId, ReplicaId>,
    /// The disks that were replaced or removed.
    pub retired: Table<ReplicaId, ()>,
    /// The boot and the sequence of each replica's last batch.
    pub batches: Table<ReplicaId, (u64, u64)>,
}

/// A member of the cluster.
#[derive(Debug, Clone, Default)]
pub struct Server {
    /// Where its peers reach it.
    pub address: String,
    /// Its disk, once one has joined.
    pub replica_id: Option<ReplicaId>,
    /// Whether it is drained.
    pub drained: bool,
    /// The zone that it has declared.
    pub zone: Option<Name>,
    /// The feature level that it has declared.
    pub level: FeatureLevel,
}

impl Model {
    /// The state before the first entry: only the default namespace exists. See also [`Self::bootstrap`].
    pub fn new(id_base: IdBase) -> Self {
        let mut model = Self { id_base, ..Self::default() };
        model.namespaces.put(NamespaceId::DEFAULT, Namespace::new(valid_name(DEFAULT_NAMESPACE)));
        model
    }

    /// The id of the namespace called `name`.
    pub fn namespace_id(&self, name: &str) -> Option<NamespaceId> {
        self.namespaces.keys_where(|namespace| *namespace.name == *name).pop()
    }

    /// A stored user.
    pub fn user(&self, namespace: NamespaceId, name: &str) -> Option<&User> {
        self.namespaces.get(&namespace)?.users.get(name)
    }

    /// The destinations of one role in a namespace, oldest first.
    pub fn all(&self, namespace: NamespaceId, role: Role) -> impl Iterator<Item = &Destination> {
        self.destinations.values().filter(move |it| it.namespace == namespace && it.role == role)
    }

    /// Looks up a destination by name.
    pub fn find(&self, namespace: NamespaceId, role: Role, name: &str) -> Option<&Destination> {
        self.all(namespace, role).find(|it| *it.name == *name)
    }

    /// Looks up a client or a reply inbox by name.
    pub fn inbox(&self, namespace: NamespaceId, name: &str) -> Option<&Destination> {
        self.find(namespace, if is_reply_name(name) { Role::ReplyInbox } else { Role::Client }, name)
    }

    /// Looks up a client or a reply inbox that can be sent to. The end of a bridge cannot.
    pub fn recipient(&self, namespace: NamespaceId, name: &str) -> Option<&Destination> {
        self.inbox(namespace, name).filter(|it| it.bridge.is_none())
    }

    /// Looks up a client or a reply inbox by id. Those of other namespaces do not exist.
    pub fn registration(&self, namespace: NamespaceId, id: RegistrationId) -> Option<&Destination> {
        self.destinations.get(&id).filter(|it| it.namespace == namespace && it.is_inbox())
    }

    /// Looks up a client, a queue or a retained topic.
    ///
    /// # Errors
    /// What a request gets if there is none.
    pub fn resolve(&self, namespace: NamespaceId, address: &Address) -> Result<&Destination, ErrorCode> {
        match address {
            Address::Inbox(name) => self.client(namespace, name),
            Address::Queue(name) => self.queue(namespace, name),
            Address::Topic(name) => self.topic_log(namespace, name),
            Address::Broadcast => Err(invalid("a broadcast has no log")),
        }
    }

    pub(crate) fn client(&self, namespace: NamespaceId, name: &str) -> Result<&Destination, ErrorCode> {
        self.find(namespace, Role::Client, name).ok_or(ErrorCode::NotRegistered)
    }

    pub(crate) fn queue(&self, namespace: NamespaceId, name: &str) -> Result<&Destination, ErrorCode> {
        self.find(namespace, Role::Queue, name).ok_or(ErrorCode::NoSuchQueue)
    }

    pub(crate) fn topic_log(&self, namespace: NamespaceId, name: &str) -> Result<&Destination, ErrorCode> {
        self.find(namespace, Role::Topic, name).ok_or(ErrorCode::NotRetained)
    }

    pub(crate) fn topic_id(&self, namespace: NamespaceId, name: &str) -> Result<Id, ErrorCode> {
        self.contents(namespace).and_then(|it| it.topics.get(name)).copied().ok_or(ErrorCode::NoSuchTopic)
    }

    /// A namespace, even if it was deleted, for its topics and last values.
    pub(crate) fn contents(&self, id: NamespaceId) -> Option<&Namespace> {
        self.namespaces.get(&id).or(self.ending_namespaces.get(&id))
    }

    pub(crate) fn contents_mut(&mut self, id: NamespaceId) -> &mut Namespace {
        if self.namespaces.contains_key(&id) { &mut self.namespaces[&id] } else { &mut self.ending_namespaces[&id] }
    }

    pub(crate) fn all_contents(&self) -> impl Iterator<Item = (&NamespaceId, &Namespace)> {
        self.namespaces.iter().chain(self.ending_namespaces.iter())
    }

    pub(crate) fn place(&self, id: Id) -> Place {
        self.destinations[&id].place()
    }

    pub(crate) fn emit(&mut self, event: Event) {
        self.entry.events.push(event);
    }
}

pub(crate) fn valid_name(text: &str) -> Name {
    Name::of_any_kind(text).expect("the name is a constant or was validated")
}

pub(crate) fn later(time: Time, millis: u64) -> Time {
    Time(time.0.saturating_add(millis))
}

pub(crate) fn ensure<E>(condition: bool, error: E) -> Result<(), E> {
    if condition { Ok(()) } else { Err(error) }
}

/// The wording of an error is not specified, so it may differ from a server's.
pub(crate) fn invalid(reason: &str) -> ErrorCode {
    ErrorCode::InvalidSetting(reason.to_owned())
}

pub(crate) fn malformed(reason: impl ToString) -> ErrorCode {
    ErrorCode::Malformed(reason.to_string())
}

pub(crate) fn not_found(kind: AccessKind, name: impl ToString) -> ErrorCode {
    ErrorCode::NotFound { kind, name: name.to_string() }
}
