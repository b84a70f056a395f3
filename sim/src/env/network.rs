//! [`Network`] implemented on turmoil's TCP. Addresses have the form `host:port`.
//!
//! Both ends label a connection `client:port>server:port`. Each read and write is traced with its byte offset, so reads
//! can be matched to writes.
//!
//! turmoil never retransmits a lost segment, so a connection that crossed a partition can stay silent forever. Every
//! wait on a connection therefore needs a timeout.

use std::fmt::{self, Debug};
use std::future::Future as _;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context as TaskContext, Poll};
use std::time::Duration;

use bytes::BytesMut;
use parking_lot::Mutex;
use rand::RngExt;
use restante_proto::peer::{self, Hello, Purpose};
use restante_proto::{PEER_MAGIC, frame};
use restante_runtime as runtime;
use restante_runtime::{BoxFuture, Connection, Listener, Network};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use turmoil::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use turmoil::net::{TcpListener, TcpStream};
use xxhash_rust::xxh3::xxh3_64;

use crate::env::context;
use crate::env::socket::Endpoint;
use crate::rng::SeededRng;
use crate::trace::Event;

/// The network of this thread's simulation run.
#[derive(Debug, Clone, Copy, Default)]
pub struct SimNetwork;

impl Network for SimNetwork {
    fn listen<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Box<dyn Listener>>> {
        Box::pin(async move {
            let (_, port) = split_address(address)?;
            // Each turmoil host has a single IP address, so bind the wildcard address.
            let listener =
                TcpListener::bind(("0.0.0.0", port)).await.map_err(|e| with_context(e, "listen on", address))?;
            let host = current_host();
            let address = format!("{host}:{}", listener.local_addr()?.port());
            trace(&host, &Event::new("net.listen", &address, &[]));
            Ok(Box::new(SimListener { listener, address, host }) as Box<dyn Listener>)
        })
    }

    fn connect<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Connection>> {
        Box::pin(async move {
            let (name, port) = split_address(address)?;
            let host = current_host();
            trace(&host, &Event::new("net.connect", address, &[]));
            match TcpStream::connect((name, port)).await {
                Ok(stream) => {
                    let label = format!("{host}:{}>{address}", stream.local_addr()?.port());
                    Ok(connection(stream, "net.connected", label, host, address.to_owned()))
                }
                Err(error) => {
                    trace(&host, &Event::new("net.refused", address, &[]));
                    Err(with_context(error, "connect to", address))
                }
            }
        })
    }
}

struct SimListener {
    listener: TcpListener,
    address: String,
    host: Arc<str>,
}

/// Probability that `accept` fails for an incoming connection.
const ACCEPT_ERROR_RATE: f64 = 0.005;

impl Listener for SimListener {
    fn accept(&mut self) -> BoxFuture<'_, io::Result<Connection>> {
        Box::pin(async move {
            let (stream, peer) = self.listener.accept().await?;
            // A real `accept` can fail too: the peer may be gone already, or file descriptors may run out.
            if runtime::rng().random_bool(ACCEPT_ERROR_RATE) {
                return Err(io::ErrorKind::ConnectionAborted.into());
            }
            let peer = name_of(peer);
            let label = format!("{peer}>{}", self.address);
            Ok(connection(stream, "net.accept", label, self.host.clone(), peer))
        })
    }

    fn address(&self) -> String {
        self.address.clone()
    }
}

