//! What turmoil takes for a simulated minute in which the seven hosts of `sim/benches/*.plan` do nothing at all: no
//! run of those plans can be faster. `cargo run --profile sim -p restante-sim --example floor`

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
        let took = cpu()? - before;
        println!("tick {tick:?}: cpu {took:.2?}, {:.0} simulated seconds a second", MINUTE.div_duration_f64(took));
    }
    Ok(())
}
