//! Requests with a single response. They are matched by request id and resent after a failover.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rustc_hash::FxHashMap;

use super::{ClientSession, Error, Hold, RETRY_DELAY, Registration, Response, Token, ends_login, is_transient};
use restante_proto::queue::Nack;
use restante_proto::request::command::Command;
use restante_proto::request::operation::{MembershipChange, Operation, Outcome};
use restante_proto::security::auth::Secret;
use restante_proto::wire::client::{REQUEST_KIND, Request, StatusDetail};
use restante_proto::wire::frame;
use restante_proto::{ErrorCode, Id, Name, Offset, ProducerId, RequestId, Timestamp};

/// The operation that a request performs.
#[derive(Debug, Clone)]
pub(super) enum RequestKind {
    /// Waits for the first handshake. Sends no frame.
    Start,
    Register {
        name: Name,
    },
    OpenProducer {
        producer: usize,
    },
    CloseProducer {
        producer: usize,
        id: ProducerId,
    },
    Attach {
        consumer: usize,
    },
    Detach {
        consumer: usize,
        /// The last offset or tag that the application was given.
        delivered: u64,
    },
    /// Completes after the consumer's earlier commands have been applied. Ack ranges get no reply of their own, so this
    /// is an empty ack that asks for one.
    Barrier {
        consumer: usize,
    },
    Status(StatusDetail),
    Cluster {
        digest: bool,
    },
    Admin(AdminRequest),
    Operate(Box<Operation>),
    /// Nacks a message in an inbox.
    Nack {
        hold: Hold,
        nack: Nack,
    },
    Query {
        query: Box<restante_proto::request::query::Query>,
        /// The duration of the long poll, and the time at which it ends even if it is resent.
        wait: Duration,
        until: Duration,
    },
    Backup,
    /// Rejected by any server other than the one that started the backup.
    ReadBackup {
        backup: RequestId,
        offset: u64,
    },
}

/// A change that is not an [`Operation`], because it must not enter the log: the cluster stores only the hash of a
/// secret, and nothing about a transfer of leadership.
#[derive(Debug, Clone)]
pub enum AdminRequest {
    Transfer(Name),
    SetPassword { user: Name, password: Option<Secret> },
    CreateToken { user: Name, token: Secret, description: String, expires_at: Option<Timestamp> },
}

/// Encodes an operation unless it is invalid. A server would close the connection for that, and the retries would
/// interrupt every other call.
fn put_valid(out: &mut bytes::BytesMut, request_id: RequestId, operation: Operation) -> Result<(), ErrorCode> {
    operation.validate()?;
    operation.command(request_id).put(out, &[]);
    Ok(())
}

impl RequestKind {
    pub(super) fn description(&self) -> &'static str {
        match self {
            RequestKind::Start => "connecting",
            RequestKind::Register { .. } => "registering",
            RequestKind::OpenProducer { .. } => "opening a producer",
            RequestKind::CloseProducer { .. } => "closing a producer",
            RequestKind::Attach { .. } => "attaching",
            RequestKind::Detach { .. } => "detaching",
            RequestKind::Barrier { .. } => "flushing acks",
            RequestKind::Status(_) | RequestKind::Cluster { .. } => "reading the status",
            RequestKind::Operate(operation) => match **operation {
                Operation::Deregister { .. } => "deregistering",
                Operation::CreateTopic { .. } => "creating a topic",
                Operation::DeleteTopic { .. } => "deleting a topic",
                Operation::SetInbox { .. } => "changing inbox settings",
                Operation::SetSubscription { .. } | Operation::Subscribe { .. } | Operation::Unsubscribe { .. } => {
                    "changing a subscription"
                }
                Operation::ReadClock => "reading the cluster's clock",
                Operation::Resume => "resuming the cluster",
                Operation::TakeDigest => "taking the servers' digests",
                Operation::Membership(MembershipChange::AddServer { .. }) => "adding a server",
                Operation::Membership(MembershipChange::RemoveServer { .. }) => "removing a server",
                Operation::Membership(MembershipChange::SetVoters(_)) => "setting the number of voters",
                Operation::UpdateQuotas(_) => "changing the quotas",
                Operation::Membership(MembershipChange::SetDrained { drained: true, .. }) => "draining a server",
                Operation::Membership(MembershipChange::SetDrained { drained: false, .. }) => "undraining a server",
                _ => "applying the operation",
            },
            RequestKind::Query { .. } => "the query",
            RequestKind::Nack { .. } => "nacking",
            RequestKind::Admin(AdminRequest::SetPassword { .. }) => "setting a password",
            RequestKind::Admin(AdminRequest::CreateToken { .. }) => "creating a token",
            RequestKind::Backup => "starting a backup",
            RequestKind::ReadBackup { .. } => "reading a backup",
            RequestKind::Admin(AdminRequest::Transfer(_)) => "transferring leadership",
        }
    }

    /// Whether applying the request changes nothing that the application or another client could notice.
    fn is_harmless(&self) -> bool {
        matches!(
            self,
            RequestKind::Start
                | RequestKind::OpenProducer { .. }
                | RequestKind::Status(_)
                | RequestKind::Cluster { .. }
                | RequestKind::Query { .. }
                | RequestKind::Backup
                | RequestKind::ReadBackup { .. }
        ) || matches!(self, RequestKind::Operate(operation) if **operation == Operation::ReadClock)
    }

    /// The consumer whose acks must be transmitted before this request, if any.
    fn follows(&self) -> Option<usize> {
        match self {
            RequestKind::Detach { consumer, .. } | RequestKind::Barrier { consumer } => Some(*consumer),
            RequestKind::Nack { hold, .. } => Some(hold.consumer),
            _ => None,
        }
    }
}

