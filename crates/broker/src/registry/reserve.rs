//! A reserve of pending bytes for the commands that release resources.
//!
//! Backpressure must not hold back what relieves it. While sends wait for capacity, these commands are admitted against
//! a small limit of their own. They do not count as pending bytes, so they cannot starve sends either. Once a user has
//! used up its share of the reserve, its commands wait like any other.

use restante_proto::messaging::consumer::ConsumerSource;
use restante_proto::messaging::session::SessionChange;
use restante_proto::request::command::Command;
use restante_proto::request::operation::Admission;

use crate::registry::author::Author;
use crate::registry::commands::EncodedCommand;
use crate::registry::{SessionId, SessionRegistry};

/// Whether a command may overtake the sends of its connection: it belongs to a consumer, whose progress does not depend
/// on them, or it removes messages. An ack-and-send may not, because it has a place in its producer's sequence.
pub(crate) fn may_overtake(command: &Command<'_>) -> bool {
    match command {
        // A session may register a client and store a will.
        Command::Attach(attach) => !matches!(attach.source, ConsumerSource::Session { .. }),
        Command::Ack { .. } | Command::Settle { .. } | Command::Detach { .. } => true,
        Command::UpdateSession { change, .. } => matches!(change, SessionChange::Progress { .. }),
        Command::Operate { operation, .. } => operation.admission() == Admission::Overtakes,
        _ => false,
    }
}

/// Whether a command releases resources, or lets a consumer do so, in any state.
pub(crate) fn is_releasing(command: &Command<'_>) -> bool {
    may_overtake(command)
        || matches!(command, Command::Operate { operation, .. } if operation.admission() == Admission::Reserved)
        || matches!(
            command,
            Command::UpdateSession {
                change: SessionChange::Unsubscribe(_)
                    | SessionChange::ContinueReplay { .. }
                    | SessionChange::Claim { .. }
                    | SessionChange::Close { .. },
                ..
            }
        )
        || matches!(command, Command::Receive { .. } | Command::Confirm { .. } | Command::CollectReceipts { .. })
}

impl SessionRegistry {
    /// Batches a command of session `id` against the reserve. Returns `false` if it must wait for capacity instead.
    pub fn submit_to_reserve(&self, id: SessionId, author: &Author, entry: &EncodedCommand<'_>) -> bool {
        let mut registry = self.lock();
        if !registry.batcher.fits_reserve(author.account()) || registry.session(id).is_none_or(|outbox| outbox.ending) {
            return false;
        }
        let before = registry.batcher.total_bytes();
        registry.submit(id, author, entry, &mut None);
        registry.batcher.move_to_reserve(author.account(), before);
        registry.note_pending(id, 0, entry.0.id_count() as usize);
        drop(registry);
        self.forward.notify_one();
        true
    }
}

#[cfg(test)]
mod tests {
    use restante_proto::wire::frame;
    use restante_proto::{ClusterId, Epoch, Id, Name, Offset, Origin, limits};

    use super::*;
    use crate::config::batch_limits::BatchLimits;

    #[test]
    fn reserve_is_bounded_and_leaves_capacity_to_sends() {
        let origin = Origin { replica_id: 1, boot: 1 };
        let registry = SessionRegistry::new(origin, Name::new("a").unwrap(), 1, usize::MAX, BatchLimits::default());
        let (id, _) = registry.open_session(ClusterId(1), Author::SERVER).unwrap();
        let submit = |command: &Command<'_>| {
            registry.submit_to_reserve(id, Author::SERVER, &(command.clone(), &frame::encode(command)))
        };
        let ranges = vec![(Offset(u64::MAX), Offset(u64::MAX)); 100];
        let ack = Command::Ack {
            registration: Id(7),
            epoch: Epoch(1),
            up_to: Offset(1),
            ranges,
            request_id: None,
            name: None,
        };
        let admitted = (0..limits::PENDING_RESERVE_BYTES).take_while(|_| submit(&ack)).count();
        assert!((1..=limits::PENDING_RESERVE_BYTES / 2000).contains(&admitted), "{admitted}");
        assert_eq!(registry.lock().batcher.bytes(), 0);
        assert!(registry.lock().batcher.fits_reserve(crate::pool::Account::numbered(0, 1)), "another user has a share");
        let last = std::iter::from_fn(|| registry.next_batch(restante_runtime::now())).last().unwrap();
        registry.lock().batcher.applied_up_to(last.header.sequence);
        assert!(submit(&ack));
    }
}
