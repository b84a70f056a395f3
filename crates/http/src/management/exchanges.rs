//! `/api/exchanges`.

use restante_proto::Name;
use restante_proto::routing::{
    ExchangeDeclaration, ExchangeInfo, ExchangeKind, RoutingAnswer, RoutingChange, RoutingQuery,
};
use serde_json::{Value as Json, json};

use super::Answer;
use super::access::{Host, PAGE_SIZE, unexpected_answer};
use super::error::ApiError;
use super::fields::{Fields, arguments_json, without_nulls};
use super::listing::{Listing, check_count};

/// The name of the default exchange in a path.
pub(super) const DEFAULT_EXCHANGE: &str = "amq.default";

fn declaration_json(host: &Host, name: &str, declaration: &ExchangeDeclaration) -> Json {
    json!({
        "name": name,
        "vhost": host.name,
        "type": declaration.type_name(),
        "durable": declaration.durable,
        "auto_delete": declaration.auto_delete,
        "internal": declaration.internal,
        "arguments": arguments_json(declaration.arguments()),
    })
}

fn default_exchange(host: &Host) -> Json {
    declaration_json(host, "", &ExchangeDeclaration::new(ExchangeKind::Direct))
}

fn exchange_json(host: &Host, info: &ExchangeInfo) -> Json {
    let mut exchange = declaration_json(host, &info.name, &info.declaration);
    exchange["policy"] = json!(info.policy.as_ref().map(|policy| policy.name.as_str()));
    exchange["messages_delayed"] = json!(info.declaration.is_delayed.then_some(info.delayed));
    exchange["message_stats"] = json!({ "publish_in": info.published + info.delayed });
    without_nulls(exchange)
}

pub(super) async fn list(host: &Host) -> Result<Vec<Json>, ApiError> {
    let mut items = vec![default_exchange(host)];
    let mut after = None;
    loop {
        let query = RoutingQuery::Exchanges { after, limit: PAGE_SIZE };
        let RoutingAnswer::Exchanges(page, more) = host.ask_routing(query).await? else {
            return Err(unexpected_answer());
        };
        items.extend(page.iter().map(|info| exchange_json(host, info)));
        check_count(items.len())?;
        if !more {
            return Ok(items);
        }
        after = page.last().map(|info| info.name.clone());
    }
}

pub(super) async fn get(host: &Host, name: &str) -> Result<Json, ApiError> {
    if name == DEFAULT_EXCHANGE {
        return Ok(default_exchange(host));
    }
    match host.ask_routing(RoutingQuery::Exchange(Name::new(name)?)).await? {
        RoutingAnswer::Exchange(Some(info)) => Ok(exchange_json(host, &info)),
        _ => Err(ApiError::not_found()),
    }
}

pub(super) async fn declare(host: &Host, name: &str, body: Fields) -> Result<Answer, ApiError> {
    let declaration = ExchangeDeclaration {
        durable: body.flag("durable", true)?,
        auto_delete: body.flag("auto_delete", false)?,
        internal: body.flag("internal", false)?,
        ..ExchangeDeclaration::of_type(body.text("type")?.unwrap_or("direct"), &body.arguments("arguments")?)?
    };
    host.change(RoutingChange::DeclareExchange { name: Name::new(name)?, declaration }).await.map(Answer::declared)
}

pub(super) async fn delete(host: &Host, name: &str, query: &Listing) -> Result<Answer, ApiError> {
    let change = RoutingChange::DeleteExchange { name: Name::new(name)?, if_unused: query.flag("if-unused") };
    Answer::deleted(host.change(change).await?)
}
