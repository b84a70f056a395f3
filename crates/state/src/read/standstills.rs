//! Finds the queues, inboxes and cursors whose work stands still, fails or vanishes.
//!
//! **Progress** means that messages end by an ack, as dead letters or by an operator's hand. Redeliveries and polls are none. A server
//! notes the times of progress while it applies entries, so a scan examines only memory until it has a suspicion.
//!
//! What is intended is not reported: a pause, a rate limit, a delay, a delay queue, the countdowns that Celery and Dramatiq hold, an
//! offline client, a job that reports progress, and one that is within its queue's timeout.

use std::collections::BTreeSet;
use std::io;
use std::ops::Bound;

use restante_proto::limits::{DEAD_LETTER_WARNING_PERCENT, STANDSTILL_MS, TOPIC_WARNING_PERCENT};
use restante_proto::monitoring::explanation::{Cause, Step};
use restante_proto::queue::controls::QueueProblem;
use restante_proto::request::command::{header, task_and_payload};
use restante_proto::security::permission::Grants;
use restante_proto::{Name, Time};

use super::pages::{Reader, is_visible};
use super::scan::{Scan, ScanStep, ScanStop};
use super::subscribers::{StandstillDetail, Subscriber, is_full};
use super::why::Link;
use crate::catalog::destination::{Destination, Queue, Role, counted_bytes};
use crate::catalog::messaging::bridge_end::BRIDGE_BUILD;
use crate::catalog::queuing::consumers::QueueConsumer;
use crate::entry::actor::Principal;
use crate::entry::work::WorkBudget;
use crate::index::jobs::task_key;
use crate::index::log::Located;

/// This many failed deliveries without an ack are no coincidence.
const FAILURES_MIN: u64 = 3;

/// A job is not stuck before it has run this many times as long as its task usually does, or has been silent this many times as long
/// as it was between two of its progress reports.
const USUAL_TIME_FACTOR: u64 = 3;

/// A worker has this many milliseconds to report a start after it has attached, got its first lease, or given a job back. Without
/// that time, a queue would be reported at the very moment at which its wait ends.
const START_MS: u64 = 15_000;

/// Number of a queue's oldest messages, and of the leases at each end of an AMQP consumer, that are examined.
const SAMPLED_MAX: usize = 16;

/// The header of a Celery task that its worker holds until it is due.
const CELERY_ETA: &str = "eta";

/// The end of the name of a queue whose messages Dramatiq's workers hold until they are due.
const DRAMATIQ_DELAY_SUFFIX: &str = ".DQ";

/// Where work stands still.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum StandstillPlace {
    /// The queue with this name.
    Queue(Name),
    /// The inbox of this client.
    Inbox(Name),
    /// The retained topic with this name.
    Topic(Name),
    /// A cursor of a retained topic.
    Cursor {
        /// The topic's name.
        topic: Name,
        /// The cursor's name.
        name: Name,
    },
}

/// Work that stands still, fails or vanishes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Standstill {
    /// Where it is.
    pub place: StandstillPlace,
    /// What is wrong. An inbox or a cursor has [`QueueProblem::JobStuck`] if its consumer does not ack. A retained topic has
    /// [`QueueProblem::QueueFull`] if it is at or near a quota. With a [`Self::detail`], this is the problem whose mute applies.
    pub problem: QueueProblem,
    /// Number of the messages that it concerns. For [`QueueProblem::JobsFailing`] it counts failed deliveries, and for
    /// [`QueueProblem::DeadLettersHigh`] and for a retained topic percent.
    pub count: u64,
    /// How long it has lasted in milliseconds, or 0 if that is unknown or does not matter.
    pub duration_ms: u64,
    /// The job or the queue at its root, if there is one.
    pub root: Option<Box<Step>>,
    /// Whether it resolves itself, and so is only a note.
    pub is_minor: bool,
    /// Whether an operator has muted it.
    pub is_muted: bool,
    /// Set if it concerns the routes to a subscriber.
    pub detail: Option<StandstillDetail>,
}

/// A worker's process. See [`QueueConsumer::process`].
type Process = (Principal, String, u32);

