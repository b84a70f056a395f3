//! Counts the messages that end without having entered a log. Each counts as received too, so that the counters add up.

use restante_proto::NamespaceId;

use super::work::Logs;
use crate::index::reason::ReleaseReason;

impl Logs<'_> {
    /// Counts a unique job that was merged into another one of the queue at `key`.
    pub(crate) fn count_merged(&mut self, key: u32) {
        if self.catalog.rules().counts_all_endings() {
            self.count_received(key, 1);
            self.count_ended(key, ReleaseReason::Merged, 1);
        }
    }

    /// Counts publishes or dead letters that have no target.
    pub(crate) fn count_unroutable(&mut self, namespace: NamespaceId, messages: u64) {
        if self.catalog.rules().counts_all_endings() {
            let totals = &mut self.index.counts.counters;
            totals.received = totals.received.wrapping_add(messages);
            totals.unroutable = totals.unroutable.wrapping_add(messages);
            self.catalog.count_unroutable(namespace, messages);
        }
    }

    /// Counts a dead letter that is discarded, because its queue was deleted before it could be passed on.
    pub(super) fn count_deleted_letter(&mut self) {
        if self.catalog.rules().counts_all_endings() {
            let totals = &mut self.index.counts.counters;
            totals.received = totals.received.wrapping_add(1);
            ReleaseReason::Deregistered.add_to(totals, 1);
        }
    }
}
