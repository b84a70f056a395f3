//! Cancels abandoned commands so that a partitioned server cannot replay them later.
//!
//! A partitioned server keeps its clients' commands until it reconnects. By then the clients have retried elsewhere and
//! may have undone the result, which a replay-unsafe command would bring back.

use crate::registry::author::RequestKey;
use crate::registry::{RegistryState, SessionRegistry};

impl SessionRegistry {
    /// Cancels the request if it is replay-unsafe and still unapplied.
    pub fn cancel(&self, request: RequestKey) {
        self.lock().batcher.cancel(|other| other == request);
    }
}

impl RegistryState {
    /// Cancels the commands of sessions, which are being redirected and will retry elsewhere. Sessionless requests keep
    /// waiting.
    pub(crate) fn cancel_session_commands(&mut self) {
        let awaited = self.routes.iter().filter(|route| route.pipeline().is_none()).filter_map(|route| route.request());
        let awaited: std::collections::BTreeSet<_> = awaited.collect();
        self.batcher.cancel(|request| !awaited.contains(&request));
    }
}

/// Cancels an unanswered replay-unsafe command when its caller times out or disconnects, since the caller may retry
/// elsewhere.
pub(crate) struct CancelOnDrop<'a> {
    pub registry: &'a SessionRegistry,
    /// `None` if there is nothing to cancel.
    pub request: Option<RequestKey>,
}

impl Drop for CancelOnDrop<'_> {
    fn drop(&mut self) {
        if let Some(request) = self.request {
            self.registry.cancel(request);
        }
    }
}
