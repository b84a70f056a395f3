//! Sends of jobs that are unique, wait for others or are awaited.

use std::collections::BTreeSet;

use restante_proto::job::JobState;
use restante_proto::job::dependencies::{BadRelation, JobRef, JobTarget, Unique, UniqueMode};
use restante_proto::messaging::sharing::{SendOptions, Target};
use restante_proto::security::auth::Actor;
use restante_proto::security::permission::{Action, Kind};
use restante_proto::{Id, MessageId, SendOutcome, SendRejection, limits};

use crate::rules::destinations::capacity::Load;
use crate::rules::sending::delays::NEVER;
use crate::state::{Location, ensure, later};
use crate::{Destination, JobKey, Message, Model, Node, Owner, Removal, Verdict, Waiter};

fn bad(job: MessageId, problem: BadRelation) -> SendRejection {
    SendRejection::Relation { job, problem }
}

impl Model {
    pub(in crate::rules) fn send_job(
        &mut self,
        actor: &Actor,
        message: Message,
        target: &JobTarget,
        options: SendOptions,
    ) -> Result<SendOutcome, SendRejection> {
        let queue = self.usable_queue(actor.namespace, &target.queue).or(Err(SendRejection::NoSuchQueue))?.id;
        if let Some(unique) = target.unique {
            return self.send_unique(actor, message, queue, unique, options);
        }
        let (named, nodes) = self.named_dependencies(actor, target.depends_on())?;
        let dependent = target.awaited_by.as_ref().map(|job| self.expecting(actor, job, &named)).transpose()?;
        let job = self.job_key(queue, message.id);
        let task = message.task();
        let from = self.sender_of(message.producer);
        let (mut outgoing, route) = self.prepare(from, message, Target::Queue(&target.queue), options, None)?;

        let dependencies = named.iter().map(|job| (*job, Verdict::Pending)).collect();
        let now = self.now.elapsed;
        let waiter = target.wait.clone().map(|wait| Waiter {
            timeout_at: later(now, wait.timeout_ms),
            wait,
            dependencies,
            removed: 0,
            not_before: outgoing.due,
            end: None,
        });
        named.iter().zip(nodes).for_each(|(job, node)| self.nodes.put(*job, node));
        named.iter().chain(&dependent).for_each(|other| self.restart_timeouts(*other));
        if let Some(dependent) = dependent {
            self.waiter_mut(dependent).dependencies.push((job, Verdict::Pending));
        }
        let timeout = waiter.as_ref().map(|it| it.next_check(outgoing.stored.expires(), self.now).unwrap_or(NEVER));
        self.nodes.put(job, Node { sender: Some(Owner::of(actor)), task, waiter, ..Node::default() });
        self.remove_if_unused(job);
        let Some(timeout) = timeout else { return Ok(self.store(&outgoing, &route)) };
        outgoing.due = Some(timeout);
        outgoing.is_waiting = true;
        self.store(&outgoing, &route);
        named.into_iter().for_each(|dependency| self.pass_verdict(dependency, job));
        self.release_if_complete(job);
        Ok(SendOutcome::Waiting)
    }

    /// The first dependent of an ended job copies its result, which must fit the storage limits.
    fn named_dependencies(&self, actor: &Actor, jobs: &[JobRef]) -> Result<(Vec<JobKey>, Vec<Node>), SendRejection> {
        let mut budget = self.budget(actor.namespace, None);
        let admit = |job: &JobRef| {
            let (key, node) = self.dependency(actor, job).ok_or(bad(job.id, BadRelation::Missing))?;
            let copied = node.result.as_ref().filter(|result| !result.is_empty() && self.dependents(key).is_empty());
            if let (Some(result), Some(budget), Some(of)) = (copied, &mut budget, self.queue_of(key)) {
                budget.reached_quota().map_or(Ok(()), |limit| Err(SendRejection::StorageQuota { limit }))?;
                budget.claim(self, &Owner::of(actor), &of.account, result.len() as u64)?;
            }
            Ok((key, node))
        };
        jobs.iter().map(admit).collect()
    }

    /// The node that a job needs as a dependency, if the actor may read it. Its queue or another dependent must still know it.
    fn dependency(&self, actor: &Actor, job: &JobRef) -> Option<(JobKey, Node)> {
        let of = self.queue(actor.namespace, &job.queue).ok()?;
        let key = self.job_key(of.id, job.id);
        let node = match self.nodes.get(&key).cloned() {
            Some(node) if node.ended.is_none() || !self.dependents(key).is_empty() => node,
            Some(node) => Node { result: self.new_node(of, job.id)?.result, ..node },
            None => self.new_node(of, job.id)?,
        };
        self.shows_job(actor, of, node.sender.as_ref()).then_some((key, node))
    }

    /// A dead letter from release 0.2, or from an earlier queue with this name, has failed permanently.
    fn new_node(&self, of: &Destination, id: MessageId) -> Option<Node> {
        let at = self.locate(of, id)?;
        let job = self.job_at(of, at);
        let copy = self.copy_at(of, at);
        Some(Node {
            sender: self.sender_at(of, at).cloned(),
            task: copy.map_or(job.task, |it| it.message.counted_task()),
            ended: matches!(at, Location::DeadLetter(..) | Location::Recorded(_)).then_some(job.info.state),
            is_dead_letter: copy.is_some_and(|it| it.charged_to == Some(self.log_of(of.id))),
            result: job.info.result,
            ..Node::default()
        })
    }

