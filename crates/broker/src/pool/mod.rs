//! Pools of memory or slots that all connections of a server share.
//!
//! An uncontended [`FairPool`] behaves like a semaphore. When it runs out, it protects the clients that hold little:
//!
//! - **Order.** Waiters from the address that holds least are served first. Within an address, small requests overtake
//!   large ones, but only for as many units as the large one asks for.
//! - **Shrinking.** A caller that can make do with less asks for at most [`FairPool::share`].
//! - **Slow transfers.** Permits that have waited for their client for [`SLOW_TRANSFER`] may keep half of the pool.
//!   Beyond that their connections are evicted as far as the waiters need. The newest go first, so that the oldest
//!   finish even if the evicted clients keep coming back.
//! - **Slots** are held indefinitely, so no request waits for one. See [`FairPool::try_acquire_slot`].

mod holder;
#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use restante_proto::limits::SLOW_TRANSFER;
use restante_runtime as runtime;
use restante_runtime::{Instant, Probe};
use tokio::sync::oneshot;

pub use self::holder::Holder;

/// How often waiters look for slow transfers.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// A share is this fraction of the free units. With `n` busy holders it settles at `capacity / (n + SHARE_DIVISOR)`.
const SHARE_DIVISOR: usize = 32;
/// Slots in use beyond the capacity, while the evicted connections that they replace are closing.
const SLOTS_CLOSING_MAX: usize = 16;

/// A pool of units, either bytes or slots. Clones refer to the same pool.
#[derive(Clone)]
pub(crate) struct FairPool(Arc<Mutex<State>>);

/// Units of a shared pool, which are returned on drop.
///
/// A new permit counts as waiting for its client, and so can get its connection evicted.
pub struct PoolPermit {
    pool: FairPool,
    id: u64,
}

#[derive(Default)]
struct State {
    capacity: usize,
    used: usize,
    /// Units granted since the pool was created.
    granted: u64,
    next_id: u64,
    held: BTreeMap<u64, Held>,
    waiters: BTreeMap<u64, Waiter>,
    /// Units held by each address that holds any.
    addresses: BTreeMap<Arc<str>, usize>,
    /// When a waiter last looked for slow transfers.
    checked: Option<Instant>,
}

struct Held {
    holder: Holder,
    units: usize,
    /// Since when the permit has been waiting for its client. `None` while the server is responsible for the delay.
    since: Option<Instant>,
}

struct Waiter {
    holder: Holder,
    units: usize,
    /// `State::granted` at arrival, plus `units`.
    rank: u64,
    wake: oneshot::Sender<()>,
}

impl FairPool {
    pub fn new(capacity: usize) -> Self {
        Self(Arc::new(Mutex::new(State { capacity, ..State::default() })))
    }

    /// The number of units held.
    pub fn used(&self) -> usize {
        self.0.lock().used
    }

    /// The most that a caller with a choice should take now. It leaves most free units to those who come later.
    pub fn share(&self) -> usize {
        let state = self.0.lock();
        if state.waiters.is_empty() { state.free() / SHARE_DIVISOR } else { 0 }
    }

    /// Takes `units` if that needs no waiting.
    pub fn try_acquire(&self, holder: &Holder, units: usize) -> Option<PoolPermit> {
        let mut state = self.0.lock();
        let units = state.clamp(units);
        (state.waiters.is_empty() && units <= state.free()).then(|| self.take(&mut state, holder, units))
    }

    /// Takes `units`, waiting and evicting slow transfers as necessary. Cancel safe. A future that is no longer polled
    /// still gets its units in turn, so it does not block the waiters behind it.
    pub async fn acquire(&self, holder: &Holder, units: usize) -> PoolPermit {
        if let Some(permit) = self.try_acquire(holder, units) {
            return permit;
        }
        let (wake, mut granted) = oneshot::channel();
        let permit = {
            let mut state = self.0.lock();
            let (id, units) = (state.new_id(), state.clamp(units));
            let waiter = Waiter { holder: holder.clone(), units, rank: state.granted + units as u64, wake };
            state.waiters.insert(id, waiter);
            state.evict_slow_transfers(runtime::now());
            state.serve_waiters();
            PoolPermit { pool: self.clone(), id }
        };
        while runtime::timeout(CHECK_INTERVAL, &mut granted).await.is_err() {
            self.0.lock().evict_slow_transfers(runtime::now());
        }
        permit
    }

    /// Takes one unit without waiting. If none is free, it evicts the newest holder of the address that holds most,
    /// provided that this is at least twice what the caller's address would hold. The factor keeps similar addresses
    /// from evicting each other in turn.
    pub fn try_acquire_slot(&self, holder: &Holder) -> Option<PoolPermit> {
        let mut state = self.0.lock();
        if state.free() == 0 {
            state.slot_victim(holder)?.evict();
        }
        Some(self.take(&mut state, holder, 1))
    }

    /// Whether [`Self::try_acquire_slot`] would succeed now.
    pub fn has_slot_for(&self, holder: &Holder) -> bool {
        let state = self.0.lock();
        state.free() > 0 || state.slot_victim(holder).is_some()
    }

    /// Takes one unit of a pool whose slots are needed only briefly. If none is free, it evicts the oldest holder of the
    /// address that holds most. Fails only while too many evicted connections are still closing.
    pub fn displace_oldest(&self, holder: &Holder) -> Option<PoolPermit> {
        let mut state = self.0.lock();
        if state.free() == 0 {
            if state.used - state.capacity >= SLOTS_CLOSING_MAX {
                return None;
            }
            let most = state.addresses.values().copied().max()?;
            let staying = || state.held.values().map(|held| &held.holder).filter(|holder| !holder.is_evicted());
            staying().find(|holder| state.held_by(holder) == most).or_else(|| staying().next())?.evict();
        }
        Some(self.take(&mut state, holder, 1))
    }

