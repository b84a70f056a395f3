//! Generates a plan's faults from its seed.

#[cfg(test)]
use std::collections::BTreeSet;

use rand::RngExt;
use rand::seq::{IndexedRandom, SliceRandom};

use super::super::{
    ClockFault, Directory, DiskFault, Fault, Files, FilterAction, Groups, HostFault, Interval, LEADER, MembershipFault,
    Millis, NetworkFault, Operation, Plan, Rate, Selector,
};
use super::DEFAULT_TIMEOUTS_EXTENSION_MS;
use crate::rng::SeededRng;

/// Generates one fault and its maximum duration in milliseconds. Returns `None` if the plan cannot accommodate it.
type FaultGenerator = fn(&mut SeededRng, &Plan) -> Option<(Fault, u64)>;

/// The fault generators, each with its plan keyword. A keyword can have several generators.
const FAULT_GENERATORS: &[(&str, FaultGenerator)] = &[
    ("crash", |r, plan| generated(HostFault::Crash(server(r, plan)), if r.random_bool(0.3) { 150 } else { 4000 })),
    ("bounce", |r, plan| generated(HostFault::Bounce(server(r, plan)), 1500)),
    ("stop", |r, plan| generated(HostFault::Stop(server(r, plan)), 3000)),
    ("power-cut", |_, _| generated(HostFault::PowerCut, 1500)),
    ("pause", |r, plan| generated(HostFault::Pause(server(r, plan)), 3000)),
    ("ambush", |r, plan| {
        let host = if r.random_bool(0.5) { LEADER.to_owned() } else { server(r, plan) };
        generated(HostFault::Ambush(host), 4000)
    }),
    ("crash", |r, plan| generated(HostFault::Crash(client(r, plan)?), 1500)),
    ("pause", |r, plan| generated(HostFault::Pause(client(r, plan)?), 2000)),
    ("partition", |r, plan| generated(NetworkFault::Partition(split(r, plan.servers.clone())?), 4000)),
    ("partition", |r, plan| generated(NetworkFault::Partition(split(r, all_hosts(plan))?), 3000)),
    ("bridge", |r, plan| {
        let mut servers = plan.servers.clone();
        servers.shuffle(r);
        servers.pop();
        generated(NetworkFault::Bridge(split(r, servers)?), 4000)
    }),
    ("one-way", |r, plan| {
        let hosts = if r.random_bool(0.8) { plan.servers.clone() } else { all_hosts(plan) };
        let [from, to] = <[_; 2]>::try_from(split(r, hosts)?).ok()?;
        generated(NetworkFault::OneWay(from, to), 4000)
    }),
    ("isolate", |r, plan| generated(NetworkFault::Isolate(server(r, plan)), 3000)),
    ("hold", |r, plan| generated(NetworkFault::Hold(split(r, plan.servers.clone())?), 2000)),
    ("loss", |r, plan| {
        let rate = Rate(skewed(r, [50, 500, 3000]) as u32);
        generated(NetworkFault::Loss(rate, split(r, all_hosts(plan))?), 3000)
    }),
    ("delay", |r, plan| {
        let min = r.random_range(0..=100);
        let max = min + skewed(r, [50, 500, 2000]);
        generated(NetworkFault::Delay(Millis(min)..=Millis(max), split(r, all_hosts(plan))?), 4000)
    }),
    ("reset", |r, plan| generated(NetworkFault::Reset(split(r, all_hosts(plan))?), 2000)),
    ("close-port", |r, plan| generated(NetworkFault::ClosePort(server(r, plan)), 4000)),
    ("drop", |r, plan| generated(filter(r, plan, FilterAction::Drop)?, 4000)),
    ("reject", |r, plan| generated(filter(r, plan, FilterAction::Reject)?, 4000)),
    ("mtu", |r, plan| generated(NetworkFault::Mtu(mtu(r, plan), split(r, all_hosts(plan))?), 4000)),
    ("slow-sync", |r, plan| generated(DiskFault::SlowSync(server(r, plan), Millis(r.random_range(10..300))), 3000)),
    ("add", |r, plan| {
        // Usually add a spare; sometimes an initial server, which may have been removed.
        let new = if plan.spares.is_empty() || r.random_bool(0.3) { &plan.servers } else { &plan.spares };
        generated(MembershipFault::Add(pick(r, new)), 6000)
    }),
    ("remove", |r, plan| {
        let mut smaller = plan.clone();
        let remove = Fault::Membership(MembershipFault::Remove(server(r, plan)));
        smaller.faults.push(Interval { at: Millis(0), duration: Millis(0), fault: remove.clone() });
        (plan.disk_losses() <= smaller.max_disk_losses()).then_some((remove, 6000))
    }),
    ("transfer", |r, plan| generated(MembershipFault::Transfer(pick(r, &plan.server_hosts())), 3000)),
    ("rolling-restart", |_, _| generated(MembershipFault::RollingRestart, 6000)),
    ("stuck-sync", |r, plan| {
        generated(DiskFault::StuckSync(server(r, plan)), if r.random_bool(0.5) { 500 } else { 4000 })
    }),
    ("sync-errors", |r, plan| {
        generated(DiskFault::SyncErrors(server(r, plan), Rate(skewed(r, [100, 1000, 10_000]) as u32)), 2000)
    }),
    ("io-errors", |r, plan| {
        let operation = *Operation::ALL.choose(r)?;
        generated(DiskFault::IoErrors(server(r, plan), operation, Rate(skewed(r, [50, 500, 3000]) as u32)), 2000)
    }),
    ("full-disk", |r, plan| generated(DiskFault::FullDisk(server(r, plan), skewed(r, [16, 256, 4096])), 4000)),
    ("flip", |r, plan| generated(DiskFault::Flip(victim(r, plan)?, files(r)), 1)),
    ("rot", |r, plan| generated(DiskFault::Rot(victim(r, plan)?, files(r)), 1500)),
    ("truncate", |r, plan| generated(DiskFault::Truncate(victim(r, plan)?, files(r)), 1500)),
    ("remove-file", |r, plan| generated(DiskFault::RemoveFile(victim(r, plan)?, files(r)), 1500)),
    ("lost-directory", |r, plan| {
        let directory = *Directory::ALL.choose(r)?;
        generated(DiskFault::LostDirectory(victim(r, plan)?, directory), 1500)
    }),
    ("lost-disk", |r, plan| generated(DiskFault::LostDisk(victim(r, plan)?), 1500)),
    ("lost-write", |r, plan| generated(DiskFault::LostWrite(victim(r, plan)?), 1)),
    ("flip-snapshot", |r, plan| generated(DiskFault::FlipSnapshot(server(r, plan)), 6000)),
    ("clock-jump", |r, plan| {
        let by = Millis(skewed(r, [1_000, 60_000, 100_000_000]));
        generated(ClockFault::Jump { host: server(r, plan), behind: r.random(), by }, 4000)
    }),
    ("clock-drift", |r, plan| {
        let by = Rate(skewed(r, [10, 500, 2000]) as u32);
        generated(ClockFault::Drift { host: server(r, plan), slower: r.random(), by }, 8000)
    }),
];

