//! Connections and their handles, and the journaling of calls.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use rand::RngExt as _;
use rand::seq::IteratorRandom as _;
use restante_proto::messaging::session::private_name;
use restante_proto::messaging::sharing::Recipients;
use restante_proto::security::auth::Actor;
use restante_proto::{Name, NamespaceId};
use restante_runtime::BoxFuture;

use super::consumer::WorkloadConsumer;
use super::task::Task;
use super::{admin_login, elapsed};
use crate::env::runtime::for_call;
use crate::history::{
    Action, Call, CallId, Closing, Connect, DeliveryId, Failure, Observation, Outcome, Reply, Sender, SessionOptions,
    Source, is_answer,
};
use crate::plan::{Feature, Protocol};
use crate::scenario::ClientContext;
use crate::transport::{self, Transport};

/// A place for one connection at a time, which operations share.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Slot {
    /// One of the client's numbered connections, with drawn credentials.
    User(usize, Protocol),
    /// The administrator's connection to this namespace, over a drawn protocol.
    Admin(Name),
}

/// A connection with its producers and consumers.
pub(super) struct Connection {
    pub id: CallId,
    pub connect: Connect,
    /// Who it acts as, according to the model when it connected.
    pub actor: Actor,
    pub slot: Option<Slot>,
    pub transport: Arc<dyn Transport>,
    /// The open producers, with their senders.
    pub producers: Mutex<BTreeMap<CallId, Name>>,
    /// The consumers, including those that have ended.
    pub consumers: Mutex<Vec<Arc<WorkloadConsumer>>>,
    /// The acks, nacks and lease extensions in flight, by call id, each with its consumer and delivery.
    pub settling: Mutex<BTreeMap<CallId, (CallId, DeliveryId)>>,
    has_ended: AtomicBool,
}

impl Connection {
    pub fn namespace(&self) -> NamespaceId {
        self.actor.namespace
    }

    pub fn is_open(&self) -> bool {
        !self.has_ended.load(Relaxed)
    }

    /// What this connection can express of `action`.
    pub fn restrict(&self, action: Action) -> Option<Action> {
        self.transport.restrict(transport::restrict(self.connect.protocol, action)?)
    }

    /// Stops using a producer, a consumer, or the connection with all of those.
    pub fn forget(&self, handle: CallId) {
        let is_affected = |id| handle == id || handle == self.id;
        self.has_ended.fetch_or(handle == self.id, Relaxed);
        self.producers.lock().retain(|id, _| !is_affected(*id));
        self.consumers.lock().iter().filter(|it| is_affected(it.id)).for_each(|it| it.progress.lock().has_ended = true);
    }
}

/// The first failure of a call or of one of its messages.
fn failure_of(outcome: &Outcome) -> Option<&Failure> {
    match outcome {
        Ok(Reply::Sent(outcomes)) => outcomes.iter().find_map(|outcome| outcome.as_ref().err()),
        other => other.as_ref().err(),
    }
}

impl Task {
    /// Journals the start of a call.
    pub fn begin(&self, connection: Option<CallId>, action: Action) -> CallId {
        let id = self.client.ctx.journal.next_call();
        let call = Call { id, connection: connection.unwrap_or(id), operation: self.operation, action };
        self.write(Observation::Called(Box::new(call)));
        id
    }

    /// Whether a call was given up in a frozen run. It is then repeated, so that a client's timeout does not end its wait.
    fn must_repeat(&self, started: Duration, outcome: &Outcome) -> bool {
        self.client.ctx.stages.is_frozen() && !is_answer(outcome) && elapsed() > started + self.plan().round_trip()
    }

    /// Opens a connection. One with an MQTT session starts to consume at once.
    pub async fn connect(&mut self, connect: Connect, slot: Option<Slot>) -> Option<Arc<Connection>> {
        let Action::Connect(connect) = transport::restrict(connect.protocol, Action::Connect(connect))? else {
            unreachable!("a restricted action keeps its kind")
        };
        let (id, connected) = loop {
            let id = self.begin(None, Action::Connect(connect.clone()));
            let ctx = ClientContext { rng: self.fork().rng, ..self.client.ctx.clone() };
            let started = elapsed();
            let connected = Box::pin(self.client.connector.connect(ctx, id, connect.clone())).await;
            let outcome = connected.clone().map(|(_, reply)| reply);
            self.write(Observation::Returned(id, outcome.clone()));
            if !self.must_repeat(started, &outcome) {
                break (id, connected);
            }
        };
        let (transport, reply) = connected.ok()?;
        let actor = transport::actor_of(&self.model(), &connect).unwrap_or_default();
        let producers = Default::default();
        let consumers = Default::default();
        let settling = Default::default();
        let has_ended = Default::default();
        let connection =
            Arc::new(Connection { id, connect, actor, slot, transport, producers, consumers, settling, has_ended });
        self.client.connections.lock().push(connection.clone());
        if let Reply::Session { client, .. } = reply {
            // A session may have a private name instead of its client id. An offline one is not this session.
            let model = self.model();
            let is_connected = |name: &Name| {
                let inbox = model.inbox(connection.namespace(), name);
                inbox.and_then(|it| model.sessions.get(&it.id)).is_some_and(|it| it.is_connected)
            };
            let private =
                connection.actor.subject.as_ref().zip(client.as_ref()).map(|(user, id)| private_name(user, id));
            let client = private.filter(is_connected).or(client);
            self.start_consumer(&connection, id, client.map(|client| Source::Inbox { client, prefetch: 0 }));
        }
        Some(connection)
    }

