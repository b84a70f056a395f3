//! What a connection does with its session: subscriptions, shared groups and exactly-once exchanges.

use restante_proto::messaging::session::{
    Copied, Copies, Replay, SessionChange, SessionSubscription, Source, Superseded,
};
use restante_proto::messaging::sharing::WhenFull;
use restante_proto::queue::History;
use restante_proto::queue::{QueueSetting, RetrySetting};
use restante_proto::security::permission::{Action, Kind};
use restante_proto::{ConsumerId, ErrorCode, Id, Name, NamespaceId, Offset, ProducerId, RegistrationId, Tag, limits};

use crate::filters::with_parent;
use crate::state::{ensure, malformed, valid_name};
use crate::{Applied, Arrival, Binding, Destination, Model, ModelSession, Stored, Subscribed};

impl ModelSession {
    /// The subscriptions that feed the inbox through `filter`.
    fn feeding(&self, filter: &str) -> Vec<SessionSubscription> {
        let feeds = |(source, it): &(&Source, &SessionSubscription)| matches!(source, Source::Topics(own) if with_parent(own, it.includes_parent).contains(&filter));
        self.subscriptions.iter().filter(feeds).map(|(_, it)| *it).collect()
    }
}

impl Model {
    /// Only the session's current connection can change it.
    pub(in crate::rules) fn update_session(
        &mut self,
        call: &Applied,
        producer: ProducerId,
        change: SessionChange,
    ) -> Result<Copied, ErrorCode> {
        let connection = self.own_producer(&call.owner(), producer).filter(|it| it.request_id.is_none());
        let id = connection.ok_or(ErrorCode::AttachedElsewhere)?.sender;
        let first = Offset(self.destinations[&id].end.0 + 1);
        let oldest = self.destinations[&id].messages.keys().next().copied().unwrap_or(first);
        self.sessions[&id].superseded.retain(|it| it.last >= oldest);
        let before = match &change {
            SessionChange::Subscribe { source, .. } | SessionChange::Unsubscribe(source)
                if !self.destinations[&id].messages.is_empty() =>
            {
                let subscription = self.sessions[&id].subscriptions.get(source).copied();
                Some(Superseded { last: self.destinations[&id].end, source: source.clone(), subscription })
            }
            _ => None,
        };
        let mut next = None;
        let source = self.change_session(call, id, change, &mut next)?;
        let superseded =
            before.filter(|it| it.subscription.as_ref() != self.sessions[&id].subscriptions.get(&it.source));
        self.sessions[&id].superseded.extend(superseded.clone());
        let last = self.destinations[&id].end;
        let copies = source.filter(|_| first <= last).map(|source| Copies { first, last, source });
        self.sessions[&id].copies.extend(copies.clone());
        Ok(Copied { copies, superseded, next })
    }

    /// Returns the subscription for which messages may have been copied into the inbox. A replay that stops sets `next`.
    fn change_session(
        &mut self,
        call: &Applied,
        id: RegistrationId,
        change: SessionChange,
        next: &mut Option<Name>,
    ) -> Result<Option<Source>, ErrorCode> {
        match change {
            SessionChange::Subscribe { source, subscription, replay } => {
                let is_new = !self.sessions[&id].subscriptions.contains_key(&source);
                self.subscribe_session(call, id, &source, subscription)?;
                if let (Source::Topics(filter), (Replay::Always, _) | (Replay::IfNew, true)) =
                    (&source, (replay, is_new))
                {
                    *next = self.replay(id, &call.actor, &with_parent(filter, subscription.includes_parent), "");
                    self.record_replay(id, filter, next.clone());
                }
                return Ok(Some(source));
            }
            SessionChange::ContinueReplay { filter, includes_parent, from } => {
                let source = Source::Topics(filter.clone());
                if self.sessions[&id].subscriptions.contains_key(&source) {
                    *next = self.replay(id, &call.actor, &with_parent(&filter, includes_parent), &from);
                    if self.sessions[&id].replays.get(&filter).is_none_or(|position| from <= *position) {
                        self.record_replay(id, &filter, next.clone());
                    }
                }
                return Ok(Some(source));
            }
            SessionChange::Claim { source, consumer, tag } => {
                self.claim(call, id, consumer, tag);
                return Ok(Some(source));
            }
            SessionChange::Unsubscribe(source) => self.unsubscribe_session(id, &source),
            SessionChange::Progress { released, delivered, completed } => {
                self.record_progress(id, &released, delivered, &completed)
            }
            SessionChange::Close { expiry_ms, publishes_will, delivered, failed_at } => {
                if self.sessions[&id].expiry_ms != Some(0) {
                    self.sessions[&id].expiry_ms = expiry_ms;
                }
                if !publishes_will {
                    self.discard_will(id);
                }
                // A session that was just restored has no consumer.
                if self.sessions[&id].due.is_none() {
                    if failed_at.is_some() {
                        self.blame_server(id, failed_at);
                    }
                    self.detach_inbox(id, Some(delivered));
                }
            }
        }
        Ok(None)
    }

