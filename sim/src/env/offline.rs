//! A runtime for running server code on a copied disk, outside the simulation. It takes no simulated time and leaves no
//! trace events.

use std::cell::RefCell;
use std::future::Future;

use rand::{Rng as _, SeedableRng};
use restante_runtime as runtime;
use restante_runtime::{AnyOutput, BlockingWork, BoxFuture, Event, Probe};

use crate::env::context;
use crate::env::disk::ambush;
use crate::rng::SeededRng;

/// A runtime with inline blocking work, a seeded RNG and a clock that advances only when every task is waiting.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct OfflineRuntime;

#[derive(Debug)]
struct State {
    rng: SeededRng,
    /// The event kind that `capture_event` is waiting for.
    awaited_kind: Option<&'static str>,
    captured: Option<Event>,
}

thread_local! {
    static STATE: RefCell<Option<State>> = const { RefCell::new(None) };
}

impl OfflineRuntime {
    /// Runs `future` to completion, detached from this thread's simulation. `seed` determines its random numbers.
    ///
    /// # Panics
    /// If `future` panics or the tokio runtime cannot be created.
    pub fn run<F: Future>(seed: u64, future: F) -> F::Output {
        /// Clears the thread-local state, even after a panic.
        struct ClearOnDrop;
        impl Drop for ClearOnDrop {
            fn drop(&mut self) {
                STATE.take();
            }
        }
        context::outside(|| {
            STATE.set(Some(State { rng: SeededRng::seed_from_u64(seed), awaited_kind: None, captured: None }));
            let _guard = ClearOnDrop;
            let _runtime = runtime::install(&Self);
            let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
            match runtime {
                Ok(runtime) => runtime.block_on(future),
                Err(error) => panic!("cannot create a tokio runtime: {error}"),
            }
        })
    }

    /// Runs `future` and returns the first event of `kind` that it emits.
    ///
    /// Later events are never constructed, because an apply event computes a digest of the whole state.
    pub async fn capture_event<F: Future>(kind: &'static str, future: F) -> (F::Output, Option<Event>) {
        with(|state| state.awaited_kind = Some(kind));
        let output = future.await;
        let captured = with(|state| {
            state.awaited_kind = None;
            state.captured.take()
        });
        (output, captured)
    }
}

fn with<R>(f: impl FnOnce(&mut State) -> R) -> R {
    STATE.with_borrow_mut(|state| match state {
        Some(state) => f(state),
        None => panic!("OfflineRuntime was used outside of OfflineRuntime::run"),
    })
}

#[expect(clippy::disallowed_methods, reason = "this is the runtime implementation")]
impl runtime::Runtime for OfflineRuntime {
    fn spawn(&self, task: BoxFuture<'static, AnyOutput>) -> tokio::task::JoinHandle<AnyOutput> {
        tokio::spawn(task)
    }

    fn blocking(&self, work: BlockingWork) -> BoxFuture<'static, AnyOutput> {
        Box::pin(std::future::ready(work()))
    }

    fn random_u64(&self) -> u64 {
        with(|state| state.rng.next_u64())
    }

    fn fill_random(&self, bytes: &mut [u8]) {
        with(|state| state.rng.fill_bytes(bytes));
    }

    fn unix_millis(&self) -> u64 {
        0
    }

    fn observe(&self, event: &mut dyn FnMut() -> Event) {
        if with(|state| state.awaited_kind.is_none()) {
            return;
        }
        let event = event();
        with(|state| {
            if state.awaited_kind == Some(event.kind()) {
                state.awaited_kind = None;
                state.captured = Some(event);
            }
        });
    }

    fn probe(&self, probe: Probe) {
        // Every recovery begins with a scan, which would use up the ambush.
        (probe != Probe::WalScanContinued).then(ambush::on_probe);
    }
}
