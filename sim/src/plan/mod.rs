//! The plan: a complete, editable text description of one run.
//!
//! ```text
//! seed 42
//! servers a b c
//! clients 6
//! features queues retries users
//! protocols library http
//! operations 200
//! payload 16..400
//! at 2.1s for 1.3s crash a
//! at 4s for 2s partition a | b c
//! at 5s for 4s remove a
//! ```
//!
//! Each line is one setting or one fault, and deleting any line leaves a valid plan. A missing setting takes its
//! default. A fault that names an unknown host does nothing, and [`Plan::warnings`] reports it. Lines that start with
//! `#` are comments. [`std::fmt::Display`] and [`std::str::FromStr`] round-trip.
//!
//! In a fault, the host name `leader` means the server that leads when the fault begins.
//!
//! To add a setting, add a field to [`Plan`] and a line each to its `Display` implementation and to `parse`. To add a
//! fault, see `fault`.

mod bound;
mod budget;
mod fault;
mod features;
mod mix;
mod neighbour;
mod parse;
mod swarm;
#[cfg(test)]
mod tests;
mod wrong_clocks;

use std::collections::BTreeSet;
use std::fmt;
use std::ops::RangeInclusive;
use std::time::Duration;

use restante_proto::monitoring::cluster::VoterCount;
use restante_proto::{FeatureLevel, Quotas};

pub(crate) use self::budget::GENERAL_BUDGET;
pub use self::fault::{
    ClockFault, Directory, DiskFault, Fault, Files, FilterAction, Groups, HostFault, Interval, LEADER, MembershipFault,
    NetworkFault, Operation, Rate, Selector, StoreFault,
};
pub use self::features::{Feature, Protocol, Topology};
pub(crate) use self::features::{GREEDY, HUB, MODEST, SITE, ends_of};
pub use self::mix::Mix;
pub(crate) use self::neighbour::BYSTANDER;
pub use self::neighbour::{Neighbour, Shared, Trouble};
pub use self::parse::ParsePlanError;

/// True UTC at the start of every run, in Unix milliseconds: 2026-01-01T00:00:00Z.
pub const EPOCH_MS: u64 = 1_767_225_600_000;

/// A simulated duration in milliseconds, the resolution of turmoil's timers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Millis(pub u64);

impl From<Millis> for Duration {
    fn from(millis: Millis) -> Self {
        Self::from_millis(millis.0)
    }
}

impl fmt::Display for Millis {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let seconds = self.0 / 1000;
        let rest = self.0 % 1000;
        match (seconds, rest) {
            (0, 0) => f.write_str("0s"),
            (0, rest) => write!(f, "{rest}ms"),
            (seconds, 0) => write!(f, "{seconds}s"),
            (seconds, rest) => write!(f, "{seconds}.{}s", format!("{rest:03}").trim_end_matches('0')),
        }
    }
}

