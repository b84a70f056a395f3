//! Shrinking passes. Each visits the items of a plan in turn and proposes smaller plans, most aggressive first.
//!
//! Settings are reset by deleting their line from the plan text, so new settings and fault kinds need no code here.

use strum::VariantArray as _;

use crate::plan::{Feature, Interval, LEADER, Millis, Plan, Protocol};

/// Returns the candidates for the item with this index, or `None` past the last item.
type Pass = fn(&Plan, usize) -> Option<Vec<Plan>>;

pub(super) const PASSES: [Pass; 10] = [
    fewer_servers,
    fewer_clients,
    fewer_protocols,
    fewer_features,
    fewer_operations,
    smaller_payloads,
    default_settings,
    fewer_fault_args,
    shorter,
    rounder_times,
];

/// Keywords that `default_settings` leaves alone: the seed, and those that other passes shrink.
const KEPT_SETTINGS: [&str; 10] =
    ["seed", "servers", "clients", "features", "protocols", "operations", "skip", "payload", "duration", "at"];

fn changed(plan: &Plan, change: impl FnOnce(&mut Plan)) -> Plan {
    let mut plan = plan.clone();
    change(&mut plan);
    plan.skip.retain(|operation| *operation < plan.operations);
    let clients = plan.client_names();
    // Drop faults whose hosts no longer exist, or that start after the safety phase.
    let servers = plan.server_hosts();
    let duration = plan.duration;
    plan.faults.retain(|interval| {
        let exists = |name: &String| name == LEADER || servers.iter().chain(&clients).any(|host| host == name);
        let hosts = interval.fault.hosts();
        interval.at < duration && (hosts.is_empty() || hosts.iter().any(exists))
    });
    plan
}

/// Values in `min..number`, smallest first.
fn smaller(number: u64, min: u64) -> Vec<u64> {
    let over = number.saturating_sub(min);
    let mut numbers: Vec<u64> = [0, over / 4, over / 2, over * 3 / 4, over.saturating_sub(1)].map(|n| min + n).into();
    numbers.retain(|n| *n < number);
    numbers.dedup();
    numbers
}

/// Proposes smaller odd cluster sizes. Servers that faults name are removed last. Each server is also tried
/// alone, because a failure may depend on one server's random draws.
fn fewer_servers(plan: &Plan, item: usize) -> Option<Vec<Plan>> {
    (item == 0).then(|| {
        let named: Vec<String> = plan.faults.iter().flat_map(|interval| interval.fault.hosts()).collect();
        let mut order: Vec<&String> = plan.servers.iter().collect();
        order.sort_by_key(|server| !named.contains(server));
        let with =
            |kept: &[&String]| changed(plan, |candidate| candidate.servers.retain(|server| kept.contains(&server)));
        let alone = order.chunks(1).filter(|_| order.len() > 1);
        let larger = (3..order.len()).step_by(2).map(|count| &order[..count]);
        // A smaller cluster tolerates fewer disk losses. Exceeding that limit would fail without any bug.
        let survivable = |candidate: &Plan| {
            candidate.disk_losses() <= candidate.max_disk_losses() || plan.disk_losses() > plan.max_disk_losses()
        };
        alone.chain(larger).map(with).filter(survivable).collect()
    })
}

fn fewer_clients(plan: &Plan, item: usize) -> Option<Vec<Plan>> {
    let with = |clients: u64| changed(plan, |candidate| candidate.clients = clients as u32);
    (item == 0).then(|| smaller(plan.clients.into(), 1).into_iter().map(with).collect())
}

/// Tries each protocol alone, and the others without it.
fn fewer_protocols(plan: &Plan, item: usize) -> Option<Vec<Plan>> {
    let protocol = Protocol::VARIANTS.get(item)?;
    let with = |is_kept| changed(plan, |candidate| candidate.protocols.retain(|it| (it == protocol) == is_kept));
    Some([true, false].into_iter().map(with).filter(|candidate| !candidate.protocols.is_empty()).collect())
}

