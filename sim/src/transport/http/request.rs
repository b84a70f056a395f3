//! A request, before it has a server and credentials.

use std::time::Duration;

use bytes::Bytes;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use restante_proto::messaging::retention::{Bookmark, Start};
use restante_proto::messaging::sharing::Address;
use serde_json::{Map, Value, json};

const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// Builds a [`Request`] from a method and a path template of the OpenAPI document, and the template's arguments.
macro_rules! route {
    ($route:literal $(, $argument:expr)*) => {
        $crate::transport::http::request::Request::new($route, &[$($argument.to_string()),*])
    };
}
pub(super) use route;

/// What a client may do after an attempt whose outcome is unknown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Retry {
    /// Give up, because the request could take effect twice.
    Never,
    /// Repeat the request. A later error says nothing about the lost attempt.
    Idempotent,
    /// Repeat the request, and forget the lost attempt.
    Freely,
}

#[derive(Debug, Clone)]
pub(super) struct Request {
    /// The method and the path template.
    pub route: &'static str,
    line: String,
    pub query: Map<String, Value>,
    pub headers: Vec<(String, String)>,
    /// The body, unless it is null.
    pub json: Value,
    /// The body, if `json` is null.
    pub raw: Bytes,
    pub retry: Retry,
    /// How long the server may take on top of a round trip.
    pub wait: Duration,
    /// How long the server may send nothing, if that is less than the time for the whole response.
    pub silence: Option<Duration>,
}

impl Request {
    pub fn new(route: &'static str, arguments: &[String]) -> Self {
        let mut arguments = arguments.iter();
        let segments = route.split('/').map(|segment| match segment.starts_with('{') {
            true => escape(arguments.next().expect("each path parameter has an argument")),
            false => segment.to_owned(),
        });
        let line = segments.collect::<Vec<_>>().join("/");
        let retry = if route.starts_with("GET") { Retry::Freely } else { Retry::Never };
        let query = Default::default();
        let headers = Default::default();
        let json = Default::default();
        let raw = Default::default();
        let wait = Default::default();
        Self { route, line, query, headers, json, raw, retry, wait, silence: None }
    }

    /// Adds the fields of an object that are not null to the query.
    pub fn query(mut self, parameters: Value) -> Self {
        if let Value::Object(parameters) = compact(parameters) {
            self.query.extend(parameters);
        }
        self
    }

    pub fn header(mut self, name: &str, value: impl Into<String>) -> Self {
        self.headers.push((name.to_owned(), value.into()));
        self
    }

    /// Sets the body to the fields of an object that are not null.
    pub fn body(self, json: Value) -> Self {
        self.exact_body(compact(json))
    }

    /// Sets a body in which null has a meaning.
    pub fn exact_body(self, json: Value) -> Self {
        Self { json, ..self }
    }

    pub fn retry(self, retry: Retry) -> Self {
        Self { retry, ..self }
    }

    /// Makes it a long poll.
    pub fn wait(self, wait: Duration) -> Self {
        Self { wait, ..self }.query(json!({ "wait": wait.as_secs_f64() }))
    }

    pub fn is_legacy(&self) -> bool {
        !self.route.contains(" /v1/")
    }

    /// Whether all of its integers are within the range that the API accepts.
    pub fn is_expressible(&self) -> bool {
        fn fits(value: &Value) -> bool {
            value.as_object().map_or(!value.is_u64() || value.is_i64(), |fields| fields.values().all(fits))
        }
        let in_path = self.line.split('/').filter_map(|segment| segment.parse::<u64>().ok());
        fits(&self.json) && self.query.values().all(fits) && in_path.max() <= Some(i64::MAX as u64)
    }

    /// The request line and the headers, with the blank line after them.
    pub fn head(&self) -> String {
        let mut head = self.line.clone();
        for (index, (name, value)) in self.query.iter().enumerate() {
            let value = value.as_str().map_or_else(|| value.to_string(), escape);
            head.extend([if index == 0 { "?" } else { "&" }, name, "=", &value]);
        }
        head.push_str(" HTTP/1.1\r\nhost: localhost\r\n");
        head.extend(self.headers.iter().flat_map(|(name, value)| [name, ": ", value, "\r\n"]));
        head + "\r\n"
    }
}

pub(super) fn escape(text: &str) -> String {
    utf8_percent_encode(text, RESERVED).to_string()
}

/// Removes the fields of an object that are null.
pub(super) fn compact(mut object: Value) -> Value {
    if let Value::Object(fields) = &mut object {
        fields.retain(|_, value| !value.is_null());
    }
    object
}

/// Adds the fields of the object `more` to `object`.
pub(super) fn merge(mut object: Value, more: Value) -> Value {
    if let (Value::Object(fields), Value::Object(more)) = (&mut object, more) {
        fields.extend(more);
    }
    object
}

/// The query parameter that names a destination.
pub(super) fn destination(address: &Address) -> Value {
    match address {
        Address::Inbox(name) => json!({ "to": name }),
        Address::Queue(name) => json!({ "queue": name }),
        Address::Topic(name) => json!({ "topic": name }),
        Address::Broadcast => json!({ "all": "clients" }),
    }
}

/// The query parameter or field that names a place in a retained topic.
pub(super) fn place(start: &Start, omits_default: bool) -> Value {
    match start {
        Start::Earliest if omits_default => json!({}),
        Start::Earliest => json!({ "start": "earliest" }),
        Start::Latest => json!({ "start": "latest" }),
        Start::Offset(offset) => json!({ "offset": offset }),
        Start::Time(time) => json!({ "time": time.to_string() }),
        Start::Bookmark(Bookmark { log, after }) => json!({ "bookmark": format!("{}:{}", log.0, after.0) }),
    }
}
