//! Fan-out workload: changes topic and filter subscriptions, sends to several clients, to topics and as broadcasts, and
//! waits for delivery receipts.

use std::sync::Arc;
use std::time::Duration;

use rand::RngExt;
use rand::seq::IndexedRandom;
use restante_client::{
    AbortReason, Client, DeliveryOutcome, Error, InboxSettings, Message, Overflow, Producer, ReceiptFuture, Recipients,
    SendError, TrackedSend,
};
use restante_proto::client::SendFailure;
use restante_proto::sharing::WhenFull;
use restante_proto::{Name, SendRejection, Timestamp};
use restante_runtime as runtime;
use restante_runtime::JoinHandle;
use restante_runtime::{BoxFuture, Instant};

use super::client::{IdleTracker, Profile, SERVICE_STAGES, backoff_or_fail, chance, sleep_in_faults, with_deadline};
use crate::history::{ClientChange, FanoutRejection, Observation, Recipients as Target, SendKey};
use crate::plan::Mix;
use crate::scenario::{ClientContext, Stage};

/// A topic with an escape, a space and characters outside ASCII.
const WIDE_TOPIC: &str = "café%2Etalk / 東京";
const TOPICS: [&str; 3] = ["news", "news.eu", WIDE_TOPIC];
const FILTERS: [&str; 5] = ["news.*", "news.>", ">", "*.eu", "*"];
/// Number of actions during the fault stage.
const STEP_COUNT: u32 = 40;
/// A delayed message arrives within this time after it is due, unless clocks are wrong.
const DELAY_SLACK: Duration = Duration::from_millis(1500);
/// Number of attempts to scan the retained messages while they keep changing.
const RETAINED_SCAN_ATTEMPTS: u32 = 5;
/// A name that is never registered.
const UNREGISTERED_NAME: &str = "absent";

/// A retained message's offset, send key and digest.
type RetainedMessage = (u64, Option<SendKey>, u64);

pub(super) async fn run(
    ctx: ClientContext,
    client: Client,
    profile: Arc<Profile>,
    idle: Arc<IdleTracker>,
) -> Result<(), String> {
    let stages = ctx.stages.clone();
    let mut workload =
        FanoutWorkload { ctx, client, profile, open: None, receipts: Vec::new(), last_due: runtime::now() };
    // Enable retention in two thirds of the plans, and drop-oldest overflow in some of those.
    let (share, tenths) = (workload.ctx.plan.mix.fanout, workload.ctx.plan.mix.fanout / 10);
    if share % 3 < 2 {
        let retains = workload.ctx.rng.random_range(1..300);
        // Drop-oldest matters only with a small quota, so it is chosen more often there.
        let often = if workload.ctx.plan.mix.inbox_messages < Mix::default().inbox_messages { 2 } else { 4 };
        workload
            .change(ClientChange::SetInbox {
                drop_oldest: share.is_multiple_of(3) && tenths.is_multiple_of(often),
                retain: retains,
            })
            .await?;
    }
    for _ in 0..STEP_COUNT {
        // If idle producers expire, sometimes pause long enough that the next send needs a new one.
        let idles = workload.profile.producers_expire && workload.ctx.rng.random_bool(0.1);
        let longest = if idles { workload.ctx.plan.mix.producer_idle_ms * 2 } else { 300 };
        let pause = Duration::from_millis(workload.ctx.rng.random_range(0..longest));
        sleep_in_faults(&stages, pause).await;
        if stages.have_reached(Stage::Core) {
            break;
        }
        match workload.ctx.rng.random_range(0..10) {
            0..3 => workload.change_subscription().await?,
            _ => workload.publish().await?,
        }
    }
    let mut idle_producers = Vec::new();
    for (healing, service) in SERVICE_STAGES {
        idle.wait_for_service(&stages, healing, service).await;
        if stages.current() == service {
            // A producer that sends nothing more must still get its delivery receipts.
            if chance(&mut workload.ctx.rng, 30) {
                idle_producers.extend(workload.open.take());
            }
            workload.publish().await?;
        }
        if service == Stage::Service {
            // Keep the run going until all delayed messages are due.
            runtime::sleep_until(workload.last_due).await;
            workload.check_retained().await?;
            // Every delivery receipt must arrive by now, either on its producer or in the sender's inbox.
            for receipt in std::mem::take(&mut workload.receipts) {
                receipt.await.map_err(|error| error.to_string())?;
            }
        }
        idle.mark_idle(service);
    }
    if let Some((producer, _)) = workload.open.take() {
        drop(producer);
    }
    Ok(())
}

