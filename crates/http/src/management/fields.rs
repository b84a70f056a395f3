//! The fields of request bodies, and arguments as JSON.

use restante_proto::routing::{Arguments, Value};
use serde_json::{Map, Value as Json};

use super::error::ApiError;
use crate::v1::json::{parse_arguments, show_arguments};

/// No declaration or policy is larger than this many bytes.
const BODY_BYTES_MAX: usize = 64 << 10;

/// The JSON object in a request. As in RabbitMQ, unknown fields are ignored, and a flag or a number may be a string.
pub(super) struct Fields(Map<String, Json>);

fn invalid(name: &str, expected: &str) -> ApiError {
    ApiError::bad_request(format_args!("`{name}` must be {expected}"))
}

impl Fields {
    pub fn parse(body: &[u8]) -> Result<Self, ApiError> {
        match body.len() {
            0 => Ok(Self(Map::new())),
            1..=BODY_BYTES_MAX => serde_json::from_slice(body)
                .map(Self)
                .map_err(|error| ApiError::bad_request(format_args!("the body must be a JSON object: {error}"))),
            _ => Err(ApiError::bad_request(
                "the body exceeds 64 KiB; import definitions with `restante amqp import FILE`",
            )),
        }
    }

    fn get(&self, name: &str) -> Option<&Json> {
        self.0.get(name).filter(|value| !value.is_null())
    }

    pub fn text(&self, name: &str) -> Result<Option<&str>, ApiError> {
        self.get(name).map(|value| value.as_str().ok_or_else(|| invalid(name, "a string"))).transpose()
    }

    pub fn flag(&self, name: &str, default: bool) -> Result<bool, ApiError> {
        let parse = |value: &Json| value.as_bool().or_else(|| value.as_str()?.parse().ok());
        self.get(name).map_or(Ok(default), |value| parse(value).ok_or_else(|| invalid(name, "true or false")))
    }

    pub fn integer(&self, name: &str) -> Result<Option<i32>, ApiError> {
        let parse = |value: &Json| value.as_i64().or_else(|| value.as_str()?.parse().ok())?.try_into().ok();
        self.get(name).map(|value| parse(value).ok_or_else(|| invalid(name, "a 32-bit integer"))).transpose()
    }

    /// A table of arguments. Some clients send an empty one as a list or a string.
    pub fn arguments(&self, name: &str) -> Result<Arguments, ApiError> {
        match self.get(name) {
            Some(Json::Object(entries)) => Ok(parse_arguments(entries.clone().into_iter().collect())?),
            Some(Json::Array(items)) if items.is_empty() => Ok(Arguments::new()),
            Some(Json::String(text)) if text.is_empty() => Ok(Arguments::new()),
            None => Ok(Arguments::new()),
            Some(_) => Err(invalid(name, "an object")),
        }
    }
}

pub(super) fn arguments_json(arguments: impl IntoIterator<Item = (String, Value)>) -> Json {
    Json::Object(show_arguments(arguments.into_iter().collect()).into_iter().collect())
}

/// Removes the null fields of an object, because a figure that is unknown is left out.
pub(super) fn without_nulls(mut object: Json) -> Json {
    if let Some(fields) = object.as_object_mut() {
        fields.retain(|_, value| !value.is_null());
    }
    object
}
