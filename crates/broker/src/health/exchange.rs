//! Exchanges statuses with every other server, outside the log and without a leader.
//!
//! Each server keeps a connection to each other one, and both the request and its reply carry a status. A server is
//! addressed by its name, so that it is found even if it has a new disk that this one has not heard of.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::BytesMut;
use restante_proto::monitoring::health::{Impairment, StatusFrame};
use restante_proto::wire::frame;
use restante_proto::wire::peer::{self, Hello, PeerRejection, Purpose};
use restante_proto::{Name, ReplicaId, ServerAddress};
use restante_runtime as runtime;
use restante_runtime::Probe;
use tokio::sync::Notify;

use crate::cluster::admin::is_address;
use crate::controller::{STATUS_INTERVAL, Verdict};
use crate::raft::link::{LinkError, PeerLink, decode_payload};
use crate::raft::{DialError, Member, Membership, PooledLink, Standby};
use crate::replica::Replica;
use crate::task::{AbortOnDrop, ExitSignal};

/// Makes a probe larger than a jumbo frame, so that it needs a packet of the maximum size.
static PROBE_PADDING: [u8; 9 << 10] = [0; _];
/// A silent connection is closed after this long, and a silent replica that is not a member is forgotten.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);

/// This server's side of the exchange with all others.
pub(super) struct Exchange {
    replica: Arc<Replica>,
    exit: Arc<ExitSignal>,
    partners: BTreeMap<Name, (Arc<Partner>, [AbortOnDrop<()>; 2])>,
    /// The links that the dialer keeps open.
    standby: Vec<Standby>,
}

impl Drop for Exchange {
    fn drop(&mut self) {
        self.replica.dialer.keep_open(&[], |_, _| false);
    }
}

/// One other server.
struct Partner {
    replica: Arc<Replica>,
    member: Member,
    has_news: Notify,
    is_probe_due: Notify,
}

impl Exchange {
    pub fn new(replica: Arc<Replica>, exit: Arc<ExitSignal>) -> Self {
        Self { replica, exit, partners: BTreeMap::new(), standby: Vec::new() }
    }

    /// Follows the membership, sends a changed condition at once, and starts the `probes`.
    pub fn update(&mut self, before: &Verdict, verdict: &Verdict, probes: &[ReplicaId]) {
        let replica = self.replica.clone();
        let now = runtime::now();
        let stored = replica.membership();
        let membership = stored.membership();
        let mut peers = replica.signals.peers.lock();
        for (id, member) in membership.nodes().filter(|(id, _)| **id != replica.me.replica_id) {
            let server = || ServerAddress { name: member.name.clone(), address: member.address.clone() };
            peers.entry(*id).or_default().server.get_or_insert_with(server);
        }
        peers.retain(|id, peer| {
            membership.get_node(id).is_some() || peer.heard_at.is_some_and(|at| now < at + IDLE_TIMEOUT)
        });
        // A new replica knows no members, and those that an old one knows may all have been replaced.
        let configured = if verdict.has(Impairment::NoLeader) { replica.settings.servers() } else { Vec::new() };
        let servers = peers.values().rev().filter_map(|peer| peer.server.as_ref()).chain(&configured);
        let servers: Vec<_> = servers.filter(|server| server.name != replica.me.name).collect();
        self.partners.retain(|name, _| servers.iter().any(|server| server.name == *name));
        servers.into_iter().for_each(|server| self.add_partner(server));
        let standby = standby_of(membership, replica.me.replica_id, verdict);
        if standby != self.standby || !before.peers.keys().eq(verdict.peers.keys()) {
            let is_peer =
                |name: &Name, id: Option<_>| id.map_or(self.partners.contains_key(name), |id| peers.contains_key(&id));
            replica.dialer.keep_open(&standby, is_peer);
            self.standby = standby;
        }

        let name_of = |id: &ReplicaId| Some(&peers.get(id)?.server.as_ref()?.name);
        let probed: BTreeSet<_> = probes.iter().filter_map(name_of).collect();
        for (name, (partner, _)) in &self.partners {
            if before.status.condition != verdict.status.condition {
                partner.has_news.notify_one();
            }
            if probed.contains(name) {
                partner.is_probe_due.notify_one();
            }
        }
    }

    fn add_partner(&mut self, ServerAddress { name, address }: &ServerAddress) {
        if !self.partners.contains_key(name) {
            let member = Member { name: name.clone(), address: address.clone(), settings: None };
            let has_news = Default::default();
            let is_probe_due = Default::default();
            let partner = Arc::new(Partner { replica: self.replica.clone(), member, has_news, is_probe_due });
            let tasks = [
                self.exit.spawn_critical(partner.clone().run()),
                self.exit.spawn_critical(partner.clone().run_probes()),
            ];
            self.partners.insert(name.clone(), (partner, tasks));
        }
    }
}

