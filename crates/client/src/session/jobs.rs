//! The messages of queue consumers: routes jobs, settlements and their replies to and from [`Leases`].

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use rustc_hash::{FxHashMap, FxHashSet};

use super::consumers::Phase;
use super::inbox::unpack;
use super::leases::{Entry, FULL_PAUSE_MAX, LeaseId, Leases};
use super::{
    ClientSession, Error, Output, RETRY_DELAY, Response, TRANSMIT_BYTES, Token, is_transient, random_request_id,
};
use crate::message::{Delivery, Interruption};
use restante_proto::queue::{LeaseStatus, Nack, Settlement, Tags};
use restante_proto::wire::client::{DeliveryRun, REQUEST_KIND, Request};
use restante_proto::wire::frame;
use restante_proto::{ConsumerId, ErrorCode, RequestId, Tag, limits};

/// The leases of all queue consumers, including ended ones whose settlements have no outcome yet.
#[derive(Debug, Default)]
pub(super) struct Jobs {
    pub(super) leases: BTreeMap<ConsumerId, Leases>,
    /// The consumer of each `Settle` in flight.
    settles: FxHashMap<RequestId, ConsumerId>,
    /// The leases with frames to transmit.
    ready: VecDeque<ConsumerId>,
    /// Time spent within frames that the leases have not been told of.
    transfer_time: Duration,
    /// The settlements whose outcomes the application is waiting for. They are never iterated.
    pub(super) awaited: FxHashSet<Token>,
    /// A `Flush` request must be sent, so that the server commits the acks without lingering.
    wants_flush: bool,
}

/// Time spent within frames is passed on to the leases in steps of this length, so that a fast link costs no work.
const TRANSFER_STEP: Duration = Duration::from_millis(50);

/// The result of polling a queue consumer.
#[derive(Debug)]
pub enum NextJob {
    Job(LeaseId, Delivery),
    /// No message yet. Poll again after the next [`Output::Arrived`].
    Pending,
    /// The consumer has ended. The error, if any, is returned only once.
    Ended(Option<Error>),
}

