//! `restante restore --object-store`: chooses a cluster and a point in its continuous backup.

use std::sync::Arc;

use clap::Args;
use indicatif::ProgressStyle;
use restante_broker::backup::{RestoreError, RestoredPoint, restore_point};
use restante_encryption::AgeKeys;
use restante_object_format::{NotRestorable, RestorePlan, RestorePoint, Store, Timeline};
use restante_proto::Timestamp;
use restante_runtime::Disk;
use serde::Serialize;

use crate::commands::backup::{StateSummary, progress_bar};
use crate::common::failure::{Exit, Failure};
use crate::common::object_store::StoreArgs;
use crate::common::output::{counted, grouped, print_stderr};
use crate::common::values;

const LIST_HINT: &str = "`restante object-store list` shows what can be restored.";

#[derive(Debug, Args)]
pub struct ContinuousArgs {
    #[command(flatten)]
    store: StoreArgs,
    /// Restore the state as it was at this instant, in RFC 3339 [default: the latest in the object store]
    #[arg(long, value_name = "TIME", value_parser = values::instant, help_heading = "Object store")]
    at: Option<Timestamp>,
    /// Restore the state as it was after this log index. Use it to repeat a restore exactly on the other servers
    #[arg(long, value_name = "INDEX", conflicts_with = "at", help_heading = "Object store")]
    at_index: Option<u64>,
    /// The cluster to restore if the object store has several, or the start of its id
    #[arg(long, value_name = "ID", help_heading = "Object store")]
    cluster_id: Option<String>,
}

/// A point that the backup has.
pub struct Chosen {
    location: String,
    store: Store,
    point: RestorePoint,
    plan: RestorePlan,
}

/// A restored point, as printed by `--json`.
#[derive(Debug, Serialize)]
pub struct PointInfo {
    object_store: String,
    cluster: String,
    applied_index: u64,
    /// The UTC of the last entry, in RFC 3339.
    time: String,
    #[serde(flatten)]
    contents: StateSummary,
    /// The objects of topics that the state refers to and the store lacks.
    missing_objects: Vec<String>,
}

impl ContinuousArgs {
    /// Finds the objects to restore from, without writing anything.
    pub async fn choose(&self, keys: Option<AgeKeys>) -> Result<Chosen, Failure> {
        let Some(backend) = self.store.open()? else {
            return Err(Failure::new(Exit::Usage, "name a backup file, or an object store with --object-store"));
        };
        let (location, start) = (backend.describe(), self.cluster_id.as_deref().unwrap_or_default());
        let mut clusters = Store::clusters(&*backend).await?;
        clusters.retain(|cluster| cluster.to_string().starts_with(start));
        let store = match clusters[..] {
            [cluster] => Store::new(backend, keys.map(AgeKeys::into_shared), cluster),
            [] if start.is_empty() => return Err(Failure::new(Exit::BadData, format!("{location} has no cluster"))),
            [] => return Err(Failure::new(Exit::Usage, format!("{location} has no cluster {start}")).hint(LIST_HINT)),
            _ => {
                let ids = Vec::from_iter(clusters.iter().map(ToString::to_string)).join(", ");
                let text = format!("{location} has several clusters; choose one with --cluster-id: {ids}");
                return Err(Failure::new(Exit::Usage, text).hint(LIST_HINT));
            }
        };
        let point =
            self.at.map(RestorePoint::Time).or(self.at_index.map(RestorePoint::Index)).unwrap_or(RestorePoint::Latest);
        let timeline = Timeline::load(&store).await?;
        timeline.unusable.iter().for_each(|error| print_stderr(&format!("warning: skipping a snapshot: {error}")));
        let plan = timeline.plan(point).map_err(|error| {
            let exit = if error == NotRestorable::NoSnapshot { Exit::BadData } else { Exit::Usage };
            Failure::new(exit, format!("cannot restore from {location}: {error}")).hint(LIST_HINT)
        })?;
        Ok(Chosen { location, store, point, plan })
    }
}

impl Chosen {
    pub async fn restore(&self, disk: Arc<dyn Disk>, revokes_credentials: bool) -> Result<RestoredPoint, RestoreError> {
        let bar = progress_bar();
        if let Ok(style) =
            ProgressStyle::with_template("{spinner} restoring, {human_pos} entries replayed, {elapsed} elapsed")
        {
            bar.set_style(style);
        }
        let mut progress = |index: u64| bar.set_position(index - self.plan.snapshot.0.index);
        let limits = restante_broker::WorkLimits::default();
        restore_point(&self.store, (self.point, &self.plan), disk, revokes_credentials, limits, &mut progress).await
    }

    pub fn describe(&self, restored: RestoredPoint) -> PointInfo {
        PointInfo {
            object_store: self.location.clone(),
            cluster: self.store.cluster().to_string(),
            applied_index: restored.index,
            time: restored.utc.to_string(),
            contents: StateSummary::new(&restored.totals, restored.state_digest),
            missing_objects: restored.missing_objects,
        }
    }
}

impl PointInfo {
    pub fn text(&self) -> String {
        let Self { object_store, cluster, applied_index, time, contents, .. } = self;
        format!(
            "cluster {cluster} from {object_store}, as of {time} (log index {})\n{}\n\
             To restore the same point on another server, pass --at-index {applied_index}.\n",
            grouped(*applied_index),
            contents.text()
        )
    }

    /// Says which messages of topics cannot be read, if any.
    pub fn warning(&self) -> Option<String> {
        Some(format!(
            "warning: the object store lacks {} with messages of topics, such as {}.\nReads of those messages fail \
             until the objects are put back.",
            counted(self.missing_objects.len() as u64, "object"),
            self.missing_objects.first()?
        ))
    }
}
