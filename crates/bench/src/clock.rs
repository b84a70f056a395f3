//! The benchmark's clock.

use restante_runtime as runtime;
use restante_runtime::Instant;

/// Nanoseconds since the benchmark began. Copies read the same clock.
#[derive(Debug, Clone, Copy)]
pub struct Clock(Instant);

impl Default for Clock {
    fn default() -> Self {
        Self(runtime::now())
    }
}

impl Clock {
    /// Now.
    pub fn now(self) -> u64 {
        self.0.elapsed().as_nanos() as u64
    }
}
