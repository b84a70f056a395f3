//! Carries relayed publishes from their publisher's server to the servers of their subscribers.
//!
//! A link to a server is opened when a publish first needs it, and is pinged from then on. While it is not open, publishes for
//! that server go through the log. So a failure loses only what was in flight, and nothing is ever sent twice.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use restante_proto::ReplicaId;
use restante_proto::wire::frame;
use restante_proto::wire::peer::{self, Hello, Purpose, RelayRecipient, RelayRun};
use restante_runtime::{self as runtime, Probe};
use tokio::sync::{Notify, mpsc, oneshot};

use crate::raft::link::{PeerLink, decode_payload, transfer_time};
use crate::registry::SessionRegistry;
use crate::replica::Replica;
use crate::replication::proposer::PEER_IDLE_TIMEOUT;
use crate::replication::read_index::ReadIndex;

/// How often an idle link is tested, so that a failure is usually found before a publish is lost to it.
const PING_INTERVAL: Duration = Duration::from_millis(500);
/// Delay before a failed link may be opened again.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Maximum number of transfers that one ping confirms.
const TRANSFERS_MAX: usize = 1024;

/// The frames of one publisher, and the channel that confirms them. Each publisher waits for that, which bounds a link's queue.
type Transfer = (BytesMut, oneshot::Sender<()>);

enum Outgoing {
    /// A publish has needed the link.
    Wanted,
    /// The link is being opened, or has just failed.
    Unavailable,
    Open(mpsc::UnboundedSender<Transfer>),
}

/// This server's relay links. [`run_relay_links`] serves the outgoing ones.
#[derive(Default)]
pub(crate) struct RelayLinks {
    outgoing: Mutex<BTreeMap<ReplicaId, Outgoing>>,
    wanted: Notify,
    /// How many links each server has opened to this one. Only the latest may deliver, or runs could change their order.
    incoming: Mutex<BTreeMap<ReplicaId, u64>>,
}

impl RelayLinks {
    /// Whether the links to all `servers` are open. Those that are not are opened in the background.
    pub fn ensure_open(&self, servers: impl Iterator<Item = ReplicaId>) -> bool {
        let mut outgoing = self.outgoing.lock();
        let mut are_open = true;
        for server in servers {
            let link = outgoing.entry(server).or_insert_with(|| {
                self.wanted.notify_one();
                Outgoing::Wanted
            });
            are_open &= matches!(link, Outgoing::Open(_));
        }
        are_open
    }

    /// Sends [`peer::RELAY`] frames. The result resolves once `server` has queued them, and fails if they may be lost.
    pub fn send(&self, server: ReplicaId, frames: BytesMut) -> oneshot::Receiver<()> {
        let (confirm, confirmed) = oneshot::channel();
        if let Some(Outgoing::Open(queue)) = self.outgoing.lock().get(&server) {
            // A failure drops `confirm`, which reports it.
            let _ = queue.send((frames, confirm));
        }
        confirmed
    }
}

/// Opens and serves the outgoing links.
pub(crate) async fn run_relay_links(replica: Arc<Replica>, links: Arc<RelayLinks>) {
    let mut running = FuturesUnordered::new();
    loop {
        tokio::select! {
            biased;
            () = links.wanted.notified() => {}
            Some(()) = running.next() => {}
        }
        for (server, link) in links.outgoing.lock().iter_mut() {
            if matches!(link, Outgoing::Wanted) {
                *link = Outgoing::Unavailable;
                running.push(run_link(&replica, &links, *server));
            }
        }
    }
}

async fn run_link(replica: &Replica, links: &RelayLinks, server: ReplicaId) {
    if let Err(error) = send_transfers(replica, links, server).await {
        tracing::debug!(%error, server, "cannot relay to a server; its publishes go through the log");
    }
    links.outgoing.lock().insert(server, Outgoing::Unavailable);
    runtime::sleep(RETRY_DELAY).await;
    links.outgoing.lock().remove(&server);
}

