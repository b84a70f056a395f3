//! Checks that reads are linearizable: a server must have applied every entry that any server had applied when the read
//! arrived.
//!
//! Clients only notice a stale read if it concerns data that has just changed. This checker inspects every read barrier
//! instead.

use std::collections::BTreeMap;

use restante_runtime::Event;

/// The newest entry that any server has applied.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Newest {
    /// The id of the cluster that the entry belongs to.
    pub cluster: u128,
    /// The entry's index, or 0 if there is none.
    pub index: u64,
    /// The server that applied it first.
    pub host: String,
}

/// Tracks applied indexes and pending read barriers.
#[derive(Debug, Default)]
pub(crate) struct LinearizabilityChecker {
    newest: Newest,
    /// The last index that each server's current process has loaded or applied.
    applied: BTreeMap<String, u64>,
    /// The newest entry at the start of each read barrier, by server and barrier id.
    asked: BTreeMap<(String, u64), Newest>,
}

impl LinearizabilityChecker {
    /// Checks one event from a host.
    ///
    /// # Errors
    /// Fails if a server serves a read from a stale state.
    pub(crate) fn read(&mut self, host: &str, event: &Event) -> Result<(), String> {
        match *event {
            Event::ReplicaStarted { cluster, .. } => self.started(host, cluster),
            Event::StateLoaded { index } => {
                self.applied.insert(host.to_owned(), index);
            }
            Event::Applied { index, .. } => {
                self.applied.insert(host.to_owned(), index);
                if index > self.newest.index {
                    self.newest.index = index;
                    self.newest.host = host.to_owned();
                }
            }
            Event::ReadBarrierStarted { id } => {
                self.asked.insert((host.to_owned(), id), self.newest.clone());
            }
            Event::ReadBarrierPassed { id } => {
                let asked = self.asked.remove(&(host.to_owned(), id));
                let here = self.applied.get(host).copied().unwrap_or(0);
                if let Some(Newest { index, host: other, .. }) = asked.filter(|newest| here < newest.index) {
                    return Err(format!(
                        "{host} served a read at entry {here}, but {other} had applied entry {index} \
                             before the read arrived"
                    ));
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// The newest entry whose effects a client may have seen.
    pub(crate) fn newest(&self) -> &Newest {
        &self.newest
    }

    fn started(&mut self, host: &str, cluster: u128) {
        // If an initial server loses its disk before the first commit, a different cluster is bootstrapped.
        if self.newest.cluster != cluster {
            *self = Self::default();
            self.newest.cluster = cluster;
        }
        self.applied.remove(host);
        self.asked.retain(|(of, _), _| of != host);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checkers::fixtures::Op::*;
    use crate::checkers::fixtures::Step;

    /// Feeds events to a new checker.
    fn read(steps: &[Step]) -> Result<(), String> {
        let mut checker = LinearizabilityChecker::default();
        steps.iter().try_for_each(|(host, op)| checker.read(host, &op.event()))
    }

    const SETUP: [Step; 4] =
        [("a", Started(1, 1)), ("b", Started(1, 1)), ("a", Applied(7, 1, 0)), ("b", Applied(5, 1, 0))];

    fn rejects(steps: &[Step]) {
        let error = read(&[&SETUP, steps].concat()).expect_err("it is stale");
        assert!(error.contains("before the read arrived"), "{error}");
    }

    #[test]
    fn stale_read_is_rejected() {
        rejects(&[("b", BarrierStarted), ("b", BarrierPassed)]);
        rejects(&[("b", BarrierStarted), ("b", Applied(6, 1, 0)), ("b", BarrierPassed)]);
        // A restart resets the applied index.
        rejects(&[("b", Applied(7, 1, 0)), ("b", Started(1, 1)), ("b", BarrierStarted), ("b", BarrierPassed)]);
    }

    #[test]
    fn restarted_server_may_serve_reads_from_a_current_checkpoint() {
        let restart = |index| [("b", Started(1, 1)), ("b", Loaded(index)), ("b", BarrierStarted), ("b", BarrierPassed)];
        assert_eq!(read(&[SETUP, restart(7)].concat()), Ok(()));
        rejects(&restart(5));
    }

    #[test]
    fn up_to_date_read_is_accepted() {
        let good: [&[Step]; 4] = [
            &[("a", BarrierStarted), ("a", BarrierPassed)],
            &[("b", BarrierStarted), ("b", Applied(7, 1, 0)), ("b", BarrierPassed)],
            // Entries applied after the read arrived are not required.
            &[("a", BarrierStarted), ("b", Applied(8, 1, 0)), ("a", BarrierPassed)],
            // Entries of a different cluster are not required.
            &[("b", Started(1, 2)), ("b", BarrierStarted), ("b", BarrierPassed)],
        ];
        for steps in good {
            assert_eq!(read(&[&SETUP, steps].concat()), Ok(()));
        }
    }
}