/// The examination of one destination.
struct Examiner<'a, 'r> {
    reader: &'a Reader<'r>,
    grants: &'a Grants,
    now: Time,
    step: &'a mut ScanStep,
    /// The processes that are busy with a job that may take long. Computed when it is first needed.
    occupied: &'a mut Option<BTreeSet<Process>>,
    visit: &'a mut dyn FnMut(Standstill),
}

impl<'a> Scan<'a, u64> {
    /// Calls `visit` for the standstills in what `grants` may monitor. The result is the number of units of work that it took.
    pub fn standstills(grants: &'a Grants, now: Time, mut visit: impl FnMut(Standstill) + Send + 'a) -> Self {
        let mut roles = vec![Role::Client, Role::Topic, Role::Queue];
        let mut from = Bound::Unbounded;
        let mut occupied = None;
        let mut units = 0;
        Scan::new(move |reader, step| {
            let now = now.max(reader.catalog.time);
            let mut examiner = Examiner { reader, grants, now, step, occupied: &mut occupied, visit: &mut visit };
            while let Some(&role) = roles.last() {
                let start = from.clone();
                for destination in reader.catalog.destinations.range(grants.namespace(), role, start.as_ref()) {
                    let before = examiner.step.spent();
                    if let Err(stop) = examiner.step.begin_item() {
                        from = Bound::Included(destination.name.clone());
                        return Err::<_, ScanStop>(stop);
                    }
                    examiner.examine(destination)?;
                    units += examiner.step.spent() - before;
                }
                roles.pop();
                from = Bound::Unbounded;
            }
            Ok(units)
        })
    }
}

impl Examiner<'_, '_> {
    fn examine(&mut self, destination: &Destination) -> io::Result<()> {
        let is_idle = destination.messages() == 0
            && destination.details().retrying == 0
            && destination.observed.setbacks.is_none()
            && destination
                .queue()
                .is_none_or(|queue| queue.dead_letters_in.is_none() && destination.inbox.used_slots() == 0);
        let is_subscribed_queue = destination.role == Role::Queue && destination.config.is_some();
        // The broker reports the problems of a bridge from its description.
        if (is_idle && !is_subscribed_queue)
            || destination.bridge().is_some()
            || !self.step.shows(self.grants, destination)
        {
            return Ok(());
        }
        if is_subscribed_queue && let Some(detail) = self.subscriber(destination).unstated_skip() {
            self.report_subscriber(destination, QueueProblem::MessagesSkipped, detail);
        }
        if is_idle {
            return Ok(());
        }
        match destination.role {
            Role::Topic => self.examine_quota(destination),
            _ => self.examine_room(destination)?,
        }
        match destination.queue() {
            Some(queue) => self.examine_queue(destination, queue),
            // Nothing is delivered until a restored cluster is resumed.
            None if self.reader.catalog.paused_at.is_some() => Ok(()),
            None if destination.role == Role::Topic => self.examine_cursors(destination),
            None => {
                self.examine_inbox(destination);
                Ok(())
            }
        }
    }

    /// The milliseconds since `time`, as far as this server has observed them.
    fn since(&self, time: Time) -> u64 {
        self.now.0.saturating_sub(time.max(self.reader.catalog.loaded_at).0)
    }

    fn subscriber<'s>(&'s mut self, of: &'s Destination) -> Subscriber<'s> {
        Subscriber { reader: self.reader, of, now: self.now, step: self.step }
    }

    fn report(&mut self, of: &Destination, problem: QueueProblem, count: u64, duration_ms: u64, root: Option<Step>) {
        let standstill = Standstill { duration_ms, root: root.map(Box::new), ..self.standstill(of, problem, count) };
        (self.visit)(standstill);
    }

    fn report_subscriber(&mut self, of: &Destination, problem: QueueProblem, detail: StandstillDetail) {
        let standstill = Standstill {
            is_minor: matches!(detail, StandstillDetail::UnstatedSkip { .. }),
            detail: Some(detail),
            ..self.standstill(of, problem, of.inbox.used_slots())
        };
        (self.visit)(standstill);
    }

