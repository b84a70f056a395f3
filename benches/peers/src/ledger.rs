//! Generates payloads and records their delivery.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::{Duration, Instant};

use bytes::Bytes;
use hdrhistogram::Histogram;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::Notify;

/// A payload starts with the message's id and its send time.
pub const PAYLOAD_BYTES_MIN: usize = 16;

/// A histogram of latencies.
#[derive(Clone)]
pub struct Latency(Histogram<u64>);

impl Default for Latency {
    fn default() -> Self {
        Self(Histogram::new_with_bounds(1, 120_000_000, 3).expect("valid bounds"))
    }
}

impl Latency {
    pub fn record(&mut self, latency: Duration) {
        self.0.saturating_record(latency.as_micros() as u64);
    }

    pub fn merge(&mut self, other: &Self) {
        self.0.add(&other.0).expect("equal bounds");
    }

    pub fn json(&self) -> Value {
        let ms = |quantile| (!self.0.is_empty()).then(|| self.0.value_at_quantile(quantile) as f64 / 1000.0);
        json!({ "count": self.0.len(), "p50_ms": ms(0.5), "p99_ms": ms(0.99), "p999_ms": ms(0.999), "max_ms": ms(1.0) })
    }
}

/// The clock of a workload, and which of its messages were delivered. Times are relative to its creation.
pub struct Ledger {
    epoch: Instant,
    payload_bytes: usize,
    /// Indexed by message id.
    is_delivered: Vec<AtomicBool>,
    delivered: AtomicU64,
    duplicates: AtomicU64,
    first_delivery_ns: AtomicU64,
    last_delivery_ns: AtomicU64,
    on_delivery: Notify,
}

impl Ledger {
    /// Creates a ledger for the ids `0..messages`.
    pub fn new(messages: u64, payload_bytes: usize) -> Arc<Self> {
        Arc::new(Self {
            epoch: Instant::now(),
            payload_bytes,
            is_delivered: (0..messages).map(|_| AtomicBool::new(false)).collect(),
            delivered: AtomicU64::new(0),
            duplicates: AtomicU64::new(0),
            first_delivery_ns: AtomicU64::new(u64::MAX),
            last_delivery_ns: AtomicU64::new(0),
            on_delivery: Notify::new(),
        })
    }

    pub fn now(&self) -> Duration {
        self.epoch.elapsed()
    }

    pub fn payload(&self, id: u64, sent_at: Duration) -> Bytes {
        let mut buffer = vec![0; self.payload_bytes];
        fill(&mut buffer, id, sent_at);
        buffer.into()
    }

    /// Returns the payloads of `ids` as slices of one buffer.
    pub fn payloads(&self, ids: Range<u64>, sent_at: Duration) -> Vec<Bytes> {
        let mut buffer = vec![0; (ids.end - ids.start) as usize * self.payload_bytes];
        for (payload, id) in buffer.chunks_mut(self.payload_bytes).zip(ids) {
            fill(payload, id, sent_at);
        }
        let buffer = Bytes::from(buffer);
        buffer.chunks(self.payload_bytes).map(|payload| buffer.slice_ref(payload)).collect()
    }

    pub fn is_delivered(&self, id: u64) -> bool {
        self.is_delivered[id as usize].load(Relaxed)
    }

    /// The number of distinct messages delivered.
    pub fn delivered(&self) -> u64 {
        self.delivered.load(Relaxed)
    }

    pub fn duplicates(&self) -> u64 {
        self.duplicates.load(Relaxed)
    }

    pub fn first_delivery(&self) -> Option<Duration> {
        Some(self.first_delivery_ns.load(Relaxed)).filter(|&ns| ns != u64::MAX).map(Duration::from_nanos)
    }

    pub fn last_delivery(&self) -> Duration {
        Duration::from_nanos(self.last_delivery_ns.load(Relaxed))
    }

    /// Waits until message `id` is delivered. Only one task may wait at a time.
    pub async fn wait_for_message(&self, id: u64) {
        while !self.is_delivered(id) {
            self.on_delivery.notified().await;
        }
    }

    /// Waits until `count` messages are delivered, or until none has been for `idle_timeout`.
    pub async fn wait_for_count(&self, count: u64, idle_timeout: Duration) {
        let start = self.now();
        while self.delivered() < count && self.now() < start.max(self.last_delivery()) + idle_timeout {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }
}

/// Writes the id, the send time and incompressible filler (xorshift).
fn fill(payload: &mut [u8], id: u64, sent_at: Duration) {
    payload[..8].copy_from_slice(&id.to_le_bytes());
    payload[8..16].copy_from_slice(&(sent_at.as_nanos() as u64).to_le_bytes());
    let mut state = id.wrapping_mul(0x9E37_79B9_7F4A_7C15) | 1;
    for word in payload[16..].as_chunks_mut::<8>().0 {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        *word = state.to_le_bytes();
    }
}

/// Receives the messages of one consumer.
pub struct Sink {
    ledger: Arc<Ledger>,
    latency: Mutex<Latency>,
}

impl Sink {
    pub fn new(ledger: &Arc<Ledger>) -> Arc<Self> {
        Arc::new(Self { ledger: Arc::clone(ledger), latency: Mutex::default() })
    }

    pub fn receive(&self, payload: &[u8]) {
        self.receive_all([payload]);
    }

    /// Records messages that arrived together. A payload of the wrong size or with an unknown id is ignored, so its
    /// message counts as lost.
    pub fn receive_all<'a>(&self, payloads: impl IntoIterator<Item = &'a [u8]>) {
        let ledger = &*self.ledger;
        let now = ledger.now();
        let mut latency = self.latency.lock();
        let mut new = 0;
        for payload in payloads.into_iter().filter(|payload| payload.len() == ledger.payload_bytes) {
            let words = payload.as_chunks::<8>().0;
            let Some(is_delivered) = ledger.is_delivered.get(u64::from_le_bytes(words[0]) as usize) else { continue };
            if is_delivered.swap(true, Relaxed) {
                ledger.duplicates.fetch_add(1, Relaxed);
            } else {
                latency.record(now.saturating_sub(Duration::from_nanos(u64::from_le_bytes(words[1]))));
                new += 1;
            }
        }
        if new > 0 {
            ledger.first_delivery_ns.fetch_min(now.as_nanos() as u64, Relaxed);
            ledger.last_delivery_ns.fetch_max(now.as_nanos() as u64, Relaxed);
            ledger.delivered.fetch_add(new, Relaxed);
            ledger.on_delivery.notify_one();
        }
    }

    /// The times from send to delivery of all `sinks` together.
    pub fn latency(sinks: &[Arc<Self>]) -> Latency {
        let mut all = Latency::default();
        sinks.iter().for_each(|sink| all.merge(&sink.latency.lock()));
        all
    }
}
