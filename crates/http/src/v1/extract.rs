//! Extractors of `/v1`. Unlike axum's own, they fail with a [`Problem`] and charge bodies to the buffer budget.

use axum::Extension;
use axum::body::HttpBody as _;
use axum::extract::rejection::RawPathParamsRejection;
use axum::extract::{FromRequestParts as _, RawPathParams, Request};
use axum::http::request::Parts;
use restante_broker::Caller;
use restante_proto::bridge::end_name;
use restante_proto::security::auth::TokenId;
use restante_proto::{Id, MessageId, Name, NameKind, Offset, ProducerId, Sequence, limits};
use serde::de::DeserializeOwned;

use super::headers::Trace;
use super::model::{Binding, Lease};
use super::problem::Problem;
use super::query::{INTEGER_MAX, Query};
use super::strict::parse_object;
use crate::transport::budget::{self, BufferPermit};
use crate::transport::context::Context;
use crate::transport::guard;

/// The decoded parameters of a request's path.
pub(super) type PathParameters = Result<RawPathParams, RawPathParamsRejection>;

/// The body that a handler takes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum BodyKind {
    Unread,
    Raw,
    Json,
}

/// A request that has arrived as far as its handler needs it, so that extractors do not wait.
pub(super) struct Input {
    head: Parts,
    parameters: PathParameters,
    body: Vec<u8>,
    permit: BufferPermit,
}

impl Input {
    pub async fn read(request: Request, kind: BodyKind) -> Result<Self, Problem> {
        let (mut head, body) = request.into_parts();
        let parameters = RawPathParams::from_request_parts(&mut head, &()).await;
        if kind == BodyKind::Json {
            guard::check_content_type(&head)?;
        }
        // A lease must outlast the upload of its result.
        let is_large = body.size_hint().upper().is_none_or(|bytes| bytes > limits::HTTP_SMALL_BYTES as u64);
        let caller = head.extensions.get::<Caller>().filter(|_| is_large);
        let _transfer =
            caller.and_then(|it| Some(it.start_transfer(&[LeasePath::parse(&parameters).ok()?.0.consumer])));
        let (body, permit) = match kind {
            BodyKind::Unread => (Vec::new(), None),
            BodyKind::Raw | BodyKind::Json => budget::read_body(&Context::of(&head).broker, body).await?,
        };
        Ok(Self { head, parameters, body, permit })
    }
}

/// An argument of a handler.
pub(super) trait Extract: Sized {
    const BODY: BodyKind = BodyKind::Unread;

    fn extract(input: &mut Input) -> Result<Self, Problem>;
}

impl<T: Clone + Send + Sync + 'static> Extract for Extension<T> {
    fn extract(input: &mut Input) -> Result<Self, Problem> {
        Ok(Self(input.head.extensions.get().cloned().expect("the middleware adds the context and the caller")))
    }
}

impl Extract for Parts {
    fn extract(input: &mut Input) -> Result<Self, Problem> {
        Ok(input.head.clone())
    }
}

impl Extract for Query {
    fn extract(input: &mut Input) -> Result<Self, Problem> {
        Ok(Self::from_uri(&input.head.uri))
    }
}

impl Extract for Trace {
    fn extract(input: &mut Input) -> Result<Self, Problem> {
        Ok(Self::of(&input.head.headers))
    }
}

fn path_parameter<'a>(parameters: &'a PathParameters, name: &str) -> Result<&'a str, Problem> {
    let found = parameters.as_ref().map_err(invalid_name)?.iter().find(|(known, _)| *known == name);
    found.map(|(_, text)| text).ok_or_else(Problem::no_such_path)
}

/// Defines an extractor that parses the path parameter `$parameter` with `$parse`.
macro_rules! path_extractor {
    ($extractor:ident($value:ty), $parameter:literal, $parse:expr) => {
        #[doc = concat!("The path parameter `", $parameter, "`.")]
        pub(super) struct $extractor(pub $value);

        impl $extractor {
            pub fn parse(parameters: &PathParameters) -> Result<Self, Problem> {
                let text = path_parameter(parameters, $parameter)?;
                $parse(text).map(Self).map_err(|problem: Problem| problem.at($parameter))
            }
        }

        impl Extract for $extractor {
            fn extract(input: &mut Input) -> Result<Self, Problem> {
                Self::parse(&input.parameters)
            }
        }
    };
}

