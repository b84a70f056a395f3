//! The workers that poll queues, at this server and at the others.
//!
//! A poll that finds no message is not in the log. So each server keeps its own pollers in memory, and
//! [reports](crate::monitoring::pollers) them to the others. Nothing but monitoring depends on this.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use parking_lot::Mutex;
use restante_proto::limits::{POLLED_QUEUES_MAX, POLLER_LINGER, POLLERS_MAX, QUEUE_POLLERS_MAX};
use restante_proto::messaging::consumer::ConsumerLabel;
use restante_proto::request::query::{Poller, Stats};
use restante_proto::wire::peer::PollerReport;
use restante_proto::{Id, Name};
use restante_runtime as runtime;
use restante_runtime::Instant;
use tokio::sync::Notify;

/// Another server's report is ignored once it is this old, because that server is down or cut off.
pub(crate) const REPORT_LIFETIME: Duration = Duration::from_secs(15);

/// The polls of one worker at this server.
#[derive(Debug)]
struct Polls {
    open: u32,
    /// When the last poll was opened or closed.
    seen_at: Instant,
}

impl Polls {
    fn is_recent(&self, now: Instant) -> bool {
        self.open > 0 || now < self.seen_at + POLLER_LINGER
    }
}

#[derive(Debug, Default)]
struct Known {
    /// This server's pollers, by queue.
    local: BTreeMap<Id, BTreeMap<ConsumerLabel, Polls>>,
    /// Number of entries in `local`.
    count: usize,
    /// Each other server's last report in the order of its queues, and when it arrived.
    reported: BTreeMap<Name, (Vec<PollerReport>, Instant)>,
}

/// All pollers that one server knows of. Its lock may be taken while the state is locked.
#[derive(Debug)]
pub(crate) struct Pollers {
    server: Name,
    known: Mutex<Known>,
    /// Notified when a worker starts to poll this server.
    pub arrived: Notify,
}

/// Counts a poll as open until it is dropped.
pub(crate) struct OpenPoll<'a> {
    pollers: &'a Pollers,
    queue: Id,
    label: ConsumerLabel,
}

impl Drop for OpenPoll<'_> {
    fn drop(&mut self) {
        let mut known = self.pollers.known.lock();
        if let Some(polls) = known.local.get_mut(&self.queue).and_then(|workers| workers.get_mut(&self.label)) {
            polls.open -= 1;
            polls.seen_at = runtime::now();
        }
    }
}

impl Pollers {
    pub fn new(server: Name) -> Self {
        Self { server, known: Mutex::default(), arrived: Notify::new() }
    }

