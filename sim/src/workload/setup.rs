//! Creates the namespaces, users and destinations that the first operations find.
//!
//! The clients share the work. Whatever a fault prevents is left to the operations, which create what is missing.

use std::sync::Arc;

use rand::RngExt as _;
use restante_proto::job::schedule::Schedule;
use restante_proto::messaging::sharing::Address;
use restante_proto::request::operation::Operation;
use restante_proto::security::access::{ADMIN, AccessChange, MONITOR};
use restante_proto::security::auth::DEFAULT_NAMESPACE;
use restante_proto::{Name, NamespaceId};
use restante_runtime as runtime;

use super::connection::{Connection, Slot};
use super::draw::Draw;
use super::task::{Task, until};
use super::{admin_login, name, topology};
use crate::history::{Action, Failure, Journal};
use crate::plan::{Feature, Plan, Protocol, Topology};

/// Waits until the administrator can log in. A new cluster rejects its token until a server has installed it.
pub(crate) async fn wait_for_admin_token(plan: &Plan, journal: &Journal) {
    let is_installed = || journal.last_applied().is_some_and(|it| !it.state.installed_tokens.is_empty());
    until(|| !plan.has(Feature::Users) || is_installed()).await;
}

impl Task {
    /// Does this client's share of the setup, unless an earlier process has got beyond it.
    pub async fn set_up(&mut self) {
        if self.last_started().is_some() {
            return;
        }
        for namespace in self.client.swarm.namespaces.clone() {
            self.spawn(|task| task.set_up_namespace(namespace));
        }
        until(|| self.is_idle()).await;
        if let Some(topology) = self.plan().topology.filter(|_| self.client.index == 0) {
            self.set_up_topology(topology).await;
        }
        // Otherwise the quickest client would find no credentials, and act as the administrator throughout.
        let users = self.client.swarm.users.len() * self.client.swarm.namespaces.len();
        let has_tokens = || !self.plan().has(Feature::Users) || self.model().tokens.size() > users;
        let _ = runtime::timeout(self.plan().round_trip(), until(has_tokens)).await;
    }

    async fn set_up_namespace(mut self, namespace: Name) -> Option<()> {
        if self.model().namespace_id(&namespace).is_none() {
            let admin = self.connection(Slot::Admin(name(DEFAULT_NAMESPACE)), None).await?;
            let create = AccessChange::CreateNamespace { namespace: namespace.clone(), quotas: Vec::new() };
            self.fork().persist(admin, vec![Action::Operate(Operation::Access(create))]).await;
        }
        let admin = self.connection(Slot::Admin(namespace), None).await?;
        let objects = self.draw(NamespaceId::DEFAULT, objects);
        for actions in objects.into_iter().skip(self.client.index).step_by(self.plan().clients as usize) {
            self.spawn(|task| task.persist(admin.clone(), actions));
        }
        Some(())
    }

    /// Creates `topology` in the namespace that gets most of the traffic.
    async fn set_up_topology(&mut self, topology: Topology) -> Option<()> {
        let namespace = self.client.swarm.namespaces[0].clone();
        // The HTTP routes for declarations are not simulated.
        let login = admin_login(self.plan(), Protocol::Library, &namespace);
        let admin = self.connection(Slot::Admin(namespace), Some(login)).await?;
        let operations = self.draw(admin.namespace(), |draw| topology::operations(topology, draw));
        self.fork().persist(admin, operations.into_iter().map(Action::Operate).collect()).await;
        Some(())
    }

    /// Makes the calls in order, and repeats each until it is answered or the faults end.
    async fn persist(mut self, admin: Arc<Connection>, actions: Vec<Action>) {
        for action in actions {
            while self.is_in_faults()
                && let Some(Err(Failure::Unknown(_) | Failure::Unavailable(_))) =
                    self.call(&admin, action.clone()).await
            {
                self.pause(200).await;
            }
        }
    }
}

/// The actions that create each object of a namespace. Every client gets the objects in the same order.
fn objects(draw: &mut Draw<'_>) -> Vec<Vec<Action>> {
    let plan = draw.plan;
    let swarm = draw.swarm;
    let mut objects = Vec::new();
    for client in &swarm.clients {
        let mut steps = vec![Operation::Register { name: client.clone(), server: name(&plan.servers[0]) }];
        if plan.has(Feature::Retries) {
            steps.push(Operation::UpdateInboxRetry { client: client.clone(), settings: draw.short_retries() });
        }
        if draw.rng.random_bool(0.3) {
            steps.push(Operation::SetInbox { client: client.clone(), settings: draw.inbox_settings() });
        }
        objects.push(subscribed(draw, steps, Address::Inbox(client.clone())));
    }
    for queue in swarm.queues.iter().filter(|_| plan.has(Feature::Queues)) {
        let create = Operation::CreateQueue { queue: queue.clone(), settings: draw.queue_settings() };
        let mut steps = subscribed(draw, vec![create], Address::Queue(queue.clone()));
        steps.extend(schedule(draw, Address::Queue(queue.clone())));
        objects.push(steps);
    }
    for topic in swarm.topics.iter().step_by(2).filter(|_| plan.has(Feature::Retention)) {
        let log = if plan.has(Feature::Families) && draw.rng.random() { draw.filter() } else { topic.clone() };
        let retain = Operation::SetRetention { topic: log, retention: Some(draw.retention()) };
        objects
            .push([Action::Operate(retain)].into_iter().chain(schedule(draw, Address::Topic(topic.clone()))).collect());
    }
    objects.extend(swarm.users.iter().filter(|_| plan.has(Feature::Users)).map(|name| user(draw, name)));
    objects
}

/// Often a schedule that sends to `to`.
fn schedule(draw: &mut Draw<'_>, to: Address) -> Option<Action> {
    (draw.plan.has(Feature::Schedules) && draw.rng.random()).then(|| {
        let name = draw.new_schedule_name();
        let schedule = Box::new(Schedule { to, ..*draw.schedule(&name) });
        Action::Operate(Operation::PutSchedule { name, schedule })
    })
}

/// The `steps` that create a subscriber, often followed by a subscription.
fn subscribed(draw: &mut Draw<'_>, mut steps: Vec<Operation>, subscriber: Address) -> Vec<Action> {
    if draw.plan.has(Feature::Topics) && draw.rng.random() {
        steps.push(Operation::SetSubscription {
            subscriber,
            filter: draw.filter(),
            when_full: draw.stated_when_full(),
        });
    }
    steps.into_iter().map(Action::Operate).collect()
}

/// Creates a user with a role of its own, a password and a token.
fn user(draw: &mut Draw<'_>, user: &Name) -> Vec<Action> {
    let built_in = [ADMIN, MONITOR].get(draw.rng.random_range(0..10)).map(|role| name(role));
    let change = |change| Action::Operate(Operation::Access(change));
    vec![
        change(AccessChange::CreateRole { role: user.clone(), permissions: draw.permissions() }),
        change(AccessChange::CreateUser {
            user: user.clone(),
            roles: built_in.into_iter().chain([user.clone()]).collect(),
        }),
        Action::SetPassword { user: user.clone(), password: Some(draw.password()) },
        Action::CreateToken { user: user.clone(), description: String::new(), expires_at: None },
    ]
}
