//! Operations and queries.

use std::iter::repeat_n;
use std::time::Duration;

use bytes::Bytes;

use super::inbox::unpack_all;
use super::requests::RequestKind;
use super::{ClientSession, Response, Token};
use restante_proto::request::operation::Operation;
use restante_proto::request::query::{Answer, Query};
use restante_proto::wire::client::DeliveryRun;
use restante_proto::{RequestId, limits};

impl ClientSession {
    /// Applies an operation. Completes with [`Response::Operated`].
    pub fn operate(&mut self, now: Duration, operation: Operation, token: Token) {
        self.request(now, RequestKind::Operate(Box::new(operation)), token);
    }

    /// Runs a query that may be a long poll of up to `wait`. Completes with [`Response::Answer`].
    pub fn query(&mut self, now: Duration, query: Query, wait: Duration, token: Token) {
        let wait = wait.min(limits::READ_WAIT_MAX);
        // The timeout starts when the wait is over.
        let until = now + wait;
        self.request(until, RequestKind::Query { query: Box::new(query), wait, until }, token);
    }

    pub(super) fn on_answer(
        &mut self,
        request_id: RequestId,
        mut answer: Box<Answer>,
        runs: &[DeliveryRun],
        contents: Bytes,
    ) -> Result<(), &'static str> {
        match self.requests.kind_of(request_id) {
            Some(RequestKind::Query { query, .. }) if answers(&answer, query) => {}
            Some(_) => return Err("the reply does not match the request"),
            None => return Ok(()),
        }
        let messages = unpack_all(runs.iter().flat_map(DeliveryRun::iter), contents)?;
        if let Answer::Peek { states, .. } = &mut *answer {
            if states.items.len() != runs.len() {
                return Err("the states do not match the messages");
            }
            let per_run = std::mem::take(&mut states.items).into_iter().zip(runs);
            states.items = per_run.flat_map(|(state, run)| repeat_n(state, run.count())).collect();
        }
        self.respond_to(request_id, |_| true, Response::Answer { answer, messages })
    }
}

/// Whether `answer` is of the kind that `query` asks for.
fn answers(answer: &Answer, query: &Query) -> bool {
    match query {
        Query::Queues { .. } => matches!(answer, Answer::Queues(_)),
        Query::Queue(_) => matches!(answer, Answer::Queue(_)),
        Query::Consumers { .. } => matches!(answer, Answer::Consumers(_)),
        Query::Peek { .. } => matches!(answer, Answer::Peek { .. }),
        Query::Inbox(_) => matches!(answer, Answer::Inbox(_)),
        Query::Topic(_) => matches!(answer, Answer::Topic(_)),
        Query::Subscriptions { .. } => matches!(answer, Answer::Subscriptions(_)),
        Query::Read { .. } => matches!(answer, Answer::Read { .. }),
        Query::Cursors { .. } => matches!(answer, Answer::Cursors(_)),
        Query::Cursor { .. } => matches!(answer, Answer::Cursor(_)),
        Query::Scheduled { .. } => matches!(answer, Answer::Scheduled { .. }),
        Query::Overview(_) => matches!(answer, Answer::Overview(_)),
        Query::History { .. } => matches!(answer, Answer::History(_)),
        Query::Clients { .. } => matches!(answer, Answer::Clients(_)),
        Query::Topics { .. } => matches!(answer, Answer::Topics(_)),
        Query::Subscribers { .. } => matches!(answer, Answer::Subscribers(_)),
        Query::Backlog { .. } => matches!(answer, Answer::Backlog { .. }),
        Query::Retained { .. } => matches!(answer, Answer::Retained { .. }),
        Query::Presence { .. } => matches!(answer, Answer::Presence(_)),
        Query::Sessions { .. } => matches!(answer, Answer::Sessions(_)),
        Query::LastValues { .. } => matches!(answer, Answer::LastValues(_)),
        Query::LastValue(_) => matches!(answer, Answer::LastValue),
        Query::Quotas => matches!(answer, Answer::Quotas(_)),
        Query::Totals => matches!(answer, Answer::Totals { .. }),
        Query::Access(_) => matches!(answer, Answer::Access(_)),
        Query::Usage(_) => matches!(answer, Answer::Usage(_)),
        Query::NamespaceStatus => matches!(answer, Answer::NamespaceStatus(_)),
        Query::Job { .. } => matches!(answer, Answer::Job(_)),
        Query::LastWithKey { .. } => matches!(answer, Answer::LastWithKey),
        Query::Schedules { .. } => matches!(answer, Answer::Schedules(_)),
        Query::Releases { .. } => matches!(answer, Answer::Releases(_)),
        Query::Schedule(_) => matches!(answer, Answer::Schedule(_)),
        Query::Jobs(_) => matches!(answer, Answer::Jobs(_)),
        Query::JobDetails(_) => matches!(answer, Answer::JobDetails(_)),
        Query::JobQueues(_) => matches!(answer, Answer::JobQueues(_)),
        Query::Dependencies { .. } => matches!(answer, Answer::Dependencies(_)),
        Query::Tasks(_) => matches!(answer, Answer::Tasks(_)),
        Query::Routing(_) => matches!(answer, Answer::Routing(_)),
        Query::Why(_) => matches!(answer, Answer::Why(_)),
        Query::Workers { .. } => matches!(answer, Answer::Workers { .. }),
        Query::Bridges { .. } => matches!(answer, Answer::Bridges(_)),
        Query::Bridge(_) => matches!(answer, Answer::Bridge(_)),
        Query::Remotes => matches!(answer, Answer::Remotes(_)),
    }
}