/// A request awaiting its response.
#[derive(Debug)]
pub(super) struct PendingRequest {
    pub(super) request_id: RequestId,
    pub(super) kind: RequestKind,
    pub(super) token: Option<Token>,
    deadline: Option<Duration>,
    /// The request was sent on the current connection.
    sent: bool,
    /// The request was sent on a lost connection, so it may already have been applied.
    pub(super) maybe_applied: bool,
    /// When to retry after a transient error.
    retry: Option<Duration>,
    was_retried: bool,
}

impl PendingRequest {
    /// The error to report if the request fails with `error`.
    pub(super) fn failure(&self, error: Error) -> Error {
        match &self.kind {
            // The cluster does not remember commits, so the cursor may have been lost after the first copy moved it.
            RequestKind::Operate(operation)
                if self.maybe_applied
                    && matches!(**operation, Operation::CommitCursor { .. })
                    && error.is_cursor_lost() =>
            {
                Error::Unknown { operation: "committing a cursor", cause: Some(Box::new(error)) }
            }
            // Nor does it remember a rejected attach, so a delayed first copy may still find the source and attach.
            kind @ RequestKind::Attach { .. }
                if self.maybe_applied
                    && matches!(&error, Error::Rejected(code) if !matches!(code, ErrorCode::InvalidSetting(_))) =>
            {
                Error::Unknown { operation: kind.description(), cause: Some(Box::new(error)) }
            }
            kind => error.for_attempt(kind.description(), self.maybe_applied && !kind.is_harmless()),
        }
    }
}

/// Outstanding requests in submission order.
#[derive(Debug, Default)]
pub(super) struct Requests {
    pending: BTreeMap<u64, PendingRequest>,
    by_request_id: FxHashMap<RequestId, u64>,
    /// Requests ordered after a consumer's acks, as `(consumer, id)`. Indexed because there may be thousands of each.
    after_acks: BTreeSet<(usize, u64)>,
    last: u64,
}

