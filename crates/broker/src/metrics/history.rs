//! Keeps the [history](restante_proto::monitoring::history) of the last hour.
//!
//! Counts and backlogs are a function of the log, so an interval is equal on all servers that have it, and a server
//! that lacks one can take it from any other. Latency is measured by the server that received the send, so it is kept
//! per server, and added up when it is read.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use restante_proto::Origin;
use restante_proto::limits::SERVERS_MAX;
use restante_proto::monitoring::history::{
    Counts, Interval, Latency, LatencyRecord, POINTS_MAX, Point, Sample, Samples,
};
use restante_state::{ClosedIntervals, OpenInterval, SampleKey};

/// Number of intervals that are kept. The newest ones are not shown yet.
pub(crate) const KEPT_INTERVALS: u64 = POINTS_MAX as u64 + 2;

/// Numbers of messages by latency, in the buckets of a [`LatencyRecord`].
type Histogram = BTreeMap<u8, u64>;

fn bucket_of(latency: Duration) -> u8 {
    let micros = latency.as_micros().clamp(8, u32::MAX.into()) as u32;
    let exponent = micros.ilog2();
    (8 * exponent + (micros >> (exponent - 3)) % 8) as u8
}

/// The middle of a bucket, in microseconds.
fn middle_of(bucket: u8) -> u64 {
    ((17 + 2 * u64::from(bucket % 8)) << (bucket / 8)) / 16
}

fn total(histogram: &Histogram) -> u64 {
    histogram.values().fold(0, |sum, count| sum.saturating_add(*count))
}

fn percentile(histogram: &Histogram, percent: u64) -> Option<u64> {
    let mut left = total(histogram).saturating_mul(percent).div_ceil(100);
    let (bucket, _) = histogram.iter().find(|(_, count)| {
        left = left.saturating_sub(**count);
        left == 0
    })?;
    Some(middle_of(*bucket))
}

/// What is known about a subject in one interval.
#[derive(Debug, Clone, Copy)]
enum Known {
    Nothing,
    Idle,
    Active(Sample),
}

impl Known {
    fn of(interval: &Interval, key: SampleKey) -> Self {
        let find = |samples: &Samples, id: u64| match samples.by_id.binary_search_by_key(&id, |(id, _)| *id) {
            Ok(index) => Self::Active(samples.by_id[index].1),
            Err(_) if samples.is_truncated => Self::Nothing,
            Err(_) => Self::Idle,
        };
        match key {
            SampleKey::Cluster => interval.cluster.map_or(Self::Idle, Self::Active),
            SampleKey::Namespace(id) => find(&interval.namespaces, id.0.into()),
            SampleKey::Queue(id) => find(&interval.queues, id.0),
            SampleKey::Topic(id) => find(&interval.topics, id.0),
            SampleKey::Client(id) => find(&interval.clients, id.0),
        }
    }
}

/// The intervals and latencies that a server has recorded or received, by interval number.
#[derive(Debug, Default)]
pub struct HistoryStore {
    intervals: BTreeMap<u64, Arc<Interval>>,
    latencies: BTreeMap<u64, BTreeMap<Origin, Histogram>>,
}

fn keep_newest<T>(by_number: &mut BTreeMap<u64, T>) {
    while by_number.len() as u64 > KEPT_INTERVALS {
        by_number.pop_first();
    }
}

impl HistoryStore {
    /// Records intervals that this server has applied.
    pub(crate) fn record(&mut self, ClosedIntervals { numbers, first }: &ClosedIntervals) {
        if let Some(first) = first {
            self.intervals.insert(numbers.start, Arc::new(first.clone()));
        }
        let idle = Arc::new(Interval::default());
        let rest = (numbers.start + 1).max(numbers.end.saturating_sub(KEPT_INTERVALS))..numbers.end;
        self.intervals.extend(rest.map(|number| (number, idle.clone())));
        keep_newest(&mut self.intervals);
    }

    /// Records that `origin` has acked `messages` sends after `latency`.
    pub(crate) fn record_latency(&mut self, number: u64, origin: Origin, latency: Duration, messages: u64) {
        let histogram = self.latencies.entry(number).or_default().entry(origin).or_default();
        let count = histogram.entry(bucket_of(latency)).or_default();
        *count = count.saturating_add(messages);
        keep_newest(&mut self.latencies);
    }

