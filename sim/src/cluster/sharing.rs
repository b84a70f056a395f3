//! Fan-out workload: changes topic and filter subscriptions, sends to several clients, to topics and as broadcasts, and
//! waits for delivery receipts.

use std::sync::Arc;
use std::time::Duration;

use rand::RngExt;
use rand::seq::IndexedRandom;
use restante_client::{
    AbortReason, BadRecipients, Client, Error, Fate, InboxSettings, Message, Overflow, Producer, ReceiptError,
    ReceiptFuture, SendError, TrackedSend,
};
use restante_proto::client::SendFailure;
use restante_proto::{ErrorCode, Name, Offset, SendRejection};
use restante_runtime as runtime;
use restante_runtime::JoinHandle;
use restante_runtime::{BoxFuture, Instant};

use super::client::{LocalServer, Rest, SERVICES, again, chance, in_time, sleep_in_faults};
use crate::history::{Change, FanoutRejection, Recipients, ScenarioName, SendKey};
use crate::plan::Mix;
use crate::scenario::{ClientContext, Stage};

const TOPICS: [&str; 3] = ["news", "news.eu", "talk"];
const FILTERS: [&str; 6] = ["news.*", "news.>", ">", "talk", "*.eu", "*"];
/// Number of actions during the fault stage.
const DEEDS: u32 = 40;
/// A delayed message arrives within this time after it is due, unless cluster time has stalled.
const DUPLICATE_GRACE: Duration = Duration::from_millis(1500);
/// Number of attempts to scan the retained messages while they keep changing.
const LOOKS_BACK: u32 = 5;
/// A name that is never registered.
const NOBODY: &str = "absent";

/// A retained message's offset, send key and digest.
type MessageView = (u64, Option<SendKey>, u64);

pub(super) async fn run(
    seat: ClientContext,
    client: Client,
    me: Arc<LocalServer>,
    rest: Arc<Rest>,
) -> Result<(), String> {
    let stages = seat.stages.clone();
    let mut sharer = Sharer { seat, client, me, open: None, receipts: Vec::new(), last_due: runtime::now() };
    for channel in TOPICS {
        sharer.create(channel).await?;
    }
    // Enable retention in two thirds of the plans, and drop-oldest overflow in some of those.
    let (share, tenths) = (sharer.seat.plan.mix.share, sharer.seat.plan.mix.share / 10);
    if share % 3 < 2 {
        let keeps = sharer.seat.random.random_range(1..300);
        // Drop-oldest matters only with a small quota, so it is chosen more often there.
        let often = if sharer.seat.plan.mix.inbox < Mix::default().inbox { 2 } else { 4 };
        sharer
            .change(Change::SetInbox { drops: share.is_multiple_of(3) && tenths.is_multiple_of(often), keeps })
            .await?;
    }
    for _ in 0..DEEDS {
        // If idle producers expire, sometimes pause long enough that the next send needs a new one.
        let rests = sharer.me.streams_end && sharer.seat.random.random_bool(0.1);
        let longest = if rests { sharer.seat.plan.mix.idle * 2 } else { 300 };
        let pause = Duration::from_millis(sharer.seat.random.random_range(0..longest));
        sleep_in_faults(&stages, pause).await;
        if stages.have_reached(Stage::Core) {
            break;
        }
        match sharer.seat.random.random_range(0..10) {
            0..3 => sharer.enlist().await?,
            _ => sharer.post().await?,
        }
    }
    let mut at_rest = Vec::new();
    for (healing, service) in SERVICES {
        rest.until(&stages, healing, service).await;
        if stages.current() == service {
            // A producer that sends nothing more must still get its delivery receipts.
            if chance(&mut sharer.seat.random, 30) {
                at_rest.extend(sharer.open.take());
            }
            sharer.post().await?;
        }
        if service == Stage::Service {
            // Keep the run going until all delayed messages are due.
            runtime::sleep_until(sharer.last_due).await;
            sharer.look_back().await?;
            // Every delivery receipt must arrive by now, either on its producer or in the sender's inbox.
            for receipt in std::mem::take(&mut sharer.receipts) {
                receipt.await.map_err(|error| error.to_string())?;
            }
        }
        rest.at(service);
    }
    if let Some((stream, _)) = sharer.open.take() {
        drop(stream);
    }
    Ok(())
}

