//! Keyed sends workload: sends under idempotency keys through the client library, and uses each key again on another
//! producer.
//!
//! A repeated message must get its first outcome, which the history checkers verify. If keys expire during the run, only
//! other messages reuse a key, and the model checker verifies when that is accepted.

use std::sync::Arc;
use std::time::Duration;

use rand::RngExt;
use restante_client::{Client, Message, Producer, SendError};
use restante_proto::{Name, SendRejection};

use super::client::{IdleTracker, Profile, SERVICE_STAGES, sleep_in_faults, with_deadline};
use super::http::next_request_id;
use super::producer::rejection_reason;
use super::violation::report_violation;
use crate::guarantee::Guarantee;
use crate::history::{Observation, RejectReason, SendKey};
use crate::scenario::{ClientContext, Stage};

/// Number of messages during the fault stage.
const SEND_COUNT: u32 = 40;
/// Maximum size of a payload, in bytes.
const PAYLOAD_BYTES_MAX: u64 = 400;

pub(super) async fn run(
    ctx: ClientContext,
    client: Client,
    profile: Arc<Profile>,
    idle: Arc<IdleTracker>,
) -> Result<(), String> {
    let stages = ctx.stages.clone();
    let mut sender = KeyedSender { ctx, client, profile, producers: [None, None], keys: Vec::new() };
    for _ in 0..SEND_COUNT {
        let pause = Duration::from_millis(sender.ctx.rng.random_range(0..300));
        sleep_in_faults(&stages, pause).await;
        if stages.have_reached(Stage::Core) {
            break;
        }
        sender.send().await?;
    }
    for (healing, service) in SERVICE_STAGES {
        idle.wait_for_service(&stages, healing, service).await;
        idle.mark_idle(service);
    }
    Ok(())
}

struct KeyedSender {
    ctx: ClientContext,
    client: Client,
    profile: Arc<Profile>,
    producers: [Option<Producer>; 2],
    /// The keys whose sends had a definite outcome, each with whether one was accepted.
    keys: Vec<(String, bool)>,
}

impl KeyedSender {
    /// Sends a new message under a new or a used key, and may repeat it.
    async fn send(&mut self) -> Result<(), String> {
        let (random, keys_expire) = (&mut self.ctx.rng, self.ctx.plan.mix.keys_expire());
        let (key, is_taken) = match !self.keys.is_empty() && random.random_bool(0.3) {
            true => self.keys.swap_remove(random.random_range(0..self.keys.len())),
            false => (next_request_id(&self.ctx), false),
        };
        let (random, inboxes) = (&mut self.ctx.rng, self.ctx.plan.inbox_names());
        let to = inboxes[random.random_range(0..inboxes.len())].clone();
        let name = Name::new(&to).map_err(|error| error.to_string())?;
        let (first, repeats) = (random.random_range(0..2), !keys_expire && random.random_bool(0.6));
        let producer = SendKey::UNSEQUENCED_BASE + self.ctx.journal.next_producer();
        let send = SendKey { sender: self.profile.name.to_string(), producer, sequence: 1 };
        let (payload, digest) =
            send.payload(random.random_range(self.ctx.plan.payload.clone()).min(PAYLOAD_BYTES_MAX) as usize);
        let message = Message::new(payload).idempotency_key(&key);

        if !self.open(first).await? {
            return Ok(());
        }
        self.profile.write(Observation::Invoked { send: send.clone(), to, digest });
        let offset = match self.attempt(first, &name, message.clone()).await? {
            Ok(offset) => offset,
            Err(error) => {
                let reason = match error {
                    Some(SendError::Rejected(SendRejection::KeyReused)) if is_taken => Some(RejectReason::KeyUnusable),
                    Some(SendError::Rejected(SendRejection::TooManyKeys { .. })) => Some(RejectReason::KeyUnusable),
                    Some(error) => rejection_reason(&error),
                    None => Some(RejectReason::NotSent),
                };
                // A rejected send leaves its key as it was.
                self.keys.extend(reason.is_some().then_some((key, is_taken)));
                self.profile.write(match reason {
                    Some(reason) => Observation::Rejected { send, reason },
                    None => Observation::Unknown { send },
                });
                return Ok(());
            }
        };
        if is_taken && !keys_expire {
            report_violation(Guarantee::Deduplicated, &format!("{send} was accepted under the key of another message"));
        }
        self.keys.push((key, true));
        self.profile.write(Observation::Accepted { send: send.clone(), offset });
        if repeats && self.open(1 - first).await? {
            self.profile.write(Observation::Resent { send: send.clone() });
            match self.attempt(1 - first, &name, message).await? {
                Ok(offset) => self.profile.write(Observation::Accepted { send, offset }),
                Err(Some(SendError::Rejected(why))) => {
                    report_violation(Guarantee::Honest, &format!("{send} was accepted, but its repeat got: {why}"));
                }
                Err(_) => {}
            }
        }
        Ok(())
    }

    /// Opens the producer at `index` if necessary. Returns whether the faults still last, so that it may send.
    async fn open(&mut self, index: usize) -> Result<bool, String> {
        while self.producers[index].is_none() {
            let opening = self.client.open_producer(&self.profile.name);
            match with_deadline(self.profile.journal_handle(), "opening a producer", opening).await {
                Ok(producer) => self.producers[index] = Some(producer),
                Err(error) => self.profile.recover(&self.client, "opening a producer", error).await?,
            }
        }
        Ok(!self.ctx.stages.have_reached(Stage::Core))
    }

    /// Sends once on the producer at `index`, and returns the offset. The inner error is `None` if nothing was sent.
    async fn attempt(
        &mut self,
        index: usize,
        to: &Name,
        message: Message,
    ) -> Result<Result<u64, Option<SendError>>, String> {
        let Some(producer) = self.producers[index].take() else { return Ok(Err(None)) };
        let outcome = match producer.send(to, message).await {
            Ok(ack) => ack.await,
            Err(error) if self.profile.expects(&error) => return Ok(Err(None)),
            Err(error) => return Err(format!("sending under an idempotency key: {error}")),
        };
        if matches!(outcome, Ok(_) | Err(SendError::Rejected(_))) {
            self.producers[index] = Some(producer);
        }
        Ok(outcome.map(|ack| ack.offset.0).map_err(Some))
    }
}
