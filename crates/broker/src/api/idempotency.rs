//! Tracks the producers that hold idempotency keys.
//!
//! A keyed send is sequence 1 of a producer whose request id is derived from sender and key. Producers are replicated,
//! so a retry on any server gets the original outcome until the producer is closed by its idle timeout.
//!
//! Keys may use half of a sender's producer quota, split evenly among the servers. Beyond that, or beyond
//! [`limits::IDEMPOTENCY_KEYS_MAX`] in total, the least recently used key is evicted, provided that it has been unused
//! for [`limits::IDEMPOTENCY_WINDOW_MIN`].

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use restante_proto::{Name, ProducerId, RequestId, limits};
use restante_runtime::Instant;

/// The idempotency keys recently used through this server.
#[derive(Debug, Default)]
pub(crate) struct IdempotencyKeys {
    senders: BTreeMap<Name, VecDeque<KeyEntry>>,
    /// All keys ordered by last use, with their senders.
    ages: BTreeMap<(Instant, RequestId), Name>,
}

#[derive(Debug)]
struct KeyEntry {
    request_id: RequestId,
    producer: Option<ProducerId>,
    last_used: Instant,
}

/// Whether a key may be used.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Admission {
    /// The key is admitted, and the caller must close the evicted producers.
    Admitted {
        close: Vec<ProducerId>,
        /// Request ids of evicted producers whose open was never confirmed.
        unconfirmed: Vec<RequestId>,
    },
    /// The limit is reached and no key is old enough to evict.
    Full,
}

impl IdempotencyKeys {
    /// Admits a key for `sender`, who may hold `max` keys here. `idle` is the producer idle timeout.
    pub fn admit(
        &mut self,
        sender: &Name,
        request_id: RequestId,
        max: usize,
        idle: Duration,
        now: Instant,
    ) -> Admission {
        // The cluster has already closed these producers.
        while self.age_of_oldest(now) > idle {
            self.take_oldest();
        }
        let age = |entry: &KeyEntry| now.saturating_duration_since(entry.last_used);
        let (mut close, mut unconfirmed) = (Vec::new(), Vec::new());
        let mut none = VecDeque::new();
        let keys = self.senders.get_mut(sender).unwrap_or(&mut none);
        if let Some(known) = keys.iter().position(|entry| entry.request_id == request_id) {
            // Reuse restarts the key's window.
            if let Some(entry) = keys.remove(known) {
                self.ages.remove(&(entry.last_used, request_id));
                self.ages.insert((now, request_id), sender.clone());
                keys.push_back(KeyEntry { last_used: now, ..entry });
            }
            return Admission::Admitted { close, unconfirmed };
        }
        // More than one key is evicted if the sender's share has shrunk. Evict all or none, because a forgotten key's
        // producer would not be closed.
        let over = (keys.len() + 1).saturating_sub(max.max(1));
        if keys.iter().take(over).any(|entry| age(entry) < limits::IDEMPOTENCY_WINDOW_MIN) {
            return Admission::Full;
        }
        for entry in keys.drain(..over) {
            self.ages.remove(&(entry.last_used, entry.request_id));
            match entry.producer {
                Some(producer) => close.push(producer),
                None => unconfirmed.push(entry.request_id),
            }
        }
        if self.ages.len() >= limits::IDEMPOTENCY_KEYS_MAX {
            if self.age_of_oldest(now) < limits::IDEMPOTENCY_WINDOW_MIN {
                return Admission::Full;
            }
            // An unconfirmed producer is left to the idle timeout.
            close.extend(self.take_oldest().and_then(|entry| entry.producer));
        }
        self.ages.insert((now, request_id), sender.clone());
        self.senders.entry(sender.clone()).or_default().push_back(KeyEntry {
            request_id,
            producer: None,
            last_used: now,
        });
        debug_assert_eq!(
            self.ages.len(),
            self.senders.values().map(VecDeque::len).sum::<usize>(),
            "the two indexes disagree"
        );
        Admission::Admitted { close, unconfirmed }
    }

    /// Age of the least recently used key, or zero if there is none.
    fn age_of_oldest(&self, now: Instant) -> Duration {
        self.ages.keys().next().map_or(Duration::ZERO, |(since, _)| now.saturating_duration_since(*since))
    }

