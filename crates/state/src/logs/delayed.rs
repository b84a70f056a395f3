//! Delayed messages: those sent with a delay, those scheduled for an instant, and those that an inbox will retry.
//!
//! A delayed message is deduplicated and made durable like any other. Named recipients get capacity reserved at once,
//! so an accepted message always arrives. The recipients of a publish or broadcast are resolved when it is due, and
//! truncated to the oldest registrations if they exceed the fan-out limit by then.
//!
//! A message whose sender lacks the permission for it when it is due is **suspended**: it stays scheduled, at a deadline
//! that is never reached. A **sweep** over the timers resumes such messages, and cancels those of an account on request, or
//! with their namespace. A message outlives its sender.
//!
//! A due publish is also suspended while a subscriber that must not be skipped has no share left for it. It is then tried
//! again with a backoff.
//!
//! Each copy has a timer, and a row in the **schedule**, which lists the copies by destination. Due messages are
//! delivered before an entry's commands, ordered by due time and then by acceptance.

use std::io;
use std::ops::Bound;

use restante_proto::limits::{FANOUT_MAX, POSTPONE_MS};
use restante_proto::messaging::sharing::Address;
use restante_proto::queue::History;
use restante_proto::request::operation::Outcome;
use restante_proto::{ErrorCode, Id, NamespaceId, Offset, Sequence};

use super::append::Arrival;
use super::timers::DueTimers;
use super::unique::Entry;
use super::work::{Logs, log_or_zero};
use crate::catalog::destination::{Role, counted_bytes};
use crate::catalog::queuing::jobs::{FoundJob, Place};
use crate::catalog::router::{self, Load, Route, Routed, Verdict};
use crate::entry::budget::{Task, Turn};
use crate::entry::context::{EffectSink, RequestError};
use crate::entry::work::{END, Position, Work};
use crate::index::deadline::Deadline;
use crate::index::delays::{Delayed, DelayedTo, scheduled_log};
use crate::index::held_copies::HeldRoute;
use crate::index::log::{CopyKind, Located, Span};
use crate::index::reason::ReleaseReason;
use crate::index::store::inconsistent;
use crate::index::timers::{Timer, TimerKey, TimerKind};

