//! Finds the newest variant in a value, with a serializer that writes nothing.

use std::fmt;

use serde::Serialize;
use serde::ser::{self, Serializer};

use super::{Release, with_layout};

/// The newest releases of the parts of a value.
pub(super) struct Found {
    /// Of its variants.
    pub variants: Release,
    /// Of the fields that the layout lacks, and whose values are not the default.
    pub omitted: Release,
}

/// Visits all that `value` has in `layout`.
#[inline]
pub(super) fn newest_in<T: Serialize + ?Sized>(value: &T, layout: Release) -> Found {
    let mut finder = Finder(Release::V0_2);
    // Only a value that postcard cannot encode either would fail.
    let (_, omitted) = with_layout(layout, || value.serialize(&mut finder));
    Found { variants: finder.0, omitted }
}

struct Finder(Release);

impl Finder {
    #[inline]
    fn variant(&mut self, enum_name: &str, variant: &str) -> &mut Self {
        self.0 = self.0.max(Release::of_variant(enum_name, variant));
        self
    }
}

/// The name of a type, a variant or a field.
type Label = &'static str;
type Visited<T = ()> = Result<T, fmt::Error>;

/// Defines the methods for values that have no parts.
macro_rules! skip {
    ($($method:ident($($argument:ty)?))*) => {
        $(#[inline]
        fn $method(self, $(_: $argument)?) -> Visited {
            Ok(())
        })*
    };
}

/// Defines the methods that begin a sequence of parts.
macro_rules! enter {
    ($($method:ident($($argument:ty),*))*) => {
        $(#[inline]
        fn $method(self, $(_: $argument),*) -> Visited<Self> {
            Ok(self)
        })*
    };
}

impl Serializer for &mut Finder {
    type Ok = ();
    type Error = fmt::Error;
    type SerializeSeq = Self;
    type SerializeTuple = Self;
    type SerializeTupleStruct = Self;
    type SerializeTupleVariant = Self;
    type SerializeMap = Self;
    type SerializeStruct = Self;
    type SerializeStructVariant = Self;

    skip! {
        serialize_i8(i8) serialize_i16(i16) serialize_i32(i32) serialize_i64(i64) serialize_i128(i128)
        serialize_u8(u8) serialize_u16(u16) serialize_u32(u32) serialize_u64(u64) serialize_u128(u128)
        serialize_f32(f32) serialize_f64(f64) serialize_bool(bool) serialize_char(char) serialize_str(&str)
        serialize_bytes(&[u8]) serialize_none() serialize_unit() serialize_unit_struct(Label)
    }

    enter! {
        serialize_seq(Option<usize>) serialize_map(Option<usize>) serialize_tuple(usize)
        serialize_tuple_struct(Label, usize) serialize_struct(Label, usize)
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Visited {
        value.serialize(self)
    }

    #[inline]
    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, name: Label, value: &T) -> Visited {
        self.0 = self.0.max(Release::ALL.into_iter().find(|release| release.label() == name).unwrap_or_default());
        value.serialize(self)
    }

    #[inline]
    fn serialize_unit_variant(self, name: Label, _: u32, variant: Label) -> Visited {
        self.variant(name, variant);
        Ok(())
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        name: Label,
        _: u32,
        variant: Label,
        value: &T,
    ) -> Visited {
        value.serialize(self.variant(name, variant))
    }

    #[inline]
    fn serialize_tuple_variant(self, name: Label, _: u32, variant: Label, _: usize) -> Visited<Self> {
        Ok(self.variant(name, variant))
    }

    #[inline]
    fn serialize_struct_variant(self, name: Label, _: u32, variant: Label, _: usize) -> Visited<Self> {
        Ok(self.variant(name, variant))
    }

    #[inline]
    fn is_human_readable(&self) -> bool {
        false
    }
}

/// Implements the traits for sequences of parts, by visiting each part.
macro_rules! visit_parts {
    ($($sequence:ident: $($method:ident($($label:ty)?)),+;)*) => {
        $(impl ser::$sequence for &mut Finder {
            type Ok = ();
            type Error = fmt::Error;

            $(fn $method<T: Serialize + ?Sized>(&mut self, $(_: $label,)? part: &T) -> Visited {
                part.serialize(&mut **self)
            })+

            #[inline]
            fn end(self) -> Visited {
                Ok(())
            }
        })*
    };
}

visit_parts! {
    SerializeSeq: serialize_element();
    SerializeTuple: serialize_element();
    SerializeTupleStruct: serialize_field();
    SerializeTupleVariant: serialize_field();
    SerializeMap: serialize_key(), serialize_value();
    SerializeStruct: serialize_field(Label);
    SerializeStructVariant: serialize_field(Label);
}
