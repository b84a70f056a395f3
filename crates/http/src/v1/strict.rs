//! Deserializes request bodies by the rules of their schemas, and names the field at fault.
//!
//! Unlike with serde_json alone, a struct must be written as an object and not as an array of its fields, and a `u64` is
//! a non-negative `int64` that may be written as `7.0`, because JSON has only one number type. The rules do not reach
//! into enums and newtypes.
//!
//! The path is built while an error propagates, so a valid body pays nothing for it, and each type needs only one
//! instance of its deserializer.

use std::borrow::Cow;
use std::cell::RefCell;
use std::fmt;

use serde::Deserialize;
use serde::de::value::StrDeserializer;
use serde::de::{DeserializeOwned, DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Visitor};

use super::problem::Problem;
use super::query::INTEGER_MAX;
use crate::transport::F64_EXACT_MAX;

/// Parses a JSON object. The caller limits the number of values that `T` keeps.
pub(super) fn parse_object<T: DeserializeOwned>(json: &[u8]) -> Result<T, Problem> {
    let mut deserializer = serde_json::Deserializer::from_slice(json);
    let path = Path::default();
    let error = match T::deserialize(Strict(&mut deserializer, &path)) {
        Ok(value) => match deserializer.end() {
            Ok(()) => return Ok(value),
            Err(error) => error,
        },
        Err(error) => error,
    };
    Err(problem(json, path, error))
}

fn problem(json: &[u8], path: Path, error: serde_json::Error) -> Problem {
    if !json.trim_ascii_start().starts_with(b"{") {
        return Problem::invalid("the request body must be a JSON object");
    }
    if !error.is_data() {
        return Problem::invalid(format!("the request body is not valid JSON: {error}"));
    }
    let text = error.to_string();
    let mut path = path.0.into_inner();
    let reason = text.rsplit_once(" at line ").map_or(text.as_str(), |(reason, _)| reason);
    // For these errors, serde has the field's name only in its text.
    let prefixes = ["missing field `", "unknown field `", "duplicate field `"];
    if let Some(name) = prefixes.iter().find_map(|prefix| reason.strip_prefix(prefix)?.split('`').next()) {
        path.extend([".", name]);
    }
    match path.strip_prefix('.') {
        None | Some("") => Problem::invalid(reason),
        Some(field) => Problem::invalid(format!("`{field}`: {reason}")).at(field),
    }
}

/// The path to the value that was rejected, such as `.messages[2].ttl_ms`.
#[derive(Default)]
struct Path(RefCell<String>);

impl Path {
    fn prepend_field(&self, name: &str) {
        self.0.borrow_mut().insert_str(0, &format!(".{name}"));
    }

    fn prepend_index(&self, index: usize) {
        self.0.borrow_mut().insert_str(0, &format!("[{index}]"));
    }
}

/// A deserializer, a visitor or a seed that follows the rules, and passes them on to the values inside.
struct Strict<'a, T>(T, &'a Path);

macro_rules! forward {
    ($($method:ident($($argument:ident: $type:ty),*))*) => {$(
        fn $method<V: Visitor<'de>>(self, $($argument: $type,)* visitor: V) -> Result<V::Value, D::Error> {
            self.0.$method($($argument,)* visitor)
        }
    )*};
}

impl<'de, D: Deserializer<'de>> Deserializer<'de> for Strict<'_, D> {
    type Error = D::Error;

    forward! {
        deserialize_any() deserialize_bool() deserialize_string() deserialize_ignored_any()
        deserialize_newtype_struct(name: &'static str)
        deserialize_enum(name: &'static str, variants: &'static [&'static str])
    }

    serde::forward_to_deserialize_any! {
        i8 i16 i32 i64 u8 u16 f32 f64 char str bytes byte_buf unit unit_struct tuple tuple_struct identifier
    }

    fn deserialize_u32<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        self.deserialize_u64(visitor)
    }

    fn deserialize_u64<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        let number = serde_json::Number::deserialize(self.0)?;
        let with_fraction = || number.as_f64().filter(|n| n.fract() == 0.0 && (0.0..=F64_EXACT_MAX).contains(n));
        match number.as_u64().or_else(|| with_fraction().map(|n| n as u64)) {
            Some(integer @ ..=INTEGER_MAX) => visitor.visit_u64(integer),
            _ => Err(Error::custom(format!("{number} is not an integer between 0 and {INTEGER_MAX}"))),
        }
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        self.0.deserialize_option(Strict(visitor, self.1))
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        self.0.deserialize_seq(Strict(visitor, self.1))
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        self.0.deserialize_map(Object(visitor, self.1))
    }

    fn deserialize_struct<V: Visitor<'de>>(self, _: &str, _: &[&str], visitor: V) -> Result<V::Value, D::Error> {
        self.deserialize_map(visitor)
    }
}

impl<'de, S: DeserializeSeed<'de>> DeserializeSeed<'de> for Strict<'_, S> {
    type Value = S::Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<S::Value, D::Error> {
        self.0.deserialize(Strict(deserializer, self.1))
    }
}

impl<'de, V: Visitor<'de>> Visitor<'de> for Strict<'_, V> {
    type Value = V::Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.expecting(f)
    }

    fn visit_none<E: Error>(self) -> Result<V::Value, E> {
        self.0.visit_none()
    }

    fn visit_some<D: Deserializer<'de>>(self, deserializer: D) -> Result<V::Value, D::Error> {
        self.0.visit_some(Strict(deserializer, self.1))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, access: A) -> Result<V::Value, A::Error> {
        self.0.visit_seq(Elements { access, path: self.1, index: 0 })
    }
}

struct Elements<'a, A> {
    access: A,
    path: &'a Path,
    index: usize,
}

impl<'de, A: SeqAccess<'de>> SeqAccess<'de> for Elements<'_, A> {
    type Error = A::Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, A::Error> {
        self.index += 1;
        self.access.next_element_seed(Strict(seed, self.path)).inspect_err(|_| self.path.prepend_index(self.index - 1))
    }
}

/// A visitor that accepts only an object.
struct Object<'a, V>(V, &'a Path);

impl<'de, V: Visitor<'de>> Visitor<'de> for Object<'_, V> {
    type Value = V::Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, access: A) -> Result<V::Value, A::Error> {
        self.0.visit_map(Fields { access, path: self.1, key: Key::default() })
    }
}

/// The name of a field, which is borrowed unless it has escapes.
#[derive(Default, Deserialize)]
struct Key<'a>(#[serde(borrow)] Cow<'a, str>);

struct Fields<'a, 'de, A> {
    access: A,
    path: &'a Path,
    key: Key<'de>,
}

impl<'de, A: MapAccess<'de>> MapAccess<'de> for Fields<'_, 'de, A> {
    type Error = A::Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, A::Error> {
        let Some(key) = self.access.next_key()? else { return Ok(None) };
        self.key = key;
        seed.deserialize(StrDeserializer::new(&self.key.0)).map(Some)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, A::Error> {
        self.access.next_value_seed(Strict(seed, self.path)).inspect_err(|_| self.path.prepend_field(&self.key.0))
    }
}
