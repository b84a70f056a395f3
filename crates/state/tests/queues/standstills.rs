//! Which work is reported as standing still, from when on, and what raises nothing because it is intended.

use restante_proto::limits::STANDSTILL_MS;
use restante_proto::messaging::consumer::{Attach, ConsumerSource, Transport};
use restante_proto::messaging::retention::{Retention, Start};
use restante_proto::messaging::sharing::{Address, Overflow, SendOptions, Target, WhenFull};
use restante_proto::queue::controls::{PauseTarget, QueueProblem};
use restante_proto::queue::{Nack, PrefetchChange, QueueSetting, RateLimit, RetrySetting, Settlement};
use restante_proto::request::command::{Command, TASK};
use restante_proto::request::operation::Operation;
use restante_proto::routing::{Binding, BindingTarget, QueueDeclaration, RoutingChange, Value};
use restante_proto::security::permission::Grants;
use restante_proto::{ConsumerId, Epoch, FeatureLevel, NamespaceId, Tag, Time};
use restante_state::{BlockingRoute, Filling, Scan, Standstill, StandstillDetail, StandstillPlace};

use super::fixture::{EVENTS, Fixture, JOBS, name};
use super::incidents::{RENEW, queue_with};
use super::relations::{KEEP_RESULTS, give_up};
use super::workers::{NO_BACKOFF, decline};

/// The interval at which the workers of these tests act, in milliseconds.
const STEP_MS: u64 = 10_000;

const UNLIMITED_ATTEMPTS: QueueSetting = QueueSetting::Retry(RetrySetting::MaxAttempts(None));

fn failure(delay_ms: u64) -> Settlement {
    Settlement::Nack(Nack::Retry { delay_ms: Some(delay_ms), error: Some("failed".into()) })
}

impl Fixture {
    fn standstills(&self) -> Vec<Standstill> {
        let grants = Grants::unrestricted(NamespaceId::DEFAULT);
        let mut found = Vec::new();
        let scan = Scan::standstills(&grants, Time(self.time), |standstill| found.push(standstill));
        self.state.finish(scan).expect("a readable checkpoint");
        found
    }

    fn problems(&self) -> Vec<QueueProblem> {
        self.standstills().into_iter().map(|standstill| standstill.problem).collect()
    }

    /// Lets the workers `act` until the threshold. Checks that `problem` is the only one then, and that there was none before.
    #[track_caller]
    fn await_problem(&mut self, problem: QueueProblem, mut act: impl FnMut(&mut Self)) -> Standstill {
        for _ in 0..STANDSTILL_MS / STEP_MS {
            act(self);
            self.advance(STEP_MS - 1);
            assert_eq!(self.problems(), [], "at {} ms", self.time);
            self.advance(1);
        }
        assert_eq!(self.problems(), [problem]);
        self.standstills().remove(0)
    }

    /// Lets the workers `act` for several times the threshold, and checks that nothing is reported.
    #[track_caller]
    fn assert_quiet(&mut self, mut act: impl FnMut(&mut Self)) {
        for _ in 0..5 * STANDSTILL_MS / STEP_MS {
            act(self);
            self.advance(STEP_MS);
            assert_eq!(self.problems(), [], "at {} ms", self.time);
        }
    }

    fn settle_last(&mut self, consumer: ConsumerId, settlement: Settlement) {
        let (tag, _) = self.leased(consumer).pop().expect("a lease");
        self.settle(consumer, tag..=tag, settlement);
    }

    /// Declares a queue as an AMQP client does.
    fn declare(&mut self, queue: &str, arguments: &[(&str, Value)]) {
        let arguments = arguments.iter().map(|(name, value)| ((*name).to_owned(), value.clone())).collect();
        let declaration = QueueDeclaration { durable: true, auto_delete: false, exclusive: false, arguments };
        let change = Box::new(RoutingChange::DeclareQueue { name: name(queue), declaration });
        self.operate(Operation::Routing { connection: None, change }).expect("a valid declaration");
    }

    /// Declares `jobs`, whose messages move to `target` when their TTL ends.
    fn declare_delay_queue(&mut self, ttl_ms: u64) {
        let arguments = [
            ("x-message-ttl", Value::Integer(ttl_ms as i64)),
            ("x-dead-letter-exchange", Value::Text(String::new())),
            ("x-dead-letter-routing-key", Value::Text("target".into())),
        ];
        self.declare("jobs", &arguments);
    }

