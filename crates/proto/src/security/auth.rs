//! Credentials, and the identities that they establish.
//!
//! A client presents [`Credentials`]. The server turns them into a [`Login`], which names a [`Subject`] and stays valid
//! until it is revoked or expires. The subject's commands are applied for an [`Actor`].

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::time::Timestamp;
use crate::types::{Name, NamespaceId};

/// The name of the namespace that always exists. Its administrators administer the cluster.
pub const DEFAULT_NAMESPACE: &str = "default";
/// The start of every token that Restante issues, which tells it from a JWT and lets secret scanners find it.
pub const TOKEN_PREFIX: &str = "rst_";

/// A password or a token. Its `Debug` output hides it, and it has no `Display`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Secret {
    text: String,
    /// The bytes, if they are not UTF-8. Only MQTT carries such a password, so they are never encoded.
    #[serde(skip)]
    binary: Option<Box<[u8]>>,
}

impl Secret {
    /// Wraps a password or a token.
    pub fn new(text: impl Into<String>) -> Self {
        Self { text: text.into(), binary: None }
    }

    /// Wraps a password that need not be UTF-8.
    pub fn from_bytes(bytes: &[u8]) -> Self {
        let text = String::from_utf8_lossy(bytes).into_owned();
        Self { binary: (text.as_bytes() != bytes).then(|| bytes.into()), text }
    }

    /// The exact bytes of the secret. [`Self::expose`] replaces those that are not UTF-8.
    pub fn as_bytes(&self) -> &[u8] {
        self.binary.as_deref().unwrap_or(self.text.as_bytes())
    }

    /// Makes a token from bytes of a cryptographically secure generator: [`TOKEN_PREFIX`] and 64 hexadecimal digits.
    pub fn token(random: [u8; 32]) -> Self {
        Self::new(format!("{TOKEN_PREFIX}{}", TokenHash(random)))
    }

    /// Whether it has the form of a [`Self::token`].
    pub fn is_token(&self) -> bool {
        self.text.strip_prefix(TOKEN_PREFIX).is_some_and(|digits| digits.parse::<TokenHash>().is_ok())
    }

    /// The secret itself.
    pub fn expose(&self) -> &str {
        &self.text
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("<secret>")
    }
}

/// What a client presents to authenticate. A client certificate is presented in the TLS handshake instead.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Credentials {
    /// An API token or a JWT.
    Token(Secret),
    /// A user's password.
    Password {
        /// The user; see [`split_login_name`].
        user: String,
        /// The password.
        password: Secret,
    },
}

/// Splits `NAMESPACE/USER` at its first slash. A name without one belongs to the [`DEFAULT_NAMESPACE`].
///
/// Password logins and the common names of client certificates have this form.
pub fn split_login_name(login: &str) -> (&str, &str) {
    login.split_once('/').unwrap_or((DEFAULT_NAMESPACE, login))
}

/// The SHA-256 hash of a token, which is all that the cluster stores. It is displayed and parsed in hexadecimal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenHash(pub [u8; 32]);

impl TokenHash {
    /// The token's id: the first 64 bits of its hash.
    pub fn id(self) -> TokenId {
        TokenId(self.0[..8].iter().fold(0, |id, byte| id << 8 | u64::from(*byte)))
    }
}

/// Identifies a token in listings and revocations. It is not secret, and is displayed and parsed in hexadecimal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct TokenId(pub u64);

/// A string that does not have the right number of hexadecimal digits. It is not quoted, because it may be a token that
/// was given by mistake.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("expected {0} hexadecimal digits")]
pub struct BadHex(usize);

fn parse_hex<const N: usize>(text: &str) -> Result<[u8; N], BadHex> {
    let digit = |index: usize| char::from(text.as_bytes()[index]).to_digit(16).unwrap_or_default() as u8;
    let is_valid = text.len() == 2 * N && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    is_valid.then(|| std::array::from_fn(|index| digit(2 * index) << 4 | digit(2 * index + 1))).ok_or(BadHex(2 * N))
}

impl fmt::Display for TokenHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl FromStr for TokenHash {
    type Err = BadHex;
    fn from_str(text: &str) -> Result<Self, BadHex> {
        parse_hex(text).map(Self)
    }
}

impl fmt::Display for TokenId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl FromStr for TokenId {
    type Err = BadHex;
    fn from_str(text: &str) -> Result<Self, BadHex> {
        parse_hex(text).map(u64::from_be_bytes).map(Self)
    }
}

/// An authenticated user.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Subject {
    /// The namespace that the user belongs to.
    pub namespace: NamespaceId,
    /// The user's name.
    pub name: Name,
    /// Where the user is defined.
    pub kind: UserKind,
}

impl Subject {
    /// Whether the user belongs to an identity provider.
    pub fn is_external(&self) -> bool {
        self.claims().is_some()
    }

    /// The claims of a user of an identity provider.
    pub fn claims(&self) -> Option<&Claims> {
        if let UserKind::External(claims) = &self.kind { Some(claims) } else { None }
    }

