//! The statuses and options of the OpenAPI document, and which of the options a run has used.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use serde_json::Value;

use super::decode::items;
use super::request::Request;
use crate::env::context;

/// The legacy routes, which the document lacks, with their query parameters or fields.
const LEGACY_ROUTES: [(&str, &str); 5] = [
    ("POST /register", "client_id port server"),
    ("POST /share", "sender_id receiver_id message message_base64"),
    ("POST /check_and_move", "client_id new_port server"),
    ("GET /inbox/{name}", "after limit wait registration epoch"),
    ("POST /inbox/{name}/ack", "registration epoch up_to ranges"),
];

static DOCUMENT: LazyLock<Value> =
    LazyLock::new(|| serde_json::from_str(restante_http::OPENAPI_DOCUMENT).expect("the document is valid JSON"));

static OPTIONS: LazyLock<BTreeSet<String>> = LazyLock::new(|| {
    let mut options = BTreeSet::new();
    let frames = ["ClientFrame", "QueueClientFrame"].map(|name| &DOCUMENT["components"]["schemas"][name]["oneOf"]);
    let mut schemas: Vec<_> = frames.into_iter().flat_map(items).collect();
    for (path, item) in fields(&DOCUMENT["paths"]) {
        for (method, operation) in fields(item) {
            let route = format!("{} {path}", method.to_uppercase());
            let parameters = items(&operation["parameters"]).iter().filter(|it| it["in"] != "path");
            options.extend(parameters.filter_map(|it| Some(format!("{route} {}", it["name"].as_str()?))));
            options.insert(route);
            schemas.push(body_schema(operation));
        }
    }
    for schema in schemas.into_iter().filter_map(name_of) {
        let properties = fields(&DOCUMENT["components"]["schemas"][schema]["properties"]);
        options.extend(properties.map(|(field, _)| format!("{schema} {field}")));
    }
    for (route, names) in LEGACY_ROUTES {
        options.extend(names.split(' ').map(|name| format!("{route} {name}")));
    }
    options
});

/// Every HTTP route, every parameter of a route, and every field of a request body or a WebSocket frame.
pub fn options() -> BTreeSet<&'static str> {
    OPTIONS.iter().map(String::as_str).collect()
}

/// Adds the options of `request` to the run's coverage.
pub(super) fn record_request(request: &Request) {
    record(request.route);
    for name in request.query.keys().chain(request.headers.iter().map(|(name, _)| name)) {
        record(&format!("{} {name}", request.route));
    }
    record_fields(name_of(body_schema(operation(request.route))).unwrap_or(request.route), &request.json);
}

/// Adds the fields of an object of this schema to the run's coverage.
pub(super) fn record_fields(schema: &str, object: &Value) {
    fields(object).for_each(|(field, _)| record(&format!("{schema} {field}")));
}

/// Whether the document lists `status` for a route of `/v1`.
pub(super) fn has_status(route: &str, status: u16) -> bool {
    operation(route)["responses"].get(status.to_string()).is_some()
}

fn record(option: &str) {
    if let Some(option) = OPTIONS.get(option) {
        context::with(|run| run.record_option(option));
    }
}

fn operation(route: &str) -> &'static Value {
    let (method, path) = route.split_once(' ').expect("a route has a method and a path");
    &DOCUMENT["paths"][path][method.to_lowercase()]
}

fn body_schema(operation: &Value) -> &Value {
    &operation["requestBody"]["content"]["application/json"]["schema"]
}

fn name_of(schema: &Value) -> Option<&str> {
    schema["$ref"].as_str()?.rsplit('/').next()
}

fn fields(object: &Value) -> impl Iterator<Item = (&String, &Value)> {
    object.as_object().into_iter().flatten()
}