    /// The first member of a group creates its queue.
    fn subscribe_session(
        &mut self,
        call: &Applied,
        id: RegistrationId,
        source: &Source,
        subscription: SessionSubscription,
    ) -> Result<(), ErrorCode> {
        let subscriptions = &self.sessions[&id].subscriptions;
        let limit = limits::SESSION_SUBSCRIPTIONS_MAX as u64;
        let previous = subscriptions.get(source).copied();
        ensure(previous.is_some() || subscriptions.count() < limit, ErrorCode::TooManySubscriptions { limit })?;
        let is_shared = |it: &&Source| !matches!(it, Source::Topics(_));
        let limit = limits::SESSION_SHARED_MAX as u64;
        let fits = previous.is_some()
            || !is_shared(&source)
            || (subscriptions.keys().filter(is_shared).count() as u64) < limit;
        ensure(fits, ErrorCode::TooManySubscriptions { limit })?;
        let session = Some(self.destinations[&id].name.as_str());
        let is_exempt = |it: &str| {
            let is_deep = it.split('.').skip(limits::SHALLOW_FILTER_LEVELS).any(|level| ["*", ">"].contains(&level));
            (self.silences_denials(&call.actor) && !is_deep)
                || self.permits_in(&call.actor, session, Action::Subscribe, Kind::Topic, it)
        };
        let is_partial = |source: &&Source| matches!(source, Source::Topics(it) if !is_exempt(it));
        let count = subscriptions.keys().filter(is_partial).count();
        let limit = limits::SESSION_PARTIAL_FILTERS_MAX;
        let fits = previous.is_some() || !is_partial(&source) || count < limit;
        ensure(fits, ErrorCode::TooManySubscriptions { limit: limit as u64 })?;
        let supersedes = previous != Some(subscription) && !self.destinations[&id].messages.is_empty();
        if (previous.is_none() && subscriptions.size() >= limits::RESERVED_SUBSCRIPTIONS)
            || (supersedes && self.sessions[&id].superseded.len() >= limits::RESERVED_SUBSCRIPTIONS)
        {
            self.check_storage(call, limits::OBJECT_COST_BYTES)?;
        }
        let mut subscriber = id;
        if let Some(queue) = source.queue().map_err(malformed)? {
            if matches!(source, Source::Group { .. }) && self.queue(call.namespace(), &queue).is_err() {
                self.create_queue(
                    call,
                    &queue,
                    vec![QueueSetting::GraceMs(0), QueueSetting::Retry(RetrySetting::MaxAttempts(None))],
                )?;
                let created = self.queue(call.namespace(), &queue)?.id;
                self.destinations[&created].queue.ends_with_group = true;
            }
            subscriber = self.queue(call.namespace(), &queue)?.id;
            self.destinations[&subscriber].check_subscriptions(2)?;
        }
        self.sessions[&id].subscriptions.put(source.clone(), subscription);
        let by = if subscriber == id { call.owner() } else { self.namespace_account(call.namespace()) };
        let had_parent = subscriber == id && previous.is_some_and(|previous| previous.includes_parent);
        for filter in
            source.filter().into_iter().flat_map(|it| with_parent(it, subscription.includes_parent || had_parent))
        {
            let feeding = if subscriber == id { self.sessions[&id].feeding(filter) } else { vec![subscription] };
            // A member never weakens the subscription of its group.
            let of_group = self.destinations[&subscriber].subscriptions.get(&(valid_name(filter), Binding::Filter));
            let of_group = of_group.filter(|it| subscriber != id && it.is_of_session);
            let rejects = feeding.iter().any(|it| it.when_full == WhenFull::Reject)
                || of_group.is_some_and(|it| it.when_full == WhenFull::Reject);
            let subscribed = Subscribed {
                when_full: if rejects { WhenFull::Reject } else { WhenFull::Skip },
                by: by.clone(),
                co_owners: Vec::new(),
                is_of_session: true,
                is_stated: false,
                is_at_most_once: feeding.iter().all(|it| it.is_at_most_once)
                    && of_group.is_none_or(|it| it.is_at_most_once),
            };
            self.set_filter(subscriber, filter, (!feeding.is_empty()).then_some(subscribed));
        }
        Ok(())
    }