/// The complete input of one run. A setting's keyword in plan text is its field name with `-` for `_`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Plan {
    /// Seeds every RNG of the run.
    pub seed: u64,
    /// The servers that bootstrap the cluster.
    pub servers: Vec<String>,
    /// Empty servers that stay outside the cluster until an `add` fault.
    pub spares: Vec<String>,
    /// How many servers vote, until a `voters` fault changes it.
    pub voters: VoterCount,
    /// The servers of each zone, written `a b | c`. The other servers have no zone.
    pub zones: Groups,
    /// Number of clients, named `client1`, `client2` and so on.
    pub clients: u32,
    /// What clients use besides inboxes.
    pub features: BTreeSet<Feature>,
    /// The protocols that clients use. Never empty.
    pub protocols: BTreeSet<Protocol>,
    /// The objects of an application that exist before the first operation.
    pub topology: Option<Topology>,
    /// The neighbour beside which an application runs its jobs after the faults. It needs [`Feature::Users`].
    pub neighbour: Option<Neighbour>,
    /// Number of operations, which are spread over the safety phase and dealt out to the clients in turn.
    pub operations: u32,
    /// The operations that are left out, numbered from 0. Written as numbers and inclusive ranges: `3..17 20`.
    pub skip: BTreeSet<u32>,
    /// Payload size in bytes.
    pub payload: RangeInclusive<u64>,
    /// Bytes of payloads and index changes that a server keeps in memory. Beyond that it writes a checkpoint and reads
    /// them from disk.
    pub payload_cache: u64,
    /// Number of log entries kept after a purge. A follower that is further behind needs a snapshot.
    pub retain_entries: u64,
    /// Size of a WAL segment. A server writes a checkpoint and purges the log after two segments.
    pub segment_bytes: u64,
    /// Size of each of a server's caches: for log entries, index pages and runs.
    pub cache_bytes: u64,
    /// Raft election timeout. Leaders send three heartbeats per timeout. `None`, written `default`, leaves all
    /// timeouts at the server's defaults.
    pub election_timeout: Option<RangeInclusive<Millis>>,
    /// One-way network latency.
    pub latency: RangeInclusive<Millis>,
    /// How long blocking work waits for a thread.
    pub blocking_delay: RangeInclusive<Millis>,
    /// Duration of a disk sync.
    pub sync_time: RangeInclusive<Millis>,
    /// Length of a simulation step. Hosts do not see each other's actions within a step.
    pub tick: Millis,
    /// Length of the safety phase, during which faults are injected.
    pub duration: Millis,
    /// The servers that heal first after the safety phase. Faults on the other servers continue until this majority has
    /// shown that it can serve. If empty, all faults end together.
    pub core: Vec<String>,
    /// The limits and unusual conditions.
    pub mix: Mix,
    /// The scheduled faults.
    pub faults: Vec<Interval>,
}

impl Default for Plan {
    fn default() -> Self {
        Self {
            seed: 0,
            servers: ["a", "b", "c"].map(str::to_owned).to_vec(),
            spares: Vec::new(),
            voters: VoterCount::default(),
            zones: Vec::new(),
            clients: 4,
            features: BTreeSet::new(),
            protocols: [Protocol::Library].into(),
            topology: None,
            neighbour: None,
            operations: 200,
            skip: BTreeSet::new(),
            payload: 16..=400,
            payload_cache: 1 << 20,
            retain_entries: 512,
            segment_bytes: 1 << 20,
            cache_bytes: 1 << 20,
            election_timeout: Some(Millis(150)..=Millis(300)),
            latency: Millis(1)..=Millis(8),
            blocking_delay: Millis(0)..=Millis(1),
            sync_time: Millis(0)..=Millis(4),
            tick: Millis(1),
            duration: Millis(10_000),
            core: Vec::new(),
            mix: Mix::default(),
            faults: Vec::new(),
        }
    }
}

impl Plan {
    /// The sizes of a block and of a sorted file, in bytes. They follow from the size of a message segment.
    pub(crate) fn sorted_sizes(&self) -> (usize, u64) {
        let defaults = restante_storage::CheckpointSettings::default();
        if self.mix.message_segment_bytes >= defaults.segment_bytes {
            return (defaults.block_bytes, defaults.sorted_file_bytes);
        }
        let block_bytes = (self.mix.message_segment_bytes / 16).clamp(32, 512);
        (block_bytes as usize, 32 * block_bytes)
    }

    /// The names of all server hosts: initial servers, then spares.
    pub fn server_hosts(&self) -> Vec<String> {
        self.servers.iter().chain(&self.spares).cloned().collect()
    }

    /// The zone of `server`, if it has one.
    pub fn zone_of(&self, server: &str) -> Option<String> {
        self.zones.iter().position(|zone| zone.iter().any(|it| it == server)).map(|at| format!("zone{}", at + 1))
    }

    /// The highest feature level that a process of `server` supports if it starts at the time `now`.
    pub fn max_feature_level(&self, server: &str, now: Duration) -> FeatureLevel {
        let current =
            self.faults.iter().filter(|it| (Duration::from(it.at)..it.end().min(self.duration).into()).contains(&now));
        let levels = current.filter_map(|it| match &it.fault {
            Fault::Host(HostFault::OldRelease(name, level)) if name == server => Some(*level),
            _ => None,
        });
        levels.min().unwrap_or(FeatureLevel::SUPPORTED)
    }

