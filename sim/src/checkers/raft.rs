//! Checks Raft's invariants from the servers' log and vote events:
//!
//! * Each term has at most one leader. Each replica votes once per term, and its vote never goes back, even across
//!   restarts.
//! * A synced entry survives a restart. A committed entry is never truncated. All servers apply the same entry at an
//!   index and reach the same state.
//! * An entry is applied only after a majority has synced it. A process applies each index once, in order.
//! * There is only one cluster, unless the previous one committed nothing.
//! * A new leader has every entry committed in earlier terms.
//!
//! These are the properties of figure 3 in the Raft paper, plus its requirements on stable storage. Disks are
//! identified by replica id, so a disk that lost its data counts as a new one.

mod expected_disk;

use std::collections::BTreeMap;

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
    fn opened(&mut self, detail: &str) -> Result<(), String> {
        let (last, term) = (number(detail, "last")?, number(detail, "term")?);
        let vote = (number(detail, "vote")?, number(detail, "for")?);
        let purged = number(detail, "purged")?;
        if std::mem::take(&mut self.rolled_back) {
            (self.vote, self.durable, self.truncating) = ((0, 0, false), 0, None);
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
        let leads = field(detail, "committed") == Some("true");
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
    digest: String,
    host: String,
}

/// Checks Raft's invariants over the events of all servers.
#[derive(Debug, Default)]
pub(crate) struct RaftChecker {
    /// The id of the cluster being checked.
    cluster: Option<String>,
    disks: BTreeMap<u64, Disk>,
    /// The replica id that each host currently runs.
    running: BTreeMap<String, u64>,
    memberships: Vec<Membership>,
    leaders: BTreeMap<u64, u64>,
    committed: BTreeMap<u64, Committed>,
}

/// Returns the value of a `name=value` field.
pub(super) fn field<'a>(detail: &'a str, name: &str) -> Option<&'a str> {
    detail.split(' ').find_map(|word| word.strip_prefix(name)?.strip_prefix('='))
}

pub(super) fn number(detail: &str, name: &str) -> Result<u64, String> {
    field(detail, name)
        .and_then(|value| value.parse().ok())
        .ok_or_else(|| format!("no numeric field {name} in {detail:?}"))
}

