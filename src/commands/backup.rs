//! `restante backup`.

use std::io::IsTerminal as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use restante_broker::backup::{Contents, FileError, Summary, Totals, check};
use restante_client::{BackupError, Client};
use restante_encryption::{AgeKeys, EncryptingDisk, open_file};
use restante_object_format::ObjectErrorKind;
use restante_runtime as runtime;
use restante_runtime::{Disk, File};
use serde::Serialize;

use crate::commands::offline_backup;
use crate::common::connection::Connection;
use crate::common::failure::{Exit, Failure, with_causes};
use crate::common::files;
use crate::common::interrupt::Interrupt;
use crate::common::object_store::KeyArgs;
use crate::common::output::{Output, counted, grouped, human_size, timestamp};

const MAJORITY_LOST_HINT: &str = "If a majority of the servers is permanently lost, use --from DATA_DIR to back up a surviving \
     server's data.";

/// Back up a running cluster to a file.
///
/// The backup is a consistent snapshot of registrations, pending messages, producers and their deduplication state. It
/// includes every message accepted before the command started, and is read from a follower if one is reachable. Data is
/// written to FILE.part, synced, and then renamed. An existing file is never overwritten. Use `restante restore` to
/// create a new cluster from the backup. With --encryption-key, the file is encrypted with age. Messages that topics have
/// in an object store stay there, and the file refers to them.
///
/// If a majority of the servers is permanently lost, use --from to read the data directory of a stopped server instead.
/// The directory is not modified. See the backup guide for what such a backup may be missing.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  restante backup monday.restante
  restante backup --verify monday.restante          check a backup and summarize it
  restante backup rescued.restante --from ./data    back up a stopped server's data directory")]
pub struct Backup {
    /// Path of the backup file
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Verify an existing backup and summarize it, instead of creating one
    #[arg(long)]
    verify: bool,
    /// Back up a stopped server's data directory instead of a running cluster. If repeated, the directory with the
    /// newest log is used
    #[arg(long, value_name = "DATA_DIR", conflicts_with = "verify")]
    from: Vec<PathBuf>,
    /// If a directory's WAL is damaged, use the entries before the damage and skip the rest
    #[arg(long, requires = "from")]
    allow_damaged: bool,
    #[command(flatten)]
    key: KeyArgs,
    #[command(flatten)]
    output: Output,
}

/// A backup's metadata, as printed by `--json`.
#[derive(Debug, Serialize)]
pub struct BackupInfo {
    file: String,
    cluster: String,
    server: String,
    applied_index: u64,
    time_ms: u64,
    created_unix_ms: u64,
    bytes: u64,
    records: u64,
    digest: String,
    software: String,
    #[serde(flatten)]
    contents: Option<StateSummary>,
}

#[derive(Debug, Serialize)]
pub struct StateSummary {
    clients: u64,
    producers: u64,
    queues: u64,
    topics: u64,
    cursors: u64,
    backlog: u64,
    backlog_bytes: u64,
    /// Distinct pending, retained and delayed messages on the disks.
    messages: u64,
    state_digest: String,
}

impl StateSummary {
    pub fn new(totals: &Totals, state_digest: u64) -> Self {
        let Totals { clients, producers, queues, topics, cursors, backlog, backlog_bytes, messages, .. } = *totals;
        Self {
            clients,
            producers,
            queues,
            topics,
            cursors,
            backlog,
            backlog_bytes,
            messages,
            state_digest: format!("{state_digest:016x}"),
        }
    }

    pub fn text(&self) -> String {
        format!(
            "{}, {}, {}, {}, {}, {} ({}), {} with retained and delayed ones; state digest {}",
            counted(self.clients, "client"),
            counted(self.producers, "producer"),
            counted(self.queues, "queue"),
            counted(self.topics, "topic"),
            counted(self.cursors, "cursor"),
            counted(self.backlog, "pending message"),
            human_size(self.backlog_bytes),
            grouped(self.messages),
            self.state_digest
        )
    }
}

impl BackupInfo {
    pub fn new(file: &Path, summary: &Summary) -> Self {
        let header = &summary.header;
        Self {
            file: file.display().to_string(),
            cluster: header.cluster.to_string(),
            server: header.server.to_string(),
            applied_index: header.applied,
            time_ms: header.time.0,
            created_unix_ms: header.created_unix_ms,
            bytes: summary.file_bytes,
            records: summary.records,
            digest: format!("{:032x}", summary.digest),
            software: header.software.clone(),
            contents: None,
        }
    }

    /// Describes a backup that was read in full, including the totals of its state.
    pub fn verified(file: &Path, contents: &Contents) -> Self {
        let Contents { summary, totals, state_digest, .. } = contents;
        Self { contents: Some(StateSummary::new(totals, *state_digest)), ..Self::new(file, summary) }
    }

    pub fn text(&self) -> String {
        let created = timestamp(self.created_unix_ms).unwrap_or_else(|| "?".to_owned());
        let mut text = format!(
            "{}: {}, cluster {} at log index {}, created by {} at {created}\ndigest {}\n",
            self.file,
            human_size(self.bytes),
            self.cluster,
            grouped(self.applied_index),
            self.server,
            self.digest
        );
        if let Some(contents) = &self.contents {
            text.push_str(&format!("verified: {}\n", contents.text()));
        }
        text
    }
}

