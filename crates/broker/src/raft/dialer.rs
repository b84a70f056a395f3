//! Opens the connections to other servers, and keeps them for reuse.
//!
//! Each peer and [`Purpose`] has a pool, which is the only place that dials them. A caller takes a link, and dropping
//! it returns it. Links therefore outlast Raft terms, and those that a change of leader needs are open before it begins.

mod backoff;
mod pool;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use restante_proto::wire::peer::{Hello, Purpose};
use restante_proto::{Name, ReplicaId};
use restante_runtime as runtime;
use restante_runtime::{Instant, Network};
use tokio::sync::{mpsc, oneshot};

pub(super) use self::backoff::delays;
pub use self::pool::PooledLink;
use self::pool::{Command, Pool};
use super::addresses::AddressBook;
use super::identity::LocalServer;
use super::link::{LinkError, PeerLink};
use super::types::Member;

/// Minimum time between log lines about one misconfigured peer.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// The error of a connection attempt. All callers that waited for the attempt share it.
pub type DialError = Arc<LinkError>;

/// A server's name, the replica that is expected there, and the purpose of the links.
type PoolKey = (Name, Option<ReplicaId>, Purpose);

/// The links that stay open to one replica although nothing uses them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Standby {
    /// The replica.
    pub id: ReplicaId,
    /// Its name and address.
    pub member: Member,
    /// Whether this server may become its leader.
    pub may_lead: bool,
    /// Whether it may become this server's leader.
    pub may_follow: bool,
}

impl Standby {
    /// The number of links for each purpose, including those in use.
    fn counts(&self) -> [(Purpose, usize); 3] {
        // A leader uses one link for entries and one for heartbeats, and asks the voters to take over on a third.
        let raft = if self.may_lead { 2 + usize::from(self.may_follow) } else { 0 };
        let follower = usize::from(self.may_follow);
        [(Purpose::Raft, raft), (Purpose::Forward, follower), (Purpose::ReadIndex, follower)]
    }
}

/// This server's outgoing connections to the other servers.
pub struct Dialer {
    connector: Arc<Connector>,
    pools: Mutex<BTreeMap<PoolKey, mpsc::UnboundedSender<Command>>>,
}

impl Dialer {
    /// Creates a dialer. `connect_timeout` is the longest [`PeerLink::connect_time`] that a link may report.
    pub fn new(
        local: LocalServer,
        network: Arc<dyn Network>,
        addresses: Arc<AddressBook>,
        connect_timeout: Duration,
    ) -> Self {
        let connector = Connector { local, network, addresses, connect_timeout, warned_at: Mutex::default() };
        Self { connector: Arc::new(connector), pools: Mutex::default() }
    }

    /// Returns a link to the replica `to` of `member`, or to whichever replica it runs if `to` is `None`.
    ///
    /// If none is idle, this waits for the next connection attempt, so a caller may retry without a delay of its own.
    /// Cancel-safe: the attempt continues, and serves the next caller.
    ///
    /// # Errors
    /// The attempt has failed.
    pub async fn link(
        &self,
        member: &Member,
        to: Option<ReplicaId>,
        purpose: Purpose,
    ) -> Result<PooledLink, DialError> {
        // The pool runs for as long as this sender exists.
        let pool = self.pool(member, to, purpose);
        let (taker, link) = oneshot::channel();
        let _ = pool.send(Command::Take(taker));
        link.await.unwrap_or_else(|_| Err(Arc::new(io::Error::other("this server is stopping").into())))
    }

    /// Whether the replica `id` accepts a new connection now.
    pub async fn accepts_connection(&self, member: &Member, id: ReplicaId) -> bool {
        let address = self.connector.addresses.address_of(member);
        self.connector.connect(&member.name, &address, &self.connector.local.hello(id, Purpose::Raft)).await.is_ok()
    }

    /// Keeps the links of `standby` open, and no others that are idle. Forgets the pools that fail `is_peer`.
    pub fn keep_open(&self, standby: &[Standby], is_peer: impl Fn(&Name, Option<ReplicaId>) -> bool) {
        let mut counts = BTreeMap::new();
        for peer in standby {
            for (purpose, count) in peer.counts().into_iter().filter(|(_, count)| *count > 0) {
                self.pool(&peer.member, Some(peer.id), purpose);
                counts.insert((Some(peer.id), purpose), count);
            }
        }
        self.pools.lock().retain(|(name, id, purpose), pool| {
            let _ = pool.send(Command::KeepOpen(counts.get(&(*id, *purpose)).copied().unwrap_or(0)));
            is_peer(name, *id)
        });
    }

    /// Ends the backoff for `server`, which has been heard after a silence or a restart.
    pub fn on_peer_returned(&self, server: &Name) {
        self.tell(server, || Command::PeerReturned);
    }

    /// Tests the idle links to `server` before their next use, because another link to it has failed.
    pub fn on_link_failed(&self, server: &Name) {
        self.tell(server, || Command::TestIdle);
    }

    fn tell(&self, server: &Name, command: impl Fn() -> Command) {
        for (_, pool) in self.pools.lock().iter().filter(|((name, ..), _)| name == server) {
            let _ = pool.send(command());
        }
    }

    fn pool(&self, member: &Member, to: Option<ReplicaId>, purpose: Purpose) -> mpsc::UnboundedSender<Command> {
        let start = || {
            let hello = Hello { to, ..self.connector.local.hello(0, purpose) };
            Pool::spawn(self.connector.clone(), member.clone(), hello)
        };
        self.pools.lock().entry((member.name.clone(), to, purpose)).or_insert_with(start).clone()
    }
}

/// Makes single connection attempts.
struct Connector {
    local: LocalServer,
    network: Arc<dyn Network>,
    addresses: Arc<AddressBook>,
    connect_timeout: Duration,
    /// When a misconfiguration of each server was last logged.
    warned_at: Mutex<BTreeMap<Name, Instant>>,
}

impl Connector {
    async fn connect(&self, server: &Name, address: &str, hello: &Hello) -> Result<PeerLink, LinkError> {
        let started = runtime::now();
        let opened = PeerLink::open(&*self.network, server, address, hello).await;
        if let Err(error) = &opened
            && error.is_misconfiguration()
        {
            let now = runtime::now();
            let mut warned_at = self.warned_at.lock();
            if warned_at.get(server).is_none_or(|at| now >= *at + WARNING_INTERVAL) {
                warned_at.insert(server.clone(), now);
                tracing::warn!(%server, address, %error, "cannot connect to another server");
            }
        }
        // The measurement is capped in case a process was paused: it determines how long replies are awaited.
        let connect_time = runtime::now().saturating_duration_since(started).min(self.connect_timeout);
        opened.map(|link| PeerLink { connect_time, ..link })
    }
}
