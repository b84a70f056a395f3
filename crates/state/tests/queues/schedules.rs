//! What the state machine does with the steps of a schedule. `restante-calendar` computes them.

use restante_proto::job::schedule::{OverlapPolicy, SCHEDULE_TIME, Schedule, ScheduleStatus, ScheduleStep, Timing};
use restante_proto::messaging::sharing::Address;
use restante_proto::queue::{QueueSetting, Settlement};
use restante_proto::request::command::{Command, decode_content};
use restante_proto::request::operation::{Operation, Outcome};
use restante_proto::request::query::{Answer, Query};
use restante_proto::{ErrorCode, IdBase, SendRejection, Timestamp};

use super::fixture::{Fixture, name};

fn every_second(overlap: OverlapPolicy) -> Schedule {
    Schedule { overlap, ..Schedule::new(Timing::Interval { every_ms: 1000 }, Address::Queue(name("jobs")), "tick") }
}

impl Fixture {
    fn put(&mut self, schedule: Schedule) -> Result<Outcome, ErrorCode> {
        self.operate(Operation::PutSchedule { name: name("tick"), schedule: Box::new(schedule) })
    }

    /// The step that a leader would propose now, if one is due.
    fn step(&self) -> Option<Command<'static>> {
        let due = self.state.due_schedules(restante_proto::NamespaceId::DEFAULT, Timestamp(self.time)).next()?;
        let first = due.handled_up_to.0 / 1000 + 1;
        let last = self.time / 1000;
        Some(Command::AdvanceSchedule(ScheduleStep {
            schedule: due.id,
            revision: due.revision,
            missed: None,
            occurrences: (first..=last).map(|second| Timestamp(second * 1000)).collect(),
            next: Some(Timestamp((last + 1) * 1000)),
        }))
    }

    fn step_at(&mut self, time: u64) {
        self.time = time;
        self.run(self.step().expect("a due schedule"));
    }

    fn status(&self) -> ScheduleStatus {
        match self.query(&Query::Schedule(name("tick"))) {
            Ok((Answer::Schedule(info), _)) => info.status,
            other => panic!("{other:?}"),
        }
    }

    /// The instant of each message in `jobs`, in milliseconds.
    fn instants(&self) -> Vec<u64> {
        let headers = self.peek("jobs").into_iter().flat_map(|(_, content)| decode_content(&content).unwrap().0);
        headers.filter(|(name, _)| name == SCHEDULE_TIME).map(|(_, at)| at.parse::<Timestamp>().unwrap().0).collect()
    }
}

#[test]
fn repeated_step_and_repeated_declaration_send_nothing_twice() {
    let mut fixture = Fixture::with_queue(&[]);
    assert_eq!(fixture.put(every_second(OverlapPolicy::Allow)), Ok(Outcome::Created));
    fixture.step_at(0);
    assert_eq!(fixture.step(), None, "nothing is due between occurrences");
    fixture.time = 2500;
    let step = fixture.step().unwrap();
    assert_eq!(fixture.put(every_second(OverlapPolicy::Allow)), Ok(Outcome::Done));
    fixture.run(step.clone());
    fixture.flush();
    fixture.restart();
    fixture.run(step);
    fixture.restore(IdBase(5 << 40));
    fixture.step_at(3000);
    assert_eq!(fixture.instants(), [1000, 2000, 3000]);
}

#[test]
fn rejected_occurrence_stays_due_until_it_fits() {
    let mut fixture = Fixture::with_queue(&[QueueSetting::MaxMessages(Some(1))]);
    fixture.put(every_second(OverlapPolicy::Allow)).unwrap();
    fixture.step_at(2000);
    assert_eq!((fixture.status().blocked, fixture.step()), (Some(SendRejection::QueueFull), None));
    fixture.update(QueueSetting::MaxMessages(None)).unwrap();
    fixture.step_at(3000);
    assert_eq!((fixture.instants(), fixture.status().blocked), (vec![1000, 2000, 3000], None));
}

#[test]
fn overlapping_occurrence_is_skipped_or_waits() {
    for (overlap, blocked, overlapped) in [(OverlapPolicy::Skip, 0, 2), (OverlapPolicy::Wait, 2, 0)] {
        let mut fixture = Fixture::with_queue(&[]);
        let _ = fixture.put(every_second(overlap));
        let consumer = fixture.consume(9);
        fixture.step_at(3000);
        assert_eq!((fixture.stats("jobs").blocked, fixture.status().overlapped), (blocked, overlapped));
        fixture.settle(consumer, 1..=1, Settlement::Ack);
        fixture.step_at(4000);
        assert_eq!((fixture.instants().last(), fixture.stats("jobs").in_flight), (Some(&4000), 1));
    }
}

#[test]
fn paused_schedule_ignores_a_step_in_flight_and_misses_nothing() {
    let mut fixture = Fixture::with_queue(&[]);
    fixture.put(every_second(OverlapPolicy::Allow)).unwrap();
    fixture.time = 1000;
    let step = fixture.step().unwrap();
    let pause = |paused| Operation::PauseSchedule { name: name("tick"), paused };
    fixture.operate(pause(true)).unwrap();
    fixture.run(step);
    fixture.time = 5500;
    assert!(matches!(fixture.operate(Operation::RunSchedule { name: name("tick") }), Ok(Outcome::Sent(_))));
    assert_eq!(fixture.step(), None);
    fixture.operate(pause(false)).unwrap();
    fixture.step_at(6000);
    assert_eq!((fixture.instants(), fixture.status().missed), (vec![5500, 6000], 0));
    fixture.operate(Operation::DeleteSchedule { name: name("tick") }).unwrap();
    assert_eq!(fixture.operate(pause(true)), Err(ErrorCode::NoSuchSchedule { name: name("tick") }));
}

#[test]
fn run_on_request_does_not_hide_an_unfinished_occurrence() {
    let mut fixture = Fixture::with_queue(&[]);
    fixture.put(every_second(OverlapPolicy::Skip)).unwrap();
    fixture.step_at(1000);
    fixture.operate(Operation::RunSchedule { name: name("tick") }).unwrap();
    let consumer = fixture.consume(2);
    fixture.settle(consumer, 2..=2, Settlement::Ack);
    fixture.step_at(2000);
    assert_eq!((fixture.status().sent, fixture.status().overlapped), (2, 1));
}
