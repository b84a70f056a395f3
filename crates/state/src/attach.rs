//! Attaches, loses and detaches consumers. [`Attachment::admit`] decides for every source.

use std::io;

use restante_proto::consumer::{Attach, Attached, ConsumerSource, Link};
use restante_proto::{Epoch, ErrorCode, Id, Offset, RegistrationId};

use crate::StateMachine;
use crate::apply::{CommandContext, EffectSink, RequestError};
use crate::attachment::{Admission, Attachment};
use crate::effect::Effect;
use crate::sessions::NewSession;

/// Ends the link of the consumer with this id and epoch, if it has one, and tells its server.
pub(crate) fn disconnect(attachment: &mut Attachment, id: Id, epoch: Epoch, emit: EffectSink<'_>) {
    if let Some(server) = attachment.server.take() {
        emit(Effect::ConsumerDetached { link: attachment.link(id, epoch), server });
    }
}

impl StateMachine {
    pub(crate) fn attach(
        &mut self,
        context: CommandContext<'_>,
        attach: &Attach<'_>,
        content: &[u8],
        emit: EffectSink<'_>,
    ) -> Result<Attached, RequestError> {
        let new = Attachment::requested(context.principal().scope_consumer(attach.name, attach.request_id), attach)?;
        match attach.source {
            ConsumerSource::Inbox { registration } => self.attach_inbox(context, attach, new, registration, emit),
            ConsumerSource::Queue { lease_ms, reports_starts } => {
                self.attach_queue(context, attach, new, (lease_ms, reports_starts), emit)
            }
            ConsumerSource::Cursor { ref cursor, start } => {
                self.attach_cursor(context, attach, new, (cursor, start), emit)
            }
            ConsumerSource::Session { is_clean, expiry_ms, ref will } => {
                let session = NewSession { is_clean, expiry_ms, will: will.as_deref().cloned(), content };
                self.open_session(context, attach, new, session, emit)
            }
        }
    }

    fn attach_inbox(
        &mut self,
        context: CommandContext<'_>,
        attach: &Attach<'_>,
        new: Attachment,
        registration: Option<RegistrationId>,
        emit: EffectSink<'_>,
    ) -> Result<Attached, RequestError> {
        let key = self.registry.key_of(context.namespace(), attach.name).ok_or(ErrorCode::NotRegistered)?;
        let client = self.registry.get(key);
        if client.is_reply_inbox() && !new.is_pushed {
            return Err(ErrorCode::NotRegistered.into());
        }
        if !context.acting.may_use(client.owner) {
            return Err(ErrorCode::NotOwner.into());
        }
        // Epochs restart with each registration, so an epoch from an earlier one must not match.
        if attach.resumes.or(registration).is_some_and(|earlier| earlier != client.id) {
            return Err(ErrorCode::RegistrationEnded.into());
        }
        let admission = new.admit(attach, client.inbox.epoch(), client.inbox.consumer.as_ref())?;
        Ok(self.link_inbox(context, key, new, admission, emit)?)
    }

    /// Gives the inbox at `key` an attachment that was admitted.
    pub(crate) fn link_inbox(
        &mut self,
        context: CommandContext<'_>,
        key: u32,
        new: Attachment,
        admission: Admission,
        emit: EffectSink<'_>,
    ) -> io::Result<Attached> {
        let (before, connection) = (self.registry.get(key).presence(), new.connection);
        new.server.iter().for_each(|server| self.registry.assign_server(key, server.clone()));
        let client = self.registry.get_mut(key);
        let (id, epoch) = (client.id, client.inbox.epoch());
        client.last_seen = self.time;
        if let (Admission::Resumed, Some(current)) = (admission, &mut client.inbox.consumer) {
            disconnect(current, id, epoch, emit);
            current.resume(new);
        } else {
            let seen = client.inbox.attach(&self.messages.spans, new)?;
            client.attached_by = context.principal();
            if epoch > Epoch(0) {
                emit(Effect::Fenced { registration: id, epoch, by: Some(client.inbox.epoch()) });
            }
            self.count_abandoned(key, seen, emit)?;
            self.follow_inbox(key, emit)?;
        }
        self.emit_presence_changes(key, before, emit);
        let inbox = &self.destination_mut(key).inbox;
        Ok(Attached::exclusive(id, inbox.epoch(), connection, inbox.ack_floor()))
    }

    pub(crate) fn detach(
        &mut self,
        context: CommandContext<'_>,
        id: Id,
        epoch: Epoch,
        delivered: Option<u64>,
        emit: EffectSink<'_>,
    ) -> Result<(), RequestError> {
        let key = match self.inbox_in(context.namespace(), id) {
            Some(key) => key,
            None if epoch > Epoch(0) => return Err(ErrorCode::RegistrationEnded.into()),
            None => return Ok(self.close_consumer(context.principal(), id, delivered.unwrap_or(u64::MAX), emit)?),
        };
        let client = self.registry.get_mut(key);
        let current = client.inbox.epoch();
        if epoch != current || epoch == Epoch(0) || client.attached_by != context.principal() {
            return Err(ErrorCode::EpochMismatch { current }.into());
        }
        let before = client.presence();
        client.last_seen = self.time;
        // A retry counts no attempt. Without a report, the next attach counts it.
        if let Some(mut ended) = client.inbox.detach(&self.messages.spans, delivered.map(Offset))? {
            disconnect(&mut ended, id, epoch, emit);
            self.count_abandoned(key, delivered.unwrap_or(0), emit)?;
        }
        self.follow_inbox(key, emit)?;
        self.touch_destination(key);
        self.emit_presence_changes(key, before, emit);
        Ok(())
    }

    /// Ends `link` if it still serves its consumer on `server`. The consumer may resume.
    pub(crate) fn consumer_lost(
        &mut self,
        link: Link,
        server: &str,
        closed_by_client: bool,
        emit: EffectSink<'_>,
    ) -> io::Result<()> {
        if self.link_at(link.consumer, server) != Some(link) {
            return Ok(());
        }
        match self.registry.key(link.consumer) {
            Some(key) => {
                let before = self.registry.get(key).presence();
                self.lose_connection(key, server, emit)?;
                self.emit_presence_changes(key, before, emit);
            }
            None => self.lose_consumer(self.id_base.strip(link.consumer), closed_by_client, emit),
        }
        Ok(())
    }

    /// Ends the link of the consumer of the inbox at `key`, if that is on `server`.
    pub(crate) fn lose_connection(&mut self, key: u32, server: &str, emit: EffectSink<'_>) -> io::Result<()> {
        let Some(link) = self.link_at(self.registry.get(key).id, server) else { return Ok(()) };
        let client = self.registry.get_mut(key);
        // The client was online until now, even if it was idle.
        client.last_seen = self.time;
        client.inbox.record_possibly_seen(&self.messages.spans)?;
        client.inbox.consumer.iter_mut().for_each(|consumer| disconnect(consumer, link.consumer, link.epoch, emit));
        self.touch_destination(key);
        self.follow_inbox(key, emit)
    }
}
