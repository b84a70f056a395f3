//! What the senders and recipients of a workload share.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use anyhow::Result;
use parking_lot::Mutex;
use restante_proto::Name;
use restante_runtime as runtime;

use crate::clock::Clock;
use crate::payload::PayloadGenerator;

/// The clock, payloads and counters of one run.
#[derive(Debug)]
pub struct Common {
    pub clock: Clock,
    pub generator: PayloadGenerator,
    pub progress: Arc<Progress>,
    /// Timing of all senders' publish acks.
    pub acks: Mutex<Gap>,
}

/// Live progress of one workload, for display.
#[derive(Debug, Default)]
pub struct Progress {
    phase: Mutex<String>,
    pub(crate) acks: AtomicU64,
    pub(crate) deliveries: AtomicU64,
}

impl Progress {
    /// The current phase, and the numbers of publish acks and deliveries so far.
    pub fn now(&self) -> (String, u64, u64) {
        (self.phase.lock().clone(), self.acks.load(Relaxed), self.deliveries.load(Relaxed))
    }

    /// Names the current phase.
    pub fn phase(&self, text: String) {
        *self.phase.lock() = text;
    }
}

/// Tracks the longest interval between events.
#[derive(Debug, Clone, Copy, Default)]
pub struct Gap {
    /// Time of the first event in nanoseconds, or 0 if there was none.
    pub first: u64,
    /// Time of the last event.
    pub last: u64,
    /// The longest interval between consecutive events.
    pub longest: u64,
}

impl Gap {
    /// Records an event.
    pub fn hit(&mut self, now: u64) {
        if self.first == 0 {
            self.first = now;
        } else {
            self.longest = self.longest.max(now.saturating_sub(self.last));
        }
        self.last = self.last.max(now);
    }
}

/// Returns a name for each index. The time and the process id keep them apart from those of other runs.
pub fn unique_names(role: &str, indexes: Range<usize>) -> Result<Vec<Name>> {
    let tag = runtime::unix_millis() << 16 | u64::from(std::process::id()) & 0xffff;
    indexes.map(|index| Ok(Name::new(&format!("bench-{tag:x}-{role}-{index}"))?)).collect()
}
