//! Turns the policy that applies to a queue into overrides of its arguments.

use std::cmp::Reverse;

use restante_proto::routing::{Arguments, Value};
use serde_json::Value as Json;

use super::definitions::Policy;
use super::expression::Matcher;

/// The keys that have a queue argument of the same name after `x-`.
const CARRIED: [&str; 8] = [
    "dead-letter-exchange",
    "dead-letter-routing-key",
    "delivery-limit",
    "expires",
    "max-length",
    "max-length-bytes",
    "message-ttl",
    "overflow",
];

/// Whether a key only chooses how RabbitMQ stores and replicates messages.
fn is_needless(key: &str) -> bool {
    ["ha-", "queue-", "max-in-memory-", "target-group-size", "dead-letter-strategy"]
        .iter()
        .any(|it| key.starts_with(it))
}

/// Converts an argument, unless JSON has lost its AMQP type.
pub fn value_of(json: &Json) -> Option<Value> {
    match json {
        Json::Null => Some(Value::Void),
        Json::Bool(value) => Some(Value::Bool(*value)),
        Json::Number(number) => number.as_i64().map(Value::Integer),
        Json::String(text) => Some(Value::Text(text.clone())),
        Json::Array(_) | Json::Object(_) => None,
    }
}

/// The policies of one virtual host, by falling priority.
pub struct Policies<'a>(Vec<(&'a Policy, Option<Matcher>)>);

impl<'a> Policies<'a> {
    pub fn new(mut policies: Vec<&'a Policy>) -> Self {
        policies.sort_by_key(|policy| Reverse(policy.priority));
        Self(policies.into_iter().map(|policy| (policy, Matcher::new(&policy.pattern))).collect())
    }

    /// Says what becomes of each policy.
    pub fn report(&self, problems: &mut Vec<String>, notes: &mut Vec<String>) {
        for (Policy { name, pattern, definition, .. }, matcher) in &self.0 {
            if matcher.is_none() {
                problems.push(format!(
                    "policy {name} is left out, with those of lower priority: '{pattern}' has unsupported syntax"
                ));
                continue;
            }
            for key in definition.keys() {
                if CARRIED.contains(&key.as_str()) {
                    notes.push(format!("policy {name}: {key} applies to the imported queues, but not to later ones"));
                } else if is_needless(key) {
                    notes.push(format!("policy {name}: {key} is not needed, because every queue is replicated"));
                } else {
                    problems.push(format!("policy {name}: {key} is left out, because it has no equivalent"));
                }
            }
        }
    }

    /// As in RabbitMQ, only one policy applies. The lower of two numbers wins, and otherwise the queue's own argument.
    pub fn overrides(&self, queue: &str, is_quorum: bool, own: &Arguments) -> Arguments {
        let kind = if is_quorum { "quorum_queues" } else { "classic_queues" };
        let first = self.0.iter().find(|(policy, matcher)| {
            policy.apply_to.as_deref().is_none_or(|it| ["all", "queues", kind].contains(&it))
                && matcher.as_ref().is_none_or(|it| it.matches(queue))
        });
        let Some((policy, Some(_))) = first else { return Arguments::new() };
        let keys = CARRIED.into_iter().filter(|key| is_quorum || *key != "delivery-limit");
        keys.filter_map(|key| Some((format!("x-{key}"), value_of(policy.definition.get(key)?)?)))
            .filter(|(key, value)| match (own.get(key), value) {
                // A negative delivery limit means none.
                (Some(Value::Integer(own)), Value::Integer(value)) => value.cast_unsigned() < own.cast_unsigned(),
                (own, _) => own.is_none(),
            })
            .collect()
    }
}
