//! Producer workload: sends the plan's messages through a series of native producers, with many sends in flight.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::{Either, select};
use rand::RngExt;
use restante_client::{AbortReason, BatchError, Client, Error, Message, Producer, PublishAck, SendError};
use restante_proto::client::SendFailure;
use restante_proto::limits;
use restante_proto::{Name, SendRejection};
use restante_runtime as runtime;
use restante_runtime::BoxFuture;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

use super::client::{IdleTracker, Profile, SERVICE_STAGES, chance, connect, fork, with_deadline};
use crate::history::{Journal, Observation, Process, RejectReason, SendKey};
use crate::rng::SeededRng;
use crate::scenario::{ClientContext, Stage};

/// A name that is never registered.
const UNREGISTERED_NAME: &str = "absent";
/// Maximum wait for a publish ack that the workload is going to abandon.
const MAX_ABANDON_WAIT_MS: u64 = 40;
/// Maximum number of messages in one `send_batch` call.
const BATCH_MESSAGES_MAX: u64 = 8;
/// Maximum pause before a send or a batch. A longer one could exceed the time that a run has to finish after its faults.
const MAX_PAUSE: Duration = Duration::from_secs(5);
/// A TTL that outlasts any run.
const LONG_TTL: Duration = Duration::from_secs(3600);

pub(super) async fn run(
    ctx: ClientContext,
    client: Client,
    profile: Arc<Profile>,
    idle: Arc<IdleTracker>,
    messages: u64,
) -> Result<(), String> {
    let stages = ctx.stages.clone();
    let mut program = Program { ctx, client, profile, open: None };
    let mut left = messages;
    while left > 0 {
        let is_batch = chance(&mut program.ctx.rng, program.ctx.plan.mix.batches);
        let count = if is_batch { program.ctx.rng.random_range(1..=left.min(BATCH_MESSAGES_MAX)) } else { 1 };
        if !program.send(Stage::Faults, is_batch.then_some(count)).await? {
            break;
        }
        left -= count;
    }
    for (healing, service) in SERVICE_STAGES {
        idle.wait_for_service(&stages, healing, service).await;
        // Reuse the producer from the fault stage, to check that it still works afterwards.
        if stages.current() == service {
            for _ in 0..1 + program.ctx.rng.random_range(0..3) {
                program.send(service, None).await?;
            }
        }
        idle.mark_idle(service);
    }
    if let Some(producer) = program.open.take() {
        producer.close(&program.profile).await?;
    }
    stages.reached(Stage::Stop).await;
    if program.profile.quits {
        program.client.close().await;
    }
    Ok(())
}

/// One sending program of a client.
struct Program {
    ctx: ClientContext,
    client: Client,
    profile: Arc<Profile>,
    open: Option<OpenProducer>,
}

impl Program {
    /// Sends one message, or a `batch` of that many. Returns `false` without sending if the run has left `stage`.
    async fn send(&mut self, stage: Stage, batch: Option<u64>) -> Result<bool, String> {
        let mut producer = match self.open.take() {
            Some(producer) => producer,
            None => OpenProducer::new(&mut self.ctx, &self.client, &self.profile).await?,
        };
        let pace =
            self.ctx.rng.random_range(self.ctx.plan.send_interval.start().0..=self.ctx.plan.send_interval.end().0);
        runtime::sleep(Duration::from_millis(pace * batch.unwrap_or(1)).min(MAX_PAUSE)).await;
        if self.ctx.stages.current() != stage {
            self.open = Some(producer);
            return Ok(false);
        }
        producer.send(&mut self.ctx, &self.profile, batch).await?;
        // Occasionally switch to a new producer, as if the program had restarted.
        if producer.lost || self.ctx.rng.random_bool(0.03) {
            self.leave(producer).await?;
        } else {
            self.open = Some(producer);
        }
        Ok(true)
    }

    async fn leave(&mut self, producer: OpenProducer) -> Result<(), String> {
        let (abandon, quits) = (self.ctx.plan.mix.drop_producer, self.profile.quits);
        if quits && self.ctx.rng.random_bool(0.5) {
            // Sends in flight on the old connection get no outcome and are not retried.
            let next = connect(&mut self.ctx).await?;
            let client = std::mem::replace(&mut self.client, next);
            if self.ctx.rng.random_bool(0.5) {
                client.close().await;
                return producer.abandon().await;
            }
            drop(client);
            return producer.abandon().await;
        }
        if chance(&mut self.ctx.rng, abandon) {
            return producer.abandon().await;
        }
        producer.close(&self.profile).await
    }
}

