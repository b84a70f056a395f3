//! The session registry: tracks this server's sessions and routes results back to them.
//!
//! Commands from all sessions go into one batcher. Effects of applied entries are routed by producer for sends, by
//! request id for other commands, and by registration for deliveries.
//!
//! One mutex guards everything and is never held across an await. When the state machine lock is also needed, take that
//! one first.

mod apart;
mod effects;
mod late;
mod own_streams;
mod reader;
mod room;
mod under_way;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use rustc_hash::FxHashMap;
use tokio::sync::{Notify, Semaphore, oneshot};

use self::apart::SessionlessWaiters;
pub(super) use self::apart::{PooledSend, SendResult};
use self::reader::LocalConsumer;
use super::batches::Batcher;
use super::outbox::Outbox;
use super::portions::BatchLimits;
use super::presence::PresenceJournal;
use crate::metrics::DeliveryStats;
use restante_proto::batch::Batch;
use restante_proto::client::{Reply, SendFailure};
use restante_proto::command::Command;
use restante_proto::limits;
use restante_proto::{
    ClusterId, Epoch, ErrorCode, Name, Offset, Origin, ProducerId, RegistrationId, RequestId, SendOutcome, Sequence,
    ServerAddress,
};
use restante_runtime::Instant;
use restante_state::{BatchOutcome, Effect, Response, StateMachine};

/// Identifies a session on this server. Later sessions have larger ids.
pub(super) type SessionId = u64;

/// The registry's state and the notifications that tasks wait on.
pub(super) struct SessionRegistry {
    state: Mutex<RegistryState>,
    /// Notified when there may be a batch to forward.
    pub forward: Notify,
    /// Notified after each applied entry, which may free a slot on a pooled producer.
    pub applied: Notify,
    /// Notified when the pending bytes may have dropped below their limit.
    capacity_freed: Notify,
    /// Queues sessions that wait for capacity in FIFO order.
    capacity_queue: tokio::sync::Mutex<()>,
    /// Notified when a session whose reads were paused has drained its outbox.
    pub outbox_drained: Notify,
    /// Notified on presence changes.
    pub presence: Notify,
}

/// The state behind the registry's mutex.
pub(super) struct RegistryState {
    /// Commands that are not yet applied.
    pub batcher: Batcher,
    /// Backpressure starts when unapplied commands exceed this many bytes.
    pending_bytes_max: usize,
    server_name: Name,
    next_session: SessionId,
    sessions: BTreeMap<SessionId, Outbox>,
    producers: FxHashMap<ProducerId, Route>,
    /// Closed producers whose routes are kept because sends may still be in flight.
    closed: BTreeSet<ProducerId>,
    waiters: FxHashMap<RequestId, Waiter>,
    /// Consumers attached through this server's sessions.
    pub consumers: BTreeMap<RegistrationId, LocalConsumer>,
    /// Consumers that may have messages to deliver.
    pub ready: Vec<RegistrationId>,
    barriers: Vec<(u64, oneshot::Sender<()>)>,
    /// Waiters that belong to sessionless requests.
    pub sessionless: SessionlessWaiters,
    /// Recent presence changes.
    pub journal: PresenceJournal,
    /// Delivery statistics not yet added to the metrics.
    pub delivered: DeliveryStats,
    /// Size limits for deliveries.
    pub batch_limits: BatchLimits,
    /// Memory budget for large replies and messages in all outboxes, one permit per byte.
    pub outbox_budget: Arc<Semaphore>,
    /// Sequence of this server's batch that is being applied.
    applying: u64,
    /// Sessions with new output, to be woken by `wake`.
    dirty: Vec<SessionId>,
    /// Why this server is not serving clients, or `None` if it is.
    pub unavailable: Option<ErrorCode>,
    /// The server list published to clients.
    servers: Vec<ServerAddress>,
}

/// The session that receives a producer's publish acks.
#[derive(Debug, Clone, Copy)]
struct Route {
    session: SessionId,
    /// An upper bound on the batch that holds the producer's last send.
    last: u64,
}

enum Waiter {
    Session(SessionId),
    /// Callers inside this server. Several may wait for the same request id.
    Server(Vec<oneshot::Sender<Response>>),
    /// The pooled producer being opened for this sender.
    PooledProducer(Name),
}

