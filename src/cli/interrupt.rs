//! Ctrl-C and requests to terminate.

use tokio::signal::unix::{Signal, SignalKind, signal};

use super::failure::{Exit, Failure};
use restante_runtime as runtime;

/// SIGINT and SIGTERM of this process. From its making on they no longer end the process by themselves.
pub struct Interrupt {
    interrupt: Signal,
    terminate: Signal,
}

impl Interrupt {
    /// Takes the signals over.
    ///
    /// # Errors
    /// The system's.
    pub fn new() -> Result<Self, Failure> {
        let take = |kind| {
            signal(kind).map_err(|error| Failure::new(Exit::Failed, format!("cannot take signals over: {error}")))
        };
        Ok(Self { interrupt: take(SignalKind::interrupt())?, terminate: take(SignalKind::terminate())? })
    }

    /// Waits for the next one; names it.
    pub async fn next(&mut self) -> &'static str {
        tokio::select! {
            biased;
            _ = self.terminate.recv() => "SIGTERM",
            _ = self.interrupt.recv() => "SIGINT",
        }
    }

    /// What comes of some work, unless a signal comes before.
    ///
    /// # Errors
    /// One did; the work's.
    pub async fn or<T>(&mut self, work: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
        tokio::select! {
            biased;
            _ = self.next() => Err(Failure::interrupted()),
            done = work => done,
        }
    }

    /// Lets the next one end the process at once: for when nothing is left to do but to wait for others.
    pub fn ends_at_once(mut self) {
        drop(runtime::spawn(async move {
            self.next().await;
            std::process::exit(i32::from(Exit::Interrupted as u8));
        }));
    }
}
