//! The producers that this server opens for senders that do not manage their own.
//!
//! They submit commands and await results like any other task. When the pool is full, an idle producer is evicted. If
//! all are busy the pool grows instead, so that no sender waits for another. The limit on pending bytes bounds the number
//! of busy producers.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use restante_proto::messaging::internal::internal_request_id;
use restante_proto::request::operation::{Operation, Outcome};
use restante_proto::wire::frame;
use restante_proto::{ErrorCode, Name, ProducerId, Sequence};
use restante_runtime as runtime;
use restante_state::{Principal, Response};
use tokio::sync::SetOnce;

use crate::random::new_request_id;
use crate::registry::SessionRegistry;
use crate::registry::author::Author;
use crate::registry::batcher::LINGER;

/// How often a task that is opening a producer checks whether the server has stopped.
const STOP_POLL_INTERVAL: Duration = Duration::from_secs(4);

/// A producer that this server has opened. Dropping it closes the producer, which would otherwise count against the
/// sender's limit of internal producers until its idle timeout.
pub(crate) struct InternalProducer {
    registry: Weak<SessionRegistry>,
    author: Author,
    name: Name,
    /// The producer's id, or why it could not be opened.
    pub opened: SetOnce<Result<ProducerId, ErrorCode>>,
    /// A send is numbered and submitted under this lock, so that sends are in order.
    pub sends: Mutex<Sends>,
}

/// The sequence numbers of a pooled producer.
#[derive(Default)]
pub(crate) struct Sends {
    /// Number of sends that are known to be applied.
    applied: u64,
    /// The batch of each later send.
    pub in_flight: VecDeque<u64>,
}

impl Sends {
    /// Returns the next sequence and the one that it confirms, unless `max_in_flight` sends are unapplied.
    pub fn next(&mut self, registry: &SessionRegistry, max_in_flight: u64) -> Option<(Sequence, Sequence)> {
        let registry = registry.lock();
        while self.in_flight.pop_front_if(|batch| registry.batcher.is_applied(*batch)).is_some() {
            self.applied += 1;
        }
        let in_flight = self.in_flight.len() as u64;
        (in_flight < max_in_flight).then_some((Sequence(self.applied + in_flight + 1), Sequence(self.applied)))
    }
}

impl InternalProducer {
    /// Starts to open a producer. That outlives the request, so a producer that opens late is still closed.
    pub fn open(registry: &Arc<SessionRegistry>, author: &Author, name: &Name) -> Arc<Self> {
        let producer = Arc::new(Self {
            registry: Arc::downgrade(registry),
            author: author.clone(),
            name: name.clone(),
            opened: SetOnce::new(),
            sends: Mutex::default(),
        });
        let this = producer.clone();
        let registry = registry.clone();
        drop(runtime::spawn(async move {
            let opened = this.propose_open(&registry).await;
            if opened.is_err() {
                registry.discard_pooled(&this);
            }
            let _ = this.opened.set(opened);
        }));
        producer
    }

    async fn propose_open(&self, registry: &SessionRegistry) -> Result<ProducerId, ErrorCode> {
        let request_id = internal_request_id(new_request_id());
        let open = Operation::OpenProducer { name: self.name.clone() }.command(request_id);
        let propose = || registry.propose(&self.author, &open).response();
        let mut response = std::pin::pin!(propose());
        loop {
            match runtime::timeout(STOP_POLL_INTERVAL, response.as_mut()).await {
                Ok(Some(Response::Operated(Outcome::ProducerOpened { producer, .. }))) => return Ok(producer),
                Ok(Some(Response::Rejected(code))) => return Err(code),
                Ok(Some(other)) => return Err(ErrorCode::Malformed(format!("unexpected response: {other:?}"))),
                // A snapshot hid the response. Repeating the command returns the same producer.
                Ok(None) => response.set(propose()),
                Err(_) if registry.lock().unavailable == Some(ErrorCode::Stopping) => return Err(ErrorCode::Stopping),
                Err(_) => {}
            }
        }
    }

    fn id(&self) -> Option<ProducerId> {
        self.opened.get()?.as_ref().ok().copied()
    }
}

impl Drop for InternalProducer {
    fn drop(&mut self) {
        let (Some(producer), Some(registry)) = (self.id(), self.registry.upgrade()) else { return };
        // No task waits for the close, so it lingers and usually shares a log entry with the next command.
        let close = frame::encode(&Operation::CloseProducer { producer }.command(new_request_id()));
        registry.lock().batcher.push_lingering(&self.author, &close, runtime::now() + LINGER);
        registry.forward.notify_one();
    }
}

/// One producer per sender and user. Users cannot share a producer, because it belongs to the one who opened it.
#[derive(Default)]
pub(super) struct ProducerPool {
    /// Each producer with the value of `uses` at its last use.
    producers: BTreeMap<(Principal, Name), (u64, Arc<InternalProducer>)>,
    /// A logical clock for least-recently-used eviction.
    uses: u64,
}

impl SessionRegistry {
    /// Returns the pooled producer of the sender `name`, which may still be opening. It is busy while it is held.
    pub fn pooled_producer(self: &Arc<Self>, author: &Author, name: &Name) -> Arc<InternalProducer> {
        let ProducerPool { producers, uses } = &mut *self.pool.lock();
        let key = (author.principal(), name.clone());
        while !producers.contains_key(&key) && producers.len() >= self.lock().batch_limits.pooled_producers {
            let idle = producers.iter().filter(|(_, (_, producer))| Arc::strong_count(producer) == 1);
            let Some(oldest) = idle.min_by_key(|(_, (used, _))| *used).map(|(key, _)| key.clone()) else { break };
            producers.remove(&oldest);
        }
        let (used, producer) = producers.entry(key).or_insert_with(|| (0, InternalProducer::open(self, author, name)));
        *uses += 1;
        *used = *uses;
        producer.clone()
    }

    /// Returns the pooled producer of the sender `name`, if there is one that is still opening.
    pub fn opening_producer(&self, author: &Author, name: &Name) -> Option<Arc<InternalProducer>> {
        let pool = self.pool.lock();
        let (_, producer) = pool.producers.get(&(author.principal(), name.clone()))?;
        (!producer.opened.initialized()).then(|| producer.clone())
    }

    /// Removes an unusable producer from the pool, unless it has been replaced already.
    pub fn discard_pooled(&self, producer: &Arc<InternalProducer>) {
        let producers = &mut self.pool.lock().producers;
        let key = (producer.author.principal(), producer.name.clone());
        if producers.get(&key).is_some_and(|(_, pooled)| Arc::ptr_eq(pooled, producer)) {
            producers.remove(&key);
        }
    }

    /// Returns the ids of the pooled producers in ascending order.
    pub fn pooled_producer_ids(&self) -> Vec<u64> {
        let mut ids: Vec<_> =
            self.pool.lock().producers.values().filter_map(|(_, producer)| Some(producer.id()?.0)).collect();
        ids.sort_unstable();
        ids
    }
}
