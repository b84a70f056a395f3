//! AMQP connections, and the queues that they declare.

use std::collections::BTreeMap;

use restante_proto::routing::{AppliedPolicy, ArgumentLayers};
use restante_proto::routing::{Arguments, ConnectionId, ConnectionLabel, QueueDeclaration, QueueRules, arguments};
use restante_proto::{Id, Name, Sequence, Time, Timestamp};

use crate::Owner;

/// What a queue has in addition if it was declared.
#[derive(Debug, Clone, Default)]
pub struct Declared {
    /// Its first declaration.
    pub declaration: QueueDeclaration,
    /// The arguments that an operator has set.
    pub overrides: Arguments,
    /// What follows from those two.
    pub rules: QueueRules,
    /// With whose permissions its dead letters are routed.
    pub owner: Owner,
    /// The further users who have declared it with a dead-letter exchange. Their permissions serve too.
    pub declarers: Vec<restante_proto::security::auth::Actor>,
    /// The users who have stated the override of its dead-letter route, if it has one. The route then acts only for them.
    pub editors: Vec<restante_proto::security::auth::Actor>,
    /// The connection with which it ends.
    pub exclusive_to: Option<ConnectionId>,
    /// Whether it has lost the connection or the last consumer with which it ends.
    pub is_abandoned: bool,
    /// When it is deleted, unless it is used before or must wait.
    pub check_at: Option<Time>,
}

impl Declared {
    /// The sources of its arguments, if `policy` applies to it.
    pub(crate) fn layers<'a>(&'a self, policy: Option<&'a AppliedPolicy>) -> ArgumentLayers<'a> {
        let has_quorum_defaults = self.rules.has_quorum_defaults;
        ArgumentLayers { declaration: &self.declaration, overrides: &self.overrides, policy, has_quorum_defaults }
    }

    /// What its arguments count against storage quotas.
    pub(crate) fn argument_bytes(&self) -> u64 {
        (arguments::bytes(&self.declaration.arguments) + arguments::bytes(&self.overrides)) as u64
    }
}

/// An open connection. It has a producer with the same id.
#[derive(Debug, Clone)]
pub struct Connection {
    /// Who opened it.
    pub owner: Owner,
    /// The server that holds it.
    pub server: Name,
    /// What is known about its client.
    pub label: ConnectionLabel,
    /// When it was opened.
    pub opened_at: Timestamp,
    /// What its announced acks allow.
    pub overdraft: Overdraft,
}

/// The acks that wait for the blocked publishes of a connection.
#[derive(Debug, Clone, Default)]
pub struct Overdraft {
    /// The sequence of the last publish that it covers.
    pub up_to: Sequence,
    /// The messages and bytes that the acks will free in each queue, less what publishes have used of them.
    pub credit: BTreeMap<Id, (u64, u64)>,
    /// The bytes that they will free in all queues, less what publishes have stored.
    pub bytes: u64,
}

/// What a consumer has in addition if its leases last as long as a connection.
#[derive(Debug, Clone, Copy, Default)]
pub struct Bound {
    /// That connection.
    pub connection: ConnectionId,
    /// Whether its queue admits no other consumer.
    pub is_exclusive: bool,
    /// Consumers with a lower one are served only while it has no credit.
    pub priority: i32,
    /// Whether it only keeps the leases that it has.
    pub is_cancelled: bool,
}
