//! Observing and transferring leadership.

use std::time::Duration;

use openraft_rt::watch::WatchReceiver as _;
use openraft_rt_sim::SimWatchReceiver as RaftWatchReceiver;
use restante_proto::ReplicaId;
use restante_proto::cluster::Severity;
use restante_runtime as runtime;
use restante_runtime::{Event, Instant, Probe};

use crate::raft::{Suspicion, TypeConfig};
use crate::replica::Replica;

/// How long a stopping leader tries to transfer leadership.
const STEP_DOWN_TIMEOUT: Duration = Duration::from_secs(1);

impl Replica {
    /// Returns a watcher of the current leader and term.
    pub fn leader(&self) -> LeaderWatch {
        let metrics = self.raft.server_metrics();
        let seen = LeaderWatch::read(&metrics);
        LeaderWatch { metrics, seen }
    }

    /// Whether this server should neither lead nor serve while another can.
    pub fn is_drained_or_damaged(&self) -> bool {
        self.store.damage().is_some() || self.store.state_machine.lock().is_drained(&self.me.name)
    }

    /// Returns why the leader, which may be this server, is of no use although it is alive.
    pub fn leader_problem(&self) -> Option<Suspicion> {
        if self.raft.is_leader() {
            return self.reachability.is_leader_stalled().then_some(Suspicion::Stalled);
        }
        let suspicion = self.leader_contact.evidence(self.leader().term()).suspicion;
        suspicion.filter(|suspicion| suspicion.is_leader_alive())
    }

    /// Whether one leader after another is of no use. Each starts out looking healthy, so judging only the current one
    /// would report a cluster that commits nothing as ready most of the time.
    pub fn leaders_keep_failing(&self) -> bool {
        self.failed_leaders.lock().keep_failing(runtime::now(), self.settings.progress_timeout() * 2)
    }

    /// Describes a link that is too slow for elections, if there is one. A vote request takes three round trips and
    /// must complete within the minimum election timeout.
    pub fn slow_link(&self) -> Option<String> {
        let (server, round_trip) = self.reachability.addresses.slowest_link()?;
        let (round_trip_ms, timeout_ms) = (round_trip.as_millis(), self.settings.election_timeout.0.as_millis());
        (round_trip_ms * 4 > timeout_ms).then(|| {
            format!(
                "the round trip to {server} is {round_trip_ms} ms, too long for an election timeout of {timeout_ms} ms; \
                 set --election-timeout {}ms..{}ms on all servers",
                round_trip_ms * 5,
                round_trip_ms * 8
            )
        })
    }

    /// Picks the most up-to-date voter as the next leader. One with a full disk, a damaged one or a drained one is
    /// chosen only if no other is reachable, and they are avoided in that order.
    fn successor(&self) -> Option<ReplicaId> {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let progress = metrics.replication.as_ref();
        let membership = metrics.membership_config.membership();
        let state = self.store.state_machine.lock();
        let preference = |v: &ReplicaId| match membership.get_node(v) {
            Some(member) if self.is_reached(*v) => {
                let storage = self.reachability.storage_health(*v);
                Some((!storage.is_full, !storage.is_damaged, !state.is_drained(&member.name)))
            }
            _ => None,
        };
        let others = membership.voter_ids().filter(|v| *v != self.me.replica_id);
        let matched = |v: &ReplicaId| progress.and_then(|p| p.get(v)).cloned().flatten().map(|id| id.index);
        others.max_by_key(|v| (!state.is_retired(*v), preference(v), matched(v)))
    }

    /// Whether the server that would take over has reported free disk space.
    pub fn successor_has_space(&self) -> bool {
        self.successor().is_some_and(|id| self.is_reached(id) && !self.reachability.storage_health(id).is_full)
    }

    /// Makes one attempt to transfer leadership. This server stops proposing and sending heartbeats, so if the target
    /// fails a normal election follows. `reason` is for the event log.
    pub async fn transfer_leadership(&self, reason: &str) {
        if let Some(target) = self.successor() {
            self.report_transfer(target, reason);
            // An error means that Raft has stopped, which the node detects.
            let _ = self.raft.trigger().transfer_leader(target).await;
        }
    }

