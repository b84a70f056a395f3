//! Who leads, and this server's interface to its controller.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use openraft_rt::watch::WatchReceiver as _;
use parking_lot::Mutex;
use restante_proto::ReplicaId;
use restante_proto::monitoring::health::Impairment;
use restante_runtime as runtime;
use restante_runtime::{Event, Instant, Probe, WatchReceiver, WatchSender, watch};
use tokio::time::error::Elapsed;

use crate::controller::Verdict;
use crate::raft::{Raft, RaftWatchReceiver, TypeConfig, timeout_with_allowance};
use crate::replica::Replica;

/// How long a stopping leader tries to transfer leadership.
const STEP_DOWN_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a stopping server waits for the others to learn that it stops, and how often it checks.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(1);
const ANNOUNCE_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// What the rest of the server asks of the controller, and what it reads from it.
pub(crate) struct Control {
    verdict: WatchSender<Arc<Verdict>>,
    /// The replica that an operator wants as the leader, until the controller has seen that.
    pub requested_leader: Mutex<Option<ReplicaId>>,
    pub is_stopping: AtomicBool,
    /// Since when this server's status says that it is stopping.
    stopping_since: OnceLock<Instant>,
    pub statuses_sent: AtomicU64,
}

impl Control {
    pub fn new() -> Self {
        let requested_leader = Default::default();
        let is_stopping = Default::default();
        let statuses_sent = Default::default();
        Self {
            verdict: watch(Arc::default()).0,
            requested_leader,
            is_stopping,
            stopping_since: OnceLock::new(),
            statuses_sent,
        }
    }

    /// Replaces the verdict, and returns the previous one.
    pub fn publish(&self, mut verdict: Arc<Verdict>) -> Arc<Verdict> {
        self.verdict.send_if_modified(|latest| {
            if verdict.has(Impairment::Stopping) {
                self.stopping_since.get_or_init(runtime::now);
            }
            std::mem::swap(latest, &mut verdict);
            true
        });
        verdict
    }
}

impl Replica {
    /// Returns a watcher of the current leader and term.
    pub fn leader(&self) -> LeaderWatch {
        let metrics = self.raft.server_metrics();
        let seen = LeaderWatch::read(&metrics);
        LeaderWatch { metrics, changes: self.role_changes.clone(), seen }
    }

    /// The controller's latest conclusions.
    pub fn verdict(&self) -> Arc<Verdict> {
        self.control.verdict.borrow_watched().clone()
    }

    /// Waits up to `timeout` for a verdict that satisfies `condition`, and returns the latest one in any case.
    pub async fn await_verdict(&self, timeout: Duration, condition: impl Fn(&Verdict) -> bool) -> Arc<Verdict> {
        let mut verdicts = self.control.verdict.subscribe();
        let waiting = async { while !condition(&self.verdict()) && verdicts.changed().await.is_ok() {} };
        let _ = runtime::timeout(timeout, waiting).await;
        self.verdict()
    }

    /// Waits for `future`, which needs commits, for `timeout` plus the time that slow disks and links add.
    pub fn within<F: Future>(&self, timeout: Duration, future: F) -> impl Future<Output = Result<F::Output, Elapsed>> {
        timeout_with_allowance(runtime::now() + timeout, || self.verdict().request_allowance(), future)
    }

    /// Makes this leader hand over to the replica `id`.
    pub fn request_leader(&self, id: ReplicaId) {
        *self.control.requested_leader.lock() = Some(id);
        self.signals.changed.notify_one();
    }

    /// Tells the controller that this server is stopping, and waits briefly for a successor to take over if it leads.
    pub async fn step_down(&self) {
        self.control.is_stopping.store(true, Ordering::Relaxed);
        self.signals.changed.notify_one();
        let is_done = |verdict: &Verdict| {
            verdict.leader != Some(self.me.replica_id) || verdict.status.condition.reaches.is_empty()
        };
        self.await_verdict(STEP_DOWN_TIMEOUT, is_done).await;
    }

    /// After [`Self::step_down`], waits briefly until the reachable servers know that this one stops. Otherwise they would
    /// report a failure.
    pub async fn announce_stop(&self) {
        let is_known = || {
            let Some(&since) = self.control.stopping_since.get() else { return false };
            let verdict = self.verdict();
            self.signals.peers.lock().iter().all(|(id, peer)| !verdict.reaches(*id) || peer.has_status_since(since))
        };
        let announcing = async {
            while !is_known() {
                runtime::sleep(ANNOUNCE_POLL_INTERVAL).await;
            }
        };
        let _ = runtime::timeout(ANNOUNCE_TIMEOUT, announcing).await;
    }

    /// Describes a link that is too slow for elections, if there is one. The leader's lease and the timeouts
    /// for connections and statuses do not grow with the round trip.
    pub fn slow_link(&self) -> Option<String> {
        let slowest = self.signals.peers.lock().values().max_by_key(|peer| peer.round_trip()).cloned()?;
        let round_trip = slowest.round_trip();
        let server = slowest.server?.name;
        let round_trip_ms = round_trip.as_millis();
        let timeout_ms = self.settings.election_timeout.0.as_millis();
        (round_trip_ms * 4 > timeout_ms).then(|| {
            format!(
                "the round trip to {server} is {round_trip_ms} ms, too long for an election timeout of {timeout_ms} ms; \
                 set --election-timeout {}ms..{}ms on all servers",
                round_trip_ms * 5,
                round_trip_ms * 8
            )
        })
    }

    /// Reports changes of term or leadership.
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
            runtime::observe(|| Event::Role { term: role.0, is_leader: role.1 });
        }
    }
}

/// Returns a channel that signals each change of this replica's vote, role, leader or membership. It closes when Raft stops.
///
/// A follower's server metrics also change with every message from its leader, which must not wake all tasks that watch them.
pub(crate) fn watch_role_changes(raft: &Raft) -> WatchReceiver<()> {
    let (sender, receiver) = watch(());
    let mut metrics = raft.server_metrics();
    runtime::spawn(async move {
        let mut seen = None;
        loop {
            let role = {
                let metrics = metrics.borrow_and_update();
                let memberships = [&metrics.membership_config, &metrics.committed_membership_config];
                (metrics.vote, metrics.state, metrics.current_leader, memberships.map(|it| *it.log_id()))
            };
            sender.send_if_modified(|()| seen.replace(role) != Some(role));
            if metrics.changed().await.is_err() {
                return;
            }
        }
    });
    receiver
}

/// Watches the leader and term. It uses the server metrics, because the full metrics change several times per entry and
/// are published later.
pub(crate) struct LeaderWatch {
    metrics: RaftWatchReceiver<openraft::metrics::RaftServerMetrics<TypeConfig>>,
    changes: WatchReceiver<()>,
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
            if self.changes.changed().await.is_err() {
                return false;
            }
        }
    }
}
