//! API tour workload: draws the options that the other workloads leave out, and checks the effect of each.
//!
//! The tour consists of *episodes*. Each is a short script on names of its own, so it knows exactly what every response
//! must be. When a request's outcome is unknown, the episode is abandoned and later starts again under new names. All
//! episodes must complete, at the latest after the faults have ended.
//!
//! The tour keeps no journal, and it broadcasts to every inbox. It therefore replaces all other workloads of a run.

mod access;
mod catalog;
mod episode;
mod native;
mod operations;
mod overview;
mod queues;
mod reading;
mod replay;
mod sending;

use std::collections::VecDeque;
use std::time::Duration;

use futures::future::{BoxFuture, Either, join_all, select};
use parking_lot::Mutex;
use rand::RngExt;
use rand::seq::SliceRandom;
use restante_runtime as runtime;

use self::episode::{Episode, Step, Stop};
use self::sending::Route;
use super::client::{IdleTracker, SERVICE_STAGES, fork_context};
use super::login;
use super::violation::report_violation;
use crate::env::runtime::trace;
use crate::guarantee::Guarantee;
use crate::scenario::{ClientContext, Stage};

/// Number of episodes that run at the same time.
const CONCURRENCY: usize = 8;
/// How often an episode may be abandoned after the faults have ended.
const ATTEMPTS_MAX: u32 = 8;
/// Delay before an abandoned episode is replaced by the next.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// An episode's name and its steps.
type Script = (&'static str, for<'a> fn(&'a mut Episode) -> BoxFuture<'a, Step>);

/// The episodes that affect only their own names.
const SCRIPTS: &[Script] = &[
    ("single sends", |episode| Box::pin(sending::message_fields(episode, Route::Single))),
    ("batch sends", |episode| Box::pin(sending::message_fields(episode, Route::Batch))),
    ("producer sends", |episode| Box::pin(sending::message_fields(episode, Route::Producer))),
    ("WebSocket sends", |episode| Box::pin(sending::message_fields(episode, Route::Socket))),
    ("requests", |episode| Box::pin(sending::message_fields(episode, Route::Request))),
    ("results of a lease", |episode| Box::pin(sending::message_fields(episode, Route::AckLease))),
    ("results of an inbox message", |episode| Box::pin(sending::message_fields(episode, Route::AckInbox))),
    ("results of a commit", |episode| Box::pin(sending::message_fields(episode, Route::Commit))),
    ("single jobs", |episode| Box::pin(sending::queue_fields(episode, Route::Single))),
    ("batch jobs", |episode| Box::pin(sending::queue_fields(episode, Route::Batch))),
    ("producer jobs", |episode| Box::pin(sending::queue_fields(episode, Route::Producer))),
    ("WebSocket jobs", |episode| Box::pin(sending::queue_fields(episode, Route::Socket))),
    ("requests to a queue", |episode| Box::pin(sending::queue_fields(episode, Route::Request))),
    ("jobs from a lease", |episode| Box::pin(sending::queue_fields(episode, Route::AckLease))),
    ("jobs from an inbox message", |episode| Box::pin(sending::queue_fields(episode, Route::AckInbox))),
    ("jobs from a commit", |episode| Box::pin(sending::queue_fields(episode, Route::Commit))),
    ("destinations in the path", |episode| Box::pin(sending::path_fields(episode))),
    ("raw options", |episode| Box::pin(sending::raw_options(episode))),
    ("raw requests", |episode| Box::pin(sending::raw_requests(episode))),
    ("replies", |episode| Box::pin(sending::replies(episode))),
    ("idempotency keys", |episode| Box::pin(sending::idempotency_keys(episode))),
    ("raw payloads", |episode| Box::pin(sending::raw_payloads_and_receipts(episode))),
    ("producers", |episode| Box::pin(sending::producers(episode))),
    ("peeks", |episode| Box::pin(reading::peeks(episode))),
    ("inbox streams", |episode| Box::pin(reading::streams(episode))),
    ("consumers", |episode| Box::pin(reading::consumers(episode))),
    ("retention", |episode| Box::pin(reading::retention(episode))),
    ("byte limit", |episode| Box::pin(reading::byte_limit(episode))),
    ("overflow", |episode| Box::pin(reading::overflow(episode))),
    ("legacy routes", |episode| Box::pin(reading::legacy_routes(episode))),
    ("queue settings", |episode| Box::pin(queues::settings(episode))),
    ("queued messages", |episode| Box::pin(queues::messages(episode))),
    ("leases", |episode| Box::pin(queues::leases(episode))),
    ("lease deadlines", |episode| Box::pin(queues::deadlines(episode))),
    ("ack-and-send", |episode| Box::pin(queues::ack_and_send(episode))),
    ("inbox nacks", |episode| Box::pin(queues::inbox_nacks(episode, false))),
    ("WebSocket nacks", |episode| Box::pin(queues::inbox_nacks(episode, true))),
    ("inbox attempts", |episode| Box::pin(queues::inbox_attempts(episode))),
    ("topic reads", |episode| Box::pin(replay::reads(episode))),
    ("topic retention", |episode| Box::pin(replay::retention(episode))),
    ("cursor places", |episode| Box::pin(replay::cursor_places(episode))),
    ("cursor reads", |episode| Box::pin(replay::cursor_reads(episode))),
    ("subscriptions", |episode| Box::pin(replay::subscriptions(episode))),
    ("scheduled messages", |episode| Box::pin(replay::scheduled(episode))),
    ("clients", |episode| Box::pin(catalog::clients(episode))),
    ("presence", |episode| Box::pin(catalog::presence(episode))),
    ("topics", |episode| Box::pin(catalog::topics(episode))),
    ("overviews", |episode| Box::pin(overview::listings(episode))),
    ("history", |episode| Box::pin(overview::history(episode))),
    ("wide names", |episode| Box::pin(catalog::wide_names(episode))),
    ("users and roles", |episode| Box::pin(access::users_and_roles(episode))),
    ("credentials", |episode| Box::pin(access::credentials(episode))),
    ("logins", |episode| Box::pin(access::logins(episode))),
    ("namespaces", |episode| Box::pin(access::namespaces(episode))),
    ("status", |episode| Box::pin(operations::status(episode))),
    ("cluster view", |episode| Box::pin(operations::cluster_view(episode))),
    ("common headers", |episode| Box::pin(operations::common_headers(episode))),
    ("internal commands", |episode| Box::pin(operations::internal_commands(episode))),
    ("native operations", |episode| Box::pin(native::operations(episode))),
    ("native cursors", |episode| Box::pin(native::cursors(episode))),
    ("every send", |episode| Box::pin(native::every_command(episode, &["SendBatch", "SendWithOptions"]))),
    ("every operation", |episode| Box::pin(native::every_command(episode, &["Operate"]))),
    ("every consumer command", |episode| Box::pin(native::every_command(episode, &["Attach", "Settle", "Detach"]))),
    ("every session command", |episode| Box::pin(native::every_command(episode, &["UpdateSession"]))),
    ("every query", |episode| Box::pin(native::every_query(episode))),
    ("backup", |episode| Box::pin(operations::backup(episode))),
];

/// The episodes that affect the whole cluster. They run last, one at a time.
const FINAL_SCRIPTS: &[Script] = &[
    ("broadcasts", |episode| Box::pin(sending::broadcasts(episode))),
    ("raw and delayed broadcasts", |episode| Box::pin(sending::raw_and_delayed_broadcasts(episode))),
    ("membership", |episode| Box::pin(operations::membership(episode))),
    ("quotas", |episode| Box::pin(operations::quotas(episode))),
    ("drain and transfer", |episode| Box::pin(operations::drain_and_transfer(episode))),
    // Last, because no message fits an inbox while it runs.
    ("key limits", |episode| Box::pin(operations::key_limits(episode))),
];

/// The episodes that have not completed, each with its number of attempts since the faults ended.
type Pending = Mutex<VecDeque<(Script, u32)>>;

/// Runs the tour on the first client. The other clients stay idle.
pub(super) async fn run(mut ctx: ClientContext) -> Result<(), String> {
    let (stages, idle) = (ctx.stages.clone(), IdleTracker::new(1, &ctx));
    let is_first = ctx.plan.client_names().first() == Some(&ctx.process.client);
    let queue = |scripts: &[Script]| scripts.iter().filter(|_| is_first).map(|script| (*script, 0)).collect();
    let (mut shuffled, last): (VecDeque<_>, VecDeque<_>) = (queue(SCRIPTS), queue(FINAL_SCRIPTS));
    shuffled.make_contiguous().shuffle(&mut ctx.rng);
    let pending = Mutex::new(shuffled);
    // Clients must be silent while the cluster heals, so the running episodes are cancelled.
    let during_faults = async {
        login::set_up(&ctx).await?;
        run_all(&mut ctx, &pending, CONCURRENCY).await;
        Ok::<_, String>(())
    };
    if let Either::Left((result, _)) = select(Box::pin(during_faults), Box::pin(stages.reached(Stage::Core))).await {
        result?;
    }
    for (healing, service) in SERVICE_STAGES {
        idle.wait_for_service(&stages, healing, service).await;
        if service == Stage::Service {
            login::set_up(&ctx).await?;
            run_all(&mut ctx, &pending, CONCURRENCY).await;
            run_all(&mut ctx, &Mutex::new(last.clone()), 1).await;
        }
        idle.mark_idle(service);
    }
    stages.reached(Stage::Stop).await;
    Ok(())
}

async fn run_all(ctx: &mut ClientContext, pending: &Pending, concurrency: usize) {
    let workers: Vec<_> = (0..concurrency).map(|_| work(fork_context(ctx), pending)).collect();
    join_all(workers).await;
}

/// Runs pending episodes until none is left.
async fn work(mut ctx: ClientContext, pending: &Pending) {
    loop {
        let is_calm = ctx.stages.have_reached(Stage::Service);
        if !is_calm && !pending.lock().is_empty() {
            // Spread the episodes over the fault stage.
            let pause = ctx.rng.random_range(0..=ctx.plan.duration.0 / 8);
            runtime::sleep(Duration::from_millis(pause)).await;
        }
        let Some(((name, steps), attempts)) = pending.lock().pop_front() else { return };
        let attempts = attempts + u32::from(is_calm);
        let mut requeue = Requeue { pending, entry: Some(((name, steps), attempts)) };
        let mut episode = Episode::new(fork_context(&mut ctx));
        let (client, prefix) = (&ctx.process.client, episode.name(""));
        trace("tour", &format!("starts the episode \"{name}\" on {prefix}*"));
        let (guarantee, problem) = match steps(&mut episode).await {
            Ok(()) => {
                requeue.entry = None;
                continue;
            }
            Err(Stop::Abandoned(reason)) if attempts < ATTEMPTS_MAX => {
                trace("tour", &format!("abandons the episode \"{name}\": {reason}"));
                runtime::sleep(RETRY_INTERVAL).await;
                continue;
            }
            Err(Stop::Abandoned(reason)) => {
                (Guarantee::Available, format!("{attempts} times without faults, {reason}"))
            }
            Err(Stop::Wrong(problem)) => (Guarantee::Honest, problem),
        };
        return report_violation(guarantee, &format!("in the episode \"{name}\" of {client}, {problem}"));
    }
}

/// Puts an episode back in the queue unless it has completed, also if it is cancelled.
struct Requeue<'a> {
    pending: &'a Pending,
    entry: Option<(Script, u32)>,
}

impl Drop for Requeue<'_> {
    fn drop(&mut self) {
        self.pending.lock().extend(self.entry.take());
    }
}
