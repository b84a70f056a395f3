//! What a queue has in addition if an AMQP client has declared it.

use restante_proto::queue::{QueueSetting, RetrySetting};
use restante_proto::routing::{AppliedPolicy, ArgumentLayers};
use std::collections::BTreeMap;
use std::ops::Range;

use restante_proto::release::v0_4;
use restante_proto::routing::{Arguments, QueueDeclaration, QueueRules};
use restante_proto::{Id, Time};
use serde::{Deserialize, Serialize};

use crate::catalog::security::co_owners::CoOwners;
use crate::entry::actor::Principal;
use crate::index::letters::Needs;
use crate::index::log::LogId;

/// The declaration of a queue, and the state of its rules.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Declared {
    pub declaration: QueueDeclaration,
    /// The arguments that an operator has set.
    pub overrides: Arguments,
    /// What follows from those two, and from the queue's policy.
    pub rules: QueueRules,
    /// The first owner of its dead-letter route: its creator, or the namespace if an administrator has overridden it in 0.3.
    pub owner: Principal,
    pub declarers: CoOwners,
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
    /// The users who have stated the override of its dead-letter route, if it has one. The route then acts only for them.
    #[serde(default, with = "v0_4")]
    pub editors: CoOwners,
    /// Its routed dead letters that wait for their targets, by the log of the target.
    #[serde(default, with = "v0_4")]
    pub parked: BTreeMap<LogId, Lane>,
    /// The leases since a queue with two priorities last gave an older, normal message its turn.
    #[serde(default, with = "v0_4")]
    pub leases_in_round: u64,
}

/// The dead letters of one queue that wait for one target, in the order of their deaths.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Lane {
    pub letters: u64,
    /// The size of their contents.
    pub bytes: u64,
    /// What the first one needs, so that a check reads no row.
    pub first: Needs,
}

/// Since when a queue's first dead letter could not be routed, and when it is tried again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Blocked {
    pub since: Time,
    pub until: Time,
}

/// The rules that are ordinary settings of a queue.
pub(crate) fn settings_of(rules: &QueueRules) -> [QueueSetting; 2] {
    [
        QueueSetting::TtlMs(rules.message_ttl_ms.map(|millis| millis.max(1))),
        QueueSetting::Retry(RetrySetting::MaxAttempts(rules.delivery_limit.map(|limit| limit.saturating_add(1)))),
    ]
}

impl Declared {
    /// The sources of its arguments, if `policy` applies to it.
    pub fn layers<'a>(&'a self, policy: Option<&'a AppliedPolicy>) -> ArgumentLayers<'a> {
        let has_quorum_defaults = self.rules.has_quorum_defaults;
        ArgumentLayers { declaration: &self.declaration, overrides: &self.overrides, policy, has_quorum_defaults }
    }

    /// The running numbers of its waiting dead letters.
    pub fn letters(&self) -> Range<u64> {
        self.first_letter..self.first_letter.saturating_add(self.waiting_dead_letters)
    }

    /// Number of its dead letters that are yet to be routed, or are parked.
    pub fn held_letters(&self) -> u64 {
        self.parked.values().fold(self.waiting_dead_letters, |sum, lane| sum.saturating_add(lane.letters))
    }

    pub fn holds_letters(&self) -> bool {
        self.waiting_dead_letters > 0 || !self.parked.is_empty()
    }

    pub fn abandon(&mut self, now: Time) {
        self.exclusive_to = None;
        self.is_abandoned = true;
        self.check_at = Some(now);
    }
}
