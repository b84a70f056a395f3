//! Keeps the [`Node`]s of jobs up to date, and charges their queues for them. What follows from a change is left to
//! [`dependencies`](super::dependencies).

use std::io;
use std::ops::Range;

use bytes::Bytes;
use restante_proto::MessageId;

use super::work::Logs;
use crate::catalog::queuing::jobs::{FoundJob, Place};
use crate::entry::budget::Task;
use crate::entry::work::RESULT_BYTES_PER_ROW;
use crate::index::log::{Located, LogId};
use crate::index::relations::{JobKey, KeptResult, Node};
use crate::index::store::inconsistent;

impl Logs<'_> {
    pub(crate) fn insert_node(&mut self, job: JobKey, node: Node) -> io::Result<()> {
        self.charge_node(job, 0, node.counted_bytes())?;
        self.index.jobs.nodes.insert(job, node);
        Ok(())
    }

    pub(crate) fn change_node<T>(&mut self, job: JobKey, change: impl FnOnce(&mut Node) -> T) -> io::Result<T> {
        let node = self.index.jobs.nodes.get_mut(job)?.ok_or_else(|| inconsistent("a job has no node"))?;
        let before = node.counted_bytes();
        let changed = change(node);
        let after = node.counted_bytes();
        self.charge_node(job, before, after).map(|()| changed)
    }

    /// The node that the job `id` of the queue at `key` needs as a dependency, and the result that must be copied from its record.
    pub(crate) fn dependency_node(&mut self, key: u32, id: MessageId) -> io::Result<Option<(Node, Option<Bytes>)>> {
        let job = [self.catalog.destinations.get(key).log_id().0, id.0];
        let stored = self.index.jobs.nodes.get(job)?.map(|node| node.into_owned());
        if stored.as_ref().is_some_and(|it| it.dependents > 0 || it.ended.is_none() || it.continuation.is_some()) {
            return Ok(stored.map(|node| (node, None)));
        }
        let Some(found) = self.catalog.find_job(self.index, key, id)? else { return Ok(None) };
        let (node, result) = self.node_for(found)?;
        Ok(Some((stored.unwrap_or(node), result)))
    }

    fn node_for(&mut self, found: FoundJob) -> io::Result<(Node, Option<Bytes>)> {
        let (ended, task) = match &found.place {
            Place::Ended(job) => (true, job.details.as_ref().and_then(|details| details.summary.task.clone())),
            Place::Cancelled(job) => (true, self.index.task_of(&Located::new(0, job.span))?),
            Place::DeadLetter(_, message) => (true, self.index.task_of(message)?),
            Place::Queued(message) | Place::Scheduled(message) => (false, self.index.task_of(message)?),
        };
        let mut is_dead_letter = false;
        // Deleting a dead letter that 0.2 has stored notifies no dependent job, so treat that dependency as permanently failed.
        if let Place::DeadLetter(key, message) = &found.place {
            let annotation = self.catalog.destinations.get(*key).annotation(self.index, message.first)?;
            is_dead_letter = annotation
                .is_some_and(|it| it.dead_job.is_some_and(|dead| self.catalog.owner_of(dead.origin).is_some()));
        }
        let sender = found.sender(self.index)?;
        let ended = ended.then_some(found.info.state);
        Ok((Node { sender, task, ended, is_dead_letter, ..Node::default() }, found.info.result))
    }

    /// Stores what [`Self::dependency_node`] has returned.
    pub(crate) fn keep_dependency(&mut self, job: JobKey, node: Node, result: Option<Bytes>) -> io::Result<()> {
        if self.index.jobs.nodes.get(job)?.is_none() {
            self.insert_node(job, node)?;
        }
        if result.is_some() { self.keep_result(job, result) } else { Ok(()) }
    }

    /// Replaces or removes the result that a node keeps for its dependents.
    pub(crate) fn keep_result(&mut self, job: JobKey, result: Option<Bytes>) -> io::Result<()> {
        let bytes = result.as_ref().map(|result| result.len() as u32);
        if let Some(earlier) = self.change_node(job, |node| std::mem::replace(&mut node.result_bytes, bytes))? {
            self.budget.spend(Task::UpdateDependents, u64::from(earlier) / RESULT_BYTES_PER_ROW);
            self.index.jobs.results.remove(job)?;
        }
        result.into_iter().for_each(|result| self.index.jobs.results.insert(job, KeptResult(result)));
        Ok(())
    }

    /// Takes `job` from the dependents of `other`.
    pub(super) fn remove_dependent(&mut self, [_, id]: JobKey, other: JobKey) -> io::Result<()> {
        self.index.jobs.dependents.remove([other[0], other[1], id])?;
        let was_last = self.change_node(other, |node| {
            node.dependents = node.dependents.saturating_sub(1);
            node.dependents == 0
        })?;
        if was_last {
            self.keep_result(other, None)?;
            self.index.jobs.mark(other)?;
            self.remove_unused_node(other)?;
        }
        Ok(())
    }

    /// Removes a node, unless something needs it.
    pub(super) fn remove_unused_node(&mut self, job: JobKey) -> io::Result<()> {
        if let node @ Node { dependents: 0, unique: None, waiter: None, continuation: None, .. } =
            self.index.jobs.node(job)?
        {
            self.index.jobs.nodes.remove(job)?;
            self.index.jobs.marks.remove(job)?;
            self.charge_node(job, node.counted_bytes(), 0)?;
        }
        Ok(())
    }

    fn charge_node(&mut self, [log, _]: JobKey, before: u64, after: u64) -> io::Result<()> {
        self.index.changed_text_bytes += after.saturating_sub(before);
        if let Some(key) = self.catalog.owner_of(LogId(log)).filter(|_| before != after) {
            let bytes = &mut self.catalog.queue_mut(key)?.jobs.relation_bytes;
            *bytes = bytes.saturating_add(after).saturating_sub(before);
        }
        Ok(())
    }

    /// Those of some jobs in the queue at `key` that have a node.
    pub(crate) fn nodes_among(&self, key: u32, mut ids: Range<u64>) -> io::Result<Vec<(JobKey, Node)>> {
        let queue = self.catalog.destinations.get(key);
        let mut nodes = Vec::new();
        while !ids.is_empty()
            && queue.queue().is_some_and(|queue| queue.jobs.relation_bytes > 0)
            && let [from, to] = [ids.start, ids.end - 1].map(|id| [queue.log_id().0, id])
            && let Some((job, node)) = self.index.jobs.nodes.first_with(from, to, |job, _| job == from)?
        {
            nodes.push((job, node.into_owned()));
            ids.start = job[1] + 1;
        }
        Ok(nodes)
    }
}