fn connection(stream: TcpStream, event_kind: &str, label: String, host: Arc<str>, peer: String) -> Connection {
    trace(&host, &Event::new(event_kind, &label, &[]));
    let is_client = [&*host, peer.as_str()].iter().any(|name| name.starts_with("client"));
    let endpoint = Arc::new(Endpoint {
        buffers: context::expect(|run| run.buffers(&label, is_client)),
        label: label.into(),
        host,
        peer: peer.rsplit_once(':').map_or_else(|| peer.clone(), |(name, _)| name.to_owned()),
        accepted: event_kind == "net.accept",
        state: Mutex::default(),
    });
    context::with(|run| run.register_endpoint(&endpoint));
    let (reader, writer) = stream.into_split();
    let corruption = if event_kind == "net.accept" { Corruption::Hello(BytesMut::new()) } else { Corruption::Never };
    Connection {
        reader: Box::new(Reader {
            half: reader,
            corruption,
            throttle: None,
            end: Half { endpoint: endpoint.clone(), offset: 0, close_event: "net.close_read" },
        }),
        writer: Box::new(Writer { half: writer, end: Half { endpoint, offset: 0, close_event: "net.close_write" } }),
        peer,
    }
}

/// The read or write half of an endpoint.
struct Half {
    endpoint: Arc<Endpoint>,
    offset: u64,
    close_event: &'static str,
}

impl Half {
    fn trace_transfer(&mut self, kind: &str, bytes: &[u8]) {
        let fields = [("offset", self.offset), ("bytes", bytes.len() as u64), ("digest", xxh3_64(bytes))];
        trace(&self.endpoint.host, &Event::new(kind, &self.endpoint.label, &fields));
        self.offset += bytes.len() as u64;
    }

    fn event(&self, kind: &str) {
        trace(&self.endpoint.host, &Event::new(kind, &self.endpoint.label, &[("offset", self.offset)]));
    }
}

impl Drop for Half {
    fn drop(&mut self) {
        self.event(self.close_event);
    }
}

/// Tracks whether a `flip-snapshot` fault may corrupt this connection. It models errors that TCP's weak checksum
/// misses.
enum Corruption {
    /// Buffering the handshake, to learn the connection's purpose.
    Hello(BytesMut),
    /// The connection carries a snapshot.
    Snapshot,
    /// Not a snapshot, or already corrupted once.
    Never,
}

impl Corruption {
    /// Possibly flips one bit of `piece`, and returns its byte and bit index.
    fn corrupt(&mut self, piece: &mut [u8]) -> Option<(usize, u32)> {
        match self {
            Self::Never => None,
            Self::Hello(start) => {
                start.extend_from_slice(piece);
                let mut rest = BytesMut::from(start.strip_prefix(&PEER_MAGIC[..]).unwrap_or_default());
                match frame::split(&mut rest, 1 << 16) {
                    Ok(Some(hello)) if hello.kind == peer::HELLO => {
                        let purpose = frame::take::<Hello>(&hello.payload).map(|(hello, _)| hello.purpose);
                        *self = if purpose == Ok(Purpose::Snapshot) { Self::Snapshot } else { Self::Never };
                    }
                    Ok(None) if start.len() < 1 << 10 => {}
                    _ => *self = Self::Never,
                }
                None
            }
            Self::Snapshot => {
                let draw = |rng: &mut SeededRng| {
                    let target = (rng.random_range(0..piece.len()), rng.random_range(0..8));
                    rng.random_bool(0.5).then_some(target)
                };
                let (at, bit) = context::with(|run| run.draw_flip(draw)).flatten().flatten()?;
                piece[at] ^= 1 << bit;
                *self = Self::Never;
                Some((at, bit))
            }
        }
    }
}

struct Reader {
    half: OwnedReadHalf,
    corruption: Corruption,
    /// Timer for the next read on a bandwidth-limited connection.
    throttle: Option<Pin<Box<tokio::time::Sleep>>>,
    end: Half,
}

