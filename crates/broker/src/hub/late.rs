//! Cancels abandoned commands so that a partitioned server cannot replay them later.
//!
//! A partitioned server keeps its clients' commands until it reconnects. By then the clients have retried elsewhere and
//! may have undone the result, which a replay-unsafe command would bring back.

use super::{RegistryState, SessionRegistry, Waiter};
use restante_proto::RequestId;

impl SessionRegistry {
    /// Cancels the request if it is replay-unsafe and still unapplied.
    pub fn cancel(&self, request_id: RequestId) {
        let mut registry = self.lock();
        if !registry.batcher.cancel(|id| id == request_id).is_empty() {
            registry.waiters.remove(&request_id);
        }
    }
}

impl RegistryState {
    /// Cancels the commands of sessions, which are being redirected and will retry elsewhere. Sessionless requests keep
    /// waiting.
    pub(super) fn cancel_session_commands(&mut self) {
        let Self { batcher: batches, waiters: request_ids, .. } = self;
        let cancelled = batches.cancel(|request_id| !matches!(request_ids.get(&request_id), Some(Waiter::Server(_))));
        cancelled.iter().for_each(|request_id| drop(request_ids.remove(request_id)));
    }
}