struct Sharer {
    seat: ClientContext,
    client: Client,
    me: Arc<LocalServer>,
    /// The open producer, its journal id and its last sequence.
    open: Option<(Producer, (u64, u64))>,
    /// Tasks that record delivery receipts.
    receipts: Vec<JoinHandle<()>>,
    /// When all delayed messages should have arrived, unless cluster time has stalled.
    last_due: Instant,
}

impl Sharer {
    async fn create(&mut self, channel: &str) -> Result<(), String> {
        let name = named(channel)?;
        loop {
            match self.client.create_channel(&name).await {
                Ok(()) | Err(Error::Rejected(ErrorCode::TopicExists)) => {
                    self.write(ScenarioName::TopicCreated { channel: channel.to_owned() });
                    return Ok(());
                }
                Err(error) => again("creating a topic", error).await?,
            }
        }
    }

    /// Adds or removes a random subscription.
    async fn enlist(&mut self) -> Result<(), String> {
        let random = &mut self.seat.random;
        let channel = (*TOPICS.choose(random).unwrap_or(&TOPICS[0])).to_owned();
        let pattern = (*FILTERS.choose(random).unwrap_or(&FILTERS[0])).to_owned();
        let change = match random.random_range(0..10) {
            0..4 => Change::Subscribe(channel.clone()),
            4..6 => Change::Unsubscribe(channel.clone()),
            6..8 => Change::SubscribeFilter(pattern.clone()),
            _ => Change::UnsubscribeFilter(pattern.clone()),
        };
        self.change(change).await
    }

    /// Requests a client update and records it in the journal.
    async fn change(&mut self, change: Change) -> Result<(), String> {
        let question = self.seat.journal.next_question();
        let name = self.me.name.to_string();
        self.write(ScenarioName::Updating { name: name.clone(), question, change: change.clone() });
        let answer = match &change {
            Change::Subscribe(channel) => self.client.join(&self.me.name, &named(channel)?).await,
            Change::Unsubscribe(channel) => self.client.leave(&self.me.name, &named(channel)?).await,
            Change::SetInbox { drops, keeps } => self.client.set_inbox(&self.me.name, settings(*drops, *keeps)).await,
            Change::SubscribeFilter(pattern) => self.client.subscribe(&self.me.name, pattern).await,
            Change::UnsubscribeFilter(pattern) => self.client.unsubscribe(&self.me.name, pattern).await,
        };
        match answer {
            Ok(()) => self.write(ScenarioName::Updated { name, question }),
            // The outcome is unknown: the command may still be applied at any time.
            Err(Error::TimedOut { .. } | Error::Unreachable { .. } | Error::Unknown { .. }) => {}
            Err(error) if self.me.expects(&error) => {}
            Err(error) => return Err(format!("{change:?}: {error}")),
        }
        Ok(())
    }

