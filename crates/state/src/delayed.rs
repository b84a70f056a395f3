//! Delayed messages: those sent with a delay, those scheduled for an instant, and those that an inbox will retry.
//!
//! A delayed message is deduplicated and made durable like any other. Named recipients get capacity reserved at once,
//! so an accepted message always arrives. The recipients of a publish or broadcast are resolved when it is due, and
//! truncated to the oldest registrations if they exceed the fan-out limit by then.
//!
//! Each copy has a timer, and a row in the **schedule**, which lists the copies by destination. Due messages are
//! delivered before an entry's commands, ordered by due time and then by acceptance.

use std::io;

use restante_proto::limits::FANOUT_MAX;
use restante_proto::operation::Outcome;
use restante_proto::queue::History;
use restante_proto::sharing::{Address, LastValue, SendOptions, Target, WhenFull};
use restante_proto::{ErrorCode, Id, NamespaceId, Offset};
use serde::{Deserialize, Serialize};

use super::StateMachine;
use super::access::AccessKey;
use super::actor::secure_hash;
use super::annotations::KeyHash;
use super::apply::{EffectSink, RequestError};
use super::capacity::counted_bytes;
use super::checkpoint::DirtyKey;
use super::deadline::Deadline;
use super::fanout::{Outgoing, Route};
use super::log::{CopyKind, LogId, Span};
use super::receipts::ReleaseReason;
use super::records::Kind;
use super::send::Arrival;
use super::store::inconsistent;
use super::table::Row;
use super::timers::{Timer, TimerKey, TimerKind};

/// Approximate limit on the slots that one entry fills with due messages. The next entry continues with the rest.
const DELIVERED_PER_ENTRY_MAX: usize = 16_384;
/// Maximum number of delayed messages that one command cancels.
const CANCELLED_PER_COMMAND_MAX: u64 = 8192;

/// One delayed copy of a message.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Delayed {
    pub to: DelayedTo,
    pub span: Span,
    pub key: Option<KeyHash>,
    /// Set if an inbox's consumer has nacked the message.
    pub history: Option<Box<History>>,
}

/// The destination of a delayed message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum DelayedTo {
    /// An inbox or a queue, in which capacity is reserved.
    Log(LogId),
    /// The subscribers of the message's topic at the due time, or all clients if it has no topic.
    Subscribers { namespace: NamespaceId, sender: LogId, schedule: u64 },
    /// Like `Subscribers`, for a publish that also changes the last value of its topic.
    LastValue { namespace: NamespaceId, sender: LogId, schedule: u64, change: LastValue },
}

impl DelayedTo {
    /// The destination of a publish, or of a broadcast if there is no topic.
    pub fn publish(namespace: NamespaceId, sender: LogId, topic: Option<&str>, last_value: Option<LastValue>) -> Self {
        let schedule = topic_schedule(namespace, topic);
        match last_value {
            None => Self::Subscribers { namespace, sender, schedule },
            Some(change) => Self::LastValue { namespace, sender, schedule, change },
        }
    }

    /// The namespace of a publish or broadcast.
    pub fn namespace(self) -> Option<NamespaceId> {
        match self {
            Self::Log(_) => None,
            Self::Subscribers { namespace, .. } | Self::LastValue { namespace, .. } => Some(namespace),
        }
    }

    /// The number under which the schedule lists the message.
    fn schedule(self) -> u64 {
        match self {
            Self::Log(LogId(schedule)) | Self::Subscribers { schedule, .. } | Self::LastValue { schedule, .. } => {
                schedule
            }
        }
    }
}

/// The number under which the schedule lists a topic's messages, or broadcasts for `None`. No log has such an id. A topic
/// need not exist to have delayed messages, so this is a hash of its name.
pub(super) fn topic_schedule(namespace: NamespaceId, topic: Option<&str>) -> u64 {
    secure_hash(&[&namespace.0.to_le_bytes(), topic.unwrap_or_default().as_bytes()]) as u64 | 1 << 63
}

/// When a delayed copy is due. Its row key is the [`DelayedTo::schedule`] and the message's id.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Due(pub Deadline);

