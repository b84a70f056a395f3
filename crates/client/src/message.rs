//! Outgoing messages, publish acks and received messages.

use std::fmt;
use std::ops::Deref;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;

use crate::error::Error;
use restante_proto::job::dependencies::{JobRef, Unique, Wait};
use restante_proto::limits;
use restante_proto::messaging::idempotency::key_hash;
use restante_proto::messaging::session::RETAIN_HEADER;
use restante_proto::messaging::sharing::{Address, DeliveryReceipt, LastValue, SendOptions};
use restante_proto::queue::{DeadLetter, History, Nack};
use restante_proto::request::command::{Headers, MESSAGE_GROUP, MESSAGE_KEY, TASK, encode_content};
use restante_proto::{MessageId, Name, Offset, ProducerId, RegistrationId, Sequence, Time};
use restante_runtime::BoxFuture;

/// A message to send: a payload with optional headers, key, group, priority, TTL and delay.
///
/// ```
/// use restante_client::Message;
/// let plain = Message::from("hello");
/// let typed = Message::new(vec![1, 2, 3]).header("content-type", "application/octet-stream");
/// # assert_eq!(plain.payload(), "hello".as_bytes());
/// # assert_eq!(typed.headers().len(), 1);
/// ```
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Message {
    headers: Headers,
    payload: Bytes,
    options: SendOptions,
    pub(crate) relations: Option<Box<Relations>>,
}

/// How a job relates to others. With a queue, it makes a [`JobTarget`](crate::JobTarget).
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Relations {
    pub(crate) unique: Option<Unique>,
    pub(crate) wait: Option<Wait>,
    pub(crate) awaited_by: Option<JobRef>,
}

impl Message {
    /// Creates a message without headers.
    pub fn new(payload: impl Into<Bytes>) -> Self {
        Self { headers: Headers::new(), payload: payload.into(), options: SendOptions::default(), relations: None }
    }

    /// Appends a header. Names may repeat, and their order is preserved.
    #[must_use]
    pub fn header(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.headers.push((name.into(), value.into()));
        self
    }

    /// Sets a header, removing any others of that name.
    pub(super) fn replace_header(mut self, name: &str, value: impl Into<String>) -> Self {
        self.headers.retain(|(known, _)| known != name);
        self.header(name, value)
    }

    /// Sets the key, which travels in the `message-key` header. A queue leases the messages of one key one at a time
    /// and in order, and a retained topic can keep only the last message of each key.
    #[must_use]
    pub fn key(self, key: impl Into<String>) -> Self {
        self.replace_header(MESSAGE_KEY, key)
    }

    /// Sets the group, such as a customer, which travels in the `message-group` header. A queue leases the messages of one
    /// priority to each group in turn, so one group's backlog does not delay the others.
    #[must_use]
    pub fn group(self, group: impl Into<String>) -> Self {
        self.replace_header(MESSAGE_GROUP, group)
    }

    /// Names the job's task, in the `task` header. Jobs can be [searched](crate::Queue::search) and
    /// [measured](crate::Queue::tasks) by it, if it is a valid [`Name`].
    #[must_use]
    pub fn task(self, task: impl Into<String>) -> Self {
        self.replace_header(TASK, task)
    }

    /// Sets the priority, from 0 (the default) to 3. A queue leases higher priorities first, but never reorders a key.
    /// Inboxes and retained topics keep their order.
    ///
    /// Sending a message with a higher priority fails with [`Error::InvalidOptions`].
    #[must_use]
    pub fn priority(mut self, priority: u8) -> Self {
        self.options.priority = priority;
        self
    }

    /// Sets an idempotency key, which deduplicates across producers, processes and protocols.
    ///
    /// Within the cluster's idempotency window (24 hours by default), sending the same message with the same key as the
    /// same sender stores nothing, and returns the first ack as a [duplicate](PublishAck::duplicate).
    /// A different message for the same destination is rejected
    /// with [`KeyReused`](crate::SendRejection::KeyReused). Each destination has its own keys. All anonymous producers are
    /// one sender.
    #[must_use]
    pub fn idempotency_key(mut self, key: impl AsRef<[u8]>) -> Self {
        self.options.idempotency_key = Some(key_hash(key.as_ref()));
        self
    }

