//! `restante backup --from`: creates a backup from the data directories of stopped servers.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use restante_broker::backup::{CopyOnWriteDisk, OfflineRecovery, PartialFile, check};
use restante_broker::raft::LogId;
use restante_broker::{RecoveredState, ServerError, Settings, StartError};
use restante_encryption::{AgeKeys, open_file};
use restante_runtime as runtime;
use restante_runtime::{Disk, OpenMode, RealDisk};
use restante_storage::{DataDirectory, Identity, OpenError};
use serde::Serialize;

use crate::commands::backup::{BackupInfo, encrypting, file_failure, progress_bar};
use crate::common::failure::{Exit, Failure, with_causes};
use crate::common::files;
use crate::common::interrupt::Interrupt;
use crate::common::output::{Output, grouped, print_stderr};

const STILL_RUNNING_HINT: &str = "While the cluster is available, use `restante backup FILE`, which needs no downtime.\nIf the cluster \
     is permanently lost, stop this server first.";
const DAMAGED_HINT: &str = "Add --allow-damaged to use the readable part. Keep all --from directories: the newest log is still \
     selected.";
const UNUSABLE_HINT: &str =
    "No part of this directory is usable. Repeat the command without it, which loses whatever only it had.";
const DISK_SPACE_HINT: &str = "Check the free space next to the backup file: replaying the WAL after the last checkpoint needs \
     scratch space there.";
const PARTIAL_QUARANTINE_HINT: &str = "Copy the data directory. In the copy, the file `setting-aside` names a directory. If that directory \
     exists,\nmove its contents back to the top level. Then delete the file and pass the copy to --from.";

/// Writes a backup from whichever directory in `from` has the newest log. The directories are not modified.
///
/// Fails if a directory is in use, invalid, from another cluster, or damaged without `allow_damaged`.
pub async fn run(
    file: &Path,
    from: &[PathBuf],
    allow_damaged: bool,
    keys: Option<AgeKeys>,
    output: Output,
) -> Result<(), Failure> {
    let (disk, name) = files::directory_of(file)?;
    let offline_backup = OfflineBackup { file, from, allow_damaged, keys, disk, name };
    let mut interrupt = Interrupt::new()?;
    output.print(&interrupt.race(offline_backup.save()).await?, Saved::text)
}

/// The result of an offline backup, as printed by `--json`.
#[derive(Debug, Serialize)]
struct Saved {
    #[serde(flatten)]
    backup: BackupInfo,
    term: u64,
    /// Number of voting replicas in the cluster.
    voters: usize,
    /// Number of voting replicas among the undamaged source directories.
    voters_present: usize,
    /// Whether those replicas form a majority, in which case no accepted message is missing.
    complete: bool,
    from: Vec<Source>,
}

/// A source data directory.
#[derive(Debug, Serialize)]
struct Source {
    directory: String,
    server: String,
    replica_id: u64,
    last_index: u64,
    last_term: u64,
    /// Describes the damage if the directory was only partly readable. Later entries may be missing.
    damage: Option<String>,
    /// Whether the backup was created from this directory.
    selected: bool,
}

impl Saved {
    fn text(&self) -> String {
        let mut text = format!("saved {}", self.backup.text());
        for source in &self.from {
            let selection = match source.selected {
                _ if self.from.len() == 1 => "",
                true => "; selected, because it has the newest log",
                false => "; not used",
            };
            let damage = source.damage.as_ref().map(|reason| format!("; later entries may be missing: {reason}"));
            text.push_str(&format!(
                "{} (server {}): log index {}, term {}{selection}{}\n",
                source.directory,
                source.server,
                grouped(source.last_index),
                source.last_term,
                damage.unwrap_or_default()
            ));
        }
        let are = if self.voters_present == 1 { "is" } else { "are" };
        text.push_str(&format!("Of {} voting replicas, {} {are} present, ", self.voters, self.voters_present));
        text.push_str(if self.complete {
            "a majority: the backup contains every accepted message.\nIf the servers can start from \
                 these directories, do that instead: a majority recovers without a restore.\n"
        } else {
            "not a majority: accepted messages that only the other replicas stored are missing.\nIf \
                 another server's data is readable, run this again with an additional --from and a new \
                 FILE.\nDo not do that to rescue a forked history, which only one directory has.\n"
        });
        text
    }
}

