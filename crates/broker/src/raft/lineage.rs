//! Records the term of each range of the applied log, and keeps that after the entries have been purged.
//!
//! Raft assumes that a term and an index identify an entry and all before it. A data directory that was rolled back breaks that:
//! its server may help to elect a leader without some committed entries, even in a term that already had one. So each term is also
//! identified by a hash of its first entry with commands. Kafka's leader epoch cache and PostgreSQL's timeline history have the
//! same purpose.

use std::collections::VecDeque;

use bytes::{BufMut as _, Bytes, BytesMut};
use restante_proto::monitoring::health::HistoryPoint;
use restante_proto::wire::frame;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::types::LogId;

/// Number of marks that are kept. A term has two, and each takes about 12 bytes in every checkpoint.
const MARKS_MAX: usize = 2048;
/// The fingerprint of a term until its first entry with commands.
const NO_COMMANDS: u32 = 0;

/// The terms of the applied entries.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lineage {
    /// The entries at which the term or the fingerprint changes, by ascending index.
    marks: VecDeque<HistoryPoint>,
    /// The index of the last applied entry.
    end: u64,
}

/// The point of an entry of which only the id is known.
pub(super) fn point_of(id: LogId) -> HistoryPoint {
    HistoryPoint { index: id.index, term: id.leader_id.term, fingerprint: None }
}

impl Lineage {
    /// Returns the lineage of a state up to `applied`, from the result of [`Self::encode`]. Without a matching one, as in a
    /// checkpoint of release 0.3, it begins at that entry.
    pub fn restore(encoded: &[u8], applied: Option<LogId>) -> Self {
        let Some(applied) = applied.map(point_of) else { return Self::default() };
        let ends_there = |it: &Self| it.tip().is_some_and(|tip| (tip.index, tip.term) == (applied.index, applied.term));
        Self::decode(encoded).filter(ends_there).unwrap_or_else(|| Self { marks: [applied].into(), end: applied.index })
    }

    fn decode(encoded: &[u8]) -> Option<Self> {
        let (content, crc) = encoded.split_last_chunk()?;
        (crc32c::crc32c(content) == u32::from_le_bytes(*crc)).then(|| Some(frame::take(content).ok()?.0))?
    }

    /// Encodes it with a checksum.
    pub fn encode(&self) -> Bytes {
        let mut bytes = BytesMut::new();
        frame::put_postcard(&mut bytes, self);
        bytes.put_u32_le(crc32c::crc32c(&bytes));
        bytes.freeze()
    }

    /// Records the next applied entry, with its `commands` if it has any.
    pub fn record(&mut self, id: LogId, commands: Option<&[u8]>) {
        let point = point_of(id);
        let current = self.marks.back().filter(|last| last.term == point.term);
        let fingerprint = match (current.map(|last| last.fingerprint), commands) {
            (None | Some(Some(NO_COMMANDS)), Some(commands)) => Some((xxh3_64(commands) as u32).max(NO_COMMANDS + 1)),
            (None, None) => Some(NO_COMMANDS),
            (Some(_), _) => None,
        };
        if fingerprint.is_some() {
            if self.marks.len() >= MARKS_MAX {
                self.marks.pop_front();
            }
            self.marks.push_back(HistoryPoint { fingerprint, ..point });
        }
        self.end = point.index;
    }

    /// The last applied entry.
    pub fn tip(&self) -> Option<HistoryPoint> {
        self.marks.back().map(|last| HistoryPoint { index: self.end, ..*last })
    }

    /// Whether this history has `point`. `None` if that lies beyond its end or before its oldest mark, and may fit there.
    pub fn contains(&self, point: HistoryPoint) -> Option<bool> {
        let tip = self.tip()?;
        // Terms never decrease along a log.
        if point.index > tip.index {
            return (point.term < tip.term).then_some(false);
        }
        let Some(position) = self.marks.partition_point(|mark| mark.index <= point.index).checked_sub(1) else {
            return (point.term > self.marks.front()?.term).then_some(false);
        };
        let own = self.marks[position];
        Some(own.term == point.term && own.fingerprint.zip(point.fingerprint).is_none_or(|(own, other)| own == other))
    }

