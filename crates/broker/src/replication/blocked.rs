//! Resumes [publishers that a quota blocks](crate::registry::blocked), once applied log entries have freed enough capacity.

use std::sync::Arc;
use std::time::Duration;

use restante_runtime as runtime;
use restante_runtime::Probe;
use restante_state::{PromisedRoom, WorkLimits};

use crate::registry::SessionRegistry;
use crate::registry::blocked::Blocked;
use crate::replica::Replica;

/// The pause after checking one batch of blocked publishers. It bounds the CPU time of the checks, and lets resumed publishers
/// send before capacity is checked again.
const STEP_PAUSE: Duration = Duration::from_millis(25);

/// Checks all blocked publishers whenever the state changes or another one is blocked, and resumes as many as there is capacity for.
pub(crate) async fn resume_blocked_publishers(replica: Arc<Replica>, registry: Arc<SessionRegistry>) {
    let blocked = &registry.blocked;
    loop {
        while blocked.is_empty() {
            blocked.arrived.notified().await;
        }
        let applied = registry.applied.notified();
        let mut promised = PromisedRoom::default();
        let mut position = Some(0);
        while let Some(after) = position {
            position = review_step(&replica, &registry, after, &mut promised);
            runtime::sleep(STEP_PAUSE).await;
        }
        // A resumed publisher may not use its room, so the others are reviewed again even without a further entry.
        if promised.is_empty() {
            tokio::select! {
                biased;
                () = applied => {}
                () = blocked.arrived.notified() => {}
            }
        }
    }
}

/// Reviews the publishers after the number `after` within the work budget. Returns the last number if more may follow.
fn review_step(
    replica: &Replica,
    registry: &SessionRegistry,
    mut after: u64,
    promised: &mut PromisedRoom,
) -> Option<u64> {
    let state = replica.store.state_machine.lock();
    let mut work = WorkLimits::default().budget();
    while !work.is_spent() {
        after = registry.blocked.review_next(after, |Blocked { actor, connection, message, .. }| {
            let target = message.to.target();
            let has_room = state.promise_room((actor, *connection), (&target, &message.content), promised, &mut work);
            runtime::probe(if has_room { Probe::BlockedPublisherResumed } else { Probe::BlockedPublisherKeptWaiting });
            has_room
        })?;
    }
    Some(after)
}