    pub(crate) fn interval(&self, number: u64) -> Option<Arc<Interval>> {
        self.intervals.get(&number).cloned()
    }

    /// Adds an interval from another server, unless this one has it.
    pub(crate) fn merge_interval(&mut self, number: u64, interval: Interval) {
        self.intervals.entry(number).or_insert_with(|| Arc::new(interval));
        keep_newest(&mut self.intervals);
    }

    /// The latencies of all servers from the interval `from` on.
    pub(crate) fn latencies(&self, from: u64) -> Vec<LatencyRecord> {
        let records = self.latencies.range(from..).flat_map(|(interval, origins)| {
            origins.iter().map(|(origin, histogram)| LatencyRecord {
                interval: *interval,
                origin: *origin,
                buckets: histogram.iter().map(|(bucket, count)| (*bucket, *count)).collect(),
            })
        });
        records.collect()
    }

    /// Adds latencies from another server. A histogram only grows, so of two copies the larger one is the later one.
    pub(crate) fn merge_latencies(&mut self, LatencyRecord { interval, origin, buckets }: LatencyRecord) {
        let origins = self.latencies.entry(interval).or_default();
        let histogram = Histogram::from_iter(buckets);
        let is_new = match origins.get(&origin) {
            Some(known) => total(known) < total(&histogram),
            None => origins.len() < 2 * SERVERS_MAX,
        };
        if is_new {
            origins.insert(origin, histogram);
        }
        keep_newest(&mut self.latencies);
    }

    fn latency(&self, number: u64) -> Option<Latency> {
        let mut sum = Histogram::new();
        for (bucket, count) in self.latencies.get(&number)?.values().flatten() {
            let merged = sum.entry(*bucket).or_default();
            *merged = merged.saturating_add(*count);
        }
        Some(Latency { p50_us: percentile(&sum, 50)?, p99_us: percentile(&sum, 99)? })
    }

    /// One point of the subject `key` for each of `numbers`. `open` is the last interval with an entry and `current` the
    /// subject's sample in it, both from a state that is up to date.
    pub(crate) fn points(
        &self,
        key: SampleKey,
        open: OpenInterval,
        current: Sample,
        numbers: Range<u64>,
    ) -> Vec<Point> {
        let known = |number: u64| match self.intervals.get(&number) {
            _ if number > open.number => Known::Idle,
            _ if number == open.number && open.is_whole => Known::Active(current),
            Some(interval) => Known::of(interval, key),
            None => Known::Nothing,
        };
        // An idle subject has no sample, so its backlog is carried back from the next one, or from the present.
        let mut points = Vec::new();
        let mut backlog = Some(current.backlog);
        for number in (numbers.start..numbers.end.max(open.number + 1)).rev() {
            let mut point = match known(number) {
                Known::Nothing => {
                    backlog = None;
                    Point::default()
                }
                Known::Idle => Point { counts: Some(Counts::default()), backlog, latency: None },
                Known::Active(sample) => {
                    backlog = Some(sample.backlog_before);
                    Point { counts: Some(sample.counts), backlog: Some(sample.backlog), latency: None }
                }
            };
            if numbers.contains(&number) {
                // Otherwise the latency would tell one namespace when another is active.
                if point.counts.is_some_and(|counts| counts.sent > 0 || counts.received > 0) {
                    point.latency = self.latency(number);
                }
                points.push(point);
            }
        }
        points.reverse();
        // Before a gap, it is carried forward instead.
        for index in 1..points.len() {
            if points[index].counts.is_some() && points[index].backlog.is_none() {
                points[index].backlog = points[index - 1].backlog;
            }
        }
        points
    }
}

#[cfg(test)]
mod tests {
    use restante_proto::Id;

    use super::*;

    const QUEUE: SampleKey = SampleKey::Queue(Id(7));

    fn sample(received: u32, backlog_before: u64) -> Sample {
        let counts = Counts { received, ..Counts::default() };
        Sample { counts, backlog_before, backlog: backlog_before + u64::from(received) }
    }

