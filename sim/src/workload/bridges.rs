//! An application that spans two namespaces, [`SITE`] and [`HUB`], with bridges between them.
//!
//! The site defines the bridges. Its remote is the cluster itself, which the leader dials through the network like any other. The
//! application keeps no state: whatever the model lacks, it creates, so a new process continues the work of one that died.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use rand::RngExt as _;
use rand::seq::IndexedRandom as _;
use restante_model::{Model, Role};
use restante_proto::bridge::{Bridge, BridgeChange, BridgeSource, BridgeTarget, BufferPolicy, Direction};
use restante_proto::messaging::retention::Retention;
use restante_proto::messaging::session::RETAIN_HEADER;
use restante_proto::messaging::sharing::{Address, LastValue, Recipients, WhenFull};
use restante_proto::monitoring::explanation::WhySubject;
use restante_proto::queue::QueueSetting;
use restante_proto::request::command::MESSAGE_KEY;
use restante_proto::request::operation::Operation;
use restante_proto::request::query::Query;
use restante_proto::security::access::{AccessChange, NamespaceQuota, NamespaceQuotas};
use restante_proto::security::auth::DEFAULT_NAMESPACE;
use restante_proto::{Name, Quotas};
use restante_runtime as runtime;

use super::connection::Connection;
use super::probes::report;
use super::task::Task;
use super::{admin_login, elapsed, name};
use crate::checkers::messages::bridges::{self, ID_HEADER};
use crate::guarantee::Guarantee;
use crate::history::{Action, Label, Message, Sender};
use crate::plan::{HUB, Plan, Protocol, SITE, ends_of};
use crate::rng::{SeededRng, seeded_rng};

/// The client that sends the application's messages, in both namespaces.
const SENDER: &str = "sensor";
/// Number of steps in the fault phase. Each sends a few messages.
const STEPS: u64 = 50;
/// The limit of a queue that a bridge fills. It holds a few ordinary messages.
const TARGET_BYTES: u64 = 2000;
/// A payload that can never enter such a queue.
const OVERSIZED_BYTES: usize = 2200;
/// How often the backlog is looked at after the faults, and how often the application asks about a bridge meanwhile.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const QUERY_INTERVAL: Duration = Duration::from_millis(500);
/// After the faults, the backlog must reach a new low within this many liveness bounds. A runner needs one to give up a silent
/// connection, one for its longest pause, and one to find a server.
const DRAIN_BOUNDS: u32 = 3;

/// One bridge, with the objects on its two sides.
#[derive(Clone)]
struct Route {
    name: Name,
    bridge: Bridge,
    /// Where the application sends. Not all of these feed the bridge.
    inputs: Vec<Recipients>,
    /// The limit on the messages of a retained source.
    retained_max: Option<u64>,
}

impl Route {
    /// The routes of a run. A pair on the same topics counts as one choice.
    fn all(plan: &Plan) -> Vec<Self> {
        let rng = &mut seeded_rng(plan.seed, "bridges");
        let unchanged = || BridgeTarget::Topics { strip: None, prefix: None };
        let filters = |filters: &[&str]| BridgeSource::Topics(filters.iter().map(|it| name(it)).collect());
        let mapped = BridgeTarget::Topics { strip: Some(name("up")), prefix: Some(name("site1")) };
        let archive = [BridgeTarget::Queue(name("archive")), BridgeTarget::Topic(name("copy")), unchanged()];
        let archive = archive[rng.random_range(0..archive.len())].clone();
        let mut shared = [0, 1].map(|n| {
            Self::draw(rng, &format!("shared{n}"), filters(&["shared.>"]), unchanged(), &["shared.a", "shared.b"])
        });
        shared[0].bridge.direction = Direction::Outbound;
        shared[1].bridge.direction = Direction::Inbound;
        let to_queue = |queue| BridgeTarget::Queue(name(queue));
        let choices = [
            vec![Self::draw(rng, "up", filters(&["up.a.>", "up.b"]), mapped, &["up.a.1", "up.a.2", "up.b", "up.c"])],
            vec![Self::draw(rng, "alarms", filters(&["alarms.*"]), to_queue("pager"), &["alarms.a", "alarms.b"])],
            vec![Self::draw(rng, "log", BridgeSource::Retained(name("events")), archive, &["events"])],
            vec![Self::draw(rng, "jobs", BridgeSource::Queue(name("outbox")), to_queue("work"), &[])],
            shared.into(),
        ];
        let count = rng.random_range(1..=2);
        choices.sample(rng, count).flatten().cloned().collect()
    }

