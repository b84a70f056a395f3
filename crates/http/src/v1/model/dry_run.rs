//! Dry runs of publishes.

use std::collections::BTreeMap;

use restante_proto::request::command::Headers;
use restante_proto::routing::dry_run::{self, DryRunOutcome, DryRunPlace, DryRunRouteKind, DryRunSource, DryRunStatus};
use restante_proto::routing::headers::{EXCHANGE, ROUTING_KEY};
use restante_proto::{NameKind, limits};
use serde::{Deserialize, Serialize};

use super::routing::show_arguments;
use super::{name, name_of};
use crate::v1::problem::Problem;

/// A message that is routed but not published. Give either `topic` or `exchange`.
#[derive(Debug, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema), schema(examples(json!({"topic": "orders.eu"}))))]
#[serde(deny_unknown_fields)]
pub struct DryRunRequest {
    /// The topic, which need not exist.
    #[cfg_attr(
        test,
        schema(
            pattern = "^[^.*>\\x00-\\x1f\\x7f-\\x9f]*([.][^.*>\\x00-\\x1f\\x7f-\\x9f]*){0,127}$",
            min_length = 1,
            max_length = 4096
        )
    )]
    pub topic: Option<String>,
    /// The exchange.
    #[cfg_attr(test, schema(pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255))]
    pub exchange: Option<String>,
    /// The routing key for an exchange, of at most 255 bytes. Empty by default.
    pub routing_key: Option<String>,
    /// The message's headers.
    pub headers: Option<BTreeMap<String, String>>,
    /// The size of the payload, in bytes. Defaults to 0.
    #[cfg_attr(test, schema(maximum = 16777216))]
    pub payload_bytes: Option<u32>,
}

impl DryRunRequest {
    pub(in crate::v1) fn parse(self) -> Result<dry_run::DryRunRequest, Problem> {
        let mut headers = Headers::from_iter(self.headers.unwrap_or_default());
        let source = match (self.topic, self.exchange, self.routing_key) {
            (Some(topic), None, None) => DryRunSource::Topic(name_of(NameKind::Topic, "topic", &topic)?),
            (None, Some(exchange), routing_key) => {
                let routing_key = routing_key.unwrap_or_default();
                if routing_key.len() > limits::ROUTING_KEY_BYTES_MAX {
                    return Err(Problem::too_large("`routing_key` must have at most 255 bytes").at("routing_key"));
                }
                name("exchange", &exchange)?;
                headers.retain(|(name, _)| name != EXCHANGE && name != ROUTING_KEY);
                headers.extend([(EXCHANGE.to_owned(), exchange.clone()), (ROUTING_KEY.to_owned(), routing_key)]);
                DryRunSource::Exchange(exchange)
            }
            _ => {
                let detail = "give either `topic`, or `exchange` with an optional `routing_key`";
                return Err(Problem::conflict("invalid_argument", detail).at("topic"));
            }
        };
        Ok(dry_run::DryRunRequest { source, headers, payload_bytes: self.payload_bytes.unwrap_or(0) })
    }
}

/// What a publish would do now. It names only what the caller may monitor, and cuts names and keys to 255 bytes.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct DryRun {
    /// One sentence about the outcome.
    pub summary: String,
    /// The `code` of the error with which the publish would be rejected. No target would get the message then.
    #[cfg_attr(test, schema(required))]
    pub rejection: Option<String>,
    /// Whether the message has no target at all, not even a hidden one.
    pub unroutable: bool,
    /// The first 100 targets. Those that would not take the message come first.
    pub targets: Vec<DryRunTarget>,
    /// Number of further targets that the caller may monitor.
    pub more_targets: u32,
    /// Number of targets that the caller may not monitor, or null if the caller may not publish.
    #[cfg_attr(test, schema(required))]
    pub hidden_targets: Option<u32>,
    /// The first 100 routes that match.
    pub routes: Vec<DryRunRoute>,
    /// The 10 routes that are nearest to matching, the nearest first.
    pub misses: Vec<DryRunRoute>,
}

/// An inbox, a queue or a retained topic that a publish would reach.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct DryRunTarget {
    /// The target.
    pub place: DryRunPlace,
    /// What would happen to its copy.
    pub outcome: DryRunOutcome,
    /// Whether it is an offline MQTT session, or a shared subscription whose members are all offline.
    pub offline: bool,
    /// Describes the outcome for a person.
    pub text: String,
}

/// A subscription, a binding or another way in which a message is passed on.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct DryRunRoute {
    /// Its kind.
    pub kind: DryRunRouteKind,
    /// The exchange at which it starts, or null if it starts at the topic.
    #[cfg_attr(test, schema(required))]
    pub exchange: Option<String>,
    /// The key of a binding, or the filter of a subscription or a retained topic.
    pub key: String,
    /// Where it leads.
    pub to: DryRunPlace,
    /// What it would do.
    pub status: DryRunStatus,
    /// The arguments of a binding that the message's headers do not match.
    pub unmatched: BTreeMap<String, serde_json::Value>,
    /// Names the route for a person.
    pub title: String,
    /// Describes the status for a person.
    pub text: String,
}

fn summary(run: &dry_run::DryRun) -> String {
    if let Some(rejection) = run.rejection {
        return format!("The publish would be rejected: {rejection}.");
    }
    if run.is_unroutable {
        return "The message is unroutable: it has no target, and would be discarded.".to_owned();
    }
    let hidden = run.hidden_targets.unwrap_or(0) as usize;
    let mut text = match run.targets.len() + run.more_targets as usize + hidden {
        0 => "The message has targets".to_owned(),
        1 => "The message has 1 target".to_owned(),
        targets => format!("The message has {targets} targets"),
    };
    match run.hidden_targets {
        Some(0) => {}
        Some(hidden) => text += &format!(", of which you may not monitor {hidden}"),
        None if run.targets.is_empty() && run.more_targets == 0 => text += " that you may not monitor",
        None => text += " that you may monitor",
    }
    text + "."
}

impl From<dry_run::DryRun> for DryRun {
    fn from(run: dry_run::DryRun) -> Self {
        let target = |it: dry_run::DryRunTarget| DryRunTarget {
            text: it.text().to_owned(),
            place: it.place,
            outcome: it.outcome,
            offline: it.is_offline,
        };
        Self {
            summary: summary(&run),
            rejection: run.rejection.map(|rejection| Problem::from(rejection).code.into()),
            unroutable: run.is_unroutable,
            targets: run.targets.into_iter().map(target).collect(),
            more_targets: run.more_targets,
            hidden_targets: run.hidden_targets,
            routes: run.routes.into_iter().map(Into::into).collect(),
            misses: run.misses.into_iter().map(Into::into).collect(),
        }
    }
}

impl From<dry_run::DryRunRoute> for DryRunRoute {
    fn from(route: dry_run::DryRunRoute) -> Self {
        Self {
            title: route.title(),
            text: route.text(),
            kind: route.kind,
            exchange: route.exchange,
            key: route.key,
            to: route.to,
            status: route.status,
            unmatched: show_arguments(route.unmatched),
        }
    }
}
