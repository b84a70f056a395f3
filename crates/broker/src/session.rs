//! A native client connection: validates its frames, submits its commands and writes its replies.

mod requests;

use std::future::Future;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::sync::{Notify, SemaphorePermit};

use super::hub::SessionId;
use super::node::Node;
use super::{Server, backup_export, brake, follow, status};
use crate::metrics::flow::Sender;
use crate::metrics::limits::Limit;
use crate::raft::link::{FrameReader, FrameWriter, decode_payload};
use restante_proto::client::{REPLY_KIND, REQUEST_KIND, Reply, Request, SendFailure, StatusDetail};
use restante_proto::command::{self, Command};
use restante_proto::frame::Frame;
use restante_proto::limits;
use restante_proto::sharing::{ClientUpdate, Target, is_filter};
use restante_proto::{self as proto, ErrorCode, Name, ProducerId, frame};
use restante_runtime as runtime;
use restante_runtime::Probe;
use restante_state::check_command;

/// A connection that sends nothing for this long is closed. Idle clients send pings.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// A large frame must advance by this much per [`IDLE_TIMEOUT`], and a write per [`WRITE_TIMEOUT`], because both hold
/// shared memory permits.
const MIN_PROGRESS_BYTES: usize = 32 << 10;
const HELLO_TIMEOUT: Duration = Duration::from_secs(5);
/// How often to send a keepalive while reads are paused: a third of the client's silence timeout.
const KEEPALIVE_INTERVAL: Duration = Duration::from_millis(300);
const READ_CHUNK_BYTES: usize = 64 << 10;
/// A connection that accepts no output for this long is closed.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);

/// Serves one client until it disconnects or is redirected.
pub(super) async fn serve(node: Arc<Node>, mut reader: FrameReader, mut writer: FrameWriter) -> io::Result<()> {
    let Some(hello) = hello(&mut reader).await? else { return Ok(()) };
    let code = match hello {
        Hello::Invalid(code) => Some(code),
        Hello::Client { cluster: Some(expected), .. } if expected != node.me.cluster => {
            Some(ErrorCode::WrongCluster { actual: node.me.cluster, expected })
        }
        Hello::Client { agent, .. } => {
            tracing::debug!(agent, "client connected");
            None
        }
    };
    if let Some(code) = code {
        return writer.put(REPLY_KIND, &Reply::Rejected { request_id: None, error_code: code }).await;
    }
    let (id, wake) = match node.registry.open_session(node.me.cluster) {
        Ok(opened) => opened,
        Err(reason) => {
            let welcome = node.registry.lock().welcome(node.me.cluster);
            return serve_status_only::<_>(reader, writer, welcome, reason, |detail| status::of_node(&node, detail))
                .await;
        }
    };
    let backups = backup_export::BackupWorker::default();
    let session = NativeConnection { node: node.clone(), id, backups, presence_polls: Arc::default() };
    let ended = tokio::select! {
        biased;
        ended = write_loop(&node, id, &wake, writer) => ended,
        ended = session.read_loop(reader) => ended,
    };
    drop(session);
    ended
}

/// Serves a client while this server belongs to no cluster.
pub(super) async fn serve_without_cluster(
    server: &Server,
    mut reader: FrameReader,
    mut writer: FrameWriter,
) -> io::Result<()> {
    let Some(hello) = hello(&mut reader).await? else { return Ok(()) };
    if let Hello::Invalid(code) = hello {
        return writer.put(REPLY_KIND, &Reply::Rejected { request_id: None, error_code: code }).await;
    }
    let servers = server.settings.servers();
    let welcome = Reply::Welcome { cluster: None, server: server.settings.name.clone(), servers };
    let status = |detail| status::of_server(server, detail);
    serve_status_only::<_>(reader, writer, welcome, ErrorCode::NoLeader, status).await
}

/// Answers status requests and pings, and redirects on anything else. The status explains why the server is
/// unavailable.
async fn serve_status_only<F: Future<Output = proto::client::Status>>(
    mut reader: FrameReader,
    mut writer: FrameWriter,
    welcome: Reply,
    reason: ErrorCode,
    status: impl Fn(StatusDetail) -> F,
) -> io::Result<()> {
    writer.put(REPLY_KIND, &welcome).await?;
    loop {
        let Ok(frame) = runtime::timeout(IDLE_TIMEOUT, reader.next()).await else { return Ok(()) };
        let Some(frame) = frame? else { return Ok(()) };
        let request = (frame.kind == REQUEST_KIND).then(|| decode_payload::<Request>(&frame.payload)).transpose()?;
        let reply = match request {
            Some(Request::Status { request_id, detail }) => {
                Reply::Status { request_id, status: Box::new(status(detail).await) }
            }
            Some(Request::Ping(sequence)) => Reply::Pong(sequence),
            Some(Request::Flush) => continue,
            Some(Request::Goodbye) => return Ok(()),
            _ => return writer.put(REPLY_KIND, &Reply::Redirect { reason }).await,
        };
        // Disconnect a client that sends requests but never reads.
        runtime::timeout(WRITE_TIMEOUT, writer.put(REPLY_KIND, &reply)).await??;
    }
}

