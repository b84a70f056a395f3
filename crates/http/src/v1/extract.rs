//! Extractors of `/v1`. Unlike axum's own, they fail with a [`Problem`] and charge bodies to the buffer budget.

use axum::extract::{FromRequest, FromRequestParts, RawPathParams, Request};
use axum::http::request::Parts;
use restante_proto::auth::TokenId;
use restante_proto::{Id, Name, NameKind, Offset, ProducerId, Sequence, limits};
use serde::de::DeserializeOwned;

use super::model::Lease;
use super::problem::Problem;
use super::query::INTEGER_MAX;
use crate::transport::budget::{self, BufferPermit};
use crate::transport::context::Context;
use crate::transport::guard;

/// Defines an extractor that parses the path parameter `$parameter` with `$parse`.
macro_rules! path_extractor {
    ($extractor:ident($value:ty), $parameter:literal, $parse:expr) => {
        #[doc = concat!("The path parameter `", $parameter, "`.")]
        pub(super) struct $extractor(pub $value);

        impl<S: Send + Sync> FromRequestParts<S> for $extractor {
            type Rejection = Problem;

            async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, Problem> {
                let parameters = RawPathParams::from_request_parts(parts, state).await.map_err(invalid_name)?;
                let (_, text) =
                    parameters.iter().find(|(name, _)| *name == $parameter).ok_or_else(Problem::no_such_path)?;
                $parse(text).map(Self)
            }
        }
    };
}

path_extractor!(ClientPath(Name), "name", parse_name);
path_extractor!(QueuePath(Name), "queue", parse_name);
path_extractor!(CursorPath(Name), "cursor", parse_name);
path_extractor!(LeasePath(Lease), "lease", str::parse::<Lease>);
path_extractor!(TopicPath(Name), "topic", |text| Name::topic(text).map_err(invalid_name));
path_extractor!(ServerPath(Name), "server", |text| Name::server(text).map_err(invalid_name));
path_extractor!(UserPath(Name), "user", parse_name);
path_extractor!(RolePath(Name), "role", parse_name);
path_extractor!(NamespacePath(Name), "namespace", |text| Name::server(text).map_err(invalid_name));
path_extractor!(TokenPath(TokenId), "id", parse_token_id);
path_extractor!(FilterPath(Name), "filter", parse_filter);
path_extractor!(OffsetPath(Offset), "offset", |text| parse_integer(text, "offset").map(Offset));
path_extractor!(ProducerPath(ProducerId), "producer", |text| parse_integer(text, "producer id").map(Id));
path_extractor!(SequencePath(Sequence), "sequence", parse_sequence);

fn parse_name(text: &str) -> Result<Name, Problem> {
    Name::new(text).map_err(invalid_name)
}

fn parse_token_id(text: &str) -> Result<TokenId, Problem> {
    text.parse().map_err(|reason| invalid_name(format!("invalid token id: {reason}; GET /v1/tokens lists the ids")))
}

fn parse_filter(text: &str) -> Result<Name, Problem> {
    NameKind::Filter.parse(text).map_err(|reason| Problem::bad_name(&reason, &reason))
}

/// Nothing can exist under an invalid name, so the status is 404.
fn invalid_name(reason: impl ToString) -> Problem {
    Problem::new(axum::http::StatusCode::NOT_FOUND, "invalid", reason)
}

fn parse_integer(text: &str, what: &str) -> Result<u64, Problem> {
    // `parse` alone would accept `+5`.
    let is_digits = text.bytes().all(|byte| byte.is_ascii_digit());
    let integer = text.parse().ok().filter(|integer| is_digits && *integer <= INTEGER_MAX);
    integer.ok_or_else(|| {
        Problem::invalid(format!("{:?} is not a valid {what}", text.chars().take(80).collect::<String>()))
    })
}

