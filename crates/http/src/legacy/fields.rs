//! JSON bodies of the unversioned routes.
//!
//! Parsing is lenient, as the legacy clients expect: an id may be a string or a number, and unknown fields are ignored.

use std::fmt;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use restante_broker::ServerSelector;
use restante_proto::limits;
use restante_proto::{Name, NameKind, Offset};
use serde::Deserialize;
use serde::de::{Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};

use crate::transport::F64_EXACT_MAX;

/// The fields of a request body. Each accessor validates its own field.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Fields {
    client_id: Scalar,
    sender_id: Scalar,
    receiver_id: Scalar,
    message: Scalar,
    message_base64: Scalar,
    port: Scalar,
    new_port: Scalar,
    server: Scalar,
    registration: Scalar,
    epoch: Scalar,
    up_to: Scalar,
    ranges: Option<Vec<[u64; 2]>>,
}

/// A field whose type is checked on access, so that a wrong type and a missing field give different errors.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
enum Scalar {
    #[default]
    Missing,
    Text(String),
    /// The decimal form of a number that was parsed without loss.
    Number(String),
    Other,
}

/// An invalid request body.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FieldError {
    /// The body is not a JSON object, or `ranges` has the wrong type.
    #[error("invalid JSON body: {0}")]
    Malformed(String),
    /// A required field is missing.
    #[error("`{0}` is missing")]
    Missing(&'static str),
    /// A field has the wrong type or value.
    #[error("`{field}` must be {what}")]
    Field {
        /// The field's name.
        field: &'static str,
        /// What was expected.
        what: &'static str,
    },
    /// A field is not a valid name.
    #[error("`{field}`: {why}")]
    Name {
        /// The field's name.
        field: &'static str,
        /// Why the name is invalid.
        why: restante_proto::BadName,
    },
}

impl Fields {
    /// Parses a request body.
    ///
    /// # Errors
    /// [`FieldError::Malformed`] unless `body` is a JSON object.
    pub fn parse(body: &[u8]) -> Result<Self, FieldError> {
        // serde would also accept an array, taking its elements as the fields in order.
        if body.iter().find(|byte| !byte.is_ascii_whitespace()) != Some(&b'{') {
            return Err(FieldError::Malformed("expected an object".to_owned()));
        }
        serde_json::from_slice(body).map_err(|error| FieldError::Malformed(error.to_string()))
    }

    /// Returns `client_id`.
    ///
    /// # Errors
    /// If the field is missing or not a valid name.
    pub fn client(&self) -> Result<Name, FieldError> {
        name(NameKind::Client, "client_id", &self.client_id)
    }

    /// Returns `sender_id`.
    ///
    /// # Errors
    /// If the field is missing or not a valid name.
    pub fn sender(&self) -> Result<Name, FieldError> {
        name(NameKind::Client, "sender_id", &self.sender_id)
    }

    /// Returns `receiver_id`.
    ///
    /// # Errors
    /// If the field is missing or not a valid name.
    pub fn receiver(&self) -> Result<Name, FieldError> {
        name(NameKind::Client, "receiver_id", &self.receiver_id)
    }

    /// Returns the payload: `message`, or the decoded `message_base64`.
    ///
    /// # Errors
    /// Unless exactly one of the two is present, valid, non-empty and within the size limit.
    pub fn message(&self) -> Result<Bytes, FieldError> {
        let bytes: Bytes = match (&self.message, &self.message_base64) {
            (Scalar::Text(text) | Scalar::Number(text), Scalar::Missing) => text.clone().into(),
            (Scalar::Missing, Scalar::Missing) => return Err(FieldError::Missing("message")),
            (Scalar::Missing, Scalar::Text(text)) => {
                let invalid = |_| FieldError::Field { field: "message_base64", what: "valid base64" };
                STANDARD.decode(text).map_err(invalid)?.into()
            }
            (Scalar::Missing, _) => return Err(FieldError::Field { field: "message_base64", what: "a string" }),
            (Scalar::Other, _) => {
                return Err(FieldError::Field { field: "message", what: "a string or a number of at most 19 digits" });
            }
            _ => {
                return Err(FieldError::Field { field: "message", what: "omitted when `message_base64` is given" });
            }
        };
        if bytes.is_empty() {
            return Err(FieldError::Field { field: "message", what: "non-empty" });
        }
        Ok(bytes)
    }

    /// Returns the server selected by `port` or, failing that, by `server`.
    ///
    /// # Errors
    /// If both are missing, or the value is invalid.
    pub fn target_server(&self) -> Result<ServerSelector, FieldError> {
        self.selector("port", &self.port)
    }

    /// Returns the server selected by `new_port` or, failing that, by `server`.
    ///
    /// # Errors
    /// If both are missing, or the value is invalid.
    pub fn new_target_server(&self) -> Result<ServerSelector, FieldError> {
        self.selector("new_port", &self.new_port)
    }

