//! The control socket that `restante cluster restart` uses to reach a running `restante cluster`.
//!
//! The Unix socket is in the data directory. The caller writes one request line and reads progress as JSON lines.
#![expect(clippy::disallowed_methods, reason = "CLI-only code that never runs in the simulator")]

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{UnixListener, UnixStream};

use super::rolling;
use super::supervisor::Supervisor;
use crate::common::failure::{Exit, Failure};
use restante_runtime as runtime;

const ROLLING_RESTART_REQUEST: &str = "restart-rolling";
const REQUEST_BYTES_MAX: u64 = 64;
/// Delay after a failed `accept`, e.g. when the process is out of file descriptors.
const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// One JSON line of the response.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum Response {
    Progress(String),
    Done,
    Failed(String),
}

fn path(data: &Path) -> PathBuf {
    data.join("control")
}

/// Fails if another `restante cluster` is using `data`, because binding would replace its control socket.
pub async fn ensure_unused(data: &Path) -> Result<(), Failure> {
    // A killed process leaves a stale socket file, so test it by connecting.
    if UnixStream::connect(path(data)).await.is_err() {
        return Ok(());
    }
    let text = format!("another `restante cluster` is using the data directory {}", data.display());
    Err(Failure::new(Exit::DirectoryInUse, text).hint("Choose another directory with --data."))
}

/// Serves the control socket until dropped.
pub struct Control {
    path: PathBuf,
    task: restante_runtime::JoinHandle<()>,
}

impl Drop for Control {
    fn drop(&mut self) {
        self.task.abort();
        // The socket file may already have been deleted.
        drop(std::fs::remove_file(&self.path));
    }
}

impl Control {
    /// Binds the control socket, replacing a stale one. Call [`ensure_unused`] first. Fails if the path is too long for
    /// a Unix socket.
    pub fn serve(data: &Path, supervisor: Arc<Supervisor>) -> io::Result<Self> {
        let path = path(data);
        match std::fs::remove_file(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let listener = UnixListener::bind(&path)?;
        std::fs::set_permissions(&path, std::os::unix::fs::PermissionsExt::from_mode(0o600))?;
        let task = runtime::spawn(async move {
            loop {
                match listener.accept().await {
                    // Detach the task, so a restart completes even if the caller disconnects.
                    Ok((stream, _)) => drop(runtime::spawn(handle_connection(stream, supervisor.clone()))),
                    Err(_) => runtime::sleep(ACCEPT_RETRY_INTERVAL).await,
                }
            }
        });
        Ok(Self { path, task })
    }
}

async fn handle_connection(stream: UnixStream, supervisor: Arc<Supervisor>) {
    let (reader, mut writer) = stream.into_split();
    let mut request = String::new();
    if BufReader::new(reader.take(REQUEST_BYTES_MAX)).read_line(&mut request).await.is_err() {
        return;
    }
    let (progress, mut progress_rx) = tokio::sync::mpsc::unbounded_channel();
    let work = async {
        match request.trim() {
            ROLLING_RESTART_REQUEST => rolling::restart(&supervisor, &progress).await,
            other => Err(Failure::new(Exit::Usage, format!("unknown control request {other:?}"))),
        }
    };
    let mut work = std::pin::pin!(work);
    loop {
        let (line, is_last) = tokio::select! {
            biased;
            Some(text) = progress_rx.recv() => (Response::Progress(text), false),
            done = &mut work => match done {
                Ok(()) => (Response::Done, true),
                Err(failure) => (Response::Failed(failure.text), true),
            },
        };
        let line = crate::common::output::json(&line) + "\n";
        // Continue the restart even if the caller has disconnected.
        drop(writer.write_all(line.as_bytes()).await);
        if is_last {
            return;
        }
    }
}

/// Requests a rolling restart from the `restante cluster` that uses `data`, and passes each update to `progress`.
pub async fn request_restart(data: &Path, mut progress: impl FnMut(&str)) -> Result<(), Failure> {
    let unreachable = |error: io::Error| {
        Failure::new(
            Exit::Unavailable,
            format!("no `restante cluster` is running with the data directory {}: {error}", data.display()),
        )
        .hint("Check --data. For servers that were started individually, see `restante server --help`.")
    };
    let mut stream = UnixStream::connect(path(data)).await.map_err(unreachable)?;
    stream.write_all(format!("{ROLLING_RESTART_REQUEST}\n").as_bytes()).await.map_err(unreachable)?;
    let mut lines = BufReader::new(stream).lines();
    while let Some(line) = lines.next_line().await.map_err(unreachable)? {
        match serde_json::from_str(&line) {
            Ok(Response::Progress(text)) => progress(&text),
            Ok(Response::Done) => return Ok(()),
            Ok(Response::Failed(text)) => return Err(Failure::new(Exit::Failed, text)),
            Err(error) => {
                return Err(Failure::new(Exit::Failed, format!("invalid response on the control socket: {error}")));
            }
        }
    }
    Err(Failure::new(Exit::Failed, "`restante cluster` exited before the restart finished"))
}
