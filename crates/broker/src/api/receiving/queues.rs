//! Receiving and settling the messages of a queue one request at a time.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use restante_proto::messaging::consumer::{Attached, ConsumerLabel, ConsumerLink};
use restante_proto::messaging::sharing::Address;
use restante_proto::queue::{LeaseStatus, Settlement, Tags, check_lease};
use restante_proto::request::command::Command;
use restante_proto::routing::ConnectionId;
use restante_proto::wire::client::Delivery;
use restante_proto::{ConsumerId, ErrorCode, Id, Name, Tag, limits};
use restante_runtime as runtime;
use restante_runtime::{Instant, Probe};
use restante_state::{PendingRun, Response, StateMachine};
use tokio::sync::Notify;

use crate::api::security::access::Request;
use crate::api::session::RequestSession;
use crate::delivery::contents::{into_contents, split_run};
use crate::delivery::expiry::set_ttls;
use crate::delivery::failure::MessageList;
use crate::metrics::DeliveryStats;
use crate::random::new_request_id;
use crate::registry::SessionRegistry;
use crate::registry::author::Author;
use crate::registry::outbox::Permit;
use crate::request_error::RequestError;
use crate::trace;

/// How often a receive that cannot wait asks a queue that seems to have a message.
const BOUND_RECEIVE_ATTEMPTS_MAX: usize = 3;

/// Parameters of [`RequestSession::receive`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ReceiveOptions {
    /// Maximum number of messages, or 0 for the server's limit.
    pub max_messages: usize,
    /// The duration of the leases in milliseconds, or `None` for the queue's.
    pub lease_ms: Option<u64>,
    /// How long to wait if no message is ready. Capped at [`limits::HTTP_WAIT_MAX`].
    pub wait: Duration,
    /// How listings show the consumer.
    pub label: ConsumerLabel,
}

/// Messages that were leased by [`RequestSession::receive`].
#[derive(Debug)]
pub struct Received {
    /// The consumer that holds the leases. It ends with the last of them.
    pub consumer: ConsumerId,
    /// The duration of the leases, in milliseconds.
    pub lease_ms: u64,
    /// At least one message, each with its tag and its content.
    pub messages: Vec<(Tag, Delivery, Bytes)>,
    /// Hold this while the messages are in memory, in any encoding.
    pub permit: Permit,
}

/// The result of [`RequestSession::settle`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Settled {
    /// The duration of the consumer's leases in milliseconds; 0 if it had ended.
    pub lease_ms: u64,
    /// The status of every tag, in order. See [`Settlement::leads_to`].
    pub statuses: Vec<(Tags, LeaseStatus)>,
}

/// Counts the messages that a receive asks for until it is answered, so that one message does not make every waiting
/// poll write to the log.
struct Claim {
    registry: Arc<SessionRegistry>,
    queue: Id,
    messages: u64,
}

impl Claim {
    fn new(registry: Arc<SessionRegistry>, queue: Id, messages: u64) -> Self {
        *registry.lock().watchers.receiving.entry(queue).or_default() += messages;
        Self { registry, queue, messages }
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        let waiters = &mut self.registry.lock().watchers;
        let others = waiters.receiving.remove(&self.queue).unwrap_or(0).saturating_sub(self.messages);
        waiters.receiving.extend((others > 0).then_some((self.queue, others)));
        // The receive may have taken fewer messages than it asked for.
        waiters.wake_receiver(self.queue);
    }
}

/// A receive among those that wait for one queue. Dropping it wakes the next of them.
struct Receiver<'a> {
    registry: &'a SessionRegistry,
    queue: Id,
    wake: Arc<Notify>,
}

impl<'a> Receiver<'a> {
    fn new(registry: &'a SessionRegistry, queue: Id) -> Self {
        Self { registry, queue, wake: registry.lock().watchers.add_receiver(queue) }
    }
}

impl Drop for Receiver<'_> {
    fn drop(&mut self) {
        self.registry.lock().watchers.remove_receiver(self.queue);
    }
}

/// Leases that the caller has not been given yet. Dropping this releases them, so that a request that fails or is
/// cancelled neither delays the messages nor costs them an attempt.
struct Unclaimed {
    registry: Arc<SessionRegistry>,
    author: Author,
    consumer: ConsumerId,
    lease_ms: u64,
    /// Ascending and disjoint.
    tags: Vec<Tags>,
}

