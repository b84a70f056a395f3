//! A world beside the run, in which nothing takes time: a server's code runs there on a copy of its disk, and nobody hears
//! of it.

use std::cell::RefCell;
use std::future::Future;

use rand::{Rng as _, SeedableRng};
use restante_runtime as runtime;
use restante_runtime::{AnyOutput, BlockingWork, BoxFuture, Event};

use crate::context;
use crate::disk::ambush;
use crate::random::Stream;

/// Tasks and blocking work at once, random numbers from a seed, a clock that stands unless somebody waits.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Aside;

#[derive(Debug)]
struct State {
    random: Stream,
    /// The kind of event that is waited for, and the one that came.
    wanted: Option<&'static str>,
    told: Option<Event>,
}

thread_local! {
    static STATE: RefCell<Option<State>> = const { RefCell::new(None) };
}

impl Aside {
    /// Runs `future` to its end, outside of the run that this thread may be in. What it draws grows from `seed`.
    ///
    /// # Panics
    /// If `future` does, or there is no memory for a runtime.
    pub fn run<F: Future>(seed: u64, future: F) -> F::Output {
        /// Takes the state away however the run ends.
        struct Over;
        impl Drop for Over {
            fn drop(&mut self) {
                STATE.take();
            }
        }
        context::outside(|| {
            STATE.set(Some(State { random: Stream::seed_from_u64(seed), wanted: None, told: None }));
            let _over = Over;
            let _runtime = runtime::install(&Self);
            let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
            match runtime {
                Ok(runtime) => runtime.block_on(future),
                Err(error) => panic!("no runtime: {error}"),
            }
        })
    }

    /// Keeps the first event of a kind while `future` runs. Later ones are not even made: that of an applied entry
    /// takes a digest of the whole state.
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
    STATE.with_borrow_mut(|state| match state {
        Some(state) => f(state),
        None => panic!("the world beside was used outside of Aside::run"),
    })
}

#[expect(clippy::disallowed_methods, reason = "this is the seam that the others go through")]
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
