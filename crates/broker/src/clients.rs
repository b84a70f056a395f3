//! Client registration, and batched and idempotent sends, for sessionless requests.

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_128;

use super::desk::{RequestError, ServerSelector, Session, new_request_id};
use super::hub::SendResult;
use super::keys::Admission;
use crate::metrics::limits::Limit;
use restante_proto::client::{ClientInfo, SendFailure};
use restante_proto::command::Command;
use restante_proto::limits;
use restante_proto::sharing::{Recipients, SendOptions};
use restante_proto::{ErrorCode, Name, Offset, ProducerId, RegistrationId, RequestId, SendOutcome, Sequence, Time};
use restante_runtime as runtime;
use restante_runtime::Probe;
use restante_state::{ConsumerKind, ProducerView};

/// A message to send.
#[derive(Debug, Clone)]
pub struct OutgoingMessage {
    /// The recipients.
    pub to: Recipients,
    /// TTL, delay and delivery receipt options.
    pub options: SendOptions,
    /// The encoded headers and payload.
    pub content: Bytes,
}

/// Where an accepted message was stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Placement {
    /// At this offset in the recipient's inbox.
    At(Offset),
    /// In `inboxes` inboxes. Another `full` recipients were skipped because their inboxes are full.
    In { inboxes: u32, full: u32 },
    /// Delayed until this cluster time.
    Delayed(Time),
}

/// The outcome of each send in a batch.
pub type Outcomes = Vec<Result<Placement, RequestError>>;

impl OutgoingMessage {
    /// A message to one client with default options.
    pub fn plain(to: &Name, content: &Bytes) -> Self {
        Self { to: Recipients::Client(to.clone()), options: SendOptions::default(), content: content.clone() }
    }

    /// Builds the command that sends this message.
    pub fn command(&self, producer: ProducerId, sequence: Sequence, confirmed: Sequence) -> Command<'_> {
        match &self.to {
            Recipients::Client(to) if self.options == SendOptions::default() => {
                Command::Send { producer, sequence, confirmed, to }
            }
            to => Command::SendWithOptions { producer, sequence, confirmed, to: to.target(), options: self.options },
        }
    }

    /// Describes the recipients for logs and the flow sampler.
    pub fn describe(&self) -> String {
        match &self.to {
            Recipients::Client(name) => name.to_string(),
            Recipients::Clients(names) => format!("{} clients", names.len()),
            Recipients::Topic(name) => format!("topic {name}"),
            Recipients::Broadcast => "everybody".to_owned(),
        }
    }
}

impl Placement {
    /// Returns the offset of a message sent to a single inbox.
    pub fn offset(self) -> Result<Offset, RequestError> {
        match self {
            Self::At(offset) => Ok(offset),
            // Unreachable for an undelayed send to one client.
            Self::In { .. } | Self::Delayed(_) => Err(RequestError::Unknown),
        }
    }
}

/// Converts the state machine's result for a send.
pub(super) fn placement_of(result: SendResult) -> Result<Placement, RequestError> {
    match result {
        Ok(SendOutcome::Accepted(offset)) => Ok(Placement::At(offset)),
        Ok(SendOutcome::Reached { inboxes, full }) => Ok(Placement::In { inboxes, full }),
        Ok(SendOutcome::Scheduled(time)) => Ok(Placement::Delayed(time)),
        Ok(SendOutcome::Rejected(code)) => Err(RequestError::Send(code)),
        Err(failure) => Err(RequestError::Producer(failure)),
    }
}

/// A producer that lives for one request. Dropping it closes the producer, even one that only opens afterwards.
/// Otherwise failed requests would use up the sender's producer quota until the idle timeout.
struct TempProducer<'a> {
    session: &'a Session,
    /// The sender and request id of the open command, unless it was rejected.
    opening: Option<(Name, RequestId)>,
    producer: Option<ProducerId>,
}

impl<'a> TempProducer<'a> {
    fn new(session: &'a Session) -> Self {
        Self { session, opening: None, producer: None }
    }

    async fn open(&mut self, sender: &Name) -> Result<ProducerId, RequestError> {
        let request_id = new_request_id();
        self.opening = Some((sender.clone(), request_id));
        let opened = self.session.open_producer(sender, request_id).await;
        if opened.as_ref().is_err_and(|failure| *failure != RequestError::Unknown) {
            self.opening = None;
        }
        let (producer, ..) = opened?;
        self.producer = Some(producer);
        Ok(producer)
    }
}

