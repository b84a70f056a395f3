//! `restante restore --object-store`: chooses a cluster and a point in its continuous backup.

use std::sync::Arc;

use clap::Args;
use restante_broker::backup::{RestoreError, RestoreOptions, RestoredPoint, restore_point};
use restante_encryption::AgeKeys;
use restante_object_format::{NotRestorable, RestorePoint, Store, Timeline};
use restante_proto::Timestamp;
use restante_runtime::Disk;
use serde::Serialize;

use crate::commands::backup::{StateSummary, progress_with};
use crate::commands::object_store::clusters::{Clusters, LIST_HINT, warn_of_unusable};
use crate::common::failure::{Exit, Failure};
use crate::common::object_store::StoreArgs;
use crate::common::output::{counted, grouped, print_stderr};
use crate::common::values;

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
    timeline: Timeline,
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
        let clusters = Clusters::open(backend, keys).await?;
        let location = clusters.location.clone();
        let mut stores = clusters.with_backups(self.cluster_id.as_deref()).await?;
        if stores.len() > 1 {
            let mut text = format!("{location} has several clusters; choose one with --cluster-id:");
            for store in &stores {
                text.push_str(&format!("\n  {}: {}", store.cluster(), clusters.identify(store).await?.text()));
            }
            return Err(Failure::new(Exit::Usage, text).hint(LIST_HINT));
        }
        let store = stores.remove(0);
        if let Some(origin) = clusters.origin_of(&store).await?.filter(|origin| origin.continued_until.is_some()) {
            print_stderr(&format!("warning: cluster {} is {}", store.cluster(), origin.text()));
        }
        let point =
            self.at.map(RestorePoint::Time).or(self.at_index.map(RestorePoint::Index)).unwrap_or(RestorePoint::Latest);
        let chosen = Chosen { location, timeline: Timeline::load(&store).await?, store, point };
        chosen.timeline.plan(point).map_err(|error| chosen.explain(&error))?;
        Ok(chosen)
    }
}

impl Chosen {
    pub async fn restore(
        &mut self,
        disks: Vec<Arc<dyn Disk>>,
        options: RestoreOptions,
    ) -> Result<RestoredPoint, Failure> {
        let bar = progress_with("restoring, at log index {human_pos}");
        let limits = restante_broker::WorkLimits::default();
        let mut progress = |index| bar.set_position(index);
        let restored =
            restore_point(&self.store, (self.point, &mut self.timeline), disks, options, limits, &mut progress).await;
        drop(bar);
        if let Err(RestoreError::NotRestorable(error)) = &restored {
            return Err(self.explain(error));
        }
        warn_of_unusable(&self.timeline.unusable);
        restored.map_err(|error| {
            let failure = Failure::from(error);
            let hints =
                Vec::from_iter(failure.hint.as_deref().into_iter().chain(["The same command can be run again."]));
            let hint = hints.join("\n");
            failure.hint(hint)
        })
    }

    /// Says why the point cannot be restored, with the unreadable objects that may be the cause.
    fn explain(&self, error: &NotRestorable) -> Failure {
        let text = format!("cannot restore from {}: {error}", self.location);
        match self.timeline.unusable.split_last() {
            Some((cause, others)) if !matches!(error, NotRestorable::TooLate(_)) => {
                warn_of_unusable(others);
                let mut failure = Failure::from(cause.clone());
                if *error != NotRestorable::NoSnapshot {
                    failure.text = format!("{text}\n{}", failure.text);
                }
                failure
            }
            _ if *error == NotRestorable::NoSnapshot => Failure::new(Exit::BadData, text).hint(LIST_HINT),
            _ => Failure::new(Exit::Usage, text).hint(LIST_HINT),
        }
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
