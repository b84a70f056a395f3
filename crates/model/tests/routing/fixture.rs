//! A log whose entries are applied to a state machine and to the model, and compared.

use std::sync::Arc;

use bytes::BytesMut;
use restante_model::conformance::follow;
use restante_model::{Destination, Event, Model, Response, Role};
use restante_proto::messaging::sharing::{Address, SendOptions, Target, WhenFull};
use restante_proto::queue::QueueSetting;
use restante_proto::request::command::{Command, decode_content, encode_content};
use restante_proto::request::operation::{Operation, Outcome};
use restante_proto::request::query::{Answer, Query};
use restante_proto::routing::{
    Arguments, Binding, BindingTarget, ConnectionId, ConnectionLabel, ExchangeDeclaration, ExchangeKind,
    QueueDeclaration, RoutingAnswer, RoutingChange, RoutingOutcome, RoutingQuery, Value, headers,
};
use restante_proto::security::access::AccessChange;
use restante_proto::security::auth::Actor;
use restante_proto::security::permission::{Grants, Permission};
use restante_proto::storage::batch::{Batch, BatchHeader, encode_entry_with};
use restante_proto::wire::client::SendFailure;
use restante_proto::wire::peer::InitialSettings;
use restante_proto::{
    ErrorCode, FeatureLevel, IdBase, Name, NamespaceId, Origin, ProducerId, RequestId, Scope, SendOutcome, Sequence,
    Stamp, Time, Timestamp,
};
use restante_state::{MemoryStore, StateMachine, WorkLimits};

pub fn name(text: &str) -> Name {
    Name::new(text).unwrap()
}

pub fn text(text: &str) -> Value {
    Value::Text(text.to_owned())
}

pub fn arguments(pairs: &[(&str, Value)]) -> Arguments {
    pairs.iter().map(|(name, value)| (name.to_string(), value.clone())).collect()
}

pub fn permissions(texts: &[&str]) -> Vec<Permission> {
    texts.iter().map(|text| text.parse().unwrap()).collect()
}

pub fn binding(exchange: &str, queue: &str, key: &str) -> Binding {
    Binding {
        source: name(exchange),
        target: BindingTarget::Queue(name(queue)),
        key: key.to_owned(),
        arguments: Arguments::new(),
    }
}

/// Time stands still, except in [`Self::wait`] and [`Self::outage`].
pub struct Log {
    pub state: StateMachine,
    pub model: Model,
    /// On whose behalf the next commands are applied.
    pub actor: Actor,
    pub origin: Origin,
    store: Arc<MemoryStore>,
}

impl Log {
    /// A cluster of the server `a`.
    pub fn new() -> Self {
        let store = Arc::new(MemoryStore::default());
        let origin = Origin { replica_id: 1, boot: 1 };
        let state = StateMachine::load(store.clone()).unwrap();
        let mut log = Self { state, model: Model::new(IdBase(0)), actor: Actor::default(), origin, store };
        let settings = Some(InitialSettings { feature_level: FeatureLevel::SUPPORTED, ..Default::default() });
        let members = [(1, name("a"), "a:1".to_owned())];
        log.model.bootstrap(members.clone(), settings);
        log.state.bootstrap(members.into_iter(), settings);
        log
    }

    pub fn with_budget(rows: u64) -> Self {
        let mut log = Self::new();
        log.state.set_work_limits(WorkLimits::capped_at(rows));
        log.model.work_limit = Some(rows);
        log
    }

    fn append(&mut self, after_ms: u64, follows_outage: bool, batches: &[Batch]) -> Vec<Event> {
        self.append_at(self.model.now.plus_ms(after_ms), follows_outage, batches)
    }

    fn append_at(&mut self, stamp: Stamp, follows_outage: bool, batches: &[Batch]) -> Vec<Event> {
        let index = self.model.applied + 1;
        let mut effects = Vec::new();
        let entry = encode_entry_with(stamp, follows_outage, batches);
        self.state.apply_entry(index, &entry, &mut |effect| effects.push(format!("{effect:?}"))).unwrap();
        let steps = follow(&mut self.model, index, &entry, &effects).unwrap_or_else(|mismatch| panic!("{mismatch}"));
        steps.into_iter().flat_map(|step| step.events).collect()
    }

    /// Applies one command as an entry.
    pub fn apply(&mut self, command: &Command<'_>, content: &[u8]) -> Vec<Event> {
        self.append(0, false, &[self.batch(command, content)])
    }

