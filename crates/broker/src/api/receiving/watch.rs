//! Waiting for a change to an inbox, a queue, a retained topic or a producer's delivery receipts.

use restante_proto::Id;
use restante_runtime as runtime;
use restante_runtime::Instant;
use tokio::sync::futures::OwnedNotified;

use crate::api::session::RequestSession;

/// Unregisters a watcher on drop.
pub(crate) struct Watch<'a> {
    pub session: &'a RequestSession,
    pub id: Id,
}

impl Drop for Watch<'_> {
    fn drop(&mut self) {
        self.session.node.registry.lock().watchers.unwatch(self.id);
    }
}

/// The first change after [`RequestSession::next_change`].
pub(crate) struct NextChange<'a> {
    watch: Watch<'a>,
    changed: OwnedNotified,
}

impl NextChange<'_> {
    /// Waits for the change, unless the long poll with this deadline [must be answered](RequestSession::must_answer) first.
    pub async fn wait(self, deadline: Instant) {
        if !self.watch.session.must_answer(deadline) {
            let _ = runtime::timeout(deadline.saturating_duration_since(runtime::now()), self.changed).await;
        }
    }
}

impl RequestSession {
    /// Starts to watch `id`. Entries are applied and their watchers woken under the state's lock, so no wakeup is lost
    /// if the caller still holds the lock under which it found nothing to return.
    pub(crate) fn next_change(&self, id: Id) -> NextChange<'_> {
        let changed = self.node.registry.lock().watchers.watch(id).notified_owned();
        NextChange { watch: Watch { session: self, id }, changed }
    }
}
