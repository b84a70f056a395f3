//! The production runtime: tokio, TCP and the local file system.

#[cfg(target_os = "linux")]
mod direct;
pub(crate) mod directory;
#[cfg(target_os = "linux")]
pub(crate) mod event_loop;
pub(crate) mod lock_file;

use std::future::Future;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::mpsc;

use super::{BoxFuture, Connection, File, Listener, Network};

/// Reads a file with a password or a token. Like certificates, such files are outside the data directory, and are never simulated.
///
/// # Errors
/// The file is unreadable, or is not UTF-8.
#[expect(clippy::disallowed_methods, reason = "this module implements the runtime that all other code uses")]
pub async fn read_secret_file(path: std::path::PathBuf) -> std::io::Result<String> {
    crate::blocking(move || std::fs::read_to_string(path)).await
}

/// Uses tokio's tasks, timers and blocking pool, and the operating system's randomness.
pub(crate) struct RealRuntime;

#[expect(clippy::disallowed_methods, reason = "this module implements the runtime that all other code uses")]
mod os {
    use std::collections::BTreeMap;
    use std::net::SocketAddr;
    use std::time::Duration;

    use futures::future::{FutureExt as _, Shared};
    use futures::stream::{FuturesUnordered, StreamExt as _};
    use parking_lot::Mutex;

    use super::*;
    use crate::Instant;

    type Lookup = Shared<BoxFuture<'static, Result<Vec<SocketAddr>, Arc<io::Error>>>>;

    /// DNS lookups in progress, with their start times.
    static LOOKUPS: Mutex<BTreeMap<String, (Instant, Lookup)>> = Mutex::new(BTreeMap::new());
    /// A lookup older than this is discarded.
    const LOOKUP_MAX_AGE: Duration = Duration::from_secs(60);

    /// Resolves a host, sharing one lookup among connection attempts.
    ///
    /// With a failing name server, a lookup can outlast the connect timeout. Restarting it on each retry would never
    /// finish and would pile up abandoned lookups.
    pub(super) async fn shared_lookup(
        host: &str,
        resolving: impl Future<Output = io::Result<Vec<SocketAddr>>> + Send + 'static,
    ) -> io::Result<Vec<SocketAddr>> {
        let (since, lookup) = {
            let mut lookups = LOOKUPS.lock();
            let now = crate::now();
            lookups.retain(|_, (since, _)| now.saturating_duration_since(*since) < LOOKUP_MAX_AGE);
            let begin = || {
                let found: BoxFuture<'static, _> = Box::pin(async move { resolving.await.map_err(Arc::new) });
                (now, found.shared())
            };
            lookups.entry(host.to_owned()).or_insert_with(begin).clone()
        };
        let found = lookup.await;
        let mut lookups = LOOKUPS.lock();
        // Results are not cached. Remove the entry unless a newer lookup has replaced it.
        if lookups.get(host).is_some_and(|(started, _)| *started == since) {
            lookups.remove(host);
        }
        found.map_err(|error| io::Error::new(error.kind(), error.to_string()))
    }

    async fn resolve(host: String) -> io::Result<Vec<SocketAddr>> {
        let unresolved =
            |error| io::Error::new(io::ErrorKind::NotFound, format!("the host name does not resolve ({error})"));
        Ok(tokio::net::lookup_host(host).await.map_err(unresolved)?.collect())
    }

    /// How long to wait for one address before also trying the host's next one.
    const NEXT_ADDRESS_DELAY: Duration = Duration::from_millis(50);

