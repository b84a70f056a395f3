//! The pool of producers that this server opens for senders that do not manage their own.
//!
//! A sequence number is assigned and its send is batched under one lock, so sends are in order. Each send confirms the
//! earlier ones that were answered. When the pool is full, an idle producer is evicted. If all are busy the pool grows
//! instead, so that no sender waits for another. The limit on pending bytes bounds the number of busy producers.

use std::collections::{BTreeMap, BTreeSet};

use restante_proto::{ErrorCode, Name, ProducerId, RequestId, Sequence};
use tokio::sync::oneshot;

use crate::registry::author::{Author, ProducerKey};

/// A sender's name, and who sends under it. Users cannot share a producer, because it belongs to the one who opened it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PooledSender {
    pub author: Author,
    pub name: Name,
}

/// One producer per sender.
#[derive(Debug)]
pub(crate) struct ProducerPool {
    senders: BTreeMap<PooledSender, PooledProducer>,
    ids: BTreeMap<ProducerId, PooledSender>,
    capacity: usize,
    /// A logical clock for least-recently-used eviction.
    uses: u64,
}

#[derive(Debug)]
struct PooledProducer {
    request_id: RequestId,
    used: u64,
    state: State,
}

#[derive(Debug)]
enum State {
    /// The open command is in flight, and these callers wait for it.
    Opening(Vec<oneshot::Sender<Result<(), ErrorCode>>>),
    Open(Open),
}

#[derive(Debug)]
struct Open {
    producer: ProducerId,
    /// The last sequence number assigned.
    last: u64,
    /// All sequences up to `answered` have been answered, as have those in `above`.
    answered: u64,
    above: BTreeSet<u64>,
}

/// The result of [`ProducerPool::reserve`].
#[derive(Debug)]
pub(crate) enum Reservation {
    /// A sequence number, which must be used before the lock is released.
    Sequence { producer: ProducerId, sequence: Sequence, confirmed: Sequence },
    /// The caller must close `evicted`, if any, and open a producer with this request id.
    Open {
        request_id: RequestId,
        evicted: Option<(Author, ProducerId)>,
        opened: oneshot::Receiver<Result<(), ErrorCode>>,
    },
    /// Another caller is already opening the producer.
    Opening(oneshot::Receiver<Result<(), ErrorCode>>),
    /// The producer has too many sends in flight.
    Full,
}

impl ProducerPool {
    pub fn new(capacity: usize) -> Self {
        Self { senders: BTreeMap::new(), ids: BTreeMap::new(), capacity: capacity.max(1), uses: 0 }
    }

    /// Reserves the next sequence number for `sender`. `request_id` is used if a producer must be opened.
    pub fn reserve(&mut self, sender: &PooledSender, max_in_flight: u64, request_id: RequestId) -> Reservation {
        self.uses += 1;
        let uses = self.uses;
        if let Some(entry) = self.senders.get_mut(sender) {
            entry.used = uses;
            return match &mut entry.state {
                State::Opening(waiters) => {
                    let (tx, opened) = oneshot::channel();
                    waiters.push(tx);
                    Reservation::Opening(opened)
                }
                State::Open(open) if open.last - open.answered >= max_in_flight => Reservation::Full,
                State::Open(open) => {
                    open.last += 1;
                    Reservation::Sequence {
                        producer: open.producer,
                        sequence: Sequence(open.last),
                        confirmed: Sequence(open.answered),
                    }
                }
            };
        }
        let evicted = if self.senders.len() >= self.capacity { self.least_recently_used() } else { None };
        let evicted = evicted.and_then(|oldest| Some((self.remove(oldest)?.0.author, oldest)));
        let (tx, opened) = oneshot::channel();
        self.senders.insert(sender.clone(), PooledProducer { request_id, used: uses, state: State::Opening(vec![tx]) });
        Reservation::Open { request_id, evicted, opened }
    }

    /// The least recently used producer with no sends in flight.
    fn least_recently_used(&self) -> Option<ProducerId> {
        let idle = self.senders.values().filter_map(|entry| match &entry.state {
            State::Open(open) if open.last == open.answered => Some((entry.used, open.producer)),
            _ => None,
        });
        idle.min().map(|(_, producer)| producer)
    }

    /// Reports the result of opening a sender's producer to its waiters.
    pub fn opened(&mut self, sender: &PooledSender, request_id: RequestId, result: Result<ProducerId, ErrorCode>) {
        let Some(entry) = self.senders.get_mut(sender).filter(|entry| entry.request_id == request_id) else { return };
        let State::Opening(waiters) = &mut entry.state else { return };
        let waiters = std::mem::take(waiters);
        let outcome = match result {
            Ok(producer) => {
                entry.state = State::Open(Open { producer, last: 0, answered: 0, above: BTreeSet::new() });
                self.ids.insert(producer, sender.clone());
                Ok(())
            }
            Err(code) => {
                self.senders.remove(sender);
                Err(code)
            }
        };
        for tx in waiters {
            // The caller may have timed out.
            let _ = tx.send(outcome.clone());
        }
    }

    /// Records that a sequence was answered.
    pub fn answered(&mut self, producer: ProducerId, sequence: Sequence) {
        let Some(open) = self.open(producer) else { return };
        if sequence.0 > open.answered {
            open.above.insert(sequence.0);
        }
        while open.above.remove(&(open.answered + 1)) {
            open.answered += 1;
        }
    }