impl Drop for TempProducer<'_> {
    fn drop(&mut self) {
        let registry = &self.session.node.registry;
        match (self.producer, &self.opening) {
            (Some(producer), _) => {
                registry.propose_and_forget(&Command::CloseProducer { request_id: new_request_id(), producer })
            }
            (None, Some((sender, request_id))) => registry.close_once_opened(sender, *request_id, new_request_id()),
            (None, None) => {}
        }
    }
}

impl Session {
    /// Registers `name` if necessary, and returns the client and whether it was created. An existing client keeps its
    /// assigned server unless another is given.
    pub async fn ensure_registered(
        &self,
        name: &Name,
        assigned_server: Option<&Name>,
    ) -> Result<(ClientInfo, bool), RequestError> {
        let at = match assigned_server {
            Some(assigned_server) => self.server(&ServerSelector::Server(assigned_server.clone())).await?.name,
            None => self.node.me.name.clone(),
        };
        let request_id = new_request_id();
        let created = match self.propose(request_id, &Command::Register { request_id, name, server: &at }).await {
            Ok(_) => true,
            Err(RequestError::Rejected(ErrorCode::AlreadyRegistered { .. })) => false,
            Err(failure) => return Err(failure),
        };
        if !created && assigned_server.is_some() {
            self.assign_server(name, &at, None).await?;
        }
        let client = self.client(name).await.map_err(RequestError::after_partial_success)?;
        Ok((client, created))
    }

    /// Deregisters a client, closing its producers and dropping its backlog.
    pub async fn deregister(&self, name: &Name, registration: Option<RegistrationId>) -> Result<(), RequestError> {
        // Always name the registration: a delayed command with only the name could remove a newer registration.
        let current = self.registration(name).await?.registration;
        if registration.is_some_and(|expected| expected != current) {
            return Err(RequestError::Rejected(ErrorCode::RegistrationEnded));
        }
        let (request_id, registration) = (new_request_id(), Some(current));
        self.propose(request_id, &Command::Deregister { request_id, name, registration }).await.map(drop)
    }

    /// Sends a message that requests a delivery receipt. It uses a temporary producer, which is closed after the
    /// publish ack so that the receipt goes to the sender's inbox. Returns that producer's id.
    pub async fn send_with_receipt(
        &self,
        sender: &Name,
        message: &OutgoingMessage,
    ) -> Result<(ProducerId, Placement), RequestError> {
        let mut temp = TempProducer::new(self);
        let producer = temp.open(sender).await?;
        let placed = self.send((producer, Sequence(1), Sequence(0)), message).await?;
        Ok((producer, placed))
    }

    /// Looks up a client.
    pub async fn client(&self, name: &Name) -> Result<ClientInfo, RequestError> {
        let view = self.registration(name).await?;
        let reader = self.node.store.state_machine.lock().consumer(view.registration);
        let online = reader.is_some_and(|reader| reader.attached && reader.kind == ConsumerKind::Session);
        Ok(ClientInfo {
            name: view.name,
            registration: view.registration,
            server: view.server,
            online,
            last_seen: view.last_seen,
            backlog: view.backlog,
            backlog_bytes: view.backlog_bytes,
            producers: 0,
        })
    }

    /// Lists up to `limit` clients after the name `after`, and whether more follow. With `local` the read barrier is
    /// skipped, so the result may be slightly stale.
    pub async fn clients(
        &self,
        after: Option<&Name>,
        limit: usize,
        local: bool,
    ) -> Result<(Vec<ClientInfo>, bool), RequestError> {
        if !local {
            self.read_barrier().await?;
        }
        Ok(self.node.store.state_machine.lock().list_clients(after, limit))
    }

    /// Looks up an open producer.
    pub async fn producer(&self, producer: ProducerId) -> Result<ProducerView, RequestError> {
        self.read_barrier().await?;
        let known = self.node.store.state_machine.lock().producer(producer);
        known.ok_or(RequestError::Producer(SendFailure::ProducerClosed))
    }

    /// Maximum messages per batch. With an idempotency key every outcome must stay within the producer's
    /// `max_in_flight`.
    pub fn batch_max(&self) -> usize {
        limits::HTTP_BATCH_MAX.min(self.node.store.state_machine.lock().quotas().producer_max_in_flight as usize)
    }

