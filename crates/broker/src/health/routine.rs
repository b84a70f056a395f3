//! Tells planned starts and stops from failures, so that only failures are logged as warnings.
//!
//! A server is expected to be away if it has announced its stop, or if this server has only just started and has not heard from
//! it yet. What follows from that is recorded as routine, and again with its real severity if it lasts too long.

use std::collections::BTreeMap;
use std::time::Duration;

use restante_proto::monitoring::cluster::Severity;
use restante_proto::monitoring::health::Impairment;
use restante_proto::{Name, ReplicaId};
use restante_runtime as runtime;
use restante_runtime::Instant;

use crate::config::settings::START_GRACE;
use crate::controller::Verdict;
use crate::metrics::event_log::elapsed_since;
use crate::replica::Replica;

/// How long a server that has announced its stop may stay away. It is enough to reboot a machine.
const STOP_GRACE: Duration = Duration::from_secs(300);

/// A condition that begins with an event, and lasts.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Condition {
    Unreachable(Name),
    NoQuorum,
    NotServing,
}

/// The event with which a [`Condition`] begins.
#[derive(Debug)]
pub(super) struct Onset {
    pub severity: Severity,
    pub code: &'static str,
    pub server: Name,
    pub message: String,
}

/// Knows which absences are planned, and holds back the warnings that follow from them.
#[derive(Debug)]
pub(super) struct Routine {
    started_at: Instant,
    /// Whether this server has served clients since its start.
    pub has_served: bool,
    /// The events that were recorded as routine, each with its time and its grace period.
    excused: BTreeMap<Condition, (Onset, Instant, Duration)>,
}

impl Default for Routine {
    fn default() -> Self {
        Self { started_at: runtime::now(), has_served: false, excused: BTreeMap::new() }
    }
}

impl Routine {
    /// Whether this server is still starting. Servers that start together may need several elections.
    pub fn is_starting(&self) -> bool {
        !self.has_served && runtime::now() < self.started_at + START_GRACE
    }

    /// How long the replica `id` may be away from now on without a warning. `None` if nothing explains its absence.
    pub fn grace_of_peer(&self, replica: &Replica, id: ReplicaId) -> Option<Duration> {
        let peers = replica.signals.peers.lock();
        match peers.get(&id) {
            Some(peer) if peer.has_announced_stop() => Some(STOP_GRACE),
            // A server that is starting too may be heard before it answers.
            Some(peer) if peer.answered_at.is_some() => None,
            _ => (self.started_at + START_GRACE).checked_duration_since(runtime::now()),
        }
    }

    /// How long the cluster may be without a quorum from now on without a warning. `None` unless this server is stopping, or the
    /// planned absences alone leave no quorum.
    pub fn grace_of_cluster(&self, replica: &Replica, verdict: &Verdict) -> Option<Duration> {
        let voters = Vec::from_iter(replica.membership().membership().voter_ids());
        let is_expected =
            |id: &&ReplicaId| **id == replica.me.replica_id || self.grace_of_peer(replica, **id).is_none();
        let has_quorum = voters.iter().filter(is_expected).count() > voters.len() / 2;
        (verdict.has(Impairment::Stopping) || (!voters.is_empty() && !has_quorum)).then_some(START_GRACE)
    }

    /// Records the beginning of `condition`. With a `grace` period, it is routine unless it outlasts that.
    pub fn begin(&mut self, replica: &Replica, condition: Condition, grace: Option<Duration>, onset: Onset) {
        let severity = if grace.is_some() { Severity::Info } else { onset.severity };
        replica.record(severity, onset.code, &onset.server, onset.message.clone());
        match grace.filter(|_| onset.severity > Severity::Info) {
            Some(grace) => drop(self.excused.insert(condition, (onset, runtime::now(), grace))),
            None => self.end(&condition),
        }
    }

    pub fn end(&mut self, condition: &Condition) {
        self.excused.remove(condition);
    }

    /// Records the conditions that have outlasted their grace period again, with their real severity.
    pub fn escalate(&mut self, replica: &Replica) {
        let now = runtime::now();
        for (_, (onset, since, _)) in self.excused.extract_if(.., |_, (_, since, grace)| now >= *since + *grace) {
            let message = format!("{}; that has lasted for {}", onset.message, elapsed_since(since));
            replica.record(onset.severity, onset.code, &onset.server, message);
        }
    }
}
