//! A job that waits for others enters its queue once: when they allow it, and neither earlier nor later.
//!
//! The graph is rebuilt from the sends in the log, and judged only by the arrivals, leases, continuations and removals of jobs. So
//! this holds even if the model's rules for dependencies share a mistake with the state machine.

use std::collections::{BTreeMap, BTreeSet};

use restante_model::{Arrival, Event, Need, Removal};
use restante_proto::job::dependencies::{JobRef, OnFailure, Wait};
use restante_proto::messaging::sharing::{Address, Target};
use restante_proto::security::permission::{Action, Kind};
use restante_proto::{Name, NamespaceId};

use super::sends::Sent;
use crate::checkers::audit::{Audit, Checked, ensure};
use crate::guarantee::{Guarantee, Violation};

type Job = (NamespaceId, JobRef);

/// A job that was sent with a [`Wait`].
struct Waiter<'a> {
    sent: Sent<'a>,
    wait: Wait,
    /// Those that it names, and all that are ever sent as awaited by it.
    dependencies: Vec<Job>,
}

impl Waiter<'_> {
    fn has_all_dependencies(&self) -> bool {
        self.dependencies.len() == self.wait.depends_on.len() + self.wait.expects as usize
    }

    /// Whether its delay, a missing permission or the work budget may keep it from its queue in the state with this number.
    fn may_be_held_back(&self, audit: &Audit<'_>, queue: &Name, state: usize) -> bool {
        let Sent { logged, options, .. } = &self.sent;
        let need = Need::On(Action::Send, Kind::Queue, queue.to_string());
        state < logged.state
            || options.delay_ms > 0
            || options.deliver_at.is_some()
            || audit.state(state).may_have_unfinished_work()
            || audit.access_states(logged.state..=state).any(|it| !it.meets(logged.actor, &need))
    }
}

/// What has happened to a job so far.
#[derive(Default, Clone, Copy)]
struct Progress {
    /// How often it has entered its queue, other than from another queue.
    arrivals: u32,
    /// Its copies in that queue. A redrive can bring a second one of a publish.
    copies: u32,
    is_acked: bool,
    has_failed: bool,
}

struct Graph<'a> {
    waiters: BTreeMap<Job, Waiter<'a>>,
    jobs: BTreeMap<Job, Progress>,
    continuations: BTreeMap<Job, Job>,
}

pub(in crate::checkers) fn check(audit: &Audit<'_>) -> Checked {
    let mut graph = Graph { waiters: waiters(audit)?, jobs: BTreeMap::new(), continuations: BTreeMap::new() };
    if graph.waiters.is_empty() {
        return Ok(());
    }
    audit.log.events.chunk_by(|one, other| one.0 == other.0).try_for_each(|entry| {
        let state = entry[0].0;
        let checked = entry.iter().try_for_each(|(_, event)| graph.read(event));
        checked.and_then(|()| graph.check_released(audit, state)).map_err(|it| it.at(audit.time_of(state)))
    })
}

fn waiters<'a>(audit: &'a Audit<'a>) -> Result<BTreeMap<Job, Waiter<'a>>, Violation> {
    let mut waiters = BTreeMap::<Job, Waiter<'a>>::new();
    for sent in audit.log.commands.iter().flat_map(Sent::all_of).filter(Sent::is_stored) {
        let namespace = sent.logged.actor.namespace;
        let Target::Job(target) = sent.to.clone() else { continue };
        let job = (namespace, JobRef { queue: target.queue.clone(), id: sent.ack.message });
        if let Some(dependent) = &target.awaited_by {
            let expecting = waiters.get_mut(&(namespace, dependent.clone())).filter(|it| !it.has_all_dependencies());
            let rule = "a job is awaited by one that does not expect it";
            expecting.ok_or_else(|| sent.violation(Guarantee::Honest, rule))?.dependencies.push(job.clone());
        }
        if let Some(wait) = target.wait.clone() {
            let dependencies = wait.depends_on.iter().map(|other| (namespace, other.clone())).collect();
            waiters.insert(job, Waiter { sent, wait, dependencies });
        }
    }
    Ok(waiters)
}

fn job_of(event: &Event) -> Option<Job> {
    let (namespace, address) = match event {
        Event::Scheduled { delayed } | Event::Unscheduled { delayed, .. } => (delayed.namespace, &delayed.to),
        other => other.place().map(|place| (place.namespace, &place.address))?,
    };
    let Address::Queue(queue) = address else { return None };
    Some((namespace, JobRef { queue: queue.clone(), id: event.message()?.id }))
}

