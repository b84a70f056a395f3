//! The quotas of a namespace that each server enforces on its own: connections and the rate of messages.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use restante_proto::NamespaceId;
use restante_runtime::Instant;

/// What each namespace uses on this server.
#[derive(Debug, Default)]
pub(crate) struct NamespaceUsage {
    /// Open connections. A namespace without any has no entry.
    connections: Mutex<BTreeMap<NamespaceId, u64>>,
    /// For each namespace with a rate quota, its balance of messages.
    buckets: Mutex<BTreeMap<NamespaceId, Bucket>>,
}

/// Counts one connection against the quota of its namespace until it is dropped.
#[derive(Debug)]
pub struct NamespacePermit {
    usage: Arc<NamespaceUsage>,
    namespace: NamespaceId,
}

impl Drop for NamespacePermit {
    fn drop(&mut self) {
        let mut connections = self.usage.connections.lock();
        let others = connections.remove(&self.namespace).unwrap_or(0).saturating_sub(1);
        connections.extend((others > 0).then_some((self.namespace, others)));
    }
}

/// A token bucket that holds one second's worth of messages. A run is admitted whole as soon as one message would be,
/// and leaves a debt, so that a run larger than the bucket does not wait forever.
#[derive(Debug)]
struct Bucket {
    balance: f64,
    updated: Instant,
}

impl NamespaceUsage {
    /// Counts a connection, unless the namespace already has `limit` of them.
    pub fn try_connect(self: &Arc<Self>, namespace: NamespaceId, limit: Option<u64>) -> Option<NamespacePermit> {
        let mut connections = self.connections.lock();
        let open = connections.get(&namespace).copied().unwrap_or(0);
        limit.is_none_or(|limit| open < limit).then(|| {
            connections.insert(namespace, open + 1);
            NamespacePermit { usage: self.clone(), namespace }
        })
    }

    /// Takes `messages` from the bucket of a namespace whose quota is `rate` messages per second.
    ///
    /// # Errors
    /// How long to wait until the bucket is no longer empty. Nothing was taken.
    pub fn try_send(&self, namespace: NamespaceId, rate: u64, messages: u64, now: Instant) -> Result<(), Duration> {
        let (mut buckets, rate) = (self.buckets.lock(), rate.max(1) as f64);
        if !buckets.contains_key(&namespace) {
            // A namespace can be deleted or lose its quota. After this long, any debt has been paid.
            let idle_max = Duration::from_secs(2 * restante_proto::limits::RUN_MESSAGES_MAX as u64);
            buckets.retain(|_, bucket| now.saturating_duration_since(bucket.updated) < idle_max);
        }
        let bucket = buckets.entry(namespace).or_insert(Bucket { balance: rate, updated: now });
        let earned = now.saturating_duration_since(bucket.updated).as_secs_f64() * rate;
        (bucket.balance, bucket.updated) = ((bucket.balance + earned).min(rate), now.max(bucket.updated));
        if bucket.balance < 1.0 {
            return Err(Duration::from_millis(((1.0 - bucket.balance) / rate * 1000.0).ceil().max(1.0) as u64));
        }
        bucket.balance -= messages as f64;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: NamespaceId = NamespaceId(1);
    const B: NamespaceId = NamespaceId(2);

    #[test]
    fn connections_are_counted_per_namespace_until_dropped() {
        let usage = Arc::new(NamespaceUsage::default());
        let first = usage.try_connect(A, None);
        assert!(first.is_some() && usage.try_connect(A, Some(1)).is_none());
        assert!(usage.try_connect(B, Some(1)).is_some());
        drop(first);
        assert!(usage.try_connect(A, Some(1)).is_some());
        assert!(usage.connections.lock().is_empty());
    }

    #[test]
    fn bucket_holds_one_second_and_a_large_run_leaves_a_debt() {
        let (usage, start) = (NamespaceUsage::default(), restante_runtime::now());
        let send = |namespace, messages, ms| usage.try_send(namespace, 4, messages, start + Duration::from_millis(ms));
        assert_eq!((0..9).filter(|_| send(A, 1, 0).is_ok()).count(), 4);
        assert_eq!(send(A, 1, 0), Err(Duration::from_millis(250)));
        assert_eq!(send(B, 1, 0), Ok(()));
        assert_eq!(send(A, 9, 250), Ok(()));
        assert_eq!(send(A, 1, 250), Err(Duration::from_millis(2250)));
        assert_eq!((0..9).filter(|_| send(A, 1, 60_000).is_ok()).count(), 4);
    }
}
