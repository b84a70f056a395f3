//! The JSON form of the types that `/v1` and the CLI print, where it differs from what serde derives.
//!
//! Nothing here changes a postcard encoding. serde's own `flatten` and `skip_serializing_if` would.

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::Timestamp;
use crate::request::query::{Rates, Stats};

/// Implements the serde traits for a struct as if the fields of its member `$member` were its own. The counters after `;` were added in
/// 0.5.
macro_rules! flatten {
    ($outer:ident { $($before:ident)* [$member:ident: $inner:ident { $($field:ident)* }]; $($added:ident)* }) => {
        #[allow(non_camel_case_types, reason = "each field has a type parameter of its name, which is inferred")]
        const _: () = {
            #[derive(Serialize, Deserialize)]
            struct Flat<$($before,)* $($field,)*> {
                $($before: $before,)* $($field: $field,)* $(#[serde(default, with = "crate::release::v0_5")] $added: u64,)*
            }

            impl Serialize for $outer {
                fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                    let Self { $($before,)* $member: $inner { $($field,)* }, $($added,)* } = self;
                    Flat { $($before,)* $($field,)* $($added: *$added,)* }.serialize(serializer)
                }
            }

            impl<'de> Deserialize<'de> for $outer {
                fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                    let Flat { $($before,)* $($field,)* $($added,)* } = Flat::deserialize(deserializer)?;
                    Ok(Self { $($before,)* $member: $inner { $($field,)* }, $($added,)* })
                }
            }
        };
    };
}

flatten!(Stats {
    ready in_flight blocked retrying delayed bytes oldest_age_ms consumers pollers counters
    [rates: Rates { received_per_minute acked_per_minute }];
    suspended
});

/// A [`Timestamp`] that JSON has in RFC 3339.
pub mod rfc3339 {
    use super::*;

    pub fn serialize<S: Serializer>(time: &Timestamp, serializer: S) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() { serializer.collect_str(time) } else { time.serialize(serializer) }
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Timestamp, D::Error> {
        match deserializer.is_human_readable() {
            true => String::deserialize(deserializer)?.parse().map_err(D::Error::custom),
            false => Timestamp::deserialize(deserializer),
        }
    }
}

/// A limit for which JSON has `null` in place of `u64::MAX`.
pub mod limit {
    use super::*;

    pub fn serialize<S: Serializer>(limit: &u64, serializer: S) -> Result<S::Ok, S::Error> {
        match *limit {
            u64::MAX if serializer.is_human_readable() => serializer.serialize_none(),
            limit => serializer.serialize_u64(limit),
        }
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
        match deserializer.is_human_readable() {
            true => Ok(Option::deserialize(deserializer)?.unwrap_or(u64::MAX)),
            false => u64::deserialize(deserializer),
        }
    }
}
