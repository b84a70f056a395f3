//! Long polls for presence changes.

use std::time::Duration;

use restante_proto::limits::PRESENCE_WAIT_MAX;
use restante_proto::request::query::PresenceChanges;
use restante_runtime as runtime;

use crate::api::session::RequestSession;

/// With many sessions, changes are collected for this long before watchers are answered.
const BATCHING_DELAY: Duration = Duration::from_millis(100);

impl RequestSession {
    /// Waits up to `wait` for changes after the cursor `since`. Returns no events on timeout or if the server is
    /// unavailable, and asks for a resync if the cursor is too old or from another cluster. It reports only the
    /// clients that the caller may monitor.
    pub(in crate::api) async fn presence(&self, since: Option<u64>, wait: Duration) -> PresenceChanges {
        // A cursor is a log index plus the id base. Another cluster's cursor therefore lies far outside this log.
        let base = self.node.replica.me.cluster.id_base().0;
        let mut changes = self.presence_after_index(since.map(|cursor| cursor.wrapping_sub(base)), wait).await;
        changes.up_to = changes.up_to.wrapping_add(base);
        changes.events.iter_mut().flatten().for_each(|event| event.index += base);
        changes
    }

    /// A resync index is taken after a read barrier, so that the watcher does not see old changes again.
    async fn presence_after_index(&self, mut since: Option<u64>, wait: Duration) -> PresenceChanges {
        let node = &self.node;
        let deadline = runtime::now() + wait.min(PRESENCE_WAIT_MAX);
        let last_index = || node.registry.lock().journal.last_index();
        if let Some(since) = since.filter(|since| *since > last_index()) {
            // Only a barrier tells whether this server is behind or the cursor is from another cluster.
            if self.catch_up().await.is_err() {
                return PresenceChanges { up_to: since, events: Some(Vec::new()) };
            }
            if since > last_index() {
                return PresenceChanges { up_to: last_index(), events: None };
            }
        }
        loop {
            // Register for the notification before checking, so that no wakeup is lost.
            let changed = node.registry.presence.notified();
            let mut changed = std::pin::pin!(changed);
            changed.as_mut().enable();
            let remaining = deadline.saturating_duration_since(runtime::now());
            let Ok(grants) = self.grants() else {
                return PresenceChanges { up_to: since.unwrap_or(0), events: Some(Vec::new()) };
            };
            let needs_resync = {
                let registry = node.registry.lock();
                let is_available = registry.unavailable.is_none();
                let known = registry.journal.since(&grants, since);
                match known {
                    Some(changed @ PresenceChanges { events: Some(_), .. }) => return changed,
                    None if remaining.is_zero() || !is_available => {
                        let up_to = registry.journal.last_index().max(since.unwrap_or(0));
                        return PresenceChanges { up_to, events: Some(Vec::new()) };
                    }
                    // An unavailable server cannot resync the watcher. Return at once; its next poll is redirected.
                    Some(_) if !is_available => {
                        return PresenceChanges { up_to: since.unwrap_or(0), events: Some(Vec::new()) };
                    }
                    None => {
                        // Skip the changes that the caller may not see, so that they are not examined again.
                        since = since.max(Some(registry.journal.last_index()));
                        false
                    }
                    Some(_) => true,
                }
            };
            if needs_resync {
                // The poll may have outlasted this session's deadline, so the barrier gets its own.
                return match self.with_new_deadline().catch_up().await {
                    Ok(()) => PresenceChanges { up_to: last_index(), events: None },
                    _ => PresenceChanges { up_to: since.unwrap_or(0), events: Some(Vec::new()) },
                };
            }
            if runtime::timeout(remaining, changed).await.is_ok()
                && node.registry.sessions() >= node.replica.settings.batch_limits.presence_batching_sessions
            {
                runtime::sleep(BATCHING_DELAY).await;
            }
        }
    }
}
