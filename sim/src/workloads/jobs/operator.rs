//! The pipeline's operator.

use std::collections::BTreeSet;
use std::time::Duration;

use rand::RngExt;
use rand::seq::IndexedRandom;
use restante_client::{Address, Answer, Client, Error, Operation, Query};
use restante_proto::query::{QueueInfo, Scheduled};
use restante_proto::queue::{QueueSetting, RetrySetting};
use restante_proto::{Offset, limits};
use restante_runtime as runtime;

use super::{INTAKE_TOPIC, PARKED_HEADER, Recorder, lease_ms};
use crate::history::{JobEvent, JobOperation, Observation, Place};
use crate::scenario::{ClientContext, Stage};
use crate::workloads::calls::{draw_pause_ms, id_in, name, persist};
use crate::workloads::client::sleep_in_faults;

/// Number of actions during the faults.
const STEP_COUNT: u64 = 14;
/// How often the operator looks whether the pipeline is drained.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const PAGE_SIZE: u32 = limits::QUERY_RESULTS_MAX as u32;

pub(super) struct Operator {
    ctx: ClientContext,
    client: Client,
    recorder: Recorder,
}

/// A job that is not due yet.
struct ScheduledJob {
    schedule: Scheduled,
    message: u64,
    is_parked: bool,
}

impl Operator {
    pub(super) fn new(ctx: ClientContext, client: Client) -> Self {
        Self { recorder: Recorder::new(&ctx), ctx, client }
    }

    /// Pauses, changes settings, redrives, cancels and counts until the faults end.
    pub(super) async fn meddle(&mut self) -> Result<(), String> {
        let stages = self.ctx.stages.clone();
        loop {
            sleep_in_faults(&stages, Duration::from_millis(draw_pause_ms(&mut self.ctx, STEP_COUNT))).await;
            if stages.have_reached(Stage::Core) {
                return Ok(());
            }
            match self.ctx.rng.random_range(0..10) {
                0 => {
                    self.set_paused(true).await;
                    sleep_in_faults(&stages, Duration::from_millis(self.ctx.rng.random_range(0..1000))).await;
                    self.set_paused(false).await;
                }
                1 | 2 => {
                    let max = self.ctx.rng.random_range(1..=4);
                    let lease = QueueSetting::LeaseMs(lease_ms(&self.ctx.plan) * self.ctx.rng.random_range(1..=2u64));
                    let settings = vec![QueueSetting::Retry(RetrySetting::MaxAttempts(Some(max))), lease];
                    self.update(JobOperation::SetMaxAttempts(max), settings).await;
                }
                3..6 => {
                    let queue = name(Place::DeadJobs.name());
                    let redrive = Operation::Redrive { queue, to: None, from: Offset(0), up_to: None };
                    self.apply(JobOperation::Redrive, redrive).await;
                }
                6..9 => {
                    let scheduled = self.list_scheduled().await.unwrap_or_default();
                    if let Some(job) = scheduled.choose(&mut self.ctx.rng) {
                        self.cancel(job).await;
                    }
                }
                _ => drop(self.count().await),
            }
        }
    }

    /// Waits until all clients have finished sending in `stage`, and no message is left anywhere.
    pub(super) async fn wait_until_drained(&self, stage: Stage) -> Result<(), String> {
        loop {
            // Messages only move in the order of these reads, so none can escape them.
            let mut is_drained = self.have_all_sent(stage);
            let scheduled = self.list_scheduled().await;
            is_drained &= scheduled.as_ref().is_some_and(Vec::is_empty);
            for job in scheduled.iter().flatten().filter(|job| job.is_parked) {
                self.cancel(job).await;
            }
            let inbox =
                persist("reading an inbox", || self.client.query(Query::Inbox(name(Place::Inbox.name())))).await?;
            is_drained &= matches!(inbox, Answer::Inbox(inbox) if inbox.stats.held() == 0);
            let queues = self.count().await;
            // A pause that timed out can take effect at any time.
            if queues.iter().flatten().any(|queue| queue.settings.paused) {
                self.set_paused(false).await;
            }
            if is_drained && queues.is_some_and(|queues| queues.iter().all(|queue| queue.stats.held() == 0)) {
                return Ok(());
            }
            runtime::sleep(POLL_INTERVAL).await;
        }
    }

