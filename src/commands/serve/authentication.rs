//! The flags of `restante serve` that configure authentication.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::Args;
use restante_broker::{AuthSettings, JwksUrl, JwtKeyError, JwtKeySet, JwtKeys, JwtSettings};
use restante_proto::Name;
use restante_proto::security::auth::TokenHash;
use restante_runtime::tls::{ClientTls, TlsNetwork};
use restante_runtime::{Network, RealNetwork};

use crate::common::failure::{Exit, Failure};
use crate::common::files;

/// Authentication and the audit log.
#[derive(Debug, Args)]
#[command(next_help_heading = "Authentication")]
pub struct AuthArgs {
    /// Require every client to authenticate, and check its permissions
    #[arg(long, env = "RESTANTE_AUTH")]
    auth: bool,
    // Parsed by hand, because clap's error would quote a token that is given by mistake.
    /// SHA-256 hash of the first token of the user `admin`, in hexadecimal; `restante init` creates one
    #[arg(long, value_name = "HASH", env = "RESTANTE_ADMIN_TOKEN_HASH", hide_env_values = true)]
    admin_token_hash: Option<String>,
    /// SHA-256 hash of a bearer token that can read /metrics and nothing else, in hexadecimal; `restante init` creates one
    #[arg(long, value_name = "HASH", env = "RESTANTE_METRICS_TOKEN_HASH", hide_env_values = true)]
    metrics_token_hash: Option<String>,
    /// Append logins, denials and administration to this file as JSON lines, instead of to the log
    #[arg(long, value_name = "FILE", env = "RESTANTE_AUDIT_LOG")]
    pub audit_log: Option<PathBuf>,
    #[command(flatten)]
    jwt: JwtArgs,
}

#[derive(Debug, Default, PartialEq, Args)]
#[command(next_help_heading = "JSON Web Tokens")]
struct JwtArgs {
    /// Accept JWTs signed by this public key (PEM) or key set (JSON)
    #[arg(long, value_name = "FILE", env = "RESTANTE_JWT_KEY")]
    jwt_key: Option<PathBuf>,
    /// Accept JWTs signed with the shared secret in this file
    #[arg(long, value_name = "FILE", env = "RESTANTE_JWT_SECRET_FILE")]
    jwt_secret_file: Option<PathBuf>,
    /// Accept JWTs signed by the key set at this URL
    #[arg(long, value_name = "URL", env = "RESTANTE_JWT_JWKS_URL", hide_env_values = true)]
    jwt_jwks_url: Option<JwksUrl>,
    /// CA certificates (PEM) for --jwt-jwks-url [default: the system's]
    #[arg(long, value_name = "FILE", env = "RESTANTE_JWT_JWKS_CA")]
    jwt_jwks_ca: Option<PathBuf>,
    /// Required value of the `iss` claim
    #[arg(long, value_name = "ISSUER", env = "RESTANTE_JWT_ISSUER")]
    jwt_issuer: Option<String>,
    /// Value that the `aud` claim must contain
    #[arg(long, value_name = "AUDIENCE", env = "RESTANTE_JWT_AUDIENCE")]
    jwt_audience: Option<String>,
    /// Claim with the user's name [default: sub]
    #[arg(long, value_name = "CLAIM", env = "RESTANTE_JWT_USER_CLAIM")]
    jwt_user_claim: Option<String>,
    /// Claim with the user's roles, such as realm_access.roles
    #[arg(long, value_name = "CLAIM", env = "RESTANTE_JWT_ROLES_CLAIM")]
    jwt_roles_claim: Option<String>,
    /// Take only the claimed roles that start with this, and without it: with `restante-`, `restante-admin` is `admin`
    #[arg(long, value_name = "PREFIX", env = "RESTANTE_JWT_ROLES_PREFIX")]
    jwt_roles_prefix: Option<String>,
    /// Roles that every user with a JWT has, as ROLE,…
    #[arg(long, value_name = "ROLES", env = "RESTANTE_JWT_DEFAULT_ROLES", value_parser = names)]
    jwt_default_roles: Option<Names>,
    /// Namespace of the users with a JWT [default: default]
    #[arg(long, value_name = "NAME", env = "RESTANTE_JWT_NAMESPACE", value_parser = Name::new)]
    jwt_namespace: Option<Name>,
    /// Claim with the user's namespace
    #[arg(long, value_name = "CLAIM", env = "RESTANTE_JWT_NAMESPACE_CLAIM")]
    jwt_namespace_claim: Option<String>,
}

#[derive(Debug, Clone, PartialEq)]
struct Names(Vec<Name>);