/// The outcome of each message of one call.
type Outcomes = Vec<Result<PublishAck, SendError>>;

/// The messages of one call that await their outcomes. They hold an in-flight permit until then.
type Sent = (Vec<SendKey>, BoxFuture<'static, Outcomes>, OwnedSemaphorePermit);

/// A producer and the task that records the outcomes of its sends.
struct OpenProducer {
    producer: Producer,
    id: u64,
    sequence: u64,
    lost: bool,
    /// Limits the number of sends in flight.
    permits: Arc<Semaphore>,
    sent: mpsc::UnboundedSender<Sent>,
    recorder: restante_runtime::JoinHandle<Result<(), String>>,
}

impl OpenProducer {
    async fn new(ctx: &mut ClientContext, client: &Client, profile: &Profile) -> Result<Self, String> {
        let mut depth = ctx.rng.random_range(1..=24);
        if chance(&mut ctx.rng, ctx.plan.mix.closed_loop) {
            depth = 1;
        }
        let producer = loop {
            match with_deadline::<_>(
                profile.journal_handle(),
                "opening a producer",
                client.open_producer(&profile.name),
            )
            .await
            {
                Ok(producer) => break producer,
                Err(error) => profile.recover(client, "opening a producer", error).await?,
            }
        };
        let (sent, pending) = mpsc::unbounded_channel();
        let forget = (ctx.plan.mix.fire_and_forget > 0).then(|| (fork(&mut ctx.rng), ctx.plan.mix.fire_and_forget));
        let writes: BoxFuture<'static, _> = Box::pin(record_outcomes(
            pending,
            ctx.journal.clone(),
            ctx.process.clone(),
            forget,
            profile.producers_expire,
        ));
        let (permit, recorder) = (Arc::new(Semaphore::new(depth)), runtime::spawn(writes));
        Ok(Self {
            producer,
            id: ctx.journal.next_producer(),
            sequence: 0,
            lost: false,
            permits: permit,
            sent,
            recorder,
        })
    }

    async fn send(&mut self, ctx: &mut ClientContext, profile: &Profile, batch: Option<u64>) -> Result<(), String> {
        let permit = self.permits.clone().acquire_owned().await.map_err(|error| error.to_string())?;
        let to = recipient(ctx);
        let name = Name::new(&to).map_err(|error| error.to_string())?;
        let (mut sends, mut messages) = (Vec::new(), Vec::new());
        // A message with a TTL splits a run, so few batches have one.
        let may_expire = batch.is_none() || ctx.rng.random_bool(0.3);
        for sequence in self.sequence + 1..=self.sequence + batch.unwrap_or(1) {
            let send = SendKey { sender: ctx.process.client.clone(), producer: self.id, sequence };
            let (payload, digest) = send.payload(size(ctx));
            ctx.journal.write(&ctx.process, Observation::Invoked { send: send.clone(), to: to.clone(), digest });
            messages.push(match may_expire && chance(&mut ctx.rng, ctx.plan.mix.long_ttl) {
                true => Message::new(payload).ttl(LONG_TTL),
                false => Message::new(payload),
            });
            sends.push(send);
        }
        let queued = if batch.is_some() {
            let to_outcomes = |acks: Result<Vec<PublishAck>, BatchError>| match acks {
                Ok(acks) => acks.into_iter().map(Ok).collect(),
                Err(error) => error.outcomes,
            };
            self.producer.send_batch(&name, messages).await.map(|acks| acks.map(to_outcomes).boxed())
        } else {
            match self.producer.send(&name, messages.remove(0)).await {
                Ok(ack) if ack.sequence().0 != self.sequence + 1 && !profile.producers_expire => {
                    return Err(format!("{} was assigned the unexpected sequence {}", sends[0], ack.sequence()));
                }
                queued => queued.map(|ack| ack.map(|outcome| vec![outcome]).boxed()),
            }
        };
        match queued {
            Ok(outcomes) => {
                self.sequence += sends.len() as u64;
                // The recorder only stops early on an error, which `close` reports.
                let _ = self.sent.send((sends, outcomes, permit));
            }
            Err(error) if profile.expects(&error) => {
                for send in sends {
                    ctx.journal.write(&ctx.process, Observation::Rejected { send, reason: RejectReason::NotSent });
                }
                self.lost = true;
            }
            Err(error) => return Err(format!("sending {}: {error}", sends[0])),
        }
        Ok(())
    }

    /// Waits for all outcomes, then closes the producer.
    async fn close(self, profile: &Profile) -> Result<(), String> {
        drop(self.sent);
        self.recorder.await.map_err(|error| error.to_string())??;
        match self.producer.close().await {
            // After a timeout the cluster closes the producer later.
            Ok(()) | Err(Error::TimedOut { .. } | Error::Unreachable { .. }) => Ok(()),
            Err(error) if profile.expects(&error) => Ok(()),
            Err(error) => Err(format!("closing a producer: {error}")),
        }
    }

    /// Drops the producer with sends in flight. Their outcomes must still arrive.
    async fn abandon(self) -> Result<(), String> {
        drop(self.producer);
        drop(self.sent);
        self.recorder.await.map_err(|error| error.to_string())?
    }
}

