//! The machine that you sit at.

#[cfg(target_os = "linux")]
mod direct;

use std::any::Any;
use std::future::Future;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use tokio::net::{TcpListener, TcpSocket, TcpStream};

use super::{BoxFuture, Connection, Disk, File, Listener, Network, OpenMode};

/// tokio's tasks and timers, the operating system's randomness, threads for what blocks.
pub(crate) struct RealRuntime;

#[expect(clippy::disallowed_methods, reason = "this is the seam that the others go through")]
mod seam {
    use std::collections::BTreeMap;
    use std::net::SocketAddr;
    use std::time::Duration;

    use futures::future::{FutureExt as _, Shared};
    use futures::stream::{FuturesUnordered, StreamExt as _};
    use parking_lot::Mutex;

    use super::*;
    use crate::Instant;

    type Lookup = Shared<BoxFuture<'static, Result<Vec<SocketAddr>, Arc<io::Error>>>>;

    /// Names that are being looked up, and since when.
    static LOOKUPS: Mutex<BTreeMap<String, (Instant, Lookup)>> = Mutex::new(BTreeMap::new());
    /// What was begun longer ago than that is of no use any more.
    const LOOKUP_MAX: Duration = Duration::from_secs(60);

    /// The addresses of a host. Whoever connects has little time and soon tries again, while a name server that is down makes a lookup take
    /// many seconds. So it goes on meanwhile, and a later attempt gets what comes of it. Begun anew each time it would never be done, and
    /// the lookups that nobody waits for would pile up.
    pub(super) async fn look_up(
        host: &str,
        resolving: impl Future<Output = io::Result<Vec<SocketAddr>>> + Send + 'static,
    ) -> io::Result<Vec<SocketAddr>> {
        let (since, lookup) = {
            let (mut lookups, now) = (LOOKUPS.lock(), crate::now());
            lookups.retain(|_, (since, _)| now.saturating_duration_since(*since) < LOOKUP_MAX);
            let begin = || {
                let found: BoxFuture<'static, _> = Box::pin(async move { resolving.await.map_err(Arc::new) });
                (now, found.shared())
            };
            lookups.entry(host.to_owned()).or_insert_with(begin).clone()
        };
        let found = lookup.await;
        let mut lookups = LOOKUPS.lock();
        // The next attempt asks anew. It may have done so already.
        if lookups.get(host).is_some_and(|(begun, _)| *begun == since) {
            lookups.remove(host);
        }
        found.map_err(|error| io::Error::new(error.kind(), error.to_string()))
    }

    async fn resolve(host: String) -> io::Result<Vec<SocketAddr>> {
        Ok(tokio::net::lookup_host(host).await?.collect())
    }

    /// An address that says nothing for so long does not keep from the next one of the same name.
    const NEXT_ADDRESS: Duration = Duration::from_millis(50);

    /// Connects to whichever of a host's addresses answers. Whoever connects has little time: tried one after the other, the first one
    /// would take all of it, each time, if nobody answers there.
    pub(super) async fn connect_to_any(addresses: Vec<SocketAddr>) -> io::Result<TcpStream> {
        let mut failed = io::Error::new(io::ErrorKind::NotFound, "its name has no address");
        let mut trying = FuturesUnordered::new();
        for address in addresses {
            trying.push(TcpStream::connect(address));
            match crate::timeout(NEXT_ADDRESS, trying.next()).await {
                Ok(Some(Ok(stream))) => return Ok(stream),
                Ok(Some(Err(error))) => failed = error,
                Ok(None) | Err(_) => {}
            }
        }
        while let Some(connected) = trying.next().await {
            match connected {
                Ok(stream) => return Ok(stream),
                Err(error) => failed = error,
            }
        }
        Err(failed)
    }

    /// Connections that may wait to be accepted, as far as the system allows. When a server dies, all its clients come
    /// to the others at once; beyond the usual 128 the system would drop them without a word.
    const BACKLOG: u32 = 4096;

