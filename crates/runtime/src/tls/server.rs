//! The accepting side of TLS, and mutual TLS between servers.
//!
//! A connecting server announces itself by ALPN, and must then present a server certificate from the CA for servers.
//! Any other connection is a client's: it is asked for a certificate only if there is a CA for clients, and that
//! certificate is verified against no other CA. So the two kinds of certificate never meet the same verifier.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use rustls::client::verify_server_name;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{
    Acceptor, ClientHello, NoServerSessionStorage, ParsedCertificate, ResolvesServerCert, WebPkiClientVerifier,
};
use rustls::sign::CertifiedKey;
use rustls::{ClientConfig, ServerConfig};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio_rustls::LazyConfigAcceptor;

use super::certificate::server_flaw;
use super::client::{client_config, handshake, host_of, server_name};
use super::client_verifier::{self, ClientVerifier, PRESENTED};
use super::expiry::Expiry;
use super::pem::{Pem, Source, date, parse, provider, validity};
use super::stream::{Transport, into_connection};
use super::verify::{PeerVerifier, describe, explain, problem};
use super::{TlsError, VerifiedCertificate};
use crate::{Connection, Instant, WatchReceiver, WatchSender};

/// The ALPN protocol name with which a server connects to another.
const PEER_ALPN: &[u8] = b"restante-peer";
/// How often the files are checked for changes.
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);
/// How often a warning about a certificate's end is repeated.
const EXPIRY_WARNING_INTERVAL: Duration = Duration::from_secs(3600);
/// Limits on reading from a connection whose handshake has failed.
const LINGER_TIMEOUT: Duration = Duration::from_millis(500);
const LINGER_BYTES: u64 = 64 << 10;

/// The PEM files of a certificate chain and its unencrypted private key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IdentityFiles {
    /// The certificate, followed by any intermediate CAs.
    pub certificate: PathBuf,
    /// The private key.
    pub key: PathBuf,
}

/// The PEM files for mutual TLS between servers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerFiles {
    /// What this server presents to the others. It must list the serverAuth usage.
    pub identity: IdentityFiles,
    /// The CAs that sign the certificates of this cluster's servers, and no others.
    pub ca: PathBuf,
}

/// When a client's certificate logs it in as the user in its common name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CertificateLogin {
    /// The client needs other credentials as well.
    Never,
    /// If the client sends no other credentials.
    Fallback,
    /// Also if an MQTT client sends a password.
    Always,
}

/// How a port treats the certificates of clients.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClientAuth {
    /// The PEM file with the CAs that sign them.
    pub ca: PathBuf,
    /// A PEM file with certificate revocation lists.
    pub crl: Option<PathBuf>,
    /// Whether a client without a certificate is refused.
    pub is_required: bool,
    /// When a certificate is a login.
    pub login: CertificateLogin,
}

/// The PEM files of one port for clients.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClientFiles {
    /// What the server presents.
    pub identity: IdentityFiles,
    /// `None` if clients are not asked for a certificate.
    pub client_auth: Option<ClientAuth>,
}

/// The PEM files of a server.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ServerFiles {
    /// The ports on which clients use TLS, by the index of their listener. `None` is the main port.
    pub clients: BTreeMap<Option<usize>, ClientFiles>,
    /// `None` if servers do not use TLS with each other.
    pub peers: Option<PeerFiles>,
}

/// What the files of a [`ServerFiles`] held at one time.
#[derive(PartialEq, Eq)]
struct Contents {
    clients: BTreeMap<Option<usize>, PortContents>,
    peers: Option<((Pem, Pem), Pem)>,
}

/// What the files of a [`ClientFiles`] held at one time.
#[derive(PartialEq, Eq)]
struct PortContents {
    identity: (Pem, Pem),
    ca: Option<Pem>,
    crl: Option<Pem>,
    requires_certificate: bool,
}

