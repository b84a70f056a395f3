//! What a connection may use before it has authenticated.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use restante_broker::Broker;
use restante_runtime as runtime;
use restante_runtime::Connection;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Time from accepting a connection to its authentication, including the TLS handshake.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Input that is read before authentication. It fits a TLS handshake and the largest hello or HTTP request head.
const INPUT_BYTES: usize = 64 << 10;

/// Resolves if the connection of `broker` fails to authenticate in time.
pub(crate) async fn expired(broker: &Broker) {
    if broker.is_unauthenticated() {
        // Boxed, so that the connection does not keep the timer's memory afterwards.
        Box::pin(runtime::sleep(TIMEOUT)).await;
    }
    if !broker.is_unauthenticated() {
        std::future::pending().await
    }
}

/// Pauses reading after [`INPUT_BYTES`] until the connection has authenticated. More input is no error, because a
/// client may send a large message right after its credentials.
///
/// Reading also resumes once the write half is shut down. The input is then only discarded, so that a client that is
/// still sending gets to read why it was rejected.
pub(crate) fn limit_input(connection: Connection, broker: &Broker) -> Connection {
    if !broker.is_unauthenticated() {
        return connection;
    }
    let is_shut = Arc::new(AtomicBool::new(false));
    let reader =
        Reader { inner: connection.reader, broker: broker.clone(), left: INPUT_BYTES, is_shut: is_shut.clone() };
    let writer = Writer { inner: connection.writer, is_shut };
    Connection { reader: Box::new(reader), writer: Box::new(writer), ..connection }
}

struct Reader {
    inner: Box<dyn AsyncRead + Send + Sync + Unpin>,
    broker: Broker,
    left: usize,
    is_shut: Arc<AtomicBool>,
}

impl AsyncRead for Reader {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let Self { inner, broker, left, is_shut } = self.get_mut();
        if !broker.is_unauthenticated() || is_shut.load(Ordering::Relaxed) {
            return Pin::new(inner).poll_read(cx, buffer);
        }
        if *left == 0 {
            ready!(broker.poll_authenticated(cx));
            return Pin::new(inner).poll_read(cx, buffer);
        }
        let mut part = ReadBuf::new(buffer.initialize_unfilled_to(buffer.remaining().min(*left)));
        ready!(Pin::new(inner).poll_read(cx, &mut part))?;
        let read = part.filled().len();
        buffer.advance(read);
        *left -= read;
        Poll::Ready(Ok(()))
    }
}

struct Writer {
    inner: Box<dyn AsyncWrite + Send + Sync + Unpin>,
    is_shut: Arc<AtomicBool>,
}

impl AsyncWrite for Writer {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.inner).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.inner).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.inner.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.is_shut.store(true, Ordering::Relaxed);
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }
}
