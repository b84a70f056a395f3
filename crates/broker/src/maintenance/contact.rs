//! Stops serving clients while this server has no working contact with a leader.

use std::time::Duration;

use openraft_rt::Instant as _;
use openraft_rt::watch::WatchReceiver as _;
use restante_proto::ErrorCode;
use restante_runtime as runtime;
use restante_runtime::{Instant, Probe};

use crate::registry::SessionRegistry;
use crate::replica::Replica;

/// Minimum apply lag that counts as lost contact. A single fsync can take a second on a busy disk.
const APPLY_LAG_MIN: Duration = Duration::from_secs(2);

/// Redirects clients when this server's state may be stale: it hears no leader, cannot send to the leader, has a
/// leader that cannot commit, or has a disk that is stalled, full or too slow.
#[derive(Debug, Default)]
pub(crate) struct ContactMonitor {
    /// The last contact with a leader or, as leader, with a quorum. Kept across leader changes, because the new role's
    /// own timestamp is stale at first.
    last: Option<Instant>,
    lag: Lag,
    /// The commit index at the first contact since the start.
    catch_up_target: Option<u64>,
}

impl ContactMonitor {
    /// Updates the server's availability. `is_draining` also stops it from serving.
    pub fn tick(&mut self, replica: &Replica, registry: &SessionRegistry, is_draining: bool) {
        let timeout = replica.settings.contact_timeout();
        let (acked, alone, leads) = {
            let metrics = replica.raft.metrics();
            let metrics = metrics.borrow_watched();
            let leads = metrics.current_leader == Some(replica.me.replica_id);
            let voters = metrics.membership_config.membership().voter_ids().count();
            (
                metrics.last_quorum_acked.filter(|_| leads).map(|at| runtime::now() - at.elapsed()),
                leads && voters == 1,
                leads,
            )
        };
        self.last = self.last.max(replica.leader_contact.last()).max(acked).max(alone.then(runtime::now));
        let in_contact = self.last.is_some_and(|at| runtime::now().saturating_duration_since(at) <= timeout);
        let append_rejected = replica.disk.has_rejected_append();
        let committed = replica.leader_contact.committed();
        let applied = if leads { committed } else { replica.store.applied().0.map_or(0, |id| id.index) };
        let late = self.lag.is_late(committed, applied, runtime::now(), timeout.max(APPLY_LAG_MIN));
        replica.leader_contact.set_late(late);
        if in_contact && applied >= *self.catch_up_target.get_or_insert(committed) {
            replica.leader_contact.set_caught_up();
        }
        let is_leader_unusable = replica.leader_problem().is_some();
        let in_contact = in_contact && !append_rejected && !late && !is_leader_unusable && !replica.disk.stalled();
        let current = registry.lock().unavailable.clone();
        let reason = match (in_contact, is_draining) {
            (false, _) => Some(ErrorCode::NoLeader),
            (true, true) => Some(ErrorCode::Drained),
            (true, false) => None,
        };
        // Shutdown is final.
        if current == reason || current == Some(ErrorCode::Stopping) {
            return;
        }
        match &reason {
            None if current == Some(ErrorCode::Drained) => {}
            None => runtime::probe(Probe::ServiceResumed),
            Some(ErrorCode::Drained) => runtime::probe(Probe::ServerDrained),
            Some(_) => runtime::probe(Probe::LeaderContactLost),
        }
        registry.set_unavailable(reason);
    }
}

/// Tracks how long a follower takes to apply committed entries.
#[derive(Debug, Default)]
struct Lag {
    /// A commit index and when it was learned.
    target: Option<(u64, Instant)>,
    late: bool,
}

impl Lag {
    /// Whether reaching the current target, or the previous one, took longer than `timeout`.
    fn is_late(&mut self, committed: u64, applied: u64, now: Instant, timeout: Duration) -> bool {
        match self.target {
            Some((target, since)) if applied < target => self.late |= now.saturating_duration_since(since) > timeout,
            reached => {
                self.late &= reached.is_some_and(|(_, since)| now.saturating_duration_since(since) > timeout);
                self.target = (applied < committed).then_some((committed, now));
            }
        }
        self.late
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn follower_is_late_until_it_catches_up_in_time() {
        let begin = runtime::now();
        let mut lag = Lag::default();
        let mut is_late = |seconds, committed, applied| {
            lag.is_late(committed, applied, begin + Duration::from_secs(seconds), Duration::from_secs(3))
        };
        assert!(!is_late(0, 10, 10));
        assert!(!is_late(1, 20, 10));
        assert!(!is_late(4, 30, 19), "within the three-second timeout");
        assert!(is_late(5, 40, 19));
        assert!(is_late(6, 40, 20), "reached 20 too late; the next target is 40");
        assert!(is_late(8, 50, 39));
        assert!(!is_late(9, 50, 40), "reached 40 in time");
        assert!(!is_late(10, 50, 50));
        assert!(!is_late(99, 51, 50), "nothing was pending until now");
        assert!(!is_late(102, 51, 50));
        assert!(is_late(103, 51, 50));
        assert!(is_late(104, 51, 51), "the previous target was reached late");
        assert!(!is_late(105, 51, 51));
    }
}
