//! Translates RabbitMQ's policies.

use std::cmp::Reverse;

use anyhow::{Context as _, Result, ensure};
use restante_proto::Name;
use restante_proto::routing::policy::{is_needless_key, is_supported_key};
use restante_proto::routing::{NamePattern, Policy, PolicyScope, Value};
use serde_json::Value as Json;

use super::definitions;
use super::plan::{Host, Item};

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

/// Adds the policies of a virtual host. Those below one that is skipped are skipped too, because they would apply in its place.
pub fn add(host: &mut Host, mut policies: Vec<&definitions::Policy>) {
    policies.sort_by_key(|policy| Reverse(policy.priority));
    let mut skipped: Option<&definitions::Policy> = None;
    for given in policies {
        if given.apply_to.as_deref() == Some("streams") {
            host.notes.push(format!("policy {} is left out, because it applies only to streams", given.name));
            continue;
        }
        let policy = match skipped.filter(|it| it.priority > given.priority) {
            Some(higher) => Err(anyhow::anyhow!("it would also apply in place of the policy {}", higher.name)),
            None => translate(host, given),
        };
        skipped = skipped.or(policy.is_err().then_some(given));
        host.add("policy", &given.name, policy.map(Item::Policy));
    }
}

fn translate(host: &mut Host, given: &definitions::Policy) -> Result<Policy> {
    let definitions::Policy { name, pattern, apply_to, priority, definition } = given;
    ensure!(NamePattern::new(pattern).is_some(), "its pattern '{pattern}' has unsupported syntax");
    let mut policy = Policy {
        name: Name::new(name)?,
        pattern: pattern.clone(),
        scope: apply_to
            .as_deref()
            .map_or(Some(PolicyScope::All), PolicyScope::named)
            .context("its apply-to is unknown")?,
        priority: (*priority).clamp(i32::MIN.into(), i32::MAX.into()) as i32,
        definition: [].into(),
        covers_undeclared: false,
    };
    for (key, json) in definition {
        if is_needless_key(key) {
            host.notes
                .push(format!("policy {name}: {key} is not needed, because every queue and dead letter is replicated"));
            policy.definition.extend(value_of(json).map(|value| (key.clone(), value)));
        } else if let Some(value) = value_of(json).filter(|_| is_supported_key(key)) {
            policy.definition.insert(key.clone(), value);
        } else {
            host.problems.push(format!("policy {name}: {key} is left out, because it has no equivalent"));
        }
    }
    policy.check()?;
    Ok(policy)
}
