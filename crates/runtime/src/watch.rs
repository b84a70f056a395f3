//! A deterministic watch channel.
//!
//! `tokio::sync::watch` wakes receivers in an order chosen by tokio's own RNG, so a simulation that used it would not
//! be reproducible. This channel wakes them in the order in which they started waiting.

use std::collections::VecDeque;
use std::fmt;
use std::future::poll_fn;
use std::ops::Deref;
use std::sync::Arc;
use std::task::{Poll, Waker};

use parking_lot::{Mutex, RwLock, RwLockReadGuard};

/// Creates a channel that holds the latest value sent, starting with `value`.
pub fn watch<T>(value: T) -> (WatchSender<T>, WatchReceiver<T>) {
    let signal = Signal { version: 0, senders: 1, receivers: 1, next_ticket: 0, waiters: VecDeque::new() };
    let channel = Arc::new(Channel { value: RwLock::new(value), signal: Mutex::new(signal) });
    (WatchSender(Arc::clone(&channel)), WatchReceiver { channel, seen: 0 })
}

/// Lock order: `value`, then `signal`.
struct Channel<T> {
    value: RwLock<T>,
    signal: Mutex<Signal>,
}

struct Signal {
    /// Incremented while the value's write lock is held.
    version: u64,
    senders: usize,
    receivers: usize,
    next_ticket: u64,
    /// Pending `changed` calls, by ascending ticket. Raft waits several times for each entry, and a `BTreeMap` made that slow.
    waiters: VecDeque<(u64, Waker)>,
}

impl Signal {
    fn position_of(&self, ticket: u64) -> Option<usize> {
        self.waiters.binary_search_by_key(&ticket, |(ticket, _)| *ticket).ok()
    }
}

/// The other half of a [`watch`] channel has been dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the watch channel is closed")]
pub struct WatchClosed;

/// A read lock on a [`watch`] channel's value. It blocks senders, so release it promptly.
#[derive(Debug)]
pub struct WatchRef<'a, T>(RwLockReadGuard<'a, T>);

impl<T> Deref for WatchRef<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

/// The sending half of a [`watch`] channel.
pub struct WatchSender<T>(Arc<Channel<T>>);

impl<T> WatchSender<T> {
    /// Replaces the value and wakes all receivers.
    ///
    /// # Errors
    /// [`WatchClosed`] if there is no receiver. The value is then unchanged.
    pub fn send(&self, value: T) -> Result<(), WatchClosed> {
        if self.is_closed() {
            return Err(WatchClosed);
        }
        self.send_if_modified(|current| {
            *current = value;
            true
        });
        Ok(())
    }

    /// Whether all receivers have been dropped.
    pub fn is_closed(&self) -> bool {
        self.0.signal.lock().receivers == 0
    }

    /// Runs `modify` on the value, wakes all receivers if it returns `true`, and returns its result.
    pub fn send_if_modified(&self, modify: impl FnOnce(&mut T) -> bool) -> bool {
        let waiters = {
            let mut value = self.0.value.write();
            if !modify(&mut value) {
                return false;
            }
            let mut signal = self.0.signal.lock();
            signal.version += 1;
            std::mem::take(&mut signal.waiters)
        };
        waiters.into_iter().for_each(|(_, waker)| waker.wake());
        true
    }

    /// Borrows the current value.
    pub fn borrow_watched(&self) -> WatchRef<'_, T> {
        WatchRef(self.0.value.read())
    }

    /// Creates a receiver that has seen the current value.
    pub fn subscribe(&self) -> WatchReceiver<T> {
        let mut signal = self.0.signal.lock();
        signal.receivers += 1;
        WatchReceiver { channel: Arc::clone(&self.0), seen: signal.version }
    }
}

impl<T> Clone for WatchSender<T> {
    fn clone(&self) -> Self {
        self.0.signal.lock().senders += 1;
        Self(Arc::clone(&self.0))
    }
}

impl<T> Drop for WatchSender<T> {
    fn drop(&mut self) {
        let mut signal = self.0.signal.lock();
        signal.senders -= 1;
        if signal.senders == 0 {
            let waiters = std::mem::take(&mut signal.waiters);
            drop(signal);
            waiters.into_iter().for_each(|(_, waker)| waker.wake());
        }
    }
}

impl<T> fmt::Debug for WatchSender<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WatchSender").finish_non_exhaustive()
    }
}

