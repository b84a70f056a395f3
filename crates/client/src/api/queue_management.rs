//! Creating, inspecting and changing queues.

use std::sync::Arc;
use std::time::Duration;

use super::client::Client;
use super::manage::{PAGE_SIZE, mismatch, parse_filter};
use super::options::QueueOptions;
use super::queue::Queue;
use crate::connection::shared::Shared;
use crate::error::Error;
use crate::message::{Delivery, millis_rounded_up};
use restante_proto::messaging::retention::Bookmark;
use restante_proto::messaging::sharing::{Address, WhenFull};
use restante_proto::request::operation::{Operation, Outcome};
use restante_proto::request::query::{Answer, ConsumerInfo, MessageState, Query, QueueInfo, Subscription};
use restante_proto::{ErrorCode, Name, Offset};

/// A message that [`Queue::peek`] has found.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct QueuedMessage {
    /// The message. Acking it does nothing.
    pub message: Delivery,
    /// Whether it is ready, leased or waiting.
    pub state: MessageState,
    /// Its offset together with the queue's id, for [`Queue::delete_message`].
    pub bookmark: Bookmark,
}

/// One page of [`Queue::peek`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct QueuePage {
    /// The messages, in offset order.
    pub messages: Vec<QueuedMessage>,
    /// Where the next page starts, if more messages follow.
    pub next: Option<Bookmark>,
}

/// The result of [`Queue::redrive`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Redriven {
    /// Number of messages that were moved.
    pub moved: u64,
    /// Number of messages that stay, because they have no origin, have failed for their dependencies, or their destination is
    /// missing or full. Leased messages stay too, and are not counted.
    pub skipped: u64,
}

/// Queues a [`Queue::pause_for`] at once. It takes no client, because a job has none.
pub(super) fn pause_for(
    shared: &Arc<Shared>,
    queue: Name,
    duration: Duration,
) -> impl Future<Output = Result<(), Error>> + Send + use<> {
    let pause = Operation::PauseQueue { queue, duration_ms: millis_rounded_up(duration) };
    let response = shared.request(|session, now, token| session.operate(now, pause, token));
    async { response.await.map(drop) }
}

impl Client {
    /// Lists all queues, sorted by name.
    ///
    /// # Errors
    /// A timeout.
    pub async fn queues(&self) -> Result<Vec<QueueInfo>, Error> {
        let query =
            |last: Option<&QueueInfo>| Query::Queues { after: last.map(|last| last.name.clone()), limit: PAGE_SIZE };
        self.list(query, |answer| match answer {
            Answer::Queues(page) => Ok(page),
            other => Err(mismatch(&other)),
        })
        .await
    }
}

/// Each of these methods can fail with a timeout or [`Error::InvalidName`]. Except for [`Queue::create`], they are
/// rejected with [`ErrorCode::NoSuchQueue`] if the queue does not exist.
impl Queue {
    /// Declares the queue, and returns whether it is new. It is safe to call this at every start of a program.
    ///
    /// If the queue exists, only those settings in `options` are applied that differ from their last declaration. So an
    /// operator's [update](Queue::update) lasts until the program declares another value. Settings that a
    /// [release](crate::ReleaseHandle) has declared are left alone.
    ///
    /// # Errors
    /// The same as [`Queue::update`].
    pub async fn create(&self, options: impl Into<QueueOptions>) -> Result<bool, Error> {
        let queue = self.name()?;
        let settings = options.into().into_changes()?;
        Ok(self.client.operate(Operation::CreateQueue { queue, settings }).await? == Outcome::Created)
    }

    /// Changes the settings that `options` mentions: all of them, or none. They apply to the stored messages too.
    ///
    /// # Errors
    /// [`Error::Rejected`] with `InvalidSetting`, `NoSuchDeadLetterQueue` or `DeadLetterCycle`.
    pub async fn update(&self, options: impl Into<QueueOptions>) -> Result<(), Error> {
        let queue = self.name()?;
        let settings = options.into().into_changes()?;
        self.client.operate(Operation::UpdateQueue { queue, settings }).await.map(drop)
    }

    /// Returns the queue's settings and statistics.
    pub async fn info(&self) -> Result<QueueInfo, Error> {
        match self.client.query(Query::Queue(self.name()?)).await? {
            Answer::Queue(info) => Ok(*info),
            other => Err(mismatch(&other)),
        }
    }

    /// Deletes the queue with its messages, subscriptions and consumers, and returns the number of messages. Its
    /// dead-letter queue stays.
    pub async fn delete(&self) -> Result<u64, Error> {
        self.client.remove_all(Operation::DeleteQueue { queue: self.name()? }).await
    }

    /// Removes all messages that are neither leased nor [delayed](Client::cancel_scheduled), and returns their number.
    pub async fn purge(&self) -> Result<u64, Error> {
        self.client.remove_all(Operation::Purge(Address::Queue(self.name()?))).await
    }

    /// Stops leasing messages. The queue still accepts them, and running leases continue.
    pub async fn pause(&self) -> Result<(), Error> {
        self.update(QueueOptions::new().paused(true)).await
    }

    /// Like [`Queue::pause`] for `duration`, from 1 ms to a day, unless the queue is paused for longer already. It needs only the
    /// permission `consume`.
    ///
    /// # Errors
    /// [`Error::Rejected`] with `InvalidSetting`.
    pub async fn pause_for(&self, duration: Duration) -> Result<(), Error> {
        pause_for(&self.client.handle.0, self.name()?, duration).await
    }