impl Backup {
    /// Creates or verifies a backup. Never overwrites an existing file.
    pub async fn run(&self, connection: &Connection) -> Result<(), Failure> {
        let keys = self.key.read()?;
        if self.verify {
            let file = open_backup(&self.file, keys.as_ref())?;
            let contents = runtime::blocking(move || check(&*file)).await;
            let contents = contents.map_err(|error| {
                Failure::new(Exit::BadData, format!("{}: {}", self.file.display(), with_causes(&error)))
            })?;
            return self.output.print(&BackupInfo::verified(&self.file, &contents), BackupInfo::text);
        }
        if !self.from.is_empty() {
            return offline_backup::run(&self.file, &self.from, self.allow_damaged, keys, self.output).await;
        }
        let (disk, name) = files::directory_of(&self.file)?;
        let mut interrupt = Interrupt::new()?;
        let client = interrupt.race(connect_to_follower(connection)).await.map_err(with_offline_hint)?;
        let bar = progress_bar();
        let saved = {
            let admin = client.admin();
            let saving = admin.save_backup(encrypting(disk, keys), &name, |bytes| bar.set_position(bytes));
            futures::pin_mut!(saving);
            tokio::select! {
                biased;
                _ = interrupt.next() => None,
                saved = &mut saving => Some(saved),
            }
        };
        bar.finish_and_clear();
        let Some(saved) = saved else { return Err(Failure::interrupted()) };
        // The outcome is already known, so Ctrl-C may skip the graceful disconnect.
        tokio::select! {
            biased;
            _ = interrupt.next() => {}
            () = client.close() => {}
        }
        let summary = saved.map_err(Failure::from)?;
        self.output.print(&BackupInfo::new(&self.file, &summary), |row| format!("saved {}", row.text()))
    }
}

/// Opens a backup file, which may be encrypted.
pub fn open_backup(path: &Path, keys: Option<&AgeKeys>) -> Result<Arc<dyn File>, Failure> {
    open_file(Arc::new(files::open_to_read(path)?), &path.display().to_string(), keys).map_err(|error| {
        match error.kind {
            ObjectErrorKind::Damaged => {
                Failure::new(Exit::BadData, format!("{}: {}; use another copy", error.name, error.detail))
            }
            _ => error.into(),
        }
    })
}

/// Returns a directory whose new files are encrypted if there are `keys`.
pub fn encrypting(disk: Arc<dyn Disk>, keys: Option<AgeKeys>) -> Arc<dyn Disk> {
    match keys {
        Some(keys) => Arc::new(EncryptingDisk { disk, keys }),
        None => disk,
    }
}

impl From<BackupError> for Failure {
    fn from(error: BackupError) -> Self {
        match error {
            BackupError::Client(error) => with_offline_hint(Self::from(error).context("backup failed")),
            BackupError::File(error) => file_failure(&error),
            error => Self::new(Exit::Failed, format!("backup failed: {}", with_causes(&error))),
        }
    }
}

/// Converts an error from creating the backup file into a `Failure`.
pub fn file_failure(error: &FileError) -> Failure {
    match error {
        FileError::Exists { .. } | FileError::PartialFile { .. } => Failure::new(Exit::Usage, error.to_string()),
        FileError::Disk(_) => Failure::new(Exit::Failed, format!("backup failed: {}", with_causes(error))),
    }
}

/// Adds a hint about `--from` when the cluster is unavailable, since it may have lost its quorum permanently.
fn with_offline_hint(failure: Failure) -> Failure {
    if failure.exit != Exit::Unavailable {
        return failure;
    }
    let hint = match &failure.hint {
        Some(hint) => format!("{hint}\n{MAJORITY_LOST_HINT}"),
        None => MAJORITY_LOST_HINT.to_owned(),
    };
    failure.hint(hint)
}

/// Connects to the least-lagging follower, to keep the backup's load off the leader. Falls back to the leader.
async fn connect_to_follower(connection: &Connection) -> Result<Client, Failure> {
    let client = connection.connect(None).await?;
    let status = client.admin().status().await?;
    if status.leader.as_ref() != Some(&status.server) {
        return Ok(client);
    }
    let other = status.servers.iter().filter(|row| row.voter && row.reachable && row.server.name != status.server);
    let Some(other) = other.min_by_key(|row| row.lag).map(|row| row.server.clone()) else { return Ok(client) };
    match connection.connect(Some(other.name)).await {
        Ok(follower_client) => {
            client.close().await;
            Ok(follower_client)
        }
        Err(_) => Ok(client),
    }
}

/// Shows the bytes written on stderr until dropped. Hidden if stderr is not a terminal.
pub fn progress_bar() -> ProgressBar {
    progress_with("{bytes} written, {bytes_per_sec}")
}

/// Like [`progress_bar`], with a `template` of `indicatif`.
pub fn progress_with(template: &str) -> ProgressBar {
    if !std::io::stderr().is_terminal() {
        return ProgressBar::hidden();
    }
    let bar = ProgressBar::new_spinner().with_finish(ProgressFinish::AndClear);
    if let Ok(style) = ProgressStyle::with_template(&format!("{{spinner}} {template}, {{elapsed}} elapsed")) {
        bar.set_style(style);
    }
    bar.enable_steady_tick(Duration::from_millis(200));
    bar
}