impl Requests {
    pub(super) fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }

    /// Appends a new request, or requeues one that was taken.
    fn add(&mut self, pending: PendingRequest) -> u64 {
        self.last += 1;
        self.by_request_id.insert(pending.request_id, self.last);
        self.after_acks.extend(pending.kind.follows().map(|consumer| (consumer, self.last)));
        self.pending.insert(self.last, pending);
        self.last
    }

    pub(super) fn take(&mut self, request_id: RequestId) -> Option<PendingRequest> {
        let id = self.by_request_id.remove(&request_id)?;
        let pending = self.pending.remove(&id)?;
        if let Some(consumer) = pending.kind.follows() {
            self.after_acks.remove(&(consumer, id));
        }
        Some(pending)
    }

    pub(super) fn contains(&self, request_id: RequestId) -> bool {
        self.by_request_id.contains_key(&request_id)
    }

    pub(super) fn kind_of(&self, request_id: RequestId) -> Option<&RequestKind> {
        Some(&self.pending.get(self.by_request_id.get(&request_id)?)?.kind)
    }

    /// Takes the request with this id, if it is outstanding. If the reply is of the wrong kind, this is a protocol
    /// violation and the request stays queued for the next server.
    pub(super) fn take_as(
        &mut self,
        request_id: RequestId,
        matches: fn(&RequestKind) -> bool,
    ) -> Result<Option<PendingRequest>, &'static str> {
        match self.by_request_id.get(&request_id).and_then(|id| self.pending.get(id)) {
            Some(pending) if !matches(&pending.kind) => Err("the reply does not match the request"),
            _ => Ok(self.take(request_id)),
        }
    }

    pub(super) fn take_all(&mut self) -> Vec<PendingRequest> {
        self.by_request_id.clear();
        self.after_acks.clear();
        std::mem::take(&mut self.pending).into_values().collect()
    }

    fn take_if(&mut self, which: impl Fn(&PendingRequest) -> bool) -> Vec<PendingRequest> {
        let request_ids: Vec<RequestId> = self.pending.values().filter(|a| which(a)).map(|a| a.request_id).collect();
        request_ids.into_iter().filter_map(|request_id| self.take(request_id)).collect()
    }

    pub(super) fn take_starts(&mut self) -> Vec<PendingRequest> {
        self.take_if(|pending| matches!(pending.kind, RequestKind::Start))
    }

    pub(super) fn take_long_polls(&mut self) -> Vec<PendingRequest> {
        self.take_if(|pending| matches!(pending.kind, RequestKind::Query { wait, .. } if !wait.is_zero()))
    }

    pub(super) fn ids(&self) -> Vec<u64> {
        self.pending.keys().copied().collect()
    }

    /// Marks all requests as unsent.
    pub(super) fn on_disconnect(&mut self) {
        for pending in self.pending.values_mut() {
            pending.maybe_applied |= std::mem::take(&mut pending.sent);
            pending.retry = None;
        }
    }

    /// Whether an unsent request is waiting to follow this consumer's acks.
    pub(super) fn follows(&self, consumer: usize) -> bool {
        let mut after_acks = self.after_acks.range((consumer, 0)..=(consumer, u64::MAX));
        after_acks.any(|(_, id)| self.pending.get(id).is_some_and(|pending| !pending.sent))
    }

    /// Removes and returns the requests that follow this consumer's acks.
    pub(super) fn take_after_acks(&mut self, consumer: usize) -> Vec<PendingRequest> {
        let after_acks = self.after_acks.range((consumer, 0)..=(consumer, u64::MAX));
        let request_ids: Vec<_> = after_acks.filter_map(|(_, id)| Some(self.pending.get(id)?.request_id)).collect();
        request_ids.into_iter().filter_map(|request_id| self.take(request_id)).collect()
    }
}

fn put_request(control: &mut bytes::BytesMut, request: &Request) {
    frame::put(control, REQUEST_KIND, request, &[]);
}

impl ClientSession {
    /// The id of the outstanding request that completes with `token`.
    pub fn request_id_of(&self, token: Token) -> Option<RequestId> {
        self.requests.pending.values().rfind(|pending| pending.token == Some(token)).map(|pending| pending.request_id)
    }

    /// Submits an application request with the configured timeout.
    pub(super) fn request(&mut self, now: Duration, kind: RequestKind, token: Token) {
        if let Some(error) = self.unusable() {
            return self.respond(Some(token), Err(error));
        }
        let deadline = now + self.settings.timeout;
        self.arm(deadline);
        self.request_with(kind, Some(token), Some(deadline));
    }

    /// Submits a request that is retried until it is answered or `deadline` passes.
    pub(super) fn request_with(&mut self, kind: RequestKind, token: Option<Token>, deadline: Option<Duration>) {
        let request_id = self.next_request_id();
        self.request_as(request_id, kind, token, deadline);
    }