/// The keywords of all faults that seeds can generate.
#[cfg(test)]
pub(super) fn kinds() -> BTreeSet<&'static str> {
    FAULT_GENERATORS.iter().map(|(kind, _)| *kind).chain(["drain"]).collect()
}

trait IntoFault {
    fn into_fault(self) -> Fault;
}

macro_rules! into_fault {
    ($($family:ty => $variant:path),* $(,)?) => {
        $(impl IntoFault for $family {
            fn into_fault(self) -> Fault {
                $variant(self)
            }
        })*
    };
}

into_fault! {
    HostFault => Fault::Host,
    NetworkFault => Fault::Network,
    DiskFault => Fault::Disk,
    ClockFault => Fault::Clock,
    MembershipFault => Fault::Membership,
}

#[expect(clippy::unnecessary_wraps, reason = "matches the return type of FaultGenerator")]
fn generated(fault: impl IntoFault, longest: u64) -> Option<(Fault, u64)> {
    Some((fault.into_fault(), longest))
}

impl Plan {
    pub(super) fn draw_faults(&mut self, rng: &mut SeededRng) {
        let mut kinds = FAULT_GENERATORS.to_vec();
        kinds.shuffle(rng);
        // Swarm testing: disable most fault kinds in each plan, so that one kind cannot mask the bugs that another
        // would expose.
        kinds.truncate(rng.random_range(1..=kinds.len().min(12)));
        let weights: Vec<u32> = kinds.iter().map(|_| rng.random_range(1..=8)).collect();
        for _ in 0..rng.random_range(1..=12) {
            let mut ticket = rng.random_range(0..weights.iter().sum::<u32>());
            let mut chosen = 0;
            while ticket >= weights[chosen] {
                ticket -= weights[chosen];
                chosen += 1;
            }
            let Some((fault, longest)) = kinds[chosen].1(rng, self) else { continue };
            let at = Millis(rng.random_range(500..self.duration.0));
            let lasts = Millis(rng.random_range(1..=longest));
            self.faults.push(Interval { at, duration: lasts, fault });
        }
        self.faults.sort_by_key(|interval| interval.at);
    }
}

