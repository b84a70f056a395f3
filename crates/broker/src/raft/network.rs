//! openraft's messages to the other servers.
//!
//! Appends are pipelined: requests go out as openraft makes them, and replies are matched in order. A connection that
//! owes an answer for longer than [`PROGRESS`] is dropped; after a partition it may never bring one again.

mod snapshot;

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures::{Stream, StreamExt};
use openraft::OptionalSend;
use openraft::errors::{NetworkError, RPCError, Unreachable};
use openraft::network::{
    Backoff, NetBackoff, NetStreamAppend, NetTransferLeader, NetVote, RPCOption, RaftNetworkFactory,
};
use openraft::raft::{AppendEntriesRequest, StreamAppendError, StreamAppendResult, VoteRequest, VoteResponse};
use openraft::raft::{TransferLeaderRequest, TransferLeaderResponse};
use parking_lot::Mutex;

use super::addresses::Addresses;
use super::link::{Link, LinkError, transit};
use super::me::Me;
use super::messages::{self, AppendReply};
use super::trouble::Trouble;
use super::types::{Member, TypeConfig};
use restante_proto::frame::Frame;
use restante_proto::peer::{self, PeerRefusal, Purpose};
use restante_proto::{Incarnation, ServerAddress};
use restante_runtime as runtime;
use restante_runtime::{BoxFuture, Host, Instant};

/// While so many appends have no answer, what is committed is not said by itself: their answers or the next entries are
/// about to come. A follower that is behind by one entry, or none, hears of it at once, since clients may wait for it there.
const BUSY: usize = 2;
/// How long an append may stay unanswered, or unread, apart from the time that its bytes take. Its own time to live is a
/// heartbeat's interval, which resets connections under load; see `docs/decisions.md`.
const PROGRESS: Duration = Duration::from_secs(2);
/// After so many heartbeats that cannot be answered in time it is said what to do about it.
const FAR: u32 = 20;

/// What is known about reaching the other servers, for `status`.
#[derive(Debug, Default)]
pub struct Reachability {
    /// Where they are.
    pub addresses: Addresses,
    /// How long a connection to one of them and its hello may take.
    pub connect: Duration,
    /// Followers that take entries too slowly have kept this server's log up to here from being cleaned for too long; 0 if none has.
    pub uncleaned: AtomicU64,
    servers: Mutex<BTreeMap<Incarnation, Contact>>,
    retired: Mutex<Option<PeerRefusal>>,
}

#[derive(Debug, Clone, Default)]
struct Contact {
    reached: Option<Instant>,
    /// When it last said that it is taking the state in. Until it has installed that it answers nothing else.
    takes_in: Option<Instant>,
    problem: Option<(Instant, String)>,
}

impl Reachability {
    /// Nothing is known yet but where this server's settings have the others.
    pub fn new(servers: Vec<ServerAddress>, connect: Duration) -> Self {
        Self { addresses: Addresses::new(servers), connect, ..Self::default() }
    }

    fn reached(&self, server: Incarnation) {
        self.servers.lock().insert(server, Contact { reached: Some(runtime::now()), ..Contact::default() });
    }

    fn takes_in(&self, server: Incarnation) {
        self.servers.lock().entry(server).or_default().takes_in = Some(runtime::now());
    }

    fn failed(&self, server: Incarnation, problem: &LinkError) {
        self.servers.lock().entry(server).or_default().problem = Some((runtime::now(), problem.to_string()));
        if let LinkError::Refused { refusal, .. } = problem
            && matches!(refusal, PeerRefusal::Retired { .. } | PeerRefusal::Removed { .. })
        {
            self.retire(refusal.clone());
        }
    }

    /// Another server said that this one's disk counts no more.
    pub fn retire(&self, refusal: PeerRefusal) {
        self.retired.lock().get_or_insert(refusal);
    }

    /// When `server` answered last, and what went wrong since, and when.
    pub fn of(&self, server: Incarnation) -> (Option<Instant>, Option<(Instant, String)>) {
        self.servers.lock().get(&server).map_or((None, None), |c| (c.reached, c.problem.clone()))
    }

    /// When `server` said anything last, be it only that it is taking the state in.
    pub fn heard_of(&self, server: Incarnation) -> Option<Instant> {
        self.servers.lock().get(&server).and_then(|contact| contact.reached.max(contact.takes_in))
    }

    /// Whether another server said that this one's disk was replaced or removed.
    pub fn retired(&self) -> Option<PeerRefusal> {
        self.retired.lock().clone()
    }
}

