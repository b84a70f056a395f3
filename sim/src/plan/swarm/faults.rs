//! Generates faults at random times, of the kinds that a seed switches on.

use rand::RngExt;
use rand::seq::{IndexedRandom, SliceRandom};
use restante_proto::monitoring::cluster::VoterCount;

use super::pick;
use crate::plan::{
    ClockFault, Directory, DiskFault, Fault, Files, FilterAction, Groups, HostFault, Interval, LEADER, MembershipFault,
    Millis, NetworkFault, Operation, Plan, Rate, Selector,
};
use crate::rng::SeededRng;

/// Generates one fault and its maximum duration in milliseconds. Returns `None` if the plan cannot accommodate it.
type FaultGenerator = fn(&mut SeededRng, &Plan) -> Option<(Fault, u64)>;

/// The fault generators, each with its plan keyword. A keyword can have several generators.
pub(super) const FAULT_GENERATORS: &[(&str, FaultGenerator)] = &[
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
    ("remove", |r, plan| if_survivable(plan, MembershipFault::Remove(server(r, plan)))),
    ("voters", |r, plan| if_survivable(plan, MembershipFault::Voters(pick(r, &[VoterCount::Three, VoterCount::Five])))),
    ("transfer", |r, plan| generated(MembershipFault::Transfer(pick(r, &plan.server_hosts())), 3000)),
    ("drain", |r, plan| generated(MembershipFault::Drain(server(r, plan)), 8000)),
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

#[expect(clippy::unnecessary_wraps, reason = "matches the return type of FaultGenerator")]
fn generated(fault: impl Into<Fault>, longest: u64) -> Option<(Fault, u64)> {
    Some((fault.into(), longest))
}

/// Returns a fault that may leave fewer voters, unless the plan's disk losses would then exceed a minority.
fn if_survivable(plan: &Plan, fault: MembershipFault) -> Option<(Fault, u64)> {
    let mut smaller = plan.clone();
    let fault = Fault::from(fault);
    smaller.faults.push(Interval { at: Millis(0), duration: Millis(0), fault: fault.clone() });
    (plan.disk_losses() <= smaller.max_disk_losses()).then_some((fault, 6000))
}

/// The probabilities with which a plan may switch on each generator.
const DENSITIES: [f64; 6] = [0.03, 0.06, 0.1, 0.1, 0.2, 0.4];
/// A plan with few kinds of fault repeats them, up to about this many faults.
const SPARSE_FAULTS_MAX: usize = 8;

pub(super) fn draw(plan: &mut Plan, rng: &mut SeededRng) {
    // Only five voters survive a removal together with a damaged disk. Few plans have them, so those combine more faults.
    let density = pick(rng, if plan.fewest_voters() >= 5 { &DENSITIES[3..] } else { &DENSITIES });
    let mut generators: Vec<_> = FAULT_GENERATORS.iter().filter(|_| rng.random_bool(density)).collect();
    // Removals and lost disks draw on the same minority, so neither may always come first.
    generators.shuffle(rng);
    if generators.iter().any(|(kind, _)| *kind == "add") {
        plan.spares = ('v'..).take(rng.random_range(1..=2)).map(String::from).collect();
    }
    let count = generators.len().max(rng.random_range(1..=SPARSE_FAULTS_MAX));
    for (_, generate) in generators.iter().cycle().take(count) {
        if let Some((fault, longest)) = generate(rng, plan) {
            plan.schedule(rng.random_range(500..plan.duration.0 - 500), rng.random_range(1..=longest), fault);
        }
    }
}

/// Picks a server name or [`LEADER`].
fn server(rng: &mut SeededRng, plan: &Plan) -> String {
    if rng.random_bool(0.25) { LEADER.to_owned() } else { pick(rng, &plan.server_hosts()) }
}

/// Picks a server that may lose durable data. At most a minority is ever damaged, since that is all the durability
/// guarantee covers. Each use of [`LEADER`] counts as a different server.
pub(super) fn victim(rng: &mut SeededRng, plan: &Plan) -> Option<String> {
    if plan.disk_losses() < plan.max_disk_losses() {
        return Some(server(rng, plan));
    }
    Vec::from_iter(plan.damaged_servers()).choose(rng).cloned()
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
pub(super) fn partial_failure(rng: &mut SeededRng, plan: &Plan, victim: String) -> NetworkFault {
    let peers = plan.peers_of(&victim);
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
