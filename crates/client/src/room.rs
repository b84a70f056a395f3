//! Who waits for room to send, in the order in which they came.
//!
//! In an outage these may be many: what one of them costs does not grow with their number.

use std::collections::{BTreeMap, BTreeSet};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use super::Error;
use super::session::Sending;
use super::shared::{Shared, State};

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Waitlist {
    /// By the order in which they came.
    waiting: BTreeMap<u64, Waiting>,
    /// The same, by stream.
    by_stream: BTreeSet<(usize, u64)>,
    /// Of them, those that wait for the room that all streams share.
    crowded: BTreeSet<u64>,
    /// How many have waited.
    came: u64,
}

#[derive(Debug)]
struct Waiting {
    stream: usize,
    /// It was woken, and has not looked since.
    woken: bool,
    waker: Waker,
}

impl Waiting {
    fn wake(&mut self) -> Waker {
        self.woken = true;
        self.waker.clone()
    }
}

/// Somebody who waits for the same and came before.
struct Ahead {
    /// The first of them waits for the room that all streams share.
    crowded: bool,
    /// All of them are about to look.
    woken: bool,
}

impl Waitlist {
    /// There is room in a stream, or in all.
    pub fn wake(&mut self, stream: Option<usize>, wakers: &mut Vec<Waker>) {
        let Self { waiting, by_stream, .. } = self;
        match stream {
            None => wakers.extend(waiting.values_mut().map(Waiting::wake)),
            Some(stream) => {
                for (_, number) in by_stream.range((stream, 0)..=(stream, u64::MAX)) {
                    wakers.extend(waiting.get_mut(number).map(Waiting::wake));
                }
            }
        }
    }

    /// Who waits for the same as a send on that stream, and came before `number`.
    fn ahead(&self, stream: usize, number: u64) -> Option<Ahead> {
        let of_stream = || self.by_stream.range((stream, 0)..(stream, number)).map(|(_, number)| number);
        let crowded = || self.crowded.range(..number);
        let first = of_stream().next().into_iter().chain(crowded().next()).min()?;
        let is_woken = |number: &u64| self.waiting.get(number).is_some_and(|waiting| waiting.woken);
        let woken = of_stream().chain(crowded()).all(is_woken);
        Some(Ahead { crowded: self.crowded.contains(first), woken })
    }

    fn put(&mut self, number: Option<u64>, crowded: bool, waiting: Waiting) -> u64 {
        let number = number.unwrap_or(self.came + 1);
        self.came = self.came.max(number);
        self.by_stream.insert((waiting.stream, number));
        if crowded {
            self.crowded.insert(number);
        } else {
            self.crowded.remove(&number);
        }
        self.waiting.insert(number, waiting);
        number
    }

    /// It waits no more. The next ones that wait for the same are to look.
    fn leave(&mut self, number: u64) -> (Option<Waiting>, Vec<Waker>) {
        let Some(left) = self.waiting.remove(&number) else { return (None, Vec::new()) };
        self.by_stream.remove(&(left.stream, number));
        self.crowded.remove(&number);
        let of_stream = self.by_stream.range((left.stream, 0)..=(left.stream, u64::MAX)).next();
        let next = [self.crowded.first().copied(), of_stream.map(|(_, number)| *number)];
        let wakers = next.iter().flatten().filter_map(|number| self.waiting.get_mut(number).map(Waiting::wake));
        let wakers = wakers.collect();
        (Some(left), wakers)
    }

    #[cfg(test)]
    fn is_empty(&self) -> bool {
        self.waiting.is_empty() && self.by_stream.is_empty() && self.crowded.is_empty()
    }
}

/// The place of a send among those that wait for room. Whoever comes first has it first: who sends again as soon as there is some
/// would leave the others none. Those that are given up leave nothing behind.
pub(super) struct RoomPlace<'a> {
    shared: &'a Shared,
    number: Option<u64>,
    /// It has let those before it look first.
    yielded: bool,
}

impl<'a> RoomPlace<'a> {
    pub fn new(shared: &'a Shared) -> Self {
        Self { shared, number: None, yielded: false }
    }

    /// Hands in a send on that stream when it is its turn and there is room.
    pub fn poll_send<R>(
        &mut self,
        stream: usize,
        context: &Context<'_>,
        send: impl FnOnce(&mut State, Duration) -> Result<R, Sending>,
    ) -> Poll<Result<R, Error>> {
        let shared = self.shared;
        let polled = shared.ask(|state, now| {
            let crowded = match state.room.ahead(stream, self.number.unwrap_or(u64::MAX)) {
                // Those that were woken are about to look. But their task may be busy, even waiting for this very send: so they are
                // let go first once, and no more.
                Some(Ahead { crowded, woken }) if !(woken && self.yielded) => {
                    self.yielded = woken;
                    crowded
                }
                _ => match send(state, now) {
                    Ok(sent) => return Poll::Ready(Ok(sent)),
                    Err(Sending::Failed(error)) => return Poll::Ready(Err(error)),
                    Err(reason) => {
                        self.yielded = false;
                        matches!(reason, Sending::Crowded)
                    }
                },
            };
            let waiting = Waiting { stream, woken: self.yielded, waker: context.waker().clone() };
            self.number = Some(state.room.put(self.number, crowded, waiting));
            Poll::Pending
        });
        if polled.is_pending() && self.yielded {
            context.waker().wake_by_ref();
        }
        polled
    }
}

impl Drop for RoomPlace<'_> {
    fn drop(&mut self) {
        let Some(number) = self.number else { return };
        let (left, next) = self.shared.leave_room(|room| room.leave(number));
        // The last of a task may go with its waker, and want the lock itself.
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
    use crate::ClientSettings;
    use crate::session::Session;

    /// Counts how often it is woken.
    struct Woken(AtomicUsize);

    impl Wake for Woken {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    #[test]
    fn sends_get_room_in_the_order_they_came_and_those_given_up_leave_nothing() {
        let session = Session::new(ClientSettings::new(["a:1"]), [0; 32]);
        let shared = Shared::new(session, restante_runtime::now);
        let woken = Arc::new(Woken(AtomicUsize::new(0)));
        let waker = Waker::from(woken.clone());
        let context = Context::from_waker(&waker);
        let try_send = |place: &mut RoomPlace<'_>, stream, outcome: Result<(), Sending>| {
            place.poll_send(stream, &context, |_, _| outcome).is_ready()
        };
        let [mut first, mut second, mut third, mut other] = [0; 4].map(|_| RoomPlace::new(&shared));
        assert!(!try_send(&mut first, 1, Err(Sending::Full)));
        assert!(!try_send(&mut second, 1, Ok(())), "there is room, but somebody came before");
        assert!(try_send(&mut other, 2, Ok(())), "another stream has room of its own");
        assert!(!try_send(&mut third, 3, Err(Sending::Crowded)));
        assert!(!try_send(&mut other, 2, Ok(())), "that room is everybody's");
        assert!(try_send(&mut first, 1, Ok(())));
        assert_eq!(woken.0.load(Ordering::Relaxed), 0);
        drop(first);
        assert_eq!(woken.0.load(Ordering::Relaxed), 2, "the next of the stream, and the next of all");
        assert!(try_send(&mut second, 1, Ok(())));
        // The third was woken, and its task does something else: the last one lets it go first once.
        assert!(!try_send(&mut other, 2, Ok(())));
        assert!(try_send(&mut other, 2, Ok(())));
        drop((second, third, other));
        assert!(shared.with(|state, _| state.room.is_empty()));
    }
}
