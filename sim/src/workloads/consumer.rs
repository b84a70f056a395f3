//! Consumes a client's inbox with a series of native consumers. Some detach cleanly and others are replaced while
//! active.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::FutureExt;
use futures::future::{Either, select};
use rand::RngExt;
use rand::seq::IndexedRandom;
use restante_client::{Client, Consumer, Delivery, DeliveryBatch, Error};
use restante_proto::Offset;
use restante_runtime as runtime;
use restante_runtime::BoxFuture;

use super::client::{
    Profile, chance, connect, fork_context, sleep_in_faults, sleep_in_run, until_leaving, with_deadline,
};
use crate::history::{Observation, SendKey};
use crate::scenario::{ClientContext, Stage, Stages};

/// Closing a client gives up after two seconds, so a close faster than this has flushed its acks.
const CLEAN_CLOSE_LIMIT: Duration = Duration::from_millis(1500);
/// A lazy consumer stops taking deliveries for up to this long before it leaves.
const MAX_IDLE_BEFORE_LEAVE_MS: u64 = 300;

pub(super) async fn run(mut ctx: ClientContext, first: Client, profile: Arc<Profile>) -> Result<(), String> {
    let started = runtime::now();
    let changes = ctx.rng.random_range(0..=if profile.is_contended { 8 } else { 2 });
    let mut moments: Vec<u64> = (0..changes).map(|_| draw_moment(&mut ctx)).collect();
    moments.sort_unstable();
    let mut moments = moments.into_iter().map(|at| started + Duration::from_millis(at));
    let mut has_own = ctx.rng.random_bool(0.3);
    let mut client = if has_own { connect(&mut ctx).await? } else { first.clone() };
    let mut tasks = Vec::new();
    loop {
        let mut consumer = ConsumerWorkload::attach(&mut ctx, &client, &profile).await?;
        let replaced = consumer.replaced.clone();
        let Some(moment) = moments.next() else {
            // The last consumer runs until the end, reattaching after each re-registration.
            match consumer.boxed(None).await? {
                Exit::RegistrationEnded => continue,
                Exit::Done => break,
            }
        };
        if ctx.rng.random_bool(if consumer.policy.lazy { 0.8 } else { 0.4 }) {
            // Clean handover: the next consumer attaches after this one has left, possibly by closing its connection.
            if has_own && ctx.rng.random_bool(0.5) {
                consumer.closes = Some(std::mem::replace(&mut client, connect(&mut ctx).await?));
            }
            runtime::spawn(consumer.boxed(Some(moment))).await.map_err(|error| error.to_string())??;
            continue;
        }
        // Sometimes the old consumer leaves at about the same time, racing with the new one's attach.
        let about = moment + Duration::from_millis(ctx.rng.random_range(0..100));
        let leaves = ctx.rng.random_bool(0.3).then_some(about);
        tasks.push(runtime::spawn(consumer.boxed(leaves)));
        if sleep_in_run(&ctx.stages, moment).await {
            break;
        }
        // Half of the new consumers use their own connection, like a separate program.
        has_own = ctx.rng.random_bool(0.5);
        client = if has_own { connect(&mut ctx).await? } else { first.clone() };
        replaced.store(true, Ordering::Relaxed);
        if profile.is_contended && ctx.rng.random_bool(0.3) {
            // Two programs race to attach. One wins, and the other must be told that it is fenced.
            let rival = connect(&mut ctx).await?;
            let rival = ConsumerWorkload::attach(&mut ctx, &rival, &profile).await?;
            rival.replaced.store(true, Ordering::Relaxed);
            tasks.push(runtime::spawn(rival.boxed(None)));
        }
    }
    for task in tasks {
        task.await.map_err(|error| error.to_string())??;
    }
    Ok(())
}

