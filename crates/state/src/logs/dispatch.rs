//! Decides which consumer gets which of a queue's ready messages.
//!
//! A queue hands them out at the end of each entry, so a delivery needs no Raft round of its own, and every server knows
//! who holds what.
//!
//! Suspects go first, to consumers of their own. Declined jobs go before the other messages of their priority.

use std::io;

use restante_proto::limits::DEAD_LETTER_RETRY_MS;
use restante_proto::routing::arguments::LengthOverflow;
use restante_proto::{Id, Time};

use super::work::Logs;
use crate::entry::budget::Task;
use crate::entry::context::EffectSink;
use crate::entry::effect::Effect;
use crate::entry::work::{GRANTED_PER_ENTRY_MAX, Work};
use crate::index::log::LogId;
use crate::index::timers::{Timer, TimerKey, TimerKind};

/// A declared queue deals up to this many ready messages one at a time, as RabbitMQ does. More go in runs, which cost less.
const ALTERNATED_MAX: u64 = 32;

impl Logs<'_> {
    /// Shares a queue's ready messages equally among its consumers that have credit and the highest priority, in turn.
    pub(super) fn dispatch(&mut self, key: u32, emit: EffectSink<'_>) -> io::Result<()> {
        self.isolate_suspects(key, emit)?;
        let (holds_back, draining) = self.hold_back_suspects(key)?;
        if !self.catalog.queue(key)?.declined.is_empty() {
            let priority = self.ordinary_priority(key)?;
            self.dispatch_declined(key, priority, draining, emit)?;
        }
        let mut grants_left = GRANTED_PER_ENTRY_MAX;
        'rounds: loop {
            let destination = self.catalog.destinations.get(key);
            let queue = self.catalog.queue(key)?;
            let suspects = if holds_back { 0 } else { queue.suspects };
            let available = self.catalog.leasable(key)?.min(self.catalog.ordinary(key)?.saturating_add(suspects));
            if grants_left == 0 && available > 0 {
                self.review_in_next_entry(key)?;
                break;
            }
            let available = available.min(grants_left);
            let in_turn = self.catalog.takers(key).filter(|(_, id)| Some(*id) != draining);
            let mut highest = None;
            let equals =
                in_turn.map_while(|(priority, id)| (*highest.get_or_insert(priority) == priority).then_some(id));
            let takers: Vec<Id> = equals.take(available as usize).collect();
            if takers.is_empty() {
                break;
            }
            let alternates = destination.declared().is_some() && takers.len() > 1 && available <= ALTERNATED_MAX;
            let share = if alternates { 1 } else { available / takers.len() as u64 };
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
                    grants_left -= count;
                }
                self.put_consumer(taken);
                self.catalog.queue_mut(key)?.last_served = id;
            }
        }
        self.dispatch_declined(key, 0, draining, emit)?;
        // The other messages may have had their turn without keeping every consumer busy.
        self.isolate_suspects(key, emit)?;
        self.forward(key, emit)?;
        self.drop_heads(key, emit)?;
        if self.catalog.leasable(key)? > 0 {
            emit(Effect::Changed { id: self.catalog.destinations.get(key).id });
        }
        let review_at = self.next_review(key)?;
        self.set_queue_timer(key, review_at)
    }

    /// Drops the messages that would be leased next, while a declared queue exceeds its length limits. A purge goes first.
    fn drop_heads(&mut self, key: u32, emit: EffectSink<'_>) -> io::Result<()> {
        while let queue = self.catalog.destinations.get(key)
            && queue.declared().is_some_and(|declared| declared.rules.overflow == LengthOverflow::DropHead)
            && queue.details().purge.is_none()
            && queue.is_too_long((0, 0), 0)
        {
            let turn = self.turn(Task::Remove, key);
            let has_suspects = self.catalog.queue(key)?.suspects > 0;
            let (_, next) = if has_suspects { self.first_ready(key, true)? } else { self.first_for_poller(key)? };
            if !self.may_remove(turn) {
                self.report_stop_in(Work::Length, key, next.start);
                return self.review_in_next_entry(key);
            }
            self.spend_removal(turn, 1);
            self.drop_for_length(key, next.start)?;
            self.issue_due_receipts(emit);
        }
        Ok(())
    }

    /// The next time at which the queue at `key` has work without a command.
    fn next_review(&mut self, key: u32) -> io::Result<Option<Time>> {
        if let Some(stamp) = self.catalog.paused_at {
            // The timer fires when the pause ends, and so serves the consumers that have waited.
            return Ok(Some(stamp.elapsed));
        }
        let queue = self.catalog.queue(key)?;
        let has_ready = self.catalog.destinations.get(key).ready() > 0;
        let limit = queue.settings.rate_limit.filter(|_| has_ready);
        let next_token = limit.and_then(|limit| queue.bucket.next_token(limit, self.catalog.time));
        let end_of_pause = Some(queue.jobs.paused_until).filter(|until| *until > self.catalog.time);
        Ok([
            next_token,
            end_of_pause,
            self.letters_due(key),
            self.suspects_review(key)?,
            self.declined_review(key)?,
            self.results_expiry(key)?,
            self.cancelled_expiry(key)?,
        ]
        .into_iter()
        .flatten()
        .min())
    }

    /// Sets the timers of the queues whose wait for dead letters the entry may have ended. A timer that fires soon stays.
    pub(crate) fn wake_for_letters(&mut self) -> io::Result<()> {
        let soon = Time(self.catalog.time.0.saturating_add(DEAD_LETTER_RETRY_MS.1));
        for log in self.catalog.waiting_letters.take_woken() {
            if let Some(key) = self.catalog.owner_of(log).filter(|_| self.catalog.rules().parks_dead_letters())
                && let timer = self.catalog.queue(key)?.review_at
                && timer.is_none_or(|at| at > soon)
                && let Some(due) = self.letters_due(key).filter(|due| timer.is_none_or(|at| *due < at))
            {
                self.set_queue_timer(key, Some(due))?;
            }
        }
        self.catalog.measure();
        Ok(())
    }

    pub(crate) fn set_queue_timer(&mut self, key: u32, at: Option<Time>) -> io::Result<()> {
        let log = self.catalog.destinations.get(key).log_id();
        let before = self.catalog.queue(key)?.review_at;
        if before != at {
            self.catalog.queue_mut(key)?.review_at = at;
            before.map(|before| self.index.timers.remove(TimerKey::queue(before, log))).transpose()?;
            at.into_iter().for_each(|at| self.index.timers.insert(TimerKey::queue(at, log), Timer::Queue));
        }
        Ok(())
    }

    /// Removes the expired results and overdue declined jobs of the queues whose timer is due, and has those reviewed at the
    /// end of the entry.
    pub(crate) fn wake_queues(&mut self, emit: EffectSink<'_>) -> io::Result<()> {
        while self.budget.allows(Task::WakeQueues) {
            let due = self.index.timers.pop_due(TimerKind::Queue, self.catalog.stamp())?;
            let Some((TimerKey { ids: [log, _], .. }, _)) = due else { break };
            self.budget.spend(Task::WakeQueues, 1);
            if let Some(key) = self.catalog.owner_of(LogId(log)) {
                self.catalog.queue_mut(key)?.review_at = None;
                self.expire_results(key)?;
                self.expire_cancelled(key)?;
                self.dead_letter_declined(key, emit)?;
                self.review_later(key);
            }
        }
        self.report_overdue(Work::QueueTimers, TimerKind::Queue);
        Ok(())
    }
}
