//! hyper's view of a connection and of time.

use std::future::Future;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use hyper::rt::{Read, ReadBufCursor, Write};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use restante_proto::limits;
use restante_runtime as runtime;

/// Bytes that are read at once.
const PIECE: usize = 8 << 10;
/// How long a client is heard that still sends when its connection ends.
const LINGER: Duration = Duration::from_secs(2);
/// How hyper's own refusals of a head that it cannot read end: they have no body, which ours always have.
const NO_BODY: &[u8] = b"content-length: 0\r\n\r\n";

/// A connection as hyper sees it.
pub(super) struct Io {
    /// What was read before hyper came.
    front: Bytes,
    reader: Box<dyn AsyncRead + Send + Sync + Unpin>,
    writer: Box<dyn AsyncWrite + Send + Sync + Unpin>,
    piece: Box<[u8]>,
    /// A refusal of hyper's with a body, and of how many bytes it is made.
    refusal: Option<(Bytes, usize)>,
    /// What hyper wants written next begins something: all that it had before is written.
    begins: bool,
    /// Since when the other end has not taken what it is to take in its time, and how much of that it has.
    stuck: Option<Pin<Box<tokio::time::Sleep>>>,
    taken: usize,
    /// Nothing more is written, and until when what the client still sends is passed over.
    is_shut: bool,
    lingers: Option<Pin<Box<tokio::time::Sleep>>>,
}

impl Io {
    pub fn new(
        front: Bytes,
        reader: Box<dyn AsyncRead + Send + Sync + Unpin>,
        writer: Box<dyn AsyncWrite + Send + Sync + Unpin>,
    ) -> Self {
        let piece = vec![0; PIECE].into_boxed_slice();
        Self {
            front,
            reader,
            writer,
            piece,
            refusal: None,
            begins: true,
            stuck: None,
            taken: 0,
            is_shut: false,
            lingers: None,
        }
    }

    /// Whoever reads nothing for too long, or next to nothing, is given up: answers take room as long as they are read.
    fn poll_patience(&mut self, task: &mut Context<'_>) -> Poll<io::Error> {
        let stuck = self.stuck.get_or_insert_with(|| Box::pin(runtime::sleep(limits::HTTP_WRITE_TIMEOUT)));
        ready!(stuck.as_mut().poll(task));
        Poll::Ready(io::Error::new(io::ErrorKind::TimedOut, "the client does not read"))
    }

    fn poll_write_bytes(&mut self, task: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let Poll::Ready(written) = Pin::new(&mut self.writer).poll_write(task, bytes) else {
            return self.poll_patience(task).map(Err);
        };
        let count = written.as_ref().copied().unwrap_or(0);
        self.taken += count;
        if count == bytes.len() || self.taken >= limits::HTTP_PIECE_BYTES {
            (self.stuck, self.taken) = (None, 0);
        }
        Poll::Ready(written)
    }
}

impl Read for Io {
    fn poll_read(self: Pin<&mut Self>, task: &mut Context<'_>, mut buffer: ReadBufCursor<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let room = buffer.remaining();
        if !this.front.is_empty() {
            let piece = this.front.split_to(room.min(this.front.len()));
            buffer.put_slice(&piece);
            return Poll::Ready(Ok(()));
        }
        let mut piece = ReadBuf::new(&mut this.piece[..room.min(PIECE)]);
        ready!(Pin::new(&mut this.reader).poll_read(task, &mut piece))?;
        buffer.put_slice(piece.filled());
        Poll::Ready(Ok(()))
    }
}

impl Write for Io {
    fn poll_write(self: Pin<&mut Self>, task: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        if this.refusal.is_none() && this.begins {
            this.refusal = with_body(bytes).map(|refusal| (refusal, bytes.len()));
        }
        let Some((mut refusal, made_of)) = this.refusal.take() else {
            let written = ready!(this.poll_write_bytes(task, bytes));
            this.begins = written.as_ref().is_ok_and(|written| *written == bytes.len());
            return Poll::Ready(written);
        };
        while refusal.has_remaining() {
            match this.poll_write_bytes(task, &refusal) {
                Poll::Ready(Ok(written)) => refusal.advance(written),
                Poll::Ready(Err(error)) => return Poll::Ready(Err(error)),
                Poll::Pending => {
                    this.refusal = Some((refusal, made_of));
                    return Poll::Pending;
                }
            }
        }
        Poll::Ready(Ok(made_of))
    }

    fn poll_flush(self: Pin<&mut Self>, task: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        match Pin::new(&mut this.writer).poll_flush(task) {
            Poll::Pending => this.poll_patience(task).map(Err),
            ready => {
                (this.stuck, this.taken) = (None, 0);
                ready
            }
        }
    }