fn names(text: &str) -> Result<Names, restante_proto::BadName> {
    text.split(',').map(|name| Name::new(name.trim())).collect::<Result<_, _>>().map(Names)
}

fn usage(text: impl ToString) -> Failure {
    Failure::new(Exit::Usage, text.to_string())
}

fn token_hash(flag: &str, text: Option<&str>) -> Result<Option<TokenHash>, Failure> {
    let invalid =
        |error| usage(format!("invalid {flag}: {error}")).hint("It is the token's SHA-256 hash, not the token.");
    text.map(str::parse::<TokenHash>).transpose().map_err(invalid)
}

impl AuthArgs {
    /// Returns the settings, or `None` if authentication is off. Reads the key files.
    pub fn settings(&self) -> Result<Option<AuthSettings>, Failure> {
        let uses_jwt = self.jwt != JwtArgs::default();
        if !self.auth {
            return match (&self.admin_token_hash, &self.metrics_token_hash, uses_jwt) {
                (Some(_), ..) => Err(usage("--admin-token-hash has no effect without --auth")),
                (_, Some(_), _) => Err(usage("--metrics-token-hash has no effect without --auth")),
                (.., true) => Err(usage("the --jwt-* settings have no effect without --auth")),
                (None, None, false) => Ok(None),
            };
        }
        let admin_token_hash = token_hash("--admin-token-hash", self.admin_token_hash.as_deref())?;
        let metrics_token_hash = token_hash("--metrics-token-hash", self.metrics_token_hash.as_deref())?;
        let jwt = uses_jwt.then(|| self.jwt.settings()).transpose()?;
        Ok(Some(AuthSettings { admin_token_hash, metrics_token_hash, jwt, ..AuthSettings::default() }))
    }
}

impl JwtArgs {
    fn settings(&self) -> Result<JwtSettings, Failure> {
        let (Some(issuer), Some(audience)) = (&self.jwt_issuer, &self.jwt_audience) else {
            return Err(usage("accepting JWTs needs --jwt-issuer and --jwt-audience")
                .hint("Without them, a JWT that was issued for another service would be valid here."));
        };
        if self.jwt_namespace.is_some() && self.jwt_namespace_claim.is_some() {
            return Err(usage("--jwt-namespace and --jwt-namespace-claim exclude each other"));
        }
        if self.jwt_roles_prefix.is_some() && self.jwt_roles_claim.is_none() {
            return Err(usage("--jwt-roles-prefix has no effect without --jwt-roles-claim"));
        }
        let defaults = JwtSettings::new(self.keys()?, issuer, audience);
        Ok(JwtSettings {
            user_claim: self.jwt_user_claim.clone().unwrap_or_else(|| defaults.user_claim.clone()),
            roles_claim: self.jwt_roles_claim.clone(),
            roles_prefix: self.jwt_roles_prefix.clone().unwrap_or_default(),
            default_roles: self.jwt_default_roles.clone().map(|names| names.0).unwrap_or_default(),
            namespace: self.jwt_namespace.clone(),
            namespace_claim: self.jwt_namespace_claim.clone(),
            ..defaults
        })
    }

    fn keys(&self) -> Result<JwtKeys, Failure> {
        if self.jwt_jwks_ca.is_some() && !self.jwt_jwks_url.as_ref().is_some_and(JwksUrl::is_https) {
            return Err(usage("--jwt-jwks-ca needs a --jwt-jwks-url that starts with https://"));
        }
        let read = |path: &Path, parse: fn(&[u8]) -> Result<JwtKeySet, JwtKeyError>| {
            let keys = parse(&files::read(path)?).map_err(|error| usage(format!("{}: {error}", path.display())))?;
            Ok(JwtKeys::Fixed(keys))
        };
        match (&self.jwt_key, &self.jwt_secret_file, &self.jwt_jwks_url) {
            (Some(path), None, None) => read(path, JwtKeySet::from_public),
            (None, Some(path), None) => read(path, JwtKeySet::from_secret),
            (None, None, Some(url)) => {
                let mut network: Arc<dyn Network> = Arc::new(RealNetwork);
                if url.is_https() {
                    let tls = self.jwt_jwks_ca.iter().fold(ClientTls::new(), |tls, ca| tls.ca_file(ca));
                    network = Arc::new(TlsNetwork::new(network, tls).map_err(usage)?);
                }
                Ok(JwtKeys::Jwks { url: url.clone(), network })
            }
            _ => Err(usage("accepting JWTs needs exactly one of --jwt-key, --jwt-secret-file and --jwt-jwks-url")),
        }
    }
}
