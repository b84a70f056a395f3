//! Observes `apply` for monitoring: what happened in the current [interval](restante_proto::monitoring::history), and a few
//! figures that would otherwise need a scan or a read of the checkpoint.
//!
//! Nothing here is stored, is part of the digest or influences an outcome.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::Range;

use restante_proto::monitoring::history::{Counts, Interval, SAMPLES_MAX, Sample, Samples, interval_of};
use restante_proto::{Id, NamespaceId, Time};

use super::meter::Observed;
use crate::catalog::destination::{Destination, Role};
use crate::index::reason::ReleaseReason;

/// Identifies the samples of a [`Subject`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SampleKey {
    /// All namespaces.
    Cluster,
    /// One namespace.
    Namespace(NamespaceId),
    /// A queue.
    Queue(Id),
    /// A retained topic's log, or a topic that has none.
    Topic(Id),
    /// A registration.
    Client(Id),
}

/// The interval of the last applied entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OpenInterval {
    /// Its number.
    pub number: u64,
    /// Whether all of its entries so far were counted. The earlier ones are missing if the state was loaded during it.
    pub is_whole: bool,
}

/// The intervals that ended before an entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClosedIntervals {
    /// Their numbers. Only the first had entries.
    pub numbers: Range<u64>,
    /// The samples of the first, if it is [whole](OpenInterval::is_whole).
    pub first: Option<Interval>,
}

#[derive(Debug)]
struct Touched {
    id: Id,
    role: Role,
    sample: Sample,
}

/// The samples of the open interval.
#[derive(Debug, Default)]
pub(crate) struct Activity {
    /// `None` before the first stamp.
    pub open: Option<OpenInterval>,
    touched: Vec<Touched>,
    /// The namespaces that hold messages or were active in this interval.
    pub(in crate::catalog) namespaces: BTreeMap<NamespaceId, Sample>,
    /// Set until the entry after the one that closed them.
    pub closed: Option<ClosedIntervals>,
}

/// Something that happened to a number of messages.
#[derive(Clone, Copy)]
pub(crate) enum Event {
    Sent,
    Received,
    /// They were published to a topic that does not retain them.
    Passed,
    Ended(ReleaseReason),
}

impl Event {
    #[inline]
    pub(super) fn add_to(self, sample: &mut Sample, messages: u64) {
        let Sample { counts, backlog, .. } = sample;
        *backlog = match self {
            Self::Sent | Self::Passed => *backlog,
            Self::Received => backlog.saturating_add(messages),
            Self::Ended(_) => backlog.saturating_sub(messages),
        };
        let count = match self {
            Self::Sent => &mut counts.sent,
            Self::Received | Self::Passed => &mut counts.received,
            Self::Ended(ReleaseReason::Acked) => &mut counts.acked,
            Self::Ended(ReleaseReason::DeadLettered) => &mut counts.dead_lettered,
            Self::Ended(ReleaseReason::Expired) => &mut counts.expired,
            Self::Ended(ReleaseReason::Dropped | ReleaseReason::Skipped) => &mut counts.dropped,
            Self::Ended(_) => return,
        };
        *count = count.saturating_add(u32::try_from(messages).unwrap_or(u32::MAX));
    }
}

/// The sample of a subject to which nothing has happened.
pub(super) fn unchanged(backlog: u64) -> Sample {
    Sample { counts: Counts::default(), backlog_before: backlog, backlog }
}

pub(in crate::catalog) fn sum<'a>(samples: impl Iterator<Item = &'a Sample>) -> Sample {
    samples.fold(Sample::default(), |Sample { counts: a, backlog_before, backlog }, sample| {
        let b = sample.counts;
        let counts = Counts {
            sent: a.sent.saturating_add(b.sent),
            received: a.received.saturating_add(b.received),
            acked: a.acked.saturating_add(b.acked),
            dead_lettered: a.dead_lettered.saturating_add(b.dead_lettered),
            expired: a.expired.saturating_add(b.expired),
            dropped: a.dropped.saturating_add(b.dropped),
        };
        let backlog_before = backlog_before.saturating_add(sample.backlog_before);
        Sample { counts, backlog_before, backlog: backlog.saturating_add(sample.backlog) }
    })
}

