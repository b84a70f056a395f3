//! What the management of inboxes, queues and topics has in common, and the settings of the whole cluster.

use std::fmt;
use std::time::Duration;

use super::client::Client;
use crate::error::Error;
use crate::message::millis_rounded_up;
use restante_proto::limits::quota::ClusterQuota;
use restante_proto::messaging::sharing::{Address, is_filter};
use restante_proto::monitoring::history::{History, Subject};
use restante_proto::monitoring::overview::{Overview, OverviewQuery};
use restante_proto::request::operation::{Operation, Outcome};
use restante_proto::request::query::{Answer, Counters, Page, Query, Subscription};
use restante_proto::{ErrorCode, Name, limits};

/// Number of results fetched per query.
pub(super) const PAGE_SIZE: u32 = limits::QUERY_RESULTS_MAX as u32;

/// The counters and settings of the whole cluster. See [`Client::totals`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Totals {
    /// The sums over all inboxes and queues, including deleted ones.
    pub counters: Counters,
    /// Number of stored idempotency keys.
    pub idempotency_keys: u64,
    /// How long an idempotency key is remembered.
    pub idempotency_window: Duration,
}

impl Client {
    /// Returns how many messages the cluster has received and how they ended, and the state of the idempotency keys.
    ///
    /// # Errors
    /// A timeout.
    pub async fn totals(&self) -> Result<Totals, Error> {
        match self.query(Query::Totals).await? {
            Answer::Totals { counters, idempotency_keys, idempotency_window_ms } => Ok(Totals {
                counters,
                idempotency_keys,
                idempotency_window: Duration::from_millis(idempotency_window_ms),
            }),
            other => Err(mismatch(&other)),
        }
    }

    /// Returns one page of the queues, topics or clients that the caller may monitor, searched and sorted by the server.
    ///
    /// # Errors
    /// A timeout.
    pub async fn overview(&self, query: OverviewQuery) -> Result<Overview, Error> {
        match self.query(Query::Overview(query)).await? {
            Answer::Overview(overview) => Ok(overview),
            other => Err(mismatch(&other)),
        }
    }

    /// Returns the rates, backlog and latency of `subject` in the last `points` intervals of 10 seconds, at most 360.
    ///
    /// # Errors
    /// [`Error::Rejected`] if the subject does not exist or a permission is missing, or a timeout.
    pub async fn history(&self, subject: Subject, points: u32) -> Result<History, Error> {
        match self.query(Query::History { subject, points }).await? {
            Answer::History(history) => Ok(history),
            other => Err(mismatch(&other)),
        }
    }

    /// Sets how long the cluster remembers an [idempotency key](crate::Message::idempotency_key), including the keys that
    /// it has already stored. Default: 24 hours.
    ///
    /// # Errors
    /// [`Error::Rejected`] if `window` is zero, or a timeout.
    pub async fn set_idempotency_window(&self, window: Duration) -> Result<(), Error> {
        self.admin().update_quotas(&[ClusterQuota::IdempotencyWindowMs(millis_rounded_up(window))]).await
    }

    /// Fetches all pages of a listing. `query` is given the last result so far.
    pub(super) async fn list<T>(
        &self,
        query: impl Fn(Option<&T>) -> Query,
        page: impl Fn(Answer) -> Result<Page<T>, Error>,
    ) -> Result<Vec<T>, Error> {
        let mut all = Vec::new();
        loop {
            let next = query(all.last());
            let Page { items, more } = page(self.query(next).await?)?;
            // Stop at an empty page, or a faulty server could keep this loop running forever.
            let more = more && !items.is_empty();
            all.extend(items);
            if !more {
                return Ok(all);
            }
        }
    }

    pub(super) async fn subscriptions_of(&self, of: Address) -> Result<Vec<Subscription>, Error> {
        let query = |last: Option<&Subscription>| Query::Subscriptions {
            of: of.clone(),
            after: last.map(|last| (last.subscriber_id, last.filter.clone())),
            limit: PAGE_SIZE,
        };
        self.list(query, |answer| match answer {
            Answer::Subscriptions(page) => Ok(page),
            other => Err(mismatch(&other)),
        })
        .await
    }

    /// Repeats an operation that removes messages until it is complete, and returns their number.
    pub(super) async fn remove_all(&self, operation: Operation) -> Result<u64, Error> {
        let mut total = 0u64;
        loop {
            let outcome = self.operate(operation.clone()).await;
            let outcome = outcome.map_err(|error| error.for_step("removing messages", total > 0))?;
            let Outcome::Removed { messages, more, .. } = outcome else { return Err(mismatch(&outcome)) };
            total = total.saturating_add(messages);
            // A step removes nothing if other commands have used up the budget of its log entry.
            if !more {
                return Ok(total);
            }
        }
    }
}

/// The error for an answer or an outcome of the wrong kind, which only a faulty server sends.
pub(super) fn mismatch(reply: &impl fmt::Debug) -> Error {
    ErrorCode::Malformed(format!("the server's reply does not match the request: {:.80}", format!("{reply:?}"))).into()
}

/// Validates a topic or a filter with wildcards.
pub(super) fn parse_filter(filter: &str) -> Result<Name, Error> {
    match is_filter(filter) {
        true => Ok(Name::filter(filter)?),
        false => Err(Error::InvalidFilter { filter: filter.chars().take(80).collect() }),
    }
}
