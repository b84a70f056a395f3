//! Reading and acking an inbox one request at a time.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use restante_proto::messaging::consumer::{Attach, Attached, ConsumerSource, Transport};
use restante_proto::messaging::internal::is_reply_name;
use restante_proto::messaging::retention::Start;
use restante_proto::messaging::topic::excess_bytes;
use restante_proto::request::command::Command;
use restante_proto::security::permission::Grants;
use restante_proto::wire::client::Delivery;
use restante_proto::{Epoch, ErrorCode, Name, Offset, RegistrationId, RequestId, limits};
use restante_runtime as runtime;
use restante_runtime::Instant;
use restante_state::{ConsumerKind, ConsumerView, PendingRun, Response, StateMachine};

use crate::api::receiving::watch::Watch;
use crate::api::security::access::Request;
use crate::api::session::RequestSession;
use crate::delivery::contents::{count_messages, split_messages, truncate_messages};
use crate::delivery::expiry::{set_ttls, withhold_expired};
use crate::delivery::failure::{MessageList, READ_RETRY_DELAY, ReadFailure};
use crate::metrics::limits::Limit;
use crate::random::new_request_id;
use crate::registry::outbox::Permit;
use crate::request_error::RequestError;
use crate::trace;

/// Parameters of [`RequestSession::peek`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PeekOptions {
    /// Return only messages after this offset.
    pub after: Offset,
    /// Maximum number of messages, or 0 for the server's limit.
    pub limit: usize,
    /// How long to wait if there is no message.
    pub wait: Duration,
    /// Whether the page is part of a stream, which gets no messages while the cluster is paused.
    pub is_stream: bool,
    /// Read as the consumer with this registration and epoch. Fails if it has been fenced.
    pub consumer: Option<(RegistrationId, Epoch)>,
    /// Fail unless the name still has this registration. Offsets are meaningless across registrations.
    pub registration: Option<RegistrationId>,
}

/// A page of an inbox.
#[derive(Debug)]
pub struct InboxPage {
    /// The client's registration.
    pub registration: RegistrationId,
    /// The current consumer epoch.
    pub epoch: Epoch,
    /// What kind of consumer is attached.
    pub reading: ConsumerKind,
    /// The ack floor.
    pub acked: Offset,
    /// Number of unacked messages after the requested offset.
    pub backlog: u64,
    /// How many of those, from the first, are within the prefetch window of a connected consumer.
    pub in_flight: u64,
    /// Whether there are unacked messages at or before the requested offset.
    pub skipped: bool,
    /// The messages and their contents, in offset order.
    pub messages: Vec<(Delivery, Bytes)>,
    /// Hold this while the messages are in memory, in any encoding.
    pub permit: Permit,
}

/// A page without its messages, the runs to fill it with, and the offset up to which they must be marked as redelivered.
type UnloadedPage = (InboxPage, Vec<PendingRun>, Offset);

impl RequestSession {
    /// Reads a page of a client's inbox. The read is linearizable.
    pub async fn peek(&self, name: &Name, options: PeekOptions) -> Result<InboxPage, RequestError> {
        if is_reply_name(name) {
            return Err(RequestError::Rejected(ErrorCode::NotRegistered));
        }
        self.peek_any(name, options).await
    }

    /// Like [`Self::peek`], but also reads reply inboxes.
    pub(crate) async fn peek_any(&self, name: &Name, options: PeekOptions) -> Result<InboxPage, RequestError> {
        let deadline = runtime::now() + options.wait.min(limits::HTTP_WAIT_MAX);
        self.read_barrier(Request::ConsumeInbox(name)).await?;
        let names_registration = options.registration.is_some() || options.consumer.is_some();
        loop {
            let known = self.state().inbox_of(self.namespace(), name);
            let known = known.filter(|registration| self.own_inbox(name, *registration).is_some());
            let registration = match (known, options.registration) {
                (Some(known), None) => known,
                (Some(known), Some(page)) if known == page => known,
                (_, Some(_)) => return Err(RequestError::Rejected(ErrorCode::RegistrationEnded)),
                (None, None) => return Err(RequestError::Rejected(ErrorCode::NotRegistered)),
            };
            match self.poll_inbox(registration, options, deadline).await {
                // The caller asked for whichever inbox has the name, so look it up again.
                Err(RequestError::Rejected(ErrorCode::RegistrationEnded)) if !names_registration => {}
                result => return result,
            }
        }
    }