    fn standstill(&self, of: &Destination, problem: QueueProblem, count: u64) -> Standstill {
        let is_minor = match problem {
            QueueProblem::JobsSuspected => true,
            QueueProblem::JobsDeclined => self.reader.catalog.declined_by_all(of).next().is_none(),
            _ => false,
        };
        let (place, is_muted) = match of.queue() {
            Some(queue) => {
                (StandstillPlace::Queue(of.name.clone()), queue.mutes_at(self.now).any(|it| it.problem == problem))
            }
            None if of.role == Role::Topic => (StandstillPlace::Topic(of.name.clone()), false),
            None => (StandstillPlace::Inbox(of.name.clone()), false),
        };
        Standstill { place, problem, count, duration_ms: 0, root: None, is_minor, is_muted, detail: None }
    }

    fn describe(&mut self, link: Link) -> io::Result<Step> {
        Ok(self.reader.describe_link(self.grants, link, self.now, self.step)?.0)
    }

    fn describe_message(&mut self, of: &Destination, message: &Located) -> io::Result<Step> {
        self.describe(Link::Job([of.log_id().0, message.span.first_message().0]))
    }

    fn examine_inbox(&mut self, client: &Destination) {
        let stalled_ms = self.since(client.observed.progress_at);
        if let Some((failures, duration_ms)) = self.repeated_failures(client) {
            self.report(client, QueueProblem::JobsFailing, failures, duration_ms, None);
        } else if client.inbox.connected_server().is_some() && client.messages() > 0 && stalled_ms >= STANDSTILL_MS {
            self.report(client, QueueProblem::JobStuck, client.messages(), stalled_ms, None);
        }
    }

    /// Reports a queue that is full, and a queue or an inbox that will make the publishers of its topics wait.
    fn examine_room(&mut self, of: &Destination) -> io::Result<()> {
        let catalog = self.reader.catalog;
        let Some(key) = catalog.owner_of(of.log_id()) else { return Ok(()) };
        if let Some(filling) = self.subscriber(of).filling(key)? {
            self.report_subscriber(of, QueueProblem::QueueFull, StandstillDetail::Filling(filling));
        } else if of.role == Role::Queue && !catalog.is_offline(key) && is_full(catalog, key) {
            self.report(of, QueueProblem::QueueFull, of.inbox.used_slots(), 0, None);
        }
        Ok(())
    }

    /// Reports a retained topic by how much of its quota it would use with one more message of its usual size.
    fn examine_quota(&mut self, topic: &Destination) {
        let quota = self.reader.catalog.topic_quota(topic);
        let messages = topic.inbox.used_slots();
        let bytes = counted_bytes(messages, topic.inbox.used_bytes());
        let percent = |used: u64, limit: u64| used.saturating_mul(100) / limit.max(1);
        let used = percent(messages, quota.max_messages).max(percent(bytes + bytes / messages.max(1), quota.max_bytes));
        if used >= TOPIC_WARNING_PERCENT {
            self.report(topic, QueueProblem::QueueFull, used, 0, None);
        }
    }

    fn examine_cursors(&mut self, topic: &Destination) -> io::Result<()> {
        for (name, cursor) in self.reader.cursors_after(topic, None) {
            self.step.spend(1);
            let idle_ms = self.now.0.saturating_sub(cursor.last_seen.0);
            if cursor.consumer.is_none() || cursor.position >= topic.inbox.end() || idle_ms < STANDSTILL_MS {
                continue;
            }
            self.step.spend(8 * WorkBudget::ROW);
            let age_ms = self.reader.age_after(topic, cursor.position, self.now)?.unwrap_or(0);
            if age_ms >= STANDSTILL_MS {
                (self.visit)(Standstill {
                    place: StandstillPlace::Cursor { topic: topic.name.clone(), name: name.clone() },
                    problem: QueueProblem::JobStuck,
                    count: topic.count_after(self.reader.index, cursor.position)?,
                    duration_ms: age_ms.min(idle_ms),
                    root: None,
                    is_minor: false,
                    is_muted: false,
                    detail: None,
                });
            }
        }
        Ok(())
    }

