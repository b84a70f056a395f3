//! Inboxes: one consumer at a time, whose unacked messages are marked as redelivered for the next.

use restante_proto::messaging::consumer::{Attach, Attached};
use restante_proto::messaging::sharing::InboxSettings;
use restante_proto::queue::{Nack, RetrySetting};
use restante_proto::request::operation::Outcome;
use restante_proto::{Epoch, ErrorCode, Name, Offset, RegistrationId, limits};

use crate::rules::delivery::retries::change_retry;
use crate::state::{ensure, later, malformed};
use crate::{Applied, Attachment, Destination, Event, Kept, Model, Removal, Response, Role};

impl Destination {
    /// Records that the consumer may have received its whole prefetch window.
    fn assume_window_seen(&mut self) {
        if self.inbox.consumer.as_ref().is_some_and(Attachment::is_receiving) {
            self.inbox.possibly_seen_up_to =
                self.window_end().max(self.inbox.possibly_seen_up_to).max(self.inbox.redelivered_up_to);
        }
    }

    fn attached(&self) -> Attached {
        let connection = self.inbox.consumer.as_ref().map_or(0, |consumer| consumer.connection);
        Attached::exclusive(self.id, self.inbox.epoch, connection, self.floor())
    }
}

impl Model {
    pub(super) fn attach_inbox(
        &mut self,
        call: &Applied,
        attach: &Attach<'_>,
        new: Attachment,
        registration: Option<RegistrationId>,
    ) -> Result<Attached, ErrorCode> {
        let client = self.inbox(call.namespace(), attach.name).filter(|it| it.role == Role::Client || new.is_pushed);
        let &Destination { id, ref inbox, .. } = client.ok_or(ErrorCode::NotRegistered)?;
        ensure(call.owner().may_use(&inbox.owner), ErrorCode::NotOwner)?;
        self.usable_inbox(&call.actor, &self.destinations[&id])?;
        ensure(attach.resumes.or(registration).is_none_or(|expected| expected == id), ErrorCode::RegistrationEnded)?;
        let resumes = match new.resumes(attach, inbox.epoch, inbox.consumer.as_ref()) {
            Err(ErrorCode::EpochMismatch { current }) if new.is_pushed && attach.resumes.is_none() => {
                return Err(ErrorCode::StaleAttach { registration: id, current });
            }
            resumes => resumes?,
        };
        Ok(self.connect_inbox(call, id, new, resumes))
    }

    pub(in crate::rules) fn connect_inbox(
        &mut self,
        call: &Applied,
        id: RegistrationId,
        new: Attachment,
        resumes: bool,
    ) -> Attached {
        self.with_presence(id, |model| {
            let inbox = &mut model.destinations[&id].inbox;
            inbox.last_seen = model.now.elapsed;
            inbox.server = new.server.clone().or(inbox.server.take());
            if resumes { model.resume(id, new) } else { model.start_epoch(call, id, new) }
        });
        self.refill(id);
        self.destinations[&id].attached()
    }

    fn start_epoch(&mut self, call: &Applied, id: RegistrationId, new: Attachment) {
        self.destinations[&id].assume_window_seen();
        let inbox = &mut self.destinations[&id].inbox;
        let epoch = inbox.epoch;
        let next = Epoch(inbox.epoch.0 + 1);
        let seen = std::mem::take(&mut inbox.possibly_seen_up_to);
        inbox.redelivered_up_to = inbox.redelivered_up_to.max(seen);
        inbox.epoch = next;
        inbox.consumer = Some(new);
        inbox.attached_by = call.owner();
        if epoch > Epoch(0) {
            self.emit(Event::Fenced { place: self.place(id), epoch, by: Some(next) });
        }
        self.report_attached(id, false);
        self.count_abandoned(id, seen);
        self.disconnect_session_of_consumer(id);
    }

    /// `delivered` is the last offset that the application got. Without it, the next attach counts the attempt.
    pub(in crate::rules) fn detach_inbox(&mut self, id: RegistrationId, delivered: Option<Offset>) {
        self.with_presence(id, |model| {
            let client = &mut model.destinations[&id];
            client.inbox.last_seen = model.now.elapsed;
            client.assume_window_seen();
            if let Some(delivered) = delivered {
                client.inbox.redelivered_up_to = client.inbox.redelivered_up_to.max(delivered.min(client.end));
                client.inbox.possibly_seen_up_to = Offset(0);
            }
            let place = client.place();
            let epoch = client.inbox.epoch;
            model.disconnect(id);
            if model.destinations[&id].inbox.consumer.take().is_some() {
                model.emit(Event::Detached { place, epoch });
                model.count_abandoned(id, delivered.unwrap_or_default());
            }
            model.disconnect_session_of_consumer(id);
        });
    }

    /// The consumer keeps its epoch, and may resume.
    pub(in crate::rules) fn lose_inbox_consumer(&mut self, id: RegistrationId) {
        self.blame_server(id, None);
        self.destinations[&id].inbox.last_seen = self.now.elapsed;
        self.destinations[&id].assume_window_seen();
        self.disconnect(id);
        self.disconnect_session_of_consumer(id);
    }

