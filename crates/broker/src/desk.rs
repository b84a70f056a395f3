//! The request API that protocol adapters call.
//!
//! A write is proposed as a command. A read first waits for a read barrier, so it reflects every operation acked before
//! it. Requests are rejected while the server has no contact with a leader.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::batches::is_replay_unsafe;
use super::clients::{OutgoingMessage, Placement, placement_of};
use super::follow::SendId;
use super::hub::{PooledSend, SessionRegistry};
use super::node::Node;
use super::{Server, brake, operator};
use crate::metrics::flow::Sender;
use crate::metrics::limits::Limit;
use restante_proto::client::SendFailure;
use restante_proto::command::Command;
use restante_proto::limits;
use restante_proto::peer::LeaderRequest;
use restante_proto::{
    Epoch, ErrorCode, Name, Offset, ProducerId, RegistrationId, RequestId, SendRejection, Sequence, ServerAddress,
};
use restante_runtime as runtime;
use restante_runtime::{Instant, Probe};
use restante_state::{ConsumerKind, RegistrationView, Response};

/// How long a request may wait for the cluster, excluding any long-poll time. After that its outcome is unknown.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(4);
/// Attempts for an operation that conflicts with concurrent changes.
const MAX_ATTEMPTS: u32 = 8;

/// A cheaply cloneable handle to a running server.
pub struct Broker(pub(super) Arc<Server>);

/// Why a request failed, and whether it had any effect.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RequestError {
    /// The request was rejected and had no effect.
    Rejected(ErrorCode),
    /// The send was rejected permanently, and its sequence number is used up.
    Send(SendRejection),
    /// The send was not stored, and its sequence number can be reused.
    Producer(SendFailure),
    /// The request had no effect. Retry here or on another server.
    Unavailable(ErrorCode),
    /// The server that the client should move to is also down. The request had no effect.
    TargetDown(Name),
    /// The ack names an offset beyond the end of the inbox, which is given here.
    AckBeyondEnd(Offset),
    /// The sender has too many recent idempotency keys. The request had no effect.
    TooManyKeys,
    /// The request timed out under backpressure and had no effect.
    Busy,
    /// The request may or may not have taken effect, and still might.
    Unknown,
}

impl RequestError {
    /// Adjusts an error from a later step of a request whose first step succeeded: "no effect" is no longer true.
    pub fn after_partial_success(self) -> Self {
        match self {
            Self::Unavailable(_) | Self::Busy => Self::Unknown,
            failure => failure,
        }
    }
}

/// How a client identifies a server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ServerSelector {
    /// By port. If several match, this server is preferred, then the first by name.
    Port(u16),
    /// By name.
    Server(Name),
}

/// The result of [`Session::check_and_move`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MoveOutcome {
    /// The client was assigned to this server.
    To(ServerAddress),
    /// The client's assigned server is up, so nothing changed.
    ServerUp,
}

/// The state of a newly attached sessionless consumer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Attachment {
    pub registration: RegistrationId,
    pub epoch: Epoch,
    pub acked: Offset,
}

/// A short-lived session for one request. A stopping server waits briefly for open sessions.
pub struct Session {
    pub(super) node: Arc<Node>,
    pub(super) server: Arc<Server>,
    deadline: Instant,
}

impl Clone for Broker {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl Broker {
    /// Opens a session, or fails if this server is not serving clients.
    pub fn connect(&self) -> Result<Session, RequestError> {
        let Some(node) = self.0.node() else { return Err(RequestError::Unavailable(ErrorCode::NoLeader)) };
        {
            let mut registry = node.registry.lock();
            if let Some(reason) = &registry.unavailable {
                return Err(RequestError::Unavailable(reason.clone()));
            }
            registry.sessionless.requests += 1;
        }
        Ok(Session { node, server: self.0.clone(), deadline: runtime::now() + REQUEST_TIMEOUT })
    }

    /// Whether `host` is the host name of one of the cluster's servers.
    pub fn is_cluster_host(&self, host: &str) -> bool {
        let is = |address: &str| address.rsplit_once(':').is_some_and(|(known, _)| known.eq_ignore_ascii_case(host));
        is(&self.0.settings.listen) || self.0.has_server_address(is)
    }

    /// The memory budget for request bodies, one permit per byte.
    pub fn request_body_budget(&self) -> &Arc<tokio::sync::Semaphore> {
        &self.0.request_body_budget
    }

