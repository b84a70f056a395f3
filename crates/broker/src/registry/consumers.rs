//! The consumers that are connected to this server.
//!
//! The replicated state says which [`ConsumerLink`] serves each consumer. This server delivers only over that link, and reports
//! it as lost once it has no connection for it. A consumer's key is its [`ConsumerLink::consumer`].

use restante_proto::messaging::consumer::{Attached, ConsumerLink};
use restante_proto::queue::{LeaseStatus, PrefetchChange, Tags};
use restante_proto::request::command::Command;
use restante_proto::wire::client::Reply;
use restante_proto::{ConsumerId, Epoch, ErrorCode, Id, Offset, RegistrationId, RequestId, limits};
use restante_state::Principal;
use tokio::sync::oneshot;

use crate::config::batch_limits::BatchLimits;
use crate::registry::outbox::{FinishRequest, OUTBOX_PAUSE_BYTES, Permit};
use crate::registry::{RegistryState, SessionId, SessionRegistry};

/// A consumer attached through one of this server's sessions.
#[derive(Debug)]
pub(crate) struct LocalConsumer {
    pub session: SessionId,
    pub link: ConsumerLink,
    /// The next offset to deliver from an inbox, or the next tag from a queue.
    pub next: u64,
    /// Whether a fetch is in progress for it.
    pub fetching: bool,
    /// Whether a lease has expired since its last fetch began.
    pub has_lost_lease: bool,
    /// Whether its prefetch limit is reached.
    pub full: bool,
    /// Whether it is in its session's ready queue.
    pub queued: bool,
    /// Outbox memory that it waited for in order to receive an oversized message.
    pub reserved: Permit,
    /// The first and last delivered offsets whose senders requested a delivery receipt.
    pub receipt_range: Option<(Offset, Offset)>,
    /// Whether the worker has a job that it starts only once the cluster has recorded that.
    pub awaits_start: bool,
    /// The revision of the last change of its prefetch that was batched.
    prefetch_revision: u64,
}

impl LocalConsumer {
    pub fn new(session: SessionId, link: ConsumerLink, next: u64) -> Self {
        Self {
            session,
            link,
            next,
            fetching: false,
            has_lost_lease: false,
            full: false,
            queued: false,
            reserved: None,
            receipt_range: None,
            awaits_start: false,
            prefetch_revision: 0,
        }
    }

    /// Records that the message at `offset` requests a delivery receipt. Offsets must ascend.
    pub fn note_receipt_requested(&mut self, offset: Offset) {
        let first = self.receipt_range.map_or(offset, |(first, _)| first);
        self.receipt_range = Some((first, offset));
    }

    /// Records a change of the prefetch, and returns whether it is new. A client repeats it until it is durable, an adapter always.
    pub fn is_new_prefetch(&mut self, change: PrefetchChange) -> bool {
        let is_new = change.revision > self.prefetch_revision;
        self.prefetch_revision = self.prefetch_revision.max(change.revision);
        is_new
    }

    /// Whether an ack should skip lingering, because it unblocks the consumer or triggers a delivery receipt. An ack
    /// with `ranges` is assumed to trigger one if any is outstanding.
    pub fn is_ack_urgent(&mut self, up_to: Offset, ranges: bool) -> bool {
        let Some((first, last)) = self.receipt_range else { return self.full };
        let receipt_due = first <= up_to || ranges;
        if first <= up_to {
            self.receipt_range = (up_to < last).then_some((Offset(up_to.0 + 1), last));
        }
        self.full || receipt_due
    }
}

