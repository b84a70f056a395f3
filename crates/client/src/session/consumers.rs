//! The lifecycle of every consumer: attaching, resuming on each new connection, and detaching.
//!
//! [`super::inbox`] and [`super::jobs`] handle the messages. A cursor is read by queries, so it only attaches here.

use std::collections::VecDeque;
use std::time::Duration;

use rustc_hash::FxHashMap;
use slab::Slab;

use super::acks::InboxProgress;
use super::jobs::answer_watches;
use super::leases::Leases;
use super::requests::{PendingRequest, RequestKind};
use super::{ClientSession, Error, Output, Response, Token};
use crate::settings::ConsumeOptions;
use restante_proto::messaging::consumer::{
    ATTACH_RETRIES_MAX, Attach, Attached, ConsumerLabel, ConsumerLink, ConsumerSource, Transport,
};
use restante_proto::messaging::retention::Start;
use restante_proto::request::command::Command;
use restante_proto::{Epoch, ErrorCode, Id, Name, RequestId};

/// A consumer's lifecycle.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    /// An `Attach` is outstanding, initially or after a lost connection.
    Attaching,
    /// The current connection serves the consumer.
    Attached,
    /// It waits for the outcomes of its nacks and settlements, with the token of the closing future if there is one.
    /// Those and its last acks are validated by id and epoch, so it does not resume any more.
    Closing(Option<Token>),
    /// A `Detach` is outstanding.
    Detaching,
    /// Fenced or failed.
    Ended,
}

/// One of the application's consumers.
#[derive(Debug)]
pub(super) struct ConsumerState {
    pub(super) name: Name,
    source: ConsumerSource,
    /// The prefetch in its `Attach`.
    pub(super) prefetch: u32,
    /// The prefetch that a queue's consumer wants now.
    pub(super) lease_limit: u32,
    /// The key of the worker that takes its messages.
    pub(super) worker: Option<usize>,
    auto_extend: bool,
    pub(super) phase: Phase,
    /// The request id of every copy of its `Attach`, and the `connection` of the last one.
    request_id: RequestId,
    connection: u32,
    /// Known once an `Attach` with `request_id` was answered.
    pub(super) id: Option<Id>,
    /// Its epoch. Until `id` is known, the epoch that it expects to replace.
    pub(super) epoch: Epoch,
    /// Number of attaches that were rejected because the epoch had changed.
    retries: u32,
    /// Why it ended, until the application has seen the error.
    pub(super) error: Option<Error>,
    /// It is in the transmit queue.
    pub(super) ready: bool,
    /// Stays empty unless the source is an inbox. Leases are kept apart, because they outlive their consumer.
    pub(super) inbox: InboxProgress,
}

impl ConsumerState {
    fn new(name: &Name, source: ConsumerSource, prefetch: u32) -> Self {
        Self {
            name: name.clone(),
            source,
            prefetch,
            lease_limit: prefetch,
            worker: None,
            auto_extend: false,
            phase: Phase::Attaching,
            request_id: 0,
            connection: 0,
            id: None,
            epoch: Epoch(0),
            retries: 0,
            error: None,
            ready: false,
            inbox: InboxProgress::default(),
        }
    }

    /// Whether the application may get further messages.
    pub(super) fn is_open(&self) -> bool {
        matches!(self.phase, Phase::Attaching | Phase::Attached)
    }

    /// The id of its [`Leases`], if it has any.
    fn leases(&self) -> Option<Id> {
        self.id.filter(|_| matches!(self.source, ConsumerSource::Queue { .. }))
    }

    /// The next copy of its `Attach`.
    pub(super) fn attach_command<'a>(&'a mut self, request_id: RequestId, server: &'a str) -> Command<'a> {
        self.request_id = request_id;
        self.connection = self.connection.saturating_add(1);
        let polls = matches!(self.source, ConsumerSource::Cursor { .. });
        let transport = if polls { Transport::Poll } else { Transport::Push(server) };
        let attach = Attach::new(request_id, &self.name, self.source.clone(), transport, self.prefetch);
        // A delayed copy at epoch 0 would attach to a later inbox of the same name. So a consumer that does not know the
        // registration names an epoch that no inbox has, and learns both from the rejection.
        let is_lookup = self.id.is_none() && self.source == ConsumerSource::Inbox { registration: None };
        let expected = if is_lookup { Epoch(u64::MAX) } else { self.epoch };
        Attach { resumes: self.id, connection: self.connection, ..attach }.at(expected)
    }

