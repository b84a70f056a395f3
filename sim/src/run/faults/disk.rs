//! Injects disk faults.

use std::time::Duration;

use super::super::Runner;
use super::super::hosts::Termination;
use super::Edge;
use restante_storage::{is_message_segment, is_sorted_file};

use crate::env::disk::{DiskFaults, Drive};
use crate::plan::{Directory, DiskFault, Fault, Interval, Operation};
use crate::rng::{SeededRng, seeded_rng};
use crate::trace::Event;

impl Runner<'_> {
    pub(super) fn disk_fault(&mut self, fault: &DiskFault, planned: &Interval, edge: Edge) {
        let Some(at) = self.hosts.find(fault.host()) else { return };
        // A client has no disk.
        let Some(drive) = self.hosts.at(at).drive.clone() else { return };
        match (fault, edge) {
            (
                DiskFault::SlowSync(..) | DiskFault::StuckSync(_) | DiskFault::SyncErrors(..) | DiskFault::IoErrors(..),
                _,
            ) => self.update_disk_faults(at, &drive),
            (DiskFault::FullDisk(_, kib), Edge::Begin) => drive.limit_free_space(kib.saturating_mul(1024)),
            (DiskFault::FullDisk(host, _), Edge::End) => {
                let full = |fault: &Fault| matches!(fault, Fault::Disk(DiskFault::FullDisk(other, _)) if other == host);
                if !self.faults.active().any(full) {
                    drive.set_limit(None);
                }
            }
            (DiskFault::Flip(..) | DiskFault::LostWrite(_), Edge::Begin) => self.damage(fault, planned, &drive),
            (DiskFault::Flip(..) | DiskFault::LostWrite(_), Edge::End) => {}
            (DiskFault::PutBack(_), Edge::Begin) => {
                drive.save_image(&mut seeded_rng(self.plan.seed, &planned.to_string()))
            }
            (DiskFault::PutBack(host), Edge::End) => {
                self.take_down(at, Termination::Killed);
                self.damage(fault, planned, &drive);
                self.oracle.note_disk_reverted(host);
                self.bring_up(at);
            }
            (DiskFault::FlipSnapshot(host), _) => {
                let flips =
                    |fault: &Fault| matches!(fault, Fault::Disk(DiskFault::FlipSnapshot(other)) if other == host);
                let on = self.faults.active().any(flips);
                let index = self.hosts.at(at).index;
                self.context.flip_snapshots(index, on);
            }
            (
                DiskFault::Rot(..)
                | DiskFault::Truncate(..)
                | DiskFault::RemoveFile(..)
                | DiskFault::LostDirectory(..)
                | DiskFault::LostDisk(_),
                edge,
            ) => match edge {
                Edge::Begin => {
                    self.take_down(at, Termination::Killed);
                    self.health.on_data_loss(fault.host());
                    self.damage(fault, planned, &drive);
                }
                Edge::End => {
                    self.correct_server_lists(at);
                    self.bring_up(at);
                }
            },
        }
    }

    /// Restarts the other servers with the current addresses if the one at `at` may have moved, and no disk belongs to
    /// a cluster. Only a member can announce a new address. Empty servers ask the operator for equal server lists.
    fn correct_server_lists(&mut self, at: usize) {
        let has_member = self.hosts.drives().any(|drive| drive.files().iter().any(|path| path == "identity"));
        if self.plan.mix.port_change > 0 && !has_member {
            for other in self.hosts.servers().into_iter().filter(|other| *other != at) {
                self.take_down(other, Termination::Killed);
                self.bring_up(other);
            }
        }
    }

    /// Applies a damage fault and traces what it hit.
    fn damage(&mut self, fault: &DiskFault, planned: &Interval, drive: &Drive) {
        let mut rng = seeded_rng(self.plan.seed, &planned.to_string());
        let hit = match self.is_only_member(drive) && !matches!(fault, DiskFault::LostDisk(_)) {
            true => "nothing: no other server belongs to the cluster yet".to_owned(),
            false => {
                apply_damage(fault, drive, &mut rng).unwrap_or_else(|| "nothing: there is no such file".to_owned())
            }
        };
        self.context.trace_as(fault.host(), &Event { kind: "disk.damaged", subject: "", fields: &[], text: &hit });
    }

    /// Whether `drive` is the only disk in the cluster, as happens briefly during bootstrap. Damage is skipped then: no
    /// other server knows whether the cluster accepted data, so recovery would need an operator.
    fn is_only_member(&self, drive: &Drive) -> bool {
        let is_member =
            |drive: &&Drive| drive.files().iter().any(|path| path == "identity" || path.starts_with("log/"));
        is_member(&drive) && self.hosts.drives().filter(is_member).count() == 1
    }

    /// Recomputes a disk's error rates and delays from the active faults.
    fn update_disk_faults(&mut self, at: usize, drive: &Drive) {
        let name = self.hosts.at(at).name.clone();
        let mut faults = DiskFaults::default();
        for (fault, until) in self.faults.active_until() {
            match fault {
                Fault::Disk(DiskFault::SlowSync(host, by)) if *host == name => {
                    faults.sync_delay += Duration::from(*by);
                }
                Fault::Disk(DiskFault::StuckSync(host)) if *host == name => {
                    faults.stuck_until = faults.stuck_until.max(until);
                }
                Fault::Disk(DiskFault::SyncErrors(host, rate)) if *host == name => {
                    faults.sync_error = faults.sync_error.max(rate.probability());
                }
                Fault::Disk(DiskFault::IoErrors(host, Operation::Read, rate)) if *host == name => {
                    faults.read_error = faults.read_error.max(rate.probability());
                }
                Fault::Disk(DiskFault::IoErrors(host, Operation::Write, rate)) if *host == name => {
                    faults.write_error = faults.write_error.max(rate.probability());
                }
                _ => {}
            }
        }
        let delay = faults.sync_delay;
        if delay < drive.set_faults(faults).sync_delay {
            let index = self.hosts.at(at).index;
            self.context.notify_disk_speedup(index);
        }
    }
}

/// Damages the disk and describes what was hit. Returns `None` if no file matched.
fn apply_damage(fault: &DiskFault, drive: &Drive, rng: &mut SeededRng) -> Option<String> {
    match fault {
        DiskFault::Flip(_, files) | DiskFault::Rot(_, files) => drive.flip(|path| files.include(path), rng),
        DiskFault::LostWrite(_) => drive.lose_write(|path| is_message_segment(path) || is_sorted_file(path), rng),
        DiskFault::Truncate(_, files) => drive.truncate(|path| files.include(path), rng),
        DiskFault::RemoveFile(_, files) => drive.remove_file(|path| files.include(path), rng),
        DiskFault::LostDirectory(_, directory) => {
            let path = match directory {
                Directory::Log => "log",
                Directory::Checkpoint => "checkpoint",
            };
            drive.remove_tree(path).then(|| path.to_owned())
        }
        DiskFault::LostDisk(_) => {
            drive.wipe();
            Some("the whole disk".to_owned())
        }
        DiskFault::PutBack(_) => {
            drive.restore_image().then(|| "the whole disk, reverted to an earlier image".to_owned())
        }
        DiskFault::SlowSync(..)
        | DiskFault::StuckSync(_)
        | DiskFault::SyncErrors(..)
        | DiskFault::IoErrors(..)
        | DiskFault::FullDisk(..)
        | DiskFault::FlipSnapshot(_) => None,
    }
}
