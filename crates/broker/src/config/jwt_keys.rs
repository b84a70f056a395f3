//! The keys that verify JWTs. Each is tied to the algorithms of its type, so a token cannot choose another one.

use std::fmt;
use std::sync::Arc;

use jsonwebtoken::jwk::{Jwk, KeyOperations, PublicKeyUse};
use jsonwebtoken::{Algorithm, AlgorithmFamily, DecodingKey, Header};
use serde::Deserialize;
use sha2::{Digest, Sha256};

/// Minimum size of an HMAC secret, in bytes.
const SECRET_BYTES_MIN: usize = 32;
/// Minimum size of an RSA modulus, in bytes.
const RSA_BYTES_MIN: usize = 256;
/// Maximum number of keys that are taken from a key set.
const KEYS_MAX: usize = 32;

/// Why keys or their URL cannot be used. It never quotes a key.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum JwtKeyError {
    /// The text is not a public key.
    #[error(
        "expected a PEM public key (RSA of 2048 bits or more, P-256, P-384 or Ed25519) or a JSON Web Key Set; \
         `openssl pkey -pubout` or `openssl x509 -pubkey -noout` extracts a public key"
    )]
    NotAPublicKey,
    /// The secret could be guessed.
    #[error("the secret must have at least {SECRET_BYTES_MIN} bytes")]
    ShortSecret,
    /// The secret is a PEM file, with which anyone could sign tokens if it is public.
    #[error("the secret is a PEM file; give it as a public key instead")]
    SecretIsPem,
    /// The text is not a JSON Web Key Set.
    #[error("expected a JSON Web Key Set, which is an object with an array `keys`")]
    NotAKeySet,
    /// The key set has no key that can verify signatures.
    #[error("the key set has no public signing key (RSA of 2048 bits or more, P-256, P-384 or Ed25519)")]
    NoUsableKey,
    /// The URL is malformed or not secure.
    #[error("expected an https:// URL without a user name, or an http:// URL on the loopback")]
    BadUrl,
}

struct VerifyingKey {
    id: Option<String>,
    algorithms: Vec<Algorithm>,
    key: DecodingKey,
}

impl VerifyingKey {
    /// `None` if the key is malformed, weak or not a public key.
    fn public(key: DecodingKey) -> Option<Self> {
        let algorithms = match (key.family(), key.kind()) {
            (AlgorithmFamily::Rsa, kind) => {
                use jsonwebtoken::DecodingKeyKind::{RsaModulusExponent, SecretOrDer};
                // The DER encoding is a few bytes longer than the modulus.
                let (RsaModulusExponent { n: bytes, .. } | SecretOrDer(bytes)) = kind;
                (bytes.len() >= RSA_BYTES_MIN).then(|| AlgorithmFamily::Rsa.algorithms().to_vec())?
            }
            (family, _) => match (family, key.try_get_as_bytes().ok()?.len()) {
                (AlgorithmFamily::Ec, 65) => vec![Algorithm::ES256],
                (AlgorithmFamily::Ec, 97) => vec![Algorithm::ES384],
                (AlgorithmFamily::Ed, 32) => vec![Algorithm::EdDSA],
                _ => return None,
            },
        };
        Some(Self { id: None, algorithms, key })
    }

    fn from_jwk(jwk: Jwk) -> Option<Self> {
        let mut key = Self::public(DecodingKey::from_jwk(&jwk).ok()?)?;
        let common = jwk.common;
        if let Some(named) = common.key_algorithm {
            key.algorithms.retain(|algorithm| named == (*algorithm).into());
        }
        let signs = common.public_key_use.is_none_or(|usage| usage == PublicKeyUse::Signature)
            && common.key_operations.is_none_or(|operations| operations.contains(&KeyOperations::Verify));
        (signs && !key.algorithms.is_empty()).then_some(Self { id: common.key_id, ..key })
    }
}

/// Keys that verify JWTs. It is cheap to clone, and equal to a set that was made from the same bytes.
#[derive(Clone)]
pub struct JwtKeySet {
    keys: Arc<[VerifyingKey]>,
    fingerprint: [u8; 32],
}