enum Hello {
    Client { cluster: Option<proto::ClusterId>, agent: String },
    Invalid(ErrorCode),
}

async fn hello(reader: &mut FrameReader) -> io::Result<Option<Hello>> {
    // Allow only a small frame before the client has identified itself.
    reader.set_max(limits::COMMAND_HEADER_BYTES_MAX);
    let Ok(first) = runtime::timeout(HELLO_TIMEOUT, reader.next()).await else { return Ok(None) };
    let Some(frame) = first? else { return Ok(None) };
    reader.set_max(limits::CLIENT_FRAME_BYTES_MAX);
    Ok(Some(match (frame.kind, decode_payload::<Request>(&frame.payload)) {
        (REQUEST_KIND, Ok(Request::Hello { version: proto::CLIENT_VERSION, cluster, agent })) => {
            Hello::Client { cluster, agent }
        }
        (REQUEST_KIND, Ok(Request::Hello { version, .. })) => {
            Hello::Invalid(ErrorCode::Version { supported: proto::CLIENT_VERSION, requested: version })
        }
        _ => Hello::Invalid(ErrorCode::Malformed("the first frame must be a hello".to_owned())),
    }))
}

/// Writes the session's outbox to the socket.
async fn write_loop(node: &Arc<Node>, id: SessionId, wake: &Notify, mut writer: FrameWriter) -> io::Result<()> {
    let mut buffer = BytesMut::with_capacity(16 << 10);
    loop {
        let out = node.registry.take_outgoing(id, std::mem::take(&mut buffer));
        buffer = out.bytes;
        if buffer.is_empty() {
            if out.ending {
                return Ok(());
            }
            wake.notified().await;
            continue;
        }
        let timeout = WRITE_TIMEOUT * (1 + buffer.len() / MIN_PROGRESS_BYTES) as u32;
        runtime::timeout(timeout, writer.send_with_timeout(&mut buffer, WRITE_TIMEOUT)).await??;
        drop(out.permits);
        // The outbox has drained: resume the deliveries that waited for it.
        if out.starved {
            let state = node.store.state_machine.lock();
            let mut registry = node.registry.lock();
            let fetches = super::delivery::deliver(&state, &mut registry);
            node.record_deliveries(&mut registry);
            registry.wake();
            node.fetch(fetches);
        }
        // Notify only if this session's reads were paused, because the notification wakes every paused session.
        if out.reads_paused {
            node.registry.outbox_drained.notify_waiters();
        }
    }
}

struct NativeConnection {
    node: Arc<Node>,
    id: SessionId,
    backups: backup_export::BackupWorker,
    /// Each pending presence poll holds a clone, so the reference count limits them.
    presence_polls: Arc<()>,
}

impl Drop for NativeConnection {
    fn drop(&mut self) {
        self.node.registry.close_session(self.id);
    }
}

/// What to do after a frame.
enum Next {
    Continue,
    Handle(Request),
    /// The session is being redirected, and the client will retry elsewhere.
    Redirected,
    End(Option<ErrorCode>),
}

