//! The directory that `restante init` writes and `restante cert` maintains.
//!
//! ```text
//! admin.toml                     a context with the admin token
//! metrics.token                  the token with which Prometheus scrapes the servers
//! server-ca.pem, client-ca.pem   the trusted CA certificates: two of a kind while that CA is being replaced
//! browser-ca.pem                 the servers' CA that signs, limited to the names of the servers
//! ca-keys/                       the CAs that sign new certificates, with their private keys
//! servers.toml                   each server's address and other names
//! servers/NAME/                  everything that one server needs, prepared for its first start
//! clients/                       client certificates and their keys
//! ```

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rand::RngExt as _;
use restante_broker::hash_token;
use restante_proto::security::auth::{DEFAULT_NAMESPACE, Secret, TokenHash, split_login_name};
use restante_proto::{Name, ServerAddress};
use restante_runtime::tls::IdentityFiles;
use restante_storage::{Intent, Preparation};
use serde::{Deserialize, Serialize};

use crate::common::certificates::{CaKind, Identity};
use crate::common::failure::{Exit, Failure};
use crate::common::files::{self, Access};
use crate::common::values;

const SERVERS_FILE: &str = "servers.toml";
const METRICS_TOKEN_FILE: &str = "metrics.token";
/// The data directory in a server's folder.
const DATA: &str = "data";
const CA_KINDS: [CaKind; 2] = [CaKind::Server, CaKind::Client];

/// A server's entry in `servers.toml`.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub struct ServerEntry {
    /// The address, as `HOST:PORT`.
    pub address: String,
    /// Further DNS names and IP addresses for its certificate.
    #[serde(default)]
    pub alt_names: Vec<String>,
}

impl ServerEntry {
    /// The names for which the server's certificate is valid.
    pub fn hosts(&self) -> Vec<String> {
        let loopback = ["localhost", "127.0.0.1", "::1"].into_iter().filter(|_| values::is_loopback(&self.address));
        let mut hosts: Vec<String> = Vec::new();
        for host in
            [host_of(&self.address)].into_iter().chain(loopback).chain(self.alt_names.iter().map(String::as_str))
        {
            if !hosts.iter().any(|known| known == host) {
                hosts.push(host.to_owned());
            }
        }
        hosts
    }

    /// The address to listen on. A server's own address may belong to a router, or resolve to loopback on its machine.
    fn listen(&self) -> String {
        let port = self.address.rsplit_once(':').map_or("", |(_, port)| port);
        match host_of(&self.address).parse() {
            _ if values::is_loopback(&self.address) => self.address.clone(),
            Ok(IpAddr::V6(_)) => format!("[::]:{port}"),
            _ => format!("0.0.0.0:{port}"),
        }
    }
}

/// Returns the host of `HOST:PORT`, without brackets.
pub fn host_of(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']'])
}

/// Returns a server's certificate and key, if `ca` is the servers' CA in that server's folder.
pub fn server_identity_beside(ca: &Path) -> Option<IdentityFiles> {
    let certificate = ca.with_file_name("server.pem");
    let key = ca.with_file_name("server.key");
    let exists = ca.ends_with(ca_file(CaKind::Server)) && certificate.exists() && key.exists();
    exists.then_some(IdentityFiles { certificate, key })
}

/// Creates an API token.
pub fn new_token() -> Secret {
    Secret::token(restante_runtime::rng().random())
}

/// The CAs and server list of one cluster.
#[derive(Debug)]
pub struct ClusterDirectory {
    root: PathBuf,
    servers: BTreeMap<String, ServerEntry>,
}