impl Plan {
    /// Sometimes adds drains. They use a separate RNG, so they do not shift the draws of other faults.
    pub(super) fn draw_drains(&mut self, rng: &mut SeededRng) {
        if self.servers.len() < 2 || rng.random_bool(0.7) {
            return;
        }
        for _ in 0..rng.random_range(1..=3) {
            let fault = MembershipFault::Drain(server(rng, self)).into_fault();
            let at = Millis(rng.random_range(500..self.duration.0));
            let lasts = Millis(rng.random_range(1..=8000));
            self.faults.push(Interval { at, duration: lasts, fault });
        }
        self.faults.sort_by_key(|interval| interval.at);
    }

    /// Sometimes removes an initial server permanently, to test clients that stay assigned to it. The removal comes
    /// late because availability cannot be checked after it.
    pub(super) fn draw_removal(&mut self, rng: &mut SeededRng) {
        if self.servers.len() < 3 || rng.random_bool(0.85) {
            return;
        }
        let fault = MembershipFault::Remove(pick(rng, &self.servers)).into_fault();
        let at = Millis(self.duration.0 - rng.random_range(2500..=4000));
        let mut smaller = self.clone();
        smaller.faults.push(Interval { at, duration: Millis(4000), fault });
        smaller.faults.sort_by_key(|interval| interval.at);
        if smaller.disk_losses() <= smaller.max_disk_losses() {
            *self = smaller;
        }
    }

    /// Sometimes adds faults during bootstrap, and faults that closely follow another: a power cut just after a
    /// restart, or a leader crash during a membership change.
    pub(super) fn draw_correlated_faults(&mut self, rng: &mut SeededRng) {
        if rng.random_bool(0.15) {
            for _ in 0..rng.random_range(1..=2) {
                let early = self.draw_bootstrap_fault(rng);
                self.faults.extend(early);
            }
        }
        let mut follow_ups = Vec::new();
        if rng.random_bool(0.4) {
            for interval in &self.faults {
                if rng.random_bool(0.5) {
                    follow_ups.extend(self.draw_follow_up(rng, interval));
                }
            }
        }
        follow_ups.retain(|interval| interval.at < self.duration);
        self.faults.append(&mut follow_ups);
        self.faults.sort_by_key(|interval| interval.at);
    }

    /// Draws a fault in the first 500 ms, while the cluster bootstraps.
    fn draw_bootstrap_fault(&self, rng: &mut SeededRng) -> Option<Interval> {
        let host = pick(rng, &self.servers);
        let at = Millis(rng.random_range(0..=500));
        let lasts = Millis(rng.random_range(1..=1500));
        let fault = match rng.random_range(0..6) {
            0 => HostFault::Crash(host).into_fault(),
            1 => HostFault::Bounce(host).into_fault(),
            2 => HostFault::PowerCut.into_fault(),
            3 => NetworkFault::Isolate(host).into_fault(),
            _ => {
                let left = self.max_disk_losses().saturating_sub(self.disk_losses());
                // Skip plans with a core, which was chosen for the disk losses drawn earlier.
                let allowed = self.core.is_empty() && (left > 0 || self.damaged_servers().contains(&host));
                allowed.then(|| DiskFault::LostDisk(host).into_fault())?
            }
        };
        Some(Interval { at, duration: lasts, fault })
    }

