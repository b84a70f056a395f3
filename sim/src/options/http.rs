//! The options of HTTP requests and WebSocket frames.
//!
//! A request is treated as one JSON object with the members `query`, `header` and `body`. Its options are the paths to
//! its scalars, with the value for booleans and enums, and the optional fields that are absent.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use restante_http::legacy::Fields;
use serde_json::{Map, Value, json};

use super::native::field_names;

/// The request headers that the middleware of all `/v1` routes reads. OpenAPI cannot describe them.
const COMMON_HEADERS: [&str; 6] =
    ["accept", "content-encoding", "origin", "sec-fetch-site", "traceparent", "x-request-id"];

/// The legacy routes, which are not in the OpenAPI document, with their query parameters or JSON fields. A `?` marks
/// the optional ones.
const LEGACY_ROUTES: [(&str, &[&str]); 5] = [
    ("POST /register", &["client_id", "port?", "server?"]),
    ("POST /share", &["sender_id", "receiver_id", "message?", "message_base64?"]),
    ("POST /check_and_move", &["client_id", "new_port?", "server?"]),
    ("GET /inbox/{name}", &["after?", "limit?", "wait?", "registration?", "epoch?"]),
    ("POST /inbox/{name}/ack", &["registration", "epoch", "up_to?", "ranges?"]),
];

static API: LazyLock<Api> = LazyLock::new(Api::derive);

#[derive(Default)]
struct Api {
    /// The method and path template of each route, such as `GET /v1/clients/{name}`.
    routes: Vec<String>,
    options: BTreeSet<String>,
    /// The optional fields of the object at each path.
    optional: BTreeMap<String, BTreeSet<String>>,
}

/// All options of requests and frames.
pub(super) fn all() -> BTreeSet<String> {
    API.options.clone()
}

impl Api {
    fn derive() -> Self {
        let document = serde_json::from_str::<Value>(restante_http::OPENAPI_DOCUMENT);
        let document = document.expect("the OpenAPI document is valid JSON");
        let mut api = Self::default();
        for (path, item) in members(&document["paths"]) {
            for (method, operation) in members(item) {
                api.add_operation(&document, format!("{} {path}", method.to_uppercase()), operation);
            }
        }
        for variant in elements(&document["components"]["schemas"]["ClientFrame"]["oneOf"]) {
            let mut untyped = Self::default();
            untyped.add_schema(&document, "", variant);
            let kind = untyped.options.iter().find_map(|option| option.strip_prefix(".type="));
            let kind = kind.expect("every WebSocket frame has a type");
            api.add_schema(&document, &format!("WebSocket {kind} frame"), variant);
        }
        api.options.extend(COMMON_HEADERS.map(|name| format!("any route header.{name}")));
        api.add_legacy_routes();
        api
    }

    fn add_operation(&mut self, document: &Value, route: String, operation: &Value) {
        for parameter in elements(&operation["parameters"]) {
            let (Some(place @ ("query" | "header")), Some(name)) =
                (parameter["in"].as_str(), parameter["name"].as_str())
            else {
                continue;
            };
            let (parent, is_required) = (format!("{route} {place}"), parameter["required"] == true);
            self.add_field(document, &parent, &name.to_lowercase(), &parameter["schema"], is_required);
        }
        for (_, content) in members(&operation["requestBody"]["content"]) {
            self.add_schema(document, &format!("{route} body"), &content["schema"]);
        }
        self.options.insert(route.clone());
        self.routes.push(route);
    }

    fn add_legacy_routes(&mut self) {
        let mut unlisted = field_names(&Fields::default());
        for (route, fields) in LEGACY_ROUTES {
            let parent = format!("{route} {}", if route.starts_with("GET") { "query" } else { "body" });
            for field in fields {
                let name = field.trim_end_matches('?');
                let pairs = json!({ "items": { "items": {} } });
                let schema = if name == "ranges" { &pairs } else { &Value::Null };
                self.add_field(&Value::Null, &parent, name, schema, name == *field);
                unlisted.retain(|other| other != name);
            }
            self.routes.push(route.to_owned());
        }
        // No request has these options, so a new field stays missing until it is listed.
        self.options.extend(unlisted.iter().map(|name| format!("legacy field {name}, which LEGACY_ROUTES lacks")));
    }

    fn add_field(&mut self, document: &Value, parent: &str, name: &str, schema: &Value, is_required: bool) {
        if !is_required {
            self.options.insert(format!("{parent}.{name} absent"));
            self.optional.entry(parent.to_owned()).or_default().insert(name.to_owned());
        }
        self.add_schema(document, &format!("{parent}.{name}"), schema);
    }