    /// Connects to the first address that responds, with staggered parallel attempts. Tried sequentially, one
    /// unresponsive address would use up the whole connect timeout.
    pub(super) async fn connect_to_any(addresses: Vec<SocketAddr>) -> io::Result<TcpStream> {
        let mut last_error = io::Error::new(io::ErrorKind::NotFound, "the host name has no addresses");
        let mut attempts = FuturesUnordered::new();
        for address in addresses {
            attempts.push(TcpStream::connect(address));
            match crate::timeout(NEXT_ADDRESS_DELAY, attempts.next()).await {
                Ok(Some(Ok(stream))) => return Ok(stream),
                Ok(Some(Err(error))) => last_error = error,
                Ok(None) | Err(_) => {}
            }
        }
        while let Some(connected) = attempts.next().await {
            match connected {
                Ok(stream) => return Ok(stream),
                Err(error) => last_error = error,
            }
        }
        Err(last_error)
    }

    /// The listen backlog. When a server fails, all its clients reconnect at once, and the usual 128 would drop
    /// connections silently.
    const BACKLOG: u32 = 4096;

    /// Listens on the first of a host's addresses that can be bound.
    fn listen_on(addresses: Vec<SocketAddr>) -> io::Result<TcpListener> {
        let listen = |address: SocketAddr| {
            let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
            socket.set_reuseaddr(true)?;
            socket.bind(address)?;
            socket.listen(BACKLOG)
        };
        let mut listener = Err(io::Error::new(io::ErrorKind::NotFound, "the host name has no addresses"));
        for address in addresses {
            listener = listener.or_else(|_| listen(address));
        }
        listener
    }

    /// How often a listener resolves its host name again.
    const RESOLVE_INTERVAL: Duration = Duration::from_secs(2);

    /// Listens on `host`. If that is a name, the listener follows it to another local address.
    async fn listen(host: &str) -> io::Result<RealListener> {
        let socket = listen_on(resolve(host.to_owned()).await?)?;
        let (replace, replacements) = mpsc::channel(1);
        if host.parse::<SocketAddr>().is_err() && !host.ends_with(":0") {
            let host = host.to_owned();
            crate::spawn(follow(socket.local_addr()?, move || resolve(host.clone()), replace));
        }
        Ok(RealListener { socket, replacements })
    }

    /// Binds a new socket whenever `lookup` stops returning the `bound` address, until the listener is dropped.
    pub(super) async fn follow<F: Future<Output = io::Result<Vec<SocketAddr>>>>(
        mut bound: SocketAddr,
        lookup: impl Fn() -> F,
        replace: mpsc::Sender<TcpListener>,
    ) {
        while crate::timeout(RESOLVE_INTERVAL, replace.closed()).await.is_err() {
            // A failed lookup, or an address of another machine, leaves the socket as it is.
            let moved = lookup().await.ok().filter(|found| !found.contains(&bound));
            let Some(socket) = moved.and_then(|found| listen_on(found).ok()) else { continue };
            let Ok(address) = socket.local_addr() else { continue };
            tracing::info!(from = %bound, to = %address, "the host name has a new address; listening there");
            bound = address;
            drop(replace.send(socket).await);
        }
    }

    impl crate::Runtime for RealRuntime {
        fn spawn(&self, task: BoxFuture<'static, crate::AnyOutput>) -> tokio::task::JoinHandle<crate::AnyOutput> {
            tokio::spawn(task)
        }

        fn blocking(&self, work: crate::BlockingWork) -> BoxFuture<'static, crate::AnyOutput> {
            Box::pin(async move {
                match tokio::task::spawn_blocking(work).await {
                    Ok(value) => value,
                    Err(error) => match error.try_into_panic() {
                        Ok(panic) => std::panic::resume_unwind(panic),
                        // The task was cancelled because the runtime is shutting down. The caller is about to be
                        // dropped too.
                        Err(_) => std::future::pending().await,
                    },
                }
            })
        }

