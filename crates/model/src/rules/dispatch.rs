//! Which consumer gets which of a queue's ready messages, within the queue's limits.
//!
//! A suspect goes to a consumer that holds nothing, and that consumer gets nothing else meanwhile. If none is idle, one is
//! drained. If no suspect has found an idle consumer for the duration of a lease, they are leased like other messages.
//! The other messages have a turn between two rounds of suspects.

use restante_proto::query::QueueLimit;
use restante_proto::queue::RateLimit;
use restante_proto::{ConsumerId, Id, Offset, Time, limits};

use crate::state::later;
use crate::{Bucket, Destination, Event, Model};

impl Model {
    /// How many more leases the limits of a queue allow now, and which of them allows the fewest.
    pub fn allowance(&self, of: &Destination) -> (u64, QueueLimit) {
        let (queue, leased) = (&of.queue, of.messages.values().filter(|it| it.is_leased()).count() as u64);
        let slots = queue.settings.concurrency_limit.unwrap_or(u64::MAX).saturating_sub(leased);
        match queue.settings.rate_limit.map(|limit| queue.bucket.units(limit, self.now.elapsed) / limit.per_ms) {
            _ if self.has_full_results(queue) => (0, QueueLimit::Results),
            Some(tokens) if tokens < slots => (tokens, QueueLimit::Rate),
            _ => (slots, QueueLimit::Concurrency),
        }
    }

    /// The ready messages that a queue may lease now, in order. A receive would get the first.
    pub fn leasable(&self, of: &Destination) -> Vec<Offset> {
        self.leasable_from(of, 0)
    }

    /// Like [`Self::leasable`], without the first `held_back` ready messages.
    pub(super) fn leasable_from(&self, of: &Destination, held_back: usize) -> Vec<Offset> {
        let is_paused = of.queue.settings.paused || self.paused_at.is_some();
        let allowed = if is_paused || of.purge.is_some() { 0 } else { self.allowance(of).0 };
        of.ready().into_iter().skip(held_back).take(allowed as usize).collect()
    }

