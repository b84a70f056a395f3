//! Links consumers to inboxes, and applies their nacks.

use std::io;

use restante_proto::messaging::consumer::{Attach, Attached};
use restante_proto::queue::Nack;
use restante_proto::request::operation::Outcome;
use restante_proto::{Epoch, ErrorCode, Offset, RegistrationId};

use super::wills;
use crate::catalog::attachment::{Admission, Attachment, disconnect};
use crate::entry::context::{CommandContext, EffectSink, RequestError};
use crate::entry::effect::Effect;
use crate::logs::Logs;

pub(super) fn attach_inbox(
    logs: &mut Logs<'_>,
    context: CommandContext<'_>,
    attach: &Attach<'_>,
    new: Attachment,
    registration: Option<RegistrationId>,
    emit: EffectSink<'_>,
) -> Result<Attached, RequestError> {
    let key = logs.catalog.destinations.key_of(context.namespace(), attach.name).ok_or(ErrorCode::NotRegistered)?;
    let client = logs.catalog.destinations.get(key);
    if client.is_reply_inbox() && !new.is_pushed {
        return Err(ErrorCode::NotRegistered.into());
    }
    if !context.acting.may_use(client.owner) {
        return Err(ErrorCode::NotOwner.into());
    }
    logs.catalog.check_session_inbox(context.acting, key)?;
    // Epochs restart with each registration, so an epoch from an earlier one must not match.
    if attach.resumes.or(registration).is_some_and(|earlier| earlier != client.id) {
        return Err(ErrorCode::RegistrationEnded.into());
    }
    let admission = new.admit(attach, client.inbox.epoch(), client.inbox.consumer.as_ref());
    let admission = admission.map_err(|error| match error {
        ErrorCode::EpochMismatch { current } if new.is_pushed && attach.resumes.is_none() => {
            ErrorCode::StaleAttach { registration: client.id, current }
        }
        error => error,
    })?;
    Ok(link_inbox(logs, context, key, new, admission, emit)?)
}

/// Gives the inbox at `key` an attachment that was admitted.
pub(super) fn link_inbox(
    logs: &mut Logs<'_>,
    context: CommandContext<'_>,
    key: u32,
    new: Attachment,
    admission: Admission,
    emit: EffectSink<'_>,
) -> io::Result<Attached> {
    let before = logs.catalog.destinations.get(key).presence();
    let connection = new.connection;
    new.server.iter().for_each(|server| logs.catalog.destinations.assign_server(key, server.clone()));
    let client = logs.catalog.destinations.get_mut(key);
    let id = client.id;
    let epoch = client.inbox.epoch();
    client.last_seen = logs.catalog.time;
    if client.inbox.connected_server().is_none() {
        // The messages have waited for an offline client, which is no standstill.
        client.observed.progress_at = logs.catalog.time;
    }
    if let (Admission::Resumed, Some(current)) = (admission, &mut client.inbox.consumer) {
        disconnect(current, id, epoch, emit);
        current.resume(new);
    } else {
        let seen = client.inbox.attach(&logs.index.spans, new)?;
        client.attached_by = context.principal();
        if epoch > Epoch(0) {
            emit(Effect::Fenced { registration: id, epoch, by: Some(client.inbox.epoch()) });
        }
        logs.count_abandoned(key, seen, emit)?;
        wills::follow_inbox(logs, key, emit)?;
    }
    logs.refill_buffer(key);
    logs.catalog.emit_presence_changes(key, before, emit);
    let inbox = &logs.catalog.destination_mut(key).inbox;
    Ok(Attached::exclusive(id, inbox.epoch(), connection, inbox.ack_floor()))
}

/// Ends the link of the consumer of the inbox at `key`, if that is on `server`.
pub(super) fn lose_connection(logs: &mut Logs<'_>, key: u32, server: &str, emit: EffectSink<'_>) -> io::Result<()> {
    let Some(link) = logs.catalog.link_at(logs.catalog.destinations.get(key).id, server) else { return Ok(()) };
    let client = logs.catalog.destinations.get_mut(key);
    // The client was online until now, even if it was idle.
    client.last_seen = logs.catalog.time;
    client.inbox.record_possibly_seen(&logs.index.spans)?;
    client.inbox.consumer.iter_mut().for_each(|consumer| disconnect(consumer, link.consumer, link.epoch, emit));
    logs.catalog.touch_destination(key);
    logs.catalog.blame_server(key, None);
    wills::follow_inbox(logs, key, emit)
}

pub(super) fn nack_inbox(
    logs: &mut Logs<'_>,
    context: CommandContext<'_>,
    (client, registration, epoch): (&str, RegistrationId, Epoch),
    Offset(offset): Offset,
    nack: &Nack,
    emit: EffectSink<'_>,
) -> Result<Outcome, RequestError> {
    let key = logs
        .catalog
        .destinations
        .client_key_of(context.namespace(), client)
        .filter(|key| logs.catalog.destinations.get(*key).id == registration);
    let key = key.ok_or(ErrorCode::RegistrationEnded)?;
    logs.catalog.check_session_inbox(context.acting, key)?;
    let inbox = &logs.catalog.destinations.get(key).inbox;
    if inbox.epoch() != epoch {
        return Err(ErrorCode::EpochMismatch { current: inbox.epoch() }.into());
    }
    inbox.log.first(&logs.index.spans, offset, offset)?.ok_or(ErrorCode::NoSuchMessage)?;
    logs.check_nack(key, offset, nack)?;
    // The nack may come from another connection than that of the consumer, which has prefetched the message.
    emit(Effect::Withdrawn { registration, offset: Offset(offset), dropped: true });
    let status = logs.nack(key, offset, nack, emit)?;
    logs.catalog.destination_mut(key).last_seen = logs.catalog.time;
    logs.finish_ack(key, emit)?;
    Ok(Outcome::Nacked(status))
}
