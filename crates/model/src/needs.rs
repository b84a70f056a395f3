//! What each request needs: the tables of `docs/reference/permissions.md`. [`Model::meets`](crate::Model::meets)
//! decides whether an actor has it.

use bytes::Bytes;
use restante_proto::bridge::{Bridge, BridgeChange, BridgeSource, BridgeTarget, BufferPolicy, Direction, END_PREFIX};
use restante_proto::job::declaration::ReleaseChange;
use restante_proto::job::search::JobAction;
use restante_proto::messaging::consumer::{Attach, ConsumerSource};
use restante_proto::messaging::internal::is_reply_name;
use restante_proto::messaging::mqtt_topic::address_of;
use restante_proto::messaging::session::{SessionChange, Source, is_assigned_name, is_private_name};
use restante_proto::messaging::sharing::{AckAndSend, Address, Delivered, Target, WhenFull};
use restante_proto::monitoring::explanation::WhySubject;
use restante_proto::monitoring::history::Subject;
use restante_proto::queue::{QueueSetting, RetrySetting};
use restante_proto::request::command::{Command, REPLY_TO, RESPONSE_TOPIC, decode_content};
use restante_proto::request::operation::Operation;
use restante_proto::request::query::Query;
use restante_proto::routing::dry_run::{DryRunRequest, DryRunSource};
use restante_proto::routing::headers::{BASE64, COPY_KEY, EXCHANGE, Envelope, ROUTING_KEY, USER_ID};
use restante_proto::routing::{
    Arguments, BindingTarget, ConnectionId, RoutingChange, RoutingQuery, Value, is_reply_queue,
};
use restante_proto::security::access::{AccessChange, AccessQuery};
use restante_proto::security::auth::{Proof, TokenId};
use restante_proto::security::permission::Action::{Consume, Manage, Monitor, Publish, Send, Subscribe};
use restante_proto::security::permission::Kind::{Client, Exchange, Queue, Topic};
use restante_proto::security::permission::{Action, Kind};
use restante_proto::wire::client::Request;
use restante_proto::{ConsumerId, Epoch, Name, ProducerId, RegistrationId};

use crate::filters::with_parent;

/// One thing that a caller must have.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Need {
    /// A permission on a name or a topic filter.
    On(Action, Kind, String),
    /// `subscribe` on some of the topics that match a filter.
    SubscribeWithin(String),
    /// `send` or `consume` on this queue, to follow its jobs.
    Jobs(Name),
    /// Cancelling jobs of this queue needs the `manage` permission, or `send` for the caller's own jobs.
    Cancel(Name),
    /// Any permission on a queue, a topic or an exchange.
    Any(Kind, Name),
    /// `send` or `publish` on anything.
    AnyDestination,
    /// A permission on all clients, all queues or all exchanges.
    OnAll(Action, Kind),
    /// The right to send under this name.
    Sender(String),
    /// To have this user name, with or without its namespace, or `admin`.
    UserId(String),
    /// The right to ask for replies to this name.
    ReplyTo(String),
    /// The right to ask for replies on this topic: `publish`, `subscribe` or `silence denials`.
    ReplyOn(Name),
    /// To be the user to whom this client name is private, or `manage` and `consume` on it.
    PrivateName(String),
    /// Like [`Self::PrivateName`], but that user also needs `keep sessions`.
    KeptName(String),
    /// `publish` on the topic of a will, or `silence denials`.
    Will(String),
    /// The right to send under the name of this producer, if it is the caller's.
    Producer(ProducerId),
    /// `consume` on this inbox, if it is in the caller's namespace.
    Inbox(RegistrationId),
    /// `consume` on the queue of this consumer, if it is the caller's.
    Consumer(ConsumerId),
    /// For a topic and a cursor: `manage`, or `subscribe` if no other user owns the cursor.
    Cursor(Name, Name),
    /// To be this user, or `admin`.
    User(Name),
    /// To be the user of this token if it exists, or `admin`.
    Token(TokenId),
    /// `admin`.
    Admin,
    /// `admin` in the default namespace.
    ClusterAdmin,
    /// `monitor cluster`.
    MonitorCluster,
    /// To be a server. No client is.
    Server,
}

