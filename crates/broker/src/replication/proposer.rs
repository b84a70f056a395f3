//! The leader's proposer: combines queued batches into log entries and stamps them with the time.
//!
//! Batches that arrive while [`in_flight_max`] entries are replicating form the next entry.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures::StreamExt;
use futures::stream::FuturesOrdered;
use openraft::impls::OneshotResponder;
use openraft_rt::Instant as _;
use openraft_rt::watch::WatchReceiver as _;
use parking_lot::Mutex;
use restante_proto::monitoring::health::Suspicion;
use restante_proto::storage::batch;
use restante_proto::storage::batch::Batch;
use restante_proto::wire::{frame, peer};
use restante_proto::{Origin, ReplicaId, Stamp, Time, limits};
use restante_runtime as runtime;
use restante_runtime::{Event, Instant, Probe, WatchReceiver, WatchSender, watch};
use tokio::sync::mpsc;

use crate::controller::{SLOW_SYNC_TIME, Verdict};
use crate::raft::EntryBody;
use crate::raft::link::PeerLink;
use crate::registry::SessionRegistry;
use crate::replica::Replica;
use crate::replication::resends::{LargeSend, shorten_batch};
use crate::trace;

/// Pause after an entry was lost.
const LOSS_BACKOFF: Duration = Duration::from_millis(20);
/// How often to check for isolation while waiting for entries to commit.
const ISOLATION_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// See [`SlowCommits`].
const SLOW_COMMITS_PER_COUNTED: u32 = 4;
/// Capacity of the batch queue. When it is full, backpressure reaches the forwarding connections.
const QUEUE_CAPACITY: usize = 64;
/// A pipeline with this many commands in flight is busy.
const BUSY_COMMANDS: u64 = 128;
/// How long after a small entry the next one waits for its commit. Where commits are that fast, a second entry would only queue
/// behind the first one's syncs. Where they are slower, the wait is a small part of the latency.
const COMMIT_WAIT: Duration = Duration::from_millis(2);
const SMALL_ENTRY_BYTES: u64 = 32 << 10;
/// An entry with this many bytes or commands gains little from being larger.
const LARGE_ENTRY_BYTES: u64 = 1 << 20;
const LARGE_ENTRY_COMMANDS: u64 = limits::ENTRY_COMMANDS_MAX as u64 / 2;

/// The handle through which batches reach the proposer task.
pub(crate) struct Proposer {
    batches: mpsc::Sender<Batch>,
    queue: Mutex<Option<mpsc::Receiver<Batch>>>,
    lost: WatchSender<u64>,
    losses: WatchReceiver<u64>,
}

impl Proposer {
    pub fn new() -> Self {
        let (batches, queue) = mpsc::channel(QUEUE_CAPACITY);
        let (lost, losses) = watch(0);
        Self { batches, queue: Mutex::new(Some(queue)), lost, losses }
    }

    /// Queues a batch, waiting if the queue is full.
    pub async fn propose(&self, batch: Batch) {
        // The receiver is dropped only when the node stops.
        let _ = self.batches.send(batch).await;
    }

    /// Returns a watch that changes when entries are lost and forwarders must resend.
    pub fn lost(&self) -> WatchReceiver<u64> {
        let mut losses = self.losses.clone();
        // Ignore earlier losses.
        drop(losses.borrow_and_update());
        losses
    }
}

/// An entry in flight.
struct ProposedEntry {
    /// The origin and sequence of each batch.
    batches: Vec<(Origin, u64)>,
    bytes: u64,
    commands: u64,
    large_sends: Vec<LargeSend>,
    stamped_at: Time,
    proposed_at: Instant,
}

/// Whether one of `sends` repeats one that is in flight, or one of the `earlier` ones in the next entry. Its batch then
/// waits, so that the copy can be shortened.
fn repeats_any(sends: &[LargeSend], proposed: &VecDeque<ProposedEntry>, earlier: &[LargeSend]) -> bool {
    sends
        .iter()
        .any(|send| proposed.iter().flat_map(|entry| &entry.large_sends).chain(earlier).any(|it| send.repeats(it)))
}

