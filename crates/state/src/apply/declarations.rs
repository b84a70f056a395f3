//! Declares queues for AMQP clients, and deletes those that are abandoned or have expired.

use super::policies;
use crate::catalog::amqp::declared::settings_of;
use restante_proto::routing::{ArgumentLayers, QueueType};
use std::io;

use restante_proto::limits::usage::Resource;
use restante_proto::limits::{DESTINATION_COST_BYTES, EXCLUSIVE_QUEUES_MAX};
use restante_proto::queue::{QueueSettings, RetryPolicy};
use restante_proto::routing::{
    Arguments, ConnectionId, GENERATED_QUEUE_PREFIX, QueueDeclaration, QueueRules, REPLY_QUEUE_PREFIX, RESERVED_PREFIX,
    RoutingError, RoutingOutcome, arguments,
};
use restante_proto::{ErrorCode, Id, Name, Time};

use super::{deletion, queues};
use crate::catalog::Catalog;
use crate::catalog::amqp::declared::Declared;
use crate::catalog::security::co_owners::CoOwners;
use crate::entry::actor::Principal;
use crate::entry::budget::Task;
use crate::entry::context::{CommandContext, EffectSink, RequestError};
use crate::index::store::inconsistent;
use crate::logs::Logs;

/// How long a queue's deletion waits for its dead letters before it is tried again, in milliseconds.
const DEAD_LETTER_WAIT_MS: u64 = 1000;

pub(super) const NO_QUEUE: RoutingOutcome = RoutingOutcome::Queue { existed: false, messages: 0, consumers: 0 };

pub(super) fn counts(catalog: &Catalog, key: u32) -> RoutingOutcome {
    let messages = catalog.destinations.get(key).ready();
    let consumers = catalog.subscribed_to(key).count() as u32;
    RoutingOutcome::Queue { existed: true, messages, consumers }
}

fn invalid(argument: &str, reason: &str) -> ErrorCode {
    RoutingError::InvalidArgument { argument: argument.to_owned(), reason: reason.to_owned() }.into()
}

pub(super) fn declare(
    logs: &mut Logs<'_>,
    context: CommandContext<'_>,
    connection: Option<ConnectionId>,
    name: Name,
    declaration: QueueDeclaration,
    emit: EffectSink<'_>,
) -> Result<RoutingOutcome, RequestError> {
    let namespace = context.namespace();
    let default_type = logs.catalog.policies(namespace).map(|it| it.default_queue_type).unwrap_or_default();
    let existing =
        logs.catalog.usable_queue(namespace, &name).and_then(|key| logs.catalog.destinations.get(key).declared());
    let declaration = declaration.with_default_type(default_type, existing.map(|it| &it.declaration));
    QueueRules::of(&declaration, &Arguments::new()).map_err(ErrorCode::from)?;
    if declaration.exclusive && connection.is_none() {
        return Err(invalid("exclusive", "only an AMQP connection can declare an exclusive queue").into());
    }
    let exclusive_to = connection.filter(|_| declaration.exclusive).map(|id| logs.catalog.id_base.strip(id));
    if let Some(key) = logs.catalog.destinations.queue_key(context.namespace(), &name)
        && logs.catalog.is_abandoned(key)
    {
        if logs.catalog.has_waiting_letters(key) {
            reuse(logs.catalog, context, key, &declaration, exclusive_to)?;
        } else {
            remove(logs, key, emit)?;
        }
    }
    if let Some(key) = logs.catalog.usable_queue(context.namespace(), &name) {
        logs.catalog.check_exclusive_access(key, connection)?;
        check_repeated(logs.catalog.destinations.get(key).declared(), &declaration)?;
        if let Some(declarers) = logs.catalog.queue_declarers_with(context.acting, key) {
            logs.catalog.change_declared(key, |it| it.declarers = declarers);
            logs.catalog.waiting_letters.wake_all();
        }
        logs.catalog.mark_used(key);
        return Ok(counts(logs.catalog, key));
    }
    let policy = policies::for_declaration(logs, namespace, &name, declaration.queue_type())?;
    let layers = ArgumentLayers {
        declaration: &declaration,
        overrides: &Arguments::new(),
        policy: policy.as_ref(),
        has_quorum_defaults: declaration.queue_type() == QueueType::Quorum
            && logs.catalog.rules().gives_quorum_defaults(),
    };
    let rules = layers.rules().map_err(ErrorCode::from)?;
    let declared = Declared {
        owner: context.principal(),
        exclusive_to,
        argument_bytes: arguments::bytes(&declaration.arguments) as u64,
        declaration,
        rules,
        ..Declared::default()
    };
    check_name(&name, &declared.declaration)?;
    check_exclusive_count(logs.catalog, exclusive_to)?;
    logs.catalog.check_new(context.acting, Resource::Queues, DESTINATION_COST_BYTES + declared.argument_bytes)?;
    let retry = RetryPolicy { backoff_ms: 0, ..RetryPolicy::UNLIMITED };
    let mut settings = QueueSettings { retry, ..logs.catalog.initial_settings() };
    for setting in settings_of(&declared.rules) {
        settings.set(setting)?;
    }
    let key = logs.catalog.add_queue(context.id, context.account(), name, settings);
    logs.catalog.lifetimes.insert(logs.catalog.destinations.get(key).log_id(), &declared);
    let queue = logs.catalog.queue_mut(key)?;
    queue.amqp = Some(Box::new(declared));
    queue.policy = policy.map(Box::new);
    logs.catalog.mark_used(key);
    Ok(NO_QUEUE)
}

