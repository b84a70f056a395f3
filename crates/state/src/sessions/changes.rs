//! Applies the changes that a connection makes to its session.

use std::collections::BTreeSet;
use std::io;

use restante_proto::limits::{FANOUT_ENTRY_MAX, SESSION_COPIES_MAX, SESSION_SUBSCRIPTIONS_MAX, SUBSCRIPTIONS_MAX};
use restante_proto::queue::{LeaseStatus, QueueSetting, RetrySetting};
use restante_proto::session::{Copied, Copies, Replay, SessionChange, SessionSubscription, Source, plain_filters};
use restante_proto::sharing::WhenFull;
use restante_proto::{ConsumerId, ErrorCode, Name, Offset, ProducerId, Tag};

use super::{Link, Session};
use crate::StateMachine;
use crate::apply::{CommandContext, EffectSink, RequestError};
use crate::effect::Response;
use crate::log::{CopyKind, Span};
use crate::queue::Ending;
use crate::send::Arrival;
use crate::store::inconsistent;

impl Session {
    /// The strictest policy among the subscriptions that feed the inbox through the plain `filter`, if there are any.
    fn policy_of(&self, filter: &str) -> Option<WhenFull> {
        let uses = |(source, subscription): &(&Source, &SessionSubscription)| match source {
            Source::Topics(own) => plain_filters(own, subscription.includes_parent).any(|own| own == filter),
            _ => false,
        };
        self.subscriptions.iter().filter(uses).map(|(_, subscription)| subscription.when_full).min()
    }
}

impl StateMachine {
    pub(crate) fn update_session(
        &mut self,
        context: CommandContext<'_>,
        producer: ProducerId,
        change: SessionChange,
        emit: EffectSink<'_>,
    ) -> Result<Response, RequestError> {
        let own = self.producers.own_key(producer, context.principal()).filter(|key| self.is_session_producer(*key));
        let key = self.producers.get(own.ok_or(ErrorCode::AttachedElsewhere)?).owner;
        let mut session = self.take_session(key).ok_or(ErrorCode::AttachedElsewhere)?;
        let closing = match (&change, session.link) {
            (SessionChange::Close { delivered, .. }, Link::Connected(epoch)) => Some((epoch, *delivered)),
            _ => None,
        };
        let copied = self.change_session(context, key, &mut session, change, emit);
        self.put_session(key, session);
        if let Some((epoch, delivered)) = closing {
            self.detach(context, self.registry.get(key).id, epoch, Some(delivered.0), emit)?;
        }
        copied.map(|copied| Response::SessionUpdated(Box::new(copied)))
    }

    fn change_session(
        &mut self,
        context: CommandContext<'_>,
        key: u32,
        session: &mut Session,
        change: SessionChange,
        emit: EffectSink<'_>,
    ) -> Result<Copied, RequestError> {
        let end = self.registry.get(key).inbox.end();
        let (source, next) = match change {
            SessionChange::Subscribe { source, subscription, replay } => {
                let is_new = !session.subscriptions.contains_key(&source);
                let replays = replay == Replay::Always || (replay == Replay::IfNew && is_new);
                self.check_copying(key, session)?;
                self.subscribe_session(context, key, session, &source, subscription)?;
                let next = match &source {
                    Source::Topics(filter) if replays => {
                        self.replay_last_values(key, (filter, subscription.includes_parent), None, emit)?
                    }
                    _ => None,
                };
                (source, next)
            }
            SessionChange::ContinueReplay { filter, includes_parent, from } => {
                self.check_copying(key, session)?;
                let source = Source::Topics(filter.clone());
                let next = match session.subscriptions.contains_key(&source) {
                    true => self.replay_last_values(key, (&filter, includes_parent), Some(&from), emit)?,
                    false => None,
                };
                (source, next)
            }
            SessionChange::Claim { source, consumer, tag } => {
                self.check_copying(key, session)?;
                self.claim(context, key, consumer, tag, emit)?;
                (source, None)
            }
            SessionChange::Unsubscribe(source) => {
                self.unsubscribe_session(key, session, &source, emit)?;
                return Ok(Copied::default());
            }
            SessionChange::Progress { released, delivered, completed } => {
                self.record_progress(key, session, (&released, &delivered, &completed), emit)?;
                return Ok(Copied::default());
            }
            SessionChange::Close { expiry_ms, publishes_will, .. } => {
                if session.expiry_ms != Some(0) {
                    session.expiry_ms = expiry_ms;
                }
                if !publishes_will {
                    self.discard_will(session)?;
                }
                return Ok(Copied::default());
            }
        };
        let (first, last) = (Offset(end + 1), Offset(self.registry.get(key).inbox.end()));
        let copies = (first <= last).then_some(Copies { first, last, source });
        session.copies.extend(copies.clone());
        Ok(Copied { copies, next })
    }

