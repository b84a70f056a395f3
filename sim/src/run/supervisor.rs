//! Restarts servers that exit on a disk error, as a process supervisor would.

use std::time::Duration;

use super::Runner;
use super::hosts::Termination;
use crate::scenario::ExitError;
use crate::trace::Event;

/// Time between a server's exit and its restart.
const RESTART_DELAY: Duration = Duration::from_millis(300);

impl Runner<'_> {
    /// Restarts servers that exited on an injected disk error, any number of times.
    ///
    /// A full disk justifies an exit only while a server is starting or catching up; a voter must survive it. Any other
    /// exit fails the run.
    pub(super) fn supervise_servers(&mut self) {
        let now = self.sim.elapsed();
        for at in self.hosts.servers() {
            let host = self.hosts.at(at);
            if host.restart_at.is_some_and(|due| due <= now) {
                host.restart_at = None;
                self.bring_up(at);
                continue;
            }
            let blames_disk = matches!(*host.ended.borrow(), Some(Err(ExitError::Disk(_))));
            // A server reports its member status after startup, and again after a quarantine.
            let is_voter = self.context.server_state(host.index, |state| state.is_voter);
            let disk_at_fault =
                host.drive.as_ref().is_some_and(|drive| drive.has_failed() || (drive.has_been_full() && !is_voter));
            if blames_disk && disk_at_fault && host.down == 0 {
                let ended = host.ended.take();
                host.restart_at = Some(now + RESTART_DELAY);
                let name = host.name.clone();
                let text = ended.and_then(Result::err).map(|reason| reason.to_string());
                let text = text.unwrap_or_default();
                self.context
                    .trace_as(&name, &Event { kind: "host.disk_failed", subject: "", fields: &[], text: &text });
                self.take_down(at, Termination::Killed);
            }
        }
    }
}
