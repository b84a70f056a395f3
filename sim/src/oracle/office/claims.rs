//! What clients say that they have. The cluster forgets it for that, or takes it for seen: whoever says so of what he was never given loses
//! it, and hardly ever notices.
//!
//! Whatever is lost or comes twice on the way, it came to a client out of an entry that was applied before the one in which he says that he
//! has it.

use restante_proto::RegistrationId;
use restante_proto::command::Command;

use super::model::Model;
use crate::oracle::{Promise, Violation};

/// The names of those who say whatever they like begin so.
const WILD: &str = "wild";

/// Judges what is about to be carried out.
///
/// # Errors
/// Somebody says that he has what was never there.
pub(super) fn judge(model: &Model, command: &Command<'_>) -> Result<(), Violation> {
    let claim = match command {
        Command::Send { stream, confirmed, .. }
        | Command::Post { stream, confirmed, .. }
        | Command::Confirm { stream, confirmed } => {
            let known = model.streams.iter().find(|known| known.id == *stream);
            known.map(|known| (known.owner, Promise::Honest, "receipts", confirmed.0, known.sends.len()))
        }
        Command::CollectReceipts { stream, up_to } => {
            let known = model.streams.iter().find(|known| known.id == *stream);
            known.map(|known| (known.owner, Promise::Durable, "delivered receipts", *up_to, known.receipts.len()))
        }
        _ => None,
    };
    let Some((owner, promise, what, last, there)) = claim else { return Ok(()) };
    if last <= there as u64 {
        return Ok(());
    }
    let name = model.clients.iter().find(|client| client.id == owner).map_or("somebody", |client| client.name.as_str());
    if name.starts_with(WILD) {
        return Ok(());
    }
    let text = format!("{name} says that it has {what} up to {last}, and there were never more than {there}");
    Err(Violation { promise, text })
}

/// What a reader says that his program has taken out of an inbox. His journal tells whether it has.
#[derive(Debug)]
pub(super) struct Taken {
    pub registration: RegistrationId,
    /// Up to which position.
    pub last: u64,
    /// What is broken if it has not.
    pub promise: Promise,
}

impl Taken {
    /// What he says by that command.
    pub fn said_by(command: &Command<'_>) -> Option<Self> {
        match command {
            Command::Acknowledge { registration, up_to, ranges, .. } => {
                let last = ranges.last().map_or(up_to.0, |(_, to)| to.0);
                Some(Self { registration: *registration, last, promise: Promise::Durable })
            }
            // What he has not seen would come to the next one as a repeat.
            Command::Detach { registration, delivered: Some(delivered), .. } => {
                Some(Self { registration: *registration, last: delivered.0, promise: Promise::Once })
            }
            _ => None,
        }
    }

    /// Whether it was acknowledged before: others may have done that.
    pub fn is_acknowledged(&self, model: &Model) -> bool {
        let client = model.clients.iter().find(|client| client.id == self.registration);
        client.is_none_or(|client| client.floor() >= self.last)
    }
}
