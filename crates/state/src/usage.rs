//! Adds up what each namespace stores, and enforces its storage quota.
//!
//! A destination's usage is measured again at the end of each entry that has touched it, so the sum is exact between
//! entries. Within an entry it only grows, by what is added.

use restante_proto::limits::{DESTINATION_COST_BYTES, IDEMPOTENCY_KEY_COST_BYTES};
use restante_proto::{ErrorCode, ExceededQuota, NamespaceId};

use super::StateMachine;
use super::capacity::counted_bytes;
use super::registry::Destination;

impl Destination {
    /// What the destination counts against the storage quota of its namespace, in bytes.
    pub fn stored_bytes(&self) -> u64 {
        let inbox = &self.inbox;
        let messages = inbox.used_slots().saturating_add(inbox.retained.messages);
        counted_bytes(messages, inbox.used_bytes().saturating_add(inbox.retained.bytes))
            .saturating_add(self.details().idempotency_keys.saturating_mul(IDEMPOTENCY_KEY_COST_BYTES))
            .saturating_add(DESTINATION_COST_BYTES)
    }
}

impl StateMachine {
    /// What a namespace counts against its storage quota, in bytes.
    pub(super) fn namespace_bytes(&self, namespace: NamespaceId) -> u64 {
        let delayed = self.access.namespaces.get(&namespace).map_or(0, |namespace| namespace.record.delayed_bytes);
        self.registry.names(namespace).stored_bytes.saturating_add(delayed)
    }

    /// The storage quota of a namespace, if it would be reached after `added` more bytes.
    #[inline]
    pub(super) fn reached_quota(&self, namespace: NamespaceId, added: u64) -> Option<u64> {
        let limit = self.access.namespaces.get(&namespace)?.record.quotas.storage_bytes?;
        (self.namespace_bytes(namespace).saturating_add(added) >= limit).then_some(limit)
    }

    /// Checks that a namespace may get another destination.
    pub(super) fn check_storage(&self, namespace: NamespaceId) -> Result<(), ErrorCode> {
        let reached = self.reached_quota(namespace, 0);
        reached.map_or(Ok(()), |limit| Err(ErrorCode::QuotaExceeded(ExceededQuota::StorageBytes(limit))))
    }

    /// Measures the destinations that the entry has touched.
    pub(super) fn measure_touched(&mut self) {
        while let Some(key) = self.changes.unmeasured.pop() {
            self.registry.measure(key);
        }
    }
}