impl SessionRegistry {
    /// Waits until the connection that consumes `inbox` here, if there is one, has no input left, and its commands are
    /// applied.
    pub async fn finish_input(&self, inbox: RegistrationId) {
        let (done, finished) = oneshot::channel();
        {
            let mut registry = self.lock();
            let request = FinishRequest { done };
            let id = registry.consumers.get(&inbox).map(|consumer| consumer.session);
            if let Some(outbox) = id.and_then(|id| registry.session(id)) {
                outbox.finish_requests.retain(FinishRequest::is_awaited);
                outbox.finish_requests.push(request);
                outbox.wake.notify_one();
            }
        }
        // The connection answers by dropping the request.
        let _ = finished.await;
        // The last commands of a connection that has ended may still be in a batch.
        self.flush();
        let last = self.lock().batcher.last_sequence();
        self.batch_applied(last).await;
    }
}

impl RegistryState {
    /// Starts to deliver to a consumer that the session `id` has attached, in place of any other with its key. If the
    /// session has closed meanwhile, the consumer is lost.
    pub(super) fn on_attached(
        &mut self,
        id: SessionId,
        principal: Principal,
        attached: &Attached,
        closed_by_client: bool,
    ) {
        let key = attached.link.consumer;
        self.remove_consumer(key);
        let Some(session) = self.sessions.get_mut(&id) else {
            self.report_lost([attached.link], closed_by_client);
            return;
        };
        session.consumers.insert(key, ());
        self.consumers.insert(key, LocalConsumer::new(id, attached.link, attached.acked.0 + 1));
        attached.session.iter().for_each(|session| self.route_producer((principal, session.producer), id));
        self.mark_ready(key);
    }

    /// Whether a session or a stream on this server serves `link`.
    pub(super) fn is_connected(&self, link: ConsumerLink) -> bool {
        self.consumers.get(&link.consumer).is_some_and(|local| local.link == link) || self.streams.contains_key(&link)
    }

    /// The inboxes whose consumers have a session or a stream here.
    pub fn connected_inboxes(&self) -> Vec<RegistrationId> {
        let links = self.consumers.values().map(|local| &local.link).chain(self.streams.keys());
        links.filter(|link| !link.is_queue()).map(|link| link.consumer).collect()
    }

    /// Reports as lost those of `links` that have no connection here. Returns the batch of the last report, if any.
    pub fn report_lost(
        &mut self,
        links: impl IntoIterator<Item = ConsumerLink>,
        closed_by_client: bool,
    ) -> Option<u64> {
        let mut batch = None;
        for link in links {
            if !self.is_connected(link) {
                let lost = Command::ConsumerLost { link, server: &self.server_name, closed_by_client };
                batch = Some(self.batcher.push(&lost));
            }
        }
        batch
    }

    /// The session of the consumer with this key and epoch.
    pub fn session_of(&self, key: Id, epoch: Epoch) -> Option<SessionId> {
        self.consumers.get(&key).filter(|consumer| consumer.link.epoch == epoch).map(|consumer| consumer.session)
    }

    /// Whether the consumer with this key is attached through a session of `principal`.
    pub fn is_consumer_of(&self, key: Id, principal: Principal) -> bool {
        let session = self.consumers.get(&key).and_then(|consumer| self.sessions.get(&consumer.session));
        session.is_some_and(|session| session.author.principal() == principal)
    }

    /// Tells the consumer's session that there may be messages to pull for it.
    pub fn mark_ready(&mut self, key: Id) {
        if let Some(id) = self.requeue(key) {
            self.mark_dirty(id);
        }
    }

    /// Appends a consumer to its session's ready queue without waking the session. Returns the session, unless the
    /// consumer is unknown or already queued.
    pub fn requeue(&mut self, key: Id) -> Option<SessionId> {
        let consumer = self.consumers.get_mut(&key).filter(|consumer| !consumer.queued)?;
        consumer.queued = true;
        self.sessions.get_mut(&consumer.session)?.ready.push_back(key);
        Some(consumer.session)
    }

    /// Takes the next consumer from a session's ready queue, skipping those that have left the session since.
    pub fn next_ready(&mut self, id: SessionId) -> Option<Id> {
        loop {
            let key = self.sessions.get_mut(&id)?.ready.pop_front()?;
            if let Some(consumer) = self.consumers.get_mut(&key).filter(|consumer| consumer.session == id) {
                consumer.queued = false;
                return Some(key);
            }
        }
    }

