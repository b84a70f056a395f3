//! What a connection may use before it has authenticated.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use restante_broker::Broker;
use restante_runtime as runtime;
use restante_runtime::Connection;
use tokio::io::{AsyncRead, ReadBuf};

/// Time from accepting a connection to its authentication, including the TLS handshake.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Input that is read before authentication. It fits a TLS handshake and the largest hello or HTTP request head.
const INPUT_BYTES: usize = 64 << 10;

/// Resolves if the connection of `broker` fails to authenticate in time.
pub(crate) async fn expired(broker: &Broker) {
    if broker.is_unauthenticated() {
        runtime::sleep(TIMEOUT).await;
    }
    if !broker.is_unauthenticated() {
        std::future::pending().await
    }
}

/// Pauses reading after [`INPUT_BYTES`] until the connection has authenticated. More input is no error, because a
/// client may send a large message right after its credentials.
pub(crate) fn limit_input(mut connection: Connection, broker: &Broker) -> Connection {
    if broker.is_unauthenticated() {
        connection.reader = Box::new(Limited { reader: connection.reader, broker: broker.clone(), left: INPUT_BYTES });
    }
    connection
}

struct Limited {
    reader: Box<dyn AsyncRead + Send + Sync + Unpin>,
    broker: Broker,
    left: usize,
}

impl AsyncRead for Limited {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let Self { reader, broker, left } = self.get_mut();
        if *left == 0 && broker.is_unauthenticated() {
            ready!(broker.poll_authenticated(cx));
        }
        if !broker.is_unauthenticated() {
            return Pin::new(reader).poll_read(cx, buffer);
        }
        let mut part = ReadBuf::new(buffer.initialize_unfilled_to(buffer.remaining().min(*left)));
        ready!(Pin::new(reader).poll_read(cx, &mut part))?;
        let read = part.filled().len();
        buffer.advance(read);
        *left -= read;
        Poll::Ready(Ok(()))
    }
}
