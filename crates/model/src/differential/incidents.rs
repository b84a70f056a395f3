//! Draws what an operator does during an incident, and the queries that explain one.

use restante_proto::job::JobState;
use restante_proto::job::dependencies::JobRef;
use restante_proto::job::search::{JobAction, JobChange, JobFilter};
use restante_proto::messaging::sharing::Address;
use restante_proto::monitoring::explanation::WhySubject;
use restante_proto::queue::QueueSetting;
use restante_proto::queue::controls::{PauseTarget, QueueProblem};
use restante_proto::request::operation::Operation;
use restante_proto::request::query::Query;
use restante_proto::{Name, limits};

use super::draw::Draw;
use crate::{Destination, Role};

impl Draw<'_> {
    /// Usually a queue that has jobs.
    fn troubled_queue(&self) -> Name {
        let model = self.model;
        let has_jobs = |it: &&Destination| !it.messages.is_empty() || model.cancelled_in(it.id).next().is_some();
        let found = self.dice.choose(model.all(self.actor.namespace, Role::Queue).filter(has_jobs));
        found.filter(|_| !self.dice.one_in(8)).map_or_else(|| self.queue(), |it| it.name.clone())
    }

    pub(super) fn incident_operation(&self) -> Option<Operation> {
        let dice = self.dice;
        let queue = self.troubled_queue();
        let of = self.model.queue(self.actor.namespace, &queue).ok();
        let update = |queue, setting| Operation::UpdateQueue { queue, settings: vec![setting] };
        Some(match dice.below(32) {
            0..4 => self.act_on(queue, JobAction::Requeue, &[JobState::InFlight]),
            4..9 => self.act_on(queue, JobAction::Cancel, JobAction::Cancel.states()),
            9..11 => {
                let job = self.related(|node| node.ended.is_none())?;
                Operation::CancelJob { queue: job.queue, job: job.id }
            }
            11..17 => self.act_on(queue, JobAction::Retry, &[JobState::Cancelled]),
            17 => self.act_on(queue, JobAction::Delete, &[JobState::Cancelled]),
            18..24 => {
                let paused = of.and_then(|of| dice.choose(&of.queue.pauses)).filter(|_| !dice.one_in(3));
                let target = paused.cloned().unwrap_or_else(|| self.pause_target());
                Operation::PauseJobs { queue, target, paused: paused.is_none() != dice.one_in(8) }
            }
            24..26 => {
                let own = of.and_then(|of| dice.choose(self.model.consumers_of(of.id))).filter(|_| !dice.one_in(8));
                Operation::DisconnectConsumer { queue, consumer: own.or_else(|| Some(self.consumer()?.0))? }
            }
            26..29 => update(queue, QueueSetting::JobTimeoutMs((!dice.one_in(4)).then(|| self.millis()))),
            29 if self.flag() => Operation::Purge(Address::Queue(queue)),
            29 => update(queue, QueueSetting::DefaultTask(Name::new(self.task()).ok())),
            30 => update(queue, QueueSetting::CancelledTtlMs(dice.maybe(|| self.millis()))),
            _ => Operation::MuteProblem {
                queue,
                problem: (!dice.one_in(4)).then(|| dice.pick(&QueueProblem::ALL[..3])),
                muted: !dice.one_in(3),
                duration_ms: dice.maybe(|| self.millis()),
            },
        })
    }

    fn pause_target(&self) -> PauseTarget {
        match self.dice.below(20) {
            0 => PauseTarget::Group("g".repeat(self.dice.pick(&[0, limits::NAME_BYTES_MAX + 1]))),
            1..10 => PauseTarget::Group(self.dice.pick(&["0", "0", "1", "2"]).to_owned()),
            _ => PauseTarget::Task(self.dice.name(&["resize", "resize", "mail", "reading"])),
        }
    }

    /// An action on a few jobs that are in one of `states`.
    fn act_on(&self, queue: Name, action: JobAction, states: &[JobState]) -> Operation {
        let dice = self.dice;
        let filter = JobFilter { states: states.into(), ..JobFilter::default() };
        let found = self.model.queue(self.actor.namespace, &queue).map(|of| self.model.search(of, &filter, u64::MAX));
        let job = || dice.choose(found.iter().flatten()).map_or_else(|| self.job().1, |it| it.info.id);
        let jobs = (0..dice.pick(&[1, 1, 2, 4])).map(|_| job()).collect();
        let states = if dice.one_in(3) { filter.states.clone() } else { Vec::new() };
        Operation::ChangeJobs(Box::new(JobChange { queue, action, jobs, states, as_of: self.as_of() }))
    }

    pub(super) fn explanation_query(&self) -> Query {
        let dice = self.dice;
        let queue = self.troubled_queue();
        let of = self.model.queue(self.actor.namespace, &queue).ok();
        let queued = of.and_then(|of| dice.choose(of.messages.values())).map(|it| it.message.id);
        let job = queued.filter(|_| self.flag()).map(|id| JobRef { queue: queue.clone(), id });
        let job = job.or_else(|| self.related(|_| true).filter(|_| self.flag())).unwrap_or_else(|| self.any_job());
        match dice.below(12) {
            0 => Query::Why(WhySubject::Inbox(self.client())),
            1 => Query::Workers {
                after: self.consumer().filter(|_| self.flag()).map(|(id, _)| (queue, id)),
                limit: self.limit(),
            },
            2..6 => Query::Why(WhySubject::Queue(queue)),
            6..10 => Query::Why(WhySubject::Job(job)),
            _ => Query::JobDetails(job),
        }
    }
}