impl Contents {
    fn read(files: &ServerFiles) -> Result<Self, TlsError> {
        let read = |path: &Path| Source::File(path.to_owned()).read();
        let identity = |files: &IdentityFiles| Ok::<_, TlsError>((read(&files.certificate)?, read(&files.key)?));
        let peers = |files: &PeerFiles| Ok::<_, TlsError>((identity(&files.identity)?, read(&files.ca)?));
        let mut clients = BTreeMap::new();
        for (listener, port) in &files.clients {
            let auth = port.client_auth.as_ref();
            let contents = PortContents {
                identity: identity(&port.identity)?,
                ca: auth.map(|auth| read(&auth.ca)).transpose()?,
                crl: auth.and_then(|auth| auth.crl.as_deref()).map(read).transpose()?,
                requires_certificate: auth.is_some_and(|auth| auth.is_required),
            };
            clients.insert(*listener, contents);
        }
        Ok(Self { clients, peers: files.peers.as_ref().map(peers).transpose()? })
    }

    fn expiries(&self) -> Result<Vec<Expiry>, TlsError> {
        let mut expiries = Vec::new();
        for port in self.clients.values() {
            expiries.extend(Expiry::of_chain("server", &port.identity.0)?);
            if let Some(ca) = &port.ca {
                expiries.extend(Expiry::of_trusted("client_ca", ca)?);
            }
        }
        if let Some(((certificate, _), ca)) = &self.peers {
            expiries.extend(Expiry::of_chain("peer", certificate)?);
            expiries.extend(Expiry::of_trusted("peer_ca", ca)?);
        }
        Ok(expiries)
    }
}

/// The certificates that a port can present.
#[derive(Debug)]
struct Identities {
    usual: Arc<CertifiedKey>,
    /// The certificate for other servers. A client gets it if it names that CA and not the usual one, so that the
    /// context from `restante init` keeps working beside a certificate from another CA.
    alternative: Option<Arc<CertifiedKey>>,
}

impl ResolvesServerCert for Identities {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let (Some(names), Some(alternative)) = (hello.certificate_authorities(), &self.alternative) else {
            return Some(self.usual.clone());
        };
        let names: Vec<&[u8]> = names.iter().map(AsRef::as_ref).collect();
        let is_named = |identity: &CertifiedKey| {
            identity.cert.iter().filter_map(parse).any(|certificate| names.contains(&certificate.issuer().as_raw()))
        };
        Some(if !is_named(&self.usual) && is_named(alternative) { alternative.clone() } else { self.usual.clone() })
    }
}

/// How one kind of connection is accepted.
struct Accepting {
    config: Arc<ServerConfig>,
    identity: Arc<CertifiedKey>,
    verifier: Arc<dyn ClientCertVerifier>,
}

impl Accepting {
    fn new(identities: Identities, verifier: Arc<dyn ClientCertVerifier>, alpn: &[&[u8]]) -> Result<Self, TlsError> {
        let identity = identities.usual.clone();
        let mut config = ServerConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .map_err(|error| TlsError::Config(error.to_string()))?
            .with_client_cert_verifier(verifier.clone())
            .with_cert_resolver(Arc::new(identities));
        config.alpn_protocols = alpn.iter().map(|name| name.to_vec()).collect();
        // A resumed session would skip the verification of certificates.
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        Ok(Self { config: Arc::new(config), identity, verifier })
    }
}

/// A consistent set of certificates, keys and CAs.
struct Loaded {
    contents: Contents,
    expiries: Vec<Expiry>,
    clients: BTreeMap<Option<usize>, Accepting>,
    peers: Option<(Accepting, Arc<ClientConfig>)>,
}

impl Loaded {
    fn new(contents: Contents) -> Result<Self, TlsError> {
        let peers = contents.peers.as_ref().map(|(identity, ca)| for_peers(identity, ca)).transpose()?;
        let mut clients = BTreeMap::new();
        for (listener, port) in &contents.clients {
            if let (Some(client_ca), Some((_, peer_ca))) = (&port.ca, &contents.peers) {
                check_separate(client_ca, peer_ca)?;
            }
            let alternative = peers.as_ref().map(|(accepting, _)| accepting.identity.clone());
            clients.insert(*listener, for_clients(port, alternative)?);
        }
        Ok(Self { expiries: contents.expiries()?, contents, clients, peers })
    }

    fn accepting(&self, listener: Option<usize>, is_peer: bool) -> Option<&Accepting> {
        if is_peer { self.peers.as_ref().map(|(accepting, _)| accepting) } else { self.clients.get(&listener) }
    }

