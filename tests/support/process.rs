//! Runs `restante serve` and `restante cluster` in the background.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus};

use tempfile::TempDir;

use super::{Ran, free_ports, is_alive, restante, run, signal, tail, wait_for};

/// Makes `restante` a `serve` command whose server exits with the test.
pub fn serve(mut restante: Command) -> Command {
    restante.args(["serve", "--die-with-parent", &std::process::id().to_string()]);
    restante
}

/// The output of a [`Process`] that goes to its log.
pub enum Logged {
    Stdout,
    Stderr,
    Both,
}

/// A process with a log file. Dropping it kills the process, and prints the end of the log if the test has failed.
pub struct Process {
    pub child: Child,
    log: PathBuf,
    /// The number of bytes that earlier processes have written to the log.
    log_start: usize,
}

impl Process {
    /// Starts `command`, and appends its output to the file `log`.
    #[track_caller]
    pub fn start(command: &mut Command, logged: Logged, log: PathBuf) -> Self {
        let file = File::options().create(true).append(true).open(&log).expect("a log file");
        let log_start = file.metadata().expect("the log's length").len() as usize;
        match logged {
            Logged::Stdout => command.stdout(file),
            Logged::Stderr => command.stderr(file),
            Logged::Both => command.stdout(file.try_clone().expect("a second handle")).stderr(file),
        };
        Self { child: command.spawn().expect("the process can be started"), log, log_start }
    }

    /// Starts an additional server for the servers in `list`. Its data and its log go into `directory`.
    #[track_caller]
    pub fn extra_server(name: &str, list: &str, directory: &Path) -> Self {
        let mut command = serve(restante());
        command.args(["--name", name, "--cluster", list, "--data"]).arg(directory.join("extra"));
        Self::start(&mut command, Logged::Stderr, directory.join("extra.log"))
    }

    /// What this process has logged so far.
    pub fn log(&self) -> String {
        let bytes = fs::read(&self.log).unwrap_or_default();
        String::from_utf8_lossy(bytes.get(self.log_start..).unwrap_or_default()).into_owned()
    }

    /// Waits until this process has logged a complete line that contains `text`, and returns that line.
    #[track_caller]
    pub fn wait_for_log(&self, text: &str) -> String {
        wait_for(&format!("{text:?} in {}", self.log.display()), || {
            self.log().split_inclusive('\n').find(|line| line.ends_with('\n') && line.contains(text)).map(str::to_owned)
        })
    }

    /// Kills the process with SIGKILL, and waits for it to exit.
    #[track_caller]
    pub fn kill(&mut self) -> ExitStatus {
        self.child.kill().expect("kill");
        self.child.wait().expect("wait for process")
    }

    /// Stops the process with SIGTERM, and waits for it to exit.
    #[track_caller]
    pub fn stop(&mut self) -> ExitStatus {
        signal(self.child.id(), "TERM");
        self.wait_for_exit()
    }

    /// Waits for the process to exit.
    #[track_caller]
    pub fn wait_for_exit(&mut self) -> ExitStatus {
        wait_for("a process to exit", || self.child.try_wait().expect("wait for process"))
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        drop(self.child.kill());
        drop(self.child.wait());
        if std::thread::panicking() {
            eprintln!("{}", tail(&self.log.file_stem().unwrap_or_default().to_string_lossy(), &self.log()));
        }
    }
}

/// A running `restante cluster` with three servers, which exit with it.
pub struct ClusterProcess {
    pub process: Process,
    pub addresses: Vec<String>,
    pub directory: TempDir,
}

impl ClusterProcess {
    /// Starts the command, and waits until it has started its servers.
    #[track_caller]
    pub fn start() -> Self {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let ports: Vec<String> = free_ports(3).iter().map(ToString::to_string).collect();
        let mut command = restante();
        command.args(["cluster", "--ports", &ports.join(","), "--data"]).arg(directory.path().join("data"));
        let process = Process::start(&mut command, Logged::Stdout, directory.path().join("cluster.log"));
        process.wait_for_log("press Ctrl-C to stop all servers");
        let addresses = ports.iter().map(|port| format!("127.0.0.1:{port}")).collect();
        let cluster = Self { process, addresses, directory };
        assert_eq!(cluster.pids().len(), 3);
        for pid in cluster.pids() {
            // Wait for `exec`: until then, the child is still a copy of its parent.
            wait_for("a server's process", || {
                let line = fs::read_to_string(format!("/proc/{pid}/cmdline")).ok()?;
                line.contains("\0serve\0").then_some(())
            });
        }
        cluster
    }

    /// The directory that holds the data directories of the servers.
    pub fn data(&self) -> PathBuf {
        self.directory.path().join("data")
    }

    /// The pid of every server process started so far, in order.
    pub fn pids(&self) -> Vec<u32> {
        let pid = |line: &str| line.rsplit_once("(pid ")?.1.trim_end_matches(')').parse().ok();
        self.process.log().lines().filter_map(pid).collect()
    }

    /// Runs a rolling restart.
    pub fn restart(&self) -> Ran {
        run(restante().args(["cluster", "restart", "--rolling", "--data"]).arg(self.data()))
    }

    /// Waits until none of the servers is running.
    #[track_caller]
    pub fn wait_until_servers_exit(&self) {
        wait_for("all servers to be gone", || (!self.pids().into_iter().any(is_alive)).then_some(()));
    }
}
