//! Verifies the JWTs of an identity provider.

mod jwks;
mod signatures;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::sync::Arc;

use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::{Header, Validation};
use parking_lot::Mutex;
use restante_proto::limits::{HELLO_BYTES_MAX, ROLES_PER_USER_MAX};
use restante_proto::security::auth::{AuthFailure, Claims, DEFAULT_NAMESPACE, Login, Proof, Secret, Subject, UserKind};
use restante_proto::{Name, Timestamp};
use restante_runtime as runtime;
use restante_state::StateMachine;
use serde_json::{Map, Value};

use self::jwks::JwksCache;
use super::recent::Recent;
use super::throttle::{Buckets, PER_SOURCE, Source};
use super::workers::Workers;
use super::{current, hash_token, look_up, rejected};
use crate::config::jwt::{JwtKeys, JwtSettings};
use crate::config::jwt_keys::JwtKeySet;
use crate::lifecycle::node::Node;
use crate::request_error::RequestError;

/// A JWT is accepted this long before its `nbf`, because the provider's clock may be ahead.
const NOT_BEFORE_LEEWAY_MS: u64 = 60_000;
/// Signatures that are verified at a time.
const WORKERS: usize = 2;
/// Maximum number of signatures that wait to be verified.
const QUEUE_MAX: usize = 1024;

/// What a JWT with a valid signature says.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JwtClaims {
    /// The user's name.
    pub user: Name,
    /// The user's namespace.
    pub namespace: Name,
    /// The claimed and the default roles.
    pub roles: BTreeSet<Name>,
    /// The `iat` claim, or 0.
    pub issued_at: Timestamp,
    /// The `nbf` claim.
    pub not_before: Option<Timestamp>,
    /// The `exp` claim.
    pub expires_at: Timestamp,
}

impl JwtSettings {
    /// Verifies the signature, issuer and audience of `token`, and reads its claims. It checks no time.
    ///
    /// # Errors
    /// [`AuthFailure::InvalidJwt`], whose reason quotes nothing from the token.
    pub fn decode(&self, keys: &JwtKeySet, token: &Secret) -> Result<JwtClaims, AuthFailure> {
        signatures::install();
        let header = decode_header(token)?;
        let mut validation = Validation::new(header.alg);
        validation.set_issuer(&[&self.issuer]);
        validation.set_audience(&[&self.audience]);
        validation.set_required_spec_claims(&["exp", "iss", "aud"]);
        // The library would read the system clock.
        validation.validate_exp = false;
        validation.validate_nbf = false;
        let mut reason = "no key of this server has its `kid` and `alg`".to_owned();
        for key in keys.candidates(&header) {
            let error = match jsonwebtoken::decode::<Map<String, Value>>(token.expose(), key, &validation) {
                Ok(decoded) => return self.read_claims(&decoded.claims),
                Err(error) => error,
            };
            reason = match error.kind() {
                ErrorKind::InvalidIssuer => return Err(invalid("its `iss` is not the server's --jwt-issuer")),
                ErrorKind::InvalidAudience => return Err(invalid("its `aud` lacks the server's --jwt-audience")),
                ErrorKind::MissingRequiredClaim(claim) => return Err(invalid(format!("it has no valid `{claim}`"))),
                ErrorKind::InvalidSignature => "its signature is wrong".to_owned(),
                _ => "it is malformed".to_owned(),
            };
        }
        Err(invalid(reason))
    }

    fn read_claims(&self, claims: &Map<String, Value>) -> Result<JwtClaims, AuthFailure> {
        let malformed = |path: &str, what: &str| invalid(format!("its claim `{path}` is not {what}"));
        let name = |path: &str| {
            let name = claim(claims, path).and_then(Value::as_str).and_then(|name| Name::new(name).ok());
            name.ok_or_else(|| malformed(path, "a string of 1 to 255 bytes"))
        };
        let time = |path: &str| {
            let seconds = claim(claims, path).and_then(Value::as_f64);
            seconds.map(|seconds| Timestamp((seconds * 1000.0) as u64)).ok_or_else(|| malformed(path, "a number"))
        };
        let namespace = match (&self.namespace_claim, &self.namespace) {
            (Some(path), _) => name(path)?,
            (None, Some(namespace)) => namespace.clone(),
            (None, None) => Name::new(DEFAULT_NAMESPACE).expect("a valid name"),
        };
        let claimed = match self.roles_claim.as_deref().and_then(|path| Some((path, claim(claims, path)?))) {
            None | Some((_, Value::Null)) => Vec::new(),
            Some((_, Value::String(words))) => words.split_whitespace().collect(),
            Some((_, Value::Array(roles))) => roles.iter().filter_map(Value::as_str).collect(),
            Some((path, _)) => return Err(malformed(path, "a string or an array")),
        };
        let claimed = claimed.into_iter().filter_map(|role| Name::new(role.strip_prefix(&self.roles_prefix)?).ok());
        Ok(JwtClaims {
            user: name(&self.user_claim)?,
            namespace,
            roles: claimed.chain(self.default_roles.iter().cloned()).collect(),
            not_before: claims.contains_key("nbf").then(|| time("nbf")).transpose()?,
            issued_at: time("iat").unwrap_or_default(),
            expires_at: time("exp")?,
        })
    }
}