/// How many entries may be in flight, given those that are.
///
/// A deep pipeline has the lowest latency under light load. Under heavy load it only makes entries smaller, and every
/// entry costs each server a sync, and each connection that it concerns a write. Once entries are large, a second one
/// keeps the network and the disks busy.
fn in_flight_max(proposed: &VecDeque<ProposedEntry>) -> usize {
    let is_large = |entry: &ProposedEntry| entry.bytes >= LARGE_ENTRY_BYTES || entry.commands >= LARGE_ENTRY_COMMANDS;
    match proposed.iter().map(|entry| entry.commands).sum::<u64>() {
        ..BUSY_COMMANDS => 4,
        _ if proposed.back().is_some_and(is_large) => 2,
        _ => 1,
    }
}

/// Runs the proposer until Raft stops.
pub(crate) async fn run_proposer(replica: Arc<Replica>, registry: Arc<SessionRegistry>, proposer: Arc<Proposer>) {
    let Some(mut queue) = proposer.queue.lock().take() else { return };
    let mut in_flight = FuturesOrdered::new();
    let mut proposed = VecDeque::<ProposedEntry>::new();
    let mut left_over: Option<Batch> = None;
    let mut losses = 0;
    let mut stamped_term = None;
    let mut slow_commits = SlowCommits::default();
    loop {
        let is_at_limit = in_flight.len() >= in_flight_max(&proposed)
            || left_over.as_ref().is_some_and(|batch| repeats_any(&LargeSend::all_in(batch), &proposed, &[]));
        let small = proposed.back().filter(|last| last.bytes < SMALL_ENTRY_BYTES);
        let wait_until = small.map(|last| last.proposed_at + COMMIT_WAIT).filter(|until| runtime::now() < *until);
        let is_waiting = wait_until.is_some() && left_over.is_some();
        replica.signals.has_next_entry.store(is_waiting, Ordering::Relaxed);
        // Handle results first: after a loss, the queued batches are useless.
        let first = tokio::select! {
            biased;
            Some(is_committed) = in_flight.next(), if !in_flight.is_empty() => {
                proposed.pop_front();
                let is_committed: bool = is_committed;
                if !is_committed {
                    left_over = None;
                    discard_queued(&proposer, &registry, &mut losses, &mut queue).await;
                }
                continue;
            }
            batch = next(&mut left_over, &mut queue), if !is_at_limit && !is_waiting => match batch {
                Some(batch) => batch,
                None => return,
            },
            () = runtime::sleep_until(wait_until.unwrap_or_else(runtime::now)), if is_waiting => continue,
            // Entries never complete while the leader is isolated. Discard the queue, or every forwarder's retry would
            // stay blocked here with its connection.
            () = runtime::sleep(ISOLATION_CHECK_INTERVAL), if is_at_limit => {
                if is_isolated(&replica) {
                    left_over = None;
                    discard_queued(&proposer, &registry, &mut losses, &mut queue).await;
                }
                continue;
            }
        };
        let mut large_sends = LargeSend::all_in(&first);
        if wait_until.is_some() || repeats_any(&large_sends, &proposed, &[]) {
            left_over = Some(first);
            continue;
        }
        let mut bytes = first.frames.len();
        let mut commands = first.header.commands as usize;
        let mut batches = vec![first];
        while let Ok(batch) = queue.try_recv() {
            bytes += batch.frames.len() + 64;
            commands += batch.header.commands as usize;
            let sends = LargeSend::all_in(&batch);
            let is_full = bytes > limits::COMBINED_ENTRY_BYTES_MAX - 1024 || commands > limits::ENTRY_COMMANDS_MAX;
            if is_full || repeats_any(&sends, &proposed, &large_sends) {
                left_over = Some(batch);
                break;
            }
            large_sends.extend(sends);
            batches.push(batch);
        }
        drop_duplicates(&replica, &proposed, &mut batches, &large_sends);
        if batches.is_empty() {
            continue;
        }
        // Raft would reject the entry.
        if is_isolated(&replica) {
            left_over = None;
            discard_queued(&proposer, &registry, &mut losses, &mut queue).await;
            continue;
        }
        // Check disk space again: earlier entries may have used it, and a failed append poisons the WAL. Batches that
        // do not fit are resent by their servers.
        let mut bytes = size(&batches);
        let is_out_of_space = !replica.can_append(bytes + proposed.iter().map(|entry| entry.bytes).sum::<u64>());
        if is_out_of_space {
            runtime::probe(Probe::DiskFullDelayedEntry);
            let mut all_committed = true;
            while !in_flight.is_empty() && !is_isolated(&replica) {
                if let Ok(Some(is_committed)) = runtime::timeout(ISOLATION_CHECK_INTERVAL, in_flight.next()).await {
                    proposed.pop_front();
                    all_committed = all_committed && is_committed;
                }
            }
            if !all_committed || !in_flight.is_empty() {
                batches.clear();
            }
            while !batches.is_empty() && !replica.can_append(bytes) {
                batches.pop();
                bytes = size(&batches);
            }
            left_over = None;
            if batches.is_empty() {
                discard_queued(&proposer, &registry, &mut losses, &mut queue).await;
                continue;
            }
        }
        let Some(time) = wait_for_time(&replica, &registry).await else {
            left_over = None;
            discard_queued(&proposer, &registry, &mut losses, &mut queue).await;
            continue;
        };
        trace::proposed(&batches);
        runtime::observe(|| Event::EntryStamped { elapsed_ms: time.elapsed.0, utc_ms: time.utc.0 });
        let term = Some(replica.clock.local.applied().term);
        let allowance =
            slow_commits.allowance(&replica.verdict(), replica.clock.local.applied().stamp.elapsed, time.elapsed);
        let follows_outage =
            std::mem::replace(&mut stamped_term, term) != term || has_stalled(&replica, &proposed, time, allowance);
        let entry = batch::encode_entry_with(time, follows_outage, &batches);
        let (responder, result) = OneshotResponder::new_pair();
        if replica.raft.client_write_ff(EntryBody(entry), Some(responder)).await.is_err() {
            // Raft has stopped, which the node detects.
            return;
        }
        let commands = batches.iter().map(|batch| u64::from(batch.header.commands)).sum();
        proposed.push_back(ProposedEntry {
            batches: batches.iter().map(id).collect(),
            bytes,
            commands,
            large_sends,
            stamped_at: time.elapsed,
            proposed_at: runtime::now(),
        });
        in_flight.push_back(async move { matches!(result.await, Ok(Ok(_))) });
        if is_out_of_space {
            discard_queued(&proposer, &registry, &mut losses, &mut queue).await;
        }
    }
}

