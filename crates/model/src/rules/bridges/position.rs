//! The position of a destination end. Only the producer that holds it stores messages, and each of those advances it by one.

use restante_proto::bridge::Advance;
use restante_proto::messaging::sharing::Target;
use restante_proto::{ProducerId, SendOutcome, SendRejection};

use crate::state::ensure;
use crate::{Destination, DestinationEnd, Model};

impl Model {
    fn end_of_producer(&self, producer: ProducerId) -> Option<&Destination> {
        Some(&self.destinations[&self.producers.get(&producer)?.sender]).filter(|it| it.bridge.is_some())
    }

    fn destination_end_of(&mut self, producer: ProducerId) -> Option<&mut DestinationEnd> {
        let id = self.end_of_producer(producer)?.id;
        self.destinations[&id].destination_end_mut()
    }

    /// Whether a producer sends for the end of a bridge without holding its position. A source end has none.
    pub fn lacks_position(&self, producer: ProducerId) -> bool {
        self.end_of_producer(producer)
            .is_some_and(|end| end.destination_end().and_then(|it| it.holder) != Some(producer))
    }

    pub(in crate::rules) fn advance_position(
        &mut self,
        producer: ProducerId,
        advance: &Advance,
    ) -> Result<SendOutcome, SendRejection> {
        let end = self.destination_end_of(producer).ok_or(SendRejection::PositionMismatch)?;
        ensure(end.position.map(|it| it.bookmark) == advance.from, SendRejection::PositionMismatch)?;
        end.position = Some(advance.to);
        end.holder = Some(producer);
        Ok(SendOutcome::Reached { inboxes: 0, full: 0 })
    }

    /// A producer loses the position with any rejection, so that no later message passes the rejected one.
    pub(in crate::rules) fn release_position(&mut self, producer: ProducerId) {
        self.destination_end_of(producer).into_iter().for_each(|end| _ = end.holder.take_if(|it| *it == producer));
    }

    /// Counts a message that was not rejected.
    pub(in crate::rules) fn count_in_position(&mut self, producer: ProducerId, outcome: SendOutcome) {
        let Some(DestinationEnd { position: Some(position), status, .. }) = self.destination_end_of(producer) else {
            return;
        };
        position.bookmark.after.0 = position.bookmark.after.0.saturating_add(1);
        status.accepted += 1;
        if let SendOutcome::Reached { full, .. } | SendOutcome::Retained { full, .. } = outcome {
            status.skipped += u64::from(full);
        }
        status.unroutable += u64::from(outcome == SendOutcome::Reached { inboxes: 0, full: 0 });
    }

    /// A bridge waits while a queue is full, so it is told if a message of `cost` bytes can never fit.
    pub(in crate::rules) fn rejection_for_bridge(
        &self,
        producer: ProducerId,
        (to, cost): (&Target<'_>, u64),
        rejection: SendRejection,
    ) -> SendRejection {
        match (self.end_of_producer(producer), to, rejection) {
            (Some(end), Target::Queue(name), SendRejection::QueueFull)
                if self.queue(end.namespace, name).is_ok_and(|queue| cost > self.limit(queue.id).bytes) =>
            {
                SendRejection::LargerThanQueue
            }
            _ => rejection,
        }
    }
}