    fn examine_queue(&mut self, of: &Destination, queue: &Queue) -> io::Result<()> {
        let catalog = self.reader.catalog;
        self.step.spend(self.reader.description_units(of));
        self.examine_limits(of, queue);
        let cause = catalog.ready_cause(of)?;
        let has_stuck_job = self.examine_leases(of, queue)?;
        if matches!(cause, Cause::ClusterPaused | Cause::QueuePaused) {
            return Ok(());
        }
        let holds_dead_letters = catalog.destinations.is_dead_letter_queue(of);
        let stalled_ms = self.since(of.observed.progress_at);
        let is_stalled = stalled_ms >= STANDSTILL_MS && !has_stuck_job;
        match cause {
            Cause::NoConsumer if holds_dead_letters => self.report_dead_letters(of, queue, stalled_ms),
            Cause::ResultsLimit if of.ready() > 0 => self.report(of, QueueProblem::ResultsFull, of.ready(), 0, None),
            Cause::NoConsumer if self.expects_consumer(of, queue)? => {
                let losses = of.observed.setbacks.as_ref().filter(|it| it.lost > 0 && self.is_recent(it.last_loss_at));
                // A worker that polls is not seen between its requests, but a failed delivery shows that it was there.
                let had_consumer = of
                    .observed
                    .setbacks
                    .as_ref()
                    .is_some_and(|it| it.failures > 0 && self.is_recent(it.last_failure_at));
                if is_stalled && of.ready() > 0 && !had_consumer && self.repeated_failures(of).is_none() {
                    self.report(of, QueueProblem::NoConsumer, of.ready(), stalled_ms, None);
                } else if let Some(losses) = losses.filter(|_| of.dead_letter_exchange().is_none()) {
                    self.report(of, QueueProblem::MessagesExpired, losses.lost, 0, None);
                }
            }
            Cause::Bridge if let left @ 1.. = queue.suspects + queue.declined_count() => {
                // The jobs that a bridge takes are progress, so only the age of the oldest tells whether these wait for long.
                let age_ms = self.reader.age_after(of, 0, self.now)?.unwrap_or(0);
                if age_ms >= STANDSTILL_MS {
                    self.report(of, QueueProblem::NoConsumer, left, age_ms, None);
                }
            }
            Cause::AllBusy if is_stalled && self.repeated_failures(of).is_none() => {
                self.examine_starvation(of, queue, stalled_ms)?
            }
            _ => {}
        }
        self.examine_failures(of, queue)
    }

    /// Reports the conditions that need no time to tell.
    fn examine_limits(&mut self, of: &Destination, queue: &Queue) {
        let catalog = self.reader.catalog;
        let declined_by_all = catalog.declined_by_all(of).map(|lane| lane.ready).sum();
        let declined_by_some =
            queue.declined.iter().filter(|lane| lane.builds != [BRIDGE_BUILD]).map(|lane| lane.ready).sum();
        let percent = catalog.dead_letter_percent(of);
        for (problem, count) in [
            (QueueProblem::JobsDeclined, if declined_by_all > 0 { declined_by_all } else { declined_by_some }),
            (QueueProblem::JobsSuspected, queue.suspects),
            (QueueProblem::DeadLettersHigh, if percent >= DEAD_LETTER_WARNING_PERCENT { percent } else { 0 }),
        ] {
            if count > 0 {
                self.report(of, problem, count, 0, None);
            }
        }
        if let Some(declared) = of.declared().filter(|declared| !declared.parked.is_empty()) {
            let targets = declared.parked.keys().filter_map(|log| catalog.owner_of(*log));
            let target = targets.map(|key| catalog.destinations.get(key)).find(|it| is_visible(self.grants, it));
            let root = target.map(|target| Step::new(Cause::FullTarget, Some(target.name.clone())));
            let parked = declared.held_letters() - declared.waiting_dead_letters;
            self.report(of, QueueProblem::DeadLettersWaiting, parked, 0, root);
        }
    }

    /// Reports the messages of a dead-letter queue without a consumer, each under the queue that it came from if that is known.
    fn report_dead_letters(&mut self, holder: &Destination, queue: &Queue, stalled_ms: u64) {
        let catalog = self.reader.catalog;
        let root = || Some(Step::new(Cause::DeadLettered, Some(holder.name.clone())));
        let mut others = holder.messages();
        for (log, (count, _)) in &queue.dead_letters_from {
            let origin = catalog.owner_of(*log).map(|key| catalog.destinations.get(key));
            if let Some(origin) = origin.filter(|origin| self.step.shows(self.grants, origin)) {
                self.report(origin, QueueProblem::DeadLetters, *count, 0, root());
                others = others.saturating_sub(*count);
            }
        }
        if others > 0 {
            self.report(holder, QueueProblem::DeadLetters, others, stalled_ms, root());
        }
    }