    /// Reads a page of one registration's inbox, and waits for a message until `deadline`.
    async fn poll_inbox(
        &self,
        registration: RegistrationId,
        options: PeekOptions,
        deadline: Instant,
    ) -> Result<InboxPage, RequestError> {
        let wake = self.node.registry.lock().watchers.watch(registration);
        let _watch = Watch { session: self, id: registration };
        loop {
            // Register for the notification before checking, so that no wakeup is lost.
            let changed = wake.notified();
            let mut changed = std::pin::pin!(changed);
            changed.as_mut().enable();
            let grants = self.caller.grants();
            let Some(page) = self.read_state(|state| self.read_page(state, &grants, registration, options)).await?
            else {
                continue;
            };
            let (page, mut pending, seen_up_to) = page?;
            let now = self.node.replica.clock.recent_time().max(self.state().time());
            let paused_at = self.state().paused_at();
            if let Some(stamp) = paused_at {
                set_ttls(&mut pending, stamp.elapsed);
            }
            // An empty page would hide the live messages behind an expired one, so wait for its removal.
            if paused_at.is_none() && withhold_expired(&mut pending, now) && pending.is_empty() {
                let removed = self.with_new_deadline().with_deadline(changed.as_mut()).await;
                removed.map_err(|_| RequestError::Unavailable(ErrorCode::NoLeader))?;
                continue;
            }
            let remaining = deadline.saturating_duration_since(runtime::now());
            let timed_out = remaining.is_zero() || self.node.registry.lock().unavailable.is_some();
            if pending.is_empty() && !timed_out {
                let _ = runtime::timeout(remaining, changed).await;
                continue;
            }
            let permit = self.reserve_response(&mut pending).await?;
            trace::delivered(registration, &pending);
            let Some(loaded) = self.load_runs(MessageList::Backlog(registration), pending).await? else { continue };
            let mut messages = split_messages(loaded);
            for (delivery, _) in messages.iter_mut().take_while(|(delivery, _)| delivery.offset <= seen_up_to) {
                delivery.redelivered = true;
            }
            if options.consumer.is_some() {
                self.metrics().delivered.inc_by(messages.len() as u64);
            }
            return Ok(InboxPage { messages, permit, ..page });
        }
    }

    /// Runs a query that may read the checkpoint. Returns `None` if it should be retried.
    pub(in crate::api) async fn read_state<T>(
        &self,
        query: impl FnOnce(&StateMachine) -> io::Result<T>,
    ) -> Result<Option<T>, RequestError> {
        let result = {
            let state = self.state();
            query(&state).map_err(|error| ReadFailure::record_query(&self.node.replica.store, &state, &error))
        };
        self.pause_after_failure(result).await
    }

    /// Loads the messages of `runs`, which came from `list`. Returns `None` if the query should be repeated, such as
    /// after some of them were removed.
    pub(in crate::api) async fn load_runs(
        &self,
        list: MessageList<'_>,
        runs: Vec<PendingRun>,
    ) -> Result<Option<Vec<PendingRun>>, RequestError> {
        let store = &self.node.replica.store;
        let loaded = match self.node.dispatcher.loader.load(runs).await {
            Ok(Ok(runs)) => Ok(Some(runs)),
            Ok(Err(missing)) => ReadFailure::check_removed(store, &self.state(), list, missing).map(|()| None),
            Err(error) => Err(ReadFailure::record(store, &error)),
        };
        // A long poll must not return a message that arrived after its caller was revoked.
        self.grants()?;
        Ok(self.pause_after_failure(loaded).await?.flatten())
    }

    /// Turns a transient failure into `None` after the retry delay, as long as the request has time left.
    pub(in crate::api) async fn pause_after_failure<T>(
        &self,
        read: Result<T, ReadFailure>,
    ) -> Result<Option<T>, RequestError> {
        match read {
            Ok(value) => Ok(Some(value)),
            Err(ReadFailure::Permanent) => Err(RequestError::Unavailable(ErrorCode::Stopping)),
            Err(ReadFailure::Transient) => {
                self.with_deadline(runtime::sleep(READ_RETRY_DELAY)).await.map_err(|_| RequestError::Busy)?;
                Ok(None)
            }
        }
    }