    /// Like [`ClientSession::request_with`], under a request id that is not outstanding.
    pub(super) fn request_as(
        &mut self,
        request_id: RequestId,
        kind: RequestKind,
        token: Option<Token>,
        deadline: Option<Duration>,
    ) {
        let id = self.requests.add(PendingRequest {
            request_id,
            kind,
            token,
            deadline,
            was_retried: false,
            sent: false,
            maybe_applied: false,
            retry: None,
        });
        self.put_request(id);
    }

    /// Encodes a request into the control buffer, if connected. Fails it if it is invalid.
    pub(super) fn put_request(&mut self, id: u64) {
        if let Err(error_code) = self.encode_request(id)
            && let Some(request_id) = self.requests.pending.get(&id).map(|pending| pending.request_id)
            && let Some(pending) = self.requests.take(request_id)
        {
            self.respond(pending.token, Err(pending.failure(error_code.into())));
        }
    }

    fn encode_request(&mut self, id: u64) -> Result<(), ErrorCode> {
        let Some(pending) = self.requests.pending.get_mut(&id) else { return Ok(()) };
        if !self.link.is_up() || pending.sent || pending.retry.is_some() {
            return Ok(());
        }
        let server = self.link.server_name();
        let request_id = pending.request_id;
        let control = &mut self.control;
        match &pending.kind {
            RequestKind::Start => return Ok(()),
            RequestKind::Register { name } => {
                put_valid(control, request_id, Operation::Register { name: name.clone(), server: server.clone() })?;
            }
            RequestKind::OpenProducer { producer } => match self.producers.name(*producer) {
                Some(name) => Operation::OpenProducer { name: name.clone() }.command(request_id).put(control, &[]),
                None => return Ok(()),
            },
            RequestKind::CloseProducer { id, producer } => {
                // Collect received delivery receipts first, or closing would also put them into the sender's inbox.
                if let Some(producer) =
                    self.producers.all.get_mut(*producer).filter(|producer| producer.tracking.has_uncollected())
                {
                    producer.tracking.put(Duration::ZERO, *id, control);
                }
                Operation::CloseProducer { producer: *id }.command(request_id).put(control, &[]);
            }
            RequestKind::Attach { consumer } => {
                self.consumers.all[*consumer].attach_command(request_id, server).put(control, &[]);
            }
            // `transmit_acks` sends these after the consumer's acks.
            RequestKind::Detach { consumer, .. } | RequestKind::Barrier { consumer } => {
                self.consumers.make_ready(*consumer);
                return Ok(());
            }
            RequestKind::Nack { hold, .. } => {
                self.consumers.make_ready(hold.consumer);
                return Ok(());
            }
            RequestKind::Status(detail) => {
                put_request(control, &Request::Status { request_id, detail: *detail });
            }
            RequestKind::Cluster { digest } => {
                put_request(control, &Request::Cluster { request_id, digest: *digest });
            }
            RequestKind::Operate(operation) => match Operation::clone(operation) {
                Operation::Membership(change) => {
                    put_request(control, &Request::ChangeMembership { request_id, change })
                }
                operation => put_valid(control, request_id, operation)?,
            },
            RequestKind::Query { query, wait, until } => {
                // On a new connection, the server's `Welcome` has just arrived.
                let wait_ms = until.saturating_sub(self.link.alive_at()).min(*wait).as_millis() as u32;
                let request = Request::Query { request_id, query: (**query).clone(), wait_ms };
                put_request(control, &request);
            }
            RequestKind::Backup => put_request(control, &Request::Backup { request_id }),
            RequestKind::ReadBackup { backup, offset } => {
                let request = Request::ReadBackup { request_id, backup: *backup, offset: *offset };
                put_request(control, &request);
            }
            RequestKind::Admin(request) => {
                let request = match request.clone() {
                    AdminRequest::Transfer(server) => Request::TransferLeadership { request_id, server },
                    AdminRequest::SetPassword { user, password } => Request::SetPassword { request_id, user, password },
                    AdminRequest::CreateToken { user, token, description, expires_at } => {
                        Request::CreateToken { request_id, user, token, description, expires_at }
                    }
                };
                put_request(control, &request);
            }
        }
        pending.sent = true;
        Ok(())
    }

