//! Decides whether the leader works, and which servers have caught up with it.
//!
//! Only what has arrived resets a timer. A transfer that is repeated counts again once it gets further than before.

use std::collections::VecDeque;
use std::time::Duration;

use restante_proto::monitoring::health::{Impairment, LogPosition, Reach, Suspicion};
use restante_runtime::Instant;

use super::Step;
use super::time::Stopwatch;

/// A follower must have acked the entries that were committed this long ago, except for the last [`ACK_LAG_ENTRIES`].
const ACK_LAG: Duration = Duration::from_millis(300);
pub(crate) const ACK_LAG_ENTRIES: u64 = 64;

/// What a server thinks of its leader.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Judgement {
    pub suspicion: Option<Suspicion>,
    /// The longest time for which some work has made no progress.
    pub waited: Duration,
}

/// A leader's check of itself.
#[derive(Debug, Default)]
pub(super) struct LeaderProgress {
    unacked: Stopwatch<Option<Instant>>,
    uncommitted: Stopwatch<(LogPosition, u64)>,
    unapplied: Stopwatch<u64>,
}

impl LeaderProgress {
    pub fn judge(&mut self, step: &Step<'_>) -> Judgement {
        let &Step { view, timing, elapsed, .. } = step;
        let raft = &view.raft;
        // A large entry or a snapshot can take long, so it is progress if a voter that the next commit needs gets more.
        let is_needed = |id| {
            raft.voters.iter().any(|voters| voters.contains(id))
                && raft.acked.get(id).is_none_or(|acked| *acked <= raft.committed || acked.term < view.term())
        };
        let needed = view.peers.iter().filter(|(id, _)| is_needed(id)).filter_map(|(_, peer)| peer.status.as_ref());
        let received = needed.map(|status| status.progress).fold(0, u64::wrapping_add);
        let waited =
            self.uncommitted.run((raft.committed < raft.last_log).then_some((raft.committed, received)), elapsed);
        let unacked = self.unacked.run((!view.is_only_voter()).then_some(raft.quorum_acked), elapsed);
        // Applying gets a longer timeout: under load it waits for checkpoints, and a new leader would wait too.
        let unapplied = self.unapplied.run((raft.applied < raft.committed.index).then_some(raft.applied), elapsed);
        // Any other leader would also wait for a slow disk that every quorum needs.
        let timeout = timing.progress() + if step.is_quorum_slow() { timing.disk_stall } else { Duration::ZERO };
        let is_stalled = waited.max(unacked) >= timeout || unapplied >= timing.disk_stall + timing.pause_allowance();
        Judgement { suspicion: is_stalled.then_some(Suspicion::Stalled), waited }
    }
}

/// A follower's check of its leader.
#[derive(Debug, Default)]
pub(super) struct FollowerProgress {
    /// The furthest that replication has got: the end of the log, and the bytes of what follows it.
    furthest: (LogPosition, u64),
    /// Number of steps in which `furthest` has advanced.
    pub advances: u64,
    silent: Stopwatch<Option<Instant>>,
    lacking: Stopwatch<(u64, LogPosition)>,
    idle: Stopwatch<u64>,
    unanswered: Stopwatch<Option<Instant>>,
    reads_blocked: Stopwatch,
    poor_link: Stopwatch,
}

impl FollowerProgress {
    pub fn judge(&mut self, step: &Step<'_>) -> Judgement {
        let &Step { now, view, timing, elapsed, .. } = step;
        let signals = &view.leader;
        let raft = &view.raft;
        let status = step.leader_status();
        if (raft.last_log, signals.partial_bytes) > self.furthest {
            self.furthest = (raft.last_log, signals.partial_bytes);
            self.advances += 1;
        }
        // The leader is not to blame for the time in which this server cannot store more.
        let is_storing = view.is_writing || view.is_raft_blocked || signals.is_storing_snapshot;
        let is_receptive = !is_storing && !view.impairments.contains(&Impairment::OutOfSpace);
        let lacks = status.is_none_or(|it| it.last_log > raft.last_log || it.committed > raft.committed.index);
        let blamed = if is_receptive { elapsed } else { Duration::ZERO };
        let lacking = self.lacking.run(lacks.then_some((self.advances, raft.committed)), blamed);
        let unanswered =
            self.unanswered.run(signals.answer_due.filter(|due| *due <= now).map(|_| signals.answered_at), elapsed);
        let unanswered = unanswered.max(self.reads_blocked.run(signals.read_dial_failed.then_some(()), elapsed));
        // A stalled leader may be waiting for this server, and its successor would begin that transfer again.
        let has_done_its_part =
            self.idle.run((!lacks && !is_storing).then_some(self.advances), elapsed) >= timing.hold();
        let leader = status.and(view.followed()).and_then(|id| view.peers.get(&id));
        let silence = leader
            .filter(|it| it.sync_time().is_some())
            .map_or(timing.election.0, |it| timing.silence(it.round_trip()));
        // A probe that has been lost for the answer timeout explains the wait, so that time is not spent twice.
        let is_link_poor = view.followed().is_some_and(|id| step.peer(id).reach == Reach::Small);
        let timeout = match self.poor_link.has_held(is_link_poor, timing.hold(), elapsed) {
            true => timing.progress() - timing.answer,
            false => timing.progress(),
        };
        let suspicions = [
            (signals.refuses, Suspicion::Refused),
            (self.silent.run(Some(signals.heard_at), elapsed) >= silence, Suspicion::Silent),
            (lacking >= timeout, Suspicion::NotReplicating),
            (has_done_its_part && status.is_some_and(|it| it.condition.suspicion.is_some()), Suspicion::Stalled),
            (unanswered >= timeout, Suspicion::NotAnswering),
        ];
        let suspicion = suspicions.into_iter().find_map(|(applies, suspicion)| applies.then_some(suspicion));
        Judgement { suspicion, waited: lacking.max(unanswered) }
    }
}

/// The recent commit indexes, against which every server's lag is measured.
#[derive(Debug, Default)]
pub(super) struct Commits {
    /// Each index with its age, oldest first. Only the first is older than the progress timeout.
    recent: VecDeque<(u64, Duration)>,
}

impl Commits {
    /// Records the commit index. `None` means that it is unknown, and every server has to catch up again.
    pub fn record(&mut self, committed: Option<u64>, step: &Step<'_>) {
        let Some(committed) = committed else { return self.recent.clear() };
        self.recent.iter_mut().for_each(|(_, age)| *age += step.elapsed);
        if self.recent.back().is_none_or(|(newest, _)| *newest < committed) {
            self.recent.push_back((committed, Duration::ZERO));
        }
        while self.recent.get(1).is_some_and(|(_, age)| *age >= step.timing.progress()) {
            self.recent.pop_front();
        }
    }

    /// Whether a server has applied what was committed one progress timeout ago. The leader also passes the index that
    /// the server has `acked`, which must be recent and must not call for a snapshot.
    pub fn is_caught_up(&self, applied: u64, acked: Option<u64>, step: &Step<'_>) -> bool {
        let Some(&(to_apply, _)) = self.recent.front() else { return false };
        let to_ack = self.recent.iter().rfind(|(_, age)| *age >= ACK_LAG).map_or(to_apply, |(index, _)| *index);
        let to_ack = to_ack.saturating_sub(ACK_LAG_ENTRIES).max(to_apply).max(step.view.raft.purged);
        applied >= to_apply && acked.is_none_or(|acked| acked >= to_ack)
    }
}
