//! [`Network`] implemented on the simulated TCP of `socket`. Addresses have the form `host:port`.
//!
//! Both ends label a connection `client:port>server:port`. Each read and write is traced with its byte offset, so reads
//! can be matched to writes.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context as TaskContext, Poll, ready};
use std::time::Duration;

use rand::RngExt;
use restante_runtime as runtime;
use restante_runtime::{BoxFuture, Connection, Listener, Network};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use xxhash_rust::xxh3::xxh3_64;

use crate::env::context::{self, Context};
use crate::env::socket::{ListenerId, SocketId, Sockets};
use crate::rng::SeededRng;
use crate::trace::Event;

/// Probability that `accept` fails for an incoming connection.
const ACCEPT_ERROR_RATE: f64 = 0.005;

/// The network of this thread's simulation run. It notes the call that has opened a socket, if it is given one.
#[derive(Debug, Clone, Copy, Default)]
pub struct SimNetwork(pub Option<u64>);

/// What the simulator knows about a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SocketRecord {
    /// The call whose connection has opened it.
    pub owner: Option<u64>,
    /// The call that has last written to it. That is the request in progress, if the protocol has one at a time.
    pub last_call: Option<u64>,
    /// When it was dialed.
    pub opened: Duration,
    /// When the server closed it, or [`Duration::MAX`].
    pub closed: Duration,
}

impl Network for SimNetwork {
    fn listen<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Box<dyn Listener>>> {
        Box::pin(async move {
            let (_, port) = split_address(address)?;
            let index = context::expect(Context::current);
            let host = current_host();
            let (id, port) =
                sockets(|sockets| sockets.listen(index, port)).map_err(|e| with_context(e, "listen on", address))?;
            let address = format!("{host}:{port}");
            trace(&host, &Event::new("net.listen", &address, &[]));
            Ok(Box::new(SimListener { id, address, host }) as Box<dyn Listener>)
        })
    }

    fn connect<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Connection>> {
        Box::pin(async move {
            let (name, port) = split_address(address)?;
            let index = context::expect(Context::current);
            let host = current_host();
            trace(&host, &Event::new("net.connect", address, &[]));
            let failed = |error| with_context(error, "connect to", address);
            let (id, label) = sockets(|sockets| sockets.connect(index, name, port)).map_err(failed)?;
            let socket = Socket { id, label, host };
            context::expect(|run| {
                let record =
                    SocketRecord { owner: self.0, last_call: None, opened: run.elapsed(), closed: Duration::MAX };
                run.socket_records.borrow_mut().insert(socket.opener().to_owned(), record);
            });
            if let Err(error) = poll_fn(|task| sockets(|sockets| sockets.poll_connected(id, task.waker()))).await {
                let kind = if error.kind() == io::ErrorKind::TimedOut { "net.timed_out" } else { "net.refused" };
                trace(&socket.host, &Event::new(kind, address, &[]));
                return Err(failed(error));
            }
            Ok(socket.into_connection("net.connected", address.to_owned()))
        })
    }
}

#[derive(Debug)]
struct SimListener {
    id: ListenerId,
    address: String,
    host: Arc<str>,
}

impl Listener for SimListener {
    fn accept(&mut self) -> BoxFuture<'_, io::Result<Connection>> {
        Box::pin(async move {
            let (id, label) = poll_fn(|task| sockets(|sockets| sockets.poll_accept(self.id, task.waker()))).await;
            let socket = Socket { id, label, host: self.host.clone() };
            // A real `accept` can fail too: the peer may be gone already, or file descriptors may run out.
            if runtime::rng().random_bool(ACCEPT_ERROR_RATE) {
                let opener = socket.label.split(':').next().unwrap_or_default();
                context::expect(|run| run.failed_accepts.borrow_mut().push(opener.to_owned()));
                return Err(io::ErrorKind::ConnectionAborted.into());
            }
            let peer = socket.opener().to_owned();
            Ok(socket.into_connection("net.accept", peer))
        })
    }

    fn address(&self) -> String {
        self.address.clone()
    }
}

impl Drop for SimListener {
    fn drop(&mut self) {
        context::with(|run| run.sockets(|sockets| sockets.close_listener(self.id)));
    }
}

/// One end of a connection, which is closed when dropped.
struct Socket {
    id: SocketId,
    label: Arc<str>,
    host: Arc<str>,
}

impl Socket {
    /// The address of the end that has connected.
    fn opener(&self) -> &str {
        self.label.split('>').next().unwrap_or_default()
    }

    fn into_connection(self, event_kind: &str, peer: String) -> Connection {
        trace(&self.host, &Event::new(event_kind, &self.label, &[]));
        let socket = Arc::new(self);
        let reader = Reader { half: Half { socket: socket.clone(), offset: 0 }, is_corrupted: false };
        Connection {
            reader: Box::new(reader),
            writer: Box::new(Writer { half: Half { socket, offset: 0 }, last_call: None }),
            peer,
            tls: None,
        }
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        context::with(|run| {
            run.sockets(|sockets| sockets.close(self.id));
            if self.opener().split(':').next() != Some(&self.host) {
                run.socket_records
                    .borrow_mut()
                    .entry(self.opener().to_owned())
                    .and_modify(|it| it.closed = run.elapsed());
            }
        });
    }
}

