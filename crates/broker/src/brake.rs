//! A brake for whoever sends.
//!
//! Bodies leave memory once they are in a checkpoint. If messages that nobody reads come faster than checkpoints are
//! written, they fill the memory until the system kills the process. So while there is far more of them than
//! `--body-memory` says, a home lets sends in at a pace that a slow disk keeps up with.
//!
//! Nobody waits for the checkpoint itself: a damaged one is never written, and one without room is put off for who
//! knows how long.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::Mutex;

use super::node::Node;
use crate::metrics::limits::Limit;
use restante_proto::command::{self, Command};
use restante_proto::frame::{self, Frame};
use restante_runtime as runtime;

/// Bytes of sends that are let in each second, over all clients.
const PACE: u64 = 8 << 20;
/// The longest that a send waits for that. If very many wait, more are let in.
const WAIT_MAX: Duration = Duration::from_secs(2);

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Brake {
    is_on: AtomicBool,
    /// Bytes that were let in since the last pause. Whoever has it is the next.
    passed: Mutex<u64>,
}

impl Brake {
    /// Whether sends have to wait.
    pub fn is_on(&self) -> bool {
        self.is_on.load(Ordering::Relaxed)
    }

    /// Looks how much there is in memory.
    pub fn look(&self, node: &Node) {
        let (limit, log) = (node.settings.body_memory_bytes, node.settings.checkpoint_log_bytes);
        // As much again may come while a checkpoint is written, and while its file is written anew.
        let most = limit.saturating_mul(2).saturating_add(log.saturating_mul(4));
        let held = node.office.post_office.lock().totals().content_bytes_in_memory;
        let was_on = self.is_on.swap(held > most, Ordering::Relaxed);
        if held > most && !was_on {
            runtime::probe("sends let in slowly");
            tracing::warn!(held, "checkpoints are slower than what comes, and memory fills up: sends have to wait");
        }
    }

    /// Waits until so many bytes of sends may be let in.
    async fn wait(&self, bytes: usize) {
        let turn = async {
            let mut passed = self.passed.lock().await;
            *passed += bytes as u64;
            let pause = Duration::from_millis(*passed * 1000 / PACE);
            if !pause.is_zero() {
                *passed = 0;
                if self.is_on() {
                    runtime::sleep(pause).await;
                }
            }
        };
        let _ = runtime::timeout(WAIT_MAX, turn).await;
    }
}

/// Waits until so many bytes of sends may be let in, and counts that they had to.
pub(super) async fn hold_back(node: &Node, bytes: usize) {
    node.metrics.hit(Limit::Bodies);
    node.health.brake.wait(bytes).await;
}

/// Whether a frame brings a message. Nothing else is held back: what is acknowledged makes room.
pub(super) fn is_send(frame: &Frame) -> bool {
    let command = frame::take::<Command<'_>>(&frame.payload);
    frame.kind == command::KIND && matches!(command, Ok((Command::Send { .. } | Command::Post { .. }, _)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn sends_are_let_in_at_its_pace_while_it_is_on_and_none_waits_for_long() {
        const PART: usize = PACE as usize / 8;
        let brake = Brake::default();
        let begun = runtime::now();
        let passed = || (runtime::now() - begun).as_secs_f64();
        brake.wait(PART).await;
        assert!(passed() < 0.01, "it is off");
        brake.is_on.store(true, Ordering::Relaxed);
        for _ in 0..4 {
            brake.wait(PART).await;
        }
        assert!((0.5..0.6).contains(&passed()), "{}", passed());
        futures::future::join_all((0..100).map(|_| brake.wait(PART))).await;
        assert!((2.5..2.7).contains(&passed()), "{}", passed());
    }
}
