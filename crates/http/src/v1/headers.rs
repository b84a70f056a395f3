//! The request headers that concern a message: its idempotency key, trace context and CloudEvents attributes.

use std::collections::BTreeMap;

use axum::http::StatusCode;
use axum::http::header::{CONTENT_ENCODING, CONTENT_TYPE, HeaderMap};
use restante_proto::limits::IDEMPOTENCY_KEY_BYTES_MAX;
use restante_proto::request::command::TRACE_HEADERS;
use serde::Deserialize;

use super::model::media_type;
use super::problem::Problem;
use super::strict::parse_object;
use crate::transport::request_id::trace_of;

const IDEMPOTENCY_KEY: &str = "Idempotency-Key";
/// Headers that a message never keeps, because its consumers could use them to act as the sender.
const CREDENTIALS: [&str; 3] = ["authorization", "cookie", "proxy-authorization"];
/// The attributes that every CloudEvent has.
const EVENT_ATTRIBUTES: [&str; 4] = ["specversion", "id", "source", "type"];

/// The request's W3C Trace Context, as message headers. Empty unless `traceparent` is valid, as the standard requires.
#[derive(Debug, Default)]
pub(crate) struct Trace(pub BTreeMap<String, String>);

impl Trace {
    pub fn of(headers: &HeaderMap) -> Self {
        let parents: Vec<_> = headers.get_all(TRACE_HEADERS[0]).iter().collect();
        if !matches!(parents[..], [parent] if trace_of(parent).is_some()) {
            return Self::default();
        }
        let header = |name: &str| Some((name.to_owned(), joined(headers, name).ok()??));
        Self(TRACE_HEADERS.into_iter().filter_map(header).collect())
    }
}

/// Returns the values of a header, separated by commas as in RFC 9110.
fn joined(headers: &HeaderMap, name: &str) -> Result<Option<String>, Problem> {
    let values = headers.get_all(name).iter().map(|value| std::str::from_utf8(value.as_bytes()));
    let values: Vec<&str> =
        values.collect::<Result<_, _>>().map_err(|_| Problem::invalid_field(name, "must be UTF-8"))?;
    Ok((!values.is_empty()).then(|| values.join(", ")))
}

/// Returns the content type of a request whose body becomes a message.
pub(super) fn content_type(headers: &HeaderMap) -> Result<Option<String>, Problem> {
    // The encoding is not stored, so the recipient would mistake compressed bytes for the payload.
    if headers.get(CONTENT_ENCODING).is_some_and(|coding| coding != "identity") {
        let detail = "`Content-Encoding` is not supported; send the body uncompressed";
        let problem = Problem::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, "unsupported_media_type", detail);
        return Err(problem.at("Content-Encoding"));
    }
    match joined(headers, CONTENT_TYPE.as_str())? {
        Some(text) if text.len() > 255 => Err(Problem::invalid_field("Content-Type", "must have at most 255 bytes")),
        text => Ok(text.filter(|text| !text.is_empty())),
    }
}

/// Returns the request headers that go with a raw payload: the attributes of a CloudEvent in binary mode, and those in
/// the comma-separated list `keep`. Values stay as they were sent, so that a CloudEvents library can decode them.
pub(super) fn kept(headers: &HeaderMap, keep: Option<&str>) -> Result<BTreeMap<String, String>, Problem> {
    let attributes = headers.keys().map(|name| name.as_str()).filter(|name| name.starts_with("ce-"));
    let mut kept = BTreeMap::new();
    for name in attributes.chain(keep.into_iter().flat_map(|list| list.split(','))).map(str::to_ascii_lowercase) {
        if name.is_empty() || !name.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_')) {
            return Err(Problem::invalid_field("keep_headers", "must be header names separated by commas"));
        }
        if CREDENTIALS.contains(&name.as_str()) {
            return Err(Problem::invalid_field("keep_headers", format!("must not have `{name}`, a credential")));
        }
        kept.extend(joined(headers, &name)?.map(|value| (name, value)));
    }
    Ok(kept)
}

/// The required attributes of a CloudEvent in structured mode, in the order of [`EVENT_ATTRIBUTES`].
#[derive(Deserialize)]
struct Event {
    specversion: Option<String>,
    id: Option<String>,
    source: Option<String>,
    r#type: Option<String>,
}

