//! Linearizable reads without log entries: Raft's ReadIndex protocol.
//!
//! In one *round*, the leader notes its commit index and confirms with a majority that it still leads. Once this server
//! has applied that index, its state contains every operation that was acked before the round began. A round serves all
//! reads that arrived before it.
//!
//! Leader leases are never used: they depend on clock rates, and an election may start before a lease has expired.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesOrdered;
use openraft::ReadPolicy;
use openraft_rt::watch::WatchReceiver as _;
use restante_proto::ReplicaId;
use restante_proto::wire::peer::{self, Purpose};
use restante_runtime as runtime;
use restante_runtime::{BoxFuture, Event, Instant, Probe};
use tokio::sync::Notify;

use crate::raft::PooledLink;
use crate::raft::link::PeerLink;
use crate::replica::Replica;
use crate::replication::proposer::PEER_IDLE_TIMEOUT;

/// Maximum unfinished rounds per server. They overlap, so that a read over a slow link rarely waits for an earlier one.
const ROUNDS_MAX: usize = 4;
/// A round that the leader has not confirmed within this time, plus an allowance for the link's latency, is repeated on
/// a new connection.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a round waits for overdue timers to fire. Reads must keep working when nothing can be written.
const OVERDUE_TIMERS_TIMEOUT: Duration = Duration::from_millis(500);
const OVERDUE_TIMERS_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Delay before repeating a failed round.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// This server's linearizable reads, numbered from 1 in order of arrival. [`run_read_index`] serves them.
#[derive(Debug, Default)]
pub(crate) struct ReadIndex {
    last_arrived: AtomicU64,
    /// All reads up to this one may be served.
    last_passed: AtomicU64,
    arrived: Notify,
    passed: Notify,
}

/// A point in time, for [`ReadIndex::is_current_as_of`].
#[derive(Debug, Clone, Copy)]
pub(crate) struct ReadMark(u64);

impl ReadIndex {
    /// Waits until this server has applied every operation that was acked anywhere before the call.
    ///
    /// It retries across leader changes and lost connections and never fails, so callers must apply a timeout.
    /// Cancel-safe; an abandoned read holds no memory.
    pub async fn wait(&self) {
        let id = self.last_arrived.fetch_add(1, Ordering::SeqCst) + 1;
        runtime::observe(|| Event::ReadBarrierStarted { id });
        self.arrived.notify_one();
        loop {
            let passed = self.passed.notified();
            if self.last_passed.load(Ordering::SeqCst) >= id {
                break;
            }
            passed.await;
        }
        runtime::observe(|| Event::ReadBarrierPassed { id });
    }

    /// Marks the present moment.
    pub fn mark(&self) -> ReadMark {
        ReadMark(self.last_arrived.load(Ordering::SeqCst))
    }

    /// Whether a read that arrived after `mark` has passed. A request received before `mark` then needs no round.
    pub fn is_current_as_of(&self, mark: ReadMark) -> bool {
        self.last_passed.load(Ordering::SeqCst) > mark.0
    }

    /// Whether any read has passed since this server started.
    pub fn has_been_current(&self) -> bool {
        self.is_current_as_of(ReadMark(0))
    }

    /// Waits for a read after `id` to arrive. Cancel-safe.
    async fn arrival_after(&self, id: u64) {
        while self.last_arrived.load(Ordering::SeqCst) <= id {
            self.arrived.notified().await;
        }
    }

    fn pass_up_to(&self, id: u64) {
        self.last_passed.store(id, Ordering::SeqCst);
        self.passed.notify_waiters();
    }
}

/// Runs rounds for waiting reads until Raft stops.
pub(crate) async fn run_read_index(replica: Arc<Replica>, reads: Arc<ReadIndex>) {
    let mut leader = replica.leader();
    loop {
        let current = leader.current();
        let term = leader.term();
        let serve = async {
            let Some(leader) = current else { return std::future::pending().await };
            let Err(error) = run_rounds(&replica, &reads, leader, term).await;
            tracing::debug!(%error, "cannot get a read index from the leader");
            runtime::sleep(RETRY_DELAY).await;
        };
        tokio::select! {
            biased;
            // Confirmed rounds are repeated too. Their index may be that of the old leader's first entry, which the new
            // leader's log does not have to reach.
            changed = leader.changed() => if !changed {
                return;
            },
            () = serve => {}
        }
    }
}