struct FanoutWorkload {
    ctx: ClientContext,
    client: Client,
    profile: Arc<Profile>,
    /// The open producer, its journal id and its last sequence.
    open: Option<(Producer, (u64, u64))>,
    /// Tasks that record delivery receipts.
    receipts: Vec<JoinHandle<()>>,
    /// When all delayed messages should have arrived, unless clocks are wrong.
    last_due: Instant,
}

impl FanoutWorkload {
    /// The policy of this plan's subscriptions.
    fn when_full(&self) -> WhenFull {
        if self.ctx.plan.mix.fanout % 5 < 2 { WhenFull::Reject } else { WhenFull::Skip }
    }

    /// Adds or removes a random subscription.
    async fn change_subscription(&mut self) -> Result<(), String> {
        let random = &mut self.ctx.rng;
        let topic = (*TOPICS.choose(random).unwrap_or(&TOPICS[0])).to_owned();
        let filter = (*FILTERS.choose(random).unwrap_or(&FILTERS[0])).to_owned();
        let change = match random.random_range(0..10) {
            0..4 => ClientChange::Subscribe(topic.clone()),
            4..6 => ClientChange::Unsubscribe(topic.clone()),
            6..8 => ClientChange::SubscribeFilter(filter.clone()),
            _ => ClientChange::UnsubscribeFilter(filter.clone()),
        };
        self.change(change).await
    }

    /// Requests a client update and records it in the journal.
    async fn change(&mut self, change: ClientChange) -> Result<(), String> {
        let request = self.ctx.journal.next_request();
        let name = self.profile.name.to_string();
        self.write(Observation::Updating { name: name.clone(), request, change: change.clone() });
        let (client, owner) = (&self.client, &self.profile.name);
        let answer = match &change {
            ClientChange::Subscribe(filter) | ClientChange::SubscribeFilter(filter) => {
                client.subscribe_with(owner, &named(filter)?, self.when_full()).await
            }
            ClientChange::Unsubscribe(filter) | ClientChange::UnsubscribeFilter(filter) => {
                client.unsubscribe(owner, &named(filter)?).await
            }
            ClientChange::SetInbox { drop_oldest, retain } => {
                client.set_inbox(owner, settings(*drop_oldest, *retain)).await
            }
        };
        match answer {
            Ok(()) => self.write(Observation::Updated { name, request }),
            // The outcome is unknown: the command may still be applied at any time.
            Err(Error::TimedOut { .. } | Error::Unreachable { .. } | Error::Unknown { .. }) => {}
            Err(error) if self.profile.expects(&error) => {}
            Err(error) => return Err(format!("{change:?}: {error}")),
        }
        Ok(())
    }