impl ClusterDirectory {
    /// Writes everything for a new cluster to `root`, which must be absent or empty. Returns the admin token as well.
    pub fn create(
        root: &Path,
        servers: &[ServerAddress],
        alt_names: &[String],
        lifetime: Duration,
    ) -> Result<(Self, Secret), Failure> {
        files::create_private(root).map_err(|failure| match failure.exit {
            Exit::DirectoryInUse => failure.hint(
                "It may hold the keys of a cluster. Choose another directory with --dir.\n\
                 To add a server or renew a certificate, use `restante cert issue server`.",
            ),
            _ => failure,
        })?;
        let entry = |server: &ServerAddress| {
            (server.name.to_string(), ServerEntry { address: server.address.clone(), alt_names: alt_names.to_vec() })
        };
        let directory = Self { root: root.to_owned(), servers: servers.iter().map(entry).collect() };
        for kind in CA_KINDS {
            let ca = Identity::new_ca(kind)?;
            files::replace(&directory.trusted(kind), &ca.certificate, Access::Everyone)?;
            files::replace(&directory.signer(kind), &ca.to_pem(), Access::Owner)?;
        }
        directory.save_servers()?;
        directory.write_browser_ca()?;
        files::replace(&root.join(METRICS_TOKEN_FILE), new_token().expose(), Access::Owner)?;
        let token = new_token();
        for (name, entry) in &directory.servers {
            directory.write_server_certificate(name, entry, lifetime)?;
            directory.write_server_config(name, entry, Some(hash_token(&token)))?;
        }
        servers.iter().try_for_each(|server| directory.prepare_data(&server.name, Intent::FirstStart))?;
        files::replace(&directory.admin_context(), &directory.context(&token), Access::Owner)?;
        Ok((directory, token))
    }

    /// Opens a directory that [`Self::create`] wrote.
    pub fn open(root: &Path) -> Result<Self, Failure> {
        let path = root.join(SERVERS_FILE);
        let text = files::read_text(&path)
            .map_err(|failure| failure.hint("Pass --dir the directory that `restante init` wrote."))?;
        let servers = toml::from_str(&text)
            .map_err(|error| Failure::new(Exit::Usage, format!("{} is invalid: {error}", path.display())))?;
        Ok(Self { root: root.to_owned(), servers })
    }

    /// The servers, by name.
    pub fn servers(&self) -> &BTreeMap<String, ServerEntry> {
        &self.servers
    }

    /// The file with the trusted CA certificates of one kind.
    pub fn trusted(&self, kind: CaKind) -> PathBuf {
        self.root.join(ca_file(kind))
    }

    /// The certificate with which a browser trusts the servers, and no other site.
    pub fn browser_ca(&self) -> PathBuf {
        self.root.join("browser-ca.pem")
    }

    /// The contexts file with the admin token.
    pub fn admin_context(&self) -> PathBuf {
        self.root.join("admin.toml")
    }

    /// The folder with one server's files.
    pub fn server_folder(&self, name: &str) -> PathBuf {
        self.root.join("servers").join(name)
    }

    /// One server's config file.
    pub fn server_config(&self, name: &str) -> PathBuf {
        self.server_folder(name).join("restante.toml")
    }

    fn signer(&self, kind: CaKind) -> PathBuf {
        self.root.join("ca-keys").join(ca_file(kind))
    }

    fn read_signer(&self, kind: CaKind) -> Result<Identity, Failure> {
        let path = self.signer(kind);
        Identity::from_pem(&files::read_text(&path)?)
            .ok_or_else(|| Failure::new(Exit::Usage, format!("{} contains no certificate", path.display())))
    }

    /// Issues a server's certificate with a new key. Also writes its config file and prepares its data directory, if it has
    /// no config file.
    pub fn issue_server(&mut self, name: &Name, entry: &ServerEntry, lifetime: Duration) -> Result<(), Failure> {
        self.write_server_certificate(name, entry, lifetime)?;
        self.servers.insert(name.to_string(), entry.clone());
        self.save_servers()?;
        self.write_browser_ca()?;
        if self.server_config(name).exists() {
            return Ok(());
        }
        self.prepare_data(name, Intent::NewDisk)?;
        self.write_server_config(name, entry, None)
    }

    fn prepare_data(&self, name: &Name, intent: Intent) -> Result<(), Failure> {
        files::prepare_first_start(&self.server_folder(name).join(DATA), &Preparation { server: name.clone(), intent })
    }

