//! `restante restore`.

mod continuous;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::Args;
use restante_broker::backup::{CredentialCounts, RestoreError, Restored, restore_with};
use restante_encryption::AgeKeys;
use restante_proto::Name;
use restante_runtime as runtime;
use restante_runtime::{Disk, RealDisk};
use restante_storage::OpenError;
use serde::Serialize;

use self::continuous::{ContinuousArgs, PointInfo};
use crate::commands::backup::{BackupInfo, open_backup};
use crate::common::failure::{Exit, Failure, with_causes};
use crate::common::files;
use crate::common::object_store::KeyArgs;
use crate::common::output::{self, Output, human_size};

/// Create the data directories of a new cluster from a backup.
///
/// The backup is a file, or the continuous backup in an object store, which can also restore an earlier point in time.
/// Restore the same file or the same point for every server, then start them all with the same --cluster list to bootstrap the cluster.
/// The new cluster has a new id, so clients still attached to the old cluster are rejected. Pending messages are marked
/// as redelivered, because they may have been delivered after the backup was taken.
///
/// Credentials that were revoked after the backup was taken are valid again, unless you pass --revoke-credentials.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  restante restore monday.restante --data ./a                  on each server, before starting it
  restante restore monday.restante --data ./new --for a,b,c    create ./new/a, ./new/b and ./new/c
  restante cluster --data ./new                                start those three servers
  restante restore --object-store s3://backups/restante --data ./a                   the latest point
  restante restore --object-store /mnt/store --at 2030-01-31T09:00:00Z --data ./a    the state at that instant")]
pub struct Restore {
    /// Path of the backup file. Without it, the continuous backup in --object-store is restored
    #[arg(value_name = "FILE", conflicts_with_all = ["at", "at_index", "cluster_id"])]
    file: Option<PathBuf>,
    /// Data directory, which must be empty or absent. With --for, the parent of the data directories
    #[arg(long, value_name = "DIR", env = "RESTANTE_DATA")]
    data: PathBuf,
    /// Create one data directory per server name, as DIR/NAME
    #[arg(long = "for", value_name = "NAMES", value_delimiter = ',', value_parser = Name::server)]
    names: Vec<Name>,
    /// Revoke all tokens, sessions, passwords and client certificates, and keep the users and roles. Pass it for every
    /// server, and get a new admin token from `restante auth recover`
    #[arg(long)]
    revoke_credentials: bool,
    #[command(flatten)]
    continuous: ContinuousArgs,
    #[command(flatten)]
    key: KeyArgs,
    #[command(flatten)]
    output: Output,
}

#[derive(Serialize)]
#[serde(untagged)]
enum Source {
    File(BackupInfo),
    Continuous(PointInfo),
}

#[derive(Serialize)]
struct RestoreReport {
    directories: Vec<String>,
    /// The new cluster's log starts after this index.
    start_after_index: u64,
    backup: Source,
    /// The size of the messages that topics have in the object store, in bytes.
    tiered_bytes: u64,
    /// Whether the servers start only with `--auth`.
    requires_authentication: bool,
    /// The credentials in the backup.
    credentials: CredentialCounts,
    credentials_revoked: bool,
}

impl RestoreReport {
    fn text(&self) -> String {
        let source = match &self.backup {
            Source::File(file) => file.text(),
            Source::Continuous(point) => point.text(),
        };
        let (directories, auth) =
            (self.directories.join(", "), if self.requires_authentication { "--auth and " } else { "" });
        let mut text = format!(
            "restored {source}data directories: {directories}\nStart all servers with {auth}the same --cluster list to \
             bootstrap the new cluster.\n"
        );
        if self.tiered_bytes > 0 {
            text.push_str(&format!(
                "Topics have {} in the object store, so also give the servers the old cluster's --object-store and key.\n",
                human_size(self.tiered_bytes)
            ));
        }
        text
    }

    /// Says what becomes of the backup's credentials, unless it has none.
    fn credentials_warning(&self) -> Option<String> {
        let CredentialCounts { tokens, sessions, passwords, users } = self.credentials;
        let counts = format!(
            "API tokens: {tokens}, sessions: {sessions}, passwords: {passwords}, users that may have client \
             certificates: {users}"
        );
        let text = match self.credentials_revoked {
            true => format!(
                "All credentials are revoked when the new cluster bootstraps ({counts}).\n\
                 Then run `restante auth recover --data DIR` for one server to get an admin token, and issue new ones."
            ),
            false => format!(
                "warning: the backup's credentials are valid again, even those that were revoked since ({counts}).\n\
                 To revoke them all, empty the data directories and restore with --revoke-credentials."
            ),
        };
        (users + sessions > 0).then(|| {
            format!("{text}\nUsers and roles that were deleted, disabled or changed since the backup are as they were.")
        })
    }
}