    fn take(&self, state: &mut State, holder: &Holder, units: usize) -> PoolPermit {
        let id = state.new_id();
        state.hold(id, Held { holder: holder.clone(), units, since: Some(runtime::now()) });
        PoolPermit { pool: self.clone(), id }
    }
}

impl State {
    fn free(&self) -> usize {
        self.capacity.saturating_sub(self.used)
    }

    /// Caps a request at the half of the pool that slow transfers cannot keep, so that it is always served. With the
    /// default sizes every request is far smaller.
    fn clamp(&self, units: usize) -> usize {
        units.min(self.capacity / 2)
    }

    /// The connection that would give up its slot in a full pool to `holder`.
    fn slot_victim(&self, holder: &Holder) -> Option<&Holder> {
        let threshold = 2 * (self.held_by(holder) + 1);
        let is_unfair = self.addresses.values().any(|held| *held >= threshold);
        if !is_unfair || self.used - self.capacity >= SLOTS_CLOSING_MAX {
            return None;
        }
        let candidates = self.held.values().filter(|held| held.since.is_some() && !held.holder.is_evicted());
        // Of equal elements `max_by_key` returns the last, which is the newest.
        let victim = candidates.map(|held| &held.holder).max_by_key(|holder| self.held_by(holder));
        victim.filter(|victim| self.held_by(victim) >= threshold)
    }

    fn new_id(&mut self) -> u64 {
        self.next_id += 1;
        self.next_id
    }

    /// The units held by all connections from the address of `holder`.
    fn held_by(&self, holder: &Holder) -> usize {
        self.addresses.get(holder.address()).copied().unwrap_or(0)
    }

    fn hold(&mut self, id: u64, held: Held) {
        self.used += held.units;
        self.granted += held.units as u64;
        *self.addresses.entry(held.holder.address().clone()).or_default() += held.units;
        self.held.insert(id, held);
    }

    /// Reduces a permit to at most `units`.
    fn shrink(&mut self, id: u64, units: usize) {
        let Some(held) = self.held.get_mut(&id) else { return };
        let freed = held.units.saturating_sub(units);
        held.units -= freed;
        self.used -= freed;
        if let Some(total) = self.addresses.get_mut(held.holder.address()) {
            *total -= freed;
            if *total == 0 {
                self.addresses.remove(held.holder.address());
            }
        }
    }

    fn serve_waiters(&mut self) {
        loop {
            let next = self.waiters.iter().min_by_key(|(_, waiter)| (self.held_by(&waiter.holder), waiter.rank));
            let Some(id) = next.filter(|(_, waiter)| waiter.units <= self.free()).map(|(id, _)| *id) else { return };
            let Some(Waiter { holder, units, wake, .. }) = self.waiters.remove(&id) else { return };
            // `checked` is recent while there are waiters. Using it keeps the clock out of `Drop`.
            self.hold(id, Held { holder, units, since: self.checked });
            // A waiter that is being cancelled returns the units when its permit drops.
            let _ = wake.send(());
        }
    }

    fn evict_slow_transfers(&mut self, now: Instant) {
        if self.checked.is_some_and(|checked| now < checked + CHECK_INTERVAL / 2) {
            return;
        }
        self.checked = Some(now);
        let staying = || self.held.values().filter(|held| !held.holder.is_evicted());
        let wanted: usize = self.waiters.values().map(|waiter| waiter.units).sum();
        let missing = (staying().map(|held| held.units).sum::<usize>() + wanted).saturating_sub(self.capacity);
        let mut slow: Vec<&Held> =
            staying().filter(|held| held.since.is_some_and(|since| now >= since + SLOW_TRANSFER)).collect();
        let excess = slow.iter().map(|held| held.units).sum::<usize>().saturating_sub(self.capacity / 2);
        slow.sort_by_key(|held| (Reverse(self.held_by(&held.holder)), Reverse(held.since)));
        let mut remaining = missing.min(excess);
        for held in slow {
            if remaining == 0 {
                return;
            }
            runtime::probe(Probe::SlowTransferEvicted);
            held.holder.evict();
            remaining = remaining.saturating_sub(held.units);
        }
    }
}

impl PoolPermit {
    /// The number of units held.
    pub fn units(&self) -> usize {
        self.pool.0.lock().held.get(&self.id).map_or(0, |held| held.units)
    }

    /// Returns all but `units` to the pool.
    pub fn shrink_to(&self, units: usize) {
        let mut state = self.pool.0.lock();
        state.shrink(self.id, units);
        state.serve_waiters();
    }

    /// Protects the connection from eviction on account of this permit, because the server decides how long it is held.
    pub fn pin(&self) {
        self.set_since(None);
    }

    /// Undoes [`Self::pin`]: from now on the permit waits for its client.
    pub fn unpin(&self) {
        self.set_since(Some(runtime::now()));
    }

    fn set_since(&self, since: Option<Instant>) {
        if let Some(held) = self.pool.0.lock().held.get_mut(&self.id) {
            held.since = since;
        }
    }
}

impl Drop for PoolPermit {
    fn drop(&mut self) {
        let mut state = self.pool.0.lock();
        state.shrink(self.id, 0);
        state.held.remove(&self.id);
        state.waiters.remove(&self.id);
        state.serve_waiters();
    }
}

impl fmt::Debug for PoolPermit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PoolPermit").field("units", &self.units()).finish()
    }
}