    /// Warns of the server's own certificates that only lenient clients accept.
    fn warn_of_flaws(&self) {
        let files = self.contents.clients.values().map(|port| &port.identity.0);
        let flaws: BTreeMap<&str, &str> = files
            .filter_map(|file| Some((file.origin.as_str(), server_flaw(file.certificates().ok()?.first()?)?)))
            .collect();
        for (file, flaw) in flaws {
            tracing::warn!(file, "some clients will refuse this TLS certificate, because it {flaw}");
        }
    }

    /// Fails if this would replace one of the server's own certificates by one that is not valid now.
    fn check_replaces(&self, old: &Self) -> Result<(), TlsError> {
        let now = crate::unix_millis() / 1000;
        let is_new = |expiry: &&Expiry| matches!(expiry.role, "server" | "peer") && !old.expiries.contains(expiry);
        match self.expiries.iter().filter(is_new).find(|new| !(new.valid_from..=new.unix_seconds).contains(&now)) {
            Some(Expiry { file, valid_from, unix_seconds, .. }) => Err(TlsError::Config(format!(
                "{file} is valid only from {} to {}",
                date(*valid_from),
                date(*unix_seconds)
            ))),
            None => Ok(()),
        }
    }
}

fn for_clients(port: &PortContents, alternative: Option<Arc<CertifiedKey>>) -> Result<Accepting, TlsError> {
    let verifier: Arc<dyn ClientCertVerifier> = match &port.ca {
        Some(ca) => Arc::new(ClientVerifier::new(ca, port.crl.as_ref(), port.requires_certificate)?),
        None => WebPkiClientVerifier::no_client_auth(),
    };
    let (certificate, key) = &port.identity;
    Accepting::new(Identities { usual: certificate.with_key(key)?, alternative }, verifier, &[])
}

fn for_peers((certificate, key): &(Pem, Pem), ca: &Pem) -> Result<(Accepting, Arc<ClientConfig>), TlsError> {
    let identity = certificate.with_key(key)?;
    let roots = ca.roots()?;
    let verifier = PeerVerifier::new(roots.clone());
    // Check now what the other servers will check. Expiry is left out, so that it cannot keep a server from starting.
    let valid_from = identity.cert.iter().map(|certificate| validity(certificate).0).max().unwrap_or(0);
    verify(&verifier, &identity.cert, UnixTime::since_unix_epoch(Duration::from_secs(valid_from))).map_err(
        |error| {
            let reason = match &error {
                rustls::Error::InvalidCertificate(error) => problem(error).to_string(),
                other => format!("is invalid ({other})"),
            };
            let cure = "Give the servers a certificate from that CA with --peer-cert and --peer-key";
            certificate
                .error(format_args!("would be rejected by servers that trust {}: it {reason}. {cure}", ca.origin))
        },
    )?;
    let mut connecting = client_config(roots, Some(identity.clone()))?;
    connecting.alpn_protocols = vec![PEER_ALPN.to_vec()];
    Ok((
        Accepting::new(Identities { usual: identity, alternative: None }, Arc::new(verifier), &[PEER_ALPN])?,
        Arc::new(connecting),
    ))
}

fn verify(verifier: &dyn ClientCertVerifier, chain: &[CertificateDer<'_>], at: UnixTime) -> Result<(), rustls::Error> {
    let (leaf, intermediates) = chain.split_first().ok_or(rustls::Error::NoCertificatesPresented)?;
    verifier.verify_client_cert(leaf, intermediates, at).map(drop)
}

/// Fails if a CA for clients is also a CA for servers, or was issued by one.
fn check_separate(client_ca: &Pem, peer_ca: &Pem) -> Result<(), TlsError> {
    let for_clients = client_ca.certificates()?;
    let for_peers = peer_ca.certificates()?;
    let is_shared = for_clients.iter().filter_map(parse).any(|client| {
        for_peers.iter().filter_map(parse).any(|peer| {
            client.public_key().raw == peer.public_key().raw || client.issuer().as_raw() == peer.subject().as_raw()
        })
    });
    if is_shared {
        return Err(client_ca.error(format_args!(
            "holds a CA that is in {0}, or was issued by one in {0}, so a client's certificate could pass as a \
             server's; use separate CAs for clients and servers",
            peer_ca.origin
        )));
    }
    Ok(())
}

/// A server's certificates, keys and CAs. Clones share them, and two values are equal if they name the same files.
#[derive(Clone)]
pub struct ServerTls(Arc<Shared>);

struct Shared {
    files: ServerFiles,
    replace: WatchSender<Arc<Loaded>>,
    loaded: WatchReceiver<Arc<Loaded>>,
}

impl fmt::Debug for ServerTls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("ServerTls").field(&self.0.files).finish()
    }
}

