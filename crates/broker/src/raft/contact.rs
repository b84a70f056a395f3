//! What a follower knows about its leader. The peer connections write it, and the failure detector reads it.

use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use openraft::errors::Fatal;
use openraft::raft::TransferLeaderRequest;
use parking_lot::Mutex;
use restante_runtime as runtime;
use restante_runtime::{Instant, WatchSender, watch};
use tokio::sync::{Notify, RwLock};

use super::types::{Raft, TypeConfig, Vote};

/// Why a follower wants its leader replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Suspicion {
    /// The leader's port refuses connections, so its process has exited.
    Refused,
    /// Nothing has arrived from the leader for the minimum election timeout.
    Silent,
    /// The leader reports that it cannot commit.
    Stalled,
    /// The leader's heartbeats arrive, but it does not answer this server.
    Unreachable,
}

impl Suspicion {
    /// Whether the leader still sends heartbeats.
    pub fn is_leader_alive(self) -> bool {
        matches!(self, Self::Stalled | Self::Unreachable)
    }

    /// What the leader did, for the event log.
    pub fn in_past_tense(self) -> &'static str {
        match self {
            Self::Refused => "refused connections",
            Self::Silent => "stopped sending heartbeats",
            Self::Stalled => "could not commit",
            Self::Unreachable => "sent heartbeats but did not answer",
        }
    }
}

/// Why a leader's term is ending.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Departure {
    /// The leader asked another server to take over.
    Transferred,
    /// The leader failed.
    Suspected(Suspicion),
}

impl fmt::Display for Suspicion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Refused => "refuses connections",
            Self::Silent => "has stopped sending heartbeats",
            Self::Stalled => "reports that it cannot commit",
            Self::Unreachable => "sends heartbeats, but this server cannot send to it",
        })
    }
}

/// The evidence about the leader of one term.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LeaderEvidence {
    /// The leader's term.
    pub term: u64,
    /// When its last append or heartbeat arrived.
    pub heard_at: Option<Instant>,
    /// Whether that message reported that the leader cannot commit.
    pub is_stalled: bool,
    /// Since when it has owed this server an answer.
    pub answer_due: Option<Instant>,
    /// Whether the address at which it last answered now refuses connections.
    pub refuses: bool,
    /// When a chunk of its snapshot last arrived.
    pub snapshot_chunk_at: Option<Instant>,
    /// When another server last asked for a pre-vote to replace it.
    pub challenged_at: Option<Instant>,
    /// The failure detector's conclusion.
    pub suspicion: Option<Suspicion>,
}

/// A follower's view of the leader.
#[derive(Debug)]
pub struct LeaderContact {
    last: Mutex<Option<Instant>>,
    committed: AtomicU64,
    is_late: AtomicBool,
    has_caught_up: AtomicBool,
    /// The latest term known to be ending, and why. It outlasts the term, to explain the next election.
    departure: Mutex<Option<(u64, Departure)>>,
    /// Evidence for the latest term only. What is reported about an earlier term is discarded.
    evidence: Mutex<LeaderEvidence>,
    /// Wakes the failure detector when its conclusion may have to change before its next tick.
    pub changed: Notify,
    /// The term and serial number of the only snapshot transfer that may continue.
    pub(super) latest_snapshot: WatchSender<(u64, u64)>,
    /// Locked for writing while a snapshot is compared with the log and installed. Appends wait for it.
    pub(super) installing: RwLock<()>,
}

impl Default for LeaderContact {
    fn default() -> Self {
        Self {
            last: Mutex::default(),
            committed: AtomicU64::default(),
            is_late: AtomicBool::default(),
            has_caught_up: AtomicBool::default(),
            departure: Mutex::default(),
            evidence: Mutex::default(),
            changed: Notify::new(),
            latest_snapshot: watch((0, 0)).0,
            installing: RwLock::default(),
        }
    }
}

impl LeaderContact {
    /// Records that a leader's append or snapshot chunk was accepted.
    pub fn record(&self) {
        *self.last.lock() = Some(runtime::now());
    }

    /// Returns when a leader's append or snapshot chunk was last accepted.
    pub fn last(&self) -> Option<Instant> {
        *self.last.lock()
    }

    /// Records a commit index reported by a leader.
    pub(super) fn record_committed(&self, index: u64) {
        self.committed.fetch_max(index, Ordering::Relaxed);
    }

    /// Returns the highest commit index that any leader has reported.
    pub fn committed(&self) -> u64 {
        self.committed.load(Ordering::Relaxed)
    }

    /// Records whether this server has been failing to keep up with the commit index.
    pub fn set_late(&self, is_late: bool) {
        self.is_late.store(is_late, Ordering::Relaxed);
    }

    /// Returns whether this server has been failing to keep up with the commit index.
    pub fn is_late(&self) -> bool {
        self.is_late.load(Ordering::Relaxed)
    }

    /// Records that this server has applied what was committed when it first found a leader.
    pub fn set_caught_up(&self) {
        self.has_caught_up.store(true, Ordering::Relaxed);
    }

    /// Returns whether this server has caught up since its start.
    pub fn has_caught_up(&self) -> bool {
        self.has_caught_up.load(Ordering::Relaxed)
    }

    /// Records that the leader of `term` is handing over. Returns `false` if that was already known.
    pub fn record_transfer(&self, term: u64) -> bool {
        let mut known = self.departure.lock();
        let is_new = known.is_none_or(|(known, why)| known < term || (known == term && why != Departure::Transferred));
        if is_new {
            *known = Some((term, Departure::Transferred));
        }
        is_new
    }

