//! An inbox over a WebSocket: the server pushes messages, and the client acks and sends.

use axum::Extension;
use axum::extract::Request;
use axum::response::Response;
use futures::{SinkExt as _, StreamExt as _};
use hyper_tungstenite::HyperWebsocket;
use hyper_tungstenite::tungstenite::Error;
use hyper_tungstenite::tungstenite::protocol::Message as Frame;
use restante_broker::{Caller, InboxPage, OnlineGuard, PeekOptions, PushPermit, RequestSession};
use restante_proto::limits;
use restante_proto::{Epoch, ErrorCode, Name, Offset, RegistrationId};
use restante_runtime as runtime;
use restante_runtime::WatchReceiver;
use restante_state::ConsumerKind;

use super::deliveries::submit_nack;
use super::events::{peek_again, push_permit};
use super::frames::{self, Ack, ClientFrame, ServerFrame};
use super::inbox::submit_ack;
use super::messages::send_one;
use super::socket::{self, CONTROL_FRAME_OVERHEAD_BYTES, Ending, MISSED_PINGS_MAX, PING_INTERVAL, Stream, send_frame};
use crate::transport::context::Context;
use crate::v1::extract::{ClientPath, PathParameters};
use crate::v1::headers::{Trace, check_key};
use crate::v1::model::{AckRequest, Inbox, Message};
use crate::v1::problem::Problem;
use crate::v1::query::Query;

/// A WebSocket frame.
#[cfg(test)]
#[derive(Debug, utoipa::ToSchema)]
#[allow(dead_code, reason = "only describes the schema")]
pub struct SocketFrames {
    /// From the server: `inbox`, `message`, `acked`, `nacked`, `sent` or `problem`. From the client: `ack`, `nack` or
    /// `send`.
    r#type: String,
}

/// Opens a WebSocket to an inbox. Every frame is a JSON object with a `type`.
///
/// The server sends `inbox` when the inbox's state changes, `message` for each message, and `acked`, `nacked`, `sent` or
/// `problem` in response to the client. The client sends `{"type": "ack", "up_to": 7}`, `{"type": "nack", "offset": 8}`
/// or `{"type": "send", "id": 1, "to": "bob", "payload": "hello"}`. A response repeats the frame's `id`, any JSON
/// value up to 1 KiB. Add an `idempotency_key` to make a send safe to retry, or `"receipt": true` to get a delivery receipt
/// in the inbox.
///
/// With `attach=true` the connection becomes the inbox's consumer and fences the previous one. The client is
/// online while it is open, and it is closed when another consumer attaches.
///
/// Before the server closes the connection, it sends a `problem`. The close frame has that problem's `code` as its
/// reason. Reconnect after the close codes 1001, 1012 and 1013.
#[cfg_attr(test, utoipa::path(
    get, path = "/v1/clients/{name}/inbox/socket", tag = "inbox", operation_id = "openSocket",
    params(
        ("name" = String, Path, description = "The client's name.", pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255),
        ("after" = Option<u64>, Query, description = "Return only messages after this offset. Requires `registration`.", minimum = 0),
        ("registration" = Option<u64>, Query, description = "The registration that `after` and acks of earlier messages belong to. If it has \
             ended, the socket sends the problem `registration_ended` and closes.", minimum = 0),
        ("attach" = Option<bool>, Query, description = "Attach as the inbox's consumer."),
        ("prefetch" = Option<u32>, Query, description = "With `attach`, the maximum number of unacked messages to deliver. Defaults to 1024.", minimum = 1, maximum = 65536),
    ),
    responses(
        (status = 101, description = "A WebSocket.", body = SocketFrames),
        (status = 400, description = "Invalid query.", body = Problem, content_type = "application/problem+json"),
        (status = 404, description = "`not_registered`", body = Problem, content_type = "application/problem+json"),
        (status = 409, description = "`attached_by_session`, `epoch_mismatch`", body = Problem, content_type = "application/problem+json"),
        (status = 426, description = "`upgrade_required`: the request is not a WebSocket handshake.", body = Problem, content_type = "application/problem+json"),
        (status = 504, description = "It is unknown whether the consumer was attached.", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn upgrade(
    Extension(context): Extension<Context>,
    Extension(caller): Extension<Caller>,
    parameters: PathParameters,
    mut request: Request,
) -> Result<Response, Problem> {
    let ClientPath(name) = ClientPath::parse(&parameters)?;
    let query = Query::from_uri(request.uri());
    // Validate the handshake before attaching, so that a rejected request changes nothing.
    let (response, upgraded) = socket::upgrade(&caller, &mut request)?;
    match prepare(&caller, &name, &query).await {
        Ok(socket) => context.upgrade.set(socket.serve(upgraded)),
        // Browsers hide why a handshake failed, and would retry with the same cursor forever.
        Err(problem) if problem == ErrorCode::RegistrationEnded.into() => {
            context.upgrade.set(socket::reject(caller, upgraded, problem));
        }
        Err(problem) => return Err(problem),
    }
    Ok(response)
}

/// Attaches if the query asks for it, and reads the first page of the inbox.
async fn prepare(caller: &Caller, name: &Name, query: &Query) -> Result<Socket, Problem> {
    let permit = push_permit(caller)?;
    let prefetch = query.count("prefetch", limits::PREFETCH_MAX as usize)?;
    let mut options =
        PeekOptions { after: query.after()?, registration: query.registration()?, ..PeekOptions::default() };
    let session = caller.connect()?;
    let mut guard = DetachGuard { session: &session, consumer: None };
    let mut online = None;
    if query.flag("attach")? {
        let prefetch = prefetch.map_or(limits::PREFETCH_DEFAULT, |prefetch| prefetch as u32);
        let (attached, stream) = session.attach_stream(name, options.registration, prefetch).await?;
        online = Some(stream);
        options.consumer = Some((attached.link.consumer, attached.link.epoch));
        guard.consumer = Some((attached.link.consumer, attached.link.epoch, attached.acked));
    }
    options.is_stream = true;
    let page = session.peek(name, options).await;
    // A successful attach has already fenced the previous consumer, so the error must not claim that nothing was done.
    let page =
        page.map_err(|failure| if options.consumer.is_some() { failure.after_partial_success() } else { failure })?;
    let consumer = options.consumer.or_else(|| unattached_identity(&page)).unwrap_or((page.registration, Epoch(0)));
    let shutdown = caller.broker().stopping();
    runtime::probe(restante_runtime::Probe::InboxWebSocketOpened);
    let caller = caller.clone();
    let name = name.clone();
    let first = Some(page);
    guard.consumer = None;
    Ok(Socket { caller, name, options, consumer, first, last_state: None, shutdown, online, _permit: permit })
}

/// Detaches a consumer whose WebSocket was never established, because the client left or the first peek failed. The
/// inbox would otherwise keep a consumer that does not exist.
struct DetachGuard<'a> {
    session: &'a RequestSession,
    consumer: Option<(RegistrationId, Epoch, Offset)>,
}

impl Drop for DetachGuard<'_> {
    fn drop(&mut self) {
        if let Some((registration, epoch, acked)) = self.consumer {
            self.session.detach_in_background(registration, epoch, acked);
        }
    }
}

