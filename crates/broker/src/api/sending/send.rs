//! Sending messages and collecting their delivery receipts.

use std::sync::Arc;
use std::time::Duration;

use restante_proto::messaging::internal::ANONYMOUS;
use restante_proto::messaging::sharing::DeliveryOutcome;
use restante_proto::request::command::Command;
use restante_proto::request::operation::{Operation, Outcome};
use restante_proto::wire::client::SendFailure;
use restante_proto::{
    ErrorCode, ExceededQuota, MessageId, Name, Offset, ProducerId, RegistrationId, RequestId, SendAck, SendOutcome,
    Sequence, Timestamp, limits,
};
use restante_runtime as runtime;
use restante_runtime::Probe;
use restante_state::{ProducerView, Response};

use crate::api::receiving::watch::Watch;
use crate::api::security::access::Request;
use crate::api::session::RequestSession;
use crate::message::{OutgoingMessage, leading_run};
use crate::metrics::limits::Limit;
use crate::random::new_request_id;
use crate::registry::producer_pool::InternalProducer;
use crate::registry::routes::SendResult;
use crate::request_error::RequestError;
use crate::trace::SendId;

/// Where an accepted message was stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Placement {
    /// At this offset in the inbox or queue.
    At(Offset),
    /// In several inboxes and queues. For an ack-and-send, these are the sums over its results.
    In {
        /// Inboxes and queues that received the message.
        inboxes: u32,
        /// Recipients that were skipped because they are full.
        full: u32,
    },
    /// Delayed until this instant.
    Delayed(Timestamp),
    /// Like [`Self::In`], and also in the log of a retained topic.
    Retained {
        /// The message's offset in the topic.
        offset: Offset,
        /// Inboxes and queues that received the message.
        inboxes: u32,
        /// Subscribers that were skipped because they are full.
        full: u32,
    },
    /// Nowhere, because the job [`Sent::message`] has the same unique key.
    Merged,
    /// In place of this debounced job.
    Replaced(MessageId),
    /// Among the jobs that wait for others.
    Waiting,
}

/// An accepted send.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Sent {
    /// Where the message was stored.
    pub placement: Placement,
    /// The message's id, which is also its job id.
    pub message: MessageId,
    /// Whether the send repeated an idempotency key or a sequence number, so that `placement` is that of the first copy.
    pub duplicate: bool,
}

/// The outcome of each send in a batch.
pub type Outcomes = Vec<Result<Sent, RequestError>>;

impl Placement {
    /// Returns the offset of a message sent to a single inbox.
    pub fn offset(self) -> Result<Offset, RequestError> {
        match self {
            Self::At(offset) => Ok(offset),
            // Unreachable for an undelayed send to one client.
            _ => Err(RequestError::Unknown),
        }
    }
}

/// Converts the state machine's result for a send.
fn sent_of(result: SendResult) -> Result<Sent, RequestError> {
    let (SendAck { outcome, message, .. }, duplicate) = result.map_err(RequestError::Producer)?;
    let placement = match outcome {
        SendOutcome::Accepted(offset) => Placement::At(offset),
        SendOutcome::Reached { inboxes, full } => Placement::In { inboxes, full },
        SendOutcome::Scheduled(time) => Placement::Delayed(time),
        SendOutcome::Retained { offset, inboxes, full } => Placement::Retained { offset, inboxes, full },
        SendOutcome::Merged(_) => Placement::Merged,
        SendOutcome::Replaced(job) => Placement::Replaced(job),
        SendOutcome::Waiting => Placement::Waiting,
        SendOutcome::Rejected(rejection) => return Err(RequestError::Send(rejection)),
    };
    Ok(Sent { placement, message, duplicate })
}

/// A delivery receipt: its index among the producer's receipts, the send's sequence number, and the outcome.
pub type ReceiptEntry = (u64, Sequence, DeliveryOutcome);

impl RequestSession {
    /// Waits until a producer of this server is open. Nothing has been sent on it, so a timeout has no effect.
    async fn opened(&self, producer: &InternalProducer) -> Result<ProducerId, RequestError> {
        match self.with_deadline(producer.opened.wait()).await {
            Ok(Ok(id)) => Ok(*id),
            Ok(Err(ErrorCode::Stopping)) => Err(RequestError::Unavailable(ErrorCode::Stopping)),
            Ok(Err(ErrorCode::Busy)) | Err(_) => Err(RequestError::Busy),
            Ok(Err(code)) => Err(RequestError::Rejected(code.clone())),
        }
    }