impl PartialEq for ServerTls {
    fn eq(&self, other: &Self) -> bool {
        self.0.files == other.0.files
    }
}

impl Eq for ServerTls {}

impl ServerTls {
    /// Reads and checks the files.
    ///
    /// # Errors
    /// [`TlsError::Config`] if a file is unusable, a key does not match its certificate, other servers would reject
    /// the certificate, or the CAs for clients and servers overlap.
    pub fn load(files: ServerFiles) -> Result<Self, TlsError> {
        let (replace, loaded) = crate::watch(Arc::new(Loaded::new(Contents::read(&files)?)?));
        Ok(Self(Arc::new(Shared { files, replace, loaded })))
    }

    fn loaded(&self) -> Arc<Loaded> {
        Arc::clone(&self.0.loaded.borrow_watched())
    }

    /// Whether clients connect with TLS to the listener with this index, or to the main port for `None`.
    pub fn is_for_clients(&self, listener: Option<usize>) -> bool {
        self.0.files.clients.contains_key(&listener)
    }

    /// Whether servers connect to each other with mutual TLS.
    pub fn is_for_peers(&self) -> bool {
        self.0.files.peers.is_some()
    }

    /// The [key](VerifiedCertificate::key) of the certificate that this server shows to other servers, if it has one.
    pub fn peer_key(&self) -> Option<[u8; 32]> {
        Some(describe(self.loaded().peers.as_ref()?.0.identity.cert.first()?, true).key)
    }

    /// Whether a certificate for clients is valid for `host`, a DNS name or an IP address.
    pub fn is_valid_for(&self, host: &str) -> bool {
        let loaded = self.loaded();
        let Ok(name) = server_name(host) else { return false };
        let mut leaves = loaded.clients.values().filter_map(|port| port.identity.cert.first());
        leaves.any(|leaf| ParsedCertificate::try_from(leaf).is_ok_and(|leaf| verify_server_name(&leaf, &name).is_ok()))
    }

    /// When each certificate and CA that is in use expires.
    pub fn expiries(&self) -> Vec<Expiry> {
        self.loaded().expiries.clone()
    }

    /// Reads the files again and returns whether they have changed. Open connections keep their keys. Blocks.
    ///
    /// # Errors
    /// As for [`Self::load`], or a new certificate is not valid now. The previous files then stay in use.
    pub fn reload(&self) -> Result<bool, TlsError> {
        let contents = Contents::read(&self.0.files)?;
        let old = self.loaded();
        if contents == old.contents {
            return Ok(false);
        }
        let new = Loaded::new(contents)?;
        new.check_replaces(&old)?;
        new.warn_of_flaws();
        // Sending cannot fail, because `self` holds a receiver.
        let _ = self.0.replace.send(Arc::new(new));
        Ok(true)
    }

    /// Reloads the files whenever they change, and warns of certificates that are about to expire.
    pub async fn watch_files(self) -> Infallible {
        let mut last_error = None;
        let mut warned_at = None::<Instant>;
        let mut warned_of = Vec::new();
        self.loaded().warn_of_flaws();
        loop {
            let due = Expiry::due(self.expiries());
            let stages = Vec::from_iter(due.iter().map(Expiry::stage));
            if stages != warned_of || warned_at.is_none_or(|at| crate::now() >= at + EXPIRY_WARNING_INTERVAL) {
                warned_at = Some(crate::now());
                warned_of = stages;
                due.iter().for_each(Expiry::log);
            }
            crate::sleep(RELOAD_INTERVAL).await;
            let tls = self.clone();
            let reloaded = crate::blocking(move || tls.reload()).await;
            match &reloaded {
                Ok(true) => {
                    tracing::info!("reloaded the TLS files");
                    warned_at = None;
                }
                Err(error) if last_error.as_ref() != Some(error) => {
                    tracing::warn!(%error, "cannot reload the TLS files; keeping the previous ones");
                }
                Ok(false) | Err(_) => {}
            }
            last_error = reloaded.err();
        }
    }