/// The receiving half of a [`watch`] channel.
pub struct WatchReceiver<T> {
    channel: Arc<Channel<T>>,
    seen: u64,
}

impl<T> WatchReceiver<T> {
    /// Waits for a value that this receiver has not seen, and marks it as seen. Cancel safe.
    ///
    /// # Errors
    /// [`WatchClosed`] if all senders are gone and the last value has been seen.
    pub async fn changed(&mut self) -> Result<(), WatchClosed> {
        let Self { channel, seen } = self;
        let mut waiter = Waiter { signal: &channel.signal, ticket: None };
        poll_fn(|context| {
            let mut signal = channel.signal.lock();
            if signal.version != *seen {
                *seen = signal.version;
                // The sender has removed all waiters.
                waiter.ticket = None;
                return Poll::Ready(Ok(()));
            }
            if signal.senders == 0 {
                return Poll::Ready(Err(WatchClosed));
            }
            if let Some(position) = waiter.ticket.and_then(|ticket| signal.position_of(ticket)) {
                signal.waiters[position].1.clone_from(context.waker());
            } else {
                signal.next_ticket += 1;
                let ticket = *waiter.ticket.insert(signal.next_ticket);
                signal.waiters.push_back((ticket, context.waker().clone()));
            }
            Poll::Pending
        })
        .await
    }

    /// Borrows the current value without marking it as seen.
    pub fn borrow_watched(&self) -> WatchRef<'_, T> {
        WatchRef(self.channel.value.read())
    }

    /// Borrows the current value and marks it as seen.
    pub fn borrow_and_update(&mut self) -> WatchRef<'_, T> {
        let value = self.channel.value.read();
        self.seen = self.channel.signal.lock().version;
        WatchRef(value)
    }
}

impl<T> Clone for WatchReceiver<T> {
    fn clone(&self) -> Self {
        self.channel.signal.lock().receivers += 1;
        Self { channel: Arc::clone(&self.channel), seen: self.seen }
    }
}

impl<T> Drop for WatchReceiver<T> {
    fn drop(&mut self) {
        self.channel.signal.lock().receivers -= 1;
    }
}

impl<T> fmt::Debug for WatchReceiver<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WatchReceiver").finish_non_exhaustive()
    }
}

/// Unregisters the waker of a cancelled `changed` call, so that a `select!` loop does not accumulate wakers.
struct Waiter<'a> {
    signal: &'a Mutex<Signal>,
    ticket: Option<u64>,
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        // Dropping a waker can drop a task, so it must happen after the lock is released.
        let waker = self.ticket.and_then(|ticket| {
            let mut signal = self.signal.lock();
            signal.position_of(ticket).and_then(|position| signal.waiters.remove(position))
        });
        drop(waker);
    }
}

#[cfg(test)]
mod tests {
    use std::task::{Context, Wake};

    use futures::FutureExt as _;

    use super::*;

    struct Recorder(usize, Arc<Mutex<Vec<usize>>>);

    impl Wake for Recorder {
        fn wake(self: Arc<Self>) {
            self.1.lock().push(self.0);
        }
    }

    #[test]
    fn waiters_are_woken_in_order_and_cancelled_ones_are_removed() {
        let (sender, receiver) = watch(0);
        let woken = Arc::new(Mutex::new(Vec::new()));
        let mut receivers = [(); 3].map(|()| receiver.clone());
        let mut waiting: Vec<_> = receivers.iter_mut().map(|receiver| Box::pin(receiver.changed())).collect();
        for index in [1, 2, 0] {
            let waker = Waker::from(Arc::new(Recorder(index, Arc::clone(&woken))));
            assert!(waiting[index].as_mut().poll(&mut Context::from_waker(&waker)).is_pending());
        }
        drop(waiting.pop());
        assert_eq!(sender.send(1), Ok(()));
        assert_eq!(*woken.lock(), [1, 0]);
    }

    #[test]
    fn last_value_is_reported_before_close() {
        let (sender, mut receiver) = watch(0);
        assert_eq!(sender.send(1), Ok(()));
        assert_eq!(*receiver.borrow_and_update(), 1);
        assert_eq!(receiver.changed().now_or_never(), None);
        assert_eq!(sender.send(2), Ok(()));
        drop(sender);
        assert_eq!(receiver.changed().now_or_never(), Some(Ok(())));
        assert_eq!(receiver.changed().now_or_never(), Some(Err(WatchClosed)));
        assert_eq!(*receiver.borrow_watched(), 2);
    }
}
