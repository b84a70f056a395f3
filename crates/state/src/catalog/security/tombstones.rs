//! Remembers when users and namespaces were deleted, so that reusing a name does not revive its certificates.

use restante_proto::Timestamp;
use restante_proto::limits::TOMBSTONES_MAX;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

/// The times of the latest deletions, and an upper bound for all earlier ones.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Tombstones {
    /// The hash of each name with its time of deletion, oldest first. A collision can only make a time later.
    recent: Vec<(u64, Timestamp)>,
    floor: Timestamp,
}

impl Tombstones {
    /// Tombstones in which every name counts as deleted at `floor`.
    pub fn with_floor(floor: Timestamp) -> Self {
        Self { recent: Vec::new(), floor }
    }

    /// The latest time at which `name` may have been deleted, or 0.
    pub fn deleted_at(&self, name: &str) -> Timestamp {
        let hash = xxh3_64(name.as_bytes());
        self.recent.iter().filter(|(of, _)| *of == hash).map(|(_, at)| *at).fold(self.floor, Ord::max)
    }

    pub fn record_deletion(&mut self, name: &str, now: Timestamp) {
        self.recent.push((xxh3_64(name.as_bytes()), now));
        if self.recent.len() > TOMBSTONES_MAX {
            self.floor = self.floor.max(self.recent.remove(0).1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forgotten_deletion_applies_to_every_name() {
        let mut tombstones = Tombstones::default();
        tombstones.record_deletion("first", Timestamp(5));
        assert_eq!(tombstones.deleted_at("new"), Timestamp(0));
        (0..TOMBSTONES_MAX).for_each(|number| tombstones.record_deletion(&number.to_string(), Timestamp(9)));
        assert_eq!(["first", "new", "0"].map(|name| tombstones.deleted_at(name).0), [5, 5, 9]);
        assert_eq!(tombstones.recent.len(), TOMBSTONES_MAX);
    }
}