    /// Whether a queue is meant to have a consumer now.
    fn expects_consumer(&mut self, of: &Destination, queue: &Queue) -> io::Result<bool> {
        let catalog = self.reader.catalog;
        let is_of_offline_sessions =
            queue.ends_with_group && catalog.owner_of(of.log_id()).is_some_and(|key| catalog.is_offline(key));
        // Celery's result queues are like this, and their results need not be read.
        let is_temporary = of.declared().is_some_and(|it| it.declaration.auto_delete && it.rules.expires_ms.is_some());
        if is_of_offline_sessions || is_temporary {
            return Ok(false);
        }
        // A delay queue passes its messages on to an exchange when they expire.
        if of.dead_letter_exchange().is_none() {
            return Ok(true);
        }
        self.step.spend(2 * WorkBudget::ROW);
        let Some(first) = of.inbox.log.first(&self.reader.index.spans, 0, u64::MAX)? else { return Ok(false) };
        Ok(queue.settings.ttl_ms.is_none() && self.reader.index.run_of(&first)?.expiry_of(first.span).is_none())
    }

    fn is_recent(&self, time: Time) -> bool {
        self.now.0.saturating_sub(time.0) < STANDSTILL_MS
    }

    /// The number of failed deliveries and for how long they have gone on, if there has been no ack meanwhile.
    fn repeated_failures(&self, of: &Destination) -> Option<(u64, u64)> {
        let setbacks = of.observed.setbacks.as_ref()?;
        let duration_ms = self.since(setbacks.first_failure_at);
        // One burst of failures has ended, even while its last failure is still recent.
        let is_spread = setbacks.last_failure_at.0.saturating_sub(setbacks.first_failure_at.0) >= STANDSTILL_MS / 2;
        let goes_on = (is_spread && self.is_recent(setbacks.last_failure_at)) || of.details().retrying > 0;
        (setbacks.failures >= FAILURES_MIN && duration_ms >= STANDSTILL_MS && goes_on)
            .then_some((setbacks.failures, duration_ms))
    }

    /// Reports a queue in which all jobs fail, or else one job that keeps failing or blocks its key by that.
    fn examine_failures(&mut self, of: &Destination, queue: &Queue) -> io::Result<()> {
        let index = self.reader.index;
        let mut example = None;
        let mut from = 0;
        for _ in 0..if of.details().retrying > 0 { SAMPLED_MAX } else { 0 } {
            let Some((message, annotation)) = self.reader.next_annotated(of, from, self.step)? else { break };
            from = message.first + 1;
            let attempts = annotation.history.as_ref().map_or(0, |history| history.attempts);
            if annotation.retry_at.is_none() || attempts == 0 {
                continue;
            }
            // The time that the job has waited before its first attempt did not block its key.
            let age_ms = match annotation.failures.first() {
                Some(first) => {
                    self.reader.catalog.utc.0.saturating_sub(first.started_at.0) + self.since(self.reader.catalog.time)
                }
                None => self.now.0.saturating_sub(of.entered_at(index, &message)?.0),
            };
            if annotation.link.is_some_and(|link| link.next != 0) && age_ms >= STANDSTILL_MS {
                let root = self.describe_message(of, &message)?;
                self.report(of, QueueProblem::KeyBlocked, queue.blocked, age_ms, Some(root));
                return Ok(());
            }
            example = example.or(Some(message));
        }
        // The backoff of a job that has failed very often can be longer than the time that counts as recent.
        let is_retrying =
            |offset| of.annotation(index, offset).is_ok_and(|it| it.is_some_and(|it| it.retry_at.is_some()));
        let looping = of.observed.setbacks.as_ref().and_then(|it| it.looping);
        let looping = looping.filter(|(offset, at)| self.is_recent(*at) || is_retrying(*offset));
        let looping =
            looping.map(|(offset, _)| of.inbox.log.first(&index.spans, offset, offset)).transpose()?.flatten();
        let mut failures = self.repeated_failures(of);
        if let Some(message) = &looping {
            let deliveries = of.history(index, message.first)?.map_or(0, |history| history.deliveries);
            let age_ms = self.now.0.saturating_sub(of.entered_at(index, message)?.0);
            let exhausted_at = of.observed.setbacks.as_ref().and_then(|it| it.exhausted_at);
            let is_certain = age_ms >= STANDSTILL_MS || exhausted_at.is_some_and(|at| self.is_recent(at));
            failures = failures.or(is_certain.then_some((deliveries.into(), age_ms)));
        }
        if let Some((count, duration_ms)) = failures {
            let root = looping.or(example).map(|message| self.describe_message(of, &message)).transpose()?;
            self.report(of, QueueProblem::JobsFailing, count, duration_ms, root);
        }
        Ok(())
    }

