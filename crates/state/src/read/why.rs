//! Explains why messages wait: counts them by their causes, and follows each cause to its root.
//!
//! The counts come from a queue's counters. Only two of those stand for several causes, and are split by reading rows: the blocked
//! jobs, and those that have not entered the queue. The words and the advice are left to the broker.

use std::collections::BTreeMap;
use std::io;

use restante_proto::job::dependencies::JobRef;
use restante_proto::job::dependencies::OnFailure;
use restante_proto::limits::{EXPLAINED_JOBS_MAX, SHORT_ERROR_BYTES};
use restante_proto::monitoring::explanation::{Cause, Explanation, Step, Wait, WhySubject};
use restante_proto::request::command::{MESSAGE_GROUP, MESSAGE_KEY, message_group, task_and_payload};
use restante_proto::security::permission::{Action, Grants, Kind};
use restante_proto::{ErrorCode, Id, MessageId, Name, Time};

use super::contents::label_of;
use super::jobs::may_use;
use super::pages::{Reader, is_visible};
use super::scan::{Scan, ScanStep, ScanStop};
use crate::catalog::destination::Destination;
use crate::catalog::queuing::consumers::QueueConsumer;
use crate::catalog::queuing::jobs::{FoundJob, Place};
use crate::entry::work::WorkBudget;
use crate::index::annotations::{Annotation, chain_key};
use crate::index::deadline::Deadline;
use crate::index::log::{Located, LogId};
use crate::index::relations::{DependsOn, JobKey, Verdict};

/// Maximum number of messages, leases or dependencies that one step of a chain searches for the next.
const SEARCHED_MAX: usize = 512;

/// Maximum number of steps that a chain is followed for.
const FOLLOWED_MAX: usize = 1000;

/// Maximum number of steps that are shown of a chain. The first half is from its start, and the second from its end.
const SHOWN_MAX: usize = 12;

/// What a step of a chain is about.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Link {
    Job(JobKey),
    /// The messages of a queue that have this cause, without an example.
    Queue(LogId, Cause),
}

/// The number of messages that have one cause, and one of them if it is known.
#[derive(Debug, Clone, Copy, Default)]
struct Count {
    messages: u64,
    example: Option<MessageId>,
}

/// The rows of a queue that have been examined so far.
#[derive(Debug, Default)]
struct Census {
    counts: BTreeMap<Cause, Count>,
    /// The next id in the schedule, and the number of rows before it.
    next_scheduled: u64,
    scheduled: u64,
    /// The next row among the jobs that wait for a slot.
    next_slot_waiter: [u64; 3],
    /// The group that is being counted and the one with the most waiting jobs, each with that number and its first offset.
    current_group: (u64, u64, u64),
    largest_group: (u64, u64),
}

impl Census {
    fn add(&mut self, cause: Cause, messages: u64, example: Option<MessageId>) {
        if messages > 0 {
            let count = self.counts.entry(cause).or_default();
            count.messages += messages;
            count.example = count.example.or(example);
        }
    }

    fn of(&self, causes: &[Cause]) -> u64 {
        causes.iter().filter_map(|cause| self.counts.get(cause)).map(|count| count.messages).sum()
    }
}

/// A wait whose chain is being followed.
struct Chain {
    wait: Wait,
    next: Option<Link>,
    visited: Vec<Link>,
}

impl Chain {
    fn new(start: Link, messages: u64) -> Self {
        let wait = Wait { reason: None, messages, steps: Vec::new(), advice: Vec::new() };
        Self { wait, next: Some(start), visited: Vec::new() }
    }
}