    /// Sends a message to several inboxes, optionally with a TTL, a delay or a delivery receipt.
    async fn post(&mut self) -> Result<(), String> {
        let (stream, (id, last)) = match self.open.take() {
            Some(open) => open,
            None => loop {
                match in_time::<_>(self.me.pen(), "opening a producer", self.client.open_stream(&self.me.name)).await {
                    Ok(stream) => break (stream, (SendKey::FANOUT_BASE + self.seat.journal.next_stream(), 0)),
                    Err(error) => self.me.recover(&self.client, "opening a producer", error).await?,
                }
            },
        };
        let (to, receipt) = (self.whom(), chance(&mut self.seat.random, 50));
        let send = SendKey { sender: self.seat.process.client.clone(), stream: id, number: last + 1 };
        let (body, digest) = send.body(self.seat.random.random_range(self.seat.plan.body.clone()) as usize);
        // In half of the plans, some messages have a short TTL.
        let share = if self.seat.plan.mix.share.is_multiple_of(2) { 20 } else { 0 };
        let expires = if chance(&mut self.seat.random, share) { self.seat.random.random_range(1..3000) } else { 0 };
        // No delays while the cluster should become idle. A delay in the calm stage checks that timers fire without
        // other traffic.
        let share = match self.seat.stages.current() {
            _ if !self.seat.plan.mix.share.is_multiple_of(3) => 0,
            Stage::Faults => 25,
            Stage::Service => 50,
            _ => 0,
        };
        let delay =
            if share > 0 && chance(&mut self.seat.random, share) { self.seat.random.random_range(1..3000) } else { 0 };
        let posted = ScenarioName::FanoutInvoked {
            send: send.clone(),
            to: to.clone(),
            digest,
            receipt,
            expires,
            delayed: delay > 0,
        };
        self.write(posted);
        let recipients = recipients(&to)?;
        let message = match expires {
            0 => Message::new(body),
            expires => Message::new(body).expires_after(Duration::from_millis(expires)),
        };
        let message = if delay > 0 { message.deliver_after(Duration::from_millis(delay)) } else { message };
        let handed_in = match receipt {
            true => stream.post_with_receipt(recipients, message).await.map(|sent| {
                let TrackedSend { accepted, delivered } = sent;
                (accepted, Some(delivered))
            }),
            false => stream.post(recipients, message).await.map(|accepted| (accepted, None)),
        };
        let (accepted, delivered) = match handed_in {
            Ok(handed_in) => handed_in,
            Err(error) if self.me.expects(&error) => {
                // The message was not sent. The next send opens a new producer.
                self.write(ScenarioName::FanoutRejected { send, why: FanoutRejection::NotSent });
                return Ok(());
            }
            Err(error) => return Err(format!("sending {send}: {error}")),
        };
        // Sequences restart when the library reopens an expired producer.
        if accepted.number().0 != send.number && !self.me.streams_end {
            return Err(format!("{send} was assigned the unexpected sequence {}", accepted.number()));
        }
        let mut lost = false;
        match accepted.await {
            Ok(receipt) => {
                match receipt.scheduled {
                    Some(due) => {
                        self.last_due =
                            self.last_due.max(runtime::now() + Duration::from_millis(delay) + DUPLICATE_GRACE);
                        self.write(ScenarioName::Scheduled { send: send.clone(), due: due.0, after: delay });
                    }
                    None => {
                        let (inboxes, full) = (receipt.inboxes, receipt.full);
                        self.write(ScenarioName::FanoutAccepted { send: send.clone(), inboxes, full });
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
                self.write(ScenarioName::FanoutRejected { send, why });
            }
            Err(SendError::Unknown(_)) => {
                lost = true;
                self.write(ScenarioName::FanoutUnknown { send });
            }
            Err(SendError::Rejected(refusal)) => {
                let why = without(&to, refusal);
                self.write(ScenarioName::FanoutRejected { send, why });
            }
            Err(SendError::NotSent(_) | SendError::Failed(SendFailure::ProducerClosed)) => {
                lost = true;
                self.write(ScenarioName::FanoutRejected { send, why: FanoutRejection::NotSent });
            }
            Err(error @ SendError::Failed(_)) => {
                let why = FanoutRejection::Other(error.to_string());
                self.write(ScenarioName::FanoutRejected { send, why });
            }
        }
        if !lost && !chance(&mut self.seat.random, 5) {
            self.open = Some((stream, (id, last + 1)));
        }
        Ok(())
    }

    /// Records the inbox's retained messages and checks that the scan returns as many as the inbox reports.
    async fn look_back(&mut self) -> Result<(), String> {
        let Some(registration) = self.me.registration() else { return Ok(()) };
        for _ in 0..LOOKS_BACK {
            let Some((before, messages, after)) = self.look_through().await? else { return Ok(()) };
            let shown = messages.len() as u64;
            // A client that re-registers cannot tell which registration the scan saw.
            if !self.me.renews {
                let (inbox, registration) = (self.me.name.to_string(), registration.id.0);
                self.write(ScenarioName::RetainedListed { inbox, registration, messages });
            }
            // At the retention limit, a newly acked message evicts an old one without changing the count, so a short
            // scan is retried.
            if shown >= before || before != after {
                return Ok(());
            }
        }
        Err(format!("the inbox of {} returns fewer retained messages than it reports", self.me.name))
    }

    /// Returns the retained count, the scanned messages and the count after the scan, or `None` if the registration
    /// ended.
    async fn look_through(&self) -> Result<Option<(u64, Vec<MessageView>, u64)>, String> {
        let (client, name) = (&self.client, &self.me.name);
        let Some((_, before)) = self.insist(|| client.inbox_settings(name)).await? else { return Ok(None) };
        let mut messages = Vec::new();
        let mut next = Some(Offset(1));
        while let Some(from) = next {
            let Some(page) = self.insist(|| client.history(name, from, 50)).await? else { return Ok(None) };
            next = page.next;
            messages.extend(page.messages.iter().map(|message| {
                let (send, digest) = SendKey::of_body(&message.body);
                (message.position.0, send, digest)
            }));
        }
        let after = self.insist(|| client.inbox_settings(name)).await?;
        Ok(after.map(|(_, after)| (before, messages, after)))
    }

    /// Retries until the call succeeds. Returns `None` if the registration ended.
    async fn insist<T, F>(&self, ask: impl Fn() -> F) -> Result<Option<T>, String>
    where
        F: Future<Output = Result<T, Error>>,
    {
        loop {
            match ask().await {
                Ok(answer) => return Ok(Some(answer)),
                // A retry would describe a different registration, or none.
                Err(error) if self.me.expects(&error) => return Ok(None),
                Err(error) => again("reading retained messages", error).await?,
            }
        }
    }

    fn wait_for(&mut self, send: SendKey, delivered: ReceiptFuture) {
        let (journal, process) = (self.seat.journal.clone(), self.seat.process.clone());
        let waits: BoxFuture<'static, ()> = Box::pin(async move {
            match delivered.await {
                Ok(fate) => {
                    let (acknowledged, ended) = told(fate);
                    journal.write(&process, ScenarioName::ReceiptReceived { send, acknowledged, ended });
                }
                Err(ReceiptError::ProducerClosed | ReceiptError::Ended(_) | ReceiptError::NotAccepted(_)) => {}
            }
        });
        self.receipts.push(runtime::spawn(waits));
    }

