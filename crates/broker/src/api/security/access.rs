//! What every request needs. `docs/reference/permissions.md` has the same rules as a table.
//!
//! The matches are exhaustive on purpose: a new command or query does not compile until it has a rule here, nor an
//! operation until it has one in `Operation::authorize`.
//! A [`Checker`] decides whether a caller has what a rule names.

use restante_proto::bridge::{BridgeChange, end_name};
use restante_proto::messaging::consumer::{Attach, ConsumerSource};
use restante_proto::messaging::session::{SessionChange, Source, is_assigned_name, is_private_name, plain_filters};
use restante_proto::messaging::sharing::{Delivered, Recipients, Target, WhenFull};
use restante_proto::monitoring::explanation::WhySubject;
use restante_proto::monitoring::history::Subject;
use restante_proto::request::command::Command;
use restante_proto::request::operation::Operation;
use restante_proto::request::query::Query;
use restante_proto::routing::headers::Envelope;
use restante_proto::routing::{check_publish, is_reply_queue};
use restante_proto::security::access::AccessQuery;
use restante_proto::security::permission::{
    Action, Authorizer, Kind, Need, check_subscription, not_for_clients, on_address,
};
use restante_proto::{ErrorCode, Name, ProducerId, Sequence};

use crate::api::security::checker::Checker;
use crate::message::OutgoingMessage;

