//! Checks that servers agree on the voters, learners and listed servers at each log index.
//!
//! The Raft membership is stored beside the state, in checkpoints and snapshot metadata, so the state digest does not
//! cover it. An error there stays hidden until a restarted server counts votes. The first server to apply a change
//! defines the expected membership. Other servers must report the same, and a snapshot must carry the membership in
//! force at its index.

use std::collections::{BTreeMap, BTreeSet};

use super::raft::number;

/// Tracks the membership that servers report.
#[derive(Debug, Default)]
pub(crate) struct MembershipChecker {
    /// For each index that changed the membership: the first server to report it, and the result.
    changes: BTreeMap<u64, (String, String)>,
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
    pub(crate) fn read(&mut self, host: &str, kind: &str, detail: &str) -> Result<(), String> {
        match kind {
            "snapshot.installed" => {
                self.installed.insert(host.to_owned());
                Ok(())
            }
            // A process can crash between installing a snapshot and reporting its membership.
            "node" => {
                self.installed.remove(host);
                Ok(())
            }
            "servers" => self.servers(host, detail),
            "apply" => {
                self.applied = self.applied.max(Some(number(detail, "index")?));
                Ok(())
            }
            _ => Ok(()),
        }
    }

    /// Checks a reported membership.
    fn servers(&mut self, host: &str, detail: &str) -> Result<(), String> {
        let read = detail
            .split_once(' ')
            .and_then(|(index, membership)| Some((index.strip_prefix("index=")?.parse().ok()?, membership)));
        let Some((index, membership)) = read else {
            return Err(format!("{host} reported a malformed membership: {detail}"));
        };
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
                self.changes.insert(index, (host.to_owned(), membership.to_owned()));
                Ok(())
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Feeds events to a new checker.
    fn read(lines: &[&str]) -> Result<(), String> {
        let mut members = MembershipChecker::default();
        lines.iter().try_for_each(|line| {
            let (host, rest) = line.split_once(' ').unwrap();
            let (kind, detail) = rest.split_once(' ').unwrap();
            members.read(host, kind, detail)
        })
    }

    fn assert_violation(lines: &[&str], expected: &str) {
        let error = read(lines).expect_err(expected);
        assert!(error.contains(expected), "{error}");
    }

    const CHANGES: [&str; 3] = [
        "a servers index=0 voters=a,b learners= listed=a,b",
        "a servers index=5 voters=a,b learners=c listed=a,b,c",
        "a servers index=9 voters=a,b,c learners= listed=a,b,c",
    ];

    #[test]
    fn repeated_report_is_accepted() {
        assert_eq!(read(&[&CHANGES[..], &[CHANGES[1], "b node incarnation=2", CHANGES[2]]].concat()), Ok(()));
        let later = "b servers index=5 voters=a,b learners=c listed=a,b,c";
        assert_eq!(read(&[&CHANGES[..], &[later]].concat()), Ok(()));
    }

    #[test]
    fn snapshot_carries_the_membership_at_its_index() {
        let installed = "c snapshot.installed index=7";
        let right = "c servers index=7 voters=a,b learners=c listed=a,b,c";
        assert_eq!(read(&[&CHANGES[..], &[installed, right]].concat()), Ok(()));
        let late = "c servers index=12 voters=a,b,c learners= listed=a,b,c";
        assert_eq!(read(&[&CHANGES[..], &["c snapshot.installed index=12", late]].concat()), Ok(()));
        let wrong = "c servers index=7 voters=a,b learners= listed=a,b";
        assert_violation(&[&CHANGES[..], &[installed, wrong]].concat(), "c reports for its snapshot at entry 7");
        let late = "c servers index=12 voters=a,b learners=c listed=a,b,c";
        assert_violation(&[&CHANGES[..], &["c snapshot.installed index=12", late]].concat(), "at entry 9, a reports");
    }

    #[test]
    fn conflicting_membership_is_rejected() {
        let other = "b servers index=5 voters=a,b learners= listed=a,b,c";
        assert_violation(&[&CHANGES[..], &[other]].concat(), "at entry 5, a reports");
    }

    #[test]
    fn a_change_that_the_first_did_not_see_is_rejected() {
        let unseen = "b servers index=7 voters=a,b,d learners= listed=a,b,c";
        assert_violation(&[&CHANGES[..], &[unseen]].concat(), "b reports at entry 7");
        // An unreported change is also detected if it is the last one.
        let last = "b servers index=12 voters=a,b,d learners= listed=a,b,c";
        assert_eq!(
            read(&[&CHANGES[..], &["a apply index=11 term=1", last]].concat()),
            Ok(()),
            "b is the first to apply entry 12"
        );
        assert_violation(&[&CHANGES[..], &["a apply index=12 term=1", last]].concat(), "b reports at entry 12");
    }

    #[test]
    fn malformed_event_is_reported() {
        assert_violation(&["a servers voters=a"], "malformed membership");
    }
}
