//! Sends to exchanges, and the sends of connections that a length limit refuses.

use restante_proto::messaging::session::is_at_most_once;
use restante_proto::messaging::sharing;
use restante_proto::routing::RouteKind;
use restante_proto::routing::headers::{self, Envelope};
use restante_proto::{Offset, SendOutcome, SendRejection};

use super::budget;
use super::fanout::{self, NotSent, Outgoing};
use crate::catalog::destination::counted_bytes;
use crate::catalog::router::{self, Found, Handling, Load, Route, Target};
use crate::entry::budget::Task;
use crate::entry::context::EffectSink;
use crate::index::annotations::labels_of;
use crate::logs::Logs;

/// Sends one message, or as many as [`run_length`] allows.
pub(super) fn publish(
    logs: &mut Logs<'_>,
    send: &Outgoing<'_>,
    exchange: &str,
    emit: EffectSink<'_>,
) -> Result<SendOutcome, NotSent> {
    if let Some(delay_ms) = delay_in(logs, send, exchange, send.contents) {
        // As for a delayed publish to a topic, the recipients are resolved when it is due.
        let options = sharing::SendOptions { delay_ms: delay_ms.into(), ..send.options };
        let mut routed = [(Outgoing { options, ..send.clone() }, router::Route::default())];
        budget::admit(logs, send, &mut routed, 0)?;
        let [(delayed, route)] = &routed;
        return Ok(fanout::store(logs, delayed, route, emit)?);
    }
    let found = router::for_exchange(logs.catalog, exchange, send.context.acting, send.routed())?;
    logs.work.sending += found.units;
    if found.is_incomplete {
        return Err(fanout::too_many(found.targets.len() as u32));
    }
    let namespace = send.context.namespace();
    let count = send.sizes.len() as u64;
    if found.is_unroutable() && send.options.mandatory {
        logs.catalog.count_routed(namespace, exchange, count, true);
        return Err(SendRejection::NoSubscribers.into());
    }
    let crossed_to = Envelope::of(send.routed().head).routing_key.filter(|_| found.has_crossed);
    let counts_skips = logs.catalog.rules().isolates_targets();
    let (inboxes, full) = copy_to(logs, &Outgoing { crossed_to, ..send.clone() }, &found, counts_skips, emit)?;
    let keys = found.targets.iter().map(|target| &target.key);
    logs.work.sending += (count - 1) * logs.copy_units(keys.filter(|key| reads_each_message(logs, **key)));
    logs.catalog.count_routed(namespace, exchange, count, found.is_unroutable());
    Ok(SendOutcome::Reached { inboxes, full })
}

/// The milliseconds for which `exchange` holds a message of `send` with this `content`, if it delays it.
fn delay_in(logs: &Logs<'_>, send: &Outgoing<'_>, exchange: &str, content: &[u8]) -> Option<u32> {
    let declaration = &logs.catalog.exchanges.find(send.context.namespace(), exchange)?.stored?.declaration;
    (declaration.is_delayed && !declaration.internal).then(|| headers::delay_ms(content)).flatten()
}

/// Sends a connection's message to the queue at `key`, which may refuse it by its length limit or as too large, or take it
/// beyond its quota.
pub(super) fn send_to_limited_queue(
    logs: &mut Logs<'_>,
    send: &Outgoing<'_>,
    key: u32,
    emit: EffectSink<'_>,
) -> Result<SendOutcome, NotSent> {
    let found =
        Found { targets: vec![Target::queue(key, RouteKind::Binding, Some(Handling::Wait))], ..Found::default() };
    match copy_to(logs, send, &found, false, emit)? {
        (_, 0) => Ok(SendOutcome::Accepted(Offset(logs.catalog.destinations.get(key).inbox.end()))),
        _ => Err(SendRejection::LengthLimit.into()),
    }
}

