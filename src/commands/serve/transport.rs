//! The flags of `restante serve` that decide who can connect, and the rules that keep a server from being exposed.

use std::path::PathBuf;

use clap::Args;
use restante_broker::{ClientProtocol, PeerPort, Settings};
use restante_runtime::tls::{
    CertificateLogin, ClientAuth, ClientFiles, IdentityFiles, PeerFiles, ServerFiles, ServerTls,
};

use super::listeners::{Listener, Listeners};
use crate::common::cluster_directory::server_identity_beside;
use crate::common::failure::{Exit, Failure};
use crate::common::values::{self, Ports};

/// TLS, further listeners and the peer port.
#[derive(Debug, Args)]
#[command(next_help_heading = "TLS and other servers")]
pub struct TransportArgs {
    /// Certificate chain (PEM) to present. Clients must then use TLS. All TLS files are reloaded when they change
    #[arg(long, value_name = "FILE", env = "RESTANTE_TLS_CERT")]
    tls_cert: Option<PathBuf>,
    /// Private key (PEM) of --tls-cert
    #[arg(long, value_name = "FILE", env = "RESTANTE_TLS_KEY")]
    tls_key: Option<PathBuf>,
    /// A proxy terminates TLS for clients, so accept them in plain text. Authentication is still required
    #[arg(long, env = "RESTANTE_TLS_BY_PROXY")]
    tls_by_proxy: bool,
    /// CA certificates (PEM) for clients. A client's certificate logs it in as the user in its common name
    #[arg(long, value_name = "FILE", env = "RESTANTE_CLIENT_CA")]
    client_ca: Option<PathBuf>,
    /// Certificate revocation lists (PEM) for --client-ca
    #[arg(long, value_name = "FILE", env = "RESTANTE_CLIENT_CRL")]
    client_crl: Option<PathBuf>,
    /// A further address for clients, with its own protocols and TLS settings, e.g. address=1883,plaintext=true
    ///
    /// Repeat the flag, or separate listeners with semicolons. `address` is HOST:PORT, or a port on the host of --listen.
    /// `protocols` is mqtt by default, or any of mqtt+websocket+http+native+amqp. `plaintext=true` turns TLS off, but not logins.
    /// `tls-cert` and `tls-key` default to the server's. `client-ca` and `client-crl` verify the certificates of clients:
    /// `require-certificate=true` refuses a client without one, and `certificate-as-user=true` makes one a login.
    #[arg(long, value_name = "SETTINGS", env = "RESTANTE_LISTENER")]
    listener: Vec<Listeners>,
    /// Further ports for AMQP on the host of --listen, e.g. 5672, or 5671 with --tls-cert. See also --listener
    #[arg(long, value_name = "PORTS", env = "RESTANTE_AMQP_PORTS")]
    amqp_ports: Option<Ports>,
    /// CA certificates (PEM) for mutual TLS between servers. Any server certificate that they sign has full access
    #[arg(long, value_name = "FILE", env = "RESTANTE_PEER_CA")]
    peer_ca: Option<PathBuf>,
    /// Certificate chain (PEM) to present to other servers [default: --tls-cert, or else the one from `restante init`]
    #[arg(long, value_name = "FILE", env = "RESTANTE_PEER_CERT")]
    peer_cert: Option<PathBuf>,
    /// Private key (PEM) of --peer-cert
    #[arg(long, value_name = "FILE", env = "RESTANTE_PEER_KEY")]
    peer_key: Option<PathBuf>,
    /// Servers connect to each other on a separate port: the port in --cluster plus N. Must be the same on all servers
    #[arg(long, value_name = "N", env = "RESTANTE_PEER_PORT_OFFSET", value_parser = clap::value_parser!(u16).range(1..))]
    peer_port_offset: Option<u16>,
    /// Address of the peer port, as HOST:PORT [default: --listen plus --peer-port-offset]
    #[arg(long, value_name = "ADDRESS", env = "RESTANTE_PEER_LISTEN", value_parser = values::address)]
    peer_listen: Option<String>,
    /// Allow a peer port without --peer-ca. Anyone who can reach that port has full access
    #[arg(long, env = "RESTANTE_INSECURE_PEERS")]
    insecure_peers: bool,
}

