//! Injects admin operations: queues tasks for the operator client, and starts or wipes servers as a human operator
//! would.

use super::super::Runner;
use super::super::hosts::Termination;
use super::Edge;
use crate::plan::{Fault, HostFault, Interval, LEADER, MembershipFault, Millis, Plan};
use crate::scenario::{AdminAction, AdminTask, ClusterView};

/// How long the operator retries an undrain.
const UNDRAIN_TIMEOUT_MS: u64 = 3000;

/// Returns the plan's faults, plus one `stop` per server for each rolling restart.
pub(super) fn expand_rolling_restarts(plan: &Plan) -> Vec<Interval> {
    let mut intervals = plan.faults.clone();
    for interval in &plan.faults {
        if interval.fault != Fault::Membership(MembershipFault::RollingRestart) {
            continue;
        }
        let servers = plan.server_hosts();
        let turn = interval.duration.0 / servers.len().max(1) as u64;
        for (n, server) in servers.into_iter().enumerate() {
            let at = Millis(interval.at.0.saturating_add(turn * n as u64));
            let fault = Fault::Host(HostFault::Stop(server));
            intervals.push(Interval { at, duration: Millis(turn / 2), fault });
        }
    }
    intervals
}

impl Runner<'_> {
    pub(super) fn membership_fault(&mut self, fault: &MembershipFault, interval: &Interval, edge: Edge) {
        if !interval.fault.hosts().iter().all(|host| host == LEADER || self.plan.server_hosts().contains(host)) {
            return;
        }
        if edge == Edge::End {
            if let MembershipFault::Drain(server) = fault {
                let until = interval.end().min(self.plan.duration);
                let until = Millis(until.0.saturating_add(UNDRAIN_TIMEOUT_MS));
                self.admin_tasks
                    .push(AdminTask { action: AdminAction::Undrain(server.clone()), deadline: until.into() });
            }
            return;
        }
        let action = match fault {
            MembershipFault::Add(server) => {
                self.on_host(server, |runner, at| {
                    runner.hosts.at(at).should_leave = false;
                    runner.start_spare(at);
                });
                AdminAction::Add(server.clone())
            }
            MembershipFault::Remove(server) => {
                self.on_host(server, |runner, at| {
                    let host = runner.hosts.at(at);
                    host.should_leave = true;
                    host.may_retire = true;
                });
                AdminAction::Remove(server.clone())
            }
            MembershipFault::Transfer(server) => AdminAction::Transfer(server.clone()),
            MembershipFault::Drain(server) => AdminAction::Drain(server.clone()),
            MembershipFault::Voters(count) => AdminAction::SetVoters(*count),
            MembershipFault::RollingRestart => return,
        };
        let until = interval.end().min(self.plan.duration);
        self.admin_tasks.push(AdminTask { action, deadline: until.into() });
    }

    /// Treats a retired server that is still listed as a member as one that should stay. An add and a remove can
    /// complete in either order, so the member list decides.
    pub(in crate::run) fn reconcile_membership(&mut self, view: &ClusterView) {
        for at in self.hosts.servers() {
            let host = self.hosts.at(at);
            host.should_leave &= !(host.has_retired() && self.scenario.is_member(view, &host.name));
        }
    }

    /// Checks that every removed server has noticed and exited. Otherwise it would campaign forever and misdirect
    /// clients.
    pub(in crate::run) fn check_removed_servers_exited(&self, view: &ClusterView) -> Result<(), String> {
        // A removed server is not told about new addresses, so it needs one member that cannot have moved.
        let mut members = self.hosts.running().filter(|host| self.scenario.is_member(view, &host.name));
        if self.plan.mix.port_change > 0 && members.all(|member| member.generation() > 1) {
            return Ok(());
        }
        let is_member = |server: &str| view.observed.get(server).is_some_and(|state| state.is_member);
        match self.hosts.running().find(|host| {
            host.should_leave
                && !host.has_retired()
                && is_member(&host.name)
                && !self.scenario.is_member(view, &host.name)
        }) {
            Some(removed) => Err(format!("{} has not noticed that it was removed", removed.name)),
            None => Ok(()),
        }
    }

    /// Restarts with an empty disk each server that exited after its removal and is to be added again.
    pub(in crate::run) fn replace_retired_disks(&mut self) {
        for at in self.hosts.servers() {
            let host = self.hosts.at(at);
            if host.down > 0 || host.should_leave || !host.has_retired() {
                continue;
            }
            host.rejoins();
            self.take_down(at, Termination::Killed);
            if let Some(drive) = &self.hosts.at(at).drive {
                drive.wipe();
            }
            self.bring_up(at);
        }
    }
}
