//! A cluster that `restante init` has set up.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;

use restante_client::{ClientSettings, Credentials};
use restante_runtime::tls::{ClientTls, TlsNetwork};
use restante_runtime::{Network as _, RealNetwork};
use serde_json::Value;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::support::process::{self, Logged, Process};
use crate::support::traffic::within;
use crate::support::{Ran, TIMEOUT, free_ports, restante, run, run_briefly, wait_for};

/// A further name in the servers' certificates.
pub const ALT_NAME: &str = "mq.example.org";

/// Servers named `a`, `b` and so on. Commands run in a temporary directory that holds `restante-cluster`.
pub struct SecureCluster {
    /// Declared before `directory`, so that the servers are killed before their files are deleted.
    children: BTreeMap<&'static str, Process>,
    directory: TempDir,
    pub addresses: BTreeMap<&'static str, String>,
}

impl SecureCluster {
    /// Runs `restante init` and imports the admin context.
    #[track_caller]
    pub fn init(servers: usize) -> Self {
        Self::init_at(free_ports(servers).iter().map(|port| format!("127.0.0.1:{port}")).collect())
    }

    #[track_caller]
    pub fn init_at(addresses: Vec<String>) -> Self {
        let directory = tempfile::Builder::new().prefix("restante-test-").tempdir().unwrap();
        let addresses = ["a", "b", "c"].into_iter().zip(addresses).collect();
        let cluster = Self { directory, addresses, children: BTreeMap::new() };
        let list: Vec<String> = cluster.addresses.iter().map(|(name, address)| format!("{name}={address}")).collect();
        cluster.run(&format!("init --servers {} --alt-name {ALT_NAME}", list.join(","))).ok();
        cluster.run("context import restante-cluster/admin.toml").ok();
        cluster
    }

    /// Like [`Self::init`], and starts the servers with extra `flags`.
    #[track_caller]
    pub fn start(servers: usize, flags: &str) -> Self {
        let mut cluster = Self::init(servers);
        cluster.start_all(flags);
        cluster
    }

    #[track_caller]
    pub fn start_all(&mut self, flags: &str) {
        for name in self.names() {
            self.start_server(name, flags);
        }
        self.wait_until_ready();
    }

    pub fn names(&self) -> Vec<&'static str> {
        self.addresses.keys().copied().collect()
    }

    /// A path inside the directory that `init` wrote.
    pub fn path(&self, relative: &str) -> PathBuf {
        self.directory.path().join("restante-cluster").join(relative)
    }

    pub fn read(&self, relative: &str) -> String {
        fs::read_to_string(self.path(relative)).unwrap()
    }

    /// A `restante` command that uses the admin context. `line` is split at spaces.
    pub fn command(&self, line: &str) -> Command {
        let mut command = restante();
        command.current_dir(self.directory.path()).args(line.split_whitespace());
        command.env("RESTANTE_CONTEXTS", self.directory.path().join("contexts.toml"));
        command.env("RESTANTE_TIMEOUT", format!("{}s", TIMEOUT.as_secs()));
        command
    }

    pub fn run(&self, line: &str) -> Ran {
        run(&mut self.command(line))
    }

    /// Runs a command against the server `a`, without any context.
    pub fn run_as_stranger(&self, line: &str) -> Ran {
        let mut command = self.command(line);
        command.env("RESTANTE_CONTEXTS", self.path("no-contexts.toml")).env("RESTANTE_SERVERS", &self.addresses["a"]);
        run(&mut command)
    }

    fn serve(&self, name: &str, flags: &str) -> Command {
        let config = format!("restante-cluster/servers/{name}/restante.toml");
        let mut command = process::serve(self.command(""));
        command.args(["--config", &config]).args(flags.split_whitespace());
        command
    }

    /// Runs a server that is expected to refuse its settings.
    #[track_caller]
    pub fn try_to_serve(&self, name: &str, flags: &str) -> Ran {
        run_briefly(&mut self.serve(name, flags))
    }

    pub fn start_server(&mut self, name: &'static str, flags: &str) {
        let child = Process::start(&mut self.serve(name, flags), Logged::Stderr, self.path(&format!("{name}.log")));
        assert!(self.children.insert(name, child).is_none(), "{name} runs already");
    }

    pub fn kill(&mut self, name: &str) {
        self.children.remove(name).expect("the server runs").kill();
    }

    /// Stops a server with SIGTERM.
    #[track_caller]
    pub fn stop(&mut self, name: &str) {
        assert!(self.children.remove(name).expect("the server runs").stop().success(), "{}", self.log(name));
    }

    /// Removes the settings that start with any of `prefixes` from a server's config file.
    pub fn remove_settings(&self, name: &str, prefixes: &[&str]) {
        let path = format!("servers/{name}/restante.toml");
        let text = self.read(&path);
        let kept = text.lines().filter(|line| !prefixes.iter().any(|prefix| line.starts_with(prefix)));
        fs::write(self.path(&path), kept.collect::<Vec<_>>().join("\n")).unwrap();
    }

    pub fn log(&self, name: &str) -> String {
        fs::read_to_string(self.path(&format!("{name}.log"))).unwrap_or_default()
    }

    #[track_caller]
    pub fn wait_for_log(&self, name: &str, text: &str) {
        wait_for(&format!("{text:?} in the log of {name}"), || self.log(name).contains(text).then_some(()));
    }

    /// Waits until every server is a ready voter.
    #[track_caller]
    pub fn wait_until_ready(&self) {
        wait_for("all servers to be ready", || {
            let status: Value = serde_json::from_str(&self.run("status --json --timeout 5s").stdout).ok()?;
            let is_ready = |server: &&Value| server["ready"] == true && server["voter"] == true;
            (status["servers"].as_array()?.iter().filter(is_ready).count() == self.addresses.len()).then_some(())
        });
    }

    pub fn admin_token(&self) -> String {
        let contexts: toml::Table = self.read("admin.toml").parse().unwrap();
        contexts["contexts"]["restante-cluster"]["token"].as_str().unwrap().to_owned()
    }

    /// Trusts the servers' CA.
    pub fn tls(&self) -> ClientTls {
        ClientTls::new().ca_file(self.path("server-ca.pem"))
    }

    /// The settings of an administrator's client.
    pub fn settings(&self) -> ClientSettings {
        let mut settings = ClientSettings::new(self.addresses.values().cloned());
        settings.tls = Some(self.tls());
        settings.credentials = Some(Credentials::token(self.admin_token()));
        settings
    }

    /// Gets `path` from the server `a` over HTTPS as the administrator, and returns the whole response.
    pub async fn get(&self, host: &str, path: &str) -> String {
        let authorization = format!("authorization: Bearer {}", self.admin_token());
        let request = format!("GET {path} HTTP/1.1\r\nhost: {host}\r\n{authorization}\r\nconnection: close\r\n\r\n");
        exchange(&self.addresses["a"], Some(self.tls()), request.as_bytes()).await.unwrap()
    }
}

/// Sends `request`, and returns everything that the server sends until it closes the connection.
pub async fn exchange(address: &str, tls: Option<ClientTls>, request: &[u8]) -> std::io::Result<String> {
    within("the server to close the connection", async {
        let mut connection = match tls {
            Some(tls) => TlsNetwork::new(Arc::new(RealNetwork), tls)?.connect(address).await?,
            None => RealNetwork.connect(address).await?,
        };
        connection.writer.write_all(request).await?;
        connection.writer.flush().await?;
        let mut response = Vec::new();
        connection.reader.read_to_end(&mut response).await?;
        Ok(String::from_utf8_lossy(&response).into_owned())
    })
    .await
}
