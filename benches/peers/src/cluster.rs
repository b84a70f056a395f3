//! Starts and kills server processes.

use std::fs;
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use parking_lot::Mutex;

/// The number of servers of every replicated target.
pub const SERVERS: usize = 3;
const START_TIMEOUT: Duration = Duration::from_secs(180);

/// The directory that holds the peers' programs and all servers' data.
pub fn home() -> String {
    std::env::var("PEERS_HOME").unwrap_or_else(|_| std::env::temp_dir().join("peers").display().to_string())
}

/// The port of server `index`, counting round-robin from the server that listens on `first`.
pub fn port(first: u16, index: usize) -> u16 {
    first + (index % SERVERS) as u16
}

/// Returns the first line that `program` prints for `flag`.
pub fn version(program: &str, flag: &str) -> String {
    let output = Command::new(program).arg(flag).output().map(|output| output.stdout).unwrap_or_default();
    String::from_utf8_lossy(&output).lines().next().unwrap_or("unknown").to_owned()
}

/// Raises the limit on open files to its maximum. The servers inherit it.
pub fn raise_open_file_limit() {
    let mut limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: both calls only access `limit`.
    unsafe {
        if libc::getrlimit(libc::RLIMIT_NOFILE, &mut limit) == 0 {
            limit.rlim_cur = limit.rlim_max.min(65_536);
            libc::setrlimit(libc::RLIMIT_NOFILE, &limit);
        }
    }
}

/// Repeats `attempt` until it succeeds, for up to a minute. A cluster opens its ports before it has a leader.
pub async fn retry<T, F: Future<Output = Result<T>>>(mut attempt: impl FnMut() -> F) -> Result<T> {
    let deadline = Instant::now() + Duration::from_secs(60);
    loop {
        match attempt().await {
            Err(_) if Instant::now() < deadline => {}
            result => return result,
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

struct Server {
    command: Command,
    port: u16,
    child: Option<Child>,
}

impl Server {
    fn kill(&mut self) {
        if let Some(child) = &mut self.child {
            child.kill().ok();
        }
    }

    fn reap(&mut self) {
        if let Some(mut child) = self.child.take() {
            child.wait().ok();
        }
    }
}

/// Server processes and their directory. Dropping it stops them.
pub struct Cluster {
    /// Holds logs and configuration files. Data is in its subdirectories.
    pub directory: String,
    servers: Mutex<Vec<Server>>,
}

impl Cluster {
    /// Creates a cluster without servers, and empties its directory `$PEERS_HOME/run/<name>`.
    pub fn new(name: &str) -> Result<Self> {
        let directory = format!("{}/run/{name}", home());
        fs::remove_dir_all(&directory).ok();
        fs::create_dir_all(&directory).with_context(|| format!("cannot create {directory}"))?;
        Ok(Self { directory, servers: Mutex::default() })
    }

    /// Writes a configuration file and returns its path.
    pub fn write(&self, name: &str, contents: &str) -> Result<String> {
        let path = format!("{}/{name}", self.directory);
        fs::write(&path, contents).with_context(|| format!("cannot write {path}"))?;
        Ok(path)
    }

    /// Adds a server that will listen on `port`, without starting it.
    pub fn add(&self, mut command: Command, port: u16) -> Result<()> {
        let in_use = std::net::TcpStream::connect(("127.0.0.1", port)).is_ok();
        ensure!(!in_use, "port {port} is in use: only one measurement can run at a time");
        let mut servers = self.servers.lock();
        let log = fs::File::create(format!("{}/{}.log", self.directory, servers.len()))?;
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        // SAFETY: `prctl` is async-signal-safe. It makes the kernel kill the server if this program dies.
        unsafe {
            command.pre_exec(|| {
                libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL);
                Ok(())
            });
        }
        servers.push(Server { command, port, child: None });
        Ok(())
    }

    /// Starts every server that is not running, and waits until all accept connections.
    pub async fn start(&self) -> Result<()> {
        let ports = self.spawn()?;
        let deadline = Instant::now() + START_TIMEOUT;
        for (index, port) in ports.into_iter().enumerate() {
            while tokio::net::TcpStream::connect(("127.0.0.1", port)).await.is_err() {
                if self.has_exited(index) || Instant::now() > deadline {
                    bail!("server {index} did not open port {port}: see {}/{index}.log", self.directory);
                }
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        }
        Ok(())
    }

    /// Spawns the servers that are not running, and returns the ports of all.
    fn spawn(&self) -> Result<Vec<u16>> {
        let mut servers = self.servers.lock();
        for Server { command, child, .. } in servers.iter_mut().filter(|server| server.child.is_none()) {
            *child = Some(command.spawn().with_context(|| format!("cannot run {:?}", command.get_program()))?);
        }
        Ok(servers.iter().map(|server| server.port).collect())
    }

    fn has_exited(&self, index: usize) -> bool {
        self.servers.lock()[index].child.as_mut().is_none_or(|child| !matches!(child.try_wait(), Ok(None)))
    }

    /// The process ids of the running servers.
    pub fn pids(&self) -> Vec<u32> {
        self.servers.lock().iter().filter_map(|server| server.child.as_ref().map(Child::id)).collect()
    }

    /// Sends SIGKILL to one server.
    pub fn kill(&self, index: usize) {
        let server = &mut self.servers.lock()[index];
        server.kill();
        server.reap();
    }

    /// Sends SIGKILL to all servers at once.
    pub fn kill_all(&self) {
        let mut servers = self.servers.lock();
        servers.iter_mut().for_each(Server::kill);
        servers.iter_mut().for_each(Server::reap);
    }

    /// Kills the servers and deletes their data, so that its writeback does not slow the next measurement. Logs and
    /// configuration files are kept.
    pub fn stop(&self) {
        self.kill_all();
        for entry in fs::read_dir(&self.directory).into_iter().flatten().flatten() {
            if entry.path().is_dir() {
                fs::remove_dir_all(entry.path()).ok();
            }
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.stop();
    }
}
