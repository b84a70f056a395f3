//! Compares this server's [effect hash](restante_state::StateMachine::effect_hash) with those of the others.
//!
//! In each round, the server asks the others for their hash at one log index. The questions and answers travel with the
//! status exchange. Each hash depends on all earlier ones, so a match verifies the whole log up to that index, and a bisection
//! finds the first entry that differs. A server that lacks the index gives no answer, which never counts as a mismatch.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::time::Duration;

use restante_proto::ReplicaId;
use restante_proto::monitoring::health::HashExchange;
use restante_runtime::Instant;

/// Number of recent hashes that a server can answer with. They take 512 KiB, and last for seconds at any load.
const HASHES_MAX: usize = 1 << 15;
/// How long a round waits for a majority that agrees. It spans several status exchanges.
const ROUND_TIMEOUT: Duration = Duration::from_secs(2);

/// What the comparisons have shown.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Finding {
    /// Nothing is known to differ.
    #[default]
    None,
    /// Hashes differed, and no majority of the voters had the same one.
    Disputed {
        /// The log index of the hashes.
        index: u64,
        /// The replicas whose hashes differed from this server's.
        others: BTreeSet<ReplicaId>,
    },
    /// A majority of the voters agrees on another hash. This lasts as long as the data directory.
    Diverged(Location),
}

/// Where a server has diverged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Location {
    /// The first index at which its hash is known to differ.
    pub index: u64,
    /// Whether the hash of the entry before that is known to be equal.
    pub is_exact: bool,
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} log entry {}", if self.is_exact { "at" } else { "at or before" }, self.index)
    }
}

impl Location {
    /// Reads the `Display` form. Any other text stands for an unknown entry up to `applied`.
    pub fn parse(text: &str, applied: u64) -> Self {
        let index = text.rsplit(' ').next().and_then(|index| index.parse().ok());
        Self { index: index.unwrap_or(applied), is_exact: index.is_some() && text.starts_with("at log entry") }
    }
}

/// One server's side of the comparison.
#[derive(Debug, Default)]
pub struct Comparison {
    /// The hash after each recent entry, by ascending index.
    hashes: VecDeque<(u64, u64)>,
    round: Option<Round>,
    /// The index that each other replica has last asked about.
    questions: BTreeMap<ReplicaId, u64>,
    verified: Option<u64>,
    finding: Finding,
    /// Whether the last round had an answer that differed, and no majority.
    was_contradicted: bool,
    /// The bisection has ruled out the indexes up to this one, or got no answer for them.
    searched_up_to: u64,
}

#[derive(Debug)]
struct Round {
    index: u64,
    own: u64,
    answers: BTreeMap<ReplicaId, u64>,
    deadline: Instant,
}

impl Round {
    /// The replicas that have answered with another hash.
    fn dissenters(&self) -> BTreeSet<ReplicaId> {
        self.answers.iter().filter(|(_, hash)| **hash != self.own).map(|(id, _)| *id).collect()
    }
}

impl Comparison {
    /// Continues with a divergence that an earlier process has found.
    pub fn diverged(location: Location) -> Self {
        Self { finding: Finding::Diverged(location), ..Self::default() }
    }

    /// Starts with the hash of a state that was loaded or installed.
    pub fn new(hash: Option<(u64, u64)>) -> Self {
        Self { hashes: hash.into_iter().collect(), ..Self::default() }
    }

    /// Records the hash after the entry `index`.
    pub fn record(&mut self, (index, hash): (u64, u64)) {
        if self.hashes.len() == HASHES_MAX {
            self.hashes.pop_front();
        }
        self.hashes.push_back((index, hash));
    }

    /// The last index at which a majority of the voters had this server's hash.
    pub fn verified(&self) -> Option<u64> {
        self.verified
    }

    /// Whether all entries up to `index` that have a hash are verified.
    pub fn has_verified(&self, index: u64) -> bool {
        self.hashes.back().is_none_or(|(last, _)| self.verified >= Some(index.min(*last)))
    }

    /// What the rounds so far have shown.
    pub fn finding(&self) -> &Finding {
        &self.finding
    }