fn on(action: Action, kind: Kind, name: &str) -> Need {
    Need::On(action, kind, name.to_owned())
}

/// `action` on an address. The messages of a topic need `subscribe` instead of `consume`.
pub(crate) fn on_address(action: Action, address: &Address) -> Need {
    match address {
        Address::Inbox(name) => on(action, Client, name),
        Address::Queue(name) => on(action, Queue, name),
        Address::Topic(name) => on(if action == Consume { Subscribe } else { action }, Topic, name),
        Address::Broadcast => Need::OnAll(action, Client),
    }
}

/// Any permission on the topic or the exchange. The default exchange needs one on each queue that the keys name.
fn dry_run(request: &DryRunRequest) -> Vec<Need> {
    match &request.source {
        DryRunSource::Topic(topic) => vec![Need::Any(Topic, topic.clone())],
        DryRunSource::Exchange(name) if !name.is_empty() => {
            Vec::from_iter(Name::new(name).map(|name| Need::Any(Exchange, name)))
        }
        DryRunSource::Exchange(_) => {
            let head = request.head();
            let envelope = Envelope::of(&head);
            let queues = envelope.keys().filter_map(|key| Name::new(key).ok());
            queues.filter(|queue| !is_reply_queue(queue)).map(|queue| Need::Any(Queue, queue)).collect()
        }
    }
}

/// `send` on an address, or `publish` on a topic.
pub(crate) fn to_send(address: &Address) -> Need {
    on_address(if matches!(address, Address::Topic(_)) { Publish } else { Send }, address)
}

/// What a client needs to submit a command with this content.
pub fn command(command: &Command<'_>, content: &Bytes) -> Vec<Need> {
    let through = |producer: &ProducerId, rest: Vec<Need>| [vec![Need::Producer(*producer)], rest].concat();
    match command {
        Command::Send { producer, to, .. } => through(producer, message(&Target::Client(to), content)),
        Command::SendWithOptions { producer, to, .. } => through(producer, message(to, content)),
        Command::SendBatch { producer, .. } => {
            let sends = command.single_sends(content);
            through(producer, sends.iter().flat_map(|it| message(&it.to, &content.slice_ref(it.content))).collect())
        }
        Command::Attach(request) => attach(request, content),
        Command::Receive { queue, .. } => vec![on(Consume, Queue, queue)],
        Command::Settle { consumer, .. } => vec![Need::Consumer(*consumer)],
        Command::Ack { name: Some(name), .. } => vec![on(Consume, Client, name)],
        Command::Ack { registration, .. } => vec![Need::Inbox(*registration)],
        Command::Operate { operation: requested, .. } => operation(requested),
        Command::UpdateSession { change, .. } => session_change(change),
        Command::Confirm { .. } | Command::CollectReceipts { .. } | Command::Detach { .. } => vec![],
        Command::Join { .. }
        | Command::Tick
        | Command::ConsumerLost { .. }
        | Command::ReassignClients { .. }
        | Command::DeclareFeatureLevel { .. }
        | Command::DeclareZone { .. }
        | Command::DeclareKey(_)
        | Command::RaiseFeatureLevel { .. }
        | Command::ActAs(_)
        | Command::AdvanceSchedule(_)
        | Command::TierMessages { .. }
        | Command::DenySends { .. } => vec![Need::Server],
    }
}

/// What it takes to send `content` (headers and payload) under the name `sender`.
pub fn send(sender: &str, to: &Target<'_>, content: &Bytes) -> Vec<Need> {
    [vec![Need::Sender(sender.to_owned())], message(to, content)].concat()
}