    /// Sends messages in order on one producer and returns each outcome. With a `key`, a retry returns the same
    /// outcomes.
    pub async fn send_batch(
        &self,
        sender: &Name,
        key: Option<&str>,
        sends: &[OutgoingMessage],
    ) -> Result<Outcomes, RequestError> {
        let mut temp = TempProducer::new(self);
        let producer = match key {
            Some(key) => self.producer_for_key(sender, key).await?,
            None => temp.open(sender).await?,
        };
        let mut outcomes = Vec::with_capacity(sends.len());
        // One log entry has a fan-out limit. A send that exceeds it is resent, together with all sends after it.
        while outcomes.len() < sends.len() {
            let (mut pending, mut capacity) = (Vec::new(), Ok(()));
            for (index, message) in sends.iter().enumerate().skip(outcomes.len()) {
                capacity = self.admit_send(message).await;
                match capacity {
                    Ok(()) => {}
                    // Nothing was sent, so the whole request is safe to retry.
                    Err(failure) if index == 0 => return Err(failure),
                    Err(_) => break,
                }
                let sequence = Sequence(index as u64 + 1);
                let send = message.command(producer, sequence, Sequence(0));
                pending
                    .push(self.node.registry.send_sessionless(&send, &message.content).ok_or(RequestError::Unknown)?);
            }
            for pending in pending {
                outcomes.push(match self.with_deadline(pending).await {
                    Ok(Ok(Err(SendFailure::Unavailable(ErrorCode::Busy)))) => {
                        runtime::probe(Probe::HttpBatchRemainderResent);
                        capacity = if self.is_expired() { Err(RequestError::Busy) } else { Ok(()) };
                        break;
                    }
                    // A temporary producer closes early only when the sender is deregistered.
                    Ok(Ok(Err(SendFailure::ProducerClosed))) if key.is_none() => {
                        Err(RequestError::Rejected(ErrorCode::RegistrationEnded))
                    }
                    Ok(Ok(result)) => placement_of(result),
                    Ok(Err(_)) | Err(_) => Err(RequestError::Unknown),
                });
            }
            // The remaining messages were not admitted. The caller should retry only those.
            if let Err(failure) = capacity {
                runtime::probe(Probe::HttpBatchOutOfCapacity);
                outcomes.resize(sends.len(), Err(failure));
            }
        }
        Ok(outcomes)
    }

    /// Opens the producer for an idempotency key. Its request id is a hash of sender and key, so all servers open the
    /// same producer. Each sends the message as sequence 1, and only the first copy is stored.
    async fn producer_for_key(&self, sender: &Name, key: &str) -> Result<ProducerId, RequestError> {
        let request_id = xxh3_128(format!("key {sender} {key}").as_bytes());
        self.admit_key(sender, request_id)?;
        let opened = self.open_producer(sender, request_id).await;
        let mut keys = self.server.keys.lock();
        match &opened {
            Ok((producer, ..)) => keys.opened(sender, request_id, *producer),
            // The producer may be open already, or may still open.
            Err(RequestError::Unknown) => {}
            Err(_) => keys.failed(sender, request_id),
        }
        opened.map(|(producer, ..)| producer)
    }

    fn admit_key(&self, sender: &Name, request_id: RequestId) -> Result<(), RequestError> {
        let (quota, idle, servers) = {
            let state = self.node.store.state_machine.lock();
            let quotas = state.quotas();
            (quotas.producers_per_client as usize, quotas.producer_idle_ms, state.servers().count().max(1))
        };
        let max = quota / 2 / servers;
        let idle = std::time::Duration::from_millis(idle);
        let admission = self.server.keys.lock().admit(sender, request_id, max, idle, runtime::now());
        let Admission::Admitted { close, unconfirmed } = admission else {
            self.node.metrics.hit(Limit::Keys);
            return Err(RequestError::TooManyKeys);
        };
        unconfirmed
            .into_iter()
            .for_each(|request_id| self.node.registry.close_once_opened(sender, request_id, new_request_id()));
        for producer in close {
            // Commands from one server are applied in order, so this closes before the new producer opens.
            self.node.registry.propose_and_forget(&Command::CloseProducer { request_id: new_request_id(), producer });
        }
        Ok(())
    }
}