    /// Only the user who attached can ack, except by `name` while no consumer has the messages pushed to it.
    pub(in crate::rules) fn ack(
        &mut self,
        call: &Applied,
        (id, epoch, name): (RegistrationId, Epoch, Option<&str>),
        up_to: Offset,
        ranges: &[(Offset, Offset)],
    ) -> Result<Response, ErrorCode> {
        let is_named =
            |it: &&Destination| name.is_none_or(|name| *it.name == *name && call.owner().may_use(&it.inbox.owner));
        let client = self.registration(call.namespace(), id).filter(is_named);
        client.filter(|_| name.is_some()).map(|client| self.usable_inbox(&call.actor, client)).transpose()?;
        let Destination { inbox, messages, .. } = client.ok_or(ErrorCode::RegistrationEnded)?;
        ensure(epoch == inbox.epoch, ErrorCode::EpochMismatch { current: inbox.epoch })?;
        match name {
            Some(_) => ensure(inbox.consumer.as_ref().is_none_or(|it| !it.is_pushed), ErrorCode::AttachedBySession)?,
            None => ensure(epoch > Epoch(0) && inbox.attached_by == call.owner(), ErrorCode::NotOwner)?,
        }
        let is_acked =
            |offset: &Offset| *offset <= up_to || ranges.iter().any(|(from, to)| from <= offset && offset <= to);
        self.ack_offsets(id, &Vec::from_iter(messages.keys().copied().filter(is_acked)));
        self.confirm_buffer(id, ranges.last().map_or(up_to, |(_, last)| *last));
        Ok(Response::Acked(id, epoch, self.destinations[&id].floor()))
    }

    /// Acks those of the offsets that are pending.
    pub(in crate::rules) fn ack_offsets(&mut self, id: RegistrationId, offsets: &[Offset]) {
        let InboxSettings { retain_messages, retain_ms, .. } = self.destinations[&id].inbox.settings;
        let until = (retain_ms > 0).then_some(later(self.now.elapsed, retain_ms));
        for offset in offsets {
            if self.destinations[&id].messages.contains_key(offset) {
                let message = self.remove(id, *offset, Removal::Acked).message;
                if retain_messages > 0 && message.receipt.is_none() {
                    self.destinations[&id]
                        .inbox
                        .retained
                        .put(*offset, Kept { message, since: self.now.elapsed, until });
                }
            }
        }
        self.destinations[&id].inbox.last_seen = self.now.elapsed;
        self.report_floor(id);
    }

    pub(in crate::rules) fn report_floor(&mut self, id: RegistrationId) {
        self.refill(id);
        self.trim_retained(id);
        let client = &self.destinations[&id];
        self.emit(Event::Acked { place: client.place(), epoch: client.inbox.epoch, floor: client.floor() });
        self.issue_receipts();
    }

    fn trim_retained(&mut self, id: RegistrationId) {
        while let Some(oldest) = self.excess_retained(id) {
            self.destinations[&id].inbox.retained.take(&oldest);
        }
    }

    /// The oldest acked message of an inbox that retains too much.
    pub(in crate::rules) fn excess_retained(&self, id: RegistrationId) -> Option<Offset> {
        let client = &self.destinations[&id];
        let (&oldest, _) = client.inbox.retained.first()?;
        let is_too_many = client.inbox.retained.count() > client.inbox.settings.retain_messages.into();
        (is_too_many || client.retained_bytes() > self.limit(id).bytes).then_some(oldest)
    }

    pub(in crate::rules) fn nack_inbox(
        &mut self,
        call: &Applied,
        (name, id, epoch): (&Name, RegistrationId, Epoch),
        offset: Offset,
        nack: &Nack,
    ) -> Result<Outcome, ErrorCode> {
        let client = self.find(call.namespace(), Role::Client, name).filter(|client| client.id == id);
        let Destination { inbox, messages, bridge, .. } =
            self.usable_inbox(&call.actor, client.ok_or(ErrorCode::RegistrationEnded)?)?;
        ensure(epoch == inbox.epoch, ErrorCode::EpochMismatch { current: inbox.epoch })?;
        ensure(messages.contains_key(&offset), ErrorCode::NoSuchMessage)?;
        // A bridge keeps its order, so a dead letter without room is rejected instead of retried.
        if bridge.is_some() && matches!(nack, Nack::DeadLetter { .. }) {
            self.check_dead_letter(id, &messages[&offset])?;
        }
        self.emit(Event::Withdrawn { place: self.place(id), offset, cause: Removal::Nacked });
        let status = self.nack(id, offset, nack);
        self.destinations[&id].inbox.last_seen = self.now.elapsed;
        self.report_floor(id);
        Ok(Outcome::Nacked(status))
    }

    pub(in crate::rules) fn set_inbox(&mut self, id: RegistrationId, settings: InboxSettings) -> Result<(), ErrorCode> {
        ensure(settings.retain_messages <= limits::RETAINED_MESSAGES_MAX, malformed("too many retained messages"))?;
        let old = std::mem::replace(&mut self.destinations[&id].inbox.settings, settings);
        if settings.retain_ms != old.retain_ms {
            self.apply_retention_time(id, Offset(0));
        }
        self.apply_inbox_limits(id);
        Ok(())
    }

    pub(in crate::rules) fn update_inbox_retry(
        &mut self,
        call: &Applied,
        name: &Name,
        changes: Vec<RetrySetting>,
    ) -> Result<(), ErrorCode> {
        let namespace = call.namespace();
        let client = self.usable_inbox(&call.actor, self.client(namespace, name)?)?;
        let id = client.id;
        let mut policy = client.inbox.retry.clone();
        for change in changes.clone() {
            change_retry(&mut policy, change, |queue| self.queue(namespace, queue).is_ok())?;
        }
        let old = std::mem::replace(&mut self.destinations[&id].inbox.retry, policy);
        self.record_route(call, id, old.dead_letter_queue.clone(), &changes);
        self.apply_retry_policy(id, &old);
        Ok(())
    }
}
