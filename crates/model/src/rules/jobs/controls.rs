//! What an operator sets on a queue during an incident: pauses of tasks and groups, and mutes of problems.

use restante_proto::queue::controls::{PauseTarget, QueueProblem};
use restante_proto::request::command::group_number;
use restante_proto::{ErrorCode, Id, Offset, limits};

use crate::state::{ensure, invalid, later};
use crate::{Destination, Model, Regrouping, Slot};

impl Destination {
    /// Whether a pause names the task or the group of a job. The default task stands in for a missing one.
    pub(super) fn is_job_paused(&self, offset: Offset) -> bool {
        let job = &self.messages[&offset];
        self.queue.pauses.iter().any(|pause| match pause {
            PauseTarget::Task(task) => {
                job.message.counted_task().as_ref().or(self.queue.settings.default_task.as_ref()) == Some(task)
            }
            PauseTarget::Group(group) => job.group == group_number(group.as_bytes()),
        })
    }

    /// Whether it has pauses, or jobs that are yet to be resumed.
    pub(in crate::rules) fn has_pauses(&self) -> bool {
        !self.queue.pauses.is_empty() || self.messages.values().any(|job| job.slot == Slot::Paused)
    }
}

impl Model {
    pub(in crate::rules) fn pause_jobs(&mut self, id: Id, target: PauseTarget, paused: bool) -> Result<(), ErrorCode> {
        target.check()?;
        let pauses = &mut self.destinations[&id].queue.pauses;
        if pauses.contains(&target) == paused {
            return Ok(());
        }
        if paused {
            ensure(pauses.len() < limits::PAUSES_PER_QUEUE_MAX, invalid("the queue has too many pauses"))?;
            pauses.insert(target);
        } else {
            pauses.remove(&target);
        }
        self.apply_pauses(id);
        self.entry.to_review.insert(id);
        Ok(())
    }

    /// Starts a pass over the jobs that a queue has, which pauses and resumes them.
    pub(in crate::rules) fn apply_pauses(&mut self, id: Id) {
        self.destinations[&id].queue.regrouping = Some((Regrouping::Collect, Offset(0)));
        self.regroup(id);
    }

    /// `None` stands for all problems.
    pub(in crate::rules) fn mute_problem(
        &mut self,
        id: Id,
        problem: Option<QueueProblem>,
        muted: bool,
        duration_ms: Option<u64>,
    ) {
        let until = duration_ms.map(|millis| later(self.now.elapsed, millis));
        let mutes = &mut self.destinations[&id].queue.mutes;
        for kind in QueueProblem::ALL.into_iter().filter(|kind| problem.is_none_or(|named| named == *kind)) {
            if muted {
                mutes.insert(kind, until);
            } else {
                mutes.remove(&kind);
            }
        }
    }
}