    /// Listens on the first of a host's addresses that can be had.
    async fn listen_on(host: &str) -> io::Result<TcpListener> {
        let listen = |address: SocketAddr| {
            let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
            socket.set_reuseaddr(true)?;
            socket.bind(address)?;
            socket.listen(BACKLOG)
        };
        let mut listener = Err(io::Error::new(io::ErrorKind::NotFound, "its name has no address"));
        for address in resolve(host.to_owned()).await? {
            listener = listener.or_else(|_| listen(address));
        }
        listener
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
                        // The runtime is going away and took the work with it: so does whoever waits here.
                        Err(_) => std::future::pending().await,
                    },
                }
            })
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

    impl Network for RealNetwork {
        fn listen<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Box<dyn Listener>>> {
            Box::pin(async move {
                let listener = listen_on(address).await.map_err(|e| named(e, "cannot listen on", address))?;
                Ok(Box::new(RealListener(listener)) as Box<dyn Listener>)
            })
        }

        fn connect<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Connection>> {
            Box::pin(async move {
                let connecting = async {
                    let addresses = match address.parse::<SocketAddr>() {
                        Ok(address) => vec![address],
                        Err(_) => look_up(address, resolve(address.to_owned())).await?,
                    };
                    connect_to_any(addresses).await
                };
                let stream = connecting.await.map_err(|e| named(e, "cannot connect to", address))?;
                connection(stream, address.to_owned())
            })
        }
    }

    impl RealDisk {
        /// The directory at `path`, which is made if it is not there.
        ///
        /// # Errors
        /// The system's, with the path in its text.
        pub fn new(path: impl Into<PathBuf>) -> io::Result<Self> {
            let root = path.into();
            std::fs::create_dir_all(&root).map_err(|e| named(e, "cannot create", &root.display().to_string()))?;
            Ok(Self { root, read_only: false })
        }

        /// The directory at `path`, which must be there, and in which nothing can be changed. Others may read it too, but no
        /// server has it as long as it is locked.
        ///
        /// # Errors
        /// The system's, with the path in its text.
        pub fn read_only(path: impl Into<PathBuf>) -> io::Result<Self> {
            let root = path.into();
            std::fs::read_dir(&root).map(drop).map_err(|e| on(e, "read", &root))?;
            Ok(Self { root, read_only: true })
        }

        fn at(&self, path: &str) -> PathBuf {
            if path.is_empty() { self.root.clone() } else { self.root.join(path) }
        }

        /// Where something is that is to be changed.
        fn to_change(&self, path: &str) -> io::Result<PathBuf> {
            let at = self.at(path);
            if self.read_only { Err(on(io::ErrorKind::ReadOnlyFilesystem.into(), "change", &at)) } else { Ok(at) }
        }
    }

    impl Disk for RealDisk {
        fn open(&self, path: &str, mode: OpenMode) -> io::Result<Arc<dyn File>> {
            let at = self.at(path);
            let mut options = std::fs::OpenOptions::new();
            options.read(true).write(!self.read_only);
            match mode {
                OpenMode::Existing => {}
                OpenMode::CreateNew => drop(options.create_new(true)),
                OpenMode::Create => drop(options.create(true).truncate(false)),
            }
            let file = options.open(&at).map_err(|e| on(e, "open", &at))?;
            Ok(Arc::new(RealFile { file, path: at }))
        }

        fn list(&self, path: &str) -> io::Result<Vec<String>> {
            let at = self.at(path);
            let entries = match std::fs::read_dir(&at) {
                Ok(entries) => entries,
                Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
                Err(e) => return Err(on(e, "list", &at)),
            };
            let mut names = Vec::new();
            for entry in entries {
                names.push(entry.map_err(|e| on(e, "list", &at))?.file_name().to_string_lossy().into_owned());
            }
            names.sort();
            Ok(names)
        }

        fn create_directory(&self, path: &str) -> io::Result<()> {
            let at = self.to_change(path)?;
            std::fs::create_dir_all(&at).map_err(|e| on(e, "create", &at))
        }

        fn rename(&self, from: &str, to: &str) -> io::Result<()> {
            let at = self.to_change(from)?;
            std::fs::rename(&at, self.at(to)).map_err(|e| on(e, "rename", &at))
        }

        fn rename_new(&self, from: &str, to: &str) -> io::Result<()> {
            let at = self.to_change(from)?;
            // A second name is refused if it is taken, by every file system that has them; a rename would replace.
            match std::fs::hard_link(&at, self.at(to)) {
                Ok(()) => std::fs::remove_file(&at).map_err(|e| on(e, "remove", &at)),
                Err(e) if e.kind() == io::ErrorKind::AlreadyExists => Err(on(e, "rename", &at)),
                Err(_) => {
                    let flags = rustix::fs::RenameFlags::NOREPLACE;
                    rustix::fs::renameat_with(rustix::fs::CWD, &at, rustix::fs::CWD, self.at(to), flags)
                        .map_err(|e| on(e.into(), "rename", &at))
                }
            }
        }

        fn remove(&self, path: &str) -> io::Result<()> {
            let at = self.to_change(path)?;
            std::fs::remove_file(&at).map_err(|e| on(e, "remove", &at))
        }

        fn sync_directory(&self, path: &str) -> io::Result<()> {
            let at = self.at(path);
            std::fs::File::open(&at).and_then(|d| d.sync_all()).map_err(|e| on(e, "sync", &at))
        }

        fn lock(&self) -> io::Result<Box<dyn Any + Send + Sync>> {
            let at = self.at("lock");
            let mut options = std::fs::OpenOptions::new();
            options.read(self.read_only).write(!self.read_only).create(!self.read_only).truncate(false);
            let file = match options.open(&at) {
                // What was set aside has none, and no server.
                Err(e) if self.read_only && e.kind() == io::ErrorKind::NotFound => return Ok(Box::new(())),
                opened => opened.map_err(|e| on(e, "open", &at))?,
            };
            let locked = if self.read_only { file.try_lock_shared() } else { file.try_lock() };
            match locked {
                Ok(()) => Ok(Box::new(file)),
                Err(std::fs::TryLockError::WouldBlock) => Err(io::Error::new(
                    io::ErrorKind::WouldBlock,
                    format!("{} is in use by another process", self.root.display()),
                )),
                Err(std::fs::TryLockError::Error(e)) => Err(on(e, "lock", &at)),
            }
        }

        fn free_bytes(&self) -> io::Result<u64> {
            let stat = rustix::fs::statvfs(&self.root).map_err(|e| on(e.into(), "measure", &self.root))?;
            Ok(stat.f_bavail.saturating_mul(stat.f_frsize))
        }

        fn describe(&self) -> String {
            self.root.display().to_string()
        }
    }
}

