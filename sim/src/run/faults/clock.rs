//! Injects clock faults. They can overlap, so each change recomputes the clock from all active faults.

use super::super::Runner;
use crate::plan::{ClockFault, Fault};

impl Runner<'_> {
    pub(super) fn clock_fault(&mut self, fault: &ClockFault) {
        let (ClockFault::Jump { host, .. } | ClockFault::Drift { host, .. }) = fault;
        self.on_host(host, Self::update_clock);
    }

    fn update_clock(&mut self, at: usize) {
        let name = self.hosts.at(at).name.clone();
        let mut ahead_ms = 0i64;
        let mut rate = 1.0f64;
        for fault in self.faults.active() {
            match fault {
                Fault::Clock(ClockFault::Jump { host, behind, by }) if *host == name => {
                    let by = i64::try_from(by.0).unwrap_or(i64::MAX);
                    ahead_ms = ahead_ms.saturating_add(if *behind { -by } else { by });
                }
                Fault::Clock(ClockFault::Drift { host, slower, by }) if *host == name => {
                    rate *= if *slower { 1.0 - by.probability() } else { 1.0 + by.probability() };
                }
                _ => {}
            }
        }
        let index = self.hosts.at(at).index;
        self.context.set_clock(index, ahead_ms, rate);
    }
}