impl SessionRegistry {
    pub fn new(
        origin: Origin,
        server_name: Name,
        pending_bytes_max: usize,
        batch_commands: usize,
        batch_limits: BatchLimits,
    ) -> Self {
        let state = RegistryState {
            batcher: Batcher::new(origin, batch_commands),
            pending_bytes_max,
            server_name,
            next_session: 1,
            sessions: BTreeMap::new(),
            producers: FxHashMap::default(),
            closed: BTreeSet::new(),
            waiters: FxHashMap::default(),
            consumers: BTreeMap::new(),
            ready: Vec::new(),
            barriers: Vec::new(),
            sessionless: SessionlessWaiters::new(batch_limits.pooled_producers),
            journal: PresenceJournal::default(),
            delivered: DeliveryStats::default(),
            batch_limits,
            outbox_budget: Arc::new(Semaphore::new(limits::OUTBOXES_BYTES_MAX)),
            applying: 0,
            dirty: Vec::new(),
            unavailable: None,
            servers: Vec::new(),
        };
        let [forward, applied, capacity_freed, outbox_drained, presence] = [(); 5].map(|()| Notify::new());
        Self {
            state: Mutex::new(state),
            forward,
            applied,
            capacity_freed,
            capacity_queue: tokio::sync::Mutex::default(),
            outbox_drained,
            presence,
        }
    }

    pub fn lock(&self) -> MutexGuard<'_, RegistryState> {
        self.state.lock()
    }

    /// Opens a session and queues its welcome, or fails if the server is unavailable.
    pub fn open_session(&self, cluster: ClusterId) -> Result<(SessionId, Arc<Notify>), ErrorCode> {
        let mut registry = self.lock();
        if let Some(reason) = &registry.unavailable {
            return Err(reason.clone());
        }
        let welcome = registry.welcome(cluster);
        let id = registry.next_session;
        registry.next_session += 1;
        let wake = Arc::new(Notify::new());
        let session = Outbox::new(wake.clone());
        registry.sessions.insert(id, session);
        registry.reply(id, &welcome);
        registry.wake();
        Ok((id, wake))
    }

    /// Closes a session and reports its consumers as lost, since it is unknown what they received.
    pub fn close_session(&self, id: SessionId) {
        let mut registry = self.lock();
        let Some(session) = registry.sessions.remove(&id) else { return };
        for producer in session.producers {
            if registry.producers.get(&producer).is_some_and(|route| route.session == id) {
                registry.producers.remove(&producer);
                registry.closed.remove(&producer);
            }
        }
        for registration in session.registrations {
            if let Some(consumer) = registry.consumers.get(&registration)
                && consumer.session == id
            {
                let epoch = consumer.epoch;
                registry.consumers.remove(&registration);
                let server_name = registry.server_name.clone();
                registry.batcher.push(&Command::ConsumerLost { registration, epoch, server: &server_name });
            }
        }
        drop(registry);
        self.forward.notify_one();
    }

    /// Proposes a command and returns a receiver for its answer.
    pub fn propose(&self, request_id: RequestId, command: &Command<'_>) -> oneshot::Receiver<Response> {
        let (answer, receiver) = oneshot::channel();
        let mut registry = self.lock();
        match registry.waiters.get_mut(&request_id) {
            Some(Waiter::Server(waiting)) => waiting.push(answer),
            _ => drop(registry.waiters.insert(request_id, Waiter::Server(vec![answer]))),
        }
        // A retry revives an abandoned request.
        registry.sessionless.abandoned.remove(&request_id);
        registry.batcher.push(command);
        drop(registry);
        self.forward.notify_one();
        receiver
    }

    /// Proposes a command without waiting for an answer.
    pub fn propose_and_forget(&self, command: &Command<'_>) {
        self.lock().batcher.push(command);
        self.forward.notify_one();
    }

    /// Proposes a periodically repeated command unless its previous copy is still unapplied, so that copies do not pile
    /// up without a quorum. `last` tracks that copy's batch and starts at 0.
    pub fn propose_unless_pending(&self, last: &mut u64, command: &Command<'_>) {
        let mut registry = self.lock();
        if registry.batcher.is_applied(*last) {
            *last = registry.batcher.push(command);
            drop(registry);
            self.forward.notify_one();
        }
    }

    /// Returns a receiver that resolves once everything committed before this call is applied here, which makes a
    /// following read linearizable. It works by sending a tick through the log.
    pub fn barrier(&self) -> oneshot::Receiver<()> {
        let (done, receiver) = oneshot::channel();
        let mut registry = self.lock();
        let sequence = registry.batcher.push(&Command::Tick);
        registry.barriers.push((sequence, done));
        drop(registry);
        self.forward.notify_one();
        receiver
    }

    /// Returns the next batch to forward. The batcher keeps it until it is applied.
    pub fn next_batch(&self, now: Instant) -> Option<Batch> {
        self.lock().batcher.next(now)
    }

    /// When the open batch stops lingering.
    pub fn linger_deadline(&self) -> Option<Instant> {
        self.lock().batcher.linger_deadline()
    }

    /// Resends all unapplied batches, because they may have been lost.
    pub fn rewind(&self) {
        self.lock().batcher.rewind();
        self.forward.notify_one();
    }

    /// Returns the sequence of the oldest batch in flight and the total bytes in flight.
    pub fn forwarded(&self) -> (Option<u64>, usize) {
        let registry = self.lock();
        (registry.batcher.oldest_forwarded(), registry.batcher.forwarded_bytes())
    }

    /// Routes one effect of an applied entry.
    pub fn effect(&self, effect: &Effect<'_>) {
        self.lock().effect(effect);
    }

    /// With `Some`, redirects all sessions and stops serving. With `None`, resumes serving.
    pub fn set_unavailable(&self, reason: Option<ErrorCode>) {
        let mut registry = self.lock();
        if let Some(reason) = &reason {
            if *reason == ErrorCode::NoLeader {
                registry.cancel_session_commands();
            }
            registry.redirect_sessions(reason);
            registry.wake();
            // Fail pending read barriers immediately.
            registry.barriers.clear();
        }
        registry.unavailable = reason;
        registry.sessionless.wake_all();
        self.presence.notify_waiters();
    }

    /// Pushes a changed server list to all sessions, so that clients can find the cluster even after all its original
    /// servers are replaced.
    pub fn set_servers(&self, servers: Vec<ServerAddress>) {
        let mut registry = self.lock();
        if registry.servers == servers {
            return;
        }
        registry.servers = servers;
        let reply = Reply::Servers { servers: registry.servers.clone() };
        let ids: Vec<_> = registry.sessions.keys().copied().collect();
        ids.into_iter().for_each(|id| registry.reply(id, &reply));
        registry.wake();
    }

    pub fn sessions(&self) -> usize {
        self.lock().sessions.len()
    }
}

