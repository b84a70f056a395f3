//! Acks a delivery and sends its results atomically.
//!
//! Everything that can fail is checked first, and nothing is changed until all checks have passed.

use std::io;

use restante_proto::limits::FANOUT_MAX;
use restante_proto::messaging::sharing::{AckAndSend, Delivered};
use restante_proto::queue::LeaseStatus;
use restante_proto::{Id, Offset, SendOutcome, SendRejection};

use super::budget;
use super::fanout::{self, Claims, NotSent, Outgoing, too_many};
use crate::catalog::destination::counted_bytes;
use crate::entry::context::{CommandContext, EffectSink, RequestError};
use crate::entry::effect::Effect;
use crate::logs::Logs;
use crate::logs::leases::Ending;

/// `send` has the contents of all results.
pub(super) fn ack_and_send(
    logs: &mut Logs<'_>,
    send: &Outgoing<'_>,
    operation: &AckAndSend,
    emit: EffectSink<'_>,
) -> Result<SendOutcome, NotSent> {
    match delivery_status(logs, send.context, &operation.ack)? {
        LeaseStatus::Leased => {}
        ended => return Err(SendRejection::DeliveryEnded(ended).into()),
    }
    let acked = acked_message(logs, &operation.ack)?;
    let mut claims = Claims::replacing(acked);
    let mut results = Vec::new();
    let mut contents = send.contents;
    let mut copies = 0;
    for (id, header) in (send.context.id.0..).zip(&operation.results) {
        let content;
        (content, contents) = contents.split_at(header.content_bytes as usize);
        let mut result = Outgoing {
            to: header.to.target(),
            options: header.options,
            sizes: std::slice::from_ref(&header.content_bytes),
            contents: content,
            ..*send
        };
        result.context.id = Id(id);
        let route = fanout::route(logs, &result, &claims)?;
        claims.add(&route, result.bytes());
        copies += route.recipients.len() as u32 + route.missed();
        if copies > FANOUT_MAX as u32 {
            return Err(too_many(copies));
        }
        results.push((result, route));
    }
    let freed = acked.filter(|(key, _)| logs.catalog.inbox_settings(*key).retain_messages == 0);
    budget::admit(logs, send, &mut results, freed.map_or(0, |(_, bytes)| counted_bytes(1, bytes)))?;
    let full = results.iter().map(|(_, route)| route.missed()).sum();
    ack_delivery(logs, send.context, &operation.ack, emit)?;
    for (result, route) in results {
        fanout::store(logs, &result, &route, emit)?;
    }
    Ok(SendOutcome::Reached { inboxes: copies - full, full })
}

/// The destination and the content size of the message that an ack removes. A cursor removes none.
fn acked_message(logs: &Logs<'_>, delivered: &Delivered) -> io::Result<Option<(u32, u64)>> {
    let found = match delivered {
        Delivered::Lease { consumer, tag } => {
            logs.catalog.consumers.get(logs.catalog.id_base.strip(*consumer)).and_then(|it| {
                let (tags, lease) = it.leases_in(tag.0..tag.0 + 1).next()?;
                Some((logs.catalog.owner_of(it.queue)?, lease.offsets(&tags).start))
            })
        }
        Delivered::Inbox { registration, offset, .. } => {
            logs.catalog.destinations.key(*registration).zip(Some(offset.0))
        }
        Delivered::Cursor { .. } => None,
    };
    found.map(|(key, offset)| Ok((key, logs.index.bytes_of(&logs.message_at(key, offset)?)?))).transpose()
}

/// [`LeaseStatus::Leased`] if the delivery can be acked, or else why not.
fn delivery_status(logs: &Logs<'_>, context: CommandContext<'_>, delivered: &Delivered) -> io::Result<LeaseStatus> {
    Ok(match delivered {
        Delivered::Lease { consumer, tag } => logs.catalog.lease_status(context.principal(), *consumer, *tag),
        Delivered::Inbox { client, registration, epoch, offset: Offset(offset) } => {
            let client = logs
                .catalog
                .destinations
                .key_of(context.namespace(), client)
                .filter(|key| logs.catalog.check_session_inbox(context.acting, *key).is_ok())
                .map(|key| logs.catalog.destinations.get(key));
            let client = client.filter(|client| client.id == *registration && context.acting.may_use(client.owner));
            match client.map(|client| &client.inbox) {
                Some(inbox) if inbox.epoch() != *epoch => LeaseStatus::Expired,
                Some(inbox) if !(1..=inbox.end()).contains(offset) => LeaseStatus::NotGranted,
                Some(inbox) if inbox.log.first(&logs.index.spans, *offset, *offset)?.is_some() => LeaseStatus::Leased,
                // An inbox does not record how a message has left it.
                Some(_) => LeaseStatus::Forgotten,
                None => LeaseStatus::Expired,
            }
        }
        Delivered::Cursor { cursor, offset } => match logs.catalog.check_cursor(context.acting, cursor) {
            Ok((_, position)) if offset.0 <= position => LeaseStatus::Acked,
            Ok((key, _)) if offset.0 > logs.catalog.destinations.get(key).inbox.end() => LeaseStatus::NotGranted,
            Ok(_) => LeaseStatus::Leased,
            Err(_) => LeaseStatus::Expired,
        },
    })
}

/// Acks a delivery whose status is [`LeaseStatus::Leased`].
fn ack_delivery(
    logs: &mut Logs<'_>,
    context: CommandContext<'_>,
    delivered: &Delivered,
    emit: EffectSink<'_>,
) -> io::Result<()> {
    match delivered {
        Delivered::Lease { consumer, tag } => {
            if let Some(mut taken) = logs.catalog.consumers.take(logs.catalog.id_base.strip(*consumer)) {
                logs.end_leases(&mut taken, tag.0..tag.0 + 1, Ending::Ack, emit)?;
                logs.put_consumer(taken);
            }
        }
        Delivered::Inbox { registration, offset, .. } => {
            if let Some(key) = logs.catalog.destinations.key(*registration) {
                // The command may come from another connection than that of the consumer.
                emit(Effect::Withdrawn { registration: *registration, offset: *offset, dropped: true });
                logs.apply_ack(key, Offset(0), &[(*offset, *offset)], emit)?;
            }
        }
        Delivered::Cursor { cursor, offset } => {
            if let Err(RequestError::Read(error)) =
                logs.catalog.commit_cursor(context, cursor, *offset, false, logs.index)
            {
                return Err(error);
            }
        }
    }
    Ok(())
}