/// Something that a client asks the broker to do.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Request<'a> {
    /// A write through the log, with the message contents if it is a send.
    Command(&'a Command<'a>, &'a [u8]),
    /// Sends on a producer that the server opens for the sender with this name.
    SendAs(&'a str, &'a [OutgoingMessage]),
    /// Sends on this producer.
    SendOn(ProducerId, &'a [OutgoingMessage]),
    Query(&'a Query),
    /// Reads a client's registration or subscriptions.
    DescribeClient(&'a str),
    /// Registers, deregisters or reassigns a client.
    ManageClient(&'a str),
    /// Reads or acks the messages of an inbox.
    ConsumeInbox(&'a str),
    /// Waits for a queue's messages.
    ConsumeQueue(&'a str),
    /// Reads the progress or the delivery receipts of one's own producer.
    ReadProducer,
    /// Reads a server's status, metrics or events.
    Monitor,
    TransferLeadership,
    Backup,
    /// Sets or removes the password of this user.
    SetPassword(&'a Name),
    /// Creates an API token for this user.
    CreateToken(&'a Name),
    /// Starts or ends a console session, or creates a ticket. Neither allows more than the caller's own login.
    DeriveLogin,
}

/// Checks everything that `request` needs.
///
/// # Errors
/// [`ErrorCode::PermissionDenied`] for the first permission that is missing, or [`not_for_clients`].
pub(crate) fn check_request(checker: &mut Checker<'_>, request: Request<'_>) -> Result<(), ErrorCode> {
    match request {
        Request::Command(command, content) => check_command(checker, command, content),
        Request::SendAs(sender, messages) => {
            if messages.is_empty() || !messages.iter().all(|message| is_plain_ack_of(sender, message)) {
                checker.require(Need::Sender(sender))?;
            }
            messages.iter().try_for_each(|message| check_send(checker, &message.to.target(), &message.content))
        }
        Request::SendOn(producer, messages) => messages.iter().try_for_each(|message| {
            check_command(checker, &message.command(producer, Sequence(1), Sequence(0)), &message.content)
        }),
        Request::Query(query) => check_query(checker, query),
        Request::ReadProducer | Request::DeriveLogin => Ok(()),
        Request::DescribeClient(name) => checker.require(Need::On(Action::Monitor, Kind::Client, name)),
        Request::ManageClient(name) => checker.require(Need::On(Action::Manage, Kind::Client, name)),
        Request::ConsumeInbox(name) => checker.require(Need::On(Action::Consume, Kind::Client, name)),
        Request::ConsumeQueue(name) => checker.require(Need::On(Action::Consume, Kind::Queue, name)),
        Request::Monitor => checker.require(Need::MonitorCluster),
        Request::TransferLeadership | Request::Backup => checker.require(Need::ClusterAdmin),
        Request::SetPassword(user) => checker.require(Need::PasswordLogin(user)),
        Request::CreateToken(user) => checker.require(Need::PrimaryLogin(user)),
    }
}

/// Whether `message` only acks a delivery from the inbox of `sender`, so that nothing is sent under that name.
fn is_plain_ack_of(sender: &str, message: &OutgoingMessage) -> bool {
    let Recipients::AckAndSend(operation) = &message.to else { return false };
    operation.results.is_empty()
        && matches!(&operation.ack, Delivered::Inbox { client, .. } if client.as_str() == sender)
}

fn check_command(checker: &mut Checker<'_>, command: &Command<'_>, content: &[u8]) -> Result<(), ErrorCode> {
    match command {
        Command::Send { producer, to, .. } => {
            checker.require(Need::Producer(*producer))?;
            check_send(checker, &Target::Client(to), content)
        }
        Command::SendWithOptions { producer, to, .. } => {
            checker.require(Need::Producer(*producer))?;
            check_send(checker, to, content)
        }
        Command::SendBatch { producer, groups, sizes, .. } => {
            checker.require(Need::Producer(*producer))?;
            groups.iter().try_for_each(|group| check_send(checker, &group.to, &[]))?;
            if !checker.grants().is_admin() && groups.iter().any(|group| matches!(group.to, Target::Exchange(_))) {
                // What the route in the headers of a message needs depends on its destination.
                let sends = command.single_sends(content);
                return sends.iter().try_for_each(|send| check_send(checker, &send.to, send.content));
            }
            checker.check_headers(None, sizes.iter().copied(), content)
        }
        Command::Receive { queue, .. } => checker.require(Need::On(Action::Consume, Kind::Queue, queue)),
        Command::Settle { consumer, .. } => checker.require(Need::Consumer(*consumer)),
        Command::Attach(attach) => check_attach(checker, attach, content),
        Command::Ack { name: Some(name), .. } => checker.require(Need::On(Action::Consume, Kind::Client, name)),
        Command::Ack { registration, .. } => checker.require(Need::Inbox(*registration)),
        // The state machine lets only their owner use these, and no one is kept from freeing what they hold.
        Command::Confirm { .. } | Command::CollectReceipts { .. } | Command::Detach { .. } => Ok(()),
        Command::Operate { operation, .. } if let Some(schedule) = operation.schedule() => {
            operation.authorize(checker)?;
            schedule.headers.iter().try_for_each(|(name, value)| checker.check_header(None, name, value))
        }
        Command::Operate { operation: operation @ Operation::Bridge { change, .. }, .. }
            if let BridgeChange::Put(bridge) = &**change =>
        {
            operation.authorize(checker)?;
            checker.check_remote(bridge)
        }
        Command::Operate { operation, .. } => operation.authorize(checker),
        Command::UpdateSession { change, .. } => check_session_change(checker, change),
        Command::Join { .. }
        | Command::Tick
        | Command::AdvanceSchedule(_)
        | Command::TierMessages { .. }
        | Command::ConsumerLost { .. }
        | Command::DeclareFeatureLevel { .. }
        | Command::DeclareZone { .. }
        | Command::DeclareKey(_)
        | Command::RaiseFeatureLevel { .. }
        | Command::ReassignClients { .. }
        | Command::ActAs(_)
        | Command::DenySends { .. } => Err(not_for_clients()),
    }
}

fn check_attach(checker: &mut Checker<'_>, attach: &Attach<'_>, content: &[u8]) -> Result<(), ErrorCode> {
    let name = attach.name;
    match &attach.source {
        ConsumerSource::Inbox { .. } => checker.require(Need::On(Action::Consume, Kind::Client, name)),
        // The state machine keeps a reply queue to its connection.
        ConsumerSource::Bound { .. } if is_reply_queue(name) => Ok(()),
        ConsumerSource::Queue { .. } | ConsumerSource::Bound { .. } => {
            checker.require(Need::On(Action::Consume, Kind::Queue, name))
        }
        ConsumerSource::Cursor { .. } => checker.require(Need::On(Action::Subscribe, Kind::Topic, name)),
        ConsumerSource::Session { expiry_ms, will, .. } => {
            // A session that is new or private, and ends with its connection, gives access to nothing that others own.
            let is_new = is_assigned_name(name) && !is_private_name(name) && attach.expected.0 == 0;
            let is_exempt = match expiry_ms {
                Some(0) => is_new || checker.is_own_private_name(name),
                _ => checker.grants().keeps_sessions() && checker.is_own_private_name(name),
            };
            if !is_exempt {
                checker.require(Need::On(Action::Manage, Kind::Client, name))?;
                checker.require(Need::On(Action::Consume, Kind::Client, name))?;
            }
            will.iter().try_for_each(|will| match checker.grants().silences_denials() {
                // The state machine discards a forbidden will when it is due.
                true => checker.check_headers(None, [content.len() as u32].into_iter(), content),
                false => check_send(checker, &Target::Topic(&will.topic), content),
            })
        }
    }
}

/// The state machine accepts a change only from the connection that has opened the session.
fn check_session_change(checker: &mut Checker<'_>, change: &SessionChange) -> Result<(), ErrorCode> {
    match change {
        // The state machine copies only the topics that the user may read into the inbox of a session.
        SessionChange::Subscribe { source: Source::Topics(filter), subscription, .. } => {
            plain_filters(filter, subscription.includes_parent).try_for_each(|filter| {
                checker.require(Need::SubscribeWithin(filter))?;
                match subscription.when_full {
                    WhenFull::Skip => Ok(()),
                    WhenFull::Reject => checker.require(Need::On(Action::Manage, Kind::Topic, filter)),
                }
            })
        }
        SessionChange::Subscribe { source, subscription, .. } => {
            if let Some(queue) = Source::queue(source).map_err(|bad| ErrorCode::Malformed(bad.to_string()))? {
                checker.require(Need::On(Action::Consume, Kind::Queue, &queue))?;
            }
            let mut filters =
                source.filter().into_iter().flat_map(|it| plain_filters(it, subscription.includes_parent));
            filters.try_for_each(|filter| check_subscription(checker, filter, subscription.when_full))
        }
        SessionChange::ContinueReplay { filter, includes_parent, .. } => plain_filters(filter, *includes_parent)
            .try_for_each(|filter| checker.require(Need::SubscribeWithin(filter))),
        SessionChange::Claim { consumer, .. } => checker.require(Need::Consumer(*consumer)),
        SessionChange::Unsubscribe(_) | SessionChange::Progress { .. } | SessionChange::Close { .. } => Ok(()),
    }
}

/// Checks the destinations and the headers of one send.
fn check_send(checker: &mut Checker<'_>, to: &Target<'_>, content: &[u8]) -> Result<(), ErrorCode> {
    match to {
        Target::Client(name) => checker.require(Need::On(Action::Send, Kind::Client, name))?,
        Target::Clients(names) => {
            names.iter().try_for_each(|name| checker.require(Need::On(Action::Send, Kind::Client, name)))?
        }
        Target::Broadcast => checker.require(Need::OnAllClients(Action::Send))?,
        // The random name of a reply queue is the right to send to it.
        Target::Queue(queue) if is_reply_queue(queue) => {}
        Target::Exchange("") => Envelope::of(content).keys().try_for_each(|key| check_publish(checker, "", key))?,
        Target::Exchange(exchange) => checker.require(Need::On(Action::Publish, Kind::Exchange, exchange))?,
        Target::Queue(queue) => checker.require(Need::On(Action::Send, Kind::Queue, queue))?,
        Target::Job(job) => {
            checker.require(Need::On(Action::Send, Kind::Queue, &job.queue))?;
            // The state machine checks whose jobs they are.
            let mut others = job.depends_on().iter().chain(&job.awaited_by);
            others.try_for_each(|other| checker.require(Need::Jobs(&other.queue)))?
        }
        Target::Topic(topic) => checker.require(Need::On(Action::Publish, Kind::Topic, topic))?,
        // The position is that of the sender.
        Target::Position(_) => {}
        Target::AckAndSend(operation) => {
            checker.require(match &operation.ack {
                Delivered::Lease { consumer, .. } => Need::Consumer(*consumer),
                Delivered::Inbox { client, .. } => Need::On(Action::Consume, Kind::Client, client),
                Delivered::Cursor { cursor, .. } => Need::On(Action::Subscribe, Kind::Topic, &cursor.topic),
            })?;
            let mut rest = content;
            return operation.results.iter().try_for_each(|result| {
                let content = rest.split_off(..result.content_bytes as usize).unwrap_or_default();
                check_send(checker, &result.to.target(), content)
            });
        }
    }
    let exchange = if let Target::Exchange(name) = to { Some(*name) } else { None };
    checker.check_headers(exchange, [content.len() as u32].into_iter(), content)
}

fn check_query(checker: &mut Checker<'_>, query: &Query) -> Result<(), ErrorCode> {
    let need = match query {
        // The answer leaves out what the caller may not see.
        Query::Clients { .. }
        | Query::Topics { .. }
        | Query::Presence { .. }
        | Query::Queues { .. }
        | Query::Scheduled { to: None, .. }
        | Query::Usage(_)
        | Query::NamespaceStatus
        | Query::Sessions { .. }
        | Query::LastValues { .. }
        | Query::Schedules { .. }
        | Query::Schedule(_)
        | Query::Releases { .. }
        | Query::JobQueues(_)
        | Query::Workers { .. }
        | Query::Bridges { .. }
        | Query::Remotes
        | Query::Overview(_) => return Ok(()),
        Query::Routing(query) => return query.authorize(checker),
        Query::Bridge(name) | Query::Why(WhySubject::Bridge(name)) => {
            return checker.require(Need::On(Action::Monitor, Kind::Client, &end_name(name)?));
        }
        Query::Job { queue, .. } => Need::Jobs(queue),
        Query::Why(WhySubject::Queue(queue)) => Need::On(Action::Monitor, Kind::Queue, queue),
        Query::Why(WhySubject::Inbox(client)) => Need::On(Action::Monitor, Kind::Client, client),
        Query::JobDetails(job) | Query::Dependencies { job, .. } | Query::Why(WhySubject::Job(job)) => {
            Need::Jobs(&job.queue)
        }
        Query::Jobs(search) => Need::On(Action::Consume, Kind::Queue, &search.queue),
        Query::LastValue(topic) | Query::LastWithKey { topic, .. } => Need::On(Action::Subscribe, Kind::Topic, topic),
        Query::Queue(queue) | Query::Tasks(queue) | Query::Consumers { queue, .. } => {
            Need::On(Action::Monitor, Kind::Queue, queue)
        }
        Query::Peek { queue, .. } => Need::On(Action::Consume, Kind::Queue, queue),
        Query::Inbox(client) => Need::On(Action::Monitor, Kind::Client, client),
        Query::Backlog { client, .. } | Query::Retained { client, .. } => {
            Need::On(Action::Consume, Kind::Client, client)
        }
        Query::Topic(topic)
        | Query::Subscribers { topic, .. }
        | Query::Cursors { topic, .. }
        | Query::Cursor { topic, .. } => Need::On(Action::Monitor, Kind::Topic, topic),
        Query::Read { topic, cursor, .. } => {
            cursor
                .iter()
                .try_for_each(|cursor| checker.require(Need::On(Action::Subscribe, Kind::Topic, &cursor.topic)))?;
            Need::On(Action::Subscribe, Kind::Topic, topic)
        }
        Query::Subscriptions { of, .. } => on_address(of, Action::Monitor, Action::Monitor),
        Query::Scheduled { to: Some(to), .. } => on_address(to, Action::Consume, Action::Subscribe),
        Query::Totals | Query::Quotas => Need::MonitorCluster,
        Query::History { subject, .. } => match subject {
            Subject::Cluster => Need::MonitorCluster,
            Subject::Namespace => {
                checker.require(Need::OnAllQueues(Action::Monitor))?;
                Need::OnAllClients(Action::Monitor)
            }
            Subject::Queue(queue) => Need::On(Action::Monitor, Kind::Queue, queue),
            Subject::Topic(topic) => Need::On(Action::Monitor, Kind::Topic, topic),
            Subject::Client(client) => Need::On(Action::Monitor, Kind::Client, client),
        },
        Query::Access(query) => match query {
            AccessQuery::Users { .. }
            | AccessQuery::Roles { .. }
            | AccessQuery::Role(_)
            | AccessQuery::HasPasswordHash { .. }
            | AccessQuery::Objects { .. }
            | AccessQuery::Tokens { user: None, .. } => Need::Admin,
            AccessQuery::User(user)
            | AccessQuery::Tokens { user: Some(user), .. }
            | AccessQuery::Check { user: Some(user), .. } => Need::User(user),
            AccessQuery::Namespaces { .. }
            | AccessQuery::Namespace(_)
            | AccessQuery::Identity
            | AccessQuery::Check { user: None, .. } => return Ok(()),
        },
    };
    checker.require(need)
}
