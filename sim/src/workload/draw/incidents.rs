//! What an operator does during an incident: pauses, mutes, requeues, disconnects, and asking why messages wait.

use restante_model::Role;
use restante_proto::job::JobState;
use restante_proto::job::search::{JobAction, JobFilter};
use restante_proto::limits;
use restante_proto::monitoring::explanation::{WaitReason, WhySubject};
use restante_proto::queue::controls::PauseTarget;
use restante_proto::{ConsumerId, Id, Name};

use super::Draw;
use super::messages::GROUPS;
use super::operations::ABSENT_BRIDGE;
use crate::plan::Feature::{Bridges, Dependencies, MessageGroups, Ordering, Tasks};
use crate::workload::name;

/// The task that a queue's setting gives to the jobs that name none.
pub(super) const DEFAULT_TASK: &str = "readings.store";

impl Draw<'_> {
    /// Like [`Self::on`], for the plan's `incidents`. AMQP and shared subscriptions make queues without the feature `queues`.
    pub(super) fn on_incidents(&self) -> u32 {
        (self.plan.mix.incidents > 0 && self.all(Role::Queue).next().is_some()).into()
    }

    /// A task or a group, mostly one that `queue` has paused if there is any.
    pub(super) fn pause_target(&mut self, queue: &Name) -> PauseTarget {
        let paused = self.find(Role::Queue, queue).and_then(|it| self.any(it.queue.pauses.iter()));
        if let Some(target) = paused.filter(|_| self.chance(0.7)) {
            return target.clone();
        }
        variant!(self, PauseTarget {
            1 + 4 * self.on(Tasks) => Task(name(self.pick(&["mail", "mail", "shop.resize", "a b&é", DEFAULT_TASK]))),
            1 + 4 * self.on(MessageGroups) => Group(self.usually(&GROUPS, &["", "a\nb"]).to_owned()),
        })
    }

    /// Whether to pause or to resume. A queue that has pauses mostly gets the latter.
    pub(super) fn is_pause(&mut self, queue: &Name) -> bool {
        let has_pauses = self.find(Role::Queue, queue).is_some_and(|it| !it.queue.pauses.is_empty());
        self.chance(if has_pauses { 0.3 } else { 0.9 })
    }

    /// Mostly a consumer of `queue` that has not ended, on any protocol.
    pub(super) fn consumer_of(&mut self, queue: &Name) -> ConsumerId {
        let id = self.find(Role::Queue, queue).map(|it| it.id);
        let consumers = || self.model.consumers.iter();
        let running = Vec::from_iter(consumers().filter(|(_, it)| Some(it.queue.id) == id && !it.has_ended()));
        let others = Vec::from_iter(consumers());
        let chosen = self.any(running).filter(|_| self.chance(0.9)).or_else(|| self.any(others));
        chosen.map_or(Id(1), |(id, _)| *id)
    }

    /// Where a page of workers may start.
    pub(super) fn worker_position(&mut self) -> (Name, ConsumerId) {
        let queue = self.consumed_queue();
        let consumer = self.consumer_of(&queue);
        (queue, consumer)
    }

    /// The timeout of an attempt in milliseconds. A prompt consumer can mostly ack within it.
    pub(super) fn job_timeout_ms(&mut self) -> u64 {
        let usual = self.millis() + 4 * (self.plan.latency.end().0 + self.plan.tick.0);
        self.usually(&[usual], &[0, 1, u64::MAX])
    }

    /// The states of the jobs that a bulk action is meant for.
    pub(super) fn changed_states(&mut self, action: JobAction) -> &'static [JobState] {
        match self.on_incidents() > 0 && action.applies_to(JobState::Cancelled) && self.chance(0.6) {
            true => &[JobState::Cancelled],
            false => action.states(),
        }
    }

    /// Sometimes adds conditions on what decides the turn of a job.
    pub(super) fn narrow(&mut self, filter: JobFilter) -> JobFilter {
        if self.on_incidents() == 0 {
            return filter;
        }
        JobFilter {
            group: self.option(MessageGroups, 0.15, |it| it.usually(&GROUPS, &[""]).to_owned()),
            key: self.option(Ordering, 0.15, |it| it.key().to_owned()),
            unique_key: self.option(Dependencies, 0.15, |it| it.unique().key),
            priority: self.option(Ordering, 0.15, |it| it.usually(&[0, 1, 2], &[limits::PRIORITY_MAX + 1])),
            reason: self.maybe(0.25, |it| it.pick(&WaitReason::ALL)),
            ..filter
        }
    }

    pub(super) fn why_subject(&mut self) -> WhySubject {
        variant!(self, WhySubject {
            self.on(Bridges) => Bridge(name(ABSENT_BRIDGE)),
            4 => Queue(self.with_backlog(Role::Queue)),
            3 => Job(self.job_ref()),
            1 => Inbox(self.with_backlog(Role::Client)),
        })
    }
}
