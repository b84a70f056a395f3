//! The maintenance loop: periodic checks that run twice per heartbeat.

mod checkpoints;
mod comeback;
mod handing_over;
mod touch;

use std::sync::Arc;
use std::time::Duration;

use openraft_rt::watch::WatchReceiver as _;

use self::checkpoints::{LogTruncation, PurgeWatch, excess_payload_bytes};
use self::handing_over::{Drain, FullDisk, StalledDisk};
use self::touch::ContactMonitor;
use super::AbortOnDrop;
use super::ghosts::StaleConsumerReaper;
use super::node::Node;
use super::observer::EventRecorder;
use super::whereabouts::AddressAnnouncer;
use crate::raft::LogId;
use restante_proto::Time;
use restante_proto::command::Command;
use restante_proto::limits;
use restante_runtime as runtime;
use restante_runtime::Event;

/// Minimum time between tick entries, which bounds how late a timer fires on an idle cluster.
const TICK_INTERVAL_MIN_MS: u64 = 50;
/// While timers are pending, a tick is logged at least this often, because cluster time resumes from the last entry
/// after a full restart.
const CLOCK_PERSIST_INTERVAL_MS: u64 = 60_000;

/// Runs the maintenance loop until the task is aborted.
pub(super) async fn run_maintenance(node: Arc<Node>) {
    let interval = (node.settings.heartbeat / 2).max(Duration::from_millis(5));
    let _campaign = AbortOnDrop(runtime::spawn(comeback::campaign_after_restart(node.clone())));
    let mut events = EventRecorder::default();
    let mut stalled_disk = StalledDisk::default();
    let mut drain = Drain::new();
    let mut leader_contact = ContactMonitor::default();
    let mut stale_consumers = StaleConsumerReaper::new();
    let mut members = MembershipWatcher::default();
    let mut announcer = AddressAnnouncer::new();
    let mut truncation = LogTruncation::new(&node);
    let mut purge_watch = PurgeWatch::default();
    let mut timers = TimerDriver::default();
    let mut full = FullDisk::default();
    loop {
        runtime::sleep(interval).await;
        events.tick(&node);
        report_sizes(&node);
        let leads = node.raft.is_leader();
        stalled_disk.tick(&node, interval);
        let is_draining = drain.tick(&node).await;
        leader_contact.tick(&node, is_draining);
        stale_consumers.tick(&node);
        members.tick(&node);
        announcer.tick(&node);
        node.health.throttle.update(&node);
        if stalled_disk.step_down_if_stalled(&node, leads).await {
            // The remaining checks would block on the stalled disk.
            continue;
        }
        truncation.tick(&node).await;
        purge_watch.tick(&node);
        release_entries(&node);
        if leads {
            timers.tick(&node);
            full.tick(&node).await;
        }
    }
}

/// Evicts entries from the WAL cache once they are applied here and replicated to all followers.
fn release_entries(node: &Node) {
    let done = {
        let metrics = node.raft.metrics();
        let metrics = metrics.borrow_watched();
        metrics.replication.iter().flatten().fold(metrics.last_applied, |done, (_, matched)| done.min(*matched))
    };
    node.log.release_below(done.map_or(0, |id| id.index + 1));
}

/// Reports resource usage to the simulator's leak checks.
fn report_sizes(node: &Node) {
    // One more frame is admitted as long as any capacity is left.
    let max = node.settings.max_pending_bytes + limits::CLIENT_FRAME_BYTES_MAX;
    runtime::observe(|| Event::PendingBytes { bytes: node.registry.lock().batcher.bytes(), limit: max });
    runtime::observe(|| {
        let mut resources = node.registry.resources(&node.store.state_machine.lock());
        resources.backups = node.backups.in_progress();
        resources.others.push(("obsolete_segments", node.log.obsolete_segments() as u64));
        resources.others.push(("excess_payload_bytes", excess_payload_bytes(node)));
        Event::Resources(resources)
    });
    runtime::observe(|| Event::PooledProducers(node.registry.pooled_producer_ids()));
}

/// Publishes the server list when the membership changes.
#[derive(Debug, Default)]
struct MembershipWatcher {
    /// Log id of the last published membership.
    published: Option<LogId>,
}

impl MembershipWatcher {
    fn tick(&mut self, node: &Node) {
        let membership = *node.raft.metrics().borrow_watched().membership_config.log_id();
        if membership != self.published {
            self.published = membership;
            node.publish_server_list();
        }
    }
}

/// Makes the leader propose a tick when a timer is due.
#[derive(Debug, Default)]
struct TimerDriver {
    /// Cluster time of the last tick.
    last: Time,
    /// The batch that holds the last tick.
    last_batch: u64,
}

impl TimerDriver {
    fn tick(&mut self, node: &Node) {
        let (due, known) = {
            let state = node.store.state_machine.lock();
            (state.next_due(), state.time())
        };
        let now = node.clock.now();
        let is_time = due.is_some_and(|due| due <= now || now.0 >= known.0 + CLOCK_PERSIST_INTERVAL_MS);
        // Use the absolute difference: a new leader can set the clock back after an outage.
        if is_time && now.0.abs_diff(self.last.0) >= TICK_INTERVAL_MIN_MS {
            self.last = now;
            node.registry.propose_unless_pending(&mut self.last_batch, &Command::Tick);
        }
    }
}
