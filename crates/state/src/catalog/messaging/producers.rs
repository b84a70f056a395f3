//! Producers: sequence deduplication, stored outcomes and idle timeouts.

use std::collections::{BTreeSet, VecDeque};

use restante_proto::messaging::internal::is_internal_request_id;
use restante_proto::messaging::sharing::DeliveryOutcome;
use restante_proto::wire::client::{OutcomeRun, SendFailure};
use restante_proto::{
    MessageId, ProducerId, RegistrationId, RequestId, SendAck, SendOutcome, SendRejection, Sequence, Time,
};
use rustc_hash::FxHashMap;
use serde::{Deserialize, Serialize};
use slab::Slab;

use crate::catalog::slabs::at_or_after;
use crate::entry::actor::Principal;

/// A send's digest and outcome.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StoredOutcome {
    #[serde(with = "postcard::fixint::le")]
    digest: u64,
    ack: SendAck,
}

impl StoredOutcome {
    fn matches(self, digest: Option<u64>) -> bool {
        digest.is_none_or(|digest| digest == self.digest)
            // The content of a denied send never reaches the log.
            || matches!(self.ack.outcome, SendOutcome::Rejected(SendRejection::PermissionDenied | SendRejection::PayloadTooLarge(_)))
    }
}

/// Adds the digest of one more message to that of a run. The digest of a run of one is that of its message.
pub(crate) fn combine_digests(run: u64, message: u64) -> u64 {
    run.wrapping_mul(0x9e37_79b9_7f4a_7c15).wrapping_add(message)
}

/// A delivery receipt that the client has not collected yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PendingReceipt {
    pub message: MessageId,
    pub sequence: Sequence,
    pub outcome: DeliveryOutcome,
}

/// An open producer.
#[derive(Debug)]
pub(crate) struct Producer {
    pub id: ProducerId,
    /// The owning client's key.
    pub owner: u32,
    /// Who opened it.
    pub principal: Principal,
    pub registration: RegistrationId,
    pub request_id: RequestId,
    pub confirmed: u64,
    /// Outcomes of the sequences above `confirmed`.
    pub outcomes: VecDeque<StoredOutcome>,
    /// The last sequence of a session whose rejection may close its connection, or 0. No later message is stored until
    /// that sequence is confirmed, because the client would get no ack for it, and would send it again at every reconnect.
    pub held_behind: u64,
    /// Number of delivery receipts that the client has collected.
    pub collected: u64,
    /// Uncollected delivery receipts, oldest first.
    pub receipts: VecDeque<PendingReceipt>,
    pub last_used: Time,
    /// The value of `last_used` under which the producer is filed in the idle order.
    pub last_checked: Time,
    pub dirty: bool,
}

/// The result of deduplicating a send.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum SequenceCheck {
    /// The send has the next sequence and should be applied.
    Next,
    /// The send is a duplicate or is not acceptable, and has this result.
    Resolved(Result<SendAck, SendFailure>),
}

impl Producer {
    pub fn new(
        id: ProducerId,
        owner: u32,
        principal: Principal,
        registration: RegistrationId,
        request_id: RequestId,
        time: Time,
    ) -> Self {
        Self {
            id,
            owner,
            principal,
            registration,
            request_id,
            confirmed: 0,
            outcomes: VecDeque::new(),
            held_behind: 0,
            collected: 0,
            receipts: VecDeque::new(),
            last_used: time,
            last_checked: time,
            dirty: false,
        }
    }

    /// Whether a server opened the producer on its owner's behalf.
    pub fn is_internal(&self) -> bool {
        is_internal_request_id(self.request_id)
    }

    /// The last consumed sequence.
    pub fn last(&self) -> u64 {
        self.confirmed + self.outcomes.len() as u64
    }

    /// Whether new messages must wait. See [`Self::held_behind`].
    pub fn is_held(&self) -> bool {
        self.held_behind > self.confirmed
    }

    /// Discards the outcomes up to `confirmed`. The mark never moves back and is capped at the last sequence.
    pub fn confirm(&mut self, confirmed: Sequence) {
        let forget = confirmed.0.min(self.last()).saturating_sub(self.confirmed);
        if forget == 0 {
            return;
        }
        self.outcomes.drain(..forget as usize);
        self.confirmed += forget;
        if self.outcomes.capacity() > 256 && self.outcomes.len() < self.outcomes.capacity() / 8 {
            self.outcomes.shrink_to(self.outcomes.len() * 2);
        }
    }

    /// Deduplicates a send by its sequence and content digest. A denied send has no digest, and matches any other.
    pub fn check_sequence(&self, sequence: Sequence, digest: Option<u64>, max_in_flight: u32) -> SequenceCheck {
        let last = self.last();
        let failure = if sequence.0 > last + 1 {
            SendFailure::Gap { expected: Sequence(last + 1) }
        } else if sequence.0 == last + 1 {
            if (self.outcomes.len() as u64) < u64::from(max_in_flight) {
                return SequenceCheck::Next;
            }
            SendFailure::TooManyInFlight { max_in_flight }
        } else {
            match self.stored_outcome(sequence) {
                None => SendFailure::AlreadyConfirmed,
                Some(existing) if existing.matches(digest) => return SequenceCheck::Resolved(Ok(existing.ack)),
                Some(_) => SendFailure::ContentMismatch,
            }
        };
        SequenceCheck::Resolved(Err(failure))
    }

