//! Ends a worker process whose tasks do not end, without needing the GIL.
//!
//! A lease must outlast the job's code and subprocesses. So the process hands its leases over to its supervisor, which kills
//! it and then ends them.

use std::io::{self, Write as _};
use std::os::fd::{BorrowedFd, RawFd};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use restante_client::{self as rust, ConsumerId, Nack, Tag};
use restante_proto::wire::frame;

use crate::failure::Failure;
use crate::runs::{Runs, TICK};

/// How long a process that is about to end waits for the cluster.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long it waits to be killed after a hand-over.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);

type Leases = Vec<(ConsumerId, Tag, Nack)>;

/// Hands over when the supervisor writes to `channel`. It also does if there is no heartbeat for `limit`, and a handler is
/// overdue by as much. If the supervisor is gone or does not kill the process, that exits with `status`.
pub struct Guard {
    pub worker: rust::Worker,
    pub runs: Arc<Runs>,
    pub supervisor: u32,
    pub channel: Option<tokio::net::UnixStream>,
    pub limit: Duration,
    pub status: i32,
}

impl Guard {
    pub async fn run(self) {
        let is_stuck = self.wait().await;
        if is_stuck {
            let _ = writeln!(io::stderr(), "restante: a task does not release the GIL; ending its process");
        }
        if let Some(channel) = self.channel.as_ref().filter(|_| !self.is_orphan()) {
            let timed_out = self.runs.hand_over();
            let mut leases = self.worker.hand_over(CLOSE_TIMEOUT).await;
            if is_stuck && timed_out.len() > 1 {
                // Any of them may hold the GIL. They end with the process, so that the cluster isolates them.
                leases.retain(|(consumer, tag, _)| !timed_out.contains(&(*consumer, *tag)));
            }
            let line = format!("hand_over {}\n", encode(&leases));
            if let Ok(Ok(())) = tokio::time::timeout(KILL_TIMEOUT, write_all(channel, line.as_bytes())).await {
                tokio::time::sleep(KILL_TIMEOUT).await;
            }
        }
        abandon(self.worker, self.status).await
    }

    /// Waits until the process must end. Returns true if it is stuck, and false if the supervisor has asked for that.
    async fn wait(&self) -> bool {
        loop {
            tokio::time::sleep(TICK).await;
            if self.channel.as_ref().is_some_and(|channel| matches!(channel.try_read(&mut [0]), Ok(1))) {
                return false;
            }
            let silence = self.runs.count_silence();
            let overdue = self.runs.most_overdue();
            if silence >= self.limit && (overdue >= self.limit || self.is_orphan()) {
                return true;
            }
        }
    }

    fn is_orphan(&self) -> bool {
        std::os::unix::process::parent_id() != self.supervisor
    }
}

/// Duplicates the Unix socket `fd`, and makes it non-blocking.
#[expect(unsafe_code, reason = "Python passes a socket as its descriptor")]
pub fn channel(fd: RawFd) -> io::Result<tokio::net::UnixStream> {
    if fd < 0 {
        return Err(io::Error::from_raw_os_error(libc::EBADF));
    }
    // SAFETY: the caller keeps the socket open during this call, and the descriptor is only duplicated.
    let socket = UnixStream::from(unsafe { BorrowedFd::borrow_raw(fd) }.try_clone_to_owned()?);
    socket.set_nonblocking(true)?;
    tokio::net::UnixStream::from_std(socket)
}

async fn write_all(channel: &tokio::net::UnixStream, mut bytes: &[u8]) -> io::Result<()> {
    while !bytes.is_empty() {
        channel.writable().await?;
        match channel.try_write(bytes) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            written => bytes = &bytes[written?..],
        }
    }
    Ok(())
}

fn encode(leases: &Leases) -> String {
    frame::encode(leases).iter().map(|byte| format!("{byte:02x}")).collect()
}

fn decode(text: &str) -> Option<Leases> {
    let bytes = (0..text.len()).step_by(2).map(|at| u8::from_str_radix(text.get(at..at + 2)?, 16).ok());
    frame::decode(&bytes.collect::<Option<Vec<u8>>>()?).ok().map(|(leases, _)| leases)
}

/// Ends the leases that a killed process has handed over. Those that have already ended are skipped.
pub async fn settle_handed_over(client: &rust::Client, text: &str) -> Result<(), Failure> {
    let leases = decode(text.trim()).ok_or_else(|| Failure::invalid("the text is not a worker's hand-over"))?;
    let nacks = Vec::from_iter(leases.into_iter().map(|(consumer, tag, nack)| client.nack_lease(consumer, tag, nack)));
    join_all(nacks).await.into_iter().try_for_each(|nacked| match nacked {
        Err(rust::Error::LeaseEnded(_) | rust::Error::Forgotten) => Ok(()),
        nacked => Ok(nacked?),
    })
}

/// Gives up the running jobs, and exits with `status`.
#[expect(
    unsafe_code,
    reason = "`std::process::exit` runs the exit handlers of libraries that a handler is still using"
)]
pub async fn abandon(worker: rust::Worker, status: i32) {
    worker.interrupt();
    let _ = tokio::time::timeout(CLOSE_TIMEOUT, worker.close()).await;
    // SAFETY: `_exit` has no preconditions.
    unsafe { libc::_exit(status) }
}
