//! The replicated state machine: clients, producers, inboxes, queues, topics, users and cluster members. It is
//! deterministic: it has no clock and no async code, and reads nothing but its own checkpoint.
//!
//! Every server applies the same log entries in the same order to its own [`StateMachine`] and reaches the same state.
//! [`StateMachine::apply_entry`] reports what happened as [`Effect`]s, which the broker routes to waiting clients.
//!
//! The **catalog** (clients, queues, leases, producers, topics, cursors, schedules, users, servers and the counters of each log) is kept
//! in memory. The **message state** (runs, spans, annotations, results, timers and idempotency keys)
//! grows with the backlog, so it is read on demand through a
//! [`RecordStore`]; memory holds only what changed since the last checkpoint.
//!
//! An id combines the log index with the ordinal of the creating command within its entry, so ids are never reused.
//!
//! # Modules
//!
//! Each depends only on those below it, and the files within each have no cycle. `tests/source_rules.rs` checks both.
//!
//! | module | responsibility |
//! |---|---|
//! | `machine` | [`StateMachine`], the public interface; no other module names it |
//! | `checkpoint` | flushes, loads, verifies, digests and restores records |
//! | `read` | `Reader` answers queries |
//! | `apply` | one function for each command |
//! | `logs` | `Logs` appends, leases, retries and removes messages, within the budget of one entry |
//! | `catalog` | `Catalog` owns the objects in memory |
//! | `index` | `Index` owns the message state |
//! | `entry` | actors, validation, effects and their hash, errors, the limits on work, and the rules of earlier releases |

mod apply;
mod catalog;
mod checkpoint;
mod entry;
mod index;
mod logs;
mod machine;
mod read;
#[cfg(test)]
mod tests;

pub use apply::batches::required_level;
pub use catalog::accounting::activity::{ClosedIntervals, OpenInterval, SampleKey};
pub use catalog::security::access::TokenUse;
pub use catalog::servers::ServerEntry;
pub use catalog::waiting::PromisedRoom;
pub use checkpoint::digest::DigestProgress;
pub use checkpoint::load::LoadError;
pub use checkpoint::restore::{
    AppliedState, IdRenewal, applied_state_key, decode_applied_state, pause_changes, restored_record,
};
pub use entry::actor::Principal;
pub use entry::context::RequestError;
pub use entry::effect::{BatchOutcome, Effect, Response};
pub use entry::unsupported::Unsupported;
pub use entry::validate::{MalformedCommand, check_command};
pub use entry::work::{Position, Work, WorkBudget, WorkLimits, WorkReport};
pub use index::records::{BadRecord, content_key, last_catalog_key, records_version};
pub use index::store::{MemoryStore, RecordStore, RecordVisitor};
pub use machine::access::CredentialCounts;
pub use machine::monitoring::ActiveBridge;
pub use machine::state::{ApplyError, StateMachine};
pub use read::overdue::Overdue;
pub use read::overview::{CursorSummary, Oldest, Summary};
pub use read::scan::{Scan, ScanStep, ScanStop, UnlockedRead};
pub use read::schedules::ScheduleStop;
pub use read::standstills::{Standstill, StandstillPlace};
pub use read::subscribers::{BlockingRoute, Filling, StandstillDetail};
pub use read::tiers::{TieredPage, TopicStorage};
pub use read::views::{
    ConsumerKind, ConsumerView, Content, DueSchedule, PendingRun, ProducerView, QueueConsumerView, RegistrationView,
    Sweep, Totals,
};
pub use restante_proto::storage::batch::BadEntry;
pub use restante_proto::storage::records::Change;