    fn add_schema(&mut self, document: &Value, path: &str, schema: &Value) {
        if let Some(pointer) = schema["$ref"].as_str() {
            let target = document.pointer(pointer.trim_start_matches('#'));
            return self.add_schema(document, path, target.expect("references point into the document"));
        }
        let parts: Vec<&Value> = ["oneOf", "anyOf", "allOf"].iter().flat_map(|key| elements(&schema[key])).collect();
        let has_type = |name: &str| schema["type"] == name || elements(&schema["type"]).any(|kind| kind == name);
        let alternatives = schema["pattern"].as_str().and_then(|text| text.strip_prefix("^(")?.strip_suffix(")$"));
        let alternatives = alternatives.filter(|text| text.chars().all(|c| c.is_alphabetic() || c == '|'));
        let mut values: Vec<&str> = elements(&schema["enum"]).filter_map(Value::as_str).collect();
        values.extend(alternatives.into_iter().flat_map(|text| text.split('|')));
        if has_type("boolean") {
            values.extend(["false", "true"]);
        }
        if !parts.is_empty() {
            parts.into_iter().for_each(|part| self.add_schema(document, path, part));
        } else if !values.is_empty() {
            self.options.extend(values.iter().map(|value| format!("{path}={value}")));
        } else if schema["properties"].is_object() {
            for (name, field) in members(&schema["properties"]) {
                let is_required = elements(&schema["required"]).any(|required| required == name.as_str());
                self.add_field(document, path, name, field, is_required);
            }
        } else if schema["additionalProperties"].is_object() {
            self.options.insert(format!("{path}.*"));
        } else if schema["items"].is_object() {
            self.add_schema(document, &format!("{path}[]"), &schema["items"]);
        } else if schema["type"] != "null" {
            self.options.insert(path.to_owned());
        }
    }
}

fn members(value: &Value) -> impl Iterator<Item = (&String, &Value)> {
    value.as_object().into_iter().flatten()
}

fn elements(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

/// Reports the options of a request, given its head and body. Some of the reported names may not be options.
pub(super) fn read_request(head: &str, body: &[u8], report: &mut dyn FnMut(&str)) {
    let mut words = head.split(' ');
    let (Some(method), Some(target)) = (words.next(), words.next()) else { return };
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    let matches = |route: &&String| {
        let template = route.strip_prefix(method).unwrap_or_default().trim_start();
        template.split('/').count() == path.split('/').count()
            && template.split('/').zip(path.split('/')).all(|(part, given)| part == given || part.starts_with('{'))
    };
    // A literal segment takes precedence over a parameter.
    let Some(route) = API.routes.iter().filter(matches).min_by_key(|route| route.matches('{').count()) else { return };
    report(route);
    let member = |(name, value): (&str, &str)| (name.to_lowercase(), Value::from(value));
    let query: Map<_, _> = query.split('&').filter_map(|pair| pair.split_once('=')).map(member).collect();
    let headers: Map<_, _> = head.lines().filter_map(|line| line.split_once(": ")).map(member).collect();
    for name in COMMON_HEADERS.iter().filter(|name| headers.contains_key(**name)) {
        report(&format!("any route header.{name}"));
    }
    read_value(&format!("{route} query"), &query.into(), report);
    read_value(&format!("{route} header"), &headers.into(), report);
    read_value(&format!("{route} body"), &serde_json::from_slice(body).unwrap_or_default(), report);
}

/// Like [`read_request`], for the payload of a WebSocket frame.
pub(super) fn read_frame(payload: &[u8], report: &mut dyn FnMut(&str)) {
    let frame: Value = serde_json::from_slice(payload).unwrap_or_default();
    read_value(&format!("WebSocket {} frame", frame["type"].as_str().unwrap_or_default()), &frame, report);
}

fn read_value(path: &str, value: &Value, report: &mut dyn FnMut(&str)) {
    match value {
        Value::Null => {}
        Value::Object(fields) => {
            for name in API.optional.get(path).into_iter().flatten().filter(|name| value[name.as_str()].is_null()) {
                report(&format!("{path}.{name} absent"));
            }
            if !fields.is_empty() {
                report(&format!("{path}.*"));
            }
            fields.iter().for_each(|(name, field)| read_value(&format!("{path}.{name}"), field, report));
        }
        Value::Array(items) => items.iter().for_each(|item| read_value(&format!("{path}[]"), item, report)),
        _ if API.options.contains(path) => report(path),
        Value::String(text) => report(&format!("{path}={text}")),
        other => report(&format!("{path}={other}")),
    }
}
