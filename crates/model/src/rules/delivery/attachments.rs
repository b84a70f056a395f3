//! The rule by which every consumer attaches and resumes. See [`restante_proto::messaging::consumer`].

use bytes::Bytes;
use restante_proto::messaging::consumer::{Attach, Attached, ConsumerLink, ConsumerSource, Transport};
use restante_proto::{Epoch, ErrorCode, Id, Name, Offset, RequestId, Tag, limits};

use crate::rules::delivery::leases::ConsumerOptions;
use crate::state::{ensure, malformed};
use crate::{Applied, Attachment, Bound, Destination, Event, Model, Owner, Place, RequestKey};

impl Attachment {
    pub(in crate::rules) fn polling(call: &Applied, source: &str, id: RequestId, prefetch: u32) -> Self {
        let source = (call.owner() != Owner::default()).then(|| source.to_owned());
        let request = Some(RequestKey { owner: call.owner(), source, id });
        Self { request, prefetch: prefetch.clamp(1, limits::PREFETCH_MAX), ..Self::default() }
    }

    /// Whether this attachment, which `attach` asks for, resumes the `current` one of a source at `epoch`, or is new.
    pub(in crate::rules) fn resumes(
        &self,
        attach: &Attach<'_>,
        epoch: Epoch,
        current: Option<&Self>,
    ) -> Result<bool, ErrorCode> {
        let names_epoch = !self.is_pushed && attach.resumes.is_some() && attach.expected == epoch;
        if let Some(current) = current
            && current.is_pushed == self.is_pushed
            && (current.request == self.request || names_epoch)
        {
            return ensure(self.connection >= current.connection, ErrorCode::AttachedElsewhere).map(|()| true);
        }
        ensure(attach.expected == epoch, ErrorCode::EpochMismatch { current: epoch })?;
        ensure(attach.resumes.is_none(), ErrorCode::ConsumerEnded).map(|()| false)
    }
}

impl Model {
    pub(in crate::rules) fn attach(
        &mut self,
        call: &Applied,
        attach: &Attach<'_>,
        content: Bytes,
    ) -> Result<Attached, ErrorCode> {
        let new = Attachment {
            is_pushed: matches!(attach.transport, Transport::Push(_)),
            server: attach.transport.server().map(Name::server).transpose().map_err(malformed)?,
            connection: attach.connection,
            ..Attachment::polling(call, attach.name, attach.request_id, attach.prefetch)
        };
        match attach.source.clone() {
            ConsumerSource::Inbox { registration } => self.attach_inbox(call, attach, new, registration),
            ConsumerSource::Queue { lease_ms, reports_starts, shares_process, label, confirms_stops } => self
                .attach_queue(
                    call,
                    attach,
                    new,
                    ConsumerOptions { lease_ms, reports_starts, shares_process, label, confirms_stops, bound: None },
                ),
            ConsumerSource::Bound { connection, is_exclusive, priority, label } => {
                let bound = Some(Bound { connection, is_exclusive, priority, is_cancelled: false });
                self.attach_queue(call, attach, new, ConsumerOptions { label, bound, ..ConsumerOptions::default() })
            }
            ConsumerSource::Cursor { cursor, start } => self.attach_cursor(call, attach, new, &cursor, start),
            ConsumerSource::Session { is_clean, expiry_ms, will } => {
                let topic = will.as_ref().map_or(0, |it| it.topic.len().saturating_sub(limits::NAME_BYTES_MAX));
                let will_bytes = (content.len() + topic) as u64;
                let (name, is_reserved) =
                    self.take_over_session(call, attach, &new, (is_clean, expiry_ms, will_bytes))?;
                let attached = self.connect_session(call, &name, new, expiry_ms, will.map(|will| (*will, content)));
                self.sessions[&attached.link.consumer].is_reserved = is_reserved;
                Ok(attached)
            }
        }
    }

    pub(in crate::rules) fn detach(
        &mut self,
        call: &Applied,
        id: Id,
        epoch: Epoch,
        delivered: Option<u64>,
    ) -> Result<(), ErrorCode> {
        if let Some(Destination { inbox, .. }) = self.registration(call.namespace(), id) {
            let is_current = epoch == inbox.epoch && epoch > Epoch(0) && inbox.attached_by == call.owner();
            ensure(is_current, ErrorCode::EpochMismatch { current: inbox.epoch })?;
            self.detach_inbox(id, delivered.map(Offset));
        } else {
            ensure(epoch == Epoch(0), ErrorCode::RegistrationEnded)?;
            self.close_consumer(&call.owner(), id, Tag(delivered.unwrap_or(u64::MAX)));
        }
        Ok(())
    }

    /// The source, the latest link and the attachment of a queue's consumer, or of the consumer of the inbox
    /// `consumer`.
    pub fn link(&self, consumer: Id) -> Option<(Place, ConsumerLink, &Attachment)> {
        let (place, epoch, attachment) = match self.destinations.get(&consumer) {
            Some(client) => (client.place(), client.inbox.epoch, client.inbox.consumer.as_ref()?),
            None => self.consumers.get(&consumer).map(|it| (it.queue.clone(), Epoch(0), &it.attachment))?,
        };
        Some((place, ConsumerLink { consumer, epoch, connection: attachment.connection }, attachment))
    }

    fn attachment_mut(&mut self, id: Id) -> &mut Attachment {
        match self.destinations.get_mut(&id) {
            Some(client) => client.inbox.consumer.as_mut().expect("the inbox has a consumer"),
            None => &mut self.consumers[&id].attachment,
        }
    }

    /// Ends a consumer's connection, if it has one.
    pub(super) fn disconnect(&mut self, id: Id) {
        if let Some((place, link, _)) = self.link(id)
            && let Some(server) = self.attachment_mut(id).server.take()
        {
            self.emit(Event::Disconnected { place, link, server });
        }
    }

    /// Moves a consumer to the connection of `new`. It keeps its prefetch and its messages.
    pub(super) fn resume(&mut self, id: Id, new: Attachment) {
        self.disconnect(id);
        let attachment = self.attachment_mut(id);
        attachment.server = new.server;
        attachment.connection = new.connection;
        self.report_attached(id, true);
    }

    pub(super) fn report_attached(&mut self, id: Id, resumed: bool) {
        let (place, link, attachment) = self.link(id).expect("the consumer has attached");
        self.emit(Event::Attached { place, link, server: attachment.server.clone(), resumed });
    }

    /// Ignores the report unless it names the consumer's current connection.
    pub(in crate::rules) fn lose_link(&mut self, lost: ConsumerLink, server: &str, closed_by_client: bool) {
        let id = lost.consumer;
        match self.link(id).filter(|(_, link, it)| *link == lost && it.server.as_deref() == Some(server)) {
            Some(_) if lost.is_queue() => self.lose_consumer(id, closed_by_client),
            Some(_) => {
                if closed_by_client {
                    self.unwatch_will(id);
                }
                self.with_presence(id, |model| model.lose_inbox_consumer(id));
            }
            None => {}
        }
    }
}