    /// Subscribes the queue `jobs` to the topic `events`.
    fn subscribe_jobs(&mut self, when_full: Option<WhenFull>) {
        let subscriber = Address::Queue(name("jobs"));
        self.operate(Operation::SetSubscription { subscriber, filter: name("events"), when_full }).expect("a queue");
    }

    fn filling(&self) -> Option<Filling> {
        self.standstills().into_iter().find_map(|standstill| match standstill.detail {
            Some(StandstillDetail::Filling(filling)) => Some(filling),
            _ => None,
        })
    }

    /// Registers the client `bob`, and sends it a message.
    fn fill_inbox(&mut self) {
        self.operate(Operation::Register { name: name("bob"), server: name("server") }).expect("a new client");
        self.send(Target::Client("bob"), SendOptions::default(), "");
    }
}

#[test]
fn missing_consumer_is_reported_from_the_first_message_until_one_connects() {
    let mut fixture = queue_with(&[]);
    fixture.assert_quiet(|_| {});
    let found = fixture.await_problem(QueueProblem::NoConsumer, |fixture| _ = fixture.send_runs(JOBS, &[""]));
    assert_eq!((found.place, found.count, found.duration_ms), (StandstillPlace::Queue(name("jobs")), 6, STANDSTILL_MS));
    let consumer = fixture.consume(1);
    fixture.ack_all(consumer);
    assert_eq!(fixture.problems(), []);
}

#[test]
fn hung_job_is_found_among_flowing_ones() {
    let mut fixture = queue_with(&[]);
    let hung = fixture.job_with(TASK, "export");
    let consumer = fixture.worker("jobs", 1, 2);
    let found = fixture.await_problem(QueueProblem::JobStuck, |fixture| {
        fixture.settle(consumer, 1..=1, RENEW);
        fixture.job_with(TASK, "mail");
        fixture.settle_last(consumer, Settlement::Ack);
    });
    let root = found.root.expect("a job");
    assert_eq!(
        (root.job, root.task, root.consumer.map(|it| it.id)),
        (Some(hung.id), Some(name("export")), Some(consumer))
    );
}

#[test]
fn long_job_is_stuck_only_once_it_stops_reporting_progress() {
    let mut fixture = queue_with(&[]);
    fixture.send_runs(JOBS, &[""; 2]);
    let consumer = fixture.worker("jobs", 1, 1);
    let report = |fixture: &mut Fixture| _ = fixture.settle(consumer, 1..=1, Settlement::Progress("more".into()));
    fixture.assert_quiet(report);
    report(&mut fixture);
    fixture.await_problem(QueueProblem::JobStuck, |fixture| _ = fixture.settle(consumer, 1..=1, RENEW));
}

#[test]
fn long_job_within_the_timeout_of_its_queue_raises_nothing() {
    let mut fixture = queue_with(&[QueueSetting::JobTimeoutMs(Some(10 * STANDSTILL_MS))]);
    fixture.send_runs(JOBS, &[""; 2]);
    let consumer = fixture.worker("jobs", 1, 1);
    fixture.assert_quiet(|fixture| _ = fixture.settle(consumer, 1..=1, RENEW));
}

#[test]
fn job_that_ignores_its_timeout_is_reported_while_it_keeps_its_lease() {
    let mut fixture = queue_with(&[QueueSetting::JobTimeoutMs(Some(1000)), QueueSetting::LeaseMs(10 * STANDSTILL_MS)]);
    fixture.send_runs(JOBS, &[""]);
    let consumer = fixture.worker("jobs", 1, 1);
    fixture.settle(consumer, 1..=1, RENEW);
    fixture.advance(1000);
    fixture.await_problem(QueueProblem::JobStuck, |_| {});
}

#[test]
fn wait_before_the_first_attempt_does_not_count_as_a_blocked_key() {
    let mut fixture = queue_with(&[]);
    fixture.send_runs(JOBS, &["order-7"; 3]);
    fixture.advance(5 * STANDSTILL_MS);
    let consumer = fixture.worker("jobs", 1, 1);
    fixture.settle_last(consumer, failure(10 * STANDSTILL_MS));
    fixture.await_problem(QueueProblem::KeyBlocked, |_| {});
}