/// What the recipients and the headers of a message need, regardless of its sender.
pub fn message(to: &Target<'_>, content: &Bytes) -> Vec<Need> {
    let mut needs = match to {
        Target::Client(name) => vec![on(Send, Client, name)],
        Target::Clients(names) => names.iter().map(|name| on(Send, Client, name)).collect(),
        Target::Exchange(name) => Envelope::of(content).keys().filter_map(|key| publish(name, key)).collect(),
        Target::Queue(name) if is_reply_queue(name) => vec![],
        Target::Queue(name) => vec![on(Send, Queue, name)],
        Target::Job(job) => {
            let others = job.depends_on().iter().chain(&job.awaited_by).map(|other| Need::Jobs(other.queue.clone()));
            [on(Send, Queue, &job.queue)].into_iter().chain(others).collect()
        }
        Target::Topic(name) => vec![on(Publish, Topic, name)],
        Target::Broadcast => vec![Need::OnAll(Send, Client)],
        Target::Position(_) => vec![],
        Target::AckAndSend(request) => return ack_and_send(request, content.clone()),
    };
    let (headers, _) = decode_content(content).unwrap_or_default();
    let exchange = if let Target::Exchange(name) = to { Some(*name) } else { None };
    needs.extend(headers.into_iter().flat_map(|(name, value)| for_header(exchange, &name, value)));
    needs
}

/// What a header needs, in a message to `exchange` or to another kind of destination.
fn for_header(exchange: Option<&str>, name: &str, value: String) -> Vec<Need> {
    let is_other_route = match name {
        EXCHANGE => exchange != Some(value.as_str()),
        ROUTING_KEY | COPY_KEY => exchange.is_none(),
        _ => false,
    };
    match name {
        _ if is_other_route => vec![Need::OnAll(Publish, Exchange), Need::OnAll(Send, Queue)],
        USER_ID => vec![Need::UserId(value)],
        _ if name.strip_prefix(BASE64) == Some(USER_ID) => vec![Need::Admin],
        _ => Vec::from_iter(reply_address(name, value)),
    }
}

/// What a header needs, if it tells a responder where to send.
fn reply_address(header: &str, value: String) -> Option<Need> {
    match &*header.to_ascii_lowercase() {
        REPLY_TO => Some(Need::ReplyTo(value)),
        RESPONSE_TOPIC => Some(match address_of(&value).ok()? {
            Address::Inbox(client) => Need::ReplyTo(client.to_string()),
            Address::Topic(topic) => Need::ReplyOn(topic),
            other => on_address(Send, &other),
        }),
        _ => None,
    }
}

fn ack_and_send(request: &AckAndSend, mut contents: Bytes) -> Vec<Need> {
    let mut needs = vec![match &request.ack {
        Delivered::Lease { consumer, .. } => Need::Consumer(*consumer),
        Delivered::Inbox { client, .. } => on(Consume, Client, client),
        Delivered::Cursor { cursor, .. } => on(Subscribe, Topic, &cursor.topic),
    }];
    for result in &request.results {
        needs.extend(message(&result.to.target(), &contents.split_to(result.content_bytes as usize)));
    }
    needs
}

/// What a consumer or a session needs to attach. `content` is that of the will.
pub fn attach(attach: &Attach<'_>, content: &Bytes) -> Vec<Need> {
    let name = attach.name;
    match &attach.source {
        ConsumerSource::Inbox { .. } => vec![on(Consume, Client, name)],
        ConsumerSource::Bound { .. } if is_reply_queue(name) => vec![],
        ConsumerSource::Queue { .. } | ConsumerSource::Bound { .. } => vec![on(Consume, Queue, name)],
        ConsumerSource::Cursor { .. } => vec![on(Subscribe, Topic, name)],
        ConsumerSource::Session { expiry_ms, will, .. } => {
            let mut needs = match expiry_ms {
                Some(0) if is_private_name(name) => vec![Need::PrivateName(name.to_owned())],
                Some(0) if is_assigned_name(name) && attach.expected == Epoch(0) => vec![],
                _ if is_private_name(name) => vec![Need::KeptName(name.to_owned())],
                _ => vec![on(Manage, Client, name), on(Consume, Client, name)],
            };
            needs.extend(will.iter().flat_map(|will| message(&Target::Topic(&will.topic), content)).map(|need| {
                match need {
                    Need::On(Publish, Topic, topic) => Need::Will(topic),
                    other => other,
                }
            }));
            needs
        }
    }
}