    /// Returns the state machine's effects of a publish that the model cannot follow, because it does not count the cost of matching.
    pub fn publish_without_model(mut self, producer: ProducerId, exchange: &str, key: &str) -> Vec<String> {
        let confirmed = self.model.producers[&producer].last;
        let sequence = Sequence(confirmed.0 + 1);
        let to = Target::Exchange(exchange);
        let send = Command::SendWithOptions { producer, sequence, confirmed, to, options: SendOptions::default() };
        let content = encode_content(&vec![(headers::ROUTING_KEY.to_owned(), key.to_owned())], b"");
        let entry = encode_entry_with(self.model.now, false, &[self.batch(&send, &content)]);
        let mut effects = Vec::new();
        self.state
            .apply_entry(self.model.applied + 1, &entry, &mut |effect| effects.push(format!("{effect:?}")))
            .unwrap();
        effects
    }

    fn batch(&self, command: &Command<'_>, content: &[u8]) -> Batch {
        let origin = self.origin;
        let mut frames = BytesMut::new();
        Command::ActAs(self.actor.clone()).put(&mut frames, &[]);
        command.put(&mut frames, content);
        let sequence = self.state.last_sequence(origin) + 1;
        let formed_at = Some(self.model.now.elapsed);
        let bytes = frames.len() as u32;
        let commands = command.id_count();
        let header = BatchHeader { scope: Scope::DEFAULT, origin, sequence, bytes, commands, formed_at };
        Batch { header, frames: frames.freeze() }
    }

    /// Moves the time on with one entry, and finishes the work that is then due.
    pub fn wait(&mut self, millis: u64) {
        self.append(millis, false, &[]);
        let mut entries = 0..1000;
        while self.state.next_due().is_some_and(|due| due <= self.model.now.elapsed) {
            entries.next().expect("due work must end");
            self.apply(&Command::Tick, &[]);
        }
    }

    /// Like [`Self::wait`], for a time without a quorum.
    pub fn outage(&mut self, millis: u64) {
        self.append(millis, true, &[]);
        self.wait(0);
    }

    /// Corrects UTC, while the elapsed time stands still.
    pub fn set_utc(&mut self, utc: Timestamp) {
        self.append_at(Stamp { utc, ..self.model.now }, false, &[]);
        self.wait(0);
    }

    /// Verifies a checkpoint, and starts from it.
    pub fn restart(&mut self) {
        let before = (self.state.digest(), self.state.next_due());
        let limits = self.state.work_limits();
        self.store.apply(&self.state.take_changes().unwrap());
        StateMachine::verify(self.store.records().into_iter()).unwrap();
        self.state = StateMachine::load(self.store.clone()).unwrap();
        self.state.set_work_limits(limits);
        assert_eq!((self.state.digest(), self.state.next_due()), before);
    }

    pub fn request_id(&self) -> RequestId {
        self.model.applied.into()
    }

    pub fn request(&mut self, command: &Command<'_>) -> Result<Response, ErrorCode> {
        let mut events = self.apply(command, &[]).into_iter();
        events.find_map(|event| if let Event::Responded { result, .. } = event { Some(result) } else { None }).unwrap()
    }

    pub fn operate(&mut self, operation: Operation) -> Result<Outcome, ErrorCode> {
        match self.request(&operation.command(self.request_id()))? {
            Response::Operated(outcome) => Ok(outcome),
            other => panic!("{other:?}"),
        }
    }

    pub fn change(
        &mut self,
        connection: Option<ConnectionId>,
        change: RoutingChange,
    ) -> Result<RoutingOutcome, ErrorCode> {
        match self.operate(Operation::Routing { connection, change: Box::new(change) })? {
            Outcome::Routing(outcome) => Ok(outcome),
            other => panic!("{other:?}"),
        }
    }

    pub fn access(&mut self, change: AccessChange) {
        self.operate(Operation::Access(change)).unwrap();
    }

    /// Creates a user, and a role of the same name with these permissions.
    pub fn add_user(&mut self, user: &str, allowed: &[&str]) {
        self.access(AccessChange::CreateRole { role: name(user), permissions: permissions(allowed) });
        self.access(AccessChange::CreateUser { user: name(user), roles: vec![name(user)] });
    }

    pub fn act_as(&mut self, user: &str, act: impl FnOnce(&mut Self)) {
        self.actor.subject = Some(self.model.stored_user(NamespaceId::DEFAULT, &name(user)));
        act(self);
        self.actor = Actor::default();
    }

    pub fn disable(&mut self, user: &str) {
        self.access(AccessChange::UpdateUser { user: name(user), roles: None, disabled: Some(true) });
    }

