//! Releases or fails the jobs that wait for others.
//!
//! A waiting job is stored like a delayed one that is never due. A change to a job [marks](Mark) its node, and the end of the entry
//! works through the marks in steps. A step compares the job's verdict with what one dependent has counted for it, so it does not
//! matter how often or how late it runs.

use std::io;

use restante_proto::job::JobState;
use restante_proto::job::dependencies::{OnFailure, WaitProgress};
use restante_proto::{Id, Time};

use super::work::Logs;
use crate::catalog::queuing::jobs::recorded_job;
use crate::catalog::router::Route;
use crate::entry::budget::Task;
use crate::entry::context::EffectSink;
use crate::entry::work::{Work, WorkBudget};
use crate::index::deadline::Deadline;
use crate::index::delays::Delayed;
use crate::index::log::LogId;
use crate::index::reason::ReleaseReason;
use crate::index::relations::{DELETED_QUEUE, Dependent, DependsOn, JobKey, Mark, Node, Phase, Verdict, Waiter};
use crate::index::store::inconsistent;

/// The rows that one step counts against the budget.
const STEP_ROWS: u64 = 2;
/// Number of nested waiting jobs whose timeouts one relation restarts.
const RESTARTED_TIMEOUTS_MAX: usize = 5;

impl Logs<'_> {
    /// Gives `waiter` its next dependency, which counts as pending. Both must have a node.
    pub(crate) fn add_dependency(&mut self, waiter @ [log, id]: JobKey, dependency: JobKey) -> io::Result<()> {
        let position = self.change_waiter(waiter, |it| {
            it.progress.sent = it.progress.sent.saturating_add(1);
            it.progress.sent - 1
        })?;
        self.index.jobs.dependencies.insert([log, id, position.into()], DependsOn(dependency));
        let dependent = Dependent { log: LogId(log), counted: Verdict::Pending };
        self.index.jobs.dependents.insert([dependency[0], dependency[1], id], dependent);
        self.change_node(dependency, |node| node.dependents = node.dependents.saturating_add(1))
    }

    /// Restarts the timeout of a waiting job that a send names, then that of its first dependent, and so on. Their producer is alive,
    /// but may have to send all of an inner group before the next job that they expect.
    pub(crate) fn restart_timeouts(&mut self, mut job: JobKey) -> io::Result<()> {
        for _ in 0..RESTARTED_TIMEOUTS_MAX {
            let Some(waiter) = self.index.jobs.nodes.get(job)?.and_then(|node| node.waiting()) else { break };
            let at = Time(self.catalog.time.0.saturating_add(waiter.timeout_ms));
            if at == waiter.timeout_at {
                break;
            }
            self.work.sending += 2 * WorkBudget::ROW;
            self.change_waiter(job, |it| it.timeout_at = at)?;
            let Some(outer) = self.index.jobs.first_dependent(job, 0)? else { break };
            job = outer;
        }
        Ok(())
    }

    fn change_waiter<T>(&mut self, job: JobKey, change: impl FnOnce(&mut Waiter) -> T) -> io::Result<T> {
        self.change_node(job, |node| node.waiter.as_mut().map(change))?
            .ok_or_else(|| inconsistent("a dependent does not wait"))
    }

    /// Works through the marks. Each ack of the entry reaches its first dependent whatever the budget. Then queues take turns.
    pub(crate) fn update_dependents(&mut self, emit: EffectSink<'_>) -> io::Result<()> {
        for job in std::mem::take(&mut self.acked_nodes) {
            self.take_step(job, emit)?;
        }
        let mut steps = 0;
        while self.index.jobs.marks.len() > 0 {
            if !self.budget.allows(Task::UpdateDependents) {
                self.report_stop(Work::Dependents, 0, (0, steps, 0));
                return Ok(());
            }
            let jobs = &mut self.index.jobs;
            let next = match jobs.marks.first_in([jobs.turn, 0], [u64::MAX; 2])? {
                None => jobs.marks.first_in([0; 2], [u64::MAX; 2])?,
                next => next,
            };
            let (job, _) = next.ok_or_else(|| inconsistent("a mark is missing"))?;
            jobs.turn = job[0].wrapping_add(1);
            steps += 1;
            self.budget.spend(Task::UpdateDependents, STEP_ROWS);
            self.take_step(job, emit)?;
        }
        self.index.jobs.turn = 0;
        Ok(())
    }

    /// Updates one dependent of a marked job. After the last, it removes one of the job's own dependencies, if they are not needed.
    fn take_step(&mut self, job @ [log, id]: JobKey, emit: EffectSink<'_>) -> io::Result<()> {
        let Some(Mark(from)) = self.index.jobs.marks.remove(job)? else { return Ok(()) };
        if id == DELETED_QUEUE {
            let Some((next, _)) = self.index.jobs.nodes.first([log, from], [log, u64::MAX])? else { return Ok(()) };
            self.index.jobs.marks.insert(job, Mark(next[1].saturating_add(1)));
            return self.end_node(next, JobState::Forgotten);
        }
        self.check_timeout(job, emit)?;
        self.update_key(job)?;
        if let Some(waiter) = self.index.jobs.first_dependent(job, from)? {
            self.count_dependency(waiter, job, emit)?;
            if self.index.jobs.node(job)?.dependents > 1
                && let Some([_, next]) = self.index.jobs.first_dependent(job, waiter[1].saturating_add(1))?
            {
                return self.continue_later(job, next);
            }
        }
        self.trim_continuation(job)?;
        let Some(node) = self.index.jobs.nodes.get(job)?.map(|node| node.into_owned()) else { return Ok(()) };
        match node.waiter {
            Some(waiter) if !self.needs_dependencies(job, &node, waiter)? => self.remove_dependency(job, waiter),
            _ => self.remove_unused_node(job),
        }
    }

    /// Leaves the dependents from the id `from` on to a later step, unless this step has marked the job again.
    fn continue_later(&mut self, job: JobKey, from: u64) -> io::Result<()> {
        if self.index.jobs.marks.get(job)?.is_none() {
            self.index.jobs.marks.insert(job, Mark(from));
        }
        Ok(())
    }

    /// Whether the dependencies of a job can still be read.
    fn needs_dependencies(&self, [log, id]: JobKey, node: &Node, waiter: Waiter) -> io::Result<bool> {
        if node.ended.is_none() || node.is_dead_letter || self.is_kept([log, id])? {
            return Ok(true);
        }
        let Some(key) = self.catalog.owner_of(LogId(log)).filter(|_| waiter.removed == 0) else { return Ok(false) };
        Ok((waiter.progress.is_barrier && node.dependents > 0)
            || recorded_job(self.index, self.catalog.destinations.get(key), Id(id))?.is_some())
    }

    fn remove_dependency(&mut self, job @ [log, id]: JobKey, waiter: Waiter) -> io::Result<()> {
        let Some(DependsOn(other)) = self.index.jobs.dependencies.remove([log, id, waiter.removed.into()])? else {
            self.change_node(job, |node| node.waiter = None)?;
            return self.remove_unused_node(job);
        };
        self.change_waiter(job, |it| it.removed = it.removed.saturating_add(1))?;
        self.remove_dependent(job, other)?;
        self.continue_later(job, u64::MAX)
    }

    /// Counts the current verdict of `dependency` for `job`, and acts on it.
    pub(crate) fn count_dependency(&mut self, job: JobKey, dependency: JobKey, emit: EffectSink<'_>) -> io::Result<()> {
        let verdict = self.index.jobs.node(dependency)?.verdict();
        let before = self.index.jobs.node(job)?;
        if before.continuation.is_some_and(|it| it.job == dependency) {
            return self.follow_continuation(job, dependency);
        }
        let row = self.index.jobs.dependents.get_mut([dependency[0], dependency[1], job[1]])?;
        let counted =
            std::mem::replace(&mut row.ok_or_else(|| inconsistent("a dependent is missing"))?.counted, verdict);
        let policy = self.change_waiter(job, |Waiter { progress, .. }| {
            for (verdict, by) in [(counted, -1), (verdict, 1)] {
                progress.acked = progress.acked.saturating_add_signed(by * i32::from(verdict == Verdict::Acked));
                progress.failed = progress.failed.saturating_add_signed(by * i32::from(verdict.is_failure()));
            }
            progress.on_failure
        })?;
        // A job that was cancelled together with this dependency comes back with it.
        let was_cancelled_by_it = before.waiter.is_some_and(|waiter| match waiter.phase {
            Phase::Waiting => counted == Verdict::Failed(JobState::Cancelled),
            Phase::Failed => counted.is_failure(),
            Phase::Released => false,
        });
        if was_cancelled_by_it
            && !verdict.is_failure()
            && self.index.jobs.cancelled_job(LogId(job[0]), Id(job[1]))?.is_some_and(|kept| kept.follows_dependency)
            && let Some(key) = self.catalog.owner_of(LogId(job[0]))
        {
            self.restore_cancelled(key, Id(job[1]))?;
        }
        let what = match (verdict, policy) {
            (Verdict::Pending | Verdict::Acked, _) | (_, OnFailure::Run) | (Verdict::Retryable, OnFailure::Wait) => {
                if self.index.jobs.node(job)?.verdict() != before.verdict() {
                    self.index.jobs.mark(job)?;
                }
                return self.release_if_complete(job, emit);
            }
            (Verdict::Failed(JobState::Cancelled), _) => return self.fail(job, None, emit),
            (Verdict::Failed(JobState::Expired), _) => "has expired",
            (Verdict::Failed(JobState::Forwarded), _) => "was forwarded by a bridge",
            (Verdict::Failed(JobState::Forgotten), _) => "was deleted",
            _ => "has failed",
        };
        self.fail(job, Some(format!("its dependency, job {}, {what}", dependency[1])), emit)
    }

    /// Lets a waiting job enter its queue, if its dependencies allow that.
    pub(crate) fn release_if_complete(&mut self, job: JobKey, emit: EffectSink<'_>) -> io::Result<()> {
        let Some(waiter @ Waiter { progress, .. }) = self.index.jobs.node(job)?.waiting() else { return Ok(()) };
        let failed = if progress.on_failure == OnFailure::Run { progress.failed } else { 0 };
        if progress.acked.saturating_add(failed) < progress.total {
            return Ok(());
        }
        let Some((_, delayed)) = self.end_wait(job, Phase::Released, emit)? else { return Ok(()) };
        match self.start_clocks(&delayed, waiter)?.filter(|due| due.remaining_ms(self.catalog.stamp()) > 0) {
            _ if progress.is_barrier => self.end_delayed(&delayed, ReleaseReason::Acked, emit),
            None if self.is_permitted(&delayed)? => self.deliver_along(delayed, &Route::default(), emit),
            due => self.reschedule(due.unwrap_or(Deadline::elapsed(self.catalog.time)), delayed),
        }
    }

    /// Starts the delay and the TTL of a job that has stopped waiting. Returns when it is due, unless that is now.
    fn start_clocks(&mut self, job: &Delayed, waiter: Waiter) -> io::Result<Option<Deadline>> {
        if (waiter.delay_ms, waiter.ttl_ms) == (0, 0) {
            return Ok(waiter.not_before);
        }
        let now = self.catalog.stamp();
        let due = Deadline::elapsed(now.elapsed).plus_ms(waiter.delay_ms);
        let end_of_ttl = (waiter.ttl_ms > 0).then(|| due.plus_ms(waiter.ttl_ms));
        let extra = self.index.runs.get_mut(job.span.run)?.extra_mut();
        extra.due = Some(due.to_utc(now));
        extra.expires_at = extra.expires_at.into_iter().chain(end_of_ttl).min_by_key(|it| it.remaining_ms(now));
        Ok(Some(due))
    }

    /// Takes a job out of the schedule, and returns it with the key of its queue, unless it does not wait or that was deleted.
    fn end_wait(&mut self, job: JobKey, phase: Phase, emit: EffectSink<'_>) -> io::Result<Option<(u32, Delayed)>> {
        let (Some(key), Some(_)) = (self.catalog.owner_of(LogId(job[0])), self.index.jobs.node(job)?.waiting()) else {
            return Ok(None);
        };
        self.change_waiter(job, |waiter| waiter.phase = phase)?;
        Ok(self.take_waiting(job, emit)?.map(|delayed| (key, Delayed { is_waiting: false, ..delayed })))
    }

    /// Takes a waiting job out of the schedule. One that a sweep is about to cancel ends now, or it would escape that sweep.
    fn take_waiting(&mut self, job: JobKey, emit: EffectSink<'_>) -> io::Result<Option<Delayed>> {
        let delayed = self.unschedule(job)?.ok_or_else(|| inconsistent("a waiting job is missing"))?;
        if self.is_cancelled(&delayed) {
            return self.end_delayed(&delayed, ReleaseReason::Cancelled, emit).map(|()| None);
        }
        Ok(Some(delayed))
    }

    /// Dead-letters a waiting job with an error. Without one, or without room for it, the job is cancelled. In the first case a
    /// dependency was cancelled, so the job is kept for a retry of that.
    fn fail(&mut self, job: JobKey, error: Option<String>, emit: EffectSink<'_>) -> io::Result<()> {
        let Some((key, delayed)) = self.end_wait(job, Phase::Failed, emit)? else { return Ok(()) };
        if error.is_none() {
            self.keep_delayed(key, &delayed, None, true)?;
        }
        if error.is_none() || !self.can_dead_letter(key, self.index.content_bytes(delayed.span)?) {
            return self.end_delayed(&delayed, ReleaseReason::Cancelled, emit);
        }
        // Only a message in a log can be moved, so it passes through the queue.
        self.deliver_along(delayed, &Route::default(), emit)?;
        let found = self.unready(key, self.message_at(key, self.catalog.destinations.get(key).inbox.end())?)?;
        self.change_errors(key, found.first, |history| history.last_error = error)?;
        self.annotate(key, found.first)?.lacks_dependencies = true;
        self.dead_letter(key, found, emit)
    }

    /// Expires or fails a waiting job whose timer has fired, or sets that timer again if a dependency has arrived meanwhile.
    fn check_timeout(&mut self, job: JobKey, emit: EffectSink<'_>) -> io::Result<()> {
        let Some(waiter) = self.index.jobs.node(job)?.waiting() else { return Ok(()) };
        let WaitProgress { sent, total, .. } = waiter.progress;
        let now = self.catalog.stamp();
        let Some(next) = waiter.next_check(sent < total, now) else { return Ok(()) };
        if self.index.due.get(job)?.is_none_or(|due| due.0 != Deadline::NEVER) {
            return Ok(());
        }
        if sent < total && waiter.timeout_at <= now.elapsed {
            let error = format!("only {sent} of its {total} dependencies were sent before its timeout");
            return self.fail(job, Some(error), emit);
        }
        match self.take_waiting(job, emit)? {
            Some(delayed) if next.remaining_ms(now) > 0 => self.reschedule(next, delayed),
            Some(delayed) => self.end_delayed(&delayed, ReleaseReason::Expired, emit),
            None => Ok(()),
        }
    }
}
