//! Golden tests that pin the encoding of every frame, command and error code.
//!
//! Different builds talk to each other and replay each other's logs, so encodings must stay stable. These tests encode
//! fixed values and compare them with files, then decode the files and compare the values.
//!
//! **If a golden differs**, the format has changed. Move a variant that was inserted in the middle of an enum to the end.
//! A new variant or field must name its release, as `restante_proto::release` describes. The schema test checks that for all
//! types, including those that have no example here.
//!
//! **If a golden is missing**, add an example for the new variant and run:
//!
//! ```text
//! RESTANTE_WRITE_GOLDEN=1 cargo test -p restante-proto --test wire_golden
//! ```
//!
//! That only appends lines. To regenerate a line, delete it first, and only if its format was never released.

mod access;
mod bridges;
mod client;
mod commands;
mod controls;
mod entries;
mod golden;
mod jobs;
mod peer;
mod queues;
mod routing;
mod schema;

use std::fmt::Debug;

use bytes::BytesMut;
use golden::Golden;
use restante_proto::wire::frame;
use restante_proto::{Id, Name, Release, ServerAddress, VersionRange};
use schema::Schema;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Defines the list of an enum's variant names and a function that names a value. The match is exhaustive, so a new
/// variant must be listed here, and then needs an example.
macro_rules! variants {
    ($enum:ident: $($variant:ident),+ $(,)?) => {
        const VARIANTS: &[&str] = &[$(stringify!($variant)),+];

        fn variant(value: &$enum) -> &'static str {
            match value {
                $($enum::$variant { .. } => stringify!($variant)),+
            }
        }
    };
}
pub(crate) use variants;

impl Golden {
    /// Checks that `value` encodes to its golden and decodes from it.
    fn value<T: Serialize + DeserializeOwned + PartialEq + Debug>(&mut self, name: &str, value: &T) {
        let mut encoded = BytesMut::new();
        frame::put_postcard(&mut encoded, value);
        let golden = self.check(name, &encoded);
        self.decodes(name, &golden, value);
    }

    /// Checks that the frame of `value` and `body` encodes to its golden and decodes from it.
    fn frame<T: Serialize + DeserializeOwned + PartialEq + Debug>(
        &mut self,
        name: &str,
        kind: u8,
        value: &T,
        body: &[u8],
    ) {
        let mut encoded = BytesMut::new();
        frame::put(&mut encoded, kind, value, body);
        let mut golden = BytesMut::from(&self.check(name, &encoded)[..]);
        let Ok(Some(split)) = frame::split(&mut golden, 1 << 20) else {
            return self.problem(format!("{name}: the golden is not one frame"));
        };
        assert!(golden.is_empty(), "{name}: trailing bytes after the frame");
        assert_eq!(split.kind, kind, "{name}");
        let Some(header) = split.payload.strip_suffix(body) else {
            return self.problem(format!("{name}: the golden does not end with the body"));
        };
        self.decodes(name, header, value);
    }

    fn decodes<T: DeserializeOwned + PartialEq + Debug>(&mut self, name: &str, golden: &[u8], value: &T) {
        match frame::decode::<T>(golden) {
            Ok((decoded, [])) if decoded == *value => {}
            Ok((decoded, rest)) => {
                self.problem(format!("{name}: decodes as {decoded:?} with {} bytes left", rest.len()));
            }
            Err(error) => self.problem(format!("{name}: does not decode: {error}")),
        }
    }
}

#[test]
fn every_change_to_a_released_type_names_its_release() {
    schema::check_frozen_releases(add_roots);
}

fn add_roots(schema: &mut Schema, release: Release) {
    use restante_proto::monitoring::{cluster, health, history};
    use restante_proto::request::command;
    use restante_proto::storage::{backup, batch};
    use restante_proto::wire::{client, peer};
    schema
        .root::<command::Command<'_>>("command")
        .fixed_root::<batch::EntryHeader>("entry header")
        .fixed_root::<batch::BatchHeader>("batch header")
        .root::<client::Request>("request")
        .root::<client::Reply>("reply")
        .root::<peer::Hello>("peer hello")
        .root::<peer::HelloReply>("peer hello reply")
        .root::<peer::Bootstrap>("bootstrap")
        .root::<peer::BootstrapReply>("bootstrap reply")
        .root::<peer::LeaderRequest>("leader request")
        .root::<peer::LeaderReply>("leader reply")
        .root::<peer::ReportRequest>("report request")
        .root::<peer::PollerReport>("poller report")
        .root::<cluster::Report>("report")
        .root::<health::StatusFrame>("status")
        .root::<history::HistoryRequest>("history request")
        .root::<history::HistoryReply>("history reply")
        .fixed_root::<backup::Header>("backup header");
    if release >= Release::V0_3 {
        schema.root::<peer::RelayRun>("relay run").root::<Vec<peer::RelayRecipient>>("relay recipients");
    }
}

#[test]
fn schema_notices_what_does_not_name_its_release() {
    #![expect(dead_code, reason = "only the shapes matter")]
    #[derive(serde::Deserialize)]
    enum Outer {
        Kept(Option<Inner>),
        Grown(u8, #[serde(default, with = "restante_proto::release::v0_3")] u64),
    }
    #[derive(serde::Deserialize)]
    enum Inner {
        Changed { old: u8, new: u64 },
        Added,
    }
    let released = "root: Outer\nOuter 00 Kept: optional Inner\nOuter 01 Grown: u8\nInner 00 Changed: u8";
    let problems = Schema::of(Release::V0_2).root::<Outer>("root").differences(released);
    let fixed = Schema::of(Release::V0_2).fixed_root::<Outer>("root").differences(released);
    assert!(fixed.iter().any(|it| it.starts_with("`Outer 01 Grown` was u8 and is u8 u64")), "{fixed:?}");
    let starts = ["`Inner 00 Changed` was u8 and is u8 u64", "`Inner 01 Added` is new"];
    assert!(
        problems.len() == 2 && problems.iter().zip(starts).all(|(it, start)| it.starts_with(start)),
        "{problems:?}"
    );
}

#[test]
fn schema_notices_an_addition_that_names_a_frozen_release() {
    #![expect(dead_code, reason = "only the shapes matter")]
    #[derive(serde::Deserialize)]
    enum Nack {
        Grown(u8, #[serde(default, with = "restante_proto::release::v0_3")] u64),
        /// `Release::of_variant` lists this name under 0.3.
        Decline,
    }
    let problems = |release| Schema::of(release).root::<Nack>("root").differences("root: Nack\nNack 00 Grown: u8");
    assert!(problems(Release::V0_2).is_empty());
    let [field, variant] = problems(Release::V0_3).try_into().expect("two problems");
    assert!(field.starts_with("`Nack 00 Grown` was u8 and is u8 u64"), "{field}");
    assert!(variant.starts_with("`Nack 01 Decline` is new"), "{variant}");
}

/// A request id whose bytes are all different.
const REQUEST_ID: u128 = 0x0011_2233_4455_6677_8899_aabb_ccdd_eeff;
/// An id whose significant bytes are all different.
const ID: Id = Id(0x0102_0304_0506);
/// A range whose ends differ, so that their order is pinned.
const VERSIONS: VersionRange = VersionRange { min: 3, max: 300 };

fn name(text: &str) -> Name {
    Name::new(text).expect("a name")
}

fn server(letter: &str, port: u16) -> ServerAddress {
    ServerAddress { name: name(letter), address: format!("127.0.0.1:{port}") }
}
