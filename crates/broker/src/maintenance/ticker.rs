//! The maintenance loop: periodic checks that run twice per heartbeat.

use std::sync::Arc;
use std::time::Duration;

use openraft_rt::watch::WatchReceiver as _;
use restante_proto::monitoring::health::Impairment;
use restante_proto::request::command::Command;
use restante_proto::{Stamp, Time, limits};
use restante_runtime as runtime;
use restante_runtime::Event;

use crate::cluster::announcer::{AddressAnnouncer, publish_server_list};
use crate::cluster::features::FeatureLevelDriver;
use crate::maintenance::checkpoints::{CheckpointSchedule, LogTruncation, excess_unflushed_bytes};
use crate::maintenance::divergence::compare_effect_hashes;
use crate::maintenance::ignored_flags::IgnoredFlags;
use crate::maintenance::stale_connections::StaleConnectionReaper;
use crate::maintenance::stale_consumers::StaleConsumerReaper;
use crate::pool::FairPool;
use crate::raft::LogId;
use crate::registry::SessionRegistry;
use crate::replica::Replica;

/// Minimum time between tick entries, which bounds how late a timer fires on an idle cluster.
const TICK_INTERVAL_MIN_MS: u64 = 50;
/// A correction of UTC by more than this is logged at once. The next leader compares wall clocks with the last stamp,
/// and would mistake the correction for elapsed time.
const UTC_CORRECTION_MIN_MS: u64 = 500;

/// Runs the maintenance loop until the task is aborted.
pub(crate) async fn run_maintenance(replica: Arc<Replica>, registry: Arc<SessionRegistry>, backups: FairPool) {
    let interval = (replica.settings.heartbeat / 2).max(Duration::from_millis(5));
    let mut stale_consumers = StaleConsumerReaper::new();
    let mut stale_connections = StaleConnectionReaper::default();
    let mut members = MembershipWatcher::default();
    let mut announcer = AddressAnnouncer::new();
    let mut feature_level = FeatureLevelDriver::default();
    let mut ignored_flags = IgnoredFlags::default();
    let mut checkpoints = CheckpointSchedule::new(replica.store.stored());
    let mut truncation = LogTruncation::default();
    let mut timers = TimerDriver::default();
    let mut last_confirmation = 0;
    loop {
        runtime::sleep(interval).await;
        confirm_connections(&replica, &registry, &mut last_confirmation);
        report_sizes(&replica, &registry, &backups);
        stale_consumers.tick(&replica, &registry);
        stale_connections.tick(&replica, &registry);
        members.tick(&replica, &registry);
        announcer.tick(&replica, &registry);
        feature_level.tick(&replica, &registry);
        ignored_flags.tick(&replica);
        compare_effect_hashes(&replica).await;
        sample_backup_lag(&replica);
        if replica.verdict().has(Impairment::DiskStalled) {
            // The remaining checks would block on the stalled disk.
            continue;
        }
        checkpoints.tick(&replica);
        truncation.tick(&replica).await;
        release_entries(&replica);
        timers.tick(&replica, &registry);
    }
}

/// Shows in the log that this server has outlived the publishes to the topics of wills.
fn confirm_connections(replica: &Replica, registry: &SessionRegistry, last_batch: &mut u64) {
    let (origin, has_failed) = {
        let registry = registry.lock();
        (registry.batcher.origin, registry.unavailable.is_some() || registry.failures.is_recovering(runtime::now()))
    };
    let is_awaited = !has_failed && replica.store.state_machine.lock().wills_await_tick(origin);
    if is_awaited {
        registry.propose_unless_pending(last_batch, &Command::Tick);
    }
}

fn sample_backup_lag(replica: &Replica) {
    if let Some(objects) = replica.backed_up().and(replica.objects.as_ref()) {
        objects.sample(replica.store.applied().0.map_or(0, |id| id.index));
    }
}