/// Switches all features off, then each one separately.
fn fewer_features(plan: &Plan, item: usize) -> Option<Vec<Plan>> {
    let removed = if item == 0 { Feature::VARIANTS } else { Feature::VARIANTS.get(item - 1..item)? };
    Some(vec![changed(plan, |candidate| candidate.features.retain(|feature| !removed.contains(feature)))])
}

fn fewer_operations(plan: &Plan, item: usize) -> Option<Vec<Plan>> {
    let with = |operations: u64| changed(plan, |candidate| candidate.operations = operations as u32);
    (item == 0).then(|| smaller(plan.operations.into(), 0).into_iter().map(with).collect())
}

fn smaller_payloads(plan: &Plan, item: usize) -> Option<Vec<Plan>> {
    let min = *plan.payload.start();
    let max = *plan.payload.end();
    (item == 0).then(|| {
        let mut plans: Vec<Plan> =
            smaller(max, min).into_iter().map(|max| changed(plan, |candidate| candidate.payload = min..=max)).collect();
        plans.insert(0, changed(plan, |candidate| candidate.payload = min.min(16)..=min.min(16)));
        plans
    })
}

/// Resets all settings to their defaults, then each one separately.
fn default_settings(plan: &Plan, item: usize) -> Option<Vec<Plan>> {
    let text = plan.to_string();
    let word = |line: &str| line.split_whitespace().next().unwrap_or_default().to_owned();
    let settings: Vec<String> = text.lines().map(word).filter(|word| !KEPT_SETTINGS.contains(&word.as_str())).collect();
    let without = |removed: &[String]| {
        let lines: Vec<&str> = text.lines().filter(|line| !removed.contains(&word(line))).collect();
        lines.join("\n").parse().ok().into_iter().collect()
    };
    match item {
        0 => Some(without(&settings)),
        n => settings.get(n - 1).map(|setting| without(std::slice::from_ref(setting))),
    }
}

/// Removes one word from a fault's arguments, such as a host from a group.
fn fewer_fault_args(plan: &Plan, item: usize) -> Option<Vec<Plan>> {
    let interval = plan.faults.get(item)?;
    let text = interval.to_string();
    let words: Vec<&str> = text.split(' ').collect();
    let without = |at: usize| {
        let rest: Vec<&str> = words.iter().enumerate().filter(|(n, _)| *n != at).map(|(_, word)| *word).collect();
        let Ok(one) = rest.join(" ").parse::<Plan>() else { return None };
        let mut candidate = plan.clone();
        candidate.faults[item] = one.faults.into_iter().next()?;
        Some(candidate)
    };
    // Skip the five words of `at TIME for TIME KIND`.
    Some((5..words.len()).filter_map(without).collect())
}

/// Shortens each fault, then the safety phase, which never ends before its faults.
fn shorter(plan: &Plan, item: usize) -> Option<Vec<Plan>> {
    if let Some(interval) = plan.faults.get(item) {
        let with = |lasts: u64| changed(plan, |candidate| candidate.faults[item].duration = Millis(lasts));
        return Some(smaller(interval.duration.0, 1).into_iter().map(with).collect());
    }
    (item == plan.faults.len()).then(|| {
        let min = plan.faults.iter().map(Interval::end).max().unwrap_or_default().0.clamp(1, plan.duration.0);
        let with = |duration: u64| changed(plan, |candidate| candidate.duration = Millis(duration));
        smaller(plan.duration.0, min).into_iter().map(with).collect()
    })
}

/// Rounds a fault's times for readability. Rounding is always down, so shrinking terminates.
fn rounder_times(plan: &Plan, item: usize) -> Option<Vec<Plan>> {
    let interval = plan.faults.get(item)?;
    let mut plans = Vec::new();
    for step in [1000, 500, 100, 10] {
        let round = |millis: Millis| Millis(millis.0 / step * step);
        let at = round(interval.at);
        let lasts = round(interval.duration).max(Millis(1)).min(interval.duration);
        plans.push(changed(plan, |candidate| {
            candidate.faults[item].at = at;
            candidate.faults[item].duration = lasts;
        }));
        plans.push(changed(plan, |candidate| candidate.faults[item].at = at));
        plans.push(changed(plan, |candidate| candidate.faults[item].duration = lasts));
    }
    Some(plans)
}
