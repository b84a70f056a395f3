//! The benchmark's clock.

use restante_runtime as runtime;
use restante_runtime::Instant;

/// Measures nanoseconds since the benchmark started. Copies share the same origin.
#[derive(Debug, Clone, Copy)]
pub struct Clock(Instant);

impl Default for Clock {
    fn default() -> Self {
        Self(runtime::now())
    }
}

impl Clock {
    /// Nanoseconds since the benchmark started.
    pub fn now(self) -> u64 {
        self.0.elapsed().as_nanos() as u64
    }
}