/// One WebSocket connection.
struct Socket {
    caller: Caller,
    name: Name,
    options: PeekOptions,
    /// The registration and epoch used for acks.
    consumer: (RegistrationId, Epoch),
    first: Option<InboxPage>,
    /// The state last reported in an `inbox` frame.
    last_state: Option<(Offset, Epoch, ConsumerKind)>,
    shutdown: WatchReceiver<bool>,
    /// Set if this connection is the inbox's consumer.
    online: Option<OnlineGuard>,
    _permit: PushPermit,
}

impl Socket {
    /// Completes the upgrade and serves the connection until it closes.
    pub async fn serve(mut self, upgraded: HyperWebsocket) {
        let Some(mut socket) = socket::open(&self.caller, upgraded).await else { return self.detach().await };
        let ending = self.run(&mut socket).await.unwrap_or_else(|error| {
            tracing::debug!(client = %self.name, %error, "WebSocket failed");
            Ending::of_error(&error)
        });
        let is_closing = ending.is_some();
        if let Some(ending) = ending {
            ending.send(&mut socket).await;
        }
        // `socket` stays open while detaching, so that the connection still counts towards the limit.
        self.detach().await;
        if is_closing {
            socket::linger(socket).await;
        }
    }

    /// Detaches the consumer, if this connection attached one. Unacked messages will be redelivered.
    async fn detach(self) {
        let Some((registration, epoch)) = self.options.consumer else { return };
        drop(self.online);
        // A failure is harmless: the next consumer fences this one.
        if let Ok(session) = self.caller.connect() {
            let _ = session.detach(&self.name, registration, epoch, None).await;
        }
    }

