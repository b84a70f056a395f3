//! Policies: arguments for all queues or exchanges of a namespace whose names match a pattern.
//!
//! As in RabbitMQ, only the matching policy with the highest priority applies. [`ArgumentLayers`](super::ArgumentLayers) combines
//! it with a queue's declaration and overrides.

use std::cmp::Reverse;

use serde::{Deserialize, Serialize};

use super::arguments::{ALTERNATE_EXCHANGE, DEAD_LETTER_EXCHANGE, check_exchange_name, invalid};
use super::layers::{CONSUMER_TIMEOUT, consumer_timeout_ms};
use super::{Arguments, QueueDeclaration, QueueRules, QueueType, RoutingError, Value};
use crate::messaging::sharing::Overflow;
use crate::queue::{QueueSetting, QueueSettings, RetrySetting};
use crate::{Name, limits};

/// The keys of a definition that stand for the queue argument of the same name after `x-`.
pub const QUEUE_KEYS: [&str; 9] = [
    "consumer-timeout",
    "dead-letter-exchange",
    "dead-letter-routing-key",
    "delivery-limit",
    "expires",
    "max-length",
    "max-length-bytes",
    "message-ttl",
    "overflow",
];

/// Whether a key only chooses how RabbitMQ stores and replicates messages. It is accepted, and shown as ignored.
pub fn is_needless_key(key: &str) -> bool {
    const PREFIXES: [&str; 5] = ["ha-", "queue-", "max-in-memory-", "target-group-size", "dead-letter-strategy"];
    PREFIXES.iter().any(|prefix| key.starts_with(prefix))
}

/// Whether a policy may have `key` in its definition.
pub fn is_supported_key(key: &str) -> bool {
    QUEUE_KEYS.contains(&key) || key == ALTERNATE_EXCHANGE || is_needless_key(key)
}

/// An upper bound on the size of a compiled regular expression. Matching takes at most this many steps for each byte of a name.
///
/// It is computed from the text, so that no version of the regular expression library can change what a cluster accepts.
pub fn pattern_size(pattern: &str) -> u64 {
    let repeats = pattern.split('{').skip(1).filter_map(|rest| {
        // With the flag `x`, spaces and comments may interrupt a number. Such a count is taken for too large.
        let counts = rest.split('}').next().unwrap_or_default();
        let is_plain = counts.bytes().all(|byte| byte.is_ascii_digit() || byte == b',');
        let has_digit = counts.bytes().any(|byte| byte.is_ascii_digit());
        let count = |bound: &str| if is_plain { bound.parse::<u64>().unwrap_or(u64::MAX) } else { u64::MAX };
        counts.split(',').filter(|bound| !bound.is_empty() && (has_digit || counts.contains('#'))).map(count).max()
    });
    repeats.fold(pattern.len() as u64 + 1, |size, count| size.saturating_mul(count.saturating_add(1)))
}

/// The kinds of object that a policy covers: RabbitMQ's `apply-to`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PolicyScope {
    /// Queues and exchanges.
    #[default]
    All,
    /// Queues of every type.
    Queues,
    /// Queues that were declared with the type `classic`, or without a type.
    ClassicQueues,
    /// Queues that were declared with the type `quorum`.
    QuorumQueues,
    /// Exchanges.
    Exchanges,
}

impl PolicyScope {
    /// Every scope.
    pub const ALL: [Self; 5] = [Self::All, Self::Queues, Self::ClassicQueues, Self::QuorumQueues, Self::Exchanges];

    /// The scope's name in RabbitMQ, in the CLI and in JSON.
    pub fn name(self) -> &'static str {
        match self {
            Self::All => "all",
            Self::Queues => "queues",
            Self::ClassicQueues => "classic_queues",
            Self::QuorumQueues => "quorum_queues",
            Self::Exchanges => "exchanges",
        }
    }

    /// The scope with this [name](Self::name).
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|scope| scope.name() == name)
    }
}

/// The kind of an object for which a policy is looked up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PolicySubject {
    /// A queue that was declared over AMQP, or imported.
    Declared(QueueType),
    /// A queue that was created in any other way.
    Undeclared,
    /// An exchange.
    Exchange,
}

impl PolicySubject {
    /// The subject for a queue with this declaration.
    pub fn queue(declaration: Option<&QueueDeclaration>) -> Self {
        declaration.map_or(Self::Undeclared, |declaration| Self::Declared(declaration.queue_type()))
    }
}

/// Arguments for the present and future queues or exchanges whose names match a pattern. It belongs to its namespace.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Policy {
    /// Identifies it within its namespace.
    pub name: Name,
    /// A regular expression of at most 255 bytes. It matches anywhere in a name unless it is anchored with `^` and `$`.
    pub pattern: String,
    /// The kinds of object that it covers.
    pub scope: PolicyScope,
    /// Of several matching policies, the one with the highest priority applies, and among those the first by name.
    pub priority: i32,
    /// The values of [`QUEUE_KEYS`] and of `alternate-exchange`. An empty one exempts its objects from lower policies.
    pub definition: Arguments,
    /// Whether it also covers queues that were not declared over AMQP. It then changes their settings.
    pub covers_undeclared: bool,
}