    /// Issues a certificate for `login` (`USER` or `NAMESPACE/USER`), and returns the paths of it and of its key.
    pub fn issue_client(&self, login: &str, lifetime: Duration) -> Result<(PathBuf, PathBuf), Failure> {
        let issued = self.read_signer(CaKind::Client)?.issue(CaKind::Client, login, Vec::new(), lifetime)?;
        let (namespace, user) = split_login_name(login);
        let mut folder = self.root.join("clients");
        if namespace != DEFAULT_NAMESPACE {
            folder.push(file_name(namespace));
        }
        write_identity(&folder, &file_name(user), &issued)
    }

    /// Creates a CA that signs from now on, and trusts it beside the previous ones.
    pub fn rotate_ca(&self, kind: CaKind) -> Result<(), Failure> {
        let ca = Identity::new_ca(kind)?;
        let previous = files::read_text(&self.trusted(kind))?;
        self.set_trusted(kind, &format!("{}{previous}", ca.certificate))?;
        files::replace(&self.signer(kind), &ca.to_pem(), Access::Owner)?;
        if kind == CaKind::Server { self.write_browser_ca() } else { Ok(()) }
    }

    /// Stops trusting all CAs of one kind but the one that signs.
    pub fn retire_cas(&self, kind: CaKind) -> Result<(), Failure> {
        self.set_trusted(kind, &self.read_signer(kind)?.certificate)
    }

    fn set_trusted(&self, kind: CaKind, certificates: &str) -> Result<(), Failure> {
        let copies = self.servers.keys().map(|name| self.server_folder(name).join(ca_file(kind)));
        [self.trusted(kind)]
            .into_iter()
            .chain(copies)
            .try_for_each(|path| files::replace(&path, certificates, Access::Everyone))
    }

    fn write_browser_ca(&self) -> Result<(), Failure> {
        let hosts = self.servers.values().flat_map(ServerEntry::hosts).collect();
        files::replace(&self.browser_ca(), &self.read_signer(CaKind::Server)?.limited_to(&hosts)?, Access::Everyone)
    }

    fn save_servers(&self) -> Result<(), Failure> {
        let list = toml::to_string(&self.servers).map_err(|error| Failure::new(Exit::Failed, error.to_string()))?;
        let text = format!("# The servers that `restante cert` knows. Delete the entry of a removed server.\n\n{list}");
        files::replace(&self.root.join(SERVERS_FILE), &text, Access::Everyone)
    }

    fn write_server_certificate(&self, name: &str, entry: &ServerEntry, lifetime: Duration) -> Result<(), Failure> {
        if matches!(name, "." | "..") {
            return Err(Failure::new(Exit::Usage, format!("{name:?} cannot be the name of a server's folder")));
        }
        let issued = self.read_signer(CaKind::Server)?.issue(CaKind::Server, name, entry.hosts(), lifetime)?;
        let folder = self.server_folder(name);
        for kind in CA_KINDS {
            files::replace(&folder.join(ca_file(kind)), &files::read_text(&self.trusted(kind))?, Access::Everyone)?;
        }
        write_identity(&folder, "server", &issued).map(drop)
    }

    fn write_server_config(&self, name: &str, entry: &ServerEntry, admin: Option<TokenHash>) -> Result<(), Failure> {
        let admin = admin.map(|hash| format!("admin-token-hash = \"{hash}\"\n")).unwrap_or_default();
        let metrics =
            self.metrics_token_hash()?.map(|hash| format!("metrics-token-hash = \"{hash}\"\n")).unwrap_or_default();
        let cluster: Vec<String> = self
            .servers
            .iter()
            .map(|(name, entry)| format!("{} = {}\n", quoted(name), quoted(&entry.address)))
            .collect();
        let text = format!(
            "# Paths are relative to this file. `restante config example` lists all settings.\n\
             name = {}\n\
             listen = {}\n\
             data = \"{DATA}\"\n\
             # Any other data directory needs `restante prepare` before the first start.\n\
             require-prepared = true\n\
             \n\
             auth = true\n\
             {admin}\
             {metrics}\
             tls-cert = \"server.pem\"\n\
             tls-key = \"server.key\"\n\
             peer-ca = \"server-ca.pem\"\n\
             client-ca = \"client-ca.pem\"\n\
             \n\
             [cluster]\n\
             {}",
            quoted(name),
            quoted(&entry.listen()),
            cluster.concat()
        );
        files::replace(&self.server_config(name), &text, Access::Everyone)
    }