    /// Checks and admits `messages`, and starts to open a producer that is only for them.
    async fn temporary_producer(
        &self,
        sender: &Name,
        messages: &[OutgoingMessage],
    ) -> Result<Arc<InternalProducer>, RequestError> {
        self.check_sends(Request::SendAs(sender, messages), messages).await?;
        self.charge_rate(messages)?;
        self.admit_sends(messages).await?;
        Ok(InternalProducer::open(&self.node.registry, self.author(), sender))
    }

    /// An open producer in the local state, if it is the caller's.
    fn own_producer(&self, producer: ProducerId) -> Option<ProducerView> {
        self.state().producer(producer).filter(|open| open.principal == self.author().principal())
    }

    /// Sends a message on the pooled producer that this server keeps for `sender`, which may be
    /// [`anonymous`](crate::anonymous). With an idempotency key, a retry through any server returns the first outcome.
    pub async fn send_pooled(&self, sender: &Name, message: &OutgoingMessage) -> Result<Sent, RequestError> {
        let messages = std::slice::from_ref(message);
        let registry = &self.node.registry;
        self.check_sends(Request::SendAs(sender, messages), messages).await?;
        self.charge_rate(messages)?;
        let max_in_flight = u64::from(self.state().quotas().producer_max_in_flight);
        let max_in_flight = max_in_flight.min(limits::HTTP_PRODUCER_IN_FLIGHT_MAX);
        // The rejection of a producer that was already opening may be older than this request, and so says nothing about it.
        let earlier = registry.opening_producer(self.author(), sender);
        while !self.is_expired() {
            self.admit_sends(messages).await?;
            let pooled = registry.pooled_producer(self.author(), sender);
            let was_open = pooled.opened.initialized();
            let producer = match self.opened(&pooled).await {
                Err(RequestError::Rejected(_)) if earlier.as_ref().is_some_and(|it| Arc::ptr_eq(it, &pooled)) => {
                    continue;
                }
                opened => opened?,
            };
            if !was_open {
                self.admit_sends(messages).await?;
            }
            // The producer may have reached its idle timeout, or its sender may have been deregistered.
            if self.own_producer(producer).is_none() {
                registry.discard_pooled(&pooled);
                continue;
            }
            // Register for the notification before checking, so that no wakeup is lost.
            let applied = registry.applied.notified();
            let submitted = {
                let mut sends = pooled.sends.lock();
                sends.next(registry, max_in_flight).map(|(sequence, confirmed)| {
                    let (results, batch) = self.submit_sends(&message.command(producer, sequence, confirmed), messages);
                    sends.in_flight.push_back(batch);
                    (sequence, results)
                })
            };
            let Some((sequence, mut results)) = submitted else {
                self.metrics().hit(Limit::HttpProducers);
                self.with_deadline(applied).await.map_err(|_| RequestError::Busy)?;
                continue;
            };
            let result = self.with_deadline(results.next_send()).await.map_err(|_| RequestError::Unknown)?;
            // After a snapshot the state has the outcome, because this sequence has had no other content.
            let result =
                result.or_else(|| self.state().outcome(producer, sequence).map(|ack| Ok((ack, ack.duplicate))));
            if let Some(result @ Ok(_)) = result {
                let send = SendId(producer, sequence);
                tracing::debug!(%send, from = %sender, to = %message.describe(), outcome = ?result, "send completed");
                return sent_of(result);
            }
            // Later sequences would fail with a gap.
            registry.discard_pooled(&pooled);
            match result {
                // The send was definitely not stored, so retry it on a new producer.
                Some(Err(
                    SendFailure::ProducerClosed
                    | SendFailure::Gap { .. }
                    | SendFailure::TooManyInFlight { .. }
                    | SendFailure::Unavailable(ErrorCode::Busy),
                )) => runtime::probe(Probe::PooledProducerReopened),
                _ => return Err(RequestError::Unknown),
            }
        }
        Err(RequestError::Busy)
    }