impl JwtKeySet {
    /// Parses a PEM public key, or a JSON Web Key Set.
    ///
    /// # Errors
    /// [`JwtKeyError`] if `text` is neither.
    pub fn from_public(text: &[u8]) -> Result<Self, JwtKeyError> {
        let text = text.trim_ascii();
        if text.starts_with(b"{") {
            return Self::from_jwks(text);
        }
        let is_public = [&b"-----BEGIN PUBLIC KEY-----"[..], b"-----BEGIN RSA PUBLIC KEY-----"]
            .iter()
            .any(|start| text.starts_with(start));
        let parsers = [DecodingKey::from_rsa_pem, DecodingKey::from_ec_pem, DecodingKey::from_ed_pem];
        let key = parsers.iter().filter(|_| is_public).find_map(|parse| parse(text).ok());
        Ok(Self::new(vec![key.and_then(VerifyingKey::public).ok_or(JwtKeyError::NotAPublicKey)?], text))
    }

    /// Parses a JSON Web Key Set. It skips keys that are not public signing keys of a supported type.
    ///
    /// # Errors
    /// [`JwtKeyError::NotAKeySet`] or [`JwtKeyError::NoUsableKey`].
    pub fn from_jwks(json: &[u8]) -> Result<Self, JwtKeyError> {
        #[derive(Deserialize)]
        struct KeySet {
            keys: Vec<serde_json::Value>,
        }
        let set: KeySet = serde_json::from_slice(json).or(Err(JwtKeyError::NotAKeySet))?;
        let jwks = set.keys.into_iter().filter_map(|key| serde_json::from_value(key).ok());
        let keys: Vec<_> = jwks.filter_map(VerifyingKey::from_jwk).take(KEYS_MAX).collect();
        if keys.is_empty() { Err(JwtKeyError::NoUsableKey) } else { Ok(Self::new(keys, json)) }
    }

    /// Like [`Self::from_jwks`], but the set may be empty, because a provider may withdraw its last key.
    pub(crate) fn from_provider(json: &[u8]) -> Result<Self, JwtKeyError> {
        match Self::from_jwks(json) {
            Err(JwtKeyError::NoUsableKey) => Ok(Self::new(Vec::new(), json)),
            result => result,
        }
    }

    /// Takes the secret for `HS256`, `HS384` and `HS512`, without a final line break.
    ///
    /// # Errors
    /// [`JwtKeyError::ShortSecret`] or [`JwtKeyError::SecretIsPem`].
    pub fn from_secret(secret: &[u8]) -> Result<Self, JwtKeyError> {
        let secret = secret.strip_suffix(b"\r\n").or(secret.strip_suffix(b"\n")).unwrap_or(secret);
        if secret.trim_ascii_start().starts_with(b"-----BEGIN") {
            return Err(JwtKeyError::SecretIsPem);
        }
        let key = DecodingKey::from_secret(secret).ok().filter(|_| secret.len() >= SECRET_BYTES_MIN);
        let key = key.ok_or(JwtKeyError::ShortSecret)?;
        let algorithms = AlgorithmFamily::Hmac.algorithms().to_vec();
        Ok(Self::new(vec![VerifyingKey { id: None, algorithms, key }], secret))
    }

    fn new(keys: Vec<VerifyingKey>, source: &[u8]) -> Self {
        Self { keys: keys.into(), fingerprint: Sha256::digest(source).into() }
    }

    /// The keys that may have signed a token with this header.
    pub(crate) fn candidates<'a>(&'a self, header: &'a Header) -> impl Iterator<Item = &'a DecodingKey> {
        let has_id = |key: &VerifyingKey| key.id.is_none() || header.kid.is_none() || key.id == header.kid;
        self.keys.iter().filter(move |key| has_id(key) && key.algorithms.contains(&header.alg)).map(|key| &key.key)
    }
}

impl PartialEq for JwtKeySet {
    fn eq(&self, other: &Self) -> bool {
        self.fingerprint == other.fingerprint
    }
}

impl Eq for JwtKeySet {}

impl fmt::Debug for JwtKeySet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.keys.iter().map(|key| (&key.id, &key.algorithms))).finish()
    }
}