    /// Makes a publish fail with [`NoSubscribers`](crate::SendRejection::NoSubscribers) if it matches no subscription
    /// and the topic is not retained.
    #[must_use]
    pub fn mandatory(mut self) -> Self {
        self.options.mandatory = true;
        self
    }

    /// Sets the time to live, counted in milliseconds from when the message is stored. An expired message is not
    /// delivered. With [`Self::delay`] or [`Self::deliver_at`], the TTL starts when the message is due.
    #[must_use]
    pub fn ttl(mut self, duration: Duration) -> Self {
        self.options.ttl_ms = u64::try_from(duration.as_millis()).unwrap_or(u64::MAX).max(1);
        self
    }

    /// Delays delivery, counted in milliseconds from when the message is stored. Time passes during outages too.
    ///
    /// A delayed message is durable once it is acked; see [`PublishAck::scheduled`]. Capacity is reserved in the
    /// inboxes of named recipients, whereas a topic's subscribers are determined when the delay ends. Delayed messages
    /// are exempt from the producer's ordering.
    #[must_use]
    pub fn delay(mut self, duration: Duration) -> Self {
        self.options.delay_ms = u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        self
    }

    /// Delays delivery until `instant` by the servers' wall clocks, rounded up to a millisecond. If the instant has
    /// passed, the message is delivered at once. Otherwise like [`Self::delay`].
    ///
    /// Sending a message that has both fails with [`Error::DelayAndDeliverAt`].
    #[must_use]
    pub fn deliver_at(mut self, instant: SystemTime) -> Self {
        self.options.deliver_at = Some(instant.into());
        self
    }

    /// Also sets or clears the last value of the topic, which MQTT calls its retained message. Only a publish can have this option.
    ///
    /// The message gets the header `mqtt-retain`, by which subscribers and bridges recognize the change.
    #[must_use]
    pub fn last_value(mut self, change: LastValue) -> Self {
        self.options.last_value = Some(change);
        match self.headers.iter().any(|(name, _)| name == RETAIN_HEADER) {
            true => self,
            false => self.header(RETAIN_HEADER, "true"),
        }
    }

    /// Makes the message expire at this elapsed time of the cluster at the latest.
    pub(super) fn deadline(mut self, deadline: Time) -> Self {
        self.options.deadline = Some(deadline);
        self
    }

    /// Everything but the headers, the payload and the relations.
    pub(super) fn options(&self) -> SendOptions {
        self.options
    }

    /// The headers, in insertion order.
    pub fn headers(&self) -> &Headers {
        &self.headers
    }

    /// The payload.
    pub fn payload(&self) -> &Bytes {
        &self.payload
    }

    /// An upper bound on the size of the encoded headers and the payload, in bytes. Exact without headers.
    pub(super) fn content_bytes_max(&self) -> usize {
        1 + self.headers.iter().map(|(name, value)| name.len() + value.len() + 8).sum::<usize>() + self.payload.len()
    }

    /// The size of the encoded headers and the payload, in bytes.
    pub(super) fn content_bytes(&self) -> usize {
        self.payload.len() + if self.headers.is_empty() { 1 } else { encode_content(&self.headers, &[]).len() }
    }

