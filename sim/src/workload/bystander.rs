//! A well-behaved application runs a few jobs, one after another, beside the plan's [`Neighbour`].
//!
//! This runs after the other clients have left, in a namespace of its own. The application is that namespace's administrator.
//! The neighbour may manage only its own queue, so a limit on that queue must not block the application's publishes.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use parking_lot::Mutex;
use rand::RngExt as _;
use restante_proto::messaging::internal::ANONYMOUS;
use restante_proto::messaging::sharing::{Address, Recipients, WhenFull};
use restante_proto::queue::{Nack, QueueSetting, RetrySetting};
use restante_proto::request::operation::Operation;
use restante_proto::routing::ExchangeKind;
use restante_proto::routing::headers::{EXCHANGE, ROUTING_KEY};
use restante_proto::security::access::{AccessChange, ListChange};
use restante_proto::security::auth::DEFAULT_NAMESPACE;
use restante_runtime as runtime;

use super::connection::Connection;
use super::task::{Task, until};
use super::topology::{bind, declare_exchange, declare_queue, number, text};
use super::{admin_login, elapsed, name};
use crate::checkers::limits::bystanders::{check_cost, deliveries_of};
use crate::env::context;
use crate::guarantee::{Guarantee, Subject, Violation};
use crate::history::{Action, CallId, Connect, Delivery, Label, Message, Observation, Reply, Settle, Source};
use crate::plan::{BYSTANDER, Neighbour, Protocol, Shared, Trouble};
use crate::transport::retry::RETRY_DELAY;

/// The application's queue.
const WORK: &str = "work";
/// The neighbour's user, role and queue, and the end of the payloads that it sends.
const NEIGHBOUR: &str = "neighbour";
/// The exchange, the topic or the delay queue.
const SHARED: &str = "shared";
/// What the neighbour may do. It may manage nothing that is shared.
const PERMISSIONS: [&str; 7] = [
    "manage queue:neighbour",
    "consume queue:neighbour",
    "send queue:neighbour",
    "send queue:work",
    "subscribe topic:shared",
    "subscribe exchange:shared",
    "publish exchange:shared",
];
/// Number of jobs that the application runs. The neighbour's trouble starts before half of them are done.
const JOBS: u32 = 6;
/// The concurrency of each consumer.
const SLOTS: u32 = 4;
/// The time in the delay queue, and between the attempts at a poisoned job, in milliseconds.
const DELAY_MS: u64 = 150;
/// How long the log is watched after the last job, to detect background work that the neighbour causes.
const IDLE_TIME: Duration = Duration::from_secs(2);

/// The connections of the application and of its neighbour.
struct Parties {
    setting: Neighbour,
    application: Arc<Connection>,
    neighbour: Arc<Connection>,
    /// The application's consumer.
    consumer: CallId,
    /// The job that the application has sent last, whose history explains a failure.
    last_job: Mutex<Option<Label>>,
}

impl Task {
    /// Runs the application beside its neighbour, and deletes both. Fails the run if a job is late or costs too much.
    pub async fn run_bystander(&mut self, setting: Neighbour) -> Option<()> {
        let admin = self.admin(DEFAULT_NAMESPACE).await;
        self.change_access(&admin, AccessChange::CreateNamespace { namespace: name(BYSTANDER), quotas: Vec::new() })
            .await;
        self.client.has_troubled_neighbour.store(true, Relaxed);
        let parties = self.set_up_parties(setting).await?;
        if let Err(text) = self.run_jobs(&parties).await {
            let text = format!("a neighbour holds up an application: with `neighbour {setting}`, {text}");
            let job = parties.last_job.lock().map(|job| Subject::Message(job.0));
            let subjects = job.into_iter().chain([Subject::Call(parties.consumer.0)]).collect();
            let violation = Violation { subjects, ..Violation::new(Guarantee::Bounded, text).at(elapsed()) };
            context::with(|run| run.report_violation(violation));
        }
        self.client.has_troubled_neighbour.store(false, Relaxed);
        self.close_all().await;
        let admin = self.admin(DEFAULT_NAMESPACE).await;
        self.change_access(&admin, AccessChange::DeleteNamespace { namespace: name(BYSTANDER), with_contents: true })
            .await;
        Some(())
    }