    pub fn enable(&mut self, user: &str) {
        self.access(AccessChange::UpdateUser { user: name(user), roles: None, disabled: Some(false) });
    }

    pub fn set(&mut self, queue: &str, setting: QueueSetting) {
        self.operate(Operation::UpdateQueue { queue: name(queue), settings: vec![setting] }).unwrap();
    }

    pub fn subscribe(&mut self, queue: &str, filter: &str) {
        self.subscribe_with(queue, filter, None);
    }

    pub fn subscribe_with(&mut self, queue: &str, filter: &str, when_full: Option<WhenFull>) {
        let subscriber = Address::Queue(name(queue));
        self.operate(Operation::SetSubscription { subscriber, filter: name(filter), when_full }).unwrap();
    }

    pub fn connect(&mut self) -> ConnectionId {
        match self.change(None, RoutingChange::OpenConnection { server: name("a"), label: ConnectionLabel::default() })
        {
            Ok(RoutingOutcome::Opened(id)) => id,
            other => panic!("{other:?}"),
        }
    }

    pub fn declare_queue(&mut self, queue: &str, pairs: &[(&str, Value)]) {
        let declaration =
            QueueDeclaration { durable: true, arguments: arguments(pairs), ..QueueDeclaration::default() };
        self.change(None, RoutingChange::DeclareQueue { name: name(queue), declaration }).unwrap();
    }

    pub fn declare_exchange(&mut self, exchange: &str, kind: ExchangeKind) {
        let declaration = ExchangeDeclaration::new(kind);
        self.change(None, RoutingChange::DeclareExchange { name: name(exchange), declaration }).unwrap();
    }

    pub fn bind(&mut self, exchange: &str, queue: &str, key: &str) {
        self.change(None, RoutingChange::Bind(binding(exchange, queue, key))).unwrap();
    }

    pub fn bind_exchange(&mut self, source: &str, target: &str, key: &str) {
        let binding = Binding { target: BindingTarget::Exchange(name(target)), ..binding(source, target, key) };
        self.change(None, RoutingChange::Bind(binding)).unwrap();
    }

    pub fn send(
        &mut self,
        producer: ProducerId,
        to: Target<'_>,
        options: SendOptions,
        headers: &[(&str, &str)],
        payload: &str,
    ) -> Result<SendOutcome, SendFailure> {
        let confirmed = self.model.producers.get(&producer).map_or(Sequence(0), |it| it.last);
        let headers = headers.iter().map(|(name, value)| (name.to_string(), value.to_string())).collect();
        let send = Command::SendWithOptions { producer, sequence: Sequence(confirmed.0 + 1), confirmed, to, options };
        let mut events = self.apply(&send, &encode_content(&headers, payload.as_bytes())).into_iter();
        events.find_map(|event| if let Event::Sent { result, .. } = event { Some(result) } else { None }).unwrap()
    }

    pub fn send_plain(
        &mut self,
        sender: ProducerId,
        to: Target<'_>,
        payload: &str,
    ) -> Result<SendOutcome, SendFailure> {
        self.send(sender, to, SendOptions::default(), &[], payload)
    }

    pub fn publish(
        &mut self,
        producer: ProducerId,
        exchange: &str,
        key: &str,
        payload: &str,
    ) -> Result<SendOutcome, SendFailure> {
        let route = [(headers::EXCHANGE, exchange), (headers::ROUTING_KEY, key)];
        self.send(producer, Target::Exchange(exchange), SendOptions::default(), &route, payload)
    }

    /// Asks both, as an administrator.
    pub fn query(&self, query: RoutingQuery) -> RoutingAnswer {
        let grants = Grants::unrestricted(self.actor.namespace);
        let query = Query::Routing(Box::new(query));
        let (answer, _) = self.state.answer(&grants, &query, Time(0), usize::MAX).unwrap();
        assert_eq!(answer, self.model.answer(grants.actor(), &query).unwrap());
        let Answer::Routing(answer) = answer else { panic!("{answer:?}") };
        *answer
    }

    pub fn queue(&self, queue: &str) -> &Destination {
        self.model.find(self.actor.namespace, Role::Queue, queue).unwrap()
    }

    /// The payloads of a queue's pending messages, by offset.
    pub fn payloads(&self, queue: &str) -> Vec<String> {
        let payloads = self.queue(queue).messages.values().map(|it| decode_content(&it.message.content).unwrap().1);
        payloads.map(|payload| String::from_utf8_lossy(&payload).into_owned()).collect()
    }
}
