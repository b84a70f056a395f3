//! The handle through which operations are executed.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::MutexGuard;
use restante_proto::security::permission::Grants;
use restante_proto::{ErrorCode, NamespaceId};
use restante_runtime as runtime;
use restante_runtime::Instant;
use restante_state::StateMachine;

use crate::api::broker::Broker;
use crate::api::security::caller::Caller;
use crate::lifecycle::node::Node;
use crate::metrics::Metrics;
use crate::raft::timeout_with_allowance;
use crate::registry::author::Author;
use crate::replication::read_index::ReadMark;
use crate::request_error::RequestError;

/// How long a request may wait for the cluster, excluding any long-poll time. After that its outcome is unknown.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(4);

/// Executes the operations of one request. They share a deadline, four seconds after the session was opened. Slow
/// disks and links extend it.
///
/// A write is proposed as a command. A read first waits for a read barrier, so it reflects every operation acked before
/// it. Every method reports failure as a [`RequestError`], which says whether the operation had any effect. A stopping
/// server waits briefly for open sessions.
pub struct RequestSession {
    pub(super) caller: Caller,
    pub(super) node: Arc<Node>,
    /// Counts the request as in progress. `None` in a [`Pipeline`](crate::Pipeline), which is counted itself.
    guard: Option<Arc<()>>,
    /// Where its request stands among those of its pipeline, if it has one. Its reply then goes into an outbox.
    pub(super) position: Option<Position>,
    deadline: Instant,
    /// `false` in a [`BoundConnection`](crate::BoundConnection), whose requests wait for as long as it lasts.
    pub(super) has_deadline: bool,
}

/// The state of a pipeline when it received a read: the earlier writes that the read must see, and the connection's speed.
#[derive(Debug, Clone, Copy)]
pub(super) struct Position {
    /// The request was received before this moment.
    pub received: ReadMark,
    /// The batch that holds the pipeline's last command before the request, or 0.
    pub last_batch: u64,
    /// How many bytes the pipeline's connection can write soon.
    pub write_allowance: usize,
}

impl Caller {
    /// Opens a session.
    ///
    /// # Errors
    /// [`RequestError::Unavailable`] if this server is not serving clients, or any error if the caller was revoked.
    pub fn connect(&self) -> Result<RequestSession, RequestError> {
        let node = self.broker().0.process.node().ok_or(RequestError::Unavailable(ErrorCode::NoLeader))?;
        self.standing(Some(&node)).map_err(|code| self.refuse(code))?;
        // Count the request first, so that a stopping server either rejects it or waits for it.
        let guard = Some(node.registry.request_guard.clone());
        if let Some(reason) = &node.registry.lock().unavailable {
            return Err(RequestError::Unavailable(reason.clone()));
        }
        Ok(RequestSession { guard, ..RequestSession::new(self.clone(), node) })
    }
}

impl RequestSession {
    pub(super) fn new(caller: Caller, node: Arc<Node>) -> Self {
        Self {
            caller,
            node,
            guard: None,
            position: None,
            deadline: runtime::now() + REQUEST_TIMEOUT,
            has_deadline: true,
        }
    }

    /// Opens a session with a fresh deadline, for a later step of the same request.
    pub(crate) fn renew(&self) -> Result<Self, RequestError> {
        self.caller.connect()
    }

    /// Like [`Self::renew`], for a step after a long poll. It keeps this session's node and position, and cannot fail.
    pub(crate) fn with_new_deadline(&self) -> Self {
        Self {
            guard: self.guard.clone(),
            position: self.position,
            has_deadline: self.has_deadline,
            ..Self::new(self.caller.clone(), self.node.clone())
        }
    }

    /// Whether a long poll must be answered now, because `deadline` has passed or the server is not serving clients.
    pub(crate) fn must_answer(&self, deadline: Instant) -> bool {
        runtime::now() >= deadline || self.node.registry.lock().unavailable.is_some()
    }

    /// Locks the local copy of the replicated state, which may be stale without a read barrier.
    pub(crate) fn state(&self) -> MutexGuard<'_, StateMachine> {
        self.node.replica.store.state_machine.lock()
    }

    pub(crate) fn broker(&self) -> &Broker {
        self.caller.broker()
    }

    pub(crate) fn author(&self) -> &Author {
        self.caller.author()
    }

    /// The namespace of the names in this session's operations.
    pub(crate) fn namespace(&self) -> NamespaceId {
        self.author().namespace()
    }

    /// The caller's current permissions. It may lock the state, so the caller must not hold that lock.
    pub(crate) fn grants(&self) -> Result<Arc<Grants>, RequestError> {
        let standing = self.caller.standing(Some(&self.node));
        standing.map(|standing| standing.grants).map_err(|code| self.caller.refuse(code))
    }

    pub(crate) fn metrics(&self) -> &Metrics {
        &self.node.replica.metrics
    }

    pub(crate) fn is_expired(&self) -> bool {
        self.has_deadline && runtime::now() >= self.deadline + self.node.replica.verdict().request_allowance()
    }

    /// Waits for `future` until the deadline, or until this server redirects its clients for lack of a leader.
    pub(crate) async fn with_deadline<F: Future>(&self, future: F) -> Result<F::Output, GaveUp> {
        if !self.has_deadline {
            return Ok(future.await);
        }
        let registry = &self.node.registry;
        let leader_lost = async {
            loop {
                let stopped = registry.stopped_serving.notified();
                if self.node.replica.verdict().redirect.is_some()
                    && registry.lock().unavailable == Some(ErrorCode::NoLeader)
                {
                    return;
                }
                stopped.await;
            }
        };
        let allowance = || self.node.replica.verdict().request_allowance();
        tokio::select! {
            biased;
            output = timeout_with_allowance(self.deadline, allowance, future) => output.map_err(|_| GaveUp),
            () = leader_lost => Err(GaveUp),
        }
    }
}

/// A request has stopped waiting.
pub(crate) struct GaveUp;
