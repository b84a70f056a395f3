//! Decides whether a job's task or group is paused.
//!
//! A paused job is blocked, like one that waits for a slot, so whatever is ready can still be leased. A change to the pauses starts a
//! [pass](super::regrouping) over the jobs that the queue already has.

use std::io;

use restante_proto::queue::controls::PauseTarget;

use super::work::Logs;

impl Logs<'_> {
    /// Whether a pause applies to the job at `offset` of the queue at `key`.
    pub(super) fn is_job_paused(&mut self, key: u32, offset: u64) -> io::Result<bool> {
        let pauses = &self.catalog.queue(key)?.pauses;
        if pauses.is_empty() {
            return Ok(false);
        }
        let queue = self.catalog.destinations.get(key);
        let task = match pauses.iter().any(|pause| matches!(pause, PauseTarget::Task(_))) {
            true => self.index.task_of(&queue.message_at(self.index, offset)?)?,
            false => None,
        };
        let group = queue.annotation(self.index, offset)?.map_or(0, |annotation| annotation.group);
        Ok(self.catalog.queue(key)?.pauses_of(task.as_ref(), group).next().is_some())
    }
}
