//! Consumers, readers and watchers, and the settling of their deliveries.

use std::collections::{BTreeMap, VecDeque};
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use futures::future::ready as done;
use futures::{FutureExt as _, StreamExt as _, TryFutureExt as _};
use parking_lot::Mutex;
use rand::RngExt as _;
use rand::seq::IteratorRandom as _;
use restante_client::{
    self as client, Client, ConsumeOptions, Delivered, Delivery, DeliveryBatch, Error, Job, Nack, Outgoing, Slot,
    TopicEvent, Worker, WorkerOptions,
};
use restante_model::Role;
use restante_proto::messaging::internal::ANONYMOUS;
use restante_proto::messaging::sharing::Address;
use restante_proto::{ConsumerId, Name, Offset, Tag};
use restante_runtime::BoxFuture;

use super::translate::{self, failure};
use crate::history::{Closing, DROPPED, DeliveryId, Failure, Known, Message, Outcome, Received, Reply, Settle, Source};
use crate::plan::Feature;
use crate::rng::SeededRng;
use crate::scenario::ClientContext;
use crate::transport::{can_settle, closed};

type Settling = BoxFuture<'static, Outcome>;

enum Handle {
    Inbox(client::Consumer),
    Queue(client::QueueConsumer),
    Worker(Worker),
    Topic(Box<client::TopicReader>),
    Presence(client::Presence),
    Closed,
}

pub(super) struct LibraryConsumer {
    handle: Handle,
    source: Source,
    /// Who the results of an ack-and-send are from.
    sender: Name,
    rng: SeededRng,
    /// Whether it takes several messages at once. An application that pauses would not have seen all of those.
    takes_batches: bool,
    /// The latest batch, and those of its messages that are yet to be returned.
    batch: (Option<DeliveryBatch>, VecDeque<Delivery>),
    deliveries: BTreeMap<DeliveryId, Delivery>,
    jobs: BTreeMap<DeliveryId, Job>,
    /// The slots of a worker's running jobs.
    slots: Arc<Mutex<BTreeMap<DeliveryId, Slot>>>,
    /// Whether it sometimes changes its prefetch, and returns what it has prefetched.
    adapts: bool,
    /// The nacks and ack-and-sends of `deliveries`. Each is alive until it has an outcome.
    holds: BTreeMap<DeliveryId, Weak<()>>,
    waker: Waker,
}

impl LibraryConsumer {
    pub async fn open(client: &Client, source: Source, ctx: &ClientContext, mut rng: SeededRng) -> Result<Self, Error> {
        let mut sender = Name::new(ANONYMOUS)?;
        let handle = match source.clone() {
            Source::Inbox { client: name, prefetch } => {
                sender = name;
                Handle::Inbox(client.consume(&sender, prefetch).await?)
            }
            Source::Queue { queue, prefetch, lease_ms, label, is_worker: true, .. } => {
                let options = label.name.into_iter().fold(WorkerOptions::new(prefetch), WorkerOptions::name);
                let options = lease_ms.map(Duration::from_millis).into_iter().fold(options, WorkerOptions::lease);
                Handle::Worker(client.worker([queue.as_str()], options).await?)
            }
            Source::Queue { queue, prefetch, lease_ms, auto_extend, label, .. } => {
                let mut options = ConsumeOptions::default().prefetch(prefetch).auto_extend(auto_extend);
                if let Some(name) = any_client(ctx, &mut rng).filter(|_| rng.random()) {
                    options = options.sender(name.as_str());
                    sender = name;
                }
                let options = lease_ms.map(Duration::from_millis).into_iter().fold(options, ConsumeOptions::lease);
                let options = label.name.into_iter().fold(options, ConsumeOptions::name);
                Handle::Queue(client.queue(&queue).consume_with(options).await?)
            }
            Source::Topic { topic, cursor: Some(name), start } => {
                Handle::Topic(client.topic(&topic).cursor(&name, start).await?.into())
            }
            Source::Topic { topic, cursor: None, start } => {
                Handle::Topic(client.topic(&topic).read(start).await?.into())
            }
            Source::Presence => Handle::Presence(client.presence()),
        };
        let takes_batches = !ctx.plan.has(Feature::SlowConsumers) && rng.random();
        let waker = Waker::noop().clone();
        let batch = Default::default();
        let deliveries = Default::default();
        let jobs = Default::default();
        let slots = Default::default();
        let holds = Default::default();
        let adapts = ctx.plan.has(Feature::Workers);
        Ok(Self { handle, source, sender, rng, takes_batches, batch, deliveries, jobs, slots, adapts, holds, waker })
    }

