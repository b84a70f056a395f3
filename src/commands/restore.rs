//! `restante restore`.

use std::path::PathBuf;
use std::sync::Arc;

use clap::Args;
use restante_broker::backup::{CredentialCounts, RestoreError, Restored, restore_with};
use restante_proto::Name;
use restante_runtime as runtime;
use restante_runtime::RealDisk;
use restante_storage::OpenError;
use serde::Serialize;

use crate::commands::backup::BackupInfo;
use crate::common::failure::{Exit, Failure, with_causes};
use crate::common::files;
use crate::common::output::{self, Output};

/// Create the data directories of a new cluster from a backup.
///
/// Restore the same file for every server, then start them all with the same --cluster list to bootstrap the cluster.
/// The new cluster has a new id, so clients still attached to the old cluster are rejected. Pending messages are marked
/// as redelivered, because they may have been delivered after the backup was taken.
///
/// Credentials that were revoked after the backup was taken are valid again, unless you pass --revoke-credentials.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  restante restore monday.restante --data ./a                  on each server, before starting it
  restante restore monday.restante --data ./new --for a,b,c    create ./new/a, ./new/b and ./new/c
  restante cluster --data ./new                                start those three servers")]
pub struct Restore {
    /// Path of the backup file
    #[arg(value_name = "FILE")]
    file: PathBuf,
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
    output: Output,
}

#[derive(Serialize)]
struct RestoreReport {
    directories: Vec<String>,
    /// The new cluster's log starts after this index.
    start_after_index: u64,
    backup: BackupInfo,
    /// Whether the servers start only with `--auth`.
    requires_authentication: bool,
    /// The credentials in the backup.
    credentials: CredentialCounts,
    credentials_revoked: bool,
}

impl RestoreReport {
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
        let revokes = self.revoke_credentials;
        let mut outcome: Option<Restored> = None;
        for directory in &directories {
            let file = files::open_to_read(&self.file)?;
            [&self.data, directory].into_iter().try_for_each(|path| files::create_for_data(path))?;
            let disk = RealDisk::new(directory).map_err(|error| Failure::new(Exit::Failed, error.to_string()))?;
            let restored = runtime::blocking(move || restore_with(&file, Arc::new(disk), revokes)).await;
            let restored = restored.map_err(|error| self.to_failure(&error))?;
            if outcome.as_ref().is_some_and(|before| *before != restored) {
                return Err(self.to_failure(&RestoreError::Changed));
            }
            outcome = Some(restored);
        }
        let Some(Restored { contents, applied }) = outcome else { return Ok(()) };
        let outcome = RestoreReport {
            directories: directories.iter().map(|directory| directory.display().to_string()).collect(),
            start_after_index: applied,
            backup: BackupInfo::verified(&self.file, &contents),
            requires_authentication: contents.summary.header.is_secured,
            credentials: contents.credentials,
            credentials_revoked: revokes,
        };
        self.output.print(&outcome, |outcome| {
            format!(
                "restored {}data directories: {}\nStart all servers with {}the same --cluster list to \
                     bootstrap the new cluster.\n",
                outcome.backup.text(),
                outcome.directories.join(", "),
                if outcome.requires_authentication { "--auth and " } else { "" }
            )
        })?;
        if let Some(warning) = outcome.credentials_warning() {
            output::print_stderr(&warning);
        }
        Ok(())
    }

    fn to_failure(&self, error: &RestoreError) -> Failure {
        let exit = match error {
            RestoreError::Directory(
                OpenError::InUse { .. } | OpenError::NotADataDirectory { .. } | OpenError::NotEmpty { .. },
            ) => Exit::DirectoryInUse,
            RestoreError::Directory(OpenError::IncompleteRestore { .. }) => Exit::DirectoryInUse,
            RestoreError::Disk(_) | RestoreError::Directory(_) => Exit::Failed,
            RestoreError::Backup(_)
            | RestoreError::Changed
            | RestoreError::Record(_)
            | RestoreError::IndexExhausted { .. } => Exit::BadData,
        };
        Failure::new(exit, format!("{}: {}", self.file.display(), with_causes(error)))
    }
}