impl RegistryState {
    /// The server list published to clients.
    pub fn servers(&self) -> &[ServerAddress] {
        &self.servers
    }

    /// Builds the first reply of a session. The cluster id is omitted without leader contact: the bootstrap record may
    /// exist only on this disk, whereas a leader proves that a majority has it.
    pub fn welcome(&self, cluster: ClusterId) -> Reply {
        let cluster = (self.unavailable != Some(ErrorCode::NoLeader)).then_some(cluster);
        Reply::Welcome { cluster, server: self.server_name.clone(), servers: self.servers.clone() }
    }

    /// Routes a producer's publish acks to a session. The newer session wins, because an older one may still be reading
    /// frames sent before the client reconnected.
    pub fn route_producer(&mut self, producer: ProducerId, id: SessionId) {
        self.sessionless.abandon_sends(producer);
        let known = self.producers.get(&producer).map(|route| route.session);
        if known.is_some_and(|known| known > id && self.sessions.contains_key(&known)) {
            return;
        }
        // The open batch may be full, in which case the send goes into the next one.
        let route = Route { session: id, last: self.batcher.next_sequence() + 1 };
        self.producers.insert(producer, route);
        if known != Some(id)
            && let Some(session) = self.sessions.get_mut(&id)
        {
            session.producers.insert(producer);
        }
    }

    /// Routes the answer to a request to a session. The newer session wins.
    pub fn route_request(&mut self, request_id: RequestId, id: SessionId) {
        if let Some(Waiter::Session(known)) = self.waiters.get(&request_id)
            && *known > id
            && self.sessions.contains_key(known)
        {
            return;
        }
        self.waiters.insert(request_id, Waiter::Session(id));
    }

    /// Stops delivering to the consumer with this epoch.
    pub fn forget_consumer(&mut self, registration: RegistrationId, epoch: Epoch) {
        if self.consumers.get(&registration).is_some_and(|r| r.epoch == epoch) {
            self.remove_consumer(registration);
        }
    }

    /// Also removes the inbox from its session, since a long-lived connection may consume many inboxes in turn.
    fn remove_consumer(&mut self, registration: RegistrationId) {
        let removed = self.consumers.remove(&registration);
        if let Some(session) = removed.and_then(|consumer| self.sessions.get_mut(&consumer.session)) {
            session.registrations.remove(&registration);
        }
    }

