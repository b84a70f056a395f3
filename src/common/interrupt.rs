//! SIGINT, SIGTERM and SIGHUP handling.

use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::common::failure::{Exit, Failure};
use restante_runtime as runtime;

fn install(kind: SignalKind) -> Result<Signal, Failure> {
    signal(kind).map_err(|error| Failure::new(Exit::Failed, format!("cannot install signal handlers: {error}")))
}

/// Receives SIGHUP. Once this is created, that signal no longer terminates the process.
pub struct Hangup(Signal);

impl Hangup {
    /// Installs the signal handler.
    pub fn new() -> Result<Self, Failure> {
        install(SignalKind::hangup()).map(Self)
    }

    /// Waits for the next signal.
    pub async fn next(&mut self) {
        self.0.recv().await;
    }
}

/// Receives SIGINT and SIGTERM. Once this is created, those signals no longer terminate the process.
pub struct Interrupt {
    interrupt: Signal,
    terminate: Signal,
}

impl Interrupt {
    /// Installs the signal handlers.
    pub fn new() -> Result<Self, Failure> {
        Ok(Self { interrupt: install(SignalKind::interrupt())?, terminate: install(SignalKind::terminate())? })
    }

    /// Waits for the next signal and returns its name.
    pub async fn next(&mut self) -> &'static str {
        tokio::select! {
            biased;
            _ = self.terminate.recv() => "SIGTERM",
            _ = self.interrupt.recv() => "SIGINT",
        }
    }

    /// Awaits `work`, or fails with [`Failure::interrupted`] if a signal arrives first.
    pub async fn race<T>(&mut self, work: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
        tokio::select! {
            biased;
            _ = self.next() => Err(Failure::interrupted()),
            done = work => done,
        }
    }

    /// Makes the next signal exit the process immediately. Used while waiting for a graceful shutdown.
    pub fn exit_on_next_signal(mut self) {
        drop(runtime::spawn(async move {
            self.next().await;
            std::process::exit(i32::from(Exit::Interrupted as u8));
        }));
    }
}
