//! Generates a plan from a seed, using swarm testing: each plan enables only a few fault kinds and workloads.
//!
//! Each group of settings has its own RNG, so adding one does not change the others. The RNG labels and the order of
//! draws determine the plan of every seed; do not change them.

mod aborted_joins;
mod access;
mod api_tour;
mod faults;
mod mqtt;
mod queues;
mod rare_paths;

use rand::RngExt;
use rand::seq::IndexedRandom;
use restante_proto::limits::PAYLOAD_BYTES_MAX;

use super::{Fault, Interval, Millis, Mix, Plan};
use crate::rng::{SeededRng, seeded_rng};

/// The share of plans that leave the servers' timeouts at their defaults.
const DEFAULT_TIMEOUTS_SHARE: f64 = 1.0 / 3.0;
/// The default maximum election timeout, by which the faults of such plans are timed.
const DEFAULT_ELECTION_TIMEOUT_MS: u64 = 1500;
/// How much longer clients may wait in such plans, because a silent leader is replaced later.
const DEFAULT_TIMEOUTS_EXTENSION_MS: u64 = 5000;

impl Plan {
    /// Generates the plan for `seed`.
    pub fn from_seed(seed: u64) -> Self {
        let mut plan = Self { seed, ..Self::default() };
        plan.draw_cluster(&mut seeded_rng(seed, "plan: cluster"));
        plan.draw_workload(&mut seeded_rng(seed, "plan: workload"));
        plan.draw_settings(&mut seeded_rng(seed, "plan: settings"));
        plan.draw_delays(&mut seeded_rng(seed, "plan: delays"));
        plan.draw_tick(&mut seeded_rng(seed, "plan: tick"));
        plan.mix = Mix::draw(&mut seeded_rng(seed, "plan: mix"));
        plan.mix.draw_percentages(|word| seeded_rng(seed, &format!("plan: {word}")));
        if plan.mix.has_rapid_requests() {
            // Requests and replies replace half of the plain sends.
            plan.messages /= 2;
            plan.payload = *plan.payload.start()..=(*plan.payload.end()).min(20_000);
        }
        // This label seeds the draws. Changing it would change the plan of every seed.
        plan.draw_read_your_writes(&mut seeded_rng(seed, "plan: locker"));
        plan.draw_idle_period(&mut seeded_rng(seed, "plan: lull"));
        plan.mix.draw_inboxes(&mut seeded_rng(seed, "plan: inboxes"));
        plan.mix.draw_batch(&mut seeded_rng(seed, "plan: batch"));
        plan.mix.draw_producer_idle(&mut seeded_rng(seed, "plan: idle"));
        plan.draw_spares(&mut seeded_rng(seed, "plan: spares"));
        plan.draw_faults(&mut seeded_rng(seed, "plan: faults"));
        plan.draw_outage(&mut seeded_rng(seed, "plan: outage"));
        plan.draw_single_server_stalls(&mut seeded_rng(seed, "plan: return"));
        plan.draw_removal(&mut seeded_rng(seed, "plan: removal"));
        plan.draw_core(&mut seeded_rng(seed, "plan: core"));
        plan.draw_drains(&mut seeded_rng(seed, "plan: drains"));
        plan.draw_full_disk(&mut seeded_rng(seed, "plan: full"));
        plan.draw_segment(&mut seeded_rng(seed, "plan: segment"));
        plan.draw_lagging_follower(&mut seeded_rng(seed, "plan: laggard"));
        plan.draw_deposed_leader(&mut seeded_rng(seed, "plan: usurped"));
        plan.draw_correlated_faults(&mut seeded_rng(seed, "plan: company"));
        plan.draw_quorum_handover(&mut seeded_rng(seed, "plan: relay"));
        plan.draw_peer_partition(&mut seeded_rng(seed, "plan: muffled"));
        plan.draw_short_pauses(&mut seeded_rng(seed, "plan: naps"));
        plan.draw_aborted_joins(&mut seeded_rng(seed, "plan: doubts"));
        plan.extend_bounds_for_ambushes();
        plan.draw_limits(&mut seeded_rng(seed, "plan: limits"));
        plan.draw_bandwidth(&mut seeded_rng(seed, "plan: rates"));
        plan.draw_small_sockets(&mut seeded_rng(seed, "plan: pieces"));
        plan.draw_checkpoint_sync(&mut seeded_rng(seed, "plan: flush"));
        plan.draw_wide_area(&mut seeded_rng(seed, "plan: distance"));
        plan.draw_lazy_acks(&mut seeded_rng(seed, "plan: lazy"));
        if plan.election_timeout.is_none() {
            plan.stall_timeout.0 += DEFAULT_TIMEOUTS_EXTENSION_MS;
            plan.service_timeout.0 += DEFAULT_TIMEOUTS_EXTENSION_MS;
            // A stage must outlast an unanswered request, which waits for two service timeouts.
            plan.core_liveness.0 += 2 * DEFAULT_TIMEOUTS_EXTENSION_MS;
            plan.liveness.0 += 2 * DEFAULT_TIMEOUTS_EXTENSION_MS;
        }
        plan.extend_bounds_for_black_holes();
        plan.draw_slow_clients(&mut seeded_rng(seed, "plan: slow clients"));
        if plan.mix.client_bandwidth.min(plan.mix.peer_bandwidth) < u64::MAX || plan.latency.end().0 >= 50 {
            // On slow links, a short idle timeout would close the producer during every send, so none would complete.
            plan.mix.producer_idle_ms = Mix::default().producer_idle_ms;
        }
        if plan.latency.end().0 >= 50 {
            // This workload is sequential, and at high latency it would not finish within the run's bounds.
            plan.mix.read_your_writes = 0;
        }
        plan.draw_rare_path(&mut seeded_rng(seed, "plan: rare path"));
        plan.draw_idempotency_keys(&mut seeded_rng(seed, "plan: idempotency keys"));
        plan.mix.fuzz_queues = (plan.mix.fuzz > 0 && seeded_rng(seed, "plan: fuzz queues").random_bool(0.4)).into();
        plan.draw_api_tour(&mut seeded_rng(seed, "plan: tour"));
        plan.draw_queues(&mut seeded_rng(seed, "plan: queues"));
        plan.draw_logins(&mut seeded_rng(seed, "plan: logins"));
        plan.draw_tenants(&mut seeded_rng(seed, "plan: tenants"));
        plan.draw_mqtt(&mut seeded_rng(seed, "plan: mqtt"));
        plan.draw_message_segments(&mut seeded_rng(seed, "plan: message segments"));
        plan.mix.draw_quota_changes(&mut seeded_rng(seed, "plan: quota changes"));
        plan.draw_balancer(&mut seeded_rng(seed, "plan: balancer"));
        plan.limit_majority_clock_jumps();
        plan.extend_bounds_for_slow_checkpoints();
        plan
    }

