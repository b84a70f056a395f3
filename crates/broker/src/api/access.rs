//! Maps every operation to the action that it performs and the resource that it touches.
//!
//! The matches are exhaustive on purpose: a new command or request does not compile until it has a rule here.

use restante_proto::command::Command;
use restante_proto::operation;
use restante_proto::query::Query;
use restante_proto::sharing::{AckAndSend, Address, Target};
use restante_proto::{ConsumerId, ProducerId, RegistrationId};

use crate::cluster::admin::AdminRequest;

/// Something that a client asks the broker to do.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Operation<'a> {
    /// A write through the log, with the message content if it is a send.
    Command(&'a Command<'a>, &'a [u8]),
    /// A read of the replicated state.
    Query(Resource<'a>),
    Admin(&'a AdminRequest),
    Backup,
}

/// What an operation does to its resource.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Action {
    Send,
    Consume,
    Read,
    /// Create, change or delete a client, queue, topic or cursor, or remove its messages.
    Configure,
    Administer,
    /// Proposed by servers only, never on behalf of a client.
    Internal,
}

/// What an operation touches.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Resource<'a> {
    Client(&'a str),
    Clients(&'a [&'a str]),
    AllClients,
    Registration(RegistrationId),
    Producer(ProducerId),
    Topic(&'a str),
    AllTopics,
    Queue(&'a str),
    AllQueues,
    Consumer(ConsumerId),
    /// A dead-letter queue, and the queue that its messages move to. `None` stands for the origin of each.
    Redrive(&'a str, Option<&'a str>),
    /// A queue, and the topic or filter that feeds it.
    Subscription(&'a str, &'a str),
    /// A delivery, and the destinations of its results.
    AckAndSend(&'a AckAndSend),
    Cluster,
}

impl<'a> Operation<'a> {
    pub fn access(self) -> (Action, Resource<'a>) {
        match self {
            Self::Command(command, _) => command_access(command),
            Self::Query(resource) => (Action::Read, resource),
            Self::Admin(
                AdminRequest::AddServer { .. }
                | AdminRequest::RemoveServer { .. }
                | AdminRequest::SetDrained { .. }
                | AdminRequest::SetInboxQuota { .. }
                | AdminRequest::TransferLeadership { .. },
            )
            | Self::Backup => (Action::Administer, Resource::Cluster),
        }
    }
}

fn command_access<'a>(command: &'a Command<'a>) -> (Action, Resource<'a>) {
    match command {
        Command::Send { to, .. } => (Action::Send, Resource::Client(to)),
        Command::SendBatch { to, .. } | Command::SendWithOptions { to, .. } => match to {
            Target::Client(name) => (Action::Send, Resource::Client(name)),
            Target::Clients(names) => (Action::Send, Resource::Clients(names)),
            Target::Topic(topic) => (Action::Send, Resource::Topic(topic)),
            Target::Broadcast => (Action::Send, Resource::AllClients),
            Target::Queue(queue) => (Action::Send, Resource::Queue(queue)),
            Target::AckAndSend(operation) => (Action::Send, Resource::AckAndSend(operation)),
        },
        Command::Consume { queue, .. } | Command::Receive { queue, .. } => (Action::Consume, Resource::Queue(queue)),
        Command::Settle { consumer, .. } | Command::CloseConsumer { consumer, .. } => {
            (Action::Consume, Resource::Consumer(*consumer))
        }
        Command::Operate { operation, .. } => operation_access(operation),
        Command::Confirm { producer, .. }
        | Command::CloseProducer { producer, .. }
        | Command::CollectReceipts { producer, .. } => (Action::Send, Resource::Producer(*producer)),
        Command::Attach { name, .. }
        | Command::AttachSessionless { name, .. }
        | Command::AckSessionless { name, .. } => (Action::Consume, Resource::Client(name)),
        Command::Ack { registration, .. } | Command::Detach { registration, .. } => {
            (Action::Consume, Resource::Registration(*registration))
        }
        Command::Register { name, .. }
        | Command::Deregister { name, .. }
        | Command::OpenProducer { name, .. }
        | Command::AssignServer { name, .. }
        | Command::UpdateClient { name, .. } => (Action::Configure, Resource::Client(name)),
        Command::CreateTopic { topic, .. } | Command::DeleteTopic { topic, .. } => {
            (Action::Configure, Resource::Topic(topic))
        }
        Command::ReadClock { .. } => (Action::Read, Resource::Cluster),
        // Clients change the server list through `AdminRequest`, which checks the quorum before it proposes.
        Command::AddServer { .. }
        | Command::RemoveServer { .. }
        | Command::SetDrained { .. }
        | Command::Join { .. }
        | Command::SetQuotas(_)
        | Command::SetInboxQuota { .. }
        | Command::Tick
        | Command::ConsumerLost { .. }
        | Command::QueueConsumerLost { .. }
        | Command::StreamOpened { .. }
        | Command::DeclareFeatureLevel { .. }
        | Command::RaiseFeatureLevel { .. }
        | Command::ReassignClients { .. } => (Action::Internal, Resource::Cluster),
    }
}

fn operation_access(operation: &operation::Operation) -> (Action, Resource<'_>) {
    use operation::Operation::*;
    match operation {
        CreateQueue { queue, .. } | UpdateQueue { queue, .. } | DeleteQueue { queue } | DeleteMessage { queue, .. } => {
            (Action::Configure, Resource::Queue(queue))
        }
        Redrive { queue, to, .. } => (Action::Configure, Resource::Redrive(queue, to.as_deref())),
        SubscribeQueue { queue, filter, .. } | UnsubscribeQueue { queue, filter } => {
            (Action::Configure, Resource::Subscription(queue, filter))
        }
        Purge(address) | CancelScheduled { to: address, .. } => (Action::Configure, address_resource(address)),
        UpdateInboxRetry { client, .. } => (Action::Configure, Resource::Client(client)),
        NackInbox { client, .. } => (Action::Consume, Resource::Client(client)),
        SetRetention { topic, .. } | MoveCursor { topic, .. } | DeleteCursor { topic, .. } => {
            (Action::Configure, Resource::Topic(topic))
        }
        OpenCursor { topic, .. } => (Action::Consume, Resource::Topic(topic)),
        CommitCursor { cursor, .. } => (Action::Consume, Resource::Topic(&cursor.topic)),
        SetIdempotencyWindow { .. } => (Action::Administer, Resource::Cluster),
    }
}

/// What a query reads.
pub(crate) fn query_resource(query: &Query) -> Resource<'_> {
    match query {
        Query::Queues { .. } => Resource::AllQueues,
        Query::Queue(queue) | Query::Consumers { queue, .. } | Query::Peek { queue, .. } => Resource::Queue(queue),
        Query::Inbox(client) => Resource::Client(client),
        Query::Topic(topic)
        | Query::Read { topic, .. }
        | Query::Cursors { topic, .. }
        | Query::Cursor { topic, .. } => Resource::Topic(topic),
        Query::Subscriptions { of: address, .. } | Query::Scheduled { to: Some(address), .. } => {
            address_resource(address)
        }
        Query::Scheduled { to: None, .. } | Query::Totals => Resource::Cluster,
    }
}

fn address_resource(address: &Address) -> Resource<'_> {
    match address {
        Address::Inbox(client) => Resource::Client(client),
        Address::Queue(queue) => Resource::Queue(queue),
        Address::Topic(topic) => Resource::Topic(topic),
        Address::Broadcast => Resource::AllClients,
    }
}