    /// A request may be refused before its body was read. A connection that is closed while the client still sends that is reset, and the
    /// client may never see the answer. So what it sends is passed over for a while.
    fn poll_shutdown(self: Pin<&mut Self>, task: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if !this.is_shut {
            ready!(Pin::new(&mut this.writer).poll_shutdown(task))?;
            this.is_shut = true;
        }
        loop {
            let mut piece = ReadBuf::new(&mut this.piece);
            let read = Pin::new(&mut this.reader).poll_read(task, &mut piece);
            let is_over = match read {
                // It has closed the connection, too.
                Poll::Ready(_) => piece.filled().is_empty(),
                // Nothing was on its way: most clients are done, and are not waited for.
                Poll::Pending => this.lingers.is_none(),
            };
            if is_over {
                return Poll::Ready(Ok(()));
            }
            let lingers = this.lingers.get_or_insert_with(|| Box::pin(runtime::sleep(LINGER)));
            if lingers.as_mut().poll(task).is_ready() {
                return Poll::Ready(Ok(()));
            }
            ready!(read)?;
        }
    }
}

/// The same bytes, if they are a refusal of hyper's own and nothing else, with a body that says what it is. Behind other answers it stays
/// as it is: what looks like one there may be somebody's message.
fn with_body(bytes: &[u8]) -> Option<Bytes> {
    let text = bytes.strip_suffix(NO_BODY)?;
    let is_one = text.starts_with(b"HTTP/1.") && !text.windows(4).any(|window| window == b"\r\n\r\n");
    let status = text.get(9..12).filter(|status| is_one && status[0] == b'4')?;
    let status: u16 = std::str::from_utf8(status).ok()?.parse().ok()?;
    let (message, detail) = if status == 431 {
        ("Request header fields too large", "the request's head is larger than it may be, or has too many headers")
    } else {
        ("Invalid data", "this is no HTTP request")
    };
    let mut body = serde_json::json!({ "message": message, "detail": detail }).to_string();
    body.push('\n');
    let rest = format!("content-type: application/json\r\ncontent-length: {}\r\n\r\n{body}", body.len());
    Some([text, rest.as_bytes()].concat().into())
}

/// The world's time.
#[derive(Debug, Clone, Copy)]
pub(super) struct Timer;

struct Alarm(Pin<Box<tokio::time::Sleep>>);

impl Future for Alarm {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, task: &mut Context<'_>) -> Poll<()> {
        self.0.as_mut().poll(task)
    }
}

impl hyper::rt::Sleep for Alarm {}

impl hyper::rt::Timer for Timer {
    fn sleep(&self, duration: Duration) -> Pin<Box<dyn hyper::rt::Sleep>> {
        Box::pin(Alarm(Box::pin(runtime::sleep(duration))))
    }

    fn sleep_until(&self, deadline: std::time::Instant) -> Pin<Box<dyn hyper::rt::Sleep>> {
        Box::pin(Alarm(Box::pin(runtime::sleep_until(deadline.into()))))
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

    /// A client, and its connection.
    fn connected() -> (DuplexStream, Io) {
        let (client, server) = tokio::io::duplex(64);
        let (reader, writer) = tokio::io::split(server);
        (client, Io::new(Bytes::new(), Box::new(reader), Box::new(writer)))
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_still_sends_can_read_its_answer_before_the_connection_is_closed() {
        let (_quiet, mut io) = connected();
        let closing = std::future::poll_fn(|task| Write::poll_shutdown(Pin::new(&mut io), task));
        assert!(closing.now_or_never().is_some(), "there is nothing to wait for");
        let (mut client, mut io) = connected();
        client.write_all(b"some of a body").await.unwrap();
        let closing = std::future::poll_fn(|task| Write::poll_shutdown(Pin::new(&mut io), task));
        let mut closing = std::pin::pin!(closing);
        assert!(closing.as_mut().now_or_never().is_none(), "there may be more of it");
        client.write_all(b"more of it").await.unwrap();
        assert_eq!(client.read(&mut [0]).await.unwrap(), 0, "there is no more to read");
        // It does not close the connection, and is not heard for ever.
        closing.await.unwrap();
    }

    #[test]
    fn refusals_without_a_body_get_one_and_nothing_else_is_touched() {
        let refusal = b"HTTP/1.1 431 Request Header Fields Too Large\r\nconnection: close\r\ncontent-length: 0\r\n\r\n";
        let text = String::from_utf8(with_body(refusal).unwrap().to_vec()).unwrap();
        let (head, body) = text.split_once("\r\n\r\n").unwrap();
        assert!(head.starts_with("HTTP/1.1 431 ") && head.contains("connection: close"), "{head}");
        assert!(head.contains(&format!("content-length: {}", body.len())), "{head}");
        assert_eq!(
            serde_json::from_str::<serde_json::Value>(body).unwrap()["message"],
            "Request header fields too large"
        );
        // A message that says the same.
        let shown = [&b"HTTP/1.1 200 OK\r\ncontent-length: 95\r\n\r\n"[..], refusal].concat();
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
