//! Turns a [`Connection`] into the transport of a TLS stream, and the stream back into a [`Connection`].

use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, ReadBuf};

use super::verify::explain;
use super::{TlsInfo, VerifiedCertificate};
use crate::Connection;

/// Bounds of the buffer for encrypted input. It grows while reads fill it, so that idle connections stay small.
const INPUT_BYTES_MIN: usize = 2 << 10;
const INPUT_BYTES_MAX: usize = 64 << 10;

/// The encrypted side of a connection. It buffers input, because rustls would read 4 KiB per system call.
pub(super) struct Transport {
    reader: Box<dyn AsyncRead + Send + Sync + Unpin>,
    writer: Box<dyn AsyncWrite + Send + Sync + Unpin>,
    input: Vec<u8>,
    /// How many bytes of `input` have been passed on.
    consumed: usize,
}

impl Transport {
    /// Wraps `connection`, from which `prefix` has already been read.
    pub fn new(prefix: &[u8], connection: Connection) -> Self {
        let mut input = Vec::with_capacity(INPUT_BYTES_MIN);
        input.extend_from_slice(prefix);
        Self { reader: connection.reader, writer: connection.writer, input, consumed: 0 }
    }
}

impl AsyncRead for Transport {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let Self { reader, input, consumed, .. } = self.get_mut();
        if *consumed == input.len() {
            if input.len() == input.capacity() && input.capacity() < INPUT_BYTES_MAX {
                *input = Vec::with_capacity((input.capacity() * 2).min(INPUT_BYTES_MAX));
            }
            input.clear();
            *consumed = 0;
            ready!(pin!(reader.read_buf(input)).poll(cx))?;
        }
        let bytes = buffer.remaining().min(input.len() - *consumed);
        buffer.put_slice(&input[*consumed..][..bytes]);
        *consumed += bytes;
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Transport {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.writer).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.writer).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.writer.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.writer).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.writer).poll_shutdown(cx)
    }
}

/// Splits a stream whose handshake has finished.
pub(super) fn into_connection(
    stream: tokio_rustls::TlsStream<Transport>,
    peer: String,
    certificate: Option<VerifiedCertificate>,
) -> Connection {
    let (reader, writer) = tokio::io::split(Box::new(stream));
    let reader = Box::new(Reader { half: reader, error: None });
    Connection { reader, writer: Box::new(writer), peer, tls: Some(TlsInfo { certificate }) }
}

/// The decrypted read half. Like a socket, it returns all the input that is available, not just one TLS record.
struct Reader<R> {
    half: R,
    /// An error that followed the data which the last read returned.
    error: Option<io::Error>,
}

impl<R: AsyncRead + Unpin> AsyncRead for Reader<R> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let start = buffer.filled().len();
        while buffer.remaining() > 0 && self.error.is_none() {
            let before = buffer.filled().len();
            match Pin::new(&mut self.half).poll_read(cx, buffer) {
                Poll::Ready(Ok(())) if buffer.filled().len() > before => {}
                Poll::Pending if before == start => return Poll::Pending,
                Poll::Ready(Ok(())) | Poll::Pending => break,
                // Many clients close without a `close_notify`. Every protocol here detects truncation by its framing.
                Poll::Ready(Err(error)) if error.kind() == io::ErrorKind::UnexpectedEof => break,
                Poll::Ready(Err(error)) => self.error = Some(explain(error)),
            }
        }
        let is_empty = buffer.filled().len() == start;
        Poll::Ready(self.error.take_if(|_| is_empty).map_or(Ok(()), Err))
    }
}