    fn draw(rng: &mut SeededRng, bridge: &str, source: BridgeSource, target: BridgeTarget, topics: &[&str]) -> Self {
        let mut inputs = Vec::from_iter(topics.iter().map(|topic| Recipients::Topic(name(topic))));
        let direction = if rng.random() { Direction::Outbound } else { Direction::Inbound };
        let mut definition = Bridge::new(name(HUB), direction, source, target);
        let is_small = rng.random_bool(0.5);
        match &definition.source {
            BridgeSource::Topics(_) => definition.when_full = BufferPolicy::ALL[rng.random_range(0..3)],
            BridgeSource::Queue(queue) => inputs.push(Recipients::Queue(queue.clone())),
            BridgeSource::Retained(_) => {}
        }
        if is_small && !matches!(definition.source, BridgeSource::Retained(_)) {
            definition.max_bytes = Some(rng.random_range(3000..=6000));
        }
        Self {
            name: name(bridge),
            bridge: definition,
            inputs,
            retained_max: is_small.then(|| rng.random_range(3..=12)),
        }
    }

    fn source(&self) -> &'static str {
        ends_of(self.bridge.direction).0
    }

    fn destination(&self) -> &'static str {
        ends_of(self.bridge.direction).1
    }

    /// The queue that gets the bridge's messages, with the filter by which it does unless it is the target.
    fn sink(&self) -> Option<(Name, Option<Name>)> {
        match &self.bridge.target {
            BridgeTarget::Queue(queue) => Some((queue.clone(), None)),
            BridgeTarget::Topic(topic) => Some((topic.clone(), Some(topic.clone()))),
            BridgeTarget::Topics { prefix, .. } => {
                prefix.as_ref().map(|prefix| (prefix.clone(), Some(name(&format!("{prefix}.>")))))
            }
        }
    }

    fn change(&self, change: BridgeChange) -> Change {
        (SITE, Operation::Bridge { name: self.name.clone(), change: Box::new(change) })
    }

    /// What creates the source and the bridge, if they are missing.
    fn setup(&self, model: &Model) -> Vec<Change> {
        let mut changes = Vec::new();
        match &self.bridge.source {
            BridgeSource::Retained(topic) if find(model, self.source(), Role::Topic, topic).is_none() => {
                let retention = Some(Retention { max_messages: self.retained_max, ..Retention::default() });
                changes.push((self.source(), Operation::SetRetention { topic: topic.clone(), retention }));
            }
            BridgeSource::Queue(queue) if find(model, self.source(), Role::Queue, queue).is_none() => {
                changes.push((self.source(), Operation::CreateQueue { queue: queue.clone(), settings: Vec::new() }));
            }
            _ => {}
        }
        changes.extend(self.run(model).is_none().then(|| self.change(BridgeChange::Put(self.bridge.clone()))));
        changes
    }

    /// What creates the sink if it is missing, and else empties it or lifts its limit.
    fn make_room(&self, model: &Model, max_bytes: Option<u64>) -> Vec<Change> {
        let Some((queue, filter)) = self.sink() else { return Vec::new() };
        let settings = vec![QueueSetting::MaxBytes(max_bytes)];
        let subscriber = Address::Queue(queue.clone());
        let operations = match find(model, self.destination(), Role::Queue, &queue) {
            None => {
                // The policy is stated, because a queue skips by default while the cluster is at feature level 4.
                let when_full = Some(WhenFull::Reject);
                let subscribe = |filter| Operation::SetSubscription { subscriber, filter, when_full };
                [Operation::CreateQueue { queue, settings }].into_iter().chain(filter.map(subscribe)).collect()
            }
            Some(sink) if max_bytes.is_some() && !sink.messages.is_empty() => vec![Operation::Purge(subscriber)],
            Some(sink) if sink.queue.settings.max_bytes != max_bytes => {
                vec![Operation::UpdateQueue { queue, settings }]
            }
            Some(_) => Vec::new(),
        };
        operations.into_iter().map(|operation| (self.destination(), operation)).collect()
    }

    fn run<'a>(&self, model: &'a Model) -> Option<&'a restante_model::BridgeRun> {
        model.bridge_end(model.namespace_id(SITE)?, &self.name)?.bridge.as_ref()?.run.as_ref()
    }

    fn resumption(&self, model: &Model) -> Option<Change> {
        self.run(model)?.pause.map(|_| self.change(BridgeChange::SetPaused(false)))
    }
}