/// The claim with the name `path`, or else at that dotted path.
fn claim<'a>(claims: &'a Map<String, Value>, path: &str) -> Option<&'a Value> {
    let nested = |(dot, _)| claim(claims.get(&path[..dot])?.as_object()?, &path[dot + 1..]);
    claims.get(path).or_else(|| path.match_indices('.').find_map(nested))
}

impl JwtClaims {
    /// The login that the claims give at the instant `now`.
    fn login(&self, state: &StateMachine, now: Timestamp) -> Result<Login, AuthFailure> {
        if let Some(at) = self.not_before.filter(|at| *at > now.plus_ms(NOT_BEFORE_LEEWAY_MS)) {
            return Err(invalid(format!("it is not valid before {at}; check the clocks")));
        }
        let namespace = state.namespace_id(&self.namespace);
        let namespace = namespace.ok_or_else(|| invalid(format!("the namespace {} does not exist", self.namespace)))?;
        // Providers list every group of a user, of which few are roles here.
        let matters = |role: &&Name| self.roles.len() <= ROLES_PER_USER_MAX || state.has_role(namespace, role);
        let roles: Vec<_> = self.roles.iter().filter(matters).cloned().collect();
        if roles.len() > ROLES_PER_USER_MAX {
            return Err(invalid(format!("it claims more than {ROLES_PER_USER_MAX} roles of the namespace")));
        }
        let kind = UserKind::External(Claims { roles, issued_at: self.issued_at, expires_at: self.expires_at });
        let subject = Arc::new(Subject { namespace, name: self.user.clone(), kind });
        current(state, Login { subject, proof: Proof::Jwt, expires_at: Some(self.expires_at) }, now)
    }
}

/// Whether `token` has the form of a JWT: three parts separated by dots.
pub(super) fn is_jwt(token: &Secret) -> bool {
    token.expose().splitn(4, '.').count() == 3
}

fn decode_header(token: &Secret) -> Result<Header, AuthFailure> {
    if token.expose().len() > HELLO_BYTES_MAX {
        return Err(invalid(format!("it has more than {HELLO_BYTES_MAX} bytes")));
    }
    let header = jsonwebtoken::decode_header(token.expose());
    let header = header.map_err(|_| invalid("its header is malformed or has an unsupported `alg`"))?;
    if header.crit.is_some() { Err(invalid("it has critical extensions")) } else { Ok(header) }
}

fn invalid(reason: impl Into<String>) -> AuthFailure {
    AuthFailure::InvalidJwt(reason.into())
}

enum KeySource {
    Fixed(JwtKeySet),
    Jwks(Arc<JwksCache>),
}

/// Verifies JWTs, and remembers those that it has verified.
pub(super) struct JwtVerifier {
    pub settings: Arc<JwtSettings>,
    keys: KeySource,
    workers: Workers,
    /// By the hash of the token, with the keys that verified it.
    verified: Mutex<Recent<(JwtKeySet, Arc<JwtClaims>)>>,
    failures: Mutex<Buckets>,
}

impl JwtVerifier {
    /// `disk` is the data directory, which keeps the keys of an identity provider across restarts.
    pub fn new(settings: JwtSettings, disk: Arc<dyn runtime::Disk>) -> Self {
        let keys = match settings.keys.clone() {
            JwtKeys::Fixed(keys) => KeySource::Fixed(keys),
            JwtKeys::Jwks { url, network } => KeySource::Jwks(Arc::new(JwksCache::new(url, network, disk))),
        };
        Self {
            settings: Arc::new(settings),
            keys,
            workers: Workers::new(WORKERS, QUEUE_MAX),
            verified: Mutex::default(),
            failures: Mutex::new(Buckets::new(PER_SOURCE)),
        }
    }

    pub async fn verify(&self, node: &Node, token: &Secret, source: Source) -> Result<Login, RequestError> {
        let claims = self.claims(token, source).await?;
        look_up(node, |state, now| claims.login(state, now)).await
    }

    async fn claims(&self, token: &Secret, source: Source) -> Result<Arc<JwtClaims>, RequestError> {
        let header = decode_header(token).map_err(rejected)?;
        let keys = match &self.keys {
            KeySource::Fixed(keys) => keys.clone(),
            KeySource::Jwks(cache) => cache.keys_for(&header).await?,
        };
        let hash = hash_token(token).0;
        if let Some((_, claims)) = self.verified.lock().get(&hash).filter(|(used, _)| *used == keys) {
            return Ok(claims.clone());
        }
        let has_failed_often = self.failures.lock().is_empty(&source.0, runtime::now());
        let worker = self.workers.acquire(has_failed_often).await?;
        let settings = self.settings.clone();
        let used = keys.clone();
        let token = token.clone();
        let claims = worker.run(move || settings.decode(&used, &token)).await.map(Arc::new);
        match &claims {
            Ok(claims) => self.verified.lock().insert(hash, (keys, claims.clone())),
            Err(_) => _ = self.failures.lock().take(&source.0, runtime::now()),
        }
        claims.map_err(rejected)
    }
}
