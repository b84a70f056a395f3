//! Which points a continuous backup can restore.
//!
//! A **window** starts at a snapshot and reaches as far as the log continues from there. Between two windows is a **gap**.
//!
//! A timeline starts from the names of the objects. A reader that finds one unreadable discards it, and plans again.

use std::collections::BTreeMap;

use restante_proto::Timestamp;

use crate::error::{ObjectError, ObjectErrorKind};
use crate::formats::{Manifest, Snapshot};
use crate::names::{LogName, ManifestName, PartName};
use crate::store::Store;

/// The snapshots and the log of one cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Timeline {
    /// The complete snapshots.
    pub snapshots: BTreeMap<ManifestName, Snapshot>,
    /// The objects of the log, with their sizes in bytes. Those of different leaders may overlap.
    pub log: BTreeMap<LogName, u64>,
    /// Why each of the other snapshots and objects of the log cannot be used, in the order in which that was found.
    pub unusable: Vec<ObjectError>,
    /// The highest log index of those. The latest point is not before it.
    pub unusable_end: u64,
    /// Whether the cluster required authentication at its last snapshot, even if that cannot be used.
    pub is_secured: bool,
}

/// A range of the log in which every point can be restored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Window {
    /// The log index and the timestamp of the earliest state that can be restored.
    pub first: (u64, Timestamp),
    /// The log index and the timestamp of the latest state that can be restored.
    pub last: (u64, Timestamp),
}

/// The state to restore.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RestorePoint {
    /// The last one that the backup has.
    Latest,
    /// The one before the first entry that is stamped later than this instant.
    Time(Timestamp),
    /// The one after the entry at this log index.
    Index(u64),
}

/// The objects that a restore reads.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RestorePlan {
    /// The snapshot to start from.
    pub snapshot: (ManifestName, Snapshot),
    /// The log from there on, in order. It may continue beyond the point.
    pub log: Vec<LogName>,
}

/// The backup does not have a point.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NotRestorable {
    /// No snapshot is complete.
    #[error("the cluster has no complete snapshot in the object store")]
    NoSnapshot,
    /// The point precedes the first window.
    #[error("the backup starts at {} (log index {}); choose a later point", .0.first.1, .0.first.0)]
    TooEarly(Window),
    /// The point follows the last window.
    #[error("the backup ends at {} (log index {}); choose an earlier point, or none for the latest", .0.last.1, .0.last.0)]
    TooLate(Window),
    /// The point lies between these windows.
    #[error(
        "the backup has a gap from {} (log index {}) to {} (log index {}); choose a point outside it",
        .0.last.1, .0.last.0, .1.first.1, .1.first.0
    )]
    Gap(Window, Window),
    /// The log continues after the last window, but entries are missing and no snapshot follows them.
    #[error(
        "the backup has a gap after {} (log index {index}), and no snapshot follows it; restore up to there with \
         --at-index {index}",
        .0.last.1, index = .0.last.0
    )]
    OpenGap(Window),
}

/// The objects of `log` that continue without a gap after the entry at `index`, in order.
pub fn covered_from(log: &BTreeMap<LogName, u64>, mut index: u64) -> Vec<LogName> {
    let mut chain: Vec<LogName> = Vec::new();
    // Objects are sorted by their last entry, so one that fills a gap comes after those that it overlaps.
    for (name, _) in log.range(LogName { last: index + 1, ..LogName::default() }..) {
        if name.first <= index + 1 && name.last > index {
            index = name.last;
            chain.push(*name);
        }
    }
    chain
}

impl Snapshot {
    /// Whether all parts of this snapshot, which is called `snapshot`, are among the `listed` ones.
    pub fn has_parts(&self, snapshot: ManifestName, listed: &BTreeMap<PartName, u64>) -> bool {
        (0..self.parts).all(|part| listed.contains_key(&PartName { snapshot, part }))
    }
}