/// Puts an abandoned queue back into use, because replacing it would discard its dead letters. Only its creator may have the
/// messages and bindings of an exclusive one.
fn reuse(
    catalog: &mut Catalog,
    context: CommandContext<'_>,
    key: u32,
    declaration: &QueueDeclaration,
    exclusive_to: Option<Id>,
) -> Result<(), ErrorCode> {
    let queue = catalog.destinations.get(key);
    if declaration.exclusive && queue.account != context.principal() {
        return Err(RoutingError::Locked { server: None }.into());
    }
    check_repeated(queue.declared(), declaration)?;
    check_exclusive_count(catalog, exclusive_to)?;
    catalog.change_declared(key, |it| {
        it.is_abandoned = false;
        it.exclusive_to = exclusive_to;
    });
    Ok(())
}

fn check_exclusive_count(catalog: &Catalog, connection: Option<Id>) -> Result<(), ErrorCode> {
    if connection.is_some_and(|id| catalog.lifetimes.exclusive_to(id).len() >= EXCLUSIVE_QUEUES_MAX) {
        let objects = "exclusive queues of one connection".to_owned();
        let limit = EXCLUSIVE_QUEUES_MAX as u64;
        return Err(RoutingError::TooMany { objects, limit }.into());
    }
    Ok(())
}

fn check_name(name: &str, declaration: &QueueDeclaration) -> Result<(), ErrorCode> {
    let is_generated =
        name.starts_with(GENERATED_QUEUE_PREFIX) || (name.starts_with(REPLY_QUEUE_PREFIX) && declaration.exclusive);
    if name.starts_with(RESERVED_PREFIX) && !is_generated { Err(RoutingError::ReservedName.into()) } else { Ok(()) }
}

/// Compares a declaration with that of an existing queue. One that has none is of any durability and type.
fn check_repeated(current: Option<&Declared>, received: &QueueDeclaration) -> Result<(), ErrorCode> {
    let arguments = received.arguments.clone().into_iter().filter(|(name, _)| name == "x-queue-type").collect();
    let plain = QueueDeclaration { durable: received.durable, arguments, ..QueueDeclaration::default() };
    let current = current.map_or(&plain, |it| &it.declaration);
    if current.exclusive != received.exclusive {
        return Err(RoutingError::Locked { server: None }.into());
    }
    Ok(current.check_equivalent(received)?)
}

/// Whether `overrides` send dead letters to a new place that they do not name. The gate checks only what they name.
fn has_unchecked_route(overrides: &Arguments, old: &QueueRules, new: &QueueRules) -> bool {
    let has_exchange = overrides.contains_key(arguments::DEAD_LETTER_EXCHANGE);
    let has_key = overrides.contains_key(arguments::DEAD_LETTER_ROUTING_KEY);
    let is_named = match new.dead_letter_exchange.as_deref() {
        None => true,
        Some("") => has_exchange && has_key && new.dead_letter_routing_key.is_some(),
        Some(_) => has_exchange,
    };
    let is_same = new.dead_letter_exchange == old.dead_letter_exchange
        && new.dead_letter_routing_key == old.dead_letter_routing_key;
    (has_exchange || has_key) && !is_named && !is_same
}

/// The first owner and the editors of a queue's dead-letter route, once it has these `overrides` and `rules`. Without
/// overrides it would have the rules `unchanged`.
fn route_owners(
    catalog: &mut Catalog,
    context: CommandContext<'_>,
    (creator, old): (Principal, &Declared),
    overrides: &Arguments,
    [unchanged, rules]: [&QueueRules; 2],
) -> (Principal, CoOwners) {
    if !catalog.rules().checks_route_authors() {
        let is_adopted =
            catalog.access.is_admin(&context.acting.actor) && overrides.contains_key(arguments::DEAD_LETTER_EXCHANGE);
        let owner = if is_adopted { catalog.namespace_account(context.namespace()) } else { creator };
        return (owner, CoOwners::default());
    }
    let route = |it: &QueueRules| (it.dead_letter_exchange.clone(), it.dead_letter_routing_key.clone());
    let is_declared = route(rules) == route(unchanged) && rules.has_policy_route == unchanged.has_policy_route;
    match route(rules) == route(&old.rules) && rules.has_policy_route == old.rules.has_policy_route {
        true => (old.owner, catalog.editors_with(&old.editors, context.acting)),
        false if is_declared => (creator, CoOwners::default()),
        false => (creator, CoOwners::only(context.acting)),
    }
}