    /// Shortens a page to this connection's share of the response pool, keeping at least one message, and reserves
    /// memory for it before its payloads are loaded.
    async fn reserve_response(&self, pending: &mut Vec<PendingRun>) -> Result<Permit, RequestError> {
        let pool = &self.broker().0.response_pool;
        // A pipeline's page must fit one frame, metadata included.
        let max = match self.position {
            Some(_) => self.node.replica.settings.max_reply(),
            None => limits::HTTP_SMALL_BYTES + pool.share(),
        };
        let mut count = 0;
        let mut bytes = 0;
        for size in pending.iter().flat_map(|run| run.deliveries.sizes()) {
            let total = bytes + size as usize + limits::DELIVERY_BYTES_MAX;
            if count > 0 && total > max {
                break;
            }
            count += 1;
            bytes = total;
        }
        truncate_messages(pending, count);
        self.reserve_messages(pending).await
    }

    /// The number of messages and the bytes of content that fit this connection's share of the response pool, for a
    /// response that cannot be shortened afterwards.
    pub(in crate::api) fn response_limits(&self) -> (usize, usize) {
        let half = (limits::HTTP_SMALL_BYTES + self.broker().0.response_pool.share()) / 2;
        let messages = (half / limits::DELIVERY_BYTES_MAX).clamp(1, limits::HTTP_INBOX_MESSAGES_MAX);
        (messages, half.min(self.node.replica.settings.batch_limits.response_bytes))
    }

    /// Reserves memory for messages from the response pool.
    pub(in crate::api) async fn reserve_messages(&self, runs: &[PendingRun]) -> Result<Permit, RequestError> {
        let contents: u64 = runs.iter().map(|run| run.deliveries.content_bytes()).sum();
        let excess = |run: &PendingRun| run.deliveries.first.topic.as_ref().map_or(0, |topic| excess_bytes(topic));
        let topics: u64 = runs.iter().map(|run| excess(run) * run.deliveries.count() as u64).sum();
        let errors: usize = runs.iter().filter_map(|run| Some(run.deliveries.first.history.as_ref()?.bytes())).sum();
        let heads = count_messages(runs) * limits::DELIVERY_BYTES_MAX;
        self.reserve_response_bytes((contents + topics) as usize + errors + heads).await
    }

    /// Reserves memory for a response of this size from the response pool.
    pub(in crate::api) async fn reserve_response_bytes(&self, bytes: usize) -> Result<Permit, RequestError> {
        let pool = &self.broker().0.response_pool;
        // A pipeline reserves memory for its replies before it runs the query.
        if self.position.is_some() || bytes <= limits::HTTP_SMALL_BYTES {
            return Ok(None);
        }
        let acquired = pool.acquire(self.broker().holder(), bytes - limits::HTTP_SMALL_BYTES);
        runtime::timeout(limits::HTTP_PERMIT_TIMEOUT, acquired).await.map(Some).map_err(|_| {
            self.metrics().hit(Limit::HttpBodies);
            RequestError::Busy
        })
    }

    fn read_page(
        &self,
        state_machine: &StateMachine,
        grants: &Grants,
        registration: RegistrationId,
        options: PeekOptions,
    ) -> io::Result<Result<UnloadedPage, RequestError>> {
        let rejected = |code| Ok(Err(RequestError::Rejected(code)));
        let Some(state) = state_machine.consumer(registration) else { return rejected(ErrorCode::RegistrationEnded) };
        // Checked for each page, because another user may open a session during a long poll.
        if let Err(code) = state_machine.check_inbox_reader(grants, &state.name) {
            return rejected(code);
        }
        let before = state_machine.unacked(registration, Offset(1), options.after)?;
        let mut max = limits::HTTP_INBOX_MESSAGES_MAX;
        if let Some((expected, epoch)) = options.consumer {
            if expected != registration {
                return rejected(ErrorCode::RegistrationEnded);
            }
            if epoch != state.epoch {
                return rejected(ErrorCode::EpochMismatch { current: state.epoch });
            }
            if state.kind == ConsumerKind::Session {
                return rejected(ErrorCode::AttachedBySession);
            }
            if state.kind == ConsumerKind::Sessionless {
                // Respect the prefetch limit, so that the next consumer's redelivery marks cover everything this one
                // may have seen.
                max = max.min(u64::from(state.prefetch).saturating_sub(before) as usize);
            }
        }
        if options.limit > 0 {
            max = max.min(options.limit);
        }
        // A paused cluster shows its messages, but delivers none.
        let is_delivery = options.consumer.is_some() || options.is_stream || !options.wait.is_zero();
        if is_delivery && state_machine.paused_at().is_some() {
            max = 0;
        }
        let from = Offset(options.after.0.saturating_add(1));
        let bytes = self.node.replica.settings.batch_limits.response_bytes;
        let pending = if max == 0 { Vec::new() } else { state_machine.backlog(registration, from, max, bytes)? };
        // The last consumer may have seen some messages. Mark them as the next attach would, because a caller can ack
        // without attaching.
        let seen_up_to = if state.kind == ConsumerKind::None { state.possibly_seen_up_to } else { Offset(0) };
        let backlog = state_machine.unacked(registration, from, state.end)?;
        let window = if state.attached { u64::from(state.prefetch) } else { 0 };
        let page = InboxPage {
            registration,
            epoch: state.epoch,
            reading: state.kind,
            acked: state.acked,
            backlog,
            in_flight: window.saturating_sub(before).min(backlog),
            skipped: before > 0,
            messages: Vec::new(),
            permit: None,
        };
        Ok(Ok((page, pending, seen_up_to)))
    }

