//! Pools of memory or slots that all connections of a server share.
//!
//! An uncontended [`FairPool`] behaves like a semaphore. When it runs out, it protects the clients that hold little. It
//! compares namespaces first, then the users of a namespace, and then the addresses of a user.
//!
//! - **Order.** Waiters from the group that holds least are served first. Within a group, small requests overtake
//!   large ones, but only for as many units as the large one asks for.
//! - **Shrinking.** A caller that can make do with less asks for at most [`FairPool::share`].
//! - **Slow transfers.** Permits that have waited for their client for [`SLOW_TRANSFER`] may keep half of the pool.
//!   Beyond that their connections are evicted as far as the waiters need. The newest go first, so that the oldest
//!   finish even if the evicted clients keep coming back.
//! - **Slots** are held indefinitely, so no request waits for one. See [`FairPool::try_acquire_slot`].

mod holder;
mod shares;
#[cfg(test)]
mod tests;
mod turns;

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
use self::holder::{Group, Groups};
use self::shares::subtract;
pub(crate) use self::shares::{Account, Shares};
pub(crate) use self::turns::{Turn, Turns};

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
    /// Units held by each group that holds any.
    groups: BTreeMap<Group, u64>,
    /// When a waiter last looked for slow transfers.
    checked: Option<Instant>,
}

struct Held {
    holder: Holder,
    groups: Groups,
    units: usize,
    /// Since when the permit has been waiting for its client. `None` while the server is responsible for the delay.
    since: Option<Instant>,
}

struct Waiter {
    holder: Holder,
    groups: Groups,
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
        (state.waiters.is_empty() && units <= state.free())
            .then(|| self.take(&mut state, holder, holder.groups(), units))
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
            let id = state.new_id();
            let units = state.clamp(units);
            let waiter = Waiter {
                holder: holder.clone(),
                groups: holder.groups(),
                units,
                rank: state.granted + units as u64,
                wake,
            };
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

    /// Takes one unit without waiting. If none is free, it evicts the newest holder of the group that holds most,
    /// provided that this is at least twice what the caller's group would hold. The factor keeps similar groups from
    /// evicting each other in turn.
    pub fn try_acquire_slot(&self, holder: &Holder) -> Option<PoolPermit> {
        self.take_slot(&mut self.0.lock(), holder, holder.groups(), |_| {})
    }

    /// Takes one unit if one is free. Unlike [`Self::try_acquire_slot`], it never closes another connection to make room.
    pub fn try_acquire_free_slot(&self, holder: &Holder) -> Option<PoolPermit> {
        let mut state = self.0.lock();
        (state.free() > 0).then(|| self.take(&mut state, holder, holder.groups(), 1))
    }

    /// Like [`Self::try_acquire_slot`], for a quota whose `capacity` can change and that ignores addresses.
    pub fn try_acquire_user_slot(&self, holder: &Holder, account: Account, capacity: usize) -> Option<PoolPermit> {
        let mut state = self.0.lock();
        state.capacity = capacity;
        self.take_slot(&mut state, holder, Groups { account: Some(account), address: Arc::default() }, |victim| {
            runtime::observe(|| runtime::Event::Evicted { remote: victim.peer().into(), by: holder.peer().into() });
        })
    }

    fn take_slot(
        &self,
        state: &mut State,
        holder: &Holder,
        groups: Groups,
        report: impl FnOnce(&Holder),
    ) -> Option<PoolPermit> {
        if state.free() == 0 {
            state.slot_victim(&groups).inspect(|victim| report(victim))?.evict();
        }
        Some(self.take(state, holder, groups, 1))
    }

    /// The number of units that `account` holds.
    pub fn used_by(&self, account: Account) -> u64 {
        self.0.lock().groups.get(&Group::User(Some(account))).copied().unwrap_or(0)
    }

    /// Takes one unit of a pool whose slots are needed only briefly. If none is free, it evicts the oldest holder of the
    /// address that holds most. Fails only while too many evicted connections are still closing.
    pub fn displace_oldest(&self, holder: &Holder) -> Option<PoolPermit> {
        let mut state = self.0.lock();
        if state.free() == 0 {
            if state.used - state.capacity >= SLOTS_CLOSING_MAX {
                return None;
            }
            let addresses = state.groups.iter().filter(|(group, _)| matches!(group, Group::Address(..)));
            let most = addresses.map(|(_, units)| units).max();
            let staying = || state.held.values().filter(|held| !held.holder.is_evicted());
            staying()
                .find(|held| state.groups.get(&held.groups.all()[2]) == most)
                .or_else(|| staying().next())?
                .holder
                .evict();
        }
        Some(self.take(&mut state, holder, holder.groups(), 1))
    }