impl Row for Due {
    const KIND: Kind = Kind::Schedule;
}

pub(super) fn delay_key([schedule, message]: [u64; 2], Due(deadline): Due) -> TimerKey {
    TimerKey { kind: TimerKind::Delay, deadline, ids: [message, schedule] }
}

impl StateMachine {
    /// When a message enters its destinations, or `None` if it does so at once.
    pub(super) fn due(&self, options: SendOptions) -> Option<Deadline> {
        match options {
            SendOptions { deliver_at: Some(instant), .. } => (instant > self.utc).then(|| Deadline::utc(instant)),
            SendOptions { delay_ms: 0, .. } => None,
            SendOptions { delay_ms, .. } => Some(Deadline::elapsed(self.time).plus_ms(delay_ms)),
        }
    }

    /// Stores a delayed message.
    pub(super) fn schedule(
        &mut self,
        send: &Outgoing<'_>,
        route: &Route,
        key: Option<KeyHash>,
        due: Deadline,
    ) -> io::Result<()> {
        let (namespace, sender) = (send.context.namespace(), self.registry.get(send.sender).log_id());
        let copies: Vec<DelayedTo> = match send.to {
            Target::Topic(name) => vec![DelayedTo::publish(namespace, sender, Some(name), send.options.last_value)],
            Target::Broadcast => vec![DelayedTo::publish(namespace, sender, None, None)],
            _ => route.recipients.iter().map(|key| DelayedTo::Log(self.registry.get(*key).log_id())).collect(),
        };
        self.store_run(send, copies.len() as u32, false);
        for to in copies {
            let delayed = Delayed { to, span: Span::single(send.context.id), key, history: None };
            self.reserve_for(&delayed)?;
            self.insert_delayed(due, delayed)?;
        }
        Ok(())
    }

    pub(super) fn insert_delayed(&mut self, due: Deadline, delayed: Delayed) -> io::Result<()> {
        let row = [delayed.to.schedule(), delayed.span.first_message().0];
        self.messages.schedule.insert(row, Due(due));
        self.messages.timers.insert(delay_key(row, Due(due)), Timer::Delay(delayed));
        Ok(())
    }

    /// Counts a delayed copy against its destination, or against its sender if it has no single destination.
    pub(super) fn reserve_for(&mut self, delayed: &Delayed) -> io::Result<()> {
        self.change_reservation(delayed, 1)
    }

    fn change_reservation(&mut self, delayed: &Delayed, by: i32) -> io::Result<()> {
        let (DelayedTo::Log(log)
        | DelayedTo::Subscribers { sender: log, .. }
        | DelayedTo::LastValue { sender: log, .. }) = delayed.to;
        let bytes = self.content_bytes(delayed.span)? as u32;
        let counted = counted_bytes(1, bytes.into());
        if let Some(id) = delayed.to.namespace()
            && let Some(namespace) = self.access.namespaces.get_mut(&id)
        {
            let total = &mut namespace.record.delayed_bytes;
            *total = total.saturating_add_signed(counted as i64 * i64::from(by));
            self.changes.touch(DirtyKey::Access(AccessKey::Namespace(id)));
        }
        let Some(key) = self.owner_of(log) else { return Ok(()) };
        let destination = self.destination_mut(key);
        if delayed.to.namespace().is_some() {
            destination.scheduled = destination.scheduled.saturating_add_signed(by);
            return Ok(());
        }
        if by > 0 {
            destination.inbox.reserve(1, bytes)
        } else {
            destination.inbox.unreserve(1, bytes)
        }
        let details = destination.details_mut();
        let count = if delayed.history.is_some() { &mut details.retrying } else { &mut details.delayed };
        *count = count.saturating_add_signed(by.into());
        if by > 0 {
            self.registry.add_usage(key, counted);
        }
        Ok(())
    }

