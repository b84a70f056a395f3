//! Keeps the [`Node`]s of jobs up to date, and charges their queues for them. What follows from a change is left to
//! [`dependencies`](super::dependencies).

use std::io;
use std::ops::Range;

use bytes::Bytes;
use restante_proto::job::JobState;

use super::work::Logs;
use crate::entry::budget::Task;
use crate::entry::work::RESULT_BYTES_PER_ROW;
use crate::index::annotations::chain_key;
use crate::index::log::LogId;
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

    /// Removes a node, unless something needs it.
    pub(super) fn remove_unused_node(&mut self, job: JobKey) -> io::Result<()> {
        if let node @ Node { dependents: 0, unique: None, waiter: None, .. } = self.index.jobs.node(job)? {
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

    /// Notes the end of jobs of the queue at `key`.
    pub(super) fn end_nodes(&mut self, key: u32, ids: Range<u64>, state: JobState) -> io::Result<()> {
        let mut pending = self.nodes_among(key, ids)?.into_iter().filter(|(_, node)| node.ended.is_none());
        pending.try_for_each(|(job, _)| self.end_node(job, state))
    }

    /// Ends a job's node, and frees its unique key.
    pub(super) fn end_node(&mut self, job @ [log, id]: JobKey, state: JobState) -> io::Result<()> {
        self.keep_result(job, None)?;
        let unique = self.change_node(job, |node| {
            node.ended = Some(state);
            node.is_dead_letter = state == JobState::DeadLettered;
            node.unique.take()
        })?;
        if let Some(row) = unique.map(|key| chain_key(LogId(log), key))
            && self.index.jobs.unique.get(row)?.is_some_and(|last| last.id.0 == id)
        {
            self.index.jobs.unique.remove(row)?;
        }
        self.acked_nodes.extend((state == JobState::Acked).then_some(job));
        self.index.jobs.mark(job)?;
        self.remove_unused_node(job)
    }

    /// Notes that a dead letter is back in the queue at `key`.
    pub(super) fn revive_node(&mut self, key: u32, id: u64) -> io::Result<()> {
        if let Some((job, Node { ended: Some(JobState::DeadLettered), .. })) = self.nodes_among(key, id..id + 1)?.pop()
            && !self.catalog.destinations.get(key).routes_dead_letters()
        {
            self.change_node(job, |node| {
                node.ended = None;
                node.is_dead_letter = false;
            })?;
            self.index.jobs.mark(job)?;
        }
        Ok(())
    }
}
