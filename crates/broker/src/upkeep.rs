//! What a server does by itself, a few times a second. Each look is at one thing, and may take note of what it saw for
//! the next one.

mod checkpoints;
mod comeback;
mod handing_over;
mod touch;

use std::sync::Arc;
use std::time::Duration;

use openraft_rt::watch::WatchReceiver as _;

use self::checkpoints::{Cleaning, HeldUp, too_much_in_memory};
use self::handing_over::{Drain, FullDisk, HangingDisk};
use self::touch::Touch;
use super::Abort;
use super::ghosts::Ghosts;
use super::node::Node;
use super::observer::Observer;
use super::whereabouts::Whereabouts;
use crate::raft::LogId;
use restante_proto::command::Command;
use restante_proto::limits;
use restante_proto::{Refusal, Time};
use restante_runtime as runtime;
use restante_runtime::Event;

/// The least time between two ticks, in milliseconds: what is due is done so late at most, if nothing else happens.
const TICKS: u64 = 50;
/// After so many milliseconds without an entry there is one that says how late it is, as long as something is to happen by the clock: it
/// goes on from the last one when all servers are started again.
const CLOCK_KEPT: u64 = 60_000;

/// Looks after the node for ever.
pub(super) async fn upkeep(node: Arc<Node>) {
    let round = (node.settings.heartbeat / 2).max(Duration::from_millis(5));
    let _comeback = Abort(runtime::spawn(comeback::come_back(node.clone())));
    let mut observer = Observer::default();
    let mut hanging = HangingDisk::default();
    let mut drain = Drain::new();
    let mut touch = Touch::default();
    let mut ghosts = Ghosts::new();
    let mut members = Members::default();
    let mut whereabouts = Whereabouts::new();
    let mut cleaning = Cleaning::new(&node);
    let mut held_up = HeldUp::default();
    let mut ticks = Ticks::default();
    let mut full = FullDisk::default();
    loop {
        runtime::sleep(round).await;
        observer.look(&node);
        tell_sizes(&node);
        let leads = node.raft.is_leader();
        hanging.look(&node, round);
        let idles = drain.look(&node).await;
        touch.look(&node, idles);
        ghosts.look(&node);
        members.look(&node);
        whereabouts.look(&node);
        node.health.brake.look(&node);
        if hanging.hand_over(&node, leads).await {
            // The rest waits for the disk.
            continue;
        }
        cleaning.look(&node).await;
        held_up.look(&node);
        release_entries(&node);
        if leads {
            ticks.look(&node);
            full.look(&node).await;
        }
    }
}

/// Lets entries leave memory that are applied here, and that no follower is waiting for.
fn release_entries(node: &Node) {
    let done = {
        let metrics = node.raft.metrics();
        let metrics = metrics.borrow_watched();
        metrics.replication.iter().flatten().fold(metrics.last_applied, |done, (_, matched)| done.min(*matched))
    };
    node.log.release_below(done.map_or(0, |id| id.index + 1));
}

/// Tells whoever watches how much there is of what has to go again.
fn tell_sizes(node: &Node) {
    // One more frame may come as long as there is any room.
    let most = node.settings.pending_bytes + limits::CLIENT_FRAME_BYTES_MAX;
    let pending = || format!("pending={}/{most}", node.hub.lock().batches.bytes());
    runtime::observe(|| Event { kind: "sizes", who: None, detail: pending() });
    let under_way = || {
        let books = node.hub.under_way(&node.office.post_office.lock());
        let (backups, segments) = (node.backups.under_way(), node.log.superfluous());
        let lost = u8::from(node.hub.lock().closed_for == Some(Refusal::NoLeader));
        format!("{books} backups={backups} segments={segments} bodies={} out-of-touch={lost}", too_much_in_memory(node))
    };
    runtime::observe(|| Event { kind: "under-way", who: None, detail: under_way() });
    runtime::observe(|| Event { kind: "own-streams", who: None, detail: node.hub.own_streams() });
}

/// Tells clients which servers there are when the membership has changed.
#[derive(Debug, Default)]
struct Members {
    /// The entry of the membership that they were told of.
    told: Option<LogId>,
}

impl Members {
    fn look(&mut self, node: &Node) {
        let membership = *node.raft.metrics().borrow_watched().membership_config.log_id();
        if membership != self.told {
            self.told = membership;
            node.tell_servers();
        }
    }
}

/// Has the leader propose an entry when something is due and nothing else brings one.
#[derive(Debug, Default)]
struct Ticks {
    /// When that was last.
    last: Time,
    /// What was said last.
    said: u64,
}

impl Ticks {
    fn look(&mut self, node: &Node) {
        let (due, known) = {
            let office = node.office.post_office.lock();
            (office.next_due(), office.time())
        };
        let now = node.clock.now();
        let is_time = due.is_some_and(|due| due <= now || now.0 >= known.0 + CLOCK_KEPT);
        // The clock may have gone back since: to that of a leader who began when all others had been down.
        if is_time && now.0.abs_diff(self.last.0) >= TICKS {
            self.last = now;
            node.hub.tell_again(&mut self.said, &Command::Tick);
        }
    }
}
