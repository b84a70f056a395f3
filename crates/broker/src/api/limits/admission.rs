//! Keeps connections apart until they have authenticated.
//!
//! With authentication on, a new connection takes a slot of a small pool of its own, and moves to the pool of clients
//! or servers only once it has proved who it is. The small pool admits every newcomer by evicting the oldest connection
//! of the address that holds most. So a flood can neither fill the other pools nor lock others out of this one.

use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};

use futures::task::AtomicWaker;
use parking_lot::Mutex;
use restante_proto::ErrorCode;

use crate::api::broker::Broker;
use crate::metrics::limits::Limit;
use crate::pool::PoolPermit;

/// Connections beyond the limit that one user who monitors or administers the cluster may have.
const EXTRA_CONNECTIONS_PER_OPERATOR: u64 = 4;

/// The slot that one connection holds.
pub(crate) struct Admission {
    /// `None` once the connection has closed.
    slot: Mutex<Option<PoolPermit>>,
    pub over_limit: bool,
    is_admitted: AtomicBool,
    waker: AtomicWaker,
}

impl Admission {
    pub fn new(slot: PoolPermit, over_limit: bool, is_admitted: bool) -> Self {
        Self { slot: Mutex::new(Some(slot)), over_limit, is_admitted: is_admitted.into(), waker: AtomicWaker::new() }
    }

    pub fn is_admitted(&self) -> bool {
        self.is_admitted.load(Ordering::Acquire)
    }

    /// Exchanges the slot of an unauthenticated connection for the one that `acquire` returns. Returns whether the
    /// connection is admitted.
    pub fn admit(&self, acquire: impl FnOnce() -> Option<PoolPermit>) -> bool {
        let mut held = self.slot.lock();
        if held.is_some()
            && !self.is_admitted()
            && let Some(slot) = acquire()
        {
            *held = Some(slot);
            self.is_admitted.store(true, Ordering::Release);
            self.waker.wake();
        }
        self.is_admitted()
    }

    /// Protects the connection from eviction.
    pub fn pin(&self) {
        self.slot.lock().iter().for_each(PoolPermit::pin);
    }

    /// Frees the slot, although handles to the broker may outlive the connection.
    pub fn release(&self) {
        self.slot.lock().take();
    }
}

impl Broker {
    /// Counts this handle's connection, and what it takes from now on, for the `client` (`host:port`) that a trusted proxy has
    /// named. Otherwise all clients of a proxy would share one address's part of each pool.
    pub fn set_proxied_client(&self, client: &str) {
        self.holder().set_client(client);
        self.2.iter().for_each(|admission| admission.slot.lock().iter().for_each(PoolPermit::follow_address));
    }

    /// Whether this handle's connection still has to authenticate. Never true with authentication off.
    pub fn is_unauthenticated(&self) -> bool {
        self.2.as_ref().is_some_and(|admission| !admission.is_admitted())
    }

    /// Polls for this handle's connection to authenticate. Only the task that polled last is woken.
    pub fn poll_authenticated(&self, cx: &Context<'_>) -> Poll<()> {
        self.2.iter().for_each(|admission| admission.waker.register(cx.waker()));
        if self.is_unauthenticated() { Poll::Pending } else { Poll::Ready(()) }
    }

    /// Gives this handle's connection a client's slot, after it has presented valid credentials.
    /// If there is none, a user who `is_operator` gets one of those that are reserved for monitoring.
    pub(crate) fn mark_authenticated(&self, is_operator: bool) -> Result<(), ErrorCode> {
        let holder = self.holder();
        let extra = &self.0.extra_slots;
        let reserved = || {
            let has_share = extra.used_by(holder.account()?) < EXTRA_CONNECTIONS_PER_OPERATOR;
            (is_operator && has_share && self.accepts_monitoring()).then(|| extra.try_acquire_slot(holder))?
        };
        let waiting = self.2.as_ref().filter(|admission| !admission.is_admitted());
        if waiting.is_none_or(|admission| {
            admission.admit(|| self.0.connection_slots.try_acquire_slot(holder).or_else(reserved))
        }) {
            return Ok(());
        }
        self.hit(Limit::Connections);
        Err(ErrorCode::TooManyConnections { limit: self.max_connections() as u64 })
    }
}
