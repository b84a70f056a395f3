//! Puts delayed copies into the schedule and takes them out. [`delayed`](super::delayed) delivers them.

use std::io;

use restante_proto::messaging::mqtt_topic::is_reserved;
use restante_proto::security::permission::{Action, Kind, Permission};
use restante_proto::{Id, Sequence};

use super::work::Logs;
use crate::catalog::destination::{Role, counted_bytes};
use crate::index::deadline::Deadline;
use crate::index::delays::{Delayed, DelayedTo};
use crate::index::store::inconsistent;
use crate::index::timers::{Timer, delay_key};

impl Logs<'_> {
    /// Counts a delayed copy against its destination, or against its sender if it has no single destination.
    pub(crate) fn reserve_for(&mut self, delayed: &Delayed) -> io::Result<()> {
        if self.catalog.rules().ends_cancellation_with_sweep() && self.is_marked(delayed) {
            // The sweep may have passed the copy's new deadline.
            self.catalog.sweep_from(Deadline(0));
        }
        self.change_reservation(delayed, 1)
    }

    pub(super) fn change_reservation(&mut self, delayed: &Delayed, by: i32) -> io::Result<()> {
        let bytes = self.index.content_bytes(delayed.span)? as u32;
        if let Some(owner) = delayed.owner {
            let counted = delayed.to.namespace().map_or(0, |_| counted_bytes(1, bytes.into()));
            let add = |sum: &mut u64, amount: u64| *sum = sum.saturating_add_signed(amount as i64 * i64::from(by));
            let keeps_mark = self.catalog.rules().ends_cancellation_with_sweep();
            self.catalog.update_account(owner, |record| {
                add(&mut record.delayed.count, 1);
                add(&mut record.delayed.bytes, counted);
                add(&mut record.suspended, delayed.was_due.is_some().into());
                if record.delayed.count == 0 && !keeps_mark {
                    record.cancelled_below = Id(0);
                }
            });
        }
        let log = match delayed.to {
            DelayedTo::Exchange { exchange, .. } => {
                self.catalog.count_delayed(exchange, by.into());
                return Ok(());
            }
            DelayedTo::Log(log)
            | DelayedTo::Subscribers { sender: log, .. }
            | DelayedTo::LastValue { sender: log, .. } => log,
        };
        let Some(key) = self.catalog.owner_of(log) else { return Ok(()) };
        let destination = self.catalog.destination_mut(key);
        if delayed.to.namespace().is_some() {
            destination.scheduled = destination.scheduled.saturating_add_signed(by);
            return Ok(());
        }
        if by > 0 {
            destination.inbox.reserve(1, bytes)
        } else {
            destination.inbox.unreserve(1, bytes)
        }
        let details = destination.details_mut();
        let id = delayed.span.first_message().0;
        if let Some(queue) = &mut details.queue {
            queue.add_job_ids(id..id + 1);
            queue.jobs.waiting =
                queue.jobs.waiting.saturating_add_signed(if delayed.is_waiting { by.into() } else { 0 });
        }
        let is_retry = delayed.history.is_some() && delayed.redriven.is_none();
        let count = if is_retry { &mut details.retrying } else { &mut details.delayed };
        *count = count.saturating_add_signed(by.into());
        Ok(())
    }

    pub(super) fn reschedule(&mut self, due: Deadline, delayed: Delayed) -> io::Result<()> {
        self.reserve_for(&delayed)?;
        self.index.insert_delayed(due, delayed)
    }

    /// Takes a delayed copy out of the schedule, if it is there. The caller must release it or schedule it again.
    pub(crate) fn unschedule(&mut self, row: [u64; 2]) -> io::Result<Option<Delayed>> {
        let Some(due) = self.index.due.remove(row)? else { return Ok(None) };
        let Some(Timer::Delay(delayed)) = self.index.timers.remove(delay_key(row, due))? else {
            return Err(inconsistent("a scheduled message has no timer"));
        };
        self.change_reservation(&delayed, -1)?;
        Ok(Some(delayed))
    }

    /// Makes a delayed job due at `due`, if that is earlier. One that waits for its turn is due already.
    pub(crate) fn advance_due(&mut self, job: [u64; 2], due: Deadline) -> io::Result<()> {
        let now = self.catalog.stamp();
        let is_later = |own: Deadline| own != Deadline::NEVER && own.remaining_ms(now) > due.remaining_ms(now);
        if self.index.due.get(job)?.is_some_and(|own| is_later(own.0))
            && let Some(delayed) = self.unschedule(job)?
        {
            self.index.runs.get_mut(delayed.span.run)?.extra_mut().due = Some(due.to_utc(now));
            self.reschedule(due, delayed)?;
        }
        Ok(())
    }

    /// Has the next entry deliver a delayed copy.
    pub(crate) fn make_due(&mut self, row: [u64; 2]) -> io::Result<()> {
        let Some(delayed) = self.unschedule(row)? else { return Ok(()) };
        self.reschedule(Deadline::elapsed(self.catalog.time), Delayed { was_due: None, ..delayed })
    }

    /// Whether a delayed copy would be neither cancelled nor suspended if it were due now.
    pub(crate) fn will_deliver(&self, row: [u64; 2]) -> io::Result<bool> {
        self.index.scheduled_copy(row)?.map_or(Ok(false), |it| Ok(!self.is_cancelled(&it) && self.is_permitted(&it)?))
    }

    /// Whether the message was deleted with the other objects of its account.
    pub(super) fn is_cancelled(&self, delayed: &Delayed) -> bool {
        let account = delayed.owner.and_then(|owner| self.catalog.accounts.get(owner));
        self.is_marked(delayed) || account.is_some_and(|it| self.catalog.cancels_messages_of(&it.record.actor))
    }

    pub(super) fn is_will(&self, delayed: &Delayed) -> io::Result<bool> {
        Ok(delayed.to.namespace().is_some() && self.index.runs.get(delayed.span.run)?.sequence == Sequence(0))
    }

    pub(super) fn is_marked(&self, delayed: &Delayed) -> bool {
        let account = delayed.owner.and_then(|owner| self.catalog.accounts.get(owner));
        account.is_some_and(|it| delayed.span.run < it.record.cancelled_below)
    }

    /// Whether the sender could send the message now. That its credential has expired does not count. A message whose sender was
    /// deleted needs no permission, unless it is a will.
    pub(super) fn is_permitted(&self, delayed: &Delayed) -> io::Result<bool> {
        let Some(account) = delayed.owner.and_then(|owner| self.catalog.accounts.get(owner)) else { return Ok(true) };
        let sender = &account.record.actor;
        if self.catalog.access.is_deleted(sender) && !self.catalog.cancels_messages_of(sender) {
            return self.is_will(delayed).map(|is_will| !is_will);
        }
        let grants = self.catalog.access.grants_of_actor(sender);
        Ok(match delayed.to {
            DelayedTo::Log(log) => {
                self.catalog.owner_of(log).map(|key| self.catalog.destinations.get(key)).is_none_or(|to| {
                    let kind = if to.role == Role::Queue { Kind::Queue } else { Kind::Client };
                    to.is_reply_inbox() || grants.allows(Action::Send, kind, &to.name)
                })
            }
            DelayedTo::Exchange { exchange, .. } => {
                self.catalog.exchanges.exchange(exchange).is_some_and(|it| grants.may_publish(&it.name, ""))
            }
            _ => {
                let run = self.index.runs.get(delayed.span.run)?;
                let is_will = run.sequence == Sequence(0);
                // A will has the permissions of its session.
                let grants = grants.in_session(is_will.then_some(run.from.as_str()));
                match run.topic() {
                    Some(topic) if is_will && is_reserved(topic) && self.catalog.rules().discards_reserved_wills() => {
                        false
                    }
                    Some(topic) => grants.allows(Action::Publish, Kind::Topic, topic),
                    None => grants.includes(&Permission::on_all(Action::Send, Kind::Client)),
                }
            }
        })
    }
}