fn usage(text: impl ToString) -> Failure {
    Failure::new(Exit::Usage, text.to_string())
}

/// Adds `listener` to `settings`, and its certificates to `files`.
fn add_listener(
    listener: &Listener,
    settings: &mut Settings,
    files: &mut ServerFiles,
    insecure: bool,
) -> Result<(), Failure> {
    let added = listener.settings(&settings.listen);
    let tls = listener.files(files.clients.get(&None));
    let address = &added.address;
    let has_auth = settings.auth.is_some();
    if *address == settings.listen || settings.listeners.iter().any(|other| other.address == *address) {
        return Err(usage(format!("the listen address {address} is given twice")));
    }
    if !(has_auth || insecure || values::is_loopback(address)) {
        return Err(usage(format!("cannot listen on the non-loopback address {address} without authentication"))
            .hint("Pass --auth, or --insecure if everyone who can reach the port may have full access."));
    }
    if !has_auth && listener.client_auth.as_ref().is_some_and(|auth| auth.login != CertificateLogin::Never) {
        return Err(usage("certificate-as-user has no effect without --auth"));
    }
    if let Some(tls) = tls {
        files.clients.insert(Some(settings.listeners.len()), tls);
    } else if !listener.is_plaintext && (has_auth || listener.client_auth.is_some()) {
        return Err(usage(format!("the listener on {address} has no certificate"))
            .hint("Give it tls-cert and tls-key, or plaintext=true if passwords may cross its network unencrypted."));
    }
    settings.listeners.push(added);
    Ok(())
}

impl TransportArgs {
    /// Loads the certificates into `settings`, whose addresses and authentication must already be set. Unless `insecure`,
    /// fails if strangers could read traffic or use the server.
    pub fn apply(&self, settings: &mut Settings, mqtt_ports: &[u16], insecure: bool) -> Result<(), Failure> {
        let mut files = self.files()?;
        if self.client_ca.is_some() && settings.auth.is_none() {
            return Err(usage("--client-ca has no effect without --auth"));
        }
        if files.peers.is_some() && self.insecure_peers {
            return Err(usage("--insecure-peers has no effect with --peer-ca"));
        }
        settings.tls_by_proxy = self.tls_by_proxy;
        settings.peer_port = self.peer_port(&settings.listen)?;
        if !insecure {
            self.check_clients(settings)?;
        }
        settings.accepts_plain_peers = files.peers.is_none() && (insecure || self.allows_plain_peers(settings));
        if files.peers.is_none() && !settings.accepts_plain_peers && settings.cluster.len() > 1 {
            return Err(usage("the servers of this cluster cannot authenticate each other without --peer-ca").hint(
                "Anyone who can use the peer protocol has full access. Set --peer-ca; `restante init` creates one.\n\
                 Or use --peer-port-offset with --insecure-peers, and let only your servers reach that port.",
            ));
        }
        for listener in self.listener.iter().flat_map(|listeners| &listeners.0) {
            add_listener(listener, settings, &mut files, insecure)?;
        }
        let amqp = self.amqp_ports.iter().flat_map(|ports| &ports.0).map(|port| (ClientProtocol::Amqp, port));
        for (protocol, port) in mqtt_ports.iter().map(|port| (ClientProtocol::Mqtt, port)).chain(amqp) {
            let listener = Listener::port(protocol, *port, files.clients.get(&None));
            add_listener(&listener, settings, &mut files, insecure)?;
        }
        if files != ServerFiles::default() {
            settings.tls = Some(self.load(files)?);
        }
        Ok(())
    }

    /// Loads `files`. If other servers would reject `--tls-cert`, they get the certificate from `restante init`.
    fn load(&self, mut files: ServerFiles) -> Result<ServerTls, Failure> {
        if self.peer_cert.is_none()
            && let Some(peers) = &mut files.peers
            && let Some(identity) = server_identity_beside(&peers.ca)
            && ServerTls::load(ServerFiles { peers: Some(peers.clone()), ..ServerFiles::default() }).is_err()
        {
            peers.identity = identity;
        }
        ServerTls::load(files).map_err(usage)
    }