/// Makes [`PeerNetwork`]s for openraft.
pub struct NetworkFactory {
    /// Who this server is.
    pub me: Me,
    /// Its network.
    pub host: Host,
    /// Where failures are noted.
    pub reachability: Arc<Reachability>,
    /// Where it is noted that a snapshot cannot be read.
    pub trouble: Trouble,
    /// Bytes of a snapshot that are sent at once.
    pub chunk_bytes: usize,
}

impl NetworkFactory {
    /// A factory for `me`.
    pub fn new(me: Me, host: Host, reachability: Arc<Reachability>, trouble: Trouble, chunk_bytes: usize) -> Self {
        Self { me, host, reachability, trouble, chunk_bytes }
    }
}

impl RaftNetworkFactory<TypeConfig> for NetworkFactory {
    type Network = PeerNetwork;

    async fn new_client(&mut self, target: Incarnation, node: &Member) -> PeerNetwork {
        PeerNetwork {
            me: self.me.clone(),
            host: self.host.clone(),
            reachability: self.reachability.clone(),
            trouble: self.trouble.clone(),
            chunk_bytes: self.chunk_bytes,
            target,
            member: node.clone(),
            link: None,
            late: None,
            far: 0,
            let_go: 0,
            opening: Mutex::new(None),
        }
    }
}

/// openraft's way to one other server, for one purpose: the heartbeats have one of their own, and so have snapshots.
pub struct PeerNetwork {
    me: Me,
    host: Host,
    reachability: Arc<Reachability>,
    trouble: Trouble,
    chunk_bytes: usize,
    target: Incarnation,
    member: Member,
    link: Option<Link>,
    /// What that one still owes to those who did not wait for it.
    late: Option<Late>,
    /// So many requests in a row went over a connection that took too long to open for heartbeats to be answered in time.
    far: u32,
    /// For which [`Reachability::uncleaned`] a connection was ended last. After an error openraft cleans the log, and sends the state.
    let_go: u64,
    /// One that is being opened. openraft gives up a heartbeat after its interval; from afar that is not enough to connect, and
    /// the next one goes on where it was. Nobody ever waits for the lock: openraft wants what it shares to be [`Sync`].
    opening: Mutex<Option<BoxFuture<'static, Result<Link, LinkError>>>>,
}

/// Answers that nobody waits for any more, and that come before any other.
#[derive(Debug, Clone, Copy)]
struct Late {
    answers: usize,
    /// When the first of them was asked for.
    since: Instant,
}

impl PeerNetwork {
    /// The open connection, or a new one. It is taken out: whoever is done with it in good order puts it back.
    async fn take_link(&mut self, purpose: Purpose) -> Result<Link, LinkError> {
        match (self.link.take(), self.late) {
            (Some(link), None) => return Ok(link),
            (Some(link), Some(late)) if is_in_time(&link, late.since) => return Ok(link),
            _ => self.late = None,
        }
        let (me, host, member, target) = (&self.me, &self.host, &self.member, self.target);
        let opening = self.opening.get_mut();
        let opened = opening.get_or_insert_with(|| {
            let (hello, network, member) = (me.hello(target, purpose), host.network.clone(), member.clone());
            let known = self.reachability.clone();
            Box::pin(async move { known.addresses.dial(&*network, &member, &hello, known.connect).await })
        });
        let opened = opened.await;
        *opening = None;
        if let Err(error) = &opened {
            self.reachability.failed(self.target, error);
        }
        opened
    }

    /// Says once if what is given up after `patience` cannot be answered in that time: a single connection may have been slow by
    /// chance.
    fn tell_if_far(&mut self, link: &Link, patience: Duration) {
        let round_trip = link.opened_in / 2;
        self.far = if round_trip > patience { self.far + 1 } else { 0 };
        if self.far == FAR {
            tracing::warn!(
                server = %self.member.name, ?round_trip, heartbeat = ?patience,
                "heartbeats are answered too late to count: all servers need a longer --heartbeat, and an --election-timeout \
                 of at least three times that"
            );
        }
    }

    /// One question and its answer, within `patience`.
    async fn ask<Q: serde::Serialize + Sync, A: serde::de::DeserializeOwned>(
        &mut self,
        kind: u8,
        question: &Q,
        answer_kind: u8,
        patience: Duration,
    ) -> Result<A, RPCError<TypeConfig>> {
        // A late answer to somebody else would be taken for this one's.
        if self.late.take().is_some() {
            self.link = None;
        }
        let mut link = self.take_link(Purpose::Raft).await.map_err(|e| unreachable_peer(&e))?;
        match runtime::timeout(patience, link.ask(kind, question, answer_kind)).await {
            Ok(Ok(answer)) => {
                self.reachability.reached(self.target);
                self.link = Some(link);
                Ok(answer)
            }
            Ok(Err(error)) => Err(network(&error)),
            Err(error) => Err(network(&error)),
        }
    }
}

