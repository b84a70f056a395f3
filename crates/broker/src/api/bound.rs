//! A pipeline with a replicated connection, to which leases and exclusive queues are bound.

use std::time::Duration;

use restante_proto::monitoring::health::Reach;
use restante_proto::request::operation::{Operation, Outcome};
use restante_proto::request::query::{Answer, Query};
use restante_proto::routing::{
    BindingTarget, ConnectionId, ConnectionLabel, DeclaredQueueInfo, QueueDeclaration, RoutingAnswer, RoutingChange,
    RoutingError, RoutingOutcome, RoutingQuery,
};
use restante_proto::wire::client::Reply;
use restante_proto::wire::client::SendFailure;
use restante_proto::wire::frame;
use restante_proto::{ErrorCode, Name, limits};
use restante_runtime as runtime;

use crate::api::pipeline::Pipeline;
use crate::api::query::answer_from;
use crate::api::receiving::queues::Received;
use crate::api::security::access::Request;
use crate::api::security::caller::Caller;
use crate::api::session::RequestSession;
use crate::message::OutgoingMessage;
use crate::metrics::counters::record_blocked;
use crate::random::new_request_id;
use crate::registry::author::Author;
use crate::request_error::RequestError;

/// The first and the longest delay before a request is repeated.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(5);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(1);
/// How long a declaration waits for an exclusive queue whose server seems healthy. A client can notice a failure first.
const LOCK_WAIT_MIN: Duration = Duration::from_secs(2);
/// How long it waits while that server is in doubt. The leader ends the connections of a lost server well before.
const LOCK_WAIT_MAX: Duration = Duration::from_secs(30);
/// For this long after it was opened, a connection [waits](BoundConnection::wait_for_lost_connections) for those of lost servers.
const RECONNECT_WAIT_MAX: Duration = Duration::from_secs(10);
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// An open connection of the replicated state, with its pipeline. Dropping it closes the connection.
///
/// Its requests follow the commands that the pipeline has submitted. They have no timeout: they wait through elections,
/// backpressure and a full disk, so every error is final. Drop them when the pipeline reports the connection's end, by a
/// [`Reply::Redirect`] or by a [`Reply::Rejected`] without a request id. Unless that pipeline is
/// [closing](crate::EventBatch::closing), it still takes the commands for what the client has sent.
pub struct BoundConnection {
    id: ConnectionId,
    pipeline: Pipeline,
    opened_at: runtime::Instant,
}

impl Caller {
    /// Opens a connection on this server. Cancelling the call leaves none open.
    ///
    /// # Errors
    /// The cluster's feature level is too low, a limit is reached, or this server is not serving clients.
    pub async fn open_connection(&self, label: ConnectionLabel) -> Result<BoundConnection, ErrorCode> {
        let mut pipeline = self.open_pipeline(None)?;
        let change = Box::new(RoutingChange::OpenConnection { server: self.broker().settings().name.clone(), label });
        let open = Operation::Routing { connection: None, change }.command(new_request_id());
        pipeline.session.validate(&open, &[])?;
        pipeline.session.has_deadline = false;
        let encoded = frame::encode(&open);
        // It needs no permission. If the pipeline is closing, its events say why.
        let _ = pipeline.session.admit_checked(pipeline.id, &[(open, &encoded[..])]).await;
        let mut opened = None;
        loop {
            let events = std::mem::take(&mut pipeline.take_replies().events);
            for event in events {
                match event.reply {
                    Reply::Operated { outcome: Outcome::Routing(RoutingOutcome::Opened(id)), .. } => opened = Some(id),
                    Reply::Rejected { error_code, .. } | Reply::Redirect { reason: error_code } => {
                        return Err(error_code);
                    }
                    _ => {}
                }
            }
            match opened {
                Some(id) => return Ok(BoundConnection { id, pipeline, opened_at: runtime::now() }),
                None => pipeline.woken().await,
            }
        }
    }
}

/// Repeats a request until it succeeds or is rejected.
async fn retry<T, F: Future<Output = Result<T, RequestError>>>(request: impl Fn() -> F) -> Result<T, ErrorCode> {
    let mut delay = RETRY_DELAY_MIN;
    loop {
        match request().await {
            Ok(result) => return Ok(result),
            Err(RequestError::Rejected(code) | RequestError::Unavailable(code @ ErrorCode::PermissionsChanged)) => {
                return Err(code);
            }
            Err(_) => runtime::sleep(delay).await,
        }
        delay = (delay * 2).min(RETRY_DELAY_MAX);
    }
}