    fn check_owner(&self, actor: &Actor, of: &Destination, id: MessageId) -> Result<(), SendRejection> {
        let is_own = self.nodes[&self.job_key(of.id, id)].sender == Some(Owner::of(actor));
        ensure(is_own || self.permits(actor, Action::Manage, Kind::Queue, &of.name), bad(id, BadRelation::NotOwner))
    }

    /// The key of `job`, if it can await a new job that depends on the `named` ones.
    fn expecting(&self, actor: &Actor, job: &JobRef, named: &[JobKey]) -> Result<JobKey, SendRejection> {
        let of = self.queue(actor.namespace, &job.queue).or(Err(bad(job.id, BadRelation::Missing)))?;
        let key = self.job_key(of.id, job.id);
        let Some(node) = self.nodes.get(&key) else {
            return Err(bad(
                job.id,
                self.locate(of, job.id).map_or(BadRelation::Missing, |_| BadRelation::NotExpecting),
            ));
        };
        self.check_owner(actor, of, job.id)?;
        ensure(node.waiting().is_some_and(Waiter::expects_more), bad(job.id, BadRelation::NotExpecting))?;
        let mut pending = vec![key];
        let mut seen = BTreeSet::new();
        let mut followed = 0;
        while let Some(next) = pending.pop().filter(|_| !named.is_empty()) {
            ensure(!named.contains(&next), bad(next.1, BadRelation::Cycle))?;
            let dependents = self.dependents(next);
            followed += dependents.len();
            ensure(followed <= limits::CYCLE_SEARCH_MAX, bad(job.id, BadRelation::TooManyDependents))?;
            pending.extend(dependents.into_iter().filter(|it| seen.insert(*it)));
        }
        Ok(key)
    }

    /// A debounced job replaces the holder of its key, unless that has dependents or has reached the maximum wait.
    fn send_unique(
        &mut self,
        actor: &Actor,
        message: Message,
        queue: Id,
        Unique { key, mode }: Unique,
        mut options: SendOptions,
    ) -> Result<SendOutcome, SendRejection> {
        let of = self.destinations[&queue].clone();
        let id = message.id;
        let mut since = self.now.elapsed;
        let mut replaced = None;
        if let Some(&(last, first_sent)) = of.queue.unique.get(&key)
            && let Some(at) = self.locate(&of, last).filter(|at| self.holds_key(&of, *at, mode))
        {
            let UniqueMode::Debounce { max_wait_ms } = mode else {
                self.record_packet_id(self.producers[&message.producer].sender, message.producer, options);
                return Ok(SendOutcome::Merged(last));
            };
            let left_ms = later(first_sent, max_wait_ms).0.saturating_sub(self.now.elapsed.0);
            if left_ms > 0 && self.dependents(self.job_key(queue, last)).is_empty() {
                self.check_owner(actor, &of, last)?;
                options.delay_ms = options.delay_ms.min(left_ms);
                since = first_sent;
                replaced = Some((last, at));
            }
        }
        let node = Node { sender: Some(Owner::of(actor)), task: message.task(), unique: Some(key), ..Node::default() };
        let freed = replaced.and_then(|(_, at)| self.copy_at(&of, at)).map(|it| (queue, Load::of(&it.message)));
        let (outgoing, route) =
            self.prepare(self.sender_of(message.producer), message, Target::Queue(&of.name), options, freed)?;
        if let Some((_, at)) = replaced {
            // A replacement is admitted even at the limits, so it leaves a record only well within them.
            let has_room = of.queue.result_bytes() < self.result_limit(&of.queue) / 2
                && self.admits_more(queue, limits::JOB_RECORD_COST_BYTES);
            self.remove_job(queue, at, if has_room { Removal::Cancelled } else { Removal::Purged });
            if let Some(record) = self.last_record(queue).filter(|_| has_room) {
                record.details.replaced_by = Some(id);
            }
        }
        self.nodes.put(self.job_key(queue, id), node);
        self.destinations[&queue].queue.unique.put(key, (id, since));
        let outcome = self.store(&outgoing, &route);
        Ok(replaced.map_or(outcome, |(last, _)| SendOutcome::Replaced(last)))
    }

    /// A job that is about to be removed or suspended holds no key, because a send that is merged into it would be lost.
    fn holds_key(&self, of: &Destination, at: Location, mode: UniqueMode) -> bool {
        match at {
            Location::Scheduled(key) => {
                !self.is_cancelled(&self.scheduled[&key]) && self.is_permitted(&self.scheduled[&key])
            }
            Location::Queued(offset) => {
                let has_started = of.messages[&offset].is_leased() || of.messages[&offset].history.deliveries > 0;
                let is_ending =
                    self.job_at(of, at).info.state == JobState::Cancelled || self.awaits_purge(of.id, offset);
                !is_ending && (!has_started || mode == UniqueMode::UntilEnded)
            }
            Location::DeadLetter(..) | Location::Recorded(_) => false,
        }
    }
}