/// Keeps leases running while every commit is so slow that it looks like an outage. The jobs of a dead consumer would
/// otherwise never be redelivered. Only one commit in [`SLOW_COMMITS_PER_COUNTED`] counts, because a delivery and an
/// extension wait for commits too.
#[derive(Debug, Default)]
struct SlowCommits {
    /// Number of slow commits since the last one during which lease timeouts kept running.
    count: u32,
    /// The stamp of the entry with which the current one began.
    began: Time,
    allowance: Duration,
}

impl SlowCommits {
    /// Returns how much longer than usual the current commit may take without being an outage. `applied` is the stamp of the
    /// last applied entry, and `now` is that of the entry being proposed.
    fn allowance(&mut self, verdict: &Verdict, applied: Time, now: Time) -> Duration {
        if !verdict.waits_for_disks {
            *self = Self::default();
        } else if applied >= self.began {
            // A disk is still reported as slow for a while after it has recovered. If the fast commits of that time were
            // counted, a partition that follows them could pass for a slow commit, and leases would expire during it.
            let was_slow = Duration::from_millis(now.0.saturating_sub(self.began.0)) >= SLOW_SYNC_TIME;
            let count = (self.count + u32::from(was_slow)) % SLOW_COMMITS_PER_COUNTED;
            *self = Self {
                count,
                began: now,
                allowance: if was_slow && count == 0 { verdict.commit_allowance } else { Duration::ZERO },
            };
        }
        self.allowance
    }
}

