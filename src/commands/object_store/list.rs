//! `restante object-store list`.

use std::collections::BTreeMap;

use clap::Args;
use futures::{StreamExt as _, stream};
use restante_object_format::{ObjectError, ObjectErrorKind, ObjectName, PartName, Store, Timeline, TopicName, Window};
use serde::Serialize;

use super::clusters::{Clusters, Identity, Period, warn_of_unusable};
use crate::commands::backup::progress_with;
use crate::common::failure::Failure;
use crate::common::object_store::{KeyArgs, StoreArgs};
use crate::common::output::{Output, human_size};

/// A listing reads at most this much of each cluster's backup, because stores are slow and charge for it.
const CHECKED_BYTES_MAX: u64 = 256 << 20;
const CHECKED_OBJECTS_MAX: usize = 2000;
/// Number of objects that are downloaded at once.
const DOWNLOADS_MAX: usize = 8;

/// List the clusters in the store, with their origins, the periods that can be restored and the gaps between them
///
/// A period is "restorable" if its snapshots and its log were just read with the given key. That is done for the newest
/// 256 MiB or 2,000 objects of each cluster, and the rest is "unchecked". `verify` checks everything, also tiered messages.
#[derive(Debug, Args)]
pub struct List {
    #[command(flatten)]
    store: StoreArgs,
    #[command(flatten)]
    key: KeyArgs,
    #[command(flatten)]
    output: Output,
}

#[derive(Serialize)]
struct Listing {
    /// Originals come first, and then copies in the order of their restores.
    clusters: Vec<ClusterListing>,
}

#[derive(Serialize)]
struct ClusterListing {
    cluster: String,
    #[serde(flatten)]
    identity: Identity,
    /// The periods whose objects are present but were not read, oldest first. They precede the others.
    unchecked: Vec<Period>,
    /// The periods whose objects are intact, oldest first.
    restorable: Vec<Period>,
    /// Whether the log continues after a gap that no snapshot follows.
    ends_with_gap: bool,
    /// Why each unreadable object is so.
    problems: Vec<String>,
    snapshots: usize,
    snapshot_bytes: u64,
    log_bytes: u64,
    topic_bytes: u64,
}

impl List {
    pub async fn run(&self) -> Result<(), Failure> {
        let found = Clusters::named_by(&self.store, &self.key).await?;
        let mut clusters = Vec::new();
        let mut failure = None;
        for store in &found.all {
            let mut timeline = Timeline::load(store).await?;
            clusters.push(list(store, found.identify(store).await?, &mut timeline).await?);
            // A cluster with another key must not hide the others, nor be hidden by them.
            if timeline.snapshots.is_empty() && failure.is_none() {
                failure = timeline.unusable.pop();
            }
            warn_of_unusable(&timeline.unusable);
        }
        clusters.sort_by_key(|it| it.identity.origin.as_ref().map(|origin| origin.restored_at.clone()));
        self.output.print(&Listing { clusters }, Listing::text)?;
        failure.map_or(Ok(()), |error| Err(error.into()))
    }
}

async fn list(store: &Store, identity: Identity, timeline: &mut Timeline) -> Result<ClusterListing, ObjectError> {
    let parts = store.list::<PartName>(None).await?;
    let log_bytes = timeline.log.values().sum();
    let from = first_to_check(timeline, &parts);
    check_from(store, timeline, from).await?;
    let (unchecked, restorable) = split_windows(timeline, from);
    Ok(ClusterListing {
        cluster: store.cluster().to_string(),
        identity,
        ends_with_gap: restorable.last().or(unchecked.last()).is_some_and(|window| window.last.0 < timeline.end()),
        unchecked: unchecked.iter().map(Period::new).collect(),
        restorable: restorable.iter().map(Period::new).collect(),
        problems: timeline.unusable.iter().map(ToString::to_string).collect(),
        snapshots: timeline.snapshots.len(),
        snapshot_bytes: parts.values().sum(),
        log_bytes,
        topic_bytes: store.list::<TopicName>(None).await?.values().sum(),
    })
}

/// The log index of the oldest snapshot from which on the backup is small enough to read, or else `u64::MAX`.
fn first_to_check(timeline: &Timeline, parts: &BTreeMap<PartName, u64>) -> u64 {
    let fits = |from: &u64| {
        let parts = parts.iter().filter(|(name, _)| name.snapshot.index >= *from).map(|(_, bytes)| bytes);
        let sizes = parts.chain(timeline.log.iter().filter(|(name, _)| name.last > *from).map(|(_, bytes)| bytes));
        sizes.clone().count() <= CHECKED_OBJECTS_MAX && sizes.sum::<u64>() <= CHECKED_BYTES_MAX
    };
    timeline.snapshots.keys().rev().map(|name| name.index).take_while(fits).last().unwrap_or(u64::MAX)
}

