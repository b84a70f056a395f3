//! The task that owns the connection and moves frames between the socket and the session.

use std::future::{Future, poll_fn};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use bytes::{Buf, BytesMut};
use tokio::io::{AsyncReadExt, AsyncWrite, AsyncWriteExt};

use super::background::{Background, Progress, await_answer};
use super::dialer::{Dial, DialError, Dialer};
use super::shared::{Observation, Shared};
use crate::session::{AttemptId, Output};
use restante_proto::ServerAddress;
use restante_proto::limits;
use restante_proto::security::auth::Secret;
use restante_proto::wire::frame;
use restante_runtime as runtime;
use restante_runtime::tls::TlsError;
use restante_runtime::{BoxFuture, Connection, Event, WatchSender};

/// Size of the read buffer. Payloads are handed to the application as slices of it.
const READ_BYTES: usize = 128 << 10;
/// The read buffer is replaced when it has less spare capacity than this, to avoid small reads.
const READ_BYTES_MIN: usize = 16 << 10;
/// Time allowed for writing the final frames when the client closes.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(200);

/// The socket and its buffers.
struct Driver {
    shared: Arc<Shared>,
    dialer: Dialer,
    fetching: Option<BoxFuture<'static, Result<Secret, String>>>,
    connecting: Option<Dial>,
    background: Background,
    connection: Option<Connection>,
    inbound: BytesMut,
    outbound: BytesMut,
    /// The last write returned `Pending`.
    stalled: bool,
    /// Empty between uses, and kept for its capacity.
    observations: Vec<Observation>,
    server: WatchSender<Option<ServerAddress>>,
}

/// Fails all pending futures. Otherwise they would hang if the async runtime shut down before the client.
impl Drop for Driver {
    fn drop(&mut self) {
        let abandon = || self.shared.with(|state, _| state.session.abandon());
        // After a panic the session may be inconsistent, and a second panic escaping from `drop` would abort the
        // process.
        let _ = catch_unwind(AssertUnwindSafe(abandon));
    }
}

/// The reasons the driver woke up.
#[derive(Default)]
struct Wakeup {
    /// Number of bytes read.
    read: usize,
    wrote: bool,
    /// A stalled write made progress.
    unstalled: bool,
    fetched: Option<Result<Secret, String>>,
    connected: Option<Result<Connection, DialError>>,
    progress: Option<Progress>,
    lost: Option<String>,
    /// In TLS 1.3, a client learns only from its first read that its certificate was rejected.
    tls_failure: Option<TlsError>,
    notified: bool,
    tick: bool,
}

/// Drives a client's session until it finishes.
pub(crate) async fn drive(shared: Arc<Shared>, dialer: Dialer, server: WatchSender<Option<ServerAddress>>) {
    let mut driver = Driver {
        shared,
        dialer,
        fetching: None,
        connecting: None,
        background: Background::default(),
        connection: None,
        inbound: BytesMut::new(),
        outbound: BytesMut::new(),
        stalled: false,
        observations: Vec::new(),
        server,
    };
    let mut deadline = runtime::now();
    let mut sleep = std::pin::pin!(runtime::sleep_until(deadline));
    loop {
        if !driver.run_actions() {
            return driver.shut_down().await;
        }
        let next = driver.fill();
        if let Some(next) = next {
            let next = driver.shared.instant(next);
            // Only move the timer earlier: a spurious tick is cheaper than resetting the timer for every frame.
            if sleep.is_elapsed() || next < deadline {
                // `Sleep::reset` would take the deadline on tokio's clock, which need not be the host's.
                deadline = next;
                sleep.set(runtime::sleep_until(deadline));
            }
        }
        let wakeup = driver.wait(sleep.as_mut(), next.is_some()).await;
        driver.report(wakeup);
    }
}