    fn take(&self, state: &mut State, holder: &Holder, groups: Groups, units: usize) -> PoolPermit {
        let id = state.new_id();
        state.hold(id, Held { holder: holder.clone(), groups, units, since: Some(runtime::now()) });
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

    /// The connection that would give up its slot in a full pool to a newcomer in `groups`.
    fn slot_victim(&self, groups: &Groups) -> Option<&Holder> {
        let own = self.held_by(groups);
        let groups = groups.all();
        let is_unfair =
            |group: &Group, units: u64| group.rival_in(&groups).is_some_and(|level| units >= 2 * (own[level] + 1));
        if !self.groups.iter().any(|(group, units)| is_unfair(group, *units))
            || self.held.values().filter(|held| held.holder.is_evicted()).count() >= SLOTS_CLOSING_MAX
        {
            return None;
        }
        let candidates = self.held.values().filter(|held| held.since.is_some() && !held.holder.is_evicted());
        let candidates = candidates.map(|held| (held, self.held_by(&held.groups)));
        let unfair = candidates
            .filter(|(held, units)| held.groups.all().iter().zip(units).any(|(group, units)| is_unfair(group, *units)));
        // Of equal elements `max_by_key` returns the last, which is the newest.
        unfair.max_by_key(|(_, units)| *units).map(|(held, _)| &held.holder)
    }

    fn new_id(&mut self) -> u64 {
        self.next_id += 1;
        self.next_id
    }

    /// The units that each of `groups` holds.
    fn held_by(&self, groups: &Groups) -> [u64; 3] {
        groups.all().map(|group| self.groups.get(&group).copied().unwrap_or(0))
    }

    fn hold(&mut self, id: u64, held: Held) {
        self.used += held.units;
        self.granted += held.units as u64;
        for group in held.groups.all() {
            *self.groups.entry(group).or_default() += held.units as u64;
        }
        self.held.insert(id, held);
    }

    /// Reduces a permit to at most `units`.
    fn shrink(&mut self, id: u64, units: usize) {
        let Some(held) = self.held.get_mut(&id) else { return };
        let freed = held.units.saturating_sub(units);
        held.units -= freed;
        self.used -= freed;
        held.groups.all().iter().for_each(|group| subtract(&mut self.groups, group, freed as u64));
    }

    fn serve_waiters(&mut self) {
        loop {
            let next = self.waiters.iter().min_by_key(|(_, waiter)| (self.held_by(&waiter.groups), waiter.rank));
            let Some(id) = next.filter(|(_, waiter)| waiter.units <= self.free()).map(|(id, _)| *id) else { return };
            let Some(Waiter { holder, groups, units, wake, .. }) = self.waiters.remove(&id) else { return };
            // `checked` is recent while there are waiters. Using it keeps the clock out of `Drop`.
            self.hold(id, Held { holder, groups, units, since: self.checked });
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
        slow.sort_by_key(|held| (Reverse(self.held_by(&held.groups)), Reverse(held.since)));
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

    /// Charges the permit to the present address of its holder.
    pub(crate) fn follow_address(&self) {
        let mut state = self.pool.0.lock();
        let State { held, groups, .. } = &mut *state;
        let Some(held) = held.get_mut(&self.id).filter(|held| held.units > 0) else { return };
        held.groups.all().iter().for_each(|group| subtract(groups, group, held.units as u64));
        held.groups.address = held.holder.groups().address;
        held.groups.all().into_iter().for_each(|group| *groups.entry(group).or_default() += held.units as u64);
    }

    /// Protects the connection from eviction on account of this permit, because the server decides how long it is held.
    pub fn pin(&self) {
        self.set_since(None);
    }

    /// Like [`Self::unpin`], but a wait that has begun goes on, so that a trickle of input cannot keep the permit.
    pub(crate) fn keep_waiting(&self) {
        if let Some(held) = self.pool.0.lock().held.get_mut(&self.id) {
            held.since.get_or_insert_with(runtime::now);
        }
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