/// TCP.
#[derive(Debug, Clone, Copy, Default)]
pub struct RealNetwork;

struct RealListener(TcpListener);

impl Listener for RealListener {
    fn accept(&mut self) -> BoxFuture<'_, io::Result<Connection>> {
        Box::pin(async move {
            let (stream, peer) = self.0.accept().await?;
            connection(stream, peer.to_string())
        })
    }

    fn address(&self) -> String {
        self.0.local_addr().map_or_else(|_| "?".to_owned(), |a| a.to_string())
    }
}

fn connection(stream: TcpStream, peer: String) -> io::Result<Connection> {
    // Batching is ours: what is handed to the socket is to leave at once.
    stream.set_nodelay(true)?;
    let (reader, writer) = stream.into_split();
    Ok(Connection { reader: Box::new(reader), writer: Box::new(writer), peer })
}

/// A directory of the file system.
#[derive(Debug)]
pub struct RealDisk {
    root: PathBuf,
    read_only: bool,
}

#[derive(Debug)]
struct RealFile {
    file: std::fs::File,
    path: PathBuf,
}

impl RealFile {
    fn advise(&self, offset: u64, bytes: u64, advice: rustix::fs::Advice) {
        if let Some(bytes) = std::num::NonZeroU64::new(bytes) {
            let _ = rustix::fs::fadvise(&self.file, offset, Some(bytes), advice);
        }
    }
}

impl File for RealFile {
    fn len(&self) -> io::Result<u64> {
        self.file.metadata().map(|m| m.len()).map_err(|e| on(e, "measure", &self.path))
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.file.read_exact_at(buffer, offset).map_err(|e| on(e, "read", &self.path))
    }

    fn forget(&self, offset: u64, bytes: u64) {
        self.advise(offset, bytes, rustix::fs::Advice::DontNeed);
    }

    fn prefetch(&self, offset: u64, bytes: u64) {
        self.advise(offset, bytes, rustix::fs::Advice::WillNeed);
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.file.write_all_at(bytes, offset).map_err(|e| on(e, "write", &self.path))
    }

