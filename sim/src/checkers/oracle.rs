//! Combines all checkers into the [`Oracle`] of a run.

use std::time::Duration;

use restante_runtime::Event;

use super::audit::Audit;
use super::availability::available;
use super::availability::idle::IdleChecker;
use super::availability::stable_leader::StableLeaderChecker;
use super::consensus::linearizable::LinearizabilityChecker;
use super::consensus::membership::MembershipChecker;
use super::consensus::promotion::PromotionChecker;
use super::consensus::protocol;
use super::consensus::raft::{ExpectedDisk, RaftChecker};
use super::limits::storage::MemoryChecker;
use super::limits::{bounded, quotas};
use super::model::ModelChecker;
use super::recovery::backups::BackupChecker;
use super::recovery::quarantine::QuarantineChecker;
use super::timing::clock::ClockChecker;
use super::timing::tolerance::Tolerance;
use crate::guarantee::{Guarantee, Violation};
use crate::history::{Action, Entry, History, Journal, Observation};
use crate::observed::Observed;
use crate::plan::{Fault, Plan};
use crate::scenario::{EventContext, LongWaits, Oracle, Recovery, Restored};
use crate::verdict::Verdict;

/// Returns the oracle for a run of `plan`. It writes the ledger of `journal`.
pub fn oracle(plan: &Plan, journal: &Journal) -> Box<dyn Oracle> {
    let model = ModelChecker::new(journal, [plan.mix.work_limit, plan.mix.fanout_limit]);
    let tolerance = Tolerance::of(plan);
    Box::new(Checkers { plan: plan.clone(), model, tolerance, ..Checkers::default() })
}

#[derive(Default)]
struct Checkers {
    plan: Plan,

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
            if let Observation::Called(call) = &entry.observation
                && call.action == Action::Backup
            {
                self.backups.asked(call.id.0, self.reads.newest());
            }
        }
    }

    fn note_fault(&mut self, fault: &Fault, is_active: bool, now: Duration) {
        self.stable_leader.note_fault(fault, is_active, now);
    }

    fn check_event(&mut self, observed: &Observed, context: EventContext) -> Result<(), Verdict> {
        let violation =
            |guarantee, text: String| Verdict::Safety(vec![Violation::new(guarantee, text).at(context.now)]);
        let unavailable = |text| violation(Guarantee::Available, text);
        let host = &*observed.host;
        let event = &observed.event;
        self.raft.read(host, event).map_err(Verdict::Disagreement)?;
        // The digests have agreed so far, so this is a false alarm.
        if let Event::StatesDiffer { reason } = event {
            return Err(unavailable(format!("{host} reports a divergence or a fork of equal states: {reason}")));
        }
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
        self.model.read(host, event, context.now).map_err(|violation| Verdict::Safety(vec![violation]))?;
        self.reads.read(host, event).map_err(|text| violation(Guarantee::Honest, text))?;
        self.clocks
            .read(event, context.now.as_millis() as u64, self.tolerance)
            .map_err(|text| violation(Guarantee::OnTime, text))?;
        let has_leases = matches!(event, Event::EntryEffects(_)) && self.model.has_leases();
        self.idle.read(host, event, context, has_leases).map_err(unavailable)?;
        available::read(observed).map_err(unavailable)?;
        bounded::read(observed).map_err(|text| violation(Guarantee::Bounded, text))
    }

    fn check_backup(&mut self, request: u64, restored: &Restored) -> Result<(), String> {
        self.backups.made(request, restored, |index| self.raft.digest_at(index))?;
        self.model.check_restored_timer(restored)?;
        self.model.check_contents(&restored.contents).map_err(|reason| format!("in a backup: {reason}"))
    }

    fn check_restored_point(&mut self, restored: &Restored) -> Result<(), String> {
        if self.raft.digest_at(restored.applied) != Some(restored.digest) {
            return Err(format!("the state at entry {} differs from that of the servers", restored.applied));
        }
        self.model.check_restored_timer(restored)?;
        self.model.check_contents(&restored.contents)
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
        self.model.check_no_leaked_producers(servers)
    }

    fn check_safety(&self, history: &History) -> Vec<Violation> {
        super::check(history, &self.plan)
    }

    fn long_waits(&self, history: &History) -> LongWaits {
        available::check(&Audit::new(history, &self.plan))
    }
}

/// The reason, if an event shows that a server found damage or quarantined its data.
fn reported_damage(event: &Event) -> Option<&str> {
    match event {
        Event::DamageFound { reason } | Event::Quarantining { reason } => Some(reason),
        _ => None,
    }
}
