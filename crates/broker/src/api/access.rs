//! Maps every operation to the action that it performs and the resource that it touches.
//!
//! The matches are exhaustive on purpose: a new command or request does not compile until it has a rule here.

use restante_proto::command::Command;
use restante_proto::sharing::Target;
use restante_proto::{ProducerId, RegistrationId};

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
    /// Create, change or delete a client or topic.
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
        Command::Send { to, .. } | Command::SendBatch { to, .. } => (Action::Send, Resource::Client(to)),
        Command::SendWithOptions { to, .. } => match to {
            Target::Client(name) => (Action::Send, Resource::Client(name)),
            Target::Clients(names) => (Action::Send, Resource::Clients(names)),
            Target::Topic(topic) => (Action::Send, Resource::Topic(topic)),
            Target::Broadcast => (Action::Send, Resource::AllClients),
        },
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
        | Command::StreamOpened { .. }
        | Command::DeclareFeatureLevel { .. }
        | Command::RaiseFeatureLevel { .. }
        | Command::ReassignClients { .. } => (Action::Internal, Resource::Cluster),
    }
}
