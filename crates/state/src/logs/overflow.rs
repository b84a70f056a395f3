//! Dead-letters the messages that exceed the length limit of a declared queue.

use std::io;

use restante_proto::routing::DeathReason;

use super::work::Logs;
use crate::index::reason::ReleaseReason;

impl Logs<'_> {
    /// Removes the message at `offset`, which is not leased, because of its queue's length limit.
    pub(super) fn drop_for_length(&mut self, key: u32, offset: u64) -> io::Result<()> {
        let message = self.unready(key, self.message_at(key, offset)?)?;
        self.hold_letters(key, &message, DeathReason::MaxLength)?;
        self.remove_first(key, offset, offset, Some(ReleaseReason::Dropped)).map(drop)
    }

    /// Dead-letters the message that was just appended after [`Verdict::DeadLetter`](crate::catalog::router::Verdict::DeadLetter).
    pub(super) fn refuse_last(&mut self, key: u32) -> io::Result<()> {
        self.drop_for_length(key, self.catalog.destinations.get(key).inbox.end())
    }
}