    /// Wakes the task that waits in [`Self::poll`].
    pub fn wake(&self) {
        self.waker.wake_by_ref();
    }

    pub fn poll(&mut self, task: &mut Context<'_>) -> Poll<Received> {
        self.waker.clone_from(task.waker());
        self.poll_handle(task).map(|received| match received {
            Ok(received) => received,
            Err(Error::Closed) => Received::Ended(closed()),
            Err(error) => Received::Ended(failure(error)),
        })
    }

    fn poll_handle(&mut self, task: &mut Context<'_>) -> Poll<Result<Received, Error>> {
        let (log, delivery) = match &mut self.handle {
            Handle::Inbox(inbox) if self.takes_batches => {
                if self.batch.1.is_empty() {
                    let batch = ready!(pin!(inbox.next_batch(4)).poll(task)).ok_or(Error::Closed)??;
                    self.batch.1 = batch.to_vec().into();
                    self.batch.0 = Some(batch);
                }
                (inbox.registration(), self.batch.1.pop_front().expect("a batch is not empty"))
            }
            Handle::Inbox(inbox) => (inbox.registration(), ready!(inbox.poll_next_unpin(task)).ok_or(Error::Closed)??),
            Handle::Queue(queue) => {
                let job = ready!(queue.poll_next_unpin(task)).ok_or(Error::Closed)??;
                if self.adapts && self.rng.random_bool(0.15) {
                    queue.set_prefetch(self.rng.random_range(1..=8));
                    queue.return_prefetched();
                }
                return Poll::Ready(Ok(self.start(job)));
            }
            Handle::Worker(worker) => {
                let (job, slot) = ready!(worker.poll_next(task)).ok_or(Error::Closed)??;
                self.slots.lock().insert(DeliveryId::Lease(job.consumer(), job.tag()), slot);
                return Poll::Ready(Ok(self.start(job)));
            }
            Handle::Topic(reader) => {
                let passed = reader.bookmark().after;
                match ready!(reader.poll_next_unpin(task)).ok_or(Error::Closed)?? {
                    // An application that stored such a bookmark would skip or repeat this message.
                    TopicEvent::Message(it) if it.offset <= passed || reader.bookmark().after < it.offset => {
                        let text = format!(
                            "offset {} moved the bookmark from {passed} to {}",
                            it.offset,
                            reader.bookmark().after
                        );
                        return Poll::Ready(Ok(Received::Ended(Failure::Malformed(text))));
                    }
                    TopicEvent::Message(delivery) => (Some(reader.bookmark().log), delivery),
                    TopicEvent::Missed(count) => return Poll::Ready(Ok(Received::Missed(count))),
                    TopicEvent::Moved(to) => {
                        self.deliveries.clear();
                        return Poll::Ready(Ok(Received::Moved(to.after)));
                    }
                }
            }
            Handle::Presence(watcher) => loop {
                match ready!(pin!(watcher.next()).poll(task)) {
                    Err(Error::TimedOut { .. } | Error::Unreachable { .. }) => {}
                    change => return Poll::Ready(change.map(translate::presence).map(Received::Presence)),
                }
            },
            Handle::Closed => return Poll::Ready(Err(Error::Closed)),
        };
        let id = DeliveryId::Offset { log, epoch: None, offset: delivery.offset };
        let received = Received::Message(id, translate::delivery(&delivery));
        self.deliveries.insert(id, delivery);
        Poll::Ready(Ok(received))
    }

    fn start(&mut self, job: Job) -> Received {
        let received = Received::Message(DeliveryId::Lease(job.consumer(), job.tag()), translate::delivery(&job));
        self.keep(job);
        received
    }

    pub fn close(&mut self, closing: Closing) -> Settling {
        self.wake();
        self.slots.lock().clear();
        match (std::mem::replace(&mut self.handle, Handle::Closed), closing) {
            (Handle::Inbox(inbox), Closing::Graceful) => confirmed(inbox.close()),
            (Handle::Queue(queue), Closing::Graceful) => confirmed(queue.close()),
            (Handle::Worker(worker), Closing::Graceful) => confirmed(async move { worker.close().await }),
            (Handle::Topic(reader), Closing::Graceful) => confirmed(reader.close()),
            _ => unconfirmed(()),
        }
    }

