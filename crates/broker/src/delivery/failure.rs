//! Handles errors in reading messages from the checkpoint, whether from its index or from their contents.

use std::io;
use std::time::Duration;

use restante_runtime as runtime;
use restante_runtime::Probe;
use restante_state::StateMachine;

use crate::raft::StateStore;

/// Delay before retrying after [`ReadFailure::Transient`].
pub(crate) const READ_RETRY_DELAY: Duration = Duration::from_millis(100);

/// What a failed read means for its caller.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReadFailure {
    /// The checkpoint is being reopened or replaced. Retry.
    Transient,
    /// The server is about to stop or to quarantine its data, and will redirect its clients.
    Permanent,
}

impl ReadFailure {
    /// Records an error in reading the checkpoint, so that the server stops or quarantines its data.
    pub fn record(store: &StateStore, error: &io::Error) -> Self {
        runtime::probe(Probe::PayloadReadFailed);
        tracing::warn!(%error, "cannot read messages from the checkpoint");
        store.record_read_error(error);
        if store.failure.is_fatal() || store.damage().is_some() { Self::Permanent } else { Self::Transient }
    }

    /// Like [`Self::record`], for the error of a query of `state`.
    pub fn record_query(store: &StateStore, state: &StateMachine, error: &io::Error) -> Self {
        // A failed state machine rejects every query. The apply task has recorded the cause.
        if state.has_failed() { Self::Permanent } else { Self::record(store, error) }
    }
}