    /// Appends the requests that must follow this consumer's acks.
    pub(super) fn transmit_after_acks(&mut self, consumer: usize, registration: Id, out: &mut bytes::BytesMut) {
        let epoch = self.consumers.all[consumer].epoch;
        let Requests { pending, after_acks, .. } = &mut self.requests;
        for (_, id) in after_acks.range((consumer, 0)..=(consumer, u64::MAX)) {
            let Some(pending) = pending.get_mut(id).filter(|a| !a.sent && a.retry.is_none()) else { continue };
            let request_id = pending.request_id;
            match pending.kind {
                RequestKind::Barrier { .. } => {
                    let up_to = Offset(0);
                    let ranges = Vec::new();
                    let request_id = Some(request_id);
                    Command::Ack { registration, epoch, up_to, ranges, request_id, name: None }.put(out, &[]);
                }
                RequestKind::Detach { delivered, .. } => {
                    Command::Detach { request_id, consumer: registration, epoch, delivered: Some(delivered) }
                        .put(out, &[]);
                }
                RequestKind::Nack { hold, ref nack } => match self.consumers.nack_operation(hold, nack) {
                    Some(operation) => Command::Operate { request_id, operation }.put(out, &[]),
                    None => continue,
                },
                _ => continue,
            }
            pending.sent = true;
        }
    }

    /// Handles a rejected request: fails over, retries or reports the error.
    pub(super) fn on_request_rejected(&mut self, now: Duration, request_id: RequestId, error_code: ErrorCode) {
        if ends_login(&error_code) {
            return self.reconnect(now, &error_code);
        }
        let Some(mut pending) = self.requests.take(request_id) else {
            return self.on_settle_rejected(now, request_id, &error_code);
        };
        if matches!(error_code, ErrorCode::Stopping | ErrorCode::NoLeader | ErrorCode::Drained) {
            pending.sent = false;
            self.requests.add(pending);
            return self.drop_link(now, error_code.to_string());
        }
        let is_retried = match pending.kind {
            RequestKind::Query { .. } | RequestKind::Admin(_) => error_code == ErrorCode::Busy,
            // The cluster does not remember `Busy`, so the copy that was sent on a lost connection may still succeed.
            RequestKind::Operate(_) if pending.maybe_applied && error_code == ErrorCode::Busy => true,
            // These and internal requests are retried until they get a definite answer.
            RequestKind::Detach { .. } | RequestKind::Barrier { .. } | RequestKind::Nack { .. } => {
                is_transient(&error_code)
            }
            _ => is_transient(&error_code) && pending.token.is_none(),
        };
        if is_retried {
            pending.retry = Some(now + RETRY_DELAY);
            pending.sent = false;
            self.requests.add(pending);
            return self.arm(now + RETRY_DELAY);
        }
        match pending.kind {
            RequestKind::OpenProducer { producer } => self.on_open_rejected(now, pending.token, producer, error_code),
            RequestKind::Attach { consumer } => self.on_attach_rejected(pending, consumer, error_code),
            RequestKind::Nack { hold, .. } => self.on_nacked(pending, hold, Err(error_code)),
            RequestKind::Detach { consumer, .. } if matches!(error_code, ErrorCode::PermissionDenied { .. }) => {
                self.end_consumer(consumer, Error::Closed);
                self.respond(pending.token, Err(pending.failure(error_code.into())));
            }
            RequestKind::Barrier { consumer } => {
                // The request fails with its consumer.
                self.requests.add(pending);
                self.fail_consumer(consumer, error_code);
            }
            // Any other permanent rejection also achieves the goal: the producer is closed, or the consumer is detached.
            RequestKind::CloseProducer { .. } | RequestKind::Detach { .. } => self.done(pending),
            _ => self.respond(pending.token, Err(pending.failure(error_code.into()))),
        }
    }

