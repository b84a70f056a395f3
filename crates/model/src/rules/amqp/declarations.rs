//! Declared queues, and how long they last.
//!
//! An exclusive queue is **abandoned** with its connection, and an auto-delete queue with its last consumer. Clients no longer find
//! it. It is deleted at the end of an entry, as is a queue that was unused for its `x-expires`.

use super::policies::applicable;
use restante_proto::queue::{QueueSetting, RetrySetting};
use restante_proto::routing::{
    self, Arguments, ConnectionId, QueueDeclaration, QueueRules, RoutingChange, RoutingError, RoutingOutcome, arguments,
};
use restante_proto::routing::{AppliedPolicy, ArgumentLayers, PolicySubject, QueueType};
use restante_proto::{ErrorCode, Id, Name, NamespaceId, Time, limits};

use crate::rules::timers::due_in_order;
use crate::state::{ensure, invalid, later};
use crate::{Applied, Declared, Destination, Model, Role};

/// How long a deletion waits for the queue's dead letters before it looks again, in milliseconds.
const WAIT_MS: u64 = 1000;

/// A check that is later than this many milliseconds shows an outage.
const OVERDUE_MS: u64 = 3000;

fn bad_argument(argument: &str) -> ErrorCode {
    RoutingError::InvalidArgument { argument: argument.to_owned(), reason: "it is not allowed here".to_owned() }.into()
}

fn ttl_and_attempts(rules: &QueueRules) -> (Option<u64>, Option<u32>) {
    (rules.message_ttl_ms.map(|it| it.max(1)), rules.delivery_limit.map(|it| it.saturating_add(1)))
}

/// The settings that follow the arguments which differ between `old` and `new`.
pub(super) fn changed_settings_of(old: &QueueRules, new: &QueueRules) -> Vec<QueueSetting> {
    let before = ttl_and_attempts(old);
    let (ttl_ms, attempts) = ttl_and_attempts(new);
    let changes = [
        (ttl_ms != before.0).then_some(QueueSetting::TtlMs(ttl_ms)),
        (attempts != before.1).then_some(QueueSetting::Retry(RetrySetting::MaxAttempts(attempts))),
    ];
    changes.into_iter().flatten().collect()
}

impl Model {
    /// A queue that is not abandoned.
    pub(crate) fn usable_queue(&self, namespace: NamespaceId, name: &str) -> Result<&Destination, ErrorCode> {
        let found = self.queue(namespace, name)?;
        ensure(found.queue.amqp.as_ref().is_none_or(|it| !it.is_abandoned), ErrorCode::NoSuchQueue).map(|()| found)
    }

    /// Only its own connection may declare or consume an exclusive queue.
    pub(super) fn check_holder(&self, queue: Id, connection: Option<ConnectionId>) -> Result<(), ErrorCode> {
        let Some(holder) = self.destinations[&queue].queue.exclusive_to() else { return Ok(()) };
        ensure(
            connection == Some(holder),
            RoutingError::Locked { server: Some(self.connections[&holder].server.clone()) }.into(),
        )
    }

    /// An operator, who has no connection, may do everything else with it.
    pub(super) fn check_unlocked(&self, queue: Id, connection: Option<ConnectionId>) -> Result<(), ErrorCode> {
        if connection.is_some() { self.check_holder(queue, connection) } else { Ok(()) }
    }

    pub(super) fn change_declared_queue(
        &mut self,
        call: &Applied,
        connection: Option<ConnectionId>,
        change: RoutingChange,
    ) -> Result<RoutingOutcome, ErrorCode> {
        use RoutingChange::*;
        let (DeclareQueue { name, .. }
        | TouchQueue(name)
        | OverrideArguments { name, .. }
        | PurgeQueue(name)
        | DeleteQueue { name, .. }) = &change
        else {
            unreachable!("the change concerns a queue")
        };
        // A declaration also finds an abandoned queue that has dead letters, because a new queue would discard them.
        let is_reused =
            |it: &&Destination| matches!(change, DeclareQueue { .. }) && self.waiting_dead_letters(it.id) > 0;
        let reused = self.queue(call.namespace(), name).ok().filter(is_reused);
        let found = self.usable_queue(call.namespace(), name).ok().or(reused);
        let (messages, consumers) =
            found.map_or((0, 0), |it| (it.ready().len() as u64, self.subscribed(it.id).len() as u32));
        let found = found.map(|it| it.id);
        let unlocked =
            found.ok_or(ErrorCode::NoSuchQueue).and_then(|id| self.check_unlocked(id, connection).map(|()| id));
        match change {
            DeclareQueue { name, declaration } => {
                let default_type = self.namespaces.get(&call.namespace()).map(|it| it.default_queue_type);
                let existing = self.usable_queue(call.namespace(), &name).ok().and_then(|it| it.queue.amqp.as_ref());
                let declaration =
                    declaration.with_default_type(default_type.unwrap_or_default(), existing.map(|it| &it.declaration));
                let rules = QueueRules::of(&declaration, &Arguments::new())?;
                let exclusive_to =
                    declaration.exclusive.then(|| connection.ok_or(bad_argument("exclusive"))).transpose()?;
                let declared =
                    Declared { declaration, rules, owner: call.owner(), exclusive_to, ..Declared::default() };
                match found {
                    Some(id) => self.declare_again(call, id, connection, &declared.declaration)?,
                    None => self.declare_new(call, name, declared)?,
                }
            }
            OverrideArguments { overrides, .. } => self.override_arguments(call, unlocked?, overrides)?,
            PurgeQueue(_) => _ = self.purge(unlocked?),
            DeleteQueue { .. } if found.is_none() => {}
            DeleteQueue { if_unused, if_empty, .. } => {
                let id = unlocked?;
                let is_empty = messages + self.waiting_dead_letters(id) == 0 && self.held_for(id).next().is_none();
                ensure(!if_empty || is_empty, RoutingError::NotEmpty)?;
                ensure(!if_unused || consumers == 0, RoutingError::InUse)?;
                self.delete_queue(id);
            }
            _ => self.use_queue(unlocked?),
        }
        Ok(RoutingOutcome::Queue { existed: found.is_some(), messages, consumers })
    }

