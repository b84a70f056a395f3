//! JSON payloads, which are stored as the bytes that the sender wrote and never printed again from parsed values.

use std::borrow::Cow;
use std::fmt;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use restante_proto::limits;
use restante_proto::request::command::Headers;
use serde::de::{DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Visitor};
use serde_json::Value;
use serde_json::value::RawValue;

use super::CONTENT_TYPE;
use crate::v1::extract::has_few_values;
use crate::v1::problem::Problem;

/// Maximum nesting of a payload that is embedded in a response. Common parsers give up at 100 or 128 levels.
const DEPTH_MAX: usize = 64;

/// Returns a content type without its parameters, in lower case.
pub(in crate::v1) fn media_type(content_type: &str) -> String {
    content_type.split(';').next().unwrap_or_default().trim().to_ascii_lowercase()
}

/// Whether a content type is `application/json` or a type that builds on it.
fn is_json(content_type: &str) -> bool {
    let kind = media_type(content_type);
    kind.ends_with("/json") || kind.ends_with("+json")
}

/// Returns the bytes that a request gives in the field `field`, `{field}_json` or `{field}_base64`, if it has one of them.
pub(super) fn given_bytes<'a>(
    field: &str,
    text: &'a Option<String>,
    json: &'a Option<Box<RawValue>>,
    base64: &Option<String>,
) -> Result<Option<Cow<'a, [u8]>>, Problem> {
    let invalid = |suffix, rule| Problem::invalid_field(&format!("{field}_{suffix}"), rule);
    match (text, json, base64) {
        (Some(text), Some(json), None) if !is_same_json(text, json.get()) => {
            Err(invalid("json", format!("differs from `{field}`; remove the one that is outdated")))
        }
        (Some(text), _, None) => Ok(Some(text.as_bytes().into())),
        (None, json, None) => Ok(json.as_ref().map(|json| json.get().as_bytes().into())),
        (None, None, Some(base64)) => match STANDARD.decode(base64) {
            Ok(bytes) => Ok(Some(bytes.into())),
            Err(error) => Err(invalid("base64", format!("must be padded base64: {error}"))),
        },
        (_, _, Some(_)) => Err(invalid("base64", format!("excludes `{field}` and `{field}_json`; use one"))),
    }
}

/// Bytes as a response shows them: as text, and then perhaps as a JSON value too, or else in base64.
#[derive(Debug, Default)]
pub(super) struct Shown {
    pub text: Option<String>,
    pub json: Option<Box<RawValue>>,
    pub base64: Option<String>,
}

impl Shown {
    pub fn new(bytes: &[u8], may_be_json: bool) -> Self {
        match std::str::from_utf8(bytes) {
            Ok(text) => Self {
                text: Some(text.to_owned()),
                json: may_be_json.then(|| embeddable(text)).flatten(),
                base64: None,
            },
            Err(_) => Self { base64: Some(STANDARD.encode(bytes)), ..Self::default() },
        }
    }

    /// Shows a payload, which may be JSON only if its headers say so.
    pub fn payload(headers: &Headers, payload: &[u8]) -> Self {
        let content_type = headers.iter().find(|(name, _)| name.eq_ignore_ascii_case(CONTENT_TYPE));
        Self::new(payload, content_type.is_some_and(|(_, kind)| is_json(kind)))
    }
}

/// Returns `text` as a value to embed in a response, unless a client's parser could reject it. One such payload would
/// make the whole response unreadable.
fn embeddable(text: &str) -> Option<Box<RawValue>> {
    Portable { depth: DEPTH_MAX }.deserialize(&mut serde_json::Deserializer::from_str(text)).ok()?;
    serde_json::from_str(text).ok()
}

/// Whether two JSON texts have the same value for a parser that reads every number as a double, as JavaScript does.
fn is_same_json(one: &str, other: &str) -> bool {
    let parse = |text: &str| {
        has_few_values(text.as_bytes(), limits::JSON_VALUES_MAX).then(|| serde_json::from_str::<Value>(text).ok())?
    };
    one.trim() == other || parse(one).zip(parse(other)).is_some_and(|(one, other)| is_same(&one, &other))
}

fn is_same(one: &Value, other: &Value) -> bool {
    match (one, other) {
        (Value::Number(one), Value::Number(other)) => one.as_f64() == other.as_f64(),
        (Value::Array(one), Value::Array(other)) => {
            one.len() == other.len() && one.iter().zip(other).all(|(one, other)| is_same(one, other))
        }
        (Value::Object(one), Value::Object(other)) => {
            one.len() == other.len()
                && one.iter().all(|(name, one)| other.get(name).is_some_and(|other| is_same(one, other)))
        }
        _ => one == other,
    }
}

/// Parses a value without keeping it. Unlike `IgnoredAny`, it rejects numbers beyond a double, unpaired surrogates and
/// more than `depth` levels.
#[derive(Clone, Copy)]
struct Portable {
    depth: usize,
}

impl Portable {
    fn inner<E: Error>(self) -> Result<Self, E> {
        self.depth.checked_sub(1).map(|depth| Self { depth }).ok_or_else(|| E::custom("nested too deeply"))
    }
}

impl<'de> DeserializeSeed<'de> for Portable {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Portable {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON value")
    }

    fn visit_unit<E>(self) -> Result<(), E> {
        Ok(())
    }

    fn visit_bool<E>(self, _: bool) -> Result<(), E> {
        Ok(())
    }

    fn visit_i64<E>(self, _: i64) -> Result<(), E> {
        Ok(())
    }

    fn visit_u64<E>(self, _: u64) -> Result<(), E> {
        Ok(())
    }

    fn visit_f64<E>(self, _: f64) -> Result<(), E> {
        Ok(())
    }

    fn visit_str<E>(self, _: &str) -> Result<(), E> {
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<(), A::Error> {
        let inner = self.inner()?;
        while items.next_element_seed(inner)?.is_some() {}
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut members: A) -> Result<(), A::Error> {
        let inner = self.inner()?;
        while members.next_entry_seed(inner, inner)?.is_some() {}
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_json_that_every_parser_reads_is_embedded() {
        let nested = |depth| format!("{}{}", "[".repeat(depth), "]".repeat(depth));
        for text in [r#"{"b": 1.10,  "a": 12345678901234567890123}"#, "null", &nested(DEPTH_MAX)] {
            assert_eq!(embeddable(&format!("{text}\n")).unwrap().get(), text);
        }
        for text in ["", "{", "1 2", "1e999", r#""\ud800""#, &nested(DEPTH_MAX + 1)] {
            assert!(embeddable(text).is_none(), "{text}");
        }
    }

    #[test]
    fn json_is_the_same_after_a_round_trip_through_javascript() {
        assert!(is_same_json(r#"{"b": 1.0, "a": [9007199254740993]}"#, r#"{"a":[9007199254740992],"b":1}"#));
        for other in [r#"{"a": [1]}"#, r#"{"a": [1, 3]}"#, r#"{"a": [1, 2], "b": null}"#] {
            assert!(!is_same_json(r#"{"a": [1, 2]}"#, other), "{other}");
        }
    }
}