    /// Performs the handshake on an accepted connection, from which `prefix` has already been read. The caller must
    /// apply a timeout. `listener` is `None` for the main port and the peer port, which alone accept other servers.
    ///
    /// # Errors
    /// An I/O error, which may hold a [`TlsError`].
    pub async fn accept(
        &self,
        listener: Option<usize>,
        prefix: &[u8],
        connection: Connection,
    ) -> io::Result<(Connection, Trust)> {
        let peer = connection.peer.clone();
        let hello = LazyConfigAcceptor::new(Acceptor::default(), Transport::new(prefix, connection));
        let hello = hello.await.map_err(explain)?;
        let wants_peer = hello.client_hello().alpn().is_some_and(|mut names| names.any(|name| name == PEER_ALPN));
        let is_peer = listener.is_none() && self.is_for_peers() && (wants_peer || !self.is_for_clients(None));
        let config = self.loaded().accepting(listener, is_peer).map(|accepting| accepting.config.clone());
        let config = config.ok_or_else(|| TlsError::Config("this server has no certificate".to_owned()))?;
        let presented = Arc::new(OnceLock::new());
        let stream = match PRESENTED.scope(presented.clone(), hello.into_stream(config).into_fallible()).await {
            Ok(stream) => stream,
            Err((error, transport)) => {
                linger(transport).await;
                let error = explain(error);
                return Err(match presented.get().and_then(|der| client_verifier::names(der)) {
                    Some(names) => io::Error::new(error.kind(), format!("{error} ({names})")),
                    None => error,
                });
            }
        };
        let chain = stream.get_ref().1.peer_certificates().unwrap_or_default().to_vec();
        let auth = self.0.files.clients.get(&listener).and_then(|port| port.client_auth.as_ref());
        let login = auth.filter(|_| !is_peer).map(|auth| auth.login);
        let overrides_password = login == Some(CertificateLogin::Always);
        let leaf = chain.first().filter(|_| login != Some(CertificateLogin::Never));
        let certificate = leaf.map(|leaf| VerifiedCertificate { overrides_password, ..describe(leaf, is_peer) });
        let trust = Trust { loaded: self.0.loaded.clone(), chain, listener, is_peer, verified_at: UnixTime::now() };
        Ok((into_connection(stream.into(), peer, certificate), trust))
    }

    /// Starts mutual TLS on a connection to the server at `address` (`host:port`). The caller must apply a timeout.
    ///
    /// # Errors
    /// An I/O error, which may hold a [`TlsError`].
    pub async fn connect_peer(&self, address: &str, connection: Connection) -> io::Result<Connection> {
        let config = self.loaded().peers.as_ref().map(|(_, connecting)| connecting.clone());
        let config = config.ok_or_else(|| TlsError::Config("this server has no certificate for peers".to_owned()))?;
        handshake(config, host_of(address), connection).await
    }
}

/// Lets the other side read the alert that ended a handshake. Closing with unread input would reset the connection.
async fn linger(mut transport: Transport) {
    let drained = async {
        transport.shutdown().await?;
        tokio::io::copy(&mut transport.take(LINGER_BYTES), &mut tokio::io::sink()).await
    };
    let _ = crate::timeout(LINGER_TIMEOUT, drained).await;
}

/// Ties an accepted connection to the CA that signed its certificate.
pub struct Trust {
    loaded: WatchReceiver<Arc<Loaded>>,
    chain: Vec<CertificateDer<'static>>,
    listener: Option<usize>,
    is_peer: bool,
    verified_at: UnixTime,
}

impl fmt::Debug for Trust {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Trust").field("is_peer", &self.is_peer).finish_non_exhaustive()
    }
}

impl Trust {
    /// Resolves once a reload has removed the CA or revoked the certificate. Never resolves without a certificate.
    pub async fn withdrawn(mut self) {
        while !self.chain.is_empty() && self.loaded.changed().await.is_ok() {
            let loaded = Arc::clone(&self.loaded.borrow_watched());
            let is_trusted = |by: &Accepting| verify(&*by.verifier, &self.chain, self.verified_at).is_ok();
            if !loaded.accepting(self.listener, self.is_peer).is_some_and(is_trusted) {
                return;
            }
        }
        std::future::pending().await
    }
}