    /// A queue that was created otherwise is shared, permanent and without rules, and has every durability and type.
    fn declare_again(
        &mut self,
        call: &Applied,
        id: Id,
        connection: Option<ConnectionId>,
        new: &QueueDeclaration,
    ) -> Result<(), ErrorCode> {
        self.check_holder(id, connection)?;
        let mut plain = QueueDeclaration { exclusive: false, auto_delete: false, ..new.clone() };
        plain.arguments.retain(|name, _| name == "x-queue-type");
        let first = self.destinations[&id].queue.amqp.clone().map_or(plain, |it| it.declaration);
        ensure(first.exclusive == new.exclusive, RoutingError::Locked { server: None })?;
        let of = &self.destinations[&id];
        let is_abandoned = of.queue.amqp.as_ref().is_some_and(|it| it.is_abandoned);
        ensure(!is_abandoned || !new.exclusive || of.account == call.owner(), RoutingError::Locked { server: None })?;
        first.check_equivalent(new)?;
        if is_abandoned {
            let declared = self.declared_mut(id);
            declared.is_abandoned = false;
            declared.exclusive_to = connection.filter(|_| new.exclusive);
        }
        if let Some(old) = self.destinations[&id].queue.amqp.clone()
            && first.arguments.contains_key(arguments::DEAD_LETTER_EXCHANGE)
        {
            let declarers = self.add_co_owner(&old.owner, &old.declarers, &call.actor);
            self.destinations[&id].queue.amqp = Some(Declared { declarers, ..old });
        }
        self.use_queue(id);
        Ok(())
    }

    /// An abandoned queue of that name is deleted first, even if the new one is then refused.
    fn declare_new(&mut self, call: &Applied, name: Name, mut declared: Declared) -> Result<(), ErrorCode> {
        if let Ok(abandoned) = self.queue(call.namespace(), &name) {
            self.delete_queue(abandoned.id);
        }
        let queue_type = declared.declaration.queue_type();
        let subject = PolicySubject::Declared(queue_type);
        ensure(self.admits_matching(call.namespace(), &name, subject), ErrorCode::Busy)?;
        let policy = applicable(self.policies_of(call.namespace()), &name, subject).map(AppliedPolicy::from);
        declared.rules.has_quorum_defaults = queue_type == QueueType::Quorum;
        declared.rules = declared.layers(policy.as_ref()).rules()?;
        let is_allowed = match name.starts_with(routing::REPLY_QUEUE_PREFIX) {
            true => declared.declaration.exclusive,
            false => name.starts_with(routing::GENERATED_QUEUE_PREFIX) || !name.starts_with(routing::RESERVED_PREFIX),
        };
        ensure(is_allowed, RoutingError::ReservedName)?;
        self.check_storage(call, limits::DESTINATION_COST_BYTES + declared.argument_bytes())?;
        let id = self.new_id(call);
        let mut settings = Self::initial_settings();
        (settings.ttl_ms, settings.retry.max_attempts) = ttl_and_attempts(&declared.rules);
        settings.retry.backoff_ms = 0;
        let queue = &mut self.create(id, call.owner(), Role::Queue, name).queue;
        queue.settings = settings;
        queue.amqp = Some(declared);
        queue.policy = policy;
        self.use_queue(id);
        Ok(())
    }