    /// The hash of the metrics token, unless its file was removed.
    fn metrics_token_hash(&self) -> Result<Option<TokenHash>, Failure> {
        let path = self.root.join(METRICS_TOKEN_FILE);
        let text = path.exists().then(|| files::read_text(&path)).transpose()?;
        Ok(text.map(|text| hash_token(&Secret::new(text.trim()))))
    }

    /// Returns a contexts file whose one context is named after the directory.
    fn context(&self, token: &Secret) -> String {
        let root = self.root.canonicalize().unwrap_or_default();
        let name = quoted(root.file_name().and_then(|name| name.to_str()).unwrap_or("admin"));
        let servers: Vec<String> = self.servers.values().map(|entry| quoted(&entry.address)).collect();
        format!(
            "# This file gives full access to the cluster. Use it with: restante context import admin.toml\n\
             current = {name}\n\
             \n\
             [contexts.{name}]\n\
             servers = [{}]\n\
             tls = true\n\
             ca = \"server-ca.pem\"\n\
             token = {}\n",
            servers.join(", "),
            quoted(token.expose())
        )
    }
}

fn ca_file(kind: CaKind) -> String {
    format!("{}-ca.pem", kind.name())
}

fn quoted(text: &str) -> String {
    toml::Value::from(text).to_string()
}

fn write_identity(folder: &Path, stem: &str, identity: &Identity) -> Result<(PathBuf, PathBuf), Failure> {
    let certificate = folder.join(format!("{stem}.pem"));
    let key = folder.join(format!("{stem}.key"));
    files::check_case(folder)?;
    files::check_case(&key)?;
    files::replace(&key, &identity.key, Access::Owner)?;
    files::replace(&certificate, &identity.certificate, Access::Everyone)?;
    Ok((certificate, key))
}

/// Percent-encodes whatever in `name` could leave a directory or needs quoting in a shell.
fn file_name(name: &str) -> String {
    let encode = |(index, byte): (usize, u8)| match byte {
        b'.' if index == 0 => "%2E".to_owned(),
        _ if byte.is_ascii_alphanumeric() || b"._-@".contains(&byte) => char::from(byte).to_string(),
        _ => format!("%{byte:02X}"),
    };
    name.bytes().enumerate().map(encode).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_of_a_name_in_another_case_is_not_replaced() {
        let root = tempfile::tempdir().unwrap();
        let identity = Identity::new_ca(CaKind::Client).unwrap();
        let write = |folder: &str, stem: &str| write_identity(&root.path().join(folder), stem, &identity).is_ok();
        assert!(write("shop", "ann"));
        // Links imitate a file system that ignores case. On a real one, these names exist already.
        drop(std::os::unix::fs::symlink("ann.key", root.path().join("shop/Ann.key")));
        drop(std::os::unix::fs::symlink("shop", root.path().join("Shop")));
        assert_eq!([write("shop", "Ann"), write("Shop", "ann"), write("shop", "ann")], [false, false, true]);
    }

    #[test]
    fn file_names_stay_inside_the_directory() {
        assert_eq!(
            ["ann@example.org", "..", "a/b", "a%b"].map(file_name),
            ["ann@example.org", "%2E.", "a%2Fb", "a%25b"]
        );
    }

    #[test]
    fn listen_address_and_hosts_follow_the_address() {
        let entry = |address: &str| ServerEntry { address: address.to_owned(), alt_names: vec!["lb".to_owned()] };
        assert_eq!(entry("mq.example:1").listen(), "0.0.0.0:1");
        assert_eq!(entry("[fd00::1]:1").listen(), "[::]:1");
        assert_eq!(entry("localhost:1").listen(), "localhost:1");
        assert_eq!(entry("[fd00::1]:1").hosts(), ["fd00::1", "lb"]);
        assert_eq!(entry("127.0.0.1:1").hosts(), ["127.0.0.1", "localhost", "::1", "lb"]);
    }
}
