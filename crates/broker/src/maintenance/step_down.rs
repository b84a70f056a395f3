//! Automatic leadership transfer when the leader is drained, or its disk is stalled, full or damaged.

use std::time::Duration;

use restante_proto::cluster::Severity;
use restante_runtime as runtime;
use restante_runtime::{Event, Instant, Probe};

use crate::metrics::event_log::elapsed_since;
use crate::replica::Replica;
use crate::replica::disk::StallDetector;

/// Initial delay between transfers by a leader whose disk stays full or damaged.
const BACKOFF_MIN: Duration = Duration::from_secs(5);
/// Maximum delay between those transfers.
const BACKOFF_MAX: Duration = Duration::from_secs(300);
/// How long a drained server keeps the leadership after it replaced a leader that was alive but of no use. That server
/// looks healthy as a follower, and would otherwise get the leadership back at once.
const TAKEOVER_HOLD: Duration = Duration::from_secs(30);

/// Detects a stalled disk and gives up leadership.
#[derive(Debug, Default)]
pub(crate) struct StalledDisk {
    watch: StallDetector,
    stalled_at: Option<Instant>,
    last_transfer: Option<Instant>,
}

impl StalledDisk {
    /// Updates the stall flag. `interval` is the usual time between calls.
    pub fn tick(&mut self, replica: &Replica, interval: Duration) {
        let stalled =
            self.watch.observe(replica.wal.progress(), runtime::now(), interval) > replica.settings.disk_stall_timeout;
        if stalled != replica.disk.stalled() {
            replica.disk.set_stalled(stalled);
            let name = &replica.me.name;
            match self.stalled_at.take() {
                None => {
                    self.stalled_at = Some(runtime::now());
                    let timeout = replica.settings.disk_stall_timeout;
                    let message = format!("the disk of {name} stalled: a write did not complete within {timeout:?}");
                    replica.record(Severity::Critical, "disk_stalled", name, message);
                }
                Some(since) => {
                    let message = format!("the disk of {name} responded again after {}", elapsed_since(since));
                    replica.record(Severity::Info, "disk_recovered", name, message);
                }
            }
            runtime::observe(|| Event::DiskStall { stalled });
        }
    }

    /// Transfers leadership if the disk is stalled. Returns whether it is stalled.
    pub async fn step_down_if_stalled(&mut self, replica: &Replica, leads: bool) -> bool {
        if !replica.disk.stalled() {
            self.last_transfer = None;
            return false;
        }
        // Rate-limit the transfer: Raft blocks on persisting the new leader's vote, so it keeps reporting itself as
        // leader.
        if leads && self.last_transfer.is_none_or(|at| runtime::now() > at + replica.settings.contact_timeout()) {
            self.last_transfer = Some(runtime::now());
            replica.transfer_leadership(&format!("the disk of {} is stalled", replica.me.name)).await;
        }
        true
    }
}

/// Gives up leadership when the disk is full and another server has space. Elections among full servers would use up
/// the space that their WALs reserve for votes.
#[derive(Debug, Default)]
pub(crate) struct FullDisk {
    backoff: Backoff,
}

impl FullDisk {
    /// Call only on the leader.
    pub async fn tick(&mut self, replica: &Replica) {
        let led_since = *replica.led_since.lock();
        let settled = led_since.is_some_and(|since| runtime::now() > since + replica.settings.election_timeout.1);
        let would_help = replica.wal.disk_full() && replica.successor_has_space();
        if settled && self.backoff.should_retry(would_help, runtime::now()) {
            runtime::probe(Probe::DiskFullLeadershipTransfer);
            replica.transfer_leadership(&format!("the disk of {} is full", replica.me.name)).await;
        }
    }
}

/// Keeps a drained server from leading or serving. A server with a damaged checkpoint is treated the same, because it
/// can neither send snapshots nor deliver evicted payloads.
#[derive(Debug, Default)]
pub(crate) struct Drain {
    last_transfer: Option<Instant>,
    /// Backoff for transfers due to damage, since the successor may be damaged too.
    backoff: Backoff,
    /// Whether this server leads despite being drained.
    last_resort: bool,
    /// When this server, as a drained follower, last had a leader that was of no use.
    leader_failed_at: Option<Instant>,
}

impl Drain {
    /// Returns whether this server should stop serving clients. A drained server still leads and serves if no other
    /// can, so that draining never causes an outage. One whose state machine has halted never serves.
    pub async fn tick(&mut self, replica: &Replica) -> bool {
        let (damaged, halted) = (replica.store.damage().is_some(), replica.store.has_halted());
        let drained = replica.is_drained_or_damaged();
        if !drained || !replica.raft.is_leader() {
            self.last_resort = false;
            if !drained {
                self.leader_failed_at = None;
            } else if replica.leader_problem().is_some() {
                self.leader_failed_at = Some(runtime::now());
            }
            return drained;
        }
        let name = &replica.me.name;
        let condition =
            || if damaged { format!("the data of {name} is damaged") } else { format!("{name} is drained") };
        // Give a pending transfer time to complete before trying again.
        let transfer_pending = self.last_transfer.is_some_and(|at| replica.is_recent(at));
        let is_holding = self.leader_failed_at.is_some_and(|at| runtime::now() < at + TAKEOVER_HOLD);
        // A damaged leader also hands over to a drained voter, which can send the snapshots that it cannot.
        let has_successor = match damaged {
            true => !replica.caught_up_voters_except(&replica.me.name).is_empty(),
            false => replica.ready_voters_except(&replica.me.name) > 0,
        };
        if !transfer_pending
            && has_successor
            && if damaged { halted || self.backoff.should_retry(true, runtime::now()) } else { !is_holding }
        {
            self.last_transfer = Some(runtime::now());
            replica.transfer_leadership(&condition()).await;
        } else if !transfer_pending && !halted && !self.last_resort {
            self.last_resort = true;
            runtime::probe(Probe::DrainedLeaderServes);
            let message =
                format!("{name} kept leading and serving: {}, but no other server can take over", condition());
            replica.record(Severity::Warning, "leadership_kept", name, message);
        }
        halted
    }
}

/// Exponential backoff for leadership transfers. The successor may be no better off, and every election uses disk
/// space.
#[derive(Debug, Default)]
struct Backoff {
    /// The earliest next attempt, and the delay that follows it.
    next: Option<(Instant, Duration)>,
}

impl Backoff {
    /// Whether to attempt a transfer now. Resets when the disk is no longer `bad`.
    fn should_retry(&mut self, bad: bool, now: Instant) -> bool {
        if !bad {
            self.next = None;
            return false;
        }
        let (due, pause) = self.next.unwrap_or((now, BACKOFF_MIN));
        if now < due {
            return false;
        }
        self.next = Some((now + pause, (pause * 2).min(BACKOFF_MAX)));
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_doubles_until_the_disk_recovers() {
        let begin = runtime::now();
        let after = |seconds| begin + Duration::from_secs(seconds);
        let mut full = Backoff::default();
        assert!(!full.should_retry(false, begin));
        assert!(full.should_retry(true, begin));
        assert!(!full.should_retry(true, after(4)));
        assert!(full.should_retry(true, after(5)));
        assert!(!full.should_retry(true, after(14)));
        assert!(full.should_retry(true, after(15)));
        assert!(!full.should_retry(false, after(16)));
        assert!(full.should_retry(true, after(17)), "the backoff was reset");
        (0..20).for_each(|n| assert!(full.should_retry(true, after(1000 + n * 300))));
    }
}
