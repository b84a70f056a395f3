//! Carrying a backup away.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::session::Answer;
use super::{Client, Error};
use restante_proto::backup::BadBackup;
use restante_proto::backup::{Header, Parser, Part, Summary};
use restante_proto::{Nonce, Refusal};
use restante_runtime as runtime;
use restante_runtime::Disk;
use restante_runtime::{FileError, Unfinished};

/// How often a backup is begun anew when its server could not go on with it.
const ATTEMPTS: u32 = 10;
/// The pause before.
const PAUSE: Duration = Duration::from_millis(500);

/// Why there is no backup. No file is left behind.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// The cluster did not give it.
    #[error(transparent)]
    Client(#[from] Error),
    /// What came was not as it was sent.
    #[error("what the server sent is no backup: {0}")]
    Damaged(#[from] BadBackup),
    /// Its file cannot be written.
    #[error(transparent)]
    File(#[from] FileError),
}

/// A backup that is being read: every message that was accepted before it was begun, and all else that the post office
/// knows, as of one moment.
///
/// Its bytes are those of the file ([`restante_broker::backup`]). It is read from one server; if that cannot go on, it ends with
/// [`Refusal::BackupEnded`] or [`Error::TimedOut`], and another one has to be begun.
#[derive(Debug)]
pub struct Backup {
    client: Client,
    id: Nonce,
    offset: u64,
    parser: Parser,
    header: Option<Header>,
    summary: Option<Summary>,
}

impl Client {
    /// Begins a backup of everything that was accepted before now, at the server that the client is attached to. A
    /// client has one at a time.
    ///
    /// # Errors
    /// [`Error::Refused`] with [`Refusal::TooManyBackups`]; no answer in time.
    pub async fn backup(&self) -> Result<Backup, Error> {
        match self.ask(|session, now, token| session.backup(now, token)).await? {
            Answer::BackupBegun(id) => Ok(Backup {
                client: self.clone(),
                id,
                offset: 0,
                parser: Parser::default(),
                header: None,
                summary: None,
            }),
            other => super::api::unexpected(&other),
        }
    }

    /// Writes a backup to a new file: under the name with `.part` behind it until it is whole and synced. A server that
    /// cannot go on is replaced by another one, and the backup begun anew. `progress` is told the bytes so far.
    ///
    /// # Errors
    /// [`BackupError`]; nothing is left behind. Neither is when the future is dropped.
    pub async fn save_backup(
        &self,
        disk: Arc<dyn Disk>,
        file: &str,
        mut progress: impl FnMut(u64) + Send,
    ) -> Result<Summary, BackupError> {
        let unfinished = Unfinished::create(disk, file).await?;
        let mut attempt = 1;
        let saved = loop {
            match self.fill(&unfinished, &mut progress).await {
                Err(BackupError::Client(error)) if attempt < ATTEMPTS && may_go_on(&error) => {
                    tracing::warn!(%error, attempt, "the backup is begun anew");
                    attempt += 1;
                    runtime::sleep(PAUSE).await;
                }
                Err(error) => break Err(error),
                Ok(summary) => break unfinished.publish().await.map(|()| summary).map_err(BackupError::from),
            }
        };
        if saved.is_err() {
            unfinished.remove().await;
        }
        saved
    }

    async fn fill(
        &self,
        unfinished: &Unfinished,
        progress: &mut (impl FnMut(u64) + Send),
    ) -> Result<Summary, BackupError> {
        let mut backup = self.backup().await?;
        unfinished.write(|file| file.set_len(0)).await?;
        progress(0);
        let mut at = 0;
        while let Some(bytes) = backup.next().await? {
            let length = bytes.len() as u64;
            unfinished.write(move |file| file.write_at(at, &bytes)).await?;
            at += length;
            progress(at);
        }
        Ok(backup.summary().cloned().ok_or(BadBackup::CutOff { bytes: at })?)
    }
}

/// Whether another attempt, perhaps at another server, may do better.
fn may_go_on(error: &Error) -> bool {
    matches!(error, Error::Refused(Refusal::BackupEnded { .. }) | Error::TimedOut { .. } | Error::Unknown { .. })
}

impl Backup {
    /// The next bytes of the file; `None` when it is whole and everything in it is right. Nothing is asked of the server
    /// before the bytes are wanted.
    ///
    /// # Errors
    /// [`BackupError::Client`], [`BackupError::Damaged`]; this backup is of no use after either.
    pub async fn next(&mut self) -> Result<Option<Bytes>, BackupError> {
        while self.summary.is_none() {
            let (id, from) = (self.id, self.offset);
            match self.client.ask(|session, now, token| session.read_backup(now, id, from, token)).await? {
                Answer::BackupPart { bytes, last, .. } if bytes.is_empty() && !last => {}
                Answer::BackupPart { offset, bytes, last } => {
                    if offset != from {
                        let why = format!("the server sent what belongs at {offset}");
                        return Err(BadBackup::Damaged { at: from, why }.into());
                    }
                    self.offset += bytes.len() as u64;
                    self.look_at(&bytes)?;
                    if last && self.summary.is_none() {
                        self.parser.finish()?;
                    }
                    return Ok(Some(bytes));
                }
                other => return super::api::unexpected(&other),
            }
        }
        Ok(None)
    }

    fn look_at(&mut self, bytes: &[u8]) -> Result<(), BadBackup> {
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

    /// What the backup says of itself, once that was read.
    pub fn header(&self) -> Option<&Header> {
        self.header.as_ref()
    }

    /// What it has come to, once it is whole.
    pub fn summary(&self) -> Option<&Summary> {
        self.summary.as_ref()
    }
}
