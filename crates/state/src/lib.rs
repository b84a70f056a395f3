//! The replicated state machine: clients, producers, inboxes, topics and cluster members. It is pure: no I/O, no async
//! code and no clock.
//!
//! Every server applies the same log entries in the same order to its own [`StateMachine`] and reaches the same state.
//! [`StateMachine::apply_entry`] reports what happened as [`Effect`]s, which the broker routes to waiting clients.
//!
//! An id combines the log index with the ordinal of the creating command within its entry, so ids are never reused.

mod apply;
mod capacity;
mod checkpoint;
mod deadline;
mod delayed;
mod effect;
mod expiry;
mod fanout;
mod inbox;
mod load;
mod messages;
mod presence;
mod producers;
mod query;
mod receipts;
mod records;
mod registry;
mod requests;
mod restore;
mod retention;
mod revisions;
mod serialize;
mod servers;
mod slots;
mod subscriptions;
#[cfg(test)]
mod tests;
mod topics;
mod validate;

pub use checkpoint::Change;
pub use effect::{BatchOutcome, Effect, Response};
pub use load::LoadError;
pub use query::{ConsumerKind, ConsumerView, Content, PendingMessage, ProducerView, RegistrationView, Totals};
pub use records::{BadRecord, RECORDS_VERSION, content_key, content_of};
pub use restore::{AppliedState, IdRenewal, applied_state_key, decode_applied_state, restored_record};
pub use serialize::DigestProgress;
pub use servers::ServerEntry;
pub use validate::{MalformedCommand, check_command};

use std::collections::{BTreeMap, BTreeSet};

pub use restante_proto::batch::BadEntry;
use restante_proto::{IdBase, MessageId, Offset, Quotas, RegistrationId, Time, Timestamp};

/// The replicated state. See the [crate documentation](crate).
#[derive(Debug, Default)]
pub struct StateMachine {
    applied: u64,
    id_base: IdBase,
    /// The three parts of the last stamp. See [`Self::stamp`].
    time: Time,
    utc: Timestamp,
    utc_error_ms: u64,
    quotas: Quotas,
    /// Total number of malformed commands skipped.
    malformed: u64,
    /// Duplicate sends seen since this instance was created or loaded. A metric; not replicated.
    duplicates: u64,
    servers: servers::Servers,
    registry: registry::Registry,
    producers: producers::Producers,
    messages: messages::Messages,
    topics: topics::Topics,
    /// Pending messages whose sender requested a delivery receipt.
    tracked: BTreeMap<MessageId, receipts::Tracked>,
    /// Messages with a TTL, by expiry time.
    expiring: BTreeMap<(deadline::Deadline, MessageId), expiry::Expiring>,
    /// Delayed messages, by due time.
    scheduled: BTreeMap<(deadline::Deadline, MessageId), delayed::Scheduled>,
    /// Retained messages with a time limit, as `(deadline, inbox, offset)`.
    retention_timers: BTreeSet<(Time, RegistrationId, u64)>,
    /// Number of pending messages across all inboxes.
    backlog: u64,
    backlog_bytes: u64,
    changes: checkpoint::Changes,
    /// Total fan-out of the current entry, excluding plain sends.
    entry_fanout: usize,
    /// Clients and filter prefixes examined to resolve the current entry's recipients.
    entry_lookups: usize,
    /// Delivery receipts resent in the current entry.
    entry_receipts_resent: usize,
    // The remaining fields are scratch buffers, reused across commands to avoid allocations.
    ack_gaps: Vec<u64>,
    /// Released copies of messages that have a receipt or a TTL, awaiting `settle_receipts`.
    released: Vec<messages::Released>,
    /// Just-acked messages that their inbox retains.
    acked: Vec<(Offset, u32)>,
    /// The recipients of the message being fanned out.
    recipients: Vec<(RegistrationId, u32)>,
}

impl StateMachine {
    /// Creates the state before the first entry, with default quotas.
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets the base of registration and producer ids. Does nothing once an entry has been applied: from then on the
    /// base is part of the checkpoint, and only an [`IdRenewal`] changes it.
    pub fn init_id_base(&mut self, id_base: IdBase) {
        if self.applied == 0 {
            self.id_base = id_base;
        }
    }

    /// The base of registration and producer ids.
    pub fn id_base(&self) -> IdBase {
        self.id_base
    }
}
