//! A greedy tenant takes all that it can under small limits, beside a modest one. Then an administrator empties it.
//!
//! This runs after the other clients have left, because they would change the limits and take what is free. The two
//! tenants are either namespaces, or users in the greedy one's namespace.

use std::collections::BTreeSet;
use std::sync::Arc;

use rand::RngExt as _;
use rand::seq::IteratorRandom as _;
use restante_model::Role;
use restante_proto::job::schedule::{Schedule, Timing};
use restante_proto::limits::quota::ClusterQuota;
use restante_proto::limits::usage::{Resource, UsageQuery};
use restante_proto::messaging::idempotency::key_hash;
use restante_proto::messaging::internal::ANONYMOUS;
use restante_proto::messaging::retention::{Retention, Start};
use restante_proto::messaging::sharing::{Address, LastValue, Recipients, WhenFull};
use restante_proto::queue::{QueueSetting, RetrySetting};
use restante_proto::request::operation::Operation;
use restante_proto::request::query::Query;
use restante_proto::security::access::{AccessChange, AlsoDeleted, NamespaceQuota};
use restante_proto::security::auth::{Credentials, DEFAULT_NAMESPACE};
use restante_proto::security::permission::{self, Permission};
use restante_proto::{Name, limits};

use super::connection::{Connection, Slot};
use super::task::Task;
use super::{is_mqtt, name};
use crate::history::{Action, Connect, Message, Reply, SessionOptions, Settle, Source};
use crate::plan::{Feature, GREEDY, MODEST, Protocol};

/// How many clients the limits leave for both tenants. The modest one needs one.
const FREE_CLIENTS: u64 = 8;
/// How much storage they leave. The modest tenant needs less than a sixteenth.
const FREE_BYTES: u64 = 64 << 10;
/// The greedy tenant sends payloads of each size until one is rejected.
const FILL_BYTES: [usize; 4] = [16 << 10, 4 << 10, 1 << 10, 0];
/// Limits the sends of each size, because the messages of other namespaces may expire and free much more.
const FILLS_MAX: usize = 6;
/// The inbox that the greedy tenant fills.
const BACKLOG: &str = "backlog";
/// The inbox whose message the greedy tenant replaces by a smaller one in [`BACKLOG`].
pub(super) const PIPELINE: &str = "pipeline";

impl Task {
    /// Runs both tenants, and deletes the greedy one.
    pub async fn run_tenants(&mut self) -> Option<()> {
        let are_users = self.plan().has(Feature::Users) && !self.uses(Feature::Namespaces, 0.5);
        let admin = self.admin(DEFAULT_NAMESPACE).await;
        let greedy = self.add_tenant(&admin, GREEDY, are_users).await?;
        let modest = self.add_tenant(&admin, MODEST, are_users).await?;
        self.set_limits(&admin, are_users).await;
        self.fill(&greedy).await;

        self.spawn(|task| task.use_modestly(modest));
        self.take_objects(&greedy, &name("extra")).await;
        if self.plan().has(Feature::AckAndSend) {
            self.call(&greedy, Action::Consume(Source::Inbox { client: name(PIPELINE), prefetch: 1 })).await;
        }
        self.catch_up().await;
        self.close_all().await;
        self.delete_greedy_tenant(are_users).await;
        Some(())
    }

    /// Repeats a change until it is answered.
    pub async fn change_access(&mut self, admin: &Arc<Connection>, change: AccessChange) {
        self.insist(admin, Action::Operate(Operation::Access(change))).await;
    }

    /// Creates a tenant and connects as it. A user has every permission but `admin`.
    async fn add_tenant(&mut self, admin: &Arc<Connection>, tenant: &str, is_user: bool) -> Option<Arc<Connection>> {
        let namespace = name(if is_user { GREEDY } else { tenant });
        let mut login = self.draw_login(&Slot::Admin(namespace.clone()), None);
        if self.model().namespace_id(&namespace).is_none() {
            self.change_access(admin, AccessChange::CreateNamespace { namespace, quotas: Vec::new() }).await;
        }
        if is_user {
            let admin = self.admin(GREEDY).await;
            let mut permissions = Vec::new();
            for action in permission::Action::ALL {
                let kinds = self.draw(admin.namespace(), |draw| draw.kinds(action));
                permissions.extend(kinds.into_iter().map(|kind| Permission::on_all(action, kind)));
            }
            login.credentials = Some(self.add_user(&admin, name(tenant), permissions).await?);
            login.namespace = None;
        }
        self.connect(login, None).await
    }

