//! Opens connections, with TLS if it is configured, and keeps credentials off those that would expose them.

use std::net::SocketAddr;
use std::sync::Arc;

use crate::credentials::{Source, TokenSource};
use crate::error::Error;
use crate::settings::ClientSettings;
use restante_proto::auth::Secret;
use restante_runtime::tls::TlsError;
use restante_runtime::{BoxFuture, Connection, Network};

pub(crate) struct Dialer {
    network: Arc<dyn Network>,
    token_source: Option<TokenSource>,
    /// A connection must be encrypted or local.
    guards_credentials: bool,
}

/// Why there is no connection.
pub(super) enum DialError {
    Io(String),
    Tls(TlsError),
    /// The connection would expose the credentials.
    Plaintext,
}

impl Dialer {
    #[cfg_attr(not(feature = "tls"), allow(clippy::unnecessary_wraps, reason = "only TLS settings can be invalid"))]
    pub(crate) fn new(settings: &ClientSettings, network: Arc<dyn Network>) -> Result<Self, Error> {
        #[cfg(feature = "tls")]
        let network: Arc<dyn Network> = match settings.tls.clone() {
            Some(tls) => Arc::new(restante_runtime::tls::TlsNetwork::new(network, tls).map_err(Error::InvalidTls)?),
            None => network,
        };
        let token_source = match settings.credentials.as_ref().map(|credentials| &credentials.0) {
            Some(Source::Fetched(source)) => Some(Arc::clone(source)),
            _ => None,
        };
        let guards_credentials = settings.credentials.is_some() && !settings.allow_plaintext_credentials;
        Ok(Self { network, token_source, guards_credentials })
    }

    pub(super) fn fetch_token(&self) -> Option<BoxFuture<'static, Result<Secret, String>>> {
        self.token_source.as_ref().map(|fetch| fetch())
    }

    pub(super) fn connect(&self, address: String) -> BoxFuture<'static, Result<Connection, DialError>> {
        let (network, guards_credentials) = (Arc::clone(&self.network), self.guards_credentials);
        Box::pin(async move {
            match network.connect(&address).await {
                Ok(connection) if guards_credentials && !is_private(&connection) => Err(DialError::Plaintext),
                Ok(connection) => Ok(connection),
                Err(error) => {
                    Err(TlsError::of(&error).cloned().map_or(DialError::Io(error.to_string()), DialError::Tls))
                }
            }
        })
    }
}

/// Whether a connection is encrypted or does not leave this machine. The address that was reached decides, because a host
/// name can resolve to anything.
pub fn is_private(connection: &Connection) -> bool {
    connection.tls.is_some()
        || connection.peer.parse::<SocketAddr>().is_ok_and(|peer| peer.ip().to_canonical().is_loopback())
}