    /// The connection limit.
    pub fn max_connections(&self) -> usize {
        self.0.settings.connections
    }

    /// Whether a connection beyond the limit may still be served for monitoring.
    pub fn accepts_monitoring(&self) -> bool {
        self.0.connections.load(Ordering::Relaxed) <= self.max_connections() + limits::METRICS_CONNECTIONS_RESERVED
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.node.registry.lock().sessionless.requests -= 1;
    }
}

impl Session {
    /// Registers `name` on the selected server, or reassigns it there if it is already registered.
    pub async fn register(&self, name: &Name, assigned: &ServerSelector) -> Result<ServerAddress, RequestError> {
        let assigned = self.server(assigned).await?;
        for _ in 0..MAX_ATTEMPTS {
            let request_id = new_request_id();
            match self.propose(request_id, &Command::Register { request_id, name, server: &assigned.name }).await {
                Ok(_) => return Ok(assigned),
                Err(RequestError::Rejected(ErrorCode::AlreadyRegistered { .. })) => {}
                Err(failure) => return Err(failure),
            }
            match self.assign_server(name, &assigned.name, None).await {
                Ok(()) => return Ok(assigned),
                // The client was deregistered in between.
                Err(RequestError::Rejected(ErrorCode::NotRegistered)) => {}
                Err(failure) => return Err(failure),
            }
        }
        Err(RequestError::Busy)
    }

    /// Reassigns a client to `to` if its assigned server is down.
    pub async fn check_and_move(&self, name: &Name, to: &ServerSelector) -> Result<MoveOutcome, RequestError> {
        for _ in 0..MAX_ATTEMPTS {
            let assigned = self.registration(name).await?.server;
            if !self.is_down(&assigned).await? {
                return Ok(MoveOutcome::ServerUp);
            }
            let to = self.server(to).await?;
            if to.name == assigned || self.is_down(&to.name).await? {
                return Err(RequestError::TargetDown(to.name));
            }
            match self.assign_server(name, &to.name, Some(&assigned)).await {
                Ok(()) => return Ok(MoveOutcome::To(to)),
                // A concurrent request reassigned the client first.
                Err(RequestError::Rejected(ErrorCode::ServerMismatch { .. })) => {}
                Err(failure) => return Err(failure),
            }
        }
        Err(RequestError::Busy)
    }

    pub(super) async fn assign_server(
        &self,
        name: &Name,
        assigned: &Name,
        instead_of: Option<&Name>,
    ) -> Result<(), RequestError> {
        let request_id = new_request_id();
        let instead_of = instead_of.map(Name::as_str);
        self.propose(request_id, &Command::AssignServer { request_id, name, server: assigned, instead_of })
            .await
            .map(drop)
    }

    async fn is_down(&self, server: &Name) -> Result<bool, RequestError> {
        match operator::ask_leader(&self.node, LeaderRequest::IsDown { server: server.clone() }).await {
            Ok(()) => Ok(true),
            Err(ErrorCode::ServerIsUp) => Ok(false),
            Err(code) => Err(RequestError::Unavailable(code)),
        }
    }

    /// Resolves a selector to a listed server.
    pub(super) async fn server(&self, selector: &ServerSelector) -> Result<ServerAddress, RequestError> {
        if let Some(server) = self.find_server(selector) {
            return Ok(server);
        }
        // The server may have been added by an entry that is not applied here yet.
        self.read_barrier().await?;
        self.find_server(selector).ok_or(RequestError::Rejected(ErrorCode::NoSuchServer))
    }

    fn find_server(&self, selector: &ServerSelector) -> Option<ServerAddress> {
        let listed = {
            let state = self.node.store.state_machine.lock();
            let address = |(name, listed): (&Name, &restante_state::ServerEntry)| ServerAddress {
                name: name.clone(),
                address: listed.address.to_string(),
            };
            state.servers().map(address).collect::<Vec<_>>()
        };
        let selects = |server: &&ServerAddress| match selector {
            ServerSelector::Port(port) => server.address.rsplit_once(':').is_some_and(|(_, p)| p.parse() == Ok(*port)),
            ServerSelector::Server(name) => server.name == *name,
        };
        let mut selected = listed.iter().filter(selects);
        let first = selected.next()?;
        Some(selected.find(|server| server.name == self.node.me.name).unwrap_or(first).clone())
    }

