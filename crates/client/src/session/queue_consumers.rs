//! Queue consumers: starting, resuming and closing them, and routing replies to their [`Leases`].
//!
//! The application's consumer outlives the cluster's. If that one ends during an outage, a new one takes its place, and
//! the jobs of the old one are still settled under the old id.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use rustc_hash::FxHashMap;
use slab::Slab;

use super::consumers::unpack;
use super::leases::{LeaseId, Leases};
use super::requests::{PendingRequest, RequestKind};
use super::{Error, Output, RETRY_DELAY, Response, Session, TRANSMIT_BYTES, Token, is_transient, random_request_id};
use crate::message::Delivery;
use crate::settings::ConsumeOptions;
use restante_proto::client::DeliveryRun;
use restante_proto::command::Command;
use restante_proto::queue::{LeaseStatus, Nack, Settlement, Tags};
use restante_proto::{ConsumerId, ErrorCode, Name, RequestId, Tag, limits};

/// One of the application's queue consumers.
#[derive(Debug)]
struct QueueConsumer {
    queue: Name,
    options: ConsumeOptions,
    /// The request id of every `Consume` for the current consumer in the cluster.
    request_id: RequestId,
    /// The `connection` of the last `Consume`.
    connection: u32,
    /// Known once a `Consume` with `request_id` was answered.
    id: Option<ConsumerId>,
    phase: Phase,
}

#[derive(Debug, PartialEq)]
enum Phase {
    /// A `Consume` is outstanding. No message is handed out, because its lease may have ended with the grace period.
    Starting,
    /// The current connection serves the consumer.
    Live,
    /// The connection was lost, and no `Consume` is outstanding yet.
    Disconnected,
    /// Closed or failed, with the error until the application has seen it.
    Ended(Option<Error>),
}

/// All queue consumers, indexed by the key that their handles hold, and all leases.
#[derive(Debug, Default)]
pub(super) struct QueueConsumers {
    all: Slab<QueueConsumer>,
    leases: BTreeMap<ConsumerId, Leases>,
    /// The consumer of each `Settle` in flight.
    settles: FxHashMap<RequestId, ConsumerId>,
    /// The leases with frames to transmit.
    ready: VecDeque<ConsumerId>,
}

/// The result of polling a queue consumer.
#[derive(Debug)]
pub enum NextJob {
    Job(LeaseId, Delivery),
    /// No message yet. Poll again after the next [`Output::JobArrived`].
    Pending,
    /// The consumer has ended. The error, if any, is returned only once.
    Ended(Option<Error>),
}

impl QueueConsumers {
    /// The next copy of a consumer's `Consume`.
    pub(super) fn consume_command<'a>(&'a mut self, key: usize, server: &'a str) -> Option<Command<'a>> {
        let consumer = self.all.get_mut(key)?;
        consumer.connection = consumer.connection.saturating_add(1);
        Some(Command::Consume {
            request_id: consumer.request_id,
            queue: &consumer.queue,
            server,
            connection: consumer.connection,
            resumes: consumer.id,
            prefetch: consumer.options.prefetch,
            lease_ms: consumer.options.lease_ms,
            reports_starts: true,
        })
    }

    /// Removes a consumer whose first `Consume` has failed.
    pub(super) fn remove(&mut self, key: usize) {
        self.all.try_remove(key);
    }

    /// Whether every consumer is closed and every settlement has its outcome.
    pub(super) fn is_idle(&self) -> bool {
        self.leases.is_empty()
    }
}

impl Session {
    /// Starts a queue consumer. Completes with [`Response::QueueConsumerStarted`].
    pub fn consume_queue(&mut self, now: Duration, queue: &Name, options: &ConsumeOptions, token: Token) {
        if let Some(error) = self.unusable() {
            return self.respond(Some(token), Err(error));
        }
        let (request_id, deadline) = (self.next_request_id(), now + self.settings.timeout);
        let (queue, options) = (queue.clone(), options.clone());
        let consumer = QueueConsumer { queue, options, request_id, connection: 0, id: None, phase: Phase::Starting };
        let consumer = self.queue_consumers.all.insert(consumer);
        self.arm(deadline);
        self.request_as(request_id, RequestKind::Consume { consumer }, Some(token), Some(deadline));
    }

    /// The id under which the cluster currently knows the consumer.
    pub fn queue_consumer_id(&self, key: usize) -> Option<ConsumerId> {
        self.queue_consumers.all.get(key)?.id
    }

    fn resume_queue_consumer(&mut self, key: usize) {
        let consumer = &mut self.queue_consumers.all[key];
        consumer.phase = Phase::Starting;
        let request_id = consumer.request_id;
        self.requests.take(request_id);
        self.request_as(request_id, RequestKind::Consume { consumer: key }, None, None);
    }

