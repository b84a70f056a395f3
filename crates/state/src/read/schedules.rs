//! Finds the schedules that do not send, although nobody has paused them.

use std::io;

use restante_proto::job::schedule::Timing;
use restante_proto::messaging::sharing::Address;
use restante_proto::security::permission::Grants;
use restante_proto::{Id, MessageId, Name, SendRejection, Timestamp};

use super::listings::shows_schedule;
use super::pages::Reader;
use super::scan::{Scan, ScanStep};
use crate::catalog::queuing::schedules::StoredSchedule;
use crate::entry::actor::Principal;
use crate::entry::work::WorkBudget;

/// A schedule is overdue once the leader has left its step undone for this many milliseconds.
const OVERDUE_MS: u64 = 60_000;

/// Why a schedule does not send.
#[derive(Debug, Clone, Copy)]
pub enum ScheduleStop<'a> {
    /// Its due occurrence was rejected.
    Blocked(SendRejection),
    /// The newest release of its application no longer declares it.
    Omitted,
    /// Its step was due at this instant. Only the most overdue schedule of a namespace is reported, because they share the cause.
    Overdue(Timestamp),
    /// It has sent nothing for more than its `missed_after_ms`, and skips occurrences until a job ends.
    Skipping {
        /// The job's queue.
        queue: &'a Name,
        /// The job.
        job: MessageId,
        /// When the schedule is due.
        timing: &'a Timing,
        /// The instant of its last message.
        last: Timestamp,
        /// The instant up to which it has left out every later occurrence.
        up_to: Timestamp,
    },
}

impl<'a> Scan<'a, ()> {
    /// Calls `visit` for the stopped schedules that `grants` may see. It counts its own work in the step that it is given.
    pub fn stopped_schedules(
        grants: &'a Grants,
        mut visit: impl FnMut(&Name, ScheduleStop<'_>, &mut ScanStep) + Send + 'a,
    ) -> Self {
        let mut from = Id(0);
        let caller = Principal::of(grants.actor());
        Scan::new(move |reader, step| {
            let schedules = &reader.catalog.schedules;
            let namespace = grants.namespace();
            for (id, stored) in schedules.stopped(namespace, from) {
                step.begin_item()?;
                if shows_schedule(grants, caller, stored, step)
                    && let Some(stop) = reader.stop_of(stored, step)?
                {
                    visit(&stored.name, stop, step);
                }
                from = Id(id.0.saturating_add(1));
            }
            let late = Timestamp(reader.catalog.utc.0.saturating_sub(OVERDUE_MS));
            // A schedule that was just changed is due at instant 0.
            if let Some((_, stored)) = schedules.due(namespace, late).next()
                && let Some(due) = stored.due.filter(|due| due.0 > 0 && reader.catalog.paused_at.is_none())
            {
                step.begin_item()?;
                if shows_schedule(grants, caller, stored, step) {
                    visit(&stored.name, ScheduleStop::Overdue(due), step);
                }
            }
            Ok(())
        })
    }
}

impl Reader<'_> {
    fn stop_of<'a>(&self, stored: &'a StoredSchedule, step: &mut ScanStep) -> io::Result<Option<ScheduleStop<'a>>> {
        let StoredSchedule { schedule, status, .. } = stored;
        if status.omitted_by.is_some() {
            return Ok(Some(ScheduleStop::Omitted));
        }
        if let Some(reason) = status.blocked {
            return Ok(Some(ScheduleStop::Blocked(reason)));
        }
        if let (Address::Queue(queue), Some((last, job))) = (&schedule.to, status.last)
            && let Some(key) = self.catalog.destinations.queue_key(stored.namespace, queue)
        {
            for job in stored.last_occurrence.into_iter().chain([job]) {
                step.spend(4 * WorkBudget::ROW);
                if self.catalog.has_job(self.index, key, job)? {
                    let timing = &schedule.timing;
                    let up_to = status.handled_up_to;
                    return Ok(Some(ScheduleStop::Skipping { queue, job, timing, last, up_to }));
                }
            }
        }
        Ok(None)
    }
}
