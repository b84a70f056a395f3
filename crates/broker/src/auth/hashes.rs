//! Computes the hashes of [`restante_proto::security::password_hash`].

use argon2::{Algorithm, Argon2, Params, Version};
use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use rand::RngExt as _;
use restante_proto::security::auth::Secret;
use restante_proto::security::password_hash::{PasswordHash, Scheme};
use restante_runtime as runtime;
use ring::{digest, pbkdf2};

use super::recent::key_of;

/// The size of Mosquitto's digests. That of a password that was chosen here has 32 bytes.
const MOSQUITTO_DIGEST_BYTES: usize = 64;

/// Returns a random password of 24 characters and its hash. With 144 random bits it cannot be guessed, so the hash is a fast one.
pub fn generate_password() -> (Secret, String) {
    let random: [u8; 18] = runtime::rng().random();
    let salt: [u8; 12] = runtime::rng().random();
    // A command line would take a leading hyphen for an option.
    let password = Secret::new(URL_SAFE_NO_PAD.encode(random).replace('-', "+"));
    let hash = format!("$6${}${}", STANDARD.encode(salt), STANDARD.encode(sha512(password.as_bytes(), &salt)));
    (password, hash)
}

fn sha512(password: &[u8], salt: &[u8]) -> digest::Digest {
    digest::digest(&digest::SHA512, &[password, salt].concat())
}

/// Whether `hash` is that of `password`.
pub(super) fn is_hash_of(password: &Secret, hash: &PasswordHash) -> bool {
    let mut password = password.as_bytes();
    // Mosquitto ignores everything from the first NUL, so a device may send the terminator of a C string.
    if hash.digest.len() == MOSQUITTO_DIGEST_BYTES && hash.scheme != Scheme::RabbitMq {
        password = password.split(|byte| *byte == 0).next().unwrap_or_default();
    }
    // Digests are hashed again, so that the time of the comparison says nothing about the stored one.
    let is_stored = |digest: &[u8]| key_of(&[digest]) == key_of(&[&hash.digest]);
    match hash.scheme {
        Scheme::Sha512 => is_stored(sha512(password, &hash.salt).as_ref()),
        Scheme::RabbitMq => {
            let function = if hash.digest.len() == 32 { &digest::SHA256 } else { &digest::SHA512 };
            is_stored(digest::digest(function, &[&hash.salt, password].concat()).as_ref())
        }
        Scheme::Pbkdf2(iterations) => {
            pbkdf2::verify(pbkdf2::PBKDF2_HMAC_SHA512, iterations, &hash.salt, password, &hash.digest).is_ok()
        }
        // The library's own verifier rejects Mosquitto's salts, which are longer than PHC strings allow.
        Scheme::Argon2id { memory_kib, passes, lanes } => {
            let mut digest = vec![0; hash.digest.len()];
            let hashed = Params::new(memory_kib, passes, lanes, Some(digest.len())).and_then(|params| {
                Argon2::new(Algorithm::Argon2id, Version::V0x13, params).hash_password_into(
                    password,
                    &hash.salt,
                    &mut digest,
                )
            });
            hashed.is_ok() && is_stored(&digest)
        }
    }
}

#[cfg(test)]
mod tests {
    use restante_proto::request::samples::PASSWORD_HASHES;

    use super::*;

    fn matches(password: &[u8], hash: &str) -> bool {
        is_hash_of(&Secret::from_bytes(password), &PasswordHash::parse(hash).unwrap())
    }

    #[test]
    fn imported_hashes_match_only_their_passwords() {
        for (password, hash) in PASSWORD_HASHES {
            assert!(matches(password.as_bytes(), hash) && matches(format!("{password}\0").as_bytes(), hash), "{hash}");
            assert!(!matches(b"", hash) && !matches(format!("{password}x").as_bytes(), hash), "{hash}");
        }
    }

    #[test]
    fn rabbitmq_hashes_have_the_salt_first() {
        for hash in [
            "$rabbitmq$kI3GCg==$pbkkswlriJfWWjtfgPpdtiqUuDEizfT4/q0Q1RXY85E=",
            "$rabbitmq$kI3GCg==$G424hh/yVFsILFmOCMrCxjX2ezr64U7TNxdEEYD9cYk9gPw5YzLsQHxNo6YDOM/ZrO/zgZsg1jBfZwNZvgMedw==",
        ] {
            assert!(matches(b"test12", hash) && !matches(b"test12\0", hash) && !matches(b"", hash), "{hash}");
        }
    }

    #[test]
    fn passwords_may_be_empty_or_binary() {
        let empty = "$7$101$zhV8YFwheXATR6zd$PCj6INmyxgQB1RbOLFWr23B0WmkZBb1xeyooEMCrg1bKutK+7WfpAeUdG87nyRfYbavk6VHt/ZCthoTNX3ayJA==";
        assert!(matches(b"", empty) && !matches(b"x", empty));
        let binary = "$7$101$73sHKaNMh3bX2wK+$3Ftc2B0/GW5RYAuOkEJ4ilsN6e8d85ia7OjLE+gMfdVv4C4ttOxokGYCeknw+rNnKMcU+cd19u0zD/oqQrI4wQ==";
        assert!(matches(b"\xff\xe4", binary) && !matches(b"\xfe\xe4", binary));
    }

    #[test]
    fn generated_password_matches_its_hash() {
        let (password, hash) = generate_password();
        assert_eq!((password.expose().len(), PasswordHash::check(&hash)), (24, Ok(())));
        assert!(matches(password.as_bytes(), &hash) && !matches(generate_password().0.as_bytes(), &hash));
    }
}