    async fn set_up_parties(&mut self, setting: Neighbour) -> Option<Parties> {
        let application = self.admin(BYSTANDER).await;
        let permissions = PERMISSIONS.map(|it| it.parse().expect("a permission")).into();
        let credentials = Some(self.add_user(&application, name(NEIGHBOUR), permissions).await?);
        let login = admin_login(self.plan(), Protocol::Library, DEFAULT_NAMESPACE);
        let neighbour = self.connect(Connect { credentials, ..login }, None).await?;

        let own_queue = self.neighbours_queue(setting.trouble);
        self.insist(&neighbour, Action::Operate(own_queue)).await;
        for operation in application_setup(setting.shares) {
            self.insist(&application, Action::Operate(operation)).await;
        }
        // The default policy makes publishers wait only for an owner who may manage the topic, so it must be as harmless as a skip.
        let when_full = self.rng.random_bool(0.25).then_some(WhenFull::Skip);
        if let Some(operation) = subscription(setting.shares, NEIGHBOUR, when_full) {
            self.insist(&neighbour, Action::Operate(operation)).await;
        }
        if setting.trouble != Trouble::Full && setting.shares != Shared::Worker {
            self.insist(&neighbour, consume(NEIGHBOUR)).await;
        }
        self.insist(&application, consume(WORK)).await;
        let consumer = application.consumers.lock().last()?.id;
        Some(Parties { setting, application, neighbour, consumer, last_job: Mutex::default() })
    }

    /// Creates the neighbour's queue. One that is going to be full has one of the limits that reject a message.
    fn neighbours_queue(&mut self, trouble: Trouble) -> Operation {
        let setting = match (trouble, self.rng.random_range(0..3)) {
            (Trouble::Full, 0) => {
                return declare_queue(NEIGHBOUR, [("x-max-length", number(1)), ("x-overflow", text("reject-publish"))]);
            }
            (Trouble::Full, 1) => QueueSetting::MaxMessages(Some(1)),
            (Trouble::Full, _) => QueueSetting::MaxBytes(Some(600)),
            _ => QueueSetting::Retry(RetrySetting::MaxAttempts(None)),
        };
        Operation::CreateQueue { queue: name(NEIGHBOUR), settings: vec![setting] }
    }

    async fn run_jobs(&mut self, parties: &Parties) -> Result<(), String> {
        // The timeout must expire before the runner's liveness bound, whose error would not name the neighbour.
        let timeout = self.plan().liveness_bound() / 2;
        let busy = self.start_period();
        let mut jobs = Vec::new();
        for number in 1..=JOBS {
            // The neighbour leaves one slot of the worker free, because a fully occupied worker may block the application.
            if number < SLOTS {
                self.act_as_neighbour(parties, number == SLOTS - 1).await;
            }
            let job = runtime::timeout(timeout, self.run_job(parties)).await;
            jobs.push(job.map_err(|_| format!("job {number} of {JOBS} was not done within {timeout:.3?}"))?);
        }
        self.check_period(busy)?;
        let idle = self.start_period();
        runtime::sleep(IDLE_TIME).await;
        self.check_period(idle)?;
        match jobs.into_iter().find(|job| self.is_cost_known() && self.count_runs(parties, *job) > 1) {
            Some(job) => Err(format!("the job {job} ran more than once")),
            None => Ok(()),
        }
    }

    /// Sends one of the neighbour's own jobs, if it has any. If `is_last`, also applies [`Trouble::Revoked`].
    async fn act_as_neighbour(&mut self, parties: &Parties, is_last: bool) {
        let Neighbour { shares, trouble } = parties.setting;
        if matches!(shares, Shared::DelayQueue | Shared::Worker) {
            let mut message = self.bare_message(NEIGHBOUR.as_bytes());
            if (shares, trouble) == (Shared::Worker, Trouble::Revoked) {
                message.options.delay_ms = DELAY_MS;
            }
            self.send_job(&parties.neighbour, shares, NEIGHBOUR, message).await;
        }
        if is_last && trouble == Trouble::Revoked {
            let revoke =
                AccessChange::UpdateRole { role: name(NEIGHBOUR), permissions: ListChange::Replace(Vec::new()) };
            self.change_access(&parties.application, revoke).await;
        }
    }

    /// Sends a job until it is accepted, and waits until the application has received it.
    async fn run_job(&mut self, parties: &Parties) -> Label {
        loop {
            let message = self.bare_message(&[b'x'; 100]);
            let job = Label::of(&message.payload).expect("a bare message has a label");
            *parties.last_job.lock() = Some(job);
            if self.send_job(&parties.application, parties.setting.shares, WORK, message).await {
                until(|| self.count_runs(parties, job) > 0).await;
                return job;
            }
            runtime::sleep(RETRY_DELAY).await;
        }
    }

