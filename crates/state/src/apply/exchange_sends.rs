//! Sends to exchanges, and the sends of connections that a length limit refuses.

use restante_proto::routing::headers::{self, Envelope};
use restante_proto::{SendOutcome, SendRejection};

use super::budget;
use super::fanout::{self, NotSent, Outgoing};
use crate::catalog::amqp::lengths::Admission;
use crate::catalog::amqp::matching::Matched;
use crate::catalog::destination::counted_bytes;
use crate::entry::budget::Task;
use crate::entry::context::EffectSink;
use crate::index::annotations::labels_of;
use crate::logs::Logs;
use crate::logs::append::Route;

/// Sends one message, or as many as [`run_length`] allows.
pub(super) fn publish(
    logs: &mut Logs<'_>,
    send: &Outgoing<'_>,
    exchange: &str,
    emit: EffectSink<'_>,
) -> Result<SendOutcome, NotSent> {
    let Matched { queues, units, is_complete, .. } = find_queues(logs, send, exchange)?;
    logs.work.sending += units;
    if !is_complete {
        return Err(fanout::too_many(queues.len() as u32));
    }
    let namespace = send.context.namespace();
    let count = send.sizes.len() as u64;
    if queues.is_empty() && send.options.mandatory {
        logs.catalog.count_routed(namespace, exchange, count, true);
        return Err(SendRejection::NoSubscribers.into());
    }
    let full = copy_to(logs, send, &queues, emit)?;
    logs.work.sending += (count - 1) * logs.copy_units(queues.iter().filter(|key| reads_each_message(logs, **key)));
    logs.catalog.count_routed(namespace, exchange, count, queues.is_empty());
    Ok(SendOutcome::Reached { inboxes: queues.len() as u32 - full, full })
}

/// Gives each of `queues` a copy, unless a quota rejects one of them. Returns how many have refused it for their length limits.
pub(super) fn copy_to(
    logs: &mut Logs<'_>,
    send: &Outgoing<'_>,
    queues: &[u32],
    emit: EffectSink<'_>,
) -> Result<u32, NotSent> {
    let mut route = Route::default();
    let mut dead_lettering = Vec::new();
    for &key in queues {
        match logs.catalog.admission(key, first_content(send)) {
            Admission::Full => return Err(quota_rejection(logs, send, queues).into()),
            Admission::Refuse => continue,
            Admission::DeadLetter => dead_lettering.push(key),
            Admission::Accept => {}
        }
        route.recipients.push(key);
    }
    let refused = queues.len() - route.recipients.len() + dead_lettering.len();
    let mut routed = [(send.clone(), route)];
    budget::admit(logs, send, &mut routed, 0)?;
    fanout::store(logs, send, &routed[0].1, emit)?;
    dead_lettering.into_iter().try_for_each(|key| logs.refuse_last(key))?;
    Ok(refused as u32)
}

/// The rejection if one of `queues` is at its quota. A connection waits after `QueueFull`, so it gets that only if waiting can help.
fn quota_rejection(logs: &Logs<'_>, send: &Outgoing<'_>, queues: &[u32]) -> SendRejection {
    let is_final = logs.catalog.connection(send.producer).is_some()
        && queues.iter().any(|key| logs.catalog.is_too_small(*key, first_content(send).len() as u64));
    if is_final { SendRejection::LargerThanQueue } else { SendRejection::QueueFull }
}

/// How many of the first messages of `run` can be stored together: they have one route, and are far from every limit.
pub(super) fn run_length(logs: &mut Logs<'_>, run: &Outgoing<'_>, exchange: &str) -> usize {
    let namespace = run.context.namespace();
    let first = first_content(run);
    let head = headers::head(first);
    let envelope = Envelope::of(first);
    let has_same_keys = |content: &[u8]| Envelope::of(content).keys().eq(envelope.keys());
    let units_left = logs.budget.units_left((Task::Fanout, namespace));
    if units_left == 0 || !contents(run).nth(1).is_some_and(has_same_keys) {
        return 1;
    }
    // The run is routed again to store it, so this search does not count against the budget.
    let Ok(Matched { queues, reads_headers, is_complete: true, .. }) = find_queues(logs, run, exchange) else {
        return 1;
    };
    let most = run.sizes.len() as u64;
    let bytes = run.bytes();
    if (queues.is_empty() && run.options.mandatory)
        || !queues.iter().all(|key| logs.catalog.has_capacity(*key, bytes, most - 1))
        || !budget::take_headroom(logs, namespace, counted_bytes(most, bytes) * queues.len() as u64)
    {
        return 1;
    }
    let has_same_route = |it: &&[u8]| headers::head(it) == head || (!reads_headers && has_same_keys(it));
    let count = contents(run).take_while(has_same_route).count();
    let units_per_message = logs.copy_units(queues.iter()).saturating_sub(logs.budget.free_units(1));
    let affordable = units_left.checked_div(units_per_message).map_or(count, |fit| count.min(fit as usize + 1));
    let is_cheap = || {
        !queues.iter().any(|key| reads_each_message(logs, *key))
            && labels_of(&run.sizes[..count], run.contents).is_empty()
    };
    if affordable == count || is_cheap() { count } else { affordable }
}

/// Whether the work of appending a run to the queue at `key` grows with its length, even if it has no labels.
fn reads_each_message(logs: &Logs<'_>, key: u32) -> bool {
    let declared = logs.catalog.destinations.get(key).declared();
    declared.is_some_and(|it| it.rules.max_priority.is_some() || it.rules.max_length_bytes.is_some())
}

fn find_queues(logs: &Logs<'_>, send: &Outgoing<'_>, exchange: &str) -> Result<Matched, SendRejection> {
    let namespace = send.context.namespace();
    let content = first_content(send);
    if logs
        .catalog
        .exchanges
        .find(namespace, exchange)
        .and_then(|it| it.stored)
        .is_some_and(|it| it.declaration.internal)
    {
        return Err(SendRejection::InternalExchange);
    }
    let keys = Vec::from_iter(Envelope::of(content).keys());
    logs.catalog.match_exchange(namespace, exchange, &keys, content).ok_or(SendRejection::NoSuchExchange)
}

fn contents<'a>(send: &Outgoing<'a>) -> impl Iterator<Item = &'a [u8]> + use<'a> {
    let mut rest = send.contents;
    send.sizes.iter().map_while(move |size| rest.split_off(..*size as usize))
}

fn first_content<'a>(send: &Outgoing<'a>) -> &'a [u8] {
    contents(send).next().unwrap_or_default()
}
