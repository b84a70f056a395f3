//! Sends openraft's RPCs to other servers.
//!
//! Appends are pipelined, and replies are matched in order. A link whose reply is overdue by [`APPEND_TIMEOUT`] is
//! given up, because after a partition it may never respond again.

mod deferral;
mod snapshot;

use std::collections::VecDeque;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures::{Stream, StreamExt};
use openraft::OptionalSend;
use openraft::errors::{NetworkError, RPCError, Unreachable};
use openraft::network::{
    Backoff, NetBackoff, NetStreamAppend, NetTransferLeader, NetVote, RPCOption, RaftNetworkFactory,
};
use openraft::raft::{AppendEntriesRequest, AppendResult, VoteRequest, VoteResponse};
use openraft::raft::{TransferLeaderRequest, TransferLeaderResponse};
use openraft_rt::watch::WatchReceiver as _;

use self::deferral::{Deferral, Demand};
use super::dialer::{self, Dialer, PooledLink};
use super::failure::StorageFailure;
use super::format::Encoded;
use super::link::transfer_time;
use super::messages;
use super::signals::Signals;
use super::timeout::timeout_with_allowance;
use super::types::{LogId, Member, MetricsReceiver, TypeConfig};
use restante_proto::ReplicaId;
use restante_proto::wire::frame::Frame;
use restante_proto::wire::peer::{self, Purpose};
use restante_runtime as runtime;
use restante_runtime::{BoxFuture, Instant, Probe};

/// How long an append may go unread or unanswered, excluding the time of its transfer and of a slow disk. openraft's own
/// deadline, that of a heartbeat, would reset connections under load.
const APPEND_TIMEOUT: Duration = Duration::from_secs(2);

/// Creates a [`PeerNetwork`] for each peer.
#[derive(Clone)]
pub struct NetworkFactory {
    /// Provides the links to the peers.
    pub dialer: Arc<Dialer>,
    /// Records pre-votes and clock readings.
    pub signals: Arc<Signals>,
    /// Raft's metrics, which are set as soon as it exists.
    pub raft_metrics: Arc<OnceLock<MetricsReceiver>>,
    /// The index up to which slow followers have blocked log purging for too long, or 0.
    pub overdue_purge_index: Arc<AtomicU64>,
    /// Records errors while reading a snapshot.
    pub failure: StorageFailure,
    /// Target size of a snapshot chunk.
    pub chunk_bytes: usize,
}

impl RaftNetworkFactory<TypeConfig> for NetworkFactory {
    type Network = PeerNetwork;

    async fn new_client(&mut self, target: ReplicaId, node: &Member) -> PeerNetwork {
        PeerNetwork {
            shared: self.clone(),
            target,
            member: node.clone(),
            link: None,
            last_dropped_for: 0,
            has_dial_failed: Arc::default(),
            is_for_heartbeats: false,
        }
    }

    async fn new_heartbeat_client(&mut self, target: ReplicaId, node: &Member) -> PeerNetwork {
        PeerNetwork { is_for_heartbeats: true, ..self.new_client(target, node).await }
    }
}

/// Sends requests to one peer. openraft makes a new one for each vote, and separate ones for the entries, heartbeats and
/// snapshots of each term.
pub struct PeerNetwork {
    shared: NetworkFactory,
    target: ReplicaId,
    member: Member,
    /// The link of the previous appends, if all of them were acked.
    link: Option<PooledLink>,
    /// The [`NetworkFactory::overdue_purge_index`] for which the stream was last ended. The error lets openraft
    /// purge the log and send a snapshot.
    last_dropped_for: u64,
    /// Whether the last request failed because the peer could not be reached.
    has_dial_failed: Arc<AtomicBool>,
    is_for_heartbeats: bool,
}

impl PeerNetwork {
    /// Takes a link from the dialer.
    async fn take_link(&self, purpose: Purpose) -> Result<PooledLink, RPCError<TypeConfig>> {
        let link = self.shared.dialer.link(&self.member, Some(self.target), purpose).await;
        self.has_dial_failed.store(link.is_err(), Ordering::Relaxed);
        link.map_err(|error| RPCError::Unreachable(Unreachable::new(&error)))
    }

    /// The extra time for a reply that waits for the peer's disk.
    fn disk_allowance(&self) -> Duration {
        self.shared.signals.disk_allowance(self.target, APPEND_TIMEOUT)
    }