impl Driver {
    /// Executes the session's pending actions. Returns `false` once the session has finished.
    fn run_actions(&mut self) -> bool {
        loop {
            let actions = self.shared.take_actions(&mut self.observations);
            for observation in self.observations.drain(..) {
                runtime::observe(|| event(observation));
            }
            if actions.is_empty() {
                return true;
            }
            for action in actions {
                match action {
                    Output::FetchToken => self.fetching = self.dialer.fetch_token(),
                    Output::Connect { address } => self.connecting = Some(self.dialer.connect(address)),
                    Output::Disconnect => self.disconnect(),
                    Output::MoveToBackground(id) => self.move_to_background(id),
                    Output::Resume(id) => self.connecting = self.background.take(id),
                    Output::Cancel(id) => drop(self.background.take(id)),
                    Output::Attached(server) => {
                        runtime::observe(|| attached_event(server.as_ref()));
                        // Sending fails if there is no watcher, which is fine.
                        let _ = self.server.send(server);
                    }
                    Output::Finish => return false,
                    _ => unreachable!("other outputs are handled by the shared state"),
                }
            }
        }
    }

    fn disconnect(&mut self) {
        self.fetching = None;
        self.connecting = None;
        self.connection = None;
        self.inbound = BytesMut::new();
        self.outbound.clear();
        self.stalled = false;
    }

    fn move_to_background(&mut self, id: AttemptId) {
        // The copies leave the large buffers behind.
        let copy = |buffer: &BytesMut| BytesMut::from(&buffer[..]);
        let handshake = self.connection.take().map(|it| await_answer(it, copy(&self.inbound), copy(&self.outbound)));
        if let Some(dial) = handshake.or(self.connecting.take()) {
            self.background.add(id, dial);
        }
        self.disconnect();
    }

    /// Refills the write buffer if it is empty, and returns the time of the session's next tick.
    fn fill(&mut self) -> Option<Duration> {
        let Self { shared, outbound, connection, .. } = self;
        shared.with(|state, now| {
            if outbound.is_empty() && connection.is_some() {
                outbound.clear();
                state.session.transmit(now, outbound);
            }
            state.session.next_tick()
        })
    }

    /// Polls the socket, the timer and the application until one needs attention. Both socket directions are polled
    /// each time, so neither starves the other.
    async fn wait(&mut self, mut sleep: Pin<&mut tokio::time::Sleep>, timed: bool) -> Wakeup {
        let Self { shared, fetching, connecting, background, connection, inbound, outbound, stalled, .. } = self;
        poll_fn(|context| {
            let mut wakeup = Wakeup::default();
            if let Some(future) = fetching
                && let Poll::Ready(result) = future.as_mut().poll(context)
            {
                *fetching = None;
                wakeup.fetched = Some(result);
            }
            if let Some(future) = connecting
                && let Poll::Ready(result) = future.as_mut().poll(context)
            {
                *connecting = None;
                wakeup.connected = Some(result);
            }
            wakeup.progress = background.poll(context);
            if let Some(Connection { reader, writer, .. }) = connection {
                while !outbound.is_empty() && wakeup.lost.is_none() {
                    match Pin::new(&mut *writer).poll_write(context, outbound) {
                        Poll::Ready(Ok(0)) => wakeup.lost = Some("write returned zero bytes".to_owned()),
                        Poll::Ready(Ok(bytes)) => {
                            outbound.advance(bytes);
                            wakeup.wrote = outbound.is_empty();
                            wakeup.unstalled |= std::mem::take(stalled);
                        }
                        Poll::Ready(Err(error)) => wakeup.lost = Some(error.to_string()),
                        Poll::Pending => {
                            *stalled = true;
                            break;
                        }
                    }
                }
                // TLS keeps what the socket did not take, and sends it only when it is written to or flushed again.
                if outbound.is_empty()
                    && let Poll::Ready(Err(error)) = Pin::new(&mut *writer).poll_flush(context)
                {
                    wakeup.lost.get_or_insert_with(|| error.to_string());
                }
                // Rewind the buffer unless a payload still references it, so that reads keep to the few pages that are
                // resident and in the CPU's cache.
                if inbound.is_empty() {
                    let _ = inbound.try_reclaim(READ_BYTES);
                }
                if inbound.capacity() - inbound.len() < READ_BYTES_MIN {
                    inbound.reserve(READ_BYTES);
                }
                // Read even after a write error: the buffered data may contain publish acks or the reason for the
                // disconnect.
                match std::pin::pin!(reader.read_buf(inbound)).poll(context) {
                    Poll::Ready(Ok(0)) => {
                        wakeup.lost.get_or_insert_with(|| "the server closed the connection".to_owned());
                    }
                    Poll::Ready(Ok(bytes)) => wakeup.read = bytes,
                    Poll::Ready(Err(error)) => {
                        wakeup.tls_failure = TlsError::of(&error).cloned();
                        wakeup.lost = Some(error.to_string());
                    }
                    Poll::Pending => {}
                }
            }
            wakeup.notified = shared.poll_notified(context);
            wakeup.tick = timed && sleep.as_mut().poll(context).is_ready();
            let Wakeup { read, wrote, unstalled, fetched, connected, progress, lost, notified, tick, tls_failure: _ } =
                &wakeup;
            let has_result = fetched.is_some() || connected.is_some() || progress.is_some() || lost.is_some();
            if *read > 0 || *wrote || *unstalled || *notified || *tick || has_result {
                Poll::Ready(wakeup)
            } else {
                Poll::Pending
            }
        })
        .await
    }