/// The members to which this server would need links if any voter became the leader. Those that do not answer are left out, so
/// that only the status exchange dials them.
fn standby_of(membership: &Membership, me: ReplicaId, verdict: &Verdict) -> Vec<Standby> {
    let votes = |id: ReplicaId| membership.get_joint_config().iter().any(|voters| voters.contains(&id));
    let reached = membership.nodes().filter(|(id, _)| **id != me && verdict.reaches(**id));
    reached
        .map(|(id, member)| Standby { id: *id, member: member.clone(), may_lead: votes(me), may_follow: votes(*id) })
        .collect()
}

impl Partner {
    async fn run(self: Arc<Self>) {
        loop {
            let address = self.replica.addresses.address_of(&self.member);
            let started = runtime::now();
            let link = match self.dial().await {
                Ok(link) => link,
                Err(error) => {
                    self.record_failure(&address, &error);
                    continue;
                }
            };
            let mut answered_by = None;
            let Err(error) = self.converse(link, &mut answered_by).await;
            // Whatever has broken this connection may have broken the idle ones too.
            self.replica.dialer.on_link_failed(&self.member.name);
            // A connection that has worked is opened again at once, which reveals whether the process has exited.
            if answered_by.is_none() {
                self.record_failure(&address, &error);
            }
            let pause = (started + STATUS_INTERVAL).saturating_duration_since(runtime::now());
            let _ = runtime::timeout(pause, self.has_news.notified()).await;
        }
    }

    async fn dial(&self) -> Result<PooledLink, DialError> {
        self.replica.dialer.link(&self.member, None, Purpose::Status).await
    }

    /// Exchanges statuses on one connection until it fails.
    async fn converse(
        &self,
        mut link: PooledLink,
        answered_by: &mut Option<ReplicaId>,
    ) -> Result<Infallible, LinkError> {
        let replica = &*self.replica;
        loop {
            let own = own_frame(replica, *answered_by);
            let sent_at = runtime::now();
            let reply =
                runtime::timeout(replica.settings.request_timeout(), link.request(peer::STATUS, &own, peer::STATUS));
            let reply: StatusFrame = reply.await.map_err(io::Error::from)??;
            if reply.server.name != self.member.name {
                return Err(LinkError::Protocol(format!("the server at its address is {}", reply.server.name)));
            }
            let id = reply.replica_id;
            let now = runtime::now();
            receive(replica, reply);
            replica.signals.update_peer(id, |peer| {
                peer.round_trips.rotate_right(1);
                peer.round_trips[0] = Some(now.saturating_duration_since(sent_at));
                peer.answered_at = Some(now);
                peer.problem = None;
                peer.refuses = false;
            });
            if answered_by.replace(id).is_none() {
                let reason = PeerRejection::WrongReplicaId { actual: id };
                self.record_problem(&LinkError::Rejected { server: self.member.name.clone(), reason }, Some(id));
            }
            tokio::select! {
                biased;
                // The peer sends nothing unasked, so the connection has ended.
                _ = link.reader.next() => return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into()),
                () = self.has_news.notified() => {}
                () = runtime::sleep_until(sent_at + STATUS_INTERVAL) => {}
            }
        }
    }

    /// Records that no status came from `address`.
    fn record_failure(&self, address: &str, error: &LinkError) {
        self.replica.addresses.try_next(&self.member, address);
        self.record_problem(error, None);
        if let LinkError::Rejected {
            reason: reason @ (PeerRejection::Retired { .. } | PeerRejection::Removed { .. }),
            ..
        } = error
        {
            if !self.replica.has_vote() {
                runtime::probe(Probe::NonVoterLearnedOfRemoval);
            }
            self.replica.signals.retired.lock().get_or_insert_with(|| reason.clone());
        }
    }

    /// Records why the replicas of this server cannot be reached, other than the one that is `running`.
    fn record_problem(&self, error: &LinkError, running: Option<ReplicaId>) {
        let signals = &self.replica.signals;
        for (_, peer) in signals.peers.lock().iter_mut().filter(|(id, _)| Some(**id) != running) {
            if peer.server.as_ref().is_some_and(|server| server.name == self.member.name) {
                peer.problem = Some(error.to_string());
                peer.refuses |= error.is_connection_refused();
            }
        }
        signals.changed.notify_one();
    }

    async fn run_probes(self: Arc<Self>) {
        loop {
            self.is_probe_due.notified().await;
            // The controller notices a missing answer by itself, and asks again.
            if let Some(id) = self.probe().await {
                self.replica.signals.update_peer(id, |peer| peer.probes_answered += 1);
            }
        }
    }

    /// Sends a full-size frame, and returns the replica that answers with one. A lost frame stalls its connection, so
    /// each probe opens its own.
    async fn probe(&self) -> Option<ReplicaId> {
        let mut link = self.dial().await.ok()?;
        let echo = async {
            send_probe(&self.replica, &mut link).await?;
            link.read_response(peer::PROBE).await
        };
        runtime::timeout(self.replica.settings.request_timeout(), echo).await.ok()?.ok()
    }
}