    /// Sends a message to the shared resource. A delay queue passes it on to `queue`. Returns whether it was accepted.
    async fn send_job(&mut self, sender: &Arc<Connection>, shares: Shared, queue: &str, mut message: Message) -> bool {
        let to = match shares {
            Shared::Topic => Recipients::Topic(name(SHARED)),
            Shared::Worker => Recipients::Queue(name(WORK)),
            Shared::Exchange | Shared::DelayQueue => {
                message.headers = vec![(EXCHANGE.into(), SHARED.into()), (ROUTING_KEY.into(), queue.into())];
                Recipients::Exchange(SHARED.into())
            }
        };
        let outcome = self.send_to(sender, name(ANONYMOUS), to, message).await;
        matches!(outcome, Some(Ok(Reply::Sent(all))) if all.iter().flatten().any(|it| !it.is_rejection()))
    }

    /// How often the application has received `job`.
    fn count_runs(&self, parties: &Parties, job: Label) -> usize {
        self.client.ctx.journal.read(|history| {
            deliveries_of(job, &history.entries)
                .filter(
                    |it| matches!(it.observation, Observation::Received(consumer, _) if consumer == parties.consumer),
                )
                .count()
        })
    }

    /// Whether only the application and its neighbour write to the log. Faults and other operations add entries of their own.
    fn is_cost_known(&self) -> bool {
        self.plan().operations == 0 && self.plan().faults.is_empty()
    }

    fn start_period(&self) -> Period {
        self.client.ctx.journal.read(|it| Period { since: elapsed(), journal: it.entries.len(), log: it.ledger.len() })
    }

    fn check_period(&self, Period { since, journal, log }: Period) -> Result<(), String> {
        if !self.is_cost_known() {
            return Ok(());
        }
        let length = elapsed() - since;
        self.client.ctx.journal.read(|it| check_cost(&it.entries[journal..], (it.ledger.len() - log) as u64, length))
    }

    /// Works on a job as the neighbour would, if it is one of the neighbour's. Returns how to settle it, unless with an ack.
    pub async fn misbehave(&self, source: Option<&Source>, delivery: &Delivery) -> Option<Settle> {
        let is_troubled = || self.client.has_troubled_neighbour.load(Relaxed);
        let is_neighbours = delivery.payload.ends_with(NEIGHBOUR.as_bytes())
            || matches!(source, Some(Source::Queue { queue, .. }) if queue.as_str() == NEIGHBOUR);
        match self.plan().neighbour.filter(|_| is_neighbours && is_troubled())?.trouble {
            Trouble::Full => Some(Settle::Nack(Nack::DeadLetter { reason: "invalid".to_owned() })),
            Trouble::Poisoned => Some(Settle::Nack(Nack::Retry { delay_ms: Some(DELAY_MS), error: None })),
            Trouble::Hung => {
                until(|| !is_troubled()).await;
                None
            }
            Trouble::Revoked => None,
        }
    }
}

/// The start of a period whose cost is checked: the time, and the lengths of the journal and the log.
#[derive(Clone, Copy)]
struct Period {
    since: Duration,
    journal: usize,
    log: usize,
}

/// The operations that create the application's queue and the shared resource.
fn application_setup(shares: Shared) -> Vec<Operation> {
    let mut retries = vec![RetrySetting::MaxAttempts(None)];
    retries.extend((shares == Shared::Worker).then(|| RetrySetting::DeadLetterQueue(Some(name(NEIGHBOUR)))));
    let settings = retries.into_iter().map(QueueSetting::Retry).collect();
    let mut operations = vec![Operation::CreateQueue { queue: name(WORK), settings }];
    if matches!(shares, Shared::Exchange | Shared::DelayQueue) {
        operations.push(declare_exchange(SHARED, ExchangeKind::Fanout, None));
    }
    if shares == Shared::DelayQueue {
        let arguments = [("x-message-ttl", number(DELAY_MS)), ("x-dead-letter-exchange", text(""))];
        operations.extend([declare_queue(SHARED, arguments), bind(SHARED, "", SHARED)]);
    }
    operations.extend(subscription(shares, WORK, None));
    operations
}

/// The operation that binds `queue` to the shared exchange, or subscribes it to the shared topic with the policy `when_full`.
fn subscription(shares: Shared, queue: &str, when_full: Option<WhenFull>) -> Option<Operation> {
    let subscriber = Address::Queue(name(queue));
    match shares {
        Shared::Exchange => Some(bind(SHARED, "", queue)),
        Shared::Topic => Some(Operation::SetSubscription { subscriber, filter: name(SHARED), when_full }),
        Shared::DelayQueue | Shared::Worker => None,
    }
}

fn consume(queue: &str) -> Action {
    let label = Default::default();
    Action::Consume(Source::Queue {
        queue: name(queue),
        prefetch: SLOTS,
        lease_ms: None,
        auto_extend: true,
        label,
        is_worker: true,
    })
}