    fn interval(sample: Sample) -> Interval {
        Interval { queues: Samples { by_id: vec![(7, sample)], is_truncated: false }, ..Interval::default() }
    }

    fn shown(points: &[Point]) -> Vec<(Option<u32>, Option<u64>)> {
        points.iter().map(|point| (point.counts.map(|counts| counts.received), point.backlog)).collect()
    }

    #[test]
    fn idle_intervals_keep_the_backlog_and_unknown_ones_are_gaps() {
        let mut store = HistoryStore::default();
        store.record(&ClosedIntervals { numbers: 10..12, first: None });
        store.record(&ClosedIntervals { numbers: 12..14, first: Some(interval(sample(5, 100))) });
        let open = OpenInterval { number: 14, is_whole: true };
        let points = store.points(QUEUE, open, sample(1, 105), 10..16);
        let known = [(0, 100), (5, 105), (0, 105), (1, 106), (0, 106)].map(|(new, all)| (Some(new), Some(all)));
        assert_eq!(shown(&points), [&[(None, None)], &known[..]].concat());
        assert_eq!(store.points(QUEUE, open, sample(1, 105), 11..14), points[1..4]);
    }

    #[test]
    fn subject_that_was_left_out_of_an_interval_has_a_gap() {
        let mut store = HistoryStore::default();
        store.record(&ClosedIntervals { numbers: 1..3, first: Some(interval(sample(5, 0))) });
        let queues = Samples { by_id: vec![(8, sample(9, 0))], is_truncated: true };
        store.record(&ClosedIntervals { numbers: 3..4, first: Some(Interval { queues, ..Interval::default() }) });
        let points = store.points(QUEUE, OpenInterval { number: 4, is_whole: true }, sample(0, 6), 1..4);
        assert_eq!(shown(&points), [(Some(5), Some(5)), (Some(0), Some(5)), (None, None)]);
    }

    #[test]
    fn restarted_server_agrees_with_the_others_after_an_exchange() {
        let origin = |replica_id| Origin { replica_id, boot: 1 };
        let mut steady = HistoryStore::default();
        let mut restarted = HistoryStore::default();
        steady.record(&ClosedIntervals { numbers: 1..2, first: Some(interval(sample(100, 0))) });
        restarted.record(&ClosedIntervals { numbers: 1..2, first: None });
        steady.record_latency(1, origin(1), Duration::from_millis(2), 90);
        restarted.record_latency(1, origin(2), Duration::from_millis(50), 1);
        let outdated = restarted.latencies(0);
        restarted.record_latency(1, origin(2), Duration::from_millis(50), 9);

        restarted.merge_interval(1, Interval::clone(&steady.interval(1).unwrap()));
        for record in [steady.latencies(0), restarted.latencies(0), outdated].concat() {
            steady.merge_latencies(record.clone());
            restarted.merge_latencies(record);
        }
        let points = |store: &HistoryStore| {
            store.points(QUEUE, OpenInterval { number: 2, is_whole: true }, sample(0, 100), 1..2)
        };
        assert_eq!(points(&steady), points(&restarted));
        assert_eq!(points(&steady)[0].latency, Some(Latency { p50_us: 1984, p99_us: 51_200 }));
    }

    #[test]
    fn latency_is_accurate_to_a_sixteenth() {
        for micros in [100, 127, 128, 1000, 65_535, 4_000_000] {
            let shown = middle_of(bucket_of(Duration::from_micros(micros)));
            assert!(shown.abs_diff(micros) <= micros / 16, "{micros} is shown as {shown}");
        }
        assert_eq!((bucket_of(Duration::ZERO), bucket_of(Duration::MAX)), (24, u8::MAX));
    }

    #[test]
    fn only_the_last_hour_is_kept() {
        let mut store = HistoryStore::default();
        store.record(&ClosedIntervals { numbers: 1..u64::MAX / 2, first: Some(Interval::default()) });
        (0..1000).for_each(|number| store.record_latency(number, Origin { replica_id: 1, boot: 1 }, Duration::ZERO, 1));
        assert_eq!([store.intervals.len(), store.latencies.len()], [KEPT_INTERVALS as usize; 2]);
    }
}