/// Draws the time of a consumer handover: either uniformly, or just after a fault starts and before it is detected.
fn draw_moment(ctx: &mut ClientContext) -> u64 {
    let any = ctx.rng.random_range(0..=ctx.plan.duration.0);
    let (is_any, later) = (ctx.rng.random_bool(0.6), ctx.rng.random_range(0..1000));
    match ctx.plan.faults.choose(&mut ctx.rng) {
        // Subtract 500 ms because the consumer's time starts after bootstrap, later than the plan's.
        Some(fault) if !is_any => fault.at.0.saturating_add(later).saturating_sub(500).min(ctx.plan.duration.0),
        _ => any,
    }
}

/// Why a consumer stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Exit {
    /// It left, or was replaced.
    Done,
    /// The registration ended, so the new inbox needs a consumer.
    RegistrationEnded,
}

/// One attachment to an inbox.
struct ConsumerWorkload {
    ctx: ClientContext,
    profile: Arc<Profile>,
    session: u64,
    inbox: Consumer,
    /// The client to close when the consumer leaves, instead of detaching.
    closes: Option<Client>,
    /// Maximum number of unacked deliveries.
    prefetch: u32,
    /// Whether a newer consumer may have attached. If not, being fenced is a failure.
    replaced: Arc<AtomicBool>,
    /// The offset of the last cumulative ack.
    acked: u64,
    /// Deliveries since the last cumulative ack that were not acked individually.
    unacked: u32,
    /// The last offset received.
    last_offset: u64,
    /// Whether the last delivery may stay unacked, because no sender waits for a reply or delivery receipt.
    may_skip_ack: bool,
    /// How many deliveries a selective consumer has left unacked. It has acked or skipped everything up to
    /// `decided_up_to`.
    skipped: u32,
    decided_up_to: u64,
    policy: AckPolicy,
}

/// How a consumer acks.
#[derive(Debug, Clone, Copy)]
struct AckPolicy {
    /// Probability of a cumulative ack after a delivery.
    ack_all_probability: f64,
    /// Probability of acking only the latest delivery.
    ack_one_probability: f64,
    /// Probability of waiting until the acks are durable.
    flush_probability: f64,
    /// Maximum processing time per delivery.
    max_work_ms: u64,
    /// Acks nothing until the faults end.
    withholds_acks: bool,
    /// Occasionally sleeps for a long time.
    stalls: bool,
    /// Acks each delivery individually and skips some permanently.
    selective: bool,
    /// Acks only when it must, and stops taking deliveries shortly before it leaves.
    lazy: bool,
    /// Probability that a selective consumer skips an ack.
    skip_probability: f64,
    /// Takes up to this many deliveries at a time, instead of one by one.
    batch_max: Option<usize>,
}

/// What a consumer takes at a time.
enum Received {
    One(Box<Delivery>),
    Batch(DeliveryBatch),
}

async fn receive(inbox: &mut Consumer, batch_max: Option<usize>) -> Option<Result<Received, Error>> {
    Some(match batch_max {
        None => inbox.next().await?.map(|delivery| Received::One(Box::new(delivery))),
        Some(max) => inbox.next_batch(max).await?.map(Received::Batch),
    })
}

