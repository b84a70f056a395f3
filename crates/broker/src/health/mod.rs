//! Runs the [controller](crate::controller): gathers its view, carries out its actions and reports its verdicts.

mod events;
pub(crate) mod exchange;

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::errors::Fatal;
use openraft_rt::watch::WatchReceiver as _;
use rand::SeedableRng;
use rand::rngs::StdRng;
use restante_proto::ErrorCode;
use restante_proto::health::{Impairment, Impairments, LogPosition};
use restante_runtime as runtime;
use restante_runtime::Probe;

use self::events::EventRecorder;
use self::exchange::Exchange;
use crate::controller::{Actions, Controller, RaftAction, RaftView, Verdict, View};
use crate::raft::{LogId, TypeConfig, end_lease};
use crate::registry::SessionRegistry;
use crate::replica::Replica;
use crate::task::ExitSignal;

/// Raft counts as blocked if it takes longer than this to show its state.
const RAFT_TIMEOUT: Duration = Duration::from_millis(100);

/// Runs the controller and the status exchange until Raft stops.
pub(crate) async fn run_controller(replica: Arc<Replica>, registry: Arc<SessionRegistry>, exit: Arc<ExitSignal>) {
    // An error means that Raft has stopped, which the node detects.
    let _ = control(&replica, &registry, Exchange::new(replica.clone(), exit)).await;
}

async fn control(
    replica: &Replica,
    registry: &SessionRegistry,
    mut exchange: Exchange,
) -> Result<Infallible, Fatal<TypeConfig>> {
    let mut controller = Controller::new(&replica.settings, StdRng::from_rng(&mut runtime::rng()));
    let (mut events, mut leader) = (EventRecorder::default(), replica.leader());
    let mut view = observe(replica, read_raft(replica).await?, false);
    if view.raft.vote.leader_id.voted_for == view.me && view.raft.applied > 0 {
        runtime::probe(Probe::FormerLeaderCampaigned);
    }
    let mut reading = Box::pin(read_raft(replica));
    loop {
        let Actions { verdict, raft, probes, wait } = controller.step(runtime::now(), &view);
        let verdict = Arc::new(verdict);
        let before = replica.control.publish(verdict.clone());
        set_service(registry, &verdict);
        events.record(replica, &before, &verdict);
        exchange.update(&before, &verdict, &probes);
        if let Some(action) = raft {
            command_raft(replica, &view, action).await?;
        }
        if !view.is_raft_blocked {
            tokio::select! {
                biased;
                () = replica.signals.changed.notified() => {}
                _ = leader.changed() => {}
                () = runtime::sleep(wait) => {}
            }
        }
        view = match runtime::timeout(RAFT_TIMEOUT, &mut reading).await {
            Ok(raft) => {
                reading.set(read_raft(replica));
                observe(replica, raft?, false)
            }
            Err(_) => observe(replica, view.raft, true),
        };
    }
}

fn position(id: Option<&LogId>) -> LogPosition {
    id.map_or_else(LogPosition::default, |id| LogPosition { term: id.leader_id.term, index: id.index })
}

/// Reads Raft's state directly. The metrics show an election only after its vote is synced, and campaigning again before
/// that would abort it.
async fn read_raft(replica: &Replica) -> Result<RaftView, Fatal<TypeConfig>> {
    let read = replica.raft.with_raft_state(|state| {
        let voters = state.membership_state.effective().membership().get_joint_config().clone();
        (*state.vote_ref(), state.server_state.is_leader(), voters, position(state.log_ids.last()))
    });
    let (vote, leads, voters, last_log) = read.await?;
    let metrics = replica.raft.metrics();
    let metrics = metrics.borrow_watched();
    Ok(RaftView {
        vote,
        leads,
        voters,
        last_log,
        committed: position(metrics.local_committed.as_ref()),
        applied: position(metrics.last_applied.as_ref()).index,
        purged: position(metrics.purged.as_ref()).index,
        acked: metrics.replication.iter().flatten().map(|(id, acked)| (*id, position(acked.as_ref()))).collect(),
        quorum_acked: metrics.last_quorum_acked.map(|at| at.into_inner().0),
    })
}

fn observe(replica: &Replica, raft: RaftView, is_raft_blocked: bool) -> View {
    let (writes, is_writing) = replica.wal.progress();
    let impairments = local_impairments(replica);
    let requested_leader = replica.control.requested_leader.lock().take_if(|_| !is_raft_blocked);
    View {
        me: replica.me.replica_id,
        leader: replica.signals.leader(raft.vote.leader_id.term),
        raft,
        is_raft_blocked,
        impairments,
        pending_write: is_writing.then_some(writes),
        requested_leader,
        peers: replica.signals.peers.lock().clone(),
    }
}

fn local_impairments(replica: &Replica) -> Impairments {
    let (is_drained, is_removed) = {
        let state = replica.store.state_machine.lock();
        (state.is_drained(&replica.me.name), state.is_retired(replica.me.replica_id))
    };
    let all = [
        (Impairment::Drained, is_drained),
        (Impairment::Removed, is_removed),
        (Impairment::Damaged, replica.store.damage().is_some()),
        (Impairment::DiskFull, replica.is_disk_full()),
        (Impairment::OutOfSpace, !replica.wal.has_space_for(replica.disk.rejected_bytes.load(Ordering::Relaxed))),
        (Impairment::Halted, replica.store.has_halted()),
        (Impairment::Stopping, replica.control.is_stopping.load(Ordering::Relaxed)),
    ];
    all.into_iter().filter_map(|(impairment, applies)| applies.then_some(impairment)).collect()
}

async fn command_raft(replica: &Replica, view: &View, action: RaftAction) -> Result<(), Fatal<TypeConfig>> {
    if action == RaftAction::PreVote && view.followed().is_some() {
        end_lease(&replica.raft, view.raft.vote).await?;
    }
    let trigger = replica.raft.trigger();
    match action {
        RaftAction::Heartbeat => trigger.heartbeat().await,
        RaftAction::PreVote | RaftAction::Elect => trigger.elect(action == RaftAction::PreVote).await,
        RaftAction::Transfer(to) => trigger.transfer_leader(to).await,
    }
}

/// Redirects the clients or resumes serving them.
fn set_service(registry: &SessionRegistry, verdict: &Verdict) {
    let code = verdict.redirect.map(|reason| match reason {
        Impairment::DiskFull => ErrorCode::DiskFull,
        Impairment::Drained | Impairment::Damaged | Impairment::Halted if !verdict.has(Impairment::NoLeader) => {
            ErrorCode::Drained
        }
        _ => ErrorCode::NoLeader,
    });
    let current = registry.lock().unavailable.clone();
    // Shutdown is final.
    if current != code && current != Some(ErrorCode::Stopping) {
        registry.set_unavailable(code);
    }
}
