//! Jobs, the limits of their queues, and schedules.

use bytes::Bytes;
use restante_model::{Event, Role, Status};
use restante_proto::job::schedule::{MissedPolicy, OverlapPolicy, Schedule, Timing};
use restante_proto::messaging::consumer::ConsumerLabel;
use restante_proto::messaging::sharing::Address;
use restante_proto::queue::RateLimit;
use restante_proto::{Id, MessageId, Name, limits};

use super::{Draw, LONG_MS};
use crate::checkers::timing::schedules::CRONS;
use crate::plan::Feature::{Expiry, Ordering, Workers};
use crate::workload::name;

/// Each schedule may send every second, so there are few.
const SCHEDULES: [&str; 3] = ["jobs", "ann/1", "a b+%2Fé"];

impl Draw<'_> {
    /// Mostly a job with its queue: one that waits for its time, that is pending, or that has ended a short while ago.
    pub(super) fn job(&mut self) -> (Name, MessageId) {
        let model = self.model;
        let namespace = self.namespace;
        let pending =
            || self.all(Role::Queue).flat_map(|queue| queue.messages.values().map(move |it| (&queue.name, it)));
        let waiting = pending().filter(|(_, it)| !matches!(it.status, Status::Waiting | Status::Leased(..)));
        let delayed = model.scheduled.values().filter_map(|it| match &it.to {
            Address::Queue(queue) => Some((queue, &it.stored)),
            _ => None,
        });
        let events = self.history.ledger.iter().rev().take(100).flat_map(|it| &it.steps).flat_map(|it| &it.events);
        let ended = events.filter_map(|event| match event {
            Event::Removed { place, stored, .. } if place.namespace == namespace => match &place.address {
                Address::Queue(queue) => Some((queue, stored)),
                _ => None,
            },
            _ => None,
        });
        let mut kinds = vec![Vec::from_iter(pending()), waiting.chain(delayed).collect(), ended.collect()];
        kinds.retain(|jobs| !jobs.is_empty());
        match self.any(kinds).and_then(|jobs| self.any(jobs)) {
            Some((queue, stored)) if self.chance(0.9) => (queue.clone(), stored.message.id),
            Some((_, stored)) if self.chance(0.5) => (self.queue(), stored.message.id),
            _ => (self.queue(), Id(self.pick(&[0, 1, 1 << 62]))),
        }
    }

    pub(super) fn job_result(&mut self) -> Bytes {
        let bytes = self.between(self.plan.payload.clone()) as usize;
        if self.chance(0.2) {
            self.pick(&["", "42"]).into()
        } else {
            self.label().payload(bytes.min(limits::JOB_RESULT_BYTES_MAX))
        }
    }

    pub(super) fn progress(&mut self) -> String {
        let longest = "é".repeat(limits::PROGRESS_BYTES_MAX / 2);
        self.usually(&["1 of 3", "\"50 %\""], &[&longest]).to_owned()
    }

    pub(super) fn consumer_label(&mut self) -> ConsumerLabel {
        ConsumerLabel {
            name: self.option(Workers, 0.6, |it| it.usually(&["mailer", "a \"b\" é"], &["", "a\nb"]).to_owned()),
            host: self.option(Workers, 0.4, |_| "host.example".to_owned()),
            pid: self.option(Workers, 0.4, |it| it.between(1..=3) as u32),
        }
    }

    /// A limit that the queue's traffic reaches.
    pub(super) fn rate_limit(&mut self) -> RateLimit {
        RateLimit {
            count: self.usually(&[1, 2, 5, 20], &[0, limits::RATE_COUNT_MAX]),
            per_ms: self.usually(&[50, 100, 333, 1000, 1000, LONG_MS], &[0, 1, limits::RATE_PERIOD_MS_MAX + 1]),
            burst: self.usually(&[1, 1, 2, 5], &[0, limits::RATE_COUNT_MAX]),
        }
    }

    /// Mostly the name of a schedule that exists.
    pub(super) fn schedule_name(&mut self) -> Name {
        let namespace = self.namespace;
        let existing = self.any(self.model.schedules.values().filter(|it| it.owner.namespace == namespace));
        existing.filter(|_| self.chance(0.85)).map_or_else(|| self.new_schedule_name(), |it| it.name.clone())
    }

    pub(in crate::workload) fn new_schedule_name(&mut self) -> Name {
        name(self.pick(&SCHEDULES))
    }

    /// A definition for the schedule `name`. As at the start of an application, it often is the one that exists.
    pub(in crate::workload) fn schedule(&mut self, name: &Name) -> Box<Schedule> {
        let existing =
            self.model.schedules.values().find(|it| it.owner.namespace == self.namespace && it.name == *name);
        let existing = existing.map(|it| &it.schedule);
        if let Some(schedule) = existing.filter(|_| self.chance(0.25)) {
            return Box::new(schedule.clone());
        }
        let to = match self.on_queues() > 0 && self.chance(0.7) {
            _ if self.is_odd() => self.address(),
            true => Address::Queue(self.queue()),
            false => Address::Topic(self.published_topic()),
        };
        let may_skip = matches!(to, Address::Queue(_)) || self.is_odd();
        let message = self.plain_message();
        Box::new(Schedule {
            timing: existing.filter(|_| self.chance(0.4)).map_or_else(|| self.timing(), |it| it.timing.clone()),
            to,
            headers: message.headers,
            payload: if self.chance(0.3) {
                "42".into()
            } else {
                message.payload.slice(..message.payload.len().min(1000))
            },
            priority: self.option(Ordering, 0.3, |it| it.usually(&[1, 3], &[limits::PRIORITY_MAX + 1])).unwrap_or(0),
            ttl_ms: self.option(Expiry, 0.3, Self::millis),
            missed: variant!(self, MissedPolicy { 1 => Latest, 1 => All, 1 => Skip, }),
            missed_after_ms: self.usually(&[1000, 1000, 2500, limits::MISSED_AFTER_MS_DEFAULT], &[999]),
            overlap: variant!(self, OverlapPolicy { 2 => Allow, 1 => Wait, u32::from(may_skip) => Skip, }),
        })
    }

    fn timing(&mut self) -> Timing {
        let valid = CRONS.map(|(expression, zone, _)| (expression, zone));
        let (expression, zone) = self.usually(&valid, &[("61 * * * *", "UTC"), ("* * * * *", "Mars/Olympus")]);
        variant!(self, Timing {
            1 => Cron { expression: expression.to_owned(), zone: zone.to_owned() },
            1 => Interval { every_ms: self.usually(&[1000, 1000, 1001, 1700, 4000, LONG_MS], &[0, 999]) },
        })
    }
}