    fn draw_cluster(&mut self, rng: &mut SeededRng) {
        let servers = *[1, 3, 3, 3, 3, 3, 3, 5, 5, 7].choose(rng).unwrap_or(&3);
        self.servers = ["a", "b", "c", "d", "e", "f", "g"][..servers].iter().map(|name| (*name).to_owned()).collect();
    }

    fn draw_spares(&mut self, rng: &mut SeededRng) {
        if rng.random_bool(0.3) {
            let names = ["v", "w", "x", "y"];
            self.spares = names[..rng.random_range(1..=names.len())].iter().map(|name| (*name).to_owned()).collect();
        }
    }

    fn draw_workload(&mut self, rng: &mut SeededRng) {
        self.clients = rng.random_range(2..=6);
        self.messages = rng.random_range(20..=120);
        let max = *[64, 400, 400, 4000, 4000, 20_000, 20_000, 200_000].choose(rng).unwrap_or(&400);
        if max > 100_000 {
            self.messages /= 4;
        }
        self.payload = rng.random_range(0..=64)..=max;
        self.send_interval = Millis(0)..=Millis(rng.random_range(1..=120));
    }

    fn draw_settings(&mut self, rng: &mut SeededRng) {
        self.payload_cache = *[0, 2 << 10, 64 << 10, 1 << 20].choose(rng).unwrap_or(&0);
        self.retain_entries = *[0, 4, 32, 512].choose(rng).unwrap_or(&0);
        self.cache_bytes = *[0, 8 << 10, 1 << 20].choose(rng).unwrap_or(&0);
        let min = rng.random_range(90..=400);
        let timeout = Millis(min)..=Millis(min + rng.random_range(50..=400));
        self.election_timeout = (!rng.random_bool(DEFAULT_TIMEOUTS_SHARE)).then_some(timeout);
    }

