//! The events that simulated hosts report, and the latest state that they imply.

use std::rc::Rc;

use restante_runtime::Event;
use restante_runtime::event::{Resources, ServerSet};

/// An event, with facts about its host that only the simulator knows.
#[derive(Debug)]
pub struct Observed {
    /// The host that reported the event.
    pub host: Rc<str>,
    /// The simulated time.
    pub at: std::time::Duration,
    /// The event.
    pub event: Event,
    /// The host's monotonic clock, including drift.
    pub local_ms: u64,
    /// Whether the host has reason to report a stalled disk.
    pub slow_disk: bool,
    /// The accepted connections that are really open. Counted only for [`Event::ConnectionAccepted`].
    pub open_connections: usize,
}

/// The last entry that a server applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AppliedEntry {
    /// The entry's index.
    pub index: u64,
    /// The entry's term.
    pub term: u64,
}

/// What a server last reported about itself.
#[derive(Debug, Clone, Default)]
pub struct ServerState {
    /// The term in which the current process believes it leads.
    pub leads: Option<u64>,
    /// Whether the current process has a replica id and has not quarantined its data.
    pub is_member: bool,
    /// Whether the current process has a vote.
    pub is_voter: bool,
    /// The last applied entry.
    pub applied: Option<AppliedEntry>,
    /// The highest index that any process of this server has applied.
    pub highest_applied: Option<u64>,
    /// Whether the current process has reported a state digest.
    pub has_reported_digest: bool,
    /// The cluster's servers, as far as this one knows.
    pub servers: Option<ServerSet>,
    /// What it holds on behalf of clients.
    pub resources: Option<Resources>,
}

impl ServerState {
    pub(crate) fn update(&mut self, event: &Event) {
        match *event {
            Event::Role { term, is_leader } => self.leads = is_leader.then_some(term),
            Event::MemberStatus { is_voter, .. } => {
                self.is_member = true;
                self.is_voter = is_voter;
            }
            Event::Quarantining { .. } => {
                self.is_member = false;
                self.is_voter = false;
            }
            Event::Applied { index, term, digest } => {
                self.applied = Some(AppliedEntry { index, term });
                self.highest_applied = self.highest_applied.max(Some(index));
                self.has_reported_digest |= digest.is_some();
            }
            Event::Servers { ref servers, .. } => self.servers = Some(servers.clone()),
            Event::Resources(ref resources) => self.resources = Some(resources.clone()),
            _ => {}
        }
    }

    /// Clears what belongs to a process. Facts about durable state survive a restart.
    pub(crate) fn restart(&mut self) {
        self.leads = None;
        self.has_reported_digest = false;
        self.is_member = false;
        self.is_voter = false;
    }
}

/// Whether an event gets a trace line. Large and frequent ones go only to the checkers.
pub(crate) fn is_traced(event: &Event) -> bool {
    !matches!(
        event,
        Event::EntryStamped { .. }
            | Event::EntryEffects(_)
            | Event::MembershipApplying { .. }
            | Event::ConnectionAccepted { .. }
            | Event::ConnectionClosed { .. }
            | Event::Gate { .. }
            | Event::PendingBytes { .. }
            | Event::ScanStep { .. }
            | Event::Resources(_)
            | Event::PooledProducers(_)
    )
}