/// Answers `Query::Why`.
pub(super) fn explain<'a>(grants: &'a Grants, subject: &'a WhySubject, now: Time) -> Scan<'a, Explanation> {
    let mut census = Census::default();
    let mut is_estimate = false;
    let mut chains: Option<Vec<Chain>> = None;
    Scan::new(move |reader, step| {
        let now = now.max(reader.catalog.time);
        let chains = match (&mut chains, subject) {
            (Some(chains), _) => chains,
            // The broker explains a bridge from its description.
            (_, WhySubject::Bridge(_)) => return Err(ErrorCode::NoSuchBridge.into()),
            (_, WhySubject::Inbox(client)) => return reader.explain_inbox(grants, client, now, step),
            (_, WhySubject::Queue(name)) if reader.is_unused_dead_letter_queue(grants.namespace(), name) => {
                return Ok(Explanation::default());
            }
            (none, WhySubject::Job(job)) => none.insert(vec![reader.start_at_job(grants, job, step)?]),
            (none, WhySubject::Queue(name)) => {
                let queue = reader.catalog.destinations.get(reader.catalog.queue_key(grants.namespace(), name)?);
                reader.count_scheduled(queue, &mut census, step)?;
                reader.count_slot_waiters(queue, &mut census, step)?;
                step.begin_item()?;
                is_estimate = reader.count_rest(queue, &mut census, step)?;
                let log = queue.log_id();
                let start = |(cause, count): (&Cause, &Count)| {
                    let link = count.example.map_or(Link::Queue(log, *cause), |id| Link::Job([log.0, id.0]));
                    let mut chain = Chain::new(link, count.messages);
                    // The first step is added now, because the example may have moved on by the next step of the scan.
                    reader.follow(grants, &mut chain, now, step)?;
                    // A queue can hold several copies of a message, and the id of the example leads to the oldest.
                    if chain.wait.steps.first().is_some_and(|first| first.cause != *cause) {
                        chain = Chain::new(Link::Queue(log, *cause), count.messages);
                        reader.follow(grants, &mut chain, now, step)?;
                    }
                    Ok(chain)
                };
                none.insert(census.counts.iter().map(start).collect::<io::Result<_>>()?)
            }
        };
        for chain in chains.iter_mut() {
            while chain.next.is_some() {
                step.begin_item()?;
                reader.follow(grants, chain, now, step)?;
            }
        }
        let mut waits = Vec::from_iter(chains.drain(..).map(|chain| chain.wait));
        for wait in &mut waits {
            wait.reason = wait.steps.first().and_then(|first| first.cause.reason());
        }
        waits.sort_by_key(|wait| (wait.reason.is_none(), std::cmp::Reverse(wait.messages)));
        Ok(Explanation { waits, is_estimate })
    })
}