    /// Moves the delayed messages that are due into their destinations.
    pub(super) fn deliver_due(&mut self, emit: EffectSink<'_>) -> io::Result<()> {
        let mut work = 0;
        while work < DELIVERED_PER_ENTRY_MAX
            && let Some((TimerKey { ids: [message, schedule], .. }, Timer::Delay(delayed))) =
                self.messages.timers.pop_due(TimerKind::Delay, self.stamp())?
        {
            self.messages.schedule.remove([schedule, message])?;
            work += 1 + self.deliver_delayed(delayed, emit)?;
        }
        Ok(())
    }

    /// Delivers a delayed copy that is not in the schedule. Returns the work done to find its recipients.
    pub(super) fn deliver_delayed(&mut self, delayed: Delayed, emit: EffectSink<'_>) -> io::Result<usize> {
        self.change_reservation(&delayed, -1)?;
        let Delayed { to, span, key, .. } = delayed;
        let run = self.messages.runs.get_mut(span.run)?;
        if delayed.history.is_none() {
            run.visible_at = self.time;
        }
        let (topic, expires_at) = (run.topic().cloned(), run.expiry_of(span));
        let arrival =
            Arrival { span, bytes: run.sizes.sum(run.indexes(span)?), priority: run.priority(), keys: &[key] };
        let log = match to {
            DelayedTo::Log(log) => log,
            DelayedTo::Subscribers { namespace, .. } | DelayedTo::LastValue { namespace, .. } => {
                let (route, lookups) = self.late_route(namespace, topic.as_deref(), arrival.bytes, emit)?;
                self.add_copies(span, route.recipients.len() as u32)?;
                self.add_copies(Span { copy: CopyKind::Retained, ..span }, route.log.is_some().into())?;
                self.distribute(arrival, &route, expires_at, emit)?;
                if let DelayedTo::LastValue { change, .. } = to {
                    self.change_last_value(namespace, span, change)?;
                }
                // The schedule's own copy has ended, without an outcome.
                self.release(span, None)?;
                self.issue_due_receipts(emit);
                return Ok(lookups);
            }
        };
        match (self.owner_of(log), &delayed.history) {
            (None, _) => self.end_delayed(&delayed, ReleaseReason::Deregistered, emit)?,
            (Some(key), None) => {
                self.distribute(arrival, &Route { recipients: vec![key], ..Route::default() }, expires_at, emit)?;
            }
            (Some(key), Some(history)) => {
                let Offset(offset) = self.append(key, arrival, emit)?;
                *self.history_mut(key, offset)? = History::clone(history);
                if let Some(expires_at) = expires_at {
                    self.expire_later(span.run, expires_at, vec![(log, offset)])?;
                }
            }
        }
        Ok(0)
    }

    /// The route of a publish or broadcast that is due, and the lookups that it took. The message is already accepted,
    /// so nothing rejects it.
    fn late_route(
        &mut self,
        namespace: NamespaceId,
        topic: Option<&str>,
        bytes: u64,
        emit: EffectSink<'_>,
    ) -> io::Result<(Route, usize)> {
        let (subscribers, lookups) = self.subscribers(namespace, topic);
        let mut route =
            Route { log: topic.and_then(|name| self.registry.topic_key(namespace, name)), ..Route::default() };
        for (key, when_full) in subscribers.into_iter().take(FANOUT_MAX) {
            let skips = when_full.is_none_or(|when_full| when_full == WhenFull::Skip && self.is_full(key, bytes, 0));
            if skips { &mut route.skipped } else { &mut route.recipients }.push(key);
        }
        for key in &route.recipients {
            self.free_capacity(*key, bytes, 0, emit)?;
        }
        Ok((route, lookups))
    }

    /// Counts and releases a delayed copy that will not be delivered.
    fn end_delayed(&mut self, delayed: &Delayed, reason: ReleaseReason, emit: EffectSink<'_>) -> io::Result<()> {
        let received = u64::from(delayed.history.is_none());
        match Some(delayed.to).and_then(|to| if let DelayedTo::Log(log) = to { self.owner_of(log) } else { None }) {
            Some(key) => {
                self.count_received(key, received);
                self.count_ended(key, reason, 1);
            }
            None => {
                let totals = &mut self.messages.counts.counters;
                totals.received = totals.received.wrapping_add(received);
                reason.add_to(totals, 1);
            }
        }
        self.release(delayed.span, Some(reason))?;
        self.issue_due_receipts(emit);
        Ok(())
    }