    /// Removes a closed or unusable producer. Returns its sender, and the request id that opened it, which is free for
    /// reuse.
    pub fn remove(&mut self, producer: ProducerId) -> Option<(PooledSender, RequestId)> {
        let sender = self.ids.remove(&producer)?;
        self.senders.remove(&sender).map(|entry| (sender, entry.request_id))
    }

    /// Whether the pool has this producer for this principal.
    pub fn contains(&self, (principal, producer): ProducerKey) -> bool {
        self.ids.get(&producer).is_some_and(|sender| sender.author.principal() == principal)
    }

    pub fn ids(&self) -> impl Iterator<Item = ProducerId> {
        self.ids.keys().copied()
    }

    /// The sender and request id of each producer being opened.
    pub fn opening(&self) -> Vec<(PooledSender, RequestId)> {
        let opening = self.senders.iter().filter(|(_, entry)| matches!(entry.state, State::Opening(_)));
        opening.map(|(sender, entry)| (sender.clone(), entry.request_id)).collect()
    }

    /// The unanswered sequences of each open producer.
    pub fn unanswered(&self) -> Vec<(ProducerKey, Vec<Sequence>)> {
        let open = self.senders.iter().filter_map(|(sender, entry)| match &entry.state {
            State::Open(open) => Some((sender.author.principal(), open)),
            State::Opening(_) => None,
        });
        open.map(|(principal, open)| {
            let sequences = (open.answered + 1..=open.last).filter(|sequence| !open.above.contains(sequence));
            ((principal, open.producer), sequences.map(Sequence).collect())
        })
        .collect()
    }

    fn open(&mut self, producer: ProducerId) -> Option<&mut Open> {
        match &mut self.senders.get_mut(self.ids.get(&producer)?)?.state {
            State::Open(open) => Some(open),
            State::Opening(_) => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use restante_proto::Id;
    use restante_state::Principal;

    use super::*;

    fn name(text: &str) -> PooledSender {
        PooledSender { author: Author::default(), name: Name::new(text).expect("a name") }
    }

    fn sequence(reservation: Reservation) -> (u64, u64, u64) {
        match reservation {
            Reservation::Sequence { producer, sequence, confirmed } => (producer.0, sequence.0, confirmed.0),
            other => panic!("expected a sequence: {other:?}"),
        }
    }

    fn opened(pool: &mut ProducerPool, sender: &str, id: u64) {
        let reservation = pool.reserve(&name(sender), 2, u128::from(id));
        assert!(matches!(reservation, Reservation::Open { .. }), "{reservation:?}");
        pool.opened(&name(sender), u128::from(id), Ok(Id(id)));
    }

    #[test]
    fn sequences_increase_and_answered_ones_are_confirmed() {
        let mut pool = ProducerPool::new(4);
        opened(&mut pool, "a", 7);
        assert_eq!(sequence(pool.reserve(&name("a"), 2, 0)), (7, 1, 0));
        assert_eq!(sequence(pool.reserve(&name("a"), 2, 0)), (7, 2, 0));
        assert!(matches!(pool.reserve(&name("a"), 2, 0), Reservation::Full));
        pool.answered(Id(7), Sequence(2));
        assert!(matches!(pool.reserve(&name("a"), 2, 0), Reservation::Full), "sequence 1 is unanswered");
        assert_eq!(pool.unanswered(), [((Principal(0), Id(7)), vec![Sequence(1)])]);
        pool.answered(Id(7), Sequence(1));
        pool.answered(Id(7), Sequence(1));
        assert_eq!(sequence(pool.reserve(&name("a"), 2, 0)), (7, 3, 2));
    }

    #[test]
    fn waiters_receive_the_result_of_opening() {
        let mut pool = ProducerPool::new(4);
        let Reservation::Open { request_id: 1, opened: mut first, .. } = pool.reserve(&name("a"), 2, 1) else {
            panic!("opened")
        };
        let Reservation::Opening(mut second) = pool.reserve(&name("a"), 2, 2) else { panic!("expected Opening") };
        pool.opened(&name("a"), 9, Ok(Id(1)));
        assert_eq!(pool.opening(), [(name("a"), 1)], "the answer belongs to another request");
        pool.opened(&name("a"), 1, Err(ErrorCode::NotRegistered));
        assert_eq!(first.try_recv(), Ok(Err(ErrorCode::NotRegistered)));
        assert_eq!(second.try_recv(), Ok(Err(ErrorCode::NotRegistered)));
        opened(&mut pool, "a", 3);
    }

    #[test]
    fn only_idle_producers_are_evicted() {
        let mut pool = ProducerPool::new(2);
        opened(&mut pool, "a", 1);
        opened(&mut pool, "b", 2);
        assert_eq!(sequence(pool.reserve(&name("a"), 2, 0)), (1, 1, 0));
        let Reservation::Open { evicted, .. } = pool.reserve(&name("c"), 2, 3) else { panic!("b should be evicted") };
        assert_eq!(evicted, Some((Author::default(), Id(2))));
        assert!(
            matches!(pool.reserve(&name("e"), 2, 5), Reservation::Open { evicted: None, .. }),
            "one producer is busy and the other is opening, so the pool grows"
        );
        pool.answered(Id(1), Sequence(1));
        let Reservation::Open { evicted, .. } = pool.reserve(&name("d"), 2, 4) else { panic!("a should be evicted") };
        assert_eq!(evicted, Some((Author::default(), Id(1))));
        pool.answered(Id(1), Sequence(1));
        assert_eq!(pool.remove(Id(1)), None, "already evicted");
    }
}