impl Reader<'_> {
    fn start_at_job(&self, grants: &Grants, job: &JobRef, step: &mut ScanStep) -> Result<Chain, ScanStop> {
        step.begin_item()?;
        step.spend(8 * WorkBudget::ROW);
        let key = self.catalog.queue_key(grants.namespace(), &job.queue)?;
        self.visible_job(grants, key, job.id).map_err(ScanStop::Failed)?;
        Ok(Chain::new(Link::Job([self.catalog.destinations.get(key).log_id().0, job.id.0]), 1))
    }

    fn explain_inbox(
        &self,
        grants: &Grants,
        client: &Name,
        now: Time,
        step: &mut ScanStep,
    ) -> Result<Explanation, ScanStop> {
        step.begin_item()?;
        step.spend(WorkBudget::ROW);
        let key =
            self.catalog.destinations.client_key_of(grants.namespace(), client).ok_or(ErrorCode::NotRegistered)?;
        let stats = self.stats(self.catalog.destinations.get(key), now)?;
        let ready_cause = match stats.consumers {
            _ if self.catalog.paused_at.is_some() => Cause::ClusterPaused,
            0 => Cause::NoConsumer,
            _ => Cause::AllBusy,
        };
        // A paused cluster delivers nothing, not even within the prefetch window of a consumer.
        let running = if ready_cause == Cause::ClusterPaused { 0 } else { stats.in_flight };
        let counts = [
            (ready_cause, stats.ready + stats.in_flight - running),
            (Cause::Backoff, stats.retrying),
            (Cause::Delay, stats.delayed),
            (Cause::Running, running),
        ];
        let waits = counts.into_iter().filter(|(_, messages)| *messages > 0).map(|(cause, messages)| Wait {
            reason: cause.reason(),
            messages,
            steps: vec![Step::new(cause, Some(client.clone()))],
            advice: Vec::new(),
        });
        Ok(Explanation { waits: waits.collect(), is_estimate: false })
    }

    /// Counts the jobs that have not entered `queue` yet.
    fn count_scheduled(&self, queue: &Destination, census: &mut Census, step: &mut ScanStep) -> Result<(), ScanStop> {
        let LogId(log) = queue.log_id();
        while census.scheduled < EXPLAINED_JOBS_MAX
            && let Some(([_, id], _)) = self.index.due.first([log, census.next_scheduled], [log, u64::MAX])?
        {
            step.begin_item()?;
            step.spend(3 * WorkBudget::ROW);
            census.add(self.catalog.scheduled_cause(self.index, queue, Id(id))?, 1, Some(Id(id)));
            census.next_scheduled = id.saturating_add(1);
            census.scheduled += 1;
        }
        Ok(())
    }

    /// Counts the jobs that wait for a slot of their group, and finds the group that has the most.
    fn count_slot_waiters(
        &self,
        queue: &Destination,
        census: &mut Census,
        step: &mut ScanStep,
    ) -> Result<(), ScanStop> {
        let LogId(log) = queue.log_id();
        while census.of(&[Cause::GroupLimit]) < EXPLAINED_JOBS_MAX
            && let [group, priority, offset] = census.next_slot_waiter
            && let Some(([_, group, priority, offset], _)) = self
                .index
                .jobs
                .slot_waiters
                .first([log, group, priority, offset], [log, u64::MAX, u64::MAX, u64::MAX])?
        {
            step.begin_item()?;
            step.spend(WorkBudget::ROW);
            census.add(Cause::GroupLimit, 1, None);
            census.next_slot_waiter = [group, priority, offset.saturating_add(1)];
            let (current, jobs, first) = census.current_group;
            census.current_group = if current == group { (group, jobs + 1, first) } else { (group, 1, offset) };
            census.largest_group = census.largest_group.max((census.current_group.1, census.current_group.2));
        }
        Ok(())
    }

    /// Completes the census from the counters of `of`, and finds examples. Returns whether some causes are estimates.
    fn count_rest(&self, of: &Destination, census: &mut Census, step: &mut ScanStep) -> io::Result<bool> {
        let Some(queue) = of.queue() else { return Ok(false) };
        step.spend(self.description_units(of));
        let has_more_scheduled = census.scheduled >= EXPLAINED_JOBS_MAX && of.details().delayed > census.scheduled;
        if has_more_scheduled {
            let waiting = census.of(&[Cause::Dependency, Cause::UnsentDependencies, Cause::UniqueKey]);
            let unexamined = of.details().delayed - census.scheduled;
            let more_waiting = queue.jobs.waiting.saturating_sub(waiting).min(unexamined);
            let is_mostly_unique = 2 * census.of(&[Cause::UniqueKey]) > waiting;
            census.add(if is_mostly_unique { Cause::UniqueKey } else { Cause::Dependency }, more_waiting, None);
            census.add(Cause::Delay, unexamined - more_waiting, None);
        }
        let slot_waiters = census.of(&[Cause::GroupLimit]);
        let other_blocked = queue.blocked.saturating_sub(queue.paused_jobs).saturating_sub(slot_waiters);
        let has_more_slot_waiters = slot_waiters >= EXPLAINED_JOBS_MAX && other_blocked > 0;
        census.add(if has_more_slot_waiters { Cause::GroupLimit } else { Cause::OrderingKey }, other_blocked, None);
        census.add(Cause::JobsPaused, queue.paused_jobs, None);
        census.add(Cause::Backoff, of.details().retrying, None);
        census.add(Cause::FullTarget, of.declared().map_or(0, |it| it.held_letters()), None);
        self.count_ready(of, census)?;
        self.count_leased(of, census)?;
        self.find_examples(of, census, step)?;
        Ok(has_more_scheduled || has_more_slot_waiters)
    }

    fn count_ready(&self, of: &Destination, census: &mut Census) -> io::Result<()> {
        let cause = self.catalog.ready_cause(of)?;
        let mut others = of.ready();
        if cause == Cause::AllBusy {
            let declined = self.catalog.declined_by_all(of).map(|lane| lane.ready).sum();
            let suspects = of.queue().map_or(0, |queue| queue.suspects);
            census.add(Cause::Declined, declined, None);
            census.add(Cause::Isolation, suspects, None);
            others = others.saturating_sub(declined + suspects);
        } else if cause == Cause::Bridge {
            let left = of.queue().map_or(0, |queue| queue.suspects + queue.declined_count());
            census.add(Cause::NoConsumer, left, None);
            others = others.saturating_sub(left);
        }
        census.add(cause, others, None);
        Ok(())
    }

    fn count_leased(&self, of: &Destination, census: &mut Census) -> io::Result<()> {
        let mut oldest = BTreeMap::<Cause, (Option<Time>, u64)>::new();
        for consumer in self.consumers_of(of) {
            let unstarted = consumer.leases_in(consumer.started.saturating_add(1)..u64::MAX);
            let started = consumer.started_leases().map(|lease| (Cause::Running, lease));
            for (cause, (tags, lease)) in started.chain(unstarted.map(|lease| (Cause::Prefetched, lease))) {
                let cause = if lease.is_cancelled { Cause::Stopping } else { cause };
                census.add(cause, tags.end - tags.start, None);
                let first = (lease.granted_at, lease.offsets(&tags).start);
                oldest.entry(cause).and_modify(|known| *known = first.min(*known)).or_insert(first);
            }
        }
        for (cause, (_, offset)) in oldest {
            census.counts.entry(cause).or_default().example = Some(self.id_at(of, offset)?);
        }
        Ok(())
    }

    /// Finds examples among the oldest messages, for the causes that differ from job to job.
    fn find_examples(&self, of: &Destination, census: &mut Census, step: &mut ScanStep) -> io::Result<()> {
        if let Some(count) = census.counts.get_mut(&Cause::GroupLimit)
            && let (_, offset) = census.largest_group
            && of.annotation(self.index, offset)?.is_some_and(|it| it.slot.is_awaited())
        {
            count.example = Some(self.id_at(of, offset)?);
        }
        let causes = [Cause::OrderingKey, Cause::Backoff, Cause::Declined, Cause::Isolation];
        let mut missing = Vec::from_iter(causes.into_iter().filter(|cause| census.counts.contains_key(cause)));
        let mut from = 0;
        for _ in 0..SEARCHED_MAX {
            let next = (!missing.is_empty()).then(|| self.next_annotated(of, from, step)).transpose()?.flatten();
            let Some((message, annotation)) = next else { break };
            from = message.first + 1;
            let is_candidate = annotation.is_blocked() || annotation.history.is_some();
            if !is_candidate || of.queue().is_some_and(|queue| queue.leased.contains(&message.first)) {
                continue;
            }
            let cause = self.catalog.queued_cause(self.index, of, message.first)?;
            if let Some(position) = missing.iter().position(|it| *it == cause) {
                missing.swap_remove(position);
                census.counts.entry(cause).or_default().example = Some(message.span.first_message());
            }
        }
        Ok(())
    }

    /// The first message of `queue` from the offset `from` on with its annotation, unless none of those is annotated.
    pub(super) fn next_annotated(
        &self,
        queue: &Destination,
        from: u64,
        step: &mut ScanStep,
    ) -> io::Result<Option<(Located, Annotation)>> {
        step.spend(2 * WorkBudget::ROW);
        let last = queue.details().annotated.last;
        let Some(message) = queue.inbox.log.first(&self.index.spans, from, last)?.map(Located::head) else {
            return Ok(None);
        };
        let annotation = queue.annotation(self.index, message.first)?.unwrap_or_default().into_owned();
        Ok(Some((message, annotation)))
    }

    pub(super) fn consumers_of(&self, queue: &Destination) -> impl Iterator<Item = &QueueConsumer> + use<'_> {
        self.catalog.consumers.of_queue(queue.log_id(), Id(0)).filter_map(|id| self.catalog.consumers.get(id))
    }

    fn id_at(&self, queue: &Destination, offset: u64) -> io::Result<MessageId> {
        Ok(queue.message_at(self.index, offset)?.span.first_message())
    }

    fn link_at(&self, queue: &Destination, offset: u64) -> io::Result<Link> {
        Ok(Link::Job([queue.log_id().0, self.id_at(queue, offset)?.0]))
    }

    /// Adds the next step to a chain.
    fn follow(&self, grants: &Grants, chain: &mut Chain, now: Time, step: &mut ScanStep) -> io::Result<()> {
        let Some(link) = chain.next.take() else { return Ok(()) };
        let (described, next) = self.describe_link(grants, link, now, step)?;
        let steps = &mut chain.wait.steps;
        if steps.len() == SHOWN_MAX {
            steps.remove(SHOWN_MAX / 2);
        }
        steps.push(described);
        chain.visited.push(link);
        chain.next = next.filter(|next| chain.visited.len() < FOLLOWED_MAX && !chain.visited.contains(next));
        Ok(())
    }

    /// Describes one link as far as the holder of `grants` may see it, and returns what it waits for.
    pub(super) fn describe_link(
        &self,
        grants: &Grants,
        link: Link,
        now: Time,
        step: &mut ScanStep,
    ) -> io::Result<(Step, Option<Link>)> {
        let (Link::Job([log, _]) | Link::Queue(LogId(log), _)) = link;
        let Some(key) = self.catalog.owner_of(LogId(log)) else { return Ok((Step::new(Cause::Ended, None), None)) };
        let queue = self.catalog.destinations.get(key);
        step.spend(8 * WorkBudget::ROW + self.description_units(queue) + 4 * grants.check_units(&queue.name));
        let (job, cause) = match link {
            Link::Queue(_, cause) => (None, cause),
            Link::Job([_, id]) => match self.catalog.find_job(self.index, key, Id(id))? {
                Some(job) => {
                    let cause = self.catalog.job_cause(self.index, queue, &job)?;
                    (Some(job), cause)
                }
                None => (None, Cause::Ended),
            },
        };
        let may_use = may_use(grants, queue) && self.catalog.check_exclusive_user(grants.actor(), &queue.name).is_ok();
        let is_own = job.as_ref().map_or(Ok(false), |job| self.is_own(grants, key, job))?;
        let shows_job = may_use && (is_own || queue.shows_all_jobs(grants));
        let shows_queue = is_visible(grants, queue);
        if !shows_job && !shows_queue {
            return Ok((Step::new(Cause::Hidden, None), None));
        }
        let mut described = Step::new(cause, Some(queue.name.clone()));
        if let Some(queue) = queue.queue().filter(|_| shows_queue) {
            match cause {
                Cause::JobsPaused => described.pauses = queue.pauses.clone(),
                Cause::QueuePaused if !queue.settings.paused => {
                    described.due = Some(Deadline::elapsed(queue.jobs.paused_until).to_utc(self.catalog.stamp()));
                }
                _ => {}
            }
        }
        if let Some(job) = &job {
            self.add_lease(queue, job, shows_queue, now, &mut described);
            if shows_job {
                let shows_labels = is_own || grants.allows(Action::Consume, Kind::Queue, &queue.name);
                self.add_job(queue, job, shows_labels, &mut described, step)?;
            }
        }
        let next = match link {
            Link::Job(acked) if cause == Cause::Ended => {
                self.index.jobs.nodes.get(acked)?.and_then(|node| node.continuation).map(|it| Link::Job(it.job))
            }
            _ => self.awaited(queue, cause, job.as_ref(), step)?,
        };
        Ok((described, next))
    }

    /// Adds the times of a job, and its consumer if it has one.
    fn add_lease(&self, queue: &Destination, job: &FoundJob, shows_consumer: bool, now: Time, described: &mut Step) {
        described.due = described.due.or(job.info.due.filter(|_| described.cause != Cause::Suspended));
        if let Place::Queued(message) = &job.place
            && let Some((id, tag)) = self.catalog.holder_of(queue, message.first)
            && let Some(lease) = self.catalog.consumers.get(id).and_then(|consumer| consumer.leases.get(&tag))
        {
            described.consumer = self.consumer_info(id, now).filter(|_| shows_consumer);
            described.running_ms = lease.timed_from().map(|from| now.0.saturating_sub(from.0));
            described.due = lease.stop.map(|_| Deadline::elapsed(lease.deadline).to_utc(self.catalog.stamp()));
        }
    }

    /// Adds what only those may see who may read the job.
    fn add_job(
        &self,
        queue: &Destination,
        job: &FoundJob,
        shows_labels: bool,
        described: &mut Step,
        step: &mut ScanStep,
    ) -> io::Result<()> {
        described.job = Some(job.info.id);
        described.progress = job.info.progress.clone();
        described.error = job.info.error.as_ref().map(|it| it[..it.floor_char_boundary(SHORT_ERROR_BYTES)].to_owned());
        let headers = match &job.place {
            Place::Queued(message) | Place::Scheduled(message) | Place::DeadLetter(_, message) => {
                self.headers_of(message, step)?
            }
            Place::Cancelled(kept) => self.headers_of(&Located::new(0, kept.span), step)?,
            Place::Ended(_) => return Ok(()),
        };
        described.task = task_and_payload(&headers).0.and_then(|task| Name::new(task).ok());
        if shows_labels {
            described.group = label_of(&headers, MESSAGE_GROUP);
            described.key = label_of(&headers, MESSAGE_KEY);
        }
        if let Some(queue) =
            queue.queue().filter(|_| shows_labels && matches!(described.cause, Cause::JobsPaused | Cause::Running))
        {
            described.pauses = queue.pauses_of(described.task.as_ref(), message_group(&headers)).cloned().collect();
        }
        Ok(())
    }

    /// What the messages of `queue` with this cause wait for, if that can be followed.
    pub(super) fn awaited(
        &self,
        queue: &Destination,
        cause: Cause,
        job: Option<&FoundJob>,
        step: &mut ScanStep,
    ) -> io::Result<Option<Link>> {
        let log = queue.log_id();
        match (cause, job.map(|job| (job.info.id, &job.place))) {
            (Cause::AllBusy | Cause::Isolation | Cause::Prefetched | Cause::ConcurrencyLimit, _) => {
                self.longest_running(queue, step)
            }
            (Cause::OrderingKey, Some((_, Place::Queued(message)))) => self.first_with_key(queue, message.first, step),
            (Cause::GroupLimit, Some((_, Place::Queued(message)))) => self.slot_holder(queue, message.first, step),
            (Cause::UniqueKey, Some((id, _))) => self.unique_key_holder([log.0, id.0]),
            (Cause::Dependency, Some((id, _))) => self.pending_dependency([log.0, id.0], step),
            (Cause::Cancelled, Some((id, _))) => self.cancelled_dependency([log.0, id.0], step),
            (Cause::FullTarget, _) => {
                let targets = queue.declared().into_iter().flat_map(|declared| declared.parked.keys());
                let target = targets.filter_map(|target| self.catalog.owner_of(*target)).next();
                let target = target.map(|key| self.catalog.destinations.get(key));
                target.map(|it| Ok(Link::Queue(it.log_id(), self.catalog.ready_cause(it)?))).transpose()
            }
            _ => Ok(None),
        }
    }

    /// The job that has run for the longest time in `queue`, or else in another queue of its workers' processes.
    fn longest_running(&self, queue: &Destination, step: &mut ScanStep) -> io::Result<Option<Link>> {
        let first_lease = |consumer: &QueueConsumer| {
            let (tags, lease) = consumer.started_leases().next()?;
            Some((lease.granted_at, consumer.queue, lease.offsets(&tags).start))
        };
        let mut longest = self.consumers_of(queue).filter_map(first_lease).min();
        let processes = Vec::from_iter(self.consumers_of(queue).filter_map(QueueConsumer::process).take(SHOWN_MAX));
        if longest.is_none() && !processes.is_empty() {
            step.spend(self.catalog.consumers.live_count());
            let all = self.catalog.consumers.live().filter_map(|(_, id)| self.catalog.consumers.get(id));
            longest =
                all.filter(|it| it.process().is_some_and(|it| processes.contains(&it))).filter_map(first_lease).min();
        }
        let found = longest.and_then(|(_, log, offset)| Some((self.catalog.owner_of(log)?, offset)));
        found.map(|(key, offset)| self.link_at(self.catalog.destinations.get(key), offset)).transpose()
    }

    /// The first message with the key of the one at `offset`. In a long chain it is searched among the oldest messages.
    fn first_with_key(&self, queue: &Destination, mut offset: u64, step: &mut ScanStep) -> io::Result<Option<Link>> {
        let mut hash = None;
        for _ in 0..SEARCHED_MAX {
            step.spend(WorkBudget::ROW);
            match queue.annotation(self.index, offset)?.and_then(|annotation| annotation.link) {
                Some(link) if link.previous != 0 => {
                    hash = Some(link.hash);
                    offset = link.previous;
                }
                _ => return self.link_at(queue, offset).map(Some),
            }
        }
        let mut from = 0;
        for _ in 0..SEARCHED_MAX {
            let Some((message, annotation)) = self.next_annotated(queue, from, step)? else { break };
            if annotation.link.map(|link| link.hash) == hash {
                return self.link_at(queue, message.first).map(Some);
            }
            from = message.first + 1;
        }
        // The next step continues along the chain.
        self.link_at(queue, offset).map(Some)
    }

    /// The oldest leased job in the group of the one at `offset`. Without one, the jobs that have its slots are ready.
    fn slot_holder(&self, queue: &Destination, offset: u64, step: &mut ScanStep) -> io::Result<Option<Link>> {
        let group_at = |offset| queue.annotation(self.index, offset).map(|it| it.map_or(0, |it| it.group));
        let group = group_at(offset)?;
        let leased = queue.queue().into_iter().flat_map(|queue| queue.leased.iter().cloned().flatten());
        for other in leased.take(SEARCHED_MAX) {
            step.spend(WorkBudget::ROW);
            if group_at(other)? == group {
                return self.link_at(queue, other).map(Some);
            }
        }
        Ok(Some(Link::Queue(queue.log_id(), self.catalog.ready_cause(queue)?)))
    }

    /// The job whose turn it is with the unique key of `job`.
    fn unique_key_holder(&self, job @ [log, _]: JobKey) -> io::Result<Option<Link>> {
        // A redriven continuation waits under the key of the job that it continues.
        let node = self.index.jobs.node(job)?;
        let owner = node.continues.filter(|_| node.unique.is_none()).map(|it| self.index.jobs.node(it)).transpose()?;
        let Some(unique) = owner.map_or(node.unique, |owner| owner.unique) else { return Ok(None) };
        let [_, high, low] = chain_key(LogId(log), unique);
        let first = self.index.jobs.lines.first([log, high, low, 0], [log, high, low, u64::MAX])?;
        Ok(first.map(|(_, first)| Link::Job(first.admits)))
    }

    /// A dependency of `job` that has failed, or else the first that is pending.
    fn pending_dependency(&self, job @ [log, id]: JobKey, step: &mut ScanStep) -> io::Result<Option<Link>> {
        let Some(waiter) = self.index.jobs.node(job)?.waiter else { return Ok(None) };
        let progress = waiter.progress;
        let looks_for_failure = progress.failed > 0 && self.index.jobs.node(job)?.verdict() == Verdict::Retryable;
        // Dependencies mostly end in order, so those of a large fan-out are searched around the number of acked ones too.
        let window = SEARCHED_MAX as u32;
        let middle = progress.acked.saturating_sub(window / 2).max(window);
        let positions = (0..window).chain(middle..middle.saturating_add(window));
        let mut pending = None;
        for position in positions.take_while(|position| *position < progress.sent) {
            step.spend(2 * WorkBudget::ROW);
            let Some(row) = self.index.jobs.dependencies.get([log, id, position.into()])? else { break };
            let DependsOn(dependency) = *row;
            match self.index.jobs.node(dependency)?.verdict() {
                Verdict::Retryable if looks_for_failure => return Ok(Some(Link::Job(dependency))),
                Verdict::Pending if !looks_for_failure => return Ok(Some(Link::Job(dependency))),
                Verdict::Pending => pending = pending.or(Some(Link::Job(dependency))),
                _ => {}
            }
        }
        Ok(pending)
    }

    /// A cancelled dependency that must be retried before the cancelled `job` can be.
    fn cancelled_dependency(&self, [log, id]: JobKey, step: &mut ScanStep) -> io::Result<Option<Link>> {
        let waiter = self.index.jobs.nodes.get([log, id])?.and_then(|node| node.waiter);
        let blocked = waiter.map(|it| it.progress).filter(|it| it.failed > 0 && it.on_failure != OnFailure::Run);
        for position in 0..blocked.map_or(0, |progress| progress.sent.min(SEARCHED_MAX as u32)) {
            step.spend(2 * WorkBudget::ROW);
            let Some(row) = self.index.jobs.dependencies.get([log, id, position.into()])? else { break };
            let DependsOn(dependency @ [log, id]) = *row;
            if self.index.jobs.cancelled_job(LogId(log), Id(id))?.is_some() {
                return Ok(Some(Link::Job(dependency)));
            }
        }
        Ok(None)
    }
}
