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
                $parse(text).map(Self).map_err(|problem: Problem| problem.at($parameter))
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
        Problem::invalid(format!(
            "{:?} is not a valid {what}; write a non-negative integer",
            text.chars().take(80).collect::<String>()
        ))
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

/// Like [`Json`], for a type whose fields are all optional: an empty body counts as `{}`.
pub(super) struct OptionalJson<T>(pub T, pub BufferPermit);

impl<S: Send + Sync, T: DeserializeOwned> FromRequest<S> for OptionalJson<T> {
    type Rejection = Problem;

    async fn from_request(request: Request, _: &S) -> Result<Self, Problem> {
        let (head, body) = request.into_parts();
        guard::check_content_type(&head)?;
        let (bytes, permit) = budget::read_body(&Context::of(&head).broker, body).await?;
        Ok(Self(parse_json(if bytes.trim_ascii().is_empty() { b"{}" } else { &bytes })?, permit))
    }
}

/// Parses a JSON request body.
pub(super) fn parse_json<T: DeserializeOwned>(body: &[u8]) -> Result<T, Problem> {
    if !has_few_values(body, limits::JSON_VALUES_MAX) {
        return Err(Problem::invalid(format!(
            "the request body has more than {} JSON values; send a large payload as the body itself",
            limits::JSON_VALUES_MAX
        )));
    }
    parse_object(body)
}

/// Parses a JSON object, and names the field at fault. The caller limits the number of values that `T` keeps.
pub(super) fn parse_object<T: DeserializeOwned>(json: &[u8]) -> Result<T, Problem> {
    // serde would also accept an array, taking its elements as the fields in order.
    if json.iter().find(|byte| !byte.is_ascii_whitespace()) != Some(&b'{') {
        return Err(Problem::invalid("the request body must be a JSON object"));
    }
    // Tracking the path costs time, so only a failure is parsed again with it.
    serde_json::from_slice(json).map_err(|error| {
        let tracked = serde_path_to_error::deserialize::<_, T>(&mut serde_json::Deserializer::from_slice(json));
        match tracked.err().filter(|_| error.is_data()) {
            Some(tracked) => field_problem(tracked.path(), &error),
            None => Problem::invalid(format!("the request body is not valid JSON: {error}")),
        }
    })
}

fn field_problem(path: &serde_path_to_error::Path, error: &serde_json::Error) -> Problem {
    let text = error.to_string();
    let reason = text.rsplit_once(" at line ").map_or(text.as_str(), |(reason, _)| reason);
    // For these errors, serde has the field's name only in its text.
    let prefixes = ["missing field `", "unknown field `", "duplicate field `"];
    let named = prefixes.iter().find_map(|prefix| reason.strip_prefix(prefix)?.split('`').next());
    let field = match (path.iter().next_back(), named) {
        (None, named) => named.unwrap_or_default().to_owned(),
        (Some(last), Some(name)) if last.to_string() != name => format!("{path}.{name}"),
        (Some(_), _) => path.to_string(),
    };
    if field.is_empty() {
        Problem::invalid(reason)
    } else {
        Problem::invalid(format!("`{field}`: {reason}")).at(&field)
    }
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
    fn problem_names_the_field_at_fault() {
        for (json, field) in [
            (r#"{}"#, Some("messages")),
            (r#"{"messages": [], "form": "a"}"#, Some("form")),
            (r#"{"messages": [{}, {"ttl_ms": "1"}]}"#, Some("messages[1].ttl_ms")),
            (r#"{"messages": [{"text": "a"}]}"#, Some("messages[0].text")),
            (r#"{"messages": [{"headers": {"a": 1}}]}"#, Some("messages[0].headers.a")),
            (r#"{"messages": ["#, None),
        ] {
            let problem = parse_json::<crate::v1::model::Batch>(json.as_bytes()).unwrap_err();
            assert_eq!((problem.status, problem.field.as_deref()), (400, field), "{json}: {}", problem.detail);
        }
    }

    #[test]
    fn value_count_ignores_string_contents() {
        assert!(has_few_values(br#"{"a,\"[{,\\": [1, 2]}"#, 3));
        assert!(!has_few_values(br#"{"a,\"[{,\\": [1, 2]}"#, 2));
    }
}
