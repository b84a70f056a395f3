//! Listing and cancelling delayed messages.

use std::time::{Duration, SystemTime};

use futures::{Stream, TryStreamExt as _, stream};

use super::client::Client;
use super::manage::{PAGE_SIZE, mismatch};
use crate::error::Error;
use crate::message::Delivery;
use restante_proto::messaging::sharing::Address;
use restante_proto::request::operation::Operation;
use restante_proto::request::query::{Answer, Query};
use restante_proto::{Id, Timestamp};

/// A delayed message that is not due yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ScheduledMessage {
    /// The id for [`Client::cancel_scheduled`]. It is the id in the publish ack.
    pub id: Id,
    /// The destination. A message for several clients is listed once for each.
    pub to: Address,
    /// When the message is due.
    pub due: SystemTime,
    /// The message. It has no offset yet, and acking it does nothing.
    pub message: Delivery,
}

impl ScheduledMessage {
    /// Whether the message is due, but its sender lacks the permission for it. `due` is then [`Timestamp::MAX`].
    pub fn is_suspended(&self) -> bool {
        Timestamp::from(self.due) == Timestamp::MAX
    }
}

impl Client {
    /// Lists the delayed messages that are not due yet, for one destination or for all. They are ordered by destination
    /// and then by acceptance, and fetched a page at a time.
    ///
    /// ```no_run
    /// # use restante_client::{Client, Error};
    /// # async fn example(client: Client) -> Result<(), Error> {
    /// use futures::TryStreamExt as _;
    ///
    /// let mut scheduled = client.scheduled(None);
    /// while let Some(found) = scheduled.try_next().await? {
    ///     if found.message.from.as_str() == "buggy" {
    ///         client.cancel_scheduled(found.to, Some(found.id)).await?;
    ///     }
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// The stream ends with [`Error::Rejected`] if the inbox or queue does not exist, or with a timeout.
    pub fn scheduled(
        &self,
        to: Option<Address>,
    ) -> impl Stream<Item = Result<ScheduledMessage, Error>> + Send + Unpin + use<> {
        let client = self.clone();
        let pages = stream::try_unfold(Some(None), move |start| {
            let client = client.clone();
            let to = to.clone();
            async move {
                let Some(after) = start else { return Ok(None) };
                let (answer, messages) =
                    client.query_messages(Query::Scheduled { to, after, limit: PAGE_SIZE }, Duration::ZERO).await?;
                let Answer::Scheduled { items, next } = answer else { return Err(mismatch(&answer)) };
                let page = items.into_iter().zip(messages).map(|(item, message)| {
                    Ok::<_, Error>(ScheduledMessage { id: item.id, to: item.to, due: item.due.into(), message })
                });
                Ok(Some((stream::iter(page.collect::<Vec<_>>()), next.map(Some))))
            }
        });
        Box::pin(pages.try_flatten())
    }

    /// Cancels the delayed message with this [`ScheduledMessage::id`], or else all that are scheduled for `to`, and
    /// returns their number. Other recipients of the same message keep their copies.
    ///
    /// # Errors
    /// [`Error::Rejected`] if the inbox or queue does not exist, or with `NoSuchMessage` if the message with `id` is no
    /// longer scheduled. A timeout.
    pub async fn cancel_scheduled(&self, to: Address, id: Option<Id>) -> Result<u64, Error> {
        self.remove_all(Operation::CancelScheduled { to, id }).await
    }
}
