//! Reads request bodies and WebSocket messages within their size, memory and time limits.
//!
//! A body that outgrows [`limits::HTTP_SMALL_BYTES`] reserves memory once, for its declared length or else for the
//! largest allowed. Reserving piece by piece would let half-received bodies fill the pool and wait for each other.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use axum::body::{Body, HttpBody as _};
use futures::FutureExt as _;
use futures::future::BoxFuture;
use http_body_util::BodyExt as _;
use restante_broker::{Broker, Caller, PoolPermit, Transfer};
use restante_proto::{ConsumerId, limits};
use restante_runtime as runtime;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// An oversized body is read and discarded up to this multiple of the limit, so that its sender gets far enough to read the
/// error.
const DRAIN_FACTOR: usize = 3;

/// Why a request body could not be read.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum BodyError {
    /// The body exceeds the size limit.
    #[error("the request body exceeds the limit of {0} bytes")]
    TooLarge(usize),
    /// The body has stopped arriving.
    #[error("less than {} KiB of the request body arrived within {:?}", limits::HTTP_CHUNK_BYTES >> 10, limits::HTTP_BODY_TIMEOUT)]
    Slow,
    /// The connection was evicted while the body was arriving.
    #[error(
        "the request body did not arrive within {:?} while other clients were waiting for the server; retry",
        limits::SLOW_TRANSFER
    )]
    Evicted,
    /// Other requests hold the whole buffer budget.
    #[error("request bodies in flight have used up their share of the server's memory limit; retry shortly")]
    NoCapacity,
    /// The connection failed, or the body's encoding does not match its headers.
    #[error("cannot read the request body: {0}")]
    Broken(String),
}

/// A share of the server's buffer budget. A request holds it until it is answered, a response until it is written.
pub(crate) type BufferPermit = Option<PoolPermit>;

/// Reads a whole request body, charging it to the buffer budget.
pub(crate) async fn read_body(broker: &Broker, body: Body) -> Result<(Vec<u8>, BufferPermit), BodyError> {
    match read_bytes(broker, body).await {
        Err(BodyError::Broken(_)) if broker.holder().is_evicted() => Err(BodyError::Evicted),
        read => read,
    }
}

/// Returns the unused part of the permit for a body of `bytes` that has arrived. The rest now waits for the cluster.
fn mark_received(permit: &BufferPermit, bytes: usize) {
    if let Some(permit) = permit {
        permit.shrink_to(bytes.saturating_sub(limits::HTTP_SMALL_BYTES));
        permit.pin();
    }
}

/// Whether `bytes` that follow `received` ones are enough progress to restart the timeout. A trickle must not hold a permit.
fn completes_chunk(received: usize, bytes: usize) -> bool {
    received % limits::HTTP_CHUNK_BYTES + bytes >= limits::HTTP_CHUNK_BYTES
}

async fn read_bytes(broker: &Broker, mut body: Body) -> Result<(Vec<u8>, BufferPermit), BodyError> {
    let max = broker.settings().max_http_body();
    if body.size_hint().lower() > (max * DRAIN_FACTOR) as u64 {
        return Err(BodyError::TooLarge(max));
    }
    let expected = body.size_hint().exact().map_or(max, |length| length as usize);
    let mut bytes = Vec::new();
    let mut permit: BufferPermit = None;
    let mut total = 0;
    let mut rejected = false;
    let mut deadline = runtime::now() + limits::HTTP_BODY_TIMEOUT;
    loop {
        let next = runtime::timeout(deadline.saturating_duration_since(runtime::now()), body.frame());
        let Some(frame) = next.await.map_err(|_| BodyError::Slow)? else { break };
        let frame = frame.map_err(|error| BodyError::Broken(error.to_string()))?;
        let Ok(data) = frame.into_data() else { continue };
        if completes_chunk(total, data.len()) {
            deadline = runtime::now() + limits::HTTP_BODY_TIMEOUT;
        }
        total += data.len();
        if total > max * DRAIN_FACTOR {
            break;
        }
        rejected |= total.max(expected) > max;
        if !rejected && permit.is_none() && total > limits::HTTP_SMALL_BYTES {
            permit = broker.reserve_request_body(expected.saturating_sub(limits::HTTP_SMALL_BYTES)).await;
            rejected = permit.is_none();
        }
        if rejected {
            bytes = Vec::new();
            permit = None;
        } else {
            bytes.extend_from_slice(&data);
        }
    }
    mark_received(&permit, total);
    match rejected {
        false => Ok((bytes, permit)),
        true if total > max => Err(BodyError::TooLarge(max)),
        true => Err(BodyError::NoCapacity),
    }
}