/// Whether the cluster was unable to commit, although its leader has not changed. Either an entry has long been in flight,
/// or leases are running and the entry that should have been written for them is long overdue.
fn has_stalled(replica: &Replica, in_flight: &VecDeque<ProposedEntry>, now: Stamp, allowance: Duration) -> bool {
    let limit_ms = 2 * limits::LEASE_TICK_MS + (replica.settings.heartbeat + allowance).as_millis() as u64;
    let is_old = |time: Time| now.elapsed.0.saturating_sub(time.0) > limit_ms;
    in_flight.front().is_some_and(|entry| is_old(entry.stamped_at))
        || (is_old(replica.clock.local.applied().stamp.elapsed) && replica.store.state_machine.lock().has_leases())
}

/// Whether this leader has had no quorum contact for so long that Raft rejects writes.
fn is_isolated(replica: &Replica) -> bool {
    let quorum_acked = replica.raft.metrics().borrow_watched().last_quorum_acked;
    let has_lease = quorum_acked.is_some_and(|at| at.elapsed() <= replica.settings.election_timeout.1);
    !has_lease && replica.verdict().suspicion() == Some(Suspicion::Stalled)
}

/// The stamp for an entry proposed now. A new leader has none until the first entry of its term is applied. Returns
/// `None` if this server does not lead, or waits so long that it may be isolated.
async fn wait_for_time(replica: &Replica, registry: &SessionRegistry) -> Option<Stamp> {
    let deadline = runtime::now() + ISOLATION_CHECK_INTERVAL;
    loop {
        let applied = registry.applied.notified();
        let time = replica.leader_time();
        if time.is_some() || !replica.raft.is_leader() || runtime::now() >= deadline {
            return time;
        }
        // Losing the leadership applies no entry, so poll for that.
        let _ = runtime::timeout(LOSS_BACKOFF, applied).await;
    }
}

fn size(batches: &[Batch]) -> u64 {
    batches.iter().map(|batch| batch.frames.len() as u64 + 64).sum()
}

fn id(batch: &Batch) -> (Origin, u64) {
    (batch.header.origin, batch.header.sequence)
}

/// Drops batches that are already applied or in flight. Servers resend after a timeout, and logging the duplicates
/// would worsen the overload that caused it. A dropped batch that turns out to be lost is resent again. Also drops the
/// contents of those of their `large_sends` that clients have resent.
fn drop_duplicates(
    replica: &Replica,
    in_flight: &VecDeque<ProposedEntry>,
    batches: &mut Vec<Batch>,
    large_sends: &[LargeSend],
) {
    let state = replica.store.state_machine.lock();
    let mut taken = Vec::with_capacity(batches.len());
    batches.retain(|batch| {
        let id = id(batch);
        let is_known = state.last_sequence(id.0) >= id.1
            || taken.contains(&id)
            || in_flight.iter().any(|entry| entry.batches.contains(&id));
        if is_known {
            runtime::probe(Probe::DuplicateBatchNotProposed);
        }
        taken.push(id);
        !is_known
    });
    if large_sends.iter().any(|send| send.has_outcome(&state)) {
        batches.iter_mut().for_each(|batch| shorten_batch(&state, batch));
    }
}

/// Returns the next batch. Cancel-safe.
async fn next(left_over: &mut Option<Batch>, queue: &mut mpsc::Receiver<Batch>) -> Option<Batch> {
    match left_over.take() {
        Some(batch) => Some(batch),
        None => queue.recv().await,
    }
}