    /// Handles the outcome of an operation.
    pub(super) fn on_operated(
        &mut self,
        now: Duration,
        request_id: RequestId,
        outcome: Outcome,
    ) -> Result<(), &'static str> {
        let response = match (self.requests.kind_of(request_id), outcome) {
            (Some(RequestKind::Operate(_) | RequestKind::Admin(_)), _) => Response::Operated(outcome),
            (_, Outcome::ProducerOpened { producer, registration }) => {
                return self.on_producer_opened(now, request_id, producer, registration);
            }
            (Some(RequestKind::Register { name }), Outcome::Registered { registration: id }) => {
                Response::Registered(Registration { name: name.clone(), id, server: self.link.server_name().clone() })
            }
            (Some(&RequestKind::Nack { hold, .. }), _) => {
                if let Some(request) = self.requests.take(request_id) {
                    self.on_nacked(request, hold, Ok(outcome));
                }
                return Ok(());
            }
            _ => {
                return self.take_done(request_id, |kind| matches!(kind, RequestKind::CloseProducer { .. }));
            }
        };
        self.respond_to(request_id, |_| true, response)
    }

    /// Handles a success reply that carries no value.
    pub(super) fn take_done(
        &mut self,
        request_id: RequestId,
        matches: fn(&RequestKind) -> bool,
    ) -> Result<(), &'static str> {
        if let Some(pending) = self.requests.take_as(request_id, matches)? {
            self.done(pending);
        }
        Ok(())
    }

    /// Completes a request that returns no value.
    pub(super) fn done(&mut self, pending: PendingRequest) {
        match pending.kind {
            RequestKind::CloseProducer { producer, .. } => self.producers.remove(producer),
            RequestKind::Detach { consumer, .. } => self.end_consumer(consumer, Error::Closed),
            _ => {}
        }
        self.respond(pending.token, Ok(Response::Done));
    }

    /// Resends a request under a new id, so that a late reply to the old attempt is ignored. It keeps `maybe_applied`:
    /// epochs restart when a source is created again, so an unanswered copy with an outdated epoch can still attach.
    pub(super) fn retry_with_new_id(&mut self, mut pending: PendingRequest) {
        pending.request_id = self.next_request_id();
        self.retry(pending);
    }

    /// Resends a request that was rejected.
    pub(super) fn retry(&mut self, mut pending: PendingRequest) {
        pending.sent = false;
        let id = self.requests.add(pending);
        self.put_request(id);
    }

    /// Fails timed-out requests and resends those whose retry is due.
    pub(super) fn tick_requests(&mut self, now: Duration) {
        let extend = self.extender(now, self.settings.timeout);
        // A request that the server rejects is not waiting for a slow commit.
        let deadline = |it: &PendingRequest| {
            if it.was_retried || it.retry.is_some() { it.deadline } else { it.deadline.map(extend) }
        };
        for mut pending in self.requests.take_if(|pending| deadline(pending).is_some_and(|d| d <= now)) {
            let error = self.timeout_error(&pending.kind);
            match pending.kind {
                RequestKind::OpenProducer { producer } => self.producers.remove(producer),
                RequestKind::Attach { consumer } => drop(self.consumers.all.remove(consumer)),
                // Report the timeout, but keep retrying in the background.
                RequestKind::CloseProducer { .. } | RequestKind::Detach { .. } => {
                    self.respond(pending.token.take(), Err(error));
                    pending.deadline = None;
                    self.requests.add(pending);
                    continue;
                }
                _ => {}
            }
            self.respond(pending.token, Err(error));
        }
        let mut due: Vec<u64> = Vec::new();
        let mut next: Option<Duration> = None;
        for (&id, pending) in &mut self.requests.pending {
            if pending.retry.is_some_and(|at| at <= now) {
                pending.retry = None;
                pending.was_retried = true;
                due.push(id);
            }
            next = [next, pending.retry, deadline(pending)].into_iter().flatten().min();
        }
        if let Some(next) = next {
            self.arm(next);
        }
        for id in due {
            self.put_request(id);
        }
    }

    pub(super) fn timeout_error(&self, kind: &RequestKind) -> Error {
        self.timeout_error_for(kind.description())
    }

    /// The error for a timed-out operation, which depends on whether a server is connected.
    pub fn timeout_error_for(&self, operation: &'static str) -> Error {
        let timeout = self.settings.timeout;
        match self.link.server() {
            Some(server) => Error::TimedOut {
                operation,
                timeout,
                server: format!("{} ({})", server.name, server.address),
                last_error: String::new(),
            },
            None => Error::Unreachable { servers: self.link.servers.list(), timeout, cause: self.link.cause.clone() },
        }
    }
}
