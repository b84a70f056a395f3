//! Compares queues, retained topics and operations with their model, over histories decoded from the input. Some
//! histories continue with extreme numbers in their commands or their checkpoint.

#[path = "../../../crates/state/tests/queues/cluster.rs"]
#[allow(missing_docs, reason = "test code")]
mod cluster;
#[path = "../../../crates/state/tests/queues/commands.rs"]
#[allow(missing_docs, reason = "test code")]
mod commands;
#[path = "../../../crates/state/tests/queues/consumers.rs"]
#[allow(missing_docs, reason = "test code")]
mod consumers;
#[path = "../../../crates/state/tests/queues/history.rs"]
#[allow(missing_docs, reason = "test code")]
mod history;
#[path = "../../../crates/state/tests/queues/hostile.rs"]
#[allow(missing_docs, reason = "test code")]
mod hostile;
#[path = "../../../crates/state/tests/queues/model.rs"]
#[allow(missing_docs, reason = "test code")]
mod model;
#[path = "../../../crates/state/tests/queues/run.rs"]
#[allow(missing_docs, reason = "test code")]
mod run;
#[path = "../../../crates/state/tests/queues/sessions.rs"]
#[allow(missing_docs, reason = "test code")]
mod sessions;

/// Longer histories only slow the target down: the model compares the full state after each entry.
const STEPS_MAX: usize = 200;

/// Decodes `data` as a history of 16 bytes per step, and runs it.
pub fn queues(data: &[u8]) {
    let numbers = numbers(data);
    let Some((mix, steps)) = numbers.split_first() else { return };
    [run::check, run::check, hostile::commands, hostile::records][(mix % 4) as usize](mix / 4, steps);
}

/// Decodes `data` as a history of client sessions with 16 bytes per step, and runs it.
pub fn client_sessions(data: &[u8]) {
    sessions::check(&numbers(data));
}

fn numbers(data: &[u8]) -> Vec<u128> {
    data.as_chunks().0.iter().take(STEPS_MAX).copied().map(u128::from_le_bytes).collect()
}
