//! The job pipeline workload.
//!
//! Every client sends jobs and works on them. Workers send results to a second queue and to a topic by ack-and-send. One
//! client sends requests to a queue of responders. The first client also consumes an inbox with nacks, and acts as the
//! operator, who ends each stage after the faults by waiting until no message is left.

mod inbox;
mod operator;
mod sender;
mod worker;

use std::sync::Arc;

use futures::future::{try_join, try_join_all, try_join3};
use restante_client::{Client, Error};
use restante_proto::operation::Operation;
use restante_proto::queue::{QueueSetting, RetrySetting};
use restante_proto::sharing::{Address, WhenFull};
use restante_proto::{ErrorCode, limits};
use restante_runtime::BoxFuture;

use self::operator::Operator;
use self::sender::Sender;
use super::calls::{AMPLE, LATER_STAGES, name, outcome_of, persist};
use super::client::{IdleTracker, fork_context};
use crate::history::{CallOutcome, JobEvent, Journal, Observation, Place, Process};
use crate::plan::Plan;
use crate::scenario::ClientContext;

/// The topic to which [`Place::Jobs`] subscribes.
const INTAKE_TOPIC: &str = "pipeline.intake";
/// The topic of results, and the filter by which [`Place::Audit`] subscribes to it.
const DONE_TOPIC: &str = "pipeline.done.ok";
const DONE_FILTER: &str = "pipeline.done.*";
/// The header of a job that is not due before the run ends. The operator cancels it.
const PARKED_HEADER: &str = "parked";

pub(super) async fn run(
    mut ctx: ClientContext,
    client: Client,
    is_operator: bool,
    idle: Arc<IdleTracker>,
) -> Result<(), String> {
    set_up(&ctx.plan, &client).await?;
    let clients = ctx.plan.client_names();
    let index = clients.iter().position(|client| *client == ctx.process.client).unwrap_or(0);
    let mut consumers: Vec<BoxFuture<'static, Result<(), String>>> = Vec::new();
    for (turn, place) in Place::QUEUES.into_iter().enumerate() {
        let workers = match place {
            Place::Jobs => clients.len(),
            Place::Results | Place::Responders => 2,
            _ => 1,
        };
        if (index + turn) % clients.len() < workers {
            consumers.push(Box::pin(worker::run(fork_context(&mut ctx), client.clone(), place)));
        }
    }
    if is_operator {
        consumers.push(Box::pin(inbox::run(fork_context(&mut ctx), client.clone())));
    }
    let sender = Sender::new(fork_context(&mut ctx), client.clone(), index + 1 == clients.len());
    let operator = is_operator.then(|| Operator::new(fork_context(&mut ctx), client));
    try_join(try_join_all(consumers), drive(&ctx, sender, operator, &idle)).await.map(drop)
}

/// Sends and operates during the faults, and then finishes each stage.
async fn drive(
    ctx: &ClientContext,
    (mut jobs, mut requests): (Sender, Option<sender::Requests>),
    mut operator: Option<Operator>,
    idle: &IdleTracker,
) -> Result<(), String> {
    let requesting = try_join_all(requests.iter_mut().map(sender::Requests::send_during_faults));
    let operating = try_join_all(operator.iter_mut().map(Operator::meddle));
    try_join3(jobs.send_during_faults(), requesting, operating).await?;
    for stage in LATER_STAGES {
        ctx.stages.reached(stage).await;
        let is_current = ctx.stages.current() == stage;
        if is_current && stage.is_service() {
            jobs.send_some(3).await?;
            try_join_all(requests.iter_mut().map(sender::Requests::send_until_answered)).await?;
        }
        Recorder::new(ctx).write(JobEvent::DoneSending(stage));
        if let Some(operator) = operator.as_mut().filter(|_| is_current) {
            operator.wait_until_drained(stage).await?;
        }
        idle.mark_idle(stage);
    }
    Ok(())
}

/// The shortest lease: several round trips through the log, and less than any grace period.
fn lease_ms(plan: &Plan) -> u64 {
    400 + 20 * (plan.latency.end().0 + plan.tick.0)
}

/// Creates whatever another client has not created yet.
async fn set_up(plan: &Plan, client: &Client) -> Result<(), String> {
    let retry = |max_attempts| {
        let backoff = [RetrySetting::BackoffMs(Place::BACKOFF_MS), RetrySetting::MaxBackoffMs(Place::MAX_BACKOFF_MS)];
        backoff.into_iter().chain([RetrySetting::MaxAttempts(max_attempts)])
    };
    let create = |place: Place| {
        let mut settings = vec![
            QueueSetting::LeaseMs(lease_ms(plan)),
            QueueSetting::GraceMs(limits::CLOSED_GRACE_MS + 500),
            QueueSetting::MaxMessages(Some(AMPLE)),
            QueueSetting::MaxBytes(Some(AMPLE)),
        ];
        settings.extend(retry(place.dead_letter_queue().map(|_| Place::MAX_ATTEMPTS)).map(QueueSetting::Retry));
        Operation::CreateQueue { queue: name(place.name()), settings }
    };
    let subscribe = |place: Place, filter| Operation::Subscribe {
        subscriber: Address::Queue(name(place.name())),
        filter: name(filter),
        when_full: WhenFull::Reject,
    };
    let inbox_retry = Operation::UpdateInboxRetry {
        client: name(Place::Inbox.name()),
        settings: retry(Some(Place::MAX_ATTEMPTS)).collect(),
    };
    let apply = |operation: Operation| {
        persist("setting up the pipeline", move || {
            let operation = operation.clone();
            async move { unless_present(client.operate(operation).await) }
        })
    };
    let register = persist("registering", || async { unless_present(client.register(Place::Inbox.name()).await) });
    try_join(register, try_join_all(Place::QUEUES.map(create).map(apply))).await?;
    let rest = [subscribe(Place::Jobs, INTAKE_TOPIC), subscribe(Place::Audit, DONE_FILTER), inbox_retry];
    try_join_all(rest.map(apply)).await.map(drop)
}

fn unless_present<T>(created: Result<T, Error>) -> Result<(), Error> {
    match created {
        Ok(_) | Err(Error::Rejected(ErrorCode::QueueExists | ErrorCode::AlreadyRegistered { .. })) => Ok(()),
        Err(error) => Err(error),
    }
}

/// Writes one process's entries to the journal.
#[derive(Clone)]
struct Recorder {
    journal: Journal,
    process: Process,
}

impl Recorder {
    fn new(ctx: &ClientContext) -> Self {
        Self { journal: ctx.journal.clone(), process: ctx.process.clone() }
    }

    fn write(&self, event: JobEvent) {
        self.journal.write(&self.process, Observation::Job(event));
    }

    /// Writes the entry that starts something with a new id, and returns that id.
    fn start(&self, event: impl FnOnce(u64) -> JobEvent) -> u64 {
        let id = self.journal.next_request();
        self.write(event(id));
        id
    }

    /// Records the result of a call, and returns whether it succeeded.
    fn finish<T>(&self, call: u64, result: &Result<T, Error>) -> bool {
        let outcome = outcome_of(result);
        let is_done = outcome == CallOutcome::Done;
        self.write(JobEvent::Returned { call, outcome });
        is_done
    }
}
