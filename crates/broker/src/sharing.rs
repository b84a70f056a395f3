//! Topics, subscriptions, retention and delivery receipts for sessionless requests.

use std::time::Duration;

use bytes::Bytes;

use super::desk::{RequestError, Session, new_request_id};
use super::peek::{self, Permit, Watch};
use super::presence::{self, PresenceChanges};
use restante_proto::client::{Delivery, SendFailure, Subscriber, TopicInfo};
use restante_proto::command::Command;
use restante_proto::limits;
use restante_proto::sharing::{ClientUpdate, DeliveryOutcome, InboxSettings};
use restante_proto::{ErrorCode, Name, Offset, ProducerId, RegistrationId, Sequence};
use restante_runtime as runtime;

/// A delivery receipt: its index among the producer's receipts, the send's sequence number, and the outcome.
pub type ReceiptEntry = (u64, Sequence, DeliveryOutcome);

impl Session {
    /// Creates a topic. Returns `false` if it already exists.
    pub async fn create_topic(&self, topic: &Name) -> Result<bool, RequestError> {
        let request_id = new_request_id();
        match self.propose(request_id, &Command::CreateTopic { request_id, topic }).await {
            Ok(_) => Ok(true),
            Err(RequestError::Rejected(ErrorCode::TopicExists)) => Ok(false),
            Err(failure) => Err(failure),
        }
    }

    /// Deletes a topic.
    pub async fn delete_topic(&self, topic: &Name) -> Result<(), RequestError> {
        let request_id = new_request_id();
        self.propose(request_id, &Command::DeleteTopic { request_id, topic }).await.map(drop)
    }

    /// Lists up to `limit` topics after the name `after`, and whether more follow.
    pub async fn topics(&self, after: Option<&Name>, limit: usize) -> Result<(Vec<TopicInfo>, bool), RequestError> {
        self.read_barrier().await?;
        Ok(self.node.store.state_machine.lock().list_topics(after, limit))
    }

    /// Lists up to `limit` subscribers of a topic after the registration `after`, and whether more follow.
    pub async fn subscribers(
        &self,
        topic: &Name,
        after: Option<RegistrationId>,
        limit: usize,
    ) -> Result<(Vec<Subscriber>, bool), RequestError> {
        self.read_barrier().await?;
        let subscribers = self.node.store.state_machine.lock().list_subscribers(topic, after, limit);
        subscribers.ok_or(RequestError::Rejected(ErrorCode::NoSuchTopic))
    }

    /// Returns the topics and filters that a client subscribes to.
    pub async fn subscriptions(&self, name: &Name) -> Result<(Vec<Name>, Vec<String>), RequestError> {
        self.read_barrier().await?;
        let subscriptions = self.node.store.state_machine.lock().subscriptions(name);
        subscriptions
            .map(|(_, topics, filters)| (topics, filters))
            .ok_or(RequestError::Rejected(ErrorCode::NotRegistered))
    }

    /// Changes a client's subscriptions or inbox settings. Idempotent.
    pub async fn update_client(&self, name: &Name, change: ClientUpdate<'_>) -> Result<(), RequestError> {
        let known = self.node.store.state_machine.lock().subscriptions(name);
        // The local version may be stale. The rejection then carries the current one.
        let mut expected = known.map_or(0, |(changes, ..)| changes);
        // Retry until the deadline: each conflict means that a concurrent update succeeded.
        while !self.is_expired() {
            let request_id = new_request_id();
            match self.propose(request_id, &Command::UpdateClient { request_id, name, expected, change }).await {
                Ok(_) => return Ok(()),
                Err(RequestError::Rejected(ErrorCode::RevisionMismatch { current })) => expected = current,
                Err(failure) => return Err(failure),
            }
        }
        Err(RequestError::Busy)
    }

    /// Returns an inbox's settings and its number of retained messages.
    pub async fn inbox_settings(&self, name: &Name) -> Result<(InboxSettings, u64), RequestError> {
        self.read_barrier().await?;
        let known = self.node.store.state_machine.lock().inbox_settings_of(name);
        known.ok_or(RequestError::Rejected(ErrorCode::NotRegistered))
    }

    /// Returns the registration, a page of retained messages starting at `from`, whether more follow, and the page's
    /// memory permit.
    pub async fn retained(
        &self,
        name: &Name,
        from: Offset,
        limit: usize,
    ) -> Result<(RegistrationId, Vec<(Delivery, Bytes)>, bool, Permit), RequestError> {
        self.read_barrier().await?;
        let max = limit.min(limits::HTTP_INBOX_MESSAGES_MAX);
        let bytes = self.node.settings.batch_limits.response_bytes;
        loop {
            let retained = self.node.store.state_machine.lock().retained(name, from, max, bytes);
            let (registration, retained, more) = retained.ok_or(RequestError::Rejected(ErrorCode::NotRegistered))?;
            let permit = self.reserve_response(&retained).await?;
            let is_empty = retained.is_empty();
            let failure = RequestError::Unavailable(ErrorCode::Stopping);
            let found = peek::load_contents(&self.node, retained).await.ok_or(failure)?;
            // Retry if the whole page expired while loading, because an empty page would look like the end.
            if is_empty || !found.is_empty() {
                return Ok((registration, found, more, permit));
            }
            if self.is_expired() {
                return Err(RequestError::Busy);
            }
        }
    }

    /// Waits up to `wait` for presence changes after log index `since`.
    pub async fn presence(&self, since: Option<u64>, wait: Duration) -> PresenceChanges {
        presence::wait_for_changes(&self.node, since, wait).await
    }

    /// Discards a producer's delivery receipts up to `collected` and returns the later ones, waiting up to `wait` for
    /// the first.
    pub async fn collect_receipts(
        &self,
        producer: ProducerId,
        collected: u64,
        wait: Duration,
    ) -> Result<Vec<ReceiptEntry>, RequestError> {
        let deadline = runtime::now() + wait.min(limits::HTTP_WAIT_MAX);
        self.read_barrier().await?;
        if collected > 0 {
            // If this command is lost, the next poll repeats it.
            self.node.registry.propose_and_forget(&Command::CollectReceipts { producer, up_to: collected });
        }
        let wake = self.node.registry.lock().sessionless.watch(producer);
        let _watch = Watch { session: self, registration: producer };
        loop {
            // Register for the notification before checking, so that no wakeup is lost.
            let changed = wake.notified();
            let mut changed = std::pin::pin!(changed);
            changed.as_mut().enable();
            let max = limits::HTTP_INBOX_MESSAGES_MAX;
            let receipts = self.node.store.state_machine.lock().delivery_receipts(producer, collected, max);
            let receipts = receipts.ok_or(RequestError::Producer(SendFailure::ProducerClosed))?;
            let remaining = deadline.saturating_duration_since(runtime::now());
            if !receipts.is_empty() || remaining.is_zero() || self.node.registry.lock().unavailable.is_some() {
                return Ok(receipts);
            }
            let _ = runtime::timeout(remaining, changed).await;
        }
    }
}
