//! Reads a client's frames and passes them to its pipeline.

use std::future::Future;
use std::io;

use bytes::Bytes;
use restante_broker::metrics::limits::Limit;
use restante_broker::raft::link::{FrameReader, decode_payload};
use restante_broker::{Broker, Caller, Pipeline, PoolPermit, Replier, SubmitError, Transfer};
use restante_proto::request::command;
use restante_proto::wire::client::{REQUEST_KIND, Reply, Request};
use restante_proto::wire::frame::Frame;
use restante_proto::wire::mismatch;
use restante_proto::{ErrorCode, limits};
use restante_runtime as runtime;
use restante_runtime::Probe;

use crate::native::input::Input;
use crate::native::requests::RequestHandler;
use crate::native::timeouts::{IDLE_TIMEOUT, KEEPALIVE_INTERVAL, MIN_PROGRESS_BYTES};

const READ_CHUNK_BYTES: usize = 64 << 10;

/// Why the reader stops.
enum Stop {
    /// The client said goodbye or closed the connection.
    Disconnected,
    Io(io::Error),
    /// The pipeline is closing, and the client will retry elsewhere.
    Closed,
    /// The client broke the protocol.
    Rejected(ErrorCode),
}

impl From<io::Error> for Stop {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::InvalidData => Self::Rejected(ErrorCode::Malformed(error.to_string())),
            _ => Self::Io(error),
        }
    }
}

impl From<SubmitError> for Stop {
    fn from(error: SubmitError) -> Self {
        match error {
            SubmitError::Closed => Self::Closed,
            SubmitError::Rejected(code) => Self::Rejected(code),
        }
    }
}

fn malformed(reason: impl ToString) -> Stop {
    Stop::Rejected(ErrorCode::Malformed(reason.to_string()))
}

/// Reads until the client disconnects. If the server ends the session instead, this never returns: the writer closes
/// the connection after it has sent the reason.
pub(crate) async fn read_frames(caller: &Caller, pipeline: &Pipeline, frames: FrameReader) -> io::Result<()> {
    let broker = caller.broker();
    let mut frames = Input::new(frames);
    frames.socket.release();
    let reader = Reader { broker, pipeline, replier: pipeline.replier() };
    let mut requests = RequestHandler::new(caller, pipeline);
    let stop = loop {
        if let Err(stop) = reader.read_available(&mut frames, &mut requests).await {
            break stop;
        }
    };
    match stop {
        Stop::Disconnected => return Ok(()),
        Stop::Io(error) => return Err(error),
        Stop::Closed => {}
        Stop::Rejected(error_code) => {
            tracing::debug!(%error_code, "rejected a client");
            if matches!(error_code, ErrorCode::Malformed(_)) {
                broker.metrics().hit(Limit::Frames);
            }
            reader.replier.close_with(Reply::Rejected { request_id: None, error_code });
        }
    }
    std::future::pending().await
}

struct Reader<'a> {
    broker: &'a Broker,
    pipeline: &'a Pipeline,
    replier: Replier,
}