    /// Sends a message on the pooled producer that this server keeps for `sender`.
    pub async fn send_pooled(&self, sender: &Name, message: &OutgoingMessage) -> Result<Placement, RequestError> {
        let window = u64::from(self.node.store.state_machine.lock().quotas().producer_max_in_flight);
        let window = window.min(limits::HTTP_PRODUCER_IN_FLIGHT_MAX);
        if self.node.metrics.sampler.is_watched() {
            let bytes = message.content.len();
            self.node.metrics.sampler.record(Sender::Client(sender.clone()), &message.describe(), bytes);
        }
        loop {
            self.admit_send(message).await?;
            // Register for the notification before checking, so that no wakeup is lost.
            let applied = self.node.registry.applied.notified();
            let mut applied = std::pin::pin!(applied);
            applied.as_mut().enable();
            let sent = self.node.registry.send_pooled(sender, message, window, [new_request_id(), new_request_id()]);
            match sent {
                PooledSend::Full => {
                    self.node.metrics.hit(Limit::HttpProducers);
                    self.with_deadline(applied).await.map_err(|_| RequestError::Busy)?;
                }
                PooledSend::Opening(opened) => match self.with_deadline(opened).await {
                    Ok(Ok(Ok(()))) => {}
                    Ok(Ok(Err(code))) => return Err(RequestError::Rejected(code)),
                    // The producer was dropped from the pool. Try again with a new one.
                    Ok(Err(_)) => {}
                    Err(_) => return Err(RequestError::Busy),
                },
                PooledSend::Sent(send, pending) => match self.with_deadline(pending).await {
                    Ok(Ok(result @ Ok(_))) => {
                        tracing::debug!(%send, from = %sender, to = %message.describe(), outcome = ?result, "judged");
                        return placement_of(result);
                    }
                    // The send was definitely not stored, so retry it on a new producer.
                    Ok(Ok(Err(
                        SendFailure::ProducerClosed
                        | SendFailure::Gap { .. }
                        | SendFailure::TooManyInFlight { .. }
                        | SendFailure::Unavailable(ErrorCode::Busy),
                    ))) => runtime::probe(Probe::PooledProducerReopened),
                    Ok(Ok(Err(_)) | Err(_)) | Err(_) => return Err(RequestError::Unknown),
                },
            }
            if runtime::now() >= self.deadline {
                return Err(RequestError::Busy);
            }
        }
    }

    /// Opens a producer and returns its next sequence number. The same request id returns the same producer while it is
    /// open.
    pub async fn open_producer(
        &self,
        name: &Name,
        request_id: RequestId,
    ) -> Result<(ProducerId, RegistrationId, Sequence), RequestError> {
        let Response::ProducerOpened { producer, registration } =
            self.propose(request_id, &Command::OpenProducer { request_id, name }).await?
        else {
            return Err(RequestError::Unknown);
        };
        let known = self.node.store.state_machine.lock().producer(producer);
        Ok((producer, registration, Sequence(known.map_or(0, |known| known.last.0) + 1)))
    }

    /// Closes a producer permanently.
    pub async fn close_producer(&self, producer: ProducerId) -> Result<(), RequestError> {
        let request_id = new_request_id();
        self.propose(request_id, &Command::CloseProducer { request_id, producer }).await.map(drop)
    }

    /// Sends with an explicit producer and sequence number. A retry returns the original outcome.
    pub async fn send(
        &self,
        (producer, sequence, confirmed): (ProducerId, Sequence, Sequence),
        message: &OutgoingMessage,
    ) -> Result<Placement, RequestError> {
        self.admit_send(message).await?;
        if self.node.metrics.sampler.is_watched() {
            self.node.metrics.sampler.record(Sender::Producer(producer), &message.describe(), message.content.len());
        }
        let send = message.command(producer, sequence, confirmed);
        let pending = self.node.registry.send_sessionless(&send, &message.content);
        let Some(pending) = pending else {
            return Err(RequestError::Rejected(ErrorCode::Malformed(
                "the producer is in use by a native connection".to_owned(),
            )));
        };
        match self.with_deadline(pending).await {
            Ok(Ok(result)) => {
                let send = SendId(producer, sequence);
                tracing::debug!(%send, to = %message.describe(), outcome = ?result, "judged");
                placement_of(result)
            }
            Ok(Err(_)) | Err(_) => Err(RequestError::Unknown),
        }
    }

