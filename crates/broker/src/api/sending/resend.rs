//! Shortens [large resends](crate::replication::resends) before they are forwarded.

use restante_proto::request::command::Command;

use crate::api::session::RequestSession;
use crate::registry::commands::EncodedCommand;
use crate::replication::resends::{LARGE_BYTES, shorten};

impl RequestSession {
    /// The position of the first of `commands` that [`Self::shorten_resend`] replaces, and its replacement.
    pub(crate) fn first_resend(&self, commands: &[EncodedCommand<'_>]) -> Option<(usize, Command<'static>)> {
        let mut numbered = commands.iter().enumerate();
        numbered.find_map(|(index, (command, encoded))| Some((index, self.shorten_resend(command, encoded)?)))
    }

    /// Returns a command without contents that has the same effect as the `encoded` one, if that is a large resend.
    #[inline]
    pub(crate) fn shorten_resend(&self, command: &Command<'_>, encoded: &[u8]) -> Option<Command<'static>> {
        if encoded.len() < LARGE_BYTES {
            return None;
        }
        // A new send must not wait for an entry to be applied.
        shorten(&*self.node.replica.store.state_machine.try_lock()?, command, encoded)
    }
}
