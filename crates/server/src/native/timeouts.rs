//! Timeouts that protect the server from silent and slow clients.

use std::time::Duration;

/// A connection that sends nothing for this long is closed. Idle clients send pings.
pub(crate) const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// A large frame must advance by this much per [`IDLE_TIMEOUT`], and a write per [`WRITE_TIMEOUT`], because both hold
/// shared memory permits.
pub(crate) const MIN_PROGRESS_BYTES: usize = 32 << 10;

/// A connection that accepts no output for this long is closed.
pub(crate) const WRITE_TIMEOUT: Duration = Duration::from_secs(30);

/// How often to send a keepalive while reads are paused or a large frame arrives: a third of the client's silence timeout.
pub(crate) const KEEPALIVE_INTERVAL: Duration = Duration::from_millis(300);