    /// Draws a fault shortly after `before`, on the same server or on the leader.
    fn draw_follow_up(&self, rng: &mut SeededRng, before: &Interval) -> Option<Interval> {
        let soon = rng.random_range(0..=400);
        let (at, host) = match &before.fault {
            Fault::Membership(_) => (before.at.0 + soon, LEADER.to_owned()),
            fault => {
                let target = fault.hosts().into_iter().find(|host| !self.client_names().contains(host));
                (before.end().0.saturating_add(soon), target.unwrap_or_else(|| LEADER.to_owned()))
            }
        };
        let fault = match rng.random_range(0..6) {
            0 | 1 => HostFault::Crash(host),
            2 => HostFault::Bounce(host),
            3 => HostFault::PowerCut,
            4 => HostFault::Pause(host),
            _ => HostFault::Stop(host),
        };
        let lasts = Millis(rng.random_range(1..=1500));
        Some(Interval { at: Millis(at), duration: lasts, fault: fault.into_fault() })
    }

    /// Sometimes adds an outage longer than the stall timeout. It exposes clients that keep retrying a dead server or
    /// waiting on a silent connection.
    pub(super) fn draw_outage(&mut self, rng: &mut SeededRng) {
        if rng.random_bool(0.82) {
            return;
        }
        self.duration = Millis(14_000);
        // HTTP senders have their own 6 s timeout, so they need the default bound.
        if self.mix.http == 0 {
            self.stall_timeout = Millis(5000);
        }
        // Spread the sends over the whole outage.
        self.send_interval = Millis(0)..=Millis(20_000 / u64::from(self.messages));
        let (server, client) = (pick(rng, &self.servers), pick(rng, &self.client_names()));
        let others: Vec<String> = self.servers.iter().filter(|name| **name != server).cloned().collect();
        let alone = |names: &str| vec![names.to_owned()];
        // Assigned servers are unknown until the run, so cut off either all clients or one.
        let clients = if rng.random_bool(0.5) { self.client_names() } else { alone(&client) };
        let fault = match rng.random_range(0..10) {
            0 if !others.is_empty() => NetworkFault::Partition(vec![alone(&server), others]).into_fault(),
            1 => NetworkFault::Partition(vec![alone(&server), clients]).into_fault(),
            2 => NetworkFault::OneWay(alone(&server), clients).into_fault(),
            3 => NetworkFault::OneWay(clients, alone(&server)).into_fault(),
            4 => HostFault::Pause(server).into_fault(),
            6.. if !others.is_empty() => {
                let victim = if rng.random_bool(0.7) { LEADER.to_owned() } else { server };
                // Replacing a leader that still sends heartbeats takes up to 5 s, and clients must then find the new one.
                self.stall_timeout = self.stall_timeout.max(Millis(7000));
                partial_failure(rng, self, victim).into_fault()
            }
            _ => NetworkFault::Isolate(server).into_fault(),
        };
        let at = rng.random_range(500..=2500);
        // The outage must also outlast the longer stall timeout of a plan with default timeouts.
        let extension = if self.election_timeout.is_none() { DEFAULT_TIMEOUTS_EXTENSION_MS } else { 0 };
        self.duration.0 += extension;
        let lasts = Millis(rng.random_range(9_000..=11_000) + extension);
        self.faults.push(Interval { at: Millis(at), duration: lasts, fault });
        if rng.random_bool(0.5) {
            let at = Millis(at + rng.random_range(100..=4000));
            let lasts = Millis(rng.random_range(1..=1000));
            self.faults.push(Interval { at, duration: lasts, fault: HostFault::Crash(client).into_fault() });
        }
        self.faults.sort_by_key(|interval| interval.at);
    }

    /// In single-server plans, adds stalls that make clients time out and reconnect to the same server.
    pub(super) fn draw_single_server_stalls(&mut self, rng: &mut SeededRng) {
        let [server] = &self.servers[..] else { return };
        for _ in 0..rng.random_range(0..=3) {
            let fault = match rng.random_bool(0.5) {
                true => HostFault::Pause(server.clone()).into_fault(),
                false => NetworkFault::Hold(vec![vec![server.clone()], self.client_names()]).into_fault(),
            };
            let (at, lasts) = (rng.random_range(300..=self.duration.0), rng.random_range(800..=3500));
            self.faults.push(Interval { at: Millis(at), duration: Millis(lasts), fault });
        }
        self.faults.sort_by_key(|interval| interval.at);
    }

