//! The inboxes and queues that have recently missed messages.

use std::collections::VecDeque;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use prometheus_client::metrics::counter::Counter;
use restante_proto::{Name, NamespaceId};
use restante_runtime as runtime;
use restante_runtime::Instant;

/// How long a target is shown, before its next skip is logged.
const REPORTED_FOR: Duration = Duration::from_secs(60);
/// Maximum number of targets that are shown at a time, in one namespace and in all.
const REPORTED_PER_NAMESPACE_MAX: usize = 16;
const REPORTED_MAX: usize = 256;

/// An inbox or a queue that has missed messages.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SkippedTarget {
    pub namespace: NamespaceId,
    pub name: Name,
    pub is_queue: bool,
    /// Whether no owner of its routes has the permission. Otherwise it is full or has used its share.
    pub is_suspended: bool,
}

/// Counts skipped messages, and remembers some of their targets for the status.
#[derive(Debug, Default)]
pub struct RecentSkips {
    /// Number of messages.
    pub(crate) messages: Counter,
    reported: Mutex<VecDeque<(Instant, SkippedTarget)>>,
}

impl RecentSkips {
    /// Counts skipped messages. Returns whether `target` is newly shown, which limits the rate of log lines.
    pub(crate) fn record(&self, target: SkippedTarget, messages: u64) -> bool {
        self.messages.inc_by(messages);
        let mut reported = self.current();
        let neighbours = || reported.iter().map(|(_, other)| other).filter(|other| other.namespace == target.namespace);
        let is_new = reported.len() < REPORTED_MAX
            && neighbours().all(|other| *other != target)
            && neighbours().count() < REPORTED_PER_NAMESPACE_MAX;
        if is_new {
            reported.push_back((runtime::now(), target));
        }
        is_new
    }

    /// The targets in `namespace` that have missed messages recently.
    pub(crate) fn recent(&self, namespace: NamespaceId) -> Vec<SkippedTarget> {
        self.current().iter().map(|(_, target)| target).filter(|it| it.namespace == namespace).cloned().collect()
    }

    fn current(&self) -> MutexGuard<'_, VecDeque<(Instant, SkippedTarget)>> {
        let mut reported = self.reported.lock();
        while reported.pop_front_if(|(at, _)| *at + REPORTED_FOR <= runtime::now()).is_some() {}
        reported
    }
}
