//! Debug logging that traces one message across servers, enabled by `--log restante=debug`.
//!
//! A send is identified as `PRODUCER.SEQUENCE` by the server that receives it, the leader that proposes it and the
//! server that delivers it.

use std::fmt;

use restante_proto::batch::Batch;
use restante_proto::command::Command;
use restante_proto::{ProducerId, RegistrationId, Sequence, frame};
use restante_state::{PendingMessage, check_command};

/// Identifies a send in log output.
pub(crate) struct SendId(pub ProducerId, pub Sequence);

impl fmt::Display for SendId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.0, self.1)
    }
}

/// Whether tracing is enabled. It decodes every send again, so it is skipped otherwise.
fn is_enabled() -> bool {
    tracing::enabled!(tracing::Level::DEBUG)
}

/// Logs a send received from a native client.
pub(crate) fn received(command: &Command<'_>) {
    if let Command::Send { producer, sequence, .. } | Command::SendWithOptions { producer, sequence, .. } = command
        && is_enabled()
    {
        tracing::debug!(send = %SendId(*producer, *sequence), "received from a client");
    }
}

/// Logs the sends in a proposed entry.
pub(crate) fn proposed(batches: &[Batch]) {
    if !is_enabled() {
        return;
    }
    for batch in batches {
        let mut frames = batch.frames.clone();
        while let Ok(Some(split)) = frame::split_bytes(&mut frames) {
            if let Ok((
                Command::Send { producer, sequence, .. } | Command::SendWithOptions { producer, sequence, .. },
                _,
            )) = check_command(split.kind, &split.payload)
            {
                let origin = batch.header.origin.replica_id;
                tracing::debug!(send = %SendId(producer, sequence), origin, "proposed");
            }
        }
    }
}

/// Logs messages delivered to a consumer.
pub(crate) fn delivered(registration: RegistrationId, messages: &[PendingMessage]) {
    if !is_enabled() {
        return;
    }
    for PendingMessage { delivery, .. } in messages {
        let (send, offset) = (SendId(delivery.producer, delivery.sequence), delivery.offset);
        tracing::debug!(%send, %registration, %offset, from = %delivery.from, "delivered to the consumer");
    }
}
