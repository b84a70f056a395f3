//! Checks Raft's invariants from the servers' log and vote events:
//!
//! * Each term has at most one leader. Each replica votes once per term, and its vote never goes back, even across
//!   restarts.
//! * A synced entry survives a restart. A committed entry is truncated only from a log that conflicts with a later
//!   committed entry. All servers apply the same entry at an index and reach the same state.
//! * An entry is applied only after a majority has synced it. A process applies each index once, in order.
//! * There is only one cluster, unless the previous one committed nothing.
//! * A new leader has every entry committed in earlier terms.
//!
//! These are the properties of figure 3 in the Raft paper, plus its requirements on stable storage. Disks are
//! identified by replica id, so a disk that lost its data counts as a new one.

mod expected_disk;
mod progress;

use std::collections::BTreeMap;

use restante_runtime::event::{EntryRun, Event, LogState, Vote};

pub(crate) use self::expected_disk::ExpectedDisk;

/// One replica's disk, across all restarts of its server.
#[derive(Debug, Clone, Default)]
struct Disk {
    host: String,
    /// The term, the candidate, and whether the candidate is known to be elected.
    vote: (u64, u64, bool),
    /// The term of each entry that was appended and not truncated.
    log: BTreeMap<u64, u64>,
    /// Index of the last synced entry.
    durable: u64,
    /// A truncation after this index is in progress, so later entries may or may not exist.
    truncating: Option<u64>,
    /// The index of every truncation so far, recorded when it starts.
    truncations: Vec<u64>,
    /// A snapshot or purge covers all entries up to this index.
    compacted: u64,
    /// The disk was rolled back to an older copy and has not been opened since.
    rolled_back: bool,
    /// The last index applied by the current process.
    applied: Option<u64>,
    /// A snapshot was just installed, so the next applied index may jump.
    installed: bool,
}

impl Disk {
    fn has(&self, index: u64, term: u64) -> bool {
        index <= self.compacted || self.log.get(&index) == Some(&term)
    }

    fn has_synced(&self, index: u64, term: u64) -> bool {
        index <= self.compacted || (index <= self.durable && self.log.get(&index) == Some(&term))
    }

    /// Checks the log and vote that a starting process found.
    fn opened(&mut self, log: &LogState) -> Result<(), String> {
        let LogState { last_index: last, last_term: term, purged, .. } = *log;
        let vote = (log.vote.term, log.vote.candidate);
        let leads = log.vote.elected;
        if std::mem::take(&mut self.rolled_back) {
            self.vote = (0, 0, false);
            self.durable = 0;
            self.truncating = None;
        }
        let host = &self.host;
        let durable = self.truncating.take().map_or(self.durable, |after| after.min(self.durable));
        if last < durable {
            return Err(format!("{host} had synced its log up to {durable}, but it ends at {last} after a restart"));
        }
        let known = self.log.get(&last).filter(|_| last == durable && last > purged);
        if let Some(known) = known.filter(|known| **known != term) {
            return Err(format!(
                "{host} had synced entry {last} with term {known}, but after a restart it has term {term}"
            ));
        }
        let (voted, candidate, led) = self.vote;
        // The vote may have been replaced by one for the term's elected leader just before the crash, without an event.
        let elected = leads && !led;
        if vote.0 < voted || (vote.0 == voted && vote.1 != candidate && voted > 0 && !elected) {
            let (now, candidate_now) = vote;
            return Err(format!(
                "{host} had voted for {candidate} in term {voted}, but after a restart its vote is \
                     for {candidate_now} in term {now}"
            ));
        }
        self.vote = (vote.0, vote.1, leads || (led && vote == (voted, candidate)));
        self.log.split_off(&(last + 1));
        self.log.insert(last, term);
        self.durable = last;
        self.compacted = self.compacted.max(purged);
        Ok(())
    }
}

/// A membership entry and its voter sets, each of which needs a majority.
#[derive(Debug)]
struct Membership {
    index: u64,
    term: u64,
    voters: Vec<Vec<u64>>,
}

/// An entry that some server has applied.
#[derive(Debug)]
struct Committed {
    term: u64,
    /// The entry was committed in this term or earlier. This can be later than the entry's own term: a leader of a term
    /// in between need not have the entry, and may learn of its election late.
    by: u64,
    /// The state digest after the entry.
    digest: u64,
    host: String,
}