    /// Attaches as the inbox's consumer, fencing the current one. If `epoch` is given it must be current. Otherwise the
    /// epoch is read once and never refreshed, so that a delayed copy cannot fence a later consumer.
    pub async fn attach(
        &self,
        name: &Name,
        request_id: RequestId,
        registration: Option<RegistrationId>,
        epoch: Option<Epoch>,
        window: u32,
    ) -> Result<Attachment, RequestError> {
        let expected = match epoch {
            Some(epoch) => epoch,
            None => self.registration(name).await?.epoch,
        };
        let command = Command::AttachSessionless { request_id, name, registration, expected, prefetch: window };
        match self.propose(request_id, &command).await? {
            Response::Attached { registration, epoch, acked } => Ok(Attachment { registration, epoch, acked }),
            _ => Err(RequestError::Unknown),
        }
    }

    /// Looks up the current registration of `name`.
    pub(super) async fn registration(&self, name: &Name) -> Result<RegistrationView, RequestError> {
        self.read_barrier().await?;
        self.node.store.state_machine.lock().registration(name).ok_or(RequestError::Rejected(ErrorCode::NotRegistered))
    }

    /// Detaches a consumer. `delivered` is the last offset that its application received.
    pub async fn detach(
        &self,
        name: &Name,
        registration: RegistrationId,
        epoch: Epoch,
        delivered: Option<Offset>,
    ) -> Result<(), RequestError> {
        if self.registration(name).await?.registration != registration {
            return Err(RequestError::Rejected(ErrorCode::RegistrationEnded));
        }
        // A native consumer can be detached only through its own connection. It would not be notified otherwise, and
        // would wait for messages forever.
        let reader = self.node.store.state_machine.lock().consumer(registration);
        if reader.is_some_and(|reader| reader.epoch == epoch && reader.kind == ConsumerKind::Session) {
            return Err(RequestError::Rejected(ErrorCode::AttachedBySession));
        }
        let request_id = new_request_id();
        self.propose(request_id, &Command::Detach { request_id, registration, epoch, delivered }).await.map(drop)
    }

    /// Detaches a consumer without waiting for the result. If the command is lost, the next attach fences the consumer.
    pub fn detach_in_background(&self, registration: RegistrationId, epoch: Epoch, delivered: Offset) {
        let (request_id, delivered) = (new_request_id(), Some(delivered));
        self.node.registry.propose_and_forget(&Command::Detach { request_id, registration, epoch, delivered });
    }

    /// Acks everything up to `up_to` plus `ranges`, and returns the new ack floor.
    pub async fn ack(
        &self,
        name: &Name,
        (registration, epoch): (RegistrationId, Epoch),
        up_to: Offset,
        ranges: Vec<(Offset, Offset)>,
    ) -> Result<Offset, RequestError> {
        let last = ranges.last().map_or(up_to, |(_, to)| *to);
        if self.inbox_end(registration).is_none_or(|end| end < last) {
            // The local state may be stale.
            self.read_barrier().await?;
            if let Some(end) = self.inbox_end(registration).filter(|end| *end < last) {
                return Err(RequestError::AckBeyondEnd(end));
            }
        }
        let request_id = new_request_id();
        let command = Command::AckSessionless { request_id, name, registration, epoch, up_to, ranges };
        // Acks by an attached consumer are counted on the server where it attached.
        let before = self.node.store.state_machine.lock().consumer(registration);
        match self.propose(request_id, &command).await? {
            Response::Acked { up_to, .. } => {
                if let Some(before) = before.filter(|before| before.kind == ConsumerKind::None) {
                    self.node.metrics.acked.inc_by(up_to.0.saturating_sub(before.acked.0));
                }
                Ok(up_to)
            }
            _ => Err(RequestError::Unknown),
        }
    }

    /// The last offset of an inbox in the local state.
    fn inbox_end(&self, registration: RegistrationId) -> Option<Offset> {
        self.node.store.state_machine.lock().consumer(registration).map(|reader| reader.end)
    }

    /// Opens a session with a fresh timeout, for a later step of the same request.
    pub(super) fn renew(&self) -> Result<Self, RequestError> {
        Broker(self.server.clone()).connect()
    }