    /// Whether the plan has a `full-disk` fault, which requires large WAL segments.
    pub(crate) fn fills_disks(&self) -> bool {
        self.faults.iter().any(|interval| matches!(interval.fault, Fault::Disk(DiskFault::FullDisk(..))))
    }

    /// Extends the time limits of a plan that silently drops packets, through an MTU or a firewall, and that heals only a
    /// majority of the servers (the core). A leader that is still faulty may be detected only when clients send again.
    /// Electing another leader and moving the old one's clients then takes longer than the usual limits allow.
    pub(super) fn extend_bounds_for_black_holes(&mut self) {
        let is_black_hole = |interval: &Interval| {
            matches!(
                interval.fault,
                Fault::Network(NetworkFault::Mtu(..) | NetworkFault::Filter { action: FilterAction::Drop, .. })
            )
        };
        if !self.core.is_empty() && self.faults.iter().any(is_black_hole) {
            self.service_timeout.0 += 3000;
            // A stage must outlast an unanswered request, which waits for two service timeouts.
            self.core_liveness.0 += 6000;
            self.liveness.0 += 6000;
        }
    }

    /// Whether the stall timeout is at least the default.
    fn has_default_stall_timeout(&self) -> bool {
        self.stall_timeout >= Self::default().stall_timeout
    }

    /// Stretches the send interval so that clients send until about `end` ms, unless they have very few messages.
    fn send_until(&mut self, end: u64) {
        let each = 2 * end * self.mix.producers / u64::from(self.messages.max(1));
        self.send_interval = Millis(0)..=Millis(each.min(1000).max(self.send_interval.end().0));
    }

    /// Sometimes makes a server fall far enough behind to need a snapshot, possibly while its own packets still arrive,
    /// and then disrupts the transfer.
    pub(super) fn draw_lagging_follower(&mut self, rng: &mut SeededRng) {
        if self.servers.len() < 3 || self.fills_disks() || rng.random_bool(0.7) {
            return;
        }
        (self.retain_entries, self.segment_bytes) = (0, self.segment_bytes.min(8 << 10));
        // Until it has installed the snapshot, the majority may depend on the lagging server.
        self.stall_timeout = self.stall_timeout.max(Millis(8000));
        // Without a payload cache, checkpoints run back to back.
        if rng.random_bool(0.3) {
            self.payload_cache = 0;
        }
        if rng.random_bool(0.6) {
            self.mix.snapshot_chunk = *[256, 1 << 10].choose(rng).unwrap_or(&256);
        }
        let server = pick(rng, &self.servers);
        let others: Vec<String> = self.servers.iter().filter(|name| **name != server).cloned().collect();
        let fault = match rng.random_range(0..4) {
            0 => HostFault::Pause(server.clone()).into_fault(),
            1 => NetworkFault::Isolate(server.clone()).into_fault(),
            _ => NetworkFault::OneWay(others.clone(), vec![server.clone()]).into_fault(),
        };
        // A server keeps its clients for four maximum election timeouts before it notices that it lost the leader.
        let longest = self.longest_election_timeout_ms();
        let lasts = match rng.random_bool(0.5) {
            true => rng.random_range(longest * 3..=longest * 4),
            false => rng.random_range(1500..=4000),
        };
        // Start early, so that enough is written during the outage to trigger a log purge.
        let at = rng.random_range(500..=1500);
        self.faults.push(Interval { at: Millis(at), duration: Millis(lasts), fault });
        let back = at + lasts;
        self.send_until(back + 500);
        // A leader keeps log entries for a recently seen follower. Restart it, since the next leader will not.
        if rng.random_bool(0.8) {
            let at = Millis(back - rng.random_range(0..=longest));
            let lasts = Millis(longest + rng.random_range(100..=longest));
            self.faults.push(Interval {
                at,
                duration: lasts,
                fault: HostFault::Bounce(LEADER.to_owned()).into_fault(),
            });
        }
        if rng.random_bool(0.5) {
            let lasts = Millis(rng.random_range(1500..=3500));
            let fault = HostFault::Ambush(LEADER.to_owned()).into_fault();
            self.faults.push(Interval { at: Millis(back), duration: lasts, fault });
        }
        for _ in 0..rng.random_range(0..=2) {
            let fault = match rng.random_range(0..5) {
                0 => DiskFault::SlowSync(server.clone(), Millis(rng.random_range(10..400))).into_fault(),
                1 => DiskFault::StuckSync(server.clone()).into_fault(),
                2 => NetworkFault::Reset(vec![vec![server.clone()], others.clone()]).into_fault(),
                3 => DiskFault::FlipSnapshot(server.clone()).into_fault(),
                _ => HostFault::Bounce(LEADER.to_owned()).into_fault(),
            };
            let at = Millis(back + rng.random_range(0..=600));
            self.faults.push(Interval { at, duration: Millis(rng.random_range(1..=2000)), fault });
        }
        self.faults.retain(|interval| interval.at < self.duration);
        self.faults.sort_by_key(|interval| interval.at);
    }