impl Drop for Unclaimed {
    fn drop(&mut self) {
        if !self.tags.is_empty() {
            let settlements = self.tags.iter().map(|tags| (*tags, Settlement::Return)).collect();
            let request_id = new_request_id();
            let consumer = self.consumer;
            self.registry.propose_and_forget(
                &self.author,
                &Command::Settle { request_id, consumer, started: Tag(0), settlements, prefetch: None },
            );
        }
    }
}

const _: () = assert!(limits::HTTP_INBOX_MESSAGES_MAX <= limits::SETTLEMENTS_MAX, "one command releases a receive");

fn tags_of(run: &PendingRun) -> Tags {
    Tags { first: run.tag, last: Tag(run.tag.0 + run.deliveries.rest.len() as u64) }
}

impl RequestSession {
    /// Leases messages that are ready, waiting for one if necessary. Returns `None` if there was none in time. A poll
    /// that finds no message writes nothing to the log, but listings show it as a [`Poller`](restante_proto::request::query::Poller).
    ///
    /// The leases end by [`Self::settle`] or at their deadline. After [`RequestError::Unknown`], messages may stay
    /// leased until then.
    pub async fn receive(&self, queue: &Name, options: ReceiveOptions) -> Result<Option<Received>, RequestError> {
        let deadline = runtime::now() + options.wait.min(limits::HTTP_WAIT_MAX);
        options.lease_ms.map(check_lease).transpose().map_err(RequestError::Rejected)?;
        options.label.check().map_err(RequestError::Rejected)?;
        self.read_barrier(Request::ConsumeQueue(queue)).await?;
        let id = self.state().id_of(self.namespace(), &Address::Queue(queue.clone()));
        let _poll = id.and_then(|id| self.node.registry.pollers.open(id, &options.label));
        let wanted = if options.max_messages == 0 { limits::HTTP_INBOX_MESSAGES_MAX } else { options.max_messages };
        while let Some(claim) = self.wait_for_ready(queue, wanted, deadline).await? {
            // The task outlives a request that is cancelled, and then releases the leases by dropping its result.
            let session = self.renew()?;
            let name = queue.clone();
            let options = options.clone();
            let leasing = runtime::spawn(async move { session.lease(&name, claim, options, None).await });
            let leases = leasing.await.map_err(|_| RequestError::Unknown)??;
            let received = self.with_new_deadline().load_leases(leases).await?;
            if received.is_some() || self.must_answer(deadline) {
                return Ok(received);
            }
        }
        Ok(None)
    }

    /// Leases one message to an authorized `connection`, if any is ready.
    pub(in crate::api) async fn receive_bound(
        &self,
        queue: &Name,
        connection: ConnectionId,
    ) -> Result<Option<Received>, RequestError> {
        // Another consumer may take the message first, or it may have expired.
        for _ in 0..BOUND_RECEIVE_ATTEMPTS_MAX {
            let Some(claim) = self.wait_for_ready(queue, 1, runtime::now()).await? else { break };
            let leases = self.lease(queue, claim, ReceiveOptions::default(), Some(connection)).await?;
            if let Some(received) = self.load_leases(leases).await? {
                return Ok(Some(received));
            }
        }
        Ok(None)
    }

    /// Waits until a queue has a message that this server's other receives will not take. Returns `None` if it has none
    /// when the poll must be answered.
    async fn wait_for_ready(
        &self,
        queue: &Name,
        wanted: usize,
        deadline: Instant,
    ) -> Result<Option<Claim>, RequestError> {
        let registry = &self.node.registry;
        let address = Address::Queue(queue.clone());
        let find = || self.state().id_of(self.namespace(), &address);
        // A queue that is deleted and created again has another id.
        while let Some(id) = find() {
            let receiver = Receiver::new(registry, id);
            while find() == Some(id) {
                let mut woken = pin!(receiver.wake.notified());
                woken.as_mut().enable();
                let is_last = self.must_answer(deadline);
                let (max_messages, _) = self.response_limits();
                {
                    let state = self.state();
                    let claimed = registry.lock().watchers.receiving.get(&id).copied().unwrap_or(0);
                    if state.leasable_in(self.namespace(), queue).unwrap_or(0) > if is_last { 0 } else { claimed } {
                        return Ok(Some(Claim::new(registry.clone(), id, wanted.min(max_messages) as u64)));
                    }
                }
                if is_last {
                    return Ok(None);
                }
                let _ = runtime::timeout(deadline.saturating_duration_since(runtime::now()), woken).await;
                runtime::probe(Probe::ReceiveWoken);
            }
        }
        Err(RequestError::Rejected(ErrorCode::NoSuchQueue))
    }