    /// Sends one request and waits up to `timeout` for the response, or longer if the link or the peer's disk is slow.
    async fn request<Q: serde::Serialize + Sync, A: serde::de::DeserializeOwned>(
        &mut self,
        kind: u8,
        request: &Q,
        response_kind: u8,
        timeout: Duration,
    ) -> Result<A, RPCError<TypeConfig>> {
        let mut link = runtime::timeout(timeout, self.take_link(Purpose::Raft)).await.map_err(|e| network(&e))??;
        let deadline = runtime::now() + timeout.max(link.connect_time);
        // Only a vote is synced. A status may take another `timeout` to report that the disk is slow.
        let allowance = || if kind == peer::VOTE { self.disk_allowance().max(timeout) } else { Duration::ZERO };
        let response = timeout_with_allowance(deadline, allowance, link.request(kind, request, response_kind)).await;
        let response = response.inspect_err(|_| link.mark_timed_out()).map_err(|e| network(&e))?;
        let response = response.map_err(|e| network(&e))?;
        link.return_answered();
        Ok(response)
    }
}

fn network(error: &(impl std::error::Error + 'static)) -> RPCError<TypeConfig> {
    RPCError::Network(NetworkError::new(error))
}

impl NetBackoff<TypeConfig> for PeerNetwork {
    /// Delays the retries of a request that the peer keeps failing. After a failed dial the dialer does so, because its
    /// backoff ends when the peer returns.
    fn backoff(&self) -> Option<Backoff> {
        let has_dial_failed = self.has_dial_failed.clone();
        let unless_dial_failed =
            move |delay| if has_dial_failed.load(Ordering::Relaxed) { Duration::ZERO } else { delay };
        Some(Backoff::new(dialer::delays().map(unless_dial_failed)))
    }
}

impl NetVote<TypeConfig> for PeerNetwork {
    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        let Encoded::<VoteResponse<TypeConfig>>(response) =
            self.request(peer::VOTE, &messages::VoteRequest::new(&rpc), peer::VOTE_REPLY, option.hard_ttl()).await?;
        let is_rival = response.vote.leader_id.voted_for == self.target && !response.vote.committed;
        self.shared
            .signals
            .update_peer(self.target, |peer| peer.rival_term = is_rival.then_some(response.vote.leader_id.term));
        Ok(response)
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        let Encoded::<VoteResponse<TypeConfig>>(response) = self
            .request(peer::PRE_VOTE, &messages::VoteRequest::new(&rpc), peer::VOTE_REPLY, option.hard_ttl())
            .await?;
        let grant = response.vote_granted.then(|| (rpc.vote.leader_id.term, runtime::now()));
        self.shared.signals.update_peer(self.target, |peer| peer.pre_vote = grant);
        Ok(response)
    }
}

impl NetTransferLeader<TypeConfig> for PeerNetwork {
    async fn transfer_leader(
        &mut self,
        req: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        let Encoded(response) =
            self.request(peer::TRANSFER, &Encoded(req), peer::TRANSFER_REPLY, option.hard_ttl()).await?;
        Ok(response)
    }
}

type Reply = Result<AppendResult<TypeConfig>, RPCError<TypeConfig>>;

impl NetStreamAppend<TypeConfig> for PeerNetwork {
    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> futures::future::BoxFuture<'s, Result<futures::stream::BoxStream<'s, Reply>, RPCError<TypeConfig>>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        if !self.is_for_heartbeats {
            return self.open_stream(input);
        }
        let timeout = option.hard_ttl().max(self.shared.signals.round_trip(self.target) * 2);
        Box::pin(async move {
            // On a distant link, connecting and the heartbeat together would exceed the timeout.
            if self.link.is_none() {
                let link = runtime::timeout(timeout, self.take_link(Purpose::Raft)).await;
                self.link = Some(link.map_err(|e| network(&e))??);
            }
            let heartbeat = async { self.open_stream(input).await?.next().await.transpose() };
            let reply = runtime::timeout(timeout, heartbeat).await.map_err(|e| network(&e))??;
            Ok(futures::stream::iter(reply.map(Ok)).boxed())
        })
    }
}

