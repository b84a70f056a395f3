//! `restante object-store`.

mod accept;
pub mod clusters;
mod copy_topics;
mod list;
mod verify;

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use restante_encryption::AgeKeys;

use crate::common::connection::Connection;
use crate::common::failure::{Exit, Failure};
use crate::common::files::{self, Access};
use crate::common::output::print_stderr;

/// List or verify what an object store holds, or create a key to encrypt it.
///
/// Only `accept` asks a running cluster. `restante serve --object-store` writes to a store, and `restante restore` reads it.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  restante object-store list --object-store s3://backups/restante
  restante object-store verify --object-store s3://backups/restante
  restante object-store create-key store.key")]
pub struct ObjectStoreCommand {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    List(list::List),
    Verify(verify::Verify),
    CopyTopics(copy_topics::CopyTopics),
    Accept(accept::Accept),
    /// Create a key file for --encryption-key. Keep a copy of it away from the cluster: nothing can be restored without it
    CreateKey {
        /// Path of the new file
        #[arg(value_name = "FILE")]
        file: PathBuf,
    },
}

impl ObjectStoreCommand {
    pub async fn run(&self, connection: impl FnOnce() -> Result<Connection, Failure>) -> Result<(), Failure> {
        match &self.command {
            Command::List(list) => list.run().await,
            Command::Verify(verify) => verify.run().await,
            Command::CopyTopics(copy) => copy.run().await,
            Command::Accept(accept) => accept.run(&connection()?).await,
            Command::CreateKey { file } => create_key(file),
        }
    }
}

fn create_key(file: &Path) -> Result<(), Failure> {
    if file.symlink_metadata().is_ok() {
        let text = format!("{} already exists and will not be overwritten", file.display());
        return Err(Failure::new(Exit::Usage, text)
            .hint("What it has encrypted could never be read again. Choose another name."));
    }
    files::replace(file, &AgeKeys::generate(), Access::Owner)?;
    let file = file.display();
    print_stderr(&format!("created {file}; pass it to every server as --encryption-key, and keep a copy elsewhere"));
    Ok(())
}
