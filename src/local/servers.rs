//! The temporary cluster of `demo` and `bench`: child servers that can be killed and restarted.

use std::path::{Path, PathBuf};
use std::time::Duration;

use restante_broker::hash_token;
use restante_client::ClientTls;
use restante_proto::ServerAddress;
use restante_proto::wire::client::{Status, StatusDetail};
use restante_runtime as runtime;
use rustix::process::Signal;
use tokio::process::Child;

use crate::common::certificates::CaKind;
use crate::common::cluster_directory::{ClusterDirectory, new_token};
use crate::common::connection::{Security, Token};
use crate::common::failure::{Exit, Failure};
use crate::common::values::Ports;
use crate::common::{files, status_query};
use crate::local::process::{self, Server};

/// How long the servers have to elect a leader or reach the same state.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(20);
/// Timeout for one server's status response. It grows with the wait, because a busy machine may never meet it.
const STATUS_TIMEOUT: Duration = Duration::from_millis(500);
const CERTIFICATE_LIFETIME: Duration = Duration::from_secs(365 * 24 * 60 * 60);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The servers of a temporary cluster, and the processes of those that are running.
#[derive(Debug)]
pub struct Servers {
    all: Vec<Server>,
    children: Vec<Option<Child>>,
    arguments: Vec<String>,
    /// How to ask the servers for their status.
    pub security: Security,
    /// The servers' certificates and config files, if they use TLS.
    directory: Option<ClusterDirectory>,
}

impl Servers {
    /// Defines one server per port without starting any.
    pub fn new(ports: &Ports, data: &Path) -> Result<Self, Failure> {
        let all = process::servers(ports, data)?;
        let children = all.iter().map(|_| None).collect();
        Ok(Self { all, children, arguments: Vec::new(), security: Security::default(), directory: None })
    }

    /// Sets extra `serve` arguments for every server.
    pub fn set_arguments(&mut self, arguments: Vec<String>) {
        self.arguments = arguments;
    }

    /// Turns authentication on. Call it after [`Self::set_arguments`].
    pub fn enable_authentication(&mut self) {
        let token = new_token();
        self.arguments.extend(["--auth".to_owned(), format!("--admin-token-hash={}", hash_token(&token))]);
        self.security.token = Some(Token::Fixed(token));
    }

    /// Turns on authentication and TLS on all links, as `restante init` does, with the files in `path`.
    pub fn enable_tls(&mut self, path: &Path) -> Result<(), Failure> {
        let address = |server: &Server| ServerAddress { name: server.name.clone(), address: server.address() };
        let addresses: Vec<_> = self.all.iter().map(address).collect();
        let (directory, token) = ClusterDirectory::create(path, &addresses, &[], CERTIFICATE_LIFETIME)?;
        self.security.tls = Some(ClientTls::new().ca_file(directory.trusted(CaKind::Server)));
        self.security.token = Some(Token::Fixed(token));
        self.directory = Some(directory);
        Ok(())
    }

    /// Returns the pids of the running servers.
    pub fn pids(&self) -> Vec<u32> {
        self.children.iter().flatten().filter_map(Child::id).collect()
    }

    pub fn all(&self) -> &[Server] {
        &self.all
    }

    /// Starts a server, with its log file next to its data directory, and returns its pid.
    pub fn start(&mut self, index: usize) -> Result<u32, Failure> {
        let server = &self.all[index];
        let log = files::open_private_log(&self.log_path(index))?;
        let mut command = process::command(server, &self.all)?;
        command.args(&self.arguments);
        if let Some(directory) = &self.directory {
            command.arg("--config").arg(directory.server_config(&server.name));
        }
        let stdout = log.try_clone().map_err(|error| Failure::new(Exit::Failed, error.to_string()))?;
        command.stdout(stdout).stderr(log);
        let child = command
            .spawn()
            .map_err(|error| Failure::new(Exit::Failed, format!("cannot start server {}: {error}", server.name)))?;
        let pid = child.id().unwrap_or_default();
        self.children[index] = Some(child);
        Ok(pid)
    }

    /// Kills a running server with SIGKILL, waits for it to exit, and returns its pid.
    pub async fn kill(&mut self, index: usize) -> Result<u32, Failure> {
        let name = &self.all[index].name;
        let not_running = || Failure::new(Exit::Failed, format!("server {name} is not running"));
        let mut child = self.children[index].take().ok_or_else(not_running)?;
        let pid = child.id().ok_or_else(not_running)?;
        child
            .kill()
            .await
            .map_err(|error| Failure::new(Exit::Failed, format!("cannot kill server {name}: {error}")))?;
        Ok(pid)
    }

    /// Sends SIGKILL to all running servers before waiting for any, so they fail at the same time.
    pub async fn kill_all(&mut self) -> Result<(), Failure> {
        self.pids().into_iter().for_each(|pid| process::signal(pid, Signal::KILL));
        for index in 0..self.all.len() {
            if self.children[index].is_some() {
                self.kill(index).await?;
            }
        }
        Ok(())
    }