    /// Handles the reply to a `Consume`, whether initial or resuming.
    pub(super) fn on_consuming(
        &mut self,
        request_id: RequestId,
        id: ConsumerId,
        lease_ms: u64,
    ) -> Result<(), &'static str> {
        let is_known = self.queue_consumers.leases.contains_key(&id);
        let key = match self.requests.kind_of(request_id) {
            Some(&RequestKind::Consume { consumer }) => consumer,
            Some(_) => return Err("the reply does not match the request"),
            None => {
                // The request has timed out or its handle is gone, so nothing else would close this consumer.
                if !is_known {
                    self.put_cleanup(|request_id| Command::CloseConsumer { request_id, consumer: id, started: Tag(0) });
                }
                return Ok(());
            }
        };
        let consumer = &mut self.queue_consumers.all[key];
        if consumer.id.map_or(is_known, |resumed| resumed != id) {
            return Err("the consumer's id is not the expected one");
        }
        (consumer.id, consumer.phase) = (Some(id), Phase::Live);
        let ConsumeOptions { prefetch, auto_extend, .. } = consumer.options;
        let leases = self.queue_consumers.leases.entry(id).or_insert_with(|| Leases::new(key, prefetch, auto_extend));
        leases.set_duration(lease_ms);
        let token = self.requests.take(request_id).and_then(|request| request.token);
        self.respond(token, Ok(Response::QueueConsumerStarted(key)));
        self.wake_owner(id);
        Ok(())
    }

    pub(super) fn on_consume_rejected(&mut self, mut request: PendingRequest, key: usize, error_code: ErrorCode) {
        match error_code {
            // An older copy of the command was answered. The next copy has a higher `connection`.
            ErrorCode::AttachedElsewhere => self.retry(request),
            ErrorCode::ConsumerEnded => {
                request.request_id = self.next_request_id();
                let consumer = &mut self.queue_consumers.all[key];
                consumer.request_id = request.request_id;
                if let Some(id) = consumer.id.take() {
                    self.change_leases(id, Leases::end);
                }
                self.retry(request);
            }
            error_code if request.token.is_some() => {
                self.queue_consumers.remove(key);
                self.respond(request.token, Err(request.failure(error_code.into())));
            }
            error_code => self.stop_queue_consumer(key, Some(Error::Rejected(error_code)), None),
        }
    }

    /// Resumes a consumer that the current connection no longer serves. The reply says whether it still exists.
    pub(super) fn on_consumer_detached(&mut self, id: ConsumerId, connection: u32) {
        if let Some(key) = self.queue_consumers.leases.get(&id).and_then(|leases| leases.owner)
            && self.queue_consumers.all[key].connection == connection
        {
            self.resume_queue_consumer(key);
        }
    }

    /// Queues leased messages for the application, skipping duplicates.
    pub(super) fn on_leased(
        &mut self,
        now: Duration,
        id: ConsumerId,
        lease_ms: u64,
        runs: &[(Tag, DeliveryRun)],
        mut contents: Bytes,
    ) -> Result<(), &'static str> {
        let leases = self.queue_consumers.leases.get_mut(&id);
        let Some(leases) = leases.filter(|leases| leases.owner.is_some()) else { return Ok(()) };
        if runs.iter().map(|(_, run)| run.content_bytes()).sum::<u64>() > contents.len() as u64 {
            return Err("truncated delivery content");
        }
        leases.set_duration(lease_ms);
        for (first, run) in runs {
            for (tag, delivery) in (first.0..=u64::MAX).zip(run.iter()) {
                let content = contents.split_to(delivery.content_bytes as usize);
                if leases.is_new(tag) {
                    leases.receive(now, tag, unpack(delivery, content));
                }
            }
        }
        self.wake_owner(id);
        self.advance_leases(id);
        Ok(())
    }

    pub(super) fn on_leases_expired(&mut self, id: ConsumerId, tags: Tags) {
        self.change_leases(id, |leases| leases.forget(tags));
        self.wake_owner(id);
    }

    /// Lets the application poll again, because the first prefetched message may be a different one or free to start.
    fn wake_owner(&mut self, id: ConsumerId) {
        let leases = self.queue_consumers.leases.get(&id).filter(|leases| leases.has_prefetched());
        self.outputs.extend(leases.and_then(|leases| leases.owner).map(Output::JobArrived));
    }

    /// Takes the consumer's next message for the application.
    pub fn next_job(&mut self, now: Duration, key: usize) -> NextJob {
        let Some(consumer) = self.queue_consumers.all.get_mut(key) else { return NextJob::Ended(None) };
        match (&mut consumer.phase, consumer.id) {
            (Phase::Ended(error), _) => NextJob::Ended(error.take()),
            (Phase::Live, Some(id)) => match self.change_leases(id, |leases| leases.take(now)) {
                Some((tag, delivery)) => NextJob::Job(LeaseId { consumer: id, tag }, delivery),
                None => NextJob::Pending,
            },
            _ => NextJob::Pending,
        }
    }

    /// Acks a lease, or nacks it if there is a `nack`. Completes with [`Response::Done`], however long that takes.
    pub fn settle_lease(&mut self, lease: LeaseId, mut nack: Option<Nack>, token: Option<Token>) {
        if let Some(error) = self.ended.clone() {
            return self.respond(token, Err(error));
        }
        if let Some(Nack::Retry { error: Some(text), .. } | Nack::DeadLetter { reason: text }) = &mut nack {
            text.truncate(text.floor_char_boundary(limits::ERROR_BYTES_MAX));
        }
        let settlement = nack.map_or(Settlement::Ack, Settlement::Nack);
        self.change_leases(lease.consumer, |leases| leases.settle(lease.tag.0, settlement, token));
    }

    /// Moves a lease's deadline to `lease_ms` from now. Completes with [`Response::Done`].
    pub fn extend_lease(&mut self, now: Duration, lease: LeaseId, lease_ms: u64, token: Token) {
        if let Some(error) = self.ended.clone() {
            return self.respond(Some(token), Err(error));
        }
        let lease_ms = lease_ms.min(limits::LEASE_MS_MAX);
        self.change_leases(lease.consumer, |leases| leases.extend(now, lease.tag.0, lease_ms, token));
    }

    /// Whether [`Session::transmit`] has a `Settle` to send. If not, taking or settling a job needs no driver.
    pub fn has_settlements(&self) -> bool {
        !self.queue_consumers.ready.is_empty()
    }

    /// Changes the leases of a consumer, which may have ended, and does what the change has made due.
    pub(super) fn change_leases<R>(&mut self, id: ConsumerId, change: impl FnOnce(&mut Leases) -> R) -> R {
        let result = change(self.queue_consumers.leases.entry(id).or_default());
        self.advance_leases(id);
        result
    }

    /// Schedules the next transmission and timer, or finishes closing.
    fn advance_leases(&mut self, id: ConsumerId) {
        let Some(leases) = self.queue_consumers.leases.get_mut(&id) else { return };
        if leases.owner.is_none() && leases.is_idle() {
            let (closing, started) = (leases.closing, Tag(leases.started));
            self.queue_consumers.leases.remove(&id);
            if let Some(token) = closing {
                self.request_with(RequestKind::CloseConsumer { id, started }, token, None);
            }
            return;
        }
        if !leases.ready && leases.has_more() {
            leases.ready = true;
            self.queue_consumers.ready.push_back(id);
        }
        if let Some(due) = leases.next_tick() {
            self.arm(due);
        }
    }

    /// Appends the `Settle` commands that are due.
    pub(super) fn transmit_settlements(&mut self, now: Duration, out: &mut BytesMut) {
        let QueueConsumers { leases, settles, ready, .. } = &mut self.queue_consumers;
        while out.len() < TRANSMIT_BYTES
            && let Some(id) = ready.pop_front()
        {
            let Some(leases) = leases.get_mut(&id) else { continue };
            leases.ready = false;
            if leases.has_more() {
                let mut next_request_id = || {
                    let request_id = random_request_id(&mut self.rng);
                    settles.insert(request_id, id);
                    request_id
                };
                leases.transmit(now, id, &mut next_request_id, out);
            }
        }
    }

    /// Completes the acks, nacks and extensions of a `Settle`.
    pub(super) fn on_settled(
        &mut self,
        request_id: RequestId,
        lease_ms: u64,
        statuses: &[(Tags, LeaseStatus)],
    ) -> Result<(), &'static str> {
        let Some(id) = self.queue_consumers.settles.remove(&request_id) else { return Ok(()) };
        let Some(leases) = self.queue_consumers.leases.get_mut(&id) else { return Ok(()) };
        let status_of = |tag: u64| {
            let (tags, status) = statuses.get(statuses.partition_point(|(tags, _)| tags.last.0 < tag))?;
            (tags.first.0 <= tag).then_some(*status)
        };
        let entries = leases.in_flight(request_id).map_or(&[][..], |settle| &settle.entries);
        let found: Option<Vec<LeaseStatus>> = entries.iter().map(|entry| status_of(entry.tag)).collect();
        let found = found.ok_or("the reply lacks the status of a lease")?;
        for (tags, status) in statuses {
            // An extension also names future tags, which may have been granted since.
            if !matches!(status, LeaseStatus::Leased | LeaseStatus::NotGranted) {
                leases.forget(*tags);
            }
        }
        for (entry, status) in leases.on_settled(request_id, lease_ms).into_iter().zip(found) {
            let result = match status {
                status if entry.settlement.leads_to(status) => Ok(Response::Done),
                LeaseStatus::Forgotten if !matches!(entry.settlement, Settlement::Extend { .. }) => {
                    Err(Error::Forgotten)
                }
                status => Err(Error::LeaseEnded(status)),
            };
            self.respond(entry.token, result);
        }
        self.wake_owner(id);
        self.advance_leases(id);
        Ok(())
    }

    /// Retries or fails the entries of a `Settle`, if that is what was rejected.
    pub(super) fn on_settle_rejected(&mut self, now: Duration, request_id: RequestId, error_code: &ErrorCode) {
        let Some(id) = self.queue_consumers.settles.remove(&request_id) else { return };
        if matches!(error_code, ErrorCode::Stopping | ErrorCode::NoLeader | ErrorCode::Drained) {
            return self.drop_link(now, error_code.to_string());
        }
        let failed = self.change_leases(id, |leases| {
            let mut entries = leases.on_rejected(request_id, now + RETRY_DELAY);
            if is_transient(error_code) || *error_code == ErrorCode::Busy {
                leases.requeue(std::mem::take(&mut entries));
            }
            entries
        });
        for entry in failed {
            self.respond(entry.token, Err(entry.failure(error_code.clone().into())));
        }
    }

    /// Closes a consumer whose handle was dropped, or closed with a `token` to complete. Its key becomes invalid.
    pub fn close_queue_consumer(&mut self, key: usize, token: Option<Token>) {
        self.stop_queue_consumer(key, None, token);
        self.queue_consumers.remove(key);
    }

    /// Ends the application's consumer. The cluster's is closed once its settlements have their outcomes.
    fn stop_queue_consumer(&mut self, key: usize, error: Option<Error>, token: Option<Token>) {
        let consumer = self.queue_consumers.all.get_mut(key);
        let Some(consumer) = consumer.filter(|consumer| !matches!(consumer.phase, Phase::Ended(_))) else {
            return self.respond(token, Ok(Response::Done));
        };
        consumer.phase = Phase::Ended(error);
        let (id, request_id) = (consumer.id.take(), consumer.request_id);
        if let Some(starting) = self.requests.take(request_id).and_then(|request| request.token) {
            self.queue_consumers.remove(key);
            self.respond(Some(starting), Err(Error::Closed));
        }
        self.outputs.push_back(Output::JobArrived(key));
        match id {
            Some(id) => self.change_leases(id, |leases| leases.close(token)),
            None => self.respond(token, Ok(Response::Done)),
        }
    }

    fn queue_consumer_keys(&self) -> Vec<usize> {
        self.queue_consumers.all.iter().map(|(key, _)| key).collect()
    }

    pub(super) fn close_queue_consumers(&mut self) {
        for key in self.queue_consumer_keys() {
            self.stop_queue_consumer(key, None, None);
        }
    }

    pub(super) fn disconnect_queue_consumers(&mut self) {
        self.queue_consumers.settles.clear();
        for (_, consumer) in self.queue_consumers.all.iter_mut().filter(|(_, consumer)| consumer.phase == Phase::Live) {
            consumer.phase = Phase::Disconnected;
        }
        self.change_all_leases(Leases::on_disconnect);
    }

    pub(super) fn resume_queue_consumers(&mut self) {
        for key in self.queue_consumer_keys() {
            if self.queue_consumers.all[key].phase == Phase::Disconnected {
                self.resume_queue_consumer(key);
            }
        }
    }

    pub(super) fn tick_leases(&mut self, now: Duration) {
        self.change_all_leases(|leases| leases.tick(now));
    }

    fn change_all_leases(&mut self, change: impl Fn(&mut Leases)) {
        for id in self.queue_consumers.leases.keys().copied().collect::<Vec<_>>() {
            self.change_leases(id, &change);
        }
    }

    /// Ends all queue consumers. They report `error` unless the client was closed normally.
    pub(super) fn end_queue_consumers(&mut self, error: &Error) {
        for (key, consumer) in &mut self.queue_consumers.all {
            if !matches!(consumer.phase, Phase::Ended(_)) {
                (consumer.id, consumer.phase) = (None, Phase::Ended((*error != Error::Closed).then(|| error.clone())));
                self.outputs.push_back(Output::JobArrived(key));
            }
        }
        self.queue_consumers.ready.clear();
        for mut leases in std::mem::take(&mut self.queue_consumers.leases).into_values() {
            for entry in leases.take_entries() {
                self.respond(entry.token, Err(entry.failure(error.clone())));
            }
            self.respond(leases.closing.flatten(), Err(error.clone()));
        }
    }
}