    /// The roles of a user of an identity provider.
    pub fn claimed_roles(&self) -> Option<&[Name]> {
        self.claims().map(|claims| &claims.roles[..])
    }
}

/// Where a user is defined.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum UserKind {
    /// In the cluster, under this id. A user that is created again under the same name gets a new id.
    Stored(u64),
    /// By an identity provider. A stored user of the same name adds no roles, but disabling that user locks this one
    /// out too.
    External(Claims),
}

/// What a JWT says about its user.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Claims {
    /// The user's roles.
    pub roles: Vec<Name>,
    /// When the JWT was issued, or 0 if it does not say.
    pub issued_at: Timestamp,
    /// When the JWT expires.
    pub expires_at: Timestamp,
}

impl Claims {
    /// Claims of these roles that never expire.
    pub fn permanent(roles: Vec<Name>) -> Self {
        Self { roles, issued_at: Timestamp(0), expires_at: Timestamp::MAX }
    }
}

/// On whose behalf commands are applied.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Actor {
    /// The namespace of all names in the commands.
    pub namespace: NamespaceId,
    /// The user. `None` for a server's own commands, and while authentication is off.
    pub subject: Option<Arc<Subject>>,
}

/// A successful authentication.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Login {
    /// Who authenticated.
    pub subject: Arc<Subject>,
    /// How, which decides what revokes the login.
    pub proof: Proof,
    /// When the credential expires.
    pub expires_at: Option<Timestamp>,
}

/// The SHA-256 hash of a certificate's public key, in its DER form (`SubjectPublicKeyInfo`).
pub type KeyFingerprint = [u8; 32];

/// The description of the API tokens that `restante login` creates. They stand for the user's password.
pub const LOGIN_TOKEN_DESCRIPTION: &str = "restante login";

/// The credential behind a [`Login`]. Disabling the user ends every kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Proof {
    /// An API token or a console session. The login ends when that is revoked.
    Token(TokenId),
    /// A password. The login ends when the password changes.
    Password {
        /// The id of the command that set the password.
        generation: u64,
    },
    /// A client certificate, or a listener that admits anonymous clients. The login ends when the user is deleted.
    Certificate,
    /// A JWT.
    Jwt,
}

/// Why a client is not authenticated, or no longer is.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum AuthFailure {
    /// The server requires credentials, and the client presented none.
    #[error("this server requires credentials; give a token, or run `restante login`")]
    Missing,
    /// The user does not exist, has no password or has another one. The cases are not told apart.
    #[error("the user name or the password is wrong")]
    WrongPassword,
    /// No such token is stored.
    #[error("the token is unknown or was revoked; create a new one")]
    UnknownToken,
    /// The credential has expired.
    #[error("the credential expired at {0}; get a new one")]
    Expired(Timestamp),
    /// The user is disabled.
    #[error("the user is disabled; ask an administrator to enable it")]
    Disabled,
    /// The user or its namespace was deleted, or its password was changed.
    #[error("the login was revoked; log in again")]
    Revoked,
    /// A JWT failed verification, for this reason.
    #[error("the JWT is not valid: {0}")]
    InvalidJwt(String),
    /// The client certificate is trusted, but its common name, which is given here, is not that of a user.
    #[error("the client certificate names {0:?}, which is not a user; create that user")]
    UnknownCertificateUser(String),
    /// Too many attempts have failed, and this one was not checked.
    #[error("too many failed logins; retry in {retry_after_ms} ms")]
    Throttled {
        /// How long to wait, in milliseconds.
        retry_after_ms: u64,
    },
    /// The client asked for another namespace than that of its user. That namespace may not exist.
    #[error("the user belongs to another namespace; only administrators of the cluster can choose one")]
    OtherNamespace,
    /// The credential is of a kind that is not accepted in this place, such as an API token in a URL.
    #[error("{0}")]
    Misplaced(String),
    /// The client certificate was issued before this time, when a user of the same name may have been deleted, or a
    /// restore revoked all credentials.
    #[error(
        "the client certificate may belong to a deleted user of the same name, or was revoked by a restore; \
         use one that was issued after {0}"
    )]
    CertificateTooOld(Timestamp),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_are_not_printed() {
        let credentials = Credentials::Password { user: "alice".into(), password: Secret::new("correct horse") };
        assert!(!format!("{credentials:?}").contains("horse"));
    }

    #[test]
    fn hashes_and_ids_round_trip_in_hexadecimal() {
        let hash = TokenHash(std::array::from_fn(|index| index as u8 * 7));
        assert_eq!(hash.to_string().parse(), Ok(hash));
        assert_eq!(hash.to_string()[..16].parse(), Ok(hash.id()));
        assert!(Secret::token(hash.0).is_token() && !Secret::new("rst_short").is_token());
        assert!("+123456789abcdef".parse::<TokenId>().is_err() && "éééééééé".parse::<TokenId>().is_err());
    }
}