/// Checks Raft's invariants over the events of all servers.
#[derive(Debug, Default)]
pub(crate) struct RaftChecker {
    /// The id of the cluster being checked.
    cluster: Option<u128>,
    disks: BTreeMap<u64, Disk>,
    /// The replica id that each host currently runs.
    running: BTreeMap<String, u64>,
    memberships: Vec<Membership>,
    leaders: BTreeMap<u64, u64>,
    committed: BTreeMap<u64, Committed>,
}

impl RaftChecker {
    /// Checks one event from a host.
    ///
    /// # Errors
    /// Describes the violated invariant.
    pub(crate) fn read(&mut self, host: &str, event: &Event) -> Result<(), String> {
        let running = self.running.get(host).copied();
        let id = || running.ok_or_else(|| format!("{host} reported {} before its replica id", event.kind()));
        match *event {
            Event::ReplicaStarted { replica_id, cluster, .. } => self.started(host, replica_id, cluster)?,
            Event::LogOpened(ref log) => self.disk(id()?).opened(log)?,
            Event::LogAppended(ref runs) => {
                let log = &mut self.disk(id()?).log;
                for &EntryRun { first, last, term } in runs {
                    log.split_off(&first);
                    log.extend((first..=last).map(|index| (index, term)));
                }
            }
            Event::MembershipAppended { index, term, ref voters }
                if !self.memberships.iter().any(|known| known.index == index && known.term == term) =>
            {
                self.memberships.push(Membership { index, term, voters: voters.clone() });
            }
            Event::LogSynced { last } => {
                let disk = self.disk(id()?);
                disk.durable = disk.durable.max(last);
            }
            Event::LogTruncating { after } => {
                let disk = self.disk(id()?);
                disk.truncating = Some(after);
                disk.truncations.push(after);
            }
            Event::LogTruncated { after } => self.truncated(id()?, after)?,
            // A purge is covered by a checkpoint, which may be ahead of the synced log.
            Event::LogPurged { up_to } => {
                let disk = self.disk(id()?);
                disk.compacted = disk.compacted.max(up_to);
            }
            Event::Voted(vote) => self.voted(id()?, vote)?,
            Event::SnapshotInstalled { index, .. } => {
                let disk = self.disk(id()?);
                disk.compacted = disk.compacted.max(index);
                disk.installed = true;
            }
            Event::Applied { index, term, digest } => self.applied(id()?, index, term, digest)?,
            _ => {}
        }
        Ok(())
    }

    /// Returns what a restart of `host` must find now, or `None` if it is not a member.
    pub(crate) fn known(&self, host: &str) -> Option<ExpectedDisk> {
        let replica_id = *self.running.get(host)?;
        Some(ExpectedDisk { replica_id, disk: self.disks.get(&replica_id)?.clone() })
    }

    /// Records that a fault rolled back the host's disk, so the server is not blamed for the lost state.
    pub(crate) fn mark_rolled_back(&mut self, host: &str) {
        self.disks.values_mut().filter(|disk| disk.host == host).for_each(|disk| disk.rolled_back = true);
    }

    /// The state digest after entry `index`, if any server has applied it.
    pub(crate) fn digest_at(&self, index: u64) -> Option<u64> {
        self.committed.get(&index).map(|known| known.digest)
    }

    /// Whether any server has applied the entry with this index and term.
    pub(crate) fn is_committed(&self, index: u64, term: u64) -> bool {
        self.committed.get(&index).is_some_and(|known| known.term == term)
    }

    fn disk(&mut self, id: u64) -> &mut Disk {
        self.disks.entry(id).or_default()
    }

    fn started(&mut self, host: &str, id: u64, cluster: u128) -> Result<(), String> {
        // If an initial server loses its disk before the others learn of the cluster, a new cluster with the same
        // replica ids is bootstrapped.
        if self.cluster != Some(cluster) {
            if let Some((index, one)) = self.committed.first_key_value() {
                return Err(format!(
                    "{host} belongs to a different cluster than {}, which has applied entry {index}",
                    one.host
                ));
            }
            *self = Self { cluster: Some(cluster), ..Self::default() };
        }
        self.running.insert(host.to_owned(), id);
        let disk = self.disk(id);
        if disk.host.is_empty() {
            host.clone_into(&mut disk.host);
        } else if disk.host != host {
            return Err(format!("both {} and {host} run replica {id}", disk.host));
        }
        disk.applied = None;
        Ok(())
    }

