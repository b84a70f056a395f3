//! The [`Logs`] type, the work budget of an entry, and the counters that follow every message.

use std::collections::BTreeSet;
use std::io;
use std::ops::Range;

use bytes::Bytes;
use restante_proto::job::JobState;
use restante_proto::messaging::internal::ANONYMOUS;
use restante_proto::queue::{QueueSettings, RetryPolicy};
use restante_proto::{Id, MessageId, Name, NamespaceId, Offset, Time};

use crate::catalog::Catalog;
use crate::catalog::accounting::activity::Event;
use crate::catalog::destination::Role;
use crate::entry::actor::Principal;
use crate::entry::budget::{EntryBudget, Task, Turn};
use crate::entry::context::EffectSink;
use crate::entry::effect::Effect;
use crate::entry::work::{Position, Work, WorkBudget, WorkReport};
use crate::index::Index;
use crate::index::annotations::Annotation;
use crate::index::delays::scheduled_log;
use crate::index::inline::Inline;
use crate::index::log::{CopyKind, Located, LogId, Span};
use crate::index::reason::ReleaseReason;
use crate::index::relations::JobKey;
use crate::index::store::inconsistent;
use crate::index::timers::{Timer, TimerKey};

/// Number of ids that the commands of one entry may take. The other half of the ordinals is for delivery receipts.
pub(crate) const ENTRY_IDS_MAX: u32 = 1 << 15;

/// What the current entry counts besides its budget.
#[derive(Debug, Default)]
pub(crate) struct EntryWork {
    /// Copies made by sends, excluding direct ones. Only 0.2 limits them.
    pub fanout: usize,
    /// What it has taken to resolve recipients and to change sessions. Only 0.2 counts that.
    pub lookups: usize,
    pub receipts_resent: usize,
    /// The units that the current send has taken. See [`Logs::spend_fanout`].
    pub sending: u64,
    /// The units that it took to decide how many messages the current send has.
    pub planning: u64,
    /// Messages appended to queues and retained topics.
    pub appended: u64,
    /// The removals by purges and limits that are set against those, and not against the budget.
    pub removed: u64,
    /// Ranges of leases that settlements have covered.
    pub settled: u64,
    /// The number of objects deleted from accounts.
    pub deleted_objects: u64,
    /// Whether a sweep has asked for more than the budget.
    pub has_stopped_sweep: bool,
    /// Whether a connection has ended, so that its leases are due.
    pub has_ended_connection: bool,
    /// The steps that it has taken to match names against the patterns of policies.
    pub matching_steps: u64,
    /// Calls of `Logs::spare_id`.
    spare_ids: u16,
    /// The bytes that direct sends in this namespace can add before any storage limit needs a check. Whatever else may
    /// store something must clear it.
    pub headroom: Option<(NamespaceId, u64)>,
}

/// The logs of all destinations, for the duration of one entry.
pub(crate) struct Logs<'a> {
    pub catalog: &'a mut Catalog,
    pub index: &'a mut Index,
    pub work: EntryWork,
    pub budget: EntryBudget,
    /// See [`WorkReport::step`].
    pub step: u32,
    /// Whether the entry began with unfinished work, or has stopped some.
    pub(super) is_behind: bool,
    /// Where the entry has stopped and resumed work.
    reports: Vec<Effect>,
    /// The logs to review at the end of the entry.
    pub(super) to_review: BTreeSet<LogId>,
    /// The id of each destination that the entry has appended to, with the first offset and the number of messages.
    appended: Vec<(Id, Offset, u32)>,
    /// The ids of the jobs that the entry has ended.
    ended: Vec<Range<u64>>,
    pub(super) open_row: Option<OpenRow>,
    /// The jobs with a node that the entry has acked.
    pub(super) acked_nodes: BTreeSet<JobKey>,
    pub(super) ending_lease: EndingLease,
    /// The run whose headers the entry has read last, and what it has read.
    pub(super) last_read: Option<(MessageId, Bytes)>,
}

/// The lease whose jobs are being settled.
#[derive(Default)]
pub(super) struct EndingLease {
    pub granted_at: Time,
    pub worker: Option<Name>,
}

/// The row of ended jobs that the entry has written last.
pub(super) struct OpenRow {
    pub key: [u64; 3],
    /// The log, the state and the id of the job that could continue it.
    pub next: Option<(LogId, JobState, MessageId)>,
    /// What its jobs count against the limits.
    pub bytes: u64,
}

