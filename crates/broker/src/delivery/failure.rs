//! Handles errors in reading messages from the checkpoint, whether from its index or from their contents.

use std::io;
use std::time::Duration;

use restante_proto::queue::LeaseStatus;
use restante_proto::request::query::Query;
use restante_proto::security::permission::Grants;
use restante_proto::{ConsumerId, RegistrationId, limits};
use restante_runtime as runtime;
use restante_runtime::Probe;
use restante_state::{RequestError, StateMachine, content_key};
use restante_storage::StorageError;

use crate::delivery::contents::{MissingRun, stored};
use crate::raft::StateStore;

/// Delay before retrying after [`ReadFailure::Transient`].
pub(crate) const READ_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The list of messages that a query read from.
#[derive(Debug, Clone, Copy)]
pub(crate) enum MessageList<'a> {
    /// The unacked messages of an inbox.
    Backlog(RegistrationId),
    /// The messages that are leased to a queue consumer.
    Leases(ConsumerId),
    /// The messages on disk of the retained topic with this log.
    Topic(restante_proto::Id),
    /// The messages that belong to the answer to a query.
    Answer(&'a Grants, &'a Query),
}

impl MessageList<'_> {
    fn contains(self, state: &StateMachine, MissingRun { run, offset, tag }: MissingRun) -> io::Result<bool> {
        let runs = match self {
            Self::Backlog(registration) => state.backlog(registration, offset, 1, 0)?,
            Self::Topic(log) => state.local_runs(log, restante_proto::Offset(offset.0.saturating_sub(1)), 1, 1)?,
            Self::Leases(consumer) => {
                let status =
                    state.queue_consumer(consumer).map(|view| state.lease_status(view.principal, consumer, tag));
                if status != Some(LeaseStatus::Leased) {
                    return Ok(false);
                }
                state.leased(consumer, tag, 1, usize::MAX)?
            }
            Self::Answer(grants, query) => {
                return match state.answer(grants, query, state.time(), limits::READ_BYTES_MAX) {
                    Ok((_, runs)) => Ok(runs.iter().filter_map(stored).any(|(listed, _)| listed == run)),
                    Err(RequestError::Rejected(_)) => Ok(false),
                    Err(RequestError::Read(error)) => Err(error),
                };
            }
        };
        Ok(runs.first().and_then(stored).is_some_and(|(listed, _)| listed == run))
    }
}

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

    /// Succeeds if a message without contents has left `list` or was copied out of its run, so that the caller can repeat its query. Otherwise
    /// records damage to the checkpoint. `state` must be the locked state of `store`.
    pub fn check_removed(
        store: &StateStore,
        state: &StateMachine,
        list: MessageList<'_>,
        missing: MissingRun,
    ) -> Result<(), Self> {
        if !list.contains(state, missing).map_err(|error| Self::record_query(store, state, &error))? {
            return Ok(());
        }
        // The checkpoint is ahead of the state while a snapshot is being installed.
        if store.is_writing() {
            return Err(Self::Transient);
        }
        let damage = StorageError::damaged(&content_key(missing.run), "the contents of a stored message are missing");
        Err(Self::record(store, &damage.into()))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use restante_proto::request::samples;
    use restante_proto::storage::records::Change;
    use restante_proto::{Id, Offset};
    use restante_storage::testing::FaultDisk;

    use super::*;
    use crate::delivery::contents::ContentLoader;
    use crate::raft::fixtures::{apply, send_to_bob, store_with_inbox};

    /// A store with one message in its checkpoint, and the result of loading it after its contents were lost.
    async fn store_without_contents() -> (Arc<StateStore>, MissingRun) {
        let store = store_with_inbox(&FaultDisk::new(), u64::MAX, u64::MAX).await;
        // It is too large to be stored inline.
        apply(&store, 3, &send_to_bob(1), &[0; 2000]).await;
        store.checkpoint().await.unwrap();
        store.checkpoint.flush(&[Change::Remove { key: content_key(Id::at(3, 0)) }], b"").unwrap();
        let runs = store.state_machine.lock().backlog(Id::at(1, 0), Offset(1), 1, 0).unwrap();
        let loader = Arc::new(ContentLoader::new(store.checkpoint.clone(), 0));
        (store, loader.load(runs).await.unwrap().unwrap_err())
    }

    fn check(store: &StateStore, missing: MissingRun) -> Result<(), ReadFailure> {
        ReadFailure::check_removed(store, &store.state_machine.lock(), MessageList::Backlog(Id::at(1, 0)), missing)
    }

    #[tokio::test]
    async fn missing_contents_of_a_pending_message_are_damage() {
        let (store, missing) = store_without_contents().await;
        assert_eq!(check(&store, missing), Err(ReadFailure::Permanent));
        assert!(store.damage().is_some() && !store.failure.is_fatal());
    }

    #[tokio::test]
    async fn missing_contents_are_no_damage_during_a_write_or_after_a_removal() {
        let (store, missing) = store_without_contents().await;
        assert!(store.start_checkpoint());
        assert_eq!(check(&store, missing), Err(ReadFailure::Transient));
        apply(&store, 4, &samples::deregister(4, "bob", None), b"").await;
        assert_eq!((check(&store, missing), store.damage()), (Ok(()), None));
    }
}
