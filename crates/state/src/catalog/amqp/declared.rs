//! What a queue has in addition if an AMQP client has declared it.

use std::ops::Range;

use restante_proto::routing::{Arguments, QueueDeclaration, QueueRules};
use restante_proto::{Id, Time};
use serde::{Deserialize, Serialize};

use super::declarers::Declarers;
use crate::entry::actor::Principal;

/// The declaration of a queue, and the state of its rules.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Declared {
    pub declaration: QueueDeclaration,
    /// The arguments that an operator has set.
    pub overrides: Arguments,
    /// What follows from those two.
    pub rules: QueueRules,
    /// With whose permissions its dead letters are routed: its creator's, or the namespace's for an administrator's override.
    pub owner: Principal,
    pub declarers: Declarers,
    /// The connection with which it ends, without the cluster's id base.
    pub exclusive_to: Option<Id>,
    /// When it is deleted, unless it is used before or must wait. Change it through `Catalog::change_declared`.
    pub check_at: Option<Time>,
    /// Whether it has lost the connection or the last consumer with which it ends. Clients and sends no longer find it.
    pub is_abandoned: bool,
    /// What its arguments and overrides count against storage quotas.
    pub argument_bytes: u64,
    /// Number of its dead letters that are yet to be routed.
    pub waiting_dead_letters: u64,
    /// The running number of the first of those.
    pub first_letter: u64,
    pub blocked: Option<Blocked>,
    /// What its ready messages count against its length limit in bytes.
    pub ready_bytes: u64,
}

/// Since when a queue's first dead letter could not be routed, and when it is tried again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Blocked {
    pub since: Time,
    pub until: Time,
}

impl Declared {
    /// The running numbers of its waiting dead letters.
    pub fn letters(&self) -> Range<u64> {
        self.first_letter..self.first_letter.saturating_add(self.waiting_dead_letters)
    }
}

impl Declared {
    pub fn abandon(&mut self, now: Time) {
        self.exclusive_to = None;
        self.is_abandoned = true;
        self.check_at = Some(now);
    }
}