#[test]
fn workers_that_take_nothing_are_reported() {
    let mut fixture = queue_with(&[]);
    let consumer = fixture.worker("jobs", 1, 1);
    let prefetch = Some(PrefetchChange { revision: 1, prefetch: 0 });
    fixture.run(Command::Settle { request_id: 0, consumer, started: Tag(0), settlements: Vec::new(), prefetch });
    fixture.send_runs(JOBS, &[""; 3]);
    assert_eq!(fixture.await_problem(QueueProblem::WorkersBusy, |_| {}).count, 3);
}

#[test]
fn worker_that_ends_a_long_wait_gets_time_to_start() {
    let mut fixture = queue_with(&[]);
    fixture.send_runs(JOBS, &[""; 3]);
    fixture.await_problem(QueueProblem::NoConsumer, |_| {});
    let consumer = fixture.worker("jobs", 1, 1);
    assert_eq!(fixture.leased(consumer).len(), 1);
    assert_eq!(fixture.problems(), []);
}

#[test]
fn redeliveries_are_no_progress() {
    for settlement in [failure(0), Settlement::Nack(Nack::Release)] {
        let mut fixture = queue_with(&[UNLIMITED_ATTEMPTS]);
        fixture.send_runs(JOBS, &[""]);
        let consumer = fixture.worker("jobs", 1, 1);
        fixture.await_problem(QueueProblem::JobsFailing, |fixture| fixture.settle_last(consumer, settlement.clone()));
        fixture.ack_all(consumer);
        assert_eq!(fixture.problems(), []);
    }
}

#[test]
fn failing_job_that_blocks_its_key_is_reported_while_other_jobs_flow() {
    let mut fixture = queue_with(&[]);
    fixture.send_runs(JOBS, &["order-7"; 3]);
    let consumer = fixture.worker("jobs", 1, 1);
    fixture.settle_last(consumer, failure(10 * STANDSTILL_MS));
    let found = fixture.await_problem(QueueProblem::KeyBlocked, |fixture| {
        fixture.send_runs(JOBS, &[""]);
        fixture.ack_all(consumer);
    });
    assert_eq!((found.count, found.root.and_then(|root| root.key)), (2, Some("order-7".to_owned())));
}

#[test]
fn messages_that_expire_without_a_consumer_are_reported_while_that_is_recent() {
    let mut fixture = queue_with(&[QueueSetting::TtlMs(Some(1000))]);
    fixture.send_runs(JOBS, &[""; 2]);
    fixture.advance(999);
    assert_eq!(fixture.problems(), []);
    fixture.advance(1);
    assert_eq!(fixture.problems(), [QueueProblem::MessagesExpired]);
    fixture.advance(STANDSTILL_MS);
    assert_eq!(fixture.problems(), []);
}

#[test]
fn full_queue_and_full_results_are_reported_at_once() {
    let limits = [KEEP_RESULTS, QueueSetting::MaxResultBytes(Some(1)), QueueSetting::MaxMessages(Some(2))];
    let mut fixture = queue_with(&limits);
    let consumer = fixture.worker("jobs", 1, 1);
    fixture.send_runs(JOBS, &[""]);
    assert_eq!(fixture.problems(), []);
    fixture.send_runs(JOBS, &[""]);
    assert_eq!(fixture.problems(), [QueueProblem::QueueFull]);
    fixture.ack_all(consumer);
    assert_eq!(fixture.problems(), [QueueProblem::ResultsFull]);
}

#[test]
fn dead_letters_are_reported_under_their_origin() {
    let mut fixture = queue_with(&[]);
    fixture.send_runs(JOBS, &[""]);
    let consumer = fixture.worker("jobs", 1, 1);
    fixture.settle_last(consumer, give_up("poison"));
    let [found] = &fixture.standstills()[..] else { panic!("{:?}", fixture.standstills()) };
    assert_eq!((&found.place, found.problem), (&StandstillPlace::Queue(name("jobs")), QueueProblem::DeadLetters));
    let settings = vec![QueueSetting::MaxMessages(Some(2))];
    fixture.operate(Operation::UpdateQueue { queue: name("jobs.dlq"), settings }).unwrap();
    assert_eq!(fixture.problems(), [QueueProblem::DeadLettersHigh, QueueProblem::DeadLetters]);
}

#[test]
fn dead_letters_that_wait_for_a_full_target_are_reported() {
    let mut fixture = Fixture::new();
    fixture.create("target", &[QueueSetting::MaxMessages(Some(1))]);
    fixture.declare_delay_queue(1000);
    fixture.send_runs(JOBS, &[""; 3]);
    fixture.advance(1000);
    fixture.finish_work();
    assert_eq!(fixture.problems(), [QueueProblem::DeadLettersWaiting, QueueProblem::QueueFull]);
    let found = fixture.standstills().remove(0);
    assert_eq!((found.count, found.root.and_then(|root| root.queue)), (2, Some(name("target"))));
}

