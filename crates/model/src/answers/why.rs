//! Why messages wait. Each message gets its cause by itself, and the causes are then counted.
//!
//! The words, the advice and the choice of examples are a server's. So a step has only its cause, its queue and its job, and a chain
//! ends where a server would go on with an example.

use std::collections::BTreeMap;

use restante_proto::job::dependencies::{JobRef, OnFailure};
use restante_proto::monitoring::explanation::{Cause, Explanation, Step, Wait, WhySubject};
use restante_proto::request::query::QueueLimit;
use restante_proto::security::auth::Actor;
use restante_proto::{ErrorCode, Offset};

use crate::state::Location;
use crate::{Delayed, Destination, JobKey, Model, Node, Slot, Status, Verdict};

/// A server shows at least this many steps from the start of a chain.
const STEPS_SHOWN_MIN: usize = 6;

fn wait(messages: u64, steps: Vec<Step>) -> Wait {
    Wait { reason: steps[0].cause.reason(), messages, steps, advice: Vec::new() }
}

impl Model {
    pub(super) fn explain(&self, actor: &Actor, subject: &WhySubject) -> Result<Explanation, ErrorCode> {
        let counted = |of: &Destination, causes: BTreeMap<Cause, u64>| {
            // The name of a reply queue is shown only to those who may use it.
            let is_hidden = restante_proto::routing::is_reply_queue(&of.name)
                && of.role == crate::Role::Queue
                && !(self.may_follow_jobs(actor, of)
                    && self.check_exclusive_user(actor, &of.name).is_ok()
                    && self.shows_all_jobs(actor, of));
            let step = |cause| {
                if is_hidden { Step::new(Cause::Hidden, None) } else { Step::new(cause, Some(of.name.clone())) }
            };
            causes.into_iter().map(|(cause, messages)| wait(messages, vec![step(cause)])).collect()
        };
        let waits = match subject {
            WhySubject::Queue(name) => {
                let queue = self.shown_queue(actor.namespace, name)?;
                counted(&queue, self.queue_causes(&queue))
            }
            WhySubject::Inbox(name) => {
                let client = self.client(actor.namespace, name)?;
                counted(client, self.inbox_causes(client))
            }
            WhySubject::Job(job) => vec![wait(1, self.chain(actor, job)?)],
            WhySubject::Bridge(name) => {
                let end = self.bridge_end(actor.namespace, name).and_then(|end| self.bridge_info(end));
                let bridge = restante_proto::bridge::end_name(name).and(end.ok_or(ErrorCode::NoSuchBridge))?;
                let unsent = bridge.source.map_or(0, |source| source.unsent);
                let waits = unsent > 0 || bridge.wait.is_some() || bridge.pause.is_some();
                Vec::from_iter(waits.then(|| wait(unsent, vec![Step::new(Cause::Bridge, None)])))
            }
        };
        Ok(Explanation { waits, is_estimate: false })
    }

    /// How many of a queue's messages have each cause.
    pub fn queue_causes(&self, of: &Destination) -> BTreeMap<Cause, u64> {
        let queued = of.messages.keys().map(|offset| self.queued_cause(of, *offset));
        let scheduled = self.scheduled_for(of.id).map(|delayed| self.scheduled_cause(of, delayed));
        count(queued.chain(scheduled).chain(self.held_letters(of.id).map(|_| Cause::FullTarget)))
    }

    fn inbox_causes(&self, client: &Destination) -> BTreeMap<Cause, u64> {
        let consumer = client.inbox.consumer.as_ref().filter(|consumer| consumer.is_receiving());
        let pending = (0..client.messages.count()).map(|position| match consumer {
            _ if self.paused_at.is_some() => Cause::ClusterPaused,
            None => Cause::NoConsumer,
            Some(consumer) if position < consumer.prefetch.into() => Cause::Running,
            Some(_) => Cause::AllBusy,
        });
        let scheduled =
            self.scheduled_for(client.id).map(|it| if it.is_retry() { Cause::Backoff } else { Cause::Delay });
        count(pending.chain(scheduled))
    }

    pub(super) fn cause_at(&self, of: &Destination, at: Location) -> Cause {
        match at {
            Location::Queued(offset) => self.queued_cause(of, offset),
            Location::Scheduled(key) => self.scheduled_cause(of, &self.scheduled[&key]),
            Location::Cancelled(_) => Cause::Cancelled,
            Location::DeadLetter(..) => Cause::DeadLettered,
            Location::Recorded(_) => Cause::Ended,
        }
    }

    fn queued_cause(&self, of: &Destination, offset: Offset) -> Cause {
        let job = &of.messages[&offset];
        match job.status {
            Status::Leased(consumer, tag) if self.consumers[&consumer].leases[&tag].is_cancelled => Cause::Stopping,
            Status::Leased(consumer, tag) if tag > self.consumers[&consumer].started => Cause::Prefetched,
            Status::Leased(..) => Cause::Running,
            Status::Retrying(_) => Cause::Backoff,
            Status::Waiting if of.waits_for_key(offset) => Cause::OrderingKey,
            Status::Waiting if job.slot == Slot::Paused => Cause::JobsPaused,
            Status::Waiting if job.slot == Slot::Awaited => Cause::GroupLimit,
            Status::Waiting => match self.ready_cause(of) {
                Cause::AllBusy if job.history.is_suspect => Cause::Isolation,
                Cause::AllBusy if self.declined_by_all(of).concat().contains(&offset) => Cause::Declined,
                Cause::Bridge if job.history.is_suspect || job.declined_by().is_some() => Cause::NoConsumer,
                cause => cause,
            },
        }
    }

