//! The life of MQTT sessions and their wills. A session is connected for as long as it consumes its client's inbox.

use std::sync::Arc;

use bytes::Bytes;
use restante_proto::bridge::is_end_name;
use restante_proto::messaging::consumer::{Attach, Attached};
use restante_proto::messaging::internal::is_reply_name;
use restante_proto::messaging::session::{SessionState, Will, is_assigned_name};
use restante_proto::messaging::sharing::Address;
use restante_proto::{Epoch, ErrorCode, Name, RegistrationId, limits};

use crate::rules::timers::due_in_order;
use crate::state::{Binding, Owner, ensure, later, malformed};
use crate::{
    Applied, Attachment, Deadline, Delayed, Event, Message, Model, ModelSession, Removal, SessionEvent, Stored, Work,
};

impl Model {
    fn report_session(&mut self, id: RegistrationId, change: SessionEvent) {
        self.emit(Event::Session { place: self.place(id), change });
    }

    /// Admits a new connection, and ends the previous one. Returns the client's name, and whether it needs the reserve.
    pub(in crate::rules) fn take_over_session(
        &mut self,
        call: &Applied,
        attach: &Attach<'_>,
        new: &Attachment,
        (is_clean, expiry_ms, will_bytes): (bool, Option<u64>, u64),
    ) -> Result<(Name, bool), ErrorCode> {
        let name = Name::new(attach.name).map_err(malformed)?;
        let client = self.inbox(call.namespace(), &name).map(|client| client.id);
        let session = client.and_then(|id| self.sessions.get(&id));
        new.resumes(attach, Epoch(session.map_or(0, |session| session.producer.0)), None)?;
        ensure(!is_reply_name(&name), ErrorCode::ReservedName)?;
        ensure(!is_end_name(&name), ErrorCode::ReservedName)?;
        match (client, session) {
            (None, _) => self.check_new_client(call, &name)?,
            (Some(registration), None) => {
                ensure(!is_assigned_name(&name), ErrorCode::AlreadyRegistered { registration })?;
                let creator = &self.accounts[&self.destinations[&registration].account];
                let is_free = self.is_deleted(creator) || self.is_admin(creator);
                ensure(is_free || call.owner().may_use(&Owner::of(creator)), ErrorCode::NotOwner)?;
            }
            (_, Some(session)) => ensure(call.owner().may_use(&session.owner), ErrorCode::NotOwner)?,
        }
        if will_bytes > limits::RESERVED_WILL_BYTES {
            self.check_storage(call, will_bytes)?;
        }
        let is_reserved = session.is_none_or(|it| it.is_reserved) && self.needs_reserve(call, client, expiry_ms)?;
        if let Some(id) = client.filter(|_| session.is_some()) {
            self.blame_server_if_moved(id, call.origin);
            self.disconnect_session(id);
            if self.sessions[&id].due.is_some_and(|due| due <= self.now.elapsed) {
                self.end_session(id, SessionEvent::Expired);
            } else if is_clean {
                self.end_session(id, SessionEvent::Replaced);
            }
        }
        Ok((name, is_reserved))
    }

    /// Beyond a storage limit, each user may have a few sessions that end with their connections.
    fn needs_reserve(
        &self,
        call: &Applied,
        client: Option<RegistrationId>,
        expiry_ms: Option<u64>,
    ) -> Result<bool, ErrorCode> {
        let bytes = limits::OBJECT_COST_BYTES + client.map_or(limits::DESTINATION_COST_BYTES, |_| 0);
        let Err(full) = self.check_storage(call, bytes) else { return Ok(false) };
        let reserved = self.sessions.keys_where(|it| it.is_reserved && it.owner == call.owner()).len() as u64;
        let fits = reserved < limits::RESERVED_SESSIONS || client.is_some_and(|id| self.sessions.contains_key(&id));
        ensure(fits && expiry_ms == Some(0), full).map(|()| true)
    }

    /// Registers the client if necessary, attaches to its inbox and opens a producer. A delayed will is cancelled.
    pub(in crate::rules) fn connect_session(
        &mut self,
        call: &Applied,
        name: &Name,
        new: Attachment,
        expiry_ms: Option<u64>,
        will: Option<(Will, Bytes)>,
    ) -> Attached {
        let client = self.inbox(call.namespace(), name).map(|client| client.id);
        let id = client.unwrap_or_else(|| self.add_client(call, name, new.server.clone()));
        let attached = self.connect_inbox(call, id, Attachment { request: None, ..new }, false);
        let producer = self.add_producer(call, id, None);
        let is_resumed = self.sessions.contains_key(&id);
        self.report_session(id, if is_resumed { SessionEvent::Resumed } else { SessionEvent::Started });
        self.unschedule(Removal::Cancelled, self.is_delayed_will(id));
        let will = will.map(|(will, content)| {
            let message =
                Message { content, topic: Some(will.topic.clone()), ..self.new_message(call.id, id, producer) };
            self.watch_will(call, &message);
            (will, Arc::new(message))
        });
        let earlier = self.sessions.take(&id).unwrap_or(ModelSession {
            owner: call.owner(),
            owns_registration: client.is_none(),
            ..ModelSession::default()
        });
        let mut session =
            ModelSession { producer, is_connected: true, expiry_ms, due: None, away_since: None, will, ..earlier };
        // The first user to resume a session that has none adopts it with its subscriptions.
        if session.owner.user.is_none() && call.actor.subject.is_some() {
            session.owner = call.owner();
            self.destinations[&id].subscriptions.rewrite(|(_, binding), it| {
                if *binding == Binding::Filter && it.by.user.is_none() {
                    it.by = call.owner();
                }
            });
        }
        session.copies.retain(|copies| copies.last > attached.acked);
        session.superseded.retain(|superseded| superseded.last > attached.acked);
        self.sessions.put(id, session.clone());
        let state = SessionState {
            is_resumed,
            registration: id,
            epoch: attached.link.epoch,
            acked: attached.acked,
            producer,
            subscriptions: session.subscriptions.iter().map(|(source, it)| (source.clone(), *it)).collect(),
            received: session.received.into_iter().collect(),
            releasing: session.releasing,
            copies: session.copies,
            superseded: session.superseded,
            replays: session.replays.iter().map(|(filter, from)| (filter.clone(), from.clone())).collect(),
        };
        Attached { session: Some(Box::new(state)), ..attached }
    }