async fn send_probe(replica: &Replica, link: &mut PeerLink) -> io::Result<()> {
    let mut probe = BytesMut::new();
    frame::put(&mut probe, peer::PROBE, &replica.me.replica_id, &PROBE_PADDING);
    link.writer.send_with_timeout(&mut probe, IDLE_TIMEOUT).await
}

/// Answers the statuses and probes of the server that has sent `hello`.
pub(crate) async fn serve_status(replica: &Replica, hello: &Hello, mut link: PeerLink) -> io::Result<()> {
    let invalid = |text: String| Err(io::Error::new(io::ErrorKind::InvalidData, text));
    link.reader.set_max(2 * PROBE_PADDING.len());
    while let Some(request) = runtime::timeout(IDLE_TIMEOUT, link.reader.next()).await?? {
        let status: StatusFrame = match request.kind {
            peer::STATUS => decode_payload(&request.payload)?,
            peer::PROBE => return send_probe(replica, &mut link).await,
            kind => return invalid(format!("unexpected frame kind {kind}")),
        };
        if (Some(status.replica_id), &status.server.name) != (hello.from, &hello.name) {
            return invalid(format!("{} sent the status of {}", hello.name, status.server.name));
        }
        // A connection can outlive its node. A retired peer learns of that in its next handshake.
        let is_retired = |id| replica.member(id).is_none() && replica.retirement_of(id, &hello.name).is_some();
        if !replica.is_running() || is_retired(status.replica_id) {
            break;
        }
        receive(replica, status);
        runtime::timeout(IDLE_TIMEOUT, link.writer.put(peer::STATUS, &own_frame(replica, hello.from))).await??;
    }
    Ok(())
}

fn own_frame(replica: &Replica, to: Option<ReplicaId>) -> StatusFrame {
    StatusFrame {
        server: ServerAddress { name: replica.me.name.clone(), address: replica.settings.address().to_owned() },
        replica_id: replica.me.replica_id,
        boot: replica.clock.local.read().boot,
        sequence: replica.control.statuses_sent.fetch_add(1, Ordering::Relaxed),
        status: replica.verdict().status.clone(),
        backed_up: replica.backed_up().unwrap_or(0),
        referral: to.and_then(|to| referral_for(replica, to)),
        hashes: replica.store.comparison.lock().exchange_for(to),
        history: replica.history.exchange_for(to),
    }
}

/// Picks a server that this one reaches and the replica `to` does not.
fn referral_for(replica: &Replica, to: ReplicaId) -> Option<ServerAddress> {
    let verdict = replica.verdict();
    let peers = replica.signals.peers.lock();
    let reached = &peers.get(&to)?.status.as_ref()?.condition.reaches;
    let missed = peers.iter().filter(|(id, _)| **id != to && verdict.reaches(**id) && !reached.contains_key(id));
    rand::seq::IteratorRandom::choose(missed, &mut runtime::rng())?.1.server.clone()
}

fn receive(replica: &Replica, frame: StatusFrame) {
    let StatusFrame { server, replica_id, boot, sequence, status, backed_up, referral, hashes, history } = frame;
    if server.name == replica.me.name || replica_id == replica.me.replica_id || !is_address(&server.address) {
        return;
    }
    // The indexes of another history say nothing about this one.
    let has_other_history = replica.history.receive(replica_id, history);
    if !has_other_history {
        replica.objects.iter().for_each(|objects| objects.raise_backed_up(backed_up));
    }
    replica.store.comparison.lock().receive(replica_id, if has_other_history { Default::default() } else { hashes });
    let mut peers = replica.signals.peers.lock();
    // A replaced disk may still be running at another address.
    let has_successor = peers
        .range(replica_id..)
        .any(|(id, peer)| *id != replica_id && peer.server.as_ref().is_some_and(|it| it.name == server.name));
    let peer = peers.entry(replica_id).or_default();
    let now = runtime::now();
    let was_silent = peer.heard_at.replace(now).is_none_or(|at| now > at + replica.settings.request_timeout());
    if peer.version.0 == boot && peer.version.1 > sequence {
        return;
    }
    if peer.status.as_ref().is_none_or(|known| known.condition != status.condition) {
        replica.signals.changed.notify_one();
    }
    if !has_successor && replica.addresses.set_reported(&server) {
        runtime::probe(Probe::MovedPeerReportedItself);
    }
    if was_silent || peer.version.0 != boot {
        replica.dialer.on_peer_returned(&server.name);
    }
    if let Some(moved) = referral.filter(|it| is_address(&it.address) && replica.addresses.set_reported(it)) {
        runtime::probe(Probe::MovedPeerReferred);
        replica.dialer.on_peer_returned(&moved.name);
    }
    peer.server = Some(server);
    peer.status = Some(Arc::new(status));
    peer.version = (boot, sequence);
}