#[test]
fn declined_jobs_are_reported_and_suspects_are_a_note() {
    let mut fixture = queue_with(&[NO_BACKOFF]);
    fixture.send_runs(JOBS, &[""]);
    let consumer = fixture.worker("jobs", 1, 1);
    fixture.settle_last(consumer, decline(1));
    let kinds = |fixture: &Fixture| Vec::from_iter(fixture.standstills().iter().map(|it| (it.problem, it.is_minor)));
    assert_eq!(kinds(&fixture), [(QueueProblem::JobsDeclined, false)]);

    let mut fixture = queue_with(&[NO_BACKOFF]);
    fixture.send_runs(JOBS, &[""]);
    for pid in [1, 2] {
        let consumer = fixture.worker("jobs", pid, 1);
        fixture.crash(consumer);
    }
    assert_eq!(kinds(&fixture), [(QueueProblem::JobsSuspected, true)]);
}

#[test]
fn mute_marks_a_problem_until_it_ends() {
    let mut fixture = queue_with(&[]);
    fixture.send_runs(JOBS, &[""]);
    let problem = Some(QueueProblem::NoConsumer);
    let duration_ms = Some(STANDSTILL_MS + 1);
    fixture.operate(Operation::MuteProblem { queue: name("jobs"), problem, muted: true, duration_ms }).unwrap();
    fixture.reload();
    assert!(fixture.await_problem(QueueProblem::NoConsumer, |_| {}).is_muted);
    fixture.advance(1);
    assert!(!fixture.standstills()[0].is_muted);
}

#[test]
fn delays_and_pauses_raise_nothing() {
    let mut fixture = Fixture::new();
    fixture.create("target", &[]);
    fixture.declare_delay_queue(10 * STANDSTILL_MS);
    fixture.send_runs(JOBS, &[""]);
    fixture.send(Target::Queue("target"), SendOptions { delay_ms: 10 * STANDSTILL_MS, ..SendOptions::default() }, "");
    fixture.assert_quiet(|_| {});

    let mut fixture = queue_with(&[QueueSetting::Paused(true)]);
    fixture.job_with(TASK, "export");
    fixture.assert_quiet(|_| {});
    fixture.pause(PauseTarget::Task(name("export")), true).unwrap();
    fixture.update(QueueSetting::Paused(false)).unwrap();
    fixture.assert_quiet(|_| {});
}

#[test]
fn rate_limit_raises_nothing() {
    let limit = RateLimit { count: 1, per_ms: 10 * STANDSTILL_MS, burst: 1 };
    let mut fixture = queue_with(&[QueueSetting::RateLimit(Some(limit))]);
    fixture.send_runs(JOBS, &[""; 3]);
    let consumer = fixture.worker("jobs", 1, 3);
    fixture.ack_all(consumer);
    fixture.assert_quiet(|_| {});
}

#[test]
fn celery_countdown_raises_nothing_but_hides_no_hung_task() {
    let mut fixture = queue_with(&[]);
    fixture.bound_consumer(4);
    fixture.job_with("eta", "2030-01-01T00:00:00+00:00");
    fixture.assert_quiet(|_| {});
    let hung = fixture.job_with(TASK, "export");
    let found = fixture.await_problem(QueueProblem::JobStuck, |_| {});
    assert_eq!(found.root.and_then(|root| root.job), Some(hung.id));
}

#[test]
fn inbox_is_reported_only_while_its_consumer_is_connected() {
    let mut fixture = Fixture::new();
    fixture.fill_inbox();
    let source = ConsumerSource::Inbox { registration: None };
    let attach = Attach::new(fixture.request_id(), "bob", source, Transport::Push("server"), 1);
    let consumer = fixture.attach(attach.at(Epoch(0)));
    assert_eq!(fixture.await_problem(QueueProblem::JobStuck, |_| {}).place, StandstillPlace::Inbox(name("bob")));
    fixture.run(Command::Detach { request_id: 0, consumer, epoch: Epoch(1), delivered: Some(0) });
    fixture.assert_quiet(|_| {});
}