path_extractor!(ClientPath(Name), "name", parse_name);
path_extractor!(QueuePath(Name), "queue", parse_name);
path_extractor!(ExchangePath(Name), "exchange", parse_name);
path_extractor!(BindingPath(restante_proto::routing::Binding), "binding", Binding::parse_id);
path_extractor!(ConnectionPath(Id), "connection", |text| parse_integer(text, "connection id").map(Id));
path_extractor!(ConsumerPath(Id), "consumer", |text| parse_integer(text, "consumer id").map(Id));
path_extractor!(CursorPath(Name), "cursor", parse_name);
path_extractor!(LeasePath(Lease), "lease", str::parse::<Lease>);
path_extractor!(TopicPath(Name), "topic", |text| Name::topic(text).map_err(invalid_name));
path_extractor!(TopicOrFamilyPath(Name), "topic", |text| NameKind::Filter.parse(text).map_err(invalid_name));
path_extractor!(SchedulePath(Name), "schedule", parse_name);
path_extractor!(BridgePath(Name), "bridge", |text| end_name(text).map_err(invalid_name).and_then(|_| parse_name(text)));
path_extractor!(ReleasePath(Id), "release", |text| parse_integer(text, "release id").map(Id));
path_extractor!(JobPath(MessageId), "job", |text| parse_integer(text, "job id").map(Id));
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

impl Extract for RawBody {
    const BODY: BodyKind = BodyKind::Raw;

    fn extract(input: &mut Input) -> Result<Self, Problem> {
        Ok(Self(std::mem::take(&mut input.body), input.permit.take()))
    }
}

/// A parsed JSON body and its share of the buffer budget.
pub(super) struct Json<T>(pub T, pub BufferPermit);

impl<T: DeserializeOwned> Extract for Json<T> {
    const BODY: BodyKind = BodyKind::Json;

    fn extract(input: &mut Input) -> Result<Self, Problem> {
        Ok(Self(parse_json(&input.body)?, input.permit.take()))
    }
}

/// Like [`Json`], for a type whose fields are all optional: an empty body counts as `{}`.
pub(super) struct OptionalJson<T>(pub T, pub BufferPermit);

impl<T: DeserializeOwned> Extract for OptionalJson<T> {
    const BODY: BodyKind = BodyKind::Json;

    fn extract(input: &mut Input) -> Result<Self, Problem> {
        let body: &[u8] = if input.body.trim_ascii().is_empty() { b"{}" } else { &input.body };
        Ok(Self(parse_json(body)?, input.permit.take()))
    }
}

/// Parses a JSON request body.
pub(super) fn parse_json<T: DeserializeOwned>(body: &[u8]) -> Result<T, Problem> {
    check_value_count(body)?;
    parse_object(body)
}

fn check_value_count(body: &[u8]) -> Result<(), Problem> {
    if !has_few_values(body, limits::JSON_VALUES_MAX) {
        return Err(Problem::invalid(format!(
            "the request body has more than {} JSON values; send a large payload as the body itself",
            limits::JSON_VALUES_MAX
        )));
    }
    Ok(())
}

/// Returns whether `json` has at most about `max` values. A three-byte value can take a hundred times that once parsed.
pub(super) fn has_few_values(json: &[u8], max: usize) -> bool {
    if json.len() <= max {
        return true;
    }
    let mut values = 0;
    let mut in_text = false;
    let mut escaped = false;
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
            (r#"{"messages": [{"k\u0065y": 1}]}"#, Some("messages[0].key")),
            (r#"{"messages": [{"key": "a", "key": "b"}]}"#, Some("messages[0].key")),
            (r#"{"messages": [{"to": {"queue": 1}}]}"#, Some("messages[0].to")),
            (r#"{"messages": [{}, []]}"#, Some("messages[1]")),
            (r#"{"messages": []} 1"#, None),
            (r#"[null, []]"#, None),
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