/// An operation with the namespace in which it is made.
type Change = (&'static str, Operation);

fn find<'a>(model: &'a Model, namespace: &str, role: Role, name: &str) -> Option<&'a restante_model::Destination> {
    model.find(model.namespace_id(namespace)?, role, name)
}

/// The application in one client process.
pub(super) struct BridgeApplication {
    task: Task,
    routes: Vec<Route>,
    connections: Vec<(&'static str, Arc<Connection>)>,
}

impl BridgeApplication {
    pub fn new(task: Task) -> Self {
        Self { routes: Route::all(task.plan()), task, connections: Vec::new() }
    }

    /// Sends messages and disturbs the bridges until the faults end.
    pub async fn run(mut self) {
        while self.task.is_in_faults() {
            // A step draws from the state of the cluster, which has none before its first entry.
            if self.task.client.ctx.journal.last_applied().is_some() {
                self.step().await;
            }
            self.task.pause(2 * self.task.plan().duration.0 / STEPS).await;
        }
    }

    /// Removes all obstacles, and waits until the bridges have forwarded their backlog.
    pub async fn drain(&mut self) {
        let remedies = |route: &Route, model: &Model| {
            [route.setup(model), route.make_room(model, None), Vec::from_iter(route.resumption(model))].concat()
        };
        self.wait_for("a bridge does not forward its backlog", remedies, |this| {
            let model = this.task.model();
            let is_unsettled = |route: &&Route| route.run(&model).is_none_or(|it| it.is_deleting || it.wait.is_some());
            this.task.client.ctx.journal.read(bridges::backlog) + this.routes.iter().filter(is_unsettled).count()
        })
        .await;
    }

    /// Shows that each bridge forwards new messages, and then deletes it while it has more. Neither end may stay.
    pub async fn finish(mut self) {
        for _ in 0..2 {
            self.drain().await;
            for route in self.routes.clone() {
                if let Some((connection, send)) = self.prepare_send(&route).await {
                    self.task.call(&connection, send).await;
                }
            }
        }
        let deletion = |route: &Route, model: &Model| {
            let run = route.run(model).filter(|it| !it.is_deleting);
            Vec::from_iter(run.map(|_| route.change(BridgeChange::Delete { force: false })))
        };
        self.wait_for("the end of a bridge outlasts its deletion", deletion, |this| {
            let model = this.task.model();
            let ends = model.destinations.values().filter(|it| it.bridge.is_some());
            ends.map(|end| 1 + end.messages.count() as usize).sum()
        })
        .await;
    }