    /// Starts every server that is not running.
    pub fn start_all(&mut self) -> Result<(), Failure> {
        for index in 0..self.all.len() {
            if self.children[index].is_none() {
                self.start(index)?;
            }
        }
        Ok(())
    }

    /// Fails if a server has exited unexpectedly, with the end of its log as the hint.
    pub fn check_alive(&mut self) -> Result<(), Failure> {
        for index in 0..self.all.len() {
            let Some(child) = &mut self.children[index] else { continue };
            let Ok(Some(status)) = child.try_wait() else { continue };
            let how = process::describe_exit(status);
            let log = files::tail(&self.log_path(index), 5);
            return Err(Failure::new(Exit::Failed, format!("server {} {how} unexpectedly", self.all[index].name))
                .hint(format!("Last lines of its log:\n{}", log.join("\n"))));
        }
        Ok(())
    }

    /// Waits until a majority agrees on a running leader, and returns its index and term.
    pub async fn wait_for_leader(&mut self) -> Result<(usize, u64), Failure> {
        let mut last = String::new();
        let deadline = runtime::now() + CONVERGENCE_TIMEOUT;
        while runtime::now() < deadline {
            self.check_alive()?;
            let statuses = self.query_all(StatusDetail::default(), deadline).await;
            let newest = statuses.iter().flatten().filter(|status| status.leader.is_some()).max_by_key(|a| a.term);
            if let Some(newest) = newest {
                let agreed = statuses.iter().flatten().filter(|a| a.leader == newest.leader && a.term == newest.term);
                let leader = self.all.iter().position(|server| Some(&server.name) == newest.leader.as_ref());
                // Followers may still report a leader that was just killed.
                if let Some(leader) = leader.filter(|leader| self.children[*leader].is_some())
                    && agreed.count() > self.all.len() / 2
                {
                    return Ok((leader, newest.term));
                }
            }
            last = statuses.iter().flatten().flat_map(|a| &a.problems).cloned().collect::<Vec<_>>().join("; ");
            runtime::sleep(POLL_INTERVAL).await;
        }
        Err(Failure::new(
            Exit::Unavailable,
            format!("the servers did not elect a leader within {CONVERGENCE_TIMEOUT:?}"),
        )
        .hint(if last.is_empty() { "No server reported a problem.".to_owned() } else { last }))
    }

    /// Waits until all servers report the same applied index and state digest, and returns their statuses.
    pub async fn wait_until_converged(&mut self) -> Result<Vec<Status>, Failure> {
        let deadline = runtime::now() + CONVERGENCE_TIMEOUT;
        let mut seen = String::new();
        while runtime::now() < deadline {
            self.check_alive()?;
            let statuses = self.query_all(StatusDetail { digest: true, disk: false }, deadline).await;
            if let Some(all) = statuses.iter().cloned().collect::<Option<Vec<_>>>()
                && all.iter().all(|a| (a.applied_index, a.digest) == (all[0].applied_index, all[0].digest))
                && all.iter().all(|a| a.digest.is_some())
            {
                return Ok(all);
            }
            let lines = self.all.iter().zip(&statuses).map(|(server, status)| match status {
                Some(a) => {
                    format!(
                        "{}: applied {}, digest {:016x}",
                        server.name,
                        a.applied_index,
                        a.digest.unwrap_or_default()
                    )
                }
                None => format!("{}: unreachable", server.name),
            });
            seen = lines.collect::<Vec<_>>().join("\n");
            runtime::sleep(POLL_INTERVAL).await;
        }
        Err(Failure::new(
            Exit::VerificationFailed,
            format!("the servers' states still differ after {CONVERGENCE_TIMEOUT:?}"),
        )
        .hint(seen))
    }

    /// Stops all servers gracefully. Returns how many had to be killed.
    pub async fn stop(&mut self) -> usize {
        let mut children: Vec<&mut Child> = self.children.iter_mut().flatten().collect();
        let killed = process::stop(&mut children).await;
        self.children.iter_mut().for_each(|child| *child = None);
        killed
    }

    async fn query_all(&self, detail: StatusDetail, deadline: runtime::Instant) -> Vec<Option<Status>> {
        let waited = CONVERGENCE_TIMEOUT.saturating_sub(deadline.saturating_duration_since(runtime::now()));
        let timeout = STATUS_TIMEOUT.max(waited / 2);
        let asking = self.all.iter().enumerate().map(async |(index, server)| {
            self.children[index].as_ref()?;
            status_query::query_own_status(&self.security, &server.name, &server.address(), timeout, detail).await
        });
        futures::future::join_all(asking).await
    }

    fn log_path(&self, index: usize) -> PathBuf {
        self.all[index].data.with_extension("log")
    }
}