#[test]
fn client_that_returns_from_a_long_absence_gets_time_to_ack() {
    let mut fixture = Fixture::new();
    fixture.fill_inbox();
    fixture.assert_quiet(|_| {});
    let source = ConsumerSource::Inbox { registration: None };
    let attach = Attach::new(fixture.request_id(), "bob", source, Transport::Push("server"), 1);
    fixture.attach(attach.at(Epoch(0)));
    fixture.await_problem(QueueProblem::JobStuck, |_| {});
}

#[test]
fn open_cursor_that_does_not_move_is_reported() {
    let mut fixture = Fixture::with_topic(Retention::default());
    let attach = Attach::cursor(fixture.request_id(), "events", name("audit"), Start::Earliest);
    fixture.attach(attach.at(Epoch(0)));
    fixture.assert_quiet(|_| {});
    fixture.send_runs(EVENTS, &[""; 2]);
    let found = fixture.await_problem(QueueProblem::JobStuck, |_| {});
    assert_eq!((found.place, found.count), (StandstillPlace::Cursor { topic: name("events"), name: name("audit") }, 2));
}

#[test]
fn message_that_becomes_due_in_an_idle_queue_gets_time_for_a_consumer() {
    let mut fixture = queue_with(&[]);
    fixture.send(JOBS, SendOptions { delay_ms: 5 * STANDSTILL_MS, ..SendOptions::default() }, "");
    fixture.assert_quiet(|_| {});
    fixture.await_problem(QueueProblem::NoConsumer, |_| {});
}

#[test]
fn topic_is_reported_before_its_quota_rejects_publishes() {
    let mut fixture = Fixture::with_topic(Retention::default());
    fixture.limit_logs_to(20);
    let mut percents = Vec::new();
    for count in [13, 1, 6] {
        fixture.send_singly(EVENTS, SendOptions::default(), "", count);
        percents.push(Vec::from_iter(fixture.standstills().into_iter().map(|it| (it.place, it.count))));
    }
    let topic = |percent| vec![(StandstillPlace::Topic(name("events")), percent)];
    assert_eq!(percents, [vec![], topic(75), topic(105)]);
    fixture.retain(Some(Retention { max_bytes: Some(1 << 20), ..Retention::default() }));
    assert_eq!(fixture.problems(), []);
}

/// With the queue `jobs`, which has the default subscription to `events`. It is paused, so that it lacks no consumer.
fn paused_subscriber(settings: &[QueueSetting]) -> Fixture {
    let mut fixture = queue_with(&[settings, &[QueueSetting::Paused(true)]].concat());
    fixture.subscribe_jobs(None);
    fixture
}

#[test]
fn subscriber_is_reported_from_half_of_its_limit_and_once_when_it_is_full() {
    let mut fixture = paused_subscriber(&[QueueSetting::MaxMessages(Some(10))]);
    fixture.send_runs(EVENTS, &[""; 4]);
    assert_eq!(fixture.problems(), []);
    fixture.send_runs(EVENTS, &[""]);
    let found = fixture.filling().expect("a problem");
    assert_eq!((found.route, found.percent), (BlockingRoute::Subscription("events".into()), 50));
    assert!(found.left_ms.is_some() && !found.is_full);
    fixture.advance(2 * STANDSTILL_MS);
    assert_eq!(fixture.filling().map(|it| it.left_ms), Some(None));

    let problem = Some(QueueProblem::QueueFull);
    fixture.operate(Operation::MuteProblem { queue: name("jobs"), problem, muted: true, duration_ms: None }).unwrap();
    assert!(fixture.standstills()[0].is_muted);
    fixture.send_runs(EVENTS, &[""; 5]);
    assert_eq!(
        (fixture.problems(), fixture.filling().map(|it| it.is_full)),
        (vec![QueueProblem::QueueFull], Some(true))
    );
}

#[test]
fn old_backlog_is_reported_while_it_would_reach_the_limit_within_a_day() {
    let publish = |fixture: &mut Fixture| _ = fixture.send_runs(EVENTS, &[""]);
    let mut fixture = paused_subscriber(&[QueueSetting::MaxMessages(Some(1000))]);
    fixture.await_problem(QueueProblem::QueueFull, publish);
    assert_eq!(fixture.filling().and_then(|it| it.left_ms), Some(994 * STEP_MS));
    fixture.advance(STANDSTILL_MS);
    assert_eq!(fixture.problems(), []);

    paused_subscriber(&[QueueSetting::MaxMessages(Some(100_000))]).assert_quiet(publish);
    let expiring = [QueueSetting::MaxMessages(Some(1000)), QueueSetting::TtlMs(Some(2 * STANDSTILL_MS))];
    paused_subscriber(&expiring).assert_quiet(publish);
}

