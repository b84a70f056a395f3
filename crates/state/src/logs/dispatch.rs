//! Decides which consumer gets which of a queue's ready messages.
//!
//! A queue hands them out at the end of each entry, so a delivery needs no Raft round of its own, and every server knows
//! who holds what.
//!
//! A **suspect** is a message with which a consumer has died. It goes to a consumer that holds nothing else, and that
//! consumer gets nothing else meanwhile, so a second crash shows whose fault it is. If every consumer is busy, the one
//! with the fewest leases gets no new ones. If no suspect has found an idle consumer for the duration of a lease, they are
//! leased like other messages, so that one long job does not stop the queue. For the same reason, the other messages have
//! a turn between two rounds of suspects.

use std::io;

use restante_proto::{Id, Time};

use super::work::Logs;
use crate::catalog::consumers::Taken;
use crate::entry::budget::Task;
use crate::entry::context::EffectSink;
use crate::entry::effect::Effect;
use crate::entry::work::Work;
use crate::index::log::LogId;
use crate::index::store::inconsistent;
use crate::index::timers::{Timer, TimerKey, TimerKind};

impl Logs<'_> {
    /// Shares a queue's ready messages equally among its consumers that have credit, in turn.
    pub(super) fn dispatch(&mut self, key: u32, emit: EffectSink<'_>) -> io::Result<()> {
        self.isolate_suspects(key, emit)?;
        let holds_back = self.isolation_deadline(key)?.is_some();
        let draining = (holds_back && !self.is_turn_of_others(key)?).then(|| self.consumer_to_drain(key)).flatten();
        'rounds: loop {
            let (destination, queue) = (self.catalog.destinations.get(key), self.catalog.queue(key)?);
            let (leasable, held_back) = (self.catalog.leasable(key)?, if holds_back { queue.suspects } else { 0 });
            let available = leasable.min(destination.ready().saturating_sub(held_back));
            let in_turn = self.catalog.consumers.in_turn(destination.log_id(), queue.last_served);
            let takers: Vec<Id> = in_turn.filter(|id| Some(*id) != draining).take(available as usize).collect();
            if takers.is_empty() {
                break;
            }
            let share = available / takers.len() as u64;
            for id in takers {
                let mut taken = self.take_consumer(id)?;
                let mut wanted = share.min(taken.consumer.credit());
                while wanted > 0 {
                    let (lane, offsets) = self.first_ready(key, !holds_back)?;
                    if self.withholds(key, offsets.start)? {
                        self.put_consumer(taken);
                        break 'rounds;
                    }
                    let count = if self.is_expiry_overdue() { 1 } else { wanted.min(offsets.end - offsets.start) };
                    self.grant(key, &mut taken, lane, offsets.start..offsets.start + count, emit)?;
                    wanted -= count;
                }
                self.put_consumer(taken);
                self.catalog.queue_mut(key)?.last_served = id;
            }
        }
        // The other messages may have had their turn without keeping every consumer busy.
        self.isolate_suspects(key, emit)?;
        if self.catalog.leasable(key)? > 0 {
            emit(Effect::Changed { id: self.catalog.destinations.get(key).id });
        }
        self.set_queue_timer(key, self.next_review(key)?)
    }

    /// Whether the queue at `key` must stop leasing at `offset`, because it has expired messages that are yet to be
    /// removed. The next entry then reviews the queue again.
    pub(crate) fn withholds(&mut self, key: u32, offset: u64) -> io::Result<bool> {
        if !self.is_behind || !self.catalog.rules().withholds_removed_messages() {
            return Ok(false);
        }
        if !self.exceeds_max_age(key)? && !self.awaits_expiry(key, offset)? {
            return Ok(false);
        }
        self.report_stop_in(Work::Leasing, key, offset);
        self.review_in_next_entry(key).map(|()| true)
    }

    /// Like [`Self::withholds`], for the first suspect.
    pub(crate) fn withholds_suspect(&mut self, key: u32) -> io::Result<bool> {
        let (_, offsets) = self.first_ready(key, true)?;
        self.withholds(key, offsets.start)
    }

    fn exceeds_max_age(&mut self, key: u32) -> io::Result<bool> {
        let Some(age_ms) = self.catalog.queue(key)?.settings.ttl_ms else { return Ok(false) };
        let Some(oldest) = self.oldest_unleased(key)? else { return Ok(false) };
        let entered_at = self.catalog.destinations.get(key).entered_at(self.index, &oldest)?;
        Ok(entered_at.0.saturating_add(age_ms) <= self.catalog.time.0)
    }

    fn is_expiry_overdue(&self) -> bool {
        self.is_behind
            && self.catalog.rules().withholds_removed_messages()
            && self.index.timers.first_due(TimerKind::Expiry, self.catalog.stamp()).is_some()
    }

    fn awaits_expiry(&self, key: u32, offset: u64) -> io::Result<bool> {
        if !self.is_expiry_overdue() {
            return Ok(false);
        }
        let found = self.message_at(key, offset)?;
        let deadline = self.index.run_of(&found)?.expiry_of(found.span);
        Ok(deadline.is_some_and(|deadline| deadline.remaining_ms(self.catalog.stamp()) <= 0))
    }

    /// Whether messages that are not suspects are ready, and go before the next suspect.
    pub(crate) fn is_turn_of_others(&self, key: u32) -> io::Result<bool> {
        let queue = self.catalog.queue(key)?;
        Ok(queue.has_served_suspect && self.catalog.destinations.get(key).ready() > queue.suspects)
    }

    fn take_consumer(&mut self, id: Id) -> io::Result<Taken> {
        self.catalog.consumers.take(id).ok_or_else(|| inconsistent("a consumer is missing"))
    }

    /// Gives one suspect to each idle consumer, in turn.
    fn isolate_suspects(&mut self, key: u32, emit: EffectSink<'_>) -> io::Result<()> {
        let (log, queue) = (self.catalog.destinations.get(key).log_id(), self.catalog.queue(key)?);
        if queue.suspects == 0 || self.is_turn_of_others(key)? {
            return Ok(());
        }
        let consumers = &self.catalog.consumers;
        let idle =
            consumers.in_turn(log, queue.last_served).filter(|id| consumers.get(*id).is_some_and(|it| it.held == 0));
        for id in Vec::from_iter(idle.take(queue.suspects.min(self.catalog.leasable(key)?) as usize)) {
            if self.withholds_suspect(key)? {
                break;
            }
            let mut taken = self.take_consumer(id)?;
            self.grant_alone(key, &mut taken, emit)?;
            self.put_consumer(taken);
            self.catalog.queue_mut(key)?.last_served = id;
        }
        Ok(())
    }

    /// Leases the first suspect to a consumer that holds nothing.
    pub(crate) fn grant_alone(&mut self, key: u32, taken: &mut Taken, emit: EffectSink<'_>) -> io::Result<()> {
        let (lane, offsets) = self.first_ready(key, true)?;
        self.grant(key, taken, lane, offsets.start..offsets.start + 1, emit)?;
        taken.consumer.is_isolating = true;
        let (now, queue) = (self.catalog.time, self.catalog.queue_mut(key)?);
        (queue.suspects_since, queue.has_served_suspect) = (now, true);
        Ok(())
    }

    /// Until when the suspects wait for an idle consumer, if they still do.
    fn isolation_deadline(&self, key: u32) -> io::Result<Option<Time>> {
        let queue = self.catalog.queue(key)?;
        let deadline = Time(queue.suspects_since.0.saturating_add(queue.settings.lease_ms));
        Ok((queue.suspects > 0 && deadline > self.catalog.time).then_some(deadline))
    }

    /// The connected consumer with the fewest leases, unless one has a suspect and so will be idle next.
    fn consumer_to_drain(&self, key: u32) -> Option<Id> {
        let consumers = &self.catalog.consumers;
        let all = consumers.of_queue(self.catalog.destinations.get(key).log_id(), Id(0));
        let receiving = all.filter_map(|id| Some((id, consumers.get(id).filter(|it| it.is_receiving())?)));
        receiving.min_by_key(|(_, consumer)| (!consumer.is_isolating, consumer.held)).map(|(id, _)| id)
    }

    /// The next time at which the queue at `key` has work without a command.
    fn next_review(&self, key: u32) -> io::Result<Option<Time>> {
        if let Some(stamp) = self.catalog.paused_at {
            // The timer fires when the pause ends, and so serves the consumers that have waited.
            return Ok(Some(stamp.elapsed));
        }
        let (queue, has_ready) = (self.catalog.queue(key)?, self.catalog.destinations.get(key).ready() > 0);
        let limit = queue.settings.rate_limit.filter(|_| has_ready);
        let next_token = limit.and_then(|limit| queue.bucket.next_token(limit, self.catalog.time));
        Ok([next_token, self.isolation_deadline(key)?, self.results_expiry(key)?].into_iter().flatten().min())
    }

    pub(crate) fn set_queue_timer(&mut self, key: u32, at: Option<Time>) -> io::Result<()> {
        let (log, before) = (self.catalog.destinations.get(key).log_id(), self.catalog.queue(key)?.review_at);
        if before != at {
            self.catalog.queue_mut(key)?.review_at = at;
            before.map(|before| self.index.timers.remove(TimerKey::queue(before, log))).transpose()?;
            at.into_iter().for_each(|at| self.index.timers.insert(TimerKey::queue(at, log), Timer::Queue));
        }
        Ok(())
    }

    /// Removes the expired results of the queues whose timer is due, and has those reviewed at the end of the entry.
    pub(crate) fn wake_queues(&mut self) -> io::Result<()> {
        while self.budget.allows(Task::WakeQueues) {
            let due = self.index.timers.pop_due(TimerKind::Queue, self.catalog.stamp())?;
            let Some((TimerKey { ids: [log, _], .. }, _)) = due else { break };
            self.budget.spend(Task::WakeQueues, 1);
            if let Some(key) = self.catalog.owner_of(LogId(log)) {
                self.catalog.queue_mut(key)?.review_at = None;
                self.expire_results(key)?;
                self.review_later(key);
            }
        }
        self.report_overdue(Work::QueueTimers, TimerKind::Queue);
        Ok(())
    }
}