    /// Exchanges frames. Returns why the server ends the connection, or `None` if the client has ended it.
    async fn run(&mut self, socket: &mut Stream) -> Result<Option<Ending>, Error> {
        if let Some(page) = self.first.take() {
            self.send_updates(socket, &page).await?;
        }
        let caller = self.caller.clone();
        let name = self.name.clone();
        let mut missed_pings = 0;
        loop {
            let peeking = peek_again(&caller, &name, PeekOptions { wait: PING_INTERVAL, ..self.options });
            let mut peeking = std::pin::pin!(peeking);
            // Handle the client's frames while the peek waits for messages.
            let page = loop {
                tokio::select! {
                    biased;
                    _ = self.shutdown.changed() => return Ok(Some(Problem::from(ErrorCode::Stopping).into())),
                    reason = caller.revoked() => return Ok(Some(Problem::from(reason).into())),
                    // Deliveries come first, so that a busy client cannot starve them. Its frames are handled while the
                    // next peek waits for the cluster.
                    page = peeking.as_mut() => break page,
                    frame = socket.next() => {
                        missed_pings = 0;
                        match frame.transpose()? {
                            None => return Ok(None),
                            // tungstenite has queued the close reply; flush it.
                            Some(Frame::Close(_)) => return socket.flush().await.map(|()| None),
                            Some(Frame::Text(text)) => {
                                socket.get_mut().mark_received();
                                let response = handle_frame(&caller, &name, self.consumer, text.as_str()).await;
                                drop(text);
                                socket.get_mut().release(usize::MAX);
                                send_frame(socket, &response).await?;
                            }
                            Some(Frame::Binary(_)) => return Ok(Some(Ending::binary_frame())),
                            // tungstenite replies to pings itself.
                            Some(control) => socket.get_mut().release(CONTROL_FRAME_OVERHEAD_BYTES + control.len()),
                        }
                    }
                }
            };
            match page {
                Ok(page) if page.messages.is_empty() => {
                    missed_pings += 1;
                    if missed_pings > MISSED_PINGS_MAX {
                        return Ok(Some(Ending::ping_timeout()));
                    }
                    // Another consumer may have come and gone, changing the epoch.
                    self.send_updates(socket, &page).await?;
                    socket.send(Frame::Ping(bytes::Bytes::new())).await?;
                }
                Ok(page) => self.send_updates(socket, &page).await?,
                Err(problem) => return Ok(Some(problem.into())),
            }
        }
    }

    async fn send_updates(&mut self, socket: &mut Stream, page: &InboxPage) -> Result<(), Error> {
        self.options.registration = Some(page.registration);
        if self.options.consumer.is_none() {
            self.consumer = unattached_identity(page).unwrap_or(self.consumer);
        }
        let state = Some((page.acked, page.epoch, page.reading));
        if self.last_state != state {
            self.last_state = state;
            send_frame(socket, &ServerFrame::Inbox(Inbox::summary(&self.name, page))).await?;
        }
        for (delivery, content) in &page.messages {
            self.options.after = self.options.after.max(delivery.offset);
            send_frame(socket, &ServerFrame::Message(Box::new(Message::new(delivery, content)))).await?;
        }
        Ok(())
    }
}

/// Returns the registration and epoch with which an unattached connection acks.
///
/// Returns `None` while an HTTP consumer is attached, because acks in its epoch would remove its messages. Acks in a
/// native session's epoch are rejected anyway.
fn unattached_identity(page: &InboxPage) -> Option<(RegistrationId, Epoch)> {
    (page.reading != ConsumerKind::Sessionless).then_some((page.registration, page.epoch))
}

async fn handle_frame(caller: &Caller, name: &Name, consumer: (RegistrationId, Epoch), text: &str) -> ServerFrame {
    let (id, frame) = frames::parse(text);
    let response = async {
        let id = id.clone();
        Ok(match frame? {
            ClientFrame::Ack(Ack { up_to, ranges }) => {
                let body = AckRequest { registration: consumer.0.0, epoch: consumer.1.0, up_to, ranges };
                ServerFrame::Acked { id, acked: submit_ack(&caller.connect()?, name, &body).await?.0 }
            }
            ClientFrame::Nack { offset, nack } => {
                let status = submit_nack(caller, name, consumer, Offset(offset), &nack).await?;
                ServerFrame::Nacked { id, offset, status }
            }
            ClientFrame::Send { idempotency_key: key, receipt, message } => {
                key.iter().try_for_each(|key| check_key("idempotency_key", key))?;
                let mut outgoing = message.part(&Trace::default())?;
                outgoing.options.receipt = receipt;
                ServerFrame::Sent { id, ack: send_one(&caller.connect()?, name, key.as_deref(), outgoing).await? }
            }
        })
    };
    response.await.unwrap_or_else(|problem| ServerFrame::Problem { id, problem })
}