    /// Opens a producer and returns its next sequence number. The same request id returns the same producer while it is
    /// open.
    pub async fn open_producer(
        &self,
        name: &Name,
        request_id: RequestId,
    ) -> Result<(ProducerId, RegistrationId, Sequence), RequestError> {
        let Response::Operated(Outcome::ProducerOpened { producer, registration }) =
            self.propose(&Operation::OpenProducer { name: name.clone() }.command(request_id)).await?
        else {
            return Err(RequestError::Unknown);
        };
        let known = self.own_producer(producer);
        Ok((producer, registration, Sequence(known.map_or(0, |known| known.last.0) + 1)))
    }

    /// Closes a producer permanently.
    pub async fn close_producer(&self, producer: ProducerId) -> Result<(), RequestError> {
        self.check_not_internal(producer)?;
        let request_id = new_request_id();
        self.propose(&Operation::CloseProducer { producer }.command(request_id)).await.map(drop)
    }

    /// Treats an internal producer as closed. Its id appears in the messages that it sent, and a caller that used or
    /// closed it would disturb the server's sequence numbers.
    fn check_not_internal(&self, producer: ProducerId) -> Result<(), RequestError> {
        match self.own_producer(producer) {
            Some(known) if known.is_internal => Err(RequestError::Producer(SendFailure::ProducerClosed)),
            _ => Ok(()),
        }
    }

    /// Sends with an explicit producer and sequence number. A retry returns the original outcome.
    pub async fn send(
        &self,
        (producer, sequence, confirmed): (ProducerId, Sequence, Sequence),
        message: &OutgoingMessage,
    ) -> Result<Sent, RequestError> {
        self.check_not_internal(producer)?;
        let send = message.command(producer, sequence, confirmed);
        let messages = std::slice::from_ref(message);
        self.check_sends(Request::Command(&send, &message.content), messages).await?;
        self.charge_rate(messages)?;
        self.send_on((producer, sequence, confirmed), message).await
    }

    /// Sends a message that has been checked and counted.
    async fn send_on(
        &self,
        (producer, sequence, confirmed): (ProducerId, Sequence, Sequence),
        message: &OutgoingMessage,
    ) -> Result<Sent, RequestError> {
        self.admit_sends(std::slice::from_ref(message)).await?;
        let send = message.command(producer, sequence, confirmed);
        let (mut results, _) = self.submit_sends(&send, std::slice::from_ref(message));
        let result = self.with_deadline(results.next_send()).await.ok().flatten().ok_or(RequestError::Unknown)?;
        let send = SendId(producer, sequence);
        tracing::debug!(%send, to = %message.describe(), outcome = ?result, "send completed");
        sent_of(result)
    }

    /// Sends a message that requests a delivery receipt. It uses a temporary producer, which is closed after the
    /// publish ack so that the receipt goes to the sender's inbox. Returns that producer's id.
    pub async fn send_with_receipt(
        &self,
        sender: &Name,
        message: &OutgoingMessage,
    ) -> Result<(ProducerId, Sent), RequestError> {
        if &**sender == ANONYMOUS {
            let reason = "the anonymous sender has no inbox for a delivery receipt; send as a registered client";
            return Err(RequestError::Rejected(ErrorCode::InvalidSetting(reason.to_owned())));
        }
        let messages = std::slice::from_ref(message);
        let mut temporary = self.temporary_producer(sender, messages).await?;
        loop {
            let producer = self.opened(&temporary).await?;
            match self.send_on((producer, Sequence(1), Sequence(0)), message).await {
                // An operator has closed it before the send, and the caller knows of no producer.
                Err(RequestError::Producer(SendFailure::ProducerClosed)) => {
                    temporary = InternalProducer::open(&self.node.registry, self.author(), sender);
                }
                result => return result.map(|placed| (producer, placed)),
            }
        }
    }

    /// Looks up an open producer.
    pub async fn producer(&self, producer: ProducerId) -> Result<ProducerView, RequestError> {
        self.read_barrier(Request::ReadProducer).await?;
        let known = self.own_producer(producer).filter(|known| !known.is_internal);
        known.ok_or(RequestError::Producer(SendFailure::ProducerClosed))
    }