    /// Attaches as the inbox's consumer, fencing the current one. If `epoch` is given it must be current. Otherwise the
    /// epoch is read once and never refreshed, so that a delayed copy cannot fence a later consumer.
    pub async fn attach(
        &self,
        name: &Name,
        request_id: RequestId,
        registration: Option<RegistrationId>,
        epoch: Option<Epoch>,
        prefetch: u32,
    ) -> Result<Attached, RequestError> {
        self.attach_with(name, request_id, (registration, epoch), prefetch, Transport::Poll).await
    }

    /// Like [`Self::attach`], over the given transport.
    pub(crate) async fn attach_with(
        &self,
        name: &Name,
        request_id: RequestId,
        (registration, epoch): (Option<RegistrationId>, Option<Epoch>),
        prefetch: u32,
        transport: Transport<'_>,
    ) -> Result<Attached, RequestError> {
        loop {
            // Epochs restart with each registration, so one that is read here counts only for the inbox that had it.
            let (inbox, expected) = match epoch {
                Some(epoch) => (registration, epoch),
                None => {
                    let current = self.registration(Request::ConsumeInbox(name), name).await?;
                    (registration.or(Some(current.registration)), current.epoch)
                }
            };
            let attach =
                Attach::new(request_id, name, ConsumerSource::Inbox { registration: inbox }, transport, prefetch);
            match self.propose_attach(attach, expected).await {
                Err(RequestError::Rejected(ErrorCode::RegistrationEnded)) if inbox != registration => {}
                result => return result,
            }
        }
    }

    /// Attaches as the consumer of a named cursor, fencing the current one. A new cursor begins at `start`.
    pub async fn attach_cursor(&self, topic: &Name, cursor: Name, start: Start) -> Result<Attached, RequestError> {
        let mut expected = Epoch(0);
        // An attach is a compare-and-swap on the epoch. Concurrent attaches conflict, so retry until the deadline.
        while !self.is_expired() {
            match self.propose_attach(Attach::cursor(new_request_id(), topic, cursor.clone(), start), expected).await {
                Err(RequestError::Rejected(ErrorCode::EpochMismatch { current })) => expected = current,
                result => return result,
            }
        }
        Err(RequestError::Busy)
    }

    async fn propose_attach(&self, attach: Attach<'_>, expected: Epoch) -> Result<Attached, RequestError> {
        match self.propose(&attach.at(expected)).await? {
            Response::Attached(attached) => Ok(attached),
            _ => Err(RequestError::Unknown),
        }
    }

    /// Detaches a consumer. `delivered` is the last offset that its application received. Anyone who attached the consumer
    /// needs no permission for this.
    pub async fn detach(
        &self,
        name: &Name,
        registration: RegistrationId,
        epoch: Epoch,
        delivered: Option<Offset>,
    ) -> Result<(), RequestError> {
        let detached = self.detach_own(name, registration, epoch, delivered).await;
        // The reason for a rejection would tell the state of the inbox.
        if matches!(detached, Err(RequestError::Rejected(_))) {
            self.authorize(Request::ConsumeInbox(name)).await?;
        }
        detached
    }

