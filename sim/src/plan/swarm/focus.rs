//! Draws the workload of a feature seed.

use rand::RngExt;
use strum::VariantArray;

use super::pick;
use crate::plan::{Feature, Millis, Neighbour, Plan, Protocol, Topology};
use crate::rng::SeededRng;

/// Picks one or two features to test, adds those that they depend on, and schedules operations about 5 ms apart.
pub(super) fn features(plan: &mut Plan, rng: &mut SeededRng) {
    plan.features.retain(|_| rng.random_bool(0.25));
    plan.protocols.retain(|_| rng.random_bool(0.4));
    for _ in 0..rng.random_range(1..=2) {
        // AMQP is a whole protocol with its own routing, so it gets more than an equal share.
        let focus = if rng.random_bool(0.15) { Feature::Amqp } else { pick(rng, Feature::VARIANTS) };
        add(plan, rng, focus);
    }
    plan.mix.dense = 1;
    plan.mix.overlaps = 1;
    plan.clients = 4;
    plan.operations = rng.random_range(300..=500);
    plan.duration = Millis(1000 + 5 * u64::from(plan.operations));
    plan.payload = 0..=400.min(*plan.payload.end());
}

/// Switches on `focus`, with the features and a protocol that it needs.
fn add(plan: &mut Plan, rng: &mut SeededRng, focus: Feature) {
    use Feature::{
        AccessChanges, AckAndSend, Families, Groups, Jobs, LastValues, MessageGroups, QueueLimits, Queues, Retention,
        Topics, Users, Wills, Workers,
    };
    let needed: &[Feature] = match focus {
        Jobs | QueueLimits | MessageGroups | Workers | Feature::Amqp => &[Queues],
        Feature::Releases => &[Queues, Feature::Schedules],
        Feature::Tasks | Feature::Dependencies => &[Queues, Jobs, Feature::Retries],
        Families | Retention => &[Topics, Retention],
        Wills | LastValues | Groups => &[Topics, Queues],
        AccessChanges => &[Users, Queues],
        _ => pick(rng, &[&[][..], &[Queues], &[Queues, Jobs], &[Topics, Retention, AckAndSend]]),
    };
    plan.features.extend(needed.iter().chain([&focus]));
    let protocols: &[Protocol] = match focus {
        Wills | LastValues | Groups => &[Protocol::Mqtt3, Protocol::Mqtt5],
        Workers | Feature::Amqp => &[Protocol::Library],
        _ => &[Protocol::Library, Protocol::Library, Protocol::Http],
    };
    plan.protocols.insert(pick(rng, protocols));
}

/// Picks a topology that suits the plan's features, if there is one.
pub(super) fn topology(plan: &mut Plan, rng: &mut SeededRng) {
    let choices: &[Topology] = if plan.has(Feature::Amqp) {
        &[Topology::RetryLoop, Topology::DelayLevels, Topology::FanOut]
    } else if plan.has(Feature::Queues) && plan.has(Feature::Topics) {
        &[Topology::Telemetry]
    } else if plan.has(Feature::Queues) && plan.has(Feature::Retries) {
        &[Topology::JobQueue]
    } else {
        return;
    };
    plan.topology = Some(pick(rng, choices));
}

/// Turns the plan into a bystander check. It has no other operations and no faults, so that the check can count log entries.
pub(super) fn neighbour(plan: &mut Plan, rng: &mut SeededRng) {
    let Plan { seed, servers, latency, blocking_delay, sync_time, tick, payload_cache, cache_bytes, .. } = plan.clone();
    *plan = Plan {
        seed,
        servers,
        latency,
        blocking_delay,
        sync_time,
        tick,
        payload_cache,
        cache_bytes,
        clients: 1,
        features: [Feature::Users].into(),
        operations: 0,
        election_timeout: None,
        duration: Millis(500),
        neighbour: Some(pick(rng, &Vec::from_iter(Neighbour::all()))),
        ..Plan::default()
    };
}