impl AsyncRead for Reader {
    fn poll_read(self: Pin<&mut Self>, task: &mut TaskContext<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if let Err(error) = this.end.endpoint.check(0, task) {
            this.end.event("net.reset");
            return Poll::Ready(Err(error));
        }
        let before = buffer.filled().len();
        let polled = if this.end.endpoint.buffers.is_throttled() {
            this.poll_throttled(task, buffer)
        } else {
            Pin::new(&mut this.half).poll_read(task, buffer)
        };
        match &polled {
            Poll::Pending => {}
            Poll::Ready(Ok(())) if buffer.filled().len() > before => {
                let flipped = this.corruption.corrupt(&mut buffer.filled_mut()[before..]);
                if let Some((at, bit)) = flipped {
                    let fields = [("offset", this.end.offset + at as u64), ("bit", u64::from(bit))];
                    trace(&this.end.endpoint.host, &Event::new("net.flipped", &this.end.endpoint.label, &fields));
                }
                this.end.trace_transfer("net.read", &buffer.filled()[before..]);
                let endpoint = &this.end.endpoint;
                endpoint.buffers.read(1 - endpoint.direction(), buffer.filled().len() - before);
            }
            Poll::Ready(Ok(())) => this.end.event("net.end"),
            Poll::Ready(Err(_)) => this.end.event("net.reset"),
        }
        polled
    }
}

impl Reader {
    /// Reads only as many bytes as the bandwidth limit has let through.
    fn poll_throttled(&mut self, task: &mut TaskContext<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let endpoint = &self.end.endpoint;
        let limit = loop {
            match endpoint.buffers.arrived(1 - endpoint.direction(), elapsed()) {
                Ok(bytes) => break bytes.min(buffer.remaining()),
                Err(wait) => {
                    let throttle = self.throttle.get_or_insert_with(|| Box::pin(runtime::sleep(wait)));
                    std::task::ready!(throttle.as_mut().poll(task));
                    self.throttle = None;
                }
            }
        };
        let mut piece = vec![0; limit];
        let mut part = ReadBuf::new(&mut piece);
        std::task::ready!(Pin::new(&mut self.half).poll_read(task, &mut part))?;
        buffer.put_slice(part.filled());
        Poll::Ready(Ok(()))
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        self.end.endpoint.buffers.close(1 - self.end.endpoint.direction());
    }
}

struct Writer {
    half: OwnedWriteHalf,
    end: Half,
}

impl AsyncWrite for Writer {
    fn poll_write(self: Pin<&mut Self>, task: &mut TaskContext<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        if let Err(error) = this.end.endpoint.check(1, task) {
            this.end.event("net.broken");
            return Poll::Ready(Err(error));
        }
        let endpoint = &this.end.endpoint;
        let Poll::Ready(capacity) = endpoint.buffers.poll_capacity(endpoint.direction(), task) else {
            return Poll::Pending;
        };
        let bytes = &bytes[..bytes.len().min(capacity)];
        let polled = Pin::new(&mut this.half).poll_write(task, bytes);
        match &polled {
            Poll::Pending => {}
            Poll::Ready(Ok(written)) => {
                let bytes = &bytes[..*written];
                let now = endpoint.buffers.is_throttled().then(elapsed);
                endpoint.buffers.wrote(endpoint.direction(), *written, now);
                context::with(|run| run.record_write(&this.end.endpoint.host, &this.end.endpoint.label, bytes));
                this.end.trace_transfer("net.write", bytes);
            }
            Poll::Ready(Err(_)) => this.end.event("net.broken"),
        }
        polled
    }

    fn poll_flush(self: Pin<&mut Self>, task: &mut TaskContext<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().half).poll_flush(task)
    }

    fn poll_shutdown(self: Pin<&mut Self>, task: &mut TaskContext<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        this.end.event("net.shutdown");
        Pin::new(&mut this.half).poll_shutdown(task)
    }
}

impl Debug for SimListener {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SimListener").field("address", &self.address).finish_non_exhaustive()
    }
}

fn elapsed() -> Duration {
    context::expect(context::Context::elapsed)
}

fn current_host() -> Arc<str> {
    Arc::from(&*context::expect(context::Context::current_name))
}

fn trace(host: &str, event: &Event<'_>) {
    context::with(|run| run.trace_as(host, event));
}

fn name_of(peer: SocketAddr) -> String {
    let name = turmoil::reverse_lookup(peer.ip()).unwrap_or_else(|| peer.ip().to_string());
    format!("{name}:{}", peer.port())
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
