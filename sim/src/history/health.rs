//! When the cluster had to make progress, and when something may have interfered with a client.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::{AddAssign, Range};
use std::time::Duration;

use crate::plan::{Fault, Plan};

/// A fault as it really happened.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StartedFault {
    /// The fault, with `leader` resolved.
    pub fault: Fault,
    /// When it was active. The end is [`Duration::MAX`] until it has ended.
    pub during: Range<Duration>,
}

/// What is required of a majority.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Pace {
    /// It is healthy, so the liveness bound applies.
    Fast,
    /// Its links or disks may be slow or lossy, and it must still make progress.
    Slow,
}

/// The conditions under which each client ran, as the runner has recorded them.
#[derive(Debug, Clone, Default)]
pub struct Health {
    required: BTreeMap<(Pace, String), Vec<Range<Duration>>>,
    disturbed: BTreeMap<String, Vec<Range<Duration>>>,
    /// The end of the run.
    pub end: Duration,
}

impl Health {
    /// The periods in which `client` had to make progress, oldest first. Throughout each, it could reach one and the same
    /// healthy majority. The liveness bound applies to each period separately, even if the next follows at once.
    pub fn required(&self, client: &str, pace: Pace) -> Vec<Range<Duration>> {
        self.required.get(&(pace, client.to_owned())).cloned().unwrap_or_default()
    }

    /// Whether a fault, an election, an admin operation or their aftermath may have broken or delayed a connection of
    /// `client` at some time in `during`.
    pub fn is_disturbed(&self, client: &str, during: Range<Duration>) -> bool {
        self.disturbed.get(client).into_iter().flatten().any(|it| it.start <= during.end && during.start <= it.end)
    }

    /// How much of the time up to `until` required progress, summed over the clients.
    pub fn required_time(&self, plan: &Plan, until: Duration) -> RequiredTime {
        let until = until.min(self.end);
        let bound = plan.liveness_bound();
        let fast = self.required.iter().filter(|((pace, _), _)| *pace == Pace::Fast).flat_map(|(_, periods)| periods);
        let lengths = fast.map(|it| it.end.min(until).saturating_sub(it.start));
        RequiredTime {
            total: until * plan.clients,
            required: lengths.clone().sum(),
            in_long_periods: lengths.filter(|length| *length > bound).sum(),
        }
    }

    /// Records a period in which `client` had to make progress.
    pub(crate) fn require(&mut self, client: &str, pace: Pace, during: Range<Duration>) {
        self.required.entry((pace, client.to_owned())).or_default().push(during);
    }

    /// Records a period in which `client` was disturbed.
    pub(crate) fn disturb(&mut self, client: &str, during: Range<Duration>) {
        let periods = self.disturbed.entry(client.to_owned()).or_default();
        match periods.last_mut() {
            Some(last) if last.contains(&during.start) => last.end = last.end.max(during.end),
            _ => periods.push(during),
        }
    }
}

/// The time of clients, by whether they had to make progress.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RequiredTime {
    /// All of the time.
    pub total: Duration,
    /// The part of `total` in which progress was required.
    pub required: Duration,
    /// The part of `required` in periods that were longer than the liveness bound, so that a stall could exceed it.
    pub in_long_periods: Duration,
}

impl AddAssign for RequiredTime {
    fn add_assign(&mut self, other: Self) {
        self.total += other.total;
        self.required += other.required;
        self.in_long_periods += other.in_long_periods;
    }
}

impl fmt::Display for RequiredTime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [required, long] =
            [self.required, self.in_long_periods].map(|part| part.as_millis() * 100 / self.total.as_millis().max(1));
        write!(f, "{required} % ({long} % in periods longer than the bound)")
    }
}
