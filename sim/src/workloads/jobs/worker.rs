//! A worker on one of the pipeline's queues. During the faults it settles jobs in every way, stalls, and closes its
//! consumer. Afterwards it only acks, except for poison jobs.

use std::pin::pin;
use std::time::Duration;

use futures::future::{Either, select};
use rand::RngExt;
use rand::seq::IndexedRandom;
use restante_client::{Client, ConsumeOptions, Delivery, Job, Message, Nack, Outgoing};
use restante_runtime as runtime;
use restante_runtime::Instant;

use super::{DONE_TOPIC, Recorder, lease_ms};
use crate::history::{JobAction, JobDelivery, JobEvent, JobMessage, JobSource, Place};
use crate::scenario::{ClientContext, Stage};
use crate::workloads::calls::{id_in, new_message, outcome_of, persist};
use crate::workloads::client::{chance, fork_context, sleep_in_faults, until_leaving};

/// One job in this many fails every attempt, until it is in a dead-letter queue.
const POISON_PERIOD: u64 = 11;

pub(super) async fn run(mut ctx: ClientContext, client: Client, place: Place) -> Result<(), String> {
    let (stages, recorder, queue) = (ctx.stages.clone(), Recorder::new(&ctx), client.queue(place.name()));
    while !stages.have_reached(Stage::Stop) {
        if place == Place::DeadJobs {
            // Leave the operator something to redrive.
            sleep_in_faults(&stages, Duration::from_millis(ctx.rng.random_range(0..6000))).await;
        }
        let (extends, lease_ms) = (chance(&mut ctx.rng, 50), lease_ms(&ctx.plan));
        let prefetch = *[1, 2, 8].choose(&mut ctx.rng).unwrap_or(&1);
        let mut options = ConsumeOptions::default().prefetch(prefetch).auto_extend(extends);
        if chance(&mut ctx.rng, 30) {
            options = options.lease(Duration::from_millis(lease_ms));
        }
        let id = recorder.start(|consumer| JobEvent::Consuming { consumer, lease_ms, extends });
        let mut consumer = persist("consuming a queue", || queue.consume_with(options.clone())).await?;
        let leaves = draw_leaving(&mut ctx);
        loop {
            let job = match select(pin!(until_leaving(&stages, leaves)), pin!(consumer.next())).await {
                Either::Left(_) => break,
                Either::Right((Some(Ok(job)), _)) => job,
                Either::Right((end, _)) => return Err(format!("the consumer of {place} ended: {end:?}")),
            };
            let lease = record_delivery(&recorder, id, place, &job);
            let work = process(fork_context(&mut ctx), job, lease, place, extends);
            if chance(&mut ctx.rng, 50) {
                work.await;
            } else {
                drop(runtime::spawn(work));
            }
        }
        recorder.write(JobEvent::Closing { consumer: id });
        if chance(&mut ctx.rng, 70) {
            outcome_of(&consumer.close().await);
        }
    }
    Ok(())
}

/// When a consumer that opens now closes, or `None` if it stays until the run ends.
pub(super) fn draw_leaving(ctx: &mut ClientContext) -> Option<Instant> {
    let lasts = Duration::from_millis(ctx.rng.random_range(200..6000));
    (!ctx.stages.have_reached(Stage::Core)).then(|| runtime::now() + lasts)
}

/// Records a delivery and returns its id.
pub(super) fn record_delivery(recorder: &Recorder, consumer: u64, place: Place, delivery: &Delivery) -> u64 {
    let dead_letter = delivery.dead_letter_info().map(|dead| {
        (dead.origin.name().map(ToString::to_string).unwrap_or_default(), dead.attempts, dead.error.clone())
    });
    recorder.start(|lease| {
        JobEvent::Delivered(JobDelivery {
            lease,
            consumer,
            message: id_in(&delivery.payload),
            place,
            offset: delivery.offset.0,
            // `delivery_count` also guesses from the redelivered flag.
            count: delivery.history.as_ref().map_or(0, |history| history.deliveries) + 1,
            attempt: delivery.attempt(),
            redelivered: delivery.redelivered,
            dead_letter,
        })
    })
}