    /// Checks the options and the size limits.
    ///
    /// # Errors
    /// [`Error::DelayAndDeliverAt`], [`Error::InvalidOptions`] or [`Error::TooLarge`].
    pub(super) fn check(&self) -> Result<(), Error> {
        if self.options.delay_ms > 0 && self.options.deliver_at.is_some() {
            return Err(Error::DelayAndDeliverAt);
        }
        if self.options.priority > limits::PRIORITY_MAX {
            return Err(Error::InvalidOptions("the priority must be between 0 and 3"));
        }
        if self.payload.len() > limits::PAYLOAD_BYTES_MAX {
            return Err(Error::TooLarge { part: "payload", bytes: self.payload.len(), max: limits::PAYLOAD_BYTES_MAX });
        }
        if self.content_bytes_max() - self.payload.len() <= limits::HEADERS_BYTES_MAX {
            return Ok(());
        }
        let bytes = encode_content(&self.headers, &[]).len();
        if bytes > limits::HEADERS_BYTES_MAX {
            return Err(Error::TooLarge { part: "headers", bytes, max: limits::HEADERS_BYTES_MAX });
        }
        Ok(())
    }
}

/// A duration in milliseconds, rounded up and saturating.
pub(crate) fn millis_rounded_up(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX)
}

impl From<&str> for Message {
    fn from(text: &str) -> Self {
        Self::new(text.as_bytes().to_vec())
    }
}

impl From<String> for Message {
    fn from(text: String) -> Self {
        Self::new(text)
    }
}

impl From<Vec<u8>> for Message {
    fn from(payload: Vec<u8>) -> Self {
        Self::new(payload)
    }
}

impl From<&[u8]> for Message {
    fn from(payload: &[u8]) -> Self {
        Self::new(payload.to_vec())
    }
}

impl From<Bytes> for Message {
    fn from(payload: Bytes) -> Self {
        Self::new(payload)
    }
}

/// The cluster's confirmation that a message is durable on a majority of servers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PublishAck {
    /// The message's sequence number within its producer.
    pub sequence: Sequence,
    /// The cluster-wide message id. In a queue it is the job id; see [`Queue::job`](crate::Queue::job).
    pub id: MessageId,
    /// Whether an earlier send had the same [idempotency key](Message::idempotency_key). Nothing was stored, and the other
    /// fields describe the earlier message.
    pub duplicate: bool,
    /// The message's offset in the inbox, queue or retained topic. 0 for any other destination, and if it is delayed, waiting
    /// or merged, or has replaced a job.
    pub offset: Offset,
    /// Whether the message was published to a retained topic, which stored it at `offset`.
    pub retained: bool,
    /// The number of inboxes and queues that received the message, or 0 if it is delayed, waiting or merged, or has replaced a job.
    pub inboxes: u32,
    /// The number of topic or broadcast recipients skipped because they were full.
    pub skipped_full: u32,
    /// When a delayed message is due. See [`Message::delay`] and [`Message::deliver_at`].
    pub scheduled: Option<SystemTime>,
    /// Whether nothing was stored, because the job `id` has the same [unique key](Message::unique).
    pub merged: bool,
    /// The job that this [debounced](Message::debounce) one has replaced. `scheduled` is then `None`.
    pub replaced: Option<MessageId>,
    /// Whether the job enters its queue only once its [dependencies](Message::depends_on) allow.
    pub waiting: bool,
}

impl PublishAck {
    /// The number of subscribers that a publish matched, including those that were full.
    pub fn matched(&self) -> u32 {
        self.inboxes.saturating_add(self.skipped_full)
    }
}

/// A registered name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Registration {
    /// The name.
    pub name: Name,
    /// Distinguishes this registration from earlier and later ones of the same name.
    pub id: RegistrationId,
    /// The server the client was connected to when it registered.
    pub server: Name,
}

