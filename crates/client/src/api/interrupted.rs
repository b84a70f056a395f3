//! The future with which a handler learns that it should stop.

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use futures::FutureExt as _;
use futures::future::{self, Map};

use crate::connection::shared::{ResponseFuture, Shared};
use crate::error::Error;
use crate::message::Interruption;
use crate::session::{LeaseId, Response};

type Watch = future::Shared<Map<ResponseFuture, fn(Result<Response, Error>) -> Option<Interruption>>>;

/// Resolves once the handler of an unsettled job should stop. See [`Job::interrupted`](crate::Job::interrupted).
///
/// It is cancel safe, and may be polled again after it has resolved.
#[derive(Clone)]
#[must_use = "a future does nothing unless it is awaited"]
pub struct Interrupted(State);

#[derive(Clone)]
enum State {
    Watching(Watch),
    /// With `None`, the job was settled.
    Ended(Option<Interruption>),
}

impl fmt::Debug for Interrupted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Interrupted").finish_non_exhaustive()
    }
}

fn interruption_of(response: Result<Response, Error>) -> Option<Interruption> {
    match response {
        Ok(Response::LeaseEnded(interruption)) => interruption,
        _ => Some(Interruption::LeaseLost),
    }
}

impl Interrupted {
    pub(super) fn new(shared: &Arc<Shared>, lease: LeaseId) -> Self {
        let token = shared.with_lazy_time(|state, _| {
            let token = state.responses.add();
            state.session.watch_lease(lease, token);
            token
        });
        Self(State::Watching(shared.response(token).map(interruption_of as fn(_) -> _).shared()))
    }

    /// The result, if it is known by now.
    pub(super) fn peek(&self) -> Option<Interruption> {
        self.clone().now_or_never()
    }
}

impl Future for Interrupted {
    type Output = Interruption;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Interruption> {
        let interruption = match &mut self.0 {
            State::Watching(watch) => ready!(watch.poll_unpin(context)),
            State::Ended(interruption) => *interruption,
        };
        self.0 = State::Ended(interruption);
        interruption.map_or(Poll::Pending, Poll::Ready)
    }
}