/// What a change to one's own session needs.
pub fn session_change(change: &SessionChange) -> Vec<Need> {
    let within = |filter: &str| Need::SubscribeWithin(filter.to_owned());
    match change {
        SessionChange::Subscribe { source: Source::Topics(filter), subscription, .. } => {
            let manage = |filter| (subscription.when_full == WhenFull::Reject).then(|| on(Manage, Topic, filter));
            let filters = with_parent(filter, subscription.includes_parent).into_iter();
            filters.flat_map(|filter| [Some(within(filter)), manage(filter)]).flatten().collect()
        }
        SessionChange::Subscribe { source, subscription, .. } => {
            let queue = source.queue().ok().flatten().map(|queue| on(Consume, Queue, &queue));
            let filters = source.filter().into_iter().flat_map(|it| with_parent(it, subscription.includes_parent));
            queue.into_iter().chain(filters.flat_map(|filter| subscribe(filter, subscription.when_full))).collect()
        }
        SessionChange::ContinueReplay { filter, includes_parent, .. } => {
            with_parent(filter, *includes_parent).into_iter().map(within).collect()
        }
        SessionChange::Claim { consumer, .. } => vec![Need::Consumer(*consumer)],
        SessionChange::Unsubscribe(_) | SessionChange::Progress { .. } | SessionChange::Close { .. } => vec![],
    }
}

fn subscribe(filter: &str, when_full: WhenFull) -> Vec<Need> {
    match when_full {
        WhenFull::Skip => vec![on(Subscribe, Topic, filter)],
        WhenFull::Reject => vec![on(Subscribe, Topic, filter), on(Manage, Topic, filter)],
    }
}

/// What it takes to change an inbox or a queue so that its messages move to the queues `targets`.
fn manage_and_move<'a>(kind: Kind, name: &str, targets: impl Iterator<Item = &'a Name>) -> Vec<Need> {
    let moves = targets.flat_map(|target| [on(Consume, kind, name), on(Send, Queue, target)]);
    [on(Manage, kind, name)].into_iter().chain(moves).collect()
}

fn chosen_queue(setting: &RetrySetting) -> Option<&Name> {
    if let RetrySetting::DeadLetterQueue(queue) = setting { queue.as_ref() } else { None }
}

