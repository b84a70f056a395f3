//! The liveness bound, after which a wait is overdue. It follows from the settings, the network, the disks and the load, and
//! never from the faults. It is an estimate: an overdue wait fails a run only if it never ends.

use std::time::Duration;

use restante_broker::Settings;
use restante_client::ClientSettings;
use restante_proto::Name;
use restante_runtime::UNSENT_BYTES_MAX;

use super::{DiskFault, Fault, Millis, NetworkFault, Plan, Rate};

/// One-way trips of a commit through a follower: forward, append, reply and commit notice.
const TRIPS_PER_COMMIT: u32 = 4;
/// The time of one call in commits, which includes connecting, logging in and opening a producer.
const COMMITS_PER_CALL: u32 = 6;
/// Number of messages that a call may queue behind.
const BURST_MESSAGES: u64 = 24;
/// Number of checkpoint syncs in the installation of a snapshot.
const SYNCS_PER_SNAPSHOT: u32 = 32;
/// Number of consecutive syncs in a bootstrap: one server creates its files, then the others do, and they elect a leader.
const SYNCS_PER_BOOTSTRAP: u32 = 96;
/// A wait that lasts for this many liveness bounds, while the faults and the workload stand still, counts as one that never ends.
const FROZEN_BOUNDS: u32 = 10;
/// The highest loss, latency and extra time per sync with which a majority counts as slow, and not as failed.
pub(super) const SLOW_LOSS_MAX: Rate = Rate(1000);
pub(super) const SLOW_LATENCY_MAX: Millis = Millis(150);
pub(super) const SLOW_SYNC_MAX: Millis = Millis(300);

impl Plan {
    /// The time after which a wait is overdue, if progress is required. It is the usual time to recover from one fault:
    ///
    /// 1. A leader that still sends heartbeats is found to be stalled.
    /// 2. Another server is elected.
    /// 3. A follower that the new majority needs installs a snapshot.
    /// 4. The client notices that its server is silent, and tries those outside a majority of voters in vain.
    /// 5. The call is repeated.
    ///
    /// If all syncs are very slow, the bootstrap takes longer than the first four steps, and counts instead.
    pub fn liveness_bound(&self) -> Duration {
        let client = shipped_client();
        let election = self.longest_election_timeout();
        let detection = shipped_server().disk_stall_timeout.max(2 * election);
        let dispensable = self.servers.len() - self.voters.get().min(self.servers.len()).div_ceil(2);
        let failover = client.heartbeat_timeout + client.connect_timeout * dispensable as u32;
        let mean_sync = (Duration::from(*self.sync_time.start()) + Duration::from(*self.sync_time.end())) / 2;
        (detection + election + self.snapshot_time() + failover).max(mean_sync * SYNCS_PER_BOOTSTRAP)
            + self.round_trip()
    }

    /// How long the runner waits for something to end once the faults and the workload stand still.
    pub fn frozen_time(&self) -> Duration {
        FROZEN_BOUNDS * self.liveness_bound()
    }

    /// A time that no run reaches after it was frozen.
    pub fn outlasting_time(&self) -> Duration {
        2 * self.frozen_time()
    }

    /// The time at which the plan freezes its faults and its workload, if it does.
    pub fn freezes_at(&self) -> Option<Duration> {
        (self.mix.freeze_ms > 0).then(|| Duration::from_millis(self.mix.freeze_ms))
    }

    /// The longest that a server which is cut off may keep its clients. It first finds its leader or its quorum silent, and then
    /// waits for that to last.
    pub fn release_time(&self) -> Duration {
        // A short election timeout does not shorten the time for which peers may be silent.
        let silence = self.longest_election_timeout().max(shipped_server().election_timeout.1);
        silence * 3 / 2 + self.round_trip() + 8 * self.slow_commit_time()
    }

    /// Whether deadlines apply. On other links, the time of a call depends on all that is queued ahead of it.
    pub fn has_fast_links(&self) -> bool {
        let bandwidth = self.mix.client_bandwidth.min(self.mix.peer_bandwidth);
        bandwidth == u64::MAX && self.bytes_of(1) <= self.mix.socket_buffer / 4
    }

    /// Whether a majority must make progress despite `fault`. Timeouts that a plan has shortened need not allow for it.
    pub fn is_mere_slowness(&self, fault: &Fault) -> bool {
        self.election_timeout.is_none()
            && match fault {
                Fault::Network(NetworkFault::Loss(rate, _)) => *rate <= SLOW_LOSS_MAX,
                Fault::Network(NetworkFault::Delay(latency, _)) => *latency.end() <= SLOW_LATENCY_MAX,
                Fault::Disk(DiskFault::SlowSync(_, delay)) => {
                    *delay <= SLOW_SYNC_MAX.max(Millis(self.mix.slow_disk_ms))
                }
                _ => false,
            }
    }

