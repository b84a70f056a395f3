//! Combines all checkers into the [`Oracle`] of a run.

use std::time::Duration;

use restante_runtime::Event;

use super::available;
use super::backups::BackupChecker;
use super::clock::ClockChecker;
use super::idle::IdleChecker;
use super::linearizable::LinearizabilityChecker;
use super::membership::MembershipChecker;
use super::promotion::PromotionChecker;
use super::quarantine::QuarantineChecker;
use super::raft::{ExpectedDisk, RaftChecker};
use super::stable_leader::StableLeaderChecker;
use super::state_model::ModelChecker;
use super::storage::MemoryChecker;
use super::tolerance::Tolerance;
use super::{bounded, protocol, quotas};
use crate::guarantee::{Guarantee, Violation};
use crate::history::{Entry, History, Observation};
use crate::observed::Observed;
use crate::plan::{Fault, Plan};
use crate::scenario::{EventContext, Oracle, Recovery, Restored};
use crate::verdict::Verdict;

/// Returns the oracle for a run of `plan`. Unless `is_replicated`, it checks neither availability nor the events of
/// Raft and the state machine.
pub fn oracle(plan: &Plan, is_replicated: bool) -> Box<dyn Oracle> {
    Box::new(Checkers { plan: plan.clone(), is_replicated, tolerance: Tolerance::of(plan), ..Checkers::default() })
}

#[derive(Default)]
struct Checkers {
    plan: Plan,
    is_replicated: bool,
    raft: RaftChecker,
    membership: MembershipChecker,
    promotions: PromotionChecker,
    quarantines: QuarantineChecker,
    reads: LinearizabilityChecker,
    clocks: ClockChecker,
    tolerance: Tolerance,
    backups: BackupChecker,
    model: ModelChecker,
    memory: MemoryChecker,
    idle: IdleChecker,
    stable_leader: StableLeaderChecker,
    /// What the current disk copy must recover; `None` if its server was still starting.
    expected_disk: Option<ExpectedDisk>,
}

impl Oracle for Checkers {
    fn note_requests(&mut self, entries: &[Entry]) {
        for entry in entries {
            if let Observation::SavingBackup { request } = entry.observation {
                self.backups.asked(request, self.reads.newest());
            }
        }
    }

    fn note_fault(&mut self, fault: &Fault, is_active: bool, now: Duration) {
        self.stable_leader.note_fault(fault, is_active, now);
    }

    fn check_event(&mut self, observed: &Observed, context: EventContext) -> Result<(), Verdict> {
        let violation = |guarantee, text| Verdict::Safety(vec![Violation { guarantee, text }]);
        let unavailable = |text| violation(Guarantee::Available, text);
        let (host, event) = (&*observed.host, &observed.event);
        if self.is_replicated {
            self.raft.read(host, event).map_err(Verdict::Disagreement)?;
            if context.has_undamaged_disk
                && let Some(reason) = reported_damage(event)
            {
                return Err(unavailable(format!("{host} reports damage on an undamaged disk: {reason}")));
            }
            if let Event::Role { term, is_leader: true } = *event {
                self.stable_leader.check_election(&self.plan, host, term, context.now).map_err(unavailable)?;
            }
            self.membership.read(host, event).map_err(Verdict::Disagreement)?;
            self.promotions.read(&self.raft, host, event, observed.local_ms).map_err(unavailable)?;
            self.quarantines.read(&self.raft, host, event).map_err(unavailable)?;
            quotas::read(&self.plan, host, event).map_err(|text| violation(Guarantee::Bounded, text))?;
            let has_healthy_disk = context.has_undamaged_disk && !context.has_disk_errors;
            self.memory.read(observed, has_healthy_disk).map_err(|text| violation(Guarantee::Bounded, text))?;
            protocol::read(host, event).map_err(|text| violation(Guarantee::Honest, text))?;
            // The model has one namespace.
            if self.plan.mix.tenants == 0 {
                self.model.read(host, event).map_err(|violation| Verdict::Safety(vec![violation]))?;
            }
            self.reads.read(host, event).map_err(|text| violation(Guarantee::Honest, text))?;
            self.clocks
                .read(event, context.now.as_millis() as u64, self.tolerance)
                .map_err(|text| violation(Guarantee::OnTime, text))?;
        }
        self.idle.read(host, event, context.now, context.is_idle).map_err(unavailable)?;
        available::read(observed).map_err(unavailable)?;
        bounded::read(observed).map_err(|text| violation(Guarantee::Bounded, text))
    }

    fn check_journal(&mut self, entries: &[Entry]) -> Result<(), Violation> {
        entries.iter().try_for_each(|entry| self.model.read_journal(entry))?;
        self.model.check_consumer_claims()
    }

    fn check_backup(&mut self, request: u64, restored: &Restored) -> Result<(), String> {
        self.backups.made(request, restored, |index| self.raft.digest_at(index))?;
        self.model.check_contents(&restored.contents).map_err(|reason| format!("in a backup: {reason}"))
    }

    fn expect_recovery(&mut self, server: &str, at_startup: bool) -> bool {
        self.expected_disk = if at_startup { None } else { self.raft.known(server) };
        at_startup || self.expected_disk.is_some()
    }

    fn check_recovery(&mut self, server: &str, recovered: &Recovery) -> Result<(), String> {
        if let Some(expected) = &mut self.expected_disk {
            expected.check_restart(&self.raft, recovered)?;
        }
        match recovered {
            Recovery::Member { contents, .. } => self.model.check_contents(contents),
            Recovery::Quarantined(reason) => Err(format!("{server} quarantines undamaged data: {reason}")),
            Recovery::Unjoined => Ok(()),
        }
    }

    fn note_disk_reverted(&mut self, server: &str) {
        self.raft.mark_rolled_back(server);
    }

    fn is_committed(&self, index: u64, term: u64) -> bool {
        self.raft.is_committed(index, term)
    }

    fn check_released(&self, servers: &[&str]) -> Result<(), String> {
        self.model.check_no_leaked_producers(servers.iter().copied())
    }

    fn check_safety(&self, history: &History) -> Vec<Violation> {
        super::check(history, &self.plan)
    }

    fn check_availability(&self, history: &History) -> Vec<Violation> {
        if self.is_replicated { Guarantee::Available.check(history, &self.plan) } else { Vec::new() }
    }
}

/// The reason, if an event shows that a server found damage or quarantined its data.
fn reported_damage(event: &Event) -> Option<&str> {
    match event {
        Event::DamageFound { reason } | Event::Quarantining { reason } => Some(reason),
        _ => None,
    }
}