    /// Whether this server's state has diverged, or a running server contradicts it and no majority decides. A snapshot would
    /// then spread that state, and its copy would count as a second opinion.
    pub fn is_in_doubt(&self) -> bool {
        matches!(self.finding, Finding::Diverged(_))
            || self.was_contradicted
            || self.round.as_ref().is_some_and(|round| !round.dissenters().is_empty())
    }

    /// This server's question, and its answer to that of the replica `to`.
    pub fn exchange_for(&self, to: Option<ReplicaId>) -> HashExchange {
        let asked = to.and_then(|to| self.questions.get(&to));
        let found = asked.and_then(|asked| self.hashes.binary_search_by_key(asked, |(index, _)| *index).ok());
        HashExchange { question: self.round.as_ref().map(|round| round.index), answer: found.map(|at| self.hashes[at]) }
    }

    /// Takes the question and the answer of the replica `from`.
    pub fn receive(&mut self, from: ReplicaId, HashExchange { question, answer }: HashExchange) {
        match question {
            Some(index) => self.questions.insert(from, index),
            None => self.questions.remove(&from),
        };
        if let Some((round, (_, hash))) = self.round.as_mut().zip(answer).filter(|(round, it)| round.index == it.0) {
            round.answers.insert(from, hash);
        }
    }

    /// Ends the round if it is decided or overdue, and starts the next. A majority needs more than half of each set of `voters`.
    pub fn step(&mut self, now: Instant, me: ReplicaId, voters: &[BTreeSet<ReplicaId>]) {
        if let Some(round) = &self.round {
            let hash_of = |id| if id == me { Some(round.own) } else { round.answers.get(&id).copied() };
            let has_majority = |hash: &u64| {
                let agreeing = |set: &BTreeSet<ReplicaId>| set.iter().filter(|id| hash_of(**id) == Some(*hash)).count();
                !voters.is_empty() && voters.iter().all(|set| agreeing(set) > set.len() / 2)
            };
            let majority = round.answers.values().copied().chain([round.own]).find(has_majority);
            if majority.is_none() && now < round.deadline {
                return;
            }
            self.conclude(majority);
        }
        let deadline = now + ROUND_TIMEOUT;
        self.round = self.next_question().map(|(index, own)| Round { index, own, answers: BTreeMap::new(), deadline });
    }

    fn conclude(&mut self, majority: Option<u64>) {
        let Some(round @ Round { index, own, .. }) = self.round.take() else { return };
        let others = round.dissenters();
        self.was_contradicted = majority.is_none() && !others.is_empty();
        let has_diverged = matches!(self.finding, Finding::Diverged(_));
        match majority {
            Some(hash) if hash != own => self.finding = Finding::Diverged(Location { index, is_exact: false }),
            Some(_) => {
                self.verified = Some(index);
                self.searched_up_to = index;
                if !has_diverged {
                    self.finding = Finding::None;
                }
            }
            None if has_diverged => self.searched_up_to = index,
            None if others.is_empty() => {}
            None => self.finding = Finding::Disputed { index, others },
        }
        if let Finding::Diverged(location) = &mut self.finding {
            let before = self.hashes.iter().rfind(|(index, _)| *index < location.index);
            location.is_exact = before.is_some_and(|(index, _)| Some(*index) == self.verified);
        }
    }

