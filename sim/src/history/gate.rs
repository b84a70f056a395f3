//! The decisions that the servers' gates have reported.

use std::fmt;
use std::time::Duration;

use restante_broker::{Decision, Ruling};

use super::{CallId, brief};

/// A decision of a gate, with what the simulator knows about its circumstances.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Decided {
    /// The simulated time.
    pub at: Duration,
    /// The server.
    pub server: String,
    /// The server's monotonic clock.
    pub local_ms: u64,
    /// The client's address, which is a key of [`History::sockets`](super::History::sockets) unless the client is in the server's process.
    pub remote: String,
    /// The connection that has opened the socket, unless that was the operator, a probe or the runner of a bridge.
    pub connection: Option<CallId>,
    /// The address of the client whose connection was evicted for this one.
    pub evicted: Option<String>,
    /// What the server reported.
    pub decision: Decision,
}

impl Decided {
    /// Whether the client may go on at once.
    pub fn is_consent(&self) -> bool {
        use Ruling::{Admitted, Deferred, Login, Rate, Relayed};
        matches!(
            self.decision.ruling,
            Login { refusal: None, .. } | Admitted | Deferred | Rate { admitted: 1.., .. } | Relayed(_)
        )
    }
}

impl fmt::Display for Decided {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Decision { index, ruling, .. } = &self.decision;
        let connection = self.connection.map_or(self.remote.clone(), |id| format!("{id} at {}", self.remote));
        write!(f, "the gate of {} decides for {connection}, by entry {index}: {}", self.server, brief(ruling))
    }
}
