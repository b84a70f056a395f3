//! The connecting side of TLS.

use std::fmt;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::Mutex;
use rustls::client::Resumption;
use rustls::pki_types::ServerName;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, RootCertStore};
use tokio_rustls::TlsConnector;

use super::TlsError;
use super::pem::{Pem, Source, provider, validity};
use super::stream::{Transport, into_connection};
use super::verify::{AnyCertificate, ServerVerifier, describe, explain_handshake};
use crate::{BoxFuture, Connection, Listener, Network};

/// How a client uses TLS. By default it trusts the operating system's CAs and presents no certificate.
///
/// Files are read again for each new connection, so they can be replaced while the client runs. If a replacement is
/// unusable, the previous contents stay in use.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[must_use]
pub struct ClientTls {
    ca: Option<Source>,
    identity: Option<(Source, Source)>,
    server_name: Option<String>,
}

impl ClientTls {
    /// Returns the default configuration.
    pub fn new() -> Self {
        Self::default()
    }

    /// Trusts only the CA certificates in this PEM file.
    pub fn ca_file(self, path: impl Into<PathBuf>) -> Self {
        Self { ca: Some(Source::File(path.into())), ..self }
    }

    /// Trusts only the CA certificates in this PEM text.
    pub fn ca_pem(self, pem: impl Into<Vec<u8>>) -> Self {
        Self { ca: Some(Source::Memory(pem.into())), ..self }
    }

    /// Presents the certificate chain in a PEM file, with its unencrypted private key.
    pub fn identity_files(self, certificate: impl Into<PathBuf>, key: impl Into<PathBuf>) -> Self {
        Self { identity: Some((Source::File(certificate.into()), Source::File(key.into()))), ..self }
    }

    /// Presents the certificate chain in a PEM text, with its unencrypted private key.
    pub fn identity_pem(self, certificate: impl Into<Vec<u8>>, key: impl Into<Vec<u8>>) -> Self {
        Self { identity: Some((Source::Memory(certificate.into()), Source::Memory(key.into()))), ..self }
    }

    /// Expects every server's certificate to list this DNS name or IP address, instead of the host that is dialed.
    pub fn server_name(self, name: impl Into<String>) -> Self {
        Self { server_name: Some(name.into()), ..self }
    }

    fn read(&self) -> Result<Contents, TlsError> {
        let identity = match &self.identity {
            Some((certificate, key)) => Some((certificate.read()?, key.read()?)),
            None => None,
        };
        Ok(Contents { ca: self.ca.as_ref().map(Source::read).transpose()?, identity })
    }
}

/// What the sources of a [`ClientTls`] held at one time.
#[derive(PartialEq, Eq)]
struct Contents {
    ca: Option<Pem>,
    identity: Option<(Pem, Pem)>,
}

impl Contents {
    fn config(&self) -> Result<Arc<ClientConfig>, TlsError> {
        let roots = self.ca.as_ref().map_or_else(system_roots, Pem::roots)?;
        let identity = self.identity.as_ref().map(|(certificate, key)| certificate.with_key(key)).transpose()?;
        client_config(roots, identity).map(Arc::new)
    }
}

fn system_roots() -> Result<Arc<RootCertStore>, TlsError> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    if roots.is_empty() {
        return Err(TlsError::Config("this system has no CA certificates; name a CA file instead".to_owned()));
    }
    Ok(Arc::new(roots))
}

pub(super) fn client_config(
    roots: Arc<RootCertStore>,
    identity: Option<Arc<CertifiedKey>>,
) -> Result<ClientConfig, TlsError> {
    let builder = ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .map_err(|error| TlsError::Config(error.to_string()))?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(ServerVerifier::new(roots)));
    let mut config = match identity {
        Some(identity) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(identity))),
        None => builder.with_no_client_auth(),
    };
    config.resumption = Resumption::disabled();
    Ok(config)
}

/// A [`Network`] that opens TLS connections. It listens in plain text, as the wrapped network does.
///
/// The errors of its connections may hold a [`TlsError`].
pub struct TlsNetwork {
    network: Arc<dyn Network>,
    tls: Arc<ClientTls>,
    loaded: Mutex<(Contents, Arc<ClientConfig>)>,
}