    fn set_filter(&mut self, id: Id, filter: &str, subscribed: Option<Subscribed>) {
        let subscriptions = &mut self.destinations[&id].subscriptions;
        let key = (valid_name(filter), Binding::Filter);
        match subscribed {
            Some(subscribed) => subscriptions.put(key, subscribed),
            None => _ = subscriptions.take(&key),
        }
    }

    pub(super) fn unsubscribe_session(&mut self, id: RegistrationId, source: &Source) {
        match (self.sessions[&id].subscriptions.take(source), source) {
            (Some(removed), Source::Topics(filter)) => {
                self.record_replay(id, filter, None);
                for filter in with_parent(filter, removed.includes_parent) {
                    if self.sessions[&id].feeding(filter).is_empty() {
                        self.set_filter(id, filter, None);
                    }
                }
            }
            (Some(_), Source::Group { filter, .. }) => {
                self.leave_group(self.destinations[&id].namespace, source, filter)
            }
            _ => {}
        }
    }

    /// The last member unsubscribes the group's queue, and deletes it with its messages if the group has created it and it
    /// has no other subscriptions.
    fn leave_group(&mut self, namespace: NamespaceId, group: &Source, filter: &str) {
        let members = self.sessions.keys_where(|session| session.subscriptions.contains_key(group));
        if members.iter().all(|id| self.destinations[id].namespace != namespace)
            && let Ok(Some(name)) = group.queue()
            && let Ok(&Destination { id, .. }) = self.queue(namespace, &name)
        {
            with_parent(filter, true).into_iter().for_each(|filter| self.set_filter(id, filter, None));
            if self.destinations[&id].subscriptions.is_empty() && self.destinations[&id].queue.ends_with_group {
                self.delete_queue(id);
            }
        }
    }

    fn record_progress(
        &mut self,
        id: RegistrationId,
        released: &[u16],
        delivered: Vec<(Offset, u16)>,
        completed: &[u16],
    ) {
        let (offsets, packet_ids): (Vec<_>, Vec<_>) = delivered.into_iter().unzip();
        let session = &mut self.sessions[&id];
        session.received.retain(|packet_id| !released.contains(packet_id));
        session.releasing.retain(|packet_id| !completed.contains(packet_id) && !packet_ids.contains(packet_id));
        for packet_id in packet_ids {
            if !session.releasing.contains(&packet_id) {
                session.releasing.push(packet_id);
            }
        }
        if !offsets.is_empty() {
            self.ack_offsets(id, &offsets);
        }
    }

    /// Moves a leased message into the inbox, whatever its limits. It keeps its TTL.
    fn claim(&mut self, call: &Applied, id: RegistrationId, consumer: ConsumerId, tag: Tag) {
        if let Some(holder) = self.own_consumer(&call.owner(), consumer)
            && let Some(lease) = holder.leases.get(&tag).filter(|lease| !lease.is_cancelled)
        {
            let leased = &self.destinations[&holder.queue.id].messages[&lease.offset];
            let copy = Stored {
                is_moved: leased.expires().is_none(),
                is_claimed: true,
                history: History { missed: leased.history.missed, ..History::default() },
                ..Stored::new(leased.message.clone())
            };
            self.append(id, copy, Arrival::Claimed);
            self.ack_lease(consumer, tag);
        }
    }
}