    fn truncated(&mut self, id: u64, after: u64) -> Result<(), String> {
        let cut = self.disk(id).log.split_off(&(after + 1));
        let disk = self.disk(id);
        disk.durable = disk.durable.min(after);
        disk.truncating = None;
        let host = disk.host.clone();
        // A follower whose log conflicts with a snapshot's last entry truncates all that it does not know to be
        // committed. That loses nothing: a majority without this follower has synced the committed entry that it
        // conflicts with, and so all earlier ones. Therefore only the last entry with a known outcome matters.
        let last = cut.iter().rev().find_map(|(index, term)| Some((index, *term, self.committed.get(index)?.term)));
        match last {
            Some((index, term, committed)) if term == committed => {
                Err(format!("{host} truncated entry {index} of term {term}, which was committed"))
            }
            _ => Ok(()),
        }
    }

    fn voted(&mut self, id: u64, vote: Vote) -> Result<(), String> {
        let Vote { term, candidate, elected: leads } = vote;
        let disk = self.disk(id);
        let before = std::mem::replace(&mut disk.vote, (term, candidate, leads));
        let host = disk.host.clone();
        if term < before.0 {
            return Err(format!("{host} had voted in term {}, but went back to term {term}", before.0));
        }
        // A vote may change within a term only from an unelected candidate to the elected leader.
        if term == before.0 && candidate != before.1 && (before.2 || !leads) {
            return Err(format!("{host} votes for {candidate} in term {term}, but had voted for {}", before.1));
        }
        if !leads {
            return Ok(());
        }
        let leader = *self.leaders.entry(term).or_insert(candidate);
        if leader != candidate {
            return Err(format!("the leader of term {term} is {leader}, but {host} follows {candidate}"));
        }
        let Some(disk) = self.disks.get(&candidate).filter(|_| candidate == id) else { return Ok(()) };
        let earlier = self.committed.iter().filter(|(_, one)| one.by < term);
        for (index, one) in earlier {
            if !disk.has(*index, one.term) {
                return Err(format!(
                    "{host} leads in term {term} without entry {index} of term {}, which {} has applied",
                    one.term, one.host
                ));
            }
        }
        Ok(())
    }

    fn applied(&mut self, id: u64, index: u64, term: u64, digest: Option<u64>) -> Result<(), String> {
        let disk = self.disk(id);
        let host = disk.host.clone();
        let installed = std::mem::take(&mut disk.installed);
        match disk.applied.replace(index) {
            Some(before) if index <= before => {
                return Err(format!("{host} applies entry {index} again after entry {before}"));
            }
            Some(before) if index > before + 1 && !installed => {
                return Err(format!("{host} applies entry {index} right after {before}"));
            }
            _ => {}
        }
        if let Some(known) = self.committed.get(&index) {
            let digest = digest.unwrap_or(known.digest);
            if known.term != term || known.digest != digest {
                return Err(format!(
                    "entry {index} has term {} and digest {:016x} on {}, but term {term} and digest \
                         {digest:016x} on {host}",
                    known.term, known.digest, known.host
                ));
            }
            return Ok(());
        }
        if !self.is_on_a_majority(index, term) {
            let have: Vec<&str> =
                self.disks.values().filter(|disk| disk.has_synced(index, term)).map(|d| &*d.host).collect();
            return Err(format!("{host} applies entry {index} of term {term}, which only {} synced", have.join(", ")));
        }
        let digest = digest.ok_or_else(|| format!("{host} is the first to apply entry {index}, but has no digest"))?;
        let by = term.max(self.disk(id).vote.0);
        self.committed.insert(index, Committed { term, by, digest, host });
        Ok(())
    }

