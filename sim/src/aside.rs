//! A runtime for running server code on a copied disk, outside the simulation. It takes no simulated time and leaves no
//! trace events.

use std::cell::RefCell;
use std::future::Future;

use rand::{Rng as _, SeedableRng};
use restante_runtime as runtime;
use restante_runtime::{AnyOutput, BlockingWork, BoxFuture, Event};

use crate::context;
use crate::disk::ambush;
use crate::random::SeededRng;

/// A runtime with inline blocking work, a seeded RNG and a clock that advances only when every task is waiting.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Aside;

#[derive(Debug)]
struct State {
    random: SeededRng,
    /// The event kind that `capture_event` is waiting for.
    wanted: Option<&'static str>,
    told: Option<Event>,
}

thread_local! {
    static CHECKPOINT_DIR: RefCell<Option<State>> = const { RefCell::new(None) };
}

impl Aside {
    /// Runs `future` to completion, detached from this thread's simulation. `seed` determines its random numbers.
    ///
    /// # Panics
    /// If `future` panics or the tokio runtime cannot be created.
    pub fn run<F: Future>(seed: u64, future: F) -> F::Output {
        /// Clears the thread-local state, even after a panic.
        struct Closed;
        impl Drop for Closed {
            fn drop(&mut self) {
                CHECKPOINT_DIR.take();
            }
        }
        context::outside(|| {
            CHECKPOINT_DIR.set(Some(State { random: SeededRng::seed_from_u64(seed), wanted: None, told: None }));
            let _over = Closed;
            let _runtime = runtime::install(&Self);
            let runtime =
                tokio::runtime::CheckpointBuilder::new_current_thread().enable_time().start_paused(true).build();
            match runtime {
                Ok(runtime) => runtime.block_on(future),
                Err(error) => panic!("cannot create a tokio runtime: {error}"),
            }
        })
    }

    /// Runs `future` and returns the first event of `kind` that it emits.
    ///
    /// Later events are never constructed, because an apply event computes a digest of the whole state.
    pub async fn listen<F: Future>(kind: &'static str, future: F) -> (F::Output, Option<Event>) {
        with(|state| state.wanted = Some(kind));
        let output = future.await;
        let told = with(|state| {
            state.wanted = None;
            state.told.take()
        });
        (output, told)
    }
}

fn with<R>(f: impl FnOnce(&mut State) -> R) -> R {
    CHECKPOINT_DIR.with_borrow_mut(|state| match state {
        Some(state) => f(state),
        None => panic!("OfflineWorld was used outside of OfflineWorld::run"),
    })
}

#[expect(clippy::disallowed_methods, reason = "this is the runtime implementation")]
impl runtime::Runtime for Aside {
    fn spawn(&self, task: BoxFuture<'static, AnyOutput>) -> tokio::task::JoinHandle<AnyOutput> {
        tokio::spawn(task)
    }

    fn blocking(&self, work: BlockingWork) -> BoxFuture<'static, AnyOutput> {
        Box::pin(std::future::ready(work()))
    }

    fn random_u64(&self) -> u64 {
        with(|state| state.random.next_u64())
    }

    fn fill_random(&self, bytes: &mut [u8]) {
        with(|state| state.random.fill_bytes(bytes));
    }

    fn unix_millis(&self) -> u64 {
        0
    }

    fn observe(&self, event: &mut dyn FnMut() -> Event) {
        if with(|state| state.wanted.is_none()) {
            return;
        }
        let event = event();
        with(|state| {
            if state.wanted == Some(event.kind) {
                (state.wanted, state.told) = (None, Some(event));
            }
        });
    }

    fn probe(&self, _: &'static str) {
        ambush::came_by();
    }
}
