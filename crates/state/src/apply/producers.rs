//! Commands that open, close and expire producers, and collect their delivery receipts.

use restante_proto::limits::usage::Resource;
use restante_proto::limits::{self, RECEIPTS_RESENT_MAX};
use restante_proto::messaging::internal::{ANONYMOUS, is_internal_request_id};
use restante_proto::request::operation::Outcome;
use restante_proto::wire::client::SendFailure;
use restante_proto::{ErrorCode, ProducerId, RequestId, Sequence};

use crate::catalog::destination::Role;
use crate::catalog::messaging::producers::PendingReceipt;
use crate::entry::context::{CommandContext, EffectSink};
use crate::entry::effect::Effect;
use crate::entry::validate::TICK_PRODUCERS_MAX;
use crate::entry::work::RESENT_PER_ENTRY_MAX;
use crate::logs::Logs;

pub(super) fn tick(logs: &mut Logs<'_>, emit: EffectSink<'_>) {
    let mut with_receipts = Vec::new();
    for _ in 0..TICK_PRODUCERS_MAX {
        let Some((key, expired)) =
            logs.catalog.producers.check_next(logs.catalog.time, logs.catalog.quotas.producer_idle_ms)
        else {
            break;
        };
        if expired && logs.catalog.is_session_producer(key) {
            logs.catalog.touch_producer(key);
        } else if expired {
            with_receipts
                .extend(Some(logs.catalog.remove_producer(key, emit)).filter(|producer| !producer.receipts.is_empty()));
        } else {
            logs.catalog.changes.touch_producer(key, logs.catalog.producers.get_mut(key));
        }
    }
    // Sort by id so that receipt order does not depend on the order of the idle checks.
    with_receipts.sort_unstable_by_key(|producer| producer.id);
    with_receipts.into_iter().for_each(|producer| logs.enqueue_receipts(producer));
}

/// Discards a producer's receipts up to index `up_to` and resends the next ones. A closed producer is reported as a
/// failed send, so that the client stops waiting.
pub(super) fn collect_receipts(
    logs: &mut Logs<'_>,
    context: CommandContext<'_>,
    producer: ProducerId,
    up_to: u64,
    emit: EffectSink<'_>,
) {
    let principal = context.principal();
    let Some(key) = logs.catalog.producers.own_key(producer, principal) else {
        let result = Err(SendFailure::ProducerClosed);
        return emit(Effect::Sent {
            origin: context.origin,
            principal,
            producer,
            sequence: Sequence(0),
            count: 1,
            result,
            duplicate: false,
        });
    };
    logs.catalog.touch_producer(key);
    let open = logs.catalog.producers.get_mut(key);
    let newly_collected = up_to.saturating_sub(open.collected).min(open.receipts.len() as u64);
    open.receipts.drain(..newly_collected as usize);
    open.collected += newly_collected;
    let client = logs.catalog.destinations.get_mut(open.owner);
    client.inbox.unreserve(newly_collected, 0);
    logs.catalog.changes.touch_destination(open.owner, client);
    // Resend one page only: repeating the whole backlog on every collection would overwhelm the client.
    let next = open.receipts.iter().take(RECEIPTS_RESENT_MAX.min(RESENT_PER_ENTRY_MAX - logs.work.receipts_resent));
    logs.work.receipts_resent += next.len();
    for (receipt_index, PendingReceipt { sequence, outcome, .. }) in (open.collected + 1..).zip(next) {
        emit(Effect::DeliveryReceipt { principal, producer, receipt_index, sequence: *sequence, outcome: *outcome });
    }
}

pub(super) fn open_producer(
    logs: &mut Logs<'_>,
    context: CommandContext<'_>,
    request_id: RequestId,
    name: &str,
) -> Result<Outcome, ErrorCode> {
    let owner = match name {
        ANONYMOUS => logs.ensure_anonymous(context.account()),
        _ => logs.catalog.destinations.client_key_of(context.namespace(), name).ok_or(ErrorCode::NotRegistered)?,
    };
    logs.catalog.check_bridge_owner(context.acting, owner)?;
    let client = logs.catalog.destinations.get_mut(owner);
    let registration = client.id;
    if let Some(producer) = client.producers.get(&request_id) {
        return Ok(Outcome::ProducerOpened { producer: logs.catalog.producers.get(*producer).id, registration });
    }
    let quota = logs.catalog.quotas.producers_per_client;
    // Internal producers are counted apart. Their limit has a floor, because every server needs some of its own.
    let (open, quota) = match is_internal_request_id(request_id) {
        _ if client.role == Role::Anonymous => {
            let of_connections = logs.catalog.connections.count_of(client.account);
            (client.producers.len().saturating_sub(of_connections), limits::ANONYMOUS_PRODUCERS_MAX)
        }
        true => (client.internal_producers(), quota.max(limits::PRODUCERS_PER_CLIENT_DEFAULT)),
        false => (client.own_producers(), quota),
    };
    if open as u64 >= u64::from(quota) {
        return Err(ErrorCode::TooManyProducers { quota });
    }
    logs.catalog.check_count(context.acting, Resource::Producers)?;
    Ok(Outcome::ProducerOpened { producer: logs.catalog.add_producer(context, request_id, owner), registration })
}