    /// Reports the job that has been stuck for the longest time, if there is one. Returns whether there is.
    fn examine_leases(&mut self, of: &Destination, queue: &Queue) -> io::Result<bool> {
        if queue.in_flight == 0 {
            return Ok(false);
        }
        let mut longest = None;
        let mut workers = 0;
        for consumer in self.reader.consumers_of(of) {
            let stuck = self.stuck_lease(of, consumer)?;
            workers += u64::from(stuck.is_some());
            longest = longest.max(stuck);
        }
        let Some((duration_ms, offset)) = longest else { return Ok(false) };
        let root = self.describe_message(of, &of.message_at(self.reader.index, offset)?)?;
        self.report(of, QueueProblem::JobStuck, workers, duration_ms, Some(root));
        Ok(true)
    }

    /// For how many milliseconds a consumer has been stuck with a job, and the offset of that job.
    fn stuck_lease(&mut self, of: &Destination, consumer: &QueueConsumer) -> io::Result<Option<(u64, u64)>> {
        // The timeout says how long a job may take. One that takes longer is stuck only if its worker does not stop it.
        if let Some(timeout_ms) = self.reader.catalog.job_timeout_ms(consumer) {
            let stopping = consumer.started_leases().next().filter(|(_, lease)| lease.stop.is_some());
            return Ok(stopping.and_then(|(tags, lease)| {
                let running_ms = self.since(lease.timed_from()?);
                (running_ms >= timeout_ms.saturating_add(STANDSTILL_MS))
                    .then(|| (running_ms, lease.offsets(&tags).start))
            }));
        }
        let offset_of = |tag: u64| Some(consumer.leases.get(&tag)?.offsets(&(tag..tag + 1)).start);
        self.step.spend(consumer.watch.reports.len() as u64);
        for (tag, report) in &consumer.watch.reports {
            let silent_ms = self.since(report.at);
            if let Some(offset) = offset_of(*tag)
                && silent_ms >= STANDSTILL_MS.max(USUAL_TIME_FACTOR * report.longest_gap_ms)
            {
                return Ok(Some((silent_ms, offset)));
            }
        }
        // Without start reports, the other leases may be waiting behind the jobs that report progress.
        if !consumer.reports_starts && !consumer.watch.reports.is_empty() {
            return Ok(None);
        }
        // A consumer that has not changed since it was loaded has not been watched yet.
        let first = || consumer.started_leases().next().filter(|_| consumer.watch.reports.is_empty());
        let oldest = consumer.watch.oldest.or_else(|| first().map(|(tags, _)| (tags.start, Time(0))));
        let Some((offset, since)) = oldest.and_then(|(tag, since)| Some((offset_of(tag)?, since))) else {
            return Ok(None);
        };
        let running_ms = self.since(since);
        if running_ms < STANDSTILL_MS {
            return Ok(None);
        }
        let headers = self.reader.headers_of(&of.message_at(self.reader.index, offset)?, self.step)?;
        if consumer.bound.is_some() && is_countdown(of, &headers) {
            return self.stuck_among_countdowns(of, consumer);
        }
        let task = task_and_payload(&headers).0;
        let stats = task.map(|task| self.reader.index.jobs.tasks.get(task_key(of.log_id(), Some(task)))).transpose()?;
        // The times of failed attempts are those of earlier hangs, so a task that has never succeeded has no usual time.
        let usual = stats.flatten().filter(|stats| stats.attempts.acked > stats.attempts.failed);
        let usual_ms = usual.and_then(|stats| stats.running.mean_ms()).unwrap_or(0);
        Ok((running_ms >= USUAL_TIME_FACTOR * usual_ms).then_some((running_ms, offset)))
    }