impl Restore {
    pub async fn run(&self) -> Result<(), Failure> {
        let directories: Vec<PathBuf> = match &self.names[..] {
            [] => vec![self.data.clone()],
            names => names.iter().map(|name| self.data.join(name.as_str())).collect(),
        };
        // Check every directory before writing to any.
        directories.iter().try_for_each(|directory| files::ensure_empty(directory))?;
        let keys = self.key.read()?;
        let report = match &self.file {
            Some(file) => self.restore_file(file, keys.as_ref(), &directories).await?,
            None => self.restore_continuous(keys, &directories).await?,
        };
        self.output.print(&report, RestoreReport::text)?;
        let missing = if let Source::Continuous(point) = &report.backup { point.warning() } else { None };
        missing.into_iter().chain(report.credentials_warning()).for_each(|warning| output::print_stderr(&warning));
        Ok(())
    }

    async fn restore_file(
        &self,
        path: &Path,
        keys: Option<&AgeKeys>,
        directories: &[PathBuf],
    ) -> Result<RestoreReport, Failure> {
        let (revokes, mut outcome) = (self.revoke_credentials, None);
        for directory in directories {
            let (file, disk) = (open_backup(path, keys)?, self.create(directory)?);
            let restored = runtime::blocking(move || restore_with(&*file, disk, revokes)).await;
            let restored = restored.map_err(|error| to_failure(error).context(path.display()))?;
            if *outcome.get_or_insert_with(|| restored.clone()) != restored {
                return Err(to_failure(RestoreError::Changed).context(path.display()));
            }
        }
        let Restored { contents, applied } = outcome.ok_or_else(no_directory)?;
        Ok(RestoreReport {
            directories: display(directories),
            start_after_index: applied,
            backup: Source::File(BackupInfo::verified(path, &contents)),
            tiered_bytes: contents.tiered_bytes,
            requires_authentication: contents.summary.header.is_secured,
            credentials: contents.credentials,
            credentials_revoked: revokes,
        })
    }

    async fn restore_continuous(
        &self,
        keys: Option<AgeKeys>,
        directories: &[PathBuf],
    ) -> Result<RestoreReport, Failure> {
        let (chosen, mut outcome) = (self.continuous.choose(keys).await?, None);
        for directory in directories {
            let restored = chosen.restore(self.create(directory)?, self.revoke_credentials).await;
            outcome = Some(restored.map_err(|error| {
                let failure = to_failure(error);
                let cleanup = format!("Empty {} before you restore again.", self.data.display());
                let hint = failure.hint.iter().chain([&cleanup]).cloned().collect::<Vec<_>>().join("\n");
                failure.hint(hint)
            })?);
        }
        let restored = outcome.ok_or_else(no_directory)?;
        Ok(RestoreReport {
            directories: display(directories),
            start_after_index: restored.applied,
            tiered_bytes: restored.tiered_bytes,
            requires_authentication: restored.is_secured,
            credentials: restored.credentials,
            credentials_revoked: self.revoke_credentials,
            backup: Source::Continuous(chosen.describe(restored)),
        })
    }

    fn create(&self, directory: &Path) -> Result<Arc<dyn Disk>, Failure> {
        [&self.data, directory].into_iter().try_for_each(files::create_for_data)?;
        Ok(Arc::new(RealDisk::new(directory).map_err(|error| Failure::new(Exit::Failed, error.to_string()))?))
    }
}

fn display(directories: &[PathBuf]) -> Vec<String> {
    directories.iter().map(|directory| directory.display().to_string()).collect()
}

fn no_directory() -> Failure {
    Failure::new(Exit::Usage, "name a data directory with --data")
}

fn to_failure(error: RestoreError) -> Failure {
    let exit = match error {
        RestoreError::Object(error) => return error.into(),
        RestoreError::Directory(
            OpenError::InUse { .. }
            | OpenError::NotADataDirectory { .. }
            | OpenError::NotEmpty { .. }
            | OpenError::IncompleteRestore { .. },
        ) => Exit::DirectoryInUse,
        RestoreError::Disk(_) | RestoreError::Directory(_) | RestoreError::Replay(_) => Exit::Failed,
        RestoreError::Backup(_)
        | RestoreError::Changed
        | RestoreError::Record(_)
        | RestoreError::IndexExhausted { .. } => Exit::BadData,
    };
    Failure::new(exit, with_causes(&error))
}
