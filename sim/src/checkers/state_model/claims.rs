//! Checks what clients claim to have received. The cluster discards data on such a claim, so a false one causes a loss
//! that the client rarely notices.
//!
//! Anything that a client has received must come from an entry applied before the entry that carries its claim.

use restante_proto::RegistrationId;
use restante_proto::command::Command;
use restante_proto::internal::ANONYMOUS;

use super::model::Model;
use crate::checkers::{Guarantee, Violation};

/// Prefix of the fuzzer's client names, whose claims are arbitrary.
const FUZZER_PREFIX: &str = "fuzz";

/// Checks a command before it is applied to the model.
///
/// # Errors
/// Fails if a client confirms more publish acks or delivery receipts than were issued.
pub(super) fn verify(model: &Model, command: &Command<'_>) -> Result<(), Violation> {
    let claim = match command {
        Command::Send { producer, confirmed, .. }
        | Command::SendBatch { producer, confirmed, .. }
        | Command::SendWithOptions { producer, confirmed, .. }
        | Command::Confirm { producer, confirmed } => {
            let known = model.producers.iter().find(|known| known.id == *producer);
            known.map(|known| (known.owner, Guarantee::Honest, "acks", confirmed.0, known.sends.len()))
        }
        Command::CollectReceipts { producer, up_to } => {
            let known = model.producers.iter().find(|known| known.id == *producer);
            known.map(|known| (known.owner, Guarantee::Durable, "delivery receipts", *up_to, known.receipts.len()))
        }
        _ => None,
    };
    let Some((owner, guarantee, what, last, issued)) = claim else { return Ok(()) };
    if last <= issued as u64 {
        return Ok(());
    }
    let name = model.owner(owner).map_or("unknown", |client| client.name.as_str());
    // The fuzzer also sends anonymously.
    if name.starts_with(FUZZER_PREFIX) || name == ANONYMOUS {
        return Ok(());
    }
    let text = format!("{name} confirms {what} up to {last}, but only {issued} were issued");
    Err(Violation { guarantee, text })
}

/// A consumer's claim that the application has taken messages from an inbox. It is verified against the journal.
#[derive(Debug)]
pub(super) struct Claim {
    pub registration: RegistrationId,
    /// The highest offset claimed.
    pub last: u64,
    /// The guarantee that a false claim violates.
    pub guarantee: Guarantee,
}

impl Claim {
    /// Returns the claim that `command` makes, if any.
    pub fn from_command(command: &Command<'_>) -> Option<Self> {
        match command {
            Command::Ack { registration, up_to, ranges, name: None, .. } => {
                let last = ranges.last().map_or(up_to.0, |(_, to)| to.0);
                Some(Self { registration: *registration, last, guarantee: Guarantee::Durable })
            }
            // Overstating `delivered` would flag unseen messages as redelivered for the next consumer.
            Command::Detach { consumer: registration, delivered: Some(delivered), .. } => {
                Some(Self { registration: *registration, last: *delivered, guarantee: Guarantee::Deduplicated })
            }
            _ => None,
        }
    }

    /// Whether the claimed offsets were already acked, possibly by another consumer.
    pub fn is_acked(&self, model: &Model) -> bool {
        let client = model.clients.iter().find(|client| client.id == self.registration);
        client.is_none_or(|client| client.ack_floor() >= self.last)
    }
}