    /// Records a poll of `queue`. Beyond the limits on pollers it counts under the empty label, and beyond the limit on
    /// polled queues not at all.
    pub fn open(&self, queue: Id, label: &ConsumerLabel) -> Option<OpenPoll<'_>> {
        let Known { local, count, .. } = &mut *self.known.lock();
        if local.len() >= POLLED_QUEUES_MAX && !local.contains_key(&queue) {
            return None;
        }
        let workers = local.entry(queue).or_default();
        let is_listed = workers.contains_key(label) || (*count < POLLERS_MAX && workers.len() < QUEUE_POLLERS_MAX);
        let label = if is_listed { label.clone() } else { ConsumerLabel::default() };
        let polls = workers.entry(label.clone()).or_insert_with(|| {
            *count += 1;
            self.arrived.notify_one();
            Polls { open: 0, seen_at: runtime::now() }
        });
        polls.open += 1;
        Some(OpenPoll { pollers: self, queue, label })
    }

    /// Forgets the workers that have stopped polling this server, and returns the others.
    pub fn report(&self) -> Vec<PollerReport> {
        let mut known = self.known.lock();
        let now = runtime::now();
        let mut report = Vec::new();
        known.local.retain(|&queue, workers| {
            workers.retain(|_, polls| polls.is_recent(now));
            report.extend(workers.iter().map(|(label, it)| PollerReport {
                queue,
                label: label.clone(),
                polls: it.open,
            }));
            !workers.is_empty()
        });
        known.count = report.len();
        report
    }

    /// Replaces what `server` has reported before.
    pub fn receive(&self, server: Name, mut report: Vec<PollerReport>) {
        report.truncate(POLLERS_MAX + POLLED_QUEUES_MAX);
        report.sort_by_key(|poller| poller.queue);
        let mut known = self.known.lock();
        let now = runtime::now();
        known.reported.insert(server, (report, now));
        known.reported.retain(|_, (report, at)| !report.is_empty() && now < *at + REPORT_LIFETIME);
    }

    /// The queues that some worker has polled recently, at any server.
    pub fn queues(&self) -> BTreeSet<Id> {
        let known = self.known.lock();
        let reported = known.reported.values().flat_map(|(report, _)| report).map(|poller| poller.queue);
        known.local.keys().copied().chain(reported).collect()
    }

    /// Adds the pollers of `queue` to its `stats`, and returns the first of them in the order of their labels.
    /// `receivers` has the label and the number of leases of each receive that still holds some.
    pub fn add_to<'a>(
        &self,
        stats: &mut Stats,
        queue: Id,
        receivers: impl Iterator<Item = (&'a ConsumerLabel, u64)>,
    ) -> Vec<Poller> {
        let known = self.known.lock();
        let now = runtime::now();
        let local = known.local.get(&queue).into_iter().flatten().filter(|(_, polls)| polls.is_recent(now));
        let local = local.map(|(label, polls)| (&self.server, label, polls.open));
        let reports = known.reported.iter().filter(|(_, (_, at))| now < *at + REPORT_LIFETIME);
        let reported = reports.flat_map(|(server, (report, _))| {
            let from_queue = &report[report.partition_point(|it| it.queue < queue)..];
            from_queue.iter().take_while(|it| it.queue == queue).map(move |it| (server, &it.label, it.polls))
        });
        let mut workers = BTreeMap::<&ConsumerLabel, Poller>::new();
        for (server, label, polls) in local.chain(reported) {
            let worker = workers.entry(label).or_default();
            worker.polls = worker.polls.saturating_add(polls);
            worker.servers.push(server.clone());
            worker.servers.sort_unstable();
        }
        for (label, leases) in receivers {
            workers.entry(label).or_default().in_flight += leases;
        }
        stats.pollers = workers.len() as u32;
        stats.consumers = stats.consumers.saturating_add(stats.pollers);
        let listed = workers.into_iter().take(QUEUE_POLLERS_MAX);
        listed.map(|(label, worker)| Poller { label: label.clone(), ..worker }).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const QUEUE: Id = Id(7);

    fn name(text: &str) -> Name {
        Name::new(text).unwrap()
    }

    fn label(pid: usize) -> ConsumerLabel {
        ConsumerLabel { pid: Some(pid as u32), ..ConsumerLabel::default() }
    }

    fn listed(pollers: &Pollers) -> Vec<Poller> {
        pollers.add_to(&mut Stats::default(), QUEUE, std::iter::empty())
    }

    #[tokio::test(start_paused = true)]
    async fn worker_is_listed_between_polls_until_it_stays_away() {
        let pollers = Pollers::new(name("a"));
        let poll = pollers.open(QUEUE, &label(1));
        tokio::time::advance(2 * POLLER_LINGER).await;
        assert_eq!((listed(&pollers)[0].polls, pollers.report().len()), (1, 1));
        drop(poll);
        tokio::time::advance(POLLER_LINGER / 2).await;
        assert_eq!((listed(&pollers)[0].polls, pollers.report().len()), (0, 1));
        tokio::time::advance(POLLER_LINGER / 2).await;
        assert_eq!((listed(&pollers), pollers.report()), (Vec::new(), Vec::new()));
    }

    #[tokio::test(start_paused = true)]
    async fn polls_and_leases_with_one_label_are_one_worker_and_reports_expire() {
        let here = Pollers::new(name("b"));
        let there = Pollers::new(name("a"));
        let _polls = [here.open(QUEUE, &label(1)), there.open(QUEUE, &label(1)), there.open(Id(3), &label(9))];
        here.receive(name("a"), there.report());
        let mut stats = Stats { consumers: 1, ..Stats::default() };
        let labels = [label(1), label(1), label(2)];
        let workers = here.add_to(&mut stats, QUEUE, labels.iter().map(|label| (label, 2)));
        assert_eq!((stats.consumers, stats.pollers), (3, 2));
        assert_eq!(workers[0], Poller { label: label(1), servers: vec![name("a"), name("b")], polls: 2, in_flight: 4 });
        tokio::time::advance(REPORT_LIFETIME).await;
        assert_eq!(listed(&here)[0].servers, [name("b")]);
    }

    #[tokio::test(start_paused = true)]
    async fn labels_beyond_the_limits_count_as_one_worker() {
        let pollers = Pollers::new(name("a"));
        for queue in 0..2 * POLLERS_MAX / QUEUE_POLLERS_MAX {
            (0..2 * QUEUE_POLLERS_MAX).for_each(|pid| drop(pollers.open(Id(100 + queue as u64), &label(pid))));
        }
        let report = pollers.report();
        assert!(report.iter().filter(|it| it.label.pid.is_some()).count() <= POLLERS_MAX);
        assert_eq!(report.iter().filter(|it| it.queue == Id(100)).count(), QUEUE_POLLERS_MAX + 1);
        let _poll = pollers.open(QUEUE, &label(1));
        assert_eq!(listed(&pollers)[0].label, ConsumerLabel::default());
    }
}
