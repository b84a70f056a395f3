//! The connection on whose behalf a pool is used.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};

use futures::task::AtomicWaker;
use parking_lot::Mutex;
use restante_proto::NamespaceId;

use super::shares::Account;

/// Connections whose units are added up. The account is `None` without authentication.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Group {
    Namespace(Option<NamespaceId>),
    User(Option<Account>),
    Address(Option<Account>, Arc<str>),
}

/// What decides the groups of one connection.
pub(super) struct Groups {
    pub account: Option<Account>,
    pub address: Arc<str>,
}

impl Groups {
    /// The groups, from the widest to the narrowest.
    pub fn all(&self) -> [Group; 3] {
        let account = self.account;
        let address = self.address.clone();
        [Group::Namespace(account.map(|it| it.namespace)), Group::User(account), Group::Address(account, address)]
    }
}

impl Group {
    /// The index in `groups` of the group that this one competes with: a different one within the same wider group.
    pub fn rival_in(&self, groups: &[Group; 3]) -> Option<usize> {
        let (level, is_sibling) = match self {
            Self::Namespace(_) => (0, true),
            Self::User(account) => (1, groups[0] == Self::Namespace(account.map(|it| it.namespace))),
            Self::Address(account, _) => (2, groups[1] == Self::User(*account)),
        };
        (is_sibling && groups[level] != *self).then_some(level)
    }
}

/// Identifies one connection to the pools, which may evict it. Clones refer to the same connection.
#[derive(Debug, Clone, Default)]
pub struct Holder(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    peer: Box<str>,
    address: Mutex<Arc<str>>,
    account: Mutex<Option<Account>>,
    is_evicted: AtomicBool,
    waker: AtomicWaker,
}

fn host_of(peer: &str) -> &str {
    peer.rsplit_once(':').map_or(peer, |(host, _)| host)
}

impl Holder {
    /// Creates the holder for a connection from `peer` (`host:port`). Connections from one host share an address.
    pub(crate) fn new(peer: &str) -> Self {
        Self(Arc::new(Shared { peer: peer.into(), address: Mutex::new(host_of(peer).into()), ..Shared::default() }))
    }

    /// Charges later permits to the address of `client` (`host:port`), for whom a proxy has made the connection or a request.
    pub(crate) fn set_client(&self, client: &str) {
        *self.0.address.lock() = host_of(client).into();
    }

    /// Charges later permits to `account`. Behind a proxy, each HTTP request may come from another user.
    pub(crate) fn set_account(&self, account: Account) {
        *self.0.account.lock() = Some(account);
    }

    /// The user who authenticated last on this connection.
    pub(crate) fn account(&self) -> Option<Account> {
        *self.0.account.lock()
    }

    pub(super) fn peer(&self) -> &str {
        &self.0.peer
    }

    pub(super) fn groups(&self) -> Groups {
        Groups { account: self.account(), address: self.0.address.lock().clone() }
    }

    /// Makes the connection close.
    pub fn evict(&self) {
        self.0.is_evicted.store(true, Ordering::Release);
        self.0.waker.wake();
    }

    /// Whether a pool needs this connection's permits for other clients. The connection must then close.
    pub fn is_evicted(&self) -> bool {
        self.0.is_evicted.load(Ordering::Acquire)
    }

    /// Polls for eviction. Only the task that polled last is woken.
    pub fn poll_evicted(&self, cx: &Context<'_>) -> Poll<()> {
        self.0.waker.register(cx.waker());
        if self.is_evicted() { Poll::Ready(()) } else { Poll::Pending }
    }
}
