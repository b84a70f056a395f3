//! Generates plans for paths that need several settings at once, which independent draws almost never combine.
//!
//! These plans replace the workload mix, so they are drawn last.

use rand::RngExt;
use rand::seq::IndexedRandom;

use super::super::{DiskFault, Fault, Files, HostFault, Interval, Millis, Mix, NetworkFault, Operation, Plan, Rate};
use super::hits_client;
use crate::rng::SeededRng;

/// Enough flips that one of them hits a page with pending payloads.
const FLIP_COUNT: u64 = 12;

impl Plan {
    /// Sometimes turns the plan into one that reads messages from a damaged disk, reaches every quota, or keeps old
    /// messages while many others pass.
    pub(super) fn draw_rare_path(&mut self, rng: &mut SeededRng) {
        // These plans depend on their mix.
        let is_slow = self.latency.end().0 >= 50 || self.mix.client_bandwidth.min(self.mix.peer_bandwidth) < u64::MAX;
        if is_slow || self.fills_disks() || self.mix.idle_period_ms > 0 {
            return;
        }
        match rng.random_range(0..100) {
            0..16 if self.servers.len() >= 3 => self.draw_damaged_cold_reads(rng),
            16..28 => self.draw_tight_quotas(rng),
            28..40 => self.draw_old_messages(),
            _ => {}
        }
    }

    /// The mix without the optional workloads and without limits that depend on them.
    fn basic_mix(&self) -> Mix {
        let Mix { producers, inboxes, hotspot, slow_consumer, no_ack, takeover, port_change, batches, .. } = self.mix;
        let Mix { max_batch, snapshot_chunk, read_batch_bytes, checkpoint_sync_ms, mismatched_quotas, .. } = self.mix;
        let limits = Mix {
            max_batch,
            snapshot_chunk,
            read_batch_bytes,
            checkpoint_sync_ms,
            mismatched_quotas,
            ..Mix::default()
        };
        Mix { producers, inboxes, hotspot, slow_consumer, no_ack, takeover, port_change, batches, ..limits }
    }

    /// Builds up a backlog whose payloads are evicted, and then damages one server's checkpoint. Sending ends early, or
    /// the next checkpoint would find the damage before a delivery does. Often another server is down meanwhile, so
    /// that the quarantine has to wait.
    fn draw_damaged_cold_reads(&mut self, rng: &mut SeededRng) {
        // An earlier fault would often restart the victim, which then finds the damage at startup.
        self.faults.retain(|interval| interval.at >= Millis(5500));
        let candidates = match self.disk_losses() < self.max_disk_losses() {
            true => self.servers.clone(),
            false => self.damaged_servers().into_iter().filter(|name| self.servers.contains(name)).collect(),
        };
        let Some(victim) = candidates.choose(rng).cloned() else { return };
        let Mix { http, http_v1, selective_ack, backup, .. } = self.mix;
        let no_ack = rng.random_range(70..=100);
        self.mix = Mix { http, http_v1, selective_ack, backup, no_ack, takeover: 100, ..self.basic_mix() };
        (self.clients, self.messages) = (6, rng.random_range(15..=30));
        (self.payload, self.send_interval) = (*self.payload.start()..=4000, Millis(0)..=Millis(40));
        (self.payload_cache, self.cache_bytes, self.segment_bytes) = (0, 0, self.segment_bytes.max(128 << 10));

        let at = rng.random_range(3000..=4000);
        let mut push = |at: u64, duration: u64, fault: Fault| {
            self.faults.push(Interval { at: Millis(at), duration: Millis(duration), fault });
        };
        if rng.random_bool(0.85) {
            let files = if rng.random_bool(0.5) { Files::Checkpoint } else { Files::Messages };
            (0..FLIP_COUNT).for_each(|n| push(at + n, 1, Fault::Disk(DiskFault::Flip(victim.clone(), files))));
        } else {
            let rate = Rate(rng.random_range(500..=5000));
            push(at, 3000, Fault::Disk(DiskFault::IoErrors(victim.clone(), Operation::Read, rate)));
        }
        let others: Vec<&String> = self.servers.iter().filter(|name| **name != victim).collect();
        if let Some(other) = others.choose(rng).filter(|_| rng.random_bool(0.6)) {
            let fault = match rng.random_bool(0.5) {
                true => Fault::Host(HostFault::Crash((*other).clone())),
                false => Fault::Network(NetworkFault::Isolate((*other).clone())),
            };
            push(at - rng.random_range(0..=1500), rng.random_range(3000..=5000), fault);
        }
        self.faults.sort_by_key(|interval| interval.at);
        if self.viable_core().is_none() {
            self.core.clear();
        }
    }

    /// Makes slow consumers skip some acks, so that messages reach the segments and a few of them stay there.
    fn draw_old_messages(&mut self) {
        let consumer_pause = Millis(300)..=Millis(1500);
        let backup = self.mix.backup;
        self.mix =
            Mix { selective_ack: 100, slow_consumer: 100, no_ack: 0, consumer_pause, backup, ..self.basic_mix() };
        (self.payload, self.payload_cache) = (*self.payload.start()..=(*self.payload.end()).min(4000), 0);
    }

    /// Makes every quota so small that the protocol fuzzer runs into it. The other optional workloads are off, because
    /// they register names and open producers and cannot handle a rejection.
    fn draw_tight_quotas(&mut self, rng: &mut SeededRng) {
        self.mix = Mix {
            fuzz: 100,
            spare_clients: rng.random_range(2..=3),
            inbox_messages: *[2, 5, 30].choose(rng).unwrap_or(&5),
            inbox_bytes: self.payload.end() * 2 + 2000,
            producers_per_client: self.mix.producers,
            max_in_flight: rng.random_range(2..=4),
            producer_idle_ms: self.mix.producer_idle_ms,
            ..self.basic_mix()
        };
        // A client that crashes or is cut off can leak producers.
        self.faults.retain(|interval| !hits_client(&interval.fault));
    }
}
