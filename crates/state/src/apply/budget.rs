//! Holds sends to the storage limits. A send that frees at least as much as it stores is always admitted.

use std::io;

use restante_proto::limits::usage::{Resource, ShareExceeded};
use restante_proto::limits::{
    IDEMPOTENCY_KEY_COST_BYTES, JOB_RECORD_COST_BYTES, MESSAGE_OVERHEAD_BYTES, RESERVED_CLEAR_BYTES,
};
use restante_proto::messaging::sharing::{LastValue, Target};
use restante_proto::{NamespaceId, SendRejection};

use super::fanout::{self, NotSent, Outgoing};
use crate::catalog::accounting::shares::Budget;
use crate::catalog::destination::counted_bytes;
use crate::catalog::router::Route;
use crate::entry::actor::Principal;
use crate::logs::Logs;

/// Maximum number of copies that are held for messages which are stored together.
const HELD_AT_ONCE_MAX: u64 = 512;

/// Checks that the routed `messages` of `command` fit the storage limits, given that it removes `freed` bytes. A
/// subscriber whose owner has used its share counts as full.
pub(super) fn admit(
    logs: &mut Logs<'_>,
    command: &Outgoing<'_>,
    messages: &mut [(Outgoing<'_>, Route)],
    mut freed: u64,
) -> Result<(), NotSent> {
    for (message, _) in messages.iter() {
        freed = freed.saturating_add(check_last_value(logs, message).map_err(SendRejection::from)?);
    }
    let Some(budget) = logs.catalog.budget(command.context.namespace(), None) else { return Ok(()) };
    let caller = command.context.principal();
    let holders =
        command.options.idempotency_key.into_iter().flat_map(|_| fanout::idempotency_key_holders(logs, command));
    let keys = holders.map(|holder| (logs.catalog.destinations.get(holder).account, IDEMPOTENCY_KEY_COST_BYTES));
    let others = Vec::from_iter(messages.iter().flat_map(|(message, _)| other_charges(logs, message)).chain(keys));
    let copies =
        messages.iter().map(|(it, route)| cost(it) * route.recipients.iter().chain(&route.logs).count() as u64);
    let total = copies.chain(others.iter().map(|(_, bytes)| *bytes)).sum();
    if total <= freed || budget.is_ample_for(total) {
        return Ok(());
    }
    let is_of_amqp = matches!(command.to, Target::Queue(_) | Target::Exchange(_));
    let overdraft = logs.catalog.overdraft(command.producer).filter(|_| is_of_amqp);
    let mut budget = budget.with_overdraft(overdraft.map(|it| it.storage_credit(total)));
    if let [(message, route)] = messages {
        if freed > 0
            && message.options.last_value == Some(LastValue::Clear)
            && message.contents.len() <= RESERVED_CLEAR_BYTES
        {
            // The value is cleared in any case. Subscribers learn of it as far as the reserve allows.
            for key in route.recipients.split_off(route.recipients.len().min(freed.div_ceil(cost(message)) as usize)) {
                let fits =
                    budget.claim_with_reserve(logs.catalog, logs.catalog.destinations.get(key).account, cost(message));
                if fits { route.recipients.push(key) } else { route.skip(key) }
            }
            return Ok(());
        }
        for key in route.entered().chain(&route.logs) {
            freed += evicted_bytes(logs, *key, message.bytes())?;
        }
    }
    if total <= freed {
        return Ok(());
    }
    budget.check_quota()?;
    Ok(claim_all(logs, &mut budget, caller, others, messages).map_err(SendRejection::from)?)
}

fn claim_all(
    logs: &Logs<'_>,
    budget: &mut Budget,
    caller: Principal,
    others: Vec<(Principal, u64)>,
    messages: &mut [(Outgoing<'_>, Route)],
) -> Result<(), ShareExceeded> {
    others.into_iter().try_for_each(|(owner, bytes)| budget.claim(logs.catalog, caller, owner, bytes))?;
    for (message, route) in messages {
        let may_skip = is_publish(message) || matches!(message.to, Target::Exchange(_));
        route.claim(logs.catalog, budget, caller, cost(message), may_skip)?;
    }
    Ok(())
}

/// What a message of `bytes` bytes frees at least, by displacing the oldest one of the destination at `key`.
fn evicted_bytes(logs: &mut Logs<'_>, key: u32, bytes: u64) -> io::Result<u64> {
    let is_displacing = logs.catalog.lacks_capacity(key, bytes, 0) && logs.catalog.can_free_capacity(key, bytes, 0);
    // A tiered message frees next to nothing.
    if !is_displacing || logs.catalog.destinations.get(key).tier().messages > 0 {
        return Ok(0);
    }
    logs.oldest_unleased(key)?.map_or(Ok(0), |oldest| Ok(counted_bytes(1, logs.index.bytes_of(&oldest.head())?)))
}

/// Counts `bytes` that direct sends add in `namespace`, unless that would near a limit. It measures the accounts only if the
/// remembered headroom is too small, because doing that for every send takes a noticeable share of the CPU.
#[inline]
pub(super) fn take_headroom(logs: &mut Logs<'_>, namespace: NamespaceId, bytes: u64) -> bool {
    logs.work.headroom.take_if(|(of, left)| *of != namespace || *left < bytes);
    let measure = || (namespace, logs.catalog.budget(namespace, None).map_or(u64::MAX, |budget| budget.headroom()));
    let (_, left) = logs.work.headroom.get_or_insert_with(measure);
    left.checked_sub(bytes).map(|rest| *left = rest).is_some()
}

/// Whether all recipients of a run are far from every limit, so that its messages can be stored together. If so, it takes the
/// storage for them.
pub(super) fn fits_at_once(logs: &mut Logs<'_>, run: &Outgoing<'_>, route: &Route) -> bool {
    let count = run.sizes.len() as u64;
    let bytes = run.bytes();
    let cost = counted_bytes(count, bytes);
    // An offline recipient uses the common quota even if its own subscription is not limited by it.
    let is_offline =
        |key: &&u32| !route.offline.is_empty() && (logs.catalog.is_offline(**key) || route.held.contains(key));
    let offline = route.recipients.iter().filter(is_offline).count();
    let others = cost.saturating_mul(offline.saturating_sub(1) as u64);
    let total = cost.saturating_mul((route.recipients.len() + route.logs.len()) as u64);
    // Each held copy is a row of its own.
    let is_held = |key: &&u32| route.held.contains(key) || logs.catalog.destinations.get(**key).is_releasing();
    let has_held = !route.held.is_empty() || !logs.catalog.holders.is_empty();
    let held = if has_held { route.recipients.iter().filter(is_held).count() as u64 } else { 0 };
    held * count <= HELD_AT_ONCE_MAX
        && route.entered().all(|key| logs.catalog.has_capacity(*key, bytes, count - 1))
        && !route.logs.iter().any(|key| logs.catalog.is_topic_full(*key, bytes, count - 1))
        && route.offline.iter().all(|key| logs.catalog.fits_offline(*key, cost, others))
        && take_headroom(logs, run.context.namespace(), total)
}

/// Like [`admit`], for a direct send without an idempotency key to the inbox or queue at `key`.
pub(super) fn admit_direct(logs: &mut Logs<'_>, caller: Principal, key: u32, cost: u64) -> Result<(), NotSent> {
    let namespace = logs.catalog.destinations.get(key).namespace;
    if take_headroom(logs, namespace, cost) {
        return Ok(());
    }
    logs.work.headroom = None;
    let Some(mut budget) = logs.catalog.budget(namespace, None) else { return Ok(()) };
    if cost <= evicted_bytes(logs, key, cost - MESSAGE_OVERHEAD_BYTES)? {
        return Ok(());
    }
    budget.check_quota()?;
    Ok(budget.claim_in(logs.catalog, caller, key, cost).map_err(SendRejection::from)?)
}

/// Whether the queue at `key` may replace its message at `offset` with a result of `bytes` bytes.
pub(super) fn admits_result(logs: &mut Logs<'_>, key: u32, offset: u64, bytes: u64) -> io::Result<bool> {
    let cost = bytes + JOB_RECORD_COST_BYTES;
    if cost <= MESSAGE_OVERHEAD_BYTES {
        return Ok(true);
    }
    let growth = cost.saturating_sub(counted_bytes(1, logs.index.bytes_of(&logs.message_at(key, offset)?)?));
    Ok(growth == 0 || logs.catalog.admits_more(key, growth))
}

fn cost(send: &Outgoing<'_>) -> u64 {
    counted_bytes(send.sizes.len() as u64, send.bytes())
}

fn is_publish(send: &Outgoing<'_>) -> bool {
    matches!(send.to, Target::Topic(_) | Target::Broadcast)
}

/// What a message stores besides the copies in its destinations, by account.
fn other_charges(logs: &Logs<'_>, send: &Outgoing<'_>) -> impl Iterator<Item = (Principal, u64)> + use<> {
    let owner = |key: u32| logs.catalog.destinations.get(key).account;
    let is_delayed =
        (is_publish(send) || matches!(send.to, Target::Exchange(_))) && fanout::due(logs, send.options).is_some();
    let charges = [
        (is_delayed || send.options.last_value == Some(LastValue::Set)).then(|| (send.context.principal(), cost(send))),
        send.options.receipt.then(|| (owner(send.sender), MESSAGE_OVERHEAD_BYTES)),
    ];
    charges.into_iter().flatten()
}

/// Checks that a new last value fits its limit, and returns the bytes that a change to an existing one frees.
fn check_last_value(logs: &mut Logs<'_>, send: &Outgoing<'_>) -> Result<u64, ShareExceeded> {
    let (Target::Topic(topic), Some(change)) = (&send.to, send.options.last_value) else { return Ok(0) };
    Ok(match (logs.catalog.last_values.get(send.context.namespace(), topic), change) {
        (None, LastValue::Set) => logs.catalog.check_count(send.context.acting, Resource::LastValues).map(|()| 0)?,
        (None, LastValue::Clear) => 0,
        (Some(_), _) if fanout::due(logs, send.options).is_some() => 0,
        (Some(value), _) => counted_bytes(1, value.bytes.into()),
    })
}
