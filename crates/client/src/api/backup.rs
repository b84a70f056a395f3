//! Downloading backups.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::admin::Admin;
use super::client::Client;
use crate::error::Error;
use crate::session::Response;
use restante_proto::storage::backup::InvalidBackup;
use restante_proto::storage::backup::{Header, Parser, Part, Summary};
use restante_proto::{ErrorCode, RequestId};
use restante_runtime as runtime;
use restante_runtime::Disk;
use restante_runtime::{FileError, PartialFile};

/// Maximum number of attempts to download a backup.
const ATTEMPTS_MAX: u32 = 10;
/// Delay between download attempts.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Why a backup failed. No file is left behind.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BackupError {
    /// The request to the cluster failed.
    #[error(transparent)]
    Client(#[from] Error),
    /// The received bytes failed validation.
    #[error("the server sent an invalid backup: {0}")]
    Damaged(#[from] InvalidBackup),
    /// The backup file could not be written.
    #[error(transparent)]
    File(#[from] FileError),
}

/// A backup download: a consistent snapshot of the replicated state, including every message acked before the download
/// started.
///
/// It yields the bytes of a backup file, all from one server. If that server fails, the download ends with
/// `BackupEnded` or [`Error::TimedOut`] and must be restarted.
#[derive(Debug)]
pub struct Backup {
    client: Client,
    id: RequestId,
    offset: u64,
    parser: Parser,
    header: Option<Header>,
    summary: Option<Summary>,
}

impl Admin {
    /// Starts a backup on the connected server. A connection supports one backup at a time.
    ///
    /// # Errors
    /// [`Error::Rejected`] with `TooManyBackups`, or a timeout.
    pub async fn backup(&self) -> Result<Backup, Error> {
        match self.client.request(|session, now, token| session.backup(now, token)).await? {
            Response::BackupStarted(id) => Ok(Backup {
                client: self.client.clone(),
                id,
                offset: 0,
                parser: Parser::default(),
                header: None,
                summary: None,
            }),
            other => super::client::unexpected(&other),
        }
    }

    /// Downloads a backup into a new file, which has a `.part` suffix until it is complete and synced.
    ///
    /// If the server fails, the download restarts on another one. `progress` receives the number of bytes written so
    /// far.
    ///
    /// # Errors
    /// See [`BackupError`]. The partial file is removed on error, and also if the future is dropped.
    pub async fn save_backup(
        &self,
        disk: Arc<dyn Disk>,
        file: &str,
        mut progress: impl FnMut(u64) + Send,
    ) -> Result<Summary, BackupError> {
        let partial = PartialFile::create(disk, file).await?;
        let mut attempt = 1;
        let saved = loop {
            match self.download_into(&partial, &mut progress).await {
                Err(BackupError::Client(error)) if attempt < ATTEMPTS_MAX && is_retryable(&error) => {
                    tracing::warn!(%error, attempt, "backup failed; restarting it");
                    attempt += 1;
                    runtime::sleep(RETRY_DELAY).await;
                }
                Err(error) => break Err(error),
                Ok(summary) => break partial.publish().await.map(|()| summary).map_err(BackupError::from),
            }
        };
        if saved.is_err() {
            partial.remove().await;
        }
        saved
    }

    async fn download_into(
        &self,
        partial: &PartialFile,
        progress: &mut (impl FnMut(u64) + Send),
    ) -> Result<Summary, BackupError> {
        let mut backup = self.backup().await?;
        partial.write(|file| file.set_len(0)).await?;
        progress(0);
        let mut written = 0;
        while let Some(bytes) = backup.next().await? {
            let length = bytes.len() as u64;
            partial.write(move |file| file.write_at(written, &bytes)).await?;
            written += length;
            progress(written);
        }
        Ok(backup.summary().cloned().ok_or(InvalidBackup::Truncated { bytes: written })?)
    }
}

/// Whether a new attempt, possibly on another server, could succeed.
fn is_retryable(error: &Error) -> bool {
    matches!(error, Error::Rejected(ErrorCode::BackupAborted { .. }) | Error::TimedOut { .. } | Error::Unknown { .. })
}

impl Backup {
    /// Fetches the next chunk, or returns `None` once the backup is complete and validated. Nothing is prefetched.
    ///
    /// # Errors
    /// [`BackupError::Client`] or [`BackupError::Damaged`]. The download cannot continue after an error.
    pub async fn next(&mut self) -> Result<Option<Bytes>, BackupError> {
        while self.summary.is_none() {
            let id = self.id;
            let from = self.offset;
            match self.client.request(|session, now, token| session.read_backup(now, id, from, token)).await? {
                Response::BackupPart { bytes, last, .. } if bytes.is_empty() && !last => {}
                Response::BackupPart { offset, bytes, last } => {
                    if offset != from {
                        let reason = format!("the server sent the chunk for byte offset {offset}");
                        return Err(InvalidBackup::Damaged { at: from, why: reason }.into());
                    }
                    self.offset += bytes.len() as u64;
                    self.validate(&bytes)?;
                    if last && self.summary.is_none() {
                        self.parser.finish()?;
                    }
                    return Ok(Some(bytes));
                }
                other => return super::client::unexpected(&other),
            }
        }
        Ok(None)
    }

    fn validate(&mut self, bytes: &[u8]) -> Result<(), InvalidBackup> {
        self.parser.feed(bytes);
        while let Some(part) = self.parser.next_part()? {
            match part {
                Part::Header(header) => self.header = Some(header),
                Part::Records(_) => {}
                Part::End(summary) => self.summary = Some(summary),
            }
        }
        Ok(())
    }

    /// The backup's header, once it has been received.
    pub fn header(&self) -> Option<&Header> {
        self.header.as_ref()
    }

    /// The backup's summary, once the download is complete.
    pub fn summary(&self) -> Option<&Summary> {
        self.summary.as_ref()
    }
}
