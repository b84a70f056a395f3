//! Reads and writes the values of field tables, and converts them to and from the text of a header.
//!
//! `amq_protocol` would copy and sort every message's table. The type letters are RabbitMQ's: `s` is a 16-bit integer, and `l` is
//! signed. The specification's `U` and `L` are read as those two, because not every client knows them.

use std::fmt;

use amq_protocol::types::MAX_FIELD_NESTING;
use base64::Engine as _;
use base64::display::Base64Display;
use base64::engine::general_purpose::STANDARD;
use bytes::{BufMut as _, BytesMut};

/// The stored type letter of a string that is not UTF-8. It never appears in a frame.
const BINARY_STRING: u8 = b'X';

/// The unread part of a frame. Each method returns `None` if that is too short or malformed.
pub(crate) struct Reader<'a>(pub &'a [u8]);

impl<'a> Reader<'a> {
    fn take(&mut self, count: usize) -> Option<&'a [u8]> {
        self.0.split_off(..count)
    }

    pub fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.take(N)?.try_into().ok()
    }

    pub fn u16(&mut self) -> Option<u16> {
        self.array().map(u16::from_be_bytes)
    }

    pub fn short_string(&mut self) -> Option<&'a [u8]> {
        let [count] = self.array()?;
        self.take(count.into())
    }

    /// Reads a value of the type `letter`, and returns it without its length.
    pub fn value(&mut self, letter: u8) -> Option<&'a [u8]> {
        let count = match letter {
            b'V' => 0,
            b't' | b'b' | b'B' => 1,
            b's' | b'u' => 2,
            b'I' | b'i' | b'f' => 4,
            b'D' => 5,
            b'l' | b'd' | b'T' => 8,
            b'S' | b'x' | b'A' | b'F' => u32::from_be_bytes(self.array()?) as usize,
            _ => return None,
        };
        self.take(count)
    }

    pub fn field(&mut self) -> Option<Field<'a>> {
        let letter = match self.array()? {
            [b'U'] => b's',
            [b'L'] => b'l',
            [letter] => letter,
        };
        Some(Field { letter, bytes: self.value(letter)? })
    }

    /// Reads an entry of a table.
    pub fn entry(&mut self) -> Option<(&'a [u8], Field<'a>)> {
        Some((self.short_string()?, self.field()?))
    }
}

/// A typed value. It is displayed as its text in a header.
#[derive(Clone, Copy)]
pub(crate) struct Field<'a> {
    pub letter: u8,
    pub bytes: &'a [u8],
}

impl<'a> Field<'a> {
    /// The letter with which [`put_text`] restores the value from its text.
    pub fn stored_letter(self) -> u8 {
        if self.letter == b'S' && self.as_str().is_none() { BINARY_STRING } else { self.letter }
    }

    fn as_str(self) -> Option<&'a str> {
        (self.letter == b'S').then(|| str::from_utf8(self.bytes).ok())?
    }

    /// The strings in an array.
    pub fn strings(self) -> impl Iterator<Item = &'a str> {
        let mut items = Reader(self.bytes);
        std::iter::from_fn(move || items.field()).filter_map(Self::as_str)
    }

    /// Whether all that it contains is well formed and not nested too deeply, if it lies within `depth` tables and arrays.
    pub fn is_valid(self, depth: usize) -> bool {
        if !matches!(self.letter, b'A' | b'F') {
            return true;
        }
        let mut items = Reader(self.bytes);
        while depth < MAX_FIELD_NESTING && !items.0.is_empty() {
            let is_named = self.letter == b'A' || items.short_string().is_some_and(|name| str::from_utf8(name).is_ok());
            if !is_named || !items.field().is_some_and(|item| item.is_valid(depth + 1)) {
                return false;
            }
        }
        depth < MAX_FIELD_NESTING
    }

    /// Writes the letter and the value, which must be [valid](Self::is_valid).
    pub fn put(self, output: &mut BytesMut) {
        output.put_u8(self.letter);
        let mut items = Reader(self.bytes);
        match self.letter {
            b'S' | b'x' => put_sized(output, |output| output.put_slice(self.bytes)),
            b'A' => put_sized(output, |output| {
                while let Some(item) = items.field() {
                    item.put(output);
                }
            }),
            b'F' => put_sized(output, |output| {
                while let Some((name, item)) = items.entry() {
                    put_short_bytes(output, name);
                    item.put(output);
                }
            }),
            _ => output.put_slice(self.bytes),
        }
    }
}

