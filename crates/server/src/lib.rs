//! A complete Restante server: the broker with every protocol attached.

use std::future::Future;

pub use restante_broker::{ServerError, Settings};
use restante_runtime::{BoxFuture, Host};

/// Runs a server until `shutdown` resolves or a fatal error occurs. Never exits the process.
///
/// On shutdown the server transfers leadership and redirects its clients before it returns.
///
/// # Errors
/// [`ServerError`] says why the server stopped on its own.
pub fn run(
    settings: Settings,
    host: Host,
    shutdown: impl Future<Output = ()> + Send + 'static,
) -> BoxFuture<'static, Result<(), ServerError>> {
    run_boxed(settings, host, Box::pin(shutdown))
}

// Not generic, so the server is compiled once, in this crate, instead of once per caller.
fn run_boxed(
    settings: Settings,
    host: Host,
    shutdown: BoxFuture<'static, ()>,
) -> BoxFuture<'static, Result<(), ServerError>> {
    Box::pin(restante_broker::run(settings, host, serve_http, shutdown))
}

fn serve_http(connection: restante_broker::HttpConnection) -> BoxFuture<'static, std::io::Result<()>> {
    let restante_broker::HttpConnection { broker, prefix, connection, over_limit, stopping } = connection;
    Box::pin(restante_http::serve(broker, prefix, connection, over_limit, stopping))
}