impl NativeConnection {
    async fn read_loop(&self, mut reader: FrameReader) -> io::Result<()> {
        loop {
            let (frame, permit) = match self.next_frame(&mut reader).await {
                Ok(Some(next)) => next,
                Ok(None) => return Ok(()),
                Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                    return self.reject(ErrorCode::Malformed(error.to_string())).await;
                }
                Err(error) => return Err(error),
            };
            // Throttle before waiting for capacity, so that the capacity is still there when the frame is submitted.
            if self.node.health.throttle.is_active() && brake::is_send(&frame) {
                // Include the buffered frames, which are submitted together with this one.
                let bytes = frame.payload.len() + reader.buffered_len();
                self.with_keepalive(brake::throttle_send(&self.node, bytes)).await;
            }
            // Check capacity after reading the frame, because many idle clients may start sending at once. Pings skip
            // the check.
            self.wait_for_capacity(frame.kind == command::KIND).await;
            // Submit all buffered frames under one lock, so that they are forwarded together.
            let mut next = self.submit_frames(frame, &mut reader)?;
            drop(permit);
            if let Next::Handle(request) = next {
                self.with_keepalive(self.handle(request)).await;
                next = Next::Continue;
            }
            match next {
                Next::Continue | Next::Handle(_) => {}
                // The writer closes the connection after sending the redirect.
                Next::Redirected => return std::future::pending().await,
                Next::End(None) => return Ok(()),
                Next::End(Some(code)) => return self.reject(code).await,
            }
        }
    }

    /// Reads the next frame. For a large frame it first acquires a memory permit, because many clients could each send
    /// half of one.
    async fn next_frame(&self, reader: &mut FrameReader) -> io::Result<Option<(Frame, Option<SemaphorePermit<'_>>)>> {
        let mut permit = None;
        // The progress that a large frame must reach, and the deadline for it.
        let mut due = (0, runtime::now());
        loop {
            if let Some(frame) = reader.buffered()? {
                return Ok(Some((frame, permit)));
            }
            let length = reader.frame_len();
            let (mut max, mut timeout) = (READ_CHUNK_BYTES, IDLE_TIMEOUT);
            if length > limits::FRAME_SMALL_BYTES {
                if permit.is_none() {
                    permit = self.reserve_frame(length).await;
                }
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

    async fn reserve_frame(&self, bytes: usize) -> Option<SemaphorePermit<'_>> {
        let frames = &self.node.frame_budget;
        if let Ok(permit) = frames.try_acquire_many(bytes as u32) {
            return Some(permit);
        }
        self.node.metrics.hit(Limit::Pending);
        let mut permit = None;
        self.with_keepalive(async { permit = frames.acquire_many(bytes as u32).await.ok() }).await;
        permit
    }

    async fn wait_for_capacity(&self, for_command: bool) {
        let registry = &self.node.registry;
        if registry.is_keeping_up(self.id) && (!for_command || registry.has_capacity()) {
            return;
        }
        self.node.metrics.hit(Limit::Pending);
        let permit = async {
            loop {
                let submitted = registry.outbox_drained.notified();
                if registry.is_keeping_up(self.id) {
                    break;
                }
                submitted.await;
            }
            if for_command {
                registry.wait_for_capacity().await;
            }
        };
        self.with_keepalive(permit).await;
    }

    /// Runs `work` while reads are paused, sending keepalives. Otherwise the client would fail over and overload the
    /// next server.
    async fn with_keepalive(&self, work: impl Future<Output = ()>) {
        let mut work = std::pin::pin!(work);
        while runtime::timeout(KEEPALIVE_INTERVAL, work.as_mut()).await.is_err() {
            runtime::probe(Probe::ClientBackpressured);
            self.node.registry.reply(self.id, &Reply::Pong(0), &[]);
        }
    }

    fn submit_frames(&self, first: Frame, reader: &mut FrameReader) -> io::Result<Next> {
        let disk_full = self.node.log.disk_full();
        let mut registry = self.node.registry.lock();
        if registry.session(self.id).is_none_or(|session| session.ending) {
            return Ok(Next::Redirected);
        }
        let mut frame = Some(first);
        let mut next = Next::Continue;
        let mut submitted = false;
        let mut routed = None;
        while let Some(Frame { kind, payload }) = frame {
            next = match kind {
                command::KIND => match validate(&payload) {
                    Ok(
                        Command::Send { producer, sequence, .. } | Command::SendWithOptions { producer, sequence, .. },
                    ) if disk_full => {
                        runtime::probe(Probe::DiskFullRejectedSend);
                        self.node.metrics.hit(Limit::Disk);
                        let reason = SendFailure::Unavailable(ErrorCode::DiskFull);
                        registry.reply(self.id, &Reply::SendFailed { producer, sequence, reason });
                        Next::Continue
                    }
                    // Reject an attach that names another server: our disconnect notice would not match it, so the
                    // consumer would stay online.
                    Ok(Command::Attach { server, .. }) if *server != *self.node.me.name => {
                        Next::End(Some(ErrorCode::Malformed(format!(
                            "a consumer must attach to the server it is connected to, which is {}, \
                                 not {server}",
                            self.node.me.name
                        ))))
                    }
                    Ok(command) => {
                        if let Command::Send { producer, .. }
                        | Command::SendWithOptions { producer, .. }
                        | Command::CollectReceipts { producer, .. } = command
                        {
                            // Consecutive frames usually share a producer and batch, so skip repeated route updates.
                            let route = (producer, registry.batcher.next_sequence());
                            if routed.replace(route) != Some(route) {
                                registry.route_producer(producer, self.id);
                            }
                        }
                        follow::received(&command);
                        // Sample one message per read.
                        if !submitted
                            && self.node.metrics.sampler.is_watched()
                            && let Some((producer, to)) = flow_sample(&command)
                        {
                            self.node.metrics.sampler.record(Sender::Producer(producer), to, payload.len());
                        }
                        if let Command::Detach { registration, epoch, .. } = command {
                            // Stop delivering immediately, before the detach is applied.
                            registry.forget_consumer(registration, epoch);
                        }
                        if let Some(request_id) = command.request_id() {
                            registry.route_request(request_id, self.id);
                        }
                        match command {
                            // Most acks are not urgent and can linger.
                            Command::Ack { registration, up_to, ref ranges, .. }
                                if registry
                                    .consumers
                                    .get_mut(&registration)
                                    .is_some_and(|reader| !reader.is_ack_urgent(up_to, !ranges.is_empty())) =>
                            {
                                registry.batcher.push_lingering(&payload, runtime::now());
                            }
                            _ => registry.batcher.push_encoded(&command, &payload),
                        }
                        submitted = true;
                        Next::Continue
                    }
                    Err(code) => Next::End(Some(code)),
                },
                REQUEST_KIND => match decode_payload::<Request>(&payload) {
                    Ok(Request::Ping(sequence)) => {
                        registry.reply(self.id, &Reply::Pong(sequence));
                        Next::Continue
                    }
                    Ok(Request::Flush) => {
                        registry.batcher.flush();
                        Next::Continue
                    }
                    Ok(Request::Goodbye) => Next::End(None),
                    Ok(Request::Hello { .. }) => Next::End(Some(ErrorCode::Malformed("duplicate hello".to_owned()))),
                    Ok(request) => Next::Handle(request),
                    Err(error) => Next::End(Some(ErrorCode::Malformed(error.to_string()))),
                },
                other => Next::End(Some(ErrorCode::Malformed(format!("unknown frame kind {other}")))),
            };
            if !matches!(next, Next::Continue) || registry.batcher.bytes() > self.node.settings.max_pending_bytes {
                break;
            }
            frame = match reader.buffered() {
                Ok(frame) => frame,
                Err(error) => {
                    next = Next::End(Some(ErrorCode::Malformed(error.to_string())));
                    break;
                }
            };
        }
        if submitted {
            self.node.metrics.batch_started(registry.batcher.next_sequence(), runtime::now());
        }
        let can_forward = registry.batcher.can_forward();
        registry.wake();
        drop(registry);
        // At the in-flight limit, the forwarder is woken when an earlier batch is applied.
        if can_forward {
            self.node.registry.forward.notify_one();
        }
        Ok(next)
    }

    /// Sends an error and closes the connection.
    async fn reject(&self, code: ErrorCode) -> io::Result<()> {
        tracing::debug!(%code, "rejected a client");
        if matches!(code, ErrorCode::Malformed(_)) {
            self.node.metrics.hit(Limit::Frames);
        }
        {
            let mut registry = self.node.registry.lock();
            registry.reply(self.id, &Reply::Rejected { request_id: None, error_code: code });
            if let Some(session) = registry.session(self.id) {
                session.ending = true;
            }
            registry.wake();
        }
        // The writer closes the connection after sending the error.
        std::future::pending().await
    }
}

/// Extracts the producer and first recipient of a send, for the flow sampler.
fn flow_sample<'a>(command: &Command<'a>) -> Option<(ProducerId, &'a str)> {
    match command {
        Command::Send { producer, to, .. }
        | Command::SendWithOptions { producer, to: Target::Client(to) | Target::Topic(to), .. } => {
            Some((*producer, to))
        }
        Command::SendWithOptions { producer, to: Target::Clients(names), .. } => Some((*producer, names.first()?)),
        _ => None,
    }
}