    /// Creates a user with a role of the same name, and returns its token.
    pub async fn add_user(
        &mut self,
        admin: &Arc<Connection>,
        user: Name,
        permissions: Vec<Permission>,
    ) -> Option<Credentials> {
        self.change_access(admin, AccessChange::CreateRole { role: user.clone(), permissions }).await;
        self.change_access(admin, AccessChange::CreateUser { user: user.clone(), roles: vec![user.clone()] }).await;
        let create = Action::CreateToken { user, description: String::new(), expires_at: None };
        let Ok(Reply::Token(token)) = self.insist(admin, create).await? else { return None };
        Some(Credentials::Token(token))
    }

    /// Users share either the storage of the cluster or the quota of their namespace.
    async fn set_limits(&mut self, admin: &Arc<Connection>, are_users: bool) {
        let model = self.model();
        let clients = model.destinations.values().filter(|it| it.role == Role::Client).count() as u64;
        let stored: u64 = model.namespaces.keys().map(|id| model.stored_bytes(*id)).sum();
        let mut limits = vec![ClusterQuota::Clients(clients + FREE_CLIENTS)];
        if are_users && self.rng.random() {
            let quotas = vec![NamespaceQuota::StorageBytes(Some(FREE_BYTES))];
            self.change_access(admin, AccessChange::UpdateNamespace { namespace: name(GREEDY), quotas }).await;
        } else {
            limits.push(ClusterQuota::StorageBytes(Some(stored + FREE_BYTES)));
        }
        self.insist(admin, Action::Operate(Operation::UpdateQuotas(limits))).await;
    }

    /// Takes objects of every kind, then all clients, and then all storage.
    async fn fill(&mut self, greedy: &Arc<Connection>) {
        self.register(greedy, &name(BACKLOG)).await;
        self.register(greedy, &name(PIPELINE)).await;
        // Over HTTP, an ack-and-send also stores an idempotency key.
        let input = self.bare_message(&[b'x'; 2 * limits::IDEMPOTENCY_KEY_COST_BYTES as usize]);
        self.send(greedy, name(ANONYMOUS), name(PIPELINE), input).await;
        self.take_objects(greedy, &name("first")).await;
        self.take_session(greedy).await;
        for number in 0..FREE_CLIENTS {
            let client = name(&format!("client{number}"));
            let server = name(&self.plan().servers[0]);
            self.start_call(greedy, Action::Operate(Operation::Register { name: client, server }));
        }
        self.catch_up().await;
        for bytes in FILL_BYTES {
            for _ in 0..FILLS_MAX {
                let message = self.bare_message(&vec![b'x'; bytes]);
                let outcome = self.send(greedy, name(ANONYMOUS), name(BACKLOG), message).await;
                if matches!(outcome, Some(Ok(Reply::Sent(all))) if all.iter().flatten().any(|it| it.is_rejection())) {
                    break;
                }
            }
        }
    }

    /// Tries to create an object of each kind that the plan's features have, under the name `object`.
    async fn take_objects(&mut self, greedy: &Arc<Connection>, object: &Name) {
        let object = || object.clone();
        let backlog = Address::Inbox(name(BACKLOG));
        let route = vec![QueueSetting::Retry(RetrySetting::DeadLetterQueue(Some(object())))];
        let schedule = Schedule::new(Timing::Interval { every_ms: super::draw::LONG_MS }, Address::Topic(object()), "");
        for (feature, operation) in [
            (Feature::Queues, Operation::CreateQueue { queue: object(), settings: Vec::new() }),
            (Feature::Queues, Operation::CreateQueue { queue: name("routed"), settings: route }),
            (
                Feature::Topics,
                Operation::SetSubscription {
                    subscriber: backlog.clone(),
                    filter: object(),
                    when_full: Some(WhenFull::Skip),
                },
            ),
            (Feature::Retention, Operation::SetRetention { topic: object(), retention: Some(Retention::default()) }),
            (Feature::Retention, Operation::MoveCursor { topic: object(), name: object(), to: Start::Earliest }),
            (Feature::Schedules, Operation::PutSchedule { name: object(), schedule: schedule.into() }),
        ] {
            if self.plan().has(feature) {
                self.call(greedy, Action::Operate(operation)).await;
            }
        }
        if self.plan().has(Feature::Requests) {
            let message = self.bare_message(&[]);
            self.call(greedy, Action::Request { from: name(BACKLOG), to: backlog, message, timeout_ms: 30 }).await;
        }
        let idempotency_key = self.plan().has(Feature::IdempotencyKeys).then(|| object().to_string());
        let mut message = Message { idempotency_key, ..self.bare_message(&[]) };
        message.options.idempotency_key = message.idempotency_key.as_ref().map(|key| key_hash(key.as_bytes()));
        message.options.delay_ms = if self.plan().has(Feature::Delays) { super::draw::LONG_MS } else { 0 };
        let to = if self.plan().has(Feature::Topics) {
            Recipients::Topic(object())
        } else {
            Recipients::Client(name(BACKLOG))
        };
        self.send_to(greedy, name(ANONYMOUS), to, message).await;
    }