    /// The open connection in `slot`. It connects if there is none, or if a `replacement` is given.
    pub fn connection(&mut self, slot: Slot, replacement: Option<Connect>) -> BoxFuture<'_, Option<Arc<Connection>>> {
        Box::pin(async move {
            let occupant = self.client.slots.lock().entry(slot.clone()).or_default().clone();
            let mut occupant = occupant.lock().await;
            if !self.is_in_faults() {
                return None;
            }
            if replacement.is_none() && occupant.as_ref().is_some_and(|it| it.is_open()) {
                return occupant.clone();
            }
            let previous = occupant.take();
            let mut connect = replacement.unwrap_or_else(|| self.draw_login(&slot, previous.as_deref()));
            // A refused CONNECT uses up its operation, so most are drawn again.
            while self.draw(NamespaceId::DEFAULT, |it| it.is_refused_session(&connect)) && self.rng.random_bool(0.8) {
                connect = self.draw_login(&slot, previous.as_deref());
            }
            *occupant = self.connect(connect, Some(slot)).await;
            if let Some(previous) = previous {
                self.spawn(|task| task.close(previous));
            }
            let connection = occupant.clone()?;
            if let Some(session) = &connection.connect.session {
                // A device announces itself on the topic of its will, which may supersede the will of its last connection.
                if let Some((will, _)) = &session.will
                    && self.rng.random_bool(0.5)
                {
                    let to = Recipients::Topic(will.topic.clone());
                    let messages = self.draw(connection.namespace(), |it| it.messages(&to));
                    self.start_call(&connection, Action::Send { from: Sender::Producer(connection.id), to, messages });
                }
                for action in self.draw(connection.namespace(), |it| it.first_subscriptions(session)) {
                    self.start_call(&connection, action);
                    if self.rng.random_bool(0.4) {
                        self.pause(6 * self.plan().latency.end().0).await;
                    }
                }
            }
            Some(connection)
        })
    }

    /// How to connect in a slot. An MQTT client mostly returns to the session of its `previous` connection.
    pub fn draw_login(&mut self, slot: &Slot, previous: Option<&Connection>) -> Connect {
        match (slot, previous.and_then(|it| Some((it, it.connect.session.as_ref()?.client.clone())))) {
            (Slot::Admin(namespace), _) => {
                let plan = &self.client.ctx.plan;
                let complete = [Protocol::Library, Protocol::Native, Protocol::Http];
                let protocol = complete.into_iter().filter(|it| plan.protocols.contains(it)).choose(&mut self.rng);
                admin_login(plan, protocol.unwrap_or(Protocol::Library), namespace)
            }
            (_, Some((previous, client))) if self.rng.random_bool(0.8) => {
                let session = SessionOptions { client, ..self.draw(previous.namespace(), |it| it.session()) };
                Connect { session: Some(session), ..previous.connect.clone() }
            }
            (Slot::User(_, protocol), _) => self.draw(NamespaceId::DEFAULT, |it| it.connect(*protocol)),
        }
    }

    /// Makes a call and keeps track of the handles that it opens or ends. Returns `None` if the connection is closed or
    /// cannot express the action.
    pub fn call<'a>(&'a mut self, connection: &'a Arc<Connection>, action: Action) -> BoxFuture<'a, Option<Outcome>> {
        Box::pin(async move {
            let action = connection.restrict(action).filter(|_| connection.is_open())?;
            if let Action::Close(handle, _) = action {
                connection.forget(handle);
                self.client.connections.lock().retain(|it| it.is_open());
            }
            let id = self.begin(Some(connection.id), action.clone());
            if let Action::Settle { consumer, delivery, .. } = action {
                connection.settling.lock().insert(id, (consumer, delivery));
            }
            let started = elapsed();
            let outcome = for_call(id.0, async { connection.transport.clone().call(id, action.clone()).await }).await;
            connection.settling.lock().remove(&id);
            self.write(Observation::Returned(id, outcome.clone()));
            // A request also ends without an answer if no responder exists.
            if self.must_repeat(started, &outcome) && !matches!(action, Action::Request { .. }) {
                return self.call(connection, action).await;
            }
            match (action, failure_of(&outcome)) {
                (_, Some(Failure::Rejected(code))) if code.pattern().to_string().contains("Unauthenticated") => {
                    self.start_call(connection, Action::Close(connection.id, Closing::Graceful));
                }
                (Action::OpenProducer(sender), None) => drop(connection.producers.lock().insert(id, sender)),
                (Action::Consume(source), None) if connection.is_open() => {
                    self.start_consumer(connection, id, Some(source))
                }
                (Action::Send { from: Sender::Producer(producer), .. }, Some(_))
                    if connection.producers.lock().contains_key(&producer)
                        && !self.uses(Feature::StaleHandles, 0.5) =>
                {
                    connection.forget(producer);
                    self.start_call(connection, Action::Close(producer, Closing::Graceful));
                }
                _ => {}
            }
            Some(outcome)
        })
    }

    /// Like [`Self::call`], in the background.
    pub fn start_call(&mut self, connection: &Arc<Connection>, action: Action) {
        let connection = connection.clone();
        self.spawn(|mut task| async move { task.call(&connection, action).await });
    }

    /// Closes a connection gracefully, in half of the cases after its producers and consumers.
    pub async fn close(mut self, connection: Arc<Connection>) {
        if self.rng.random() {
            let mut handles: Vec<_> = connection.producers.lock().keys().copied().collect();
            handles.extend(connection.consumers.lock().iter().filter(|it| it.is_open()).map(|it| it.id));
            let close = |handle| {
                let mut task = self.fork();
                let connection = &connection;
                async move { task.call(connection, Action::Close(handle, Closing::Graceful)).await }
            };
            join_all(handles.into_iter().map(close)).await;
        }
        self.call(&connection, Action::Close(connection.id, Closing::Graceful)).await;
    }
}