/// Reads the snapshots from the log index `from` on and the log after it, and discards what is unreadable.
async fn check_from(store: &Store, timeline: &mut Timeline, from: u64) -> Result<(), ObjectError> {
    let snapshots = timeline.snapshots.iter().filter(|(name, _)| name.index >= from);
    let parts = snapshots.flat_map(|(&snapshot, it)| (0..it.parts).map(move |part| PartName { snapshot, part }));
    for (name, error) in find_unreadable(store, parts.collect()).await? {
        timeline.discard_snapshot(name.snapshot, error)?;
    }
    // The last object shows whether the key is current, however large the backup is.
    let after = from.min(timeline.end().saturating_sub(1));
    for (name, error) in
        find_unreadable(store, timeline.log.keys().copied().filter(|it| it.last > after).collect()).await?
    {
        timeline.discard_log(name, error)?;
    }
    // A running cluster has deleted these since the listing.
    timeline.unusable.retain(|error| error.kind != ObjectErrorKind::Missing);
    Ok(())
}

async fn find_unreadable<N: ObjectName>(store: &Store, names: Vec<N>) -> Result<Vec<(N, ObjectError)>, ObjectError> {
    let bar = progress_with(&format!("checking {}, {{pos}} of {}", N::DIRECTORY, names.len()));
    let mut unreadable = Vec::new();
    let mut reads =
        stream::iter(names).map(async |name| (name, store.get_diagnosed(name).await.map(drop))).buffered(DOWNLOADS_MAX);
    while let Some((name, read)) = reads.next().await {
        bar.inc(1);
        match read {
            Err(error) if error.kind.concerns_object() => unreadable.push((name, error)),
            read => read?,
        }
    }
    Ok(unreadable)
}

/// The windows that need a snapshot before the log index `from`, and the others.
fn split_windows(timeline: &Timeline, from: u64) -> (Vec<Window>, Vec<Window>) {
    let mut checked = timeline.clone();
    checked.snapshots.retain(|name, _| name.index >= from);
    let mut earlier = timeline.windows();
    let later = checked.windows();
    if let Some(boundary) = later.first().map(|window| window.first) {
        earlier.retain(|window| window.first.0 < boundary.0);
        earlier.iter_mut().for_each(|window| window.last = window.last.min(boundary));
    }
    (earlier, later)
}

impl Listing {
    fn text(&self) -> String {
        let mut lines = Vec::new();
        for it in &self.clusters {
            let [topics, log, snapshots] = [it.topic_bytes, it.log_bytes, it.snapshot_bytes].map(human_size);
            lines.push(format!("cluster {}: {topics} of topics, {log} of log, {snapshots} of snapshots", it.cluster));
            lines.push(format!("  {}", it.identity.text()));
            let mut reached = None;
            for (label, periods) in [("unchecked", &it.unchecked), ("restorable", &it.restorable)] {
                for period in periods {
                    let follows_gap = reached.replace(period.to_index).is_some_and(|index| index < period.from_index);
                    lines.extend(follows_gap.then(|| "  gap".to_owned()));
                    lines.push(format!("  {label} {}", period.text()));
                }
            }
            lines.extend(reached.is_none().then(|| "  no complete snapshot that can be read".to_owned()));
            lines.extend(it.ends_with_gap.then(|| "  gap".to_owned()));
        }
        if self.clusters.iter().any(|it| !it.unchecked.is_empty() || it.topic_bytes > 0) {
            lines.push(
                "Tiered messages and unchecked periods were not read; `restante object-store verify` does that."
                    .to_owned(),
            );
        }
        if lines.is_empty() { "the object store has no cluster".to_owned() } else { lines.join("\n") }
    }
}

#[cfg(test)]
mod tests {
    use restante_object_format::{Horizon, LogName, ManifestName, Snapshot};
    use restante_proto::{Time, Timestamp};

    use super::*;

    #[test]
    fn what_is_too_large_to_read_is_unchecked() {
        let split = |bytes_per_entry: u64| {
            let utc = Timestamp(0);
            let horizon = Horizon::default();
            let snapshot = Snapshot { parts: 1, bytes: 1, utc, completed_at: Time(0), is_secured: false, horizon };
            let timeline = Timeline {
                snapshots: [1, 8].map(|index| (ManifestName { index, term: 1, nonce: 0 }, snapshot.clone())).into(),
                log: (2..=10).map(|last| (LogName { last, first: last, until: utc }, bytes_per_entry)).collect(),
                ..Timeline::default()
            };
            let (unchecked, restorable) = split_windows(&timeline, first_to_check(&timeline, &BTreeMap::new()));
            [unchecked, restorable].map(|windows| Vec::from_iter(windows.iter().map(|it| (it.first.0, it.last.0))))
        };
        assert_eq!(split(1), [vec![], vec![(1, 10)]]);
        assert_eq!(split(CHECKED_BYTES_MAX / 2), [vec![(1, 8)], vec![(8, 10)]]);
        assert_eq!(split(CHECKED_BYTES_MAX), [vec![(1, 10)], vec![]]);
    }
}