/// What an operation needs.
pub fn operation(operation: &Operation) -> Vec<Need> {
    match operation {
        Operation::CreateQueue { queue, settings } | Operation::UpdateQueue { queue, settings } => {
            let targets = settings.iter().filter_map(|setting| match setting {
                QueueSetting::Retry(setting) => chosen_queue(setting),
                _ => None,
            });
            manage_and_move(Queue, queue, targets)
        }
        Operation::UpdateInboxRetry { client, settings } => {
            manage_and_move(Client, client, settings.iter().filter_map(chosen_queue))
        }
        Operation::Redrive { queue, to, .. } => manage_and_move(Queue, queue, to.iter()),
        Operation::CancelJob { queue, .. } => vec![Need::Cancel(queue.clone())],
        Operation::ChangeJobs(change) if change.action == JobAction::Cancel => vec![Need::Cancel(change.queue.clone())],
        Operation::DeleteQueue { queue } | Operation::DeleteMessage { queue, .. } | Operation::RunNow { queue, .. } => {
            vec![on(Manage, Queue, queue)]
        }
        Operation::PauseJobs { queue, .. }
        | Operation::MuteProblem { queue, .. }
        | Operation::DisconnectConsumer { queue, .. } => vec![on(Manage, Queue, queue)],
        // The rules check the permission on the dead-letter queue.
        Operation::ChangeJobs(change) => vec![on(Manage, Queue, &change.queue)],
        Operation::PauseQueue { queue, .. } => vec![on(Consume, Queue, queue)],
        Operation::PutSchedule { schedule, .. } => {
            let headers = schedule.headers.iter().flat_map(|(name, value)| for_header(None, name, value.clone()));
            std::iter::once(to_send(&schedule.to)).chain(headers).collect()
        }
        Operation::AnnounceRelease(announcement) => {
            Vec::from_iter(announcement.queues.first().cloned().map(Need::Jobs))
        }
        Operation::ChangeRelease { change, .. } => match (**change).clone() {
            ReleaseChange::Queue { queue, settings, defaults } => self::operation(&Operation::CreateQueue {
                queue,
                settings: [settings, defaults.unwrap_or_default()].concat(),
            }),
            ReleaseChange::Schedule { name, schedule } => self::operation(&Operation::PutSchedule { name, schedule }),
            ReleaseChange::Finish { .. } | ReleaseChange::Activate | ReleaseChange::Delete => vec![],
        },
        // The rules decide who may change a schedule.
        Operation::PauseSchedule { .. } | Operation::RunSchedule { .. } | Operation::DeleteSchedule { .. } => vec![],
        Operation::Subscribe { subscriber, filter, when_full } => {
            [vec![on_address(Manage, subscriber)], subscribe(filter, *when_full)].concat()
        }
        Operation::SetSubscription { subscriber, filter, when_full } => {
            [vec![on_address(Manage, subscriber)], subscribe(filter, when_full.unwrap_or(WhenFull::Skip))].concat()
        }
        Operation::Purge(to)
        | Operation::Unsubscribe { subscriber: to, .. }
        | Operation::CancelScheduled { to, .. } => vec![on_address(Manage, to)],
        Operation::NackInbox { client, .. } => vec![on(Consume, Client, client)],
        Operation::EndSession { client } => vec![on(Manage, Client, client)],
        Operation::DeleteLastValues { filter } => vec![on(Manage, Topic, filter)],
        Operation::CreateTopic { topic } | Operation::DeleteTopic { topic } | Operation::SetRetention { topic, .. } => {
            vec![on(Manage, Topic, topic)]
        }
        Operation::CommitCursor { cursor, .. } => vec![on(Subscribe, Topic, &cursor.topic)],
        Operation::MoveCursor { topic, name, .. } | Operation::DeleteCursor { topic, name } => {
            vec![Need::Cursor(topic.clone(), name.clone())]
        }
        Operation::OpenProducer { name } => vec![Need::Sender(name.to_string())],
        Operation::CloseProducer { .. } | Operation::ReadClock => vec![],
        Operation::Deregister { name, .. } if is_reply_name(name) => vec![],
        Operation::Register { name, .. }
        | Operation::Deregister { name, .. }
        | Operation::AssignServer { name, .. }
        | Operation::SetInbox { client: name, .. } => vec![on(Manage, Client, name)],
        Operation::DeleteObjects { .. } => vec![Need::Admin],
        Operation::UpdateQuotas(_) | Operation::Membership(_) | Operation::TakeDigest | Operation::Resume => {
            vec![Need::ClusterAdmin]
        }
        Operation::Access(change) => vec![access_change(change)],
        Operation::Routing { connection, change } => routing_change(*connection, change),
        Operation::Bridge { name, change } => bridge_change(name, change),
    }
}

pub(crate) fn bridge_change(name: &str, change: &BridgeChange) -> Vec<Need> {
    let more = match change {
        BridgeChange::Put(bridge) if bridge.direction == Direction::Inbound => bridge_target(bridge),
        BridgeChange::Put(bridge) => bridge_source(&bridge.source, bridge.when_full),
        BridgeChange::OpenEnd(Some(feed)) => bridge_source(&feed.source, feed.when_full),
        _ => vec![],
    };
    [vec![on_end(Manage, name)], more].concat()
}