/// The read or write half of a socket.
struct Half {
    socket: Arc<Socket>,
    offset: u64,
}

impl Half {
    fn trace_transfer(&mut self, kind: &str, bytes: &[u8]) {
        let fields = [("offset", self.offset), ("bytes", bytes.len() as u64), ("digest", xxh3_64(bytes))];
        trace(&self.socket.host, &Event::new(kind, &self.socket.label, &fields));
        self.offset += bytes.len() as u64;
    }

    fn event(&self, kind: &str) {
        trace(&self.socket.host, &Event::new(kind, &self.socket.label, &[("offset", self.offset)]));
    }
}

struct Reader {
    half: Half,
    /// Whether a `flip-snapshot` fault has already flipped a bit on this connection.
    is_corrupted: bool,
}

impl Reader {
    /// Possibly flips one bit of an incoming snapshot. This models errors that TCP's weak checksum misses.
    fn corrupt(&mut self, piece: &mut [u8]) {
        let Half { socket, offset } = &self.half;
        // The first read has the handshake.
        if self.is_corrupted || *offset == 0 {
            return;
        }
        let draw = |rng: &mut SeededRng| {
            let target = (rng.random_range(0..piece.len()), rng.random_range(0..8u32));
            rng.random_bool(0.5).then_some(target)
        };
        if let Some((at, bit)) = context::expect(|run| run.draw_flip(draw)).flatten()
            && sockets(|sockets| sockets.receives_snapshot(socket.id))
        {
            piece[at] ^= 1 << bit;
            self.is_corrupted = true;
            let fields = [("offset", offset + at as u64), ("bit", u64::from(bit))];
            trace(&socket.host, &Event::new("net.flipped", &socket.label, &fields));
        }
    }
}

impl AsyncRead for Reader {
    fn poll_read(self: Pin<&mut Self>, task: &mut TaskContext<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let before = buffer.filled().len();
        let result = ready!(sockets(|sockets| sockets.poll_read(this.half.socket.id, task.waker(), buffer)));
        match result {
            Ok(()) if buffer.filled().len() > before => {
                this.corrupt(&mut buffer.filled_mut()[before..]);
                this.half.trace_transfer("net.read", &buffer.filled()[before..]);
            }
            Ok(()) => this.half.event("net.end"),
            Err(_) => this.half.event("net.reset"),
        }
        Poll::Ready(result)
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        self.half.event("net.close_read");
    }
}

struct Writer {
    half: Half,
    /// A copy of [`SocketRecord::last_call`], which saves most lookups.
    last_call: Option<u64>,
}

impl AsyncWrite for Writer {
    fn poll_write(self: Pin<&mut Self>, task: &mut TaskContext<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let Self { half, last_call } = self.get_mut();
        let result = ready!(sockets(|sockets| sockets.poll_write(half.socket.id, task.waker(), bytes)));
        match result {
            Ok(written) => {
                context::with(|run| {
                    run.record_write(&half.socket.host, &half.socket.label, &bytes[..written]);
                    let call = run.current_call.get();
                    if std::mem::replace(last_call, call) != call
                        && let Some(record) = run.socket_records.borrow_mut().get_mut(half.socket.opener())
                    {
                        record.last_call = call;
                    }
                });
                half.trace_transfer("net.write", &bytes[..written]);
            }
            Err(_) => half.event("net.broken"),
        }
        Poll::Ready(result)
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut TaskContext<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut TaskContext<'_>) -> Poll<io::Result<()>> {
        self.half.event("net.shutdown");
        sockets(|sockets| sockets.shutdown(self.half.socket.id));
        Poll::Ready(Ok(()))
    }
}

/// Dropping the write half shuts it down, as it does with tokio's sockets.
impl Drop for Writer {
    fn drop(&mut self) {
        self.half.event("net.close_write");
        context::with(|run| run.sockets(|sockets| sockets.shutdown(self.half.socket.id)));
    }
}

fn sockets<R>(f: impl FnOnce(&mut Sockets) -> R) -> R {
    context::expect(|run| run.sockets(f))
}

fn current_host() -> Arc<str> {
    Arc::from(&*context::expect(Context::current_name))
}

fn trace(host: &str, event: &Event<'_>) {
    context::with(|run| run.trace_as(host, event));
}

fn split_address(address: &str) -> io::Result<(&str, u16)> {
    let parts = address.rsplit_once(':').and_then(|(name, port)| Some((name, port.parse().ok()?)));
    parts.ok_or_else(|| {
        io::Error::new(io::ErrorKind::InvalidInput, format!("invalid address {address:?}: expected host:port"))
    })
}

fn with_context(error: io::Error, verb: &str, address: &str) -> io::Error {
    io::Error::new(error.kind(), format!("cannot {verb} {address}: {error}"))
}
