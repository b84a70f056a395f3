//! The JSON types of `/v1`. Their doc comments become the descriptions in the OpenAPI document.

pub(super) mod access;
mod bridges;
pub(super) mod cluster;
pub(super) mod dry_run;
mod inbox;
mod job_search;
mod jobs;
mod leases;
mod overview;
mod payload;
mod queue_frames;
mod queues;
mod quotas;
mod relations;
mod releases;
mod retained;
pub(super) mod routing;
mod schedules;
mod sending;
mod settings;
pub(super) mod status;
mod topics;
pub(super) mod usage;
mod workers;

use std::ops::RangeInclusive;

use restante_proto::messaging::internal::ANONYMOUS;
use restante_proto::{Name, NameKind, Stamp, Time, Timestamp};
use serde::{Deserialize, Deserializer};

pub use self::bridges::*;
pub use self::inbox::*;
pub use self::job_search::*;
pub use self::jobs::*;
pub use self::leases::*;
pub use self::overview::*;
pub(super) use self::payload::media_type;
pub use self::queue_frames::*;
pub use self::queues::*;
pub use self::quotas::*;
pub use self::releases::*;
pub use self::retained::*;
pub use self::routing::*;
pub use self::schedules::*;
pub use self::sending::*;
pub use self::settings::*;
pub use self::topics::*;
pub use self::workers::*;
use super::problem::Problem;

/// The message header that holds the payload's content type.
pub(super) const CONTENT_TYPE: &str = "content-type";

/// Parses the client name in the JSON field `field`.
pub(super) fn name(field: &str, text: &str) -> Result<Name, Problem> {
    name_of(NameKind::Client, field, text)
}

/// Parses the name of this `kind` in the JSON field `field`.
pub(super) fn name_of(kind: NameKind, field: &str, text: &str) -> Result<Name, Problem> {
    kind.parse(text).map_err(|reason| Problem::bad_name(&reason, format!("`{field}`: {reason}")).at(field))
}

/// Parses the optional sender in the JSON field `field`. The default is the anonymous sender.
pub(super) fn sender(field: &str, text: Option<&str>) -> Result<Name, Problem> {
    name(field, text.unwrap_or(ANONYMOUS))
}

/// Writes a point in the cluster's elapsed time in RFC 3339. `now` relates the two clocks.
fn instant(time: Time, now: Stamp) -> String {
    Timestamp(now.utc.0.saturating_add(time.0).saturating_sub(now.elapsed.0)).min(Timestamp::MAX).to_string()
}

/// Checks that the optional integer in the JSON field `field` is within `range`.
fn within(field: &str, value: Option<u64>, range: RangeInclusive<u64>) -> Result<Option<u64>, Problem> {
    if value.is_some_and(|value| !range.contains(&value)) {
        return Err(Problem::invalid_field(field, format!("must be between {} and {}", range.start(), range.end())));
    }
    Ok(value)
}

/// Deserializes a field that may be omitted. `null` is passed on to `T`, instead of counting as an omission.
fn present<'de, D: Deserializer<'de>, T: Deserialize<'de>>(deserializer: D) -> Result<Option<T>, D::Error> {
    T::deserialize(deserializer).map(Some)
}

#[cfg(test)]
fn parse<T: serde::de::DeserializeOwned>(json: &str) -> Result<T, Problem> {
    super::strict::parse_object(json.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bodies_outside_the_schema_are_rejected() {
        let accepts = |range: &str| {
            let json = format!(r#"{{"registration": 1, "epoch": 1, "up_to": 0, "ranges": [{range}]}}"#);
            parse::<AckRequest>(&json).is_ok()
        };
        assert!(accepts(r#"{"from": 1.0, "to": 9223372036854775807}"#));
        assert!(!accepts(r#"{"from": 1, "to": 9223372036854775808}"#));
        assert!(!accepts("[1, 2]"));
        for integer in (0..100).map(|n| (1_u64 << 53) - n) {
            let range: Range = parse(&format!(r#"{{"from": {integer}.0, "to": 0}}"#)).unwrap();
            assert_eq!(range.from, integer);
        }
        let both = r#"{"to": "bob", "payload": "x", "payload_base64": null}"#;
        assert!(parse::<SendRequest>(both).is_err());
    }
}