    /// Like [`Self::stuck_lease`], for an AMQP consumer whose oldest lease is a countdown. It is stuck only if it has acked nothing for
    /// long, although it holds a message that is no countdown.
    fn stuck_among_countdowns(&mut self, of: &Destination, consumer: &QueueConsumer) -> io::Result<Option<(u64, u64)>> {
        let leases = || {
            let running = consumer.leases.iter().filter(|(_, lease)| lease.stop.is_none());
            running.flat_map(|(tags, lease)| lease.offsets(tags).map(|offset| (offset, lease.granted_at)))
        };
        for (offset, granted_at) in leases().take(SAMPLED_MAX).chain(leases().rev().take(SAMPLED_MAX)) {
            let stalled_ms = self.since(consumer.progress_at.max(granted_at.unwrap_or_default()));
            if stalled_ms >= STANDSTILL_MS
                && !is_countdown(of, &self.reader.headers_of(&of.message_at(self.reader.index, offset)?, self.step)?)
            {
                return Ok(Some((stalled_ms, offset)));
            }
        }
        Ok(None)
    }

    /// Reports a queue whose workers are connected, and have started none of its ready jobs for `stalled_ms`.
    fn examine_starvation(&mut self, of: &Destination, queue: &Queue, stalled_ms: u64) -> io::Result<()> {
        let declined: u64 = self.reader.catalog.declined_by_all(of).map(|lane| lane.ready).sum();
        let mut waiting = of.ready().saturating_sub(declined + queue.suspects);
        let mut processes = Vec::new();
        if of.observed.setbacks.as_ref().is_some_and(|it| it.failures > 0 && self.since(it.last_failure_at) < START_MS)
        {
            return Ok(());
        }
        for consumer in self.reader.consumers_of(of) {
            if self.since(consumer.progress_at) < START_MS {
                return Ok(());
            }
            // A running job that is not stuck is a long one. An AMQP consumer without credit may hold only countdowns.
            if let Some((tags, lease)) = consumer.started_leases().next()
                && let first = of.message_at(self.reader.index, lease.offsets(&tags).start)?
                && (consumer.bound.is_none() || !is_countdown(of, &self.reader.headers_of(&first, self.step)?))
            {
                return Ok(());
            }
            waiting += if consumer.bound.is_none() { consumer.held } else { 0 };
            processes.extend(process_of(consumer));
        }
        if waiting == 0 || (!processes.is_empty() && processes.iter().any(|it| self.occupied().contains(it))) {
            return Ok(());
        }
        let running = self.reader.awaited(of, Cause::AllBusy, None, self.step)?;
        let root =
            running.map(|link| self.describe(link)).transpose()?.filter(|it| it.queue.as_ref() != Some(&of.name));
        self.report(of, QueueProblem::WorkersBusy, waiting, stalled_ms, root);
        Ok(())
    }

    fn occupied(&mut self) -> &BTreeSet<Process> {
        let catalog = self.reader.catalog;
        self.occupied.get_or_insert_with(|| {
            self.step.spend(catalog.consumers.live_count());
            let has_long_job = |it: &&QueueConsumer| {
                let is_old = |(_, since): (u64, Time)| self.now.0.saturating_sub(since.0) >= STANDSTILL_MS;
                !it.watch.reports.is_empty()
                    || (it.watch.oldest.is_some_and(is_old) && catalog.job_timeout_ms(it).is_some())
            };
            let all = catalog.consumers.live().filter_map(|(_, id)| catalog.consumers.get(id));
            all.filter(has_long_job).filter_map(process_of).collect()
        })
    }
}

fn process_of(consumer: &QueueConsumer) -> Option<Process> {
    consumer.process().map(|(user, host, pid)| (user, host.to_owned(), pid))
}

/// Whether an AMQP worker holds the message with these headers until it is due.
fn is_countdown(queue: &Destination, headers: &[u8]) -> bool {
    queue.name.ends_with(DRAMATIQ_DELAY_SUFFIX) || header(headers, CELERY_ETA).is_some_and(|eta| !eta.is_empty())
}
