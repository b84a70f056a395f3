//! Keeps the contents of a large send out of the log if an earlier copy of it has been applied.
//!
//! A client that times out or fails over sends its messages again. On a slow link between servers each copy delays all
//! other commands, which causes further timeouts and further copies. To *shorten* a resend is to replace it with a
//! command that has no payload. The client's server does so if it has applied the first copy. Otherwise the leader does,
//! after it has waited for a first copy that is still being replicated.

use bytes::BytesMut;
use restante_proto::request::command;
use restante_proto::request::command::Command;
use restante_proto::storage::batch::Batch;
use restante_proto::wire::frame::{self, Frame};
use restante_proto::{Origin, ProducerId, SendRejection, Sequence};
use restante_runtime as runtime;
use restante_runtime::Probe;
use restante_state::{StateMachine, check_command};

use crate::message::send_count;

/// Only commands of at least this many bytes are checked for being resends, because the check locks the state machine.
pub(crate) const LARGE_BYTES: usize = 64 << 10;

/// Returns a command without contents that has the same effect as the `encoded` one, if that is a resend.
///
/// The replacement still passes through the log, so its confirmation applies and its publish acks keep their order.
pub(crate) fn shorten(state: &StateMachine, command: &Command<'_>, encoded: &[u8]) -> Option<Command<'static>> {
    let &(Command::Send { producer, sequence, confirmed, .. }
    | Command::SendWithOptions { producer, sequence, confirmed, .. }
    | Command::SendBatch { producer, sequence, confirmed, .. }) = command
    else {
        return None;
    };
    state.outcome(producer, sequence)?;
    state.is_resend(producer, command, check_command(command::KIND, encoded).ok()?.1).then(|| {
        runtime::probe(Probe::ResendShortened);
        // The sequences are consumed, so none of them gets this rejection.
        let rejection = SendRejection::PermissionDenied;
        Command::DenySends { producer, sequence, confirmed, count: send_count(command), rejection }
    })
}

/// A large send on its way into the log.
#[derive(Debug, Clone, Copy)]
pub(super) struct LargeSend {
    first: (ProducerId, Sequence),
    batch: (Origin, u64),
}

impl LargeSend {
    /// Lists those of `batch`.
    pub fn all_in(batch: &Batch) -> Vec<Self> {
        if batch.frames.len() < LARGE_BYTES {
            return Vec::new();
        }
        let id = (batch.header.origin, batch.header.sequence);
        frames(batch)
            .filter_map(|frame| Some(Self { first: large_command(&frame)?.first_send()?, batch: id }))
            .collect()
    }

    /// Whether a client has sent this as a copy of `other`. A batch that its server repeats is dropped as a whole.
    pub fn repeats(&self, other: &Self) -> bool {
        self.first == other.first && self.batch != other.batch
    }

    /// Whether an earlier copy may have been applied.
    pub fn has_outcome(&self, state: &StateMachine) -> bool {
        state.outcome(self.first.0, self.first.1).is_some()
    }
}

/// Replaces the large resends in `batch`, which is well-formed.
pub(super) fn shorten_batch(state: &StateMachine, batch: &mut Batch) {
    let mut shortened = BytesMut::new();
    for frame in frames(batch) {
        // The batch header counts the message ids that its commands take. An ack-and-send with several results takes
        // more ids than its replacement would, so it is left as it is.
        let command = large_command(&frame).filter(|command| command.id_count() == send_count(command));
        match command.and_then(|command| shorten(state, &command, &frame.payload)) {
            Some(short) => frame::put(&mut shortened, frame.kind, &short, &[]),
            None => frame::put(&mut shortened, frame.kind, &(), &frame.payload),
        }
    }
    batch.header.bytes = shortened.len() as u32;
    batch.frames = shortened.freeze();
}

fn frames(batch: &Batch) -> impl Iterator<Item = Frame> + use<> {
    let mut rest = batch.frames.clone();
    std::iter::from_fn(move || frame::split_bytes(&mut rest).ok()?)
}

fn large_command(frame: &Frame) -> Option<Command<'_>> {
    (frame.payload.len() >= LARGE_BYTES).then(|| Some(check_command(frame.kind, &frame.payload).ok()?.0))?
}