/// Gives the targets their copies, unless the message must wait. Returns how many have taken it, and how many have refused it.
fn copy_to(
    logs: &mut Logs<'_>,
    send: &Outgoing<'_>,
    found: &Found,
    counts_skips: bool,
    emit: EffectSink<'_>,
) -> Result<(u32, u32), NotSent> {
    let load = send.smallest_load();
    let overdraft = logs.catalog.overdraft(send.producer);
    let waivers = overdraft.map(|it| logs.catalog.waivers(it, found, |_| load)).unwrap_or_default();
    let load_at = |key| Load { replaces: waivers.iter().any(|(waived, _)| *waived == key), ..load };
    let mut route = found.plan(logs.catalog, load_at).ok_or_else(|| quota_rejection(logs, send, found))?;
    route.is_routed = matches!(send.to, sharing::Target::Exchange(_));
    let mut routed = [(send.clone(), route)];
    budget::admit(logs, send, &mut routed, 0)?;
    let [(_, route)] = &mut routed;
    let outcome = ((route.recipients.len() - route.dead_lettering.len()) as u32, route.refused());
    if !counts_skips {
        route.skipped.clear();
    }
    let copies = (route.recipients.len() + route.logs.len()) as u64;
    logs.catalog.use_overdraft(send.producer, &waivers, copies * counted_bytes(1, load.bytes));
    fanout::store(logs, send, route, emit)?;
    Ok(outcome)
}

/// The rejection if a target is at its quota. A connection waits after `QueueFull`, so it gets that only if waiting can help.
fn quota_rejection(logs: &Logs<'_>, send: &Outgoing<'_>, found: &Found) -> SendRejection {
    let is_final =
        logs.catalog.connection(send.producer).is_some() && found.never_fits(logs.catalog, send.smallest_load());
    if is_final { SendRejection::LargerThanQueue } else { SendRejection::QueueFull }
}

/// How many of the first messages of `run` can be stored together: they have one route, and are far from every limit.
pub(super) fn run_length(logs: &mut Logs<'_>, run: &Outgoing<'_>, exchange: &str) -> usize {
    let first = run.routed().head;
    let head = headers::head(first);
    let envelope = Envelope::of(first);
    let has_same_keys = |content: &[u8]| Envelope::of(content).keys().eq(envelope.keys());
    let units_left = logs.budget.units_left((Task::Fanout, run.context.namespace()));
    let is_delayed = |content: &[u8]| delay_in(logs, run, exchange, content).is_some();
    let has_delays = logs.catalog.exchanges.find(run.context.namespace(), exchange).is_some_and(|it| it.is_delayed());
    let undelayed = if has_delays { run.each_content().take_while(|it| !is_delayed(it)).count() } else { usize::MAX };
    if units_left == 0 || undelayed < 2 || !run.each_content().nth(1).is_some_and(has_same_keys) {
        return 1;
    }
    let found = router::for_exchange(logs.catalog, exchange, run.context.acting, run.routed());
    if logs.catalog.rules().indexes_header_bindings() {
        // It is charged together with the search that stores the run, so that the run is still admitted.
        logs.work.planning = found.as_ref().map_or(0, |found| found.units);
    }
    let Some(found) = found.ok().filter(|it| !(it.is_incomplete || (it.is_unroutable() && run.options.mandatory)))
    else {
        return 1;
    };
    let load = run.smallest_load();
    // A payload may be small although its content is not, so a length limit in bytes must judge each message.
    let may_skip = |key: &u32| logs.catalog.rules().isolates_targets() && !reads_each_message(logs, *key);
    let route = found.plan(logs.catalog, |_| load).filter(|route| route.skipped.iter().all(may_skip));
    let Some(route) = route.filter(|route| budget::fits_at_once(logs, run, route)) else { return 1 };
    let Route { recipients, logs: retaining, .. } = &route;
    let has_same_qos = |it: &[u8]| !found.has_crossed || is_at_most_once(it) == is_at_most_once(first);
    let has_same_route =
        |it: &&[u8]| headers::head(it) == head || (!found.reads_headers && has_same_keys(it) && has_same_qos(it));
    let count = run.each_content().take(undelayed).take_while(has_same_route).count();
    let units_per_message =
        logs.copy_units(recipients.iter().chain(retaining)).saturating_sub(logs.budget.free_units(1));
    let affordable = units_left.checked_div(units_per_message).map_or(count, |fit| count.min(fit as usize + 1));
    let is_cheap = || {
        !recipients.iter().any(|key| reads_each_message(logs, *key))
            && labels_of(&run.sizes[..count], run.contents).is_empty()
    };
    if affordable == count || is_cheap() { count } else { affordable }
}

/// Whether the work of appending a run to the queue at `key` grows with its length, even if it has no labels.
pub(super) fn reads_each_message(logs: &Logs<'_>, key: u32) -> bool {
    let declared = logs.catalog.destinations.get(key).declared();
    declared.is_some_and(|it| it.rules.reads_priorities() || it.rules.max_length_bytes.is_some())
}