    /// Applies the `remedies` of all routes until there are none, and `remaining` is 0.
    async fn wait_for(
        &mut self,
        rule: &str,
        remedies: fn(&Route, &Model) -> Vec<Change>,
        remaining: fn(&Self) -> usize,
    ) {
        let bound = DRAIN_BOUNDS * self.task.plan().liveness_bound();
        let mut lowest = usize::MAX;
        let mut lowest_at = elapsed();
        let mut asked_at = elapsed();
        loop {
            let model = self.task.model();
            let mut changes = self.missing_senders(&model);
            changes.extend(self.routes.iter().flat_map(|route| remedies(route, &model)));
            let left = remaining(self);
            if changes.is_empty() && left == 0 {
                return;
            }
            let is_limited = model.quotas != Quotas::default()
                || model.namespaces.values().any(|it| it.quotas != NamespaceQuotas::default());
            if is_limited && let Some(admin) = self.connection(DEFAULT_NAMESPACE).await {
                self.task.lift_quotas(&admin).await;
            }
            if left < lowest || is_limited || !changes.is_empty() {
                self.apply(changes).await;
                lowest = left;
                lowest_at = elapsed();
            } else if elapsed() > lowest_at + bound {
                let waits = Vec::from_iter(self.routes.iter().filter_map(|it| Some((&it.name, &it.run(&model)?.wait))));
                return report(Guarantee::Available, format!("{rule}: {left} are left after {bound:.3?}; {waits:?}"));
            } else if elapsed() > asked_at + QUERY_INTERVAL {
                self.ask().await;
                asked_at = elapsed();
            }
            runtime::sleep(POLL_INTERVAL).await;
        }
    }

    async fn step(&mut self) {
        let model = self.task.model();
        let route = self.routes[self.task.rng.random_range(0..self.routes.len())].clone();
        let mut changes = self.missing_senders(&model);
        changes.extend(route.setup(&model).into_iter().filter(|_| self.task.rng.random_bool(0.7)));
        if self.task.rng.random_bool(0.4) {
            changes.extend(route.make_room(&model, Some(TARGET_BYTES)));
            changes.extend(route.resumption(&model));
        }
        changes.extend(self.disturbance(&route));
        self.apply(changes).await;
        if self.task.rng.random_bool(0.2) {
            self.ask().await;
        }
        if let Some((connection, send)) = self.prepare_send(&route).await {
            self.task.start_call(&connection, send);
        }
    }

    fn disturbance(&mut self, route: &Route) -> Option<Change> {
        let rng = &mut self.task.rng;
        match rng.random_range(0..100) {
            0..4 => Some(route.change(BridgeChange::SetPaused(true))),
            4..6 => Some(route.change(BridgeChange::Delete { force: false })),
            6..9 => route.sink().map(|(queue, _)| (route.destination(), Operation::DeleteQueue { queue })),
            9..13 => Some((route.source(), Operation::DeleteLastValues { filter: name("up.>") })),
            13..16 => {
                let quotas = vec![NamespaceQuota::MessagesPerSecond([None, Some(20)][rng.random_range(0..2)])];
                let update = AccessChange::UpdateNamespace { namespace: name(route.destination()), quotas };
                Some((DEFAULT_NAMESPACE, Operation::Access(update)))
            }
            16..19 if route.bridge.max_bytes.is_some() => {
                let max_bytes = Some(rng.random_range(3000..=6000));
                Some(route.change(BridgeChange::Put(Bridge { max_bytes, ..route.bridge.clone() })))
            }
            _ => None,
        }
    }

    /// What creates the two namespaces and their senders, if they are missing.
    fn missing_senders(&self, model: &Model) -> Vec<Change> {
        let mut changes = Vec::new();
        for namespace in [SITE, HUB] {
            if model.namespace_id(namespace).is_none() {
                let create = AccessChange::CreateNamespace { namespace: name(namespace), quotas: Vec::new() };
                changes.push((DEFAULT_NAMESPACE, Operation::Access(create)));
            }
            if find(model, namespace, Role::Client, SENDER).is_none() {
                let server = model.servers.members.keys().next().cloned();
                changes.extend(server.map(|server| (namespace, Operation::Register { name: name(SENDER), server })));
            }
        }
        changes
    }

