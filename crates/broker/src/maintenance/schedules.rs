//! Makes the leader propose the occurrences of schedules that are due.

use restante_calendar::{Calendar, Due};
use restante_proto::Timestamp;
use restante_proto::command::Command;
use restante_proto::limits::BATCH_COMMANDS_MAX;
use restante_proto::schedule::ScheduleStep;
use restante_state::DueSchedule;

use crate::registry::SessionRegistry;
use crate::replica::Replica;

/// A round ends once its steps send about this many messages. The next one follows when they are applied.
const ROUND_MESSAGES_MAX: usize = BATCH_COMMANDS_MAX / 2;
/// A schedule that this server cannot evaluate is due again after this many milliseconds, when another one may lead.
const UNKNOWN_TIMING_RETRY_MS: u64 = 60_000;

/// Proposes one round of steps at a time. It keeps nothing that a new leader would need.
#[derive(Debug, Default)]
pub(crate) struct ScheduleDriver {
    /// The batch that holds the last step.
    last_batch: u64,
}

impl ScheduleDriver {
    pub fn tick(&mut self, replica: &Replica, registry: &SessionRegistry) {
        let Some(now) = replica.leader_time().map(|stamp| stamp.utc) else { return };
        let is_paused = replica.store.state_machine.lock().paused_at().is_some();
        if is_paused || !registry.lock().batcher.is_applied(self.last_batch) {
            return;
        }
        let due: Vec<_> = replica.store.state_machine.lock().due_schedules(now).take(ROUND_MESSAGES_MAX).collect();
        // Like any other send, an occurrence must not take the disk's reserve.
        if due.is_empty() || replica.rejects_sends() {
            return;
        }
        let (mut steps, mut messages) = (Vec::new(), 0);
        for schedule in &due {
            let step = Command::AdvanceSchedule(next_step(schedule, now));
            messages += step.id_count() as usize;
            steps.push(step);
            if messages >= ROUND_MESSAGES_MAX {
                break;
            }
        }
        registry.propose_all_unless_pending(&mut self.last_batch, &steps);
    }
}

fn next_step(schedule: &DueSchedule, now: Timestamp) -> ScheduleStep {
    let Due { missed, occurrences, next } = match Calendar::new(&schedule.timing) {
        Ok(calendar) => calendar.due(schedule.handled_up_to, now, schedule.missed, schedule.missed_after_ms),
        Err(error) => {
            tracing::error!(schedule = %schedule.name, %error, "this server cannot evaluate a schedule; upgrade it");
            Due { next: Some(now.plus_ms(UNKNOWN_TIMING_RETRY_MS)), ..Due::default() }
        }
    };
    ScheduleStep { schedule: schedule.id, revision: schedule.revision, missed, occurrences, next }
}