    fn selector(&self, field: &'static str, port: &Scalar) -> Result<ServerSelector, FieldError> {
        if let (Scalar::Missing, Scalar::Text(_)) = (port, &self.server) {
            return Ok(ServerSelector::Server(name(NameKind::Server, "server", &self.server)?));
        }
        let port = integer(field, port)?.ok_or(FieldError::Missing(field))?;
        match u16::try_from(port) {
            Ok(port) if port > 0 => Ok(ServerSelector::Port(port)),
            _ => Err(FieldError::Field { field, what: "a port number" }),
        }
    }

    /// Returns an optional integer field by name.
    ///
    /// # Errors
    /// If the field is not a non-negative integer.
    pub fn integer(&self, field: &'static str) -> Result<Option<u64>, FieldError> {
        let value = match field {
            "registration" => &self.registration,
            "epoch" => &self.epoch,
            "up_to" => &self.up_to,
            _ => &Scalar::Missing,
        };
        integer(field, value)
    }

    /// Returns a required integer field by name.
    ///
    /// # Errors
    /// If the field is missing or not a non-negative integer.
    pub fn required_integer(&self, field: &'static str) -> Result<u64, FieldError> {
        self.integer(field)?.ok_or(FieldError::Missing(field))
    }

    /// Returns `ranges`: inclusive offset ranges to ack above `up_to`.
    ///
    /// # Errors
    /// If the ranges do not ascend, or there are too many.
    pub fn ranges(&self, up_to: Offset) -> Result<Vec<(Offset, Offset)>, FieldError> {
        let ranges = self.ranges.as_deref().unwrap_or_default();
        let mut below = up_to.0;
        for [from, to] in ranges {
            if *from <= below || to < from {
                return Err(FieldError::Field { field: "ranges", what: "a list of ascending pairs above `up_to`" });
            }
            below = *to;
        }
        if ranges.len() > limits::ACK_RANGES_MAX {
            return Err(FieldError::Field { field: "ranges", what: "a list of at most 128 pairs" });
        }
        Ok(ranges.iter().map(|[from, to]| (Offset(*from), Offset(*to))).collect())
    }
}

fn name(kind: NameKind, field: &'static str, value: &Scalar) -> Result<Name, FieldError> {
    match value {
        Scalar::Missing => Err(FieldError::Missing(field)),
        Scalar::Text(text) | Scalar::Number(text) => kind.parse(text).map_err(|why| FieldError::Name { field, why }),
        Scalar::Other => Err(FieldError::Field { field, what: "a string or a number of at most 19 digits" }),
    }
}

fn integer(field: &'static str, value: &Scalar) -> Result<Option<u64>, FieldError> {
    match value {
        Scalar::Missing => Ok(None),
        Scalar::Text(text) | Scalar::Number(text) => match text.parse() {
            Ok(number) => Ok(Some(number)),
            Err(_) => Err(FieldError::Field { field, what: "a non-negative integer" }),
        },
        Scalar::Other => Err(FieldError::Field { field, what: "a non-negative integer" }),
    }
}

impl<'de> Deserialize<'de> for Scalar {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(ScalarVisitor)
    }
}

struct ScalarVisitor;

