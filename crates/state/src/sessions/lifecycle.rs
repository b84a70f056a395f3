//! Opens, disconnects and ends sessions, and publishes their wills.

use std::io;
use std::sync::Arc;

use restante_proto::client::PresenceChange;
use restante_proto::consumer::{Attach, Attached};
use restante_proto::internal::{ANONYMOUS, is_reply_name};
use restante_proto::session::{SessionState, Will, is_assigned_name};
use restante_proto::sharing::{SendOptions, Target};
use restante_proto::{Epoch, ErrorCode, ProducerId, Sequence, Time};

use super::{Link, Session, StoredWill};
use crate::StateMachine;
use crate::actor::secure_hash;
use crate::apply::{CommandContext, EffectSink, RequestError};
use crate::attachment::{Admission, Attachment};
use crate::deadline::Deadline;
use crate::delayed::{Delayed, DelayedTo, topic_schedule};
use crate::fanout::Outgoing;
use crate::log::Span;
use crate::receipts::ReleaseReason;
use crate::requests::checked_name;
use crate::store::inconsistent;

/// Approximate limit on the messages and subscriptions that one entry removes with sessions that have expired.
const ENDED_PER_ENTRY_MAX: u64 = 4096;

/// A `ConsumerSource::Session`.
pub(crate) struct NewSession<'a> {
    pub is_clean: bool,
    pub expiry_ms: Option<u64>,
    pub will: Option<Will>,
    /// The content of the will.
    pub content: &'a [u8],
}

impl StateMachine {
    pub(crate) fn open_session(
        &mut self,
        context: CommandContext<'_>,
        attach: &Attach<'_>,
        attachment: Attachment,
        new: NewSession<'_>,
        emit: EffectSink<'_>,
    ) -> Result<Attached, RequestError> {
        let (name, server) = (checked_name(attach.name)?, checked_name(attach.transport.server().unwrap_or_default())?);
        let existing = self.registry.key_of(context.namespace(), &name);
        attachment.admit(attach, Epoch(self.latest_connection(existing).0), None)?;
        self.check_opening(context, &name, existing)?;
        if let Some(key) = existing {
            self.disconnect_session(key, emit)?;
            let has_expired = self.session(key).and_then(Session::due).is_some_and(|until| until <= self.time);
            if new.is_clean || has_expired {
                self.end_session(key, emit)?;
            }
        }
        // This request id is in no client's hands, so no other command can pass for a retry of this one.
        let request_id = secure_hash(&[b"session", &self.id_base.apply(context.id).0.to_le_bytes()]) >> 1;
        let found = self.registry.key_of(context.namespace(), &name);
        let key = found.unwrap_or_else(|| self.add_client(context, &name, &server, emit));
        let attached = self.link_inbox(context, key, Attachment { request_id, ..attachment }, Admission::New, emit)?;
        let producer = self.add_producer(context, request_id, key);

        let resumed = self.take_session(key);
        let (is_resumed, epoch, acked) = (resumed.is_some(), attached.link.epoch, attached.acked);
        let mut session = resumed.unwrap_or_else(|| Box::new(Session::new(found.is_none(), epoch)));
        if let Some(row) = self.delayed_will(key, &session) {
            self.cancel(row[0], (row[1], row[1]), ReleaseReason::Cancelled, &mut 1, emit)?;
        }
        (session.producer, session.link, session.expiry_ms) = (context.id, Link::Connected(epoch), new.expiry_ms);
        session.will = new.will.map(|will| self.store_will(context, (key, producer), will, new.content));
        session.copies.retain(|copies| copies.last > acked);
        let state = SessionState {
            is_resumed,
            registration: self.registry.get(key).id,
            epoch,
            acked,
            producer,
            subscriptions: session.subscriptions.iter().map(|(source, it)| (source.clone(), *it)).collect(),
            received: session.received.iter().copied().collect(),
            releasing: session.releasing.clone(),
            copies: session.copies.clone(),
        };
        self.put_session(key, session);
        Ok(Attached { session: Some(Box::new(state)), ..attached })
    }

    fn check_opening(&self, context: CommandContext<'_>, name: &str, existing: Option<u32>) -> Result<(), ErrorCode> {
        match existing {
            _ if name == ANONYMOUS || is_reply_name(name) => Err(ErrorCode::ReservedName),
            // The broker lets any user open a new session under such a name.
            Some(key) if is_assigned_name(name) && self.session(key).is_none() => {
                Err(ErrorCode::AlreadyRegistered { registration: self.registry.get(key).id })
            }
            Some(_) => Ok(()),
            None => self.check_registration_limit(context.namespace(), name),
        }
    }

    /// Stores the message of a will, with one copy for the session to hold.
    fn store_will(
        &mut self,
        context: CommandContext<'_>,
        (sender, producer): (u32, ProducerId),
        will: Will,
        contents: &[u8],
    ) -> Box<StoredWill> {
        let send = Outgoing {
            context,
            producer,
            sequence: Sequence(0),
            sender,
            digest: xxhash_rust::xxh3::xxh3_64(contents),
            to: Target::Topic(&will.topic),
            options: SendOptions::default(),
            sizes: &[contents.len() as u32],
            contents,
        };
        self.store_run(&send, 1, false);
        Box::new(StoredWill { will, message: context.id, due: None })
    }

    /// The row in the schedule of a will that waits for its delay to end.
    fn delayed_will(&self, key: u32, session: &Session) -> Option<[u64; 2]> {
        let stored = session.will.as_ref().filter(|will| will.due.is_some_and(|due| due > self.time))?;
        Some([topic_schedule(self.registry.get(key).namespace, Some(&stored.will.topic)), stored.message.0])
    }