/// Evicts entries from the WAL cache once they are applied here, and the leader has also backed them up and replicated
/// them to all voters and reachable non-voters.
fn release_entries(replica: &Replica) {
    let verdict = replica.verdict();
    let done = {
        let metrics = replica.raft.metrics();
        let metrics = metrics.borrow_watched();
        let is_voter = |id| metrics.membership_config.membership().voter_ids().any(|voter| voter == id);
        let followers = metrics.replication.iter().flatten().filter(|(id, _)| verdict.reaches(**id) || is_voter(**id));
        followers.fold(metrics.last_applied, |done, (_, matched)| done.min(*matched))
    };
    let backed_up = replica.backed_up().filter(|_| replica.raft.is_leader()).unwrap_or(u64::MAX);
    replica.wal.release_below(done.map_or(0, |id| id.index.min(backed_up) + 1));
}

/// Publishes the server list when the membership changes.
#[derive(Debug, Default)]
struct MembershipWatcher {
    /// Log id of the last published membership.
    published: Option<LogId>,
}

impl MembershipWatcher {
    fn tick(&mut self, replica: &Replica, registry: &SessionRegistry) {
        let membership = *replica.raft.metrics().borrow_watched().membership_config.log_id();
        if membership != self.published {
            self.published = membership;
            publish_server_list(replica, registry);
        }
    }
}

/// Makes the leader propose a tick when a timer is due or UTC was corrected, and regularly while leases run.
#[derive(Debug, Default)]
struct TimerDriver {
    /// Elapsed time of the last tick.
    last: Time,
    /// The batch that holds the last tick.
    last_batch: u64,
}

impl TimerDriver {
    fn tick(&mut self, replica: &Replica, registry: &SessionRegistry) {
        let Some(now) = replica.leader_time() else { return };
        let is_needed = {
            let state = replica.store.state_machine.lock();
            let is_quiet = now.elapsed.0.saturating_sub(state.stamp().elapsed.0) >= limits::LEASE_TICK_MS;
            state.is_timer_due(now) || (is_quiet && state.has_leases()) || is_utc_corrected(state.stamp(), now)
        };
        if is_needed && now.elapsed.0.abs_diff(self.last.0) >= TICK_INTERVAL_MIN_MS {
            self.last = now.elapsed;
            registry.propose_unless_pending(&mut self.last_batch, &Command::Tick);
        }
    }
}

/// Whether UTC has stepped, or has become more certain, since the `logged` stamp.
fn is_utc_corrected(logged: Stamp, now: Stamp) -> bool {
    let expected = logged.plus_ms(now.elapsed.0.saturating_sub(logged.elapsed.0));
    let correction = now.utc.0.abs_diff(expected.utc.0).max(logged.utc_error_ms.saturating_sub(now.utc_error_ms));
    logged != Stamp::default() && correction > UTC_CORRECTION_MIN_MS
}

/// Reports resource usage to the simulator's leak checks.
fn report_sizes(replica: &Replica, registry: &SessionRegistry, backups: &FairPool) {
    // One more frame is admitted as long as any capacity is left. Its actor came in a hello.
    let frame = limits::CLIENT_FRAME_BYTES_MAX - limits::PAYLOAD_BYTES_MAX + replica.settings.max_payload;
    let max = replica.settings.max_pending_bytes + frame + limits::HELLO_BYTES_MAX;
    runtime::observe(|| Event::PendingBytes { bytes: registry.lock().batcher.bytes(), limit: max });
    runtime::observe(|| {
        let mut resources = registry.resources(&replica.store.state_machine.lock());
        resources.backups = backups.used();
        resources.others.push(("obsolete_segments", replica.wal.obsolete_segments() as u64));
        resources.others.push(("excess_unflushed_bytes", excess_unflushed_bytes(replica)));
        Event::Resources(resources)
    });
    runtime::observe(|| Event::PooledProducers(registry.pooled_producer_ids()));
}