    /// What keeps all ready messages of a queue from being leased.
    fn ready_cause(&self, of: &Destination) -> Cause {
        let is_working = |id| {
            let consumer = &self.consumers[&id];
            let is_polling = !consumer.attachment.is_pushed && !consumer.is_disconnected;
            is_polling || (consumer.is_subscribed() && consumer.attachment.server.is_some())
        };
        match self.allowance(of) {
            _ if self.paused_at.is_some() => Cause::ClusterPaused,
            _ if self.is_paused(of) => Cause::QueuePaused,
            _ if of.purge.is_some() || of.queue.is_collecting_slots() || self.has_returning_consumer(of.id) => {
                Cause::Updating
            }
            (0, QueueLimit::Rate) => Cause::RateLimit,
            (0, QueueLimit::Concurrency) => Cause::ConcurrencyLimit,
            (0, QueueLimit::Results) => Cause::ResultsLimit,
            _ if self.consumers_of(of.id).into_iter().any(is_working) => Cause::AllBusy,
            _ if self.bridges_of(of).next().is_some() => Cause::Bridge,
            _ => Cause::NoConsumer,
        }
    }

    fn scheduled_cause(&self, of: &Destination, delayed: &Delayed) -> Cause {
        let Some(waiter) = self.nodes.get(&self.job_key(of.id, delayed.stored.message.id)).and_then(Node::waiting)
        else {
            return match delayed.was_due {
                _ if delayed.is_waiting => Cause::UniqueKey,
                Some(_) => Cause::Suspended,
                None => Cause::Delay,
            };
        };
        let is_awaited = |verdict: Verdict| match verdict {
            Verdict::Acked => false,
            Verdict::Pending => true,
            Verdict::Retryable | Verdict::Failed(_) => waiter.wait.on_failure != OnFailure::Run,
        };
        let awaits_sent = waiter.dependencies.iter().any(|(_, verdict)| is_awaited(*verdict));
        if awaits_sent { Cause::Dependency } else { Cause::UnsentDependencies }
    }

    /// The first steps from a job towards its root. It ends at a job that the actor may not see.
    fn chain(&self, actor: &Actor, first: &JobRef) -> Result<Vec<Step>, ErrorCode> {
        self.job_details(actor, &first.queue, first.id)?;
        let mut next = Some(self.job_key(self.queue(actor.namespace, &first.queue)?.id, first.id));
        let mut visited = Vec::new();
        let mut steps = Vec::new();
        while let Some(job) = next.take().filter(|job| !visited.contains(job) && steps.len() < STEPS_SHOWN_MIN) {
            visited.push(job);
            let Some(of) = self.queue_of(job) else {
                steps.push(Step::new(Cause::Ended, None));
                break;
            };
            let at = self.locate(of, job.1);
            let may_read = self.may_follow_jobs(actor, of)
                && self.check_exclusive_user(actor, &of.name).is_ok()
                && at.map_or(self.shows_all_jobs(actor, of), |at| {
                    self.shows_job(actor, of, job.1, self.sender_at(of, at))
                });
            if !may_read && !self.is_visible(actor, of) {
                steps.push(Step::new(Cause::Hidden, None));
                break;
            }
            let cause = at.map_or(Cause::Ended, |at| self.cause_at(of, at));
            let id = Some(job.1).filter(|_| may_read && at.is_some());
            steps.push(Step { job: id, ..Step::new(cause, Some(of.name.clone())) });
            next = self.awaited_job(of, job, cause);
        }
        Ok(steps)
    }

    /// The one job that a job with this cause waits for.
    fn awaited_job(&self, of: &Destination, job: JobKey, cause: Cause) -> Option<JobKey> {
        let mut queued = of.messages.values();
        let own = || of.copy_of(job.1).map(|(_, stored)| stored);
        let found = match cause {
            Cause::OrderingKey => queued.find(|it| Some(&it.key) == own().map(|own| &own.key)),
            Cause::GroupLimit => queued.find(|it| it.is_leased() && Some(it.group) == own().map(|own| own.group)),
            Cause::UniqueKey => {
                let node = &self.nodes[&job];
                let owner = node.continues.filter(|_| node.unique.is_none()).unwrap_or(job);
                let first = self.first_in_line(owner.0, self.nodes[&owner].unique.as_ref()?)?;
                return self.nodes[&first].in_line.map(|(_, admits)| admits);
            }
            Cause::Dependency => {
                let node = &self.nodes[&job];
                let first_with = |verdict| node.waiting()?.kept().find(|it| self.nodes[it].verdict() == verdict);
                let failed = first_with(Verdict::Retryable).filter(|_| node.verdict() == Verdict::Retryable);
                return failed.or(first_with(Verdict::Pending));
            }
            Cause::Ended => return Some(self.nodes.get(&job)?.continuation?.job),
            _ => None,
        };
        found.map(|stored| (job.0, stored.message.id))
    }
}

fn count(causes: impl Iterator<Item = Cause>) -> BTreeMap<Cause, u64> {
    let mut counts = BTreeMap::new();
    causes.for_each(|cause| *counts.entry(cause).or_default() += 1);
    counts
}