    async fn lease(
        &self,
        queue: &Name,
        claim: Claim,
        options: ReceiveOptions,
        connection: Option<ConnectionId>,
    ) -> Result<Unclaimed, RequestError> {
        let ReceiveOptions { lease_ms, label, .. } = options;
        let request_id = new_request_id();
        let max_messages = claim.messages as u32;
        let max_bytes = self.response_limits().1 as u32;
        let command = Command::Receive { request_id, queue, max_messages, max_bytes, lease_ms, label, connection };
        let Response::Attached(Attached { link: ConsumerLink { consumer, .. }, lease_ms, .. }) =
            self.propose(&command).await?
        else {
            return Err(RequestError::Unknown);
        };
        // A consumer that was given no message has ended, and has no duration. Neither has a bound one.
        let tags = Vec::from_iter(
            (lease_ms > 0 || connection.is_some()).then_some(Tags { first: Tag(1), last: Tag(claim.messages) }),
        );
        Ok(Unclaimed { registry: self.node.registry.clone(), author: self.author().clone(), consumer, lease_ms, tags })
    }

    /// Loads the messages of new leases. Those past their TTL are released instead, which expires them.
    async fn load_leases(&self, mut leases: Unclaimed) -> Result<Option<Received>, RequestError> {
        let consumer = leases.consumer;
        let clock = &self.node.replica.clock;
        while !self.is_expired() {
            let leased = |state: &StateMachine| state.leased(consumer, Tag(1), usize::MAX, usize::MAX);
            let Some(mut runs) = self.read_state(leased).await? else { continue };
            set_ttls(&mut runs, clock.recent_time());
            let expired = runs.extract_if(.., |run| run.deliveries.first.ttl_ms == Some(0));
            let expired: Vec<_> = expired.map(|run| tags_of(&run)).collect();
            let permit = self.reserve_messages(&runs).await?;
            let Some(runs) = self.load_runs(MessageList::Leases(consumer), runs).await? else { continue };
            leases.tags = expired;
            trace::delivered(consumer, &runs);
            let newest = runs.last().map(|run| run.visible_since);
            let mut messages = Vec::new();
            for run in runs {
                let tags = (run.tag.0..).map(Tag);
                let Some((run, contents)) = into_contents(run) else { continue };
                messages.extend(tags.zip(split_run(&run, contents)).map(|(tag, (head, content))| (tag, head, content)));
            }
            let mut stats = DeliveryStats::default();
            stats.record(messages.len(), newest);
            self.metrics().record_deliveries(&mut stats, clock.recent_utc());
            let lease_ms = leases.lease_ms;
            return Ok((!messages.is_empty()).then_some(Received { consumer, lease_ms, messages, permit }));
        }
        Err(RequestError::Busy)
    }

    /// Acks, nacks or extends leases. The ranges must be ascending and disjoint. A lease that has ended is left as it
    /// is, so a retry finds the status that the first call left.
    pub async fn settle(
        &self,
        consumer: ConsumerId,
        mut settlements: Vec<(Tags, Settlement)>,
    ) -> Result<Settled, RequestError> {
        for (_, settlement) in &mut settlements {
            if let Settlement::Nack(nack) = settlement {
                nack.truncate_error(limits::ERROR_BYTES_MAX);
            }
        }
        let request_id = new_request_id();
        match self
            .propose(&Command::Settle { request_id, consumer, started: Tag(0), settlements, prefetch: None })
            .await?
        {
            Response::Settled { lease_ms, statuses } => Ok(Settled { lease_ms, statuses }),
            _ => Err(RequestError::Unknown),
        }
    }
}