/// A received message.
///
/// The payload shares the connection's read buffer. Copy a small payload before storing it for long.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Delivery {
    /// The message's offset in its inbox, queue or retained topic.
    pub offset: Offset,
    /// The cluster-wide message id.
    pub message_id: MessageId,
    /// The sender's name.
    pub from: Name,
    /// The producer that sent the message.
    pub producer: ProducerId,
    /// The message's sequence number within its producer.
    pub sequence: Sequence,
    /// When the cluster accepted the message, by the servers' wall clocks and to the millisecond. Timestamps can
    /// decrease if those clocks are corrected; use the offset for order.
    pub timestamp: SystemTime,
    /// Whether an earlier consumer may have received this message.
    pub redelivered: bool,
    /// The time that was left until the message expires when it was received, if it has a TTL or is a request.
    pub ttl: Option<Duration>,
    /// The topic the message was published to, if any.
    pub topic: Option<Name>,
    /// Set if this is a delivery receipt instead of a message. Receipts go to the sender's inbox when the producer
    /// closes before collecting them.
    pub receipt: Option<DeliveryReceipt>,
    /// The message's priority. See [`Message::priority`].
    pub priority: u8,
    /// Set if the message was nacked, dead-lettered or held by a consumer that died, or if it [reports a gap](Self::missed).
    pub history: Option<Box<History>>,
    /// The headers.
    pub headers: Headers,
    /// The payload.
    pub payload: Bytes,
    /// Whether the sender encoded the message incorrectly. If so, `headers` is empty and `payload` holds the raw bytes.
    pub malformed: bool,
    pub(crate) starts_once: bool,
    pub(crate) acker: Acker,
}

impl Delivery {
    /// The message's key, if it has one. See [`Message::key`].
    pub fn key(&self) -> Option<&str> {
        self.header(MESSAGE_KEY)
    }

    /// The message's group, if it has one. See [`Message::group`].
    pub fn group(&self) -> Option<&str> {
        self.header(MESSAGE_GROUP)
    }

    /// The job's task, if it has one. See [`Message::task`].
    pub fn task(&self) -> Option<&str> {
        self.header(TASK)
    }

    /// Whether consumers have repeatedly died, or let the lease expire, while they worked on this job. The queue leases it only
    /// with other suspects, and a [`Worker`](crate::Worker) runs no job of another queue beside it.
    pub fn is_suspect(&self) -> bool {
        self.history.as_ref().is_some_and(|history| history.is_suspect)
    }

    /// Whether the job's queue allows only one attempt, and so promises never to start a job twice.
    pub fn starts_once(&self) -> bool {
        self.starts_once
    }

    /// The nack for a failed attempt of a message that has its own limit of attempts. `delay` replaces the backoff.
    pub fn limited_retry(&self, max_attempts: u32, delay: Option<Duration>, error: impl fmt::Display) -> Nack {
        match self.attempt() < max_attempts {
            true => {
                Nack::RetryUpTo { max_attempts, delay_ms: delay.map(millis_rounded_up), error: Some(error.to_string()) }
            }
            false => Nack::DeadLetter { reason: error.to_string() },
        }
    }

    /// Which delivery of the message this is, counting from 1. Releases count too. In an inbox it is a lower bound.
    pub fn delivery_count(&self) -> u32 {
        let earlier = self.history.as_ref().map_or(0, |history| history.deliveries);
        earlier.max(self.redelivered.into()).saturating_add(1)
    }

    /// Which attempt this is in the message's current queue or inbox, counting from 1.
    pub fn attempt(&self) -> u32 {
        self.history.as_ref().map_or(0, |history| history.attempts).saturating_add(1)
    }

    /// Why the previous attempt failed, if that is known.
    pub fn last_error(&self) -> Option<&str> {
        self.history.as_ref()?.last_error.as_deref()
    }

    /// Number of publishes that the inbox or queue has missed just before or after this message, because it was past its limit or its
    /// subscription was suspended. Each missed publish is counted in one message, which repeats the number if it is redelivered.
    pub fn missed(&self) -> u64 {
        self.history.as_ref().map_or(0, |history| history.missed)
    }

    /// Where the message came from and why, if it is in a dead-letter queue.
    pub fn dead_letter_info(&self) -> Option<&DeadLetter> {
        self.history.as_ref()?.dead_letter.as_ref()
    }

