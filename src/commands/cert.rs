//! `restante cert`: issues certificates from the CAs that `restante init` created, and replaces those CAs.

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use restante_proto::security::auth::split_login_name;
use restante_proto::{BadName, Name, ServerAddress};

use crate::common::certificates::CaKind;
use crate::common::cluster_directory::{ClusterDirectory, ServerEntry, host_of};
use crate::common::failure::{Exit, Failure};
use crate::common::{output, values};

pub const DEFAULT_DIRECTORY: &str = "restante-cluster";
const DEFAULT_PORT: u16 = 8080;

/// Issue and renew certificates, and replace the CAs.
///
/// Works on the directory that `restante init` wrote, and contacts no server. Running servers reload their certificate
/// files within a second of a change.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  restante cert issue server a                   renew the certificate of a
  restante cert issue server d=mq4.example.com   write the folder of a new server
  restante cert issue client acme/sensor-17      log in as sensor-17 of the namespace acme
  restante cert rotate-ca server                 first step of replacing the servers' CA")]
pub struct Cert {
    /// Directory that `restante init` wrote
    #[arg(long, value_name = "DIR", default_value = DEFAULT_DIRECTORY, global = true)]
    dir: PathBuf,
    #[command(subcommand)]
    command: CertCommand,
}

#[derive(Debug, Subcommand)]
enum CertCommand {
    /// Issue a certificate with a new key
    #[command(subcommand)]
    Issue(Issue),
    /// Create a CA that signs from now on, and trust it beside the old one
    RotateCa {
        /// Which CA to replace
        kind: CaKind,
    },
    /// Stop trusting the CAs that `rotate-ca` replaced
    RetireCa {
        /// Which CA was replaced
        kind: CaKind,
    },
}

#[derive(Debug, Subcommand)]
enum Issue {
    /// Renew a server's certificate, or write the folder of a new server
    Server {
        /// NAME to renew, or NAME=HOST[:PORT] for a new server or address
        server: String,
        #[command(flatten)]
        certificate: ServerCertificateArgs,
    },
    /// Issue a certificate with which a client logs in as a user
    Client {
        /// USER, or NAMESPACE/USER
        #[arg(value_parser = login)]
        user: String,
        #[command(flatten)]
        lifetime: Lifetime,
    },
}

/// What goes into a server's certificate besides its host.
#[derive(Debug, Args)]
pub struct ServerCertificateArgs {
    /// Another DNS name or IP address under which clients connect, such as a load balancer's; may be repeated
    #[arg(long = "alt-name", value_name = "HOST", value_parser = host)]
    pub alt_names: Vec<String>,
    #[command(flatten)]
    pub lifetime: Lifetime,
}

#[derive(Debug, Args)]
pub struct Lifetime {
    /// How long a certificate is valid
    #[arg(long, value_name = "DURATION", default_value = "365d", value_parser = values::duration)]
    pub valid_for: Duration,
}

impl Lifetime {
    pub fn describe(&self) -> String {
        match self.valid_for.as_secs() / (24 * 3600) {
            0 | 1 => humantime::format_duration(self.valid_for).to_string(),
            days => format!("{days} days"),
        }
    }
}

/// Parses a DNS name or an IP address that clients can connect to.
fn host(text: &str) -> Result<String, String> {
    let text = text.trim_matches(['[', ']']);
    let is_label = |label: &str| {
        (1..=63).contains(&label.len())
            && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
    };
    match text.parse::<IpAddr>() {
        Ok(address) if address.is_unspecified() => {
            Err(format!("{text} is for listening; name the address that clients use"))
        }
        Err(_) if !text.split('.').all(is_label) => Err(format!("{text:?} is neither a DNS name nor an IP address")),
        _ => Ok(text.to_owned()),
    }
}

fn login(text: &str) -> Result<String, BadName> {
    let (namespace, user) = split_login_name(text);
    Name::check(namespace).and(Name::check(user)).map(|()| text.to_owned())
}

/// Parses `NAME=HOST[:PORT]`. The default port is the first that makes an address which is not `taken`.
pub fn server_with_port(text: &str, taken: &[String]) -> Result<ServerAddress, String> {
    let text = text.trim();
    let (_, at) = text.split_once('=').ok_or_else(|| format!("{text:?} is not NAME=HOST, e.g. a=mq1.example.com"))?;
    let server = if at.contains(':') && !at.ends_with(']') {
        values::server(text)?
    } else {
        let port = (DEFAULT_PORT..u16::MAX).find(|port| !taken.contains(&format!("{at}:{port}")));
        values::server(&format!("{text}:{}", port.unwrap_or(DEFAULT_PORT)))?
    };
    host(host_of(&server.address))?;
    Ok(server)
}