    /// Recognizes the will of a session while its delay lasts.
    fn is_delayed_will(&self, id: RegistrationId) -> impl Fn(&Delayed) -> bool + use<> {
        let will = self.sessions.get(&id).and_then(|it| it.will.as_ref()).map(|(_, message)| message.id);
        let now = self.now;
        move |delayed| {
            Some(delayed.stored.message.id) == will && delayed.destination.is_none() && !delayed.due.is_due(now)
        }
    }

    /// Disconnects a client's session because the inbox's consumer has gone. A restored session had no consumer.
    pub(in crate::rules) fn disconnect_session_of_consumer(&mut self, id: RegistrationId) {
        if self.sessions.get(&id).is_some_and(|session| session.due.is_none()) {
            self.disconnect_session(id);
        }
    }

    /// Closes the producer, starts the expiry, and schedules the will for the end of its delay or of the session.
    pub(in crate::rules) fn disconnect_session(&mut self, id: RegistrationId) {
        self.unwatch_will(id);
        let away_since = (!self.is_before_0_5()).then_some(self.now.elapsed);
        let session = &mut self.sessions[&id];
        if std::mem::take(&mut session.is_connected) {
            let ModelSession { producer, expiry_ms, .. } = *session;
            session.due = expiry_ms.map(|millis| later(self.now.elapsed, millis));
            session.away_since = away_since.filter(|_| expiry_ms.is_none());
            self.report_session(id, SessionEvent::Disconnected);
            self.close_producer(producer);
            self.schedule_will(id, expiry_ms.unwrap_or(u64::MAX));
        }
    }

    fn schedule_will(&mut self, id: RegistrationId, max_delay_ms: u64) {
        let Some((Will { topic, last_value, ttl_ms, delay_ms }, message)) = self.sessions[&id].will.clone() else {
            return;
        };
        let due = Deadline::Elapsed(later(self.now.elapsed, delay_ms.min(max_delay_ms)));
        let timestamp = self.now.utc;
        let expires = due.end_of_ttl(ttl_ms);
        let stored =
            Stored::with_key(Message { timestamp, due: due.utc(self.now), expires, ..Message::clone(&message) });
        let namespace = self.destinations[&id].namespace;
        let to = Address::Topic(topic);
        let owner = Some(self.sessions[&id].owner.clone());
        self.schedule(Delayed {
            exchange: None,
            namespace,
            owner,
            was_due: None,
            is_waiting: false,
            redriven: None,
            to,
            destination: None,
            due,
            stored,
            last_value,
        });
    }

    /// A will that is already scheduled stays.
    pub(super) fn discard_will(&mut self, id: RegistrationId) {
        if self.sessions[&id].is_connected
            && let Some((_, message)) = self.sessions[&id].will.take()
        {
            self.wills.take(&message.id);
            self.report_session(id, SessionEvent::WillDiscarded);
        }
    }

    /// Ends a disconnected session, and its client if it registered that. A delayed will becomes due.
    pub(in crate::rules) fn end_session(&mut self, id: RegistrationId, cause: SessionEvent) {
        for key in self.scheduled.keys_where(self.is_delayed_will(id)) {
            self.scheduled.take(&key);
            self.schedule_will(id, 0);
        }
        let owns_registration = self.sessions[&id].owns_registration;
        self.remove_session(id, cause);
        if owns_registration {
            self.remove_client(id);
        }
    }

    /// Removes a client's session with its subscriptions, if it has one.
    pub(in crate::rules) fn remove_session(&mut self, id: RegistrationId, cause: SessionEvent) {
        let Some(subscriptions) = self.sessions.get(&id).map(|it| it.subscriptions.clone()) else { return };
        self.report_session(id, cause);
        self.discard_will(id);
        subscriptions.keys().for_each(|source| self.unsubscribe_session(id, source));
        self.sessions.take(&id);
    }

    pub(in crate::rules) fn expire_sessions(&mut self) {
        while let Some(&id) = due_in_order(&self.sessions, self.expiry_stamp().elapsed, |session| session.due).first()
            && self.fires(Work::Sessions, self.sessions[&id].due, id)
        {
            if self.sessions[&id].is_connected {
                self.blame_server(id, None);
                self.disconnect_session(id);
            } else {
                self.end_session(id, SessionEvent::Expired);
            }
        }
        self.evict_session();
    }
}