    /// Whether clients connect with TLS, to this server or to a proxy.
    pub fn has_tls(&self) -> bool {
        self.tls_by_proxy || self.tls_cert.is_some()
    }

    fn files(&self) -> Result<ServerFiles, Failure> {
        let pair = |flag: &str, certificate: &Option<PathBuf>, key: &Option<PathBuf>| match (certificate, key) {
            (Some(certificate), Some(key)) => {
                Ok(Some(IdentityFiles { certificate: certificate.clone(), key: key.clone() }))
            }
            (None, None) => Ok(None),
            _ => Err(usage(format!("--{flag}-cert and --{flag}-key must be given together"))),
        };
        let identity = pair("tls", &self.tls_cert, &self.tls_key)?;
        let peers = match (pair("peer", &self.peer_cert, &self.peer_key)?, self.peer_ca.clone()) {
            (own, Some(ca)) => match own.or_else(|| identity.clone()) {
                Some(identity) => Some(PeerFiles { identity, ca }),
                None => return Err(usage("--peer-ca needs --tls-cert or --peer-cert")),
            },
            (Some(_), None) => return Err(usage("--peer-cert needs --peer-ca")),
            (None, None) => None,
        };
        if self.client_ca.is_some() && identity.is_none() {
            return Err(usage("--client-ca needs --tls-cert"));
        }
        if self.tls_by_proxy && identity.is_some() {
            return Err(usage("--tls-by-proxy and --tls-cert exclude each other")
                .hint("For a certificate that only other servers see, use --peer-cert and --peer-key."));
        }
        if self.client_crl.is_some() && self.client_ca.is_none() {
            return Err(usage("--client-crl needs --client-ca"));
        }
        let crl = self.client_crl.clone();
        let login = CertificateLogin::Fallback;
        let client_auth = self.client_ca.clone().map(|ca| ClientAuth { ca, crl, is_required: false, login });
        let main = identity.map(|identity| (None, ClientFiles { identity, client_auth }));
        Ok(ServerFiles { clients: main.into_iter().collect(), peers })
    }

    fn peer_port(&self, listen: &str) -> Result<Option<PeerPort>, Failure> {
        let Some(offset) = self.peer_port_offset else {
            return match (&self.peer_listen, self.insecure_peers) {
                (Some(_), _) => {
                    Err(usage("--peer-listen needs --peer-port-offset, by which other servers find the port"))
                }
                (None, true) => {
                    Err(usage("--insecure-peers needs --peer-port-offset, or any client could act as a server"))
                }
                (None, false) => Ok(None),
            };
        };
        let listen = self.peer_listen.clone().map_or_else(|| PeerPort::address(listen, offset), Ok).map_err(usage)?;
        Ok(Some(PeerPort { offset, listen }))
    }

    /// Whether other machines can reach the port for clients.
    fn is_exposed(&self, settings: &Settings) -> bool {
        self.tls_by_proxy || !values::is_loopback(&settings.listen)
    }

    fn check_clients(&self, settings: &Settings) -> Result<(), Failure> {
        let missing = match (self.has_tls(), settings.auth.is_some()) {
            _ if !self.is_exposed(settings) => return Ok(()),
            (true, true) => return Ok(()),
            (true, false) => "authentication (--auth)",
            (false, true) => "TLS (--tls-cert or --tls-by-proxy)",
            (false, false) => "TLS and authentication",
        };
        let exposure = match self.tls_by_proxy {
            true => "serve clients through a proxy".to_owned(),
            false => format!("listen on the non-loopback address {}", settings.listen),
        };
        Err(usage(format!("cannot {exposure} without {missing}")).hint(
            "`restante init --servers a=HOST,b=HOST,c=HOST` writes the certificates and config files.\n\
             Or pass --insecure if everyone who can reach the port may have full access.",
        ))
    }

    /// Whether the peer protocol may do without certificates: by choice, or among servers that use no TLS on loopback.
    fn allows_plain_peers(&self, settings: &Settings) -> bool {
        let is_local = settings.peer_port.as_ref().is_none_or(|port| values::is_loopback(&port.listen));
        self.insecure_peers || (is_local && !self.is_exposed(settings) && self.tls_cert.is_none())
    }
}
