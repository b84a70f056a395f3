//! Attaches, loses and detaches consumers. [`Attachment::admit`] decides for every source.

use std::io;

use restante_proto::messaging::consumer::{Attach, Attached, ConsumerLink, ConsumerSource};
use restante_proto::{Epoch, ErrorCode, Id, Offset};

use super::sessions::{self, NewSession};
use super::{consumers, inboxes, topics, wills};
use crate::catalog::attachment::{Attachment, disconnect};
use crate::catalog::queuing::consumers::BoundTo;
use crate::entry::context::{CommandContext, EffectSink, RequestError};
use crate::logs::Logs;

pub(super) fn attach(
    logs: &mut Logs<'_>,
    context: CommandContext<'_>,
    attach: &Attach<'_>,
    content: &[u8],
    emit: EffectSink<'_>,
) -> Result<Attached, RequestError> {
    let new = Attachment::requested(context.principal().scope_consumer(attach.name, attach.request_id), attach)?;
    match attach.source {
        ConsumerSource::Inbox { registration } => inboxes::attach_inbox(logs, context, attach, new, registration, emit),
        ConsumerSource::Queue { lease_ms, reports_starts, shares_process, ref label, confirms_stops } => {
            let options = consumers::ConsumerOptions {
                lease_ms,
                reports_starts,
                shares_process,
                label: label.clone(),
                confirms_stops,
                bound: None,
            };
            consumers::attach_queue(logs, context, attach, new, options, emit)
        }
        ConsumerSource::Bound { connection, is_exclusive, priority, ref label } => {
            logs.catalog.check_connection(context.principal(), Some(connection))?;
            let connection = logs.catalog.id_base.strip(connection);
            let bound = Some(BoundTo { connection, is_exclusive, priority, is_cancelled: false });
            let options = consumers::ConsumerOptions { label: label.clone(), bound, ..Default::default() };
            consumers::attach_queue(logs, context, attach, new, options, emit)
        }
        ConsumerSource::Cursor { ref cursor, start } => {
            topics::attach_cursor(logs, context, attach, new, (cursor, start), emit)
        }
        ConsumerSource::Session { is_clean, expiry_ms, ref will } => {
            let session = NewSession { is_clean, expiry_ms, will: will.as_deref().cloned(), content };
            sessions::open_session(logs, context, attach, new, session, emit)
        }
    }
}

pub(super) fn detach(
    logs: &mut Logs<'_>,
    context: CommandContext<'_>,
    id: Id,
    epoch: Epoch,
    delivered: Option<u64>,
    emit: EffectSink<'_>,
) -> Result<(), RequestError> {
    let key = match logs.catalog.inbox_in(context.namespace(), id) {
        Some(key) => key,
        None if epoch > Epoch(0) => return Err(ErrorCode::RegistrationEnded.into()),
        None => {
            return Ok(consumers::close_consumer(logs, context.principal(), id, delivered.unwrap_or(u64::MAX), emit)?);
        }
    };
    let client = logs.catalog.destinations.get_mut(key);
    let current = client.inbox.epoch();
    if epoch != current || epoch == Epoch(0) || client.attached_by != context.principal() {
        return Err(ErrorCode::EpochMismatch { current }.into());
    }
    let before = client.presence();
    client.last_seen = logs.catalog.time;
    // A retry counts no attempt. Without a report, the next attach counts it.
    if let Some(mut ended) = client.inbox.detach(&logs.index.spans, delivered.map(Offset))? {
        disconnect(&mut ended, id, epoch, emit);
        logs.count_abandoned(key, delivered.unwrap_or(0), emit)?;
    }
    wills::follow_inbox(logs, key, emit)?;
    logs.catalog.touch_destination(key);
    logs.catalog.emit_presence_changes(key, before, emit);
    Ok(())
}

/// Ends `link` if it still serves its consumer on `server`. The consumer may resume.
pub(super) fn consumer_lost(
    logs: &mut Logs<'_>,
    link: ConsumerLink,
    server: &str,
    closed_by_client: bool,
    emit: EffectSink<'_>,
) -> io::Result<()> {
    if logs.catalog.link_at(link.consumer, server) != Some(link) {
        return Ok(());
    }
    match logs.catalog.destinations.key(link.consumer) {
        Some(key) => {
            let before = logs.catalog.destinations.get(key).presence();
            if closed_by_client {
                logs.catalog.unwatch_will(key);
            }
            inboxes::lose_connection(logs, key, server, emit)?;
            logs.catalog.emit_presence_changes(key, before, emit);
        }
        None => consumers::lose_consumer(logs, logs.catalog.id_base.strip(link.consumer), closed_by_client, emit),
    }
    Ok(())
}