impl ClientSession {
    /// Queues leased messages for the application, skipping duplicates.
    pub(super) fn on_leased(
        &mut self,
        now: Duration,
        id: ConsumerId,
        lease_ms: u64,
        starts_once: bool,
        runs: &[(Tag, DeliveryRun)],
        mut contents: Bytes,
    ) -> Result<(), &'static str> {
        let leases = self.jobs.leases.get_mut(&id);
        let Some(leases) = leases.filter(|leases| leases.owner.is_some() && !leases.is_closing) else { return Ok(()) };
        if runs.iter().map(|(_, run)| run.content_bytes()).sum::<u64>() > contents.len() as u64 {
            return Err("truncated delivery content");
        }
        leases.set_duration(lease_ms);
        for (first, run) in runs {
            for (tag, delivery) in (first.0..=u64::MAX).zip(run.iter()) {
                let content = contents.split_to(delivery.content_bytes as usize);
                if leases.is_new(tag) {
                    leases.receive(now, tag, Delivery { starts_once, ..unpack(delivery, content) });
                }
            }
        }
        self.wake_owner(id);
        self.advance_leases(id);
        if let Some(worker) = self.worker_of(id) {
            self.review_worker(now, worker);
        }
        Ok(())
    }

    /// Records that the connection has waited `time` for more of a frame.
    pub(super) fn on_transfer(&mut self, time: Duration) {
        self.jobs.transfer_time += time;
        if self.jobs.transfer_time >= TRANSFER_STEP {
            let time = std::mem::take(&mut self.jobs.transfer_time);
            self.change_all_leases(|leases| leases.on_transfer(time));
        }
    }

    /// The key of the worker that takes the consumer's messages.
    fn worker_of(&self, id: ConsumerId) -> Option<usize> {
        self.consumers.all.get(self.jobs.leases.get(&id)?.owner?)?.worker
    }

    pub(super) fn on_leases_expired(&mut self, id: ConsumerId, tags: Tags, cancelled: bool) {
        self.change_leases(id, |leases| match cancelled {
            true => leases.on_cancelled(tags, |_| false),
            false => leases.forget(tags, Some(Interruption::LeaseLost)),
        });
        self.wake_owner(id);
    }

    /// Lets the application poll again, because the first prefetched message may be a different one or free to start.
    pub(super) fn wake_owner(&mut self, id: ConsumerId) {
        let leases = self.jobs.leases.get(&id).filter(|leases| leases.first().is_some());
        self.outputs.extend(leases.and_then(|leases| leases.owner).map(Output::Arrived));
    }

    /// Takes the consumer's next message for the application.
    pub fn next_job(&mut self, now: Duration, key: usize) -> NextJob {
        let Some(consumer) = self.consumers.all.get_mut(key) else { return NextJob::Ended(None) };
        match (consumer.phase, consumer.id) {
            (Phase::Attached, Some(id)) => match self.change_leases(id, |leases| leases.take(now, 1, |_| true)) {
                Some((tag, delivery)) => NextJob::Job(LeaseId { consumer: id, tag }, delivery),
                None => NextJob::Pending,
            },
            // No message is handed out, because its lease may have ended with the grace period.
            (Phase::Attaching, _) => NextJob::Pending,
            _ => NextJob::Ended(consumer.error.take()),
        }
    }

    /// Acks a lease, or nacks it if there is a `nack`. Completes with [`Response::Done`], however long that takes.
    pub fn settle_lease(&mut self, lease: LeaseId, nack: Option<Nack>, token: Option<Token>) {
        if let Some(error) = self.interrupted(lease) {
            return self.respond(token, Err(error));
        }
        // A dropped job does not show that its handler has ended. The end of its slot does.
        if token.is_none() && self.jobs.leases.get(&lease.consumer).is_some_and(|it| it.is_unconfirmed(lease.tag.0)) {
            return;
        }
        if let Some(Nack::Decline { .. }) = nack
            && let Some(worker) = self.worker_of(lease.consumer)
        {
            self.workers[worker].on_declined();
        }
        self.end_lease(lease, nack, token);
    }

    /// The error for settling a job whose handler was interrupted and still runs.
    pub(super) fn interrupted(&self, lease: LeaseId) -> Option<Error> {
        self.jobs.leases.get(&lease.consumer)?.stop_status(lease.tag.0).map(Error::LeaseEnded)
    }

    /// Like [`ClientSession::settle_lease`], even if the lease waits for its handler or belongs to another session.
    pub fn end_lease(&mut self, lease: LeaseId, mut nack: Option<Nack>, token: Option<Token>) {
        if let Some(error) = self.ended.clone() {
            return self.respond(token, Err(error));
        }
        nack.iter_mut().for_each(|nack| nack.truncate_error(limits::ERROR_BYTES_MAX));
        let settlement = nack.map_or(Settlement::Ack, Settlement::Nack);
        self.change_leases(lease.consumer, |leases| leases.settle(lease.tag.0, settlement, token));
    }

    /// Gives back a job whose ack-and-send has failed with `error`. A full destination costs a worker's job no attempt,
    /// unless it must not start twice.
    pub fn abandon_lease(&mut self, lease: LeaseId, error: &Error) {
        let starts_once = self.jobs.leases.get(&lease.consumer).is_some_and(|leases| leases.starts_once);
        let nack = match error.is_full() && !starts_once && self.worker_of(lease.consumer).is_some() {
            true => Nack::Postpone { delay_ms: FULL_PAUSE_MAX.as_millis() as u64 },
            false => Nack::Retry { delay_ms: None, error: Some(error.to_string()) },
        };
        self.settle_lease(lease, Some(nack), None);
    }

    /// Acks a lease with a result of at most [`limits::JOB_RESULT_BYTES_MAX`]. Completes with [`Response::Done`] once the
    /// cluster has had room for it.
    pub fn complete_lease(&mut self, lease: LeaseId, result: Bytes, token: Token) {
        if let Some(error) = self.ended.clone().or_else(|| self.interrupted(lease)) {
            return self.respond(Some(token), Err(error));
        }
        self.change_leases(lease.consumer, |leases| leases.complete(lease.tag.0, result, token));
    }

    /// Records the progress of a job. Completes with [`Response::Done`], at once if a later report replaces it.
    pub fn report_progress(&mut self, lease: LeaseId, mut progress: String, token: Token) {
        if let Some(error) = self.ended.clone() {
            return self.respond(Some(token), Err(error));
        }
        progress.truncate(progress.floor_char_boundary(limits::PROGRESS_BYTES_MAX));
        let replaced =
            self.change_leases(lease.consumer, |leases| leases.report_progress(lease.tag.0, progress, token));
        self.respond(replaced, Ok(Response::Done));
    }

    /// Number of times that a worker's running handler has reported its progress.
    pub fn progress_reports(&self, lease: LeaseId) -> u64 {
        self.jobs.leases.get(&lease.consumer).map_or(0, |leases| leases.progress_reports(lease.tag.0))
    }

    /// Completes with [`Response::LeaseEnded`] when the lease of an unsettled job has ended.
    pub fn watch_lease(&mut self, lease: LeaseId, token: Token) {
        self.change_leases(lease.consumer, |leases| leases.watch(lease.tag.0, token));
    }

    /// Changes a queue consumer's limit of leases. It also applies if the consumer continues under another id.
    pub fn set_prefetch(&mut self, key: usize, prefetch: u32) {
        let prefetch = prefetch.min(limits::PREFETCH_MAX);
        let Some(consumer) = self.consumers.all.get_mut(key).filter(|consumer| consumer.is_open()) else { return };
        if std::mem::replace(&mut consumer.lease_limit, prefetch) != prefetch
            && let Some(id) = consumer.id
        {
            self.change_leases(id, |leases| leases.set_prefetch(prefetch));
        }
    }

    /// Gives back the messages that the application has not taken from a queue consumer.
    pub fn return_prefetched(&mut self, key: usize) {
        if let Some(id) = self.consumers.all.get(key).filter(|consumer| consumer.is_open()).and_then(|it| it.id) {
            self.change_leases(id, |leases| leases.give_back(|_, _| Some(Settlement::Return)));
        }
    }

    /// Moves a lease's deadline to `lease_ms` from now. Completes with [`Response::Done`].
    pub fn extend_lease(&mut self, now: Duration, lease: LeaseId, lease_ms: u64, token: Token) {
        if let Some(error) = self.ended.clone() {
            return self.respond(Some(token), Err(error));
        }
        let lease_ms = lease_ms.min(limits::LEASE_MS_MAX);
        self.change_leases(lease.consumer, |leases| leases.extend(now, lease.tag.0, lease_ms, token));
    }

    /// Records that the application waits for the outcome of the settlement with this token. A server lets acks linger otherwise.
    pub fn await_settlement(&mut self, token: Token) {
        // While another one is awaited, every `Settle` is followed by a flush already.
        self.jobs.wants_flush |= self.jobs.awaited.is_empty();
        self.jobs.awaited.insert(token);
    }

    /// Whether [`ClientSession::transmit`] has a `Settle` or its flush to send. If not, taking or settling a job needs no driver.
    pub fn has_settlements(&self) -> bool {
        !self.jobs.ready.is_empty() || self.jobs.wants_flush
    }

    /// Changes the leases of a consumer, which may have ended, and does what the change has made due.
    pub(super) fn change_leases<R>(&mut self, id: ConsumerId, change: impl FnOnce(&mut Leases) -> R) -> R {
        let result = change(self.jobs.leases.entry(id).or_default());
        self.advance_leases(id);
        result
    }

    /// Schedules the next transmission and timer, or finishes closing.
    pub(super) fn advance_leases(&mut self, id: ConsumerId) {
        let Some(leases) = self.jobs.leases.get_mut(&id) else { return };
        answer_watches(leases, &mut self.outputs);
        match leases.owner {
            None if leases.is_idle() && !leases.has_unconfirmed() => return drop(self.jobs.leases.remove(&id)),
            Some(key) if leases.is_closing && leases.is_idle() => return self.detach_if_settled(key),
            _ => {}
        }
        if !leases.ready && leases.has_more() {
            leases.ready = true;
            self.jobs.ready.push_back(id);
        }
        if let Some(due) = leases.next_tick() {
            self.arm(due);
        }
    }

    /// Appends the `Settle` commands that are due.
    pub(super) fn transmit_settlements(&mut self, now: Duration, out: &mut BytesMut) {
        let Jobs { leases, settles, ready, awaited, wants_flush, .. } = &mut self.jobs;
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
                *wants_flush |= !awaited.is_empty();
            }
        }
        if std::mem::take(wants_flush) {
            frame::put(out, REQUEST_KIND, &Request::Flush, &[]);
        }
    }

    /// Completes the acks, nacks and extensions of a `Settle`.
    pub(super) fn on_settled(
        &mut self,
        now: Duration,
        request_id: RequestId,
        lease_ms: u64,
        statuses: &[(Tags, LeaseStatus)],
    ) -> Result<(), &'static str> {
        let Some(id) = self.jobs.settles.remove(&request_id) else { return Ok(()) };
        let Some(leases) = self.jobs.leases.get_mut(&id) else { return Ok(()) };
        let status_of = |tag: u64| {
            let (tags, status) = statuses.get(statuses.partition_point(|(tags, _)| tags.last.0 < tag))?;
            (tags.first.0 <= tag).then_some(*status)
        };
        let entries = leases.in_flight(request_id).map_or(&[][..], |settle| &settle.entries);
        let found: Option<Vec<LeaseStatus>> = entries.iter().map(|entry| status_of(entry.tag)).collect();
        let found = found.ok_or("the reply lacks the status of a lease")?;
        let cancelled = entries.iter().zip(&found).filter(|(_, status)| **status == LeaseStatus::Cancelled);
        let confirmed = BTreeSet::from_iter(cancelled.filter(|(it, _)| it.is_final()).map(|(entry, _)| entry.tag));
        for (tags, status) in statuses {
            match status {
                // An extension also names future tags, which may have been granted since.
                LeaseStatus::Leased | LeaseStatus::NotGranted | LeaseStatus::Backpressure => {}
                LeaseStatus::Cancelled => leases.on_cancelled(*tags, |tag| confirmed.contains(&tag)),
                LeaseStatus::Acked | LeaseStatus::Released | LeaseStatus::Retrying | LeaseStatus::DeadLettered => {
                    leases.forget(*tags, None)
                }
                _ => leases.forget(*tags, Some(Interruption::LeaseLost)),
            }
        }
        for (entry, status) in leases.on_settled(now, request_id, lease_ms).into_iter().zip(found) {
            let entry = match (&entry.settlement, status) {
                (Settlement::Complete(_), LeaseStatus::Backpressure) => leases.defer(now, entry),
                _ => Some(entry),
            };
            let Some(Entry { settlement, token: Some(token), .. }) = entry else { continue };
            let result = match (&settlement, status) {
                _ if settlement.leads_to(status) => Ok(Response::Done),
                (Settlement::Extend { .. } | Settlement::Progress(_), _) => Err(Error::LeaseEnded(status)),
                (_, LeaseStatus::Forgotten) => Err(Error::Forgotten),
                _ => Err(Error::LeaseEnded(status)),
            };
            self.outputs.push_back(Output::Response { token, result });
        }
        self.wake_owner(id);
        self.advance_leases(id);
        Ok(())
    }

    /// Retries or fails the entries of a `Settle`, if that is what was rejected.
    pub(super) fn on_settle_rejected(&mut self, now: Duration, request_id: RequestId, error_code: &ErrorCode) {
        let Some(id) = self.jobs.settles.remove(&request_id) else { return };
        if matches!(error_code, ErrorCode::Stopping | ErrorCode::NoLeader | ErrorCode::Drained) {
            return self.drop_link(now, error_code.to_string());
        }
        let failed = self.change_leases(id, |leases| {
            let first = leases.in_flight(request_id).and_then(|settle| settle.entries.first());
            if *error_code == ErrorCode::DiskFull && first.is_some_and(Entry::needs_disk) {
                let results = leases.on_rejected(request_id, None);
                return results.into_iter().filter_map(|entry| leases.defer(now, entry)).collect();
            }
            let mut entries = leases.on_rejected(request_id, Some(now + RETRY_DELAY));
            if is_transient(error_code) || *error_code == ErrorCode::Busy {
                leases.requeue(std::mem::take(&mut entries));
            }
            let results = entries.iter().filter(|entry| matches!(entry.settlement, Settlement::Complete(_)));
            results.for_each(|entry| leases.on_handled(entry.tag));
            entries
        });
        for entry in failed {
            self.respond(entry.token, Err(entry.failure(error_code.clone().into())));
        }
    }

    pub(super) fn rewind_leases(&mut self) {
        self.jobs.settles.clear();
        self.change_all_leases(Leases::on_disconnect);
    }

    pub(super) fn tick_leases(&mut self, now: Duration) {
        self.change_all_leases(|leases| leases.tick(now));
    }

    fn change_all_leases(&mut self, change: impl Fn(&mut Leases)) {
        for id in self.jobs.leases.keys().copied().collect::<Vec<_>>() {
            self.change_leases(id, &change);
        }
    }

    /// Fails every settlement that has no outcome.
    pub(super) fn end_leases(&mut self, error: &Error) {
        self.jobs.ready.clear();
        self.jobs.wants_flush = false;
        for mut leases in std::mem::take(&mut self.jobs.leases).into_values() {
            leases.end();
            answer_watches(&mut leases, &mut self.outputs);
            for entry in leases.take_entries() {
                self.respond(entry.token, Err(entry.failure(error.clone())));
            }
        }
    }
}

/// Completes the futures that have waited for leases which have now ended.
pub(super) fn answer_watches(leases: &mut Leases, outputs: &mut VecDeque<Output>) {
    while let Some((token, interruption)) = leases.ended_watches.pop() {
        outputs.push_back(Output::Response { token, result: Ok(Response::LeaseEnded(interruption)) });
    }
}