    fn held(&self) -> impl Iterator<Item = DeliveryId> {
        self.holds.iter().filter(|(_, hold)| hold.strong_count() > 0).map(|(id, _)| *id)
    }

    /// What the handles that the application still has can express of a settlement.
    pub fn restrict(&self, id: DeliveryId, settle: Settle) -> Option<Settle> {
        let has_handle = self.jobs.contains_key(&id) || self.deliveries.contains_key(&id);
        // A cursor takes one ack-and-send at a time.
        let is_busy = matches!(self.source, Source::Topic { .. }) && self.held().next().is_some();
        match settle {
            _ if !can_settle(&self.source, &settle) || self.held().any(|held| held == id) => None,
            Settle::AckAndSend { .. } if !has_handle && matches!(id, DeliveryId::Lease(..)) => Some(settle),
            _ if !has_handle => None,
            Settle::AckAndSend { results, .. } if is_busy || (results.is_empty() && self.jobs.contains_key(&id)) => {
                None
            }
            Settle::AckAndSend { results, .. } => Some(Settle::AckAndSend { from: self.sender.clone(), results }),
            Settle::Extend(None) => None,
            settle => Some(settle),
        }
    }

    /// Starts a settlement. A rejected ack-and-send passes its job to `give_back`.
    pub fn settle(
        &mut self,
        client: &Client,
        id: DeliveryId,
        settle: Settle,
        give_back: impl FnOnce(Job) + Send + 'static,
    ) -> Settling {
        let DeliveryId::Lease(consumer, tag) = id else { return self.settle_delivery(id, settle) };
        let slots = Arc::downgrade(&self.slots);
        let finish = move || drop(slots.upgrade().and_then(|slots| slots.lock().remove(&id)));
        let renewal = match settle {
            Settle::Extend(Some(ms)) => self.jobs[&id].extend(Duration::from_millis(ms)),
            Settle::Progress(progress) => self.jobs[&id].progress(progress),
            settle => {
                let settling = self.end_lease(client, (consumer, tag), settle, give_back);
                finish();
                return settling;
            }
        };
        let has_ended = |outcome: &Outcome| matches!(outcome, Ok(Reply::DeliveryEnded(_)));
        confirmed(renewal).inspect(move |outcome| _ = has_ended(outcome).then(finish)).boxed()
    }

    fn end_lease(
        &mut self,
        client: &Client,
        (consumer, tag): (ConsumerId, Tag),
        settle: Settle,
        give_back: impl FnOnce(Job) + Send + 'static,
    ) -> Settling {
        let settling = match (self.jobs.remove(&DeliveryId::Lease(consumer, tag)), settle) {
            (Some(job), Settle::Complete(result)) => return confirmed(job.complete(result).map_err(|it| it.error)),
            (None, Settle::AckAndSend { from, results }) => {
                return confirmed(client.ack_and_send(
                    Some(&from),
                    Delivered::Lease { consumer, tag },
                    outgoing(&results),
                ));
            }
            (Some(job), ref settle @ Settle::AckAndSend { ref results, .. }) => {
                let sending = match settle.reply() {
                    Some(reply) => job.reply(reply.payload.clone()),
                    None => job.ack_and_send(outgoing(results)),
                };
                return confirmed(sending.map_err(|failed| {
                    failed.job.map(|job| *job).map(give_back);
                    failed.error
                }));
            }
            (Some(job), Settle::Nack(nack)) => match nack {
                Nack::Retry { delay_ms: None, error: Some(error) } if error == DROPPED => return unconfirmed(job),
                Nack::Retry { delay_ms: None, error: Some(error) } => job.retry(error),
                Nack::Retry { delay_ms: Some(ms), error: Some(error) } => {
                    job.retry_after(Duration::from_millis(ms), error)
                }
                Nack::DeadLetter { reason } => job.dead_letter(reason),
                Nack::Release => job.release(),
                Nack::Postpone { delay_ms } => job.postpone(Duration::from_millis(delay_ms)),
                nack => job.nack(nack),
            },
            (job, _) => job.expect("the settlement was restricted").ack(),
        };
        if self.rng.random_bool(0.2) { unconfirmed(settling) } else { confirmed(settling) }
    }