impl Policy {
    /// Whether it applies to objects of this kind, if their names match.
    pub fn covers(&self, subject: PolicySubject) -> bool {
        use PolicyScope::{All, ClassicQueues, Exchanges, Queues, QuorumQueues};
        match subject {
            PolicySubject::Exchange => matches!(self.scope, All | Exchanges),
            PolicySubject::Undeclared => matches!(self.scope, All | Queues) && self.covers_undeclared,
            PolicySubject::Declared(QueueType::Classic) => matches!(self.scope, All | Queues | ClassicQueues),
            PolicySubject::Declared(QueueType::Quorum) => matches!(self.scope, All | Queues | QuorumQueues),
        }
    }

    /// Sorts the policy that wins first.
    pub fn precedence(&self) -> (Reverse<i32>, &Name) {
        (Reverse(self.priority), &self.name)
    }

    /// The value of `alternate-exchange`.
    pub fn alternate_exchange(&self) -> Option<&str> {
        self.definition.get(ALTERNATE_EXCHANGE)?.as_text()
    }

    /// The [size](pattern_size) of its pattern.
    pub fn pattern_size(&self) -> u64 {
        pattern_size(&self.pattern)
    }

    /// Checks the definition, and the size of the pattern.
    ///
    /// # Errors
    /// [`RoutingError::InvalidArgument`] for an unknown key, a wrong value or too large a pattern.
    pub fn check(&self) -> Result<(), RoutingError> {
        if self.pattern.len() > limits::ROUTING_KEY_BYTES_MAX || self.pattern_size() > limits::PATTERN_SIZE_MAX {
            return Err(invalid("pattern", "it is too long, or has too many counted repetitions such as {100}"));
        }
        if super::arguments::bytes(&self.definition) > limits::POLICY_BYTES_MAX {
            return Err(invalid("definition", "it may have at most 2,048 bytes"));
        }
        let mut arguments = Arguments::from([(DEAD_LETTER_EXCHANGE.to_owned(), Value::Text(String::new()))]);
        for (key, value) in &self.definition {
            if !is_supported_key(key) {
                let known = QUEUE_KEYS.join(", ");
                return Err(invalid(key, &format!("a policy can only set {known} and {ALTERNATE_EXCHANGE}")));
            }
            arguments.extend(QUEUE_KEYS.contains(&key.as_str()).then(|| (format!("x-{key}"), value.clone())));
        }
        if arguments.get(CONSUMER_TIMEOUT).is_some_and(|value| consumer_timeout_ms(value).is_none()) {
            return Err(invalid("consumer-timeout", "it must be a positive number of milliseconds"));
        }
        // Through the default exchange, any publisher could reach any queue.
        if self.definition.contains_key(ALTERNATE_EXCHANGE) && self.alternate_exchange().is_none_or(str::is_empty) {
            return Err(invalid(ALTERNATE_EXCHANGE, "it must name an exchange other than the default one"));
        }
        check_exchange_name(ALTERNATE_EXCHANGE, self.alternate_exchange())?;
        match QueueRules::of(&QueueDeclaration { arguments, ..QueueDeclaration::default() }, &Arguments::new()) {
            Err(RoutingError::InvalidArgument { argument, reason }) => {
                Err(invalid(argument.trim_start_matches("x-"), &reason))
            }
            other => other.map(drop),
        }
    }
}

/// The policy that applies to a queue or an exchange.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppliedPolicy {
    /// The policy's name.
    pub name: Name,
    /// Its definition.
    pub definition: Arguments,
    /// The settings that an undeclared queue had before the policy changed them. They return when it no longer applies.
    pub replaced: Vec<QueueSetting>,
}

impl From<&Policy> for AppliedPolicy {
    fn from(policy: &Policy) -> Self {
        Self { name: policy.name.clone(), definition: policy.definition.clone(), replaced: Vec::new() }
    }
}

impl AppliedPolicy {
    /// The setting that `key` stands for on an undeclared queue, if there is one.
    pub fn setting(&self, key: &str) -> Option<QueueSetting> {
        Some(match (key, self.definition.get(key)?) {
            ("message-ttl", &Value::Integer(millis)) => QueueSetting::TtlMs(Some(millis.max(1) as u64)),
            ("max-length", &Value::Integer(count @ 1..)) => QueueSetting::MaxMessages(Some(count as u64)),
            ("max-length-bytes", &Value::Integer(bytes @ 1..)) => QueueSetting::MaxBytes(Some(bytes as u64)),
            ("overflow", Value::Text(name)) if name == "drop-head" => QueueSetting::Overflow(Overflow::DropOldest),
            ("overflow", Value::Text(name)) if name == "reject-publish" => QueueSetting::Overflow(Overflow::Reject),
            ("delivery-limit", &Value::Integer(limit)) => {
                let attempts = u32::try_from(limit).ok().and_then(|limit| limit.checked_add(1));
                QueueSetting::Retry(RetrySetting::MaxAttempts(attempts))
            }
            _ => return None,
        })
        .filter(|setting| QueueSettings::default().set(setting.clone()).is_ok())
    }