/// Validates a client's command before it enters the log, where it cannot be taken back. It runs the state machine's
/// own check, plus checks that a correct client never fails.
fn validate(payload: &Bytes) -> Result<Command<'_>, ErrorCode> {
    let malformed = |what: String| ErrorCode::Malformed(what);
    let (command, content) = check_command(command::KIND, payload).map_err(|e| malformed(e.to_string()))?;
    let name = |name: &str| Name::check(name).map_err(|e| malformed(e.to_string()));
    match &command {
        Command::Send { to, .. } => {
            name(to)?;
            validate_content(content)?;
        }
        Command::SendWithOptions { to, .. } => {
            match to {
                Target::Client(client) | Target::Topic(client) => name(client)?,
                Target::Clients(clients) => clients.iter().try_for_each(|client| name(client))?,
                Target::Broadcast => {}
            }
            validate_content(content)?;
        }
        Command::CreateTopic { topic, .. } | Command::DeleteTopic { topic, .. } => name(topic)?,
        Command::UpdateClient { name: client, change, .. } => {
            name(client)?;
            match change {
                ClientUpdate::Subscribe(topic) | ClientUpdate::Unsubscribe(topic) => name(topic)?,
                ClientUpdate::SubscribeFilter(filter) | ClientUpdate::UnsubscribeFilter(filter)
                    if is_filter(filter) => {}
                ClientUpdate::SetInbox(_) => {}
                ClientUpdate::SubscribeFilter(filter) | ClientUpdate::UnsubscribeFilter(filter) => {
                    return Err(malformed(format!("invalid topic filter {filter:?}")));
                }
            }
        }
        Command::Register { name: client, server, .. } | Command::Attach { name: client, server, .. } => {
            name(client)?;
            name(server)?;
        }
        Command::Deregister { name: client, .. } | Command::OpenProducer { name: client, .. } => name(client)?,
        Command::Ack { .. }
        | Command::Confirm { .. }
        | Command::CloseProducer { .. }
        | Command::CollectReceipts { .. }
        | Command::Detach { .. } => {}
        Command::Join { .. }
        | Command::SetQuotas(_)
        | Command::Tick
        | Command::ConsumerLost { .. }
        | Command::AddServer { .. }
        | Command::RemoveServer { .. }
        | Command::AssignServer { .. }
        | Command::ReassignClients { .. }
        | Command::AttachSessionless { .. }
        | Command::AckSessionless { .. }
        | Command::SetDrained { .. } => {
            return Err(malformed("clients may not send this command".to_owned()));
        }
    }
    Ok(command)
}