/// Whether what was asked for then may still be answered as quickly as the connection was opened.
fn is_in_time(link: &Link, since: Instant) -> bool {
    runtime::now().saturating_duration_since(since) <= link.opened_in
}

fn network(error: &(impl std::error::Error + 'static)) -> RPCError<TypeConfig> {
    RPCError::Network(NetworkError::new(error))
}

fn unreachable_peer(error: &LinkError) -> RPCError<TypeConfig> {
    RPCError::Unreachable(Unreachable::new(error))
}

impl NetBackoff<TypeConfig> for PeerNetwork {
    fn backoff(&self) -> Option<Backoff> {
        None
    }
}

impl NetVote<TypeConfig> for PeerNetwork {
    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.ask(peer::VOTE, &rpc, peer::VOTE_REPLY, option.hard_ttl()).await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.ask(peer::PRE_VOTE, &rpc, peer::VOTE_REPLY, option.hard_ttl()).await
    }
}

impl NetTransferLeader<TypeConfig> for PeerNetwork {
    async fn transfer_leader(
        &mut self,
        req: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.ask(peer::TRANSFER, &req, peer::TRANSFER_REPLY, option.hard_ttl()).await
    }
}

type Reply = Result<StreamAppendResult<TypeConfig>, RPCError<TypeConfig>>;