/// Runs rounds with the leader of `term`, until a round or the connection fails.
async fn run_rounds(replica: &Arc<Replica>, reads: &ReadIndex, leader: ReplicaId, term: u64) -> io::Result<Infallible> {
    // The last read that a round covers.
    let mut covered = reads.last_passed.load(Ordering::SeqCst);
    reads.arrival_after(covered).await;
    let connected = Leader::connect(replica, leader).await;
    // A leader that accepts no new connections may still answer on the existing ones.
    replica.signals.update_leader(term, |signals| signals.read_dial_failed = connected.is_err());
    let mut leader = connected.inspect_err(|_| runtime::probe(Probe::ReadIndexDialFailed))?;
    // The unfinished rounds in order, each with its last read. First come those with an index, then those with a
    // deadline for getting one.
    let mut confirmed: VecDeque<(u64, u64)> = VecDeque::new();
    let mut unconfirmed: VecDeque<(u64, Instant)> = VecDeque::new();
    loop {
        let index = confirmed.front().map(|(_, index)| *index);
        let deadline = unconfirmed.front().map(|(_, deadline)| *deadline);
        tokio::select! {
            biased;
            applied = wait_until_applied(replica, index.unwrap_or(0)), if index.is_some() => {
                applied?;
                if let Some((last_read, _)) = confirmed.pop_front() {
                    reads.pass_up_to(last_read);
                }
            }
            index = leader.next_index() => {
                let index = index?;
                let (last_read, _) = unconfirmed.pop_front().ok_or_else(|| io::Error::other("unrequested read index"))?;
                confirmed.push_back((last_read, index));
            }
            () = reads.arrival_after(covered), if confirmed.len() + unconfirmed.len() < ROUNDS_MAX => {
                covered = reads.last_arrived.load(Ordering::SeqCst);
                unconfirmed.push_back((covered, runtime::now() + leader.timeout() + replica.verdict().commit_allowance));
                leader.start_round(replica).await?;
            }
            () = runtime::sleep_until(deadline.unwrap_or_else(runtime::now)), if deadline.is_some() => {
                if let Leader::Remote(link) = &mut leader {
                    link.mark_timed_out();
                }
                return Err(io::ErrorKind::TimedOut.into());
            }
        }
    }
}

/// Waits until the entry at `index` is applied here. Fails if Raft has stopped or the entry was skipped.
async fn wait_until_applied(replica: &Replica, index: u64) -> io::Result<()> {
    let mut metrics = replica.raft.metrics();
    while metrics.borrow_watched().last_applied.is_none_or(|applied| applied.index < index) {
        metrics.changed().await.map_err(|_| io::Error::other("Raft has stopped"))?;
    }
    if replica.store.has_halted() { Err(io::Error::other("the state machine has halted")) } else { Ok(()) }
}

/// The leader's part of rounds in progress, in order.
type Confirmations = FuturesOrdered<BoxFuture<'static, io::Result<u64>>>;

/// Confirms that this server leads, and returns the index that a read must wait for.
///
/// openraft sends heartbeats at once. If they time out, any later heartbeat or append that a majority acks also counts.
fn confirm(replica: &Arc<Replica>) -> BoxFuture<'static, io::Result<u64>> {
    let replica = replica.clone();
    Box::pin(async move {
        let linearizer = replica.raft.get_read_linearizer(ReadPolicy::ReadIndex).await;
        let linearizer = linearizer.inspect_err(|_| runtime::probe(Probe::ReadNotConfirmed));
        let linearizer = linearizer.map_err(|error| io::Error::other(error.to_string()))?;
        let index = linearizer.read_log_id().index();
        if !has_overdue_timers(&replica) {
            return Ok(index);
        }
        // Without this wait, the first reads after an outage would see messages that expired long ago.
        let deadline = runtime::now() + OVERDUE_TIMERS_TIMEOUT;
        while has_overdue_timers(&replica) && replica.can_append(0) && runtime::now() < deadline {
            runtime::sleep(OVERDUE_TIMERS_POLL_INTERVAL).await;
        }
        Ok(index.max(replica.store.state_machine.lock().applied()))
    })
}