/// Whether declaring the existing `queue` certainly succeeds, unless it is locked.
fn is_equivalent(queue: &DeclaredQueueInfo, received: &QueueDeclaration) -> bool {
    match &queue.declaration {
        Some(first) => {
            let received = received.clone().with_default_type(queue.default_type, Some(first));
            first.exclusive == received.exclusive && first.check_equivalent(&received).is_ok()
        }
        None => !received.exclusive && !received.auto_delete && received.arguments.is_empty(),
    }
}

impl BoundConnection {
    /// The connection's id, which is also that of its producer.
    pub fn id(&self) -> ConnectionId {
        self.id
    }

    /// The pipeline for the connection's sends and consumers.
    pub fn pipeline(&self) -> &Pipeline {
        &self.pipeline
    }

    fn session(&self) -> &RequestSession {
        &self.pipeline.session
    }

    /// Whether the exchange exists in this server's state, which may be stale.
    pub fn has_exchange(&self, name: &str) -> bool {
        self.session().state().has_exchange(self.session().namespace(), name)
    }

    /// Waits until this server has applied all that was acked so far, and the pipeline's commands.
    async fn catch_up(&self) -> Result<(), ErrorCode> {
        self.pipeline.input_received();
        let session = self.pipeline.session();
        retry(|| session.catch_up()).await
    }

    /// Answers a query from the local state.
    async fn read_local(&self, query: RoutingQuery) -> Result<RoutingAnswer, ErrorCode> {
        let session = self.session();
        let query = &Query::Routing(Box::new(query));
        retry(|| async move {
            session.authorize(Request::Query(query)).await?;
            let grants = session.grants()?;
            let read =
                session.read_state(|state| answer_from(state, &grants, query, state.time(), limits::QUERY_BYTES_MAX));
            match read.await?.transpose()? {
                Some((Answer::Routing(answer), _)) => Ok(*answer),
                _ => Err(RequestError::Busy),
            }
        })
        .await
    }

    /// Answers a query about one object. The read is linearizable. A listing belongs in [`RequestSession::query`], which takes turns.
    pub async fn read(&self, query: RoutingQuery) -> Result<RoutingAnswer, ErrorCode> {
        self.catch_up().await?;
        self.read_local(query).await
    }

    async fn propose(&self, change: RoutingChange) -> Result<RoutingOutcome, ErrorCode> {
        let request_id = new_request_id();
        let operation = Operation::Routing { connection: Some(self.id), change: Box::new(change) };
        match retry(|| Box::pin(self.session().operate_with_id(request_id, operation.clone()))).await? {
            Outcome::Routing(outcome) => Ok(outcome),
            other => Err(ErrorCode::Malformed(format!("a change of routing has the outcome {other:?}"))),
        }
    }

    /// Applies a change. Applications repeat their declarations and bindings, some before every send, so one that exists already
    /// is only read. Either way it takes the round trips of one publish, unless the local state is out of date.
    pub async fn change(&self, change: RoutingChange) -> Result<RoutingOutcome, ErrorCode> {
        // The end of the client's previous connection could delete these, right after they were declared again.
        if let RoutingChange::DeclareQueue {
            declaration: QueueDeclaration { auto_delete: true, .. } | QueueDeclaration { exclusive: true, .. },
            ..
        }
        | RoutingChange::DeclareExchange {
            declaration: restante_proto::routing::ExchangeDeclaration { auto_delete: true, .. },
            ..
        } = change
        {
            self.wait_for_lost_connections().await;
        }
        if self.looks_new(&change).await {
            match self.propose(change.clone()).await {
                // The connection that has the queue may be dead.
                Err(ErrorCode::Routing(error)) if matches!(*error, RoutingError::Locked { .. }) => {}
                result => return result,
            }
        }
        let exists = match &change {
            RoutingChange::DeclareQueue { name, declaration } => {
                self.catch_up().await?;
                self.wait_while_lock_is_in_doubt(name).await?;
                if let Ok(queue) = self.unlocked_queue(name).await
                    && is_equivalent(&queue, declaration)
                    && !self.adds_declarer(BindingTarget::Queue(name.clone()), &change)
                    && let Ok(outcome) = self.touch(name, &queue).await
                {
                    return Ok(outcome);
                }
                false
            }
            RoutingChange::DeclareExchange { name, declaration } => {
                matches!(
                    self.read(RoutingQuery::Exchange(name.clone())).await,
                    Ok(RoutingAnswer::Exchange(Some(first))) if first.declaration.check_equivalent(declaration).is_ok()
                ) && !self.adds_declarer(BindingTarget::Exchange(name.clone()), &change)
            }
            RoutingChange::Bind(binding) => {
                self.read(RoutingQuery::IsBound(binding.clone())).await == Ok(RoutingAnswer::IsBound(true))
                    && match &binding.target {
                        BindingTarget::Queue(queue) => self.unlocked_queue(queue).await.is_ok(),
                        BindingTarget::Exchange(_) => true,
                    }
            }
            _ => false,
        };
        if exists { Ok(RoutingOutcome::Done { existed: true }) } else { self.propose(change).await }
    }