    /// Maximum messages per batch. Every outcome must stay within the producer's `max_in_flight`.
    pub fn batch_max(&self) -> usize {
        limits::HTTP_BATCH_MAX.min(self.state().quotas().producer_max_in_flight as usize)
    }

    /// Sends messages in order on a temporary producer and returns each outcome. A retry is deduplicated only for the
    /// messages that have an idempotency key. If one message is invalid or not permitted, none is sent.
    pub async fn send_batch(&self, sender: &Name, sends: &[OutgoingMessage]) -> Result<Outcomes, RequestError> {
        let mut temporary = self.temporary_producer(sender, sends).await?;
        let mut outcomes = Vec::with_capacity(sends.len());
        loop {
            match self.send_until_closed(sender, &temporary, &sends[outcomes.len()..]).await {
                Ok(completed) => outcomes.extend(completed),
                Err(failure) if outcomes.is_empty() => return Err(failure),
                Err(failure) => outcomes.resize(sends.len(), Err(failure)),
            }
            if outcomes.len() == sends.len() {
                return Ok(outcomes);
            }
            temporary = InternalProducer::open(&self.node.registry, self.author(), sender);
        }
    }

    /// Returns the outcomes of `sends` up to the first that found `temporary` closed by its idle timeout or by an
    /// administrator. The sends from that one on were not stored.
    async fn send_until_closed(
        &self,
        sender: &Name,
        temporary: &InternalProducer,
        sends: &[OutgoingMessage],
    ) -> Result<Outcomes, RequestError> {
        let producer = self.opened(temporary).await?;
        let registration = || self.state().inbox_of(self.namespace(), sender);
        let opened_for = registration();
        let mut outcomes = self.send_runs((producer, Sequence(1), Sequence(0)), sends).await?;
        let closed = Err(RequestError::Producer(SendFailure::ProducerClosed));
        outcomes.truncate(outcomes.iter().take_while(|outcome| **outcome != closed).count());
        let is_registered = &**sender == ANONYMOUS || (opened_for.is_some() && registration() == opened_for);
        if !is_registered {
            outcomes.resize(sends.len(), Err(RequestError::Rejected(ErrorCode::RegistrationEnded)));
        }
        Ok(outcomes)
    }

    /// Sends messages with consecutive sequences of an explicit producer, and returns each outcome. A retry returns the
    /// original outcomes. If one message is invalid or not permitted, none is sent. Those beyond one second of the
    /// namespace's rate quota are not sent either.
    pub async fn send_all(
        &self,
        (producer, first, confirmed): (ProducerId, Sequence, Sequence),
        sends: &[OutgoingMessage],
    ) -> Result<Outcomes, RequestError> {
        self.check_not_internal(producer)?;
        self.check_sends(Request::SendOn(producer, sends), sends).await?;
        // A larger debt would also hold back the retry of these messages, until their sender gives up without an outcome.
        let rate = self.rate_quota().unwrap_or(u64::MAX);
        let admitted = &sends[..rate.min(sends.len() as u64) as usize];
        self.charge_rate(admitted)?;
        let mut outcomes = self.send_runs((producer, first, confirmed), admitted).await?;
        let exceeded = ErrorCode::QuotaExceeded(ExceededQuota::MessagesPerSecond(rate));
        outcomes.resize(sends.len(), Err(RequestError::Rejected(exceeded)));
        Ok(outcomes)
    }

