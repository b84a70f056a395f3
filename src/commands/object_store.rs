//! `restante object-store`.

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use restante_encryption::AgeKeys;
use restante_object_format::{PartName, Store, Timeline, TopicName, Window};
use serde::Serialize;

use crate::common::failure::{Exit, Failure};
use crate::common::files::{self, Access};
use crate::common::object_store::{KeyArgs, StoreArgs};
use crate::common::output::{Output, grouped, human_size, print_stderr};

/// List what an object store holds, or create a key to encrypt it.
///
/// These commands need no running cluster. `restante serve --object-store` writes to a store, and `restante restore` reads it.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  restante object-store list --object-store s3://backups/restante
  restante object-store create-key store.key")]
pub struct ObjectStoreCommand {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// List the clusters in the store, with the periods that can be restored and the gaps between them
    List {
        #[command(flatten)]
        store: StoreArgs,
        #[command(flatten)]
        key: KeyArgs,
        #[command(flatten)]
        output: Output,
    },
    /// Create a key file for --encryption-key. Keep a copy of it away from the cluster: nothing can be restored without it
    CreateKey {
        /// Path of the new file
        #[arg(value_name = "FILE")]
        file: PathBuf,
    },
}

#[derive(Serialize)]
struct Listing {
    clusters: Vec<ClusterListing>,
}

#[derive(Serialize)]
struct ClusterListing {
    cluster: String,
    /// The periods that can be restored, oldest first.
    restorable: Vec<Period>,
    /// Whether the log continues after a gap that no snapshot follows.
    ends_with_gap: bool,
    snapshots: usize,
    snapshot_bytes: u64,
    log_bytes: u64,
    topic_bytes: u64,
}

#[derive(Serialize)]
struct Period {
    from: String,
    from_index: u64,
    to: String,
    to_index: u64,
}

impl ObjectStoreCommand {
    pub async fn run(&self) -> Result<(), Failure> {
        match &self.command {
            Command::List { store, key, output } => {
                let Some(backend) = store.open()? else {
                    return Err(Failure::new(Exit::Usage, "name the store with --object-store"));
                };
                let (keys, mut clusters, mut failures) =
                    (key.read()?.map(AgeKeys::into_shared), Vec::new(), Vec::new());
                for cluster in Store::clusters(&*backend).await? {
                    match list(&Store::new(backend.clone(), keys.clone(), cluster)).await {
                        Ok(listing) => clusters.push(listing),
                        Err(failure) => failures.push(failure),
                    }
                }
                // A cluster with another key must not hide the others.
                if failures.is_empty() || !clusters.is_empty() {
                    output.print(&Listing { clusters }, Listing::text)?;
                }
                failures.pop().map_or(Ok(()), Err)
            }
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

async fn list(store: &Store) -> Result<ClusterListing, Failure> {
    let timeline = Timeline::load(store).await?;
    timeline.unusable.iter().for_each(|error| print_stderr(&format!("warning: skipping a snapshot: {error}")));
    let windows = timeline.windows();
    let period = |Window { first, last }: &Window| Period {
        from: first.1.to_string(),
        from_index: first.0,
        to: last.1.to_string(),
        to_index: last.0,
    };
    Ok(ClusterListing {
        cluster: store.cluster().to_string(),
        restorable: windows.iter().map(period).collect(),
        ends_with_gap: windows
            .last()
            .zip(timeline.log.keys().next_back())
            .is_some_and(|(window, log)| log.last > window.last.0),
        snapshots: timeline.snapshots.len(),
        snapshot_bytes: store.list::<PartName>(None).await?.values().sum(),
        log_bytes: timeline.log.values().sum(),
        topic_bytes: store.list::<TopicName>(None).await?.values().sum(),
    })
}

impl Listing {
    fn text(&self) -> String {
        let mut lines = Vec::new();
        for it in &self.clusters {
            let [topics, log, snapshots] = [it.topic_bytes, it.log_bytes, it.snapshot_bytes].map(human_size);
            lines.push(format!("cluster {}: {topics} of topics, {log} of log, {snapshots} of snapshots", it.cluster));
            let periods = it.restorable.iter().map(|Period { from, from_index, to, to_index }| {
                format!(
                    "  restorable from {from} to {to} (log index {} to {})",
                    grouped(*from_index),
                    grouped(*to_index)
                )
            });
            let periods = Vec::from_iter(periods).join("\n  gap\n");
            lines.push(if periods.is_empty() { "  no complete snapshot".to_owned() } else { periods });
            lines.extend(it.ends_with_gap.then(|| "  gap".to_owned()));
        }
        if lines.is_empty() { "the object store has no cluster".to_owned() } else { lines.join("\n") }
    }
}
