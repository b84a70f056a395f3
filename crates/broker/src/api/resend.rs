//! Keeps the contents of a large send out of the log if an earlier copy of it has been applied.
//!
//! A client that times out or fails over sends its messages again. On a slow link between servers each copy delays all
//! other commands, which causes further timeouts and further copies.

use restante_proto::SendRejection;
use restante_proto::command::Command;
use restante_runtime as runtime;
use restante_runtime::Probe;

use crate::api::session::Session;
use crate::api::validate::decode_command;
use crate::message::send_count;
use crate::registry::commands::EncodedCommand;

/// A smaller command is not worth a look at the state.
const BYTES_MIN: usize = 64 << 10;

impl Session {
    /// The position of the first of `commands` that [`Self::shorten_resend`] replaces, and its replacement.
    pub(crate) fn first_resend(&self, commands: &[EncodedCommand<'_>]) -> Option<(usize, Command<'static>)> {
        let mut numbered = commands.iter().enumerate();
        numbered.find_map(|(index, (command, encoded))| Some((index, self.shorten_resend(command, encoded)?)))
    }

    /// Returns a command without contents that has the same effect as the `encoded` one, if that is a large resend.
    ///
    /// The replacement still passes through the log, so its confirmation applies and its publish acks keep their order.
    #[inline]
    pub(crate) fn shorten_resend(&self, command: &Command<'_>, encoded: &[u8]) -> Option<Command<'static>> {
        if encoded.len() < BYTES_MIN {
            return None;
        }
        let &(Command::Send { producer, sequence, confirmed, .. }
        | Command::SendWithOptions { producer, sequence, confirmed, .. }
        | Command::SendBatch { producer, sequence, confirmed, .. }) = command
        else {
            return None;
        };
        // A new send must not wait for an entry to be applied.
        let state = self.node.replica.store.state_machine.try_lock()?;
        state.outcome(producer, sequence)?;
        state.is_resend(producer, command, decode_command(encoded).ok()?.1).then(|| {
            runtime::probe(Probe::ResendShortened);
            // The sequences are consumed, so none of them gets this rejection.
            let rejection = SendRejection::PermissionDenied;
            Command::DenySends { producer, sequence, confirmed, count: send_count(command), rejection }
        })
    }
}