/// Whether a timer has been due for longer than a heartbeat interval, or this leader cannot tell yet.
fn has_overdue_timers(replica: &Replica) -> bool {
    let Some(now) = replica.leader_time() else { return true };
    let earlier = now.minus_ms(replica.settings.heartbeat.as_millis() as u64);
    replica.store.state_machine.lock().has_passed_deadline(earlier)
}

/// The server that confirms rounds.
enum Leader {
    Local(Confirmations),
    Remote(PooledLink),
}

impl Leader {
    async fn connect(replica: &Replica, leader: ReplicaId) -> io::Result<Self> {
        if leader == replica.me.replica_id {
            return Ok(Self::Local(Confirmations::new()));
        }
        let member = replica.member(leader).ok_or_else(|| io::Error::other("the leader is not in the membership"))?;
        let link = replica.dialer.link(&member, Some(leader), Purpose::ReadIndex).await;
        link.map(Self::Remote).map_err(io::Error::other)
    }

    /// The time allowed for a confirmation. A round takes up to three round trips, and connecting took about two.
    fn timeout(&self) -> Duration {
        match self {
            Self::Local(_) => CONFIRM_TIMEOUT,
            Self::Remote(link) => CONFIRM_TIMEOUT + 2 * link.connect_time,
        }
    }

    async fn start_round(&mut self, replica: &Arc<Replica>) -> io::Result<()> {
        match self {
            Self::Local(confirmations) => confirmations.push_back(confirm(replica)),
            // The write cannot block for long, because at most `ROUNDS_MAX` small frames are unread.
            Self::Remote(link) => link.writer.put(peer::READ_INDEX, &()).await?,
        }
        Ok(())
    }

    /// Waits for the index of the oldest unconfirmed round. Cancel-safe.
    async fn next_index(&mut self) -> io::Result<u64> {
        match self {
            Self::Local(confirmations) => match confirmations.next().await {
                Some(index) => index,
                None => std::future::pending().await,
            },
            Self::Remote(link) => link.read_response(peer::READ_INDEX_REPLY).await,
        }
    }
}

/// Confirms a follower's rounds while this server leads.
pub(crate) async fn serve_read_index(
    replica: &Arc<Replica>,
    from: Option<ReplicaId>,
    link: &mut PeerLink,
) -> io::Result<()> {
    let mut confirmations = Confirmations::new();
    loop {
        tokio::select! {
            biased;
            Some(index) = confirmations.next(), if !confirmations.is_empty() => match index {
                Ok(index) => link.writer.put(peer::READ_INDEX_REPLY, &index).await?,
                Err(error) => return link.writer.put(peer::UNAVAILABLE, &error.to_string()).await,
            },
            request = link.read_response::<()>(peer::READ_INDEX), if confirmations.len() < ROUNDS_MAX => {
                request?;
                replica.signals.record_waiters(from);
                confirmations.push_back(confirm(replica));
            }
            () = runtime::sleep(PEER_IDLE_TIMEOUT) => return Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn round_serves_only_the_reads_that_arrived_before_it() {
        let reads = ReadIndex::default();
        let [mut first, mut second, mut third] = [(); 3].map(|()| Box::pin(reads.wait()));
        let early = reads.mark();
        assert!(futures::poll!(&mut first).is_pending() && futures::poll!(&mut second).is_pending());
        let late = reads.mark();
        assert!(futures::poll!(&mut third).is_pending());
        reads.pass_up_to(2);
        assert!(futures::poll!(&mut first).is_ready() && futures::poll!(&mut second).is_ready());
        assert!(futures::poll!(&mut third).is_pending());
        assert!(reads.is_current_as_of(early) && !reads.is_current_as_of(late));
    }
}
