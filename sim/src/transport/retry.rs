//! The retry policy of all simulated clients: how long they wait, when they repeat a call, and what they report when they give up.

use std::time::Duration;

use restante_runtime::{self as runtime, Instant};

use crate::history::Failure;
use crate::plan::Plan;

/// The longest pause before a retry. The first is a sixteenth of it.
pub(crate) const RETRY_DELAY: Duration = Duration::from_millis(100);

/// How long a client tries before it gives up a call or a silent socket. By then its wait is overdue.
pub(crate) fn give_up_time(plan: &Plan) -> Duration {
    plan.liveness_bound() * 3 / 2
}

/// The attempts of one call.
pub(super) struct Attempts {
    deadline: Instant,
    pause: Duration,
    /// Whether an attempt without an answer may have taken effect.
    pub is_uncertain: bool,
}

impl Attempts {
    /// The attempts last for [`give_up_time`], plus the time that the call asks to `wait`.
    pub fn new(plan: &Plan, wait: Duration) -> Self {
        let deadline = runtime::now() + give_up_time(plan) + wait;
        Self { deadline, pause: RETRY_DELAY / 16, is_uncertain: false }
    }

    /// The time until the call is given up.
    pub fn time_left(&self) -> Duration {
        self.deadline.saturating_duration_since(runtime::now())
    }

    /// Records that an attempt got no answer, and pauses before the next.
    ///
    /// # Errors
    /// The outcome of the call, once its time is up.
    pub async fn retry(&mut self, may_have_effect: bool, reason: impl Into<String>) -> Result<(), Failure> {
        self.is_uncertain |= may_have_effect;
        if self.time_left().is_zero() {
            return Err(self.doubt(Failure::Unavailable(reason.into())));
        }
        runtime::sleep(self.pause).await;
        self.pause = RETRY_DELAY.min(2 * self.pause);
        Ok(())
    }

    /// What to report for a failure that says nothing about earlier attempts.
    pub fn doubt(&self, failure: Failure) -> Failure {
        match failure {
            Failure::Malformed(_) => failure,
            _ if self.is_uncertain => Failure::Unknown(format!("an attempt may have taken effect before {failure}")),
            _ => failure,
        }
    }
}