fn validate_content(content: &[u8]) -> Result<(), ErrorCode> {
    // Limit how much is decoded: small encoded headers can expand greatly in memory.
    let front = &content[..content.len().min(limits::HEADERS_BYTES_MAX)];
    let (_, rest) = frame::take::<command::Headers>(front).map_err(|e| {
        ErrorCode::Malformed(format!("the headers are malformed ({e}) or larger than {} bytes", front.len()))
    })?;
    let payload_bytes = content.len() - (front.len() - rest.len());
    if payload_bytes > limits::PAYLOAD_BYTES_MAX {
        return Err(ErrorCode::Malformed(format!(
            "the payload has {payload_bytes} bytes, but the limit is {}",
            limits::PAYLOAD_BYTES_MAX
        )));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;

    use super::*;
    use restante_proto::{Id, Sequence};

    fn error_for(headers: &command::Headers, payload_bytes: usize) -> Option<String> {
        let content = command::encode_content(headers, &vec![0; payload_bytes]);
        error_for_content(&content)
    }

    fn error_for_content(content: &[u8]) -> Option<String> {
        let mut frame = BytesMut::new();
        let send = Command::Send { producer: Id(1), sequence: Sequence(1), confirmed: Sequence(0), to: "bob" };
        send.put(&mut frame, content);
        let payload = frame.freeze().slice(frame::HEADER_BYTES..);
        validate(&payload).err().map(|code| code.to_string())
    }

    #[test]
    fn payload_and_header_limits_are_exact() {
        let headers = |bytes: usize| vec![(String::new(), "v".repeat(bytes - 4))];
        assert_eq!(command::encode_content(&headers(limits::HEADERS_BYTES_MAX), b"").len(), limits::HEADERS_BYTES_MAX);
        let (payload_bytes, max) = (limits::PAYLOAD_BYTES_MAX, limits::HEADERS_BYTES_MAX);
        assert_eq!(error_for(&Vec::new(), payload_bytes), None);
        assert_eq!(error_for(&headers(max), 0), None);
        assert_eq!(error_for(&headers(max), payload_bytes), None);
        assert!(error_for(&Vec::new(), payload_bytes + 1).is_some_and(|reason| reason.contains("the payload has")));
        assert!(error_for(&headers(max + 1), 10).is_some_and(|reason| reason.contains("the headers")));
        assert!(error_for_content(b"").is_some(), "even empty headers take one byte");
    }
}