impl ConsumerWorkload {
    async fn attach(ctx: &mut ClientContext, client: &Client, profile: &Arc<Profile>) -> Result<Self, String> {
        let random = &mut ctx.rng;
        let prefetch = [1, 4, 64, 1024][random.random_range(0..4)];
        let mut policy = AckPolicy {
            ack_all_probability: random.random_range(0.1..1.0),
            ack_one_probability: random.random_range(0.0..0.3),
            flush_probability: random.random_range(0.0..0.4),
            max_work_ms: random.random_range(0..5),
            withholds_acks: chance(random, ctx.plan.mix.no_ack),
            stalls: chance(random, ctx.plan.mix.slow_consumer),
            selective: false,
            lazy: false,
            skip_probability: 0.1,
            batch_max: chance(random, ctx.plan.mix.batches).then(|| [1, 3, 1000][random.random_range(0..3)]),
        };
        policy.selective = !policy.withholds_acks && chance(random, ctx.plan.mix.selective_ack);
        policy.lazy = !policy.withholds_acks && !policy.selective && chance(random, ctx.plan.mix.lazy_ack);
        // Rare skips produce long acked ranges, and frequent skips produce many gaps. Without further skips, one
        // old message stays while everything else passes.
        policy.skip_probability = *[0.0, 0.01, 0.1, 0.6].choose(random).unwrap_or(&0.1);
        loop {
            let session = ctx.journal.next_session();
            let inbox = profile.name.to_string();
            ctx.journal.write(&ctx.process, Observation::Attaching { session, inbox: inbox.clone(), prefetch });
            match with_deadline::<_>(profile.journal_handle(), "attaching", client.consume(&profile.name, prefetch))
                .await
            {
                Ok(consumer) => {
                    let registration = consumer.registration().map_or(0, |id| id.0);
                    ctx.journal.write(&ctx.process, Observation::Attached { session, inbox, registration });
                    let (ctx, replaced) = (fork_context(ctx), Arc::default());
                    return Ok(Self {
                        ctx,
                        profile: profile.clone(),
                        session,
                        inbox: consumer,
                        closes: None,
                        prefetch,
                        replaced,
                        acked: 0,
                        unacked: 0,
                        last_offset: 0,
                        may_skip_ack: false,
                        skipped: 0,
                        decided_up_to: 0,
                        policy,
                    });
                }
                Err(error) => {
                    ctx.journal.write(&ctx.process, Observation::Ended { session, inbox });
                    profile.recover(client, "attaching", error).await?;
                }
            }
        }
    }