/// `action` on the end of the bridge `name`.
fn on_end(action: Action, name: &str) -> Need {
    Need::On(action, Client, format!("{END_PREFIX}{name}"))
}

/// What it takes to read the source of a bridge.
fn bridge_source(source: &BridgeSource, policy: BufferPolicy) -> Vec<Need> {
    let when_full = if policy == BufferPolicy::Reject { WhenFull::Reject } else { WhenFull::Skip };
    match source {
        BridgeSource::Topics(filters) => filters.iter().flat_map(|filter| subscribe(filter, when_full)).collect(),
        BridgeSource::Retained(topic) => vec![on(Subscribe, Topic, topic)],
        BridgeSource::Queue(queue) => vec![on(Consume, Queue, queue)],
    }
}

/// What it takes to send all that an inbound bridge can bring.
fn bridge_target(bridge: &Bridge) -> Vec<Need> {
    let (strip, prefix) = match &bridge.target {
        BridgeTarget::Topic(topic) => return vec![on(Publish, Topic, topic)],
        BridgeTarget::Queue(queue) => return vec![on(Send, Queue, queue)],
        BridgeTarget::Topics { strip, prefix } => (strip, prefix),
    };
    let filters = match &bridge.source {
        BridgeSource::Retained(topic) => std::slice::from_ref(topic),
        source => source.filters(),
    };
    let levels = |name: &Name| Vec::from_iter(name.split('.').map(str::to_owned));
    let [strip, prefix] = [strip, prefix].map(|name| name.as_ref().map_or(Vec::new(), levels));
    let mapped = |own: Vec<String>| [&prefix, own.strip_prefix(&strip[..]).unwrap_or(&own)].concat().join(".");
    filters.iter().map(|filter| Need::On(Publish, Topic, mapped(levels(filter)))).collect()
}

/// What it takes to publish to an exchange. For the default exchange, the key names a queue.
pub(crate) fn publish(exchange: &str, key: &str) -> Option<Need> {
    match exchange {
        "" => (Name::is_valid(key) && !is_reply_queue(key)).then(|| on(Send, Queue, key)),
        _ => Some(on(Publish, Exchange, exchange)),
    }
}

/// What it takes to add, keep or remove a binding.
pub(crate) fn bind(source: &str, target: &BindingTarget) -> Vec<Need> {
    let on_target = match target {
        BindingTarget::Queue(queue) => Need::Jobs(queue.clone()),
        BindingTarget::Exchange(exchange) => on(Publish, Exchange, exchange),
    };
    vec![on(Subscribe, Exchange, source), on_target]
}

fn queue_arguments(queue: &str, arguments: &Arguments) -> Vec<Need> {
    let text = |name: &str| arguments.get(name).and_then(Value::as_text);
    let exchange = text("x-dead-letter-exchange");
    let key = text("x-dead-letter-routing-key");
    let mut needs = vec![on(Manage, Queue, queue)];
    needs.extend(exchange.or(key).map(|_| on(Consume, Queue, queue)));
    needs.extend(exchange.and_then(|exchange| publish(exchange, key.unwrap_or_default())));
    needs
}