    pub fn session(&mut self, id: SessionId) -> Option<&mut Outbox> {
        self.sessions.get_mut(&id)
    }

    /// Appends a reply to a session's outbox.
    pub fn reply(&mut self, id: SessionId, reply: &Reply) {
        self.reply_with(id, reply, &[]);
    }

    /// Appends a reply followed by `contents`.
    pub fn reply_with(&mut self, id: SessionId, reply: &Reply, contents: &[u8]) {
        if let Some(session) = self.sessions.get_mut(&id) {
            session.put(reply, contents);
            self.mark_dirty(id);
        }
    }

    /// Marks a session as having new output.
    pub fn mark_dirty(&mut self, id: SessionId) {
        if self.dirty.last() != Some(&id) {
            self.dirty.push(id);
        }
    }

    /// Wakes the writers of all sessions with new output.
    pub fn wake(&mut self) {
        let mut dirty = std::mem::take(&mut self.dirty);
        dirty.sort_unstable();
        dirty.dedup();
        for id in dirty.drain(..) {
            if let Some(session) = self.sessions.get_mut(&id) {
                session.flush_publish_acks();
                session.wake.notify_one();
            }
        }
        self.dirty = dirty;
    }

    fn on_batch_applied(&mut self, sequence: u64, verdict: &BatchOutcome) {
        self.batcher.on_verdict(sequence, verdict);
        if *verdict == BatchOutcome::Applied {
            self.applying = sequence;
            self.forget_closed(sequence);
            for (at, done) in std::mem::take(&mut self.barriers) {
                if at <= sequence {
                    // The caller may have timed out.
                    let _ = done.send(());
                } else {
                    self.barriers.push((at, done));
                }
            }
        }
    }

    /// Drops the routes of closed producers whose sends were all applied before batch `sequence`.
    fn forget_closed(&mut self, sequence: u64) {
        let Self { closed, producers, sessions, .. } = self;
        closed.retain(|producer| match producers.get(producer) {
            Some(route) if route.last < sequence => {
                if let Some(session) = sessions.get_mut(&route.session) {
                    session.producers.remove(producer);
                }
                producers.remove(producer);
                false
            }
            route => route.is_some(),
        });
    }

    fn on_sent(
        &mut self,
        id: SessionId,
        producer: ProducerId,
        sequence: Sequence,
        result: &Result<SendOutcome, SendFailure>,
    ) {
        let Some(session) = self.sessions.get_mut(&id) else { return };
        match result {
            Ok(outcome) => session.publish_ack(producer, sequence, *outcome),
            Err(failure) => {
                let reason = failure.clone();
                if reason == SendFailure::ProducerClosed {
                    self.closed.insert(producer);
                }
                session.put(&Reply::SendFailed { producer, sequence, reason }, &[]);
            }
        }
        self.mark_dirty(id);
    }

    fn on_answered(&mut self, request_id: RequestId, answer: &Response) {
        let id = match self.waiters.remove(&request_id) {
            None => return self.on_unclaimed_answer(request_id, answer),
            Some(Waiter::Server(waiting)) => {
                for waiter in waiting {
                    // The caller may have timed out.
                    let _ = waiter.send(answer.clone());
                }
                return;
            }
            Some(Waiter::PooledProducer(sender)) => {
                let opened = match answer {
                    Response::ProducerOpened { producer, .. } => Ok(*producer),
                    Response::Rejected(code) => Err(code.clone()),
                    other => Err(ErrorCode::Malformed(format!("unexpected answer to opening a producer: {other:?}"))),
                };
                return self.sessionless.producers.opened(&sender, request_id, opened);
            }
            Some(Waiter::Session(id)) => id,
        };
        if !self.sessions.contains_key(&id) {
            // The session closed while its attach was in flight, so report the consumer as lost. Skip that if it has
            // reattached here. If it reattached elsewhere, the state machine ignores the report.
            if let Response::Attached { registration, epoch, .. } = answer
                && self.consumers.get(registration).is_none_or(|consumer| consumer.epoch != *epoch)
            {
                let (registration, epoch, server_name) = (*registration, *epoch, self.server_name.clone());
                self.batcher.push(&Command::ConsumerLost { registration, epoch, server: &server_name });
            }
            return;
        }
        let reply = match answer {
            Response::Registered { registration } => Reply::Registered { request_id, registration: *registration },
            Response::Deregistered => Reply::Deregistered { request_id },
            Response::ProducerOpened { producer, registration } => {
                self.route_producer(*producer, id);
                Reply::ProducerOpened { request_id, producer: *producer, registration: *registration }
            }
            Response::ProducerClosed => Reply::ProducerClosed { request_id },
            Response::Attached { registration, epoch, acked } => {
                if self.is_held_by_newer_session(*registration, *epoch, id) {
                    return;
                }
                let next = Offset(acked.0 + 1);
                self.remove_consumer(*registration);
                self.consumers.insert(
                    *registration,
                    LocalConsumer {
                        session: id,
                        epoch: *epoch,
                        next,
                        fetching: false,
                        full: false,
                        receipt_range: None,
                    },
                );
                if let Some(session) = self.sessions.get_mut(&id) {
                    session.registrations.insert(*registration);
                }
                self.ready.push(*registration);
                Reply::Attached { request_id, registration: *registration, epoch: *epoch, acked: *acked }
            }
            Response::Detached => Reply::Detached { request_id },
            Response::Done => Reply::Done { request_id },
            // Only servers propose the commands that have these answers.
            Response::Joined { .. }
            | Response::ServerAdded
            | Response::ServerRemoved
            | Response::ServerDrained
            | Response::ServerAssigned { .. }
            | Response::Acked { .. } => return,
            Response::Rejected(code) => Reply::Rejected { request_id: Some(request_id), error_code: code.clone() },
        };
        self.reply(id, &reply);
    }