    fn longest_election_timeout_ms(&self) -> u64 {
        self.election_timeout.as_ref().map_or(DEFAULT_ELECTION_TIMEOUT_MS, |timeout| timeout.end().0)
    }

    /// Changes the election timeout, unless the plan uses the default, which must suit every network.
    fn set_custom_election_timeout(&mut self, min_ms: u64, max_ms: u64) {
        if let Some(timeout) = &mut self.election_timeout {
            *timeout = Millis(min_ms)..=Millis(max_ms);
        }
    }

    /// Draws the WAL segment size. Small segments are filled and purged during a run; the default size never fills.
    fn draw_segment(&mut self, rng: &mut SeededRng) {
        self.segment_bytes = *[8 << 10, 32 << 10, 128 << 10, 1 << 20, 16 << 20].choose(rng).unwrap_or(&(16 << 20));
        // On a full disk, the last segment must hold all in-flight commands and still have space for votes. In-flight
        // data is bounded by the servers' pending bytes plus one frame per connection.
        if self.fills_disks() {
            self.mix.max_pending_bytes = self.mix.max_pending_bytes.min(16 << 10);
            let largest = if self.mix.large_payloads > 0 { PAYLOAD_BYTES_MAX as u64 } else { *self.payload.end() };
            let frames = u64::from(self.clients) * (self.mix.producers + 4) * (largest + 500);
            let in_flight = self.server_hosts().len() as u64 * self.mix.max_pending_bytes + frames;
            self.segment_bytes = (in_flight * 2).next_power_of_two().clamp(32 << 10, 16 << 20);
        }
    }

    /// Usually makes a message segment hold only a few messages, so that segments are filled, compacted and deleted.
    fn draw_message_segments(&mut self, rng: &mut SeededRng) {
        if rng.random_bool(0.85) {
            self.mix.message_segment_bytes = (self.payload.end() + 100) * rng.random_range(1..=8);
            self.mix.idle_delay_ms = rng.random_range(200..=800);
        }
    }

    /// Sometimes puts the servers behind a load balancer. It has no health checks, so a client may try every server
    /// before it finds one that works, which takes too long with many servers or over slow links.
    fn draw_balancer(&mut self, rng: &mut SeededRng) {
        let is_quick = self.server_hosts().len() <= 3 && self.latency.end().0 < 50;
        self.mix.balancer = (is_quick && rng.random_bool(0.08)).into();
    }