impl<'a> Logs<'a> {
    /// Starts an entry with its full budget.
    pub(crate) fn new(catalog: &'a mut Catalog, index: &'a mut Index, budget: EntryBudget, is_behind: bool) -> Self {
        let work = Default::default();
        let step = Default::default();
        let reports = Default::default();
        let to_review = Default::default();
        let appended = Default::default();
        let ended = Default::default();
        let open_row = Default::default();
        let acked_nodes = Default::default();
        let ending_lease = Default::default();
        Self {
            catalog,
            index,
            work,
            budget,
            step,
            is_behind,
            reports,
            to_review,
            appended,
            ended,
            open_row,
            acked_nodes,
            ending_lease,
            last_read: None,
        }
    }

    /// A task of the namespace that has the destination at `key`.
    pub(crate) fn turn(&self, task: Task, key: u32) -> Turn {
        (task, self.catalog.destinations.get(key).namespace).into()
    }

    /// Calls `work` with the rows that are left for a turn, but at least one, and spends those that it takes. Also returns
    /// their number.
    pub(crate) fn with_rows<T>(
        &mut self,
        turn: impl Into<Turn>,
        work: impl FnOnce(&mut Self, &mut u64) -> io::Result<T>,
    ) -> io::Result<(T, u64)> {
        let turn = turn.into();
        let granted = self.budget.rows_left(turn).max(1);
        let mut left = granted;
        let result = work(self, &mut left)?;
        self.budget.spend(turn, granted - left);
        Ok((result, granted - left))
    }

    /// Whether `turn` may route one more message, which is then sent whatever it costs. For `number`, see [`Work::Fanout`].
    pub(crate) fn admit_fanout(&mut self, turn: (Task, NamespaceId), number: u64) -> bool {
        let has_budget = self.budget.allows(turn);
        if !has_budget {
            self.report_stop(Work::Fanout, 0, (0, number, 0));
        }
        has_budget
    }

    /// Spends what the current send of `messages` messages has taken.
    pub(crate) fn spend_fanout(&mut self, turn: (Task, NamespaceId), messages: usize) {
        let units = std::mem::take(&mut self.work.sending) + std::mem::take(&mut self.work.planning);
        let units = units.saturating_sub(self.budget.free_units(messages));
        self.budget.spend_units(turn, units);
    }

    /// Reports that work on `log`, or on the cluster for 0, is left from `position` on.
    pub(crate) fn report_stop(&mut self, work: Work, log: u64, position: Position) {
        self.is_behind = true;
        self.reports.push(Effect::Stopped(Box::new(WorkReport { step: self.step, work, log, position })));
    }

    /// Reports that work on the log at `key` is left from the offset or message `next` on.
    pub(crate) fn report_stop_in(&mut self, work: Work, key: u32, next: u64) {
        self.report_stop(work, self.catalog.destinations.get(key).log_id().0, (0, next, 0));
    }

    /// Whether the timers at the start of the entry have left some of `work`.
    pub(super) fn has_stopped_timers(&self, work: Work) -> bool {
        self.reports.iter().any(|effect| matches!(effect, Effect::Stopped(it) if it.step == 0 && it.work == work))
    }

    pub(super) fn report_resumed(&mut self, work: Work, log: u64, position: Position) {
        self.reports.push(Effect::Resumed(Box::new(WorkReport { step: self.step, work, log, position })));
    }

    /// An id for a destination that is created on demand, by a timer or in the course of another command. No command has
    /// such an ordinal. An entry's limits keep it from creating enough destinations to run out.
    pub(super) fn spare_id(&mut self) -> Id {
        self.work.spare_ids += 1;
        Id::at(self.catalog.applied, (ENTRY_IDS_MAX as u16 - 1) + self.work.spare_ids)
    }

    #[inline]
    pub(crate) fn count_received(&mut self, key: u32, count: u64) {
        self.catalog.touch_destination(key);
        let destination = self.catalog.destinations.get_mut(key);
        self.catalog.activity.count(destination, Event::Received, count);
        destination.meter.receive(self.catalog.time, count);
        // Messages that no consumer could have taken have not waited for one.
        if destination.queue().map_or(destination.inbox.backlog(), |queue| destination.ready() + queue.in_flight) == 0 {
            destination.observed.progress_at = self.catalog.time;
        }
        if destination.role.is_counted() {
            let totals = &mut self.index.counts.counters;
            totals.received = totals.received.wrapping_add(count);
        }
    }