    /// Shares the ready messages equally among the consumers that have credit, in turn.
    pub(super) fn dispatch(&mut self, queue: Id) {
        self.isolate_suspects(queue);
        let of = &self.destinations[&queue];
        let held_back = self.isolation_deadline(of).map_or(0, |_| of.suspects().len());
        let draining = self.consumer_to_drain(queue).filter(|_| held_back > 0 && !of.is_turn_of_others());
        let mut ready = self.leasable_from(of, held_back).into_iter();
        'rounds: loop {
            let others = self.in_turn(queue).into_iter().filter(|id| Some(*id) != draining);
            let takers = Vec::from_iter(others.take(ready.len()));
            let Some(share) = ready.len().checked_div(takers.len()) else { break };
            for id in takers {
                for offset in ready.by_ref().take(share.min(self.consumers[&id].credit())) {
                    if self.withholds(queue, offset) {
                        break 'rounds;
                    }
                    self.lease(id, offset);
                }
                self.destinations[&queue].queue.last_served = Some(id);
            }
        }
        self.isolate_suspects(queue);
        if !self.leasable(&self.destinations[&queue]).is_empty() {
            self.emit(Event::Woken { place: self.place(queue) });
        }
        self.destinations[&queue].queue.review_at = self.next_review(&self.destinations[&queue]);
    }

    /// The consumers that have credit, starting after the one whose turn was last.
    fn in_turn(&self, queue: Id) -> Vec<ConsumerId> {
        let mut ids = self.consumers.keys_where(|consumer| consumer.queue.id == queue && consumer.credit() > 0);
        ids.sort_by_key(|id| Some(*id) <= self.destinations[&queue].queue.last_served);
        ids
    }

    /// Gives one suspect to each idle consumer, unless it is the turn of the other messages.
    fn isolate_suspects(&mut self, queue: Id) {
        let is_their_turn = !self.destinations[&queue].is_turn_of_others();
        for id in self.in_turn(queue) {
            if is_their_turn && self.consumers[&id].leases.is_empty() && self.isolate_suspect(id) {
                self.destinations[&queue].queue.last_served = Some(id);
            }
        }
    }

    /// Leases the first suspect to an idle consumer. Returns whether there was one that the limits allow.
    pub(super) fn isolate_suspect(&mut self, id: ConsumerId) -> bool {
        let of = &self.destinations[&self.consumers[&id].queue.id];
        let (queue, suspect) = (of.id, of.suspects().first().copied().filter(|_| !self.leasable(of).is_empty()));
        let suspect = suspect.filter(|offset| !self.withholds(queue, *offset));
        if let Some(offset) = suspect {
            self.lease(id, offset);
            self.consumers[&id].is_isolating = true;
            self.destinations[&queue].queue.suspects_since = self.now.elapsed;
            self.destinations[&queue].queue.has_served_suspect = true;
        }
        suspect.is_some()
    }

    /// Until when the ready suspects of a queue wait for an idle consumer, if they still do.
    pub fn isolation_deadline(&self, of: &Destination) -> Option<Time> {
        let deadline = later(of.queue.suspects_since, of.queue.settings.lease_ms);
        (deadline > self.now.elapsed && !of.suspects().is_empty()).then_some(deadline)
    }

    /// A consumer that has a suspect will be idle next. Otherwise it is the one with the fewest leases.
    fn consumer_to_drain(&self, queue: Id) -> Option<ConsumerId> {
        let receiving = self.consumers.iter().filter(|(_, it)| it.queue.id == queue && it.is_receiving());
        receiving.min_by_key(|(_, it)| (!it.is_isolating, it.leases.count())).map(|(id, _)| *id)
    }

    /// When a queue next has a token for a ready message, stops waiting for an idle consumer, or loses a result.
    fn next_review(&self, of @ Destination { queue, .. }: &Destination) -> Option<Time> {
        if let Some(stamp) = self.paused_at {
            return Some(stamp.elapsed);
        }
        let token = queue.settings.rate_limit.filter(|_| !of.ready().is_empty()).and_then(|limit| {
            let missing = limit.per_ms.saturating_sub(queue.bucket.units(limit, self.now.elapsed));
            (missing > 0).then(|| later(self.now.elapsed, missing.div_ceil(limit.count.into())))
        });
        let expiry = queue.records.values().next().map(|it| later(it.since, queue.settings.result_ttl_ms.unwrap_or(0)));
        [token, self.isolation_deadline(of), expiry].into_iter().flatten().min()
    }

    /// Takes units from the bucket of a queue that has a rate limit, to lease the message at `leased` or for another reason.
    pub(super) fn spend(&mut self, id: Id, leased: Option<Offset>, units: impl Fn(RateLimit) -> u64) {
        let queue = &mut self.destinations[&id].queue;
        if let Some(limit) = queue.settings.rate_limit {
            queue.bucket.take(limit, self.now.elapsed, units(limit));
            queue.bucket.last_leased = leased;
        }
    }

    /// Gives back a message that its consumer has not started. If it took the latest token, that is refunded.
    pub(super) fn return_unstarted(&mut self, id: Id, offset: Offset) {
        let queue = &mut self.destinations[&id].queue;
        if let Some(limit) = queue.settings.rate_limit
            && queue.bucket.last_leased.take_if(|last| *last == offset).is_some()
        {
            queue.bucket.lacking = queue.bucket.lacking.saturating_sub(limit.per_ms);
        }
        self.give_back(id, offset, 0);
    }

    /// The tokens that were in use under the `old` limit stay in use, so a change grants no second burst.
    pub(super) fn change_rate_limit(&mut self, id: Id, old: Option<RateLimit>) {
        let queue = &mut self.destinations[&id].queue;
        if queue.settings.rate_limit != old {
            let used = old.map_or(0, |old| queue.bucket.lacking_at(old, self.now.elapsed).div_ceil(old.per_ms));
            queue.bucket = Bucket::default();
            self.spend(id, None, |new| used * new.per_ms);
        }
    }

    /// What was leased just before an outage may start only after it. So a queue with consumers forfeits the tokens of
    /// the outage, up to those of one tick.
    pub(super) fn forfeit_tokens(&mut self, outage_ms: u64) {
        for id in self.destinations.keys_where(|it| it.queue.settings.rate_limit.is_some()) {
            if !self.consumers_of(id).is_empty() {
                self.spend(id, None, |limit| outage_ms.min(limits::LEASE_TICK_MS) * u64::from(limit.count));
                self.entry.to_review.insert(id);
            }
        }
    }
}
