//! Iterates over the entries of several levels in key order.

use std::sync::Arc;

use super::block::Entry;
use super::reader::{BlockReader, Caching, Path};
use super::tree::{Level, SortedFile};
use crate::checkpoint::error::StorageError;

/// A position in one level.
#[derive(Debug)]
struct LevelCursor {
    /// The level's position among those of the [`Cursor`]. A higher one is newer.
    level: usize,
    /// The file's position in the level.
    position: usize,
    file: Arc<SortedFile>,
    path: Path,
}

impl LevelCursor {
    /// Starts at the first entry of the file at `position` whose key is at least `from`.
    fn open(
        (reader, caching): (&BlockReader, Caching),
        (levels, level): (&[Level], usize),
        position: usize,
        from: &[u8],
    ) -> Result<Option<Self>, StorageError> {
        let Some(file) = levels[level].files.get(position).cloned() else { return Ok(None) };
        Ok(Some(Self { level, position, path: reader.seek(&file, from, caching)?, file }))
    }

    #[inline]
    fn key(&self) -> &[u8] {
        let [.., (block, index)] = &self.path;
        block.key(*index)
    }

    /// Moves to the next entry of the file. Returns `false` if there is none.
    #[inline]
    fn advance(&mut self, reader: &BlockReader, caching: Caching) -> Result<bool, StorageError> {
        let Some(depth) = self.path.iter().rposition(|(block, index)| index + 1 < block.len()) else {
            return Ok(false);
        };
        self.path[depth].1 += 1;
        for parent in depth..self.path.len() - 1 {
            self.path[parent + 1] = (reader.child(&self.file, &self.path[parent], caching)?, 0);
        }
        Ok(true)
    }

    /// Whether it is due after `other`. Of two entries with one key, the newer is due first.
    #[inline]
    fn follows(&self, other: &Self) -> bool {
        (self.key(), other.level) > (other.key(), self.level)
    }
}

/// A position in some adjacent levels. It yields the newest entry of each key, which may be a tombstone. Every call must
/// be given the same levels, and none may follow an error.
#[derive(Debug)]
pub struct Cursor {
    caching: Caching,
    /// The levels that have entries left. The last one has the current entry.
    levels: Vec<LevelCursor>,
}

impl Cursor {
    /// Starts at the first key that is at least `from`. Leaves out the levels that are not `wanted`.
    pub fn open(
        reader: &BlockReader,
        levels: &[Level],
        from: &[u8],
        caching: Caching,
        mut is_wanted: impl FnMut(&Level) -> Result<bool, StorageError>,
    ) -> Result<Self, StorageError> {
        let mut cursor = Self { caching, levels: Vec::new() };
        for (at, level) in levels.iter().enumerate() {
            if is_wanted(level)? {
                let from = from.max(&level.start);
                cursor.levels.extend(LevelCursor::open(
                    (reader, caching),
                    (levels, at),
                    level.position_of(from),
                    from,
                )?);
            }
        }
        cursor.levels.sort_unstable_by(|a, b| (b.key(), a.level).cmp(&(a.key(), b.level)));
        Ok(cursor)
    }

    /// The current entry, or `None` at the end.
    #[inline]
    pub fn entry(&self) -> Option<Entry<'_>> {
        let [.., (block, index)] = &self.levels.last()?.path;
        Some(block.entry(*index))
    }

    /// Moves to the next key.
    pub fn advance(&mut self, reader: &BlockReader, levels: &[Level]) -> Result<(), StorageError> {
        let Some((current, others)) = self.levels.split_last() else { return Ok(()) };
        let hidden = others.iter().rev().take_while(|other| other.key() == current.key()).count();
        for _ in 0..=hidden {
            let Some((current, others)) = self.levels.split_last_mut() else { break };
            if !current.advance(reader, self.caching)? {
                match LevelCursor::open((reader, self.caching), (levels, current.level), current.position + 1, &[])? {
                    Some(next) => *current = next,
                    None => {
                        self.levels.pop();
                        continue;
                    }
                }
            }
            if others.last().is_some_and(|next| current.follows(next)) {
                let place = others.partition_point(|other| other.follows(current));
                self.levels[place..].rotate_right(1);
            }
        }
        Ok(())
    }
}