    /// The time without any answer or message from a slow majority after which a wait is overdue.
    pub fn slow_progress_bound(&self) -> Duration {
        2 * self.liveness_bound()
    }

    /// A generous time for one commit on the plan's slow disks, or zero if it has none.
    pub fn slow_commit_time(&self) -> Duration {
        4 * Duration::from_millis(self.mix.slow_disk_ms + self.sync_time.start().0)
    }

    /// A generous time for one call to a healthy cluster, at the end of a burst of the largest messages.
    pub fn round_trip(&self) -> Duration {
        self.round_trip_of(self.bytes_of(BURST_MESSAGES), self.mix.client_bandwidth.min(self.mix.peer_bandwidth))
    }

    /// A generous time for which a working connection to a server may carry no bytes, although the client has sent a
    /// ping. The ping waits only for the bytes that the socket has accepted, however long the burst is.
    pub fn stall_time(&self) -> Duration {
        self.round_trip_of(2 * UNSENT_BYTES_MAX as u64, self.mix.client_bandwidth)
    }

    /// A generous time until the next bytes of a backup arrive from a healthy server, which first writes a checkpoint.
    pub fn backup_silence(&self) -> Duration {
        self.round_trip_of(self.bytes_of(BURST_MESSAGES), self.mix.peer_bandwidth) + self.checkpoint_time()
    }

    fn round_trip_of(&self, bytes: u64, bandwidth: u64) -> Duration {
        let sync = Duration::from(*self.sync_time.end()) + Duration::from(*self.blocking_delay.end());
        // On a slow disk, a write also waits for the one before it.
        let sync = sync + 2 * Duration::from_millis(self.mix.slow_disk_ms);
        // A server commits the burst in parts if its limit on pending bytes is lower.
        let commits = COMMITS_PER_CALL + (bytes / self.mix.max_pending_bytes).min(BURST_MESSAGES) as u32;
        shipped_client().connect_timeout
            + (TRIPS_PER_COMMIT * self.trip() + sync) * commits
            + self.transfer_time(bytes, bandwidth)
    }

    /// The time after which a client gives up a connection attempt.
    pub fn connect_time(&self) -> Duration {
        shipped_client().connect_timeout + 2 * self.trip()
    }

    /// The servers' maximum election timeout.
    pub fn longest_election_timeout(&self) -> Duration {
        self.election_timeout
            .as_ref()
            .map_or_else(|| shipped_server().election_timeout.1, |range| (*range.end()).into())
    }

    /// The time to transfer and install a snapshot with a message of half the largest size for each operation.
    fn snapshot_time(&self) -> Duration {
        let bytes = self.bytes_of(u64::from(self.operations) / 2);
        self.checkpoint_time() + self.transfer_time(bytes, self.mix.peer_bandwidth)
    }

    fn checkpoint_time(&self) -> Duration {
        let mean_sync =
            (Duration::from(*self.sync_time.end()) + Duration::from_millis(self.mix.checkpoint_sync_ms)) / 2;
        mean_sync * SYNCS_PER_SNAPSHOT
    }

    /// The longest time from a write until the peer can read it.
    fn trip(&self) -> Duration {
        Duration::from(*self.latency.end()) + Duration::from(self.tick)
    }

    /// The most payload that this many messages are expected to have. A large one counts twice, because it must be
    /// forwarded in full before it is replicated.
    fn bytes_of(&self, messages: u64) -> u64 {
        let large = (messages * self.mix.large_payloads).div_ceil(1000);
        messages * (*self.payload.end()).min(self.mix.max_payload) + 2 * large * self.mix.max_payload
    }

    /// The time to send `bytes` at `bandwidth` bytes per second, and one socket buffer per trip.
    fn transfer_time(&self, bytes: u64, bandwidth: u64) -> Duration {
        let trips = u32::try_from(bytes / self.mix.socket_buffer).unwrap_or(u32::MAX);
        Duration::from_millis(bytes.saturating_mul(1000) / bandwidth) + self.trip() * trips
    }
}

fn shipped_server() -> Settings {
    Settings::new(Name::new("server").expect("the name is valid"), "", Vec::new())
}

fn shipped_client() -> ClientSettings {
    ClientSettings::new(["server"])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bound(lines: &str) -> Duration {
        format!("election-timeout default\n{lines}").parse::<Plan>().unwrap().liveness_bound()
    }

    #[test]
    fn bound_follows_the_environment_and_not_the_faults() {
        assert_eq!(bound(""), Duration::from_millis(6810), "the documentation states this value");
        assert_eq!(bound("core a b\nat 1s for 9s mtu 300 a | c\nat 2s for 1s ambush a"), bound(""));
        for slower in ["latency 50ms..60ms", "peer-bandwidth 100000", "socket-buffer 2000", "checkpoint-sync-ms 20"] {
            assert!(bound(slower) > bound(""), "{slower}");
        }
    }
}
