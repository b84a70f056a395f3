//! The priorities and length limits of declared queues.

use restante_proto::routing::arguments::LengthOverflow;
use restante_proto::routing::headers::{Envelope, head};
use restante_proto::routing::{DeathReason, QueueRules};
use restante_proto::{Id, Offset};

use crate::state::Rest;
use crate::{Destination, Message, Model, Removal, Stored, Work};

/// What a queue does with a message from an exchange or an AMQP connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Admission {
    Accept,
    /// It is at its length limit.
    Refuse,
    /// It is at its length limit, and passes the message on to its dead-letter exchange.
    DeadLetter,
    /// It is at its quota.
    Full,
}

pub(in crate::rules) fn payload_bytes(message: &Message) -> u64 {
    message.content.len().saturating_sub(head(&message.content).len()) as u64
}

fn exceeds(rules: &QueueRules, messages: u64, bytes: u64) -> bool {
    messages > rules.max_length.unwrap_or(u64::MAX) || bytes > rules.max_length_bytes.unwrap_or(u64::MAX)
}

impl Destination {
    /// Gives an arriving copy its rank and its size, by the current rules.
    pub(in crate::rules) fn classify(&self, stored: &mut Stored) {
        let rules = self.queue.amqp.as_ref().map(|declared| &declared.rules);
        stored.rank =
            rules.and_then(|it| it.max_priority).map(|max| Envelope::of(&stored.message.content).priority.min(max));
        stored.is_high = self.has_two_priorities()
            && Envelope::of(&stored.message.content).priority >= restante_proto::limits::HIGH_PRIORITY_MIN;
        stored.length_bytes = rules.and_then(|it| it.max_length_bytes).map_or(0, |_| payload_bytes(&stored.message));
    }

    /// The number and the size of its ready messages.
    fn length(&self) -> (u64, u64) {
        let ready = self.ready();
        (ready.len() as u64, ready.iter().map(|offset| self.messages[offset].length_bytes).sum())
    }
}

impl Model {
    /// A queue refuses messages that would exceed its length limits even after its consumers have taken what they can. Each
    /// message that they take counts with the average size.
    pub(in crate::rules) fn refuses(&self, id: Id, messages: u64, bytes: u64) -> bool {
        let of = &self.destinations[&id];
        let Some(declared) = of.queue.amqp.as_ref().filter(|it| it.rules.overflow != LengthOverflow::DropHead) else {
            return false;
        };
        let credit: usize = self.in_turn(id).iter().map(|consumer| self.consumers[consumer].credit()).sum();
        let taken = self.leases_allowed(of).min(credit as u64);
        let (ready, ready_bytes) = of.length();
        let bytes_left = (ready_bytes * ready.saturating_sub(taken)).checked_div(ready).unwrap_or(0);
        ready + messages > taken && exceeds(&declared.rules, ready + messages - taken, bytes_left + bytes)
    }

    /// A refused message needs room only if it becomes a dead letter.
    pub(in crate::rules) fn admission(&self, id: Id, payload_bytes: u64, is_at_quota: bool) -> Admission {
        let with_room = |admission| if is_at_quota { Admission::Full } else { admission };
        match self.destinations[&id].queue.amqp.as_ref().map(|declared| &declared.rules) {
            _ if !self.refuses(id, 1, payload_bytes) => with_room(Admission::Accept),
            Some(QueueRules { overflow: LengthOverflow::RejectPublishDlx, dead_letter_exchange: Some(_), .. }) => {
                with_room(Admission::DeadLetter)
            }
            _ => Admission::Refuse,
        }
    }

    /// Dead-letters the message that was just appended after [`Admission::DeadLetter`].
    pub(in crate::rules) fn refuse_last(&mut self, id: Id) {
        self.drop_for_length(id, self.destinations[&id].end);
    }

    fn drop_for_length(&mut self, id: Id, offset: Offset) {
        let stored = self.remove(id, offset, Removal::Dropped);
        self.add_dead_letter(id, stored, DeathReason::MaxLength);
    }

    /// Drops the messages that would be leased next, while the queue is too long. A purge goes first.
    pub(in crate::rules) fn drop_heads(&mut self, id: Id) {
        while let of @ Destination { purge: None, .. } = &self.destinations[&id]
            && let Some(declared) = of.queue.amqp.as_ref().filter(|it| it.rules.overflow == LengthOverflow::DropHead)
            && let (messages, bytes) = of.length()
            && exceeds(&declared.rules, messages, bytes)
        {
            let offset = of.ready()[0];
            if self.stops_at(Work::Length, self.log_of(id), (0, offset.0, 0)) {
                return self.leave(Work::Review, self.log_of(id), Some(Rest::All));
            }
            self.entry.work.has_progressed = true;
            self.drop_for_length(id, offset);
            self.issue_receipts();
        }
    }
}