    async fn apply(&mut self, changes: Vec<Change>) {
        for (namespace, operation) in changes {
            if let Some(connection) = self.connection(namespace).await {
                self.task.call(&connection, Action::Operate(operation)).await;
            }
        }
    }

    /// Asks about a bridge, for the comparison with the model.
    async fn ask(&mut self) -> Option<()> {
        let bridge = self.routes.choose(&mut self.task.rng)?.name.clone();
        let (namespace, query) = match self.task.rng.random_range(0..4) {
            0 => (SITE, Query::Bridge(bridge)),
            1 => (SITE, Query::Why(WhySubject::Bridge(bridge))),
            n => ([SITE, HUB][n % 2], Query::Bridges { after: None, limit: 100 }),
        };
        let connection = self.connection(namespace).await?;
        self.task.call(&connection, Action::Query { query, wait_ms: 0 }).await.map(drop)
    }

    /// The administrator's connection to a namespace that exists. Only native frames can set a last value.
    async fn connection(&mut self, namespace: &'static str) -> Option<Arc<Connection>> {
        self.connections.retain(|(_, connection)| connection.is_open());
        if let Some((_, connection)) = self.connections.iter().find(|(of, _)| *of == namespace) {
            return Some(connection.clone());
        }
        self.task.model().namespace_id(namespace)?;
        let protocol = if self.task.rng.random_bool(0.7) { Protocol::Native } else { Protocol::Library };
        let connection = self.task.connect(admin_login(self.task.plan(), protocol, namespace), None).await?;
        self.connections.push((namespace, connection.clone()));
        Some(connection)
    }

    /// A send of a few messages to the source of `route`, through a producer that it opens if necessary.
    async fn prepare_send(&mut self, route: &Route) -> Option<(Arc<Connection>, Action)> {
        let connection = self.connection(route.source()).await?;
        if connection.producers.lock().is_empty() {
            self.task.call(&connection, Action::OpenProducer(name(SENDER))).await;
        }
        let from = Sender::Producer(*connection.producers.lock().keys().next()?);
        let to = route.inputs.choose(&mut self.task.rng)?.clone();
        let keeps_values = route.bridge.feed().has_last_values && connection.connect.protocol == Protocol::Native;
        let count = self.task.rng.random_range(1..=4);
        let messages = (0..count).map(|_| self.message(route, keeps_values)).collect();
        Some((connection, Action::Send { from, to, messages }))
    }

    fn message(&mut self, route: &Route, keeps_values: bool) -> Message {
        let is_oversized = matches!(route.bridge.target, BridgeTarget::Queue(_)) && self.task.rng.random_bool(0.06);
        let padding = if is_oversized { OVERSIZED_BYTES } else { self.task.rng.random_range(0..200) };
        let mut message = self.task.bare_message(&vec![b'x'; padding]);
        let rng = &mut self.task.rng;
        message.headers.extend(Label::of(&message.payload).map(|label| (ID_HEADER.to_owned(), label.to_string())));
        if rng.random_bool(0.3) {
            message.headers.push((MESSAGE_KEY.to_owned(), format!("k{}", rng.random_range(0..3))));
        }
        if rng.random_bool(0.15) {
            message.options.priority = rng.random_range(1..=3);
        }
        if rng.random_bool(0.15) {
            message.options.ttl_ms = [20, 300, 2000, 600_000][rng.random_range(0..4)];
        }
        if keeps_values && rng.random_bool(0.3) {
            message.headers.push((RETAIN_HEADER.to_owned(), "true".to_owned()));
            message.options.last_value = Some(LastValue::Set);
            if rng.random_bool(0.25) {
                message.options.last_value = Some(LastValue::Clear);
                message.payload = Bytes::new();
            }
        }
        message
    }
}
