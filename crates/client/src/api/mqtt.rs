//! The state that MQTT clients leave in the cluster: sessions and retained messages.

use std::time::Duration;

use restante_proto::Name;
use restante_proto::request::operation::Operation;
use restante_proto::request::query::{Answer, LastValueInfo, Query, SessionInfo};

use super::client::Client;
use super::manage::{PAGE_SIZE, mismatch, parse_filter};
use crate::error::Error;
use crate::message::Delivery;

impl Client {
    /// Lists the MQTT sessions of the clients that the caller may monitor, sorted by client id.
    ///
    /// # Errors
    /// A timeout.
    pub async fn mqtt_sessions(&self) -> Result<Vec<SessionInfo>, Error> {
        let query =
            |last: Option<&SessionInfo>| Query::Sessions { after: last.map(|it| it.client.clone()), limit: PAGE_SIZE };
        let page = |answer| match answer {
            Answer::Sessions(page) => Ok(page),
            other => Err(mismatch(&other)),
        };
        self.list(query, page).await
    }

    /// Ends an MQTT session as if it had expired. If it is connected, the connection is closed and its will published.
    ///
    /// # Errors
    /// [`Error::Rejected`] with `NoSuchSession`, or a timeout.
    pub async fn end_mqtt_session(&self, client: &str) -> Result<(), Error> {
        self.operate(Operation::EndSession { client: Name::new(client)? }).await.map(drop)
    }

    /// Lists the topics that have a last value, which MQTT calls a retained message, sorted by name. `branch` is `>` or a
    /// filter such as `home.>`. Unless the listing is `recursive`, it has only the next level, and one item for each branch
    /// below that.
    ///
    /// # Errors
    /// [`Error::Rejected`] if `branch` has another form, or a timeout.
    pub async fn last_values(&self, branch: &str, recursive: bool) -> Result<Vec<LastValueInfo>, Error> {
        let branch = parse_filter(branch)?;
        let query = |last: Option<&LastValueInfo>| Query::LastValues {
            branch: branch.clone(),
            recursive,
            after: last.map(|it| it.name.clone()),
            limit: PAGE_SIZE,
        };
        let page = |answer| match answer {
            Answer::LastValues(page) => Ok(page),
            other => Err(mismatch(&other)),
        };
        self.list(query, page).await
    }

    /// Returns the last value of a topic. Its offset is 0.
    ///
    /// # Errors
    /// [`Error::Rejected`] with `NoLastValue`, or a timeout.
    pub async fn last_value(&self, topic: &str) -> Result<Delivery, Error> {
        let (answer, mut messages) = self.query_messages(Query::LastValue(Name::topic(topic)?), Duration::ZERO).await?;
        messages.pop().ok_or_else(|| mismatch(&answer))
    }

    /// Deletes the last value of a topic, or those of a branch such as `home.>`, and returns their number. Subscribers get no
    /// message.
    ///
    /// # Errors
    /// [`Error::Rejected`] if `filter` has the wildcard `*`, or a timeout.
    pub async fn delete_last_values(&self, filter: &str) -> Result<u64, Error> {
        self.remove_all(Operation::DeleteLastValues { filter: parse_filter(filter)? }).await
    }
}