    /// The number under which the schedule lists the messages for `address`.
    pub(super) fn schedule_of(&self, namespace: NamespaceId, address: &Address) -> Result<u64, ErrorCode> {
        let log = |missing| {
            self.registry.resolve(namespace, address).map(|key| self.registry.get(key).log_id().0).ok_or(missing)
        };
        match address {
            Address::Inbox(_) => log(ErrorCode::NotRegistered),
            Address::Queue(_) => log(ErrorCode::NoSuchQueue),
            Address::Topic(name) => Ok(topic_schedule(namespace, Some(name))),
            Address::Broadcast => Ok(topic_schedule(namespace, None)),
        }
    }

    pub(super) fn cancel_scheduled(
        &mut self,
        namespace: NamespaceId,
        to: &Address,
        id: Option<Id>,
        emit: EffectSink<'_>,
    ) -> Result<Outcome, RequestError> {
        let schedule = self.schedule_of(namespace, to)?;
        let ids = id.map(|id| self.id_base.strip(id).0).map_or((0, u64::MAX), |id| (id, id));
        let mut work_left = CANCELLED_PER_COMMAND_MAX;
        let rest = self.cancel(schedule, ids, ReleaseReason::Cancelled, &mut work_left, emit)?;
        match CANCELLED_PER_COMMAND_MAX - work_left {
            0 if id.is_some() => Err(ErrorCode::NoSuchMessage.into()),
            messages => Ok(Outcome::Removed { messages, more: rest.is_some() }),
        }
    }

    /// Cancels all delayed messages of a destination that was deleted by the command `by`, and returns whether it had
    /// any. What exceeds the limit of work is left to later entries.
    pub(super) fn drop_scheduled(&mut self, schedule: u64, by: Id, emit: EffectSink<'_>) -> io::Result<bool> {
        let mut work_left = CANCELLED_PER_COMMAND_MAX;
        self.continue_dropping(schedule, (0, by.0), &mut work_left, emit)?;
        Ok(work_left < CANCELLED_PER_COMMAND_MAX)
    }

    pub(super) fn continue_dropping(
        &mut self,
        schedule: u64,
        (from, to): (u64, u64),
        work_left: &mut u64,
        emit: EffectSink<'_>,
    ) -> io::Result<()> {
        if let Some(from) = self.cancel(schedule, (from, to), ReleaseReason::Deregistered, work_left, emit)? {
            let timer = TimerKey::cancel(schedule);
            self.messages.timers.remove(timer)?;
            self.messages.timers.insert(timer, Timer::Cancel { from, to });
        }
        Ok(())
    }

    /// Cancels the delayed messages with ids in `from..=to`. Returns the next id if the work runs out.
    pub(super) fn cancel(
        &mut self,
        schedule: u64,
        (mut from, to): (u64, u64),
        reason: ReleaseReason,
        work_left: &mut u64,
        emit: EffectSink<'_>,
    ) -> io::Result<Option<u64>> {
        while let Some((row @ [_, id], _)) = self.messages.schedule.first([schedule, from], [schedule, to])? {
            if *work_left == 0 {
                return Ok(Some(id));
            }
            let delayed = self.unschedule(row)?.ok_or_else(|| inconsistent("a scheduled message is missing"))?;
            self.end_delayed(&delayed, reason, emit)?;
            (from, *work_left) = (id, *work_left - 1);
        }
        Ok(None)
    }

    /// Takes a delayed copy out of the schedule, if it is there. The caller must release it or schedule it again.
    pub(super) fn unschedule(&mut self, row: [u64; 2]) -> io::Result<Option<Delayed>> {
        let Some(due) = self.messages.schedule.remove(row)? else { return Ok(None) };
        let Some(Timer::Delay(delayed)) = self.messages.timers.remove(delay_key(row, due))? else {
            return Err(inconsistent("a scheduled message has no timer"));
        };
        self.change_reservation(&delayed, -1)?;
        Ok(Some(delayed))
    }
}
