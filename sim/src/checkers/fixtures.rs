//! Builders for the hand-written events with which the server checkers are tested.

use restante_runtime::event::{EntryRun, Event, LogState, MembershipStep, ServerSet, Vote};

use crate::observed::Observed;

/// A server event in a hand-written test, with the name of its host.
pub(super) type Step = (&'static str, Op);

/// A compact, copyable notation for [`Event`].
#[derive(Debug, Clone, Copy)]
pub(super) enum Op {
    /// Replica id and cluster id.
    Started(u64, u128),
    /// The index of the checkpoint.
    Loaded(u64),
    /// Last index, last term, term of the vote and candidate.
    Opened(u64, u64, u64, u64),
    /// First index, last index and term.
    Appended(u64, u64, u64),
    /// Index, term and voter sets of a membership entry.
    Voters(u64, u64, &'static [&'static [u64]]),
    Synced(u64),
    Truncating(u64),
    Truncated(u64),
    Purged(u64),
    /// Term and candidate.
    VotedFor(u64, u64),
    /// Term and elected leader.
    Follows(u64, u64),
    /// Index, term and digest.
    Applied(u64, u64, u64),
    Installed(u64),
    /// Index, voters, learners and listed servers. Each letter is a server.
    Servers(u64, &'static str, &'static str, &'static str),
    Changes(MembershipStep),
    /// The server accepts a connection.
    Accepted,
    FoundDamage,
    /// The server decides to quarantine its data.
    Leaves,
    BarrierStarted,
    BarrierPassed,
}

impl Op {
    pub(super) fn event(self) -> Event {
        match self {
            Self::Started(replica_id, cluster) => Event::ReplicaStarted { replica_id, boot: 1, cluster },
            Self::Loaded(index) => Event::StateLoaded { index },
            Self::Opened(last_index, last_term, term, candidate) => {
                let vote = Vote { term, candidate, elected: false };
                Event::LogOpened(LogState { last_index, last_term, purged: 0, vote })
            }
            Self::Appended(first, last, term) => Event::LogAppended(vec![EntryRun { first, last, term }]),
            Self::Voters(index, term, sets) => {
                Event::MembershipAppended { index, term, voters: sets.iter().map(|set| set.to_vec()).collect() }
            }
            Self::Synced(last) => Event::LogSynced { last },
            Self::Truncating(after) => Event::LogTruncating { after },
            Self::Truncated(after) => Event::LogTruncated { after },
            Self::Purged(up_to) => Event::LogPurged { up_to },
            Self::VotedFor(term, candidate) => Event::Voted(Vote { term, candidate, elected: false }),
            Self::Follows(term, candidate) => Event::Voted(Vote { term, candidate, elected: true }),
            Self::Applied(index, term, digest) => Event::Applied { index, term, digest: Some(digest) },
            Self::Installed(index) => Event::SnapshotInstalled { index, term: 1 },
            Self::Servers(index, voters, learners, listed) => {
                let [voters, learners, listed] =
                    [voters, learners, listed].map(|names| names.chars().map(String::from).collect());
                Event::Servers { index, servers: ServerSet { voters, learners, listed, ..ServerSet::default() } }
            }
            Self::Changes(step) => Event::MembershipChange(step),
            Self::Accepted => Event::ConnectionAccepted { counted: 1 },
            Self::FoundDamage => Event::DamageFound { reason: String::new() },
            Self::Leaves => Event::QuarantineDecided,
            Self::BarrierStarted => Event::ReadBarrierStarted { id: 0 },
            Self::BarrierPassed => Event::ReadBarrierPassed { id: 0 },
        }
    }
}

/// A cluster in which the leader `a` has applied entry 100, `b` has synced it, and `c` has no entries.
pub(super) fn three_voters() -> Vec<Step> {
    let started = [("a", Op::Started(1, 1)), ("b", Op::Started(2, 1)), ("c", Op::Started(3, 1))];
    let log = |host| [Op::Follows(1, 1), Op::Appended(0, 100, 1), Op::Synced(100)].map(|op| (host, op));
    let applied = [("a", Op::Voters(0, 1, &[&[1, 2, 3]])), ("a", Op::Applied(100, 1, 0))];
    [&started[..], &log("a"), &log("b"), &applied].concat()
}

/// An event from host `a`, which has a fast disk and two open connections.
pub(super) fn observed(event: Event) -> Observed {
    Observed { at: Default::default(), host: "a".into(), event, local_ms: 0, slow_disk: false, open_connections: 2 }
}