/// The transport of a WebSocket, which charges incoming bytes to the buffer budget until their message is answered.
///
/// tungstenite does not report partial messages, so the bytes have to be counted below it.
pub(crate) struct MeteredStream<S> {
    broker: Broker,
    stream: S,
    /// Bytes received and not yet answered.
    bytes: usize,
    permit: BufferPermit,
    /// A pending request for budget. Reads are paused until it completes.
    pending_permit: Option<BoxFuture<'static, BufferPermit>>,
    /// When a message that holds budget must have grown by a chunk.
    deadline: Option<Pin<Box<tokio::time::Sleep>>>,
    /// The queue consumer whose leases are renewed while a large message arrives, because its extensions wait behind that.
    pub consumer: Option<(Caller, ConsumerId)>,
    transfer: Option<Transfer>,
}

impl<S> MeteredStream<S> {
    pub fn new(broker: Broker, stream: S) -> Self {
        Self {
            broker,
            stream,
            bytes: 0,
            permit: None,
            pending_permit: None,
            deadline: None,
            consumer: None,
            transfer: None,
        }
    }

    /// Returns the transport, and gives back the budget.
    pub fn into_inner(self) -> S {
        self.stream
    }

    /// Whether a large message is arriving. It has a timeout of its own.
    pub fn is_receiving(&self) -> bool {
        self.deadline.is_some()
    }

    /// Marks the incoming message as complete.
    pub fn mark_received(&mut self) {
        // The message is in memory whether or not it got a permit, and nothing would poll for one meanwhile.
        self.pending_permit = None;
        mark_received(&self.permit, self.bytes);
    }

    /// Marks `bytes` received bytes as handled.
    pub fn release(&mut self, bytes: usize) {
        self.bytes = self.bytes.saturating_sub(bytes);
        if self.bytes <= limits::HTTP_SMALL_BYTES {
            self.permit = None;
            self.pending_permit = None;
            self.deadline = None;
            self.transfer = None;
        }
    }

    /// Counts `bytes` newly received bytes, and requests budget once the message is no longer small.
    fn charge(&mut self, bytes: usize) {
        if let Some(deadline) = self.deadline.as_mut().filter(|_| completes_chunk(self.bytes, bytes)) {
            deadline.set(runtime::sleep(limits::HTTP_BODY_TIMEOUT));
        }
        self.bytes += bytes;
        if self.permit.is_none() && self.bytes > limits::HTTP_SMALL_BYTES {
            self.transfer = self.consumer.as_ref().map(|(caller, consumer)| caller.start_transfer(&[*consumer]));
            let broker = self.broker.clone();
            let max = self.broker.settings().max_http_body() - limits::HTTP_SMALL_BYTES;
            self.pending_permit = Some(async move { broker.reserve_request_body(max).await }.boxed());
        }
    }

    /// Waits for the requested budget.
    fn poll_permit(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Some(pending) = &mut self.pending_permit else { return Poll::Ready(Ok(())) };
        self.permit = ready!(pending.as_mut().poll(cx));
        self.pending_permit = None;
        if self.permit.is_none() {
            return Poll::Ready(Err(io::Error::new(io::ErrorKind::QuotaExceeded, BodyError::NoCapacity)));
        }
        self.deadline = Some(Box::pin(runtime::sleep(limits::HTTP_BODY_TIMEOUT)));
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for MeteredStream<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        ready!(this.poll_permit(cx))?;
        let before = buffer.filled().len();
        match Pin::new(&mut this.stream).poll_read(cx, buffer) {
            Poll::Ready(Ok(())) => {
                this.charge(buffer.filled().len() - before);
                Poll::Ready(Ok(()))
            }
            Poll::Pending if this.deadline.as_mut().is_some_and(|deadline| deadline.as_mut().poll(cx).is_ready()) => {
                Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, BodyError::Slow)))
            }
            other => other,
        }
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for MeteredStream<S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().stream).poll_write(cx, bytes)
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_shutdown(cx)
    }
}
