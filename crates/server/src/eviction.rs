//! Makes an eviction appear as an I/O error, so that every protocol cleans up as it does for a broken connection.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};

use restante_broker::Holder;
use restante_runtime::Connection;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Wraps a connection so that it fails once `holder` is evicted. Both halves must be used by one task.
pub(crate) fn evictable(connection: Connection, holder: &Holder) -> Connection {
    let Connection { reader, writer, peer, tls } = connection;
    let eviction = Eviction { holder: holder.clone(), read_failed: Arc::default() };
    Connection {
        reader: Box::new(Half { inner: reader, eviction: eviction.clone() }),
        writer: Box::new(Half { inner: writer, eviction }),
        peer,
        tls,
    }
}

struct Half<T> {
    inner: T,
    eviction: Eviction,
}

#[derive(Clone)]
struct Eviction {
    holder: Holder,
    /// Whether a read has reported the eviction. The protocol may then write an error, as long as that does not block.
    read_failed: Arc<AtomicBool>,
}

impl Eviction {
    fn poll_write<T>(
        &self,
        cx: &mut Context<'_>,
        write: impl FnOnce(&mut Context<'_>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if !self.holder.is_evicted() || self.read_failed.load(Ordering::Relaxed) {
            if let Poll::Ready(written) = write(cx) {
                return Poll::Ready(written);
            }
            ready!(self.holder.poll_evicted(cx));
        }
        Poll::Ready(Err(evicted()))
    }
}

fn evicted() -> io::Error {
    io::Error::new(io::ErrorKind::TimedOut, "evicted, because other clients needed the connection's memory or slot")
}

impl<T: AsyncRead + Unpin> AsyncRead for Half<T> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let Self { inner, eviction } = self.get_mut();
        if !eviction.holder.is_evicted() {
            if let Poll::Ready(read) = Pin::new(inner).poll_read(cx, buffer) {
                return Poll::Ready(read);
            }
            ready!(eviction.holder.poll_evicted(cx));
        }
        eviction.read_failed.store(true, Ordering::Relaxed);
        Poll::Ready(Err(evicted()))
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for Half<T> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let Self { inner, eviction } = self.get_mut();
        eviction.poll_write(cx, |cx| Pin::new(inner).poll_write(cx, bytes))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let Self { inner, eviction } = self.get_mut();
        eviction.poll_write(cx, |cx| Pin::new(inner).poll_write_vectored(cx, slices))
    }

    fn is_write_vectored(&self) -> bool {
        self.inner.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Self { inner, eviction } = self.get_mut();
        eviction.poll_write(cx, |cx| Pin::new(inner).poll_flush(cx))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().inner).poll_shutdown(cx)
    }
}