    /// Whether the local state lacks what `change` declares, and the change can be logged. The log then decides what it does, so
    /// it needs no read barrier first.
    async fn looks_new(&self, change: &RoutingChange) -> bool {
        let is_missing = match change {
            RoutingChange::DeclareQueue { name, .. } => matches!(self.queue(name).await, Ok(None)),
            RoutingChange::DeclareExchange { name, .. } => !self.has_exchange(name),
            RoutingChange::Bind(binding) => {
                self.read_local(RoutingQuery::IsBound(binding.clone())).await == Ok(RoutingAnswer::IsBound(false))
            }
            _ => false,
        };
        is_missing && self.may_propose(change) && !self.session().lacks_space()
    }

    /// Whether an equal declaration must be logged, so that its dead-letter or alternate exchange outlasts the earlier users.
    fn adds_declarer(&self, of: BindingTarget, change: &RoutingChange) -> bool {
        let session = self.session();
        session.grants().is_ok_and(|grants| session.state().lacks_declarer(grants.actor(), &of))
            && self.may_propose(change)
    }

    /// Whether the caller has the permissions to log `change`. A user who may not create an object may still declare it as a read.
    fn may_propose(&self, change: &RoutingChange) -> bool {
        let session = self.session();
        let command = Operation::Routing { connection: Some(self.id), change: Box::new(change.clone()) }.command(0);
        session.caller.check(Some(&session.node), Request::Command(&command, &[]), false).is_ok()
    }

    async fn queue(&self, name: &Name) -> Result<Option<DeclaredQueueInfo>, ErrorCode> {
        let RoutingAnswer::Queue(queue) = self.read_local(RoutingQuery::Queue(name.clone())).await? else {
            return Ok(None);
        };
        Ok(queue)
    }

    /// Describes a queue that this connection may use, from the local state.
    async fn unlocked_queue(&self, name: &Name) -> Result<DeclaredQueueInfo, ErrorCode> {
        match self.queue(name).await?.ok_or(ErrorCode::NoSuchQueue)? {
            DeclaredQueueInfo { exclusive_to: Some((owner, server)), .. } if owner != self.id => {
                Err(RoutingError::Locked { server: Some(server) }.into())
            }
            queue => Ok(queue),
        }
    }