impl PeerNetwork {
    /// Sends the appends in `input`, and returns their replies.
    fn open_stream<'s>(
        &'s mut self,
        input: impl Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
    ) -> BoxFuture<'s, Result<futures::stream::BoxStream<'s, Reply>, RPCError<TypeConfig>>> {
        Box::pin(async move {
            let mut input = input.fuse();
            let Some(first) = input.next().await else {
                let none: futures::stream::BoxStream<'s, Reply> = Box::pin(futures::stream::empty());
                return Ok(none);
            };
            let term = first.vote.leader_id.term;
            if !self.is_for_heartbeats && !is_of_term(first.leader_commit, term) {
                runtime::timeout(APPEND_TIMEOUT, self.wait_unless_voter(term)).await.map_err(|e| network(&e))??;
            }
            let link = match self.link.take() {
                Some(link) => link,
                None => self.take_link(Purpose::Raft).await?,
            };
            let mut append = AppendStream {
                network: self,
                link: Some(link),
                input,
                in_flight: VecDeque::new(),
                has_sent_entries: false,
                deferral: Deferral::default(),
                has_ended: false,
                out: BytesMut::new(),
            };
            if let Err(error) = append.send(&first).await {
                append.link = None;
                return Err(error);
            }
            let replies = futures::stream::unfold(Some(append), |append| async move {
                let mut append = append?;
                match append.next().await {
                    Some(Ok(Ok(reply))) => Some((Ok(Ok(reply)), Some(append))),
                    // openraft restarts the stream after an error or rejection, so replies to later pipelined requests
                    // are useless.
                    Some(last) => {
                        append.link = None;
                        Some((last, None))
                    }
                    None => None,
                }
            });
            let replies: futures::stream::BoxStream<'s, Reply> = Box::pin(replies);
            Ok(replies)
        })
    }

    /// If the peer is a non-voter, waits until an entry of `term` is committed. Fails if the term ends first.
    ///
    /// A non-voter must not be alone with the newest term in its log. A voter that still has an earlier leader's uncommitted
    /// promotion of it would need its vote and never get it. openraft lets no non-voter campaign, so every election could fail.
    async fn wait_unless_voter(&self, term: u64) -> Result<(), RPCError<TypeConfig>> {
        let not_leading = || network(&io::Error::other(format!("this server does not lead in term {term}")));
        let mut receiver = self.shared.raft_metrics.get().ok_or_else(not_leading)?.clone();
        loop {
            {
                let metrics = receiver.borrow_watched();
                let votes = metrics.membership_config.voter_ids().any(|id| id == self.target);
                if metrics.current_term > term {
                    return Err(not_leading());
                } else if metrics.current_term == term && (votes || is_of_term(metrics.cluster_committed, term)) {
                    return Ok(());
                }
            }
            receiver.changed().await.map_err(|_| not_leading())?;
        }
    }
}

fn is_of_term(id: Option<LogId>, term: u64) -> bool {
    id.is_some_and(|id| *id.leader_id == term)
}

/// An append that awaits its reply.
#[derive(Debug, Clone, Copy)]
struct InFlight {
    since: Instant,
    /// When the append times out.
    deadline: Instant,
    bytes: u64,
}

/// One stream of pipelined appends.
struct AppendStream<'s, S> {
    network: &'s mut PeerNetwork,
    /// `None` once the stream has failed.
    link: Option<PooledLink>,
    input: futures::stream::Fuse<S>,
    in_flight: VecDeque<InFlight>,
    /// Whether this stream has sent entries. If so, their reply establishes whether the follower's log matches.
    has_sent_entries: bool,
    deferral: Deferral,
    /// The peer has ended its side of the stream.
    has_ended: bool,
    out: BytesMut,
}