impl Logs<'_> {
    /// Moves the delayed messages that are due into their destinations.
    pub(crate) fn deliver_due(&mut self, emit: EffectSink<'_>) -> io::Result<()> {
        let mut due = DueTimers::new(TimerKind::Delay, Task::Deliver, Work::Delays);
        while let Some((turn, TimerKey { ids: [message, schedule], deadline, .. }, Timer::Delay(delayed))) =
            due.pop(self)?
        {
            self.index.due.remove([schedule, message])?;
            self.budget.spend(turn, 1);
            // A will has no publish ack, and would be false if it came late.
            let is_will = self.is_will(&delayed)?;
            let is_permitted = self.is_permitted(&delayed)?;
            let is_cancelled =
                self.is_cancelled(&delayed) || (is_will && (!is_permitted || self.is_overdrawn(&delayed)));
            let was_due = delayed.was_due.unwrap_or(deadline);
            self.change_reservation(&delayed, -1)?;
            if is_cancelled || self.catalog.wills.is_superseded(delayed.span.run) {
                self.end_delayed(&delayed, ReleaseReason::Cancelled, emit)?;
            } else if self.awaits_dropping(schedule, message)? || self.has_lost_exchange(&delayed) {
                self.end_delayed(&delayed, ReleaseReason::Deregistered, emit)?;
            } else if delayed.is_waiting {
                self.index.jobs.mark([schedule, message])?;
                self.reschedule(Deadline::NEVER, delayed)?;
            } else if !is_permitted {
                self.leave_line([schedule, message])?;
                self.reschedule(Deadline::NEVER, Delayed { was_due: Some(was_due), ..delayed })?;
            } else if let entry @ (Entry::AwaitsTurn | Entry::IsSuperseded) = self.enter([schedule, message])? {
                match entry {
                    Entry::AwaitsTurn => {
                        self.reschedule(Deadline::NEVER, Delayed { is_waiting: true, was_due: None, ..delayed })?
                    }
                    _ => self.end_delayed(&delayed, ReleaseReason::Cancelled, emit)?,
                }
            } else if let Some(route) = self.late_route(turn, &delayed, is_will)? {
                // A nacked or redriven message is marked by its history. A retried job that has an owner was never delivered.
                let is_unseen = delayed.history.is_none() || delayed.owner.is_some();
                let is_marked = !is_will && is_unseen && self.was_due_at_restore(Id(message), was_due);
                let to = delayed.to;
                self.deliver_along(delayed, &route, emit)?;
                if is_marked {
                    self.mark_redelivered(to, &route);
                }
            } else {
                let overdue_ms = was_due.remaining_ms(self.catalog.stamp()).unsigned_abs();
                let due = Deadline::elapsed(self.catalog.time).plus_ms(overdue_ms.clamp(POSTPONE_MS.0, POSTPONE_MS.1));
                self.reschedule(due, Delayed { was_due: Some(was_due), ..delayed })?;
            }
        }
        self.report_overdue(Work::Delays, TimerKind::Delay);
        Ok(())
    }

    /// Whether a message from a backup was due when the restored cluster started, so that the old one may have delivered it.
    fn was_due_at_restore(&self, message: Id, due: Deadline) -> bool {
        let restore = self.catalog.last_restore.filter(|it| message.index() <= it.index);
        restore.and_then(|it| it.started_at).is_some_and(|start| due.remaining_ms(start) <= 0)
    }

    /// Marks the copies that have just arrived. The mark is an offset, so it covers the messages before them too.
    fn mark_redelivered(&mut self, to: DelayedTo, route: &Route) {
        let direct = if let DelayedTo::Log(log) = to { self.catalog.owner_of(log) } else { None };
        for key in route.entered().copied().chain(direct) {
            self.catalog.destination_mut(key).inbox.mark_redelivered();
        }
    }

    /// Whether the message waits in an exchange that was deleted.
    fn has_lost_exchange(&self, delayed: &Delayed) -> bool {
        matches!(delayed.to, DelayedTo::Exchange { exchange, .. } if self.catalog.exchanges.exchange(exchange).is_none())
    }

    /// Whether the unfinished deletion of a destination or a topic covers a delayed copy.
    fn awaits_dropping(&self, schedule: u64, message: u64) -> io::Result<bool> {
        if !self.is_behind || !self.catalog.rules().withholds_removed_messages() {
            return Ok(false);
        }
        let timer = self.index.timers.get(TimerKey::cancel(schedule))?;
        Ok(matches!(timer.as_deref(), Some(Timer::Cancel { from, to }) if (from..=to).contains(&&message)))
    }

    /// Removes a job of the queue at `key`, or its dead letter, unless that is leased. Returns whether it did.
    pub(crate) fn remove_job(
        &mut self,
        key: u32,
        job: &FoundJob,
        reason: ReleaseReason,
        emit: EffectSink<'_>,
    ) -> io::Result<bool> {
        let log = self.catalog.destinations.get(key).log_id();
        let Id(id) = job.info.id;
        match &job.place {
            Place::Queued(message) => self.withdraw(key, message.first, reason, emit),
            Place::DeadLetter(holder, message) => self.withdraw(*holder, message.first, reason, emit),
            Place::Scheduled(_) => self.cancel(log.0, (id, id), reason, &mut 1, emit).map(|_| true),
            Place::Cancelled(_) => self.discard_cancelled(log, Id(id)).map(|()| true),
            Place::Ended(_) => Ok(false),
        }
    }

    /// Whether wills, which are accepted beyond the storage limits, have used up their reserve.
    fn is_overdrawn(&mut self, will: &Delayed) -> bool {
        let budget = will.to.namespace().and_then(|namespace| self.catalog.budget(namespace, None));
        budget.is_some_and(|mut budget| !budget.claim_with_reserve(self.catalog, will.owner.unwrap_or_default(), 0))
    }

    /// Continues the sweep, if one was started. The next entry delivers the messages that it resumes.
    pub(crate) fn sweep_delayed(&mut self, emit: EffectSink<'_>) -> io::Result<()> {
        if self.is_behind {
            let position = self.sweep_position()?;
            self.report_resumed(Work::DelayedSweep, 0, position);
        }
        let was_sweeping = self.catalog.sweep.is_some();
        while self.budget.allows(Task::SweepDelayed)
            && let Some(from) = self.catalog.sweep.take()
            && let Some(([deadline, message, schedule], delayed)) = self.first_delayed(from)?
        {
            self.budget.spend(Task::SweepDelayed, 1);
            let next = schedule.checked_add(1);
            self.catalog.sweep =
                Some(next.map_or([deadline, message.saturating_add(1), 0], |next| [deadline, message, next]));
            if self.is_cancelled(&delayed) {
                self.unschedule([schedule, message])?;
                self.end_delayed(&delayed, ReleaseReason::Cancelled, emit)?;
            } else if let Some(due) = delayed.was_due
                && Deadline(deadline) == Deadline::NEVER
                && self.is_permitted(&delayed)?
            {
                self.unschedule([schedule, message])?;
                self.reschedule(due, Delayed { was_due: None, ..delayed })?;
            }
        }
        if self.catalog.sweep.is_some() {
            let position = self.sweep_position()?;
            self.report_stop(Work::DelayedSweep, 0, position);
        } else if was_sweeping && self.is_behind && self.catalog.rules().ends_cancellation_with_sweep() {
            self.clear_marks();
        }
        Ok(())
    }

    /// The first delayed copy from this deadline, message and schedule on.
    fn first_delayed(&self, [deadline, message, schedule]: [u64; 3]) -> io::Result<Option<([u64; 3], Delayed)>> {
        let kind = TimerKind::Delay as u64;
        let found =
            self.index.timers.table.first([kind, deadline, message, schedule], [kind, u64::MAX, u64::MAX, u64::MAX])?;
        Ok(match found.map(|(row, timer)| (row, timer.into_owned())) {
            Some(([_, row @ ..], Timer::Delay(delayed))) => Some((row, delayed)),
            _ => None,
        })
    }

    fn sweep_position(&self) -> io::Result<Position> {
        let next = self.catalog.sweep.map(|from| self.first_delayed(from)).transpose()?.flatten();
        Ok(next.map_or(END, |([deadline, message, schedule], _)| (deadline.into(), message, log_or_zero(schedule))))
    }

    /// Clears the marks of the accounts that have delayed further messages during the sweep. Left in place, a mark would
    /// cancel the wills of older sessions.
    fn clear_marks(&mut self) {
        let marked = self.catalog.accounts.range(Bound::Unbounded).filter(|(_, it)| it.record.cancelled_below > Id(0));
        for owner in Vec::from_iter(marked.map(|(owner, _)| owner)) {
            self.catalog.update_account(owner, |record| record.cancelled_below = Id(0));
        }
    }

    /// Returns a nacked message that is not in the schedule to its inbox.
    pub(super) fn deliver_retry(&mut self, delayed: Delayed, emit: EffectSink<'_>) -> io::Result<()> {
        self.change_reservation(&delayed, -1)?;
        self.deliver_along(delayed, &Route::default(), emit)
    }

    /// Delivers a delayed copy that is neither scheduled nor reserved for. Only a publish or broadcast uses `route`.
    pub(super) fn deliver_along(&mut self, delayed: Delayed, route: &Route, emit: EffectSink<'_>) -> io::Result<()> {
        let Delayed { to, span, labels, .. } = delayed;
        let run = self.index.runs.get_mut(span.run)?;
        if delayed.history.is_none() {
            run.visible_at = self.catalog.time;
        }
        let expires_at = run.expiry_of(span);
        let arrival = Arrival { span, bytes: run.bytes_of(span)?, priority: run.priority(), labels: &[labels] };
        let log = match to {
            DelayedTo::Log(log) => log,
            DelayedTo::Subscribers { namespace, .. }
            | DelayedTo::LastValue { namespace, .. }
            | DelayedTo::Exchange { namespace, .. } => {
                let mut origin = HeldRoute::Topic;
                for key in route.entered() {
                    self.free_capacity(*key, arrival.bytes, 0, emit)?;
                }
                if let DelayedTo::Exchange { exchange, .. } = to
                    && let Some(name) = self.catalog.exchanges.exchange(exchange).map(|it| it.name.clone())
                {
                    let has_matched = route.recipients.len() + route.skipped.len() > route.suspended.len();
                    self.catalog.count_routed(namespace, &name, 1, !has_matched);
                    origin = HeldRoute::Exchange { name, sender: delayed.owner.unwrap_or_default() };
                }
                if route.is_unroutable() && !matches!(to, DelayedTo::LastValue { .. }) {
                    self.count_unroutable(namespace, 1);
                }
                self.index.add_copies(span, route.recipients.len() as u32)?;
                self.index.add_copies(Span { copy: CopyKind::Retained, ..span }, route.logs.len() as u32)?;
                self.distribute(arrival, (route, &origin), expires_at, emit)?;
                if let DelayedTo::LastValue { change, .. } = to
                    && !self.catalog.wills.has_newer_last_value(span.run)
                {
                    self.change_last_value((namespace, delayed.owner.unwrap_or_default()), span, change)?;
                }
                let run = self.index.runs.get(span.run)?;
                if run.sequence == Sequence(0) {
                    self.catalog.forget_will(span.run);
                } else if let Some(topic) = run.topic() {
                    self.catalog.mark_publish(
                        (namespace, topic.as_str()),
                        None,
                        matches!(to, DelayedTo::LastValue { .. }),
                    );
                }
                // The schedule's own copy has ended, without an outcome.
                self.index.release(span, None)?;
                self.issue_due_receipts(emit);
                return Ok(());
            }
        };
        match (self.catalog.owner_of(log), &delayed.history) {
            (None, _) => self.end_delayed(&delayed, ReleaseReason::Deregistered, emit)?,
            (Some(key), None) => {
                let route = Route { recipients: vec![key], ..Route::default() };
                self.distribute(arrival, (&route, &HeldRoute::default()), expires_at, emit)?;
            }
            (Some(key), Some(history)) if let Some(failures) = delayed.redriven => {
                if history.dead_letter.is_some() && self.catalog.rules().keeps_cancelled_jobs() {
                    // A dead letter that was cancelled and retried is not listed by its task, so a search must examine it.
                    self.catalog.queue_mut(key)?.jobs.listed_from = None;
                }
                self.append_moved(key, arrival, History::clone(history), (failures, false))?;
            }
            (Some(key), Some(history)) => {
                let Offset(offset) = self.append(key, arrival)?;
                *self.history_mut(key, offset)? = History::clone(history);
                if let Some(expires_at) = expires_at {
                    self.expire_later(span.run, expires_at, vec![(log, offset)])?;
                }
            }
        }
        Ok(())
    }

    /// The route of a message that is due, or `None` if a subscriber that must not be skipped has no share left for it, or
    /// is too costly to match. A will cannot wait, and skips that subscriber too.
    fn late_route(&mut self, turn: Turn, delayed: &Delayed, is_will: bool) -> io::Result<Option<Route>> {
        let Some(namespace) = delayed.to.namespace() else { return Ok(Some(Route::default())) };
        let topic = self.index.runs.get(delayed.span.run)?.topic().cloned();
        let bytes = self.index.content_bytes(delayed.span)?;
        let sender = delayed.owner.unwrap_or_default();
        let cost = counted_bytes(1, bytes);
        let crosses = topic.as_ref().is_some_and(|topic| router::crosses_to_bindings(self.catalog, namespace, topic));
        let exchange = if let DelayedTo::Exchange { exchange, .. } = delayed.to { Some(exchange) } else { None };
        let (head, payload_bytes) = if crosses || exchange.is_some() {
            self.read_head(&Located::new(0, delayed.span), turn)?
        } else {
            Default::default()
        };
        let load = Load { bytes, payload_bytes: payload_bytes.into(), ..Load::default() };
        let routed = Routed { namespace, sender, head: &head, is_at_most_once: delayed.is_at_most_once };
        let found = match exchange {
            Some(exchange) => router::for_delayed(self.catalog, exchange, routed),
            None => router::for_topic(self.catalog, topic.as_deref(), routed),
        };
        if self.budget.is_shared() {
            let copies = self.copy_units(found.targets.iter().map(|target| &target.key));
            self.budget.spend_units(turn, found.units + copies);
        } else {
            self.budget.spend(turn, found.lookups as u64);
        }
        if found.is_incomplete && !is_will && self.catalog.rules().keeps_routed_copies() {
            return Ok(None);
        }
        if found.has_held() {
            self.catalog.measure();
        }
        let mut route = Route::to_logs_of(&found);
        route.omitted += found.targets.len().saturating_sub(FANOUT_MAX);
        let mut budget = self.catalog.budget(namespace, None);
        for target in found.targets.into_iter().take(FANOUT_MAX) {
            let catalog = &*self.catalog;
            let owner = catalog.destinations.get(target.key).account;
            // The first copy takes the place of the scheduled message.
            let mut has_share = || {
                budget.as_mut().is_none_or(|budget| {
                    budget.admits_move(catalog, sender, target.key, cost)
                        && (budget.claim_with_reserve(catalog, owner, cost) || route.recipients.is_empty())
                })
            };
            let verdict = match target.verdict(catalog, load) {
                // The publisher has its confirm, so the message exceeds a length limit that would refuse it.
                Verdict::Skip if exchange.is_some() && target.holds_up_publishers() => Verdict::Deliver,
                verdict => verdict,
            };
            let verdict = match verdict {
                missed @ (Verdict::Skip | Verdict::Suspended) => missed,
                verdict if has_share() => verdict,
                _ if target.holds_up_publishers() && !is_will => return Ok(None),
                _ => Verdict::Skip,
            };
            route.add(target, verdict);
        }
        Ok(Some(route))
    }

    /// Counts and releases a delayed copy that will not be delivered.
    pub(super) fn end_delayed(
        &mut self,
        delayed: &Delayed,
        reason: ReleaseReason,
        emit: EffectSink<'_>,
    ) -> io::Result<()> {
        if let Some(owner) =
            delayed.owner.filter(|it| self.catalog.accounts.get(*it).is_some_and(|it| it.record.delayed.count == 0))
        {
            self.catalog.update_account(owner, |record| record.cancelled_below = Id(0));
        }
        self.catalog.forget_will(delayed.span.run);
        // A nacked message was counted when it first arrived.
        let received = u64::from(delayed.history.is_none() || delayed.redriven.is_some());
        match Some(delayed.to)
            .and_then(|to| if let DelayedTo::Log(log) = to { self.catalog.owner_of(log) } else { None })
        {
            Some(key) => {
                self.count_received(key, received);
                self.count_ended(key, reason, 1);
                if self.catalog.destinations.get(key).role == Role::Queue {
                    self.end_delayed_job(key, delayed.span, reason)?;
                }
            }
            None => {
                let totals = &mut self.index.counts.counters;
                totals.received = totals.received.wrapping_add(received);
                reason.add_to(totals, 1);
            }
        }
        self.index.release(delayed.span, Some(reason))?;
        self.issue_due_receipts(emit);
        Ok(())
    }

    pub(crate) fn cancel_scheduled(
        &mut self,
        namespace: NamespaceId,
        to: &Address,
        id: Option<Id>,
        emit: EffectSink<'_>,
    ) -> Result<Outcome, RequestError> {
        let schedule = self.catalog.schedule_of(namespace, to)?;
        let ids = id.map_or((0, u64::MAX), |Id(id)| (id, id));
        self.budget.start_pass(Task::Cancel);
        let (rest, cancelled) = self.with_rows((Task::Cancel, namespace), |logs, left| {
            logs.cancel(schedule, ids, ReleaseReason::Cancelled, left, emit)
        })?;
        match cancelled {
            0 if id.is_some() => Err(ErrorCode::NoSuchMessage.into()),
            messages => Ok(Outcome::Removed { messages, more: rest.is_some(), as_of: None }),
        }
    }

    /// Cancels all delayed messages of a destination that was deleted by the command `by`, and returns whether it had
    /// any. What exceeds the limit of work is left to later entries.
    pub(crate) fn drop_scheduled(&mut self, schedule: u64, by: Id, emit: EffectSink<'_>) -> io::Result<bool> {
        self.budget.start_pass(Task::Cancel);
        let ((), cancelled) =
            self.with_rows(Task::Cancel, |logs, left| logs.continue_dropping(schedule, (0, by.0), left, emit))?;
        Ok(cancelled > 0)
    }

    pub(super) fn continue_dropping(
        &mut self,
        schedule: u64,
        (from, to): (u64, u64),
        work_left: &mut u64,
        emit: EffectSink<'_>,
    ) -> io::Result<()> {
        if let Some(from) = self.cancel(schedule, (from, to), ReleaseReason::Deregistered, work_left, emit)? {
            let timer = TimerKey::cancel(schedule);
            self.index.timers.remove(timer)?;
            self.index.timers.insert(timer, Timer::Cancel { from, to });
        }
        Ok(())
    }

    /// Cancels the delayed messages with ids in `from..=to`. Returns the next id if the work runs out.
    pub(crate) fn cancel(
        &mut self,
        schedule: u64,
        (mut from, to): (u64, u64),
        reason: ReleaseReason,
        work_left: &mut u64,
        emit: EffectSink<'_>,
    ) -> io::Result<Option<u64>> {
        while let Some((row @ [_, id], _)) = self.index.due.first([schedule, from], [schedule, to])? {
            if *work_left == 0 {
                self.report_stop(Work::Cancellation, scheduled_log(schedule).map_or(id, |log| log.0), (0, id, 0));
                return Ok(Some(id));
            }
            let delayed = self.unschedule(row)?.ok_or_else(|| inconsistent("a scheduled message is missing"))?;
            self.end_delayed(&delayed, reason, emit)?;
            from = id;
            *work_left -= 1;
        }
        Ok(None)
    }
}