    /// Sizes the first allocation exactly, because most devices never have more than one outcome.
    fn reserve_first(&mut self, count: usize) {
        if self.outcomes.capacity() == 0 {
            self.outcomes.reserve_exact(count);
        }
    }

    /// Consumes the next sequence and stores its outcome.
    pub fn push(&mut self, digest: u64, ack: SendAck) {
        self.reserve_first(1);
        self.outcomes.push_back(StoredOutcome { digest, ack });
    }

    /// Consumes one sequence per digest, for a run whose first message has the outcome `first`. Returns the run's digest.
    pub fn push_run(&mut self, digests: impl Iterator<Item = u64>, first: SendAck) -> u64 {
        let mut combined = 0;
        self.reserve_first(digests.size_hint().0);
        self.outcomes.extend(digests.zip(0..).map(|(digest, index)| {
            combined = combine_digests(combined, digest);
            StoredOutcome { digest, ack: OutcomeRun::from(first).nth(index) }
        }));
        combined
    }

    /// The outcome of a sequence that is consumed but not yet confirmed.
    pub fn outcome(&self, sequence: Sequence) -> Option<SendAck> {
        self.stored_outcome(sequence).map(|existing| existing.ack)
    }

    fn stored_outcome(&self, sequence: Sequence) -> Option<StoredOutcome> {
        let code = sequence.0.checked_sub(self.confirmed + 1)?;
        self.outcomes.get(usize::try_from(code).ok()?).copied()
    }
}

/// All open producers.
#[derive(Debug, Default)]
pub(crate) struct Producers {
    producers: Slab<Producer>,
    by_id: FxHashMap<ProducerId, u32>,
    /// Producers ordered by `last_checked`. Sends do not update this index; an active producer is refiled when it
    /// reaches the front.
    due: BTreeSet<(Time, ProducerId)>,
    /// When the idle timeout was last shortened. Idle time counts from here at the earliest, because servers log a poll
    /// for receipts only as often as the timeout requires.
    pub idle_from: Time,
    /// How many of the producers are internal.
    internal: u64,
    /// Duplicate sends seen since this instance was created or loaded. A metric; not replicated.
    pub duplicates: u64,
}

impl Producers {
    pub fn len(&self) -> u64 {
        self.producers.len() as u64
    }

    pub fn internal(&self) -> u64 {
        self.internal
    }

    /// Like [`Self::key`], for a producer that `principal` has opened.
    #[inline]
    pub fn own_key(&self, id: ProducerId, principal: Principal) -> Option<u32> {
        self.key(id).filter(|key| self.get(*key).principal == principal)
    }

    pub fn key(&self, id: ProducerId) -> Option<u32> {
        self.by_id.get(&id).copied()
    }

    pub fn get(&self, key: u32) -> &Producer {
        &self.producers[key as usize]
    }

    pub fn get_mut(&mut self, key: u32) -> &mut Producer {
        &mut self.producers[key as usize]
    }

    /// The producer at `key`, for keys that may have been freed.
    pub fn try_get_mut(&mut self, key: u32) -> Option<&mut Producer> {
        self.producers.get_mut(key as usize)
    }

    pub fn find(&self, id: ProducerId) -> Option<&Producer> {
        self.key(id).map(|key| self.get(key))
    }

    /// Scans for a producer from a slab index. See [`at_or_after`].
    pub fn at_or_after(&self, code: usize) -> Option<(usize, Option<&Producer>)> {
        at_or_after(&self.producers, code)
    }

    pub fn insert(&mut self, producer: Producer) -> u32 {
        let id = producer.id;
        let checked = producer.last_checked;
        self.internal += u64::from(producer.is_internal());
        let key = self.producers.insert(producer) as u32;
        let existing = self.by_id.insert(id, key);
        assert!(existing.is_none(), "ids are never reused");
        self.due.insert((checked, id));
        key
    }

    pub fn remove(&mut self, key: u32) -> Producer {
        let producer = self.producers.remove(key as usize);
        self.internal -= u64::from(producer.is_internal());
        self.by_id.remove(&producer.id);
        self.due.remove(&(producer.last_checked, producer.id));
        producer
    }

    /// Exempts the producer of a connection from the idle timeout.
    pub fn disable_timeout(&mut self, id: ProducerId) {
        if let Some(checked) = self.find(id).map(|producer| producer.last_checked) {
            self.due.remove(&(checked, id));
        }
    }

    /// The earliest time at which a producer may reach its idle timeout.
    pub fn next_due(&self, idle_ms: u64) -> Option<Time> {
        self.due.first().map(|(checked, _)| Time(checked.0.max(self.idle_from.0).saturating_add(idle_ms)))
    }