    /// Sometimes partitions the leader from its peers while clients keep sending to it. After a new election it must
    /// truncate more than a WAL segment of uncommitted entries.
    pub(super) fn draw_deposed_leader(&mut self, rng: &mut SeededRng) {
        if self.servers.len() < 3 || self.fills_disks() || rng.random_bool(0.8) {
            return;
        }
        (self.retain_entries, self.segment_bytes) = (self.retain_entries.min(4), self.segment_bytes.min(8 << 10));
        self.payload = *self.payload.start()..=(*self.payload.end()).max(4000);
        let longest = self.longest_election_timeout_ms();
        let mut at = rng.random_range(500..=2000);
        for _ in 0..rng.random_range(1..=3) {
            let lasts = longest * 2 + rng.random_range(0..=1000);
            let fault = NetworkFault::Partition(vec![vec![LEADER.to_owned()], self.servers.clone()]).into_fault();
            self.faults.push(Interval { at: Millis(at), duration: Millis(lasts), fault });
            at += lasts + rng.random_range(500..=2000);
        }
        self.send_until(at);
        self.faults.retain(|interval| interval.at < self.duration);
        self.faults.sort_by_key(|interval| interval.at);
    }

    /// Sometimes fills a disk for several seconds under load, so that the server rejects sends in the middle of a
    /// pipeline.
    pub(super) fn draw_full_disk(&mut self, rng: &mut SeededRng) {
        if self.servers.len() < 3 || self.fills_disks() || !self.has_default_stall_timeout() || rng.random_bool(0.88) {
            return;
        }
        let (at, lasts) = (rng.random_range(500..=1500), rng.random_range(3000..=4000));
        let server = pick(rng, &self.servers);
        let fault = DiskFault::FullDisk(server.clone(), rng.random_range(1..=64)).into_fault();
        self.faults.push(Interval { at: Millis(at), duration: Millis(lasts), fault });
        if rng.random_bool(0.5) {
            // Restart the server on the full disk, so that it receives all missed entries at once.
            let fault = HostFault::Bounce(server).into_fault();
            self.faults.push(Interval { at: Millis(at), duration: Millis(lasts / 2), fault });
        }
        self.faults.sort_by_key(|interval| interval.at);
        // The WAL notices a full disk only when it needs a new segment, so use larger payloads. Higher latency keeps
        // more sends in flight.
        self.payload = *self.payload.start()..=(*self.payload.end()).max(4000);
        self.send_until(at + lasts);
        self.latency = Millis(10)..=Millis(40);
        self.set_custom_election_timeout(400, 800);
    }

    /// Sometimes partitions a server from its peers for longer than its request timeout, while clients still reach it.
    /// Requests reported as unknown then take effect later.
    pub(super) fn draw_peer_partition(&mut self, rng: &mut SeededRng) {
        let has_requests = self.mix.http + self.mix.read_your_writes > 0;
        if self.servers.len() < 3 || !has_requests || !self.has_default_stall_timeout() || rng.random_bool(0.75) {
            return;
        }
        let server = pick(rng, &self.servers);
        let others: Vec<String> = self.servers.iter().filter(|name| **name != server).cloned().collect();
        let fault = match rng.random_bool(0.5) {
            true => NetworkFault::Partition(vec![vec![server], others]),
            false => NetworkFault::OneWay(others, vec![server]),
        };
        let (at, lasts) = (rng.random_range(500..=4000), rng.random_range(4500..=6000));
        self.faults.push(Interval { at: Millis(at), duration: Millis(lasts), fault: fault.into_fault() });
        self.faults.sort_by_key(|interval| interval.at);
    }

