//! Measures turmoil's own cost for one simulated minute with seven idle hosts, as many as `sim/benches/*.plan` use.
//! This is a lower bound on the run time of those plans.
//!
//! Run with `cargo run --profile sim --example floor`.

use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

const HOSTS: usize = 7;
const MINUTE: Duration = Duration::from_secs(60);

fn main() -> turmoil::Result {
    let cpu = || Duration::try_from(clock_gettime(ClockId::ThreadCPUTime));
    for tick in [1, 2, 5].map(Duration::from_millis) {
        let mut sim = turmoil::Builder::new().tick_duration(tick).simulation_duration(Duration::MAX).build();
        (0..HOSTS).for_each(|host| sim.host(format!("host{host}"), std::future::pending));
        let before = cpu()?;
        while sim.elapsed() < MINUTE {
            sim.step()?;
        }
        let cpu_used = cpu()? - before;
        println!(
            "tick {tick:?}: cpu {cpu_used:.2?}, {:.0} simulated seconds per second",
            MINUTE.div_duration_f64(cpu_used)
        );
    }
    Ok(())
}
