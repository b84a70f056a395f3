//! Checks that servers agree on the voters, learners and listed servers at each log index.
//!
//! The Raft membership is stored beside the state, in checkpoints and snapshot metadata, so the state digest does not
//! cover it. An error there stays hidden until a restarted server counts votes. The first server to apply a change
//! defines the expected membership. Other servers must report the same, and a snapshot must carry the membership in
//! force at its index.

use std::collections::{BTreeMap, BTreeSet};

use restante_runtime::event::{Event, ServerSet};

/// Tracks the membership that servers report.
#[derive(Debug, Default)]
pub(crate) struct MembershipChecker {
    /// For each index that changed the membership: the first server to report it, and the result.
    changes: BTreeMap<u64, (String, ServerSet)>,
    /// Hosts that have installed a snapshot but not yet reported its membership.
    installed: BTreeSet<String>,
    /// The highest index that any server has applied. All changes up to it have been reported.
    applied: Option<u64>,
}

impl MembershipChecker {
    /// Checks one event from a host.
    ///
    /// # Errors
    /// Fails if two servers disagree.
    pub(crate) fn read(&mut self, host: &str, event: &Event) -> Result<(), String> {
        match *event {
            Event::SnapshotInstalled { .. } => {
                self.installed.insert(host.to_owned());
                Ok(())
            }
            // A process can crash between installing a snapshot and reporting its membership.
            Event::ReplicaStarted { .. } => {
                self.installed.remove(host);
                Ok(())
            }
            // A declared level is no change of the membership. The digest covers it.
            Event::Servers { index, ref servers } => {
                self.servers(host, index, &ServerSet { common_level: 0, ..servers.clone() })
            }
            Event::Applied { index, .. } => {
                self.applied = self.applied.max(Some(index));
                Ok(())
            }
            _ => Ok(()),
        }
    }

    /// Checks a reported membership.
    fn servers(&mut self, host: &str, index: u64, membership: &ServerSet) -> Result<(), String> {
        let installed = self.installed.remove(host);
        let is_known = installed || self.applied >= Some(index) || self.changes.range(index + 1..).next().is_some();
        let known =
            if is_known { self.changes.range(..=index).next_back() } else { self.changes.get_key_value(&index) };
        match known {
            Some((at, (other, known))) if known != membership => {
                let how = if installed { "for its snapshot at" } else { "at" };
                Err(format!(
                    "membership mismatch: at entry {at}, {other} reports {known}, but {host} reports \
                     {how} entry {index} {membership}"
                ))
            }
            None if !installed => {
                self.changes.insert(index, (host.to_owned(), membership.clone()));
                Ok(())
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checkers::fixtures::Op::*;
    use crate::checkers::fixtures::Step;

    /// Feeds events to a new checker.
    fn read(steps: &[Step]) -> Result<(), String> {
        let mut members = MembershipChecker::default();
        steps.iter().try_for_each(|(host, op)| members.read(host, &op.event()))
    }

    fn assert_violation(steps: &[Step], expected: &str) {
        let error = read(steps).expect_err(expected);
        assert!(error.contains(expected), "{error}");
    }

    const CHANGES: [Step; 3] =
        [("a", Servers(0, "ab", "", "ab")), ("a", Servers(5, "ab", "c", "abc")), ("a", Servers(9, "abc", "", "abc"))];

    #[test]
    fn repeated_report_is_accepted() {
        assert_eq!(read(&[&CHANGES[..], &[CHANGES[1], ("b", Started(2, 1)), CHANGES[2]]].concat()), Ok(()));
        let later = ("b", Servers(5, "ab", "c", "abc"));
        assert_eq!(read(&[&CHANGES[..], &[later]].concat()), Ok(()));
    }

    #[test]
    fn snapshot_carries_the_membership_at_its_index() {
        let installed = ("c", Installed(7));
        let right = ("c", Servers(7, "ab", "c", "abc"));
        assert_eq!(read(&[&CHANGES[..], &[installed, right]].concat()), Ok(()));
        let late = ("c", Servers(12, "abc", "", "abc"));
        assert_eq!(read(&[&CHANGES[..], &[("c", Installed(12)), late]].concat()), Ok(()));
        let wrong = ("c", Servers(7, "ab", "", "ab"));
        assert_violation(&[&CHANGES[..], &[installed, wrong]].concat(), "c reports for its snapshot at entry 7");
        let late = ("c", Servers(12, "ab", "c", "abc"));
        assert_violation(&[&CHANGES[..], &[("c", Installed(12)), late]].concat(), "at entry 9, a reports");
    }

    #[test]
    fn conflicting_membership_is_rejected() {
        let other = ("b", Servers(5, "ab", "", "abc"));
        assert_violation(&[&CHANGES[..], &[other]].concat(), "at entry 5, a reports");
    }

    #[test]
    fn a_change_that_the_first_did_not_see_is_rejected() {
        let unseen = ("b", Servers(7, "abd", "", "abc"));
        assert_violation(&[&CHANGES[..], &[unseen]].concat(), "b reports at entry 7");
        // An unreported change is also detected if it is the last one.
        let last = ("b", Servers(12, "abd", "", "abc"));
        assert_eq!(
            read(&[&CHANGES[..], &[("a", Applied(11, 1, 0)), last]].concat()),
            Ok(()),
            "b is the first to apply entry 12"
        );
        assert_violation(&[&CHANGES[..], &[("a", Applied(12, 1, 0)), last]].concat(), "b reports at entry 12");
    }
}
