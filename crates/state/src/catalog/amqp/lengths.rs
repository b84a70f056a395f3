//! The length limits of declared queues. They count ready messages, and the bytes of their payloads.

use restante_proto::routing::arguments::LengthOverflow;

use crate::catalog::destination::Destination;
use crate::catalog::objects::Catalog;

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

impl Destination {
    /// Whether it is a queue whose ready messages, with these added, exceed its length limits once `leased` of them are gone.
    /// Those are taken to have the average size.
    pub fn is_too_long(&self, (messages, bytes): (u64, u64), leased: u64) -> bool {
        let Some(declared) = self.declared() else { return false };
        let ready = self.ready();
        let rules = &declared.rules;
        let length = ready.saturating_add(messages).saturating_sub(leased);
        let left =
            || u128::from(declared.ready_bytes) * u128::from(ready.saturating_sub(leased)) / u128::from(ready.max(1));
        rules.max_length.is_some_and(|max| length > max)
            || rules.max_length_bytes.is_some_and(|max| length > 0 && left() + u128::from(bytes) > max.into())
    }

    /// Whether it would refuse this many further messages and bytes if it had no consumer.
    #[inline]
    pub fn may_refuse(&self, more: (u64, u64)) -> bool {
        self.declared().is_some_and(|it| it.rules.overflow != LengthOverflow::DropHead) && self.is_too_long(more, 0)
    }

    /// The exchange to which it routes its dead letters.
    #[inline]
    pub fn dead_letter_exchange(&self) -> Option<&str> {
        self.declared()?.rules.dead_letter_exchange.as_deref()
    }

    /// Whether it routes or discards its dead letters. A declared queue does, unless it has only a dead-letter queue.
    pub fn routes_dead_letters(&self) -> bool {
        self.declared().is_some()
            && (self.dead_letter_exchange().is_some() || self.retry_policy().dead_letter_queue.is_none())
    }
}

impl Catalog {
    /// Whether a length limit refuses this many further messages and bytes. What the end of the entry will lease does not count.
    pub(crate) fn refuses_by_length(&self, key: u32, more: (u64, u64)) -> bool {
        let destination = self.destinations.get(key);
        let Some(queue) = destination.queue().filter(|_| destination.may_refuse(more)) else { return false };
        let allowed = if self.halt_of(destination, queue).is_some() { 0 } else { self.allowance(queue).0 };
        let mut credit = 0;
        !self.takers(key).filter_map(|(_, id)| self.consumers.get(id)).any(|consumer| {
            credit += consumer.credit();
            !destination.is_too_long(more, credit.min(allowed))
        })
    }

    /// What the queue at `key` does with a payload of `bytes` bytes, given whether its quota is reached.
    pub(crate) fn admission_by_length(&self, key: u32, bytes: u64, is_full: bool) -> Admission {
        let passes_on = self.destinations.get(key).declared().is_some_and(|declared| {
            declared.rules.overflow == LengthOverflow::RejectPublishDlx && declared.rules.dead_letter_exchange.is_some()
        });
        match self.refuses_by_length(key, (1, bytes)) {
            true if !passes_on => Admission::Refuse,
            _ if is_full => Admission::Full,
            true => Admission::DeadLetter,
            false => Admission::Accept,
        }
    }
}