    /// Waits while the queue is exclusive to a connection that may be dead. A client that has lost its server declares the same
    /// queue elsewhere before the cluster has ended its old connection.
    async fn wait_while_lock_is_in_doubt(&self, name: &Name) -> Result<(), ErrorCode> {
        let node = &self.session().node;
        let start = runtime::now();
        let mut doubted_at = start;
        while let Some((owner, server)) = self.queue(name).await?.and_then(|queue| queue.exclusive_to) {
            let now = runtime::now();
            if !self.is_serving(&server) {
                doubted_at = now;
            }
            if now >= (doubted_at + LOCK_WAIT_MIN).min(start + LOCK_WAIT_MAX) || node.registry.lock().holds(owner) {
                break;
            }
            runtime::sleep(LOCK_POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Waits while an unreachable server still has connections in the replicated state, if this connection is new.
    ///
    /// A client that has lost its server connects to another one before the leader has ended its old connection. That one would
    /// still hold its exclusive consumers, take a share of its messages, and then delete its auto-delete queues and exchanges.
    /// Only the leader ends connections, so a live one is never evicted.
    pub async fn wait_for_lost_connections(&self) {
        let replica = &self.session().node.replica;
        let has_lost_connections = || {
            let verdict = replica.verdict();
            let is_lost = |id: &restante_proto::ReplicaId| {
                // A failed status link shows a killed server at once, and the verdict also one that has fallen silent.
                !verdict.reaches(*id) || replica.signals.peers.lock().get(id).is_some_and(|it| it.problem.is_some())
            };
            let stored = replica.membership();
            let others = stored.membership().nodes().filter(|(_, member)| member.name != replica.me.name);
            let lost = Vec::from_iter(others.filter(|(id, _)| is_lost(id)).map(|(_, member)| &member.name));
            lost.iter().any(|server| !self.session().state().connections_at(server, None, 1).is_empty())
        };
        while runtime::now() < self.opened_at + RECONNECT_WAIT_MAX && has_lost_connections() {
            runtime::sleep(LOCK_POLL_INTERVAL).await;
        }
    }

    /// The `x-consumer-timeout` of a queue in this server's state, in milliseconds.
    pub fn consumer_timeout_ms(&self, queue: &Name) -> Option<u64> {
        self.session().state().consumer_timeout_ms(self.session().namespace(), queue)
    }

    /// Whether `server` is another server that answers and serves clients.
    fn is_serving(&self, server: &Name) -> bool {
        let replica = &self.session().node.replica;
        let verdict = replica.verdict();
        let stored = replica.membership();
        let id = stored.membership().nodes().find(|(_, member)| member.name == *server).map(|(id, _)| *id);
        id.and_then(|id| verdict.peers.get(&id)).is_some_and(|peer| peer.reach == Reach::Full && peer.serves)
    }

    /// Records the use of a queue if it would otherwise expire, and returns its counts.
    async fn touch(&self, name: &Name, queue: &DeclaredQueueInfo) -> Result<RoutingOutcome, ErrorCode> {
        if !queue.is_expiring {
            return Ok(RoutingOutcome::Queue { existed: true, messages: queue.messages, consumers: queue.consumers });
        }
        self.propose(RoutingChange::TouchQueue(name.clone())).await
    }

    /// Counts a queue as used, and returns its counts as a [`RoutingOutcome::Queue`].
    ///
    /// # Errors
    /// The queue is missing, or exclusive to another connection.
    pub async fn use_queue(&self, queue: &Name) -> Result<RoutingOutcome, ErrorCode> {
        self.catch_up().await?;
        self.touch(queue, &self.unlocked_queue(queue).await?).await
    }

    /// Leases one message if any is ready, and returns it with the number of those that remain. Finding none writes nothing,
    /// unless the queue would expire. Cancelling the call may leave a message leased until the connection ends.
    ///
    /// # Errors
    /// Like [`Self::use_queue`].
    pub async fn get(&self, queue: &Name) -> Result<Option<(Received, u64)>, ErrorCode> {
        // Only an empty answer or an error needs a read barrier. It would also commit the last ack in an entry of its own.
        let session = self.session();
        if session.caller.check(Some(&session.node), Request::ConsumeQueue(queue), false).is_ok()
            && self.unlocked_queue(queue).await.is_ok()
            && let Ok(Some(found)) = self.receive(queue).await
        {
            return Ok(Some(found));
        }
        self.catch_up().await?;
        retry(|| session.authorize(Request::ConsumeQueue(queue))).await?;
        let before = self.unlocked_queue(queue).await?;
        match self.receive(queue).await? {
            None => self.touch(queue, &before).await.map(|_| None),
            found => Ok(found),
        }
    }

    /// Leases one message if the local state has any, and returns it with the number of those that remain.
    async fn receive(&self, queue: &Name) -> Result<Option<(Received, u64)>, ErrorCode> {
        let Some(received) = retry(|| Box::pin(self.session().receive_bound(queue, self.id))).await? else {
            return Ok(None);
        };
        Ok(Some((received, self.queue(queue).await.ok().flatten().map_or(0, |after| after.messages))))
    }

    /// Waits until this server's state has room for a message that a quota has blocked, or the message would get another outcome.
    /// Meanwhile the `reason` is counted once a second, so that the alerts and the status keep showing it. Cancel-safe.
    pub async fn wait_for_room(&self, message: OutgoingMessage, reason: SendFailure) {
        let session = self.session();
        let Ok(grants) = session.grants() else { return };
        let blocked = &session.node.registry.blocked;
        let mut room = std::pin::pin!(blocked.wait_for_room(grants.actor().clone(), self.id, message));
        while runtime::timeout(std::time::Duration::from_secs(1), &mut room).await.is_err() {
            if let SendFailure::Blocked(rejection) = &reason {
                record_blocked(&session.node.replica.metrics, Author::new(grants.actor()).principal(), rejection);
            }
        }
    }

    /// Has the status show that acks wait behind publishes that are blocked for `reason`. Call it once a second while they do.
    pub fn report_waiting_acks(&self, reason: &SendFailure) {
        let session = self.session();
        session.node.replica.metrics.limits.record_waiting_acks(session.namespace(), self.id, reason);
    }

    /// Ends the connection, and waits until its leases are returned and its exclusive queues are deleted.
    pub async fn close(&self) {
        let registry = &self.session().node.registry;
        let batch = registry.lock().close_connection(self.session().namespace(), self.id);
        registry.forward.notify_one();
        registry.batch_applied(batch).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Presented;
    use crate::api::tests::{Server, jobs, message, name, until};

    async fn start() -> (Server, BoundConnection, BoundConnection) {
        let server = Server::start_with(None, Presented::nothing("127.0.0.1:2")).await;
        let open = async || server.caller.open_connection(ConnectionLabel::default()).await;
        until(async || open().await.is_ok()).await;
        let first = open().await.unwrap();
        let second = open().await.unwrap();
        (server, first, second)
    }

    fn declare(exclusive: bool) -> RoutingChange {
        RoutingChange::DeclareQueue {
            name: name("q"),
            declaration: QueueDeclaration { exclusive, ..Default::default() },
        }
    }

    fn redirect(connection: &BoundConnection) -> Option<(ErrorCode, bool)> {
        let batch = connection.pipeline.take_replies();
        let Reply::Redirect { reason } = &batch.events.last()?.reply else { return None };
        Some((reason.clone(), batch.closing))
    }

    /// Symfony Messenger 7.4.21 polls with `basic.get` (recorded against RabbitMQ 4.2.5).
    #[tokio::test(start_paused = true)]
    async fn equal_declaration_and_empty_get_write_nothing() {
        let (_server, connection, _other) = start().await;
        connection.change(declare(false)).await.unwrap();
        let last_batch = || connection.session().node.registry.lock().batcher.last_sequence();
        let before = last_batch();
        assert!(matches!(connection.change(declare(false)).await, Ok(RoutingOutcome::Queue { existed: true, .. })));
        assert!(connection.get(&name("q")).await.unwrap().is_none());
        assert_eq!(last_batch(), before);
    }

    /// A worker of Celery 5.7.0 exits if its control queue is locked when it reconnects (recorded against RabbitMQ 4.2.5).
    #[tokio::test(start_paused = true)]
    async fn dropped_connection_frees_its_exclusive_queue_and_its_lease() {
        let (server, first, second) = start().await;
        server.send(message(jobs(), "1")).await;
        first.change(declare(true)).await.unwrap();
        assert!(first.get(&name("jobs")).await.unwrap().is_some());
        assert_eq!(second.change(declare(true)).await, Err(RoutingError::Locked { server: Some(name("a")) }.into()));
        drop(first);
        assert!(matches!(second.change(declare(true)).await, Ok(RoutingOutcome::Queue { existed: false, .. })));
        assert!(second.get(&name("jobs")).await.unwrap().is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn sweep_closes_only_the_connection_of_a_cancelled_open() {
        let (server, first, second) = start().await;
        assert!(futures::poll!(Box::pin(server.caller.open_connection(ConnectionLabel::default()))).is_pending());
        server.send(message(jobs(), "1")).await;
        until(async || first.session().state().connections_at("a", None, 9).len() == 2).await;
        assert_eq!([&first, &second].map(redirect), [None, None]);
        let change = Box::new(RoutingChange::CloseConnection(first.id));
        server.session().operate(Operation::Routing { connection: None, change }).await.unwrap();
        assert_eq!(redirect(&first), Some((RoutingError::ConnectionEnded.into(), true)));
    }

    /// Symfony Messenger 7.4.21 silently loses a send when its connection closes (recorded against RabbitMQ 4.2.5).
    #[tokio::test(start_paused = true)]
    async fn connection_outlasts_a_short_outage_and_may_finish_in_a_drain() {
        let (_server, connection, _other) = start().await;
        let registry = &connection.session().node.registry;
        registry.set_unavailable(Some(ErrorCode::Drained));
        assert_eq!(redirect(&connection), Some((ErrorCode::Drained, false)));
        registry.set_unavailable(Some(ErrorCode::NoLeader));
        connection.change(declare(false)).await.unwrap();
        assert_eq!(redirect(&connection), None);
        until(async || redirect(&connection) == Some((ErrorCode::NoLeader, true))).await;
    }
}