/// Keeps the samples with the most traffic and backlog. The choice is the same on every server.
fn busiest(samples: impl Iterator<Item = (u64, Sample)>) -> Samples {
    let mut by_id = Vec::new();
    let mut is_truncated = false;
    let mut truncate = |by_id: &mut Vec<(u64, Sample)>| {
        if by_id.len() > SAMPLES_MAX {
            by_id.select_nth_unstable_by_key(SAMPLES_MAX, |(id, sample)| {
                (Reverse(sample.counts.total().saturating_add(sample.backlog)), *id)
            });
            by_id.truncate(SAMPLES_MAX);
            is_truncated = true;
        }
    };
    for sample in samples.filter(|(_, sample)| *sample != unchanged(sample.backlog)) {
        by_id.push(sample);
        if by_id.len() == 8 * SAMPLES_MAX {
            truncate(&mut by_id);
        }
    }
    truncate(&mut by_id);
    by_id.sort_unstable_by_key(|(id, _)| *id);
    by_id.shrink_to_fit();
    Samples { by_id, is_truncated }
}

impl Activity {
    /// Starts in the middle of an interval, for a state that was loaded at `time`.
    pub fn loaded<'a>(time: Time, destinations: impl Iterator<Item = &'a Destination>) -> Self {
        let mut namespaces = BTreeMap::<NamespaceId, Sample>::new();
        for destination in destinations.filter(|destination| destination.role.is_counted()) {
            let sample = namespaces.entry(destination.namespace).or_default();
            *sample = unchanged(sample.backlog.saturating_add(destination.meter.held()));
        }
        let open = (time != Time(0)).then(|| OpenInterval { number: interval_of(time), is_whole: false });
        Self { open, namespaces, ..Self::default() }
    }

    /// Prepares for an entry that is stamped `time`.
    pub fn advance(&mut self, time: Time) {
        self.closed = None;
        let number = interval_of(time);
        match self.open {
            Some(open) if open.number >= number => return,
            Some(open) => {
                let first = open.is_whole.then(|| self.interval());
                self.closed = Some(ClosedIntervals { numbers: open.number..number, first });
                self.touched = Vec::new();
                self.namespaces.retain(|_, sample| {
                    *sample = unchanged(sample.backlog);
                    sample.backlog > 0
                });
            }
            None => {}
        }
        self.open = Some(OpenInterval { number, is_whole: true });
    }

    pub fn interval(&self) -> Interval {
        let of_role = |role: Role| {
            busiest(self.touched.iter().filter(|item| item.role == role).map(|item| (item.id.0, item.sample)))
        };
        Interval {
            cluster: Some(sum(self.namespaces.values())),
            namespaces: busiest(self.namespaces.iter().map(|(id, sample)| (u64::from(id.0), *sample))),
            queues: of_role(Role::Queue),
            topics: of_role(Role::Topic),
            clients: of_role(Role::Client),
        }
    }

    pub(in crate::catalog) fn find(&self, id: Id, role: Role, observed: &Observed) -> Option<Sample> {
        self.touched
            .get(observed.slot as usize)
            .filter(|item| (item.id, item.role) == (id, role))
            .map(|item| item.sample)
    }

    /// The sample of a destination or topic, which is added with its `backlog` if it is missing.
    #[inline]
    pub(super) fn sample(
        &mut self,
        id: Id,
        role: Role,
        observed: &mut Observed,
        backlog: impl FnOnce() -> u64,
    ) -> &mut Sample {
        if self.touched.get(observed.slot as usize).is_none_or(|item| (item.id, item.role) != (id, role)) {
            observed.slot = self.touched.len() as u32;
            self.touched.push(Touched { id, role, sample: unchanged(backlog()) });
        }
        &mut self.touched[observed.slot as usize].sample
    }

    /// Counts an event of a destination. Call it before the destination's meter changes.
    #[inline]
    pub fn count(&mut self, destination: &mut Destination, event: Event, messages: u64) {
        let Destination { id, role, namespace, meter, observed, .. } = destination;
        if matches!(role, Role::Client | Role::Queue | Role::Topic) {
            event.add_to(self.sample(*id, *role, observed, || meter.held()), messages);
        }
        if role.is_counted() || matches!(event, Event::Sent) {
            event.add_to(self.namespaces.entry(*namespace).or_default(), messages);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interval_keeps_the_busiest_whatever_their_order() {
        let sample = |id: u64| (id, Sample { backlog: id % 5000, ..Sample::default() });
        let kept = busiest((1..=10_000).map(sample));
        assert_eq!(kept, busiest((1..=10_000).rev().map(sample)));
        assert!(kept.is_truncated && kept.by_id.len() == SAMPLES_MAX && kept.by_id.is_sorted_by_key(|(id, _)| *id));
        assert!(kept.by_id.iter().all(|(_, sample)| sample.backlog >= 5000 - SAMPLES_MAX as u64 / 2));
        assert!(!busiest((1..=SAMPLES_MAX as u64).map(sample)).is_truncated);
    }
}