    /// Turns the copy that the session of `key` holds into a delayed publish.
    fn schedule_will(&mut self, key: u32, stored: &mut StoredWill, due: Time) -> io::Result<()> {
        let (client, span, deadline) = (self.registry.get(key), Span::single(stored.message), Deadline::elapsed(due));
        let Will { topic, last_value, ttl_ms, .. } = &stored.will;
        let to = DelayedTo::publish(client.namespace, client.log_id(), Some(topic), *last_value);
        let (timestamp, due_at) = (self.utc, deadline.to_utc(self.stamp()));
        let run = self.messages.runs.get_mut(span.run)?;
        let extra = run.extra.as_mut().map(Arc::make_mut).ok_or_else(|| inconsistent("a will has no topic"))?;
        (extra.due, extra.expires_at) = (Some(due_at), (*ttl_ms > 0).then(|| deadline.plus_ms(*ttl_ms)));
        (run.timestamp, stored.due) = (timestamp, Some(due));
        let delayed = Delayed { to, span, key: None, history: None };
        self.reserve_for(&delayed)?;
        self.insert_delayed(deadline, delayed)
    }

    /// Discards the will that a session holds.
    pub(super) fn discard_will(&mut self, session: &mut Session) -> io::Result<()> {
        let held = session.held_will();
        session.will = None;
        held.map_or(Ok(()), |message| self.release(Span::single(message), None).map(drop))
    }

    /// Disconnects the session of the client at `key` if it has lost its inbox. Call it whenever a consumer attaches,
    /// detaches or is lost.
    pub(crate) fn follow_inbox(&mut self, key: u32, emit: EffectSink<'_>) -> io::Result<()> {
        let inbox = &self.registry.get(key).inbox;
        match self.session(key).map(|session| session.link) {
            Some(Link::Connected(epoch)) if epoch != inbox.epoch() || !inbox.is_attached() => {
                self.disconnect_session(key, emit)
            }
            _ => Ok(()),
        }
    }

    /// Closes the producer of a session, schedules its will and starts its expiry, unless it is disconnected already.
    fn disconnect_session(&mut self, key: u32, emit: EffectSink<'_>) -> io::Result<()> {
        let Some(mut session) = self.take_session(key) else { return Ok(()) };
        if !matches!(session.link, Link::Disconnected { .. }) {
            if let Some(producer) = self.producers.key(self.id_base.apply(session.producer)) {
                self.close_producer(producer, emit);
            }
            let (now, expiry_ms) = (self.time, session.expiry_ms);
            let after = |millis: u64| Time(now.0.saturating_add(millis));
            if let Some(stored) = &mut session.will {
                let delay_ms = stored.will.delay_ms.min(expiry_ms.unwrap_or(u64::MAX));
                self.schedule_will(key, stored, after(delay_ms))?;
            }
            session.link = Link::Disconnected { until: expiry_ms.map(after) };
        }
        self.put_session(key, session);
        Ok(())
    }

    /// Removes a disconnected session, and the client if it owns that. A will that is still delayed becomes due.
    fn end_session(&mut self, key: u32, emit: EffectSink<'_>) -> io::Result<()> {
        let Some(mut session) = self.take_session(key) else { return Ok(()) };
        // An operator may have cancelled the will.
        if let Some(row) = self.delayed_will(key, &session)
            && self.unschedule(row)?.is_some()
            && let Some(stored) = &mut session.will
        {
            self.schedule_will(key, stored, self.time)?;
        }
        let deregisters = session.owns_registration;
        self.release_session(key, session, emit)?;
        if deregisters {
            self.close_producers_of(key, emit);
            self.emit_presence(key, PresenceChange::Deregistered, emit);
            self.remove_destination(key, emit)?;
        }
        Ok(())
    }

    /// Removes the session of a client that is being deregistered. A will that is not scheduled yet is discarded.
    pub(crate) fn drop_session(&mut self, key: u32, emit: EffectSink<'_>) -> io::Result<()> {
        self.take_session(key).map_or(Ok(()), |session| self.release_session(key, session, emit))
    }

    fn release_session(&mut self, key: u32, mut session: Box<Session>, emit: EffectSink<'_>) -> io::Result<()> {
        self.discard_will(&mut session)?;
        for source in session.subscriptions.keys().cloned().collect::<Vec<_>>() {
            self.unsubscribe_session(key, &mut session, &source, emit)?;
        }
        Ok(())
    }

    /// Ends the sessions that have expired, and disconnects those that were restored.
    pub(crate) fn expire_sessions(&mut self, emit: EffectSink<'_>) -> io::Result<()> {
        let mut work = 0;
        while work < ENDED_PER_ENTRY_MAX
            && let Some((_, log)) = self.sessions.next_due().filter(|(due, _)| *due <= self.time)
        {
            let key = self.owner_of(log).ok_or_else(|| inconsistent("a session has no client"))?;
            let session = self.session(key).ok_or_else(|| inconsistent("a session is missing"))?;
            work += 1 + self.registry.get(key).inbox.backlog() + session.subscriptions.len() as u64;
            match session.link {
                Link::Restored => self.disconnect_session(key, emit)?,
                _ => self.end_session(key, emit)?,
            }
        }
        Ok(())
    }
}

impl Session {
    fn new(owns_registration: bool, epoch: Epoch) -> Self {
        Self {
            owns_registration,
            producer: ProducerId::default(),
            link: Link::Connected(epoch),
            expiry_ms: None,
            will: None,
            subscriptions: Default::default(),
            received: Default::default(),
            releasing: Vec::new(),
            copies: Vec::new(),
        }
    }
}