    async fn detach_own(
        &self,
        name: &Name,
        registration: RegistrationId,
        epoch: Epoch,
        delivered: Option<Offset>,
    ) -> Result<(), RequestError> {
        self.catch_up().await?;
        let current = self.state().registration(self.namespace(), name);
        if current.ok_or(RequestError::Rejected(ErrorCode::NotRegistered))?.registration != registration {
            return Err(RequestError::Rejected(ErrorCode::RegistrationEnded));
        }
        // A native consumer can be detached only through its own connection: no other caller knows what it received.
        let consumer = self.state().consumer(registration);
        if consumer.is_some_and(|consumer| consumer.epoch == epoch && consumer.kind == ConsumerKind::Session) {
            return Err(RequestError::Rejected(ErrorCode::AttachedBySession));
        }
        let request_id = new_request_id();
        let delivered = delivered.map(|offset| offset.0);
        self.propose(&Command::Detach { request_id, consumer: registration, epoch, delivered }).await.map(drop)
    }

    /// Detaches a consumer without waiting for the result. If the command is lost, the next attach fences the consumer.
    pub fn detach_in_background(&self, registration: RegistrationId, epoch: Epoch, delivered: Offset) {
        let request_id = new_request_id();
        let delivered = Some(delivered.0);
        self.propose_and_forget(&Command::Detach { request_id, consumer: registration, epoch, delivered });
    }

    /// Acks everything up to `up_to` plus `ranges`, and returns the new ack floor.
    ///
    /// A very large ack takes several log entries. If the request times out before the last of them, the result is
    /// [`RequestError::Unknown`] and the ack still completes.
    pub async fn ack(
        &self,
        name: &Name,
        (registration, epoch): (RegistrationId, Epoch),
        up_to: Offset,
        ranges: Vec<(Offset, Offset)>,
    ) -> Result<Offset, RequestError> {
        let last = ranges.last().map_or(up_to, |(_, to)| *to);
        let inbox_end = || self.own_inbox(name, registration).map(|inbox| inbox.end);
        if inbox_end().is_none_or(|end| end < last) {
            // The local state may be stale.
            self.read_barrier(Request::ConsumeInbox(name)).await?;
            if let Some(end) = inbox_end().filter(|end| *end < last) {
                return Err(RequestError::AckBeyondEnd(end));
            }
        }
        let request_id = new_request_id();
        let covered: Vec<_> = std::iter::once((Offset(0), up_to)).chain(ranges.iter().copied()).collect();
        let command =
            Command::Ack { registration, epoch, up_to, ranges, request_id: Some(request_id), name: Some(name) };
        let Response::Acked { up_to: mut floor, .. } = self.propose(&command).await? else {
            return Err(RequestError::Unknown);
        };
        if floor < last {
            self.with_deadline(self.wait_until_removed(registration, &covered))
                .await
                .map_err(|_| RequestError::Unknown)?
                .map_err(RequestError::after_partial_success)?;
            // The floor in the response predates the entries that completed the ack.
            floor = self.state().consumer(registration).map_or(floor, |consumer| consumer.acked);
        }
        Ok(floor)
    }

    /// Waits until an applied ack has removed all messages in the `covered` ranges of an inbox.
    async fn wait_until_removed(
        &self,
        registration: RegistrationId,
        covered: &[(Offset, Offset)],
    ) -> Result<(), RequestError> {
        let is_complete = |state: &StateMachine| -> io::Result<bool> {
            for (from, to) in covered.iter().filter(|_| state.is_trimming()) {
                let next = state.backlog(registration, *from, 1, 0)?;
                if next.first().is_some_and(|run| run.deliveries.first.offset <= *to) {
                    return Ok(false);
                }
            }
            Ok(true)
        };
        loop {
            let applied = self.node.registry.applied.notified();
            match self.read_state(is_complete).await? {
                Some(true) => return Ok(()),
                Some(false) => applied.await,
                None => {}
            }
        }
    }

    /// The inbox with this id in the local state, if it is called `name` in the caller's namespace and is not the reply
    /// inbox of another user.
    fn own_inbox(&self, name: &Name, registration: RegistrationId) -> Option<ConsumerView> {
        let inbox = self.state().consumer(registration)?;
        let is_foreign =
            self.caller.login().is_some() && inbox.owner.is_some_and(|owner| owner != self.author().principal());
        (inbox.namespace == self.namespace() && inbox.name == *name && !is_foreign).then_some(inbox)
    }
}
