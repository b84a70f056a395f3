//! The options of the native protocol.
//!
//! A serde deserializer makes up samples in which every field of a request or command takes every form. The options of a value,
//! whether sampled or sent, are the leaves of its `Debug` text, which also names the fields of types that have a
//! hand-written encoding.

use std::collections::{BTreeSet, VecDeque};
use std::fmt::Debug;

use restante_proto::auth::TokenHash;
use restante_proto::client::{REQUEST_KIND, Request};
use restante_proto::command::{self, Command};
use restante_proto::frame::{self, Frame};
use serde::de::value::{Error, SeqDeserializer, U32Deserializer};
use serde::de::{self, Deserialize, DeserializeSeed, Deserializer, Visitor};

/// All options of requests and commands.
pub(super) fn all() -> BTreeSet<String> {
    let mut options = BTreeSet::new();
    let mut add = |option: &str| _ = options.insert(option.to_owned());
    request_samples().iter().for_each(|request| leaves(request, &mut add));
    command_samples().iter().for_each(|command| leaves(command, &mut add));
    options
}

/// Commands that together have every option. Numbers are 1, names are `a`, and lists have one element.
pub fn command_samples() -> Vec<Command<'static>> {
    samples()
}

/// Like [`command_samples`], for requests.
pub fn request_samples() -> Vec<Request> {
    samples()
}

/// Reports the options of a frame from a client.
pub(super) fn read(frame: &Frame, report: &mut dyn FnMut(&str)) {
    match frame.kind {
        command::KIND => frame::take::<Command<'_>>(&frame.payload).iter().for_each(|(sent, _)| leaves(sent, report)),
        REQUEST_KIND => frame::take::<Request>(&frame.payload).iter().for_each(|(sent, _)| leaves(sent, report)),
        _ => {}
    }
}

/// Reports the path to each unit variant, boolean, non-zero number and non-empty string in `value`.
fn leaves(value: &dyn Debug, report: &mut dyn FnMut(&str)) {
    let text = format!("{value:?}");
    let mut rest = text.as_str();
    let mut path = "native ".to_owned();
    // The length of `path` at each open bracket.
    let mut open = vec![path.len()];
    while let Some(first) = rest.chars().next() {
        let length = match first {
            '"' => quoted_len(rest),
            _ if first.is_alphanumeric() => rest.find([' ', ',', ':', '(', ')', ']']).unwrap_or(rest.len()),
            _ => first.len_utf8(),
        };
        let token;
        (token, rest) = rest.split_at(length);
        match first {
            '(' | '[' | '{' => open.push(path.len()),
            ')' | ']' | '}' => _ = open.pop(),
            ',' => path.truncate(open.last().copied().unwrap_or_default()),
            _ if first != '"' && !first.is_alphanumeric() => {}
            _ => {
                let has_children = rest.starts_with([':', '(']) || rest.starts_with(" {");
                if has_children || first.is_uppercase() || matches!(token, "true" | "false") {
                    path.extend((!path.ends_with(' ')).then_some('.'));
                    path.push_str(token);
                }
                if !has_children && !matches!(token, "0" | "\"\"") {
                    report(&path);
                }
            }
        }
    }
}

/// The length of the string literal at the start of `text`, including its quotes.
fn quoted_len(text: &str) -> usize {
    let mut is_escaped = true;
    let end = text.bytes().position(|byte| {
        let ends = byte == b'"' && !is_escaped;
        is_escaped = byte == b'\\' && !is_escaped;
        ends
    });
    end.map_or(text.len(), |end| end + 1)
}

/// Deserializes a `T` for every alternative of every choice, and keeps those that have a new option. Alternatives that
/// `T` rejects are left out.
///
/// The choices are not combined: their product is too large.
fn samples<T: Deserialize<'static> + Debug>() -> Vec<T> {
    let (mut samples, mut options, mut sampler) = (Vec::new(), BTreeSet::new(), Sampler::default());
    loop {
        if let Ok(sample) = T::deserialize(&mut sampler) {
            let known = options.len();
            leaves(&sample, &mut |option| _ = options.insert(option.to_owned()));
            samples.extend((options.len() > known).then_some(sample));
        }
        let Some(choices) = sampler.pending.pop_front() else { return samples };
        sampler = Sampler { choices, next: 0, path: Vec::new(), ..sampler };
    }
}

/// A deserializer without input. It follows a list of choices wherever a type has alternatives, and takes the first
/// alternative after the end of that list.
#[derive(Default)]
struct Sampler {
    choices: Vec<usize>,
    next: usize,
    /// The fields and alternatives that lead to the current value.
    path: Vec<usize>,
    /// The paths of the choices that have come up.
    seen: BTreeSet<Vec<usize>>,
    /// The lists of choices that lead to their other alternatives.
    pending: VecDeque<Vec<usize>>,
}

impl Sampler {
    fn choose(&mut self, count: usize) -> usize {
        if self.next == self.choices.len() {
            if self.seen.insert(self.path.clone()) {
                self.pending.extend((1..count).map(|other| [&self.choices[..], &[other]].concat()));
            }
            self.choices.push(0);
        }
        let taken = self.choices[self.next];
        self.next += 1;
        self.path.push(taken);
        taken
    }
}

