//! Opens connections, with TLS if it is configured, and keeps credentials off those that would expose them.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use crate::credentials::{Source, TokenSource};
use crate::error::Error;
use crate::settings::ClientSettings;
use restante_proto::security::auth::{Credentials, Secret};
use restante_runtime::tls::TlsError;
use restante_runtime::{BoxFuture, Connection, Network};

pub(crate) struct Dialer {
    network: Arc<dyn Network>,
    token_source: Option<TokenSource>,
    /// There are credentials and no TLS, so only local servers may be dialed.
    guards_credentials: bool,
}

/// Why there is no connection.
pub(super) enum DialError {
    Io(String),
    Tls(TlsError),
    /// The connection would expose the credentials.
    Plaintext,
}

/// An attempt to connect.
pub(super) type Dial = BoxFuture<'static, Result<Connection, DialError>>;

impl From<io::Error> for DialError {
    fn from(error: io::Error) -> Self {
        TlsError::of(&error).map_or_else(|| Self::Io(error.to_string()), |error| Self::Tls(error.clone()))
    }
}

impl Dialer {
    pub(crate) fn new(settings: &ClientSettings, network: Arc<dyn Network>) -> Result<Self, Error> {
        #[cfg(feature = "tls")]
        let network: Arc<dyn Network> = match settings.tls.clone() {
            Some(tls) => Arc::new(restante_runtime::tls::TlsNetwork::new(network, tls).map_err(Error::InvalidTls)?),
            None => network,
        };
        let token_source = match settings.credentials.as_ref().map(|credentials| &credentials.0) {
            Some(Source::Fetched(source)) => Some(Arc::clone(source)),
            Some(Source::Fixed(Credentials::Token(token))) if token.expose().trim().is_empty() => {
                return Err(Error::EmptyCredential("token"));
            }
            Some(Source::Fixed(Credentials::Password { password, .. })) if password.expose().is_empty() => {
                return Err(Error::EmptyCredential("password"));
            }
            _ => None,
        };
        let guards_credentials =
            settings.credentials.is_some() && !settings.uses_tls() && !settings.allow_plaintext_credentials;
        Ok(Self { network, token_source, guards_credentials })
    }

    pub(super) fn fetch_token(&self) -> Option<BoxFuture<'static, Result<Secret, String>>> {
        self.token_source.as_ref().map(|fetch| fetch())
    }

    pub(super) fn connect(&self, address: String) -> Dial {
        let network = Arc::clone(&self.network);
        let guards_credentials = self.guards_credentials;
        Box::pin(async move {
            if guards_credentials && !is_loopback(&address) {
                return Err(DialError::Plaintext);
            }
            Ok(network.connect(&address).await?)
        })
    }
}

/// Whether a `host:port` is on this machine. Host names other than `localhost` do not count, since DNS can change them.
pub fn is_loopback(address: &str) -> bool {
    match address.parse::<SocketAddr>() {
        Ok(address) => address.ip().to_canonical().is_loopback(),
        Err(_) => address.rsplit_once(':').is_some_and(|(host, _)| host.eq_ignore_ascii_case("localhost")),
    }
}

#[cfg(test)]
mod tests {
    use super::is_loopback;

    #[test]
    fn only_loopback_addresses_and_localhost_are_local() {
        assert!(
            ["127.0.0.1:1", "127.9.9.9:1", "[::1]:1", "[::ffff:127.0.0.1]:1", "LOCALHOST:1"].map(is_loopback)
                == [true; 5]
        );
        assert!(
            ["10.0.0.1:1", "[::2]:1", "localhost.example.com:1", "127.0.0.1.example.com:1"].map(is_loopback)
                == [false; 4]
        );
    }
}