fn routing_change(connection: Option<ConnectionId>, change: &RoutingChange) -> Vec<Need> {
    use RoutingChange::*;
    let is_reply = |queue: &str| connection.is_some() && is_reply_queue(queue);
    match change {
        OpenConnection { .. } => vec![Need::Server],
        CloseConnection(id) => Vec::from_iter((connection != Some(*id)).then_some(Need::Admin)),
        CancelConsumer(_) | AnnounceAcks { .. } => Vec::from_iter(connection.is_none().then_some(Need::Admin)),
        DeclareExchange { name, declaration } => {
            let onward =
                declaration.alternate.iter().flat_map(|to| [Some(on(Subscribe, Exchange, name)), publish(to, "")]);
            [on(Manage, Exchange, name)].into_iter().chain(onward.flatten()).collect()
        }
        DeleteExchange { name, .. } => vec![on(Manage, Exchange, name)],
        Bind(binding) if binding.when_full() == Ok(Some(WhenFull::Reject)) => {
            [bind(&binding.source, &binding.target), vec![on(Manage, Exchange, &binding.source)]].concat()
        }
        Bind(binding) | Unbind(binding) => bind(&binding.source, &binding.target),
        DeclareQueue { name, declaration } => {
            let is_plain = declaration.exclusive && !declaration.arguments.contains_key("x-dead-letter-exchange");
            if is_reply(name) && is_plain {
                vec![Need::AnyDestination]
            } else {
                queue_arguments(name, &declaration.arguments)
            }
        }
        SetPolicy(_) | DeletePolicy(_) | SetDefaultQueueType(_) => vec![Need::Admin],
        OverrideArguments { name, overrides } => queue_arguments(name, overrides),
        TouchQueue(name) | PurgeQueue(name) | DeleteQueue { name, .. } if is_reply(name) => vec![],
        TouchQueue(name) => vec![Need::Any(Queue, name.clone())],
        PurgeQueue(name) | DeleteQueue { name, .. } => vec![on(Manage, Queue, name)],
    }
}

fn access_change(change: &AccessChange) -> Need {
    use AccessChange::*;
    match change {
        CreateUser { .. } | UpdateUser { .. } | DeleteUser { .. } => Need::Admin,
        CreateRole { .. } | UpdateRole { .. } | DeleteRole { .. } => Need::Admin,
        ImportUser { .. } | ImportPassword { .. } | HandOver { .. } => Need::Admin,
        SetTopicCrossing { .. } => Need::ClusterAdmin,
        RevokeToken { token } => Need::Token(*token),
        CreateNamespace { .. } | UpdateNamespace { .. } | DeleteNamespace { .. } => Need::ClusterAdmin,
        SetPasswordHash { .. } | AddToken { .. } | InstallAdminToken { .. } => Need::Server,
    }
}