        #[cfg(target_os = "linux")]
        fn blocking_briefly(&self, work: crate::BlockingWork) -> BoxFuture<'static, crate::AnyOutput> {
            event_loop::try_run(work).unwrap_or_else(|work| self.blocking(work))
        }

        fn random_u64(&self) -> u64 {
            rand::random()
        }

        fn fill_random(&self, bytes: &mut [u8]) {
            rand::Rng::fill_bytes(&mut rand::rng(), bytes);
        }

        fn unix_millis(&self) -> u64 {
            std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).map_or(0, |d| d.as_millis() as u64)
        }
    }

    impl RealNetwork {
        /// The name of this machine, if the system tells it.
        pub fn host_name() -> Option<String> {
            rustix::system::uname().nodename().to_str().ok().map(str::to_owned)
        }
    }

    impl Network for RealNetwork {
        fn listen<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Box<dyn Listener>>> {
            Box::pin(async move {
                let listener = listen(address).await.map_err(|e| with_context(e, "cannot listen on", address))?;
                Ok(Box::new(listener) as Box<dyn Listener>)
            })
        }

        fn connect<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Connection>> {
            Box::pin(async move {
                let connecting = async {
                    let addresses = match address.parse::<SocketAddr>() {
                        Ok(address) => vec![address],
                        Err(_) => shared_lookup(address, resolve(address.to_owned())).await?,
                    };
                    connect_to_any(addresses).await
                };
                let stream = connecting.await.map_err(|e| with_context(e, "cannot connect to", address))?;
                Ok(connection(stream, address.to_owned()))
            })
        }
    }
}

/// The operating system's TCP stack.
#[derive(Debug, Clone, Copy, Default)]
pub struct RealNetwork;

struct RealListener {
    socket: TcpListener,
    /// Sockets at the later addresses of a host name.
    replacements: mpsc::Receiver<TcpListener>,
}

impl Listener for RealListener {
    fn accept(&mut self) -> BoxFuture<'_, io::Result<Connection>> {
        Box::pin(async move {
            loop {
                tokio::select! {
                    biased;
                    Some(socket) = self.replacements.recv() => self.socket = socket,
                    accepted = self.socket.accept() => {
                        let (stream, peer) = accepted?;
                        return Ok(connection(stream, peer.to_string()));
                    }
                }
            }
        })
    }

    fn address(&self) -> String {
        self.socket.local_addr().map_or_else(|_| "?".to_owned(), |a| a.to_string())
    }
}

/// How long a connection is silent before the kernel starts to probe it.
const KEEPALIVE_DELAY: std::time::Duration = std::time::Duration::from_secs(120);
/// The time between two probes, and how many may go unanswered.
const KEEPALIVE_INTERVAL: std::time::Duration = std::time::Duration::from_secs(20);
const KEEPALIVE_PROBES: u32 = 6;

/// Ignores errors of socket options. Some sandboxes lack one, and macOS rejects all once the peer has reset the connection,
/// which must not count as a failure of the listener.
fn connection(stream: TcpStream, peer: String) -> Connection {
    // Callers batch their own writes, so Nagle's algorithm would only add latency.
    let _ = stream.set_nodelay(true);
    // Nothing else would ever close the connection of a vanished MQTT or AMQP client that has turned its heartbeats off.
    // `TCP_USER_TIMEOUT` is not set, because it also closes that of a live worker that reads nothing during a long task.
    let keepalive = socket2::TcpKeepalive::new().with_time(KEEPALIVE_DELAY).with_interval(KEEPALIVE_INTERVAL);
    let _ = socket2::SockRef::from(&stream).set_tcp_keepalive(&keepalive.with_retries(KEEPALIVE_PROBES));
    #[cfg(any(target_os = "linux", target_os = "android"))]
    let _ = socket2::SockRef::from(&stream).set_tcp_notsent_lowat(crate::UNSENT_BYTES_MAX as u32);
    let (reader, writer) = stream.into_split();
    Connection { reader: Box::new(reader), writer: Box::new(writer), peer, tls: None }
}

#[derive(Debug)]
struct RealFile {
    file: std::fs::File,
    path: PathBuf,
}