impl<'de> Deserializer<'de> for &mut Sampler {
    type Error = Error;

    serde::forward_to_deserialize_any! {
        i8 i16 i32 i64 i128 u16 u32 u64 u128 f32 f64 char bytes byte_buf unit unit_struct map identifier ignored_any
    }

    /// Samples a number.
    ///
    /// # Panics
    /// If the type is something else, whose options would otherwise go unnoticed.
    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        Ok(visitor.visit_u64::<Error>(1).unwrap_or_else(|error| panic!("cannot sample a protocol type: {error}")))
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_bool(self.choose(2) == 1)
    }

    /// A byte may hold flags that decide which fields follow.
    fn deserialize_u8<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_u8(self.choose(256) as u8)
    }

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_borrowed_str("a")
    }

    /// An owned string may hold a permission.
    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_borrowed_str("monitor cluster")
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.choose(2) == 1 { visitor.visit_some(self) } else { visitor.visit_none() }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _: &str, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_tuple(1, visitor)
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, count: usize, visitor: V) -> Result<V::Value, Error> {
        // The bytes of a hash hold no flags.
        if count == size_of::<TokenHash>() {
            return visitor.visit_seq(SeqDeserializer::new(std::iter::repeat_n(1u8, count)));
        }
        visitor.visit_seq(Elements(self, count))
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(self, _: &str, count: usize, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_tuple(count, visitor)
    }

    fn deserialize_struct<V: Visitor<'de>>(self, _: &str, fields: &[&str], visitor: V) -> Result<V::Value, Error> {
        self.deserialize_tuple(fields.len(), visitor)
    }

    fn deserialize_enum<V: Visitor<'de>>(self, _: &str, variants: &[&str], visitor: V) -> Result<V::Value, Error> {
        let index = self.choose(variants.len()) as u32;
        visitor.visit_enum(Variant(self, index))
    }

    fn is_human_readable(&self) -> bool {
        false
    }
}

/// A sequence with this many elements left.
struct Elements<'a>(&'a mut Sampler, usize);

impl<'de> de::SeqAccess<'de> for Elements<'_> {
    type Error = Error;

    fn next_element_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<Option<T::Value>, Error> {
        let Some(left) = self.1.checked_sub(1) else { return Ok(None) };
        self.1 = left;
        let depth = self.0.path.len();
        self.0.path.push(left);
        let element = seed.deserialize(&mut *self.0);
        self.0.path.truncate(depth);
        element.map(Some)
    }
}

/// The enum variant with this index.
struct Variant<'a>(&'a mut Sampler, u32);

impl<'de> de::EnumAccess<'de> for Variant<'_> {
    type Error = Error;
    type Variant = Self;

    fn variant_seed<T: DeserializeSeed<'de>>(self, seed: T) -> Result<(T::Value, Self), Error> {
        Ok((seed.deserialize(U32Deserializer::<Error>::new(self.1))?, self))
    }
}

impl<'de> de::VariantAccess<'de> for Variant<'_> {
    type Error = Error;

    fn unit_variant(self) -> Result<(), Error> {
        Ok(())
    }

    fn newtype_variant_seed<T: DeserializeSeed<'de>>(self, seed: T) -> Result<T::Value, Error> {
        seed.deserialize(self.0)
    }

    fn tuple_variant<V: Visitor<'de>>(self, count: usize, visitor: V) -> Result<V::Value, Error> {
        self.0.deserialize_tuple(count, visitor)
    }

    fn struct_variant<V: Visitor<'de>>(self, fields: &[&str], visitor: V) -> Result<V::Value, Error> {
        self.0.deserialize_tuple(fields.len(), visitor)
    }
}

/// The names of a struct's fields, from its `Debug` text.
pub(super) fn field_names(value: &dyn Debug) -> Vec<String> {
    let mut names = Vec::new();
    leaves(value, &mut |path| names.extend(path.split('.').nth(1).map(str::to_owned)));
    names
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, serde::Deserialize)]
    #[allow(dead_code, reason = "read through `Debug`")]
    enum Example {
        Unit,
        Fields { flag: bool, limit: Option<u32>, names: Vec<(String, u64)> },
    }

    fn options_of(values: &[Example]) -> Vec<String> {
        let mut options = BTreeSet::new();
        values.iter().for_each(|value| leaves(value, &mut |path| _ = options.insert(path.replace("native ", ""))));
        options.into_iter().collect()
    }

    #[test]
    fn samples_have_every_variant_and_both_values_of_options_and_booleans() {
        let expected =
            ["Fields.flag.false", "Fields.flag.true", "Fields.limit.None", "Fields.limit.Some", "Fields.names", "Unit"];
        assert_eq!(options_of(&samples()), expected);
    }

    #[test]
    fn zero_and_empty_values_are_not_options() {
        let empty = Example::Fields { flag: true, limit: Some(0), names: vec![(String::new(), 0)] };
        assert_eq!(options_of(&[empty]), ["Fields.flag.true"]);
        let quoted = Example::Fields { flag: true, limit: Some(0), names: vec![("\", Unit) \\".to_owned(), 0)] };
        assert_eq!(options_of(&[quoted]), ["Fields.flag.true", "Fields.names"]);
    }
}
