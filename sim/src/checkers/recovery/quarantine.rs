//! Checks that a running server quarantines damaged data only when the cluster can spare it: without that server, a
//! majority of the voters is caught up, and a majority is up and is not quarantining its own data.
//!
//! The server asks its peers after it has found the damage. A peer that it counts must therefore have accepted a
//! connection or completed a stream on an open one since then, and must have nearly all entries that the server had applied
//! by then.

use std::collections::{BTreeMap, BTreeSet};

use restante_runtime::{Event, Probe};

use crate::checkers::consensus::raft::RaftChecker;

/// Tracks the replicas that have found damage.
#[derive(Debug, Default)]
pub(crate) struct QuarantineChecker {
    damaged: BTreeMap<u64, Damage>,
    /// Replicas that no longer answer their peers, although their hosts accept connections.
    gone: BTreeSet<u64>,
}

#[derive(Debug)]
struct Damage {
    /// The last index that the replica had applied when it found the damage.
    applied: u64,
    /// The replicas that have accepted a connection or completed a stream since then.
    up: BTreeSet<u64>,
}

impl QuarantineChecker {
    /// Checks one event from a host, after `raft` has read it.
    ///
    /// # Errors
    /// Fails if a server gives up its data while the cluster needs it.
    pub(crate) fn read(&mut self, raft: &RaftChecker, host: &str, event: &Event) -> Result<(), String> {
        let Some(id) = raft.replica_of(host) else { return Ok(()) };
        match event {
            Event::ReplicaStarted { .. } => {
                self.damaged.remove(&id);
                self.gone.remove(&id);
            }
            Event::DamageFound { .. } => {
                self.damaged.insert(id, Damage { applied: raft.applied_by(id), up: BTreeSet::new() });
            }
            Event::ConnectionAccepted { .. } | Event::Probe(Probe::PeerLinkKept) if !self.gone.contains(&id) => {
                for damage in self.damaged.values_mut() {
                    damage.up.insert(id);
                }
            }
            Event::Quarantining { .. } => {
                self.gone.insert(id);
            }
            Event::QuarantineDecided => {
                self.gone.insert(id);
                for damage in self.damaged.values_mut() {
                    damage.up.remove(&id);
                }
                let damage = self.damaged.remove(&id);
                let damage = damage.ok_or_else(|| format!("{host} quarantines its data without reporting damage"))?;
                return damage.check(raft, id).map_err(|why| format!("{host} quarantines its data, but {why}"));
            }
            _ => {}
        }
        Ok(())
    }
}

impl Damage {
    fn check(&self, raft: &RaftChecker, id: u64) -> Result<(), String> {
        let memberships = raft.voters_since(self.applied);
        // The log of a restored cluster starts without a membership entry.
        let Some(latest) = memberships.last() else { return Ok(()) };
        let has_majority = |counts: &dyn Fn(u64) -> bool| {
            let others =
                |voters: &BTreeSet<u64>| voters.iter().filter(|other| **other != id && counts(**other)).count();
            memberships.iter().any(|voters| others(voters) > voters.len() / 2)
        };
        if !has_majority(&|other| self.up.contains(&other)) {
            return Err(format!("of the voters {latest:?} only {:?} have been up since it found the damage", self.up));
        }
        if !has_majority(&|other| raft.is_caught_up(other, self.applied)) {
            return Err(format!("no majority of the voters {latest:?} has caught up with entry {}", self.applied));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checkers::fixtures::Op::*;
    use crate::checkers::fixtures::{Step, three_voters};

    const C_CATCHES_UP: [Step; 1] = [("c", Installed(100))];

    fn read(parts: &[&[Step]]) -> Result<(), String> {
        let mut raft = RaftChecker::default();
        let mut checker = QuarantineChecker::default();
        three_voters().iter().chain(&parts.concat()).try_for_each(|(host, op)| {
            raft.read(host, &op.event())?;
            checker.read(&raft, host, &op.event())
        })
    }

    #[test]
    fn quarantine_needs_a_majority_that_is_up_and_caught_up() {
        let quarantine = [("a", FoundDamage), ("b", Accepted), ("c", Accepted), ("a", Leaves)];
        assert_eq!(read(&[&C_CATCHES_UP, &quarantine]), Ok(()));
        assert!(read(&[&quarantine]).is_err_and(|why| why.contains("caught up with entry 100")));
        let c_is_down = [("c", Accepted), ("a", FoundDamage), ("b", Accepted), ("a", Leaves)];
        assert!(read(&[&C_CATCHES_UP, &c_is_down]).is_err_and(|why| why.contains("only {2} have been up")));
        assert!(read(&[&[("a", Leaves)]]).is_err_and(|why| why.contains("without reporting damage")));
    }

    #[test]
    fn two_damaged_servers_of_three_do_not_both_quarantine() {
        let both = [("a", FoundDamage), ("b", FoundDamage), ("a", Accepted), ("b", Accepted), ("c", Accepted)];
        assert_eq!(read(&[&C_CATCHES_UP, &both, &[("a", Leaves)]]), Ok(()));
        assert!(read(&[&C_CATCHES_UP, &both, &[("a", Leaves), ("a", Accepted), ("b", Leaves)]]).is_err());
    }
}