    /// Lowers limits that a run would otherwise never reach.
    fn draw_limits(&mut self, rng: &mut SeededRng) {
        if rng.random_bool(0.5) {
            self.mix.snapshot_chunk =
                self.mix.snapshot_chunk.min(*[256, 4 << 10, 64 << 10].choose(rng).unwrap_or(&256));
        }
        if rng.random_bool(0.4) {
            self.mix.read_batch_bytes = *[1, 512, 4 << 10, 64 << 10].choose(rng).unwrap_or(&1);
        }
        // Each scrub reads every segment in full, which is too slow with large, mostly empty segments.
        if rng.random_bool(0.4) && self.segment_bytes <= 1 << 20 {
            self.mix.scrub_ms = *[500, 2000, 10_000].choose(rng).unwrap_or(&2000);
        }
        // The socket buffer bounds the bytes per round trip, so it must be large enough for the workload.
        if rng.random_bool(0.5) && self.mix.large_payloads == 0 {
            self.mix.socket_buffer = (self.payload.end() * 4).max(8 << 10) << rng.random_range(0..=6);
            // Sometimes use a buffer smaller than the largest message.
            if rng.random_bool(0.15) {
                self.mix.socket_buffer = (self.payload.end() / 3).max(2 << 10);
            }
        }
        self.mix.mismatched_quotas = rng.random_bool(0.2).into();
        if rng.random_bool(0.25) && self.mix.large_payloads == 0 {
            self.mix.inbox_bytes = (self.payload.end() * 2 + 2000) * rng.random_range(1..=8);
        }
        // Choose a connection limit at which a majority can just hold all clients, so that servers fill up when others
        // are down.
        let presence = self.mix.http_v1.min(self.mix.queries + self.mix.http);
        let extra_workloads =
            [self.mix.raw_protocol, self.mix.http, self.mix.fanout, self.mix.request_reply, self.mix.console, presence];
        let per_client = 2 + self.mix.producers + 2 * extra_workloads.iter().filter(|share| **share > 0).count() as u64;
        let is_membership = |interval: &Interval| matches!(interval.fault, Fault::Membership(_));
        if rng.random_bool(0.5) && self.core.is_empty() && !self.faults.iter().any(is_membership) {
            // Peer connections count toward the limit.
            let peers = 4 * (self.server_hosts().len() as u64 - 1);
            // Connections of the read-your-writes workload (first client only) and of the failover workload.
            let more = 4 * self.mix.read_your_writes.min(1) + u64::from(self.clients) * self.mix.failover;
            let all = u64::from(self.clients) * per_client / (self.servers.len() as u64 / 2 + 1);
            // Each fault that drops packets can leave connections half-open, which a server notices only after 30 s.
            let times = 1 + self.faults.iter().filter(|interval| interval.fault.drops_packets()).count() as u64;
            self.mix.max_connections = peers + (all + more) * times + 2;
        }
        // Use a tight producer limit only if no client can leak producers by crashing, dropping them or timing out
        // while one opens. Native clients then have no timeout.
        let others = self.mix.reconnect
            + self.mix.odd_settings
            + self.mix.drop_producer
            + self.mix.raw_protocol
            + self.mix.http
            + self.mix.fanout
            + self.mix.request_reply;
        if others == 0 && !self.faults.iter().any(|interval| hits_client(&interval.fault)) {
            self.mix.producers_per_client = self.mix.producers;
        }
    }

    /// Sometimes limits the bandwidth to clients or between servers.
    fn draw_bandwidth(&mut self, rng: &mut SeededRng) {
        if rng.random_bool(0.07) {
            let largest = rng.random_range(20_000..=200_000);
            let inbox_bytes = self.limit_to_few_large_messages(rng.random_range(3..=8), largest);
            self.mix.client_bandwidth = (largest * rng.random_range(30..=300) / 100).max(100_000);
            self.mix.socket_buffer = self.mix.socket_buffer.max(inbox_bytes);
            // Delays caused by the slow link are not violations.
            for bound in
                [&mut self.stall_timeout, &mut self.service_timeout, &mut self.core_liveness, &mut self.liveness]
            {
                bound.0 += 60_000;
            }
        } else if rng.random_bool(0.08) && self.mix.large_payloads == 0 {
            // The link must carry several times the clients' average throughput.
            let sends = u64::from(self.clients) * (self.mix.producers + 3) * 2000 / self.send_interval.end().0;
            self.mix.peer_bandwidth = (sends * self.payload.end() / 2).max(100_000) << rng.random_range(1..=4);
        } else if rng.random_bool(if self.mix.large_payloads > 0 { 0.7 } else { 0.05 }) && !self.fills_disks() {
            // Make a large message take about as long as the timeout for a small RPC, or longer at the minimum
            // bandwidth that servers assume.
            let more = rng.random_range(600_000..=3_000_000);
            self.mix.peer_bandwidth = if rng.random_bool(0.7) { 512 << 10 } else { more };
            // Keep other payloads small, so that the link can carry the total.
            self.payload = *self.payload.start()..=(*self.payload.end()).min(4000);
            self.mix.large_payloads = self.mix.large_payloads.max(10);
            (self.mix.inbox_bytes, self.mix.socket_buffer) = (Mix::default().inbox_bytes, Mix::default().socket_buffer);
            // Messages queued behind large ones are legitimately late. Few large ones remain in the service stage, so
            // its bound grows less.
            self.service_timeout.0 += 10_000;
            for bound in [&mut self.stall_timeout, &mut self.core_liveness, &mut self.liveness] {
                bound.0 += 60_000;
            }
        }
    }

    /// Sometimes makes the socket buffer a tenth of the largest payload, so that a message needs many round trips.
    fn draw_small_sockets(&mut self, rng: &mut SeededRng) {
        if rng.random_bool(0.05)
            && !self.fills_disks()
            && self.mix.client_bandwidth.min(self.mix.peer_bandwidth) == u64::MAX
        {
            let largest = rng.random_range(40_000..=200_000);
            self.limit_to_few_large_messages(rng.random_range(3..=8), largest);
            self.mix.socket_buffer = largest / 10;
        }
    }

