//! Adapts the runtime's connections and clock to hyper.

use std::future::Future;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use hyper::rt::{Read, ReadBufCursor, Write};
use restante_proto::limits;
use restante_runtime as runtime;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Size of a single read.
const READ_BUFFER_BYTES: usize = 8 << 10;
/// How long to discard input from a client that is still sending when its connection closes.
const LINGER_TIMEOUT: Duration = Duration::from_secs(2);
/// How hyper's own error responses to an unparsable request end. Our error responses always have a body.
const EMPTY_BODY_SUFFIX: &[u8] = b"content-length: 0\r\n\r\n";

/// A connection, with a write timeout and a lingering close.
pub(crate) struct Io {
    /// Bytes that the listener read to detect the protocol.
    prefix: Bytes,
    reader: Box<dyn AsyncRead + Send + Sync + Unpin>,
    writer: Box<dyn AsyncWrite + Send + Sync + Unpin>,
    buffer: Box<[u8]>,
    /// The unwritten part of a replacement for one of hyper's errors, and the length of the original.
    error_response: Option<(Bytes, usize)>,
    /// Whether the previous write was complete, so that the next one may start a response.
    at_write_boundary: bool,
    /// When a stalled client must have read another chunk. `progress_bytes` counts towards that chunk.
    write_deadline: Option<Pin<Box<tokio::time::Sleep>>>,
    progress_bytes: usize,
    /// Whether the write half is shut down. Input is then discarded until `linger_deadline`.
    is_shut: bool,
    linger_deadline: Option<Pin<Box<tokio::time::Sleep>>>,
}

impl Io {
    pub fn new(
        prefix: Bytes,
        reader: Box<dyn AsyncRead + Send + Sync + Unpin>,
        writer: Box<dyn AsyncWrite + Send + Sync + Unpin>,
    ) -> Self {
        let piece = vec![0; READ_BUFFER_BYTES].into_boxed_slice();
        Self {
            prefix,
            reader,
            writer,
            buffer: piece,
            error_response: None,
            at_write_boundary: true,
            write_deadline: None,
            progress_bytes: 0,
            is_shut: false,
            linger_deadline: None,
        }
    }

    /// Times out a client that reads too slowly, because its response holds buffer budget until it is written.
    fn poll_write_deadline(&mut self, cx: &mut Context<'_>) -> Poll<io::Error> {
        let deadline = self.write_deadline.get_or_insert_with(|| Box::pin(runtime::sleep(limits::HTTP_WRITE_TIMEOUT)));
        ready!(deadline.as_mut().poll(cx));
        Poll::Ready(io::Error::new(io::ErrorKind::TimedOut, "the client stopped reading the response"))
    }

    fn poll_write_bytes(&mut self, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let Poll::Ready(written) = Pin::new(&mut self.writer).poll_write(cx, bytes) else {
            return self.poll_write_deadline(cx).map(Err);
        };
        let count = written.as_ref().copied().unwrap_or(0);
        self.progress_bytes += count;
        if count == bytes.len() || self.progress_bytes >= limits::HTTP_CHUNK_BYTES {
            self.write_deadline = None;
            self.progress_bytes = 0;
        }
        Poll::Ready(written)
    }
}

impl Read for Io {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, mut buffer: ReadBufCursor<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let capacity = buffer.remaining();
        if !this.prefix.is_empty() {
            let piece = this.prefix.split_to(capacity.min(this.prefix.len()));
            buffer.put_slice(&piece);
            return Poll::Ready(Ok(()));
        }
        let mut piece = ReadBuf::new(&mut this.buffer[..capacity.min(READ_BUFFER_BYTES)]);
        ready!(Pin::new(&mut this.reader).poll_read(cx, &mut piece))?;
        buffer.put_slice(piece.filled());
        Poll::Ready(Ok(()))
    }
}

impl Write for Io {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        if this.error_response.is_none() && this.at_write_boundary {
            this.error_response = with_body(bytes).map(|error_response| (error_response, bytes.len()));
        }
        let Some((mut error_response, replaced_bytes)) = this.error_response.take() else {
            let written = ready!(this.poll_write_bytes(cx, bytes));
            this.at_write_boundary = written.as_ref().is_ok_and(|written| *written == bytes.len());
            return Poll::Ready(written);
        };
        while error_response.has_remaining() {
            match this.poll_write_bytes(cx, &error_response) {
                Poll::Ready(Ok(written)) => error_response.advance(written),
                Poll::Ready(Err(error)) => return Poll::Ready(Err(error)),
                Poll::Pending => {
                    this.error_response = Some((error_response, replaced_bytes));
                    return Poll::Pending;
                }
            }
        }
        Poll::Ready(Ok(replaced_bytes))
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        match Pin::new(&mut this.writer).poll_flush(cx) {
            Poll::Pending => this.poll_write_deadline(cx).map(Err),
            ready => {
                this.write_deadline = None;
                this.progress_bytes = 0;
                ready
            }
        }
    }

    /// Closes the connection, discarding input for a while first.
    ///
    /// A request can be rejected before its body is read. Closing a socket with unread input resets the connection, and
    /// the client might never see the response.
    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if !this.is_shut {
            ready!(Pin::new(&mut this.writer).poll_shutdown(cx))?;
            this.is_shut = true;
        }
        loop {
            let mut piece = ReadBuf::new(&mut this.buffer);
            let read = Pin::new(&mut this.reader).poll_read(cx, &mut piece);
            let is_over = match read {
                // An empty read means that the client has closed its side too.
                Poll::Ready(_) => piece.filled().is_empty(),
                // If no input was in flight the client is most likely done, so do not wait for it.
                Poll::Pending => this.linger_deadline.is_none(),
            };
            if is_over {
                return Poll::Ready(Ok(()));
            }
            let deadline = this.linger_deadline.get_or_insert_with(|| Box::pin(runtime::sleep(LINGER_TIMEOUT)));
            if deadline.as_mut().poll(cx).is_ready() {
                return Poll::Ready(Ok(()));
            }
            ready!(read)?;
        }
    }
}

