//! Connects the handlers of `/v1` to axum's router.
//!
//! axum instantiates a tower service and an extraction future for every handler, which is more code than most handlers
//! have. Here all of them share one [`Endpoint`] type, and only [`Handler::start`] is generic.

use std::sync::Arc;

use axum::Router;
use axum::extract::Request;
use axum::response::{IntoResponse as _, Response};
use axum::routing::{MethodFilter, MethodRouter};
use restante_runtime::BoxFuture;

use super::extract::{BodyKind, Extract, Input};
use super::problem::Problem;
use super::reply::Reply;

/// A running handler, or the reason why its arguments are invalid.
type Started = Result<BoxFuture<'static, Result<Reply, Problem>>, Problem>;

/// An async function whose arguments are extractors. Only the last one may take the body.
pub(super) trait Handler<Arguments>: Send + Sync + 'static {
    const BODY: BodyKind;

    fn start(&self, input: &mut Input) -> Started;
}

macro_rules! impl_handler {
    ($($argument:ident)*) => {
        impl<H, R, $($argument: Extract,)* Last: Extract> Handler<($($argument,)* Last,)> for H
        where
            H: Fn($($argument,)* Last) -> R + Send + Sync + 'static,
            R: Future<Output = Result<Reply, Problem>> + Send + 'static,
        {
            const BODY: BodyKind = {
                $(assert!(matches!($argument::BODY, BodyKind::Unread), "the body must be the last argument");)*
                Last::BODY
            };

            fn start(&self, input: &mut Input) -> Started {
                Ok(Box::pin(self($($argument::extract(input)?,)* Last::extract(input)?)))
            }
        }
    };
}

impl_handler!();
impl_handler!(A);
impl_handler!(A B);
impl_handler!(A B C);
impl_handler!(A B C D);
impl_handler!(A B C D E);

type Start = dyn Fn(&mut Input) -> Started + Send + Sync;

/// A handler without its type.
#[derive(Clone)]
struct Endpoint {
    body: BodyKind,
    start: Arc<Start>,
}

impl Endpoint {
    async fn run(self, request: Request) -> Result<Reply, Problem> {
        // The input is dropped before the handler runs, so that a long poll does not hold it.
        let running = (self.start)(&mut Input::read(request, self.body).await?)?;
        running.await
    }
}

impl axum::handler::Handler<(), ()> for Endpoint {
    type Future = BoxFuture<'static, Response>;

    fn call(self, request: Request, (): ()) -> Self::Future {
        Box::pin(async move { self.run(request).await.into_response() })
    }
}

/// The handlers of one path.
#[derive(Default)]
pub(super) struct Methods(Vec<(MethodFilter, Endpoint)>);

impl Methods {
    fn on(mut self, method: MethodFilter, body: BodyKind, start: Box<Start>) -> Self {
        self.0.push((method, Endpoint { body, start: start.into() }));
        self
    }
}

/// Defines a function and a method for each HTTP method, like those in [`axum::routing`].
macro_rules! methods {
    ($($name:ident $method:ident),*) => {$(
        pub(super) fn $name<A>(handler: impl Handler<A>) -> Methods {
            Methods::default().$name(handler)
        }

        impl Methods {
            pub fn $name<A, H: Handler<A>>(self, handler: H) -> Self {
                self.on(MethodFilter::$method, H::BODY, Box::new(move |input| handler.start(input)))
            }
        }
    )*};
}

methods!(get GET, post POST, put PUT, patch PATCH, delete DELETE);

/// Builds a [`Router`] from [`Methods`].
#[derive(Default)]
pub(super) struct Routes(Router);

impl Routes {
    pub fn route(self, path: &str, methods: Methods) -> Self {
        let add = |router: MethodRouter, (method, endpoint)| router.on(method, endpoint);
        Self(self.0.route(path, methods.0.into_iter().fold(MethodRouter::new(), add)))
    }

    pub fn into_router(self) -> Router {
        self.0
    }
}
