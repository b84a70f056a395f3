//! Reads from and writes to a client, with buffers that are small while it is idle.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{BufMut as _, BytesMut};
use restante_runtime as runtime;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, ReadBuf};

/// The size of a read doubles from the first of these to the second while reads fill it.
const READ_BYTES: (usize, usize) = (128, 64 << 10);
/// How long a closing connection may take to send its last packets and see the client close.
const LINGER_TIMEOUT: Duration = Duration::from_secs(1);

/// The read half of a connection.
pub struct Input {
    reader: Box<dyn AsyncRead + Send + Sync + Unpin>,
    /// The bytes that are not decoded yet.
    pub bytes: BytesMut,
    read_bytes: usize,
}

impl Input {
    /// Wraps `reader`, from which `prefix` was already read.
    pub fn new(reader: Box<dyn AsyncRead + Send + Sync + Unpin>, prefix: &[u8]) -> Self {
        Self { reader, bytes: prefix.into(), read_bytes: READ_BYTES.0 }
    }

    /// Reads more bytes. Returns `false` if the client has closed the connection or it has failed. Cancel-safe.
    pub async fn read(&mut self) -> bool {
        self.bytes.reserve(self.read_bytes);
        let read = self.reader.read_buf(&mut (&mut self.bytes).limit(self.read_bytes)).await.unwrap_or(0);
        if read == self.read_bytes {
            self.read_bytes = (2 * read).min(READ_BYTES.1);
        }
        read > 0
    }

    /// Like [`Self::read`], but takes what has arrived without waiting, until it holds `limit` bytes.
    pub async fn read_available(&mut self, limit: usize) -> bool {
        while self.bytes.len() < limit {
            let polled = std::future::poll_fn(|cx| Poll::Ready(self.poll_read_idle(cx)));
            // A task that has used up its budget would not see the end of the input.
            match tokio::task::coop::unconstrained(polled).await {
                Poll::Pending => break,
                Poll::Ready(true) => {}
                Poll::Ready(false) => {
                    // A reader may report an error only once.
                    self.reader = Box::new(tokio::io::empty());
                    return false;
                }
            }
        }
        true
    }

    /// Like [`Self::read`], but allocates nothing until input arrives.
    pub fn poll_read_idle(&mut self, cx: &mut Context<'_>) -> Poll<bool> {
        let mut space = [0; READ_BYTES.0];
        let mut input = ReadBuf::new(&mut space);
        let result = ready!(Pin::new(&mut self.reader).poll_read(cx, &mut input));
        self.bytes.extend_from_slice(input.filled());
        Poll::Ready(result.is_ok() && !input.filled().is_empty())
    }

    /// Frees the memory of a past burst.
    pub fn shrink(&mut self) {
        if self.bytes.len() < READ_BYTES.0 {
            self.bytes = self.bytes[..].into();
            self.read_bytes = READ_BYTES.0;
        }
    }
}

/// The write half of a connection.
pub struct Output {
    writer: Box<dyn AsyncWrite + Send + Sync + Unpin>,
    /// Whether written bytes may still be in a TLS or WebSocket buffer.
    pub needs_flush: bool,
}

impl Output {
    /// Wraps `writer`.
    pub fn new(writer: Box<dyn AsyncWrite + Send + Sync + Unpin>) -> Self {
        Self { writer, needs_flush: false }
    }

    /// Writes and removes some of `bytes`, and flushes if that was all. Cancel-safe.
    pub async fn write(&mut self, bytes: &mut BytesMut) -> io::Result<()> {
        if !bytes.is_empty() {
            self.needs_flush = true;
            if self.writer.write_buf(bytes).await? == 0 {
                return Err(io::ErrorKind::WriteZero.into());
            }
        }
        if bytes.is_empty() {
            self.writer.flush().await?;
            self.needs_flush = false;
        }
        Ok(())
    }

    /// Sends `last` and discards the input, because closing with unread input would reset the connection before the
    /// client has read why.
    pub async fn close(mut self, mut last: BytesMut, mut input: Input) {
        let closed = async {
            self.writer.write_all_buf(&mut last).await?;
            self.writer.shutdown().await?;
            while input.read().await {
                input.bytes.clear();
            }
            io::Result::Ok(())
        };
        // The client may be gone already.
        let _ = runtime::timeout(LINGER_TIMEOUT, closed).await;
    }
}