    /// The smallest number of voters that the initial servers can have. Any of them may become a voter, so a fault of
    /// any server counts against this number.
    pub fn fewest_voters(&self) -> usize {
        let changes = self.faults.iter().filter_map(|it| match it.fault {
            Fault::Membership(MembershipFault::Voters(count)) => Some(count.get()),
            _ => None,
        });
        changes.fold(self.voters.get().min(self.servers.len()), usize::min)
    }

    /// How many servers may lose data in the run: a minority of the fewest voters that the plan can produce.
    pub fn max_disk_losses(&self) -> usize {
        let removals = self.faults.iter().filter(|it| matches!(&it.fault, Fault::Membership(MembershipFault::Remove(server)) if !self.spares.contains(server)));
        (self.fewest_voters().saturating_sub(removals.count()).max(1) - 1) / 2
    }

    /// An upper bound on the servers that lose durable data. Each fault on `leader` counts as a different server, since
    /// the leader is unknown until the run.
    pub fn disk_losses(&self) -> usize {
        let leaders = self.damage_targets().filter(|host| *host == LEADER).count();
        self.damaged_servers().len() + leaders
    }

    /// The servers that data-destroying faults name explicitly.
    pub(crate) fn damaged_servers(&self) -> BTreeSet<String> {
        self.damage_targets().filter(|host| *host != LEADER).map(str::to_owned).collect()
    }

    fn damage_targets(&self) -> impl Iterator<Item = &str> {
        self.faults.iter().filter_map(|interval| match &interval.fault {
            Fault::Disk(fault) if fault.destroys_data() => Some(fault.host()),
            _ => None,
        })
    }

    /// The clients' names.
    pub fn client_names(&self) -> Vec<String> {
        (1..=self.clients).map(|n| format!("client{n}")).collect()
    }

    /// Whether the workload uses `feature`.
    pub fn has(&self, feature: Feature) -> bool {
        self.features.contains(&feature)
    }

    /// Whether the plan has a `full-disk` fault, which requires large WAL segments.
    pub(crate) fn fills_disks(&self) -> bool {
        self.faults.iter().any(|interval| matches!(interval.fault, Fault::Disk(DiskFault::FullDisk(..))))
    }

    /// The quotas that the bootstrap server is configured with.
    pub fn quotas(&self) -> Quotas {
        let mix = &self.mix;
        Quotas {
            inbox_messages: mix.inbox_messages,
            inbox_bytes: mix.inbox_bytes,
            producers_per_client: u32::try_from(mix.producers_per_client).unwrap_or(u32::MAX),
            producer_max_in_flight: u32::try_from(mix.max_in_flight).unwrap_or(u32::MAX),
            clients: mix.max_clients,
            producer_idle_ms: mix.producer_idle_ms,
            idempotency_window_ms: mix.idempotency_window_ms,
            storage_bytes: None,
            // Some runs have limits that a few messages reach.
            offline_session_bytes: [2 << 10, 16 << 10, 64 << 20, u64::MAX][self.seed as usize % 4],
            offline_bytes: [3 << 10, 1 << 30, 1 << 30][self.seed as usize % 3],
            ..Quotas::default()
        }
    }

    /// Returns the core if it can serve while the other servers are faulty.
    ///
    /// It must be a proper subset of the servers, and its members that keep their data must include a majority of
    /// the voters, whichever servers vote. A server that lost its disk does not count, because it rejoins as a new
    /// replica, which needs a quorum.
    pub fn viable_core(&self) -> Option<Vec<String>> {
        let core: Vec<String> = self.servers.iter().filter(|name| self.core.contains(name)).cloned().collect();
        let lost = |name: &&String| self.faults.iter().any(|interval| interval.fault.loses_disk_of(name));
        let kept = core.iter().filter(|name| !lost(name)).count();
        // Membership changes alter what a majority is. A drain does not.
        let is_drain = |fault: &Fault| matches!(fault, Fault::Membership(MembershipFault::Drain(_)));
        let is_change = |fault: &Fault| matches!(fault, Fault::Membership(_)) && !is_drain(fault);
        if self.faults.iter().any(|interval| is_change(&interval.fault)) {
            return None;
        }
        (self.servers.len() - kept <= (self.fewest_voters() - 1) / 2 && core.len() < self.servers.len()).then_some(core)
    }

