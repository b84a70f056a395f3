//! The replicated state machine: clients, producers, inboxes, queues, topics, users and cluster members. It is
//! deterministic: it has no clock and no async code, and reads nothing but its own checkpoint.
//!
//! Every server applies the same log entries in the same order to its own [`StateMachine`] and reaches the same state.
//! [`StateMachine::apply_entry`] reports what happened as [`Effect`]s, which the broker routes to waiting clients.
//!
//! The **catalog** (clients, queues, leases, producers, topics, cursors, users, servers and the counters of each log) is kept
//! in memory. The **message state** (runs, spans, annotations, timers and idempotency keys)
//! grows with the backlog, so it is read on demand through a
//! [`RecordStore`]; memory holds only what changed since the last checkpoint.
//!
//! An id combines the log index with the ordinal of the creating command within its entry, so ids are never reused.

mod access;
mod ack_and_send;
mod activity;
mod actor;
mod annotations;
mod answers;
mod apply;
mod attach;
mod attachment;
mod capacity;
mod checkpoint;
mod deadline;
mod delayed;
mod effect;
mod expiry;
mod fanout;
mod features;
mod inbox;
mod last_values;
mod load;
mod log;
mod messages;
mod meter;
mod operations;
mod overview;
mod presence;
mod producers;
mod query;
mod queue;
mod receipts;
mod records;
mod registry;
mod release;
mod remembered;
mod requests;
mod restore;
mod retention;
mod retries;
mod review;
mod run_store;
mod runs;
mod send;
mod serialize;
mod servers;
mod sessions;
mod store;
mod subscriptions;
mod table;
#[cfg(test)]
mod tests;
mod timers;
mod topic_logs;
mod topics;
mod usage;
mod validate;
mod verify;

use std::collections::{BTreeMap, BTreeSet};

pub use access::TokenUse;
pub use activity::{ClosedIntervals, OpenInterval, SampleKey};
pub use actor::Principal;
pub use answers::QueueConsumerView;
pub use apply::{ApplyError, RequestError, required_level};
pub use checkpoint::Change;
pub use effect::{BatchOutcome, Effect, Response};
pub use features::Unsupported;
pub use load::LoadError;
pub use overview::{CursorSummary, Oldest, Summary};
pub use query::{ConsumerKind, ConsumerView, Content, PendingRun, ProducerView, RegistrationView, Sweep, Totals};
pub use records::{BadRecord, RECORDS_VERSION, content_key, last_catalog_key};
pub use restore::{AppliedState, IdRenewal, applied_state_key, decode_applied_state, restored_record};
pub use serialize::DigestProgress;
pub use servers::ServerEntry;
pub use store::{MemoryStore, RecordStore, RecordVisitor};
pub use validate::{MalformedCommand, check_command};

pub use restante_proto::batch::BadEntry;
use restante_proto::{FeatureLevel, IdBase, Origin, Quotas, Time, Timestamp};

/// The replicated state. See the [crate documentation](crate).
#[derive(Debug, Default)]
pub struct StateMachine {
    applied: u64,
    id_base: IdBase,
    feature_level: FeatureLevel,
    /// The three parts of the last stamp. See [`Self::stamp`].
    time: Time,
    utc: Timestamp,
    utc_error_ms: u64,
    quotas: Quotas,
    /// A batch that was formed before this time may repeat a request whose result is forgotten.
    stale_before: Time,
    /// Total number of malformed commands skipped.
    malformed: u64,
    /// Duplicate sends seen since this instance was created or loaded. A metric; not replicated.
    duplicates: u64,
    /// See [`Self::acked_through`]. A metric; not replicated.
    acked_through: BTreeMap<Origin, u64>,
    /// Not replicated.
    activity: activity::Activity,
    /// See [`Self::has_failed`].
    failed: bool,
    store: store::SharedStore,
    servers: servers::Servers,
    access: access::Access,
    registry: registry::Registry,
    producers: producers::Producers,
    messages: messages::Messages,
    topics: topics::Topics,
    consumers: queue::consumers::Consumers,
    cursors: topic_logs::Cursors,
    sessions: sessions::Sessions,
    last_values: last_values::LastValues,
    changes: checkpoint::Changes,
    entry: apply::EntryWork,
    /// The logs to review at the end of the current entry.
    to_review: BTreeSet<log::LogId>,
    /// Receipts that the current command has yet to issue.
    due_receipts: Vec<receipts::DueReceipt>,
}

impl StateMachine {
    /// Creates the state before the first entry, with default quotas and no checkpoint to read from. It must not
    /// be told that changes are durable: for that, [`Self::load`] it from an empty store.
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