    fn have_all_sent(&self, stage: Stage) -> bool {
        self.ctx.journal.read_from(0, |entries| {
            let done = entries.iter().filter(|it| it.observation == Observation::Job(JobEvent::DoneSending(stage)));
            done.map(|entry| &entry.process.client).collect::<BTreeSet<_>>().len() == self.ctx.plan.clients as usize
        })
    }

    fn start(&self, operation: JobOperation) -> u64 {
        self.recorder.start(|call| JobEvent::Operating { call, operation })
    }

    async fn apply(&self, recorded: JobOperation, operation: Operation) {
        let call = self.start(recorded);
        self.recorder.finish(call, &self.client.operate(operation).await);
    }

    async fn update(&self, recorded: JobOperation, settings: Vec<QueueSetting>) {
        self.apply(recorded, Operation::UpdateQueue { queue: name(Place::Jobs.name()), settings }).await;
    }

    async fn set_paused(&self, paused: bool) {
        self.update(JobOperation::SetPaused(paused), vec![QueueSetting::Paused(paused)]).await;
    }

    async fn cancel(&self, job: &ScheduledJob) {
        let cancel = Operation::CancelScheduled { to: job.schedule.to.clone(), id: Some(job.schedule.id) };
        self.apply(JobOperation::Cancel(job.message), cancel).await;
    }

    /// Returns the pipeline's queues as of one instant, or `None` after a timeout.
    async fn count(&self) -> Option<Vec<QueueInfo>> {
        let call = self.start(JobOperation::Count);
        let answer = self.client.query(Query::Queues { after: None, limit: PAGE_SIZE }).await;
        self.recorder.finish(call, &answer);
        let Ok(Answer::Queues(page)) = answer else { return None };
        let place_of = |queue: &QueueInfo| Place::QUEUES.into_iter().find(|place| *place.name() == *queue.name);
        let count = |queue: &QueueInfo| Some((place_of(queue)?, queue.stats.counters, queue.stats.held()));
        self.recorder.write(JobEvent::Counted { call, queues: page.items.iter().filter_map(count).collect() });
        Some(page.items.into_iter().filter(|queue| place_of(queue).is_some()).collect())
    }

    /// Returns the jobs that are not due yet, or `None` after a timeout.
    async fn list_scheduled(&self) -> Option<Vec<ScheduledJob>> {
        let call = self.start(JobOperation::ListScheduled);
        let jobs = self.read_schedules().await;
        self.recorder.finish(call, &jobs);
        let jobs = jobs.ok()?;
        self.recorder.write(JobEvent::Listed { call, messages: jobs.iter().map(|job| job.message).collect() });
        Some(jobs)
    }

    async fn read_schedules(&self) -> Result<Vec<ScheduledJob>, Error> {
        let mut jobs = Vec::new();
        for to in [Address::Topic(name(INTAKE_TOPIC)), Address::Queue(name(Place::Jobs.name()))] {
            let mut page = Some(None);
            while let Some(after) = page.take() {
                let query = Query::Scheduled { to: Some(to.clone()), after, limit: PAGE_SIZE };
                let (answer, messages) = self.client.query_messages(query, Duration::ZERO).await?;
                let Answer::Scheduled { items, next } = answer else { break };
                page = next.map(Some);
                jobs.extend(items.into_iter().zip(messages).map(|(schedule, message)| ScheduledJob {
                    schedule,
                    message: id_in(&message.payload),
                    is_parked: message.header(PARKED_HEADER).is_some(),
                }));
            }
        }
        Ok(jobs)
    }
}