/// Rejects a request that declares itself a CloudEvent, but lacks an attribute without which no consumer can read it.
pub(super) fn check_cloud_event(headers: &HeaderMap, content_type: Option<&str>, body: &[u8]) -> Result<(), Problem> {
    let missing = if content_type.is_some_and(|text| media_type(text) == "application/cloudevents+json") {
        let Event { specversion, id, source, r#type } = parse_object(body)?;
        let is_given = [specversion, id, source, r#type].map(|value| value.is_some_and(|value| !value.is_empty()));
        EVENT_ATTRIBUTES.into_iter().zip(is_given).find(|(_, is_given)| !is_given).map(|(name, _)| name.to_owned())
    } else if headers.contains_key("ce-specversion") {
        let mut names = EVENT_ATTRIBUTES.into_iter().map(|name| format!("ce-{name}"));
        names.find(|name| headers.get(name).is_none_or(|value| value.is_empty()))
    } else {
        None
    };
    missing
        .map_or(Ok(()), |name| Err(Problem::invalid_field(&name, "is required in a CloudEvent, and cannot be empty")))
}

/// Returns the `Idempotency-Key`. The IETF draft makes it a quoted string (RFC 8941), but most clients omit the quotes.
pub(super) fn idempotency_key(headers: &HeaderMap) -> Result<Option<String>, Problem> {
    let mut given = headers.get_all(IDEMPOTENCY_KEY).iter();
    let Some(value) = given.next() else { return Ok(None) };
    if given.next().is_some() {
        return Err(Problem::invalid_field(IDEMPOTENCY_KEY, "must appear only once"));
    }
    let text = String::from_utf8_lossy(value.as_bytes());
    let key = match text.strip_prefix('"') {
        None => text.into_owned(),
        Some(quoted) => unquote(quoted).ok_or_else(|| {
            Problem::invalid_field(
                IDEMPOTENCY_KEY,
                r#"must end at its closing quote; write `"` as `\"` and `\` as `\\`"#,
            )
        })?,
    };
    check_key(IDEMPOTENCY_KEY, &key).map(|()| Some(key))
}

/// Decodes a quoted string, given without its opening quote.
fn unquote(quoted: &str) -> Option<String> {
    let mut characters = quoted.chars();
    let mut text = String::new();
    loop {
        match characters.next()? {
            '"' => return characters.next().is_none().then_some(text),
            '\\' => text.push(characters.next().filter(|escaped| matches!(escaped, '"' | '\\'))?),
            character => text.push(character),
        }
    }
}

/// Validates the idempotency key in `field`.
pub(super) fn check_key(field: &str, key: &str) -> Result<(), Problem> {
    if (1..=IDEMPOTENCY_KEY_BYTES_MAX).contains(&key.len()) && key.bytes().all(|byte| matches!(byte, b' '..=b'~')) {
        return Ok(());
    }
    let rule = format!("must have 1 to {IDEMPOTENCY_KEY_BYTES_MAX} printable ASCII characters, such as a UUID");
    Err(Problem::invalid_field(field, rule))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(pairs: &[(&str, &str)]) -> HeaderMap {
        pairs.iter().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect()
    }

    #[test]
    fn idempotency_key_may_be_quoted() {
        let key = |value| idempotency_key(&headers(&[("idempotency-key", value)]));
        for (value, expected) in [("a/b=", "a/b="), (r#""a/b=""#, "a/b="), (r#""a \"b\\""#, r#"a "b\"#)] {
            assert_eq!(key(value), Ok(Some(expected.to_owned())));
        }
        for invalid in ["", r#""""#, r#""a"#, r#""a"b"#, r#""\n""#, "é", "a\tb"] {
            assert_eq!(key(invalid).unwrap_err().field.as_deref(), Some(IDEMPOTENCY_KEY), "{invalid}");
        }
    }

    #[test]
    fn trace_state_needs_a_valid_parent() {
        let parent = ("traceparent", "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01");
        let trace = Trace::of(&headers(&[parent, ("tracestate", "a=1"), ("tracestate", "b=2")])).0;
        assert_eq!((trace["traceparent"].as_str(), trace["tracestate"].as_str()), (parent.1, "a=1, b=2"));
        assert!(Trace::of(&headers(&[("traceparent", "x"), ("tracestate", "a=1")])).0.is_empty());
        assert!(Trace::of(&headers(&[parent, parent])).0.is_empty());
    }

    #[test]
    fn only_event_attributes_and_listed_headers_are_kept() {
        let given = headers(&[("ce-id", "1"), ("x-event", "push"), ("x-other", "a"), ("cookie", "a=b")]);
        let names: Vec<String> = kept(&given, Some("X-Event,absent")).unwrap().into_keys().collect();
        assert_eq!(names, ["ce-id", "x-event"]);
        for invalid in ["Cookie", "", "a,", "a b"] {
            assert!(kept(&given, Some(invalid)).is_err(), "{invalid}");
        }
    }
}