    /// Reduces the workload to `messages` sends of up to `largest` bytes, and disables workloads with fixed timeouts.
    /// Returns the minimum inbox size in bytes.
    fn limit_to_few_large_messages(&mut self, messages: u32, largest: u64) -> u64 {
        (self.messages, self.payload) = (messages, 0..=largest);
        // A producer must not expire while a slow send is in flight.
        self.mix.producer_idle_ms = Mix::default().producer_idle_ms;
        // The client library waits as long as data flows; these workloads use fixed timeouts.
        let library_only = Mix {
            http: 0,
            raw_protocol: 0,
            fuzz: 0,
            console: 0,
            fanout: 0,
            request_reply: 0,
            backup: 0,
            ..self.mix.clone()
        };
        let base = Mix { read_your_writes: 0, failover: 0, ..library_only };
        self.mix = Mix { producers: 1, inboxes: 1, hotspot: 0, large_payloads: 0, ..base };
        let inbox_bytes = (largest * 2 + 2000) * 8;
        self.mix.inbox_bytes = self.mix.inbox_bytes.max(inbox_bytes);
        inbox_bytes
    }

    /// Sometimes enables the read-your-writes workload in place of some plain sends. Fan-out workloads do not broadcast
    /// in such plans.
    fn draw_read_your_writes(&mut self, rng: &mut SeededRng) {
        if rng.random_bool(if self.mix.fanout > 0 { 0.3 } else { 0.7 }) {
            self.mix.read_your_writes = rng.random_range(10..=30);
            self.messages -= self.messages / 8;
        }
    }

    /// Sometimes enables lazy acks, usually with tiny read batches so that one prefetch spans many frames.
    fn draw_lazy_acks(&mut self, rng: &mut SeededRng) {
        let is_ordinary = self.mix.inbox_messages == Mix::default().inbox_messages
            && self.mix.large_payloads == 0
            && !self.fills_disks();
        let is_quick = self.mix.client_bandwidth.min(self.mix.peer_bandwidth) == u64::MAX
            && self.mix.socket_buffer >= *self.payload.end();
        if is_ordinary && is_quick && rng.random_bool(0.6) {
            self.mix.lazy_ack = rng.random_range(20..=100);
            // Unacked messages count toward the inbox limit.
            self.mix.inbox_bytes = Mix::default().inbox_bytes;
            if rng.random_bool(0.8) {
                self.mix.read_batch_bytes = *[1, 512, 2 << 10].choose(rng).unwrap_or(&1);
            }
        }
    }

    /// Sometimes enables the slow-clients workload, in plans where no other client would count as slow.
    fn draw_slow_clients(&mut self, rng: &mut SeededRng) {
        let is_quick = self.mix.client_bandwidth.min(self.mix.peer_bandwidth) == u64::MAX && self.latency.end().0 < 50;
        let is_small = *self.payload.end() <= 4000 && self.mix.large_payloads == 0 && !self.fills_disks();
        // Broadcasts would reach the workload's clients, which the fan-out checker does not track.
        if is_quick && is_small && self.mix.fanout == 0 && rng.random_bool(0.25) {
            let defaults = Mix::default();
            (self.mix.slow_clients, self.mix.socket_buffer) = (1, 32 << 10);
            (self.mix.inbox_bytes, self.mix.max_connections) = (defaults.inbox_bytes, defaults.max_connections);
        }
    }

    /// Sometimes enables keyed sends, and sometimes makes keys expire during the run.
    fn draw_idempotency_keys(&mut self, rng: &mut SeededRng) {
        let has_spare_producers = self.mix.producers_per_client == Mix::default().producers_per_client;
        if rng.random_bool(0.4) && has_spare_producers {
            self.mix.keyed_sends = rng.random_range(30..=100);
        }
        // The HTTP workloads retry under a key for as long as the faults last.
        if rng.random_bool(0.5) && self.mix.http == 0 {
            self.mix.idempotency_window_ms = *[1, 300, 1000, 3000].choose(rng).unwrap_or(&1000);
        }
    }