    /// Undoes [`Queue::pause`] and [`Queue::pause_for`].
    pub async fn resume(&self) -> Result<(), Error> {
        self.update(QueueOptions::new().paused(false)).await
    }

    /// Reads messages in offset order without leasing them, from `after` or else from the start. Returns at most `limit`
    /// and at most 500 messages, or fewer if they are large.
    ///
    /// # Errors
    /// [`Error::Rejected`] with `LogReplaced` if `after` belongs to an earlier queue of this name.
    pub async fn peek(&self, after: Option<Bookmark>, limit: u32) -> Result<QueuePage, Error> {
        let offset = after.map_or(Offset(0), |bookmark| bookmark.after);
        let (answer, messages) = self
            .client
            .query_messages(Query::Peek { queue: self.name()?, after: offset, limit }, Duration::ZERO)
            .await?;
        let Answer::Peek { id, states } = answer else { return Err(mismatch(&answer)) };
        if after.is_some_and(|bookmark| bookmark.log != id) {
            return Err(ErrorCode::LogReplaced.into());
        }
        let messages = messages.into_iter().zip(states.items).map(|(message, state)| QueuedMessage {
            bookmark: Bookmark { log: id, after: message.offset },
            message,
            state,
        });
        let messages: Vec<_> = messages.collect();
        Ok(QueuePage { next: messages.last().filter(|_| states.more).map(|last| last.bookmark), messages })
    }

    /// Returns the queue that takes this one's dead letters. Until the first of them, the default one can only be described
    /// and peeked at.
    pub async fn dead_letter_queue(&self) -> Result<Queue, Error> {
        Ok(self.client.queue(&self.info().await?.dead_letter_queue))
    }

    /// [Peeks](Queue::peek) at this queue's dead-letter queue, which is empty if no job has failed yet. If several queues
    /// share it, [`Delivery::dead_letter_info`] tells where each message came from.
    pub async fn dead_letters(&self, after: Option<Bookmark>, limit: u32) -> Result<QueuePage, Error> {
        self.dead_letter_queue().await?.peek(after, limit).await
    }

    /// Removes one message, given its [`QueuedMessage::bookmark`].
    ///
    /// # Errors
    /// [`Error::Rejected`] with `NoSuchMessage`, `MessageLeased`, or `LogReplaced` if the bookmark belongs to an earlier
    /// queue of this name.
    pub async fn delete_message(&self, message: Bookmark) -> Result<(), Error> {
        let queue = self.name()?;
        let id = Some(message.log);
        let offset = message.after;
        self.client.operate(Operation::DeleteMessage { queue, id, offset }).await.map(drop)
    }

    /// Moves the messages that this dead-letter queue holds now to the queue `to`, or else each to its origin, and
    /// resets their attempts.
    ///
    /// Each message moves atomically. After an error or a cancellation, call this again to move the rest. Once a
    /// message has moved, a rejection is reported as the cause of an [`Error::Unknown`].
    pub async fn redrive(&self, to: Option<&str>) -> Result<Redriven, Error> {
        let queue = self.name()?;
        let to = to.map(Name::new).transpose()?;
        let mut total = Redriven::default();
        let mut from = Offset(0);
        let mut up_to = None;
        loop {
            let step = Operation::Redrive { queue: queue.clone(), to: to.clone(), from, up_to };
            let outcome = self.client.operate(step).await;
            let outcome = outcome.map_err(|error| error.for_step("redriving messages", total.moved > 0))?;
            let Outcome::Redriven { moved, skipped, next } = outcome else { return Err(mismatch(&outcome)) };
            total =
                Redriven { moved: total.moved.saturating_add(moved), skipped: total.skipped.saturating_add(skipped) };
            let Some(next) = next else { return Ok(total) };
            from = next.0;
            up_to = Some(next.1);
        }
    }

    /// Subscribes the queue to a topic or a filter, so that its consumers share the messages that are published there.
    /// Otherwise like [`Client::subscribe_with`].
    ///
    /// With `None`, a subscription that exists keeps its policy. A new one rejects publishes while the queue is full, if one of its
    /// owners may manage the topic. If none may, the queue keeps the messages beyond its own limits, up to the cluster's.
    pub async fn subscribe(&self, filter: &str, when_full: impl Into<Option<WhenFull>>) -> Result<(), Error> {
        let queue = self.name()?;
        let filter = parse_filter(filter)?;
        let subscriber = Address::Queue(queue);
        self.client
            .operate(Operation::SetSubscription { subscriber, filter, when_full: when_full.into() })
            .await
            .map(drop)
    }

    /// Removes the subscription to a topic or a filter, if there is one.
    pub async fn unsubscribe(&self, filter: &str) -> Result<(), Error> {
        let queue = self.name()?;
        let filter = parse_filter(filter)?;
        self.client.operate(Operation::Unsubscribe { subscriber: Address::Queue(queue), filter }).await.map(drop)
    }

    /// Lists the queue's subscriptions.
    pub async fn subscriptions(&self) -> Result<Vec<Subscription>, Error> {
        self.client.subscriptions_of(Address::Queue(self.name()?)).await
    }

    /// Lists the queue's consumers, oldest first.
    pub async fn consumers(&self) -> Result<Vec<ConsumerInfo>, Error> {
        let queue = self.name()?;
        let query = |last: Option<&ConsumerInfo>| Query::Consumers {
            queue: queue.clone(),
            after: last.map(|last| last.id),
            limit: PAGE_SIZE,
        };
        let page = |answer| match answer {
            Answer::Consumers(page) => Ok(page),
            other => Err(mismatch(&other)),
        };
        self.client.list(query, page).await
    }
}