impl Timeline {
    /// Lists the backup of a cluster.
    ///
    /// # Errors
    /// [`ObjectError`] if a request fails.
    pub async fn load(store: &Store) -> Result<Self, ObjectError> {
        use ObjectErrorKind::{Damaged, Missing};

        // A snapshot's parts are durable before its manifest, so they are listed after it.
        let manifests = store.list::<ManifestName>(None).await?;
        let parts = store.list(None).await?;
        let mut timeline = Self { log: store.list(None).await?, ..Self::default() };
        for name in manifests.into_keys() {
            match store.get_diagnosed(name).await {
                Ok(Manifest::Complete(snapshot)) => {
                    timeline.is_secured = snapshot.is_secured;
                    if snapshot.has_parts(name, &parts) {
                        timeline.snapshots.insert(name, snapshot);
                    } else {
                        timeline.discard_snapshot(name, Damaged.of(&store.name_of(name), "a part is missing"))?;
                    }
                }
                // A running cluster has deleted it since the listing.
                Err(ObjectError { kind: Missing, .. }) | Ok(Manifest::Abandoned) => {}
                Err(error) => timeline.discard_snapshot(name, error)?,
            }
        }
        Ok(timeline)
    }

    /// Stops using a snapshot, because reading it has failed with `error`.
    ///
    /// # Errors
    /// `error`, if it says nothing about the snapshot. A store that is down is no reason to restore something else.
    pub fn discard_snapshot(&mut self, name: ManifestName, error: ObjectError) -> Result<(), ObjectError> {
        self.note_unusable(name.index, error).map(|()| drop(self.snapshots.remove(&name)))
    }

    /// Stops using an object of the log, because reading it has failed with `error`.
    ///
    /// # Errors
    /// As for [`Self::discard_snapshot`].
    pub fn discard_log(&mut self, name: LogName, error: ObjectError) -> Result<(), ObjectError> {
        self.note_unusable(name.last, error).map(|()| _ = self.log.remove(&name))
    }

    fn note_unusable(&mut self, index: u64, error: ObjectError) -> Result<(), ObjectError> {
        if !error.kind.concerns_object() {
            return Err(error);
        }
        self.unusable.push(error);
        self.unusable_end = self.unusable_end.max(index);
        Ok(())
    }

    /// The last log index that the cluster is known to have reached, whether or not it can be restored.
    pub fn end(&self) -> u64 {
        let log = self.log.keys().next_back().map_or(0, |name| name.last);
        self.snapshots.keys().next_back().map_or(0, |name| name.index).max(log).max(self.unusable_end)
    }

    /// The windows, in order.
    pub fn windows(&self) -> Vec<Window> {
        let mut windows: Vec<Window> = Vec::new();
        for (name, snapshot) in &self.snapshots {
            if windows.last().is_none_or(|window| window.last.0 < name.index) {
                let first = (name.index, snapshot.utc);
                let chain = covered_from(&self.log, name.index).into_iter();
                let last = chain.fold(first, |(_, until), object| (object.last, until.max(object.until)));
                windows.push(Window { first, last });
            }
        }
        windows
    }

    /// Chooses the objects from which `point` is restored.
    ///
    /// # Errors
    /// [`NotRestorable`] unless it lies in a window.
    pub fn plan(&self, point: RestorePoint) -> Result<RestorePlan, NotRestorable> {
        let windows = self.windows();
        let compare = |(index, utc): (u64, Timestamp)| match point {
            RestorePoint::Latest => std::cmp::Ordering::Less,
            RestorePoint::Time(at) => utc.cmp(&at),
            RestorePoint::Index(at) => index.cmp(&at),
        };
        let earliest = *windows.first().ok_or(NotRestorable::NoSnapshot)?;
        let position = windows.iter().rposition(|window| compare(window.first).is_le());
        let position = position.ok_or(NotRestorable::TooEarly(earliest))?;
        let window = windows[position];
        if compare(window.last).is_lt() {
            match windows.get(position + 1) {
                Some(next) => return Err(NotRestorable::Gap(window, *next)),
                None if self.end() > window.last.0 => return Err(NotRestorable::OpenGap(window)),
                None if point != RestorePoint::Latest => return Err(NotRestorable::TooLate(window)),
                None => {}
            }
        }
        let mut snapshots = self.snapshots.iter().filter(|(name, _)| name.index <= window.last.0);
        let (name, snapshot) = snapshots
            .rfind(|(name, it)| compare((name.index, it.utc)).is_le())
            .ok_or(NotRestorable::TooEarly(earliest))?;
        Ok(RestorePlan { snapshot: (*name, snapshot.clone()), log: covered_from(&self.log, name.index) })
    }
}