impl<S> AppendStream<'_, S>
where
    S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Unpin,
{
    /// Returns the next reply, sending new requests meanwhile. Returns `None` once all requests are sent and answered.
    async fn next(&mut self) -> Option<Reply> {
        loop {
            let peer = &*self.network;
            let done = self.input.is_done();
            let now = runtime::now();
            let signals = peer.shared.signals.clone();
            let new_waiters = signals.new_waiters.notified();
            let due = self.deferral.deadline(Demand {
                has_waiters: signals.has_waiters(peer.target, now),
                has_next_entry: signals.has_next_entry.load(Ordering::Relaxed),
                in_flight: self.in_flight.len(),
            });
            if (done || !self.has_sent_entries || due.is_some_and(|due| due <= now))
                && let Some(request) = self.deferral.take()
            {
                if let Err(error) = self.send(&request).await {
                    return Some(Err(error));
                }
                continue;
            }
            let deadline = self.in_flight.front().map(|oldest| oldest.deadline);
            if done && deadline.is_none() {
                return None;
            }
            let overdue =
                timeout_with_allowance(deadline.unwrap_or(now), || peer.disk_allowance(), std::future::pending::<()>());
            tokio::select! {
                biased;
                // Even if no reply is due, the follower may reject a commit-only update.
                reply = next_frame(&mut self.link), if deadline.is_some() || !self.has_ended => match reply {
                    // An idle stream may end. The next request then fails and openraft retries it.
                    Ok(None) | Err(_) if deadline.is_none() => self.has_ended = true,
                    reply => return Some(self.reply(reply)),
                },
                request = self.input.next(), if !done => {
                    if let Some(earlier) = request.and_then(|request| self.deferral.push(request, runtime::now()))
                        && let Err(error) = self.send(&earlier).await
                    {
                        return Some(Err(error));
                    }
                }
                () = new_waiters, if due.is_some() => {}
                () = runtime::sleep_until(due.unwrap_or(now)), if due.is_some() => runtime::probe(Probe::AppendDeferred),
                _ = overdue, if deadline.is_some() => {
                    runtime::probe(Probe::AppendTimedOut);
                    self.link.iter_mut().for_each(PooledLink::mark_timed_out);
                    let problem = io::Error::new(io::ErrorKind::TimedOut, "append timed out");
                    return Some(Err(network(&problem)));
                }
            }
        }
    }

    /// Returns whether `request` needs no reply: it has no entries and follows a request that had some.
    fn is_commit_only(&self, request: &AppendEntriesRequest<TypeConfig>) -> bool {
        request.entries.is_empty() && self.has_sent_entries
    }

    async fn send(&mut self, request: &AppendEntriesRequest<TypeConfig>) -> Result<(), RPCError<TypeConfig>> {
        let is_awaited = !self.is_commit_only(request);
        let kind = if is_awaited { peer::APPEND } else { peer::COMMITTED };
        let bodies = messages::put_append(&mut self.out, kind, request);
        let bytes = self.out.len() + bodies.iter().map(Bytes::len).sum::<usize>();
        // The reply queues after earlier appends, so allow for their transfer time too.
        let allowance = transfer_time(self.in_flight.iter().map(|pending| pending.bytes).sum::<u64>() + bytes as u64);
        let Some(link) = &mut self.link else { return Err(network(&io::Error::from(io::ErrorKind::NotConnected))) };
        let since = runtime::now();
        let timeout = APPEND_TIMEOUT + self.network.disk_allowance();
        link.writer.send_with_bodies(&mut self.out, &bodies, timeout).await.map_err(|e| network(&e))?;
        if is_awaited {
            let deadline = runtime::now() + APPEND_TIMEOUT + allowance;
            self.in_flight.push_back(InFlight { since, deadline, bytes: bytes as u64 });
        }
        self.has_sent_entries |= !request.entries.is_empty();
        Ok(())
    }

    fn reply(&mut self, frame: io::Result<Option<Frame>>) -> Reply {
        let frame = frame.map_err(|e| network(&e))?;
        let Some(frame) = frame else {
            return Err(network(&io::Error::from(io::ErrorKind::UnexpectedEof)));
        };
        if frame.kind != peer::APPEND_REPLY {
            let text: String =
                super::link::decode_payload(&frame.payload).unwrap_or_else(|_| "an unexpected frame".to_owned());
            return Err(network(&io::Error::new(io::ErrorKind::ConnectionAborted, text)));
        }
        let (reply, clock) = messages::take_append_reply(&frame.payload).map_err(|e| network(&e))?;
        // A rejection may answer a commit-only update, whose sending time is not recorded.
        if let (Some(request), Ok(id)) = (self.in_flight.pop_front(), &reply) {
            let reply_time = runtime::now().saturating_duration_since(request.since);
            self.deferral.on_ack(id.map_or(0, |id| id.index), reply_time);
            self.network.shared.signals.record_clock(self.network.target, clock, request.since);
        }
        let overdue = self.network.shared.overdue_purge_index.load(Ordering::Relaxed);
        let delays_purge = self.has_sent_entries && matches!(reply, Ok(Some(id)) if id.index < overdue);
        if delays_purge && self.network.last_dropped_for != overdue {
            self.network.last_dropped_for = overdue;
            return Err(network(&io::Error::other("the follower is too far behind; switching to a snapshot")));
        }
        Ok(reply)
    }
}

/// Keeps the link for the next appends if all have been acked. Otherwise it returns to the dialer.
impl<S> Drop for AppendStream<'_, S> {
    fn drop(&mut self) {
        let Some(mut link) = self.link.take() else { return };
        if !self.in_flight.is_empty() {
            link.mark_timed_out();
        } else if !self.has_ended && !link.writer.is_inside_frame() {
            self.network.link = Some(link);
        }
    }
}

/// Reads the next frame. Never completes if there is no link.
async fn next_frame(link: &mut Option<PooledLink>) -> io::Result<Option<Frame>> {
    match link {
        Some(link) => link.reader.next().await,
        None => std::future::pending().await,
    }
}