    /// Waits until every operation acked before now is applied on this server.
    pub(super) async fn read_barrier(&self) -> Result<(), RequestError> {
        loop {
            self.wait_for_capacity().await?;
            match self.with_deadline(self.node.read_barrier()).await {
                Ok(Ok(())) => return Ok(()),
                // The server became unavailable, or a snapshot replaced the state.
                Ok(Err(_)) => {
                    if let Some(reason) = self.node.registry.lock().unavailable.clone() {
                        return Err(RequestError::Unavailable(reason));
                    }
                }
                Err(_) => return Err(RequestError::Unavailable(ErrorCode::NoLeader)),
            }
        }
    }

    /// Proposes a command and waits for its answer. Retries are deduplicated by request id.
    pub(super) async fn propose(&self, request_id: RequestId, command: &Command<'_>) -> Result<Response, RequestError> {
        self.wait_for_capacity().await?;
        let mut cancel =
            CancelOnDrop { registry: &self.node.registry, request_id: is_replay_unsafe(command).then_some(request_id) };
        let mut retried = false;
        loop {
            let answered = self.with_deadline(self.node.registry.propose(request_id, command)).await;
            if matches!(answered, Ok(Ok(_))) {
                cancel.request_id = None;
            }
            match answered {
                // The first attempt may have succeeded, with the rejection caused by later changes.
                Ok(Ok(Response::Rejected(code))) if retried && !matches!(code, ErrorCode::AlreadyRegistered { .. }) => {
                    return Err(RequestError::Unknown);
                }
                Ok(Ok(Response::Rejected(code))) => return Err(RequestError::Rejected(code)),
                Ok(Ok(answer)) => return Ok(answer),
                // A snapshot replaced the state, so the answer was lost.
                Ok(Err(_)) if runtime::now() < self.deadline && is_retry_safe(command) => retried = true,
                Ok(Err(_)) | Err(_) => return Err(RequestError::Unknown),
            }
        }
    }

    /// Applies admission control to a send. Only sends are rejected on a full disk, because consuming and acking free
    /// space.
    pub(super) async fn admit_send(&self, message: &OutgoingMessage) -> Result<(), RequestError> {
        if self.node.log.disk_full() {
            runtime::probe(Probe::DiskFullRejectedHttpSend);
            self.node.metrics.hit(Limit::Disk);
            return Err(RequestError::Unavailable(ErrorCode::DiskFull));
        }
        if self.node.health.throttle.is_active() {
            let throttled = brake::throttle_send(&self.node, message.content.len());
            self.with_deadline(throttled).await.map_err(|_| RequestError::Busy)?;
        }
        self.wait_for_capacity().await
    }

    /// Waits until the pending commands are below their byte limit.
    async fn wait_for_capacity(&self) -> Result<(), RequestError> {
        if self.node.registry.has_capacity() {
            return Ok(());
        }
        self.node.metrics.hit(Limit::Pending);
        self.with_deadline(self.node.registry.wait_for_capacity_unordered()).await.map_err(|_| RequestError::Busy)
    }

    pub(super) fn is_expired(&self) -> bool {
        runtime::now() >= self.deadline
    }

    pub(super) async fn with_deadline<F: Future>(&self, future: F) -> Result<F::Output, tokio::time::error::Elapsed> {
        runtime::timeout(self.deadline.saturating_duration_since(runtime::now()), future).await
    }
}

/// Cancels an unanswered replay-unsafe command when its caller times out or disconnects, since the caller may retry
/// elsewhere.
pub(super) struct CancelOnDrop<'a> {
    pub registry: &'a SessionRegistry,
    /// `None` if there is nothing to cancel.
    pub request_id: Option<RequestId>,
}

impl Drop for CancelOnDrop<'_> {
    fn drop(&mut self) {
        if let Some(request_id) = self.request_id {
            self.registry.cancel(request_id);
        }
    }
}

/// Whether a command is safe to propose again. One that names its target only by name could hit a newer object of that
/// name.
fn is_retry_safe(command: &Command<'_>) -> bool {
    !matches!(command, Command::Deregister { registration: None, .. } | Command::DeleteTopic { .. })
}

pub(super) fn new_request_id() -> RequestId {
    rand::RngExt::random(&mut runtime::rng())
}
