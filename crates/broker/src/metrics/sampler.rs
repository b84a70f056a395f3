//! Samples messages sent through this server for live monitoring. Callers skip sampling while there are no readers.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;

use restante_proto::{NamespaceId, ProducerId};
use restante_state::Principal;

/// The number of samples retained, which is more than a display can show per second.
const CAPACITY: usize = 64;

/// A send that arrived at this server. It may still be rejected.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Sample {
    /// The namespace of the sender and the destination.
    pub namespace: NamespaceId,
    /// The sending producer, and who claims to own it.
    pub from: (Principal, ProducerId),
    /// The destination.
    pub to: String,
    /// Approximate size in bytes.
    pub bytes: usize,
}

/// A ring buffer of recent sends.
#[derive(Debug, Default)]
pub struct Sampler {
    watchers: AtomicUsize,
    samples: Mutex<(u64, VecDeque<Sample>)>,
}

/// Reads from a [`Sampler`]. Sampling is active while a reader exists.
#[derive(Debug)]
pub struct SampleReader {
    metrics: std::sync::Arc<super::Metrics>,
    seen: u64,
}

impl Sampler {
    /// Returns whether any reader exists.
    pub fn is_watched(&self) -> bool {
        self.watchers.load(Ordering::Relaxed) > 0
    }

    /// Records a send.
    pub fn record(&self, namespace: NamespaceId, from: (Principal, ProducerId), to: &str, bytes: usize) {
        let mut samples = self.samples.lock();
        samples.0 += 1;
        samples.1.push_back(Sample { namespace, from, to: to.to_owned(), bytes });
        if samples.1.len() > CAPACITY {
            samples.1.pop_front();
        }
    }
}

impl SampleReader {
    /// Starts reading the samples of the server that owns `metrics`.
    pub fn new(metrics: std::sync::Arc<super::Metrics>) -> Self {
        metrics.sampler.watchers.fetch_add(1, Ordering::Relaxed);
        let seen = metrics.sampler.samples.lock().0;
        Self { metrics, seen }
    }

    /// Returns the retained samples recorded since the last call.
    pub fn read_new(&mut self) -> Vec<Sample> {
        let samples = self.metrics.sampler.samples.lock();
        let new = usize::try_from(samples.0 - self.seen).unwrap_or(usize::MAX).min(samples.1.len());
        self.seen = samples.0;
        samples.1.iter().skip(samples.1.len() - new).cloned().collect()
    }
}

impl Drop for SampleReader {
    fn drop(&mut self) {
        self.metrics.sampler.watchers.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::super::Metrics;
    use super::*;
    use restante_proto::Id;

    #[test]
    fn reader_sees_only_new_samples() {
        let metrics = Arc::new(Metrics::default());
        assert!(!metrics.sampler.is_watched());
        let record = |n: usize| metrics.sampler.record(NamespaceId::DEFAULT, (Principal(0), Id(1)), "bob", n);
        record(1);
        let mut reader = SampleReader::new(metrics.clone());
        assert!(metrics.sampler.is_watched());
        assert_eq!(reader.read_new(), []);
        record(2);
        record(3);
        assert_eq!(reader.read_new().iter().map(|sample| sample.bytes).collect::<Vec<_>>(), [2, 3]);
        (0..CAPACITY + 9).for_each(record);
        assert_eq!(reader.read_new().len(), CAPACITY);
        drop(reader);
        assert!(!metrics.sampler.is_watched());
    }
}
