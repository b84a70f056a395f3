//! Exchanges, bindings, declared queues and AMQP connections.

use restante_proto::security::ownership::ObjectOwner;
use std::collections::BTreeMap;

use axum::http::StatusCode;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use restante_proto::routing::{
    self, Arguments, BindingInfo, BindingTarget, ConnectionInfo, DeclaredQueueInfo, ExchangeDeclaration, ExchangeInfo,
    ExchangeKind, QueueDeclaration, Value,
};
use restante_proto::wire::frame;
use serde::{Deserialize, Serialize};

use super::name;
use crate::v1::problem::Problem;

pub(crate) fn show_arguments(arguments: Arguments) -> BTreeMap<String, serde_json::Value> {
    let show = |value| match value {
        Value::Void => serde_json::Value::Null,
        Value::Bool(value) => value.into(),
        Value::Integer(value) => value.into(),
        Value::Text(text) | Value::Other(_, text) => text.into(),
    };
    arguments.into_iter().map(|(name, value)| (name, show(value))).collect()
}

pub(crate) fn parse_arguments(arguments: BTreeMap<String, serde_json::Value>) -> Result<Arguments, Problem> {
    let parse = |(name, value): (String, serde_json::Value)| {
        let value = match value {
            serde_json::Value::Null => Value::Void,
            serde_json::Value::Bool(value) => Value::Bool(value),
            serde_json::Value::String(text) => Value::Text(text),
            other => Value::Integer(other.as_i64().ok_or_else(|| {
                let detail = format!("the argument {name} must be a string, an integer, a boolean or null");
                Problem::conflict("invalid_argument", detail).at("arguments")
            })?),
        };
        Ok((name, value))
    };
    arguments.into_iter().map(parse).collect()
}

/// The properties of an exchange.
#[derive(Debug, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema), schema(examples(json!({"type": "topic"}))))]
#[serde(deny_unknown_fields)]
pub struct ExchangeRequest {
    /// How it routes.
    pub r#type: ExchangeKind,
    /// The flag that AMQP clients must declare. Defaults to true. The exchange is durable either way.
    pub durable: Option<bool>,
    /// Whether it is deleted with its last binding.
    pub auto_delete: Option<bool>,
    /// Whether only other exchanges may pass messages to it.
    pub internal: Option<bool>,
    /// The exchange that routes the messages which match no binding.
    pub alternate: Option<String>,
    /// Whether a message with the header `x-delay` is routed only after that many milliseconds, as by RabbitMQ's `x-delayed-message`.
    pub delayed: Option<bool>,
}

impl From<ExchangeRequest> for ExchangeDeclaration {
    fn from(request: ExchangeRequest) -> Self {
        Self {
            kind: request.r#type,
            durable: request.durable.unwrap_or(true),
            auto_delete: request.auto_delete.unwrap_or_default(),
            internal: request.internal.unwrap_or_default(),
            alternate: request.alternate,
            is_delayed: request.delayed.unwrap_or_default(),
        }
    }
}

/// An exchange, which routes messages to queues.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Exchange {
    /// Its name.
    pub name: String,
    /// How it routes.
    pub r#type: ExchangeKind,
    /// The flag that AMQP clients must declare. The exchange is durable either way.
    pub durable: bool,
    /// Whether it is deleted with its last binding.
    pub auto_delete: bool,
    /// Whether only other exchanges may pass messages to it.
    pub internal: bool,
    /// The exchange that routes the messages which match no binding.
    pub alternate: Option<String>,
    /// The user who has declared it.
    pub owner: Option<String>,
    /// Number of bindings of which it is the source.
    pub bindings: u64,
    /// Number of messages that were published or dead-lettered to it.
    pub published: u64,
    /// Number of those that matched no queue.
    pub unroutable: u64,
    /// Whether it delays the messages that have the header `x-delay`.
    pub delayed: bool,
    /// Number of messages that wait in it for their delay.
    pub delayed_messages: u64,
    /// The name of the policy that applies to it.
    pub policy: Option<String>,
    /// The alternate exchange that this policy gives it, unless it was declared with one.
    pub policy_alternate: Option<String>,
}

impl From<ExchangeInfo> for Exchange {
    fn from(
        ExchangeInfo { name, declaration, owner, bindings, published, unroutable, policy, delayed }: ExchangeInfo,
    ) -> Self {
        let ExchangeDeclaration { kind, durable, auto_delete, internal, alternate, is_delayed } = declaration;
        let policy_alternate = policy
            .as_ref()
            .filter(|_| alternate.is_none())
            .and_then(|it| it.definition.get(restante_proto::routing::arguments::ALTERNATE_EXCHANGE));
        let name = name.to_string();
        let owner = owner.map(|it| it.to_string());
        Self {
            name,
            r#type: kind,
            durable,
            auto_delete,
            internal,
            alternate,
            owner,
            bindings,
            published,
            unroutable,
            delayed: is_delayed,
            delayed_messages: delayed,
            policy_alternate: policy_alternate.map(ToString::to_string),
            policy: policy.map(|it| it.name.to_string()),
        }
    }
}

