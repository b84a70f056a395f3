//! Continuously rereads all stored data to detect corruption before the data is needed.
//!
//! A pass is paced to take half the scrub period, so any damage is found within one period. Damage is reported at once,
//! but the data is quarantined only when a majority is healthy without this server; otherwise one bad sector could take
//! the cluster down. Until then the server keeps running, and every read is still verified.
//!
//! Damage found while reading the checkpoint takes the same path. That server also behaves as if drained, but stays up
//! because another server may need its log to recover.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use restante_proto::wire::peer::LeaderRequest;
use restante_runtime as runtime;
use restante_runtime::Event;
use restante_storage::{CheckpointCursor, DataDirectory, OpenError, ScrubCursor};

use crate::cluster::leader::ask_leader;
use crate::error::{ExitReason, is_operator_fixable};
use crate::random::random_fraction;
use crate::replica::Replica;
use crate::task::ExitSignal;

/// Minimum pause between two slices.
const SLICE_PAUSE_MIN: Duration = Duration::from_millis(1);
/// Attempts before a read error counts as damage.
const READ_ATTEMPTS: u32 = 3;
/// Delay before retrying a read or a quorum check.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Scrubs until damage is found or the storage fails.
pub(crate) async fn run_scrub(replica: Arc<Replica>, exit: Arc<ExitSignal>) {
    let pass = (replica.settings.scrub_period / 2).max(SLICE_PAUSE_MIN);
    // Stagger the start, so that servers started together do not find damage at the same time.
    runtime::sleep(pass.mul_f64(random_fraction())).await;
    loop {
        let end = runtime::now() + pass;
        match one_pass(&replica, pass).await {
            Ok(bytes) => {
                tracing::debug!(bytes, "scrub pass found no damage");
                runtime::observe(|| Event::ScrubFinished { bytes });
            }
            // After a failed write the files are closed and the node is stopping. A restart checks them again.
            Err(_) if replica.store.failure.is_fatal() => return,
            Err(error) => return quarantine_when_safe(replica, exit, error.to_string()).await,
        }
        runtime::sleep_until(end).await;
    }
}

/// The position within a pass.
#[derive(Debug, Clone, Copy)]
enum Cursor {
    /// The directory's identity files.
    Files,
    /// The WAL, from this position.
    Log(ScrubCursor),
    /// The checkpoint, with its message segments, from this position.
    Checkpoint(CheckpointCursor),
}

/// Reads everything once and returns the number of bytes read.
async fn one_pass(replica: &Arc<Replica>, pass: Duration) -> io::Result<u64> {
    let checkpoint_bytes = with_retries(|| {
        let checkpoint = replica.store.checkpoint.clone();
        runtime::blocking(move || checkpoint.bytes_on_disk().map_err(io::Error::from))
    });
    let total = replica.wal.bytes_on_disk() + checkpoint_bytes.await?;
    let pause = pass.div_f64((total / replica.settings.batch_limits.scrub_bytes + 2) as f64).max(SLICE_PAUSE_MIN);
    let mut cursor = Some(Cursor::Files);
    let mut bytes = 0;
    while let Some(from) = cursor {
        let (next, read) = with_retries(|| read_slice(replica, from)).await?;
        cursor = next;
        bytes += read;
        runtime::sleep(pause).await;
    }
    Ok(bytes)
}

/// Repeats `read` until it succeeds or its error counts as damage: invalid data, or a persistent error that the
/// operator cannot fix.
async fn with_retries<T, F: Future<Output = io::Result<T>>>(read: impl Fn() -> F) -> io::Result<T> {
    let mut attempts = 1;
    loop {
        match read().await {
            Err(error)
                if error.kind() != io::ErrorKind::InvalidData
                    && (attempts < READ_ATTEMPTS || is_operator_fixable(&error)) =>
            {
                tracing::warn!(%error, "scrub read failed; retrying");
                attempts += 1;
                runtime::sleep(RETRY_DELAY).await;
            }
            result => return result,
        }
    }
}