    /// Returns the consumer only if it is still attached through `session`. A client that reconnects before its attach
    /// is answered keeps its epoch but restarts from its ack floor, so payloads fetched for the old session would
    /// arrive out of order.
    pub(super) fn consumer_on(
        &mut self,
        registration: RegistrationId,
        session: SessionId,
        epoch: Epoch,
    ) -> Option<&mut LocalConsumer> {
        self.consumers.get_mut(&registration).filter(|consumer| consumer.session == session && consumer.epoch == epoch)
    }

    /// Whether a newer session holds the inbox at the same epoch. A client repeats its attach on each connection, and
    /// the copy from an old connection can arrive late. Honouring it would bind the inbox to a dead connection.
    fn is_held_by_newer_session(&self, registration: RegistrationId, epoch: Epoch, id: SessionId) -> bool {
        self.consumers.get(&registration).is_some_and(|consumer| consumer.epoch == epoch && consumer.session > id)
    }

    /// Handles the state machine recording that a consumer left this server. A session that still has it must
    /// reconnect, because further deliveries would not be marked as redelivered for the next consumer.
    fn on_consumer_left(&mut self, registration: RegistrationId, epoch: Epoch) {
        if let Some(consumer) = self.consumers.get(&registration)
            && consumer.epoch == epoch
        {
            let id = consumer.session;
            self.remove_consumer(registration);
            self.redirect_session(id, &ErrorCode::AttachedElsewhere);
        }
    }

    fn redirect_session(&mut self, id: SessionId, reason: &ErrorCode) {
        self.reply(id, &Reply::Redirect { reason: reason.clone() });
        if let Some(session) = self.sessions.get_mut(&id) {
            session.ending = true;
        }
    }

    fn redirect_sessions(&mut self, reason: &ErrorCode) {
        let ids: Vec<_> = self.sessions.keys().copied().collect();
        ids.into_iter().for_each(|id| self.redirect_session(id, reason));
    }

    /// Handles a snapshot that covers this server's batches up to `applied`. Their effects are lost, so sessions are
    /// redirected; their retries are deduplicated and return the original answers.
    pub fn on_snapshot_installed(&mut self, applied: u64, state: &StateMachine) {
        self.batcher.applied_up_to(applied);
        self.waiters.clear();
        self.sessionless.on_snapshot_installed(applied, state);
        for (sender, request_id) in self.sessionless.producers.opening() {
            self.batcher.push(&Command::OpenProducer { request_id, name: &sender });
            self.waiters.insert(request_id, Waiter::PooledProducer(sender));
        }
        for (request_id, (sender, _)) in &self.sessionless.abandoned {
            self.batcher.push(&Command::OpenProducer { request_id: *request_id, name: sender });
        }
        self.barriers.clear();
        self.consumers.clear();
        self.ready.clear();
        self.redirect_sessions(&ErrorCode::NoLeader);
        self.wake();
    }
}

#[cfg(test)]
#[path = "hub_tests.rs"]
mod tests;