    /// Sends a message to several inboxes, optionally with a TTL, a delay or a delivery receipt.
    async fn publish(&mut self) -> Result<(), String> {
        let (producer, (id, last)) = match self.open.take() {
            Some(open) => open,
            None => loop {
                match with_deadline::<_>(
                    self.profile.journal_handle(),
                    "opening a producer",
                    self.client.open_producer(&self.profile.name),
                )
                .await
                {
                    Ok(producer) => break (producer, (SendKey::FANOUT_BASE + self.ctx.journal.next_producer(), 0)),
                    Err(error) => self.profile.recover(&self.client, "opening a producer", error).await?,
                }
            },
        };
        let (to, receipt) = (self.draw_target(), chance(&mut self.ctx.rng, 50));
        let send = SendKey { sender: self.ctx.process.client.clone(), producer: id, sequence: last + 1 };
        let (payload, digest) = send.payload(self.ctx.rng.random_range(self.ctx.plan.payload.clone()) as usize);
        // In half of the plans, some messages have a short TTL.
        let share = if self.ctx.plan.mix.fanout.is_multiple_of(2) { 20 } else { 0 };
        let ttl_ms = if chance(&mut self.ctx.rng, share) { self.ctx.rng.random_range(1..3000) } else { 0 };
        // No delays while the cluster should become idle. A delay in the calm stage checks that timers fire without
        // other traffic.
        let share = match self.ctx.stages.current() {
            _ if !self.ctx.plan.mix.fanout.is_multiple_of(3) => 0,
            Stage::Faults => 25,
            Stage::Service => 50,
            _ => 0,
        };
        let delay = if share > 0 && chance(&mut self.ctx.rng, share) { self.ctx.rng.random_range(1..3000) } else { 0 };
        let posted = Observation::FanoutInvoked {
            send: send.clone(),
            to: to.clone(),
            digest,
            receipt,
            ttl_ms,
            delayed: delay > 0,
        };
        self.write(posted);
        let recipients = recipients(&to)?;
        let message = match ttl_ms {
            0 => Message::new(payload),
            ttl_ms => Message::new(payload).ttl(Duration::from_millis(ttl_ms)),
        };
        let message = match delay {
            0 => message,
            _ if chance(&mut self.ctx.rng, 50) => message.delay(Duration::from_millis(delay)),
            _ => message.deliver_at(Timestamp(runtime::unix_millis() + delay).into()),
        };
        let is_mandatory = matches!(to, Target::Topic(_)) && chance(&mut self.ctx.rng, 30);
        let message = if is_mandatory { message.mandatory() } else { message };
        let submitted = match receipt {
            true => producer.send_with_receipt(recipients, message).await.map(|sent| {
                let TrackedSend { ack: accepted, receipt: delivered } = sent;
                (accepted, Some(delivered))
            }),
            false => producer.send_to(recipients, message).await.map(|accepted| (accepted, None)),
        };
        let (accepted, delivered) = match submitted {
            Ok(submitted) => submitted,
            Err(error) if self.profile.expects(&error) => {
                // The message was not sent. The next send opens a new producer.
                self.write(Observation::FanoutRejected { send, reason: FanoutRejection::NotSent });
                return Ok(());
            }
            Err(error) => return Err(format!("sending {send}: {error}")),
        };
        // Sequences restart when the library reopens an expired producer.
        if accepted.sequence().0 != send.sequence && !self.profile.producers_expire {
            return Err(format!("{send} was assigned the unexpected sequence {}", accepted.sequence()));
        }
        let mut lost = false;
        match accepted.await {
            Ok(receipt) => {
                match receipt.scheduled {
                    Some(due) => {
                        self.last_due = self.last_due.max(runtime::now() + Duration::from_millis(delay) + DELAY_SLACK);
                        self.write(Observation::Scheduled {
                            send: send.clone(),
                            due: Timestamp::from(due).0,
                            after: delay,
                        });
                    }
                    None => {
                        let (inboxes, full) = (receipt.inboxes, receipt.skipped_full);
                        if is_mandatory && inboxes + full == 0 {
                            return Err(format!("the mandatory publish {send} was accepted without a subscriber"));
                        }
                        self.write(Observation::FanoutAccepted { send: send.clone(), inboxes, full });
                    }
                }
                if let Some(delivered) = delivered {
                    self.wait_for(send, delivered);
                }
            }
            // The library confirms only publish acks it has received, so the cluster must never forget an outcome that
            // is still awaited.
            Err(error @ SendError::Unknown(AbortReason::Forgotten)) => {
                let why = FanoutRejection::Other(error.to_string());
                self.write(Observation::FanoutRejected { send, reason: why });
            }
            Err(SendError::Unknown(_)) => {
                lost = true;
                self.write(Observation::FanoutUnknown { send });
            }
            Err(SendError::Rejected(error_code)) => {
                let why = match error_code {
                    SendRejection::NoSubscribers if is_mandatory => FanoutRejection::NoSubscribers,
                    SendRejection::SubscriberFull if self.when_full() == WhenFull::Reject => {
                        FanoutRejection::SubscriberFull
                    }
                    other => rejection_reason(&to, other),
                };
                self.write(Observation::FanoutRejected { send, reason: why });
            }
            Err(SendError::NotSent(_) | SendError::Failed(SendFailure::ProducerClosed)) => {
                lost = true;
                self.write(Observation::FanoutRejected { send, reason: FanoutRejection::NotSent });
            }
            Err(error) => {
                let why = FanoutRejection::Other(error.to_string());
                self.write(Observation::FanoutRejected { send, reason: why });
            }
        }
        if !lost && !chance(&mut self.ctx.rng, 5) {
            self.open = Some((producer, (id, last + 1)));
        }
        Ok(())
    }

    /// Records the inbox's retained messages and checks that the scan returns as many as the inbox reports.
    async fn check_retained(&mut self) -> Result<(), String> {
        let Some(registration) = self.profile.registration() else { return Ok(()) };
        for _ in 0..RETAINED_SCAN_ATTEMPTS {
            let Some((before, messages, after)) = self.scan_retained().await? else { return Ok(()) };
            let shown = messages.len() as u64;
            // A client that re-registers cannot tell which registration the scan saw.
            if !self.profile.reregisters {
                let (inbox, registration) = (self.profile.name.to_string(), registration.id.0);
                self.write(Observation::RetainedListed { inbox, registration, messages });
            }
            // At the retention limit, a newly acked message evicts an old one without changing the count, so a short
            // scan is retried.
            if shown >= before || before != after {
                return Ok(());
            }
        }
        Err(format!("the inbox of {} returns fewer retained messages than it reports", self.profile.name))
    }