    /// The error for a rejected command that named this consumer's id and epoch.
    pub(super) fn error_for(&self, error_code: ErrorCode) -> Error {
        let name = self.name.clone();
        let epoch = self.epoch;
        match error_code {
            ErrorCode::EpochMismatch { current } => Error::Fenced { name, epoch, by: Some(current) },
            ErrorCode::NotRegistered | ErrorCode::RegistrationEnded => Error::RegistrationEnded { name },
            error_code => Error::Rejected(error_code),
        }
    }
}

/// All consumers, indexed by the key that their handles hold.
#[derive(Debug, Default)]
pub(super) struct Consumers {
    pub(super) all: Slab<ConsumerState>,
    /// The keys of those that the cluster knows and that have not ended.
    pub(super) by_id: FxHashMap<(Id, Epoch), usize>,
    /// Keys of consumers with frames to transmit.
    pub(super) ready: VecDeque<usize>,
    /// The id of the last [`Hold`](super::Hold).
    pub(super) last_hold: u64,
}

impl Consumers {
    pub(super) fn make_ready(&mut self, key: usize) {
        if let Some(consumer) = self.all.get_mut(key).filter(|consumer| !consumer.ready) {
            consumer.ready = true;
            self.ready.push_back(key);
        }
    }

    pub(super) fn keys(&self) -> Vec<usize> {
        self.all.iter().map(|(key, _)| key).collect()
    }
}

impl ClientSession {
    /// Attaches to an inbox. Completes with [`Response::ConsumerAttached`].
    pub fn attach(&mut self, now: Duration, name: &Name, prefetch: u32, token: Token) {
        self.add_consumer(
            Some(now),
            ConsumerState::new(name, ConsumerSource::Inbox { registration: None }, prefetch),
            token,
        );
    }

    /// Attaches to a queue. Completes with [`Response::ConsumerAttached`].
    pub fn consume_queue(&mut self, now: Duration, queue: &Name, options: &ConsumeOptions, token: Token) {
        let defaults = self.settings.consumer_label.clone();
        let label = ConsumerLabel { name: options.name.clone().or(defaults.name), ..defaults };
        let ConsumeOptions { lease_ms, shares_process, confirms_stops, .. } = *options;
        let source = ConsumerSource::Queue { lease_ms, reports_starts: true, shares_process, label, confirms_stops };
        let consumer =
            ConsumerState { auto_extend: options.auto_extend, ..ConsumerState::new(queue, source, options.prefetch) };
        self.add_consumer(Some(now), consumer, token);
    }

    /// Attaches to a cursor. Completes with [`Response::CursorAttached`], and has no timeout without `now`.
    pub fn attach_cursor(&mut self, now: Option<Duration>, topic: &Name, cursor: Name, start: Start, token: Token) {
        self.add_consumer(now, ConsumerState::new(topic, ConsumerSource::Cursor { cursor, start }, 0), token);
    }

    fn add_consumer(&mut self, now: Option<Duration>, consumer: ConsumerState, token: Token) {
        if let Some(error) = self.unusable() {
            return self.respond(Some(token), Err(error));
        }
        let attach = RequestKind::Attach { consumer: self.consumers.all.insert(consumer) };
        match now {
            Some(now) => self.request(now, attach, token),
            None => self.request_with(attach, Some(token), None),
        }
    }

    /// The registration of the consumer's inbox, or the id under which its queue currently knows it.
    pub fn consumer_id(&self, key: usize) -> Option<Id> {
        self.consumers.all.get(key)?.id
    }

    pub fn has_ended(&self, key: usize) -> bool {
        self.consumers.all.get(key).is_none_or(|consumer| consumer.phase == Phase::Ended)
    }