pub(super) fn set_overrides(
    logs: &mut Logs<'_>,
    context: CommandContext<'_>,
    key: u32,
    overrides: Arguments,
    emit: EffectSink<'_>,
) -> Result<(), RequestError> {
    let queue = logs.catalog.destinations.get(key);
    let name = queue.name.clone();
    let creator = queue.account;
    let Some(old) = queue.declared().cloned() else {
        let reason = "the queue was not declared over AMQP, so it has no arguments; change its settings instead";
        return Err(ErrorCode::InvalidSetting(reason.into()).into());
    };
    let layers = old.layers(queue.policy());
    let unchanged = ArgumentLayers { overrides: &Arguments::new(), ..layers }.rules().map_err(ErrorCode::from)?;
    let rules = ArgumentLayers { overrides: &overrides, ..layers }.rules().map_err(ErrorCode::from)?;
    if rules.max_priority != old.rules.max_priority {
        return Err(invalid("x-max-priority", "it cannot change once the queue exists").into());
    }
    let is_admin = logs.catalog.access.is_admin(&context.acting.actor);
    if !is_admin && has_unchecked_route(&overrides, &old.rules, &rules) {
        let reason = "only an administrator can override a part of the route; \
                      give the exchange, and for the default exchange also x-dead-letter-routing-key";
        return Err(invalid(arguments::DEAD_LETTER_EXCHANGE, reason).into());
    }
    // A setting that was changed directly stays, unless its argument changes.
    let changes: Vec<_> = settings_of(&rules).into_iter().filter(|it| !settings_of(&old.rules).contains(it)).collect();
    logs.catalog.changed_settings(
        context.namespace(),
        &name,
        logs.catalog.queue(key)?.settings.clone(),
        changes.clone(),
    )?;
    let (owner, editors) = route_owners(logs.catalog, context, (creator, &old), &overrides, [&unchanged, &rules]);
    logs.catalog.waiting_letters.wake_all();
    logs.catalog.change_declared(key, |it| {
        it.argument_bytes = (arguments::bytes(&it.declaration.arguments) + arguments::bytes(&overrides)) as u64;
        it.overrides = overrides;
        it.rules = rules;
        it.owner = owner;
        it.editors = editors;
    });
    logs.catalog.mark_used(key);
    // A lower delivery limit dead-letters at once, so the new exchange must be in place.
    queues::update_queue(logs, context, &name, changes, emit).map(drop)
}

pub(super) fn remove(logs: &mut Logs<'_>, key: u32, emit: EffectSink<'_>) -> io::Result<()> {
    logs.end_consumers(key, emit);
    deletion::remove_destination(logs, key, emit)
}

/// Returns the messages of the connections that the entry has ended, and deletes the queues whose time has come. What
/// exceeds the budget stays due.
pub(super) fn end_unused(logs: &mut Logs<'_>, emit: EffectSink<'_>) -> io::Result<()> {
    if logs.work.has_ended_connection {
        logs.expire_leases(emit)?;
    }
    while let Some((_, log)) = logs.catalog.next_queue_check().filter(|(at, _)| *at <= logs.catalog.time)
        && logs.admit_deletion(Task::Delete.into())
    {
        let key = logs.catalog.owner_of(log).ok_or_else(|| inconsistent("an expiring queue is missing"))?;
        logs.budget.spend(Task::Delete, 1);
        match kept_until(logs, key)? {
            Some(at) if at > logs.catalog.time => logs.catalog.change_declared(key, |it| it.check_at = Some(at)),
            _ => remove(logs, key, emit)?,
        }
    }
    Ok(())
}

/// The time before which a queue whose check is due is not deleted.
fn kept_until(logs: &mut Logs<'_>, key: u32) -> io::Result<Option<Time>> {
    let after = |time: Time, millis: u64| Time(time.0.saturating_add(millis));
    let waits = logs.has_dead_letters_left(key)?;
    let Some(declared) = logs.catalog.destinations.get(key).declared() else { return Ok(None) };
    let expires_ms = declared.rules.expires_ms.filter(|_| !declared.is_abandoned);
    let restarted = expires_ms.map(|millis| after(logs.catalog.lifetimes.unused_from, millis));
    Ok(restarted.max(waits.then(|| after(logs.catalog.time, DEAD_LETTER_WAIT_MS))))
}