impl<'de> Visitor<'de> for ScalarVisitor {
    type Value = Scalar;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a string or a number")
    }

    fn visit_str<E>(self, text: &str) -> Result<Scalar, E> {
        Ok(Scalar::Text(text.to_owned()))
    }

    fn visit_string<E>(self, text: String) -> Result<Scalar, E> {
        Ok(Scalar::Text(text))
    }

    fn visit_u64<E>(self, number: u64) -> Result<Scalar, E> {
        Ok(Scalar::Number(number.to_string()))
    }

    fn visit_i64<E>(self, number: i64) -> Result<Scalar, E> {
        Ok(Scalar::Number(number.to_string()))
    }

    /// Rejects floats of 2^53 and above: they have lost digits, so two different ids could name one client.
    fn visit_f64<E>(self, number: f64) -> Result<Scalar, E> {
        Ok(if number.abs() < F64_EXACT_MAX { Scalar::Number(number.to_string()) } else { Scalar::Other })
    }

    fn visit_bool<E>(self, _: bool) -> Result<Scalar, E> {
        Ok(Scalar::Other)
    }

    /// Treats `null` as a missing field.
    fn visit_unit<E>(self) -> Result<Scalar, E> {
        Ok(Scalar::Missing)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Scalar, A::Error> {
        while items.next_element::<IgnoredAny>()?.is_some() {}
        Ok(Scalar::Other)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut items: A) -> Result<Scalar, A::Error> {
        while items.next_entry::<IgnoredAny, IgnoredAny>()?.is_some() {}
        Ok(Scalar::Other)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Fields {
        Fields::parse(text.as_bytes()).expect("valid JSON")
    }

    #[test]
    fn id_is_a_string_or_a_number() {
        let client = |text: &str| parse(text).client().map(|name| name.to_string());
        assert_eq!(client(r#"{"client_id": "X"}"#), Ok("X".to_owned()));
        assert_eq!(client(r#"{"client_id": 42, "hats": [{"a": [1]}, null]}"#), Ok("42".to_owned()));
        assert_eq!(client(r#"{"client_id": -1}"#), Ok("-1".to_owned()));
        assert_eq!(client(r#"{"client_id": 1.0}"#), Ok("1".to_owned()));
        assert_eq!(client(r#"{"client_id": 18446744073709551615}"#), Ok(u64::MAX.to_string()));
        // These cannot be parsed without losing digits.
        for invalid in
            ["18446744073709551616", "18446744073709551617", "-9223372036854775809", "9007199254740992.0", "1e300"]
        {
            let client = client(&format!(r#"{{"client_id": {invalid}}}"#));
            assert!(matches!(client, Err(FieldError::Field { .. })), "{invalid}: {client:?}");
        }
        assert_eq!(client(r#"{"client_id": null}"#), Err(FieldError::Missing("client_id")));
        assert_eq!(client("{}"), Err(FieldError::Missing("client_id")));
        for invalid in [r#"{"client_id": true}"#, r#"{"client_id": ["a"]}"#, r#"{"client_id": {"a": 1}}"#] {
            assert!(matches!(client(invalid), Err(FieldError::Field { .. })), "{invalid}");
        }
        for id in ["John Doe", "josé", "a@b.c"] {
            assert_eq!(client(&format!(r#"{{"client_id": "{id}"}}"#)), Ok(id.to_owned()));
        }
        for invalid in [r#"{"client_id": ""}"#, r#"{"client_id": "a\nb"}"#] {
            assert!(matches!(client(invalid), Err(FieldError::Name { .. })), "{invalid}");
        }
    }

    #[test]
    fn server_is_selected_by_port_or_name() {
        let server = |text: &str| parse(text).target_server();
        assert_eq!(server(r#"{"port": 8080}"#), Ok(ServerSelector::Port(8080)));
        assert_eq!(server(r#"{"port": "8081"}"#), Ok(ServerSelector::Port(8081)));
        assert_eq!(server(r#"{"server": "b"}"#), Ok(ServerSelector::Server(Name::new("b").unwrap())));
        assert_eq!(server("{}"), Err(FieldError::Missing("port")));
        assert_eq!(parse("{}").new_target_server(), Err(FieldError::Missing("new_port")));
        for invalid in ["0", "65536", "-1", "1.5", "true", r#""x""#] {
            assert!(server(&format!(r#"{{"port": {invalid}}}"#)).is_err(), "{invalid}");
        }
    }

    #[test]
    fn message_is_text_or_base64() {
        let message = |text: &str| parse(text).message();
        assert_eq!(message(r#"{"message": "hä\u20ac\ud83d\ude00"}"#), Ok(Bytes::from("hä€😀")));
        assert_eq!(message(r#"{"message": 7}"#), Ok(Bytes::from("7")));
        assert_eq!(message(r#"{"message_base64": "/wA="}"#), Ok(Bytes::from_static(b"\xff\0")));
        assert_eq!(message("{}"), Err(FieldError::Missing("message")));
        for invalid in [
            r#"{"message": ""}"#,
            r#"{"message": {}}"#,
            r#"{"message": 123456789012345678901234567890}"#,
            r#"{"message_base64": "?"}"#,
            r#"{"message": "a", "message_base64": "YQ=="}"#,
        ] {
            assert!(matches!(message(invalid), Err(FieldError::Field { .. })), "{invalid}");
        }
    }

    #[test]
    fn ranges_must_ascend() {
        let ranges = |text: &str| parse(text).ranges(Offset(3));
        let pair = |from, to| (Offset(from), Offset(to));
        assert_eq!(ranges(r#"{"ranges": [[5, 6], [8, 8]]}"#), Ok(vec![pair(5, 6), pair(8, 8)]));
        assert_eq!(ranges("{}"), Ok(vec![]));
        assert!(ranges(r#"{"ranges": [[3, 6]]}"#).is_err() && ranges(r#"{"ranges": [[6, 5]]}"#).is_err());
    }

    #[test]
    fn non_object_body_is_rejected() {
        for invalid in
            ["", "[]", "[1, 2]", "null", "7", "\"x\"", "{", "{\"client_id\": 1,}", "{} x", "{\"ranges\": 1}", "ü"]
        {
            assert!(matches!(Fields::parse(invalid.as_bytes()), Err(FieldError::Malformed(_))), "{invalid}");
        }
        let deep = "[".repeat(100_000);
        assert!(Fields::parse(format!("{{\"x\": {deep}").as_bytes()).is_err());
    }
}
