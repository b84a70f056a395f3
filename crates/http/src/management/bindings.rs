//! `/api/bindings`, and the bindings of one queue or exchange.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use restante_proto::Name;
use restante_proto::routing::{Binding, BindingTarget, RoutingAnswer, RoutingChange, RoutingQuery};
use restante_proto::wire::frame;
use serde_json::{Value as Json, json};
use xxhash_rust::xxh3::xxh3_64;

use super::access::{Host, PAGE_SIZE, unexpected_answer};
use super::error::ApiError;
use super::fields::{Fields, arguments_json};
use super::listing::check_count;
use super::{Answer, queues};

/// The characters that RabbitMQ escapes in a properties key.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'.').remove(b'-').remove(b'_');

/// The source and the target that a path names.
#[derive(Default)]
pub(super) struct Ends {
    source: Option<Name>,
    target: Option<BindingTarget>,
}

impl Ends {
    pub fn from(exchange: &str) -> Result<Self, ApiError> {
        Ok(Self { source: Some(Name::new(exchange)?), target: None })
    }

    /// `kind` is `q` for a queue, and `e` for an exchange.
    pub fn to(kind: &str, name: &str) -> Result<Self, ApiError> {
        let target = match kind {
            "q" => BindingTarget::Queue(Name::new(name)?),
            "e" => BindingTarget::Exchange(Name::new(name)?),
            _ => return Err(ApiError::bad_request("the destination's type must be q or e")),
        };
        Ok(Self { source: None, target: Some(target) })
    }

    pub fn between(source: &str, kind: &str, target: &str) -> Result<Self, ApiError> {
        Ok(Self { source: Self::from(source)?.source, ..Self::to(kind, target)? })
    }
}

/// Identifies a binding among those between its ends: its routing key or `~`, followed by a hash of its arguments if it has any.
fn properties_key(binding: &Binding) -> String {
    let key = utf8_percent_encode(&binding.key, ESCAPED).to_string();
    match (binding.arguments.is_empty(), key.is_empty()) {
        (true, true) => "~".to_owned(),
        (true, false) => key,
        (false, _) => format!("{key}~{:016x}", xxh3_64(&frame::encode(&binding.arguments))),
    }
}

fn binding_json(host: &Host, source: &str, binding: &Binding) -> Json {
    json!({
        "source": source,
        "vhost": host.name,
        "destination": binding.target.name().as_str(),
        "destination_type": if let BindingTarget::Queue(_) = binding.target { "queue" } else { "exchange" },
        "routing_key": binding.key,
        "arguments": arguments_json(binding.arguments.clone()),
        "properties_key": properties_key(binding),
    })
}

/// The binding that every queue has to the default exchange.
fn default_binding(host: &Host, queue: &Name) -> Json {
    let target = BindingTarget::Queue(queue.clone());
    binding_json(host, "", &Binding { source: queue.clone(), target, key: queue.to_string(), arguments: [].into() })
}

async fn read(host: &Host, Ends { source, target }: &Ends) -> Result<Vec<Binding>, ApiError> {
    let mut bindings: Vec<Binding> = Vec::new();
    loop {
        let after = bindings.last().cloned();
        let query = RoutingQuery::Bindings { source: source.clone(), target: target.clone(), after, limit: PAGE_SIZE };
        let RoutingAnswer::Bindings(page, more) = host.ask_routing(query).await? else {
            return Err(unexpected_answer());
        };
        bindings.extend(page.into_iter().map(|info| info.binding));
        check_count(bindings.len())?;
        if !more {
            return Ok(bindings);
        }
    }
}

/// The bindings that were added, without those of the default exchange.
pub(super) async fn list_added(host: &Host, ends: &Ends) -> Result<Vec<Json>, ApiError> {
    Ok(read(host, ends).await?.iter().map(|binding| binding_json(host, &binding.source, binding)).collect())
}

pub(super) async fn list(host: &Host, ends: Ends) -> Result<Vec<Json>, ApiError> {
    let mut items = Vec::new();
    match (&ends.source, &ends.target) {
        (None, None) => {
            let mut pages = queues::Pages::default();
            while let Some(queues) = pages.next(host).await? {
                items.extend(queues.iter().map(|queue| default_binding(host, &queue.name)));
                check_count(items.len())?;
            }
        }
        (None, Some(BindingTarget::Queue(queue))) => {
            queues::get(host, queue).await?;
            items.push(default_binding(host, queue));
        }
        _ => {}
    }
    items.append(&mut list_added(host, &ends).await?);
    Ok(items)
}

/// Finds the binding with this properties key. A client that escapes a routing key only once has the same effect as in RabbitMQ.
async fn find(host: &Host, ends: &Ends, key: &str) -> Result<Binding, ApiError> {
    let has_key = |it: &Binding| properties_key(it) == key || (it.arguments.is_empty() && it.key == key);
    read(host, ends).await?.into_iter().find(has_key).ok_or_else(ApiError::not_found)
}

pub(super) async fn get(host: &Host, ends: Ends, key: &str) -> Result<Json, ApiError> {
    find(host, &ends, key).await.map(|binding| binding_json(host, &binding.source, &binding))
}

pub(super) async fn add(host: &Host, Ends { source, target }: Ends, body: Fields) -> Result<Answer, ApiError> {
    let (source, target) = source.zip(target).ok_or_else(ApiError::not_found)?;
    let key = body.text("routing_key")?.unwrap_or_default().to_owned();
    let binding = Binding { source, target, key, arguments: body.arguments("arguments")? };
    host.change(RoutingChange::Bind(binding)).await.map(|_| Answer::Created)
}

pub(super) async fn delete(host: &Host, ends: Ends, key: &str) -> Result<Answer, ApiError> {
    Answer::deleted(host.change(RoutingChange::Unbind(find(host, &ends, key).await?)).await?)
}