/// A page of exchanges.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Exchanges {
    /// The exchanges, in name order.
    pub exchanges: Vec<Exchange>,
    /// Whether more follow.
    pub more: bool,
}

/// A binding to add.
#[derive(Debug, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema), schema(examples(json!({"source": "orders", "target": "jobs", "key": "eu.#"}))))]
#[serde(deny_unknown_fields)]
pub struct BindingRequest {
    /// The exchange that passes messages on.
    #[cfg_attr(test, schema(pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255))]
    pub source: String,
    /// The queue or the exchange that receives them.
    #[cfg_attr(test, schema(pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255))]
    pub target: String,
    /// What `target` names. Defaults to `queue`.
    #[cfg_attr(test, schema(pattern = "^(queue|exchange)$"))]
    pub target_type: Option<String>,
    /// The routing key or pattern, of at most 255 bytes. Empty by default.
    pub key: Option<String>,
    /// For a headers exchange: the headers to match, and `x-match`. Values are strings, integers, booleans or null.
    #[serde(default)]
    pub arguments: BTreeMap<String, serde_json::Value>,
}

impl BindingRequest {
    pub(in crate::v1) fn binding(self) -> Result<routing::Binding, Problem> {
        let source = name("source", &self.source)?;
        let target = name("target", &self.target)?;
        let target = match self.target_type.as_deref() {
            None | Some("queue") => BindingTarget::Queue(target),
            Some("exchange") => BindingTarget::Exchange(target),
            Some(_) => return Err(Problem::invalid_field("target_type", "must be `queue` or `exchange`")),
        };
        Ok(routing::Binding {
            source,
            target,
            key: self.key.unwrap_or_default(),
            arguments: parse_arguments(self.arguments)?,
        })
    }
}

/// A rule by which an exchange passes messages on.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Binding {
    /// Identifies it in a URL.
    pub id: String,
    /// The exchange that passes messages on.
    pub source: String,
    /// The queue or the exchange that receives them.
    pub target: String,
    /// `queue` or `exchange`.
    pub target_type: String,
    /// The routing key or pattern.
    pub key: String,
    /// The headers to match, and `x-match`.
    pub arguments: BTreeMap<String, serde_json::Value>,
    /// The first of its owners, who is charged for it.
    pub owner: Option<String>,
    /// The users who have added it.
    pub owners: Vec<ObjectOwner>,
    /// Whether its target misses the messages, because none of its owners has the permissions.
    pub suspended: bool,
}

impl Binding {
    /// All fields together identify a binding, so its id is their encoding.
    pub(in crate::v1) fn parse_id(id: &str) -> Result<routing::Binding, Problem> {
        match frame::take(&URL_SAFE_NO_PAD.decode(id).unwrap_or_default()) {
            Ok((binding, [])) => Ok(binding),
            _ => Err(Problem::new(
                StatusCode::NOT_FOUND,
                "invalid",
                "invalid binding id; GET /v1/bindings lists the ids",
            )),
        }
    }
}

impl From<BindingInfo> for Binding {
    fn from(BindingInfo { binding, owner, owners, is_suspended }: BindingInfo) -> Self {
        Self {
            id: URL_SAFE_NO_PAD.encode(frame::encode(&binding)),
            source: binding.source.to_string(),
            target: binding.target.name().to_string(),
            target_type: binding.target.kind().name().to_owned(),
            key: binding.key,
            arguments: show_arguments(binding.arguments),
            owner: owner.map(|it| it.to_string()),
            owners,
            suspended: is_suspended,
        }
    }
}

/// A page of bindings.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Bindings {
    /// The bindings, by source and then by target.
    pub bindings: Vec<Binding>,
    /// Whether more follow.
    pub more: bool,
}

/// The properties that AMQP clients declare for a queue.
#[derive(Debug, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema), schema(examples(json!({"arguments": {"x-dead-letter-exchange": "failed"}}))))]
#[serde(deny_unknown_fields)]
pub struct AmqpQueueRequest {
    /// The flag that AMQP clients must declare. Defaults to true. The queue is durable either way.
    pub durable: Option<bool>,
    /// Whether it is deleted when its last consumer leaves.
    pub auto_delete: Option<bool>,
    /// Arguments such as `x-message-ttl`. Values are strings, integers, booleans or null.
    #[serde(default)]
    pub arguments: BTreeMap<String, serde_json::Value>,
}

impl AmqpQueueRequest {
    pub(in crate::v1) fn declaration(self) -> Result<QueueDeclaration, Problem> {
        let durable = self.durable.unwrap_or(true);
        let auto_delete = self.auto_delete.unwrap_or_default();
        Ok(QueueDeclaration { durable, auto_delete, exclusive: false, arguments: parse_arguments(self.arguments)? })
    }
}

/// The arguments that override those of a declared queue.
#[derive(Debug, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema), schema(examples(json!({"arguments": {"x-max-length": 100000}}))))]
#[serde(deny_unknown_fields)]
pub struct OverridesRequest {
    /// All overrides. Null turns a declared argument off.
    pub arguments: BTreeMap<String, serde_json::Value>,
}