impl fmt::Debug for TlsNetwork {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TlsNetwork").field("network", &self.network).field("tls", &self.tls).finish_non_exhaustive()
    }
}

impl TlsNetwork {
    /// Wraps `network`. Reads the files that `tls` names, or the system's CAs.
    ///
    /// # Errors
    /// [`TlsError::Config`] if a certificate, the key or the server name is unusable.
    pub fn new(network: Arc<dyn Network>, tls: ClientTls) -> Result<Self, TlsError> {
        tls.server_name.as_deref().map(server_name).transpose()?;
        let contents = tls.read()?;
        let config = contents.config()?;
        Ok(Self { network, tls: Arc::new(tls), loaded: Mutex::new((contents, config)) })
    }

    /// Returns the configuration for the files' current contents, or else the last usable one.
    async fn config(&self) -> Arc<ClientConfig> {
        let tls = self.tls.clone();
        let contents = crate::blocking(move || tls.read()).await;
        let mut loaded = self.loaded.lock();
        let reloaded = contents.and_then(|contents| {
            if contents != loaded.0 {
                let config = contents.config()?;
                *loaded = (contents, config);
            }
            Ok(())
        });
        if let Err(error) = reloaded {
            tracing::warn!(%error, "cannot reload the TLS files; keeping the previous ones");
        }
        loaded.1.clone()
    }
}

impl Network for TlsNetwork {
    fn listen<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Box<dyn Listener>>> {
        self.network.listen(address)
    }

    fn connect<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Connection>> {
        Box::pin(async move {
            let connection = self.network.connect(address).await?;
            let host = self.tls.server_name.as_deref().unwrap_or_else(|| host_of(address));
            handshake(self.config().await, host, connection).await
        })
    }
}

/// Starts TLS on `connection` and accepts any certificate. It is for health probes, which send no secret and reach a
/// server under an address that its certificate need not list.
///
/// Also returns the last second at which the server's own certificate is valid, since the Unix epoch. The rest of its chain
/// does not count, because it may include certificates that no client needs.
///
/// # Errors
/// An I/O error, which may hold a [`TlsError`].
pub async fn connect_unverified(connection: Connection) -> io::Result<(Connection, u64)> {
    let mut config = client_config(Arc::new(RootCertStore::empty()), None)?;
    config.dangerous().set_certificate_verifier(Arc::new(AnyCertificate::new()));
    let peer = connection.peer.clone();
    let stream = connect(Arc::new(config), "localhost", connection).await?;
    let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
    let valid_until = chain.first().map_or(u64::MAX, |certificate| validity(certificate).1);
    Ok((into_connection(stream.into(), peer, None), valid_until))
}

/// Returns the host of `host:port`.
pub(super) fn host_of(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host)
}

/// Parses a DNS name or an IP address, which may be in brackets.
pub(super) fn server_name(host: &str) -> Result<ServerName<'static>, TlsError> {
    ServerName::try_from(host.trim_matches(['[', ']']).to_owned())
        .map_err(|_| TlsError::Config(format!("{host:?} is neither a DNS name nor an IP address")))
}

/// Starts TLS on `connection`, and verifies that the server's certificate is valid for `host`.
pub(super) async fn handshake(config: Arc<ClientConfig>, host: &str, connection: Connection) -> io::Result<Connection> {
    let peer = connection.peer.clone();
    let stream = connect(config, host, connection).await?;
    let certificate = stream.get_ref().1.peer_certificates().and_then(<[_]>::first).map(|leaf| describe(leaf, true));
    Ok(into_connection(stream.into(), peer, certificate))
}

async fn connect(
    config: Arc<ClientConfig>,
    host: &str,
    connection: Connection,
) -> io::Result<tokio_rustls::client::TlsStream<Transport>> {
    let connecting = TlsConnector::from(config).connect(server_name(host)?, Transport::new(&[], connection));
    connecting.await.map_err(explain_handshake)
}
