//! Replaces `base2histogram`, a dependency of openraft, with types that record nothing.
//!
//! openraft always records histograms, but only its `runtime-stats` feature can read them, and Restante does not enable that.
//! The first real histogram of a process allocates 26 MiB of tables: see `findings/base2histogram-builds-all-scales.sh`.
//! Delete this crate when openraft makes the dependency optional or the tables become small.

use std::fmt;
use std::marker::PhantomData;

/// A histogram that is always empty.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Histogram<T = ()>(PhantomData<T>);

impl<T> Histogram<T> {
    /// Returns an empty histogram.
    pub fn new() -> Self {
        Self(PhantomData)
    }

    /// Discards a sample.
    pub fn record(&mut self, _value: u64) {}

    /// Discards several equal samples.
    pub fn record_n(&mut self, _value: u64, _count: u64) {}

    /// Returns zeros.
    pub fn percentile_stats(&self) -> PercentileStats {
        PercentileStats::default()
    }
}

/// The summary of an empty histogram.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[allow(missing_docs, reason = "every field is zero")]
pub struct PercentileStats {
    pub samples: u64,
    pub p50: u64,
    pub p90: u64,
    pub p99: u64,
    pub p99_9: u64,
}

impl fmt::Display for PercentileStats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("not recorded")
    }
}

/// A chart that is always empty.
#[derive(Debug, Clone, Default)]
pub struct AsciiChart;

impl AsciiChart {
    /// Returns an empty chart.
    pub fn new() -> Self {
        Self
    }

    /// Discards a series.
    pub fn add(self, _name: &str, _histogram: Histogram) -> Self {
        self
    }
}