#[cfg(target_os = "linux")]
impl RealFile {
    fn advise(&self, offset: u64, bytes: u64, advice: rustix::fs::Advice) {
        if let Some(bytes) = std::num::NonZeroU64::new(bytes) {
            let _ = rustix::fs::fadvise(&self.file, offset, Some(bytes), advice);
        }
    }
}

impl File for RealFile {
    fn len(&self) -> io::Result<u64> {
        self.file.metadata().map(|m| m.len()).map_err(|e| path_error(e, "stat", &self.path))
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.file.read_exact_at(buffer, offset).map_err(|e| path_error(e, "read", &self.path))
    }

    #[cfg(target_os = "linux")]
    fn evict_cache(&self, offset: u64, bytes: u64) {
        self.advise(offset, bytes, rustix::fs::Advice::DontNeed);
    }

    #[cfg(target_os = "linux")]
    fn start_writeback(&self, offset: u64, bytes: u64) {
        // Linux starts writing the dirty pages of the range, without waiting for them.
        self.evict_cache(offset, bytes);
    }

    #[cfg(target_os = "linux")]
    fn prefetch(&self, offset: u64, bytes: u64) {
        // Linux cuts each hint down to the device's read-ahead size, which is 128 KiB by default.
        const HINT_BYTES: u64 = 128 << 10;
        for done in (0..bytes).step_by(HINT_BYTES as usize) {
            self.advise(offset + done, HINT_BYTES.min(bytes - done), rustix::fs::Advice::WillNeed);
        }
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.file.write_all_at(bytes, offset).map_err(|e| path_error(e, "write", &self.path))
    }

    #[cfg(target_os = "linux")]
    fn appender(&self) -> Option<Arc<dyn File>> {
        let direct = direct::DirectFile::reopen(self);
        let direct = direct.inspect_err(
            |error| tracing::debug!(%error, path = ?self.path, "direct I/O is unavailable; using buffered writes"),
        );
        Some(Arc::new(direct.ok()?))
    }

    #[cfg(target_os = "linux")]
    fn allocate(&self, bytes: u64) -> io::Result<()> {
        use rustix::io::Errno;
        let flags = rustix::fs::FallocateFlags::empty();
        match rustix::io::retry_on_intr(|| rustix::fs::fallocate(&self.file, flags, 0, bytes)) {
            // Not every file system supports `fallocate`.
            Err(Errno::OPNOTSUPP | Errno::NOSYS | Errno::INVAL) => super::disk::write_zeros(self, bytes),
            allocated => allocated.map_err(|e| path_error(e.into(), "allocate", &self.path)),
        }
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        self.file.set_len(bytes).map_err(|e| path_error(e, "resize", &self.path))
    }

    fn sync(&self) -> io::Result<()> {
        // On macOS this is `F_FULLFSYNC`. A plain `fsync` would leave the data in the drive's cache there.
        self.file.sync_data().map_err(|e| path_error(e, "sync", &self.path))
    }
}

fn with_context(error: io::Error, what: &str, object: &str) -> io::Error {
    // Report descriptor exhaustion like a full disk: it is temporary and does not mean that the disk has failed.
    let out_of_descriptors = [rustix::io::Errno::MFILE, rustix::io::Errno::NFILE]
        .iter()
        .any(|errno| error.raw_os_error() == Some(errno.raw_os_error()));
    let kind = if out_of_descriptors { io::ErrorKind::StorageFull } else { error.kind() };
    io::Error::new(kind, format!("{what} {object}: {error}"))
}

