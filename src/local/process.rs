//! Runs servers as child processes, for `cluster`, `demo` and `bench`.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use restante_proto::Name;
use restante_runtime as runtime;
use restante_runtime::{Network as _, RealNetwork};
use rustix::process::{Pid, Signal, kill_process};
use tokio::process::Command;

use crate::common::failure::{Exit, Failure};
use crate::common::values::Ports;
use crate::common::{files, secrets};

/// How long a server has to exit after SIGTERM before it is killed. It may spend 16 s on its continuous backup.
pub const SHUTDOWN_GRACE_PERIOD: Duration = Duration::from_secs(20);

/// The name, port and data directory of a child server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Server {
    /// `a`, `b`, `c`, …
    pub name: Name,
    /// Port on 127.0.0.1.
    pub port: u16,
    pub data: PathBuf,
}

impl Server {
    /// `host:port`.
    pub fn address(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }
}

/// Defines one server per port, named `a`, `b`, `c`, …, with data directories under `data`. Fails for more than 26
/// ports.
pub fn servers(ports: &Ports, data: &Path) -> Result<Vec<Server>, Failure> {
    let letters = "abcdefghijklmnopqrstuvwxyz";
    if ports.0.len() > letters.len() {
        return Err(Failure::new(Exit::Usage, format!("cannot run more than {} local servers", letters.len())));
    }
    let named = letters.char_indices().zip(&ports.0).map(|((at, letter), port)| {
        let letter = &letters[at..at + letter.len_utf8()];
        let name = Name::new(letter).unwrap_or_else(|error| unreachable!("{error}"));
        Server { name, port: *port, data: data.join(letter) }
    });
    Ok(named.collect())
}

/// Checks that all ports are free. `command` is the subcommand to suggest in the error's hint.
pub async fn check_ports(ports: &Ports, command: &str) -> Result<(), Failure> {
    for port in &ports.0 {
        let Err(error) = RealNetwork.listen(&format!("127.0.0.1:{port}")).await else { continue };
        let others: Vec<String> =
            ports.0.iter().map(|port| port.checked_add(1000).unwrap_or(port - 1000).to_string()).collect();
        if error.kind() != std::io::ErrorKind::AddrInUse {
            return Err(Failure::new(Exit::Failed, error.to_string()));
        }
        return Err(Failure::new(Exit::AddressInUse, format!("port {port} is in use")).hint(format!(
            "Stop the process using it, or choose other ports: restante {command} --ports {}",
            others.join(",")
        )));
    }
    Ok(())
}

/// Finds `count` free ports below the ephemeral range, so that an outgoing connection cannot take a port while its
/// server is down.
pub async fn free_ports(count: usize) -> Result<Ports, Failure> {
    const FIRST_PORT: u32 = 22_000;
    const PORT_COUNT: u32 = 8_000;
    let mut ports = Vec::new();
    for step in 0..PORT_COUNT {
        // Start at a pid-dependent port, so concurrent processes rarely collide.
        let port = (FIRST_PORT + (std::process::id().wrapping_mul(97) + step) % PORT_COUNT) as u16;
        if RealNetwork.listen(&format!("127.0.0.1:{port}")).await.is_ok() {
            ports.push(port);
            if ports.len() == count {
                return Ok(Ports(ports));
            }
        }
    }
    Err(Failure::new(Exit::Failed, format!("cannot find {count} free ports on 127.0.0.1"))
        .hint("Choose ports with --ports."))
}

/// Builds the `serve` command for `server` in the cluster `all`. The caller sets up its output. The child is killed
/// when it is dropped or when this process dies.
pub fn command(server: &Server, all: &[Server]) -> Result<Command, Failure> {
    let cluster: Vec<String> = all.iter().map(|server| format!("{}={}", server.name, server.address())).collect();
    let mut command = Command::new(files::current_executable()?);
    command.arg("serve");
    command.args(["--name", &server.name, "--listen", &server.address(), "--cluster", &cluster.join(",")]);
    command.arg("--data").arg(&server.data);
    command.args(["--die-with-parent", &std::process::id().to_string()]);
    // Loopback addresses do not need `--insecure`.
    command.env_remove("RESTANTE_INSECURE");
    command.env_remove(secrets::TOKEN_VARIABLE);
    // The parent creates the data directories, whatever a config file or a unit demands.
    command.env("RESTANTE_REQUIRE_PREPARED", "false");
    // Under systemd, the servers are not the main process of the unit.
    command.env_remove("NOTIFY_SOCKET");
    command.stdin(Stdio::null());
    // Use a separate process group, so a terminal's Ctrl-C reaches only the parent, which stops the servers itself.
    command.process_group(0).kill_on_drop(true);
    Ok(command)
}

/// Signals a child. The child must not have been reaped yet, or its pid could have been reused.
pub fn signal(pid: u32, signal: Signal) {
    let Some(pid) = i32::try_from(pid).ok().and_then(Pid::from_raw) else { return };
    if let Err(error) = kill_process(pid, signal) {
        tracing::debug!(%error, ?pid, "could not signal the child process");
    }
}

/// Describes an exit status, e.g. "was killed by signal 9".
pub fn describe_exit(status: std::process::ExitStatus) -> String {
    use std::os::unix::process::ExitStatusExt as _;
    match (status.code(), status.signal()) {
        (Some(0), _) => "stopped".to_owned(),
        (Some(code), _) => format!("failed with exit code {code}"),
        (None, Some(signal)) => format!("was killed by signal {signal}"),
        (None, None) => "ended".to_owned(),
    }
}

/// Sends SIGTERM to all `children`, then SIGKILL to those still running after [`SHUTDOWN_GRACE_PERIOD`]. Returns how
/// many were killed.
pub async fn stop(children: &mut [&mut tokio::process::Child]) -> usize {
    for pid in children.iter().filter_map(|child| child.id()) {
        signal(pid, Signal::TERM);
    }
    let all = async {
        for child in children.iter_mut() {
            // `wait` fails only if the child is already gone.
            drop(child.wait().await);
        }
    };
    if runtime::timeout(SHUTDOWN_GRACE_PERIOD, all).await.is_ok() {
        return 0;
    }
    let mut killed = 0;
    for child in children.iter_mut().filter(|child| child.id().is_some()) {
        killed += 1;
        drop(child.kill().await);
    }
    killed
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn servers_have_letters_ports_and_directories() {
        let servers = servers(&Ports(vec![8080, 9090]), Path::new("/data")).unwrap();
        assert_eq!(servers[1].name.as_str(), "b");
        assert_eq!(servers[1].address(), "127.0.0.1:9090");
        assert_eq!(servers[1].data, Path::new("/data/b"));
        assert!(super::servers(&Ports((1..=27).collect()), Path::new("/data")).is_err());
    }
}
