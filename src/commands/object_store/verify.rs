//! `restante object-store verify`.

use std::path::{Path, PathBuf};

use clap::Args;
use restante_broker::WorkLimits;
use restante_broker::backup::{Verified, verify};
use restante_object_format::Store;
use serde::Serialize;

use super::clusters::{Clusters, Period, abridged};
use crate::commands::backup::progress_with;
use crate::commands::restore::open_disk;
use crate::common::failure::{Exit, Failure};
use crate::common::files;
use crate::common::interrupt::Interrupt;
use crate::common::object_store::{KeyArgs, StoreArgs};
use crate::common::output::{Output, counted, grouped};

/// Restore the continuous backup into scratch space, compare digests, and read the tiered messages
///
/// Each snapshot is restored, and the log is replayed up to the next one, which must have the same digest. This downloads the
/// whole backup once. The store is only read, and the cluster may be running. The exit code is 7 if an object is unreadable,
/// the log has a gap, or a digest differs.
#[derive(Debug, Args)]
pub struct Verify {
    /// Verify only what the latest point needs
    #[arg(long)]
    latest: bool,
    /// Where to create a temporary directory, which grows to the size of one server's data [default: TMPDIR]
    #[arg(long, value_name = "DIR")]
    scratch: Option<PathBuf>,
    #[command(flatten)]
    store: StoreArgs,
    /// The cluster to verify, or the start of its id [default: all]
    #[arg(long, value_name = "ID", help_heading = "Object store")]
    cluster_id: Option<String>,
    #[command(flatten)]
    key: KeyArgs,
    #[command(flatten)]
    output: Output,
}

#[derive(Serialize)]
struct Report {
    clusters: Vec<ClusterReport>,
}

/// See [`Verified`].
#[derive(Serialize)]
struct ClusterReport {
    cluster: String,
    restorable: Vec<Period>,
    applied_index: Option<u64>,
    state_digest: Option<String>,
    snapshots: u64,
    digests_compared: u64,
    topic_objects: u64,
    lost_topic_objects: u64,
    inherited_topic_objects: u64,
    problems: Vec<String>,
}

impl Verify {
    pub async fn run(&self) -> Result<(), Failure> {
        let found = Clusters::named_by(&self.store, &self.key).await?;
        let stores = found.with_backups(self.cluster_id.as_deref()).await?;
        let mut clusters = Vec::new();
        // The scratch space has decrypted messages, so a signal must not leave it behind.
        let mut interrupt = Interrupt::new()?;
        let parent = self.scratch.clone().unwrap_or_else(std::env::temp_dir);
        files::create(&parent)?;
        let scratch = files::temporary_directory(&parent, "restante-verify-")?;
        for store in &stores {
            clusters.push(interrupt.race(self.verify(store, scratch.path())).await?);
        }
        let problems: usize = clusters.iter().map(|it| it.problems.len()).sum();
        self.output.print(&Report { clusters }, Report::text)?;
        if problems == 0 {
            return Ok(());
        }
        let text = format!("the backup in {} has {}", found.location, counted(problems as u64, "problem"));
        Err(Failure::new(Exit::BadData, text).hint(
            "Add missing keys to the file of --encryption-key, and put objects back from a copy or an earlier version of the \
             bucket.\nIf the latest point is not restorable, run `restante backup FILE` now.",
        ))
    }

    async fn verify(&self, store: &Store, scratch: &Path) -> Result<ClusterReport, Failure> {
        let bar = progress_with("verifying, at log index {human_pos}");
        let mut progress = |index| bar.set_position(index);
        let Verified {
            windows,
            latest,
            snapshots,
            digests_compared,
            topic_objects,
            lost_topic_objects,
            inherited_topic_objects,
            losses,
            mismatches,
        } = verify(store, open_disk(scratch)?, self.latest, WorkLimits::default(), &mut progress).await?;
        Ok(ClusterReport {
            cluster: store.cluster().to_string(),
            restorable: windows.iter().map(Period::new).collect(),
            applied_index: latest.map(|(index, _)| index),
            state_digest: latest.map(|(_, digest)| format!("{digest:016x}")),
            snapshots,
            digests_compared,
            topic_objects,
            lost_topic_objects,
            inherited_topic_objects,
            problems: [mismatches, losses].concat(),
        })
    }
}

impl Report {
    fn text(&self) -> String {
        let mut lines = Vec::new();
        for it in &self.clusters {
            lines.push(format!(
                "cluster {}: restored {}, compared {}, checked {} of topics",
                it.cluster,
                counted(it.snapshots, "snapshot"),
                counted(it.digests_compared, "digest"),
                counted(it.topic_objects, "object")
            ));
            let caveat = if it.lost_topic_objects > 0 { ", except for some tiered messages" } else { "" };
            lines.extend(it.restorable.iter().map(|period| format!("  restorable {}{caveat}", period.text())));
            if let Some((index, digest)) = it.applied_index.zip(it.state_digest.as_ref()) {
                lines.push(format!("  state digest {digest} at log index {}", grouped(index)));
            }
            if it.inherited_topic_objects > 0 {
                let objects = counted(it.inherited_topic_objects, "object");
                lines.push(format!(
                    "  needs {objects} from the folder of the cluster that it was restored from; keep that"
                ));
            }
            lines.extend(abridged(it.problems.iter().cloned()).map(|problem| format!("  problem: {problem}")));
        }
        lines.join("\n")
    }
}