    /// Opens a session that never expires, and sets a last value, if the plan has those.
    async fn take_session(&mut self, greedy: &Connection) -> Option<()> {
        let protocols = self.plan().protocols.clone();
        // MQTT 3 cannot choose a namespace.
        let can_connect =
            |it: &Protocol| is_mqtt(*it) && (*it == Protocol::Mqtt5 || greedy.connect.namespace.is_none());
        let protocol = protocols.into_iter().filter(can_connect).choose(&mut self.rng)?;
        let session = Some(SessionOptions::plain(name("device"), u32::MAX));
        let device = self.connect(Connect { protocol, session, ..greedy.connect.clone() }, None).await?;
        let mut message = Message { qos: Some(1), ..self.bare_message(&[]) };
        message.options.last_value = Some(self.plan().has(Feature::LastValues).then_some(LastValue::Set)?);
        self.send_to(&device, name("device"), Recipients::Topic(name("state")), message).await.map(drop)
    }

    /// Registers a client, and sends it a few messages that it consumes.
    async fn use_modestly(mut self, modest: Arc<Connection>) {
        self.register(&modest, &name(MODEST)).await;
        self.insist(&modest, Action::Consume(Source::Inbox { client: name(MODEST), prefetch: 4 })).await;
        for sender in [MODEST, ANONYMOUS, MODEST] {
            let message = self.bare_message(&[b'x'; 200]);
            self.send(&modest, name(sender), name(MODEST), message).await;
        }
    }

    /// How the consumer of [`PIPELINE`] settles its message.
    pub fn pipeline_step(&mut self) -> Settle {
        let results = vec![(Address::Inbox(name(BACKLOG)), self.bare_message(&[]))];
        Settle::AckAndSend { from: name(ANONYMOUS), results }
    }

    /// Deletes the full namespace over new connections: in one command, or kind by kind.
    async fn delete_greedy_tenant(&mut self, is_user: bool) {
        let admin = self.admin(GREEDY).await;
        let with_contents = self.rng.random::<bool>();
        let usage = |query| Action::Query { query: Query::Usage(query), wait_ms: 0 };
        self.insist(&admin, usage(UsageQuery::Accounts { after: None, limit: 100 })).await;
        if is_user && self.plan().has(Feature::AccessChanges) {
            let also = AlsoDeleted { objects: true, delayed_messages: self.rng.random() };
            self.change_access(&admin, AccessChange::DeleteUser { user: name(GREEDY), also }).await;
        }
        if !with_contents {
            for resource in Resource::ALL.into_iter().filter(|kind| kind.is_deletable()) {
                let mut owners = BTreeSet::from_iter(self.model().holdings(resource).into_iter().map(|it| it.owner));
                owners.retain(|owner| owner.namespace == admin.namespace());
                for owner in owners {
                    let delete = Operation::DeleteObjects { user: owner.user, resource, key: None, as_of: None };
                    while let Some(Ok(Reply::Operated(it))) = self.insist(&admin, Action::Operate(delete.clone())).await
                        && it.pattern()["Removed"]["more"] == true
                    {}
                }
            }
            self.until_quiet().await;
            self.insist(&admin, usage(UsageQuery::Namespace)).await;
        }
        self.close_all().await;
        let admin = self.admin(DEFAULT_NAMESPACE).await;
        self.change_access(&admin, AccessChange::DeleteNamespace { namespace: name(GREEDY), with_contents }).await;
    }
}