impl Cert {
    pub fn run(&self) -> Result<(), Failure> {
        let mut directory = ClusterDirectory::open(&self.dir)?;
        let text = match &self.command {
            CertCommand::Issue(Issue::Server { server, certificate }) => {
                issue_server(&mut directory, server, certificate)?
            }
            CertCommand::Issue(Issue::Client { user, lifetime }) => {
                let (certificate, key) = directory.issue_client(user, lifetime.valid_for)?;
                format!(
                    "Issued a certificate for {user}, valid for {}. The user must exist in the cluster. Connect with:\n  \
                     --ca {} --cert {} --cert-key {}\n",
                    lifetime.describe(),
                    directory.trusted(CaKind::Server).display(),
                    certificate.display(),
                    key.display()
                )
            }
            CertCommand::RotateCa { kind } => {
                directory.rotate_ca(*kind)?;
                format!(
                    "Created a new {kind} CA. Finish each step everywhere before you start the next:\n\
                     1. {}\n\
                     2. Renew every {kind} certificate with `restante cert issue {kind} NAME`, and install it.\n\
                     3. Run `restante cert retire-ca {kind}`.\n",
                    distribute(&directory, *kind),
                    kind = kind.name()
                )
            }
            CertCommand::RetireCa { kind } => {
                directory.retire_cas(*kind)?;
                format!("Only the newest {} CA is trusted now.\n{}\n", kind.name(), distribute(&directory, *kind))
            }
        };
        output::print(&text)
    }
}

/// Says who needs the changed CA certificates.
fn distribute(directory: &ClusterDirectory, kind: CaKind) -> String {
    let clients = match kind {
        CaKind::Server => format!(" and every client. Browsers need {}", directory.browser_ca().display()),
        CaKind::Client => String::new(),
    };
    format!("Copy {} to every server{clients}.", directory.trusted(kind).display())
}

fn issue_server(
    directory: &mut ClusterDirectory,
    server: &str,
    args: &ServerCertificateArgs,
) -> Result<String, Failure> {
    let usage = |text: String| Failure::new(Exit::Usage, text);
    let name = server.split_once('=').map_or(server, |(name, _)| name);
    let name = Name::server(name).map_err(|error| usage(error.to_string()))?;
    let known = directory.servers().get(name.as_str()).cloned();
    let others = directory.servers().iter().filter(|(other, _)| *other != name.as_str());
    let taken: Vec<String> = others.map(|(_, entry)| entry.address.clone()).collect();
    let address = match &known {
        _ if server.contains('=') => server_with_port(server, &taken).map_err(usage)?.address,
        Some(known) => known.address.clone(),
        None => return Err(usage(format!("{name} is not a known server; to add it, pass {name}=HOST"))),
    };
    if taken.contains(&address) {
        return Err(usage(format!("another server has the address {address}")));
    }
    let alt_names = match &known {
        Some(known) if args.alt_names.is_empty() => known.alt_names.clone(),
        _ => args.alt_names.clone(),
    };
    let entry = ServerEntry { address, alt_names };
    let known_hosts = Vec::from_iter(directory.servers().values().flat_map(ServerEntry::hosts));
    directory.issue_server(&name, &entry, args.lifetime.valid_for)?;
    let browsers = match entry.hosts().iter().all(|host| known_hosts.contains(host)) {
        true => String::new(),
        false => format!("To open the console under a new name, import {} again.\n", directory.browser_ca().display()),
    };
    let folder = directory.server_folder(&name);
    let config = directory.server_config(&name);
    let address = &entry.address;
    let folder = folder.display();
    let config = config.display();
    let next = match known {
        Some(known) if known.address == *address => {
            format!("Copy server.pem and server.key from {folder} to the server. It reloads them without a restart.")
        }
        Some(_) => format!("Change the address in {config}, copy {folder} to the server, and restart it."),
        None => format!(
            "Copy {folder} to the new machine, start the server there, and add it to the cluster:\n  \
             restante serve --config {config}\n  \
             restante server add {name}={address}"
        ),
    };
    Ok(format!(
        "Issued a certificate for {}, valid for {}.\n{next}\n{browsers}",
        entry.hosts().join(", "),
        args.lifetime.describe()
    ))
}
