//! The network interface.

use std::fmt::Debug;
use std::future::Future;
use std::io;
use std::pin::Pin;

use tokio::io::{AsyncRead, AsyncWrite};

use crate::tls::TlsInfo;

/// A boxed `Send` future.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// A write waits while its connection holds this many bytes that are not on the wire yet.
///
/// What a socket has accepted can be neither overtaken nor withdrawn. Without this limit a slow link queues megabytes,
/// so an ack waits behind them, and a message is sent long after its lease has ended. Bytes in flight do not count, so
/// the limit does not slow down a distant peer. [`RealNetwork`](crate::RealNetwork) enforces it only on Linux.
pub const UNSENT_BYTES_MAX: usize = 128 << 10;

/// The two halves of an open connection. Dropping both closes it.
pub struct Connection {
    /// The read half.
    pub reader: Box<dyn AsyncRead + Send + Sync + Unpin>,
    /// The write half. It may buffer, so flush it before waiting for an answer.
    pub writer: Box<dyn AsyncWrite + Send + Sync + Unpin>,
    /// The remote address, for logs.
    pub peer: String,
    /// `None` if the connection is not encrypted.
    pub tls: Option<TlsInfo>,
}

/// Opens and accepts connections.
pub trait Network: Debug + Send + Sync + 'static {
    /// Listens on `address` (`host:port`). Port 0 picks a free port.
    ///
    /// # Errors
    /// The OS error, with the address in its message. [`io::ErrorKind::NotFound`] if the host name does not resolve.
    fn listen<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Box<dyn Listener>>>;

    /// Connects to `address` (`host:port`). The caller must apply a timeout.
    ///
    /// # Errors
    /// The OS error, with the address in its message. [`io::ErrorKind::NotFound`] if the host name does not resolve.
    fn connect<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Connection>>;
}

/// A listening socket.
pub trait Listener: Send + Sync {
    /// Accepts the next connection.
    ///
    /// # Errors
    /// Any OS error. The listener remains usable.
    fn accept(&mut self) -> BoxFuture<'_, io::Result<Connection>>;

    /// The bound address, with the actual port.
    fn address(&self) -> String;
}