    /// Whether the two histories cannot both be parts of one log.
    pub fn conflicts_with(&self, other: &Self) -> bool {
        let lacks_tip = |one: &Self, of: &Self| of.tip().and_then(|tip| one.contains(tip)) == Some(false);
        lacks_tip(self, other) || lacks_tip(other, self)
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::raft::CommittedLeaderId;

    pub fn id(term: u64, index: u64) -> LogId {
        LogId { leader_id: CommittedLeaderId { term }, index }
    }

    /// Builds a history from terms: the number, the commands of its leader, and the count of entries. The first has no commands.
    pub fn history(terms: &[(u64, &str, u64)]) -> Lineage {
        let mut lineage = Lineage::default();
        lineage.record(id(0, 0), None);
        for (term, commands, count) in terms {
            for position in 0..*count {
                lineage.record(id(*term, lineage.end + 1), (position > 0).then_some(commands.as_bytes()));
            }
        }
        lineage
    }

    #[test]
    fn history_conflicts_with_none_of_its_beginnings() {
        let whole = history(&[(1, "a", 5), (3, "b", 1), (4, "c", 9)]);
        for part in
            [&[(1, "a", 1)][..], &[(1, "a", 2)], &[(1, "a", 5), (3, "b", 1)], &[(1, "a", 5), (3, "", 1), (4, "c", 3)]]
        {
            let part = history(part);
            assert!(!whole.conflicts_with(&part));
            assert_eq!((whole.contains(part.tip().unwrap()), part.contains(whole.tip().unwrap())), (Some(true), None));
        }
    }

    #[test]
    fn fork_is_found_whatever_the_lengths_and_terms() {
        let old = history(&[(1, "a", 5), (3, "b", 20)]);
        for (term, count) in [2, 3, 4].into_iter().flat_map(|term| [2, 20, 1000].map(|count| (term, count))) {
            for common in [3, 5] {
                let new = history(&[(1, "a", common), (term, "c", count)]);
                assert!(old.conflicts_with(&new) && new.conflicts_with(&old), "{term} {count} {common}");
            }
        }
    }

    #[test]
    fn lineage_that_begins_within_a_term_compares_only_terms() {
        let mut upgraded = Lineage::restore(&[], Some(id(3, 10)));
        upgraded.record(id(3, 11), Some(b"not the first"));
        assert!(!upgraded.conflicts_with(&history(&[(1, "a", 5), (3, "b", 20)])));
        assert!(upgraded.conflicts_with(&history(&[(1, "a", 5), (4, "b", 20)])));
        assert_eq!([1, 4].map(|term| upgraded.contains(point_of(id(term, 4)))), [None, Some(false)]);
    }

    #[test]
    fn only_an_intact_lineage_of_the_same_state_is_restored() {
        let lineage = history(&[(1, "a", 5)]);
        let mut encoded = lineage.encode().to_vec();
        assert_eq!(Lineage::restore(&encoded, Some(id(1, 5))), lineage);
        assert_eq!(Lineage::restore(&encoded, Some(id(1, 6))), Lineage::restore(&[], Some(id(1, 6))));
        encoded[3] ^= 1;
        assert_eq!(Lineage::restore(&encoded, Some(id(1, 5))), Lineage::restore(&[], Some(id(1, 5))));
    }

    #[test]
    fn oldest_terms_are_forgotten() {
        let lineage = history(&Vec::from_iter((1..2000).map(|term| (term, "a", 2))));
        assert_eq!((lineage.marks.len(), lineage.contains(point_of(id(1, 2)))), (MARKS_MAX, None));
    }
}
