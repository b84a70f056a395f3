//! Builders for the checkers' hand-written histories, in which `client1` sends to `client2` through producer 1.

use std::time::Duration;

use restante_runtime::event::{EntryRun, Event, LogState, MembershipStep, ServerSet, Vote};

use crate::history::{Entry, Exchange, History, Observation, Process, SendKey};
use crate::observed::Observed;

pub(super) fn complete(ops: Vec<Observation>) -> History {
    let entries = ops.into_iter().enumerate().map(|(n, what)| {
        let client = match &what {
            Observation::Invoked { .. }
            | Observation::FanoutInvoked { .. }
            | Observation::FanoutAccepted { .. }
            | Observation::Scheduled { .. }
            | Observation::FanoutRejected { .. }
            | Observation::FanoutUnknown { .. }
            | Observation::ReceiptReceived { .. }
            | Observation::Resent { .. }
            | Observation::Accepted { .. }
            | Observation::Rejected { .. }
            | Observation::Unknown { .. }
            | Observation::Exchange(
                Exchange::Requested { .. } | Exchange::Replied { .. } | Exchange::TimedOut { .. },
            ) => "client1",
            _ => "client2",
        };
        let process = Process { client: client.to_owned(), generation: 1 };
        Entry { at: Duration::from_millis(n as u64), process, observation: what }
    });
    History { entries: entries.collect(), complete: true, stages: Vec::new() }
}

/// A history with two successive consumers that satisfies every guarantee.
pub(super) fn good() -> History {
    complete(vec![
        registering(),
        registered(),
        invoked(1),
        invoked(2),
        invoked(3),
        accepted(1, 1),
        accepted(2, 2),
        attaching(1),
        attached(1),
        delivered(1, 1, 1),
        acked(1, 1),
        confirmed(1, 1),
        delivered(1, 2, 2),
        attaching(2),
        attached(2),
        ended(1),
        as_redelivery(delivered(2, 2, 2)),
        delivered(2, 3, 3),
        acked(2, 3),
        accepted(3, 3),
        confirmed(2, 3),
        ended(2),
    ])
}

pub(super) fn key(sequence: u64) -> SendKey {
    SendKey { sender: "client1".into(), producer: 1, sequence }
}

pub(super) fn registering() -> Observation {
    Observation::Registering { name: "client2".into(), request: 1 }
}

pub(super) fn registered() -> Observation {
    registered_as(1)
}

pub(super) fn registered_as(registration: u64) -> Observation {
    Observation::Registered { name: "client2".into(), request: 1, registration }
}

pub(super) fn deregistering(registration: Option<u64>) -> Observation {
    Observation::Deregistering { name: "client2".into(), registration }
}

pub(super) fn deregistered(registration: Option<u64>) -> Observation {
    Observation::Deregistered { name: "client2".into(), registration }
}

pub(super) fn invoked(sequence: u64) -> Observation {
    Observation::Invoked { send: key(sequence), to: "client2".into(), digest: sequence }
}

pub(super) fn accepted(sequence: u64, offset: u64) -> Observation {
    Observation::Accepted { send: key(sequence), offset }
}

pub(super) fn attaching(session: u64) -> Observation {
    Observation::Attaching { session, inbox: "client2".into(), prefetch: 64 }
}

pub(super) fn attached(session: u64) -> Observation {
    attached_to(session, 1)
}

pub(super) fn attached_to(session: u64, registration: u64) -> Observation {
    Observation::Attached { session, inbox: "client2".into(), registration }
}

pub(super) fn detached(session: u64) -> Observation {
    Observation::Detached { session, inbox: "client2".into() }
}

pub(super) fn ended(session: u64) -> Observation {
    Observation::Ended { session, inbox: "client2".into() }
}

pub(super) fn delivered(session: u64, offset: u64, sequence: u64) -> Observation {
    Observation::Delivered {
        session,
        inbox: "client2".into(),
        offset,
        redelivered: false,
        from: "client1".into(),
        sequence,
        send: Some(key(sequence)),
        digest: sequence,
        message: sequence,
        topic: None,
        receipt: None,
        time: 0,
    }
}

/// Sets the redelivered flag on a delivery.
pub(super) fn as_redelivery(mut delivery: Observation) -> Observation {
    if let Observation::Delivered { redelivered, .. } = &mut delivery {
        *redelivered = true;
    }
    delivery
}

pub(super) fn acked(session: u64, to: u64) -> Observation {
    Observation::Acked { session, inbox: "client2".into(), from: 1, to }
}

/// An individual ack of one offset.
pub(super) fn acked_one(session: u64, offset: u64) -> Observation {
    Observation::Acked { session, inbox: "client2".into(), from: offset, to: offset }
}

pub(super) fn confirmed(session: u64, to: u64) -> Observation {
    Observation::Confirmed { session, inbox: "client2".into(), to }
}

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
            Self::Applied(index, term, digest) => Event::Applied { index, term, digest },
            Self::Installed(index) => Event::SnapshotInstalled { index, term: 1 },
            Self::Servers(index, voters, learners, listed) => {
                let [voters, learners, listed] =
                    [voters, learners, listed].map(|names| names.chars().map(String::from).collect());
                Event::Servers { index, servers: ServerSet { voters, learners, listed, joint: false } }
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
    Observed { host: "a".into(), event, local_ms: 0, slow_disk: false, open_connections: 2 }
}