    /// Feeds a wakeup to the session: received frames first, then any disconnect.
    fn report(&mut self, wakeup: Wakeup) {
        let mut violation = None;
        let Self { shared, connection, inbound, .. } = self;
        shared.with(|state, now| {
            let session = &mut state.session;
            if let Some(token) = wakeup.fetched {
                session.token_fetched(now, token);
            }
            match wakeup.connected {
                Some(Ok(opened)) => {
                    *connection = Some(opened);
                    session.connected(now);
                }
                Some(Err(DialError::Io(cause))) => session.disconnected(now, cause),
                Some(Err(DialError::Tls(reason))) => session.tls_failed(now, reason),
                Some(Err(DialError::Plaintext)) => session.credentials_withheld(now),
                None => {}
            }
            if wakeup.unstalled {
                session.on_write_progress(now);
            }
            let mut lost = wakeup.lost;
            if wakeup.read > 0 {
                session.on_bytes_received(now, wakeup.read, inbound.len() > wakeup.read);
                loop {
                    match frame::split(inbound, limits::CLIENT_FRAME_BYTES_MAX) {
                        Ok(Some(frame)) => violation = session.received(now, &frame).or(violation.take()),
                        Ok(None) => break,
                        Err(error) => {
                            lost = Some(format!("protocol violation by the server: {error}"));
                            violation.clone_from(&lost);
                            break;
                        }
                    }
                }
            }
            if let Some(cause) = lost {
                match wakeup.tls_failure {
                    Some(reason) => session.tls_failed(now, reason),
                    None => session.disconnected(now, cause),
                }
                *connection = None;
            }
            match wakeup.progress {
                Some(Progress::Ready(id)) => session.attempt_ready(now, id),
                Some(Progress::Failed(id)) => session.attempt_failed(id),
                None => {}
            }
        });
        if let Some(reason) = violation {
            runtime::observe(|| Event::ClientProtocolViolation { reason: reason.clone() });
        }
        if self.connection.is_none() {
            self.inbound = BytesMut::new();
            self.outbound.clear();
        }
    }

    /// Writes the remaining frames within [`SHUTDOWN_TIMEOUT`] and closes the connection.
    async fn shut_down(&mut self) {
        let Some(Connection { mut writer, .. }) = self.connection.take() else { return };
        let outbound = &mut self.outbound;
        self.shared.with(|state, now| state.session.transmit(now, outbound));
        // Errors are ignored: failing to write these frames is equivalent to losing the connection.
        let _ = runtime::timeout(SHUTDOWN_TIMEOUT, async {
            writer.write_all_buf(outbound).await?;
            writer.shutdown().await
        })
        .await;
    }
}

fn event(observation: Observation) -> Event {
    match observation {
        Observation::PublishAck { sequence, accepted } => {
            Event::ClientPublishAck { sequence: sequence.0, offset: accepted }
        }
        Observation::Acked { consumer, up_to } => Event::ClientAckConfirmed { consumer, up_to },
    }
}

fn attached_event(server: Option<&ServerAddress>) -> Event {
    Event::ClientConnection { server: server.map(|server| server.name.to_string()) }
}