impl OverridesRequest {
    pub(in crate::v1) fn overrides(self) -> Result<Arguments, Problem> {
        parse_arguments(self.arguments)
    }
}

/// A queue as AMQP clients see it.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct AmqpQueue {
    /// Whether it was created by a declaration. Otherwise it has its own retry policy and dead-letter queue.
    pub declared: bool,
    /// The flag that AMQP clients must declare. The queue is durable either way.
    pub durable: bool,
    /// Whether it is deleted when its last consumer leaves.
    pub auto_delete: bool,
    /// The id of the only connection that may use it.
    pub exclusive_to: Option<u64>,
    /// The declared arguments.
    pub arguments: BTreeMap<String, serde_json::Value>,
    /// The arguments that an operator has set in their place.
    pub overrides: BTreeMap<String, serde_json::Value>,
    /// The name of the policy that applies to it.
    pub policy: Option<String>,
    /// The arguments that are in effect.
    pub effective_arguments: BTreeMap<String, serde_json::Value>,
    /// Where each of those comes from.
    pub argument_sources: BTreeMap<String, restante_proto::routing::ArgumentSource>,
    /// Its arguments, and the keys of its policy, that have no effect.
    pub ignored_arguments: Vec<String>,
    /// Number of its dead letters that are yet to be routed.
    pub waiting_dead_letters: u64,
    /// The first few full queues for which they wait, with their numbers.
    pub waiting_for: BTreeMap<String, u64>,
    /// The users for whom its dead-letter exchange acts.
    pub route_owners: Vec<ObjectOwner>,
}

impl From<DeclaredQueueInfo> for AmqpQueue {
    fn from(info: DeclaredQueueInfo) -> Self {
        let declared = info.declaration.is_some();
        let effective = info.effective_arguments();
        let ignored_arguments = info.ignored_arguments();
        let declaration = info.declaration.unwrap_or_default();
        Self {
            declared,
            durable: declaration.durable || !declared,
            auto_delete: declaration.auto_delete,
            exclusive_to: info.exclusive_to.map(|(connection, _)| connection.0),
            arguments: show_arguments(declaration.arguments),
            overrides: show_arguments(info.overrides),
            policy: info.policy.map(|policy| policy.name.to_string()),
            argument_sources: effective.iter().map(|(name, (_, source))| (name.clone(), *source)).collect(),
            effective_arguments: show_arguments(
                effective.into_iter().map(|(name, (value, _))| (name, value)).collect(),
            ),
            ignored_arguments,
            waiting_dead_letters: info.waiting_dead_letters,
            waiting_for: info.waiting_for.into_iter().map(|(queue, count)| (queue.to_string(), count)).collect(),
            route_owners: info.route_owners,
        }
    }
}

/// The connection of an AMQP client.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct AmqpConnection {
    /// Its id.
    pub id: u64,
    /// The name that its application has given it, or empty.
    pub name: String,
    /// The client's library and its version.
    pub product: String,
    /// The client's network address.
    pub peer: String,
    /// The server that holds it.
    pub server: String,
    /// Its user.
    pub user: Option<String>,
    /// When it was opened, in RFC 3339.
    #[cfg_attr(test, schema(format = DateTime))]
    pub opened_at: String,
    /// Number of its consumers.
    pub consumers: u32,
    /// Number of messages that it holds.
    pub unacked: u64,
}

impl From<ConnectionInfo> for AmqpConnection {
    fn from(ConnectionInfo { id, server, user, label, opened_at, consumers, unacked }: ConnectionInfo) -> Self {
        let routing::ConnectionLabel { name, product, peer } = label;
        let server = server.to_string();
        let user = user.map(|it| it.to_string());
        let opened_at = opened_at.to_string();
        Self { id: id.0, name, product, peer, server, user, opened_at, consumers, unacked }
    }
}

/// A page of AMQP connections.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct AmqpConnections {
    /// The connections, oldest first.
    pub connections: Vec<AmqpConnection>,
    /// Whether more follow.
    pub more: bool,
}

/// How often a message was dead-lettered to an exchange from one queue, for one reason. AMQP has this in `x-death`.
#[derive(Debug, Clone, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Death {
    /// The queue.
    pub queue: String,
    /// `rejected`, `expired`, `maxlen` or `delivery_limit`.
    pub reason: String,
    /// How often.
    pub count: u64,
    /// When it first happened, in RFC 3339.
    #[cfg_attr(test, schema(format = DateTime))]
    pub at: String,
    /// The exchange through which the message had arrived then. Empty for the default exchange.
    pub exchange: String,
    /// Its routing key then.
    pub routing_key: String,
}

impl From<&routing::Death> for Death {
    fn from(death: &routing::Death) -> Self {
        Self {
            queue: death.queue.to_string(),
            reason: death.reason.name().to_owned(),
            count: death.count,
            at: death.at.to_string(),
            exchange: death.exchange.clone(),
            routing_key: death.routing_key.clone(),
        }
    }
}
