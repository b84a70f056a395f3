//! Decides whether this server serves clients or redirects them.

use std::time::Duration;

use restante_proto::monitoring::health::Impairment::{self, *};
use restante_proto::monitoring::health::{Impairments, Reach};

use super::Step;
use super::rank::Duty;
use super::time::Stopwatch;

/// The timers that keep clients from being moved by a short disturbance.
#[derive(Debug, Default)]
pub(super) struct Service {
    has_clients: bool,
    /// Whether clients have been better off elsewhere for long enough.
    pub must_yield: bool,
    failing: Stopwatch,
    outranked: Stopwatch,
    best: Stopwatch,
}

impl Service {
    /// Returns why a server with these impairments redirects its clients, if it does.
    pub fn step(&mut self, step: &Step<'_>, own: &Impairments, is_quorum_full: bool) -> Option<Impairment> {
        let rank = |impairments: &Impairments| Duty::Serve.rank(impairments, is_quorum_full);
        let works = Duty::Serve.is_possible(own);
        // Clients may share this server's trouble in reaching another, so they leave a working one only for a sound link.
        let peers = step
            .peers
            .values()
            .filter(|peer| !peer.has_exited && (!works || peer.reach == Reach::Full))
            .filter_map(|peer| peer.status);
        let best = peers.filter(|it| it.condition.serves).map(|it| rank(&step.ranked(&it.condition.impairments))).min();
        let own_rank = rank(&if self.has_clients { step.reasons_to_move(own) } else { step.ranked(own) });
        // A server that is cut off from the majority must assume that the majority serves.
        let is_outranked = best.is_some_and(|best| best < own_rank) || (!works && own.contains(&NoQuorum));
        // A server whose own links have failed their probes cannot resume, however long it waits. If only that to the
        // leader has failed, the leader may be the one at fault.
        let is_cut_off = !works && best.is_some() && own.contains(&PoorLinks) && own.contains(&PoorLinkToLeader);
        let is_lasting = own.contains(&Drained) || is_cut_off;
        let hold = if is_lasting { Duration::ZERO } else { step.timing.hold() };
        self.must_yield = self.outranked.has_held(is_outranked, hold, step.elapsed);
        // An impaired server gives the others time to resume first.
        let is_best = self.best.has_held(works && !is_outranked, step.timing.hold(), step.elapsed);
        // Clients would wait for the same slow disks at any other server, and reconnecting costs further commits.
        let is_outage =
            self.failing.has_held(!works, step.timing.outage() + step.timing.pause_allowance(), step.elapsed);
        self.has_clients = if is_outage || own.contains(&DiskStalled) || own.contains(&Halted) {
            false
        } else if self.has_clients {
            !self.must_yield
        } else {
            is_best || own_rank == 0
        };
        Duty::Serve.worst(own).filter(|_| !self.has_clients)
    }
}