/// The state recovered from one data directory.
struct Recovered {
    identity: Identity,
    state: OfflineRecovery,
    last: LogId,
    damage: Option<String>,
    /// Holds the directory lock, so no server can start on it during the backup.
    _directory: DataDirectory,
}

struct OfflineBackup<'a> {
    file: &'a Path,
    from: &'a [PathBuf],
    allow_damaged: bool,
    keys: Option<AgeKeys>,
    /// The directory of the backup file; `name` is the file name within it.
    disk: Arc<dyn Disk>,
    name: String,
}

impl OfflineBackup<'_> {
    async fn save(&self) -> Result<Saved, Failure> {
        if let Some(around) = self.from.iter().find(|directory| is_inside(self.file, directory)) {
            let text = format!("cannot write {} inside the source directory {}", self.file.display(), around.display());
            return Err(Failure::new(Exit::Usage, text).hint("Choose a path outside the data directories."));
        }
        let unfinished = PartialFile::create(encrypting(self.disk.clone(), self.keys.clone()), &self.name).await;
        let unfinished = unfinished.map_err(|error| file_failure(&error))?;
        let mut sources = Vec::new();
        let mut disks = BTreeSet::new();
        let mut newest: Option<(usize, Recovered)> = None;
        for path in self.from {
            print_stderr(&format!("reading {}", path.display()));
            let recovered = self.open(path).await?;
            if let Some((_, other)) = &newest
                && other.identity.cluster != recovered.identity.cluster
            {
                let text = format!("{} belongs to a different cluster than the preceding directories", path.display());
                return Err(Failure::new(Exit::Usage, text));
            }
            if recovered.damage.is_none() {
                disks.insert(recovered.identity.replica_id);
            }
            sources.push(Source {
                directory: path.display().to_string(),
                server: recovered.identity.name.to_string(),
                replica_id: recovered.identity.replica_id,
                last_index: recovered.last.index,
                last_term: recovered.last.leader_id.term,
                damage: recovered.damage.clone(),
                selected: false,
            });
            if newest.as_ref().is_none_or(|(_, other)| recovered.last > other.last) {
                newest = Some((sources.len() - 1, recovered));
            }
        }
        let Some((selected, recovered)) = newest else {
            return Err(Failure::new(Exit::Usage, "--from requires a directory"));
        };
        sources[selected].selected = true;
        let voters = recovered.state.voters();
        let term = recovered.last.leader_id.term;
        let complete = recovered.state.is_majority(&disks);
        let backup = self.write(recovered, unfinished).await?;
        let voters_present = voters.intersection(&disks).count();
        Ok(Saved { backup, term, voters: voters.len(), voters_present, complete, from: sources })
    }

    /// Recovers a directory as its server would, through a copy-on-write overlay that leaves it unmodified.
    async fn open(&self, path: &Path) -> Result<Recovered, Failure> {
        let original = RealDisk::read_only(path).map_err(|error| Failure::new(Exit::Usage, error.to_string()))?;
        let original: Arc<dyn Disk> = Arc::new(original);
        let disk = self.overlay(&original)?;
        if DataDirectory::is_quarantine_incomplete(&*disk).map_err(|error| io_failure(&error))? {
            let text = format!("{}: the server crashed while moving its data to quarantine", path.display());
            return Err(Failure::new(Exit::BadData, text).hint(PARTIAL_QUARANTINE_HINT));
        }
        let opened = disk.clone();
        let directory = runtime::blocking(move || DataDirectory::open_for_recovery(opened)).await;
        let directory = directory.map_err(|error| open_failure(path, &error))?;
        let quarantine_flags = self.quarantine_flags(path, &*disk)?;
        let no_data = |reason: &str| {
            let failure = Failure::new(Exit::BadData, format!("{} {reason}", path.display()));
            if quarantine_flags.is_empty() {
                failure
            } else {
                failure.hint(format!("The directory contains quarantined data. Try {quarantine_flags}"))
            }
        };
        let Some(identity) = directory.identity().cloned() else {
            return Err(no_data(match directory.restore_info() {
                Some(_) => "contains a restored backup that never bootstrapped a cluster; use the original backup file",
                None => "is empty and belongs to no cluster",
            }));
        };
        let (state, damage) = self.read(path, &original, &directory, &identity).await?;
        let Some(last) = state.last_log_id() else {
            return Err(no_data("has no data because its server had only just joined; omit it"));
        };
        if !quarantine_flags.is_empty() {
            print_stderr(&format!(
                "the directory also contains quarantined data, which may be newer; include it with \
                 {quarantine_flags}"
            ));
        }
        Ok(Recovered { identity, state, last, damage, _directory: directory })
    }

    /// Returns the `--from` flags that would add the directory's quarantined data as sources.
    fn quarantine_flags(&self, path: &Path, disk: &dyn Disk) -> Result<String, Failure> {
        let mut quarantine_flags = Vec::new();
        for entry in DataDirectory::list_quarantined(disk).map_err(|error| io_failure(&error))? {
            let path = path.join("quarantine").join(entry.directory);
            if !self.from.contains(&path) {
                quarantine_flags.push(format!("--from {}", path.display()));
            }
        }
        Ok(quarantine_flags.join(" "))
    }

    /// Recovers the state, with a description of the damage if it may be incomplete. Tries the intact WAL first and
    /// then, if allowed, its readable prefix, each with and without the checkpoint.
    async fn read(
        &self,
        path: &Path,
        original: &Arc<dyn Disk>,
        directory: &DataDirectory,
        identity: &Identity,
    ) -> Result<(OfflineRecovery, Option<String>), Failure> {
        let mut damage = None;
        let unreadable = |reason: &str| {
            Failure::new(Exit::Failed, format!("cannot read {}: {reason}", path.display())).hint(DISK_SPACE_HINT)
        };
        for (log, checkpoint) in [(true, true), (true, false), (false, true), (false, false)] {
            if !log && !self.allow_damaged {
                break;
            }
            let disk = self.overlay(original)?;
            if !checkpoint {
                // A WAL that was never truncated can rebuild the state without the checkpoint.
                remove_checkpoint(&*disk).map_err(|error| io_failure(&error))?;
            }
            let state = if log {
                recover_intact(disk, directory, identity).await
            } else {
                OfflineRecovery::open_damaged(disk, identity.cluster).await.map_err(StartError::from)
            };
            match state {
                Ok(state) if log => return Ok((state, None)),
                Ok(state) if state.last_log_id().is_some() => return Ok((state, damage)),
                Ok(_) => {}
                Err(StartError::Damaged(reason)) => _ = damage.get_or_insert(reason),
                Err(StartError::Other(ServerError::Disk(reason))) => return Err(unreadable(&reason)),
                Err(StartError::Other(ServerError::Data(OpenError::Io(error)))) => {
                    return Err(unreadable(&error.to_string()));
                }
                Err(error) => {
                    let text = format!("cannot read {}: {}", path.display(), with_causes(&error));
                    return Err(Failure::new(Exit::BadData, text));
                }
            }
        }
        let reason = damage.unwrap_or_default();
        let failure = Failure::new(Exit::BadData, format!("{} is damaged: {reason}", path.display()));
        Err(failure.hint(if self.allow_damaged { UNUSABLE_HINT } else { DAMAGED_HINT }))
    }

    fn overlay(&self, original: &Arc<dyn Disk>) -> Result<Arc<dyn Disk>, Failure> {
        let disk = CopyOnWriteDisk::new(original.clone(), self.disk.clone(), &format!("{}.scratch", self.name));
        Ok(Arc::new(disk.map_err(|error| io_failure(&error))?))
    }

    /// Writes the backup, verifies it by reading it back, and renames it into place.
    async fn write(&self, recovered: Recovered, unfinished: PartialFile) -> Result<BackupInfo, Failure> {
        let bar = progress_bar();
        let cluster = recovered.identity.cluster;
        let server = recovered.identity.name.clone();
        let file = unfinished.file();
        let written = recovered.state.write(cluster, server, file.clone(), |bytes| bar.set_position(bytes)).await;
        written.map_err(|error| io_failure(&error))?;
        bar.finish_and_clear();
        // Free the recovered state before verification loads a second copy.
        drop(recovered);
        // The sync also completes an encrypted file.
        let part = format!("{}.part", self.name);
        let file =
            file.sync().and_then(|()| self.disk.open(&part, OpenMode::Existing)).map_err(|error| io_failure(&error))?;
        let file = open_file(file, &part, self.keys.as_ref())?;
        let contents = runtime::blocking(move || check(&*file)).await.map_err(|error| {
            let text = format!("backup failed: the written file did not pass verification: {}", with_causes(&error));
            Failure::new(Exit::Failed, text)
        })?;
        let published = unfinished.publish().await;
        published.map_err(|error| {
            file_failure(&error).hint(format!("The complete backup was kept as {}", unfinished.keep()))
        })?;
        Ok(BackupInfo::verified(self.file, &contents))
    }
}

