//! Judges the link to each peer, and decides when to probe it with a full-size frame.

use std::time::Duration;

use restante_proto::ReplicaId;
use restante_proto::monitoring::health::{Impairment, PeerStatus, Reach};
use restante_runtime::Instant;

use super::absence::Absence;
use super::time::{STATUS_INTERVAL, Stopwatch, Timing};
use super::view::{PeerVerdict, Standing};
use crate::raft::PeerSignals;

/// The time between two probes while no server is waiting for anything.
const ROUTINE_PROBE_INTERVAL: Duration = Duration::from_secs(30);

/// The longest time between two probes while a server is waiting.
const SUSPECT_PROBE_INTERVAL_MAX: Duration = Duration::from_secs(4);

/// What is known about a peer in one step.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Peer<'a> {
    /// Its status, unless that is too old.
    pub status: Option<&'a PeerStatus>,
    /// What gets through on this server's connections to it.
    pub reach: Reach,
    /// What gets through whichever of the two connects.
    pub mutual_reach: Reach,
    /// Whether it refuses connections and has missed a status, so that its last one no longer holds.
    pub has_exited: bool,
    is_down: bool,
    is_out_of_service: bool,
}

impl Peer<'_> {
    pub fn has(&self, impairment: Impairment) -> bool {
        self.status.is_some_and(|status| status.condition.impairments.contains(&impairment))
    }

    pub fn verdict(&self) -> PeerVerdict {
        let mut impairments = self.status.map(|status| status.condition.impairments.clone()).unwrap_or_default();
        impairments.extend((self.reach == Reach::None).then_some(Impairment::Unreachable));
        PeerVerdict {
            reach: self.reach,
            impairments,
            is_down: self.is_down,
            is_out_of_service: self.is_out_of_service,
            serves: self.status.is_some_and(|status| status.condition.serves),
            standing: Standing::Steady,
        }
    }
}

/// The timers of one link.
#[derive(Debug, Default)]
pub(super) struct LinkTimers {
    pub absence: Absence,
    unheard: Stopwatch<Option<Instant>>,
    unanswered: Stopwatch<Option<Instant>>,
    out_of_service: Stopwatch,
    /// While a probe is unanswered, the number of probes that were answered before it.
    pending_probe: Option<u64>,
    probing: Stopwatch<u64>,
    /// The time since the last probe was sent, unless the link has been down since.
    since_probe: Option<Duration>,
    /// Number of probes since the link became suspect.
    suspect_probes: u32,
}

impl LinkTimers {
    /// `is_serving` says whether this server serves. Otherwise the peer may only share an outage of the cluster.
    pub fn judge<'a>(
        &mut self,
        me: ReplicaId,
        peer: &'a PeerSignals,
        is_serving: bool,
        timing: &Timing,
        elapsed: Duration,
    ) -> Peer<'a> {
        let unheard = self.unheard.run(Some(peer.heard_at), elapsed);
        let is_heard = unheard < timing.answer;
        let has_exited = peer.refuses && unheard > STATUS_INTERVAL + timing.tick() / 2;
        let unanswered = self.unanswered.run(Some(peer.answered_at), elapsed);
        let answers = peer.answered_at.is_some() && unanswered < timing.answer && !peer.refuses;
        self.pending_probe.take_if(|answered| *answered != peer.probes_answered || !answers);
        self.since_probe = self.since_probe.filter(|_| answers).map(|time| time + elapsed);
        let reach = match self.probing.run(self.pending_probe, elapsed) {
            _ if !answers => Reach::None,
            waited if waited >= timing.probe() => Reach::Small,
            _ => Reach::Full,
        };
        let status = peer.status.as_deref().filter(|_| is_heard);
        let reverse = status.and_then(|status| status.condition.reaches.get(&me)).copied().unwrap_or_default();
        let serves = status.is_some_and(|status| status.condition.serves);
        let long_time = timing.answer + timing.outage();
        let is_down = !serves && unanswered >= if peer.refuses { timing.answer } else { long_time };
        let is_out_of_service = self.out_of_service.has_held(!serves && is_serving, timing.outage(), elapsed);
        Peer { status, reach, mutual_reach: reach.min(reverse), has_exited, is_down, is_out_of_service }
    }

    /// Returns whether to probe a link that is up. Probes are large, so they are rare unless the link `is_suspect`.
    pub fn is_probe_due(&mut self, peer: &PeerSignals, is_suspect: bool, timing: &Timing) -> bool {
        if !is_suspect {
            self.suspect_probes = 0;
        }
        let interval = if self.pending_probe.is_some() {
            timing.hold()
        } else if is_suspect {
            // If probes are answered, something else is slow, and their handshakes would add to its load.
            let doublings = self.suspect_probes.saturating_sub(1);
            timing
                .hold()
                .saturating_mul(2u32.saturating_pow(doublings))
                .min(SUSPECT_PROBE_INTERVAL_MAX.max(timing.hold()))
        } else {
            ROUTINE_PROBE_INTERVAL
        };
        let is_due = self.since_probe.is_none_or(|time| time >= interval);
        if is_due {
            self.suspect_probes = self.suspect_probes.saturating_add(is_suspect.into());
            self.pending_probe = Some(peer.probes_answered);
            self.since_probe = Some(Duration::ZERO);
            self.probing.run(self.pending_probe, Duration::ZERO);
        }
        is_due
    }
}