    /// Consumes until it is replaced, `leaves` is reached or the run ends.
    fn boxed(self, leaves: Option<restante_runtime::Instant>) -> BoxFuture<'static, Result<Exit, String>> {
        Box::pin(self.read(leaves))
    }

    async fn read(mut self, leaves: Option<restante_runtime::Instant>) -> Result<Exit, String> {
        let stages = self.ctx.stages.clone();
        let mut leaving = std::pin::pin!(until_leaving(&stages, leaves));
        // Wake up when the faults end, to send withheld acks even if no further delivery arrives.
        let mut over = std::pin::pin!(stages.reached(Stage::Core).fuse());
        loop {
            let next = {
                let wakes = select(over.as_mut(), Box::pin(receive(&mut self.inbox, self.policy.batch_max)));
                match select(leaving.as_mut(), wakes).await {
                    Either::Left(_) => break,
                    Either::Right((Either::Left(_), _)) => None,
                    Either::Right((Either::Right((next, _)), _)) => Some(next),
                }
            };
            match next {
                None => {}
                Some(Some(Ok(Received::One(delivery)))) => self.take(*delivery),
                Some(Some(Ok(Received::Batch(batch)))) => {
                    let is_handled = self.take_batch(&batch)?;
                    if is_handled {
                        continue;
                    }
                }
                Some(Some(Err(error))) => {
                    self.ended();
                    return self.expected(error);
                }
                Some(None) => {
                    self.ended();
                    return Err("a consumer ended without an error".to_owned());
                }
            }
            self.ack().await?;
        }
        // Leaving with unacked deliveries is fine: the next consumer receives them.
        let (session, inbox) = (self.session, self.name());
        if self.policy.lazy {
            self.idle_before_leaving(&stages).await;
        }
        let write = {
            let (journal, process) = (self.ctx.journal.clone(), self.ctx.process.clone());
            move |what| journal.write(&process, what)
        };
        let ended = Observation::Ended { session, inbox: inbox.clone() };
        let Some(client) = self.closes.take() else {
            let closed = with_deadline::<_>(self.profile.journal_handle(), "detaching", self.inbox.close()).await;
            if closed.is_ok() {
                write(Observation::Detached { session, inbox });
            }
            write(ended);
            return match closed {
                Ok(()) | Err(Error::TimedOut { .. } | Error::Unreachable { .. } | Error::Fenced { .. }) => {
                    Ok(Exit::Done)
                }
                Err(error) if self.profile.expects(&error) => Ok(Exit::Done),
                Err(error) => Err(format!("closing a consumer: {error}")),
            };
        };
        // Ack and close immediately, like a program that is exiting.
        if self.last_offset > self.acked && !self.policy.withholds_acks && !self.policy.selective {
            let to = self.last_offset;
            self.write(Observation::Acked { session, inbox: self.name(), from: 1, to });
            self.inbox.ack_up_to(Offset(to));
            self.acked = to;
        }
        let started = runtime::now();
        client.close().await;
        // A close that did not time out has made all acks durable, unless another consumer attached in between.
        if runtime::now() < started + CLEAN_CLOSE_LIMIT && !self.profile.reregisters && !self.profile.is_contended {
            self.write(Observation::Confirmed { session, inbox: self.name(), to: self.acked });
        }
        write(ended);
        Ok(Exit::Done)
    }

    /// Lets a lazy consumer idle before it leaves, so that some deliveries are never taken. At the end of the run it
    /// acks everything instead.
    async fn idle_before_leaving(&mut self, stages: &Stages) {
        if !stages.have_reached(Stage::Stop) {
            let pause = Duration::from_millis(self.ctx.rng.random_range(0..=MAX_IDLE_BEFORE_LEAVE_MS));
            sleep_in_faults(stages, pause).await;
        } else if self.last_offset > self.acked {
            let to = self.last_offset;
            self.write(Observation::Acked { session: self.session, inbox: self.name(), from: 1, to });
            self.inbox.ack_up_to(Offset(to));
            self.acked = to;
        }
    }

    /// Takes the deliveries of a batch, and sometimes acks exactly those. Returns whether it did.
    fn take_batch(&mut self, batch: &DeliveryBatch) -> Result<bool, String> {
        let AckPolicy { withholds_acks, selective, lazy, ack_one_probability, batch_max, .. } = self.policy;
        let Some(first) = batch.first().filter(|_| Some(batch.len()) <= batch_max) else {
            return Err(format!("a batch has {} deliveries, but at most {batch_max:?} were requested", batch.len()));
        };
        let mut may_skip_all = true;
        for delivery in batch {
            self.take(delivery.clone());
            may_skip_all &= self.may_skip_ack;
            if selective {
                self.ack_or_skip(self.last_offset);
            }
        }
        self.may_skip_ack &= may_skip_all;
        let is_free = !(withholds_acks || selective || lazy || self.ctx.stages.have_reached(Stage::Core));
        if !is_free || !self.ctx.rng.random_bool(2.0 * ack_one_probability) {
            return Ok(false);
        }
        let (from, to) = (first.offset.0, self.last_offset);
        self.write(Observation::Acked { session: self.session, inbox: self.name(), from, to });
        batch.ack();
        self.unacked -= batch.len() as u32;
        Ok(true)
    }

    fn take(&mut self, delivery: Delivery) {
        let (send, digest) = SendKey::from_payload(&delivery.payload);
        let request = delivery.reply_to().map(|_| delivery.clone());
        self.may_skip_ack = request.is_none() && send.as_ref().is_some_and(|send| !send.is_fanout());
        self.last_offset = delivery.offset.0;
        self.unacked += 1;
        self.write(Observation::Delivered {
            session: self.session,
            inbox: self.name(),
            offset: delivery.offset.0,
            redelivered: delivery.redelivered,
            from: delivery.from.to_string(),
            sequence: delivery.sequence.0,
            send,
            digest,
            message: delivery.message_id.0,
            topic: delivery.topic.map(|topic| topic.to_string()),
            receipt: delivery.receipt.map(|notice| super::fanout::outcome_counts(notice.outcome)),
            time: restante_proto::Timestamp::from(delivery.timestamp).0,
        });
        if let Some(request) = request {
            self.profile.forward_request(request);
        }
    }

    async fn ack(&mut self) -> Result<(), String> {
        if self.last_offset == 0 {
            return Ok(());
        }
        let AckPolicy {
            ack_all_probability: all,
            ack_one_probability: one,
            flush_probability: flush,
            max_work_ms: work,
            withholds_acks,
            stalls,
            selective,
            lazy,
            ..
        } = self.policy;
        let work = self.ctx.rng.random_range(0..=work);
        if work > 0 {
            runtime::sleep(Duration::from_millis(work)).await;
        }
        if stalls && self.ctx.rng.random_bool(0.05) {
            let (from, to) = self.ctx.plan.mix.consumer_pause.clone().into_inner();
            let sleep = Duration::from_millis(self.ctx.rng.random_range(from.0..=to.0));
            sleep_in_faults(&self.ctx.stages, sleep).await;
        }
        let (session, to) = (self.session, self.last_offset);
        // After the faults, a full prefetch must not hold back deliveries.
        let calm = self.ctx.stages.have_reached(Stage::Core);
        if withholds_acks && !calm {
            return Ok(());
        }
        if selective {
            self.ack_or_skip(to);
        } else if self.must_ack(calm) || !lazy && self.ctx.rng.random_bool(all) {
            self.write(Observation::Acked { session, inbox: self.name(), from: 1, to });
            self.inbox.ack_up_to(Offset(to));
            (self.acked, self.unacked) = (to, 0);
        } else if !lazy && self.ctx.rng.random_bool(one) {
            self.write(Observation::Acked { session, inbox: self.name(), from: to, to });
            self.inbox.ack(Offset(to));
            self.unacked -= 1;
        }
        if (self.acked > 0 || selective) && self.ctx.rng.random_bool(flush) {
            let to = self.acked;
            match with_deadline::<_>(self.profile.journal_handle(), "acknowledging", self.inbox.flush()).await {
                Ok(()) => self.write(Observation::Confirmed { session, inbox: self.name(), to }),
                Err(Error::TimedOut { .. } | Error::Unreachable { .. }) => {}
                // The next call for a delivery reports the same error, and it is handled there.
                Err(Error::Fenced { .. } | Error::Closed) if self.replaced.load(Ordering::Relaxed) => {}
                Err(Error::Fenced { .. } | Error::Closed) if self.profile.reregisters => {}
                Err(error) if self.profile.expects(&error) => {}
                Err(error) => return Err(format!("flushing acks: {error}")),
            }
        }
        Ok(())
    }

    /// Acks the latest delivery individually or skips it. One prefetch slot always stays free.
    fn ack_or_skip(&mut self, to: u64) {
        // Make the first skip likely, because a long acked range only forms after an unacked message.
        let leaves =
            if self.skipped == 0 { self.policy.skip_probability.max(0.5) } else { self.policy.skip_probability };
        let leaves = self.ctx.rng.random_bool(leaves);
        if std::mem::take(&mut self.may_skip_ack) && self.skipped + 1 < self.prefetch && leaves {
            self.skipped += 1;
            self.decided_up_to = to;
        }
        if std::mem::replace(&mut self.decided_up_to, to) < to {
            self.write(Observation::Acked { session: self.session, inbox: self.name(), from: to, to });
            self.inbox.ack(Offset(to));
        }
    }

    /// Whether no further delivery can arrive without an ack.
    fn is_prefetch_full(&self) -> bool {
        self.unacked >= self.prefetch
    }

    /// Whether an ack is required now. A lazy consumer uses its whole prefetch, even after the faults end.
    fn must_ack(&self, calm: bool) -> bool {
        self.is_prefetch_full() || if self.policy.lazy { !self.may_skip_ack } else { calm }
    }

    fn expected(&self, error: Error) -> Result<Exit, String> {
        match error {
            Error::Fenced { .. } if self.replaced.load(Ordering::Relaxed) => Ok(Exit::Done),
            // A delayed attach meant for the previous registration can match this one's epoch and fence the consumer.
            Error::Fenced { .. } if self.profile.reregisters => Ok(Exit::RegistrationEnded),
            error if self.profile.expects(&error) => Ok(Exit::RegistrationEnded),
            error => Err(format!("attachment {} ended: {error}", self.session)),
        }
    }

    fn ended(&self) {
        self.write(Observation::Ended { session: self.session, inbox: self.name() });
    }

    fn name(&self) -> String {
        self.inbox.name().to_string()
    }

    fn write(&self, what: Observation) {
        self.ctx.journal.write(&self.ctx.process, what);
    }
}
