//! The JSON types of `/v1`. Their doc comments become the descriptions in the OpenAPI document.

mod inbox;
mod sending;
mod settings;
pub(super) mod status;
mod topics;

use restante_proto::Name;
use serde::de::Error;
use serde::{Deserialize, Deserializer};

pub use self::inbox::*;
pub use self::sending::*;
pub use self::settings::*;
pub use self::topics::*;
use super::problem::Problem;
use crate::transport::F64_EXACT_MAX;

/// The message header that holds the payload's content type.
pub(super) const CONTENT_TYPE: &str = "content-type";

/// Parses the name in the JSON field `field`.
pub(super) fn name(field: &str, text: &str) -> Result<Name, Problem> {
    Name::new(text).map_err(|reason| Problem::invalid(format!("`{field}`: {reason}")))
}

/// Deserializes an integer. Accepts `7.0`, because JSON has only one number type.
fn integer<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
    as_integer(&serde_json::Number::deserialize(deserializer)?)
}

/// Like [`integer`], for an optional field.
fn optional_integer<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<u64>, D::Error> {
    let number = Option::<serde_json::Number>::deserialize(deserializer)?;
    number.as_ref().map(as_integer).transpose()
}

fn as_integer<E: Error>(number: &serde_json::Number) -> Result<u64, E> {
    let written_with_fraction = || number.as_f64().filter(|n| n.fract() == 0.0 && (0.0..F64_EXACT_MAX).contains(n));
    let integer = number.as_u64().or_else(|| written_with_fraction().map(|n| n as u64));
    integer.ok_or_else(|| E::custom(format!("{number} is not a non-negative integer")))
}