/// What a query needs. A listing needs nothing, and shows only what the caller may see.
pub fn query(query: &Query) -> Vec<Need> {
    match query {
        Query::Clients { .. } | Query::Topics { .. } | Query::Queues { .. } => vec![],
        Query::Sessions { .. } | Query::JobQueues(_) | Query::LastValues { .. } => vec![],
        Query::Releases { .. } | Query::Schedules { .. } | Query::Schedule(_) => vec![],
        Query::Job { queue, .. } => vec![Need::Jobs(queue.clone())],
        Query::JobDetails(job) | Query::Dependencies { job, .. } => vec![Need::Jobs(job.queue.clone())],
        Query::Why(WhySubject::Job(job)) => vec![Need::Jobs(job.queue.clone())],
        Query::Why(WhySubject::Queue(queue)) => vec![on(Monitor, Queue, queue)],
        Query::Why(WhySubject::Inbox(client)) => vec![on(Monitor, Client, client)],
        Query::Workers { .. } | Query::Bridges { .. } | Query::Remotes => vec![],
        Query::Bridge(name) | Query::Why(WhySubject::Bridge(name)) => vec![on_end(Monitor, name)],
        Query::Jobs(search) => vec![on(Consume, Queue, &search.queue)],
        Query::LastValue(topic) | Query::LastWithKey { topic, .. } => vec![on(Subscribe, Topic, topic)],
        Query::NamespaceStatus | Query::Presence { .. } | Query::Overview(_) => vec![],
        Query::Queue(queue) | Query::Tasks(queue) | Query::Consumers { queue, .. } => vec![on(Monitor, Queue, queue)],
        Query::Peek { queue, .. } => vec![on(Consume, Queue, queue)],
        Query::Inbox(client) => vec![on(Monitor, Client, client)],
        Query::Backlog { client, .. } | Query::Retained { client, .. } => vec![on(Consume, Client, client)],
        Query::Topic(topic)
        | Query::Subscribers { topic, .. }
        | Query::Cursors { topic, .. }
        | Query::Cursor { topic, .. } => vec![on(Monitor, Topic, topic)],
        Query::Read { topic, cursor, .. } => {
            cursor.iter().map(|it| &it.topic).chain([topic]).map(|topic| on(Subscribe, Topic, topic)).collect()
        }
        Query::Subscriptions { of, .. } => vec![on_address(Monitor, of)],
        Query::Scheduled { to, .. } => to.iter().map(|to| on_address(Consume, to)).collect(),
        Query::Routing(query) => match &**query {
            RoutingQuery::Exchange(name) => vec![Need::Any(Exchange, name.clone())],
            RoutingQuery::Queue(name) if is_reply_queue(name) => vec![],
            RoutingQuery::Queue(name) => vec![Need::Any(Queue, name.clone())],
            RoutingQuery::IsBound(binding) => bind(&binding.source, &binding.target),
            RoutingQuery::DryRun(request) => dry_run(request),
            RoutingQuery::Policies => vec![],
            RoutingQuery::PolicyEffects { .. } => vec![Need::Admin],
            RoutingQuery::Exchanges { .. } | RoutingQuery::Bindings { .. } | RoutingQuery::Connections { .. } => vec![],
        },
        Query::Usage(_) => vec![],
        Query::Totals | Query::Quotas => vec![Need::MonitorCluster],
        Query::History { subject, .. } => match subject {
            Subject::Cluster => vec![Need::MonitorCluster],
            Subject::Namespace => vec![Need::OnAll(Monitor, Queue), Need::OnAll(Monitor, Client)],
            Subject::Queue(name) => vec![on(Monitor, Queue, name)],
            Subject::Topic(name) => vec![on(Monitor, Topic, name)],
            Subject::Client(name) => vec![on(Monitor, Client, name)],
        },
        Query::Access(query) => match query {
            AccessQuery::Users { .. } | AccessQuery::Roles { .. } | AccessQuery::Role(_) => vec![Need::Admin],
            AccessQuery::HasPasswordHash { .. } | AccessQuery::Objects { .. } => vec![Need::Admin],
            AccessQuery::User(user) => vec![Need::User(user.clone())],
            AccessQuery::Tokens { user, .. } | AccessQuery::Check { user, .. } => {
                user.iter().cloned().map(Need::User).collect()
            }
            AccessQuery::Namespaces { .. } | AccessQuery::Namespace(_) | AccessQuery::Identity => vec![],
        },
    }
}

/// What a request needs from a caller that has presented `proof` itself, and not through a session or a ticket.
pub fn request(request: &Request, proof: Option<Proof>) -> Vec<Need> {
    match (request, proof) {
        (Request::Hello { .. } | Request::Ping(_) | Request::Goodbye | Request::Flush, _) => vec![],
        (Request::Status { .. } | Request::Cluster { .. }, _) => vec![Need::MonitorCluster],
        (Request::ChangeMembership { .. } | Request::TransferLeadership { .. }, _) => vec![Need::ClusterAdmin],
        (Request::Backup { .. } | Request::ReadBackup { .. }, _) => vec![Need::ClusterAdmin],
        (Request::Query { query: asked, .. }, _) => query(asked),
        (Request::SetPassword { user, .. }, Some(Proof::Password { .. }))
        | (Request::CreateToken { user, .. }, Some(Proof::Password { .. } | Proof::Certificate)) => {
            vec![Need::User(user.clone())]
        }
        (Request::SetPassword { .. } | Request::CreateToken { .. }, _) => vec![Need::Admin],
    }
}