    /// The delivery limits for one session, which shrink as sessions grow in number.
    pub fn session_limits(&self) -> BatchLimits {
        self.batch_limits.per_session(self.sessions.len())
    }

    /// Stops delivering to the consumer with this epoch.
    pub fn forget_consumer(&mut self, key: Id, epoch: Epoch) {
        if self.session_of(key, epoch).is_some() {
            self.remove_consumer(key);
        }
    }

    /// Also removes the key from its session, since a long-lived connection may consume many inboxes in turn.
    pub fn remove_consumer(&mut self, key: Id) {
        let removed = self.consumers.remove(&key);
        if let Some(session) = removed.and_then(|consumer| self.sessions.get_mut(&consumer.session)) {
            session.consumers.remove(&key);
        }
    }

    /// Returns the consumer only if it is still attached through `session` and `link`. A consumer that resumes restarts
    /// from its ack floor, so payloads fetched for its old link would arrive out of order.
    pub fn consumer_on(&mut self, link: ConsumerLink, session: SessionId) -> Option<&mut LocalConsumer> {
        self.consumers.get_mut(&link.consumer).filter(|consumer| (consumer.session, consumer.link) == (session, link))
    }

    /// Stops delivering over a link that the state has ended, because further deliveries would not be marked as
    /// redelivered for the next consumer.
    pub(super) fn on_consumer_detached(&mut self, link: ConsumerLink) {
        if let Some(id) = self.consumers.get(&link.consumer).filter(|it| it.link == link).map(|it| it.session) {
            self.remove_consumer(link.consumer);
            self.reply(id, Reply::ConsumerDetached(link));
        }
    }

    /// Answers a `Settle` command.
    pub(super) fn on_settled(
        &mut self,
        id: SessionId,
        request_id: RequestId,
        lease_ms: u64,
        statuses: &[(Tags, LeaseStatus)],
    ) {
        // One range can have thousands of statuses, so the limit on unapplied commands does not bound these replies.
        if statuses.len() > limits::SETTLEMENTS_MAX
            && let Some(outbox) = self.sessions.get(&id).filter(|outbox| outbox.bytes() >= 2 * OUTBOX_PAUSE_BYTES)
        {
            if !outbox.ending {
                self.redirect_session(id, &ErrorCode::Busy);
            }
            return;
        }
        self.reply(id, Reply::Settled { request_id, lease_ms, statuses: statuses.to_vec() });
    }

    pub(super) fn on_leases_expired(&mut self, key: ConsumerId, tags: Tags, cancelled: bool) {
        // Notify the client only about messages that it was sent, so that its send buffer stays bounded if it stops reading.
        if let Some(consumer) = self.consumers.get_mut(&key).filter(|consumer| tags.first.0 < consumer.next) {
            consumer.has_lost_lease = true;
            let id = consumer.session;
            self.reply(id, Reply::LeasesExpired { consumer: key, tags, cancelled });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ack_is_urgent_when_prefetch_is_full_or_a_receipt_is_due() {
        let mut consumer = LocalConsumer::new(1, ConsumerLink::default(), 1);
        assert!(!consumer.is_ack_urgent(Offset(9), true), "no receipt requested");
        consumer.note_receipt_requested(Offset(11));
        consumer.note_receipt_requested(Offset(14));
        assert!(!consumer.is_ack_urgent(Offset(10), false), "the receipts are for later offsets");
        assert!(consumer.is_ack_urgent(Offset(10), true), "a range may cover a receipt");
        assert!(consumer.is_ack_urgent(Offset(12), false));
        assert!(consumer.is_ack_urgent(Offset(14), false), "the last offset with a receipt");
        assert!(!consumer.is_ack_urgent(Offset(15), false), "all receipts were triggered");
        consumer.full = true;
        assert!(consumer.is_ack_urgent(Offset(16), false));
    }
}