    /// Keeps a job that is new, or whose ack-and-send was rejected.
    pub fn keep(&mut self, job: Job) {
        self.jobs.insert(DeliveryId::Lease(job.consumer(), job.tag()), job);
    }

    fn settle_delivery(&mut self, id: DeliveryId, settle: Settle) -> Settling {
        let delivery = self.deliveries[&id].clone();
        let settling = match settle {
            Settle::AckAndSend { results, .. } => confirmed(delivery.ack_and_send(outgoing(&results))),
            Settle::Nack(nack) => confirmed(match nack {
                Nack::Retry { delay_ms: None, error: Some(error) } => delivery.retry(error),
                Nack::Retry { delay_ms: Some(ms), error: Some(error) } => {
                    delivery.retry_after(Duration::from_millis(ms), error)
                }
                Nack::DeadLetter { reason } => delivery.dead_letter(reason),
                Nack::Release => delivery.release(),
                Nack::Postpone { delay_ms } => delivery.postpone(Duration::from_millis(delay_ms)),
                nack => delivery.nack(nack),
            }),
            ack => return self.ack(&delivery, ack == Settle::AckUpTo),
        };
        let hold = Arc::new(());
        self.holds.insert(id, Arc::downgrade(&hold));
        settling.inspect(|_| drop(hold)).boxed()
    }

    fn ack(&mut self, delivery: &Delivery, is_cumulative: bool) -> Settling {
        let batch = self.batch.0.as_ref().filter(|batch| batch.last() == Some(delivery));
        match (&self.handle, batch) {
            (Handle::Inbox(inbox), Some(batch)) if is_cumulative => {
                batch.ack();
                inbox.ack_up_to(Offset(batch[0].offset.0 - 1));
            }
            (Handle::Inbox(inbox), None) if is_cumulative => inbox.ack_up_to(delivery.offset),
            (_, Some(batch)) if batch.len() == 1 => batch.ack(),
            (Handle::Inbox(inbox), _) if self.rng.random() => inbox.ack(delivery.offset),
            _ => delivery.ack(),
        }
        // An ack leaves out what is held. A flush that fails says nothing about acks that were sent before it.
        let flush = match &self.handle {
            _ if self.held().next().is_some() || self.rng.random() => return unconfirmed(()),
            Handle::Inbox(inbox) => inbox.flush().boxed(),
            Handle::Topic(reader) if reader.bookmark().after == delivery.offset => reader.commit().boxed(),
            _ => return unconfirmed(()),
        };
        Box::pin(flush.map(|flushed| match flushed {
            Ok(()) => Ok(Reply::Done),
            Err(error @ (Error::TimedOut { .. } | Error::Unreachable { .. })) => Err(failure(error)),
            Err(_) => Ok(Reply::Unconfirmed),
        }))
    }
}

fn any_client(ctx: &ClientContext, rng: &mut SeededRng) -> Option<Name> {
    let applied = ctx.journal.last_applied()?;
    applied.state.destinations.values().filter(|it| it.role == Role::Client).choose(rng).map(|it| it.name.clone())
}

fn outgoing(results: &[(Address, Message)]) -> Vec<Outgoing> {
    let build = |(to, message): &(Address, Message)| match (to, translate::message(message)) {
        (Address::Inbox(name), message) => Outgoing::to_client(name, message),
        (Address::Queue(name), message) => Outgoing::to_queue(name, message),
        (Address::Topic(name), message) => Outgoing::to_topic(name, message),
        (Address::Broadcast, message) => Outgoing::new(Address::Broadcast, message),
    };
    results.iter().map(build).collect()
}

fn confirmed(result: impl Future<Output = Result<(), Error>> + Send + 'static) -> Settling {
    Box::pin(result.map(|result| match result {
        Ok(()) => Ok(Reply::Done),
        Err(Error::LeaseEnded(status)) => Ok(Reply::DeliveryEnded(Known::exactly(&status))),
        Err(error) => Ok(Reply::Sent(vec![Ok(translate::sent(Err(error))?)])),
    }))
}

/// Drops a handle or a future whose work goes on in the background.
fn unconfirmed<T>(_: T) -> Settling {
    Box::pin(done(Ok(Reply::Unconfirmed)))
}