    /// Sends messages that have been checked and counted, in as few commands as possible.
    async fn send_runs(
        &self,
        (producer, first, confirmed): (ProducerId, Sequence, Sequence),
        sends: &[OutgoingMessage],
    ) -> Result<Outcomes, RequestError> {
        let mut outcomes = Vec::with_capacity(sends.len());
        // One log entry has a fan-out limit. A send that exceeds it is resent, together with all sends after it.
        // Those are logged in vain, so each round submits at most twice as many as the last one has completed.
        let mut window = sends.len();
        while outcomes.len() < sends.len() {
            let mut pending = Vec::new();
            let mut capacity = Ok(());
            let mut index = outcomes.len();
            let start = index;
            let end = sends.len().min(index + window);
            while let Some((run, send)) =
                leading_run(&sends[index..end], (producer, Sequence(first.0.saturating_add(index as u64)), confirmed))
            {
                capacity = self.admit_sends(run).await;
                match capacity {
                    Ok(()) => {}
                    // Nothing was sent, so the whole request is safe to retry.
                    Err(failure) if index == 0 => return Err(failure),
                    Err(_) => break,
                }
                pending.push((run.len(), self.submit_sends(&send, run).0));
                index += run.len();
            }
            'results: for (count, mut results) in pending {
                for _ in 0..count {
                    outcomes.push(match self.with_deadline(results.next_send()).await.ok().flatten() {
                        Some(Err(SendFailure::Unavailable(ErrorCode::Busy))) => {
                            runtime::probe(Probe::HttpBatchRemainderResent);
                            capacity = if self.is_expired() { Err(RequestError::Busy) } else { Ok(()) };
                            break 'results;
                        }
                        Some(result) => sent_of(result),
                        None => Err(RequestError::Unknown),
                    });
                }
            }
            window = (2 * (outcomes.len() - start)).max(1);
            // The remaining messages were not admitted. The caller should retry only those.
            if let Err(failure) = capacity {
                runtime::probe(Probe::HttpBatchOutOfCapacity);
                outcomes.resize(sends.len(), Err(failure));
            }
        }
        Ok(outcomes)
    }

    /// Whether a poll for the delivery receipts after `collected` can stay out of the log: there is none to discard or
    /// resend, and the producer, which a logged poll keeps open, was used recently.
    pub(in crate::api) fn is_empty_poll(&self, producer: ProducerId, collected: u64) -> bool {
        self.was_used_recently(producer) && self.state().are_receipts_collected(producer, collected)
    }

    /// Whether the caller has used a producer within a quarter of the idle timeout.
    fn was_used_recently(&self, producer: ProducerId) -> bool {
        // Take the later of two estimates, because a needless entry is harmless.
        let now = self.node.replica.estimated_time().max(self.node.replica.clock.recent_time());
        let state = self.state();
        let principal = self.author().principal();
        let recent_ms = state.quotas().producer_idle_ms / 4;
        state
            .producer(producer)
            .is_some_and(|open| open.principal == principal && now.0.saturating_sub(open.last_used.0) < recent_ms)
    }

    /// Discards a producer's delivery receipts up to `collected` and returns the later ones, waiting up to `wait` for
    /// the first. The producer is not idle meanwhile.
    pub async fn collect_receipts(
        &self,
        producer: ProducerId,
        collected: u64,
        wait: Duration,
    ) -> Result<Vec<ReceiptEntry>, RequestError> {
        let deadline = runtime::now() + wait.min(limits::HTTP_WAIT_MAX);
        self.read_barrier(Request::ReadProducer).await?;
        let known = self.own_producer(producer).filter(|known| !known.is_internal);
        known.ok_or(RequestError::Producer(SendFailure::ProducerClosed))?;
        if collected > 0 && !self.is_empty_poll(producer, collected) {
            // If this command is lost, the next poll repeats it.
            self.propose_and_forget(&Command::CollectReceipts { producer, up_to: collected });
        }
        let wake = self.node.registry.lock().watchers.watch(producer);
        let _watch = Watch { session: self, id: producer };
        loop {
            // Register for the notification before checking, so that no wakeup is lost.
            let changed = wake.notified();
            let mut changed = std::pin::pin!(changed);
            changed.as_mut().enable();
            self.grants()?;
            let max = limits::HTTP_INBOX_MESSAGES_MAX;
            let receipts = self.state().delivery_receipts(producer, collected, max);
            let receipts = receipts.ok_or(RequestError::Producer(SendFailure::ProducerClosed))?;
            if !self.was_used_recently(producer) {
                self.propose_and_forget(&Command::CollectReceipts { producer, up_to: 0 });
            }
            let remaining = deadline.saturating_duration_since(runtime::now());
            if !receipts.is_empty() || remaining.is_zero() || self.node.registry.lock().unavailable.is_some() {
                return Ok(receipts);
            }
            let _ = runtime::timeout(remaining.min(limits::RECEIPT_POLL_INTERVAL), changed).await;
        }
    }
}