    pub(super) fn count_ended(&mut self, key: u32, reason: ReleaseReason, count: u64) {
        self.catalog.touch_destination(key);
        let destination = self.catalog.destinations.get_mut(key);
        self.catalog.activity.count(destination, Event::Ended(reason), count);
        destination.meter.end(self.catalog.time, reason, count);
        match reason {
            ReleaseReason::Acked | ReleaseReason::Redriven | ReleaseReason::Purged | ReleaseReason::Forwarded => {
                destination.observed.note_progress(self.catalog.time)
            }
            // A dead letter that an exchange routes can come back, so it may be just another redelivery.
            ReleaseReason::DeadLettered if destination.dead_letter_exchange().is_none() => {
                destination.observed.note_progress(self.catalog.time)
            }
            ReleaseReason::Expired | ReleaseReason::Dropped if destination.role == Role::Queue => {
                destination.observed.note_loss(count, self.catalog.time)
            }
            _ => {}
        }
        if destination.role.is_counted() {
            reason.add_to(&mut self.index.counts.counters, count);
        }
    }

    /// Notes for monitoring that the message at `offset` has come back from a consumer without an ack.
    pub(super) fn note_failure(&mut self, key: u32, offset: u64) -> io::Result<()> {
        let destination = self.catalog.destinations.get_mut(key);
        let deliveries = destination.history(self.index, offset)?.map_or(0, |history| history.deliveries);
        destination.observed.note_failure(offset, deliveries, self.catalog.time);
        Ok(())
    }

    /// Returns a message's annotation, which is added if it has none.
    pub(super) fn annotate(&mut self, key: u32, offset: u64) -> io::Result<&mut Annotation> {
        let log = self.catalog.destinations.get(key).log_id();
        if self.catalog.destinations.get(key).annotation(self.index, offset)?.is_none() {
            self.insert_annotation(key, offset, Annotation::default());
        }
        let annotation = self.index.annotations.get_mut([log.0, offset])?;
        let annotation = annotation.ok_or_else(|| inconsistent("an annotation is missing"))?;
        self.index.changed_text_bytes += annotation.error_bytes();
        Ok(annotation)
    }

    pub(super) fn insert_annotation(&mut self, key: u32, offset: u64, annotation: Annotation) {
        let destination = self.catalog.destination_mut(key);
        let log = destination.log_id();
        let annotated = &mut destination.details_mut().annotated;
        annotated.count = annotated.count.saturating_add(1);
        annotated.last = annotated.last.max(offset);
        self.index.annotations.insert([log.0, offset], annotation);
    }

    /// Whether `job` is cancelled, and its queue keeps it.
    pub(super) fn is_kept(&self, [log, id]: JobKey) -> io::Result<bool> {
        Ok(self.catalog.owner_of(LogId(log)).is_some() && self.index.jobs.cancelled_job(LogId(log), Id(id))?.is_some())
    }

    /// The key of an account's anonymous sender, which is added if it is missing.
    pub(crate) fn ensure_anonymous(&mut self, account: (NamespaceId, Principal)) -> u32 {
        self.catalog.destinations.anonymous_key(account.1).unwrap_or_else(|| {
            let id = self.spare_id();
            let name = Name::new(ANONYMOUS).expect("the constant is a valid name");
            self.catalog.add_destination(id, Role::Anonymous, account, name)
        })
    }

    /// The key of the dead-letter queue of the destination at `key`, which is added if it is missing.
    pub(super) fn ensure_dead_letter_queue(&mut self, key: u32) -> u32 {
        let destination = self.catalog.destinations.get(key);
        let name = self.catalog.dead_letter_queue(destination);
        let account = (destination.namespace, destination.account);
        self.catalog.destinations.queue_key(account.0, &name).unwrap_or_else(|| {
            let id = self.spare_id();
            let settings = QueueSettings { retry: RetryPolicy::UNLIMITED, ..self.catalog.initial_settings() };
            self.catalog.add_queue(id, account, name, settings)
        })
    }

    /// Whether a turn of [`Task::Remove`] may remove more. An entry may always remove as many messages as it has appended.
    pub(super) fn may_remove(&self, turn: Turn) -> bool {
        match self.budget.is_shared() {
            true => self.work.removed < self.work.appended || self.budget.allows(turn),
            false => self.work.removed < self.work.appended + self.budget.rows_left(turn),
        }
    }

