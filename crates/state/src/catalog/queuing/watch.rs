//! What one server has observed of the progress of a consumer's jobs.
//!
//! It serves only to find standstills. It is not replicated, and `apply` never reads it.

use std::collections::BTreeMap;

use restante_proto::Time;

/// The latest progress report about a running job.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Report {
    pub at: Time,
    /// The longest time between two of the job's reports, in milliseconds.
    pub longest_gap_ms: u64,
}

/// Tracks the one lease of a consumer that is most likely to be stuck, and the jobs that report progress.
///
/// The age of a lease says little, because a prefetched job may wait long for its turn. But a consumer works from its oldest
/// lease on, so that one changes whenever a job ends.
#[derive(Debug, Clone, Default)]
pub(crate) struct LeaseWatch {
    /// The tag of the oldest lease whose job is started and has never reported progress, and since when it has been that.
    pub oldest: Option<(u64, Time)>,
    /// The reports by tag.
    pub reports: BTreeMap<u64, Report>,
}

impl LeaseWatch {
    pub fn report(&mut self, tag: u64, now: Time) {
        let report = self.reports.entry(tag).or_insert(Report { at: now, longest_gap_ms: 0 });
        report.longest_gap_ms = report.longest_gap_ms.max(now.0.saturating_sub(report.at.0));
        report.at = now;
    }

    /// Notes which lease is now the oldest.
    pub fn set_oldest(&mut self, tag: Option<u64>, now: Time) {
        if self.oldest.map(|(oldest, _)| oldest) != tag {
            self.oldest = tag.map(|tag| (tag, now));
        }
    }
}

/// Observations differ between servers, so they must not make two equal consumers compare as different.
impl PartialEq for LeaseWatch {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for LeaseWatch {}