    /// Checks that the entry and the session can take more copies, and forgets the copies that have left the inbox.
    fn check_copying(&self, key: u32, session: &mut Session) -> Result<(), RequestError> {
        if self.entry.lookups >= FANOUT_ENTRY_MAX {
            return Err(ErrorCode::Busy.into());
        }
        let log = &self.registry.get(key).inbox.log;
        session.copies.retain(|copies| copies.last.0 > log.floor());
        // One unacked message holds the floor back, so the later copies must be looked up.
        if session.copies.len() >= SESSION_COPIES_MAX {
            for copies in std::mem::take(&mut session.copies) {
                let pending = log.first(&self.messages.spans, copies.first.0, copies.last.0)?;
                session.copies.extend(pending.map(|_| copies));
            }
        }
        if session.copies.len() >= SESSION_COPIES_MAX {
            return Err(ErrorCode::TooManySubscriptions { limit: SESSION_COPIES_MAX as u64 }.into());
        }
        Ok(())
    }

    fn subscribe_session(
        &mut self,
        context: CommandContext<'_>,
        key: u32,
        session: &mut Session,
        source: &Source,
        subscription: SessionSubscription,
    ) -> Result<(), RequestError> {
        let (namespace, previous) = (context.namespace(), session.subscriptions.get(source).copied());
        if previous.is_none() && session.subscriptions.len() >= SESSION_SUBSCRIPTIONS_MAX {
            return Err(ErrorCode::TooManySubscriptions { limit: SESSION_SUBSCRIPTIONS_MAX as u64 }.into());
        }
        let subscriber = match (source.queue().map_err(|bad| ErrorCode::Malformed(bad.to_string()))?, source) {
            (None, _) => key,
            (Some(queue), Source::Group { .. }) => self.ensure_group_queue(context, queue)?,
            (Some(queue), _) => self.queue_key(namespace, &queue)?,
        };
        // Nothing below can fail if both plain filters fit.
        if self.registry.get(subscriber).config.as_ref().is_some_and(|config| config.len() + 2 > SUBSCRIPTIONS_MAX) {
            return Err(ErrorCode::TooManySubscriptions { limit: SUBSCRIPTIONS_MAX as u64 }.into());
        }
        if previous.is_none() {
            self.sessions.join(namespace, source);
        }
        session.subscriptions.insert(source.clone(), subscription);
        let had_parent = previous.is_some_and(|previous| previous.includes_parent) && subscriber == key;
        let Some(filter) = source.filter() else { return Ok(()) };
        for filter in plain_filters(filter, subscription.includes_parent || had_parent) {
            match if subscriber == key { session.policy_of(filter) } else { Some(subscription.when_full) } {
                Some(policy) => self.add_filter(context, subscriber, filter, policy)?,
                None => self.remove_filter(subscriber, filter),
            }
        }
        Ok(())
    }

