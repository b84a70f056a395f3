//! Senders, each with its own connection and task.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, ready};

use anyhow::Result;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use restante_proto::Name;
use tokio::sync::mpsc::UnboundedReceiver;

use crate::common::{Common, Gap};
use crate::latency::Latency;
use crate::payload::Id;
use crate::target::{Producer, PublishAck};

/// How a sender chooses recipients.
#[derive(Debug, Clone)]
pub enum Route {
    /// Round-robin over all recipients, starting at this index.
    Spread(usize, Arc<Vec<Name>>),
    /// Always the recipient at this index.
    One(usize, Arc<Vec<Name>>),
}

impl Route {
    /// The recipient's index and name for a sender's `message`, counting from 0, and the number of earlier messages to
    /// that recipient.
    fn of(&self, message: u64) -> (usize, &Name, u64) {
        match self {
            Self::Spread(first, names) => {
                let recipient = (first + message as usize) % names.len();
                (recipient, &names[recipient], message / names.len() as u64)
            }
            Self::One(recipient, names) => (*recipient, &names[*recipient], message),
        }
    }

    /// How many of a sender's first `sent` messages go to `recipient`.
    fn count(&self, sent: u64, recipient: usize) -> u64 {
        match self {
            Self::Spread(first, names) => {
                let earlier = (recipient + names.len() - first % names.len()) % names.len();
                sent.saturating_sub(earlier as u64).div_ceil(names.len() as u64)
            }
            Self::One(one, _) if *one == recipient => sent,
            Self::One(..) => 0,
        }
    }
}

/// A sender's statistics.
#[derive(Debug, Default)]
pub struct Sent {
    /// Where the sends went. `None` if the sender's task panicked.
    pub route: Option<Route>,
    /// Sequence numbers that got no publish ack, by recipient.
    pub unacked: BTreeMap<usize, BTreeSet<u64>>,
    /// Total number of sends.
    pub sent: u64,
    /// Number of publish acks.
    pub accepted: u64,
    /// Number of sends that failed or got no publish ack.
    pub errors: u64,
    /// The first error.
    pub first_error: Option<String>,
    /// Latency from scheduled send time to publish ack.
    pub latency: Latency,
    /// Timing of publish acks.
    pub gap: Gap,
}

impl Sent {
    /// The number of sends to `recipient`.
    pub fn to(&self, recipient: usize) -> u64 {
        self.route.as_ref().map_or(0, |route| route.count(self.sent, recipient))
    }

    /// The number of publish acks for sends to `recipient`.
    pub fn accepted_by(&self, recipient: usize) -> u64 {
        self.to(recipient) - self.unacked.get(&recipient).map_or(0, |unacked| unacked.len() as u64)
    }

    fn failed(&mut self, error: &anyhow::Error) {
        self.errors += 1;
        self.first_error.get_or_insert_with(|| format!("{error:#}"));
    }
}

/// A producer and its statistics.
pub struct Sender {
    index: usize,
    producer: Box<dyn Producer>,
    route: Route,
    common: Arc<Common>,
    in_flight: InFlight,
    sent: Sent,
}

/// Which message a publish ack is for.
#[derive(Clone, Copy)]
struct Ticket {
    recipient: usize,
    sequence: u64,
    due: u64,
}

/// A send that awaits its publish ack.
struct Pending(Ticket, PublishAck);

impl Future for Pending {
    type Output = (Ticket, Result<()>);

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        self.1.poll_unpin(context).map(|result| (self.0, result))
    }
}

/// A producer's pending sends. It uses one of the two sets; see [`Producer::acks_in_order`].
#[derive(Default)]
struct InFlight {
    ordered: VecDeque<Pending>,
    unordered: FuturesUnordered<Pending>,
}

impl InFlight {
    fn len(&self) -> usize {
        self.ordered.len() + self.unordered.len()
    }

    /// Waits for a send to complete, or returns `None` if none is pending.
    fn next(&mut self) -> impl Future<Output = Option<(Ticket, Result<()>)>> {
        poll_fn(|context| {
            let Some(oldest) = self.ordered.front_mut() else { return self.unordered.poll_next_unpin(context) };
            let completed = ready!(oldest.poll_unpin(context));
            self.ordered.pop_front();
            Poll::Ready(Some(completed))
        })
    }
}

impl Sender {
    /// Creates the sender whose payloads carry `index`.
    pub fn new(index: usize, producer: Box<dyn Producer>, route: Route, common: Arc<Common>) -> Self {
        Self { index, producer, route, common, in_flight: InFlight::default(), sent: Sent::default() }
    }

    /// Keeps `max_in_flight` sends in flight until time `until` (in nanoseconds) or `limit` sends, then waits for the
    /// remaining acks.
    pub async fn closed_loop(mut self, max_in_flight: usize, until: u64, limit: u64) -> Sent {
        loop {
            // Sends that refill the window together share one reading of the clock.
            let now = self.common.clock.now();
            while self.in_flight.len() < max_in_flight && self.sent.sent < limit && now < until {
                if let Err(error) = self.send(now).await {
                    self.sent.failed(&error);
                    return self.finish().await;
                }
            }
            let Some(first) = self.in_flight.next().await else { return self.finish().await };
            self.record_acks(first);
        }
    }