/// Recovers the state from an intact disk, treating every WAL entry as committed.
async fn recover_intact(
    disk: Arc<dyn Disk>,
    directory: &DataDirectory,
    identity: &Identity,
) -> Result<OfflineRecovery, StartError> {
    let mut settings = Settings::new(identity.name.clone(), "", Vec::new());
    // The overlay's WAL is barely written and then discarded, so it needs only small segments and no reserve.
    settings.segment_bytes = 1 << 20;
    settings.disk_reserve_bytes = 0;
    let stored = RecoveredState::open(disk.clone(), &settings, directory.restore_info(), identity).await?;
    let RecoveredState { log, checkpoint, state_machine, .. } = stored;
    Ok(OfflineRecovery::open(disk, checkpoint, state_machine, log).await?)
}

fn remove_checkpoint(disk: &dyn Disk) -> io::Result<()> {
    disk.list("checkpoint")?.iter().try_for_each(|name| disk.remove(&format!("checkpoint/{name}")))
}

fn is_inside(file: &Path, directory: &Path) -> bool {
    let parent = file.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    match (parent.canonicalize(), directory.canonicalize()) {
        (Ok(parent), Ok(directory)) => parent.starts_with(directory),
        _ => false,
    }
}

fn io_failure(error: &io::Error) -> Failure {
    Failure::new(Exit::Failed, format!("backup failed: {error}"))
}

/// Maps an error from opening a data directory to a message and an exit code.
fn open_failure(path: &Path, error: &OpenError) -> Failure {
    let path = path.display();
    match error {
        OpenError::InUse { .. } => {
            Failure::new(Exit::DirectoryInUse, format!("{path} is in use by a running server")).hint(STILL_RUNNING_HINT)
        }
        OpenError::NotADataDirectory { example, .. } => {
            Failure::new(Exit::Usage, format!("{path} is not a Restante data directory: it contains {example}"))
        }
        OpenError::Damaged { file } => {
            Failure::new(Exit::BadData, format!("cannot read {path}: its identity file {file} is damaged"))
        }
        OpenError::Io(error) => io_failure(error),
        error => Failure::new(Exit::BadData, format!("cannot read {path}: {}", with_causes(error))),
    }
}
