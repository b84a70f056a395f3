//! Notes in their [`Node`]s that jobs have ended or were redriven.

use std::io;
use std::ops::Range;

use restante_proto::job::JobState;

use super::work::Logs;
use crate::index::relations::{JobKey, Node};

impl Logs<'_> {
    /// Notes the end of jobs of the queue at `key`.
    pub(super) fn end_nodes(&mut self, key: u32, ids: Range<u64>, state: JobState) -> io::Result<()> {
        let mut pending = self.nodes_among(key, ids)?.into_iter().filter(|(_, node)| node.ended.is_none());
        pending.try_for_each(|(job, _)| self.end_node(job, state))
    }

    /// Ends a job's node, and frees its unique key unless it has continued.
    pub(super) fn end_node(&mut self, job: JobKey, state: JobState) -> io::Result<()> {
        self.keep_result(job, None)?;
        self.change_node(job, |node| {
            node.ended = Some(state);
            node.is_dead_letter = state == JobState::DeadLettered;
        })?;
        if state != JobState::Acked {
            self.unlink_continuation(job)?;
        }
        self.update_key(job)?;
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