/// If `bytes` is exactly one of hyper's own error responses, returns it with a JSON body added. Anything that follows
/// another response head is left alone, because it may be a payload.
fn with_body(bytes: &[u8]) -> Option<Bytes> {
    let text = bytes.strip_suffix(EMPTY_BODY_SUFFIX)?;
    let is_single_head = text.starts_with(b"HTTP/1.") && !text.windows(4).any(|window| window == b"\r\n\r\n");
    let status = text.get(9..12).filter(|status| is_single_head && status[0] == b'4')?;
    let status: u16 = std::str::from_utf8(status).ok()?.parse().ok()?;
    let (message, code, detail) = if status == 431 {
        ("Request header fields too large", "too_large", "the request head is too large or has too many headers")
    } else {
        ("Invalid data", "invalid", "not a valid HTTP/1.1 request")
    };
    // The route is unknown, so the problem also has the `message` that clients of the legacy routes read.
    let problem = serde_json::json!({
        "type": super::base_path::problem_link(code), "title": message, "status": status, "detail": detail, "code": code,
        "outcome": "nothing_done", "message": message,
    });
    let body = format!("{problem}\n");
    let rest = format!("content-type: application/problem+json\r\ncontent-length: {}\r\n\r\n{body}", body.len());
    Some([text, rest.as_bytes()].concat().into())
}

/// hyper's timer, backed by the runtime's clock.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Timer;

struct Sleep(Pin<Box<tokio::time::Sleep>>);

impl Future for Sleep {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        self.0.as_mut().poll(cx)
    }
}

impl hyper::rt::Sleep for Sleep {}

impl hyper::rt::Timer for Timer {
    fn sleep(&self, duration: Duration) -> Pin<Box<dyn hyper::rt::Sleep>> {
        Box::pin(Sleep(Box::pin(runtime::sleep(duration))))
    }

    fn sleep_until(&self, deadline: std::time::Instant) -> Pin<Box<dyn hyper::rt::Sleep>> {
        Box::pin(Sleep(Box::pin(runtime::sleep_until(deadline.into()))))
    }

    fn now(&self) -> std::time::Instant {
        runtime::now().into_std()
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream};

    use super::*;

    /// Returns the client's and the server's end of a connection.
    fn connected() -> (DuplexStream, Io) {
        let (client, server) = tokio::io::duplex(64);
        let (reader, writer) = tokio::io::split(server);
        (client, Io::new(Bytes::new(), Box::new(reader), Box::new(writer)))
    }

    #[tokio::test(start_paused = true)]
    async fn shutdown_lingers_while_the_client_is_sending() {
        let (_quiet, mut io) = connected();
        let closing = std::future::poll_fn(|cx| Write::poll_shutdown(Pin::new(&mut io), cx));
        assert!(closing.now_or_never().is_some(), "an idle client is not waited for");
        let (mut client, mut io) = connected();
        client.write_all(b"some of a body").await.unwrap();
        let closing = std::future::poll_fn(|cx| Write::poll_shutdown(Pin::new(&mut io), cx));
        let mut closing = std::pin::pin!(closing);
        assert!(closing.as_mut().now_or_never().is_none(), "more input may follow");
        client.write_all(b"more of it").await.unwrap();
        assert_eq!(client.read(&mut [0]).await.unwrap(), 0, "the write half is shut down");
        // The client never closes its side, so the linger timeout ends the wait.
        closing.await.unwrap();
    }

    #[test]
    fn only_hyper_errors_get_a_json_body() {
        let error_response =
            b"HTTP/1.1 431 Request Header Fields Too Large\r\nconnection: close\r\ncontent-length: 0\r\n\r\n";
        let text = String::from_utf8(with_body(error_response).unwrap().to_vec()).unwrap();
        let (head, body) = text.split_once("\r\n\r\n").unwrap();
        assert!(head.starts_with("HTTP/1.1 431 ") && head.contains("connection: close"), "{head}");
        assert!(head.contains(&format!("content-length: {}", body.len())), "{head}");
        assert_eq!(
            serde_json::from_str::<serde_json::Value>(body).unwrap()["message"],
            "Request header fields too large"
        );
        // A payload that looks like one of hyper's errors.
        let shown = [&b"HTTP/1.1 200 OK\r\ncontent-length: 95\r\n\r\n"[..], error_response].concat();
        assert_eq!(with_body(&shown), None);
        for other in [
            "",
            "HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n",
            "HTTP/1.1 404 Not Found\r\ncontent-length: 2\r\n\r\n{}",
        ] {
            assert_eq!(with_body(other.as_bytes()), None, "{other}");
        }
    }
}