impl NetStreamAppend<TypeConfig> for PeerNetwork {
    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> futures::future::BoxFuture<'s, Result<futures::stream::BoxStream<'s, Reply>, RPCError<TypeConfig>>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        Box::pin(async move {
            // openraft's back-off is in its requests: the first one comes after it. Connecting before it is there would
            // call a server that is down again at once, and again.
            let mut input = input.fuse();
            let Some(first) = input.next().await else {
                let none: futures::stream::BoxStream<'s, Reply> = Box::pin(futures::stream::empty());
                return Ok(none);
            };
            let link = self.take_link(Purpose::Raft).await.map_err(|e| unreachable_peer(&e))?;
            self.tell_if_far(&link, option.hard_ttl());
            let late = self.late.take();
            let mut append = Append {
                network: self,
                link: Some(link),
                late,
                input,
                owed: VecDeque::new(),
                is_writing: false,
                has_sent_entries: false,
                withheld: None,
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
                    // openraft starts anew after either; what was sent meanwhile is of no use.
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
}

/// A request that has no answer yet.
#[derive(Debug, Clone, Copy)]
struct Owed {
    since: Instant,
    /// By when it is to have one.
    due: Instant,
    bytes: u64,
}

/// One pipelined run of appends.
struct Append<'s, S> {
    network: &'s mut PeerNetwork,
    /// `None` once it is of no use.
    link: Option<Link>,
    /// Answers that come first, to those before this run.
    late: Option<Late>,
    input: futures::stream::Fuse<S>,
    owed: VecDeque<Owed>,
    /// Something is half-way out.
    is_writing: bool,
    /// Whether one of them had entries: the follower's log is known to agree from there on, or its answer will say.
    has_sent_entries: bool,
    /// What is committed, to be said when fewer answers are owed, or with the next entries.
    withheld: Option<AppendEntriesRequest<TypeConfig>>,
    /// Whether the other end has closed its side.
    has_ended: bool,
    out: BytesMut,
}

impl<S> Append<'_, S>
where
    S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Unpin,
{
    /// The next reply; sends what comes in meanwhile. `None` when everything is sent and answered.
    async fn next(&mut self) -> Option<Reply> {
        loop {
            if self.owed.len() < BUSY
                && let Some(committed) = self.withheld.take()
                && let Err(error) = self.send(&committed).await
            {
                return Some(Err(error));
            }
            let done = self.input.is_done();
            let Some(&Owed { due, .. }) = self.owed.front() else {
                if done {
                    return None;
                }
                tokio::select! {
                    biased;
                    // Nothing is owed, but what was said to be committed may be refused.
                    reply = next_frame(&mut self.link), if !self.has_ended => match reply {
                        Ok(Some(late)) if self.is_late(&late) => {}
                        Ok(Some(refusal)) => return Some(self.reply(Ok(Some(refusal)))),
                        // An idle connection may end: the next request finds out, and openraft sends it again.
                        Ok(None) | Err(_) => self.has_ended = true,
                    },
                    request = self.input.next() => if let Err(error) = self.send(&request?).await {
                        return Some(Err(error));
                    },
                }
                continue;
            };
            tokio::select! {
                biased;
                reply = next_frame(&mut self.link) => match reply {
                    Ok(Some(late)) if self.is_late(&late) => {}
                    reply => return Some(self.reply(reply)),
                },
                // `None` ends the input: the next turn sees that it is done.
                Some(request) = self.input.next(), if !done => {
                    if self.owed.len() >= BUSY && self.says_only_what_is_committed(&request) {
                        self.withheld = Some(request);
                    } else if let Err(error) = self.send(&request).await {
                        return Some(Err(error));
                    }
                }
                () = runtime::sleep_until(due) => {
                    let problem = io::Error::new(io::ErrorKind::TimedOut, "an append was not answered");
                    return Some(Err(network(&problem)));
                }
            }
        }
    }

    /// Whether nobody needs the answer to `request`: it has no entries, and follows some.
    fn says_only_what_is_committed(&self, request: &AppendEntriesRequest<TypeConfig>) -> bool {
        request.entries.is_empty() && self.has_sent_entries
    }

    async fn send(&mut self, request: &AppendEntriesRequest<TypeConfig>) -> Result<(), RPCError<TypeConfig>> {
        let is_awaited = !self.says_only_what_is_committed(request);
        let kind = if is_awaited { peer::APPEND } else { peer::COMMITTED };
        let bodies = messages::put_append(&mut self.out, kind, request);
        let bytes = self.out.len() + bodies.iter().map(Bytes::len).sum::<usize>();
        let Some(link) = &mut self.link else { return Err(network(&io::Error::from(io::ErrorKind::NotConnected))) };
        self.is_writing = true;
        link.writer.send_with(&mut self.out, &bodies, PROGRESS).await.map_err(|e| network(&e))?;
        self.is_writing = false;
        if is_awaited {
            // It comes behind those before it, which may be on their way yet.
            let under_way = self.owed.iter().map(|owed| owed.bytes).sum::<u64>() + bytes as u64;
            let due = runtime::now() + PROGRESS + transit(under_way);
            self.owed.push_back(Owed { since: runtime::now(), due, bytes: bytes as u64 });
        }
        if !request.entries.is_empty() {
            self.has_sent_entries = true;
            // They said it, too.
            self.withheld = None;
        }
        Ok(())
    }

    /// Whether that is an answer to somebody who did not wait for it.
    fn is_late(&mut self, frame: &Frame) -> bool {
        let Some(late) = self.late.as_mut().filter(|_| frame.kind == peer::APPEND_REPLY) else { return false };
        late.answers -= 1;
        if late.answers == 0 {
            self.late = None;
        }
        true
    }

    fn reply(&mut self, frame: io::Result<Option<Frame>>) -> Reply {
        let frame = frame.map_err(|e| network(&e))?;
        let Some(frame) = frame else {
            return Err(network(&io::Error::from(io::ErrorKind::UnexpectedEof)));
        };
        if frame.kind != peer::APPEND_REPLY {
            let text: String = super::link::take(&frame.payload).unwrap_or_else(|_| "an unexpected frame".to_owned());
            return Err(network(&io::Error::new(io::ErrorKind::ConnectionAborted, text)));
        }
        let reply: AppendReply = super::link::take(&frame.payload).map_err(|e| network(&e))?;
        self.owed.pop_front();
        self.network.reachability.reached(self.network.target);
        let uncleaned = self.network.reachability.uncleaned.load(Ordering::Relaxed);
        Ok(match reply {
            AppendReply::Appended(Some(id))
                if self.has_sent_entries && id.index < uncleaned && self.network.let_go != uncleaned =>
            {
                self.network.let_go = uncleaned;
                return Err(network(&io::Error::other("it lacks too much of the log: it gets the state")));
            }
            AppendReply::Appended(id) => Ok(id),
            AppendReply::Conflict(id) => Err(StreamAppendError::Conflict(id)),
            AppendReply::HigherVote(vote) => Err(StreamAppendError::HigherVote(vote)),
        })
    }
}

/// A heartbeat is given up after its interval. To connect, and then to ask, may take longer than that: if the connection
/// went with it each time, no heartbeat would ever be answered.
impl<S> Drop for Append<'_, S> {
    fn drop(&mut self) {
        let Some(link) = self.link.take().filter(|_| !self.is_writing) else { return };
        let since = self.late.map(|late| late.since).or(self.owed.front().map(|owed| owed.since));
        let answers = self.owed.len() + self.late.map_or(0, |late| late.answers);
        match since {
            None => self.network.link = Some(link),
            Some(since) if !self.has_sent_entries && is_in_time(&link, since) => {
                (self.network.link, self.network.late) = (Some(link), Some(Late { answers, since }));
            }
            Some(_) => {}
        }
    }
}

/// What comes next; never anything over a connection that is gone.
async fn next_frame(link: &mut Option<Link>) -> io::Result<Option<Frame>> {
    match link {
        Some(link) => link.reader.next().await,
        None => std::future::pending().await,
    }
}
