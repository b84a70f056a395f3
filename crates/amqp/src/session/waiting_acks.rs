//! The settlements that wait behind blocked publishes.
//!
//! Only those acks may be able to free the space that the publishes need, as when a worker republishes to its own queue. So they are
//! **announced** to the cluster, which then lets the publishes before them exceed the quota. Where that does not help, they are reported.

use std::time::Duration;

use restante_proto::queue::Tags;
use restante_proto::routing::RoutingChange;
use restante_proto::{ConsumerId, Sequence};
use restante_runtime::Instant;

/// The delay before a failed announcement is repeated. All fail while the cluster's feature level is too low.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Settlements are reported each time that they have waited this long without any publish getting an outcome.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// The next announcement may be made.
    #[default]
    Idle,
    /// An announcement waits for [`WaitingAcks::take_announcement`].
    Due,
    AwaitsAnswer,
    /// An announcement has failed, and is repeated at this time.
    Failed(Instant),
}

/// Announces and reports the waiting settlements of one connection. It exists only while there are any.
#[derive(Debug, Default)]
pub(super) struct WaitingAcks {
    phase: Phase,
    /// The announcement that has not succeeded yet.
    announcement: Option<RoutingChange>,
    /// The last publish that an announcement has named.
    up_to: u64,
    /// When to report, and the number of outcomes when that was set.
    report: Option<(Instant, u64)>,
    is_report_due: bool,
}

impl WaitingAcks {
    /// Lets time pass. `outcomes` is the number of publishes that have had one, or `None` while the connection is not blocked.
    pub fn advance(&mut self, now: Instant, outcomes: Option<u64>) {
        if matches!(self.phase, Phase::Failed(at) if at <= now) {
            self.phase = Phase::Idle;
        }
        self.report.take_if(|(_, before)| Some(*before) != outcomes);
        self.is_report_due |= self.report.take_if(|(at, _)| *at <= now).is_some();
        self.report = self.report.or(outcomes.map(|outcomes| (now + REPORT_INTERVAL, outcomes)));
    }

    /// Prepares an announcement for the publishes `up_to` a sequence, unless one is in flight or there is nothing new.
    /// `take_acks` returns the acks that are in no announcement yet.
    pub fn announce(&mut self, up_to: u64, take_acks: impl FnOnce() -> Vec<(ConsumerId, Tags)>) {
        if self.phase != Phase::Idle {
            return;
        }
        if self.announcement.is_none() {
            let acks = take_acks();
            if acks.is_empty() && up_to <= self.up_to {
                return;
            }
            self.up_to = self.up_to.max(up_to);
            self.announcement = Some(RoutingChange::AnnounceAcks { up_to: Sequence(up_to), acks });
        }
        self.phase = Phase::Due;
    }

    pub fn take_announcement(&mut self) -> Option<RoutingChange> {
        if self.phase != Phase::Due {
            return None;
        }
        self.phase = Phase::AwaitsAnswer;
        self.announcement.clone()
    }

    pub fn awaits_answer(&self) -> bool {
        self.phase == Phase::AwaitsAnswer
    }

    pub fn on_success(&mut self) {
        self.phase = Phase::Idle;
        self.announcement = None;
    }

    pub fn on_failure(&mut self, now: Instant) {
        self.phase = Phase::Failed(now + RETRY_DELAY);
    }

    pub fn take_report(&mut self) -> bool {
        std::mem::take(&mut self.is_report_due)
    }

    /// When [`Self::advance`] must be called at the latest.
    pub fn deadline(&self) -> Option<Instant> {
        let retry_at = if let Phase::Failed(at) = self.phase { Some(at) } else { None };
        retry_at.into_iter().chain(self.report.map(|(at, _)| at)).min()
    }
}