    fn whom(&mut self) -> Recipients {
        let clients = self.seat.plan.client_names();
        let random = &mut self.seat.random;
        match random.random_range(0..10) {
            0..4 => {
                let some = |n: usize| match n {
                    0 => NOBODY.to_owned(),
                    n => clients[n % clients.len()].clone(),
                };
                let first = 1 + random.random_range(0..clients.len());
                let second = if random.random_bool(0.1) { 0 } else { first + random.random_range(0..2usize) };
                Recipients::Clients(vec![some(first), some(second)])
            }
            // Reply inboxes and the read-your-writes inbox do not ack broadcasts, so the delivery receipt would never
            // arrive.
            4 if self.seat.plan.mix.request + self.seat.plan.mix.locker == 0 => Recipients::Broadcast,
            _ => Recipients::Topic((*TOPICS.choose(random).unwrap_or(&TOPICS[0])).to_owned()),
        }
    }

    fn write(&self, what: ScenarioName) {
        self.seat.journal.write(&self.seat.process, what);
    }
}

fn named(text: &str) -> Result<Name, String> {
    Name::new(text).map_err(|error| error.to_string())
}

fn recipients(to: &Recipients) -> Result<BadRecipients, String> {
    Ok(match to {
        Recipients::Clients(names) => {
            BadRecipients::Clients(names.iter().map(|name| named(name)).collect::<Result<_, _>>()?)
        }
        Recipients::Topic(channel) => BadRecipients::Topic(named(channel)?),
        Recipients::Broadcast => BadRecipients::Broadcast,
    })
}

fn settings(drops: bool, keeps: u32) -> InboxSettings {
    let overflow = if drops { Overflow::DropOldest } else { Overflow::Reject };
    InboxSettings { overflow, keep_messages: keeps, keep_ms: 0 }
}

/// Returns the number of acked and of discarded copies. An outcome that claims full delivery counts as all acked, so
/// the checker also tests `is_delivered`.
pub(super) fn told(fate: Fate) -> (u32, u32) {
    let never = fate.ended + fate.expired + fate.dropped;
    if fate.is_delivered() { (fate.acknowledged + never, 0) } else { (fate.acknowledged, never) }
}

fn without(to: &Recipients, refusal: SendRejection) -> FanoutRejection {
    match (refusal, to) {
        (SendRejection::BadRecipients(unreached), Recipients::Clients(names)) => {
            let named = |bits: u64| {
                let named = names.iter().enumerate().filter(|(place, _)| bits >> place & 1 == 1);
                named.map(|(_, name)| name.clone()).collect()
            };
            FanoutRejection::BadRecipients { unknown: named(unreached.unknown), full: named(unreached.full) }
        }
        (SendRejection::NoSuchTopic, _) => FanoutRejection::NoSuchTopic,
        (SendRejection::ReceiptInboxFull, _) => FanoutRejection::ReceiptInboxFull,
        (other, _) => FanoutRejection::Other(other.to_string()),
    }
}