impl fmt::Display for Field<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let bits = || self.bytes.iter().fold(0u64, |bits, byte| (bits << 8) | u64::from(*byte));
        match self.letter {
            b't' => (bits() != 0).fmt(f),
            b'B' | b'u' | b'i' | b'T' => bits().fmt(f),
            b'b' => (bits() as i8).fmt(f),
            b's' => (bits() as i16).fmt(f),
            b'I' => (bits() as i32).fmt(f),
            b'l' => (bits() as i64).fmt(f),
            // `Debug` uses an exponent where `Display` would write hundreds of digits.
            b'f' => write!(f, "{:?}", f32::from_bits(bits() as u32)),
            b'd' => write!(f, "{:?}", f64::from_bits(bits())),
            b'D' => write!(f, "{}e-{}", bits() as i32, bits() >> 32),
            _ => match self.as_str() {
                Some(text) => f.write_str(text),
                None => Base64Display::new(self.bytes, &STANDARD).fmt(f),
            },
        }
    }
}

/// Writes the letter and the value for the text of a header. Any protocol can set both, so a text that does not fit is a string.
pub(crate) fn put_text(output: &mut BytesMut, letter: u8, text: &str) {
    if put_typed(output, letter, text).is_none() {
        Field { letter: b'S', bytes: text.as_bytes() }.put(output);
    }
}

fn put_typed(output: &mut BytesMut, stored: u8, text: &str) -> Option<()> {
    let letter = if stored == BINARY_STRING { b'S' } else { stored };
    let mut put = |bytes: &[u8]| {
        let field = Field { letter, bytes };
        field.is_valid(1).then(|| field.put(output))
    };
    match stored {
        b'V' if text.is_empty() => put(&[]),
        b't' => put(&[text.parse::<bool>().ok()?.into()]),
        b'b' => put(&text.parse::<i8>().ok()?.to_be_bytes()),
        b'B' => put(&text.parse::<u8>().ok()?.to_be_bytes()),
        b's' => put(&text.parse::<i16>().ok()?.to_be_bytes()),
        b'u' => put(&text.parse::<u16>().ok()?.to_be_bytes()),
        b'I' => put(&text.parse::<i32>().ok()?.to_be_bytes()),
        b'i' => put(&text.parse::<u32>().ok()?.to_be_bytes()),
        b'l' => put(&text.parse::<i64>().ok()?.to_be_bytes()),
        b'T' => put(&text.parse::<u64>().ok()?.to_be_bytes()),
        b'f' => put(&text.parse::<f32>().ok()?.to_be_bytes()),
        b'd' => put(&text.parse::<f64>().ok()?.to_be_bytes()),
        b'D' => {
            let (digits, scale) = text.split_once("e-")?;
            put(&[&[scale.parse::<u8>().ok()?][..], &digits.parse::<i32>().ok()?.to_be_bytes()].concat())
        }
        BINARY_STRING | b'x' | b'A' | b'F' => put(&STANDARD.decode(text).ok()?),
        _ => None,
    }
}

/// Writes a short string, cut to the 255 bytes that it can have.
pub(crate) fn put_short(output: &mut BytesMut, text: &str) {
    put_short_bytes(output, &text.as_bytes()[..text.floor_char_boundary(u8::MAX.into())]);
}

/// Writes a short string, unless it is too long. Returns whether it did.
pub(crate) fn put_short_bytes(output: &mut BytesMut, bytes: &[u8]) -> bool {
    let Ok(count) = u8::try_from(bytes.len()) else { return false };
    output.put_u8(count);
    output.put_slice(bytes);
    true
}

/// Precedes what `write` appends with its 32-bit size.
pub(crate) fn put_sized(output: &mut BytesMut, write: impl FnOnce(&mut BytesMut)) {
    output.put_u32(0);
    let start = output.len();
    write(output);
    let size = (output.len() - start) as u32;
    output[start - 4..start].copy_from_slice(&size.to_be_bytes());
}
