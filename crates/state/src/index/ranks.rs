//! Counts the messages of a retained topic after any offset, which is the lag of a cursor.
//!
//! Replacement and expiry leave gaps anywhere in a topic's log, so offsets alone do not give that number. Each topic
//! therefore has a radix tree of its offsets. A count or a change takes one row per level, whatever the size of the log
//! and the number of cursors. A node is removed with its last message.

use std::io;

use serde::{Deserialize, Serialize};

use super::log::{CopyKind, Located, LogCounters, LogId};
use super::records::Kind;
use super::store::inconsistent;
use super::table::{Row, Table};

const SLOTS: usize = 32;
/// Number of levels. A node of the highest covers 2^31 offsets, and a longer log has several of them.
pub(crate) const RANK_LEVELS: u64 = 5;

/// A node of the tree. Its row key is the log, its level, and its position in that level.
///
/// At level 0, each slot is a bitmap of 64 offsets. Above that, it is the number of messages in one child.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RankNode([u64; SLOTS]);

impl Row for RankNode {
    const KIND: Kind = Kind::Rank;
}

impl RankNode {
    /// Number of messages in the slots from `slot` on.
    pub fn count_from(&self, level: u64, slot: usize) -> u64 {
        let count = |value: &u64| if level == 0 { u64::from(value.count_ones()) } else { *value };
        self.0[slot..].iter().map(count).fold(0, u64::saturating_add)
    }
}

/// The trees of all retained topics.
pub(crate) type Ranks = Table<3, RankNode>;

/// Number of offsets that one slot covers.
fn slot_width(level: u64) -> u64 {
    64 << (level * u64::from(SLOTS.ilog2()))
}

/// The row and the slot that cover `offset`.
fn slot_of(log: LogId, level: u64, offset: u64) -> ([u64; 3], usize) {
    let slot = offset / slot_width(level);
    ([log.0, level, slot / SLOTS as u64], (slot % SLOTS as u64) as usize)
}

impl Ranks {
    /// Records that messages have entered or left a log. Only the logs of retained topics are tracked.
    pub fn set_present(&mut self, log: LogId, messages: &Located, is_present: bool) -> io::Result<()> {
        if messages.span.copy != CopyKind::Retained {
            return Ok(());
        }
        for level in 0..RANK_LEVELS {
            let mut offsets = messages.offsets();
            let width = slot_width(level);
            while !offsets.is_empty() {
                let (row, slot) = slot_of(log, level, offsets.start);
                let count = (offsets.end - offsets.start).min(width - offsets.start % width);
                // Adding bits that are clear sets them, so a bitmap changes like a counter.
                let change = if level == 0 { (u64::MAX >> (64 - count)) << (offsets.start % 64) } else { count };
                match self.get_mut(row)? {
                    Some(node) if is_present => node.0[slot] = node.0[slot].wrapping_add(change),
                    Some(node) => {
                        node.0[slot] = node.0[slot].wrapping_sub(change);
                        if node.0[slot] == 0 && *node == RankNode::default() {
                            self.remove(row)?;
                        }
                    }
                    None if is_present => {
                        let mut node = RankNode::default();
                        node.0[slot] = change;
                        self.insert(row, node);
                    }
                    None => return Err(inconsistent("a topic's message is not counted")),
                }
                offsets.start += count;
            }
        }
        Ok(())
    }

    /// Number of messages after `offset` in a topic's log.
    pub fn count_after(&self, log: &LogCounters, offset: u64) -> io::Result<u64> {
        if let Some(count) = log.known_count_after(offset) {
            return Ok(count);
        }
        let mut count = 0_u64;
        for level in 0..RANK_LEVELS {
            let (row, slot) = slot_of(log.id(), level, offset);
            let Some(node) = self.get(row)? else { continue };
            let in_slot = if level == 0 { (node.0[slot] >> (offset % 64) >> 1).count_ones() } else { 0 };
            count = count.saturating_add(node.count_from(level, slot + 1)).saturating_add(in_slot.into());
        }
        let top = RANK_LEVELS - 1;
        let [mut root, last_root] = [offset, log.end()].map(|offset| slot_of(log.id(), top, offset).0);
        while let Some((next, node)) = self.first([root[0], top, root[2] + 1], last_root)? {
            root = next;
            count = count.saturating_add(node.count_from(top, 0));
        }
        Ok(count)
    }
}