fn parse_sequence(text: &str) -> Result<Sequence, Problem> {
    match parse_integer(text, "sequence")? {
        0 => Err(Problem::invalid("sequences start at 1")),
        sequence => Ok(Sequence(sequence)),
    }
}

/// A request body of any content type, and its share of the buffer budget.
pub(super) struct RawBody(pub Vec<u8>, pub BufferPermit);

impl<S: Send + Sync> FromRequest<S> for RawBody {
    type Rejection = Problem;

    async fn from_request(request: Request, _: &S) -> Result<Self, Problem> {
        let (head, body) = request.into_parts();
        let (bytes, permit) = budget::read_body(&Context::of(&head).broker, body).await?;
        Ok(Self(bytes, permit))
    }
}

/// A parsed JSON body and its share of the buffer budget.
pub(super) struct Json<T>(pub T, pub BufferPermit);

impl<S: Send + Sync, T: DeserializeOwned> FromRequest<S> for Json<T> {
    type Rejection = Problem;

    async fn from_request(request: Request, _: &S) -> Result<Self, Problem> {
        let (head, body) = request.into_parts();
        guard::check_content_type(&head)?;
        let (bytes, permit) = budget::read_body(&Context::of(&head).broker, body).await?;
        Ok(Self(parse_json(&bytes)?, permit))
    }
}

/// Like [`Json`], for a type whose fields are all optional: an empty body or `null` counts as `{}`.
pub(super) struct OptionalJson<T>(pub T, pub BufferPermit);

impl<S: Send + Sync, T: DeserializeOwned> FromRequest<S> for OptionalJson<T> {
    type Rejection = Problem;

    async fn from_request(request: Request, _: &S) -> Result<Self, Problem> {
        let (head, body) = request.into_parts();
        guard::check_content_type(&head)?;
        let (bytes, permit) = budget::read_body(&Context::of(&head).broker, body).await?;
        Ok(Self(parse_json(if matches!(bytes.trim_ascii(), b"" | b"null") { b"{}" } else { &bytes })?, permit))
    }
}

/// Parses a JSON request body.
pub(super) fn parse_json<T: DeserializeOwned>(body: &[u8]) -> Result<T, Problem> {
    // serde would also accept an array, taking its elements as the fields in order.
    if body.iter().find(|byte| !byte.is_ascii_whitespace()) != Some(&b'{') {
        return Err(Problem::invalid("the request body must be a JSON object"));
    }
    if !has_few_values(body, limits::JSON_VALUES_MAX) {
        return Err(Problem::invalid(format!(
            "the request body has more than {} JSON values",
            limits::JSON_VALUES_MAX
        )));
    }
    serde_json::from_slice(body).map_err(|error| Problem::invalid(format!("invalid request body: {error}")))
}

/// Returns whether `json` has at most about `max` values. A three-byte value can take a hundred times that once parsed.
pub(super) fn has_few_values(json: &[u8], max: usize) -> bool {
    if json.len() <= max {
        return true;
    }
    let (mut values, mut in_text, mut escaped) = (0, false, false);
    for byte in json {
        match byte {
            _ if escaped => escaped = false,
            b'\\' => escaped = in_text,
            b'"' => in_text = !in_text,
            b'{' | b'[' | b',' if !in_text => values += 1,
            _ => {}
        }
    }
    values <= max
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_path_parameters_are_rejected() {
        assert_eq!(parse_name("no\tname").unwrap_err().status, 404);
        for invalid in ["", "+7", "0", "x", "9223372036854775808"] {
            assert_eq!(parse_sequence(invalid).unwrap_err().status, 400, "{invalid}");
        }
        assert_eq!(parse_sequence("7"), Ok(Sequence(7)));
    }

    #[test]
    fn value_count_ignores_string_contents() {
        assert!(has_few_values(br#"{"a,\"[{,\\": [1, 2]}"#, 3));
        assert!(!has_few_values(br#"{"a,\"[{,\\": [1, 2]}"#, 2));
    }
}
