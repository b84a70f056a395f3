//! Gives the servers an object store, with sizes and times so small that a short run reaches them, and draws its faults.

use rand::RngExt;

use super::{RANDOM_FAULTS_MS, pick};
use crate::plan::{Feature, HostFault, LEADER, Millis, Plan, Rate, StoreFault};
use crate::rng::SeededRng;

pub(super) fn draw(plan: &mut Plan, rng: &mut SeededRng) {
    if rng.random_bool(0.8) {
        plan.features.extend([Feature::Topics, Feature::Retention]);
    }
    let mix = &mut plan.mix;
    // A snapshot of large messages would otherwise take thousands of requests.
    let is_large = mix.large_payloads > 0 || *plan.payload.end() > 4000;
    mix.object_bytes = if is_large { 256 << 10 } else { pick(rng, &[1 << 10, 8 << 10, 64 << 10]) };
    mix.local_topic_bytes = pick(rng, &[0, 0, 600, 4000]);
    mix.backup_retention_ms = pick(rng, &[0, 1000, 1000, 4000, mix.backup_retention_ms]);
    mix.backup_log_bytes = pick(rng, &[0, mix.backup_log_bytes]);
    for _ in 0..rng.random_range(0..=3) {
        let at = rng.random_range(0..RANDOM_FAULTS_MS - 500);
        let lasts = rng.random_range(1..=5000);
        let fault = match rng.random_range(0..6) {
            0 => StoreFault::Down,
            1 => StoreFault::Full,
            2 | 3 => StoreFault::Slow(Millis(pick(rng, &[100, 1000, 5000]))),
            _ => StoreFault::Errors(Rate(pick(rng, &[1000, 5000]))),
        };
        // The requests of a leader that is paused or killed meanwhile arrive after those of its successor.
        if matches!(fault, StoreFault::Slow(_)) && rng.random_bool(0.5) {
            let stop = pick(rng, &[HostFault::Pause, HostFault::Bounce])(LEADER.to_owned());
            plan.schedule(at + rng.random_range(0..lasts), rng.random_range(500..=3000), stop);
        }
        plan.schedule(at, lasts, fault);
    }
    plan.mix.lax_store = rng.random_bool(0.25).into();
    if rng.random_bool(0.3) {
        let at = rng.random_range(0..RANDOM_FAULTS_MS - 500);
        let lasts = rng.random_range(1..=5000);
        plan.schedule(at, lasts, StoreFault::Unmounted);
        // A server that starts meanwhile has only its disk to tell it that this is not its store.
        if rng.random_bool(0.5) {
            plan.schedule(at + rng.random_range(0..lasts), 500, HostFault::Bounce(LEADER.to_owned()));
        }
    }
}
