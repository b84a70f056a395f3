//! Typed access to the answers of queries and the outcomes of operations.

use restante_broker::{Caller, RequestSession};
use restante_proto::request::operation::{Operation, Outcome};

use crate::v1::model::Removed;
use crate::v1::problem::Problem;

/// Runs a query that has no messages, and evaluates to the value in its answer, which must be an `Answer::$variant`.
/// The result is a `Result<_, Problem>`.
macro_rules! ask {
    ($session:expr, $variant:ident, $query:expr) => {
        match $session.query(&$query, std::time::Duration::ZERO).await.map(|result| result.answer) {
            Ok(restante_proto::request::query::Answer::$variant(value)) => Ok(value),
            Ok(_) => Err(Problem::unexpected_answer()),
            Err(failure) => Err(Problem::from(failure)),
        }
    };
}
pub(super) use ask;

/// Like [`ask`], for a large answer. It also evaluates to the permit for the answer's memory.
macro_rules! ask_with_permit {
    ($session:expr, $variant:ident, $query:expr) => {
        match $session.query(&$query, std::time::Duration::ZERO).await.map(|result| (result.answer, result.permit)) {
            Ok((restante_proto::request::query::Answer::$variant(value), permit)) => Ok((value, permit)),
            Ok(_) => Err(Problem::unexpected_answer()),
            Err(failure) => Err(Problem::from(failure)),
        }
    };
}
pub(super) use ask_with_permit;

/// Applies an operation that removes messages in one step.
pub(super) async fn remove(session: &RequestSession, operation: Operation) -> Result<Removed, Problem> {
    match session.operate(operation).await? {
        Outcome::Removed { messages, .. } => Ok(Removed { removed: messages }),
        _ => Err(Problem::unexpected_answer()),
    }
}

/// Applies one step of an operation that takes several. Each step has a session, and so a timeout, of its own.
pub(super) async fn step(caller: &Caller, operation: Operation, is_first: bool) -> Result<Outcome, Problem> {
    let outcome = async { caller.connect()?.operate(operation).await }.await.map_err(Problem::from);
    if is_first { outcome } else { outcome.map_err(Problem::after_partial_success) }
}

/// Repeats an operation that removes messages until it is complete.
pub(super) async fn remove_all(caller: &Caller, operation: Operation) -> Result<Removed, Problem> {
    let mut total = Removed::default();
    let mut is_first = true;
    loop {
        let Outcome::Removed { messages, more, .. } = step(caller, operation.clone(), is_first).await? else {
            return Err(Problem::unexpected_answer());
        };
        total.removed += messages;
        is_first = false;
        if !more {
            return Ok(total);
        }
    }
}
