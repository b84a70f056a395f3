//! Combines the sources of a queue's arguments: its overrides, its declaration, its policy and the defaults of its type.

use crate::messaging::sharing::Overflow;
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::arguments::{DEAD_LETTER_EXCHANGE, DEAD_LETTER_ROUTING_KEY, DELIVERY_LIMIT, QUEUE_TYPE};
use super::policy::{AppliedPolicy, QUEUE_KEYS};
use super::{Arguments, DeclaredQueueInfo, QueueDeclaration, QueueRules, QueueType, RoutingError, Value};
use crate::limits;
use crate::queue::QueueSettings;

/// The argument of a queue or a consumer that limits how long a delivery may stay unacked, in milliseconds.
pub const CONSUMER_TIMEOUT: &str = "x-consumer-timeout";

/// Reads a value of [`CONSUMER_TIMEOUT`], which must be a positive integer.
pub fn consumer_timeout_ms(value: &Value) -> Option<u64> {
    if let &Value::Integer(millis @ 1..) = value { Some((millis as u64).min(limits::ARGUMENT_MS_MAX)) } else { None }
}

/// Where the value of an argument comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum ArgumentSource {
    /// An operator has changed the queue's setting that corresponds to it.
    Setting,
    /// An operator has overridden it for this queue.
    Override,
    /// The queue was declared with it.
    Declaration,
    /// The queue's policy sets it.
    Policy,
    /// Every queue of this type has it.
    Default,
}

impl ArgumentSource {
    /// The source's name in the CLI and in JSON.
    pub fn name(self) -> &'static str {
        match self {
            Self::Setting => "setting",
            Self::Override => "override",
            Self::Declaration => "declaration",
            Self::Policy => "policy",
            Self::Default => "default",
        }
    }
}

/// The sources of the arguments of a declared queue.
///
/// An override beats all others. Between the declaration and the policy, the lower of two numbers wins, and otherwise the
/// declaration, as in RabbitMQ. A default applies only if no other source has the argument.
#[derive(Debug, Clone, Copy)]
pub struct ArgumentLayers<'a> {
    /// The first declaration.
    pub declaration: &'a QueueDeclaration,
    /// An override that is [`Value::Void`] removes its argument.
    pub overrides: &'a Arguments,
    /// The policy that applies.
    pub policy: Option<&'a AppliedPolicy>,
    /// See [`QueueRules::has_quorum_defaults`].
    pub has_quorum_defaults: bool,
}

impl ArgumentLayers<'_> {
    /// Whether the policy's `key` applies to a queue of this type.
    fn takes_from_policy(&self, key: &str) -> bool {
        QUEUE_KEYS.contains(&key) && (key != "delivery-limit" || self.declaration.queue_type() == QueueType::Quorum)
    }

    /// The value of each argument, and its source.
    pub fn resolve(&self) -> BTreeMap<String, (Value, ArgumentSource)> {
        let declared = self.declaration.arguments.iter();
        let mut all =
            BTreeMap::from_iter(declared.map(|(name, it)| (name.clone(), (it.clone(), ArgumentSource::Declaration))));
        for (key, value) in self.policy.iter().flat_map(|it| &it.definition).filter(|it| self.takes_from_policy(it.0)) {
            let name = format!("x-{key}");
            let wins = match (all.get(&name), value) {
                // A negative delivery limit means none, so it is the highest.
                (Some((Value::Integer(own), _)), Value::Integer(value)) => value.cast_unsigned() < own.cast_unsigned(),
                (own, _) => own.is_none(),
            };
            all.extend(wins.then(|| (name, (value.clone(), ArgumentSource::Policy))));
        }
        if self.has_quorum_defaults {
            let limit = Value::Integer(limits::DELIVERY_LIMIT_DEFAULT.into());
            all.entry(DELIVERY_LIMIT.to_owned()).or_insert((limit, ArgumentSource::Default));
        }
        for (name, value) in self.overrides {
            match value {
                Value::Void => all.remove(name),
                _ => all.insert(name.clone(), (value.clone(), ArgumentSource::Override)),
            };
        }
        let is_key_from_policy = matches!(all.get(DEAD_LETTER_ROUTING_KEY), Some((_, ArgumentSource::Policy)));
        if is_key_from_policy && !all.contains_key(DEAD_LETTER_EXCHANGE) {
            all.remove(DEAD_LETTER_ROUTING_KEY);
        }
        all
    }

    /// The value of each argument.
    pub fn arguments(&self) -> Arguments {
        self.resolve().into_iter().map(|(name, (value, _))| (name, value)).collect()
    }

    /// What the arguments ask for.
    ///
    /// # Errors
    /// [`RoutingError::InvalidArgument`] if the declaration and the overrides are invalid by themselves. So a change of the policy
    /// never makes a queue's arguments invalid.
    pub fn rules(&self) -> Result<QueueRules, RoutingError> {
        let own = QueueRules::of(self.declaration, self.overrides)?;
        if self.policy.is_none() && !self.has_quorum_defaults {
            return Ok(own);
        }
        let resolved = self.resolve();
        let source = |name: &str| resolved.get(name).map(|(_, source)| *source);
        let is_of_policy = |name| source(name) == Some(ArgumentSource::Policy);
        // Through the default exchange, the user who chooses the key could reach any queue, and so needs the permission for that.
        let is_default = resolved.get(DEAD_LETTER_EXCHANGE).is_some_and(|(it, _)| it.as_text() == Some(""));
        let combined = QueueDeclaration { arguments: self.arguments(), ..self.declaration.clone() };
        Ok(QueueRules {
            has_quorum_defaults: self.has_quorum_defaults,
            has_default_limit: source(DELIVERY_LIMIT) == Some(ArgumentSource::Default),
            has_policy_route: is_of_policy(DEAD_LETTER_EXCHANGE)
                && (!is_default || is_of_policy(DEAD_LETTER_ROUTING_KEY)),
            ..QueueRules::of(&combined, &Arguments::new())?
        })
    }

    /// The queue's [`CONSUMER_TIMEOUT`] in milliseconds.
    pub fn consumer_timeout_ms(&self) -> Option<u64> {
        consumer_timeout_ms(&self.resolve().get(CONSUMER_TIMEOUT)?.0)
    }
}