/// Reads one slice, and returns the next position and the bytes read.
async fn read_slice(replica: &Arc<Replica>, from: Cursor) -> io::Result<(Option<Cursor>, u64)> {
    match from {
        Cursor::Files => {
            let disk = replica.disk.files.clone();
            match runtime::blocking(move || DataDirectory::check(&*disk)).await {
                Ok(()) => Ok((Some(Cursor::Log(ScrubCursor::default())), 0)),
                Err(OpenError::Io(error)) => Err(error),
                Err(damage) => Err(io::Error::new(io::ErrorKind::InvalidData, damage)),
            }
        }
        Cursor::Log(from) => {
            let (next, read) = replica.wal.scrub(from, replica.settings.batch_limits.scrub_bytes).await?;
            Ok((Some(next.map_or(Cursor::Checkpoint(CheckpointCursor::default()), Cursor::Log)), read))
        }
        Cursor::Checkpoint(from) => {
            let checkpoint = replica.store.checkpoint.clone();
            let bytes = replica.settings.batch_limits.scrub_bytes;
            let (next, read) = runtime::blocking(move || checkpoint.scrub(from, bytes)).await?;
            Ok((next.map(Cursor::Checkpoint), read))
        }
    }
}

/// Reports damage, then stops the node for quarantine as soon as the cluster can spare it.
pub(crate) async fn quarantine_when_safe(replica: Arc<Replica>, exit: Arc<ExitSignal>, reason: String) {
    if !replica.disk.set_damage(&reason) {
        return;
    }
    let name = &replica.me.name;
    let message = format!(
        "{name} found damage in its data: {reason}; it will be quarantined once the cluster has a quorum without this \
         server"
    );
    replica.record(restante_proto::monitoring::cluster::Severity::Critical, "disk_damaged", name, message);
    runtime::observe(|| Event::DamageFound { reason: reason.clone() });
    loop {
        if has_quorum_without_self(&replica).await {
            // Another server may be doing the same. Announce first and check again, so that at least one of the two
            // backs off for a random delay.
            replica.set_leaving(true);
            if has_quorum_without_self(&replica).await {
                return exit.raise(ExitReason::Damaged(reason));
            }
            replica.set_leaving(false);
        }
        runtime::sleep(RETRY_DELAY.mul_f64(0.5 + random_fraction())).await;
    }
}

/// Whether a majority of voters is caught up and available without this server. Only the leader can tell: a damaged
/// server may have stopped applying entries, and then does not even know the others' addresses.
async fn has_quorum_without_self(replica: &Replica) -> bool {
    ask_leader(replica, LeaderRequest::CanQuarantine { server: replica.me.name.clone() }).await.is_ok()
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    /// Runs a read that fails `failures` times with `kind`. Returns whether it succeeded, and the number of attempts.
    async fn outcome(kind: io::ErrorKind, failures: u32) -> (bool, u32) {
        let attempts = Cell::new(0);
        let read = || {
            attempts.set(attempts.get() + 1);
            std::future::ready(if attempts.get() > failures { Ok(()) } else { Err(kind.into()) })
        };
        (with_retries(read).await.is_ok(), attempts.get())
    }

    #[tokio::test(start_paused = true)]
    async fn only_invalid_data_and_persistent_errors_count_as_damage() {
        assert_eq!(outcome(io::ErrorKind::InvalidData, 1).await, (false, 1));
        assert_eq!(outcome(io::ErrorKind::Other, READ_ATTEMPTS - 1).await, (true, READ_ATTEMPTS));
        assert_eq!(outcome(io::ErrorKind::Other, READ_ATTEMPTS).await, (false, READ_ATTEMPTS));
        assert_eq!(outcome(io::ErrorKind::PermissionDenied, 10).await, (true, 11));
    }
}
