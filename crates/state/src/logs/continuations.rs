//! Links an acked job to the job with which it continues.
//!
//! The acked job becomes a dependent of its continuation, and takes over its verdict. So its own dependents, its unique key and its
//! readers follow the continuation without being touched, however many they are. A task that keeps continuing with itself would
//! leave a chain of links, so a job that only passes a verdict on is taken out of the chain once its record has expired.

use std::io;

use restante_proto::Id;
use restante_proto::job::dependencies::JobRef;
use restante_proto::limits::{CONTINUATION_SEARCH_MAX, CYCLE_SEARCH_MAX};
use restante_proto::security::permission::{Action, Kind};

use super::work::Logs;
use crate::catalog::queuing::jobs::recorded_job;
use crate::entry::actor::Principal;
use crate::entry::budget::Task;
use crate::index::log::LogId;
use crate::index::relations::{Continuation, Dependent, Exclusion, JobKey, Node, Verdict};

/// The rows that a link counts against the budget.
const LINK_ROWS: u64 = 8;

impl Logs<'_> {
    /// Links the leased job at `offset` to `next`, before `worker` acks it. It is acked like any other if `worker` may not read `next`,
    /// or if that waits for it.
    pub(crate) fn continue_job(&mut self, key: u32, offset: u64, next: &JobRef, worker: Principal) -> io::Result<()> {
        let queue = self.catalog.destinations.get(key);
        let Some(next_key) = self.catalog.destinations.queue_key(queue.namespace, &next.queue) else { return Ok(()) };
        let message = self.message_at(key, offset)?;
        let job = [queue.log_id().0, message.span.first_message().0];
        let continuation = [self.catalog.destinations.get(next_key).log_id().0, next.id.0];
        self.budget.spend(Task::LinkContinuations, LINK_ROWS);
        let Some((next_node, result)) = self.dependency_node(next_key, next.id)? else { return Ok(()) };
        let own = self.index.jobs.nodes.get(job)?.map(|node| node.into_owned());
        // A link would keep a debounced continuation from being replaced, so skip it if nothing waits for the acked
        // job.
        let is_needless = own.is_none() && next_node.exclusion == Some(Exclusion::Debounced);
        if is_needless
            || own.as_ref().is_some_and(|node| node.ended.is_some())
            || !self.may_read(worker, next_key, &next_node)
            || self.is_dependent(job, continuation)?
            || self.is_known_to_wait(continuation, job, CONTINUATION_SEARCH_MAX)?
        {
            return Ok(());
        }
        if own.is_none() {
            let sender = self.index.run_of(&message)?.origin.map(|origin| origin.sender);
            let task = self.index.task_of(&message)?;
            self.insert_node(job, Node { sender, task, ..Node::default() })?;
        }
        self.keep_dependency(continuation, next_node, result)?;
        let Node { sender, requester, .. } = self.index.jobs.node(job)?;
        self.change_node(continuation, |node| {
            if node.sender == Some(worker) {
                node.requester = node.requester.or(requester).or(sender);
            }
        })?;
        self.link_continuation(job, continuation)?;
        self.hand_keys_over(job, continuation)
    }

    /// Prevents a deadlock after `job` was linked to `continuation`. A job that holds a unique key may now wait for a
    /// later job with the same key, which in turn waits for that key. The earlier job then releases the key.
    fn hand_keys_over(&mut self, job: JobKey, continuation: JobKey) -> io::Result<()> {
        if let Some(first) = self.first_in_line_of(continuation)?.filter(|first| *first != continuation)
            && self.is_known_to_wait(first, job, CYCLE_SEARCH_MAX)?
        {
            self.free_key(first, false)?;
        }
        // The acks of a chain arrive in any order, so the later job may have been linked already.
        let mut waiting = Some(job);
        for _ in 0..CONTINUATION_SEARCH_MAX {
            let Some(holder) = waiting else { break };
            self.budget.spend(Task::LinkContinuations, 1);
            if let Some(last) = self.last_behind(holder)?
                && self.is_known_to_wait(holder, last, CYCLE_SEARCH_MAX)?
            {
                self.free_key(holder, false)?;
            }
            waiting = self.index.jobs.first_dependent(holder, 0)?;
        }
        Ok(())
    }

    fn may_read(&self, user: Principal, key: u32, job: &Node) -> bool {
        let queue = self.catalog.destinations.get(key);
        job.belongs_to(user)
            || self.catalog.accounts.get(user).is_some_and(|account| {
                let grants = self.catalog.access.grants_of_actor(&account.record.actor);
                [Action::Send, Action::Consume].into_iter().any(|it| grants.allows(it, Kind::Queue, &queue.name))
                    && queue.shows_all_jobs(&grants)
            })
    }

    fn is_dependent(&self, [_, id]: JobKey, of: JobKey) -> io::Result<bool> {
        Ok(self.index.jobs.dependents.get([of[0], of[1], id])?.is_some())
    }

    fn is_known_to_wait(&mut self, waiter: JobKey, job: JobKey, limit: usize) -> io::Result<bool> {
        let (waits, rows) = self.index.jobs.waits_for(waiter, job, limit)?;
        self.budget.spend(Task::LinkContinuations, rows);
        Ok(waits == Some(true))
    }

    fn link_continuation(&mut self, job @ [log, id]: JobKey, next: JobKey) -> io::Result<()> {
        let dependent = Dependent { log: LogId(log), counted: Verdict::Pending };
        self.index.jobs.dependents.insert([next[0], next[1], id], dependent);
        self.change_node(next, |node| {
            node.dependents = node.dependents.saturating_add(1);
            node.continues.get_or_insert(job);
        })?;
        self.follow_continuation(job, next)
    }

    /// Gives `job` the current verdict of its continuation `next`.
    pub(super) fn follow_continuation(&mut self, job: JobKey, next: JobKey) -> io::Result<()> {
        let node = self.index.jobs.node(next)?;
        let current = Some(Continuation { job: next, verdict: node.verdict(), is_over: node.is_over() });
        if self.change_node(job, |node| std::mem::replace(&mut node.continuation, current))? != current {
            self.index.jobs.mark(job)?;
        }
        Ok(())
    }

    pub(super) fn unlink_continuation(&mut self, job: JobKey) -> io::Result<()> {
        let Some(next) = self.change_node(job, |node| node.continuation.take())? else { return Ok(()) };
        self.change_node(next.job, |node| node.continues.take_if(|it| *it == job))?;
        self.remove_dependent(job, next.job)
    }

    /// Removes the link of a job that has neither a record nor a key, once nothing waits for the job itself.
    pub(super) fn trim_continuation(&mut self, job @ [log, id]: JobKey) -> io::Result<()> {
        let Node { continuation: Some(next), unique: None, dependents, continues, .. } = self.index.jobs.node(job)?
        else {
            return Ok(());
        };
        let queue = self.catalog.owner_of(LogId(log)).map(|key| self.catalog.destinations.get(key));
        if dependents > 1 || queue.map(|queue| recorded_job(self.index, queue, Id(id))).transpose()?.flatten().is_some()
        {
            return Ok(());
        }
        match continues {
            Some(earlier) if earlier != next.job && !self.is_dependent(earlier, next.job)? => {
                self.unlink_continuation(earlier)?;
                self.change_node(next.job, |node| node.continues.take_if(|it| *it == job))?;
                self.link_continuation(earlier, next.job)?;
                self.unlink_continuation(job)
            }
            // Until its continuation is settled, a caller can still ask for the job.
            _ if dependents == 0 && matches!(next.verdict, Verdict::Acked | Verdict::Failed(_)) => {
                self.unlink_continuation(job)
            }
            _ => Ok(()),
        }
    }
}