    #[cfg(target_os = "linux")]
    fn appender(&self) -> Option<Arc<dyn File>> {
        let direct = direct::DirectFile::of(self);
        let direct = direct.inspect_err(|error| tracing::debug!(%error, path = ?self.path, "no direct writes"));
        Some(Arc::new(direct.ok()?))
    }

    fn allocate(&self, bytes: u64) -> io::Result<()> {
        use rustix::io::Errno;
        let flags = rustix::fs::FallocateFlags::empty();
        match rustix::io::retry_on_intr(|| rustix::fs::fallocate(&self.file, flags, 0, bytes)) {
            // Not every file system can.
            Err(Errno::OPNOTSUPP | Errno::NOSYS | Errno::INVAL) => super::disk::fill(self, bytes),
            allocated => allocated.map_err(|e| on(e.into(), "allocate", &self.path)),
        }
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        self.file.set_len(bytes).map_err(|e| on(e, "resize", &self.path))
    }

    fn sync(&self) -> io::Result<()> {
        self.file.sync_data().map_err(|e| on(e, "sync", &self.path))
    }
}

fn named(error: io::Error, what: &str, object: &str) -> io::Error {
    // That no more files may be open passes, as a full disk does: neither says that the disk fails.
    let no_more_files = [rustix::io::Errno::MFILE, rustix::io::Errno::NFILE]
        .iter()
        .any(|no| error.raw_os_error() == Some(no.raw_os_error()));
    let kind = if no_more_files { io::ErrorKind::StorageFull } else { error.kind() };
    io::Error::new(kind, format!("{what} {object}: {error}"))
}

fn on(error: io::Error, verb: &str, path: &Path) -> io::Error {
    named(error, &format!("cannot {verb}"), &path.display().to_string())
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;
    use std::time::Duration;

    use socket2::{Domain, Socket, Type};

    use super::seam::{connect_to_any, look_up};
    use super::*;

    fn listening(backlog: i32) -> (Socket, SocketAddr) {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        socket.bind(&SocketAddr::from(([127, 0, 0, 1], 0)).into()).unwrap();
        socket.listen(backlog).unwrap();
        let address = socket.local_addr().unwrap().as_socket().unwrap();
        (socket, address)
    }

    #[tokio::test]
    async fn an_address_that_says_nothing_does_not_keep_from_the_next_one() {
        let ((_full, silent), (_open, open)) = (listening(0), listening(8));
        // Beyond its backlog a connection is neither taken nor refused.
        let mut taken = Vec::new();
        for _ in 0..8 {
            match crate::timeout(Duration::from_millis(300), connect_to_any(vec![silent])).await {
                Ok(stream) => taken.push(stream.unwrap()),
                Err(_) => break,
            }
        }
        if taken.len() == 8 {
            eprintln!("skipped: this system takes them all the same");
            return;
        }
        let connecting = crate::timeout(Duration::from_secs(60), connect_to_any(vec![silent, open]));
        assert_eq!(connecting.await.unwrap().unwrap().peer_addr().unwrap(), open);
    }

    #[tokio::test]
    async fn a_crowd_that_comes_at_once_waits_to_be_accepted() {
        let listener = RealNetwork.listen("127.0.0.1:0").await.unwrap();
        let address = listener.address();
        for _ in 0..300 {
            // One that is closed again keeps its place.
            crate::timeout(Duration::from_secs(30), RealNetwork.connect(&address)).await.unwrap().unwrap();
        }
    }

    #[tokio::test]
    async fn a_lookup_that_takes_longer_than_an_attempt_is_there_for_a_later_one() {
        const HOST: &str = "slow.test:1";
        let address = SocketAddr::from(([127, 0, 0, 1], 1));
        let (found, finding) = tokio::sync::oneshot::channel::<Vec<SocketAddr>>();
        let slow = async move { finding.await.map_err(io::Error::other) };
        assert!(crate::timeout(Duration::from_millis(10), look_up(HOST, slow)).await.is_err());
        found.send(vec![address]).unwrap();
        let anew = || async { Err::<Vec<SocketAddr>, _>(io::Error::other("asked anew")) };
        assert_eq!(look_up(HOST, anew()).await.unwrap(), [address]);
        assert_eq!(look_up(HOST, anew()).await.unwrap_err().to_string(), "asked anew", "it is not kept");
    }
}
