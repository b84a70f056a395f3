//! Producers that send as fast as their publish acks arrive.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use serde_json::{Value, json};

use super::{BATCH_MESSAGES, BATCHES_IN_FLIGHT, MAX_IN_FLIGHT, per_second};
use crate::ledger::{Latency, Ledger};
use crate::options::{Options, Workload};
use crate::target::Producer;

/// The outcomes of sends.
#[derive(Default)]
pub struct Sent {
    pub start: Duration,
    pub publish_acks: u64,
    last_ack: Duration,
    latency: Latency,
    errors: u64,
    first_error: Option<String>,
}

impl Sent {
    /// Records the outcome of a call that sent `count` messages.
    fn record(&mut self, outcome: Result<()>, count: u64, sent_at: Duration, now: Duration) {
        match outcome {
            Ok(()) => {
                self.publish_acks += count;
                self.last_ack = now;
                self.latency.record(now - sent_at);
            }
            Err(error) => {
                self.errors += count;
                self.first_error.get_or_insert_with(|| format!("{error:#}"));
            }
        }
    }

    pub fn json(&self) -> Value {
        json!({
            "publish_acks": self.publish_acks,
            "publish_acks_per_s": per_second(self.publish_acks, self.last_ack.saturating_sub(self.start)),
            "publish_ack_latency": self.latency.json(),
            "send_errors": self.errors,
            "first_error": self.first_error,
        })
    }
}

/// Sends until the limits in `options` are reached, and waits for every outcome.
pub async fn send(
    producers: Vec<Box<dyn Producer>>,
    inboxes: &Arc<[String]>,
    ledger: &Arc<Ledger>,
    options: &Options,
) -> Result<Sent> {
    let mut all = Sent { start: ledger.now(), ..Sent::default() };
    let count = producers.len() as u64;
    let first_id = |index: usize| options.messages * index as u64 / count;
    let mut tasks = Vec::new();
    for (index, producer) in producers.into_iter().enumerate() {
        let task = Task {
            producer,
            index,
            ids: first_id(index)..first_id(index + 1),
            deadline: all.start + options.duration,
            inboxes: Arc::clone(inboxes),
            ledger: Arc::clone(ledger),
        };
        tasks.push(match options.workload {
            Workload::Batch => tokio::spawn(task.send_batches()),
            _ => tokio::spawn(task.send_singly()),
        });
    }
    for task in tasks {
        let sent = task.await?;
        all.publish_acks += sent.publish_acks;
        all.last_ack = all.last_ack.max(sent.last_ack);
        all.latency.merge(&sent.latency);
        all.errors += sent.errors;
        all.first_error = all.first_error.or(sent.first_error);
    }
    Ok(all)
}

/// The work of one producer.
struct Task {
    producer: Box<dyn Producer>,
    index: usize,
    ids: Range<u64>,
    deadline: Duration,
    inboxes: Arc<[String]>,
    ledger: Arc<Ledger>,
}

impl Task {
    /// Sends to each inbox in turn, with up to [`MAX_IN_FLIGHT`] sends in flight.
    async fn send_singly(mut self) -> Sent {
        let mut sent = Sent::default();
        let mut in_flight = FuturesUnordered::new();
        let mut turn = self.index;
        loop {
            while in_flight.len() < MAX_IN_FLIGHT {
                let now = self.ledger.now();
                let Some(id) = self.ids.next().filter(|_| now < self.deadline) else { break };
                let inbox = &self.inboxes[turn % self.inboxes.len()];
                turn += 1;
                match self.producer.send(inbox, id, self.ledger.payload(id, now)).await {
                    Ok(ack) => in_flight.push(ack.map(move |outcome| (now, outcome))),
                    Err(error) => {
                        sent.record(Err(error), 1, now, now);
                        tokio::time::sleep(Duration::from_millis(5)).await;
                    }
                }
            }
            let Some((sent_at, outcome)) = in_flight.next().await else { return sent };
            let now = self.ledger.now();
            sent.record(outcome, 1, sent_at, now);
            // Collect every ack that is ready before sending again, so that the client can write the sends together.
            while let Some(Some((sent_at, outcome))) = in_flight.next().now_or_never() {
                sent.record(outcome, 1, sent_at, now);
            }
        }
    }

    /// Sends batches to one inbox, with up to [`BATCHES_IN_FLIGHT`] in flight.
    async fn send_batches(mut self) -> Sent {
        let mut sent = Sent::default();
        let mut in_flight = VecDeque::new();
        loop {
            let now = self.ledger.now();
            if in_flight.len() < BATCHES_IN_FLIGHT && !self.ids.is_empty() && now < self.deadline {
                let count = BATCH_MESSAGES.min(self.ids.end - self.ids.start);
                let payloads = self.ledger.payloads(self.ids.start..self.ids.start + count, now);
                self.ids.start += count;
                match self.producer.send_batch(&self.inboxes[self.index], payloads).await {
                    Ok(ack) => in_flight.push_back((now, count, ack)),
                    Err(error) => sent.record(Err(error), count, now, now),
                }
                continue;
            }
            let Some((sent_at, count, ack)) = in_flight.pop_front() else { return sent };
            let outcome = ack.await;
            sent.record(outcome, count, sent_at, self.ledger.now());
        }
    }
}