/// Whether a queue does what its argument `name` asks for.
fn is_honoured(name: &str, value: &Value) -> bool {
    match name {
        CONSUMER_TIMEOUT => consumer_timeout_ms(value).is_some(),
        // Dead letters are always routed at least once.
        "x-dead-letter-strategy" => value.as_text() == Some("at-least-once"),
        QUEUE_TYPE | "x-max-priority" | "x-single-active-consumer" => true,
        _ => name.strip_prefix("x-").is_some_and(|key| QUEUE_KEYS.contains(&key)),
    }
}

/// The arguments that correspond to the limits of an undeclared queue, for comparing them before and after a policy.
pub fn arguments_of_settings(settings: &QueueSettings) -> Arguments {
    let overflow = if settings.overflow == Overflow::DropOldest { "drop-head" } else { "reject-publish" };
    let numbers = [
        ("x-message-ttl", settings.ttl_ms),
        ("x-max-length", settings.max_messages),
        ("x-max-length-bytes", settings.max_bytes),
        (DELIVERY_LIMIT, settings.retry.max_attempts.map(|attempts| u64::from(attempts).saturating_sub(1))),
    ];
    let numbers = numbers.into_iter().filter_map(|(name, it)| Some((name, Value::Integer(it?.try_into().ok()?))));
    numbers.chain([("x-overflow", Value::Text(overflow.to_owned()))]).map(|(name, it)| (name.to_owned(), it)).collect()
}

/// The arguments of a declared queue with `rules` whose `settings` were changed directly. One that is turned off is [`Value::Void`].
pub fn changed_by_settings(rules: &QueueRules, settings: &QueueSettings) -> Arguments {
    let limit = settings.retry.max_attempts.map(|attempts| u64::from(attempts).saturating_sub(1));
    let pairs = [
        ("x-message-ttl", rules.message_ttl_ms.map(|millis| millis.max(1)), settings.ttl_ms),
        (DELIVERY_LIMIT, rules.delivery_limit.map(|limit| limit.min(u32::MAX - 1).into()), limit),
    ];
    let value =
        |number: Option<u64>| number.map_or(Value::Void, |it| Value::Integer(it.try_into().unwrap_or(i64::MAX)));
    pairs.into_iter().filter(|(_, own, set)| own != set).map(|(name, _, set)| (name.to_owned(), value(set))).collect()
}

impl DeclaredQueueInfo {
    /// The sources of its arguments, if it was declared.
    pub fn layers(&self) -> Option<ArgumentLayers<'_>> {
        Some(ArgumentLayers {
            declaration: self.declaration.as_ref()?,
            overrides: &self.overrides,
            policy: self.policy.as_ref(),
            has_quorum_defaults: self.has_quorum_defaults,
        })
    }

    /// The arguments that are in effect, each with its source. An undeclared queue has only those of its policy.
    pub fn effective_arguments(&self) -> BTreeMap<String, (Value, ArgumentSource)> {
        let Some(layers) = self.layers() else {
            let policy = self.policy.iter().flat_map(|it| it.definition.iter().map(move |entry| (it, entry)));
            let settings = policy.filter(|(policy, (key, _))| policy.setting(key).is_some());
            return settings.map(|(_, (key, it))| (format!("x-{key}"), (it.clone(), ArgumentSource::Policy))).collect();
        };
        let mut all = layers.resolve();
        all.extend(
            self.changed_settings.iter().map(|(name, it)| (name.clone(), (it.clone(), ArgumentSource::Setting))),
        );
        all.retain(|name, (value, _)| *value != Value::Void && is_honoured(name, value));
        all
    }

    /// The names of its arguments, and the keys of its policy, that have no effect on it.
    pub fn ignored_arguments(&self) -> Vec<String> {
        let layers = self.layers();
        let arguments = layers.iter().flat_map(ArgumentLayers::resolve);
        let mut ignored = Vec::from_iter(arguments.filter(|(name, it)| !is_honoured(name, &it.0)).map(|it| it.0));
        if let Some(policy) = &self.policy {
            let applies = |key: &str| layers.map_or(policy.setting(key).is_some(), |it| it.takes_from_policy(key));
            let keys = policy.definition.keys().filter(|key| *key != super::arguments::ALTERNATE_EXCHANGE);
            ignored.extend(keys.filter(|key| !applies(key)).cloned());
        }
        ignored
    }
}