impl Graph<'_> {
    fn progress(&self, job: &Job) -> Progress {
        self.jobs.get(job).copied().unwrap_or_default()
    }

    /// The progress of a job, and of each job with which it has continued in turn.
    fn with_continuations(&self, job: &Job) -> impl Iterator<Item = Progress> {
        let chain = std::iter::successors(Some(job.clone()), |job| self.continuations.get(job).cloned());
        chain.take(self.continuations.len() + 1).map(|job| self.progress(&job))
    }

    fn read(&mut self, event: &Event) -> Checked {
        // The jobs of a deleted queue may be removed much later.
        if let Event::Deleted { place } = event {
            for ((namespace, job), progress) in &mut self.jobs {
                progress.has_failed |=
                    *namespace == place.namespace && matches!(&place.address, Address::Queue(it) if *it == job.queue);
            }
        }
        let Some(job) = job_of(event) else { return Ok(()) };
        let progress = self.jobs.entry(job.clone()).or_default();
        match event {
            Event::Continued { by, .. } => _ = self.continuations.insert(job.clone(), (job.0, by.clone())),
            // A cancelled job that is retried may enter its queue once more.
            Event::CancelledKept { .. } => progress.arrivals = 0,
            Event::Stored { cause, .. } => {
                progress.copies += 1;
                progress.arrivals += u32::from(matches!(cause, Arrival::Sent | Arrival::Due | Arrival::Released));
            }
            Event::Removed { cause, .. } | Event::Unscheduled { cause, .. } => {
                progress.copies = progress.copies.saturating_sub(matches!(event, Event::Removed { .. }).into());
                progress.is_acked |= *cause == Removal::Acked;
                progress.has_failed |= *cause != Removal::Acked;
            }
            _ => {}
        }
        let Some(waiter) = self.waiters.get(&job) else { return Ok(()) };
        ensure(progress.arrivals <= 1, || {
            waiter.sent.violation(Guarantee::Deduplicated, "a waiting job entered its queue twice")
        })?;
        let is_right = match event {
            // Two queues can be each other's dead-letter queue.
            Event::Leased { stored, .. } if stored.history.dead_letter.is_some() => true,
            Event::Leased { .. } => !waiter.wait.is_barrier && self.allows(waiter),
            Event::Unscheduled { cause: Removal::Acked, .. } => waiter.wait.is_barrier && self.allows(waiter),
            _ => true,
        };
        ensure(is_right, || waiter.sent.violation(Guarantee::Ordered, "a job ran before its dependencies allowed it"))
    }

    fn allows(&self, waiter: &Waiter<'_>) -> bool {
        let ignores_failures = waiter.wait.on_failure == OnFailure::Run;
        let is_over =
            |job| self.with_continuations(job).all(|it| it.is_acked) || (ignores_failures && self.has_failed(job));
        waiter.has_all_dependencies() && waiter.dependencies.iter().all(is_over)
    }

    /// Whether a job has ever failed, or has waited for the retry of one that has.
    fn has_failed(&self, job: &Job) -> bool {
        let mut pending = vec![job];
        let mut seen = BTreeSet::new();
        while let Some(job) = pending.pop() {
            let waiter = self.waiters.get(job).filter(|it| it.wait.on_failure == OnFailure::Wait);
            if seen.insert(job) {
                pending.extend(waiter.into_iter().flat_map(|it| &it.dependencies).chain(self.continuations.get(job)));
            }
        }
        seen.into_iter().any(|job| self.progress(job).has_failed)
    }

    /// No job waits at the end of the entry in which its last dependency was acked.
    fn check_released(&self, audit: &Audit<'_>, state: usize) -> Checked {
        let is_done =
            |job| self.with_continuations(job).all(|it| matches!(it, Progress { is_acked: true, copies: 0, .. }));
        self.waiters.iter().try_for_each(|(job, waiter)| {
            let is_late =
                matches!(self.progress(job), Progress { arrivals: 0, is_acked: false, has_failed: false, .. })
                    && waiter.has_all_dependencies()
                    && waiter.dependencies.iter().all(is_done)
                    && !waiter.may_be_held_back(audit, &job.1.queue, state);
            ensure(!is_late, || {
                waiter.sent.violation(Guarantee::OnTime, "a job waits although its dependencies are acked")
            })
        })
    }
}
