//! Checks the state machine against the reference model.

use restante_model::differential::{check, check_routing};

/// Longer histories only slow the target down.
const STEPS_MAX: usize = 200;

/// Decodes `data` as a history of 8 bytes per step, and runs it. One that starts with `R` has routing.
pub fn model(data: &[u8]) {
    let seeds: Vec<u64> = data.as_chunks().0.iter().take(STEPS_MAX).copied().map(u64::from_le_bytes).collect();
    if let Some((mix, history)) = seeds.split_first() {
        let run = if data.starts_with(b"R") { check_routing } else { check };
        run(*mix, history);
    }
}
