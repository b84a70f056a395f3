//! The low-level calls behind the queue and topic handles.

use std::time::Duration;

use super::client::{Client, unexpected};
use crate::error::Error;
use crate::message::Delivery;
use crate::session::Response;
use restante_proto::request::operation::{Operation, Outcome};
use restante_proto::request::query::{Answer, Query};
use restante_proto::routing::RoutingChange;
use restante_proto::security::permission::not_for_clients;

impl Client {
    /// Applies an operation. It is retried across failovers under one request id, so it takes effect at most once.
    ///
    /// If the server or the cluster's feature level is too old for it, its form [in the previous
    /// release](Operation::in_previous_release) is applied instead, if it has one.
    ///
    /// # Errors
    /// [`Error::Rejected`], or a timeout, after which the operation may or may not have been applied.
    /// [`Operation::AssignServer`] is always rejected, because only HTTP clients can be reassigned, and so is
    /// [`RoutingChange::OpenConnection`].
    pub async fn operate(&self, operation: Operation) -> Result<Outcome, Error> {
        // A server would close the connection, and the retries would interrupt every other call.
        if matches!(operation, Operation::AssignServer { .. })
            || matches!(&operation, Operation::Routing { change, .. } if matches!(**change, RoutingChange::OpenConnection { .. }))
        {
            return Err(not_for_clients().into());
        }
        let previous = operation.in_previous_release();
        let apply = |operation| self.request(move |session, now, token| session.operate(now, operation, token));
        let response = match (apply(operation).await, previous) {
            (Err(error), Some(previous)) if error.needs_upgrade() => apply(previous).await,
            (response, _) => response,
        };
        match response? {
            Response::Operated(outcome) => Ok(outcome),
            other => unexpected(&other),
        }
    }

    /// Runs a linearizable query, and returns the [`Answer`] of the same name without any messages.
    ///
    /// # Errors
    /// [`Error::Rejected`], or a timeout.
    pub async fn query(&self, query: Query) -> Result<Answer, Error> {
        self.query_messages(query, Duration::ZERO).await.map(|(answer, _)| answer)
    }

    /// Like [`Client::query`], and also returns the answer's messages. [`Answer::Peek`] has one state per message.
    ///
    /// A [`Query::Read`] at the end of its topic waits up to `wait` for a message, and a [`Query::Job`] for the end of
    /// the job. The wait is at most 30 s, and is added to the request timeout.
    ///
    /// # Errors
    /// [`Error::Rejected`], or a timeout.
    pub async fn query_messages(&self, query: Query, wait: Duration) -> Result<(Answer, Vec<Delivery>), Error> {
        match self.request(|session, now, token| session.query(now, query, wait, token)).await? {
            Response::Answer { answer, messages } => Ok((*answer, messages)),
            other => unexpected(&other),
        }
    }
}