    /// Sometimes pauses servers briefly and enables the failover workload. Each pause is longer than the connect
    /// timeout and shorter than the clients' own timeout.
    pub(super) fn draw_short_pauses(&mut self, rng: &mut SeededRng) {
        if self.servers.len() < 3 || rng.random_bool(0.8) {
            return;
        }
        self.mix.failover = 1;
        for _ in 0..rng.random_range(1..=3) {
            let fault = HostFault::Pause(pick(rng, &self.servers)).into_fault();
            let at = Millis(rng.random_range(1000..self.duration.0));
            self.faults.push(Interval { at, duration: Millis(rng.random_range(620..=900)), fault });
        }
        self.faults.sort_by_key(|interval| interval.at);
    }

    /// Extends the liveness bounds of plans with an ambush. A snapshot's receiver waits 10 s for a vanished sender, and
    /// that can happen twice in a row.
    pub(super) fn extend_bounds_for_ambushes(&mut self) {
        if self.faults.iter().any(|interval| matches!(interval.fault, Fault::Host(HostFault::Ambush(_)))) {
            (self.core_liveness.0, self.liveness.0) = (self.core_liveness.0 + 20_000, self.liveness.0 + 20_000);
        }
    }

    /// In some plans with a core, takes as many core servers down as possible until the other servers fail. Few
    /// survivors then have the latest entries, and one of those may be drained.
    pub(super) fn draw_quorum_handover(&mut self, rng: &mut SeededRng) {
        if self.core.is_empty() || rng.random_bool(0.6) {
            return;
        }
        let lasts_to_end = |interval: &&Interval| interval.duration == self.duration;
        let Some(moment) = self.faults.iter().filter(lasts_to_end).map(|interval| interval.at.0).max() else { return };
        let mut remaining = self.core.clone();
        remaining.shuffle(rng);
        let away = remaining.split_off(remaining.len() - ((self.servers.len() - 1) / 2).min(remaining.len() - 1));
        let from = moment.saturating_sub(rng.random_range(300..=3000));
        for host in away {
            let lasts = Millis(moment - from + rng.random_range(0..=400));
            let fault = match rng.random_range(0..3) {
                0 => HostFault::Pause(host).into_fault(),
                1 => NetworkFault::Isolate(host).into_fault(),
                _ => HostFault::Crash(host).into_fault(),
            };
            self.faults.push(Interval { at: Millis(from), duration: lasts, fault });
        }
        if rng.random_bool(0.5) {
            let fault = MembershipFault::Drain(pick(rng, &remaining)).into_fault();
            let at = Millis(from.saturating_sub(rng.random_range(0..=2000)));
            self.faults.push(Interval { at, duration: self.duration, fault });
        }
        self.faults.sort_by_key(|interval| interval.at);
    }

    /// In half of the plans, picks a core that must serve while the other servers are still faulty.
    pub(super) fn draw_core(&mut self, rng: &mut SeededRng) {
        let max = (self.servers.len() - 1) / 2;
        if max == 0 || rng.random_bool(0.5) {
            return;
        }
        let mut core = self.servers.clone();
        core.shuffle(rng);
        let rest = core.split_off(core.len() - rng.random_range(1..=max));
        core.sort();
        self.core = core;
        if self.viable_core().is_none() {
            return self.core.clear();
        }
        for server in rest {
            let others: Vec<String> = self.servers.iter().filter(|name| **name != server).cloned().collect();
            let fault = match rng.random_range(0..10) {
                0 => HostFault::Crash(server).into_fault(),
                1 => HostFault::Pause(server).into_fault(),
                2 => NetworkFault::Isolate(server).into_fault(),
                3 => NetworkFault::Partition(vec![vec![server], others]).into_fault(),
                4 => NetworkFault::OneWay(others, vec![server]).into_fault(),
                5 => NetworkFault::OneWay(vec![server], others).into_fault(),
                6 => DiskFault::SlowSync(server, Millis(rng.random_range(10..2000))).into_fault(),
                _ => partial_failure(rng, self, server).into_fault(),
            };
            let at = Millis(self.duration.0.saturating_sub(rng.random_range(1..3000)));
            self.faults.push(Interval { at, duration: self.duration, fault });
        }
        self.faults.sort_by_key(|interval| interval.at);
    }
}

