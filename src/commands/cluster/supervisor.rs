//! Starts, monitors and stops the server processes of `restante cluster`.

use std::io::{self, IsTerminal as _};
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use restante_runtime::JoinHandle;
use rustix::process::Signal;
use tokio::sync::mpsc;

use super::printer::{Printer, relay};
use crate::common::failure::{Exit, Failure};
use crate::common::interrupt::{Hangup, Interrupt};
use crate::common::logging::Logging;
use crate::local::process::{self, Server};
use restante_runtime as runtime;

/// How often to check whether a process has exited.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A server's index and exit status.
pub type ServerExit = (usize, io::Result<ExitStatus>);

/// Owns the server processes. Shared by the main loop and rolling restarts.
pub struct Supervisor {
    pub servers: Vec<Server>,
    pub printer: Printer,
    logging: Logging,
    /// The config file, passed on to each server.
    config: Option<PathBuf>,
    /// The pid of each running server, by index.
    pids: Mutex<Vec<Option<u32>>>,
    /// Whether a rolling restart is in progress.
    restarting: Mutex<bool>,
    /// Set at shutdown, after which no server may start.
    stopping: Mutex<bool>,
    relays: Mutex<Vec<JoinHandle<()>>>,
    exits: mpsc::UnboundedSender<ServerExit>,
}

impl Supervisor {
    pub fn new(
        servers: Vec<Server>,
        logging: &Logging,
        config: Option<&Path>,
    ) -> (Arc<Self>, mpsc::UnboundedReceiver<ServerExit>) {
        let (exits, ended) = mpsc::unbounded_channel();
        let supervisor = Self {
            pids: Mutex::new(vec![None; servers.len()]),
            servers,
            printer: Printer::new(logging.log_format),
            logging: logging.clone(),
            config: config.map(Path::to_owned),
            restarting: Mutex::new(false),
            stopping: Mutex::new(false),
            relays: Mutex::new(Vec::new()),
            exits,
        };
        (Arc::new(supervisor), ended)
    }

    /// Starts a stopped server. Must be called on the main thread, because Linux kills the child when the spawning
    /// thread exits. Fails during shutdown.
    pub fn start(self: &Arc<Self>, index: usize) -> Result<(), Failure> {
        if *self.stopping.lock() {
            return Err(Failure::interrupted());
        }
        let server = &self.servers[index];
        let mut command = process::command(server, &self.servers)?;
        command.args(["--log-format", self.logging.log_format.as_argument()]);
        if let Some(filter) = &self.logging.log {
            command.args(["--log", filter]);
        }
        if let Some(config) = &self.config {
            command.arg("--config").arg(config);
        }
        // The servers write to a pipe, so force colors if their output ends up on a terminal.
        if io::stdout().is_terminal() && console::colors_enabled() {
            command.env("CLICOLOR_FORCE", "1");
        }
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command
            .spawn()
            .map_err(|error| Failure::new(Exit::Failed, format!("cannot start server {}: {error}", server.name)))?;
        let pid = child.id();
        self.pids.lock()[index] = pid;
        let shown = pid.map_or_else(|| "?".to_owned(), |pid| pid.to_string());
        self.printer.note(&format!("starting server {} at {} (pid {shown})", server.name, server.address()));
        let mut relays = self.relays.lock();
        relays.retain(|task| !task.is_finished());
        if let Some(stdout) = child.stdout.take() {
            relays.push(runtime::spawn(relay(stdout, self.printer.clone(), server.clone(), index)));
        }
        if let Some(stderr) = child.stderr.take() {
            relays.push(runtime::spawn(relay(stderr, self.printer.clone(), server.clone(), index)));
        }
        drop(relays);
        let supervisor = self.clone();
        drop(runtime::spawn(async move {
            let status = child.wait().await;
            supervisor.pids.lock()[index] = None;
            // The receiver is gone during shutdown.
            drop(supervisor.exits.send((index, status)));
        }));
        Ok(())
    }

    /// Stops a server with SIGTERM, or SIGKILL after the grace period, and waits for it to exit.
    pub async fn stop(&self, index: usize) {
        self.signal(index, Signal::TERM);
        if runtime::timeout(process::SHUTDOWN_GRACE_PERIOD, self.wait_for_exit(index)).await.is_err() {
            self.printer.note(&format!("{} did not stop in time; killing it", self.servers[index].name));
            self.signal(index, Signal::KILL);
            self.wait_for_exit(index).await;
        }
    }

    async fn wait_for_exit(&self, index: usize) {
        while self.is_running(index) {
            runtime::sleep(POLL_INTERVAL).await;
        }
    }

    fn signal(&self, index: usize, signal: Signal) {
        if let Some(pid) = self.pids.lock()[index] {
            process::signal(pid, signal);
        }
    }

