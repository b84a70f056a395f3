//! Draws what concerns jobs and schedules.

use bytes::Bytes;
use restante_proto::job::schedule::{MissedPolicy, OverlapPolicy, Schedule, ScheduleStep, Timing};
use restante_proto::messaging::consumer::ConsumerLabel;
use restante_proto::messaging::sharing::Address;
use restante_proto::messaging::sharing::Overflow;
use restante_proto::queue::settings::{DECLARATIONS, Kind};
use restante_proto::queue::{QueueSetting, RateLimit, Settlement};
use restante_proto::request::operation::Operation;
use restante_proto::{Id, MessageId, Name, Timestamp, limits};

use super::draw::Draw;

impl Draw<'_> {
    pub(super) fn label(&self) -> ConsumerLabel {
        let text = || self.dice.rarely(|| self.dice.pick(&["worker", "worker", "host", "host", ""]).to_owned());
        ConsumerLabel {
            name: text(),
            host: text().or(self.dice.maybe(|| "host".to_owned())),
            pid: self.dice.maybe(|| 7),
        }
    }

    /// Mostly a setting of the limits on leases, or of the results.
    pub(super) fn job_setting(&self) -> QueueSetting {
        let dice = self.dice;
        let is_set = !self.dice.one_in(4);
        let rate = RateLimit { count: dice.pick(&[1, 1, 3]), per_ms: self.millis(), burst: dice.pick(&[1, 2, 4]) };
        // Drawing by kind includes a new setting from the start.
        let kinds = DECLARATIONS.iter().map(|declaration| declaration.kind);
        let limits = kinds.clone().filter(|kind| matches!(kind, Kind::Rate(_) | Kind::Count(_) | Kind::Bytes(_)));
        match dice.pick(&if dice.one_in(4) { Vec::from_iter(kinds) } else { Vec::from_iter(limits) }) {
            _ if dice.one_in(3) => QueueSetting::ResultTtlMs(is_set.then(|| self.millis() * 5)),
            Kind::Lease(new) | Kind::Delay(new) => new(self.millis()),
            Kind::Duration(new) => new(is_set.then(|| self.millis() * 5)),
            Kind::Count(new) | Kind::Messages(new) => new(is_set.then(|| dice.below(5))),
            Kind::Bytes(new) => new(is_set.then(|| dice.pick(&[0, 64, 200, 2000]))),
            Kind::Overflow(new) => new(dice.pick(&[Overflow::Reject, Overflow::DropOldest])),
            Kind::Task(new) => new(is_set.then(|| crate::state::valid_name("reading"))),
            Kind::Switch(new) => new(!is_set),
            Kind::Rate(new) => new(is_set.then_some(rate)),
        }
    }

    /// Results and progress are rarely larger than the protocol allows.
    pub(super) fn settlement(&self) -> Settlement {
        let dice = self.dice;
        let excess = usize::from(self.dice.one_in(200));
        let result_bytes = dice.pick(&[0, 3, 300, 1500, 6000, 60_000, 60_000]) + excess * limits::JOB_RESULT_BYTES_MAX;
        match dice.below(12) {
            0 => Settlement::Ack,
            1..4 => Settlement::Complete(Bytes::from(vec![dice.below(9) as u8; result_bytes])),
            4 => Settlement::Extend { lease_ms: dice.maybe(|| self.millis()) },
            5 => Settlement::Progress("%".repeat(dice.pick(&[0, 2, limits::PROGRESS_BYTES_MAX]) + excess)),
            6 => Settlement::Return,
            7 => Settlement::Renew,
            _ => Settlement::Nack(self.nack()),
        }
    }

    /// A queue, and usually the id of a job that it has or has had.
    pub(super) fn job(&self) -> (Name, MessageId) {
        let dice = self.dice;
        let model = self.model;
        let name = self.queue();
        let of = model.queue(self.actor.namespace, &name).ok();
        let id = match dice.below(8) {
            0 => dice.choose(model.pending().map(|(.., stored)| stored.message.id)),
            1 | 2 => dice.choose(model.scheduled.values().map(|delayed| delayed.stored.message.id)),
            3 | 4 => of.and_then(|of| dice.choose(of.queue.records.values())).map(|it| it.details.info.id),
            _ => of.and_then(|of| dice.choose(of.messages.values())).map(|stored| stored.message.id),
        };
        (name, Id(dice.mostly(id.or(of.map(|of| of.queue.newest)).unwrap_or_default().0)))
    }

    pub(super) fn job_operation(&self) -> Operation {
        let (queue, job) = self.job();
        match self.dice.below(5) {
            0 | 1 => Operation::CancelJob { queue, job },
            2 => Operation::RunNow { queue, job: None },
            _ => Operation::RunNow { queue, job: Some(job) },
        }
    }

    pub(super) fn schedule_name(&self) -> Name {
        self.dice.name(&["nightly", "nightly", "hourly", "report"])
    }

    pub(super) fn schedule(&self) -> Schedule {
        let dice = self.dice;
        let cron = Timing::Cron { expression: "* * * * *".into(), zone: "UTC".into() };
        let timing = dice.pick(&[cron, Timing::Interval { every_ms: dice.mostly(1000) }]);
        let to = if self.flag() { Address::Queue(self.queue()) } else { self.address() };
        Schedule {
            headers: self.headers(),
            priority: dice.pick(&[0, 0, 3]),
            ttl_ms: dice.rarely(|| self.millis()),
            missed: dice.pick(&[MissedPolicy::Latest, MissedPolicy::All, MissedPolicy::Skip]),
            overlap: dice.pick(&[OverlapPolicy::Allow, OverlapPolicy::Wait, OverlapPolicy::Skip]),
            ..Schedule::new(timing, to, vec![0; dice.pick(&[0, 1, 1, 700])])
        }
    }

    pub(super) fn schedule_operation(&self) -> Operation {
        let name = self.schedule_name();
        let same = self.model.find_schedule(self.actor.namespace, &name).filter(|_| self.dice.one_in(4));
        match self.dice.below(10) {
            0 => Operation::DeleteSchedule { name },
            1 | 2 => Operation::PauseSchedule { name, paused: self.dice.one_in(3) },
            3 | 4 => Operation::RunSchedule { name },
            _ => {
                let schedule = same.map_or_else(|| self.schedule(), |(_, stored)| stored.schedule.clone());
                Operation::PutSchedule { name, schedule: Box::new(schedule) }
            }
        }
    }

    /// Usually a valid step. The others have a wrong revision, or instants that are handled, unordered or not yet due.
    pub(super) fn step(&self) -> Option<ScheduleStep> {
        let dice = self.dice;
        let now = self.model.now.utc;
        let (id, stored) = dice.choose(self.model.schedules.iter())?;
        let recent = (stored.status.handled_up_to.0 + 1).max(now.0.saturating_sub(dice.pick(&[5, 5000])))..=now.0;
        let mut instants = Vec::from_iter(recent.take(dice.below(5) as usize).map(Timestamp));
        if dice.one_in(8) {
            instants.push(dice.pick(&[now, now.plus_ms(1), stored.status.handled_up_to]));
        }
        let missed = (!instants.is_empty() && dice.one_in(4)).then(|| (dice.below(3), instants.remove(0)));
        let next = (!dice.one_in(12)).then(|| self.instant());
        Some(ScheduleStep {
            schedule: *id,
            revision: dice.mostly(stored.revision),
            missed,
            occurrences: instants,
            next,
        })
    }
}
