//! The formats of stored password hashes, and the limits on the cost of imported ones.
//!
//! | format | function |
//! |---|---|
//! | `$6$SALT$DIGEST` | SHA-512 of the password and the salt. This is Mosquitto's format, not that of `crypt`. |
//! | `$7$ITERATIONS$SALT$DIGEST` | PBKDF2 with HMAC-SHA-512 |
//! | `$argon2id$v=19$m=KIB,t=PASSES,p=LANES$SALT$DIGEST` | Argon2id |
//! | `$rabbitmq$SALT$DIGEST` | SHA-256 or SHA-512 of the salt and the password, by the size of the digest |
//!
//! Salts and digests are in Base64.

use std::num::NonZeroU32;

use crate::limits::{ARGON2_MEMORY_KIB_MAX, ARGON2_PASSES_MAX, PASSWORD_HASH_BYTES_MAX, PBKDF2_ITERATIONS_MAX};

/// A decoded password hash. It has no `Debug`, because a weak password can be found from it.
#[derive(Clone, PartialEq, Eq)]
pub struct PasswordHash {
    /// The function and its cost.
    pub scheme: Scheme,
    /// The salt.
    pub salt: Vec<u8>,
    /// What the function returns for the right password.
    pub digest: Vec<u8>,
}

/// The function of a [`PasswordHash`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scheme {
    /// One SHA-512.
    Sha512,
    /// One SHA-256 or SHA-512, with the salt first.
    RabbitMq,
    /// PBKDF2 with this many iterations of HMAC-SHA-512.
    Pbkdf2(NonZeroU32),
    /// Argon2id, version 19.
    Argon2id {
        /// Memory, in KiB.
        memory_kib: u32,
        /// Passes over that memory.
        passes: u32,
        /// The degree of parallelism.
        lanes: u32,
    },
}

/// Why a hash cannot be imported. The text is not quoted, because it may be a password.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum BadHash {
    /// It has none of the formats.
    #[error(
        "the password hash is not a $6$, $7$ or $argon2id$ hash as mosquitto_passwd writes them, or a $rabbitmq$ hash"
    )]
    Format,
    /// It exceeds a limit.
    #[error("the password hash has {value} {unit}, but the limit is {limit}; set the password again")]
    TooLarge {
        /// What is counted.
        unit: &'static str,
        /// The hash's value.
        value: u64,
        /// The highest allowed value.
        limit: u32,
    },
}

impl PasswordHash {
    /// Decodes a hash, whatever its cost.
    pub fn parse(text: &str) -> Option<Self> {
        let (scheme, salt, digest) = match text.split('$').collect::<Vec<_>>()[..] {
            ["", "6", salt, digest] => (Scheme::Sha512, salt, digest),
            ["", "rabbitmq", salt, digest] => (Scheme::RabbitMq, salt, digest),
            ["", "7", iterations, salt, digest] => (Scheme::Pbkdf2(iterations.parse().ok()?), salt, digest),
            ["", "argon2id", "v=19", cost, salt, digest] => {
                let (memory, rest) = cost.strip_prefix("m=")?.split_once(",t=")?;
                let (passes, lanes) = rest.split_once(",p=")?;
                let memory_kib = memory.parse().ok()?;
                let passes = passes.parse().ok()?;
                let lanes = lanes.parse().ok()?;
                (Scheme::Argon2id { memory_kib, passes, lanes }, salt, digest)
            }
            _ => return None,
        };
        let salt = decode_base64(salt)?;
        let digest = decode_base64(digest)?;
        let is_valid = match scheme {
            Scheme::Sha512 | Scheme::Pbkdf2(_) => digest.len() == 64,
            Scheme::RabbitMq => matches!(digest.len(), 32 | 64),
            Scheme::Argon2id { memory_kib, passes, lanes } => {
                passes > 0 && (1..=memory_kib / 8).contains(&lanes) && salt.len() >= 8 && digest.len() >= 16
            }
        };
        is_valid.then_some(Self { scheme, salt, digest })
    }

    /// Checks that a hash may be imported. Anyone who knows its user's name can make a server compute it, so its cost is limited.
    ///
    /// # Errors
    /// [`BadHash`].
    pub fn check(text: &str) -> Result<(), BadHash> {
        let at_most = |value: u64, limit: u32, unit: &'static str| {
            if value <= u64::from(limit) { Ok(()) } else { Err(BadHash::TooLarge { unit, value, limit }) }
        };
        at_most(text.len() as u64, PASSWORD_HASH_BYTES_MAX, "bytes")?;
        match Self::parse(text).ok_or(BadHash::Format)?.scheme {
            Scheme::Sha512 | Scheme::RabbitMq => Ok(()),
            Scheme::Pbkdf2(iterations) => at_most(iterations.get().into(), PBKDF2_ITERATIONS_MAX, "iterations"),
            Scheme::Argon2id { memory_kib, passes, .. } => {
                at_most(memory_kib.into(), ARGON2_MEMORY_KIB_MAX, "KiB of memory")?;
                at_most(passes.into(), ARGON2_PASSES_MAX, "passes")
            }
        }
    }
}

/// Decodes Base64 with or without padding. A library for it would be a dependency of every client.
fn decode_base64(text: &str) -> Option<Vec<u8>> {
    let mut bytes = Vec::with_capacity(text.len());
    let mut pending = 0u32;
    let mut bits = 0u32;
    for digit in text.trim_end_matches('=').bytes() {
        let value = match digit {
            b'A'..=b'Z' => digit - b'A',
            b'a'..=b'z' => digit - b'a' + 26,
            b'0'..=b'9' => digit - b'0' + 52,
            b'+' => 62,
            b'/' => 63,
            _ => return None,
        };
        pending = (pending << 6) | u32::from(value);
        bits += 6;
        if bits >= 8 {
            bits -= 8;
            bytes.push((pending >> bits) as u8);
        }
    }
    (bits < 6).then_some(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_and_cost_are_checked() {
        let check = |scheme: &str| PasswordHash::check(&format!("${scheme}${0}==${0}", "A".repeat(86)));
        for scheme in ["6", "7$1", "7$1000000", "argon2id$v=19$m=47104,t=1,p=1", "argon2id$v=19$m=65536,t=10,p=4"] {
            assert_eq!(check(scheme), Ok(()), "{scheme}");
        }
        for scheme in ["5", "7", "7$0", "7$-1", "argon2i$v=19$m=8,t=1,p=1", "argon2id$v=19$m=8,t=1,p=2"] {
            assert_eq!(check(scheme), Err(BadHash::Format), "{scheme}");
        }
        for scheme in ["7$1000001", "argon2id$v=19$m=65537,t=1,p=1", "argon2id$v=19$m=8,t=11,p=1"] {
            assert!(matches!(check(scheme), Err(BadHash::TooLarge { .. })), "{scheme}");
        }
        assert_eq!(PasswordHash::check("$7$1$AAAA$"), Err(BadHash::Format), "an empty digest would match any password");
    }
}