    fn signal_all(&self, signal: Signal) {
        (0..self.servers.len()).for_each(|index| self.signal(index, signal));
    }

    pub fn is_running(&self, index: usize) -> bool {
        self.pids.lock()[index].is_some()
    }

    fn running_count(&self) -> usize {
        self.pids.lock().iter().flatten().count()
    }

    /// Marks a rolling restart as in progress until the guard is dropped. Returns `None` if one already is.
    pub fn begin_restart(self: &Arc<Self>) -> Option<RestartGuard> {
        let mut restarting = self.restarting.lock();
        if std::mem::replace(&mut *restarting, true) { None } else { Some(RestartGuard(self.clone())) }
    }

    /// Reports server exits until none is running. The first Ctrl-C stops all servers and the second kills them. Fails
    /// if they all exit without a Ctrl-C.
    pub async fn watch(
        self: &Arc<Self>,
        mut ended: mpsc::UnboundedReceiver<ServerExit>,
        interrupt: &mut Interrupt,
        mut hangup: Hangup,
    ) -> Result<(), Failure> {
        let had_terminal = io::stdout().is_terminal();
        let mut stopping = false;
        // The grace timer is armed when shutdown begins.
        let mut grace = std::pin::pin!(runtime::sleep(Duration::MAX));
        loop {
            if self.running_count() == 0 && (stopping || !*self.restarting.lock()) {
                return if stopping { Ok(()) } else { Err(Failure::new(Exit::Failed, "all servers have exited")) };
            }
            tokio::select! {
                biased;
                end = ended.recv() => {
                    let Some((index, status)) = end else { return Ok(()) };
                    let how = status.as_ref().map_or("exited".to_owned(), |status| process::describe_exit(*status));
                    let note = quorum_note(self.running_count(), stopping, self.servers.len());
                    self.printer.note(&format!("{} {how}{note}", self.servers[index].name));
                }
                name = self.next_stop_signal(interrupt, &mut hangup, had_terminal && !stopping) => {
                    if !stopping {
                        self.printer.note(&format!("{name}: stopping all servers; repeat to kill them"));
                        grace.as_mut().reset(runtime::now() + process::SHUTDOWN_GRACE_PERIOD);
                        *self.stopping.lock() = true;
                    }
                    self.signal_all(if stopping { Signal::KILL } else { Signal::TERM });
                    stopping = true;
                }
                () = &mut grace, if stopping => {
                    self.printer.note("some servers did not stop in time; killing them");
                    self.signal_all(Signal::KILL);
                    grace.as_mut().reset(runtime::now() + process::SHUTDOWN_GRACE_PERIOD);
                }
                // Recheck periodically, because a failed restart can leave no server running.
                () = runtime::sleep(Duration::from_secs(1)) => {}
            }
        }
    }

    /// Waits for a signal that stops the cluster, and returns its name. SIGHUP does so only if it reports that the
    /// terminal has closed, and is otherwise passed on to the servers.
    async fn next_stop_signal(
        &self,
        interrupt: &mut Interrupt,
        hangup: &mut Hangup,
        had_terminal: bool,
    ) -> &'static str {
        loop {
            tokio::select! {
                biased;
                name = interrupt.next() => return name,
                () = hangup.next() => {}
            }
            if had_terminal && !io::stdout().is_terminal() {
                return "SIGHUP";
            }
            self.printer.note("SIGHUP: reloading the settings of all servers");
            self.signal_all(Signal::HUP);
        }
    }

    /// Waits until the servers' remaining output has been relayed.
    pub async fn drain_output(&self) {
        let relays = std::mem::take(&mut *self.relays.lock());
        for task in relays {
            // A relay ends when its pipe closes. Time out in case a grandchild process holds the pipe open.
            drop(runtime::timeout(Duration::from_secs(1), task).await);
        }
    }
}

/// Clears the supervisor's `restarting` flag on drop.
pub struct RestartGuard(Arc<Supervisor>);

impl Drop for RestartGuard {
    fn drop(&mut self) {
        *self.0.restarting.lock() = false;
    }
}

fn quorum_note(left: usize, stopping: bool, all: usize) -> String {
    if stopping || left == 0 {
        String::new()
    } else if left > all / 2 {
        format!("; {left} of {all} are running, quorum intact")
    } else {
        format!("; {left} of {all} are running, quorum lost")
    }
}

#[cfg(test)]
mod tests {
    use super::quorum_note;

    #[test]
    fn quorum_note_reports_lost_quorum() {
        assert!(quorum_note(2, false, 3).contains("quorum intact"));
        assert!(quorum_note(1, false, 3).contains("quorum lost"));
        assert_eq!(quorum_note(1, true, 3), "");
    }
}
