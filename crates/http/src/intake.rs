//! A request's body, and a WebSocket's messages, within their limits of bytes and of time.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures::FutureExt as _;
use futures::future::BoxFuture;
use http_body_util::BodyExt as _;
use hyper::body::{Body as _, Incoming};
use hyper::http::request::Parts;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::OwnedSemaphorePermit;

use super::answer::Answer;
use super::fields::Fields;
use restante_broker::Desk;
use restante_broker::metrics::limits::Limit;
use restante_proto::limits;
use restante_runtime as runtime;

/// So much more of a body that is not taken is read, so that its sender comes to read the answer.
const DRAINED: usize = 2 * limits::HTTP_BODY_BYTES_MAX;

/// Why a body was not read.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum BadBody {
    /// It is larger than bodies may be.
    #[error("the body is larger than {} bytes", limits::HTTP_BODY_BYTES_MAX)]
    TooLarge,
    /// It did not arrive in time.
    #[error("the body did not arrive within {:?}", limits::HTTP_BODY_TIMEOUT)]
    Slow,
    /// Those of others take all the room there is.
    #[error("the bodies on their way have {} bytes now, which is all that is allowed", limits::HTTP_BODIES_BYTES_MAX)]
    NoRoom,
    /// The connection failed, or the body is not encoded as its headers say.
    #[error("the body cannot be read: {0}")]
    Broken(String),
}

/// The room that a body takes: a request's until it is answered, an answer's until it is handed over.
pub(super) type Room = Option<OwnedSemaphorePermit>;

/// Reads the fields of a body.
pub(super) async fn read(desk: &Desk, head: &Parts, body: Incoming) -> Result<(Fields, Room), Answer> {
    let (bytes, room) = read_raw(desk, body).await?;
    let fields = match head.uri.path() {
        // Whoever wants no more than the usual may leave the body out.
        path if path.ends_with("/attach") => Fields::read_or_none(&bytes),
        _ => Fields::read(&bytes),
    };
    Ok((fields?, room))
}

/// Reads a body as it is.
pub(super) async fn read_raw(desk: &Desk, body: Incoming) -> Result<(Vec<u8>, Room), BadBody> {
    let reading = read_bytes(desk, body);
    let Ok(read) = runtime::timeout(limits::HTTP_BODY_TIMEOUT, reading).await else { return Err(BadBody::Slow) };
    match &read {
        Err(BadBody::NoRoom) => desk.metrics().hit(Limit::HttpBodies),
        Err(BadBody::TooLarge) => desk.metrics().hit(Limit::HttpBody),
        _ => {}
    }
    read
}

async fn read_bytes(desk: &Desk, mut body: Incoming) -> Result<(Vec<u8>, Room), BadBody> {
    let most = limits::HTTP_BODY_BYTES_MAX;
    if body.size_hint().lower() > (most + DRAINED) as u64 {
        return Err(BadBody::TooLarge);
    }
    let mut bytes = Vec::new();
    let mut room: Room = None;
    let (mut total, mut refused) = (0, false);
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|error| BadBody::Broken(error.to_string()))?;
        let Ok(data) = frame.into_data() else { continue };
        total += data.len();
        refused |= total > most;
        if total > most + DRAINED {
            break;
        }
        if refused {
            (bytes, room) = (Vec::new(), None);
            continue;
        }
        // Only what has arrived takes room: whoever sends slowly keeps none that he does not use.
        let taken = total.saturating_sub(limits::HTTP_SMALL_BYTES).min(data.len());
        let permits =
            runtime::timeout(limits::HTTP_ROOM_TIMEOUT, desk.bodies().clone().acquire_many_owned(taken as u32)).await;
        let Ok(permits) = permits else {
            refused = true;
            (bytes, room) = (Vec::new(), None);
            continue;
        };
        let permits = permits.map_err(|error| BadBody::Broken(error.to_string()))?;
        match &mut room {
            Some(room) => room.merge(permits),
            None => room = Some(permits),
        }
        bytes.extend_from_slice(&data);
    }
    match refused {
        false => Ok((bytes, room)),
        true if total > most => Err(BadBody::TooLarge),
        true => Err(BadBody::NoRoom),
    }
}

/// What a WebSocket reads from. Nobody is told how much of a message is there before all of it is, so that it is counted here:
/// it takes room as a body does, until it is answered.
pub(super) struct Arriving<S> {
    desk: Desk,
    stream: S,
    /// Bytes that came and were not answered yet.
    bytes: usize,
    room: Room,
    /// More of it: nothing else is read before it is there.
    awaited: Option<BoxFuture<'static, Room>>,
    /// When a message that takes room has to be there.
    late: Option<Pin<Box<tokio::time::Sleep>>>,
}

impl<S> Arriving<S> {
    pub fn new(desk: Desk, stream: S) -> Self {
        Self { desk, stream, bytes: 0, room: None, awaited: None, late: None }
    }

    /// So much of what came is dealt with.
    pub fn dealt_with(&mut self, bytes: usize) {
        self.bytes = self.bytes.saturating_sub(bytes);
        if self.bytes <= limits::HTTP_SMALL_BYTES {
            (self.room, self.awaited, self.late) = (None, None, None);
        }
    }

    /// More came: it takes room before anything else does.
    fn count(&mut self, bytes: usize) {
        self.bytes += bytes;
        let has = self.room.as_ref().map_or(0, OwnedSemaphorePermit::num_permits);
        let more = self.bytes.saturating_sub(limits::HTTP_SMALL_BYTES + has);
        if more > 0 {
            let acquired = self.desk.bodies().clone().acquire_many_owned(more as u32);
            let within = runtime::timeout(limits::HTTP_ROOM_TIMEOUT, acquired);
            self.awaited = Some(async move { within.await.ok()?.ok() }.boxed());
        }
    }

    /// Waits for the room that is missing.
    fn poll_room(&mut self, task: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Some(awaited) = &mut self.awaited else { return Poll::Ready(Ok(())) };
        let found = ready!(awaited.as_mut().poll(task));
        self.awaited = None;
        let Some(permits) = found else {
            self.desk.metrics().hit(Limit::HttpBodies);
            return Poll::Ready(Err(io::Error::new(io::ErrorKind::QuotaExceeded, BadBody::NoRoom)));
        };
        match &mut self.room {
            Some(room) => room.merge(permits),
            None => {
                self.room = Some(permits);
                self.late = Some(Box::pin(runtime::sleep(limits::HTTP_BODY_TIMEOUT)));
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Arriving<S> {
    fn poll_read(self: Pin<&mut Self>, task: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        ready!(this.poll_room(task))?;
        let before = buffer.filled().len();
        match Pin::new(&mut this.stream).poll_read(task, buffer) {
            Poll::Ready(Ok(())) => {
                this.count(buffer.filled().len() - before);
                Poll::Ready(Ok(()))
            }
            Poll::Pending if this.late.as_mut().is_some_and(|late| late.as_mut().poll(task).is_ready()) => {
                Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, BadBody::Slow)))
            }
            other => other,
        }
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Arriving<S> {
    fn poll_write(self: Pin<&mut Self>, task: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().stream).poll_write(task, bytes)
    }

    fn poll_flush(self: Pin<&mut Self>, task: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_flush(task)
    }

    fn poll_shutdown(self: Pin<&mut Self>, task: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_shutdown(task)
    }
}