    fn settings(&self) -> Vec<QueueSetting> {
        self.definition.keys().filter_map(|key| self.setting(key)).collect()
    }

    /// Returns what replacing the policy `old` with `new` changes in the `current` settings of an undeclared queue, and records in
    /// `new` what it replaces. A setting that was changed directly stays, unless the policy's value for it changes.
    pub fn change_settings(old: Option<&Self>, new: Option<&mut Self>, current: &QueueSettings) -> Vec<QueueSetting> {
        let is_same_setting = |a: &QueueSetting, b: &QueueSetting| a.field() == b.field();
        let before = old.map(Self::settings).unwrap_or_default();
        let after = new.as_deref().map(Self::settings).unwrap_or_default();
        // The value that the queue would have without a policy.
        let own = |setting: &QueueSetting| {
            let value = current.value_of(setting);
            let replaced = old.into_iter().flat_map(|old| &old.replaced).find(|it| is_same_setting(it, setting));
            replaced.filter(|_| before.contains(&value)).cloned().unwrap_or(value)
        };
        if let Some(new) = new {
            new.replaced = after.iter().map(own).collect();
        }
        let restored = before.iter().filter(|it| !after.iter().any(|other| is_same_setting(it, other))).map(own);
        let changed = after.iter().filter(|it| !before.contains(it)).cloned();
        restored.chain(changed).filter(|it| current.value_of(it) != *it).collect()
    }
}

/// The policies of a namespace.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyList {
    /// By [precedence](Policy::precedence).
    pub policies: Vec<Policy>,
    /// The type of a durable, shared queue that is declared without `x-queue-type`.
    pub default_queue_type: QueueType,
    /// Whether some queues have yet to get the last change. A cluster updates a few hundred in each log entry.
    pub is_applying: bool,
}

/// What setting or deleting a policy would do to one queue.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyEffect {
    /// The queue.
    pub queue: Name,
    /// The policy that would then apply to it.
    pub policy: Option<Name>,
    /// The arguments that would change, each with its value before and after.
    pub changes: Vec<(String, Option<Value>, Option<Value>)>,
    /// An upper bound on the number of its messages that a TTL or a length limit would remove at once.
    pub removed: u64,
    /// Whether those would go to a dead-letter exchange. Otherwise they are discarded.
    pub dead_letters: bool,
    /// The number of its messages, if it has no consumer and would now expire.
    pub expires_with: Option<u64>,
}

/// What a queue holds, as far as the effect of a policy depends on it.
#[derive(Debug, Clone, Copy, Default)]
pub struct Backlog {
    /// Number of messages that count against its length limit: the ready ones, or in an undeclared queue also the leased and the delayed.
    pub ready: u64,
    /// Number of all its messages, including leased and blocked ones.
    pub messages: u64,
    /// The bytes that count against its length limit, or more.
    pub bytes: u64,
    /// The age in milliseconds of the first one, if a new TTL would apply to it. It does only below feature level 5.
    pub age_ms: Option<u64>,
    /// Whether it has a consumer.
    pub has_consumer: bool,
}

impl PolicyEffect {
    /// The effect of changing the arguments of `queue` from `before` to `after`, unless they are equal.
    pub fn of(
        queue: &Name,
        policy: Option<&AppliedPolicy>,
        [before, after]: [Arguments; 2],
        backlog: Backlog,
    ) -> Option<Self> {
        let names = before.keys().chain(after.keys()).collect::<std::collections::BTreeSet<_>>();
        let changed = names.into_iter().filter(|name| before.get(*name) != after.get(*name));
        let changes = Vec::from_iter(changed.map(|it| (it.clone(), before.get(it).cloned(), after.get(it).cloned())));
        let limit = |name: &str| match after.get(name) {
            Some(&Value::Integer(limit @ 0..)) => limit as u64,
            _ => u64::MAX,
        };
        let mut removed = if backlog.age_ms >= Some(limit("x-message-ttl")) { backlog.messages } else { 0 };
        if after.get("x-overflow").is_none_or(|it| it.as_text() == Some("drop-head")) {
            removed = removed.max(backlog.ready.saturating_sub(limit("x-max-length")));
            removed = removed.max(if backlog.bytes > limit("x-max-length-bytes") { backlog.ready } else { 0 });
        }
        let starts_expiring = after.contains_key("x-expires") && after.get("x-expires") != before.get("x-expires");
        (!changes.is_empty()).then(|| Self {
            queue: queue.clone(),
            policy: policy.map(|it| it.name.clone()),
            changes,
            removed: removed.min(backlog.messages),
            dead_letters: after.contains_key(DEAD_LETTER_EXCHANGE),
            expires_with: (starts_expiring && !backlog.has_consumer).then_some(backlog.messages),
        })
    }
}
