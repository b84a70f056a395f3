//! Dry runs over HTTP. Its response has only the code of a rejection, and no types for unmatched arguments.

use std::collections::BTreeMap;

use restante_proto::routing::dry_run::{DryRunRequest, DryRunSource};
use restante_proto::routing::headers::{EXCHANGE, ROUTING_KEY};
use serde_json::{Value, json};

use super::decode::{Decoded, each, pick};
use super::request::{Request, merge, route};

/// Orders the headers as the server does: by name, and the route of an exchange last.
pub(super) fn restrict(request: &mut DryRunRequest) {
    let mut headers = BTreeMap::from_iter(request.headers.drain(..));
    let mut route = Vec::new();
    if let DryRunSource::Exchange(exchange) = &request.source {
        headers.remove(EXCHANGE);
        let key = headers.remove(ROUTING_KEY).unwrap_or_default();
        route = vec![(EXCHANGE.to_owned(), exchange.clone()), (ROUTING_KEY.to_owned(), key)];
    }
    request.headers = headers.into_iter().chain(route).collect();
}

/// `None` for the default exchange, which HTTP cannot name.
pub(super) fn request(request: &DryRunRequest) -> Option<Request> {
    let headers = BTreeMap::from_iter(request.headers.iter().cloned());
    let source = match &request.source {
        DryRunSource::Topic(topic) => json!({ "topic": topic }),
        DryRunSource::Exchange(exchange) if exchange.is_empty() => return None,
        DryRunSource::Exchange(exchange) => json!({ "exchange": exchange, "routing_key": headers.get(ROUTING_KEY) }),
    };
    let message = json!({ "headers": headers, "payload_bytes": request.payload_bytes });
    Some(route!("POST /v1/dry-run").body(merge(source, message)))
}

/// The answer, with placeholders for `rejection` and `unmatched`.
pub(super) fn answer(json: &Value) -> Decoded<Value> {
    let target = |it: &Value| Ok(pick(it, "outcome place is_offline=offline"));
    let route = |it: &Value| Ok(merge(pick(it, "kind exchange key to status"), json!({ "unmatched": {} })));
    let lists = json!({
        "targets": each(&json["targets"], target)?,
        "routes": each(&json["routes"], route)?,
        "misses": each(&json["misses"], route)?,
    });
    Ok(json!({ "DryRun": merge(pick(json, "is_unroutable=unroutable more_targets hidden_targets"), lists) }))
}