    /// Checks the first producer in the idle order, if it is due. Returns its key and whether it has expired, and
    /// refiles it if not.
    pub fn check_next(&mut self, now: Time, idle_ms: u64) -> Option<(u32, bool)> {
        let (checked, id) = *self.due.first()?;
        if checked.0.max(self.idle_from.0).saturating_add(idle_ms) > now.0 {
            return None;
        }
        let key = self.by_id[&id];
        let producer = &mut self.producers[key as usize];
        if producer.last_used.0.saturating_add(idle_ms) <= now.0 {
            return Some((key, true));
        }
        self.due.remove(&(checked, id));
        producer.last_checked = producer.last_used;
        self.due.insert((producer.last_checked, id));
        Some((key, false))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use restante_proto::{Id, Offset, SendRejection};

    fn accepted(offset: u64) -> SendAck {
        SendAck::new(SendOutcome::Accepted(Offset(offset)), Id(offset))
    }

    fn producer(count: u64) -> Producer {
        let mut producer = Producer::new(Id(1), 0, Principal::default(), Id(2), 3, Time(0));
        for sequence in 1..=count {
            producer.push(sequence * 100, accepted(sequence));
        }
        producer
    }

    fn failure(producer: &Producer, sequence: u64, digest: u64) -> Option<SendFailure> {
        match producer.check_sequence(Sequence(sequence), Some(digest), 4) {
            SequenceCheck::Resolved(Err(failure)) => Some(failure),
            _ => None,
        }
    }

    #[test]
    fn only_the_next_sequence_is_accepted() {
        let producer = producer(2);
        assert_eq!(producer.check_sequence(Sequence(3), Some(1), 4), SequenceCheck::Next);
        assert_eq!(failure(&producer, 4, 1), Some(SendFailure::Gap { expected: Sequence(3) }));
        assert_eq!(failure(&producer, u64::MAX, 1), Some(SendFailure::Gap { expected: Sequence(3) }));
    }

    #[test]
    fn resend_repeats_the_outcome_or_reports_a_mismatch() {
        let mut producer = producer(1);
        producer.push(7, SendRejection::NoSuchClient.into());
        producer.push(8, SendRejection::InboxFull.into());
        assert_eq!(producer.check_sequence(Sequence(1), Some(100), 4), SequenceCheck::Resolved(Ok(accepted(1))));
        assert_eq!(failure(&producer, 1, 101), Some(SendFailure::ContentMismatch));
        assert_eq!(producer.outcome(Sequence(2)), Some(SendRejection::NoSuchClient.into()));
        assert_eq!(producer.outcome(Sequence(3)), Some(SendRejection::InboxFull.into()));
        assert_eq!(producer.outcome(Sequence(4)), None);
    }

    #[test]
    fn confirmed_sequences_cannot_be_reused() {
        let mut producer = producer(3);
        producer.confirm(Sequence(2));
        assert_eq!(failure(&producer, 2, 200), Some(SendFailure::AlreadyConfirmed));
        assert_eq!(failure(&producer, 0, 0), Some(SendFailure::AlreadyConfirmed));
        assert_eq!(producer.check_sequence(Sequence(3), Some(300), 4), SequenceCheck::Resolved(Ok(accepted(3))));
        producer.confirm(Sequence(1));
        assert_eq!((producer.confirmed, producer.last()), (2, 3), "the mark never moves back");
        producer.confirm(Sequence(u64::MAX));
        assert_eq!((producer.confirmed, producer.last()), (3, 3), "the mark is capped at the last sequence");
    }

    #[test]
    fn in_flight_limit_blocks_until_confirmation() {
        let mut producer = producer(4);
        assert_eq!(failure(&producer, 5, 1), Some(SendFailure::TooManyInFlight { max_in_flight: 4 }));
        producer.confirm(Sequence(1));
        assert_eq!(producer.check_sequence(Sequence(5), Some(1), 4), SequenceCheck::Next);
    }

    #[test]
    fn idle_order_is_updated_lazily() {
        let mut producers = Producers::default();
        let a = producers.insert(Producer::new(Id(1), 0, Principal::default(), Id(9), 0, Time(0)));
        let b = producers.insert(Producer::new(Id(2), 0, Principal::default(), Id(9), 0, Time(5)));
        producers.get_mut(a).last_used = Time(50);
        assert_eq!(producers.next_due(100), Some(Time(100)));
        assert_eq!(producers.check_next(Time(99), 100), None);
        assert_eq!(producers.check_next(Time(100), 100), Some((a, false)));
        assert_eq!(producers.next_due(100), Some(Time(105)));
        assert_eq!(producers.check_next(Time(105), 100), Some((b, true)));
        producers.remove(b);
        assert_eq!(producers.next_due(100), Some(Time(150)));
        producers.remove(a);
        assert_eq!(producers.next_due(100), None);
    }
}