/// Picks a server name or [`LEADER`].
fn server(rng: &mut SeededRng, plan: &Plan) -> String {
    if rng.random_bool(0.25) { LEADER.to_owned() } else { pick(rng, &plan.server_hosts()) }
}

/// Picks a server that may lose durable data. At most a minority is ever damaged, since that is all the durability
/// guarantee covers. Each use of [`LEADER`] counts as a different server.
fn victim(rng: &mut SeededRng, plan: &Plan) -> Option<String> {
    let named = plan.damaged_servers();
    let left = plan.max_disk_losses().saturating_sub(plan.disk_losses());
    let victim = server(rng, plan);
    (left > 0 || named.contains(&victim)).then_some(victim)
}

/// Draws a firewall rule between two random groups of hosts.
fn filter(rng: &mut SeededRng, plan: &Plan, action: FilterAction) -> Option<NetworkFault> {
    let selector = *Selector::ALL.choose(rng)?;
    let [mut from, to] = <[_; 2]>::try_from(split(rng, plan.servers.clone())?).ok()?;
    if matches!(selector, Selector::All | Selector::New | Selector::One) {
        from.extend(plan.client_names().into_iter().filter(|_| rng.random_bool(0.3)));
    }
    Some(NetworkFault::Filter { action, selector, from, to })
}

/// Draws a fault that stops part of the traffic of `victim`, so that it still looks alive to its peers.
fn partial_failure(rng: &mut SeededRng, plan: &Plan, victim: String) -> NetworkFault {
    let peers: Vec<String> = plan.servers.iter().filter(|name| **name != victim).cloned().collect();
    let everyone = [peers.clone(), plan.client_names()].concat();
    let action = if rng.random_bool(0.7) { FilterAction::Drop } else { FilterAction::Reject };
    let alone = vec![victim.clone()];
    let (selector, from, to) = match rng.random_range(0..10) {
        0 | 1 => return NetworkFault::ClosePort(victim),
        2 => return NetworkFault::Mtu(mtu(rng, plan), vec![alone, peers]),
        3 => return NetworkFault::Mtu(mtu(rng, plan), vec![alone, everyone]),
        4 => (Selector::Replication, alone, peers),
        5 => (Selector::Forwarding, peers, alone),
        6 => (Selector::New, everyone, alone),
        7 => (Selector::All, peers, alone),
        8 => (Selector::One, everyone, alone),
        _ => (*Selector::ALL.choose(rng).unwrap_or(&Selector::All), alone, peers),
    };
    NetworkFault::Filter { action, selector, from, to }
}

/// Draws a packet size that handshakes and heartbeats stay below, and that some of the plan's messages exceed.
fn mtu(rng: &mut SeededRng, plan: &Plan) -> usize {
    rng.random_range(256..=(*plan.payload.end()).clamp(256, 1500)) as usize
}

fn files(rng: &mut SeededRng) -> Files {
    Files::ALL[rng.random_range(0..Files::ALL.len())]
}

fn client(rng: &mut SeededRng, plan: &Plan) -> Option<String> {
    (plan.clients > 0).then(|| pick(rng, &plan.client_names()))
}

fn all_hosts(plan: &Plan) -> Vec<String> {
    plan.server_hosts().into_iter().chain(plan.client_names()).collect()
}

fn pick(rng: &mut SeededRng, names: &[String]) -> String {
    names[rng.random_range(0..names.len())].clone()
}

/// Draws from 1 up to a randomly chosen bound, so that small values are about as likely as large ones.
fn skewed(rng: &mut SeededRng, bounds: [u64; 3]) -> u64 {
    let max = bounds[rng.random_range(0..bounds.len())];
    rng.random_range(1..=max)
}

/// Splits `names` into two random non-empty groups. Returns `None` for fewer than two names.
fn split(rng: &mut SeededRng, mut names: Vec<String>) -> Option<Groups> {
    if names.len() < 2 {
        return None;
    }
    names.shuffle(rng);
    let rest = names.split_off(rng.random_range(1..names.len()));
    Some(vec![names, rest])
}
