//! Which sorted files a checkpoint has, and in which order.

use std::sync::Arc;

use restante_proto::Time;
use restante_proto::storage::records::{
    BACKLOG_KIND, EXPIRING_KIND, FIRST_ID_END, SORTED_KINDS_START, kind_of, stored_at,
};
use serde::{Deserialize, Serialize};

use super::filter::{FilterPages, KeyHash};
use crate::checkpoint::record::{FileId, Pointer};

/// The trees of a checkpoint. Their records differ in size and lifetime, so they are merged apart.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TreeKind {
    /// The messages of each log, by offset. They are large and are read in ranges.
    Backlog,
    /// Idempotency keys, which are looked up at random and expire without tombstones.
    Expiring,
    /// The rest of the message state.
    Other,
}

impl TreeKind {
    pub const ALL: [Self; 3] = [Self::Backlog, Self::Expiring, Self::Other];

    /// The tree that stores `key`, or `None` if it belongs to the catalog.
    pub fn of(key: &[u8]) -> Option<Self> {
        match kind_of(key)? {
            BACKLOG_KIND => Some(Self::Backlog),
            EXPIRING_KIND => Some(Self::Expiring),
            kind => (kind >= SORTED_KINDS_START).then_some(Self::Other),
        }
    }

    /// What a filter records for `key`. In a backlog that is its log, so that a scan can skip the files of other logs.
    pub fn filter_hash(self, key: &[u8]) -> KeyHash {
        KeyHash::of(if self == Self::Backlog { key.get(..FIRST_ID_END).unwrap_or(key) } else { key })
    }
}

/// Describes one file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SortedFile {
    /// The file's last record.
    pub footer: Pointer,
    pub filter: FilterPages,
    pub first_key: Vec<u8>,
    pub last_key: Vec<u8>,
    /// Number of entries with a value.
    pub values: u64,
    pub tombstones: u64,
    /// When its oldest and its newest value were stored, if they expire.
    pub stored: Option<(Time, Time)>,
}

impl SortedFile {
    pub fn id(&self) -> FileId {
        FileId::Sorted(self.footer.file)
    }

    pub fn bytes(&self) -> u64 {
        self.footer.end()
    }
}

/// Files with disjoint ranges of keys, in key order.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Level {
    pub files: Vec<Arc<SortedFile>>,
    /// Entries below this key do not count, because a merge has moved them to an older level.
    pub start: Vec<u8>,
    /// Number of following levels that are being merged into this one. It has their keys below their `start`.
    pub inputs: usize,
}

impl Level {
    pub fn of(files: Vec<Arc<SortedFile>>) -> Self {
        Self { files, ..Self::default() }
    }

    /// The position of the first file that has a key of at least `key`.
    pub fn position_of(&self, key: &[u8]) -> usize {
        self.files.partition_point(|file| &file.last_key[..] < key)
    }

    /// The file whose range of keys includes `key`.
    pub fn file_with(&self, key: &[u8]) -> Option<&Arc<SortedFile>> {
        self.files.get(self.position_of(key)).filter(|file| &file.first_key[..] <= key && &self.start[..] <= key)
    }

    /// The files whose ranges of keys overlap `from..=to`.
    pub fn files_within(&self, from: &[u8], to: &[u8]) -> impl Iterator<Item = &Arc<SortedFile>> {
        self.files[self.position_of(from)..].iter().take_while(move |file| &file.first_key[..] <= to)
    }

    pub fn bytes(&self) -> u64 {
        self.files.iter().map(|file| file.bytes()).sum()
    }
}

/// The levels of one tree, oldest first. The value of a key is its entry in the newest level that has one.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tree {
    pub levels: Vec<Level>,
    /// Values that were stored before this time count as absent. It is 0 unless the tree's values expire.
    pub expired_before: Time,
}

impl Tree {
    pub fn files(&self) -> impl Iterator<Item = &Arc<SortedFile>> {
        self.levels.iter().flat_map(|level| &level.files)
    }

    /// Whether the range of keys of any file includes `key`. If not, a removal needs no tombstone.
    pub fn may_have(&self, key: &[u8]) -> bool {
        self.levels.iter().any(|level| level.file_with(key).is_some())
    }

    /// The value of an entry, unless it is a tombstone or has expired.
    #[inline]
    pub fn live<'a>(&self, value: Option<&'a [u8]>) -> Option<&'a [u8]> {
        value.filter(|value| self.expired_before == Time(0) || stored_at(value) >= self.expired_before)
    }

    /// Expires the values that were stored before `time`, and drops the files that have nothing else. The entries that
    /// such a file hides are older, so they have expired too. Returns whether a file was dropped.
    pub fn expire(&mut self, time: Time) -> bool {
        self.expired_before = self.expired_before.max(time);
        let before = self.files().count();
        let time = self.expired_before;
        for level in &mut self.levels {
            level.files.retain(|file| file.tombstones > 0 || file.stored.is_none_or(|(_, newest)| newest >= time));
        }
        self.remove_empty_levels();
        self.files().count() < before
    }

    /// Removes the levels that have no files, and that no merge will add any to.
    pub fn remove_empty_levels(&mut self) {
        for position in (0..self.levels.len()).rev() {
            if self.levels[position].files.is_empty() && self.levels[position].inputs == 0 {
                self.levels.remove(position);
                let mut older = self.levels[..position].iter_mut().enumerate();
                if let Some((_, output)) = older.find(|(at, level)| at + level.inputs >= position) {
                    output.inputs -= 1;
                }
            }
        }
    }
}