fn recipient(ctx: &mut ClientContext) -> String {
    let clients = ctx.plan.inbox_names();
    if chance(&mut ctx.rng, ctx.plan.mix.hotspot) {
        return clients[0].clone();
    }
    match ctx.rng.random_range(0..100) {
        0..3 => UNREGISTERED_NAME.to_owned(),
        _ => clients[ctx.rng.random_range(0..clients.len())].clone(),
    }
}

fn size(ctx: &mut ClientContext) -> usize {
    let large = ctx.plan.mix.large_payloads;
    if large > 0 && ctx.rng.random_range(0..1000) < large {
        return limits::PAYLOAD_BYTES_MAX - [0, 1, 1000][ctx.rng.random_range(0..3)];
    }
    ctx.rng.random_range(ctx.plan.payload.clone()) as usize
}

/// Records the outcome of each send, in send order, and releases its permit.
async fn record_outcomes(
    mut pending: mpsc::UnboundedReceiver<Sent>,
    journal: Journal,
    process: Process,
    mut forget: Option<(SeededRng, u64)>,
    renumbered: bool,
) -> Result<(), String> {
    while let Some((sends, outcomes, _permit)) = pending.recv().await {
        let outcomes = if let Some((random, share)) = &mut forget
            && chance(random, *share)
        {
            // Stop waiting for the publish acks. Dropping the future does not cancel the sends.
            let deadline = runtime::sleep(Duration::from_millis(random.random_range(0..MAX_ABANDON_WAIT_MS)));
            let Either::Left((outcomes, _)) = select(outcomes, std::pin::pin!(deadline)).await else {
                sends.into_iter().for_each(|send| journal.write(&process, Observation::Unknown { send }));
                continue;
            };
            outcomes
        } else {
            outcomes.await
        };
        if outcomes.len() != sends.len() {
            return Err(format!("{} messages from {} on got {} outcomes", sends.len(), sends[0], outcomes.len()));
        }
        for (send, outcome) in sends.into_iter().zip(outcomes) {
            write_outcome(&journal, &process, send, outcome, renumbered)?;
        }
    }
    Ok(())
}

fn write_outcome(
    journal: &Journal,
    process: &Process,
    send: SendKey,
    outcome: Result<PublishAck, SendError>,
    renumbered: bool,
) -> Result<(), String> {
    let what = match outcome {
        Ok(publish_ack) if publish_ack.sequence.0 != send.sequence && !renumbered => {
            return Err(format!("{send} got the publish ack for sequence {}", publish_ack.sequence));
        }
        Ok(publish_ack) => Observation::Accepted { send, offset: publish_ack.offset.0 },
        Err(error) => match rejection_reason(&error) {
            Some(why) => Observation::Rejected { send, reason: why },
            None => Observation::Unknown { send },
        },
    };
    journal.write(process, what);
    Ok(())
}

/// Returns why a send was rejected, or `None` if its outcome is unknown.
pub(super) fn rejection_reason(error: &SendError) -> Option<RejectReason> {
    Some(match error {
        // The library confirms only publish acks it has received, so the cluster must never forget an outcome that is
        // still awaited.
        SendError::Unknown(AbortReason::Forgotten) => RejectReason::Other(error.to_string()),
        SendError::Unknown(_) => return None,
        SendError::Rejected(SendRejection::NoSuchClient) => RejectReason::NoSuchClient,
        SendError::Rejected(SendRejection::InboxFull) => RejectReason::InboxFull,
        SendError::NotSent(_) => RejectReason::NotSent,
        SendError::Failed(SendFailure::ProducerClosed) => RejectReason::ProducerClosed,
        _ => RejectReason::Other(error.to_string()),
    })
}