impl Reader<'_> {
    /// Waits for a frame, then handles it and all frames that arrived with it.
    async fn read_available(&self, frames: &mut Input, requests: &mut RequestHandler<'_>) -> Result<(), Stop> {
        let (first, mut permit) = self.next_frame(&mut frames.socket).await?.ok_or(Stop::Disconnected)?;
        self.pipeline.input_received();
        if let Some(permit) = &permit {
            // Once the client has read its replies, the frame waits only for the cluster.
            self.with_keepalive(self.pipeline.ready()).await?;
            permit.pin();
        }
        let mut next = Ok(Some(first));
        loop {
            // Submit consecutive commands as one run, so that they share a batch.
            let mut run = Vec::new();
            let other = loop {
                match next {
                    Ok(Some(Frame { kind: command::KIND, payload })) => run.push(payload),
                    other => break other,
                }
                next = frames.buffered();
            };
            if !run.is_empty() {
                self.submit(run, frames).await?;
            }
            let Some(frame) = other? else {
                // More frames may have been read ahead meanwhile.
                permit = None;
                next = frames.buffered();
                if matches!(next, Ok(None)) {
                    return Ok(());
                }
                continue;
            };
            let request = match frame.kind {
                REQUEST_KIND => match decode_payload::<Request>(&frame.payload) {
                    Ok(request) => Ok(request),
                    Err(error) => {
                        Err(mismatch::reject_unknown(frame.kind, &frame.payload).ok_or_else(|| malformed(error))?)
                    }
                },
                kind => return Err(malformed(format!("unknown frame kind {kind}"))),
            };
            drop((frame, permit.take()));
            self.with_keepalive(self.pipeline.ready()).await?;
            match request {
                Err(rejection) => self.replier.send(rejection),
                Ok(Request::Ping(sequence)) => {
                    // Idle clients send pings, so no timer is needed to free their buffers.
                    frames.socket.release();
                    self.replier.send(Reply::Pong(sequence));
                }
                Ok(Request::Flush) => self.pipeline.flush(),
                Ok(Request::Goodbye) => return Err(Stop::Disconnected),
                Ok(Request::Hello { .. }) => return Err(malformed("duplicate hello")),
                // Boxed, so that idle connections do not pay for the size of this future.
                Ok(request) => self.with_keepalive(Box::pin(requests.handle(request))).await,
            }
            next = frames.buffered();
        }
    }

    /// Submits a run of commands. While it waits under backpressure, the commands of consumers overtake it.
    async fn submit(&self, mut run: Vec<Bytes>, frames: &mut Input) -> Result<(), SubmitError> {
        let bytes = run.iter().map(Bytes::len).sum();
        let reads_ahead = self.pipeline.would_wait(bytes) && frames.overtake(self.pipeline, &mut run);
        tokio::select! {
            biased;
            submitted = self.with_keepalive(self.pipeline.submit(&run)) => submitted,
            never = frames.read_ahead(self.pipeline, bytes), if reads_ahead => match never {},
        }
    }

    /// Reads the next frame. For a large frame it first acquires a memory permit, because many clients could each send
    /// half of one.
    async fn next_frame(&self, reader: &mut FrameReader) -> io::Result<Option<(Frame, Option<PoolPermit>)>> {
        let mut permit = None;
        let mut transfer = None::<Transfer>;
        let mut keepalive_at = None::<runtime::Instant>;
        // The progress that a large frame must reach, and the deadline for it.
        let mut due = (0, runtime::now());
        loop {
            if let Some(frame) = reader.buffered()? {
                return Ok(Some((frame, permit)));
            }
            let length = reader.frame_len();
            let mut max = READ_CHUNK_BYTES;
            let mut timeout = IDLE_TIMEOUT;
            if length > limits::FRAME_SMALL_BYTES {
                if permit.is_none() {
                    permit = Some(self.with_keepalive(self.broker.reserve_frame(length)).await);
                }
                // The client's extensions and pings wait behind this frame. Its consumers may still be resuming.
                if transfer.as_ref().is_none_or(Transfer::is_empty) {
                    transfer = Some(self.pipeline.start_transfer());
                }
                if keepalive_at.take_if(|at| *at <= runtime::now()).is_some() {
                    self.replier.send(Reply::Pong(0));
                }
                keepalive_at.get_or_insert_with(|| runtime::now() + KEEPALIVE_INTERVAL);
                // Do not read past this frame: the next one has no permit.
                max = length - reader.buffered_len();
                // Require steady progress instead of a fixed timeout. A large message on a slow link would otherwise
                // fail on every retry, while a trickle would hold the permit forever.
                if reader.buffered_len() >= due.0 {
                    due = (reader.buffered_len() + MIN_PROGRESS_BYTES, runtime::now() + IDLE_TIMEOUT);
                }
                timeout = due.1.saturating_duration_since(runtime::now());
            }
            match runtime::timeout(timeout, reader.read_more(max)).await {
                Ok(Ok(true)) => {}
                Ok(Ok(false)) => return Ok(None),
                Ok(Err(error)) => return Err(error),
                Err(_) => return Err(io::Error::new(io::ErrorKind::TimedOut, "the client timed out")),
            }
        }
    }

    /// Runs `work` while reads are paused, sending keepalives. Otherwise the client would fail over and overload the
    /// next server.
    async fn with_keepalive<T>(&self, work: impl Future<Output = T>) -> T {
        let mut work = std::pin::pin!(work);
        loop {
            if let Ok(output) = runtime::timeout(KEEPALIVE_INTERVAL, work.as_mut()).await {
                return output;
            }
            runtime::probe(Probe::ClientBackpressured);
            self.replier.send(Reply::Pong(0));
        }
    }
}