#[test]
fn burst_behind_one_old_message_raises_nothing() {
    let mut fixture = paused_subscriber(&[QueueSetting::MaxMessages(Some(100_000))]);
    fixture.send_runs(EVENTS, &[""]);
    fixture.advance(10 * STANDSTILL_MS);
    fixture.send_runs(EVENTS, &[""; 200]);
    assert_eq!(fixture.problems(), []);
}

#[test]
fn subscriber_that_drains_raises_nothing() {
    let mut fixture = queue_with(&[QueueSetting::MaxMessages(Some(10))]);
    fixture.subscribe_jobs(None);
    fixture.send_runs(EVENTS, &[""; 9]);
    fixture.advance(2 * STEP_MS);
    assert_eq!(fixture.problems(), [QueueProblem::QueueFull]);
    let consumer = fixture.worker("jobs", 1, 1);
    fixture.ack_all(consumer);
    assert_eq!(fixture.problems(), []);
}

#[test]
fn subscriber_that_makes_no_publisher_wait_raises_nothing() {
    let mut fixture = paused_subscriber(&[QueueSetting::MaxMessages(Some(10))]);
    fixture.send_runs(EVENTS, &[""; 6]);
    assert_eq!(fixture.problems(), [QueueProblem::QueueFull]);
    fixture.subscribe_jobs(Some(WhenFull::Skip));
    assert_eq!(fixture.problems(), []);
    fixture.subscribe_jobs(Some(WhenFull::Reject));
    fixture.update(QueueSetting::Overflow(Overflow::DropOldest)).unwrap();
    assert_eq!(fixture.problems(), []);
}

#[test]
fn queue_on_amq_topic_is_reported_by_its_length_limit_unless_it_skips() {
    for (when_full, expected) in [(None, Some(BlockingRoute::Binding)), (Some("skip"), None)] {
        let mut fixture = Fixture::new();
        let overflow = Value::Text("reject-publish".into());
        fixture.declare("jobs", &[("x-max-length", Value::Integer(10)), ("x-overflow", overflow)]);
        let arguments = when_full.into_iter().map(|it| ("x-when-full".to_owned(), Value::Text(it.into()))).collect();
        let target = BindingTarget::Queue(name("jobs"));
        let binding = Binding { source: name("amq.topic"), target, key: "#".to_owned(), arguments };
        let change = Box::new(RoutingChange::Bind(binding));
        fixture.operate(Operation::Routing { connection: None, change }).unwrap();
        fixture.send_runs(JOBS, &[""; 5]);
        assert_eq!(fixture.filling().map(|it| it.route), expected);
    }
}

#[test]
fn inbox_is_reported_only_if_it_rejects_publishes() {
    let mut fixture = Fixture::new();
    fixture.limit_logs_to(10);
    fixture.fill_inbox();
    fixture.send_singly(Target::Client("bob"), SendOptions::default(), "", 6);
    for (when_full, expected) in [(None, None), (Some(WhenFull::Reject), Some(StandstillPlace::Inbox(name("bob"))))] {
        let subscriber = Address::Inbox(name("bob"));
        fixture.operate(Operation::SetSubscription { subscriber, filter: name("events"), when_full }).unwrap();
        assert_eq!(fixture.standstills().pop().map(|it| it.place), expected);
    }
}

#[test]
fn unstated_skip_of_an_empty_queue_is_a_note_until_someone_chooses() {
    let subscribed_at = |level| {
        let mut fixture = Fixture::at_level(level);
        fixture.create("jobs", &[]);
        let subscriber = Address::Queue(name("jobs"));
        fixture
            .operate(Operation::Subscribe { subscriber, filter: name("events"), when_full: WhenFull::Skip })
            .unwrap();
        fixture
    };
    assert_eq!(subscribed_at(FeatureLevel(4)).problems(), []);
    for choice in [WhenFull::Skip, WhenFull::Reject] {
        let mut fixture = subscribed_at(FeatureLevel::SUPPORTED);
        let found = Vec::from_iter(fixture.standstills().into_iter().map(|it| (it.detail, it.is_minor)));
        assert_eq!(found, [(Some(StandstillDetail::UnstatedSkip { filter: "events".into() }), true)]);
        fixture.subscribe_jobs(Some(choice));
        assert_eq!(fixture.problems(), []);
    }
}
