//! Checks what a server recovers from a copy of its disk.

use super::{Disk, RaftChecker};
use crate::scenario::{Recovery, StateDigest};

/// The durable state of a disk at one moment. Every restart from a copy of that disk must preserve it.
#[derive(Debug)]
pub(crate) struct ExpectedDisk {
    pub(super) replica_id: u64,
    pub(super) disk: Disk,
}

impl ExpectedDisk {
    /// Checks the result of the next restart.
    ///
    /// # Errors
    /// Describes the violated invariant.
    pub(crate) fn check_restart(&mut self, raft: &RaftChecker, found: &Recovery) -> Result<(), String> {
        // This state was captured before the step in which the disk was copied, so the log may have been truncated in
        // between.
        if let Some(now) = raft.disks.get(&self.replica_id) {
            let since = now.truncations.iter().skip(self.disk.truncations.len());
            self.disk.truncating = since.copied().chain(self.disk.truncating).min();
            self.disk.truncations.clone_from(&now.truncations);
        }
        let host = &self.disk.host;
        let (replica_id, log, states) = match found {
            Recovery::Unjoined => return Err(format!("{host} had joined, but its disk belongs to no cluster")),
            Recovery::Quarantined(why) => return Err(format!("{host} quarantines undamaged data: {why}")),
            Recovery::Member { replica_id, log, states, .. } => (replica_id, log, states),
        };
        if *replica_id != self.replica_id {
            return Err(format!("the replica id of {host} was {}, but is {replica_id} now", self.replica_id));
        }
        for StateDigest { index, term, digest } in states {
            match raft.committed.get(index) {
                Some(known) if known.term == *term && known.digest == *digest => {}
                Some(known) => {
                    return Err(format!(
                        "entry {index} has term {} and digest {:016x}, but after a restart term {term} and \
                             digest {digest:016x} on {host}",
                        known.term, known.digest
                    ));
                }
                // The state of a restored backup predates every reported entry.
                None if raft.committed.first_key_value().is_some_and(|(first, _)| index < first) => {}
                // Recovery applies entries known to be committed, possibly before any running server has applied them.
                None if raft.is_on_a_majority(*index, *term) => {}
                None => return Err(format!("{host} recovered a state at entry {index}, which no majority has synced")),
            }
        }
        self.disk.opened(log)
    }
}