    pub(super) fn spend_removal(&mut self, turn: Turn, rows: u64) {
        if self.budget.is_shared() {
            let free = rows.min(self.work.appended - self.work.removed);
            self.work.removed += free;
            self.budget.spend(turn, rows - free);
        } else {
            self.work.removed += rows;
        }
    }

    /// Whether a sweep may take one more row, which is then spent.
    pub(super) fn take_sweep_budget(&mut self) -> bool {
        let has_budget = self.budget.allows(Task::Sweep);
        self.budget.spend(Task::Sweep, has_budget.into());
        self.work.has_stopped_sweep |= !has_budget;
        has_budget
    }

    /// Whether the entry may delete one more object or last value. The caller adds its cost.
    pub(crate) fn admit_deletion(&mut self, turn: Turn) -> bool {
        let has_budget = self.budget.allows(turn);
        if has_budget {
            self.work.deleted_objects += 1;
        } else {
            self.report_stop(Work::Deletion, 0, (0, self.work.deleted_objects, 0));
        }
        has_budget
    }

    /// Has a log reviewed at the end of the entry.
    pub(crate) fn review_later(&mut self, key: u32) {
        self.to_review.insert(self.catalog.destinations.get(key).log_id());
    }

    /// Has a log reviewed in the next entry that has the budget for it.
    pub(super) fn review_in_next_entry(&mut self, key: u32) -> io::Result<()> {
        let timer = TimerKey::review(self.catalog.destinations.get(key).log_id());
        self.index.timers.remove(timer)?;
        self.index.timers.insert(timer, Timer::Review);
        Ok(())
    }

    /// Whether an unfinished purge covers the message at `offset`, which must then not move to another log.
    pub(crate) fn awaits_purge(&self, key: u32, offset: u64) -> bool {
        let purge = self.catalog.destinations.get(key).details().purge;
        self.catalog.rules().withholds_removed_messages()
            && purge.is_some_and(|(from, to)| (from..=to).contains(&offset))
    }

    /// The part of [`Self::append`] that all logs have in common, which is all that an inbox needs.
    #[inline]
    pub(super) fn append_to_log(&mut self, key: u32, span: Span, inline: Option<Inline>, bytes: u64) -> Located {
        self.catalog.touch_destination(key);
        let destination = self.catalog.destinations.get_mut(key);
        destination.inbox.usage.backlog_bytes += bytes;
        if span.copy == CopyKind::Replayed {
            destination.inbox.usage.replayed += u64::from(span.count);
            destination.inbox.usage.replayed_bytes += bytes;
        }
        self.index.tail_spans += 1;
        if destination.role != Role::Topic {
            self.index.counts.backlog += u64::from(span.count);
            self.index.counts.backlog_bytes += bytes;
        }
        if destination.inbox.backlog() == 0 && destination.tier().messages == 0 {
            destination.observed.oldest = (destination.inbox.end() + 1, self.catalog.time);
        }
        let first = destination.inbox.log.append(span, inline);
        match self.appended.get_mut(destination.observed.appended_slot as usize) {
            Some((id, _, count)) if *id == destination.id => *count += u32::from(span.count),
            _ => {
                destination.observed.appended_slot = self.appended.len() as u32;
                self.appended.push((destination.id, Offset(first), span.count.into()));
            }
        }
        Located::new(first, span)
    }

    /// Has those who wait for the jobs with these ids woken at the end of the entry.
    pub(crate) fn note_ended(&mut self, ids: Range<u64>) {
        match self.ended.last_mut() {
            Some(last) if last.end == ids.start => last.end = ids.end,
            _ => self.ended.push(ids),
        }
    }

    /// Reports the jobs that the entry has ended, what it has appended with one effect for each destination, and the
    /// work that spans entries.
    pub(crate) fn report_changes(&mut self, emit: EffectSink<'_>) {
        if self.is_behind {
            self.catalog.changes.bulk += self.budget.spent() / WorkBudget::ROW;
        }
        if !self.ended.is_empty() {
            emit(Effect::JobsEnded(std::mem::take(&mut self.ended)));
        }
        for (registration, offset, count) in std::mem::take(&mut self.appended) {
            emit(Effect::Appended { registration, offset, count });
        }
        std::mem::take(&mut self.reports).into_iter().for_each(emit);
    }
}

/// How a number in the schedule appears in a [`Position`].
pub(super) fn log_or_zero(schedule: u64) -> u64 {
    scheduled_log(schedule).map_or(0, |log| log.0)
}
