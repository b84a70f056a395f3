//! When a leader lets another server lead by itself: its disk hangs or is full, it is drained, or its checkpoint is
//! damaged.

use std::time::Duration;

use crate::disk_watch::DiskWatch;
use crate::node::Node;
use restante_runtime as runtime;
use restante_runtime::{Event, Instant};

/// A drained server stands for election after a silence of so many longest election timeouts. The others stand after
/// one to two, and lead before, if they can.
const LAST_RESORT: u32 = 4;
/// The first pause before a leader whose disk stays full or damaged tries again to let another one lead.
const PAUSE: Duration = Duration::from_secs(5);
/// The longest one.
const PAUSE_MAX: Duration = Duration::from_secs(300);

/// A disk that hangs.
#[derive(Debug, Default)]
pub(super) struct HangingDisk {
    watch: DiskWatch,
    /// When leadership was last handed over for it.
    handed_over: Option<Instant>,
}

impl HangingDisk {
    /// Notes whether it hangs. `round` is the usual time between two looks.
    pub fn look(&mut self, node: &Node, round: Duration) {
        let hangs = self.watch.look(node.log.progress(), runtime::now(), round) > node.settings.disk_patience;
        if hangs != node.health.hangs() {
            node.health.set_hangs(hangs);
            if hangs {
                tracing::error!("the disk does nothing any more: this server leads no more and serves nobody");
            } else {
                tracing::warn!("the disk answers again");
            }
            // While Raft waits for the disk, as with a vote, its ticks stay in a queue. When that is full, after some
            // minutes, Raft would wait for room there that only itself can make: for ever, also when the disk answers
            // again.
            node.raft.runtime_config().tick(!hangs);
            runtime::observe(|| Event { kind: "disk", who: None, detail: format!("hangs={hangs}") });
        }
    }

    /// Lets another server lead as long as it hangs, and says whether it does.
    pub async fn hand_over(&mut self, node: &Node, leads: bool) -> bool {
        if !node.health.hangs() {
            self.handed_over = None;
            return false;
        }
        // Once it has heard of a newer leader, Raft waits for the disk to write that down: what it says of itself is
        // of before, and it is not to be asked anything all the time.
        if leads && self.handed_over.is_none_or(|at| runtime::now() > at + node.settings.patience()) {
            self.handed_over = Some(runtime::now());
            tracing::warn!("the disk hangs: handing leadership over");
            node.hand_over().await;
        }
        true
    }
}

/// A disk that is full. Another server's may have room.
#[derive(Debug, Default)]
pub(super) struct FullDisk {
    tries: Tries,
}

impl FullDisk {
    /// Lets another server lead, as the leader.
    pub async fn look(&mut self, node: &Node) {
        let led_since = *node.led_since.lock();
        let settled = led_since.is_some_and(|since| runtime::now() > since + node.settings.election_timeout.1);
        if settled && self.tries.again(node.log.disk_full(), runtime::now()) {
            runtime::probe("leadership handed over for a full disk");
            tracing::warn!("the disk is full: handing leadership over");
            node.hand_over().await;
        }
    }
}

/// What a drained server does about it, and one whose checkpoint is damaged: it has the state in memory, but cannot
/// send it to another server, nor deliver what has left memory.
pub(super) struct Drain {
    /// When upkeep began: a server that has only just started has not been waiting for a leader yet.
    begun: Instant,
    /// When leadership was last handed over for it.
    handed_over: Option<Instant>,
    /// When it may be tried again with a damaged checkpoint: the other one may be no better off, and nobody here knows
    /// its disk.
    tries: Tries,
    /// It leads although it is drained.
    last_resort: bool,
}

impl Drain {
    /// Nothing was done about it yet.
    pub fn new() -> Self {
        Self { begun: runtime::now(), handed_over: None, tries: Tries::default(), last_resort: false }
    }

    /// Keeps a drained server from leading, and says whether it is to serve nobody. It leads only while no other could,
    /// and whoever leads serves: draining must not cost the cluster its service.
    pub async fn look(&mut self, node: &Node) -> bool {
        let longest = node.settings.election_timeout.1;
        let damaged = node.office.damage().is_some();
        let drained = damaged || node.office.post_office.lock().is_drained(&node.me.name);
        let heard = node.heard.last().map_or(self.begun, |at| at.max(self.begun));
        // The others get a long start when there is no leader. They may all be down, or lack what this one has.
        let stands = !drained || runtime::now().saturating_duration_since(heard) > longest * LAST_RESORT;
        node.raft.runtime_config().elect(stands);
        if !drained || !node.raft.is_leader() {
            self.last_resort = false;
            return drained;
        }
        // Who has been asked needs a moment; one that cannot after all is asked again, or another one.
        let asked = self.handed_over.is_some_and(|at| runtime::now() <= at + longest * LAST_RESORT);
        if !asked && node.ready_besides(&node.me.name) > 0 && (!damaged || self.tries.again(true, runtime::now())) {
            self.handed_over = Some(runtime::now());
            tracing::info!("this server is drained or damaged: handing leadership over");
            node.hand_over().await;
        } else if !asked && !self.last_resort {
            self.last_resort = true;
            runtime::probe("a drained leader serves, since nobody else could");
            tracing::warn!("this server is drained or damaged, but leads and serves: no other one could");
        }
        false
    }
}

/// When a leader whose disk is full or damaged hands over. Another one may be no better off, and each election takes
/// some of the room that is left, so that it is tried again after longer and longer pauses.
#[derive(Debug, Default)]
struct Tries {
    /// Not before, and the pause after the next time.
    next: Option<(Instant, Duration)>,
}

impl Tries {
    /// Whether it is tried now, as long as the disk is `bad`.
    fn again(&mut self, bad: bool, now: Instant) -> bool {
        if !bad {
            self.next = None;
            return false;
        }
        let (due, pause) = self.next.unwrap_or((now, PAUSE));
        if now < due {
            return false;
        }
        self.next = Some((now + pause, (pause * 2).min(PAUSE_MAX)));
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_disk_lets_others_lead_less_and_less_often_until_it_has_room() {
        let begin = runtime::now();
        let after = |seconds| begin + Duration::from_secs(seconds);
        let mut full = Tries::default();
        assert!(!full.again(false, begin));
        assert!(full.again(true, begin));
        assert!(!full.again(true, after(4)));
        assert!(full.again(true, after(5)));
        assert!(!full.again(true, after(14)));
        assert!(full.again(true, after(15)));
        assert!(!full.again(false, after(16)));
        assert!(full.again(true, after(17)), "it was emptied, and is full anew");
        (0..20).for_each(|n| assert!(full.again(true, after(1000 + n * 300))));
    }
}
