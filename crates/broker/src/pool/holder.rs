//! The connection on whose behalf a pool is used.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};

use futures::task::AtomicWaker;

/// Identifies one connection to the pools, which may evict it. Clones refer to the same connection.
#[derive(Debug, Clone, Default)]
pub struct Holder(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    address: Arc<str>,
    is_evicted: AtomicBool,
    waker: AtomicWaker,
}

impl Holder {
    /// Creates the holder for a connection from `peer` (`host:port`). Connections from one host share an address.
    pub(crate) fn new(peer: &str) -> Self {
        let address = peer.rsplit_once(':').map_or(peer, |(host, _)| host);
        Self(Arc::new(Shared { address: address.into(), ..Shared::default() }))
    }

    pub(super) fn address(&self) -> &Arc<str> {
        &self.0.address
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
