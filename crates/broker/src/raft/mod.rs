//! Consensus: implements openraft's traits over the WAL, the checkpoint, the state machine and the peer protocol.
//!
//! Raft node ids are replica ids, entries are opaque batches, and the checkpoint doubles as the Raft snapshot.

mod addresses;
mod async_runtime;
mod checkpoint;
mod clock;
mod dialer;
mod divergence;
mod failure;
#[cfg(test)]
pub(crate) mod fixtures;
mod fork;
pub(crate) mod format;
mod identity;
mod lineage;
pub mod link;
mod log_store;
mod messages;
mod network;
mod records;
mod serve;
mod signals;
mod state_machine;
mod summary;
mod timeout;
mod types;

use std::sync::Arc;
use std::time::Duration;

pub use addresses::AddressBook;
pub use async_runtime::RaftWatchReceiver;
pub use clock::{ClockReading, LocalClock};
pub use dialer::{DialError, Dialer, PooledLink, Standby};
pub use divergence::{Comparison, Finding, Location};
pub use failure::{FailureCause, StorageFailure};
pub use fork::{Fork, HistoryGuard, LocalLog, RaftLog};
pub use format::{Encodable, Encoded};
pub use identity::LocalServer;
pub use lineage::Lineage;
pub use log_store::LogStore;
pub use network::NetworkFactory;
pub use serve::{AdmissionChecks, SnapshotGate, end_lease, serve_raft, serve_snapshot};
pub use signals::{LeaderSignals, PeerSignals, Signals};
pub use state_machine::{ApplyListener, CheckpointMeta, SnapshotData, StateMachineHandle, StateStore, load};
pub use summary::{EntryContent, EntrySummary, MessageSummary, summarize};
pub use timeout::{SYNCS_PER_COMMIT, timeout_with_allowance};
pub use types::*;

/// Builds openraft's configuration.
///
/// # Errors
/// Returns a description of the problem if the timeouts are inconsistent.
pub fn config(election_timeout: (Duration, Duration)) -> Result<Arc<openraft::Config>, String> {
    let config = openraft::Config {
        cluster_name: "restante".to_owned(),
        // The controller triggers heartbeats and elections, so openraft uses this interval only as the timeout
        // of a heartbeat.
        enable_tick: false,
        enable_elect: false,
        heartbeat_interval: election_timeout.0.as_millis() as u64 / 2,
        election_timeout_min: election_timeout.0.as_millis() as u64,
        election_timeout_max: election_timeout.1.as_millis() as u64,
        // The maintenance loop triggers snapshots and purges, because it counts bytes and openraft counts entries.
        snapshot_policy: openraft::SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        // An entry is already a batch of up to 4 MiB, and three fit in a frame.
        max_payload_entries: 3,
        max_append_entries: Some(64),
        enable_pre_vote: Some(true),
        // A leader replicates entries before its own write completes, so after a power loss it may lack entries of its
        // own term that followers have. Resuming that term would reuse their log ids.
        enable_leader_restore: Some(false),
        // A disk rolled back to an older state lacks entries it once acked. Without this option the leader would still
        // count it as having them and retry later entries in a tight loop. Once caught up, that server learns from the
        // address announcer if the log has batches from a later boot of it.
        allow_log_reversion: Some(true),
        ..openraft::Config::default()
    };
    config.validate().map(Arc::new).map_err(|e| e.to_string())
}