    /// Acks this message, and no other, so that it is not delivered again. A message from a topic's
    /// [cursor](crate::Topic::cursor) is the exception: the cursor passes it and all messages before it.
    ///
    /// Returns immediately; use [`Consumer::flush`](crate::Consumer::flush) to wait until the ack is durable. Does
    /// nothing if the consumer has been closed, dropped or fenced, or if the message was not received from a consumer.
    pub fn ack(&self) {
        if let Some(target) = &self.acker.0 {
            target.ack(self.offset, self.offset);
        }
    }
}

/// Why a handler should stop. Its work can no longer be acked.
///
/// Unless the lease was lost, a [`Worker`](crate::Worker) keeps it until the handler has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Interruption {
    /// The lease has expired or its consumer has ended. The job may already run elsewhere.
    LeaseLost,
    /// The job was [cancelled](crate::JobHandle::cancel) or [requeued](crate::JobHandle::requeue), or has reached its queue's
    /// [timeout](crate::QueueOptions::job_timeout). The worker is not told which, so the job may arrive again.
    Cancelled,
    /// The job has reached its worker's [timeout](crate::WorkerOptions::job_timeout), which counts an attempt.
    TimedOut,
    /// The worker [shuts down](crate::Worker::interrupt) without waiting for the job.
    Shutdown,
}

impl fmt::Display for Interruption {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::LeaseLost => "the lease was lost",
            Self::Cancelled => "the job was cancelled or requeued, or has reached its queue's timeout",
            Self::TimedOut => "the job timed out",
            Self::Shutdown => "the worker is shutting down",
        })
    }
}

/// The nack for a started job that is given up through no fault of its own.
pub(crate) fn give_up(starts_once: bool, reason: impl fmt::Display) -> Nack {
    match starts_once {
        true => Nack::Retry { delay_ms: None, error: Some(reason.to_string()) },
        false => Nack::Release,
    }
}

/// One or more messages in offset order, from [`Consumer::next_batch`](crate::Consumer::next_batch). It dereferences to
/// a slice.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeliveryBatch(pub(crate) Vec<Delivery>);

impl DeliveryBatch {
    /// Acks all messages of this batch, and no others. Otherwise like [`Delivery::ack`].
    pub fn ack(&self) {
        // Any offset in between that is not in the batch has already left the inbox.
        if let (Some(first), Some(last)) = (self.first(), self.last())
            && let Some(target) = &first.acker.0
        {
            target.ack(first.offset, last.offset);
        }
    }
}

impl Deref for DeliveryBatch {
    type Target = [Delivery];

    fn deref(&self) -> &[Delivery] {
        &self.0
    }
}

impl IntoIterator for DeliveryBatch {
    type Item = Delivery;
    type IntoIter = std::vec::IntoIter<Delivery>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.into_iter()
    }
}

impl<'a> IntoIterator for &'a DeliveryBatch {
    type Item = &'a Delivery;
    type IntoIter = std::slice::Iter<'a, Delivery>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.iter()
    }
}

/// The outcome of a nack or an ack-and-send.
pub(crate) type Settling = BoxFuture<'static, Result<(), Error>>;

/// The consumer or cursor that received a message.
pub(crate) trait AckTarget: Send + Sync {
    /// Acks the offsets `first..=last`.
    fn ack(&self, first: Offset, last: Offset);

    /// Queues a nack.
    fn nack(&self, offset: Offset, nack: Nack) -> Result<Settling, Error>;

    /// Queues an ack-and-send whose results have been checked. The future must be run to completion.
    fn ack_and_send(self: Arc<Self>, offset: Offset, results: Vec<(Address, Message)>) -> Result<Settling, Error>;
}

/// A message's link to its consumer. It is ignored when messages are compared.
#[derive(Clone, Default)]
pub(crate) struct Acker(pub(crate) Option<Arc<dyn AckTarget>>);

impl PartialEq for Acker {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for Acker {}

impl fmt::Debug for Acker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("..")
    }
}