impl RaftChecker {
    /// Checks one event from a host.
    ///
    /// # Errors
    /// Describes the violated invariant.
    pub(crate) fn read(&mut self, host: &str, kind: &str, detail: &str) -> Result<(), String> {
        match kind {
            "node" => return self.started(host, number(detail, "incarnation")?, field(detail, "cluster")),
            "log.opened" | "log.append" | "log.membership" | "log.durable" | "log.truncating" | "log.truncated"
            | "log.purged" | "vote" | "apply" | "install" => {}
            _ => return Ok(()),
        }
        let Some(id) = self.running.get(host).copied() else {
            return Err(format!("{host} reported {kind} before its replica id"));
        };
        match kind {
            "log.opened" => self.disk(id).opened(detail),
            "log.append" => self.append(id, detail),
            "log.membership" => self.membership(detail),
            "log.durable" => {
                let last = number(detail, "last")?;
                let disk = self.disk(id);
                disk.durable = disk.durable.max(last);
                Ok(())
            }
            "log.truncating" => {
                let (after, disk) = (number(detail, "after")?, self.disk(id));
                disk.truncating = Some(after);
                disk.truncations.push(after);
                Ok(())
            }
            "log.truncated" => self.truncated(id, number(detail, "after")?),
            // A purge is covered by a checkpoint, which may be ahead of the synced log.
            "log.purged" => {
                let up_to = number(detail, "up_to")?;
                let disk = self.disk(id);
                disk.compacted = disk.compacted.max(up_to);
                Ok(())
            }
            "vote" => self.voted(id, detail),
            "install" => {
                let index = number(detail, "index")?;
                let disk = self.disk(id);
                disk.compacted = disk.compacted.max(index);
                disk.installed = true;
                Ok(())
            }
            _ => self.applied(id, detail),
        }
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
    pub(crate) fn digest_at(&self, index: u64) -> Option<String> {
        self.committed.get(&index).map(|known| known.digest.clone())
    }

    /// Whether any server has applied the entry with this index and term.
    pub(crate) fn is_committed(&self, index: u64, term: u64) -> bool {
        self.committed.get(&index).is_some_and(|known| known.term == term)
    }

    fn disk(&mut self, id: u64) -> &mut Disk {
        self.disks.entry(id).or_default()
    }

    fn started(&mut self, host: &str, id: u64, cluster: Option<&str>) -> Result<(), String> {
        // If an initial server loses its disk before the others learn of the cluster, a new cluster with the same
        // replica ids is bootstrapped.
        if let Some(cluster) = cluster.filter(|cluster| self.cluster.as_deref() != Some(*cluster)) {
            if let Some((index, one)) = self.committed.first_key_value() {
                return Err(format!(
                    "{host} belongs to a different cluster than {}, which has applied entry {index}",
                    one.host
                ));
            }
            *self = Self { cluster: Some(cluster.to_owned()), ..Self::default() };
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

    /// Records appended entries, given as runs with the same term.
    fn append(&mut self, id: u64, detail: &str) -> Result<(), String> {
        for run in detail.split(' ') {
            let parts = run.split_once('@').and_then(|(range, term)| {
                let (first, last) = range.split_once("..")?;
                Some((first.parse::<u64>().ok()?, last.parse::<u64>().ok()?, term.parse::<u64>().ok()?))
            });
            let Some((first, last, term)) = parts else { return Err(format!("no entries in {detail:?}")) };
            let log = &mut self.disk(id).log;
            log.split_off(&first);
            log.extend((first..=last).map(|index| (index, term)));
        }
        Ok(())
    }

    /// Records a membership entry.
    fn membership(&mut self, detail: &str) -> Result<(), String> {
        let (index, term) = (number(detail, "index")?, number(detail, "term")?);
        let lists = field(detail, "voters").unwrap_or_default().split(';');
        let voters = lists.map(|list| list.split(',').filter_map(|id| id.parse().ok()).collect()).collect();
        if !self.memberships.iter().any(|known| known.index == index && known.term == term) {
            self.memberships.push(Membership { index, term, voters });
        }
        Ok(())
    }

    fn truncated(&mut self, id: u64, after: u64) -> Result<(), String> {
        let cut = self.disk(id).log.split_off(&(after + 1));
        let disk = self.disk(id);
        disk.durable = disk.durable.min(after);
        disk.truncating = None;
        let host = disk.host.clone();
        let lost = cut.iter().find(|(index, term)| self.committed.get(index).is_some_and(|one| one.term == **term));
        match lost {
            Some((index, term)) => Err(format!("{host} truncated entry {index} of term {term}, which was committed")),
            None => Ok(()),
        }
    }

    fn voted(&mut self, id: u64, detail: &str) -> Result<(), String> {
        let (term, candidate) = (number(detail, "term")?, number(detail, "for")?);
        let leads = field(detail, "committed") == Some("true");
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

    fn applied(&mut self, id: u64, detail: &str) -> Result<(), String> {
        let (index, term) = (number(detail, "index")?, number(detail, "term")?);
        let digest = field(detail, "digest").unwrap_or_default();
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
            if known.term != term || known.digest != digest {
                return Err(format!(
                    "entry {index} has term {} and digest {} on {}, but term {term} and digest \
                         {digest} on {host}",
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
        let by = term.max(self.disk(id).vote.0);
        self.committed.insert(index, Committed { term, by, digest: digest.to_owned(), host });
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
    use crate::scenario::{Recovery, StateDigest};

    /// Feeds one event to the checker.
    fn feed(raft: &mut RaftChecker, line: &str) -> Result<(), String> {
        let (host, rest) = line.split_once(' ').unwrap();
        let (kind, detail) = rest.split_once(' ').unwrap();
        raft.read(host, kind, detail)
    }

    fn read(lines: &[&str]) -> Result<(), String> {
        let mut raft = RaftChecker::default();
        lines.iter().try_for_each(|line| feed(&mut raft, line))
    }

    const BOOTSTRAPPED: [&str; 12] = [
        "a node incarnation=1",
        "b node incarnation=2",
        "c node incarnation=3",
        "a log.append 0..0@0",
        "a log.membership index=0 term=0 voters=1,2,3",
        "a log.durable last=0",
        "b log.append 0..0@0",
        "b log.durable last=0",
        "a vote term=1 for=1 committed=false",
        "b vote term=1 for=1 committed=false",
        "a vote term=1 for=1 committed=true",
        "b vote term=1 for=1 committed=true",
    ];

    fn after_bootstrap(lines: &[&str]) -> Result<(), String> {
        read(&[&BOOTSTRAPPED, lines].concat())
    }

    fn assert_violation(lines: &[&str], expected: &str) {
        let error = after_bootstrap(lines).expect_err(expected);
        assert!(error.contains(expected), "{error}");
    }

    #[test]
    fn only_a_rolled_back_disk_may_lose_state() {
        let mut raft = RaftChecker::default();
        BOOTSTRAPPED.iter().for_each(|line| feed(&mut raft, line).unwrap());
        raft.mark_rolled_back("b");
        let mut starts = |host: &str| {
            feed(&mut raft, &format!("{host} log.opened last=0 term=0 vote=0 for=0 committed=false purged=0"))
        };
        assert_eq!(starts("b"), Ok(()));
        assert!(starts("a").unwrap_err().contains("had voted for 1 in term 1"));
    }

    #[test]
    fn restart_preserves_reported_state() {
        let mut raft = RaftChecker::default();
        let events = [
            "a log.append 1..3@1",
            "b log.append 1..2@1",
            "a log.durable last=3",
            "b log.durable last=2",
            "a apply index=0 term=0 digest=0",
            "a apply index=1 term=1 digest=000000000000000a",
        ];
        for line in BOOTSTRAPPED.iter().chain(&events) {
            let mut words = line.splitn(3, ' ');
            let [host, kind, detail] = [(); 3].map(|()| words.next().unwrap());
            raft.read(host, kind, detail).unwrap();
        }
        let started = |found: &Recovery| raft.known("a").unwrap().check_restart(&raft, found);
        let member = |replica_id, log: &str, (index, digest)| Recovery::Member {
            replica_id,
            log: log.to_owned(),
            states: vec![StateDigest { index, term: 1, digest }],
            contents: Vec::new(),
        };
        let log = "last=3 term=1 vote=1 for=1 committed=true purged=0";
        assert_eq!(started(&member(1, log, (1, 10))), Ok(()));
        // Committed, but not yet applied by any server.
        assert_eq!(started(&member(1, log, (2, 99))), Ok(()));
        for (found, expected) in [
            (Recovery::Unjoined, "belongs to no cluster"),
            (Recovery::Quarantined("bad checksum".to_owned()), "undamaged data: bad checksum"),
            (member(2, log, (1, 10)), "is 2 now"),
            (member(1, log, (1, 11)), "digest 000000000000000b on a"),
            (member(1, log, (3, 10)), "no majority has synced"),
            (member(1, "last=2 term=1 vote=1 for=1 purged=0", (1, 10)), "ends at 2 after a restart"),
            (member(1, "last=3 term=1 vote=0 for=0 purged=0", (1, 10)), "had voted for 1 in term 1"),
        ] {
            let error = started(&found).expect_err(expected);
            assert!(error.contains(expected), "{error}");
        }
        // A truncation races with the disk copy, which may show any stage of it. Later restarts must keep what the
        // first one found.
        let mut known = raft.known("a").unwrap();
        raft.read("a", "log.truncating", "after=1").unwrap();
        let shorter = |last| member(1, &format!("last={last} term=1 vote=1 for=1 committed=true purged=0"), (1, 10));
        assert_eq!(known.check_restart(&raft, &shorter(2)), Ok(()));
        let error = known.check_restart(&raft, &shorter(1)).unwrap_err();
        assert!(error.contains("up to 2, but it ends at 1"), "{error}");
    }

    #[test]
    fn normal_run_is_accepted() {
        let lines = [
            "a log.append 1..2@1",
            "b log.append 1..2@1",
            "b log.durable last=2",
            "a log.durable last=2",
            "a apply index=0 term=0 digest=0",
            "a apply index=1 term=1 digest=x",
            "b apply index=0 term=0 digest=0",
            "b apply index=1 term=1 digest=x",
            // After a restart the server reapplies the entries that its checkpoint lacks.
            "b node incarnation=2",
            "b log.opened last=2 term=1 vote=1 for=1 purged=0",
            "b apply index=1 term=1 digest=x",
            "b apply index=2 term=1 digest=y",
            // A new leader truncates the old leader's uncommitted entry.
            "a log.append 3..3@1",
            "b vote term=2 for=2 committed=false",
            "b vote term=2 for=2 committed=true",
            "a vote term=2 for=2 committed=true",
            "a log.truncated after=2",
            // After a snapshot the applied index may jump.
            "c install index=2 term=1",
            "c apply index=2 term=1 digest=y",
            "c something else",
        ];
        assert_eq!(after_bootstrap(&lines), Ok(()));
    }

    #[test]
    fn a_term_has_one_leader_and_a_disk_one_vote_in_it() {
        assert_violation(&["c vote term=1 for=3 committed=true"], "the leader of term 1 is 1, but c follows 3");
        assert_violation(
            &["c vote term=2 for=3 committed=false", "c vote term=2 for=2 committed=false"],
            "had voted for 3",
        );
        assert_violation(&["b vote term=2 for=3 committed=false", "b vote term=1 for=1 committed=false"], "went back");
        assert_violation(&["b vote term=1 for=2 committed=false"], "had voted for 1");
    }

    #[test]
    fn synced_state_survives_a_restart() {
        let restart = |opened| ["b log.append 1..2@1", "b log.durable last=2", "b node incarnation=2", opened];
        assert_eq!(after_bootstrap(&restart("b log.opened last=2 term=1 vote=1 for=1 purged=0")), Ok(()));
        assert_eq!(
            after_bootstrap(&restart("b log.opened last=3 term=1 vote=2 for=3 purged=0")),
            Ok(()),
            "a longer log is allowed"
        );
        assert_violation(&restart("b log.opened last=1 term=1 vote=1 for=1 purged=0"), "it ends at 1 after a restart");
        assert_violation(&restart("b log.opened last=2 term=9 vote=1 for=1 purged=0"), "it has term 9");
        assert_violation(&restart("b log.opened last=2 term=1 vote=0 for=0 purged=0"), "its vote is for 0 in term 0");
        assert_violation(&restart("b log.opened last=2 term=1 vote=1 for=3 purged=0"), "its vote is for 3 in term 1");
        // An emptied disk is a new replica.
        let other = ["b log.append 1..2@1", "b log.durable last=2", "b node incarnation=77"];
        let fresh = "b log.opened last=0 term=0 vote=0 for=0 purged=0";
        assert_eq!(after_bootstrap(&[&other[..], &[fresh]].concat()), Ok(()));
        assert_violation(&["c node incarnation=2"], "both b and c run replica 2");
    }

    #[test]
    fn apply_requires_a_synced_quorum() {
        assert_violation(
            &["a log.append 1..1@1", "a log.durable last=1", "a apply index=1 term=1 digest=x"],
            "which only a synced",
        );
        let unsynced = ["a log.append 1..1@1", "a log.durable last=1", "b log.append 1..1@1"];
        assert_violation(&[&unsynced[..], &["a apply index=1 term=1 digest=x"]].concat(), "which only a synced");
        // A joint configuration needs a majority of each voter set.
        let joint = [
            "a log.append 1..1@1",
            "a log.membership index=1 term=1 voters=1,2,3;1,4,5",
            "a log.durable last=1",
            "b log.append 1..1@1",
            "b log.durable last=1",
            "a apply index=0 term=0 digest=0",
            "a apply index=1 term=1 digest=x",
        ];
        // The previous membership does not count for the joint entry itself.
        assert_violation(&joint, "which only a, b synced");
    }

    #[test]
    fn committed_entries_are_stable_and_identical() {
        let committed = [
            "a log.append 1..1@1",
            "a log.durable last=1",
            "b log.append 1..1@1",
            "b log.durable last=1",
            "a apply index=1 term=1 digest=x",
        ];
        let then = |lines: &[&'static str]| [&committed[..], lines].concat();
        assert_violation(&then(&["b log.truncated after=0"]), "which was committed");
        assert_violation(&then(&["b apply index=1 term=1 digest=z"]), "digest z on b");
        assert_violation(&then(&["b apply index=1 term=2 digest=x"]), "but term 2");
        assert_violation(&then(&["c vote term=2 for=3 committed=true"]), "leads in term 2 without entry 1");
        assert_eq!(after_bootstrap(&then(&["b vote term=2 for=2 committed=true"])), Ok(()));
        // An entry committed in term 3 may be missing on a leader of term 2 that learns of its election late.
        let (append, vote) = (&committed[..4], ["a vote term=3 for=1 committed=true"]);
        let later = [append, &vote, &committed[4..], &["c vote term=2 for=3 committed=true"]].concat();
        assert_eq!(after_bootstrap(&later), Ok(()));
        assert_eq!(after_bootstrap(&then(&["c log.purged up_to=1", "c vote term=2 for=3 committed=true"])), Ok(()));
    }

    #[test]
    fn process_applies_each_index_once_and_in_order() {
        let all = ["a log.append 1..3@1", "a log.durable last=3", "b log.append 1..3@1", "b log.durable last=3"];
        let then = |lines: &[&'static str]| [&all[..], lines].concat();
        let once = "a apply index=1 term=1 digest=x";
        assert_violation(&then(&[once, once]), "applies entry 1 again after entry 1");
        assert_violation(&then(&[once, "a apply index=3 term=1 digest=z"]), "applies entry 3 right after 1");
    }

    #[test]
    fn second_bootstrap_is_allowed_only_before_any_commit() {
        let lost = ["a node incarnation=1 cluster=x", "a vote term=1 for=1 committed=false"];
        let again = ["a node incarnation=1 cluster=y", "a log.opened last=0 term=0 vote=0 for=0 purged=0"];
        assert_eq!(read(&[lost, again].concat()), Ok(()));
        let other = "c node incarnation=3 cluster=y";
        assert_violation(&["a apply index=0 term=0 digest=0", other], "belongs to a different cluster than a");
    }

    #[test]
    fn malformed_event_is_reported() {
        assert_violation(&["a apply index=x"], "no numeric field index");
        assert_violation(&["d apply index=1 term=1 digest=x"], "before its replica id");
        assert_violation(&["a log.append nothing"], "no entries");
    }
}