    /// Like [`Sender::closed_loop`], with `batches` calls of `send_batch` in flight that have `size` messages each. The
    /// route must have one recipient.
    pub async fn batch_loop(mut self, size: u64, batches: usize, until: u64, limit: u64) -> Sent {
        let mut in_flight = VecDeque::new();
        let mut open = true;
        loop {
            let now = self.common.clock.now();
            open &= self.sent.sent < limit && now < until;
            if open && in_flight.len() < batches {
                let (recipient, name, sequence) = self.route.of(self.sent.sent);
                let first = Id { sender: self.index as u16, sequence };
                let count = size.min(limit - self.sent.sent);
                match self.producer.send_batch(name, self.common.generator.payloads(first, count, now).collect()).await
                {
                    Ok(acks) => {
                        self.sent.sent += count;
                        in_flight.push_back((recipient, sequence, count, now, acks));
                    }
                    Err(error) => {
                        self.sent.failed(&error);
                        open = false;
                    }
                }
                continue;
            }
            let Some((recipient, first, mut count, due, acks)) = in_flight.pop_front() else {
                return self.finish().await;
            };
            for (index, error) in acks.await {
                self.sent.failed(&error);
                self.sent.unacked.entry(recipient).or_default().insert(first + index as u64);
                count -= 1;
            }
            let now = self.common.clock.now();
            self.sent.latency.record_many(due, now, count);
            self.count_acks(count, now);
        }
    }

    /// Sends a message for each time received from `due`, then waits for the remaining acks.
    pub async fn open_loop(mut self, mut due: UnboundedReceiver<u64>) -> Sent {
        loop {
            tokio::select! {
                biased;
                Some(first) = self.in_flight.next() => self.record_acks(first),
                next = due.recv() => {
                    let Some(due) = next else { break };
                    if let Err(error) = self.send(due).await {
                        self.sent.failed(&error);
                        break;
                    }
                }
            }
        }
        self.finish().await
    }

    /// Sends one message and waits for its outcome. Returns the number of publish acks so far.
    pub async fn send_one(&mut self) -> Result<u64> {
        self.send(self.common.clock.now()).await?;
        self.wait_for_acks().await;
        Ok(self.sent.accepted)
    }

    /// Waits for the remaining acks, closes the connection and returns the statistics.
    pub async fn finish(mut self) -> Sent {
        self.wait_for_acks().await;
        self.producer.close().await;
        Sent { route: Some(self.route), ..self.sent }
    }

    async fn send(&mut self, due: u64) -> Result<()> {
        let (recipient, name, sequence) = self.route.of(self.sent.sent);
        let payload = self.common.generator.payload(Id { sender: self.index as u16, sequence }, due);
        let ack = self.producer.send(name, (self.index as u64) << 40 | self.sent.sent, payload).await?;
        self.sent.sent += 1;
        let pending = Pending(Ticket { recipient, sequence, due }, ack);
        match self.producer.acks_in_order() {
            true => self.in_flight.ordered.push_back(pending),
            false => self.in_flight.unordered.push(pending),
        }
        Ok(())
    }

    async fn wait_for_acks(&mut self) {
        while let Some(first) = self.in_flight.next().await {
            self.record_acks(first);
        }
    }

    /// Records `first` and every other publish ack that is ready, so that the client can write the next sends together.
    fn record_acks(&mut self, first: (Ticket, Result<()>)) {
        let now = self.common.clock.now();
        let mut accepted = 0;
        let ready = std::iter::from_fn(|| self.in_flight.next().now_or_never().flatten());
        for (Ticket { recipient, sequence, due }, result) in std::iter::once(first).chain(ready) {
            match result {
                Ok(()) => {
                    accepted += 1;
                    self.sent.latency.record(due, now);
                }
                Err(error) => {
                    self.sent.failed(&error);
                    self.sent.unacked.entry(recipient).or_default().insert(sequence);
                }
            }
        }
        self.count_acks(accepted, now);
    }

    fn count_acks(&mut self, accepted: u64, now: u64) {
        if accepted > 0 {
            self.sent.accepted += accepted;
            self.sent.gap.hit(now);
            self.common.acks.lock().hit(now);
            self.common.progress.acks.fetch_add(accepted, Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn route_counts_match_its_choices() {
        let names = Arc::new(["a", "b", "c"].map(|name| Name::new(name).unwrap()).to_vec());
        for route in [Route::Spread(0, names.clone()), Route::Spread(5, names.clone()), Route::One(1, names)] {
            let mut counts = [0; 3];
            for message in 0..8 {
                assert_eq!([0, 1, 2].map(|recipient| route.count(message, recipient)), counts, "{route:?}");
                let (recipient, _, earlier) = route.of(message);
                assert_eq!(earlier, counts[recipient]);
                counts[recipient] += 1;
            }
        }
    }
}