/// Handles a lost entry: discards the queue and tells all forwarders to resend. The pause keeps an isolated leader from
/// spinning.
async fn discard_queued(
    proposer: &Proposer,
    registry: &SessionRegistry,
    losses: &mut u64,
    queue: &mut mpsc::Receiver<Batch>,
) {
    *losses += 1;
    let _ = proposer.lost.send(*losses);
    while queue.try_recv().is_ok() {}
    runtime::sleep(LOSS_BACKOFF).await;
    registry.rewind();
}

/// Whether every server can apply a forwarded batch. Otherwise it would halt the whole cluster, also after a restart.
fn is_supported(replica: &Replica, batch: &Batch) -> bool {
    restante_state::required_level(batch).is_some_and(|level| replica.check_feature_level(level).is_ok())
}

/// An idle peer connection is closed after this long, since it may be half-open. The peer reconnects on demand.
pub(crate) const PEER_IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Passes a peer's forwarded batches to the proposer while this server leads.
pub(crate) async fn serve_forward(
    replica: &Replica,
    proposer: &Proposer,
    from: Option<ReplicaId>,
    link: &mut PeerLink,
) -> io::Result<()> {
    // An entry larger than a peer frame could never be replicated, and would block the log.
    link.reader.set_max(limits::ENTRY_BYTES_MAX);
    let mut lost = proposer.lost();
    // The unsent part of a ping's answer. The peer does not read while it writes a batch, so reading must continue.
    let mut out = BytesMut::new();
    loop {
        let rejection = tokio::select! {
            biased;
            _ = lost.changed() => Some("leadership was lost with entries in flight"),
            () = runtime::sleep(PEER_IDLE_TIMEOUT) => return Ok(()),
            sent = link.writer.drain(&mut out), if !out.is_empty() => sent.map(|()| None)?,
            frame = link.reader.next() => {
                let Some(frame) = frame? else { return Ok(()) };
                if frame.kind != peer::PING || frame.payload != peer::NO_WAITERS {
                    replica.signals.record_waiters(from);
                }
                if frame.kind == peer::PING {
                    // A peer sends one ping at a time.
                    if out.is_empty() {
                        frame::put(&mut out, peer::PING, &(), &[]);
                    }
                    continue;
                }
                if frame.kind != peer::FORWARD {
                    return Err(io::Error::new(io::ErrorKind::InvalidData, format!("unexpected frame kind {}", frame.kind)));
                }
                let mut bytes: Bytes = frame.payload;
                let batch = batch::take_batch(&mut bytes).map_err(|e| io::Error::new(io::ErrorKind::InvalidData, e))?;
                if !is_supported(replica, &batch) {
                    Some("the batch holds a command, shard or namespace that the leader does not support")
                } else if !replica.accept_entries(size(std::slice::from_ref(&batch)), true) {
                    Some("the leader's disk is full or stalled")
                } else if replica.raft.is_leader() {
                    proposer.propose(batch).await;
                    None
                } else {
                    Some("this server is not the leader")
                }
            }
        };
        if let Some(reason) = rejection {
            frame::put(&mut out, peer::FORWARD_REJECTED, &reason, &[]);
            return link.writer.send(&mut out).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Which of eight commits of `commit_ms` each count against leases, while the disks are reported as slow.
    fn counted_commits(commit_ms: u64) -> Vec<u64> {
        let verdict = Verdict { waits_for_disks: true, commit_allowance: Duration::from_secs(9), ..Verdict::default() };
        let mut commits = SlowCommits::default();
        let stamp = |number: u64| Time(60_000 + number * commit_ms);
        (1..=8).filter(|&number| !commits.allowance(&verdict, stamp(number - 1), stamp(number)).is_zero()).collect()
    }

    #[test]
    fn every_fourth_slow_commit_counts_against_leases() {
        assert_eq!(counted_commits(3000), [4, 8]);
    }

    #[test]
    fn fast_commits_on_a_recovered_disk_get_no_allowance() {
        assert!(counted_commits(5).is_empty());
    }
}