    /// Whether a majority has synced the entry under any membership that can be in force: the last committed one or a
    /// later one.
    fn is_on_a_majority(&self, index: u64, term: u64) -> bool {
        let is_committed = |one: &&Membership| match self.committed.get(&one.index) {
            Some(known) => known.term == one.term,
            None => one.index == index && one.term == term,
        };
        let last = self.memberships.iter().filter(|one| one.index <= index).filter(is_committed).map(|one| one.index);
        let last = last.max().unwrap_or(0);
        let mut possible = self.memberships.iter().filter(|one| one.index >= last);
        let holds = |id: &&u64| self.disks.get(id).is_some_and(|disk| disk.has_synced(index, term));
        let majority = |voters: &Vec<u64>| voters.iter().filter(holds).count() > voters.len() / 2;
        possible.any(|one| one.voters.iter().all(majority))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checkers::fixtures::Op::*;
    use crate::checkers::fixtures::Step;
    use crate::scenario::{Recovery, StateDigest};

    /// Feeds one event to the checker.
    fn feed(raft: &mut RaftChecker, (host, op): &Step) -> Result<(), String> {
        raft.read(host, &op.event())
    }

    fn read(steps: &[Step]) -> Result<(), String> {
        let mut raft = RaftChecker::default();
        steps.iter().try_for_each(|line| feed(&mut raft, line))
    }

    const BOOTSTRAPPED: [Step; 12] = [
        ("a", Started(1, 1)),
        ("b", Started(2, 1)),
        ("c", Started(3, 1)),
        ("a", Appended(0, 0, 0)),
        ("a", Voters(0, 0, &[&[1, 2, 3]])),
        ("a", Synced(0)),
        ("b", Appended(0, 0, 0)),
        ("b", Synced(0)),
        ("a", VotedFor(1, 1)),
        ("b", VotedFor(1, 1)),
        ("a", Follows(1, 1)),
        ("b", Follows(1, 1)),
    ];

    fn after_bootstrap(steps: &[Step]) -> Result<(), String> {
        read(&[&BOOTSTRAPPED, steps].concat())
    }

    fn assert_violation(steps: &[Step], expected: &str) {
        let error = after_bootstrap(steps).expect_err(expected);
        assert!(error.contains(expected), "{error}");
    }

    #[test]
    fn only_a_rolled_back_disk_may_lose_state() {
        let mut raft = RaftChecker::default();
        BOOTSTRAPPED.iter().for_each(|line| feed(&mut raft, line).unwrap());
        raft.mark_rolled_back("b");
        let mut starts = |host| feed(&mut raft, &(host, Opened(0, 0, 0, 0)));
        assert_eq!(starts("b"), Ok(()));
        assert!(starts("a").unwrap_err().contains("had voted for 1 in term 1"));
    }

    #[test]
    fn restart_preserves_reported_state() {
        let mut raft = RaftChecker::default();
        let events = [
            ("a", Appended(1, 3, 1)),
            ("b", Appended(1, 2, 1)),
            ("a", Synced(3)),
            ("b", Synced(2)),
            ("a", Applied(0, 0, 0)),
            ("a", Applied(1, 1, 10)),
        ];
        for line in BOOTSTRAPPED.iter().chain(&events) {
            feed(&mut raft, line).unwrap();
        }
        let started = |found: &Recovery| raft.known("a").unwrap().check_restart(&raft, found);
        let member = |replica_id, log, (index, digest)| Recovery::Member {
            replica_id,
            log,
            states: vec![StateDigest { index, term: 1, digest }],
            contents: Vec::new(),
        };
        let vote = Vote { term: 1, candidate: 1, elected: true };
        let log = LogState { last_index: 3, last_term: 1, purged: 0, vote };
        assert_eq!(started(&member(1, log, (1, 10))), Ok(()));
        // Committed, but not yet applied by any server.
        assert_eq!(started(&member(1, log, (2, 99))), Ok(()));
        for (found, expected) in [
            (Recovery::Unjoined, "belongs to no cluster"),
            (Recovery::Quarantined("bad checksum".to_owned()), "undamaged data: bad checksum"),
            (member(2, log, (1, 10)), "is 2 now"),
            (member(1, log, (1, 11)), "digest 000000000000000b on a"),
            (member(1, log, (3, 10)), "no majority has synced"),
            (member(1, LogState { last_index: 2, ..log }, (1, 10)), "ends at 2 after a restart"),
            (member(1, LogState { vote: Vote::default(), ..log }, (1, 10)), "had voted for 1 in term 1"),
        ] {
            let error = started(&found).expect_err(expected);
            assert!(error.contains(expected), "{error}");
        }
        // A truncation races with the disk copy, which may show any stage of it. Later restarts must keep what the
        // first one found.
        let mut known = raft.known("a").unwrap();
        feed(&mut raft, &("a", Truncating(1))).unwrap();
        let shorter = |last_index| member(1, LogState { last_index, ..log }, (1, 10));
        assert_eq!(known.check_restart(&raft, &shorter(2)), Ok(()));
        let error = known.check_restart(&raft, &shorter(1)).unwrap_err();
        assert!(error.contains("up to 2, but it ends at 1"), "{error}");
    }

    #[test]
    fn normal_run_is_accepted() {
        let steps = [
            ("a", Appended(1, 2, 1)),
            ("b", Appended(1, 2, 1)),
            ("b", Synced(2)),
            ("a", Synced(2)),
            ("a", Applied(0, 0, 0)),
            ("a", Applied(1, 1, 1)),
            ("b", Applied(0, 0, 0)),
            ("b", Applied(1, 1, 1)),
            // After a restart the server reapplies the entries that its checkpoint lacks.
            ("b", Started(2, 1)),
            ("b", Opened(2, 1, 1, 1)),
            ("b", Applied(1, 1, 1)),
            ("b", Applied(2, 1, 2)),
            // A new leader truncates the old leader's uncommitted entry.
            ("a", Appended(3, 3, 1)),
            ("b", VotedFor(2, 2)),
            ("b", Follows(2, 2)),
            ("a", Follows(2, 2)),
            ("a", Truncated(2)),
            // After a snapshot the applied index may jump.
            ("c", Installed(2)),
            ("c", Applied(2, 1, 2)),
            ("c", BarrierStarted),
        ];
        assert_eq!(after_bootstrap(&steps), Ok(()));
    }

    #[test]
    fn a_term_has_one_leader_and_a_disk_one_vote_in_it() {
        assert_violation(&[("c", Follows(1, 3))], "the leader of term 1 is 1, but c follows 3");
        assert_violation(&[("c", VotedFor(2, 3)), ("c", VotedFor(2, 2))], "had voted for 3");
        assert_violation(&[("b", VotedFor(2, 3)), ("b", VotedFor(1, 1))], "went back");
        assert_violation(&[("b", VotedFor(1, 2))], "had voted for 1");
    }

    #[test]
    fn synced_state_survives_a_restart() {
        let restart = |opened| [("b", Appended(1, 2, 1)), ("b", Synced(2)), ("b", Started(2, 1)), opened];
        assert_eq!(after_bootstrap(&restart(("b", Opened(2, 1, 1, 1)))), Ok(()));
        assert_eq!(after_bootstrap(&restart(("b", Opened(3, 1, 2, 3)))), Ok(()), "a longer log is allowed");
        assert_violation(&restart(("b", Opened(1, 1, 1, 1))), "it ends at 1 after a restart");
        assert_violation(&restart(("b", Opened(2, 9, 1, 1))), "it has term 9");
        assert_violation(&restart(("b", Opened(2, 1, 0, 0))), "its vote is for 0 in term 0");
        assert_violation(&restart(("b", Opened(2, 1, 1, 3))), "its vote is for 3 in term 1");
        // An emptied disk is a new replica.
        let other = [("b", Appended(1, 2, 1)), ("b", Synced(2)), ("b", Started(77, 1))];
        let fresh = ("b", Opened(0, 0, 0, 0));
        assert_eq!(after_bootstrap(&[&other[..], &[fresh]].concat()), Ok(()));
        assert_violation(&[("c", Started(2, 1))], "both b and c run replica 2");
    }

    #[test]
    fn apply_requires_a_synced_quorum() {
        assert_violation(&[("a", Appended(1, 1, 1)), ("a", Synced(1)), ("a", Applied(1, 1, 1))], "which only a synced");
        let unsynced = [("a", Appended(1, 1, 1)), ("a", Synced(1)), ("b", Appended(1, 1, 1))];
        assert_violation(&[&unsynced[..], &[("a", Applied(1, 1, 1))]].concat(), "which only a synced");
        // A joint configuration needs a majority of each voter set.
        let joint = [
            ("a", Appended(1, 1, 1)),
            ("a", Voters(1, 1, &[&[1, 2, 3], &[1, 4, 5]])),
            ("a", Synced(1)),
            ("b", Appended(1, 1, 1)),
            ("b", Synced(1)),
            ("a", Applied(0, 0, 0)),
            ("a", Applied(1, 1, 1)),
        ];
        // The previous membership does not count for the joint entry itself.
        assert_violation(&joint, "which only a, b synced");
    }

    #[test]
    fn committed_entries_are_stable_and_identical() {
        let committed = [
            ("a", Appended(1, 1, 1)),
            ("a", Synced(1)),
            ("b", Appended(1, 1, 1)),
            ("b", Synced(1)),
            ("a", Applied(1, 1, 1)),
        ];
        let then = |steps: &[Step]| [&committed[..], steps].concat();
        assert_violation(&then(&[("b", Truncated(0))]), "which was committed");
        assert_violation(&then(&[("b", Applied(1, 1, 3))]), "digest 0000000000000003 on b");
        assert_violation(&then(&[("b", Applied(1, 2, 1))]), "but term 2");
        assert_violation(&then(&[("c", Follows(2, 3))]), "leads in term 2 without entry 1");
        assert_eq!(after_bootstrap(&then(&[("b", Follows(2, 2))])), Ok(()));
        // An entry committed in term 3 may be missing on a leader of term 2 that learns of its election late.
        let append = &committed[..4];
        let vote = [("a", Follows(3, 1))];
        let later = [append, &vote, &committed[4..], &[("c", Follows(2, 3))]].concat();
        assert_eq!(after_bootstrap(&later), Ok(()));
        assert_eq!(after_bootstrap(&then(&[("c", Purged(1)), ("c", Follows(2, 3))])), Ok(()));
    }

    #[test]
    fn committed_entry_may_be_truncated_only_before_a_committed_conflict() {
        let diverged = [
            ("a", Appended(1, 3, 1)),
            ("a", Synced(3)),
            ("b", Appended(1, 1, 1)),
            ("b", Synced(1)),
            ("b", Applied(1, 1, 1)),
            ("b", Appended(2, 2, 2)),
            ("b", Synced(2)),
        ];
        let then = |steps: &[Step]| [&diverged[..], steps].concat();
        assert_violation(&then(&[("a", Truncated(0))]), "a truncated entry 1 of term 1, which was committed");
        let committed = [("c", Appended(1, 1, 1)), ("c", Appended(2, 2, 2)), ("c", Synced(2)), ("b", Applied(2, 2, 2))];
        let truncates = |host| [then(&committed), vec![(host, Truncated(0))]].concat();
        assert_eq!(after_bootstrap(&truncates("a")), Ok(()));
        assert_violation(&truncates("c"), "c truncated entry 2 of term 2, which was committed");
    }

    #[test]
    fn process_applies_each_index_once_and_in_order() {
        let all = [("a", Appended(1, 3, 1)), ("a", Synced(3)), ("b", Appended(1, 3, 1)), ("b", Synced(3))];
        let then = |steps: &[Step]| [&all[..], steps].concat();
        let once = ("a", Applied(1, 1, 1));
        assert_violation(&then(&[once, once]), "applies entry 1 again after entry 1");
        assert_violation(&then(&[once, ("a", Applied(3, 1, 3))]), "applies entry 3 right after 1");
    }

    #[test]
    fn second_bootstrap_is_allowed_only_before_any_commit() {
        let lost = [("a", Started(1, 1)), ("a", VotedFor(1, 1))];
        let again = [("a", Started(1, 2)), ("a", Opened(0, 0, 0, 0))];
        assert_eq!(read(&[lost, again].concat()), Ok(()));
        let other = ("c", Started(3, 2));
        assert_violation(&[("a", Applied(0, 0, 0)), other], "belongs to a different cluster than a");
    }

    #[test]
    fn event_before_the_replica_id_is_rejected() {
        assert_violation(&[("d", Applied(1, 1, 1))], "before its replica id");
    }
}