/// Opens a link, and sends its transfers until it fails.
async fn send_transfers(replica: &Replica, links: &RelayLinks, server: ReplicaId) -> io::Result<()> {
    let member = replica.member(server).ok_or_else(|| io::Error::other("the server is not in the membership"))?;
    let mut link = replica.dialer.link(&member, Some(server), Purpose::Relay).await.map_err(io::Error::other)?;
    exchange(replica, &mut link, BytesMut::new()).await?;
    let (sender, mut queue) = mpsc::unbounded_channel();
    links.outgoing.lock().insert(server, Outgoing::Open(sender));
    let mut transfers: Vec<Transfer> = Vec::new();
    loop {
        tokio::select! {
            biased;
            // The other server sends nothing unasked.
            _ = link.reader.next() => return Err(io::ErrorKind::ConnectionAborted.into()),
            _ = queue.recv_many(&mut transfers, TRANSFERS_MAX) => {}
            () = runtime::sleep(PING_INTERVAL) => {}
        }
        let mut frames = BytesMut::new();
        for (part, _) in &mut transfers {
            frames.unsplit(std::mem::take(part));
        }
        exchange(replica, &mut link, frames).await?;
        for (_, confirm) in transfers.drain(..) {
            // The publisher may have disconnected.
            let _ = confirm.send(());
        }
    }
}

/// Writes `frames` and a ping, and waits for the answer.
async fn exchange(replica: &Replica, link: &mut PeerLink, mut frames: BytesMut) -> io::Result<()> {
    frame::put(&mut frames, peer::PING, &(), &[]);
    let timeout = replica.settings.request_timeout() + replica.verdict().commit_allowance + 2 * link.connect_time;
    let allowance = transfer_time(frames.len() as u64);
    link.writer.send_with_timeout(&mut frames, timeout).await?;
    runtime::timeout(timeout + allowance, link.read_response::<()>(peer::PING)).await?
}

/// Passes the runs that another server relays to their recipients here.
pub(crate) async fn serve_relay(
    replica: &Replica,
    registry: &SessionRegistry,
    reads: &ReadIndex,
    links: &RelayLinks,
    hello: &Hello,
    mut link: PeerLink,
) -> io::Result<()> {
    let from = hello.from.ok_or_else(|| io::Error::other("a relaying server has no replica id"))?;
    let number = *links.incoming.lock().entry(from).and_modify(|count| *count += 1).or_default();
    let timeout = replica.settings.request_timeout() * 2;
    // A server that cannot catch up would delay every publisher, so its link must not open.
    replica.within(timeout, reads.wait()).await?;
    while let Some(frame) = runtime::timeout(PEER_IDLE_TIMEOUT, link.reader.next()).await?? {
        let (run, recipients): (RelayRun, Vec<RelayRecipient>) = match frame.kind {
            peer::RELAY => decode_payload(&frame.payload)?,
            // This node may have been replaced after a quarantine.
            peer::PING if !replica.is_running() => break,
            peer::PING => {
                link.writer.put(peer::PING, &()).await?;
                continue;
            }
            kind => return Err(io::Error::new(io::ErrorKind::InvalidData, format!("unexpected frame kind {kind}"))),
        };
        let is_behind = replica.store.state_machine.lock().applied() < run.index;
        if is_behind {
            replica.within(timeout, reads.wait()).await?;
        }
        // The lock keeps a later stored publish from being delivered between the check and the queueing.
        let state = replica.store.state_machine.lock();
        if links.incoming.lock().get(&from) != Some(&number) {
            break;
        }
        if state.producer(run.producer).is_some_and(|producer| producer.last == run.after) {
            runtime::probe(Probe::RelayReceived);
            registry.deliver_relayed(run, &recipients, &replica.metrics);
        } else {
            // The publisher has stopped waiting, and its later publishes or its will may have been delivered.
            replica.metrics.mqtt.relay_dropped.inc_by((run.messages.len() * recipients.len()) as u64);
        }
    }
    Ok(())
}