    /// Handles the reply to an `Attach`, whether initial or resuming.
    pub(super) fn on_attached(&mut self, request_id: RequestId, attached: Attached) -> Result<(), &'static str> {
        let ConsumerLink { consumer: id, epoch, .. } = attached.link;
        let known = self.consumers.by_id.get(&(id, epoch)).copied();
        let key = match self.requests.kind_of(request_id) {
            Some(&RequestKind::Attach { consumer }) => consumer,
            Some(_) => return Err("the reply does not match the request"),
            None if known.is_some() => return Ok(()),
            None => {
                // The request has timed out or its handle is gone, so nothing else would detach this consumer.
                let delivered = Some(attached.acked.0);
                self.put_cleanup(|request_id| Command::Detach { request_id, consumer: id, epoch, delivered });
                return Ok(());
            }
        };
        let consumer = &mut self.consumers.all[key];
        let is_queue = matches!(consumer.source, ConsumerSource::Queue { .. });
        if known != consumer.id.map(|_| key) || is_queue != attached.link.is_queue() {
            return Err("the consumer's id or epoch is not the expected one");
        }
        let token = self.requests.take(request_id).and_then(|request| request.token);
        if let ConsumerSource::Cursor { .. } = consumer.source {
            self.consumers.all.remove(key);
            self.respond(token, Ok(Response::CursorAttached(attached)));
            return Ok(());
        }
        consumer.id = Some(id);
        consumer.epoch = epoch;
        let before = std::mem::replace(&mut consumer.phase, Phase::Attached);
        self.consumers.by_id.insert((id, epoch), key);
        if is_queue {
            let prefetch = consumer.prefetch;
            let limit = consumer.lease_limit;
            let auto_extend = consumer.auto_extend;
            let confirms_stops = matches!(consumer.source, ConsumerSource::Queue { confirms_stops: true, .. });
            self.change_leases(id, |leases| {
                leases.confirms_stops = confirms_stops;
                leases.attach(key, prefetch, auto_extend, attached.lease_ms);
                leases.set_prefetch(limit);
            });
            self.wake_owner(id);
        } else {
            if consumer.inbox.attach(attached.acked.0) && known.is_some() {
                // The `Acked` reply was lost with the old connection, so complete the waiting flushes here.
                self.on_ack_floor_raised(key);
            }
            self.consumers.make_ready(key);
        }
        self.respond(token, Ok(Response::ConsumerAttached(key)));
        if let Phase::Closing(token) = before {
            self.detach(key, token);
        }
        Ok(())
    }

    pub(super) fn on_attach_rejected(&mut self, request: PendingRequest, key: usize, error_code: ErrorCode) {
        let consumer = &mut self.consumers.all[key];
        match error_code {
            // An older copy of the command was answered. The next copy has a higher `connection`.
            ErrorCode::AttachedElsewhere => self.retry(request),
            ErrorCode::EpochMismatch { current } if consumer.id.is_none() && consumer.retries < ATTACH_RETRIES_MAX => {
                consumer.epoch = current;
                consumer.retries += 1;
                self.retry_with_new_id(request);
            }
            ErrorCode::StaleAttach { registration, current }
                if consumer.id.is_none() && consumer.retries < ATTACH_RETRIES_MAX =>
            {
                consumer.source = ConsumerSource::Inbox { registration: Some(registration) };
                consumer.epoch = current;
                consumer.retries += 1;
                self.retry_with_new_id(request);
            }
            // The name was registered again since the last rejection named its inbox.
            ErrorCode::RegistrationEnded
                if consumer.id.is_none()
                    && matches!(consumer.source, ConsumerSource::Inbox { registration: Some(_) }) =>
            {
                consumer.source = ConsumerSource::Inbox { registration: None };
                consumer.epoch = Epoch(0);
                self.retry_with_new_id(request);
            }
            // Its grace period has passed, or an operator has disconnected it. A new consumer takes its place, and its jobs are
            // settled under the old id.
            ErrorCode::ConsumerEnded if matches!(consumer.source, ConsumerSource::Queue { .. }) => {
                if let Some(id) = consumer.leases() {
                    self.change_leases(id, Leases::on_resume_refused);
                }
                self.unlink(key);
                self.retry_with_new_id(request);
            }
            error_code if request.token.is_some() => {
                self.consumers.all.remove(key);
                self.respond(request.token, Err(request.failure(error_code.into())));
            }
            error_code => self.fail_consumer(key, error_code),
        }
    }

    /// Resumes a consumer that the current connection no longer serves. The reply says whether it still exists.
    pub(super) fn on_consumer_detached(&mut self, link: ConsumerLink) {
        if let Some(&key) = self.consumers.by_id.get(&(link.consumer, link.epoch))
            && self.consumers.all[key].connection == link.connection
        {
            self.resume(key);
            if let Some(id) = self.consumers.all[key].leases() {
                self.change_leases(id, Leases::on_detached);
            }
        }
    }

    /// Prepares a consumer that has lost its link to continue on the next one.
    pub(super) fn resume(&mut self, key: usize) {
        let consumer = &mut self.consumers.all[key];
        consumer.inbox.rewind();
        if consumer.phase == Phase::Attached {
            consumer.phase = Phase::Attaching;
            let request_id = consumer.request_id;
            self.request_as(request_id, RequestKind::Attach { consumer: key }, None, None);
        }
    }

    /// Detaches a consumer whose handle was dropped, or closed with a `token` to complete. Its key becomes invalid.
    pub fn detach(&mut self, key: usize, token: Option<Token>) {
        match self.consumers.all.get_mut(key) {
            Some(consumer) if consumer.is_open() && consumer.id.is_none() => {
                // The reply to its `Attach` tells what to detach.
                consumer.phase = Phase::Closing(token);
                return self.outputs.push_back(Output::Arrived(key));
            }
            Some(consumer) if consumer.is_open() => {
                consumer.phase = Phase::Closing(token);
                consumer.inbox.queue.clear();
                self.requests.take(consumer.request_id);
                if let Some(id) = consumer.leases() {
                    self.change_leases(id, Leases::close);
                }
                self.consumers.make_ready(key);
                self.outputs.push_back(Output::Arrived(key));
                return self.detach_if_settled(key);
            }
            // `ClientSession::close` is already detaching this consumer, or has done so.
            Some(ConsumerState { phase: Phase::Closing(_) | Phase::Detaching, .. }) | None => {}
            Some(_) => drop(self.consumers.all.remove(key)),
        }
        self.respond(token, Ok(Response::Done));
    }

    /// Sends the `Detach` of a closing consumer once its nacks and settlements have their outcomes.
    pub(super) fn detach_if_settled(&mut self, key: usize) {
        let consumer = &mut self.consumers.all[key];
        if let Phase::Closing(token) = consumer.phase
            && consumer.inbox.held.is_empty()
            && consumer.leases().and_then(|id| self.jobs.leases.get(&id)).is_none_or(Leases::is_idle)
        {
            consumer.phase = Phase::Detaching;
            let mut leases = consumer.leases().and_then(|id| self.jobs.leases.remove(&id));
            if let Some(leases) = &mut leases {
                leases.end();
                answer_watches(leases, &mut self.outputs);
            }
            let delivered = leases.map_or(consumer.inbox.taken, |leases| leases.started);
            self.request_with(RequestKind::Detach { consumer: key, delivered }, token, None);
        }
    }

    /// Ends a consumer because the cluster has rejected it, and detaches it if it may still be attached.
    pub(super) fn fail_consumer(&mut self, key: usize, error_code: ErrorCode) {
        let consumer = &self.consumers.all[key];
        let error = consumer.error_for(error_code);
        let epoch = consumer.epoch;
        if let (Error::Rejected(_), Some(id)) = (&error, consumer.id) {
            let delivered = Some(self.jobs.leases.get(&id).map_or(consumer.inbox.taken, |leases| leases.started));
            self.put_cleanup(|request_id| Command::Detach { request_id, consumer: id, epoch, delivered });
        }
        self.end_consumer(key, error);
    }

    /// Forgets the cluster's side of a consumer.
    fn unlink(&mut self, key: usize) {
        let consumer = &mut self.consumers.all[key];
        consumer.id.map(|id| self.consumers.by_id.remove(&(id, consumer.epoch)));
        if let Some(id) = consumer.leases() {
            consumer.id = None;
            self.change_leases(id, Leases::end);
        }
    }

    /// Ends a consumer and completes all operations that wait on it. It is removed if the application has closed it.
    pub(super) fn end_consumer(&mut self, key: usize, reason: Error) {
        let Some(consumer) = self.consumers.all.get_mut(key).filter(|it| it.phase != Phase::Ended) else { return };
        let phase = std::mem::replace(&mut consumer.phase, Phase::Ended);
        consumer.error = Some(reason.clone()).filter(|reason| *reason != Error::Closed);
        self.requests.take(consumer.request_id);
        // Queued messages now belong to the next consumer and must not reach the application.
        for flush in std::mem::take(&mut consumer.inbox).flushes {
            self.respond(Some(flush.token), Err(reason.clone().for_attempt("flushing acks", true)));
        }
        self.unlink(key);
        // A close has reached its goal if the consumer is known to be attached no longer.
        let closed = match reason {
            Error::Fenced { .. } | Error::RegistrationEnded { .. } => None,
            _ => Some(reason.clone().for_attempt("flushing acks", true)),
        };
        let closed = || closed.clone().map_or(Ok(Response::Done), Err);
        for request in self.requests.take_after_acks(key) {
            let result = match request.kind {
                RequestKind::Detach { .. } => closed(),
                // Earlier copies of the acks may have been applied.
                RequestKind::Barrier { .. } => Err(reason.clone().for_attempt("flushing acks", true)),
                // The consumer may have ended after an earlier copy of the nack was applied.
                _ if request.maybe_applied => {
                    Err(Error::Unknown { operation: request.kind.description(), cause: Some(Box::new(reason.clone())) })
                }
                _ => Err(reason.clone()),
            };
            self.respond(request.token, result);
        }
        match phase {
            Phase::Closing(token) => self.respond(token, closed()),
            Phase::Detaching => {}
            _ => return self.outputs.push_back(Output::Arrived(key)),
        }
        self.consumers.all.remove(key);
    }
}
