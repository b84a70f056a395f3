//! Detects lost, duplicated, reordered and corrupt messages.

use std::collections::BTreeSet;

use super::payload::Id;

/// The messages that one recipient received. Each sender numbers its messages from 0, so a counter and a normally empty
/// set of gaps per sender are enough.
#[derive(Debug, Default)]
pub struct Ledger {
    rows: Vec<Row>,
    /// Distinct messages received.
    pub delivered: u64,
    /// Duplicate copies received.
    pub duplicated: u64,
    /// Messages that arrived after a later one with the same sender and key.
    pub reordered: u64,
    /// Corrupt payloads.
    pub altered: u64,
}

#[derive(Debug, Default, Clone)]
struct Row {
    /// All sequence numbers below this were received, except those in `missing`.
    next: u64,
    missing: BTreeSet<u64>,
    /// The last sequence number of each key. A sender takes its keys in turn.
    last_of_key: Vec<u64>,
}

impl Ledger {
    /// Creates a ledger for an inbox, which keeps the order of each of `senders` senders.
    pub fn new(senders: usize) -> Self {
        Self::with_keys(senders, 1)
    }

    /// Creates a ledger for a queue, which keeps only the order of each sender's `keys`, if there are any.
    pub fn with_keys(senders: usize, keys: usize) -> Self {
        Self { rows: vec![Row { last_of_key: vec![0; keys], ..Row::default() }; senders], ..Self::default() }
    }

    /// Records a message and returns whether it is the first copy.
    pub fn record(&mut self, id: Id) -> bool {
        let Some(row) = self.rows.get_mut(usize::from(id.sender)) else {
            self.altered += 1;
            return false;
        };
        if id.sequence >= row.next {
            row.missing.extend(row.next..id.sequence);
            row.next = id.sequence + 1;
        } else if !row.missing.remove(&id.sequence) {
            self.duplicated += 1;
            return false;
        }
        if let Some(key) = (id.sequence as usize).checked_rem(row.last_of_key.len()) {
            self.reordered += u64::from(row.last_of_key[key] > id.sequence);
            row.last_of_key[key] = row.last_of_key[key].max(id.sequence);
        }
        self.delivered += 1;
        true
    }

    /// Counts how many of `sender`'s first `sent` messages never arrived. Messages in `unacked` are excluded, since
    /// only acked messages are guaranteed.
    pub fn lost(&self, sender: usize, sent: u64, unacked: &BTreeSet<u64>) -> u64 {
        let Some(row) = self.rows.get(sender) else { return 0 };
        let missing = row.missing.iter().filter(|sequence| **sequence < sent);
        let behind = row.next..sent;
        let excused = unacked.iter().filter(|sequence| behind.contains(sequence)).count() as u64;
        let gaps = missing.filter(|sequence| !unacked.contains(sequence)).count() as u64;
        gaps + behind.end.saturating_sub(behind.start) - excused
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(ledger: &mut Ledger, sender: u16, sequences: &[u64]) {
        for sequence in sequences {
            ledger.record(Id { sender, sequence: *sequence });
        }
    }

    #[test]
    fn in_order_deliveries_count_no_faults() {
        let mut ledger = Ledger::new(2);
        record(&mut ledger, 0, &[0, 1, 2]);
        record(&mut ledger, 1, &[0]);
        assert_eq!((ledger.delivered, ledger.duplicated, ledger.reordered, ledger.altered), (4, 0, 0, 0));
        assert_eq!(ledger.lost(0, 3, &BTreeSet::new()), 0);
    }

    #[test]
    fn gaps_and_missing_tail_count_as_lost() {
        let mut ledger = Ledger::new(1);
        record(&mut ledger, 0, &[0, 3]);
        assert_eq!(ledger.lost(0, 6, &BTreeSet::new()), 4, "1, 2, 4 and 5");
        assert_eq!(ledger.lost(0, 6, &BTreeSet::from([1, 5, 9])), 2, "2 and 4");
        record(&mut ledger, 0, &[1]);
        assert_eq!((ledger.lost(0, 4, &BTreeSet::new()), ledger.reordered), (1, 1));
        assert_eq!(Ledger::new(1).lost(0, 7, &BTreeSet::new()), 7);
    }

    #[test]
    fn queue_is_ordered_only_within_a_key() {
        for (keys, reordered) in [(0, 0), (1, 3), (2, 1)] {
            let mut ledger = Ledger::with_keys(1, keys);
            record(&mut ledger, 0, &[3, 0, 2, 1]);
            assert_eq!(ledger.reordered, reordered, "{keys} keys");
        }
    }

    #[test]
    fn duplicates_are_counted() {
        let mut ledger = Ledger::new(1);
        record(&mut ledger, 0, &[0, 1, 1, 0, 4, 2, 2]);
        assert_eq!((ledger.delivered, ledger.duplicated, ledger.reordered), (4, 3, 1));
        record(&mut ledger, 9, &[0]);
        assert_eq!(ledger.altered, 1, "unknown sender");
    }
}
