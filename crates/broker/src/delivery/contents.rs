//! Loads message contents from memory or the checkpoint.

use std::io;

use bytes::Bytes;
use restante_proto::client::Delivery;
use restante_runtime as runtime;
use restante_runtime::Probe;
use restante_state::{Content, PendingMessage, content_key, content_of};
use restante_storage::Checkpoint;

use crate::raft::StateStore;

/// Reads the contents of messages from memory or the checkpoint. An element is `None` if its message was removed
/// meanwhile.
pub(crate) fn read_contents(checkpoint: &Checkpoint, pending: &[PendingMessage]) -> io::Result<Vec<Option<Bytes>>> {
    let keys = pending.iter().filter_map(|message| match &message.content {
        Content::Memory(_) => None,
        Content::Stored(id) => Some(content_key(*id)),
    });
    let mut values = checkpoint.get_all(&keys.collect::<Vec<_>>())?.into_iter();
    let content = |message: &PendingMessage| match &message.content {
        // Copy the payload: a slice would keep its whole log entry in memory while a slow client reads.
        Content::Memory(bytes) => Ok(Some(Bytes::copy_from_slice(bytes))),
        Content::Stored(_) => values.next().flatten().map(|value| content_of(&value)).transpose(),
    };
    let contents: Result<Vec<_>, _> = pending.iter().map(content).collect();
    contents.map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

/// Loads the contents of messages, omitting those removed meanwhile. Returns `None` on a read error.
pub(crate) async fn load_contents(store: &StateStore, pending: Vec<PendingMessage>) -> Option<Vec<(Delivery, Bytes)>> {
    let stored = pending.iter().any(|message| matches!(message.content, Content::Stored(_)));
    let checkpoint = store.checkpoint.clone();
    let read = move || {
        let contents = read_contents(&checkpoint, &pending)?;
        let found =
            pending.into_iter().zip(contents).filter_map(|(message, content)| Some((message.delivery, content?)));
        io::Result::Ok(found.collect::<Vec<_>>())
    };
    let found = if stored { runtime::blocking(read).await } else { read() };
    found.inspect_err(|error| report_read_error(store, error)).ok()
}

/// Records an error of [`read_contents`], so that the server stops or quarantines its data.
pub(crate) fn report_read_error(store: &StateStore, error: &io::Error) {
    runtime::probe(Probe::PayloadReadFailed);
    tracing::error!(%error, "cannot read payloads from the checkpoint");
    store.failure.record(error);
}