    /// Sometimes slows down checkpoint syncs, as a large state would.
    fn draw_checkpoint_sync(&mut self, rng: &mut SeededRng) {
        if rng.random_bool(0.3) {
            self.mix.checkpoint_sync_ms = *[20, 100, 300].choose(rng).unwrap_or(&100);
        }
    }

    /// Allows for a majority that depends on a server which is installing a snapshot. An installation makes about 32
    /// checkpoint syncs, and each is delayed by half of `checkpoint_sync_ms` on average.
    fn extend_bounds_for_slow_checkpoints(&mut self) {
        self.stall_timeout.0 += 16 * self.mix.checkpoint_sync_ms;
    }

    /// Sometimes uses wide-area latency, at which connecting takes longer than a heartbeat interval.
    fn draw_wide_area(&mut self, rng: &mut SeededRng) {
        let has_defaults = self.election_timeout.is_none();
        if rng.random_bool(if has_defaults { 0.15 } else { 0.03 }) {
            // Instability in an idle wide-area cluster takes a while to appear.
            if self.mix.idle_period_ms == 0 && rng.random_bool(0.6) {
                (self.mix.idle_period_ms, self.tick) = (32_000, Millis(5));
            }
            let min = rng.random_range(50..=if has_defaults { 100 } else { 80 });
            self.latency = Millis(min)..=Millis(min + 10);
            let min = min * 10 + rng.random_range(0..=200);
            self.set_custom_election_timeout(min, min * 2);
            // A publish ack takes about 500 ms here, so small socket buffers and short timeouts would prevent progress.
            (self.messages, self.mix.odd_settings, self.mix.socket_buffer) =
                (rng.random_range(3..=15), 0, Mix::default().socket_buffer);
            // A server that holds one command at a time would commit only two or three per second.
            self.mix.max_pending_bytes = self.mix.max_pending_bytes.max(16 << 10);
            (self.stall_timeout.0, self.service_timeout.0) =
                (self.stall_timeout.0 + 4000, self.service_timeout.0 + 10_000);
            (self.core_liveness.0, self.liveness.0) = (self.core_liveness.0 + 60_000, self.liveness.0 + 60_000);
        }
    }

    /// Sometimes adds an idle period of over a minute, after which idle connections are handled differently. It is rare
    /// because it costs CPU time.
    fn draw_idle_period(&mut self, rng: &mut SeededRng) {
        if rng.random_bool(0.05) {
            (self.mix.idle_period_ms, self.tick) = (rng.random_range(65_000..=90_000), Millis(5));
            // Idle HTTP connections must survive too, and few plans would otherwise have them.
            if rng.random_bool(0.6) {
                (self.mix.http, self.mix.http_v1, self.mix.fanout) = (100, 100, 0);
            }
        }
    }

    fn draw_delays(&mut self, rng: &mut SeededRng) {
        let min = rng.random_range(0..=3);
        self.latency = Millis(min)..=Millis(min + rng.random_range(1..=15));
        self.blocking_delay = Millis(0)..=Millis(rng.random_range(0..=2));
        self.sync_time = Millis(0)..=Millis(rng.random_range(0..=8));
    }

    /// Draws the step length. A longer step is cheaper, since every step polls every host. It also yields different
    /// interleavings, because a host does more before others see it.
    fn draw_tick(&mut self, rng: &mut SeededRng) {
        self.tick = Millis(*[1, 2, 2, 5].choose(rng).unwrap_or(&1));
    }
}

fn hits_client(fault: &Fault) -> bool {
    fault.hosts().iter().any(|host| host.starts_with("client"))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn seeds_both_include_and_omit_every_fault_kind() {
        let mut with: BTreeMap<&str, u32> = BTreeMap::new();
        for seed in 0..300 {
            let plan = Plan::from_seed(seed);
            assert_eq!(plan, Plan::from_seed(seed));
            assert!(plan.warnings().is_empty(), "{:?}", plan.warnings());
            let kinds: std::collections::BTreeSet<_> = plan.faults.iter().map(|i| i.fault.kind()).collect();
            kinds.into_iter().for_each(|kind| *with.entry(kind).or_default() += 1);
        }
        assert_eq!(with.len(), faults::kinds().len(), "{with:?}");
        assert!(with.values().all(|plans| (10..280).contains(plans)), "{with:?}");
    }
}