    /// Describes each part of the plan that will not have its intended effect.
    pub fn warnings(&self) -> Vec<String> {
        let clients = self.client_names();
        let mut warnings = Vec::new();
        if !self.core.is_empty() && self.viable_core().is_none() {
            warnings.push(format!(
                "`core {}` is ignored: it must be a majority with intact disks, and not all servers",
                self.core.join(" ")
            ));
        }
        if let Some(neighbour) = self.neighbour.filter(|_| !self.has(Feature::Users)) {
            warnings.push(format!("`neighbour {neighbour}` is ignored: it needs the feature `users`"));
        }
        for interval in &self.faults {
            let needs_server = matches!(interval.fault, Fault::Disk(_) | Fault::Membership(_));
            let is_known = |host: &String| {
                host == LEADER || self.server_hosts().contains(host) || (clients.contains(host) && !needs_server)
            };
            for host in interval.fault.hosts().iter().filter(|host| !is_known(host)) {
                warnings.push(format!("`{interval}` is ignored for {host}: the plan has no such host for this fault"));
            }
            if interval.at >= self.duration {
                warnings
                    .push(format!("`{interval}` is ignored: it begins after the safety phase of {}", self.duration));
            }
        }
        warnings
    }
}

fn range<T: fmt::Display>(range: &RangeInclusive<T>) -> String {
    format!("{}..{}", range.start(), range.end())
}

/// Writes a line with `keyword` and the `items`, unless there are none.
fn write_list(f: &mut fmt::Formatter<'_>, keyword: &str, items: impl IntoIterator<Item: ToString>) -> fmt::Result {
    let words: Vec<String> = items.into_iter().map(|item| item.to_string()).collect();
    if words.is_empty() { Ok(()) } else { writeln!(f, "{keyword} {}", words.join(" ")) }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "seed {}", self.seed)?;
        writeln!(f, "servers {}", self.servers.join(" "))?;
        write_list(f, "spares", &self.spares)?;
        write_list(f, "voters", (self.voters != VoterCount::default()).then_some(self.voters))?;
        write_list(f, "zones", self.zones.iter().map(|zone| zone.join(" ")).reduce(|all, zone| all + " | " + &zone))?;
        writeln!(f, "clients {}", self.clients)?;
        write_list(f, "features", &self.features)?;
        write_list(f, "protocols", &self.protocols)?;
        write_list(f, "topology", self.topology)?;
        write_list(f, "neighbour", self.neighbour)?;
        writeln!(f, "operations {}", self.operations)?;
        let skip = Vec::from_iter(self.skip.iter().copied());
        let runs = skip.chunk_by(|one, next| one + 1 == *next).map(|run| match run {
            [first, .., last] => format!("{first}..{last}"),
            _ => run[0].to_string(),
        });
        write_list(f, "skip", runs)?;
        writeln!(f, "payload {}", range(&self.payload))?;
        writeln!(f, "payload-cache {}", self.payload_cache)?;
        writeln!(f, "retain-entries {}", self.retain_entries)?;
        writeln!(f, "segment-bytes {}", self.segment_bytes)?;
        writeln!(f, "cache-bytes {}", self.cache_bytes)?;
        writeln!(f, "election-timeout {}", self.election_timeout.as_ref().map_or("default".to_owned(), range))?;
        writeln!(f, "latency {}", range(&self.latency))?;
        writeln!(f, "blocking-delay {}", range(&self.blocking_delay))?;
        writeln!(f, "sync-time {}", range(&self.sync_time))?;
        writeln!(f, "tick {}", self.tick)?;
        writeln!(f, "duration {}", self.duration)?;
        write_list(f, "core", &self.core)?;
        write!(f, "{}", self.mix)?;
        self.faults.iter().try_for_each(|interval| writeln!(f, "{interval}"))
    }
}
