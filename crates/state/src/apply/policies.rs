//! Sets and deletes policies, and applies them to queues.
//!
//! A declared queue gets its policy with its declaration, and any other at the end of the entry that creates it. After a change, a
//! **sweep** visits the queues of the namespace by name, a bounded number in each entry. Exchanges look their policy up when they
//! need it.

use std::io;

use restante_proto::NamespaceId;
use restante_proto::limits::{MATCHING_STEPS_PER_ENTRY_MAX, POLICY_QUEUES_PER_ENTRY_MAX};
use restante_proto::routing::{AppliedPolicy, Policy, PolicySubject, QueueType};
use restante_proto::{ErrorCode, Name};

use super::queues;
use crate::catalog::amqp::declared::settings_of;
use crate::catalog::amqp::policies::PolicySweep;
use crate::entry::context::EffectSink;
use crate::index::store::inconsistent;
use crate::logs::Logs;

/// Replaces the policy `name` with `new`, or deletes it. Returns whether it existed.
pub(super) fn replace(
    logs: &mut Logs<'_>,
    namespace: NamespaceId,
    name: &Name,
    new: Option<Policy>,
) -> Result<bool, ErrorCode> {
    Ok(logs.catalog.change_policies(namespace, |policies| policies.replace(name, new)).transpose()?.unwrap_or(false))
}

pub(super) fn set_default_queue_type(logs: &mut Logs<'_>, namespace: NamespaceId, queue_type: QueueType) {
    logs.catalog.change_policies(namespace, |policies| policies.default_queue_type = queue_type);
}

/// Counts the work of finding the policy for `name`. Returns `false` if the entry has no budget left for it.
fn spend_matching(logs: &mut Logs<'_>, namespace: NamespaceId, name: &str, subject: PolicySubject) -> bool {
    let steps = logs.catalog.policies(namespace).map_or(0, |it| it.steps(name, subject));
    let is_admitted = steps == 0 || logs.work.matching_steps < MATCHING_STEPS_PER_ENTRY_MAX;
    logs.work.matching_steps += if is_admitted { steps } else { 0 };
    is_admitted
}

/// The policy for a queue that is being declared.
///
/// # Errors
/// [`ErrorCode::Busy`] if the entry has no budget left.
pub(super) fn for_declaration(
    logs: &mut Logs<'_>,
    namespace: NamespaceId,
    name: &str,
    queue_type: QueueType,
) -> Result<Option<AppliedPolicy>, ErrorCode> {
    let subject = PolicySubject::Declared(queue_type);
    if !spend_matching(logs, namespace, name, subject) {
        return Err(ErrorCode::Busy);
    }
    Ok(logs.catalog.policies(namespace).and_then(|it| it.find(name, subject)).map(AppliedPolicy::from))
}

/// Gives the queue at `key` the policy that now applies to it. Returns `false` if the entry has no budget left for that.
fn update_queue(logs: &mut Logs<'_>, key: u32, emit: EffectSink<'_>) -> io::Result<bool> {
    let queue = logs.catalog.destinations.get(key);
    let namespace = queue.namespace;
    if !spend_matching(logs, namespace, &queue.name.clone(), queue.policy_subject()) {
        return Ok(false);
    }
    let queue = logs.catalog.destinations.get(key);
    let Some((policy, mut changes)) = logs.catalog.policies(namespace).map(|it| queue.policy_under(it)) else {
        return Ok(true);
    };
    if policy.as_ref() == queue.policy() {
        return Ok(true);
    }
    if let Some(old) = queue.declared() {
        let rules = old.layers(policy.as_ref()).rules().map_err(|_| inconsistent("a queue has invalid arguments"))?;
        changes = settings_of(&rules).into_iter().filter(|it| !settings_of(&old.rules).contains(it)).collect();
        let restarts_expiry = rules.expires_ms != old.rules.expires_ms;
        logs.catalog.change_declared(key, |it| it.rules = rules);
        logs.catalog.waiting_letters.wake_all();
        if restarts_expiry {
            logs.catalog.mark_used(key);
        }
    }
    let queue = logs.catalog.queue_mut(key)?;
    queue.policy = policy.map(Box::new);
    let mut settings = queue.settings.clone();
    for change in changes {
        settings.set(change).map_err(|_| inconsistent("a policy has an invalid setting"))?;
    }
    let spared = logs.catalog.destinations.get(key).spared_from(settings.ttl_ms, logs.catalog.time);
    queues::replace_settings(logs, key, settings, emit)?;
    logs.catalog.queue_mut(key)?.spared = spared.filter(|_| logs.catalog.rules().spares_backlog());
    Ok(true)
}

/// Applies the policies to the undeclared queues that the entry has created, and continues the sweeps.
pub(super) fn apply_pending(logs: &mut Logs<'_>, emit: EffectSink<'_>) -> io::Result<()> {
    for log in std::mem::take(&mut logs.catalog.created_queues) {
        if let Some(key) =
            logs.catalog.owner_of(log).filter(|key| logs.catalog.destinations.get(*key).declared().is_none())
            && !update_queue(logs, key, emit)?
        {
            let namespace = logs.catalog.destinations.get(key).namespace;
            logs.catalog.change_policies(namespace, |it| it.sweep = Some(PolicySweep::default()));
        }
    }
    let access = &mut logs.catalog.access;
    access.applying_policies.retain(|namespace| access.namespaces.contains_key(namespace));
    let namespaces = Vec::from_iter(access.applying_policies.iter().copied().take(POLICY_QUEUES_PER_ENTRY_MAX));
    for namespace in &namespaces {
        continue_sweep(logs, *namespace, POLICY_QUEUES_PER_ENTRY_MAX / namespaces.len(), emit)?;
    }
    Ok(())
}

/// Leaves the queues that were created after [`apply_pending`], which are dead-letter queues, to a sweep.
pub(super) fn defer_created(logs: &mut Logs<'_>) {
    for log in std::mem::take(&mut logs.catalog.created_queues) {
        let Some(namespace) = logs.catalog.owner_of(log).map(|key| logs.catalog.destinations.get(key).namespace) else {
            continue;
        };
        if logs.catalog.policies(namespace).is_some_and(|it| it.all().iter().any(|it| it.covers_undeclared)) {
            logs.catalog.change_policies(namespace, |it| it.sweep = Some(PolicySweep::default()));
        }
    }
}

/// Updates up to `count` further queues of a namespace.
fn continue_sweep(logs: &mut Logs<'_>, namespace: NamespaceId, count: usize, emit: EffectSink<'_>) -> io::Result<()> {
    let mut after = logs.catalog.policies(namespace).and_then(|it| it.sweep.clone()?.after);
    for done in 0.. {
        let destinations = &logs.catalog.destinations;
        let next = destinations.queues_after(namespace, after.as_ref()).next().map(|it| it.name.clone());
        let Some(key) = next.as_ref().and_then(|name| destinations.queue_key(namespace, name)) else {
            logs.catalog.change_policies(namespace, |it| it.sweep = None);
            return Ok(());
        };
        if done == count || !update_queue(logs, key, emit)? {
            break;
        }
        after = next;
    }
    logs.catalog.change_policies(namespace, |it| it.sweep = Some(PolicySweep { after }));
    Ok(())
}