    /// Returns the retained count, the scanned messages and the count after the scan, or `None` if the registration
    /// ended.
    async fn scan_retained(&self) -> Result<Option<(u64, Vec<RetainedMessage>, u64)>, String> {
        let (client, name) = (&self.client, &self.profile.name);
        let Some((_, before)) = self.with_retry(|| client.inbox_settings(name)).await? else { return Ok(None) };
        let mut messages = Vec::new();
        let mut next = Some(None);
        while let Some(after) = next {
            let Some(page) = self.with_retry(|| client.retained(name, after, 50)).await? else { return Ok(None) };
            next = page.next.map(Some);
            messages.extend(page.messages.iter().map(|message| {
                let (send, digest) = SendKey::from_payload(&message.payload);
                (message.offset.0, send, digest)
            }));
        }
        let after = self.with_retry(|| client.inbox_settings(name)).await?;
        Ok(after.map(|(_, after)| (before, messages, after)))
    }

    /// Retries until the call succeeds. Returns `None` if the registration ended.
    async fn with_retry<T, F>(&self, ask: impl Fn() -> F) -> Result<Option<T>, String>
    where
        F: Future<Output = Result<T, Error>>,
    {
        loop {
            match ask().await {
                Ok(answer) => return Ok(Some(answer)),
                // A retry would describe a different registration, or none.
                Err(error) if self.profile.expects(&error) => return Ok(None),
                Err(error) => backoff_or_fail("reading retained messages", error).await?,
            }
        }
    }

    fn wait_for(&mut self, send: SendKey, delivered: ReceiptFuture) {
        let (journal, process) = (self.ctx.journal.clone(), self.ctx.process.clone());
        let waits: BoxFuture<'static, ()> = Box::pin(async move {
            if let Ok(outcome) = delivered.await {
                let (acked, ended) = outcome_counts(outcome);
                journal.write(&process, Observation::ReceiptReceived { send, acked, ended });
            }
        });
        self.receipts.push(runtime::spawn(waits));
    }

    fn draw_target(&mut self) -> Target {
        let clients = self.ctx.plan.client_names();
        let random = &mut self.ctx.rng;
        match random.random_range(0..10) {
            0..4 => {
                let some = |n: usize| match n {
                    0 => UNREGISTERED_NAME.to_owned(),
                    n => clients[n % clients.len()].clone(),
                };
                let first = 1 + random.random_range(0..clients.len());
                let second = if random.random_bool(0.1) { 0 } else { first + random.random_range(0..2usize) };
                Target::Clients(vec![some(first), some(second)])
            }
            // The read-your-writes inbox does not ack broadcasts, so the delivery receipt would never arrive.
            4 if self.ctx.plan.mix.read_your_writes == 0 => Target::Broadcast,
            _ => Target::Topic((*TOPICS.choose(random).unwrap_or(&TOPICS[0])).to_owned()),
        }
    }

    fn write(&self, what: Observation) {
        self.ctx.journal.write(&self.ctx.process, what);
    }
}

fn named(text: &str) -> Result<Name, String> {
    Name::new(text).map_err(|error| error.to_string())
}

fn recipients(to: &Target) -> Result<Recipients, String> {
    Ok(match to {
        Target::Clients(names) => Recipients::Clients(names.iter().map(|name| named(name)).collect::<Result<_, _>>()?),
        Target::Topic(topic) => Recipients::Topic(named(topic)?),
        Target::Broadcast => Recipients::Broadcast,
    })
}

fn settings(drops: bool, retains: u32) -> InboxSettings {
    let overflow = if drops { Overflow::DropOldest } else { Overflow::Reject };
    InboxSettings { overflow, retain_messages: retains, ..InboxSettings::default() }
}

/// Returns the number of acked and of discarded copies. An outcome that claims full delivery counts as all acked, so
/// the checker also tests `is_delivered`.
pub(super) fn outcome_counts(outcome: DeliveryOutcome) -> (u32, u32) {
    let never = outcome.ended + outcome.expired + outcome.dropped + outcome.dead_lettered;
    if outcome.is_delivered() { (outcome.acked + never, 0) } else { (outcome.acked, never) }
}

fn rejection_reason(to: &Target, error_code: SendRejection) -> FanoutRejection {
    match (error_code, to) {
        (SendRejection::Recipients(unreached), Target::Clients(names)) => {
            let named = |bits: u64| {
                let named = names.iter().enumerate().filter(|(index, _)| bits >> index & 1 == 1);
                named.map(|(_, name)| name.clone()).collect()
            };
            FanoutRejection::BadRecipients { unknown: named(unreached.unknown), full: named(unreached.full) }
        }
        (SendRejection::NoCapacityForReceipt, _) => FanoutRejection::ReceiptInboxFull,
        (other, _) => FanoutRejection::Other(other.to_string()),
    }
}
