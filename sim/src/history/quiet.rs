//! The one definition of a quiet cluster. Checks of idleness, leaks and usage start from it, and not after a fixed time.

use std::time::Duration;

use super::{Journal, Observation};
use crate::env::context;

/// What keeps a cluster from being quiet. The first that applies is reported.
#[derive(Debug, Clone, Copy, PartialEq, Eq, derive_more::Display)]
pub enum Activity {
    /// A call has not returned.
    #[display("a call is open")]
    OpenCall,
    /// Clients still call or receive, as they do while they work off a backlog.
    #[display("clients are active")]
    Traffic,
    /// A purge, a deletion or other work needs further log entries.
    #[display("work that spans entries is unfinished")]
    UnfinishedWork,
    /// A timer of the cluster needs a log entry.
    #[display("a timer is due")]
    DueTimer,
    /// One end of a client's connection is gone, and the other has not noticed.
    #[display("a client's socket is half open")]
    HalfOpenSocket,
    /// A client has disconnected, but its server is still committing the publishes that it had read from the socket.
    /// A full queue can delay them.
    #[display("a server has not closed the socket of a client that is gone")]
    ClosingConnection,
}

impl Journal {
    /// Returns `None` if the cluster is quiet. Traffic counts for `margin` after it, and a timer from `margin` before it is due.
    pub(crate) fn activity(&self, margin: Duration) -> Option<Activity> {
        let now = context::expect(|run| run.elapsed());
        let is_half_open = context::expect(|run| run.sockets(|all| all.has_half_open()));
        let is_closing = context::expect(|run| run.sockets(|all| all.has_abandoned()));
        let state = self.0.lock();
        let mut recent = state.history.entries.iter().rev().take_while(|entry| now < entry.at + margin);
        let last = state.history.ledger.last();
        if !state.open_calls.is_empty() {
            Some(Activity::OpenCall)
        } else if recent.any(|it| matches!(it.observation, Observation::Returned(..) | Observation::Received(..))) {
            Some(Activity::Traffic)
        } else if last.is_some_and(|it| it.state.has_unfinished_work() || it.state.has_cancelled_delays()) {
            Some(Activity::UnfinishedWork)
        } else if last.and_then(|it| it.timer_due_at).is_some_and(|at| at <= now + margin) {
            Some(Activity::DueTimer)
        } else if is_half_open {
            Some(Activity::HalfOpenSocket)
        } else {
            is_closing.then_some(Activity::ClosingConnection)
        }
    }
}