    /// The latest hash unless it is verified, or after a divergence the one in the middle of those that are in doubt.
    fn next_question(&self) -> Option<(u64, u64)> {
        let Finding::Diverged(location) = self.finding else {
            return self.hashes.back().copied().filter(|(index, _)| Some(*index) != self.verified);
        };
        let start = self.hashes.partition_point(|(index, _)| *index <= self.searched_up_to);
        let end = self.hashes.partition_point(|(index, _)| *index < location.index);
        (start < end).then(|| self.hashes[start.midpoint(end)])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Servers with the replica ids 0, 1 and so on, whose hashes are their indexes plus an error.
    struct Servers {
        all: Vec<Comparison>,
        voters: Vec<BTreeSet<ReplicaId>>,
        now: Instant,
    }

    impl Servers {
        fn new(count: usize, voters: u64) -> Self {
            let all = (0..count).map(|_| Comparison::default()).collect();
            Self { all, voters: vec![(0..voters).collect()], now: restante_runtime::now() }
        }

        fn apply(&mut self, server: usize, indexes: std::ops::RangeInclusive<u64>, error: u64) {
            indexes.for_each(|index| self.all[server].record((index, index + error)));
        }

        /// Lets the servers in `up` exchange statuses for 30 s.
        fn exchange(&mut self, up: &[usize]) {
            for _ in 0..120 {
                self.now += Duration::from_millis(250);
                for (from, to) in up.iter().flat_map(|from| up.iter().map(|to| (*from, *to))) {
                    self.all[from].step(self.now, from as u64, &self.voters);
                    let exchange = self.all[from].exchange_for(Some(to as u64));
                    self.all[to].receive(from as u64, exchange);
                }
            }
        }

        fn findings(&self) -> Vec<Finding> {
            self.all.iter().map(|server| server.finding().clone()).collect()
        }
    }

    fn diverged(index: u64, is_exact: bool) -> Finding {
        Finding::Diverged(Location { index, is_exact })
    }

    #[tokio::test]
    async fn minority_finds_the_entry_at_which_it_has_diverged() {
        let mut servers = Servers::new(4, 3);
        for (server, first_wrong) in [(0, 1001), (1, 1001), (2, 377), (3, 2)] {
            servers.apply(server, 1..=first_wrong - 1, 0);
            servers.apply(server, first_wrong..=1000, 7);
        }
        servers.exchange(&[0, 1, 2, 3]);
        assert_eq!(servers.findings(), [Finding::None, Finding::None, diverged(377, true), diverged(2, true)]);
        assert_eq!(servers.all[0].verified(), Some(1000));
        // Raft's own entries have no hash.
        assert!(servers.all[0].has_verified(1001) && Comparison::default().has_verified(1));
        assert!(servers.all[2].has_verified(376) && !servers.all[2].has_verified(377));
    }

    #[tokio::test]
    async fn without_a_majority_nobody_has_diverged_until_one_forms() {
        let mut servers = Servers::new(4, 3);
        // The non-voter does not make a majority with the server that it agrees with.
        [0, 7, 0, 7].into_iter().enumerate().for_each(|(server, error)| servers.apply(server, 5..=9, error));
        servers.exchange(&[0, 1, 3]);
        let disputed = |others: &[u64]| Finding::Disputed { index: 9, others: others.iter().copied().collect() };
        assert_eq!(servers.findings(), [disputed(&[1, 3]), disputed(&[0]), Finding::None, disputed(&[0])]);
        servers.exchange(&[0, 1, 2, 3]);
        assert_eq!(servers.findings(), [Finding::None, diverged(5, false), Finding::None, diverged(5, false)]);
    }

    #[tokio::test]
    async fn state_is_in_doubt_while_a_running_server_contradicts_it() {
        let mut servers = Servers::new(3, 3);
        [0, 7].into_iter().enumerate().for_each(|(server, error)| servers.apply(server, 5..=9, error));
        servers.exchange(&[0, 1, 2]);
        assert!(servers.all[0].is_in_doubt() && servers.all[1].is_in_doubt());
        // An operator chooses by stopping one of them.
        servers.exchange(&[0, 2]);
        assert!(!servers.all[0].is_in_doubt());
    }

    #[test]
    fn location_survives_as_text() {
        for location in [true, false].map(|is_exact| Location { index: 7, is_exact }) {
            assert_eq!(Location::parse(&location.to_string(), 9), location);
        }
        assert_eq!(Location::parse("at log entry", 9), Location { index: 9, is_exact: false });
    }

    #[tokio::test]
    async fn missing_hash_is_no_mismatch() {
        let mut servers = Servers::new(3, 3);
        servers.apply(0, 1..=10, 0);
        servers.apply(1, 20..=30, 7);
        servers.exchange(&[0, 1, 2]);
        assert!(servers.all.iter().all(|it| *it.finding() == Finding::None && it.verified().is_none()));
    }

    #[tokio::test]
    async fn joint_membership_needs_both_majorities() {
        let mut servers = Servers::new(5, 3);
        servers.voters.push([2, 3, 4].into());
        [0, 0, 7, 7, 7].into_iter().enumerate().for_each(|(server, error)| servers.apply(server, 1..=9, error));
        servers.exchange(&[0, 1, 2, 3, 4]);
        assert!(servers.findings().iter().all(|finding| matches!(finding, Finding::Disputed { .. })));
    }
}
