//! Debug logging that traces one message across servers, enabled by `--log restante=debug`.
//!
//! A send is identified as `PRODUCER.SEQUENCE` by the server that receives it, the leader that proposes it and the
//! server that delivers it.

use std::fmt;

use restante_proto::request::command::Command;
use restante_proto::storage::batch::Batch;
use restante_proto::wire::frame;
use restante_proto::{Id, ProducerId, Sequence};
use restante_state::{PendingRun, check_command};

use crate::message::send_count;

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

/// The sends that `command` consists of, if any.
fn sends_of(command: &Command<'_>) -> impl Iterator<Item = SendId> {
    let count = u64::from(send_count(command));
    command.first_send().into_iter().flat_map(move |(producer, first)| {
        (0..count).map(move |index| SendId(producer, Sequence(first.0.saturating_add(index))))
    })
}

/// Logs the sends received from a client.
pub(crate) fn received(command: &Command<'_>) {
    if is_enabled() {
        sends_of(command).for_each(|send| tracing::debug!(%send, "received from a client"));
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
            if let Ok((command, _)) = check_command(split.kind, &split.payload) {
                let origin = batch.header.origin.replica_id;
                sends_of(&command).for_each(|send| tracing::debug!(%send, origin, "proposed"));
            }
        }
    }
}

/// Logs messages delivered to a consumer. `to` is the id of the inbox or of the queue consumer.
pub(crate) fn delivered(to: Id, runs: &[PendingRun]) {
    if !is_enabled() {
        return;
    }
    for delivery in runs.iter().flat_map(|run| run.deliveries.iter()) {
        let send = SendId(delivery.producer, delivery.sequence);
        let offset = delivery.offset;
        tracing::debug!(%send, %to, %offset, from = %delivery.from, "delivered to the consumer");
    }
}