    /// A setting follows its argument only if that changes. A route that differs from the declared one acts only for
    /// the users who have stated it.
    fn override_arguments(&mut self, call: &Applied, id: Id, overrides: Arguments) -> Result<(), ErrorCode> {
        let old = self.destinations[&id].queue.amqp.clone().ok_or(invalid("the queue was not declared"))?;
        let layers = old.layers(self.destinations[&id].queue.policy.as_ref());
        let unchanged = ArgumentLayers { overrides: &Arguments::new(), ..layers }.rules()?;
        let rules = ArgumentLayers { overrides: &overrides, ..layers }.rules()?;
        ensure(rules.max_priority == old.rules.max_priority, bad_argument("x-max-priority"))?;
        // A new route must be spelled out, so that the gate has checked the caller's permission to publish there.
        let route = |it: &QueueRules| (it.dead_letter_exchange.clone(), it.dead_letter_routing_key.clone());
        let key = overrides.get(arguments::DEAD_LETTER_ROUTING_KEY);
        let is_spelled_out =
            match (rules.dead_letter_exchange.as_deref(), overrides.get(arguments::DEAD_LETTER_EXCHANGE)) {
                (Some(_), None) => key.is_none(),
                (Some(""), Some(_)) => key.is_some() && rules.dead_letter_routing_key.is_some(),
                _ => true,
            };
        let is_allowed = is_spelled_out || route(&rules) == route(&old.rules) || self.is_admin(&call.actor);
        ensure(is_allowed, bad_argument(arguments::DEAD_LETTER_EXCHANGE))?;
        let changes = changed_settings_of(&old.rules, &rules);
        let of = &self.destinations[&id];
        self.changed_settings(of.namespace, &of.name, of.queue.settings.clone(), changes.clone())?;
        let creator = of.account.clone();
        let is_same =
            |other: &QueueRules| route(other) == route(&rules) && other.has_policy_route == rules.has_policy_route;
        let is_declared = is_same(&unchanged);
        let (owner, editors) = if is_same(&old.rules) {
            (old.owner.clone(), self.add_editor(&old.editors, &call.actor))
        } else {
            (creator, Vec::from_iter((!is_declared).then(|| call.actor.clone())))
        };
        self.destinations[&id].queue.amqp = Some(Declared { overrides, rules, owner, editors, ..old });
        self.use_queue(id);
        self.update_queue(call, id, changes)
    }

    /// A queue expires only while it has no subscribed consumer.
    pub(in crate::rules) fn use_queue(&mut self, id: Id) {
        if self.destinations[&id].queue.amqp.as_ref().is_some_and(|it| !it.is_abandoned) {
            let now = self.now.elapsed;
            let is_unused = self.subscribed(id).is_empty();
            let declared = self.declared_mut(id);
            declared.check_at = declared.rules.expires_ms.filter(|_| is_unused).map(|millis| later(now, millis));
        }
    }

    pub(in crate::rules) fn consumer_left(&mut self, id: Id) {
        match &self.destinations[&id].queue.amqp {
            Some(it) if it.declaration.auto_delete && self.subscribed(id).is_empty() => {
                self.abandon(id, self.now.elapsed)
            }
            _ => self.use_queue(id),
        }
    }

    pub(in crate::rules) fn abandon(&mut self, id: Id, at: Time) {
        let declared = self.declared_mut(id);
        declared.exclusive_to = None;
        declared.is_abandoned = true;
        declared.check_at = Some(at);
    }

    fn declared_mut(&mut self, id: Id) -> &mut Declared {
        self.destinations[&id].queue.amqp.as_mut().expect("the queue is declared")
    }

    pub(in crate::rules) fn next_queue_check(&self) -> Option<Time> {
        self.destinations.values().filter_map(|it| it.queue.check_at()).min()
    }

    /// No client could use a queue during an outage, so the time of each starts again.
    pub(in crate::rules) fn restart_expiry(&mut self, follows_outage: bool) {
        if self.next_queue_check().is_some_and(|due| follows_outage || later(due, OVERDUE_MS) < self.now.elapsed) {
            self.unused_from = self.now.elapsed;
        }
    }

    /// An expired or abandoned queue stays until its dead letters are routed.
    pub(in crate::rules) fn delete_unused_queues(&mut self) {
        let now = self.now.elapsed;
        for id in due_in_order(&self.destinations, now, |it| it.queue.check_at()) {
            if self.paused_at.is_some() || !self.reaches_deletion() {
                return;
            }
            let Declared { is_abandoned, rules, .. } = self.declared_mut(id).clone();
            let for_letters = self.has_dead_letters_left(id).then(|| later(now, WAIT_MS));
            let for_outage = rules.expires_ms.filter(|_| !is_abandoned).map(|it| later(self.unused_from, it));
            match for_letters.max(for_outage).filter(|until| *until > now) {
                None => _ = self.delete_queue(id),
                until => self.declared_mut(id).check_at = until,
            }
        }
    }
}
