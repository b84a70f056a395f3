//! Waiting for capacity to send.

use std::task::{Context, Poll, Waker};

use super::shared::{LazyNow, Shared, State};
use super::waitlist::{Ahead, Waiter};
use crate::error::Error;
use crate::session::SendAttempt;

/// One send's entry in the waitlist. FIFO order stops a busy sender from starving the others. Dropping the entry
/// removes it from the queue.
pub(crate) struct SendWaiter<'a> {
    shared: &'a Shared,
    ticket: Option<u64>,
    /// This send has already yielded once to woken waiters ahead of it.
    yielded: bool,
}

impl<'a> SendWaiter<'a> {
    pub fn new(shared: &'a Shared) -> Self {
        Self { shared, ticket: None, yielded: false }
    }

    /// Runs `send` once it is this waiter's turn, and stays pending while there is no capacity.
    pub fn poll_send<R>(
        &mut self,
        producer: usize,
        context: &Context<'_>,
        send: impl FnOnce(&mut State, LazyNow<'_>) -> Result<R, SendAttempt>,
    ) -> Poll<Result<R, Error>> {
        let shared = self.shared;
        let polled = shared.with_lazy_time(|state, now| {
            state.notify_driver();
            let shared_limit = match state.waitlist.ahead(producer, self.ticket.unwrap_or(u64::MAX)) {
                // Yield to woken waiters only once: their task may be busy, or even blocked on this very send.
                Some(Ahead { shared_limit, woken }) if !(woken && self.yielded) => {
                    self.yielded = woken;
                    shared_limit
                }
                _ => match send(state, now) {
                    Ok(sent) => return Poll::Ready(Ok(sent)),
                    Err(SendAttempt::Failed(error)) => return Poll::Ready(Err(error)),
                    Err(reason) => {
                        self.yielded = false;
                        matches!(reason, SendAttempt::BufferFull)
                    }
                },
            };
            let waiting = Waiter { producer, woken: self.yielded, waker: context.waker().clone() };
            self.ticket = Some(state.waitlist.enqueue(self.ticket, shared_limit, waiting));
            Poll::Pending
        });
        if polled.is_pending() && self.yielded {
            context.waker().wake_by_ref();
        }
        polled
    }
}

impl Drop for SendWaiter<'_> {
    fn drop(&mut self) {
        let Some(ticket) = self.ticket else { return };
        let (left, next) = self.shared.with_waitlist(|room| room.leave(ticket));
        // Drop the waker outside the lock: it may own a task whose destructor takes the same lock.
        drop(left);
        next.into_iter().for_each(Waker::wake);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::task::Wake;

    use super::*;
    use crate::session::ClientSession;
    use crate::settings::ClientSettings;

    /// A waker that counts its wakeups.
    struct Woken(AtomicUsize);

    impl Wake for Woken {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    #[test]
    fn waiters_are_served_fifo_and_cancelled_ones_are_removed() {
        let session = ClientSession::new(ClientSettings::new(["a:1"]), [0; 32]);
        let shared = Shared::new(session, restante_runtime::now);
        let woken = Arc::new(Woken(AtomicUsize::new(0)));
        let waker = Waker::from(woken.clone());
        let context = Context::from_waker(&waker);
        let try_send = |waiter: &mut SendWaiter<'_>, producer, outcome: Result<(), SendAttempt>| {
            waiter.poll_send(producer, &context, |_, _| outcome).is_ready()
        };
        let [mut first, mut second, mut third, mut other] = [0; 4].map(|_| SendWaiter::new(&shared));
        assert!(!try_send(&mut first, 1, Err(SendAttempt::InFlightLimit)));
        assert!(!try_send(&mut second, 1, Ok(())), "an earlier waiter goes first");
        assert!(try_send(&mut other, 2, Ok(())), "other producers are not blocked");
        assert!(!try_send(&mut third, 3, Err(SendAttempt::BufferFull)));
        assert!(!try_send(&mut other, 2, Ok(())), "the byte limit is shared");
        assert!(try_send(&mut first, 1, Ok(())));
        assert_eq!(woken.0.load(Ordering::Relaxed), 0);
        drop(first);
        assert_eq!(woken.0.load(Ordering::Relaxed), 2, "wakes the next waiter of each queue");
        assert!(try_send(&mut second, 1, Ok(())));
        // `third` was woken but is not polled, so `other` yields once and then proceeds.
        assert!(!try_send(&mut other, 2, Ok(())));
        assert!(try_send(&mut other, 2, Ok(())));
        drop((second, third, other));
        assert!(shared.with(|state, _| state.waitlist.is_empty()));
    }
}