    /// The key of a group's queue, which is created if it is missing.
    fn ensure_group_queue(&mut self, context: CommandContext<'_>, queue: Name) -> Result<u32, RequestError> {
        if self.registry.queue_key(context.namespace(), &queue).is_none() {
            // A member never resumes its leases, and a lost connection is no fault of the message.
            let settings = vec![QueueSetting::GraceMs(0), QueueSetting::Retry(RetrySetting::MaxAttempts(None))];
            self.create_queue(context, queue.clone(), settings)?;
        }
        Ok(self.queue_key(context.namespace(), &queue)?)
    }

    pub(super) fn unsubscribe_session(
        &mut self,
        key: u32,
        session: &mut Session,
        source: &Source,
        emit: EffectSink<'_>,
    ) -> io::Result<()> {
        let (Some(removed), Some(filter)) = (session.subscriptions.remove(source), source.filter()) else {
            return Ok(());
        };
        let namespace = self.registry.get(key).namespace;
        if let Source::Topics(_) = source {
            let unused = plain_filters(filter, removed.includes_parent).filter(|it| session.policy_of(it).is_none());
            unused.for_each(|filter| self.remove_filter(key, filter));
        } else if self.sessions.leave(namespace, source)
            && let Ok(Some(queue)) = source.queue()
            && let Some(queue) = self.registry.queue_key(namespace, &queue)
        {
            plain_filters(filter, true).for_each(|filter| self.remove_filter(queue, filter));
            if self.is_unused(queue) {
                self.end_consumers(queue, emit);
                self.remove_destination(queue, emit)?;
            }
        }
        Ok(())
    }

    /// Whether a queue has no messages and no subscriptions.
    fn is_unused(&self, key: u32) -> bool {
        let queue = self.registry.get(key);
        queue.inbox.used_slots() == 0 && queue.config.as_ref().is_none_or(|config| config.len() == 0)
    }

    fn record_progress(
        &mut self,
        key: u32,
        session: &mut Session,
        (released, delivered, completed): (&[u16], &[(Offset, u16)], &[u16]),
        emit: EffectSink<'_>,
    ) -> io::Result<()> {
        for packet_id in released {
            session.received.remove(packet_id);
        }
        // Removing the ids that are about to be added keeps each in the list once, which bounds it.
        let removed: BTreeSet<u16> = completed.iter().copied().chain(delivered.iter().map(|(_, id)| *id)).collect();
        session.releasing.retain(|packet_id| !removed.contains(packet_id));
        let mut added = BTreeSet::new();
        session.releasing.extend(delivered.iter().map(|(_, id)| *id).filter(|id| added.insert(*id)));
        let ranges: Vec<_> = delivered.iter().map(|(offset, _)| (*offset, *offset)).collect();
        if ranges.is_empty() { Ok(()) } else { self.apply_ack(key, Offset(0), &ranges, emit) }
    }

    /// Acks a lease and appends its message to the inbox at `key`.
    fn claim(
        &mut self,
        context: CommandContext<'_>,
        key: u32,
        consumer: ConsumerId,
        Tag(tag): Tag,
        emit: EffectSink<'_>,
    ) -> io::Result<()> {
        if self.lease_status(context.principal(), consumer, Tag(tag)) != LeaseStatus::Leased {
            return Ok(());
        }
        let missing = || inconsistent("a running lease has no message");
        let mut taken = self.consumers.take(self.id_base.strip(consumer)).ok_or_else(missing)?;
        let (tags, lease) = taken.consumer.leases_in(tag..tag + 1).next().ok_or_else(missing)?;
        let queue = self.owner_of(taken.consumer.queue).ok_or_else(missing)?;
        let span = Span { copy: CopyKind::Moved, ..self.message_at(queue, lease.offsets(&tags).start)?.span };
        let bytes = self.content_bytes(span)?;
        self.add_copies(span, 1)?;
        self.count_received(key, 1);
        self.append(key, Arrival { span, bytes, priority: 0, keys: &[] }, emit)?;
        self.end_leases(&mut taken, tags, Ending::Ack, emit)?;
        self.put_consumer(taken);
        Ok(())
    }
}