fn path_error(error: io::Error, verb: &str, path: &Path) -> io::Error {
    with_context(error, &format!("cannot {verb}"), &path.display().to_string())
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;
    use std::time::Duration;

    use socket2::{Domain, Socket, Type};

    use super::os::{connect_to_any, follow, shared_lookup};
    use super::*;

    fn listening(backlog: i32) -> (Socket, SocketAddr) {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        socket.bind(&SocketAddr::from(([127, 0, 0, 1], 0)).into()).unwrap();
        socket.listen(backlog).unwrap();
        let address = socket.local_addr().unwrap().as_socket().unwrap();
        (socket, address)
    }

    #[tokio::test]
    async fn unresponsive_address_does_not_block_the_next() {
        let (_full, silent) = listening(0);
        let (_open, open) = listening(8);
        // Fill the backlog, after which connection attempts hang.
        let mut taken = Vec::new();
        for _ in 0..8 {
            match crate::timeout(Duration::from_millis(300), connect_to_any(vec![silent])).await {
                Ok(stream) => taken.push(stream.unwrap()),
                Err(_) => break,
            }
        }
        if taken.len() == 8 {
            eprintln!("skipped: this system accepts connections beyond the backlog");
            return;
        }
        let connecting = crate::timeout(Duration::from_secs(60), connect_to_any(vec![silent, open]));
        assert_eq!(connecting.await.unwrap().unwrap().peer_addr().unwrap(), open);
    }

    #[tokio::test]
    async fn reset_connection_does_not_fail_the_listener() {
        let mut listener = RealNetwork.listen("127.0.0.1:0").await.unwrap();
        let address = listener.address();
        let reset = connect_to_any(vec![address.parse().unwrap()]).await.unwrap();
        socket2::SockRef::from(&reset).set_linger(Some(Duration::ZERO)).unwrap();
        drop(reset);
        // A system may drop the first connection from the backlog.
        let _second = RealNetwork.connect(&address).await.unwrap();
        listener.accept().await.unwrap();
    }

    #[tokio::test]
    #[cfg_attr(target_os = "macos", ignore = "`kern.ipc.somaxconn` limits the backlog to 128")]
    async fn listen_backlog_holds_a_connection_burst() {
        let listener = RealNetwork.listen("127.0.0.1:0").await.unwrap();
        let address = listener.address();
        for _ in 0..300 {
            // A closed connection keeps its backlog slot until it is accepted.
            crate::timeout(Duration::from_secs(30), RealNetwork.connect(&address)).await.unwrap().unwrap();
        }
    }

    #[tokio::test(start_paused = true)]
    async fn listener_follows_its_host_name() {
        let old = SocketAddr::from(([127, 0, 0, 1], 1));
        let new = SocketAddr::from(([127, 0, 0, 1], 0));
        let answers = [Ok(vec![old]), Err(io::Error::from(io::ErrorKind::NotFound)), Ok(vec![new])];
        let answers = parking_lot::Mutex::new(answers.into_iter());
        let lookup = || std::future::ready(answers.lock().next().unwrap_or(Ok(Vec::new())));
        let (replace, mut replacements) = mpsc::channel::<TcpListener>(1);
        let first = async move { replacements.recv().await.unwrap() };
        let ((), socket) = futures::join!(follow(old, lookup, replace), first);
        assert_eq!(socket.local_addr().unwrap().ip(), new.ip());
    }

    #[tokio::test]
    async fn slow_lookup_is_reused_by_the_next_attempt() {
        const HOST: &str = "slow.test:1";
        let address = SocketAddr::from(([127, 0, 0, 1], 1));
        let (found, finding) = tokio::sync::oneshot::channel::<Vec<SocketAddr>>();
        let slow = async move { finding.await.map_err(io::Error::other) };
        assert!(crate::timeout(Duration::from_millis(10), shared_lookup(HOST, slow)).await.is_err());
        found.send(vec![address]).unwrap();
        let second_lookup = || async { Err::<Vec<SocketAddr>, _>(io::Error::other("second lookup")) };
        assert_eq!(shared_lookup(HOST, second_lookup()).await.unwrap(), [address]);
        assert_eq!(
            shared_lookup(HOST, second_lookup()).await.unwrap_err().to_string(),
            "second lookup",
            "results are not cached"
        );
    }
}