    /// Records or withdraws a suspicion as the reason why `term` ends. A transfer explains the silence that follows it.
    pub fn record_suspicion(&self, term: u64, suspicion: Option<Suspicion>) {
        let mut known = self.departure.lock();
        let is_final = |(known, why)| (known, why) == (term, Departure::Transferred) || known > term;
        if !known.is_some_and(is_final) {
            let earlier = known.filter(|(known, _)| *known < term);
            *known = suspicion.map(|suspicion| (term, Departure::Suspected(suspicion))).or(earlier);
        }
    }

    /// Returns why `term` ended, if this server knows.
    pub fn departure(&self, term: u64) -> Option<Departure> {
        self.departure.lock().filter(|(known, _)| *known == term).map(|(_, departure)| departure)
    }

    /// Returns the evidence about the leader of `term`.
    pub fn evidence(&self, term: u64) -> LeaderEvidence {
        let evidence = *self.evidence.lock();
        if evidence.term == term { evidence } else { LeaderEvidence { term, ..LeaderEvidence::default() } }
    }

    /// Records the arrival of an append. It counts before it is written, so that a slow local disk is not blamed on the
    /// leader.
    pub(super) fn record_heard(&self, term: u64, is_stalled: bool) {
        self.update(term, |evidence| {
            if evidence.suspicion == Some(Suspicion::Silent) || evidence.is_stalled != is_stalled {
                self.changed.notify_one();
            }
            (evidence.heard_at, evidence.is_stalled) = (Some(runtime::now()), is_stalled);
        });
    }

    /// Records the arrival of a snapshot chunk.
    pub(super) fn record_snapshot_chunk(&self, term: u64) {
        self.record();
        self.update(term, |evidence| evidence.snapshot_chunk_at = Some(runtime::now()));
    }

    /// Records that the leader owes an answer from `due` on, unless it already owes one.
    pub fn expect_answer(&self, term: u64, due: Instant) {
        self.update(term, |evidence| evidence.answer_due = evidence.answer_due.or(Some(due)));
    }

    /// Records that the leader answered.
    pub fn record_answer(&self, term: u64) {
        self.update(term, |evidence| (evidence.answer_due, evidence.refuses) = (None, false));
    }

    /// Records that the leader's address refused a connection.
    pub fn record_refused_connection(&self, term: u64) {
        self.update(term, |evidence| {
            if !std::mem::replace(&mut evidence.refuses, true) {
                self.changed.notify_one();
            }
        });
    }

    /// Records that another server wants to replace the leader.
    pub(super) fn record_challenge(&self, term: u64) {
        self.update(term, |evidence| evidence.challenged_at = Some(runtime::now()));
    }

    /// Publishes the failure detector's conclusion.
    pub fn set_suspicion(&self, term: u64, suspicion: Option<Suspicion>) {
        self.record_suspicion(term, suspicion);
        self.update(term, |evidence| evidence.suspicion = suspicion);
    }

    fn update(&self, term: u64, change: impl FnOnce(&mut LeaderEvidence)) {
        let mut evidence = self.evidence.lock();
        if term > evidence.term {
            *evidence = LeaderEvidence { term, ..LeaderEvidence::default() };
        }
        if term == evidence.term {
            change(&mut evidence);
        }
    }
}

/// Ends this follower's lease for the leader that holds `vote`. While the lease lasts, openraft neither campaigns nor
/// votes.
///
/// openraft's only switch for this is a leadership transfer, so the request names the leader as its own successor. It
/// is safe because reads never rely on leases.
///
/// # Errors
/// Fails if Raft has stopped.
pub async fn end_lease(raft: &Raft, vote: Vote) -> Result<(), Fatal<TypeConfig>> {
    raft.handle_transfer_leader(TransferLeaderRequest::new(vote, vote.leader_id.voted_for, None)).await.map(drop)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn answer_is_due_from_the_first_unanswered_request() {
        let (contact, begin) = (LeaderContact::default(), runtime::now());
        contact.expect_answer(1, begin);
        contact.expect_answer(1, begin + Duration::from_secs(1));
        assert_eq!(contact.evidence(1).answer_due, Some(begin));
        contact.record_answer(1);
        assert_eq!(contact.evidence(1).answer_due, None);
    }

    #[test]
    fn reason_for_an_election_outlasts_the_term() {
        let contact = LeaderContact::default();
        contact.set_suspicion(1, Some(Suspicion::Silent));
        contact.set_suspicion(1, None);
        assert_eq!(contact.departure(1), None, "the leader recovered");
        assert!(contact.record_transfer(1) && !contact.record_transfer(1));
        contact.set_suspicion(1, Some(Suspicion::Refused));
        contact.set_suspicion(2, None);
        assert_eq!((contact.departure(1), contact.departure(2)), (Some(Departure::Transferred), None));
    }

    #[test]
    fn evidence_about_a_deposed_leader_does_not_affect_its_successor() {
        let contact = LeaderContact::default();
        contact.record_refused_connection(1);
        assert!(!contact.evidence(2).refuses);
        contact.record_heard(2, false);
        contact.record_refused_connection(1);
        contact.record_heard(1, true);
        let evidence = contact.evidence(2);
        assert!(evidence.heard_at.is_some() && !evidence.refuses && !evidence.is_stalled);
    }
}
