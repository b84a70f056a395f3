//! The committed log as the reference model has applied it.

use std::time::Duration;

use restante_model::{Event, Model, Step};
use restante_proto::ErrorCode;
use restante_proto::wire::client::SendFailure;

/// One committed log entry, with what it did according to the model.
#[derive(Debug)]
pub struct Applied {
    /// The entry's index.
    pub index: u64,
    /// The simulated time at which the first server applied it.
    pub at: Duration,
    /// Its flag `follows_outage`, or `None` for an entry of Raft itself, which has no stamp.
    pub follows_outage: Option<bool>,
    /// Its commands and timers, with their results.
    pub steps: Vec<Step>,
    /// The state after it.
    pub state: Model,
    /// The simulated time at which the servers' next timer is due. That may be earlier than the model's, because a server also
    /// checks what turns out to need nothing, such as whether the producer of an MQTT session is idle.
    pub timer_due_at: Option<Duration>,
}

impl Applied {
    /// Whether it has rejected a send for the moment, because its budget for fan-out was spent.
    pub fn defers_send(&self) -> bool {
        let mut events = self.steps.iter().flat_map(|step| &step.events);
        events.any(|event| matches!(event, Event::Sent { result: Err(SendFailure::Unavailable(ErrorCode::Busy)), .. }))
    }
}