    /// Records, once per term, that this leader hands over to `target`.
    pub fn report_transfer(&self, target: ReplicaId, reason: &str) {
        let (leader, name) = (self.leader(), &self.me.name);
        if leader.current() == Some(self.me.replica_id)
            && self.leader_contact.record_transfer(leader.term())
            && let Some(successor) = self.member(target)
        {
            let message = format!("{name} asked {} to take over the leadership: {reason}", successor.name);
            self.record(Severity::Info, "leadership_transfer", name, message);
        }
    }

    /// Records and reports changes of term or leadership.
    pub fn report_role(&self, before: &mut Option<(u64, bool)>) {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let role = (metrics.current_term, metrics.state.is_leader());
        if *before != Some(role) {
            match (before.is_some_and(|(_, led)| led), role.1) {
                (false, true) => runtime::probe(Probe::LeaderElected),
                (true, false) => runtime::probe(Probe::LeaderSteppedDown),
                _ => {}
            }
            *before = Some(role);
            *self.led_since.lock() = role.1.then(runtime::now);
            runtime::observe(|| Event::Role { term: role.0, is_leader: role.1 });
        }
    }

    /// Transfers leadership, if this server leads, and waits briefly for the successor to take over.
    pub async fn step_down(&self) {
        let transfer = async {
            let metrics = self.raft.metrics();
            loop {
                if metrics.borrow_watched().current_leader != Some(self.me.replica_id) || self.successor().is_none() {
                    break;
                }
                self.transfer_leadership(&format!("{} is stopping", self.me.name)).await;
                // Retry, because the target may have fallen behind or died.
                runtime::sleep(self.settings.heartbeat).await;
            }
        };
        let _ = runtime::timeout(STEP_DOWN_TIMEOUT, transfer).await;
    }
}

/// The last two terms whose leaders were alive but of no use, each with the last time that this was observed.
#[derive(Debug, Default)]
pub(crate) struct FailedLeaders {
    previous: Option<(u64, Instant)>,
    latest: Option<(u64, Instant)>,
}

impl FailedLeaders {
    pub fn record(&mut self, term: u64, now: Instant) {
        if self.latest.is_some_and(|(known, _)| known != term) {
            self.previous = self.latest;
        }
        self.latest = Some((term, now));
    }

    /// Whether two leaders failed within `window` of each other, the second within `window` of `now`.
    fn keep_failing(&self, now: Instant, window: Duration) -> bool {
        self.previous
            .zip(self.latest)
            .is_some_and(|((_, previous), (_, latest))| latest <= previous + window && now <= latest + window)
    }
}

/// Watches the leader and term. It uses the server metrics, because the full metrics change several times per entry and
/// are published later.
pub(crate) struct LeaderWatch {
    metrics: RaftWatchReceiver<openraft::metrics::RaftServerMetrics<TypeConfig>>,
    seen: (Option<ReplicaId>, u64),
}

impl LeaderWatch {
    fn read(metrics: &RaftWatchReceiver<openraft::metrics::RaftServerMetrics<TypeConfig>>) -> (Option<ReplicaId>, u64) {
        let metrics = metrics.borrow_watched();
        (metrics.current_leader, metrics.vote.leader_id.term)
    }

    /// Reloads the leader and term, and returns whether they changed.
    pub fn refresh(&mut self) -> bool {
        let now = Self::read(&self.metrics);
        std::mem::replace(&mut self.seen, now) != now
    }

    /// The leader as of the last refresh.
    pub fn current(&self) -> Option<ReplicaId> {
        self.seen.0
    }

    /// The term as of the last refresh.
    pub fn term(&self) -> u64 {
        self.seen.1
    }

    /// Waits for the leader or term to change. Returns `false` if Raft has stopped.
    pub async fn changed(&mut self) -> bool {
        loop {
            if self.refresh() {
                return true;
            }
            if self.metrics.changed().await.is_err() {
                return false;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_leaders_that_fail_in_quick_succession_keep_failing() {
        let begin = runtime::now();
        let (at, window) = (|seconds| begin + Duration::from_secs(seconds), Duration::from_secs(6));
        let mut failed = FailedLeaders::default();
        failed.record(1, at(0));
        failed.record(1, at(1));
        assert!(!failed.keep_failing(at(2), window), "one leader failed");
        failed.record(2, at(4));
        assert!(failed.keep_failing(at(10), window));
        assert!(!failed.keep_failing(at(11), window), "the third leader has proved itself");
        failed.record(3, at(60));
        assert!(!failed.keep_failing(at(60), window), "an unrelated failure");
    }
}
