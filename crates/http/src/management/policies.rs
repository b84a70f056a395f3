//! `/api/policies`, and `/api/vhosts` with the default queue type.

use restante_proto::Name;
use restante_proto::routing::{Policy, PolicyList, PolicyScope, RoutingAnswer, RoutingChange, RoutingQuery};
use serde_json::{Value as Json, json};

use super::Answer;
use super::access::{Host, unexpected_answer};
use super::error::ApiError;
use super::fields::{Fields, arguments_json, without_nulls};

/// The field for [`Policy::covers_undeclared`], which RabbitMQ does not have.
const COVERS_UNDECLARED: &str = "covers-undeclared";

async fn read(host: &Host) -> Result<PolicyList, ApiError> {
    match host.ask_routing(RoutingQuery::Policies).await? {
        RoutingAnswer::Policies(list) => Ok(list),
        _ => Err(unexpected_answer()),
    }
}

fn policy_json(host: &Host, policy: Policy) -> Json {
    without_nulls(json!({
        "vhost": host.name,
        "name": policy.name.as_str(),
        "pattern": policy.pattern,
        "apply-to": policy.scope.name(),
        "definition": arguments_json(policy.definition),
        "priority": policy.priority,
        COVERS_UNDECLARED: policy.covers_undeclared.then_some(true),
    }))
}

pub(super) async fn virtual_host(host: &Host) -> Result<Json, ApiError> {
    Ok(json!({ "name": host.name, "default_queue_type": read(host).await?.default_queue_type.name() }))
}

pub(super) async fn list(host: &Host) -> Result<Vec<Json>, ApiError> {
    Ok(read(host).await?.policies.into_iter().map(|policy| policy_json(host, policy)).collect())
}

pub(super) async fn get(host: &Host, name: &str) -> Result<Json, ApiError> {
    let found = read(host).await?.policies.into_iter().find(|policy| *policy.name == *name);
    found.map(|policy| policy_json(host, policy)).ok_or_else(ApiError::not_found)
}

pub(super) async fn set(host: &Host, name: &str, body: Fields) -> Result<Answer, ApiError> {
    let scope = body.text("apply-to")?.map_or(Some(PolicyScope::All), PolicyScope::named);
    let scopes = "`apply-to` must be all, queues, classic_queues, quorum_queues or exchanges";
    let policy = Policy {
        name: Name::new(name)?,
        pattern: body.text("pattern")?.ok_or_else(|| ApiError::bad_request("`pattern` is missing"))?.to_owned(),
        scope: scope.ok_or_else(|| ApiError::bad_request(scopes))?,
        priority: body.integer("priority")?.unwrap_or(0),
        definition: body.arguments("definition")?,
        covers_undeclared: body.flag(COVERS_UNDECLARED, false)?,
    };
    host.change(RoutingChange::SetPolicy(policy)).await.map(Answer::declared)
}

pub(super) async fn delete(host: &Host, name: &str) -> Result<Answer, ApiError> {
    Answer::deleted(host.change(RoutingChange::DeletePolicy(Name::new(name)?)).await?)
}