/// Chooses how to settle a delivery.
pub(super) fn draw_action(ctx: &mut ClientContext, place: Place, delivery: &Delivery) -> JobAction {
    let can_fail = place.dead_letter_queue().is_some();
    let is_poison = can_fail && id_in(&delivery.payload).is_multiple_of(POISON_PERIOD);
    match ctx.rng.random_range(if ctx.stages.have_reached(Stage::Core) { 7 } else { 0 }..20) {
        0..2 => JobAction::Release,
        2..4 => JobAction::Retry(Some(ctx.rng.random_range(0..4u64) * 300)),
        4 => JobAction::Drop,
        5 if can_fail => JobAction::DeadLetter,
        5 | 6 => JobAction::Retry(None),
        _ if is_poison => JobAction::Retry(None),
        _ if place == Place::Responders => JobAction::AckAndSend,
        7..14 if can_fail => JobAction::AckAndSend,
        _ => JobAction::Ack,
    }
}

/// The nack that `action` stands for, if any.
pub(super) fn nack_of(action: JobAction, lease: u64) -> Option<Nack> {
    match action {
        JobAction::Release => Some(Nack::Release),
        JobAction::Retry(delay_ms) => Some(Nack::Retry { delay_ms, error: Some(JobAction::error(lease)) }),
        JobAction::DeadLetter => Some(Nack::DeadLetter { reason: JobAction::error(lease) }),
        _ => None,
    }
}

/// Records and returns the results of the ack-and-send `call`: one for a queue, and one for a topic.
pub(super) fn results(ctx: &mut ClientContext, call: u64) -> [Outgoing; 2] {
    [
        Outgoing::to_queue(Place::Results.name(), result(ctx, call, Place::Results)),
        Outgoing::to_topic(DONE_TOPIC, result(ctx, call, Place::Audit)),
    ]
}

fn result(ctx: &mut ClientContext, call: u64, to: Place) -> Message {
    let (id, message) = new_message(ctx);
    let (source, key) = (JobSource::AckAndSend(call), chance(&mut ctx.rng, 30).then_some(0));
    Recorder::new(ctx).write(JobEvent::Sending(JobMessage { id, to, source, key, ttl_ms: 0, delay_ms: 0 }));
    if key.is_some() { message.key("0") } else { message }
}

async fn process(mut ctx: ClientContext, job: Job, lease: u64, place: Place, is_extended: bool) {
    let (recorder, lease_ms) = (Recorder::new(&ctx), lease_ms(&ctx.plan));
    let start = |action| recorder.start(|call| JobEvent::Settling { call, lease, action });
    let is_slow = chance(&mut ctx.rng, if place == Place::Jobs { 20 } else { 5 });
    if is_slow && !is_extended && chance(&mut ctx.rng, 30) {
        let call = start(JobAction::Extend(2 * lease_ms));
        recorder.finish(call, &job.extend(Duration::from_millis(2 * lease_ms)).await);
    }
    let work_ms =
        if is_slow { ctx.rng.random_range(lease_ms / 2..5 * lease_ms / 2) } else { ctx.rng.random_range(0..30) };
    sleep_in_faults(&ctx.stages, Duration::from_millis(work_ms)).await;
    let action = draw_action(&mut ctx, place, &job);
    let call = start(action);
    let result = match (action, nack_of(action, lease)) {
        (_, Some(nack)) => job.nack(nack).await,
        (JobAction::Drop, _) => return,
        (JobAction::AckAndSend, _) => {
            let sending = match place {
                Place::Responders => job.reply(result(&mut ctx, call, Place::Requester)),
                _ => job.ack_and_send(results(&mut ctx, call)),
            };
            sending.await.map_err(|failed| {
                if failed.job.is_some() {
                    start(JobAction::Drop);
                }
                failed.error
            })
        }
        _ => job.ack().await,
    };
    recorder.finish(call, &result);
}
