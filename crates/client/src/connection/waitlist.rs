//! The FIFO queue of sends that are blocked by backpressure.
//!
//! An outage can block many sends, so the cost per waiter must not grow with the length of the queue.

use std::collections::{BTreeMap, BTreeSet};
use std::task::Waker;

/// Blocked sends, ordered by ticket number.
#[derive(Debug, Default)]
pub(crate) struct Waitlist {
    /// All waiters, by ticket.
    waiting: BTreeMap<u64, Waiter>,
    /// The same tickets, indexed by producer.
    by_producer: BTreeSet<(usize, u64)>,
    /// Tickets blocked by `max_pending_bytes`, which all producers share.
    shared_limit: BTreeSet<u64>,
    last_ticket: u64,
}

#[derive(Debug)]
pub(super) struct Waiter {
    pub(super) producer: usize,
    /// The waiter was woken and has not been polled since.
    pub(super) woken: bool,
    pub(super) waker: Waker,
}

impl Waiter {
    fn wake(&mut self) -> Waker {
        self.woken = true;
        self.waker.clone()
    }
}

/// Describes the earlier waiters that compete with a send for the same capacity.
pub(super) struct Ahead {
    /// The earliest of them is blocked by the shared byte limit.
    pub(super) shared_limit: bool,
    /// All of them have been woken.
    pub(super) woken: bool,
}

impl Waitlist {
    /// Wakes the waiters of one producer, or all waiters for `None`.
    pub fn wake(&mut self, producer: Option<usize>, wakers: &mut Vec<Waker>) {
        let Self { waiting, by_producer, .. } = self;
        match producer {
            None => wakers.extend(waiting.values_mut().map(Waiter::wake)),
            Some(producer) => {
                for (_, ticket) in by_producer.range((producer, 0)..=(producer, u64::MAX)) {
                    wakers.extend(waiting.get_mut(ticket).map(Waiter::wake));
                }
            }
        }
    }

    /// Describes the waiters before `ticket` that compete with a send on `producer`.
    pub(super) fn ahead(&self, producer: usize, ticket: u64) -> Option<Ahead> {
        if self.waiting.is_empty() {
            return None;
        }
        let of_producer = || self.by_producer.range((producer, 0)..(producer, ticket)).map(|(_, ticket)| ticket);
        let shared_limit = || self.shared_limit.range(..ticket);
        let first = of_producer().next().into_iter().chain(shared_limit().next()).min()?;
        let is_woken = |ticket: &u64| self.waiting.get(ticket).is_some_and(|waiting| waiting.woken);
        let woken = of_producer().chain(shared_limit()).all(is_woken);
        Some(Ahead { shared_limit: self.shared_limit.contains(first), woken })
    }

    pub(super) fn enqueue(&mut self, ticket: Option<u64>, shared_limit: bool, waiting: Waiter) -> u64 {
        let ticket = ticket.unwrap_or(self.last_ticket + 1);
        self.last_ticket = self.last_ticket.max(ticket);
        self.by_producer.insert((waiting.producer, ticket));
        if shared_limit {
            self.shared_limit.insert(ticket);
        } else {
            self.shared_limit.remove(&ticket);
        }
        self.waiting.insert(ticket, waiting);
        ticket
    }

    /// Removes a waiter, and returns it with the wakers of its successors.
    pub(super) fn leave(&mut self, ticket: u64) -> (Option<Waiter>, Vec<Waker>) {
        let Some(left) = self.waiting.remove(&ticket) else { return (None, Vec::new()) };
        self.by_producer.remove(&(left.producer, ticket));
        self.shared_limit.remove(&ticket);
        let of_producer = self.by_producer.range((left.producer, 0)..=(left.producer, u64::MAX)).next();
        let next = [self.shared_limit.first().copied(), of_producer.map(|(_, ticket)| *ticket)];
        let wakers = next.iter().flatten().filter_map(|ticket| self.waiting.get_mut(ticket).map(Waiter::wake));
        let wakers = wakers.collect();
        (Some(left), wakers)
    }

    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty() && self.by_producer.is_empty() && self.shared_limit.is_empty()
    }
}