    /// Removes the least recently used key.
    fn take_oldest(&mut self) -> Option<KeyEntry> {
        let ((_, request_id), sender) = self.ages.pop_first()?;
        let keys = self.senders.get_mut(&sender)?;
        let index = keys.iter().position(|entry| entry.request_id == request_id)?;
        let entry = keys.remove(index);
        if keys.is_empty() {
            self.senders.remove(&sender);
        }
        entry
    }

    /// Records the producer that was opened for a key.
    pub fn opened(&mut self, sender: &Name, request_id: RequestId, producer: ProducerId) {
        let entry =
            self.senders.get_mut(sender).and_then(|keys| keys.iter_mut().find(|entry| entry.request_id == request_id));
        if let Some(entry) = entry {
            entry.producer = Some(producer);
        }
    }

    /// Forgets a key whose producer could not be opened.
    pub fn failed(&mut self, sender: &Name, request_id: RequestId) {
        let Some(keys) = self.senders.get_mut(sender) else { return };
        let ages = &mut self.ages;
        keys.retain(|entry| {
            let keep = entry.request_id != request_id || entry.producer.is_some();
            if !keep {
                ages.remove(&(entry.last_used, entry.request_id));
            }
            keep
        });
        if keys.is_empty() {
            self.senders.remove(sender);
        }
    }
}

#[cfg(test)]
mod tests {
    use restante_proto::Id;

    use super::*;

    #[test]
    fn oldest_key_of_a_sender_is_evicted_after_the_minimum_window() {
        let begin = restante_runtime::now();
        let (alice, hour) = (Name::new("alice").unwrap(), Duration::from_secs(3600));
        let mut keys = IdempotencyKeys::default();
        let admit = |keys: &mut IdempotencyKeys, request_id, seconds| {
            keys.admit(&alice, request_id, 2, hour, begin + Duration::from_secs(seconds))
        };
        let admitted = |close: &[u64]| Admission::Admitted {
            close: close.iter().map(|id| Id(*id)).collect(),
            unconfirmed: Vec::new(),
        };
        assert_eq!(admit(&mut keys, 1, 0), admitted(&[]));
        keys.opened(&alice, 1, Id(11));
        assert_eq!(admit(&mut keys, 1, 1), admitted(&[]), "the same key again");
        assert_eq!(admit(&mut keys, 2, 2), admitted(&[]));
        keys.opened(&alice, 2, Id(12));
        assert_eq!(admit(&mut keys, 3, 3), Admission::Full);
        assert_eq!(admit(&mut keys, 3, 301), admitted(&[11]));
        keys.failed(&alice, 3);
        assert_eq!(admit(&mut keys, 4, 302), admitted(&[]));
        assert_eq!(admit(&mut keys, 5, 303), admitted(&[12]));
        assert_eq!(admit(&mut keys, 4, 600), admitted(&[]), "reuse restarts the window");
        assert_eq!(admit(&mut keys, 6, 605), Admission::Admitted { close: Vec::new(), unconfirmed: vec![5] });
        assert_eq!(admit(&mut keys, 7, 10_000), admitted(&[]), "all keys have timed out");
        assert_eq!(keys.ages.len(), 1);
    }

    #[test]
    fn global_limit_evicts_the_oldest_key() {
        let (begin, hour) = (restante_runtime::now(), Duration::from_secs(3600));
        let names: Vec<Name> = (0..256).map(|n| Name::new(&format!("s{n}")).unwrap()).collect();
        let mut keys = IdempotencyKeys::default();
        let max = limits::IDEMPOTENCY_KEYS_MAX;
        let admitted = |close| Admission::Admitted { close, unconfirmed: Vec::new() };
        for n in 0..max {
            let (sender, request_id, at) = (&names[n % names.len()], n as RequestId, Duration::from_millis(n as u64));
            assert_eq!(keys.admit(sender, request_id, max, hour, begin + at), admitted(Vec::new()));
            keys.opened(sender, request_id, Id(n as u64));
        }
        let alice = Name::new("alice").unwrap();
        let mut admit = |seconds| keys.admit(&alice, RequestId::MAX, max, hour, begin + Duration::from_secs(seconds));
        assert_eq!(admit(100), Admission::Full);
        assert_eq!(admit(300), admitted(vec![Id(0)]));
        assert_eq!(admit(301), admitted(Vec::new()), "the same key again");
        assert_eq!((keys.ages.len(), keys.senders.len()), (max, names.len() + 1));
    }
}
