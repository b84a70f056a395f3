//! The settings of an identity provider.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;
use std::sync::Arc;

use hyper::Uri;
use restante_proto::Name;
use restante_runtime as runtime;

use super::jwt_keys::{JwtKeyError, JwtKeySet};

/// Where the keys that verify JWTs come from.
#[derive(Debug, Clone)]
pub enum JwtKeys {
    /// Keys that do not change while the server runs.
    Fixed(JwtKeySet),
    /// A JSON Web Key Set that is fetched when it is needed.
    Jwks {
        /// Where it is.
        url: JwksUrl,
        /// Connects to the provider. If [`JwksUrl::is_https`], it must do so with TLS; otherwise without.
        network: Arc<dyn runtime::Network>,
    },
}

impl PartialEq for JwtKeys {
    fn eq(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Fixed(keys), Self::Fixed(others)) => keys == others,
            (Self::Jwks { url, .. }, Self::Jwks { url: other, .. }) => url == other,
            _ => false,
        }
    }
}

impl Eq for JwtKeys {}

/// Which JWTs a server accepts, and what they stand for.
///
/// A claim is named as it is, such as `https://example.com/roles`, or by a dotted path, such as `realm_access.roles`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JwtSettings {
    /// The provider's keys.
    pub keys: JwtKeys,
    /// The required `iss`.
    pub issuer: String,
    /// A value that `aud` must contain.
    pub audience: String,
    /// The claim with the user's name.
    pub user_claim: String,
    /// The claim with the user's roles: an array of strings, or one string of words.
    pub roles_claim: Option<String>,
    /// Only the claimed roles that start with this count, and it is not part of their names.
    pub roles_prefix: String,
    /// Roles that every user has in addition.
    pub default_roles: Vec<Name>,
    /// The namespace of all users, or `None` for the default one. It is ignored if there is a `namespace_claim`.
    pub namespace: Option<Name>,
    /// The claim with the user's namespace. A JWT without that claim is rejected.
    pub namespace_claim: Option<String>,
}

impl JwtSettings {
    /// Settings that take the user from `sub`, and give it no roles in the default namespace.
    pub fn new(keys: JwtKeys, issuer: impl Into<String>, audience: impl Into<String>) -> Self {
        Self {
            keys,
            issuer: issuer.into(),
            audience: audience.into(),
            user_claim: "sub".to_owned(),
            roles_claim: None,
            roles_prefix: String::new(),
            default_roles: Vec::new(),
            namespace: None,
            namespace_claim: None,
        }
    }
}

/// The URL of a JSON Web Key Set: `https://…`, or `http://…` on the loopback.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JwksUrl(pub(crate) Uri);

impl JwksUrl {
    /// Whether it needs TLS.
    pub fn is_https(&self) -> bool {
        self.0.scheme_str() == Some("https")
    }

    /// `host:port`.
    pub(crate) fn address(&self) -> String {
        let port = self.0.port_u16().unwrap_or(if self.is_https() { 443 } else { 80 });
        format!("{}:{port}", self.0.host().unwrap_or_default())
    }
}

impl FromStr for JwksUrl {
    type Err = JwtKeyError;

    fn from_str(text: &str) -> Result<Self, JwtKeyError> {
        let url = Self(text.parse().or(Err(JwtKeyError::BadUrl))?);
        let authority = url.0.authority().filter(|authority| !authority.as_str().contains('@'));
        let host = authority.map_or("", |authority| authority.host()).trim_matches(['[', ']']);
        let is_loopback =
            host.eq_ignore_ascii_case("localhost") || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
        let is_secure = url.is_https() || (url.0.scheme_str() == Some("http") && is_loopback);
        if is_secure && !host.is_empty() { Ok(url) } else { Err(JwtKeyError::BadUrl) }
    }
}

impl fmt::Display for JwksUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
